"""One replica's Raft: messages, time and requests go in, everything that follows from them comes out.

Deterministic, and without clock, I/O or randomness of its own. One turn of the host is: ``observe`` the
time, hand in what has come, ``expire`` what is due, and carry out what ``ready`` returns. The inbox comes
before the timers, so that a process that was paused does not campaign on stale news.

::

    FOLLOWER ── silence ──▶ PRE_CANDIDATE ── could win ──▶ CANDIDATE ── votes of a quorum ──▶ LEADER
       │                                                       ▲
       └────────── its leader hands over (TimeoutNow) ─────────┘
    and back to FOLLOWER: by a higher term, by a leader of this term, by votes that are lost, and as a leader
    that hears no quorum or is removed

The rules:

1. A role is an object that knows `RaftState` and nothing of this module: `Follower`, `Candidate` (before and
   in its election), `Leader`. Each of its steps *returns* the role to take next, or None to keep it.
2. `RaftCore` alone changes role, term and leader, and looks at a message's term before any role does.
3. What is said once per turn (Appends, acknowledgements, requests for reads) is said by ``finish_turn``.
4. A promise leaves when it is durable: `RaftState.reply` and ``Ready.messages_after_persist``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftcore.core.config import CoreConfig
from raftcore.core.election import Candidate, may_raise_term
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


class RaftCore:
    """The consensus of one replica. Not for several threads; every method runs to completion."""

    def __init__(self, config: CoreConfig, recovered: Recovered, rng: Random) -> None:
        """Start from what the log store found.

        :raises DataLost: when the state machine or the hard state knows of entries that the log lost, or the
            state machine lacks entries that the log no longer has.
        """
        self.state = RaftState(config, recovered, rng)
        self._role: Follower | Candidate | Leader = Follower(self.state)
        self._has_started = False
        self._next_read = 0
        self._told_role = (self.state.role, self.state.term, self.state.leader)

    # Time

    def observe(self, now: Instant) -> None:
        """Set the time; fires nothing."""
        state = self.state
        if not self._has_started:
            self._has_started = True
            state.now = state.started_at = now
            state.draw_election_timer()
        elif now > state.now:
            state.now = now

    def deadline(self) -> Instant:
        """When ``expire`` has something to do next, unless something comes before."""
        if not self._has_started:
            return self.state.now
        own = self._role.deadline()
        reads = self.state.forwarded_reads.deadline
        return own if reads is None else min(own, reads)

    def expire(self) -> None:
        """Fire the timers that are due."""
        self._become(self._role.expire())
        self.state.out.failed_reads += self.state.forwarded_reads.expire(self.state.now)

    def advance_heartbeat(self, now: Instant) -> None:
        """Of a leader: let the next heartbeat leave at ``now``, with those of other shards, if it is near."""
        if isinstance(self._role, Leader):
            self._role.advance_heartbeat(now)

    # Messages

    def step(self, message: Message) -> None:
        """Take in one message; a stale one changes nothing.

        :raises WrongReplica: when it is for another replica or shard.
        :raises Diverged: when it conflicts with this replica's committed entries; the shard must stop.
        """
        state = self.state
        if message.dst != state.node or message.shard != state.shard:
            raise WrongReplica(f"message for {message.shard}/{message.dst} at {state.shard}/{state.node}")
        if message.term != state.term and not self._settle_term(message):
            return
        if isinstance(message, _FROM_LEADER):
            self._hear_leader(message.src)
        self._become(self._role.step(message))

    def _settle_term(self, message: Message) -> bool:
        """A higher term makes a follower, a lower one is turned away; whether the message still counts.

        Thesis §3.3. Pre-votes and refusals of strangers never change the term. Nor does the grant of a
        pre-vote: it carries the term that was asked for, in which nobody is yet. Thesis §9.6.
        """
        state = self.state
        match message:
            case PreVote() | NotMember():
                return True
            case Vote():
                if message.term > state.term and may_raise_term(state, message):
                    self._follow(message.term, NO_NODE)
                return True
            case _ if message.term > state.term:
                if not (isinstance(message, PreVoteReply) and message.granted):
                    self._follow(message.term, NO_NODE)
                return True
            # Free those who are stuck at a lower term: a deposed leader, a reader of its reads. Thesis §3.3.
            case Append() | Heartbeat() | Snapshot():
                state.reply(HeartbeatReply(*state.route_to(message.src), 0))
            case ReadRequest():
                state.refuse_read(message)
            case _:
                pass
        return False

    def _hear_leader(self, src: NodeId) -> None:
        """``src`` leads this term. Thesis §3.4. :raises InvariantViolation: when somebody else does too."""
        state = self.state
        require(
            state.leader in (NO_NODE, src) and state.role is not Role.LEADER,
            "a term has one leader",
            term=state.term,
            known=state.leader,
            other=src,
        )
        if state.role is not Role.FOLLOWER or state.leader != src:
            self._follow(state.term, src)
        state.hear_leader()

    def answer_while_installing(self, message: Message) -> HeartbeatReply | None:
        """The answer to a heartbeat while the host replaces log and state, and ``step`` has to wait."""
        return self._role.answer_while_installing(message) if isinstance(self._role, Follower) else None

    # Roles

    def _become(self, role: Role | None) -> None:
        """Take the role that a step has led to, and those that it leads to at once."""
        state = self.state
        while role is not None:
            former = state.role
            if role is Role.LEADER:
                self._lead()
                return
            self._follow(Term(state.term + (role is Role.CANDIDATE)), NO_NODE)
            if role is Role.FOLLOWER:
                return
            state.role = role
            self._role = candidate = Candidate(state)
            if role is Role.PRE_CANDIDATE:
                role = candidate.ask_for_pre_votes()
            else:
                state.vote = state.node
                # Who did not ask for pre-votes was told to campaign by the leader. Thesis §3.10.
                candidate.ask_for_votes(transfer=former is Role.FOLLOWER)
                return

    def _follow(self, term: Term, leader: NodeId) -> None:
        """Step down, or follow another leader or term; reads that waited for the old one fail.

        Thesis §3.3.
        """
        state, former = self.state, self._role
        require(term >= state.term, "the term never falls", term=state.term, to=term)
        if term > state.term:
            state.term = term
            state.vote = NO_NODE
        if state.leader != leader:
            state.out.failed_reads += state.forwarded_reads.fail()
        state.role = Role.FOLLOWER
        state.leader = leader
        state.progress = {}
        state.draw_election_timer()
        self._role = Follower(state)
        if isinstance(former, Leader):
            former.resign()

    def _lead(self) -> None:
        state = self.state
        require(
            state.role is Role.CANDIDATE and state.writes.durable_vote == (state.term, state.node),
            "only a candidate whose vote is durable becomes leader",
            role=state.role,
            term=state.term,
        )
        state.role = Role.LEADER
        state.leader = state.node
        state.installing = None
        self._role = Leader(state)

    # Requests of the host

    def propose(self, data: bytes) -> EntryId:
        """Append a group of commands.

        :raises NotLeader: this replica does not lead.
        :raises TransferInProgress: leadership is being handed over.
        :raises PayloadTooLarge: the group exceeds ``entry_bytes_max``.
        :raises Busy: too much is uncommitted.
        """
        return self._leading().propose(data)

    def change_membership(self, change: ConfigChange, based_on: Index) -> EntryId:
        """Append a membership, effective at once; ``based_on`` is the ``membership_index`` it was made for.

        :raises NotLeader: this replica does not lead.
        :raises TransferInProgress: leadership is being handed over.
        :raises ChangePending: another change, or this term's first entry, is not committed yet.
        :raises ConfigMoved: the membership is not the one the change was based on.
        :raises NotCaughtUp: the learner to promote lags too far behind.
        :raises UnknownMember: the change names nobody whom it could apply to.
        :raises WouldRemoveLastVoter: nobody would be left to vote.
        """
        return self._leading().change_membership(change, based_on)

    def transfer_leadership(self, target: NodeId) -> None:
        """Hand over to ``target`` as soon as it has everything; given up after an election timeout.

        A second request replaces the first; this replica itself as the target calls it off. Thesis §3.10.

        :raises NotLeader: this replica does not lead.
        :raises UnknownMember: ``target`` does not vote.
        """
        self._leading().transfer(target)

    def read(self) -> int:
        """Begin a linearizable read; its id comes back in ``Ready.reads`` or ``Ready.failed_reads``.

        :raises NotLeader: no leader is known.
        :raises Busy: too many reads are pending.
        """
        role, forwarded = self._role, self.state.forwarded_reads
        if self.state.leader == NO_NODE:
            raise NotLeader
        if (role.reads if isinstance(role, Leader) else forwarded).is_full:
            raise Busy("too many reads are pending")
        self._next_read += 1
        if isinstance(role, Leader):
            role.read(PendingRead(LOCAL, self._next_read))
        else:
            forwarded.add(self._next_read)
        return self._next_read

    def _leading(self) -> Leader:
        if not isinstance(self._role, Leader):
            raise NotLeader(self.state.leader)
        return self._role

    # Reports of the host

    def persisted(self, token: Token) -> None:
        """The write ``token`` and all before it are durable."""
        state, role = self.state, self._role
        last = state.writes.persisted(token)
        if last > state.log.durable:
            state.log.advance_durable(last)
            if isinstance(role, Leader):
                role.advance_commit()
        if isinstance(role, Candidate):
            self._become(role.persisted())

    def applied_to(self, index: Index) -> None:
        """The state machine has applied everything up to ``index``."""
        self.state.log.advance_applied(index)

    def entries_loaded(self, request: LoadEntries, entries: Sequence[Entry] | None) -> None:
        """The answer to a `LoadEntries`; None when they are compacted away."""
        if isinstance(self._role, Leader):
            self._role.entries_loaded(request, entries)

    def unreachable(self, peer: NodeId) -> None:
        """Messages to ``peer`` were lost."""
        if isinstance(self._role, Leader):
            self._role.unreachable(peer)

    def compacted(self, first: Index) -> None:
        """The log store has dropped everything below ``first``."""
        self.state.compact(first)

    def snapshot_ready(self, peer: NodeId, meta: SnapshotMeta | None) -> None:
        """The answer to a `SnapshotWanted`; None when there is none to be had now."""
        if isinstance(self._role, Leader):
            self._role.snapshot_ready(peer, meta)

    def snapshot_sent(self, peer: NodeId, ok: bool) -> None:
        """``peer`` has pulled the whole snapshot, or has given up."""
        if isinstance(self._role, Leader):
            self._role.snapshot_sent(peer, ok)

    def snapshot_installed(self, meta: SnapshotMeta) -> None:
        """State machine and log bounds were replaced, durably, by this snapshot. Thesis §5.

        Right before the replacement a host asks the state: ``installing`` names another snapshot, or none,
        when this one is no longer wanted; ``keeps_log`` says whether the log behind it stays.
        """
        self.state.install(meta)
        if isinstance(self._role, Follower):
            self._role.installed(meta.index)

    # Output

    def ready(self) -> Ready | None:
        """Everything produced since the last call, or None."""
        self._become(self._role.finish_turn())
        state, out = self.state, self.state.out
        if state.is_repairing:
            state.finish_repair_if_complete()
        out.write = state.writes.take(
            state.term, state.vote, state.configs, commit_may_wait=bool(out.messages_after_persist)
        )
        out.committed = state.log.hand_out(state.config.committed_bytes_max)
        if state.snapshot_requests:
            out.snapshot = state.snapshot_requests.popleft()
        role = (state.role, state.term, state.leader)
        if role != self._told_role:
            self._told_role = role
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
