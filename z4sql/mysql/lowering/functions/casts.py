"""Translates CAST, CONVERT and COLLATE. MySQL manual: Cast Functions and Operators."""

from datetime import timedelta
from decimal import Decimal

from sqlglot import exp

from z4sql.mysql.binder.expression_types import (
    BINARY,
    DATE,
    DOUBLE,
    EXPLICIT,
    IMPLICIT,
    INT,
    JSON,
    TEXT,
    TIMESTAMP_KINDS,
    UINT,
    Types,
    datetime,
    decimal,
    time,
    with_collation,
)
from z4sql.mysql.dictionary.charsets import character_set, collation
from z4sql.mysql.errors import SqlSyntaxError, mysql_error, unsupported
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.lowering.expressions import Lowering, lowers
from z4sql.mysql.lowering.functions.json_documents import as_json, member
from z4sql.mysql.lowering.tree import Node, call, constant, sql
from z4sql.mysql.lowering.typed import (
    Typed,
    as_bytes,
    as_text,
    engine_type,
    integer,
    number,
    to_time,
    unrounded,
)
from z4sql.mysql.memory import PACKET_BYTES
from z4sql.mysql.values.temporal import EPOCH, parse_temporal
from z4sql.mysql.values.types import Collation, Kind, SqlType, find_collation

_MAX_SIZE = 2**32 - 1
_FLOAT_BITS = 24
_DOUBLE_BITS = 53
_MAX_DIGITS = 65
_MAX_SCALE = 30
_MAX_ENGINE_DIGITS = 38
_DECIMAL_DIGITS = 10
"""The precision of a DECIMAL that is declared without one."""


def get_type_sizes(target: exp.Expression) -> list[int]:
    """Return the size parameters of a type, such as ``[10, 2]`` for DECIMAL(10, 2).

    Raises:
        SqlError: If a size is not an integer literal (1064) or exceeds 32 bits (1439).
    """
    sizes = []
    for parameter in target.expressions or []:
        if not isinstance(parameter, exp.DataTypeParam):
            continue

        size = parameter.this
        if not isinstance(size, exp.Literal) or size.is_string or not size.name.isdecimal():
            raise SqlSyntaxError("The size of a type must be a constant number")
        if len(size.name) > 10 or int(size.name) > _MAX_SIZE:
            raise mysql_error(ErrorCode.TOO_BIG_DISPLAYWIDTH, _MAX_SIZE)
        sizes.append(int(size.name))
    return sizes


def _fractional_precision(kind: str, sizes: list[int]) -> int:
    """Return the fractional-second precision of a temporal type, which defaults to 0.

    Raises:
        SqlError: If it is greater than 6 (1426).
    """
    digits = sizes[0] if sizes else 0
    if digits > 6:
        raise mysql_error(ErrorCode.TOO_BIG_PRECISION, digits, kind, 6)
    return digits


_NOT_LATIN1 = r"[^\x00-\xFF€‚ƒ„…†‡ˆ‰Š‹ŒŽ‘’“”•–—˜™š›œžŸ]"
"""MySQL's latin1 is Windows-1252, which adds these characters to ISO 8859-1."""
_REPLACED = {"ascii": r"[^\x00-\x7F]", "latin1": _NOT_LATIN1, "utf8mb3": r"[\x{10000}-\x{10FFFF}]"}
"""Patterns for the characters that each character set cannot represent."""


def _charset(target: exp.Expression) -> str:
    """Return the character set of a cast to a string type, which defaults to utf8mb4.

    Raises:
        SqlError: If the character set is unknown (1115).
    """
    name = target.args["kind"].name if target.this is exp.DType.CHARACTER_SET else "utf8mb4"
    return character_set(name)


def _to_charset(value: Typed, name: str) -> Node:
    """Convert ``value`` to the character set ``name``, replacing unsupported characters with ``?``."""
    if name == "binary":
        return as_bytes(value)
    if value.kind is Kind.BINARY and name == "latin1":
        return call("my_latin1", value)

    text = as_text(value).node
    if name not in _REPLACED:
        return text
    return sql("regexp_replace({}, {}, '?', 'g')", text, constant(_REPLACED[name]))


def _to_char(value: Typed, sizes: list[int], charset: str) -> Node:
    """Translate ``CAST(value AS CHAR(10))`` or ``CONVERT(value USING latin1)``."""
    converted = _to_charset(value, charset)
    if not sizes or charset == "binary":
        return converted

    length = sizes[0]
    return call("my_char_of", converted, length, constant(f"CHAR({length})"))


def _to_float(value: Typed, sizes: list[int]) -> Node | Typed:
    """Translate ``CAST(value AS FLOAT(bits))``, which is a DOUBLE if ``bits`` is greater than 24.

    Raises:
        SqlError: If ``bits`` is greater than 53 (1426).
    """
    bits = sizes[0] if sizes else _FLOAT_BITS
    if bits > _DOUBLE_BITS:
        raise mysql_error(ErrorCode.TOO_BIG_PRECISION, bits, "CAST", _DOUBLE_BITS)
    if bits > _FLOAT_BITS:
        return sql("{}::double", number(value))

    # A FLOAT is displayed with six significant digits, but arithmetic uses its exact value.
    double = number(value).double
    return Typed(call("my_float", double), DOUBLE, exact=sql("{}::float::double", double))


def _to_unsigned(value: Typed) -> Node:
    """Translate ``CAST(value AS UNSIGNED)``, in which a negative number wraps around."""
    if value.kind is Kind.DECIMAL:
        return call("my_unsigned_decimal", value)
    if value.kind is Kind.UINT or (value.kind is Kind.BINARY and value.exact):
        return number(value).node
    if value.kind is Kind.JSON:
        return sql("my_wrap_unsigned(my_json_signed({})::hugeint)", value)
    if value.kind in (Kind.STRING, Kind.BINARY):
        return call("my_unsigned", as_text(value))
    return sql("my_wrap_unsigned({}::hugeint)", integer(value))


def _precision(sizes: list[int], target: exp.Expression) -> tuple[int, int]:
    """Return the precision and scale of a DECIMAL type.

    Raises:
        SqlError: If either is too large, or if the scale exceeds the precision (1425-1427).
    """
    precision = sizes[0] if sizes else 0
    scale = sizes[1] if len(sizes) > 1 else 0
    if precision == 0:
        precision = max(_DECIMAL_DIGITS, scale)

    # The error messages quote the expression that is cast.
    name = target.parent.this.sql("mysql") if target.parent is not None else ""
    if scale > _MAX_SCALE:
        raise mysql_error(ErrorCode.TOO_BIG_SCALE, scale, name, _MAX_SCALE)
    if precision > _MAX_DIGITS:
        raise mysql_error(ErrorCode.TOO_BIG_PRECISION, precision, name, _MAX_DIGITS)
    if scale > precision:
        raise mysql_error(ErrorCode.M_BIGGER_THAN_D)
    return precision, scale


def _to_decimal(value: Typed, sizes: list[int], target: exp.Expression) -> Node:
    """Translate ``CAST(value AS DECIMAL(10, 2))``, which clamps a value that does not fit, with a warning."""
    precision, scale = _precision(sizes, target)

    # A precision above DuckDB's maximum is accepted. It is an error only if a value needs that many digits.
    exceeds_engine = precision > _MAX_ENGINE_DIGITS
    digits = min(precision, _MAX_ENGINE_DIGITS)
    decimal_type = f"decimal({digits},{scale})"
    max_value = constant(Decimal(10) ** (digits - scale) - Decimal(1).scaleb(-scale))
    cast_text = constant((target.parent or target).sql("mysql"))

    needs_parsing = value.kind in (Kind.STRING, Kind.JSON, Kind.BINARY) and not value.exact
    if not needs_parsing:
        converted = unrounded(number(value)).node
        if not exceeds_engine:
            converted = call("my_fitting", value, converted, max_value, cast_text)
        return sql("{}::{}", converted, decimal_type)

    # A string is parsed directly as a decimal, because a double would lose digits.
    text = call("my_json_decimal", value) if value.kind is Kind.JSON else as_text(value).node
    if exceeds_engine:
        return sql("my_number_prefix({})::{}", text, decimal_type)

    # `try_cast` fails if the number is out of range, or if the string does not start with a number, which
    # counts as 0. `my_out_of_range` raises the warning and returns 0.
    return sql(
        "(case when {text} is not null then coalesce(try_cast(my_number_prefix({text}) as {type}),"
        " (case when my_leading_number({text}) >= 1 then {max_value} + my_out_of_range({cast_text}, {text})"
        " when my_leading_number({text}) <= -1 then my_out_of_range({cast_text}, {text}) - {max_value}"
        " else 0 end)::{type}) end)",
        text=text,
        type=decimal_type,
        max_value=max_value,
        cast_text=cast_text,
    )


def _to_datetime(lowering: Lowering, value: Typed, fsp: int) -> Node:
    """Translate ``CAST(value AS DATETIME(fsp))``, which rounds to ``fsp`` fractional digits."""
    moment = lowering.to_datetime(value)
    if fsp >= moment.type.scale:
        return moment.node

    unit_us = 10 ** (6 - fsp)
    return sql(
        "my_bounded(make_timestamp((epoch_us({moment}) + {half_unit}) // {unit} * {unit}))",
        moment=moment,
        half_unit=unit_us // 2,
        unit=unit_us,
    )


def _to_time(value: Typed, fsp: int) -> Node:
    """Translate ``CAST(value AS TIME(fsp))``, which rounds half away from zero."""
    clock = to_time(value)
    if fsp >= clock.type.scale:
        return clock.node

    unit_us = 10 ** (6 - fsp)
    return sql(
        "(({clock} + sign({clock}) * {half_unit}) // {unit} * {unit})::bigint",
        clock=clock,
        half_unit=unit_us // 2,
        unit=unit_us,
    )


_TYPES = {
    **dict.fromkeys(["BIGINT", "INT", "MEDIUMINT", "SMALLINT", "TINYINT", "BOOLEAN", "YEAR"], INT),
    **dict.fromkeys(["UBIGINT", "UINT", "UMEDIUMINT", "USMALLINT", "UTINYINT"], UINT),
    **dict.fromkeys(["CHAR", "NCHAR", "VARCHAR", "ENUM", "TEXT", "TINYTEXT", "MEDIUMTEXT", "LONGTEXT"], TEXT),
    **dict.fromkeys(["BINARY", "VARBINARY", "BLOB", "LONGBLOB"], BINARY),
    "DOUBLE": DOUBLE,
    "FLOAT": DOUBLE,
    "DATE": DATE,
    "JSON": JSON,
}
_DATETIMES = frozenset({"DATETIME", "TIMESTAMP", "TIMESTAMPTZ"})


def resolve_type(target: exp.Expression) -> SqlType:
    """Return the `SqlType` for a type name in CAST, JSON_VALUE or JSON_TABLE.

    Raises:
        Unsupported: If z4 does not implement the type (1235).
    """
    kind = target.this.name
    sizes = get_type_sizes(target)

    if kind == "DECIMAL":
        _, scale = _precision(sizes, target)
        return decimal(scale)
    if kind in _DATETIMES:
        return datetime(_fractional_precision(kind, sizes))
    if kind == "TIME":
        return time(_fractional_precision(kind, sizes))
    if kind not in _TYPES:
        raise unsupported(f"CAST AS {kind}")
    return _TYPES[kind]


def _type_of_cast(types: Types, node: exp.Expression) -> SqlType:
    target = node.args["to"]
    source_type = types.of(node.this)

    match target.this.name:
        case "TIMESTAMPTZ":
            literal = parse_temporal(str(node.this.this))
            return datetime(literal.fsp)
        case "JSON" if source_type.kind is Kind.JSON:
            return source_type
        case "CHAR" | "NCHAR" | "CHARACTER_SET":
            if _charset(target) == "binary":
                return BINARY
            return with_collation(source_type, Collation.AI_CI, IMPLICIT)
    return resolve_type(target)


@lowers(exp.Cast, reads="this to", result_type=_type_of_cast)
def _cast(lowering: Lowering, node: exp.Expression) -> Node | Typed:
    """Translate ``CAST(value AS type)``, or another syntax that the parser represents as a cast."""
    target = node.args["to"]
    kind = target.this.name
    sizes = get_type_sizes(target)

    if kind == "TIMESTAMPTZ":
        # This is a TIMESTAMP '...' literal, since CAST accepts only DATETIME. It keeps the precision that it
        # was written with.
        literal = parse_temporal(str(node.this.this))
        local_us = literal.local_us(lowering.context.time_zone)
        return constant(EPOCH + timedelta(microseconds=local_us))
    if kind == "JSON":
        return as_json(member(lowering, node.this)).node

    value = lowering.expression(node.this)
    result_type = lowering.result_type

    # A declared length above max_allowed_packet gives NULL and a warning, whatever the value is.
    if result_type.kind in (Kind.STRING, Kind.BINARY) and sizes and sizes[0] > PACKET_BYTES:
        name = "cast_as_binary" if result_type.kind is Kind.BINARY else "cast_as_char"
        return sql("my_too_long({}, '')::varchar::{}", constant(name), engine_type(result_type))

    match kind:
        case "BIGINT":
            return call("my_reinterpreted", value) if value.kind is Kind.UINT else integer(value)
        case "UBIGINT":
            return _to_unsigned(value)
        case "DECIMAL":
            return _to_decimal(value, sizes, target)
        case "FLOAT":
            return _to_float(value, sizes)
        case "DOUBLE":
            return sql("{}::double", number(value))
        case "YEAR":
            year = call("year", value) if value.kind in TIMESTAMP_KINDS | {Kind.DATE} else integer(value)
            return call("my_cast_year", year)
        case "CHAR" | "NCHAR" | "CHARACTER_SET":
            return _to_char(value, sizes, _charset(target))
        case "BINARY":
            data = as_bytes(value)
            return call("my_binary", data, sizes[0]) if sizes else data
        case "DATE":
            return sql("{}::date", lowering.to_datetime(value, day=True))
        case "DATETIME":
            return _to_datetime(lowering, value, result_type.scale)
        case _:
            return _to_time(value, result_type.scale)


def _collation(name: str) -> Collation:
    """Return the `Collation` that implements the MySQL collation ``name``.

    Raises:
        SqlError: If the collation is unknown (1273).
    """
    found = find_collation(name)
    if found is None:
        raise mysql_error(ErrorCode.UNKNOWN_COLLATION, name)
    return found


def _type_of_collate(types: Types, node: exp.Expression) -> SqlType:
    name = node.expression.name.lower()
    return with_collation(types.of(node.this), _collation(name), EXPLICIT)


@lowers(exp.Collate, reads="this expression", result_type=_type_of_collate)
def _collate(lowering: Lowering, node: exp.Expression) -> Node:
    """Translate ``value COLLATE name``. The collation is part of the type, so the SQL is only the string."""
    name = node.expression.name.lower()
    definition = collation(name)
    value = lowering.expression(node.this)

    value_charset = "binary" if value.kind in (Kind.NULL, Kind.BINARY) else "utf8mb4"
    allowed_charsets = {value_charset, "binary"}
    if isinstance(node.this, exp.Column):
        # MySQL's system tables have utf8mb3 columns, so client tools apply utf8mb3 collations to them.
        allowed_charsets.add("utf8mb3")

    if definition is not None:
        _, collation_charset = definition
        if collation_charset not in allowed_charsets:
            raise mysql_error(ErrorCode.COLLATION_CHARSET_MISMATCH, name, value_charset)
    return as_text(value).node
