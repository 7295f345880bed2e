// The form that shows and changes a selection, and the links to the other searches that the user may have meant.

import { LONG_TIMEOUT_MS, literal, queryRows } from "./api.js";
import { deferred } from "./deferred.js";
import { h, link, readField } from "./dom.js";
import { encodeListItem, toTask } from "./links.js";
import { findTaskById } from "./selection.js";
import { ID_END, isId, quote, splitTerm } from "./terms.js";
import { describeInvalidTime, parseTimeInput, toInputBound, toUrlBound, zoneName } from "./times.js";

const MAX_SUGGESTIONS = 5000;
const MAX_SPELLINGS = 5;
// A summary reads every task in its range, so it gets a long timeout and is refreshed rarely.
export const SUMMARY_OPTIONS = { timeout_ms: LONG_TIMEOUT_MS };
export const SUMMARY_REFRESH_S = 15;

// Return the address of the task whose ID or link is `text`, or null. A link opens its task on this peer.
export async function findTaskAddress(text) {
  const task = isId(text) && (await findTaskById(text).catch(() => null));
  if (task) return toTask(task.namespace, task.id);
  return /#\/tasks\/\S+$/.exec(text)?.[0] ?? null;
}

// Load the namespace suggestions when the field receives focus.
async function loadSuggestions({ target }) {
  const sql = `SELECT name FROM namespaces ORDER BY tasks_scheduled + tasks_leased + tasks_dead DESC LIMIT ${MAX_SUGGESTIONS}`;
  const names = await queryRows(sql, [], { max_rows: MAX_SUGGESTIONS }).catch(() => []);
  target.list?.replaceChildren(...names.map(({ name }) => h("option", { value: encodeListItem(name) })));
}

function validateTime({ target }) {
  const isInvalid = target.value.trim() && parseTimeInput(target.value) === null;
  target.setCustomValidity(isInvalid ? describeInvalidTime(target.value) : "");
}

function timeField(title, name, bound = "") {
  const value = toInputBound(bound);
  const size = Math.max(8, value.length);
  const input = h("input", { name, value, placeholder: "any time", size, oninput: validateTime });
  return h("label", { class: "field" }, title, input);
}

// Render the form. `toView` converts the parameters of a selection to the URL of the view.
export function filterForm(selection, toView) {
  const { params } = selection;
  const navigate = (changes) => {
    location.hash = toView(selection.with(changes).params);
  };

  const onSubmit = async (event) => {
    event.preventDefault();
    const [ns, from, to, text] = ["ns", "from", "to", "q"].map((name) => readField(event.target, name));
    const address = await findTaskAddress(text);
    if (address) location.hash = address;
    else navigate({ ns, from: toUrlBound(from), to: toUrlBound(to), q: [...params.q, text] });
  };

  const token = ({ words, removal }) =>
    h(
      "span",
      { class: "token" },
      words,
      h("button", { type: "button", "aria-label": `Remove: ${words}`, onclick: () => navigate(removal) }, "×"),
    );

  const namespaces = h("input", {
    name: "ns",
    value: params.ns ?? "",
    placeholder: "all",
    size: 16,
    list: "namespaces",
    onfocus: loadSuggestions,
  });
  return h(
    "form",
    { class: "filter", onsubmit: onSubmit },
    h("label", { class: "field" }, "Namespace", namespaces, h("datalist", { id: "namespaces" })),
    timeField(`Due (${zoneName()}) from`, "from", params.from),
    timeField("to", "to", params.to),
    h(
      "div",
      { class: "field grow" },
      selection.conditions.map(token),
      params.state && token({ words: selection.states.join(" or "), removal: { state: undefined } }),
      h("input", {
        name: "q",
        "aria-label": "Search",
        placeholder: "an argument, task:NAME, error:refused, key:value",
      }),
    ),
    h("button", { class: "button" }, "Search"),
  );
}

// Return the searches that resemble the term `text`, each as a description and the terms that replace it.
async function listSimilarSearches(text, bounds, isEmpty) {
  const { key, value } = splitTerm(text);
  /** @type {[string, string[]][]} */
  const searches = [];
  if (value.isExact || value.isPartial || ID_END.test(text)) return searches;

  // The table `search` ignores accents, so it has the other spellings. DISTINCT must not ignore them.
  const sql = `SELECT DISTINCT value COLLATE utf8mb4_0900_bin AS spelling FROM search WHERE ${bounds} AND value = ${literal(value.text)}`;
  for (const { spelling } of (await queryRows(sql, [], SUMMARY_OPTIONS)).slice(0, MAX_SPELLINGS)) {
    const term = key ? `${key}:${spelling}` : spelling;
    if (spelling !== value.text.toLowerCase()) searches.push([`with the other spelling “${spelling}”`, [term]]);
  }

  if (isId(text) || (isEmpty && ID_END.test(`…${text}`))) searches.push([`whose ID ends with ${text}`, [`…${text}`]]);
  if (!key || isEmpty) searches.push([`whose last error contains “${text}”`, [`error:${quote(text)}`]]);
  if (isEmpty) searches.push([`that the worker ${text} is running`, [`owner:${quote(text)}`]]);
  if (key) searches.push([`with the whole value “${text}”`, [quote(text)]]);
  if (isEmpty && /\s/.test(text)) searches.push(["that match each of the words", text.split(/\s+/)]);
  return searches;
}

// Link to the searches that resemble the last term and find further tasks. They run after the list is displayed.
export function similarSearchNotes(selection, isEmpty) {
  const text = selection.params.q.at(-1);
  if (!text) return null;

  const load = async () => {
    const notListed = `(${selection.conditions[selection.params.q.length - 1].where}) IS NOT TRUE`;
    const links = [];
    for (const [words, terms] of await listSimilarSearches(text, selection.bounds, isEmpty)) {
      const other = selection.with({ q: [...selection.params.q.slice(0, -1), ...terms] });
      const found = await other.select("id", `AND ${notListed} LIMIT 1`, SUMMARY_OPTIONS);
      if (found.length) links.push([`Show the tasks ${words}`, other.href]);
    }
    return links;
  };

  const note = (...children) => h("p", { class: "notice spaced" }, h("span", {}, children));
  return deferred("similar searches", {
    maxAge_ms: Infinity,
    load,
    loading: isEmpty ? note("Trying similar searches...") : undefined,
    render: (links) => links.map(([title, href]) => note("Another search finds other tasks. ", link(title, href))),
    renderError: ({ message }) => note(`Cannot try similar searches: ${message}`),
  });
}
