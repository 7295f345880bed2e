// Keyboard shortcuts for searching and navigating. No shortcut modifies a task.

import { h } from "./dom.js";

const SEQUENCE_TIMEOUT_MS = 1500;

const listShortcuts = (views) => [
  ["/", "Find a task"],
  ...views.map(({ key, title }) => [`g ${key}`, title]),
  ["j  k", "Next or previous row"],
  ["x", "Select the row"],
  ["Enter", "Open the row"],
  ["Ctrl Enter", "Run the query"],
  ["?", "Show keyboard shortcuts"],
];

const areShortcutsEnabled = () => localStorage.getItem("z4-keys") !== "off";

function showHelp(views) {
  const checkbox = h("input", {
    type: "checkbox",
    checked: areShortcutsEnabled(),
    onchange: () => localStorage.setItem("z4-keys", checkbox.checked ? "on" : "off"),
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
        listShortcuts(views).map(([key, description]) => [h("dt", {}, h("kbd", {}, key)), h("dd", {}, description)]),
      ),
      h("label", { class: "check" }, checkbox, h("span", {}, "Enable single-key shortcuts")),
      h("div", { class: "actions" }, h("button", { class: "button", autofocus: true }, "Close")),
    ),
  );
  document.body.append(dialog);
  dialog.showModal();
}

// Install the shortcuts. `views` are the entries of the sidebar.
export function installShortcuts(main, views) {
  let sequenceStartedAt = 0;

  const rows = () => [...main.querySelectorAll("tbody tr")].filter((row) => row.querySelector("a"));
  const moveFocus = (offset) => {
    const all = rows();
    const index = all.findIndex((row) => row.contains(document.activeElement));
    const target = index < 0 ? 0 : index + offset;
    const clamped = Math.max(0, Math.min(all.length - 1, target));
    all[clamped]?.querySelector("a").focus();
  };

  const handlers = {
    "/": () => document.querySelector(".find")?.querySelector("input")?.focus(),
    "?": () => showHelp(views),
    j: () => moveFocus(1),
    k: () => moveFocus(-1),
    g: () => {
      sequenceStartedAt = Date.now();
    },
    x: () => document.activeElement?.closest("tbody tr")?.querySelector("input")?.click(),
  };

  document.addEventListener("keydown", (event) => {
    const focused = document.activeElement ?? document.body;
    const hasModifier = event.ctrlKey || event.metaKey || event.altKey;
    // The SQL editor is in a shadow root.
    const isTyping = focused.matches("input:not([type=checkbox]), textarea, select, dialog *") || focused.shadowRoot;
    if (hasModifier || isTyping) return;

    const isAlwaysEnabled = event.key === "/" || event.key === "?";
    if (!isAlwaysEnabled && !areShortcutsEnabled()) return;

    // Shortly after `g`, the key of a view takes precedence over its other meaning.
    const isInSequence = Date.now() - sequenceStartedAt < SEQUENCE_TIMEOUT_MS;
    const view = isInSequence && views.find(({ key }) => key === event.key);
    sequenceStartedAt = 0;

    if (view) {
      event.preventDefault();
      location.hash = view.href;
    } else if (handlers[event.key]) {
      event.preventDefault();
      handlers[event.key]();
    }
  });
}
