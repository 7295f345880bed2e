"""Tests for the preparation of a restored task store."""

import asyncio
from pathlib import Path

import pytest

from tests.server.delivery.world import DeliveryWorld, Listener, run
from tests.tasks.audit import audit
from z4sql.server.backup import restore
from z4sql.server.delivery.consumers.consumer import MAX_LEASE_MS, SessionClaim
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.transitions.changes import ChangeKind


@pytest.mark.parametrize("change", [None, ChangeKind.CANCEL, ChangeKind.REMOVE])
@pytest.mark.parametrize("scopes", [("", ""), ("n.*", "n.*"), ("", "n.*"), ("n.*", "")])
def test_lease_in_a_backup_does_not_block_its_group(
    tmp_path: Path, change: ChangeKind | None, scopes: tuple[str, str]
) -> None:
    async def count_deliveries(world: DeliveryWorld) -> int:
        claim = SessionClaim(is_unary=True)
        consumer = world.dispatcher.register(["n.a"], "", Listener(), lease_ms=MAX_LEASE_MS, claim=claim)
        consumer.add_credit(2)
        await asyncio.sleep(1)
        count = len(consumer.take(2, 1 << 20))
        consumer.leave()
        return count

    async def play() -> None:
        world = DeliveryWorld(tmp_path / "state", 1)
        running, _ = await world.create([NewTask("n.a", group="g", scope=scope) for scope in scopes])
        assert await count_deliveries(world) == 1
        if change is not None:
            await world.change("n.a", running, change)
        assert await count_deliveries(world) == 0
        restore._release_all_leases(world.machine, world.builder, paused=False)
        world.depose(from_snapshot=True)
        assert not world.machine.tables.lease_batches.by_token and not audit(world.machine.store)
        assert await count_deliveries(world) == 1

    run(play())
