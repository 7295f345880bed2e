"""The machines that are meant to be members, and the resources that they share."""

from itertools import count
from pathlib import Path
from random import Random

from raftcore import FIRST_SHARD, Role, ShardId
from tests.simulation.journal import Journal
from tests.simulation.machine import Machine
from tests.simulation.plan import Plan
from tests.simulation.virtual.network import Network
from tests.simulation.virtual.process import Process
from z4sql.server.cluster.shards import NAMES as BUILT_IN_SHARDS

APPLICATION_IP = "10.1.0.1"
OPERATOR_IP = "10.1.0.2"


class SimulatedCluster:
    """The intended members of a cluster. Its queries read the peers' memory, and send no messages."""

    def __init__(self, plan: Plan, directory: Path) -> None:
        self.plan = plan
        self.rng = Random(f"cluster {plan.seed}")
        self.journal = Journal()
        self.network = Network(Random(self.rng.random()), plan.latency_s)
        self.machines: list[Machine] = []
        self.dedicated_shard = ""
        """The name of the shard that the operator has created, if there is one."""
        self._directories = (directory / f"{number:03}" for number in count())
        self._ips = (f"10.0.0.{number}" for number in count(11))
        for _ in range(plan.peers):
            self.add_machine()
        self.machines[0].bootstraps = not plan.uses_join

    def add_machine(self) -> Machine:
        """Add a machine without starting it. It may get the name of a peer that was removed."""
        used = {machine.name for machine in self.machines}
        machine = Machine(self, next(name for number in count(1) if (name := f"p{number}") not in used))
        self.machines.append(machine)
        return machine

    def assign_ip(self, name: str) -> str:
        """Return an unused IP address. Only the application finds it by resolving ``name``."""
        self.network.dns[name] = next(self._ips)
        return self.network.dns[name]

    def choose_directory(self) -> Path:
        return next(self._directories)

    def spawn(self, name: str, ip: str) -> Process:
        plan, rng = self.plan, Random(self.rng.random())
        process = Process(name, ip, self.network, rng, iteration_s=plan.iteration_s, sync_s=plan.sync_s)
        process.set_exception_handler(self.journal.on_unhandled_exception)
        return process

    def choose_machine(self) -> Machine:
        """Return a random machine, with a preference for the leader."""
        leader = self.find_leader()
        return leader if leader and self.rng.random() < 0.4 else self.rng.choice(self.machines)

    def list_shards(self) -> list[ShardId]:
        return sorted({*BUILT_IN_SHARDS, *(shard for machine in self.machines for shard in machine.replicas)})

    def find_leader(self, shard: ShardId = FIRST_SHARD) -> Machine | None:
        states = {
            each: each.replicas[shard].replica.state for each in self.machines if shard in each.replicas
        }
        leaders = [machine for machine, state in states.items() if state.role is Role.LEADER]
        return max(leaders, key=lambda machine: states[machine].term, default=None)

    def list_members(self) -> list[str]:
        """Return the names in the leader's membership, or none if there is no leader."""
        leader = self.find_leader()
        return [member.name for member in leader.status().membership.members] if leader else []

    def can_lose(self, victim: Machine) -> bool:
        """Return True if every shard retains a quorum without the data of ``victim``.

        This must hold for the membership of every replica, even if a lost learner is about to be promoted.
        """
        for shard in self.list_shards():
            views = {machine: status for machine in self.machines if (status := machine.status(shard))}
            intact = {status.node for machine, status in views.items() if machine is not victim}
            if self.find_leader(shard) is None:
                return False
            for view in views.values():
                lost = {member.id for member in view.membership.members} - intact
                if len(view.membership.voters & intact) <= len(lost) or view.membership_index > view.commit:
                    return False
        return True

    def log_replicas(self) -> None:
        """Write the state of every replica to the journal. A question mark follows the ID of a learner."""
        for shard in self.list_shards():
            for machine in self.machines:
                if status := machine.status(shard):
                    members = ", ".join(
                        f"{each.name}#{each.id}{'' if each.id in status.membership.voters else '?'} "
                        f"{each.address}"
                        for each in status.membership.members
                    )
                    self.journal.write(
                        f"REPLICA shard={shard} {machine.name}#{status.node} {status.role.name} "
                        f"term={status.term} leader={status.leader} last={status.last_index} "
                        f"commit={status.commit} applied={status.applied} "
                        f"members@{status.membership_index}: {members}"
                    )
