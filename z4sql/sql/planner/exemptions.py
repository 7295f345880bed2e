"""Recognizes the queries that need no bounds, because they read few tasks however many are stored."""

from collections.abc import Iterable

from sqlglot import exp

from z4sql.mysql.binder.bind import BoundQuery, TableReference, list_item
from z4sql.mysql.binder.origins import table_column
from z4sql.mysql.parser.nodes import aggregates, function_name
from z4sql.sql.planner.bounds import NAMESPACE


def is_preview(bound: BoundQuery, table: TableReference) -> bool:
    """Return whether the query lists the rows of ``table`` without sorting, grouping or joining them.

    SQL tools send such queries to show a sample of a table, and may wrap the table in derived tables.
    """
    # Follow the derived tables from the table's own SELECT outward. They must account for the whole query.
    outermost = table.block
    blocks = [outermost]
    while outermost.derived is not None and outermost.is_transparent:
        outermost = outermost.derived.block
        blocks.append(outermost)
    if len(blocks) != len(bound.blocks) or outermost.select is not bound.query:
        return False

    clauses = ("group", "having", "distinct", "windows", "with_", "order")
    for block in blocks:
        if len(block.tables) != 1 or any(map(block.select.args.get, clauses)):
            return False

    return bound.query.find(exp.AggFunc, exp.Window) is None


def lists_namespaces(table: TableReference, conditions: Iterable[exp.Expression]) -> bool:
    """Return whether one row from each namespace of ``table`` gives the same result as all of its rows.

    Args:
        conditions: The conditions on ``table`` that the scanned ranges do not guarantee.
    """
    # Follow the derived tables outward to the first SELECT that merges rows. No SELECT on the way may join.
    block = table.block
    while len(block.tables) == 1:
        select = block.select
        if select.args.get("distinct") or aggregates(select):
            clauses = [select.args.get(name) for name in ("group", "having", "order", "windows")]
            parts = [*block.items, *conditions, *filter(None, clauses)]
            return all(_ignores_duplicates(part, table) for part in parts)

        if block.derived is None or not block.is_transparent:
            break
        block = block.derived.block
    return False


def _ignores_duplicates(part: object, table: TableReference) -> bool:
    """Return whether ``part`` is an expression that cannot distinguish the rows of one namespace."""
    if not isinstance(part, exp.Expression):
        return False
    return not any(_can_distinguish_rows(node, table) for node in part.walk())


def _can_distinguish_rows(node: exp.Expr, table: TableReference) -> bool:
    """Return whether ``node``, apart from its operands, may distinguish the rows of one namespace."""
    if isinstance(node, exp.Column):
        column = table_column(node, table)
        is_namespace = column is not None and column.table is table and column.name == NAMESPACE
        # The items of the select list are checked themselves, so a reference to one is harmless.
        return not is_namespace and list_item(node) is None

    if isinstance(node, exp.AggFunc):
        is_distinct = any(isinstance(operand, exp.Distinct) for operand in node.iter_expressions())
        return not is_distinct and function_name(node) not in ("MIN", "MAX")

    is_stateful = isinstance(node, (exp.Query, exp.Window, exp.PropertyEQ))
    return is_stateful or function_name(node) in ("RAND", "UUID", "SLEEP")
