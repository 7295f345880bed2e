// The Tasks view, which lists, counts, charts, exports and changes a selection.

import { LONG_TIMEOUT_MS, QUERY_TIMEOUT, literal, queryRows } from "./api.js";
import { ARCHIVE_QUERY_OPTIONS, hasArchive } from "./archive.js";
import { BULK_ACTIONS, runBulkAction } from "./bulk_actions.js";
import { countsChart, deriveCounts, fetchChart, fetchCounts, fetchStoredCounts, isCostly } from "./counts.js";
import { deferred } from "./deferred.js";
import {
  actionButton,
  button,
  emptyState,
  h,
  link,
  panel,
  placeholder,
  sqlLink,
  stateIcon,
  svgElement,
  unavailablePanel,
  viewHeader,
} from "./dom.js";
import { CSV_NOTE, toCsv, download } from "./download.js";
import { filterForm, similarSearchNotes } from "./filters.js";
import { encodeListItem, toNamespaces, toTasks } from "./links.js";
import { missingTaskPanel } from "./missing.js";
import { patchChildren } from "./patch.js";
import { STATES, TaskSelection } from "./selection.js";
import { TASK_COLUMNS, taskTable } from "./task_table.js";
import { escapeLike, isId } from "./terms.js";
import { formatCount, formatTimeRange, parseTimestamp, plural, toSqlTimestamp } from "./times.js";

const PAGE_SIZE = 50;
const MAX_LOCATED_TASKS = 500;
const CHART_HEIGHT = 120;
const MAX_EXPORTED_TASKS = 10_000;
const EXPORTED_COLUMNS = [
  ...["namespace", "id", "task_name", "arguments", "state", "deliver_at", "metadata", "attempts"],
  ...["next_attempt_at", "last_error", "finished_at", "lateness_ms"],
];
const SEARCH_RULE =
  "Plain text must equal a whole argument value, task name, metadata value, request ID, unique key, group, limit key or batch. In key:value, the key is a metadata key. To find an argument, enter only its value.";

// A cursor is a position in a list, as "DUE_TIME~ID". This one precedes every task of a descending list.
const LATEST_CURSOR = "9999-12-31 23:59:59.999999~z";
const toCursor = ({ deliver_at, id }) => `${deliver_at}~${id}`;
const beyond = (operator, cursor) => `AND (deliver_at, id) ${operator} (${cursor.split("~").map(literal).join(", ")})`;

// Only lists of waiting tasks start with the earliest one.
const isAscending = ({ params, from }) => params.state === "scheduled" || (from ?? 0) > Date.now();

function orderPage(selection, limit = PAGE_SIZE + 1) {
  const order = isAscending(selection) ? "" : " DESC";
  return `ORDER BY deliver_at${order}, id${order} LIMIT ${limit}`;
}

// Return the first selected tasks that satisfy `filter`, which continues the WHERE clause.
async function fetchFirst(selection, filter, options) {
  const fetchWithin = (bounds) =>
    selection.select(TASK_COLUMNS, `${filter} ${bounds} ${orderPage(selection)}`, options);
  const { states, table, params } = selection;
  if (!states.length || table !== "tasks" || params.q.length) return fetchWithin("");

  // These states have no index. A query on a few cached columns locates the tasks, so that only they are read whole.
  const rest = `${filter} ${orderPage(selection, MAX_LOCATED_TASKS)}`;
  const located = await selection.select("namespace, deliver_at", rest, options);
  if (!located.length) return [];

  const names = [...new Set(located.map(({ namespace }) => literal(namespace)))];
  const [from, to] = [located[0], located.at(-1)].map(({ deliver_at }) => literal(deliver_at)).sort();
  const rows = await fetchWithin(`AND namespace IN (${names.join(", ")}) AND deliver_at BETWEEN ${from} AND ${to}`);

  // In a busy queue, most of the located tasks can leave their state between the two queries.
  const isComplete = rows.length > PAGE_SIZE || located.length < MAX_LOCATED_TASKS;
  return isComplete ? rows : fetchWithin("");
}

// Return a page of tasks, and one further task if there is one. `skipsFuture` is true if it starts at the current time.
async function fetchPage(selection, cursor, options) {
  const fetchWhere = (filter) => fetchFirst(selection, filter, options);

  // The server stops after a page only if the cursor is a plain bound on the time, so its ties have their own query.
  if (cursor) {
    const operator = isAscending(selection) ? ">" : "<";
    const [time, id] = cursor.split("~").map(literal);
    const filters = [`AND deliver_at = ${time} AND id ${operator} ${id}`, `AND deliver_at ${operator} ${time}`];
    const parts = await Promise.all(filters.map(fetchWhere));
    return { rows: parts.flat().slice(0, PAGE_SIZE + 1), skipsFuture: false };
  }
  if (isAscending(selection)) return { rows: await fetchWhere(""), skipsFuture: false };

  // If a whole page is in the future, start with the most recently due task instead. Without a filter, that is likely
  // and the query is cheap, so it does not wait for the first one.
  const fetchPast = () => fetchWhere(`AND deliver_at < ${literal(toSqlTimestamp(Date.now()))}`);
  const isUnfiltered = !selection.conditions.length && !selection.states.length;
  const [rows, prefetched] = await Promise.all([fetchWhere(""), isUnfiltered ? fetchPast() : null]);
  const isFuturePage = rows.length > PAGE_SIZE && parseTimestamp(rows[PAGE_SIZE].deliver_at) > Date.now();
  const past = isFuturePage ? (prefetched ?? (await fetchPast())) : [];
  return { rows: past.length ? past : rows, skipsFuture: past.length > 0 };
}

// Load the displayed page. An automatic refresh starts at the first displayed row, and only counts the newer tasks, so
// that they do not shift the rows.
async function fetchList(selection, cursor, { force, viewState }) {
  if (!force && viewState.anchor) {
    const { first, skipsFuture } = viewState.anchor;
    const onlyPast = skipsFuture ? " AND deliver_at < NOW(6)" : "";
    // The suffix "z" sorts after the ID itself, which makes the cursor inclusive.
    const { rows } = await fetchPage(selection, `${first}z`);
    const [{ n }] = await selection.select("COUNT(*) AS n", `${beyond(">", first)}${onlyPast}`);
    return { rows, skipsFuture, newCount: n };
  }

  // A search that the user started gets a long timeout.
  const page = await fetchPage(selection, cursor, force ? { timeout_ms: LONG_TIMEOUT_MS } : {}).catch((error) => {
    if (error.code === QUERY_TIMEOUT)
      error.message = "The search timed out. Specify a namespace or a shorter time range.";
    throw error;
  });
  const isAnchored = page.rows.length > 0 && !cursor && !isAscending(selection);
  viewState.anchor = isAnchored && { ...page, first: toCursor(page.rows[0]) };
  return { ...page, newCount: 0 };
}

// Render a task table with checkboxes and the bulk action bar. `picks` outlives refreshes. It has the checked `tasks`
// by ID, or if it `isAll`, the unchecked ones. `elsewhere` has the IDs of those that were picked on another page.
function selectableTaskTable(selection, results, total, picks, runAction) {
  const node = h("div", { class: "selectable-tasks" });
  const listedIds = new Set(results.map(({ id }) => id));

  const pick = (tasks, isAll = false) => {
    Object.assign(picks, { tasks: new Map(tasks.map((task) => [task.id, task])), isAll });
    // Selected text would keep its rows from being updated.
    getSelection()?.removeAllRanges();
    patchChildren(node, render());
  };
  const apply = async (name) => {
    const message = await runBulkAction(name, selection, { isAll: picks.isAll, tasks: [...picks.tasks.values()] });
    if (message) pick([]);
    return message;
  };

  const render = () => {
    const { isAll } = picks;
    const picked = [...picks.tasks.values()];
    const isChecked = ({ id }) => isAll !== picks.tasks.has(id);
    // A task that the user has clicked stays in the table even if it no longer belongs there.
    const absent = picked.filter(({ id }) => !listedIds.has(id));
    const elsewhere = absent.filter(({ id }) => picks.elsewhere.has(id));
    const unlisted = absent.filter(({ id }) => !picks.elsewhere.has(id));
    const rows = [...results, ...unlisted.map((task) => ({ ...task, isUnlisted: true }))];
    if (!rows.length) return false;

    const matching = `${total === undefined ? "" : `${formatCount(total)} `}matching tasks`;
    const exceptions = picked.length ? `, except ${picked.length}` : "";
    const actionButtons = Object.entries(BULK_ACTIONS)
      .filter(([, { states }]) => isAll || picked.some(({ state }) => states.includes(state)))
      .map(([name, { label, danger }]) =>
        actionButton(label, () => runAction(() => apply(name)), danger ? "danger" : ""),
      );
    const bar = h(
      "div",
      { class: "bulk-actions" },
      h("b", {}, isAll ? `All ${matching} selected${exceptions}` : `${picked.length} selected`),
      elsewhere.length > 0 && h("span", {}, `${elsewhere.length} on other pages`),
      unlisted.length > 0 && h("span", {}, `${unlisted.length} no longer in this list`),
      actionButtons,
      button("Clear", () => pick([]), "quiet"),
      h("span", { class: "grow" }),
      !isAll && button(`Select all ${matching}`, () => pick([], true), "quiet"),
    );

    const checkbox = (label, checked, onchange) =>
      h("input", { type: "checkbox", "aria-label": label, checked, onchange });
    const pageCheckbox = checkbox("Select this page", rows.every(isChecked), ({ target }) =>
      pick([...(isAll ? [] : elsewhere), ...(target.checked ? rows : [])]),
    );
    const toggle = (task) => (picks.tasks.has(task.id) ? picked.filter(({ id }) => id !== task.id) : [...picked, task]);
    const taskCheckbox = (task) => checkbox(`Select ${task.id}`, isChecked(task), () => pick(toggle(task), isAll));
    return [(isAll || picked.length > 0) && bar, taskTable(rows, [pageCheckbox, "select-cell", taskCheckbox])];
  };

  // Replace the picked tasks with their current versions.
  for (const task of results) if (picks.tasks.has(task.id)) picks.tasks.set(task.id, task);
  patchChildren(node, render());
  return node;
}

// Render the matching tasks that are only in the archive. The search can take seconds, so a refresh does not repeat it.
function archivedTasksPanel(selection, query) {
  const title = "Archived tasks";
  const cursor = query.get("archived");
  const sql = `SELECT ${TASK_COLUMNS} FROM archived_tasks WHERE ${selection.where} ${cursor ? beyond("<", cursor) : ""}
  AND id NOT IN (SELECT id FROM tasks WHERE ${selection.where}) ORDER BY deliver_at DESC, id DESC LIMIT ${PAGE_SIZE + 1}`;
  const toNextPage = (rows) =>
    toTasks({ ...selection.params, before: query.get("before"), archived: toCursor(rows[PAGE_SIZE - 1]) });

  const results = () =>
    deferred("archived tasks", {
      maxAge_ms: Infinity,
      load: () => queryRows(sql, [], ARCHIVE_QUERY_OPTIONS),
      loading: panel(title, "", placeholder("Searching the archive...")),
      render: (rows) =>
        panel(
          [title, sqlLink(sql, "quiet")],
          "not counted, exported or changed",
          rows.length ? taskTable(rows.slice(0, PAGE_SIZE)) : placeholder("No other matching tasks in the archive."),
          rows.length > PAGE_SIZE && placeholder(link("Older archived tasks", toNextPage(rows))),
        ),
      renderError: unavailablePanel(title),
    });
  const section = deferred("archive", {
    maxAge_ms: Infinity,
    load: hasArchive,
    render: (exists) => exists && results(),
  });
  return h("div", { class: "archived spaced" }, section);
}

// Render a tab for all tasks, and one for each state. A state that is known to be empty has a tab only while selected.
function stateTabs(selection, byState) {
  const tab = (name, text, count) => {
    const isSelected = name === selection.params.state;
    const isCounted = count !== undefined;
    if (name && !isSelected && isCounted && !count) return null;

    const onclick = () => {
      location.hash = selection.with({ state: name }).href;
    };
    const icon = name && stateIcon(name === "overdue" ? "late" : name);
    return h(
      "button",
      { type: "button", "aria-pressed": String(isSelected), onclick },
      icon,
      text,
      isCounted && h("b", {}, formatCount(count)),
    );
  };
  const tabs = Object.keys(STATES).map((name) => tab(name, name, byState?.[name]));
  return h("div", { class: "tabs" }, tab(undefined, "All", byState?.all), tabs);
}

// Return the result of `fetchCounts`, or null if counting fails. After a timeout, it waits for the user.
async function countTasks(selection, viewState) {
  const { skipsCount, countOptions } = viewState;
  if (skipsCount) return null;

  try {
    const stored = selection.hasWholeNamespaces && !countOptions && (await fetchStoredCounts(selection));
    return await (stored && isCostly(stored) ? deriveCounts(selection, stored) : fetchCounts(selection, countOptions));
  } catch (error) {
    viewState.skipsCount = error.code === QUERY_TIMEOUT;
    return null;
  }
}

// Render the chart of `counts`, which are null if counting has failed. The chart loads after the list is displayed.
function chartSection(selection, counts, { viewState, reload }) {
  const countAll = () => {
    Object.assign(viewState, { skipsCount: false, countOptions: { timeout_ms: LONG_TIMEOUT_MS, max_age_ms: 60_000 } });
    reload();
  };
  const note = (text, label) => h("p", { class: "count-timeout" }, `${text} `, button(label, countAll, "quiet"));
  const uncounted = (text) => note(text, "Count with a longer timeout");
  const partial = (text) => note(text, "Count and chart all times");
  if (!counts) return uncounted("The tasks were not counted.");
  if (counts.total === undefined) return partial("These tasks are counted only on request.");
  if (!counts.total) return null;
  if (!counts.charted) return partial("These tasks are charted only on request.");

  const chart = deferred("chart", {
    maxAge_ms: 0,
    load: () => fetchChart(counts, viewState.countOptions),
    loading: h("figure", { class: "chart" }, svgElement("svg", { height: CHART_HEIGHT })),
    render: (bars) => countsChart(bars, CHART_HEIGHT),
    renderError: () => uncounted("The tasks were not charted."),
  });
  const isPartial = counts.charted !== selection;
  return [chart, isPartial && partial("The chart covers the last 4 hours and the next hour.")];
}

// Download the selected tasks as CSV, and return a message for the user.
async function exportTasks(selection) {
  const tasks = await selection.fetchAll(EXPORTED_COLUMNS.join(", "), MAX_EXPORTED_TASKS + 1);
  const rows = tasks.slice(0, MAX_EXPORTED_TASKS).map((task) => EXPORTED_COLUMNS.map((name) => task[name]));
  download("tasks.csv", toCsv(EXPORTED_COLUMNS, rows));

  const omission = tasks.length > rows.length ? " More tasks match: narrow the selection, or use z4t export." : "";
  return `${plural(rows.length, "task")} exported to tasks.csv.${omission} ${CSV_NOTE}`;
}

// Describe the displayed page, which is not empty, and link to the other pages.
function pager(selection, { rows, skipsFuture }, cursor, total) {
  const results = rows.slice(0, PAGE_SIZE);
  const range = formatTimeRange(parseTimestamp(results[0].deliver_at), parseTimestamp(results.at(-1).deliver_at));
  const pageLink = (text, before) => link(text, toTasks({ ...selection.params, before }), "button");

  let count = plural(results.length, "task");
  if (total > results.length) count = `${results.length} of ${plural(total, "task")}`;
  else if (skipsFuture) count += " that are due, and more later";

  return h(
    "div",
    { class: "pager" },
    `${count}, ${range}`,
    h("span", { class: "grow" }),
    skipsFuture && pageLink("Later tasks", LATEST_CURSOR),
    cursor && pageLink("First page"),
    rows.length > PAGE_SIZE && pageLink("Next page", toCursor(results.at(-1))),
  );
}

// Explain an empty list. If the selection has one namespace that does not exist, suggest those with similar names.
async function explainEmptyList(selection) {
  const { namespaces, params } = selection;
  const [name] = namespaces;
  if (namespaces.length === 1 && !name.endsWith("*")) {
    const sql = "SELECT name FROM namespaces WHERE name LIKE ? ORDER BY name = ? DESC, name LIMIT 5";
    const similar = await queryRows(sql, [`%${escapeLike(name)}%`, name]);
    if (similar[0]?.name !== name) {
      const links = similar.map((other) => [
        link(other.name, selection.with({ ns: encodeListItem(other.name) }).href),
        ", ",
      ]);
      return emptyState(`Namespace ${name} not found`, "See ", links, link("all namespaces", toNamespaces()), ".");
    }
  }

  const [typed, ...others] = params.q;
  const suggestions = [];
  // Suggest wildcards for a single unquoted term of at least three characters that has no key and no wildcard.
  if (typed && !others.length && /^[^":*][^:*]{2,}$/.test(typed)) {
    suggestions.push([`Search for values that contain ${typed}`, { q: `*${typed}*` }]);
  }
  if (params.from || params.to) suggestions.push(["Search all times", { from: undefined, to: undefined }]);
  if (params.ns) suggestions.push(["Search all namespaces", { ns: undefined }]);

  const links = suggestions.map(([text, changes]) => [" ", link(text, selection.with(changes).href), "."]);
  return emptyState("No matching tasks", selection.words, typed && ` ${SEARCH_RULE}`, links);
}

// The picks of the list that was displayed last, with its address and its page.
let lastPicks = { href: "", cursor: null, tasks: new Map(), isAll: false, elsewhere: new Set() };

// Return the picks for a new view. They continue those of another page of the same list.
function startPicks({ href }, cursor) {
  const isNextPage = lastPicks.href === href && lastPicks.cursor !== cursor;
  const { tasks, isAll } = isNextPage ? lastPicks : { tasks: new Map(), isAll: false };
  lastPicks = { href, cursor, tasks, isAll, elsewhere: new Set(tasks.keys()) };
  return lastPicks;
}

export async function taskListView({ query }, context) {
  const { hasRole, runAction, reload, viewState } = context;
  const selection = TaskSelection.fromQuery(query);
  const { ns, state, q: terms, from } = selection.params;
  const cursor = query.get("before");

  // A search runs before its count, so that it does not use up the count's short timeout.
  const listing = fetchList(selection, cursor, context);
  if (!selection.hasWholeNamespaces) await listing;
  const [list, counts] = await Promise.all([listing, countTasks(selection, viewState)]);
  const results = list.rows.slice(0, PAGE_SIZE);

  viewState.picks ??= startPicks(selection, cursor);
  const tasks = hasRole("operate")
    ? selectableTaskTable(selection, results, counts?.total, viewState.picks, runAction)
    : results.length > 0 && taskTable(results);
  const isMissingId = !results.length && terms.length === 1 && isId(terms[0]);
  const searchesArchive = list.rows.length <= PAGE_SIZE && (terms.length > 0 || from);

  return {
    title: [ns, state, ...terms].filter(Boolean).join(", ") || "Tasks",
    refreshInterval_s: 10,
    share: toTasks({ ...selection.fixedParams, before: cursor }),
    nodes: [
      viewHeader(
        h("h1", {}, "Tasks"),
        sqlLink(selection.toSql(TASK_COLUMNS, orderPage(selection))),
        results.length > 0 && button("Export", () => runAction(() => exportTasks(selection)), "optional"),
      ),
      filterForm(selection, toTasks),
      h(
        "section",
        { class: "panel" },
        stateTabs(selection, counts?.byState),
        chartSection(selection, counts, context),
        list.newCount > 0 &&
          h("div", { class: "new-rows" }, button(`${formatCount(list.newCount)} new`, reload, "quiet")),
        tasks,
        results.length ? pager(selection, list, cursor, counts?.total) : await explainEmptyList(selection),
      ),
      similarSearchNotes(selection, !results.length),
      isMissingId && missingTaskPanel(terms[0], selection.namespaces),
      searchesArchive && archivedTasksPanel(selection, query),
    ],
  };
}
