"""Tests for the overview endpoint and the data that it caches between responses."""

import asyncio
import json
import time
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.request import urlopen

import pytest
from grpc import StatusCode
from starlette.requests import Request

from tests.server.services.contexts import build_context
from tests.sql_queries import query
from tests.tasks.life_history import History
from tests.tasks.stores import add_tasks, open_machine
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import is_serving_sql
from z4sql.client import NewTask as NewClientTask
from z4sql.server.rpc.errors import CallError
from z4sql.server.services import shared_results
from z4sql.server.services.alerts import Alerts
from z4sql.server.services.live_tables import LiveRows
from z4sql.server.web import overview
from z4sql.server.web.overview import Overview
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.ordering.waits import NEVER
from z4sql.tasks.reading.reader import TaskReader
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

SECOND_US = 1_000_000
NOW_US = 1_700_000_000 * SECOND_US


def test_bulk_first_due_times_match_per_namespace_reads(tmp_path: Path) -> None:
    machine = open_machine(tmp_path / "state", offset_us=0)
    history = History(5, machine)
    history.grow(300)
    add_tasks(machine, [NewTask(f"n{n}", {}, b"", NOW_US, priority=n) for n in range(10)])
    add_tasks(machine, [NewTask("grouped", {}, b"", NOW_US, group=str(n)) for n in range(10)])
    reader = TaskReader(machine.store)
    due = reader.due_reader()
    each = {name.encode(): due.find_first_us(name.encode(), NEVER) for name in reader.counts_of_namespaces()}
    assert due.first_waiting_by_namespace() == {
        name: due_us for name, due_us in each.items() if due_us != NEVER
    }
    machine.close()


def test_overdue_count_includes_grouped_and_prioritized_tasks(tmp_path: Path) -> None:
    machine = open_machine(tmp_path / "state", offset_us=0)
    due = TaskReader(machine.store).due_reader()
    due_us, later_us = NOW_US - SECOND_US, NOW_US + SECOND_US
    add_tasks(machine, [NewTask("mail", {}, b"", due_us)] * 20 + [NewTask("mail", {}, b"", later_us)] * 7)
    add_tasks(machine, [NewTask("mail", {}, b"", due_us, group="one after another")] * 5)
    add_tasks(machine, [NewTask("mail", {}, b"", due_us, priority=3)] * 4)
    assert due.examine_due(b"mail", NOW_US, 1_000)[::2] == (29, True)
    assert due.examine_due(b"mail", NOW_US, 8)[::2] == (16, False)
    assert due.examine_due(b"mail", later_us, 1_000)[::2] == (36, True)
    assert due.examine_due(b"other", NOW_US, 1_000)[::2] == (0, True)
    machine.close()


async def test_overview_is_incomplete_until_charts_are_loaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The overview is marked as incomplete until the data for its charts has been loaded.

    Otherwise a page that is opened just as the first tasks arrive would show no deliveries and no problems.
    """

    class Sql:
        ready = asyncio.Event()
        problem: CallError | None = None

        async def rows(self, _user: str, _query: str, _params: Sequence[object]) -> list[Mapping[str, Any]]:
            await self.ready.wait()
            if self.problem:
                raise self.problem
            return []

    class Leader:
        async def rows(self, _table: str, _patterns: object) -> LiveRows:
            return LiveRows([])

    monkeypatch.setattr(overview, "_MAX_CACHE_AGE_S", 0.0)
    machine = open_machine(tmp_path / "state", offset_us=0)
    reader = TaskReader(machine.store)
    context, sql = build_context(reader=reader, now_us=NOW_US), Sql()
    health = SimpleNamespace(list_problems=list)
    monitor = SimpleNamespace(judge=lambda: asyncio.sleep(0, health), list_rejections=list)
    endpoint = Overview(context, Alerts(context, Leader(), monitor, sql.rows), sql, None)

    async def fetch_overview() -> dict[str, Any]:
        return dict(json.loads((await endpoint.respond(Request({"type": "http"}))).body))

    async def is_complete() -> bool:
        return bool((await fetch_overview())["is_complete"])

    assert await is_complete(), "there is nothing to count"
    add_tasks(machine, [NewTask("mail", {}, b"", NOW_US)])
    assert not await is_complete()
    Sql.ready.set()
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while not await is_complete():
            await asyncio.sleep(0.01)
        Sql.ready.clear()
        hour_s = 3600
        monkeypatch.setattr(
            shared_results, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + hour_s)
        )
        assert not await is_complete(), "the charts are an hour old"
        Sql.ready.set()
        Sql.problem = CallError(StatusCode.UNAVAILABLE, "SQL is disabled")
        add_tasks(machine, [NewTask("mail", {}, b"", NOW_US)] * 9)
        while not (now := await fetch_overview())["chart_error"]:
            await asyncio.sleep(0.01)
    assert now["chart_error"] == "SQL is disabled" and not now["is_complete"]
    machine.close()


def test_sleep_neither_hides_a_failure_nor_counts_as_lateness() -> None:
    with TestCluster(rpc_timeout=HANG_TIMEOUT_S) as cluster:
        client = cluster.client
        for namespace, sleep in (("long", timedelta(days=14)), ("short", timedelta(hours=1))):
            client.namespaces.set(namespace, min_backoff=timedelta(hours=1))
            for outcome in ("dead", "nack"):
                client.create(namespace, metadata={"outcome": outcome})
            with client.consume(namespace, limit=2) as deliveries:
                for delivery in deliveries:
                    delivery.sleep("trial", sleep)
            cluster.clock.advance(sleep)
            with client.consume(namespace, limit=2) as deliveries:
                for delivery in deliveries:
                    getattr(delivery, delivery.task.metadata["outcome"])("offer rejected")

        def fetch_complete() -> Any:
            with urlopen(f"http://{cluster.address}/v1/overview", timeout=HANG_TIMEOUT_S) as response:  # noqa: S310
                content = json.load(response)
            return sum(error["tasks"] for error in content["errors"]) == 4 and content

        content = wait_for(fetch_complete, "the errors of all four tasks")
        (error,) = content["errors"]
        assert sorted(error["namespaces"]) == ["long", "short"]
        assert "from" not in error["search"], "the link must include the tasks that were due long ago"
        assert all(point["p99_ms"] < 3_600_000 for point in content["lateness"])


def test_lateness_includes_the_deliveries_of_a_backlog_that_is_older_than_the_charts() -> None:
    with TestCluster(rpc_timeout=HANG_TIMEOUT_S) as cluster:
        client = cluster.client
        for _ in range(3):
            client.create("mail")
        for hours in (1, 8):
            cluster.clock.advance(timedelta(hours=hours))
            with client.consume("mail", limit=1) as deliveries:
                for delivery in deliveries:
                    delivery.ack()
        client.create("mail")

        def fetch_complete() -> Any:
            with urlopen(f"http://{cluster.address}/v1/overview", timeout=HANG_TIMEOUT_S) as response:  # noqa: S310
                content = json.load(response)
            return content["is_complete"] and content

        content = wait_for(fetch_complete, "the charts")
        assert [point["p99_ms"] // 3_600_000 for point in content["lateness"]] == [9]


def test_error_dates_from_its_first_failure_and_not_from_a_due_time_or_a_retry() -> None:
    with TestCluster(rpc_timeout=HANG_TIMEOUT_S) as cluster:
        client = cluster.client
        client.namespaces.set("mail", min_backoff=timedelta(minutes=10), max_backoff=timedelta(minutes=10))
        task_id = client.create("mail")
        for _ in range(2):
            cluster.clock.advance(timedelta(hours=1))
            with client.consume("mail", limit=1) as deliveries:
                for delivery in deliveries:
                    delivery.nack("offer rejected")
        task = client.get("mail", task_id)
        (failure,) = task.failures

        def fetch_latest_error() -> Any:
            with urlopen(f"http://{cluster.address}/v1/overview", timeout=HANG_TIMEOUT_S) as response:  # noqa: S310
                return next(iter(json.load(response)["errors"]), None)

        since = datetime.fromisoformat(wait_for(fetch_latest_error, "the error")["since"])
        assert abs(since - failure.first_at) < timedelta(seconds=1)


def test_failures_without_an_error_text_cause_alerts() -> None:
    with TestCluster(rpc_timeout=HANG_TIMEOUT_S) as cluster:
        client = cluster.client
        long_ago = cluster.clock.now() - timedelta(days=2)
        for namespace, deliver_at in (("recent", None), ("old", long_ago)):
            client.namespaces.set(namespace, min_backoff=timedelta(hours=1))
            client.create_many([NewClientTask(namespace, deliver_at=deliver_at)] * 20)
            with client.consume(namespace, limit=20) as deliveries:
                for number, delivery in enumerate(deliveries):
                    fail = delivery.dead if number % 2 else delivery.nack
                    fail("")

        client.namespaces.set("orders", min_backoff=timedelta(hours=1))
        client.create_many([NewClientTask("orders", group="order 7")] * 2)
        with client.consume("orders", limit=1) as deliveries:
            next(iter(deliveries)).nack()

        cluster.clock.advance(timedelta(minutes=15))
        wait_for(lambda: is_serving_sql(cluster.sql_port), "the SQL port")
        sql = "SELECT kind, tasks FROM alerts WHERE kind IN ('failing', 'dead') OR message LIKE '%stuck%'"
        expected = [("dead", 20), ("failing", 21), ("late", 1)]
        wait_for(lambda: sorted(query(cluster.sql_port, sql)) == expected, "the alerts")


def test_error_is_named_after_its_most_frequent_message() -> None:
    with TestCluster(rpc_timeout=HANG_TIMEOUT_S) as cluster:
        errors = ["no order 1", "no order 2", "no order 2", "no order 3"] * 3
        cluster.client.create_many([NewClientTask("mail")] * len(errors))
        with cluster.client.consume("mail", limit=len(errors)) as deliveries:
            for delivery in deliveries:
                delivery.dead(errors.pop())

        wait_for(lambda: is_serving_sql(cluster.sql_port), "the SQL port")
        sql = "SELECT tasks, error FROM alerts WHERE kind = 'dead'"
        wait_for(lambda: query(cluster.sql_port, sql) == [(12, "no order 2")], "the alert")
