"""Serves ``GET /v1/overview``, the alerts and task statistics on the console's start page.

The overview is computed on demand and shared by all users with access to the same namespaces, so fifty open
pages cost no more than one. Names, counts and due times come from this peer's state. Charts, lateness and
errors come from SQL, so they match the results of a user's own queries.
"""

import asyncio
import json
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from datetime import UTC, datetime
from itertools import chain
from typing import Final

import structlog
from grpc import StatusCode
from starlette.requests import Request
from starlette.responses import Response

from raftcore import StorageError, await_shared
from z4sql.access.users import EVERYTHING, Grant
from z4sql.server.diagnostics.alerts import Alert, ErrorGroup, join_namespaces
from z4sql.server.diagnostics.checks import Activity, Workload, compute_alerts
from z4sql.server.diagnostics.namespaces import (
    MAX_EXAMINED,
    NamespaceStatus,
    find_overdue,
    read_namespaces,
)
from z4sql.server.diagnostics.rejections import check_rejections
from z4sql.server.rpc.auth import OVERVIEW, Guard
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.methods import require_open
from z4sql.server.services.cluster_monitor import ClusterMonitor
from z4sql.server.services.context import ServiceContext
from z4sql.server.services.live_tables import LiveRows, LiveTables
from z4sql.server.web.charts import ChartQueries, Charts, ChartScope, Row, choose_scope, sum_bars
from z4sql.server.web.gateway import CONTENT_TYPE
from z4sql.server.web.sql import ANONYMOUS_USER, SqlQueries
from z4sql.tasks.formats.record import State
from z4sql.tasks.reading.reader import TaskReader
from z4sql.times import format_timestamp

_MAX_CACHE_AGE_S: Final = 4.5
"""Maximum age of a cached response, in seconds. The console polls every 5 seconds."""
_REFRESH_FACTOR: Final = 20
"""Controls how often the overview charts are recomputed, so that expensive charts are recomputed less often.

The interval is this factor times the shorter of the last two computations, but at most `_MAX_REFRESH_S`.
One slow computation, such as the first after a start, therefore does not freeze the charts.
"""
_MAX_REFRESH_S: Final = 60.0
_EARLY_REFRESH_FACTOR: Final = 4
"""A smaller `_REFRESH_FACTOR`, which makes the charts refresh sooner when the data grows quickly.

It applies if the total or finished task count has more than doubled since the charts were computed.
"""
_CHARTS_WAIT_S: Final = 0.7
"""How long an overview request waits for the charts to be recomputed before it responds anyway, in
seconds.
"""
_ALERTS_WAIT_S: Final = 4.0
"""How much longer a query on ``alerts`` waits for the charts, whose errors cause alerts, in seconds."""
_MAX_CACHED_VIEWS: Final = 64
"""Maximum number of cached responses. There is one for each distinct set of permitted namespaces."""
_MAX_LISTED: Final = 12
_RETRY_MS: Final = 500

_log = structlog.get_logger()


class _View:
    """The cached overview for all users who have access to the same namespaces."""

    def __init__(self) -> None:
        self.started_s = 0.0
        self.response: asyncio.Task[bytes] | None = None
        self.charts: Charts | None = None
        self.problem = ""
        """The error message from the last computation of the charts.

        The message is empty if the computation succeeded, or failed only because the SQL process was still
        starting.
        """
        self.refresh_task: asyncio.Task[None] | None = None
        self.last_refresh_s = 0.0
        """The duration of the last computation of the charts."""
        self.refresh_at_s = 0.0
        """The `time.monotonic` time at which the charts are due to be recomputed."""
        self.early_refresh_at_s = 0.0
        """The `time.monotonic` time at which the charts are recomputed if the number of tasks has grown
        quickly.

        See `Charts.is_outdated`.
        """

    def schedule_refresh(self, started_s: float, elapsed_s: float) -> None:
        """Set the times of the next computation of the charts, from the duration of the latest one."""
        shorter_s = min(elapsed_s, self.last_refresh_s)
        usual_interval_s = min(_REFRESH_FACTOR * shorter_s, _MAX_REFRESH_S)
        early_interval_s = min(_EARLY_REFRESH_FACTOR * elapsed_s, _MAX_REFRESH_S)

        self.last_refresh_s = elapsed_s
        self.early_refresh_at_s = started_s + early_interval_s
        self.refresh_at_s = started_s + max(usual_interval_s, early_interval_s)


class Overview:
    """Computes and caches the console's overview. `respond` is the HTTP endpoint."""

    def __init__(
        self,
        context: ServiceContext,
        live: LiveTables,
        queries: SqlQueries,
        monitor: ClusterMonitor,
        guard: Guard | None,
    ) -> None:
        self._state = context.state
        self._recency = context.recency
        self._clock = context.clock
        self._live = live
        self._chart_queries = ChartQueries(context, queries)
        self._monitor = monitor
        self._guard = guard
        self._views: dict[tuple[str, ...], _View] = {}

    async def respond(self, request: Request) -> Response:
        admitted = self._guard and self._guard.admit_request(OVERVIEW, request)
        user = admitted.user_name if admitted else ANONYMOUS_USER
        grant = admitted.grant if admitted else EVERYTHING

        response = await await_shared(self._get_or_compute(user, grant))
        return Response(response, headers={"cache-control": "no-store"}, media_type=CONTENT_TYPE)

    async def list_rows(self, user: str, grant: Grant) -> LiveRows:
        """Return the rows of the SQL table ``alerts``. They are never taken from a cached overview.

        Raises:
            CallError: If this peer has no task data, or is installing a snapshot.
        """
        # Discard a finished response, and let the charts refresh as early as they may.
        view = self._get_view(grant)
        if view.response is None or view.response.done():
            view.response = None
            view.refresh_at_s = view.early_refresh_at_s
        response = await await_shared(self._get_or_compute(user, grant))

        # If the charts are still being computed, wait longer, and compute the response again.
        if view.refresh_task is not None:
            await asyncio.wait((view.refresh_task,), timeout=_ALERTS_WAIT_S)
            view.started_s = 0.0
            response = await await_shared(self._get_or_compute(user, grant))

        content = json.loads(response)
        rows = [
            {
                "kind": alert["kind"],
                "subject": alert["about"],
                "namespace": next(iter(alert["namespaces"]), None),
                "message": f"{alert['about']} {alert['text']}",
                "tasks": alert["tasks"] or None,
                "error": alert["error"] or None,
            }
            for alert in [*content["alerts"], *content["pause_alerts"]]
        ]

        notes = content["notes"]
        if not content["is_complete"]:
            problem = content["chart_error"] or "the query is still running; repeat the statement"
            notes.append(f"The errors of tasks have not been checked: {problem}.")
        note_rows = [{"kind": "note", "message": note} for note in notes]
        return LiveRows([*rows, *note_rows])

    def _get_view(self, grant: Grant) -> _View:
        # The dictionary is an LRU cache. Inserting a view again moves it to the end.
        key = tuple(sorted(grant.patterns))
        view = self._views.pop(key, None) or _View()
        self._views[key] = view

        while len(self._views) > _MAX_CACHED_VIEWS:
            del self._views[next(iter(self._views))]
        return view

    def _get_or_compute(self, user: str, grant: Grant) -> asyncio.Task[bytes]:
        """Return the asyncio task that computes the overview for the namespaces in `grant`.

        A task that is still running or finished recently is reused. The task continues even if the clients
        that requested it disconnect.
        """
        view = self._get_view(grant)
        now_s = time.monotonic()

        cached = view.response
        if cached is not None:
            is_recent = now_s - view.started_s <= _MAX_CACHE_AGE_S
            if not cached.done() or (is_recent and not cached.exception()):
                return cached

        view.started_s = now_s
        view.response = asyncio.create_task(self._compute(view, user, grant))
        view.response.add_done_callback(_retrieve_error)
        return view.response

    async def _compute(self, view: _View, user: str, grant: Grant) -> bytes:
        reader = require_open(self._state.reader())
        workload = await self._read_workload(reader, grant)
        charts = await self._load_charts(view, user, workload)

        activity = Activity(charts.errors, charts.attempted, charts.blocked_keys, charts.stuck_groups)
        alerts, notes = await asyncio.to_thread(compute_alerts, reader, grant, workload, activity)
        notes += _list_omissions(workload, charts)
        if not self._recency.is_recent:
            notes.append(f"{self._recency.describe_lag()}.")

        health = await self._monitor.judge()
        peers = [Alert("peer", problem.about, problem.text, 0) for problem in health.list_problems()]

        # Any user can cause these alerts, so they come last, where they displace no others in the console.
        alerts += await asyncio.to_thread(check_rejections, self._monitor.list_rejections(), grant)
        return _encode(workload, charts, [*peers, *alerts], notes, self._recency.lag_ms)

    async def _read_workload(self, reader: TaskReader, grant: Grant) -> Workload:
        now = datetime.fromtimestamp(self._clock.wall_us() / 1e6, UTC)
        try:
            namespaces = await asyncio.to_thread(read_namespaces, reader, grant, now)
        except StorageError:
            problem = "this peer is installing a snapshot; retry shortly"
            raise CallError(StatusCode.UNAVAILABLE, problem, reason="STARTING", retry_ms=_RETRY_MS) from None

        consumers: dict[str, list[Row]] | None = None
        has_all_consumers = True
        connected = await self._live.rows("consumers", grant.patterns)
        if connected is not None:
            has_all_consumers = not connected.is_truncated
            consumers = {}
            for row in connected.rows:
                consumers.setdefault(row["namespace"], []).append(row)

        overdue = await asyncio.to_thread(find_overdue, reader, namespaces, consumers, now)
        return Workload(now, namespaces, overdue, consumers, has_all_consumers)

    async def _load_charts(self, view: _View, user: str, workload: Workload) -> Charts:
        """Return the cached charts of `view`. If they are due, first wait briefly for their refresh."""
        now = workload.at
        counted = _count_tasks(workload.namespaces)
        if view.refresh_task is None and time.monotonic() - view.refresh_at_s > _MAX_REFRESH_S:
            view.charts = None  # The view has had no recent request. Old counts would appear current.

        is_outdated = (view.charts or Charts(now)).is_outdated(counted)
        refresh_at_s = view.early_refresh_at_s if is_outdated else view.refresh_at_s
        if view.refresh_task is None and time.monotonic() >= refresh_at_s:
            scope = choose_scope(workload)
            view.refresh_task = asyncio.create_task(self._refresh_charts(view, user, scope, counted, now))
        if view.refresh_task is not None:
            await asyncio.wait((view.refresh_task,), timeout=_CHARTS_WAIT_S)

        charts = view.charts or Charts(now)
        is_complete = view.charts is not None and not view.problem and not charts.is_outdated(counted)
        if not is_complete and not view.problem:
            view.started_s = 0.0  # The next request must not reuse this response.
        return replace(charts, is_complete=is_complete, problem=view.problem)

    async def _refresh_charts(
        self, view: _View, user: str, scope: ChartScope, counted: tuple[int, int], now: datetime
    ) -> None:
        """Recompute the charts of `view`. On failure, keep the previous ones and record the problem."""
        started_s = time.monotonic()

        try:
            charts = await self._chart_queries.run(user, scope, now)
            view.charts = replace(charts, counted=counted)
            view.problem = ""
        except CallError as problem:
            if problem.retry_ms:
                view.problem = ""
            elif problem.code is StatusCode.UNAVAILABLE:
                view.problem = problem.message
            else:
                # The original message is long and refers to a statement that the user did not write.
                view.problem = "the SQL query failed; see this peer's log for details"
            _log.info("overview_charts_failed", reason=problem.message)
        finally:
            view.refresh_task = None
            view.schedule_refresh(started_s, elapsed_s=time.monotonic() - started_s)


def _list_omissions(workload: Workload, charts: Charts) -> Iterator[str]:
    """Yield a note for each limit that made the overview omit data."""
    if workload.consumers and not workload.has_all_consumers:
        subscriptions = sum(len(rows) for rows in workload.consumers.values())
        yield f"Only {subscriptions:,} subscriptions of workers are counted."

    active = sum(not entry.paused for entry in workload.namespaces)
    if active > MAX_EXAMINED:
        yield f"Errors and overdue alerts each cover at most {MAX_EXAMINED} of {active:,} namespaces."

    if charts.has_unchecked_groups:
        yield "Only some groups were checked for a first task that keeps failing."

    if charts.has_more_errors:
        yield "Only the most frequent errors are shown and checked for alerts."


def _encode(
    workload: Workload, charts: Charts, alerts: Sequence[Alert], notes: Sequence[str], lag_ms: int
) -> bytes:
    """Return the JSON response."""
    namespaces = workload.namespaces
    overdue = workload.overdue
    consumers = workload.consumers
    oldest = min(overdue, key=lambda entry: entry.oldest, default=None)
    with_dead = max(namespaces, key=lambda entry: entry.tasks[State.DEAD], default=None)

    # The total is exact if every overdue namespace was examined, and none reached the limit of the count.
    overdue_namespaces = sum(entry.due_since is not None for entry in namespaces)
    is_exact = len(overdue) == overdue_namespaces and all(entry.is_counted for entry in overdue)

    worker_count = None
    if consumers is not None:
        worker_count = _count_workers(chain.from_iterable(consumers.values()))
    badges = _choose_badges(workload, alerts)

    content = {
        "at": format_timestamp(workload.at),
        "lag_ms": lag_ms,
        "is_complete": charts.is_complete,
        "chart_error": charts.problem,
        "notes": notes,
        "alerts": [asdict(alert) for alert in alerts if not alert.is_pause],
        "pause_alerts": [asdict(alert) for alert in alerts if alert.is_pause],
        "paused": [entry.name for entry in namespaces if entry.paused],
        "badges": badges,
        "namespaces_total": len(namespaces),
        "overdue": sum(entry.tasks for entry in overdue),
        "overdue_is_exact": is_exact,
        "oldest_due": oldest and {"at": format_timestamp(oldest.oldest), "namespace": oldest.namespace},
        "running": sum(entry.tasks[State.LEASED] for entry in namespaces),
        "workers": worker_count,
        "done_last_hour": charts.done,
        "done_search": charts.done_search,
        "dead": sum(entry.tasks[State.DEAD] for entry in namespaces),
        "most_dead": with_dead and {"namespace": with_dead.name, "tasks": with_dead.tasks[State.DEAD]},
        "charted_namespaces": len(charts.charted),
        "chart_search": {"ns": join_namespaces(charts.charted)},
        "step_s": charts.step_s,
        "from": format_timestamp(charts.at - charts.window),
        "to": format_timestamp(charts.at + charts.window),
        "bars": sum_bars(charts.bars.values()),
        "lateness": list(charts.lateness),
        "namespaces": _encode_namespaces(workload, charts, badges),
        "errors": [_encode_error(group) for group in charts.errors],
    }
    return json.dumps(content).encode()


def _count_workers(subscriptions: Iterable[Row]) -> int:
    return len({row["name"] for row in subscriptions})


def _choose_badges(workload: Workload, alerts: Sequence[Alert]) -> dict[str, str]:
    """Return the kind of each namespace's first alert. The badge of the kind "late" reads "overdue"."""
    overdue = {entry.name for entry in workload.namespaces if entry.due_since is not None}

    badges: dict[str, str] = {}
    for alert in alerts:
        for name in alert.namespaces:
            if alert.kind != "late" or name in overdue:
                badges.setdefault(name, alert.kind)
    return badges


def _encode_namespaces(workload: Workload, charts: Charts, badges: Mapping[str, str]) -> list[Row]:
    """Return the namespaces that the overview lists: first those with an alert, and then the active ones."""
    consumers = workload.consumers
    overdue_tasks = {entry.namespace: entry.tasks for entry in workload.overdue}

    # The sort is stable, and the workload has the largest namespaces first.
    ranked = sorted(workload.namespaces, key=lambda entry: (entry.name not in badges, entry.paused))
    return [
        {
            "name": entry.name,
            "paused": entry.paused,
            "alert_kind": badges.get(entry.name),
            "scheduled": entry.tasks[State.SCHEDULED],
            "leased": entry.tasks[State.LEASED],
            "dead": entry.tasks[State.DEAD],
            "due_since": entry.due_since and format_timestamp(entry.due_since),
            "overdue": overdue_tasks.get(entry.name, 0),
            "workers": None if consumers is None else _count_workers(consumers.get(entry.name, ())),
            "bars": charts.bars.get(entry.name, {}),
        }
        for entry in ranked[:_MAX_LISTED]
    ]


def _encode_error(group: ErrorGroup) -> Row:
    return {
        "example": group.example,
        "has_several_messages": group.has_several_messages,
        "namespaces": group.namespaces,
        "tasks": group.tasks,
        "since": format_timestamp(group.since),
        "last": format_timestamp(group.last),
        "search": group.search,
    }


def _retrieve_error(response: asyncio.Task[bytes]) -> None:
    """Keep asyncio from logging an error whose clients have left. The next request computes it again."""
    if not response.cancelled():
        response.exception()


def _count_tasks(namespaces: Iterable[NamespaceStatus]) -> tuple[int, int]:
    """Return the total number of tasks and the number of finished (done or dead) tasks in `namespaces`.

    The total covers scheduled, leased, done and dead tasks. Paused namespaces are excluded from both numbers.
    """
    tasks = [entry.tasks for entry in namespaces if not entry.paused]
    finished = sum(counts[State.DONE] + counts[State.DEAD] for counts in tasks)
    unfinished = sum(counts[State.SCHEDULED] + counts[State.LEASED] for counts in tasks)
    return finished + unfinished, finished
