"""Instants as MySQL writes them, and the session's time zone.

MySQL manual: Date and Time Literals. What MySQL refuses raises 1525; nothing is guessed.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import lru_cache
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError, available_timezones

from z4sql.sql.errors import BadTemporal

EPOCH: Final = datetime(1970, 1, 1)
MICROSECOND: Final = timedelta(microseconds=1)
DAY_US: Final = 86_400_000_000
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
"""Units that an instant is written in."""

_MARK: Final = r"[!-/:-@\[-`{-~]+"
"""Any punctuation may stand between the parts. MySQL manual: Date and Time Literals."""
_DELIMITED: Final = re.compile(
    rf"(\d{{1,9}}){_MARK}(\d{{1,9}}){_MARK}(\d{{1,9}})"
    rf"(?:(?:T|\s+|{_MARK})(\d{{1,9}})(?:{_MARK}(\d{{1,9}})(?:{_MARK}(\d{{1,9}})(?:\.(\d*))?)?)?)?"
    r"(Z|[+-]\d{2}:\d{2})?",
    re.ASCII,
)
_DIGITS: Final = re.compile(r"([\dT]+)(?=[.\s]|$)(?:\.(\d*))?", re.ASCII)
"""YYYYMMDD[HHMMSS] and YYMMDD[HHMMSS]."""
_TIMED_DIGITS: Final = 12


def fields_of(unit: str) -> tuple[str, ...]:
    """Of DAY_MINUTE these are DAY, HOUR and MINUTE."""
    first, _, last = unit.partition("_")
    return FIELDS[FIELDS.index(first) : FIELDS.index(last or first) + 1]


@dataclass(slots=True, frozen=True)
class Temporal:
    """``naive_us``: microseconds from 1970 as if the text were UTC. ``offset_us``: of the zone it names."""

    naive_us: int
    fsp: int
    is_date: bool
    offset_us: int | None = None
    goes_on: bool = False
    """Whether more stands behind it in the text."""

    @property
    def moment(self) -> datetime:
        """In UTC where the text names an offset."""
        return EPOCH + timedelta(microseconds=self.naive_us - (self.offset_us or 0))

    def utc_us(self, zone: tzinfo) -> int:
        """The instant, for a session in ``zone``."""
        if self.offset_us is not None:
            return self.naive_us - self.offset_us
        return to_utc_us(self.naive_us, zone)

    def local_us(self, zone: tzinfo) -> int:
        """What a clock in ``zone`` shows, as naive microseconds."""
        return self.naive_us if self.offset_us is None else from_utc_us(self.naive_us - self.offset_us, zone)


def parse_temporal(text: str) -> Temporal:
    """Read a date or datetime. :raises BadTemporal: (1525) when MySQL would refuse it."""
    parsed = try_temporal(text)
    if parsed is None:
        raise BadTemporal(f"Incorrect DATETIME value: '{text}'")
    return parsed


def try_temporal(text: str) -> Temporal | None:
    """As `parse_temporal`; None when it is no date."""
    found = read_temporal(text)
    return None if found is None or found.goes_on else found


class Written(NamedTuple):
    """What a text has of a date: ``fields`` are its year, month, day, hour, minute and second."""

    fields: tuple[int, int, int, int, int, int]
    fraction: str
    is_date: bool
    zone: str | None
    goes_on: bool


def read_temporal(text: str) -> Temporal | None:
    """The date or datetime that a text begins with; None for none, and for a day that there is not."""
    found = read_written(text)
    if found is None:
        return None
    micros = (int(found.fraction[:7].ljust(7, "0")) + 5) // 10
    try:
        moment = datetime(*found.fields) + timedelta(microseconds=micros)
    except (ValueError, OverflowError):
        return None
    naive_us, fsp = (moment - EPOCH) // MICROSECOND, min(len(found.fraction), 6)
    return Temporal(naive_us, fsp, found.is_date, _offset_us(found.zone), found.goes_on)


def read_written(text: str) -> Written | None:
    """As `read_temporal`, of whatever numbers."""
    text = text.lstrip()
    if found := _DELIMITED.match(text):
        *parts, fraction, zone = found.groups()
        if parts[3] is not None and zone is None and text.startswith(("+", "-"), found.end()):
            # The offset of a time zone, but none that there is.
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
    return Written(fields, fraction or "", is_date, zone, bool(text[found.end() :].strip()))


def _offset_us(zone: str | None) -> int | None:
    if not zone:
        return None
    if zone == "Z":
        return 0
    minutes = int(zone[1:3]) * 60 + int(zone[4:6])
    return (-minutes if zone[0] == "-" else minutes) * 60_000_000


_OFFSET_MIN, _OFFSET_MAX = -(13 * 60 + 59), 14 * 60
"""Minutes. MySQL manual: MySQL Server Time Zone Support."""


def zone_of(text: str) -> tzinfo | None:
    """A named zone or an offset; None when there is no such zone."""
    # The cache must not retain long strings. MySQL's zone names have at most 64 characters.
    return _find_zone(text) if len(text) <= 64 else None


@lru_cache(maxsize=512)
def _find_zone(text: str) -> tzinfo | None:
    match = re.fullmatch(r"([+-])(\d{1,2}):([0-5]\d)", text)
    if match:
        minutes = (int(match[2]) * 60 + int(match[3])) * (-1 if match[1] == "-" else 1)
        if not _OFFSET_MIN <= minutes <= _OFFSET_MAX:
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
    """Names of zones by what they are in lower case: MySQL compares them without case."""
    return {name.lower(): name for name in available_timezones()}


def to_utc_us(naive_us: int, zone: tzinfo) -> int:
    """The instant at which a clock in ``zone`` shows ``naive_us``.

    Of two, where the clock is put back, the first. Where it is put forward, a reading that never is means the
    moment of the change, and keeps its fraction of a second (MySQL: TIME_to_gmt_sec()).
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
    """What a clock in ``zone`` shows at ``utc_us``."""
    if zone is UTC:
        return utc_us
    try:
        local = (EPOCH + timedelta(microseconds=utc_us)).replace(tzinfo=UTC).astimezone(zone)
    except OverflowError:
        return utc_us
    return utc_us + (local.utcoffset() or timedelta()) // MICROSECOND


def naive_text(naive_us: int, fsp: int = 6) -> str:
    """``YYYY-MM-DD HH:MM:SS[.ffffff]`` of a naive instant."""
    moment = EPOCH + timedelta(microseconds=naive_us)
    text = moment.strftime("%Y-%m-%d %H:%M:%S").rjust(19, "0")
    return f"{text}.{moment.microsecond:06d}"[: 20 + fsp] if fsp else text


def fixed_offset_us(zone: tzinfo) -> int | None:
    """The offset of a zone that has had no other since 1970; None for one that has."""
    if zone is UTC:
        return 0
    if isinstance(zone, timezone):
        return zone.utcoffset(None) // MICROSECOND
    (_, offset_us), *others = transitions(zone)
    return None if others else offset_us


@lru_cache(maxsize=64)
def transitions(zone: tzinfo) -> tuple[tuple[int, int], ...]:
    """(utc_us, offset_us) from which on each offset of a zone holds, 1970 to 2037, ascending."""
    found: list[tuple[int, int]] = []
    step = 14 * 86_400_000_000
    at, end = 0, (datetime(2038, 1, 1) - EPOCH) // MICROSECOND
    offset = from_utc_us(at, zone) - at
    found.append((-(1 << 62), offset))
    while at < end:
        after = from_utc_us(at + step, zone) - (at + step)
        if after != offset:
            low, high = at, at + step
            while high - low > 1_000_000:
                middle = (low + high) // 2
                if from_utc_us(middle, zone) - middle == offset:
                    low = middle
                else:
                    high = middle
            found.append((high // 1_000_000 * 1_000_000, after))
            offset = after
        at += step
    return tuple(found)
