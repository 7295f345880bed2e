"""Interval arithmetic that bounds the value of a SQL expression while deliver_at lies in a given period.

An *enclosure* is a lower and an upper bound. Both are SQL expressions over the period's endpoints, so the
engine evaluates and compares them exactly as it does row values. An enclosure may be too wide but never too
narrow, and a NULL bound means that the bound is unknown.

A function is supported by adding a table entry that describes how its result varies with its arguments. Every
supported function returns NULL for a NULL argument, so no condition is TRUE for the NULL-padded rows of an
outer join.
"""

from __future__ import annotations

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
        bounds: Whether a comparison with the value can restrict the `deliver_at` range to scan. This is False
            for a cyclic value such as the month, which recurs every year.
    """

    least: exp.Expression
    greatest: exp.Expression
    order: Order | None = None
    bounds: bool = False

    @property
    def is_constant(self) -> bool:
        return self.least is self.greatest


@dataclass(slots=True, frozen=True)
class PeriodCondition:
    """A necessary condition for a time period to contain a matching row.

    Attributes:
        condition: An expression over the period's endpoints. If it is FALSE, no row in the period matches.
        bounds: Whether the condition can restrict the `deliver_at` range to scan. This is False if it tests
            only a cyclic value such as the month.
    """

    condition: exp.Expression
    bounds: bool


PERIOD_ENCLOSURE: Final = Enclosure(
    exp.column(FIRST, PERIOD), exp.column(LAST, PERIOD), Order.TIME, bounds=True
)
"""The lower and upper bound of `deliver_at` within a time period, which are the period's endpoints."""

SELECTING_AGGREGATES: Final = frozenset({"MIN", "MAX", "ANY_VALUE"})
"""Functions that return one of their input values, or NULL."""

EnclosureLookup = Callable[[exp.Expression], Enclosure | None]
"""A callback that returns the lower and upper bound of a column or subquery, or None if they are unknown."""

_TIMES: Final = frozenset({Order.TIME, Order.DATED})
_TEXTS: Final = frozenset({Order.TIME, Order.DATED, Order.DIGITS})
_COUNTED: Final = frozenset({Order.NUMBER, Order.DIGITS})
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
    "TIMESTAMP": _Monotone((0, 1)),
    "LAST_DAY": _Monotone(),
    "ADDTIME": _Monotone((0, 1)),
    "SUBTIME": _Monotone((0,), (1,)),
    "YEAR": _Monotone(result_order=Order.DIGITS),
    "YEARWEEK": _Monotone(result_order=Order.DIGITS),
    "EXTRACT YEAR": _Monotone((1,), result_order=Order.DIGITS),
    "EXTRACT YEAR_MONTH": _Monotone((1,), result_order=Order.DIGITS),
    "TO_DAYS": _Monotone(result_order=Order.NUMBER),
    "TO_SECONDS": _Monotone(result_order=Order.NUMBER),
    "DATEDIFF": _Monotone((0,), (1,), result_order=Order.NUMBER),
    "TIMEDIFF": _Monotone((0,), (1,), result_order=Order.NUMBER),
    "TIMESTAMPDIFF": _Monotone((2,), (1,), result_order=Order.NUMBER),
    "TIME_TO_SEC": _Monotone(input_orders=frozenset({Order.NUMBER}), result_order=Order.NUMBER),
    "PERIOD_DIFF": _Monotone((0,), (1,), input_orders=frozenset({Order.DIGITS}), result_order=Order.NUMBER),
    "FROM_DAYS": _Monotone(input_orders=_COUNTED),
    "MAKEDATE": _Monotone(input_orders=_COUNTED),
    "INTERVAL": _NUMERIC,
    "FLOOR": _NUMERIC,
    "CEIL": _NUMERIC,
    "CEILING": _NUMERIC,
    "ROUND": _NUMERIC,
    "TRUNCATE": _NUMERIC,
    "SIGN": _NUMERIC,
    "NEGATIVE": _Monotone((), (0,), input_orders=_ALL, result_order=Order.NUMBER),
    "+": _Monotone((0, 1), input_orders=_ALL, result_order=Order.NUMBER),
    "-": _Monotone((0,), (1,), input_orders=_ALL, result_order=Order.NUMBER),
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
_TIME_OF_DAY: Final = r"(?:%T|(?:%H|\d\d)(?:X%i(?:X%[sS])?)?)(?:X%f)?"
_SORTED: Final = re.compile(
    rf"(?:%Y(?:X(?:%m|\d\d)(?:X(?:%d|\d\d)(?:T?X{_TIME_OF_DAY})?)?)?|%YX%j|%xX(?:W)?%v)XZ?".replace(
        "X", "[^%A-Za-z]*"
    )
)
"""Matches date formats that sort chronologically: fixed-width fields from most to least significant."""
_PARTS_OF_DATE: Final = ("%Y", "%[de]", "%[mcbM]")
_JOINED: Final = re.compile(r"%\w(?:%|\d)|%[yhIl]")
"""Matches date formats that cannot be parsed back reliably: unseparated or ambiguous fields."""
_WHOLE_DATE: Final = re.compile(r"%Y-(?:%m|[01]\d)-(?:%d|[0-3]\d)")
_DATE_LENGTH: Final = len("2026-03-02")
_UNIX_START: Final = "1970-01-03"
_UNIX_END: Final = "3001-01-17"
"""A date safely below the upper limit of UNIX_TIMESTAMP() in every time zone."""
_LATEST_S: Final = 253_402_387_200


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


def _call(node: exp.Expression) -> _Call | None:
    extracted = f"EXTRACT {node.name.upper()}" if isinstance(node, exp.Extract) else ""
    name = function_name(node) or extracted or _OPERATORS.get(type(node))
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
        if isinstance(node, exp.Query) and self._folder.fold(node) is not None:
            return Enclosure(node, node)
        if isinstance(node, (exp.Column, exp.Query)):
            return self._known(node)
        if is_closed(node):
            return Enclosure(node, node)
        if isinstance(node, exp.Paren):
            return self.of(node.this)
        if function_name(node) in SELECTING_AGGREGATES:
            return self.of(node.expressions[0])
        if function_name(node) == "TIMESTAMPADD":
            unit, amount, timestamp = node.expressions
            return self.of(_after(timestamp, amount, unit.name))
        call = _call(node)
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
            left, right = self._by_date(left, right)
        one = self.of(left)
        other = right if one is None or isinstance(right, Enclosure) else self.of(right)
        if one is None or not isinstance(other, Enclosure) or not self._is_comparable(one, other):
            return None
        below = exp.LT if operator == "<" else exp.LTE
        above = exp.GT if operator == ">" else exp.GTE
        condition: list[exp.Expression] = []
        if operator in ("=", "<", "<="):
            condition.append(below(this=one.least.copy(), expression=other.greatest.copy()))
        if operator in ("=", ">", ">="):
            condition.append(above(this=one.greatest.copy(), expression=other.least.copy()))
        return PeriodCondition(join_with_and(condition), one.bounds or other.bounds)

    def _by_date(self, left: exp.Expression, right: exp.Expression) -> tuple[exp.Expression, exp.Expression]:
        """Rewrite the operands of an equality on a formatted date so that it compares dates.

        An example is ``DATE_FORMAT(x, '%d.%m.%Y') = '02.03.2026'``. Other operands are returned unchanged,
        but possibly swapped.
        """
        if function_name(left) != "DATE_FORMAT":
            left, right = right, left
        format_ = self._folder.fold(left.expressions[1]) if function_name(left) == "DATE_FORMAT" else None
        if not isinstance(format_, Text) or _SORTED.fullmatch(format_.value) or not is_closed(right):
            return left, right
        if _JOINED.search(format_.value) or any(
            len(re.findall(part, format_.value)) != 1 for part in _PARTS_OF_DATE
        ):
            return left, right
        timestamp, format_node = left.expressions
        return build_call("DATE", timestamp), build_call(
            "DATE", build_call("STR_TO_DATE", right, format_node)
        )

    def _is_comparable(self, one: Enclosure, other: Enclosure) -> bool:
        """Return whether the bounds of two values can be used to predict how the values compare.

        This requires that SQL compares the values in the same ordering for which the bounds were computed.
        """
        if one.is_constant:
            one, other = other, one
        if one.is_constant:
            return False
        if other.is_constant:
            constant = self._folder.fold(other.least)
            return constant is not None and not (one.order is Order.DIGITS and isinstance(constant, DateTime))
        orders = {one.order, other.order}
        return orders <= _TIMES or orders <= _COUNTED

    def constant(self, enclosure: Enclosure) -> object:
        """Return the value of ``enclosure`` if both of its bounds are the same string or number.

        Otherwise return None.
        """
        found = self._folder.fold(enclosure.least) if enclosure.is_constant else None
        return found.value if isinstance(found, (Text, Number)) else None


def _enclose_monotone(call: _Call, arguments: Sequence[Enclosure], monotone: _Monotone) -> Enclosure | None:
    order, bounds = monotone.result_order, False
    for at, item in enumerate(arguments):
        if not item.is_constant:
            if item.order not in monotone.input_orders or at not in monotone.increasing + monotone.decreasing:
                return None
            order, bounds = order or item.order, bounds or item.bounds
    least = [item.greatest if at in monotone.decreasing else item.least for at, item in enumerate(arguments)]
    greatest = [
        item.least if at in monotone.decreasing else item.greatest for at, item in enumerate(arguments)
    ]
    return Enclosure(call.of(*least), call.of(*greatest), order, bounds)


def _enclose_date_part(_: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """Return lower and upper bounds for a date or time part, such as MONTH() or HOUR(), over a time period.

    A date part is known exactly if the period lies within one day. In all other cases, the bounds are the
    part's full range.
    """
    name, changing = call.name.removeprefix("EXTRACT "), [item for item in arguments if not item.is_constant]
    if [item.order for item in changing] != [Order.TIME]:
        return None
    (timestamp,) = changing
    if name in _CLOCK_PARTS:
        return Enclosure(_number(0), _number(_CLOCK_PARTS[name]), Order.NUMBER)
    same_day = exp.EQ(
        this=build_call("DATE", timestamp.least), expression=build_call("DATE", timestamp.greatest)
    )
    known = call.of(*(item.least for item in arguments))
    ends = _PARTS[name]
    if ends is None:
        text = _if(same_day, known, exp.null())
        return Enclosure(text, text.copy())
    least, greatest = (_if(same_day, known, _number(end)) for end in ends)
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
    if not amount.is_constant and amount.order not in _COUNTED:
        return None
    less, more = amount.least, amount.greatest
    if call.name in ("-", "DATE_SUB", "SUBDATE"):
        less, more = more, less
    least, greatest = call.of(base.least, less), call.of(base.greatest, more)
    moved = Enclosure(least, greatest, Order.TIME, base.bounds or amount.bounds)
    unit = call.arguments[1].args.get("unit")
    if isinstance(unit, exp.Expression) and unit.name not in _MONTHS:
        return moved
    # Adding months is not monotonic: clamping to the end of a month can move a time back by up to a day.
    after, before = _days_after(base.least, 1), _days_after(base.greatest, -1)
    return _widen(moved, call.of(after, less), call.of(before, more))


def _widen(enclosure: Enclosure, after: exp.Expression, before: exp.Expression) -> Enclosure:
    """Widen the bounds of a time function that increases except for backward jumps of less than a day.

    If the function has no jump near the period's endpoints, the bounds are unchanged.

    Args:
        enclosure: The bounds computed as if the function were monotonic.
        after: The function's value one day after the period starts.
        before: The function's value one day before the period ends.
    """
    least = build_call("LEAST", enclosure.least, _days_after(after, -1))
    return replace(
        enclosure, least=least, greatest=build_call("GREATEST", enclosure.greatest, _days_after(before, 1))
    )


def _enclose_convert_tz(
    enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]
) -> Enclosure | None:
    """Return lower and upper bounds for CONVERT_TZ() that allow for every UTC offset of either time zone."""
    timestamp = arguments[0]
    zones = [find_time_zone(str(enclosures.constant(zone))) for zone in arguments[1:]]
    if timestamp.order not in _TIMES or None in zones:
        return None
    source, target = (_offsets(zone) for zone in zones if zone is not None)
    # CONVERT_TZ() leaves values outside the range of UNIX_TIMESTAMP() unchanged.
    is_after_start = exp.GT(this=timestamp.least.copy(), expression=exp.Literal.string(_UNIX_START))
    inside = join_with_and(
        [is_after_start, exp.LT(this=timestamp.greatest.copy(), expression=exp.Literal.string(_UNIX_END))]
    )
    least = _if(inside, _number((min(target) - max(source)) // 1_000_000), _number(-86_400))
    greatest = _if(inside, _number((max(target) - min(source)) // 1_000_000), _number(86_400))
    ends = _after(timestamp.least, least, "SECOND"), _after(timestamp.greatest, greatest, "SECOND")
    return Enclosure(*ends, Order.TIME, timestamp.bounds)


def _offsets(zone: tzinfo) -> list[int]:
    """Return every UTC offset that ``zone`` has had, in chronological order and in microseconds."""
    fixed = fixed_offset_us(zone)
    return [offset for _, offset in transitions(zone)] if fixed is None else [fixed]


def max_clock_setback_us(zone: tzinfo) -> int:
    """Return the largest backward clock change in the history of ``zone``, in microseconds.

    Local times within such a change occur twice.
    """
    return max([0, *(before - after for before, after in pairwise(_offsets(zone)))])


def _from_unix_time(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    seconds = arguments[0]
    if len(arguments) > 1:
        # FROM_UNIXTIME(x, format) is equivalent to DATE_FORMAT(FROM_UNIXTIME(x), format).
        amount, format_ = call.arguments
        return enclosures.of(build_call("DATE_FORMAT", build_call("FROM_UNIXTIME", amount), format_))
    moved = _enclose_monotone(call, arguments, _Monotone(input_orders=_COUNTED))
    if moved is None or not enclosures.max_clock_setback_us:
        return moved
    after, before = _plus(seconds.least, 86_400), _plus(seconds.greatest, -86_400)
    return _widen(moved, call.of(after), call.of(before))


def _unix_time(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    found = _enclose_monotone(call, arguments, _Monotone(result_order=Order.NUMBER))
    if found is None:
        return None
    # A local time that occurs twice can mean either timestamp, so widen both bounds.
    setback_s = enclosures.max_clock_setback_us // 1_000_000
    least, greatest = _plus(found.least, -setback_s), _plus(found.greatest, setback_s)
    if not isinstance(call.arguments[0], exp.Column):
        # For an argument that is not a column, UNIX_TIMESTAMP() returns 0 past the end of its range.
        in_range = exp.LT(this=arguments[0].greatest.copy(), expression=exp.Literal.string(_UNIX_END))
        least, greatest = _if(in_range, least, _number(0)), _if(in_range, greatest, _number(_LATEST_S))
    return replace(found, least=least, greatest=greatest)


def _enclose_product(_: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """Return lower and upper bounds for the result of ``*``, ``/`` or DIV.

    A negative operand swaps the bounds, so both endpoints are evaluated and compared.
    """
    one, other = arguments
    if any(not item.is_constant and item.order not in _ALL for item in arguments):
        return None
    if not other.is_constant and (call.name == "/" or not one.is_constant):
        return None
    ends = [call.of(one.least, other.least), call.of(one.greatest, other.greatest)]
    least, greatest = (build_call(name, *ends) for name in ("LEAST", "GREATEST"))
    return Enclosure(least, greatest, Order.NUMBER, one.bounds or other.bounds)


def _enclose_abs(_: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """Return lower and upper bounds for the result of ABS(), given the bounds of its argument."""
    found = _enclose_monotone(call, arguments, _NUMERIC)
    if found is None:
        return None
    least, greatest = (build_call(name, found.least, found.greatest) for name in ("LEAST", "GREATEST"))
    signs = [build_call("SIGN", end) for end in (arguments[0].least, arguments[0].greatest)]
    around_zero = exp.LTE(this=exp.Mul(this=signs[0], expression=signs[1]), expression=_number(0))
    return replace(found, least=_if(around_zero, _number(0), least), greatest=greatest)


def _enclose_min_max(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """Return lower and upper bounds for the result of GREATEST() or LEAST().

    Return None if an argument is a string constant, because the collation would then determine the order.
    """
    orders = {item.order for item in arguments if not item.is_constant}
    if len(orders) != 1 or any(isinstance(enclosures.constant(item), str) for item in arguments):
        return None
    return _enclose_monotone(
        call, arguments, _Monotone(tuple(range(len(arguments))), input_orders=_ALL, result_order=None)
    )


def _enclose_cast(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    to = call.node.args["to"]
    match to.this:
        case exp.DType.DATE | exp.DType.DATETIME | exp.DType.TIMESTAMP:
            return _enclose_monotone(call, arguments, _Monotone())
        case exp.DType.CHAR | exp.DType.VARCHAR | exp.DType.TEXT | exp.DType.BINARY | exp.DType.CHARACTER_SET:
            length = int(to.expressions[0].name) if to.expressions else _DATE_LENGTH
            return _enclose_prefix(call, arguments, length)
        case exp.DType.BIGINT | exp.DType.DECIMAL | exp.DType.DOUBLE:
            return _enclose_monotone(call, arguments, _NUMERIC)
        case exp.DType.UBIGINT:
            # A negative value wraps around to a very large unsigned value.
            found = _enclose_monotone(call, arguments, _NUMERIC)
            if found is None:
                return None
            is_positive = exp.GTE(this=arguments[0].least.copy(), expression=_number(0))
            least = _if(is_positive, found.least, _number(0))
            return replace(found, least=least, greatest=_if(is_positive, found.greatest, exp.null()))
        case _:
            return None


def _enclose_prefix(call: _Call, arguments: Sequence[Enclosure], length: int) -> Enclosure | None:
    """Return lower and upper bounds for a call that preserves the first ``length`` characters of a string."""
    whole_date = arguments[0].order in _TIMES and length >= _DATE_LENGTH
    result_order = Order.DATED if whole_date else Order.DIGITS
    return _enclose_monotone(call, arguments, _Monotone(input_orders=_TEXTS, result_order=result_order))


def _enclose_left(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """Return lower and upper bounds for ``LEFT(text, length)`` or ``SUBSTRING(text, 1, length)``."""
    *starts, length = [enclosures.constant(item) for item in arguments[1:]]
    if call.name != "LEFT" and len(arguments) == 2:
        starts, length = [length], Decimal(_DATE_LENGTH)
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
    is_date = enclosures.constant(arguments[1]) == " "
    return _enclose_prefix(call, arguments, _DATE_LENGTH if is_date else 0)


def _enclose_concat(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """Return lower and upper bounds for a CONCAT() that appends constants to a formatted time."""
    suffix = "".join(str(enclosures.constant(item)) for item in arguments[1:])
    return _enclose_prefix(call, arguments, 0 if suffix[:1].isdecimal() else _DATE_LENGTH)


def _enclose_replace(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """Return lower and upper bounds for a REPLACE() that only replaces or removes separator characters."""
    old, new = (enclosures.constant(item) for item in arguments[1:])
    if not isinstance(old, str) or not isinstance(new, str) or re.search(r"\w", old + new):
        return None
    return _enclose_prefix(call, arguments, 0)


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
    "FROM_UNIXTIME": _from_unix_time,
    "UNIX_TIMESTAMP": _unix_time,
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
