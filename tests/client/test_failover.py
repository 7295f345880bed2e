"""Tests that every task is handled and every call completes when the leader of three peers fails."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections import Counter
from datetime import timedelta
from pathlib import Path

import pytest

from tests.clusters import three_peers  # noqa: F401
from tests.waiting import HANG_TIMEOUT_S, UNREACHED_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess
from z4sql.client import AsyncClient, Client, NewTask, Outcome, Task, Worker
from z4sql.client.transports import grpc as grpc_transport

pytestmark = [
    pytest.mark.system,
    pytest.mark.expensive,
    pytest.mark.failover,
    pytest.mark.real_reconnect_timeout,
]


def addresses(cluster: LocalCluster) -> list[str]:
    return [peer.service_address for peer in cluster.peers]


def leader(cluster: LocalCluster) -> PeerProcess:
    def find_leader() -> PeerProcess | None:
        name = client.cluster_info().leader_id
        return next((peer for peer in cluster.peers if peer.name == name and peer.is_running()), None)

    with Client(addresses(cluster)) as client:
        return wait_for(find_leader, "a leader")


async def find_done(client: AsyncClient, tasks: list[Task]) -> set[str]:
    """Return the IDs of the `tasks` that are done.

    The reads are linearizable, because a client can be connected to a follower after an election.
    """
    current = [await client.get(task.namespace, task.id, linearizable=True) for task in tasks]
    return {task.id for task in current if task.state == "done"}


@pytest.mark.essential
@pytest.mark.parametrize("mode", ["kill", pytest.param("stop", marks=pytest.mark.scenario)])
def test_worker_handles_each_task_once_across_a_failover(cluster: LocalCluster, mode: str) -> None:
    """A worker handles each task exactly once when the leader fails.

    The worker finishes without waiting for the five-minute leases to expire. A schedule that runs every
    second neither skips nor duplicates an occurrence.
    """
    namespace = f"failover-{mode}"
    count = 3_000
    calls: Counter[str] = Counter()
    worker = Worker(addresses(cluster), name="worker")

    @worker.handler(namespace, concurrency=200)
    async def handle(task: Task) -> None:
        calls[task.id] += 1
        await asyncio.sleep(0.05)

    thread = threading.Thread(target=worker.run)
    with Client(addresses(cluster), rpc_timeout=HANG_TIMEOUT_S) as client:
        ids = client.create_many([NewTask(namespace) for _ in range(count)])
        lost = leader(cluster)
        ticks = client.schedules.set(f"ticks-{mode}", every=timedelta(seconds=1), overlap="all")

        def is_finished() -> bool:
            # After the failover, the client may read from a follower that has not yet applied the creates.
            return not list(client.list(namespace, states=["scheduled", "leased"], linearizable=True))

        thread.start()
        try:
            wait_for(lambda: len(calls) >= count // 4, "a quarter of the handlers to start")
            if mode == "kill":
                lost.kill()
            else:
                lost.stop()
            wait_for(is_finished, "all tasks")
        finally:
            worker.stop()
            thread.join(HANG_TIMEOUT_S)

        assert not thread.is_alive(), "the worker did not stop"
        assert {task.state for task in client.list(namespace, linearizable=True)} == {"done"}

        wait_for(lambda: len(list(client.list(ticks.namespace))) >= 2, "two tasks of the schedule")
        times = [task.deliver_at for task in client.list(ticks.namespace, linearizable=True)]
        assert times == [ticks.next_times[0] + timedelta(seconds=at) for at in range(len(times))]
        client.schedules.delete(ticks.namespace)

    assert calls == Counter(ids), "each task must be handled exactly once"
    lost.start()
    cluster.wait_healthy(lost)


@pytest.mark.essential
async def test_acks_in_flight_are_confirmed_across_a_failover(cluster: LocalCluster) -> None:
    count = 500
    async with AsyncClient(addresses(cluster), rpc_timeout=HANG_TIMEOUT_S) as client:
        created = await client.create_many([NewTask("acks") for _ in range(count)])
        outcomes: dict[str, Outcome] = {}
        async with client.consume(
            "acks", prefetch=count, ack_deadline=timedelta(minutes=10), limit=count
        ) as tasks:
            held = [delivery async for delivery in tasks]
            assert {delivery.task.id for delivery in held} == set(created)
            lost = await asyncio.to_thread(leader, cluster)

            async def acknowledge(at: int) -> None:
                await asyncio.sleep(at * 0.001)
                outcomes[held[at].task.id] = await held[at].ack()

            acks = [asyncio.create_task(acknowledge(at)) for at in range(count)]
            await asyncio.sleep(0.2)
            await asyncio.to_thread(lost.kill)
            async with asyncio.timeout(HANG_TIMEOUT_S):
                await asyncio.gather(*acks)

        assert len(outcomes) == count
        done = await find_done(client, [delivery.task for delivery in held])
        wrong = [one for one, outcome in outcomes.items() if outcome is Outcome.DONE and one not in done]
        assert not wrong, f"acks were confirmed for unfinished tasks: {wrong[:3]}"
        # Leases survive the failover, and resending an ack that was already applied returns DONE.
        assert set(outcomes.values()) == {Outcome.DONE}
        assert len(done) == count

    lost.start()
    await asyncio.to_thread(cluster.wait_healthy, lost)


async def test_client_abandons_a_hung_leader_before_the_connection_times_out(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = dict(grpc_transport.OPTIONS) | {"grpc.keepalive_time_ms": 1000 * UNREACHED_TIMEOUT_S}
    monkeypatch.setattr(grpc_transport, "OPTIONS", tuple(options.items()))
    async with AsyncClient(addresses(cluster), rpc_timeout=HANG_TIMEOUT_S) as client:
        await client.create_many([NewTask("hung") for _ in range(20)])
        async with client.consume("hung", ack_deadline=timedelta(minutes=10), limit=20) as tasks:
            held = [delivery async for delivery in tasks]
            lost = await asyncio.to_thread(leader, cluster)
            lost.send_signal(signal.SIGSTOP)
            try:
                async with asyncio.timeout(HANG_TIMEOUT_S):
                    outcomes = await asyncio.gather(*(delivery.ack() for delivery in held))
                    assert await client.create("hung")
            finally:
                lost.send_signal(signal.SIGCONT)
            assert set(outcomes) <= {Outcome.DONE, Outcome.UNKNOWN}
            done = await find_done(client, [delivery.task for delivery in held])
            assert len(done) == 20
    await asyncio.to_thread(cluster.wait_healthy, lost)


def test_peer_logs_contain_no_tracebacks_or_delivery_failures(cluster: LocalCluster) -> None:
    for peer in cluster.peers:
        text = Path(peer.log).read_text(errors="replace")
        assert "Traceback" not in text and "background_job_failed" not in text, f"see {peer.log}"
