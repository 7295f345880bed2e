// The form that selects tasks by namespace, time range and search terms. The Tasks, Names and Errors views share it.

import { LONG_TIMEOUT_MS } from "./api.js";
import { h, readField } from "./dom.js";
import { encodeListItem } from "./links.js";
import { EARLIEST, LATEST, fetchNamespaces, planSearch } from "./search.js";
import { formatCount, formatDateTime, parseTimeInput, plural, toInputBound, toUrlBound } from "./times.js";

const MAX_SUGGESTIONS = 5000;
// A summary reads every task in its range, so it gets a long timeout and is refreshed rarely.
export const SUMMARY_OPTIONS = { timeout_ms: LONG_TIMEOUT_MS };
export const SUMMARY_REFRESH_S = 15;

// Return the URL parameters as an object. Invalid time bounds are removed from `query`.
/** @returns {{q: string[], ns?: string, from?: string, to?: string, state?: string, before?: string, sort?: string, recent?: string, anytime?: string, errors?: string}} */
export function readFilters(query) {
  for (const name of ["from", "to"]) if (parseTimeInput(query.get(name)) === null) query.delete(name);
  return { ...Object.fromEntries(query), q: query.getAll("q").filter((text) => text.trim()) };
}

// Convert a time range to URL parameters. An open end has no parameter.
export const toUrlRange = (from, to) => ({
  from: from > EARLIEST ? new Date(from).toISOString() : undefined,
  to: to < LATEST ? new Date(to).toISOString() : undefined,
});

// Plan a view that aggregates tasks. It covers the recent tasks by default, and the namespaces of a single query.
// `search` is undefined if no namespace matches.
export async function planSummary(query) {
  query.set("recent", "1");
  query.set("errors", "1");
  const filters = readFilters(query);
  const { from, to, names, parts } = await planSearch(query, { all: true });
  const [search] = parts;

  const note =
    parts.length > 1 &&
    h(
      "p",
      { class: "notice spaced" },
      `This view covers the largest ${formatCount(search.names.length)} of ${plural(names.length, "namespace")}. Enter a namespace, or a prefix such as shop.*, to see others.`,
    );
  return { filters, search, note, sharedFilters: { ...filters, ...toUrlRange(from, to) } };
}

// Load the namespace suggestions when the field receives focus.
async function loadSuggestions({ target }) {
  const names = await fetchNamespaces().catch(() => []);
  target.list?.replaceChildren(
    ...names.slice(0, MAX_SUGGESTIONS).map(({ name }) => h("option", { value: encodeListItem(name) })),
  );
}

function validateTime({ target }) {
  const isInvalid = target.value.trim() && parseTimeInput(target.value) === null;
  const example = formatDateTime(Date.now()).slice(0, 16);
  target.setCustomValidity(isInvalid ? `Invalid time (examples: -4h, +1h, ${example})` : "");
}

function timeField(title, name, bound = "") {
  const value = toInputBound(bound);
  const size = Math.max(8, value.length);
  const input = h("input", { name, value, placeholder: "any time", size, oninput: validateTime });
  return h("label", { class: "field" }, title, input);
}

// Render the form. `toView` converts filters to the URL of the view.
export function filterForm(filters, toView) {
  const navigate = (changes) => {
    location.hash = toView({ ...filters, ...changes });
  };

  const onSubmit = (event) => {
    event.preventDefault();
    const read = (name) => readField(event.target, name);
    navigate({
      ns: read("ns"),
      from: toUrlBound(read("from")),
      to: toUrlBound(read("to")),
      q: [...filters.q, read("q")],
    });
  };

  const token = (text, at) =>
    h(
      "span",
      { class: "token" },
      text,
      h(
        "button",
        { type: "button", "aria-label": `Remove ${text}`, onclick: () => navigate({ q: filters.q.toSpliced(at, 1) }) },
        "×",
      ),
    );

  return h(
    "form",
    { class: "filter", onsubmit: onSubmit },
    h(
      "label",
      { class: "field" },
      "Namespace",
      h("input", {
        name: "ns",
        value: filters.ns ?? "",
        placeholder: "all",
        size: 16,
        list: "namespaces",
        onfocus: loadSuggestions,
      }),
      h("datalist", { id: "namespaces" }),
    ),
    timeField("Due from", "from", filters.from),
    timeField("to", "to", filters.to),
    h(
      "div",
      { class: "field grow" },
      filters.recent &&
        !(filters.from || filters.to) &&
        h("span", { class: "token", title: "Enter a due time to select other tasks" }, "unfinished or recent"),
      filters.q.map(token),
      h("input", {
        name: "q",
        "aria-label": "Search",
        placeholder: "an argument, task:NAME, error:refused, key:value",
      }),
    ),
    h("button", { class: "button" }, "Search"),
  );
}
