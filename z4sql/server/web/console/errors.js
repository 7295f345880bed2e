// The Errors view, which groups failures by their cause, and the view of one such group.

import { describeShown, literal, queryRows } from "./api.js";
import { runBulkAction } from "./bulk_actions.js";
import { barsFromRows, chooseStep_s, legend, sparkline, taskHistogram } from "./charts.js";
import { countLink } from "./counts.js";
import { deferred } from "./deferred.js";
import {
  actionButton,
  countCell,
  emptyState,
  h,
  link,
  panel,
  placeholder,
  sqlLink,
  statistic,
  table,
  timeCell,
  unavailablePanel,
  viewHeader,
} from "./dom.js";
import { SUMMARY_OPTIONS, SUMMARY_REFRESH_S, filterForm } from "./filters.js";
import { toError, toErrors, toNamespace, toTask } from "./links.js";
import { TaskSelection, matchNamespaces } from "./selection.js";
import { TASK_COLUMNS, taskTable } from "./task_table.js";
import { formatCount, formatPercent, formatRelative, formatTime, parseTimestamp, plural } from "./times.js";

const MAX_GROUPS = 50;
const MAX_TASKS = 50;
const MAX_MESSAGES = 20;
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

const LAST_ERROR = "COALESCE(last_error, '') COLLATE utf8mb4_0900_bin";

// Return the FROM and WHERE clauses for the failures of the selected tasks. `fingerprints` optionally selects some
// groups. The server caches all columns except the traceback, the log and the arguments.
function fromFailures({ bounds, where }, fingerprints = []) {
  const selected = fingerprints.length ? `IN (${fingerprints.map(literal).join(", ")})` : "IS NOT NULL";
  const ofTasks = where === bounds ? "" : ` AND task_id IN (SELECT id FROM tasks WHERE ${where})`;
  return `FROM task_failures WHERE ${bounds} AND fingerprint ${selected}${ofTasks}`;
}

const queryFailures = (sql) => queryRows(sql, [], { ...SUMMARY_OPTIONS, max_rows: 10_000 });

// Narrow a selection to those of its tasks that have one of `states`, which are values of the column `state`.
function narrowStates(selection, states) {
  const toColumnValue = (name) => (["overdue", "failing"].includes(name) ? "scheduled" : name);
  const common = selection.states.filter((name) => states.includes(toColumnValue(name)));
  return selection.with({ state: (common.length ? common : states).join(",") });
}

// The state `failing` needs no scan, but would replace the states that the user has selected.
const narrowToFailing = (selection) =>
  selection.with(selection.states.length ? { failing: "1" } : { state: "failing" });

// Return the selections behind the numbers of a group. Its failing and dead tasks have it as their last cause.
function selectGroup(selection, fingerprint) {
  const tasks = selection.withTerm(`fingerprint:${fingerprint}`);
  const latest = selection.with({ cause: fingerprint });
  return {
    tasks,
    latest,
    failing: narrowToFailing(latest),
    dead: narrowStates(latest, ["dead"]),
  };
}

// A group is named after its most frequent message, as in the alerts.
const commonMessage = (message, group, count) =>
  `FIRST_VALUE(${message}) OVER (PARTITION BY ${group} ORDER BY ${count} DESC, ${message})`;

// The inner query merges similar failures, so that the expensive string functions run on few rows.
async function fetchGroups(selection, fingerprints) {
  const groups = await queryFailures(
    `WITH similar AS (
  SELECT fingerprint, task_name, state, worker, last_worker, COUNT(*) AS n,
    COALESCE(error, '') COLLATE utf8mb4_0900_bin AS message,
    SUM(occurrences) AS occurrences, MIN(first_at) AS first_at, MAX(last_at) AS last_at
  ${fromFailures(selection, fingerprints)}
  GROUP BY fingerprint, message, task_name, state, worker, last_worker),
counted AS (SELECT *, SUM(n) OVER (PARTITION BY fingerprint, message) AS message_tasks FROM similar),
ranked AS (SELECT *, ${commonMessage("message", "fingerprint", "message_tasks")} AS example FROM counted)
SELECT fingerprint, MIN(example) AS error, MAX(message <> example) AS has_others, SUM(n) AS tasks, SUM(occurrences) AS occurrences,
  SUM(n * (state = 'done')) AS done,
  MIN(first_at) AS first_at, MAX(last_at) AS last_at, ${listDistinct("task_name")} AS names,
  ${listDistinct(hostOf("worker"))} AS first_hosts,
  ${listDistinct(hostOf("last_worker"))} AS last_hosts,
  ${listDistinct(releaseOf("worker"))} AS first_releases,
  ${listDistinct(releaseOf("last_worker"))} AS last_releases,
  COUNT(*) OVER () AS row_count
FROM ranked GROUP BY fingerprint ORDER BY tasks DESC, fingerprint LIMIT ${MAX_GROUPS}`,
  );
  if (!groups.length) return groups;

  const ofGroups = `error_fingerprint IN (${groups.map(({ fingerprint }) => literal(fingerprint)).join(", ")})`;
  const fetchingFailing = narrowToFailing(selection).select(
    "error_fingerprint AS fingerprint, COUNT(*) AS n",
    `AND ${ofGroups} GROUP BY error_fingerprint`,
    SUMMARY_OPTIONS,
  );
  const fetchingDeaths = narrowStates(selection, ["dead"]).select(
    `DISTINCT error_fingerprint AS fingerprint, SUM(COUNT(*)) OVER (PARTITION BY error_fingerprint) AS n,
  COUNT(*) OVER (PARTITION BY error_fingerprint) > 1 AS has_others,
  ${commonMessage(`MIN(${LAST_ERROR})`, "error_fingerprint", "COUNT(*)")} AS error`,
    `AND ${selection.inStates} AND ${ofGroups} GROUP BY error_fingerprint, ${LAST_ERROR}`,
    SUMMARY_OPTIONS,
  );
  const [failing, deaths] = await Promise.all([fetchingFailing, fetchingDeaths]);

  // A group is labeled with the message of a task that "Redrive all" would change.
  for (const group of groups) {
    const dead = deaths.find(({ fingerprint }) => fingerprint === group.fingerprint) ?? { ...group, n: 0 };
    Object.assign(group, {
      failing: Number(failing.find(({ fingerprint }) => fingerprint === group.fingerprint)?.n ?? 0),
      dead: Number(dead.n),
      error: dead.error,
      hasSeveralMessages: Boolean(group.has_others || dead.has_others || dead.error !== group.error),
    });
  }
  return groups;
}

// Count the tasks of each group by the time at which they first had its error. Resolves to a function that returns the
// bars of a fingerprint. All groups share one time axis, which starts shortly before the first failure.
async function fetchTrends(selection, groups, maxBars) {
  const first = Math.min(...groups.map(({ first_at: at }) => parseTimestamp(at)));
  const last = Math.max(...groups.map(({ last_at: at }) => parseTimestamp(at)));
  const to = Math.max(last + 1000, Math.min(Date.now(), selection.to ?? Infinity));
  const from = to - Math.max(MIN_TREND_MS, 1.1 * (to - first));
  const step_s = chooseStep_s(from, to, maxBars);

  const fingerprints = groups.map(({ fingerprint }) => fingerprint);
  const rows = await queryFailures(
    `SELECT fingerprint, UNIX_TIMESTAMP(first_at) DIV ${step_s} AS slot, state, 1 AS is_failing, COUNT(*) AS n ${fromFailures(selection, fingerprints)} GROUP BY fingerprint, slot, state`,
  );

  const byGroup = Map.groupBy(rows, ({ fingerprint }) => fingerprint);
  return (fingerprint) => barsFromRows(byGroup.get(fingerprint) ?? [], from, to, step_s);
}

const redriveButton = (text, count, dead, { hasRole, runAction }, kind) =>
  hasRole("operate") && count > 0 && actionButton(text, () => runAction(() => runBulkAction("redrive", dead)), kind);

const twoLines = (first, second) => [h("div", {}, first), h("div", { class: "muted", title: second }, second)];

export async function errorListView({ query }, context) {
  const selection = TaskSelection.fromQuery(query);
  const canRedrive = context.hasRole("operate");
  const groups = await fetchGroups(selection);
  const trendOf = groups.length ? await fetchTrends(selection, groups, SPARK_BARS) : null;

  const cells = (group) => {
    const { tasks, failing, dead } = selectGroup(selection, group.fingerprint);
    const href = toError(group.fingerprint, selection.params);
    return [
      twoLines(
        h("a", { class: "mono message", href, title: group.error }, group.error || "no error message"),
        `${group.hasSeveralMessages ? "One of several messages, in " : ""}${mergeLists(group.names)}`,
      ),
      trendOf && sparkline(trendOf(group.fingerprint)),
      countLink(group.tasks, tasks),
      countLink(group.failing, failing),
      countLink(group.dead, dead),
      timeCell(group.first_at),
      timeCell(group.last_at),
      twoLines(mergeLists(group.first_hosts, group.last_hosts), mergeLists(group.first_releases, group.last_releases)),
      ...(canRedrive ? [redriveButton("Redrive all", group.dead, dead, context, "quiet")] : []),
    ];
  };

  const columns = [
    ["Error", "truncated"],
    ["Trend", "optional"],
    ["Tasks", "num"],
    ["Failing", "num optional"],
    ["Dead", "num"],
    ["First", "optional"],
    ["Last", "optional"],
    ["Hosts and releases", "optional"],
    ...(canRedrive ? [["Actions", "optional"]] : []),
  ];

  return {
    title: "Errors",
    refreshInterval_s: SUMMARY_REFRESH_S,
    share: toErrors(selection.fixedParams),
    nodes: [
      viewHeader(h("h1", {}, "Errors"), sqlLink(groups.sql)),
      filterForm(selection, toErrors),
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
    ],
  };
}

// Find the most recent failure of a group, and then read its traceback and log.
async function fetchLatest(selection, fingerprint) {
  const [found] = await queryFailures(
    `SELECT namespace, task_id ${fromFailures(selection, [fingerprint])} ORDER BY first_at DESC LIMIT 1`,
  );
  if (!found) return [];

  return queryRows(
    "SELECT namespace, task_id, error, traceback, log, worker FROM task_failures WHERE namespace = ? AND task_id = ? AND fingerprint = ?",
    [found.namespace, found.task_id, fingerprint],
    SUMMARY_OPTIONS,
  );
}

// Count all attempts in the affected namespaces `names` by host and release, and those that failed while their task had
// this error.
const fetchWorkers = (selection, fingerprint, names) =>
  queryFailures(
    `WITH affected AS (SELECT namespace, task_id, first_at, last_at ${fromFailures(selection, [fingerprint])})
SELECT ${hostOf("worker")} AS host, ${releaseOf("worker")} AS app_release, SUM(attempts) AS attempts, SUM(failed) AS failed
FROM (SELECT worker, COUNT(*) AS attempts, SUM(kind <> 'acked' AND at >= first_at AND at <= last_at) AS failed
  FROM task_events LEFT JOIN affected USING (namespace, task_id)
  WHERE ${selection.bounds} AND ${matchNamespaces("namespace", names)}
    AND worker IS NOT NULL AND kind IN ('acked', 'nacked', 'dead', 'lease_expired')
  GROUP BY worker) AS workers
GROUP BY host, app_release ORDER BY failed DESC`,
  );

// Render the messages of the tasks that are selected by `latest`, each of which can be redriven by itself.
function messagesPanel(messages, latest, context) {
  const canRedrive = context.hasRole("operate");
  const cells = ({ message, tasks, dead }) => {
    const ofMessage = latest.with({ message });
    const ofDead = narrowStates(ofMessage, ["dead"]);
    const actions = canRedrive ? [redriveButton("Redrive", dead, ofDead, context, "quiet")] : [];
    return [
      h("code", {}, message || "no error message"),
      countLink(tasks, ofMessage),
      countLink(dead, ofDead),
      ...actions,
    ];
  };

  const columns = [["Message", "wrapped"], ["Tasks", "num"], ["Dead", "num"], ...(canRedrive ? ["Actions"] : [])];
  const note = describeShown(messages, "of the tasks whose last failure has this cause");
  const hint =
    messages[0].row_count > messages.length && placeholder("To find another message, search for error:TEXT.");
  return panel(["Messages", sqlLink(messages.sql, "quiet")], note, table(columns, messages.map(cells)), hint);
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
  const selection = TaskSelection.fromQuery(query);
  const toView = (changed) => toError(fingerprint, changed);
  const crumbs = h(
    "div",
    { class: "crumbs" },
    link("Errors", toErrors(selection.params)),
    " / ",
    h("span", { class: "mono" }, fingerprint),
  );

  // This query runs alone, because it fills the cache from which the others read.
  const groups = await fetchGroups(selection, [fingerprint]);
  const [group] = groups;
  const page = (title, ...nodes) => ({
    title,
    refreshInterval_s: SUMMARY_REFRESH_S,
    share: toView(selection.fixedParams),
    nodes: [viewHeader(crumbs, sqlLink(groups.sql)), filterForm(selection, toView), ...nodes],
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

  const ofGroup = selectGroup(selection, fingerprint);
  const [trendOf, [latest], tasks, messages, namespaces] = await Promise.all([
    fetchTrends(selection, groups, CHART_BARS),
    fetchLatest(selection, fingerprint),
    ofGroup.tasks.select(TASK_COLUMNS, `ORDER BY deliver_at DESC, id DESC LIMIT ${MAX_TASKS}`, SUMMARY_OPTIONS),
    ofGroup.latest.select(
      `${LAST_ERROR} AS message, COUNT(*) AS tasks, SUM(state = 'dead') AS dead, COUNT(*) OVER () AS row_count`,
      `GROUP BY message ORDER BY dead DESC, tasks DESC, message LIMIT ${MAX_MESSAGES}`,
      SUMMARY_OPTIONS,
    ),
    queryFailures(`SELECT DISTINCT namespace ${fromFailures(selection, [fingerprint])} ORDER BY namespace`),
  ]);

  const names = namespaces.map(({ namespace }) => namespace);
  const namespaceLinks = names.slice(0, MAX_WORKERS).map((name, at) => [at > 0 && ", ", link(name, toNamespace(name))]);
  const otherNames = names.length > MAX_WORKERS && ` and ${plural(names.length - MAX_WORKERS, "other namespace")}`;
  const origin = [group.hasSeveralMessages ? "One of several messages, in " : "In ", namespaceLinks, otherNames];
  const time = (name, text) => statistic(name, formatRelative(parseTimestamp(text)), formatTime(parseTimestamp(text)));
  const error = group.error || "No error message";

  return page(
    error,
    h(
      "section",
      { class: "panel heading" },
      h("div", {}, h("h1", {}, error), h("p", { class: "muted" }, origin)),
      redriveButton("Redrive all", group.dead, ofGroup.dead, context, "main"),
    ),
    h(
      "dl",
      { class: "panel stats" },
      statistic("Tasks", countLink(group.tasks, ofGroup.tasks), plural(group.occurrences, "failed attempt")),
      statistic("Failing", countLink(group.failing, ofGroup.failing), `${formatCount(group.done)} succeeded later`),
      statistic("Dead", countLink(group.dead, ofGroup.dead), "of this error"),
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
        load: () => fetchWorkers(selection, fingerprint, names),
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
      { class: "stack spaced" },
      group.hasSeveralMessages && messages.length > 0 && messagesPanel(messages, ofGroup.latest, context),
      panel(
        ["Affected tasks", link("Search and export", ofGroup.tasks.href), sqlLink(tasks.sql, "quiet")],
        group.tasks > tasks.length && `the latest ${tasks.length} of ${formatCount(group.tasks)}`,
        taskTable(tasks),
      ),
    ),
  );
}
