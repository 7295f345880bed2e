"""Restricts a query to the namespaces that its user may read."""

from collections.abc import Iterable

import pyarrow as pa
import pyarrow.compute as pc

from z4sql.mysql.context import StatementContext
from z4sql.mysql.errors import SqlError, mysql_error
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.values.types import TableDefinition
from z4sql.sql.catalog.z4_tables import DATABASE
from z4sql.sql.planner.requests import TimeRange
from z4sql.tasks.formats.model import MAX_NAMESPACE_BYTES


def require_granted(ranges: Iterable[TimeRange], context: StatementContext) -> None:
    """Check that the user may read the namespace of every range.

    Raises:
        SqlError: If the user lacks permission for one of the namespaces (1142).
    """
    if context.grant.everything:
        return

    for time_range in ranges:
        if not context.grant.allows(time_range.namespace):
            denied = f"'tasks': namespace '{time_range.namespace}' is not granted"
            raise mysql_error(ErrorCode.TABLEACCESS_DENIED_ERROR, context.user, context.host, denied)


def select_patterns(names: Iterable[str] | None, context: StatementContext) -> tuple[str, ...]:
    """Return the valid ``names`` that the user may read, or all of the user's patterns if it is None."""
    if names is None:
        return context.grant.patterns

    valid = (name for name in names if len(name.encode()) <= MAX_NAMESPACE_BYTES)
    return tuple(sorted(filter(context.grant.allows, valid)))


def filter_granted_rows(table: TableDefinition, rows: pa.Table, context: StatementContext) -> pa.Table:
    """Filter the rows of a small table to the namespaces that the user may read.

    Raises:
        SqlError: If a restricted user reads a table that is not public and has no namespace column (1142).
    """
    if context.grant.everything or table.database != DATABASE or table.is_public:
        return rows
    if table.grant_column is None:
        raise SqlError(
            f"SELECT command denied to user '{context.user}'@'{context.host}' for table '{table.name}': "
            "it requires the role 'read' in all namespaces",
            code=ErrorCode.TABLEACCESS_DENIED_ERROR,
        )

    # A row without a namespace is visible to every user.
    namespaces = rows.column(table.grant_column).to_pylist()
    granted = [not namespace or context.grant.allows(namespace) for namespace in namespaces]
    return rows.filter(pc.equal(pa.array(granted, pa.bool_()), True))
