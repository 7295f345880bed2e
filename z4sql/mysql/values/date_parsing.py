"""Parses strings and numbers as times, dates and intervals, as leniently as MySQL does.

MySQL manual: Date and Time Literals; String and Numeric Literals in Date and Time Context.
"""

from __future__ import annotations

import re
from datetime import datetime
from typing import Final

from z4sql.mysql.values.digits import read_digits
from z4sql.mysql.values.temporal import (
    DAY_US,
    EPOCH,
    MICROSECOND,
    UNIT_MONTHS,
    UNIT_US,
    get_interval_fields,
    read_temporal,
)

MAX_TIME_US: Final = (838 * 3600 + 59 * 60 + 59) * 1_000_000
_FULL: Final = re.compile(r"\d{2,4}\D(\d{1,2})\D(\d{1,2})[T ]+(\d+)", re.ASCII)
_LONG: Final = re.compile(r"\d{14}", re.ASCII)
_TIME: Final = re.compile(r"(?:(\d+) +(?=\d))?(\d+)(?::(\d+)(?::(\d+))?)?(?:\.(\d*))?", re.ASCII)
"""Pattern for a TIME string: ``[days ]hours:minutes:seconds`` or ``HHMMSS``."""


def read_time(text: str) -> tuple[int | None, bool]:
    """Parse a string as a TIME. A datetime string yields its time of day.

    Returns:
        The time in microseconds (None if it is invalid), and whether the whole string was parsed and the
        value was in range. A value out of range is clamped to `MAX_TIME_US`.
    """
    stripped = text.strip()
    dated = _FULL.match(stripped)
    if dated or _LONG.match(stripped):
        found = read_temporal(stripped)
        if found is not None:
            # Trailing text, such as the zone in "2026-03-03 14:02:03 UTC", only causes a warning.
            return (found.moment - EPOCH) // MICROSECOND % DAY_US, not found.has_trailing_text
        if dated:
            # MySQL checks the length of the month only for dates, so February 30 still has a valid time.
            if int(dated[1]) > 12 or int(dated[2]) > 31 or read_digits(dated[3]) > 23:
                return None, False
            stripped = stripped[dated.start(3) :]
    negative = stripped.startswith("-")
    stripped = stripped.removeprefix("-").lstrip()
    total, end = _unsigned_time(stripped)
    if total is None:
        return None, False
    whole = end == len(stripped) and total <= MAX_TIME_US
    total = min(total, MAX_TIME_US)
    return -total if negative else total, whole


def _unsigned_time(text: str) -> tuple[int | None, int]:
    """Parse a TIME without a sign, and return its microseconds (or None) and the end of the match."""
    match = _TIME.match(text)
    if match is None:
        return None, 0
    days, hours, minutes, seconds, fraction = match.groups(default="")
    if not days and not minutes:
        return _packed(int(hours[:18]), _micros(fraction)), match.end()
    total = _clock(
        read_digits(days), read_digits(hours), read_digits(minutes), read_digits(seconds), _micros(fraction)
    )
    return total, match.end()


def _packed(number: int, micros: int) -> int | None:
    """Convert a number of the form HHMMSS to microseconds and add ``micros``. Return None if invalid."""
    return _clock(0, number // 10_000, number // 100 % 100, number % 100, micros)


def _clock(days: int, hours: int, minutes: int, seconds: int, micros: int) -> int | None:
    if minutes > 59 or seconds > 59:
        return None
    return ((days * 24 + hours) * 3600 + minutes * 60 + seconds) * 1_000_000 + micros


def _micros(fraction: str | None) -> int:
    """Convert the digits after a decimal point to microseconds, rounding on the seventh digit."""
    return (int((fraction or "")[:7].ljust(7, "0")) + 5) // 10


def pad_date_number(text: str) -> str:
    """Pad a decimal number with leading zeros to the length of YYMMDD[HHMMSS] or YYYYMMDD[HHMMSS]."""
    whole, point, fraction = text.partition(".")
    return (
        whole.rjust(next((size for size in (6, 8, 12, 14) if len(whole) <= size), 0), "0") + point + fraction
    )


def datetime_of_number(text: str) -> datetime | None:
    """Parse a decimal number such as ``20240131`` as a datetime, or return None if it is invalid."""
    found = read_temporal(pad_date_number(text)) if text.partition(".")[0].isdecimal() else None
    return None if found is None else found.moment


def time_of_number(text: str) -> int | None:
    """Parse a decimal number of the form HHMMSS as a TIME in microseconds, or return None if invalid.

    A number with more than 10 digits before the point is parsed as a datetime and yields its time of day.
    """
    whole, _, fraction = text.removeprefix("-").partition(".")
    if not whole.isdecimal():
        return None
    if len(whole) > 10:
        moment = datetime_of_number(text)
        return None if moment is None else (moment - EPOCH) // MICROSECOND % DAY_US
    total = _packed(int(whole), _micros(fraction))
    if total is None or total > MAX_TIME_US:
        return None
    return -total if text.startswith("-") else total


# Intervals.

MAX_MICROSECONDS: Final = 320_000_000_000_000_000
MAX_MONTHS: Final = 120_000
"""Maximum interval in months. A longer one would move any date out of the supported range."""


def parse_compound_interval(unit: str, text: str) -> int | None:
    """Parse an interval with a compound unit, such as ``'1:30'`` for HOUR_MINUTE.

    Returns:
        The number of months for YEAR_MONTH, or of microseconds for other units. None if ``text`` has more
        fields than the unit or the interval is too long.
    """
    units = get_interval_fields(unit)
    numbers = re.findall("[0-9]+", text)
    if len(numbers) > len(units):
        return None
    total = 0
    for digits, each in zip(numbers, units[len(units) - len(numbers) :], strict=True):
        # Microseconds are written as a decimal fraction, so "5" means 500000.
        count = read_digits(digits.ljust(6, "0") if each == "MICROSECOND" else digits)
        total += count * (UNIT_MONTHS.get(each) or UNIT_US[each])
    if total > (MAX_MONTHS if unit == "YEAR_MONTH" else MAX_MICROSECONDS):
        return None
    return -total if text.lstrip().startswith("-") else total
