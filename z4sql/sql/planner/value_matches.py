"""Recognizes the conditions on the column ``value`` of the table ``search``.

A task has many values, but only one row. A *match* is a condition that is true if any of the task's values
equals a constant or fits a pattern, ignoring case. Outside a match, the column is the first matching value.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from sqlglot import exp

from z4sql.mysql.binder.bind import TableReference, get_column, list_item
from z4sql.mysql.binder.origins import conditions
from z4sql.mysql.parser.nodes import is_closed, strip_parentheses
from z4sql.sql.catalog.views import SEARCH, VALUE


class ValueMatch(NamedTuple):
    """A comparison of ``value`` with one LIKE pattern, or with alternative constants."""

    table: TableReference
    constants: Sequence[exp.Expression]
    is_pattern: bool


def parse_match(node: exp.Expr) -> ValueMatch | None:
    """Return the match that ``node`` is, or None if it is any other expression."""
    if isinstance(node, (exp.EQ, exp.NullSafeEQ)):
        left, right = node.this, node.expression
        return _build_match(left, [right]) or _build_match(right, [left])
    if isinstance(node, exp.In):
        return _build_match(node.this, node.expressions)
    if isinstance(node, exp.Like) and not node.args.get("negate") and not node.args.get("escape"):
        return _build_match(node.this, [node.expression], is_pattern=True)
    return None


def find_matches(table: TableReference) -> list[ValueMatch]:
    """Return the matches on ``table`` that occur in its conditions."""
    found = (parse_match(node) for condition in conditions(table) for node in condition.walk())
    return [match for match in found if match is not None and match.table is table]


def has_other_condition(table: TableReference) -> bool:
    """Return whether a WHERE or ON clause uses the column ``value`` of ``table`` outside a match."""
    return any(
        _find_table(node) is table
        and not isinstance(node.find_ancestor(exp.Where, exp.Join, exp.Select), exp.Select)
        for node in table.block.select.walk(prune=lambda node: parse_match(node) is not None)
    )


def _build_match(
    column: exp.Expression, operands: Sequence[exp.Expression], *, is_pattern: bool = False
) -> ValueMatch | None:
    table = _find_table(strip_parentheses(column))
    if table is None or not operands or not all(map(_is_plain_constant, operands)):
        return None
    return ValueMatch(table, [_spell_literal(strip_parentheses(one)) for one in operands], is_pattern)


def _find_table(node: exp.Expr) -> TableReference | None:
    """Return the reference to ``search`` if ``node`` is its column ``value``."""
    column = get_column(node) if isinstance(node, exp.Column) and list_item(node) is None else None
    return column.table if column and column.table.view is SEARCH and column.name == VALUE else None


def _is_plain_constant(node: exp.Expression) -> bool:
    """Return whether ``node`` is a constant without a collation, which a match would have to ignore."""
    return is_closed(node) and node.find(exp.Collate) is None


def _spell_literal(node: exp.Expression) -> exp.Expression:
    """Replace a number or a Boolean with the string that the column ``keywords`` has for it."""
    if isinstance(node, exp.Boolean):
        return exp.Literal.string(str(node.this).lower())
    if not node.is_number:
        return node
    if "e" in node.sql().lower():
        # Some drivers send every number as a double, including an integer.
        return exp.Literal.string(repr(float(node.to_py())).removesuffix(".0"))
    return exp.Literal.string(str(node.to_py()) if node.is_int else node.sql())
