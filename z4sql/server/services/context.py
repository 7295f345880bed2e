"""The components that the RPC handlers of one peer share."""

from dataclasses import dataclass, field

from raftcore import Host
from raftcore.cluster.registry import Registry
from z4sql.fairness.bulk_turns import BulkTurns
from z4sql.runtime.metrics import Metrics
from z4sql.server.cluster.member_reports import MemberReports
from z4sql.server.cluster.peer_state import ClusterClock, PeerState
from z4sql.server.cluster.recency import Recency
from z4sql.server.rpc.forwarding import Forwarding, Leadership
from z4sql.tasks.commands.builder import CommandBuilder


@dataclass(slots=True, frozen=True, kw_only=True)
class ServiceContext:
    """The components of a peer that most RPC services need, such as the Raft host and the local state.

    Each service receives this object as its first constructor argument. Components that few services need are
    passed separately.
    """

    name: str
    """The ID of this peer."""
    host: Host
    """The Raft host, which runs this peer's replicas of all shards."""
    state: PeerState
    """The accessor for this peer's replica of the task shard."""
    recency: Recency
    """The component that knows how far that replica may be behind the cluster."""
    clock: ClusterClock
    builder: CommandBuilder
    """The encoder of log commands for the task shard. Only the leader may use it."""
    leadership: Leadership
    """The component that tracks the current leader and owns the gRPC channels to the other peers."""
    forwarding: Forwarding
    """The component that forwards calls to the leader, or commits commands if this peer is the leader."""
    registry: Registry
    """The cluster registry, which records the tags of each peer and the placement of each shard."""
    reports: MemberReports
    """The members' latest status reports, which determine whether there is enough disk space for a write."""
    metrics: Metrics
    bulk_turns: BulkTurns = field(default_factory=BulkTurns)
