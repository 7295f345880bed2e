"""Randomized tests with message loss, duplication and reordering, slow disks and crashes.

The tests also change the membership. After every step, the cluster checks election safety, log matching and
state machine safety. At the end, the faults stop and all replicas must converge with every acknowledged
command in place. See the Raft thesis, §3.6.3.
"""

from collections.abc import Iterable
from random import Random

import pytest

from raftcore.core.config import CoreConfig
from raftcore.core.errors import RaftError
from raftcore.core.messages import Message
from raftcore.core.types import AddLearner, EntryId, NodeId, Promote, Remove, Role
from tests.raftcore.core.cluster import CoreGroup, Node, recovered_of
from tests.samples import first_seed, sampled

SMALL = CoreConfig(
    election_timeout_us=1000,
    heartbeat_interval_us=100,
    max_inflight_messages=3,
    max_append_bytes=200,
    max_tail_bytes=600,
    max_committed_bytes=150,
    max_promote_lag=2,
)


class ChaoticCoreGroup(CoreGroup):
    """A cluster with an unreliable network and nodes that crash at random."""

    def __init__(self, seed: int, voters: int) -> None:
        super().__init__(*range(1, voters + 1), config=SMALL)
        self.random = Random(seed)
        self.loss = self.random.choice([0.0, 0.05, 0.3])
        self.late = self.random.choice([0.0, 0.2, 0.6])
        self.crashes = self.random.choice([0.0, 0.01, 0.04])
        self.changes = self.random.choice([0.0, 0.0, 0.05])
        self.compactions = self.random.choice([0.0, 0.03])
        self.in_flight: list[Message] = []
        self.proposed: dict[EntryId, bytes] = {}
        self.acknowledged: dict[int, bytes] = {}
        self.reads: dict[tuple[int, int], int] = {}

    def send(self, messages: Iterable[Message]) -> None:
        for message in messages:
            if message.dst not in self.nodes or (message.src, message.dst) in self.cuts:
                continue
            if self.random.random() >= self.loss:
                self.in_flight.append(message)
            if self.random.random() < self.loss / 2:
                self.in_flight.append(message)

    def step(self) -> None:
        random = self.random
        self.now += random.choice([1, 20, 60])
        inboxes: dict[int, list[Message]] = {}
        retained = []
        for message in self.in_flight:
            if random.random() < self.late:
                retained.append(message)
            elif (message.src, message.dst) not in self.cuts:
                inboxes.setdefault(message.dst, []).append(message)
        self.in_flight = retained
        for id in list(self.nodes):
            inbox = inboxes.get(id, [])
            if self.late:
                random.shuffle(inbox)
            self.act(self.nodes[id])
            node = self.nodes[id]
            self.run_iteration(node, inbox)
            self.see(node)
            if random.random() < 0.3:
                node.is_slow = random.random() < 0.5
            if not node.is_slow:
                self.sync(node)
        self.check()

    def act(self, node: Node) -> None:
        random, core = self.random, node.core
        if random.random() < self.crashes:
            self.crash(node)
            return
        if random.random() < self.compactions and core.state.applied > core.state.first_index + 5:
            self.compact(core.state.node, random.randrange(core.state.first_index, core.state.applied + 1))
        try:
            if random.random() < 0.3:
                data = b"%d" % len(self.proposed) * random.choice([1, 30])
                entry = core.propose(data)
                self.proposed[entry] = data
            if random.random() < 0.1:
                id = core.read()
                self.reads[core.state.node, id] = max(self.acknowledged, default=0)
            if random.random() < self.changes and core.state.role is Role.LEADER:
                self.change(node)
            if random.random() < 0.01 and core.state.role is Role.LEADER:
                core.transfer_leadership(random.choice(sorted(core.state.membership.voters)))
        except RaftError:
            pass

    def change(self, node: Node) -> None:
        core, random = node.core, self.random
        members = core.state.membership
        choice = random.random()
        if choice < 0.4 and len(members.members) < 6:
            added = core.change_membership(AddLearner("new", "new:1"), core.state.membership_index)
            self.start(recovered_of(added.index))
        elif choice < 0.8 and members.learners:
            core.change_membership(Promote(NodeId(min(members.learners))), core.state.membership_index)
        elif len(members.voters) > 2:
            core.change_membership(Remove(random.choice(sorted(members.voters))), core.state.membership_index)

    def crash(self, node: Node) -> None:
        """Restart the node, losing a random suffix of its unsynced writes."""
        self.restart(node.core.state.node, self.random.randrange(len(node.unsynced) + 1))

    def see(self, node: Node) -> None:
        for index in node.applied.keys() - self.acknowledged.keys():
            entry = node.applied[index]
            if self.proposed.get(EntryId(entry.term, entry.index)) is not None:
                self.acknowledged[index] = entry.data
        for id in list(node.reads):
            request = self.reads.pop((node.core.state.node, id), None)
            index = node.reads.pop(id)
            assert request is None or index >= request, "a read misses a write acknowledged before it"

    def converge(self) -> None:
        self.loss = self.late = self.crashes = self.changes = self.compactions = 0.0
        self.cuts.clear()
        for _ in range(3000):
            self.step_quietly()
            leaders = [n.core for n in self.nodes.values() if n.core.state.role is Role.LEADER]
            if not leaders:
                continue
            leader = max(leaders, key=lambda core: core.state.term)
            members = {m.id for m in leader.state.membership.members}
            cores = [self.nodes[id].core for id in members]
            if (
                leader.state.membership_index <= leader.state.commit
                and leader.state.node in leader.state.membership.voters
                and all(core.state.applied == leader.state.last_index for core in cores)
            ):
                for index, data in self.acknowledged.items():
                    for core in cores:
                        assert self.nodes[core.state.node].applied[index].data == data
                return
        raise AssertionError("no convergence")

    def partition(self) -> None:
        """Replace the current network partition with a random one, in which links fail in one direction."""
        pairs = [(a, b) for a in self.nodes for b in self.nodes if a != b]
        self.cuts = {pair for pair in pairs if self.random.random() < 0.15}

    def step_quietly(self) -> None:
        self.now += 20
        inboxes: dict[int, list[Message]] = {}
        for message in self.in_flight:
            inboxes.setdefault(message.dst, []).append(message)
        self.in_flight = []
        for id, node in list(self.nodes.items()):
            node.is_slow = False
            self.run_iteration(node, inboxes.get(id, []))
            self.sync(node)
        self.check()


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("seed", sampled(range(40), 15))
def test_cluster_is_safe_under_faults_and_converges_afterward(seed: int) -> None:
    run(seed)


@pytest.mark.long
@pytest.mark.parametrize("first", range(first_seed() + 1000, first_seed() + 11_000, 1000))
def test_cluster_is_safe_for_many_seeds(first: int) -> None:
    for seed in range(first, first + 1000):
        run(seed)


def run(seed: int) -> None:
    world = ChaoticCoreGroup(seed, voters=3 + 2 * (seed % 2))
    for step in range(600):
        if step % 50 == 0:
            world.partition()
        world.step()
    world.converge()
