"""Basic types of the Raft core: identifiers, log entries, durable state and membership.

Log indexes start at 1. Ranges are half-open, ``[lo, hi)``, and an index named ``last`` is inclusive.
"""

from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple, NewType

NodeId = NewType("NodeId", int)
"""The id of a replica, which is the index of the log entry that added the replica. An id is never reused."""

ShardId = NewType("ShardId", int)
Term = NewType("Term", int)
Index = NewType("Index", int)
Token = NewType("Token", int)
"""The id of one write to the log. The host passes it to ``RaftCore.persisted`` when the write is durable."""

Instant = NewType("Instant", int)
"""A timestamp in microseconds on one host's monotonic clock. It is never sent to another host."""

NO_NODE = NodeId(0)


class Role(IntEnum):
    """The Raft role of a replica. Whether it is a voter or a learner is recorded in `Membership` instead."""

    FOLLOWER = 0
    PRE_CANDIDATE = 1
    CANDIDATE = 2
    LEADER = 3


class EntryKind(IntEnum):
    """The type of a log entry: empty (NOOP), client commands (COMMANDS) or a new membership (CONFIG)."""

    NOOP = 0
    COMMANDS = 1
    CONFIG = 2


@dataclass(slots=True)
class Entry:
    """One entry of the Raft log. Only the ``encoded`` cache is modified after creation.

    Args:
        term: The term of the leader that created the entry.
        index: The position of the entry in the log, starting at 1.
        kind: The type of the entry, which determines the format of ``data``.
        data: The payload: an encoded group of commands, an encoded `Membership`, or empty for a NOOP.
        encoded: The cached result of `encode_entry`, so that the entry is encoded only once.
    """

    term: Term
    index: Index
    kind: EntryKind
    data: bytes
    encoded: bytes | None = field(default=None, compare=False, repr=False)


@dataclass(slots=True, frozen=True)
class EntryId:
    """The term and index that together identify a log entry."""

    term: Term
    index: Index


class LogEnd(NamedTuple):
    """The term and index of a log's last entry.

    A greater value means a more up-to-date log. Thesis §3.6.1.
    """

    last_term: Term
    last_index: Index


NO_LOG = LogEnd(Term(0), Index(0))


@dataclass(slots=True, frozen=True)
class Range:
    """A half-open range of log indexes, ``[lo, hi)``."""

    lo: Index
    hi: Index


class HardState(NamedTuple):
    """The persistent Raft state of a replica: its term, its vote in that term and its commit index.

    The term and vote must be durable before the replica sends a message that depends on them. Thesis §3.8.
    """

    term: Term
    vote: NodeId
    commit: Index


@dataclass(slots=True, frozen=True)
class Member:
    """The identity and address of one replica in a `Membership`.

    Args:
        id: The replica's id.
        name: The name that the user gave to the replica's host.
        address: The ``host:port`` at which other peers reach it.
    """

    id: NodeId
    name: str
    address: str


@dataclass(slots=True, frozen=True)
class Membership:
    """The voters and learners of a shard.

    If ``outgoing`` is not empty, this is a joint configuration, and decisions need a majority of both
    ``voters`` and ``outgoing``. Thesis §4.3.

    Args:
        voters: The ids of the voting replicas.
        outgoing: The ids of the previous voters, during a joint configuration.
        learners: The ids of the replicas that receive the log but do not vote.
        learners_next: The ids of the outgoing voters that become learners when the joint configuration ends.
        members: The name and address of every replica in these sets, ordered by id.
    """

    voters: frozenset[NodeId]
    outgoing: frozenset[NodeId] = frozenset()
    learners: frozenset[NodeId] = frozenset()
    learners_next: frozenset[NodeId] = frozenset()
    members: tuple[Member, ...] = ()


@dataclass(slots=True, frozen=True)
class AddLearner:
    """A membership change that adds a learner. Its id is the index of the log entry that adds it."""

    name: str
    address: str


@dataclass(slots=True, frozen=True)
class Promote:
    """A membership change that turns a learner that has caught up into a voter. Thesis §4.2.1."""

    id: NodeId


@dataclass(slots=True, frozen=True)
class Demote:
    """A membership change that turns a voter into a learner.

    The replica keeps its log and can be promoted again.
    """

    id: NodeId


@dataclass(slots=True, frozen=True)
class Remove:
    """A membership change that removes a voter or a learner."""

    id: NodeId


@dataclass(slots=True, frozen=True)
class Relocate:
    """A membership change that updates the address of a replica. The voters and learners are unchanged."""

    id: NodeId
    address: str


ConfigChange = AddLearner | Promote | Demote | Remove | Relocate


@dataclass(slots=True, frozen=True)
class SnapshotMeta:
    """The metadata of a snapshot: the last log entry that it includes, and the membership at that entry.

    ``membership_index`` is the index of the entry that introduced ``membership``.
    """

    index: Index
    term: Term
    membership: Membership
    membership_index: Index
    id: str = ""


@dataclass(slots=True)
class Recovered:
    """The state of a replica that is read from storage at startup and used to initialize the Raft core.

    Attributes:
        node: The replica's id.
        hard_state: The stored term, vote and commit index.
        first_index: The index of the first entry in the log.
        last_index: The index of the last entry in the log.
        previous_term: The term of the entry at ``first_index - 1``.
        term_runs: The (first index, term) of each run of entries with the same term, in ascending order.
        tail: The newest entries, ending at ``last_index``. It may be shorter than the log.
        configs: The retained memberships as (index, membership), oldest first.
        applied: The state machine's durable applied index. During a repair it can exceed ``last_index``.
        repair_target: The end of the log before it lost synced entries, or `NO_LOG` if it lost none.
    """

    node: NodeId
    hard_state: HardState
    first_index: Index
    last_index: Index
    previous_term: Term
    term_runs: list[tuple[Index, Term]]
    tail: list[Entry]
    configs: list[tuple[Index, Membership]]
    applied: Index
    repair_target: LogEnd = NO_LOG
