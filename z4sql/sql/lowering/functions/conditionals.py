"""IF, CASE, COALESCE and their kin. MySQL manual: Flow Control Functions."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from sqlglot import exp

from z4sql.sql.binder.expression_types import BOOL, DATE, INSTANTS, TEXT, Types, datetime, unify
from z4sql.sql.lowering.expressions import Lowering, lowers
from z4sql.sql.lowering.functions.operators import FIRST_MOMENT, compare, compare_scalars, is_null, order_text
from z4sql.sql.lowering.functions.registry import Arguments, declare, function
from z4sql.sql.lowering.tree import Node, call, clause, joined, sql
from z4sql.sql.lowering.typed import Typed, alike, as_text, convert, instant, number, once, truth
from z4sql.sql.values.types import Kind, SqlType

_DATED = INSTANTS | {Kind.DATE}


def _type_of_choice(types: Types, nodes: Arguments) -> SqlType:
    """Of values of which one is chosen; among dates, a time is one of today."""
    found = types.each(nodes)
    kinds = {type_.kind for type_ in found} - {Kind.NULL}
    if kinds & _DATED and kinds <= _DATED | {Kind.TIME}:
        found = [datetime(type_.scale) if type_.kind is Kind.TIME else type_ for type_ in found]
    return unify(found)


def _operands(lowering: Lowering, nodes: Arguments) -> list[Typed]:
    """Values of which one is chosen, or by which a choice is made."""
    values = [lowering.expression(node) for node in nodes]
    if lowering.gives.kind not in INSTANTS:
        return values
    return [instant(one, lowering.day_of(one)) if one.kind is Kind.TIME else one for one in values]


def _chosen(lowering: Lowering, values: Sequence[Typed], built: Callable[[Sequence[Node]], Node]) -> Typed:
    """What ``built`` makes of ``values``, once they are of one type."""
    type_ = lowering.gives
    scales = {value.type.scale for value in values if value.kind is not Kind.NULL}
    # As a text, each decimal keeps its own digits.
    is_mixed = type_.kind is Kind.DECIMAL and len(scales) > 1
    text = built([as_text(value).node for value in values]) if is_mixed else None
    return Typed(built([convert(value, type_) for value in values]), type_, text=text)


@function("IF", lambda types, arguments: _type_of_choice(types, arguments[1:]))
def _if(lowering: Lowering, arguments: Arguments) -> Typed:
    condition, values = lowering.expression(arguments[0]), _operands(lowering, arguments[1:])
    return _chosen(lowering, values, lambda results: _cases([_chooses(condition)], results))


def _chooses(value: Typed) -> Node:
    """As a condition of IF and CASE, which take the number of a JSON value, of whatever type it is."""
    return sql("({}<>0)", number(value)) if value.kind is Kind.JSON else truth(value)


def _results(node: exp.Expression) -> list[exp.Expression]:
    return [*(branch.args["true"] for branch in node.args["ifs"]), node.args.get("default") or exp.Null()]


@lowers(exp.Case, reads="this ifs default", gives=lambda types, node: _type_of_choice(types, _results(node)))
def _case(lowering: Lowering, node: exp.Expression) -> Typed:
    tested = [lowering.expression(branch.this) for branch in node.args["ifs"]]
    values = _operands(lowering, _results(node))
    if node.this is None:
        conditions = [_chooses(value) for value in tested]
        return _chosen(lowering, values, lambda results: _cases(conditions, results))
    base, *others = alike([lowering.expression(node.this), *tested])

    def compared(value: Typed, results: Sequence[Node]) -> Node:
        return _cases([compare_scalars(lowering, "=", value, other) for other in others], results)

    return _chosen(lowering, values, lambda results: once([base], lambda parts: compared(parts[0], results)))


def _cases(conditions: Sequence[Node], results: Sequence[Node]) -> Node:
    """The result of the first condition that holds; the last result has none."""
    branches = [clause("when {} then {}", *each) for each in zip(conditions, results, strict=False)]
    return clause("(case {} else {} end)", joined(" ", branches), results[-1])


@function("ISNULL", BOOL)
def _is_null(lowering: Lowering, arguments: Arguments) -> Node:
    return is_null(lowering.expression(arguments[0]))


@function("IFNULL", _type_of_choice)
@function("COALESCE", _type_of_choice)
def _coalesce(lowering: Lowering, arguments: Arguments) -> Node:
    return call("coalesce", *(convert(value, lowering.gives) for value in _operands(lowering, arguments)))


@function("NULLIF", lambda types, arguments: types.of(arguments[0]))
def _nullif(lowering: Lowering, arguments: Arguments) -> Node:
    value, other = map(lowering.expression, arguments)
    return sql("(case when {} then null else {} end)", compare(lowering, "=", value, other), value)


def _extreme(lowering: Lowering, arguments: Arguments, word: str) -> Node:
    """GREATEST and LEAST: NULL when any is; the engine's own skip NULLs.

    MySQL manual: Comparison Functions: with a text among them all compare as texts, with a date as dates.
    """
    values, type_ = _operands(lowering, arguments), lowering.gives
    if type_.kind is Kind.STRING and any(value.kind in _DATED for value in values):
        values = _dated(lowering, values)
    converted = [Typed(convert(value, type_), type_) for value in values]
    if type_.kind is not Kind.STRING:
        return _unless_missing(converted, lambda parts: call(word, *parts))

    def found(parts: Sequence[Typed]) -> Node:
        # Of texts that count as equal, the least is the first and the greatest the last.
        keyed = [sql("row({}, {}, {})", order_text(part), at, part) for at, part in enumerate(parts)]
        return sql("{}[3]", call(word, *keyed))

    return _unless_missing(converted, found)


def _unless_missing(values: Sequence[Typed], found: Callable[[Sequence[Typed]], Node]) -> Node:
    """NULL where one of ``values`` is."""

    def whole(parts: Sequence[Typed]) -> Node:
        missing = joined(" or ", [sql("{} is null", part) for part in parts])
        return sql("(case when {} then null else {} end)", missing, found(parts))

    return once(values, whole)


def _dated(lowering: Lowering, values: list[Typed]) -> list[Typed]:
    """Dates as texts, and all else as the texts of dates; what is none counts as the first of all."""
    moments = [instant(value, lowering.day_of(value)) for value in values]
    whole_days = all(value.kind is Kind.DATE for value in values if value.kind in _DATED)
    type_ = DATE if whole_days else datetime(max(moment.type.scale for moment in moments))
    texts = []
    for value, moment in zip(values, moments, strict=True):
        node = moment.node if value.kind in _DATED else sql("coalesce({}, {})", moment, FIRST_MOMENT)
        text = as_text(Typed(sql("{}::date", node) if whole_days else node, type_))
        texts.append(Typed(sql("(case when {} is not null then {} end)", value, text), TEXT))
    return texts


declare("GREATEST", _type_of_choice, lower=partial(_extreme, word="greatest"))
declare("LEAST", _type_of_choice, lower=partial(_extreme, word="least"))
