"""Finds comparisons that no row can satisfy because of their constant, so that the query can warn of them."""

from __future__ import annotations

from collections.abc import Iterator

from sqlglot import exp

from z4sql.sql.binder.bind import get_column
from z4sql.sql.catalog.z4_tables import ENUMERATIONS
from z4sql.sql.parser.nodes import strip_parentheses
from z4sql.sql.values.warnings import truncate_for_message


def find_mistakes(query: exp.Expression) -> Iterator[str]:
    """Yield a warning for each string that a bound query compares with a column that cannot have it."""
    for node in query.find_all(exp.EQ, exp.NEQ, exp.NullSafeEQ, exp.In, exp.JSONArrayContains):
        others = node.expressions if isinstance(node, exp.In) else [node.expression]
        operands = [strip_parentheses(one) for one in (node.this, *others)]
        is_search = isinstance(node, exp.JSONArrayContains)
        texts = [one.name for one in operands if one.is_string]
        for table, column in (found for one in operands if texts for found in _trace_column(one)):
            values = ENUMERATIONS.get((table, column))
            for text in texts:
                shown = repr(truncate_for_message(text))
                if values and text.lower().rstrip(" ") not in values:
                    yield f"Unknown value {shown} for column '{column}'. Valid values: {', '.join(values)}"
                elif column == "keywords" and is_search and text != text.lower():
                    yield f"The column 'keywords' has only lowercase values. Use LOWER({shown})"


def _trace_column(node: exp.Expression) -> Iterator[tuple[str, str]]:
    """Yield the table and the name of the column that ``node`` is, also through a derived table."""
    column = get_column(node)
    while column is not None and len(column.table.result_blocks) == 1:
        column = get_column(column.table.result_blocks[0].items[column.table.columns.index(column.name)])
    if column is not None and column.table.definition is not None:
        yield column.table.definition.name, column.name
