"""Tests that a disconnected client learns that it may have lost a lease before another client gets it.

The disconnected client has only its own clock to rely on.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from tests.client.breaking_proxy import BreakingProxy
from tests.waiting import HANG_TIMEOUT_S, UNREACHED_TIMEOUT_S, until
from z4sql.client import AsyncClient, Outcome, PreconditionFailed, Snooze, Task, Worker, current_attempt
from z4sql.client.lease_loss import _POLL_S
from z4sql.client.resources.keys import KeyLease
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system

SHORT, LONG = timedelta(seconds=2), timedelta(minutes=5)


@pytest.fixture
async def rival(cluster: TestCluster) -> AsyncIterator[AsyncClient]:
    async with cluster.async_client() as client:
        yield client


@pytest.fixture
async def proxy(cluster: TestCluster) -> AsyncIterator[BreakingProxy]:
    async with BreakingProxy(cluster.address) as started:
        yield started


@pytest.fixture(autouse=True)
def hide_advertised_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make clients ignore the addresses that peers advertise, so that they cannot bypass a failed proxy."""
    monkeypatch.setattr(
        "z4sql.client.connections.discovery.Discovery.addresses", property(lambda self: self.endpoints)
    )


@asynccontextmanager
async def running(worker: Worker) -> AsyncIterator[None]:
    work = asyncio.create_task(asyncio.to_thread(worker.run))
    try:
        yield
    finally:
        worker.stop()
        await work


async def change_ttl(lease: KeyLease, ttl: timedelta) -> None:
    """Wait until `lease` has been renewed with `ttl`. A renewal that is in flight has the previous TTL."""
    await asyncio.sleep(0)  # The task that renews the lease derives its interval from the first TTL.
    lease._ttl = ttl
    for _ in range(2):
        await until(lambda sent_s=lease._sent_s: lease._sent_s > sent_s, "a renewal")  # type: ignore[misc]


async def test_key_lease_is_lost_before_a_rival_acquires_the_lock(
    rival: AsyncClient, proxy: BreakingProxy
) -> None:
    """The TTL is short only while the lease may expire."""
    async with (
        AsyncClient(proxy.address, rpc_timeout=HANG_TIMEOUT_S) as holder,
        holder.keys.lease(ttl=SHORT / 2) as lease,
        asyncio.timeout(HANG_TIMEOUT_S),
    ):
        await change_ttl(lease, LONG)
        lease.lost.clear()
        await holder.keys.set("lock", "holder", lease=lease.name, expected_version=0)
        waiting = asyncio.create_task(lease.lost.wait())
        await change_ttl(lease, SHORT)
        proxy.drops_all = True
        while True:
            with suppress(PreconditionFailed):
                await rival.keys.set("lock", "rival", expected_version=0)
                break
            await asyncio.sleep(0.01)
        assert lease.lost.is_set()
        await asyncio.sleep(_POLL_S)  # The timer of the waiting task precedes this one, even after a pause.
        assert waiting.done()
        proxy.drops_all = False
        proxy.disconnect_all()
        await change_ttl(lease, LONG)
        assert lease.lost.remaining_s() > 0
        assert lease.lost.is_set(), "a renewal must not hide the loss"
        lease.lost.clear()
        assert not lease.lost.is_set()


async def test_key_lease_is_renewed_three_times_per_ttl(
    rival: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop, waits_s = asyncio.get_running_loop(), list[float]()
    call_later = loop.call_later

    def skip_long_wait(delay_s: float, *args: Any, **kwargs: Any) -> asyncio.TimerHandle:
        if delay_s > UNREACHED_TIMEOUT_S / 4:
            waits_s.append(delay_s)
            delay_s = 0
        return call_later(delay_s, *args, **kwargs)

    monkeypatch.setattr(loop, "call_later", skip_long_wait)
    async with rival.keys.lease(ttl=UNREACHED_TIMEOUT_S) as lease:
        first_deadline_s = lease.lost.deadline_s
        await until(lambda: len(waits_s) >= 3, "two renewals")
        assert lease.lost.deadline_s > first_deadline_s
        assert not lease.lost.is_set()
    assert max(waits_s) <= UNREACHED_TIMEOUT_S / 3


@pytest.mark.parametrize(
    ("lease", "fault"),
    [(SHORT, "drop"), (LONG, "reset"), pytest.param(LONG, "drop", marks=pytest.mark.scenario)],
    ids=["expires", "stream-breaks", "connection-times-out"],
)
async def test_delivery_is_lost_before_a_rival_receives_the_task(
    rival: AsyncClient, proxy: BreakingProxy, lease: timedelta, fault: str
) -> None:
    """A disconnected consumer considers its task lost before another consumer receives the task.

    It cannot rely on the lease duration, because the leader releases a disconnected consumer's tasks long
    before a long lease would expire.
    """
    namespace = f"consumer-{lease.seconds}-{fault}"
    await rival.create(namespace)
    async with (
        AsyncClient(proxy.address, rpc_timeout=HANG_TIMEOUT_S) as holder,
        holder.consume(namespace, ack_deadline=lease) as held,
    ):
        delivery = await anext(held)
        await delivery.extend()
        if lease is not SHORT:
            assert not delivery.lost.is_set()

        proxy.drops_all = fault == "drop"
        proxy.rejects_connections = fault == "reset"
        if proxy.rejects_connections:
            proxy.disconnect_all()
        hanging = asyncio.create_task(delivery.extend())

        async with rival.consume(namespace) as taken, asyncio.timeout(HANG_TIMEOUT_S):
            second = await anext(taken)
            assert delivery.lost.is_set()
            await second.ack()

        proxy.drops_all = False
        proxy.rejects_connections = False
        proxy.disconnect_all()
        assert await hanging is Outcome.STALE
        assert delivery.lost.is_set()


async def test_async_and_thread_handlers_stop_while_the_worker_is_cut_off(
    rival: AsyncClient, proxy: BreakingProxy
) -> None:
    worker = Worker(proxy.address, rpc_timeout=HANG_TIMEOUT_S, grace=0)
    started: set[str] = set()
    stopped: set[str] = set()

    @worker.handler("kind.async", ack_deadline=SHORT)
    async def run_async(task: Task) -> None:
        started.add(task.namespace)
        try:
            await asyncio.Event().wait()
        finally:
            stopped.add(task.namespace)

    @worker.handler("kind.thread", ack_deadline=SHORT)
    def run_thread(task: Task) -> None:
        started.add(task.namespace)
        while not current_attempt().is_canceled:
            time.sleep(0.01)
        stopped.add(task.namespace)
        raise Snooze(delay=0)

    for name in ("kind.async", "kind.thread"):
        await rival.create(name)
    async with running(worker):
        await until(lambda: len(started) == 2)
        proxy.drops_all = True
        await until(lambda: len(stopped) == 2)
        proxy.drops_all = False
        proxy.disconnect_all()


PROCESS_WORKER = """
import os, sys, time
from datetime import timedelta
from z4sql.client import Worker
worker = Worker(sys.argv[1], import_path="jobs:worker", cleanup=3600)
@worker.handler(sys.argv[2], ack_deadline=timedelta(seconds=5), process=True)
def run(task):
    with open("pid", "w") as file:
        print(os.getpid(), file=file)
    time.sleep(600)
if __name__ == "__main__":
    worker.run()
"""
HIDE = """
from z4sql.client.connections.discovery import Discovery
Discovery.addresses = property(lambda self: self.endpoints)
"""
CONSUME = """
import sys
from z4sql.cli import z4t
program = "echo $$ > pid; exec sleep 600"
z4t.main(["-t", sys.argv[1], "consume", sys.argv[2], "--lease", "5s", "--exec", program])
"""


@pytest.mark.parametrize("program", [PROCESS_WORKER, CONSUME], ids=["worker", "z4t-consume"])
@pytest.mark.parametrize("is_timed", [False, pytest.param(True, marks=pytest.mark.scenario)])
async def test_process_is_stopped_while_its_worker_is_cut_off(
    rival: AsyncClient, proxy: BreakingProxy, tmp_path: Path, program: str, is_timed: bool
) -> None:
    """Unless the worker is paused, the process also stops before a rival receives its task."""

    def is_stopped() -> bool:
        try:
            os.kill(process, 0)
        except ProcessLookupError:
            return True
        return False

    namespace, file = tmp_path.name, tmp_path / "pid"
    await rival.create(namespace)
    (tmp_path / "jobs.py").write_text(HIDE + program)
    argv = [sys.executable, "jobs.py", proxy.address, namespace]
    holder = await asyncio.create_subprocess_exec(*argv, cwd=tmp_path)
    try:
        process = int(await until(lambda: file.exists() and file.read_text()))
        proxy.drops_all = True
        async with rival.consume(namespace) as taken, asyncio.timeout(HANG_TIMEOUT_S):
            await anext(taken)
            assert is_stopped() or not is_timed
        await until(is_stopped)
    finally:
        holder.kill()
        await holder.wait()


@pytest.mark.scenario
async def test_connected_worker_keeps_its_leases_across_a_stall_and_a_reconnect(
    rival: AsyncClient, proxy: BreakingProxy
) -> None:
    """A worker keeps its leases while its process is stalled, and across a reconnect.

    While a handler holds the interpreter lock, the worker cannot renew its leases. The leader extends them
    instead, so no handler is stopped.
    """
    worker = Worker(proxy.address, rpc_timeout=HANG_TIMEOUT_S)
    calls: list[int] = []

    @worker.handler("stalled", ack_deadline=timedelta(seconds=4))
    @worker.handler("quiet", ack_deadline=LONG)
    async def handle(task: Task) -> None:
        calls.append(task.attempts)
        await asyncio.sleep(20)

    ids = {name: await rival.create(name) for name in ("stalled", "quiet")}
    async with running(worker):
        await until(lambda: len(calls) == 2)
        await asyncio.sleep(0.5)
        ctypes.PyDLL(None).sleep(6)
        await asyncio.sleep(2)
        proxy.disconnect_all()
        for name, task_id in ids.items():
            await rival.wait(name, task_id, timeout=HANG_TIMEOUT_S)
    assert calls == [1, 1]
