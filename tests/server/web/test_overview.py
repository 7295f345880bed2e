"""Tests for the overview endpoint and the data that it caches between responses."""

import asyncio
import json
import time
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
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
from z4sql.server.services.cluster_monitor import ClusterMonitor
from z4sql.server.services.live_tables import LiveRows, LiveTables
from z4sql.server.web import overview
from z4sql.server.web.overview import Overview
from z4sql.server.web.sql import SqlQueries
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.reading.reader import TaskReader
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system

SECOND_US = 1_000_000
NOW_US = 1_700_000_000 * SECOND_US


def test_overdue_count_follows_a_reschedule_and_run_now() -> None:
    """Neither change affects the numbers of tasks by state."""
    with TestCluster(rpc_timeout=HANG_TIMEOUT_S) as cluster:

        def count_overdue() -> int:
            with urlopen(f"http://{cluster.address}/v1/overview", timeout=HANG_TIMEOUT_S) as response:  # noqa: S310
                return json.load(response)["overdue"]

        task_id = cluster.client.create("mail", delay=timedelta(days=1))
        assert count_overdue() == 0

        cluster.client.change_tasks("mail", "run_now")
        wait_for(lambda: count_overdue() == 1, "the overdue task")

        cluster.client.reschedule("mail", task_id, cluster.clock.now() + timedelta(days=3))
        wait_for(lambda: count_overdue() == 0, "the end of the backlog")


def test_bulk_first_due_times_match_per_namespace_reads(tmp_path: Path) -> None:
    machine = open_machine(tmp_path / "state", offset_us=0)
    history = History(5, machine)
    history.grow(300)
    add_tasks(machine, [NewTask(f"n{n}", {}, b"", NOW_US, priority=n) for n in range(10)])
    add_tasks(machine, [NewTask("grouped", {}, b"", NOW_US, group=str(n)) for n in range(10)])
    reader = TaskReader(machine.store)
    each = {name: reader.first_due_us(name) for name in reader.counts_of_namespaces()}
    assert reader.first_dues_us() == {name: due_us for name, due_us in each.items() if due_us is not None}
    machine.close()


def test_overdue_count_includes_grouped_and_prioritized_tasks(tmp_path: Path) -> None:
    machine = open_machine(tmp_path / "state", offset_us=0)
    reader = TaskReader(machine.store)
    due_us, later_us = NOW_US - SECOND_US, NOW_US + SECOND_US
    add_tasks(machine, [NewTask("mail", {}, b"", due_us)] * 20 + [NewTask("mail", {}, b"", later_us)] * 7)
    add_tasks(machine, [NewTask("mail", {}, b"", due_us, group="one after another")] * 5)
    add_tasks(machine, [NewTask("mail", {}, b"", due_us, priority=3)] * 4)
    assert reader.count_due("mail", NOW_US, 1_000) == 29
    assert reader.count_due("mail", NOW_US, 12) == 12
    assert reader.count_due("mail", later_us, 1_000) == 36
    assert reader.count_due("other", NOW_US, 1_000) == 0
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
    endpoint = Overview(
        build_context(reader=reader, now_us=NOW_US),
        cast(LiveTables, Leader()),
        cast(SqlQueries, Sql()),
        cast(
            ClusterMonitor,
            SimpleNamespace(
                judge=lambda: asyncio.sleep(0, SimpleNamespace(list_problems=list)), list_rejections=list
            ),
        ),
        None,
    )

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
        monkeypatch.setattr(overview, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + hour_s))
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
        assert content["lateness"] == []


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


def test_stuck_group_and_rate_limited_key_are_reported() -> None:
    """A failing task blocks a small group, both between and during its attempts, and a key is slow."""
    with TestCluster(rpc_timeout=HANG_TIMEOUT_S) as cluster:
        client = cluster.client

        def list_alerts(namespace: str) -> list[str]:
            sql = f"SELECT message FROM alerts WHERE namespace = '{namespace}' AND message LIKE '%blocked%'"
            return [message for (message,) in query(cluster.sql_port, sql)]

        # The tasks are older than the period that the charts cover.
        client.namespaces.set("orders", min_backoff=timedelta(hours=1), ack_deadline=timedelta(hours=1))
        long_ago = cluster.clock.now() - timedelta(days=2)
        first, *_ = [client.create("orders", group="order 7", deliver_at=long_ago) for _ in range(4)]
        with client.consume("orders", limit=1) as consumer:
            next(iter(consumer)).nack("out of stock")

        client.namespaces.set("texts", rate_limit_per_key=1 / 86_400)
        *_, last = [client.create("texts", limit_key="guest") for _ in range(13)]
        with client.consume("texts", limit=1) as consumer:
            next(iter(consumer)).ack()

        cluster.clock.advance(timedelta(minutes=15))
        wait_for(lambda: is_serving_sql(cluster.sql_port), "the SQL port")
        # The first alerts are cached, and omit the tasks of the last second. NOW() ignores the test's clock.
        is_old = f"SELECT deliver_at < NOW(6) - INTERVAL 1 SECOND FROM all_tasks WHERE id = '{last}'"
        wait_for(lambda: [*query(cluster.sql_port, is_old)] == [(1,)], "the last task to be a second old")

        (alert,) = wait_for(lambda: list_alerts("orders"), "an alert for the group")
        start = f"orders has 3 tasks waiting in 1 stuck group: group 'order 7' is blocked by task {first}, "
        assert alert.startswith(start)
        (alert,) = wait_for(lambda: list_alerts("texts"), "an alert for the key")
        assert "12 tasks blocked" in alert and "no task of limit key 'guest' has started recently" in alert
        ((text,),) = query(cluster.sql_port, f"SELECT explanation FROM all_tasks WHERE id = '{last}'")
        assert "The key has 12 waiting tasks." in text

        client.run_now("orders", first)
        with client.consume("orders") as consumer:
            delivery = next(iter(consumer))
            client.create("orders", group="order 7")
            wait_for(lambda: "has 4 tasks waiting" in str(list_alerts("orders")), "the alert in an attempt")
            delivery.ack()
            wait_for(lambda: not list_alerts("orders"), "the end of the alert")
