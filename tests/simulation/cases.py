"""Scripted runs, each of which once left a cluster degraded.

A change of z4 changes what a seed does, so every fault that a seed finds becomes a case. A case starts with a
healthy cluster whose leader is the first machine, and is followed by the same checks as a seed.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from raftcore import FIRST_SHARD, NodeId, ShardId
from raftcore.transport.base import Invitation
from tests.simulation.machine import Machine
from tests.simulation.plan import Plan
from tests.simulation.waiting import RECOVERY_S, poll
from tests.simulation.world import PeerWorld, Script
from z4sql.server.cluster.shards import KEYS, REGISTRY

CASES: dict[str, tuple[Plan, Script]] = {}


def case(**settings: Any) -> Callable[[Script], Script]:
    """Register a script, with the fields of its `Plan`."""

    def register(script: Script) -> Script:
        CASES[script.__name__] = Plan(**settings), script
        return script

    return register


async def _reach(condition: Callable[[], object]) -> None:
    """Return within less than a network delay after ``condition`` has become true."""
    assert await poll(condition, RECOVERY_S, interval_s=0.0005), "the case does not reach its situation"


async def _run_on(machine: Machine, coroutine: Coroutine[Any, Any, object]) -> Any:
    """Run ``coroutine`` in a peer's process, for example to take only one step of a procedure."""
    task = machine.process.create_task(coroutine)
    await _reach(task.done)
    return task.result()


@asynccontextmanager
async def _pause_reconcilers(*machines: Machine) -> AsyncIterator[None]:
    """Keep the peers from repairing a situation before the case has finished creating it."""
    locks = [machine.peer._cluster.reconciler._changing for machine in machines]
    await _reach(lambda: not any(lock.locked() for lock in locks))
    async with AsyncExitStack() as stack:
        for lock in locks:
            await stack.enter_async_context(lock)
        yield


def _get_role(observer: Machine, shard: ShardId, machine: Machine) -> str:
    """Return the role of ``machine`` in the latest membership that ``observer`` has, even if uncommitted."""
    membership = observer.replicas[shard].replica.state.membership
    for member in membership.members:
        if member.name == machine.name:
            return "voter" if member.id in membership.voters else "learner"
    return "absent"


async def _move_founder(world: PeerWorld) -> None:
    founder = world.cluster.machines[0]
    await world.operator.move_peer(founder)
    await world.operator.wait_until_healthy()
    assert await world.operator.move_leader(founder)
    await world.operator.wait_until_healthy()


@case()
async def peer_is_down_while_the_others_move(world: PeerWorld) -> None:
    """The late peer receives heartbeats, but its log has only the leader's old address."""
    *others, late = world.cluster.machines
    for machine in world.cluster.machines:
        machine.kill()
    for machine in others:
        machine.move()
    for machine in others:
        machine.start()
    await asyncio.sleep(10)
    late.start()


@case(max_append_bytes=1)
async def new_peer_replays_the_old_address_of_its_leader(world: PeerWorld) -> None:
    """The log arrives in many messages, and its first memberships do not list the new peer."""
    await _move_founder(world)
    await world.operator.replace_disk(world.cluster.machines[1])


@case()
async def new_replica_starts_with_the_old_address_of_its_leader(world: PeerWorld) -> None:
    """A replica of the registry or the keys starts with the membership from the creation of its shard."""
    await _move_founder(world)
    await world.operator.replace_disk(world.cluster.machines[1])


@case()
async def shards_elect_different_leaders_after_all_peers_move(world: PeerWorld) -> None:
    """The cluster's leader must reach the other leaders, although their shards list only old addresses."""
    cluster = world.cluster
    await world.operator.move_all_peers(cluster.machines[0])
    await _reach(lambda: all(machine.peer for machine in cluster.machines))
    async with _pause_reconcilers(*cluster.machines):
        await _reach(lambda: all(machine.readiness == "ready" for machine in cluster.machines))
        await _reach(lambda: cluster.find_leader(REGISTRY))
        await asyncio.sleep(1)
        if (leader := cluster.find_leader()) is cluster.find_leader(REGISTRY):
            await _run_on(leader, leader.peer.host.transfer_leadership(None, RECOVERY_S, REGISTRY))


@case()
async def replaced_peer_becomes_the_leader_before_it_has_all_replicas(world: PeerWorld) -> None:
    """The other shards still list its lost replicas as voters."""
    replaced = world.cluster.machines[1]
    await world.operator.replace_disk(replaced)
    await _reach(lambda: (status := replaced.status()) and status.node in status.membership.voters)
    assert KEYS not in replaced.replicas
    assert await world.operator.move_leader(replaced)


@case()
async def leader_has_a_replica_that_missed_its_removal(world: PeerWorld) -> None:
    """A learner never campaigns, so it learns neither of its removal nor of the shard's leader."""
    leader, successor, _ = world.cluster.machines
    host = leader.peer.host
    async with _pause_reconcilers(leader):
        await _run_on(leader, host.demote_member(successor.name, RECOVERY_S, shard=REGISTRY))
        await asyncio.sleep(1)  # The successor learns that its demotion is committed.
        await successor.stop()
        await _run_on(leader, host.remove_member(successor.name, RECOVERY_S, shard=REGISTRY))
        await asyncio.sleep(10)
        successor.start()
        await _reach(lambda: (status := successor.status()) and status.leader)
        assert await world.operator.move_leader(successor)


@case()
async def founder_is_added_to_a_shard_again_but_never_invited(world: PeerWorld) -> None:
    """The founder created its first replica by itself, but needs an invitation for any later one."""
    founder, leader, witness = world.cluster.machines
    assert await world.operator.move_leader(leader)
    await world.operator.wait_until_healthy()
    await _run_on(leader, leader.peer.host.remove_member(founder.name, RECOVERY_S, shard=REGISTRY))
    await _reach(lambda: _get_role(witness, REGISTRY, founder) == "learner")
    founder.kill()
    await world.faults.kill(leader, 0)
    await _reach(world.cluster.find_leader)
    founder.start()


@case(uses_join=False)
async def peer_names_the_remedy_after_an_interrupted_addition(world: PeerWorld) -> None:
    """The leader has invited the peer, and has rolled the addition back before sending any entry."""
    leader, added = world.cluster.machines[0], world.cluster.add_machine()
    added.start()
    await _reach(lambda: added.readiness == "joining")
    adding = leader.process.create_task(leader.peer.host.add_member(added.name, added.address, RECOVERY_S))
    await _reach(added.status)
    leader.process.call_soon(adding.cancel)
    await world.faults.kill(added, 20)
    await _reach(added.status)
    await asyncio.sleep(1)
    report = await _run_on(added, added.peer._cluster.health.check_ready())
    assert "z4t add-peer" in report, report


@case()
async def store_opens_while_its_peer_stops(world: PeerWorld) -> None:
    """The peer receives the replica of a new shard while it waits for an older store to stop."""
    machine = world.cluster.machines[1]
    stores = machine.peer._cluster.stores
    sweeping = stores.of(KEYS)._sweeping
    machine.process.call_soon(sweeping.add_done_callback, lambda _: stores.open(ShardId(KEYS + 1)))
    await machine.stop()
    machine.start()


@case(uses_join=False)
async def peer_is_added_twice_at_the_same_time(world: PeerWorld) -> None:
    """An operator's addition and the peer's own request to join both find that its name is unused."""
    leader, added = world.cluster.machines[0], world.cluster.add_machine()
    added.start()
    await _reach(lambda: added.readiness == "joining")
    calls = [
        leader.process.create_task(leader.peer.host.add_member(added.name, added.address, RECOVERY_S))
        for _ in range(2)
    ]
    await _reach(lambda: any(call.done() for call in calls))
    names = [member.name for member in leader.peer.host.cluster_members()]
    assert names.count(added.name) == 1, names
    await _reach(lambda: all(call.done() for call in calls))
    (error,) = filter(None, [call.exception() for call in calls])
    assert "already a member" in str(error), error


@case()
async def all_members_move_before_a_replacement_has_joined(world: PeerWorld) -> None:
    """Neither side knows an address of the other, so the operator must update the peer's ``Z4_JOIN``."""
    *members, replaced = world.cluster.machines
    for machine in world.cluster.machines:
        machine.kill()
    replaced.erase()
    replaced.move()
    replaced.start()
    await _reach(lambda: replaced.readiness == "joining")
    for machine in members:
        machine.move()
    for machine in members:
        machine.start()


@case(uses_join=False)
async def repeated_addition_is_interrupted_before_its_invitation(world: PeerWorld) -> None:
    """The peer keeps the replica of the first attempt, so the operator must remove it and add it again."""
    await peer_names_the_remedy_after_an_interrupted_addition(world)
    leader, witness, *_, added = world.cluster.machines
    leader.process.create_task(leader.peer.host.add_member(added.name, added.address, RECOVERY_S))
    await _reach(lambda: _get_role(witness, FIRST_SHARD, added) == "learner")
    added.kill()
    await world.faults.kill(leader, 0)
    added.start()


@case()
async def invitation_is_rejected_after_its_sender_has_left(world: PeerWorld) -> None:
    """The rejection is expected, so it is no error even if no caller is left to receive it."""
    machine = world.cluster.machines[1]
    replicas = machine.peer.host._replicas
    invitation = Invitation("another cluster", ShardId(KEYS + 1), NodeId(1_000), machine.name)
    async with machine.peer.host._context.changing:
        joining = machine.process.create_task(replicas.join(invitation))
        await _reach(lambda: replicas._changes)
        machine.process.call_soon(joining.cancel)
        await _reach(joining.cancelled)
        (replacement,) = replicas._changes
    await _reach(replacement.done)
    assert replacement.exception()
