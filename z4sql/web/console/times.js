// Parses and formats timestamps, durations and numbers. Times are displayed in UTC or the user's time zone.

let local = localStorage.getItem("z4-zone") === "local";
export const isLocal = () => local;
export const setLocal = (wanted) => {
  local = wanted;
  localStorage.setItem("z4-zone", wanted ? "local" : "utc");
};
export const zone = () => (local ? Intl.DateTimeFormat().resolvedOptions().timeZone : "UTC");

// Parse a SQL ("2026-01-02 03:04:05", UTC) or RFC 3339 timestamp into milliseconds since the epoch.
export const read = (text) => (text ? Date.parse(text.includes("T") ? text : `${text.replace(" ", "T")}Z`) : null);
export const forSql = (ms) => new Date(ms).toISOString().replace("T", " ").replace("Z", "");
const inZone = (ms, own = local) => new Date(ms - (own ? new Date(ms).getTimezoneOffset() * 60_000 : 0)).toISOString();
export const full = (ms) => inZone(ms).slice(0, 19).replace("T", " ");
// Format a timestamp, omitting the date if it is today.
export const clock = (ms) =>
  inZone(ms).slice(0, 10) === inZone(Date.now()).slice(0, 10) ? inZone(ms).slice(11, 19) : full(ms);
export const hour = (ms) => inZone(ms).slice(11, 16);
export const day = (ms) => inZone(ms).slice(5, 10);
export const both = (ms) =>
  `${inZone(ms, false).slice(0, 19)}Z, ${inZone(ms, true).slice(0, 19).replace("T", " ")} local time`;

// Durations use at most two units, to match `format_duration` in times.py.
const STEPS = [
  [31_536_000, "y"],
  [86_400, "d"],
  [3600, "h"],
  [60, "min"],
  [1, "s"],
];
export const span = (ms) => {
  const s = Math.abs(ms) / 1000;
  if (s < 0.9995) return `${Math.round(s * 1000)} ms`;
  if (s < 59.95) return `${s.toFixed(1).replace(/\.0$/, "")} s`;
  for (const [at, [size, unit]] of STEPS.slice(0, -1).entries()) {
    const [sizeBelow, unitBelow] = STEPS[at + 1],
      step = s < 9.95 * size ? sizeBelow : size,
      whole = Math.round(s / step) * step,
      n = Math.floor(whole / size),
      below = Math.floor((whole % size) / sizeBelow);
    if (n) return `${n} ${unit}${below && n < 10 ? ` ${below} ${unitBelow}` : ""}`;
  }
  return `${Math.round(s)} s`;
};
export const away = (ms, now = Date.now()) => {
  const size = Math.abs(ms - now),
    length = span(size < 10_000 ? size : Math.round(size / 1000) * 1000);
  return size < 1000 ? "now" : ms > now ? `in ${length}` : `${length} ago`;
};

// Time input is relative ("-4h", "+1h") or absolute. The zone defaults to the displayed one, and the date to today.
const UNITS = { s: 1e3, m: 6e4, h: 36e5, d: 864e5 };
const RELATIVE = /^\s*([+-]?)(\d{1,5})([smhd])\s*$/;
const INSTANT = /^\s*(\d{4}-\d\d-\d\d)?[T ]*(\d?\d:\d\d(?::\d\d(?:\.\d+)?)?)?\s*(Z|[+-]\d\d:?\d\d)?\s*$/i;
// `Date` rolls invalid dates such as February 30 over into the next month, so check that the date round-trips.
const isDay = (text) => new Date(Date.parse(`${text}T00:00Z`) || 0).toISOString().startsWith(text);
export const bound = (text, now = Date.now()) => {
  const relative = RELATIVE.exec(text ?? "");
  if (relative) return now + (relative[1] === "-" ? -1 : 1) * relative[2] * UNITS[relative[3]];
  const [, day_, time, zone_ = local ? "" : "Z"] = INSTANT.exec(text ?? "") ?? [];
  if (!(day_ || time) || (day_ && !isDay(day_))) return null;
  const at = Date.parse(`${day_ ?? full(now).slice(0, 10)}T${(time ?? "00:00").replace(/^\d:/, "0$&")}${zone_}`);
  return Number.isNaN(at) ? null : at;
};
// Convert a time bound to its form in URLs, and to its form in input fields.
export const kept = (text) =>
  RELATIVE.test(text) ? text.trim() : new Date(bound(text)).toISOString().replace(".000Z", "Z");
export const written = (text) =>
  RELATIVE.test(text) || bound(text) === null ? text : full(bound(text)).replace(/:00$/, "");
// Rewrite the timestamps and relative times in a server message for the user's time zone and clock.
export const told = (text, now = Date.now()) =>
  text.replace(
    /(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?Z)( \([^()]*\))?/g,
    (_, at, far) => `${clock(Date.parse(at))}${far ? ` (${away(Date.parse(at), now)})` : ""}`,
  );
export const count = (n) => Number(n).toLocaleString("en-US");
export const plural = (n, one, many = `${one}s`) => `${count(n)} ${Number(n) === 1 ? one : many}`;
