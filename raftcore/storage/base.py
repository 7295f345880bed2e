"""The interface of log stores. One store holds the logs of all shards of a host."""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Protocol

from raftcore.core.errors import DataLost
from raftcore.core.membership import encode_membership
from raftcore.core.ready import WriteSet
from raftcore.core.types import (
    NO_LOG,
    NO_NODE,
    Entry,
    EntryKind,
    HardState,
    Index,
    LogEnd,
    Membership,
    NodeId,
    Recovered,
    ShardId,
    SnapshotMeta,
    Term,
)

EMPTY = HardState(Term(0), NO_NODE, Index(0))
"""The initial hard state: term 0, no vote and nothing committed."""


@dataclass(slots=True, frozen=True)
class HostIdentity:
    """The identity of a host, which must be durable before the host participates in a cluster.

    The cluster id and name are permanent. A replica id is valid until the host is invited to rejoin that
    shard as a new replica.
    """

    cluster_id: str
    name: str
    replicas: tuple[tuple[ShardId, NodeId], ...]
    former_cluster_ids: tuple[str, ...] = ()
    """The IDs of the earlier clusters from whose data this cluster was restored or recovered.

    The members of those clusters may still consider this host a member.
    """
    is_removed: bool = False
    """Whether the host was removed from the cluster, in which case its replicas never run again."""
    log_starts: tuple[tuple[ShardId, Index], ...] = ()
    """For each shard that the host has ever joined, the index that preceded its log's first entry.

    If the host has had several replicas of a shard, the index is that of the newest replica.
    """
    replaced_cluster_ids: tuple[str, ...] = ()
    """The IDs of the earlier clusters that this cluster has replaced through disaster recovery.

    A cluster from which only a backup was restored is not included, because it may still be running.
    """


@dataclass(slots=True, frozen=True)
class Seed:
    """A description of state that was restored from a backup, and from which the host will form a cluster."""

    index: Index
    """The index of the last entry applied to the imported state. ``term`` is the term of that entry."""
    term: Term
    former_cluster_ids: tuple[str, ...]


class LogStore(Protocol):
    """The interface for durable storage of Raft logs and hard states.

    ``write`` never waits for the disk. ``sync`` does, and is called from another thread. After a crash, the
    log is a prefix of the written batches that includes every synced batch. If a write method raises
    `Stalled`, it has written nothing and may be retried.
    """

    def identity(self) -> HostIdentity | None: ...

    def set_identity(self, identity: HostIdentity) -> None:
        """Store the host's identity. It is durable on return."""
        ...

    def begin(
        self, identity: HostIdentity, shard: ShardId, node: NodeId, base_snapshot: SnapshotMeta | None
    ) -> None:
        """Atomically store the host's identity and create the empty log of its new replica.

        If ``base_snapshot`` is given, the log starts after that snapshot, as if it had been installed. The
        change is durable after the next ``sync``.
        """
        ...

    def bootstrap(self, shard: ShardId, node: NodeId, membership: Membership | None) -> None:
        """Initialize the log of a new replica. It is durable on return.

        If ``membership`` is given, it becomes the first entry (index 1, term 1). Otherwise the log is empty.

        Raises:
            StorageError: If the replica already has a log.
        """
        ...

    def recover(self, shard: ShardId, node: NodeId, applied: Index, max_tail_bytes: int) -> Recovered:
        """Read the stored state of a replica, from which the Raft core is initialized.

        Args:
            shard: The shard's id.
            node: The replica's id.
            applied: The state machine's durable applied index.
            max_tail_bytes: How many bytes of the newest entries to return.

        Raises:
            Corrupt: If a stored entry fails its checksum.
        """
        ...

    def write(self, writes: Sequence[tuple[ShardId, NodeId, WriteSet]]) -> None:
        """Write changes to the logs of one or more replicas as one atomic batch, without syncing.

        Raises:
            Stalled: If the store is temporarily rejecting writes. Nothing was written.
            StorageError: If the store has failed. The process must stop.
        """
        ...

    def sync(self) -> None:
        """Make every earlier write durable.

        Raises:
            DiskFull: If the disk is full. Call `resume_writes` to recover.
            StorageError: If the sync failed for another reason. The process must stop and must not retry.
        """
        ...

    def resume_writes(self) -> None:
        """Recover from a `DiskFull` error, and make every earlier write durable.

        This does nothing if no such error has occurred.

        Raises:
            DiskFull: If there is still not enough free space.
            StorageError: If the store has failed. The process must stop.
        """
        ...

    def entries(
        self, shard: ShardId, node: NodeId, lo: Index, hi: Index, max_bytes: int
    ) -> list[Entry] | None:
        """Return the entries in ``[lo, hi)``, or None if the entry at ``lo`` has been compacted.

        The result is cut off at ``max_bytes``, but always includes the first entry.
        """
        ...

    def compact(self, shard: ShardId, node: NodeId, first_index: Index) -> None:
        """Delete the entries before ``first_index``.

        The term of the last deleted entry, and the membership in effect at that entry, are retained.
        """
        ...

    def begin_install(self, shard: ShardId, node: NodeId, meta: SnapshotMeta) -> None:
        """Record that a snapshot installation has started. The record is durable after the next ``sync``."""
        ...

    def pending_install(self, shard: ShardId, node: NodeId) -> SnapshotMeta | None:
        """Return the snapshot whose installation was started but not completed or canceled, or None."""
        ...

    def cancel_install(self, shard: ShardId, node: NodeId) -> None:
        """Delete the record written by `begin_install`. The change is durable after the next ``sync``."""
        ...

    def install(self, shard: ShardId, node: NodeId, meta: SnapshotMeta) -> bool:
        """Complete a snapshot installation by making the log start after the snapshot ``meta``.

        The change is durable after the next ``sync``. Thesis §5.

        Returns:
            True if the log had the snapshot's last entry, in which case the later entries are retained.
        """
        ...

    def close(self) -> None: ...


def encode_identity(identity: HostIdentity) -> bytes:
    fields = {}
    for name, value in asdict(identity).items():
        # The stored key for `log_starts` is "begun", which peers of every release read.
        stored_name = "begun" if name == "log_starts" else name
        fields[stored_name] = value
    return json.dumps(fields).encode()


def decode_identity(encoded: bytes) -> HostIdentity:
    fields = json.loads(encoded)
    return HostIdentity(
        fields["cluster_id"],
        fields["name"],
        tuple((ShardId(shard), NodeId(node)) for shard, node in fields["replicas"]),
        tuple(fields.get("former_cluster_ids", ())),
        fields.get("is_removed", False),
        tuple((ShardId(shard), Index(index)) for shard, index in fields.get("begun", ())),
        tuple(fields.get("replaced_cluster_ids", ())),
    )


def first_entry(membership: Membership) -> tuple[Entry, HardState]:
    """Return the first log entry of a new cluster, and a hard state in which that entry is committed."""
    entry = Entry(Term(1), Index(1), EntryKind.CONFIG, encode_membership(membership))
    return entry, HardState(Term(1), NO_NODE, Index(1))


def hard_state_after(meta: SnapshotMeta, state: HardState) -> HardState:
    """Return the hard state after installing a snapshot. The term and commit index never decrease.

    The vote is cleared only if the term increases. Thesis §5.
    """
    vote = state.vote if state.term >= meta.term else NO_NODE
    return HardState(max(state.term, meta.term), vote, max(state.commit, meta.index))


def check_applied(
    node: NodeId, applied: Index, first_index: int, last_index: int, repair_target: LogEnd
) -> None:
    """Raise `DataLost` if a state machine's applied index does not fit the bounds of its log.

    The log must contain every entry that the state has not applied yet. The state may be ahead of the end of
    the log only while the log is being repaired.
    """
    is_before_log = applied < first_index - 1
    is_after_log = applied > last_index
    if is_before_log or (is_after_log and repair_target == NO_LOG):
        raise DataLost(
            f"replica {node}: the applied index {applied} is outside the log's range [{first_index}, "
            f"{last_index}]"
        )
