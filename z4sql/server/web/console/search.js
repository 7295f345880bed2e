// Translates search input and URL parameters into SQL on `tasks`. Each query is bounded by namespace and time range.

import { decodeList } from "./links.js";
import { ARCHIVE_QUERY_OPTIONS, hasArchive } from "./archive.js";
import { LONG_TIMEOUT_MS, placeholders, queryRows, queryPage, recentHours } from "./api.js";
import { parseTimeInput, toSqlTimestamp } from "./times.js";

export const STATES = ["scheduled", "failing", "leased", "done", "dead", "expired", "canceled"];
export const MAX_NAMESPACES_PER_QUERY = 200;
const PAGE_SIZE = 10_000,
  MAX_SPLIT_WORDS = 5;
// The range of due times that includes every task, in milliseconds since the epoch.
export const EARLIEST = 0,
  LATEST = Date.UTC(9999, 11, 31, 23, 59, 59, 999);
const ID = /^[0-9A-HJKMNP-TV-Z]{26}$/i;
const ID_END = /^…([0-9A-HJKMNP-TV-Z]{6,26})$/i;
const KEY_COLUMNS = ["request_id", "group_name", "limit_key", "unique_key", "batch", "after_batch"];
export const escapeLike = (text) => text.replace(/[\\%_]/g, "\\$&");

export const isId = (text) => ID.test(text.trim());

// A search consists of terms that must all match. A term is `key:value`, `key:prefix*`, or plain text, which matches an
// argument, a task name, a key or any metadata value. After `…`, it is the end of an ID. The keys `task`, `error`, `owner`
// and `fingerprint` refer to columns, and all others to metadata. A term can contain spaces and quotes, and ends where
// the next `key:value` starts. In plain text, a number after a colon is a port. A quoted term ends at its closing
// quote, and quotes inside it are doubled.
const QUOTED = String.raw`"(?:[^"]|"")*"`,
  KEY = String.raw`(?:[^\s":@/]+|${QUOTED}):`,
  VALUE = String.raw`[^\s/]`;
const upTo = (value) => String.raw`(?:(?!\s+${KEY}${value}).)*`;
const TERM = new RegExp(
  [
    String.raw`(${KEY})?(${QUOTED})(?=\s+(?:"|${KEY}${VALUE})|\s*$)`,
    String.raw`(${KEY})(${VALUE}${upTo(VALUE)})`,
    String.raw`(\S${upTo(String.raw`[^\s/\d]`)})`,
  ].join("|"),
  "gs",
);
const quote = (text) => `"${text.replaceAll('"', '""')}"`;
const unquote = (text) => (/^".*"$/s.test(text) ? text.slice(1, -1).replaceAll('""', '"') : text);

const parseTerms = (text) =>
  [...text.matchAll(TERM)].map(([, before, exact, key = before, value, plain]) => ({
    key: key && unquote(key.slice(0, -1)),
    text: exact ? unquote(exact) : (value ?? plain).trim(),
    isQuoted: Boolean(exact),
  }));
// Build a term that matches exactly `text`, optionally only as the value of `key`.
export const exactTerm = (text, key) =>
  `${key === undefined ? "" : `${key && !/[\s":@/]/.test(key) ? key : quote(key)}:`}${quote(text)}`;

// Unquoted terms are case-insensitive, because users type email addresses in any case.
const CASE_INSENSITIVE = " COLLATE utf8mb4_0900_ai_ci";
// In an unquoted term, a leading or trailing `*` is a wildcard.
const parseWildcards = (value) => {
  const [, before, text, after] = /^(\*?)(.*?)(\*?)$/s.exec(value) ?? [];
  const pattern = `${before && "%"}${escapeLike(text)}${after && "%"}`;
  return { text, before, after, isPartial: Boolean(before || after), pattern };
};
const anyOf = (...conditions) => [
  `(${conditions.map(([item]) => item).join(" OR ")})`,
  conditions.flatMap(([, values]) => values),
];
const allOf = (...conditions) => [
  `(${conditions.map(([item]) => item).join(" AND ")})`,
  conditions.flatMap(([, values]) => values),
];

export const SEARCHED_FIELDS =
  "Plain text must equal a whole argument value, task name, metadata value, request ID, unique key, group, limit key, batch or worker, or be part of the last error. In key:value, the key is a metadata key. To find an argument, enter only its value.";

// Match a value of the arguments or the metadata. The column `keywords` has both, but only in lowercase.
function matchValue({ text, before = "", after = "", isPartial = false, pattern = "" }, isQuoted) {
  const encoded = JSON.stringify(text).slice(1, -1),
    keyword = ["LOWER(?) MEMBER OF (keywords)", [text]];
  if (isQuoted)
    return allOf(keyword, anyOf(["? MEMBER OF (metadata->'$.*')", [text]], ["? MEMBER OF (argument_values)", [text]]));
  // The index supports a pattern only if the value needs no escapes in JSON.
  if (!isPartial && encoded !== text) return keyword;
  // LIKE on the array's text is fast and ignores accents. It is ambiguous if the text may be the array's punctuation,
  // or if the match starts within an escape sequence, so JSON_SEARCH decides those cases.
  const like = `keywords LIKE ?${CASE_INSENSITIVE}`,
    quoted = escapeLike(`${before ? "" : '"'}${encoded}${after ? "" : '"'}`),
    exact = "JSON_SEARCH(keywords, 'one', LOWER(?)) IS NOT NULL";
  return allOf(
    [like, [`%${quoted}%`]],
    /^[ ,[\]]*$/.test(text) ? [exact, [pattern]] : [`IF(${like}, ${exact}, TRUE)`, [`%\\\\${quoted}%`, pattern]],
  );
}

// Unless the input has wildcards, the search index supports every alternative below. A single unsupported alternative
// would make the server read all tasks, so the namespace is compared only if it is one of the searched `names`. Errors
// are optional, because the server must read every task that has failed. See `listSlowerSearches`.
function matchAnyField({ names, withErrors }, input, isQuoted = false) {
  const value = isQuoted ? { text: input } : parseWildcards(input),
    { text } = value,
    end = !isQuoted && ID_END.exec(text)?.[1].toUpperCase();
  if (end) return isId(end) ? ["id = ?", [end]] : ["id LIKE ?", [`%${end}`]];
  return anyOf(
    matchValue(value, isQuoted),
    ...KEY_COLUMNS.map((column) => [`${column} = ?${isQuoted ? "" : CASE_INSENSITIVE}`, [text]]),
    ["task_name = ?", [text]],
    ...(names.includes(text) ? [["namespace = ?", [text]]] : []),
    ...(withErrors ? [["last_error LIKE ?", [`%${escapeLike(text)}%`]]] : []),
  );
}

// Return true if a term may also be meant as plain text. A search for a worker, or with a key and a wildcard, has no
// index, so that reading would parse the payload of every task. A search of the errors is slow in any case.
const mayBeLiteral = ({ withErrors }, { key, text, isQuoted }) =>
  key !== "owner" &&
  (withErrors || key === undefined || key.startsWith("*") || isQuoted || !parseWildcards(text).isPartial);

function termCondition(search, term) {
  const { key, text: value, isQuoted } = term,
    { bounds, boundParams } = search;
  if (key === undefined) return matchAnyField(search, value, isQuoted);
  if (key === "error") return ["last_error LIKE ?", [`%${escapeLike(value)}%`]];
  if (key === "owner") return ["lease_owner = ?", [value]];
  // `task_failures` has the earlier failures too, but no archived tasks.
  if (key === "fingerprint")
    return anyOf(
      ["error_fingerprint = ?", [value]],
      [`id IN (SELECT task_id FROM task_failures WHERE ${bounds} AND fingerprint = ?)`, [...boundParams, value]],
    );
  const path =
    key === "task" ? "task_name" : `metadata->>'$.${JSON.stringify(key).replace(/\\/g, "\\\\").replace(/'/g, "''")}'`;
  const valueEquals = (requested) => {
    const { isPartial, pattern } = parseWildcards(requested);
    return isPartial
      ? [`${path} LIKE ?${CASE_INSENSITIVE}`, [pattern]]
      : [`${path} = ?${CASE_INSENSITIVE}`, [requested]];
  };
  const words = value.split(/(?<=\S)\s+(?=\S)/);
  if (isQuoted) return [`${path} = ?`, [value]];
  if (words.length === 1 && !/^\d/.test(value)) return valueEquals(value);
  // The term is ambiguous: "localhost:587 refused" is part of an error, whereas "city:New York ana@example.com" is a
  // metadata value followed by plain text. Match any of these readings.
  const parts = words.slice(1, MAX_SPLIT_WORDS).map((_, index) => [words.slice(0, index + 1), words.slice(index + 1)]);
  return anyOf(
    valueEquals(value),
    ...(mayBeLiteral(search, term) ? [matchAnyField(search, `${key}:${value}`)] : []),
    ...parts.map(([first, rest]) => allOf(valueEquals(first.join(" ")), matchAnyField(search, rest.join(" ")))),
  );
}

// Pasted text can look like search syntax, so also search for it literally.
function searchCondition(search, typed) {
  const text = typed.trim(),
    terms = parseTerms(text),
    combined = allOf(...terms.map((term) => termCondition(search, term)));
  const [first] = terms;
  return terms.length === 1 && (!mayBeLiteral(search, first) || (first.key === undefined && first.text === text))
    ? combined
    : anyOf(combined, matchAnyField(search, text));
}

// Return the other readings of a search, which the index cannot answer together with it. Each has the `changes` to the
// URL parameters that select it. Unlikely readings are tried only if the search `isEmpty`.
export function listSlowerSearches(filters, isEmpty) {
  const terms = filters.q.flatMap(parseTerms),
    plain = terms.filter(({ key }) => key === undefined),
    text = filters.q.length === 1 ? unquote(filters.q[0].trim()) : "",
    searches = [];
  if (!terms.length || ID_END.test(text)) return searches;
  if (isId(text) || (isEmpty && /\d/.test(text) && ID_END.test(`…${text}`)))
    searches.push({ field: "ID", table: "tasks", changes: { q: `…${text}` } });
  if (text && terms[0].key !== "owner")
    searches.push({ field: "worker", table: "running", changes: { q: exactTerm(text, "owner") } });
  if (!filters.errors && (isEmpty || plain.length))
    searches.push({ field: "last error", table: "tasks", changes: { errors: "1" } });
  return searches;
}

const STATE_CONDITIONS = {
  scheduled: "state = 'scheduled' AND attempts = 0",
  failing: "state = 'scheduled' AND attempts > 0",
  overdue: "state = 'scheduled' AND next_attempt_at < NOW() - INTERVAL 1 SECOND",
};
export const stateFilter = (name) =>
  !name ? "" : ` AND ${STATE_CONDITIONS[name] ?? (STATES.includes(name) ? `state = '${name}'` : "TRUE")}`;

// Return all namespaces, largest first. The list is not cached, because a search would then omit a new namespace.
export async function fetchNamespaces() {
  const results = [];
  for (let after = ""; after !== null;) {
    const [page, more] = await queryPage(
      `SELECT name, tasks_scheduled + tasks_leased + tasks_dead AS size, tasks_done FROM namespaces WHERE name > ? ORDER BY name LIMIT ${PAGE_SIZE}`,
      [after],
      { max_rows: PAGE_SIZE, timeout_ms: 10_000 },
    );
    results.push(...page);
    after = more || page.length === PAGE_SIZE ? page.at(-1).name : null;
  }
  return results.sort((one, other) => Number(other.size) - Number(one.size));
}

// The SQL view for each state. A view starts with the 2,000 tasks closest to now, across all namespaces.
const STATE_VIEWS = {
  scheduled: "due_next",
  overdue: "due_next",
  failing: "failing",
  leased: "running",
  done: "finished_last",
  dead: "dead",
  expired: "finished_last",
  canceled: "finished_last",
};
const LARGE_NAMESPACE_COUNT = 50,
  LARGE_TASK_COUNT = 500_000;
const isLargeCluster = (all) =>
  all.length > LARGE_NAMESPACE_COUNT ||
  all.reduce((n, { size, tasks_done: done }) => n + Number(size) + Number(done), 0) > LARGE_TASK_COUNT;

// Tasks in paused namespaces do not count as overdue, which matches the overview.
const NOT_PAUSED =
  " AND namespace NOT IN (SELECT name FROM namespaces WHERE paused)";

// A condition on `table`. `bounds` is its part on the namespace and the due time, which applies to related tables too.
export class Search {
  constructor(names, from, to, texts, { filter, isRecent, withErrors }) {
    const failuresTable = isRecent ? "recent_failures" : "task_failures";
    Object.assign(this, { names, from, to, table: "tasks", failuresTable, withErrors });
    this.hasTerms = Boolean(filter || texts.length);
    this.recentFilter = isRecent ? ` AND COALESCE(finished_at, NOW()) >= NOW() - INTERVAL ${recentHours} HOUR` : "";
    this.bounds = `namespace IN (${placeholders(names)}) AND deliver_at >= ? AND deliver_at < ?`;
    this.boundParams = [...names, toSqlTimestamp(from), toSqlTimestamp(to)];
    const [condition, conditionParams] = allOf(...texts.map((text) => searchCondition(this, text)));
    Object.assign(this, { condition, conditionParams });
    this.where = `${this.bounds}${this.recentFilter}${filter}${texts.length ? ` AND ${condition}` : ""}`;
    this.params = [...this.boundParams, ...conditionParams];
  }
}

// Plan a search as one query per batch of namespaces, largest first. On a large cluster, a search by state alone reads
// only the tasks closest to now, unless `all` is set. A search for text, or with the parameter `anytime`, covers all
// time by default. Without a time range, the parameter `recent` selects the tasks that the SQL view `recent_failures`
// covers. With the parameter `errors`, plain text also matches a part of the last error.
export async function planSearch(query, { all: isExhaustive = false } = {}) {
  const now = Date.now(),
    texts = query.getAll("q").filter((text) => text.trim()),
    filter = query.get("state") === "overdue" && !query.get("ns") ? NOT_PAUSED : "";
  const isRecent = query.has("recent") && !query.get("from") && !query.get("to"),
    isOpen = texts.length > 0 || query.has("recent") || query.has("anytime");
  const from = parseTimeInput(query.get("from"), now) ?? (isOpen ? EARLIEST : now - 4 * 36e5);
  const to = parseTimeInput(query.get("to"), now) ?? (isOpen ? LATEST : now + 36e5);
  const requested = query.get("ns") ? decodeList(query.get("ns")) : ["*"],
    known = requested.some((name) => name.endsWith("*")) ? await fetchNamespaces() : [],
    all = known.map(({ name }) => name);
  const named = [
    ...new Set(
      requested.flatMap((name) =>
        name.endsWith("*") ? all.filter((item) => item.startsWith(name.slice(0, -1))) : name,
      ),
    ),
  ];
  const parts = [],
    options = { filter, isRecent, withErrors: query.has("errors") };
  for (let index = 0; index < named.length; index += MAX_NAMESPACES_PER_QUERY)
    parts.push(new Search(named.slice(index, index + MAX_NAMESPACES_PER_QUERY), from, to, texts, options));
  const view = STATE_VIEWS[query.get("state")];
  if (view && !isExhaustive && !query.get("ns") && !isOpen && isLargeCluster(known)) {
    const where = `deliver_at >= ? AND deliver_at < ?${filter}`,
      table = `(SELECT * FROM ${view} LIMIT 2000) AS nearest`;
    return {
      from,
      to,
      names: named,
      parts: [{ from, to, names: named, table, where, params: [toSqlTimestamp(from), toSqlTimestamp(to)] }],
    };
  }
  return { from, to, names: named, parts };
}

// Return a query and its parameters for the tasks that were due before `from`, but have failed since then. Sleeps,
// backlogs and redrives cause such failures. The views find them without a scan of all older tasks.
export function selectOldFailedTasks(columns, names, from) {
  const where = `namespace IN (${placeholders(names)}) AND deliver_at < ? AND last_attempt_at >= ? AND last_error <> ''`,
    params = [...names, toSqlTimestamp(from), toSqlTimestamp(from)];
  return [
    `SELECT ${columns} FROM failing WHERE ${where} UNION ALL SELECT ${columns} FROM dead WHERE ${where}`,
    [...params, ...params],
  ];
}

// Return at most `limit` tasks from `parts`, each ordered by due time. `columns` must include deliver_at and id.
// `filter` is an additional condition, and `values` are its parameters.
export async function fetchTasks(parts, columns, limit, filter, values = []) {
  const results = [];
  for (const { table, where, params } of parts)
    for (let after = []; after && results.length < limit;) {
      const [page, more] = await queryPage(
        `SELECT ${columns} FROM ${table} WHERE ${where}${filter}${after.length ? " AND (deliver_at, id) > (?, ?)" : ""} ORDER BY deliver_at, id LIMIT ${PAGE_SIZE}`,
        [...params, ...values, ...after],
        { max_rows: PAGE_SIZE, timeout_ms: LONG_TIMEOUT_MS },
      );
      results.push(...page);
      after = (more || page.length === PAGE_SIZE) && [page.at(-1).deliver_at, page.at(-1).id];
    }
  return results.slice(0, limit);
}

// Return the namespace and ID of the task with this ID, or null. The archive is searched only if the task is not live.
export async function findTaskById(id) {
  const names = (await fetchNamespaces()).map(({ name }) => name),
    requested = id.trim().toUpperCase();
  const findIn = async (table, options) => {
    for (let index = 0; index < names.length; index += MAX_NAMESPACES_PER_QUERY) {
      const part = names.slice(index, index + MAX_NAMESPACES_PER_QUERY);
      const [results] = await queryRows(
        `SELECT namespace, id FROM ${table} WHERE namespace IN (${placeholders(part)}) AND id = ? LIMIT 1`,
        [...part, requested],
        options,
      );
      if (results) return results;
    }
    return null;
  };
  return (await findIn("tasks")) ?? ((await hasArchive()) ? findIn("archived_tasks", ARCHIVE_QUERY_OPTIONS) : null);
}
