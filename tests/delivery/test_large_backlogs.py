"""Tests for namespaces that have too many tasks to scan in one step.

The tests cover counting the due tasks and deleting dead tasks after their retention period.
"""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest

from tests.delivery.world import World, run
from z4sql.delivery.due_counter import DueCounter
from z4sql.tasks.due import DueReader
from z4sql.tasks.lifecycle import SettleKind, Settlement, lease_outcome
from z4sql.tasks.model import NewTask
from z4sql.tasks.namespaces import SettingsChange
from z4sql.tasks.record import State

pytestmark = pytest.mark.fast


def test_large_due_count_is_finished_in_the_background(tmp_path: Path) -> None:
    async def scenario() -> None:
        world = World(tmp_path, 0)
        for _ in range(5):
            await world.create([NewTask("n")] * 900 + [NewTask("n", tts_seconds=3_600)] * 100)
        counter, now_us = DueCounter(world), world.monotonic_us()
        assert 0 < counter.estimate("n", now_us) < 4_500
        assert await counter.count("n", now_us, time.monotonic() + 600) == 4_500
        world.machine.close()

    run(scenario())


def test_retention_passes_many_dead_tasks_and_deletes_them_after_a_failover(tmp_path: Path) -> None:
    async def scenario() -> None:
        world = World(tmp_path, 0)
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
