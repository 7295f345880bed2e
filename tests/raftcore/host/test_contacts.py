"""Tests for how a host stops the replicas that have been removed from their shards."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftcore.core.types import ShardId
from raftcore.host import contacts
from tests.raftcore.host.led_host import FIRST
from tests.raftcore.host.parent_shard import CHILD, add_up_to, cluster, create, hand_over
from tests.waiting import HANG_TIMEOUT_S, until

pytestmark = pytest.mark.system

POLL_S = 0.01


@pytest.mark.parametrize("shard", [FIRST, CHILD], ids=["first shard", "other shard"])
async def test_leader_that_removes_itself_reports_success_before_its_replica_stops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shard: ShardId
) -> None:
    """A replica knows of its removal once that is committed, but responds only when it has been applied."""
    monkeypatch.setattr(contacts, "_POLL_S", POLL_S)
    async with cluster(tmp_path, 3) as hosts:
        leader = hosts[0]
        await create(hosts)
        await hand_over(hosts, leader, shard)
        await add_up_to(1, hosts, shard)
        runner = leader._context.runner(shard)
        async with runner.held():
            removing = asyncio.create_task(leader.remove_member("peer1", HANG_TIMEOUT_S, shard))
            await until(lambda: removing.done() or contacts.is_removed_from_shard(runner.replica.state))
            # Give the host many opportunities to stop the replica too early.
            await asyncio.wait([removing], timeout=50 * POLL_S)
        leader._loop.wake()
        await removing
        await until(lambda: leader.status(shard) is None, "the replica to stop")
