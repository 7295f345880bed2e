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

const PAGE_SIZE = 50,
  MAX_CHARTED_NAMESPACES = 50,
  MAX_EXPORTED_TASKS = 10_000,
  MAX_BARS = 72,
  // A chart zooms in if its bars are longer than a minute, and its tasks span at most this many of them.
  MAX_ZOOMED_BARS = 3,
  // It may then omit future tasks, if they are at most this share of all tasks.
  MAX_UNCHARTED_SHARE = 0.2,
  MIN_CHART_MARGIN_MS = 30_000;
// The columns that `taskTable` needs.
export const TASK_COLUMNS =
  "namespace, id, task_name, arguments, state, deliver_at, metadata, attempts, next_attempt_at, lease_owner, lease_until, last_error, lateness_ms, duration_ms, group_name, limit_key, batch, after_batch, batch_result, scope, progress, last_step";
const EXPORTED_COLUMNS = [
  ...["namespace", "id", "task_name", "arguments", "state", "deliver_at", "metadata", "attempts"],
  ...["next_attempt_at", "last_error", "finished_at", "lateness_ms"],
];
// The metadata keys that z4's own libraries set. They do not help to distinguish the tasks in a list.
const AUTOMATIC_KEYS = /^(task|task_id|(root|parent|group)_(id|namespace)|retries|priority|trace(parent|state)|z4_.*)$/;

export const displayState = ({ state: name, attempts }) => (name === "scheduled" && attempts > 0 ? "failing" : name);

export function describeLastEvent(task) {
  const now = Date.now(),
    next = parseTimestamp(task.next_attempt_at);
  if (task.isUnlisted) return "no longer in this list";
  switch (displayState(task)) {
    case "failing":
      return `${task.last_error || "the consumer did not respond"}; next retry ${next > now ? formatRelative(next) : "now"}`;
    case "leased":
      return `${task.progress ? `${task.progress}; ` : ""}leased by ${task.lease_owner} until ${formatTime(parseTimestamp(task.lease_until))}`;
    case "dead":
      return task.last_error || "no error message";
    case "expired":
      return "expired before it was completed";
    case "canceled":
      return task.attempts ? `canceled after ${plural(task.attempts, "attempt")}` : "canceled before it was delivered";
    case "done":
      if (task.last_step) return `finished after the step ${task.last_step}`;
      return `ran for ${formatDuration(task.duration_ms ?? 0)}, ${task.attempts > 1 ? `in attempt ${task.attempts}` : `started ${formatDuration(task.lateness_ms ?? 0)} after it was due`}`;
    default: {
      const late = formatDuration(now - next);
      if (next > now)
        return task.last_step ? `resumes ${formatRelative(next)}, after ${task.last_step}` : "not due yet";
      // These tasks may be blocked by other tasks instead of lacking a consumer. The task view shows the cause.
      if (task.after_batch) return `due for ${late}, after the batch ${task.after_batch}`;
      if (task.group_name) return `due for ${late}, in the group ${task.group_name}`;
      if (task.limit_key) return `due for ${late}, under the limit key ${task.limit_key}`;
      return `overdue by ${late}`;
    }
  }
}

async function fetchPage(search, query, limit = PAGE_SIZE, options = {}) {
  const now = Date.now(),
    before = query.get("before")?.split("~"),
    isDescending = query.get("state") !== "scheduled" && search.from < now,
    order = isDescending ? "DESC" : "";
  const page = async (cursor) => {
    const cursorFilter = cursor ? ` AND (deliver_at, id) ${isDescending ? "<" : ">"} (?, ?)` : "";
    const text = `SELECT ${TASK_COLUMNS} FROM ${search.table} WHERE ${search.where}${stateFilter(query.get("state"))}${cursorFilter} ORDER BY deliver_at ${order}, id ${order} LIMIT ${limit + 1}`;
    return { results: await queryRows(text, [...search.params, ...(cursor ?? [])], options) };
  };
  // If there are several pages, start with the most recently due task instead of the one furthest in the future.
  const fromNow = !before && !query.get("state") && isDescending && search.to > now;
  const [all, past] = await Promise.all([page(before), fromNow ? page([toSqlTimestamp(now), ""]) : null]);
  return past?.results?.length && all.results.length > limit && parseTimestamp(all.results[0].deliver_at) > now
    ? { ...past, ahead: true }
    : all;
}

// The URL for which the user requested the longer count timeout.
let longTimeoutHash = "";
// Count the matching tasks by time slot and state. The chart spans only the matching tasks if the time range is open,
// or if they would fill only a few of its bars. `uncharted` is the number of later tasks that it omits.
// If the caller has all matching tasks, passing their due times as `times` saves a query.
export async function fetchCounts({ table: source = "tasks", where, params, from, to }, times = []) {
  const options = longTimeoutHash === location.hash ? { timeout_ms: LONG_TIMEOUT_MS, max_age_ms: 60_000 } : {};
  if (from === EARLIEST || to === LATEST) {
    const [{ earliest, latest }] = await queryRows(
      `SELECT MIN(deliver_at) AS earliest, MAX(deliver_at) AS latest FROM ${source} WHERE ${where}`,
      params,
      options,
    );
    if (!earliest) return { counts: [], chart: null, uncharted: 0 };
    const [first, last] = [earliest, latest].map(parseTimestamp),
      margin_ms = Math.max(MIN_CHART_MARGIN_MS, (last - first) / 20);
    [from, to] = [first - margin_ms, last + margin_ms];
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
  const slot_ms = chooseStep_s(from, to, MAX_BARS) * 1000,
    [firstSlot, lastSlot] = [Math.min(...times), Math.max(...times)].map((at) => Math.floor(at / slot_ms));
  if (times.length && slot_ms > 60_000 && lastSlot - firstSlot < MAX_ZOOMED_BARS)
    return count(firstSlot * slot_ms, (lastSlot + 1) * slot_ms);
  const whole = await count(from, to),
    sum = (rows) => rows.reduce((total, { n }) => total + n, 0),
    past = whole.counts.filter(({ slot }) => slot * whole.step_s * 1000 <= Date.now());
  for (const charted of [whole.counts, past]) {
    const slots = charted.map(({ slot }) => slot),
      [first, end] = [Math.min(...slots), Math.max(...slots) + 1],
      uncharted = sum(whole.counts) - sum(charted),
      isDense = end - first <= MAX_ZOOMED_BARS && uncharted <= MAX_UNCHARTED_SHARE * sum(whole.counts);
    if (slots.length && whole.step_s > 60 && isDense) {
      const zoomed = await count(first * whole.step_s * 1000, end * whole.step_s * 1000);
      return uncharted ? { ...zoomed, counts: whole.counts, uncharted } : zoomed;
    }
  }
  return whole;
}

export const unchartedNote = (count) =>
  count > 0 && h("p", { class: "count-timeout" }, `The chart omits ${plural(count, "later task")}.`);

// Render a task's name with its arguments, followed by the metadata that the application has set.
function callCell({ namespace, id, task_name: name, arguments: text, metadata }) {
  const pairs = Object.entries(JSON.parse(metadata ?? "{}")).filter(([key]) => !AUTOMATIC_KEYS.test(key)),
    details = [text, ...pairs.map(([key, value]) => `${key}:${value}`)].filter(Boolean).join("  ");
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
  const node = h("div", { class: "selectable-tasks" }),
    listedIds = new Set(results.map(({ id }) => id));
  const select = (tasks, isAll = false) => {
    Object.assign(selection, { tasks: new Map(tasks.map((task) => [task.id, task])), isAll });
    // Selected text would keep its rows from being updated.
    getSelection()?.removeAllRanges();
    patchChildren(node, render());
  };
  const render = () => {
    const { isAll } = selection,
      isChecked = ({ id }) => isAll || selection.tasks.has(id);
    // A checked task stays in the table even if it no longer belongs there.
    const unlisted = [...selection.tasks.values()].filter(({ id }) => !listedIds.has(id)),
      rows = [...results, ...unlisted.map((task) => ({ ...task, isUnlisted: true }))],
      selected = rows.filter(isChecked);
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
    const bar = h(
      "div",
      { class: "bulk-actions" },
      h("b", {}, isAll ? `All ${count}matching tasks selected` : `${selected.length} selected`),
      unlisted.length > 0 && h("span", {}, `${unlisted.length} no longer in this list`),
      Object.entries(BULK_ACTIONS)
        .filter(([, { states }]) => isAll || selected.some(({ state }) => states.includes(state)))
        .map(([name, { button, danger }]) =>
          actionButton(
            button,
            () =>
              runAction(
                () => apply(name),
                (message) => message,
              ),
            danger ? "danger" : "",
          ),
        ),
      h("button", { type: "button", class: "button quiet", onclick: () => select([]) }, "Clear"),
      h("span", { class: "grow" }),
      !isAll &&
        h(
          "button",
          { type: "button", class: "button quiet", onclick: () => select([], true) },
          `Select all ${count}matching tasks`,
        ),
    );
    return (
      rows.length > 0 && [
        selected.length > 0 && bar,
        taskTable(rows, [
          checkbox("Select this page", selected.length === rows.length, (checked) => (checked ? rows : [])),
          "select-cell",
          (task) =>
            checkbox(`Select ${task.id}`, isChecked(task), (checked) =>
              checked ? [...selected, task] : selected.filter((item) => item !== task),
            ),
        ]),
      ]
    );
  };
  for (const task of results) if (selection.tasks.has(task.id)) selection.tasks.set(task.id, task);
  patchChildren(node, render());
  return node;
}

// The first row of the displayed list. A refresh starts from it, so that new tasks do not shift the visible rows.
/** @type {{address: string, first: [string, string], ahead?: boolean} | null} */
let anchor = null;
const countNewerTasks = async ([at, id], ahead, search, state) => {
  const [{ n }] = await queryRows(
    `SELECT COUNT(*) AS n FROM ${search.table} WHERE ${search.where}${stateFilter(state)} AND (deliver_at, id) > (?, ?)${ahead ? " AND deliver_at < ?" : ""}`,
    [...search.params, at, id, ...(ahead ? [toSqlTimestamp(Date.now())] : [])],
  );
  return n;
};

// Return a page of archived tasks that match a search, except for `liveTasks`, and the query that found them.
async function searchArchive(parts, state, liveTasks) {
  /** @type {{tasks: object[], sql: string}} */
  const found = { tasks: [], sql: "" };
  const liveIds = new Set(liveTasks.map(({ id }) => id));
  for (const { where, params } of parts) {
    const text = `SELECT ${TASK_COLUMNS} FROM archived_tasks WHERE ${where}${stateFilter(state)} ORDER BY deliver_at DESC, id DESC LIMIT ${PAGE_SIZE + 1 + liveTasks.length}`,
      rows = await queryRows(text, params, ARCHIVE_QUERY_OPTIONS);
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
  for (const { where, params } of (await planSearch(query)).parts) {
    const rows = await queryRows(
      `SELECT id FROM ${table} WHERE ${where}${stateFilter(query.get("state"))}${listed ? ` AND (${listed.condition}) IS NOT TRUE` : ""} LIMIT 1`,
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
  const address = location.hash,
    note = (...children) => h("p", { class: "notice spaced" }, children);
  return listSlowerSearches(filters, !listed).map(({ field, table: source, changes }) => {
    const href = toTasks({ ...filters, ...changes }),
      changed = new URLSearchParams(query);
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

export async function taskListView({ query }, { hasRole, runAction, force, reload, reportProgress, viewState }) {
  const filters = readFilters(query),
    { before: _, ...baseFilters } = filters,
    { from, to, names, parts } = await planSearch(query),
    isExhaustive = parts[0] instanceof Search;
  // A search across namespaces stops once it has a full page. The chart is shown only if a single query can count it.
  /** @type {{results: {id: string, deliver_at: string}[], sql: string, ahead?: boolean, stopped?: boolean}} */
  const list = { results: [], sql: "" };
  const canCount =
    isExhaustive &&
    parts.length === 1 &&
    (names.length <= MAX_CHARTED_NAMESPACES || filters.q.length || longTimeoutHash === location.hash);
  const activeAnchor = !force && anchor?.address === location.hash ? anchor : null;
  // The suffix "z" sorts after the ID itself, which makes the cursor inclusive.
  const pageQuery = new URLSearchParams(query);
  if (activeAnchor) pageQuery.set("before", `${activeAnchor.first[0]}~${activeAnchor.first[1]}z`);
  const newer =
    activeAnchor && isExhaustive
      ? countNewerTasks(activeAnchor.first, activeAnchor.ahead, parts[0], filters.state).catch(() => 0)
      : 0;
  let searchedCount = 0;
  // A search that the user started gets a long timeout. Automatic refreshes use the short default.
  const queryOptions = force ? { timeout_ms: LONG_TIMEOUT_MS } : {};
  for (const part of parts) {
    let next;
    try {
      next = await fetchPage(part, pageQuery, PAGE_SIZE, queryOptions);
    } catch (error) {
      // If the user stops the search, show the results found so far.
      if (!(error instanceof AbortedError && list.results.length)) {
        if (force && error.code === QUERY_TIMEOUT)
          error.message = "The search timed out. Specify a namespace or a shorter time range.";
        throw error;
      }
      list.stopped = true;
      break;
    }
    searchedCount += part.names.length;
    if (parts.length > 1)
      reportProgress(`Searched ${formatCount(searchedCount)} of ${plural(names.length, "namespace")}`);
    list.sql ||= next.results.sql;
    list.results.push(...next.results);
    list.ahead ||= next.ahead;
    if (list.results.length > PAGE_SIZE || next.ahead) {
      list.stopped = searchedCount < names.length;
      break;
    }
  }
  if (activeAnchor) list.ahead = activeAnchor.ahead;
  const similar = list.results.length ? null : await findSimilarNamespaces(filters.ns);
  const more = list.results.length > PAGE_SIZE,
    isComplete = !(more || list.stopped || list.ahead || filters.state || pageQuery.has("before")),
    times = isComplete ? list.results.map((task) => +parseTimestamp(task.deliver_at)) : [];
  // The count runs last, so that the search does not use up its short timeout.
  const counted = canCount ? await fetchCounts(parts[0], times).catch(() => null) : null,
    { counts = null, chart, uncharted } = counted ?? {},
    results = list.results.slice(0, PAGE_SIZE),
    newCount = await newer;
  if (!activeAnchor)
    anchor =
      isExhaustive && parts.length === 1 && results.length && !filters.before && filters.state !== "scheduled"
        ? { address: location.hash, first: [results[0].deliver_at, results[0].id], ahead: list.ahead }
        : null;
  const countInState = (name) =>
    counts
      ?.filter((row) => displayState({ state: row.state, attempts: Number(row.tried) }) === name)
      .reduce((all, { n }) => all + n, 0);
  const tab = (name, text, n) =>
    (n || name === (filters.state ?? "") || !counts || !name) &&
    h(
      "button",
      {
        type: "button",
        "aria-pressed": String(name === (filters.state ?? "")),
        onclick: () => {
          location.hash = toTasks({ ...baseFilters, state: name });
        },
      },
      name && stateIcon(name === "overdue" ? "late" : name),
      text,
      counts && n !== undefined && h("b", {}, formatCount(n)),
    );
  const canSelect = hasRole("operate"),
    chosen = filters.state === undefined ? undefined : countInState(filters.state);
  const total =
    counts === null
      ? undefined
      : filters.state
        ? filters.state === "overdue"
          ? undefined
          : chosen
        : counts.reduce((all, { n }) => all + n, 0);
  viewState.selection ??= { tasks: new Map(), isAll: false };
  const save = async () => {
    const { parts: all } = await planSearch(query, { all: true }),
      exported = await fetchTasks(all, EXPORTED_COLUMNS.join(", "), MAX_EXPORTED_TASKS, stateFilter(filters.state));
    download(
      "tasks.csv",
      toCsv(
        EXPORTED_COLUMNS,
        exported.map((item) => EXPORTED_COLUMNS.map((name) => item[name])),
      ),
    );
    return `${exported.length === MAX_EXPORTED_TASKS ? "First " : ""}${plural(exported.length, "task")} exported to tasks.csv`;
  };
  const last = results[results.length - 1];
  // A list that an action has emptied must not be replaced with other tasks.
  viewState.hadResults ||= Boolean(last || filters.before);
  return {
    title: [filters.ns, filters.state, ...filters.q].filter(Boolean).join(", ") || "Tasks",
    refreshInterval_s: 10,
    share: toTasks({ ...filters, ...toUrlRange(from, to) }),
    nodes: [
      viewHeader(
        h("h1", {}, "Tasks"),
        sqlLink(list.sql),
        results.length > 0 &&
          h(
            "button",
            { type: "button", class: "button optional", onclick: () => runAction(save, (message) => message) },
            "Export",
          ),
      ),
      filterForm({ ...(!filters.q.length && !filters.anytime && { from: "-4h", to: "+1h" }), ...baseFilters }, toTasks),
      h(
        "section",
        { class: "panel" },
        h(
          "div",
          { class: "tabs" },
          tab(
            "",
            "All",
            counts?.reduce((all, { n }) => all + n, 0),
          ),
          filters.state === "overdue" && tab("overdue", "overdue"),
          STATES.map((name) => tab(name, name, countInState(name))),
        ),
        chart && counts.length
          ? taskHistogram(chart, {
              height: 120,
              onSelect: (a, b) => {
                location.hash = toTasksBetween(a, b, baseFilters);
              },
            })
          : counts === null && isExhaustive && parts.length === 1 && results.length
            ? h(
                "p",
                { class: "count-timeout" },
                "Counting the tasks timed out after 2 s. ",
                h(
                  "button",
                  {
                    type: "button",
                    class: "button quiet",
                    onclick: () => {
                      longTimeoutHash = location.hash;
                      reload();
                    },
                  },
                  "Retry with a longer timeout",
                ),
              )
            : h("div", { class: "gap" }),
        unchartedNote(uncharted),
        newCount > 0 &&
          h(
            "div",
            { class: "new-rows" },
            h("button", { type: "button", class: "button quiet", onclick: reload }, `${formatCount(newCount)} new`),
          ),
        canSelect
          ? selectableTaskTable(results, total, viewState.selection, {
              runAction,
              all: async (change) =>
                findEligibleTasks((await planSearch(query, { all: true })).parts, filters.state, change),
            })
          : results.length > 0 && taskTable(results),
        !results.length && noResults(filters, names, from, to, baseFilters, similar),
        results.length > 0 &&
          h(
            "div",
            { class: "pager" },
            `${more && parts.length > 1 ? "First " : ""}${plural(results.length, "task")}, ${formatTimeRange(parseTimestamp(results[0].deliver_at), parseTimestamp(last.deliver_at))}`,
            !isExhaustive && ", from the tasks due closest to now",
            list.stopped && `, in ${formatCount(searchedCount)} of ${plural(names.length, "namespace")}`,
            h("span", { class: "grow" }),
            list.ahead &&
              h("a", { class: "button", href: toTasks({ ...baseFilters, state: "scheduled" }) }, "Not yet due"),
            filters.before && h("a", { class: "button", href: toTasks(baseFilters) }, "First page"),
            more &&
              parts.length === 1 &&
              h(
                "a",
                { class: "button", href: toTasks({ ...filters, before: `${last.deliver_at}~${last.id}` }) },
                "Next page",
              ),
          ),
      ),
      ...slowerSearchNotes(query, baseFilters, viewState.hadResults ? parts[0] : null),
      !results.length &&
        filters.q.length === 1 &&
        isId(filters.q[0]) &&
        missingTaskPanel(filters.q[0], filters.ns ? names : undefined),
      isExhaustive &&
        !more &&
        !list.stopped &&
        (filters.q.length > 0 || filters.from || filters.anytime) &&
        archivedTasksPanel(parts, filters.state, results),
    ],
  };
}

// Return namespaces with similar names, or null if the given namespace exists.
async function findSimilarNamespaces(filters) {
  if (!filters || /[,*]/.test(filters)) return null;
  const [name] = decodeList(filters);
  const results = await queryRows(
    "SELECT name FROM namespaces WHERE name LIKE ? ORDER BY name = ? DESC, name LIMIT 5",
    [`%${escapeLike(name)}%`, name],
  ).catch(() => [{ name }]);
  return results[0]?.name === name ? null : results.map(({ name: item }) => item);
}

function noResults(filters, names, from, to, baseFilters, similar) {
  if (similar)
    return emptyState(
      `Namespace ${filters.ns} not found`,
      similar.length ? "Did you mean " : "See ",
      similar.map((name) => [h("a", { href: toTasks({ ...baseFilters, ns: encodeListItem(name) }) }, name), ", "]),
      similar.length > 0 && "or another of ",
      h("a", { href: toNamespaces() }, "the existing namespaces"),
      similar.length ? "?" : ".",
    );
  const where = filters.ns ? filters.ns : `${plural(names.length, "namespace")}`,
    bounds = [from > EARLIEST && `from ${formatDateTime(from)}`, to < LATEST && `to ${formatDateTime(to)}`],
    range = bounds.filter(Boolean).join(" ");
  const [typed, ...others] = filters.q,
    part = typed && !others.length && /^[^":*][^:*]{2,}$/.test(typed) && `*${typed}*`;
  const suggestions = [
    part && [`Search for values that contain ${typed}`, { ...baseFilters, q: part }],
    range && ["Search all time", { ...baseFilters, from: undefined, to: undefined, recent: undefined, anytime: "1" }],
    range &&
      !typed && [
        "Widen the time range by a week in each direction",
        { ...baseFilters, ...toUrlRange(from - 7 * 864e5, to + 7 * 864e5) },
      ],
    (typed || filters.state) && [
      range ? "Show all tasks in this time range" : "Show recent tasks",
      { ns: filters.ns, from: filters.from, to: filters.to },
    ],
  ];
  return emptyState(
    "No matching tasks",
    `Searched ${where} for tasks due ${range || "at any time"}.`,
    typed && ` ${SEARCHED_FIELDS}`,
    suggestions.filter(Boolean).map(([text, target]) => [" ", h("a", { href: toTasks(target) }, text), "."]),
  );
}
