// Explains what happened to a task that does not exist.

import { inlineParams, placeholders, queryRows } from "./api.js";
import { deferred } from "./deferred.js";
import { h, panel, sqlLink, stateIcon, unavailablePanel, viewHeader } from "./dom.js";
import { toTask } from "./links.js";
import { matchNamespaces } from "./selection.js";
import { localizeTimestamps, plural } from "./times.js";

const TITLE = "What happened to this task";
// The number of tasks that one query on `task_explanations` can explain.
const MAX_NAMESPACES = 100;
const MAX_NAMED = 3;

const explanationsQuery = (names) =>
  `SELECT namespace, explanation FROM task_explanations WHERE namespace IN (${placeholders(names)}) AND task_id = ? ORDER BY namespace, line`;

const paragraphs = (lines) => lines.map((line) => h("p", {}, localizeTimestamps(line)));

export const missingTaskView = (crumbs, namespace, id, [conclusion, ...details]) => ({
  title: "Task not found",
  refreshInterval_s: 10,
  nodes: [
    viewHeader(crumbs, sqlLink(inlineParams(explanationsQuery([namespace]), [namespace, id]))),
    h("div", { class: "call" }, h("h1", {}, "Task not found")),
    h(
      "section",
      { class: "panel explanation" },
      stateIcon("canceled"),
      h("div", {}, h("h2", {}, localizeTimestamps(conclusion)), paragraphs(details)),
    ),
  ],
});

// An ID does not name its namespace, so explain it in each one. If there are too many, prefer those whose changes list
// the ID, and then those from which tasks were removed most recently. This includes deleted namespaces.
async function fetchExplanations(id, selected) {
  const options = { timeout_ms: 10_000 };
  const candidates = await queryRows(
    `SELECT name FROM (
  SELECT namespace AS name, at, task_id <=> ? OR detail LIKE ? AS is_listed FROM changes
  WHERE kind IN ('deleted', 'purged', 'removed_by_retention', 'namespace_deleted')
  UNION ALL SELECT name, NULL, 0 FROM namespaces
) AS candidates WHERE ${matchNamespaces("name", selected)} GROUP BY name ORDER BY MAX(is_listed) DESC, MAX(at) DESC LIMIT ${MAX_NAMESPACES}`,
    [id, `%${id}%`],
    options,
  );

  const names = candidates.map(({ name }) => name);
  const rows = names.length ? await queryRows(explanationsQuery(names), [...names, id], options) : [];

  const byNamespace = Map.groupBy(rows, ({ namespace }) => namespace);
  const linesOf = (name) => (byNamespace.get(name) ?? []).map(({ explanation }) => explanation);
  // Most namespaces have the same explanation, which is that they have no record of the task.
  const groups = Map.groupBy(names, (name) => JSON.stringify(linesOf(name)));
  return { sql: rows.sql, groups: [...groups].map(([lines, members]) => ({ lines: JSON.parse(lines), members })) };
}

// Render the explanations of a task ID in the namespaces `selected`, or in all if that is empty.
export function missingTaskPanel(text, selected) {
  const id = text.trim().toUpperCase();
  const item = ({ lines, members }) =>
    h(
      "div",
      { class: "failure" },
      h(
        "p",
        { class: "muted" },
        "In ",
        members.slice(0, MAX_NAMED).map((name, at) => [at > 0 && ", ", h("a", { href: toTask(name, id) }, name)]),
        members.length > MAX_NAMED && ` and ${plural(members.length - MAX_NAMED, "other namespace")}`,
      ),
      paragraphs(lines),
    );

  const section = deferred("missing task", {
    load: () => fetchExplanations(id, selected),
    render: ({ sql, groups }) => groups.length > 0 && panel([TITLE, sqlLink(sql, "quiet")], "", groups.map(item)),
    renderError: unavailablePanel(TITLE),
  });
  return h("div", { class: "spaced" }, section);
}
