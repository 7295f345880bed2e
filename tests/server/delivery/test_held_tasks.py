"""Held tasks neither delay the retention of other tasks nor leave a namespace partly deleted."""

import asyncio
from pathlib import Path

import pytest

from tests.server.delivery.world import DeliveryWorld, run
from z4sql import client
from z4sql.proto.fields import HOLD_KEY
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.formats.record import State
from z4sql.tasks.ordering.due import DueReader
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.transitions.leasing import lease_outcome
from z4sql.tasks.transitions.settlement import SettleKind, Settlement
from z4sql.testing import TestCluster


@pytest.mark.parametrize(("retention_s", "dead_retention_s"), [(1, 1), (1, 20), (3_600, 1)])
def test_retention_passes_held_tasks_and_deletes_them_after_their_release(
    tmp_path: Path, retention_s: int, dead_retention_s: int
) -> None:
    async def scenario() -> None:
        world, held = DeliveryWorld(tmp_path, 0), NewTask("n", {HOLD_KEY: ""})
        dead, done = SettleKind.DEAD, SettleKind.ACK
        endings = [(held, dead, b""), (held, dead, b""), (NewTask("n"), dead, b""), (held, done, b"")]
        for task, kind, result in [*endings, (held, done, b"note")]:
            await world.create([task] * 600)
            dues = DueReader(world.store()).due(b"n", after=None, until_us=world.stamp_us(), limit=600)
            command = world.commands.lease("w", world.stamp_us() + 60_000_000, dues)
            leases = zip(dues, lease_outcome(await world.execute_command(command)), strict=True)
            items = [Settlement(due.task_key, token, kind, result=result) for due, token in leases]
            await world.execute_command(world.commands.settle(items))
        change = SettingsChange(retention_seconds=retention_s, dead_retention_seconds=dead_retention_s)
        await world.configure("n", change)
        for remaining in (1_200, 0):
            await asyncio.sleep(70)
            counts = world.reader.counts("n")
            assert counts[State.DEAD] == remaining
            assert counts[State.DONE] == (remaining // 2 if retention_s == 1 else 1_200)
            await world.execute_command(world.builder.confirm_finished("n", b"\xff" * 8))
        world.machine.close()

    run(scenario())


@pytest.mark.system
def test_rejected_deletion_of_a_namespace_changes_nothing() -> None:
    with TestCluster(sql=False) as cluster:
        z4 = cluster.client
        z4.schedules.set("n", name="yearly", cron="0 0 1 6 *")
        z4.create_many([client.NewTask("n")] * 600)
        for delay_s in (3_600, 0):
            held_id = z4.create("n", metadata={HOLD_KEY: ""}, delay=delay_s)
            with pytest.raises(client.PreconditionFailed, match=held_id):
                z4.namespaces.delete("n")
            assert z4.schedules.get("n", "yearly")
            z4.delete("n", held_id, force=True)
        assert z4.namespaces.delete("n") == 600
