"""Adds advice about tasks to the error messages of the MySQL front end."""

from __future__ import annotations

from typing import Final

from z4sql.mysql.errors import REMEDIES, ReadOnly, TimedOut

NARROWING_ADVICE: Final = (
    "Select fewer namespaces, add or shorten a range such as deliver_at >= NOW() - INTERVAL 1 DAY"
)
"""The remedy for a query that reads too many tasks. It also applies to views, which need no range."""

REMEDIES[ReadOnly] = ": to modify tasks, use z4t or the gRPC API"
REMEDIES[TimedOut] = (
    f". {NARROWING_ADVICE}, or raise the timeout (the lower of the session's max_execution_time and the "
    "peer's Z4_SQL_STATEMENT_TIMEOUT). Searches are slow while `z4t status` reports that the cluster is "
    "still indexing its tasks"
)
