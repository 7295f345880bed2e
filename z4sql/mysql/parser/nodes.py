"""Helpers for inspecting and building syntax tree nodes, and the keys used in their ``meta``."""

from collections.abc import Sequence
from functools import reduce
from typing import Final, cast

from sqlglot import exp

HEADERS: Final = "headers"
"""Key in a SELECT's ``meta`` for the result column names of unnamed expressions, as typed in the query."""
SOURCE_SPAN: Final = "place"
"""Key in a node's ``meta`` for a (start, end) range of character offsets in the statement text.

The range covers the WHERE condition of a SELECT, the ON condition of a join, or a table with its alias and
index hints. For a SELECT without WHERE, it is the empty range at which the clause would be inserted. For
``TABLE name``, it covers both words. For JSON_EXTRACT and ``->``, it covers the whole expression.
"""
LITERAL_START: Final = "literal_start"
"""The ``meta`` key for the offset in the statement text of the one token from which a literal was parsed."""
MAX_CACHED_CHARACTERS: Final = 8 << 10
"""The length of the longest statement that is cached. Later literals have no `LITERAL_START`."""
HAS_PLUS_SIGN: Final = "plus"
"""The ``meta`` key that marks the operand of a unary plus sign, which has no node."""
IMPLIED: Final = "implied"
"""The ``meta`` key that marks a WHERE condition as TRUE for every row in the scanned key ranges.

The engine does not need to evaluate such a condition.
"""


COMPARISONS: Final[dict[type[exp.Expression], str]] = {
    exp.EQ: "=",
    exp.NEQ: "<>",
    exp.LT: "<",
    exp.LTE: "<=",
    exp.GT: ">",
    exp.GTE: ">=",
    exp.NullSafeEQ: "<=>",
}


def column_header(query: exp.Select, at: int) -> str:
    """Return the result column name of the select list item at index ``at``, without leading spaces."""
    column = query.expressions[at]
    if isinstance(column, exp.Alias):
        return column.alias.lstrip(" ")

    bare = column.unnest()
    if isinstance(bare, exp.Column):
        return bare.name
    if function_name(bare) == "NAME_CONST" and bare.expressions:
        # NAME_CONST('name', value) names its own column.
        return str(bare.expressions[0].name)

    # The parser's headers apply only if the select list still has the same length.
    headers = query.meta.get(HEADERS, ())
    header: str = headers[at] if len(headers) == len(query.expressions) else ""
    return header or column.sql("mysql")


def strip_parentheses(node: exp.Expression) -> exp.Expression:
    """Return ``node`` without any enclosing parentheses."""
    while isinstance(node, exp.Paren):
        node = node.this
    return node


def conjuncts(node: exp.Expression, kind: type[exp.Connector] = exp.And) -> list[exp.Expression]:
    """Flatten nested AND nodes, or OR nodes if ``kind`` is ``exp.Or``, into a list of operands."""
    node = strip_parentheses(node)
    if isinstance(node, kind):
        return conjuncts(node.this, kind) + conjuncts(node.expression, kind)
    return [node]


def without_implied(node: exp.Expression) -> exp.Expression | None:
    """Return the condition ``node`` without the AND operands that every scanned row is known to satisfy.

    Such operands are marked with `IMPLIED`. Return None if no operand remains.
    """
    parts = conjuncts(node)
    remaining = [part for part in parts if not part.meta.get(IMPLIED)]
    if len(remaining) == len(parts):
        return node
    return join_with_and(remaining) if remaining else None


def join_with_and(conditions: Sequence[exp.Expression]) -> exp.Expression:
    """Combine one or more conditions with AND."""
    return reduce(lambda left, right: exp.And(this=left, expression=exp.Paren(this=right)), conditions)


def function_name(node: object) -> str:
    """Return the uppercase name of the function that ``node`` calls, or "" if it is not a generic call."""
    return node.name.upper() if isinstance(node, (exp.Anonymous, exp.AnonymousAggFunc)) else ""


def build_call(name: str, *arguments: exp.Expression) -> exp.Expression:
    """Build a call of the function ``name`` from copies of ``arguments``."""
    return exp.Anonymous(this=name, expressions=[each.copy() for each in arguments])


def row(node: exp.Expression) -> list[exp.Expression] | None:
    """Return the elements of a row constructor, ``(a, b)`` or ``ROW(a, b)``, or None for other nodes."""
    if isinstance(node, exp.Tuple) or function_name(node) == "ROW":
        return list(node.expressions)
    return None


def aggregates(query: exp.Select, *, ordered: bool = True) -> bool:
    """Return whether ``query`` has GROUP BY or calls an aggregate function outside its subqueries.

    Args:
        query: The SELECT to inspect.
        ordered: Whether an aggregate in ORDER BY counts.
    """
    if query.args.get("group") is not None:
        return True

    parts = [*query.expressions, query.args.get("having")]
    if ordered:
        parts.append(query.args.get("order"))
    return any(has_aggregate(part) for part in parts if part is not None)


def list_children(node: exp.Expression) -> list[exp.Expression]:
    """Return the children of ``node``. sqlglot declares a wider type than the parser produces."""
    return cast("list[exp.Expression]", list(node.iter_expressions()))


def has_aggregate(node: exp.Expression) -> bool:
    """Return whether ``node`` contains an aggregate call, excluding subqueries and window functions."""
    if isinstance(node, exp.Query):
        return False
    if isinstance(node, exp.AggFunc):
        return True

    children: list[exp.Expression] = []
    for child in list_children(node):
        if isinstance(node, exp.Window) and child is node.this:
            # In `SUM(a) OVER w`, SUM is not an aggregate, but its arguments and its window may contain one.
            children += list_children(child)
        else:
            children.append(child)
    return any(has_aggregate(child) for child in children)


def is_within(node: exp.Expression | None, top: exp.Expression) -> bool:
    """Return whether ``node`` is ``top`` or one of its descendants."""
    while node is not None and node is not top:
        node = node.parent if isinstance(node.parent, exp.Expression) else None
    return node is top


def is_closed(node: exp.Expression) -> bool:
    """Return whether an expression is independent of any row and has no side effects.

    Such an expression contains no column, subquery, aggregate, window function, assignment or placeholder.
    """
    return node.find(*_OPEN) is None


_OPEN: Final = (exp.Column, exp.Query, exp.Star, exp.AggFunc, exp.Window, exp.PropertyEQ, exp.Placeholder)
