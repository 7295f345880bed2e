"""Tests for the tasks of ``on_dead`` hooks, as the leader creates and delivers them under a virtual clock."""

import asyncio
from pathlib import Path

import pytest

from raftcore import decode_group
from tests.server.delivery.attempts import LEASE_S, Stream, play
from tests.server.delivery.world import DeliveryWorld, run
from z4sql.proto.fields import HOLD_KEY
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.formats.record import State
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.transitions.changes import ChangeKind
from z4sql.tasks.transitions.settlement import SettleKind


@pytest.mark.parametrize(
    "cause", ["dead", "nack", "snooze", "lease", "timeout", "disconnect", "cancel", "ack"]
)
def test_waiting_consumer_receives_one_hook_for_each_cause_of_death(tmp_path: Path, cause: str) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        await world.create([NewTask("n")])
        timeout_ms = 5_000 if cause == "timeout" else 0
        change = SettingsChange(on_dead=True, max_attempts=1, max_snoozes=0, attempt_timeout_ms=timeout_ms)
        await world.configure("n", change)
        hooks, stream = Stream(world, "n.on_dead"), Stream(world)
        await asyncio.sleep(1)
        (delivery,) = stream.deliveries
        if cause == "disconnect":
            stream.consumer.leave(broken=True)
        elif cause == "cancel":
            await world.change("n", delivery.task_id, ChangeKind.CANCEL)
        elif cause not in ("lease", "timeout"):
            await stream.settle(delivery, SettleKind[cause.upper()])
        await asyncio.sleep(LEASE_S + 5 if cause == "lease" else LEASE_S / 2)
        deaths = int(cause not in ("cancel", "ack"))
        assert world.reader.counts("n")[State.DEAD] == len(hooks.deliveries) == deaths

    play(tmp_path, scenario)


def test_hook_is_delivered_only_to_a_consumer_that_names_it(tmp_path: Path) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        await world.configure("n", SettingsChange(on_dead=True))
        await world.create([NewTask("n")])
        earlier = Stream(world, "n*", credit=5)
        await asyncio.sleep(1)
        await earlier.settle(earlier.deliveries[0], SettleKind.DEAD)
        later = Stream(world, "*")
        await asyncio.sleep(1)
        named = Stream(world, "n.on_dead")
        await asyncio.sleep(1)
        assert [len(stream.deliveries) for stream in (earlier, later, named)] == [1, 0, 1]

    play(tmp_path, scenario)


def test_many_deaths_are_spread_over_commands_by_the_bytes_that_they_copy(tmp_path: Path) -> None:
    async def scenario(world: DeliveryWorld) -> None:
        await world.configure("n", SettingsChange(on_dead=True, max_attempts=1))
        for _ in range(20):
            await world.create([NewTask("n", payload=bytes(400_000))])
        Stream(world, credit=20)
        await asyncio.sleep(LEASE_S + 5)
        assert world.reader.counts("n.on_dead")[State.SCHEDULED] == 20
        commands = [
            pb.Command.FromString(bytes(one)) for entry in world.log for one in decode_group(entry.data)
        ]
        assert max(command.settle.kinds.count(SettleKind.LEASE_EXPIRED_DEAD) for command in commands) == 3

    play(tmp_path, scenario)


def test_hold_that_release_0_6_0_stored_for_a_hook_has_no_effect(tmp_path: Path) -> None:
    async def scenario() -> None:
        world = DeliveryWorld(tmp_path, 1)
        await world.configure("n", SettingsChange(retention_seconds=1, dead_retention_seconds=1))
        await world.create([NewTask("n", {HOLD_KEY: value}) for value in ("on_dead", "on_dead2", "celery")])
        stream = Stream(world)
        await asyncio.sleep(1)
        for delivery in stream.deliveries:
            await stream.settle(delivery, SettleKind.DEAD)
        await asyncio.sleep(70)
        assert world.reader.counts("n")[State.DEAD] == 2
        world.machine.close()

    run(scenario())
