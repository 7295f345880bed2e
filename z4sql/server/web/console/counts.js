// Counts and charts a selection. A displayed number is a link to the selection that it counts.

import { queryRows } from "./api.js";
import { barsFromRows, chooseStep_s, taskHistogram } from "./charts.js";
import { countCell, h } from "./dom.js";
import { STATES, matchNamespaces } from "./selection.js";
import { formatCount, parseTimestamp, plural } from "./times.js";

// A view of whole namespaces aggregates more tasks than this only if the user asks for it.
export const MAX_UNASKED_TASKS = 10_000;
// A scan also pays for each namespace, and the column cache does not keep small ones.
const MAX_UNASKED_NAMESPACES = 1_000;
// The states whose tasks the table `namespaces` counts.
export const STORED_STATES = ["scheduled", "leased", "done", "dead", "expired", "canceled"];
const MAX_BARS = 72;
// A chart omits distant future tasks if they are at most this share of all tasks.
const MAX_UNCHARTED_SHARE = 0.2;
const MIN_CHART_MARGIN_MS = 30_000;

export const countLink = (n, selection, kind) =>
  Number(n) ? h("a", { href: selection.href, class: kind, "data-count": true }, formatCount(n)) : countCell(0);

export const sumStates = (byState) => STORED_STATES.reduce((sum, name) => sum + byState[name], 0);

// Return the number of a selection's `namespaces`, and of their tasks in each of `STORED_STATES`. This reads no task.
export async function fetchStoredCounts({ namespaces }) {
  const sums = STORED_STATES.map((state) => `COALESCE(SUM(tasks_${state}), 0) AS ${state}`);
  const [stored] = await queryRows(
    `SELECT COUNT(*) AS namespaces, ${sums.join(", ")} FROM namespaces WHERE ${matchNamespaces("name", namespaces)}`,
  );
  return stored;
}

// Return whether the namespaces of `stored` counts are aggregated only if the user asks for it.
export const isCostly = (stored) => sumStates(stored) > MAX_UNASKED_TASKS || stored.namespaces > MAX_UNASKED_NAMESPACES;

// Return the result of `fetchCounts` for whole namespaces, from their `stored` counts. Overdue and failing tasks are
// counted only while they are selected, and `charted` selects only the tasks around now. If that would scan too many
// namespaces, nothing is charted, and `total` can be undefined.
export async function deriveCounts(selection, { namespaces, ...stored }) {
  const byState = { ...stored, all: sumStates(stored) };
  if (!stored.scheduled) Object.assign(byState, { overdue: 0, failing: 0 });

  const selected = selection.params.state ?? "all";
  if (namespaces > MAX_UNASKED_NAMESPACES && selection.table === "tasks") {
    return { total: byState[selected], byState, charted: null };
  }

  if (!(selected in byState)) {
    const [{ n }] = await selection.select("COUNT(*) AS n");
    byState[selected] = n;
  }

  // Overdue tasks have no index, and both their list and their count have already needed a scan.
  const charted = selected === "overdue" ? null : selection.with({ from: "-4h", to: "+1h" });
  return { total: byState[selected], byState, charted, from: charted?.from, to: charted?.to };
}

// Count the selected tasks as `total`. `byState` has the counts that each other state would select. A chart should show
// the tasks of `charted` between `from` and `to`.
export async function fetchCounts(selection, options) {
  const { inStates } = selection;
  const [{ total, future, first, last, ...byState }] = await selection
    .with({ state: undefined })
    .select(
      [
        "COUNT(*) AS `all`",
        ...Object.entries(STATES).map(([name, condition]) => `SUM(${condition}) AS ${name}`),
        `SUM(${inStates}) AS total, SUM(${inStates} AND deliver_at > NOW(6)) AS future`,
        `MIN(IF(${inStates}, deliver_at, NULL)) AS first, MAX(IF(${inStates}, deliver_at, NULL)) AS last`,
      ].join(", "),
      "",
      options,
    );
  if (!total) return { total: 0, byState, charted: null, from: 0, to: 0 };

  // The chart spans the tasks, unless a few of them are so far ahead that the others would share a few bars.
  const now = Date.now();
  const [start, end] = [first, last].map(parseTimestamp);
  const omitsFuture = future <= MAX_UNCHARTED_SHARE * total && end - now > 10 * Math.abs(now - start);
  const chartedEnd = omitsFuture ? now : end;
  const margin_ms = Math.max(MIN_CHART_MARGIN_MS, (chartedEnd - start) / 20);
  return { total, byState, charted: selection, from: start - margin_ms, to: chartedEnd + margin_ms };
}

// Load the chart for a result of `fetchCounts` that has `charted`.
export async function fetchChart({ charted, from, to }, options) {
  const step_s = chooseStep_s(from, to, MAX_BARS);
  const columns = `UNIX_TIMESTAMP(deliver_at) DIV ${step_s} AS slot, state, is_failing, COUNT(*) AS n`;
  const rows = await charted.select(columns, "GROUP BY slot, state, is_failing", options);
  const chart = barsFromRows(rows, from, to, step_s);
  const uncharted = rows.filter(({ slot }) => slot * step_s * 1000 >= chart.to).reduce((sum, { n }) => sum + n, 0);
  return { charted, chart, uncharted, step_s };
}

// Return a chart's `onSelect`, which narrows a selection to a time range. A bar can extend beyond the selection.
export const openRange = (selection) => (start, end) => {
  const from = Math.max(start, selection.from ?? 0);
  const to = Math.min(end, selection.to ?? Infinity);
  location.hash = selection.between(from, to).href;
};

export const countsChart = ({ charted, chart, uncharted }, height) => [
  taskHistogram(chart, { height, onSelect: openRange(charted) }),
  uncharted > 0 && h("p", { class: "count-timeout" }, `The chart omits ${plural(uncharted, "later task")}.`),
];
