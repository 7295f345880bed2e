"""Serves ``GET /v1/overview``, the alerts and task statistics on the console's start page.

The overview is computed on demand and shared by all users with access to the same namespaces, so fifty open
pages cost no more than one. Names, counts and due times come from this peer's state. Charts, lateness and
errors come from SQL, so they match the results of a user's own queries.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime, timedelta
from itertools import islice
from random import random
from typing import Any, Final, NamedTuple

import structlog
from grpc import StatusCode
from starlette.requests import Request
from starlette.responses import Response

from raftcore import StorageError
from z4sql.access.users import EVERYTHING, Grant
from z4sql.diagnostics.alerts import (
    MIN_FAILING_TASKS,
    Alert,
    BlockedLane,
    ErrorGroup,
    OverdueNamespace,
    check_blocked_lanes,
    check_errors,
    check_overdue,
    check_pause,
    check_quota,
    create_incompatibility_alert,
    create_late_schedule_alert,
    create_long_attempt_alert,
    create_skipping_schedule_alert,
    create_unserved_alert,
)
from z4sql.rpc.auth import OVERVIEW, Guard
from z4sql.rpc.errors import CallError
from z4sql.rpc.methods import require_open
from z4sql.services.context import ServiceContext
from z4sql.services.live_tables import MAX_CONSUMER_ROWS, LiveRows, LiveTables
from z4sql.tasks.formats.record import State
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.schedules import SKIP_CAUSES, find_error
from z4sql.tasks.tables.namespaces import NamespaceSettings
from z4sql.times import format_timestamp
from z4sql.web.cluster_history import ClusterHistory
from z4sql.web.gateway import CONTENT_TYPE
from z4sql.web.sql import ANONYMOUS_USER, SqlQueries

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
_MAX_CHARTED: Final = 20
"""Maximum number of namespaces in the charts. Those with overdue tasks come first, then the largest."""
_MAX_LISTED: Final = 12
_MAX_QUERIED: Final = 200
"""Maximum number of namespaces in one SQL statement."""
_MAX_ERROR_ROWS: Final = 200
"""The LIMIT of the statement `_ERRORS`."""
_RETRY_MS: Final = 500
_STEP_S: Final = 600
"""Width of a chart's time slot, in seconds, unless one of `_SHORT_STEPS_S` covers all tasks."""
_SHORT_STEPS_S: Final = (30, 60)
_SLOTS: Final = 36
"""The number of time slots that the charts cover on each side of the current time."""
_WINDOW: Final = timedelta(seconds=_SLOTS * _STEP_S)
_HOUR: Final = timedelta(hours=1)
_EARLIEST: Final = datetime(1000, 1, 1, tzinfo=UTC)
_RECENT: Final = timedelta(minutes=10)
_LATE_US: Final = 1_000_000
_DUE_TTL_US: Final = 300_000_000
"""Average lifetime of a cache entry for a namespace's earliest due time, in microseconds.

An entry is discarded sooner if the namespace's task counts change.
"""
_MAX_SINGLE_READS: Final = 500
"""Maximum number of namespaces whose earliest due times are read one by one.

If more cache entries are outdated, a single scan of all namespaces is faster.
"""
_LATE: Final = timedelta(microseconds=_LATE_US)
"""How long a task must have been due before the overview reports it as overdue."""
_MAX_OVERDUE: Final = 100_000
"""Maximum number of overdue tasks that are counted, across all namespaces."""
_RECENT_SKIP_US: Final = 86_400_000_000
"""How long the overview shows an alert after a schedule skips a run, in microseconds.

The alert disappears sooner if two later runs create their tasks.
"""
_MAX_CHECKED_SCHEDULES: Final = 10_000
_LATE_SCHEDULE_US: Final = 10_000_000
"""How late a schedule must be before the overview shows an alert, in microseconds.

The value is longer than a leader election, so that elections cause no alerts.
"""

_CHART: Final = (
    "SELECT namespace, UNIX_TIMESTAMP(deliver_at) DIV {step_s} AS slot, state, attempts > 0 AS tried,"
    " COUNT(*) AS n FROM tasks WHERE {where} GROUP BY namespace, slot, state, tried"
)
_LATENESS: Final = (
    "SELECT UNIX_TIMESTAMP(deliver_at) DIV {step_s} AS slot, FLOOR(2 * LOG2(lateness_ms + 1)) AS size,"
    " COUNT(*) AS n FROM tasks WHERE {where} AND attempts = 1 AND lateness_ms IS NOT NULL"
    " AND last_step IS NULL GROUP BY slot, size"
)
"""The SQL query for a histogram of delivery lateness in each time slot.

The buckets grow by a factor of the square root of 2, which suits a logarithmic chart and produces few rows.
Tasks that have steps are omitted, because their `lateness_ms` includes their sleeps.
"""
_LAST_HOUR: Final = (
    "SELECT namespace, SUM(state = 'done') AS done, SUM(last_attempt_at >= ?) AS tried"
    " FROM tasks WHERE {where} GROUP BY namespace"
)
_SELECT_ERRORS: Final = (
    "SELECT error_fingerprint AS error, namespace, MIN(last_error COLLATE utf8mb4_0900_bin) AS example,"
    " COUNT(*) AS n, SUM(state = 'dead') AS dead, SUM(state = 'dead' AND finished_at >= ?) AS died,"
    " MAX(last_attempt_at) AS last"
)
_ERRORS: Final = (
    f"{_SELECT_ERRORS}, MIN(deliver_at) AS since FROM tasks WHERE {{where}}"
    " AND state IN ('scheduled', 'dead') AND last_error <> ''"
    " GROUP BY error, namespace ORDER BY n DESC LIMIT 200"
)
_ERRORS_OF_OLD_TASKS: Final = tuple(
    f"{_SELECT_ERRORS}, MIN(last_attempt_at) AS since, MIN(deliver_at) AS first_due"
    f" FROM {view} WHERE {{where}} AND last_attempt_at >= ? AND last_error <> ''"
    " GROUP BY error, namespace ORDER BY n DESC LIMIT 200"
    for view in ("failing", "dead")
)
"""The SQL queries for tasks that have failed recently, but were due before the charts begin.

Sleeps, backlogs and redrives cause such failures. The views find them without a scan of all older tasks.
"""
_BLOCKED: Final = (
    "SELECT namespace, group_name, limit_key, SUM(state = 'scheduled' AND next_attempt_at < ?) AS n,"
    " MIN(IF(state = 'scheduled', deliver_at, NULL)) AS since, MAX(last_attempt_at) AS last FROM tasks"
    " WHERE {where} AND (group_name IS NOT NULL OR limit_key IS NOT NULL)"
    " GROUP BY namespace, group_name, limit_key HAVING last IS NULL OR last < ?"
    " ORDER BY n DESC LIMIT 20"
)

Row = Mapping[str, Any]
_log = structlog.get_logger()


@dataclass(slots=True, frozen=True)
class _Namespace:
    name: str
    paused: bool
    tasks: Mapping[State, int]
    due_since: datetime | None
    """The due time of the oldest overdue task, or None if there is none or the namespace is paused."""
    settings: NamespaceSettings

    @property
    def size(self) -> int:
        """The number of scheduled, leased and dead tasks."""
        return self.tasks[State.SCHEDULED] + self.tasks[State.LEASED] + self.tasks[State.DEAD]


@dataclass(slots=True, frozen=True)
class _Charts:
    """The data for the overview's charts, which covers the hours around the time `at` and comes from SQL."""

    at: datetime
    bars: Mapping[str, Mapping[int, Sequence[int]]] = field(default_factory=dict)
    """The bar chart data, keyed by namespace and then by time slot. A slot is `step_s` seconds wide.

    Each bar holds the numbers of done, due, failing and dead tasks.
    """
    lateness: Sequence[Row] = ()
    errors: Sequence[ErrorGroup] = ()
    done: int = 0
    """The number of tasks that were due within the last hour and are done."""
    attempted: Mapping[str, int] = field(default_factory=dict)
    """The number of recently attempted tasks, by namespace."""
    held_up: Sequence[BlockedLane] = ()
    has_more_errors: bool = False
    step_s: int = _STEP_S
    counted: tuple[int, int] = (0, 0)
    """The total number of tasks and the number of finished tasks at the time these charts were computed."""

    @property
    def window(self) -> timedelta:
        """The time that the bars cover on each side of `at`."""
        return timedelta(seconds=_SLOTS * self.step_s)

    def is_outdated(self, counted: tuple[int, int]) -> bool:
        """Return True if the number of tasks has grown so much that these charts should be recomputed early.

        `counted` holds the current total and finished task counts. The charts are outdated if either count
        has more than doubled.
        """
        return any(now > 2 * then for now, then in zip(counted, self.counted, strict=True))


class _ChartScope(NamedTuple):
    """The namespaces that the overview queries for its charts, its error list and its counts of the last
    hour.
    """

    charted: Sequence[str]
    for_errors: Sequence[str]
    counted: Sequence[str]


class _View:
    """The cached overview for all users who have access to the same namespaces."""

    def __init__(self) -> None:
        self.started_s = 0.0
        self.response: asyncio.Task[bytes] | None = None
        self.charts: _Charts | None = None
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

        See `_Charts.is_outdated`.
        """


class Overview:
    """Computes and caches the console's overview. `respond` is the HTTP endpoint."""

    def __init__(
        self,
        context: ServiceContext,
        live: LiveTables,
        queries: SqlQueries,
        history: ClusterHistory,
        guard: Guard | None,
    ) -> None:
        self._state = context.state
        self._clock = context.clock
        self._live = live
        self._queries = queries
        self._history = history
        self._guard = guard
        self._views: dict[tuple[str, ...], _View] = {}
        self._dues = FirstDueCache()

    async def respond(self, request: Request) -> Response:
        admitted = self._guard and self._guard.admit_request(OVERVIEW, request)
        user, grant = (admitted.user_name, admitted.grant) if admitted else (ANONYMOUS_USER, EVERYTHING)
        response = await asyncio.shield(self._get_or_compute(user, grant))
        return Response(response, headers={"cache-control": "no-store"}, media_type=CONTENT_TYPE)

    async def list_rows(self, user: str, grant: Grant) -> LiveRows:
        """Return the rows of the SQL table ``alerts``. They are never taken from a cached overview.

        Raises:
            CallError: If this peer has no task data, or is installing a snapshot.
        """
        view = self._get_view(grant)
        if view.response is None or view.response.done():
            view.response, view.refresh_at_s = None, view.early_refresh_at_s
        response = await asyncio.shield(self._get_or_compute(user, grant))
        if view.refresh_task is not None:
            await asyncio.wait((view.refresh_task,), timeout=_ALERTS_WAIT_S)
            view.started_s = 0.0
            response = await asyncio.shield(self._get_or_compute(user, grant))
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
            for alert in content["alerts"]
        ]
        if not content["is_complete"]:
            problem = content["chart_error"] or "the query is still running; repeat the statement"
            content["notes"].append(f"The errors of tasks have not been checked: {problem}.")
        return LiveRows([*rows, *({"kind": "note", "message": note} for note in content["notes"])])

    def _get_view(self, grant: Grant) -> _View:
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
        view, now_s = self._get_view(grant), time.monotonic()
        cached = view.response
        if cached is None or (
            cached.done() and (now_s - view.started_s > _MAX_CACHE_AGE_S or cached.exception())
        ):
            view.started_s = now_s
            cached = view.response = asyncio.create_task(self._compute(view, user, grant))
        return cached

    async def _compute(self, view: _View, user: str, grant: Grant) -> bytes:
        now = datetime.fromtimestamp(self._clock.now_us() / 1e6, UTC)
        reader = require_open(self._state.reader())
        try:
            namespaces = await asyncio.to_thread(_read_namespaces, reader, grant, now, self._dues)
        except StorageError:
            problem = "this peer is installing a snapshot; retry shortly"
            raise CallError(StatusCode.UNAVAILABLE, problem, reason="STARTING", retry_ms=_RETRY_MS) from None
        notes: list[str] = []
        consumers = await self._consumers(grant, notes)
        waiting = await asyncio.to_thread(_find_overdue, reader, namespaces, consumers, now)
        first = {entry.namespace: None for entry in waiting}
        largest = [entry.name for entry in namespaces if not entry.paused]
        charted = [*first, *(name for name in largest if name not in first)][:_MAX_CHARTED]
        # Search for errors in the namespaces with the most dead tasks and then the largest, even if others
        # are overdue.
        dead = {entry.name: entry.tasks[State.DEAD] for entry in namespaces}
        for_errors = sorted(largest, key=lambda name: -dead[name])[:_MAX_QUERIED]
        counted = _count_tasks(namespaces)
        if view.refresh_task is None and time.monotonic() - view.refresh_at_s > _MAX_REFRESH_S:
            view.charts = None  # Nobody has looked for a while. Old counts and errors would appear current.
        charts = view.charts or _Charts(now)
        if view.refresh_task is None and time.monotonic() >= (
            view.early_refresh_at_s if charts.is_outdated(counted) else view.refresh_at_s
        ):
            scope = _ChartScope(charted, for_errors, largest[:_MAX_QUERIED])
            view.refresh_task = asyncio.create_task(self._refresh_charts(view, user, scope, counted, now))
        if view.refresh_task is not None:
            await asyncio.wait((view.refresh_task,), timeout=_CHARTS_WAIT_S)
        charts = view.charts or _Charts(now)
        is_complete = view.charts is not None and not view.problem and not charts.is_outdated(counted)
        if not is_complete and not view.problem:
            view.started_s = 0.0
        overdue = {entry.namespace: entry for entry in waiting}
        blocked = [lane for lane in charts.held_up if lane.namespace not in overdue]
        alerts = (
            check_overdue(waiting, now)
            + check_blocked_lanes(blocked)
            + _check_long_attempts(consumers or {})
            + _check_incompatibilities(consumers or {})
            + check_errors(charts.errors, charts.attempted)
        )
        reported = {alert.about for alert in alerts}
        unreported = [entry for entry in namespaces if entry.name not in reported]
        alerts += await asyncio.to_thread(_check_unserved, reader, unreported, consumers or {})
        alerts += await asyncio.to_thread(_check_schedules, reader, grant, self._clock.now_us(), notes)
        alerts += await asyncio.to_thread(_check_pauses_and_quotas, reader, grant, namespaces, now)
        if len(largest) > _MAX_QUERIED:
            notes.append(
                "Errors, overdue alerts and the tasks done in the last hour each cover at most "
                f"{_MAX_QUERIED} of {len(largest):,} namespaces."
            )
        if charts.has_more_errors:
            notes.append("Only the most frequent errors are shown and checked for alerts.")
        alerts = [*self._history.list_alerts(), *sorted(alerts, key=lambda alert: -alert.tasks)]
        alert_kinds = {name: alert.kind for alert in reversed(alerts) for name in alert.namespaces}
        # The sort is stable, and `namespaces` has the largest first.
        listed = sorted(namespaces, key=lambda entry: (entry.name not in alert_kinds, entry.paused))[
            :_MAX_LISTED
        ]
        oldest = min(waiting, key=lambda entry: entry.oldest, default=None)
        with_dead = max(namespaces, key=lambda entry: entry.tasks[State.DEAD], default=None)
        content = {
            "at": format_timestamp(now),
            "is_complete": is_complete,
            "chart_error": view.problem,
            "notes": notes,
            "alerts": [asdict(alert) for alert in alerts],
            "namespaces_total": len(namespaces),
            "overdue": sum(entry.tasks for entry in waiting),
            "overdue_is_exact": len(waiting) == sum(entry.due_since is not None for entry in namespaces)
            and all(entry.is_counted for entry in waiting),
            "oldest_due": oldest and {"at": format_timestamp(oldest.oldest), "namespace": oldest.namespace},
            "running": sum(entry.tasks[State.LEASED] for entry in namespaces),
            "consumers": None if consumers is None else sum(len(items) for items in consumers.values()),
            "done_last_hour": charts.done,
            "dead": sum(entry.tasks[State.DEAD] for entry in namespaces),
            "most_dead": with_dead and {"namespace": with_dead.name, "tasks": with_dead.tasks[State.DEAD]},
            "charted_namespaces": len(charted),
            "step_s": charts.step_s,
            "from": format_timestamp(charts.at - charts.window),
            "to": format_timestamp(charts.at + charts.window),
            "bars": _sum_bars(charts.bars.values()),
            "lateness": list(charts.lateness),
            "namespaces": [
                {
                    "name": entry.name,
                    "paused": entry.paused,
                    "alert_kind": alert_kinds.get(entry.name),
                    "scheduled": entry.tasks[State.SCHEDULED],
                    "leased": entry.tasks[State.LEASED],
                    "dead": entry.tasks[State.DEAD],
                    "due_since": entry.due_since and format_timestamp(entry.due_since),
                    "overdue": overdue[entry.name].tasks if entry.name in overdue else 0,
                    "consumers": None if consumers is None else len(consumers.get(entry.name, ())),
                    "bars": charts.bars.get(entry.name, {}),
                }
                for entry in listed
            ],
            "errors": [
                {
                    "example": group.example,
                    "namespaces": group.namespaces,
                    "tasks": group.tasks,
                    "since": format_timestamp(group.since),
                    "last": format_timestamp(group.last),
                    "search": group.search,
                }
                for group in charts.errors
            ],
        }
        return json.dumps(content).encode()

    async def _consumers(self, grant: Grant, notes: list[str]) -> dict[str, list[Row]] | None:
        """Return the connected consumers of each namespace in `grant`, or None if there is no leader.

        If some are omitted, add a note to `notes`.
        """
        connected = await self._live.rows("consumers", grant.patterns)
        if connected is None:
            return None
        if connected.is_truncated:
            notes.append(f"Only {len(connected.rows):,} subscriptions of consumers are counted.")
        found: dict[str, list[Row]] = defaultdict(list)
        for row in connected.rows:
            found[row["namespace"]].append(row)
        return found

    async def _refresh_charts(
        self, view: _View, user: str, scope: _ChartScope, counted: tuple[int, int], now: datetime
    ) -> None:
        """Recompute the charts of `view`. On failure, keep the previous ones and record the problem."""
        started_s = time.monotonic()
        try:
            view.charts = replace(await self._query_charts(user, scope, now), counted=counted)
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
            elapsed_s = time.monotonic() - started_s
            usual_s = min(_REFRESH_FACTOR * min(elapsed_s, view.last_refresh_s), _MAX_REFRESH_S)
            view.refresh_task, view.last_refresh_s = None, elapsed_s
            view.early_refresh_at_s = started_s + min(_EARLY_REFRESH_FACTOR * elapsed_s, _MAX_REFRESH_S)
            view.refresh_at_s = max(started_s + usual_s, view.early_refresh_at_s)

    async def _query_charts(self, user: str, scope: _ChartScope, now: datetime) -> _Charts:
        begin, end = now - _WINDOW, now + _WINDOW
        if not scope.charted:
            return _Charts(now)
        recent, hour_ago = _to_sql(now - _RECENT), _to_sql(now - _HOUR)
        with_lanes = await asyncio.to_thread(
            _filter_with_lanes, require_open(self._state.reader()), scope.charted
        )
        chart, sizes, errors, hour, blocked_rows = await asyncio.gather(
            self._select(user, _CHART, scope.charted, begin, end),
            self._select(user, _LATENESS, scope.charted, begin, now),
            self._select(user, _ERRORS, scope.for_errors, begin, end, before=hour_ago),
            self._select(user, _LAST_HOUR, scope.counted, now - _HOUR, now, before=recent),
            self._select(user, _BLOCKED, with_lanes, begin, now, before=recent, after=recent),
        )
        if (step_s := _choose_step_s(chart, now)) != _STEP_S:
            chart, sizes = await asyncio.gather(
                self._select(user, _CHART, scope.charted, begin, end, step_s=step_s),
                self._select(user, _LATENESS, scope.charted, begin, now, step_s=step_s),
            )
        for query in _ERRORS_OF_OLD_TASKS:
            errors += await self._select(
                user, query, scope.for_errors, _EARLIEST, begin, before=hour_ago, after=_to_sql(begin)
            )
        return _Charts(
            now,
            _build_bars(chart),
            _quantiles(sizes, step_s),
            _group_errors(errors),
            sum(row["done"] or 0 for row in hour),
            {row["namespace"]: row["tried"] or 0 for row in hour},
            [_to_blocked_lane(row) for row in blocked_rows if row["n"] >= MIN_FAILING_TASKS],
            len(errors) >= _MAX_ERROR_ROWS or len({row["error"] for row in errors}) > _MAX_CHARTED,
            step_s,
        )

    async def _select(
        self,
        user: str,
        query: str,
        names: Sequence[str],
        begin: datetime,
        end: datetime,
        *,
        before: str = "",
        after: str = "",
        step_s: int = _STEP_S,
    ) -> list[Row]:
        """Run the SQL `query` as `user`, with a filter on namespace and due time.

        The filter replaces ``{where}`` in `query`. It selects tasks in the namespaces `names` with a due time
        in ``[begin, end)``. `before` is the value for an optional ``?`` placeholder that precedes the filter.
        `after` is the value for one that follows the filter. `step_s` replaces ``{step_s}``.
        """
        if not names:
            return []
        placeholders = ", ".join("?" * len(names))
        where = f"namespace IN ({placeholders}) AND deliver_at >= ? AND deliver_at < ?"
        params = [before, *names, _to_sql(begin), _to_sql(end), after]
        statement = query.format(where=where, step_s=step_s)
        return await self._queries.rows(user, statement, [entry for entry in params if entry])


def _check_long_attempts(consumers: Mapping[str, Sequence[Row]]) -> list[Alert]:
    """Return an alert for each namespace in which an attempt has run unusually long."""
    alerts = []
    for namespace, rows in consumers.items():
        age_s, name = max(
            ((row.get("long_attempt_seconds") or 0, row["name"]) for row in rows), default=(0, "")
        )
        if age_s:
            alerts.append(create_long_attempt_alert(namespace, name, timedelta(seconds=age_s)))
    return alerts


def _check_incompatibilities(consumers: Mapping[str, Sequence[Row]]) -> list[Alert]:
    """Return an alert for each namespace in which a worker has left tasks for another version of the code."""
    found = {
        namespace: create_incompatibility_alert(namespace, row["name"], row["incompatibility"])
        for namespace, rows in consumers.items()
        for row in rows
        if row.get("incompatibility")
    }
    return list(found.values())


def _check_unserved(
    reader: TaskReader, namespaces: Sequence[_Namespace], consumers: Mapping[str, Sequence[Row]]
) -> list[Alert]:
    """Return alerts for the namespaces ``APP.NAME`` that have work but that no worker of ``APP`` serves.

    If an application has no consumers at all, it may poll or be scaled to zero, so only its overdue tasks are
    reported. This function blocks, so run it in a thread.
    """
    if sum(map(len, consumers.values())) >= MAX_CONSUMER_ROWS:
        return []  # The missing consumers may have been omitted.
    applications = {name.partition(".")[0] for name in consumers if "." in name}
    unserved = (
        entry
        for entry in namespaces
        if entry.name not in consumers and not entry.paused and entry.name.partition(".")[0] in applications
        if "." in entry.name
    )
    alerts = []
    with suppress(StorageError):  # A snapshot is replacing the state.
        for entry in islice(unserved, _MAX_QUERIED):
            has_schedule = any(not schedule.plan.paused for schedule in reader.schedules(entry.name))
            if (tasks := entry.tasks[State.SCHEDULED]) or has_schedule:
                alerts.append(create_unserved_alert(entry.name, tasks, has_schedule=has_schedule))
    return alerts[:_MAX_LISTED]


def _check_pauses_and_quotas(
    reader: TaskReader, grant: Grant, namespaces: Sequence[_Namespace], now: datetime
) -> list[Alert]:
    """Return alerts for pauses that delay tasks, and for full quotas. This blocks, so run it in a thread."""
    pauses, quotas = list[Alert](), list[Alert]()
    with suppress(StorageError):  # A snapshot is replacing the state.
        for entry in islice(
            (one for one in namespaces if one.paused and one.tasks[State.SCHEDULED]), _MAX_QUERIED
        ):
            if (due_us := reader.due_since_us(entry.name, int(now.timestamp() * 1e6))) is not None:
                pauses += check_pause(entry.name, datetime.fromtimestamp(due_us / 1e6, UTC), now)
        for quota in reader.quotas():
            for name, limit in quota.limits.items() if grant.allows(quota.name.decode()) else ():
                quotas += check_quota(
                    quota.name.decode(), name, limit, getattr(quota, name.replace("max", "used"))
                )
    return pauses[:_MAX_LISTED] + quotas[:_MAX_LISTED]


class _FirstDue(NamedTuple):
    due_us: int | None
    tasks: Mapping[State, int]
    read_us: int
    until_us: int

    def is_valid(self, tasks: Mapping[State, int], now_us: int) -> bool:
        """Return True if this cache entry can still be used.

        The entry becomes invalid in either of these cases:

        - The namespace's current task counts, `tasks`, differ from the counts at the time of caching.
        - The cached due time was in the future when it was read, and `now_us` has since reached it. The task
          may have been postponed in the meantime, so the time must be read again.
        """
        became_due = self.due_us is not None and self.read_us < self.due_us <= now_us
        return self.tasks == tasks and not became_due


class FirstDueCache:
    """A cache of the earliest due time among the tasks of each namespace.

    Without the cache, each request for the console's overview would read this time from the store for every
    namespace, and there can be thousands. Each lookup evicts the expired entries, so the entries of deleted
    namespaces do not accumulate.
    """

    def __init__(self) -> None:
        self._entries: dict[str, _FirstDue] = {}

    def since(
        self, reader: TaskReader, waiting: Mapping[str, Mapping[State, int]], now_us: int
    ) -> dict[str, int]:
        """Return the due time of the oldest due task that is not leased, for each namespace that has one.

        Args:
            reader: Reads the due times that are not cached.
            waiting: The namespaces to check, each with its current task counts by state.
            now_us: The time at which a task must be due, in microseconds since the epoch.
        """
        # Several threads can run this method, so it builds a new dictionary and never changes the shared one.
        entries = {name: entry for name, entry in self._entries.items() if now_us <= entry.until_us}
        outdated = [
            name
            for name, tasks in waiting.items()
            if name not in entries or not entries[name].is_valid(tasks, now_us)
        ]
        all_dues = reader.first_dues_us() if len(outdated) > _MAX_SINGLE_READS else None
        for name in outdated:
            due_us = reader.first_due_us(name) if all_dues is None else all_dues.get(name)
            # Add jitter so that the entries do not all expire at the same time.
            until_us = now_us + int(_DUE_TTL_US * (0.5 + random()))  # noqa: S311
            entries[name] = _FirstDue(due_us, waiting[name], now_us, until_us)
        self._entries = entries
        firsts = {name: entries[name].due_us for name in waiting}
        return {name: due_us for name, due_us in firsts.items() if due_us is not None and due_us <= now_us}


def _read_namespaces(
    reader: TaskReader, grant: Grant, now: datetime, dues: FirstDueCache
) -> list[_Namespace]:
    """Read the task statistics of the namespaces that `grant` allows, and return them largest first.

    This function blocks on disk reads, so run it in a thread.
    """
    now_us = int(now.timestamp() * 1e6)
    counts, no_tasks = reader.counts_of_namespaces(), dict.fromkeys(State, 0)
    settings = {
        name: one for name, one in reader.namespaces().items() if grant.everything or grant.allows(name)
    }
    paused = {name: one.is_paused(now_us) for name, one in settings.items()}
    tasks = {name: counts.get(name, no_tasks) for name in paused}
    waiting = {name: items for name, items in tasks.items() if items[State.SCHEDULED] and not paused[name]}
    since = dues.since(reader, waiting, now_us - _LATE_US)
    found = [
        _Namespace(
            name,
            paused[name],
            items,
            datetime.fromtimestamp(since[name] / 1e6, UTC) if name in since else None,
            settings[name],
        )
        for name, items in tasks.items()
    ]
    return sorted(found, key=lambda entry: (-entry.size, entry.name))


def _find_overdue(
    reader: TaskReader,
    namespaces: Sequence[_Namespace],
    consumers: Mapping[str, Sequence[Row]] | None,
    now: datetime,
) -> list[OverdueNamespace]:
    """Return up to `_MAX_QUERIED` namespaces with overdue tasks, longest wait first. Run this in a thread."""
    since = {entry.name: entry.due_since for entry in namespaces if entry.due_since is not None}
    entries = {entry.name: entry for entry in namespaces}
    names = sorted(since, key=since.__getitem__)[:_MAX_QUERIED]
    late_us = int((now - _LATE).timestamp() * 1e6)
    found = []
    for name in names:
        limit = _MAX_OVERDUE // len(names)
        try:
            tasks = reader.count_due(name, late_us, limit)
        except StorageError:
            tasks = 0  # The state is being replaced.
        connected = None if consumers is None else consumers.get(name, ())
        credit = sum(0 if entry["draining"] else entry["credit"] for entry in connected or ())
        consumer_count = None if connected is None else len(connected)
        found.append(
            OverdueNamespace(
                *(name, max(1, tasks), since[name], consumer_count, credit),
                is_counted=tasks < limit,
                running=entries[name].tasks[State.LEASED],
                max_concurrency=entries[name].settings.max_concurrency,
                rate_limit=entries[name].settings.rate_limit,
            )
        )
    return found


def _check_schedules(reader: TaskReader, grant: Grant, now_us: int, notes: list[str]) -> list[Alert]:
    """Return alerts for the schedules that are late or have skipped runs, in the namespaces of `grant`.

    If some are omitted, add a note to `notes`. This function blocks, so run it in a thread.
    """
    found = []
    try:
        names = (
            entry for entry in reader.late_schedules(now_us - _LATE_SCHEDULE_US) if grant.allows(entry[0])
        )
        for namespace, name in islice(names, _MAX_LISTED):
            if (schedule := reader.schedule(namespace, name)) is not None and schedule.is_due(now_us):
                error = find_error(schedule, reader.quotas_covering(namespace), now_us)
                lateness = timedelta(microseconds=schedule.lateness_us(now_us))
                found.append(create_late_schedule_alert(namespace, name, lateness, str(error or "")))
        skipping = _find_skipping_schedules(reader, grant, now_us, notes)
        found += islice(skipping, _MAX_LISTED)
        if next(names, None) or next(skipping, None):
            notes.append(f"At most {_MAX_LISTED} late and {_MAX_LISTED} skipping schedules are listed.")
    except StorageError:
        return []  # A snapshot is replacing the state.
    return found


def _find_skipping_schedules(
    reader: TaskReader, grant: Grant, now_us: int, notes: list[str]
) -> Iterator[Alert]:
    """Yield an alert for each active schedule that has recently skipped an occurrence."""
    histories = (entry for entry in reader.schedule_histories() if grant.allows(entry[0]))
    for namespace, name, history in islice(histories, _MAX_CHECKED_SCHEDULES):
        skip = next((outcome for outcome in history.recent[:2] if outcome.kind in SKIP_CAUSES), None)
        if skip is None or skip.at_us < now_us - _RECENT_SKIP_US:
            continue
        if (schedule := reader.schedule(namespace, name)) is not None and not schedule.plan.paused:
            yield create_skipping_schedule_alert(namespace, name, skip.kind, skip.count, skip.task_id)
    if next(histories, None):
        notes.append(f"Only {_MAX_CHECKED_SCHEDULES:,} schedules are checked for skipped runs.")


def _filter_with_lanes(reader: TaskReader, names: Iterable[str]) -> list[str]:
    """Return the namespaces in `names` that use groups or limit keys."""
    try:
        return [name for name in names if reader.has_lanes(name)]
    except StorageError:
        return []  # The state is being replaced. The next charts will include them.


def _to_blocked_lane(row: Row) -> BlockedLane:
    kind, name = ("group", row["group_name"]) if row["group_name"] else ("limit key", row["limit_key"])
    return BlockedLane(row["namespace"], kind, name, int(row["n"]), _from_sql(row["since"]))


def _count_tasks(namespaces: Iterable[_Namespace]) -> tuple[int, int]:
    """Return the total number of tasks and the number of finished (done or dead) tasks in `namespaces`.

    The total covers scheduled, leased, done and dead tasks. Paused namespaces are excluded from both numbers.
    """
    tasks = [entry.tasks for entry in namespaces if not entry.paused]
    finished = sum(counts[State.DONE] + counts[State.DEAD] for counts in tasks)
    return finished + sum(counts[State.SCHEDULED] + counts[State.LEASED] for counts in tasks), finished


def _choose_step_s(rows: Sequence[Row], now: datetime) -> int:
    """Return the shortest slot width at which the charts cover `rows`, whose slots are `_STEP_S` wide."""
    edges_s = [(row["slot"] + edge) * _STEP_S for row in rows for edge in (0, 1)]
    reach_s = max((abs(edge_s - now.timestamp()) for edge_s in edges_s), default=_WINDOW.total_seconds())
    return next((step_s for step_s in _SHORT_STEPS_S if reach_s <= _SLOTS * step_s), _STEP_S)


def _build_bars(rows: Sequence[Row]) -> dict[str, dict[int, list[int]]]:
    bars: dict[str, dict[int, list[int]]] = defaultdict(lambda: defaultdict(lambda: [0, 0, 0, 0]))
    for row in rows:
        match row["state"]:
            case "done":
                kind = 0
            case "dead" | "expired":
                kind = 3
            case "canceled":
                continue
            case "scheduled" if row["tried"]:
                kind = 2
            case _:
                kind = 1
        bars[row["namespace"]][row["slot"]][kind] += row["n"]
    return bars


def _sum_bars(bars_by_namespace: Iterable[Mapping[int, Sequence[int]]]) -> dict[int, list[int]]:
    total: dict[int, list[int]] = {}
    for bars in bars_by_namespace:
        for slot, bar in bars.items():
            total[slot] = [a + b for a, b in zip(total.get(slot, (0, 0, 0, 0)), bar, strict=True)]
    return total


def _quantiles(rows: Sequence[Row], step_s: int) -> list[Row]:
    """Return the median and 99th percentile of lateness for each time slot, from histogram rows."""
    slots: dict[int, list[tuple[int, int]]] = defaultdict(list)
    for row in rows:
        slots[row["slot"]].append((row["size"], row["n"]))

    def quantile(sizes: Sequence[tuple[int, int]], part: float) -> int:
        rank, seen = part * sum(count for _, count in sizes), 0
        for size, count in sizes:
            seen += count
            if seen >= rank:
                return round(2 ** ((size + 1) / 2) - 1)
        return 0

    return [
        {
            "at": format_timestamp(datetime.fromtimestamp((slot + 0.5) * step_s, UTC)),
            "p50_ms": quantile(sorted(sizes), 0.5),
            "p99_ms": quantile(sorted(sizes), 0.99),
        }
        for slot, sizes in sorted(slots.items())
    ]


def _group_errors(rows: Sequence[Row]) -> list[ErrorGroup]:
    """Group SQL result rows by error, and return the groups with the most frequent error first.

    Each input row describes one error in one namespace.
    """
    errors: dict[str, list[Row]] = defaultdict(list)
    for row in rows:
        errors[row["error"]].append(row)
    groups = [
        ErrorGroup(
            fingerprint=items[0]["error"],
            example=items[0]["example"],
            namespaces=list(dict.fromkeys(row["namespace"] for row in items)),
            tasks=sum(row["n"] for row in items),
            dead=sum(row["dead"] for row in items),
            recently_dead=sum(row["died"] or 0 for row in items),
            since=min(_from_sql(row["since"]) for row in items),
            last=max(_from_sql(row["last"] or row["since"]) for row in items),
            first_due=min((_from_sql(row["first_due"]) for row in items if "first_due" in row), default=None),
        )
        for items in errors.values()
    ]
    return sorted(groups, key=lambda group: -group.tasks)[:_MAX_CHARTED]


def _to_sql(at: datetime) -> str:
    return at.strftime("%Y-%m-%d %H:%M:%S.%f")


def _from_sql(text: str) -> datetime:
    return datetime.fromisoformat(text).replace(tzinfo=UTC)
