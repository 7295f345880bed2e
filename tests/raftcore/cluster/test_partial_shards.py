"""Tests for combining the reports in which each host lists its replicas.

The combined reports show the leader of each shard, the replicas that were lost, and the replicas that still
run although they are no longer members.
"""

import pytest

from raftcore.cluster.partial_shards import HostReplicas, LeaderReport, RemoteHosts, merge_reports
from raftcore.cluster.placement import RemoveReplica
from raftcore.core.types import Index, Member, Membership, NodeId, ShardId, Term
from raftcore.host.shard_creation import CreatedShard
from raftcore.transport.base import PeerRejected
from tests.raftcore.host.parent_shard import CHILD, cluster, create

SHARD = ShardId(4)


def members(**ids: int) -> Membership:
    all_items = tuple(Member(NodeId(id), name, f"{name}:1") for name, id in ids.items())
    return Membership(frozenset(member.id for member in all_items), members=all_items)


FIRST = members(a=1, b=2, c=3, d=4)
CREATED = CreatedShard(SHARD, Index(10), Term(1), members(a=1, b=2, c=3))


def led(
    term: int, index: int, membership: Membership, *, committed: bool = True
) -> dict[ShardId, LeaderReport]:
    return {SHARD: LeaderReport(term, index, committed, membership, frozenset({"b"}))}


def test_host_replicas_encoding_round_trips() -> None:
    sent = HostReplicas({SHARD: NodeId(7)}, led(3, 12, FIRST))
    assert HostReplicas.decode(sent.encode()) == sent


def test_gathered_uses_the_newest_leader_and_finds_stray_and_lost_replicas() -> None:
    reports = {
        "a": HostReplicas({SHARD: NodeId(1)}, led(2, 10, CREATED.membership)),
        "b": HostReplicas({SHARD: NodeId(2)}, led(5, 20, members(b=2, c=3, d=18))),
        "c": HostReplicas({}, {}),
        "d": HostReplicas({SHARD: NodeId(25)}, {}),
    }
    found = merge_reports(reports, [CREATED], (), FIRST)
    assert found.leaders == {SHARD: "b"}
    assert found.strays == {SHARD: {"a": NodeId(1)}}, "d was added after b's last entry"
    assert found.lost == {SHARD: {"d"}}, "c is about to create its replica"
    absent = merge_reports(reports, [CREATED], (), members(a=1, b=2, c=30, d=4))
    assert absent.lost == {SHARD: {"c", "d"}}, "c came back as another host, and was never to create one"
    unsettled = {**reports, "b": HostReplicas({}, led(5, 20, members(b=2), committed=False))}
    assert merge_reports(unsettled, [CREATED], (), FIRST).strays == {SHARD: {}}


def test_all_replicas_of_a_deleted_shard_are_strays() -> None:
    reports = {"a": HostReplicas({SHARD: NodeId(1)}, led(2, 10, CREATED.membership))}
    found = merge_reports(reports, [CREATED], {SHARD}, FIRST)
    assert (found.leaders, found.strays) == ({}, {SHARD: {"a": NodeId(1)}})


@pytest.mark.slow
async def test_step_is_rejected_when_the_membership_has_changed_since_planning(tmp_path) -> None:
    async with cluster(tmp_path, 3) as hosts:
        remote = {host: RemoteHosts(host) for host in hosts}
        leader = await create(hosts)
        requester, other = (host for host in hosts if host is not leader)
        status = leader.status(CHILD)
        members = {member.name: member for member in status.membership.members}
        step = RemoveReplica(CHILD, other.config.name)
        at = members[leader.config.name]
        with pytest.raises(PeerRejected, match="changed after the step was planned"):
            await remote[requester].execute(step, at, status.membership_index - 1)
        await remote[requester].execute(step, at, status.membership_index)
        with pytest.raises(PeerRejected, match=f"{other.config.name} is not the leader"):
            await remote[requester].execute(step, members[other.config.name], status.membership_index)
