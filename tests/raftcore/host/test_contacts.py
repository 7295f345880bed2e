"""Tests for how a host finds members that have moved, and stops replicas that have been removed."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from raftcore.core.types import ShardId
from raftcore.host import contacts
from raftcore.host.host import Host
from tests.ports import free_address
from tests.raftcore.host.led_host import FIRST
from tests.raftcore.host.parent_shard import (
    CHILD,
    FAILOVER,
    add_up_to,
    cluster,
    create,
    hand_over,
    host_at,
    total,
)
from tests.waiting import HANG_TIMEOUT_S, until

pytestmark = pytest.mark.slow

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


async def move(hosts: list[Host], position: int, directory: Path, address: str) -> None:
    """Restart a host at ``address``, and wait until the first shard has recorded that on every host."""
    config = hosts[position].config
    await hosts[position].stop()
    hosts[position] = host_at(directory, config.name, address, core=config.core)
    await hosts[position].start()
    for host in hosts:
        await until(lambda host=host: address in {each.address for each in host.status().membership.members})


async def test_every_shard_reaches_a_host_that_returns_to_its_former_address(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, FAILOVER) as hosts:
        await create(hosts)
        for number, address in enumerate((free_address(), hosts[2].config.address), 1):
            await move(hosts, 2, tmp_path, address)
            for shard in (FIRST, CHILD):
                await add_up_to(number, hosts, shard)
                assert await total(hosts[2], shard) == b"%d" % number


async def test_follower_ignores_an_advertised_address_that_does_not_lead_to_its_leader(
    tmp_path: Path,
) -> None:
    """The host of the other cluster has the leader's name and replica ID."""
    async with cluster(tmp_path / "own", 3) as hosts, cluster(tmp_path / "other", 1) as (namesake,):
        leader, follower, member = hosts
        await total(follower, FIRST)
        await follower._contacts.stop()
        await leader._context.transport.stop()
        runner = follower._context.runner()
        for impostor in (namesake, member):
            follower._context.record_address("peer1", impostor.config.address)
            await follower._contacts._search_leader(runner)
            assert runner.get_address(leader.status().node) == leader.config.address


async def test_host_keeps_joining_when_it_is_rolled_back_while_replaying_earlier_memberships(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The replay stops at the leader's former address for as long as the test disables the discovery."""
    core = replace(FAILOVER, max_append_bytes=1024)
    async with cluster(tmp_path, 1, core) as hosts:
        for _ in range(10):
            await hosts[0].apply(b"1".zfill(1024), HANG_TIMEOUT_S)
        await move(hosts, 0, tmp_path, free_address())
        hosts.append(new := host_at(tmp_path, "peer2", free_address(), [hosts[0].config.address], core))
        with monkeypatch.context() as patch:
            patch.setattr(contacts.Contacts, "_search_leader", lambda *_: asyncio.sleep(0))
            patch.setattr("raftcore.host.admission._NO_PROGRESS_TIMEOUT_S", 1.0)
            await new.start()
            await until(lambda: (status := new.status()) and status.membership.members)
            first_node = new.status().node
            await until(lambda: (status := new.status()) and status.node > first_node)
        await until(lambda: (status := new.status()) and status.node in status.membership.voters)
        assert await total(new, FIRST) == b"10"
