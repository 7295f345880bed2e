"""Interval arithmetic that bounds the value of a SQL expression while deliver_at lies in a given period.

An *enclosure* is a lower and an upper bound. Both are SQL expressions over the period's endpoints, so the
engine evaluates and compares them exactly as it does row values. An enclosure may be too wide but never too
narrow, and a NULL bound means that the bound is unknown.

A function is supported by adding a table entry that describes how its result varies with its arguments. Every
supported function returns NULL for a NULL argument, so no condition is TRUE for the NULL-padded rows of an
outer join.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import tzinfo
from decimal import Decimal
from enum import Enum, auto
from functools import partial
from itertools import pairwise
from typing import Final

from sqlglot import exp

from z4sql.mysql.binder.fold import DateTime, Number, Text
from z4sql.mysql.parser.nodes import build_call, function_name, is_closed, join_with_and
from z4sql.mysql.values.temporal import find_time_zone, fixed_offset_us, transitions
from z4sql.sql.planner.evaluator import EngineFolder

PERIOD: Final = "period"
"""The name of the table of candidate time periods that the planner tests a condition against.

Each row holds the first and last timestamp of one period, in the session's local time.
"""
FIRST: Final = "first_at"
LAST: Final = "last_at"


class Order(Enum):
    """The kind of value that an expression derives from a timestamp, such as a date or a number.

    The kind determines which comparisons sort the values chronologically. Kinds that are listed earlier give
    stronger guarantees about sorting.
    """

    TIME = auto()
    """A date or datetime. Its string form has fixed-width fields, so it also sorts correctly as a string."""
    DATED = auto()
    """A string that starts with a complete date, YYYY-MM-DD."""
    DIGITS = auto()
    """A value that starts with the year, and sorts correctly both as a string and by its numeric prefix."""
    NUMBER = auto()
    """A value that sorts correctly only as a number, so that 9 comes before 10."""


@dataclass(slots=True, frozen=True)
class Enclosure:
    """A lower and an upper bound on an expression's value while `deliver_at` is within a time period.

    Both bounds are SQL expressions over the period's endpoints.

    Attributes:
        order: The ordering under which the bounds hold. It is None for a constant, and for a string that is
            either known exactly or NULL.
        restricts_time: Whether a comparison with the value can restrict the `deliver_at` range to scan. This
            is False for a cyclic value such as the month, which recurs every year.
    """

    least: exp.Expression
    greatest: exp.Expression
    order: Order | None = None
    restricts_time: bool = False

    @property
    def is_constant(self) -> bool:
        # Only a constant has the same node for both bounds. Equal copies do not count.
        return self.least is self.greatest


@dataclass(slots=True, frozen=True)
class PeriodCondition:
    """A necessary condition for a time period to contain a matching row.

    Attributes:
        condition: An expression over the period's endpoints. If it is FALSE, no row in the period matches.
        restricts_time: Whether the condition can restrict the `deliver_at` range to scan. This is False if it
            tests only a cyclic value such as the month.
    """

    condition: exp.Expression
    restricts_time: bool


PERIOD_ENCLOSURE: Final = Enclosure(
    exp.column(FIRST, PERIOD), exp.column(LAST, PERIOD), Order.TIME, restricts_time=True
)
"""The lower and upper bound of `deliver_at` within a time period, which are the period's endpoints."""

SELECTING_AGGREGATES: Final = frozenset({"MIN", "MAX", "ANY_VALUE"})
"""Functions that return one of their input values, or NULL."""

EnclosureLookup = Callable[[exp.Expression], Enclosure | None]
"""A callback that returns the lower and upper bound of a column or subquery, or None if they are unknown."""

_TIMES: Final = frozenset({Order.TIME, Order.DATED})
"""The orderings that hold when a value is read as a time."""
_TEXTS: Final = frozenset({Order.TIME, Order.DATED, Order.DIGITS})
"""The orderings that hold when a value is read as a string."""
_NUMBERS: Final = frozenset({Order.NUMBER, Order.DIGITS})
"""The orderings of the values that are numbers, or start with one that sorts correctly."""
_ALL: Final = frozenset(Order)


@dataclass(slots=True, frozen=True)
class _Monotone:
    """A description of how a monotonic function depends on its arguments.

    Attributes:
        increasing: The positions of the arguments in which the function is non-decreasing.
        decreasing: The positions in which it is non-increasing. All other arguments must be constants.
        input_orders: The orderings allowed for non-constant arguments.
        result_order: The ordering of the result, or None if it is the same as the argument's.
    """

    increasing: tuple[int, ...] = (0,)
    decreasing: tuple[int, ...] = ()
    input_orders: frozenset[Order] = _TIMES
    result_order: Order | None = Order.TIME


_NUMERIC: Final = _Monotone(input_orders=_ALL, result_order=Order.NUMBER)
_SAME_TEXT: Final = _Monotone(input_orders=_TEXTS, result_order=None)
_MONOTONE: Final[Mapping[str, _Monotone]] = {
    "DATE": _Monotone(),
    "TIMESTAMP": _Monotone(increasing=(0, 1)),
    "LAST_DAY": _Monotone(),
    "ADDTIME": _Monotone(increasing=(0, 1)),
    "SUBTIME": _Monotone(increasing=(0,), decreasing=(1,)),
    "YEAR": _Monotone(result_order=Order.DIGITS),
    "YEARWEEK": _Monotone(result_order=Order.DIGITS),
    "EXTRACT YEAR": _Monotone(increasing=(1,), result_order=Order.DIGITS),
    "EXTRACT YEAR_MONTH": _Monotone(increasing=(1,), result_order=Order.DIGITS),
    "TO_DAYS": _Monotone(result_order=Order.NUMBER),
    "TO_SECONDS": _Monotone(result_order=Order.NUMBER),
    "DATEDIFF": _Monotone(increasing=(0,), decreasing=(1,), result_order=Order.NUMBER),
    "TIMEDIFF": _Monotone(increasing=(0,), decreasing=(1,), result_order=Order.NUMBER),
    "TIMESTAMPDIFF": _Monotone(increasing=(2,), decreasing=(1,), result_order=Order.NUMBER),
    "TIME_TO_SEC": _Monotone(input_orders=frozenset({Order.NUMBER}), result_order=Order.NUMBER),
    "PERIOD_DIFF": _Monotone(
        increasing=(0,), decreasing=(1,), input_orders=frozenset({Order.DIGITS}), result_order=Order.NUMBER
    ),
    "FROM_DAYS": _Monotone(input_orders=_NUMBERS),
    "MAKEDATE": _Monotone(input_orders=_NUMBERS),
    "INTERVAL": _NUMERIC,
    "FLOOR": _NUMERIC,
    "CEIL": _NUMERIC,
    "CEILING": _NUMERIC,
    "ROUND": _NUMERIC,
    "TRUNCATE": _NUMERIC,
    "SIGN": _NUMERIC,
    "NEGATIVE": _Monotone(increasing=(), decreasing=(0,), input_orders=_ALL, result_order=Order.NUMBER),
    "+": _Monotone(increasing=(0, 1), input_orders=_ALL, result_order=Order.NUMBER),
    "-": _Monotone(increasing=(0,), decreasing=(1,), input_orders=_ALL, result_order=Order.NUMBER),
    **dict.fromkeys(("LOWER", "LCASE", "UPPER", "UCASE", "TRIM", "LTRIM", "RTRIM", "COLLATE"), _SAME_TEXT),
}
"""Monotonic functions, keyed by MySQL name.

MySQL manual: Date and Time Functions; Mathematical Functions; String Functions.
"""

_PARTS: Final[Mapping[str, tuple[int, int] | None]] = {
    "MONTH": (1, 12),
    "QUARTER": (1, 4),
    "DAY": (1, 31),
    "DAYOFMONTH": (1, 31),
    "DAYOFYEAR": (1, 366),
    "DAYOFWEEK": (1, 7),
    "WEEKDAY": (0, 6),
    "WEEK": (0, 53),
    "WEEKOFYEAR": (1, 53),
    "DAYNAME": None,
    "MONTHNAME": None,
}
"""The minimum and maximum of each date part function, or None if it returns a string.

These limits apply to periods that span several days. Within one day, the exact value is known.
"""
_CLOCK_PARTS: Final[Mapping[str, int]] = {"HOUR": 23, "MINUTE": 59, "SECOND": 59}

_OPERATORS: Final[Mapping[type[exp.Expression], str]] = {
    exp.Add: "+",
    exp.Sub: "-",
    exp.Mul: "*",
    exp.Div: "/",
    exp.IntDiv: "/",
    exp.Neg: "NEGATIVE",
    exp.Cast: "CAST",
    exp.Collate: "COLLATE",
    exp.Interval: "INTERVAL",
}
"""Node types that are treated as function calls, and the function name used for each."""

_MONTHS: Final = frozenset({"MONTH", "QUARTER", "YEAR", "YEAR_MONTH"})
"""The units of the intervals that add whole months."""

# The following patterns match the formats of DATE_FORMAT(). Two digits can replace a field, as in '%Y-%m-01'.
_SEPARATOR: Final = "[^%A-Za-z]*"
_TIME_OF_DAY: Final = rf"(?:%T|(?:%H|\d\d)(?:{_SEPARATOR}%i(?:{_SEPARATOR}%[sS])?)?)(?:{_SEPARATOR}%f)?"
_FROM_DAY: Final = rf"(?:%d|\d\d)(?:T?{_SEPARATOR}{_TIME_OF_DAY})?"
_FROM_MONTH: Final = rf"(?:%m|\d\d)(?:{_SEPARATOR}{_FROM_DAY})?"
_CALENDAR_DATE: Final = rf"%Y(?:{_SEPARATOR}{_FROM_MONTH})?"
_ORDINAL_DATE: Final = rf"%Y{_SEPARATOR}%j"
_ISO_WEEK: Final = rf"%x{_SEPARATOR}(?:W)?%v"
_SORTED: Final = re.compile(rf"(?:{_CALENDAR_DATE}|{_ORDINAL_DATE}|{_ISO_WEEK}){_SEPARATOR}Z?")
"""Matches date formats that sort chronologically: fixed-width fields from most to least significant."""
_PARTS_OF_DATE: Final = ("%Y", "%[de]", "%[mcbM]")
"""The patterns of the fields for the year, the day and the month."""
_JOINED: Final = re.compile(r"%\w(?:%|\d)|%[yhIl]")
"""Matches date formats that cannot be parsed back reliably: unseparated or ambiguous fields."""
_WHOLE_DATE: Final = re.compile(r"%Y-(?:%m|[01]\d)-(?:%d|[0-3]\d)")

_DATE_LENGTH: Final = len("2026-03-02")
_DAY_S: Final = 86_400
_UNIX_START: Final = "1970-01-03"
_UNIX_END: Final = "3001-01-17"
"""A date safely below the upper limit of UNIX_TIMESTAMP() in every time zone."""
_LATEST_S: Final = 253_402_387_200
"""The Unix time one day after the end of the year 9999."""


@dataclass(slots=True, frozen=True)
class _Call:
    """A node viewed as a function call whose arguments are its children.

    Units and data types count as constant arguments.
    """

    name: str
    node: exp.Expression

    @property
    def arguments(self) -> list[exp.Expression]:
        return [item for item in self.node.iter_expressions() if isinstance(item, exp.Expression)]

    def of(self, *arguments: exp.Expression) -> exp.Expression:
        """Return a copy of the call node with its arguments replaced by ``arguments``."""
        copy = _Call(self.name, self.node.copy())
        for part, argument in zip(copy.arguments, arguments, strict=True):
            part.replace(argument.copy())
        return copy.node


def _parse_call(node: exp.Expression) -> _Call | None:
    """Return ``node`` as a call, or None if it is neither a function nor one of `_OPERATORS`."""
    if isinstance(node, exp.Extract):
        return _Call(f"EXTRACT {node.name.upper()}", node)

    name = function_name(node) or _OPERATORS.get(type(node))
    return None if name is None else _Call(name, node)


class Enclosures:
    """A calculator of lower and upper bounds for SQL expressions, based on interval arithmetic.

    The ``known`` callback supplies the bounds of columns and subqueries.
    """

    def __init__(self, folder: EngineFolder, known: EnclosureLookup) -> None:
        self._folder = folder
        self._known = known
        self.max_clock_setback_us = max_clock_setback_us(folder.zone)

    def of(self, node: exp.Expression) -> Enclosure | None:
        """Return lower and upper bounds for the value of ``node``, or None if none can be derived."""
        # The leaves are constants, columns and subqueries.
        if isinstance(node, exp.Query) and self._folder.fold(node) is not None:
            return Enclosure(node, node)
        if isinstance(node, (exp.Column, exp.Query)):
            return self._known(node)
        if is_closed(node):
            return Enclosure(node, node)

        # These nodes have the bounds of another expression.
        if isinstance(node, exp.Paren):
            return self.of(node.this)
        if function_name(node) in SELECTING_AGGREGATES:
            return self.of(node.expressions[0])
        if function_name(node) == "TIMESTAMPADD":
            unit, amount, timestamp = node.expressions
            return self.of(_after(timestamp, amount, unit.name))

        call = _parse_call(node)
        if call is None:
            return None

        arguments = []
        for argument in call.arguments:
            enclosure = self.of(argument)
            if enclosure is None:
                return None
            arguments.append(enclosure)

        special = _SPECIAL.get(call.name)
        if special is not None:
            return special(self, call, arguments)
        monotone = _MONOTONE.get(call.name)
        return None if monotone is None else _enclose_monotone(call, arguments, monotone)

    def can_hold(
        self, operator: str, left: exp.Expression, right: exp.Expression | Enclosure
    ) -> PeriodCondition | None:
        """Return a condition that rules out time periods for the comparison ``left operator right``.

        If the condition is FALSE for a period, no row in that period satisfies the comparison. Return None if
        no condition can be derived. ``operator`` must not be ``<>``.
        """
        if operator == "=" and isinstance(right, exp.Expression):
            left, right = self._rewrite_as_dates(left, right)

        left_range = self.of(left)
        if left_range is None:
            return None
        right_range = right if isinstance(right, Enclosure) else self.of(right)
        if right_range is None or not self._is_comparable(left_range, right_range):
            return None

        # `a < b` is possible only if the least a is below the greatest b. `a = b` needs both <= and >=.
        parts: list[exp.Expression] = []
        if operator in ("=", "<", "<="):
            below = exp.LT if operator == "<" else exp.LTE
            parts.append(below(this=left_range.least.copy(), expression=right_range.greatest.copy()))
        if operator in ("=", ">", ">="):
            above = exp.GT if operator == ">" else exp.GTE
            parts.append(above(this=left_range.greatest.copy(), expression=right_range.least.copy()))

        restricts_time = left_range.restricts_time or right_range.restricts_time
        return PeriodCondition(join_with_and(parts), restricts_time)

    def _rewrite_as_dates(
        self, left: exp.Expression, right: exp.Expression
    ) -> tuple[exp.Expression, exp.Expression]:
        """Rewrite the operands of an equality on a formatted date so that it compares dates.

        An example is ``DATE_FORMAT(x, '%d.%m.%Y') = '02.03.2026'``. Other operands are returned unchanged,
        but possibly swapped.
        """
        if function_name(left) != "DATE_FORMAT":
            left, right = right, left
        if function_name(left) != "DATE_FORMAT":
            return left, right

        format_ = self._folder.fold(left.expressions[1])
        if not isinstance(format_, Text) or not is_closed(right):
            return left, right
        # A format that sorts chronologically has bounds of its own.
        if _SORTED.fullmatch(format_.value) or not _identifies_date(format_.value):
            return left, right

        timestamp, format_node = left.expressions
        parsed = build_call("STR_TO_DATE", right, format_node)
        return build_call("DATE", timestamp), build_call("DATE", parsed)

    def _is_comparable(self, one: Enclosure, other: Enclosure) -> bool:
        """Return whether the bounds of two values can be used to predict how the values compare.

        This requires that SQL compares the values in the same ordering for which the bounds were computed.
        """
        if one.is_constant and other.is_constant:
            return False
        if not one.is_constant and not other.is_constant:
            orders = {one.order, other.order}
            return orders <= _TIMES or orders <= _NUMBERS

        fixed, varying = (one, other) if one.is_constant else (other, one)
        constant = self._folder.fold(fixed.least)
        if constant is None:
            return False
        # Digits sort correctly as a string or a number, but not necessarily when they are read as a time.
        return not (varying.order is Order.DIGITS and isinstance(constant, DateTime))

    def constant(self, enclosure: Enclosure) -> object:
        """Return the value of ``enclosure`` if both of its bounds are the same string or number.

        Otherwise return None.
        """
        if not enclosure.is_constant:
            return None

        constant = self._folder.fold(enclosure.least)
        return constant.value if isinstance(constant, (Text, Number)) else None


def _identifies_date(format_: str) -> bool:
    """Return whether STR_TO_DATE() can reliably recover the date from a text in ``format_``."""
    if _JOINED.search(format_):
        return False
    return all(len(re.findall(part, format_)) == 1 for part in _PARTS_OF_DATE)


def _enclose_monotone(call: _Call, arguments: Sequence[Enclosure], monotone: _Monotone) -> Enclosure | None:
    """Return lower and upper bounds for a monotonic function, whose extremes are at its arguments' bounds."""
    order = monotone.result_order
    restricts_time = False
    for index, argument in enumerate(arguments):
        if argument.is_constant:
            continue

        is_monotonic = index in monotone.increasing or index in monotone.decreasing
        if not is_monotonic or argument.order not in monotone.input_orders:
            return None
        order = order or argument.order
        restricts_time = restricts_time or argument.restricts_time

    minimizing = []
    maximizing = []
    for index, argument in enumerate(arguments):
        if index in monotone.decreasing:
            minimizing.append(argument.greatest)
            maximizing.append(argument.least)
        else:
            minimizing.append(argument.least)
            maximizing.append(argument.greatest)

    return Enclosure(call.of(*minimizing), call.of(*maximizing), order, restricts_time)


def _enclose_date_part(_: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """Return lower and upper bounds for a date or time part, such as MONTH() or HOUR(), over a time period.

    A date part is known exactly if the period lies within one day. In all other cases, the bounds are the
    part's full range.
    """
    varying = [argument for argument in arguments if not argument.is_constant]
    if [argument.order for argument in varying] != [Order.TIME]:
        return None
    (timestamp,) = varying

    name = call.name.removeprefix("EXTRACT ")
    if name in _CLOCK_PARTS:
        return Enclosure(_number(0), _number(_CLOCK_PARTS[name]), Order.NUMBER)

    first_day = build_call("DATE", timestamp.least)
    last_day = build_call("DATE", timestamp.greatest)
    is_one_day = exp.EQ(this=first_day, expression=last_day)
    exact_value = call.of(*(argument.least for argument in arguments))

    limits = _PARTS[name]
    if limits is None:
        # The name of a day or month has no range. The copy distinguishes the bounds from a constant.
        text = _if(is_one_day, exact_value, exp.null())
        return Enclosure(text, text.copy())

    minimum, maximum = limits
    least = _if(is_one_day, exact_value, _number(minimum))
    greatest = _if(is_one_day, exact_value, _number(maximum))
    return Enclosure(least, greatest, Order.NUMBER)


def _enclose_sum(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """Return lower and upper bounds for ``+`` or ``-``, applied to numbers or to a time and an interval."""
    first, second = call.arguments
    if isinstance(second, exp.Interval):
        return _enclose_date_shift(enclosures, call, arguments)
    if isinstance(first, exp.Interval):
        swapped = _Call("+", exp.Add(this=second, expression=first))
        return _enclose_date_shift(enclosures, swapped, arguments[::-1])
    return _enclose_monotone(call, arguments, _MONOTONE[call.name])


def _enclose_date_shift(_: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """Return lower and upper bounds for a time that is shifted by an interval or by a number of days."""
    base, amount = arguments
    if not base.is_constant and base.order not in _TIMES:
        return None
    if not amount.is_constant and amount.order not in _NUMBERS:
        return None

    # These are the amounts that give the earliest and the latest result.
    if call.name in ("-", "DATE_SUB", "SUBDATE"):
        early_amount, late_amount = amount.greatest, amount.least
    else:
        early_amount, late_amount = amount.least, amount.greatest

    least = call.of(base.least, early_amount)
    greatest = call.of(base.greatest, late_amount)
    shifted = Enclosure(least, greatest, Order.TIME, base.restricts_time or amount.restricts_time)

    amount_node = call.arguments[1]
    unit = amount_node.args.get("unit")
    if isinstance(unit, exp.Expression) and unit.name not in _MONTHS:
        return shifted

    # Adding months is not monotonic: clamping to the end of a month can move a time back by up to a day.
    after_start = call.of(_days_after(base.least, 1), early_amount)
    before_end = call.of(_days_after(base.greatest, -1), late_amount)
    return _widen(shifted, after_start, before_end)


def _widen(enclosure: Enclosure, after: exp.Expression, before: exp.Expression) -> Enclosure:
    """Widen the bounds of a time function that increases except for backward jumps of less than a day.

    If the function has no jump near the period's endpoints, the bounds are unchanged.

    Args:
        enclosure: The bounds computed as if the function were monotonic.
        after: The function's value one day after the period starts.
        before: The function's value one day before the period ends.
    """
    least = build_call("LEAST", enclosure.least, _days_after(after, -1))
    greatest = build_call("GREATEST", enclosure.greatest, _days_after(before, 1))
    return replace(enclosure, least=least, greatest=greatest)


def _enclose_convert_tz(
    enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]
) -> Enclosure | None:
    """Return lower and upper bounds for CONVERT_TZ() that allow for every UTC offset of either time zone."""
    timestamp, *zone_names = arguments
    zones = [find_time_zone(str(enclosures.constant(name))) for name in zone_names]
    if timestamp.order not in _TIMES or None in zones:
        return None

    source_offsets_us, target_offsets_us = (_offsets(zone) for zone in zones if zone is not None)
    min_shift_s = (min(target_offsets_us) - max(source_offsets_us)) // 1_000_000
    max_shift_s = (max(target_offsets_us) - min(source_offsets_us)) // 1_000_000

    # CONVERT_TZ() leaves values outside the range of UNIX_TIMESTAMP() unchanged. A period that may include
    # such values is widened by a day instead.
    is_after_start = exp.GT(this=timestamp.least.copy(), expression=exp.Literal.string(_UNIX_START))
    is_before_end = exp.LT(this=timestamp.greatest.copy(), expression=exp.Literal.string(_UNIX_END))
    is_in_range = join_with_and([is_after_start, is_before_end])
    min_shift = _if(is_in_range, _number(min_shift_s), _number(-_DAY_S))
    max_shift = _if(is_in_range, _number(max_shift_s), _number(_DAY_S))

    least = _after(timestamp.least, min_shift, "SECOND")
    greatest = _after(timestamp.greatest, max_shift, "SECOND")
    return Enclosure(least, greatest, Order.TIME, timestamp.restricts_time)


def _offsets(zone: tzinfo) -> list[int]:
    """Return every UTC offset that ``zone`` has had, in chronological order and in microseconds."""
    fixed = fixed_offset_us(zone)
    return [offset for _, offset in transitions(zone)] if fixed is None else [fixed]


def max_clock_setback_us(zone: tzinfo) -> int:
    """Return the largest backward clock change in the history of ``zone``, in microseconds.

    Local times within such a change occur twice.
    """
    setbacks_us = [before - after for before, after in pairwise(_offsets(zone))]
    return max([0, *setbacks_us])


def _enclose_from_unixtime(
    enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]
) -> Enclosure | None:
    """Return lower and upper bounds for FROM_UNIXTIME(), which returns a time in the session's zone."""
    seconds = arguments[0]
    if len(arguments) > 1:
        # FROM_UNIXTIME(x, format) is equivalent to DATE_FORMAT(FROM_UNIXTIME(x), format).
        seconds_node, format_node = call.arguments
        time_node = build_call("FROM_UNIXTIME", seconds_node)
        return enclosures.of(build_call("DATE_FORMAT", time_node, format_node))

    local_time = _enclose_monotone(call, arguments, _Monotone(input_orders=_NUMBERS))
    if local_time is None or not enclosures.max_clock_setback_us:
        return local_time

    # The local time jumps backward when the clock is set back.
    after_start = call.of(_plus(seconds.least, _DAY_S))
    before_end = call.of(_plus(seconds.greatest, -_DAY_S))
    return _widen(local_time, after_start, before_end)


def _enclose_unix_timestamp(
    enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]
) -> Enclosure | None:
    """Return lower and upper bounds for UNIX_TIMESTAMP(), whose argument is a time in the session's zone."""
    seconds = _enclose_monotone(call, arguments, _Monotone(result_order=Order.NUMBER))
    if seconds is None:
        return None

    # A local time that occurs twice can mean either timestamp, so widen both bounds.
    setback_s = enclosures.max_clock_setback_us // 1_000_000
    least = _plus(seconds.least, -setback_s)
    greatest = _plus(seconds.greatest, setback_s)

    if not isinstance(call.arguments[0], exp.Column):
        # For an argument that is not a column, UNIX_TIMESTAMP() returns 0 past the end of its range.
        is_in_range = exp.LT(this=arguments[0].greatest.copy(), expression=exp.Literal.string(_UNIX_END))
        least = _if(is_in_range, least, _number(0))
        greatest = _if(is_in_range, greatest, _number(_LATEST_S))

    return replace(seconds, least=least, greatest=greatest)


def _enclose_product(_: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """Return lower and upper bounds for the result of ``*``, ``/`` or DIV.

    A negative operand swaps the bounds, so both endpoints are evaluated and compared.
    """
    left, right = arguments
    if any(not argument.is_constant and argument.order is None for argument in arguments):
        return None

    # The result is monotonic only if one operand varies, and that operand is not a divisor.
    if not right.is_constant and (call.name == "/" or not left.is_constant):
        return None

    ends = [call.of(left.least, right.least), call.of(left.greatest, right.greatest)]
    least = build_call("LEAST", *ends)
    greatest = build_call("GREATEST", *ends)
    return Enclosure(least, greatest, Order.NUMBER, left.restricts_time or right.restricts_time)


def _enclose_abs(_: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """Return lower and upper bounds for the result of ABS(), given the bounds of its argument."""
    # These are the function's values at the argument's bounds, and either may be the greater one.
    ends = _enclose_monotone(call, arguments, _NUMERIC)
    if ends is None:
        return None
    least = build_call("LEAST", ends.least, ends.greatest)
    greatest = build_call("GREATEST", ends.least, ends.greatest)

    # The minimum is 0 if the argument's bounds enclose 0.
    operand = arguments[0]
    signs = exp.Mul(this=build_call("SIGN", operand.least), expression=build_call("SIGN", operand.greatest))
    encloses_zero = exp.LTE(this=signs, expression=_number(0))
    return replace(ends, least=_if(encloses_zero, _number(0), least), greatest=greatest)


def _enclose_min_max(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """Return lower and upper bounds for the result of GREATEST() or LEAST().

    Return None if an argument is a string constant, because the collation would then determine the order.
    """
    orders = {argument.order for argument in arguments if not argument.is_constant}
    if len(orders) != 1:
        return None
    if any(isinstance(enclosures.constant(argument), str) for argument in arguments):
        return None

    all_positions = tuple(range(len(arguments)))
    monotone = _Monotone(increasing=all_positions, input_orders=_ALL, result_order=None)
    return _enclose_monotone(call, arguments, monotone)


def _enclose_cast(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    target = call.node.args["to"]
    match target.this:
        case exp.DType.DATE | exp.DType.DATETIME | exp.DType.TIMESTAMP:
            return _enclose_monotone(call, arguments, _Monotone())
        case exp.DType.CHAR | exp.DType.VARCHAR | exp.DType.TEXT | exp.DType.BINARY | exp.DType.CHARACTER_SET:
            # CHAR(n) truncates the text.
            length = int(target.expressions[0].name) if target.expressions else _DATE_LENGTH
            return _enclose_prefix(call, arguments, length)
        case exp.DType.BIGINT | exp.DType.DECIMAL | exp.DType.DOUBLE:
            return _enclose_monotone(call, arguments, _NUMERIC)
        case exp.DType.UBIGINT:
            unsigned = _enclose_monotone(call, arguments, _NUMERIC)
            if unsigned is None:
                return None

            # A negative value wraps around to a very large unsigned value.
            is_never_negative = exp.GTE(this=arguments[0].least.copy(), expression=_number(0))
            least = _if(is_never_negative, unsigned.least, _number(0))
            greatest = _if(is_never_negative, unsigned.greatest, exp.null())
            return replace(unsigned, least=least, greatest=greatest)
        case _:
            return None


def _enclose_prefix(call: _Call, arguments: Sequence[Enclosure], length: int) -> Enclosure | None:
    """Return lower and upper bounds for a call that preserves the first ``length`` characters of a string."""
    whole_date = arguments[0].order in _TIMES and length >= _DATE_LENGTH
    result_order = Order.DATED if whole_date else Order.DIGITS
    return _enclose_monotone(call, arguments, _Monotone(input_orders=_TEXTS, result_order=result_order))


def _enclose_left(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """Return lower and upper bounds for ``LEFT(text, length)`` or ``SUBSTRING(text, 1, length)``."""
    constants = [enclosures.constant(argument) for argument in arguments[1:]]
    if call.name != "LEFT" and len(constants) == 1:
        # SUBSTRING(text, start) has no length, and retains the rest of the text.
        constants.append(Decimal(_DATE_LENGTH))

    # LEFT() has no start.
    *starts, length = constants
    if any(start != 1 for start in starts) or not isinstance(length, Decimal):
        return None
    return _enclose_prefix(call, arguments, int(length))


def _enclose_substring_index(
    enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]
) -> Enclosure | None:
    """Return lower and upper bounds for ``SUBSTRING_INDEX(text, delimiter, count)`` with a positive count."""
    count = enclosures.constant(arguments[2])
    if not isinstance(count, Decimal) or count <= 0:
        return None

    # The first space comes after the date. Any other delimiter may cut the date short.
    delimiter = enclosures.constant(arguments[1])
    preserved_length = _DATE_LENGTH if delimiter == " " else 0
    return _enclose_prefix(call, arguments, preserved_length)


def _enclose_concat(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """Return lower and upper bounds for a CONCAT() that appends constants to a formatted time."""
    suffix = "".join(str(enclosures.constant(argument)) for argument in arguments[1:])

    # A digit would extend the last field, so that the text may no longer start with a date.
    preserved_length = 0 if suffix[:1].isdecimal() else _DATE_LENGTH
    return _enclose_prefix(call, arguments, preserved_length)


def _enclose_replace(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """Return lower and upper bounds for a REPLACE() that only replaces or removes separator characters."""
    old, new = (enclosures.constant(argument) for argument in arguments[1:])
    if not isinstance(old, str) or not isinstance(new, str) or re.search(r"\w", old + new):
        return None
    return _enclose_prefix(call, arguments, length=0)


def _enclose_date_format(
    enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]
) -> Enclosure | None:
    """Return lower and upper bounds for DATE_FORMAT(), or None unless the format sorts chronologically."""
    format_ = enclosures.constant(arguments[1])
    if not isinstance(format_, str) or not _SORTED.fullmatch(format_):
        return None
    order = Order.DATED if _WHOLE_DATE.match(format_) else Order.DIGITS
    return _enclose_monotone(call, arguments, _Monotone(result_order=order))


def _enclose_str_to_date(
    enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]
) -> Enclosure | None:
    """Return lower and upper bounds for STR_TO_DATE(), or None unless the format sorts chronologically."""
    format_ = enclosures.constant(arguments[1])
    if not isinstance(format_, str) or not _SORTED.fullmatch(format_):
        return None
    return _enclose_monotone(call, arguments, _Monotone(input_orders=_TEXTS))


_number: Final = exp.Literal.number
_if: Final = partial(build_call, "IF")


def _after(timestamp: exp.Expression, amount: exp.Expression, unit: str) -> exp.Expression:
    return build_call("DATE_ADD", timestamp, exp.Interval(this=amount, unit=exp.var(unit)))


def _days_after(timestamp: exp.Expression, days: int) -> exp.Expression:
    return _after(timestamp, _number(days), "DAY")


def _plus(value: exp.Expression, amount: int) -> exp.Expression:
    return exp.Add(this=value.copy(), expression=_number(amount)) if amount else value


_Special = Callable[[Enclosures, _Call, Sequence[Enclosure]], Enclosure | None]

_SPECIAL: Final[Mapping[str, _Special]] = {
    **dict.fromkeys(("+", "-"), _enclose_sum),
    **dict.fromkeys(("DATE_ADD", "DATE_SUB", "ADDDATE", "SUBDATE"), _enclose_date_shift),
    **dict.fromkeys(("*", "/"), _enclose_product),
    "CONVERT_TZ": _enclose_convert_tz,
    "FROM_UNIXTIME": _enclose_from_unixtime,
    "UNIX_TIMESTAMP": _enclose_unix_timestamp,
    "ABS": _enclose_abs,
    **dict.fromkeys(("GREATEST", "LEAST"), _enclose_min_max),
    "CAST": _enclose_cast,
    "CONCAT": _enclose_concat,
    "REPLACE": _enclose_replace,
    "SUBSTRING_INDEX": _enclose_substring_index,
    **dict.fromkeys(("LEFT", "SUBSTRING", "SUBSTR", "MID"), _enclose_left),
    "DATE_FORMAT": _enclose_date_format,
    "STR_TO_DATE": _enclose_str_to_date,
    **dict.fromkeys((*_PARTS, *_CLOCK_PARTS), _enclose_date_part),
    **dict.fromkeys((f"EXTRACT {name}" for name in (*_PARTS, *_CLOCK_PARTS)), _enclose_date_part),
}
"""The functions that `_MONOTONE` cannot describe, keyed by MySQL name. These entries take precedence."""
