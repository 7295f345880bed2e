// The Namespaces view, with the counts, failure rate and run times of each namespace and of its task names.

import { fetchOverview, literal, queryRows, recentHours } from "./api.js";
import { MAX_UNASKED_TASKS, STORED_STATES, countLink, sumStates } from "./counts.js";
import { deferred } from "./deferred.js";
import {
  alertBadge,
  countCell,
  emptyState,
  h,
  link,
  muted,
  pausedTag,
  placeholder,
  readField,
  sqlLink,
  table,
  viewHeader,
} from "./dom.js";
import { SUMMARY_OPTIONS } from "./filters.js";
import { encodeListItem, toErrors, toNamespace, toNamespaces } from "./links.js";
import { TaskSelection } from "./selection.js";
import { isPattern } from "./settings.js";
import { escapeLike, quote } from "./terms.js";
import { formatCount, formatDuration, formatPercent } from "./times.js";

const MAX_ROWS = 200;
const STATISTICS_MAX_AGE_MS = 30_000;
// The columns by which the user can sort, by their SQL alias. Each is [heading, CSS class].
const COLUMNS = {
  scheduled: ["Scheduled", "num"],
  leased: ["Leased", "num optional"],
  done: ["Done", "num optional"],
  dead: ["Dead", "num"],
  failure_rate: ["Failure rate", "num optional"],
  median_ms: ["Median run time", "num optional"],
  p95_ms: ["p95 run time", "num optional"],
};
const COUNTED_STATES = ["scheduled", "leased", "done", "dead"];

// Aggregate the tasks of `namespaces` by task name. Dead tasks are retained for longer than others, so the rates and
// times cover only the recent tasks.
function fetchTaskNames(namespaces) {
  const selection = new TaskSelection({ ns: namespaces.map(({ name }) => encodeListItem(name)).join(",") });
  const recent = (column) => `IF(finished_at < NOW() - INTERVAL ${recentHours} HOUR, NULL, ${column})`;
  return selection.select(
    `namespace, task_name, ${COUNTED_STATES.map((state) => `SUM(state = '${state}') AS ${state}`).join(", ")},
  COUNT(${recent("error_fingerprint")}) / NULLIF(COUNT(${recent("last_attempt_at")}), 0) AS failure_rate,
  MEDIAN(${recent("duration_ms")}) AS median_ms, PERCENTILE_CONT(0.95) WITHIN GROUP (ORDER BY ${recent("duration_ms")}) AS p95_ms`,
    "GROUP BY namespace, task_name ORDER BY task_name",
    { ...SUMMARY_OPTIONS, max_rows: 10_000 },
  );
}

// Give each pattern among `rows` the numbers of the tasks in the namespaces that it matches, as on its page.
async function addPatternCounts(rows) {
  const patterns = rows.filter(({ name }) => isPattern(name));
  if (!patterns.length) return;

  const sums = await queryRows(
    `SELECT pattern.name, ${COUNTED_STATES.map((state) => `SUM(item.tasks_${state}) AS ${state}`).join(", ")}
FROM namespaces AS pattern JOIN namespaces AS item ON LOCATE(LEFT(pattern.name, CHAR_LENGTH(pattern.name) - 1), item.name) = 1
WHERE pattern.name IN (${patterns.map(({ name }) => literal(name)).join(", ")}) GROUP BY pattern.name`,
  );
  for (const row of patterns) Object.assign(row, sums.find(({ name }) => name === row.name));
}

function numberCells(row, selection) {
  const rate = row.failure_rate ?? null;
  const failures = toErrors(selection.with({ since: `-${recentHours}h` }).params);
  return [
    ...COUNTED_STATES.map((state) => countLink(row[state], selection.with({ state }), state === "dead" && "bad")),
    Number(rate) ? link(formatPercent(rate), failures, "bad") : muted(rate === null ? "–" : "0%"),
    ...[row.median_ms, row.p95_ms].map((ms) => (typeof ms === "number" ? formatDuration(ms) : muted("–"))),
  ];
}

function statusTag({ name, is_paused, max_concurrency }, badges) {
  if (is_paused) return pausedTag();
  if (max_concurrency === 0) return pausedTag("concurrency 0");
  return Object.hasOwn(badges, name) && alertBadge(badges[name]);
}

// Render a row for each namespace. Task names that differ from their namespace have rows below it.
function namespaceTable(namespaces, taskNames, { badges, workers, params }) {
  const byNamespace = Map.groupBy(taskNames, ({ namespace }) => namespace);
  const sortValue = (row) => Number(row[params.sort] ?? 0);
  const descending = (valueOf) => (one, other) => valueOf(other) - valueOf(one);

  const groups = namespaces.map((item) => {
    const names = byNamespace.get(item.name) ?? [];
    const isOwnName = names.length === 1 && names[0].task_name === item.name;
    return isOwnName ? [{ ...names[0], ...item }] : [item, ...names.sort(descending(sortValue))];
  });
  groups.sort(descending((group) => Math.max(...group.map(sortValue))));

  const rows = groups.flatMap(([item, ...names]) => {
    const selection = TaskSelection.inNamespace(item.name);
    const title = h("span", { class: "name-cell" }, link(item.name, toNamespace(item.name)), statusTag(item, badges));
    const nameRows = names.map((row) => {
      const ofName = selection.withTerm(`task:${quote(row.task_name)}`);
      return [link(row.task_name, ofName.href, "task-name"), ...numberCells(row, ofName), ""];
    });
    const workerCount = workers ? countCell(workers.get(item.name)) : muted("unknown");
    return [[title, ...numberCells(item, selection), isPattern(item.name) ? "" : workerCount], ...nameRows];
  });

  const headings = Object.entries(COLUMNS).map(([sort, [title, kind]]) => [
    h("a", { href: toNamespaces({ ...params, sort }), "aria-current": sort === params.sort && "true" }, title),
    kind,
  ]);
  return table([["Namespace and task names", "wide"], ...headings, ["Workers", "num optional"]], rows);
}

function explainEmptyList(name, onlyWithAlerts, total) {
  if (onlyWithAlerts) return "No namespace has alerts.";
  if (isPattern(name)) return `No namespace matches ${name}.`;
  if (name) return `None of the ${formatCount(total)} namespaces contains ${name} in its name.`;
  return "A namespace is created with its first task.";
}

export async function namespaceListView({ query }) {
  const params = Object.fromEntries(query);
  const { name = "", only } = params;
  const { alerts, badges, namespaces_total: all } = await fetchOverview();

  // No namespace has the empty name, which keeps the list from being empty.
  const withAlerts = [...new Set(alerts.flatMap(({ namespaces }) => namespaces))];
  const hasAlert = `name IN (${["", ...withAlerts].map(literal).join(", ")})`;
  const [results, connected] = await Promise.all([
    queryRows(
      `SELECT name, paused AS is_paused, max_concurrency, ${STORED_STATES.map((state) => `tasks_${state} AS ${state}`).join(", ")}, COUNT(*) OVER () AS fitting
FROM namespaces WHERE name LIKE ?${only ? ` AND ${hasAlert}` : ""}
ORDER BY ${hasAlert} DESC, tasks_scheduled + tasks_leased + tasks_dead DESC, name LIMIT ${MAX_ROWS}`,
      [isPattern(name) ? `${escapeLike(name.slice(0, -1))}%` : `%${escapeLike(name)}%`],
    ),
    queryRows("SELECT namespace, COUNT(DISTINCT name) AS n FROM consumers GROUP BY namespace", [], {
      max_rows: 10_000,
    }).catch(() => null),
  ]);

  await addPatternCounts(results);
  const namespaces = results.filter((row) => !isPattern(row.name));
  const matchCount = results[0]?.fitting ?? 0;
  const workers = connected && new Map(connected.map(({ namespace, n }) => [namespace, n]));
  const navigate = (changes) => {
    location.hash = toNamespaces({ ...params, ...changes });
  };
  const onSubmit = (event) => {
    event.preventDefault();
    navigate({ name: readField(event.target, "name") });
  };
  const tab = (text, value, n) =>
    h(
      "button",
      { type: "button", "aria-pressed": String(only === value), onclick: () => navigate({ only: value }) },
      text,
      n !== null && h("b", {}, formatCount(n)),
    );

  // The counts of the namespaces are displayed at once, whereas the task names need a scan.
  const render = (taskNames) => namespaceTable(results, taskNames, { badges, workers, params });
  const storedTasks = namespaces.reduce((sum, row) => sum + sumStates(row), 0);
  const offerTaskNames = () =>
    h(
      "p",
      { class: "count-timeout" },
      link("Show task names, failure rates and run times", toNamespaces({ ...params, sort: "failure_rate" })),
      `, which reads ${formatCount(storedTasks)} tasks.`,
    );
  const loadTaskNames = () =>
    deferred("task names", {
      maxAge_ms: STATISTICS_MAX_AGE_MS,
      load: async () => (namespaces.length ? fetchTaskNames(namespaces) : []),
      loading: h("div", {}, render([])),
      render,
      renderError: ({ message }) => [render([]), placeholder(`Task names and run times are unavailable: ${message}`)],
    });
  const renderTable = () =>
    params.sort || storedTasks <= MAX_UNASKED_TASKS ? loadTaskNames() : [offerTaskNames(), render([])];

  const omission =
    matchCount > MAX_ROWS
      ? `Showing the largest ${MAX_ROWS} of ${formatCount(matchCount)}. Search by name to find others. `
      : "";
  const definition = `The failure rate is the share of started tasks that failed at least once, and a run time is that of a task's last attempt. Both omit tasks that finished over ${recentHours} hours ago.`;
  return {
    title: "Namespaces",
    refreshInterval_s: 5,
    nodes: [
      viewHeader([h("h1", {}, "Namespaces"), muted(formatCount(all))], sqlLink(results.sql)),
      h(
        "form",
        { class: "filter", onsubmit: onSubmit },
        h(
          "label",
          { class: "field grow" },
          "Name",
          h("input", { name: "name", value: name, placeholder: "contains..." }),
        ),
        h("button", { class: "button" }, "Search"),
        isPattern(name) && link(`Open ${name}`, toNamespace(name), "button"),
      ),
      h(
        "section",
        { class: "panel" },
        h(
          "div",
          { class: "tabs" },
          tab("All", undefined, only ? null : matchCount),
          tab("With alerts", "trouble", name ? null : withAlerts.length),
        ),
        results.length
          ? [renderTable(), h("div", { class: "pager" }, omission, definition)]
          : emptyState("No namespaces found", explainEmptyList(name, only, all)),
      ),
    ],
  };
}
