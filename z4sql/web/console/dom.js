// Helpers that build elements, icons and dialogs. Data from the server is always inserted as text, never as markup.

const SVG = "http://www.w3.org/2000/svg";

const fill = (element, attributes, children) => {
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (value === undefined || value === null || value === false) continue;
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else element.setAttribute(name, value === true ? "" : value);
  }
  element.append(
    ...children.flat(Infinity).filter((child) => child !== undefined && child !== null && child !== false),
  );
  return element;
};
export const h = (tag, attributes, ...children) => fill(document.createElement(tag), attributes, children);
export const draw = (tag, attributes, ...children) => fill(document.createElementNS(SVG, tag), attributes, children);

// Each state has a label and a shape, so that it is not conveyed by color alone.
const CIRCLE = "M7 1.75a5.25 5.25 0 1 0 0 10.5a5.25 5.25 0 1 0 0-10.5";
const MARKS = {
  scheduled: `${CIRCLE}M7 4v3l2 1.4`,
  failing: "M11.9 5.4A5.25 5.25 0 1 0 12.2 8M12.3 2.4v3.2H9.1",
  leased: `${CIRCLE}M5.6 4.6v4.8L9.6 7z`,
  done: "M2.2 7.4l3.1 3.1 6.4-7",
  dead: "M3 3l8 8M11 3l-8 8",
  expired: "M3.5 1.75h7M3.5 12.25h7M4.4 1.75c0 3 5.2 4.2 5.2 10.5M9.6 1.75c0 3-5.2 4.2-5.2 10.5",
  canceled: `${CIRCLE}M4.4 7h5.2`,
  created: "M7 3v8M3 7h8",
  late: "M7 1.6L13 12.2H1zM7 5.4v3.2M7 10.2v.4",
};
const line = (d, width) =>
  draw("path", {
    d,
    fill: "none",
    stroke: "currentColor",
    "stroke-width": width,
    "stroke-linecap": "round",
    "stroke-linejoin": "round",
  });
export const mark = (name) =>
  draw(
    "svg",
    { width: 14, height: 14, viewBox: "0 0 14 14", "aria-hidden": "true", class: `s-${name}` },
    line(MARKS[name] ?? MARKS.scheduled, name === "done" || name === "dead" ? 2 : 1.5),
  );
// The badge labels for a namespace that has an alert.
const TROUBLES = { late: "overdue", failing: "failing", dead: "dead" };
export const trouble = (kind) => h("span", { class: `state s-${kind}` }, mark(kind), TROUBLES[kind]);
export const state = (name) => h("span", { class: `state s-${name}` }, mark(name), name);

export const icon = (path) =>
  draw("svg", { width: 16, height: 16, viewBox: "0 0 16 16", "aria-hidden": "true" }, line(path, 1.5));
export const logo = () =>
  draw(
    "svg",
    { width: 26, height: 26, viewBox: "0 0 26 26", "aria-hidden": "true" },
    draw("rect", { width: 26, height: 26, rx: 6, fill: "currentColor" }),
    draw(
      "g",
      { class: "logo" },
      draw("path", { d: "M5 12h3v7.5H5zM9.2 9h3v10.5h-3z" }),
      draw("path", { d: "M14 5v16", class: "logo-now" }),
      draw("path", { d: "M16.3 11h2.6v8h-2.6zM20 14h1.6v5H20z", class: "logo-due" }),
    ),
  );

// Why action buttons are disabled, shown as their tooltip. Empty if they are enabled.
let hindrance = "";
const hindered = (button) => {
  button.disabled = Boolean(hindrance);
  button.title = hindrance;
};
export const hinder = (why) => {
  hindrance = why || "";
  document.querySelectorAll("[data-changes]").forEach(hindered);
};
export const changing = (text, onclick, kind = "") => {
  const button = h("button", { type: "button", class: `button ${kind}`, "data-changes": true, onclick }, text);
  hindered(button);
  return button;
};

export const panel = (title, note, ...children) =>
  h(
    "section",
    { class: "panel" },
    h("header", {}, h("h2", {}, title), note && h("span", { class: "muted" }, note)),
    children,
  );

// Render a table. Each column is a heading or a [heading, CSS class] pair. Each row is a list of cells or a `tr`.
export const table = (columns, rows) => {
  const kinds = columns.map((column) => (Array.isArray(column) ? column[1] : undefined));
  return h(
    "div",
    { class: "scroll", tabindex: 0 },
    h(
      "table",
      {},
      h(
        "thead",
        {},
        h(
          "tr",
          {},
          columns.map((column, at) =>
            h("th", { scope: "col", class: kinds[at] }, Array.isArray(column) ? column[0] : column),
          ),
        ),
      ),
      h(
        "tbody",
        {},
        rows.map((row) =>
          row instanceof Element
            ? row
            : h(
                "tr",
                {},
                row.map((cell, at) =>
                  h("td", { class: kinds[at], title: typeof cell === "string" && cell.length > 20 && cell }, cell),
                ),
              ),
        ),
      ),
    ),
  );
};
export const empty = (title, ...text) => h("div", { class: "empty" }, h("h2", {}, title), h("p", {}, text));

// Show a modal form. On submit, `run` receives the form data and the dialog. If it throws, the error is shown and the
// input is preserved. Resolves to the result of `run`, or to null if the dialog is dismissed. The dismiss button has
// the initial focus.
export const asked = ({ title, body, deed, danger = false, run = () => true }) =>
  new Promise((resolve) => {
    let running = null;
    const problem = h("p", { class: "bad", role: "alert" }),
      doing = h("button", { class: `button main ${danger ? "danger" : ""}` }, deed),
      leave = h("button", { type: "button", class: "button", autofocus: true }, "Close");
    const submitted = async (event) => {
      event.preventDefault();
      if (running) return;
      problem.replaceChildren();
      doing.disabled = true;
      leave.textContent = "Stop";
      running = Promise.resolve(run(new FormData(event.target), dialog));
      try {
        await running;
        dialog.close();
      } catch (error) {
        running = null;
        problem.replaceChildren(error.message);
        doing.disabled = false;
        leave.textContent = "Close";
      }
    };
    const dialog = h(
      "dialog",
      { "aria-label": title },
      h("form", { onsubmit: submitted }, h("h1", {}, title), body, problem, h("div", { class: "acts" }, leave, doing)),
    );
    leave.addEventListener("click", () => dialog.close());
    dialog.addEventListener("close", async () => {
      dialog.remove();
      resolve(running ? await running.catch(() => null) : null);
    });
    document.body.append(dialog);
    dialog.showModal();
  });
export const confirmed = (title, text, deed) => asked({ title, body: h("p", {}, text), deed, danger: true });
