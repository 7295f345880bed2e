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

_NAMESPACES: Final = {
    "namespaces": "name",
    "lanes": "namespace",
    "schedules": "namespace",
    "consumers": "namespace",
    "leases": "namespace",
}
"""By table, the column that holds the namespace of a row."""
_EVERYBODYS: Final = frozenset({"members"})


def require_granted(ranges: Iterable[TimeRange], context: StatementContext) -> None:
    """:raises SqlError: (1142) a range lies in a namespace that is not granted to the user."""
    if context.grant.everything:
        return
    for one in ranges:
        if not context.grant.allows(one.namespace):
            raise mysql_error(1142, context.user, context.host, one.namespace)


def granted_rows(table: TableDefinition, rows: pa.Table, context: StatementContext) -> pa.Table:
    """The rows of a small table that are about granted namespaces.

    Of a table of which that is not known nothing is shown: `_NAMESPACES` or `_EVERYBODYS` has to name it.

    Raises:
        SqlError: 1142 for `metrics`, which follows the same rule as the ``/metrics`` endpoint.
    """
    if context.grant.everything or table.database != DATABASE or table.name in _EVERYBODYS:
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
