"""Tests for command batching.

A busy host collects commands for a few milliseconds, unless every caller has already submitted one. An idle
host proposes commands immediately.
"""

from __future__ import annotations

import asyncio

import pytest

from raftcore.core.errors import Busy, NotLeader
from raftcore.core.types import ShardId
from raftcore.host.batching import (
    MAX_DELAY_S,
    PIPELINED_FACTOR,
    SAMPLE_S,
    BatchDelay,
    CommandBatcher,
    OpenBatch,
)

SHARD = ShardId(1)


class Watched:
    """A `CommandBatcher` with fake clocks that records the commands it proposes."""

    def __init__(self) -> None:
        self.now_s = self.processor_s = 0.0
        self.proposed: list[bytes] = []
        self.error: Exception | None = None
        self.delay = BatchDelay(lambda: self.now_s, lambda: self.processor_s)
        self.commands = CommandBatcher(self._propose, self.delay)

    def busy(self, share: float) -> None:
        self.now_s += SAMPLE_S
        self.processor_s += SAMPLE_S * share

    def add(self, command: bytes) -> list[object]:
        outcomes: list[object] = []
        self.commands.add(command, outcomes.append, SHARD)
        return outcomes

    async def had_callers(self, count: int) -> None:
        """Simulate a recent burst of ``count`` concurrent callers."""
        for _ in range(count):
            self.add(b"earlier")
        while len(self.proposed) < count:
            await asyncio.sleep(0)
        self.commands.complete(count)
        self.proposed.clear()

    def _propose(self, command: bytes, done, _shard) -> None:
        if self.error is not None:
            raise self.error
        self.proposed.append(command)
        done(b"result of " + command)


@pytest.mark.parametrize(
    ("share", "wait_s"),
    [
        (0.0, 0.0),
        (0.3, 0.0),
        (0.32, 0.0),
        (0.45, MAX_DELAY_S / 2),
        (0.6, MAX_DELAY_S),
        (1.0, MAX_DELAY_S),
    ],
)
def test_batch_delay_grows_with_cpu_usage(share: float, wait_s: float) -> None:
    watched = Watched()
    watched.busy(share / 2)
    watched.now_s -= SAMPLE_S / 2
    assert watched.delay.wait_s() == 0.0, "it is too soon to tell"
    watched.now_s += SAMPLE_S / 2
    watched.processor_s *= 2
    assert watched.delay.wait_s() == pytest.approx(wait_s)


def test_batch_delay_drops_to_zero_when_loop_becomes_idle() -> None:
    watched = Watched()
    for share, wait_s in ((1.0, MAX_DELAY_S), (0.01, 0.0)):
        watched.busy(share)
        assert watched.delay.wait_s() == wait_s


@pytest.mark.parametrize(("share", "callers"), [(0.1, 9), (0.3, 9), (1.0, 1)])
async def test_command_is_not_delayed_when_host_is_idle_or_has_one_caller(share: float, callers: int) -> None:
    watched = Watched()
    await watched.had_callers(callers)
    watched.busy(share)
    for command in (b"a", b"b"):
        assert watched.add(command) == [b"result of " + command]
        watched.commands.complete()


async def test_busy_host_proposes_commands_together_and_in_order() -> None:
    watched = Watched()
    await watched.had_callers(9)
    watched.busy(0.9)
    outcomes = [watched.add(command) for command in (b"a", b"b", b"c")]
    assert watched.proposed == []
    loop = asyncio.get_running_loop()
    started_s = loop.time()
    async with asyncio.timeout(20):
        while not watched.proposed:
            await asyncio.sleep(0.001)
    assert loop.time() - started_s >= MAX_DELAY_S / 2
    assert watched.proposed == [b"a", b"b", b"c"]
    assert outcomes == [[b"result of a"], [b"result of b"], [b"result of c"]]
    watched.busy(0.1)
    assert watched.add(b"d") == [b"result of d"]


class Always(BatchDelay):
    """A `BatchDelay` that always returns the same delay, as on a fully loaded host."""

    def __init__(self, delay_s: float) -> None:
        super().__init__()
        self._always_s = delay_s

    def wait_s(self) -> float:
        return self._always_s


class Batches:
    """An `OpenBatch` that records the size of each batch of commands that it submits.

    Its batching delay is one day, so a timer never submits a batch during a test.
    """

    def __init__(self) -> None:
        self.gathered = 0
        self.sizes: list[int] = []
        self.batch = OpenBatch(self._propose, Always(86_400.0))

    async def arrive(self, count: int) -> None:
        """Add ``count`` commands, one per event loop iteration."""
        for _ in range(count):
            self.gathered += 1
            self.batch.add()
            await asyncio.sleep(0)
        await asyncio.sleep(0)

    def _propose(self) -> None:
        self.sizes.append(self.gathered)
        self.gathered = 0


async def test_batch_closes_immediately_when_all_callers_have_submitted() -> None:
    batches = Batches()
    batches.gathered = 64
    for _ in range(64):
        batches.batch.add()
    await asyncio.sleep(0)
    for _ in range(5):
        batches.batch.complete(64)
        await batches.arrive(63)
        assert batches.gathered == 63, "one is still to come"
        await batches.arrive(1)
    assert batches.sizes == [64] * 6


async def test_alternating_batches_do_not_fragment() -> None:
    batches = Batches()
    batches.gathered = 64
    for _ in range(64):
        batches.batch.add()
    await asyncio.sleep(0)
    batches.batch.complete(32)
    await batches.arrive(32)
    for _ in range(5):
        batches.batch.complete(32)
        await batches.arrive(32)
    assert batches.sizes == [64] + [32] * 6
    batches.batch.complete(10)
    await batches.arrive(10)
    assert batches.gathered == 10, "the others are under way, and will come too"
    batches.batch.complete(22)
    await batches.arrive(22)
    assert batches.sizes == [64] + [32] * 7


DELAY_S = 0.05


@pytest.mark.parametrize(
    ("pipelined", "is_soon"),
    [
        ([True], False),
        ([True, True], False),
        ([False], True),
        ([False, True], True),
        ([True, False], True),
        ([True, True, False, False], True),
    ],
)
async def test_batch_stays_open_longer_when_all_commands_are_pipelined(
    pipelined: list[bool], is_soon: bool
) -> None:
    loop, ended = asyncio.get_running_loop(), asyncio.Event()
    batch = OpenBatch(ended.set, Always(DELAY_S))
    for _ in range(9):
        batch.add()
    await ended.wait()
    ended.clear()
    batch.complete(9)
    seen = []
    for part in (0.9, 1.5):
        loop.call_later(DELAY_S * part, lambda: seen.append(ended.is_set()))
    for each in pipelined:
        batch.add(pipelined=each)
    async with asyncio.timeout(20):
        await ended.wait()
        while len(seen) < 2:
            await asyncio.sleep(0.001)
    # Timers on one event loop fire in order, even if the loop is delayed.
    assert seen == [False, is_soon]
    ended.clear()
    await asyncio.sleep(DELAY_S * PIPELINED_FACTOR)
    assert not ended.is_set(), "a batch ends once"
    batch.add(pipelined=True)
    batch.end()
    assert ended.is_set(), "one that is full does not wait"
    ended.clear()
    await asyncio.sleep(DELAY_S * PIPELINED_FACTOR)
    assert not ended.is_set()


@pytest.mark.parametrize("error", [NotLeader(), Busy("full")])
async def test_rejected_command_reports_its_error_once(error: Exception) -> None:
    watched = Watched()
    watched.error = error
    assert watched.add(b"a") == [error]
