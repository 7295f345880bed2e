"""Collects what the rules of `z4sql.server.diagnostics` need, for the table ``alerts`` and the console."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

from grpc import StatusCode

from raftcore import StorageError
from z4sql.access.users import Grant
from z4sql.server.diagnostics.activity import Activity, Row, read_activity
from z4sql.server.diagnostics.alerts import Alert
from z4sql.server.diagnostics.checks import compute_alerts
from z4sql.server.diagnostics.namespaces import Workload, read_workload
from z4sql.server.diagnostics.rejections import check_rejections
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.methods import require_open
from z4sql.server.services.cluster_monitor import ClusterMonitor
from z4sql.server.services.context import ServiceContext
from z4sql.server.services.live_tables import LiveRows, LiveTables
from z4sql.server.services.shared_results import QueryResult, SharedResult, create_for_each_grant
from z4sql.times import to_datetime

_TABLE_WAIT_S: Final = 4.7
"""How long a query on ``alerts`` waits for the errors of tasks, in seconds."""
_RETRY_MS: Final = 500


class Diagnosis(NamedTuple):
    """The alerts of one user, with notes about the checks that were incomplete.

    `is_complete` is False if `activity` is missing or outdated. `problem` is the error of its queries.
    """

    alerts: Sequence[Alert]
    notes: Sequence[str]
    activity: Activity
    is_complete: bool
    problem: str


class Alerts:
    """Computes the alerts. `run_query` takes a user, a statement and its parameters."""

    def __init__(
        self,
        context: ServiceContext,
        live: LiveTables,
        monitor: ClusterMonitor,
        run_query: Callable[[str, str, Sequence[object]], Awaitable[list[Row]]],
    ) -> None:
        self._context = context
        self._live = live
        self._monitor = monitor
        self._run_query = run_query
        self._get_activity = create_for_each_grant(QueryResult[Activity])
        self._get_table = create_for_each_grant(SharedResult[LiveRows])

    async def list_rows(self, user: str, grant: Grant) -> LiveRows:
        """Return the rows of the table ``alerts``. This fails like `read_workload`."""
        return await self._get_table(grant).get(partial(self._build_rows, user, grant))

    def get_listed_s(self, grant: Grant) -> float:
        """Return the `time.monotonic` time of the latest computation of the table for `grant`."""
        return self._get_table(grant).started_s

    async def _build_rows(self, user: str, grant: Grant) -> LiveRows:
        workload = await self.read_workload(grant)
        diagnosis = await self.diagnose(user, grant, workload, _TABLE_WAIT_S, is_early=True)
        rows = [
            {
                "kind": alert.kind,
                "subject": alert.about,
                "namespace": next(iter(alert.namespaces), None),
                "message": f"{alert.about} {alert.text}",
                "tasks": alert.tasks or None,
                "error": alert.error or None,
            }
            for alert in sorted(diagnosis.alerts, key=lambda alert: alert.is_pause)
        ]

        notes = list(diagnosis.notes)
        if not diagnosis.is_complete:
            problem = diagnosis.problem or "the query is still running; repeat the statement"
            notes.append(f"The errors of tasks have not been checked: {problem}.")
        return LiveRows([*rows, *({"kind": "note", "message": note} for note in notes)])

    async def read_workload(self, grant: Grant) -> Workload:
        """Return the state of the namespaces in `grant`.

        Raises:
            CallError: If this peer has no task data, or is installing a snapshot.
        """
        rows, is_truncated = await self._live.rows("consumers", grant.patterns) or (None, False)
        reader = require_open(self._context.state.reader())
        now = to_datetime(self._context.clock.wall_us())
        try:
            return await asyncio.to_thread(read_workload, reader, grant, now, rows, is_truncated=is_truncated)
        except StorageError:
            problem = "this peer is installing a snapshot; retry shortly"
            raise CallError(StatusCode.UNAVAILABLE, problem, reason="STARTING", retry_ms=_RETRY_MS) from None

    async def diagnose(
        self, user: str, grant: Grant, workload: Workload, wait_s: float, *, is_early: bool = False
    ) -> Diagnosis:
        """Return the alerts about the cluster and `workload`. See `QueryResult.refresh` for the options."""
        reader = require_open(self._context.state.reader())
        result = self._get_activity(grant)
        read = partial(read_activity, partial(self._run_query, user), reader, workload)
        refreshing = result.refresh(read, workload.count_tasks(), wait_s, is_early=is_early)
        is_complete, health = await asyncio.gather(refreshing, self._monitor.judge())

        activity = result.value or Activity()
        found, notes = await asyncio.to_thread(compute_alerts, reader, grant, workload, activity)
        if not self._context.recency.is_recent:
            notes.append(f"{self._context.recency.describe_lag()}.")

        # Any user can cause rejections, so they come last, where they displace no others in the console.
        peers = [Alert("peer", problem.about, problem.text, 0) for problem in health.list_problems()]
        rejections = await asyncio.to_thread(check_rejections, self._monitor.list_rejections(), grant)
        return Diagnosis([*peers, *found, *rejections], notes, activity, is_complete, result.problem)
