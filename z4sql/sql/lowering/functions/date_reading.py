"""Functions that the engine calls to convert strings to dates and times, with MySQL's warnings.

The parsing itself is in `z4sql.sql.values.date_parsing` and `z4sql.sql.values.temporal`.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Final

from z4sql.sql.lowering.functions.python_code import in_python
from z4sql.sql.values.date_parsing import (
    TIME_MAX_US,
    amount_of,
    datetime_of_number,
    read_time,
    time_of_number,
    written_number,
)
from z4sql.sql.values.temporal import (
    EPOCH,
    MICROSECOND,
    Temporal,
    Written,
    read_temporal,
    read_written,
    try_temporal,
)
from z4sql.sql.values.types import time_text
from z4sql.sql.values.warnings import shown, warn, warn_once

_DATED: Final = re.compile(r"\s*(?:\d{1,4}[^\d\s:]+\d{1,2}[^\d\s]+\d|\d{8}(?!\d)|\d{12})", re.ASCII)
"""Begins as a date does, and not as a time."""


# What the engine calls. A constant is converted once for all rows, and warns once.


def _read_by_the_engine(kind: str, tell: Callable[[int, str], None]) -> None:
    """Register what reads texts and tells what was wrong with them as MySQL does."""

    @in_python(f"my_{kind}_datetime", warns=True)
    def any_datetime(text: str) -> datetime | None:
        found = _told_datetime(text, tell)
        return None if found is None else found.moment

    @in_python(f"my_{kind}_day", warns=True)
    def any_day(text: str) -> datetime | None:
        """As above where only the date is wanted."""
        found = read_temporal(text)
        if found is None or found.goes_on:
            tell(1292, f"Truncated incorrect date value: '{shown(text)}'")
        return None if found is None else found.moment

    @in_python(f"my_{kind}_time", warns=True)
    def any_time(text: str) -> int | None:
        return _told_time(text, tell)


_read_by_the_engine("any", warn)
_read_by_the_engine("constant", warn_once)


def _told_datetime(text: str, tell: Callable[[int, str], None] = warn) -> Temporal | None:
    found = read_temporal(text)
    if found is None:
        tell(1292, f"Incorrect datetime value: '{shown(text)}'")
    elif found.goes_on:
        kind = "date" if found.is_date else "datetime"
        tell(1292, f"Truncated incorrect {kind} value: '{shown(text)}'")
    return found


def _told_time(text: str, tell: Callable[[int, str], None] = warn) -> int | None:
    microseconds, whole = read_time(text)
    if not whole:
        tell(1292, f"Truncated incorrect time value: '{shown(text)}'")
    return microseconds


@in_python("my_datetime_of_number", warns=True)
def any_datetime_of_number(text: str) -> datetime | None:
    moment = datetime_of_number(text)
    if moment is None:
        warn(1292, f"Incorrect datetime value: '{shown(text)}'")
    return moment


@in_python("my_time_of_number", warns=True)
def any_time_of_number(text: str) -> int | None:
    microseconds = time_of_number(text)
    if microseconds is None:
        warn(1292, f"Truncated incorrect time value: '{shown(text)}'")
    return microseconds


# Parts of a date in a text, where the month, the day or both may be zero.


def date_of(text: str) -> Written | None:
    """What a text has of a date; None where that is none, and of zeros alone."""
    found = read_written(text)
    if found is None or not any(found.fields[:3]):
        return None
    year, month, day, hour, minute, second = found.fields
    try:
        datetime(year or 1, month or 1, day or 1, hour, minute, second)
    except ValueError:
        return None
    return found


@in_python("my_day_if_dated")
def day_if_dated(text: str) -> int | None:
    """The day of a date, NULL where there is none; 0 of what is a time."""
    found = date_of(text)
    return 0 if not _DATED.match(text) else None if found is None else found.fields[2]


@in_python("my_time_of_day", warns=True)
def time_of_day(text: str) -> int | None:
    """A text as a TIME; of a date its midnight."""
    found = date_of(text) if _DATED.match(text) else None
    return 0 if found is not None and found.is_date else _told_time(text)


@in_python("my_time_text")
def printed_time(microseconds: int, fsp: int) -> str:
    return time_text(microseconds, fsp).decode()


_OFFSET: Final = re.compile(r"(?<=:\d\d)[+-]\d\d:\d\d$", re.ASCII)


@in_python("my_json_moment", warns=True)
def json_datetime(text: str) -> datetime | None:
    """A JSON string as a datetime: read strictly, but an offset behind it does not count."""
    found = try_temporal(_OFFSET.sub("", text))
    if found is None or text.endswith("Z"):
        warn(3156, "Invalid JSON value for CAST to DATETIME from column json_extract at row 1")
        return None
    return found.moment


@in_python("my_json_clock", warns=True)
def json_time(text: str) -> int | None:
    """A JSON string as a TIME, which has a colon, or is a whole instant in digits."""
    microseconds, whole = read_time(_OFFSET.sub("", text))
    if not whole or "T" in text or (":" not in text and len(text.strip()) < len("YYMMDDhhmmss")):
        warn(3156, "Invalid JSON value for CAST to TIME from column json_extract at row 1")
        return None
    return microseconds


# Sums and differences of texts that may be datetimes or times. Of a known type the engine does them itself.


@in_python("my_time_added", warns=True)
def time_added(text: str, added_us: int) -> str | None:
    """ADDTIME to a text: a datetime stays one, and so does a time."""
    value = _moment_or_time(text)
    if value is None:
        return None
    is_moment, total = value[0], value[1] + added_us
    if not is_moment:
        total = max(-TIME_MAX_US, min(total, TIME_MAX_US))
        return time_text(total, 6 if total % 1_000_000 else 0).decode()
    try:
        return (EPOCH + timedelta(microseconds=total)).isoformat(" ")
    except OverflowError:
        return None


@in_python("my_time_between", warns=True)
def time_between(text: str, other: str) -> int | None:
    """TIMEDIFF of texts: NULL between a datetime and a time."""
    one, two = _moment_or_time(text), _moment_or_time(other)
    if one is None or two is None or one[0] != two[0]:
        return None
    return max(-TIME_MAX_US, min(one[1] - two[1], TIME_MAX_US))


def _moment_or_time(text: str) -> tuple[bool, int] | None:
    """(whether the text is a date or datetime, its microseconds)."""
    if _DATED.match(text):
        found = _told_datetime(text)
        return None if found is None else (True, (found.moment - EPOCH) // MICROSECOND)
    micros = _told_time(text)
    return None if micros is None else (False, micros)


in_python("my_written_number")(written_number)
in_python("my_amount")(amount_of)
