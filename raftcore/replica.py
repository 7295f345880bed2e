"""Batches client commands for the Raft core, and reports the outcome of each command exactly once.

This module performs no I/O. Instead, the host drives a `Replica` by repeating these steps:

1. Set the current time with ``observe``.
2. Pass each incoming message to ``step``.
3. Run the timers that are due with ``expire``.
4. Call ``take_actions`` until it returns None, to get the work that the host must perform.

Between iterations, the host reports completed work by calling ``persisted``, ``applied`` and ``loaded``.
It may skip the next iteration if ``is_idle`` is then true.

A leader may have at most ``max_rounds_in_flight`` uncommitted entries of its own. Whenever it has fewer, it
combines the queued commands into one new log entry. An idle leader therefore proposes a command immediately.
On a busy leader, each entry holds the commands that arrived while the previous entries were being replicated.
There is no batching timer.

Each command has exactly one of these outcomes:

- If the command is still queued when the replica loses leadership, it fails with `NotLeader`. It was never
  written to a log, so it cannot take effect.
- If the log entry that holds the command is applied, the command returns its result. The entry is identified
  by its index and the term in which it was proposed.
- If an entry from a different term is applied at that index, the command fails with `NotLeader`. Raft's
  Leader Completeness property guarantees that the command's own entry can then never be committed (Ongaro's
  Raft thesis, §3.6.3). The command does not fail merely because its entry was *overwritten* in the local log.
  Another replica may still have the entry, become the leader and commit it.
- Otherwise, the command fails with `OutcomeUnknown`. This happens when a timeout expires after the replica
  has lost leadership, or when the replica stops.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from heapq import heappop, heappush
from itertools import chain

from raftcore.core.codec import encode_group
from raftcore.core.errors import (
    Busy,
    NotLeader,
    OutcomeUnknown,
    PayloadTooLarge,
    RaftError,
    ReadFailed,
    TransferInProgress,
    require,
)
from raftcore.core.messages import Message
from raftcore.core.raft import RaftCore
from raftcore.core.ready import CreateSnapshot, InstallSnapshot, LoadEntries, Ready, WriteSet
from raftcore.core.state import RaftState
from raftcore.core.types import (
    ConfigChange,
    Entry,
    Index,
    Instant,
    Member,
    Membership,
    NodeId,
    Range,
    Role,
    SnapshotMeta,
    Term,
    Token,
)

_LEADER, _FOLLOWER = Role.LEADER, Role.FOLLOWER

_MAX_DELAYED_ENTRIES = 64
"""The number of committed entries at which a follower applies them without waiting for more."""

Done = Callable[[bytes | RaftError], None]
"""A callback that receives a command's result, or a `NotAccepted` or `OutcomeUnknown` error.

It is called exactly once.
"""

ReadDone = Callable[[Index | RaftError], None]
"""A callback that is called exactly once per linearizable read.

It receives the applied index at which the read is safe, or an error.
"""

ChangeDone = Callable[[Index | RaftError], None]
"""A callback that is called exactly once per membership change, with its committed log index or an error."""


@dataclass(slots=True)
class Actions:
    """The actions that a replica asks its host to perform in one loop iteration.

    The host must process them in this order:

    1. Send ``messages``.
    2. Pass ``write`` to the log store, without waiting for the disk.
    3. Send ``after_persist`` once that write is durable. If there is no write, wait for the most recent one.
    4. Apply the entries in ``apply``.
    """

    messages: list[Message] = field(default_factory=list)
    write: WriteSet | None = None
    after_persist: list[Message] = field(default_factory=list)
    apply: Sequence[Entry] = ()
    loads: list[LoadEntries] = field(default_factory=list)
    snapshot: CreateSnapshot | InstallSnapshot | None = None
    role_changed: bool = False
    membership_changed: bool = False


@dataclass(slots=True, frozen=True)
class ReplicaStatus:
    """A point-in-time view of a replica's Raft state, for status requests and metrics.

    Attributes:
        node: The replica's id.
        role: Its current Raft role.
        term: Its current term.
        leader: The id of the leader, or 0 if it is unknown.
        commit: The last log index that is known to be committed.
        applied: The last log index that the state machine has applied.
        last_index: The index of the last entry in the log.
        durable: The last log index that is durable on this replica.
        membership: The newest membership in the log, which may be uncommitted.
        membership_index: The index of the entry that introduced ``membership``.
        match: The last replicated index of each peer, if this replica is the leader.
        queued_commands: The number of commands that are not yet in a log entry.
        pending_commands: The number of commands that are in a log entry and wait for their outcome.
        pending_reads: The number of linearizable reads in progress.
    """

    node: NodeId
    role: Role
    term: Term
    leader: NodeId
    commit: Index
    applied: Index
    last_index: Index
    durable: Index
    membership: Membership
    membership_index: Index
    match: dict[NodeId, Index]
    """The last log index known to be replicated on each peer. Empty unless this replica is the leader."""
    queued_commands: int
    pending_commands: int
    pending_reads: int

    @property
    def is_awaiting_membership(self) -> bool:
        """Whether this replica has not yet received a membership that lists it.

        A replica's ID is the index of the entry that added it, so earlier memberships do not imply a removal.
        """
        members = self.membership.members
        is_listed = any(member.id == self.node for member in members)
        return not members or (not is_listed and self.membership_index < self.node)

    @property
    def leader_member(self) -> Member | None:
        """The member that this replica believes to be the leader, or None if it is unknown."""
        for member in self.membership.members:
            if member.id == self.leader:
                return member
        return None


@dataclass(slots=True, frozen=True)
class ReplicaLimits:
    """Limits on the queues and batches of a replica. Durations are in microseconds.

    Raises:
        ValueError: If a field is not positive. The message names every invalid field.
    """

    max_command_bytes: int = 8 << 20
    max_queued_bytes: int = 64 << 20
    max_queued_commands: int = 100_000
    max_group_bytes: int = 1 << 20
    max_group_commands: int = 10_000
    max_group_cost_us: int = 50_000
    """The maximum estimated time to apply all commands of one log entry, in microseconds.

    The limit exists because applying an entry cannot be interrupted. A single command may exceed it.
    """
    max_rounds_in_flight: int = 1
    max_unapplied_bytes: int = 64 << 20
    """The total size of proposed but unapplied entries, in bytes, at which the leader stops proposing
    queued commands.
    """
    max_apply_bytes: int = 8 << 20
    """The soft limit on the bytes that were passed to the state machine and are not yet applied."""
    max_reads: int = 100_000
    undecided_wait_us: int = 3_000_000
    """How long a proposed command waits for its outcome after leadership is lost, in microseconds.

    This is also the timeout of a linearizable read. The default is three election timeouts.
    """

    def __post_init__(self) -> None:
        problems = [
            f"{name} must be positive, got {getattr(self, name)}"
            for name in self.__slots__
            if getattr(self, name) <= 0
        ]
        if problems:
            raise ValueError("; ".join(problems))


class Replica:
    """One replica of a shard: a `RaftCore` plus the tracking of client commands and reads.

    It is not thread-safe. Callbacks run synchronously in the method that determines their outcome, and they
    may call the replica again.

    Args:
        core: The Raft algorithm of the replica.
        limits: The limits of its queues and batches.
        apply_delay_us: How long a follower may delay committed entries to apply them in batches, in
            microseconds. It never delays them while a read or a command waits for them.
    """

    def __init__(
        self, core: RaftCore, limits: ReplicaLimits = ReplicaLimits(), *, apply_delay_us: int = 0
    ) -> None:
        self.core = core
        self.state = core.state
        """The Raft state of the core. Callers must not modify it."""
        self._limits = limits
        self._now = Instant(0)
        self._queue = CommandQueue(limits.max_queued_bytes, limits.max_queued_commands)
        self._pending = PendingTable(limits.undecided_wait_us)
        self._reads = ReadTable(limits.undecided_wait_us, limits.max_reads)
        self._applier = Applier(core.state, limits.max_apply_bytes)

        self._apply_delay_us = apply_delay_us
        self._apply_by: Instant | None = None
        """The latest time at which the delayed entries are applied, or None if none are delayed."""
        self._next_batch_at = Instant(0)
        """The time from which the delayed entries are applied as soon as no log write is in flight."""

        self._stopped = False
        self._is_holding = False

    # Time and messages

    def observe(self, now: Instant) -> None:
        """Set the current time. Timers do not fire until `expire` is called."""
        self._now = now
        self.core.observe(now)

    def expire(self) -> None:
        """Run the Raft timers that are due, and fail the commands and reads that have timed out."""
        self.core.expire()
        for entry in self._pending.expire(self._now):
            entry.fail(unknown_outcome)
        self._reads.expire(self._now)

    def deadline(self) -> Instant:
        """Return the latest time at which `expire` must next be called."""
        deadline = self.core.deadline()
        if self._apply_by is not None and self._apply_by < deadline:
            deadline = self._apply_by
        if self._pending.orphans or self._reads.by_timeout:
            for timeout_at in (self._pending.timeout_at(), self._reads.timeout_at()):
                if timeout_at is not None and timeout_at < deadline:
                    deadline = timeout_at
        return deadline

    def step(self, message: Message) -> None:
        """Handle one message from another replica.

        Raises:
            WrongReplica: If the message is addressed to another replica. It is dropped.
            Diverged: If the message conflicts with this replica's committed entries. The shard must stop.
        """
        self.core.step(message)

    def unreachable(self, peer: NodeId) -> None:
        """Record that messages to ``peer`` were lost."""
        self.core.unreachable(peer)

    # Client calls

    def propose(self, command: bytes, done: Done, cost_us: int = 0) -> None:
        """Queue a command for replication.

        Args:
            command: The command for the state machine.
            done: Called exactly once with the result or an error, unless this method raises.
            cost_us: The estimated time to apply the command. See `ReplicaLimits.max_group_cost_us`.

        Raises:
            NotLeader: If this replica is not the leader or has stopped.
            PayloadTooLarge: If the command exceeds ``max_command_bytes``.
            Busy: If the command queue is full.
        """
        if self.state.role is not _LEADER or self._stopped:
            raise NotLeader(self.state.leader)
        if len(command) > self._limits.max_command_bytes:
            raise PayloadTooLarge(
                f"the command has {len(command)} bytes, which exceeds the limit of "
                f"{self._limits.max_command_bytes}"
            )
        self._queue.push(command, done, cost_us)

    def hold_commands(self) -> None:
        """Keep queued and new commands in the queue until `release_commands` is called."""
        self._is_holding = True

    def release_commands(self, *, discard: bool) -> None:
        """End `hold_commands`. If ``discard`` is true, the queued commands fail with `NotLeader`."""
        self._is_holding = False
        if discard:
            self._queue.fail_all(self._not_leader)

    def change_membership(self, change: ConfigChange, based_on: Index, done: ChangeDone) -> None:
        """Propose a membership change. If this method raises, the membership is unchanged.

        Args:
            change: The change to apply.
            based_on: The log index of the membership that the caller expects to be current.
            done: Called exactly once with the index of the committed entry or an error, unless this raises.

        Raises:
            MembershipError: If the change is invalid or not possible now. See `RaftCore.change_membership`.
            NotAccepted: If this replica is not the leader, has stopped or is transferring leadership.
        """
        if self._stopped:
            raise NotLeader(self.state.leader)

        self._check_leadership()
        entry_id = self.core.change_membership(change, based_on)
        self._pending.add(PendingEntry(entry_id.index, entry_id.term, dones=(), change_done=done))

    def read(self, done: ReadDone, min_wait_us: int = 0) -> None:
        """Start a linearizable read, and call ``done`` when the state machine is safe to read. Thesis §6.4.

        This works on any replica. A follower requests a read index from the leader, and waits until it has
        applied that index. Neither wait times out before ``min_wait_us`` has passed.

        Raises:
            ReadFailed: If the replica has stopped.
            Busy: If too many reads are pending.
        """
        if self._stopped:
            raise ReadFailed("the replica stopped")
        self._reads.add(done, min_wait_us)

    def transfer_leadership(self, target: NodeId) -> None:
        """Start transferring leadership to ``target``.

        Raises:
            NotLeader: If this replica is not the leader.
            UnknownMember: If ``target`` is not a voter.
        """
        self.core.transfer_leadership(target)

    # Notifications from the host

    def persisted(self, token: Token) -> None:
        """Record that the log write ``token`` and all earlier writes are durable."""
        self.core.persisted(token)

    def loaded(self, request: LoadEntries, entries: Sequence[Entry] | None) -> None:
        """Deliver the result of a `LoadEntries` request. ``entries`` is None if they have been compacted."""
        if request.peer == self.state.node:
            # The entries were loaded to be applied locally, not to be sent to a peer.
            self._applier.loaded(request, entries)
        else:
            self.core.entries_loaded(request, entries)

    def applied(self, last: Index, results: Sequence[tuple[Index, Sequence[bytes]]]) -> None:
        """Record that entries were applied, and complete the commands and reads that waited for them.

        Args:
            last: The index of the last applied entry.
            results: The index and the command results of each newly applied entry, in log order. Entries
                without commands may be omitted.
        """
        entries = self._applier.applied(last)
        self.core.applied_to(last)

        pending = self._pending
        if pending.own or pending.orphans:
            results_by_index = dict(results)
            for entry in entries:
                succeeded, superseded = pending.decided(entry.index, entry.term)
                if succeeded is not None:
                    succeeded.succeed(results_by_index.get(entry.index, ()))
                # These entries can never be committed, so their commands are safe to retry.
                for proposal in superseded:
                    proposal.fail(self._not_leader)

        if self._reads.count:
            self._reads.release(self.state.applied)

    def snapshot_ready(self, peer: NodeId, meta: SnapshotMeta | None) -> None:
        """Deliver the snapshot that was requested for ``peer``, or None if no snapshot is available now."""
        self.core.snapshot_ready(peer, meta)

    def snapshot_sent(self, peer: NodeId, ok: bool) -> None:
        """Record that ``peer`` has downloaded the whole snapshot (``ok`` is true) or has given up."""
        self.core.snapshot_sent(peer, ok)

    def snapshot_installed(self, meta: SnapshotMeta) -> None:
        """Record that a snapshot was installed, and discard the entries that were being applied.

        Pending commands at or below ``meta.index`` fail with `OutcomeUnknown`.
        """
        self.core.snapshot_installed(meta)
        self._skip_applying(meta.index)

    def state_restored(self, index: Index) -> None:
        """Record that the state machine's data was replaced by a copy whose applied index is ``index``.

        The entry at ``index`` must be committed and durable in the local log.
        """
        require(
            self.state.applied <= index <= min(self.state.commit, self.state.durable),
            "a restored state must be covered by the log and must not be older than the state that it "
            "replaces",
            index=index,
            applied=self.state.applied,
            commit=self.state.commit,
        )
        self.state.log.fast_forward_applied(index)
        self._skip_applying(index)

    def _skip_applying(self, index: Index) -> None:
        """Continue applying after ``index``, because the state machine's new data includes that entry."""
        self._applier.installed(index)
        for entry in self._pending.covered_by_snapshot(index):
            entry.fail(unknown_outcome)
        self._reads.release(self.state.applied)

    def compacted(self, first: Index) -> None:
        """Record that the log store has deleted all entries below ``first``."""
        self.core.compacted(first)

    # Output

    def is_idle(self) -> bool:
        """Return True if `take_actions` would have no effect, so that the host need not call it.

        The result is conservative: False does not imply that there is work. The simulator checks it before
        every call of `take_actions`.
        """
        log = self.state.log
        if log.applying < log.commit and (self._apply_by is None or self._is_apply_due()):
            # Committed entries must either be applied now, or get a deadline.
            return False
        if not self.core.is_idle():
            return False
        if self._queue.commands or self._reads.arriving:
            return False
        if self._applier.next < self._applier.committed_end:
            return False

        # The entries of a former leader still need their timeout. See `_check_leadership`.
        return not self._pending.own or self.state.role is _LEADER

    def take_actions(self) -> Actions | None:
        """Propose queued commands and return the actions for the host, or None if there is nothing to do."""
        state = self.state
        applier = self._applier

        # Pass new commands and reads to the core first, so that its output includes them.
        if self._pending.own or self._queue.commands:
            self._check_leadership()
            if self._queue.commands and not self._is_holding:
                self._propose_queued()
        if self._reads.arriving:
            self._reads.start_request(self.core.read, self._now)

        # The core returns committed entries only while `_apply_by` is None.
        if state.log.applying >= state.log.commit:
            # There are no committed entries to delay.
            self._apply_by = None
        elif self._is_apply_due():
            # Apply a batch now, and start the interval until the next one.
            self._apply_by = None
            self._next_batch_at = Instant(self._now + self._apply_delay_us)
        elif self._apply_by is None:
            # These are the first entries of a batch. Wait for more, but only until the deadline.
            self._apply_by = Instant(self._now + self._apply_delay_us)

        ready = self.core.ready(may_apply=self._apply_by is None)
        actions = None if ready is None else self._route(ready)
        if applier.next >= applier.committed_end:
            return actions

        # The applier may have entries from an earlier iteration, even if the core has no output.
        entries, load = applier.take()
        if actions is None:
            if not entries and load is None:
                return None
            actions = Actions()

        if entries and entries[0].index <= self.state.recovered_applied:
            entries = self._skip_applied(entries)
        actions.apply = entries
        if load is not None:
            actions.loads.append(load)
        return actions

    def has_pending_entries(self) -> bool:
        """Return True if a caller waits for the outcome of an entry that this replica proposed.

        After a loss of leadership, this lasts at most `ReplicaLimits.undecided_wait_us`.
        """
        return bool(self._pending.own or self._pending.orphans)

    def status(self) -> ReplicaStatus:
        """Return a point-in-time view of the Raft state and the queue lengths."""
        state = self.state
        return ReplicaStatus(
            node=state.node,
            role=state.role,
            term=state.term,
            leader=state.leader,
            commit=state.commit,
            applied=state.applied,
            last_index=state.last_index,
            durable=state.durable,
            membership=state.membership,
            membership_index=state.membership_index,
            match={node: progress.match for node, progress in state.progress.items()},
            queued_commands=len(self._queue.commands),
            pending_commands=self._pending.command_count(),
            pending_reads=self._reads.count,
        )

    def stop(self) -> None:
        """Fail all outstanding calls, and reject new ones."""
        self._stopped = True
        self._queue.fail_all(self._not_leader)
        for entry in self._pending.take_all():
            entry.fail(unknown_outcome)
        self._reads.fail_all()

    def _is_apply_due(self) -> bool:
        """Return True if the committed entries must be applied now.

        A follower applies one batch per ``apply_delay_us``, which costs much less than applying each entry
        separately. It also lets a log write finish first, because the leader waits for that write.
        """
        if self.state.role is not _FOLLOWER or not self._apply_delay_us:
            return True

        log = self.state.log
        if log.durable == log.last and self._now >= self._next_batch_at:
            # The interval between batches has elapsed, and the whole log is durable.
            return True
        if self._apply_by is not None and self._now >= self._apply_by:
            # The entries have been delayed for as long as is allowed.
            return True
        if self._reads.count > 0 or self._pending.orphans:
            # A read, or a command that this replica proposed as the leader, may be waiting for the entries.
            return True
        return log.commit - log.applying >= _MAX_DELAYED_ENTRIES

    def _skip_applied(self, entries: Sequence[Entry]) -> Sequence[Entry]:
        """Return ``entries`` without those that the state machine had already applied at startup.

        Such entries are received again when a log that lost entries is repaired.
        """
        applied_count = self.state.recovered_applied - entries[0].index + 1
        skipped = entries[:applied_count]
        self.applied(skipped[-1].index, ())
        return entries[len(skipped) :]

    def _check_leadership(self) -> None:
        """Start the timeouts of entries from a lost leadership, and fail queued commands on a non-leader."""
        is_leader = self.state.role is _LEADER
        leader_term: Term | None = self.state.term if is_leader else None
        self._pending.lose_leadership(leader_term, self._now)
        if not is_leader:
            self._queue.fail_all(self._not_leader)

    def _propose_queued(self) -> None:
        """Batch queued commands into log entries, until too many entries are uncommitted or unapplied."""
        limits = self._limits
        pending = self._pending
        uncommitted_count = pending.uncommitted_rounds(self.state.commit) if pending.own else 0

        while (
            self._queue.commands
            and uncommitted_count < limits.max_rounds_in_flight
            and pending.own_bytes < limits.max_unapplied_bytes
        ):
            # The commands stay in the queue until the core has accepted their entry.
            group = self._queue.peek_group(
                limits.max_group_bytes, limits.max_group_commands, limits.max_group_cost_us
            )
            try:
                data = encode_group(group)
                entry_id = self.core.propose(data)
            except Busy:
                # The core's limit on uncommitted bytes is reached. The commands wait in the bounded queue.
                return
            except PayloadTooLarge as error:
                # Only this group fails. The commands after it may fit in an entry.
                for done in self._queue.take(len(group)):
                    done(PayloadTooLarge(*error.args))
                continue
            except NotLeader:
                self._queue.fail_all(self._not_leader)
                return
            except TransferInProgress as error:
                self._queue.fail_all(partial(TransferInProgress, *error.args))
                return

            dones = self._queue.take(len(group))
            pending.add(PendingEntry(entry_id.index, entry_id.term, dones, change_done=None, size=len(data)))
            uncommitted_count += 1

    def _route(self, ready: Ready) -> Actions:
        """Handle the committed entries and reads in the core's output, and return the rest for the host."""
        if ready.committed is not None:
            self._applier.committed(ready.committed)

        if ready.reads or ready.failed_reads:
            for read in ready.reads:
                self._reads.confirmed(read.id, read.index)
            for id in ready.failed_reads:
                self._reads.failed(id, self._read_failed())
            self._reads.release(self.state.applied)

        return Actions(
            messages=ready.messages,
            write=ready.write,
            after_persist=ready.messages_after_persist,
            loads=ready.loads,
            snapshot=ready.snapshot,
            role_changed=ready.role is not None,
            membership_changed=ready.membership is not None,
        )

    def _not_leader(self) -> RaftError:
        return NotLeader(self.state.leader)

    def _read_failed(self) -> RaftError:
        return ReadFailed("leadership changed before the read was confirmed")


class Applier:
    """A cursor that passes committed entries to the state machine and tracks which of them are applied.

    Entries are passed in order and exactly once. No more are passed while ``max_bytes`` bytes are waiting to
    be applied. Entries that are no longer in memory are first read from the log store, through a
    `LoadEntries` request whose ``peer`` is this replica.
    """

    def __init__(self, raft: RaftState, max_bytes: int) -> None:
        self._raft = raft
        self._max_bytes = max_bytes

        self.next = Index(raft.applied + 1)
        """The index of the next entry to pass to the state machine."""
        self.committed_end = self.next
        """The exclusive end of the committed entries that `take` may return."""
        self._applying_batches: deque[Entry] = deque()
        self._applying_bytes = 0

        self._load: LoadEntries | None = None
        """The request to the log store that is in flight, or None."""
        self._loads_count = 0
        self._loaded: list[Entry] = []

    def committed(self, committed: Range) -> None:
        """Make another range of committed entries available to `take`."""
        require(
            committed.lo <= self.committed_end <= committed.hi,
            "committed ranges must be contiguous",
            committed=committed,
            committed_end=self.committed_end,
        )
        self.committed_end = committed.hi

    def take(self) -> tuple[Sequence[Entry], LoadEntries | None]:
        """Return the next entries to apply, and a request to load them first if they are not in memory.

        At most one of the two is present. The result is ``((), None)`` if there is nothing to do now.
        """
        lo = self.next
        if lo >= self.committed_end or self._applying_bytes >= self._max_bytes or self._load is not None:
            return (), None

        # Use the result of the last load if there is one, and otherwise the entries in memory.
        entries: Sequence[Entry] | None = self._loaded or self._raft.log.slice(lo, self.committed_end)
        self._loaded = []
        if entries is None:
            # The id is negative, whereas the leader's requests for its peers have positive ids.
            self._loads_count += 1
            self._load = LoadEntries(
                id=-self._loads_count,
                peer=self._raft.node,
                lo=lo,
                hi=self.committed_end,
                max_bytes=self._max_bytes,
            )
            return (), self._load

        taken = self._within_bound(entries)
        require(taken, "a batch to apply must not be empty", wanted=lo)
        require(taken[0].index == lo, "entries must be applied in order", wanted=lo)
        require(
            taken[-1].index < self.committed_end,
            "entries must be committed before they are applied",
            committed_end=self.committed_end,
        )

        self.next = Index(lo + len(taken))
        self._applying_batches.extend(taken)
        return taken, None

    def _within_bound(self, entries: Sequence[Entry]) -> Sequence[Entry]:
        """Return the entries up to the one that reaches the size limit, and count them as being applied."""
        size = self._applying_bytes
        for count, entry in enumerate(entries, 1):
            size += len(entry.data)
            if size >= self._max_bytes:
                entries = entries[:count]
                break
        self._applying_bytes = size
        return entries

    def loaded(self, request: LoadEntries, entries: Sequence[Entry] | None) -> None:
        """Store the entries that were loaded for a request from `take`. Stale results are ignored."""
        if request != self._load:
            return

        self._load = None
        require(entries, "unapplied entries must not be compacted", request=request)
        self._loaded = [entry for entry in entries or () if entry.index < self.committed_end]

    def applied(self, last: Index) -> list[Entry]:
        """Remove and return the outstanding entries up to ``last``, which the state machine has applied."""
        applying = self._applying_batches
        require(
            not applying or last < self.next,
            "only dispatched entries can be applied",
            last=last,
            next=self.next,
        )

        applied_entries: list[Entry] = []
        while applying and applying[0].index <= last:
            entry = applying.popleft()
            self._applying_bytes -= len(entry.data)
            applied_entries.append(entry)
        return applied_entries

    def installed(self, last: Index) -> None:
        """Skip the entries up to ``last``, because an installed snapshot includes them."""
        if last < self.next and not self._applying_batches:
            # The cursor is already past `last`, and no entries are being applied.
            return

        self._applying_batches.clear()
        self._applying_bytes = 0
        self._load = None
        self._loaded = []
        self.next = Index(last + 1)
        self.committed_end = max(self.committed_end, self.next)


@dataclass(slots=True)
class PendingEntry:
    """A proposed log entry and the callbacks that wait for its outcome, in the order of its commands."""

    index: Index
    term: Term
    dones: Sequence[Done]
    change_done: ChangeDone | None
    size: int = 0
    """The size of the entry's data, in bytes."""
    timeout_at: Instant | None = None
    """The time at which the callbacks fail with `OutcomeUnknown`. None until leadership is lost."""

    def succeed(self, results: Sequence[bytes]) -> None:
        """Report success to the callbacks that wait for this entry.

        Each command's callback receives its result. The callback of a membership change receives the entry's
        index.
        """
        if self.change_done is not None:
            self.change_done(self.index)

        require(
            len(results) == len(self.dones),
            "the state machine must return one result per command",
            index=self.index,
            commands=len(self.dones),
            results=len(results),
        )
        for done, result in zip(self.dones, results, strict=True):
            done(result)

    def fail(self, make_error: Callable[[], RaftError]) -> None:
        """Call each callback with a new error from ``make_error``."""
        if self.change_done is not None:
            self.change_done(make_error())
        for done in self.dones:
            done(make_error())


class CommandQueue:
    """A queue of commands that are not yet in a log entry, limited by total size and by count."""

    def __init__(self, max_bytes: int, max_commands: int) -> None:
        self._max_bytes = max_bytes
        self._max_commands = max_commands

        # The three deques are parallel: each has one item for each queued command.
        self.commands: deque[bytes] = deque()
        self._dones: deque[Done] = deque()
        self._costs_us: deque[int] = deque()
        self._bytes = 0

    def push(self, command: bytes, done: Done, cost_us: int) -> None:
        """Add a command to the queue. An empty queue accepts a command of any size.

        Raises:
            Busy: If the size or count limit would be exceeded.
        """
        size = self._bytes + len(command)
        if self.commands and (size > self._max_bytes or len(self.commands) >= self._max_commands):
            raise Busy(
                f"the command queue is full ({len(self.commands)} commands, {self._bytes} bytes); retry "
                "after a delay"
            )

        self._bytes = size
        self.commands.append(command)
        self._dones.append(done)
        self._costs_us.append(cost_us)

    def peek_group(self, max_bytes: int, max_commands: int, max_cost_us: int) -> list[bytes]:
        """Return the queued commands to put into the next log entry, without removing them.

        The commands are taken in order until a limit is reached. The first command is always included, even
        if it exceeds a limit.
        """
        group: list[bytes] = []
        size = 0
        total_us = 0
        for command, cost_us in zip(self.commands, self._costs_us, strict=True):
            size += len(command)
            total_us += cost_us
            if group and (size > max_bytes or len(group) >= max_commands or total_us > max_cost_us):
                break
            group.append(command)
        return group

    def take(self, count: int) -> Sequence[Done]:
        """Remove the first ``count`` commands, and return their callbacks."""
        if count == len(self.commands):
            # The whole queue is taken, so return its callbacks without copying them.
            all_dones = self._dones
            self.commands = deque()
            self._dones = deque()
            self._bytes = 0
            self._costs_us.clear()
            return all_dones

        dones: list[Done] = []
        for _ in range(count):
            self._bytes -= len(self.commands.popleft())
            self._costs_us.popleft()
            dones.append(self._dones.popleft())
        return dones

    def fail_all(self, make_error: Callable[[], RaftError]) -> None:
        """Remove all commands, and call each callback with a new error from ``make_error``."""
        for done in self.take(len(self.commands)):
            done(make_error())


class PendingTable:
    """The entries that this replica proposed, in any term, whose outcome is not yet known."""

    def __init__(self, undecided_wait_us: int) -> None:
        self._undecided_wait_us = undecided_wait_us
        self.own: deque[PendingEntry] = deque()
        """The pending entries that this replica proposed in its current term as leader, in index order."""
        self.orphans: deque[PendingEntry] = deque()
        """The pending entries that this replica proposed before it lost leadership, ordered by their
        timeout.
        """
        self.own_bytes = 0
        """The size in bytes of the entries in `own`."""

    def add(self, entry: PendingEntry) -> None:
        """Track an entry that this replica has just proposed."""
        require(
            not self.own or (self.own[-1].term == entry.term and self.own[-1].index < entry.index),
            "the leader must append entries in order",
            index=entry.index,
            term=entry.term,
        )
        self.own.append(entry)
        self.own_bytes += entry.size

    def command_count(self) -> int:
        """The number of commands whose outcome is not yet known."""
        return sum(len(entry.dones) for entry in chain(self.own, self.orphans))

    def uncommitted_rounds(self, commit: Index) -> int:
        """Return the number of entries that this leader proposed in its current term after ``commit``."""
        count = 0
        for entry in reversed(self.own):
            if entry.index <= commit:
                break
            count += 1
        return count

    def lose_leadership(self, leader_term: Term | None, now: Instant) -> None:
        """If this replica has lost leadership, set a deadline for the entries that it proposed as the leader.

        This applies only to entries whose outcome is not known yet. The next leader may still commit them, so
        their commands do not fail immediately. If an entry's outcome is still unknown at the deadline, its
        commands fail with `OutcomeUnknown`.

        Args:
            leader_term: The term in which this replica is the leader, or None if it is not the leader.
            now: The current time.
        """
        if self.own and self.own[0].term != leader_term:
            # All entries in `own` have the same term, so they become orphans together.
            for entry in self.own:
                entry.timeout_at = Instant(now + self._undecided_wait_us)
            self.orphans.extend(self.own)
            self.own.clear()
            self.own_bytes = 0

    def decided(self, index: Index, term: Term) -> tuple[PendingEntry | None, list[PendingEntry]]:
        """Remove and return the pending entries whose outcome is known once (``index``, ``term``) is applied.

        A pending entry has succeeded only if both its index and its term match. Matching by index alone could
        give a client another command's result.

        Returns:
            The pending entry that was applied or None, and the entries that can no longer be committed.
        """
        succeeded: PendingEntry | None = None
        superseded: list[PendingEntry] = []

        # `own` is in index order, so the decided entries are at its front.
        while self.own and self.own[0].index <= index:
            entry = self.own.popleft()
            self.own_bytes -= entry.size
            if entry.index == index and entry.term == term:
                succeeded = entry
            else:
                superseded.append(entry)

        # Orphans can come from several terms and are ordered by timeout, so each one must be checked.
        if self.orphans:
            undecided: deque[PendingEntry] = deque()
            for entry in self.orphans:
                if entry.index > index:
                    undecided.append(entry)
                elif entry.index == index and entry.term == term:
                    succeeded = entry
                else:
                    superseded.append(entry)
            self.orphans = undecided

        return succeeded, superseded

    def covered_by_snapshot(self, last: Index) -> list[PendingEntry]:
        """Return and remove the pending entries up to ``last``, the index of an installed snapshot.

        Their outcome is unknown, because a snapshot does not show which entries it was built from.
        """
        covered = [entry for entry in chain(self.own, self.orphans) if entry.index <= last]

        self.own = deque(entry for entry in self.own if entry.index > last)
        self.orphans = deque(entry for entry in self.orphans if entry.index > last)
        self.own_bytes = sum(entry.size for entry in self.own)
        return covered

    def timeout_at(self) -> Instant | None:
        """Return the time at which the next pending entry times out, or None if none has a timeout."""
        return self.orphans[0].timeout_at if self.orphans else None

    def expire(self, now: Instant) -> list[PendingEntry]:
        """Remove and return the pending entries that have timed out."""
        expired_entries: list[PendingEntry] = []
        while self.orphans and (self.orphans[0].timeout_at or 0) <= now:
            expired_entries.append(self.orphans.popleft())
        return expired_entries

    def take_all(self) -> list[PendingEntry]:
        """Remove and return all pending entries."""
        entries = [*self.orphans, *self.own]
        self.own.clear()
        self.orphans.clear()
        self.own_bytes = 0
        return entries


def unknown_outcome() -> RaftError:
    """Return the error for a proposed entry that may or may not have been committed."""
    return OutcomeUnknown(
        "the entry was proposed, but this replica cannot determine whether it was committed"
    )


@dataclass(slots=True)
class _ReadBatch:
    """The linearizable reads that arrived in one loop iteration. The leader confirms them together."""

    dones: Sequence[ReadDone]
    id: int = 0
    is_completed: bool = False


class ReadTable:
    """The linearizable reads that wait for the leader's confirmation or for their read index to be applied.

    Each read completes exactly once, with a locally applied index or with an error. Thesis §6.4.
    """

    def __init__(self, wait_us: int, max_reads: int) -> None:
        self._wait_us = wait_us
        self._max_reads = max_reads

        # A read moves from `arriving` to `_unconfirmed`, and then to `_confirmed`.
        self.arriving: list[ReadDone] = []
        self._arriving_wait_us = 0
        """The longest wait that one of the arriving reads has requested."""
        self._unconfirmed: dict[int, _ReadBatch] = {}
        self._confirmed: list[tuple[Index, int, _ReadBatch]] = []
        """The confirmed batches of reads that wait for their read index to be applied.

        This is a min-heap of (read index, sequence number, batch). The sequence number keeps batches with
        equal indexes in order.
        """
        self._confirmed_count = 0

        self.by_timeout: list[tuple[Instant, int, _ReadBatch]] = []
        """A min-heap of (timeout, id, batch). A completed batch remains until `timeout_at` discards it."""
        self.count = 0
        """The number of reads that have not completed."""

    def add(self, done: ReadDone, min_wait_us: int) -> None:
        """Add a read, to be started by the next call of `start_request`.

        Raises:
            Busy: If too many reads are pending.
        """
        if self.count >= self._max_reads:
            raise Busy(f"too many reads ({self.count}) are waiting for confirmation; retry after a delay")
        self.count += 1
        self.arriving.append(done)
        self._arriving_wait_us = max(self._arriving_wait_us, min_wait_us)

    def start_request(self, read: Callable[[int], int], now: Instant) -> None:
        """Call ``read`` to request one confirmation for all reads that arrived since the last call."""
        batch = _ReadBatch(self.arriving)
        min_wait_us = self._arriving_wait_us
        self.arriving = []
        self._arriving_wait_us = 0

        try:
            batch.id = read(min_wait_us)
        except RaftError as error:
            self._finish(batch, error)
            return

        self._unconfirmed[batch.id] = batch
        timeout_at = Instant(now + max(self._wait_us, min_wait_us))
        heappush(self.by_timeout, (timeout_at, batch.id, batch))

    def confirmed(self, id: int, index: Index) -> None:
        """Record the read index of the request ``id``. Its reads complete once that index is applied."""
        batch = self._unconfirmed.pop(id, None)
        if batch is not None:
            self._confirmed_count += 1
            heappush(self._confirmed, (index, self._confirmed_count, batch))

    def failed(self, id: int, error: RaftError) -> None:
        """Fail the reads of the request ``id`` with ``error``."""
        batch = self._unconfirmed.pop(id, None)
        if batch is not None:
            self._finish(batch, error)

    def release(self, applied: Index) -> None:
        """Complete the confirmed reads whose read index is at most ``applied``."""
        confirmed = self._confirmed
        while confirmed:
            read_index, _, batch = confirmed[0]
            if read_index > applied:
                break
            heappop(confirmed)
            self._finish(batch, applied)

    def timeout_at(self) -> Instant | None:
        """Return the time at which the next pending read times out, or None if there is none."""
        while self.by_timeout:
            timeout_at, _, batch = self.by_timeout[0]
            if not batch.is_completed:
                return timeout_at
            heappop(self.by_timeout)
        return None

    def expire(self, now: Instant) -> None:
        """Fail the reads that have timed out, so that a lost message cannot block a client forever."""
        timeout_at = self.timeout_at()
        while timeout_at is not None and timeout_at <= now:
            # A batch that is already confirmed stays in the heap, and `_finish` ignores it later.
            _, _, batch = heappop(self.by_timeout)
            self._unconfirmed.pop(batch.id, None)
            self._finish(batch, ReadFailed("the read timed out before a leader confirmed it"))
            timeout_at = self.timeout_at()

    def fail_all(self) -> None:
        """Fail all pending reads, because the replica is stopping."""
        batches = list(self._unconfirmed.values())
        batches += [batch for _, _, batch in self._confirmed]
        batches.append(_ReadBatch(self.arriving))

        # Empty the table first, because a callback may call the replica again.
        self.arriving = []
        self._unconfirmed.clear()
        self._confirmed.clear()
        self.by_timeout.clear()

        for batch in batches:
            self._finish(batch, ReadFailed("the replica stopped"))

    def _finish(self, batch: _ReadBatch, outcome: Index | RaftError) -> None:
        """Pass ``outcome`` to the callbacks of a batch, unless the batch has already completed."""
        if batch.is_completed:
            return

        batch.is_completed = True
        self.count -= len(batch.dones)
        for done in batch.dones:
            done(outcome)
