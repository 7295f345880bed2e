"""Defines `Typed`, a DuckDB expression with its MySQL type, and the conversions between types."""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import tzinfo
from math import ceil, isfinite
from typing import Any, Final
from zoneinfo import ZoneInfo

from z4sql.mysql.binder.expression_types import (
    DOUBLE,
    MAX_SCALE,
    TIMESTAMP_KINDS,
    UINT,
    as_string_type,
    common_type,
    datetime,
    decimal,
    fsp,
    numeric,
    time,
)
from z4sql.mysql.errors import unsupported
from z4sql.mysql.lowering.tree import (
    Column,
    Constant,
    Node,
    Parameter,
    Value,
    call,
    clause,
    constant,
    join_operands,
    pass_to_lambda,
    sql,
)
from z4sql.mysql.values.temporal import EPOCH, MICROSECOND, fixed_offset_us, transitions, try_temporal
from z4sql.mysql.values.types import Kind, SqlType


@dataclass(slots=True, eq=False)
class Typed:
    """A DuckDB expression together with its MySQL type. The `tree` module explains how to build nodes."""

    node: Node
    type: SqlType
    exact: Node | None = None
    """The numeric value to use in arithmetic, if it differs from the displayed value."""
    stored: Node | None = field(default=None, kw_only=True)
    """The UTC value of a TIMESTAMP column.

    It is set only if local times can be ambiguous in the session's time zone, as when clocks are set back.
    """
    whole: Node | None = field(default=None, kw_only=True)
    """The expression for converting this decimal to an integer, if MySQL truncates it instead of rounding."""
    text: Node | None = field(default=None, kw_only=True)
    """The display string of a decimal, if the number of digits varies between rows."""
    unrounded: Typed | None = field(default=None, kw_only=True)
    """The full-precision value of an average, which is rounded for display but not in arithmetic."""

    @property
    def constant(self) -> Value:
        """The Python value of a constant expression, or None if it is NULL or not a constant."""
        return self.node.value if isinstance(self.node, Constant) else None

    @property
    def double(self) -> Node:
        """This numeric value cast to DOUBLE."""
        return sql("{}::double", self.exact or self.node)

    @property
    def kind(self) -> Kind:
        return self.type.kind

    def like(self, node: Node) -> Typed:
        """Return a copy with ``node`` as its expression and all other fields unchanged."""
        return replace(self, node=node)

    def typed(self, type_: SqlType) -> Typed:
        """Return a copy with ``type_`` as its MySQL type, without converting the value."""
        return replace(self, type=type_)


def evaluate_once(values: Sequence[Typed], body: Callable[[Sequence[Typed]], Node]) -> Node:
    """Build the expression ``body(values)`` so that each expensive value is evaluated only once.

    Use this if ``body`` refers to a value in several nodes. Within a single pattern, `sql` already avoids
    repeated evaluation.
    """
    return _with_names(body(values), [value.node for value in values])


def with_arguments_once(value: Typed, arguments: Sequence[Node]) -> Typed:
    """Rewrite the function result ``value`` so that expensive ``arguments`` are evaluated only once."""
    if not any(argument.weight.is_heavy for argument in arguments):
        return value

    rewritten: dict[str, Any] = {}
    for field_name in ("node", "exact", "stored", "whole", "text"):
        node: Node | None = getattr(value, field_name)
        if node is not None:
            rewritten[field_name] = _with_names(node, arguments)
    return replace(value, **rewritten)


def _with_names(node: Node, arguments: Iterable[Node]) -> Node:
    """Rewrite ``node`` to bind each expensive, repeated argument to a lambda variable.

    Arguments are matched by object identity.
    """
    heavy = {id(argument): argument for argument in arguments if argument.weight.is_heavy}
    if not heavy:
        return node

    min_size = min(argument.weight.size for argument in heavy.values())
    uses = Counter(_uses(node, heavy, min_size))
    repeated = [argument for argument in heavy.values() if uses[id(argument)] > 1]
    if not repeated:
        return node
    return pass_to_lambda(node, repeated) or node


def _uses(node: Node, heavy: Mapping[int, Node], min_size: int) -> Iterator[int]:
    """Search the tree ``node`` for the expensive nodes in ``heavy``, and yield the id of each occurrence.

    Subtrees below ``min_size`` are skipped, because they are too small to contain such a node.
    """
    for operand in node.operands:
        if id(operand) in heavy:
            yield id(operand)
        elif isinstance(operand, Node) and operand.weight.size >= min_size:
            yield from _uses(operand, heavy, min_size)


def constant_text(value: Typed) -> str | None:
    """Return the value of a string constant, or None for any other expression."""
    if value.kind is not Kind.STRING:
        return None
    return value.constant if isinstance(value.constant, str) else None


def is_ascii_constant(value: Typed) -> bool:
    """Return whether ``value`` is a string constant or a parameter that has only ASCII characters."""
    if isinstance(value.node, Parameter):
        return value.node.is_ascii
    text = constant_text(value)
    return text is not None and text.isascii()


# Type conversions. MySQL manual: Type Conversion in Expression Evaluation.

_NUMBER = re.compile(r"\s*[+-]?(\d++\.?\d*|\.\d+)([eE][+-]?\d+)?\s*", re.ASCII)
"""The pattern for a string that is entirely a number, such as ``' -1.5e3 '`` or ``'.5'``."""
_INTEGER_PREFIX = re.compile(r"\s*([+-]?\d+)", re.ASCII)
_WHOLE_DIGITS = 18
"""The length up to which every integer fits into a BIGINT."""


def number(value: Typed) -> Typed:
    """Convert ``value`` to a number. A string uses its numeric prefix, and a datetime YYYYMMDDHHMMSS."""
    # Some strings carry their numeric value. For example, x'41' is both 'A' and 65.
    if value.kind is Kind.BINARY and value.exact:
        return Typed(value.exact, UINT)
    if value.kind is Kind.STRING and value.exact:
        return Typed(value.exact, DOUBLE)

    type_ = numeric(value.type)
    if type_ is value.type:
        return value
    return Typed(_number(value, type_.scale), type_)


def bool_to_int(value: Typed) -> Typed:
    """Convert a boolean to the integer 0 or 1, for a result or a variable. Other types are unchanged."""
    return number(value) if value.kind is Kind.BOOL else value


def _number(value: Typed, scale: int) -> Node:
    match value.kind:
        case Kind.STRING:
            return _number_of_text(value)
        case Kind.BINARY:
            return sql("my_num(my_latin1({}))", value)
        case Kind.JSON:
            return sql("my_json_num({})", value)
        case Kind.DATETIME | Kind.TIMESTAMP if scale:
            digits = sql("strftime({},'%Y%m%d%H%M%S.%f')::decimal(20,6)", value)
            return sql("{}::decimal(20,{})", digits, scale)
        case Kind.DATETIME | Kind.TIMESTAMP:
            return sql("strftime({},'%Y%m%d%H%M%S')::bigint", value)
        case Kind.DATE:
            return sql("strftime({},'%Y%m%d')::bigint", value)
        case Kind.TIME:
            # A TIME is a count of microseconds, and its number is HHMMSS.ffffff.
            hhmmss = sql("({0}//3600000000*10000+{0}//60000000%60*100+{0}//1000000%60)", value)
            if not scale:
                return hhmmss
            fraction = sql("({}%1000000)::decimal(6,0)*0.000001", value)
            return sql("({}+{})::decimal(20,{})", hhmmss, fraction, scale)
        case Kind.NULL:
            return sql("null::bigint")
        case _:
            return sql("{}::bigint", value)


def _number_of_text(value: Typed, wanted: str = "DOUBLE") -> Node:
    """Convert a string to a number, with a warning if the string is not entirely numeric.

    ``wanted`` is the type named in the warning. An empty string is a valid DOUBLE but not a valid DECIMAL.
    """
    written = constant_text(value)
    if written is None:
        macro = "my_num" if wanted == "DOUBLE" else "my_decimal_num"
        return call(macro, value)

    # A constant is validated here, once.
    is_empty = wanted == "DOUBLE" and not written.strip(" ")
    if is_empty or (_NUMBER.fullmatch(written) and isfinite(float(written))):
        return sql("my_leading_number({})", value)

    # `my_bad_constant` issues the warning and returns 0.
    return sql("(my_leading_number({0})+my_bad_constant({1},{0}))", value, Constant(wanted))


def number_of_seconds(value: Typed) -> Typed:
    """Convert ``value`` to a number of seconds. An invalid string raises the warning for DECIMAL."""
    if value.kind is Kind.STRING:
        return Typed(_number_of_text(value, "DECIMAL"), DOUBLE)
    return number(value)


def integer(value: Typed) -> Node:
    """Convert ``value`` to a signed 64-bit integer, with MySQL's rounding rules."""
    if value.whole:
        return value.whole
    if value.kind is Kind.BINARY and value.exact:
        return sql("my_reinterpreted({})", value.exact)
    if value.kind in (Kind.STRING, Kind.BINARY):
        return _parse_integer(as_text(value))
    if value.kind is Kind.JSON:
        return sql("my_json_signed({})", value)

    converted = number(_without_fraction(value))
    if converted.kind is Kind.DECIMAL:
        return sql("my_whole_decimal({})", converted)
    if converted.kind is Kind.DOUBLE:
        # MySQL clamps a constant that is out of range, but rejects a computed value. A negative constant
        # counts as computed, because it is a unary minus.
        is_literal = isinstance(converted.constant, float) and converted.constant >= 0
        macro = "my_clamped_signed" if is_literal else "my_whole_double"
        return call(macro, sql("round_even({}, 0)", converted))
    if converted.kind is Kind.UINT:
        return sql("my_clamped_signed({})", converted)
    return converted.node


def _without_fraction(value: Typed) -> Typed:
    """Round a datetime or TIME to whole seconds. Other values are returned unchanged.

    Call this before converting the value to an integer. Rounding the numeric form instead would turn 59.5
    seconds into 60 without advancing the minute.
    """
    if not value.type.scale:
        return value
    if value.kind in TIMESTAMP_KINDS:
        return Typed(sql("my_whole_seconds({})", value), datetime(0))
    if value.kind is Kind.TIME:
        return Typed(sql("my_whole_time({})", value), time(0))
    return value


def _parse_integer(value: Typed) -> Node:
    """Convert a string to the integer that it starts with. ``'12abc'`` is 12 with a warning."""
    written = constant_text(value)
    if written is None:
        return sql("my_signed({})", value)

    # A constant is parsed here, unless it may overflow.
    prefix = _INTEGER_PREFIX.match(written)
    leading_integer = 0
    if prefix is not None:
        digits = prefix[1]
        if len(digits) > _WHOLE_DIGITS:
            return sql("my_signed({})", value)

        leading_integer = int(digits)
        rest = written[prefix.end() :]
        if not rest.strip():
            return Constant(leading_integer)

    # `my_bad_constant` issues the warning and returns 0.
    return sql("({}+my_bad_constant('INTEGER',{}))", Constant(leading_integer), value)


def to_bits(value: Typed) -> Node:
    """Convert ``value`` to an unsigned 64-bit integer. MySQL manual: Bit Functions and Operators."""
    if value.kind is Kind.UINT:
        return value.node
    if value.kind is Kind.BINARY and value.exact:
        return value.exact
    if value.kind is Kind.STRING:
        return sql("my_bits({})", value)
    if value.kind is Kind.DECIMAL and value.whole is None:
        return sql("my_decimal_bits({})", value)
    return sql("my_wrap_unsigned({}::hugeint)", integer(value))


def as_text(value: Typed) -> Typed:
    """Convert ``value`` to a string, formatted as in MySQL."""
    if value.kind is Kind.STRING:
        return value

    text = value.text or _to_string(value)
    return Typed(text, as_string_type(value.type))


def as_exact_text(value: Typed) -> Typed:
    """Convert ``value`` like `as_text`, except that invalid bytes fail the query instead of becoming NULL."""
    if value.kind is Kind.BINARY:
        return Typed(sql("my_exact_text({})", value), as_string_type(value.type))
    return as_text(value)


def _to_string(value: Typed) -> Node:
    scale = value.type.scale
    match value.kind:
        case Kind.BINARY:
            return sql("my_text({})", value)
        case Kind.BOOL:
            return sql("{}::bigint::varchar", value)
        case Kind.DATETIME | Kind.TIMESTAMP if not scale:
            return sql("strftime({},'%Y-%m-%d %H:%M:%S')", value)
        case Kind.DATETIME | Kind.TIMESTAMP:
            # `%f` always prints six digits.
            text = sql("strftime({},'%Y-%m-%d %H:%M:%S.%f')", value)
            if scale == 6:
                return text
            return sql("left({},{})", text, len("YYYY-MM-DD hh:mm:ss.") + scale)
        case Kind.DOUBLE:
            return sql("my_double_text({})", value)
        case Kind.TIME:
            return sql("my_time_text({},{})", value, scale)
        case Kind.NULL:
            return sql("null::varchar")
        case _:
            return sql("{}::varchar", value)


def as_bytes(value: Typed) -> Node:
    """Convert ``value`` to a binary string. Other types are formatted and then encoded as UTF-8."""
    return value.node if value.kind is Kind.BINARY else sql("encode({})", as_text(value))


_DATETIME_PATTERNS: Final = {
    Kind.DATE: "{}::timestamp",
    Kind.BOOL: "my_datetime_of_number({}::bigint::varchar)",
    Kind.INT: "my_datetime_of_number({}::varchar)",
    Kind.UINT: "my_datetime_of_number({}::varchar)",
    Kind.DECIMAL: "my_datetime_of_number({}::varchar)",
    Kind.DOUBLE: "my_datetime_of_number(my_double_text({}))",
    Kind.JSON: "my_json_datetime({})",
    Kind.BINARY: "my_datetime(my_text({}))",
}
"""The SQL pattern that converts a value to a datetime, keyed by the value's type."""
_TIME_PATTERNS: Final = {
    Kind.DATE: "(case when {} is not null then 0 end)::bigint",
    Kind.DATETIME: "(epoch_us({})%86400000000)",
    Kind.TIMESTAMP: "(epoch_us({})%86400000000)",
    Kind.BOOL: "my_time_of_number({}::bigint::varchar)",
    Kind.INT: "my_time_of_number({}::varchar)",
    Kind.UINT: "my_time_of_number({}::varchar)",
    Kind.DECIMAL: "my_time_of_number({}::varchar)",
    Kind.DOUBLE: "my_time_of_number(my_double_text({}))",
    Kind.JSON: "my_json_time({})",
}
"""The SQL pattern that converts a value to a TIME, in microseconds, keyed by the value's type."""


def to_datetime(value: Typed, today: str = "", *, day: bool = False) -> Typed:
    """Convert ``value`` to a DATETIME. An invalid string becomes NULL.

    Args:
        value: The expression to convert.
        today: The date to combine with a TIME, as YYYY-MM-DD.
        day: Whether only the date is needed, so that a warning reports an invalid date instead of a datetime.

    Raises:
        Unsupported: If ``value`` is a TIME and ``today`` is empty.
    """
    if value.kind in TIMESTAMP_KINDS:
        node = value.node
    elif value.kind is Kind.STRING:
        wanted = "day" if day else "datetime"
        node = _parse_datetime(value, wanted)
    elif value.kind is Kind.NULL:
        node = sql("null::timestamp")
    elif value.kind in _DATETIME_PATTERNS:
        node = sql(_DATETIME_PATTERNS[value.kind], value)
    elif today:  # Only TIME remains.
        node = sql("(timestamp '{}'+to_microseconds({}))", today, value)
    else:
        raise unsupported("TIME as DATETIME")
    return Typed(node, datetime(fsp(value.type)))


def _parse_datetime(value: Typed, wanted: str) -> Node:
    """Convert a string to a datetime. ``wanted`` is "day" or "datetime", and selects the SQL function."""
    written = constant_text(value)
    if written is None:
        return call(f"my_{wanted}", value)

    # A valid constant is parsed here. Any other is left to the engine, which can issue a warning.
    parsed = try_temporal(written)
    if parsed is None:
        return call(f"my_constant_{wanted}", value)
    return Constant(parsed.moment)


def to_time(value: Typed) -> Typed:
    """Convert ``value`` to a TIME. A datetime yields its time of day, and an invalid string NULL."""
    if value.kind is Kind.TIME:
        return value

    result_type = time(fsp(value.type))
    if value.kind in _TIME_PATTERNS:
        return Typed(sql(_TIME_PATTERNS[value.kind], value), result_type)

    text = as_text(value)
    parser = "my_any_time" if constant_text(text) is None else "my_constant_time"
    return Typed(call(parser, text), result_type)


def to_condition(value: Typed) -> Node:
    """Convert ``value`` to a boolean condition, which is true if the value is neither zero nor NULL."""
    if value.kind is Kind.BOOL:
        return value.node
    if value.kind is Kind.NULL:
        return sql("null::boolean")
    if value.kind in TIMESTAMP_KINDS or value.kind is Kind.DATE:
        return sql("(case when {} is not null then true end)", value)
    if value.kind is Kind.JSON:
        # Every JSON value except the number 0 is true, including '"0"' and 'false'.
        return sql("(my_json_key({}::varchar)<>my_json_key('0'))", value)
    return sql("({}<>0)", number(value))


def unify_collations(values: Sequence[Typed]) -> list[Typed]:
    """Give ``values`` their common collation if all of them are strings, so that they can be compared."""
    if any(value.kind is not Kind.STRING for value in values):
        return list(values)
    common = common_type(value.type for value in values)
    return [value.typed(common) for value in values]


def convert(value: Typed, target: SqlType) -> Node:
    """Convert ``value`` to ``target``, the common type that `unify` chose for it and other values."""
    if value.kind is Kind.NULL:
        return sql("null::{}", engine_type(target))
    match target.kind:
        case Kind.STRING:
            return as_exact_text(value).node
        case Kind.INT if value.kind is not Kind.BOOL:
            return value.node
        case Kind.INT | Kind.DOUBLE | Kind.DECIMAL:
            return sql("{}::{}", number(value), engine_type(target))
        case Kind.DATETIME | Kind.TIMESTAMP:
            return to_datetime(value).node
        case Kind.BINARY:
            return as_bytes(value)
        case _:
            return value.node


_ENGINE_TYPES: Final = {
    **dict.fromkeys((Kind.NULL, Kind.STRING), "varchar"),
    **dict.fromkeys((Kind.BOOL, Kind.INT, Kind.TIME), "bigint"),
    **dict.fromkeys((Kind.DATETIME, Kind.TIMESTAMP), "timestamp"),
    Kind.UINT: "ubigint",
    Kind.DOUBLE: "double",
    Kind.BINARY: "blob",
    Kind.JSON: "json",
    Kind.DATE: "date",
}


def engine_type(type_: SqlType) -> str:
    """Return the name of the DuckDB type that represents the MySQL type ``type_``."""
    return f"decimal(38,{type_.scale})" if type_.kind is Kind.DECIMAL else _ENGINE_TYPES[type_.kind]


DIVISION_DIGITS = 4
"""The number of digits that division adds to the scale (MySQL's default ``div_precision_increment``)."""
_WORD_DIGITS = 9
"""The number of decimal digits in each of the words in which MySQL stores and divides decimals."""
_MAX_DIGITS = 18
"""Maximum fractional digits computed for a quotient, unless its scale requires more.

DuckDB's decimals have 38 digits in total.
"""


def quotient(left: Typed, right: Typed, *, warns: bool = False) -> Typed:
    """Divide two exact numbers, giving a DECIMAL with four more fractional digits than ``left``.

    As in MySQL, the quotient is first truncated to a multiple of nine fractional digits and then rounded.
    Division by zero yields NULL, and raises a warning if ``warns`` is true. MySQL manual: Precision Math.
    """
    scale = min(left.type.scale + DIVISION_DIGITS, MAX_SCALE)
    truncated = divide_exact(left, right, warns=warns)
    return Typed(sql("{}::decimal(38,{})", truncated, scale), decimal(scale))


def divide_exact(left: Typed, right: Typed, *, warns: bool = False) -> Typed:
    """Divide two exact numbers, keeping all the digits that MySQL computes before it rounds.

    DuckDB's ``/`` would give a DOUBLE, so this divides integers. For example, ``1.5 / 4`` has nine fractional
    digits, and becomes ``15 * 10**8 // 4``, which is then multiplied by ``0.000000001``.
    """
    result_scale = min(left.type.scale + DIVISION_DIGITS, MAX_SCALE)
    left, right = unrounded(left), unrounded(right)
    left_scale, right_scale = left.type.scale, right.type.scale
    digits = _count_quotient_digits(left_scale, right_scale, result_scale)

    # The quotient of the unscaled operands has a scale of `left_scale - right_scale`. Shift the dividend to
    # make that `digits`. If it has more digits without a shift, keep them.
    shift = digits - (left_scale - right_scale)
    if shift < 0:
        digits = left_scale - right_scale
        shift = 0

    unscaled_divisor = divisor(left, right, unscaled(right, right_scale), warns=warns)
    unscaled_dividend = unscaled(left, left_scale)
    unscaled_quotient = sql("({} * {}::hugeint // {})", unscaled_dividend, 10**shift, unscaled_divisor)

    # Restore the decimal point by multiplying by 0.00...01.
    unit = f"0.{'1'.rjust(digits, '0')}::decimal({digits},{digits})"
    return Typed(sql("({}::decimal(38,0) * {})", unscaled_quotient, unit), decimal(digits))


def _count_quotient_digits(left_scale: int, right_scale: int, result_scale: int) -> int:
    """Return how many fractional digits to compute for a quotient that is rounded to ``result_scale``."""
    # MySQL pads the fraction of each operand to whole words, and the padding counts toward the digits that
    # a division adds.
    left_digits = _round_up_to_words(left_scale)
    right_digits = _round_up_to_words(right_scale)
    padding = (left_digits - left_scale) + (right_digits - right_scale)
    added_digits = max(DIVISION_DIGITS - padding, 0)
    mysql_digits = _round_up_to_words(left_digits + right_digits + added_digits)

    # One digit beyond the scale is enough to round the quotient correctly.
    max_digits = max(_MAX_DIGITS, result_scale + 1)
    return max(min(mysql_digits, max_digits), result_scale)


def unrounded(value: Typed) -> Typed:
    """Return the full-precision form of ``value`` for use in arithmetic, or ``value`` if it has none."""
    return value.unrounded or value


def divisor(left: Typed, right: Typed, node: Node, *, warns: bool) -> Node:
    """Return a divisor expression that turns zero into NULL, so that division by zero gives NULL.

    Args:
        left: The dividend.
        right: The divisor.
        node: The DuckDB expression for ``right`` to wrap.
        warns: Whether division by zero raises a warning.
    """
    if right.constant:  # A constant that is neither zero nor NULL needs no check.
        return node
    if not warns:
        return sql("nullif({}, 0)", node)

    # A NULL dividend raises no warning. An expensive dividend is assumed not to be NULL, so that it is not
    # evaluated twice.
    dividend = "1" if left.node.weight.is_heavy else left
    return sql("my_divisor({}, {})", dividend, node)


def _round_up_to_words(digits: int) -> int:
    return ceil(digits / _WORD_DIGITS) * _WORD_DIGITS


def unscaled(value: Typed, scale: int) -> Node:
    """Convert a number to a 128-bit integer by multiplying it by ``10**scale``."""
    if not scale:
        return sql("{}::hugeint", value)
    if scale > _WORD_DIGITS:
        # The multiplication below would need ``2 * scale`` digits, but a decimal has at most 38.
        return sql("replace({}::decimal(38,{})::varchar, '.', '')::hugeint", value, scale)
    return sql("({}::decimal(38,{}) * {}::decimal({},0))::hugeint", value, scale, 10**scale, scale + 1)


# Conversions between UTC and local time.


def to_local(instant: Node, zone: tzinfo) -> Node:
    """Convert the UTC timestamp expression ``instant`` to local time in ``zone``."""
    fixed_us = fixed_offset_us(zone)
    if fixed_us is not None:
        return _shift_by_zone(instant, fixed_us)

    # The CASE below repeats `instant` for each transition, which is cheap only for a column.
    if not isinstance(instant, Column) and isinstance(zone, ZoneInfo):
        return call("my_to_zone", instant, constant(str(zone)))

    # Test the newest transition first, because most rows are recent.
    (_, first_offset_us), *changes = transitions(zone)
    branches = []
    for start_us, offset_us in reversed(changes):
        start = constant(EPOCH + start_us * MICROSECOND)
        branches.append(clause("when {} >= {} then {}", instant, start, offset_us // 1_000_000))

    offset_s = clause("(case {} else {} end)", join_operands(" ", branches), first_offset_us // 1_000_000)
    return sql("({} + to_seconds({}))", instant, offset_s)


def to_utc(local_time: Node, zone: tzinfo) -> Node:
    """Return an expression that converts ``local_time`` from the time zone ``zone`` to UTC.

    See `to_utc_us` for the handling of local times that are ambiguous or do not exist.
    """
    fixed_us = fixed_offset_us(zone)
    if fixed_us is not None:
        return _shift_by_zone(local_time, -fixed_us)
    return call("my_from_zone", local_time, constant(str(zone)))


def _shift_by_zone(moment: Node, offset_us: int) -> Node:
    if not offset_us:
        return moment
    return sql("({} + interval ({}) second)", moment, offset_us // 1_000_000)
