"""Translates the functions for dates, times, intervals and time zones.

MySQL manual: Date and Time Functions; Time Zone Support.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import Final, NamedTuple

from sqlglot import exp

from z4sql.mysql.binder.expression_types import (
    DATE,
    INT,
    MAX_FSP,
    NUMBERS,
    TEXT,
    TIMESTAMP_KINDS,
    Types,
    datetime,
    decimal,
    fsp,
    time,
)
from z4sql.mysql.errors import SqlSyntaxError, mysql_error, unsupported
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.lowering.expressions import Lowering, lowers
from z4sql.mysql.lowering.functions.date_formats import (
    format_argument,
    format_timestamp,
    time_of_day,
    with_zeros,
)
from z4sql.mysql.lowering.functions.json_documents import unquote
from z4sql.mysql.lowering.functions.registry import Arguments, formula, function, over_values
from z4sql.mysql.lowering.functions.time_zones import MAX_UNIX_TIME_S
from z4sql.mysql.lowering.tree import Constant, Node, Operand, call, constant, sql
from z4sql.mysql.lowering.typed import (
    Typed,
    as_text,
    constant_text,
    engine_type,
    evaluate_once,
    integer,
    number,
    number_of_seconds,
    to_datetime,
    to_local,
    to_time,
    to_utc,
)
from z4sql.mysql.parser.nodes import strip_parentheses
from z4sql.mysql.values.date_parsing import MAX_MICROSECONDS, MAX_MONTHS
from z4sql.mysql.values.temporal import (
    DAY_US,
    EPOCH,
    UNIT_MONTHS,
    UNIT_US,
    find_time_zone,
    get_interval_fields,
)
from z4sql.mysql.values.types import Kind, SqlType

_UNIX_TIME_DIGITS: Final = 11
_DAYS_TO_EPOCH: Final = 719_528
"""The day number of 1970-01-01 in TO_DAYS, which counts from the year 0."""
_DATED_KINDS: Final = TIMESTAMP_KINDS | {Kind.DATE}
_TEMPORAL_KINDS: Final = _DATED_KINDS | {Kind.TIME}


def datetime_argument(lowering: Lowering, node: exp.Expression, *, day: bool = False) -> Typed:
    """Translate a function argument and convert it to a DATETIME.

    Set ``day`` if the function uses only the date, which changes the warning for invalid values.
    """
    operand = lowering.expression(node)
    return lowering.to_datetime(operand, day=day)


def _plain_text(value: Typed) -> Node:
    return unquote(value) if value.kind is Kind.JSON else as_text(value).node


def _max_fractional_digits(types: Types, arguments: Arguments) -> int:
    """Return the greatest fractional-second precision among ``arguments``."""
    return max(map(fsp, types.each(arguments)))


def _datetime_type(types: Types, arguments: Arguments) -> SqlType:
    return datetime(_max_fractional_digits(types, arguments))


def _time_type(types: Types, arguments: Arguments) -> SqlType:
    return time(_max_fractional_digits(types, arguments))


# --- the current date and time


def _clock_precision(name: str, arguments: Arguments) -> int:
    """Return the fractional-second precision passed to a function such as NOW(3), or 0 by default.

    Raises:
        SqlError: If it is greater than 6 (1426) or is not an integer literal (1064).
    """
    if not arguments:
        return 0

    (node,) = arguments
    if not isinstance(node, exp.Literal) or node.is_string or not node.name.isdecimal():
        raise SqlSyntaxError(f"{name} requires a constant precision from 0 to 6")

    digits = int(node.name[:9])
    if digits > MAX_FSP:
        raise mysql_error(ErrorCode.TOO_BIG_PRECISION, digits, name.lower(), MAX_FSP)
    return digits


def _register_clock(names: str, error_name: str, *, is_utc: bool, to_type: Callable[[int], SqlType]) -> None:
    """Register functions that return the statement's start time, truncated to the requested precision.

    ``error_name`` is their name in error messages, and ``to_type`` gives the result type for a precision.
    """

    def result_type(_types: Types, arguments: Arguments) -> SqlType:
        return to_type(_clock_precision(error_name, arguments))

    @function(names, result_type)
    def handler(lowering: Lowering, _arguments: Arguments) -> Node:
        type_ = lowering.result_type
        now_us = lowering.context.wall_us if is_utc else lowering.now_local_us
        precision_us = 10 ** (MAX_FSP - type_.scale)
        now_us -= now_us % precision_us

        now = EPOCH + timedelta(microseconds=now_us)
        if type_.kind is Kind.TIME:
            return constant(now_us % DAY_US)
        if type_ is DATE:
            return constant(now.date())
        return constant(now)


_register_clock(
    "CURRENT_TIMESTAMP LOCALTIME LOCALTIMESTAMP NOW SYSDATE", "NOW", is_utc=False, to_type=datetime
)
_register_clock("CURRENT_TIME CURTIME", "CURTIME", is_utc=False, to_type=time)
_register_clock("CURDATE CURRENT_DATE", "CURDATE", is_utc=False, to_type=lambda _: DATE)
_register_clock("UTC_TIMESTAMP", "UTC_TIMESTAMP", is_utc=True, to_type=datetime)
_register_clock("UTC_TIME", "UTC_TIME", is_utc=True, to_type=time)
_register_clock("UTC_DATE", "UTC_DATE", is_utc=True, to_type=lambda _: DATE)


# --- dates, times, and their parts


@function("TIMESTAMP", _datetime_type)
def _timestamp(lowering: Lowering, arguments: Arguments) -> Node:
    """Translate ``TIMESTAMP(value [, time])``, which converts a value to a datetime and adds a time."""
    moment = datetime_argument(lowering, arguments[0])
    if len(arguments) == 1:
        return moment.node

    added = to_time(lowering.expression(arguments[1]))
    return sql("my_bounded({} + to_microseconds({}))", moment, added)


formula("TIME", _time_type, "{}", to_time)


def _register_date_function(names: str, pattern: str, result_type: SqlType = INT, *, zeros: str = "") -> None:
    """Register functions that use only the date of their arguments and translate to ``pattern``.

    ``zeros`` is the SQL pattern for dates with a zero month or day. See `with_zeros`.
    """

    @function(names, result_type)
    def handler(lowering: Lowering, arguments: Arguments) -> Node:
        if zeros:
            value = lowering.expression(arguments[0])
            return with_zeros(lowering, value, partial(sql, pattern), partial(sql, zeros))

        dates = [datetime_argument(lowering, argument, day=True) for argument in arguments]
        return sql(pattern, *dates)


_register_date_function("DATE", "{}::date", DATE)
_register_date_function("DATEDIFF", "date_diff('day', {1}::date, {0}::date)")
_register_date_function("TO_DAYS", f"(date_diff('day', date '1970-01-01', {{}}::date)+{_DAYS_TO_EPOCH})")
_register_date_function("DAYOFYEAR", "dayofyear({})::bigint")
_register_date_function("DAYOFWEEK", "(dayofweek({})+1)::bigint")
_register_date_function("WEEKDAY", "(isodow({})-1)::bigint")
_register_date_function("WEEKOFYEAR", "weekofyear({})::bigint")
_register_date_function("DAYNAME", "dayname({})", TEXT)
_register_date_function("MONTHNAME", "monthname({})", TEXT, zeros="my_zero_date({}, '%M')")
_register_date_function(
    "LAST_DAY", "last_day({})", DATE, zeros="last_day(try_cast(my_zero_date({}, '%Y-%m-01') as date))"
)


class _DatePart(NamedTuple):
    """The SQL templates that extract a part of a date.

    Attributes:
        valid: The template for a valid date.
        zeros: The template for the string form of a date with a zero field, such as ``2024-00-00``.
    """

    valid: str
    zeros: str


_DATE_PARTS: Final = {
    "YEAR": _DatePart("year({})::bigint", "my_zero_date({}, '%Y')::bigint"),
    "MONTH": _DatePart("month({})::bigint", "my_zero_date({}, '%c')::bigint"),
    "DAY": _DatePart("day({})::bigint", "my_zero_date({}, '%e')::bigint"),
    "QUARTER": _DatePart("quarter({})::bigint", "((my_zero_date({}, '%c')::bigint + 2) // 3)"),
    "WEEK": _DatePart("my_week_sunday({})::bigint", "my_zero_date({}, '%U')::bigint"),
    "YEAR_MONTH": _DatePart("(year({0})*100+month({0}))::bigint", "my_zero_date({}, '%Y%m')::bigint"),
}
"""The units of EXTRACT that need only the date."""

for _unit in ("YEAR", "MONTH", "DAY", "QUARTER"):
    _register_date_function(_unit, _DATE_PARTS[_unit].valid, zeros=_DATE_PARTS[_unit].zeros)
_register_date_function("DAYOFMONTH", _DATE_PARTS["DAY"].valid, zeros=_DATE_PARTS["DAY"].zeros)

# In the generated SQL, a TIME is a signed number of microseconds. `z4sql.sql.executor.rewriting` recognizes
# the templates of HOUR, DATE and UNIX_TIMESTAMP by their text.
formula("HOUR", INT, "(abs({})//3600000000)", to_time)
formula("MINUTE", INT, "(abs({})//60000000%60)", to_time)
formula("SECOND", INT, "(abs({})//1000000%60)", to_time)
formula("MICROSECOND", INT, "(abs({})%1000000)", to_time)
formula("TIME_TO_SEC", INT, "({}//1000000)", to_time)


def _week_mode(lowering: Lowering, arguments: Arguments) -> Operand:
    """Return the mode argument of WEEK or YEARWEEK, modulo 8. A negative or NULL mode counts as 0."""
    if not arguments:
        return 0

    (node,) = arguments
    if isinstance(node, exp.Literal) and node.name.isdecimal():
        return int(node.name) & 7
    mode = integer(lowering.expression(node))
    return sql("(case when {mode} > 0 then {mode} & 7 else 0 end)::int", mode=mode)


def _register_week_function(name: str, sql_functions: Mapping[int, str], python_function: str) -> None:
    """Register the SQL function ``name``, which is WEEK or YEARWEEK.

    ``sql_functions`` maps week modes to the DuckDB functions or macros that implement them. All other modes
    call ``python_function``, which is in `weeks`.
    """

    @function(name, INT)
    def handler(lowering: Lowering, arguments: Arguments) -> Node:
        day = datetime_argument(lowering, arguments[0], day=True)
        mode = _week_mode(lowering, arguments[1:])
        if isinstance(mode, int) and mode in sql_functions:
            return sql("{}::bigint", call(sql_functions[mode], day))
        return call(python_function, day, mode)


_register_week_function("WEEK", {0: "my_week_sunday", 3: "weekofyear"}, "my_week")
_register_week_function("YEARWEEK", {0: "my_year_week"}, "my_year_week_in")


@lowers(exp.Extract, reads="this expression", result_type=INT)
def _extract(lowering: Lowering, node: exp.Expression) -> Node:
    """Translate ``EXTRACT(unit FROM value)``."""
    unit = node.this.name
    value = lowering.expression(node.expression)
    if unit in _DATE_PARTS:
        return _extract_date_part(lowering, value, _DATE_PARTS[unit])
    return _extract_time_part(value, unit)


def _extract_date_part(lowering: Lowering, value: Typed, templates: _DatePart) -> Node:
    part = with_zeros(lowering, value, partial(sql, templates.valid), partial(sql, templates.zeros))
    if value.kind not in NUMBERS:
        return part

    # The only number below 101 (January 1, as MMDD) that EXTRACT accepts as a date is 0.
    return sql(
        "(case when {number} >= 101 then {part} when {number} = 0 then 0 end)",
        number=number(value),
        part=part,
    )


_FIELD_MODULUS: Final = {"HOUR": 1_000, "MINUTE": 60, "SECOND": 60, "MICROSECOND": 1_000_000}
"""The modulus that isolates each field of a TIME. Its hours are at most 838, so they never wrap."""


def _extract_time_part(value: Typed, unit: str) -> Node:
    """Translate EXTRACT for a unit that needs the time, whose fields are written as one decimal number.

    For example, ``EXTRACT(DAY_MINUTE FROM '2024-01-15 10:30:45')`` is 151030.
    """
    if value.kind is Kind.JSON and unit.startswith("DAY_"):
        value = to_datetime(value)

    if value.kind in _DATED_KINDS:
        day = sql("day({})", value)
    elif value.kind is Kind.TIME:
        day = constant(0)
    else:
        # The value may hold a date, a time or both, which is known only for each row.
        day = call("my_day_if_dated", as_text(value))
        value = time_of_day(value)

    def join_fields(values: Sequence[Typed]) -> Node:
        (source,) = values
        clock = to_time(source)

        digits = constant(0)
        for field in get_interval_fields(unit):
            if field == "DAY":
                part = day
            else:
                part = sql("(abs({}) // {} % {})", clock, UNIT_US[field], _FIELD_MODULUS[field])
            factor = 1_000_000 if field == "MICROSECOND" else 100
            digits = sql("({} * {} + {})", digits, factor, part)

        # An invalid date gives NULL even if the unit does not include the day.
        signed = sql("(case when {} < 0 then -{} else {} end)", clock, digits, digits)
        return sql("(case when {} is not null and {} is not null then {} end)::bigint", source, day, signed)

    return evaluate_once([value], join_fields)


@function("SEC_TO_TIME", lambda types, arguments: time(fsp(types.number(arguments[0]))))
def _sec_to_time(lowering: Lowering, arguments: Arguments) -> Node:
    value = number_of_seconds(lowering.expression(arguments[0]))
    # An average is truncated to the displayed precision, not rounded.
    seconds = value.unrounded or value

    # 3020399 seconds are 838:59:59, the greatest TIME. DuckDB's `least` and `greatest` would skip a NULL.
    return sql(
        "(case when {seconds} is not null"
        " then (greatest(least({seconds},3020399),-3020399)*1000000)::bigint end)",
        seconds=seconds,
    )


formula("MAKEDATE", DATE, "my_makedate({}, {})", integer, integer)
formula("PERIOD_DIFF", INT, "my_period('period_diff', {}) - my_period('period_diff', {})", integer, integer)
formula("PERIOD_ADD", INT, "my_of_months(my_period('period_add', {}) + {})", integer, integer)
formula(
    "FROM_DAYS",
    DATE,
    f"my_bounded(date '1970-01-01' + to_days((my_within({{}}, 3652424) - {_DAYS_TO_EPOCH})::int))::date",
    integer,
)


@function("TO_SECONDS", INT)
def _to_seconds(lowering: Lowering, arguments: Arguments) -> Node:
    value = datetime_argument(lowering, arguments[0])
    return sql("(epoch_us({}) // 1000000 + {})", value, _DAYS_TO_EPOCH * 86_400)


def _make_time_type(types: Types, arguments: Arguments) -> SqlType:
    _, _, second = arguments
    return time(fsp(types.number(second)))


@over_values("MAKETIME", _make_time_type, integer, integer, number)
def _make_time(hour: Node, minute: Node, second: Typed) -> Node:
    # The sign of the hour applies to the whole time. An hour of 839 is already out of range, so that limit
    # prevents an overflow without changing the clamped result.
    return sql(
        "(case when {minute} between 0 and 59 and {second} >= 0 and {second} < 60 and {hour} is not null"
        " then my_clamped_time((case when {hour} < 0 then -1 else 1 end)"
        " * ((least(abs({hour}), 839) * 3600 + {minute} * 60) * 1000000 + ({second} * 1000000)::bigint))"
        " end)",
        hour=hour,
        minute=minute,
        second=second,
    )


# --- intervals

_INT32_UNITS: Final = frozenset({"YEAR", "MONTH", "QUARTER", "WEEK", "DAY"})
"""The interval units for which DuckDB takes a 32-bit count."""


@function("TIMESTAMPDIFF", INT)
def _timestamp_diff(lowering: Lowering, arguments: Arguments) -> Node:
    """Translate ``TIMESTAMPDIFF(unit, start, end)``, which counts the whole units from start to end."""
    unit_keyword, start_argument, end_argument = arguments
    unit = unit_keyword.name
    start = datetime_argument(lowering, start_argument)
    end = datetime_argument(lowering, end_argument)

    if unit in UNIT_MONTHS:
        return sql("my_whole_months({}, {}) // {}", start, end, UNIT_MONTHS[unit])
    if unit not in UNIT_US:
        raise unsupported(f"TIMESTAMPDIFF in {unit}")
    # Unlike MySQL's DATE_SUB, DuckDB's function of that name computes a difference.
    return call("date_sub", constant(unit.lower()), start, end)


def _signed(amount: Operand, sign: int) -> Operand:
    return amount if sign > 0 else sql("(-{})", amount)


def interval(lowering: Lowering, amount: exp.Expression, unit: str, sign: int = 1) -> Node:
    """Translate ``INTERVAL amount unit``, negated if ``sign`` is -1.

    The result is NULL if the interval is longer than the supported range of dates.
    """
    value = lowering.expression(amount)
    if "_" in unit:
        # A compound amount, as in INTERVAL '1:30' HOUR_MINUTE, is parsed in Python.
        engine_unit = "MONTH" if unit == "YEAR_MONTH" else "MICROSECOND"
        count = call("my_amount", constant(unit), _plain_text(value))
    elif unit == "SECOND" and _digits_of_seconds(value.type):
        # Seconds are the only simple unit whose amount keeps its fraction.
        engine_unit = "MICROSECOND"
        count = sql("my_within(round({} * 1000000), {})", number_of_seconds(value), MAX_MICROSECONDS)
    else:
        engine_unit = unit
        count = _bounded_count(integer(value), unit)

    count_type = "int" if engine_unit in _INT32_UNITS else "bigint"
    signed_count = sql("{}::{}", _signed(count, sign), count_type)
    return call(f"to_{engine_unit.lower()}s", signed_count)


def _bounded_count(count: Node, unit: str) -> Node:
    """Return an expression for ``count`` that is NULL if so many units exceed the range of dates."""
    if unit in UNIT_MONTHS:
        max_count = MAX_MONTHS // UNIT_MONTHS[unit]
    else:
        max_count = MAX_MICROSECONDS // UNIT_US[unit]

    if isinstance(count, Constant) and isinstance(count.value, int) and abs(count.value) <= max_count:
        return count
    return call("my_within", count, max_count)


def _digits_of_seconds(type_: SqlType) -> int:
    """Return the number of fractional digits in ``INTERVAL x SECOND`` if ``x`` has the type ``type_``.

    For a string, this is the maximum of 6.
    """
    return MAX_FSP if type_.kind is Kind.STRING else fsp(type_)


def _is_whole_day_unit(unit: str) -> bool:
    """Return whether an interval in ``unit`` leaves the time of day unchanged."""
    return not re.search("HOUR|MINUTE|SECOND", unit)


def shifted_type(
    types: Types, base: exp.Expression, amount: exp.Expression, unit: exp.Expression | None
) -> SqlType:
    """Return the result type of adding ``INTERVAL amount unit`` to ``base``.

    A ``unit`` of None means days. If ``base`` is a string or a number, the result is a string.
    """
    unit_name = "DAY" if unit is None else unit.name
    base_type = types.of(base)

    if unit_name == "SECOND":
        interval_digits = _digits_of_seconds(types.of(amount))
    elif "MICROSECOND" in unit_name:
        interval_digits = MAX_FSP
    else:
        interval_digits = 0

    # A DATE or a TIME keeps its type, unless the unit has a field that the type lacks.
    if base_type.kind is Kind.DATE and _is_whole_day_unit(unit_name):
        return DATE
    if base_type.kind is Kind.TIME and not re.search("DAY|WEEK|MONTH|QUARTER|YEAR", unit_name):
        return time(max(interval_digits, base_type.scale))
    if base_type.kind in _TEMPORAL_KINDS:
        return datetime(max(interval_digits, fsp(base_type)))
    return TEXT


def shift(
    lowering: Lowering, base: exp.Expression, amount: exp.Expression, unit: exp.Expression | None, sign: int
) -> Node:
    """Translate ``base + INTERVAL amount unit``, or the subtraction if ``sign`` is -1.

    A ``unit`` of None means days. The result is NULL if it is outside the supported range of dates.
    """
    unit_name = "DAY" if unit is None else unit.name
    value = lowering.expression(base)
    change = interval(lowering, amount, unit_name, sign)
    result_type = lowering.result_type

    if value.kind is Kind.NULL:
        return sql("null::{}", engine_type(result_type))
    if result_type.kind is Kind.TIME:
        # DuckDB adds intervals only to timestamps, so treat the TIME as an offset from the epoch.
        return sql("my_clamped_time(epoch_us(make_timestamp({}) + {}))", value, change)

    moved = sql("my_moved({} + {})", lowering.to_datetime(value), change)
    if result_type.kind is Kind.STRING:
        # The result is printed without a time if neither the original string nor the unit has one.
        return call("my_moved_text", _plain_text(value), moved, constant(_is_whole_day_unit(unit_name)))
    if result_type.kind is Kind.DATE:
        return sql("{}::date", moved)
    return moved


def _shift_arguments(arguments: Arguments) -> tuple[exp.Expression, exp.Expression, exp.Expression | None]:
    """Return the base, amount and unit of a call such as DATE_ADD. A plain number of days has no unit."""
    base, amount = arguments
    if isinstance(amount, exp.Interval):
        return base, amount.this, amount.args["unit"]
    return base, amount, None


def _register_shift(names: str, sign: int) -> None:
    """Register functions such as ``DATE_ADD(base, INTERVAL 1 DAY)``, which subtract if ``sign`` is -1."""

    @function(names, lambda types, arguments: shifted_type(types, *_shift_arguments(arguments)))
    def handler(lowering: Lowering, arguments: Arguments) -> Node:
        return shift(lowering, *_shift_arguments(arguments), sign)


_register_shift("DATE_ADD ADDDATE", 1)
_register_shift("DATE_SUB SUBDATE", -1)


def _timestamp_add_type(types: Types, arguments: Arguments) -> SqlType:
    unit, amount, base = arguments
    return shifted_type(types, base, amount, unit)


@function("TIMESTAMPADD", _timestamp_add_type)
def _timestamp_add(lowering: Lowering, arguments: Arguments) -> Node:
    unit, amount, base = arguments
    return shift(lowering, base, amount, unit, 1)


def _time_addition_type(types: Types, arguments: Arguments) -> SqlType:
    """Return the type of ADDTIME or SUBTIME, which is a string if the base is a string or a number."""
    base_kind = types.of(arguments[0]).kind
    digits = _max_fractional_digits(types, arguments)
    if base_kind in _DATED_KINDS:
        return datetime(digits)
    if base_kind is Kind.TIME:
        return time(digits)
    return TEXT


def _register_time_addition(name: str, sign: int) -> None:
    """Register ADDTIME (``sign`` 1) or SUBTIME (``sign`` -1)."""

    @function(name, _time_addition_type)
    def handler(lowering: Lowering, arguments: Arguments) -> Node:
        base_argument, time_argument = arguments
        base = lowering.expression(base_argument)
        added = to_time(lowering.expression(time_argument))
        change = _signed(added.node, sign)

        if base.kind in _DATED_KINDS:
            return sql("my_bounded({} + to_microseconds({}))", to_datetime(base), change)
        if base.kind is Kind.TIME:
            return sql("my_clamped_time({} + {})", base, change)
        return call("my_time_added", as_text(base), change)


_register_time_addition("ADDTIME", 1)
_register_time_addition("SUBTIME", -1)


@function("TIMEDIFF", _time_type)
def _timediff(lowering: Lowering, arguments: Arguments) -> Node:
    """Translate TIMEDIFF, which is NULL if one argument is a time and the other a date or datetime."""
    left, right = (lowering.expression(argument) for argument in arguments)
    kinds = {left.kind, right.kind}
    if Kind.NULL in kinds:
        return sql("null::bigint")

    # Whether a string or a number holds a date is known only for each row.
    if not kinds <= _TEMPORAL_KINDS:
        return call("my_time_between", as_text(left), as_text(right))

    if kinds == {Kind.TIME}:
        return sql("my_clamped_time({} - {})", left, right)
    if Kind.TIME in kinds:
        return sql("null::bigint")
    return sql("my_clamped_time(epoch_us({}) - epoch_us({}))", to_datetime(left), to_datetime(right))


# --- Unix timestamps and time zones


def _unix_timestamp_type(types: Types, arguments: Arguments) -> SqlType:
    digits = _max_fractional_digits(types, arguments) if arguments else 0
    return decimal(digits, _UNIX_TIME_DIGITS + digits) if digits else INT


@function("UNIX_TIMESTAMP", _unix_timestamp_type)
def _unix_timestamp(lowering: Lowering, arguments: Arguments) -> Node | Typed:
    """Translate ``UNIX_TIMESTAMP([moment])``, whose argument is a local time in the session's time zone."""
    if not arguments:
        return constant(lowering.context.wall_us // 1_000_000)

    node = strip_parentheses(arguments[0])
    argument = lowering.expression(node)
    is_stored = isinstance(node, (exp.Column, exp.AggFunc)) and argument.kind in TIMESTAMP_KINDS

    # A local time can be ambiguous, so prefer the UTC value of a column to converting it back.
    if is_stored and argument.stored is not None:
        utc = argument.stored
    else:
        utc = to_utc(lowering.to_datetime(argument).node, lowering.context.time_zone)

    if is_stored:
        utc_us = call("epoch_us", utc)
    else:
        # An invalid or out-of-range datetime gives 0.
        utc_us = sql("my_unix_us({} is null, {})", argument, utc)

    whole_seconds = sql("({} // 1000000)", utc_us)
    if lowering.result_type.kind is Kind.INT:
        return whole_seconds
    seconds = sql("({}::decimal(24,0)*0.000001::decimal(7,6))::decimal(20,6)", utc_us)
    return Typed(seconds, lowering.result_type, whole=whole_seconds)


def _from_unixtime_type(types: Types, arguments: Arguments) -> SqlType:
    if len(arguments) > 1:
        return TEXT
    return datetime(fsp(types.number(arguments[0])))


@function("FROM_UNIXTIME", _from_unixtime_type)
def _from_unixtime(lowering: Lowering, arguments: Arguments) -> Node:
    """Translate ``FROM_UNIXTIME(seconds [, format])``, which is NULL outside the range of Unix times."""
    value = number_of_seconds(lowering.expression(arguments[0]))
    seconds = sql(f"case when {{0}} between 0 and {MAX_UNIX_TIME_S} then {{0}} end", value)
    if value.kind is Kind.DECIMAL:
        seconds = sql("{}::decimal(24,6)", seconds)

    utc = sql("make_timestamp(({}*1000000)::bigint)", seconds)
    local_time = to_local(utc, lowering.context.time_zone)
    if len(arguments) == 1:
        return local_time
    return format_timestamp(local_time, format_argument(lowering, arguments[1]))


@function("CONVERT_TZ", lambda types, arguments: _datetime_type(types, arguments[:1]))
def _convert_tz(lowering: Lowering, arguments: Arguments) -> Node:
    """Translate ``CONVERT_TZ(moment, source, target)``, which is NULL if a time zone is unknown."""
    moment_argument, source_argument, target_argument = arguments
    moment = datetime_argument(lowering, moment_argument)
    source = lowering.expression(source_argument)
    target = lowering.expression(target_argument)
    if Kind.NULL in (source.kind, target.kind):
        return sql("null::timestamp")

    source_name = constant_text(source)
    target_name = constant_text(target)
    if source_name is None or target_name is None:
        return call("my_converted", moment, as_text(source), as_text(target))

    source_zone = find_time_zone(source_name)
    target_zone = find_time_zone(target_name)
    if source_zone is None or target_zone is None:
        return sql("null::timestamp")

    def convert(values: Sequence[Typed]) -> Node:
        (local_time,) = values
        utc = to_utc(local_time.node, source_zone)

        # A time outside the range of Unix times is returned unchanged.
        is_in_range = sql(f"epoch_us({{}}) between 0 and {MAX_UNIX_TIME_S}999999", utc)
        return sql("(case when {} then {} else {} end)", is_in_range, to_local(utc, target_zone), local_time)

    return evaluate_once([moment], convert)
