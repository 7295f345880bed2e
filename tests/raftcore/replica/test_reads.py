"""Tests for linearizable reads on a replica: confirmation, waiting for apply, timeouts and limits."""

import pytest

from raftcore.core.errors import Busy
from raftcore.core.messages import ReadReply
from raftcore.replica import ReplicaLimits
from tests.raftcore.replica.driver import Calls, ReplicaGroup


def test_read_completes_once_its_index_is_applied_locally() -> None:
    cluster, calls = ReplicaGroup(3), Calls()
    cluster.elect(1)
    cluster[1].propose(b"a", calls.done("a"))
    cluster.settle()
    cluster.nodes[1].applies = False
    cluster[1].propose(b"b", calls.done("b"))
    cluster.settle()
    cluster[1].read(calls.done("read"))
    cluster.settle()
    assert "read" not in calls.outcomes
    cluster.nodes[1].apply()
    assert calls.outcomes["read"] == cluster[1].core.state.applied == cluster[1].core.state.commit


def test_follower_reads_through_its_leader() -> None:
    cluster, calls = ReplicaGroup(3), Calls()
    cluster.elect(1)
    cluster[1].propose(b"a", calls.done("a"))
    cluster.settle()
    cluster[3].read(calls.done("read"))
    cluster.settle()
    assert calls.outcomes["read"] == cluster[1].core.state.commit


def test_concurrent_reads_share_one_confirmation() -> None:
    cluster, calls = ReplicaGroup(3), Calls()
    cluster.elect(1)
    requests = []
    original = cluster[1].core.read
    cluster[1].core.read = lambda _min_wait_us: requests.append(1) or original()  # type: ignore[method-assign,func-returns-value]
    for n in range(50):
        cluster[1].read(calls.done(n))
    cluster.settle()
    assert len(requests) == 1 and len(calls.outcomes) == 50


def test_read_fails_when_there_is_no_leader() -> None:
    cluster, calls = ReplicaGroup(3), Calls()
    cluster[1].read(calls.done("read"))
    cluster.settle()
    assert calls.kinds() == {"read": "NotLeader"}


def test_isolated_leader_confirms_no_reads() -> None:
    cluster, calls = ReplicaGroup(3), Calls()
    cluster.elect(1)
    cluster.cut = {1}
    cluster[1].read(calls.done("read"))
    cluster.settle()
    assert not calls.outcomes
    cluster.pass_time(1_200_000, 1)
    assert calls.kinds() == {"read": "ReadFailed"}


def test_read_times_out_when_its_reply_is_lost() -> None:
    cluster, calls = ReplicaGroup(3, ReplicaLimits(undecided_wait_us=50_000)), Calls()
    cluster.elect(1)
    cluster.drops = lambda message: isinstance(message, ReadReply)
    cluster[2].read(calls.done("read"))
    cluster.settle()
    assert cluster[2].deadline() <= cluster.now + 50_000
    cluster.pass_time(50_000, 2)
    assert calls.kinds() == {"read": "ReadFailed"}
    assert cluster[2].status().pending_reads == 0


def test_read_with_a_longer_wait_outlasts_a_slow_reply_and_delays_no_other_timeout() -> None:
    cluster, calls = ReplicaGroup(3), Calls()
    cluster.elect(1)
    replies = []

    def withhold_reply(message):
        if isinstance(message, ReadReply):
            replies.append(message)
        return isinstance(message, ReadReply)

    cluster.drops = withhold_reply
    for name, min_wait_us in (("answered", 10_000_000), ("lost", 10_000_000), ("ordinary", 0)):
        cluster[2].read(calls.done(name), min_wait_us)
        cluster.settle()

    def pass_seconds(seconds):
        for _ in range(10 * seconds):
            cluster.pass_time(100_000, 1, 2, 3)

    pass_seconds(9)
    assert calls.kinds() == {"ordinary": "ReadFailed"}

    cluster[2].step(replies[0])
    pass_seconds(2)
    assert calls.outcomes["answered"] == cluster[2].state.applied
    assert calls.kinds()["lost"] == "ReadFailed"
    assert cluster[2].status().pending_reads == 0


def test_waiting_reads_are_bounded() -> None:
    cluster, calls = ReplicaGroup(3, ReplicaLimits(max_reads=2)), Calls()
    cluster.elect(1)
    cluster[1].read(calls.done(1))
    cluster[1].read(calls.done(2))
    with pytest.raises(Busy):
        cluster[1].read(calls.done(3))
    cluster.settle()
    cluster[1].read(calls.done(3))
    cluster.settle()
    assert len(calls.outcomes) == 3
