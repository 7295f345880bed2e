"""Serves ``GET /v1/overview``, the alerts and task statistics on the console's start page."""

import asyncio
import json
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from functools import partial
from itertools import chain
from typing import Final

from starlette.requests import Request
from starlette.responses import Response

from z4sql.access.users import EVERYTHING, Grant
from z4sql.server.diagnostics.activity import Row
from z4sql.server.diagnostics.alerts import Alert, ErrorGroup, join_namespaces
from z4sql.server.diagnostics.namespaces import Workload
from z4sql.server.rpc.auth import OVERVIEW, Guard
from z4sql.server.services.alerts import Alerts, Diagnosis
from z4sql.server.services.context import ServiceContext
from z4sql.server.services.shared_results import QueryResult, SharedResult, create_for_each_grant
from z4sql.server.web.charts import Charts, read_charts, sum_bars
from z4sql.server.web.gateway import CONTENT_TYPE
from z4sql.server.web.sql import ANONYMOUS_USER, SqlQueries
from z4sql.tasks.formats.record import State
from z4sql.times import format_timestamp

_MAX_CACHE_AGE_S: Final = 4.5
"""Maximum age of a cached response, in seconds. The console polls every 5 seconds."""
_WAIT_S: Final = 0.7
"""How long a request waits for the SQL queries before it responds without their results, in seconds."""
_MAX_LISTED: Final = 12


class Overview:
    """Computes and caches the console's overview. `respond` is the HTTP endpoint."""

    def __init__(
        self, context: ServiceContext, alerts: Alerts, queries: SqlQueries, guard: Guard | None
    ) -> None:
        self._recency = context.recency
        self._alerts = alerts
        self._queries = queries
        self._guard = guard
        self._get_charts = create_for_each_grant(QueryResult[Charts])
        self._get_response = create_for_each_grant(SharedResult[bytes])

    async def respond(self, request: Request) -> Response:
        admitted = self._guard and self._guard.admit_request(OVERVIEW, request)
        user = admitted.user_name if admitted else ANONYMOUS_USER
        grant = admitted.grant if admitted else EVERYTHING

        # The page must not show older alerts than the table has shown.
        compute = partial(self._compute, user, grant)
        response = await self._get_response(grant).get(compute, self._alerts.get_listed_s(grant))
        return Response(response, headers={"cache-control": "no-store"}, media_type=CONTENT_TYPE)

    async def _compute(self, user: str, grant: Grant) -> bytes:
        started_s = time.monotonic()
        workload = await self._alerts.read_workload(grant)
        charts = self._get_charts(grant)
        read = partial(read_charts, partial(self._queries.rows, user), workload)
        diagnosis, has_charts = await asyncio.gather(
            self._alerts.diagnose(user, grant, workload, _WAIT_S),
            charts.refresh(read, workload.count_tasks(), _WAIT_S),
        )

        # While queries are running, the next request must not reuse this response.
        is_complete = diagnosis.is_complete and has_charts
        problem = diagnosis.problem or charts.problem
        if is_complete or problem:
            self._get_response(grant).valid_until_s = started_s + _MAX_CACHE_AGE_S

        content = _encode(workload, charts.value or Charts(workload.at), diagnosis)
        content |= {"lag_ms": self._recency.lag_ms, "is_complete": is_complete, "chart_error": problem}
        return json.dumps(content).encode()


def _encode(workload: Workload, charts: Charts, diagnosis: Diagnosis) -> dict[str, object]:
    alerts = diagnosis.alerts
    namespaces = workload.namespaces
    overdue = workload.overdue
    consumers = workload.consumers
    oldest = min(overdue, key=lambda entry: entry.oldest, default=None)
    with_dead = max(namespaces, key=lambda entry: entry.tasks[State.DEAD], default=None)

    worker_count = None
    if consumers is not None:
        worker_count = _count_workers(chain.from_iterable(consumers.values()))
    badges = _choose_badges(workload, alerts)

    return {
        "at": format_timestamp(workload.at),
        "notes": diagnosis.notes,
        "alerts": [asdict(alert) for alert in alerts if not alert.is_pause],
        "paused": [entry.name for entry in namespaces if entry.paused],
        "badges": badges,
        "namespaces_total": len(namespaces),
        "overdue": sum(entry.tasks for entry in overdue),
        "overdue_is_exact": workload.has_all_overdue,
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
        "errors": [_encode_error(group) for group in diagnosis.activity.errors],
    }


def _count_workers(subscriptions: Iterable[Row]) -> int:
    return len({row["name"] for row in subscriptions})


def _choose_badges(workload: Workload, alerts: Sequence[Alert]) -> dict[str, str]:
    """Return the kind of each namespace's first alert. The badge of the kind "late" reads "overdue"."""
    overdue = {entry.namespace for entry in workload.overdue}

    badges: dict[str, str] = {}
    for alert in alerts:
        for name in alert.namespaces:
            if alert.kind != "late" or name in overdue:
                badges.setdefault(name, alert.kind)
    return badges


def _encode_namespaces(workload: Workload, charts: Charts, badges: Mapping[str, str]) -> list[Row]:
    """Return the namespaces that the overview lists: first those with an alert, and then the active ones."""
    consumers = workload.consumers
    due_since = {entry.namespace: format_timestamp(entry.oldest) for entry in workload.overdue}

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
            "due_since": due_since.get(entry.name),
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
