// SVG charts. Delivered tasks are drawn as solid bars, and tasks that are still due as outlined bars.

import { svgElement, h } from "./dom.js";
import { displayed } from "./patch.js";
import {
  DAY_MS,
  HOUR_MS,
  MINUTE_MS,
  SECOND_MS,
  formatTime,
  formatTimeRange,
  formatCount,
  formatDay,
  formatHour,
  formatDuration,
} from "./times.js";

const MIN_DRAG_PX = 4;
const MONTH_S = 2_592_000;
const STEPS_S = [1, 5, 10, 30, 60, 300, 600, 1800, 3600, 10_800, 21_600, 86_400, 604_800];

// The distances between the labels of a time axis from which each chart chooses.
const multiples = (unit_ms, ...counts) => counts.map((count) => count * unit_ms);
const HISTOGRAM_TICKS_MS = [
  30 * SECOND_MS,
  ...multiples(MINUTE_MS, 1, 2, 5, 10, 30),
  ...multiples(HOUR_MS, 1, 2, 6, 12),
  ...multiples(DAY_MS, 1, 2, 7),
];
const TIMELINE_TICKS_MS = [
  ...multiples(SECOND_MS, 1, 10),
  ...multiples(MINUTE_MS, 1, 5, 10, 30),
  ...multiples(HOUR_MS, 1, 6),
  ...multiples(DAY_MS, 1, 7),
];
const LATENCY_TICKS_MS = [...multiples(MINUTE_MS, 1, 5, 15), ...multiples(HOUR_MS, 1, 2, 4)];

// Return the shortest round duration, in seconds, that divides a time range into at most about `maxBars` bars.
export const chooseStep_s = (from, to, maxBars) => {
  const minStep_s = (to - from) / 1000 / maxBars;
  return STEPS_S.find((item) => item >= minStep_s) ?? Math.ceil(minStep_s / MONTH_S) * MONTH_S;
};

function abbreviate(count) {
  if (count >= 1e6) return `${count / 1e6}M`;
  if (count >= 1e3) return `${count / 1e3}k`;
  return String(count);
}

function formatTick(at, tick_ms) {
  if (tick_ms < MINUTE_MS) return formatTime(at).slice(-8);
  if (tick_ms >= DAY_MS) return formatDay(at);
  return formatHour(at);
}

const hatchPattern = () =>
  svgElement(
    "defs",
    {},
    svgElement(
      "pattern",
      { id: "failed", width: 4, height: 4, patternUnits: "userSpaceOnUse", patternTransform: "rotate(45)" },
      svgElement("rect", { width: 4, height: 4, class: "bar-dead", opacity: 0.28 }),
      svgElement("rect", { width: 2, height: 4, class: "bar-dead" }),
    ),
  );

const label = (x, y, text, anchor = "start", kind = "") =>
  svgElement("text", { x, y, "text-anchor": anchor, class: kind }, text);

// Return the distance between grid lines: 1, 2, 5 or 10 times a power of ten, and at least a third of `maxCount`.
function chooseGridStep(maxCount) {
  const power = 10 ** Math.floor(Math.log10(Math.max(maxCount, 1)));
  const candidates = [1, 2, 5, 10].map((factor) => factor * power);
  const step = candidates.find((candidate) => candidate >= maxCount / 3) ?? power;
  return Math.max(1, step);
}

// Estimate a chart's width before layout, as the width of the page without the sidebar.
function pageWidth() {
  const { clientWidth } = document.documentElement;
  const reserved = clientWidth > 760 ? 300 : 56;
  return Math.max(300, Math.min(1500, clientWidth - reserved));
}

const SLOT_COUNT_ORDER = ["done", "due", "failing", "dead"];
const BAR_STYLES = [
  ["done", "bar-done"],
  ["due", "bar-due"],
  ["failing", "hatched"],
  ["dead", "bar-dead"],
];
const createBars = (length) => Array.from({ length }, () => ({ done: 0, due: 0, failing: 0, dead: 0 }));
const barTotal = (bar) => bar.done + bar.due + bar.failing + bar.dead;

// Aggregate rows of (slot, state, is_failing, n) into bars of `step_s` seconds. Each slot is `slot_s` seconds wide.
export const barsFromRows = (results, from, to, step_s, slot_s = step_s) => {
  const first = Math.floor(from / 1000 / step_s);
  const last = Math.ceil(to / 1000 / step_s);
  const bars = createBars(Math.max(1, last - first));

  for (const { slot, state, is_failing, n } of results) {
    const bar = bars[Math.floor((slot * slot_s) / step_s) - first];
    if (!bar) continue;

    if (state === "done") bar.done += n;
    else if (state === "dead" || state === "expired") bar.dead += n;
    else if (state === "scheduled" && Number(is_failing)) bar.failing += n;
    else if (state !== "canceled") bar.due += n;
  }

  return { bars, from: first * step_s * 1000, to: (first + bars.length) * step_s * 1000 };
};

// Build bars from the overview's [done, due, failing, dead] counts per slot. One bar covers `slotsPerBar` slots.
export const barsFromSlots = (slots, from, to, step_s, slotsPerBar = 1) => {
  const first = Math.floor(from / 1000 / step_s);
  const slotCount = to / 1000 / step_s - first;
  const bars = createBars(Math.ceil(slotCount / slotsPerBar));

  for (const [slot, counts] of Object.entries(slots)) {
    const bar = bars[Math.floor((Number(slot) - first) / slotsPerBar)];
    if (!bar) continue;
    for (const [index, kind] of SLOT_COUNT_ORDER.entries()) bar[kind] += counts[index];
  }

  return { bars, from: first * step_s * 1000, to: (first + bars.length * slotsPerBar) * step_s * 1000 };
};

// Describe the counts of a bar that starts at `start`, as in "08:30: 12 done, 3 dead".
function describeBar(bar, start, step_ms) {
  const time = step_ms < MINUTE_MS ? formatTime(start) : formatHour(start);
  const kinds = SLOT_COUNT_ORDER.filter((kind) => bar[kind]);
  const counts = kinds.map((kind) => `${formatCount(bar[kind])} ${kind}`);
  return `${time}: ${counts.join(", ")}`;
}

// Draw task counts over time. `onSelect` receives the time range that the user drags over, or that of a clicked bar.
export function taskHistogram({ bars, from, to }, options) {
  const { widthRatio = 1, height = 176, onSelect } = options;
  const width = Math.round(pageWidth() * widthRatio);
  const left = 36;
  const base = height - 20;
  const now = Date.now();

  // `x` and `y` convert a time and a count to pixels. `timeAt` converts a fraction of the chart's width to a time.
  const maxCount = Math.max(3, ...bars.map(barTotal));
  const step_ms = (to - from) / bars.length;
  const plotWidth = width - left - 6;
  const x = (ms) => left + ((ms - from) / (to - from)) * plotWidth;
  const y = (count) => base - (count / maxCount) * (base - 20);
  const timeAt = (fraction) => {
    const at = from + ((fraction * width - left) / plotWidth) * (to - from);
    return Math.min(to, Math.max(from, at));
  };

  const selection = svgElement("rect", { y: 18, height: base - 18, width: 0, class: "selection" });
  const onRelease = (start, end) => {
    if (x(end) - x(start) > MIN_DRAG_PX) return onSelect(start, end);

    // A shorter drag is a click on a bar.
    const barStart = from + Math.floor((start - from) / step_ms) * step_ms;
    onSelect(barStart, barStart + step_ms);
  };
  const selectable = onSelect && rangeSelectionAttributes(selection, timeAt, x, onRelease);

  const sum = (kind) => bars.reduce((all, bar) => all + bar[kind], 0);
  const description = `${formatCount(sum("done"))} tasks done, ${formatCount(sum("due"))} due, ${formatCount(sum("failing"))} failing, ${formatCount(sum("dead"))} dead`;
  const svg = svgElement(
    "svg",
    { height, viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": description, ...selectable },
    hatchPattern(),
  );

  const gridStep = chooseGridStep(maxCount);
  for (let count = 0; count <= maxCount; count += gridStep) {
    svg.append(
      svgElement("line", { x1: left, x2: width - 6, y1: y(count), y2: y(count), class: "grid" }),
      count ? label(left - 7, y(count) + 4, abbreviate(count), "end") : "",
    );
  }

  const barWidth = Math.max(1.5, x(from + step_ms) - left - 1.5);
  bars.forEach((bar, index) => {
    const start = from + index * step_ms;

    // Stack the segments from the bottom up.
    let barTop = base;
    for (const [kind, variant] of BAR_STYLES) {
      if (!bar[kind]) continue;
      const barHeight = Math.max(1, base - y(bar[kind]));
      barTop -= barHeight;
      svg.append(
        svgElement("rect", {
          x: x(start) + 0.75,
          y: barTop,
          width: barWidth,
          height: barHeight,
          rx: 1,
          ...(variant === "hatched" ? { fill: "url(#failed)" } : { class: variant }),
        }),
      );
    }

    if (barTotal(bar)) {
      const hitArea = svgElement("rect", {
        x: x(start),
        y: 18,
        width: barWidth + 1.5,
        height: base - 18,
        class: "hit-area",
      });
      hitArea.append(svgElement("title", {}, describeBar(bar, start, step_ms)));
      svg.append(hitArea);
    }
  });

  if (now > from && now < to) {
    svg.append(
      svgElement("line", { x1: x(now), x2: x(now), y1: 12, y2: base, class: "now" }),
      label(x(now), 8, "now", "middle", "strong"),
    );
  }
  svg.append(selection);

  // Labels that are close to either end are omitted.
  const maxLabels = Math.min(8, width / 70);
  const tick_ms = HISTOGRAM_TICKS_MS.find((candidate) => (to - from) / candidate <= maxLabels) ?? (to - from) / 4;
  const firstTick = Math.ceil((from + tick_ms / 3) / tick_ms) * tick_ms;
  for (let at = firstTick; at < to - tick_ms / 4; at += tick_ms) {
    svg.append(label(x(at), height - 4, formatTick(at, tick_ms), "middle"));
  }

  return h("figure", { class: "chart" }, svg);
}

// Draw the timeline of one task, with the start and outcome of each attempt and the next scheduled attempt.
export function timeline(marks, from, to) {
  const width = Math.round(pageWidth() * (document.documentElement.clientWidth > 1100 ? 0.6 : 1));
  const range_ms = Math.max(1000, to - from);
  const now = Date.now();
  const middle = 30;
  const x = (ms) => 12 + ((ms - from) / range_ms) * (width - 40);

  const svg = svgElement(
    "svg",
    {
      height: 64,
      viewBox: `0 0 ${width} 64`,
      role: "img",
      "aria-label": `Timeline of ${marks.length} events from ${formatTimeRange(from, to)}`,
    },
    hatchPattern(),
    svgElement("line", { x1: 4, x2: width - 4, y1: middle, y2: middle, class: "grid" }),
  );

  for (const { at, variant } of marks) {
    svg.append(
      svgElement("rect", {
        x: x(at) - 3,
        y: middle - 8,
        width: 6,
        height: 16,
        rx: 1.5,
        ...(variant === "dead" ? { fill: "url(#failed)" } : { class: variant === "done" ? "bar-done" : "bar-due" }),
      }),
    );
  }

  if (now >= from && now <= to) {
    svg.append(
      svgElement("line", { x1: x(now), x2: x(now), y1: 12, y2: middle + 12, class: "now" }),
      label(x(now), 8, "now", "middle", "strong"),
    );
  }

  const tick_ms = TIMELINE_TICKS_MS.find((candidate) => range_ms / candidate <= 6) ?? range_ms;
  for (let at = Math.ceil(from / tick_ms) * tick_ms; at <= to; at += tick_ms) {
    svg.append(label(x(at), 60, formatTick(at, tick_ms), "middle"));
  }

  return h("figure", { class: "chart" }, svg);
}

// The time at which the current drag started. A refresh during the drag replaces the event handlers.
let dragStart = null;

// Return the attributes of a chart on which the user can drag over a time range, which `selection` then highlights.
function rangeSelectionAttributes(selection, timeAt, x, onSelect) {
  const at = (event) => {
    const { left, width } = event.currentTarget.getBoundingClientRect();
    return timeAt((event.clientX - left) / width);
  };
  const range = (event) => [dragStart, at(event)].sort((one, other) => one - other);
  return {
    class: "selectable",
    onpointerdown: (event) => {
      dragStart = at(event);
      event.currentTarget.setPointerCapture(event.pointerId);
    },
    onpointermove: (event) => {
      if (!event.currentTarget.hasPointerCapture(event.pointerId)) return;
      const [a, b] = range(event);
      displayed(selection).setAttribute("x", x(a));
      displayed(selection).setAttribute("width", x(b) - x(a));
    },
    onpointerup: (event) => event.currentTarget.hasPointerCapture(event.pointerId) && onSelect(...range(event)),
  };
}

export function sparkline({ bars, from, to }) {
  const svg = svgElement("svg", { width: 96, height: 20, viewBox: "0 0 96 20", "aria-hidden": "true" });
  const maxCount = Math.max(1, ...bars.map(barTotal));
  const barWidth = 96 / bars.length;

  bars.forEach((bar, at) => {
    const count = barTotal(bar);
    if (!count) return;

    // The share of failing and dead tasks is painted over the top of the bar.
    const barHeight = Math.max(1, (count / maxCount) * 18);
    const failedHeight = ((bar.failing + bar.dead) / count) * barHeight;
    svg.append(
      svgElement("rect", {
        x: at * barWidth,
        y: 19 - barHeight,
        width: barWidth - 1,
        height: barHeight,
        class: bar.due > bar.done ? "bar-due" : "bar-done",
      }),
    );
    if (failedHeight) {
      svg.append(
        svgElement("rect", {
          x: at * barWidth,
          y: 19 - barHeight,
          width: barWidth - 1,
          height: failedHeight,
          class: "bar-dead",
        }),
      );
    }
  });

  const now = ((Date.now() - from) / (to - from)) * 96;
  svg.append(svgElement("line", { x1: now, x2: now, y1: 0, y2: 20, class: "now" }));
  return svg;
}

// Draw latencies on a log scale, since they range from 0.1 ms to an hour. The line that ends highest is emphasized.
export function latencyChart(lines, from, to, { description = "", widthRatio: fraction = 0.66 } = {}) {
  const width = Math.round(pageWidth() * (document.documentElement.clientWidth > 1100 ? fraction : 1));
  const height = 176;
  const left = 44;
  const right = 44;
  const base = height - 20;

  // The axis runs from 10 ** low to 10 ** high milliseconds, and covers at least 1 ms to 1 s.
  const latencies = lines.flatMap(({ points }) => points.map(({ ms }) => ms));
  const low = Math.floor(Math.log10(Math.max(0.1, Math.min(1, ...latencies))));
  const high = Math.ceil(Math.log10(Math.max(1e3, 1.1 * Math.max(...latencies))));
  const x = (ms) => left + ((ms - from) / Math.max(1, to - from)) * (width - left - right);
  const y = (ms) => base - ((Math.log10(Math.max(10 ** low, ms)) - low) / (high - low)) * (base - 10);

  const sortedLines = [...lines]
    .filter(({ points }) => points.length)
    .sort((a, b) => b.points.at(-1).ms - a.points.at(-1).ms);
  const svg = svgElement("svg", {
    height,
    viewBox: `0 0 ${width} ${height}`,
    role: "img",
    "aria-label":
      description || sortedLines.map(({ name, points }) => `${name}: ${formatDuration(points.at(-1).ms)}`).join(", "),
  });

  for (let power = low; power <= high; power++) {
    svg.append(
      svgElement("line", { x1: left, x2: width - right, y1: y(10 ** power), y2: y(10 ** power), class: "grid" }),
      label(left - 7, y(10 ** power) + 4, power < 3 ? `${10 ** power} ms` : `${10 ** (power - 3)} s`, "end"),
    );
  }

  let labelY = -Infinity;
  sortedLines.forEach(({ name, points }, index) => {
    const last = points.at(-1);
    const isHighest = index === 0;
    const variant = isHighest ? "line-high" : "line-mid";
    const coordinates = points.map((point) => `${x(point.at).toFixed(1)} ${y(point.ms).toFixed(1)}`);
    svg.append(svgElement("path", { class: variant, d: `M${coordinates.join("L")}` }));
    if (points.length === 1) svg.append(svgElement("circle", { cx: x(last.at), cy: y(last.ms), r: 2, class: variant }));

    // Each name is at least 12 pixels below the previous one, so that they do not overlap.
    labelY = Math.max(labelY + 12, y(last.ms) + 4);
    svg.append(label(x(last.at) + 6, labelY, name, "start", isHighest ? "strong" : ""));
  });

  const tick_ms = LATENCY_TICKS_MS.find((candidate) => (to - from) / candidate <= 6) ?? 8 * HOUR_MS;
  for (let at = Math.ceil(from / tick_ms) * tick_ms; at < to; at += tick_ms) {
    svg.append(label(x(at), height - 4, formatHour(at), "middle"));
  }
  return h("figure", { class: "chart" }, svg);
}

export const legend = () =>
  h(
    "span",
    { class: "legend" },
    BAR_STYLES.map(([kind]) => h("span", {}, h("i", { class: `k-${kind}` }), kind)),
  );
