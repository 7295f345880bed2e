// Translates search input and URL parameters into SQL on `tasks`. Each query is bounded by namespace and time range.

import { decodeList } from "./links.js";
import { ARCHIVE_QUERY_OPTIONS, hasArchive } from "./archive.js";
import { LONG_TIMEOUT_MS, placeholders, queryRows, queryPage, recentHours } from "./api.js";
import { HOUR_MS, parseTimeInput, toSqlTimestamp } from "./times.js";

export const STATES = ["scheduled", "failing", "leased", "done", "dead", "expired", "canceled"];
export const MAX_NAMESPACES_PER_QUERY = 200;
const PAGE_SIZE = 10_000;
const MAX_SPLIT_WORDS = 5;
// The range of due times that includes every task, in milliseconds since the epoch.
export const EARLIEST = 0;
export const LATEST = Date.UTC(9999, 11, 31, 23, 59, 59, 999);
// An ID is 26 digits of Crockford's base 32, such as 400SHRWTA0TWT00000000S0000.
const ID = /^[0-9A-HJKMNP-TV-Z]{26}$/i;
// The end of an ID as lists display it, such as …00S0000.
const ID_END = /^…([0-9A-HJKMNP-TV-Z]{6,26})$/i;
const KEY_COLUMNS = ["request_id", "group_name", "limit_key", "unique_key", "batch", "after_batch"];
export const escapeLike = (text) => text.replace(/[\\%_]/g, "\\$&");

export const isId = (text) => ID.test(text.trim());

// A search consists of terms that must all match. A term is `key:value`, `key:prefix*`, or plain text, which matches an
// argument, a task name, a key or any metadata value. After `…`, it is the end of an ID. The keys `task`, `error`, `owner`
// and `fingerprint` refer to columns, and all others to metadata. A term can contain spaces and quotes, and ends where
// the next `key:value` starts. In plain text, a number after a colon is a port. A quoted term ends at its closing
// quote, and quotes inside it are doubled.

// Quoted text, such as "say ""hi""".
const QUOTED = String.raw`"(?:[^"]|"")*"`;
// A key with its colon, such as user_id: or "first name":.
const KEY = String.raw`(?:[^\s":@/]+|${QUOTED}):`;
// The first character of a value. It is not a slash, so https://example.com has no key.
const VALUE_START = String.raw`[^\s/]`;
// After plain text, a value does not start with a digit either, so `connect localhost:587` is one term.
const VALUE_START_AFTER_TEXT = String.raw`[^\s/\d]`;
const upToNextKey = (valueStart) => String.raw`(?:(?!\s+${KEY}${valueStart}).)*`;
const TERM = new RegExp(
  [
    // A quoted term with an optional key: `user:"Ana B"`. A quote, a key or the end of the input must follow.
    String.raw`(${KEY})?(${QUOTED})(?=\s+(?:"|${KEY}${VALUE_START})|\s*$)`,
    // A key with an unquoted value: `city:New York` in `city:New York user:ana`.
    String.raw`(${KEY})(${VALUE_START}${upToNextKey(VALUE_START)})`,
    // Plain text: `timed out` in `timed out user:ana`.
    String.raw`(\S${upToNextKey(VALUE_START_AFTER_TEXT)})`,
  ].join("|"),
  "gs",
);

const quote = (text) => `"${text.replaceAll('"', '""')}"`;
const unquote = (text) => (/^".*"$/s.test(text) ? text.slice(1, -1).replaceAll('""', '"') : text);

function parseTerms(input) {
  return [...input.matchAll(TERM)].map((match) => {
    const [, keyOfQuoted, quotedValue, keyOfUnquoted, unquotedValue, plainText] = match;
    const keyWithColon = keyOfUnquoted ?? keyOfQuoted;
    const key = keyWithColon && unquote(keyWithColon.slice(0, -1));
    const text = quotedValue ? unquote(quotedValue) : (unquotedValue ?? plainText).trim();
    return { key, text, isQuoted: Boolean(quotedValue) };
  });
}

// Build a term that matches exactly `text`, optionally only as the value of `key`.
export function exactTerm(text, key) {
  if (key === undefined) return quote(text);

  const keyNeedsQuotes = !key || /[\s":@/]/.test(key);
  return `${keyNeedsQuotes ? quote(key) : key}:${quote(text)}`;
}

// Unquoted terms are case-insensitive, because users type email addresses in any case.
const CASE_INSENSITIVE = " COLLATE utf8mb4_0900_ai_ci";

// In an unquoted term, a leading or trailing `*` is a wildcard.
const parseWildcards = (value) => {
  const [, before, text, after] = /^(\*?)(.*?)(\*?)$/s.exec(value) ?? [];
  const pattern = `${before && "%"}${escapeLike(text)}${after && "%"}`;
  return { text, before, after, isPartial: Boolean(before || after), pattern };
};

// A condition is a pair of SQL text and its parameters.
function joinConditions(operator, conditions) {
  const texts = conditions.map(([sql]) => sql);
  const params = conditions.flatMap(([, values]) => values);
  return [`(${texts.join(` ${operator} `)})`, params];
}

const anyOf = (...conditions) => joinConditions("OR", conditions);
const allOf = (...conditions) => joinConditions("AND", conditions);

export const SEARCHED_FIELDS =
  "Plain text must equal a whole argument value, task name, metadata value, request ID, unique key, group, limit key, batch or worker, or be part of the last error. In key:value, the key is a metadata key. To find an argument, enter only its value.";

// Match a value of the arguments or the metadata. The column `keywords` has both, but only in lowercase.
function matchValue({ text, before = "", after = "", isPartial = false, pattern = "" }, isQuoted) {
  const keyword = ["LOWER(?) MEMBER OF (keywords)", [text]];
  if (isQuoted) {
    const inMetadata = ["? MEMBER OF (metadata->'$.*')", [text]];
    const inArguments = ["? MEMBER OF (argument_values)", [text]];
    return allOf(keyword, anyOf(inMetadata, inArguments));
  }

  // The index supports a pattern only if the value needs no escapes in JSON.
  const encoded = JSON.stringify(text).slice(1, -1);
  if (!isPartial && encoded !== text) return keyword;

  // LIKE on the array's text is fast and ignores accents. It is ambiguous if the text may be the array's punctuation,
  // or if the match starts within an escape sequence, so JSON_SEARCH decides those cases.
  const like = `keywords LIKE ?${CASE_INSENSITIVE}`;
  const jsonSearch = "JSON_SEARCH(keywords, 'one', LOWER(?)) IS NOT NULL";
  // On a side without a wildcard, the quote of the JSON string anchors the match.
  const openingQuote = before ? "" : '"';
  const closingQuote = after ? "" : '"';
  const fragment = escapeLike(`${openingQuote}${encoded}${closingQuote}`);
  const containsFragment = [like, [`%${fragment}%`]];

  const mayBePunctuation = /^[ ,[\]]*$/.test(text);
  if (mayBePunctuation) return allOf(containsFragment, [jsonSearch, [pattern]]);

  const fragmentAfterBackslash = `%\\\\${fragment}%`;
  return allOf(containsFragment, [`IF(${like}, ${jsonSearch}, TRUE)`, [fragmentAfterBackslash, pattern]]);
}

// Unless the input has wildcards, the search index supports every alternative below. A single unsupported alternative
// would make the server read all tasks, so the namespace is compared only if it is one of the searched `names`. Errors
// are optional, because the server must read every task that has failed. See `listSlowerSearches`.
function matchAnyField({ names, withErrors }, input, isQuoted = false) {
  const value = isQuoted ? { text: input } : parseWildcards(input);
  const { text } = value;

  const idEnd = !isQuoted && ID_END.exec(text)?.[1].toUpperCase();
  if (idEnd) return isId(idEnd) ? ["id = ?", [idEnd]] : ["id LIKE ?", [`%${idEnd}`]];

  const collation = isQuoted ? "" : CASE_INSENSITIVE;
  const alternatives = [matchValue(value, isQuoted)];
  for (const column of KEY_COLUMNS) alternatives.push([`${column} = ?${collation}`, [text]]);
  alternatives.push(["task_name = ?", [text]]);
  if (names.includes(text)) alternatives.push(["namespace = ?", [text]]);
  if (withErrors) alternatives.push(["last_error LIKE ?", [`%${escapeLike(text)}%`]]);
  return anyOf(...alternatives);
}

// Return true if a term may also be meant as plain text. A search for a worker, or with a key and a wildcard, has no
// index, so that reading would parse the payload of every task. A search of the errors is slow in any case.
function mayBeLiteral({ withErrors }, { key, text, isQuoted }) {
  if (key === "owner") return false;
  if (withErrors || key === undefined || key.startsWith("*") || isQuoted) return true;
  return !parseWildcards(text).isPartial;
}

function termCondition(search, term) {
  const { key, text: value, isQuoted } = term;
  const { bounds, boundParams } = search;

  if (key === undefined) return matchAnyField(search, value, isQuoted);
  if (key === "error") return ["last_error LIKE ?", [`%${escapeLike(value)}%`]];
  if (key === "owner") return ["lease_owner = ?", [value]];
  // `task_failures` has the earlier failures too, but no archived tasks.
  if (key === "fingerprint") {
    return anyOf(
      ["error_fingerprint = ?", [value]],
      [`id IN (SELECT task_id FROM task_failures WHERE ${bounds} AND fingerprint = ?)`, [...boundParams, value]],
    );
  }

  // The key is quoted twice: as a member of a JSON path, and then within a SQL string.
  const escapedKey = JSON.stringify(key).replace(/\\/g, "\\\\").replace(/'/g, "''");
  const path = key === "task" ? "task_name" : `metadata->>'$.${escapedKey}'`;
  if (isQuoted) return [`${path} = ?`, [value]];

  const valueEquals = (requested) => {
    const { isPartial, pattern } = parseWildcards(requested);
    return isPartial
      ? [`${path} LIKE ?${CASE_INSENSITIVE}`, [pattern]]
      : [`${path} = ?${CASE_INSENSITIVE}`, [requested]];
  };
  const words = value.split(/(?<=\S)\s+(?=\S)/);
  if (words.length === 1 && !/^\d/.test(value)) return valueEquals(value);

  // The term is ambiguous: "localhost:587 refused" is part of an error, whereas "city:New York ana@example.com" is a
  // metadata value followed by plain text. Match any of these readings.
  const readings = [valueEquals(value)];
  if (mayBeLiteral(search, term)) readings.push(matchAnyField(search, `${key}:${value}`));
  for (let split = 1; split < Math.min(words.length, MAX_SPLIT_WORDS); split++) {
    const metadataValue = words.slice(0, split).join(" ");
    const plainText = words.slice(split).join(" ");
    readings.push(allOf(valueEquals(metadataValue), matchAnyField(search, plainText)));
  }
  return anyOf(...readings);
}

// Pasted text can look like search syntax, so also search for it literally.
function searchCondition(search, typed) {
  const text = typed.trim();
  const terms = parseTerms(text);
  const combined = allOf(...terms.map((term) => termCondition(search, term)));

  if (terms.length === 1) {
    const [term] = terms;
    const isAlreadyLiteral = term.key === undefined && term.text === text;
    if (isAlreadyLiteral || !mayBeLiteral(search, term)) return combined;
  }
  return anyOf(combined, matchAnyField(search, text));
}

// Return the other readings of a search, which the index cannot answer together with it. Each has the `changes` to the
// URL parameters that select it. Unlikely readings are tried only if the search `isEmpty`.
export function listSlowerSearches(filters, isEmpty) {
  const terms = filters.q.flatMap(parseTerms);
  const plain = terms.filter(({ key }) => key === undefined);
  const text = filters.q.length === 1 ? unquote(filters.q[0].trim()) : "";
  const searches = [];
  if (!terms.length || ID_END.test(text)) return searches;

  const mayBeIdEnd = /\d/.test(text) && ID_END.test(`…${text}`);
  if (isId(text) || (isEmpty && mayBeIdEnd)) searches.push({ field: "ID", table: "tasks", changes: { q: `…${text}` } });
  if (text && terms[0].key !== "owner") {
    searches.push({ field: "worker", table: "running", changes: { q: exactTerm(text, "owner") } });
  }
  if (!filters.errors && (isEmpty || plain.length)) {
    searches.push({ field: "last error", table: "tasks", changes: { errors: "1" } });
  }
  return searches;
}

const STATE_CONDITIONS = {
  scheduled: "state = 'scheduled' AND attempts = 0",
  failing: "state = 'scheduled' AND attempts > 0",
  overdue: "state = 'scheduled' AND next_attempt_at < NOW() - INTERVAL 1 SECOND",
};

// Return the text to append to a WHERE clause to select a state. An unknown state selects every task.
export function stateFilter(name) {
  if (!name) return "";
  if (STATE_CONDITIONS[name]) return ` AND ${STATE_CONDITIONS[name]}`;
  if (STATES.includes(name)) return ` AND state = '${name}'`;
  return " AND TRUE";
}

// Return all namespaces, largest first. The list is not cached, because a search would then omit a new namespace.
export async function fetchNamespaces() {
  const results = [];
  let after = "";
  while (true) {
    const [page, isTruncated] = await queryPage(
      `SELECT name, tasks_scheduled + tasks_leased + tasks_dead AS size, tasks_done FROM namespaces WHERE name > ? ORDER BY name LIMIT ${PAGE_SIZE}`,
      [after],
      { max_rows: PAGE_SIZE, timeout_ms: 10_000 },
    );
    results.push(...page);

    if (!isTruncated && page.length !== PAGE_SIZE) break;
    after = page.at(-1).name;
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
const LARGE_NAMESPACE_COUNT = 50;
const LARGE_TASK_COUNT = 500_000;

function isLargeCluster(namespaces) {
  if (namespaces.length > LARGE_NAMESPACE_COUNT) return true;

  const taskCount = namespaces.reduce((sum, { size, tasks_done }) => sum + Number(size) + Number(tasks_done), 0);
  return taskCount > LARGE_TASK_COUNT;
}

// Tasks in paused namespaces do not count as overdue, which matches the overview.
const NOT_PAUSED = " AND namespace NOT IN (SELECT name FROM namespaces WHERE paused)";

// A condition on `table`. `bounds` is its part on the namespace and the due time, which applies to related tables too.
export class Search {
  constructor(names, from, to, texts, { filter, isRecent, withErrors }) {
    this.names = names;
    this.from = from;
    this.to = to;
    this.table = "tasks";
    this.failuresTable = isRecent ? "recent_failures" : "task_failures";
    this.withErrors = withErrors;
    this.hasTerms = Boolean(filter || texts.length);

    this.recentFilter = isRecent ? ` AND COALESCE(finished_at, NOW()) >= NOW() - INTERVAL ${recentHours} HOUR` : "";
    this.bounds = `namespace IN (${placeholders(names)}) AND deliver_at >= ? AND deliver_at < ?`;
    this.boundParams = [...names, toSqlTimestamp(from), toSqlTimestamp(to)];

    // The terms read the attributes above.
    const [condition, conditionParams] = allOf(...texts.map((text) => searchCondition(this, text)));
    this.condition = condition;
    this.conditionParams = conditionParams;

    const termFilter = texts.length ? ` AND ${condition}` : "";
    this.where = `${this.bounds}${this.recentFilter}${filter}${termFilter}`;
    this.params = [...this.boundParams, ...conditionParams];
  }
}

// Replace each name that ends in `*` with the `known` namespaces that have its prefix, and remove duplicates.
function expandPrefixes(requested, known) {
  const knownNames = known.map(({ name }) => name);
  const names = requested.flatMap((name) => {
    if (!name.endsWith("*")) return [name];
    const prefix = name.slice(0, -1);
    return knownNames.filter((knownName) => knownName.startsWith(prefix));
  });
  return [...new Set(names)];
}

// Plan a search as one query per batch of namespaces, largest first. On a large cluster, a search by state alone reads
// only the tasks closest to now, unless `all` is set. A search for text, or with the parameter `anytime`, covers all
// time by default. Without a time range, the parameter `recent` selects the tasks that the SQL view `recent_failures`
// covers. With the parameter `errors`, plain text also matches a part of the last error.
export async function planSearch(query, { all: isExhaustive = false } = {}) {
  const now = Date.now();
  const texts = query.getAll("q").filter((text) => text.trim());
  const filter = query.get("state") === "overdue" && !query.get("ns") ? NOT_PAUSED : "";

  const isRecent = query.has("recent") && !query.get("from") && !query.get("to");
  const coversAllTime = texts.length > 0 || query.has("recent") || query.has("anytime");
  const defaultFrom = coversAllTime ? EARLIEST : now - 4 * HOUR_MS;
  const defaultTo = coversAllTime ? LATEST : now + HOUR_MS;
  const from = parseTimeInput(query.get("from"), now) ?? defaultFrom;
  const to = parseTimeInput(query.get("to"), now) ?? defaultTo;

  const requested = query.get("ns") ? decodeList(query.get("ns")) : ["*"];
  const hasPrefix = requested.some((name) => name.endsWith("*"));
  const known = hasPrefix ? await fetchNamespaces() : [];
  const names = expandPrefixes(requested, known);

  const parts = [];
  const options = { filter, isRecent, withErrors: query.has("errors") };
  for (let index = 0; index < names.length; index += MAX_NAMESPACES_PER_QUERY) {
    const batch = names.slice(index, index + MAX_NAMESPACES_PER_QUERY);
    parts.push(new Search(batch, from, to, texts, options));
  }

  const view = STATE_VIEWS[query.get("state")];
  const isByStateAlone = view && !query.get("ns") && !coversAllTime;
  if (isByStateAlone && !isExhaustive && isLargeCluster(known)) {
    const where = `deliver_at >= ? AND deliver_at < ?${filter}`;
    const table = `(SELECT * FROM ${view} LIMIT 2000) AS nearest`;
    const params = [toSqlTimestamp(from), toSqlTimestamp(to)];
    return { from, to, names, parts: [{ from, to, names, table, where, params }] };
  }
  return { from, to, names, parts };
}

// Return a query and its parameters for the tasks that were due before `from`, but have failed since then. Sleeps,
// backlogs and redrives cause such failures. The views find them without a scan of all older tasks.
export function selectOldFailedTasks(columns, names, from) {
  const where = `namespace IN (${placeholders(names)}) AND deliver_at < ? AND last_attempt_at >= ? AND last_error <> ''`;
  const params = [...names, toSqlTimestamp(from), toSqlTimestamp(from)];
  return [
    `SELECT ${columns} FROM failing WHERE ${where} UNION ALL SELECT ${columns} FROM dead WHERE ${where}`,
    [...params, ...params],
  ];
}

// Return at most `limit` tasks from `parts`, each ordered by due time. `columns` must include deliver_at and id.
// `filter` is an additional condition, and `values` are its parameters.
export async function fetchTasks(parts, columns, limit, filter, values = []) {
  const results = [];
  for (const { table, where, params } of parts) {
    // The due time and ID of the last task that was read from this part.
    let cursor = [];
    while (results.length < limit) {
      const cursorFilter = cursor.length ? " AND (deliver_at, id) > (?, ?)" : "";
      const [page, isTruncated] = await queryPage(
        `SELECT ${columns} FROM ${table} WHERE ${where}${filter}${cursorFilter} ORDER BY deliver_at, id LIMIT ${PAGE_SIZE}`,
        [...params, ...values, ...cursor],
        { max_rows: PAGE_SIZE, timeout_ms: LONG_TIMEOUT_MS },
      );
      results.push(...page);

      if (!isTruncated && page.length !== PAGE_SIZE) break;
      const last = page.at(-1);
      cursor = [last.deliver_at, last.id];
    }
  }
  return results.slice(0, limit);
}

// Return the namespace and ID of the task with this ID, or null. The archive is searched only if the task is not live.
export async function findTaskById(id) {
  const names = (await fetchNamespaces()).map(({ name }) => name);
  const requested = id.trim().toUpperCase();
  const findIn = async (table, options) => {
    for (let index = 0; index < names.length; index += MAX_NAMESPACES_PER_QUERY) {
      const part = names.slice(index, index + MAX_NAMESPACES_PER_QUERY);
      const [task] = await queryRows(
        `SELECT namespace, id FROM ${table} WHERE namespace IN (${placeholders(part)}) AND id = ? LIMIT 1`,
        [...part, requested],
        options,
      );
      if (task) return task;
    }
    return null;
  };

  const liveTask = await findIn("tasks");
  if (liveTask) return liveTask;
  if (!(await hasArchive())) return null;
  return findIn("archived_tasks", ARCHIVE_QUERY_OPTIONS);
}
