"""Tests that every call completes exactly once: with a result, a rejection or an unknown outcome."""

import pytest

from raftcore.core.errors import ChangePending, MembershipError, NotLeader, StaleMembership
from raftcore.core.types import AddLearner, Index, NodeId, Remove, Role, SnapshotMeta, Term
from raftcore.replica import ReplicaLimits
from tests.raftcore.replica.driver import Calls, ReplicaGroup

ELECTION_US = 1_200_000


def cut_off_leader_with_a_proposal(limits: ReplicaLimits | None = None) -> tuple[ReplicaGroup, Calls]:
    """Return a cluster whose leader, replica 1, is isolated, and the collector of its call outcomes.

    The command ``in log`` is only in the leader's log, and the command ``queued`` is still in its queue.
    """
    cluster, calls = ReplicaGroup(3, limits or ReplicaLimits(max_rounds_in_flight=1)), Calls()
    cluster.elect(1)
    cluster.cut = {1}
    cluster[1].propose(b"in log", calls.done("in log"))
    cluster.settle()
    cluster[1].propose(b"queued", calls.done("queued"))
    cluster.settle()
    return cluster, calls


def test_leadership_loss_rejects_queued_commands_and_keeps_logged_ones_pending() -> None:
    cluster, calls = cut_off_leader_with_a_proposal()
    cluster.pass_time(ELECTION_US, 1)
    assert cluster[1].core.state.role is not Role.LEADER
    assert calls.kinds() == {"queued": "NotLeader"}
    assert cluster[1].status().pending_commands == 1


def test_overwritten_command_is_rejected_once_its_replacement_is_applied() -> None:
    cluster, calls = cut_off_leader_with_a_proposal()
    cluster.pass_time(ELECTION_US, 1)
    cluster.elect(2)
    cluster[2].propose(b"other", calls.done("other"))
    cluster.settle()
    cluster.cut = set()
    cluster.nodes[1].applies = False
    cluster.pass_time(200_000, 2)
    assert "in log" not in calls.outcomes
    cluster.nodes[1].applies = True
    cluster.settle()
    assert calls.kinds() == {"queued": "NotLeader", "other": "bytes", "in log": "NotLeader"}
    assert b"in log" not in cluster.nodes[1].applied_commands


def test_command_that_survives_a_leader_change_returns_its_result() -> None:
    cluster, calls = ReplicaGroup(3), Calls()
    cluster.elect(1)
    cluster.drops = lambda message: message.dst == 1
    cluster[1].propose(b"survives", calls.done("survives"))
    cluster.settle()
    cluster.pass_time(ELECTION_US, 1)
    assert cluster[1].core.state.role is not Role.LEADER and not calls.outcomes
    cluster.drops = lambda message: False
    cluster.elect(2)
    cluster.pass_time(200_000, 2)
    assert calls.outcomes == {"survives": b"SURVIVES"}


def test_undecided_command_reports_outcome_unknown_after_the_timeout() -> None:
    limits = ReplicaLimits(max_rounds_in_flight=1, undecided_wait_us=1_000_000)
    cluster, calls = cut_off_leader_with_a_proposal(limits)
    cluster.pass_time(ELECTION_US, 1)
    assert "in log" not in calls.outcomes
    assert cluster[1].deadline() <= cluster.now + 1_000_000
    cluster.pass_time(999_999, 1)
    assert "in log" not in calls.outcomes
    cluster.pass_time(1, 1)
    assert calls.kinds()["in log"] == "OutcomeUnknown"
    cluster.cut = set()
    cluster.elect(1)
    assert len(calls.outcomes) == 2


def test_reelected_leader_resolves_commands_of_each_term_separately() -> None:
    cluster, calls = cut_off_leader_with_a_proposal(
        ReplicaLimits(max_rounds_in_flight=1, undecided_wait_us=10**9)
    )
    cluster.pass_time(ELECTION_US, 1)
    cluster.elect(2)
    cluster.cut = set()
    cluster.nodes[1].applies = False
    for _ in range(3):
        cluster.pass_time(100_000, 2)
    cluster[2].transfer_leadership(NodeId(1))
    cluster.settle()
    cluster[1].propose(b"second life", calls.done("second life"))
    cluster.settle()
    assert set(calls.outcomes) == {"queued"}
    cluster.nodes[1].applies = True
    cluster.settle()
    assert calls.outcomes["second life"] == b"SECOND LIFE"
    assert calls.kinds()["in log"] == "NotLeader"


def test_stop_completes_every_pending_call() -> None:
    cluster, calls = cut_off_leader_with_a_proposal()
    cluster[1].read(calls.done("arriving read"))
    cluster[1].take_actions()
    cluster[1].read(calls.done("read"))
    cluster[1].stop()
    assert calls.kinds() == {
        "in log": "OutcomeUnknown",
        "queued": "NotLeader",
        "arriving read": "ReadFailed",
        "read": "ReadFailed",
    }
    with pytest.raises(NotLeader):
        cluster[1].propose(b"late", calls.done("late"))
    with pytest.raises(NotLeader):
        cluster[1].change_membership(Remove(NodeId(3)), Index(1), calls.done("late change"))
    cluster[1].stop()
    assert len(calls.outcomes) == 4


def test_command_covered_by_a_snapshot_has_an_unknown_outcome() -> None:
    cluster, calls = cut_off_leader_with_a_proposal()
    cluster.pass_time(ELECTION_US, 1)
    replica = cluster[1]
    core = replica.core
    meta = SnapshotMeta(
        Index(50), Term(core.state.term), core.state.membership, core.state.membership_index, "s"
    )
    core.state.installing = meta
    cluster.nodes[1].store.install(core.state.shard, core.state.node, meta)
    replica.snapshot_installed(meta)
    assert calls.kinds()["in log"] == "OutcomeUnknown"
    assert core.state.applied == 50
    replica.applied(Index(3), [])
    assert core.state.applied == 50


def test_membership_change_returns_the_index_of_its_committed_entry() -> None:
    cluster, calls = ReplicaGroup(3), Calls()
    cluster.elect(1)
    based_on = cluster[1].core.state.membership_index
    cluster[1].change_membership(AddLearner("peer4", "127.0.0.1:7004"), based_on, calls.done("add"))
    with pytest.raises(ChangePending):
        cluster[1].change_membership(Remove(NodeId(3)), based_on, calls.done("second"))
    cluster.settle()
    index = calls.outcomes["add"]
    assert cluster[1].core.state.membership_index == index
    assert cluster[1].core.state.membership.learners == {index}
    with pytest.raises(StaleMembership):
        cluster[1].change_membership(Remove(NodeId(3)), based_on, calls.done("third"))
    with pytest.raises((NotLeader, MembershipError)):
        cluster[2].change_membership(Remove(NodeId(3)), based_on, calls.done("fourth"))
    assert set(calls.outcomes) == {"add"}


def test_commands_are_rejected_during_a_leadership_transfer() -> None:
    cluster, calls = ReplicaGroup(3), Calls()
    cluster.elect(1)
    cluster.cut = {2}
    cluster[1].transfer_leadership(NodeId(2))
    cluster[1].propose(b"a", calls.done("a"))
    cluster.settle()
    assert calls.kinds() == {"a": "TransferInProgress"}


def test_status_reports_queued_and_pending_commands() -> None:
    cluster, calls = cut_off_leader_with_a_proposal()
    status = cluster[1].status()
    assert (status.queued_commands, status.pending_commands) == (1, 1)
    assert set(status.match) == {2, 3}
    assert cluster[2].status().match == {}
