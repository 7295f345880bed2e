"""Implements DATE_FORMAT, STR_TO_DATE and week numbers. MySQL manual: Date and Time Functions."""

from __future__ import annotations

import calendar
import re
from collections.abc import Callable, Mapping
from datetime import MINYEAR, date, datetime, time, timedelta
from typing import Final, TypeVar

from sqlglot import exp

from z4sql.mysql.binder.expression_types import DATE, NUMBERS, TEXT, Types
from z4sql.mysql.binder.expression_types import datetime as datetime_type
from z4sql.mysql.binder.expression_types import time as time_type
from z4sql.mysql.binder.fold import GET_FORMAT_STRINGS, ConstantFolder, Text
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.lowering.expressions import Lowering
from z4sql.mysql.lowering.functions.date_parsing import parse_partial_date
from z4sql.mysql.lowering.functions.python_code import in_python
from z4sql.mysql.lowering.functions.registry import Arguments, function
from z4sql.mysql.lowering.tree import Constant, Node, Operand, call, clause, join_operands, sql
from z4sql.mysql.lowering.typed import Typed, as_text, constant_text, number, to_time
from z4sql.mysql.memory import cache_patterns
from z4sql.mysql.values.temporal import DAY_US, EPOCH, MICROSECOND
from z4sql.mysql.values.types import Kind, SqlType
from z4sql.mysql.values.warnings import truncate_for_message, warn

_SAME: Final = "HSYabdfjmpy%"
"""The format specifiers that mean the same in MySQL as in DuckDB's and Python's strftime."""
_STRFTIME: Final = {letter: f"%{letter}" for letter in _SAME} | {
    "I": "%I",
    "M": "%B",
    "T": "%H:%M:%S",
    "W": "%A",
    "c": "%-m",
    "e": "%-d",
    "h": "%I",
    "i": "%M",
    "k": "%-H",
    "l": "%-I",
    "r": "%I:%M:%S %p",
    "s": "%S",
}
_COMPUTED: Final = {
    "D": "(day({0})::varchar||case when day({0}) in (11,12,13) then 'th' when day({0})%10=1 then 'st'"
    " when day({0})%10=2 then 'nd' when day({0})%10=3 then 'rd' else 'th' end)",
    "U": "lpad(my_week_sunday({0})::varchar,2,'0')",
    "u": "lpad((case when isoyear({0})<year({0}) then 0 when isoyear({0})>year({0}) then 53"
    " else weekofyear({0}) end)::varchar,2,'0')",
    "v": "strftime({0},'%V')",
    "x": "strftime({0},'%G')",
    "w": "dayofweek({0})::varchar",
    "V": "lpad((my_year_week({0})%100)::varchar,2,'0')",
    "X": "(my_year_week({0})//100)::varchar",
}
_PIECE: Final = re.compile(r"%(.)|(.)", re.DOTALL)


def format_argument(lowering: Lowering, node: exp.Expression) -> str | Typed:
    """Return a format argument as a Python string if it is constant, or else as a string expression."""
    value = as_text(lowering.expression(node))
    known = constant_text(value)
    return value if known is None else known


def format_timestamp(moment: Operand, pattern: str | Typed) -> Node:
    """Build the expression that formats the timestamp ``moment`` with a DATE_FORMAT pattern."""
    if isinstance(pattern, Typed):
        return sql("my_date_format({}, {})", moment, pattern)
    if not pattern:
        return sql("null::varchar")
    parts: list[Node] = []
    plain = ""
    for letter, other in _PIECE.findall(pattern):
        if letter not in _COMPUTED:
            plain += _STRFTIME.get(letter, letter) if letter else other.replace("%", "%%")
            continue
        if plain:
            parts.append(call("strftime", moment, Constant(plain)))
            plain = ""
        parts.append(sql(_COMPUTED[letter], moment))
    if plain:
        parts.append(call("strftime", moment, Constant(plain)))
    return parts[0] if len(parts) == 1 else sql("({})", join_operands(" || ", parts))


@function("DATE_FORMAT", TEXT)
def _date_format(lowering: Lowering, arguments: Arguments) -> Node:
    value, pattern = lowering.expression(arguments[0]), format_argument(lowering, arguments[1])
    pattern_operand = Constant(pattern) if isinstance(pattern, str) else pattern

    def of_zeros(text: Operand) -> Node:
        printed = call("my_zero_date", text, pattern_operand)
        # A number below 101 (January 1, as MMDD) is not a date.
        return sql("(case when {} >= 101 then {} end)", number(value), printed) if is_number else printed

    is_number = value.kind in NUMBERS
    return with_zeros(lowering, value, lambda moment: format_timestamp(moment, pattern), of_zeros, day=False)


@in_python("my_date_format")
def date_format(moment: datetime, pattern: str) -> str | None:
    """Implement DATE_FORMAT in Python, for patterns that are not constant. An empty one gives NULL."""

    def written(found: re.Match[str]) -> str:
        match found[1]:
            case "D":
                ending = {1: "st", 2: "nd", 3: "rd"}.get(moment.day % 10, "th")
                return f"{moment.day}{'th' if 11 <= moment.day <= 13 else ending}"
            case "U" | "u" | "V" | "v" as letter:
                return f"{week_number(moment, 'UuVv'.index(letter)):02d}"
            case "X" | "x" as letter:
                return f"{year_week(moment, 'Xx'.index(letter)) // 100:04d}"
            case "w":
                return f"{moment:%w}"
            case letter:
                return moment.strftime(_STRFTIME.get(letter, letter))

    return re.sub("%(.)", written, pattern, flags=re.DOTALL) if pattern else None


@in_python("my_zero_date")
def zero_date(text: str, pattern: str) -> str | None:
    """Implement DATE_FORMAT for a date with a zero year, month or day. Return None for other input."""
    found = parse_partial_date(text)
    if found is None or all(found.fields[:3]) or (not found.fields[1] and re.search("%[Mb]", pattern)):
        return None
    year, month, day, hour, minute, second = found.fields
    parts = {"Y": f"{year:04d}", "y": f"{year % 100:02d}", "f": found.fraction[:6].ljust(6, "0")}
    parts |= {} if month else {"m": "00", "c": "0"}
    parts |= {} if day else {"d": "00", "e": "0", "D": "0th"}
    timestamp = datetime(max(year, MINYEAR + 1), month or 1, day or 1, hour, minute, second)
    # For week numbers and weekdays, a zero day or month counts as the one before the first.
    counted = timestamp - timedelta(days=(0 if month else 31) + (0 if day else 1))

    def known(letter: re.Match[str]) -> str:
        if letter[1] in "UVWXajuvwx":
            return date_format(counted, letter[0]) or ""
        return parts.get(letter[1], letter[0])

    return date_format(timestamp, re.sub("%(.)", known, pattern))


def with_zeros(
    lowering: Lowering,
    value: Typed,
    part: Callable[[Operand], Node],
    of_zeros: Callable[[Operand], Node],
    *,
    day: bool = True,
) -> Node:
    """Build a date function that also accepts dates with a zero month or day, such as ``2024-00-00``.

    Only strings and numbers can hold such dates, because they are not valid timestamps.

    Args:
        lowering: The state of the translation.
        value: The date argument.
        part: A function that builds the result from a valid timestamp.
        of_zeros: A function that builds the result from the string form of a date with a zero field.
        day: Whether only the date is needed. See `to_datetime`.
    """
    moment = lowering.to_datetime(value, day=day)
    if value.kind is Kind.STRING and not isinstance(moment.node, Constant):
        plain = part(call("my_written_moment", value))
        return sql("coalesce({}, {}, {})", plain, of_zeros(value), part(moment))
    if value.kind in NUMBERS:
        written = call("my_written_number", as_text(number(value)))
        return sql("coalesce({}, {})", of_zeros(written), part(moment))
    return part(moment)


def time_of_day(value: Typed) -> Typed:
    """Convert ``value`` to a TIME, treating a string or number that holds only a date as midnight.

    This differs from TIME(), which parses such a value as a time.
    """
    if value.kind not in NUMBERS | {Kind.STRING}:
        return to_time(value)
    return Typed(call("my_time_of_day", as_text(value)), time_type(6))


@function("TIME_FORMAT", TEXT)
def _time_format(lowering: Lowering, arguments: Arguments) -> Node:
    value, pattern = (lowering.expression(argument) for argument in arguments)
    return call("my_time_format", time_of_day(value), as_text(pattern))


@in_python("my_time_format")
def time_format(microseconds: int, pattern: str) -> str | None:
    """Implement TIME_FORMAT, whose hours may exceed 24.

    The result is None if the pattern needs a calendar date, as weekday names, month names and week numbers
    do.
    """
    if set(re.findall("%(.)", pattern)) & set("DMUVWXabjuvwx"):
        return None
    hours = abs(microseconds) // 3_600_000_000
    parts = {"H": f"{hours:02d}", "k": f"{hours}", "T": f"{hours:02d}:%i:%s"}
    parts |= {"Y": "0000", "c": "0", "e": "0", **dict.fromkeys("dmy", "00")}
    written = re.sub("%(.)", lambda found: parts.get(found[1], found[0]), pattern)
    text = date_format(EPOCH + timedelta(microseconds=abs(microseconds) % DAY_US), written)
    if text is None:
        return None
    return f"-{text}" if microseconds < 0 else text


@function("GET_FORMAT", TEXT)
def _get_format(lowering: Lowering, arguments: Arguments) -> Node:
    formats, standard = GET_FORMAT_STRINGS[arguments[0].name], as_text(lowering.expression(arguments[1]))
    known = formats.get((constant_text(standard) or "").upper())
    if known:
        return Constant(known)
    cases = [clause("when {} then {}", Constant(name), Constant(form)) for name, form in formats.items()]
    return clause("(case upper({}) {} end)", standard, join_operands(" ", cases))


# Weeks. MySQL manual: WEEK(date[,mode]).


def _first_week(year: int, mode: int) -> int:
    """Return the day ordinal on which week 1 of ``year`` starts, for the WEEK() mode ``mode``."""
    before = year - 1
    first = 365 * before + before // 4 - before // 100 + before // 400 + 1
    weekday = (first + 6) % 7 if mode & 1 else first % 7
    # Depending on the mode, week 1 is the first week that starts in the year or the first with four days in
    # it.
    must_start_week = bool(mode & 1) == bool(mode & 4)
    if weekday > (0 if must_start_week else 3):
        return first - weekday + 7
    return first - weekday


def _week(moment: datetime, mode: int, *, in_year: bool) -> tuple[int, int]:
    """Return the year and the week number of ``moment``.

    If ``in_year`` is true, the year is always the date's own, and days before week 1 are in week 0.
    """
    day, year = moment.toordinal(), moment.year
    if not in_year:
        if day >= _first_week(year + 1, mode):
            year += 1
        elif day < _first_week(year, mode):
            year -= 1
    return year, (day - _first_week(year, mode)) // 7 + 1


@in_python("my_week")
def week_number(moment: datetime, mode: int) -> int:
    """Implement WEEK(): return the week number of ``moment`` under MySQL's week ``mode`` (0 to 7)."""
    return _week(moment, mode, in_year=not mode & 2)[1]


@in_python("my_year_week_in")
def year_week(moment: datetime, mode: int) -> int:
    """Implement YEARWEEK(): return the year and week as YYYYWW, under MySQL's week ``mode`` (0 to 7)."""
    year, number = _week(moment, mode, in_year=False)
    return year * 100 + number


# STR_TO_DATE. MySQL manual: STR_TO_DATE(); DATE_FORMAT() (its specifiers).

_CLOCK_PARTS: Final = re.compile("%[HhIiklsSTrpf]")
_DAY_PARTS: Final = re.compile("%[aBbcDdejMmUuVvWwXxYy]")
_MONTHS, _DAYS = tuple(calendar.month_name)[1:], tuple(calendar.day_name)
_DIGITS: Final = {"Y": 4, "X": 4, "x": 4, "j": 3, "f": 6, "w": 1}
"""The maximum number of digits that STR_TO_DATE reads for each numeric specifier. The default is two."""
_NAMES: Final = {"M": _MONTHS, "b": tuple(calendar.month_abbr)[1:], "W": _DAYS, "a": tuple(calendar.day_abbr)}
_SKIPPED: Final = {".": r"[^\w\s]*+", "@": r"[^\W\d_]*+", "#": "[0-9]*+"}

_T = TypeVar("_T")


def _type_of_parsed(types: Types, arguments: Arguments) -> SqlType:
    """Return the type of STR_TO_DATE, which depends on the specifiers if the format is a constant."""
    known = ConstantFolder(types.context).fold_without_engine(arguments[1])
    if not isinstance(known, Text):
        return datetime_type(6)
    if not _CLOCK_PARTS.search(known.value):
        return DATE
    fsp = 6 if "%f" in known.value else 0
    return datetime_type(fsp) if _DAY_PARTS.search(known.value) else time_type(fsp)


@function("STR_TO_DATE", _type_of_parsed)
def _str_to_date(lowering: Lowering, arguments: Arguments) -> Node:
    text, pattern = (as_text(lowering.expression(each)) for each in arguments)
    if lowering.result_type.kind is Kind.TIME:
        return call("my_str_to_time", text, pattern)
    parsed = call("my_str_to_date", text, pattern)
    return sql("{}::date", parsed) if lowering.result_type.kind is Kind.DATE else parsed


@in_python("my_str_to_date", warns=True)
def str_to_date(text: str, pattern: str) -> datetime | None:
    """Implement STR_TO_DATE for a date or datetime result. Invalid input gives None and a warning.

    If ``text`` ends before the pattern does, the remaining fields are zero.
    """
    kind = "datetime" if _CLOCK_PARTS.search(pattern) else "date"

    def build(parts: Mapping[str, str]) -> datetime:
        return datetime.combine(_day(parts), time()) + _clock(parts)

    return _parse_with_pattern(text, pattern, ("datetime", kind), build)


@in_python("my_str_to_time", warns=True)
def str_to_time(text: str, pattern: str) -> int | None:
    """Implement STR_TO_DATE for a pattern without date specifiers, returning a TIME in microseconds."""
    return _parse_with_pattern(text, pattern, ("time", "time"), lambda parts: _clock(parts) // MICROSECOND)


def _parse_with_pattern(
    text: str, pattern: str, kinds: tuple[str, str], build: Callable[[Mapping[str, str]], _T]
) -> _T | None:
    """Match ``text`` against ``pattern`` and build a value with ``build``, or return None if it is invalid.

    ``kinds`` holds the type names for two warnings: an invalid value, and trailing characters.
    """
    form, letters = _compile_pattern(pattern)
    found = form.match(text)
    try:
        if found is None:
            raise ValueError
        parts = zip(letters, found.groups(), strict=True)
        value = build({letter: part for letter, part in parts if part is not None})
    except (ValueError, OverflowError):
        warn(
            ErrorCode.WRONG_VALUE_FOR_TYPE,
            f"Incorrect {kinds[0]} value: '{truncate_for_message(text)}' for function str_to_date",
        )
        return None
    if text[found.end() :].strip():
        warn(
            ErrorCode.TRUNCATED_WRONG_VALUE,
            f"Truncated incorrect {kinds[1]} value: '{truncate_for_message(text)}'",
        )
    return value


@cache_patterns
def _compile_pattern(pattern: str) -> tuple[re.Pattern[str], str]:
    """Compile a STR_TO_DATE pattern, and return the regex with the specifier letter of each group."""
    pattern = pattern.replace("%T", "%H:%i:%S").replace("%r", "%I:%i:%S %p")
    pieces = [(letter, plain) for letter, plain in _PIECE.findall(pattern) if letter or not plain.isspace()]
    fields = [_part(letter) if letter else re.escape(plain) for letter, plain in pieces]
    # The input may end after any field. All repetitions are possessive, because MySQL does not backtrack.
    form = "".join(rf"\s*+(?:\Z|{field})" if at else rf"\s*+{field}" for at, field in enumerate(fields))
    return re.compile(form), "".join(letter for letter, _ in pieces)


def _part(letter: str) -> str:
    if letter in _NAMES:
        return rf"((?i:{'|'.join(_NAMES[letter])}))(?![^\W\d_])"
    if letter in _SKIPPED:
        return f"({_SKIPPED[letter]})"
    if letter == "p":
        return "((?i:[AP]M))"
    if letter not in "DHISUVXYcdefhijklmsuvwxy":
        return "((?!))"
    # %D is followed by an ordinal suffix, as in 1st, 2nd, 3rd and 4th.
    return rf"([0-9]{{1,{_DIGITS.get(letter, 2)}}}+){'.{0,2}+' if letter == 'D' else ''}"


def _number(parts: Mapping[str, str], letters: str) -> int:
    return next((int(parts[letter]) for letter in letters if letter in parts), 0)


def _clock(parts: Mapping[str, str]) -> timedelta:
    """Return the time of day from parsed fields, which are keyed by specifier letter.

    Raises:
        ValueError: If the fields are not a valid time.
    """
    hour, minute, second = (_number(parts, letters) for letters in ("HkhIl", "i", "sS"))
    is_halved = any(letter in parts for letter in "hIl")
    if (is_halved and not 1 <= hour <= 12) or ("p" in parts and not is_halved):
        raise ValueError
    if is_halved:
        hour %= 12
        if parts.get("p", "").upper() == "PM":
            hour += 12
    micros = int(parts.get("f", "").ljust(6, "0"))
    return datetime.combine(date.min, time(hour, minute, second, micros)) - datetime.min


def _day(parts: Mapping[str, str]) -> date:
    """Return the date from parsed fields, which are keyed by specifier letter.

    Raises:
        ValueError: If the fields are not a valid date.
    """
    year = _number(parts, "Yy")
    if len(parts.get("Y") or parts.get("y") or "none") <= 2:
        year += 2000 if year < 70 else 1900
    weekday = (_number(parts, "w") or 7) if "w" in parts else _name_position(parts, _DAYS, "Wa")
    if weekday and (letter := next((each for each in "UuVv" if each in parts), "")):
        mode = "UuVv".index(letter)
        # %V requires the year as %X, and %v requires it as %x. %U and %u allow neither.
        if [each for each in "Xx" if each in parts] != (["Xx"[mode - 2]] if mode > 1 else []):
            raise ValueError
        number = int(parts[letter])
        if number > 53 or (mode > 1 and not number):
            raise ValueError
        first = _first_week(_number(parts, "Xx") if mode > 1 else year, mode)
        return date.fromordinal(first + 7 * (number - 1) + (weekday - 1 if mode & 1 else weekday % 7))
    if _number(parts, "j"):
        return date(year, 1, 1) + timedelta(_number(parts, "j") - 1)
    return date(year, _number(parts, "mc") or _name_position(parts, _MONTHS, "Mb"), _number(parts, "deD"))


def _name_position(parts: Mapping[str, str], names: tuple[str, ...], letters: str) -> int:
    """Return the 1-based position in ``names`` of the parsed month or weekday name, or 0 if absent."""
    found = next((parts[letter][:3].title() for letter in letters if letter in parts), "")
    return [name[:3] for name in names].index(found) + 1 if found else 0
