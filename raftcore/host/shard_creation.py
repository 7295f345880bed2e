"""Creates a child shard from a parent shard. Each host of the parent creates its own replica of the child.

One entry in the parent's log creates the shard, and the parent's state records it as a `CreatedShard`. Hosts
read the state instead of the log, so that a host that skipped the entry by installing a snapshot also finds
the new shard. A new replica has the ID of its parent replica, an empty state, and an empty log that starts
after that entry. All replicas therefore start identically, however late, and no data is transferred.

If the state is used to form another cluster, it lists only the founder's replica ID and no address, because
the founder's address is not known yet. Hosts that join later learn the address from the founder's messages,
as in any shard.

A host creates its replica of a new shard at most once, so that the replica's votes and acknowledgments are
never lost. A host that has lost its disk rejoins with a new ID, which no earlier entry contains.
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass, replace

from raftcore.core.errors import BadFrame
from raftcore.core.membership import all_members, decode_membership, encode_membership
from raftcore.core.types import Index, Membership, NodeId, ShardId, SnapshotMeta, Term
from raftcore.host.machine import StateMachine
from raftcore.storage.base import HostIdentity

_HEAD = struct.Struct("<QQQ")
_SNAPSHOT_ID = "birth"
"""The ID of the empty snapshot that precedes a new shard's log.

The ID is stored on disk, so it must not change.
"""


@dataclass(slots=True, frozen=True)
class CreatedShard:
    """The record of a shard that was created by an entry in the log of a parent shard.

    Attributes:
        shard: The ID of the new shard.
        index: The index of the parent's entry that created it. The new shard's log starts after this index.
        term: The term of that entry.
        membership: The parent's membership at that entry, which is the new shard's initial membership.
    """

    shard: ShardId
    index: Index
    term: Term
    membership: Membership

    @property
    def base_snapshot(self) -> SnapshotMeta:
        """The metadata of an empty snapshot that serves as the starting point of each new replica's log."""
        return SnapshotMeta(self.index, self.term, self.membership, self.index, _SNAPSHOT_ID)

    def is_founder(self, node: NodeId, parent: NodeId | None) -> bool:
        """Return True if a host creates its replica of this shard automatically, without an invitation.

        Args:
            node: The host's ID in this shard. It changes if the host is removed and added again.
            parent: The host's ID in the parent shard, or None if it is not a member there.
        """
        return node == parent and node in all_members(self.membership)

    def encode(self) -> bytes:
        """Serialize this record for storage in the parent's state."""
        return _HEAD.pack(self.shard, self.index, self.term) + encode_membership(self.membership)

    @classmethod
    def decode(cls, data: bytes) -> CreatedShard:
        """Deserialize a record.

        Args:
            data: The output of `encode`.

        Returns:
            The decoded record.

        Raises:
            BadFrame: If ``data`` is truncated or malformed.
        """
        if len(data) < _HEAD.size:
            raise BadFrame(f"truncated shard record: expected at least {_HEAD.size} bytes, got {len(data)}")
        shard, index, term = _HEAD.unpack_from(data)
        return cls(ShardId(shard), Index(index), Term(term), decode_membership(data[_HEAD.size :]))


def get_created_shards(machine: StateMachine) -> Sequence[CreatedShard]:
    """Return the machine's ``created_shards`` attribute, or an empty sequence if it has none."""
    created_shards: Sequence[CreatedShard] = getattr(machine, "created_shards", ())
    return created_shards


def is_due(created: CreatedShard, parent: NodeId, identity: HostIdentity, *, alone: bool = False) -> bool:
    """Return True if this host still needs to create its first replica of the shard ``created``.

    Args:
        created: The new shard, as recorded in the parent's state.
        parent: The ID of this host's replica of the parent shard.
        identity: The identity of this host.
        alone: Whether this host is the parent's only member, for example after a restore from a backup or the
            permanent loss of the other hosts. It then creates the replica even if the shard's initial
            membership does not list it.
    """
    # A shard stays in `log_starts` after its replica is deleted, so that the replica is not created again.
    known = {shard for shard, _ in (*identity.replicas, *identity.log_starts)}
    if created.shard in known:
        return False
    return alone or parent in all_members(created.membership)


def with_replica(identity: HostIdentity, shard: ShardId, node: NodeId, start_index: Index) -> HostIdentity:
    """Return a copy of ``identity`` that lists ``node`` as the host's only replica of ``shard``.

    The first entry in the new replica's log is ``start_index + 1``.
    """
    replicas = [(other, other_node) for other, other_node in identity.replicas if other != shard]
    replicas.append((shard, node))

    log_starts = [(other, other_start) for other, other_start in identity.log_starts if other != shard]
    log_starts.append((shard, start_index))
    return replace(identity, replicas=tuple(replicas), log_starts=tuple(log_starts))
