"""Parses and formats MySQL's dates and datetimes, and converts between time zones.

Literals that MySQL rejects raise error 1525 here too. MySQL manual: Date and Time Literals.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import lru_cache
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError, available_timezones

from z4sql.mysql.errors import InvalidTemporal

EPOCH: Final = datetime(1970, 1, 1)
MICROSECOND: Final = timedelta(microseconds=1)
DAY_US: Final = 86_400_000_000
FIRST_US: Final = (datetime(1, 1, 1) - EPOCH) // MICROSECOND
LAST_US: Final = (datetime(9999, 12, 31, 23, 59, 59, 999_999) - EPOCH) // MICROSECOND
UNIT_MONTHS: Final = {"MONTH": 1, "QUARTER": 3, "YEAR": 12}
UNIT_US: Final = {
    "MICROSECOND": 1,
    "SECOND": 1_000_000,
    "MINUTE": 60_000_000,
    "HOUR": 3_600_000_000,
    "DAY": DAY_US,
    "WEEK": 7 * DAY_US,
}
FIELDS: Final = ("YEAR", "MONTH", "DAY", "HOUR", "MINUTE", "SECOND", "MICROSECOND")
"""The fields of a datetime, from the most significant to the least significant."""

_MARK: Final = r"[!-/:-@\[-`{-~]+"
"""Pattern for the delimiter between fields, which may be any punctuation.

MySQL manual: Date and Time Literals.
"""
_DELIMITED: Final = re.compile(
    rf"(\d{{1,9}}){_MARK}(\d{{1,9}}){_MARK}(\d{{1,9}})"
    rf"(?:(?:T|\s+|{_MARK})(\d{{1,9}})(?:{_MARK}(\d{{1,9}})(?:{_MARK}(\d{{1,9}})(?:\.(\d*))?)?)?)?"
    r"(Z|[+-]\d{2}:\d{2})?",
    re.ASCII,
)
_DIGITS: Final = re.compile(r"([\dT]+)(?=[.\s]|$)(?:\.(\d*))?", re.ASCII)
"""Pattern for a date without delimiters: YYYYMMDD[HHMMSS] or YYMMDD[HHMMSS]."""
_TIMED_DIGITS: Final = 12


def get_interval_fields(unit: str) -> tuple[str, ...]:
    """Return the fields that an interval unit covers, such as DAY, HOUR and MINUTE for DAY_MINUTE."""
    first, _, last = unit.partition("_")
    return FIELDS[FIELDS.index(first) : FIELDS.index(last or first) + 1]


@dataclass(slots=True, frozen=True)
class Temporal:
    """A parsed date or datetime.

    Attributes:
        naive_us: Microseconds since the Unix epoch, computed as if the value were in UTC.
        fsp: The number of fractional-second digits, from 0 to 6.
        is_date: Whether the string had no time part.
        offset_us: The UTC offset given in the string, in microseconds, or None if there was none.
    """

    naive_us: int
    fsp: int
    is_date: bool
    offset_us: int | None = None
    has_trailing_text: bool = False
    """Whether the string had trailing characters after the date or datetime."""

    @property
    def moment(self) -> datetime:
        """The value as a naive datetime, converted to UTC if the string had a UTC offset."""
        return EPOCH + timedelta(microseconds=self.naive_us - (self.offset_us or 0))

    def local_us(self, zone: tzinfo) -> int:
        """Return the local time in ``zone``, as naive microseconds since 1970."""
        return self.naive_us if self.offset_us is None else from_utc_us(self.naive_us - self.offset_us, zone)


def parse_temporal(text: str) -> Temporal:
    """Parse a date or datetime literal.

    Raises:
        InvalidTemporal: If MySQL would reject the literal (1525).
    """
    parsed = try_temporal(text)
    if parsed is None:
        raise InvalidTemporal(f"Incorrect DATETIME value: '{text}'")
    return parsed


def try_temporal(text: str) -> Temporal | None:
    """Parse a date or datetime literal, or return None if it is invalid or has trailing characters."""
    found = read_temporal(text)
    return None if found is None or found.has_trailing_text else found


class TemporalFields(NamedTuple):
    """The parts of a date or datetime string, before validation.

    ``fields`` holds the year, month, day, hour, minute and second. ``has_trailing_text`` is true if the
    string has trailing characters.
    """

    fields: tuple[int, int, int, int, int, int]
    fraction: str
    is_date: bool
    zone: str | None
    has_trailing_text: bool


def read_temporal(text: str) -> Temporal | None:
    """Parse the date or datetime at the start of ``text``, or return None if there is no valid one."""
    found = split_temporal(text)
    if found is None:
        return None
    micros = (int(found.fraction[:7].ljust(7, "0")) + 5) // 10
    try:
        moment = datetime(*found.fields) + timedelta(microseconds=micros)
    except (ValueError, OverflowError):
        return None
    naive_us, fsp = (moment - EPOCH) // MICROSECOND, min(len(found.fraction), 6)
    return Temporal(naive_us, fsp, found.is_date, _offset_us(found.zone), found.has_trailing_text)


def split_temporal(text: str) -> TemporalFields | None:
    """Split the date or datetime at the start of ``text`` into fields, without checking their ranges.

    Returns:
        The fields, or None if the string does not start with a recognized format.
    """
    text = text.lstrip()
    if found := _DELIMITED.match(text):
        *parts, fraction, zone = found.groups()
        if parts[3] is not None and zone is None and text.startswith(("+", "-"), found.end()):
            # The time is followed by a malformed UTC offset.
            return None
    elif found := _DIGITS.match(text):
        digits, zone = found[1].replace("T", ""), None
        fraction = found[2] if len(digits) >= _TIMED_DIGITS else None
        year_digits = 4 if len(digits) in (4, 8) or len(digits) >= 14 else 2
        parts = [digits[:year_digits], *re.findall("..?", digits[year_digits:])]
    if found is None or len(parts) < 3:
        return None
    year, month, day, hour, minute, second = [*(int(part or 0) for part in parts), 0, 0, 0][:6]
    year += 0 if len(parts[0]) > 2 else 2000 if year < 70 else 1900
    fields, is_date = (year, month, day, hour, minute, second), len(parts) == 3 or parts[3] is None
    return TemporalFields(fields, fraction or "", is_date, zone, bool(text[found.end() :].strip()))


def _offset_us(zone: str | None) -> int | None:
    if not zone:
        return None
    if zone == "Z":
        return 0
    minutes = int(zone[1:3]) * 60 + int(zone[4:6])
    return (-minutes if zone[0] == "-" else minutes) * 60_000_000


_MIN_OFFSET, _MAX_OFFSET = -(13 * 60 + 59), 14 * 60
"""The range of valid UTC offsets, in minutes. MySQL manual: MySQL Server Time Zone Support."""


def find_time_zone(text: str) -> tzinfo | None:
    """Return the time zone for a name or an offset such as ``+02:00``, or None if it is unknown."""
    # The cache must not retain long strings. MySQL's zone names have at most 64 characters.
    return _find_zone(text) if len(text) <= 64 else None


@lru_cache(maxsize=512)
def _find_zone(text: str) -> tzinfo | None:
    match = re.fullmatch(r"([+-])(\d{1,2}):([0-5]\d)", text)
    if match:
        minutes = (int(match[2]) * 60 + int(match[3])) * (-1 if match[1] == "-" else 1)
        if not _MIN_OFFSET <= minutes <= _MAX_OFFSET:
            return None
        return timezone(timedelta(minutes=minutes)) if minutes else UTC
    if text.upper() in ("SYSTEM", "UTC"):
        return UTC
    name = _zone_names().get(text.lower())
    try:
        return None if name is None else ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError):
        return None


@lru_cache(maxsize=1)
def _zone_names() -> dict[str, str]:
    """Map lower-case time zone names to their canonical spelling, since MySQL ignores their case."""
    return {name.lower(): name for name in available_timezones()}


def to_utc_us(naive_us: int, zone: tzinfo) -> int:
    """Convert a local time in ``zone`` to UTC. Both are in microseconds since 1970.

    If the local time is ambiguous because the clocks were set back, the earlier time is returned. If it does
    not exist because the clocks were set forward, the result is the time of the transition plus the original
    fraction of a second. This matches MySQL's ``TIME_to_gmt_sec()``.
    """
    offset = fixed_offset_us(zone)
    if offset is not None:
        return naive_us - offset
    before = transitions(zone)[0][1]
    for start, after in transitions(zone)[1:]:
        if naive_us < start + max(before, after):
            return start + naive_us % 1_000_000 if naive_us >= start + before else naive_us - before
        before = after
    return naive_us - before


def from_utc_us(utc_us: int, zone: tzinfo) -> int:
    """Convert a UTC time to the local time in ``zone``. Both are in microseconds since 1970."""
    if zone is UTC:
        return utc_us
    try:
        local = (EPOCH + timedelta(microseconds=utc_us)).replace(tzinfo=UTC).astimezone(zone)
    except OverflowError:
        return utc_us
    return utc_us + (local.utcoffset() or timedelta()) // MICROSECOND


def naive_text(naive_us: int, fsp: int = 6) -> str:
    """Format microseconds since 1970 as ``YYYY-MM-DD HH:MM:SS``, with ``fsp`` fractional digits."""
    moment = EPOCH + timedelta(microseconds=naive_us)
    text = moment.strftime("%Y-%m-%d %H:%M:%S").rjust(19, "0")
    return f"{text}.{moment.microsecond:06d}"[: 20 + fsp] if fsp else text


def fixed_offset_us(zone: tzinfo) -> int | None:
    """Return the zone's UTC offset in microseconds, or None if the offset has changed since 1970."""
    if zone is UTC:
        return 0
    if isinstance(zone, timezone):
        return zone.utcoffset(None) // MICROSECOND
    (_, offset_us), *others = transitions(zone)
    return None if others else offset_us


@lru_cache(maxsize=64)
def transitions(zone: tzinfo) -> tuple[tuple[int, int], ...]:
    """Return the changes of a zone's UTC offset from 1970 through 2037, in ascending order.

    Each item is ``(utc_us, offset_us)``: the time from which an offset applies, and that offset. The first
    item starts in the distant past.
    """

    def get_offset_us(utc_s: int) -> int:
        return from_utc_us(utc_s * 1_000_000, zone) - utc_s * 1_000_000

    found = [(-(1 << 62), get_offset_us(0))]
    step_s, end_s = 14 * 86_400, (datetime(2038, 1, 1) - EPOCH) // timedelta(seconds=1)
    for start_s in range(0, end_s, step_s):
        if (after_us := get_offset_us(start_s + step_s)) != found[-1][1]:
            seconds = range(start_s, start_s + step_s)
            unchanged_s = bisect_left(seconds, True, key=lambda at_s: get_offset_us(at_s) != found[-1][1])
            found.append(((start_s + unchanged_s) * 1_000_000, after_us))
    return tuple(found)
