"""One replica on a host: its state machine, its queue of entries to apply, and where its peers are."""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TypeVar

import structlog

from raftcore.core.codec import decode_group
from raftcore.core.errors import Corrupt, DataLost, DiskFull, NotLeader, Stalled, StateDamaged, StorageError
from raftcore.core.messages import Append, Message
from raftcore.core.types import (
    Entry,
    EntryKind,
    Index,
    Instant,
    Member,
    Membership,
    NodeId,
    ShardId,
    SnapshotMeta,
)
from raftcore.host.machine import (
    CostedMachine,
    ReclaimingMachine,
    StateMachine,
    StoreMachine,
    syncs_while_applying,
)
from raftcore.host.shard_creation import CreatedShard
from raftcore.replica import Replica
from raftcore.storage.kv import Store
from raftcore.storage.verification import verify_in_background

log = structlog.get_logger()

T = TypeVar("T")

_LEARNED_MAX = 256
DEFERRED_MAX = 256
"""How many messages wait for a suspended replica; more are dropped, and their senders repeat them."""

_MARK_BYTES = 1 << 20
_MAX_CHUNK_COST_US = 20_000
"""The estimated time of one call of the state machine. A single entry may exceed it."""


class LogSizes:
    """How many bytes of entries lie above an index, from marks at every megabyte that was applied.

    What was applied in an earlier life is not known, and counts as nothing.
    """

    def __init__(self) -> None:
        self._marks: deque[tuple[Index, int]] = deque()
        self._total_bytes = 0

    def note(self, index: Index, total_bytes: int) -> None:
        """Entries up to ``index``, ``total_bytes`` since the start, are applied."""
        if not self._marks or total_bytes - self._marks[-1][1] >= _MARK_BYTES:
            self._marks.append((index, total_bytes))
        self._total_bytes = total_bytes

    def above(self, index: Index) -> int:
        """Bytes of the entries above ``index``, to a megabyte."""
        for marked, total_bytes in self._marks:
            if marked >= index:
                return self._total_bytes - total_bytes
        return 0

    def reaching(self, size_bytes: int) -> Index:
        """The lowest index above which no more than ``size_bytes`` lie; 0 when all that is known fits."""
        floor = Index(0)
        for index, total_bytes in self._marks:
            if self._total_bytes - total_bytes <= size_bytes:
                break
            floor = index
        return floor

    def forget(self, below: Index) -> None:
        """Drop marks below an index that is compacted."""
        while len(self._marks) > 1 and self._marks[1][0] < below:
            self._marks.popleft()


class ReplicaRunner:
    """A `Replica` with its state machine, the entries that wait to be applied, and its peers' addresses."""

    def __init__(
        self, shard: ShardId, node: NodeId, replica: Replica, machine: StateMachine, applied: Index
    ) -> None:
        self.shard = shard
        self.node = node
        self.replica = replica
        self.machine = machine
        self.estimate_cost_us: Callable[[bytes], int] = (
            machine.estimate_cost_us if isinstance(machine, CostedMachine) else lambda _command: 0
        )
        self.applied = applied
        self.stopped = False
        self.suspended = False
        """Its log and state are being replaced: the replica is given nothing meanwhile."""
        self.deferred: list[Message] = []
        """Messages that have arrived since it is suspended."""
        self.is_awake = True
        """It was given something, and is to take part in the next turn..."""
        self.due_at = Instant(0)
        """...as it is from this time on."""
        self.stalled = False
        """The machine's store has refused to take more: nothing is applied until somebody sets it back."""
        self.is_repairing = False
        """Whether the start of a log repair has been logged, and its end has not."""
        self.lacks_room = False
        """The machine waits for room on the disk."""
        self.damage: StorageError | None = None
        """The error that showed that the state is damaged. See `raftcore.host.repair`."""
        self.is_halted = False
        """Whether the damage prevents applying entries. The replica still votes and replicates its log."""
        self.is_restoring = False
        """Whether applying is paused because a copy of the state is being fetched from another replica."""
        self.scrubbed_s = -math.inf if applied else time.monotonic()
        """When the state was last verified, by `time.monotonic`. A state found on disk is due immediately."""
        self.created_shards: Sequence[CreatedShard] = ()
        """The shards that the state named when it was last looked at."""
        self.routes: dict[NodeId, str] = {}
        self.applied_bytes = 0
        """Since the state was last made durable."""
        self.durable = Index(0)
        """What the state is known to hold durably."""
        self.log_sizes = LogSizes()
        self._total_bytes = 0
        self._waiting: list[tuple[Index, asyncio.Future[None]]] = []
        self._learned: dict[NodeId, str] = {}
        self._moved: dict[NodeId, tuple[str, str]] = {}
        """Where the membership has a member that was found elsewhere, and where that is."""
        self._queue: deque[Entry] = deque()
        self._paused = False
        self._is_told = False
        """The log says that the machine stalls: it is tried many times a second."""
        self.changing_members = asyncio.Lock()
        """Held by who leads while a membership, or a command that is made of it, is on its way."""
        self._maintenance = asyncio.Lock()
        # Of its own: nothing is applied while a sync waits for a thread that somebody else holds.
        self._thread = ThreadPoolExecutor(1, thread_name_prefix=f"state of shard {shard}")

    @property
    def can_apply(self) -> bool:
        return bool(self._queue) and not (
            self._paused or self.stalled or self.stopped or self.is_halted or self.is_restoring
        )

    @property
    def store(self) -> Store | None:
        """The open store of a `StoreMachine`, or None."""
        return self.machine.open_store if isinstance(self.machine, StoreMachine) else None

    def note_damage(self, error: StorageError, *, halt: bool = False) -> None:
        """Record that the state is damaged.

        Args:
            error: The error that revealed the damage.
            halt: Whether to stop applying entries, because the state cannot be opened or written.
        """
        if self.damage is None or halt > self.is_halted:
            log.error("state_damaged", shard=self.shard, halted=halt, error=str(error))
            # A copy, because the traceback would keep iterators of the store open.
            self.damage = type(error)(*error.args)
        self.is_halted |= halt

    def find_damage(self) -> StorageError | None:
        """Return `damage`, after checking whether any reader of the store has hit a damaged block."""
        if self.damage is None and (store := self.store) is not None and store.damage is not None:
            self.note_damage(store.damage)
        return self.damage

    def require_intact(self) -> None:
        """Raise `StateDamaged` if the state is known to be damaged."""
        if self.find_damage() is not None:
            raise self._damage_error()

    def _damage_error(self) -> StateDamaged:
        return StateDamaged(f"this peer's replica of shard {self.shard} is damaged: {self.damage}")

    def enqueue(self, entries: Sequence[Entry]) -> None:
        """Queue committed entries, which are durable here."""
        self._queue.extend(entries)

    def apply(self, until_s: float, chunk_bytes: int) -> list[Entry]:
        """Apply queued entries until ``until_s`` of `time.perf_counter`, at least one; tell the replica.

        When the machine's store stalls, those that it did not take stay queued, and ``stalled`` is set.

        :raises Exception: whatever the machine raises: the state is not to be trusted further.
        """
        done: list[Entry] = []
        results: list[tuple[Index, Sequence[bytes]]] = []
        while self._queue and not self.stalled:
            for entry, answers in self._apply_chunk(self._take_chunk(chunk_bytes)):
                done.append(entry)
                results.append((entry.index, answers))
            if time.perf_counter() >= until_s:
                break
        if done:
            self.applied = done[-1].index
            self.log_sizes.note(self.applied, self._total_bytes)
            self.replica.applied(self.applied, results)
            self._tell_waiting()
        return done

    async def until_applied(self, index: Index, timeout_s: float) -> bool:
        """Wait until ``index`` is applied; False after ``timeout_s``.

        :raises NotLeader: the replica was stopped.
        """
        if self.applied >= index:
            return True
        reached: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((index, reached))
        try:
            async with asyncio.timeout(timeout_s):
                await reached
        except TimeoutError:
            return False
        finally:
            self._waiting = [each for each in self._waiting if each[1] is not reached]
        return True

    def _tell_waiting(self) -> None:
        for index, reached in self._waiting:
            if index <= self.applied and not reached.done():
                reached.set_result(None)

    def set_membership(self, membership: Membership) -> None:
        """Remember where the members are. Where one was found is of account until it is said to move."""
        self.routes = {}
        for member in membership.members:
            if member.id != self.node:
                left, found = self._moved.get(member.id, ("", ""))
                self.routes[member.id] = found if left == member.address else member.address

    def follow(self, places: Mapping[str, str]) -> None:
        """Reach members where another shard has found their hosts; ``places``: addresses by name."""
        for member in self.replica.state.membership.members:
            if (address := places.get(member.name, member.address)) != member.address:
                self.find(member, address)
        self.set_membership(self.replica.state.membership)

    def find(self, member: Member, address: str) -> None:
        """A member is at another address than the membership says; known from `set_membership` on."""
        self._moved[member.id] = member.address, address

    def found(self) -> list[tuple[NodeId, str]]:
        """Members that are not where the membership says, and where they are."""
        members = self.replica.state.membership.members
        return [
            (member.id, address)
            for member in members
            if (address := self.routes.get(member.id, member.address)) != member.address
        ]

    def learn(self, message: Message, source: str) -> None:
        """Remember where a replica is that no membership known here names: a newcomer knows nobody."""
        if message.src not in self.routes:
            if len(self._learned) >= _LEARNED_MAX:
                self._learned.clear()
            self._learned[message.src] = source

    def defer(self, message: Message) -> bool:
        """Keep a message while the replica is suspended; whether it was kept.

        Entries are not: the log that they are to follow is being replaced.
        """
        kept = len(self.deferred) < DEFERRED_MAX and type(message) is not Append
        if kept:
            self.deferred.append(message)
        return kept

    def address_of(self, node: NodeId) -> str | None:
        return self.routes.get(node) or self._learned.get(node)

    async def sync(self) -> Index:
        """Make the state durable; the applied index that is.

        Nothing is applied meanwhile, unless the machine allows it: its calls are serialized.
        """
        async with self._maintenance:
            self._paused = not syncs_while_applying(self.machine)
            try:
                self.durable = await self.sync_held()
                return self.durable
            finally:
                self._paused = False

    async def link_state(self, path: Path) -> Index:
        """Copy the durable state to the new directory ``path`` by hard links, and return its applied index.

        The copy must pass `verify` before it is used.

        Raises:
            StateDamaged: If the state is known to be damaged.
            Stalled: If the state cannot be made durable now.
        """
        self.require_intact()
        return await self._link_state(path)

    async def verify(self, path: Path, *, is_scrub: bool = False) -> None:
        """Verify the checksums of a copy from `link_state`. Entries are applied in the meantime.

        Raises:
            StateDamaged: If the copy, and therefore the state, is damaged.
            Stalled: If the copy is damaged, but the state has been replaced since.
            OSError: If the copy cannot be checked.
        """
        if not isinstance(self.machine, StoreMachine):
            return
        store = self.store
        try:
            await verify_in_background(path, is_scrub=is_scrub)
        except Corrupt as error:
            if store is None or store is not self.store:
                raise Stalled("the state was replaced while a copy of it was verified") from error
            self.note_damage(Corrupt(str(error).replace(str(path), str(store.path))))
            raise self._damage_error() from error

    async def scrub(self, path: Path) -> None:
        """Verify the state on disk through a copy at ``path``, which the caller removes.

        A state that was marked as damaged is intact again if it passes, for example because a compaction has
        dropped the damaged block. The errors are those of `verify`.
        """
        store, damage = self.store, self.damage
        if store is None:
            return
        await self._link_state(path)
        await self.verify(path, is_scrub=True)
        if damage is not None and damage is self.damage and not self.is_restoring:
            self.damage = store.damage = None
            log.info("state_intact_again", shard=self.shard)

    async def _link_state(self, path: Path) -> Index:
        async with self._maintenance:
            if self.stopped:
                raise Stalled(f"the replica of shard {self.shard} has stopped")
            if syncs_while_applying(self.machine):
                # What is left to sync while nothing is applied is then little.
                await self.sync_held()
            self._paused = True
            try:
                await self.sync_held()
                return self.machine.checkpoint(path)
            except (Corrupt, DataLost) as error:
                self.note_damage(error)
                raise self._damage_error() from error
            finally:
                self._paused = False

    @asynccontextmanager
    async def held(self) -> AsyncIterator[None]:
        """While this is open, nothing else uses the machine: nothing is applied, synced or closed."""
        async with self._maintenance:
            self._paused = True
            try:
                yield
            finally:
                self._paused = False

    async def sync_held(self) -> Index:
        """As `sync`, for whoever holds the machine."""
        if self.is_halted:
            raise self._damage_error()
        applied_bytes = self.applied_bytes
        try:
            index = await self._in_thread(self.machine.sync)
        except (Corrupt, DataLost) as error:
            self.note_damage(error, halt=True)
            raise self._damage_error() from error
        self.applied_bytes -= applied_bytes
        return index

    async def reclaim(self) -> bool:
        """Have a machine that can do so give back the space of what was deleted; whether it did.

        :raises Stalled: there is no room to do it in.
        """
        machine = self.machine
        if not isinstance(machine, ReclaimingMachine) or self.stopped:
            return False
        async with self.held():
            await self.sync_held()
            # On the loop, where others use the store too.
            machine.mend()
        async with self._maintenance:
            return not self.stopped and await self._compact_files(machine.reclaim)

    async def rewrite(self) -> None:
        """Rewrite the files of a `StoreMachine` without the values that were deleted.

        Raises:
            Stalled: If the disk has too little space, or the state is damaged.
        """
        async with self._maintenance:
            if not self.stopped and (store := self.store) is not None:
                await self._compact_files(store.rewrite)

    async def _compact_files(self, work: Callable[[], T]) -> T:
        # A compaction that reads a damaged block makes the store reject all further writes.
        self.require_intact()
        try:
            return await self._in_thread(work)
        except (Corrupt, DataLost) as error:
            self.note_damage(error, halt=True)
            raise self._damage_error() from error

    async def _in_thread(self, work: Callable[[], T]) -> T:
        working = asyncio.get_running_loop().run_in_executor(self._thread, work)
        try:
            return await asyncio.shield(working)
        except asyncio.CancelledError:
            # The thread goes on whoever lost interest, and until it is done nothing may be applied.
            await asyncio.wait([working])
            raise

    def installed(self, meta: SnapshotMeta) -> None:
        """A snapshot has replaced the machine's state and the log."""
        self._reset_state(meta.index)
        self.log_sizes = LogSizes()
        self.replica.snapshot_installed(meta)
        self._tell_waiting()

    def restored(self, index: Index) -> None:
        """Continue with a state at ``index`` that has replaced the damaged one. The log is unchanged."""
        self._reset_state(index)
        self.replica.state_restored(index)
        self._tell_waiting()

    def _reset_state(self, index: Index) -> None:
        if self.damage is not None:
            log.info("state_restored", shard=self.shard, index=index)
        self._queue.clear()
        self.damage = None
        self.lacks_room = self.is_halted = self.is_restoring = False
        self.applied = index
        self.applied_bytes = 0
        self.durable = Index(0)
        self.scrubbed_s = time.monotonic()

    async def stop(self, *, sync: bool) -> None:
        """End every call, and close the state, durable when ``sync`` and there is room."""
        if self.stopped:
            return
        self.stopped = True
        self.replica.stop()
        for _, reached in self._waiting:
            if not reached.done():
                reached.set_exception(NotLeader())
        self._queue.clear()
        async with self._maintenance:
            try:
                if sync:
                    await self.sync_held()
            except Stalled as error:
                log.info("state_sync_put_off", shard=self.shard, error=str(error))
            finally:
                await asyncio.to_thread(self._thread.shutdown)
                self.machine.close()

    def _take_chunk(self, chunk_bytes: int) -> list[Entry]:
        """Remove the entries for one call of the state machine, bounded by size and by estimated cost."""
        queue = self._queue
        chunk = [queue.popleft()]
        size, cost_us = len(chunk[0].data), None
        while queue and (size := size + len(queue[0].data)) <= chunk_bytes:
            if cost_us is None:
                cost_us = self._estimate_entry_us(chunk[0])
            if (cost_us := cost_us + self._estimate_entry_us(queue[0])) > _MAX_CHUNK_COST_US:
                break
            chunk.append(queue.popleft())
        return chunk

    def _estimate_entry_us(self, entry: Entry) -> int:
        commands = decode_group(entry.data) if entry.kind == EntryKind.COMMANDS else ()
        return sum([self.estimate_cost_us(bytes(command)) for command in commands])

    def _apply_chunk(self, chunk: list[Entry]) -> list[tuple[Entry, Sequence[bytes]]]:
        """What of ``chunk`` the machine took; the rest goes back."""
        results: Sequence[Sequence[bytes]] = ()
        try:
            results = self.machine.apply(chunk)
        except Stalled as error:
            self.lacks_room = isinstance(error, DiskFull)
            if not self._is_told:
                self._is_told = True
                log.warning("apply_stalled", shard=self.shard, error=str(error))
        except (Corrupt, DataLost) as error:
            self.note_damage(error, halt=True)
        if results and self._is_told:
            self._is_told = self.lacks_room = False
            log.info("apply_resumed", shard=self.shard)
        if len(results) < len(chunk):
            self.stalled = True
            self._queue.extendleft(reversed(chunk[len(results) :]))
        taken = list(zip(chunk, results, strict=False))
        size = sum(len(entry.data) for entry, _ in taken)
        self.applied_bytes += size
        self._total_bytes += size
        return taken
