// The Errors view, which groups failures by their cause, and the view of one such group.

import { describeShown, placeholders, queryRows } from "./api.js";
import { findEligibleTasks, runBulkAction } from "./bulk_actions.js";
import { barsFromRows, chooseStep_s, legend, sparkline, taskHistogram } from "./charts.js";
import { deferred } from "./deferred.js";
import {
  actionButton,
  countCell,
  emptyState,
  h,
  panel,
  placeholder,
  sqlLink,
  table,
  timeCell,
  unavailablePanel,
  viewHeader,
} from "./dom.js";
import { SUMMARY_OPTIONS, SUMMARY_REFRESH_S, filterForm, planSummary } from "./filters.js";
import { toError, toErrors, toTask, toTasks } from "./links.js";
import { exactTerm } from "./search.js";
import { TASK_COLUMNS, taskTable } from "./tasks.js";
import { formatCount, formatPercent, formatRelative, formatTime, parseTimestamp, plural } from "./times.js";

const MAX_GROUPS = 50;
const MAX_TASKS = 50;
const MAX_WORKERS = 10;
const MIN_TREND_MS = 600_000;
const SPARK_BARS = 24;
const CHART_BARS = 60;

// A worker's name is HOST:PID or HOST:PID/RELEASE.
const hostOf = (worker) => `SUBSTRING_INDEX(${worker}, ':', 1)`;
const releaseOf = (worker) => `IF(LOCATE('/', ${worker}), SUBSTRING(${worker}, LOCATE('/', ${worker}) + 1), NULL)`;
const listDistinct = (expression) => `GROUP_CONCAT(DISTINCT ${expression} SEPARATOR '\\n')`;

// Merge lists that `listDistinct` has produced into one string for display.
const mergeLists = (...lists) =>
  [...new Set(lists.flatMap((list) => list?.split("\n") ?? []))].filter(Boolean).sort().join(", ");

// The failures of the tasks that match a search, as the FROM and WHERE clauses of a query on their failures.
// The server caches all columns except the traceback, the log and the arguments.
class Failures {
  constructor(search) {
    this.search = search;
  }

  // Return the clauses and their parameters. `fingerprints` optionally selects some groups.
  clauses(fingerprints = []) {
    const { bounds, boundParams, where, params, failuresTable, hasTerms } = this.search;
    const selected = fingerprints.length ? `IN (${placeholders(fingerprints)})` : "IS NOT NULL";
    let sql = `FROM ${failuresTable} WHERE ${bounds} AND fingerprint ${selected}`;
    const values = [...boundParams, ...fingerprints];

    if (hasTerms) {
      sql += ` AND task_id IN (SELECT id FROM tasks WHERE ${where})`;
      values.push(...params);
    }
    return [sql, values];
  }

  select(columns, fingerprints, rest) {
    const [clauses, params] = this.clauses(fingerprints);
    return queryRows(`SELECT ${columns}\n${clauses}\n${rest}`, params, { ...SUMMARY_OPTIONS, max_rows: 10_000 });
  }
}

// The inner query merges similar failures, so that the expensive string functions run on few rows.
function fetchGroups(failures, fingerprints) {
  const [clauses, params] = failures.clauses(fingerprints);
  return queryRows(
    `WITH similar AS (
  SELECT fingerprint, task_name, state, worker, last_worker, MAX(error COLLATE utf8mb4_0900_bin) AS error, COUNT(*) AS n,
    SUM(occurrences) AS occurrences, MIN(first_at) AS first_at, MAX(last_at) AS last_at
  ${clauses}
  GROUP BY fingerprint, task_name, state, worker, last_worker)
SELECT fingerprint, MAX(error) AS error, SUM(n) AS tasks, SUM(occurrences) AS occurrences, SUM(n * (state = 'dead')) AS dead,
  SUM(n * (state IN ('scheduled', 'leased'))) AS retrying, SUM(n * (state = 'done')) AS done,
  MIN(first_at) AS first_at, MAX(last_at) AS last_at, ${listDistinct("task_name")} AS names,
  ${listDistinct(hostOf("worker"))} AS first_hosts,
  ${listDistinct(hostOf("last_worker"))} AS last_hosts,
  ${listDistinct(releaseOf("worker"))} AS first_releases,
  ${listDistinct(releaseOf("last_worker"))} AS last_releases,
  COUNT(*) OVER () AS row_count
FROM similar GROUP BY fingerprint ORDER BY tasks DESC, fingerprint LIMIT ${MAX_GROUPS}`,
    params,
    SUMMARY_OPTIONS,
  );
}

// Count the tasks of each group by the time at which they first had its error. Resolves to a function that returns the
// bars of a fingerprint. All groups share one time axis, which starts shortly before the first failure.
async function fetchTrends(failures, groups, maxBars) {
  const first = Math.min(...groups.map(({ first_at: at }) => parseTimestamp(at)));
  const last = Math.max(...groups.map(({ last_at: at }) => parseTimestamp(at)));
  const to = Math.max(last + 1000, Math.min(Date.now(), failures.search.to));
  const from = to - Math.max(MIN_TREND_MS, 1.1 * (to - first));
  const step_s = chooseStep_s(from, to, maxBars);

  const rows = await failures.select(
    `fingerprint, UNIX_TIMESTAMP(first_at) DIV ${step_s} AS slot, state, 1 AS tried, COUNT(*) AS n`,
    groups.map(({ fingerprint }) => fingerprint),
    "GROUP BY fingerprint, slot, state",
  );

  const byGroup = Map.groupBy(rows, ({ fingerprint }) => fingerprint);
  return (fingerprint) => barsFromRows(byGroup.get(fingerprint) ?? [], from, to, step_s);
}

// Redrive the dead tasks whose last failure belongs to the group. Tasks that died of another cause are left alone.
const redriveButton = (search, { fingerprint, dead }, { hasRole, runAction }, kind) => {
  const redrive = async () => {
    const where = `${search.where} AND error_fingerprint = ?`;
    const params = [...search.params, fingerprint];
    const tasks = await findEligibleTasks([{ ...search, where, params }], "dead", "redrive");
    if (!tasks.length) throw new Error("No dead task has this error as its last error.");
    return runBulkAction("redrive", tasks);
  };

  return (
    hasRole("operate") &&
    Number(dead) > 0 &&
    actionButton("Redrive all", () => runAction(redrive, (message) => message), kind)
  );
};

const twoLines = (first, second) => [h("div", {}, first), h("div", { class: "muted", title: second }, second)];

export async function errorListView({ query }, context) {
  const { filters, search, note, sharedFilters } = await planSummary(query);
  const canRedrive = context.hasRole("operate");

  const failures = new Failures(search);
  const groups = search ? await fetchGroups(failures) : [];
  const trendOf = groups.length ? await fetchTrends(failures, groups, SPARK_BARS) : null;

  const cells = (group) => [
    twoLines(
      h(
        "a",
        { class: "mono", href: toError(group.fingerprint, filters), title: group.error },
        group.error || "no error message",
      ),
      mergeLists(group.names),
    ),
    trendOf && sparkline(trendOf(group.fingerprint)),
    countCell(group.tasks),
    countCell(group.retrying),
    countCell(group.dead),
    timeCell(group.first_at),
    timeCell(group.last_at),
    twoLines(mergeLists(group.first_hosts, group.last_hosts), mergeLists(group.first_releases, group.last_releases)),
    ...(canRedrive ? [redriveButton(search, group, context, "quiet")] : []),
  ];

  const columns = [
    ["Error", "truncated"],
    ["Trend", "optional"],
    ["Tasks", "num"],
    ["Retrying", "num optional"],
    ["Dead", "num"],
    ["First", "optional"],
    ["Last", "optional"],
    ["Hosts and releases", "optional"],
    ...(canRedrive ? [["Actions", "optional"]] : []),
  ];

  return {
    title: "Errors",
    refreshInterval_s: SUMMARY_REFRESH_S,
    share: toErrors(sharedFilters),
    nodes: [
      viewHeader(h("h1", {}, "Errors"), sqlLink(groups.sql)),
      filterForm(filters, toErrors),
      h(
        "section",
        { class: "panel" },
        groups.length
          ? [
              table(columns, groups.map(cells)),
              h("div", { class: "pager" }, describeShown(groups, "Grouped by cause, most tasks first")),
            ]
          : emptyState("No errors", "No matching task has failed."),
      ),
      note,
    ],
  };
}

// Find the most recent failure of a group, and then read its traceback and log.
async function fetchLatest(failures, fingerprint) {
  const [found] = await failures.select("namespace, task_id", [fingerprint], "ORDER BY first_at DESC LIMIT 1");
  if (!found) return [];

  return queryRows(
    "SELECT namespace, task_id, error, traceback, log, worker FROM task_failures WHERE namespace = ? AND task_id = ? AND fingerprint = ?",
    [found.namespace, found.task_id, fingerprint],
    SUMMARY_OPTIONS,
  );
}

// Find the latest tasks of a group, and then look them up by ID.
async function fetchAffected(failures, fingerprint) {
  const order = `ORDER BY deliver_at DESC, id DESC LIMIT ${MAX_TASKS}`;
  const found = await failures.select("namespace, task_id AS id", [fingerprint], order);
  const names = [...new Set(found.map(({ namespace }) => namespace))];
  if (!found.length) return found;

  const tasks = await queryRows(
    `SELECT ${TASK_COLUMNS} FROM tasks WHERE namespace IN (${placeholders(names)}) AND id IN (${placeholders(found)}) ${order}`,
    [...names, ...found.map(({ id }) => id)],
    SUMMARY_OPTIONS,
  );
  return Object.assign(tasks, { sql: found.sql });
}

// Count all attempts of the affected namespaces by host and release, and those that failed while their task had
// this error.
async function fetchWorkers(failures, fingerprint) {
  const found = await failures.select("DISTINCT namespace", [fingerprint], "");
  if (!found.length) return found;

  const names = found.map(({ namespace }) => namespace);
  const [clauses, failureParams] = failures.clauses([fingerprint]);
  const { bounds, boundParams, recentFilter } = failures.search;
  const params = [...failureParams, ...boundParams, ...names];

  let onlyRecent = "";
  if (recentFilter) {
    const recentTasks = `SELECT namespace, id FROM all_tasks WHERE namespace IN (${placeholders(names)})${recentFilter}`;
    onlyRecent = ` AND (namespace, task_id) IN (${recentTasks})`;
    params.push(...names);
  }

  return queryRows(
    `WITH affected AS (SELECT namespace, task_id, first_at, last_at ${clauses})
SELECT ${hostOf("worker")} AS host, ${releaseOf("worker")} AS app_release, SUM(attempts) AS attempts, SUM(failed) AS failed
FROM (SELECT worker, COUNT(*) AS attempts, SUM(kind <> 'acked' AND at >= first_at AND at <= last_at) AS failed
  FROM task_events LEFT JOIN affected USING (namespace, task_id)
  WHERE ${bounds} AND namespace IN (${placeholders(names)})${onlyRecent}
    AND worker IS NOT NULL AND kind IN ('acked', 'nacked', 'dead', 'lease_expired')
  GROUP BY worker) AS workers
GROUP BY host, app_release ORDER BY failed DESC`,
    params,
    SUMMARY_OPTIONS,
  );
}

function workersPanel(title, column, rows) {
  const sum = (items, name) => items.reduce((all, item) => all + Number(item[name]), 0);
  const totals = [...Map.groupBy(rows, (row) => row[column])]
    .map(([name, items]) => ({ name, attempts: sum(items, "attempts"), failed: sum(items, "failed") }))
    .sort((a, b) => b.failed - a.failed || b.attempts - a.attempts);

  return panel(
    [`${title}s`, sqlLink(rows.sql, "quiet")],
    totals.length > MAX_WORKERS ? `${MAX_WORKERS} of ${totals.length}` : "in the affected namespaces",
    table(
      [title, ["Attempts", "num"], ["With this error", "num"]],
      totals
        .slice(0, MAX_WORKERS)
        .map(({ name, attempts, failed }) => [
          name ?? h("span", { class: "muted" }, "not set"),
          countCell(attempts),
          failed ? `${formatCount(failed)} (${formatPercent(failed / attempts)})` : countCell(0),
        ]),
    ),
  );
}

// Render the traceback and the log of a failure.
export const failureOutput = ({ traceback, log }, isOpen) =>
  [
    ["Traceback", traceback],
    ["Log", log],
  ].map(
    ([title, text]) =>
      text &&
      h("details", { "data-key": title, open: isOpen }, h("summary", {}, title), h("pre", { tabindex: 0 }, text)),
  );

export async function errorView({ names: [fingerprint], query }, context) {
  const { filters, search, note, sharedFilters } = await planSummary(query);
  const toView = (changed) => toError(fingerprint, changed);
  const crumbs = h(
    "div",
    { class: "crumbs" },
    h("a", { href: toErrors(filters) }, "Errors"),
    " / ",
    h("span", { class: "mono" }, fingerprint),
  );
  const failures = new Failures(search);

  // This query runs alone, because it fills the cache from which the others read.
  const groups = search ? await fetchGroups(failures, [fingerprint]) : [];
  const [group] = groups;
  const page = (title, ...nodes) => ({
    title,
    refreshInterval_s: SUMMARY_REFRESH_S,
    share: toView(sharedFilters),
    nodes: [viewHeader(crumbs, sqlLink(groups.sql)), filterForm(filters, toView), ...nodes, note],
  });

  if (!group) {
    return page(
      "Error not found",
      h(
        "section",
        { class: "panel empty" },
        h("h1", {}, "Error not found"),
        h("p", {}, "No matching task has had this error."),
      ),
    );
  }

  const [trendOf, [latest], tasks] = await Promise.all([
    fetchTrends(failures, groups, CHART_BARS),
    fetchLatest(failures, fingerprint),
    fetchAffected(failures, fingerprint),
  ]);

  const ofGroup = { ...filters, q: [...filters.q, exactTerm(fingerprint, "fingerprint")] };
  const statistic = (name, value, detail) =>
    h("div", {}, h("dt", {}, name), h("dd", {}, value), h("dd", { class: "note" }, detail));
  const time = (name, text) => statistic(name, formatRelative(parseTimestamp(text)), formatTime(parseTimestamp(text)));
  const error = latest?.error || group.error || "No error message";

  return page(
    error,
    h(
      "section",
      { class: "panel heading" },
      h("div", {}, h("h1", {}, error), h("p", { class: "muted" }, `In ${mergeLists(group.names)}`)),
      redriveButton(search, group, context, "main"),
    ),
    h(
      "dl",
      { class: "panel stats" },
      statistic("Tasks", formatCount(group.tasks), plural(group.occurrences, "failed attempt")),
      statistic("Retrying", formatCount(group.retrying), `${formatCount(group.done)} succeeded later`),
      statistic("Dead", formatCount(group.dead), "no more retries"),
      time("First occurrence", group.first_at),
      time("Last occurrence", group.last_at),
    ),
    h(
      "div",
      { class: "columns wide-left" },
      h(
        "div",
        { class: "stack" },
        panel(
          ["Trend", legend()],
          "tasks by their first failure with this error",
          taskHistogram(trendOf(fingerprint), {
            height: 120,
            widthRatio: document.documentElement.clientWidth > 1100 ? 0.66 : 1,
          }),
        ),
        latest &&
          panel(
            ["Latest example", h("a", { href: toTask(latest.namespace, latest.task_id) }, "View task")],
            latest.worker && `on ${latest.worker}`,
            h(
              "div",
              { class: "failure" },
              latest.traceback || latest.log
                ? failureOutput(latest, true)
                : h("p", { class: "muted" }, "The worker sent no traceback or log."),
            ),
          ),
      ),
      deferred("workers", {
        maxAge_ms: 60_000,
        load: () => fetchWorkers(failures, fingerprint),
        loading: panel("Hosts", "", placeholder("Counting attempts...")),
        render: (rows) =>
          h(
            "div",
            { class: "stack" },
            workersPanel("Host", "host", rows),
            workersPanel("Release", "app_release", rows),
          ),
        renderError: unavailablePanel("Hosts"),
      }),
    ),
    h(
      "div",
      { class: "spaced" },
      panel(
        ["Affected tasks", h("a", { href: toTasks(ofGroup) }, "Search and export"), sqlLink(tasks.sql, "quiet")],
        group.tasks > tasks.length && `the latest ${tasks.length} of ${formatCount(group.tasks)}`,
        taskTable(tasks),
      ),
    ),
  );
}
