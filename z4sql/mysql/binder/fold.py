"""Constant folding: evaluates expressions that do not depend on any row of their statement.

Literals, NOW() and interval arithmetic appear in most queries, so they are evaluated in Python.
"""

import re
from calendar import monthrange
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal, InvalidOperation
from functools import partial
from typing import Final, assert_never

from sqlglot import exp

from z4sql.mysql.context import StatementContext
from z4sql.mysql.errors import InvalidTemporal
from z4sql.mysql.parser.grammar import constant_bytes
from z4sql.mysql.values.date_parsing import datetime_of_number, parse_compound_interval
from z4sql.mysql.values.temporal import (
    DAY_US,
    EPOCH,
    FIRST_US,
    LAST_US,
    MICROSECOND,
    UNIT_MONTHS,
    UNIT_US,
    fixed_offset_us,
    from_utc_us,
    naive_text,
    to_utc_us,
    transitions,
    try_temporal,
)

_RULES_END_US: Final = (datetime(2037, 1, 1) - EPOCH) // MICROSECOND


@dataclass(slots=True, frozen=True)
class Null:
    """SQL's NULL."""


@dataclass(slots=True, frozen=True)
class Text:
    """A string constant. ``literal`` is true if it was written as a literal rather than computed.

    MySQL rejects an invalid timestamp literal, but treats an invalid computed timestamp as zero.
    """

    value: str
    literal: bool = True


@dataclass(slots=True, frozen=True)
class Bytes:
    """A binary string constant. It acts as a string or a number, depending on what it is compared with."""

    value: bytes


@dataclass(slots=True, frozen=True)
class Number:
    """A numeric constant. ``literal`` is true if it was written as a literal rather than computed.

    In a comparison with a time, a literal is read as YYYYMMDD, whereas a computed value remains a number.
    """

    value: Decimal
    literal: bool = True
    is_double: bool = False
    """Whether the type is DOUBLE, which MySQL rounds half to even instead of half away from zero."""


@dataclass(slots=True, frozen=True)
class DateTime:
    """A DATE or DATETIME constant.

    ``naive_us`` is the session's local time in microseconds since the epoch, counted as if that time were
    UTC.
    """

    naive_us: int
    is_date: bool = False


Constant = Null | Text | Bytes | Number | DateTime


def to_constant(value: object) -> Constant | None:
    """Convert the Python value of a user variable or parameter to a constant, or None if unsupported."""
    match value:
        case None:
            return Null()
        case bool() | int():
            return Number(Decimal(int(value)))
        case Decimal():
            return Number(value)
        case float():
            return Number(Decimal(repr(value)), is_double=True)
        case str():
            return Text(value)
        case bytes():
            return Bytes(value)
        case datetime():
            return _from_datetime(value.replace(tzinfo=None))
        case date():
            return _from_datetime(datetime.combine(value, time()), is_date=True)
        case _:
            return None


def _from_datetime(value: datetime, *, is_date: bool = False) -> DateTime:
    return DateTime((value - EPOCH) // MICROSECOND, is_date)


def to_expression(constant: Constant) -> exp.Expression:
    """Build an expression node that evaluates to ``constant``.

    The node is newly created, so it is not one of the literals that were parsed from the query.
    """
    match constant:
        case Null():
            return exp.Null()
        case Text(text):
            return exp.Anonymous(this="CONCAT", expressions=[exp.Literal.string(text)])
        case Bytes(data):
            return exp.HexString(this=data.hex())
        case Number(value):
            positive = exp.Literal.number(f"{abs(value):f}")
            return exp.Neg(this=positive) if value < 0 else positive
        case DateTime(naive_us):
            kind = exp.DataType(this=exp.DType.TIMESTAMPTZ)
            return exp.Cast(this=exp.Literal.string(naive_text(naive_us)), to=kind)


def computed(constant: Constant | None) -> Constant | None:
    """Return ``constant`` marked as a computed value instead of a literal."""
    return replace(constant, literal=False) if isinstance(constant, (Text, Number)) else constant


def to_number(constant: Constant | None) -> Decimal | None:
    """Return the value of a number or a fully numeric string, or None for any other constant.

    Strings that only have a numeric prefix, which MySQL also accepts, are left to the engine.
    """
    if isinstance(constant, Number):
        return constant.value
    if not isinstance(constant, Text):
        return None

    try:
        value = Decimal(constant.value.strip())
    except InvalidOperation:
        return None

    # Unlike MySQL, Decimal accepts "NaN" and "Infinity".
    return value if value.is_finite() else None


def get_utc_bounds(naive_us: int, zone: tzinfo) -> tuple[int, int]:
    """Return the earliest and latest UTC timestamps, in microseconds, that a local time can represent.

    The two differ if the local time occurs twice because the clock was set back. For a local time that was
    skipped when the clock was set forward, they enclose the transition.
    """
    if isinstance(zone, timezone):
        utc_us = naive_us - zone.utcoffset(None) // MICROSECOND
        return utc_us, utc_us

    # Near the limits of datetime, look up the offset a day inside the range and apply it to the original
    # time.
    clamped_us = min(max(naive_us, FIRST_US + DAY_US), LAST_US - DAY_US)
    excess_us = naive_us - clamped_us
    candidates_us = [to_utc_us(clamped_us, zone) + excess_us]

    # Fold 0 selects the offset before a transition, and fold 1 the offset after it.
    moment = EPOCH + timedelta(microseconds=clamped_us)
    for fold in (0, 1):
        offset = moment.replace(tzinfo=zone, fold=fold).utcoffset() or timedelta()
        candidates_us.append(naive_us - offset // MICROSECOND)

    # The engine has time zone transitions only up to 2037, and uses the last offset after that.
    if naive_us >= _RULES_END_US and fixed_offset_us(zone) is None:
        _, last_offset_us = transitions(zone)[-1]
        candidates_us.append(naive_us - last_offset_us)

    return min(candidates_us), max(candidates_us)


def add_months(naive_us: int, months: int) -> int | None:
    """Add ``months`` to a local time in microseconds, clamping the day to the end of the month.

    Return None if the year falls outside 1 to 9999, in which case MySQL returns NULL.
    """
    moment = EPOCH + timedelta(microseconds=naive_us)
    months_since_year_zero = moment.year * 12 + moment.month - 1 + months
    year, month_index = divmod(months_since_year_zero, 12)
    if not 1 <= year <= 9999:
        return None

    month = month_index + 1
    _, days_in_month = monthrange(year, month)
    moved = moment.replace(year=year, month=month, day=min(moment.day, days_in_month))
    return (moved - EPOCH) // MICROSECOND


@dataclass(slots=True, frozen=True)
class Span:
    """An INTERVAL value, made of calendar months and a fixed number of microseconds.

    ``keeps_date`` is true if adding the interval to a DATE produces a DATE.
    """

    months: int
    us: int
    keeps_date: bool

    def __neg__(self) -> Span:
        return Span(-self.months, -self.us, self.keeps_date)

    def after(self, moment: DateTime) -> Constant:
        """Return ``moment`` plus this interval, or NULL if out of range. MySQL manual: DATE_ADD."""
        naive_us: int | None = moment.naive_us
        if self.months:
            naive_us = add_months(moment.naive_us, self.months)
        if naive_us is None:
            return Null()

        naive_us += self.us
        if not FIRST_US <= naive_us <= LAST_US:
            return Null()
        return DateTime(naive_us, is_date=moment.is_date and self.keeps_date)


def span(quantity: Constant, unit: str) -> Span | None:
    """Return the value of ``INTERVAL quantity unit``, or None if the engine must evaluate it."""
    # A compound unit, as in `INTERVAL '1:30' HOUR_MINUTE`.
    if "_" in unit and isinstance(quantity, Text):
        amount = parse_compound_interval(unit, quantity.value)
        if amount is None:
            return None
        if unit == "YEAR_MONTH":
            return Span(months=amount, us=0, keeps_date=True)
        return Span(months=0, us=amount, keeps_date=False)

    value = to_number(quantity)
    if value is None or abs(value) > 10**15:
        return None

    # Only SECOND keeps a fraction. For other units, MySQL rounds a number but truncates a string.
    if unit != "SECOND":
        if isinstance(quantity, Text):
            integer_part = re.match(r"\s*[-+]?[0-9]+", quantity.value)
            value = Decimal(integer_part[0] if integer_part else 0)

        is_double = isinstance(quantity, Number) and quantity.is_double
        rounding = "ROUND_HALF_EVEN" if is_double else "ROUND_HALF_UP"
        value = value.quantize(Decimal(1), rounding)

    if unit in UNIT_MONTHS:
        return Span(months=int(value) * UNIT_MONTHS[unit], us=0, keeps_date=True)
    if unit in UNIT_US:
        return Span(months=0, us=int(value * UNIT_US[unit]), keeps_date=unit in ("DAY", "WEEK"))
    return None


class ConstantFolder:
    """Evaluates the constant expressions of one statement that this module implements in Python."""

    def __init__(self, context: StatementContext) -> None:
        self._context = context
        self.zone = context.time_zone

    def fold_without_engine(self, node: exp.Expression) -> Constant | None:
        """Return the value of ``node`` if it is a constant that needs no engine, otherwise None."""
        handler = _HANDLERS.get(type(node))
        return handler(self, node) if handler is not None else None

    def naive(self, constant: Constant) -> DateTime | None:
        """Convert ``constant`` to the local time that is used when comparing it with a TIMESTAMP column.

        Return None if the constant is NULL or the conversion is uncertain.

        Raises:
            InvalidTemporal: If a literal is not a valid timestamp. As in MySQL, this is error 1525 rather
                than an empty result.
        """
        match constant:
            case DateTime():
                return constant
            case Null():
                return None
            case Number(value, literal=False):
                return None
            case Number(value):
                return _number_to_datetime(value)
            case Text(text, literal=False):
                return _parse_computed(text)
            case Bytes(data):
                return self.naive(Text(data.decode("utf-8", "backslashreplace")))
            case Text(text):
                temporal = try_temporal(text)
                if temporal is None:
                    raise InvalidTemporal(f"Incorrect TIMESTAMP value: '{text}'")
                return DateTime(temporal.local_us(self.zone), temporal.is_date)
            case _:
                assert_never(constant)

    def now(self, digits: int = 0, zone: tzinfo | None = None) -> DateTime:
        """Return ``NOW(digits)``, the statement's start time, in ``zone`` or the session's time zone.

        As the MySQL manual specifies, fractional seconds are truncated rather than rounded.
        """
        resolution_us: int = 10 ** (6 - digits)
        truncated_us = self._context.wall_us // resolution_us * resolution_us
        return DateTime(from_utc_us(truncated_us, zone or self.zone))

    def user_variable(self, node: exp.Expression) -> Constant | None:
        """Return the value of the user variable ``@name`` that ``node`` refers to."""
        return to_constant(self._context.user_variables.get(node.name.lower()))

    def to_datetime(self, node: exp.Expression) -> DateTime | Null | None:
        """Evaluate the date argument of a function without the engine, or return None if that fails."""
        constant = self.fold_without_engine(node)
        if constant is None or isinstance(constant, Null):
            return constant
        if isinstance(constant, Bytes):
            return None

        # A string argument is parsed like a computed value, even if it is written as a literal.
        if isinstance(constant, Text):
            constant = replace(constant, literal=False)

        try:
            return self.naive(constant)
        except InvalidTemporal:
            return None


def _number_to_datetime(value: Decimal) -> DateTime | None:
    """Interpret a numeric literal as YYYYMMDD[HHMMSS]. Return None for 0, which precedes every time.

    MySQL manual: Type Conversion in Expression Evaluation (a constant is converted to the column's type).

    Raises:
        InvalidTemporal: If the number is not a valid timestamp.
    """
    moment = datetime_of_number(f"{value:f}")
    if moment is not None:
        return _from_datetime(moment)
    if not value:
        return None
    raise InvalidTemporal(f"Incorrect TIMESTAMP value: '{value:f}'")


def _parse_computed(text: str) -> DateTime | None:
    """Parse a computed string as a time, as the engine does, or return None if it is not fully valid."""
    temporal = try_temporal(text)
    if temporal is None:
        return None
    return _from_datetime(temporal.moment, is_date=temporal.is_date)


def _literal(_: ConstantFolder, node: exp.Expression) -> Constant | None:
    if node.args["is_string"]:
        return Text(node.name)

    value = to_number(Text(node.name))
    if value is None:
        return None

    # A literal with an exponent, such as 1e3, is a DOUBLE.
    return Number(value, is_double="e" in node.name.lower())


def _neg(folder: ConstantFolder, node: exp.Expression) -> Constant | None:
    operand = folder.fold_without_engine(node.this)
    if not isinstance(operand, Number):
        return None
    return Number(-operand.value, is_double=operand.is_double)


def _now(
    folder: ConstantFolder, precision: exp.Expression | None = None, *, zone: tzinfo | None = None
) -> Constant | None:
    """Evaluate NOW() or a similar function, with an optional fractional seconds precision."""
    digits = "0" if precision is None else precision.name
    if digits not in _VALID_PRECISIONS:
        return None
    return folder.now(int(digits), zone)


_VALID_PRECISIONS: Final = frozenset("0123456")


def midnight(moment: DateTime) -> DateTime:
    """Return the DATE on which ``moment`` falls."""
    return DateTime(moment.naive_us // DAY_US * DAY_US, is_date=True)


def _add(folder: ConstantFolder, node: exp.Expression) -> Constant | None:
    """Evaluate ``+`` or ``-`` on two numbers, or on a time and an INTERVAL."""
    sign = -1 if isinstance(node, exp.Sub) else 1
    left, right = node.this, node.expression

    # `INTERVAL 1 DAY + time` is the same as `time + INTERVAL 1 DAY`.
    if isinstance(left, exp.Interval) and sign > 0:
        left, right = right, left
    if isinstance(right, exp.Interval):
        return _date_add(folder, left, right, sign=sign)

    first = folder.fold_without_engine(left)
    second = folder.fold_without_engine(right)
    if not isinstance(first, Number) or not isinstance(second, Number):
        return None
    return Number(first.value + sign * second.value, is_double=first.is_double or second.is_double)


def _date_add(
    folder: ConstantFolder, base: exp.Expression, amount: exp.Expression, unit: str = "DAY", sign: int = 1
) -> Constant | None:
    """Evaluate DATE_ADD() or a similar function. ``amount`` is an INTERVAL or a number of ``unit``."""
    if isinstance(amount, exp.Interval):
        unit = amount.text("unit")
        amount = amount.this

    quantity = folder.fold_without_engine(amount)
    moment = folder.to_datetime(base)
    interval = None if quantity is None else span(quantity, unit)
    if interval is None:
        return None

    # The result is NULL if the time is NULL, and is left to the engine if the time is unknown.
    if not isinstance(moment, DateTime):
        return moment

    if sign < 0:
        interval = -interval
    return interval.after(moment)


def _cast(folder: ConstantFolder, node: exp.Expression) -> Constant | None:
    """Evaluate ``TIMESTAMP'...'``, ``DATE'...'`` and ``_binary'...'``, which are parsed as casts."""
    literal = node.this
    target = node.args["to"]
    if not isinstance(literal, exp.Literal) or not literal.is_string:
        return None

    # With a length, as in `CAST('a' AS BINARY(4))`, the value would have to be padded or truncated.
    if target.this == exp.DType.BINARY and not target.expressions:
        return Text(literal.name)

    if target.this == exp.DType.TIMESTAMPTZ:
        return folder.naive(Text(literal.name))

    if target.this == exp.DType.DATE:
        moment = folder.to_datetime(literal)
        if not isinstance(moment, DateTime):
            raise InvalidTemporal(f"Incorrect DATE value: '{literal.name}'")
        return midnight(moment)

    return None


def _compare(folder: ConstantFolder, node: exp.Expression) -> Constant | None:
    """Evaluate ``=`` or ``<>`` on numbers. Clients use ``1 = 1`` and ``1 <> 1`` to match all rows or none."""
    first = folder.fold_without_engine(node.this)
    second = folder.fold_without_engine(node.expression)
    if not isinstance(first, Number) or not isinstance(second, Number):
        return None

    is_equal = first.value == second.value
    is_true = is_equal if isinstance(node, exp.EQ) else not is_equal
    return Number(Decimal(is_true))


def _from_unixtime(
    folder: ConstantFolder, amount: exp.Expression, *format_: exp.Expression
) -> Constant | None:
    """Evaluate FROM_UNIXTIME() of a number, which is how dashboards write their time ranges."""
    seconds = folder.fold_without_engine(amount)
    if format_ or not isinstance(seconds, Number):
        return None
    if not 0 <= seconds.value < _UNIX_TIME_END:
        return None

    utc_us = (seconds.value * 1_000_000).quantize(Decimal(1), "ROUND_HALF_UP")
    return DateTime(from_utc_us(int(utc_us), folder.zone))


_UNIX_TIME_END: Final = 32_536_771_200
"""The first Unix time that FROM_UNIXTIME() does not accept, in seconds: 3001-01-19 00:00:00 UTC."""


_ISO: Final = "%Y-%m-%d"
_ISO_CLOCK: Final = "%H:%i:%s"
_DATETIME_FORMATS: Final = {
    "EUR": f"{_ISO} %H.%i.%s",
    "USA": f"{_ISO} %H.%i.%s",
    "JIS": f"{_ISO} {_ISO_CLOCK}",
    "ISO": f"{_ISO} {_ISO_CLOCK}",
    "INTERNAL": "%Y%m%d%H%i%s",
}
GET_FORMAT_STRINGS: Final = {
    "DATE": {"EUR": "%d.%m.%Y", "USA": "%m.%d.%Y", "JIS": _ISO, "ISO": _ISO, "INTERNAL": "%Y%m%d"},
    "TIME": {
        "EUR": "%H.%i.%s",
        "USA": "%h:%i:%s %p",
        "JIS": _ISO_CLOCK,
        "ISO": _ISO_CLOCK,
        "INTERNAL": "%H%i%s",
    },
    "DATETIME": _DATETIME_FORMATS,
    "TIMESTAMP": _DATETIME_FORMATS,
}
"""The format strings of GET_FORMAT(), keyed by type and then by standard. MySQL manual: GET_FORMAT()."""


def _get_format(folder: ConstantFolder, kind: exp.Expression, standard: exp.Expression) -> Constant | None:
    """Evaluate a call such as ``GET_FORMAT(DATE, 'ISO')``."""
    standard_name = folder.fold_without_engine(standard)
    if not isinstance(standard_name, Text):
        return None

    format_ = GET_FORMAT_STRINGS[kind.name].get(standard_name.value.upper())
    return None if format_ is None else Text(format_)


_CALLS: Final[dict[str, Callable[..., Constant | None]]] = {
    **dict.fromkeys(("NOW", "SYSDATE", "CURRENT_TIMESTAMP", "LOCALTIME", "LOCALTIMESTAMP"), _now),
    "UTC_TIMESTAMP": partial(_now, zone=UTC),
    **dict.fromkeys(("CURDATE", "CURRENT_DATE"), lambda folder: midnight(folder.now())),
    "UTC_DATE": lambda folder: midnight(folder.now(zone=UTC)),
    **dict.fromkeys(("DATE_ADD", "ADDDATE"), _date_add),
    **dict.fromkeys(("DATE_SUB", "SUBDATE"), partial(_date_add, sign=-1)),
    "TIMESTAMPADD": lambda folder, unit, amount, base: _date_add(folder, base, amount, unit.name),
    "FROM_UNIXTIME": _from_unixtime,
    "GET_FORMAT": _get_format,
}
"""Evaluators keyed by function name. Each receives the `ConstantFolder` and the argument nodes."""


def _call(folder: ConstantFolder, node: exp.Expression) -> Constant | None:
    handler = _CALLS.get(node.name.upper())
    return None if handler is None else handler(folder, *node.expressions)


_Handler = Callable[[ConstantFolder, exp.Expression], Constant | None]

_HANDLERS: Final[dict[type[exp.Expression], _Handler]] = {
    exp.Literal: _literal,
    exp.Null: lambda _folder, _node: Null(),
    exp.Boolean: lambda _folder, node: Number(Decimal(int(node.this))),
    **dict.fromkeys((exp.HexString, exp.BitString), lambda _folder, node: Bytes(constant_bytes(node))),
    exp.Neg: _neg,
    exp.Paren: lambda folder, node: folder.fold_without_engine(node.this),
    exp.Parameter: ConstantFolder.user_variable,
    **dict.fromkeys((exp.Add, exp.Sub), _add),
    exp.Cast: _cast,
    exp.Anonymous: _call,
    **dict.fromkeys((exp.EQ, exp.NEQ), _compare),
}
