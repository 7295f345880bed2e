"""Tests that a task is still delivered if the log does not take its lease command, under a virtual clock."""

import asyncio
from pathlib import Path

import pytest

from raftcore.core.errors import TransferInProgress
from tests.server.delivery.attempts import Stream, play
from tests.server.delivery.world import DeliveryWorld, run
from tests.waiting import until
from z4sql.server.delivery.maintenance import periodic_checks
from z4sql.server.delivery.queues.due_queue import DueQueue
from z4sql.tasks.formats.model import NewTask

TASKS = {
    "plain": NewTask("n"),
    "priority": NewTask("n", priority=5),
    "group": NewTask("n", group="g"),
    "limit_key": NewTask("n", limit_key="k"),
}


async def connect_while_log_is_busy(world: DeliveryWorld) -> Stream:
    """Connect a consumer, and reject every command for 0.1 s."""
    world.busy_share = 1.0
    worker = Stream(world)
    await asyncio.sleep(0.1)
    assert not worker.deliveries

    world.busy_share = 0.0
    return worker


@pytest.mark.parametrize("kind", TASKS)
def test_task_is_delivered_as_soon_as_a_busy_log_accepts_commands(tmp_path: Path, kind: str) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        ids = await world.create([TASKS[kind]])

        worker = await connect_while_log_is_busy(world)
        await asyncio.sleep(0.1)

        assert [delivery.task_id for delivery in worker.deliveries] == ids

    play(tmp_path, scenario)


@pytest.mark.parametrize("kind", TASKS)
def test_consumer_regains_its_credit_when_a_lease_command_fails(tmp_path: Path, kind: str) -> None:
    """The peer remains the leader, as it does after a transfer of leadership has failed."""

    async def scenario(world: DeliveryWorld) -> None:
        ids = await world.create([TASKS[kind]])
        world.log_delay_s = (0.2, 0.2)
        worker = Stream(world, credit=1)
        await until(lambda: worker.consumer.leasing, "the lease command")

        world.fail_pending(TransferInProgress())
        await asyncio.sleep(1)

        assert [delivery.task_id for delivery in worker.deliveries] == ids

    play(tmp_path, scenario)


@pytest.mark.parametrize("kind", ["plain", "priority"])
def test_periodic_check_delivers_a_task_that_the_queue_has_missed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """The other tests of delivery exclude this safeguard, because it hides bugs like the one below."""
    monkeypatch.setattr(DueQueue, "_retry_after_pause", lambda *_: None)

    async def scenario() -> None:
        world = DeliveryWorld(tmp_path, 1)
        ids = await world.create([TASKS[kind]])

        worker = await connect_while_log_is_busy(world)
        await asyncio.sleep(periodic_checks._CHECK_S - 1)
        assert not worker.deliveries

        await asyncio.sleep(2)
        assert [delivery.task_id for delivery in worker.deliveries] == ids

    run(scenario(), allows_repairs=True)
