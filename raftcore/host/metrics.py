"""Metrics of a host: how busy loop, applier and log are, how far followers are behind, what the disk holds.

Busy times are shares of the wall time, as in hashicorp/raft's saturation metric: what runs out first shows.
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

_SNAPSHOTS_KEPT = 1_000


@dataclass(slots=True, frozen=True)
class Shares:
    """How busy the host was since the last reading: parts of the wall time, 0..1 each, and what came late."""

    turns: float
    applying: float
    flushing: float
    stalls: int
    """How often the loop came late by more than a heartbeat."""
    silences: int
    """How often a follower heard nothing of its leader for longer than two heartbeats."""
    silence_us: int
    """For how long at most."""
    syncs_s: tuple[float, ...]
    """How long each fsync of the log took."""
    snapshots_s: tuple[float, ...]
    """How long each snapshot took to be made for a peer."""
    refused: Mapping[str, int]
    """How many commands were not accepted, by the name of the error."""
    restores: int = 0
    """How many damaged states were restored."""


@dataclass(slots=True, frozen=True)
class FollowerLag:
    """What the leader knows of one peer. ``silent_ms`` is since it was last heard, or became known."""

    node: NodeId
    name: str
    entries: int
    silent_ms: int
    needs_snapshot: bool


@dataclass(slots=True, frozen=True)
class SnapshotProgress:
    """A snapshot of everything up to ``index`` on its way to (``outgoing``) or from replica ``node``.

    ``total_bytes`` is 0 while it is not known.
    """

    node: NodeId
    index: Index
    outgoing: bool
    done_bytes: int
    total_bytes: int


@dataclass(slots=True, frozen=True)
class HostReport:
    """How one replica stands. ``followers`` is empty but on the leader.

    ``unapplied`` entries are committed and wait for the state machine, which is ``stalled`` while its store
    takes no more.
    """

    first_index: Index
    last_index: Index
    unapplied: int
    stalled: bool
    followers: tuple[FollowerLag, ...]
    snapshots: tuple[SnapshotProgress, ...]
    log_bytes: int
    snapshot_bytes: int
    """On the disk; files that a state and its snapshot share count in both."""


async def report_on(
    runner: ReplicaRunner, snapshots: Sequence[SnapshotProgress], config: HostConfig
) -> HostReport:
    """What can be seen of a replica and its disk now."""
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
            silent_ms=(raft.now - progress.contact) // 1000,
            needs_snapshot=progress.state is ProgressState.SNAPSHOT,
        )
        for node, progress in raft.progress.items()
    )


class Saturation:
    """Adds up busy time and watches how regularly leaders are heard; `shares` reads and resets it."""

    __slots__ = (
        "_missed_since",
        "_since_s",
        "applying_s",
        "refused",
        "restores",
        "silence_us",
        "silences",
        "snapshots_s",
        "stalls",
        "turns_s",
    )

    def __init__(self) -> None:
        self.turns_s = 0.0
        self.applying_s = 0.0
        self.stalls = 0
        self.silences = 0
        self.restores = 0
        self.refused: Counter[str] = Counter()
        self.snapshots_s: deque[float] = deque(maxlen=_SNAPSHOTS_KEPT)
        self.silence_us = 0
        self._missed_since = Instant(0)
        """The contact after which a silence was counted."""
        self._since_s = time.perf_counter()

    def note_silence(self, raft: RaftState) -> None:
        """Note how long the leader was silent; before the core is given what has arrived meanwhile."""
        if raft.role is not Role.FOLLOWER or raft.leader == NO_NODE:
            return
        silence_us = raft.now - raft.leader_contact
        self.silence_us = max(self.silence_us, silence_us)
        if silence_us > 2 * raft.config.heartbeat_interval_us and (self._missed_since != raft.leader_contact):
            self._missed_since = raft.leader_contact
            self.silences += 1

    def shares(self, syncs_s: tuple[float, ...]) -> Shares:
        """Of the time since the last call; ``syncs_s``: how long each sync of the log took in it."""
        now_s = time.perf_counter()
        wall_s = max(now_s - self._since_s, 1e-9)
        shares = Shares(
            turns=self.turns_s / wall_s,
            applying=self.applying_s / wall_s,
            flushing=sum(syncs_s) / wall_s,
            stalls=self.stalls,
            silences=self.silences,
            silence_us=self.silence_us,
            syncs_s=syncs_s,
            snapshots_s=tuple(self.snapshots_s),
            refused=self.refused,
            restores=self.restores,
        )
        self.refused = Counter()
        self.snapshots_s.clear()
        self.turns_s = self.applying_s = 0.0
        self.stalls = self.silences = self.silence_us = self.restores = 0
        self._since_s = now_s
        return shares
