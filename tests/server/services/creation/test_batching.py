"""Tests that creates wait for the command in flight, and never for a timer."""

import asyncio

import pytest

from raftcore import NotLeader, OutcomeUnknown, RaftError
from z4sql.server.services.creation.batching import MAX_PIPELINED_ITERATIONS, Done, OpenBatch


class Batches:
    """An `OpenBatch` that proposes one command per batch, and records the size of each batch."""

    def __init__(self) -> None:
        self.sizes: list[int] = []
        self.in_flight: list[Done] = []
        self.results: list[bytes | RaftError] = []
        self.is_leader = True
        self._count = 0
        self.batch = OpenBatch(self._propose, self._on_ready)

    def add(self, count: int = 1, *, pipelined: bool = False) -> None:
        for _ in range(count):
            self._count += 1
            self.batch.add(pipelined=pipelined)

    def _on_ready(self) -> None:
        self.sizes.append(self._count)
        self._count = 0
        self.batch.propose(b"", self.results.append)

    def _propose(self, _command: bytes, done: Done) -> None:
        if not self.is_leader:
            raise NotLeader
        self.in_flight.append(done)


async def iterate(count: int = 3) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def test_single_caller_is_proposed_immediately() -> None:
    batches = Batches()
    for count in range(1, 4):
        batches.add()
        assert batches.sizes == [1] * count
        batches.in_flight.pop()(b"done")
    assert batches.results == [b"done"] * 3


@pytest.mark.parametrize("result", [b"done", OutcomeUnknown("leadership was lost"), None])
async def test_requests_wait_until_an_entry_completes(result: bytes | RaftError | None) -> None:
    batches = Batches()
    batches.add(6)
    await iterate()
    assert batches.sizes == [1]
    if result is None:
        batches.batch.on_apply()
    else:
        batches.in_flight.pop()(result)
    await iterate()
    assert batches.sizes == [1, 5]


async def test_rejected_command_is_not_waited_for() -> None:
    batches = Batches()
    batches.is_leader = False
    batches.add(2)
    assert batches.sizes == [1, 1]
    assert [type(result) for result in batches.results] == [NotLeader] * 2


async def test_pipelined_batch_stays_open_only_while_it_grows() -> None:
    batches = Batches()
    for _ in range(5):
        batches.add(pipelined=True)
        await iterate(1)
    await iterate()
    assert batches.sizes == [5]
    batches.in_flight.pop()(b"")
    for _ in range(2 * MAX_PIPELINED_ITERATIONS):
        batches.add(pipelined=True)
        await iterate(1)
    assert batches.sizes == [5, MAX_PIPELINED_ITERATIONS + 1]


async def test_waiting_caller_closes_a_pipelined_batch() -> None:
    batches = Batches()
    for iteration in range(5):
        batches.add(pipelined=iteration != 1)
        await iterate(1)
    assert batches.sizes == [2]
