"""Translates aggregate and window functions. MySQL manual: Aggregate Functions; Window Functions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from sqlglot import exp

from z4sql.mysql.binder.bind import unknown_column, window_name
from z4sql.mysql.binder.expression_types import (
    DOUBLE,
    INT,
    NUMBERS,
    TIMESTAMP_KINDS,
    UINT,
    Types,
    common_type,
    decimal,
    unify,
)
from z4sql.mysql.errors import mysql_error, unsupported
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.lowering.expressions import Lowering, lowers
from z4sql.mysql.lowering.functions.dates import interval
from z4sql.mysql.lowering.functions.operators import group_key, order_text
from z4sql.mysql.lowering.functions.python_code import in_python
from z4sql.mysql.lowering.functions.registry import Arguments, Reader, TypeRule, declare, function
from z4sql.mysql.lowering.functions.strings import concatenate
from z4sql.mysql.lowering.tree import Constant, Node, Operand, call, clause, comma_list, join_operands, sql
from z4sql.mysql.lowering.typed import (
    DIVISION_DIGITS,
    Typed,
    as_text,
    convert,
    divide_exact,
    evaluate_once,
    integer,
    number,
    quotient,
    to_bits,
    to_local,
)
from z4sql.mysql.memory import reserve
from z4sql.mysql.values.signatures import SIGNATURES
from z4sql.mysql.values.types import Kind, SqlType

COUNT_ROWS: Final = "count(*){}"
COUNT_VALUES: Final = "count({}{}){}"
SUM: Final = "sum({}{}){}"
SUM_OF_WHOLE: Final = "sum({}({})){}"
"""The SQL pattern for SUM over integers.

It differs from `SUM` so that the optimizer can recognize integer sums and compute them from row counts.
"""
AVERAGE: Final = "avg({}{}){}"
_INTEGER_KINDS: Final = frozenset({Kind.BOOL, Kind.INT, Kind.UINT})


def argument(lowering: Lowering, node: exp.Expression) -> Typed:
    """Translate the argument of an aggregate function, which is evaluated on the ungrouped rows."""
    with lowering.within_aggregate():
        return lowering.expression(node)


@function("COUNT", INT)
def _count(lowering: Lowering, arguments: Arguments) -> Node:
    (counted,), over = arguments, lowering.take_over_clause()
    if isinstance(counted, exp.Distinct):
        values = [argument(lowering, each) for each in counted.expressions]
        keys = comma_list(map(group_key, values))
        if len(values) == 1:
            return clause("count(distinct {})", keys)
        present = join_operands(" and ", [sql("{} is not null", value) for value in values])
        return clause("count(distinct ({})) filter (where {})", keys, present)
    if isinstance(counted, (exp.Star, exp.Literal)):
        return clause(COUNT_ROWS, over)
    return clause(COUNT_VALUES, "", argument(lowering, counted), over)


def _value(arguments: Arguments) -> tuple[str, exp.Expression]:
    """Split an aggregate's only argument into a prefix (``"distinct "`` or ``""``) and the expression."""
    (value,) = arguments
    return ("distinct ", value.expressions[0]) if isinstance(value, exp.Distinct) else ("", value)


def _type_of_sum(types: Types, arguments: Arguments, digits: int = 0) -> SqlType:
    """Return the result type of SUM or AVG.

    For an integer or DECIMAL argument, the result has ``digits`` more decimal places than the argument.
    """
    _, node = _value(arguments)
    type_ = types.number(node)
    if type_.kind is Kind.DOUBLE or types.of(node).kind is Kind.NULL:
        return DOUBLE
    return decimal(type_.scale + digits)


@function("SUM", _type_of_sum)
def _sum(lowering: Lowering, arguments: Arguments) -> Node:
    over, (word, node) = lowering.take_over_clause(), _value(arguments)
    value = argument(lowering, node)
    if value.kind is Kind.NULL:
        return clause("sum(null::double){}", over)
    return _build_sum(word, number(value), over)


def _build_sum(word: str, value: Typed, over: Operand) -> Node:
    return clause(SUM_OF_WHOLE if value.kind in _INTEGER_KINDS else SUM, word, value, over)


@function("AVG", partial(_type_of_sum, digits=DIVISION_DIGITS))
def _avg(lowering: Lowering, arguments: Arguments) -> Typed:
    over, (word, node) = lowering.take_over_clause(), _value(arguments)
    value, type_ = number(argument(lowering, node)), lowering.result_type
    # Floating-point arithmetic uses the unrounded average.
    mean = clause(AVERAGE, word, value.double, over)
    if type_.kind is Kind.DOUBLE:
        return Typed(mean, type_)
    # MySQL divides the exact sum.
    count = Typed(clause(COUNT_VALUES, word, value, over), INT)
    total = Typed(_build_sum(word, value, over), decimal(value.type.scale))
    average = Typed(quotient(total, count).node, type_, mean)
    average.unrounded = None if over else divide_exact(total, count)
    return average


def _type_of_extreme(types: Types, arguments: Arguments) -> SqlType:
    type_ = types.of(_value(arguments)[1])
    return INT if type_.kind is Kind.BOOL else type_


def _extreme(lowering: Lowering, arguments: Arguments, word: str) -> Node | Typed:
    over = lowering.take_over_clause()
    value = argument(lowering, _value(arguments)[1])
    if value.kind is Kind.NULL:
        return sql("null::varchar")
    if value.kind is Kind.BOOL:
        return clause("{}({}::bigint){}", word, value, over)
    if value.stored is not None:
        return as_timestamp(lowering, value, clause("{}({}){}", word, value.stored, over))
    key = order_text(value) if value.kind in (Kind.STRING, Kind.JSON) else value.node
    if key == value.node:
        return clause("{}({}){}", word, value, over)
    return clause("arg_{}({}, {}){}", word, value, key, over)


declare("MAX", _type_of_extreme, lower=partial(_extreme, word="max"))
declare("MIN", _type_of_extreme, lower=partial(_extreme, word="min"))


def _first_type(types: Types, arguments: Arguments) -> SqlType:
    return types.of(arguments[0])


@function("ANY_VALUE", _first_type)
def _any_value(lowering: Lowering, arguments: Arguments) -> Typed:
    """Translate ANY_VALUE, which returns its argument and exempts it from the ONLY_FULL_GROUP_BY check.

    It is not an aggregate function, so it does not by itself merge the rows of a query into one.
    """
    scope = lowering.scopes[-1]
    was_loose, scope.loose = scope.loose, scope.aggregated
    value = lowering.expression(arguments[0])
    scope.loose = was_loose
    return value


def as_timestamp(lowering: Lowering, value: Typed, utc: Node) -> Typed:
    """Convert the UTC result of an aggregate over a TIMESTAMP column to the session's time zone.

    ``utc`` is the aggregate expression, and ``value`` is the aggregated column, which provides the type.
    """
    return Typed(to_local(utc, lowering.context.time_zone), value.type, stored=utc)


def _register_native(names: str, result_type: TypeRule, pattern: str, *readers: Reader) -> None:
    """Register aggregate or window functions that DuckDB provides directly.

    ``pattern`` has one placeholder for each argument, which is converted by the matching item of ``readers``,
    and a final one for the OVER clause.
    """
    is_aggregate = SIGNATURES[names.split(maxsplit=1)[0]].kind == "aggregate"

    @function(names, result_type)
    def handler(lowering: Lowering, arguments: Arguments) -> Node:
        over, read = lowering.take_over_clause(), argument if is_aggregate else Lowering.expression
        values = [reader(read(lowering, each)) for reader, each in zip(readers, arguments, strict=True)]
        return clause(pattern, *values, over)


def _double(value: Typed) -> Node:
    return number(value).double


def _identity(value: Typed) -> Typed:
    return value


_register_native("STD STDDEV STDDEV_POP", DOUBLE, "stddev_pop({}){}", _double)
_register_native("STDDEV_SAMP", DOUBLE, "stddev_samp({}){}", _double)
_register_native("VARIANCE VAR_POP", DOUBLE, "var_pop({}){}", _double)
_register_native("VAR_SAMP", DOUBLE, "var_samp({}){}", _double)
for _name, _empty in (("or", 0), ("xor", 0), ("and", 2**64 - 1)):
    _pattern = f"coalesce(bit_{_name}({{}}){{}}, {_empty}::ubigint)"
    _register_native(f"BIT_{_name.upper()}", UINT, _pattern, to_bits)


_register_native("MEDIAN", DOUBLE, "quantile_cont({}, 0.5){}", _double)


@function("PERCENTILE_CONT", DOUBLE)
def _percentile(lowering: Lowering, arguments: Arguments) -> Node:
    """Translate ``PERCENTILE_CONT(fraction) WITHIN GROUP (ORDER BY value)``, which is an extension.

    Raises:
        SqlError: If the fraction is not a literal from 0 to 1 (1210).
    """
    (value, literal, descending), over = arguments, lowering.take_over_clause()
    if not (isinstance(literal, exp.Literal) and literal.is_number and 0 <= float(literal.name) <= 1):
        raise mysql_error(
            ErrorCode.WRONG_ARGUMENTS,
            "PERCENTILE_CONT: the fraction must be a number from 0 to 1, such as 0.95",
        )
    fraction = 1 - float(literal.name) if descending.this else float(literal.name)
    return clause("quantile_cont({}, {}::double){}", _double(argument(lowering, value)), repr(fraction), over)


def _concat_arguments(node: exp.Expression) -> tuple[bool, Arguments]:
    """Return whether a GROUP_CONCAT call has DISTINCT, and the expressions that it concatenates."""
    value = node.this.this if isinstance(node.this, exp.Order) else node.this
    is_distinct = isinstance(value, exp.Distinct)
    nodes: Arguments = value.expressions if is_distinct else [value]
    # The parser wraps multiple arguments in a Concat node.
    has_several = len(nodes) == 1 and isinstance(nodes[0], exp.Concat)
    return is_distinct, nodes[0].expressions if has_several else nodes


@lowers(
    exp.GroupConcat,
    reads="this separator",
    result_type=lambda types, node: common_type(types.each(_concat_arguments(node)[1])),
)
def _group_concat(lowering: Lowering, node: exp.Expression) -> Node:
    orders = node.this.expressions if isinstance(node.this, exp.Order) else []
    is_distinct, nodes = _concat_arguments(node)
    parts = [argument(lowering, part) for part in nodes]
    texts = [as_text(part) for part in parts]
    whole = texts[0].node
    if len(texts) > 1:
        row = Typed(concatenate(texts), texts[0].type)
        whole = evaluate_once(
            parts, lambda _: lowering.long_values.guard_call(node, row, lowering.operands).node
        )
    keys = [_ordered_by(lowering, each, parts) for each in orders]
    separator = node.args.get("separator")
    between = Constant(",") if separator is None else as_text(lowering.expression(separator)).node
    if is_distinct:
        concatenated = _distinct_concat(parts, whole, keys, orders, between)
    else:
        order = clause(" order by {}", _build_order(keys, orders)) if orders else ""
        concatenated = clause("string_agg({}, {}{})", whole, between, order)
    return call("my_cut", concatenated, between)


def _build_order(keys: Sequence[Node], orders: Arguments) -> Node:
    """Build an ORDER BY list from the sort ``keys`` and the directions of their items ``orders``."""
    return comma_list(clause("{}{}", key, direction(item)) for key, item in zip(keys, orders, strict=True))


def _ordered_by(lowering: Lowering, ordered: exp.Expression, parts: Sequence[Typed]) -> Node:
    """Return the sort key of an ORDER BY item in GROUP_CONCAT. An integer is an argument's position.

    Raises:
        SqlError: If there is no argument at that position (1054).
    """
    node = ordered.this
    if isinstance(node, exp.Literal) and node.is_int:
        if not 0 < int(str(node.this)) <= len(parts):
            raise unknown_column(str(node.this), "", "order clause")
        return _sorted_by(parts[int(str(node.this)) - 1])
    return _sorted_by(argument(lowering, node))


def _sorted_by(value: Typed) -> Node:
    """Return the sort key of ``value`` within GROUP_CONCAT, where JSON is sorted by length first."""
    if value.kind is not Kind.JSON:
        return order_text(value)
    return sql("lpad(octet_length(encode({0}::varchar))::varchar, 9, '0') || {0}::varchar", value)


def _distinct_concat(
    parts: Sequence[Typed], whole: Node, keys: Sequence[Node], orders: Arguments, separator: Node
) -> Node:
    """Build GROUP_CONCAT(DISTINCT ...), which retains the first of any strings that compare equal.

    The strings are sorted by ``keys``, or by their own values if there are no keys.
    """
    same = join_operands(" || chr(0) || ", [sql("{}::varchar", group_key(part)) for part in parts])
    text = clause("[{}, {}]", same, whole)
    present = sql("{} is not null", whole)
    descending = {bool(item.args.get("desc")) for item in orders}
    if len(descending) > 1:
        rows = clause("list({} order by {}) filter (where {})", text, _build_order(keys, orders), present)
        return call("my_joined_once", rows, separator)
    # DuckDB sorts NULL last within a row value, but MySQL sorts it first.
    ordered = [sql("({} is not null, {})", key, key) for key in keys or map(_sorted_by, parts)]
    row = clause("row({}, {})", comma_list(ordered), text)
    towards = "desc" if True in descending else "asc"
    # Sort outside the aggregate, because DuckDB rejects an ORDER BY there if its expression may raise
    # warnings.
    rows = clause("list(distinct {}) filter (where {})", row, present)
    sorted_rows = sql("list_sort({}, {})", rows, Constant(towards))
    return call(
        "my_joined_once",
        sql("list_transform({}, lambda row_: row_[{}])", sorted_rows, len(ordered) + 1),
        separator,
    )


@in_python("my_joined_once")
def joined_once(texts: list[list[str | None]], separator: str) -> str:
    """Join the strings of ``[key, string]`` pairs, using only the first pair for each key."""
    first: dict[str | None, str] = {}
    for key, text in texts:
        first.setdefault(key, text or "")
    reserve(3 * sum(len(text) + len(separator) for text in first.values()))
    return separator.join(first.values())


def direction(ordered: exp.Expression) -> str:
    """Return the SQL sort direction of an ORDER BY item, with NULL sorted as the lowest value.

    MySQL manual: Working with NULL Values.
    """
    return " desc nulls last" if ordered.args.get("desc") else " asc nulls first"


def order_key(lowering: Lowering, ordered: exp.Expression) -> Node:
    """Translate an ORDER BY item into its sort key and direction."""
    return clause("{}{}", order_text(lowering.expression(ordered.this)), direction(ordered))


declare("GROUP_CONCAT")


@function("GROUPING", INT)
def _grouping(lowering: Lowering, arguments: Arguments) -> Node:
    """Translate GROUPING(), which reports the GROUP BY keys that were rolled up in a WITH ROLLUP summary row.

    MySQL manual: GROUPING().
    """
    if not lowering.scopes[-1].grouped:
        raise mysql_error(ErrorCode.INVALID_GROUP_FUNC_USE)
    keys = []
    for at, each in enumerate(arguments, start=1):
        lowered = lowering.expression(each).node
        grouped = next(
            (one for one in lowering.scopes[-1].grouped if one.after_grouping.node == lowered), None
        )
        if grouped is None:
            raise mysql_error(ErrorCode.FIELD_IN_GROUPING_NOT_GROUP_BY, at)
        keys.append(grouped.rolled_up)
    if any(key is None for key in keys):
        return Constant(0)
    return call("grouping", *(key for key in keys if key is not None))


# --- windows


for _name in ("ROW_NUMBER", "RANK", "DENSE_RANK", "PERCENT_RANK", "CUME_DIST"):
    _type = DOUBLE if _name in ("PERCENT_RANK", "CUME_DIST") else INT
    _register_native(_name, _type, f"{_name.lower()}(){{}}")
_register_native("FIRST_VALUE", _first_type, "first_value({}){}", _identity)
_register_native("LAST_VALUE", _first_type, "last_value({}){}", _identity)


def _row_count_argument(lowering: Lowering, node: exp.Expression, name: str, least: int) -> Node:
    """Translate the row count argument of a window function, an integer literal or a variable.

    Raises:
        SqlError: If it is any other expression, or a literal less than ``least`` (1210).
    """
    is_variable = isinstance(node, (exp.Parameter, exp.SessionParameter))
    if not is_variable and not (isinstance(node, exp.Literal) and node.is_int and int(node.this) >= least):
        raise mysql_error(ErrorCode.WRONG_ARGUMENTS, name)
    return integer(lowering.expression(node))


@function("NTILE", INT)
def _ntile(lowering: Lowering, arguments: Arguments) -> Node:
    over = lowering.take_over_clause()
    return clause("ntile({}){}", _row_count_argument(lowering, arguments[0], "ntile", 1), over)


@function("NTH_VALUE", _first_type)
def _nth_value(lowering: Lowering, arguments: Arguments) -> Node:
    over = lowering.take_over_clause()
    value, row = (
        lowering.expression(arguments[0]),
        _row_count_argument(lowering, arguments[1], "nth_value", 1),
    )
    return clause("nth_value({}, {}){}", value, row, over)


def _lag_or_lead(name: str) -> None:
    @function(
        name,
        lambda types, arguments: (
            unify(types.each(arguments[::2])) if arguments[2:] else types.of(arguments[0])
        ),
    )
    def handler(lowering: Lowering, arguments: Arguments) -> Node:
        over = lowering.take_over_clause()
        value = lowering.expression(arguments[0])
        counts = [_row_count_argument(lowering, each, name.lower(), 0) for each in arguments[1:2]]
        operands: list[Operand] = [value, *counts]
        if len(arguments) > 2:
            default, type_ = lowering.expression(arguments[2]), lowering.result_type
            operands = [convert(value, type_), *counts, convert(default, type_)]
        return clause("{}({}){}", name.lower(), comma_list(operands), over)


_lag_or_lead("LAG")
_lag_or_lead("LEAD")


@lowers(
    exp.Window,
    reads="this partition_by order spec alias over first",
    result_type=lambda types, node: types.of(node.this),
)
def _window(lowering: Lowering, node: exp.Expression) -> Typed:
    called = node.this
    name = called.name if isinstance(called.this, str) else called.sql_name()
    if any(isinstance(each, exp.Distinct) for each in called.expressions):
        raise unsupported("<window function>(DISTINCT ..)")
    lowering.over = clause(" over ({})", window_specification(lowering, node))
    value = lowering.expression(called)
    if lowering.take_over_clause():
        raise unsupported(f"{name.lower()} as window function")
    return value.like(clause("({})", value))


@dataclass(slots=True, frozen=True)
class _Window:
    partition: Sequence[exp.Expression] = ()
    order: exp.Expression | None = None
    frame: exp.Expression | None = None


def window_specification(lowering: Lowering, node: exp.Expression) -> Node:
    """Translate a window definition into the SQL between the parentheses of OVER.

    Raises:
        SqlError: If it refers to an unknown window (3579), has a circular reference (3580), overrides an
            inherited clause (3581-3583), or uses an integer as a key (3592).
    """
    window = _resolve_window(node, lowering.scopes[-1].block.windows if lowering.scopes else {}, ())
    parts: list[Operand] = []
    ordered = [] if window.order is None else window.order.expressions
    keys = (*window.partition, *(each.this for each in ordered))
    if any(isinstance(each, exp.Literal) and each.is_int for each in keys):
        # Unlike GROUP BY, a window cannot refer to select list items by position.
        raise mysql_error(ErrorCode.WINDOW_ILLEGAL_ORDER_BY, window_name(node))
    if window.partition:
        parted = [group_key(lowering.expression(each)) for each in window.partition]
        parts.append(clause("partition by {}", comma_list(parted)))
    if ordered:
        parts.append(clause("order by {}", comma_list([order_key(lowering, each) for each in ordered])))
    if window.frame is not None:
        values = [lowering.expression(each.this) for each in ordered]
        parts.append(frame_text(lowering, window_name(node), window.frame, values))
    return join_operands(" ", parts)


def _resolve_window(
    node: exp.Expression, defined: Mapping[str, exp.Expression], visited: tuple[str, ...]
) -> _Window:
    own = _Window(node.args.get("partition_by") or (), node.args.get("order"), node.args.get("spec"))
    alias = node.args.get("alias")
    if alias is None:
        return own
    base = defined.get(alias.name.lower())
    if base is None:
        raise mysql_error(ErrorCode.WINDOW_NO_SUCH_WINDOW, alias.name)
    if alias.name.lower() in visited:
        raise mysql_error(ErrorCode.WINDOW_CIRCULARITY_IN_WINDOW_GRAPH)
    inherited = _resolve_window(base, defined, (*visited, alias.name.lower()))
    if own == _Window():
        return inherited
    name = window_name(node)
    if own.partition:
        raise mysql_error(ErrorCode.WINDOW_NO_CHILD_PARTITIONING)
    if inherited.frame is not None:
        raise mysql_error(ErrorCode.WINDOW_NO_INHERIT_FRAME, base.name)
    if own.order is not None and inherited.order is not None:
        raise mysql_error(ErrorCode.WINDOW_NO_REDEFINE_ORDER_BY, name, base.name)
    return _Window(inherited.partition, own.order or inherited.order, own.frame)


# Window frames. MySQL manual: Window Function Frame Specification.

_DATES: Final = TIMESTAMP_KINDS | {Kind.DATE}
_PLACES: Final = {"PRECEDING": 0, "CURRENT ROW": 1, "FOLLOWING": 2}


def frame_text(lowering: Lowering, name: str, frame: exp.Expression, keys: Sequence[Typed]) -> Node:
    """Translate the ROWS or RANGE frame of the window ``name``, whose ORDER BY values are ``keys``.

    Raises:
        SqlError: If the bounds are invalid (3584-3586), or do not suit the frame's unit or sort keys
            (3587-3589, 3596).
    """
    kind = str(frame.args["kind"])
    bounds = [(frame.args.get(end), frame.args.get(f"{end}_side", "CURRENT ROW")) for end in ("start", "end")]
    _check_bounds(name, kind, bounds, {key.kind for key in keys} if len(keys) == 1 else {Kind.NULL})
    if any(isinstance(bound, exp.Interval) for bound, _ in bounds) and keys[0].kind is Kind.TIME:
        raise unsupported("an INTERVAL window frame over a TIME value")
    start, end = (_bound(lowering, name, kind, *bound) for bound in bounds)
    return clause("{} between {} and {}", kind, start, end)


def _check_bounds(name: str, kind: str, bounds: Sequence[tuple[object, str]], keys: set[Kind]) -> None:
    """Raise MySQL's error if the bounds of a window frame are invalid.

    ``keys`` holds the kind of the only ORDER BY key, or NULL if there is not exactly one key.
    """
    (start, start_side), (end, end_side) = bounds
    offsets = [isinstance(each, exp.Interval) for each in (start, end) if isinstance(each, exp.Expression)]
    in_range = kind == "RANGE" and bool(offsets)
    problems = {
        ErrorCode.WINDOW_FRAME_START_ILLEGAL: start == "UNBOUNDED" and start_side == "FOLLOWING",
        ErrorCode.WINDOW_FRAME_END_ILLEGAL: end == "UNBOUNDED" and end_side == "PRECEDING",
        ErrorCode.WINDOW_FRAME_ILLEGAL: _PLACES[start_side] > _PLACES[end_side],
        ErrorCode.WINDOW_RANGE_FRAME_ORDER_TYPE: in_range and not keys <= NUMBERS | _DATES | {Kind.TIME},
        ErrorCode.WINDOW_RANGE_FRAME_NUMERIC_TYPE: in_range and keys <= NUMBERS and any(offsets),
        ErrorCode.WINDOW_RANGE_FRAME_TEMPORAL_TYPE: in_range and not keys <= NUMBERS and not all(offsets),
        ErrorCode.WINDOW_ROWS_INTERVAL_USE: kind == "ROWS" and any(offsets),
    }
    for code, is_wrong in problems.items():
        if is_wrong:
            raise mysql_error(code, name)


def _bound(lowering: Lowering, name: str, kind: str, value: object, side: str) -> Operand:
    if not isinstance(value, exp.Expression):
        return "CURRENT ROW" if side == "CURRENT ROW" else f"UNBOUNDED {side}"
    if isinstance(value, exp.Interval):
        amount = value.this
        if isinstance(amount, exp.Neg) or str(amount.this).lstrip().startswith("-"):
            raise mysql_error(ErrorCode.WINDOW_FRAME_ILLEGAL, name)
        return clause("{} {}", interval(lowering, amount, value.args["unit"].name), side)
    text = str(value.this) if isinstance(value, exp.Literal) and not value.is_string else ""
    whole = text.isdecimal()
    if not whole and (kind == "ROWS" or not text):
        raise mysql_error(ErrorCode.WINDOW_FRAME_ILLEGAL, name)
    return f"{text} {side}"
