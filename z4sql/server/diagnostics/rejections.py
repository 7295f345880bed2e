"""Builds the alerts about rejected creates from the rows that the peers have recorded."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from datetime import UTC
from typing import TYPE_CHECKING

from z4sql.access.users import Grant
from z4sql.server.diagnostics.alerts import Alert
from z4sql.server.diagnostics.wording import format_time
from z4sql.times import format_count

if TYPE_CHECKING:
    from z4sql.proto import z4_pb2 as pb


def check_rejections(rejections: Iterable[pb.Rejection], grant: Grant) -> list[Alert]:
    """Return an alert for each namespace and reason that `grant` may see, those with the most tasks first."""
    merged: dict[tuple[str, str, str], list[pb.Rejection]] = defaultdict(list)
    for row in rejections:
        if _is_visible(row, grant):
            merged[row.namespace, row.reason, row.field].append(row)

    return sorted(map(_create_alert, merged.values()), key=lambda alert: -alert.tasks)


def _is_visible(row: pb.Rejection, grant: Grant) -> bool:
    if grant.everything:
        return True

    # The producer of a forbidden create belongs to another tenant than the readers of its namespace.
    return bool(row.namespace) and row.reason != "ROLE_REQUIRED" and grant.allows(row.namespace)


def _create_alert(rows: Sequence[pb.Rejection]) -> Alert:
    """Return the alert for the rows that different peers and users have for one namespace and reason."""
    tasks = sum(row.tasks for row in rows)
    since = min(row.first_at.ToDatetime(UTC) for row in rows)
    last = max(rows, key=lambda row: row.last_at.ToMicroseconds())

    text = (
        f"has had {format_count(tasks, 'create')} rejected since {format_time(since)}, "
        f"most recently at {format_time(last.last_at.ToDatetime(UTC))} ({last.producer})"
    )
    namespaces = [last.namespace] if last.namespace else []
    return Alert("rejected", last.namespace or "the cluster", text, tasks, namespaces, last.message)
