"""Restricts a query to the namespaces that its user may read."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from z4sql.sql.catalog.z4_tables import DATABASE
from z4sql.sql.context import StatementContext
from z4sql.sql.errors import SqlError, mysql_error
from z4sql.sql.planner.requests import TimeRange
from z4sql.sql.values.types import TableDefinition
from z4sql.tasks.formats.model import MAX_NAMESPACE_BYTES

_NAMESPACES: Final = {
    "namespaces": "name",
    "lanes": "namespace",
    "batches": "namespace",
    "schedules": "namespace",
    "backlog": "namespace",
    "consumers": "namespace",
    "leases": "namespace",
    "quotas": "namespace",
    "changes": "namespace",
    "task_explanations": "namespace",
}
"""The name of the column that holds a row's namespace in each table, used to filter rows by permission."""
_PUBLIC_TABLES: Final = frozenset({"members", "alerts"})
"""The tables that are not filtered. The peer computes ``alerts`` from the namespaces of the user."""


def require_granted(ranges: Iterable[TimeRange], context: StatementContext) -> None:
    """Check that the user may read the namespace of every range.

    Raises:
        SqlError: If the user lacks permission for one of the namespaces (1142).
    """
    if context.grant.everything:
        return
    for one in ranges:
        if not context.grant.allows(one.namespace):
            raise mysql_error(1142, context.user, context.host, one.namespace)


def select_patterns(names: Iterable[str] | None, context: StatementContext) -> tuple[str, ...]:
    """Return the valid ``names`` that the user may read, or all of the user's patterns if it is None."""
    if names is None:
        return context.grant.patterns
    valid = (name for name in names if len(name.encode()) <= MAX_NAMESPACE_BYTES)
    return tuple(sorted(filter(context.grant.allows, valid)))


def filter_granted_rows(table: TableDefinition, rows: pa.Table, context: StatementContext) -> pa.Table:
    """Filter the rows of a small table to the namespaces that the user may read.

    For a user with restricted access, a `z4` table returns no rows unless it is listed in `_NAMESPACES` or
    `_PUBLIC_TABLES`.

    Raises:
        SqlError: If a restricted user reads `metrics` (1142), which follows the same rule as the ``/metrics``
            endpoint.
    """
    if context.grant.everything or table.database != DATABASE or table.name in _PUBLIC_TABLES:
        return rows
    if table.name == "metrics":
        raise SqlError(
            f"SELECT command denied to user '{context.user}'@'{context.host}' for table 'metrics': "
            "it requires the role 'read' in all namespaces",
            code=1142,
            state="42000",
        )
    if table.name not in _NAMESPACES:
        return rows.slice(0, 0)
    namespaces = rows.column(_NAMESPACES[table.name]).to_pylist()
    granted = [not namespace or context.grant.allows(namespace) for namespace in namespaces]
    return rows.filter(pc.equal(pa.array(granted, pa.bool_()), True))
