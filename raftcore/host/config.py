"""The settings of a host, and the policy with which an application controls membership."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from ssl import SSLContext
from typing import Any, Protocol

from raftcore.core.config import CoreConfig
from raftcore.host.cluster_time import HostClocks
from raftcore.replica import ReplicaLimits

FORMATION_WAIT_S = 1.0
"""Longer than a member waits before it dials again."""


class MemberPolicy(Protocol):
    """The application's rules for votes and leadership. A host queries them whenever it needs a decision."""

    def readers(self) -> Collection[str]:
        """Return the names of the permanent learners. The log is not retained for a reader that lags."""

    def draining(self) -> Collection[str]:
        """Return the names of the hosts that should receive leadership only if no other host can."""

    def has_enough_voters(self) -> bool:
        """Return True if a host that joins now should remain a learner."""


class DefaultPolicy:
    """The `MemberPolicy` under which every host votes and may become the leader."""

    def readers(self) -> Collection[str]:
        return ()

    def draining(self) -> Collection[str]:
        return ()

    def has_enough_voters(self) -> bool:
        return False


@dataclass(slots=True, frozen=True)
class HostConfig:
    """``address`` is the host:port at which other hosts reach this one; ``listen`` is what it binds.

    ``data_dir`` holds the log store. ``core`` is used for every shard, with its own shard id. Calls wait
    three election timeouts for their fate once leadership is lost, whatever ``limits`` says.

    :raises ValueError: naming every field that is out of range.
    """

    name: str
    address: str
    listen: str
    data_dir: Path
    core: CoreConfig = field(default_factory=CoreConfig)
    limits: ReplicaLimits = field(default_factory=ReplicaLimits)
    apply_slice_ms: float = 4.0
    """How long entries are applied before the loop may do something else."""
    apply_chunk_bytes: int = 64 << 10
    """How much is given to the state machine at once; the slice can overrun by one chunk."""
    state_sync_interval_s: float = 60.0
    """How often an applied state is made durable, so that a restart replays little."""
    state_sync_bytes: int = 256 << 20
    join: tuple[str, ...] = ()
    """Addresses of the hosts, the same on each of them, that form a cluster together or have one to join.
    This one is among them as it is written in ``address``, or joins and never forms one."""
    is_reader: bool = False
    """Whether this host listens for ever: it joins, forms no cluster, and is never given a vote."""
    secrets: Callable[[], Sequence[str]] = lambda: ("",)
    """The secrets with which hosts authenticate each other. An empty string disables authentication."""
    version: int = 0
    """The newest of the application's versions that this host's state machines know..."""
    version_needed: Callable[[], int] = lambda: 0
    """...and the one that a host has to know to become a member."""
    formation_wait_s: float = FORMATION_WAIT_S
    """How long a fresh host listens, before it forms a cluster, for members of one that count on its name."""
    stop_timeout_s: float = 2.0
    """How long a clean stop waits for leadership to move."""
    write_retry_ms: float = 20.0
    """How long to wait when the log store refuses a write to protect itself."""
    snapshot_dir: Path | None = None
    """Where snapshots are made and received, on the file system of the states. None: beside ``data_dir``."""
    watermark_file: Path | None = None
    """The file that records how much of the log is synced, best on the file system of the states. The default
    is next to ``data_dir``. See `raftcore.storage.watermark`."""
    trailing_entries: int = 10_000
    """How many entries the log keeps below what the state has made durable, for followers and feeds..."""
    trailing_bytes: int = 256 << 20
    """...but no more bytes than these."""
    held_bytes_max: int = 1 << 30
    """How much log is kept beyond that for a follower that is there but behind, or installs a snapshot."""
    reclaim_bytes: int = 512 << 20
    """How much is dropped from the log before its store is rewritten to give the space back."""
    snapshot_bytes_per_s: int = 128 << 20
    """How fast all snapshots together are sent."""
    snapshot_idle_s: float = 30.0
    """After how long a snapshot that nobody pulls is given up and removed."""
    scrub_interval_s: float = 24 * 3600.0
    """How often the checksums of each state are verified, in addition to once after startup. 0 is never."""
    rewrite_interval_s: float = 0.0
    """How often the log and the states are rewritten without deleted data. 0 is never."""
    clocks: HostClocks = field(default_factory=HostClocks)
    """What `raftcore.host.cluster_time` counts by; elections and timeouts go by the machine's own."""
    server_tls: SSLContext | None = None
    """For whoever connects, members too; None is plain text."""
    client_tls: Callable[[], SSLContext] | None = None
    """Makes the context of each connection to another member."""
    services: tuple[Any, ...] = ()
    """Generic gRPC handlers of the application's, served at ``listen`` too: its clients then find the leader
    at the address that the membership names. They come with the certificates that members come with."""

    @property
    def snapshots(self) -> Path:
        """``snapshot_dir``, or what stands for it."""
        return self.snapshot_dir or self.data_dir.with_name(self.data_dir.name + "-snapshots")

    @property
    def watermark_path(self) -> Path:
        """``watermark_file``, or its default."""
        return self.watermark_file or self.data_dir.with_name(self.data_dir.name + "-watermark")

    def on_disk(self, disk_bytes: int) -> HostConfig:
        """The same, but that on a disk of this size the log takes no more than a part of it."""
        return replace(
            self,
            trailing_bytes=min(self.trailing_bytes, disk_bytes // 16),
            state_sync_bytes=min(self.state_sync_bytes, disk_bytes // 16),
            held_bytes_max=min(self.held_bytes_max, disk_bytes // 8),
            reclaim_bytes=min(self.reclaim_bytes, disk_bytes // 8),
        )

    def __post_init__(self) -> None:
        positive = (
            *("apply_slice_ms", "apply_chunk_bytes", "state_sync_interval_s", "state_sync_bytes"),
            *("write_retry_ms", "reclaim_bytes", "snapshot_bytes_per_s", "snapshot_idle_s"),
        )
        problems = [
            f"{name} must be positive, is {getattr(self, name)}"
            for name in positive
            if getattr(self, name) <= 0
        ] + [
            f"{name} must not be negative, is {getattr(self, name)}"
            for name in (
                "trailing_entries",
                "trailing_bytes",
                "held_bytes_max",
                "stop_timeout_s",
                "formation_wait_s",
                "scrub_interval_s",
                "rewrite_interval_s",
            )
            if getattr(self, name) < 0
        ]
        if problems:
            raise ValueError("; ".join(problems))
