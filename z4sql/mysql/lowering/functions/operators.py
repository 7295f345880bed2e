"""Translates literals and the arithmetic, bitwise, logical and comparison operators.

MySQL manual: Operators; Precision Math.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import replace
from datetime import datetime as datetime_
from decimal import Decimal
from functools import partial
from typing import Final

import pyarrow as pa
from sqlglot import exp

from z4sql.mysql.binder.expression_types import (
    BINARY,
    BOOL,
    DOUBLE,
    INT,
    MAX_INT64,
    MAX_UINT64,
    NULL,
    NUMBERS,
    TIMESTAMP_KINDS,
    UINT,
    Rule,
    Types,
    common_type,
    datetime,
    decimal,
    type_of_value,
    unify,
)
from z4sql.mysql.binder.fold import Bytes, ConstantFolder, DateTime, Number, Text
from z4sql.mysql.errors import SqlError, mysql_error, unsupported
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.lowering.expressions import LoweredQuery, Lowering, lowers
from z4sql.mysql.lowering.functions.dates import shift, shifted_type
from z4sql.mysql.lowering.functions.json_documents import get_boolean_literal, json_string, order_key
from z4sql.mysql.lowering.functions.python_code import over_columns
from z4sql.mysql.lowering.functions.registry import function
from z4sql.mysql.lowering.tree import (
    Column,
    Constant,
    Node,
    Operand,
    Value,
    clause,
    comma_list,
    join_operands,
    quoted,
    sql,
)
from z4sql.mysql.lowering.typed import (
    DIVISION_DIGITS,
    Typed,
    as_bytes,
    as_text,
    constant_text,
    divisor,
    engine_type,
    number,
    quotient,
    to_bits,
    to_condition,
    to_time,
    unify_collations,
    unrounded,
    unscaled,
)
from z4sql.mysql.memory import reserve
from z4sql.mysql.parser.grammar import constant_bytes
from z4sql.mysql.parser.nodes import COMPARISONS, row, strip_parentheses
from z4sql.mysql.values.date_parsing import datetime_of_number
from z4sql.mysql.values.temporal import naive_text, parse_temporal
from z4sql.mysql.values.types import Collation, Kind, SqlType

_MAX_LITERAL_DIGITS: Final = 38
"""The maximum number of digits in a decimal literal, which is the precision of DuckDB's decimals."""


def _read_literal(node: exp.Expression) -> Value:
    """Return the Python value of a literal. TRUE and FALSE become 1 and 0."""
    if isinstance(node, exp.Null):
        return None
    if isinstance(node, exp.Boolean):
        return int(bool(node.this))
    text = str(node.this)
    if node.args["is_string"]:
        return text
    if re.fullmatch(r"\d+", text):
        return int(text)
    return float(text) if "e" in text.lower() else Decimal(text)


def _type_of_constant(types: Types, node: exp.Expression) -> SqlType:
    type_ = type_of_value(_read_literal(node))
    return replace(type_, collation=types.context.collation) if type_.kind is Kind.STRING else type_


@lowers(exp.Literal, exp.Boolean, exp.Null, reads="this is_string", result_type=_type_of_constant)
def _literal(_lowering: Lowering, node: exp.Expression) -> Node:
    value = _read_literal(node)
    if isinstance(value, Decimal) and len(str(node.this).lstrip("0").replace(".", "")) > _MAX_LITERAL_DIGITS:
        raise unsupported(f"a decimal literal with more than {_MAX_LITERAL_DIGITS} digits")
    return Constant(value)


@lowers(exp.HexString, exp.BitString, reads="this is_integer", result_type=BINARY)
def _bytes(_lowering: Lowering, node: exp.Expression) -> Typed:
    """Translate a hexadecimal or bit literal, which is a binary string except in a numeric context.

    MySQL manual: Hexadecimal Literals.
    """
    value = constant_bytes(node)
    known = int.from_bytes(value)
    return Typed(Constant(value), BINARY, exact=sql("{}::ubigint", known) if known <= MAX_UINT64 else None)


# Arithmetic. The type rules apply after both operands have been converted to numbers.


def _type_of_sum(types: Types, node: exp.Expression) -> SqlType:
    if isinstance(node.expression, exp.Interval):
        return shifted_type(types, node.this, node.expression.this, node.expression.args.get("unit"))
    if isinstance(node.this, exp.Interval):
        return shifted_type(types, node.expression, node.this.this, node.this.args.get("unit"))
    return arithmetic_type(types.number(node.this), types.number(node.expression))


def arithmetic_type(left: SqlType, right: SqlType, *, is_product: bool = False) -> SqlType:
    """Return the result type of adding or subtracting two numbers, or of multiplying if ``is_product``."""
    kinds = {left.kind, right.kind}
    if Kind.DOUBLE in kinds:
        return DOUBLE
    if Kind.DECIMAL in kinds:
        return decimal(left.scale + right.scale if is_product else max(left.scale, right.scale))
    return UINT if Kind.UINT in kinds else INT


def build_arithmetic(left: Typed, right: Typed, operator: str) -> Typed:
    """Build the expression ``left operator right`` for two numbers and ``+``, ``-`` or ``*``."""
    type_ = arithmetic_type(left.type, right.type, is_product=operator == "*")
    if type_.kind is Kind.DOUBLE:
        return Typed(sql("({} {} {})", left.double, operator, right.double), type_)
    result = sql("({} {} {})", unrounded(left), operator, unrounded(right))
    if type_.kind is Kind.UINT or left.unrounded is not None or right.unrounded is not None:
        result = sql("{}::{}", result, engine_type(type_))
    return Typed(result, type_)


def _numbers(lowering: Lowering, node: exp.Expression) -> tuple[Typed, Typed]:
    return number(lowering.expression(node.this)), number(lowering.expression(node.expression))


@lowers(exp.Add, exp.Sub, reads="this expression", result_type=_type_of_sum)
def _sum(lowering: Lowering, node: exp.Expression) -> Node:
    moved, by, sign = node.this, node.expression, -1 if isinstance(node, exp.Sub) else 1
    if isinstance(moved, exp.Interval) and sign > 0:
        moved, by = by, moved
    if isinstance(by, exp.Interval):
        return shift(lowering, moved, by.this, by.args.get("unit"), sign)
    return build_arithmetic(*_numbers(lowering, node), "-" if sign < 0 else "+").node


def _of_numbers(rule: Callable[[SqlType, SqlType], SqlType]) -> Rule:
    """Return a function that infers the result type of a binary operator.

    The function converts both operand types to numeric types and passes them to ``rule``.
    """
    return lambda types, node: rule(types.number(node.this), types.number(node.expression))


@lowers(exp.Mul, reads="this expression", result_type=_of_numbers(partial(arithmetic_type, is_product=True)))
def _multiply(lowering: Lowering, node: exp.Expression) -> Node:
    return build_arithmetic(*_numbers(lowering, node), "*").node


@lowers(exp.Interval, reads="this", result_type=INT)
def _interval(lowering: Lowering, node: exp.Expression) -> Node:
    """Translate the function INTERVAL(N, N1, N2, ...), which counts how many of N1, N2, ... are at most N.

    The values N1, N2, ... must be in ascending order. MySQL manual: INTERVAL().
    """
    if not isinstance(node.this, exp.Tuple) or len(node.this.expressions) < 2:
        raise unsupported("INTERVAL outside of date arithmetic")
    value, *bounds = (number(lowering.expression(each)).double for each in node.this.expressions)
    below = join_operands(
        " ", [clause("when {} < {} then {}", value, bound, at) for at, bound in enumerate(bounds)]
    )
    return clause("(case when {} is null then -1 {} else {} end)::bigint", value, below, len(bounds))


def _type_of_negative(types: Types, node: exp.Expression) -> SqlType:
    type_ = types.number(node.this)
    if type_.kind not in (Kind.INT, Kind.UINT):
        return type_
    known = ConstantFolder(types.context).fold_without_engine(node.this)
    return type_of_value(-int(known.value)) if isinstance(known, Number) else INT


@lowers(exp.Neg, reads="this", result_type=_type_of_negative)
def _negate(lowering: Lowering, node: exp.Expression) -> Node | Typed:
    value, type_ = number(lowering.expression(node.this)), lowering.result_type
    known = value.constant
    # Do not fold larger doubles into constants, because MySQL rejects them where an integer is required.
    if isinstance(known, (int, Decimal)) or (isinstance(known, float) and abs(known) <= MAX_INT64):
        return Constant(-known)
    if value.kind is Kind.UINT:
        return sql("(-{}::decimal(20,0))::bigint", value)
    return Typed(sql("(-{})", value), type_, None if value.exact is None else sql("(-{})", value.exact))


def _warns_on_zero_divisor(lowering: Lowering) -> bool:
    """Return whether division by zero raises a warning. MySQL manual: ERROR_FOR_DIVISION_BY_ZERO."""
    return "ERROR_FOR_DIVISION_BY_ZERO" in lowering.context.sql_mode


def _type_of_quotient(left: SqlType, right: SqlType) -> SqlType:
    if Kind.DOUBLE in (left.kind, right.kind):
        return DOUBLE
    digits = left.length + right.scale + DIVISION_DIGITS if left.length else 0
    return decimal(left.scale + DIVISION_DIGITS, digits)


@lowers(exp.Div, reads="this expression", result_type=_of_numbers(_type_of_quotient))
def _divide(lowering: Lowering, node: exp.Expression) -> Node:
    (left, right), warns = _numbers(lowering, node), _warns_on_zero_divisor(lowering)
    if Kind.DOUBLE in (left.kind, right.kind):
        return sql("({} / {})", left.double, divisor(left, right, right.double, warns=warns))
    return quotient(left, right, warns=warns).node


def _integer_quotient_type(left: SqlType, right: SqlType) -> SqlType:
    return UINT if Kind.UINT in (left.kind, right.kind) else INT


@lowers(exp.IntDiv, reads="this expression", result_type=_of_numbers(_integer_quotient_type))
def _integer_divide(lowering: Lowering, node: exp.Expression) -> Node:
    (left, right), warns = _numbers(lowering, node), _warns_on_zero_divisor(lowering)
    kinds = {left.kind, right.kind}
    if Kind.DOUBLE in kinds:
        whole = sql("trunc({} / {})", left.double, divisor(left, right, right.double, warns=warns))
    elif left.whole is not None and right.constant and right.kind is Kind.INT:
        return sql("({} // {})", left.whole, right)
    elif Kind.DECIMAL in kinds:
        left, right = unrounded(left), unrounded(right)
        scale = max(left.type.scale, right.type.scale)
        by = divisor(left, right, unscaled(right, scale), warns=warns)
        whole = sql("({} // {})", unscaled(left, scale), by)
    else:
        whole = sql("({} // {})", left, divisor(left, right, right.node, warns=warns))
    return sql("{}::{}", whole, engine_type(lowering.result_type))


def remainder_type(left: SqlType, right: SqlType) -> SqlType:
    """Return the result type of ``%`` or MOD(). An integer result is unsigned if the dividend is."""
    type_ = unify([left, right])
    return UINT if type_.kind in (Kind.INT, Kind.UINT) and left.kind is Kind.UINT else type_


@lowers(exp.Mod, reads="this expression", result_type=_of_numbers(remainder_type))
def _modulo(lowering: Lowering, node: exp.Expression) -> Node:
    return remainder(lowering, *_numbers(lowering, node))


def remainder(lowering: Lowering, left: Typed, right: Typed) -> Node:
    """Build the expression ``left % right`` for two numbers. It is NULL if ``right`` is zero."""
    type_, warns = remainder_type(left.type, right.type), _warns_on_zero_divisor(lowering)
    if type_.kind is Kind.DOUBLE:
        return sql("({} % {})", left.double, divisor(left, right, right.double, warns=warns))
    if type_.kind is Kind.DECIMAL:
        left, right = unrounded(left), unrounded(right)
        rest = sql("({} % {})", left, divisor(left, right, right.node, warns=warns))
        return sql("{}::decimal(38,{})", rest, type_.scale)
    if type_.kind is Kind.UINT:
        size = divisor(left, right, sql("abs({}::hugeint)", right), warns=warns)
        return sql("({} % {})::ubigint", left, size)
    return sql("({} % {})", left, divisor(left, right, right.node, warns=warns))


_BITWISE: Final[dict[type[exp.Expression], str]] = {
    exp.BitwiseAnd: "({} & {})",
    exp.BitwiseOr: "({} | {})",
    exp.BitwiseXor: "xor({},{})",
    exp.BitwiseNot: "(~{})",
    exp.BitwiseLeftShift: "my_shifted({},{})",
    exp.BitwiseRightShift: "({} >> {})",
}


@lowers(*_BITWISE, reads="this expression", result_type=UINT)
def _bitwise(lowering: Lowering, node: exp.Expression) -> Node:
    operands = [to_bits(lowering.expression(each)) for each in node.iter_expressions()]
    return sql(_BITWISE[type(node)], *operands)


@lowers(exp.And, exp.Or, reads="this expression", result_type=BOOL)
def _chain(lowering: Lowering, node: exp.Expression) -> Node:
    """Translate a chain of AND or OR conditions, flattening the parser's nested binary nodes."""
    kind, parts = type(node), []
    while isinstance(node, kind):
        parts.append(node.expression)
        node = node.this
    conditions = [to_condition(lowering.expression(part)) for part in (node, *reversed(parts))]
    return sql("({})", join_operands(f" {kind.key} ", conditions))


@lowers(exp.Xor, reads="this expression", result_type=BOOL)
def _xor(lowering: Lowering, node: exp.Expression) -> Node:
    return sql(
        "({} <> {})", *(to_condition(lowering.expression(side)) for side in (node.this, node.expression))
    )


@lowers(exp.Not, reads="this", result_type=BOOL)
def _not(lowering: Lowering, node: exp.Expression) -> Node:
    return sql("(not {})", to_condition(lowering.expression(node.this)))


# Comparisons of values of any types.
#
# MySQL manual: Comparison Functions; Row Subqueries; Comparison and Ordering of JSON Values.

_ENGINE = {operator: f"({{}} {operator} {{}})" for operator in COMPARISONS.values()}
_ENGINE["<=>"] = "({} is not distinct from {})"
_FLIPPED = {"<": ">", ">": "<", "<=": ">=", ">=": "<="}
_TEMPORAL = TIMESTAMP_KINDS | {Kind.DATE}
_SORT_KEYS = {
    Collation.AS_CI: "my_as_ci_order({})",
    Collation.AS_CS: "my_as_cs_order({})",
}
"""The sort key of each collation that orders strings by letters first, then by accents, and then by case."""
_PUNCTUATION_ORDER = bytes.maketrans(b"\t\n\v\f\r _-,;:!?.'\"()[]{}@*/\\&#%`^+<=>|~$", bytes(range(10, 48)))
"""The translation that sorts ASCII punctuation before the digits, in the order of MySQL's collations."""
_MIN_LISTED = 9
_CONVERTED = NUMBERS | {Kind.BINARY, Kind.STRING}
"""The kinds of constants that are converted to datetimes when compared with a date or datetime."""


def key(text: Typed, collation: Collation) -> Node:
    """Return a comparison key for the string ``text``.

    Two strings have equal keys if and only if they are equal under ``collation``.
    """
    match collation:
        case Collation.BIN:
            return sql("rtrim({}, {})", text, Constant(" "))
        case Collation.AI_CI:
            return sql("my_ci_column({})" if isinstance(text.node, Column) else "my_ci({})", text)
        case Collation.AS_CI:
            return sql("my_as_ci({})", text)
        case Collation.AS_CS:
            return sql("my_nfc({})", text)
        case Collation.BIN_0900 | Collation.BINARY:
            return text.node


def ordered_key(text: Typed, collation: Collation) -> Node:
    """Return an expression that sorts the string ``text`` in the order of ``collation``."""
    if collation is Collation.AI_CI:
        return sql("reorder_punctuation({})", key(text, collation))
    pattern = _SORT_KEYS.get(collation)
    return key(text, collation) if pattern is None else sql(pattern, text)


# The name lacks the prefix `my_`, which would exclude queries from the rewrites that save calls.
@over_columns("reorder_punctuation", "VARCHAR", "VARCHAR", warns=False)
def _reorder_punctuation(texts: pa.ChunkedArray) -> pa.Array:
    """Replace ASCII punctuation with characters that sort in MySQL's order.

    DuckDB's ``translate`` would take about 8 microseconds per string.
    """
    reserve(3 * texts.nbytes)
    array = texts.combine_chunks()
    valid, offsets, data = array.buffers()
    ordered = pa.py_buffer(data.to_pybytes().translate(_PUNCTUATION_ORDER))
    return pa.Array.from_buffers(array.type, len(array), [valid, offsets, ordered], offset=array.offset)


def group_key(value: Typed) -> Node:
    """Return the key by which ``value`` is grouped and deduplicated, taking its collation into account."""
    if value.stored is not None:
        # Use UTC, because local times repeat when clocks are set back, which would merge or reorder values.
        return value.stored
    if value.kind is Kind.STRING:
        return key(value, value.type.collation)
    if value.kind is Kind.JSON and not value.type.flat:
        return json_string(value) or order_key(value)
    return value.node


def order_text(value: Typed) -> Node:
    """Return the key by which ``value`` is sorted in ORDER BY and compared by MIN and MAX."""
    if value.kind is Kind.STRING and value.stored is None:
        return ordered_key(value, value.type.collation)
    return order_key(value) if value.type.flat else group_key(value)


def compare(lowering: Lowering, operator: str, left: Typed, right: Typed) -> Node:
    """Build the condition ``left operator right``, with MySQL's type conversions and collations."""
    if Kind.NULL not in (left.kind, right.kind):
        return sql(_ENGINE[operator], *_make_comparable(lowering, left, right, ordered=operator in _FLIPPED))
    if operator != "<=>":
        return sql("null::boolean")
    return is_null(right if left.kind is Kind.NULL else left)


def _make_comparable(
    lowering: Lowering, left: Typed, right: Typed, *, ordered: bool = False
) -> tuple[Operand, Operand]:
    """Convert both operands so that DuckDB's native comparison gives the same result as MySQL's.

    Set ``ordered`` for ``<``, ``<=``, ``>`` and ``>=``, which need sort keys rather than equality keys. MySQL
    manual: Type Conversion in Expression Evaluation; Comparison and Ordering of JSON Values.
    """
    kinds = {left.kind, right.kind}
    if left.stored is not None and right.stored is not None:
        return left.stored, right.stored
    if Kind.NULL in kinds:
        return left, right
    if kinds <= NUMBERS:
        return unrounded(number(left)), unrounded(number(right))
    if Kind.JSON in kinds:
        one, other = json_string(left), json_string(right)
        return (order_key(left), order_key(right)) if one is None or other is None else (one, other)
    if kinds == {Kind.DATE}:
        return left, right
    if kinds & _TEMPORAL and all(one.kind not in NUMBERS or _is_date_number(one) for one in (left, right)):
        return _to_comparable_timestamp(lowering, left), _to_comparable_timestamp(lowering, right)
    if Kind.TIME in kinds and not kinds & _TEMPORAL:
        return to_time(left), to_time(right)
    if Kind.BINARY in kinds and kinds <= {Kind.BINARY, Kind.STRING}:
        return as_bytes(left), as_bytes(right)
    if kinds == {Kind.STRING}:
        collation = common_type([left.type, right.type]).collation
        by = ordered_key if ordered else key
        return by(left, collation), by(right, collation)
    return number(left).double, number(right).double


def is_null(value: Operand) -> Node:
    return sql("({} is null)", value)


def compare_scalars(lowering: Lowering, operator: str, left: Typed, right: Typed) -> Node:
    """Build a comparison for a context in which MySQL does not apply its JSON rules, such as CASE.

    A JSON operand is converted to a number if the other operand is a number, and to a string otherwise.
    """
    if left.kind is Kind.JSON:
        left = _without_json(left, right)
    if right.kind is Kind.JSON:
        right = _without_json(right, left)
    return compare(lowering, operator, left, right)


def _without_json(value: Typed, other: Typed) -> Typed:
    return number(value) if other.kind in NUMBERS else as_text(value)


def _is_date_number(value: Typed) -> bool:
    """Return whether ``value`` is an integer constant that is a valid date, such as 20240131.

    Other numbers are compared numerically with a datetime's YYYYMMDDHHMMSS form.
    """
    known = value.constant
    return isinstance(known, int) and known >= 0 and datetime_of_number(str(known)) is not None


def _to_comparable_timestamp(lowering: Lowering, value: Typed) -> Node:
    """Convert an operand to a timestamp for comparison with a date or datetime.

    Raises:
        InvalidTemporal: If it is a string constant that is not a valid date (1525).
    """
    known = constant_text(value)
    if known is not None:
        return _timestamp_constant(parse_temporal(known).local_us(lowering.context.time_zone))
    if value.kind is Kind.STRING:
        # An invalid date string counts as 0000-00-00, which is earlier than every valid date.
        return sql(
            "(case when {0} is not null then coalesce(my_datetime({0}), {1}) end)", value, MIN_DATETIME
        )
    return lowering.to_datetime(value).node


MIN_DATETIME: Final = Constant(datetime_(1, 1, 1))


def _timestamp_constant(naive_us: int) -> Node:
    return sql("(timestamp {})", quoted(naive_text(naive_us)))


@lowers(*COMPARISONS, reads="this expression", result_type=BOOL)
def _comparison(lowering: Lowering, node: exp.Expression) -> Node:
    compared = _quantified if isinstance(node.expression, (exp.All, exp.Any)) else _compare_nodes
    return compared(lowering, COMPARISONS[type(node)], node.this, node.expression)


_Side = tuple[Typed, exp.Expression]


def _compare_nodes(lowering: Lowering, operator: str, left: exp.Expression, right: exp.Expression) -> Node:
    rows = compare_rows(lowering, operator, left, right)
    if rows is not None:
        return rows
    one, other = (lowering.expression(left), left), (lowering.expression(right), right)
    return compare(lowering, operator, *convert_operands(lowering, one, other))


def convert_operands(lowering: Lowering, one: _Side, other: _Side) -> tuple[Typed, Typed]:
    """Return both operands of a comparison, converting a constant that is compared with a datetime column.

    The constant becomes a datetime, in the same way as in the planner. Each operand is given as its
    translation and its syntax tree. MySQL manual: Type Conversion in Expression Evaluation.

    Raises:
        InvalidTemporal: If the constant is not a valid date.
    """
    return _convert_constant(lowering, one, other), _convert_constant(lowering, other, one)


def _convert_constant(lowering: Lowering, side: _Side, other: _Side) -> Typed:
    value, node = side
    if other[0].kind is Kind.JSON:
        return get_boolean_literal(node) or value
    if value.kind not in _CONVERTED or other[0].kind not in _TEMPORAL:
        return value
    folder = ConstantFolder(lowering.context)
    constant = folder.fold_without_engine(strip_parentheses(node))
    is_column = other[0].kind in TIMESTAMP_KINDS and isinstance(strip_parentheses(other[1]), exp.Column)
    if not isinstance(constant, (DateTime, Number, Bytes, Text) if is_column else DateTime):
        return value
    moment = folder.naive(constant)
    return value if moment is None else Typed(_timestamp_constant(moment.naive_us), datetime(6))


def _quantified(lowering: Lowering, operator: str, left: exp.Expression, right: exp.Expression) -> Node:
    """Translate a comparison with ALL or ANY of a subquery. MySQL manual: Row Subqueries.

    Raises:
        SqlError: If a row is compared with anything other than ``= ANY`` or ``<> ALL`` (1241).
    """
    every = isinstance(right, exp.All)
    if (operator, every) in (("=", False), ("<>", True)):
        found = _in_query(lowering, left, right.this)
        return sql("(not {})", found) if every else found
    value, (inner, (cell,)) = (
        lowering.expression(left),
        _lower_subquery_columns(lowering, right.this, "each_", 1),
    )
    if {value.kind, cell.kind} <= NUMBERS:
        word = "all" if every else "any"
        return sql("({} {} {} ({}))", number(value), operator, word, inner)
    holds = compare(lowering, operator, value, cell)
    # For an empty subquery, ALL is true and ANY is false. NULL follows three-valued logic.
    decided = (
        "case when count(*)=0 then true when bool_and({0}) is false then false"
        " when bool_or({0} is null) then null else true end"
        if every
        else "case when count(*)=0 then false when bool_or({0}) is true then true"
        " when bool_or({0} is null) then null else false end"
    )
    return clause("(select {} from ({}) as each_(c0))", sql(decided, holds), inner)


def _lower_subquery_columns(
    lowering: Lowering, query: exp.Expression, relation: str, count: int
) -> tuple[LoweredQuery, list[Typed]]:
    """Translate a subquery, and return it with references to its columns under the alias ``relation``.

    Raises:
        SqlError: If it does not have exactly ``count`` columns (1241).
    """
    lowered, types = lowering.query(query), lowering.types.columns(query)
    if len(types) != count:
        raise mysql_error(ErrorCode.OPERAND_COLUMNS, count)
    return lowered, [Typed(Column(relation, f"c{at}"), type_) for at, type_ in enumerate(types)]


@lowers(exp.Between, reads="this low high", result_type=BOOL)
def _between(lowering: Lowering, node: exp.Expression) -> Node:
    """Translate BETWEEN, which compares all three operands as one type and does not use JSON ordering."""
    nodes = (node.this, node.args["low"], node.args["high"])
    values = [lowering.expression(each) for each in nodes]
    kinds = {each.kind for each in values}
    if not kinds & _TEMPORAL and kinds & NUMBERS and kinds & {Kind.STRING, Kind.JSON}:
        values = [each if each.kind is Kind.NULL else Typed(number(each).double, DOUBLE) for each in values]
    elif Kind.JSON in kinds:
        values = [each if each.kind is Kind.NULL else as_text(each) for each in values]
    value, *limits = unify_collations(values)
    low, high = (
        compare(lowering, operator, *convert_operands(lowering, (value, node.this), (limit, bound)))
        for operator, limit, bound in zip((">=", "<="), limits, nodes[1:], strict=True)
    )
    return sql("({} and {})", low, high)


@function("ROW", NULL)
@lowers(exp.Tuple, reads="expressions", result_type=NULL)
def _row(_lowering: Lowering, _node: object) -> Node:
    """Raise error 1241 for a row constructor that is used where a single value is required."""
    raise mysql_error(ErrorCode.OPERAND_COLUMNS, 1)


@lowers(exp.In, reads="this expressions query", result_type=BOOL)
def _in(lowering: Lowering, node: exp.Expression) -> Node:
    if node.args.get("query") is not None:
        return _in_query(lowering, node.this, node.args["query"])
    if row(node.this) is not None or row(node.expressions[0]) is not None:
        rows = [_compare_nodes(lowering, "=", node.this, each) for each in node.expressions]
        return _join_with_or(rows)
    value = lowering.expression(node.this)
    members = [lowering.expression(member) for member in node.expressions]
    if value.kind is Kind.STRING and all(member.kind is Kind.STRING for member in members):
        collation = common_type([value.type, *(member.type for member in members)]).collation
        return _in_list(key(value, collation), [key(member, collation) for member in members])
    if len(members) >= _MIN_LISTED:
        lookup = _in_numbers(value, members)
        if lookup is not None:
            return lookup

    return _join_with_or(
        compare(lowering, "=", *convert_operands(lowering, (value, node.this), (member, each)))
        for member, each in zip(members, node.expressions, strict=True)
    )


def _join_with_or(conditions: Iterable[Node]) -> Node:
    return sql("({})", join_operands(" or ", conditions))


def _in_list(value: Operand, members: Iterable[Operand]) -> Node:
    return sql("({} in ({}))", value, comma_list(members))


def _in_numbers(value: Typed, members: list[Typed]) -> Node | None:
    """Build a native IN for a long list of integers, so that DuckDB can use a lookup.

    The result is None if the types require a separate comparison with each member.
    """
    if any(member.kind is not Kind.INT for member in members):
        return None
    if value.kind is Kind.INT:
        return _in_list(value, members)
    if value.kind is Kind.UINT:
        return _in_list(sql("{}::hugeint", value), members)
    if value.kind is Kind.STRING:
        return _in_list(number(value).double, [member.double for member in members])
    return None


def _in_query(lowering: Lowering, node: exp.Expression, query: exp.Expression) -> Node:
    values = [lowering.expression(member) for member in row(strip_parentheses(node)) or [node]]
    inner, columns = _lower_subquery_columns(lowering, query, "in_", len(values))
    pairs = [_make_comparable(lowering, *pair) for pair in zip(values, columns, strict=True)]
    left, right = zip(*pairs, strict=True)
    names = ", ".join(f"c{position}" for position in range(len(values)))
    left_operand = left[0] if len(left) == 1 else sql("({})", comma_list(left))
    found = clause("select {} from ({}) as in_({})", comma_list(right), inner, names)
    return sql("({} in ({}))", left_operand, found)


@lowers(exp.Exists, reads="this", result_type=BOOL)
def _exists(lowering: Lowering, node: exp.Expression) -> Node:
    return sql("exists({})", lowering.query(node.this))


@lowers(exp.Is, reads="this expression", result_type=BOOL)
def _is(lowering: Lowering, node: exp.Expression) -> Node:
    value = lowering.expression(node.this)
    if isinstance(node.expression, exp.Null):
        return is_null(value)
    return sql("({} is {})", to_condition(value), "true" if node.expression.this else "false")


@lowers(exp.Like, reads="this expression negate escape", result_type=BOOL)
def _like(lowering: Lowering, node: exp.Expression) -> Node:
    escape_node = node.args.get("escape") or exp.Null()
    escape = "\\" if isinstance(escape_node, exp.Null) else escape_node.name
    if not isinstance(escape_node, (exp.Literal, exp.Null)):
        raise unsupported("non-constant ESCAPE")
    if len(escape) > 1:
        raise SqlError("Incorrect arguments to ESCAPE", code=ErrorCode.WRONG_ARGUMENTS)
    value, pattern = lowering.expression(node.this), lowering.expression(node.expression)
    if Kind.BINARY in (value.kind, pattern.kind):
        left, right = (sql("my_latin1({})", as_bytes(side)) for side in (value, pattern))
    else:
        value, pattern = as_text(value), as_text(pattern)
        collation = common_type([value.type, pattern.type]).collation
        if not collation.ignores_case:
            collation = Collation.BIN_0900  # LIKE compares character by character, without padding
        left, right = key(value, collation), key(pattern, collation)
    known = constant_text(pattern)
    if escape and (known is None or known.endswith(escape)):
        # MySQL treats a trailing escape character as a literal, but DuckDB rejects it.
        right = sql("my_pattern({}, {})", right, Constant(escape))
    operator = "not like" if node.args.get("negate") else "like"
    return sql("({} {} {} escape {})", left, operator, right, Constant(escape))


_Pair = tuple[Typed, Typed]


def compare_rows(
    lowering: Lowering, operator: str, left: exp.Expression, right: exp.Expression
) -> Node | None:
    """Build a comparison of a row constructor with another row or a subquery.

    Returns:
        The condition, or None if neither operand is a row constructor.

    Raises:
        SqlError: If the operands have different numbers of columns (1241).
    """
    left, right = strip_parentheses(left), strip_parentheses(right)
    if row(left) is None:
        left, right, operator = right, left, _FLIPPED.get(operator, operator)
    one, other = row(left), row(right)
    if one is None:
        return None
    values = [(lowering.expression(each), each) for each in one]
    if other is None and isinstance(right, exp.Query):
        return _with_query(lowering, operator, [value for value, _ in values], right)
    if other is None or len(other) != len(one):
        raise mysql_error(ErrorCode.OPERAND_COLUMNS, len(one))
    others = [(lowering.expression(each), each) for each in other]
    return _compare_columns(
        lowering, operator, [convert_operands(lowering, *pair) for pair in zip(values, others, strict=True)]
    )


def _with_query(lowering: Lowering, operator: str, values: list[Typed], query: exp.Expression) -> Node:
    """Build a comparison of the row ``values`` with the single row that a subquery returns.

    The result is NULL if the subquery returns no rows. DuckDB raises an error if it returns several.
    """
    inner, columns = _lower_subquery_columns(lowering, query, "row_", len(values))
    holds = _compare_columns(lowering, operator, list(zip(values, columns, strict=True)))
    names = ", ".join(f"c{position}" for position in range(len(values)))
    return clause("(select {} from ({}) as row_({}))", holds, inner, names)


def _compare_columns(lowering: Lowering, operator: str, pairs: list[_Pair]) -> Node:
    """Compare two rows column by column. For ordering, the first pair that differs decides."""
    if operator in ("=", "<=>", "<>"):
        parts = [compare(lowering, operator, one, other) for one, other in pairs]
        return sql("({})", join_operands(" or " if operator == "<>" else " and ", parts))
    holds = compare(lowering, operator, *pairs[-1])
    for pair in reversed(pairs[:-1]):
        differ, equal = compare(lowering, operator[0], *pair), compare(lowering, "=", *pair)
        holds = sql("({} or ({} and {}))", differ, equal, holds)
    return holds
