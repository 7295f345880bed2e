// Search terms. Each has one reading, which the page states in words. Accents count in every form.

import { literal } from "./api.js";

// An ID is 26 digits of Crockford's base 32, such as 400SHRWTA0TWT00000000S0000.
const ID = /^[0-9A-HJKMNP-TV-Z]{26}$/i;
// The end of an ID as lists display it, such as …00S0000.
export const ID_END = /^…([0-9A-HJKMNP-TV-Z]{6,26})$/i;
// Quoted text, such as "say ""hi""".
const QUOTED = String.raw`"(?:[^"]|"")*"`;
const IS_QUOTED = new RegExp(`^${QUOTED}$`);
// A key and its value. The value starts with neither a space nor a slash, so https://example.com has no key.
const KEY_AND_VALUE = new RegExp(String.raw`^([^\s":@/]+|${QUOTED}):([^\s/].*)$`, "s");
const NAME_COLUMNS = ["task_name", "request_id", "group_name", "limit_key", "unique_key", "batch", "after_batch"];

export const isId = (text) => ID.test(text.trim());
export const escapeLike = (text) => text.replace(/[\\%_]/g, "\\$&");
export const quote = (text) => `"${text.replaceAll('"', '""')}"`;
const unquote = (text) => (IS_QUOTED.test(text) ? text.slice(1, -1).replaceAll('""', '"') : text);
// Unlike LOWER in SQL, `toLowerCase` has special rules for İ and for a final Σ.
const foldCase = (text) => text.replaceAll("İ", "i").toLowerCase().replaceAll("ς", "σ");
export const exactly = (text) => `${literal(text)} COLLATE utf8mb4_0900_bin`;

// Build the term for exactly this value of a metadata key. A quoted key never refers to a column.
export function metadataTerm(key, value) {
  const isPlainKey = /^[^\s":@/]+$/.test(key) && !["task", "error", "owner", "fingerprint"].includes(key);
  return `${isPlainKey ? key : quote(key)}:${quote(value)}`;
}

// A quoted value is compared exactly. Any other ignores letter case, and can have a wildcard at either end.
function parseValue(input) {
  const isExact = IS_QUOTED.test(input);
  const [, before, inner, after] = /^(\*?)(.*?)(\*?)$/s.exec(input) ?? [];
  const text = unquote(inner);

  let verb = isExact ? "is exactly" : "is";
  if (before && after) verb = "contains";
  else if (before) verb = "ends with";
  else if (after) verb = "starts with";

  const pattern = `${before && "%"}${escapeLike(text)}${after && "%"}`;
  return { text, before, after, isExact, isPartial: Boolean(before || after), pattern, words: `${verb} “${text}”` };
}

function compare(column, { text, isExact, isPartial, pattern }) {
  if (isExact) return `${column} = ${exactly(text)}`;
  if (isPartial) return `LOWER(${column}) LIKE LOWER(${literal(pattern)}) COLLATE utf8mb4_0900_bin`;

  // The search index answers the first comparison, which ignores accents too. The second rejects those matches.
  const candidate = `${column} = ${literal(text)} COLLATE utf8mb4_0900_ai_ci`;
  return `(${candidate} AND LOWER(${column}) = LOWER(${literal(text)}) COLLATE utf8mb4_0900_bin)`;
}

// Return a term's `matched` and `listMatches` for the values in `keywords` and `columns` that satisfy `matches`. The
// column `keywords` is in lowercase, so the stored spellings come from its sources.
function storedSpellings(columns, matches) {
  const matched = `JSON_ARRAY(${["metadata->'$.*'", "argument_values", ...columns].join(", ")})`;
  const isMatch = (stored) => stored !== null && matches(stored);
  return { matched, listMatches: (candidates) => JSON.parse(candidates).flat().filter(isMatch) };
}

// Match a part of an argument or a metadata value. The column `keywords` has both, in lowercase.
function matchPart({ text, before, after, pattern, words }) {
  // LIKE on the array's text is fast, but can also match its punctuation or an escape sequence. JSON_SEARCH decides.
  const fragment = `${before ? "" : '"'}${JSON.stringify(text).slice(1, -1)}${after ? "" : '"'}`;
  const candidate = `keywords LIKE LOWER(${literal(`%${escapeLike(fragment)}%`)})`;
  const where = `IF(${candidate}, JSON_SEARCH(keywords, 'one', LOWER(${literal(pattern)})) IS NOT NULL, FALSE)`;

  const lower = foldCase(text);
  const matches = (stored) =>
    before && after ? foldCase(stored).includes(lower) : foldCase(stored)[after ? "startsWith" : "endsWith"](lower);
  return { words: `an argument or a metadata value ${words}`, where, ...storedSpellings([], matches) };
}

// The search index must support every alternative here, or the server would read all tasks.
function matchWhole(value) {
  const text = literal(value.text);
  let inValues = `LOWER(${text}) MEMBER OF (keywords)`;
  if (value.isExact) inValues += ` AND (${text} MEMBER OF (metadata->'$.*') OR ${text} MEMBER OF (argument_values))`;

  const alternatives = [inValues, ...NAME_COLUMNS.map((column) => compare(column, value))];
  const where = `(${alternatives.join("\n    OR ")})`;

  const normalize = value.isExact ? String : foldCase;
  const wanted = normalize(value.text);
  const matches = (stored) => normalize(stored) === wanted;
  return { words: `a value ${value.words}`, where, ...storedSpellings(NAME_COLUMNS, matches) };
}

/**
 * Read a term. `where` is its condition, and `matched` the SQL expression for the value that it has matched, which
 * `listMatches` may have to split. `bounds` is the condition on the namespace and the due time.
 * @returns {{words: string, where: string, matched: string, listMatches?: (text: string) => string[]}}
 */
export function readTerm(input, bounds) {
  const { key, value } = splitTerm(input);
  const idEnd = ID_END.exec(input)?.[1].toUpperCase();
  const onColumn = (name, column, words = value.words, where = compare(column, value)) => ({
    words: `${name} ${words}`,
    where,
    matched: column,
  });

  if (idEnd)
    return onColumn("the ID", "id", `ends with ${idEnd}`, isId(idEnd) ? `id = '${idEnd}'` : `id LIKE '%${idEnd}'`);
  if (key === undefined) return value.isPartial ? matchPart(value) : matchWhole(value);
  if (key === "task") return onColumn("the task name", "task_name");
  if (key === "owner") return onColumn("the worker", "lease_owner");

  if (key === "error") {
    // LIKE may ignore accents too, but lets the server skip the tasks that have never failed.
    const candidate = `last_error LIKE ${literal(`%${escapeLike(value.text)}%`)}`;
    const where = `${candidate} AND LOCATE(LOWER(${literal(value.text)}), LOWER(last_error) COLLATE utf8mb4_0900_bin) > 0`;
    return onColumn("the last error", "last_error", `contains “${value.text}”`, where);
  }

  if (key === "fingerprint") {
    // `task_failures` has the earlier failures too, but no archived tasks.
    const cause = literal(value.text);
    const where = `(error_fingerprint = ${cause} OR id IN (SELECT task_id FROM task_failures WHERE ${bounds} AND fingerprint = ${cause}))`;
    return onColumn("a failure", "last_error", `has the cause ${value.text}`, where);
  }

  const name = unquote(key);
  return onColumn(`the metadata ${name}`, `metadata->>${literal(`$.${JSON.stringify(name)}`)}`);
}

// Return a term's key as it was typed, which is undefined for plain text, and its value.
export function splitTerm(input) {
  const [, key, rest = input] = KEY_AND_VALUE.exec(input) ?? [];
  return { key, value: parseValue(rest) };
}
