"""Implements STR_TO_DATE. MySQL manual: STR_TO_DATE(); DATE_FORMAT() (its specifiers).

The pattern is compiled to a regular expression that has one group for each specifier. The date and the time
are then built from the text of those groups.
"""

import calendar
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from typing import Final

from z4sql.mysql.binder.expression_types import DATE, Types
from z4sql.mysql.binder.expression_types import datetime as datetime_type
from z4sql.mysql.binder.expression_types import time as time_type
from z4sql.mysql.binder.fold import ConstantFolder, Text
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.lowering.expressions import Lowering
from z4sql.mysql.lowering.functions.date_formats import PATTERN_PIECE, WEEK_MODES
from z4sql.mysql.lowering.functions.python_code import in_python
from z4sql.mysql.lowering.functions.registry import Arguments, function
from z4sql.mysql.lowering.functions.weeks import MONDAY_MODES, first_week_start
from z4sql.mysql.lowering.tree import Node, call, sql
from z4sql.mysql.lowering.typed import as_text
from z4sql.mysql.memory import cache_patterns
from z4sql.mysql.values.temporal import MICROSECOND
from z4sql.mysql.values.types import Kind, SqlType
from z4sql.mysql.values.warnings import truncate_for_message, warn

_TIME_SPECIFIER: Final = re.compile("%[HhIiklsSTrpf]")
_DATE_SPECIFIER: Final = re.compile("%[aBbcDdejMmUuVvWwXxYy]")

_NUMERIC_LETTERS: Final = "DHISUVXYcdefhijklmsuvwxy"
_MAX_DIGITS: Final = {"Y": 4, "X": 4, "x": 4, "j": 3, "f": 6, "w": 1}
"""The maximum number of digits that STR_TO_DATE reads for each numeric specifier. The default is two."""
_MONTHS: Final = tuple(calendar.month_name)[1:]
_WEEKDAYS: Final = tuple(calendar.day_name)
_NAMES: Final = {
    "M": _MONTHS,
    "b": tuple(calendar.month_abbr)[1:],
    "W": _WEEKDAYS,
    "a": tuple(calendar.day_abbr),
}
_SKIPPED: Final = {".": r"[^\w\s]*+", "@": r"[^\W\d_]*+", "#": "[0-9]*+"}
"""The regular expressions for ``%.``, ``%@`` and ``%#``, which skip punctuation, letters and digits."""
_WEEK_YEAR_LETTERS: Final = {"U": "", "u": "", "V": "X", "v": "x"}
"""For each week specifier, the specifier that must give the week's year. %U and %u allow neither."""

type _Fields = Mapping[str, str]
"""The text that each specifier has matched, keyed by the specifier's letter."""


# --- translation to SQL


def _str_to_date_type(types: Types, arguments: Arguments) -> SqlType:
    """Return the type of STR_TO_DATE, which depends on the specifiers if the format is a constant."""
    pattern = ConstantFolder(types.context).fold_without_engine(arguments[1])
    if not isinstance(pattern, Text):
        return datetime_type(6)
    if not _TIME_SPECIFIER.search(pattern.value):
        return DATE

    fsp = 6 if "%f" in pattern.value else 0
    if _DATE_SPECIFIER.search(pattern.value):
        return datetime_type(fsp)
    return time_type(fsp)


@function("STR_TO_DATE", _str_to_date_type)
def _str_to_date(lowering: Lowering, arguments: Arguments) -> Node:
    text, pattern = (as_text(lowering.expression(argument)) for argument in arguments)
    if lowering.result_type.kind is Kind.TIME:
        return call("my_str_to_time", text, pattern)

    moment = call("my_str_to_date", text, pattern)
    if lowering.result_type.kind is Kind.DATE:
        return sql("{}::date", moment)
    return moment


# --- matching the pattern


@in_python("my_str_to_date", warns=True)
def str_to_date(text: str, pattern: str) -> datetime | None:
    """Implement STR_TO_DATE for a date or datetime result. Invalid input gives None and a warning.

    If ``text`` ends before the pattern does, the remaining fields are zero.
    """

    def build(fields: _Fields) -> datetime:
        midnight = datetime.combine(_build_date(fields), time())
        return midnight + _build_time(fields)

    result_kind = "datetime" if _TIME_SPECIFIER.search(pattern) else "date"
    return _parse_with_pattern(text, pattern, build, invalid_kind="datetime", truncated_kind=result_kind)


@in_python("my_str_to_time", warns=True)
def str_to_time(text: str, pattern: str) -> int | None:
    """Implement STR_TO_DATE for a pattern without date specifiers, returning a TIME in microseconds."""

    def build(fields: _Fields) -> int:
        return _build_time(fields) // MICROSECOND

    return _parse_with_pattern(text, pattern, build, invalid_kind="time", truncated_kind="time")


def _parse_with_pattern[T](
    text: str, pattern: str, build: Callable[[_Fields], T], *, invalid_kind: str, truncated_kind: str
) -> T | None:
    """Match ``text`` against ``pattern`` and build a value with ``build``, or return None if it is invalid.

    ``invalid_kind`` is the name of the type in the warning about an invalid value, and ``truncated_kind`` is
    its name in the warning about trailing characters.
    """
    expression, letters = _compile_pattern(pattern)
    match = expression.match(text)

    value = None
    if match is not None:
        # A group is None if the text ended before its specifier.
        groups = zip(letters, match.groups(), strict=True)
        fields = {letter: field for letter, field in groups if field is not None}
        with suppress(ValueError, OverflowError):
            value = build(fields)

    if match is None or value is None:
        warn(
            ErrorCode.WRONG_VALUE_FOR_TYPE,
            f"Incorrect {invalid_kind} value: '{truncate_for_message(text)}' for function str_to_date",
        )
        return None

    if text[match.end() :].strip():
        warn(
            ErrorCode.TRUNCATED_WRONG_VALUE,
            f"Truncated incorrect {truncated_kind} value: '{truncate_for_message(text)}'",
        )
    return value


@cache_patterns
def _compile_pattern(pattern: str) -> tuple[re.Pattern[str], str]:
    """Compile a STR_TO_DATE pattern, and return the regex with the specifier letter of each group."""
    pattern = pattern.replace("%T", "%H:%i:%S").replace("%r", "%I:%i:%S %p")

    pieces = []
    letters = []
    for letter, literal in PATTERN_PIECE.findall(pattern):
        if letter:
            pieces.append(_specifier_expression(letter))
            letters.append(letter)
        elif not literal.isspace():
            pieces.append(re.escape(literal))

    # White space may precede any piece, and the input may end after any piece. All repetitions are
    # possessive, because MySQL does not backtrack.
    required = [rf"\s*+{piece}" for piece in pieces[:1]]
    optional = [rf"\s*+(?:\Z|{piece})" for piece in pieces[1:]]
    return re.compile("".join(required + optional)), "".join(letters)


def _specifier_expression(letter: str) -> str:
    """Return the regular expression for a specifier, which has exactly one group."""
    if letter in _NAMES:
        # No letter may follow the name, so %b does not match the start of "January".
        names = "|".join(_NAMES[letter])
        return rf"((?i:{names}))(?![^\W\d_])"
    if letter in _SKIPPED:
        return f"({_SKIPPED[letter]})"
    if letter == "p":
        return "((?i:[AP]M))"
    if letter not in _NUMERIC_LETTERS:
        return "((?!))"  # An unknown specifier never matches.

    max_digits = _MAX_DIGITS.get(letter, 2)
    digits = f"([0-9]{{1,{max_digits}}}+)"
    if letter == "D":
        return digits + ".{0,2}+"  # Skip the ordinal suffix, as in 1st, 2nd, 3rd and 4th.
    return digits


# --- building the value


def _build_time(fields: _Fields) -> timedelta:
    """Return the time since midnight.

    Raises:
        ValueError: If the fields are not a valid time.
    """
    hour = _get_number(fields, "HkhIl")
    minute = _get_number(fields, "i")
    second = _get_number(fields, "sS")
    microsecond = int(fields.get("f", "").ljust(6, "0"))

    is_12_hour_clock = any(letter in fields for letter in "hIl")
    if is_12_hour_clock:
        if not 1 <= hour <= 12:
            raise ValueError
        hour %= 12
        if fields.get("p", "").upper() == "PM":
            hour += 12
    elif "p" in fields:
        raise ValueError

    # Unlike `timedelta`, `time` checks the range of each field.
    time_of_day = time(hour, minute, second, microsecond)
    return datetime.combine(date.min, time_of_day) - datetime.min


def _build_date(fields: _Fields) -> date:
    """Return the date that a week and a weekday, a day of the year, or a month and a day give.

    Raises:
        ValueError: If the fields are not a valid date.
    """
    year = _get_year(fields)

    weekday = _get_weekday(fields)
    week_letters = [letter for letter in WEEK_MODES if letter in fields]
    if weekday and week_letters:
        return _build_date_in_week(fields, week_letters[0], year, weekday)

    day_of_year = _get_number(fields, "j")
    if day_of_year:
        return date(year, 1, 1) + timedelta(days=day_of_year - 1)

    month = _get_number(fields, "mc") or _get_name_position(fields, "Mb", _MONTHS)
    day = _get_number(fields, "deD")
    return date(year, month, day)


def _build_date_in_week(fields: _Fields, week_letter: str, year: int, weekday: int) -> date:
    """Return the date of ``weekday`` (Monday is 1) in the week that the specifier ``week_letter`` matched.

    Raises:
        ValueError: If the week is out of range, or if its year has the wrong specifier.
    """
    year_letter = "".join(letter for letter in "Xx" if letter in fields)
    if year_letter != _WEEK_YEAR_LETTERS[week_letter]:
        raise ValueError
    if year_letter:
        year = int(fields[year_letter])

    # Week 0 exists only in a calendar year. With %X or %x, those days belong to the previous year.
    week = int(fields[week_letter])
    if week > 53 or (year_letter and week == 0):
        raise ValueError

    mode = WEEK_MODES[week_letter]
    week_start = first_week_start(year, mode) + 7 * (week - 1)
    days_into_week = weekday - 1 if mode in MONDAY_MODES else weekday % 7
    return date.fromordinal(week_start + days_into_week)


def _get_year(fields: _Fields) -> int:
    """Return the year, or 0 if there is none. One or two digits mean a year from 1970 to 2069."""
    digits = fields.get("Y") or fields.get("y")
    if not digits:
        return 0

    year = int(digits)
    if len(digits) > 2:
        return year
    return 2000 + year if year < 70 else 1900 + year


def _get_weekday(fields: _Fields) -> int:
    """Return the weekday, where Monday is 1 and Sunday is 7, or 0 if there is none."""
    if "w" in fields:
        return int(fields["w"]) or 7  # %w writes Sunday as 0.
    return _get_name_position(fields, "Wa", _WEEKDAYS)


def _get_number(fields: _Fields, letters: str) -> int:
    """Return the number for the first of the specifiers ``letters`` that is present, or 0 if none is."""
    for letter in letters:
        if letter in fields:
            return int(fields[letter])
    return 0


def _get_name_position(fields: _Fields, letters: str, names: tuple[str, ...]) -> int:
    """Return the 1-based position in ``names`` of the parsed month or weekday name, or 0 if absent."""
    for letter in letters:
        if letter in fields:
            abbreviations = [name[:3] for name in names]
            abbreviation = fields[letter][:3].title()
            return abbreviations.index(abbreviation) + 1
    return 0
