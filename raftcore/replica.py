"""A replica without I/O: makes entries of client commands, and ends every client call exactly once.

The host drives it in turns: ``observe`` the time, ``step`` what arrived, ``expire`` timers, then ``turn``
until there is nothing to do; between turns it reports ``persisted``, ``applied`` and ``loaded``.

Batching: queued commands become one entry as soon as fewer than ``rounds_in_flight_max`` entries of ours are
uncommitted. So a lone command goes at once. Under load a group is what arrived while the previous rounds were
in flight. There is no timer here; `raftcore.host.batching` may delay commands before they come.

A command ends in exactly one way:

- still queued when leadership is lost: `NotLeader`, for it is in no log;
- in an entry that is applied with the term it was proposed in: its result;
- in an entry whose index was applied with another term: `NotLeader`, for by Leader Completeness the entry can
  never be committed any more (thesis §3.6.3). That a follower's log merely *overwrote* it proves nothing: a
  third replica may still hold it, be elected, and commit it;
- otherwise, a bounded time after leadership was lost, or when the replica stops: `OutcomeUnknown`.
"""

from __future__ import annotations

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
from raftcore.core.ready import InstallSnapshot, LoadEntries, Ready, SnapshotWanted, WriteSet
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

_LEADER = Role.LEADER

Done = Callable[[bytes | RaftError], None]
"""Called exactly once per command: its result, `NotAccepted` (in no log) or `OutcomeUnknown`."""

ReadDone = Callable[[Index | RaftError], None]
"""Called exactly once per read: an index that is already applied here, or why there is none."""

ChangeDone = Callable[[Index | RaftError], None]
"""Called exactly once per membership change: the index of its committed entry, or why it failed."""


@dataclass(slots=True)
class Turn:
    """What a replica asks of its host. Handle in this order:

    1. Send ``messages``.
    2. Write ``write``, without waiting for the disk.
    3. Send ``after_persist`` once that write is durable; without one, once the last before it is.
    4. Apply ``apply``.
    """

    messages: list[Message] = field(default_factory=list)
    write: WriteSet | None = None
    after_persist: list[Message] = field(default_factory=list)
    apply: Sequence[Entry] = ()
    loads: list[LoadEntries] = field(default_factory=list)
    snapshot: SnapshotWanted | InstallSnapshot | None = None
    role_changed: bool = False
    membership_changed: bool = False


@dataclass(slots=True, frozen=True)
class ReplicaStatus:
    """A replica seen from outside, for status calls and metrics."""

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
    """The leader's knowledge of each peer; empty elsewhere."""
    queued_commands: int
    pending_commands: int
    pending_reads: int

    @property
    def leader_member(self) -> Member | None:
        """The leader as far as is known here."""
        return next((member for member in self.membership.members if member.id == self.leader), None)


@dataclass(slots=True, frozen=True)
class ReplicaLimits:
    """Every queue of a replica has a bound. Times are in microseconds.

    :raises ValueError: naming every field that is out of range.
    """

    command_bytes_max: int = 8 << 20
    queued_bytes_max: int = 64 << 20
    queued_commands_max: int = 100_000
    group_bytes_max: int = 1 << 20
    group_commands_max: int = 10_000
    max_group_cost_us: int = 50_000
    """The estimated time to apply one entry, which cannot be interrupted. A single command may exceed it."""
    rounds_in_flight_max: int = 1
    unapplied_bytes_max: int = 64 << 20
    """How much of the own entries may wait to be applied before commands are held back."""
    apply_bytes_max: int = 8 << 20
    """How much may be with the state machine at once; a single larger entry may."""
    reads_max: int = 100_000
    undecided_wait_us: int = 1_800_000
    """Three election timeouts: how long a call waits for its fate once leadership is lost."""

    def __post_init__(self) -> None:
        problems = [
            f"{name} must be positive, is {getattr(self, name)}"
            for name in self.__slots__
            if getattr(self, name) <= 0
        ]
        if problems:
            raise ValueError("; ".join(problems))


class Replica:
    """One replica of one shard, over its `RaftCore`.

    Owned by one thread. Callbacks run inside the call that decides them, and may call back in.
    """

    def __init__(self, core: RaftCore, limits: ReplicaLimits = ReplicaLimits()) -> None:
        self.core = core
        self.state = core.state
        """For reading: what the replica knows."""
        self._limits = limits
        self._now = Instant(0)
        self._queue = CommandQueue(limits.queued_bytes_max, limits.queued_commands_max)
        self._pending = PendingTable(limits.undecided_wait_us)
        self._reads = ReadTable(limits.undecided_wait_us, limits.reads_max)
        self._applier = Applier(core.state, limits.apply_bytes_max)
        self._stopped = False

    # -- time and messages

    def observe(self, now: Instant) -> None:
        """Set the time; fires nothing."""
        self._now = now
        self.core.observe(now)

    def expire(self) -> None:
        """Fire what is due: the core's timers, and the waits of calls whose leader is gone."""
        self.core.expire()
        for entry in self._pending.give_up(self._now):
            entry.fail(unknown_outcome)
        self._reads.give_up(self._now)

    def deadline(self) -> Instant:
        """When to call ``expire`` next, at the latest."""
        deadline = self.core.deadline()
        for at in (self._pending.give_up_at(), self._reads.give_up_at()):
            if at is not None and at < deadline:
                deadline = at
        return deadline

    def step(self, message: Message) -> None:
        """:raises WrongReplica: the message is for another replica; it was dropped."""
        self.core.step(message)

    def unreachable(self, peer: NodeId) -> None:
        self.core.unreachable(peer)

    # -- client calls

    def propose(self, command: bytes, done: Done, cost_us: int = 0) -> None:
        """Queue a command. When this raises, ``done`` is never called; otherwise exactly once.

        ``cost_us`` is the estimated time to apply the command; see `ReplicaLimits.max_group_cost_us`.

        :raises NotLeader: :raises Busy: :raises PayloadTooLarge: at once, where it is known at once.
        """
        if self.state.role is not _LEADER or self._stopped:
            raise NotLeader(self.state.leader)
        if len(command) > self._limits.command_bytes_max:
            raise PayloadTooLarge(f"{len(command)} bytes; the limit is {self._limits.command_bytes_max}")
        self._queue.push(command, done, cost_us)

    def change_membership(self, change: ConfigChange, based_on: Index, done: ChangeDone) -> None:
        """Propose a change to the membership made by the entry at ``based_on``.

        :raises MembershipError: :raises NotAccepted: at once; the membership is as it was.
        """
        if self._stopped:
            raise NotLeader(self.state.leader)
        self._settle_leadership()
        id = self.core.change_membership(change, based_on)
        self._pending.add(PendingEntry(id.index, id.term, (), done))

    def read(self, done: ReadDone) -> None:
        """Learn an index that makes a read of the state machine linearizable. Thesis §6.4.

        Works on any replica: a follower asks the leader, and waits until it has applied that index itself.

        :raises ReadFailed: when stopped. :raises Busy: when too many reads wait.
        """
        if self._stopped:
            raise ReadFailed("the replica stopped")
        self._reads.arrive(done)

    def transfer_leadership(self, target: NodeId) -> None:
        """Hand leadership to ``target``. :raises NotLeader: :raises MembershipError: as the core does."""
        self.core.transfer_leadership(target)

    # -- reports of the host

    def persisted(self, token: Token) -> None:
        """The write of ``token`` and all earlier ones are durable."""
        self.core.persisted(token)

    def loaded(self, request: LoadEntries, entries: Sequence[Entry] | None) -> None:
        """The log store's answer to a load; None when the entries are compacted away."""
        if request.peer == self.state.node:
            self._applier.loaded(request, entries)
        else:
            self.core.entries_loaded(request, entries)

    def applied(self, last: Index, results: Sequence[tuple[Index, Sequence[bytes]]]) -> None:
        """The state machine stands at ``last``; ``results`` are those of each entry up to it, in order.

        Entries without commands may be left out.
        """
        entries = self._applier.applied(last)
        if last > self.state.applied:
            self.core.applied_to(last)
        at = 0
        for entry in entries:
            index = entry.index
            while at < len(results) and results[at][0] < index:
                at += 1
            winner, losers = self._pending.decided(index, entry.term)
            if winner is not None:
                winner.succeed(results[at][1] if at < len(results) and results[at][0] == index else ())
            for loser in losers:
                loser.fail(self._not_leader)
        self._reads.release(self.state.applied)

    def snapshot_ready(self, peer: NodeId, meta: SnapshotMeta | None) -> None:
        """The snapshot wanted for ``peer``; None when there is none to be had now."""
        self.core.snapshot_ready(peer, meta)

    def snapshot_sent(self, peer: NodeId, ok: bool) -> None:
        self.core.snapshot_sent(peer, ok)

    def snapshot_installed(self, meta: SnapshotMeta) -> None:
        """Log and state machine stand at ``meta.index`` now. What was being applied is void."""
        self.core.snapshot_installed(meta)
        self._skip_applying(meta.index)

    def state_restored(self, index: Index) -> None:
        """Continue after the state was replaced by one at ``index``, which is committed in the local log."""
        require(
            self.state.applied <= index <= min(self.state.commit, self.state.durable),
            "a restored state is covered by the log and is not older than the one it replaces",
            index=index,
            applied=self.state.applied,
            commit=self.state.commit,
        )
        self.state.log.fast_forward_applied(index)
        self._skip_applying(index)

    def _skip_applying(self, index: Index) -> None:
        self._applier.installed(index)
        for entry in self._pending.covered_by_snapshot(index):
            entry.fail(unknown_outcome)
        self._reads.release(self.state.applied)

    def compacted(self, first: Index) -> None:
        """The log store now begins at ``first``."""
        self.core.compacted(first)

    # -- the turn

    def turn(self) -> Turn | None:
        """Drain everything produced since the last turn; None when there is nothing to do."""
        self._settle_leadership()
        if self._queue:
            self._propose_queued()
        self._reads.ask(self.core.read, self._now)
        ready = self.core.ready()
        turn = None if ready is None else self._route(ready)
        entries, load = self._applier.take()
        if turn is None:
            if not entries and load is None:
                return None
            turn = Turn()
        if entries and entries[0].index <= self.state.recovered_applied:
            entries = self._skip_applied(entries)
        turn.apply = entries
        if load is not None:
            turn.loads.append(load)
        return turn

    def status(self) -> ReplicaStatus:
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
            queued_commands=len(self._queue),
            pending_commands=self._pending.command_count(),
            pending_reads=len(self._reads),
        )

    def stop(self) -> None:
        """End every outstanding call; nothing is accepted any more."""
        self._stopped = True
        self._queue.fail_all(self._not_leader)
        for entry in self._pending.take_all():
            entry.fail(unknown_outcome)
        self._reads.fail_all()

    def _skip_applied(self, entries: Sequence[Entry]) -> Sequence[Entry]:
        """Return ``entries`` without those that the state machine applied before the log lost them."""
        skipped = entries[: self.state.recovered_applied - entries[0].index + 1]
        self.applied(skipped[-1].index, ())
        return entries[len(skipped) :]

    def _settle_leadership(self) -> None:
        leading = self.state.role is _LEADER
        leading_in: Term | None = self.state.term if leading else None
        self._pending.lose_leadership(leading_in, self._now)
        if not leading and self._queue:
            self._queue.fail_all(self._not_leader)

    def _propose_queued(self) -> None:
        """Make entries of what is queued, unless enough is in flight or waits for a slow state machine."""
        limits, pending = self._limits, self._pending
        rounds = pending.uncommitted_rounds(self.state.commit)
        while (
            self._queue
            and rounds < limits.rounds_in_flight_max
            and pending.own_bytes < limits.unapplied_bytes_max
        ):
            group = self._queue.peek_group(
                limits.group_bytes_max, limits.group_commands_max, limits.max_group_cost_us
            )
            try:
                data = encode_group(group)
                id = self.core.propose(data)
            except Busy:
                # The core's bound on uncommitted bytes: the queue, bounded itself, holds them until it falls.
                return
            except PayloadTooLarge as error:
                for done in self._queue.take(len(group)):
                    done(PayloadTooLarge(*error.args))
                continue
            except NotLeader:
                self._queue.fail_all(self._not_leader)
                return
            except TransferInProgress as error:
                self._queue.fail_all(partial(TransferInProgress, *error.args))
                return
            pending.add(PendingEntry(id.index, id.term, self._queue.take(len(group)), None, len(data)))
            rounds += 1

    def _route(self, ready: Ready) -> Turn:
        if ready.committed is not None:
            self._applier.committed(ready.committed)
        for read in ready.reads:
            self._reads.confirmed(read.id, read.index)
        for id in ready.failed_reads:
            self._reads.failed(id, self._read_failed())
        if ready.reads:
            self._reads.release(self.state.applied)
        return Turn(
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
    """The apply cursor: which committed entries the state machine was given, and which came back applied.

    It hands them out in order, without gap or repetition, within ``bytes_max`` at a time.

    Entries that left the core's memory are loaded from the log store first: a `LoadEntries` whose peer is the
    replica itself.
    """

    def __init__(self, raft: RaftState, bytes_max: int) -> None:
        self._raft = raft
        self._bytes_max = bytes_max
        self._next = Index(raft.applied + 1)
        self._committed_end = self._next
        self._handed: deque[Entry] = deque()
        self._handed_bytes = 0
        self._load: LoadEntries | None = None
        self._loads_count = 0
        self._loaded: list[Entry] = []

    def committed(self, committed: Range) -> None:
        require(
            committed.lo <= self._committed_end <= committed.hi,
            "committed ranges join",
            committed=committed,
            committed_end=self._committed_end,
        )
        self._committed_end = committed.hi

    def take(self) -> tuple[Sequence[Entry], LoadEntries | None]:
        """The next entries to apply, or what must be loaded before there are any."""
        lo = self._next
        if lo >= self._committed_end or self._handed_bytes >= self._bytes_max or self._load is not None:
            return (), None
        entries: Sequence[Entry] | None = self._loaded or self._raft.log.slice(lo, self._committed_end)
        self._loaded = []
        if entries is None:
            self._loads_count += 1
            self._load = LoadEntries(
                id=-self._loads_count,
                peer=self._raft.node,
                lo=lo,
                hi=self._committed_end,
                bytes_max=self._bytes_max,
            )
            return (), self._load
        taken = self._within_bound(entries)
        require(
            taken and taken[0].index == lo and taken[-1].index < self._committed_end,
            "entries are applied in order and only when committed",
            wanted=lo,
            committed_end=self._committed_end,
        )
        self._next = Index(lo + len(taken))
        self._handed.extend(taken)
        return taken, None

    def _within_bound(self, entries: Sequence[Entry]) -> Sequence[Entry]:
        size = self._handed_bytes
        for count, entry in enumerate(entries, 1):
            size += len(entry.data)
            if size >= self._bytes_max:
                entries = entries[:count]
                break
        self._handed_bytes = size
        return entries

    def loaded(self, request: LoadEntries, entries: Sequence[Entry] | None) -> None:
        """The answer to a load of our own; outdated answers are ignored."""
        if request != self._load:
            return
        self._load = None
        require(entries, "committed entries that are not applied are never compacted", request=request)
        self._loaded = [entry for entry in entries or () if entry.index < self._committed_end]

    def applied(self, last: Index) -> list[Entry]:
        """Entries up to ``last`` came back: returns them."""
        handed = self._handed
        require(
            not handed or last < self._next,
            "only what was handed out comes back applied",
            last=last,
            next=self._next,
        )
        back: list[Entry] = []
        while handed and handed[0].index <= last:
            entry = handed.popleft()
            self._handed_bytes -= len(entry.data)
            back.append(entry)
        return back

    def installed(self, last: Index) -> None:
        """A snapshot took the place of every entry up to ``last``."""
        if last < self._next and not self._handed:
            return
        self._handed.clear()
        self._handed_bytes = 0
        self._load = None
        self._loaded = []
        self._next = Index(last + 1)
        self._committed_end = max(self._committed_end, self._next)


@dataclass(slots=True)
class PendingEntry:
    """One proposed entry: the calls that wait for it, in the order of its commands."""

    index: Index
    term: Term
    dones: Sequence[Done]
    change_done: ChangeDone | None
    size: int = 0
    """Bytes of its data."""
    give_up_at: Instant | None = None
    """Set once leadership is lost."""

    def succeed(self, results: Sequence[bytes]) -> None:
        if self.change_done is not None:
            self.change_done(self.index)
        require(
            len(results) == len(self.dones),
            "applying gives one result per command",
            index=self.index,
            commands=len(self.dones),
            results=len(results),
        )
        for done, result in zip(self.dones, results, strict=True):
            done(result)

    def fail(self, make_error: Callable[[], RaftError]) -> None:
        if self.change_done is not None:
            self.change_done(make_error())
        for done in self.dones:
            done(make_error())


class CommandQueue:
    """Commands that are in no entry yet. Bounded by bytes and by count."""

    def __init__(self, bytes_max: int, commands_max: int) -> None:
        self._bytes_max = bytes_max
        self._commands_max = commands_max
        self._commands: deque[bytes] = deque()
        self._dones: deque[Done] = deque()
        self._costs_us: deque[int] = deque()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._commands)

    def push(self, command: bytes, done: Done, cost_us: int) -> None:
        """:raises Busy: when a bound is full. A command larger than the bound fits into an empty queue."""
        size = self._bytes + len(command)
        if self._commands and (size > self._bytes_max or len(self._commands) >= self._commands_max):
            raise Busy(f"{len(self._commands)} commands of {self._bytes} bytes are queued")
        self._bytes = size
        self._commands.append(command)
        self._dones.append(done)
        self._costs_us.append(cost_us)

    def peek_group(self, bytes_max: int, commands_max: int, max_cost_us: int) -> list[bytes]:
        """Return the commands of the next entry: as many as the bounds allow, and at least one."""
        group: list[bytes] = []
        size = total_us = 0
        for command, cost_us in zip(self._commands, self._costs_us, strict=True):
            size += len(command)
            total_us += cost_us
            if group and (size > bytes_max or len(group) >= commands_max or total_us > max_cost_us):
                break
            group.append(command)
        return group

    def take(self, count: int) -> Sequence[Done]:
        """Remove the first ``count`` commands; returns who waits for them."""
        if count == len(self._commands):
            dones = self._dones
            self._commands, self._dones, self._bytes = deque(), deque(), 0
            self._costs_us.clear()
            return dones
        pop = self._commands.popleft
        self._bytes -= sum(len(pop()) for _ in range(count))
        for _ in range(count):
            self._costs_us.popleft()
        pop_done = self._dones.popleft
        return [pop_done() for _ in range(count)]

    def fail_all(self, make_error: Callable[[], RaftError]) -> None:
        for done in self.take(len(self._commands)):
            done(make_error())


class PendingTable:
    """Proposed entries that are not decided: those of the present leadership, and what earlier ones left."""

    def __init__(self, undecided_wait_us: int) -> None:
        self._undecided_wait_us = undecided_wait_us
        self._own: deque[PendingEntry] = deque()
        """Ascending by index, all of one term: a leader never overwrites its own log."""
        self._orphans: deque[PendingEntry] = deque()
        """Ascending by ``give_up_at``."""
        self._own_bytes = 0

    @property
    def own_bytes(self) -> int:
        """Bytes of this leadership's entries that are not applied yet."""
        return self._own_bytes

    def add(self, entry: PendingEntry) -> None:
        require(
            not self._own or (self._own[-1].term == entry.term and self._own[-1].index < entry.index),
            "a leader appends in order",
            index=entry.index,
            term=entry.term,
        )
        self._own.append(entry)
        self._own_bytes += entry.size

    def command_count(self) -> int:
        return sum(len(entry.dones) for entry in chain(self._own, self._orphans))

    def uncommitted_rounds(self, commit: Index) -> int:
        """Own entries of this leadership above ``commit``."""
        count = 0
        for entry in reversed(self._own):
            if entry.index <= commit:
                break
            count += 1
        return count

    def lose_leadership(self, leading_in: Term | None, now: Instant) -> None:
        """Entries of any other leadership than ``leading_in`` are decided by others now, within a bound."""
        if self._own and self._own[0].term != leading_in:
            for entry in self._own:
                entry.give_up_at = Instant(now + self._undecided_wait_us)
            self._orphans.extend(self._own)
            self._own.clear()
            self._own_bytes = 0

    def decided(self, index: Index, term: Term) -> tuple[PendingEntry | None, list[PendingEntry]]:
        """The entry (index, term) was applied: remove and return whose it is, and who lost that index.

        Matching by index alone would answer a client with the result of somebody else's command.
        """
        winner: PendingEntry | None = None
        losers: list[PendingEntry] = []
        while self._own and self._own[0].index <= index:
            entry = self._own.popleft()
            self._own_bytes -= entry.size
            if entry.index == index and entry.term == term:
                winner = entry
            else:
                losers.append(entry)
        if self._orphans:
            undecided: deque[PendingEntry] = deque()
            for entry in self._orphans:
                if entry.index > index:
                    undecided.append(entry)
                elif entry.index == index and entry.term == term:
                    winner = entry
                else:
                    losers.append(entry)
            self._orphans = undecided
        return winner, losers

    def covered_by_snapshot(self, last: Index) -> list[PendingEntry]:
        """A snapshot replaced the log up to ``last``: what it held of ours cannot be known any more."""
        gone = [entry for entry in chain(self._own, self._orphans) if entry.index <= last]
        self._own = deque(entry for entry in self._own if entry.index > last)
        self._orphans = deque(entry for entry in self._orphans if entry.index > last)
        self._own_bytes = sum(entry.size for entry in self._own)
        return gone

    def give_up_at(self) -> Instant | None:
        return self._orphans[0].give_up_at if self._orphans else None

    def give_up(self, now: Instant) -> list[PendingEntry]:
        """Remove and return the entries that have waited long enough for a decision."""
        late: list[PendingEntry] = []
        while self._orphans and (self._orphans[0].give_up_at or 0) <= now:
            late.append(self._orphans.popleft())
        return late

    def take_all(self) -> list[PendingEntry]:
        entries = [*self._orphans, *self._own]
        self._own.clear()
        self._orphans.clear()
        self._own_bytes = 0
        return entries


def unknown_outcome() -> RaftError:
    return OutcomeUnknown("the entry was proposed, and its fate is not known here")


@dataclass(slots=True)
class _Waiting:
    """Reads that arrived in one turn share one confirmation."""

    dones: Sequence[ReadDone]
    give_up_at: Instant
    id: int = 0
    answered: bool = False


class ReadTable:
    """Linearizable reads: confirmed by the leader, then applied here. Thesis §6.4.

    Every read ends exactly once: with an index that is applied here, or with `ReadFailed`.
    """

    def __init__(self, wait_us: int, reads_max: int) -> None:
        self._wait_us = wait_us
        self._reads_max = reads_max
        self._arriving: list[ReadDone] = []
        self._unconfirmed: dict[int, _Waiting] = {}
        self._confirmed: list[tuple[Index, int, _Waiting]] = []
        """A heap by index; the number keeps equal indexes in order."""
        self._confirmed_count = 0
        self._by_age: deque[_Waiting] = deque()
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def arrive(self, done: ReadDone) -> None:
        """:raises Busy: when too many reads wait."""
        if self._count >= self._reads_max:
            raise Busy(f"{self._count} reads wait for confirmation")
        self._count += 1
        self._arriving.append(done)

    def ask(self, read: Callable[[], int], now: Instant) -> None:
        """Ask for one confirmation for all that arrived since the last turn."""
        if not self._arriving:
            return
        waiting = _Waiting(self._arriving, Instant(now + self._wait_us))
        self._arriving = []
        try:
            waiting.id = read()
        except RaftError as error:
            self._finish(waiting, error)
            return
        self._unconfirmed[waiting.id] = waiting
        self._by_age.append(waiting)

    def confirmed(self, id: int, index: Index) -> None:
        waiting = self._unconfirmed.pop(id, None)
        if waiting is not None:
            self._confirmed_count += 1
            heappush(self._confirmed, (index, self._confirmed_count, waiting))

    def failed(self, id: int, error: RaftError) -> None:
        waiting = self._unconfirmed.pop(id, None)
        if waiting is not None:
            self._finish(waiting, error)

    def release(self, applied: Index) -> None:
        """Answer the confirmed reads whose index is applied."""
        confirmed = self._confirmed
        while confirmed and confirmed[0][0] <= applied:
            self._finish(heappop(confirmed)[2], applied)

    def give_up_at(self) -> Instant | None:
        by_age = self._by_age
        while by_age and by_age[0].answered:
            by_age.popleft()
        return by_age[0].give_up_at if by_age else None

    def give_up(self, now: Instant) -> None:
        """Fail the reads that have waited too long: a lost message must not hang a client."""
        at = self.give_up_at()
        while at is not None and at <= now:
            waiting = self._by_age.popleft()
            self._unconfirmed.pop(waiting.id, None)
            self._finish(waiting, ReadFailed("no leader confirmed the read in time"))
            at = self.give_up_at()

    def fail_all(self) -> None:
        arriving, self._arriving = self._arriving, []
        waiting = [*self._unconfirmed.values(), *(row[2] for row in self._confirmed)]
        self._unconfirmed.clear()
        self._confirmed.clear()
        self._by_age.clear()
        for row in (*waiting, _Waiting(arriving, Instant(0))):
            self._finish(row, ReadFailed("the replica stopped"))

    def _finish(self, waiting: _Waiting, outcome: Index | RaftError) -> None:
        if waiting.answered:
            return
        waiting.answered = True
        self._count -= len(waiting.dones)
        for done in waiting.dones:
            done(outcome)
