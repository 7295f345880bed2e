"""Fills the column cache in the background, so that a first query finds its columns in memory.

The builder reads recently queried namespaces first, then the largest ones. It pauses as soon as a query
starts and slows down while the store is being written to. It never evicts segments that queries cached, and
it stops when its share of the cache is full. Segments that have been unchanged for a while are saved to disk
for the next SQL process.
"""

from __future__ import annotations

import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from typing import Final, Protocol

import structlog

from raftcore import Store
from z4sql.sql.errors import CopyUnavailable, Interrupted
from z4sql.sql.planner.requests import INSTANT_MAX, INSTANT_MIN, TimeRange
from z4sql.sql.scan.cached_scan import CachedSource
from z4sql.sql.scan.column_cache import CopyView, SegmentCache, is_narrow
from z4sql.sql.scan.limits import QueryLimits
from z4sql.sql.scan.record_columns import ExtractorSource
from z4sql.tasks.keys import namespace_part
from z4sql.tasks.reader import TaskReader

_STATE: Final = "state"
_STOP_TIMEOUT_S: Final = 1.0
_FAILED_PAUSE_S: Final = 10.0
_LOOK_S: Final = 0.01
"""The interval, in seconds, at which a paused builder checks whether queries are still running."""
_RANGES_MAX: Final = 16
_NAMESPACES_MAX: Final = 1_000
_FREE_SHARE: Final = 10
"""Segments are saved only while at least 1/N of the disk is free."""
_PARTS_MAX: Final = 16
"""The maximum number of chunks of tasks that one `SegmentBuilder.visit` loads into the state index."""
_GROWN: Final = 2
"""The factor by which a namespace without recent queries must grow before it is read again."""

_log = structlog.get_logger()


@dataclass(slots=True, frozen=True)
class BuilderSettings:
    """Tuning parameters of `SegmentBuilder`. All durations are in seconds.

    Attributes:
        settled_s: How long a time bucket must go without writes before it is read.
        quiet_s: How long to wait after the last query before resuming work.
        rows_max: The number of rows after which a visit stops. A visit pins files of the store.
        busy_changes_s: The write rate, in tasks per second, above which only recently queried namespaces are
            read.
        rest: The fraction of time that the builder sleeps while the store is being written to.
        patience_s: How long to wait for running queries before reading one segment anyway.
        pause_s: How long to sleep after a visit that found no work.
        standing_s: How long a segment must be unchanged before it is saved to disk.
        flush_s: The interval between flushes of a store that is being written to. Flushing keeps the copy on
            disk recent enough for the next process to catch up from the Raft log.
    """

    settled_s: float = 2.0
    quiet_s: float = 0.05
    rows_max: int = 262_144
    busy_changes_s: float = 500.0
    rest: float = 0.8
    patience_s: float = 5.0
    pause_s: float = 0.25
    standing_s: float = 10.0
    flush_s: float = 60.0


@dataclass(slots=True, frozen=True)
class _Pass:
    """A record of the last time that the builder finished reading a namespace.

    Attributes:
        began_s: When the pass started, in `time.monotonic` seconds.
        columns: The columns that were read.
        rows: The number of tasks in the namespace at that time.
        left_out: Whether some time ranges were skipped because they were being written to.
    """

    began_s: float
    columns: frozenset[str]
    rows: int
    left_out: bool


class CopySource(Protocol):
    """A provider of the current copy of the tasks, which it keeps open while a caller reads it."""

    def acquire(self) -> AbstractContextManager[CopyView]: ...


class _GivingWay(QueryLimits):
    """Limits for a background scan that pause it while queries run.

    The scan is aborted if the cache is retired or the builder is stopped.
    """

    def __init__(self, builder: SegmentBuilder, cache: SegmentCache) -> None:
        super().__init__()
        self._builder = builder
        self._cache = cache
        self.patience_s = builder.settings.patience_s
        """The remaining time, in seconds, that the scan may pause. This bounds how long it pins files."""

    def check(self, rows: int) -> None:
        self.scanned_rows += rows
        if not self._builder.turn.idle_s:
            self.patience_s = self._builder.give_way(self.patience_s)
        if self._cache.retired or self._builder.is_stopped:
            raise Interrupted


class SegmentBuilder:
    """A background worker that fills the column cache and the state index.

    It runs in a dedicated thread between `start` and `stop`. Each call of `visit` does one bounded unit of
    work.
    """

    def __init__(
        self, copy: CopySource, extractors: ExtractorSource, settings: BuilderSettings | None = None
    ) -> None:
        self._copy = copy
        self._extractors = extractors
        self.settings = settings or BuilderSettings()
        self.turn = QueryActivity()
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None
        self._cache: SegmentCache | None = None
        self._passes: dict[str, _Pass] = {}
        self._sizes: dict[str, int] = {}
        """The task counts of the largest namespaces, largest first, as of change number `_sized_at`."""
        self._sized_at = -1
        self._changes = (0.0, 0)
        self._flushed = (time.monotonic(), 0)
        self._rate = 0.0

    @property
    def is_stopped(self) -> bool:
        return self._stopped.is_set()

    def start(self) -> None:
        self._thread = threading.Thread(target=self._run, name="segments", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Signal the background thread to stop, and wait up to one second for it to exit."""
        self._stopped.set()
        if self._thread is not None:
            self._thread.join(_STOP_TIMEOUT_S)

    def give_way(self, patience_s: float) -> float:
        """Wait until no query has run for `BuilderSettings.quiet_s`, or until the builder is stopped.

        Args:
            patience_s: The maximum time to wait, in seconds.

        Returns:
            The unused part of `patience_s`.
        """
        while patience_s > 0 and self.turn.idle_s < self.settings.quiet_s and not self._stopped.wait(_LOOK_S):
            patience_s -= _LOOK_S
        return patience_s

    def visit(self) -> bool:
        """Do one unit of background work: load the state index, save segments or prefetch columns.

        Returns:
            True if there was work to do, so that the caller should call again soon.
        """
        try:
            with self._copy.acquire() as view:
                cache = view.segments
                if cache is not self._cache:
                    self._cache, self._passes, self._sized_at = cache, {}, -1
                parts = 0
                while parts < _PARTS_MAX and cache.read_states(view.store):
                    parts += 1
                if parts == _PARTS_MAX:
                    return True
                if cache.saves and self._save(view.store, cache):
                    return True
                return cache.has_room_ahead and self._read_ahead(view.store, cache)
        except (CopyUnavailable, Interrupted):
            return False

    def _run(self) -> None:
        while not self._stopped.wait(0):
            self.give_way(self.settings.patience_s)
            began_s = time.monotonic()
            try:
                worked = self.visit()
            except Exception as error:
                # Only prefetching failed. Queries still work because they can read the store directly.
                _log.warning("segments_not_read", reason=f"{type(error).__name__}: {error}")
                worked = False
                self._stopped.wait(_FAILED_PAUSE_S)
            took_s = time.monotonic() - began_s
            if not worked:
                self._stopped.wait(self.settings.pause_s)
            elif self._rate:
                self._stopped.wait(took_s * self.settings.rest / (1 - self.settings.rest))

    def _save(self, store: Store, cache: SegmentCache) -> bool:
        """Save unchanged segments to disk and flush the store if needed. Return True if any were saved."""
        disk = shutil.disk_usage(store.path)
        if disk.free < disk.total // _FREE_SHARE:
            return False
        rows, now_s = cache.save(self.settings.standing_s, self.settings.rows_max), time.monotonic()
        flushed_s, changes = self._flushed
        if rows or (cache.changes != changes and now_s - flushed_s > self.settings.flush_s):
            self._flushed = now_s, cache.changes
            store.flush()
        return rows > 0

    def _read_ahead(self, store: Store, cache: SegmentCache) -> bool:
        """Prefetch part of one namespace, and return True if there was anything to read.

        Recently queried namespaces are tried first, then the largest ones.
        """
        self._measure(cache)
        busy = self._rate > self.settings.busy_changes_s
        if self._sized_at != cache.changes and not busy:
            self._sized_at = cache.changes
            counts = TaskReader(store).counts_of_namespaces()
            sizes = [(name, sum(states.values())) for name, states in counts.items()]
            self._sizes = dict(sorted(sizes, key=lambda size: -size[1])[:_NAMESPACES_MAX])
        asked = [space[1:].decode() for space in cache.accesses.spaces()]
        least = cache.settings.kept_rows_min
        for name in dict.fromkeys((*asked, *(() if busy else self._sizes))):
            is_large = self._sizes.get(name, least) >= least
            if is_large and self._read(store, cache, name, asked=name in asked):
                return True
        return False

    def _read(self, store: Store, cache: SegmentCache, name: str, *, asked: bool) -> bool:
        """Prefetch uncached columns of the namespace `name`, and return True if a scan was needed.

        `asked` is True if the namespace was queried recently.
        """
        began_s, rows, space = time.monotonic(), self._sizes.get(name, 0), namespace_part(name.encode())
        settled_s = began_s - self.settings.settled_s
        columns = tuple(dict.fromkeys((_STATE, *filter(is_narrow, cache.accesses.columns(space)))))
        unsettled = list(cache.changed_since(space, settled_s))
        last = self._passes.get(name)
        if last is not None and last.columns.issuperset(columns):
            if asked:
                changed = cache.changed_since(space, last.began_s - self.settings.settled_s)
                due = any(changed_s < settled_s for changed_s in changed.values())
            else:
                due = rows >= last.rows * _GROWN or (last.left_out and not unsettled)
            if not due:
                return False
        ranges = _settled(name, unsettled)
        if not ranges:
            return False
        limits, read = _GivingWay(self, cache), 0
        source = CachedSource(store, limits, cache, self._extractors)
        with closing(source.read_ahead(ranges, columns)) as found:
            for some in found:
                read += some
                if read >= self.settings.rows_max or limits.patience_s <= 0 or not cache.has_room_ahead:
                    return True
        self._passes[name] = _Pass(began_s, frozenset(columns), rows, bool(unsettled))
        return True

    def _measure(self, cache: SegmentCache) -> None:
        """Update the estimated write rate of the store, in tasks per second, at most once per second."""
        now_s = time.monotonic()
        since_s, changes = self._changes
        if now_s - since_s >= 1:
            self._rate = (cache.changes - changes) / (now_s - since_s) if since_s else 0.0
            self._changes = now_s, cache.changes


def _settled(namespace: str, unsettled: list[tuple[int, int]]) -> tuple[TimeRange, ...]:
    """Return the time ranges of `namespace` that are outside the sorted `unsettled` intervals.

    Only the latest `_RANGES_MAX` ranges are returned.
    """
    ranges = []
    at_us = INSTANT_MIN
    for from_us, to_us in (*unsettled, (INSTANT_MAX, INSTANT_MAX)):
        if at_us < from_us:
            ranges.append(TimeRange(namespace, at_us, from_us))
        at_us = max(at_us, to_us)
    return tuple(ranges[-_RANGES_MAX:])


class QueryActivity:
    """A tracker of running queries that reports how long the process has been idle."""

    def __init__(self) -> None:
        self._running: set[object] = set()
        self._ended_s = 0.0

    @contextmanager
    def query(self) -> Iterator[None]:
        """Mark a query as running for the duration of the `with` block."""
        one = object()
        self._running.add(one)
        try:
            yield
        finally:
            self._ended_s = time.monotonic()
            self._running.discard(one)

    @property
    def idle_s(self) -> float:
        """The time since the last query finished, in seconds, or 0 while a query is running."""
        return 0.0 if self._running else time.monotonic() - self._ended_s
