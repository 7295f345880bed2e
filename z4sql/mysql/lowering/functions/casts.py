"""Translates CAST, CONVERT and COLLATE. MySQL manual: Cast Functions and Operators."""

from __future__ import annotations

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
_FLOAT_BITS, _DOUBLE_BITS = 24, 53
_MAX_DIGITS, _MAX_SCALE = 65, 30
_MAX_ENGINE_DIGITS = 38
_DECIMAL_DIGITS = 10
"""The precision of a DECIMAL that is declared without one."""


def get_type_sizes(target: exp.Expression) -> list[int]:
    """Return the size parameters of a type, such as ``[10, 2]`` for DECIMAL(10, 2).

    Raises:
        SqlError: If a size is not an integer literal (1064) or exceeds 32 bits (1439).
    """
    sizes = []
    for size in target.expressions or []:
        if not isinstance(size, exp.DataTypeParam):
            continue
        written = size.this
        if not isinstance(written, exp.Literal) or written.is_string or not written.name.isdecimal():
            raise SqlSyntaxError("The size of a type must be a constant number")
        if len(written.name) > 10 or int(written.name) > _MAX_SIZE:
            raise mysql_error(ErrorCode.TOO_BIG_DISPLAYWIDTH, _MAX_SIZE)
        sizes.append(int(written.name))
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
    text, unsupported_pattern = as_text(value).node, _REPLACED.get(name)
    return (
        sql("regexp_replace({}, {}, '?', 'g')", text, constant(unsupported_pattern))
        if unsupported_pattern
        else text
    )


def _to_unsigned(value: Typed) -> Node:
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
    precision, scale = [*sizes, 0, 0][:2]
    name = target.parent.this.sql("mysql") if target.parent is not None else ""
    precision = precision or max(_DECIMAL_DIGITS, scale)
    if scale > _MAX_SCALE:
        raise mysql_error(ErrorCode.TOO_BIG_SCALE, scale, name, _MAX_SCALE)
    if precision > _MAX_DIGITS:
        raise mysql_error(ErrorCode.TOO_BIG_PRECISION, precision, name, _MAX_DIGITS)
    if scale > precision:
        raise mysql_error(ErrorCode.M_BIGGER_THAN_D)
    return precision, scale


def _to_decimal(value: Typed, sizes: list[int], target: exp.Expression) -> Node:
    precision, scale = _precision(sizes, target)
    # A precision above DuckDB's maximum is accepted. It is an error only if a value needs that many digits.
    digits = min(precision, _MAX_ENGINE_DIGITS)
    engine_type = f"decimal({digits},{scale})"
    most = Decimal(10) ** (digits - scale) - Decimal(1).scaleb(-scale)
    target_text = constant((target.parent or target).sql("mysql"))
    if value.kind not in (Kind.STRING, Kind.JSON, Kind.BINARY) or value.exact:
        converted = unrounded(number(value)).node
        if digits == precision:
            converted = call("my_fitting", value, converted, constant(most), target_text)
        return sql("{}::{}", converted, engine_type)
    text = call("my_json_decimal", value) if value.kind is Kind.JSON else as_text(value).node
    if digits < precision:
        return sql("my_number_prefix({})::{}", text, engine_type)
    bound = (
        "case when my_leading_number({0}) >= 1 then {2} + my_out_of_range({3}, {0})"
        " when my_leading_number({0}) <= -1 then my_out_of_range({3}, {0}) - {2} else 0 end"
    )
    parsed = f"coalesce(try_cast(my_number_prefix({{0}}) as {{1}}), ({bound})::{{1}})"
    pattern = f"(case when {{0}} is not null then {parsed} end)"
    return sql(pattern, text, engine_type, constant(most), target_text)


def _to_datetime(lowering: Lowering, value: Typed, fsp: int) -> Node:
    moment = lowering.to_datetime(value)
    if fsp >= moment.type.scale:
        return moment.node
    unit = 10 ** (6 - fsp)
    pattern = "my_bounded(make_timestamp((epoch_us({}) + {}) // {} * {}))"
    return sql(pattern, moment, unit // 2, unit, unit)


def _to_time(value: Typed, fsp: int) -> Node:
    clock = to_time(value)
    if fsp >= clock.type.scale:
        return clock.node
    # Round half away from zero.
    unit = 10 ** (6 - fsp)
    return sql("(({0} + sign({0}) * {1}) // {2} * {2})::bigint", clock, unit // 2, unit)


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
    kind, sizes = target.this.name, get_type_sizes(target)
    if kind == "DECIMAL":
        return decimal(_precision(sizes, target)[1])
    if kind in _DATETIMES:
        return datetime(_fractional_precision(kind, sizes))
    if kind == "TIME":
        return time(_fractional_precision(kind, sizes))
    if kind not in _TYPES:
        raise unsupported(f"CAST AS {kind}")
    return _TYPES[kind]


def _type_of_cast(types: Types, node: exp.Expression) -> SqlType:
    target, type_ = node.args["to"], types.of(node.this)
    match target.this.name:
        case "TIMESTAMPTZ":
            return datetime(parse_temporal(str(node.this.this)).fsp)
        case "JSON" if type_.kind is Kind.JSON:
            return type_
        case "CHAR" | "NCHAR" | "CHARACTER_SET":
            return (
                BINARY if _charset(target) == "binary" else with_collation(type_, Collation.AI_CI, IMPLICIT)
            )
    return resolve_type(target)


@lowers(exp.Cast, reads="this to", result_type=_type_of_cast)
def _cast(lowering: Lowering, node: exp.Expression) -> Node | Typed:
    target = node.args["to"]
    kind, sizes = target.this.name, get_type_sizes(target)
    if kind == "TIMESTAMPTZ":
        # This is a TIMESTAMP '...' literal, since CAST accepts only DATETIME. It keeps the precision that it
        # was written with.
        local_us = parse_temporal(str(node.this.this)).local_us(lowering.context.time_zone)
        return constant(EPOCH + timedelta(microseconds=local_us))
    if kind == "JSON":
        return as_json(member(lowering, node.this)).node
    value, type_ = lowering.expression(node.this), lowering.result_type
    if type_.kind in (Kind.STRING, Kind.BINARY) and sizes and sizes[0] > PACKET_BYTES:
        name = constant("cast_as_binary" if type_.kind is Kind.BINARY else "cast_as_char")
        return sql("my_too_long({}, '')::varchar::{}", name, engine_type(type_))
    match kind:
        case "BIGINT":
            return call("my_reinterpreted", value) if value.kind is Kind.UINT else integer(value)
        case "UBIGINT":
            return _to_unsigned(value)
        case "DECIMAL":
            return _to_decimal(value, sizes, target)
        case "FLOAT" if sizes and sizes[0] > _DOUBLE_BITS:
            raise mysql_error(ErrorCode.TOO_BIG_PRECISION, sizes[0], "CAST", _DOUBLE_BITS)
        case "FLOAT" if not sizes or sizes[0] <= _FLOAT_BITS:
            measured = number(value).double
            return Typed(call("my_float", measured), type_, exact=sql("{}::float::double", measured))
        case "DOUBLE" | "FLOAT":
            return sql("{}::double", number(value))
        case "YEAR":
            year = call("year", value) if value.kind in TIMESTAMP_KINDS | {Kind.DATE} else integer(value)
            return call("my_cast_year", year)
        case "CHAR" | "NCHAR" | "CHARACTER_SET":
            converted = _to_charset(value, _charset(target))
            is_cut = sizes and type_.kind is not Kind.BINARY
            return (
                call("my_char_of", converted, sizes[0], constant(f"CHAR({sizes[0]})"))
                if is_cut
                else converted
            )
        case "BINARY":
            octets = as_bytes(value)
            return call("my_binary", octets, sizes[0]) if sizes else octets
        case "DATE":
            return sql("{}::date", lowering.to_datetime(value, day=True))
        case "DATETIME":
            return _to_datetime(lowering, value, type_.scale)
        case _:
            return _to_time(value, type_.scale)


def _collation(name: str) -> Collation:
    """Return the `Collation` that implements the MySQL collation ``name``.

    Raises:
        SqlError: If the collation is unknown (1273).
    """
    found = find_collation(name)
    if found is None:
        raise mysql_error(ErrorCode.UNKNOWN_COLLATION, name)
    return found


@lowers(
    exp.Collate,
    reads="this expression",
    result_type=lambda types, node: with_collation(
        types.of(node.this), _collation(node.expression.name.lower()), EXPLICIT
    ),
)
def _collate(lowering: Lowering, node: exp.Expression) -> Node:
    name = node.expression.name.lower()
    known, value = collation(name), lowering.expression(node.this)
    charset = "binary" if value.kind in (Kind.NULL, Kind.BINARY) else "utf8mb4"
    # MySQL's system tables have utf8mb3 columns, so client tools apply utf8mb3 collations to them.
    also = "utf8mb3" if isinstance(node.this, exp.Column) else "binary"
    if known is not None and known[1] not in (charset, "binary", also):
        raise mysql_error(ErrorCode.COLLATION_CHARSET_MISMATCH, name, charset)
    return as_text(value).node
