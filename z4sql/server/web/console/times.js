// Parses and formats timestamps, durations and numbers. Times are displayed in UTC or the user's time zone.

export const SECOND_MS = 1000;
export const MINUTE_MS = 60 * SECOND_MS;
export const HOUR_MS = 60 * MINUTE_MS;
export const DAY_MS = 24 * HOUR_MS;

let local = localStorage.getItem("z4-zone") === "local";
export const isLocal = () => local;

export const setLocal = (requested) => {
  local = requested;
  localStorage.setItem("z4-zone", requested ? "local" : "utc");
};

export const zoneName = () => (local ? Intl.DateTimeFormat().resolvedOptions().timeZone : "UTC");

// Parse a SQL ("2026-01-02 03:04:05", UTC) or RFC 3339 timestamp into milliseconds since the epoch.
// A missing timestamp is 0.
export function parseTimestamp(text) {
  if (!text) return 0;
  const iso = text.includes("T") ? text : `${text.replace(" ", "T")}Z`;
  return Date.parse(iso);
}

export const toSqlTimestamp = (ms) => new Date(ms).toISOString().replace("T", " ").replace("Z", "");

// Return the wall-clock time in the form 2026-01-02T03:04:05.000Z. It ends in Z even if it is a local time.
function toZonedIso(ms, useLocal = local) {
  const offset_ms = useLocal ? new Date(ms).getTimezoneOffset() * MINUTE_MS : 0;
  return new Date(ms - offset_ms).toISOString();
}

export const formatDateTime = (ms) => toZonedIso(ms).slice(0, 19).replace("T", " ");
export const formatZoned = (ms) => `${formatDateTime(ms)} ${zoneName()}`;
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
export function formatDay(ms) {
  const day = toZonedIso(ms).slice(0, 10);
  const currentYearPrefix = toZonedIso(Date.now()).slice(0, 5);
  return day.replace(currentYearPrefix, "");
}

export function formatUtcAndLocal(ms) {
  const utcTime = toZonedIso(ms, false).slice(0, 19);
  const localTime = toZonedIso(ms, true).slice(0, 19).replace("T", " ");
  return `${utcTime}Z, ${localTime} local time`;
}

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
  // Each limit is the point at which rounding would reach the next unit.
  const seconds = Math.abs(ms) / 1000;
  if (seconds < 0.9995) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 59.95) return `${seconds.toFixed(1).replace(/\.0$/, "")} s`;

  // Use the largest unit that fits. The next smaller unit follows only a single digit: "9 h 30 min", but "12 h".
  for (const [index, [unit_s, unit]] of DURATION_UNITS.slice(0, -1).entries()) {
    const [smallerUnit_s, smallerUnit] = DURATION_UNITS[index + 1];
    const precision_s = seconds < 9.95 * unit_s ? smallerUnit_s : unit_s;
    const rounded_s = Math.round(seconds / precision_s) * precision_s;
    const count = Math.floor(rounded_s / unit_s);
    if (!count) continue;

    const smallerCount = Math.floor((rounded_s % unit_s) / smallerUnit_s);
    if (smallerCount && count < 10) return `${count} ${unit} ${smallerCount} ${smallerUnit}`;
    return `${count} ${unit}`;
  }
  return `${Math.round(seconds)} s`;
};

// Format a configured duration without rounding it, as in "10 d 12 h".
export function formatExactDuration(ms) {
  const parts = [];
  let rest_ms = ms;
  for (const [unit_s, unit] of DURATION_UNITS.slice(1)) {
    if (rest_ms >= unit_s * 1000) parts.push(`${Math.floor(rest_ms / (unit_s * 1000))} ${unit}`);
    rest_ms %= unit_s * 1000;
  }
  if (rest_ms || !ms) parts.push(`${rest_ms} ms`);
  return parts.join(" ");
}

const DURATION_PART = /(\d+(?:\.\d+)?)\s*(ms|min|[smhd])\s*/gy;

// Parse a duration such as "7d" or the output of `formatExactDuration`. Return null unless each number has a unit.
export function parseDuration(text) {
  const parts = [...text.matchAll(DURATION_PART)];
  if (!parts.length || parts.map(([part]) => part).join("") !== text) return text === "0" ? 0 : null;

  const unit_ms = { ...UNIT_MS, ms: 1, min: MINUTE_MS };
  return Math.round(parts.reduce((sum, [, count, unit]) => sum + Number(count) * unit_ms[unit], 0));
}

// Format a rate as "100 per minute" or "100 per 7 minutes", to match `format_rate` in times.py.
export function formatRate(perSecond) {
  for (let periods = 1; periods <= 100; periods += 1) {
    for (const [unit, unit_s] of Object.entries({ second: 1, minute: 60, hour: 3600, day: 86_400 })) {
      const exact = perSecond * unit_s * periods;
      const count = Math.round(exact);
      if (Math.abs(exact - count) > 1e-9 * exact) continue;

      const period = periods === 1 ? unit : `${periods} ${unit}s`;
      return `${count} per ${period === "7 days" ? "week" : period}`;
    }
  }
  return `${perSecond} per second`;
}

export const formatRelative = (ms, now = Date.now()) => {
  const distance_ms = Math.abs(ms - now);
  if (distance_ms < 1000) return "now";

  const rounded_ms = distance_ms < 10_000 ? distance_ms : Math.round(distance_ms / 1000) * 1000;
  const duration = formatDuration(rounded_ms);
  return ms > now ? `in ${duration}` : `${duration} ago`;
};

// Time input is relative ("-4h", "+1h") or absolute. The zone defaults to the displayed one, and the date to today.
const UNIT_MS = { s: SECOND_MS, m: MINUTE_MS, h: HOUR_MS, d: DAY_MS };
// The groups are the sign, the count and the unit: "-4h" has "-", "4" and "h".
const RELATIVE = /^\s*([+-]?)(\d{1,5})([smhd])\s*$/;
// The groups are the day, the time and the zone, each of which is optional: "2026-12-30T09:00:05.250+01:00" has
// "2026-12-30", "09:00:05.250" and "+01:00", whereas "9:15" has only a time.
const ABSOLUTE = /^\s*(\d{4}-\d\d-\d\d)?[T ]*(\d?\d:\d\d(?::\d\d(?:\.\d+)?)?)?\s*(Z|[+-]\d\d:?\d\d)?\s*$/i;

// `Date` rolls invalid dates such as February 30 over into the next month, so check that the date round-trips.
const isValidDate = (text) => new Date(Date.parse(`${text}T00:00Z`) || 0).toISOString().startsWith(text);

export const parseTimeInput = (text, now = Date.now()) => {
  const relative = RELATIVE.exec(text ?? "");
  if (relative) {
    const [, sign, count, unit] = relative;
    const offset_ms = Number(count) * UNIT_MS[unit];
    return sign === "-" ? now - offset_ms : now + offset_ms;
  }

  const [, typedDay, typedTime, typedZone] = ABSOLUTE.exec(text ?? "") ?? [];
  if (!typedDay && !typedTime) return null;
  if (typedDay && !isValidDate(typedDay)) return null;

  // `Date.parse` needs two digits for the hour, and reads a time without a zone as local time.
  const day = typedDay ?? formatDateTime(now).slice(0, 10);
  const time = (typedTime ?? "00:00").replace(/^\d:/, "0$&");
  const defaultZone = local ? "" : "Z";
  const at = Date.parse(`${day}T${time}${typedZone ?? defaultZone}`);
  if (Number.isNaN(at)) return null;
  if (typedZone || !local) return at;

  // When the clocks change, a local time can occur twice or never. Try the offsets of the days before and after.
  const wall_ms = Date.parse(`${day}T${time}Z`);
  const offsets_min = new Set([at - DAY_MS, at + DAY_MS].map((ms) => new Date(ms).getTimezoneOffset()));
  const readings = [...offsets_min].filter(
    (offset) => new Date(wall_ms + offset * MINUTE_MS).getTimezoneOffset() === offset,
  );
  return readings.length === 1 ? at : null;
};

export const describeInvalidTime = (text) =>
  `Invalid time ${text} (examples: -4h, +2h, ${formatDateTime(Date.now()).slice(0, 16)}). ` +
  "If a change of the clocks skips or repeats it, add an offset such as -05:00.";

// Convert a time bound to its form in URLs, and to its form in input fields.
export const toUrlBound = (text) => {
  const at = parseTimeInput(text);
  if (RELATIVE.test(text) || at === null) return text.trim();
  return new Date(at).toISOString().replace(".000Z", "Z");
};

export const toInputBound = (text) => {
  const at = parseTimeInput(text);
  if (RELATIVE.test(text) || at === null) return text;

  // The short form must denote the same time, which it does not in a repeated hour or with milliseconds.
  const short = formatDateTime(at).replace(/:00$/, "");
  return parseTimeInput(short) === at ? short : new Date(at).toISOString();
};

// A timestamp in a server message, and the relative time that may follow it: "2026-12-24T08:30:00Z (5 min ago)".
const SERVER_TIMESTAMP = /(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?Z)( \((?:now|in \d[^()]*|\d[^()]* ago)\))?/g;

// Rewrite the timestamps and relative times in a server message for the user's time zone and clock.
export const localizeTimestamps = (text, now = Date.now()) =>
  text.replace(SERVER_TIMESTAMP, (_, timestamp, relativeTime) => {
    const at = Date.parse(timestamp);
    return relativeTime ? `${formatTime(at)} (${formatRelative(at, now)})` : formatTime(at);
  });

export const formatCount = (n) => Number(n).toLocaleString("en-US");

// A rate that is not 0 is never rounded to 0%.
export const formatPercent = (rate) =>
  rate > 0 && rate < 0.001
    ? "<0.1%"
    : Number(rate).toLocaleString("en-US", { style: "percent", maximumFractionDigits: 1 });

export const plural = (n, one, many = `${one}s`) => `${formatCount(n)} ${Number(n) === 1 ? one : many}`;
