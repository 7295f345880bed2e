"""Inspections of a cluster. Each ``find`` function describes a problem, or returns an empty string."""

import asyncio
from collections import Counter

from raftcore import FIRST_SHARD, ShardId
from tests.simulation.cluster import BUILT_IN_SHARDS, SimulatedCluster
from tests.simulation.machine import Machine
from tests.simulation.waiting import describe_wait

TRAILING_ENTRIES = 5
"""The number of applied entries that a short log retains."""
_MAX_CONNECTIONS_PER_ADDRESS = 3


def find_degradation(cluster: SimulatedCluster) -> str:
    """Check that all peers are ready, and that every shard has its intended members and leader."""
    if (leader := cluster.find_leader()) is None:
        return "the cluster has no leader"
    for machine in cluster.machines:
        if machine.readiness != "ready":
            return f"{machine.name} is {machine.readiness}"
        if any(replica.suspended for replica in machine.replicas.values()):
            return f"{machine.name} is installing a snapshot"
    for shard in cluster.list_shards():
        if problem := _find_misplacement(cluster, shard, leader):
            return f"shard {shard} {problem}"
    return "a peer is draining" if leader.peer._cluster.registry.draining() else ""


def _find_misplacement(cluster: SimulatedCluster, shard: ShardId, cluster_leader: Machine) -> str:
    if (leader := cluster.find_leader(shard)) is None:
        return "has no leader"
    views = {machine: status for machine in cluster.machines if (status := machine.status(shard))}
    membership = views[leader].membership
    running = {(machine.name, machine.address, view.node) for machine, view in views.items()}
    if difference := running ^ {(member.name, member.address, member.id) for member in membership.members}:
        return f"has members that differ from its replicas: {sorted(difference)}"
    if any(view.membership != membership or view.commit < view.membership_index for view in views.values()):
        return "has a replica that has not committed the membership"
    desired = cluster_leader.peer._cluster.registry.desired_state()
    if shard not in BUILT_IN_SHARDS:
        if shard not in desired.shards:
            return "is missing in the leader's registry"
        voters = min(desired.shards[shard].replica_count, len(cluster.machines))
    else:
        voters = desired.voters or len(cluster.machines)
        if len(views) != len(cluster.machines):
            return "is missing on a peer"
        if leader is not cluster_leader:
            return f"has the leader {leader.name} instead of {cluster_leader.name}"
    return "" if len(membership.voters) == voters else f"has {len(membership.voters)} of {voters} voters"


def find_lag(cluster: SimulatedCluster) -> str:
    """Check that the replicas of each shard have applied the same entries."""
    for shard in cluster.list_shards():
        replicas = [machine.replicas[shard] for machine in cluster.machines if shard in machine.replicas]
        if len({each.applied for each in replicas}) > 1 or any(each.suspended for each in replicas):
            return f"a replica of shard {shard} lags"
    return ""


def assert_equal_replicas(cluster: SimulatedCluster) -> None:
    """Compare the rows of all replicas, none of which may lag."""
    for shard in cluster.list_shards():
        # A key-value shard writes its applied index lazily, after the rows that are compared here.
        end = b"\xff" if shard == FIRST_SHARD else b"p"
        stores = [machine.replicas[shard].store for machine in cluster.machines if shard in machine.replicas]
        first, *others = (set(store.scan(b"", end) if store else ()) for store in stores)
        assert first or shard not in BUILT_IN_SHARDS, f"shard {shard} is empty"
        for other in others:
            assert first == other, f"the replicas of shard {shard} differ in {sorted(first ^ other)}"


def find_leak(cluster: SimulatedCluster) -> str:
    """Check that no peer has accumulated tasks, connections, open stores or log entries."""
    for machine in cluster.machines:
        process, replica = machine.process, machine.replicas[FIRST_SHARD]
        for wait, count in Counter(map(describe_wait, asyncio.all_tasks(process))).items():
            if count > 2 * len(cluster.machines):
                return f"{machine.name} has {count} tasks in {wait}"
        for address, count in Counter(each.remote.address for each in process.connections).items():
            if count > _MAX_CONNECTIONS_PER_ADDRESS:
                return f"{machine.name} has {count} connections to {address}"
        if len(process.disk.stores) > len(machine.replicas) + 1:
            return f"{machine.name} has the open stores {[store.path.name for store in process.disk.stores]}"
        retained = replica.applied - replica.replica.state.first_index
        if cluster.plan.has_short_log and not cluster.plan.is_dense and retained > TRAILING_ENTRIES:
            return f"{machine.name} does not compact its log"
    return ""
