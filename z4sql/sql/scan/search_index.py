"""The search index, which lets a scan skip the tasks that cannot have a given metadata value.

The searchable strings of a task are called *terms*. They are the strings in its metadata, the values of
`INDEXED_COLUMNS`, and the last characters of its ID.

The index stores a hash of each term, called its *digest*. Digests ignore case, accents and trailing spaces,
so strings that are equal under any collation have the same digest.

The index is divided into *segments*, each of which covers a contiguous range of task keys. A segment groups
its tasks into *blocks* of 16, and records which digests occur in each block.

A lookup can return false positives. The engine therefore still evaluates the query's conditions on every task
that the scan reads.

When a task is written, its segment records the task's key. Every search then reads that task until the
segment is rebuilt. A segment that records more than `_MAX_WRITES` keys is dropped.

Key ranges without a segment are read in full.

A segment contains tasks of only one namespace, so the duration of a search reveals nothing about the data in
other namespaces.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from importlib.metadata import version
from itertools import chain
from operator import attrgetter, itemgetter, methodcaller
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from raftcore import Batch, Store, StoreCursor
from z4sql.sql.planner.requests import ID_SUFFIX_CHARACTERS, INDEXED_COLUMNS, SearchClause
from z4sql.sql.scan.record_columns import ExtractorSource, JoinedRecords, Rows, join_key_suffixes
from z4sql.tasks.keys import SEARCH_INDEX, SUFFIX_BYTES, TASK

_BLOCK_ROWS: Final = 16
_BLOCK_MASK: Final = np.uint32(1_023)
"""The bits of an index entry that hold the block number. The other 22 bits hold the digest of a term."""
_HAS_ERROR: Final = np.uint32(0)
"""The reserved digest that marks the blocks containing a task with an error."""
_MAX_SEGMENT_ROWS: Final = _BLOCK_ROWS * (int(_BLOCK_MASK) + 1)
_MAX_RECORD_BYTES: Final = 8 << 20
"""The total size of task records, in bytes, at which a segment is considered full."""
_MAX_ERROR_CHARACTERS: Final = 64 << 10
_MIN_SEARCHED_BLOCKS: Final = 4
"""A key range with at most this many blocks is read directly, which is faster than searching the index."""
_MAX_WRITES: Final = 2_048
"""The maximum number of modified tasks that a segment tracks.

A segment that exceeds this number is dropped, which limits the memory used for the tasks' keys.
"""
_TOLERATED_WRITES: Final = 1_024
"""Segments are rebuilt only if the whole index tracks more than this number of modified tasks."""
_MIN_REBUILD_WRITES: Final = 8

_DIGEST: Final = "(hash(rtrim(term, ' ')) >> 42 << 10)::uinteger"
_TERM_DIGESTS: Final = f"select {_DIGEST} from (select my_ci(text) as term from input)"  # noqa: S608
_AS_JSON: Final = ", ".join(f"to_json({name})" for name in INDEXED_COLUMNS)
_ENTRIES: Final = f"""
    select {_DIGEST} | block from (
        select block, unnest(string_split(replace(my_ci(text), '\\', '"'), '"')) as term from (
            select block, concat(metadata, {_AS_JSON}, '"', right(id, {ID_SUFFIX_CHARACTERS})) as text
            from input))
    union all select {_HAS_ERROR} | block from input where last_error is not null
"""  # noqa: S608 - built from constants
_ERRORS: Final = "select coalesce(string_agg(distinct my_ci(last_error)), '') from input"
_ENGINE_VERSION: Final = version("duckdb")
"""The version of the engine that computes the digests. Segments saved by another version are discarded."""

_SAVED_SEGMENT: Final = SEARCH_INDEX + b"s"
_SAVED_WRITE: Final = SEARCH_INDEX + b"w"
_SAVED_SCHEMA: Final = pa.schema(
    {
        "bounds": pa.list_(pa.binary()),
        "entries": pa.list_(pa.uint32()),
        "errors": pa.string(),
        "is_full": pa.bool_(),
        "engine": pa.string(),
    }
)
_AFTER_KEYS: Final = b"\xff" * (SUFFIX_BYTES + 256)
"""A byte string that, appended to a key prefix, sorts after all task keys with that prefix."""
_LO: Final = attrgetter("lo")
_AS_BYTES: Final = methodcaller("as_py")

_Item = tuple[bytes, bytes]
_KeyRange = tuple[bytes, bytes]


@dataclass(eq=False)
class IndexSegment:
    """The part of the search index that covers one contiguous range of task keys.

    The tasks in the range are divided into numbered blocks of 16 consecutive tasks.

    Attributes:
        bounds: The key at which each block starts, followed by the key at which the last block ends.
        entries: A sorted array of 32-bit integers. Each combines the hash of an indexed string with the
            number of a block that contains the string.
        errors: The distinct ``last_error`` values of the tasks, concatenated and normalized to ignore case
            and accents. It is None if the string would be longer than `_MAX_ERROR_CHARACTERS`.
        is_full: Whether the segment reached its maximum size.
        written: The keys of the tasks that were created, changed or deleted after the segment was built.
        is_saved: Whether the segment has been saved in the store.
    """

    bounds: pa.Array
    entries: NDArray[np.uint32]
    errors: str | None
    is_full: bool
    written: set[bytes] = field(default_factory=set)
    is_saved: bool = False

    def __post_init__(self) -> None:
        self.lo: bytes = self.bounds[0].as_py()
        self.hi: bytes = self.bounds[-1].as_py()
        self.size_bytes: int = self.bounds.nbytes + self.entries.nbytes + len(self.errors or "")

    @classmethod
    def build(cls, lo: bytes, hi: bytes, items: Iterable[_Item], engine: ExtractorSource) -> IndexSegment:
        """Build one index segment that starts at the key `lo` and extends at most to the key `hi`.

        The segment ends before `hi` if it becomes full or reaches the end of a namespace.

        Args:
            items: The keys and records of the tasks in ``[lo, hi)``, in key order.
        """
        keys: list[bytes] = []
        records: list[bytes] = []
        size_bytes, is_full = 0, False
        for key, record in items:
            if not keys:
                hi = min(hi, key[:-SUFFIX_BYTES] + _AFTER_KEYS[: SUFFIX_BYTES + 1])
            is_full = key < hi and (len(keys) == _MAX_SEGMENT_ROWS or size_bytes > _MAX_RECORD_BYTES)
            if is_full or key >= hi:
                hi = min(hi, key)
                break
            keys.append(key)
            records.append(record)
            size_bytes += len(record)
        bounds = pa.array([lo, *keys[_BLOCK_ROWS::_BLOCK_ROWS], hi], pa.binary())
        if not keys:
            return cls(bounds, np.empty(0, np.uint32), "", is_full)
        rows = Rows("", join_key_suffixes(keys), JoinedRecords.of(records))
        columns = {name: rows.column(name) for name in ("id", "metadata", "last_error", *INDEXED_COLUMNS)}
        table = pa.table({**columns, "block": np.arange(len(keys), dtype=np.uint32) // _BLOCK_ROWS})
        entries = np.sort(engine.evaluate(_ENTRIES, table).to_numpy())
        # This is ten times as fast as `np.unique`.
        entries = entries[np.append(True, entries[1:] != entries[:-1])]
        errors = engine.evaluate(_ERRORS, table)[0].as_py()
        return cls(bounds, entries, errors if len(errors) <= _MAX_ERROR_CHARACTERS else None, is_full)

    def find_overlapping_blocks(self, lo: bytes, hi: bytes) -> range:
        """Return the numbers of the blocks that overlap the key range ``[lo, hi)``."""
        first = 0 if lo <= self.lo else bisect_right(self.bounds, lo, key=_AS_BYTES) - 1
        last = len(self.bounds) - 1 if hi >= self.hi else bisect_left(self.bounds, hi, key=_AS_BYTES)
        return range(first, last)

    def find_matching_blocks(self, digests: NDArray[np.uint32], error_parts: Sequence[str]) -> set[int]:
        """Return the numbers of the blocks that may contain a matching task.

        A task matches if it has a term whose digest is in `digests`, or if its error contains one of
        `error_parts`.
        """
        if any(self.errors is None or part in self.errors for part in error_parts):
            digests = np.append(digests, _HAS_ERROR)
        starts = self.entries.searchsorted(digests).tolist()
        ends = self.entries.searchsorted(digests | _BLOCK_MASK, "right").tolist()
        found = (self.entries[start:end] for start, end in zip(starts, ends, strict=True) if start < end)
        return {block for entries in found for block in (entries & _BLOCK_MASK).tolist()}


class SearchIndex:
    """The search index of one store, held as a list of segments that each cover a range of task keys.

    The index is not thread-safe. It belongs to the column cache, and callers must hold the cache's lock.

    Attributes:
        segments: The segments in key order. They do not overlap, but there may be gaps between them.
        searched_s: When a query last searched the index, in `time.monotonic` seconds.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self.segments: list[IndexSegment] = []
        self.searched_s = float("-inf")
        self._store: Store | None = None
        self._pending: dict[bytes, bytes | None] = {}
        """The changes to the saved index that have not been written yet. None marks a deletion."""
        self._written_during_build: list[bytes] | None = None

    @property
    def size_bytes(self) -> int:
        return sum(segment.size_bytes for segment in self.segments)

    def find(self, lo: bytes, hi: bytes) -> list[IndexSegment]:
        """Return the segments that overlap the key range ``[lo, hi)``."""
        first = max(bisect_right(self.segments, lo, key=_LO) - 1, 0)
        found = self.segments[first : bisect_left(self.segments, hi, key=_LO)]
        return [segment for segment in found if segment.hi > lo]

    def changing(self, task_keys: Collection[bytes]) -> None:
        """Record the keys of tasks that are about to be written.

        The index does not know the new values of these tasks, so searches must always read them. Call this
        method before writing the tasks. The method also updates the index that is saved in the store.

        Args:
            task_keys: The store keys of the tasks, without the one-byte prefix that all task keys share.

        Raises:
            StorageError: If the saved index cannot be updated. The tasks must not be written in that case.
        """
        if self._written_during_build is not None:
            self._written_during_build += task_keys
        for task_key in task_keys:
            if not self.segments:
                break
            key = TASK + task_key
            segment = self.segments[bisect_right(self.segments, key, key=_LO) - 1]
            if segment.lo <= key < segment.hi and key not in segment.written:
                segment.written.add(key)
                if segment.is_saved:
                    self._pending[_SAVED_WRITE + key] = b""
                if len(segment.written) > _MAX_WRITES:
                    self._drop(segment)
        # Update the saved index before the tasks are written. A crash loses only the most recent writes, so
        # any task write that survives is also recorded in the saved index.
        self._write_pending()

    def start_build(self) -> _KeyRange | None:
        """Choose the next key range to index and return it, or return None if there is no work.

        Ranges that are not indexed yet are chosen first. If there are none, or if the index has exceeded
        its size limit, the segment with the most modified tasks is chosen for a rebuild.

        If a range is returned, the caller must build the segment and then call `finish_build`. In the
        meantime, the index remembers the keys of all modified tasks, because the new segment may not reflect
        those changes.
        """
        starts = [TASK, *(segment.hi for segment in self.segments)]
        ends = [*map(_LO, self.segments), TASK + _AFTER_KEYS]
        ranges = [(lo, hi) for lo, hi in zip(starts, ends, strict=True) if lo < hi]
        if not ranges or self.size_bytes > self._max_bytes:
            # Everything is indexed, or the index is at its size limit. Rebuild the segment with the most
            # modified tasks, but only after enough writes have accumulated.
            writes = [len(segment.written) for segment in self.segments]
            if sum(writes) <= _TOLERATED_WRITES or max(writes) < _MIN_REBUILD_WRITES:
                return None
            stale = self.segments[writes.index(max(writes))]
            ranges = [(stale.lo, stale.hi)]
        lo, hi = ranges[0]
        self._written_during_build = []
        # Merge with the next segment if it has free capacity, so that small segments do not accumulate.
        return lo, next((after.hi for after in self.find(hi, hi + b"\0") if not after.is_full), hi)

    def finish_build(self, built: IndexSegment | None) -> None:
        """Finish the build that `start_build` began, and add the segment `built` to the index.

        Pass None if the build failed.

        Raises:
            StorageError: If the saved index cannot be updated.
        """
        written, self._written_during_build = self._written_during_build, None
        if built is not None:
            for segment in self.find(built.lo, built.hi):
                self._drop(segment)
            self.segments.insert(bisect_left(self.segments, built.lo, key=_LO), built)
            self.changing(written or ())

    def adopt(self, segments: Iterable[IndexSegment], changed: Collection[bytes]) -> None:
        """Initialize this empty index with the index segments of a previous SQL replica.

        Segments that cover changed tasks are discarded.

        Args:
            segments: The segments of the previous replica's index.
            changed: Key prefixes that cover every task written since that replica was closed. They omit the
                one-byte prefix that all task keys share.
        """
        self.segments = [replace(old, written=set(old.written), is_saved=False) for old in segments]
        for prefix in changed:
            for segment in self.find(TASK + prefix, TASK + prefix + _AFTER_KEYS):
                self._drop(segment)

    def restore(self, store: Store) -> None:
        """Load the index that a previous SQL process saved in `store`.

        Later calls of `save` write to the same store.

        Raises:
            StorageError: If the store cannot be read.
        """
        self._store, size_bytes = store, 0
        for _, data in store.scan(_SAVED_SEGMENT, _SAVED_SEGMENT + _AFTER_KEYS):
            batch = pa.ipc.read_record_batch(pa.py_buffer(data), _SAVED_SCHEMA)
            bounds, entries, errors, is_full, engine = (column[0] for column in batch.columns)
            segment = IndexSegment(bounds.values, entries.values.to_numpy(), errors.as_py(), is_full.as_py())
            keys = store.keys(_SAVED_WRITE + segment.lo, _SAVED_WRITE + segment.hi)
            segment.written, segment.is_saved = {key.removeprefix(_SAVED_WRITE) for key in keys}, True
            self.segments.append(segment)
            # The previous process may have had a larger memory budget.
            if engine.as_py() != _ENGINE_VERSION or size_bytes > self._max_bytes:
                self._drop(segment)
            else:
                size_bytes += segment.size_bytes

    def save(self) -> bool:
        """Write one unsaved segment to the store, so that the SQL process can reload it after a restart.

        Return False if there is no segment to save.

        Raises:
            StorageError: If the write fails. It is retried as part of the next update of the saved index.
        """
        segment = next((segment for segment in self.segments if not segment.is_saved), None)
        if segment is None or self._store is None:
            return False
        row = [segment.bounds], [segment.entries], [segment.errors], [segment.is_full], [_ENGINE_VERSION]
        data = pa.record_batch(list(row), schema=_SAVED_SCHEMA).serialize().to_pybytes()
        self._pending[_SAVED_SEGMENT + segment.lo] = data
        self._pending.update((_SAVED_WRITE + key, b"") for key in segment.written)
        segment.is_saved = True
        self._write_pending()
        return True

    def _drop(self, segment: IndexSegment) -> None:
        self.segments.remove(segment)
        if segment.is_saved:
            self._pending[_SAVED_SEGMENT + segment.lo] = None
            self._pending.update((_SAVED_WRITE + key, None) for key in segment.written)

    def _write_pending(self) -> None:
        if self._store is None or not self._pending:
            return
        batch = Batch()
        for key, value in self._pending.items():
            if value is None:
                batch.delete(key)
            else:
                batch.put(key, value)
        self._store.write(batch)
        self._pending.clear()


class Candidates(NamedTuple):
    """The result of a search index lookup: the tasks in a key range that may match the query.

    Attributes:
        items: The keys and records of the tasks in scan order, as they were at the time of the search.
        share: The number of matching index blocks divided by the number of blocks searched. A lower value
            means that the index excluded more tasks.
    """

    items: Generator[_Item, None, None]
    share: float


class IndexSearch:
    """A lookup in the search index on behalf of one scan.

    Each of `clauses` is a set of search terms. The lookup finds the tasks that may contain at least one term
    from every set.
    """

    def __init__(self, clauses: Sequence[SearchClause], engine: ExtractorSource, *, descending: bool) -> None:
        self._clauses = clauses
        self._engine = engine
        self._descending = descending

    @cached_property
    def _lookups(self) -> list[tuple[NDArray[np.uint32], list[str]]]:
        """The arguments of `IndexSegment.find_matching_blocks` for each search clause.

        Each item is a ``(digests, error_parts)`` pair: the hashes of the terms to look up, and the substrings
        to find in ``last_error``.
        """
        lookups = []
        for clause in self._clauses:
            texts = pa.array([term.text for term in clause if not term.is_in_error], pa.string())
            digests = self._engine.evaluate(_TERM_DIGESTS, pa.table({"text": texts})).to_numpy()
            lookups.append((digests, [term.text for term in clause if term.is_in_error]))
        return lookups

    def open(self, index: SearchIndex, store: Store, lo: bytes, hi: bytes) -> Candidates | None:
        """Return the tasks in the key range ``[lo, hi)`` that may match the search clauses.

        Return None if so few tasks of the range are indexed that reading it directly is faster. The caller
        must block writes to tasks for the duration of this call.

        Raises:
            StorageError: If the store cannot be read.
        """
        segments = index.find(lo, hi)
        overlapping = [segment.find_overlapping_blocks(lo, hi) for segment in segments]
        total = sum(map(len, overlapping))
        if total <= _MIN_SEARCHED_BLOCKS:
            return None
        parts: list[Iterable[_KeyRange]] = []
        at, matches = lo, 0
        for segment, blocks in zip(segments, overlapping, strict=True):
            found = set.intersection(*(segment.find_matching_blocks(*lookup) for lookup in self._lookups))
            numbers = [number for number in found if number in blocks]
            parts += [(at, segment.lo)], self._sorted_ranges(segment.bounds, numbers, list(segment.written))
            at, matches = segment.hi, matches + len(numbers)
        parts.append([(at, hi)])
        ranges = chain.from_iterable(reversed(parts) if self._descending else parts)
        clipped = ((max(first, lo), min(last, hi)) for first, last in ranges)
        return Candidates(self._read(store.cursor(), clipped), matches / total)

    def _sorted_ranges(self, bounds: pa.Array, blocks: list[int], keys: list[bytes]) -> Iterator[_KeyRange]:
        """Yield the key ranges to read from one index segment, sorted in the direction of the scan.

        Args:
            bounds: The keys at which the segment's blocks start and end. See `IndexSegment.bounds`.
            blocks: The numbers of the blocks to read. Each yields one range.
            keys: The keys of individual tasks to read. Each yields a range that contains only that key.
        """
        ranges = [(bounds[block].as_py(), bounds[block + 1].as_py()) for block in blocks]
        ranges += [(key, key + b"\0") for key in keys]
        yield from sorted(ranges, key=itemgetter(int(self._descending)), reverse=self._descending)

    def _read(self, cursor: StoreCursor, ranges: Iterable[_KeyRange]) -> Generator[_Item, None, None]:
        """Yield the key and record of each task in the key ranges `ranges`.

        The ranges must be sorted in the direction of the scan. They may be empty or overlap, and no task is
        returned twice.
        """
        item: _Item | None = (_AFTER_KEYS if self._descending else b"", b"")
        # The cursor moves in one direction only, so the store never skips the same deleted tasks twice.
        step = cursor.previous if self._descending else cursor.next
        for lo, hi in ranges:
            if item is None:
                return
            if lo >= hi:
                continue
            if self._descending and item[0] >= hi:
                item = cursor.seek_before(hi)
                item = step() if item is not None and item[0] == hi else item
            elif not self._descending and item[0] < lo:
                item = cursor.seek(lo)
            while item is not None and lo <= item[0] < hi:
                yield item
                item = step()
