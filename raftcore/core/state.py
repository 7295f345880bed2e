"""The state that all Raft roles of a replica share: term, vote, log, membership, time and outgoing messages.

The `election`, `follower` and `leader` modules read and modify it, but only `raft.RaftCore` changes the role
and term. Hosts and invariant checkers treat it as read-only.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from raftcore.core.config import CoreConfig
from raftcore.core.errors import require
from raftcore.core.log import RaftLog, WriteQueue
from raftcore.core.membership import ConfigHistory, committed_index
from raftcore.core.messages import Message, ReadReply, ReadRequest
from raftcore.core.progress import Progress
from raftcore.core.reads import ForwardedReads
from raftcore.core.ready import CreateSnapshot, InstallSnapshot, Ready
from raftcore.core.types import (
    NO_LOG,
    NO_NODE,
    Entry,
    EntryId,
    EntryKind,
    Index,
    Instant,
    Membership,
    NodeId,
    Recovered,
    Role,
    ShardId,
    SnapshotMeta,
    Term,
)

if TYPE_CHECKING:
    from random import Random


class RaftState:
    """The Raft state of one replica. As in thesis figure 3.1, the persistent fields are listed first."""

    def __init__(self, config: CoreConfig, recovered: Recovered, rng: Random) -> None:
        """Initialize the state from the data that was recovered from storage.

        Raises:
            DataLost: If the recovered log, hard state and applied index are inconsistent. See `RaftLog`.
        """
        hard_state = recovered.hard_state
        self.config = config
        self.node = recovered.node
        self.shard = ShardId(config.shard)
        self.term = hard_state.term
        self.vote = hard_state.vote
        self.log = RaftLog(recovered, config.max_tail_bytes)
        self.configs = ConfigHistory(recovered.configs)
        self.writes = WriteQueue(hard_state, self.log)
        require(
            self.term >= self.log.last_term,
            "the current term must not be less than the last log term",
            term=self.term,
        )
        self.repair_target = recovered.repair_target
        """The term and index that the log must reach before this replica may vote again after losing entries.

        The value is `NO_LOG` if no entries are missing.
        """
        self.recovered_applied = recovered.applied
        """The state machine's applied index at startup.

        It can exceed the last log index if the log has lost entries.
        """

        self.role = Role.FOLLOWER
        self.leader = NO_NODE
        self.progress: dict[NodeId, Progress] = {}
        """The replication progress of each peer. Empty unless this replica is the leader."""
        self.is_removed = False
        """Whether another replica has reported that this one was removed from the membership."""
        self.is_stalled = False
        """Whether this replica's host makes no progress. Only `StallMonitor` changes it."""

        self.now = Instant(0)
        self.started_at = Instant(0)
        self.election_deadline = Instant(0)
        self.leader_contact = Instant(0)
        """The time of the last message from the leader, or 0 if there has been none since startup."""

        # Request ids start at a random value, so that a delayed reply from before a restart matches no
        # request.
        self.forwarded_reads = ForwardedReads(rng.getrandbits(31) << 31, config.max_pending_reads)
        self.installing: SnapshotMeta | None = None
        """The snapshot that is waiting to replace the log and the state machine's data, or None."""
        self.installing_from = NO_NODE
        self.snapshot_requests: deque[CreateSnapshot | InstallSnapshot] = deque()
        self.out = Ready()
        self._rng = rng
        self._election_wait_us = 0

    @property
    def is_repairing(self) -> bool:
        """Whether the log may lack entries that this replica has acknowledged."""
        return self.repair_target != NO_LOG

    @property
    def commit(self) -> Index:
        return self.log.commit

    @property
    def applied(self) -> Index:
        return self.log.applied

    @property
    def first_index(self) -> Index:
        return self.log.first

    @property
    def last_index(self) -> Index:
        return self.log.last

    @property
    def durable(self) -> Index:
        """The last log index that is known to be durable on this replica."""
        return self.log.durable

    @property
    def membership(self) -> Membership:
        """The effective membership, which is the newest in the log even if uncommitted. Thesis §4.1."""
        return self.configs.current

    @property
    def membership_index(self) -> Index:
        return self.configs.index

    @property
    def contact(self) -> Instant:
        """The time of the last contact with the leader, or with a quorum if this replica is the leader.

        It is 0 if there has been no contact since startup.
        """
        if self.role is Role.LEADER:
            return Instant(self.quorum_contact())
        return self.leader_contact

    def quorum_contact(self) -> int:
        """Return the latest time T such that a quorum has responded to this leader at or after T.

        Thesis §6.2.
        """
        contacts: dict[NodeId, int] = {peer: progress.contact for peer, progress in self.progress.items()}
        contacts[self.node] = self.now
        return committed_index(self.membership, contacts)

    # Time

    def randomize_election_timeout(self) -> None:
        """Restart the election timer with a new random timeout, to avoid repeated split votes.

        Thesis §9.3.
        """
        min_us = self.config.election_timeout_us
        self._election_wait_us = min_us + self._rng.randrange(min_us)
        self.restart_election_timer()

    def restart_election_timer(self) -> None:
        self.election_deadline = Instant(self.now + self._election_wait_us)

    def record_leader_contact(self) -> None:
        """Record contact with the leader, and restart the election timer. Thesis §3.4."""
        self.leader_contact = self.now
        self.restart_election_timer()

    # Messages

    def route_to(self, peer: NodeId) -> tuple[ShardId, NodeId, NodeId, Term]:
        """Return the header fields (shard, src, dst, term) for a message to ``peer``."""
        return self.shard, self.node, peer, self.term

    def reply(self, message: Message) -> None:
        """Queue a message to be sent as soon as the current term and vote are durable. Thesis §3.8.

        A stalled replica drops a message that would have to wait, so that its queue does not grow forever.
        """
        if self.writes.durable_vote == (self.term, self.vote):
            self.out.messages.append(message)
        elif not self.is_stalled:
            self.out.messages_after_persist.append(message)

    def reject_read(self, message: ReadRequest) -> None:
        """Reject a read request, because this replica cannot confirm the commit index. Thesis §6.4."""
        self.reply(ReadReply(*self.route_to(message.src), message.id, Index(0)))

    # The log

    def append_own(self, kind: EntryKind, data: bytes) -> EntryId:
        """Append a new entry in this leader's current term, and return its id. Thesis §3.5."""
        log = self.log
        index = Index(log.last + 1)
        log.append((Entry(self.term, index, kind, data),))
        return EntryId(self.term, index)

    def truncate(self, truncate_from: Index) -> None:
        """Delete the entries from ``truncate_from`` on, and roll back the memberships that they contain.

        This is called when the entries conflict with the leader's log. Thesis §3.5.
        """
        self.log.truncate(truncate_from)
        self.writes.truncated(truncate_from)
        if self.configs.truncate(truncate_from):
            self.out.membership = self.configs.current

    def adopt_membership(self, index: Index, membership: Membership) -> None:
        """Start using the membership of the entry that was just appended at ``index``. Thesis §4.1."""
        self.configs.append(index, membership)
        self.out.membership = membership

    def advance_commit(self, index: Index) -> None:
        """Advance the commit index to ``index``. Thesis §3.5.

        A pending snapshot installation is canceled if all of the snapshot's entries are now committed
        locally.
        """
        self.log.advance_commit(index)
        if self.installing is not None and index >= self.installing.index:
            self.installing = None

    def finish_repair_if_complete(self) -> None:
        """Let this replica vote again if it has recovered the log entries that it had lost.

        That is the case once the log is at least as up to date as `repair_target`. If the log ends in the
        same term as the target, it contains every lost entry again. If it ends in a later term, it came from
        a leader that had every committed entry. Thesis §3.6.3.
        """
        if self.log.end >= self.repair_target:
            self.repair_target = NO_LOG

    def compact(self, first: Index) -> None:
        """Discard the entries and superseded memberships below log index ``first``. Thesis §5."""
        self.log.compact(first)
        self.configs.compact(first)

    def keeps_log(self, meta: SnapshotMeta) -> bool:
        """Return True if the log entries after a snapshot can be retained when the snapshot is installed.

        This requires that the log contain the snapshot's last entry. Thesis §5.
        """
        return self.log.term(meta.index) == meta.term

    def install(self, meta: SnapshotMeta) -> None:
        """Update the log and membership after a snapshot has replaced the state machine's data.

        Entries after the snapshot are retained if `keeps_log` is true. Otherwise the log is reset. Thesis §5.
        """
        log = self.log
        require(
            meta.index > log.applied,
            "a snapshot must be newer than the applied index",
            index=meta.index,
            applied=log.applied,
        )

        self.installing = None
        self.recovered_applied = meta.index
        if self.keeps_log(meta):
            # The log has the snapshot's last entry, so the entries after it remain valid.
            log.fast_forward_applied(meta.index)
            self.compact(Index(meta.index + 1))
        else:
            # The log ends before the snapshot or conflicts with it, so the snapshot replaces the whole log.
            require(
                meta.index > log.commit, "a snapshot must not replace committed entries", index=meta.index
            )
            log.restart_after(meta.index, meta.term)
            self.writes.restarted(meta.index)
            self.configs.reset(meta.membership_index, meta.membership)
            self.out.membership = self.configs.current
