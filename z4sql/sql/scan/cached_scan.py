"""Scans tasks through the column cache, and adds the segments that it reads to the cache.

A range is divided into pieces that cached segments cover and pieces that must be read from the store.

A *key suffix* is the last 16 bytes of a task's key: its `deliver_at` and its sequence number. A *member* is
one key of a task's JSON metadata, exposed as a column. A *needle* is a byte string that must occur in the
stored metadata, and acts as a pre-filter on one member.
"""

from __future__ import annotations

import json
import re
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from operator import itemgetter
from typing import Any, Final, cast

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from raftcore import Keys, Scan, Store, StoreSnapshot, require
from z4sql.sql.planner.requests import (
    INSTANT_MAX,
    INSTANT_MIN,
    MINUTE,
    QUARTER_HOUR,
    ROWS,
    ScanRequest,
    TimeRange,
    is_member,
    member_column,
)
from z4sql.sql.scan.column_cache import (
    OWNING_TYPES,
    Filling,
    Segment,
    SegmentCache,
    SegmentSettings,
    is_narrow,
)
from z4sql.sql.scan.counted_rows import Counting, Tally, add
from z4sql.sql.scan.first_rows import FirstRows, Part
from z4sql.sql.scan.limits import QueryLimits
from z4sql.sql.scan.record_columns import (
    FEW_DOCUMENTS,
    KEY_COLUMNS,
    MEMBER_TYPE,
    TYPES,
    ExtractorSource,
    FewRows,
    JoinedRecords,
    NeedleMember,
    Rows,
    few_members,
    instants,
    joined_places,
    leg_of,
    stored_column,
    trimmed,
)
from z4sql.sql.scan.store_scan import BATCH_BYTES, BATCH_ROWS_MAX, OPENED_AT_ONCE, TaskSource
from z4sql.tasks.clock_steps import ClockSteps, read_clock
from z4sql.tasks.keys import COUNTER, SUFFIX_BYTES, TASK, namespace_part
from z4sql.tasks.reader import task_bounds
from z4sql.tasks.record import STATE_AT, STATE_NAMES
from z4sql.tasks.table import decoded_counts

_GROWTH: Final = 4
_PICKED_SHARE: Final = 32
"""Matching rows are fetched individually if they are at most 1/N of the rows in the range."""
_READ_AT_ONCE: Final = 512
_KEYS_AT_ONCE: Final = 2_048
"""The number of keys that a keys-only scan reads between two checks of the query limits."""
_NO_LENGTHS: Final = np.empty(0, np.int64)
_STATE: Final = "state"
_UNITS: Final = frozenset({MINUTE, QUARTER_HOUR})

_KEY: Final = itemgetter(0)
_RECORD: Final = itemgetter(1)

Item = tuple[bytes, bytes]
Items = Iterator[bytes] | Iterator[Item]


def picks(request: ScanRequest) -> bool:
    """Return True if the scan should select a few rows by a cached column and fetch their records.

    This applies to ORDER BY ... LIMIT requests, and to metadata filters that need wide columns or start with
    a small batch. Such a scan cannot return metadata members as columns.
    """
    narrow = all(map(is_narrow, request.columns))
    few = not narrow or request.batch_rows < BATCH_ROWS_MAX
    return request.first is not None or (bool(request.needles) and few)


@dataclass(slots=True)
class Known:
    """A piece of a range that a cached segment covers: rows ``[first, last)`` of `segment`.

    If `picked` is set, only the segment rows with these indexes are needed.
    """

    segment: Segment
    first: int
    last: int
    picked: NDArray[np.int64] | None = None


@dataclass(slots=True)
class Unknown:
    """A piece of a range, ``[lo, hi)``, that must be read from the store.

    Attributes:
        segments: Cached segments that cover the piece but lack needed columns. Empty if nothing is cached.
        kept: Whether to cache the rows. If not, records are filtered by the needles before they are decoded.
        walk: The store iterator over the piece, once it is opened.
        filling: The handle for adding the rows to the cache, if they are to be cached.
    """

    lo: bytes
    hi: bytes
    segments: list[Segment]
    kept: bool = True
    walk: Scan | Keys | None = None
    filling: Filling | None = None


@dataclass(slots=True)
class ReadPart:
    """The key range ``[lo, hi)`` of rows that were read together, and how to cache them.

    Attributes:
        filling: The handle for adding the rows to the cache, or None if they are not to be cached.
        columns: Columns to cache in addition to those that the scan requested.
    """

    lo: bytes
    hi: bytes
    filling: Filling | None
    columns: Sequence[str] = ()


Piece = Known | Unknown


@dataclass(slots=True)
class OpenedRange:
    """One range of a scan, with the segments, iterators and snapshot for a consistent read."""

    namespace: str
    pieces: list[Piece]
    view: StoreSnapshot | None


class Reading:
    """The state of one scan: its request, the columns that it needs and its current batch size.

    Args:
        clock: The cluster's clock adjustments at the start of the scan. All timestamps are converted with it,
            even if the clock is adjusted during the scan.
        ahead: True for a background prefetch, which no query is waiting for.
    """

    def __init__(
        self, request: ScanRequest, settings: SegmentSettings, clock: ClockSteps, *, ahead: bool = False
    ) -> None:
        self.request = request
        self.settings = settings
        self.clock = clock
        self.ahead = ahead
        self.size = max(1, min(request.batch_rows, settings.rows_max))
        """The number of rows to read in the next batch."""
        self.first = FirstRows(request.first) if request.first is not None and not ahead else None
        self.picks = not ahead and picks(request)
        """Whether rows are selected by filter or sort columns, so that only these columns are cached."""
        self.needles = [NeedleMember.of(needle) for needle in request.needles]
        self.filters = list(dict.fromkeys(needle.column for needle in self.needles)) if self.picks else []
        if request.first is not None and self.first is not None:
            self.filters = [request.first.column]
        stored = dict.fromkeys(map(stored_column, request.columns))
        self.kept = [name for name in stored if name not in KEY_COLUMNS]
        """The columns that a segment must have if `picks` is False. Key columns come from key suffixes."""
        units = [name for name in request.columns if name in _UNITS]
        counts = ROWS in request.columns and "deliver_at" not in request.columns and len(units) < 2
        self.counting = Counting(tuple(self.kept), *units) if counts and not self.picks else None
        """The grouping by which rows are counted, or None if the query needs individual rows."""
        self.tally: Tally = {}
        """The row counts per group that have been collected for the current range."""
        self.keys_only = not self.picks and not self.kept
        self.needed = self.filters if self.picks else self.kept
        self.read = self.needed if self.keys_only or _STATE in self.needed else [*self.needed, _STATE]
        """The columns to decode from records. The state is always included, as it takes only one byte."""

    def grow(self, found: Found) -> None:
        """Adjust the size of the next batch after reading `found`, within the row and byte limits."""
        self.size = min(max(found.rows, self.size) * _GROWTH, self.settings.rows_max)
        if found.read_bytes > BATCH_BYTES // _GROWTH:
            self.size = max(1, min(self.size, BATCH_BYTES * found.rows // found.read_bytes))

    def answered_by(self, segment: Segment) -> bool:
        """Return True if `segment` has every column that this scan needs from the cache."""
        return all(name in segment.columns for name in self.needed)

    def picked_of(self, ranged: Sequence[tuple[Segment, int, int]]) -> dict[Segment, NDArray[np.int64]]:
        """Return the indexes of the candidate rows in each segment, as `picked` does for one segment.

        Args:
            ranged: Tuples ``(segment, first, last)`` of row ranges. Segments that lack a needed column are
                omitted from the result.
        """
        known = [one for one in ranged if self.answered_by(one[0])]
        if self.first is None:
            return {one: self.picked(one.columns, first, last) for one, first, last in known}
        (name,) = self.filters
        parts = [
            Part(one.columns[name].slice(first, last - first), one.extremes(name), last - first == one.rows)
            for one, first, last in known
        ]
        self.first.look(parts)
        return {
            one: self.first.pick(part) + first for (one, first, _), part in zip(known, parts, strict=True)
        }

    def picked(self, columns: Mapping[str, pa.Array], first: int, last: int) -> NDArray[np.int64]:
        """Return the indexes of the rows in ``[first, last)`` that may be part of the result.

        For ORDER BY ... LIMIT, these are the rows that sort first. Otherwise they are the rows that match
        every metadata filter.
        """
        if self.first is not None:
            (name,) = self.filters
            return self.first.pick_alone(columns[name].slice(first, last - first)) + first
        rows: NDArray[np.int64] | None = None
        for needle in self.needles:
            column = columns[needle.column].slice(first, last - first)
            values = column.dictionary.to_pylist() if needle.open_ended else None
            if values is not None:
                codes = [at for at, value in enumerate(values) if needle.holds(value)]
            else:
                at = column.dictionary.index(needle.text).as_py()
                codes = [at] if at >= 0 else []
            if not codes:
                return np.empty(0, np.int64)
            indices = column.indices
            numbers = (indices.fill_null(-1) if indices.null_count else indices).to_numpy()
            hits = np.flatnonzero(numbers == codes[0] if len(codes) == 1 else np.isin(numbers, codes))
            rows = hits if rows is None else np.intersect1d(rows, hits, assume_unique=True)
        require(rows is not None, "there is a needle")
        assert rows is not None
        return rows + first


class Found:
    """A batch of up to `count` rows read from a store iterator, held in ascending key order.

    The constructor reads the rows and checks `limits`, which may abort or pause the scan.

    Attributes:
        places: The concatenated 16-byte key suffixes of the rows.
        records: The concatenated records, or None if the batch is empty or only keys were read.
        ended: Whether the iterator is exhausted.
    """

    __slots__ = ("ended", "places", "read_bytes", "records", "rows")

    def __init__(self, reading: Reading, items: Items, count: int, limits: QueryLimits) -> None:
        self.rows = self.read_bytes = 0
        self.records: JoinedRecords | None = None
        # Concatenate small chunks while they are still in the CPU cache.
        at_once = _KEYS_AT_ONCE if reading.keys_only else _READ_AT_ONCE
        parts: list[tuple[bytes, bytes, NDArray[np.int64]]] = []
        self.ended = False
        while self.rows < count and not self.ended:
            asked = min(count - self.rows, at_once)
            found: list[Any] = list(islice(items, asked))
            self.ended = len(found) < asked
            self.rows += len(found)
            if found:
                ordered = found[::-1] if reading.request.descending else found
                parts.append(_part(ordered, keys_only=reading.keys_only))
            limits.check(0)
        if reading.request.descending:
            parts.reverse()
        self.places = b"".join([places for places, _, _ in parts])
        if parts and not reading.keys_only:
            lengths = np.concatenate([lengths for _, _, lengths in parts])
            self.records = JoinedRecords([data for _, data, _ in parts], lengths)
            self.read_bytes = len(self.records.data)

    def picked(self, prefix: bytes, rows: Sequence[int]) -> list[Item]:
        """Return the key and record of each row whose index is in `rows`.

        Each key is `prefix` followed by the row's key suffix.
        """
        if self.records is None:
            return []
        data, ends = self.records.data, np.cumsum(self.records.lengths)
        starts = ends - self.records.lengths
        return [
            (
                prefix + self.places[row * SUFFIX_BYTES : (row + 1) * SUFFIX_BYTES],
                data[starts[row] : ends[row]],
            )
            for row in rows
        ]


def _part(found: list[Item], *, keys_only: bool) -> tuple[bytes, bytes, NDArray[np.int64]]:
    """Return the concatenated key suffixes, the concatenated records and the record lengths.

    With `keys_only`, `found` holds only keys, and the last two results are empty.
    """
    if keys_only:
        return joined_places(cast("list[bytes]", found)), b"", _NO_LENGTHS
    records = list(map(_RECORD, found))
    lengths = np.fromiter(map(len, records), np.int64, len(records))
    return joined_places(list(map(_KEY, found))), b"".join(records), lengths


def pieces(reading: Reading, segments: list[Segment], lo: bytes, hi: bytes) -> list[Piece]:
    """Split the key range ``[lo, hi)`` into cached (`Known`) and uncached (`Unknown`) pieces.

    Args:
        segments: The cached segments that overlap the range, in key order.
    """
    ranged = [(segment, segment.position(lo), segment.position(hi)) for segment in segments]
    picked = reading.picked_of(ranged) if reading.picks else {}
    rows = sum(last - first for segment, first, last in ranged if segment in picked)
    hits = sum(map(len, picked.values()))
    if hits > max(rows // _PICKED_SHARE, reading.settings.picked_rows_max):
        # With this many matches a sequential read is faster, and the columns are already cached.
        return [Unknown(lo, hi, [], kept=False)]
    found: list[Piece] = []
    at = lo
    for segment, first, last in ranged:
        if at < segment.lo:
            found.append(Unknown(at, segment.lo, []))
        at = min(segment.hi, hi)
        if reading.answered_by(segment):
            found.append(Known(segment, first, last, picked.get(segment)))
        elif found and isinstance(found[-1], Unknown) and found[-1].segments:
            found[-1].segments.append(segment)
            found[-1].hi = at
        else:
            found.append(Unknown(max(segment.lo, lo), at, [segment]))
    if at < hi:
        found.append(Unknown(at, hi, []))
    return found


def unknown_whole(reading: Reading, segments: list[Segment], lo: bytes, hi: bytes) -> list[Piece]:
    """Return the pieces of ``[lo, hi)`` that a prefetch must read from the store.

    Segments that extend beyond the range are skipped, because a partial read cannot add columns to them. They
    are also removed from `segments`.
    """
    if segments and segments[0].lo < lo:
        lo = segments.pop(0).hi
    if segments and segments[-1].hi > hi:
        hi = segments.pop().lo
    if lo >= hi:
        return []
    return [piece for piece in pieces(reading, segments, lo, hi) if isinstance(piece, Unknown)]


# Scans through the cache.
#
# If the segments have all requested columns, nothing is read from the store. A query that selects a few whole
# rows by a metadata member finds them in that member's column and fetches only those records. The first query
# that filters by a member reads the store and decodes only the matching records, because caching the column
# pays off only if it is queried again (or is prefetched by `read_ahead`).
#
# A query that only counts tasks by state over nearly a whole namespace uses the store's counters instead of
# reading the rows (see `_tally`).

_WALKS_MAX: Final = 48
"""The maximum number of open iterators per range. A query that needs more reads the whole range."""
_RANGES_MAX: Final = 16
"""The maximum number of ranges per scan that use the cache. Further ranges are read from the store."""
_PICKED_AT_ONCE: Final = 1_024
_OUTSIDE_MAX: Final = 1_024
_OUTSIDE_FEW: Final = 32

_UNCACHED: Final = frozenset({"payload", "events"})
_BESIDE_MAX: Final = 4
"""The maximum number of metadata members to cache speculatively, before any query requests them."""
_REPEATED: Final = 2
"""A member is cached speculatively only if its values occur in at least N rows each, on average."""
_PLAIN_KEY: Final = re.compile(r"\w+")
_NAME_TYPE: Final = pa.dictionary(pa.int8(), pa.string())
_BY_STATE: Final = Counting((_STATE,))
_ZEROS: Final = pa.array(np.zeros(BATCH_ROWS_MAX, np.int8))


class CachedSource(TaskSource):
    """A `TableSource` for tasks that uses the column cache and can return metadata members as columns."""

    def __init__(
        self, store: Store, limits: QueryLimits | None, cache: SegmentCache, extractors: ExtractorSource
    ) -> None:
        super().__init__(store, limits)
        self._cache = cache
        self._extractors = extractors

    def schema(self, columns: tuple[str, ...]) -> pa.Schema:
        return pa.schema([(name, _type(name)) for name in columns])

    @staticmethod
    def serves(request: ScanRequest) -> bool:
        """Return True if the column cache can speed up `request`."""
        if request.ids is not None or (request.first is not None and request.first.is_by_time):
            return False  # The store finds these rows directly by key.
        picks = bool(request.needles) or request.first is not None
        return picks or _UNCACHED.isdisjoint(request.columns)

    def scan(self, request: ScanRequest) -> Iterator[pa.RecordBatch]:
        """Return the requested rows as Arrow batches, using and filling the column cache.

        If the request needs only narrow columns, the batches may include rows that do not match its metadata
        filters.

        Raises:
            SqlError: If a query limit is reached or the store cannot be read.
        """
        ranges = request.ranges[::-1] if request.descending else request.ranges
        first, others = ranges[:_RANGES_MAX], ranges[_RANGES_MAX:]
        with self.errors_told(), self._cache.reading():
            reading = Reading(request, self._cache.settings, read_clock(self._store))
            counts_states = reading.counting == _BY_STATE and not request.needles
            tallies = {one: self._tally(one) for one in first} if counts_states else {}
            opened = [self._open_range(reading, one) for one in first if tallies.get(one) is None]
            opened += [self._open_range(reading, one, cached=False) for one in others[:OPENED_AT_ONCE]]
        counted = [(one.namespace, tally) for one, tally in tallies.items() if tally]
        later = (self._open_range(reading, one, cached=False) for one in others[OPENED_AT_ONCE:])
        return self.told(self._batches_of(reading, chain(opened, later), counted))

    def count(self, request: ScanRequest) -> int:
        """Return the number of tasks in the request's ranges, using counters and the cache if possible.

        Raises:
            SqlError: If a query limit is reached or the store cannot be read.
        """
        if len(request.ranges) > _RANGES_MAX:
            return super().count(request)
        total: int = 0
        walked = []
        with self.errors_told(), self._cache.reading():
            for one in request.ranges:
                tally = self._tally(one)
                if tally is None:
                    walked.append(one)
                else:
                    total += sum(tally.values())
            batches = self.scan(ScanRequest(tuple(walked), ("namespace",)))
        for batch in batches:
            total += batch.num_rows
        return total

    def _tally(self, one: TimeRange) -> Tally | None:
        """Return the number of tasks per state in a range, computed from the namespace's counters.

        The tasks outside the range are read and subtracted. Return None if there are too many of them.
        """
        lo, hi = task_bounds(one.namespace, one.from_us, one.to_us)
        first, last = task_bounds(one.namespace, INSTANT_MIN, INSTANT_MAX + 1)
        space = namespace_part(one.namespace.encode())
        states = bytearray()
        for bounds in ((first, lo), (hi, last)):
            outside = iter(self._store.scan(*bounds))
            few = [record[STATE_AT] for _, record in islice(outside, _OUTSIDE_FEW)]
            if len(few) == _OUTSIDE_FEW and self._has_many(lo, hi):
                few += [record[STATE_AT] for _, record in islice(outside, _OUTSIDE_MAX)]
            states += bytes(few)
            if len(few) == _OUTSIDE_FEW or len(states) > _OUTSIDE_MAX:
                # Some tasks outside the range were not read, so the counters cannot be corrected.
                return None
        self._limits.check(len(states))
        self._cache.accesses.note(space, ())
        counts = decoded_counts(self._store.get(COUNTER + space))
        found = {(STATE_NAMES[state],): count - states.count(state) for state, count in counts.items()}
        return {state: count for state, count in found.items() if count}

    def _has_many(self, lo: bytes, hi: bytes) -> bool:
        """Return True if the key range ``[lo, hi)`` holds at least `_OUTSIDE_MAX` tasks.

        In that case, counting the tasks outside the range may be cheaper than reading those inside.
        """
        keys = self._store.keys(lo, hi)
        return len(list(islice(keys, _OUTSIDE_MAX))) == _OUTSIDE_MAX

    def _counted(self, reading: Reading, namespace: str, tally: Tally) -> pa.RecordBatch:
        """Return a batch with one row per group in `tally`, with the group's size in the `ROWS` column."""
        assert reading.counting is not None
        names = (*filter(None, (reading.counting.unit,)), *reading.counting.columns)
        cells = dict(zip(names, zip(*tally, strict=True), strict=True))
        arrays = []
        for name in reading.request.columns:
            if name == "namespace":
                arrays.append(_name_column(namespace, len(tally)))
            elif name == ROWS:
                arrays.append(pa.array(list(tally.values()), _type(ROWS)))
            else:
                column = pa.array(cells[name if name in _UNITS else stored_column(name)], _type(name))
                arrays.append(column if stored_column(name) == name or name in _UNITS else trimmed(column))
        return pa.RecordBatch.from_arrays(arrays, schema=self.schema(reading.request.columns))

    def read_ahead(
        self, ranges: tuple[TimeRange, ...], columns: tuple[str, ...]
    ) -> Generator[int, None, None]:
        """Load `columns` into the cache for the uncached parts of `ranges`, latest tasks first.

        Metadata members that later queries are likely to request are cached as well.

        Yields:
            The number of rows in each batch that was read.
        """
        request = ScanRequest(ranges, columns, descending=True)
        with self.errors_told(), self._cache.reading():
            reading = Reading(request, self._cache.settings, read_clock(self._store), ahead=True)
            opened = [self._open_range(reading, one) for one in ranges[::-1]]
        for batch in self.told(self._batches_of(reading, opened)):
            yield batch.num_rows

    def _open_range(self, reading: Reading, one: TimeRange, *, cached: bool = True) -> OpenedRange:
        lo, hi = task_bounds(one.namespace, one.from_us, one.to_us)
        space = namespace_part(one.namespace.encode())
        skipped = len(TASK) + len(space)
        lo, hi = lo[skipped:], hi[skipped:]
        found: list[Piece] = [Unknown(lo, hi, [], kept=False)]
        if cached:
            found = self._pieces(reading, space, lo, hi)
        walk = self._store.keys if reading.keys_only else self._store.scan
        prefix = TASK + space
        for piece in found:
            if isinstance(piece, Unknown):
                bounds = (prefix + piece.lo, prefix + piece.hi)
                piece.walk = walk(*bounds, backwards=reading.request.descending)
                piece.filling = self._cache.fill(space, piece.lo, piece.hi) if piece.kept else None
        picks = any(
            isinstance(piece, Known) and piece.picked is not None and len(piece.picked) for piece in found
        )
        return OpenedRange(one.namespace, found, self._store.snapshot() if picks else None)

    def _pieces(self, reading: Reading, space: bytes, lo: bytes, hi: bytes) -> list[Piece]:
        """Return the cached and uncached pieces of the key range ``[lo, hi)``, in scan order."""
        segments = self._cache.find(space, lo, hi, used=not reading.ahead)
        if reading.ahead:
            return unknown_whole(reading, segments, lo, hi)[: -_WALKS_MAX - 1 : -1]
        asked_before = self._cache.accesses.note(space, reading.needed)
        found = pieces(reading, segments, lo, hi)
        if sum(isinstance(piece, Unknown) for piece in found) > _WALKS_MAX:
            found = [Unknown(lo, hi, [])]
        if reading.needles and not asked_before:
            for piece in found:
                if isinstance(piece, Unknown):
                    piece.kept = False
        return found[::-1] if reading.request.descending else found

    def _batches_of(
        self, reading: Reading, opened: Iterable[OpenedRange], counted: Sequence[tuple[str, Tally]] = ()
    ) -> Generator[pa.RecordBatch, None, None]:
        """Yield the batches of a scan, first for the precomputed counts and then for the opened ranges.

        `counted` holds a namespace and its row counts for each range that does not need to be read.
        """
        for namespace, tally in counted:
            yield self._counted(reading, namespace, tally)
        for one in opened:
            found: list[Item] = []
            for piece in one.pieces:
                if isinstance(piece, Known) and piece.picked is not None:
                    for item in self._picked(reading, one, piece, piece.picked):
                        found.append(item)
                        if len(found) >= min(_PICKED_AT_ONCE, reading.request.batch_rows):
                            yield from self._batches(reading.request, one.namespace, found, reading.clock)
                            found = []
                    continue
                if found:
                    yield from self._batches(reading.request, one.namespace, found, reading.clock)
                    found = []
                if isinstance(piece, Unknown):
                    yield from self._read(reading, one.namespace, piece)
                else:
                    yield from self._known(reading, one.namespace, piece)
            if found:
                yield from self._batches(reading.request, one.namespace, found, reading.clock)
            if reading.tally:
                yield self._counted(reading, one.namespace, reading.tally)
                reading.tally = {}

    def _known(self, reading: Reading, namespace: str, piece: Known) -> Generator[pa.RecordBatch, None, None]:
        count = piece.last - piece.first
        self._limits.check(count)
        self._cache.rows_found += count
        if not count:
            return
        segment = piece.segment
        if reading.counting is not None and count == segment.rows:
            tally = segment.tally(reading.counting)
            if tally is not None:
                add(reading.tally, tally)
                return
        places = segment.places[piece.first * SUFFIX_BYTES : piece.last * SUFFIX_BYTES]
        columns = {name: segment.columns[name].slice(piece.first, count) for name in reading.kept}
        yield from self._given(reading, namespace, places, columns)

    def _picked(
        self, reading: Reading, opened: OpenedRange, piece: Known, rows: NDArray[np.int64]
    ) -> Iterator[Item]:
        """Yield the key and record of the given segment rows, from the snapshot taken at scan start."""
        self._limits.check(piece.last - piece.first)
        self._cache.rows_found += piece.last - piece.first
        prefix = TASK + namespace_part(opened.namespace.encode())
        for row in (rows[::-1] if reading.request.descending else rows).tolist():
            assert opened.view is not None
            key = prefix + piece.segment.place(row)
            record = opened.view.get(key)
            require(record is not None, "a segment that was not changed holds what is stored")
            assert record is not None
            yield key, record

    def _read(
        self, reading: Reading, namespace: str, piece: Unknown
    ) -> Generator[pa.RecordBatch, None, None]:
        assert piece.walk is not None
        try:
            if reading.needles and piece.filling is None:
                # These rows will not be cached, so only the matching records need to be decoded.
                for found in self.parts(reading.request, piece.walk):
                    yield from self._sifted(reading, namespace, found)
                return
            items = cast("Items", iter(piece.walk))
            if piece.segments:
                segments = piece.segments[::-1] if reading.request.descending else piece.segments
                for segment in segments:
                    yield from self._read_again(reading, namespace, piece, items, segment)
            else:
                yield from self._read_gap(reading, namespace, piece, items)
        finally:
            piece.walk.close()

    def _read_again(
        self,
        reading: Reading,
        namespace: str,
        piece: Unknown,
        items: Items,
        segment: Segment,
    ) -> Generator[pa.RecordBatch, None, None]:
        """Read the rows of a segment that lacks needed columns from the store, and yield them as batches."""
        lo, hi = max(segment.lo, piece.lo), min(segment.hi, piece.hi)
        left = segment.position(hi) - segment.position(lo)
        while left:
            found = Found(reading, items, min(left, reading.size), self._limits)
            require(found.rows > 0, "a segment that was not changed holds what is stored")
            # Cache only a complete segment. This scan does not track writes to rows outside its range.
            whole = found.rows == segment.rows and (lo, hi) == (segment.lo, segment.hi)
            left -= found.rows
            part = ReadPart(segment.lo, segment.hi, piece.filling if whole else None)
            yield from self._taken(reading, namespace, found, part)

    def _read_gap(
        self,
        reading: Reading,
        namespace: str,
        piece: Unknown,
        items: Items,
    ) -> Generator[pa.RecordBatch, None, None]:
        lo, hi = piece.lo, piece.hi
        descending = reading.request.descending
        ended = False
        while not ended:
            found = Found(reading, items, reading.size, self._limits)
            ended = found.ended
            if descending:
                part_lo, part_hi = (lo if ended else found.places[:SUFFIX_BYTES]), hi
                hi = part_lo
            else:
                part_lo, part_hi = lo, (hi if ended else found.places[-SUFFIX_BYTES:] + b"\0")
                lo = part_hi
            alone = part_lo == piece.lo and part_hi == piece.hi
            kept = reading.ahead or found.rows >= reading.settings.kept_rows_min or (ended and not alone)
            beside = None
            if piece.filling is not None and part_lo < part_hi and not reading.keys_only:
                beside = self._cache.columns_beside(piece.filling, part_lo, part_hi, found.rows)
            filling = piece.filling if (kept or beside is not None) and part_lo < part_hi else None
            yield from self._taken(
                reading, namespace, found, ReadPart(part_lo, part_hi, filling, beside or ())
            )

    def _taken(
        self, reading: Reading, namespace: str, found: Found, part: ReadPart
    ) -> Generator[pa.RecordBatch, None, None]:
        """Decode the rows in `found`, cache them if `part` allows it, and yield the requested batches."""
        self._limits.check(found.rows)
        reading.grow(found)
        if found.records is None and not reading.keys_only:
            empty = {name: pa.array([], _type(name)) for name in (*reading.read, *part.columns)}
            self._keep(part, found, empty)
            return
        rows = Rows(namespace, found.places, found.records, reading.clock)
        columns = self._columns(reading, rows, part.columns, kept=part.filling is not None)
        self._keep(part, found, columns)
        if reading.picks:
            picked = reading.picked(columns, 0, found.rows)
            order = picked[::-1] if reading.request.descending else picked
            items = found.picked(TASK + namespace_part(namespace.encode()), order.tolist())
            if items:
                yield from self._batches(reading.request, namespace, items, reading.clock)
        elif found.rows:
            yield from self._given(reading, namespace, found.places, columns)

    def _sifted(
        self, reading: Reading, namespace: str, items: list[Item]
    ) -> Generator[pa.RecordBatch, None, None]:
        """Yield batches for records that have passed the metadata pre-filter, without caching them."""
        if reading.picks:
            yield from self._batches(reading.request, namespace, items, reading.clock)
            return
        ordered = items[::-1] if reading.request.descending else items
        keys, records = zip(*ordered, strict=True)
        places = joined_places(keys)
        columns = self._columns(
            reading, Rows(namespace, places, JoinedRecords.of(records), reading.clock), kept=False
        )
        yield from self._given(reading, namespace, places, columns)

    def _given(
        self, reading: Reading, namespace: str, places: bytes, columns: Mapping[str, pa.Array]
    ) -> Generator[pa.RecordBatch, None, None]:
        """Yield the rows as a batch with the requested columns, in scan order.

        If the scan only counts rows and these can be grouped, add them to `reading.tally` and yield nothing.
        """
        if reading.counting is not None:
            tally = reading.counting.of(instants(places), columns)
            if tally is not None:
                add(reading.tally, tally)
                return
        rows = len(places) // SUFFIX_BYTES
        arrays = []
        for name in reading.request.columns:
            stored = stored_column(name)
            if name == "namespace":
                arrays.append(_name_column(namespace, rows))
            elif name == ROWS:
                arrays.append(pa.array(np.ones(rows, np.int64)))
            elif stored == "deliver_at":
                arrays.append(pa.array(instants(places)).view(TYPES["deliver_at"]))
            else:
                arrays.append(columns[name] if stored == name else trimmed(columns[stored]))
        batch = pa.RecordBatch.from_arrays(arrays, schema=self.schema(reading.request.columns))
        yield _reversed(batch) if reading.request.descending and not reading.ahead else batch

    def _keep(self, part: ReadPart, found: Found, columns: dict[str, pa.Array]) -> None:
        if part.filling is not None:
            self._cache.keep(part.filling, part.lo, part.hi, found.places, columns)

    def _columns(
        self, reading: Reading, rows: Rows, also: Sequence[str] = (), *, kept: bool
    ) -> dict[str, pa.Array]:
        """Decode the columns that the scan needs, and those in `also`, from `rows`.

        If the rows will be cached (`kept`), other metadata members with few distinct values may be included,
        since they cost little to extract at the same time.
        """
        wanted = dict.fromkeys((*reading.read, *also))
        columns = {
            name: rows.states if name == "state" else rows.column(name)
            for name in wanted
            if not is_member(name)
        }
        members = [name for name in wanted if is_member(name)]
        if members or (reading.ahead and self._cache.has_room):
            metadata = rows.column("metadata")
            beside = self._beside(metadata, members) if kept and not also else []
            legs = [leg_of(name) for name in (*members, *beside)]
            extracted = self._members(metadata, legs) if legs else []
            found = dict(zip((*members, *beside), extracted, strict=True))
            columns.update(
                (name, column)
                for name, column in found.items()
                if name in members or len(column.dictionary) <= rows.count // _REPEATED
            )
        return columns

    def _members(self, metadata: pa.Array, legs: Sequence[str]) -> list[pa.Array]:
        if len(metadata) <= FEW_DOCUMENTS:
            return few_members(metadata, legs)
        with self._extractors.members() as extractor:
            return extractor.members(metadata, legs)

    def _beside(self, metadata: pa.Array, members: Sequence[str]) -> list[str]:
        """Return the column names of other metadata members that are worth caching along with `members`.

        The names come from a sample of the documents. A dashboard's next panel is likely to query them, and
        most of the cost is in reading the records, which is already done.
        """
        if len(metadata) < self._cache.settings.kept_rows_min or not self._cache.has_room:
            return []
        sample = (metadata[at].as_py() for at in (0, len(metadata) // 2, len(metadata) - 1))
        keys = dict.fromkeys(key for document in sample for key in json.loads(document))
        found = [member_column(key) for key in keys if _PLAIN_KEY.fullmatch(key)]
        return [name for name in found if name not in members][:_BESIDE_MAX]

    def _batch(
        self, request: ScanRequest, rows: Rows | FewRows, payloads: Sequence[bytes] = ()
    ) -> pa.RecordBatch:
        arrays = []
        for name in request.columns:
            if name == "namespace":
                require(isinstance(rows.namespace, str), "ranges are read one by one")
                arrays.append(_name_column(str(rows.namespace), rows.count))
            elif name == "state":
                arrays.append(rows.states)
            else:
                arrays.append(rows.column(name, payloads) if isinstance(rows, Rows) else rows.column(name))
        return pa.RecordBatch.from_arrays(arrays, schema=self.schema(request.columns))


def _type(name: str) -> pa.DataType:
    if name in ("namespace", "state"):
        return _NAME_TYPE
    if name == ROWS:
        return pa.int64()
    if stored_column(name) == "deliver_at":
        return TYPES["deliver_at"]
    return MEMBER_TYPE if is_member(name) else TYPES[name]


def _name_column(namespace: str, count: int) -> pa.Array:
    zeros = _ZEROS if count <= len(_ZEROS) else pa.array(np.zeros(count, np.int8))
    return pa.DictionaryArray.from_arrays(zeros.slice(0, count), pa.array([namespace], pa.string()))


def _reversed(batch: pa.RecordBatch) -> pa.RecordBatch:
    """Return `batch` with its rows in reverse order."""
    order = pa.array(np.arange(batch.num_rows - 1, -1, -1))
    arrays = []
    for column in batch.columns:
        whole = OWNING_TYPES.get(column.type)
        arrays.append(
            column.take(order) if whole is None else column.cast(whole).take(order).cast(column.type)
        )
    return pa.RecordBatch.from_arrays(arrays, schema=batch.schema)
