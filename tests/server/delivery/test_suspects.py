"""Tests for the tasks that are suspected of crashing workers, under a virtual clock."""

import asyncio
from pathlib import Path

from tests.server.delivery.attempts import Stream, play, read
from tests.server.delivery.scaling import create_suspects
from tests.server.delivery.world import DeliveryWorld
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.transitions.changes import ChangeKind
from z4sql.tasks.transitions.settlement import SettleKind


def test_canceling_a_withheld_suspect_returns_its_credit(tmp_path: Path) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        await create_suspects(world, 2)
        stream = Stream(world, credit=2)
        await asyncio.sleep(5)
        (running,) = stream.deliveries
        (withheld,) = (lease for token, lease in stream.consumer.held.items() if token != running.token)
        await world.change(
            "n", world.reader.task_at(withheld.task_key, with_payload=False).id, ChangeKind.CANCEL
        )
        (task_id,) = await world.create([NewTask("n")])
        await asyncio.sleep(1)
        assert [delivery.task_id for delivery in stream.deliveries] == [running.task_id, task_id]
        stream.consumer.leave()

    play(tmp_path, scenario)


def test_suspect_is_blamed_for_a_crash_after_another_suspect_has_finished(tmp_path: Path) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        await create_suspects(world, 2)
        stream = Stream(world, credit=2)
        await asyncio.sleep(5)
        await stream.settle(stream.deliveries[0], SettleKind.ACK)
        await asyncio.sleep(1)
        _, second = stream.deliveries
        stream.consumer.leave(broken=True)
        await asyncio.sleep(1)
        assert read(world, second).attempts == 1

    play(tmp_path, scenario)
