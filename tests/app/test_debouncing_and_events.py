"""Runs the code of the guides for debouncing and for waiting for an event, on clusters and in a capture."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from tests.documents.pages import DOCS, Page
from tests.waiting import HANG_TIMEOUT_S, until, wait_for
from z4sql.app import App
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import Retry, Task, current_attempt
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.real_timers("election")]


class Guide:
    """The examples in one section of a guide, whose task function reports each run by printing a line.

    Attributes:
        code: The module of the examples.
        lines: The lines that were printed so far.
        may_finish: While this is cleared, a run blocks after it has printed its line.
        failures: The number of further runs that fail.
    """

    def __init__(self, name: str, heading: str) -> None:
        self.lines: list[str] = []
        self.may_finish = threading.Event()
        self.may_finish.set()
        self.failures = 0
        self.code: Any = ModuleType("guide")
        page = Page(DOCS / "how-to" / name)
        section = Page(page.path, page.text.partition(f"\n## {heading}\n")[2].partition("\n## ")[0])
        # The first block of the guide creates the app.
        exec(page.find_file_blocks("shop.py")[0].code, vars(self.code))  # noqa: S102
        self.app: App = self.code.app
        other_namespaces = set(self.app.functions)
        for block in section.find_file_blocks("shop.py"):
            exec(block.code, vars(self.code))  # noqa: S102
        (self._namespace,) = self.app.functions.keys() - other_namespaces
        self.code.print = self._record

    def _record(self, line: str) -> None:
        self.lines.append(line)
        assert self.may_finish.wait(HANG_TIMEOUT_S)
        if self.failures:
            self.failures -= 1
            raise Retry("failed", delay=timedelta(days=1))

    def list_tasks(self) -> list[Task]:
        return list(self.app.client.list(self._namespace))

    @asynccontextmanager
    async def working(self) -> AsyncIterator[None]:
        worker = asyncio.create_task(self.app.run_worker_async())
        try:
            yield
        finally:
            self.may_finish.set()
            worker.cancel()
            with suppress(asyncio.CancelledError):
                await worker


@pytest.fixture(scope="module")
def peer() -> Iterator[TestCluster]:
    with TestCluster(rpc_timeout=HANG_TIMEOUT_S, sql=False) as started:
        yield started


@pytest.fixture
def cluster(peer: TestCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[TestCluster]:
    monkeypatch.setenv("Z4_ENDPOINT", peer.address)
    yield peer
    for namespace in peer.client.namespaces.list():
        peer.client.namespaces.delete(namespace.name)


@pytest.fixture
def search() -> Guide:
    guide = Guide("prevent-duplicate-tasks.md", "Debounce a task")
    # The clock of a test cluster also advances in real time, and a busy machine must not end the period.
    guide.code.QUIET_PERIOD = timedelta(hours=1)
    return guide


@pytest.fixture
def orders() -> Guide:
    return Guide("resume-a-task.md", "Wait for an event")


def indexing(*revisions: int, page: int = 7) -> list[str]:
    return [f"Indexing revision {revision} of page {page}" for revision in revisions]


async def test_each_call_restarts_the_delay(cluster: TestCluster, search: Guide) -> None:
    async with search.working():
        first, other = search.code.on_page_saved(7, 1), search.code.on_page_saved(8, 1)
        cluster.clock.advance(minutes=40)
        assert search.code.on_page_saved(7, 2).id == first.id
        cluster.clock.advance(minutes=40)
        await other.wait_async(HANG_TIMEOUT_S)
        assert search.lines == indexing(1, page=8)
        assert search.code.on_page_saved(7, 3).id == first.id
        cluster.clock.advance(hours=1)
        await first.wait_async(HANG_TIMEOUT_S)
    assert search.lines[1:] == indexing(3)
    assert [task.state for task in search.list_tasks()] == ["done", "done"]


@pytest.mark.parametrize("fails", [False, True])
async def test_calls_during_a_run_are_debounced_and_run_after_it(
    cluster: TestCluster, search: Guide, fails: bool
) -> None:
    search.may_finish.clear()
    search.failures = fails
    async with search.working():
        first = search.code.on_page_saved(7, 1)
        cluster.clock.advance(hours=1)
        await until(lambda: search.lines)
        # Advancing the clock now would end the lease of the running task.
        search.code.QUIET_PERIOD = timedelta(0)
        second = search.code.on_page_saved(7, 2)
        assert search.code.on_page_saved(7, 3).id == second.id != first.id
        assert "group" in second.get().blocked_by
        search.may_finish.set()
        await second.wait_async(HANG_TIMEOUT_S)
    assert search.lines == indexing(1, 3)
    assert first.get().state == ("canceled" if fails else "done")


async def test_call_replaces_a_task_that_waits_for_its_retry(cluster: TestCluster, search: Guide) -> None:
    search.failures = 1
    async with search.working():
        handle = search.code.on_page_saved(7, 1)
        cluster.clock.advance(hours=1)
        await until(lambda: handle.get().last_error)
        task = search.code.on_page_saved(7, 2).get()
        assert (task.id, task.attempts, task.last_error) == (handle.id, 0, "")
        cluster.clock.advance(hours=1)
        await handle.wait_async(HANG_TIMEOUT_S)
    assert search.lines == indexing(1, 2)


async def test_continuous_calls_run_once_a_minute(cluster: TestCluster, search: Guide) -> None:
    start = cluster.clock.now().replace(second=0) + timedelta(hours=1)
    times = (start + timedelta(seconds=seconds) for seconds in range(0, 180, 20))

    class SteppingTime(datetime):
        @classmethod
        def now(cls, tz: object = UTC) -> Any:
            return next(times)

    search.code.datetime = SteppingTime
    handles = [search.code.on_busy_page_saved(7, revision) for revision in range(1, 10)]
    cluster.clock.advance(hours=2)
    async with search.working():
        await handles[-1].wait_async(HANG_TIMEOUT_S)
    assert search.lines == indexing(3, 6, 9)


async def test_event_ends_the_wait_and_prevents_the_timeout(cluster: TestCluster, orders: Guide) -> None:
    async with orders.working():
        paid, unpaid = orders.code.wait_for_payment(1), orders.code.wait_for_payment(2)
        cluster.clock.advance(minutes=30)
        assert orders.code.on_payment(1, "card").id == paid.id
        assert await paid.wait_async(HANG_TIMEOUT_S) == "paid with card"
        assert orders.code.wait_for_payment(2).id == unpaid.id
        assert unpaid.get().attempts == 0
        cluster.clock.advance(minutes=30)
        assert await unpaid.wait_async(HANG_TIMEOUT_S) == "timed out"
    assert orders.lines == ["Order 1: paid with card", "Order 2: timed out"]
    assert len(orders.list_tasks()) == 2


async def test_wait_has_no_effect_after_the_event(cluster: TestCluster, orders: Guide) -> None:
    orders.may_finish.clear()
    event = orders.code.on_payment(1, "card")
    assert orders.code.wait_for_payment(1).id == event.id
    async with orders.working():
        await until(lambda: orders.lines)
        assert orders.code.wait_for_payment(1).id == event.id
        orders.may_finish.set()
        await event.wait_async(HANG_TIMEOUT_S)
        assert await orders.code.wait_for_payment(1).wait_async(HANG_TIMEOUT_S) == "paid with card"
    cluster.clock.advance(days=6)
    assert orders.code.wait_for_payment(1).id == event.id
    assert orders.lines == ["Order 1: paid with card"]


async def test_late_or_repeated_event_runs_as_another_task(cluster: TestCluster, orders: Guide) -> None:
    orders.may_finish.clear()
    async with orders.working():
        waiting = orders.code.wait_for_payment(1)
        cluster.clock.advance(hours=1)
        await until(lambda: orders.lines)
        late = orders.code.on_payment(1, "card")
        assert "group" in late.get().blocked_by
        orders.may_finish.set()
        await late.wait_async(HANG_TIMEOUT_S)
        await orders.code.on_payment(1, "card").wait_async(HANG_TIMEOUT_S)
        assert waiting.wait(HANG_TIMEOUT_S) == "timed out"
    assert orders.lines == ["Order 1: timed out", "Order 1: paid with card", "Order 1: paid with card"]


@pytest.mark.failover
async def test_waits_and_debounced_tasks_survive_a_leader_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, search: Guide, orders: Guide
) -> None:
    with LocalCluster(tmp_path, free_ports(3)) as peers:
        for peer in peers.peers:
            peer.environment["Z4_SQL_ENABLED"] = "false"
        peers.start_joining()
        peers.wait_ready()
        addresses = [f"127.0.0.1:{peer.ports.service}" for peer in peers.peers]
        monkeypatch.setenv("Z4_ENDPOINT", ",".join(addresses))
        read_info = orders.app.client.cluster_info
        debounced, waiting = search.code.on_page_saved(7, 1), orders.code.wait_for_payment(1)
        early = orders.code.on_payment(2, "early")
        orders.code.TIMEOUT = search.code.QUIET_PERIOD = timedelta(seconds=1)
        unpaid = orders.code.wait_for_payment(3)

        peers.peers[addresses.index(wait_for(lambda: read_info().leader_service_address))].kill()
        assert search.code.on_page_saved(7, 2).id == debounced.id
        assert orders.code.on_payment(1, "card").id == waiting.id
        assert orders.code.wait_for_payment(2).id == early.id
        async with search.working(), orders.working():
            for handle in (debounced, waiting, early, unpaid):
                await handle.wait_async(HANG_TIMEOUT_S)
    assert search.lines == indexing(2)
    assert sorted(orders.lines) == [
        "Order 1: paid with card",
        "Order 2: paid with early",
        "Order 3: timed out",
    ]


def test_capture_handles_early_and_late_events(orders: Guide) -> None:
    with orders.app.capture() as tasks:
        assert orders.code.on_payment(1, "early").wait() == "paid with early"
        assert orders.code.wait_for_payment(1).wait() == "paid with early"
        assert orders.code.wait_for_payment(2).wait() == "timed out"
        assert orders.code.on_payment(2, "late").wait() == "paid with late"
    assert len(tasks) == len(orders.lines) == 3


@pytest.mark.parametrize("sleeps", [False, True])
def test_capture_runs_the_sender_of_an_event_before_the_timeout(orders: Guide, sleeps: bool) -> None:
    @orders.app.task
    def charge() -> None:
        orders.code.on_payment(1, "card")

    @orders.app.task
    def check_out() -> None:
        if sleeps:
            current_attempt().sleep("pause", 60)
        charge.enqueue()

    with orders.app.capture() as tasks:
        orders.code.wait_for_payment(1)
        check_out.enqueue()
        tasks.run_all()
    assert orders.lines == ["Order 1: paid with card"]


def test_capture_resets_the_attempts_of_a_replaced_task(search: Guide) -> None:
    search.failures = 1
    with search.app.capture() as tasks:
        handle = search.code.on_page_saved(7, 1)
        with pytest.raises(Retry):
            tasks.run_all()
        task = search.code.on_page_saved(7, 2).get()
        assert (task.id, task.attempts, task.last_error) == (handle.id, 0, "")
        tasks.run_all()
    assert search.lines == indexing(1, 2)


def test_capture_runs_a_task_that_was_replaced_during_its_sleep() -> None:
    app, finished = App("reminders"), []

    @app.task
    def remind(text: str) -> None:
        current_attempt().sleep("snooze", timedelta(days=1))
        finished.append(text)

    @app.task
    def edit() -> None:
        remind.using(unique_key="reminder", on_existing="replace").enqueue("new")

    with app.capture() as tasks:
        remind.using(unique_key="reminder").enqueue("old")
        edit.using(delay=60).enqueue()
        tasks.run_all()
    assert finished == ["new"]
