// Pinned views, which are stored in the browser and listed in the sidebar. Pinned task searches show a count.

import { h } from "./dom.js";
import { parseRoute } from "./links.js";
import { TaskSelection } from "./selection.js";
import { formatCount } from "./times.js";

const STORAGE_KEY = "z4-pins";
const MAX_PINS = 12;
const COUNT_TTL_MS = 60_000;
const counts = new Map();

const loadPins = () => {
  try {
    const pins = JSON.parse(localStorage.getItem(STORAGE_KEY) ?? "[]");
    if (!Array.isArray(pins)) return [];
    return pins.filter(({ href, name }) => typeof name === "string" && String(href).startsWith("#/"));
  } catch {
    return [];
  }
};

const savePins = (pins) => localStorage.setItem(STORAGE_KEY, JSON.stringify(pins.slice(-MAX_PINS)));

export const isPinned = (href) => loadPins().some((pin) => pin.href === href);
export const pin = (href, name) => savePins([...loadPins().filter((item) => item.href !== href), { href, name }]);
export const unpin = (href) => savePins(loadPins().filter((item) => item.href !== href));

// Update a pin's task count at most once a minute.
async function updateCount(href, onChange) {
  const { view, names, query } = parseRoute(href);
  const last = counts.get(href);
  if (view !== "tasks" || names.length) return;
  if (last && Date.now() - last.at < COUNT_TTL_MS) return;

  counts.set(href, { ...last, at: Date.now() });
  try {
    const [{ n }] = await TaskSelection.fromQuery(query).select("COUNT(*) AS n", "", { cancelWithView: false });
    counts.set(href, { at: Date.now(), text: formatCount(n) });
    onChange();
  } catch {
    // The link still works without a count.
  }
}

export const pinList = (onChange) => {
  const pins = loadPins();
  if (!pins.length) return "";

  const items = pins.map(({ href, name }) => {
    updateCount(href, onChange);

    const remove = () => {
      unpin(href);
      onChange();
    };
    return h(
      "div",
      { "data-key": href },
      h("a", { href, "aria-current": location.hash === href && "page", title: name }, name),
      h("span", { class: "muted" }, counts.get(href)?.text),
      h("button", { type: "button", "aria-label": `Unpin ${name}`, onclick: remove }, "×"),
    );
  });
  return h("nav", { class: "pins", "aria-label": "Pinned" }, h("h2", {}, "Pinned"), items);
};
