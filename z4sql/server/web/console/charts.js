// SVG charts. Delivered tasks are drawn as solid bars, and tasks that are still due as outlined bars.

import { svgElement, h } from "./dom.js";
import { displayed } from "./patch.js";
import { formatTime, formatTimeRange, formatCount, formatDay, formatHour, formatDuration } from "./times.js";

const MIN_DRAG_PX = 4,
  MONTH_S = 2_592_000;
const STEPS_S = [1, 5, 10, 30, 60, 300, 600, 1800, 3600, 10_800, 21_600, 86_400, 604_800];
// Return the shortest round duration, in seconds, that divides a time range into at most about `maxBars` bars.
export const chooseStep_s = (from, to, maxBars) => {
  const minStep_s = (to - from) / 1000 / maxBars;
  return STEPS_S.find((item) => item >= minStep_s) ?? Math.ceil(minStep_s / MONTH_S) * MONTH_S;
};
const abbreviate = (n) => (n >= 1e6 ? `${n / 1e6}M` : n >= 1e3 ? `${n / 1e3}k` : String(n));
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
const tickStep = (n) => {
  const power = 10 ** Math.floor(Math.log10(Math.max(n, 1)));
  return Math.max(1, [1, 2, 5, 10].map((fraction) => fraction * power).find((item) => item >= n / 3) ?? power);
};
// Estimate a chart's width before layout, as the width of the page without the sidebar.
const pageWidth = () =>
  Math.max(
    300,
    Math.min(1500, document.documentElement.clientWidth - (document.documentElement.clientWidth > 760 ? 300 : 56)),
  );

const SLOT_COUNT_ORDER = ["done", "due", "failing", "dead"];
const BAR_STYLES = [
  ["done", "bar-done"],
  ["due", "bar-due"],
  ["failing", "hatched"],
  ["dead", "bar-dead"],
];

// Aggregate rows of (slot, state, tried, n) into bars of `step_s` seconds. Each slot is `slot_s` seconds wide.
export const barsFromRows = (results, from, to, step_s, slot_s = step_s) => {
  const first = Math.floor(from / 1000 / step_s),
    last = Math.ceil(to / 1000 / step_s);
  const bars = Array.from({ length: Math.max(1, last - first) }, () => ({ done: 0, due: 0, failing: 0, dead: 0 }));
  for (const { slot, state, tried, n } of results) {
    const bar = bars[Math.floor((slot * slot_s) / step_s) - first];
    if (!bar) continue;
    if (state === "done") bar.done += n;
    else if (state === "dead" || state === "expired") bar.dead += n;
    else if (state === "scheduled" && Number(tried)) bar.failing += n;
    else if (state !== "canceled") bar.due += n;
  }
  return { bars, from: first * step_s * 1000, to: (first + bars.length) * step_s * 1000 };
};

// Build bars from the overview's [done, due, failing, dead] counts per slot. One bar covers `slotsPerBar` slots.
export const barsFromSlots = (slots, from, to, step_s, slotsPerBar = 1) => {
  const first = Math.floor(from / 1000 / step_s),
    bars = Array.from({ length: Math.ceil((to / 1000 / step_s - first) / slotsPerBar) }, () => ({
      done: 0,
      due: 0,
      failing: 0,
      dead: 0,
    }));
  for (const [slot, counts] of Object.entries(slots)) {
    const bar = bars[Math.floor((Number(slot) - first) / slotsPerBar)];
    if (bar)
      BAR_STYLES.forEach(([kind]) => {
        bar[kind] += counts[SLOT_COUNT_ORDER.indexOf(kind)];
      });
  }
  return { bars, from: first * step_s * 1000, to: (first + bars.length * slotsPerBar) * step_s * 1000 };
};

// Draw task counts over time. `onSelect` receives the time range that the user drags over, or that of a clicked bar.
export function taskHistogram({ bars, from, to }, options) {
  const { widthRatio: fraction = 1, height = 176, onSelect } = options;
  const width = Math.round(pageWidth() * fraction),
    left = 36,
    base = height - 20,
    now = Date.now();
  const total = (bar) => bar.done + bar.due + bar.failing + bar.dead;
  const top = Math.max(3, ...bars.map(total)),
    line = tickStep(top);
  const x = (ms) => left + ((ms - from) / (to - from)) * (width - left - 6),
    y = (n) => base - (n / top) * (base - 20);
  const sum = (kind) => bars.reduce((all, bar) => all + bar[kind], 0);
  const description = `${formatCount(sum("done"))} tasks done, ${formatCount(sum("due"))} due, ${formatCount(sum("failing"))} failing, ${formatCount(sum("dead"))} dead`;
  const step = (to - from) / bars.length,
    selection = svgElement("rect", { y: 18, height: base - 18, width: 0, class: "selection" });
  const selectable =
    onSelect &&
    rangeSelectionAttributes(
      selection,
      (at) => Math.min(to, Math.max(from, from + ((at * width - left) / (width - left - 6)) * (to - from))),
      x,
      (a, b) => {
        if (x(b) - x(a) > MIN_DRAG_PX) return onSelect(a, b);
        const barStart = from + Math.floor((a - from) / step) * step;
        onSelect(barStart, barStart + step);
      },
    );
  const svg = svgElement(
    "svg",
    { height, viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": description, ...selectable },
    hatchPattern(),
  );
  for (let n = 0; n <= top; n += line)
    svg.append(
      svgElement("line", { x1: left, x2: width - 6, y1: y(n), y2: y(n), class: "grid" }),
      n ? label(left - 7, y(n) + 4, abbreviate(n), "end") : "",
    );
  const barWidth = Math.max(1.5, x(from + step) - left - 1.5);
  bars.forEach((bar, at) => {
    let barTop = base;
    for (const [kind, variant] of BAR_STYLES) {
      if (!bar[kind]) continue;
      const barHeight = Math.max(1, base - y(bar[kind]));
      barTop -= barHeight;
      svg.append(
        svgElement("rect", {
          x: x(from + at * step) + 0.75,
          y: barTop,
          width: barWidth,
          height: barHeight,
          rx: 1,
          ...(variant === "hatched" ? { fill: "url(#failed)" } : { class: variant }),
        }),
      );
    }
    if (total(bar)) {
      const hitArea = svgElement("rect", {
        x: x(from + at * step),
        y: 18,
        width: barWidth + 1.5,
        height: base - 18,
        class: "hit-area",
      });
      hitArea.append(
        svgElement(
          "title",
          {},
          `${(step < 6e4 ? formatTime : formatHour)(from + at * step)}: ${BAR_STYLES.filter(([kind]) => bar[kind])
            .map(([kind]) => `${formatCount(bar[kind])} ${kind}`)
            .join(", ")}`,
        ),
      );
      svg.append(hitArea);
    }
  });
  if (now > from && now < to)
    svg.append(
      svgElement("line", { x1: x(now), x2: x(now), y1: 12, y2: base, class: "now" }),
      label(x(now), 8, "now", "middle", "strong"),
    );
  svg.append(selection);
  const steps = [6e4, 12e4, 3e5, 6e5, 18e5, 36e5, 72e5, 216e5, 432e5, 864e5, 1728e5, 6048e5];
  const tick = steps.find((item) => (to - from) / item <= Math.min(8, width / 70)) ?? (to - from) / 4;
  for (let at = Math.ceil((from + tick / 3) / tick) * tick; at < to - tick / 4; at += tick)
    svg.append(label(x(at), height - 4, tick >= 864e5 ? formatDay(at) : formatHour(at), "middle"));
  return h("figure", { class: "chart" }, svg);
}

// Draw the timeline of one task, with the start and outcome of each attempt and the next scheduled attempt.
export function timeline(marks, from, to) {
  const width = Math.round(pageWidth() * (document.documentElement.clientWidth > 1100 ? 0.6 : 1)),
    range_ms = Math.max(1000, to - from),
    now = Date.now(),
    middle = 30;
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
  for (const { at, variant } of marks)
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
  if (now >= from && now <= to)
    svg.append(
      svgElement("line", { x1: x(now), x2: x(now), y1: 12, y2: middle + 12, class: "now" }),
      label(x(now), 8, "now", "middle", "strong"),
    );
  const tick =
    [1e3, 1e4, 6e4, 3e5, 6e5, 18e5, 36e5, 216e5, 864e5, 6048e5].find((item) => range_ms / item <= 6) ?? range_ms;
  for (let at = Math.ceil(from / tick) * tick; at <= to; at += tick)
    svg.append(
      label(
        x(at),
        60,
        tick < 6e4 ? formatTime(at).slice(-8) : tick >= 864e5 ? formatDay(at) : formatHour(at),
        "middle",
      ),
    );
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
  const total = (bar) => bar.done + bar.due + bar.failing + bar.dead,
    top = Math.max(1, ...bars.map(total)),
    barWidth = 96 / bars.length;
  bars.forEach((bar, at) => {
    const all = total(bar);
    if (!all) return;
    const barHeight = Math.max(1, (all / top) * 18),
      bad = ((bar.failing + bar.dead) / all) * barHeight;
    svg.append(
      svgElement("rect", {
        x: at * barWidth,
        y: 19 - barHeight,
        width: barWidth - 1,
        height: barHeight,
        class: bar.due > bar.done ? "bar-due" : "bar-done",
      }),
    );
    if (bad)
      svg.append(
        svgElement("rect", {
          x: at * barWidth,
          y: 19 - barHeight,
          width: barWidth - 1,
          height: bad,
          class: "bar-dead",
        }),
      );
  });
  const now = ((Date.now() - from) / (to - from)) * 96;
  svg.append(svgElement("line", { x1: now, x2: now, y1: 0, y2: 20, class: "now" }));
  return svg;
}

// Draw latencies on a log scale, since they range from 0.1 ms to an hour. The line that ends highest is emphasized.
export function latencyChart(lines, from, to, { description = "", widthRatio: fraction = 0.66 } = {}) {
  const width = Math.round(pageWidth() * (document.documentElement.clientWidth > 1100 ? fraction : 1)),
    height = 176,
    left = 44,
    right = 44,
    base = height - 20;
  const all = lines.flatMap(({ points }) => points.map(({ ms }) => ms)),
    low = Math.floor(Math.log10(Math.max(0.1, Math.min(1, ...all)))),
    high = Math.ceil(Math.log10(Math.max(1e3, 1.1 * Math.max(...all))));
  const x = (ms) => left + ((ms - from) / Math.max(1, to - from)) * (width - left - right),
    y = (ms) => base - ((Math.log10(Math.max(10 ** low, ms)) - low) / (high - low)) * (base - 10);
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
  for (let power = low; power <= high; power++)
    svg.append(
      svgElement("line", { x1: left, x2: width - right, y1: y(10 ** power), y2: y(10 ** power), class: "grid" }),
      label(left - 7, y(10 ** power) + 4, power < 3 ? `${10 ** power} ms` : `${10 ** (power - 3)} s`, "end"),
    );
  let labelY = -Infinity;
  sortedLines.forEach(({ name, points }, at) => {
    const last = points.at(-1),
      variant = at ? "line-mid" : "line-high";
    svg.append(
      svgElement("path", {
        class: variant,
        d: points.map((point, n) => `${n ? "L" : "M"}${x(point.at).toFixed(1)} ${y(point.ms).toFixed(1)}`).join(""),
      }),
    );
    if (points.length === 1) svg.append(svgElement("circle", { cx: x(last.at), cy: y(last.ms), r: 2, class: variant }));
    labelY = Math.max(labelY + 12, y(last.ms) + 4);
    svg.append(label(x(last.at) + 6, labelY, name, "start", at ? "" : "strong"));
  });
  const tick = [6e4, 3e5, 9e5, 36e5, 72e5, 144e5].find((item) => (to - from) / item <= 6) ?? 288e5;
  for (let at = Math.ceil(from / tick) * tick; at < to; at += tick)
    svg.append(label(x(at), height - 4, formatHour(at), "middle"));
  return h("figure", { class: "chart" }, svg);
}

export const legend = () =>
  h(
    "span",
    { class: "legend" },
    BAR_STYLES.map(([kind]) => h("span", {}, h("i", { class: `k-${kind}` }), kind)),
  );
