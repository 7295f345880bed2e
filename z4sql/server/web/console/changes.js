// The panel that lists the recorded changes of a namespace, with their user and reason.

import { describeShown, queryRows } from "./api.js";
import { deferred } from "./deferred.js";
import { h, panel, placeholder, sqlLink, table, timeCell, unavailablePanel } from "./dom.js";
import { toTask } from "./links.js";
import { formatRate, localizeTimestamps, plural } from "./times.js";

const MAX_ROWS = 12;
const MAX_ROWS_PER_KIND = 4;
// The keys of `detail` that only SQL shows.
const HIDDEN_KEYS = ["task_ids", "last_at"];

function formatValue(value, name) {
  if (value === null) return "none";
  if (typeof value === "number" && name.startsWith("rate_limit")) return formatRate(value);
  if (typeof value !== "object") return value;
  if ("new" in value) return `${formatValue(value.old ?? null, name)} → ${formatValue(value.new, name)}`;
  return `(${formatPairs(value)})`;
}

const formatPairs = (pairs) =>
  Object.entries(pairs)
    .filter(([name, value]) => value !== null && !HIDDEN_KEYS.includes(name))
    .map(([name, value]) => `${name}: ${formatValue(value, name)}`)
    .join(", ");

const describeDetail = (detail) => formatPairs(JSON.parse(detail) ?? {});

const cells = ({ namespace, at, kind, user, address, reason, task_id: id, tasks, detail }) => [
  timeCell(at),
  h(
    "span",
    {},
    h("b", {}, kind.replaceAll("_", " ")),
    id
      ? [" ", h("a", { class: "mono", href: toTask(namespace, id) }, `…${id.slice(-7)}`)]
      : Number(tasks) > 0 && ` ${plural(tasks, "task")}`,
    namespace?.endsWith("*") && [" ", h("span", { class: "tag" }, namespace)],
    " ",
    h("span", { class: "muted" }, localizeTimestamps(describeDetail(detail))),
  ),
  h("span", {}, user || address ? h("b", { title: address }, user || address) : "z4", reason && `: ${reason}`),
];

// Render the latest changes that match one of `conditions`. Without `emptyText`, an empty panel is omitted.
// Each kind has only a few rows, so that many changes to single tasks do not hide a pause.
export const changesPanel = (title, conditions, params, emptyText) =>
  deferred("changes", {
    load: () =>
      queryRows(
        `SELECT * FROM (
  SELECT *, ROW_NUMBER() OVER (PARTITION BY kind ORDER BY at DESC) AS n, COUNT(*) OVER () AS row_count
  FROM (${conditions.map((where) => `SELECT * FROM changes WHERE ${where}`).join("\n    UNION ALL ")}) AS matching
) AS ranked WHERE n <= ${MAX_ROWS_PER_KIND} ORDER BY at DESC LIMIT ${MAX_ROWS}`,
        params,
      ),
    render: (rows) =>
      (rows.length > 0 || emptyText) &&
      panel(
        [title, sqlLink(rows.sql, "quiet")],
        describeShown(rows, "the latest of each kind"),
        rows.length
          ? table(
              ["Time", ["Change", "wrapped"], ["User and reason", "wrapped"]],
              rows.map(cells),
              rows.map(({ at, kind }) => `${at} ${kind}`),
            )
          : placeholder(emptyText),
      ),
    renderError: unavailablePanel(title),
  });
