"""Parses strings and numbers as times, dates and intervals, as leniently as MySQL does.

MySQL manual: Date and Time Literals; String and Numeric Literals in Date and Time Context.
"""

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
    fraction_to_us,
    get_interval_fields,
    read_temporal,
)

MAX_TIME_US: Final = (838 * 3600 + 59 * 60 + 59) * 1_000_000
_DELIMITED_DATETIME: Final = re.compile(
    r"\d{2,4}\D(?P<month>\d{1,2})\D(?P<day>\d{1,2})[T ]+(?P<hour>\d+)", re.ASCII
)
"""Pattern for a datetime up to its hour, such as ``2026-03-03 14``."""
_PACKED_DATETIME: Final = re.compile(r"\d{14}", re.ASCII)
"""Pattern for ``YYYYMMDDHHMMSS``."""
_TIME: Final = re.compile(r"(?:(\d+) +(?=\d))?(\d+)(?::(\d+)(?::(\d+))?)?(?:\.(\d*))?", re.ASCII)
"""Pattern for a TIME string: ``[days ]hours:minutes:seconds`` or ``HHMMSS``."""


def read_time(text: str) -> tuple[int | None, bool]:
    """Parse a string as a TIME. A datetime string yields its time of day.

    Returns:
        The time in microseconds (None if it is invalid), and whether the whole string was parsed and the
        value was in range. A value out of range is clamped to `MAX_TIME_US`.
    """
    text = text.strip()

    delimited = _DELIMITED_DATETIME.match(text)
    if delimited or _PACKED_DATETIME.match(text):
        temporal = read_temporal(text)
        if temporal is not None:
            # Trailing text, such as the zone in "2026-03-03 14:02:03 UTC", only causes a warning.
            return _time_of_day_us(temporal.moment), not temporal.has_trailing_text

    if delimited:
        # MySQL checks the length of the month only for dates, so February 30 still has a valid time.
        if int(delimited["month"]) > 12 or int(delimited["day"]) > 31 or read_digits(delimited["hour"]) > 23:
            return None, False
        text = text[delimited.start("hour") :]

    is_negative = text.startswith("-")
    text = text.removeprefix("-").lstrip()
    time_us, end = _read_unsigned_time(text)
    if time_us is None:
        return None, False

    is_exact = end == len(text) and time_us <= MAX_TIME_US
    time_us = min(time_us, MAX_TIME_US)
    if is_negative:
        time_us = -time_us
    return time_us, is_exact


def _read_unsigned_time(text: str) -> tuple[int | None, int]:
    """Parse a TIME without a sign, and return its microseconds (or None) and the end of the match."""
    match = _TIME.match(text)
    if match is None:
        return None, 0

    days, hours, minutes, seconds, fraction = match.groups(default="")
    fraction_us = fraction_to_us(fraction)
    if days or minutes:
        fields = (read_digits(days), read_digits(hours), read_digits(minutes), read_digits(seconds))
        time_us = _clock_us(*fields, fraction_us)
    else:
        # A number by itself means HHMMSS, so "1230" is 00:12:30.
        time_us = _packed_time_us(int(hours[:18]), fraction_us)
    return time_us, match.end()


def _packed_time_us(number: int, fraction_us: int) -> int | None:
    """Convert a number of the form HHMMSS to microseconds and add ``fraction_us``. Return None if invalid."""
    hours, rest = divmod(number, 10_000)
    minutes, seconds = divmod(rest, 100)
    return _clock_us(0, hours, minutes, seconds, fraction_us)


def _clock_us(days: int, hours: int, minutes: int, seconds: int, fraction_us: int) -> int | None:
    """Return the sum of the fields in microseconds, or None if the minutes or seconds exceed 59."""
    if minutes > 59 or seconds > 59:
        return None
    total_s = (days * 24 + hours) * 3600 + minutes * 60 + seconds
    return total_s * 1_000_000 + fraction_us


def _time_of_day_us(moment: datetime) -> int:
    return (moment - EPOCH) // MICROSECOND % DAY_US


def pad_date_number(text: str) -> str:
    """Pad a decimal number with leading zeros to the length of YYMMDD[HHMMSS] or YYYYMMDD[HHMMSS]."""
    whole, point, fraction = text.partition(".")
    for length in (6, 8, 12, 14):
        if len(whole) <= length:
            return whole.rjust(length, "0") + point + fraction
    return text


def datetime_of_number(text: str) -> datetime | None:
    """Parse a decimal number such as ``20240131`` as a datetime, or return None if it is invalid."""
    whole, _, _ = text.partition(".")
    if not whole.isdecimal():
        return None

    temporal = read_temporal(pad_date_number(text))
    return None if temporal is None else temporal.moment


def time_of_number(text: str) -> int | None:
    """Parse a decimal number of the form HHMMSS as a TIME in microseconds, or return None if invalid.

    A number with more than 10 digits before the point is parsed as a datetime and yields its time of day.
    """
    whole, _, fraction = text.removeprefix("-").partition(".")
    if not whole.isdecimal():
        return None

    if len(whole) > 10:
        moment = datetime_of_number(text)
        return None if moment is None else _time_of_day_us(moment)

    time_us = _packed_time_us(int(whole), fraction_to_us(fraction))
    if time_us is None or time_us > MAX_TIME_US:
        return None
    return -time_us if text.startswith("-") else time_us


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
    fields = get_interval_fields(unit)
    numbers = re.findall("[0-9]+", text)
    if len(numbers) > len(fields):
        return None

    # Missing numbers are the leading ones: '1:30' for DAY_SECOND is 1 minute and 30 seconds.
    missing_count = len(fields) - len(numbers)
    total = 0
    for digits, field in zip(numbers, fields[missing_count:], strict=True):
        if field in UNIT_MONTHS:
            total += read_digits(digits) * UNIT_MONTHS[field]
        elif field == "MICROSECOND":
            # Microseconds are written as a decimal fraction, so "5" means 500000.
            total += read_digits(digits.ljust(6, "0"))
        else:
            total += read_digits(digits) * UNIT_US[field]

    limit = MAX_MONTHS if unit == "YEAR_MONTH" else MAX_MICROSECONDS
    if total > limit:
        return None
    return -total if text.lstrip().startswith("-") else total
