"""Finds comparisons with a constant that a column cannot have, so that the query can warn of them."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress

from sqlglot import exp

from z4sql.sql.binder.bind import get_column
from z4sql.sql.parser.nodes import COMPARISONS, function_name, strip_parentheses
from z4sql.sql.values.types import TableDefinition
from z4sql.sql.values.warnings import truncate_for_message


def find_mistakes(query: exp.Expression) -> Iterator[str]:
    """Yield a warning for each constant that a bound query compares with a column that cannot have it."""
    nodes = query.find_all(*COMPARISONS, exp.In, exp.Between, exp.JSONArrayContains, exp.Anonymous)
    if any(map(_mistypes_metadata, nodes)):
        yield "Metadata values are strings. To compare one with a number, extract it with metadata->>'$.KEY'"
    for node in query.find_all(exp.EQ, exp.NEQ, exp.NullSafeEQ, exp.In, exp.JSONArrayContains):
        others = node.expressions if isinstance(node, exp.In) else [node.expression]
        operands = [strip_parentheses(one) for one in (node.this, *others)]
        is_search = isinstance(node, exp.JSONArrayContains)
        texts = [one.name for one in operands if one.is_string]
        for table, column in (found for one in operands if texts for found in _trace_column(one)):
            values = table.enumerations.get(column)
            for text in texts:
                shown = repr(truncate_for_message(text))
                if values and text.lower().rstrip(" ") not in values:
                    yield f"Unknown value {shown} for column '{column}'. Valid values: {', '.join(values)}"
                elif column == "keywords" and is_search and text != text.lower():
                    yield f"The column 'keywords' has only lowercase values. Use LOWER({shown})"


def _mistypes_metadata(node: exp.Expression) -> bool:
    """Return whether ``node`` compares metadata as JSON with a number or a boolean."""
    operands = [strip_parentheses(one) for one in node.iter_expressions()]
    if not function_name(node):
        has_number = any(one.is_number or isinstance(one, exp.Boolean) for one in operands)
        return has_number and any(map(_is_metadata, operands))
    if (
        function_name(node) in ("JSON_CONTAINS", "JSON_OVERLAPS")
        and operands[1:]
        and _is_metadata(operands[0])
    ):
        if function_name(operands[1]) == "JSON_OBJECT":
            return any(one.is_number for one in operands[1].expressions[1::2])
        with suppress(ValueError, RecursionError):
            wanted = json.loads(operands[1].name)
            values = wanted.values() if isinstance(wanted, dict) else [wanted]
            return any(isinstance(one, int | float) for one in values)
    return False


def _is_metadata(node: exp.Expression) -> bool:
    """Return whether ``node`` is the column ``metadata``, or JSON that is extracted from it."""
    if function_name(node) == "JSON_EXTRACT":
        return any(_is_metadata(strip_parentheses(one)) for one in node.expressions[:1])
    return any(column == "metadata" for _, column in _trace_column(node))


def _trace_column(node: exp.Expression) -> Iterator[tuple[TableDefinition, str]]:
    """Yield the table and the name of the column that ``node`` is, also through a derived table."""
    column = get_column(node)
    while column is not None and len(column.table.result_blocks) == 1:
        column = get_column(column.table.result_blocks[0].items[column.table.columns.index(column.name)])
    if column is not None and column.table.definition is not None:
        yield column.table.definition, column.name
