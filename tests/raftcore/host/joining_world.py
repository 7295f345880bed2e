"""A simulation of automatic cluster formation and joining, in virtual time.

`Joining` and `HostAdmission` run unmodified. The network, the disks and the clusters are modeled. A cluster
has a leader while a majority of its voters are running with their data. All random choices derive from the
seed.

Usage: python -m tests.raftcore.host.joining_world SEED
"""

import asyncio
import sys
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from types import SimpleNamespace

from structlog.testing import capture_logs

from raftcore.core.errors import MembershipError, NotLeader, UnknownMember
from raftcore.core.types import NO_NODE, Member, Membership, NodeId
from raftcore.host.admission import HostAdmission
from raftcore.host.config import DefaultPolicy, HostConfig
from raftcore.host.joining import Joining
from raftcore.transport.base import HostInfo, JoinRequest, MembershipClaim, PeerRejected, Unreachable
from tests.virtual_loop import VirtualLoop

FAULT_PERIOD_S = 25.0
CALM_S = 60.0
_MAX_REPORTED_EVENTS = 60
LIST_KINDS = ("all", "all", "all", "one", "some", "others")
"""The ways to assign join lists (the addresses that a host contacts at startup) to the hosts.

With "all", "one" or "some", every host gets the same list, which names all, one or some of the hosts. With
"others", the hosts get different lists that have one address in common.
"""


@dataclass
class ModeledCluster:
    id: str
    members: dict[NodeId, Member] = field(default_factory=dict)
    voters: set[NodeId] = field(default_factory=set)
    index: int = 1

    def membership(self) -> Membership:
        return Membership(
            voters=frozenset(self.voters),
            learners=frozenset(self.members) - frozenset(self.voters),
            members=tuple(self.members[node] for node in sorted(self.members)),
        )


class SimHost:
    """A simulated host whose stored replica survives crashes and restarts."""

    def __init__(self, world: JoiningWorld, name: str, address: str, join: tuple[str, ...]) -> None:
        self.world = world
        self.address = address
        self.config = HostConfig(
            name=name,
            address=address,
            listen=address,
            data_dir=Path(),
            join=join,
            formation_wait_s=1.0,
            secrets=lambda: ("s",),
        )
        self.policy = DefaultPolicy()
        self.replica: tuple[ModeledCluster, NodeId] | None = None
        self.view: Membership | None = None
        self.tasks: list[asyncio.Task[None]] = []
        self.runs = False
        self.life = 0
        self.has_failed = False

    # -- The context interface used by `Joining` and `HostAdmission`

    @property
    def process(self) -> str:
        return f"{self.config.name}/{self.life}"

    @property
    def cluster_id(self) -> str:
        return self.replica[0].id if self.replica else ""

    @property
    def identity(self) -> SimpleNamespace | None:
        return SimpleNamespace(is_removed=False, former_cluster_ids=()) if self.replica else None

    @property
    def store(self) -> SimpleNamespace:
        return SimpleNamespace(seed=lambda: None)

    @property
    def transport(self) -> SimHost:
        return self

    def status(self) -> SimpleNamespace | None:
        if self.replica is None:
            return None
        cluster, node = self.replica
        leader = self.world.leader(cluster)
        if leader is not None:
            self.view = cluster.membership()
        leader_node = leader.replica[1] if leader is not None else NO_NODE
        membership = self.view or Membership(frozenset())
        return SimpleNamespace(
            node=node,
            leader=leader_node,
            membership=membership,
            is_awaiting_membership=not membership.members,
        )

    def info(self) -> HostInfo:
        leader = self.world.leader(self.replica[0]) if self.replica else None
        return HostInfo(
            name=self.config.name,
            cluster_id=self.cluster_id,
            address=self.address,
            process=self.process,
            join=self.config.join,
            leader=leader.address if leader else "",
            members=tuple(self.replica[0].members) if self.replica else (),
            commit=self.replica[0].index if self.replica else 0,
        )

    def fail(self, error: BaseException) -> None:
        self.world.note(f"{self.config.name} ends: {error}")
        self.has_failed = True
        asyncio.get_running_loop().call_soon(self.crash)

    async def hello(self, address: str | None = None, timeout_s: float = 0.0) -> HostInfo:
        host = await self.world.reach(self, address, timeout_s)
        return host.info()

    async def request_join(self, address: str, request: JoinRequest, timeout_s: float) -> None:
        host = await self.world.reach(self, address, timeout_s)
        await host.admission.requested(request)

    # -- Process lifecycle

    def start(self) -> None:
        if self.runs:
            return
        self.life += 1
        self.runs = True
        self.world.note(f"{self.config.name} starts, of cluster {self.cluster_id or 'none'}")
        context = _Context(self)
        self.admission = HostAdmission(context, SimMembers(self))
        self.joining = Joining(context, SimpleNamespace(form=self.form))
        self.joining.start(bootstrap=False)

    def crash(self) -> None:
        if not self.runs:
            return
        self.runs = False
        self.world.note(f"{self.config.name} dies")
        for task in [self.joining._joining, *self.admission._tasks.values()]:
            if task is not None:
                task.cancel()

    def wipe(self) -> None:
        self.crash()
        self.world.note(f"{self.config.name} loses its disk")
        self.replica = self.view = None

    async def form(self) -> None:
        if self.replica is None:
            member = Member(NodeId(1), self.config.name, self.address)
            cluster = ModeledCluster(f"c{len(self.world.clusters) + 1}", {member.id: member}, {member.id})
            self.world.clusters.append(cluster)
            self.replica = cluster, member.id
            self.world.note(f"{self.config.name} forms {cluster.id}")
            self.world.check()


class _Context:
    """A proxy for a `SimHost` that is passed to the joining code under test.

    The proxy forwards every attribute to the host, except that ``hello`` is the host's description of itself.
    """

    def __init__(self, host: SimHost) -> None:
        self._host = host

    def __getattr__(self, name: str) -> object:
        return self._host.info if name == "hello" else getattr(self._host, name)


class SimMembers:
    """Simulated membership operations. Each raises `NotLeader` unless the host is still the leader."""

    def __init__(self, host: SimHost) -> None:
        self._host = host

    def _led(self) -> ModeledCluster:
        if self._host.replica is None or self._host.world.leader(self._host.replica[0]) is not self._host:
            raise NotLeader
        return self._host.replica[0]

    def is_reachable(self, node: NodeId) -> bool:
        return self._host.world.holder(self._led(), node) is not None

    def contact_gap_us(self, node: NodeId) -> int:
        return 0 if self.is_reachable(node) else 1 << 40

    async def remove(self, name: str, timeout_s: float) -> None:
        await self._host.world.pause()
        cluster = self._led()
        node = next((member.id for member in cluster.members.values() if member.name == name), None)
        if node is None:
            raise UnknownMember(name)
        if cluster.voters == {node}:
            raise MembershipError("it is the last voter")
        cluster.index += 1
        del cluster.members[node]
        cluster.voters.discard(node)

    async def add(self, name: str, address: str, timeout_s: float, *, voter: bool) -> None:
        world, cluster = self._host.world, self._led()
        cluster.index += 1
        node = NodeId(cluster.index)
        cluster.members[node] = Member(node, name, address)
        await world.pause()
        host = await world.reach(self._host, address, 1.0)
        if host.replica is not None and (host.replica[0] is not cluster or host.replica[1] > node):
            raise PeerRejected(f"{name} belongs to cluster {host.cluster_id}")
        host.replica, host.view = (cluster, node), None
        await self.promote(name, timeout_s)

    async def promote(self, name: str, timeout_s: float) -> None:
        await self._host.world.pause()
        cluster = self._led()
        node = next((member.id for member in cluster.members.values() if member.name == name), None)
        if node is None or self._host.world.holder(cluster, node) is None:
            raise MembershipError(f"{name} does not catch up")
        cluster.index += 1
        cluster.voters.add(node)


class JoiningWorld:
    def __init__(self, seed: int) -> None:
        self.rng = rng = Random(seed)
        self.clusters: list[ModeledCluster] = []
        self.history: list[str] = []
        self.cut: set[frozenset[str]] = set()
        names = [f"peer{number}" for number in range(1, rng.choice((1, 2, 3, 3, 3, 4, 5)) + 1)]
        rng.shuffle(names)
        addresses = [f"host{number}:6356" for number in range(1, len(names) + 1)]
        kind = rng.choice(LIST_KINDS)
        listed = 1 if kind == "one" else rng.randint(1, len(names)) if kind == "some" else len(names)
        self.is_mixed = kind == "others"
        self.hosts = []
        shared = rng.choice(addresses)
        for name, address in zip(names, addresses, strict=True):
            join = addresses[:listed]
            if self.is_mixed:
                join = [shared, *(each for each in addresses if each != shared and rng.random() < 0.5)]
            rng.shuffle(join)
            self.hosts.append(SimHost(self, name, address, tuple(join)))
        # A host with an incomplete join list cannot detect an earlier cluster, so old data and disk loss are
        # simulated only with complete lists.
        self.has_old_data = kind == "all" and rng.random() < 0.3
        self.wipes = rng.choice((0.0, 0.1, 0.3)) if kind == "all" else 0.0

    def note(self, text: str) -> None:
        self.history.append(f"{asyncio.get_running_loop().time():7.2f} {text}")

    async def pause(self) -> None:
        await asyncio.sleep(self.rng.choice((0.001, 0.01, 0.1, 0.5)) * self.rng.random())

    async def reach(self, source: SimHost, address: str | None, timeout_s: float) -> SimHost:
        await self.pause()
        host = next((host for host in self.hosts if host.address == address), None)
        if host is None or not host.runs or frozenset((source.address, host.address)) in self.cut:
            raise Unreachable(f"{address} cannot be reached")
        return host

    def holder(self, cluster: ModeledCluster, node: NodeId) -> SimHost | None:
        """Return the running host that holds replica ``node`` of ``cluster``, or None."""
        return next((host for host in self.hosts if host.runs and host.replica == (cluster, node)), None)

    def leader(self, cluster: ModeledCluster) -> SimHost | None:
        present = [
            host for node in sorted(cluster.voters) if (host := self.holder(cluster, node)) is not None
        ]
        return present[0] if 2 * len(present) > len(cluster.voters) else None

    def can_lead(self, cluster: ModeledCluster) -> bool:
        """Return True if a majority of the voters still have their data, even if they are not running."""
        retained = [host for host in self.hosts if host.replica and host.replica[0] is cluster]
        return 2 * sum(host.replica[1] in cluster.voters for host in retained) > len(cluster.voters)

    def check(self) -> None:
        if self.has_old_data:
            return
        able = [cluster.id for cluster in self.clusters if self.can_lead(cluster)]
        assert len(able) <= 1, f"two clusters: {able}"

    def claim(self) -> None:
        """Simulate each cluster member contacting the peers that its membership lists.

        If such a peer is reachable but does not belong to the member's cluster, it receives a
        `MembershipClaim`.
        """
        for host in self.hosts:
            if host.runs and host.replica is not None and host.view is not None:
                for member in host.view.members:
                    other = next(each for each in self.hosts if each.address == member.address)
                    strange = other.runs and other.cluster_id != host.cluster_id
                    if strange and frozenset((host.address, other.address)) not in self.cut:
                        other.joining.on_membership_claim(
                            MembershipClaim(host.cluster_id, host.config.name, host.address)
                        )

    def bring_old_data(self) -> None:
        """Make one or two hosts start with existing data, as if each had earlier run as a single-host
        cluster.
        """
        for host in self.rng.sample(self.hosts, self.rng.randint(1, min(2, len(self.hosts)))):
            member = Member(NodeId(1), host.config.name, host.address)
            cluster = ModeledCluster(f"old{host.config.name[-1]}", {member.id: member}, {member.id})
            cluster.index = self.rng.randint(1, 9)
            self.clusters.append(cluster)
            host.replica = cluster, member.id
            host.view = cluster.membership()

    async def live(self) -> None:
        """Run a period of random faults and then a fault-free period, checking invariants throughout."""
        loop, rng = asyncio.get_running_loop(), self.rng
        if self.has_old_data:
            self.bring_old_data()
        for host in self.hosts if rng.random() < 0.5 else ():
            host.start()
        while loop.time() < FAULT_PERIOD_S:
            host = rng.choice(self.hosts)
            match rng.random():
                case chance if chance < self.wipes:
                    host.wipe()
                case chance if chance < 0.3:
                    host.crash()
                case chance if chance < 0.4:
                    self.cut = {frozenset((host.address, rng.choice(self.hosts).address))}
                case chance if chance < 0.5:
                    self.cut = set()
                case _:
                    host.start()
            for _ in range(rng.randint(1, 12)):
                await asyncio.sleep(0.25)
                self.claim()
                self.check()
        self.cut = set()
        known = {host.cluster_id for host in self.hosts} - {""}
        is_able = any(map(self.can_lead, self.clusters))
        # If data from two clusters exists, an operator must choose between them, so convergence is not
        # expected.
        expects_one = is_able and len(known) == 1 or not (known or self.is_mixed)
        for host in self.hosts:
            host.has_failed = False
        self.note(f"calm: of {sorted(known)} one can lead: {is_able}; one is expected: {expects_one}")
        while loop.time() < FAULT_PERIOD_S + CALM_S:
            for host in self.hosts:
                if not host.has_failed:
                    host.start()
            await asyncio.sleep(0.5)
            self.claim()
            self.check()
            if self.is_whole():
                break
        leaders = [cluster.id for cluster in self.clusters if self.leader(cluster)]
        assert len(leaders) <= 1, f"two clusters: {leaders}"
        assert self.is_whole() or not expects_one, "the hosts did not form one cluster"
        for host in self.hosts:
            host.crash()

    def is_whole(self) -> bool:
        """Return True if all hosts are voters in the same cluster."""
        clusters = {host.cluster_id for host in self.hosts}
        cluster = self.hosts[0].replica
        return len(clusters) == 1 and cluster is not None and len(cluster[0].voters) == len(self.hosts)


def run(seed: int) -> JoiningWorld:
    """Run the simulation for ``seed`` and return its final state.

    Raises:
        AssertionError: If an invariant is violated. The message includes the event history and the command
            that reproduces the failure.
    """
    world = JoiningWorld(seed)
    try:
        with capture_logs(), asyncio.Runner(loop_factory=VirtualLoop) as runner:
            runner.run(world.live())
    except AssertionError as error:
        again = f"python -m tests.raftcore.host.joining_world {seed}"
        raise AssertionError(
            "\n".join([f"seed {seed}: {error}", *world.history, f"again: {again}"])
        ) from error
    return world


if __name__ == "__main__":
    print("\n".join(run(int(sys.argv[1])).history))
