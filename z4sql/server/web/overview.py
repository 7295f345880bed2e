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
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple

import structlog
from grpc import StatusCode
from starlette.requests import Request
from starlette.responses import Response

from raftcore import StorageError
from z4sql.access.users import EVERYTHING, Grant
from z4sql.server.diagnostics.alerts import Alert, BlockedLane, ErrorGroup
from z4sql.server.diagnostics.checks import Activity, Workload, compute_alerts
from z4sql.server.diagnostics.namespaces import (
    MAX_EXAMINED,
    FirstDueCache,
    NamespaceStatus,
    find_overdue,
    read_namespaces,
)
from z4sql.server.rpc.auth import OVERVIEW, Guard
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.methods import require_open
from z4sql.server.services.context import ServiceContext
from z4sql.server.services.live_tables import LiveRows, LiveTables
from z4sql.server.web.cluster_history import ClusterHistory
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
_MAX_CHARTED: Final = 20
"""Maximum number of namespaces in the charts. Those with overdue tasks come first, then the largest."""
_MAX_LISTED: Final = 12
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
    is_complete: bool = False
    """Whether the charts are current, so that the console need not repeat its request early."""
    problem: str = ""
    """See `_View.problem`."""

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
        reader = require_open(self._state.reader())
        workload = await self._read_workload(reader, grant)
        charts = await self._load_charts(view, user, workload)
        activity = Activity(charts.errors, charts.attempted, charts.held_up)
        alerts, notes = await asyncio.to_thread(compute_alerts, reader, grant, workload, activity)
        notes += _list_omissions(workload, charts)
        return _encode(workload, charts, [*self._history.list_alerts(), *alerts], notes)

    async def _read_workload(self, reader: TaskReader, grant: Grant) -> Workload:
        now = datetime.fromtimestamp(self._clock.now_us() / 1e6, UTC)
        try:
            namespaces = await asyncio.to_thread(read_namespaces, reader, grant, now, self._dues)
        except StorageError:
            problem = "this peer is installing a snapshot; retry shortly"
            raise CallError(StatusCode.UNAVAILABLE, problem, reason="STARTING", retry_ms=_RETRY_MS) from None
        consumers: dict[str, list[Row]] | None = None
        if (connected := await self._live.rows("consumers", grant.patterns)) is not None:
            consumers = {}
            for row in connected.rows:
                consumers.setdefault(row["namespace"], []).append(row)
        overdue = await asyncio.to_thread(find_overdue, reader, namespaces, consumers, now)
        return Workload(now, namespaces, overdue, consumers, connected is None or not connected.is_truncated)

    async def _load_charts(self, view: _View, user: str, workload: Workload) -> _Charts:
        """Return the cached charts of `view`. If they are due, first wait briefly for their refresh."""
        now, counted = workload.at, _count_tasks(workload.namespaces)
        if view.refresh_task is None and time.monotonic() - view.refresh_at_s > _MAX_REFRESH_S:
            view.charts = None  # Nobody has looked for a while. Old counts and errors would appear current.
        is_outdated = (view.charts or _Charts(now)).is_outdated(counted)
        refresh_at_s = view.early_refresh_at_s if is_outdated else view.refresh_at_s
        if view.refresh_task is None and time.monotonic() >= refresh_at_s:
            scope = _choose_scope(workload)
            view.refresh_task = asyncio.create_task(self._refresh_charts(view, user, scope, counted, now))
        if view.refresh_task is not None:
            await asyncio.wait((view.refresh_task,), timeout=_CHARTS_WAIT_S)
        charts = view.charts or _Charts(now)
        is_complete = view.charts is not None and not view.problem and not charts.is_outdated(counted)
        if not is_complete and not view.problem:
            view.started_s = 0.0  # The next request must not reuse this response.
        return replace(charts, is_complete=is_complete, problem=view.problem)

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
            [_to_blocked_lane(row) for row in blocked_rows],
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


def _choose_scope(workload: Workload) -> _ChartScope:
    largest = [entry for entry in workload.namespaces if not entry.paused]
    names = [entry.name for entry in largest]
    charted = list(dict.fromkeys([*(entry.namespace for entry in workload.overdue), *names]))
    # Search for errors in the namespaces with the most dead tasks and then the largest, even if others are
    # overdue.
    for_errors = [entry.name for entry in sorted(largest, key=lambda entry: -entry.tasks[State.DEAD])]
    return _ChartScope(charted[:_MAX_CHARTED], for_errors[:MAX_EXAMINED], names[:MAX_EXAMINED])


def _list_omissions(workload: Workload, charts: _Charts) -> Iterator[str]:
    """Yield a note for each limit that made the overview omit data."""
    if workload.consumers and not workload.has_all_consumers:
        yield f"Only {sum(map(len, workload.consumers.values())):,} subscriptions of consumers are counted."
    if (active := sum(not entry.paused for entry in workload.namespaces)) > MAX_EXAMINED:
        yield (
            "Errors, overdue alerts and the tasks done in the last hour each cover at most "
            f"{MAX_EXAMINED} of {active:,} namespaces."
        )
    if charts.has_more_errors:
        yield "Only the most frequent errors are shown and checked for alerts."


def _encode(workload: Workload, charts: _Charts, alerts: Sequence[Alert], notes: Sequence[str]) -> bytes:
    """Return the JSON response."""
    namespaces, waiting, consumers = workload.namespaces, workload.overdue, workload.consumers
    overdue = {entry.namespace: entry for entry in waiting}
    alert_kinds = {name: alert.kind for alert in reversed(alerts) for name in alert.namespaces}
    # The sort is stable, and `namespaces` has the largest first.
    listed = sorted(namespaces, key=lambda entry: (entry.name not in alert_kinds, entry.paused))[:_MAX_LISTED]
    oldest = min(waiting, key=lambda entry: entry.oldest, default=None)
    with_dead = max(namespaces, key=lambda entry: entry.tasks[State.DEAD], default=None)
    content = {
        "at": format_timestamp(workload.at),
        "is_complete": charts.is_complete,
        "chart_error": charts.problem,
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
        "charted_namespaces": len(_choose_scope(workload).charted),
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


def _filter_with_lanes(reader: TaskReader, names: Iterable[str]) -> list[str]:
    """Return the namespaces in `names` that use groups or limit keys."""
    try:
        return [name for name in names if reader.has_lanes(name)]
    except StorageError:
        return []  # The state is being replaced. The next charts will include them.


def _to_blocked_lane(row: Row) -> BlockedLane:
    kind, name = ("group", row["group_name"]) if row["group_name"] else ("limit key", row["limit_key"])
    return BlockedLane(row["namespace"], kind, name, int(row["n"]), _from_sql(row["since"]))


def _count_tasks(namespaces: Iterable[NamespaceStatus]) -> tuple[int, int]:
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
