"""Tests for membership changes (Raft thesis, chapter 4).

Changes are made one at a time, take effect when appended, and do not interrupt service.
"""

from dataclasses import replace

import pytest

from raftcore.core.errors import (
    BadFrame,
    ChangePending,
    InvariantViolation,
    MembershipError,
    NotCaughtUp,
    NotLeader,
    StaleMembership,
    UnknownMember,
    WouldRemoveLastVoter,
)
from raftcore.core.membership import (
    Changer,
    ConfigHistory,
    check_membership,
    decode_membership,
    encode_membership,
)
from raftcore.core.messages import Append, PreVote, PreVoteReply, TimeoutNow, VoteReply
from raftcore.core.raft import RaftCore
from raftcore.core.types import AddLearner, Index, Instant, Member, Membership, NodeId, Promote, Remove, Role
from tests.raftcore.core.cluster import (
    CONFIG,
    CoreGroup,
    ack,
    config_entry,
    core_of,
    drain,
    entries_of,
    lead,
    leader_of,
    membership_of,
    recovered_of,
    voter_of,
)

NEW = AddLearner("peer4", "127.0.0.1:7004")


def test_change_is_rejected_until_the_term_and_the_previous_change_commit() -> None:
    core = lead(voter_of(1, 1, 2, 3, commit=1), 2)
    with pytest.raises(ChangePending):
        core.change_membership(NEW, Index(1))
    ack(core, 2, 2)
    added = core.change_membership(NEW, Index(1))
    with pytest.raises(ChangePending):
        core.change_membership(NEW, added.index)
    drain(core)
    ack(core, 2, core.state.last_index)
    core.change_membership(NEW, added.index)


def test_change_is_rejected_when_based_on_a_stale_membership_index() -> None:
    core = leader_of(1, 2, 3)
    added = core.change_membership(NEW, Index(1))
    drain(core)
    ack(core, 2, added.index)
    with pytest.raises(StaleMembership):
        core.change_membership(NEW, Index(1))
    assert core.state.membership_index == added.index


def test_only_the_leader_changes_the_membership() -> None:
    with pytest.raises(NotLeader):
        voter_of(1, 1, 2).change_membership(NEW, Index(1))


def test_learner_id_is_its_entry_index_and_exceeds_all_older_ids() -> None:
    core = lead(voter_of(1, 1, 2, 9), 2)
    ack(core, 2, 2)
    added = core.change_membership(NEW, Index(1))
    assert added.index == 10
    assert core.state.membership.learners == {10}
    assert core.state.membership.members[-1] == Member(NodeId(10), "peer4", "127.0.0.1:7004")


def test_removed_ids_are_never_reused() -> None:
    core = lead(voter_of(1, 1, 2, 5), 2)
    ack(core, 2, 2)
    removed = core.change_membership(Remove(5), Index(1))
    drain(core)
    ack(core, 2, removed.index)
    added = core.change_membership(NEW, removed.index)
    assert added.index > 5


def test_change_takes_effect_when_appended_and_reverts_when_overwritten() -> None:
    core = voter_of(2, 1, 2, 3)
    smaller = membership_of(1, 2)
    core.step(Append(1, 1, 2, 1, 1, 1, 0, 0, [config_entry(1, 2, smaller)]))
    ready = drain(core)
    assert core.state.membership == ready.membership == smaller
    assert ready.write is not None and ready.write.configs == [(2, smaller)]
    core.step(Append(1, 3, 2, 5, 1, 1, 0, 0, entries_of(2, 5)))
    ready = drain(core)
    assert core.state.membership == ready.membership == membership_of(1, 2, 3)
    assert core.state.membership_index == 1


def test_uncommitted_change_applies_and_reverts_after_a_restart() -> None:
    entries = [config_entry(1, 1, membership_of(1, 2, 3)), config_entry(1, 2, membership_of(1, 2))]
    core = core_of(recovered_of(2, term=1, commit=1, entries=entries))
    assert core.state.membership == membership_of(1, 2)
    core.step(Append(1, 3, 2, 5, 1, 1, 0, 0, entries_of(2, 5)))
    assert core.state.membership == membership_of(1, 2, 3)


def test_learner_does_not_count_toward_commit() -> None:
    core = leader_of(1, 2, 3)
    added = core.change_membership(NEW, Index(1))
    drain(core)
    ack(core, added.index, added.index)
    assert core.state.commit == 2
    ack(core, 2, added.index)
    assert core.state.commit == added.index


def test_learner_is_promoted_only_when_caught_up() -> None:
    config = replace(CONFIG, max_promote_lag=2)
    core = core_of(recovered_of(1, term=1, entries=[config_entry(1, 1, membership_of(1))]), config)
    lead(core)
    learner = core.change_membership(NEW, Index(1)).index
    drain(core)
    for _ in range(5):
        core.propose(b"x")
    drain(core)
    with pytest.raises(NotCaughtUp):
        core.change_membership(Promote(NodeId(learner)), Index(learner))
    ack(core, learner, core.state.last_index - 3)
    with pytest.raises(NotCaughtUp):
        core.change_membership(Promote(NodeId(learner)), Index(learner))
    ack(core, learner, core.state.last_index - 2)
    core.change_membership(Promote(NodeId(learner)), Index(learner))
    assert core.state.membership.voters == {1, learner}


def test_unresponsive_learner_is_not_promoted() -> None:
    core = lead(voter_of(1, 1))
    learner = core.change_membership(NEW, Index(1)).index
    drain(core)
    ack(core, learner, core.state.last_index)
    core.observe(Instant(core.state.now + CONFIG.election_timeout_us))
    with pytest.raises(NotCaughtUp):
        core.change_membership(Promote(NodeId(learner)), Index(learner))


def test_invalid_changes_are_rejected() -> None:
    core = leader_of(1, 2, 3)
    for change in (Promote(NodeId(2)), Promote(NodeId(99)), Remove(NodeId(99))):
        with pytest.raises(UnknownMember):
            core.change_membership(change, Index(1))
    with pytest.raises(UnknownMember):
        core.transfer_leadership(NodeId(99))
    alone = lead(voter_of(1, 1))
    with pytest.raises(WouldRemoveLastVoter):
        alone.change_membership(Remove(NodeId(1)), Index(1))
    far = lead(voter_of(1, 1, 2, 10**12), 2)
    ack(far, 2, 2)
    with pytest.raises(MembershipError):
        far.change_membership(NEW, Index(1))


def test_adding_an_unreachable_peer_does_not_block_writes() -> None:
    cluster = CoreGroup(1)
    leader = cluster.elect(1).core
    leader.change_membership(NEW, leader.state.membership_index)
    for n in range(5):
        cluster.propose(b"%d" % n)
    assert leader.state.commit == leader.state.last_index


def test_cluster_grows_to_three_voters_and_survives_losing_the_first() -> None:
    cluster = CoreGroup(1)
    leader = cluster.elect(1).core
    cluster.propose(b"before")
    ids = []
    for name in ("b", "c"):
        id = leader.change_membership(AddLearner(name, name), leader.state.membership_index).index
        ids.append(id)
        cluster.start(recovered_of(id))
        cluster.advance(5 * CONFIG.heartbeat_interval_us)
        leader.change_membership(Promote(NodeId(id)), leader.state.membership_index)
        cluster.advance(CONFIG.heartbeat_interval_us)
    assert leader.state.membership.voters == {1, *ids}
    cluster.isolate(1)
    cluster.advance(6 * CONFIG.election_timeout_us)
    assert cluster.leader.core.state.node in ids
    assert cluster.data(cluster.leader.core.state.node) == [b"before"]


def test_newly_promoted_voter_does_not_make_the_leader_step_down() -> None:
    core = lead(voter_of(1, 1))
    learner = core.change_membership(NEW, Index(1)).index
    drain(core)
    ack(core, learner, core.state.last_index)
    core.change_membership(Promote(NodeId(learner)), Index(learner))
    drain(core)
    core.observe(Instant(core.deadline()))
    core.expire()
    assert core.state.role is Role.LEADER


def test_removed_leader_commits_without_its_own_ack_and_transfers_leadership() -> None:
    core = leader_of(1, 2, 3)
    removal = core.change_membership(Remove(NodeId(1)), Index(1))
    drain(core)
    ack(core, 2, removal.index)
    drain(core)
    assert core.state.role is Role.LEADER and core.state.commit < removal.index
    ack(core, 3, removal.index)
    messages = drain(core).messages
    assert (core.state.role, core.state.commit) == (Role.FOLLOWER, removal.index)
    assert messages[-1] == TimeoutNow(1, 1, 2, core.state.term)
    core.observe(Instant(core.deadline()))
    core.expire()
    assert not any(isinstance(m, PreVote) for m in drain(core).messages)


def test_removing_the_leader_elects_another_immediately() -> None:
    cluster = CoreGroup(1, 2, 3)
    leader = cluster.elect(1).core
    leader.change_membership(Remove(NodeId(1)), leader.state.membership_index)
    cluster.settle()
    cluster.settle()
    assert cluster.leader.core.state.node in (2, 3)
    cluster.propose(b"after")
    assert cluster.data(2) == cluster.data(3) == [b"after"]


def test_removed_replica_does_not_disrupt_the_cluster() -> None:
    cluster = CoreGroup(1, 2, 3)
    leader = cluster.elect(1).core
    cluster.isolate(3)
    leader.change_membership(Remove(NodeId(3)), leader.state.membership_index)
    cluster.settle()
    cluster.heal()
    term = leader.state.term
    cluster.advance(10 * CONFIG.election_timeout_us)
    assert leader.state.role is Role.LEADER and leader.state.term == term
    assert cluster.nodes[3].core.state.is_removed


def test_two_consecutive_leader_removals_complete() -> None:
    """Two successive leaders can each remove themselves from a cluster of four voters.

    A removed replica may still be needed to vote (Raft thesis §4.2.2, figure 4.6).
    """
    cluster = CoreGroup(1, 2, 3, 4)
    leader = cluster.elect(1).core
    leader.change_membership(Remove(NodeId(1)), leader.state.membership_index)
    cluster.settle()
    cluster.advance(3 * CONFIG.election_timeout_us)
    leader = cluster.leader.core
    cluster.advance(CONFIG.election_timeout_us)
    leader.change_membership(Remove(leader.state.node), leader.state.membership_index)
    cluster.settle()
    cluster.advance(4 * CONFIG.election_timeout_us)
    assert len(cluster.leader.core.state.membership.voters) == 2
    cluster.propose(b"x")
    assert cluster.leader.core.state.commit == cluster.leader.core.state.last_index


def test_joint_membership_needs_both_majorities_and_a_new_leader_finalizes_it() -> None:
    joint = membership_of(1, 2, 3, outgoing=(1, 4, 5))
    core = core_of(recovered_of(1, term=1, entries=[config_entry(1, 1, joint)]))
    core.observe(Instant(core.deadline()))
    core.expire()
    lead_jointly(core)
    assert core.state.role is Role.LEADER
    drain(core)
    ack(core, 2, 2)
    ack(core, 3, 2)
    assert core.state.commit == 0
    ack(core, 4, 2)
    assert core.state.commit == 2
    ready = drain(core)
    assert core.state.membership == membership_of(1, 2, 3) == ready.membership
    assert set(core.state.progress) == {2, 3}


def lead_jointly(core: RaftCore) -> None:
    for kind, voters in ((PreVoteReply, (2, 3, 4)), (VoteReply, (2, 3, 4))):
        before = core.state.role
        for voter in voters:
            assert core.state.role is before
            term = core.state.term + 1 if kind is PreVoteReply else core.state.term
            core.step(kind(1, voter, 1, term, True))
        drain(core)


def test_config_history_tracks_append_truncate_and_compact() -> None:
    first, second, third = membership_of(1), membership_of(1, 2), membership_of(1, 2, 3)
    history = ConfigHistory([(Index(1), first)])
    history.append(Index(5), second)
    history.append(Index(9), third)
    assert (history.current, history.index, history.at(Index(6))) == (third, 9, second)
    assert history.truncate(Index(9)) and not history.truncate(Index(6))
    assert (history.current, history.since(Index(2))) == (second, [(5, second)])
    history.compact(Index(5))
    assert history.at(Index(4)) == first
    history.compact(Index(6))
    assert history.at(Index(4)).voters == frozenset()
    with pytest.raises(InvariantViolation):
        history.append(Index(5), third)


def test_invalid_memberships_raise_invariant_violation() -> None:
    with pytest.raises(InvariantViolation, match="both a voter and a learner"):
        check_membership(membership_of(1, 2, learners=[2]))
    with pytest.raises(InvariantViolation, match="must have a voter"):
        check_membership(membership_of())
    with pytest.raises(InvariantViolation, match="list each replica once"):
        check_membership(Membership(voters=frozenset({NodeId(1)})))


def test_new_learner_never_gets_an_id_in_use() -> None:
    with pytest.raises(InvariantViolation, match="must not be reused"):
        Changer(membership_of(1, 7), Index(5)).simple(NEW)


@pytest.mark.parametrize("data", [b"", b"\x07" + bytes(10), encode_membership(membership_of(1, 2))[:-1]])
def test_malformed_membership_bytes_are_rejected(data: bytes) -> None:
    with pytest.raises(BadFrame):
        decode_membership(data)
    with pytest.raises(BadFrame):
        decode_membership(encode_membership(membership_of(1)) + b"x")
