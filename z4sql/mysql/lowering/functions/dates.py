"""Translates the functions for dates, times, intervals and time zones.

MySQL manual: Date and Time Functions; Time Zone Support.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime as moment_type
from datetime import timedelta
from functools import lru_cache, partial
from typing import Final
from zoneinfo import ZoneInfo

import numpy as np
import numpy.typing as npt
import pyarrow as pa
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
from z4sql.mysql.lowering.functions.python_code import in_python, over_columns
from z4sql.mysql.lowering.functions.registry import Arguments, formula, function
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
    from_utc_us,
    get_interval_fields,
    to_utc_us,
    transitions,
)
from z4sql.mysql.values.types import Kind, SqlType

_MAX_UNIX_TIME: Final = 32_536_771_199
_UNIX_TIME_DIGITS: Final = 11
_DAYS_TO_EPOCH: Final = 719_528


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


def _digits(name: str, arguments: Arguments) -> int:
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
    if digits > 6:
        raise mysql_error(ErrorCode.TOO_BIG_PRECISION, digits, name.lower(), 6)
    return digits


def _clock(names: str, name: str, *, is_utc: bool, result_type: Callable[[int], SqlType]) -> None:
    """Register functions that return the statement's start time, truncated to the requested precision."""

    @function(names, lambda _, arguments: result_type(_digits(name, arguments)))
    def handler(lowering: Lowering, _arguments: Arguments) -> Node:
        type_ = lowering.result_type
        now_us = lowering.context.now_us if is_utc else lowering.now_local_us
        now_us -= now_us % 10 ** (MAX_FSP - type_.scale)
        timestamp = EPOCH + timedelta(microseconds=now_us)
        if type_.kind is Kind.TIME:
            return constant(now_us % DAY_US)
        return constant(timestamp.date() if type_ is DATE else timestamp)


_clock("CURRENT_TIMESTAMP LOCALTIME LOCALTIMESTAMP NOW SYSDATE", "NOW", is_utc=False, result_type=datetime)
_clock("CURRENT_TIME CURTIME", "CURTIME", is_utc=False, result_type=time)
_clock("CURDATE CURRENT_DATE", "CURDATE", is_utc=False, result_type=lambda _: DATE)
_clock("UTC_TIMESTAMP", "UTC_TIMESTAMP", is_utc=True, result_type=datetime)
_clock("UTC_TIME", "UTC_TIME", is_utc=True, result_type=time)
_clock("UTC_DATE", "UTC_DATE", is_utc=True, result_type=lambda _: DATE)


# --- dates, times, and their parts


@function("TIMESTAMP", _datetime_type)
def _timestamp(lowering: Lowering, arguments: Arguments) -> Node:
    value = datetime_argument(lowering, arguments[0])
    if len(arguments) == 1:
        return value.node
    added = to_time(lowering.expression(arguments[1]))
    return sql("my_bounded({} + to_microseconds({}))", value, added)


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
        return sql(pattern, *(datetime_argument(lowering, each, day=True) for each in arguments))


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

_DATE_PARTS: Final = {
    "YEAR": ("year({})::bigint", "my_zero_date({}, '%Y')::bigint"),
    "MONTH": ("month({})::bigint", "my_zero_date({}, '%c')::bigint"),
    "DAY": ("day({})::bigint", "my_zero_date({}, '%e')::bigint"),
    "QUARTER": ("quarter({})::bigint", "((my_zero_date({}, '%c')::bigint + 2) // 3)"),
    "WEEK": ("my_week_sunday({})::bigint", "my_zero_date({}, '%U')::bigint"),
    "YEAR_MONTH": ("(year({0})*100+month({0}))::bigint", "my_zero_date({}, '%Y%m')::bigint"),
}
"""The SQL templates that implement EXTRACT, keyed by date unit.

Each unit has two templates. The first handles valid dates, and the second handles dates with a zero field,
such as ``2024-00-00``.
"""

for _unit in ("YEAR", "MONTH", "DAY", "QUARTER"):
    _register_date_function(_unit, _DATE_PARTS[_unit][0], zeros=_DATE_PARTS[_unit][1])
_register_date_function("DAYOFMONTH", _DATE_PARTS["DAY"][0], zeros=_DATE_PARTS["DAY"][1])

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
    return sql("(case when {0} > 0 then {0} & 7 else 0 end)::int", integer(lowering.expression(node)))


def _register_week_function(name: str, known: Mapping[int, str], in_python_: str) -> None:
    """Register the SQL function ``name``, which is WEEK or YEARWEEK.

    ``known`` maps week modes to the DuckDB functions that implement them. All other modes call the Python
    function that is registered as ``in_python_``.
    """

    @function(name, INT)
    def handler(lowering: Lowering, arguments: Arguments) -> Node:
        day, mode = datetime_argument(lowering, arguments[0], day=True), _week_mode(lowering, arguments[1:])
        if isinstance(mode, int) and mode in known:
            return sql("{}::bigint", call(known[mode], day))
        return call(in_python_, day, mode)


_register_week_function("WEEK", {0: "my_week_sunday", 3: "weekofyear"}, "my_week")
_register_week_function("YEARWEEK", {0: "my_year_week"}, "my_year_week_in")


@lowers(exp.Extract, reads="this expression", result_type=INT)
def _extract(lowering: Lowering, node: exp.Expression) -> Node:
    unit = node.this.name
    if unit in _DATE_PARTS:
        value = lowering.expression(node.expression)
        part = with_zeros(lowering, value, *(partial(sql, each) for each in _DATE_PARTS[unit]))
        if value.kind not in NUMBERS:
            return part
        # The only number below 101 (January 1, as MMDD) that EXTRACT accepts as a date is 0.
        return sql("(case when {0} >= 101 then {1} when {0} = 0 then 0 end)", number(value), part)
    value, day = lowering.expression(node.expression), constant(0)
    if value.kind is Kind.JSON and unit.startswith("DAY_"):
        value = to_datetime(value)
    if value.kind in _TIMED:
        day = sql("day({})", value)
    elif value.kind is not Kind.TIME:
        day, value = call("my_day_if_dated", as_text(value)), time_of_day(value)

    def digits(parts: Sequence[Typed]) -> Node:
        clock, total = to_time(parts[0]), constant(0)
        for each in get_interval_fields(unit):
            if each == "DAY":
                part = day
            else:
                wraps = {"HOUR": 1_000, "MICROSECOND": 1_000_000}.get(each, 60)
                part = sql("(abs({}) // {} % {})", clock, UNIT_US[each], wraps)
            total = sql("({} * {} + {})", total, 1_000_000 if each == "MICROSECOND" else 100, part)
        signed = sql("(case when {} < 0 then -{} else {} end)", clock, total, total)
        return sql("(case when {} is not null and {} is not null then {} end)::bigint", parts[0], day, signed)

    return evaluate_once([value], digits)


@function("SEC_TO_TIME", lambda types, arguments: time(fsp(types.number(arguments[0]))))
def _sec_to_time(lowering: Lowering, arguments: Arguments) -> Node:
    value = number_of_seconds(lowering.expression(arguments[0]))
    # An average is truncated to the displayed precision, not rounded.
    pattern = "(case when {0} is not null then (greatest(least({0},3020399),-3020399)*1000000)::bigint end)"
    return sql(pattern, value.unrounded or value)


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


formula(
    "MAKETIME",
    lambda types, arguments: time(fsp(types.number(arguments[2]))),
    "(case when {1} between 0 and 59 and {2} >= 0 and {2} < 60 and {0} is not null then my_clamped_time("
    "(case when {0} < 0 then -1 else 1 end)"
    " * ((least(abs({0}), 839) * 3600 + {1} * 60) * 1000000 + ({2} * 1000000)::bigint)) end)",
    integer,
    integer,
    number,
)


# --- intervals

_NARROW: Final = frozenset({"year", "month", "quarter", "week", "day"})
"""The interval units for which DuckDB takes a 32-bit count."""
_TIMED: Final = TIMESTAMP_KINDS | {Kind.DATE}
_TEMPORAL: Final = _TIMED | {Kind.TIME}


@function("TIMESTAMPDIFF", INT)
def _timestamp_diff(lowering: Lowering, arguments: Arguments) -> Node:
    unit, earlier, later = arguments[0].name, *(datetime_argument(lowering, each) for each in arguments[1:])
    if unit in UNIT_MONTHS:
        return sql("my_whole_months({}, {}) // {}", earlier, later, UNIT_MONTHS[unit])
    if unit not in UNIT_US:
        raise unsupported(f"TIMESTAMPDIFF in {unit}")
    return call("date_sub", constant(unit.lower()), earlier, later)


def _signed(amount: Operand, sign: int) -> Operand:
    return amount if sign > 0 else sql("(-{})", amount)


def interval(lowering: Lowering, amount: exp.Expression, unit: str, sign: int = 1) -> Node:
    """Translate ``INTERVAL amount unit``, negated if ``sign`` is -1.

    The result is NULL if the interval is longer than the supported range of dates.
    """
    value, word = lowering.expression(amount), unit.lower()
    if "_" in unit:
        word = "month" if unit == "YEAR_MONTH" else "microsecond"
        count: Operand = call("my_amount", constant(unit), _plain_text(value))
    elif word == "second" and _digits_of_seconds(value.type):
        word = "microsecond"
        count = sql("my_within(round({} * 1000000), {})", number_of_seconds(value), MAX_MICROSECONDS)
    else:
        count, months = integer(value), UNIT_MONTHS.get(unit)
        most = MAX_MONTHS // months if months else MAX_MICROSECONDS // UNIT_US[unit]
        known = count.value if isinstance(count, Constant) else None
        if not isinstance(known, int) or abs(known) > most:
            count = call("my_within", count, most)
    size = "int" if word in _NARROW else "bigint"
    return call(f"to_{word}s", sql("{}::{}", _signed(count, sign), size))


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
    name, type_ = "DAY" if unit is None else unit.name, types.of(base)
    digits = _digits_of_seconds(types.of(amount)) if name == "SECOND" else MAX_FSP if "MICRO" in name else 0
    if type_.kind is Kind.DATE and _is_whole_day_unit(name):
        return DATE
    if type_.kind is Kind.TIME and not re.search("DAY|WEEK|MONTH|QUARTER|YEAR", name):
        return time(max(digits, type_.scale))
    return datetime(max(digits, fsp(type_))) if type_.kind in _TEMPORAL else TEXT


def shift(
    lowering: Lowering, base: exp.Expression, amount: exp.Expression, unit: exp.Expression | None, sign: int
) -> Node:
    """Translate ``base + INTERVAL amount unit``, or the subtraction if ``sign`` is -1.

    A ``unit`` of None means days. The result is NULL if it is outside the supported range of dates.
    """
    name, value = "DAY" if unit is None else unit.name, lowering.expression(base)
    change, type_ = interval(lowering, amount, name, sign), lowering.result_type
    if value.kind is Kind.NULL:
        return sql("null::{}", engine_type(type_))
    if type_.kind is Kind.TIME:
        # DuckDB adds intervals only to timestamps, so treat the TIME as an offset from the epoch.
        return sql("my_clamped_time(epoch_us(make_timestamp({}) + {}))", value, change)
    moved = sql("my_moved({} + {})", lowering.to_datetime(value), change)
    if type_.kind is Kind.STRING:
        return call("my_moved_text", _plain_text(value), moved, constant(_is_whole_day_unit(name)))
    return sql("{}::date", moved) if type_.kind is Kind.DATE else moved


def _shift_arguments(arguments: Arguments) -> tuple[exp.Expression, exp.Expression, exp.Expression | None]:
    """Return the base, amount and unit of a call such as DATE_ADD. A plain number of days has no unit."""
    value, amount = arguments
    return (
        (value, amount.this, amount.args["unit"])
        if isinstance(amount, exp.Interval)
        else (value, amount, None)
    )


def _shifts(name: str, sign: int) -> None:
    @function(name, lambda types, arguments: shifted_type(types, *_shift_arguments(arguments)))
    def handler(lowering: Lowering, arguments: Arguments) -> Node:
        return shift(lowering, *_shift_arguments(arguments), sign)


_shifts("DATE_ADD ADDDATE", 1)
_shifts("DATE_SUB SUBDATE", -1)


@function(
    "TIMESTAMPADD", lambda types, arguments: shifted_type(types, arguments[2], arguments[1], arguments[0])
)
def _timestamp_add(lowering: Lowering, arguments: Arguments) -> Node:
    unit, amount, value = arguments
    return shift(lowering, value, amount, unit, 1)


def _type_of_clock_sum(types: Types, arguments: Arguments) -> SqlType:
    """Return the type of ADDTIME or SUBTIME, which is a string if the base is a string or a number."""
    kind, digits = types.of(arguments[0]).kind, _max_fractional_digits(types, arguments)
    return datetime(digits) if kind in _TIMED else time(digits) if kind is Kind.TIME else TEXT


def _register_time_addition(name: str, sign: int) -> None:
    """Register ADDTIME (``sign`` 1) or SUBTIME (``sign`` -1)."""

    @function(name, _type_of_clock_sum)
    def handler(lowering: Lowering, arguments: Arguments) -> Node:
        base, added = lowering.expression(arguments[0]), to_time(lowering.expression(arguments[1]))
        change = _signed(added.node, sign)
        if base.kind in _TIMED:
            return sql("my_bounded({} + to_microseconds({}))", to_datetime(base), change)
        if base.kind is Kind.TIME:
            return sql("my_clamped_time({} + {})", base, change)
        return call("my_time_added", as_text(base), change)


_register_time_addition("ADDTIME", 1)
_register_time_addition("SUBTIME", -1)


@function("TIMEDIFF", _time_type)
def _timediff(lowering: Lowering, arguments: Arguments) -> Node:
    """Translate TIMEDIFF, which is NULL if one argument is a time and the other a date or datetime."""
    sides = [lowering.expression(argument) for argument in arguments]
    kinds = {side.kind for side in sides}
    if Kind.NULL in kinds or (kinds <= _TEMPORAL and kinds & _TIMED and Kind.TIME in kinds):
        return sql("null::bigint")
    if not kinds <= _TEMPORAL:
        return call("my_time_between", *map(as_text, sides))
    if kinds == {Kind.TIME}:
        return sql("my_clamped_time({} - {})", *sides)
    return sql("my_clamped_time(epoch_us({}) - epoch_us({}))", *map(to_datetime, sides))


# --- Unix timestamps and time zones


def _type_of_unix_timestamp(types: Types, arguments: Arguments) -> SqlType:
    digits = _max_fractional_digits(types, arguments) if arguments else 0
    return decimal(digits, _UNIX_TIME_DIGITS + digits) if digits else INT


@function("UNIX_TIMESTAMP", _type_of_unix_timestamp)
def _unix_timestamp(lowering: Lowering, arguments: Arguments) -> Node | Typed:
    if not arguments:
        return constant(lowering.context.now_us // 1_000_000)
    node = strip_parentheses(arguments[0])
    argument = lowering.expression(node)
    is_stored = isinstance(node, (exp.Column, exp.AggFunc)) and argument.kind in TIMESTAMP_KINDS
    utc = argument.stored if is_stored else None
    utc = utc or to_utc(lowering.to_datetime(argument).node, lowering.context.time_zone)
    # An invalid or out-of-range datetime gives 0.
    utc_us = call("epoch_us", utc) if is_stored else sql("my_unix_us({} is null, {})", argument, utc)
    whole = sql("({} // 1000000)", utc_us)
    if lowering.result_type.kind is Kind.INT:
        return whole
    exact = sql("({}::decimal(24,0)*0.000001::decimal(7,6))::decimal(20,6)", utc_us)
    return Typed(exact, lowering.result_type, whole=whole)


def _type_of_unix_time(types: Types, arguments: Arguments) -> SqlType:
    return TEXT if len(arguments) > 1 else datetime(fsp(types.number(arguments[0])))


@function("FROM_UNIXTIME", _type_of_unix_time)
def _from_unixtime(lowering: Lowering, arguments: Arguments) -> Node:
    value = number_of_seconds(lowering.expression(arguments[0]))
    inside = sql(f"case when {{0}} between 0 and {_MAX_UNIX_TIME} then {{0}} end", value)
    if value.kind is Kind.DECIMAL:
        inside = sql("{}::decimal(24,6)", inside)
    utc = sql("make_timestamp(({}*1000000)::bigint)", inside)
    local = to_local(utc, lowering.context.time_zone)
    return local if len(arguments) == 1 else format_timestamp(local, format_argument(lowering, arguments[1]))


@function("CONVERT_TZ", lambda types, arguments: _datetime_type(types, arguments[:1]))
def _convert_tz(lowering: Lowering, arguments: Arguments) -> Node:
    value = datetime_argument(lowering, arguments[0])
    names = [lowering.expression(each) for each in arguments[1:]]
    if Kind.NULL in (name.kind for name in names):
        return sql("null::timestamp")
    texts = [constant_text(name) for name in names]
    if None in texts:
        return call("my_converted", value, *map(as_text, names))
    source, target = (find_time_zone(text or "") for text in texts)
    if source is None or target is None:
        return sql("null::timestamp")

    def converted(parts: Sequence[Typed]) -> Node:
        utc = to_utc(parts[0].node, source)
        inside = sql(f"epoch_us({{}}) between 0 and {_MAX_UNIX_TIME}999999", utc)
        return sql("(case when {} then {} else {} end)", inside, to_local(utc, target), parts[0])

    return evaluate_once([value], converted)


@in_python("my_converted")
def converted(local_time: moment_type, source: str, target: str) -> moment_type | None:
    """Implement CONVERT_TZ for time zones that are not constants. An unknown zone gives None."""
    zones = find_time_zone(source), find_time_zone(target)
    if zones[0] is None or zones[1] is None:
        return None
    utc_us = to_utc_us((local_time - EPOCH) // timedelta(microseconds=1), zones[0])
    if not 0 <= utc_us // 1_000_000 <= _MAX_UNIX_TIME:
        return local_time
    return EPOCH + timedelta(microseconds=from_utc_us(utc_us, zones[1]))


_DATETIME_KINDS = pa.timestamp("us")
_Integers = npt.NDArray[np.int64]


@over_columns("my_to_zone", "TIMESTAMP VARCHAR", "TIMESTAMP", warns=False)
def to_zone(moments: pa.Array, zones: pa.Array) -> pa.Array:
    """Convert a column of UTC timestamps to local time. Every row of ``zones`` holds the same zone name."""
    if not len(moments):
        return pa.array([], _DATETIME_KINDS)
    starts, offsets = _steps(zones[0].as_py())
    us = _microseconds(moments)
    return _to_timestamps(us + offsets[np.searchsorted(starts, us, side="right")], moments)


@over_columns("my_from_zone", "TIMESTAMP VARCHAR", "TIMESTAMP", warns=False)
def from_zone(moments: pa.Array, zones: pa.Array) -> pa.Array:
    """Convert a column of local times to UTC. Every row of ``zones`` holds the same zone name.

    Ambiguous and nonexistent local times are handled as in `to_utc_us`.
    """
    if not len(moments):
        return pa.array([], _DATETIME_KINDS)
    starts, offsets = _steps(zones[0].as_py())
    us = _microseconds(moments)
    ends = starts + np.maximum(offsets[:-1], offsets[1:])
    step = np.searchsorted(ends, us, side="right")
    following = np.append(starts, np.iinfo(np.int64).max)[step]
    utc = us - offsets[step]
    return _to_timestamps(np.where(utc < following, utc, following + us % 1_000_000), moments)


def _microseconds(moments: pa.Array) -> _Integers:
    found: _Integers = moments.cast(_DATETIME_KINDS).cast(pa.int64()).fill_null(0).to_numpy()
    return found


def _to_timestamps(us: _Integers, alike: pa.Array) -> pa.Array:
    """Convert microseconds to an Arrow timestamp column that is NULL in the same rows as ``alike``."""
    nulls = alike.is_null().to_numpy(zero_copy_only=False)
    return pa.array(us, pa.int64(), mask=nulls).cast(_DATETIME_KINDS)


@lru_cache(maxsize=64)
def _steps(zone: str) -> tuple[_Integers, _Integers]:
    """Return two arrays: the UTC times at which a time zone's offset changes, and the offsets.

    Both are in microseconds. The second array is one item longer, because it starts with the offset before
    the first change.
    """
    steps = transitions(ZoneInfo(zone))
    starts = np.array([start for start, _ in steps[1:]], np.int64)
    return starts, np.array([offset for _, offset in steps], np.int64)
