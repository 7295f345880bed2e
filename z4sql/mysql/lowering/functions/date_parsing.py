"""Functions that the engine calls to convert strings to dates and times, with MySQL's warnings.

The parsing itself is in `z4sql.mysql.values.date_parsing` and `z4sql.mysql.values.temporal`.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Final

from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.lowering.functions.python_code import in_python
from z4sql.mysql.values.date_parsing import (
    MAX_TIME_US,
    datetime_of_number,
    pad_date_number,
    parse_compound_interval,
    read_time,
    time_of_number,
)
from z4sql.mysql.values.temporal import (
    EPOCH,
    MICROSECOND,
    Temporal,
    TemporalFields,
    read_temporal,
    split_temporal,
    try_temporal,
)
from z4sql.mysql.values.types import time_text
from z4sql.mysql.values.warnings import truncate_for_message, warn, warn_once

_DATED: Final = re.compile(r"\s*(?:\d{1,4}[^\d\s:]+\d{1,2}[^\d\s]+\d|\d{8}(?!\d)|\d{12})", re.ASCII)
"""Pattern for strings that start with a date rather than a time."""


# Conversions that DuckDB calls. The variants for constants warn once rather than once per row.


def _register_parsers(kind: str, on_warning: Callable[[int, str], None]) -> None:
    """Register the functions that parse a string as a datetime, date or time.

    ``kind`` becomes part of their names, and ``on_warning`` records their warnings.
    """

    @in_python(f"my_{kind}_datetime", warns=True)
    def any_datetime(text: str) -> datetime | None:
        found = _datetime_with_warnings(text, on_warning)
        return None if found is None else found.moment

    @in_python(f"my_{kind}_day", warns=True)
    def any_day(text: str) -> datetime | None:
        """Parse a datetime string for an SQL function that uses only the date part.

        Invalid input produces MySQL's warning for an invalid date.
        """
        found = read_temporal(text)
        if found is None or found.has_trailing_text:
            on_warning(
                ErrorCode.TRUNCATED_WRONG_VALUE,
                f"Truncated incorrect date value: '{truncate_for_message(text)}'",
            )
        return None if found is None else found.moment

    @in_python(f"my_{kind}_time", warns=True)
    def any_time(text: str) -> int | None:
        return _time_with_warnings(text, on_warning)


_register_parsers("any", warn)
_register_parsers("constant", warn_once)


def _datetime_with_warnings(text: str, on_warning: Callable[[int, str], None] = warn) -> Temporal | None:
    found = read_temporal(text)
    if found is None:
        on_warning(
            ErrorCode.TRUNCATED_WRONG_VALUE, f"Incorrect datetime value: '{truncate_for_message(text)}'"
        )
    elif found.has_trailing_text:
        kind = "date" if found.is_date else "datetime"
        on_warning(
            ErrorCode.TRUNCATED_WRONG_VALUE,
            f"Truncated incorrect {kind} value: '{truncate_for_message(text)}'",
        )
    return found


def _time_with_warnings(text: str, on_warning: Callable[[int, str], None] = warn) -> int | None:
    microseconds, whole = read_time(text)
    if not whole:
        on_warning(
            ErrorCode.TRUNCATED_WRONG_VALUE, f"Truncated incorrect time value: '{truncate_for_message(text)}'"
        )
    return microseconds


@in_python("my_datetime_of_number", warns=True)
def any_datetime_of_number(text: str) -> datetime | None:
    moment = datetime_of_number(text)
    if moment is None:
        warn(ErrorCode.TRUNCATED_WRONG_VALUE, f"Incorrect datetime value: '{truncate_for_message(text)}'")
    return moment


@in_python("my_time_of_number", warns=True)
def any_time_of_number(text: str) -> int | None:
    microseconds = time_of_number(text)
    if microseconds is None:
        warn(
            ErrorCode.TRUNCATED_WRONG_VALUE, f"Truncated incorrect time value: '{truncate_for_message(text)}'"
        )
    return microseconds


# Dates in strings, whose month and day may be zero.


def parse_partial_date(text: str) -> TemporalFields | None:
    """Parse a date whose fields may be zero. Return None if it is invalid or is 0000-00-00."""
    found = split_temporal(text)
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
    """Return the day of the month from the date string ``text``.

    Return 0 if the string holds only a time of day, and None if it holds an invalid date.
    """
    found = parse_partial_date(text)
    return 0 if not _DATED.match(text) else None if found is None else found.fields[2]


@in_python("my_time_of_day", warns=True)
def time_of_day(text: str) -> int | None:
    """Parse a string as a TIME in microseconds. A date without a time gives 0, which is midnight."""
    found = parse_partial_date(text) if _DATED.match(text) else None
    return 0 if found is not None and found.is_date else _time_with_warnings(text)


@in_python("my_time_text")
def printed_time(microseconds: int, fsp: int) -> str:
    return time_text(microseconds, fsp).decode()


_OFFSET: Final = re.compile(r"(?<=:\d\d)[+-]\d\d:\d\d$", re.ASCII)


@in_python("my_json_moment", warns=True)
def json_datetime(text: str) -> datetime | None:
    """Parse a JSON string strictly as a datetime, ignoring a trailing UTC offset.

    An invalid string gives None and warning 3156.
    """
    found = try_temporal(_OFFSET.sub("", text))
    if found is None or text.endswith("Z"):
        warn(
            ErrorCode.INVALID_JSON_VALUE_FOR_CAST,
            "Invalid JSON value for CAST to DATETIME from column json_extract at row 1",
        )
        return None
    return found.moment


@in_python("my_json_clock", warns=True)
def json_time(text: str) -> int | None:
    """Parse a JSON string as a TIME in microseconds, or return None with warning 3156.

    The string must contain a colon or be a full datetime in digits.
    """
    microseconds, whole = read_time(_OFFSET.sub("", text))
    if not whole or "T" in text or (":" not in text and len(text.strip()) < len("YYMMDDhhmmss")):
        warn(
            ErrorCode.INVALID_JSON_VALUE_FOR_CAST,
            "Invalid JSON value for CAST to TIME from column json_extract at row 1",
        )
        return None
    return microseconds


# Arithmetic on strings that may hold either a datetime or a time. DuckDB handles operands of known types.


@in_python("my_time_added", warns=True)
def time_added(text: str, added_us: int) -> str | None:
    """Implement ADDTIME for a string. The result is a datetime or a time string, like the input."""
    value = _parse_datetime_or_time(text)
    if value is None:
        return None
    is_moment, total = value[0], value[1] + added_us
    if not is_moment:
        total = max(-MAX_TIME_US, min(total, MAX_TIME_US))
        return time_text(total, 6 if total % 1_000_000 else 0).decode()
    try:
        return (EPOCH + timedelta(microseconds=total)).isoformat(" ")
    except OverflowError:
        return None


@in_python("my_time_between", warns=True)
def time_between(text: str, other: str) -> int | None:
    """Implement TIMEDIFF for two strings, in microseconds. Mixing a datetime and a time gives None."""
    one, two = _parse_datetime_or_time(text), _parse_datetime_or_time(other)
    if one is None or two is None or one[0] != two[0]:
        return None
    return max(-MAX_TIME_US, min(one[1] - two[1], MAX_TIME_US))


def _parse_datetime_or_time(text: str) -> tuple[bool, int] | None:
    """Parse a datetime or a time, and return whether it has a date and its value in microseconds."""
    if _DATED.match(text):
        found = _datetime_with_warnings(text)
        return None if found is None else (True, (found.moment - EPOCH) // MICROSECOND)
    micros = _time_with_warnings(text)
    return None if micros is None else (False, micros)


in_python("my_written_number")(pad_date_number)
in_python("my_amount")(parse_compound_interval)
