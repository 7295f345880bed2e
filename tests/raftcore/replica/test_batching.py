"""Tests for how a replica packs commands into log entries.

A single command is appended immediately. Under load, commands are grouped, within the configured limits.
"""

import pytest

from raftcore.core.config import CoreConfig
from raftcore.core.errors import Busy, NotLeader, PayloadTooLarge
from raftcore.replica import ReplicaLimits
from tests.raftcore.replica.driver import Calls, ReplicaGroup


def test_single_command_is_appended_immediately() -> None:
    cluster, calls = ReplicaGroup(1), Calls()
    cluster.elect(1)
    before = cluster[1].core.state.last_index
    cluster[1].propose(b"a", calls.done("a"))
    actions = cluster[1].take_actions()
    assert actions is not None and actions.write is not None
    assert [entry.index for entry in actions.write.entries] == [before + 1]


def test_commands_proposed_together_share_one_entry() -> None:
    cluster, calls = ReplicaGroup(3), Calls()
    cluster.elect(1)
    for n in range(100):
        cluster[1].propose(b"c%d" % n, calls.done(n))
    cluster.settle()
    assert cluster.nodes[1].groups == [100]
    assert calls.outcomes == {n: b"C%d" % n for n in range(100)}


def test_commands_queued_behind_in_flight_rounds_form_the_next_group() -> None:
    cluster, calls = ReplicaGroup(3, ReplicaLimits(max_rounds_in_flight=2)), Calls()
    cluster.elect(1)
    cluster.cut = {2, 3}
    for n in range(10):
        cluster[1].propose(b"c%d" % n, calls.done(n))
        cluster.settle()
    assert cluster[1].status().queued_commands == 8
    assert cluster[1].status().pending_commands == 2
    cluster.cut = set()
    for _ in range(3):
        cluster.pass_time(100_000, 1)
    assert cluster.nodes[1].groups == [1, 1, 8]
    assert len(calls.outcomes) == 10


@pytest.mark.parametrize("discard", [False, True])
def test_held_commands_reach_the_log_only_if_they_are_released(discard: bool) -> None:
    cluster, calls = ReplicaGroup(3), Calls()
    cluster.elect(1)
    cluster[1].propose(b"a", calls.done("a"))
    cluster[1].hold_commands()
    cluster[1].propose(b"b", calls.done("b"))
    cluster.pass_time(100_000, 1)
    assert cluster[1].status().queued_commands == 2
    cluster[1].release_commands(discard=discard)
    cluster[1].propose(b"c", calls.done("c"))
    cluster.settle()
    assert cluster.nodes[1].groups == [1 if discard else 3]
    assert [isinstance(calls.outcomes[name], NotLeader) for name in "abc"] == [discard, discard, False]


def test_groups_respect_their_limits_and_preserve_order() -> None:
    limits = ReplicaLimits(max_group_commands=3, max_group_bytes=10, max_rounds_in_flight=1)
    cluster, calls = ReplicaGroup(3, limits), Calls()
    cluster.elect(1)
    commands = [b"1", b"2", b"3", b"4", b"567890", b"x" * 50, b"y"]
    for command in commands:
        cluster[1].propose(command, calls.done(command))
    cluster.settle()
    assert cluster.nodes[2].groups == [3, 2, 1, 1]
    assert cluster.nodes[2].applied_commands == commands


def test_queue_is_bounded_by_count_and_by_bytes() -> None:
    cluster, calls = ReplicaGroup(1, ReplicaLimits(max_queued_commands=2, max_queued_bytes=100)), Calls()
    cluster.elect(1)
    cluster[1].propose(b"a", calls.done("a"))
    cluster[1].propose(b"b", calls.done("b"))
    with pytest.raises(Busy):
        cluster[1].propose(b"c", calls.done("c"))
    cluster.settle()
    cluster[1].propose(b"x" * 500, calls.done("larger than the bound, alone"))
    with pytest.raises(Busy):
        cluster[1].propose(b"d", calls.done("d"))
    cluster.settle()
    assert set(calls.outcomes) == {"a", "b", "larger than the bound, alone"}


def test_oversized_command_is_rejected_immediately() -> None:
    cluster, calls = ReplicaGroup(1, ReplicaLimits(max_command_bytes=10)), Calls()
    cluster.elect(1)
    with pytest.raises(PayloadTooLarge):
        cluster[1].propose(b"x" * 11, calls.done("x"))
    assert calls.outcomes == {}


def test_group_above_the_core_entry_limit_fails_with_payload_too_large() -> None:
    cluster, calls = ReplicaGroup(1, config=CoreConfig(max_entry_bytes=50)), Calls()
    cluster.elect(1)
    cluster[1].propose(b"x" * 60, calls.done("large"))
    cluster.settle()
    cluster[1].propose(b"y", calls.done("small"))
    cluster.settle()
    assert calls.kinds() == {"large": "PayloadTooLarge", "small": "bytes"}


def test_uncommitted_byte_limit_delays_commands_without_losing_them() -> None:
    cluster, calls = ReplicaGroup(3, config=CoreConfig(max_uncommitted_bytes=100)), Calls()
    cluster.elect(1)
    cluster.cut = {2, 3}
    for n in range(4):
        cluster[1].propose(b"x" * 60, calls.done(n))
        cluster.settle()
    assert cluster[1].status().queued_commands == 3
    cluster.cut = set()
    for _ in range(3):
        cluster.pass_time(100_000, 1)
    assert set(calls.kinds().values()) == {"bytes"} and len(calls.outcomes) == 4


def test_slow_state_machine_applies_backpressure() -> None:
    limits = ReplicaLimits(max_unapplied_bytes=100, max_queued_commands=3)
    cluster, calls = ReplicaGroup(1, limits), Calls()
    cluster.elect(1)
    cluster.nodes[1].applies = False
    for n in range(4):
        cluster[1].propose(b"x" * 60, calls.done(n))
        cluster.settle()
    assert cluster[1].core.state.commit == cluster[1].core.state.last_index
    assert cluster[1].status().queued_commands == 2
    cluster[1].propose(b"y", calls.done(4))
    with pytest.raises(Busy):
        cluster[1].propose(b"z", calls.done(5))
    cluster.nodes[1].applies = True
    cluster.settle()
    assert len(calls.outcomes) == 5


def test_follower_rejects_proposals_and_names_the_leader() -> None:
    cluster, calls = ReplicaGroup(3), Calls()
    cluster.elect(1)
    with pytest.raises(NotLeader) as rejection:
        cluster[2].propose(b"a", calls.done("a"))
    assert rejection.value.leader == 1


def test_callback_can_propose_another_command() -> None:
    cluster, calls = ReplicaGroup(1), Calls()
    cluster.elect(1)

    def again(outcome: object) -> None:
        calls.done("first")(outcome)
        cluster[1].propose(b"second", calls.done("second"))

    cluster[1].propose(b"first", again)
    cluster.settle()
    assert calls.outcomes == {"first": b"FIRST", "second": b"SECOND"}


def test_limits_are_validated() -> None:
    with pytest.raises(ValueError, match="max_group_bytes must be positive, got 0; max_reads"):
        ReplicaLimits(max_group_bytes=0, max_reads=-1)


def test_turn_returns_none_when_there_is_no_work() -> None:
    cluster = ReplicaGroup(1)
    cluster.elect(1)
    assert cluster[1].take_actions() is None
