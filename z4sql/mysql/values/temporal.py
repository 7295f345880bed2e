"""Parses and formats MySQL's dates and datetimes, and converts between time zones.

Literals that MySQL rejects raise error 1525 here too. MySQL manual: Date and Time Literals.
"""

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
    # The year, month and day
    rf"(\d{{1,9}}){_MARK}(\d{{1,9}}){_MARK}(\d{{1,9}})"
    # The hour, minute, second and fraction, each of which is optional but requires the one before it
    rf"(?:(?:T|\s+|{_MARK})(\d{{1,9}})(?:{_MARK}(\d{{1,9}})(?:{_MARK}(\d{{1,9}})(?:\.(\d*))?)?)?)?"
    # The UTC offset
    r"(Z|[+-]\d{2}:\d{2})?",
    re.ASCII,
)
"""Pattern for a date with delimiters, such as ``2026-03-03T14:02:03.5+01:00`` or ``26/3/3``."""
_DIGITS: Final = re.compile(r"([\dT]+)(?=[.\s]|$)(?:\.(\d*))?", re.ASCII)
"""Pattern for a date without delimiters: YYYYMMDD[HHMMSS] or YYMMDD[HHMMSS]."""
_MIN_DIGITS_FOR_FRACTION: Final = len("YYMMDDHHMMSS")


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
        offset_us = self.offset_us or 0
        return EPOCH + timedelta(microseconds=self.naive_us - offset_us)

    def local_us(self, zone: tzinfo) -> int:
        """Return the local time in ``zone``, as naive microseconds since 1970."""
        if self.offset_us is None:
            return self.naive_us
        return from_utc_us(self.naive_us - self.offset_us, zone)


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

    # The fraction is added, because rounding may carry it into the next second.
    fraction = timedelta(microseconds=fraction_to_us(found.fraction))
    try:
        moment = datetime(*found.fields) + fraction
    except ValueError, OverflowError:
        return None

    return Temporal(
        naive_us=(moment - EPOCH) // MICROSECOND,
        fsp=min(len(found.fraction), 6),
        is_date=found.is_date,
        offset_us=_offset_us(found.zone),
        has_trailing_text=found.has_trailing_text,
    )


def fraction_to_us(digits: str) -> int:
    """Convert the digits after a decimal point to microseconds, rounding on the seventh digit."""
    tenths_of_us = int(digits[:7].ljust(7, "0"))
    return (tenths_of_us + 5) // 10


def split_temporal(text: str) -> TemporalFields | None:
    """Split the date or datetime at the start of ``text`` into fields, without checking their ranges.

    Returns:
        The fields, or None if the string does not start with a recognized format.
    """
    text = text.lstrip()
    if found := _DELIMITED.match(text):
        *groups, fraction, zone = found.groups()
        parts = [group for group in groups if group is not None]
        if len(parts) > 3 and zone is None and text.startswith(("+", "-"), found.end()):
            # The time is followed by a malformed UTC offset.
            return None
    elif found := _DIGITS.match(text):
        digits = found[1].replace("T", "")
        parts = _split_digits(digits)
        if len(parts) < 3:
            return None
        fraction = found[2] if len(digits) >= _MIN_DIGITS_FOR_FRACTION else None
        zone = None
    else:
        return None

    # Missing fields of the time are zero, and surplus digits are ignored.
    numbers = [int(part) for part in parts] + [0, 0, 0]
    year, month, day, hour, minute, second = numbers[:6]

    # A year of one or two digits is between 1970 and 2069.
    if len(parts[0]) <= 2:
        year += 2000 if year < 70 else 1900

    return TemporalFields(
        fields=(year, month, day, hour, minute, second),
        fraction=fraction or "",
        is_date=len(parts) == 3,
        zone=zone,
        has_trailing_text=bool(text[found.end() :].strip()),
    )


def _split_digits(digits: str) -> list[str]:
    """Split a date without delimiters into its year and pairs of digits. The length gives the year's size."""
    year_length = 4 if len(digits) in (4, 8) or len(digits) >= 14 else 2
    return [digits[:year_length], *re.findall("..?", digits[year_length:])]


def _offset_us(zone: str | None) -> int | None:
    """Convert ``Z`` or a UTC offset such as ``-05:30`` to microseconds, or return None if there is none."""
    if not zone:
        return None
    if zone == "Z":
        return 0

    hours, minutes = zone[1:].split(":")
    offset_us = int(hours) * UNIT_US["HOUR"] + int(minutes) * UNIT_US["MINUTE"]
    return -offset_us if zone.startswith("-") else offset_us


_MIN_OFFSET, _MAX_OFFSET = -(13 * 60 + 59), 14 * 60
"""The range of valid UTC offsets, in minutes. MySQL manual: MySQL Server Time Zone Support."""


def find_time_zone(text: str) -> tzinfo | None:
    """Return the time zone for a name or an offset such as ``+02:00``, or None if it is unknown."""
    # The cache must not retain long strings. MySQL's zone names have at most 64 characters.
    return _find_zone(text) if len(text) <= 64 else None


@lru_cache(maxsize=512)
def _find_zone(text: str) -> tzinfo | None:
    if match := re.fullmatch(r"([+-])(\d{1,2}):([0-5]\d)", text):
        sign, hours, minutes = match.groups()
        offset_minutes = int(hours) * 60 + int(minutes)
        if sign == "-":
            offset_minutes = -offset_minutes

        if not _MIN_OFFSET <= offset_minutes <= _MAX_OFFSET:
            return None
        return timezone(timedelta(minutes=offset_minutes)) if offset_minutes else UTC

    if text.upper() in ("SYSTEM", "UTC"):
        return UTC

    name = _zone_names().get(text.lower())
    if name is None:
        return None
    try:
        return ZoneInfo(name)
    except ZoneInfoNotFoundError, ValueError, OSError:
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
    offset_us = fixed_offset_us(zone)
    if offset_us is not None:
        return naive_us - offset_us

    # A transition moves the clocks from its time plus the old offset to its time plus the next offset.
    (_, offset_us), *changes = transitions(zone)
    for transition_us, next_offset_us in changes:
        if naive_us < transition_us + offset_us:
            break
        if naive_us < transition_us + next_offset_us:
            # The clocks were set forward, and skipped this time.
            return transition_us + naive_us % 1_000_000
        offset_us = next_offset_us
    return naive_us - offset_us


def from_utc_us(utc_us: int, zone: tzinfo) -> int:
    """Convert a UTC time to the local time in ``zone``. Both are in microseconds since 1970."""
    if zone is UTC:
        return utc_us

    try:
        moment = (EPOCH + timedelta(microseconds=utc_us)).replace(tzinfo=UTC)
        offset = moment.astimezone(zone).utcoffset() or timedelta()
    except OverflowError:
        # The time is outside the years 1 to 9999, in UTC or in the zone.
        return utc_us
    return utc_us + offset // MICROSECOND


def naive_text(naive_us: int, fsp: int = 6) -> str:
    """Format microseconds since 1970 as ``YYYY-MM-DD HH:MM:SS``, with ``fsp`` fractional digits."""
    moment = EPOCH + timedelta(microseconds=naive_us)
    # Some C libraries do not pad a year before 1000.
    text = moment.strftime("%Y-%m-%d %H:%M:%S").rjust(19, "0")
    if not fsp:
        return text

    fraction = f"{moment.microsecond:06d}"
    return f"{text}.{fraction[:fsp]}"


def fixed_offset_us(zone: tzinfo) -> int | None:
    """Return the zone's UTC offset in microseconds, or None if the offset has changed since 1970."""
    if zone is UTC:
        return 0
    if isinstance(zone, timezone):
        return zone.utcoffset(None) // MICROSECOND

    (_, offset_us), *changes = transitions(zone)
    return None if changes else offset_us


@lru_cache(maxsize=64)
def transitions(zone: tzinfo) -> tuple[tuple[int, int], ...]:
    """Return the changes of a zone's UTC offset from 1970 through 2037, in ascending order.

    Each item is ``(utc_us, offset_us)``: the time from which an offset applies, and that offset. The first
    item starts in the distant past.
    """

    def get_offset_us(utc_s: int) -> int:
        return from_utc_us(utc_s * 1_000_000, zone) - utc_s * 1_000_000

    offset_us = get_offset_us(0)
    changes = [(-(1 << 62), offset_us)]

    # `tzinfo` does not list its transitions. Sample the offset every two weeks, and find the exact second of
    # each change by binary search. This assumes at most one change between two samples.
    step_s = 14 * 86_400
    end_s = (datetime(2038, 1, 1) - EPOCH) // timedelta(seconds=1)
    for start_s in range(0, end_s, step_s):
        next_offset_us = get_offset_us(start_s + step_s)
        if next_offset_us == offset_us:
            continue

        seconds = range(start_s, start_s + step_s)
        unchanged_s = bisect_left(seconds, True, key=lambda at_s: get_offset_us(at_s) != offset_us)
        changes.append(((start_s + unchanged_s) * 1_000_000, next_offset_us))
        offset_us = next_offset_us
    return tuple(changes)
