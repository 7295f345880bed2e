"""An in-memory log store that simulates which writes a disk retains after a crash.

Each log has two images. The *current* image includes all written batches, and the *durable* image only the
synced ones. ``crash`` drops a suffix of the unsynced batches, so the result is a prefix of the writes that
includes every synced one. ``lose_synced`` also drops synced batches, to simulate a damaged disk.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from raftcore.core.errors import StorageError, require
from raftcore.core.ready import WriteSet
from raftcore.core.types import (
    NO_LOG,
    Entry,
    HardState,
    Index,
    LogEnd,
    Membership,
    NodeId,
    Recovered,
    ShardId,
    SnapshotMeta,
    Term,
)
from raftcore.storage.base import EMPTY, HostIdentity, check_applied, first_entry, hard_state_after
from raftcore.storage.watermark import Repair, ReplicaId, Watermark, Watermarks, make_watermark

_ENTRY_OVERHEAD_BYTES = 25


@dataclass(slots=True)
class LogImage:
    """The stored contents of one replica's log: its hard state, entries and memberships."""

    hard_state: HardState
    first_index: Index
    previous_term: Term
    entries: list[Entry]
    configs: list[tuple[Index, Membership]]
    pending: SnapshotMeta | None = None
    """The snapshot whose installation has started but not completed, or None."""
    repair_target: LogEnd = NO_LOG

    @classmethod
    def empty(cls) -> LogImage:
        return cls(EMPTY, Index(1), Term(0), [], [])

    @property
    def last_index(self) -> Index:
        return Index(self.first_index + len(self.entries) - 1)

    @property
    def end(self) -> LogEnd:
        last_term = self.entries[-1].term if self.entries else self.previous_term
        return LogEnd(last_term, self.last_index)

    def term_at(self, index: int) -> Term | None:
        """Return the term of the entry at ``index``, or None if it is outside the log's bounds."""
        offset = index - self.first_index
        if 0 <= offset < len(self.entries):
            return self.entries[offset].term
        if offset == -1:
            return self.previous_term
        return None

    def membership_at(self, index: int) -> tuple[Index, Membership] | None:
        """Return the membership in effect at ``index`` as (index of its entry, membership), or None."""
        count = bisect_right(self.configs, index, key=lambda config: config[0])
        return self.configs[count - 1] if count else None

    def write(self, write: WriteSet) -> None:
        if write.truncate_from:
            self.truncate(write.truncate_from)

        if write.entries:
            require(
                write.entries[0].index == self.last_index + 1,
                "the log must have no gaps",
                last_index=self.last_index,
                first_written=write.entries[0].index,
            )
            self.entries.extend(write.entries)

        self.configs.extend(write.configs)
        if write.hard_state is not None:
            self.hard_state = write.hard_state

    def truncate(self, index: Index) -> None:
        require(
            index >= self.first_index,
            "compacted entries must not be truncated",
            truncate_from=index,
            first_index=self.first_index,
        )

        del self.entries[index - self.first_index :]
        earlier_count = bisect_left(self.configs, index, key=lambda config: config[0])
        del self.configs[earlier_count:]

    def compact(self, first_index: Index) -> None:
        """Delete the entries below ``first_index``, retaining the membership in effect before that index."""
        if first_index <= self.first_index:
            return
        require(
            first_index <= self.last_index + 1,
            "the compaction index must be within the log",
            first_index=first_index,
            last_index=self.last_index,
        )

        term = self.term_at(first_index - 1)
        require(
            term is not None, "the term of the last compacted entry must be known", first_index=first_index
        )
        self.previous_term = Term(term or 0)

        del self.entries[: first_index - self.first_index]

        # Of the memberships before `first_index`, only the newest is still in effect.
        earlier_count = bisect_left(self.configs, first_index, key=lambda config: config[0])
        obsolete_count = max(0, earlier_count - 1)
        del self.configs[:obsolete_count]

        self.first_index = first_index

    def install(self, meta: SnapshotMeta) -> None:
        """Compact the log up to the snapshot ``meta``, as when that snapshot is installed.

        Later entries are retained only if the log contains the snapshot's last entry (Raft thesis §5.3).
        """
        if self.term_at(meta.index) == meta.term:
            self.compact(Index(meta.index + 1))
        else:
            self.entries.clear()
            self.configs.clear()
            self.first_index = Index(meta.index + 1)
            self.previous_term = meta.term

        later_configs = [(index, membership) for index, membership in self.configs if index > meta.index]
        self.configs[:] = [(meta.membership_index, meta.membership), *later_configs]
        self.hard_state = hard_state_after(meta, self.hard_state)
        self.pending = None

    def copy(self) -> LogImage:
        return LogImage(
            self.hard_state,
            self.first_index,
            self.previous_term,
            self.entries[:],
            self.configs[:],
            self.pending,
            self.repair_target,
        )


@dataclass(slots=True, frozen=True)
class _Pending:
    """A change that records the start of a snapshot installation, or cancels it if ``meta`` is None."""

    meta: SnapshotMeta | None


_Change = WriteSet | Index | SnapshotMeta | _Pending | HostIdentity | Repair | LogImage
_Batch = list[tuple[tuple[ShardId, NodeId], _Change]]
"""One atomic batch, as a list of (replica, change).

A change is a write, a compaction up to a first index, a completed or pending snapshot installation, a new
host identity, the start of a repair, or the initial image of a log.
"""


class MemoryLogStore:
    """An in-memory `LogStore` that can simulate crashes and the loss of synced writes.

    ``close`` does nothing. To simulate reopening the store, keep using the same object.
    """

    def __init__(self) -> None:
        self._identity: HostIdentity | None = None
        self._durable_identity: HostIdentity | None = None
        self._current: dict[tuple[ShardId, NodeId], LogImage] = {}
        self._durable: dict[tuple[ShardId, NodeId], LogImage] = {}
        self._unsynced: deque[_Batch] = deque()
        self._synced_count = 0
        self._generation = 0
        self._history: list[tuple[_Batch, int]] = []
        """All batches that are on the simulated disk, including those that are not synced yet.

        Each batch is paired with the value of `Watermarks.generation` after it was written.
        """

    # The LogStore interface

    def identity(self) -> HostIdentity | None:
        return self._identity

    def set_identity(self, identity: HostIdentity) -> None:
        self._identity = self._durable_identity = identity

    def begin(
        self, identity: HostIdentity, shard: ShardId, node: NodeId, base_snapshot: SnapshotMeta | None
    ) -> None:
        location = shard, node
        require(
            self.image(*location) == LogImage.empty(),
            "the log of a new replica must be empty",
            place=location,
        )

        changes: list[_Change] = [identity]
        if base_snapshot is not None:
            changes.append(base_snapshot)

        self._identity = identity
        self._append([(location, change) for change in changes])

    def bootstrap(self, shard: ShardId, node: NodeId, membership: Membership | None) -> None:
        image = LogImage.empty()
        if (shard, node) in self._current and self._current[shard, node] != image:
            raise StorageError(f"cannot bootstrap replica {node} of shard {shard}: it already has a log")

        if membership is not None:
            first, hard_state = first_entry(membership)
            image.hard_state = hard_state
            image.entries.append(first)
            image.configs.append((first.index, membership))

        self._current[shard, node] = image
        self._durable[shard, node] = image.copy()

        # The initial image goes first in the history, so that `lose_synced` replays all changes on top of it.
        batch: _Batch = [((shard, node), image.copy())]
        self._history.insert(0, (batch, 0))

    def recover(self, shard: ShardId, node: NodeId, applied: Index, max_tail_bytes: int) -> Recovered:
        image = self.image(shard, node)
        repair_target = self.watermark(shard, node).repair_target
        check_applied(node, applied, image.first_index, image.last_index, repair_target)

        term_runs: list[tuple[Index, Term]] = []
        run_term: Term | None = None
        for entry in image.entries:
            if entry.term != run_term:
                term_runs.append((entry.index, entry.term))
                run_term = entry.term

        return Recovered(
            node=node,
            hard_state=image.hard_state,
            first_index=image.first_index,
            last_index=image.last_index,
            previous_term=image.previous_term,
            term_runs=term_runs,
            tail=_newest(image.entries, max_tail_bytes),
            configs=list(image.configs),
            applied=applied,
            repair_target=repair_target,
        )

    def watermark(self, shard: ShardId, node: NodeId) -> Watermark:
        image = self.image(shard, node)
        return make_watermark(
            node,
            image.hard_state,
            image.end,
            first_index=image.first_index,
            repair_target=image.repair_target,
            configs=image.configs,
        )

    def watermarks(self) -> Watermarks:
        logs = {replica: self.watermark(*replica) for replica in self._current}
        return Watermarks(self._generation, self._identity, logs)

    def start_repair(
        self, generation: int, identity: HostIdentity | None, repairs: Mapping[ReplicaId, Repair]
    ) -> None:
        self._identity = self._durable_identity = identity
        self._generation = generation
        self._append(list(repairs.items()))
        self.sync()

    def write(self, writes: Sequence[tuple[ShardId, NodeId, WriteSet]]) -> None:
        self._append([((shard, node), write) for shard, node, write in writes])

    def sync(self) -> None:
        self.sync_to(self.written_count)

    def resume_writes(self) -> None:
        """Do nothing, because the simulated disk is never full."""

    def entries(
        self, shard: ShardId, node: NodeId, lo: Index, hi: Index, max_bytes: int
    ) -> list[Entry] | None:
        image = self.image(shard, node)
        if lo < image.first_index:
            return None

        start = lo - image.first_index
        stop = max(0, hi - image.first_index)
        entries: list[Entry] = []
        size_bytes = 0
        for entry in image.entries[start:stop]:
            size_bytes += len(entry.data) + _ENTRY_OVERHEAD_BYTES
            if entries and size_bytes > max_bytes:
                break
            entries.append(entry)
        return entries

    def compact(self, shard: ShardId, node: NodeId, first_index: Index) -> None:
        self._append([((shard, node), first_index)])

    def close(self) -> None:
        pass

    def begin_install(self, shard: ShardId, node: NodeId, meta: SnapshotMeta) -> None:
        self._append([((shard, node), _Pending(meta))])

    def pending_install(self, shard: ShardId, node: NodeId) -> SnapshotMeta | None:
        return self.image(shard, node).pending

    def cancel_install(self, shard: ShardId, node: NodeId) -> None:
        self._append([((shard, node), _Pending(None))])

    def install(self, shard: ShardId, node: NodeId, meta: SnapshotMeta) -> bool:
        """Make the log start after the snapshot ``meta``, and sync this and all earlier writes.

        Returns:
            True if the log had the snapshot's last entry, in which case the later entries are retained.
        """
        retained = self.image(shard, node).term_at(meta.index) == meta.term
        self._append([((shard, node), meta)])
        self.sync()
        return retained

    # The simulated disk

    @property
    def written_count(self) -> int:
        """The number of batches written so far. Pass it to `sync_to` to sync up to the newest batch."""
        return self._synced_count + len(self._unsynced)

    @property
    def synced_count(self) -> int:
        return self._synced_count

    def sync_to(self, count: int) -> None:
        """Make the first ``count`` written batches durable.

        This simulates the completion of a sync that started when ``count`` batches had been written.
        """
        while self._synced_count < count and self._unsynced:
            for location, change in self._unsynced.popleft():
                _change(self._image(self._durable, location), change)
                if isinstance(change, HostIdentity):
                    self._durable_identity = change
            self._synced_count += 1

    def crash(self, retained_count: int) -> None:
        """Simulate a crash in which only the synced batches and the first ``retained_count`` batches
        survive.
        """
        self.sync_to(retained_count)

        # The batches that are still not synced are lost. They are the newest ones in the history.
        surviving_count = len(self._history) - len(self._unsynced)
        del self._history[surviving_count:]
        self._unsynced.clear()
        if self._history:
            _, self._generation = self._history[-1]
        else:
            self._generation = 0

        self._current = {location: image.copy() for location, image in self._durable.items()}
        self._identity = self._durable_identity

    @property
    def stored_count(self) -> int:
        """The number of batches on the disk."""
        return len(self._history)

    def lose_synced(self, retained_count: int) -> None:
        """Simulate disk damage that loses all but the first ``retained_count`` batches, even synced ones.

        Call `crash` before this method.
        """
        del self._history[retained_count:]

        # Rebuild the durable images by replaying the remaining batches.
        self._durable = {location: LogImage.empty() for location in self._durable}
        for batch, _ in self._history:
            for location, change in batch:
                if isinstance(change, LogImage):
                    self._durable[location] = change.copy()
                else:
                    _change(self._image(self._durable, location), change)

        self.crash(0)

    def image(self, shard: ShardId, node: NodeId) -> LogImage:
        """Return a replica's log with all writes, including those that are not synced."""
        return self._image(self._current, (shard, node))

    def durable_image(self, shard: ShardId, node: NodeId) -> LogImage:
        """Return a replica's log with only the synced writes, which are guaranteed to survive a crash."""
        return self._image(self._durable, (shard, node))

    def _append(self, batch: _Batch) -> None:
        for location, change in batch:
            _change(self._image(self._current, location), change)

            # A snapshot or a truncation may replace entries. See `Watermarks.generation`.
            is_truncation = isinstance(change, WriteSet) and change.truncate_from
            if is_truncation or isinstance(change, SnapshotMeta):
                self._generation += 1

        self._unsynced.append(batch)
        self._history.append((batch, self._generation))

    @staticmethod
    def _image(images: dict[tuple[ShardId, NodeId], LogImage], location: tuple[ShardId, NodeId]) -> LogImage:
        image = images.get(location)
        if image is None:
            image = images[location] = LogImage.empty()
        return image


def _change(image: LogImage, change: _Change) -> None:
    """Apply one change to a log. A new host identity does not affect the log."""
    if isinstance(change, WriteSet):
        image.write(change)
    elif isinstance(change, SnapshotMeta):
        image.install(change)
    elif isinstance(change, _Pending):
        image.pending = change.meta
    elif isinstance(change, Repair):
        if change.truncate_from:
            image.truncate(change.truncate_from)
        image.hard_state = change.hard_state
        image.repair_target = max(image.repair_target, change.target)
    elif isinstance(change, int):
        # An index is the new first index of a compaction.
        image.compact(change)

    # A repair is complete as soon as the log reaches its target.
    if image.repair_target != NO_LOG and image.end >= image.repair_target:
        image.repair_target = NO_LOG


def _newest(entries: list[Entry], max_bytes: int) -> list[Entry]:
    """Return the newest entries whose total size is at most ``max_bytes``.

    The last entry is always included, even if it exceeds the limit.
    """
    size_bytes = 0
    for count, entry in enumerate(reversed(entries)):
        size_bytes += len(entry.data) + _ENTRY_OVERHEAD_BYTES
        if count and size_bytes > max_bytes:
            return entries[-count:]
    return list(entries)
