"""Tests for workers that lease tasks in advance."""

from __future__ import annotations

import asyncio
import threading
import time
from datetime import UTC, datetime, timedelta

import pytest
import uvloop

from tests.client.breaking_proxy import BreakingProxy, pin
from tests.client.workers.running import running, state
from tests.waiting import HANG_TIMEOUT_S, UNREACHED_TIMEOUT_S, until, wait_for
from z4sql.client import AsyncClient, NewTask, Outcome, Task, Worker
from z4sql.client.workers.prefetch import PrefetchBuffer
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system


def test_attempt_of_a_prefetched_task_counts_from_its_start(cluster: TestCluster) -> None:
    """A task that is canceled while it waits never starts."""
    client, worker, proceed = cluster.client, Worker(cluster.address), threading.Event()
    started: list[str] = []

    @worker.handler(["prefetch.slow", "prefetch.timed"], concurrency=1, extra_prefetch=2)
    def handle(task: Task) -> None:
        started.append(task.id)
        proceed.wait(HANG_TIMEOUT_S)

    client.namespaces.set("prefetch.timed", attempt_timeout=UNREACHED_TIMEOUT_S)
    first = client.create("prefetch.slow")
    with running(worker):
        wait_for(lambda: started)
        waiting, canceled, last = client.create_many([NewTask("prefetch.timed")] * 3)
        wait_for(lambda: state(client, "prefetch.timed", canceled) == "leased")
        assert state(client, "prefetch.timed", last) == "scheduled"
        client.cancel("prefetch.timed", canceled)
        wait_for(lambda: state(client, "prefetch.timed", last) == "leased")
        time.sleep(0.5)
        assert started == [first]
        proceed.set()
        wait_for(lambda: state(client, "prefetch.timed", last) == "done")
    assert started == [first, waiting, last]
    task = client.get("prefetch.timed", waiting, linearizable=True)
    assert (task.state, task.attempts) == ("done", 1)
    assert task.last_attempt_at is not None and task.created_at is not None
    assert task.last_attempt_at - task.created_at > timedelta(seconds=0.5)


@pytest.mark.scenario
def test_prefetched_task_does_not_start_after_it_expires(cluster: TestCluster) -> None:
    client, worker, proceed = cluster.client, Worker(cluster.address), threading.Event()
    started: list[str] = []

    @worker.handler("prefetch.expiry", concurrency=1, extra_prefetch=2)
    def handle(task: Task) -> None:
        started.append(task.id)
        proceed.wait(HANG_TIMEOUT_S)

    first = client.create("prefetch.expiry")
    with running(worker):
        wait_for(lambda: started)
        expire_at = datetime.now(UTC) + timedelta(seconds=1)
        expiring = client.create("prefetch.expiry", expire_at=expire_at)
        last = client.create("prefetch.expiry", expire_at=expire_at + timedelta(hours=1))
        wait_for(lambda: state(client, "prefetch.expiry", last) == "leased")
        time.sleep(2)
        proceed.set()
        wait_for(lambda: state(client, "prefetch.expiry", last) == "done")
    assert started == [first, last]
    wait_for(lambda: state(client, "prefetch.expiry", expiring) == "expired")


@pytest.mark.parametrize("fault", ["reset", "silence"])
async def test_disconnected_consumer_starts_no_task_that_may_have_been_canceled(
    cluster: TestCluster, fault: str
) -> None:
    """One task waits in the worker's buffer, and the other in that of a consumer's own loop."""
    namespace = f"prefetch.{fault}"
    async with BreakingProxy(cluster.address) as proxy, AsyncClient(proxy.address) as client:
        pin(client, proxy)
        cluster.client.create_many([NewTask(namespace)] * 2)
        async with client.consume(namespace, prefetch=2, ack_deadline=600) as consumer:
            buffer, inbox = PrefetchBuffer(consumer._leases), consumer._stream.inbox
            buffer.add(await anext(consumer))
            await until(lambda: inbox.queues)
            proxy.drops_all = proxy.rejects_connections = True
            if fault == "reset":
                proxy.disconnect_all()
                await until(lambda: not consumer._is_connected)
            else:
                await asyncio.sleep(5.1)
            assert (buffer.take(), inbox.take()) == (None, None)
            proxy.drops_all = proxy.rejects_connections = False
            proxy.disconnect_all()
            async with asyncio.timeout(HANG_TIMEOUT_S):
                deliveries = [await anext(consumer), await anext(consumer)]
            assert [await delivery.ack() for delivery in deliveries] == [Outcome.DONE] * 2


def test_lease_is_renewed_on_uvloop_when_its_extension_is_already_due(cluster: TestCluster) -> None:
    """This happens if a prefetched task starts during an extension. uvloop has no timers without a delay."""

    async def hold() -> None:
        async with (
            AsyncClient(cluster.address) as client,
            client.consume("prefetch.due", ack_deadline=600) as consumer,
        ):
            delivery, buffer = await anext(aiter(consumer)), PrefetchBuffer(consumer._leases)
            delivery._received_s = old_s = delivery._received_s - 300
            buffer.add(delivery)
            async with asyncio.timeout(HANG_TIMEOUT_S):
                while delivery._received_s == old_s:  # noqa: ASYNC110 - an extension sets no event
                    await asyncio.sleep(0.01)
            buffer.release_all()

    cluster.client.create("prefetch.due")
    uvloop.run(hold())


def test_stopping_worker_releases_prefetched_tasks_at_no_cost(cluster: TestCluster) -> None:
    client, worker = cluster.client, Worker(cluster.address)
    started, proceed = threading.Event(), threading.Event()

    @worker.handler("prefetch.stop", concurrency=1, extra_prefetch=3)
    def handle(_: Task) -> None:
        started.set()
        proceed.wait(HANG_TIMEOUT_S)

    client.namespaces.set("prefetch.stop", max_attempts=1, max_snoozes=0)
    first, *others = client.create_many([NewTask("prefetch.stop")] * 4)
    with running(worker):
        assert started.wait(HANG_TIMEOUT_S)
        worker.stop()
        wait_for(lambda: all(state(client, "prefetch.stop", other) == "scheduled" for other in others))
        proceed.set()
    assert state(client, "prefetch.stop", first) == "done"
    assert [client.get("prefetch.stop", other).attempts for other in others] == [0, 0, 0]


def test_worker_runs_all_prefetched_tasks_of_its_limit(cluster: TestCluster) -> None:
    worker, handled = Worker(cluster.address), list[Task]()
    worker.handler("prefetch.limit", concurrency=2, extra_prefetch=8, limit=25)(handled.append)
    cluster.client.create_many([NewTask("prefetch.limit")] * 30)
    worker.run()
    assert len(handled) == 25


@pytest.mark.parametrize("prefetch", [-1, 9_991, 1.5])
def test_invalid_prefetch_is_rejected(prefetch: int) -> None:
    with pytest.raises(ValueError, match="extra_prefetch"):
        Worker().handler("n", extra_prefetch=prefetch)
