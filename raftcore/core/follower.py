"""The follower role: handling of entries, heartbeats and snapshots from the leader. Thesis §3.5, §5."""

from collections.abc import Sequence

from raftcore.core.election import can_campaign, on_election_timeout, step_in_any_role
from raftcore.core.errors import Diverged
from raftcore.core.membership import decode_membership
from raftcore.core.messages import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    Message,
    ReadReply,
    ReadRequest,
    Snapshot,
    TimeoutNow,
)
from raftcore.core.ready import InstallSnapshot, ReadConfirmed
from raftcore.core.state import RaftState
from raftcore.core.types import NO_NODE, Entry, EntryKind, Index, Instant, LogEnd, NodeId, Role, Term

_CONFIG = EntryKind.CONFIG


class Follower:
    """The role of a replica that replicates the leader's log, or waits for a leader to be elected."""

    def __init__(self, raft: RaftState) -> None:
        self._raft = raft
        self._acknowledgement: AppendReply | None = None
        self._stalled_match = Index(0)
        """The match index of the last acknowledgement that was deferred while the replica was stalled."""

    def step(self, message: Message) -> Role | None:
        """Handle a message, and return the next role or None to remain a follower.

        The caller has already checked the term, and has recorded the sender of an `Append`, `Heartbeat` or
        `Snapshot` as the leader.
        """
        match message:
            case Append():
                self._on_append(message)
            case Heartbeat():
                self._on_heartbeat(message)
            case Snapshot():
                self._on_snapshot(message)
            case ReadReply():
                self._on_read_reply(message)
            case ReadRequest():
                self._raft.reject_read(message)
            case TimeoutNow():
                if not can_campaign(self._raft) or self._raft.is_stalled:
                    return None
                # Skip the pre-vote in a leadership transfer. The other replicas are still in contact with the
                # leader and would ignore it. Thesis §3.10.
                return Role.CANDIDATE
            case _:
                return step_in_any_role(self._raft, message)
        return None

    def deadline(self) -> Instant:
        return self._raft.election_deadline

    def expire(self) -> Role | None:
        return on_election_timeout(self._raft)

    def finish_iteration(self) -> Role | None:
        """Send the pending acknowledgement, and request a read index for new reads. Always return None.

        The acknowledgement is deferred until the entries that it covers are durable. Thesis §3.8, §6.4.
        """
        raft = self._raft
        acknowledgement = self._acknowledgement
        self._acknowledgement = None
        if acknowledgement is not None:
            if acknowledgement.match <= raft.log.durable:
                # The entries are already durable.
                raft.reply(acknowledgement)
            elif not raft.is_stalled:
                # The entries are not durable yet, so the reply waits for their write.
                raft.out.messages_after_persist.append(acknowledgement)
            elif acknowledgement.match != self._stalled_match:
                # A stalled replica does not queue the same match index again. The leader repeats its request
                # with every heartbeat, and the replies would pile up.
                self._stalled_match = acknowledgement.match
                raft.out.messages_after_persist.append(acknowledgement)

        if raft.forwarded_reads.count and raft.leader:
            request = raft.forwarded_reads.start_request(raft.now)
            if request is not None:
                # `reply` also sends requests. It makes a message wait for a durable term and vote.
                raft.reply(ReadRequest(*raft.route_to(raft.leader), request))
        return None

    def is_idle(self) -> bool:
        """Return True if `finish_iteration` would not send a message."""
        return self._acknowledgement is None and not self._raft.forwarded_reads.count

    # The log

    def _on_append(self, message: Append) -> None:
        """Append the leader's entries to the log if the entry that precedes them matches. Thesis §3.5.

        Otherwise, reject the message with a hint about where the two logs may match.
        """
        raft = self._raft
        log = raft.log
        prev_index = message.prev_index
        prev_term = message.prev_term
        entries = message.entries

        if prev_index < log.commit:
            # The message starts below the commit index. Committed entries are identical in every leader's
            # log, so only later entries can be new. Skip the committed entries after checking them.
            committed_count = log.commit - prev_index
            self._check_committed(prev_index, prev_term)
            for entry in entries[:committed_count]:
                self._check_committed(entry.index, entry.term)
            entries = entries[committed_count:]
            prev_index = log.commit
            prev_term = log.known_term(log.commit)

        if log.term(prev_index) != prev_term:
            # The consistency check has failed: the preceding entry is missing or has another term.
            self._check_committed(prev_index, prev_term)
            self._reject(message.src, prev_index, prev_term, message.read_position)
            return

        match = Index(prev_index + len(entries))
        if entries:
            self._merge(entries)

        # Local entries after `match` have not been compared with the leader's, so they cannot be committed.
        commit = min(message.commit, match)
        if commit > log.commit:
            raft.advance_commit(commit)

        self._acknowledge(match, message.read_position)

    def _check_committed(self, index: Index, term: Term) -> None:
        """Raise `Diverged` if the leader's entry (``index``, ``term``) contradicts a committed entry."""
        raft = self._raft
        if raft.log.contradicts_committed(index, term):
            raise Diverged(
                f"replica {raft.node} of shard {raft.shard} committed entries up to {raft.log.commit} that "
                f"conflict with entry {index} of term {term} in the log of its leader, replica {raft.leader}"
            )

    def _reject(self, leader: NodeId, index: Index, term: Term, read_position: int) -> None:
        """Send the leader a rejection, because the local log lacks the leader's entry at ``index``.

        ``term`` is an upper bound on that entry's term. It is used to tell the leader where the logs may
        match.
        """
        raft = self._raft
        hint_index, hint_term = raft.log.newest_at_most(min(index, raft.log.last), term)

        # In a rejection, `match` acknowledges nothing and is normally 0. A replica that has lost entries sets
        # it to the rejected index, which withdraws its earlier acknowledgements. See `AppendReply`.
        withdrawn_index = index if raft.is_repairing else Index(0)
        raft.reply(
            AppendReply(
                *raft.route_to(leader),
                rejected=True,
                match=withdrawn_index,
                rejected_index=index,
                hint_index=hint_index,
                hint_term=hint_term,
                read_position=read_position,
            )
        )

    def _merge(self, entries: Sequence[Entry]) -> None:
        """Append the entries that are new, after truncating the log at the first conflicting term, if any.

        Without a conflict nothing is truncated, because a delayed `Append` may end before the local log does.
        Thesis §3.5.
        """
        raft = self._raft
        log = raft.log

        if entries[0].index <= log.last:
            # The entries overlap the log. Entries with the same index and term are identical, so skip them.
            known_count = 0
            for entry in entries:
                local_term: Term | None = log.term(entry.index)
                if local_term is None:
                    # The log ends before this entry.
                    break
                if local_term != entry.term:
                    # The logs conflict from this entry on, and the leader's log takes precedence.
                    raft.truncate(entry.index)
                    break
                known_count += 1
            entries = entries[known_count:]
            if not entries:
                return

        log.append(entries)

        # A membership takes effect as soon as it is in the log. Thesis §4.1.
        for entry in entries:
            if entry.kind is _CONFIG:
                raft.adopt_membership(entry.index, decode_membership(entry.data))

    def _acknowledge(self, match: Index, read_position: int) -> None:
        """Queue an acknowledgement of the entries up to ``match``. Thesis §3.5.

        All acknowledgements from one iteration of the host's loop are merged into a single reply.
        """
        raft = self._raft
        pending = self._acknowledgement
        if pending is not None:
            match = max(match, pending.match)
            read_position = max(read_position, pending.read_position)

        self._acknowledgement = AppendReply(
            raft.shard, raft.node, raft.leader, raft.term, match=match, read_position=read_position
        )

    # Heartbeats and reads

    def _on_heartbeat(self, message: Heartbeat) -> None:
        """Advance the commit index from a heartbeat.

        If the commit index is past the end of the log, this replica has lost entries that it acknowledged. It
        then asks the leader to resend them.
        """
        raft = self._raft
        if message.commit > raft.log.last:
            # The leader only sends a commit index that this replica has acknowledged.
            raft.repair_target = max(raft.repair_target, LogEnd(raft.term, message.commit))
            self._reject(message.src, message.commit, raft.term, message.read_position)
        elif message.commit > raft.log.commit:
            raft.advance_commit(message.commit)

        raft.reply(HeartbeatReply(*raft.route_to(message.src), message.read_position))

    def reply_while_installing(self, message: Message) -> HeartbeatReply | None:
        """Return the reply to a heartbeat that arrives while a snapshot is being installed.

        The reply depends only on the durable term. It shows that this replica is alive and confirms reads,
        but acknowledges no entries. Thesis §6.2.

        Returns:
            The reply, or None if the message is not a heartbeat from the current leader or the term and vote
            are not yet durable.
        """
        raft = self._raft
        if type(message) is not Heartbeat or message.term != raft.term or raft.leader != message.src:
            return None
        if raft.writes.durable_vote != (raft.term, raft.vote):
            return None

        raft.record_leader_contact()
        return HeartbeatReply(*raft.route_to(message.src), message.read_position)

    def _on_read_reply(self, message: ReadReply) -> None:
        """Mark forwarded reads as confirmed or failed, according to the leader's response. Thesis §6.4."""
        raft = self._raft
        if message.src != raft.leader:
            return

        ids = raft.forwarded_reads.complete_request(message.id)
        if message.index:
            raft.out.reads += [ReadConfirmed(id, message.index) for id in ids]
        else:
            # An index of 0 means that the leader could not confirm the reads.
            raft.out.failed_reads += ids

    # Snapshots

    def _on_snapshot(self, message: Snapshot) -> None:
        """Ask the host to install an offered snapshot, unless the log already has its entries. Thesis §5."""
        raft = self._raft
        log = raft.log
        meta = message.meta
        self._check_committed(meta.index, meta.term)

        if meta.index <= log.commit:
            # The snapshot is outdated. The reply tells the leader where to resume replication.
            self._acknowledge(log.commit, 0)
        elif log.term(meta.index) == meta.term:
            # The log has the snapshot's last entry, and the offer proves that this entry is committed.
            raft.advance_commit(meta.index)
            self._acknowledge(meta.index, 0)
        elif self._supersedes(message):
            # The log lacks the snapshot's last entry. `installed` sends the reply later.
            raft.installing = meta
            raft.installing_from = message.src
            raft.snapshot_requests.append(InstallSnapshot(message.src, meta))

    def _supersedes(self, message: Snapshot) -> bool:
        """Return True if an offered snapshot should be installed instead of any snapshot that is pending.

        An offer with the same index as the pending snapshot but a different id takes precedence, because it
        means that the leader no longer has the pending snapshot. Thesis §5.
        """
        pending = self._raft.installing
        if pending is None or self._raft.installing_from != message.src:
            return True

        offered = message.meta
        if offered.index == pending.index:
            return offered.id != pending.id
        return offered.index > pending.index

    def installed(self, index: Index) -> None:
        """Queue an acknowledgement to the leader after a snapshot that ends at ``index`` was installed.

        Any acknowledgement that has not been sent yet is discarded. Thesis §5.
        """
        self._acknowledgement = None
        if self._raft.leader != NO_NODE:
            self._acknowledge(index, 0)
