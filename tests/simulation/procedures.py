"""The procedures of docs/how-to/run-a-cluster.md and docs/reference/cluster.md."""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import Message

from tests.simulation.checks import find_degradation
from tests.simulation.cluster import SimulatedCluster
from tests.simulation.machine import Machine
from tests.simulation.virtual.clock import CLOCK
from tests.simulation.waiting import RECOVERY_S, poll
from z4sql.client import AsyncClient, Z4Error
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

_MIN_PEERS = 3
_PATIENCE_S = 15.0
"""How long the operator waits for the precondition of a procedure."""
_RPC_TIMEOUT_S = 5.0
_CHANGE_TIMEOUT_S = 55.0


class Operator:
    """Runs one procedure at a time, and abandons it if a command fails.

    The operator repairs only the effects of its own commands. Everything else is the cluster's job.
    """

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._rng = cluster.rng
        self._commanded: set[str] = set()
        """The peers that ``remove-peer``, or the rollback of ``add-peer``, may have removed."""
        self._voters = 0

    async def run(self, procedure: str) -> None:
        """Apply the procedure with the given name to a random machine."""
        await poll(self._has_leader, _PATIENCE_S)
        await self._finish_abandoned_changes()
        machine = self._cluster.choose_machine()
        self._cluster.journal.write(f"PROCEDURE {procedure} {machine.name}")
        await getattr(self, procedure)(machine)

    async def wait_until_healthy(self) -> None:
        """Finish abandoned procedures, and fail unless the cluster reaches its intended state in time."""
        assert await self._repair_until(self._is_healthy, RECOVERY_S), find_degradation(self._cluster)

    # Adding and removing peers

    async def grow(self) -> Machine:
        machine = self._cluster.add_machine()
        machine.start()
        if not self._cluster.plan.uses_join:
            await self.add_peer(machine)
        return machine

    async def shrink(self, machine: Machine) -> bool:
        """Remove a peer permanently, and return True if that succeeded."""
        if not await self.remove_peer(machine):
            return False
        async with machine.maintenance:
            await machine.stop()
            self._cluster.machines.remove(machine)
        return True

    async def resize(self, machine: Machine) -> None:
        if len(self._cluster.machines) == _MIN_PEERS:
            await self.grow()
        elif await self._can_remove(machine):
            await self.shrink(machine)

    async def remove_and_add(self, machine: Machine) -> None:
        """Remove a running peer, and bring it back with its data."""
        if await self._can_remove(machine) and await self.remove_peer(machine):
            await self._pause()
            await self.add_peer(machine)

    async def remove_and_replace(self, machine: Machine) -> None:
        """Remove a peer, and bring it back with empty directories."""
        if await self._can_remove(machine) and await self.remove_peer(machine):
            async with machine.maintenance:
                await machine.stop()
                machine.erase()
                await self._pause()
                machine.start()

    async def _can_remove(self, machine: Machine) -> bool:
        def is_dispensable() -> bool:
            members = self._cluster.list_members()
            return machine.name in members and len(members) >= _MIN_PEERS

        return await self._repair_until(is_dispensable)

    # Replacing and moving peers

    async def replace_disk(self, machine: Machine, *, moves: bool = False) -> None:
        """Lose a peer's data as soon as the others have a quorum, and start it with empty directories."""
        if await self._repair_until(
            lambda: not machine.maintenance.locked() and self._cluster.can_lose(machine)
        ):
            async with machine.maintenance:
                self._cluster.journal.write(f"FAULT {machine.name} loses its disk")
                machine.kill()
                machine.erase()
                if moves:
                    machine.move()
                await self._pause()
                machine.start()

    async def replace_machine(self, machine: Machine) -> None:
        if await self._can_move():
            await self.replace_disk(machine, moves=True)

    async def move_peer(self, machine: Machine) -> None:
        if await self._can_move():
            await self._move([machine])

    async def move_all_peers(self, machine: Machine) -> None:
        if self._cluster.plan.uses_join:
            await self._move(self._cluster.machines)
        else:
            await self.move_peer(machine)

    async def _can_move(self) -> bool:
        """Wait until an address may change. Without ``Z4_JOIN``, the previous change must be complete."""
        return self._cluster.plan.uses_join or await self._repair_until(self._is_healthy)

    async def _move(self, machines: list[Machine]) -> None:
        async def start(machine: Machine) -> None:
            await self._pause()
            machine.start()

        async with AsyncExitStack() as stack:
            for machine in machines:
                await stack.enter_async_context(machine.maintenance)
            await asyncio.gather(*(machine.stop() for machine in machines))
            for machine in machines:
                machine.move()
            await asyncio.gather(*map(start, machines))

    # Placement

    async def move_leader(self, machine: Machine) -> bool:
        return await self._call(Rpc.MOVE_LEADER, pb.MoveLeaderRequest(member_id=machine.name))

    async def toggle_drain(self, machine: Machine) -> None:
        if not await self._end_drains():
            await self._call(Rpc.DRAIN_MEMBER, pb.DrainMemberRequest(member_id=machine.name))

    async def toggle_voters(self, _machine: Machine) -> None:
        """Alternate between three voters with spares, and the default that all peers vote."""
        self._voters = 0 if self._voters else _MIN_PEERS
        await self._call(Rpc.SET_PLACEMENT, pb.Placement(voters=self._voters, replace_after_seconds=5))

    async def place_shard(self, machine: Machine) -> None:
        """Create a dedicated shard. If it exists, request or release its replica on ``machine``."""
        if shard := self._cluster.dedicated_shard:
            request = pb.PlaceReplicaRequest(
                shard=shard, member_id=machine.name, undo=self._rng.random() < 0.5
            )
            await self._call(Rpc.PLACE_REPLICA, request)
        elif await self._call(Rpc.CREATE_SHARD, pb.CreateShardRequest(name="extra", replicas=_MIN_PEERS)):
            self._cluster.dedicated_shard = "extra"

    # Cleaning up

    async def _repair_until(self, condition: Callable[[], bool], limit_s: float = _PATIENCE_S) -> bool:
        """Finish abandoned procedures until ``condition`` holds. Return False after ``limit_s``."""
        deadline_s = CLOCK.now_s + limit_s
        while not condition():
            if CLOCK.now_s >= deadline_s:
                return False
            await self._finish_abandoned_changes()
            await self._update_join_lists()
            await self._end_drains()
            await asyncio.sleep(0.2)
        return True

    async def _finish_abandoned_changes(self) -> None:
        """Add the peers that are documented not to join by themselves."""
        for machine in self._cluster.machines:
            if not self._has_leader() or machine.readiness in ("down", "starting", "stopping"):
                continue
            host = machine.peer.host
            if self._cluster.plan.uses_join and not (host.cluster_id and machine.name in self._commanded):
                continue
            is_listed = machine.name in self._cluster.list_members()
            has_no_replica = host.is_removed or not host.cluster_id or self._has_missed_invitation(machine)
            if not is_listed or (has_no_replica and await self.remove_peer(machine)):
                await self.add_peer(machine)

    def _has_missed_invitation(self, machine: Machine) -> bool:
        """Return True if a peer without ``Z4_JOIN`` still waits for an earlier attempt of ``add-peer``."""
        status, members = machine.status(), self._cluster.find_leader().peer.host.cluster_members()
        if self._cluster.plan.uses_join or status is None or not status.is_awaiting_membership:
            return False
        return all(member.id != status.node for member in members)

    async def _update_join_lists(self) -> None:
        """Restart each empty peer whose ``Z4_JOIN`` has only addresses that the other peers have left."""
        for machine in self._cluster.machines:
            if machine.readiness != "joining" or machine.maintenance.locked():
                continue
            host = machine.peer.host
            others = {other.address for other in self._cluster.machines if other is not machine}
            if host.config.join and not host.cluster_id and others.isdisjoint(host.config.join):
                async with machine.maintenance:
                    await machine.stop()
                    machine.start()

    async def _end_drains(self) -> bool:
        """Return the drained peers to service, and return True if there were any."""
        drained = [machine for machine in self._cluster.machines if machine.readiness == "draining"]
        for machine in drained:
            await self._call(Rpc.DRAIN_MEMBER, pb.DrainMemberRequest(member_id=machine.name, undo=True))
        return bool(drained)

    # Commands

    async def add_peer(self, machine: Machine) -> bool:
        self._commanded.add(machine.name)
        request = pb.AddClusterMemberRequest(member_id=machine.name, member_address=machine.address)
        return await self._call(Rpc.ADD_CLUSTER_MEMBER, request)

    async def remove_peer(self, machine: Machine) -> bool:
        self._commanded.add(machine.name)
        return await self._call(
            Rpc.REMOVE_CLUSTER_MEMBER, pb.RemoveClusterMemberRequest(member_id=machine.name)
        )

    async def _call(self, rpc: Rpc, request: Message) -> bool:
        """Send a request with a new client, as ``z4t`` does, and return True if it succeeded."""
        await poll(self._has_leader, _PATIENCE_S)
        journal = self._cluster.journal
        journal.write(f"CALL {rpc.name} {' '.join(str(request).split())}")
        client = AsyncClient([f"{machine.ip}:6355" for machine in self._cluster.machines])
        try:
            await client._connection.call(rpc, request, Empty, _RPC_TIMEOUT_S, wait_s=_CHANGE_TIMEOUT_S)
        except Z4Error as error:
            journal.write(f"REJECTED {rpc.name} {error.__cause__ or error}")
            await self._pause()
            return False
        finally:
            await client.close()
        journal.write(f"DONE {rpc.name}")
        return True

    def _is_healthy(self) -> bool:
        return not find_degradation(self._cluster)

    def _has_leader(self) -> bool:
        leader = self._cluster.find_leader()
        return leader is not None and leader.peer._cluster.leadership.is_ready_leader

    async def _pause(self) -> None:
        await asyncio.sleep(self._rng.choice((0.5, 0.5, 0.5, 2)) * self._rng.uniform(0.5, 1.5))
