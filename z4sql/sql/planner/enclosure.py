"""Interval arithmetic over SQL: the least and the greatest value of an expression during a period.

Both are SQL themselves, over the ends of the period in which deliver_at lies: the engine works them out, and
compares them as it does the values of rows. They may enclose too much, never too little. NULL is "anything".

A function is admitted by one row of a table that says how it follows its arguments. All of them give NULL for
NULL, so that no condition is TRUE of the missing side of an outer join.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import tzinfo
from decimal import Decimal
from enum import Enum, auto
from functools import partial
from itertools import pairwise
from typing import Final, TypeVar

from sqlglot import exp

from z4sql.sql.binder.bind import BoundColumn, TableReference, column_of, origins, standing_alone
from z4sql.sql.parser.nodes import all_of, bare, call_of, called, is_closed
from z4sql.sql.planner.fold import EVER_SHOWN, Constant, Folder, Moment, Number, Text, computed, written
from z4sql.sql.planner.requests import TimeRange
from z4sql.sql.values.temporal import fixed_offset_us, from_utc_us, transitions, zone_of

PERIOD: Final = "period"
"""The relation whose rows are periods: their first and last instant, as the session's clock shows them."""
FIRST: Final = "first_at"
LAST: Final = "last_at"


class Order(Enum):
    """In which sense a value follows the time, from the strongest to the weakest."""

    TIME = auto()
    """A date or datetime; written as a text it has all digits at fixed places, so that sorts too."""
    DATED = auto()
    """A text that begins with a whole date, YYYY-MM-DD."""
    DIGITS = auto()
    """Begins with the year, and sorts as a text and as the number that it begins with."""
    NUMBER = auto()
    """Sorts as a number only: 9 is before 10."""


@dataclass(slots=True, frozen=True)
class Enclosure:
    """``order`` None: a constant, or a text that is either known or NULL.

    ``bounds``: it follows the time all along, so that comparing it can bound the time.
    """

    least: exp.Expression
    greatest: exp.Expression
    order: Order | None = None
    bounds: bool = False

    @property
    def is_constant(self) -> bool:
        return self.least is self.greatest


@dataclass(slots=True, frozen=True)
class Held:
    """``condition``, about the ends of a period, is not FALSE if a wanted row can lie there."""

    condition: exp.Expression
    bounds: bool


OF_PERIOD: Final = Enclosure(exp.column(FIRST, PERIOD), exp.column(LAST, PERIOD), Order.TIME, bounds=True)
"""Of deliver_at itself."""

CHOOSING: Final = frozenset({"MIN", "MAX", "ANY_VALUE"})
"""Aggregates that give one of the values that they see, or NULL."""

Known = Callable[[exp.Expression], Enclosure | None]
"""What is known of a column, or of a subquery that reads tables."""

_TIMES: Final = frozenset({Order.TIME, Order.DATED})
_TEXTS: Final = frozenset({Order.TIME, Order.DATED, Order.DIGITS})
_COUNTED: Final = frozenset({Order.NUMBER, Order.DIGITS})
_ALL: Final = frozenset(Order)


@dataclass(slots=True, frozen=True)
class _Monotone:
    """Never falls while arguments at ``rising`` rise or those at ``falling`` fall; the others are constants.

    ``takes``: orders of those that are none. ``gives`` None: the order that it took.
    """

    rising: tuple[int, ...] = (0,)
    falling: tuple[int, ...] = ()
    takes: frozenset[Order] = _TIMES
    gives: Order | None = Order.TIME


_NUMERIC: Final = _Monotone(takes=_ALL, gives=Order.NUMBER)
_SAME_TEXT: Final = _Monotone(takes=_TEXTS, gives=None)
_MONOTONE: Final[Mapping[str, _Monotone]] = {
    "DATE": _Monotone(),
    "TIMESTAMP": _Monotone((0, 1)),
    "LAST_DAY": _Monotone(),
    "ADDTIME": _Monotone((0, 1)),
    "SUBTIME": _Monotone((0,), (1,)),
    "YEAR": _Monotone(gives=Order.DIGITS),
    "YEARWEEK": _Monotone(gives=Order.DIGITS),
    "EXTRACT YEAR": _Monotone((1,), gives=Order.DIGITS),
    "EXTRACT YEAR_MONTH": _Monotone((1,), gives=Order.DIGITS),
    "TO_DAYS": _Monotone(gives=Order.NUMBER),
    "TO_SECONDS": _Monotone(gives=Order.NUMBER),
    "DATEDIFF": _Monotone((0,), (1,), gives=Order.NUMBER),
    "TIMEDIFF": _Monotone((0,), (1,), gives=Order.NUMBER),
    "TIMESTAMPDIFF": _Monotone((2,), (1,), gives=Order.NUMBER),
    "TIME_TO_SEC": _Monotone(takes=frozenset({Order.NUMBER}), gives=Order.NUMBER),
    "PERIOD_DIFF": _Monotone((0,), (1,), takes=frozenset({Order.DIGITS}), gives=Order.NUMBER),
    "FROM_DAYS": _Monotone(takes=_COUNTED),
    "MAKEDATE": _Monotone(takes=_COUNTED),
    "INTERVAL": _NUMERIC,
    "FLOOR": _NUMERIC,
    "CEIL": _NUMERIC,
    "CEILING": _NUMERIC,
    "ROUND": _NUMERIC,
    "TRUNCATE": _NUMERIC,
    "SIGN": _NUMERIC,
    "NEGATIVE": _Monotone((), (0,), takes=_ALL, gives=Order.NUMBER),
    "+": _Monotone((0, 1), takes=_ALL, gives=Order.NUMBER),
    "-": _Monotone((0,), (1,), takes=_ALL, gives=Order.NUMBER),
    **dict.fromkeys(("LOWER", "LCASE", "UPPER", "UCASE", "TRIM", "LTRIM", "RTRIM", "COLLATE"), _SAME_TEXT),
}
"""By MySQL's names. MySQL manual: Date and Time Functions; Mathematical Functions; String Functions."""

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
"""Known within a day; over more than one they are between these numbers."""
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
"""Syntax that counts as a call."""

_MONTHS: Final = frozenset({"MONTH", "QUARTER", "YEAR", "YEAR_MONTH"})
_TIME_OF_DAY: Final = r"(?:%T|(?:%H|\d\d)(?:X%i(?:X%[sS])?)?)(?:X%f)?"
_SORTED: Final = re.compile(
    rf"(?:%Y(?:X(?:%m|\d\d)(?:X(?:%d|\d\d)(?:T?X{_TIME_OF_DAY})?)?)?|%YX%j|%xX(?:W)?%v)XZ?".replace(
        "X", "[^%A-Za-z]*"
    )
)
"""Formats whose parts come from the greatest to the least, each with a fixed number of digits."""
_PARTS_OF_DATE: Final = ("%Y", "%[de]", "%[mcbM]")
_JOINED: Final = re.compile(r"%\w(?:%|\d)|%[yhIl]")
"""Parts without a mark between them, and those of which more than one may be meant."""
_WHOLE_DATE: Final = re.compile(r"%Y-(?:%m|[01]\d)-(?:%d|[0-3]\d)")
_DATE_LENGTH: Final = len("2026-03-02")
_UNIX_START: Final = "1970-01-03"
_UNIX_END: Final = "3001-01-17"
"""Well inside of the range of UNIX_TIMESTAMP(), in all zones."""
_LATEST_S: Final = 253_402_387_200


@dataclass(slots=True, frozen=True)
class _Call:
    """A node as a call, whose arguments are all its parts. Units and types are constants among them."""

    name: str
    node: exp.Expression

    @property
    def arguments(self) -> list[exp.Expression]:
        return [each for each in self.node.iter_expressions() if isinstance(each, exp.Expression)]

    def of(self, *arguments: exp.Expression) -> exp.Expression:
        """The same call with other arguments."""
        made = _Call(self.name, self.node.copy())
        for part, argument in zip(made.arguments, arguments, strict=True):
            part.replace(argument.copy())
        return made.node


def _call(node: exp.Expression) -> _Call | None:
    extracted = f"EXTRACT {node.name.upper()}" if isinstance(node, exp.Extract) else ""
    name = called(node) or extracted or _OPERATORS.get(type(node))
    return None if name is None else _Call(name, node)


class Enclosures:
    """Encloses expressions, of which ``known`` tells the parts."""

    def __init__(self, folder: Folder, known: Known) -> None:
        self._folder = folder
        self._known = known
        self.set_back_us = set_back_us(folder.zone)

    def of(self, node: exp.Expression) -> Enclosure | None:
        """None where nothing is known."""
        if isinstance(node, exp.Query) and self._folder.fold(node) is not None:
            return Enclosure(node, node)
        if isinstance(node, (exp.Column, exp.Query)):
            return self._known(node)
        if is_closed(node):
            return Enclosure(node, node)
        if isinstance(node, exp.Paren):
            return self.of(node.this)
        if called(node) in CHOOSING:
            return self.of(node.expressions[0])
        if called(node) == "TIMESTAMPADD":
            unit, amount, moment = node.expressions
            return self.of(_after(moment, amount, unit.name))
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
        return None if monotone is None else _enclosed(call, arguments, monotone)

    def can_hold(self, operator: str, left: exp.Expression, right: exp.Expression | Enclosure) -> Held | None:
        """When ``left operator right`` can be TRUE; None where nothing is known. ``operator``: not ``<>``."""
        if operator == "=" and isinstance(right, exp.Expression):
            left, right = self._by_date(left, right)
        one = self.of(left)
        other = right if one is None or isinstance(right, Enclosure) else self.of(right)
        if one is None or not isinstance(other, Enclosure) or not self._comparable(one, other):
            return None
        below = exp.LT if operator == "<" else exp.LTE
        above = exp.GT if operator == ">" else exp.GTE
        condition: list[exp.Expression] = []
        if operator in ("=", "<", "<="):
            condition.append(below(this=one.least.copy(), expression=other.greatest.copy()))
        if operator in ("=", ">", ">="):
            condition.append(above(this=one.greatest.copy(), expression=other.least.copy()))
        return Held(all_of(condition), one.bounds or other.bounds)

    def _by_date(self, left: exp.Expression, right: exp.Expression) -> tuple[exp.Expression, exp.Expression]:
        """``DATE_FORMAT(x, '%d.%m.%Y') = '02.03.2026'`` as the day that is meant."""
        if called(left) != "DATE_FORMAT":
            left, right = right, left
        form = self._folder.fold(left.expressions[1]) if called(left) == "DATE_FORMAT" else None
        if not isinstance(form, Text) or _SORTED.fullmatch(form.value) or not is_closed(right):
            return left, right
        if _JOINED.search(form.value) or any(
            len(re.findall(part, form.value)) != 1 for part in _PARTS_OF_DATE
        ):
            return left, right
        moment, written = left.expressions
        return call_of("DATE", moment), call_of("DATE", call_of("STR_TO_DATE", right, written))

    def _comparable(self, one: Enclosure, other: Enclosure) -> bool:
        """Whether they compare in the order that both follow."""
        if one.is_constant:
            one, other = other, one
        if one.is_constant:
            return False
        if other.is_constant:
            constant = self._folder.fold(other.least)
            return constant is not None and not (one.order is Order.DIGITS and isinstance(constant, Moment))
        orders = {one.order, other.order}
        return orders <= _TIMES or orders <= _COUNTED

    def constant(self, enclosure: Enclosure) -> object:
        """The text or the number that a constant is worth; None of anything else."""
        found = self._folder.fold(enclosure.least) if enclosure.is_constant else None
        return found.value if isinstance(found, (Text, Number)) else None


def _enclosed(call: _Call, arguments: Sequence[Enclosure], monotone: _Monotone) -> Enclosure | None:
    order, bounds = monotone.gives, False
    for at, each in enumerate(arguments):
        if not each.is_constant:
            if each.order not in monotone.takes or at not in monotone.rising + monotone.falling:
                return None
            order, bounds = order or each.order, bounds or each.bounds
    least = [each.greatest if at in monotone.falling else each.least for at, each in enumerate(arguments)]
    greatest = [each.least if at in monotone.falling else each.greatest for at, each in enumerate(arguments)]
    return Enclosure(call.of(*least), call.of(*greatest), order, bounds)


def _part(_: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """Of a date: known within a day. Of the time of day: somewhere between two numbers."""
    name, changing = call.name.removeprefix("EXTRACT "), [each for each in arguments if not each.is_constant]
    if [each.order for each in changing] != [Order.TIME]:
        return None
    (moment,) = changing
    if name in _CLOCK_PARTS:
        return Enclosure(_number(0), _number(_CLOCK_PARTS[name]), Order.NUMBER)
    same_day = exp.EQ(this=call_of("DATE", moment.least), expression=call_of("DATE", moment.greatest))
    known = call.of(*(each.least for each in arguments))
    ends = _PARTS[name]
    if ends is None:
        text = _if(same_day, known, exp.null())
        return Enclosure(text, text.copy())
    least, greatest = (_if(same_day, known, _number(end)) for end in ends)
    return Enclosure(least, greatest, Order.NUMBER)


def _sum(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """``+`` and ``-``: of numbers, or of a time and an interval."""
    first, second = call.arguments
    if isinstance(second, exp.Interval):
        return _moved(enclosures, call, arguments)
    if isinstance(first, exp.Interval):
        turned = _Call("+", exp.Add(this=second, expression=first))
        return _moved(enclosures, turned, arguments[::-1])
    return _enclosed(call, arguments, _MONOTONE[call.name])


def _moved(_: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """A time and an interval, or so many days."""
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
    # A month later is a day before, at times: the months have different ends.
    after, before = _days_after(base.least, 1), _days_after(base.greatest, -1)
    return _drifting(moved, call.of(after, less), call.of(before, more))


def _drifting(enclosure: Enclosure, after: exp.Expression, before: exp.Expression) -> Enclosure:
    """Of a function that follows the time but for jumps back by less than a day.

    ``after``: its value a day after the period begins, ``before``: a day before it ends. Where it does not
    jump, they are what is known already; where it does, they tell how far.
    """
    least = call_of("LEAST", enclosure.least, _days_after(after, -1))
    return replace(
        enclosure, least=least, greatest=call_of("GREATEST", enclosure.greatest, _days_after(before, 1))
    )


def _converted(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """CONVERT_TZ() moves a clock by the difference of two offsets, each of which changes now and then."""
    moment = arguments[0]
    zones = [zone_of(str(enclosures.constant(zone))) for zone in arguments[1:]]
    if moment.order not in _TIMES or None in zones:
        return None
    source, target = (_offsets(zone) for zone in zones if zone is not None)
    # What is out of the range of UNIX_TIMESTAMP() is not converted.
    begun = exp.GT(this=moment.least.copy(), expression=exp.Literal.string(_UNIX_START))
    inside = all_of([begun, exp.LT(this=moment.greatest.copy(), expression=exp.Literal.string(_UNIX_END))])
    least = _if(inside, _number((min(target) - max(source)) // 1_000_000), _number(-86_400))
    greatest = _if(inside, _number((max(target) - min(source)) // 1_000_000), _number(86_400))
    ends = _after(moment.least, least, "SECOND"), _after(moment.greatest, greatest, "SECOND")
    return Enclosure(*ends, Order.TIME, moment.bounds)


def _offsets(zone: tzinfo) -> list[int]:
    """All that a zone ever had, one after the other, in microseconds."""
    fixed = fixed_offset_us(zone)
    return [offset for _, offset in transitions(zone)] if fixed is None else [fixed]


def set_back_us(zone: tzinfo) -> int:
    """The most by which the clocks of a zone were ever put back at once: some hours they show twice."""
    return max([0, *(before - after for before, after in pairwise(_offsets(zone)))])


def _from_unix_time(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    seconds = arguments[0]
    if len(arguments) > 1:
        # With a format it is the DATE_FORMAT() of what it is without.
        amount, form = call.arguments
        return enclosures.of(call_of("DATE_FORMAT", call_of("FROM_UNIXTIME", amount), form))
    moved = _enclosed(call, arguments, _Monotone(takes=_COUNTED))
    if moved is None or not enclosures.set_back_us:
        return moved
    after, before = _plus(seconds.least, 86_400), _plus(seconds.greatest, -86_400)
    return _drifting(moved, call.of(after), call.of(before))


def _unix_time(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    found = _enclosed(call, arguments, _Monotone(gives=Order.NUMBER))
    if found is None:
        return None
    # Of what the clock shows twice, either may be meant.
    set_s = enclosures.set_back_us // 1_000_000
    least, greatest = _plus(found.least, -set_s), _plus(found.greatest, set_s)
    if not isinstance(call.arguments[0], exp.Column):
        # Of all that is no column the seconds are 0 where that range has ended.
        in_range = exp.LT(this=arguments[0].greatest.copy(), expression=exp.Literal.string(_UNIX_END))
        least, greatest = _if(in_range, least, _number(0)), _if(in_range, greatest, _number(_LATEST_S))
    return replace(found, least=least, greatest=greatest)


def _product(_: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """``*``, ``/`` and DIV: which end is the greatest depends on signs, so all are looked at."""
    one, other = arguments
    if any(not each.is_constant and each.order not in _ALL for each in arguments):
        return None
    if not other.is_constant and (call.name == "/" or not one.is_constant):
        return None
    ends = [call.of(one.least, other.least), call.of(one.greatest, other.greatest)]
    least, greatest = (call_of(name, *ends) for name in ("LEAST", "GREATEST"))
    return Enclosure(least, greatest, Order.NUMBER, one.bounds or other.bounds)


def _absolute(_: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """ABS()"""
    found = _enclosed(call, arguments, _NUMERIC)
    if found is None:
        return None
    least, greatest = (call_of(name, found.least, found.greatest) for name in ("LEAST", "GREATEST"))
    signs = [call_of("SIGN", end) for end in (arguments[0].least, arguments[0].greatest)]
    around_zero = exp.LTE(this=exp.Mul(this=signs[0], expression=signs[1]), expression=_number(0))
    return replace(found, least=_if(around_zero, _number(0), least), greatest=greatest)


def _extreme(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """GREATEST() and LEAST(). Of texts among times the collation would decide."""
    orders = {each.order for each in arguments if not each.is_constant}
    if len(orders) != 1 or any(isinstance(enclosures.constant(each), str) for each in arguments):
        return None
    return _enclosed(call, arguments, _Monotone(tuple(range(len(arguments))), takes=_ALL, gives=None))


def _cast(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    to = call.node.args["to"]
    match to.this:
        case exp.DType.DATE | exp.DType.DATETIME | exp.DType.TIMESTAMP:
            return _enclosed(call, arguments, _Monotone())
        case exp.DType.CHAR | exp.DType.VARCHAR | exp.DType.TEXT | exp.DType.BINARY | exp.DType.CHARACTER_SET:
            length = int(to.expressions[0].name) if to.expressions else _DATE_LENGTH
            return _beginning(call, arguments, length)
        case exp.DType.BIGINT | exp.DType.DECIMAL | exp.DType.DOUBLE:
            return _enclosed(call, arguments, _NUMERIC)
        case exp.DType.UBIGINT:
            # What is negative becomes very large.
            found = _enclosed(call, arguments, _NUMERIC)
            if found is None:
                return None
            is_positive = exp.GTE(this=arguments[0].least.copy(), expression=_number(0))
            least = _if(is_positive, found.least, _number(0))
            return replace(found, least=least, greatest=_if(is_positive, found.greatest, exp.null()))
        case _:
            return None


def _beginning(call: _Call, arguments: Sequence[Enclosure], length: int) -> Enclosure | None:
    """The first ``length`` characters, or all."""
    whole_date = arguments[0].order in _TIMES and length >= _DATE_LENGTH
    gives = Order.DATED if whole_date else Order.DIGITS
    return _enclosed(call, arguments, _Monotone(takes=_TEXTS, gives=gives))


def _left(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """LEFT(text, length); SUBSTRING(text, 1, length)"""
    *starts, length = [enclosures.constant(each) for each in arguments[1:]]
    if call.name != "LEFT" and len(arguments) == 2:
        starts, length = [length], Decimal(_DATE_LENGTH)
    if any(start != 1 for start in starts) or not isinstance(length, Decimal):
        return None
    return _beginning(call, arguments, int(length))


def _before_mark(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """SUBSTRING_INDEX(text, mark, count)"""
    count = enclosures.constant(arguments[2])
    if not isinstance(count, Decimal) or count <= 0:
        return None
    is_date = enclosures.constant(arguments[1]) == " "
    return _beginning(call, arguments, _DATE_LENGTH if is_date else 0)


def _joined(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """CONCAT() of a text that follows the time, and constants behind it."""
    behind = "".join(str(enclosures.constant(each)) for each in arguments[1:])
    return _beginning(call, arguments, 0 if behind[:1].isdecimal() else _DATE_LENGTH)


def _replaced(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """REPLACE() of marks by other ones, or none."""
    old, new = (enclosures.constant(each) for each in arguments[1:])
    if not isinstance(old, str) or not isinstance(new, str) or re.search(r"\w", old + new):
        return None
    return _beginning(call, arguments, 0)


def _formatted(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """DATE_FORMAT()"""
    form = enclosures.constant(arguments[1])
    if not isinstance(form, str) or not _SORTED.fullmatch(form):
        return None
    order = Order.DATED if _WHOLE_DATE.match(form) else Order.DIGITS
    return _enclosed(call, arguments, _Monotone(gives=order))


def _parsed(enclosures: Enclosures, call: _Call, arguments: Sequence[Enclosure]) -> Enclosure | None:
    """STR_TO_DATE() of a text whose parts come in the order of the format's."""
    form = enclosures.constant(arguments[1])
    if not isinstance(form, str) or not _SORTED.fullmatch(form):
        return None
    return _enclosed(call, arguments, _Monotone(takes=_TEXTS))


_number: Final = exp.Literal.number
_if: Final = partial(call_of, "IF")


def _after(moment: exp.Expression, amount: exp.Expression, unit: str) -> exp.Expression:
    return call_of("DATE_ADD", moment, exp.Interval(this=amount, unit=exp.var(unit)))


def _days_after(moment: exp.Expression, days: int) -> exp.Expression:
    return _after(moment, _number(days), "DAY")


def _plus(value: exp.Expression, amount: int) -> exp.Expression:
    return exp.Add(this=value.copy(), expression=_number(amount)) if amount else value


_Special = Callable[[Enclosures, _Call, Sequence[Enclosure]], Enclosure | None]

_SPECIAL: Final[Mapping[str, _Special]] = {
    **dict.fromkeys(("+", "-"), _sum),
    **dict.fromkeys(("DATE_ADD", "DATE_SUB", "ADDDATE", "SUBDATE"), _moved),
    **dict.fromkeys(("*", "/"), _product),
    "CONVERT_TZ": _converted,
    "FROM_UNIXTIME": _from_unix_time,
    "UNIX_TIMESTAMP": _unix_time,
    "ABS": _absolute,
    **dict.fromkeys(("GREATEST", "LEAST"), _extreme),
    "CAST": _cast,
    "CONCAT": _joined,
    "REPLACE": _replaced,
    "SUBSTRING_INDEX": _before_mark,
    **dict.fromkeys(("LEFT", "SUBSTRING", "SUBSTR", "MID"), _left),
    "DATE_FORMAT": _formatted,
    "STR_TO_DATE": _parsed,
    **dict.fromkeys((*_PARTS, *_CLOCK_PARTS), _part),
    **dict.fromkeys((f"EXTRACT {name}" for name in (*_PARTS, *_CLOCK_PARTS)), _part),
}


# What the columns of other tables, of derived tables and of subqueries can hold, as far as that is known.

_LISTED_MAX: Final = 10_000


_T = TypeVar("_T")
_Within = tuple[TableReference | None, ...]
"""The table references whose columns are being looked at: a recursive one shows its own."""


@dataclass(slots=True, frozen=True)
class Values:
    """Looks at columns and subqueries of one query; ``read``: the ranges of the tables that are planned."""

    folder: Folder
    read: Mapping[TableReference, Sequence[TimeRange]]

    def times(self, node: exp.Expression, within: _Within = (), *, at: int = 0) -> Enclosure | None:
        """Between which times a column, or the column ``at`` of a subquery is, unless it is NULL."""
        found = self._shown(node, within, at, self._read_times, self._spread, self._moment)
        return _between(found) if found else None

    def names(self, node: exp.Expression, within: _Within = (), *, at: int = 0) -> frozenset[str] | None:
        """Which texts a column, or the column ``at`` of a subquery can be, unless it is NULL."""
        found = self._shown(node, within, at, self._read_names, self._texts, _text)
        return frozenset(found) if found else None

    def _shown(  # noqa: PLR0917 - three questions, of the same three kinds for all that asks
        self,
        node: exp.Expression,
        within: _Within,
        at: int,
        of_column: Callable[[BoundColumn], Iterable[_T] | None],
        of_expression: Callable[[exp.Expression, _Within], Iterable[_T] | None],
        of_constant: Callable[[Constant | None], _T | None],
    ) -> list[_T] | None:
        """What is known of all that is shown there; None where anything is unknown."""
        column = column_of(node)
        table = None if column is None else column.table
        if table is not None and table in within:
            return None
        found: list[_T] = []
        for origin in origins(node, at) or []:
            if isinstance(origin, BoundColumn):
                known = of_column(origin)
                if known is None:
                    return None
            else:
                known = of_expression(origin, (*within, table))
            if known is None:
                listed = [of_constant(constant) for constant in self._listed(node, at)]
                present = [one for one in listed if one is not None]
                return present if len(present) == len(listed) else None
            found += known
        return found

    def _read_times(self, column: BoundColumn) -> list[int] | None:
        ranges = self.read.get(column.table)
        if not ranges or column.name != "deliver_at":
            return None
        zone, set_us = self.folder.zone, set_back_us(self.folder.zone)
        first = min(from_utc_us(one.from_us, zone) for one in ranges) - set_us
        last = max(from_utc_us(one.to_us, zone) for one in ranges) + set_us
        return [max(first, EVER_SHOWN[0]), min(last, EVER_SHOWN[1] - 1)]

    def _read_names(self, column: BoundColumn) -> frozenset[str] | None:
        ranges = self.read.get(column.table)
        return frozenset({one.namespace for one in ranges}) if ranges and column.name == "namespace" else None

    def _spread(self, node: exp.Expression, within: _Within) -> list[int] | None:
        """The least and the greatest time that an expression can be."""
        enclosures = Enclosures(self.folder, lambda inner: self.times(inner, within))
        enclosure = enclosures.of(node)
        if enclosure is None:
            return None
        ends = [self._moment(self.folder.fold(end)) for end in (enclosure.least, enclosure.greatest)]
        return [end for end in ends if end is not None] if None not in ends else None

    def _texts(self, node: exp.Expression, within: _Within) -> frozenset[str] | None:
        node = bare(node)
        if called(node) in CHOOSING:
            node = bare(node.expressions[0])
        if isinstance(node, (exp.Column, exp.Query)):
            return self.names(node, within)
        constant = self.folder.fold(node)
        return frozenset({constant.value}) if isinstance(constant, Text) else None

    def _moment(self, constant: Constant | None) -> int | None:
        known = computed(constant)
        moment = None if known is None else self.folder.naive(known)
        return None if moment is None else moment.naive_us

    def _listed(self, node: exp.Expression, at: int) -> list[Constant | None]:
        """All values, where no table is read; none where one is, or where they are many."""
        query = None if at else standing_alone(node)
        if query is None:
            return []
        if isinstance(node, exp.Column):
            query.set("limit", exp.Limit(expression=exp.Literal.number(_LISTED_MAX + 1)))
        listed = self.folder.listed(query) or []
        return listed if len(listed) <= _LISTED_MAX else []


def _text(constant: Constant | None) -> str | None:
    return constant.value if isinstance(constant, Text) else None


def _between(found: Sequence[int]) -> Enclosure:
    return Enclosure(written(Moment(min(found))), written(Moment(max(found))), Order.TIME)
