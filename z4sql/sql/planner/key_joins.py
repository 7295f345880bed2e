"""Finds the tables to which a table is joined on the task's key, so that it can inherit their bounds."""

from collections.abc import Iterable, Iterator

from sqlglot import exp

from z4sql.mysql.binder.bind import BoundColumn, TableReference
from z4sql.mysql.binder.origins import origins, table_column
from z4sql.mysql.parser.nodes import row, strip_parentheses
from z4sql.sql.catalog.z4_tables import ARCHIVED_TASKS
from z4sql.sql.planner.bounds import ID, NAMESPACE


def find_key_sources(table: TableReference, conditions: Iterable[exp.Expression]) -> list[TableReference]:
    """Return the tables whose namespace and task ID must equal those of ``table``, given its ``conditions``.

    IDs are unique in the cluster, so the query needs only the tasks that each of these tables reads. The
    archive is excluded, because a task can have another ``deliver_at`` there.
    """
    equal_columns = []
    for condition in conditions:
        for operand, other in _find_equalities(condition):
            equal_columns.append((table_column(strip_parentheses(operand), table), other))

    sources = []
    for own, other in equal_columns:
        if other is None or other.table is table:
            continue
        source = other.table
        if table.definition is ARCHIVED_TASKS or source.definition is ARCHIVED_TASKS:
            continue

        has_equal_id = own == table.column(ID) and other == source.column(ID)
        if has_equal_id and (table.column(NAMESPACE), source.column(NAMESPACE)) in equal_columns:
            sources.append(source)
    return sources


def _find_equalities(node: exp.Expression) -> Iterator[tuple[exp.Expression, BoundColumn | None]]:
    """Yield each operand of an equality or of IN, with the stored column that it must equal, if any."""
    if not isinstance(node, (exp.EQ, exp.In)):
        return

    # A single operand is treated as a row with one element.
    left_row = row(node.this) or [node.this]
    if isinstance(node, exp.EQ):
        right_row = row(node.expression) or [node.expression]
        for left, right in zip(left_row, right_row, strict=False):
            yield left, _trace(right)
            yield right, _trace(left)
    elif query := node.args.get("query"):
        for index, left in enumerate(left_row):
            yield left, _trace(query, index)


def _trace(node: exp.Expression, at: int = 0) -> BoundColumn | None:
    """Return the stored column from which all values of a column, or of a subquery's column ``at``, come."""
    node = strip_parentheses(node)
    match origins(node, at):
        case [BoundColumn() as column]:
            return column
        case [exp.Expression() as item]:
            return _trace(item)
    return None
