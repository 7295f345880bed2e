"""The output of the Raft core: the actions that ``RaftCore.ready`` asks the host to perform."""

from dataclasses import dataclass, field

from raftcore.core.messages import Message
from raftcore.core.types import (
    Entry,
    HardState,
    Index,
    Membership,
    NodeId,
    Range,
    Role,
    SnapshotMeta,
    Term,
    Token,
)


@dataclass(slots=True)
class WriteSet:
    """One atomic write to the log store.

    Atomicity ensures that entries are never stored before the hard state of their term.

    Attributes:
        token: The id to pass to ``RaftCore.persisted`` when the write is durable.
        hard_state: The new hard state, or None if it is unchanged.
        truncate_from: The first index to delete before appending, or 0 to delete nothing.
        entries: The entries to append.
        configs: The memberships in ``entries`` as (index, membership), to be stored with them.
        must_sync: Whether the write requires an fsync.
    """

    token: Token
    hard_state: HardState | None
    truncate_from: Index
    entries: list[Entry]
    configs: list[tuple[Index, Membership]]
    must_sync: bool


@dataclass(slots=True, frozen=True)
class LoadEntries:
    """A request to load the entries ``[lo, hi)`` from the log store, because they are no longer in memory.

    The host passes the result to ``RaftCore.entries_loaded``.
    """

    id: int
    peer: NodeId
    lo: Index
    hi: Index
    max_bytes: int


@dataclass(slots=True, frozen=True)
class CreateSnapshot:
    """A request that the host provide a snapshot for ``peer``, and then call ``RaftCore.snapshot_ready``."""

    peer: NodeId


@dataclass(slots=True, frozen=True)
class InstallSnapshot:
    """A request to download a snapshot from ``source``, install it and call ``snapshot_installed``."""

    source: NodeId
    meta: SnapshotMeta


@dataclass(slots=True, frozen=True)
class ReadConfirmed:
    """A confirmation that the read ``id`` may be served once the entry at ``index`` is applied."""

    id: int
    index: Index


@dataclass(slots=True, frozen=True)
class RoleChange:
    """The replica's role, term and known leader, reported when any of them changes."""

    role: Role
    term: Term
    leader: NodeId


@dataclass(slots=True)
class Ready:
    """The output that the Raft core has produced since the last call of ``RaftCore.ready``.

    The host must process it in this order:

    1. Send ``messages`` immediately. A leader replicates in parallel with its own disk write
       (thesis §10.2.1).
    2. Pass ``write`` to the log store. When it is durable, send ``messages_after_persist`` and call
       ``persisted(write.token)``. If there is no write, the messages wait for the most recent earlier write.
    3. Apply the entries in ``committed``. They are both committed and durable on this replica.
    """

    messages: list[Message] = field(default_factory=list)
    write: WriteSet | None = None
    messages_after_persist: list[Message] = field(default_factory=list)
    committed: Range | None = None
    reads: list[ReadConfirmed] = field(default_factory=list)
    failed_reads: list[int] = field(default_factory=list)
    loads: list[LoadEntries] = field(default_factory=list)
    snapshot: CreateSnapshot | InstallSnapshot | None = None
    role: RoleChange | None = None
    membership: Membership | None = None
    """The new effective membership, or None if it has not changed."""
