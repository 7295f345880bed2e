"""Tests for replicas that have lost acknowledged log entries or whose log conflicts with the leader's."""

import itertools
from dataclasses import replace

import pytest

from raftcore.core.errors import Diverged
from raftcore.core.messages import AppendReply, PreVote, PreVoteReply, Snapshot, TimeoutNow, Vote, VoteReply
from raftcore.core.types import Index, LogEnd, Role, SnapshotMeta
from tests.raftcore.core.cluster import (
    CONFIG,
    SHARD,
    CoreGroup,
    config_entry,
    core_of,
    drain,
    entries_of,
    leader_of,
    membership_of,
    recovered_of,
    voter_of,
)

FIRST = config_entry(1, 1, membership_of(1, 2, 3))


def test_repairing_replica_neither_votes_nor_campaigns() -> None:
    core = core_of(replace(recovered_of(2, term=1, entries=[FIRST]), repair_target=LogEnd(1, 9)))
    core.observe(core.deadline())
    core.expire()
    core.step(TimeoutNow(1, 1, 2, 1))
    assert core.state.role is Role.FOLLOWER
    core.step(PreVote(1, 3, 2, 2, 9, 1))
    core.step(Vote(1, 3, 2, 2, 9, 1, True))
    ready = drain(core)
    assert [*ready.messages, *ready.messages_after_persist] == [
        PreVoteReply(1, 2, 3, 1, False),
        VoteReply(1, 2, 3, 2, False),
    ]


@pytest.mark.parametrize("is_detected", [True, False])
@pytest.mark.parametrize("is_compacted", [True, False])
def test_idle_leader_resends_entries_that_a_follower_acknowledged_and_lost(
    is_detected: bool, is_compacted: bool
) -> None:
    cluster = CoreGroup(1, 2, 3)
    leader = cluster.elect(1).core.state
    for number in range(5):
        cluster.propose(b"%d" % number)
    if is_compacted:
        cluster.compact(1, leader.last_index)
    term, damaged = leader.term, recovered_of(2, term=leader.term, commit=1, entries=[FIRST])
    follower = cluster.start(replace(damaged, repair_target=leader.log.end) if is_detected else damaged)
    cluster.advance(5 * CONFIG.heartbeat_interval_us)
    assert cluster.data(2) == cluster.data(1)
    assert not follower.core.state.is_repairing
    assert (leader.role, leader.term) == (Role.LEADER, term)


@pytest.mark.parametrize(
    ("own_count", "leader_count", "is_compacted"),
    list(itertools.product((1, 3, 20), (0, 1, 3, 40), (False, True))),
)
def test_diverged_follower_stops_and_the_leader_continues(
    own_count: int, leader_count: int, is_compacted: bool
) -> None:
    """A follower whose committed entries conflict with the leader's log stops, and the leader continues.

    In the scenario, replicas 2 and 3 have lost entries that replica 1 committed, without noticing the loss.
    """
    cluster = CoreGroup(1, 2, 3)
    for node in (2, 3):
        cluster.start(recovered_of(node, term=2, commit=1, entries=[FIRST]))
    entries = [FIRST, *entries_of(2, *[2] * own_count)]
    diverged = cluster.start(recovered_of(1, term=2, commit=len(entries), entries=entries))
    cluster.run_iteration(diverged)
    if is_compacted:
        cluster.compact(1, len(entries) + 1)
    del cluster.nodes[1]
    leader = cluster.elect(2).core.state
    for _ in range(leader_count):
        cluster.propose()
    cluster.nodes[1], diverged.applied = diverged, {}
    diverged.core.state.election_deadline = cluster.now + CONFIG.election_timeout_us
    with pytest.raises(Diverged):
        cluster.advance(5 * CONFIG.heartbeat_interval_us)
    del cluster.nodes[1]
    cluster.propose(b"after")
    assert leader.role is Role.LEADER and cluster.data(3)[-1] == b"after"


@pytest.mark.parametrize(("index", "term"), [(2, 3), (3, 1), (9, 1)])
def test_follower_stops_when_a_snapshot_contradicts_its_committed_entries(index: int, term: int) -> None:
    core = voter_of(2, 1, 2, 3, terms=(1, 2, 2), commit=3, term=3)
    with pytest.raises(Diverged):
        core.step(Snapshot(1, 1, 2, 3, SnapshotMeta(index, term, membership_of(1, 2, 3), Index(1))))


def test_leader_survives_any_append_reply() -> None:
    for rejected, *numbers in itertools.product((False, True), *[(0, 1, 2, 3, 2**64 - 1)] * 4):
        core = leader_of(1, 2, 3)
        core.propose(b"x")
        drain(core)
        for _ in range(2):
            core.step(AppendReply(SHARD, 2, 1, core.state.term, rejected, *numbers))
            drain(core)
        progress = core.state.progress[2]
        assert core.state.role is Role.LEADER
        assert progress.match < progress.next <= core.state.last_index + 1
        assert core.state.commit == (3 if not rejected and numbers[0] == 3 else 2)
