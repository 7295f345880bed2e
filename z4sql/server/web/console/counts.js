// Counts and charts a selection. A displayed number is a link to the selection that it counts.

import { barsFromRows, chooseStep_s, taskHistogram } from "./charts.js";
import { countCell, h } from "./dom.js";
import { STATES } from "./selection.js";
import { formatCount, parseTimestamp, plural } from "./times.js";

const MAX_BARS = 72;
// A chart omits distant future tasks if they are at most this share of all tasks.
const MAX_UNCHARTED_SHARE = 0.2;
const MIN_CHART_MARGIN_MS = 30_000;

export const countLink = (n, selection, kind) =>
  Number(n) ? h("a", { href: selection.href, class: kind, "data-count": true }, formatCount(n)) : countCell(0);

// Count the selected tasks as `total`, and chart them. `byState` has the counts that each other state would select.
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
  if (!total) return { total: 0, byState, chart: null, uncharted: 0, step_s: 0 };

  // The chart spans the tasks, unless a few of them are so far ahead that the others would share a few bars.
  const now = Date.now();
  const [start, end] = [first, last].map(parseTimestamp);
  const omitsFuture = future <= MAX_UNCHARTED_SHARE * total && end - now > 10 * Math.abs(now - start);
  const chartedEnd = omitsFuture ? now : end;
  const margin_ms = Math.max(MIN_CHART_MARGIN_MS, (chartedEnd - start) / 20);
  const [from, to] = [start - margin_ms, chartedEnd + margin_ms];
  const step_s = chooseStep_s(from, to, MAX_BARS);

  const columns = `UNIX_TIMESTAMP(deliver_at) DIV ${step_s} AS slot, state, attempts > 0 AS tried, COUNT(*) AS n`;
  const rows = await selection.select(columns, "GROUP BY slot, state, tried", options);
  const chart = barsFromRows(rows, from, to, step_s);
  const uncharted = rows.filter(({ slot }) => slot * step_s * 1000 >= chart.to).reduce((sum, { n }) => sum + n, 0);
  return { total, byState, chart, uncharted, step_s };
}

// Return a chart's `onSelect`, which narrows a selection to a time range. A bar can extend beyond the selection.
export const openRange = (selection) => (start, end) => {
  const from = Math.max(start, selection.from ?? 0);
  const to = Math.min(end, selection.to ?? Infinity);
  location.hash = selection.between(from, to).href;
};

export const countsChart = (selection, { chart, uncharted }, height) => [
  chart && taskHistogram(chart, { height, onSelect: openRange(selection) }),
  uncharted > 0 && h("p", { class: "count-timeout" }, `The chart omits ${plural(uncharted, "later task")}.`),
];
