"""Functions that the engine calls to convert strings to dates and times, with MySQL's warnings.

The parsing itself is in `z4sql.mysql.values.date_parsing` and `z4sql.mysql.values.temporal`.
"""

import re
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Final, NamedTuple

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
"""Pattern for strings that start with a date rather than a time.

It matches ``2024-01-31``, ``20240131`` and ``240131103045``, but not ``10:30:45`` or ``103045``.
"""


# Conversions that DuckDB calls. The variants for constants warn once rather than once per row.


def _register_parsers(kind: str, on_warning: Callable[[int, str], None]) -> None:
    """Register the functions that parse a string as a datetime, date or time.

    ``kind`` becomes part of their names, and ``on_warning`` records their warnings.
    """

    @in_python(f"my_{kind}_datetime", warns=True)
    def any_datetime(text: str) -> datetime | None:
        parsed = _datetime_with_warnings(text, on_warning)
        return None if parsed is None else parsed.moment

    @in_python(f"my_{kind}_day", warns=True)
    def any_day(text: str) -> datetime | None:
        """Parse a datetime string for an SQL function that uses only the date part.

        Invalid input produces MySQL's warning for an invalid date.
        """
        parsed = read_temporal(text)
        if parsed is None or parsed.has_trailing_text:
            on_warning(
                ErrorCode.TRUNCATED_WRONG_VALUE,
                f"Truncated incorrect date value: '{truncate_for_message(text)}'",
            )
        return None if parsed is None else parsed.moment

    @in_python(f"my_{kind}_time", warns=True)
    def any_time(text: str) -> int | None:
        return _time_with_warnings(text, on_warning)


_register_parsers("any", warn)
_register_parsers("constant", warn_once)


def _datetime_with_warnings(text: str, on_warning: Callable[[int, str], None] = warn) -> Temporal | None:
    parsed = read_temporal(text)
    if parsed is None:
        on_warning(
            ErrorCode.TRUNCATED_WRONG_VALUE, f"Incorrect datetime value: '{truncate_for_message(text)}'"
        )
    elif parsed.has_trailing_text:
        kind = "date" if parsed.is_date else "datetime"
        on_warning(
            ErrorCode.TRUNCATED_WRONG_VALUE,
            f"Truncated incorrect {kind} value: '{truncate_for_message(text)}'",
        )
    return parsed


def _time_with_warnings(text: str, on_warning: Callable[[int, str], None] = warn) -> int | None:
    microseconds, is_exact = read_time(text)
    if not is_exact:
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
    parsed = split_temporal(text)
    if parsed is None:
        return None

    year, month, day, hour, minute, second = parsed.fields
    if year == month == day == 0:
        return None

    # Let `datetime` check the ranges, with 1 in place of each zero.
    try:
        datetime(year or 1, month or 1, day or 1, hour, minute, second)
    except ValueError:
        return None
    return parsed


@in_python("my_day_if_dated")
def day_if_dated(text: str) -> int | None:
    """Return the day of the month from the date string ``text``.

    Return 0 if the string holds only a time of day, and None if it holds an invalid date.
    """
    parsed = parse_partial_date(text)
    if not _DATED.match(text):
        return 0
    if parsed is None:
        return None

    _, _, day, *_ = parsed.fields
    return day


@in_python("my_time_of_day", warns=True)
def time_of_day(text: str) -> int | None:
    """Parse a string as a TIME in microseconds. A date without a time gives 0, which is midnight."""
    if _DATED.match(text):
        parsed = parse_partial_date(text)
        if parsed is not None and parsed.is_date:
            return 0
    return _time_with_warnings(text)


@in_python("my_time_text")
def printed_time(microseconds: int, fsp: int) -> str:
    return time_text(microseconds, fsp).decode()


# Conversions of JSON strings.

_OFFSET: Final = re.compile(r"(?<=:\d\d)[+-]\d\d:\d\d$", re.ASCII)
"""Pattern for the UTC offset after a time, such as ``+02:00`` in ``10:30:45+02:00``."""


@in_python("my_json_moment", warns=True)
def json_datetime(text: str) -> datetime | None:
    """Parse a JSON string strictly as a datetime, ignoring a trailing UTC offset.

    An invalid string gives None and warning 3156.
    """
    parsed = try_temporal(_OFFSET.sub("", text))
    if parsed is None or text.endswith("Z"):
        warn(
            ErrorCode.INVALID_JSON_VALUE_FOR_CAST,
            "Invalid JSON value for CAST to DATETIME from column json_extract at row 1",
        )
        return None
    return parsed.moment


@in_python("my_json_clock", warns=True)
def json_time(text: str) -> int | None:
    """Parse a JSON string as a TIME in microseconds, or return None with warning 3156.

    The string must contain a colon or be a full datetime in digits.
    """
    microseconds, is_exact = read_time(_OFFSET.sub("", text))
    has_time_form = ":" in text or len(text.strip()) >= len("YYMMDDhhmmss")
    if not is_exact or "T" in text or not has_time_form:
        warn(
            ErrorCode.INVALID_JSON_VALUE_FOR_CAST,
            "Invalid JSON value for CAST to TIME from column json_extract at row 1",
        )
        return None
    return microseconds


# Arithmetic on strings that may hold either a datetime or a time. DuckDB handles operands of known types.


class _DatetimeOrTime(NamedTuple):
    """A datetime in microseconds since 1970 if ``has_date`` is true, and otherwise a TIME in microseconds."""

    has_date: bool
    microseconds: int


@in_python("my_time_added", warns=True)
def time_added(text: str, added_us: int) -> str | None:
    """Implement ADDTIME for a string. The result is a datetime or a time string, like the input."""
    base = _parse_datetime_or_time(text)
    if base is None:
        return None
    total_us = base.microseconds + added_us

    if not base.has_date:
        total_us = _clamp_time(total_us)
        fsp = 6 if total_us % 1_000_000 else 0
        return time_text(total_us, fsp).decode()

    try:
        moment = EPOCH + timedelta(microseconds=total_us)
    except OverflowError:
        return None
    return moment.isoformat(" ")


@in_python("my_time_between", warns=True)
def time_between(left_text: str, right_text: str) -> int | None:
    """Implement TIMEDIFF for two strings, in microseconds. Mixing a datetime and a time gives None."""
    left = _parse_datetime_or_time(left_text)
    right = _parse_datetime_or_time(right_text)
    if left is None or right is None or left.has_date != right.has_date:
        return None
    return _clamp_time(left.microseconds - right.microseconds)


def _clamp_time(microseconds: int) -> int:
    return max(-MAX_TIME_US, min(microseconds, MAX_TIME_US))


def _parse_datetime_or_time(text: str) -> _DatetimeOrTime | None:
    """Parse a datetime or a time. An invalid string gives None and a warning."""
    if _DATED.match(text):
        parsed = _datetime_with_warnings(text)
        if parsed is None:
            return None
        return _DatetimeOrTime(has_date=True, microseconds=(parsed.moment - EPOCH) // MICROSECOND)

    microseconds = _time_with_warnings(text)
    if microseconds is None:
        return None
    return _DatetimeOrTime(has_date=False, microseconds=microseconds)


in_python("my_written_number")(pad_date_number)
in_python("my_amount")(parse_compound_interval)
