"""The search index, which lets a scan skip the tasks that cannot have a given value.

The searchable strings of a task are called *terms*. They are the strings in its metadata, the values of its
arguments and of `INDEXED_COLUMNS`, its namespace, and the last characters of its ID.

The index stores a hash of each term, called its *digest*. Digests ignore case, accents and trailing spaces,
so strings that are equal under any collation have the same digest.

The index is divided into *segments*, each of which covers a contiguous range of task keys. A segment groups
its tasks into *blocks* of 16, and records which digests occur in each block.

A lookup can return false positives. The engine therefore still evaluates the query's conditions on every task
that the scan reads.

When a task is written, its segment records the task's key. Every search then reads that task until the
segment is rebuilt. A segment that records more than `_MAX_WRITES` keys is dropped.

Key ranges without a segment are read in full.

Parsing payloads is the most expensive part of a build, and a segment that is being written to is rebuilt many
times. A rebuild therefore omits the arguments unless a query has recently searched them. They are added once
the segment's tasks have stopped changing. Until then, a search for an argument reads the whole segment.

A segment contains tasks of only one namespace, so the duration of a search reveals nothing about the data in
other namespaces.
"""

from __future__ import annotations

import time
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from importlib.metadata import version
from itertools import chain
from operator import attrgetter, itemgetter, methodcaller
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from raftcore import Batch, Item, Store, StoreCursor, StoreSnapshot
from z4sql.arguments import read_arguments, replace_surrogates
from z4sql.sql.planner.requests import ID_SUFFIX_CHARACTERS, INDEXED_COLUMNS, SearchClause, TermSource
from z4sql.sql.planner.search_terms import TERM
from z4sql.sql.scan.record_columns import ExtractorSource, JoinedRecords, Rows, join_key_suffixes
from z4sql.tasks.formats.keys import PAYLOAD, SEARCH_INDEX, SUFFIX_BYTES, TASK
from z4sql.tasks.formats.record import Header

_BLOCK_ROWS: Final = 16
_BLOCK_MASK: Final = np.uint32(1_023)
"""The bits of an index entry that hold the block number. The other 22 bits hold the digest of a term."""
_HAS_ERROR: Final = 0 << 10
"""The reserved digest that marks the blocks containing a task with an error."""
_ARGUMENTS_OMITTED: Final = 1 << 10
"""The reserved digest that marks every block of a segment that was built without arguments."""
_TOO_MANY_ARGUMENTS: Final = 2 << 10
"""The reserved digest that marks the blocks containing a task with more than `_MAX_ARGUMENT_VALUES`."""
_HAS_OTHER_SCALARS: Final = 3 << 10
"""The reserved digest that marks the blocks containing a payload with scalars that are not arguments."""
_HAS_CHANGED: Final = 4 << 10
"""The reserved digest that marks the blocks whose tasks may have changed while the replica was idle."""
_UNINDEXED: Final = {
    TermSource.ARGUMENTS: (_ARGUMENTS_OMITTED, _TOO_MANY_ARGUMENTS),
    TermSource.PAYLOAD: (_ARGUMENTS_OMITTED, _TOO_MANY_ARGUMENTS, _HAS_OTHER_SCALARS),
}
"""For each source of terms, the marks of the blocks that may have a term without having its digest."""
_MAX_ARGUMENT_VALUES: Final = 256
"""The number of distinct values above which a task's arguments are not indexed, to limit their memory."""
_MAX_PAYLOAD_BYTES: Final = 32 << 20
"""The total size of payloads, in bytes, at which a segment is considered full."""
_MAX_PENDING_CHARACTERS: Final = 2 << 20
"""The total length of argument values at which a build hashes them, which limits its memory."""
_SETTLED_S: Final = 60.0
"""How long a segment must go without writes, in seconds, before its omitted arguments are added."""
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

_DIGEST: Final = "(greatest(hash(rtrim(term, ' ')) >> 42, 5) << 10)::uinteger"
"""The SQL expression for the digest of a term. The five lowest digests are reserved."""
_TERM_DIGESTS: Final = f"select {_DIGEST} from (select my_ci(text) as term from input)"  # noqa: S608
_AS_JSON: Final = ", ".join(f"to_json({name})" for name in INDEXED_COLUMNS)
_ENTRIES: Final = f"""
    select {_DIGEST} | block from (
        select block, unnest(string_split(replace(my_ci(text), '\\', '"'), '"')) as term from (
            select block, concat(metadata, {_AS_JSON}, '"', right(id, {ID_SUFFIX_CHARACTERS})) as text
            from input
            union all select distinct block, to_json(namespace)::varchar from input))
    union all select {_HAS_ERROR}::uinteger | block from input where last_error is not null
"""  # noqa: S608 - built from constants
_ARGUMENT_ENTRIES: Final = f"""
    select {_DIGEST} | block from (select block, unnest(string_split(my_ci(text), '"')) as term from input)
"""  # noqa: S608 - built from constants
_ERRORS: Final = "select coalesce(string_agg(distinct my_ci(last_error)), '') from input"
_ENGINE_VERSION: Final = f"{version('duckdb')}/4"
"""The versions of the engine and of the terms. Segments that were saved with other versions are discarded."""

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
        written_s: When the segment was built or one of its tasks was written, in `time.monotonic` seconds.
    """

    bounds: pa.Array
    entries: NDArray[np.uint32]
    errors: str | None
    is_full: bool
    written: set[bytes] = field(default_factory=set)
    is_saved: bool = False
    written_s: float = field(default_factory=time.monotonic)

    def __post_init__(self) -> None:
        self.lo: bytes = self.bounds[0].as_py()
        self.hi: bytes = self.bounds[-1].as_py()
        self.size_bytes: int = self.bounds.nbytes + self.entries.nbytes + len(self.errors or "")
        self.has_arguments = not self.find_matching_blocks(np.array([_ARGUMENTS_OMITTED], np.uint32), ())
        self.has_changed_blocks = bool(self.find_matching_blocks(np.array([_HAS_CHANGED], np.uint32), ()))

    def encode(self) -> bytes:
        """Serialize the segment without `written`."""
        row = [self.bounds], [self.entries], [self.errors], [self.is_full], [_ENGINE_VERSION]
        return bytes(pa.record_batch(list(row), schema=_SAVED_SCHEMA).serialize())

    @classmethod
    def decode(cls, data: bytes) -> tuple[IndexSegment, bool]:
        """Return a serialized segment, and whether this version of the engine can use it."""
        batch = pa.ipc.read_record_batch(pa.py_buffer(data), _SAVED_SCHEMA)
        bounds, entries, errors, is_full, engine = (column[0] for column in batch.columns)
        segment = cls(bounds.values, entries.values.to_numpy(), errors.as_py(), is_full.as_py())
        return segment, engine.as_py() == _ENGINE_VERSION

    def mark_changed(self, prefixes: Collection[bytes]) -> IndexSegment:
        """Return an unsaved copy in which every search reads the blocks that overlap the key `prefixes`."""
        entries = self.entries
        if prefixes:
            starts, blocks = self.bounds.to_pylist()[:-1], set[int]()
            for lo in prefixes:
                blocks.update(
                    range(max(bisect_right(starts, lo) - 1, 0), bisect_left(starts, lo + _AFTER_KEYS))
                )
            marks = np.array(sorted(blocks), np.uint32) | np.uint32(_HAS_CHANGED)
            marks = np.setdiff1d(marks, entries[: entries.searchsorted(_HAS_CHANGED | _BLOCK_MASK, "right")])
            entries = np.insert(entries, entries.searchsorted(marks), marks)
        return replace(self, entries=entries, written=set(self.written), is_saved=False)

    @classmethod
    def build(
        cls, lo: bytes, hi: bytes, items: Iterable[Item], engine: ExtractorSource, payloads: Store | None
    ) -> IndexSegment:
        """Build one index segment that starts at the key `lo` and extends at most to the key `hi`.

        The segment ends before `hi` if it becomes full or reaches the end of a namespace.

        Args:
            items: The keys and records of the tasks in ``[lo, hi)``, in key order.
            payloads: The store that holds the large payloads, or None to omit the arguments. It may have
                changed since `items` was opened, because searches always read the tasks written since then.
        """
        keys: list[bytes] = []
        records: list[bytes] = []
        size_bytes, payload_bytes, is_full = 0, 0, False
        for key, record in items:
            if not keys:
                hi = min(hi, key[:-SUFFIX_BYTES] + _AFTER_KEYS[: SUFFIX_BYTES + 1])
            is_full = key < hi and (
                len(keys) == _MAX_SEGMENT_ROWS
                or size_bytes > _MAX_RECORD_BYTES
                or payload_bytes > _MAX_PAYLOAD_BYTES
            )
            if is_full or key >= hi:
                hi = min(hi, key)
                break
            keys.append(key)
            records.append(record)
            size_bytes += len(record)
            if payloads is not None:
                payload_bytes += Header.from_buffer_copy(record).payload_length
        bounds = pa.array([lo, *keys[_BLOCK_ROWS::_BLOCK_ROWS], hi], pa.binary())
        if not keys:
            return cls(bounds, np.empty(0, np.uint32), "", is_full)
        rows = Rows(keys[0][2:-SUFFIX_BYTES].decode(), join_key_suffixes(keys), JoinedRecords.of(records))
        names = ("namespace", "id", "metadata", "last_error", *INDEXED_COLUMNS)
        columns = {name: rows.column(name) for name in names}
        table = pa.table({**columns, "block": np.arange(len(keys), dtype=np.uint32) // _BLOCK_ROWS})
        if payloads is None:
            arguments = np.arange(len(bounds) - 1, dtype=np.uint32) | np.uint32(_ARGUMENTS_OMITTED)
        else:
            arguments = _index_arguments(_read_payloads(rows, keys[0][1:-SUFFIX_BYTES], payloads), engine)
        entries = np.sort(np.concatenate([engine.evaluate(_ENTRIES, table).to_numpy(), arguments]))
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
            digests = np.append(digests, np.uint32(_HAS_ERROR))
        starts = self.entries.searchsorted(digests).tolist()
        ends = self.entries.searchsorted(digests | _BLOCK_MASK, "right").tolist()
        found = (self.entries[start:end] for start, end in zip(starts, ends, strict=True) if start < end)
        return {block for entries in found for block in (entries & _BLOCK_MASK).tolist()}


def _read_payloads(rows: Rows, space: bytes, store: Store) -> Iterator[bytes]:
    """Yield the payloads of `rows`, which belong to the key-encoded namespace `space`."""
    external = set(rows.external_payload_rows.tolist())
    for row, payload in enumerate(rows.slice_inline_payloads()):
        yield (store.get(PAYLOAD + space + rows.payload_suffix(row)) or b"") if row in external else payload


def _index_arguments(payloads: Iterable[bytes], engine: ExtractorSource) -> NDArray[np.uint32]:
    """Return the index entries for the arguments in `payloads`, which are those of one segment in order."""
    marks: set[int] = set()
    blocks: dict[int, dict[str, None]] = {}
    entries, characters = [], 0
    for row, arguments in enumerate(map(read_arguments, payloads)):
        block = row // _BLOCK_ROWS
        if arguments is None or not arguments.covers_payload:
            marks.add(_HAS_OTHER_SCALARS | block)
        if arguments is not None and len(arguments.values) > _MAX_ARGUMENT_VALUES:
            marks.add(_TOO_MANY_ARGUMENTS | block)
        elif arguments is not None:
            blocks.setdefault(block, {}).update(arguments.values)
            characters += sum(map(len, arguments.values))
        if characters > _MAX_PENDING_CHARACTERS:
            entries.append(_hash_values(blocks, engine))
            blocks, characters = {}, 0
    return np.concatenate([*entries, _hash_values(blocks, engine), np.fromiter(marks, np.uint32)])


def _hash_values(blocks: Mapping[int, Collection[str]], engine: ExtractorSource) -> NDArray[np.uint32]:
    """Return the index entries for the argument values of each block."""
    texts = pa.array(map(_join_terms, blocks.values()), pa.string())
    table = pa.table({"block": pa.array(blocks.keys(), pa.uint32()), "text": texts})
    return np.asarray(engine.evaluate(_ARGUMENT_ENTRIES, table), np.uint32)


def _join_terms(values: Collection[str]) -> str:
    """Return the terms of argument values, separated by double quotes.

    A pattern such as ``%"ana"%`` also matches the separator of a JSON array, and the end of a string that
    contains a double quote.
    """
    terms: Iterable[str] = values
    if not TERM.fullmatch("".join(values)):
        values = list(map(replace_surrogates, values))
        parts = (*values, *(value.rpartition('"')[2] for value in values if '"' in value))
        terms = (found[0] for part in parts if (found := TERM.match(part)))
    return '"'.join((", ", *terms))


class SearchIndex:
    """The search index of one store, held as a list of segments that each cover a range of task keys.

    The index is not thread-safe. It belongs to the column cache, and callers must hold the cache's lock.

    Attributes:
        segments: The segments in key order. They do not overlap, but there may be gaps between them.
        searched_s: When a query last searched the index, in `time.monotonic` seconds.
        arguments_searched_s: When a query last searched the index for an argument.
        builds_arguments: Whether the build that `start_build` chose should include the arguments.
        is_incomplete: Whether `start_build` last found tasks that are not indexed although there is capacity,
            or that may have changed while the replica was idle.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self.segments: list[IndexSegment] = []
        self.searched_s = self.arguments_searched_s = float("-inf")
        self.builds_arguments, self.is_incomplete = True, False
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
        now_s = time.monotonic()
        for task_key in task_keys:
            if not self.segments:
                break
            key = TASK + task_key
            segment = self.segments[bisect_right(self.segments, key, key=_LO) - 1]
            if segment.lo <= key < segment.hi and key not in segment.written:
                segment.written.add(key)
                segment.written_s = now_s
                if segment.is_saved:
                    self._pending[_SAVED_WRITE + key] = b""
                if len(segment.written) > _MAX_WRITES:
                    self._drop(segment)
        # Update the saved index before the tasks are written. A crash loses only the most recent writes, so
        # any task write that survives is also recorded in the saved index.
        self._write_pending()

    def start_build(
        self, *, needs_arguments: bool = False, skipped: Collection[bytes] = ()
    ) -> _KeyRange | None:
        """Choose the next key range to index and return it, or return None if there is no work.

        Ranges that are not indexed yet are chosen first. If there are none, or if the index has exceeded
        its size limit, the segment with the most modified tasks is chosen for a rebuild.

        If a range is returned, the caller must build the segment and then call `finish_build`. In the
        meantime, the index remembers the keys of all modified tasks, because the new segment may not reflect
        those changes.

        Args:
            needs_arguments: Whether to index the arguments of tasks that are still changing.
            skipped: The key prefixes that must not be indexed yet, without the first byte of the keys.
        """
        excluded = [(TASK + prefix, TASK + prefix + _AFTER_KEYS) for prefix in skipped]
        unsettled = {segment for bounds in excluded for segment in self.find(*bounds)}
        candidates = [segment for segment in self.segments if segment not in unsettled]
        ranges = _find_gaps([*((segment.lo, segment.hi) for segment in self.segments), *excluded])
        has_capacity, self.builds_arguments = self.size_bytes <= self._max_bytes, True
        changed = [one for one in candidates if one.has_changed_blocks]
        self.is_incomplete = bool(changed or (ranges and has_capacity))
        if not ranges or not has_capacity:
            # Everything is indexed, or the index is at its size limit. Rebuild the segment with the most
            # modified tasks, but only after enough writes have accumulated.
            writes = [len(segment.written) for segment in candidates]
            settled_s = time.monotonic() - (0 if needs_arguments else _SETTLED_S)
            omitted = [one for one in candidates if not one.has_arguments and one.written_s <= settled_s]
            if sum(writes) > _TOLERATED_WRITES and max(writes) >= _MIN_REBUILD_WRITES:
                stale = candidates[writes.index(max(writes))]
                self.builds_arguments = needs_arguments and (has_capacity or stale.has_arguments)
            elif changed:
                stale = changed[0]
            elif omitted and has_capacity:
                stale = omitted[0]
            else:
                return None
            ranges = [(stale.lo, stale.hi)]
        lo, hi = ranges[0]
        self._written_during_build = []
        # Merge with the next segment if it has free capacity, so that small segments do not accumulate.
        following = (one for one in self.find(hi, hi + b"\0") if not one.is_full and one not in unsettled)
        return lo, next((one.hi for one in following), hi)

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

        Searches read the blocks that may have changed until their segments are rebuilt.

        Args:
            segments: The segments of the previous replica's index.
            changed: Key prefixes that cover every task written since that replica was closed. They omit the
                one-byte prefix that all task keys share.
        """
        self.segments = list(segments)
        prefixes: dict[IndexSegment, list[bytes]] = {segment: [] for segment in self.segments}
        for prefix in changed:
            for segment in self.find(TASK + prefix, TASK + prefix + _AFTER_KEYS):
                prefixes[segment].append(TASK + prefix)
        self.segments = [segment.mark_changed(found) for segment, found in prefixes.items()]

    def restore(self, store: Store) -> None:
        """Load the index that a previous SQL process saved in `store`.

        Later calls of `save` write to the same store.

        Raises:
            StorageError: If the store cannot be read.
        """
        self._store, size_bytes = store, 0
        for _, data in store.scan(_SAVED_SEGMENT, _SAVED_SEGMENT + _AFTER_KEYS):
            segment, is_usable = IndexSegment.decode(data)
            keys = store.keys(_SAVED_WRITE + segment.lo, _SAVED_WRITE + segment.hi)
            segment.written, segment.is_saved = {key.removeprefix(_SAVED_WRITE) for key in keys}, True
            self.segments.append(segment)
            # The previous process may have had a larger memory budget.
            if not is_usable or size_bytes > self._max_bytes:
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
        self._pending[_SAVED_SEGMENT + segment.lo] = segment.encode()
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


def _find_gaps(ranges: Iterable[_KeyRange]) -> list[_KeyRange]:
    """Return the ranges of task keys that are outside all `ranges`, which may overlap."""
    gaps, at, end = [], TASK, TASK + _AFTER_KEYS
    for lo, hi in (*sorted(ranges), (end, end)):
        if at < lo:
            gaps.append((at, lo))
        at = max(at, hi)
    return gaps


class Candidates(NamedTuple):
    """The result of a search index lookup: the tasks in a key range that may match the query.

    Attributes:
        items: The keys and records of the tasks in scan order, as they were at the time of the search.
        share: The number of matching index blocks divided by the number of blocks searched. A lower value
            means that the index excluded more tasks.
    """

    items: Generator[Item, None, None]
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
        self.reads_payloads = any(term.is_in_payload for clause in clauses for term in clause)

    @cached_property
    def _lookups(self) -> list[tuple[NDArray[np.uint32], list[str]]]:
        """The arguments of `IndexSegment.find_matching_blocks` for each search clause.

        Each item is a ``(digests, error_parts)`` pair: the hashes of the terms to look up, and the substrings
        to find in ``last_error``.
        """
        lookups = []
        for clause in self._clauses:
            texts = pa.array(
                [term.text for term in clause if term.source is not TermSource.ERROR], pa.string()
            )
            digests = self._engine.evaluate(_TERM_DIGESTS, pa.table({"text": texts})).to_numpy()
            marks = {_HAS_CHANGED, *(mark for term in clause for mark in _UNINDEXED.get(term.source, ()))}
            error_parts = [term.text for term in clause if term.source is TermSource.ERROR]
            lookups.append((np.append(digests, np.fromiter(marks, np.uint32)), error_parts))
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
        return Candidates(self._read(store.cursor(), store.snapshot(), clipped), matches / total)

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

    def _read(
        self, cursor: StoreCursor, view: StoreSnapshot, ranges: Iterable[_KeyRange]
    ) -> Generator[Item, None, None]:
        """Yield the key and record of each task in the key ranges `ranges`.

        The ranges must be sorted in the direction of the scan. A range may be empty, or lie within the
        range before it. No task is returned twice. `cursor` and `view` must show the same state.
        """
        item: Item | None = (_AFTER_KEYS if self._descending else b"", b"")
        # The cursor moves in one direction only, so the store never skips the same deleted tasks twice.
        step = cursor.previous if self._descending else cursor.next
        last_lo = last_hi = b""
        for lo, hi in ranges:
            if item is None:
                return
            if lo >= hi or last_lo <= lo < last_hi:
                continue
            last_lo, last_hi = lo, hi
            if hi == lo + b"\0":
                # A lookup finds a recently written task in the newest files. A seek reads every level.
                if (record := view.get(lo)) is not None:
                    yield lo, record
                continue
            if self._descending and item[0] >= hi:
                item = cursor.seek_before(hi)
                item = step() if item is not None and item[0] == hi else item
            elif not self._descending and item[0] < lo:
                item = cursor.seek(lo)
            while item is not None and lo <= item[0] < hi:
                yield item
                item = step()
