"""Column cache: decoded columns of tasks in memory, for as long as the tasks do not change.

A *segment* is a stretch of one namespace in key order that was read by one scan, as of one moment, with the
columns that queries asked for. Whatever is written to a place inside it drops it, so that what is here is
always what the store holds (`SegmentCache.changing`). The segments used last stay, others make room. Those
that stand for a while are saved in the store as well, for the next process (`SegmentCache.save`).

`AccessStatistics` records which columns are worth caching, and `Dependencies` reports whether a cached result
is still valid. `z4sql.sql.scan.cached_scan` reads and fills the cache.
"""

from __future__ import annotations

import threading
import time
import weakref
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import islice, takewhile
from typing import Final, NamedTuple

import pyarrow as pa

from raftcore import Store, require
from z4sql.sql.planner.requests import INSTANT_MAX, TimeRange, is_member
from z4sql.sql.scan.counted_rows import Counting, Tally
from z4sql.sql.scan.first_rows import Extremes
from z4sql.sql.scan.record_columns import instants, stored_column
from z4sql.sql.scan.saved_columns import SavedColumns, Stretch
from z4sql.sql.scan.state_index import Gap, StateIndex
from z4sql.tasks.keys import BIAS, SUFFIX_BYTES, TIME_BYTES, namespace_part

_REMEMBERED_MAX: Final = 512
_COLUMNS_MAX: Final = 8
OWNING_TYPES: Final = {pa.string_view(): pa.string(), pa.binary_view(): pa.binary()}
"""Types of columns that point into records, and of those that hold their values."""
_NOTHING: Final = ""
"""Stands for a query that needs no column but those of keys."""
_LATELY_S: Final = 900.0


class AccessStatistics:
    """Columns of namespaces (as they stand in keys), the latest last. Used from any thread."""

    def __init__(self, clock_s: Callable[[], float] = time.monotonic) -> None:
        self._clock_s = clock_s
        self._lock = threading.Lock()
        self._times_s: OrderedDict[tuple[bytes, str], float] = OrderedDict()

    def note(self, space: bytes, columns: Collection[str]) -> bool:
        """Somebody asks for these columns; whether all of them were asked for before."""
        now_s = self._clock_s()
        with self._lock:
            known = all((space, name) in self._times_s for name in columns)
            for name in columns or (_NOTHING,):
                self._times_s[space, name] = now_s
                self._times_s.move_to_end((space, name))
            while len(self._times_s) > _REMEMBERED_MAX:
                self._times_s.popitem(last=False)
        return known

    def spaces(self) -> list[bytes]:
        """Namespaces that somebody asked about lately, the latest first."""
        return list(dict.fromkeys(space for space, _ in self._lately()))

    def columns(self, space: bytes) -> list[str]:
        """What was asked of one lately, the latest first; not more than a few."""
        lately = (name for known, name in self._lately() if known == space and name != _NOTHING)
        return list(islice(lately, _COLUMNS_MAX))

    def _lately(self) -> list[tuple[bytes, str]]:
        since_s = self._clock_s() - _LATELY_S
        with self._lock:
            return [key for key, asked_s in reversed(self._times_s.items()) if asked_s >= since_s]


_SCAN_SHARE: Final = 2
"""One scan may fill the budget only divided by this, so that it does not drop what it kept itself."""
_SPARE_SHARE: Final = 4
"""Of the budget, what may be spent on guesses: one part of so many."""
_AHEAD_SHARE: Final = 2
"""Of the budget, what may be read ahead of queries: one part of so many."""
_SEGMENT_BYTES: Final = 1_000
"""About what a segment costs besides its rows."""
_BUCKET_BYTES: Final = 4
"""Of a place's time: those of one bucket, of 2**32 us (71 minutes), are alike in them."""
_TALLIES_MAX: Final = 4
"""Kept with a segment; each takes less memory than a column."""
_CHANGED_MAX: Final = 4_096
_PAUSE_S: Final = 0.0001
_LOOKED_AT_MAX: Final = 64
"""Of the buckets that were written to last: answers are worth no longer search than their rows are."""


@dataclass(slots=True, frozen=True)
class SegmentSettings:
    """``bytes_max``: for all segments of one copy. ``rows_max``: of one segment.

    ``small_rows``: a segment of fewer is joined with what is read next to it, so that there are never many.
    ``kept_rows_min``: a range of fewer rows is read as fast as it is looked up.
    ``picked_rows_max``: so many rows are picked one by one, or a 32nd of all; more are read in a row.
    """

    bytes_max: int = 256 << 20
    rows_max: int = 16_384
    small_rows: int = 4_096
    kept_rows_min: int = 1_024
    picked_rows_max: int = 1_024


@dataclass(slots=True, eq=False)
class Segment:
    """Tasks of ``space`` (a namespace as in keys) whose places lie in ``[lo, hi)``: all of them.

    Bounds are compared with the last 16 bytes of keys, and may be shorter or longer. ``places``: those
    16 bytes of every task, joined. ``columns``: by name; rows in the order of keys.
    """

    space: bytes
    lo: bytes
    hi: bytes
    places: bytes
    columns: dict[str, pa.Array]
    held_bytes: int = 0
    saved: bytes | None = None
    """The key of its row in the store."""
    unsaved_since_s: float | None = field(default_factory=time.monotonic)
    """None: there is nothing to be saved."""
    _extremes: dict[str, Extremes] = field(default_factory=dict)
    _tallies: dict[Counting, Tally | None] = field(default_factory=dict)

    def tally(self, counting: Counting) -> Tally | None:
        """Of all its rows; counted once."""
        if counting not in self._tallies:
            if len(self._tallies) == _TALLIES_MAX:
                del self._tallies[next(iter(self._tallies))]
            self._tallies[counting] = counting.of(instants(self.places), self.columns)
        return self._tallies[counting]

    def extremes(self, column: str) -> Extremes:
        """Of one of its columns; found out once."""
        found = self._extremes.get(column)
        if found is None:
            found = self._extremes[column] = Extremes.of(self.columns[column])
        return found

    @property
    def rows(self) -> int:
        return len(self.places) // SUFFIX_BYTES

    def place(self, row: int) -> bytes:
        """The last 16 bytes of the key of a row."""
        return self.places[row * SUFFIX_BYTES : (row + 1) * SUFFIX_BYTES]

    def position(self, bound: bytes) -> int:
        """How many rows lie before ``bound``."""
        if bound <= self.lo:
            return 0
        if bound >= self.hi:
            return self.rows
        return bisect_left(range(self.rows), bound, key=self.place)


@dataclass(slots=True, eq=False, weakref_slot=True)
class Filling:
    """A scan that may keep what it reads of ``[lo, hi)``; ``touched``: what changed there meanwhile."""

    space: bytes
    lo: bytes
    hi: bytes
    touched: list[bytes] = field(default_factory=list)
    kept_bytes: int = 0
    is_outdated: bool = False
    """Instants are shown otherwise since."""


class _Change(NamedTuple):
    """When it was made, and how many `SegmentCache.changes` there were with it."""

    at_s: float
    number: int


class SegmentCache:
    """Segments of one store. Used from any thread; `reading` and `changing` exclude each other."""

    def __init__(
        self, settings: SegmentSettings | None = None, accesses: AccessStatistics | None = None
    ) -> None:
        self.settings = settings or SegmentSettings()
        self.accesses = accesses or AccessStatistics()
        self._bytes_max = self.settings.bytes_max
        self._lock = threading.RLock()
        self._spaces: dict[bytes, _Space] = {}
        self._used: OrderedDict[Segment, None] = OrderedDict()
        self._fillings: weakref.WeakSet[Filling] = weakref.WeakSet()
        self.held_bytes = 0
        self.rows_found = 0
        """Rows that segments gave instead of the store, or were spared by them."""
        self.changes = 0
        """Tasks that were written since this was made."""
        self.retired = False
        self.states = StateIndex()
        """Used inside `reading`."""
        self._saved: SavedColumns | None = None
        self._changed: dict[bytes, _Change] = {}
        """When the tasks of a bucket were written last, by namespace and bucket; the latest comes last."""
        self._forgotten = 0
        """What was written before this many ``changes`` is not in ``_changed`` any more."""

    def __len__(self) -> int:
        return len(self._used)

    @property
    def has_room(self) -> bool:
        """Whether there is place for columns that may never be asked for."""
        return self.held_bytes < self._bytes_max // _SPARE_SHARE

    @property
    def has_room_ahead(self) -> bool:
        """Whether there is place for what no query has read yet, without dropping anything."""
        return self.held_bytes < self._bytes_max // _AHEAD_SHARE

    @property
    def saves(self) -> bool:
        """Whether segments outlive this process."""
        return self._saved is not None

    @property
    def segments(self) -> list[Segment]:
        """All of them, the least recently used first."""
        with self._lock:
            return list(self._used)

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Nothing is written inside: what is found here and iterators opened here are of one moment."""
        with self._lock:
            yield

    @contextmanager
    def changing(self, places: Collection[bytes]) -> Iterator[None]:
        """Write these tasks inside (a `ChangeObserver` of the machine)."""
        with self._lock:
            if self._spaces or self._fillings:
                self._touch(places)
            if self._saved is not None:
                self._saved.delete_forgotten()
            self.states.changing(places)
            self.changes += len(places)
            change = _Change(time.monotonic(), self.changes)
            for bucket in {place[: _BUCKET_BYTES - SUFFIX_BYTES] for place in places}:
                self._changed.pop(bucket, None)
                self._changed[bucket] = change
            if len(self._changed) > _CHANGED_MAX:
                former = list(self._changed.items())
                self._changed = dict(former[_CHANGED_MAX // 2 :])
                self._forgotten = former[_CHANGED_MAX // 2 - 1][1].number
            yield

    def read_states(self, store: Store) -> bool:
        """Let `states` read some more of this cache's store; whether there was any left."""
        with self.reading():
            is_left = self.states.read(store)
        if is_left:
            # The lock is given to whoever asks first: without a pause nothing is applied until the end.
            time.sleep(_PAUSE_S)
        return is_left

    def changed(self, records: Mapping[bytes, bytes | None]) -> None:
        """What is written to these tasks (a `ChangeObserver` of the machine)."""
        self.states.changed(records)

    def clock_set(self) -> None:
        """Every task may show other times (a `ChangeObserver` of the machine)."""
        with self._lock:
            self.changes += 1
            self._forgotten = self.changes
            for filling in self._fillings:
                filling.is_outdated = True
            self.clear()

    def changed_since(self, space: bytes, since_s: float) -> dict[tuple[int, int], float]:
        """Buckets of time ``[from, to)`` (us) that were written to since, and when (`time.monotonic`)."""
        with self._lock:
            found = [
                (bucket, change.at_s)
                for bucket, change in self._changed.items()
                if change.at_s >= since_s and bucket[:-_BUCKET_BYTES] == space
            ]
        return {_bucket_times(bucket): changed_s for bucket, changed_s in sorted(found)}

    def unchanged(self, ranges: Collection[tuple[bytes, int, int]], since: int) -> bool:
        """Whether nothing was written to these spaces' times (us) since there were ``since`` `changes`.

        False also where that would take long to find out.
        """
        with self._lock:
            if self.retired or since < self._forgotten:
                return False
            for looked_at, (bucket, change) in enumerate(reversed(self._changed.items())):
                if change.number <= since:
                    return True
                if looked_at == _LOOKED_AT_MAX:
                    return False
                from_us, to_us = _bucket_times(bucket)
                space = bucket[:-_BUCKET_BYTES]
                if any(space == one and lo < to_us and from_us < hi for one, lo, hi in ranges):
                    return False
            return True

    def keep_gaps(self, found: Mapping[bytes, Gap], since: int, farthest_us: int) -> None:
        """Of namespaces, as they were when there were ``since`` `changes`."""
        with self._lock:
            self.states.due_within_us = min(2 * farthest_us, INSTANT_MAX)
            if since < self._forgotten:
                return
            recent = takewhile(lambda change: change[1].number > since, reversed(self._changed.items()))
            changed = {bucket[:-_BUCKET_BYTES] for bucket, _ in recent}
            self.states.gaps.update((space, gap) for space, gap in found.items() if space not in changed)

    def find(self, space: bytes, lo: bytes, hi: bytes, *, used: bool = True) -> list[Segment]:
        """The segments that have a part in ``[lo, hi)``, in order; inside `reading`."""
        found = self._spaces.get(space)
        if found is None or lo >= hi:
            return []
        segments = found.overlapping(lo, hi)
        for segment in segments if used else ():
            self._used.move_to_end(segment)
        return segments

    def fill(self, space: bytes, lo: bytes, hi: bytes) -> Filling:
        """Begin to read ``[lo, hi)``, inside `reading`; the reader holds the result as long as it reads."""
        filling = Filling(space, lo, hi)
        self._fillings.add(filling)
        return filling

    def keep(
        self, filling: Filling, lo: bytes, hi: bytes, places: bytes, columns: Mapping[str, pa.Array]
    ) -> None:
        """Keep what a scan read of ``[lo, hi)``, unless it is not what the store holds any more."""
        require(filling.lo <= lo < hi <= filling.hi, "what is kept was watched while it was read")
        columns = {name: _own(column) for name, column in columns.items()}
        with self._lock:
            outdated = self.retired or filling.is_outdated
            if outdated or any(lo <= place < hi for place in filling.touched):
                return
            if filling.kept_bytes > self._bytes_max // _SCAN_SHARE:
                return
            space = self._spaces.get(filling.space) or _Space()
            for segment in space.overlapping(lo, hi):
                if (segment.lo, segment.hi) == (lo, hi):
                    require(segment.places == places, "a segment that was not changed holds what is stored")
                    columns = segment.columns | columns
                self._drop(segment)
            for near in space.beside(lo, hi):
                if self._joins(near, len(places) // SUFFIX_BYTES) and near.columns.keys() == columns.keys():
                    lo, hi, places, columns = _joined(near, lo, hi, places, columns)
                    self._drop(near)
            segment = Segment(filling.space, lo, hi, places, dict(columns))
            self._add(segment)
            filling.kept_bytes += segment.held_bytes
            self._make_room()

    def restore(self, store: Store) -> None:
        """Begin with what an earlier process saved in the store of these segments; `save` there from now on.

        :raises StorageError:
        """
        with self._lock:
            self._saved = SavedColumns(store)
            for key, stretch in self._saved.read():
                space = self._spaces.get(stretch.space)
                is_alone = space is None or not space.overlapping(stretch.lo, stretch.hi)
                require(is_alone, "a row is deleted with the next one that is saved of its tasks")
                self._add(Segment(*stretch[:4], dict(stretch.columns), saved=key, unsaved_since_s=None))
            self._make_room()

    def save(self, standing_s: float, rows_max: int) -> int:
        """Save segments that have been as they are for so long, until they have ``rows_max`` rows.

        Returns how many they have. :raises StorageError: not all of them are saved.
        """
        saved, rows = self._saved, 0
        if saved is None:
            return 0
        kept_before_s = time.monotonic() - standing_s
        for segment in self.segments:
            if segment.unsaved_since_s is None or segment.unsaved_since_s > kept_before_s:
                continue
            if segment.rows >= self.settings.kept_rows_min:
                columns = {name: column for name, column in segment.columns.items() if is_narrow(name)}
                data = saved.encoded(Stretch(segment.space, segment.lo, segment.hi, segment.places, columns))
                with self._lock:
                    if self._saved is not saved or segment not in self._used:
                        # It changed meanwhile.
                        continue
                    segment.saved = saved.put(data)
                rows += segment.rows
            segment.unsaved_since_s = None
            if rows >= rows_max:
                break
        return rows

    def columns_beside(self, filling: Filling, lo: bytes, hi: bytes, rows: int) -> list[str] | None:
        """Those that ``rows`` of ``[lo, hi)`` must have to be joined with a segment; None: there is none."""
        with self._lock:
            space = self._spaces.get(filling.space)
            near = space.beside(lo, hi) if space is not None else ()
            return next((list(one.columns) for one in near if self._joins(one, rows)), None)

    def _joins(self, segment: Segment, rows: int) -> bool:
        """Whether it is to be one with so many rows next to it."""
        small = min(segment.rows, rows) < self.settings.small_rows
        return small and segment.rows + rows <= self.settings.rows_max

    def clear(self) -> None:
        """Forget everything."""
        with self._lock:
            for segment in self._used:
                self._forget_row(segment)
            self._spaces.clear()
            self._used.clear()
            self.held_bytes = 0

    def retire(self) -> None:
        """Forget everything for good: another store takes the place of this one. What is saved stays."""
        with self._lock:
            self.retired = True
            self._saved = None
            self.clear()

    def _touch(self, places: Collection[bytes]) -> None:
        fillings = list(self._fillings)
        for place in places:
            name, suffix = place[:-SUFFIX_BYTES], place[-SUFFIX_BYTES:]
            space = self._spaces.get(name)
            if space is not None:
                segment = space.holding(suffix)
                if segment is not None:
                    self._drop(segment)
            for filling in fillings:
                if filling.space == name and filling.lo <= suffix < filling.hi:
                    filling.touched.append(suffix)

    def _add(self, segment: Segment) -> None:
        columns = segment.columns.values()
        segment.held_bytes = _SEGMENT_BYTES + len(segment.places) + sum(map(_held_bytes, columns))
        # A namespace goes with its last segment.
        self._spaces.setdefault(segment.space, _Space()).add(segment)
        self._used[segment] = None
        self.held_bytes += segment.held_bytes

    def _make_room(self) -> None:
        while self.held_bytes > self._bytes_max:
            self._drop(next(iter(self._used)))

    def _forget_row(self, segment: Segment) -> None:
        if segment.saved is not None and self._saved is not None:
            self._saved.forget(segment.saved)

    def _drop(self, segment: Segment) -> None:
        self._forget_row(segment)
        space = self._spaces[segment.space]
        space.remove(segment)
        if not space.segments:
            del self._spaces[segment.space]
        del self._used[segment]
        self.held_bytes -= segment.held_bytes


@dataclass(slots=True, frozen=True)
class CopyView:
    """What one query reads. ``store`` goes on being applied to: a scan is fixed at its first step."""

    store: Store
    segments: SegmentCache


class _Space:
    """The segments of one namespace: disjoint, ordered; ``ends`` are their upper bounds."""

    __slots__ = ("ends", "segments")

    def __init__(self) -> None:
        self.segments: list[Segment] = []
        self.ends: list[bytes] = []

    def holding(self, suffix: bytes) -> Segment | None:
        at = bisect_right(self.ends, suffix)
        if at < len(self.segments) and self.segments[at].lo <= suffix:
            return self.segments[at]
        return None

    def overlapping(self, lo: bytes, hi: bytes) -> list[Segment]:
        first = bisect_right(self.ends, lo)
        last = first
        while last < len(self.segments) and self.segments[last].lo < hi:
            last += 1
        return self.segments[first:last]

    def beside(self, lo: bytes, hi: bytes) -> list[Segment]:
        """Those that end or begin where ``[lo, hi)`` does."""
        at = bisect_left(self.ends, lo)
        return [one for one in self.segments[at : at + 2] if one.hi == lo or one.lo == hi]

    def add(self, segment: Segment) -> None:
        at = bisect_left(self.ends, segment.hi)
        self.segments.insert(at, segment)
        self.ends.insert(at, segment.hi)

    def remove(self, segment: Segment) -> None:
        at = bisect_left(self.ends, segment.hi)
        require(self.segments[at] is segment, "a segment is found by its end")
        del self.segments[at], self.ends[at]


def _bucket_times(bucket: bytes) -> tuple[int, int]:
    """The time ``[from, to)`` (us) of a bucket."""
    shift = 8 * (TIME_BYTES - _BUCKET_BYTES)
    number = int.from_bytes(bucket[-_BUCKET_BYTES:], "big")
    return (number << shift) - BIAS, (number + 1 << shift) - BIAS


def _own(column: pa.Array) -> pa.Array:
    """The column without the records that its views point into."""
    whole = OWNING_TYPES.get(column.type)
    return column if whole is None else column.cast(whole).cast(column.type)


def _joined(
    near: Segment, lo: bytes, hi: bytes, places: bytes, columns: Mapping[str, pa.Array]
) -> tuple[bytes, bytes, bytes, dict[str, pa.Array]]:
    """``[lo, hi)`` and a segment that ends or begins there."""
    is_first = near.hi == lo
    pairs = {name: (near.columns[name], column) for name, column in columns.items()}
    joined = {name: pa.concat_arrays(pair if is_first else pair[::-1]) for name, pair in pairs.items()}
    if is_first:
        return near.lo, hi, near.places + places, joined
    return lo, near.hi, places + near.places, joined


def _held_bytes(column: pa.Array) -> int:
    return int(column.get_total_buffer_size())


@dataclass(slots=True, frozen=True, eq=False)
class Dependencies:
    """What a result was made of: the tasks of ``ranges`` as they were when ``segments`` had seen so many
    ``changes``, or later.
    """

    ranges: tuple[TimeRange, ...]
    segments: SegmentCache
    changes: int

    @property
    def unchanged(self) -> bool:
        """Whether these tasks are known to be as they were."""
        spaces = [(namespace_part(one.namespace.encode()), one.from_us, one.to_us) for one in self.ranges]
        return self.segments.unchanged(spaces, self.changes)


_NARROW: Final = frozenset(
    {
        *("namespace", "deliver_at", "state", "created_at", "attempts", "next_attempt_at", "lease_until"),
        *("last_attempt_at", "finished_at", "expire_at", "lease_token", "lateness_ms", "priority"),
    }
)


def is_narrow(column: str) -> bool:
    """Whether a column takes few bytes of memory in every row."""
    return stored_column(column) in _NARROW or is_member(column)
