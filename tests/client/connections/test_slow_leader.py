"""Tests that clients stay with a leader that is slow, and leave one that has stopped.

The connections and the batch sender are real. The peers are simulated, so that all of them share a virtual
clock.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from tests.client.connections.simulated_peers import BATCH, FIRST, PEERS, SECOND, TIMEOUT_S, Peers, now_s
from tests.server.delivery.world import run
from tests.waiting import HANG_TIMEOUT_S
from z4sql.client import OutcomeUnknown, Unavailable
from z4sql.client.connections import batcher, connection, discovery, grpc_connection, http_connection
from z4sql.client.connections.grpc_connection import GrpcConnection
from z4sql.client.connections.http_connection import BlockingConnection
from z4sql.client.transports.base import AttemptFailed
from z4sql.client.transports.grpc import GrpcTransport
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

Scenario = Callable[[Peers], Awaitable[None]]


@pytest.fixture(params=[GrpcConnection, BlockingConnection], ids=["asyncio", "blocking"])
def simulate(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Callable[[Scenario], None]:
    """Return a function that runs a scenario with a client that has found the leader.

    Each asyncio task stands for a thread of the blocking client.
    """
    for module in (batcher, connection, discovery, grpc_connection, http_connection):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=now_s))

    async def start(scenario: Scenario) -> None:
        peers = Peers(request.param)
        await peers.create()
        await asyncio.sleep(5)
        peers.calls.clear()
        await scenario(peers)

    return lambda scenario: run(start(scenario))


def test_client_stays_without_a_search_while_the_leader_confirms_other_writes(
    simulate: Callable[[Scenario], None],
) -> None:
    async def scenario(peers: Peers) -> None:
        peers.write_s, peers.probe_s = 0.4, 5
        await asyncio.gather(*(peers.create() for _ in range(20)))
        assert len(peers.calls) > 20
        assert set(peers.calls) == {(FIRST, Rpc.CREATE_TASKS)}

    simulate(scenario)


def test_single_caller_stays_with_a_leader_whose_probe_is_late(simulate: Callable[[Scenario], None]) -> None:
    async def scenario(peers: Peers) -> None:
        peers.write_s, peers.probe_s = 7, 0.75
        await peers.create()
        await peers.create()
        assert peers.connection.current == FIRST

    simulate(scenario)


@pytest.mark.parametrize(("callers", "write_s"), [(1, 25), (4, 8)])
def test_backfill_slows_down_when_batches_outlast_their_timeout(
    simulate: Callable[[Scenario], None], callers: int, write_s: float
) -> None:
    async def scenario(peers: Peers) -> None:
        peers.write_s, peers.probe_s = write_s, 0.3
        await asyncio.gather(*(peers.backfill(2) for _ in range(callers)))
        assert set(peers.list_addresses(Rpc.CREATE_TASKS)) == {FIRST}

    simulate(scenario)


@pytest.mark.parametrize("pause_s", [0, 0.5, 1.5, 2.5, 2.9])
def test_client_leaves_a_slow_leader_that_is_paused(
    simulate: Callable[[Scenario], None], pause_s: float
) -> None:
    async def scenario(peers: Peers) -> None:
        peers.write_s = 0.4
        asyncio.get_running_loop().call_later(pause_s, peers.fail_over)
        await asyncio.gather(*(peers.backfill(1) for _ in range(4)), *(peers.create() for _ in range(8)))
        assert peers.connection.current == SECOND

    simulate(scenario)


def test_client_leaves_a_deposed_leader_that_still_serves_reads(simulate: Callable[[Scenario], None]) -> None:
    async def scenario(peers: Peers) -> None:
        peers.write_s = math.inf
        write = asyncio.create_task(peers.create())
        await asyncio.sleep(1)
        peers.leader, peers.write_s = SECOND, 0.01
        while not write.done():
            await peers.connection.call(Rpc.GET_TASK, b"", pb.Task, TIMEOUT_S)
        assert peers.list_addresses(Rpc.CREATE_TASKS) == [FIRST, SECOND]

    simulate(scenario)


@pytest.mark.parametrize(("fault", "timeouts"), [("paused", 1), ("no leader", 1), ("stuck", 6)])
def test_backfill_fails_in_bounded_time_without_progress(
    simulate: Callable[[Scenario], None], fault: str, timeouts: int
) -> None:
    async def scenario(peers: Peers) -> None:
        peers.write_s, started_s = math.inf, now_s()
        peers.paused = set(PEERS) if fault == "paused" else set()
        peers.leader = "" if fault == "no leader" else FIRST
        with pytest.raises(OutcomeUnknown):
            await peers.backfill(1)
        assert now_s() - started_s == pytest.approx(timeouts * TIMEOUT_S, abs=0.1)

    simulate(scenario)


def test_write_without_a_leader_is_unavailable_whatever_time_it_has_left(simulate) -> None:
    async def scenario(peers: Peers) -> None:
        peers.leader, peers.rejects_writes = "", True
        for tenths in range(10 * TIMEOUT_S + 1):
            with pytest.raises(Unavailable) as raised:
                await peers.sender.send(BATCH[:1], queued_s=now_s() - tenths / 10)
            assert raised.value.reason == "NO_LEADER"

    simulate(scenario)


def test_unanswered_attempt_in_an_outage_is_unknown_and_names_the_missing_leader(simulate) -> None:
    async def scenario(peers: Peers) -> None:
        peers.leader, peers.rejects_writes, peers.paused = "", True, {FIRST}
        with pytest.raises(OutcomeUnknown, match="no leader"):
            await peers.create()

    simulate(scenario)


def test_wait_for_a_leader_does_not_prolong_the_attempt_on_a_frozen_peer(simulate) -> None:
    async def scenario(peers: Peers) -> None:
        peers.rejects_writes = True
        write = asyncio.create_task(peers.create())
        await asyncio.sleep(2.31)  # The first attempt has just been rejected.
        while peers.list_addresses(Rpc.CREATE_TASKS) != [FIRST, FIRST]:
            peers.rejects_writes, peers.write_s = False, math.inf
            await asyncio.sleep(0.01)
        frozen_s = now_s()
        peers.fail_over()
        await write
        assert now_s() - frozen_s < 5

    simulate(scenario)


@pytest.mark.parametrize("has_other_response", [False, True])
async def test_grpc_channel_survives_a_timeout_only_if_another_call_succeeded(
    has_other_response: bool,
) -> None:
    has_started, may_fail = asyncio.Event(), asyncio.Event()

    async def handle(request: bytes, context: Any) -> bytes:
        if request == b"slow":
            has_started.set()
            await may_fail.wait()
            await context.abort(grpc.StatusCode.DEADLINE_EXCEEDED)
        return b""

    server, transport = grpc.aio.server(), GrpcTransport(None)
    handlers = {"Call": grpc.unary_unary_rpc_method_handler(handle)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Peer", handlers)])
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        slow = asyncio.create_task(transport.send(address, "/Peer/Call", b"slow", None, HANG_TIMEOUT_S))
        await has_started.wait()
        if has_other_response:
            await transport.send(address, "/Peer/Call", b"", None, HANG_TIMEOUT_S)
        may_fail.set()
        with pytest.raises(AttemptFailed):
            await slow
        assert transport.is_connected(address) == has_other_response
    finally:
        await transport.close()
        await server.stop(0)
