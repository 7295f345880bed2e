"""Finds the tables to which a table is joined on the task's key, so that it can inherit their bounds."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from sqlglot import exp

from z4sql.mysql.binder.bind import BoundColumn, TableReference
from z4sql.mysql.binder.origins import origins, table_column
from z4sql.mysql.parser.nodes import row, strip_parentheses
from z4sql.sql.catalog.z4_tables import ARCHIVED_TASKS
from z4sql.sql.planner.predicates import ID, NAMESPACE


def find_key_sources(table: TableReference, conditions: Iterable[exp.Expression]) -> list[TableReference]:
    """Return the tables whose namespace and task ID must equal those of ``table``, given its ``conditions``.

    IDs are unique in the cluster, so the query needs only the tasks that each of these tables reads. The
    archive is excluded, because a task can have another ``deliver_at`` there.
    """
    equal = [
        (table_column(strip_parentheses(own), table), other)
        for condition in conditions
        for own, other in _find_equalities(condition)
    ]
    return [
        other.table
        for own, other in equal
        if other is not None
        and other.table is not table
        and all(one.definition is not ARCHIVED_TASKS for one in (table, other.table))
        and (own, other) == (table.column(ID), other.table.column(ID))
        and (table.column(NAMESPACE), other.table.column(NAMESPACE)) in equal
    ]


def _find_equalities(node: exp.Expression) -> Iterator[tuple[exp.Expression, BoundColumn | None]]:
    """Yield each operand of an equality or of IN, with the stored column that it must equal, if any."""
    if not isinstance(node, (exp.EQ, exp.In)):
        return
    left = row(node.this) or [node.this]
    if isinstance(node, exp.EQ):
        for one, other in zip(left, row(node.expression) or [node.expression], strict=False):
            yield from ((one, _trace(other)), (other, _trace(one)))
    elif query := node.args.get("query"):
        yield from ((one, _trace(query, at)) for at, one in enumerate(left))


def _trace(node: exp.Expression, at: int = 0) -> BoundColumn | None:
    """Return the stored column from which all values of a column, or of a subquery's column ``at``, come."""
    node = strip_parentheses(node)
    match origins(node, at):
        case [BoundColumn() as column]:
            return column
        case [exp.Expression() as item]:
            return _trace(item)
    return None
