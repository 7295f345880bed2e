"""The entry point of the Raft algorithm for one replica.

`RaftCore` is deterministic and has no clock, I/O or source of randomness. The host drives it in a loop. In
each iteration (a *turn*), the host sets the time with ``observe``, passes in messages and requests, runs the
timers with ``expire``, and performs the actions that ``ready`` returns. Messages are handled before timers,
so that a process that was paused does not start an election while heartbeats are waiting to be read.

::

    FOLLOWER ── timeout ──▶ PRE_CANDIDATE ── pre-vote won ──▶ CANDIDATE ── election won ──▶ LEADER
       │                                                          ▲
       └──────────── leadership transfer (TimeoutNow) ────────────┘

A replica returns to FOLLOWER when it sees a higher term, receives a message from the leader of its term, or
loses an election. A leader also steps down when it loses contact with a quorum or is removed.

Design rules:

1. Each role is an object that depends on `RaftState` but not on this module: `Follower`, `Candidate` (for
   both the pre-vote and the election) and `Leader`. Its methods *return* the next role, or None to keep the
   current one.
2. Only `RaftCore` changes the role, term and leader. It checks a message's term before any role sees the
   message.
3. ``finish_iteration`` sends the batched messages: appends, acknowledgements and read requests.
   `RaftCore.is_idle` lets the host skip an iteration that would have no effect.
4. A message is sent only after the term, vote and entries that it confirms are durable. See `RaftState.reply`
   and ``Ready.messages_after_persist``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftcore.core.config import CoreConfig
from raftcore.core.election import Candidate, can_raise_term
from raftcore.core.errors import Busy, NotLeader, WrongReplica, require
from raftcore.core.follower import Follower
from raftcore.core.leader import Leader
from raftcore.core.messages import (
    Append,
    Heartbeat,
    HeartbeatReply,
    Message,
    NotMember,
    PreVote,
    PreVoteReply,
    ReadRequest,
    Snapshot,
    Vote,
)
from raftcore.core.reads import LOCAL, PendingRead
from raftcore.core.ready import LoadEntries, Ready, RoleChange
from raftcore.core.state import RaftState
from raftcore.core.types import (
    NO_LOG,
    NO_NODE,
    ConfigChange,
    Entry,
    EntryId,
    Index,
    Instant,
    NodeId,
    Recovered,
    Role,
    SnapshotMeta,
    Term,
    Token,
)

if TYPE_CHECKING:
    from random import Random

_FROM_LEADER = (Append, Heartbeat, Snapshot)
_FOLLOWER = Role.FOLLOWER


class RaftCore:
    """The Raft state machine of one replica. It is not thread-safe, and its methods never block."""

    def __init__(self, config: CoreConfig, recovered: Recovered, rng: Random) -> None:
        """Initialize the replica as a follower.

        Args:
            config: Timeouts and size limits.
            recovered: The state that was read from the log store.
            rng: The source of randomness for election timeouts and read request ids.

        Raises:
            DataLost: If the applied or commit index is past the end of the log, or if the state machine needs
                entries that have been compacted.
        """
        self.state = RaftState(config, recovered, rng)
        self._role: Follower | Candidate | Leader = Follower(self.state)
        self._has_started = False
        self._next_read = 0
        self._store_commit_at = 0
        """The time from which a new commit index is stored even if there is nothing else to write.

        It needs no timer, because heartbeats cause regular iterations.
        """
        self._reported_role = (self.state.role, self.state.term, self.state.leader)

    # Time

    def observe(self, now: Instant) -> None:
        """Set the current time. Timers do not fire until `expire` is called."""
        state = self.state
        if not self._has_started:
            # The core has no clock, so the election timer cannot start before the first call.
            self._has_started = True
            state.now = now
            state.started_at = now
            state.randomize_election_timeout()
        elif now > state.now:
            state.now = now

    def deadline(self) -> Instant:
        """Return the time at which `expire` must next be called. Any new input may change it."""
        if not self._has_started:
            return self.state.now

        deadline = self._role.deadline()
        reads = self.state.forwarded_reads
        if reads.count:
            # Reads that have not been sent to the leader have no deadline yet.
            reads_deadline = reads.deadline
            if reads_deadline:
                deadline = min(deadline, reads_deadline)
        return deadline

    def expire(self) -> None:
        """Fire the timers that are due."""
        self._become(self._role.expire())
        self.state.out.failed_reads += self.state.forwarded_reads.expire(self.state.now)

    def advance_heartbeat(self, now: Instant) -> None:
        """Move the leader's next heartbeat forward to ``now`` if it is due soon. Do nothing in other roles.

        This lets the host send the heartbeats of several shards together.
        """
        if isinstance(self._role, Leader):
            self._role.advance_heartbeat(now)

    # Messages

    def step(self, message: Message) -> None:
        """Handle one message from another replica. Stale messages have no effect.

        Raises:
            WrongReplica: If the message is addressed to another replica or shard.
            Diverged: If the message conflicts with this replica's committed entries. The shard must stop.
        """
        state = self.state
        if message.dst != state.node or message.shard != state.shard:
            raise WrongReplica(
                f"replica {state.node} of shard {state.shard} received a message for replica {message.dst} "
                f"of shard {message.shard}"
            )
        if message.term != state.term and not self._handle_term_mismatch(message):
            return

        if isinstance(message, _FROM_LEADER):
            # Only a leader sends these messages, and the message's term is now the current term.
            if state.leader != message.src or state.role is not _FOLLOWER:
                self._follow(message.src)
            state.record_leader_contact()

        next_role = self._role.step(message)
        if next_role is not None:
            self._become(next_role)

    def _handle_term_mismatch(self, message: Message) -> bool:
        """Handle a message whose term is not the current term, and return False if it must be dropped.

        A higher term makes this replica a follower, and a message with a lower term is rejected (thesis
        §3.3). `PreVote` and `NotMember` never change the term. Neither does a granted pre-vote, because it
        carries the requested term, which no replica has entered yet. Thesis §9.6.
        """
        state = self.state
        match message:
            case PreVote() | NotMember():
                return True
            case Vote():
                # The role handles every vote request, including one that is stale or must be ignored.
                if message.term > state.term and can_raise_term(state, message):
                    self._become_follower(message.term, NO_NODE)
                return True
            case _ if message.term > state.term:
                is_granted_pre_vote = isinstance(message, PreVoteReply) and message.granted
                if not is_granted_pre_vote:
                    self._become_follower(message.term, NO_NODE)
                return True
            # The remaining cases have a lower term. Reply with the current term, so that a deposed leader or
            # a follower waiting for a read does not remain stuck in an old term. Thesis §3.3.
            case Append() | Heartbeat() | Snapshot():
                state.reply(HeartbeatReply(*state.route_to(message.src), 0))
            case ReadRequest():
                state.reject_read(message)
            case _:
                pass
        return False

    def _follow(self, src: NodeId) -> None:
        """Become a follower of ``src``, the leader of the current term. Thesis §3.4.

        Raises:
            InvariantViolation: If another replica is already the leader of this term.
        """
        state = self.state
        require(
            state.leader in (NO_NODE, src),
            "a term must have at most one leader",
            term=state.term,
            known=state.leader,
            other=src,
        )
        require(state.role is not Role.LEADER, "a leader must not follow in its own term", term=state.term)
        self._become_follower(state.term, src)

    def reply_while_installing(self, message: Message) -> HeartbeatReply | None:
        """Return the reply to a heartbeat while a snapshot is being installed and `step` cannot be called.

        Return None if the message cannot be handled until the installation is complete.
        """
        if not isinstance(self._role, Follower):
            return None
        return self._role.reply_while_installing(message)

    # Roles

    def _become(self, role: Role | None) -> None:
        """Switch to ``role``, or do nothing if it is None.

        Further role changes can follow in the same call. For example, a sole voter wins its pre-vote
        immediately.
        """
        state = self.state
        while role is not None:
            previous = state.role
            if role is Role.LEADER:
                self._become_leader()
                return

            # Every other role starts as a follower without a leader. Only a real election starts a new term.
            term = Term(state.term + 1) if role is Role.CANDIDATE else state.term
            self._become_follower(term, NO_NODE)
            if role is Role.FOLLOWER:
                return

            state.role = role
            candidate = Candidate(state)
            self._role = candidate
            if role is Role.PRE_CANDIDATE:
                role = candidate.request_pre_votes()
            else:
                # The candidate's own vote is counted in `persisted`, once it is durable.
                state.vote = state.node
                # A follower skips the pre-vote only in a leadership transfer. Thesis §3.10.
                candidate.request_votes(transfer=previous is Role.FOLLOWER)
                return

    def _become_follower(self, term: Term, leader: NodeId) -> None:
        """Become a follower of ``leader`` in ``term``, and fail reads that waited for the previous leader.

        Thesis §3.3.
        """
        state = self.state
        previous = self._role
        require(term >= state.term, "the term must not decrease", term=state.term, to=term)

        if term > state.term:
            # A vote is valid only in the term in which it was cast.
            state.term = term
            state.vote = NO_NODE
        if state.leader != leader:
            state.out.failed_reads += state.forwarded_reads.fail()

        state.role = Role.FOLLOWER
        state.leader = leader
        state.progress = {}
        state.randomize_election_timeout()
        self._role = Follower(state)

        if isinstance(previous, Leader):
            previous.resign()

    def _become_leader(self) -> None:
        state = self.state
        require(state.role is Role.CANDIDATE, "only a candidate may become the leader", role=state.role)
        require(
            state.writes.durable_vote == (state.term, state.node),
            "a candidate's vote must be durable before it becomes the leader",
            term=state.term,
        )

        state.role = Role.LEADER
        state.leader = state.node
        state.installing = None
        self._role = Leader(state)

    # Requests from the host

    def propose(self, data: bytes) -> EntryId:
        """Append an encoded group of commands to the log, and return the id of the new entry.

        Raises:
            NotLeader: If this replica is not the leader.
            TransferInProgress: If leadership is being transferred.
            PayloadTooLarge: If ``data`` exceeds ``max_entry_bytes``.
            Busy: If the uncommitted entries would exceed ``max_uncommitted_bytes``.
        """
        return self._require_leader().propose(data)

    def append_probe(self) -> Index:
        """Append an empty entry, to test how quickly a quorum commits it. See `raftcore.core.stalls`.

        Returns:
            The index of the entry, or 0 if nothing was appended because leadership is being transferred.

        Raises:
            NotLeader: If this replica is not the leader.
        """
        return self._require_leader().append_probe()

    def change_membership(self, change: ConfigChange, based_on: Index) -> EntryId:
        """Append a membership change, which takes effect immediately, and return the id of its entry.

        Args:
            change: The change to apply.
            based_on: The ``membership_index`` of the membership that the caller expects to be current.

        Raises:
            NotLeader: If this replica is not the leader.
            TransferInProgress: If leadership is being transferred.
            ChangePending: If another change, or the first entry of this term, is not yet committed.
            StaleMembership: If ``based_on`` is not the index of the current membership.
            NotCaughtUp: If the learner to promote lags too far or is unreachable.
            UnknownMember: If the change does not name a replica that it can apply to.
            WouldRemoveLastVoter: If no voter would remain.
        """
        return self._require_leader().change_membership(change, based_on)

    def transfer_leadership(self, target: NodeId) -> None:
        """Transfer leadership to ``target`` as soon as it has the whole log.

        The transfer is aborted after an election timeout. A second request replaces the first, and passing
        this replica's own id cancels the transfer. Thesis §3.10.

        Raises:
            NotLeader: If this replica is not the leader.
            UnknownMember: If ``target`` is not a voter.
        """
        self._require_leader().transfer(target)

    def read(self, min_wait_us: int = 0) -> int:
        """Start a linearizable read, and return its id.

        The id is later reported in ``Ready.reads`` or ``Ready.failed_reads``. A follower waits for the
        leader's reply for one election timeout, or for ``min_wait_us`` if that is longer.

        Raises:
            NotLeader: If no leader is known.
            Busy: If too many reads are pending.
        """
        if self.state.leader == NO_NODE:
            raise NotLeader

        # A leader confirms the read itself, and a follower forwards it to the leader.
        role = self._role
        forwarded = self.state.forwarded_reads
        queue = role.reads if isinstance(role, Leader) else forwarded
        if queue.is_full:
            raise Busy("too many reads are pending")

        self._next_read += 1
        if isinstance(role, Leader):
            role.read(PendingRead(LOCAL, self._next_read))
        else:
            forwarded.add(self._next_read, max(min_wait_us, self.state.config.election_timeout_us))
        return self._next_read

    def _require_leader(self) -> Leader:
        if not isinstance(self._role, Leader):
            raise NotLeader(self.state.leader)
        return self._role

    # Notifications from the host

    def persisted(self, token: Token) -> None:
        """Record that the log write ``token`` and all earlier writes are durable."""
        state = self.state
        role = self._role

        last = state.writes.persisted(token)
        if last > state.log.durable:
            state.log.advance_durable(last)
            if isinstance(role, Leader):
                # The leader's own copy of the entries may complete a quorum.
                role.advance_commit()

        if isinstance(role, Candidate):
            # The write may have included the candidate's vote for itself.
            self._become(role.persisted())

    def applied_to(self, index: Index) -> None:
        """Record that the state machine has applied all entries up to ``index``."""
        self.state.log.advance_applied(index)

    def entries_loaded(self, request: LoadEntries, entries: Sequence[Entry] | None) -> None:
        """Deliver the result of a `LoadEntries` request. ``entries`` is None if they have been compacted."""
        if isinstance(self._role, Leader):
            self._role.entries_loaded(request, entries)

    def unreachable(self, peer: NodeId) -> None:
        """Record that messages to ``peer`` were lost, so that a leader resends the missing entries."""
        if isinstance(self._role, Leader):
            self._role.unreachable(peer)

    def compacted(self, first: Index) -> None:
        """Record that the log store has deleted all entries below ``first``."""
        self.state.compact(first)

    def snapshot_ready(self, peer: NodeId, meta: SnapshotMeta | None) -> None:
        """Deliver the result of a `CreateSnapshot` request.

        ``meta`` is None if no snapshot is available now.
        """
        if isinstance(self._role, Leader):
            self._role.snapshot_ready(peer, meta)

    def snapshot_sent(self, peer: NodeId, ok: bool) -> None:
        """Record that ``peer`` has downloaded the whole snapshot (``ok`` is true) or has given up."""
        if isinstance(self._role, Leader):
            self._role.snapshot_sent(peer, ok)

    def snapshot_installed(self, meta: SnapshotMeta) -> None:
        """Update the Raft state after the host has durably installed a snapshot. Thesis §5.

        Immediately before installing the snapshot, the host must check that `RaftState.installing` still
        refers to it. If not, the snapshot is no longer needed and must not be installed.
        `RaftState.keeps_log` determines whether the log entries after the snapshot are retained.
        """
        self.state.install(meta)
        if isinstance(self._role, Follower):
            self._role.installed(meta.index)

    # Output

    def is_idle(self) -> bool:
        """Return True if `ready` has nothing to return but entries to apply, and would set no timer."""
        if not self._role.is_idle():
            return False

        state = self.state
        out = state.out
        if out.messages or out.messages_after_persist or out.reads or out.failed_reads:
            return False
        if out.loads or out.membership or state.snapshot_requests:
            return False

        # `ready` also checks whether a repair is complete, reports a new role and writes changes to the log.
        if state.repair_target != NO_LOG:
            return False
        if (state.role, state.term, state.leader) != self._reported_role:
            return False
        commit_may_wait = state.now < self._store_commit_at
        return not state.writes.has_changes(state.term, state.vote, commit_may_wait=commit_may_wait)

    def ready(self, *, may_apply: bool = True) -> Ready | None:
        """Return the actions that the host must perform since the last call, or None if there are none.

        If ``may_apply`` is false, committed entries are left for a later call.
        """
        next_role = self._role.finish_iteration()
        if next_role is not None:
            self._become(next_role)

        state = self.state
        out = state.out
        if state.repair_target != NO_LOG:
            state.finish_repair_if_complete()

        # Messages that wait for an earlier write must not also wait for one that is never synced.
        commit_may_wait = state.now < self._store_commit_at or bool(out.messages_after_persist)
        if state.writes.has_changes(state.term, state.vote, commit_may_wait=commit_may_wait):
            out.write = state.writes.take(state.term, state.vote, state.configs)
            self._store_commit_at = state.now + state.config.commit_delay_us

        if may_apply and state.log.applying < state.log.commit:
            out.committed = state.log.next_apply_range(state.config.max_committed_bytes)
        if state.snapshot_requests:
            out.snapshot = state.snapshot_requests.popleft()

        role = (state.role, state.term, state.leader)
        if role != self._reported_role:
            self._reported_role = role
            out.role = RoleChange(*role)

        if not (
            out.messages
            or out.write
            or out.messages_after_persist
            or out.committed
            or out.reads
            or out.failed_reads
            or out.loads
            or out.snapshot
            or out.role
            or out.membership
        ):
            return None

        state.out = Ready()
        return out
