"""The metrics of a host: utilization, replication lag and disk usage.

Utilization is the busy fraction of the elapsed time, as in the saturation metric of hashicorp/raft. It shows
which component is the bottleneck.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from raftcore.core.progress import ProgressState
from raftcore.core.state import RaftState
from raftcore.core.types import NO_NODE, Index, Instant, NodeId, Role
from raftcore.host.config import HostConfig
from raftcore.host.runner import ReplicaRunner
from raftcore.storage.directory import directory_bytes

_MAX_SNAPSHOT_SAMPLES = 1_000


@dataclass(slots=True, frozen=True)
class HostUtilization:
    """Statistics on how busy a host was, and on the events that occurred, during one measurement period.

    `Host.shares` returns these statistics. Each period starts at the previous call of that method.

    Attributes:
        raft_loop: The fraction of the period (0 to 1) spent processing Raft messages and timers.
        applying: The fraction of the period spent applying log entries to state machines.
        flushing: The fraction of the period spent syncing the log to disk.
    """

    raft_loop: float
    applying: float
    flushing: float
    stalls: int
    """The number of times that the host's timer fired more than one heartbeat interval late."""
    contact_gaps: int
    """The number of times that this follower had no contact with its leader for over two heartbeats."""
    contact_gap_us: int
    """The longest time without contact with the leader, in microseconds."""
    syncs_s: tuple[float, ...]
    """The duration of each fsync of the log, in seconds."""
    snapshots_s: tuple[float, ...]
    """The time that it took to create each outgoing snapshot, in seconds."""
    rejected: Mapping[str, int]
    """The number of rejected commands, by the class name of the error."""
    restores: int = 0
    """The number of times that a corrupt state machine was restored from another replica."""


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


class Saturation:
    """An accumulator of a host's busy time and event counts. `shares` reads and resets it."""

    __slots__ = (
        "_missed_since",
        "_since_s",
        "applying_s",
        "contact_gap_us",
        "contact_gaps",
        "raft_loop_s",
        "rejected",
        "restores",
        "snapshots_s",
        "stalls",
    )

    def __init__(self) -> None:
        self.raft_loop_s = 0.0
        self.applying_s = 0.0
        self.stalls = 0
        self.contact_gaps = 0
        self.restores = 0
        self.rejected: Counter[str] = Counter()
        self.snapshots_s: deque[float] = deque(maxlen=_MAX_SNAPSHOT_SAMPLES)
        self.contact_gap_us = 0
        self._missed_since = Instant(0)
        """The start time of the last recorded loss of contact with the leader.

        It prevents the same loss from being counted twice.
        """
        self._since_s = time.perf_counter()

    def record_contact_gap(self, raft: RaftState) -> None:
        """Update the metrics with the time since this follower last had contact with its leader.

        Call this before new messages are delivered, because they reset that time.
        """
        if raft.role is not Role.FOLLOWER or raft.leader == NO_NODE:
            return
        contact_gap_us = raft.now - raft.leader_contact
        self.contact_gap_us = max(self.contact_gap_us, contact_gap_us)
        if contact_gap_us > 2 * raft.config.heartbeat_interval_us and (
            self._missed_since != raft.leader_contact
        ):
            self._missed_since = raft.leader_contact
            self.contact_gaps += 1

    def shares(self, syncs_s: tuple[float, ...]) -> HostUtilization:
        """Return the metrics since the previous call, and reset them.

        Args:
            syncs_s: The duration of each log sync in that period, in seconds.
        """
        now_s = time.perf_counter()
        wall_s = max(now_s - self._since_s, 1e-9)
        shares = HostUtilization(
            raft_loop=self.raft_loop_s / wall_s,
            applying=self.applying_s / wall_s,
            flushing=sum(syncs_s) / wall_s,
            stalls=self.stalls,
            contact_gaps=self.contact_gaps,
            contact_gap_us=self.contact_gap_us,
            syncs_s=syncs_s,
            snapshots_s=tuple(self.snapshots_s),
            rejected=self.rejected,
            restores=self.restores,
        )
        self.rejected = Counter()
        self.snapshots_s.clear()
        self.raft_loop_s = self.applying_s = 0.0
        self.stalls = self.contact_gaps = self.contact_gap_us = self.restores = 0
        self._since_s = now_s
        return shares
