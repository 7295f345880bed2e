"""Tests that concurrent batches slow down if the leader is slow, and fail in time if it is dead."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from functools import partial

import pytest

from tests.system.support.peers import FaultyCluster
from z4sql.client import AsyncClient, Client, NewTask, Unavailable
from z4sql.client.connections.batcher import MAX_LARGE_BATCHES_IN_FLIGHT, Created
from z4sql.client.runtime.loops import call_in_thread

pytestmark = [pytest.mark.system, pytest.mark.expensive]

SLOW_PEER = """
import asyncio, runpy, sys
from z4sql.server.delivery.dispatcher import Dispatcher

propose, free_s = Dispatcher.propose_create, 0.0

def propose_slowly(self, command, done):
    global free_s
    print("proposed a batch", flush=True)
    loop = asyncio.get_running_loop()
    free_s = max(free_s, loop.time()) + 0.9
    loop.call_at(free_s, propose, self, command, done)

Dispatcher.propose_create = propose_slowly
del sys.argv[0]
runpy.run_module(sys.argv[0], run_name="__main__")
"""
CALL_TIMEOUT_S = 10
BATCHES = 14


@pytest.fixture(scope="module")
def slow(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FaultyCluster]:
    """Provide a peer that needs 0.9 s for each batch, so that the client resends the fourth in its queue."""
    with FaultyCluster(tmp_path_factory.mktemp("slow"), 1) as cluster:
        (peer,) = cluster.members
        peer.program = [peer.program[0], "-c", SLOW_PEER, *peer.program[peer.program.index("-m") + 1 :]]
        cluster.form()
        yield cluster


@asynccontextmanager
async def connect(
    kind: str, address: str, timeout_s: float
) -> AsyncIterator[Callable[[list[NewTask]], Awaitable[Created]]]:
    if kind == "asyncio":
        async with AsyncClient(address, rpc_timeout=timeout_s) as client:
            yield client.create_many
    else:
        with Client(address, rpc_timeout=timeout_s) as blocking:
            yield partial(call_in_thread, blocking.create_many)


@pytest.mark.scenario_after(1)
@pytest.mark.parametrize("kind", ["threads", "asyncio"])
async def test_backfill_slows_down_and_each_batch_is_proposed_once(slow: FaultyCluster, kind: str) -> None:
    (peer,) = slow.members
    before = peer.log_text().count("proposed a batch")
    async with connect(kind, peer.service_address, timeout_s=CALL_TIMEOUT_S) as create_many:
        results = await asyncio.gather(*(create_many([NewTask(kind)] * 500) for _ in range(BATCHES)))
    assert len({one for result in results for one in result if isinstance(one, str)}) == BATCHES * 500
    assert peer.log_text().count("proposed a batch") - before == BATCHES


@pytest.mark.parametrize("kind", ["threads", "asyncio"])
async def test_waiting_batches_time_out_together_if_the_leader_is_dead(
    slow: FaultyCluster, kind: str
) -> None:
    (peer,), rounds, timeout_s = slow.members, 30, 1
    peer.send_signal(signal.SIGSTOP)
    try:
        async with connect(kind, peer.service_address, timeout_s) as create_many:
            calls = [create_many([NewTask(kind)] * 65) for _ in range(rounds * MAX_LARGE_BATCHES_IN_FLIGHT)]
            async with asyncio.timeout(rounds * timeout_s * 0.9):
                results = await asyncio.gather(*calls, return_exceptions=True)
    finally:
        peer.send_signal(signal.SIGCONT)
    assert {type(result) for result in results} == {Unavailable}
