// Parses and formats timestamps, durations and numbers. Times are displayed in UTC or the user's time zone.

let local = localStorage.getItem("z4-zone") === "local";
export const isLocal = () => local;
export const setLocal = (requested) => {
  local = requested;
  localStorage.setItem("z4-zone", requested ? "local" : "utc");
};
export const zoneName = () => (local ? Intl.DateTimeFormat().resolvedOptions().timeZone : "UTC");

// Parse a SQL ("2026-01-02 03:04:05", UTC) or RFC 3339 timestamp into milliseconds since the epoch.
// A missing timestamp is 0.
export const parseTimestamp = (text) =>
  text ? Date.parse(text.includes("T") ? text : `${text.replace(" ", "T")}Z`) : 0;
export const toSqlTimestamp = (ms) => new Date(ms).toISOString().replace("T", " ").replace("Z", "");
const toZonedIso = (ms, useLocal = local) =>
  new Date(ms - (useLocal ? new Date(ms).getTimezoneOffset() * 60_000 : 0)).toISOString();
export const formatDateTime = (ms) => toZonedIso(ms).slice(0, 19).replace("T", " ");
const isToday = (ms) => toZonedIso(ms).slice(0, 10) === toZonedIso(Date.now()).slice(0, 10);
// Format a timestamp, omitting the date if it is today.
export const formatTime = (ms) => (isToday(ms) ? toZonedIso(ms).slice(11, 19) : formatDateTime(ms));
// Format a range of timestamps, omitting the dates only if both are today.
export const formatTimeRange = (from_ms, to_ms) => {
  const format = isToday(from_ms) && isToday(to_ms) ? formatTime : formatDateTime;
  return `${format(from_ms)} to ${format(to_ms)}`;
};
export const formatHour = (ms) => toZonedIso(ms).slice(11, 16);
// Format a date, omitting the year if it is the current one.
export const formatDay = (ms) => toZonedIso(ms).slice(0, 10).replace(toZonedIso(Date.now()).slice(0, 5), "");
export const formatUtcAndLocal = (ms) =>
  `${toZonedIso(ms, false).slice(0, 19)}Z, ${toZonedIso(ms, true).slice(0, 19).replace("T", " ")} local time`;

// Durations use at most two units, to match `format_duration` in times.py.
/** @type {[number, string][]} */
const DURATION_UNITS = [
  [31_536_000, "y"],
  [86_400, "d"],
  [3600, "h"],
  [60, "min"],
  [1, "s"],
];
export const formatDuration = (ms) => {
  const s = Math.abs(ms) / 1000;
  if (s < 0.9995) return `${Math.round(s * 1000)} ms`;
  if (s < 59.95) return `${s.toFixed(1).replace(/\.0$/, "")} s`;
  for (const [at, [size, unit]] of DURATION_UNITS.slice(0, -1).entries()) {
    const [sizeBelow, unitBelow] = DURATION_UNITS[at + 1],
      step = s < 9.95 * size ? sizeBelow : size,
      whole = Math.round(s / step) * step,
      n = Math.floor(whole / size),
      below = Math.floor((whole % size) / sizeBelow);
    if (n) return `${n} ${unit}${below && n < 10 ? ` ${below} ${unitBelow}` : ""}`;
  }
  return `${Math.round(s)} s`;
};
export const formatRelative = (ms, now = Date.now()) => {
  const size = Math.abs(ms - now),
    length = formatDuration(size < 10_000 ? size : Math.round(size / 1000) * 1000);
  return size < 1000 ? "now" : ms > now ? `in ${length}` : `${length} ago`;
};

// Time input is relative ("-4h", "+1h") or absolute. The zone defaults to the displayed one, and the date to today.
const UNIT_MS = { s: 1e3, m: 6e4, h: 36e5, d: 864e5 };
const RELATIVE = /^\s*([+-]?)(\d{1,5})([smhd])\s*$/;
const ABSOLUTE = /^\s*(\d{4}-\d\d-\d\d)?[T ]*(\d?\d:\d\d(?::\d\d(?:\.\d+)?)?)?\s*(Z|[+-]\d\d:?\d\d)?\s*$/i;
// `Date` rolls invalid dates such as February 30 over into the next month, so check that the date round-trips.
const isValidDate = (text) => new Date(Date.parse(`${text}T00:00Z`) || 0).toISOString().startsWith(text);
export const parseTimeInput = (text, now = Date.now()) => {
  const relative = RELATIVE.exec(text ?? "");
  if (relative) return now + (relative[1] === "-" ? -1 : 1) * Number(relative[2]) * UNIT_MS[relative[3]];
  const [, day_, time, zone_ = local ? "" : "Z"] = ABSOLUTE.exec(text ?? "") ?? [];
  if (!(day_ || time) || (day_ && !isValidDate(day_))) return null;
  const at = Date.parse(
    `${day_ ?? formatDateTime(now).slice(0, 10)}T${(time ?? "00:00").replace(/^\d:/, "0$&")}${zone_}`,
  );
  return Number.isNaN(at) ? null : at;
};
// Convert a time bound to its form in URLs, and to its form in input fields.
export const toUrlBound = (text) => {
  const at = parseTimeInput(text);
  return RELATIVE.test(text) || at === null ? text.trim() : new Date(at).toISOString().replace(".000Z", "Z");
};
export const toInputBound = (text) =>
  RELATIVE.test(text) || parseTimeInput(text) === null
    ? text
    : formatDateTime(parseTimeInput(text)).replace(/:00$/, "");
// Rewrite the timestamps and relative times in a server message for the user's time zone and clock.
export const localizeTimestamps = (text, now = Date.now()) =>
  text.replace(
    /(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?Z)( \((?:now|in \d[^()]*|\d[^()]* ago)\))?/g,
    (_, at, relative) => `${formatTime(Date.parse(at))}${relative ? ` (${formatRelative(Date.parse(at), now)})` : ""}`,
  );
export const formatCount = (n) => Number(n).toLocaleString("en-US");
// A rate that is not 0 is never rounded to 0%.
export const formatPercent = (rate) =>
  rate > 0 && rate < 0.001
    ? "<0.1%"
    : Number(rate).toLocaleString("en-US", { style: "percent", maximumFractionDigits: 1 });
export const plural = (n, one, many = `${one}s`) => `${formatCount(n)} ${Number(n) === 1 ? one : many}`;
