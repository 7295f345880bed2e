// Helpers that build elements, icons and dialogs. Data from the server is always inserted as text, never as markup.

import { toSql } from "./links.js";
import { isPresent, renderAttributes } from "./patch.js";
import { formatCount, formatRelative, formatTime, formatUtcAndLocal, parseTimestamp } from "./times.js";

const SVG_NAMESPACE = "http://www.w3.org/2000/svg";

const populate = (element, attributes, children) => {
  renderAttributes(element, attributes);
  element.append(...children.flat(Infinity).filter(isPresent));
  return element;
};

/**
 * @type {<Tag extends keyof HTMLElementTagNameMap>(tag: Tag, attributes: object, ...children: unknown[]) =>
 *   HTMLElementTagNameMap[Tag]}
 */
export const h = (tag, attributes, ...children) => populate(document.createElement(tag), attributes, children);

/** @type {(tag: keyof SVGElementTagNameMap, attributes: object, ...children: unknown[]) => SVGElement} */
export const svgElement = (tag, attributes, ...children) =>
  populate(document.createElementNS(SVG_NAMESPACE, tag), attributes, children);

export const link = (text, href, kind) => h("a", { href, class: kind }, text);
export const button = (text, onclick, kind = "") =>
  h("button", { type: "button", class: `button ${kind}`, onclick }, text);
export const muted = (...text) => h("span", { class: "muted" }, text);
export const pausedTag = (text = "paused") => h("span", { class: "tag paused" }, text);
export const fact = (name, ...value) => [h("dt", {}, name), h("dd", {}, value)];

export const statistic = (name, value, note, isAlarm) =>
  h(
    "div",
    { "data-key": name, class: isAlarm && "alarm" },
    fact(name, value),
    note && h("dd", { class: "note" }, note),
  );

// Each state has a label and a shape, so that it is not conveyed by color alone.
const CIRCLE = "M7 1.75a5.25 5.25 0 1 0 0 10.5a5.25 5.25 0 1 0 0-10.5";
const STATE_ICONS = {
  scheduled: `${CIRCLE}M7 4v3l2 1.4`,
  failing: "M11.9 5.4A5.25 5.25 0 1 0 12.2 8M12.3 2.4v3.2H9.1",
  leased: `${CIRCLE}M5.6 4.6v4.8L9.6 7z`,
  done: "M2.2 7.4l3.1 3.1 6.4-7",
  dead: "M3 3l8 8M11 3l-8 8",
  expired: "M3.5 1.75h7M3.5 12.25h7M4.4 1.75c0 3 5.2 4.2 5.2 10.5M9.6 1.75c0 3-5.2 4.2-5.2 10.5",
  canceled: `${CIRCLE}M4.4 7h5.2`,
  rejected: `${CIRCLE}M3.3 3.3l7.4 7.4`,
  created: "M7 3v8M3 7h8",
  late: "M7 1.6L13 12.2H1zM7 5.4v3.2M7 10.2v.4",
};

const strokePath = (d, width) =>
  svgElement("path", {
    d,
    fill: "none",
    stroke: "currentColor",
    "stroke-width": width,
    "stroke-linecap": "round",
    "stroke-linejoin": "round",
  });

export const stateIcon = (name) =>
  svgElement(
    "svg",
    { width: 14, height: 14, viewBox: "0 0 14 14", "aria-hidden": "true", class: `s-${name}` },
    strokePath(STATE_ICONS[name] ?? STATE_ICONS.scheduled, name === "done" || name === "dead" ? 2 : 1.5),
  );

// The badge labels for a namespace that has an alert.
const ALERT_LABELS = { expired: "expired", late: "overdue", failing: "failing", dead: "dead", rejected: "rejected" };
export const alertBadge = (kind) => h("span", { class: `state s-${kind}` }, stateIcon(kind), ALERT_LABELS[kind]);
export const stateBadge = (name) => h("span", { class: `state s-${name}` }, stateIcon(name), name);

export const icon = (path) =>
  svgElement("svg", { width: 16, height: 16, viewBox: "0 0 16 16", "aria-hidden": "true" }, strokePath(path, 1.5));

export const logo = () =>
  svgElement(
    "svg",
    { width: 26, height: 26, viewBox: "0 0 26 26", "aria-hidden": "true" },
    svgElement("rect", { width: 26, height: 26, rx: 6, fill: "currentColor" }),
    svgElement(
      "g",
      { class: "logo" },
      svgElement("path", { d: "M5 12h3v7.5H5zM9.2 9h3v10.5h-3z" }),
      svgElement("path", { d: "M14 5v16", class: "logo-now" }),
      svgElement("path", { d: "M16.3 11h2.6v8h-2.6zM20 14h1.6v5H20z", class: "logo-due" }),
    ),
  );

// Why action buttons are disabled, shown as their tooltip. Empty if they are enabled.
let disabledReason = "";

const updateDisabled = (button) => {
  button.disabled = Boolean(disabledReason);
  button.title = disabledReason;
};

export const disableActions = (reason) => {
  disabledReason = reason || "";
  document.querySelectorAll("[data-action]").forEach(updateDisabled);
};

export const actionButton = (text, onclick, kind = "") =>
  h(
    "button",
    {
      type: "button",
      class: `button ${kind}`,
      "data-action": true,
      disabled: Boolean(disabledReason),
      title: disabledReason,
      // A double click acts once.
      onclick: (event) => event.detail < 2 && onclick(),
    },
    text,
  );

// Render the first line of a view.
export const viewHeader = (title, ...buttons) =>
  h("div", { class: "top" }, title, h("span", { class: "grow" }), h("span", { class: "live" }), buttons);

// Render a panel. `heading` is its title, or a list of the title and the links or buttons that follow the note.
export const panel = (heading, note, ...children) => {
  const [title, ...controls] = [heading].flat();
  return h(
    "section",
    { class: "panel", "data-key": title },
    h(
      "header",
      {},
      h("h2", {}, title),
      note && h("span", { class: "muted" }, note),
      h("span", { class: "grow" }),
      controls,
    ),
    children,
  );
};

export const placeholder = (...text) => h("p", { class: "placeholder muted" }, text);

// Render a panel whose data could not be loaded.
export const unavailablePanel = (title) => (error) => panel(title, "", placeholder(`Unavailable: ${error.message}`));

// Link to the SQL view with a statement, if there is one. A quiet link belongs into the header of a panel.
export function sqlLink(sql, kind) {
  if (!sql) return null;
  if (kind) return h("a", { class: "optional", href: toSql(sql) }, "SQL");
  return h("a", { class: "optional button", href: toSql(sql) }, "Open as SQL");
}

export const countCell = (n) => (Number(n) ? formatCount(n) : h("span", { class: "zero" }, "0"));

export const timeCell = (text) => {
  const at = parseTimestamp(text);
  return h("time", { title: formatUtcAndLocal(at) }, formatTime(at), h("div", { class: "muted" }, formatRelative(at)));
};

// Identify a row by the link in its first cell, or else by the text of that cell.
const identifyRow = (cell) => cell.querySelector("a")?.getAttribute("href") ?? cell.textContent;

// Render a table. Each column is a heading or a [heading, CSS class] pair. Each row is a list of cells or a `tr`.
// `keys` identifies the rows across refreshes, and is needed if their first cells do not.
export const table = (columns, rows, keys) => {
  const classes = columns.map((column) => (Array.isArray(column) ? column[1] : undefined));
  const headings = columns.map((column, index) => {
    const heading = Array.isArray(column) ? column[0] : column;
    return h("th", { scope: "col", class: classes[index] }, heading);
  });

  const renderRow = (row, rowIndex) => {
    if (row instanceof Element) return row;

    const cells = row.map((cell, index) => {
      const isLongText = typeof cell === "string" && cell.length > 20;
      return h("td", { class: classes[index], title: isLongText && cell }, cell);
    });
    return h("tr", { "data-key": keys?.[rowIndex] ?? identifyRow(cells[0]) }, cells);
  };

  const head = h("thead", {}, h("tr", {}, headings));
  const body = h("tbody", {}, rows.map(renderRow));
  return h("div", { class: "scroll", tabindex: 0 }, h("table", {}, head, body));
};

export const emptyState = (title, ...text) => h("div", { class: "empty" }, h("h2", {}, title), h("p", {}, text));

const forceField = () =>
  h(
    "label",
    { class: "check" },
    h("input", { type: "checkbox", name: "force" }),
    "Force the deletion. Callers and chords that wait for a result may wait forever.",
  );

// Show a modal form. On submit, `run` receives the form data and the dialog. If it throws, the error is shown and the
// input is preserved. Resolves to the result of `run`, or to null if the dialog is dismissed. The dismiss button has
// the initial focus. If a deletion fails at a held task, the form gets the field `force`.
export const showDialog = ({ title, body, submitLabel, danger = false, run }) =>
  new Promise((resolve) => {
    /** @type {Promise<unknown> | null} */
    let running = null;
    const errorMessage = h("p", { class: "bad", role: "alert" });
    const submitButton = h("button", { class: `button main ${danger ? "danger" : ""}` }, submitLabel);
    const dismissButton = h("button", { type: "button", class: "button", autofocus: true }, "Close");

    const onSubmit = async (event) => {
      event.preventDefault();
      if (running) return;

      errorMessage.replaceChildren();
      submitButton.disabled = true;
      dismissButton.textContent = "Stop";

      running = Promise.resolve(run(new FormData(event.target), dialog));
      try {
        await running;
        dialog.close();
      } catch (error) {
        running = null;
        errorMessage.replaceChildren(error.message);
        if (error.reason === "TASK_HELD" && !event.target.elements.force) errorMessage.after(forceField());
        submitButton.disabled = false;
        dismissButton.textContent = "Close";
        submitButton.scrollIntoView({ block: "nearest" });
      }
    };

    const dialog = h(
      "dialog",
      { "aria-label": title },
      h(
        "form",
        { onsubmit: onSubmit },
        h("h1", {}, title),
        body,
        errorMessage,
        h("div", { class: "actions" }, dismissButton, submitButton),
      ),
    );

    dismissButton.addEventListener("click", () => dialog.close());
    dialog.addEventListener("close", async () => {
      dialog.remove();
      // If the user has clicked Stop, `run` may still be in progress, and its result is reported.
      resolve(running ? await running.catch(() => null) : null);
    });

    document.body.append(dialog);
    dialog.showModal();
    // The focused button is at the end, but the user must see the title and any warning first.
    dialog.scrollTop = 0;
  });

// Return the text of a form's field, without the spaces around it.
export const readField = (form, name) => String(new FormData(form).get(name) ?? "").trim();

// A recorded reason has at most 500 bytes, and UTF-8 needs up to three for each character that a field counts.
export const MAX_REASON_CHARS = 166;

// Render the field for the optional reason of a change, which is recorded with the change.
export const reasonField = () =>
  h(
    "label",
    { class: "labeled-input" },
    "Reason (optional)",
    h("input", { name: "reason", maxlength: MAX_REASON_CHARS, autocomplete: "off" }),
  );

// Confirm a change, and pass the reason and the form data to `run`.
export const confirmChange = (title, text, submitLabel, run, details) =>
  showDialog({
    title,
    body: [h("p", {}, text), details, reasonField()],
    submitLabel,
    danger: true,
    run: (form) => run(form.get("reason"), form),
  });

export const confirmAction = (title, text, submitLabel) =>
  showDialog({ title, body: h("p", {}, text), submitLabel, danger: true, run: () => true });

// The string with which each text field was created.
const originalTexts = new WeakMap();

export const textField = (text, name, attributes) => {
  const lines = attributes.rows || /[\r\n]/.test(text);
  const element = h(lines ? "textarea" : "input", { name, ...attributes });
  element.value = text;
  originalTexts.set(element, text);
  return element;
};

// Return a text field's value with its original line ends, which browsers replace with line feeds.
export function readText(field) {
  const text = originalTexts.get(field);
  if (field.value === text.replace(/\r\n?/g, "\n")) return text;

  const [lineEnd = "\n", otherLineEnd] = new Set(text.match(/\r\n?|\n/g));
  if (otherLineEnd) throw new Error("This text mixes line ends, which a browser cannot preserve. Change it with z4t.");
  return field.value.replaceAll("\n", lineEnd);
}

// The result of a form in which nothing was edited.
export const UNCHANGED = Symbol("unchanged");
