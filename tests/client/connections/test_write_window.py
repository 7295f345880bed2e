"""The creates and changes of an `AsyncClient` wait in one queue while many are in flight."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import pytest

from tests.client.connections.simulated_peers import PEERS, TIMEOUT_S, Peers, now_s
from tests.ports import free_address
from tests.server.delivery.world import run
from tests.waiting import HANG_TIMEOUT_S, until
from z4sql.client import AsyncClient, NewTask, OutcomeUnknown, Overloaded, Unavailable, Z4Error
from z4sql.client.connections import batcher, connection, discovery, grpc_connection
from z4sql.client.connections.grpc_connection import GrpcConnection
from z4sql.client.connections.write_window import MAX_WRITES_IN_FLIGHT
from z4sql.client.transports.grpc import GrpcTransport
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.testing import TestCluster

Scenario = Callable[[Peers], Awaitable[None]]
SHORT_TIMEOUT_S = 0.5


@pytest.fixture
def simulate(monkeypatch: pytest.MonkeyPatch) -> Callable[[Scenario], None]:
    """Return a function that runs a scenario on a virtual clock, with a client that has found the leader."""
    for module in (batcher, connection, discovery, grpc_connection):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=now_s))

    async def start(scenario: Scenario) -> None:
        peers = Peers(GrpcConnection)
        await peers.create()
        peers.calls.clear()
        await scenario(peers)

    return lambda scenario: run(start(scenario))


async def change(peers: Peers, number: int) -> None:
    request = pb.ChangeTaskRequest(request_id=str(number))
    await peers.connection.call(Rpc.CHANGE_TASK, request, pb.ChangeTaskResponse, TIMEOUT_S)


def start_changes(peers: Peers, count: int) -> list[asyncio.Task[None]]:
    return [asyncio.create_task(change(peers, number)) for number in range(count)]


def test_backlog_is_sent_in_order_and_is_not_resent(simulate: Callable[[Scenario], None]) -> None:
    async def scenario(peers: Peers) -> None:
        paths = [Rpc.CHANGE_TASK, Rpc.CHANGE_TASK, Rpc.CREATE_TASKS] * 250
        writes = asyncio.gather(
            *(
                change(peers, number) if path == Rpc.CHANGE_TASK else peers.create()
                for number, path in enumerate(paths)
            )
        )
        await asyncio.sleep(peers.write_s / 2)
        assert len(peers.calls) == MAX_WRITES_IN_FLIGHT

        await writes
        assert [path for _, path in peers.calls] == paths

    simulate(scenario)


@pytest.mark.expensive
def test_steady_overload_rejects_the_excess_without_sending_it(simulate: Callable[[Scenario], None]) -> None:
    async def scenario(peers: Peers) -> None:
        peers.write_s = 0.005
        outcomes: Counter[str] = Counter()

        async def record_outcome(number: int) -> None:
            started_s = now_s()
            try:
                await change(peers, number)
                outcomes["confirmed"] += 1
            except Overloaded as error:
                outcomes[error.reason] += 1
            assert now_s() - started_s <= TIMEOUT_S

        # The writes arrive twice as fast as the leader executes them, for one and a half timeouts.
        async with asyncio.TaskGroup() as writes:
            for number in range(6_000):
                writes.create_task(record_outcome(number))
                await asyncio.sleep(peers.write_s / 2)

        assert outcomes.keys() == {"confirmed", "NOT_SENT"}
        assert outcomes["confirmed"] == len(peers.list_addresses(Rpc.CHANGE_TASK))

    simulate(scenario)


def test_wait_counts_toward_the_timeout_of_a_write_that_is_sent(simulate: Callable[[Scenario], None]) -> None:
    async def scenario(peers: Peers) -> None:
        earlier = start_changes(peers, 3 * MAX_WRITES_IN_FLIGHT)
        await asyncio.sleep(0)
        earlier[-1].add_done_callback(lambda _: peers.paused.update(PEERS))

        started_s = now_s()
        with pytest.raises(OutcomeUnknown):
            await peers.create()
        assert now_s() - started_s == pytest.approx(TIMEOUT_S)

    simulate(scenario)


@pytest.mark.parametrize("fault", ["paused", "no leader"])
def test_waiting_writes_are_unavailable_when_the_leader_is_lost(
    simulate: Callable[[Scenario], None], fault: str
) -> None:
    async def scenario(peers: Peers) -> None:
        peers.write_s = math.inf
        peers.paused = set(PEERS) if fault == "paused" else set()
        peers.leader = ""

        errors = await asyncio.gather(*start_changes(peers, 200), return_exceptions=True)
        outcomes = Counter((type(error), error.reason) for error in errors if isinstance(error, Z4Error))
        assert outcomes == {
            (OutcomeUnknown, "OUTCOME_UNKNOWN"): MAX_WRITES_IN_FLIGHT,
            (Unavailable, "NOT_SENT"): 200 - MAX_WRITES_IN_FLIGHT,
        }

    simulate(scenario)


def test_waiting_writes_reach_the_next_leader(simulate: Callable[[Scenario], None]) -> None:
    async def scenario(peers: Peers) -> None:
        asyncio.get_running_loop().call_later(0.5, peers.fail_over)
        await asyncio.gather(*start_changes(peers, 300))

    simulate(scenario)


def test_canceled_writes_free_their_slots(simulate: Callable[[Scenario], None]) -> None:
    async def scenario(peers: Peers) -> None:
        peers.write_s = math.inf
        for _ in range(2):
            peers.calls.clear()
            writes = start_changes(peers, 200)
            await asyncio.sleep(1)
            assert len(peers.calls) == MAX_WRITES_IN_FLIGHT

            for write in writes:
                write.cancel()
            await asyncio.wait(writes)

    simulate(scenario)


def test_large_batch_does_not_wait_in_the_window(simulate: Callable[[Scenario], None]) -> None:
    async def scenario(peers: Peers) -> None:
        writes = asyncio.gather(*start_changes(peers, 2_000), return_exceptions=True)
        await asyncio.sleep(0)
        await peers.backfill(1)
        assert peers.calls[MAX_WRITES_IN_FLIGHT][1] == Rpc.CREATE_TASKS
        await writes

    simulate(scenario)


async def test_all_writes_are_unavailable_without_a_peer() -> None:
    async with AsyncClient(free_address(), rpc_timeout=SHORT_TIMEOUT_S) as client:
        writes = [client.cancel("mail", str(number)) for number in range(200)]
        errors = await asyncio.gather(*writes, client.create("mail"), return_exceptions=True)

    assert {type(error) for error in errors} == {Unavailable}


@pytest.mark.expensive
@pytest.mark.system
async def test_reads_renewals_and_acks_pass_a_full_window(
    cluster: TestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with AsyncClient(cluster.address, rpc_timeout=HANG_TIMEOUT_S) as client:
        due = datetime.now(UTC) + timedelta(days=1)
        task_id = await client.create("window.due")
        distant_ids = await client.create_many([NewTask("window.distant", due)] * 200)

        held: list[bytes] = []
        may_send = asyncio.Event()
        send = GrpcTransport.send

        async def hold_changes(
            transport: GrpcTransport, address: str, path: str, data: bytes, *rest: Any
        ) -> bytes:
            if path == Rpc.CHANGE_TASK:
                held.append(data)
                await may_send.wait()
            return await send(transport, address, path, data, *rest)

        monkeypatch.setattr(GrpcTransport, "send", hold_changes)
        cancellations = asyncio.gather(*(client.cancel("window.distant", str(one)) for one in distant_ids))
        await until(lambda: len(held) >= MAX_WRITES_IN_FLIGHT)
        create = asyncio.create_task(client.create("window.distant", deliver_at=due))

        async with client.consume("window.due", limit=1) as deliveries:
            async for delivery in deliveries:
                await delivery.extend(HANG_TIMEOUT_S)
                await delivery.ack()
        assert (await client.get("window.due", task_id, linearizable=True)).state == "done"
        assert len(held) == MAX_WRITES_IN_FLIGHT
        assert not create.done()

        may_send.set()
        assert {task.state for task in await cancellations} == {"canceled"}
        await create
