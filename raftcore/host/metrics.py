"""The metrics of a host: utilization, replication lag and disk usage.

Utilization is the busy fraction of the elapsed time, as in the saturation metric of hashicorp/raft. It shows
which component is the bottleneck.
"""

import asyncio
import math
import time
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from raftcore.core.progress import ProgressState
from raftcore.core.state import RaftState
from raftcore.core.types import NO_NODE, Index, NodeId, Role
from raftcore.host.config import HostConfig
from raftcore.host.runner import ReplicaRunner
from raftcore.storage.directory import directory_bytes

_MAX_SNAPSHOT_SAMPLES = 1_000


@dataclass(slots=True)
class HostUtilization:
    """Statistics on how busy a host was, and on the events that occurred, during one measurement period.

    `Host.shares` returns these statistics. Each period starts at the previous call of that method.
    """

    started_s: float = field(default_factory=time.perf_counter)
    """The start of the period, as a value of `time.perf_counter`."""
    duration_s: float = math.inf
    """The length of the period in seconds, which `finish` sets."""
    raft_loop_s: float = 0.0
    """The time spent processing Raft messages and timers, in seconds."""
    applying_s: float = 0.0
    """The time spent applying log entries to state machines, in seconds."""
    stalls: int = 0
    """The number of times that the host's timer fired more than one heartbeat interval late."""
    contact_gaps: int = 0
    """The number of times that this follower had no contact with its leader for over two heartbeats."""
    contact_gap_us: int = 0
    """The longest time without contact with the leader, in microseconds."""
    syncs_s: tuple[float, ...] = ()
    """The duration of each fsync of the log, in seconds."""
    snapshots_s: deque[float] = field(default_factory=lambda: deque(maxlen=_MAX_SNAPSHOT_SAMPLES))
    """The time that it took to create each outgoing snapshot, in seconds."""
    rejected: Counter[str] = field(default_factory=Counter)
    """The number of rejected commands, by the class name of the error."""
    restores: int = 0
    """The number of times that a corrupt state machine was restored from another replica."""
    _missed_since: int = 0
    """The start time of the last recorded loss of contact with the leader.

    It prevents the same loss from being counted twice.
    """

    @property
    def raft_loop(self) -> float:
        """The fraction of the period (0 to 1) spent processing Raft messages and timers."""
        return self.raft_loop_s / self.duration_s

    @property
    def applying(self) -> float:
        """The fraction of the period spent applying log entries to state machines."""
        return self.applying_s / self.duration_s

    @property
    def flushing(self) -> float:
        """The fraction of the period spent syncing the log to disk."""
        return sum(self.syncs_s) / self.duration_s

    def record_contact_gap(self, raft: RaftState) -> None:
        """Update the metrics with the time since this follower last had contact with its leader.

        Call this before new messages are delivered, because they reset that time.
        """
        if raft.role is not Role.FOLLOWER or raft.leader == NO_NODE:
            return

        contact_gap_us = raft.now - raft.leader_contact
        self.contact_gap_us = max(self.contact_gap_us, contact_gap_us)

        is_long = contact_gap_us > 2 * raft.config.heartbeat_interval_us
        if is_long and self._missed_since != raft.leader_contact:
            self._missed_since = raft.leader_contact
            self.contact_gaps += 1

    def finish(self, syncs_s: tuple[float, ...]) -> HostUtilization:
        """Finish this period, and start the next one.

        Args:
            syncs_s: The duration of each log sync in this period, in seconds.

        Returns:
            The empty statistics of the next period.
        """
        self.duration_s = max(time.perf_counter() - self.started_s, 1e-9)
        self.syncs_s = syncs_s
        return HostUtilization(_missed_since=self._missed_since)


@dataclass(slots=True, frozen=True)
class FollowerLag:
    """The replication lag of one follower, as seen by the leader.

    ``entries`` is the number of entries that the follower lacks. ``last_contact_ms`` is the time since its
    last response, or since the leader started to track it.
    """

    node: NodeId
    name: str
    entries: int
    last_contact_ms: int
    needs_snapshot: bool


@dataclass(slots=True, frozen=True)
class SnapshotProgress:
    """The progress of one snapshot transfer.

    Attributes:
        node: The replica at the other end of the transfer.
        index: The last log entry that the snapshot includes.
        outgoing: Whether this host is the sender.
        done_bytes: The bytes transferred so far.
        total_bytes: The size of the snapshot, or 0 if it is not known yet.
    """

    node: NodeId
    index: Index
    outgoing: bool
    done_bytes: int
    total_bytes: int


@dataclass(slots=True, frozen=True)
class HostReport:
    """The replication progress and disk usage of one replica, as returned by `Host.report`.

    Attributes:
        first_index: The index of the first entry in the log.
        last_index: The index of the last entry in the log.
        unapplied: The number of committed entries that have not been applied yet.
        stalled: Whether the state machine's store is rejecting writes.
        followers: The lag of each follower. It is empty unless this replica is the leader.
        snapshots: The snapshot transfers in progress.
        log_bytes: The size on disk of the log store, which all shards share.
    """

    first_index: Index
    last_index: Index
    unapplied: int
    stalled: bool
    followers: tuple[FollowerLag, ...]
    snapshots: tuple[SnapshotProgress, ...]
    log_bytes: int
    snapshot_bytes: int
    """The size of the snapshot directory in bytes, including hard links to state machine files."""


async def build_report(
    runner: ReplicaRunner, snapshots: Sequence[SnapshotProgress], config: HostConfig
) -> HostReport:
    """Build a `HostReport` from the current state of a replica and the sizes of its directories."""
    log_bytes, snapshot_bytes = await asyncio.to_thread(
        lambda: (directory_bytes(config.data_dir), directory_bytes(config.snapshots))
    )
    raft = runner.replica.state
    return HostReport(
        first_index=raft.first_index,
        last_index=raft.last_index,
        # During a log repair the state can be ahead of the commit index.
        unapplied=max(0, raft.commit - runner.applied),
        stalled=runner.stalled,
        followers=_follower_lags(raft),
        snapshots=tuple(snapshots),
        log_bytes=log_bytes,
        snapshot_bytes=snapshot_bytes,
    )


def _follower_lags(raft: RaftState) -> tuple[FollowerLag, ...]:
    names = {member.id: member.name for member in raft.membership.members}
    return tuple(
        FollowerLag(
            node=node,
            name=names.get(node, ""),
            entries=raft.last_index - progress.match,
            last_contact_ms=(raft.now - progress.contact) // 1000,
            needs_snapshot=progress.state is ProgressState.SNAPSHOT,
        )
        for node, progress in raft.progress.items()
    )
