// Translates search input and URL parameters into SQL on `tasks`. Each query is bounded by namespace and time range.

import { fromQuery } from "./links.js";
import { places, rows, rowsAndMore } from "./peer.js";
import { bound, forSql } from "./times.js";

export const STATES = ["scheduled", "failing", "leased", "done", "dead", "expired", "canceled"];
const NAMES_MAX = 200,
  READ_AT_ONCE = 10_000,
  SPLIT_MAX = 5;
const ID = /^[0-9A-HJKMNP-TV-Z]{26}$/i;
export const escaped = (text) => text.replace(/[\\%_]/g, "\\$&");

export const isId = (text) => ID.test(text.trim());

// A search consists of terms that must all match. A term is `key:value`, `key:prefix*`, `error:text`, or plain text,
// which matches any metadata value, part of an error or the end of an ID. A term can contain spaces and quotes, and
// ends where the next `key:value` starts. In plain text, a number after a colon is a port. A quoted term ends at its
// closing quote, and quotes inside it are doubled.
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
const quoted = (text) => `"${text.replaceAll('"', '""')}"`;
const unquoted = (text) => (/^".*"$/s.test(text) ? text.slice(1, -1).replaceAll('""', '"') : text);

const terms = (text) =>
  [...text.matchAll(TERM)].map(([, before, exact, key = before, value, plain]) => ({
    key: key && unquoted(key.slice(0, -1)),
    text: exact ? unquoted(exact) : (value ?? plain).trim(),
    isQuoted: Boolean(exact),
  }));
// Build a term that matches exactly `text`, optionally only as the value of `key`.
export const exactly = (text, key) =>
  `${key === undefined ? "" : `${key && !/[\s":@/]/.test(key) ? key : quoted(key)}:`}${quoted(text)}`;

// Unquoted terms are case-insensitive, because users type email addresses in any case.
const ANY_CASE = " COLLATE utf8mb4_0900_ai_ci";
// In an unquoted term, a leading or trailing `*` is a wildcard.
const like = (value) => {
  const [, before, text, after] = /^(\*?)(.*?)(\*?)$/s.exec(value);
  return { text, isPart: Boolean(before || after), pattern: `${before && "%"}${escaped(text)}${after && "%"}` };
};
const either = (...conditions) => [
  `(${conditions.map(([each]) => each).join(" OR ")})`,
  conditions.flatMap(([, values]) => values),
];
const both = (...conditions) => [
  `(${conditions.map(([each]) => each).join(" AND ")})`,
  conditions.flatMap(([, values]) => values),
];

function anywhere(given, isQuoted = false) {
  const { text, isPart } = isQuoted ? { text: given } : like(given),
    written = JSON.stringify(text),
    end = /^…?([0-9A-HJKMNP-TV-Z]{6,25})$/i.exec(text);
  return either(
    [`metadata LIKE ?${isQuoted ? "" : ANY_CASE}`, [`%${escaped(isPart ? written.slice(1, -1) : written)}%`]],
    ["last_error LIKE ?", [`%${escaped(text)}%`]],
    ["request_id = ?", [text]],
    ["group_name = ?", [text]],
    ["limit_key = ?", [text]],
    ["unique_key = ?", [text]],
    ["namespace = ?", [text]],
    ["lease_owner = ?", [text]],
    ...(end && /\d/.test(text) ? [["id LIKE ?", [`%${end[1].toUpperCase()}`]]] : []),
  );
}

function condition({ key, text: value, isQuoted }) {
  if (key === undefined) return anywhere(value, isQuoted);
  if (key === "error") return ["last_error LIKE ?", [`%${escaped(value)}%`]];
  if (key === "owner") return ["lease_owner = ?", [value]];
  const path = `metadata->>'$.${JSON.stringify(key).replace(/\\/g, "\\\\").replace(/'/g, "''")}'`;
  const is = (wanted) => {
    const { isPart, pattern } = like(wanted);
    return isPart ? [`${path} LIKE ?${ANY_CASE}`, [pattern]] : [`${path} = ?${ANY_CASE}`, [wanted]];
  };
  const words = value.split(/(?<=\S)\s+(?=\S)/);
  if (isQuoted) return [`${path} = ?`, [value]];
  if (words.length === 1 && !/^\d/.test(value)) return is(value);
  // The term is ambiguous: "localhost:587 refused" is part of an error, whereas "city:New York ana@example.com" is a
  // metadata value followed by plain text. Match any of these readings.
  const parts = words.slice(1, SPLIT_MAX).map((_, at) => [words.slice(0, at + 1), words.slice(at + 1)]);
  return either(
    is(value),
    anywhere(`${key}:${value}`),
    ...parts.map(([first, rest]) => both(is(first.join(" ")), anywhere(rest.join(" ")))),
  );
}

// Pasted text can look like search syntax, so also search for it literally.
function fitting(typed) {
  const text = typed.trim(),
    read = terms(text),
    fits = both(...read.map(condition));
  return read.length === 1 && read[0].key === undefined && read[0].text === text ? fits : either(fits, anywhere(text));
}

const OF_STATE = {
  scheduled: "state = 'scheduled' AND attempts = 0",
  failing: "state = 'scheduled' AND attempts > 0",
  overdue: "state = 'scheduled' AND next_attempt_at < NOW() - INTERVAL 1 SECOND",
};
export const ofState = (name) =>
  !name ? "" : ` AND ${OF_STATE[name] ?? (STATES.includes(name) ? `state = '${name}'` : "TRUE")}`;

// Substitute the parameters into a query, so that the user can run it in another client.
export const spelled = (query, params) => {
  let at = 0;
  return query.replace(/'(?:[^'\\]|\\.)*'|\?/gs, (found) => {
    if (found !== "?") return found;
    const value = params[at++];
    return typeof value === "number" ? String(value) : `'${String(value).replace(/\\/g, "\\\\").replace(/'/g, "''")}'`;
  });
};

// Return all namespaces, largest first.
export async function namespaces() {
  const found = [];
  for (let after = ""; after !== null;) {
    const [page, more] = await rowsAndMore(
      `SELECT name, tasks_scheduled + tasks_leased + tasks_dead AS size, tasks_done FROM namespaces WHERE name > ? ORDER BY name LIMIT ${READ_AT_ONCE}`,
      [after],
      { max_rows: READ_AT_ONCE, max_age_ms: 4000, timeout_ms: 10_000 },
    );
    found.push(...page);
    after = more || page.length === READ_AT_ONCE ? page.at(-1).name : null;
  }
  return found.sort((one, other) => Number(other.size) - Number(one.size));
}

// The SQL view for each state. A view contains the 2,000 tasks closest to now, across all namespaces.
const NEAREST = {
  scheduled: "due_next",
  overdue: "due_next",
  failing: "failing",
  leased: "running",
  done: "finished_last",
  dead: "dead",
  expired: "finished_last",
  canceled: "finished_last",
};
const MANY_NAMES = 50,
  MANY_TASKS = 500_000;
const areMany = (all) =>
  all.length > MANY_NAMES ||
  all.reduce((n, { size, tasks_done: done }) => n + Number(size) + Number(done), 0) > MANY_TASKS;

// Tasks in paused namespaces do not count as overdue, which matches the overview.
const NOT_PAUSED =
  " AND namespace NOT IN (SELECT name FROM namespaces WHERE paused AND (paused_until IS NULL OR paused_until > NOW(6)))";

export class Search {
  constructor(names, from, to, texts, further) {
    Object.assign(this, { names, from, to, table: "tasks" });
    const found = texts.map(fitting);
    this.where = `namespace IN (${places(names)}) AND deliver_at >= ? AND deliver_at < ?${further}${found.map(([each]) => ` AND ${each}`).join("")}`;
    this.params = [...names, forSql(from), forSql(to), ...found.flatMap(([, values]) => values)];
  }
}

// Plan a search as one query per batch of namespaces, largest first. On a large cluster, a search by state alone reads
// only the tasks closest to now, unless `all` is set.
export async function searches(query, { all: isWhole = false } = {}) {
  const now = Date.now(),
    texts = query.getAll("q").filter((text) => text.trim()),
    wide = texts.length && !query.get("ns"),
    further = query.get("state") === "overdue" && !query.get("ns") ? NOT_PAUSED : "";
  const from = bound(query.get("from"), now) ?? now - (wide ? 7 * 864e5 : 4 * 36e5);
  const to = bound(query.get("to"), now) ?? now + (wide ? 7 * 864e5 : 36e5);
  const wanted = query.get("ns") ? fromQuery(query.get("ns")) : ["*"],
    known = wanted.some((name) => name.endsWith("*")) ? await namespaces() : [],
    all = known.map(({ name }) => name);
  const named = [
    ...new Set(
      wanted.flatMap((name) => (name.endsWith("*") ? all.filter((each) => each.startsWith(name.slice(0, -1))) : name)),
    ),
  ];
  const parts = [];
  for (let at = 0; at < named.length; at += NAMES_MAX)
    parts.push(new Search(named.slice(at, at + NAMES_MAX), from, to, texts, further));
  const table = NEAREST[query.get("state")];
  if (table && !isWhole && !query.get("ns") && !texts.length && areMany(known)) {
    const where = `deliver_at >= ? AND deliver_at < ?${further}`;
    return {
      from,
      to,
      names: named,
      parts: [{ from, to, names: named, table, where, params: [forSql(from), forSql(to)] }],
    };
  }
  return { from, to, names: named, parts };
}

// Return at most `limit` tasks from `parts`, each ordered by due time. `columns` must include deliver_at and id.
// `filter` is an additional condition.
export async function tasksOf(parts, columns, most, [further, values = []]) {
  const found = [];
  for (const { where, params } of parts)
    for (let after = []; after && found.length < most;) {
      const [page, more] = await rowsAndMore(
        `SELECT ${columns} FROM tasks WHERE ${where}${further}${after.length ? " AND (deliver_at, id) > (?, ?)" : ""} ORDER BY deliver_at, id LIMIT ${READ_AT_ONCE}`,
        [...params, ...values, ...after],
        { max_rows: READ_AT_ONCE, timeout_ms: 30_000 },
      );
      found.push(...page);
      after = (more || page.length === READ_AT_ONCE) && [page.at(-1).deliver_at, page.at(-1).id];
    }
  return found.slice(0, most);
}

export async function taskOfId(id) {
  const names = (await namespaces()).map(({ name }) => name),
    wanted = id.trim().toUpperCase();
  for (let at = 0; at < names.length; at += NAMES_MAX) {
    const part = names.slice(at, at + NAMES_MAX);
    const [found] = await rows(`SELECT namespace, id FROM tasks WHERE namespace IN (${places(part)}) AND id = ?`, [
      ...part,
      wanted,
    ]);
    if (found) return found;
  }
  return null;
}
