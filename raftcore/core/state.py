"""The state of a replica in every role: term and vote, log and membership, the time, messages to send.

The roles read and change it: `election`, `follower`, `leader`. Which role it has, and in which term, is
changed by `raft.RaftCore` alone. Hosts and checkers read it, and change nothing.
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
from raftcore.core.ready import InstallSnapshot, Ready, SnapshotWanted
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
    """The state of one replica. Thesis figure 3.1: what is durable comes first."""

    def __init__(self, config: CoreConfig, recovered: Recovered, rng: Random) -> None:
        """:raises DataLost: what was recovered does not fit together, see `RaftLog`."""
        hard_state = recovered.hard_state
        self.config = config
        self.node = recovered.node
        self.shard = ShardId(config.shard)
        self.term = hard_state.term
        self.vote = hard_state.vote
        self.log = RaftLog(recovered, config.tail_bytes_max)
        self.configs = ConfigHistory(recovered.configs)
        self.writes = WriteQueue(hard_state, self.log)
        require(self.term >= self.log.last_term, "the hard state is never behind the log", term=self.term)
        self.repair_target = recovered.repair_target
        """The end that a log with lost entries must reach before the replica votes again, or `NO_LOG`."""
        self.recovered_applied = recovered.applied
        """The state machine's applied index at startup. During a repair it can be beyond the log."""

        self.role = Role.FOLLOWER
        self.leader = NO_NODE
        self.progress: dict[NodeId, Progress] = {}
        """What the leader knows of each peer; empty elsewhere."""
        self.is_removed = False
        """It was told that the cluster goes on without it."""

        self.now = Instant(0)
        self.started_at = Instant(0)
        self.election_deadline = Instant(0)
        self.leader_contact = Instant(0)
        """When the leader was last heard; 0: not since the start."""

        # The first ids are drawn so that a late reply to an earlier life of this replica means nothing now.
        self.forwarded_reads = ForwardedReads(rng.getrandbits(31) << 31, config.pending_reads_max)
        self.installing: SnapshotMeta | None = None
        """The snapshot that is to replace log and state."""
        self.installing_from = NO_NODE
        self.snapshot_requests: deque[SnapshotWanted | InstallSnapshot] = deque()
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
        """The last index of the log that is known to survive a crash."""
        return self.log.durable

    @property
    def membership(self) -> Membership:
        """The effective membership: the newest in the log, committed or not. Thesis §4.1."""
        return self.configs.current

    @property
    def membership_index(self) -> Index:
        return self.configs.index

    @property
    def contact(self) -> Instant:
        """When it last heard its leader or, leading, by when a quorum was heard; 0: not since its start."""
        return self.leader_contact if self.role is not Role.LEADER else Instant(self.quorum_contact())

    def quorum_contact(self) -> int:
        """Of a leader: the newest instant by which a quorum has been heard. Thesis §6.2."""
        contacts: dict[NodeId, int] = {peer: progress.contact for peer, progress in self.progress.items()}
        contacts[self.node] = self.now
        return committed_index(self.membership, contacts)

    # Time

    def draw_election_timer(self) -> None:
        """Draw a new wait, so that candidates do not meet again and again. Thesis §9.3."""
        least = self.config.election_timeout_us
        self._election_wait_us = least + self._rng.randrange(least)
        self.restart_election_timer()

    def restart_election_timer(self) -> None:
        self.election_deadline = Instant(self.now + self._election_wait_us)

    def hear_leader(self) -> None:
        """The leader is there: nobody else is to be elected for a while. Thesis §3.4."""
        self.leader_contact = self.now
        self.restart_election_timer()

    # Messages

    def route_to(self, peer: NodeId) -> tuple[ShardId, NodeId, NodeId, Term]:
        """What every message to ``peer`` begins with."""
        return self.shard, self.node, peer, self.term

    def reply(self, message: Message) -> None:
        """Send a message that carries the term: at once, or when the term cannot be forgotten any more.

        Thesis §3.8.
        """
        if self.writes.durable_vote == (self.term, self.vote):
            self.out.messages.append(message)
        else:
            self.out.messages_after_persist.append(message)

    def refuse_read(self, message: ReadRequest) -> None:
        """This replica cannot say what is committed. Thesis §6.4."""
        self.reply(ReadReply(*self.route_to(message.src), message.id, Index(0)))

    # The log

    def append_own(self, kind: EntryKind, data: bytes) -> EntryId:
        """Append an entry of this leader's own term. Thesis §3.5."""
        log = self.log
        index = Index(log.last + 1)
        log.append((Entry(self.term, index, kind, data),))
        return EntryId(self.term, index)

    def truncate(self, truncate_from: Index) -> None:
        """Drop entries that another leader overwrites, with the memberships that they brought.

        Thesis §3.5.
        """
        self.log.truncate(truncate_from)
        self.writes.truncated(truncate_from)
        if self.configs.truncate(truncate_from):
            self.out.membership = self.configs.current

    def adopt_membership(self, index: Index, membership: Membership) -> None:
        """The entry at ``index`` was appended: its membership is effective. Thesis §4.1."""
        self.configs.append(index, membership)
        self.out.membership = membership

    def advance_commit(self, index: Index) -> None:
        """Entries up to ``index`` are committed; a snapshot of them is no news. Thesis §3.5."""
        self.log.advance_commit(index)
        if self.installing is not None and index >= self.installing.index:
            self.installing = None

    def finish_repair_if_complete(self) -> None:
        """End the repair once the log is as up to date as it was before the loss.

        A log that ends in the target's term has every lost entry again. A log that ends in a later term came
        from a leader that had every committed one. Thesis §3.6.3.
        """
        if self.log.end >= self.repair_target:
            self.repair_target = NO_LOG

    def compact(self, first: Index) -> None:
        """Forget what stands below ``first``. Thesis §5."""
        self.log.compact(first)
        self.configs.compact(first)

    def keeps_log(self, meta: SnapshotMeta) -> bool:
        """Whether the log has the snapshot's last entry, so that what follows it stays. Thesis §5."""
        return self.log.term(meta.index) == meta.term

    def install(self, meta: SnapshotMeta) -> None:
        """The snapshot has replaced the state, and the log too unless that goes on behind it. Thesis §5."""
        log = self.log
        require(meta.index > log.applied, "a snapshot brings news", index=meta.index, applied=log.applied)
        self.installing = None
        self.recovered_applied = meta.index
        if self.keeps_log(meta):
            log.fast_forward_applied(meta.index)
            self.compact(Index(meta.index + 1))
        else:
            require(meta.index > log.commit, "a committed entry is never replaced", index=meta.index)
            log.restart_after(meta.index, meta.term)
            self.writes.restarted(meta.index)
            self.configs.reset(meta.membership_index, meta.membership)
            self.out.membership = self.configs.current
