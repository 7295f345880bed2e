"""What a replica does while it leads: replicate, commit, confirm reads, change the membership, hand over.

Thesis §3.5, §3.6 (log), §3.10 (transfer), §4 (membership), §5 (snapshots), §6.4 (reads).
"""

from __future__ import annotations

from collections.abc import Sequence

from raftcore.core.election import step_in_any_role
from raftcore.core.errors import (
    Busy,
    ChangePending,
    ConfigMoved,
    MembershipError,
    NotCaughtUp,
    PayloadTooLarge,
    TransferInProgress,
    UnknownMember,
    require,
)
from raftcore.core.membership import Changer, committed_index, encode_membership, everybody, is_voter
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
from raftcore.core.ready import LoadEntries, ReadConfirmed, SnapshotWanted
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

_ID_GAP_MAX = 1_000
"""How many empty entries may be written to bring the log's end above all ids given out at bootstrap."""


class Leader:
    """The leadership of one term; everything that it knows goes with it."""

    def __init__(self, raft: RaftState) -> None:
        """Lead the term that was won; its first entry commits what earlier terms left. Thesis §3.6.2."""
        self.reads = ReadQueue(raft.config.pending_reads_max)
        self._raft = raft
        self._first_own = Index(raft.log.last + 1)
        self._heartbeat_deadline = Instant(raft.now + raft.config.heartbeat_interval_us)
        self._transfer_target = NO_NODE
        self._transfer_deadline = Instant(0)
        self._next_load = 0
        self._track_members()
        raft.append_own(EntryKind.NOOP, b"")

    def resign(self) -> None:
        """Somebody else leads, or nobody: reads that are not confirmed fail. Thesis §6.4."""
        for read in self.reads.fail():
            self._answer_read(read, Index(0))

    def step(self, message: Message) -> Role | None:
        match message:
            case AppendReply():
                self._on_append_reply(message)
            case HeartbeatReply():
                self._on_heartbeat_reply(message)
            case ReadRequest() if self.reads.is_full:
                self._raft.refuse_read(message)
            case ReadRequest():
                self.read(PendingRead(message.src, message.id))
            case _:
                return step_in_any_role(self._raft, message)
        return None

    # Time

    def deadline(self) -> Instant:
        if self._transfer_target:
            return min(self._heartbeat_deadline, self._transfer_deadline)
        return self._heartbeat_deadline

    def expire(self) -> Role | None:
        """Step down without a quorum (§6.2); heartbeats (§3.4); transfers that take too long (§3.10)."""
        raft = self._raft
        now = raft.now
        if self._transfer_target and now >= self._transfer_deadline:
            self._transfer_target = NO_NODE
        if now < self._heartbeat_deadline:
            return None
        if now - raft.quorum_contact() >= raft.config.election_timeout_us:
            # Thesis §6.2: clients of a leader that reaches no quorum must look for another one.
            return Role.FOLLOWER
        self._heartbeat_deadline = Instant(now + raft.config.heartbeat_interval_us)
        self._send_heartbeats()
        self._hand_over_when_ready()
        return None

    def advance_heartbeat(self, now: Instant) -> None:
        """Send the next heartbeat at ``now`` if it is due within half an interval: others leave then."""
        if self._heartbeat_deadline - now <= self._raft.config.heartbeat_interval_us // 2:
            self._heartbeat_deadline = min(self._heartbeat_deadline, now)

    def finish_turn(self) -> Role | None:
        """Send what this turn has made necessary: at most one commit notice per peer, and full Appends."""
        raft = self._raft
        if raft.configs.index <= raft.log.commit:
            if raft.membership.outgoing:
                if self._has_committed():
                    self._leave_joint()
            elif raft.node not in raft.membership.voters:
                self._hand_over_when_removed()
                return Role.FOLLOWER
        if self.reads.close():
            self._send_heartbeats()
            self._confirm_reads()
        self._replicate()
        return None

    # Proposals

    def propose(self, data: bytes) -> EntryId:
        """Append a group of commands. Thesis §3.5."""
        raft = self._raft
        if self._transfer_target:
            raise TransferInProgress(f"leadership is moving to {self._transfer_target}")
        if len(data) > raft.config.entry_bytes_max:
            raise PayloadTooLarge(f"{len(data)} bytes, at most {raft.config.entry_bytes_max}")
        uncommitted = self._uncommitted_bytes()
        if uncommitted and uncommitted + len(data) > raft.config.uncommitted_bytes_max:
            raise Busy(f"{uncommitted} bytes are not yet committed")
        return raft.append_own(_COMMANDS, data)

    def _uncommitted_bytes(self) -> int:
        """Bytes of this term's entries that are not committed; what earlier terms left does not count."""
        log = self._raft.log
        return log.size(Index(max(log.commit, self._first_own) + 1), Index(log.last + 1))

    # Replication

    def _replicate(self) -> None:
        """Send each peer what it lacks, as far as its window allows. Thesis §3.5, §10.2.1."""
        log = self._raft.log
        last, commit = log.last, log.commit
        for peer, progress in self._raft.progress.items():
            state = progress.state
            if progress.loading or progress.paused or state is _SNAPSHOT:
                continue
            if progress.next < log.first:
                self._request_snapshot(peer, progress)
            elif state is _REPLICATE:
                sent_to = progress.next
                while progress.next <= last and not progress.inflights.is_full:
                    if not self._send_next(peer, progress):
                        break
                if progress.next == sent_to and progress.sent_commit < min(commit, sent_to - 1):
                    self._send(peer, progress, [])
            else:
                self._send_next(peer, progress)

    def _send_next(self, peer: NodeId, progress: Progress) -> bool:
        """Send the next entries, or have them loaded; whether an Append has left."""
        raft = self._raft
        log, lo = raft.log, progress.next
        hi = Index(log.last + 1)
        if lo == hi:
            self._send(peer, progress, [])
            return True
        bytes_max = raft.config.append_bytes_max
        if lo < log.tail_first:
            self._next_load += 1
            progress.loading = self._next_load
            raft.out.loads.append(LoadEntries(progress.loading, peer, lo, min(hi, log.tail_first), bytes_max))
            return False
        entries = log.slice(lo, log.reach(lo, hi, bytes_max))
        self._send(peer, progress, entries or [])
        return True

    def _send(self, peer: NodeId, progress: Progress, entries: list[Entry]) -> None:
        raft = self._raft
        prev_index = Index(progress.next - 1)
        prev_term, commit = raft.log.known_term(prev_index), raft.log.commit
        raft.out.messages.append(
            Append(*raft.route_to(peer), prev_index, prev_term, commit, self.reads.position, entries)
        )
        if progress.state is _PROBE:
            progress.paused = True
            return
        progress.sent_commit = commit
        if entries:
            last = entries[-1].index
            progress.next = Index(last + 1)
            progress.inflights.add(last, sum(len(entry.data) for entry in entries))

    def entries_loaded(self, request: LoadEntries, entries: Sequence[Entry] | None) -> None:
        progress = self._raft.progress.get(request.peer)
        if progress is None or progress.loading != request.id:
            return
        progress.loading = 0
        if entries is None:
            self._request_snapshot(request.peer, progress)
        elif entries and progress.next == request.lo and not progress.inflights.is_full:
            require(
                entries[0].index == request.lo and entries[-1].term == self._raft.log.term(entries[-1].index),
                "what was loaded is what the log holds",
                lo=request.lo,
                loaded=entries[0].index,
            )
            self._send(request.peer, progress, list(entries))

    def _on_append_reply(self, reply: AppendReply) -> None:
        """Advance ``match`` on an acknowledgement, and move ``next`` back on a rejection. Thesis §3.5."""
        progress = self._note_contact(reply.src, reply.read_position)
        if progress is None:
            return
        log = self._raft.log
        if reply.rejected and 0 < reply.match <= progress.match:
            progress.forget_match(Index(log.last + 1))
            return
        if reply.rejected:
            resume_from = reply.hint_index
            if reply.hint_term:
                resume_from, _ = log.newest_at_most(reply.hint_index, reply.hint_term)
            progress.rejected(reply.rejected_index, resume_from)
            return
        match = reply.match
        if match > log.last:
            # The follower has committed entries that this log lacks. The next probe makes it stop.
            progress.forget_match(Index(log.last + 1))
            return
        is_news = progress.accepted(match)
        if progress.state is _REPLICATE:
            progress.inflights.free_to(match)
        elif progress.state is _PROBE:
            if match == progress.match:
                progress.become_replicate()
        elif progress.match + 1 >= log.first or (
            progress.snapshot is not None and progress.match >= progress.snapshot.index
        ):
            # However it got there: the report that the snapshot arrived may be lost (etcd-io/raft #110).
            progress.become_replicate()
        if is_news:
            self.advance_commit()
            self._hand_over_when_ready()

    def _on_heartbeat_reply(self, reply: HeartbeatReply) -> None:
        """A sign of life: what was lost is sent again. Thesis §3.5."""
        progress = self._note_contact(reply.src, reply.read_position)
        if progress is None:
            return
        raft = self._raft
        if progress.state is _PROBE:
            progress.paused = False
        elif progress.state is _SNAPSHOT:
            if (
                progress.snapshot is not None
                and raft.now - progress.snapshot_offered >= raft.config.election_timeout_us
            ):
                self._offer_snapshot(reply.src, progress, progress.snapshot)
        elif progress.match_at_heartbeat == progress.match < progress.next - 1 and (
            progress.next >= raft.log.first
        ):
            # Nothing has arrived since the last heartbeat. If it was lost, an empty Append will be refused.
            self._send(reply.src, progress, [])
        progress.match_at_heartbeat = progress.match

    def unreachable(self, peer: NodeId) -> None:
        progress = self._raft.progress.get(peer)
        if progress is not None and progress.state is _REPLICATE:
            progress.become_probe()

    def _note_contact(self, peer: NodeId, read_position: int) -> Progress | None:
        """A peer was heard and has echoed ``read_position``; None when it is no member any more."""
        progress = self._raft.progress.get(peer)
        if progress is not None:
            progress.contact = self._raft.now
            if read_position > progress.read_position:
                progress.read_position = read_position
                self._confirm_reads()
        return progress

    def _send_heartbeats(self) -> None:
        """Each carries the commit index only as far as the peer is known to have the log. Thesis §3.5."""
        raft = self._raft
        commit, position = raft.log.commit, self.reads.position
        for peer, progress in raft.progress.items():
            raft.out.messages.append(Heartbeat(*raft.route_to(peer), min(progress.match, commit), position))

    # Commit

    def advance_commit(self) -> None:
        """Commit what a quorum has on disk, this leader's disk being one of them (thesis §10.2.1).

        Only entries of the own term are committed by counting; older ones go with them. Thesis §3.6.2.
        """
        raft = self._raft
        log = raft.log
        matches: dict[NodeId, int] = {peer: progress.match for peer, progress in raft.progress.items()}
        matches[raft.node] = log.durable
        reached = Index(committed_index(raft.membership, matches))
        if reached <= log.commit or log.term(reached) != raft.term:
            return
        was_first = log.commit < self._first_own
        raft.advance_commit(reached)
        if was_first:
            self.reads.unpark(reached)

    def _has_committed(self) -> bool:
        """Whether an entry of this term is committed, so that the commit index is known. Thesis §6.4."""
        return self._raft.log.commit >= self._first_own

    # Leadership transfer

    def transfer(self, target: NodeId) -> None:
        """Nothing is proposed until the target leads or the time is over. Thesis §3.10."""
        raft = self._raft
        if not is_voter(raft.membership, target):
            raise UnknownMember(f"no voter {target}")
        if target == raft.node:
            self._transfer_target = NO_NODE
            return
        self._transfer_target = target
        self._transfer_deadline = Instant(raft.now + raft.config.election_timeout_us)
        self._hand_over_when_ready()

    def _hand_over_when_ready(self) -> None:
        """Tell the target to campaign once it has everything, and at each heartbeat. Thesis §3.10."""
        raft = self._raft
        progress = raft.progress.get(self._transfer_target)
        if progress is not None and progress.match == raft.log.last:
            raft.out.messages.append(TimeoutNow(*raft.route_to(self._transfer_target)))

    # Membership

    def change_membership(self, change: ConfigChange, based_on: Index) -> EntryId:
        """One change at a time, made for the membership in force, effective when appended. Thesis §4.1.

        Without an own-term commit two leaders could each change the same old membership: Ongaro's correction
        of the single-server change, raft-dev 2015.
        """
        raft = self._raft
        if self._transfer_target:
            raise TransferInProgress(f"leadership is moving to {self._transfer_target}")
        if raft.configs.index > raft.log.commit or raft.membership.outgoing or not self._has_committed():
            raise ChangePending("another change, or this term's first entry, is not committed yet")
        if based_on != raft.configs.index:
            raise ConfigMoved(f"the membership is that of {raft.configs.index}, not of {based_on}")
        if isinstance(change, Promote):
            self._require_caught_up(change.id)
        self._extend_beyond_all_ids()
        return self._append_membership(Changer(raft.membership, Index(raft.log.last + 1)).simple(change))

    def _require_caught_up(self, id: NodeId) -> None:
        """A learner votes only when it would not hold up the next commit. Thesis §4.2.1.

        :raises UnknownMember: when there is no such learner. :raises NotCaughtUp: when it lags, or is silent.
        """
        raft = self._raft
        progress = raft.progress.get(id)
        if progress is None or id not in raft.membership.learners:
            raise UnknownMember(f"no learner {id}")
        lag = raft.log.last - progress.match
        if progress.state is not _REPLICATE or lag > raft.config.promote_lag_max:
            raise NotCaughtUp(f"learner {id} is {lag} entries behind")
        silent_us = raft.now - progress.contact
        if silent_us >= raft.config.election_timeout_us:
            raise NotCaughtUp(f"learner {id} was last heard {silent_us} us ago")

    def _extend_beyond_all_ids(self) -> None:
        """Bring the log's end above every id, so that no index can ever name a second replica.

        Ids given at bootstrap may exceed the first indexes; all later ones are indexes themselves.
        Thesis §4.1.

        :raises MembershipError: when that would take too many empty entries.
        """
        raft = self._raft
        greatest = max(everybody(raft.membership))
        if greatest - raft.log.last > _ID_GAP_MAX:
            raise MembershipError(f"replica id {greatest} is far beyond the log's end {raft.log.last}")
        while raft.log.last < greatest:
            raft.append_own(EntryKind.NOOP, b"")

    def _append_membership(self, membership: Membership) -> EntryId:
        """Follow the effective membership; a smaller quorum may have been reached already. Thesis §4.1."""
        raft = self._raft
        entry = raft.append_own(EntryKind.CONFIG, encode_membership(membership))
        raft.adopt_membership(entry.index, membership)
        self._track_members()
        if not is_voter(membership, self._transfer_target):
            self._transfer_target = NO_NODE
        self.advance_commit()
        self._confirm_reads()
        return entry

    def _track_members(self) -> None:
        raft = self._raft
        members = everybody(raft.membership) - {raft.node}
        for peer in raft.progress.keys() - members:
            del raft.progress[peer]
        for peer in sorted(members - raft.progress.keys()):
            raft.progress[peer] = Progress(
                next=Index(raft.log.last + 1),
                inflights=Inflights(raft.config.inflight_messages_max, raft.config.inflight_bytes_max),
                contact=raft.now,
            )

    def _leave_joint(self) -> None:
        """The joint membership is committed: only the incoming voters go on. Thesis §4.3."""
        raft = self._raft
        self._append_membership(Changer(raft.membership, Index(raft.log.last + 1)).leave_joint())

    def _hand_over_when_removed(self) -> None:
        """The removal of this leader is committed, without its own vote. Thesis §4.2.2."""
        raft = self._raft
        self._replicate()
        voters = sorted(raft.membership.voters & raft.progress.keys())
        best = max(voters, key=lambda voter: raft.progress[voter].match)
        raft.out.messages.append(TimeoutNow(*raft.route_to(best)))

    # Snapshots

    def _request_snapshot(self, peer: NodeId, progress: Progress) -> None:
        """Ask for a snapshot for a peer that is there; otherwise wait for a sign of life. Thesis §5."""
        raft = self._raft
        if raft.now - progress.contact >= raft.config.election_timeout_us:
            progress.become_probe()
            progress.paused = True
            return
        progress.become_snapshot()
        raft.snapshot_requests.append(SnapshotWanted(peer))

    def snapshot_ready(self, peer: NodeId, meta: SnapshotMeta | None) -> None:
        progress = self._raft.progress.get(peer)
        if progress is None or progress.state is not _SNAPSHOT or progress.snapshot is not None:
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
        """The transfer ended; the peer's own reply will say that it is installed. Thesis §5."""
        progress = self._raft.progress.get(peer)
        if progress is None or progress.state is not _SNAPSHOT:
            return
        if ok:
            progress.become_probe()
            progress.paused = True
        else:
            progress.abandon_snapshot()

    # Reads

    def read(self, read: PendingRead) -> None:
        """Confirm a read with the next round of heartbeats, once the commit index is known. Thesis §6.4."""
        if not self._has_committed():
            self.reads.park(read)
        else:
            self.reads.add(read, self._raft.log.commit)

    def _confirmed_position(self) -> int:
        """The read position that a quorum has echoed. Thesis §6.4."""
        raft = self._raft
        positions: dict[NodeId, int] = {
            peer: progress.read_position for peer, progress in raft.progress.items()
        }
        positions[raft.node] = self.reads.position
        return committed_index(raft.membership, positions)

    def _confirm_reads(self) -> None:
        if not len(self.reads):
            return
        for read, index in self.reads.confirm(self._confirmed_position()):
            self._answer_read(read, index)

    def _answer_read(self, read: PendingRead, index: Index) -> None:
        """``index`` is 0 where the read failed."""
        raft = self._raft
        if read.origin != LOCAL:
            raft.reply(ReadReply(*raft.route_to(read.origin), read.id, index))
        elif index:
            raft.out.reads.append(ReadConfirmed(read.id, index))
        else:
            raft.out.failed_reads.append(read.id)
