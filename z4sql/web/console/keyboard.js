// Keyboard shortcuts for searching and navigating. No shortcut modifies a task.

import { h } from "./dom.js";

const PAUSE_MS = 1500;
const keysOf = (views) => [
  ["/", "Find a task"],
  ...views.map(({ key, title }) => [`g ${key}`, title]),
  ["j  k", "Next or previous row"],
  ["x", "Select the row"],
  ["Enter", "Open the row"],
  ["Ctrl Enter", "Run the query"],
  ["?", "Show keyboard shortcuts"],
];
const isOn = () => localStorage.getItem("z4-keys") !== "off";

function help(views) {
  const only = h("input", {
    type: "checkbox",
    checked: isOn(),
    onchange: () => localStorage.setItem("z4-keys", only.checked ? "on" : "off"),
  });
  const dialog = h(
    "dialog",
    { "aria-label": "Keyboard shortcuts", onclose: () => dialog.remove() },
    h(
      "form",
      { method: "dialog" },
      h("h1", {}, "Keyboard shortcuts"),
      h(
        "dl",
        { class: "facts keys" },
        keysOf(views).map(([key, what]) => [h("dt", {}, h("kbd", {}, key)), h("dd", {}, what)]),
      ),
      h("label", { class: "check" }, only, h("span", {}, "Enable single-key shortcuts")),
      h("div", { class: "acts" }, h("button", { class: "button", autofocus: true }, "Close")),
    ),
  );
  document.body.append(dialog);
  dialog.showModal();
}

// Install the shortcuts. `views` are the entries of the sidebar.
export function listen(main, views) {
  let going = 0;
  const rows = () => [...main.querySelectorAll("tbody tr")].filter((row) => row.querySelector("a"));
  const step = (by) => {
    const all = rows(),
      at = all.findIndex((row) => row.contains(document.activeElement));
    all[Math.max(0, Math.min(all.length - 1, at < 0 ? 0 : at + by))]?.querySelector("a").focus();
  };
  const deeds = {
    "/": () => document.querySelector(".find input").focus(),
    "?": () => help(views),
    j: () => step(1),
    k: () => step(-1),
    g: () => {
      going = Date.now();
    },
    x: () => document.activeElement.closest("tbody tr")?.querySelector("input[type=checkbox]")?.click(),
  };
  document.addEventListener("keydown", (event) => {
    const inside = document.activeElement;
    if (
      event.ctrlKey ||
      event.metaKey ||
      event.altKey ||
      inside.matches("input:not([type=checkbox]), textarea, select, dialog *") ||
      inside.shadowRoot
    )
      return;
    if (event.key !== "/" && !isOn() && event.key !== "?") return;
    const view = Date.now() - going < PAUSE_MS && views.find(({ key }) => key === event.key);
    going = 0;
    const deed = view
      ? () => {
          location.hash = view.href;
        }
      : deeds[event.key];
    if (!deed) return;
    event.preventDefault();
    deed();
  });
}
