"""Tests that the leader's recurring reads do not skip the same deleted keys again and again.

Each test leaves `DELETED` tombstones, and reads RocksDB's count of skipped keys during a light load.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from raftcore.storage import kv
from tests.server.delivery.world import DeliveryWorld, Listener, run
from z4sql.server.delivery.maintenance.due_counter import DueCounter
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.schedules import ScheduleCommands
from z4sql.tasks.formats.model import MAX_DELIVER_AT_US, NewTask, task_key_range
from z4sql.tasks.formats.record import State
from z4sql.tasks.ordering.lanes import lanes_in
from z4sql.tasks.reading.finished_reader import FinishedReader
from z4sql.tasks.tables.effects import Effects
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.transitions.changes import RangeChange, RangeKind

DELETED = 2_000
SECOND_US = 1_000_000


class CountingWorld(DeliveryWorld):
    """A cluster whose consumer acks every task, and whose store counts the keys that scans skip."""

    def __init__(self, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        build_options = kv._open_options

        def build_with_statistics(*arguments: Any, **keywords: Any) -> Any:
            self._options = build_options(*arguments, **keywords)
            self._options.enable_statistics()
            return self._options

        monkeypatch.setattr(kv, "_open_options", build_with_statistics)
        super().__init__(path, 0)

    def start_consumer(self) -> None:
        """Start to deliver. The queue must find the existing tasks in the store, but remembers later ones."""
        listener = Listener(on_ready=lambda: self.loop.call_soon(self._ack))
        self._consumer = self.dispatcher.register(["n"], "worker", credit=500, listener=listener)

    def _ack(self) -> None:
        tokens = [delivery.token for delivery in self._consumer.take(500, 1 << 30)]
        self._consumer.acknowledge(tokens, lambda *_: self._consumer.add_credit(1))

    def count_skipped(self) -> int:
        return int(re.findall(r"number\.iter\.skip COUNT : (\d+)", self._options.get_statistics())[0])

    async def add(self, count: int, delay_s: int, *, by_clock: bool, **fields: Any) -> None:
        due = (
            {"deliver_at_us": self.wall_us() + delay_s * SECOND_US} if by_clock else {"tts_seconds": delay_s}
        )
        for start in range(0, count, 1_000):
            await self.create([NewTask("n", **due | fields)] * min(count - start, 1_000))

    async def create_unleased(self, task: NewTask) -> None:
        """Create a task that must be found in the index, even if it is due and a consumer is waiting."""
        await self.execute_command(self.builder.create_tasks([task]).data or b"")

    async def purge(self) -> None:
        change = RangeChange(
            *task_key_range("n", 0, MAX_DELIVER_AT_US), RangeKind.PURGE, frozenset(State), 1_000
        )
        while any(self.reader.counts("n").values()):
            await self.execute_command(self.commands.change_tasks(change))

    async def assert_tombstones_are_not_read(self, work: Callable[[], Awaitable[None]] | None = None) -> None:
        """Run for longer than the slowest background loop's period, and check each half second."""
        self.observed.lateness_s.clear()
        for step in range(130):
            before = self.count_skipped()
            if work and step % 10 == 0:
                await work()
            await asyncio.sleep(0.5)
            # A deleted key counts twice, with its value and its tombstone.
            assert self.count_skipped() - before < 2 * DELETED, f"after {step / 2} s"
        if work:
            assert len(self.observed.lateness_s) >= 13 and max(self.observed.lateness_s) < 0.1
        self.machine.close()


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("fields", [{}, {"priority": 3}, {"limit_key": "k"}], ids=str)
def test_delivered_tasks_and_their_leases_are_not_read_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fields: dict[str, Any]
) -> None:
    async def scenario() -> None:
        world = CountingWorld(tmp_path, monkeypatch)
        for delay_s in range(5, 250, 5):
            await world.add(1, delay_s, by_clock=True, **fields)
        await world.add(DELETED, 1, by_clock=True, expire_at_us=world.wall_us() + 30 * SECOND_US, **fields)

        world.start_consumer()
        await asyncio.sleep(130)
        assert world.reader.counts("n")[State.DONE] > DELETED
        await world.assert_tombstones_are_not_read(lambda: asyncio.sleep(0))

    run(scenario())


@pytest.mark.parametrize("priority", [0, 3])
@pytest.mark.parametrize("by_clock", [False, True])
def test_tasks_that_were_deleted_before_their_time_are_not_read_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, by_clock: bool, priority: int
) -> None:
    async def scenario() -> None:
        world = CountingWorld(tmp_path, monkeypatch)
        await world.add(DELETED, 3_600, by_clock=True, priority=priority)
        await world.purge()
        for delay_s in range(7, 70, 5):
            await world.add(1, delay_s, by_clock=False, priority=priority)
        world.start_consumer()
        await asyncio.sleep(3)
        await world.assert_tombstones_are_not_read(
            lambda: world.add(1, 1, by_clock=by_clock, priority=priority)
        )

    run(scenario())


def test_retention_does_not_read_purged_tasks_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        world = CountingWorld(tmp_path, monkeypatch)
        await world.configure("n", SettingsChange(retention_seconds=60))
        await world.add(DELETED, 0, by_clock=False)
        world.start_consumer()
        await asyncio.sleep(5)
        await world.purge()
        await asyncio.sleep(125)
        await world.assert_tombstones_are_not_read()

    run(scenario())


@pytest.mark.slow
def test_scheduler_does_not_read_past_runs_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        world = CountingWorld(tmp_path, monkeypatch)
        commands = ScheduleCommands(world.builder)
        for number in range(DELETED // 50):
            plan = pb.Schedule(every_ms=1_000, overlap="all", anchor_us=world.wall_us())
            await world.execute_command(commands.set("other", f"s{number}", plan))
        await asyncio.sleep(51)
        for number in range(1, DELETED // 50):
            await world.execute_command(commands.set("other", f"s{number}", None))
        assert world.reader.counts("other")[State.SCHEDULED] >= DELETED
        await world.assert_tombstones_are_not_read()

    run(scenario())


@pytest.mark.parametrize(("field", "lanes"), [("", 1), ("group", DELETED), ("limit_key", 100)])
def test_reads_without_a_low_watermark_do_not_skip_flushed_tombstones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, field: str, lanes: int
) -> None:
    def build_task(number: int, at_us: int) -> NewTask:
        fields: dict[str, Any] = {field: f"k{number % lanes}"} if field else {}
        return NewTask("n", deliver_at_us=at_us, **fields)

    async def scenario() -> None:
        world = CountingWorld(tmp_path, monkeypatch)
        now_us = world.wall_us()
        for start in range(0, 2 * DELETED, 1_000):
            await world.create([build_task(start + number, now_us) for number in range(1_000)])
        world.machine.sync()
        world.start_consumer()
        await asyncio.sleep(10)

        # The deliveries have left tombstones. Add tasks that are not yet due, and flush both.
        later_us = now_us + 3_600 * SECOND_US
        later_count = 100 if lanes == 100 else 1
        await world.create([build_task(number, later_us) for number in range(later_count)])
        for _ in range(2):
            world.machine.sync()
            await world.create([NewTask("other")])

        before = world.count_skipped()
        assert DueCounter(world).estimate("n", world.monotonic_us())[0] == 0
        due, first_us = world.reader.due_reader(), later_us - world.clock().offset_us
        assert due.examine_due(b"n", world.monotonic_us(), 1_000)[0] == 0
        assert due.find_first_us(b"n", first_us) == due.first_waiting_by_namespace()[b"n"] == first_us
        assert any(list(lanes_in(world.store(), b"\1n", b""))) == bool(field)

        await world.create_unleased(build_task(1, SECOND_US))
        await asyncio.sleep(1)
        assert world.reader.counts("n")[State.DONE] == 2 * DELETED + 1
        assert world.count_skipped() - before < DELETED
        world.machine.close()

    run(scenario())


@pytest.mark.parametrize("priority", [0, 3])
def test_old_task_behind_a_wrong_low_watermark_is_delivered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, priority: int
) -> None:
    async def scenario() -> None:
        world = CountingWorld(tmp_path, monkeypatch)
        await world.add(1, 3_600, by_clock=True, priority=priority)
        world.start_consumer()
        await asyncio.sleep(10)
        with monkeypatch.context() as bug:
            bug.setattr(Effects, "group_insertions", lambda *_: ())
            await world.create_unleased(NewTask("n", deliver_at_us=SECOND_US, priority=priority))
            await asyncio.sleep(10)
        assert not world.reader.counts("n")[State.DONE]
        await asyncio.sleep(300)
        assert world.reader.counts("n")[State.DONE] == 1
        world.machine.close()

    run(scenario(), allows_repairs=True)


def test_new_readers_do_not_skip_the_tombstones_of_retention(tmp_path, monkeypatch):
    async def scenario():
        world = CountingWorld(tmp_path, monkeypatch)
        await world.add(2 * DELETED, 1, by_clock=True)
        world.start_consumer()
        await asyncio.sleep(10)
        world.machine.sync()

        await world.add(1, 3_600, by_clock=True)
        await world.configure("n", SettingsChange(retention_seconds=1))
        await asyncio.sleep(60)
        for _ in range(2):
            world.machine.sync()
            await world.create([NewTask("other")])

        before = world.count_skipped()
        assert len(world.reader.page("n", 0, MAX_DELIVER_AT_US, limit=10).tasks) == 1
        assert FinishedReader(world.store()).finished_before(b"n", world.monotonic_us(), 10) == []
        assert world.count_skipped() - before < DELETED
        world.machine.close()

    run(scenario())
