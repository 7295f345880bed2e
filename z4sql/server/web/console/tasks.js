// The task search view, with counts by state, a chart and bulk actions.

import { ARCHIVE_QUERY_OPTIONS, hasArchive } from "./archive.js";
import { BULK_ACTIONS, runBulkAction, findEligibleTasks } from "./bulk_actions.js";
import { barsFromRows, chooseStep_s, taskHistogram } from "./charts.js";
import { deferred } from "./deferred.js";
import {
  actionButton,
  emptyState,
  h,
  panel,
  placeholder,
  sqlLink,
  stateIcon,
  stateBadge,
  table,
  timeCell,
  unavailablePanel,
  viewHeader,
} from "./dom.js";
import { toCsv, download } from "./download.js";
import { filterForm, readFilters, toUrlRange } from "./filters.js";
import { decodeList, encodeListItem, toNamespaces, toTask, toTasks, toTasksBetween } from "./links.js";
import { missingTaskPanel } from "./missing.js";
import { patchChildren } from "./patch.js";
import { LONG_TIMEOUT_MS, AbortedError, QUERY_TIMEOUT, queryRows } from "./api.js";
import {
  EARLIEST,
  LATEST,
  STATES,
  SEARCHED_FIELDS,
  escapeLike,
  isId,
  listSlowerSearches,
  stateFilter,
  planSearch,
  Search,
  fetchTasks,
} from "./search.js";
import {
  DAY_MS,
  formatRelative,
  formatTime,
  formatTimeRange,
  formatCount,
  toSqlTimestamp,
  formatDateTime,
  plural,
  parseTimestamp,
  formatDuration,
  zoneName,
} from "./times.js";

const PAGE_SIZE = 50;
const MAX_CHARTED_NAMESPACES = 50;
const MAX_EXPORTED_TASKS = 10_000;
const MAX_BARS = 72;
// A chart zooms in if its bars are longer than a minute, and its tasks span at most this many of them.
const MAX_ZOOMED_BARS = 3;
// It may then omit future tasks, if they are at most this share of all tasks.
const MAX_UNCHARTED_SHARE = 0.2;
const MIN_CHART_MARGIN_MS = 30_000;
// The columns that `taskTable` needs.
export const TASK_COLUMNS =
  "namespace, id, task_name, arguments, state, deliver_at, metadata, attempts, next_attempt_at, lease_owner, lease_until, last_error, lateness_ms, duration_ms, group_name, limit_key, batch, after_batch, batch_result, scope, progress, last_step";
const EXPORTED_COLUMNS = [
  ...["namespace", "id", "task_name", "arguments", "state", "deliver_at", "metadata", "attempts"],
  ...["next_attempt_at", "last_error", "finished_at", "lateness_ms"],
];

// The metadata keys that z4's own libraries set. They do not help to distinguish the tasks in a list.
// Examples are task_id, parent_namespace, traceparent and every key that starts with z4_.
const AUTOMATIC_KEYS = /^(task|task_id|(root|parent|group)_(id|namespace)|retries|priority|trace(parent|state)|z4_.*)$/;

export const displayState = ({ state: name, attempts }) => (name === "scheduled" && attempts > 0 ? "failing" : name);

export function describeLastEvent(task) {
  const now = Date.now();
  const next = parseTimestamp(task.next_attempt_at);
  if (task.isUnlisted) return "no longer in this list";

  switch (displayState(task)) {
    case "failing": {
      const error = task.last_error || "the consumer did not respond";
      return `${error}; next retry ${next > now ? formatRelative(next) : "now"}`;
    }
    case "leased": {
      const lease = `leased by ${task.lease_owner} until ${formatTime(parseTimestamp(task.lease_until))}`;
      return task.progress ? `${task.progress}; ${lease}` : lease;
    }
    case "dead":
      return task.last_error || "no error message";
    case "expired":
      return "expired before it was completed";
    case "canceled":
      return task.attempts ? `canceled after ${plural(task.attempts, "attempt")}` : "canceled before it was delivered";
    case "done": {
      if (task.last_step) return `finished after the step ${task.last_step}`;
      const runTime = formatDuration(task.duration_ms ?? 0);
      if (task.attempts > 1) return `ran for ${runTime}, in attempt ${task.attempts}`;
      return `ran for ${runTime}, started ${formatDuration(task.lateness_ms ?? 0)} after it was due`;
    }
    default: {
      const late = formatDuration(now - next);
      if (next > now) {
        return task.last_step ? `resumes ${formatRelative(next)}, after ${task.last_step}` : "not due yet";
      }
      // These tasks may be blocked by other tasks instead of lacking a consumer. The task view shows the cause.
      if (task.after_batch) return `due for ${late}, after the batch ${task.after_batch}`;
      if (task.group_name) return `due for ${late}, in the group ${task.group_name}`;
      if (task.limit_key) return `due for ${late}, under the limit key ${task.limit_key}`;
      return `overdue by ${late}`;
    }
  }
}

// Return a page of tasks, and one further task if there is one. `ahead` is true if future tasks were skipped.
async function fetchPage(search, query, limit = PAGE_SIZE, options = {}) {
  const now = Date.now();
  const before = query.get("before")?.split("~");
  const isDescending = query.get("state") !== "scheduled" && search.from < now;
  const order = isDescending ? "DESC" : "";

  const page = async (cursor) => {
    const cursorFilter = cursor ? ` AND (deliver_at, id) ${isDescending ? "<" : ">"} (?, ?)` : "";
    const text = `SELECT ${TASK_COLUMNS} FROM ${search.table} WHERE ${search.where}${stateFilter(query.get("state"))}${cursorFilter} ORDER BY deliver_at ${order}, id ${order} LIMIT ${limit + 1}`;
    return { results: await queryRows(text, [...search.params, ...(cursor ?? [])], options) };
  };

  // If there are several pages, start with the most recently due task instead of the one furthest in the future.
  const fromNow = !before && !query.get("state") && isDescending && search.to > now;
  const [all, past] = await Promise.all([page(before), fromNow ? page([toSqlTimestamp(now), ""]) : null]);

  const startsInFuture = all.results.length > limit && parseTimestamp(all.results[0].deliver_at) > now;
  if (past?.results?.length && startsInFuture) return { ...past, ahead: true };
  return all;
}

const sumCounts = (rows) => rows.reduce((total, { n }) => total + n, 0);

// The URL for which the user requested the longer count timeout.
let longTimeoutHash = "";

// Count the matching tasks by time slot and state. The chart spans only the matching tasks if the time range is open,
// or if they would fill only a few of its bars. `uncharted` is the number of later tasks that it omits.
// If the caller has all matching tasks, passing their due times as `times` saves a query.
export async function fetchCounts({ table: source = "tasks", where, params, from, to }, times = []) {
  const options = longTimeoutHash === location.hash ? { timeout_ms: LONG_TIMEOUT_MS, max_age_ms: 60_000 } : {};

  // Narrow an open range to the matching tasks.
  if (from === EARLIEST || to === LATEST) {
    const [{ earliest, latest }] = await queryRows(
      `SELECT MIN(deliver_at) AS earliest, MAX(deliver_at) AS latest FROM ${source} WHERE ${where}`,
      params,
      options,
    );
    if (!earliest) return { counts: [], chart: null, uncharted: 0 };

    const [first, last] = [earliest, latest].map(parseTimestamp);
    const margin_ms = Math.max(MIN_CHART_MARGIN_MS, (last - first) / 20);
    from = first - margin_ms;
    to = last + margin_ms;
  }

  const count = async (start, end) => {
    const step_s = chooseStep_s(start, end, MAX_BARS);
    const counts = await queryRows(
      `SELECT UNIX_TIMESTAMP(deliver_at) DIV ${step_s} AS slot, state, attempts > 0 AS tried, COUNT(*) AS n FROM ${source} WHERE ${where} GROUP BY slot, state, tried`,
      params,
      options,
    );
    return { counts, step_s, chart: barsFromRows(counts, start, end, step_s), uncharted: 0 };
  };

  // With the due times, zoom in without first counting the whole range.
  const slot_ms = chooseStep_s(from, to, MAX_BARS) * 1000;
  const canZoom = slot_ms > 60_000;
  if (canZoom && times.length) {
    const firstSlot = Math.floor(Math.min(...times) / slot_ms);
    const lastSlot = Math.floor(Math.max(...times) / slot_ms);
    if (lastSlot - firstSlot < MAX_ZOOMED_BARS) return count(firstSlot * slot_ms, (lastSlot + 1) * slot_ms);
  }

  const whole = await count(from, to);
  if (!canZoom) return whole;

  // Try to zoom in on all tasks, and then on those that are already due.
  const total = sumCounts(whole.counts);
  const past = whole.counts.filter(({ slot }) => slot * slot_ms <= Date.now());
  for (const charted of [whole.counts, past]) {
    if (!charted.length) continue;

    const slots = charted.map(({ slot }) => slot);
    const firstSlot = Math.min(...slots);
    const endSlot = Math.max(...slots) + 1;
    const uncharted = total - sumCounts(charted);
    if (endSlot - firstSlot <= MAX_ZOOMED_BARS && uncharted <= MAX_UNCHARTED_SHARE * total) {
      const zoomed = await count(firstSlot * slot_ms, endSlot * slot_ms);
      return uncharted ? { ...zoomed, counts: whole.counts, uncharted } : zoomed;
    }
  }
  return whole;
}

export const unchartedNote = (count) =>
  count > 0 && h("p", { class: "count-timeout" }, `The chart omits ${plural(count, "later task")}.`);

// Render a task's name with its arguments, followed by the metadata that the application has set.
function callCell({ namespace, id, task_name: name, arguments: text, metadata }) {
  const pairs = Object.entries(JSON.parse(metadata ?? "{}")).filter(([key]) => !AUTOMATIC_KEYS.test(key));
  const details = [text, ...pairs.map(([key, value]) => `${key}:${value}`)].filter(Boolean).join("  ");

  return [
    h(
      "div",
      {},
      h("a", { href: toTask(namespace, id), title: name }, name),
      name !== namespace && h("span", { class: "muted optional" }, ` in ${namespace}`),
    ),
    h("div", { class: "mono", title: details }, details),
  ];
}

// Render a task table. Tasks that have a `relation` get a column for it. `firstColumn` is an optional extra column.
export function taskTable(tasks, firstColumn) {
  // Each column is [heading, CSS class, function that renders a task's cell].
  const columns = [
    firstColumn,
    tasks[0]?.relation && ["Relation", "", ({ relation }) => relation],
    ["State", "", (task) => stateBadge(displayState(task))],
    ["Task", "truncated", callCell],
    [`Due, ${zoneName()}`, "optional", (task) => timeCell(task.deliver_at)],
    ["Attempts", "num optional", (task) => task.attempts],
    [
      "Last event",
      "truncated optional",
      (task) => h("span", { title: task.last_error || undefined }, describeLastEvent(task)),
    ],
    ["ID", "optional", ({ id }) => h("span", { class: "mono muted", title: id }, `…${id.slice(-7)}`)],
  ].filter(Boolean);
  return table(
    columns,
    tasks.map((task) => columns.map(([, , render]) => render(task))),
    tasks.map(({ id }) => id),
  );
}

// Render a task table with checkboxes and the bulk action bar. `selection` outlives refreshes, and has the checked
// `tasks` by ID and `isAll`, which selects every match. `all` fetches every match.
function selectableTaskTable(results, total, selection, { runAction, all }) {
  const node = h("div", { class: "selectable-tasks" });
  const listedIds = new Set(results.map(({ id }) => id));

  const select = (tasks, isAll = false) => {
    Object.assign(selection, { tasks: new Map(tasks.map((task) => [task.id, task])), isAll });
    // Selected text would keep its rows from being updated.
    getSelection()?.removeAllRanges();
    patchChildren(node, render());
  };
  const render = () => {
    const { isAll } = selection;
    const isChecked = ({ id }) => isAll || selection.tasks.has(id);
    // A checked task stays in the table even if it no longer belongs there.
    const unlisted = [...selection.tasks.values()].filter(({ id }) => !listedIds.has(id));
    const rows = [...results, ...unlisted.map((task) => ({ ...task, isUnlisted: true }))];
    const selected = rows.filter(isChecked);

    const checkbox = (label, checked, listSelected) =>
      h("input", {
        type: "checkbox",
        "aria-label": label,
        checked,
        onchange: ({ target }) => select(listSelected(target.checked)),
      });

    const apply = async (name) => {
      const message = await runBulkAction(name, isAll ? await all(name) : selected);
      if (message) select([]);
      return message;
    };

    const count = total === undefined ? "" : `${formatCount(total)} `;
    const allowedActions = Object.entries(BULK_ACTIONS).filter(
      ([, { states }]) => isAll || selected.some(({ state }) => states.includes(state)),
    );
    const actionButtons = allowedActions.map(([name, { button, danger }]) => {
      const onClick = () =>
        runAction(
          () => apply(name),
          (message) => message,
        );
      return actionButton(button, onClick, danger ? "danger" : "");
    });
    const bar = h(
      "div",
      { class: "bulk-actions" },
      h("b", {}, isAll ? `All ${count}matching tasks selected` : `${selected.length} selected`),
      unlisted.length > 0 && h("span", {}, `${unlisted.length} no longer in this list`),
      actionButtons,
      h("button", { type: "button", class: "button quiet", onclick: () => select([]) }, "Clear"),
      h("span", { class: "grow" }),
      !isAll &&
        h(
          "button",
          { type: "button", class: "button quiet", onclick: () => select([], true) },
          `Select all ${count}matching tasks`,
        ),
    );

    if (!rows.length) return false;

    const pageCheckbox = checkbox("Select this page", selected.length === rows.length, (checked) =>
      checked ? rows : [],
    );
    const taskCheckbox = (task) =>
      checkbox(`Select ${task.id}`, isChecked(task), (checked) =>
        checked ? [...selected, task] : selected.filter((item) => item !== task),
      );
    return [selected.length > 0 && bar, taskTable(rows, [pageCheckbox, "select-cell", taskCheckbox])];
  };

  // Replace the selected tasks with their current versions.
  for (const task of results) if (selection.tasks.has(task.id)) selection.tasks.set(task.id, task);
  patchChildren(node, render());
  return node;
}

// The first row of the displayed list. A refresh starts from it, so that new tasks do not shift the visible rows.
/** @type {{address: string, first: [string, string], ahead?: boolean} | null} */
let anchor = null;

const countNewerTasks = async ([at, id], ahead, search, state) => {
  let where = `${search.where}${stateFilter(state)} AND (deliver_at, id) > (?, ?)`;
  const params = [...search.params, at, id];
  if (ahead) {
    where += " AND deliver_at < ?";
    params.push(toSqlTimestamp(Date.now()));
  }

  const [{ n }] = await queryRows(`SELECT COUNT(*) AS n FROM ${search.table} WHERE ${where}`, params);
  return n;
};

// Return a page of archived tasks that match a search, except for `liveTasks`, and the query that found them.
async function searchArchive(parts, state, liveTasks) {
  /** @type {{tasks: object[], sql: string}} */
  const found = { tasks: [], sql: "" };
  const liveIds = new Set(liveTasks.map(({ id }) => id));
  for (const { where, params } of parts) {
    const text = `SELECT ${TASK_COLUMNS} FROM archived_tasks WHERE ${where}${stateFilter(state)} ORDER BY deliver_at DESC, id DESC LIMIT ${PAGE_SIZE + 1 + liveTasks.length}`;
    const rows = await queryRows(text, params, ARCHIVE_QUERY_OPTIONS);
    found.tasks.push(...rows.filter(({ id }) => !liveIds.has(id)));
    if (rows.length) found.sql ||= rows.sql;
    if (found.tasks.length > PAGE_SIZE) break;
  }
  return found;
}

// Render the archived tasks that match a search. The search can take seconds, so a refresh does not repeat it.
function archivedTasksPanel(parts, state, liveTasks) {
  const title = "Archived tasks";
  const results = () =>
    deferred("archived tasks", {
      maxAge_ms: Infinity,
      load: () => searchArchive(parts, state, liveTasks),
      loading: panel(title, "", placeholder("Searching the archive...")),
      render: ({ tasks, sql }) =>
        panel(
          [title, sqlLink(sql, "quiet")],
          "",
          tasks.length ? taskTable(tasks.slice(0, PAGE_SIZE)) : placeholder("No other matching tasks in the archive."),
          tasks.length > PAGE_SIZE && placeholder(`First ${PAGE_SIZE} tasks. Narrow the search to see others.`),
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

// Return whether `table` has a task that matches `query`, but not the condition of `listed`, the displayed search.
async function hasOtherTask(table, query, listed) {
  const notListed = listed ? ` AND (${listed.condition}) IS NOT TRUE` : "";
  for (const { where, params } of (await planSearch(query)).parts) {
    const rows = await queryRows(
      `SELECT id FROM ${table} WHERE ${where}${stateFilter(query.get("state"))}${notListed} LIMIT 1`,
      [...params, ...(listed?.conditionParams ?? [])],
      { timeout_ms: LONG_TIMEOUT_MS },
    );
    if (rows.length) return true;
  }
  return false;
}

// Try the slower readings of a search after its results are displayed, and link to those that find further tasks. If the
// search itself has found nothing, `listed` is null, and the first successful reading replaces the view.
function slowerSearchNotes(query, filters, listed) {
  const address = location.hash;
  const note = (...children) => h("p", { class: "notice spaced" }, children);

  return listSlowerSearches(filters, !listed).map(({ field, table: source, changes }) => {
    const href = toTasks({ ...filters, ...changes });
    const changed = new URLSearchParams(query);
    for (const [name, value] of Object.entries(changes)) changed.set(name, value);

    return deferred(`search by ${field}`, {
      maxAge_ms: Infinity,
      load: async () => {
        const isFound = await hasOtherTask(source, changed, listed);
        if (isFound && !listed && location.hash === address) location.replace(href);
        return isFound;
      },
      loading: listed ? undefined : note(`Searching by ${field}...`),
      render: (isFound) => isFound && note(`Other tasks match by their ${field}. `, h("a", { href }, "Show them")),
      renderError: ({ message }) => note(`Cannot search by ${field}: ${message}`),
    });
  });
}

// Search the parts in order, and stop once there is a full page. `stopped` is true if namespaces were left unsearched.
async function fetchList({ parts, names }, pageQuery, { force, reportProgress }) {
  /**
   * @type {{results: {id: string, deliver_at: string}[], sql: string, searchedCount: number, ahead?: boolean,
   *   stopped?: boolean}}
   */
  const list = { results: [], sql: "", searchedCount: 0 };
  // A search that the user started gets a long timeout. Automatic refreshes use the short default.
  const queryOptions = force ? { timeout_ms: LONG_TIMEOUT_MS } : {};

  for (const part of parts) {
    let next;
    try {
      next = await fetchPage(part, pageQuery, PAGE_SIZE, queryOptions);
    } catch (error) {
      // If the user stops the search, show the results found so far.
      if (error instanceof AbortedError && list.results.length) {
        list.stopped = true;
        break;
      }
      if (force && error.code === QUERY_TIMEOUT) {
        error.message = "The search timed out. Specify a namespace or a shorter time range.";
      }
      throw error;
    }

    list.searchedCount += part.names.length;
    if (parts.length > 1) {
      reportProgress(`Searched ${formatCount(list.searchedCount)} of ${plural(names.length, "namespace")}`);
    }

    list.sql ||= next.results.sql;
    list.results.push(...next.results);
    list.ahead ||= next.ahead;
    if (list.results.length > PAGE_SIZE || next.ahead) {
      list.stopped = list.searchedCount < names.length;
      break;
    }
  }
  return list;
}

// Return the number of tasks in a displayed state, or undefined if the tasks were not counted.
function countInState(counts, name) {
  if (!counts) return undefined;
  return sumCounts(counts.filter(({ state, tried }) => displayState({ state, attempts: Number(tried) }) === name));
}

// Return the number of tasks that the `state` filter selects, or undefined if the counts do not show it.
function countMatches(counts, state) {
  if (!counts || state === "overdue") return undefined;
  return state ? countInState(counts, state) : sumCounts(counts);
}

// Render a tab for all tasks, and one for each state. A state that is known to be empty has a tab only while selected.
function stateTabs(baseFilters, counts) {
  const selected = baseFilters.state ?? "";
  const tab = (name, text, count) => {
    if (name && name !== selected && counts && !count) return null;

    const onclick = () => {
      location.hash = toTasks({ ...baseFilters, state: name });
    };
    return h(
      "button",
      { type: "button", "aria-pressed": String(name === selected), onclick },
      name && stateIcon(name === "overdue" ? "late" : name),
      text,
      count !== undefined && h("b", {}, formatCount(count)),
    );
  };

  return h(
    "div",
    { class: "tabs" },
    tab("", "All", countMatches(counts, "")),
    selected === "overdue" && tab("overdue", "overdue"),
    STATES.map((name) => tab(name, name, countInState(counts, name))),
  );
}

// The count has failed or timed out, or was skipped because the search has too many namespaces.
function missingCountNote(reload) {
  const retry = () => {
    longTimeoutHash = location.hash;
    reload();
  };
  return h(
    "p",
    { class: "count-timeout" },
    "The tasks were not counted. ",
    h("button", { type: "button", class: "button quiet", onclick: retry }, "Count with a longer timeout"),
  );
}

// Download the matching tasks as CSV, and return a message for the user.
async function exportMatches(query, state) {
  const { parts } = await planSearch(query, { all: true });
  const tasks = await fetchTasks(parts, EXPORTED_COLUMNS.join(", "), MAX_EXPORTED_TASKS, stateFilter(state));

  const rows = tasks.map((task) => EXPORTED_COLUMNS.map((name) => task[name]));
  download("tasks.csv", toCsv(EXPORTED_COLUMNS, rows));

  const message = `${plural(tasks.length, "task")} exported to tasks.csv`;
  return tasks.length === MAX_EXPORTED_TASKS ? `First ${message}` : message;
}

// Describe the displayed page, which is not empty, and link to the other pages.
function pager(list, { parts, names }, filters, baseFilters) {
  const results = list.results.slice(0, PAGE_SIZE);
  const more = list.results.length > PAGE_SIZE;
  const last = results[results.length - 1];
  const range = formatTimeRange(parseTimestamp(results[0].deliver_at), parseTimestamp(last.deliver_at));
  const link = (text, target) => h("a", { class: "button", href: toTasks(target) }, text);

  return h(
    "div",
    { class: "pager" },
    `${more && parts.length > 1 ? "First " : ""}${plural(results.length, "task")}, ${range}`,
    !(parts[0] instanceof Search) && ", from the tasks due closest to now",
    list.stopped && `, in ${formatCount(list.searchedCount)} of ${plural(names.length, "namespace")}`,
    h("span", { class: "grow" }),
    list.ahead && link("Not yet due", { ...baseFilters, state: "scheduled" }),
    filters.before && link("First page", baseFilters),
    more && parts.length === 1 && link("Next page", { ...filters, before: `${last.deliver_at}~${last.id}` }),
  );
}

export async function taskListView({ query }, context) {
  const { hasRole, runAction, force, reload, viewState } = context;
  const filters = readFilters(query);
  const { before: _, ...baseFilters } = filters;
  const plan = await planSearch(query);
  const { from, to, names, parts } = plan;
  const isExhaustive = parts[0] instanceof Search;

  // The chart is shown only if a single query can count it.
  const isSingleQuery = isExhaustive && parts.length === 1;
  const canCount =
    isSingleQuery && (names.length <= MAX_CHARTED_NAMESPACES || filters.q.length || longTimeoutHash === location.hash);

  // An automatic refresh starts at the anchor, and only counts the newer tasks.
  const activeAnchor = !force && anchor?.address === location.hash ? anchor : null;
  const pageQuery = new URLSearchParams(query);
  if (activeAnchor) {
    const [deliverAt, id] = activeAnchor.first;
    // The suffix "z" sorts after the ID itself, which makes the cursor inclusive.
    pageQuery.set("before", `${deliverAt}~${id}z`);
  }
  const newer =
    activeAnchor && isExhaustive
      ? countNewerTasks(activeAnchor.first, activeAnchor.ahead, parts[0], filters.state).catch(() => 0)
      : 0;

  const list = await fetchList(plan, pageQuery, context);
  if (activeAnchor) list.ahead = activeAnchor.ahead;
  const similar = list.results.length ? null : await findSimilarNamespaces(filters.ns);

  const more = list.results.length > PAGE_SIZE;
  const isComplete = !(more || list.stopped || list.ahead || filters.state || pageQuery.has("before"));
  const times = isComplete ? list.results.map((task) => +parseTimestamp(task.deliver_at)) : [];
  // The count runs last, so that the search does not use up its short timeout.
  const counted = canCount ? await fetchCounts(parts[0], times).catch(() => null) : null;
  const { counts = null, chart, uncharted } = counted ?? {};

  const results = list.results.slice(0, PAGE_SIZE);
  const newCount = await newer;
  if (!activeAnchor) {
    anchor = null;
    if (isSingleQuery && results.length && !filters.before && filters.state !== "scheduled") {
      anchor = { address: location.hash, first: [results[0].deliver_at, results[0].id], ahead: list.ahead };
    }
  }

  viewState.selection ??= { tasks: new Map(), isAll: false };
  // A list that an action has emptied must not be replaced with other tasks.
  viewState.hadResults ||= Boolean(results.length || filters.before);

  const renderChart = () => {
    if (chart && counts.length) {
      const onSelect = (start, end) => {
        location.hash = toTasksBetween(start, end, baseFilters);
      };
      return taskHistogram(chart, { height: 120, onSelect });
    }
    if (counts === null && isSingleQuery && results.length) return missingCountNote(reload);
    return h("div", { class: "gap" });
  };

  const renderTable = () => {
    if (!hasRole("operate")) return results.length > 0 && taskTable(results);

    const fetchAll = async (change) => {
      const { parts: allParts } = await planSearch(query, { all: true });
      return findEligibleTasks(allParts, filters.state, change);
    };
    const total = countMatches(counts, filters.state);
    return selectableTaskTable(results, total, viewState.selection, { runAction, all: fetchAll });
  };

  const onExport = () =>
    runAction(
      () => exportMatches(query, filters.state),
      (message) => message,
    );
  const defaultRange = filters.q.length || filters.anytime ? {} : { from: "-4h", to: "+1h" };
  const isMissingId = !results.length && filters.q.length === 1 && isId(filters.q[0]);
  const isLastPage = isExhaustive && !more && !list.stopped;
  const searchesArchive = isLastPage && (filters.q.length > 0 || filters.from || filters.anytime);

  return {
    title: [filters.ns, filters.state, ...filters.q].filter(Boolean).join(", ") || "Tasks",
    refreshInterval_s: 10,
    share: toTasks({ ...filters, ...toUrlRange(from, to) }),
    nodes: [
      viewHeader(
        h("h1", {}, "Tasks"),
        sqlLink(list.sql),
        results.length > 0 && h("button", { type: "button", class: "button optional", onclick: onExport }, "Export"),
      ),
      filterForm({ ...defaultRange, ...baseFilters }, toTasks),
      h(
        "section",
        { class: "panel" },
        stateTabs(baseFilters, counts),
        renderChart(),
        unchartedNote(uncharted),
        newCount > 0 &&
          h(
            "div",
            { class: "new-rows" },
            h("button", { type: "button", class: "button quiet", onclick: reload }, `${formatCount(newCount)} new`),
          ),
        renderTable(),
        results.length
          ? pager(list, plan, filters, baseFilters)
          : noResults(filters, names, from, to, baseFilters, similar),
      ),
      ...slowerSearchNotes(query, baseFilters, viewState.hadResults ? parts[0] : null),
      isMissingId && missingTaskPanel(filters.q[0], filters.ns ? names : undefined),
      searchesArchive && archivedTasksPanel(parts, filters.state, results),
    ],
  };
}

// Return namespaces with similar names, or null if the given namespace exists.
async function findSimilarNamespaces(namespaceFilter) {
  if (!namespaceFilter || /[,*]/.test(namespaceFilter)) return null;

  // The namespace itself sorts first if it exists. If the query fails, assume that it does.
  const [name] = decodeList(namespaceFilter);
  const results = await queryRows(
    "SELECT name FROM namespaces WHERE name LIKE ? ORDER BY name = ? DESC, name LIMIT 5",
    [`%${escapeLike(name)}%`, name],
  ).catch(() => [{ name }]);
  return results[0]?.name === name ? null : results.map(({ name: item }) => item);
}

function noResults(filters, names, from, to, baseFilters, similar) {
  if (similar) {
    return emptyState(
      `Namespace ${filters.ns} not found`,
      similar.length ? "Did you mean " : "See ",
      similar.map((name) => [h("a", { href: toTasks({ ...baseFilters, ns: encodeListItem(name) }) }, name), ", "]),
      similar.length > 0 && "or another of ",
      h("a", { href: toNamespaces() }, "the existing namespaces"),
      similar.length ? "?" : ".",
    );
  }

  const where = filters.ns ? filters.ns : `${plural(names.length, "namespace")}`;
  const bounds = [from > EARLIEST && `from ${formatDateTime(from)}`, to < LATEST && `to ${formatDateTime(to)}`];
  const range = bounds.filter(Boolean).join(" ");

  const [typed, ...others] = filters.q;
  const suggestions = [];
  // Suggest wildcards for a single unquoted term of at least three characters that has no key and no wildcard.
  if (typed && !others.length && /^[^":*][^:*]{2,}$/.test(typed)) {
    suggestions.push([`Search for values that contain ${typed}`, { ...baseFilters, q: `*${typed}*` }]);
  }
  if (range) {
    const allTime = { ...baseFilters, from: undefined, to: undefined, recent: undefined, anytime: "1" };
    suggestions.push(["Search all time", allTime]);
  }
  if (range && !typed) {
    const widened = { ...baseFilters, ...toUrlRange(from - 7 * DAY_MS, to + 7 * DAY_MS) };
    suggestions.push(["Widen the time range by a week in each direction", widened]);
  }
  if (typed || filters.state) {
    const text = range ? "Show all tasks in this time range" : "Show recent tasks";
    suggestions.push([text, { ns: filters.ns, from: filters.from, to: filters.to }]);
  }

  return emptyState(
    "No matching tasks",
    `Searched ${where} for tasks due ${range || "at any time"}.`,
    typed && ` ${SEARCHED_FIELDS}`,
    suggestions.map(([text, target]) => [" ", h("a", { href: toTasks(target) }, text), "."]),
  );
}
