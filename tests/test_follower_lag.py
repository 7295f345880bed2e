"""The lag of test clusters delays every entry on a follower, but no linearizable read or new leader."""

import pytest

from raftcore.core.types import NodeId
from tests.follower_lag.sitecustomize import LAG_US, LaggingReplica
from tests.raftcore.replica.driver import Calls, ReplicaGroup


@pytest.fixture
def replicas(monkeypatch: pytest.MonkeyPatch) -> ReplicaGroup:
    """Provide replicas on a virtual clock, whose followers have not applied the command ``first``."""
    monkeypatch.setattr("tests.raftcore.replica.driver.Replica", LaggingReplica)
    cluster = ReplicaGroup(3)
    cluster.elect(1)
    write(cluster, b"first")
    return cluster


def write(cluster: ReplicaGroup, command: bytes) -> None:
    cluster[1].propose(command, Calls().done(command))
    cluster.settle()


def test_each_entry_is_delayed_separately(replicas: ReplicaGroup) -> None:
    replicas.pass_time(LAG_US - 1)
    write(replicas, b"second")
    assert replicas.nodes[2].applied_commands == []
    replicas.pass_time(1)
    assert replicas.nodes[2].applied_commands == [b"first"]
    replicas.pass_time(LAG_US)
    assert replicas.nodes[2].applied_commands == [b"first", b"second"]


def test_linearizable_read_takes_no_time(replicas: ReplicaGroup) -> None:
    calls = Calls()
    replicas[2].read(calls.done("read"))
    replicas.settle()
    assert calls.outcomes == {"read": replicas[1].state.commit}
    assert replicas.nodes[2].applied_commands == [b"first"]


def test_leader_change_takes_no_time(replicas: ReplicaGroup) -> None:
    replicas[1].transfer_leadership(NodeId(2))
    replicas.settle()
    assert replicas[2].state.leader == 2
    assert replicas.nodes[2].applied_commands == [b"first"]
