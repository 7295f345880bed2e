// The Names view, with the counts, failure rate and run times of each task name.

import { describeShown, queryRows } from "./api.js";
import { countCell, emptyState, h, sqlLink, table, viewHeader } from "./dom.js";
import { SUMMARY_OPTIONS, SUMMARY_REFRESH_S, filterForm, planSummary } from "./filters.js";
import { encodeListItem, toErrors, toNames, toNamespace, toTasks } from "./links.js";
import { exactTerm } from "./search.js";
import { formatCount, formatDuration, formatPercent } from "./times.js";

const MAX_ROWS = 200;
const duration = (ms) => (ms === null ? "–" : formatDuration(Number(ms)));

const countLink = (state, kind) => (n, filters) =>
  Number(n) ? h("a", { href: toTasks({ ...filters, state }), class: kind }, formatCount(n)) : countCell(0);

const failureRate = (rate, filters) =>
  Number(rate)
    ? h("a", { href: toErrors(filters), class: "bad" }, formatPercent(rate))
    : h("span", { class: "zero" }, rate === null ? "–" : "0%");

// The numeric columns by their SQL alias. Each is [heading, CSS class, SQL expression, function that renders a value].
/** @type {Record<string, [string, string, string, (value, filters) => unknown]>} */
const COLUMNS = {
  tasks: ["Tasks", "", "COUNT(*)", countCell],
  waiting: ["Scheduled", "optional", "SUM(state = 'scheduled' AND attempts = 0)", countLink("scheduled")],
  running: ["Leased", "optional", "SUM(state = 'leased')", countLink("leased")],
  done: ["Done", "optional", "SUM(state = 'done')", countLink("done")],
  failing: ["Failing", "optional", "SUM(state = 'scheduled' AND attempts > 0)", countLink("failing", "warn")],
  dead: ["Dead", "optional", "SUM(state = 'dead')", countLink("dead", "bad")],
  failure_rate: ["Failure rate", "", "COUNT(error_fingerprint) / NULLIF(COUNT(last_attempt_at), 0)", failureRate],
  median_ms: ["Median run time", "optional", "MEDIAN(duration_ms)", duration],
  p95_ms: ["p95 run time", "", "PERCENTILE_CONT(0.95) WITHIN GROUP (ORDER BY duration_ms)", duration],
};

export async function namesView({ query }) {
  const { filters, search, note, sharedFilters } = await planSummary(query);
  const { sort: requested = "", ...selection } = filters;
  const sort = Object.hasOwn(COLUMNS, requested) ? requested : "failure_rate";
  const columns = Object.entries(COLUMNS);

  const aggregates = columns.map(([alias, [, , expression]]) => `${expression} AS ${alias}`);
  const rows = !search
    ? []
    : await queryRows(
        `SELECT task_name, namespace,
  ${aggregates.join(",\n  ")},
  COUNT(*) OVER () AS row_count
FROM ${search.table} WHERE ${search.where}
GROUP BY task_name, namespace ORDER BY ${sort} DESC, tasks DESC, task_name LIMIT ${MAX_ROWS}`,
        search.params,
        SUMMARY_OPTIONS,
      );

  const heading = (alias, title, kind) => [
    h("a", { href: toNames({ ...filters, sort: alias }), "aria-current": alias === sort && "true" }, title),
    `num ${kind}`,
  ];
  const cells = (row) => {
    const ofName = {
      ...selection,
      ns: encodeListItem(row.namespace),
      q: [...new Set([...filters.q, exactTerm(row.task_name, "task")])],
    };
    return [
      h("a", { href: toTasks(ofName), title: row.task_name }, row.task_name),
      h("a", { href: toNamespace(row.namespace), class: "muted" }, row.namespace),
      ...columns.map(([alias, [, , , render]]) => render(row[alias], ofName)),
    ];
  };

  return {
    title: "Task names",
    refreshInterval_s: SUMMARY_REFRESH_S,
    share: toNames(sharedFilters),
    nodes: [
      viewHeader(h("h1", {}, "Task names"), sqlLink(rows.sql)),
      filterForm(filters, toNames),
      h(
        "section",
        { class: "panel" },
        rows.length
          ? [
              table(
                [
                  ["Name", "wide"],
                  ["Namespace", "optional"],
                  ...columns.map(([alias, [title, kind]]) => heading(alias, title, kind)),
                ],
                rows.map(cells),
              ),
              h(
                "div",
                { class: "pager" },
                `${describeShown(rows, `Sorted by ${COLUMNS[sort][0].toLowerCase()}`)}. The failure rate is the share of started tasks that failed at least once. A run time is that of a task's last attempt.`,
              ),
            ]
          : emptyState("No tasks", "No task matches these filters."),
      ),
      note,
    ],
  };
}
