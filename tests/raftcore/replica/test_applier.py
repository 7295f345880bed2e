"""Tests that a replica hands out committed entries in order, exactly once and in bounded batches."""

import pytest

from raftcore.core.config import CoreConfig
from raftcore.core.errors import InvariantViolation
from raftcore.core.types import Index
from raftcore.replica import ReplicaLimits
from tests.raftcore.replica.driver import Calls, ReplicaGroup


def commands(cluster: ReplicaGroup, calls: Calls, count: int) -> list[bytes]:
    created = [b"command %03d" % n for n in range(count)]
    for command in created:
        cluster[1].propose(command, calls.done(command))
        cluster.settle()
    return created


def test_every_replica_applies_all_commands_in_order() -> None:
    cluster, calls = ReplicaGroup(3), Calls()
    cluster.elect(1)
    created = commands(cluster, calls, 30)
    cluster.pass_time(200_000, 1)
    for driven in cluster.nodes.values():
        assert driven.applied_commands == created


def test_entries_handed_to_the_state_machine_are_bounded_in_bytes() -> None:
    cluster, calls = ReplicaGroup(1, ReplicaLimits(max_apply_bytes=40)), Calls()
    cluster.elect(1)
    cluster.nodes[1].applies = False
    created = commands(cluster, calls, 20)
    with_machine = [entry for entry in cluster.nodes[1].to_apply if entry.data]
    assert 1 <= len(with_machine) <= 3
    cluster.nodes[1].applies = True
    cluster.settle()
    assert cluster.nodes[1].applied_commands == created
    assert len(calls.outcomes) == 20


def test_entries_can_be_reported_as_applied_one_at_a_time() -> None:
    cluster, calls = ReplicaGroup(1), Calls()
    cluster.elect(1)
    cluster.nodes[1].applies = False
    commands(cluster, calls, 5)
    for entry in cluster.nodes[1].to_apply:
        results = [(entry.index, [b"done"])] if entry.kind == 1 else []
        cluster[1].applied(entry.index, results)
    assert list(calls.outcomes.values()) == [b"done"] * 5


def test_entries_evicted_from_memory_are_loaded_from_the_log() -> None:
    cluster, calls = ReplicaGroup(3, config=CoreConfig(max_tail_bytes=1)), Calls()
    cluster.elect(1)
    for driven in cluster.nodes.values():
        driven.applies = False
    created = commands(cluster, calls, 10)
    cluster.pass_time(200_000, 1)
    for driven in cluster.nodes.values():
        driven.applies = True
    cluster.settle()
    cluster.pass_time(200_000, 1)
    for driven in cluster.nodes.values():
        assert driven.applied_commands == created


def test_result_count_must_match_the_command_count() -> None:
    cluster, calls = ReplicaGroup(1), Calls()
    cluster.elect(1)
    cluster.nodes[1].applies = False
    commands(cluster, calls, 1)
    last = cluster.nodes[1].to_apply[-1].index
    with pytest.raises(InvariantViolation, match="one result per command"):
        cluster[1].applied(last, [(last, [b"one", b"two"])])


def test_reporting_an_entry_that_was_not_handed_out_raises() -> None:
    cluster, calls = ReplicaGroup(1), Calls()
    cluster.elect(1)
    cluster.nodes[1].applies = False
    commands(cluster, calls, 1)
    with pytest.raises(InvariantViolation, match="only dispatched entries"):
        cluster[1].applied(Index(99), [])
