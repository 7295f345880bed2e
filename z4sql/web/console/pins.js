// Pinned views, which are stored in the browser and listed in the sidebar. Pinned task searches show a count.

import { h } from "./dom.js";
import { route } from "./links.js";
import { rows } from "./peer.js";
import { ofState, searches } from "./searching.js";
import { count } from "./times.js";

const NAME = "z4-pins",
  MOST = 12,
  COUNTED_MS = 60_000;
const counts = new Map();
const kept = () => {
  try {
    const pins = JSON.parse(localStorage.getItem(NAME) ?? "[]");
    return Array.isArray(pins)
      ? pins.filter(({ href, name }) => typeof name === "string" && String(href).startsWith("#/"))
      : [];
  } catch {
    return [];
  }
};
const keep = (pins) => localStorage.setItem(NAME, JSON.stringify(pins.slice(-MOST)));

export const isPinned = (href) => kept().some((pin) => pin.href === href);
export const pin = (href, name) => keep([...kept().filter((each) => each.href !== href), { href, name }]);
export const unpin = (href) => keep(kept().filter((each) => each.href !== href));

// Update a pin's task count at most once a minute, and only if a single query suffices.
async function counted(href, shown) {
  const { view, names, query } = route(href),
    last = counts.get(href);
  if (view !== "tasks" || names.length) return;
  shown.textContent = last?.text ?? "";
  if (last && Date.now() - last.at < COUNTED_MS) return;
  counts.set(href, { at: Date.now(), text: shown.textContent });
  try {
    const { parts } = await searches(query);
    if (parts.length !== 1) return;
    const [{ n }] = await rows(
      `SELECT COUNT(*) AS n FROM tasks WHERE ${parts[0].where}${ofState(query.get("state"))}`,
      parts[0].params,
      { ofView: false },
    );
    shown.textContent = count(n);
    counts.set(href, { at: Date.now(), text: shown.textContent });
  } catch {
    // The link still works without a count.
  }
}

export const pinned = (changed) => {
  const pins = kept();
  return pins.length
    ? h(
        "nav",
        { class: "pins", "aria-label": "Pinned" },
        h("h2", {}, "Pinned"),
        pins.map(({ href, name }) => {
          const shown = h("span", { class: "muted" });
          counted(href, shown);
          return h(
            "div",
            {},
            h("a", { href, "aria-current": location.hash === href && "page", title: name }, name),
            shown,
            h(
              "button",
              {
                type: "button",
                "aria-label": `Unpin ${name}`,
                onclick: () => {
                  unpin(href);
                  changed();
                },
              },
              "×",
            ),
          );
        }),
      )
    : "";
};
