"""Translates IF, CASE, COALESCE, GREATEST and similar. MySQL manual: Flow Control Functions."""

from __future__ import annotations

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
    found = types.each(nodes)
    kinds = {type_.kind for type_ in found} - {Kind.NULL}
    if kinds & _DATED and kinds <= _DATED | {Kind.TIME}:
        found = [datetime(type_.scale) if type_.kind is Kind.TIME else type_ for type_ in found]
    return unify(found)


def _operands(lowering: Lowering, nodes: Arguments) -> list[Typed]:
    """Translate the possible results ``nodes`` of a conditional expression such as IF or COALESCE.

    If the expression's type is a datetime, each TIME value is combined with the current date.
    """
    values = [lowering.expression(node) for node in nodes]
    if lowering.result_type.kind not in TIMESTAMP_KINDS:
        return values
    return [lowering.to_datetime(one) if one.kind is Kind.TIME else one for one in values]


def _combine_results(
    lowering: Lowering, values: Sequence[Typed], built: Callable[[Sequence[Node]], Node]
) -> Typed:
    """Convert ``values`` to the result type, and combine them into one expression with ``built``."""
    type_ = lowering.result_type
    scales = {value.type.scale for value in values if value.kind is not Kind.NULL}
    # When displayed as a string, each decimal keeps its own scale.
    is_mixed = type_.kind is Kind.DECIMAL and len(scales) > 1
    text = built([as_text(value).node for value in values]) if is_mixed else None
    return Typed(built([convert(value, type_) for value in values]), type_, text=text)


@function("IF", lambda types, arguments: _type_of_choice(types, arguments[1:]))
def _if(lowering: Lowering, arguments: Arguments) -> Typed:
    condition, values = lowering.expression(arguments[0]), _operands(lowering, arguments[1:])
    return _combine_results(lowering, values, lambda results: _cases([_to_condition(condition)], results))


def _to_condition(value: Typed) -> Node:
    """Convert ``value`` to a boolean for use as the condition of IF or CASE.

    A JSON value is converted to a number and compared with zero, as MySQL does in these two constructs. Other
    values follow the usual rules of `to_condition`.
    """
    return sql("({}<>0)", number(value)) if value.kind is Kind.JSON else to_condition(value)


def _results(node: exp.Expression) -> list[exp.Expression]:
    return [*(branch.args["true"] for branch in node.args["ifs"]), node.args.get("default") or exp.Null()]


@lowers(
    exp.Case, reads="this ifs default", result_type=lambda types, node: _type_of_choice(types, _results(node))
)
def _case(lowering: Lowering, node: exp.Expression) -> Typed:
    tested = [lowering.expression(branch.this) for branch in node.args["ifs"]]
    values = _operands(lowering, _results(node))
    if node.this is None:
        conditions = [_to_condition(value) for value in tested]
        return _combine_results(lowering, values, lambda results: _cases(conditions, results))
    base, *others = unify_collations([lowering.expression(node.this), *tested])

    def compared(value: Typed, results: Sequence[Node]) -> Node:
        return _cases([compare_scalars(lowering, "=", value, other) for other in others], results)

    return _combine_results(
        lowering, values, lambda results: evaluate_once([base], lambda parts: compared(parts[0], results))
    )


def _cases(conditions: Sequence[Node], results: Sequence[Node]) -> Node:
    """Build a CASE expression. ``results`` has one more item than ``conditions``, for the ELSE branch."""
    branches = [clause("when {} then {}", *each) for each in zip(conditions, results, strict=False)]
    return clause("(case {} else {} end)", join_operands(" ", branches), results[-1])


@function("ISNULL", BOOL)
def _is_null(lowering: Lowering, arguments: Arguments) -> Node:
    return is_null(lowering.expression(arguments[0]))


@function("IFNULL", _type_of_choice)
@function("COALESCE", _type_of_choice)
def _coalesce(lowering: Lowering, arguments: Arguments) -> Node:
    return call(
        "coalesce", *(convert(value, lowering.result_type) for value in _operands(lowering, arguments))
    )


@function("NULLIF", lambda types, arguments: types.of(arguments[0]))
def _nullif(lowering: Lowering, arguments: Arguments) -> Node:
    value, other = map(lowering.expression, arguments)
    return sql("(case when {} then null else {} end)", compare(lowering, "=", value, other), value)


def _extreme(lowering: Lowering, arguments: Arguments, word: str) -> Node | Typed:
    """Translate GREATEST or LEAST, which return NULL if any argument is NULL. DuckDB's versions skip NULL.

    If any argument is a date, all are compared as dates. Otherwise, if any is a string, all are compared as
    strings. MySQL manual: Comparison Functions.
    """
    values, type_ = _operands(lowering, arguments), lowering.result_type
    is_date = type_.kind is Kind.STRING and any(value.kind in _DATED for value in values)
    if is_date:
        values = _format_as_dates(lowering, values)
    converted = [Typed(convert(value, type_), type_) for value in values]
    if type_.kind is not Kind.STRING:
        return _null_if_any_null(converted, lambda parts: call(word, *parts))

    def found(parts: Sequence[Typed]) -> Node:
        # Among strings that are equal under the collation, LEAST returns the first and GREATEST the last.
        keyed = [sql("row({}, {}, {})", order_text(part), at, part) for at, part in enumerate(parts)]
        return sql("{}[3]", call(word, *keyed))

    text = _null_if_any_null(converted, found)
    # In arithmetic, a date is the number YYYYMMDD rather than the numeric prefix of its string.
    return Typed(text, type_, sql("translate({}, '-: ', '')::double", text) if is_date else None)


def _null_if_any_null(values: Sequence[Typed], found: Callable[[Sequence[Typed]], Node]) -> Node:
    """Return the SQL expression that ``found(values)`` builds, with an added check for NULL.

    The expression evaluates to NULL if any of ``values`` is NULL.
    """

    def whole(parts: Sequence[Typed]) -> Node:
        missing = join_operands(" or ", [sql("{} is null", part) for part in parts])
        return sql("(case when {} then null else {} end)", missing, found(parts))

    return evaluate_once(values, whole)


def _format_as_dates(lowering: Lowering, values: list[Typed]) -> list[Typed]:
    """Convert ``values`` to date strings of the same format, so that they can be compared as strings.

    An invalid date is replaced by the earliest supported date.
    """
    moments = [lowering.to_datetime(value) for value in values]
    whole_days = all(value.kind is Kind.DATE for value in values if value.kind in _DATED)
    type_ = DATE if whole_days else datetime(max(moment.type.scale for moment in moments))
    texts = []
    for value, moment in zip(values, moments, strict=True):
        node = moment.node if value.kind in _DATED else sql("coalesce({}, {})", moment, MIN_DATETIME)
        text = as_text(Typed(sql("{}::date", node) if whole_days else node, type_))
        texts.append(Typed(sql("(case when {} is not null then {} end)", value, text), TEXT))
    return texts


declare("GREATEST", _type_of_choice, lower=partial(_extreme, word="greatest"))
declare("LEAST", _type_of_choice, lower=partial(_extreme, word="least"))
