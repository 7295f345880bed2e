"""Tests for how the Raft core offers, supersedes and installs snapshots (Raft thesis §5)."""

from dataclasses import replace

import pytest

from raftcore.core.messages import Heartbeat, HeartbeatReply, Message, PreVote, Snapshot
from raftcore.core.progress import ProgressState
from raftcore.core.raft import RaftCore
from raftcore.core.ready import CreateSnapshot, InstallSnapshot
from raftcore.core.types import AddLearner, Index, Instant, Membership, NodeId, Role, SnapshotMeta, Term
from tests.raftcore.core.cluster import (
    CONFIG,
    CoreGroup,
    ack,
    core_of,
    drain,
    lead,
    membership_of,
    recovered_of,
    reject,
    voter_of,
)


def meta_of(index: int, membership: Membership, *, term: int = 1, id: str = "s") -> SnapshotMeta:
    return SnapshotMeta(Index(index), Term(term), membership, Index(1), id)


def leader_with_lagging_peer() -> RaftCore:
    """Return a leader (replica 1) that is waiting for a snapshot to send to the lagging replica 3."""
    core = lead(voter_of(1, 1, 2, 3, terms=(1,) * 6, commit=6, applied=6), 2)
    ack(core, 2, 7)
    core.compacted(Index(6))
    reject(core, 3, 6, 2, 1)
    assert drain(core).snapshot == CreateSnapshot(NodeId(3))
    return core


@pytest.mark.parametrize(
    "membership",
    [
        membership_of(1, 3, 4, learners=[2]),
        membership_of(1, 3, 4),
        membership_of(1, 2, 3, outgoing=[1, 3, 4]),
        membership_of(1, 3, 4, outgoing=[1, 2, 3]),
    ],
)
def test_snapshot_membership_takes_effect_after_installation(membership: Membership) -> None:
    """Once a replica has installed a snapshot, it uses the membership that the snapshot contains.

    That membership may demote a voter, remove a voter, or be a joint configuration (etcd #10864).
    """
    core = voter_of(2, 1, 2, 3, term=3)
    meta = replace(meta_of(20, membership, term=3), membership_index=Index(17))
    core.step(Snapshot(core.state.shard, NodeId(1), core.state.node, core.state.term, meta))
    assert drain(core).snapshot == InstallSnapshot(NodeId(1), meta)
    core.snapshot_installed(meta)
    assert (core.state.membership, core.state.membership_index) == (membership, 17)
    assert drain(core).membership == membership
    core.observe(Instant(core.deadline()))
    core.expire()
    campaigns = core.state.role is Role.PRE_CANDIDATE
    assert campaigns is (core.state.node in membership.voters | membership.outgoing)
    again = core_of(
        recovered_of(2, term=3, first=21, previous_term=3, commit=20, applied=20, configs=[(17, membership)])
    )
    assert (again.state.membership, again.state.membership_index) == (membership, 17)


def test_voter_demoted_by_a_snapshot_can_become_a_voter_again() -> None:
    core = voter_of(2, 1, 2, 3)
    for index, membership in ((20, membership_of(1, 3, learners=[2])), (40, membership_of(1, 2, 3))):
        meta = meta_of(index, membership)
        core.step(Snapshot(core.state.shard, NodeId(1), core.state.node, core.state.term, meta))
        core.snapshot_installed(meta)
        drain(core)
    core.observe(Instant(core.deadline()))
    core.expire()
    assert core.state.role is Role.PRE_CANDIDATE


def test_only_a_newer_snapshot_supersedes_the_one_in_progress() -> None:
    core = voter_of(2, 1, 2, 3)
    membership = membership_of(1, 2, 3)

    def offer(meta: SnapshotMeta, src: int = 1, term: int = 1) -> object:
        core.step(Snapshot(core.state.shard, NodeId(src), core.state.node, Term(term), meta))
        return drain(core).snapshot

    first, older, newer = (meta_of(index, membership, id=f"{index}") for index in (20, 15, 30))
    assert offer(first) == InstallSnapshot(NodeId(1), first)
    assert offer(older) is None and core.state.installing == first
    assert offer(newer) == InstallSnapshot(NodeId(1), newer) and core.state.installing == newer
    from_another = meta_of(25, membership, id="of the next leader")
    assert offer(from_another, src=3, term=2) == InstallSnapshot(NodeId(3), from_another)


def test_snapshot_transfer_outcome_does_not_count_as_peer_contact() -> None:
    """The end of a snapshot transfer does not update the time of the leader's last contact with the peer.

    Only a message from the peer counts as contact (etcd #5879).
    """
    for ok in (True, False):
        core = leader_with_lagging_peer()
        core.snapshot_ready(NodeId(3), meta_of(6, membership_of(1, 2, 3)))
        drain(core)
        contact = core.state.progress[NodeId(3)].contact
        core.observe(Instant(core.state.now + 50))
        core.snapshot_sent(NodeId(3), ok)
        progress = core.state.progress[NodeId(3)]
        assert progress.contact == contact
        assert progress.state is ProgressState.PROBE and progress.paused
        assert progress.next == (7 if ok else progress.match + 1)


def test_heartbeats_and_replies_do_not_restart_a_snapshot_transfer() -> None:
    """Heartbeats continue during a snapshot transfer, and no reply restarts the transfer (etcd #9962)."""
    core = leader_with_lagging_peer()
    meta = meta_of(6, membership_of(1, 2, 3))
    core.snapshot_ready(NodeId(3), meta)
    drain(core)
    sent: list[Message] = []
    for _ in range(5):
        core.observe(Instant(core.state.now + CONFIG.heartbeat_interval_us))
        core.expire()
        for peer in (2, 3):
            core.step(HeartbeatReply(core.state.shard, NodeId(peer), core.state.node, core.state.term, 0))
        reject(core, 3, 6, 2, 1)
        sent += [message for message in drain(core).messages if message.dst == 3]
    assert [type(message).__name__ for message in sent] == ["Heartbeat"] * 5
    assert core.state.progress[NodeId(3)].snapshot == meta


def test_installing_replica_replies_to_heartbeats_and_ignores_pre_votes() -> None:
    """A replica that is installing a snapshot replies to its leader's heartbeats but ignores pre-votes.

    The leader needs the replies to confirm its quorum, reads and leases. The replica can reply without
    accessing its log or its state.
    """
    core = voter_of(3, 1, 2, 3, term=2)
    core.step(Heartbeat(core.state.shard, NodeId(1), core.state.node, core.state.term, Index(0), 0))
    drain(core)
    core.observe(Instant(core.state.now + CONFIG.election_timeout_us // 2))
    heartbeat = Heartbeat(core.state.shard, NodeId(1), core.state.node, core.state.term, Index(99), 7)
    response = core.reply_while_installing(heartbeat)
    assert response == HeartbeatReply(core.state.shard, core.state.node, NodeId(1), core.state.term, 7)
    for other in (
        replace(heartbeat, src=NodeId(2)),
        replace(heartbeat, term=Term(core.state.term + 1)),
        replace(heartbeat, term=Term(core.state.term - 1)),
        PreVote(core.state.shard, NodeId(2), core.state.node, Term(3), Index(9), Term(2)),
    ):
        assert core.reply_while_installing(other) is None
    assert core.state.commit == 0 and core.ready() is None
    core.observe(Instant(core.state.now + CONFIG.election_timeout_us - 1))
    core.step(PreVote(core.state.shard, NodeId(2), core.state.node, Term(3), Index(9), Term(2)))
    assert not drain(core).messages, "it has contact with its leader"


def test_installing_replica_does_not_reply_in_an_unpersisted_term() -> None:
    core = voter_of(3, 1, 2, 3, term=2)
    core.step(Heartbeat(core.state.shard, NodeId(1), core.state.node, Term(5), Index(0), 0))
    assert core.state.term == 5
    assert (
        core.reply_while_installing(
            Heartbeat(core.state.shard, NodeId(1), core.state.node, Term(5), Index(0), 0)
        )
        is None
    )


def test_leader_requests_a_snapshot_again_when_the_peer_next_responds() -> None:
    core = leader_with_lagging_peer()
    core.snapshot_ready(NodeId(3), None)
    assert drain(core).snapshot is None, "not in a loop: only when the peer is heard again"
    core.step(HeartbeatReply(core.state.shard, NodeId(3), core.state.node, core.state.term, 0))
    assert drain(core).snapshot == CreateSnapshot(NodeId(3))


def test_snapshot_that_ends_before_the_log_starts_is_not_offered() -> None:
    core = leader_with_lagging_peer()
    core.snapshot_ready(NodeId(3), meta_of(4, membership_of(1, 2, 3)))
    assert not [message for message in drain(core).messages if isinstance(message, Snapshot)]


def test_learner_added_while_unreachable_catches_up_by_snapshot() -> None:
    """A learner that was added while it was unreachable catches up from a snapshot.

    The leader compacts the log entry that adds the learner before the learner has received any message
    (openraft #1828).
    """
    cluster = CoreGroup(1, 2, 3)
    core = cluster.elect(1).core
    for n in range(10):
        cluster.propose(b"%d" % n)
    learner = core.change_membership(AddLearner("four", "four:7000"), core.state.membership_index).index
    cluster.settle()
    for n in range(10, 20):
        cluster.propose(b"%d" % n)
    for id in (1, 2, 3):
        cluster.compact(id, cluster.nodes[id].core.state.applied + 1)
    cluster.start(recovered_of(learner))
    cluster.advance(4 * CONFIG.election_timeout_us)
    assert cluster.data(learner) == [b"%d" % n for n in range(20)]
    assert cluster.nodes[learner].core.state.membership.learners == {NodeId(learner)}
    cluster.propose(b"more")
    assert cluster.data(learner)[-1] == b"more"
    assert cluster.leader.core.state.progress[NodeId(learner)].state is ProgressState.REPLICATE


def test_lagging_peer_catches_up_despite_continuous_compaction() -> None:
    """A lagging peer catches up although the leader keeps compacting its log.

    The peer must not get stuck in a loop in which it needs one snapshot after another (hashicorp/raft #212).
    """
    cluster = CoreGroup(1, 2, 3)
    cluster.elect(1)
    cluster.isolate(3)
    for n in range(30):
        cluster.propose(b"%d" % n)
    cluster.heal()
    cluster.sent.clear()
    for n in range(30, 60):
        cluster.propose(b"%d" % n)
        leader = cluster.leader
        cluster.compact(leader.core.state.node, leader.core.state.applied - 2)
        cluster.advance(CONFIG.heartbeat_interval_us)
    assert cluster.data(3) == [b"%d" % n for n in range(60)]
    assert sum(isinstance(message, Snapshot) for message in cluster.sent) <= 2
