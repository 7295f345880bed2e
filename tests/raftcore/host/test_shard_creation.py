"""Tests for creating a shard from a log entry of another shard.

Every host must create the same shard exactly once, even if it missed the entry.
"""

import asyncio
import errno
from collections import Counter
from pathlib import Path

import pytest

from raftcore.core import leader
from raftcore.core.errors import BadFrame, DiskFull, MembershipError
from raftcore.core.types import Index, Membership, NodeId, ShardId, Term
from raftcore.host.host import Host
from raftcore.host.replicas import force_new_cluster
from raftcore.host.shard_creation import CreatedShard
from raftcore.replica import Actions, Replica
from raftcore.storage.log_store import RocksLogStore
from raftcore.storage.tables import RocksTable
from tests.ports import free_address
from tests.raftcore.host.led_host import FIRST, call_leader, caught_up, is_leader, names
from tests.raftcore.host.parent_shard import (
    CHILD,
    FAILOVER,
    add_up_to,
    applied,
    cluster,
    create,
    create_child,
    hand_over,
    host_at,
    join,
    total,
)
from tests.waiting import HANG_TIMEOUT_S, until

pytestmark = pytest.mark.slow


async def test_all_members_get_a_working_replica_of_a_new_shard(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as hosts:
        await add_up_to(5, hosts, FIRST)
        (created,) = (await create(hosts)).created_shards()
        await add_up_to(3, hosts, CHILD)
        for host in hosts:
            await until(lambda host=host: host.status(CHILD) is not None)
            assert host.status(CHILD).node == host.status().node
            assert host.status(CHILD).membership == created.membership
            assert (await total(host, ShardId(1)), await total(host, CHILD)) == (b"5", b"3")


async def test_new_shard_survives_restart_and_creates_its_store_on_first_use(
    tmp_path: Path,
) -> None:
    async with cluster(tmp_path, 1) as (host,):
        await host.create_shard(create_child)
        await until(lambda: is_leader(host, CHILD))
    assert not list(tmp_path.glob("*/state-2-1/*"))
    for expected in (1, 2):
        again = host_at(tmp_path, "peer1", host.config.address, core=FAILOVER)
        await again.start()
        await until(lambda again=again: is_leader(again, CHILD))
        assert int(await again.apply(b"1", 20, CHILD)) == expected
        await again.stop()
    assert list(tmp_path.glob("*/state-2-1/*"))


async def test_idle_shard_is_not_stepped_by_activity_in_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    iterations: Counter[ShardId] = Counter()
    original = Replica.take_actions

    def take_actions(self: Replica) -> Actions | None:
        iterations[self.state.shard] += 1
        return original(self)

    async with cluster(tmp_path, 1) as (host,):
        await host.create_shard(create_child)
        await until(lambda: is_leader(host, CHILD))
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        monkeypatch.setattr(Replica, "take_actions", take_actions)
        for _ in range(300):
            await host.apply(b"1", 20)
        heartbeats = (loop.time() - started_s) * 1e6 / host.config.core.heartbeat_interval_us
        assert iterations[ShardId(1)] > 300
        assert iterations[CHILD] < 20 + 2 * heartbeats, iterations


@pytest.mark.parametrize("lacking", ["log", "state"])
async def test_shard_creation_waits_for_disk_space_without_blocking_shutdown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lacking: str
) -> None:
    def reject(*_: object) -> None:
        raise DiskFull("no room")

    real_open = RocksTable.open

    def open_table(table: RocksTable) -> None:
        if table.directory.name.startswith("state-2"):
            raise OSError(errno.ENOSPC, "no room for a directory")
        real_open(table)

    async with cluster(tmp_path, 1) as hosts:
        with monkeypatch.context() as full:
            if lacking == "log":
                full.setattr(RocksLogStore, "begin", reject)
            else:
                full.setattr(RocksTable, "open", open_table)
            await hosts[0].create_shard(create_child)
            await asyncio.sleep(0.1)
            assert not hosts[0].fatal.done()
            async with asyncio.timeout(HANG_TIMEOUT_S):
                await hosts[0].stop()
            hosts[0] = again = host_at(tmp_path, "peer1", hosts[0].config.address, core=FAILOVER)
            await again.start()
            assert again.status(CHILD) is None
        await until(lambda: is_leader(again, CHILD))


async def test_host_creates_its_replica_when_a_snapshot_skips_the_creation_entry(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as hosts:
        *present, absent = hosts
        await absent.stop()
        await create(present)
        await add_up_to(7, present, CHILD)
        for host in present:
            await caught_up(host)
            runner = host._context.runner()
            await runner.sync()
            host._context.store.compact(runner.shard, runner.node, Index(runner.durable + 1))
            runner.replica.compacted(Index(runner.durable + 1))
        hosts[2] = back = host_at(tmp_path, "peer3", absent.config.address)
        installed: list[Index] = []
        back.on_install(installed.append)
        await back.start()
        await until(lambda: back.status(CHILD) is not None)
        assert installed, "it was to be sent a snapshot"
        assert await total(back, CHILD) == b"7"


async def test_new_member_joins_a_new_shard_without_a_snapshot(tmp_path: Path) -> None:
    async with cluster(tmp_path, 1) as hosts:
        await hosts[0].create_shard(create_child)
        await until(lambda: is_leader(hosts[0], CHILD))
        await hosts[0].apply(b"7", 20, CHILD)
        hosts.append(new := host_at(tmp_path, "peer2", free_address()))
        await new.start()
        with pytest.raises(Exception, match="peer2 is not a member of the cluster yet"):
            await hosts[0].add_member("peer2", new.config.address, 20, shard=CHILD)
        await hosts[0].add_member("peer2", new.config.address, 20)
        installed: list[Index] = []
        new.on_install(installed.append, CHILD)
        member = await hosts[0].add_member("peer2", new.config.address, 20, shard=CHILD)
        assert member.id > hosts[0].machine().created_shards[0].index
        assert await total(new, CHILD) == b"7"
        assert not installed


async def test_founder_listed_only_by_node_id_starts_alone_and_admits_others(
    tmp_path: Path,
) -> None:
    async with cluster(tmp_path, 2) as hosts:
        command = create_child(Membership(frozenset((NodeId(1),))))
        await call_leader(
            hosts, lambda leader: leader.create_shard(lambda _: command), is_done=Host.created_shards
        )
        await until(lambda: is_leader(hosts[0], CHILD))
        assert {member.name for member in hosts[0].status(CHILD).membership.members} == {"peer1"}
        await hosts[0].apply(b"7", 20, CHILD)
        await hosts[0].add_member("peer2", hosts[1].config.address, 20, shard=CHILD)
        assert await total(hosts[1], CHILD) == b"7"


@pytest.mark.scenario
async def test_recovered_host_without_a_replica_recreates_the_shard_and_admits_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Simulate a large number of entries between the shard's creation and the survivor's joining.
    monkeypatch.setattr(leader, "_MAX_ID_GAP", 0)
    async with cluster(tmp_path, 1) as hosts:
        await hosts[0].create_shard(create_child)
        await until(lambda: is_leader(hosts[0], CHILD))
        for _ in range(5):
            await hosts[0].apply(b"1", 20)
        hosts.append(host_at(tmp_path, "peer2", free_address()))
        await hosts[1].start()
        await join(hosts[:1], hosts[1])
        await asyncio.gather(*(host.stop() for host in hosts))
        survivor, new = (host_at(tmp_path, name, free_address()) for name in ("peer2", "peer3"))
        hosts[:] = survivor, new
        store = RocksLogStore(survivor.config.data_dir)
        force_new_cluster(
            store, lambda *replica: applied(tmp_path / "peer2", *replica), survivor.config.address
        )
        store.close()
        for host in hosts:
            await host.start()
        await until(lambda: is_leader(survivor, CHILD))
        await join(hosts[:1], new)
        await survivor.add_member("peer3", new.config.address, 20, shard=CHILD)
        await survivor.apply(b"7", 20, CHILD)
        assert await total(new, CHILD) == b"7"


async def test_host_removed_from_a_shard_does_not_recreate_its_replica(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2) as hosts:
        await create(hosts)
        await until(lambda: hosts[1].status(CHILD) is not None)
        await call_leader(
            hosts,
            lambda leader: leader.remove_member("peer2", 20, shard=CHILD),
            CHILD,
            is_done=lambda leader: "peer2" not in names(leader, CHILD),
        )
        await until(lambda: hosts[1].status(CHILD) is None)
        await hosts[1].stop()
        hosts[1] = again = host_at(tmp_path, "peer2", hosts[1].config.address)
        await again.start()
        await total(again, ShardId(1))
        assert again.status(CHILD) is None
        await until(lambda: is_leader(hosts[0], CHILD))
        await hosts[0].add_member("peer2", again.config.address, 20, shard=CHILD)
        assert again.status(CHILD).node > NodeId(2)


async def test_learner_is_not_promoted_when_its_host_has_just_lost_the_replica(tmp_path: Path) -> None:
    """The learner still appears to be up to date. As a second voter, it would block the shard permanently.

    A removed host that is added again may discard its new replica when it learns of the earlier removal.
    """
    async with cluster(tmp_path, 2) as hosts:
        voter, learner = hosts
        await create(hosts)
        await hand_over(hosts, voter, CHILD)
        await add_up_to(1, hosts, CHILD)
        await voter.demote_member("peer2", HANG_TIMEOUT_S, CHILD)
        assert await total(learner, CHILD) == b"1"
        await learner.end_replica(CHILD, learner.status(CHILD).node)
        with pytest.raises(MembershipError, match="peer2: it has lost its replica"):
            await voter.promote_member("peer2", HANG_TIMEOUT_S, CHILD)
        assert await voter.apply(b"1", HANG_TIMEOUT_S, CHILD) == b"2"


def test_created_shard_decode_raises_bad_frame_when_the_record_is_truncated() -> None:
    created = CreatedShard(ShardId(2), Index(7), Term(3), Membership(frozenset({NodeId(1)})))
    encoded = created.encode()
    assert CreatedShard.decode(encoded) == created
    for length in range(len(encoded)):
        with pytest.raises(BadFrame):
            CreatedShard.decode(encoded[:length])
