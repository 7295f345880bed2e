"""Tests for namespaces that have too many tasks to scan in one step.

The tests cover counting the due tasks and deleting dead tasks after their retention period.
"""

import asyncio
import time
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from tests.server.delivery.world import DeliveryWorld, run
from z4sql.server.delivery.maintenance import due_counter
from z4sql.server.delivery.maintenance.due_counter import DueCounter
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.formats.record import State
from z4sql.tasks.ordering.due import DueReader
from z4sql.tasks.reading.finished_reader import FinishedReader
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.transitions.leasing import lease_outcome
from z4sql.tasks.transitions.settlement import SettleKind, Settlement


def test_large_due_count_is_finished_in_the_background(tmp_path: Path) -> None:
    async def scenario() -> None:
        world = DeliveryWorld(tmp_path, 0)
        for _ in range(5):
            await world.create([NewTask("n")] * 900 + [NewTask("n", tts_seconds=3_600)] * 100)
        counter, now_us = DueCounter(world), world.monotonic_us()
        assert 0 < counter.estimate("n", now_us)[0] < 4_500
        assert (await counter.count("n", now_us, time.monotonic() + 600))[0] == 4_500
        world.machine.close()

    run(scenario())


def test_retention_passes_many_dead_tasks_and_deletes_them_after_a_failover(tmp_path: Path) -> None:
    async def scenario() -> None:
        world = DeliveryWorld(tmp_path, 0)
        for kind in (SettleKind.DEAD, SettleKind.DEAD, SettleKind.ACK):
            await world.create([NewTask("n")] * 700)
            dues = DueReader(world.store()).due(b"n", after=None, until_us=world.stamp_us(), limit=700)
            command = world.commands.lease("w", world.stamp_us() + 60_000_000, dues)
            leases = zip(dues, lease_outcome(await world.execute_command(command)), strict=True)
            items = [Settlement(due.task_key, token, kind) for due, token in leases]
            await world.execute_command(world.commands.settle(items))
        await world.configure("n", SettingsChange(retention_seconds=1, dead_retention_seconds=60))
        await asyncio.sleep(30)
        assert {state: n for state, n in world.reader.counts("n").items() if n} == {State.DEAD: 1_400}
        world.depose()
        await asyncio.sleep(60)
        assert not any(world.reader.counts("n").values())
        world.machine.close()

    run(scenario())


def test_leader_discards_the_scan_positions_of_a_deleted_namespace(tmp_path: Path) -> None:
    async def scenario() -> None:
        world = DeliveryWorld(tmp_path, 0)
        await world.create([NewTask("kept"), NewTask("temporary")])
        for due in DueReader(world.store()).due(b"temporary", after=None, until_us=world.stamp_us(), limit=1):
            command = world.commands.lease("w", world.stamp_us() + 60_000_000, [due])
            (token,) = lease_outcome(await world.execute_command(command))
            settlement = Settlement(due.task_key, token, SettleKind.DEAD)
            await world.execute_command(world.commands.settle([settlement]))

        # Different retention periods make the leader scan dead tasks separately.
        await world.configure("temporary", SettingsChange(retention_seconds=1, dead_retention_seconds=20))
        await asyncio.sleep(60)
        context = world.dispatcher._leadership.context
        reader = context.finished
        assert b"temporary" in reader._finished_from
        assert (b"temporary", False) in reader._examined_to

        await world.execute_command(world.builder.delete_namespace("temporary"))
        await asyncio.sleep(60)
        positions = repr([vars(reader), vars(context.due)])
        assert "temporary" not in positions
        assert "kept" in positions
        world.machine.close()

    run(scenario())


@pytest.mark.parametrize("count", [600, 1_800])
def test_idle_leader_does_not_reread_a_backlog_but_notices_due_and_expired_tasks(
    tmp_path: Path, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(due_counter, "_REUSE_RATIO", 0)
    read_items, sizes = DueReader._items, list[int]()

    def count_items(*arguments: Any) -> object:
        sizes.append(len(items := read_items(*arguments)))
        return items

    async def scenario() -> None:
        world = DeliveryWorld(tmp_path, 0)
        clock_us = world.clock().to_wall_clock(world.stamp_us())
        await world.create([NewTask("n", expire_at_us=clock_us + 100_000_000), NewTask("n", tts_seconds=50)])
        for _ in range(count // 600):
            await world.create([NewTask("n")] * 600)
        counter = DueCounter(world)
        assert (await counter.count("n", world.monotonic_us(), time.monotonic() + 600))[0] == count + 1
        await asyncio.sleep(10)
        monkeypatch.setattr(DueReader, "_items", count_items)
        await asyncio.sleep(30)
        assert 0 < sum(sizes) < count / 2
        await asyncio.sleep(20)
        assert (await counter.count("n", world.monotonic_us(), time.monotonic() + 600))[0] == count + 2
        await world.create([NewTask("n", deliver_at_us=clock_us - 1, expire_at_us=clock_us + 70_000_000)])
        for expired in (1, 2):
            await asyncio.sleep(25)
            assert world.reader.counts("n")[State.EXPIRED] == expired
        world.machine.close()

    run(scenario())


def test_idle_leader_visits_many_namespaces_rarely_and_still_expires_tasks(tmp_path: Path) -> None:
    async def scenario() -> None:
        world = DeliveryWorld(tmp_path, 0)
        expiring = NewTask("n0", expire_at_us=world.clock().to_wall_clock(world.stamp_us()) + 30_000_000)
        await world.create([expiring, *(NewTask(f"n{n}", tts_seconds=3_600) for n in range(100))])
        await asyncio.sleep(5)
        with patch.object(
            FinishedReader, "finished_before", autospec=True, side_effect=FinishedReader.finished_before
        ) as read:
            await asyncio.sleep(20)
        assert 300 <= read.call_count <= 500
        await asyncio.sleep(12)
        assert world.reader.counts("n0")[State.EXPIRED] == 1
        world.machine.close()

    run(scenario())
