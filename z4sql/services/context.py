"""The components that the RPC handlers of one peer share."""

from __future__ import annotations

from dataclasses import dataclass

from raftcore import Host
from raftcore.cluster.registry import Registry
from z4sql.cluster.member_reports import MemberReports
from z4sql.cluster.peer_state import ClusterClock, PeerState
from z4sql.rpc.forwarding import Forwarding, Leadership
from z4sql.runtime.metrics import Metrics
from z4sql.tasks.commands import CommandBuilder


@dataclass(slots=True, frozen=True, kw_only=True)
class ServiceContext:
    """The first constructor argument of a service. Rarely used components are passed separately."""

    name: str
    """The ID of this peer."""
    host: Host
    """Runs this peer's Raft replicas."""
    state: PeerState
    """Reads the local replica of the task shard."""
    clock: ClusterClock
    builder: CommandBuilder
    """Encodes commands for the task shard. Only the leader may build commands."""
    leadership: Leadership
    """Tracks the leader and owns the channels to the other peers."""
    forwarding: Forwarding
    """Forwards a call to the leader, or commits a command if this peer is the leader."""
    registry: Registry
    """Holds the tags of the peers and the placement of the shards."""
    reports: MemberReports
    """Holds the members' latest reports and decides whether there is disk space for a write."""
    metrics: Metrics
