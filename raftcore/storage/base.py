"""The interface of log stores. One store holds the logs of all shards of a host."""

from __future__ import annotations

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
"""Of a replica that has promised nothing yet."""


@dataclass(slots=True, frozen=True)
class HostIdentity:
    """Who this host is, durable before it takes part in anything.

    Cluster and name are for ever; a replica is until the host is invited to be another.
    """

    cluster_id: str
    name: str
    replicas: tuple[tuple[ShardId, NodeId], ...]
    former_cluster_ids: tuple[str, ...] = ()
    """The clusters whose state this one goes on with: their members may still count on this host."""
    is_removed: bool = False
    """The cluster goes on without its replicas: they never run again."""
    begun: tuple[tuple[ShardId, Index], ...] = ()
    """Of each shard that it ever joined: behind which entry the log of its newest replica began."""
    replaced_cluster_ids: tuple[str, ...] = ()
    """Those of the former clusters that were given up, and not merely copied."""


@dataclass(slots=True, frozen=True)
class Seed:
    """A state that came from elsewhere: a host that belongs to no cluster forms one out of it."""

    index: Index
    """The entry that was applied last, and its term."""
    term: Term
    former_cluster_ids: tuple[str, ...]


class LogStore(Protocol):
    """Durable logs and hard states. ``write`` never waits for the disk; ``sync`` does, in another thread.

    After a crash the log is a prefix of the written batches and holds everything synced. A method that writes
    raises `Stalled` when it has written nothing and may be called again.
    """

    def identity(self) -> HostIdentity | None: ...

    def set_identity(self, identity: HostIdentity) -> None:
        """Durable on return."""
        ...

    def begin(
        self, identity: HostIdentity, shard: ShardId, node: NodeId, behind: SnapshotMeta | None
    ) -> None:
        """Who this host is from now on, and the empty log of its new replica, all or nothing.

        ``behind``: what the log begins behind, as if a snapshot had brought it. Durable after ``sync``.
        """
        ...

    def bootstrap(self, shard: ShardId, node: NodeId, membership: Membership | None) -> None:
        """Prepare an empty log; with ``membership`` its first entry (index 1, term 1) is that configuration.

        Durable on return. Refused when the log is not empty.
        """
        ...

    def recover(self, shard: ShardId, node: NodeId, applied: Index, tail_bytes_max: int) -> Recovered:
        """Read back what the core starts from. :raises Corrupt: when a kept entry fails its checksum."""
        ...

    def write(self, writes: Sequence[tuple[ShardId, NodeId, WriteSet]]) -> None:
        """Append one atomic batch, without waiting for the disk.

        :raises Stalled: nothing was written. :raises StorageError: stop the process.
        """
        ...

    def sync(self) -> None:
        """Make every earlier write durable.

        :raises DiskFull: `mend` it. :raises StorageError: stop the process, never retry.
        """
        ...

    def mend(self) -> None:
        """After `DiskFull`: go on, with every earlier write durable; does nothing where none was raised.

        :raises DiskFull: there is still no room. :raises StorageError: stop the process.
        """
        ...

    def entries(
        self, shard: ShardId, node: NodeId, lo: Index, hi: Index, bytes_max: int
    ) -> list[Entry] | None:
        """Entries from ``lo`` on, at least one, up to ``bytes_max``; None when compacted away."""
        ...

    def compact(self, shard: ShardId, node: NodeId, first_index: Index) -> None:
        """Drop entries below ``first_index``; its predecessor's term and membership stay known."""
        ...

    def begin_install(self, shard: ShardId, node: NodeId, meta: SnapshotMeta) -> None:
        """Note that the state is about to be replaced by a snapshot; durable after ``sync``."""
        ...

    def pending_install(self, shard: ShardId, node: NodeId) -> SnapshotMeta | None:
        """What was begun and neither ended nor cancelled."""
        ...

    def cancel_install(self, shard: ShardId, node: NodeId) -> None:
        """Forget what was begun; durable after ``sync``."""
        ...

    def install(self, shard: ShardId, node: NodeId, meta: SnapshotMeta) -> bool:
        """Begin the log behind ``meta``, and end what was begun; durable after ``sync``.

        Entries behind it stay when the log has its last entry. Returns whether it had. Thesis §5.
        """
        ...

    def close(self) -> None: ...


def encode_identity(identity: HostIdentity) -> bytes:
    return json.dumps(asdict(identity)).encode()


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
    """The entry that a cluster begins with, and the hard state in which it is committed."""
    entry = Entry(Term(1), Index(1), EntryKind.CONFIG, encode_membership(membership))
    return entry, HardState(Term(1), NO_NODE, Index(1))


def hard_state_behind(meta: SnapshotMeta, state: HardState) -> HardState:
    """The hard state once a snapshot is installed: nothing of ``state`` is taken back. Thesis §5."""
    vote = state.vote if state.term >= meta.term else NO_NODE
    return HardState(max(state.term, meta.term), vote, max(state.commit, meta.index))


def check_applied(
    node: NodeId, applied: Index, first_index: int, last_index: int, repair_target: LogEnd
) -> None:
    """Raise `DataLost` if the state is behind the log, or ahead of a log that is not being repaired."""
    if applied < first_index - 1 or (applied > last_index and repair_target == NO_LOG):
        raise DataLost(
            f"replica {node}: the state has applied {applied}, the log holds [{first_index}, {last_index}]"
        )
