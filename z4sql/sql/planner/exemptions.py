"""Recognizes the queries that need no bounds, because they read few tasks however many are stored."""

from __future__ import annotations

from collections.abc import Iterable

from sqlglot import exp

from z4sql.mysql.binder.bind import BoundQuery, TableReference, list_item
from z4sql.mysql.binder.origins import table_column
from z4sql.mysql.parser.nodes import aggregates, function_name
from z4sql.sql.planner.predicates import NAMESPACE


def is_preview(bound: BoundQuery, table: TableReference) -> bool:
    """Return whether the query lists the rows of ``table`` without sorting, grouping or joining them.

    SQL tools send such queries to show a sample of a table, and may wrap the table in derived tables.
    """
    blocks = [table.block]
    while blocks[-1].derived is not None and blocks[-1].is_transparent:
        blocks.append(blocks[-1].derived.block)
    clauses = ("group", "having", "distinct", "windows", "with_", "order")
    return (
        len(blocks) == len(bound.blocks)
        and blocks[-1].select is bound.query
        and all(len(block.tables) == 1 and not any(map(block.select.args.get, clauses)) for block in blocks)
        and bound.query.find(exp.AggFunc, exp.Window) is None
    )


def lists_namespaces(table: TableReference, conditions: Iterable[exp.Expression]) -> bool:
    """Return whether one row from each namespace of ``table`` gives the same result as all of its rows.

    Args:
        conditions: The conditions on ``table`` that the scanned ranges do not guarantee.
    """
    block = table.block
    while len(block.tables) == 1:
        select = block.select
        if select.args.get("distinct") or aggregates(select):
            clauses = [select.args.get(name) for name in ("group", "having", "order", "windows")]
            parts = [*block.items, *conditions, *(clause for clause in clauses if clause)]
            return all(
                isinstance(part, exp.Expression)
                and all(_ignores_duplicates(one, table) for one in part.walk())
                for part in parts
            )
        if block.derived is None or not block.is_transparent:
            break
        block = block.derived.block
    return False


def _ignores_duplicates(node: exp.Expr, table: TableReference) -> bool:
    """Return whether ``node``, apart from its operands, cannot distinguish the rows of one namespace."""
    if isinstance(node, exp.Column):
        column = table_column(node, table)
        is_namespace = column is not None and column.table is table and column.name == NAMESPACE
        return is_namespace or list_item(node) is not None
    if isinstance(node, exp.AggFunc):
        return function_name(node) in ("MIN", "MAX") or any(
            isinstance(operand, exp.Distinct) for operand in node.iter_expressions()
        )
    is_stateful = isinstance(node, (exp.Query, exp.Window, exp.PropertyEQ))
    return not is_stateful and function_name(node) not in ("RAND", "UUID", "SLEEP")
