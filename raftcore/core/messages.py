"""The Raft messages that replicas exchange.

Each message is a dataclass whose first fields are ``shard``, ``src``, ``dst`` and ``term``. Messages are
never modified after creation.

``read_position`` is a counter for the linearizable reads in one leader's term. The leader sends its newest
position, and followers echo it. Once a quorum has echoed a position, all reads up to that position are
confirmed (etcd-io/raft #397).
"""

from dataclasses import dataclass

from raftcore.core.types import Entry, Index, NodeId, ShardId, SnapshotMeta, Term

_NO_INDEX, _NO_TERM = Index(0), Term(0)


@dataclass(slots=True)
class PreVote:
    """A request that asks whether the receiver would vote for the sender in an election. Thesis §9.6.

    ``term`` is the term of that election, which is the sender's current term plus one.
    """

    shard: ShardId
    src: NodeId
    dst: NodeId
    term: Term
    last_index: Index
    last_term: Term


@dataclass(slots=True)
class PreVoteReply:
    """The response to a `PreVote`.

    If the pre-vote is granted, ``term`` is the term that the candidate requested. Otherwise it is the voter's
    current term.
    """

    shard: ShardId
    src: NodeId
    dst: NodeId
    term: Term
    granted: bool


@dataclass(slots=True)
class Vote:
    """Raft's RequestVote message. ``transfer`` is true during a leadership transfer. Thesis §3.4, §3.10."""

    shard: ShardId
    src: NodeId
    dst: NodeId
    term: Term
    last_index: Index
    last_term: Term
    transfer: bool


@dataclass(slots=True)
class VoteReply:
    shard: ShardId
    src: NodeId
    dst: NodeId
    term: Term
    granted: bool


@dataclass(slots=True)
class Append:
    """Raft's AppendEntries message.

    ``entries`` follow the entry (``prev_index``, ``prev_term``). Thesis §3.5.
    """

    shard: ShardId
    src: NodeId
    dst: NodeId
    term: Term
    prev_index: Index
    prev_term: Term
    commit: Index
    read_position: int
    entries: list[Entry]


@dataclass(slots=True)
class AppendReply:
    """A follower's acknowledgement or rejection of an `Append`.

    In an acknowledgement, ``match`` is the last index at which the follower's log matches the leader's.

    In a rejection, ``hint_index`` and ``hint_term`` identify the newest entry at which the logs may match.
    ``rejected_index`` is the rejected ``prev_index``, which lets the leader detect stale rejections. A
    follower that has lost entries repeats that index in ``match``, which withdraws its earlier
    acknowledgements.
    """

    shard: ShardId
    src: NodeId
    dst: NodeId
    term: Term
    rejected: bool = False
    match: Index = _NO_INDEX
    rejected_index: Index = _NO_INDEX
    hint_index: Index = _NO_INDEX
    hint_term: Term = _NO_TERM
    read_position: int = 0


@dataclass(slots=True)
class Heartbeat:
    """The leader's periodic heartbeat. ``commit`` never exceeds the receiver's match index."""

    shard: ShardId
    src: NodeId
    dst: NodeId
    term: Term
    commit: Index
    read_position: int


@dataclass(slots=True)
class HeartbeatReply:
    shard: ShardId
    src: NodeId
    dst: NodeId
    term: Term
    read_position: int


@dataclass(slots=True)
class Snapshot:
    """The leader's offer of a snapshot, sent when the entries that a follower needs have been compacted.

    The follower downloads the snapshot separately. Thesis §5.
    """

    shard: ShardId
    src: NodeId
    dst: NodeId
    term: Term
    meta: SnapshotMeta


@dataclass(slots=True)
class TimeoutNow:
    """The leader's request that the receiver start an election now, to transfer leadership. Thesis §3.10."""

    shard: ShardId
    src: NodeId
    dst: NodeId
    term: Term


@dataclass(slots=True)
class ReadRequest:
    """A follower's request to the leader for a read index. Thesis §6.4."""

    shard: ShardId
    src: NodeId
    dst: NodeId
    term: Term
    id: int


@dataclass(slots=True)
class ReadReply:
    """The response to a `ReadRequest`.

    ``index`` is the read index, or 0 if the read could not be confirmed.
    """

    shard: ShardId
    src: NodeId
    dst: NodeId
    term: Term
    id: int
    index: Index


@dataclass(slots=True)
class NotMember:
    """A notice that the receiver is not in the membership committed at ``config_index``.

    The receiver must stop starting elections.
    """

    shard: ShardId
    src: NodeId
    dst: NodeId
    term: Term
    config_index: Index


Message = (
    PreVote
    | PreVoteReply
    | Vote
    | VoteReply
    | Append
    | AppendReply
    | Heartbeat
    | HeartbeatReply
    | Snapshot
    | TimeoutNow
    | ReadRequest
    | ReadReply
    | NotMember
)
