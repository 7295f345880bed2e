"""Translates IF, CASE, COALESCE, GREATEST and similar. MySQL manual: Flow Control Functions."""

from collections.abc import Callable, Sequence
from functools import partial

from sqlglot import exp

from z4sql.mysql.binder.expression_types import BOOL, DATE, TEXT, TIMESTAMP_KINDS, Types, datetime, unify
from z4sql.mysql.lowering.expressions import Lowering, lowers
from z4sql.mysql.lowering.functions.operators import (
    MIN_DATETIME,
    compare,
    compare_scalars,
    is_null,
    order_text,
)
from z4sql.mysql.lowering.functions.registry import Arguments, declare, function
from z4sql.mysql.lowering.tree import Node, call, clause, join_operands, sql
from z4sql.mysql.lowering.typed import (
    Typed,
    as_text,
    convert,
    evaluate_once,
    number,
    to_condition,
    unify_collations,
)
from z4sql.mysql.values.types import Kind, SqlType

_DATED = TIMESTAMP_KINDS | {Kind.DATE}


def _type_of_choice(types: Types, nodes: Arguments) -> SqlType:
    """Return the result type of a conditional expression whose branches return the values ``nodes``.

    If the branches mix TIME with dates, TIME is treated as DATETIME.
    """
    branch_types = types.each(nodes)

    kinds = {type_.kind for type_ in branch_types} - {Kind.NULL}
    if kinds & _DATED and kinds <= _DATED | {Kind.TIME}:
        branch_types = [datetime(type_.scale) if type_.kind is Kind.TIME else type_ for type_ in branch_types]

    return unify(branch_types)


def _lower_results(lowering: Lowering, nodes: Arguments) -> list[Typed]:
    """Translate the possible results ``nodes`` of a conditional expression such as IF or COALESCE.

    If the expression's type is a datetime, each TIME value is combined with the current date.
    """
    values = [lowering.expression(node) for node in nodes]
    if lowering.result_type.kind not in TIMESTAMP_KINDS:
        return values
    return [lowering.to_datetime(value) if value.kind is Kind.TIME else value for value in values]


def _combine_results(
    lowering: Lowering, values: Sequence[Typed], choose: Callable[[Sequence[Node]], Node]
) -> Typed:
    """Convert ``values`` to the result type, and combine them into one expression with ``choose``."""
    type_ = lowering.result_type

    # When converted to a string, each decimal keeps its own scale: CONCAT(IF(1, 1.5, 2.25)) is '1.5'.
    # That needs a second expression, which chooses among the strings.
    text = None
    scales = {value.type.scale for value in values if value.kind is not Kind.NULL}
    if type_.kind is Kind.DECIMAL and len(scales) > 1:
        text = choose([as_text(value).node for value in values])

    chosen = choose([convert(value, type_) for value in values])
    return Typed(chosen, type_, text=text)


@function("IF", lambda types, arguments: _type_of_choice(types, arguments[1:]))
def _if(lowering: Lowering, arguments: Arguments) -> Typed:
    tested = lowering.expression(arguments[0])
    values = _lower_results(lowering, arguments[1:])
    return _combine_results(lowering, values, lambda results: _build_case([_to_condition(tested)], results))


def _to_condition(value: Typed) -> Node:
    """Convert ``value`` to a boolean for use as the condition of IF or CASE.

    A JSON value is converted to a number and compared with zero, as MySQL does in these two constructs. Other
    values follow the usual rules of `to_condition`.
    """
    return sql("({}<>0)", number(value)) if value.kind is Kind.JSON else to_condition(value)


def _list_case_results(node: exp.Expression) -> list[exp.Expression]:
    """Return the result of each THEN of a CASE, followed by that of its ELSE, which is NULL by default."""
    results = [branch.args["true"] for branch in node.args["ifs"]]
    default = node.args.get("default") or exp.Null()
    return [*results, default]


def _type_of_case(types: Types, node: exp.Expression) -> SqlType:
    return _type_of_choice(types, _list_case_results(node))


@lowers(exp.Case, reads="this ifs default", result_type=_type_of_case)
def _case(lowering: Lowering, node: exp.Expression) -> Typed:
    """Translate ``CASE WHEN condition THEN ... END`` or ``CASE subject WHEN candidate THEN ... END``."""
    when_values = [lowering.expression(branch.this) for branch in node.args["ifs"]]
    values = _lower_results(lowering, _list_case_results(node))

    if node.this is None:
        conditions = [_to_condition(value) for value in when_values]
        return _combine_results(lowering, values, partial(_build_case, conditions))

    subject, *candidates = unify_collations([lowering.expression(node.this), *when_values])

    def choose(results: Sequence[Node]) -> Node:
        matches = [compare_scalars(lowering, "=", subject, candidate) for candidate in candidates]
        # Every branch repeats the subject.
        return evaluate_once([subject], lambda _: _build_case(matches, results))

    return _combine_results(lowering, values, choose)


def _build_case(conditions: Sequence[Node], results: Sequence[Node]) -> Node:
    """Build a CASE expression. ``results`` has one more item than ``conditions``, for the ELSE branch."""
    *then_results, else_result = results
    branches = [
        clause("when {} then {}", condition, result)
        for condition, result in zip(conditions, then_results, strict=True)
    ]
    return clause("(case {} else {} end)", join_operands(" ", branches), else_result)


@function("ISNULL", BOOL)
def _is_null(lowering: Lowering, arguments: Arguments) -> Node:
    return is_null(lowering.expression(arguments[0]))


@function("IFNULL", _type_of_choice)
@function("COALESCE", _type_of_choice)
def _coalesce(lowering: Lowering, arguments: Arguments) -> Node:
    values = _lower_results(lowering, arguments)
    converted = [convert(value, lowering.result_type) for value in values]
    return call("coalesce", *converted)


@function("NULLIF", lambda types, arguments: types.of(arguments[0]))
def _nullif(lowering: Lowering, arguments: Arguments) -> Node:
    value, other = map(lowering.expression, arguments)
    is_equal = compare(lowering, "=", value, other)
    return sql("(case when {} then null else {} end)", is_equal, value)


def _extreme(lowering: Lowering, arguments: Arguments, engine_function: str) -> Node | Typed:
    """Translate GREATEST or LEAST, which return NULL if any argument is NULL. DuckDB's versions skip NULL.

    If any argument is a date, all are compared as dates. Otherwise, if any is a string, all are compared as
    strings. MySQL manual: Comparison Functions.
    """
    values = _lower_results(lowering, arguments)
    type_ = lowering.result_type

    is_date_string = type_.kind is Kind.STRING and any(value.kind in _DATED for value in values)
    if is_date_string:
        values = _format_as_dates(lowering, values)

    converted = [Typed(convert(value, type_), type_) for value in values]
    if type_.kind is not Kind.STRING:
        return _null_if_any_null(converted, call(engine_function, *converted))

    # Compare rows of (sort key, position, string), and take the string from the row that wins. Among strings
    # that are equal under the collation, LEAST thus returns the first and GREATEST the last.
    rows = [sql("row({}, {}, {})", order_text(text), index, text) for index, text in enumerate(converted)]
    winner = sql("{}[3]", call(engine_function, *rows))
    result = _null_if_any_null(converted, winner)
    if not is_date_string:
        return Typed(result, type_)

    # In arithmetic, a date is the number YYYYMMDD rather than the numeric prefix of its string.
    return Typed(result, type_, exact=sql("translate({}, '-: ', '')::double", result))


def _null_if_any_null(values: Sequence[Typed], result: Node) -> Node:
    """Wrap ``result``, an expression over ``values``, so that it is NULL if any of them is NULL."""
    any_null = join_operands(" or ", [sql("{} is null", value) for value in values])
    checked = sql("(case when {} then null else {} end)", any_null, result)
    return evaluate_once(values, lambda _: checked)


def _format_as_dates(lowering: Lowering, values: list[Typed]) -> list[Typed]:
    """Convert ``values`` to date strings of the same format, so that they can be compared as strings.

    An invalid date is replaced by the earliest supported date.
    """
    moments = [lowering.to_datetime(value) for value in values]

    # The format includes the time of day only if one of the values is a DATETIME or TIMESTAMP.
    has_time = any(value.kind in TIMESTAMP_KINDS for value in values)
    type_ = datetime(max(moment.type.scale for moment in moments)) if has_time else DATE

    texts = []
    for value, moment in zip(values, moments, strict=True):
        node = moment.node
        if value.kind not in _DATED:
            node = sql("coalesce({}, {})", node, MIN_DATETIME)
        if not has_time:
            node = sql("{}::date", node)

        # A NULL must stay NULL, although `coalesce` has replaced it like an invalid date.
        text = as_text(Typed(node, type_))
        texts.append(Typed(sql("(case when {} is not null then {} end)", value, text), TEXT))
    return texts


declare("GREATEST", _type_of_choice, lower=partial(_extreme, engine_function="greatest"))
declare("LEAST", _type_of_choice, lower=partial(_extreme, engine_function="least"))
