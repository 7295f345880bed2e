"""Tests that lasting differences between a global shard and the first shard are reported."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from raftcore.cluster import divergence
from raftcore.cluster.divergence import DivergenceMonitor
from tests.raftcore.host.parent_shard import CHILD, cluster, create, hand_over, total
from tests.waiting import HANG_TIMEOUT_S, until

pytestmark = pytest.mark.slow


async def test_each_difference_is_reported_only_after_it_has_lasted_a_minute(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = 0
    monkeypatch.setattr(divergence, "time", SimpleNamespace(monotonic=lambda: now_s))
    async with cluster(tmp_path, 3) as hosts:
        leader, follower, last = hosts
        await create(hosts)
        await hand_over(hosts, leader, CHILD)
        await total(last, CHILD)
        monitor, node = DivergenceMonitor(leader, [CHILD]), last.status(CHILD).node

        def check_after(seconds: int) -> list[str]:
            nonlocal now_s
            monitor.check()
            now_s += seconds
            return monitor.check().get(CHILD, [])

        for _ in range(2):
            assert not check_after(60)
            await leader.demote_member("peer3", HANG_TIMEOUT_S, CHILD)
            assert not check_after(59)
            assert check_after(1) == ["peer3 is not a voter"]
            await leader.promote_member("peer3", HANG_TIMEOUT_S, shard=CHILD)

        await leader.relocate_member(node, "former:1", HANG_TIMEOUT_S, shard=CHILD)
        assert check_after(60) == ["peer3 is listed at its former address"]
        await leader.demote_member("peer3", HANG_TIMEOUT_S)
        assert check_after(60) == ["peer3 is still a voter"]
        await hand_over(hosts, follower, CHILD)
        assert check_after(60) == ["peer1 is the leader of the cluster but not of this shard"]
        await hand_over(hosts, leader, CHILD)
        await leader.remove_member("peer2", HANG_TIMEOUT_S, shard=CHILD)
        await leader.remove_member("peer3", HANG_TIMEOUT_S)
        assert check_after(60) == ["peer2 has no replica", "peer3 has left the cluster but is still a member"]
        await hand_over(hosts, follower)
        assert not check_after(60)


async def test_lost_replica_is_reported_only_while_its_host_is_running(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(divergence, "_REPORT_AFTER_S", 0)
    monkeypatch.setattr("raftcore.host.members._UNREACHABLE_ELECTION_TIMEOUTS", 0.1)
    async with cluster(tmp_path, 3) as hosts:
        leader, _, last = hosts
        await create(hosts)
        await hand_over(hosts, leader, CHILD)
        await total(last, CHILD)
        monitor = DivergenceMonitor(leader, [CHILD])
        await last.end_replica(CHILD, last.status(CHILD).node)
        await until(lambda: monitor.check() == {CHILD: ["peer3 is running but its replica does not respond"]})
        await last.stop()
        await until(lambda: not monitor.check())
