"""Tests that a replica batches commit notifications and applying, and that no reader waits for a batch."""

import pytest

from raftcore.core.config import CoreConfig
from raftcore.core.messages import Append, Message
from raftcore.core.types import NodeId
from tests.raftcore.replica.driver import Calls, ReplicaGroup

CONFIG = CoreConfig()
APPLY_DELAY_US = 20_000
COMMANDS = [b"command %d" % n for n in range(5)]


def start_cluster() -> ReplicaGroup:
    """Return a cluster whose followers have just applied a batch."""
    cluster = ReplicaGroup(3, config=CONFIG, apply_delay_us=APPLY_DELAY_US)
    cluster.elect(1)
    cluster.pass_time(APPLY_DELAY_US, 1)
    return cluster


def write(cluster: ReplicaGroup, commands: list[bytes]) -> None:
    calls = Calls()
    for command in commands:
        cluster[1].propose(command, calls.done(command))
        cluster.settle()
        assert calls.outcomes[command] == command.upper()


def test_commit_index_is_sent_with_the_next_entry_or_at_its_deadline() -> None:
    cluster = start_cluster()
    entry_counts: list[int] = []

    def record(message: Message) -> bool:
        if isinstance(message, Append) and message.dst == 2:
            entry_counts.append(len(message.entries))
        return False

    cluster.drops = record
    write(cluster, COMMANDS)
    assert cluster[1].deadline() == cluster.now + CONFIG.commit_delay_us
    cluster.pass_time(CONFIG.commit_delay_us - 1)
    assert entry_counts == [1] * len(COMMANDS)
    cluster.pass_time(1)
    assert entry_counts == [1] * len(COMMANDS) + [0]
    for driven in cluster.nodes.values():
        assert driven.store.image(driven.replica.state.shard, driven.node).hard_state.commit == 2 + len(
            COMMANDS
        )


def test_follower_applies_entries_together_within_the_delay() -> None:
    cluster = start_cluster()
    write(cluster, COMMANDS)
    assert cluster[2].is_idle()
    assert cluster[2].deadline() == cluster.now + APPLY_DELAY_US
    cluster.pass_time(APPLY_DELAY_US - 1)
    assert cluster.nodes[2].applied_commands == []
    cluster.pass_time(1)
    assert cluster.nodes[2].applied_commands == COMMANDS


def test_follower_applies_immediately_after_a_quiet_period() -> None:
    cluster = start_cluster()
    cluster.pass_time(APPLY_DELAY_US)
    write(cluster, COMMANDS[:1])
    cluster.pass_time(CONFIG.commit_delay_us)
    assert cluster.nodes[2].applied_commands == COMMANDS[:1]


def test_follower_does_not_delay_a_large_backlog() -> None:
    cluster = start_cluster()
    write(cluster, [b"command %d" % n for n in range(100)])
    assert len(cluster.nodes[2].applied_commands) >= 64


@pytest.mark.parametrize("is_lagging", [False, True])
def test_linearizable_read_on_a_follower_waits_for_no_timer(is_lagging: bool) -> None:
    """If the follower's acknowledgements are lost, heartbeats cannot give it the commit index."""
    cluster, calls = start_cluster(), Calls()
    cluster.drops = lambda message: is_lagging and message.src == 2
    write(cluster, COMMANDS)
    cluster.drops = lambda _message: False
    cluster[2].read(calls.done("read"))
    cluster.settle()
    assert calls.outcomes == {"read": cluster[1].state.commit}
    assert cluster.nodes[2].applied_commands == COMMANDS


def test_new_leader_applies_its_delayed_entries_without_a_timer() -> None:
    cluster = start_cluster()
    write(cluster, COMMANDS)
    cluster[1].transfer_leadership(NodeId(2))
    cluster.settle()
    assert cluster[2].state.leader == 2
    assert cluster.nodes[2].applied_commands == COMMANDS
