"""The leader role: log replication, commits, read confirmation, membership changes and leadership transfer.

Thesis §3.5, §3.6 (log), §3.10 (transfer), §4 (membership), §5 (snapshots), §6.4 (reads).
"""

from collections.abc import Sequence

from raftcore.core.election import step_in_any_role
from raftcore.core.errors import (
    Busy,
    ChangePending,
    MembershipError,
    NotCaughtUp,
    PayloadTooLarge,
    StaleMembership,
    TransferInProgress,
    UnknownMember,
    require,
)
from raftcore.core.membership import Changer, all_members, committed_index, encode_membership, is_voter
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
from raftcore.core.progress import Inflights, Progress, ProgressState
from raftcore.core.reads import LOCAL, PendingRead, ReadQueue
from raftcore.core.ready import CreateSnapshot, LoadEntries, ReadConfirmed
from raftcore.core.state import RaftState
from raftcore.core.types import (
    NO_NODE,
    ConfigChange,
    Entry,
    EntryId,
    EntryKind,
    Index,
    Instant,
    Membership,
    NodeId,
    Promote,
    Role,
    SnapshotMeta,
)

_PROBE, _REPLICATE, _SNAPSHOT = ProgressState.PROBE, ProgressState.REPLICATE, ProgressState.SNAPSHOT

_COMMANDS = EntryKind.COMMANDS

_MAX_ID_GAP = 1_000
"""The maximum number of no-op entries that the leader appends before it adds a replica.

A new replica's id is the index of the entry that adds it, so the log must first be padded beyond the ids that
were assigned at bootstrap.
"""


class Leader:
    """The leader role for one term. The object and its state are discarded when the replica steps down."""

    def __init__(self, raft: RaftState) -> None:
        """Become the leader, and append a no-op entry that commits the entries of earlier terms.

        Thesis §3.6.2.
        """
        self.reads = ReadQueue(raft.config.max_pending_reads)
        self._raft = raft
        self._term_start_index = Index(raft.log.last + 1)
        self._heartbeat_deadline = Instant(raft.now + raft.config.heartbeat_interval_us)
        self._transfer_target = NO_NODE
        self._transfer_deadline = Instant(0)
        self._next_load = 0
        self._notify_at: Instant | None = None
        """The time at which to send the commit index in an empty `Append`, or None if all peers have it."""

        self._track_members()
        raft.append_own(EntryKind.NOOP, b"")

    def resign(self) -> None:
        """Fail all unconfirmed reads, because this replica is no longer the leader. Thesis §6.4."""
        for read in self.reads.fail():
            self._send_read_index(read, Index(0))

    def step(self, message: Message) -> Role | None:
        """Handle a message, and return the next role or None to remain the leader."""
        match message:
            case AppendReply():
                self._on_append_reply(message)
            case HeartbeatReply():
                self._on_heartbeat_reply(message)
            case ReadRequest() if self.reads.is_full:
                self._raft.reject_read(message)
            case ReadRequest():
                self.read(PendingRead(message.src, message.id))
            case _:
                return step_in_any_role(self._raft, message)
        return None

    # Time

    def deadline(self) -> Instant:
        """Return the time of the next heartbeat, commit notification or leadership transfer timeout."""
        deadline = self._heartbeat_deadline
        if self._notify_at is not None and self._notify_at < deadline:
            deadline = self._notify_at
        if self._transfer_target:
            deadline = min(deadline, self._transfer_deadline)
        return deadline

    def expire(self) -> Role | None:
        """Run the timers that are due, and return the next role or None to remain the leader.

        This aborts a leadership transfer that timed out (thesis §3.10), steps down if no quorum has responded
        within an election timeout (§6.2), and sends heartbeats (§3.4).
        """
        raft = self._raft
        now = raft.now

        if self._transfer_target and now >= self._transfer_deadline:
            # The target did not take over in time, so accept proposals again.
            self._transfer_target = NO_NODE

        if now < self._heartbeat_deadline:
            return None
        if now - raft.quorum_contact() >= raft.config.election_timeout_us:
            # Step down, so that clients look for a leader that can reach a quorum. Thesis §6.2.
            return Role.FOLLOWER

        self._heartbeat_deadline = Instant(now + raft.config.heartbeat_interval_us)
        self._send_heartbeats()
        self._send_timeout_now_if_ready()
        return None

    def advance_heartbeat(self, now: Instant) -> None:
        """Move the next heartbeat forward to ``now`` if it is due within half a heartbeat interval.

        This lets the host send it together with the heartbeats of other shards.
        """
        if self._heartbeat_deadline - now <= self._raft.config.heartbeat_interval_us // 2:
            self._heartbeat_deadline = min(self._heartbeat_deadline, now)

    def finish_iteration(self) -> Role | None:
        """Send the messages that accumulated during this iteration of the host's loop.

        Entries are batched into as few `Append` messages as possible, and each peer receives at most one
        commit notification.

        Returns:
            FOLLOWER if this leader's removal from the voters is committed, otherwise None.
        """
        raft = self._raft
        if self._is_membership_transitional and raft.configs.index <= raft.log.commit:
            if not raft.membership.outgoing:
                # The committed membership is not joint, so it is one in which this leader is not a voter.
                self._transfer_after_removal()
                return Role.FOLLOWER
            if self._has_committed():
                # The joint configuration is committed, and this leader may change the membership.
                self._leave_joint()

        if self.reads.is_open:
            # Reads are confirmed once a quorum replies to a heartbeat that was sent after they arrived. A
            # sole voter is a quorum and receives no reply, so the confirmation is also tried now.
            self.reads.close()
            self._send_heartbeats()
            self._confirm_reads()

        self._replicate()
        return None

    def is_idle(self) -> bool:
        """Return True if `finish_iteration` would neither send a message nor set a timer."""
        if self._is_membership_transitional or self.reads.is_open:
            return False

        # A peer that lacks only the commit index needs no work while the notification timer is running.
        raft = self._raft
        last = raft.log.last
        has_timer = self._notify_at is not None and raft.now < self._notify_at
        min_sent_commit = 0 if has_timer else raft.log.commit

        for progress in raft.progress.values():
            if progress.paused:
                continue
            if progress.next <= last or progress.state is not _REPLICATE:
                return False
            if progress.sent_commit < min_sent_commit:
                return False
        return True

    # Proposals

    def propose(self, data: bytes) -> EntryId:
        """Append an encoded group of commands to the log, and return the id of the new entry. Thesis §3.5.

        See `RaftCore.propose` for the exceptions.
        """
        raft = self._raft
        if self._transfer_target:
            raise TransferInProgress(f"leadership is being transferred to replica {self._transfer_target}")
        if len(data) > raft.config.max_entry_bytes:
            raise PayloadTooLarge(
                f"the entry has {len(data)} bytes, which exceeds the limit of {raft.config.max_entry_bytes}"
            )

        # The limit does not apply to the first uncommitted entry, so that a large entry is not rejected
        # forever.
        uncommitted = self._uncommitted_bytes() if raft.log.commit < raft.log.last else 0
        if uncommitted and uncommitted + len(data) > raft.config.max_uncommitted_bytes:
            raise Busy(f"too much uncommitted data ({uncommitted} bytes); retry after a delay")

        return raft.append_own(_COMMANDS, data)

    def append_probe(self) -> Index:
        """Append an empty entry and return its index, or return 0 during a leadership transfer."""
        if self._transfer_target:
            return Index(0)
        return self._raft.append_own(EntryKind.NOOP, b"").index

    def _uncommitted_bytes(self) -> int:
        """Return the size in bytes of the uncommitted entries that follow this term's initial no-op entry."""
        log = self._raft.log
        first_counted = Index(max(log.commit, self._term_start_index) + 1)
        return log.size(first_counted, Index(log.last + 1))

    # Replication

    def _replicate(self) -> None:
        """Send each peer the entries that it is missing, within its flow-control window.

        Every `Append` carries the commit index. A peer that needs no entries receives a new commit index only
        after ``commit_delay_us``, because the next entry usually delivers it sooner. Thesis §3.5, §10.2.1.
        """
        raft = self._raft
        log = raft.log
        last = log.last
        commit = log.commit

        # The loop sets the notification timer again if a peer still needs it.
        notify_at = self._notify_at
        self._notify_at = None

        for peer, progress in raft.progress.items():
            if progress.paused or progress.loading or progress.state is _SNAPSHOT:
                # The leader is waiting for the peer's reply, for the log store or for a snapshot.
                continue
            if progress.next < log.first:
                # The entries that the peer needs have been compacted.
                self._request_snapshot(peer, progress)
                continue
            if progress.state is _PROBE:
                # The last matching entry is unknown, so send a single `Append`.
                self._send_next(peer, progress)
                continue

            # The logs match, so pipeline entries until the window is full.
            while progress.next <= last and not progress.inflights.is_full:
                if not self._send_next(peer, progress):
                    break

            # A newer commit index is useful only if the peer was sent entries beyond `sent_commit`.
            if progress.sent_commit < commit and progress.sent_commit < progress.next - 1:
                if notify_at is None:
                    notify_at = Instant(raft.now + raft.config.commit_delay_us)
                if notify_at <= raft.now:
                    self._send(peer, progress, [])
                else:
                    self._notify_at = notify_at

    def _send_next(self, peer: NodeId, progress: Progress) -> bool:
        """Send a peer its next entries. If they are not in memory, request them from the log store.

        Returns:
            True if an `Append` was sent.
        """
        raft = self._raft
        log = raft.log
        lo = progress.next
        entries = log.read(lo, raft.config.max_append_bytes)
        if entries is None:
            # The host passes the result to `entries_loaded`, which sends it.
            self._next_load += 1
            progress.loading = self._next_load
            raft.out.loads.append(
                LoadEntries(progress.loading, peer, lo, log.tail_first, raft.config.max_append_bytes)
            )
            return False

        self._send(peer, progress, entries)
        return True

    def _send(self, peer: NodeId, progress: Progress, entries: list[Entry]) -> None:
        """Send a peer ``entries``, which start at its next index, and update its progress."""
        raft = self._raft
        prev_index = Index(progress.next - 1)
        prev_term = raft.log.known_term(prev_index)
        commit = raft.log.commit
        position = self.reads.position
        raft.out.messages.append(
            Append(raft.shard, raft.node, peer, raft.term, prev_index, prev_term, commit, position, entries)
        )

        if progress.state is _PROBE:
            # The peer may reject a probe, so wait for its reply before sending more.
            progress.paused = True
            return

        # Assume that the peer will accept the message, so that the next one can follow immediately.
        progress.sent_commit = commit
        if entries:
            size = 0
            for entry in entries:
                size += len(entry.data)
            progress.next = Index(entry.index + 1)
            progress.inflights.add(entry.index, size)

    def entries_loaded(self, request: LoadEntries, entries: Sequence[Entry] | None) -> None:
        """Send entries that were loaded from the log store to the peer that needs them.

        If ``entries`` is None, the entries have been compacted, so a snapshot is requested for the peer
        instead. The result of an outdated request is ignored.
        """
        progress = self._raft.progress.get(request.peer)
        if progress is None or progress.loading != request.id:
            return

        progress.loading = 0
        if entries is None:
            self._request_snapshot(request.peer, progress)
        elif entries and progress.next == request.lo and not progress.inflights.is_full:
            # The entries are still the next ones to send, and the window has capacity for them.
            first, last = entries[0], entries[-1]
            require(
                first.index == request.lo,
                "loaded entries must start at the requested index",
                lo=request.lo,
                loaded=first.index,
            )
            require(
                last.term == self._raft.log.term(last.index),
                "loaded entries must match the log",
                index=last.index,
            )
            self._send(request.peer, progress, list(entries))

    def _on_append_reply(self, reply: AppendReply) -> None:
        """Update a follower's replication progress from its reply to an `Append`. Thesis §3.5.

        An acknowledgement advances the match index. A rejection moves the next index to send backward.
        """
        progress = self._record_contact(reply.src, reply.read_position)
        if progress is None:
            return

        log = self._raft.log
        if reply.rejected and 0 < reply.match <= progress.match:
            # The follower has lost entries that it had acknowledged, and withdraws the acknowledgement.
            progress.reset_match(Index(log.last + 1))
            return
        if reply.rejected:
            # The follower lacks the entry that precedes the `Append`. Terms never decrease along a log, so no
            # entry of the leader up to the hint can match if its term is above the hint's term.
            resume_from = reply.hint_index
            if reply.hint_term:
                resume_from, _ = log.newest_at_most(reply.hint_index, reply.hint_term)
            progress.rejected(reply.rejected_index, resume_from)
            return

        match = reply.match
        if match > log.last:
            # The follower has committed entries that this log lacks. The next probe makes it halt.
            progress.reset_match(Index(log.last + 1))
            return

        # The follower's log matches the leader's up to `match`, and those entries are durable.
        has_advanced = progress.accepted(match)
        if progress.state is _REPLICATE:
            progress.inflights.free_to(match)
        elif progress.state is _PROBE:
            # The probe has found a matching entry, unless the reply is older than the known match index.
            if match == progress.match:
                progress.become_replicate()
        elif progress.match + 1 >= log.first or (
            progress.snapshot is not None and progress.match >= progress.snapshot.index
        ):
            # The peer needed a snapshot, and has now caught up to the log or to the offered snapshot. Do not
            # wait for `snapshot_sent`, which may be lost (etcd-io/raft #110).
            progress.become_replicate()

        # A higher match index may complete a quorum, or make the target of a transfer ready.
        if has_advanced:
            if match > log.commit:
                self.advance_commit()
            if self._transfer_target:
                self._send_timeout_now_if_ready()

    def _on_heartbeat_reply(self, reply: HeartbeatReply) -> None:
        """Record that a peer is reachable, and retry any probe, append or snapshot offer that may be lost.

        Thesis §3.5.
        """
        progress = self._record_contact(reply.src, reply.read_position)
        if progress is None:
            return

        raft = self._raft
        if progress.state is _PROBE:
            # The last probe or its reply may be lost, so allow another probe.
            progress.paused = False
        elif progress.state is _SNAPSHOT:
            # The offer may be lost, so repeat it once per election timeout.
            if (
                progress.snapshot is not None
                and raft.now - progress.snapshot_offered >= raft.config.election_timeout_us
            ):
                self._offer_snapshot(reply.src, progress, progress.snapshot)
        else:
            is_stuck = progress.match_at_heartbeat == progress.match and progress.match < progress.next - 1
            if is_stuck and progress.next >= raft.log.first:
                # Entries are in flight, but the peer acknowledged nothing since the last heartbeat. If they
                # were lost, it will reject this empty Append, which triggers retransmission.
                self._send(reply.src, progress, [])

        progress.match_at_heartbeat = progress.match

    def unreachable(self, peer: NodeId) -> None:
        """Handle the loss of messages to a peer by sending it one `Append` at a time until it replies."""
        progress = self._raft.progress.get(peer)
        if progress is not None and progress.state is _REPLICATE:
            progress.become_probe()

    def _record_contact(self, peer: NodeId, read_position: int) -> Progress | None:
        """Record that a peer has responded, and confirm any reads that were waiting for its response.

        ``read_position`` is the sequence number of the newest batch of reads that the peer has acknowledged.

        Returns:
            The peer's replication progress, or None if the peer is no longer a member.
        """
        progress = self._raft.progress.get(peer)
        if progress is None:
            return None

        progress.contact = self._raft.now
        if read_position > progress.read_position:
            progress.read_position = read_position
            self._confirm_reads()
        return progress

    def _send_heartbeats(self) -> None:
        """Send each peer a heartbeat, with the commit index capped at the peer's match index. Thesis §3.5."""
        raft = self._raft
        commit = raft.log.commit
        position = self.reads.position
        for peer, progress in raft.progress.items():
            # Beyond its match index, the peer may have entries that differ from the committed ones.
            peer_commit = min(progress.match, commit)
            raft.out.messages.append(Heartbeat(*raft.route_to(peer), peer_commit, position))

    # Commit

    def advance_commit(self) -> None:
        """Advance the commit index to the newest entry that is durable on a quorum.

        The leader counts toward the quorum only for entries that are durable on its own disk (thesis
        §10.2.1). Only entries of the current term are committed by counting replicas. Older entries are
        committed indirectly with them. Thesis §3.6.2.
        """
        raft = self._raft
        log = raft.log

        matches: dict[NodeId, int] = {peer: progress.match for peer, progress in raft.progress.items()}
        matches[raft.node] = log.durable
        quorum_index = Index(committed_index(raft.membership, matches))
        if quorum_index <= log.commit or log.term(quorum_index) != raft.term:
            return

        is_first_of_term = log.commit < self._term_start_index
        raft.advance_commit(quorum_index)
        if is_first_of_term:
            # The commit index is now known to be current, so the deferred reads have a read index.
            self.reads.unpark(quorum_index)

    def _has_committed(self) -> bool:
        """Return True if this leader has committed an entry of its own term.

        Only then is its commit index known to be current. Thesis §6.4.
        """
        return self._raft.log.commit >= self._term_start_index

    # Leadership transfer

    def transfer(self, target: NodeId) -> None:
        """Start a leadership transfer to ``target``, or cancel a transfer if ``target`` is this replica.

        Proposals are rejected until the transfer completes or an election timeout elapses. Thesis §3.10.

        Raises:
            UnknownMember: If ``target`` is not a voter.
        """
        raft = self._raft
        if not is_voter(raft.membership, target):
            raise UnknownMember(f"replica {target} is not a voter")
        if target == raft.node:
            self._transfer_target = NO_NODE
            return

        self._transfer_target = target
        self._transfer_deadline = Instant(raft.now + raft.config.election_timeout_us)
        self._send_timeout_now_if_ready()

    def _send_timeout_now_if_ready(self) -> None:
        """Tell the target of a leadership transfer to start an election, if its log is up to date.

        The `TimeoutNow` message is repeated with every heartbeat. Thesis §3.10.
        """
        raft = self._raft
        progress = raft.progress.get(self._transfer_target)
        if progress is not None and progress.match == raft.log.last:
            raft.out.messages.append(TimeoutNow(*raft.route_to(self._transfer_target)))

    # Membership

    def change_membership(self, change: ConfigChange, based_on: Index) -> EntryId:
        """Append a membership change, which takes effect immediately, and return the id of its entry.

        Only one change may be in progress, and ``based_on`` must be the index of the current membership
        (thesis §4.1). The leader must also have committed an entry of its own term. Otherwise two leaders
        could each change the same old membership (Ongaro's correction of single-server changes, raft-dev,
        2015).

        See `RaftCore.change_membership` for the exceptions.
        """
        raft = self._raft
        if self._transfer_target:
            raise TransferInProgress(f"leadership is being transferred to replica {self._transfer_target}")
        if raft.configs.index > raft.log.commit or raft.membership.outgoing or not self._has_committed():
            raise ChangePending(
                "cannot change the membership until the previous change and the leader's first entry are "
                "committed"
            )
        if based_on != raft.configs.index:
            raise StaleMembership(
                f"the change is based on the membership at index {based_on}, but the current one is at "
                f"index {raft.configs.index}"
            )
        if isinstance(change, Promote):
            self._require_caught_up(change.id)

        self._extend_beyond_all_ids()
        changer = Changer(raft.membership, Index(raft.log.last + 1))
        return self._append_membership(changer.simple(change))

    def _require_caught_up(self, id: NodeId) -> None:
        """Check that a learner can become a voter without delaying the next commit. Thesis §4.2.1.

        Raises:
            UnknownMember: If there is no such learner.
            NotCaughtUp: If the learner lags too far or has not responded within an election timeout.
        """
        raft = self._raft
        progress = raft.progress.get(id)
        if progress is None or id not in raft.membership.learners:
            raise UnknownMember(f"replica {id} is not a learner")

        lag = raft.log.last - progress.match
        if progress.state is not _REPLICATE or lag > raft.config.max_promote_lag:
            raise NotCaughtUp(f"cannot promote learner {id}: it is {lag} entries behind")

        contact_age_us = raft.now - progress.contact
        if contact_age_us >= raft.config.election_timeout_us:
            raise NotCaughtUp(
                f"cannot promote learner {id}: it last responded {contact_age_us} microseconds ago"
            )

    def _extend_beyond_all_ids(self) -> None:
        """Append no-op entries until the next log index is greater than every replica id.

        A new replica's id is the index of the entry that adds it. The initial replicas get their ids at
        bootstrap instead, so a later entry's index could equal one of those ids. Padding the log prevents
        this. Thesis §4.1.

        Raises:
            MembershipError: If more than `_MAX_ID_GAP` entries would be needed.
        """
        raft = self._raft
        greatest_id = max(all_members(raft.membership))
        if greatest_id - raft.log.last > _MAX_ID_GAP:
            raise MembershipError(
                f"replica ID {greatest_id} is too far beyond the last log index, {raft.log.last}"
            )

        while raft.log.last < greatest_id:
            raft.append_own(EntryKind.NOOP, b"")

    def _append_membership(self, membership: Membership) -> EntryId:
        """Append a membership entry, start using it immediately, and return the id of the entry.

        Commits and reads are checked again, because a smaller quorum may already be reached. Thesis §4.1.
        """
        raft = self._raft
        entry = raft.append_own(EntryKind.CONFIG, encode_membership(membership))
        raft.adopt_membership(entry.index, membership)
        self._track_members()

        if not is_voter(membership, self._transfer_target):
            # Only a voter can take over, so cancel the transfer.
            self._transfer_target = NO_NODE

        self.advance_commit()
        self._confirm_reads()
        return entry

    def _track_members(self) -> None:
        """Start tracking the progress of new members, and stop tracking that of removed members."""
        raft = self._raft
        self._is_membership_transitional = (
            bool(raft.membership.outgoing) or raft.node not in raft.membership.voters
        )
        """Whether this leader must leave a joint configuration or step down once the membership commits."""

        peers = all_members(raft.membership) - {raft.node}
        for peer in raft.progress.keys() - peers:
            del raft.progress[peer]

        # The log of a new peer is unknown, so probing starts at the end of the leader's log.
        for peer in sorted(peers - raft.progress.keys()):
            raft.progress[peer] = Progress(
                next=Index(raft.log.last + 1),
                inflights=Inflights(raft.config.max_inflight_messages, raft.config.max_inflight_bytes),
                contact=raft.now,
            )

    def _leave_joint(self) -> None:
        """End a committed joint configuration by appending a membership without outgoing voters.

        Thesis §4.3.
        """
        raft = self._raft
        changer = Changer(raft.membership, Index(raft.log.last + 1))
        self._append_membership(changer.leave_joint())

    def _transfer_after_removal(self) -> None:
        """Hand leadership to the most up-to-date voter after this leader's removal is committed.

        The leader did not count toward the quorum that committed the removal. Thesis §4.2.2.
        """
        raft = self._raft

        # This is the last chance to send the commit index, so do not delay it.
        self._notify_at = raft.now
        self._replicate()

        voters = sorted(raft.membership.voters & raft.progress.keys())
        successor = max(voters, key=lambda voter: raft.progress[voter].match)
        raft.out.messages.append(TimeoutNow(*raft.route_to(successor)))

    # Snapshots

    def _request_snapshot(self, peer: NodeId, progress: Progress) -> None:
        """Ask the host to create a snapshot for a peer that needs compacted entries. Thesis §5.

        If the peer has not responded within an election timeout, no snapshot is requested. Replication to the
        peer is paused instead, until the peer replies to a heartbeat.
        """
        raft = self._raft
        if raft.now - progress.contact >= raft.config.election_timeout_us:
            progress.become_probe()
            progress.paused = True
            return

        progress.become_snapshot()
        raft.snapshot_requests.append(CreateSnapshot(peer))

    def snapshot_ready(self, peer: NodeId, meta: SnapshotMeta | None) -> None:
        """Offer a newly created snapshot to the peer for which it was requested.

        If ``meta`` is None, or the log has since been compacted beyond the snapshot, nothing is offered. The
        leader then retries after the peer's next heartbeat reply.
        """
        progress = self._raft.progress.get(peer)
        if progress is None or progress.state is not _SNAPSHOT or progress.snapshot is not None:
            # The peer is no longer waiting for a snapshot to be created.
            return

        if meta is None or meta.index + 1 < self._raft.log.first:
            progress.abandon_snapshot()
        else:
            self._offer_snapshot(peer, progress, meta)

    def _offer_snapshot(self, peer: NodeId, progress: Progress, meta: SnapshotMeta) -> None:
        raft = self._raft
        progress.snapshot = meta
        progress.snapshot_offered = raft.now
        raft.out.messages.append(Snapshot(*raft.route_to(peer), meta))

    def snapshot_sent(self, peer: NodeId, ok: bool) -> None:
        """Resume log replication to a peer after its snapshot transfer has succeeded (``ok``) or failed.

        The peer confirms the installation separately, with an `AppendReply`. Thesis §5.
        """
        progress = self._raft.progress.get(peer)
        if progress is None or progress.state is not _SNAPSHOT:
            return

        if ok:
            # The peer has not acknowledged the snapshot yet, so send no entries until it replies.
            progress.become_probe()
            progress.paused = True
        else:
            progress.abandon_snapshot()

    # Reads

    def read(self, read: PendingRead) -> None:
        """Queue a linearizable read for confirmation by the next round of heartbeats.

        The read is deferred until an entry of this term is committed. Thesis §6.4.
        """
        if not self._has_committed():
            self.reads.park(read)
        else:
            self.reads.add(read, self._raft.log.commit)

    def _confirmed_position(self) -> int:
        """Return the sequence number of the newest read batch that a quorum has acknowledged. Thesis §6.4."""
        raft = self._raft
        positions: dict[NodeId, int] = {
            peer: progress.read_position for peer, progress in raft.progress.items()
        }
        positions[raft.node] = self.reads.position
        return committed_index(raft.membership, positions)

    def _confirm_reads(self) -> None:
        if not len(self.reads):
            return
        position = self._confirmed_position()
        for read, index in self.reads.confirm(position):
            self._send_read_index(read, index)

    def _send_read_index(self, read: PendingRead, index: Index) -> None:
        """Report a read index to the replica that requested it.

        An ``index`` of 0 means that the read failed.
        """
        raft = self._raft
        if read.origin != LOCAL:
            # The follower cannot serve the read until it learns the commit index.
            self._notify_at = raft.now
            raft.reply(ReadReply(*raft.route_to(read.origin), read.id, index))
        elif index:
            raft.out.reads.append(ReadConfirmed(read.id, index))
        else:
            raft.out.failed_reads.append(read.id)
