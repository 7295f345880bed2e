"""Tests that tasks are never early, and are late only by the time needed to commit leases."""

import asyncio
from pathlib import Path

from tests.server.delivery.world import DeliveryWorld, Worker, run
from z4sql.tasks.formats.model import NewTask

LOG_S = 0.003
TASKS = 300


def test_lateness_is_bounded_by_two_commits(tmp_path: Path) -> None:
    """No task is delivered early, or later than the time for two log commits.

    The clock is virtual, so the load on the machine does not affect the result.
    """

    async def play() -> None:
        world = DeliveryWorld(tmp_path / "state", 1)
        world.log_delay_s = (LOG_S, LOG_S)
        begin_us = world.wall_us() + 200_000
        worker = Worker(world, ["n"], credit=2 * TASKS, reliable=True)
        await world.create([NewTask("n", deliver_at_us=begin_us + at * 977) for at in range(TASKS)])
        async with asyncio.timeout(60):
            while len(world.observed.lateness_s) < TASKS:
                await asyncio.sleep(0.01)
        await worker.leave()
        assert not world.failures
        assert min(world.observed.lateness_s) >= 0
        assert max(world.observed.lateness_s) < 2 * LOG_S + 0.000_1

    run(play())
