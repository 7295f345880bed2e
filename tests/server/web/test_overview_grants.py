"""Tests that users with overlapping grants get their own alerts, although they share the caches."""

import asyncio
from itertools import permutations
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from starlette.requests import Request

from tests.server.services.contexts import build_context
from tests.tasks.task_log import TaskLog, opened
from z4sql.access.users import Grant
from z4sql.server.services import shared_results
from z4sql.server.services.alerts import Alerts
from z4sql.server.services.live_tables import LiveRows
from z4sql.server.web import overview
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.reading.reader import TaskReader

NAMES = ("billing", "mail", "mailer", "shop")
READABLE = {
    ("mail",): {"mail"},
    ("mail*",): {"mail", "mailer"},
    ("billing", "mail"): {"billing", "mail"},
    ("mail", "shop"): {"mail", "shop"},
    ("*",): set(NAMES),
}


async def test_cached_overview_has_exactly_the_namespaces_of_its_grant(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (overview, shared_results):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: 1_000.0))
    log, machine = TaskLog(), opened(tmp_path)
    log.create(machine, [NewTask(name) for name in NAMES])
    context = build_context(reader=TaskReader(machine.store), now_us=log.wall_us + 3_600_000_000)
    live: Any = SimpleNamespace(rows=lambda *_: asyncio.sleep(0, LiveRows([])))
    sql: Any = SimpleNamespace(rows=lambda *_: asyncio.sleep(0, []))
    history: Any = SimpleNamespace(
        judge=lambda: asyncio.sleep(0, SimpleNamespace(list_problems=list)), list_rejections=list
    )
    guard: Any = SimpleNamespace(
        admit_request=lambda _, request: SimpleNamespace(user_name="ann", grant=Grant(request["patterns"]))
    )
    for first, second in permutations(READABLE, 2):
        service = Alerts(context, live, history, sql.rows)
        endpoint = overview.Overview(context, service, sql, guard)
        for patterns in (first, second, first):
            response = await endpoint.respond(Request({"type": "http", "patterns": patterns}))
            shown = {name for name in NAMES if f'"{name}"'.encode() in response.body}
            assert shown == READABLE[patterns], (first, second)
        alerts = await service.list_rows("ann", Grant(second))
        assert {row.get("namespace") for row in alerts.rows} - {None} == READABLE[second], (first, second)
