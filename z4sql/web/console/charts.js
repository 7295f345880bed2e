// SVG charts. Delivered tasks are drawn as solid bars, and tasks that are still due as outlined bars.

import { draw, h } from "./dom.js";
import { clock, count, day, hour, span } from "./times.js";

const DRAGGED_PX = 4;
const short = (n) => (n >= 1e6 ? `${n / 1e6}M` : n >= 1e3 ? `${n / 1e3}k` : String(n));
const hatch = () =>
  draw(
    "defs",
    {},
    draw(
      "pattern",
      { id: "failed", width: 4, height: 4, patternUnits: "userSpaceOnUse", patternTransform: "rotate(45)" },
      draw("rect", { width: 4, height: 4, class: "bar-dead", opacity: 0.28 }),
      draw("rect", { width: 2, height: 4, class: "bar-dead" }),
    ),
  );
const label = (x, y, text, anchor = "start", kind = "") =>
  draw("text", { x, y, "text-anchor": anchor, class: kind }, text);
const round = (n) => {
  const power = 10 ** Math.floor(Math.log10(Math.max(n, 1)));
  return Math.max(
    1,
    [1, 2, 5, 10].map((part) => part * power).find((each) => each >= n / 3),
  );
};
// Estimate a chart's width before layout, as the width of the page without the sidebar.
const WIDTH = () =>
  Math.max(
    300,
    Math.min(1500, document.documentElement.clientWidth - (document.documentElement.clientWidth > 760 ? 300 : 56)),
  );

const ORDER = ["done", "due", "failing", "dead"];
const KINDS = [
  ["done", "bar-done"],
  ["due", "bar-due"],
  ["failing", "hatched"],
  ["dead", "bar-dead"],
];

// Aggregate rows of (slot, state, tried, n) into bars of `step_s` seconds. Each slot is `slot_s` seconds wide.
export const barsOf = (found, from, to, step_s, slot_s = step_s) => {
  const first = Math.floor(from / 1000 / step_s),
    last = Math.ceil(to / 1000 / step_s);
  const bars = Array.from({ length: Math.max(1, last - first) }, () => ({ done: 0, due: 0, failing: 0, dead: 0 }));
  for (const { slot, state, tried, n } of found) {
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
export const ofSlots = (slots, from, to, step_s, together = 1) => {
  const first = Math.floor(from / 1000 / step_s),
    bars = Array.from({ length: Math.ceil((to / 1000 / step_s - first) / together) }, () => ({
      done: 0,
      due: 0,
      failing: 0,
      dead: 0,
    }));
  for (const [slot, counts] of Object.entries(slots)) {
    const bar = bars[Math.floor((slot - first) / together)];
    if (bar)
      KINDS.forEach(([kind]) => {
        bar[kind] += counts[ORDER.indexOf(kind)];
      });
  }
  return { bars, from: first * step_s * 1000, to: (first + bars.length * together) * step_s * 1000 };
};

// Draw task counts over time. `onSelect` receives the time range that the user drags over, or that of a clicked bar.
export function horizon({ bars, from, to }, { part = 1, height = 176, choose } = {}) {
  const width = Math.round(WIDTH() * part),
    left = 36,
    base = height - 20,
    now = Date.now();
  const total = (bar) => bar.done + bar.due + bar.failing + bar.dead;
  const top = Math.max(3, ...bars.map(total)),
    line = round(top);
  const x = (ms) => left + ((ms - from) / (to - from)) * (width - left - 6),
    y = (n) => base - (n / top) * (base - 20);
  const sum = (kind) => bars.reduce((all, bar) => all + bar[kind], 0);
  const says = `${count(sum("done"))} tasks done, ${count(sum("due"))} due, ${count(sum("failing"))} failing, ${count(sum("dead"))} dead`;
  const svg = draw("svg", { height, viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": says }, hatch());
  for (let n = 0; n <= top; n += line)
    svg.append(
      draw("line", { x1: left, x2: width - 6, y1: y(n), y2: y(n), class: "grid" }),
      n ? label(left - 7, y(n) + 4, short(n), "end") : "",
    );
  const step = (to - from) / bars.length,
    wide = Math.max(1.5, x(from + step) - left - 1.5);
  bars.forEach((bar, at) => {
    let up = base;
    for (const [kind, look] of KINDS) {
      if (!bar[kind]) continue;
      const tall = Math.max(1, base - y(bar[kind]));
      up -= tall;
      svg.append(
        draw("rect", {
          x: x(from + at * step) + 0.75,
          y: up,
          width: wide,
          height: tall,
          rx: 1,
          ...(look === "hatched" ? { fill: "url(#failed)" } : { class: look }),
        }),
      );
    }
    if (total(bar)) {
      const whole = draw("rect", {
        x: x(from + at * step),
        y: 18,
        width: wide + 1.5,
        height: base - 18,
        class: "pointed",
      });
      whole.append(
        draw(
          "title",
          {},
          `${hour(from + at * step)}: ${KINDS.filter(([kind]) => bar[kind])
            .map(([kind]) => `${count(bar[kind])} ${kind}`)
            .join(", ")}`,
        ),
      );
      svg.append(whole);
    }
  });
  if (now > from && now < to)
    svg.append(
      draw("line", { x1: x(now), x2: x(now), y1: 12, y2: base, class: "now" }),
      label(x(now), 8, "now", "middle", "strong"),
    );
  if (choose)
    choosing(
      svg,
      (at) => Math.min(to, Math.max(from, from + ((at * width - left) / (width - left - 6)) * (to - from))),
      x,
      base,
      (a, b) => {
        if (x(b) - x(a) > DRAGGED_PX) return choose(a, b);
        const begin = from + Math.floor((a - from) / step) * step;
        choose(begin, begin + step);
      },
    );
  const steps = [6e4, 3e5, 6e5, 18e5, 36e5, 72e5, 216e5, 432e5, 864e5, 1728e5, 6048e5];
  const tick = steps.find((each) => (to - from) / each <= Math.min(8, width / 70)) ?? (to - from) / 4;
  for (let at = Math.ceil((from + tick / 3) / tick) * tick; at < to - tick / 4; at += tick)
    svg.append(label(x(at), height - 4, tick >= 864e5 ? day(at) : hour(at), "middle"));
  return h("figure", { class: "chart" }, svg);
}

// Draw the timeline of one task, with the start and outcome of each attempt and the next scheduled attempt.
export function moments(marks, from, to) {
  const width = Math.round(WIDTH() * (document.documentElement.clientWidth > 1100 ? 0.6 : 1)),
    room = Math.max(1000, to - from),
    now = Date.now(),
    middle = 30;
  const x = (ms) => 12 + ((ms - from) / room) * (width - 40);
  const svg = draw(
    "svg",
    {
      height: 64,
      viewBox: `0 0 ${width} 64`,
      role: "img",
      "aria-label": `Timeline of ${marks.length} events from ${hour(from)} to ${hour(to)}`,
    },
    hatch(),
    draw("line", { x1: 4, x2: width - 4, y1: middle, y2: middle, class: "grid" }),
  );
  for (const { at, look } of marks)
    svg.append(
      draw("rect", {
        x: x(at) - 3,
        y: middle - 8,
        width: 6,
        height: 16,
        rx: 1.5,
        ...(look === "dead" ? { fill: "url(#failed)" } : { class: look === "done" ? "bar-done" : "bar-due" }),
      }),
    );
  if (now >= from && now <= to)
    svg.append(
      draw("line", { x1: x(now), x2: x(now), y1: 12, y2: middle + 12, class: "now" }),
      label(x(now), 8, "now", "middle", "strong"),
    );
  const tick = [1e3, 1e4, 6e4, 3e5, 6e5, 18e5, 36e5, 216e5, 864e5, 6048e5].find((each) => room / each <= 6) ?? room;
  for (let at = Math.ceil(from / tick) * tick; at <= to; at += tick)
    svg.append(label(x(at), 60, tick < 6e4 ? clock(at).slice(-8) : tick >= 864e5 ? day(at) : hour(at), "middle"));
  return h("figure", { class: "chart" }, svg);
}

function choosing(svg, instant, x, base, choose) {
  const chosen = draw("rect", { y: 18, height: base - 18, width: 0, class: "chosen" });
  const at = (event) => {
    const { left, width } = svg.getBoundingClientRect();
    return instant((event.clientX - left) / width);
  };
  let begun = null;
  svg.append(chosen);
  svg.classList.add("choosing");
  svg.addEventListener("pointerdown", (event) => {
    begun = at(event);
    svg.setPointerCapture(event.pointerId);
  });
  svg.addEventListener("pointermove", (event) => {
    if (begun === null) return;
    const [a, b] = [begun, at(event)].sort((one, other) => one - other);
    chosen.setAttribute("x", x(a));
    chosen.setAttribute("width", x(b) - x(a));
  });
  svg.addEventListener("pointerup", (event) => {
    const [a, b] = [begun, at(event)].sort((one, other) => one - other);
    begun = null;
    choose(a, b);
  });
}

export function spark({ bars, from, to }) {
  const svg = draw("svg", { width: 96, height: 20, viewBox: "0 0 96 20", "aria-hidden": "true" });
  const total = (bar) => bar.done + bar.due + bar.failing + bar.dead,
    top = Math.max(1, ...bars.map(total)),
    wide = 96 / bars.length;
  bars.forEach((bar, at) => {
    const all = total(bar);
    if (!all) return;
    const tall = Math.max(1, (all / top) * 18),
      bad = ((bar.failing + bar.dead) / all) * tall;
    svg.append(
      draw("rect", {
        x: at * wide,
        y: 19 - tall,
        width: wide - 1,
        height: tall,
        class: bar.due > bar.done ? "bar-due" : "bar-done",
      }),
    );
    if (bad) svg.append(draw("rect", { x: at * wide, y: 19 - tall, width: wide - 1, height: bad, class: "bar-dead" }));
  });
  const now = ((Date.now() - from) / (to - from)) * 96;
  svg.append(draw("line", { x1: now, x2: now, y1: 0, y2: 20, class: "now" }));
  return svg;
}

// Draw latencies on a log scale, since they range from 0.1 ms to an hour. The line that ends highest is emphasized.
export function overTime(lines, from, to, { says = "", part = 0.66 } = {}) {
  const width = Math.round(WIDTH() * (document.documentElement.clientWidth > 1100 ? part : 1)),
    height = 176,
    left = 44,
    right = 44,
    base = height - 20;
  const all = lines.flatMap(({ points }) => points.map(({ ms }) => ms)),
    low = Math.floor(Math.log10(Math.max(0.1, Math.min(1, ...all)))),
    high = Math.ceil(Math.log10(Math.max(1e3, 1.1 * Math.max(...all))));
  const x = (ms) => left + ((ms - from) / Math.max(1, to - from)) * (width - left - right),
    y = (ms) => base - ((Math.log10(Math.max(10 ** low, ms)) - low) / (high - low)) * (base - 10);
  const ending = [...lines]
    .filter(({ points }) => points.length)
    .sort((a, b) => b.points.at(-1).ms - a.points.at(-1).ms);
  const svg = draw("svg", {
    height,
    viewBox: `0 0 ${width} ${height}`,
    role: "img",
    "aria-label": says || ending.map(({ name, points }) => `${name}: ${span(points.at(-1).ms)}`).join(", "),
  });
  for (let power = low; power <= high; power++)
    svg.append(
      draw("line", { x1: left, x2: width - right, y1: y(10 ** power), y2: y(10 ** power), class: "grid" }),
      label(left - 7, y(10 ** power) + 4, power < 3 ? `${10 ** power} ms` : `${10 ** (power - 3)} s`, "end"),
    );
  let free = -Infinity;
  ending.forEach(({ name, points }, at) => {
    const last = points.at(-1),
      look = at ? "line-mid" : "line-high";
    svg.append(
      draw("path", {
        class: look,
        d: points.map((point, n) => `${n ? "L" : "M"}${x(point.at).toFixed(1)} ${y(point.ms).toFixed(1)}`).join(""),
      }),
    );
    if (points.length === 1) svg.append(draw("circle", { cx: x(last.at), cy: y(last.ms), r: 2, class: look }));
    free = Math.max(free + 12, y(last.ms) + 4);
    svg.append(label(x(last.at) + 6, free, name, "start", at ? "" : "strong"));
  });
  const tick = [6e4, 3e5, 9e5, 36e5, 72e5, 144e5].find((each) => (to - from) / each <= 6) ?? 288e5;
  for (let at = Math.ceil(from / tick) * tick; at < to; at += tick)
    svg.append(label(x(at), height - 4, hour(at), "middle"));
  return h("figure", { class: "chart" }, svg);
}

export const key = () =>
  h(
    "span",
    { class: "key" },
    [
      ["done", "done"],
      ["failing", "dead"],
      ["due", "due"],
    ].map(([name, look]) => h("span", {}, h("i", { class: `k-${look}` }), name)),
  );
