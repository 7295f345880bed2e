"""Reads the views of tasks by state through the indexes of the replicated state.

A view starts with the tasks that are closest to now, across its namespaces:

- ``due_next`` merges the due-time indexes with the lanes' queues, which hold the blocked tasks.
- ``finished_last`` reads the finish-time index backward.
- ``running`` reads the records of lease batches (`z4sql.tasks.tables.lease_batches`), newest first.
- ``dead`` and ``failing`` read the failure summaries, and start with the most recent failure.

The number of tasks that an index contributes is limited. If the query consumes all of them, and the
namespaces' counters show that there are more, a scan of the tasks finds the others.

A filter on the column ``state`` uses the indexes of ``running`` and ``dead`` too, but keeps the key order.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Container, Generator, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import replace
from heapq import merge, nlargest, nsmallest
from itertools import chain, islice
from typing import Final

import pyarrow as pa

from raftcore import Item, StoreCursor, StoreSnapshot
from z4sql.sql.catalog.views import View
from z4sql.sql.planner.requests import AccessPath, ScanRequest
from z4sql.sql.scan.cache.column_cache import ReplicaView
from z4sql.sql.scan.limits import QueryLimits
from z4sql.sql.scan.sources.ranges import MAX_OPEN_RANGES
from z4sql.sql.scan.sources.store_scan import TaskSource
from z4sql.tasks.formats import keys
from z4sql.tasks.formats.clock_steps import ClockSteps, read_clock
from z4sql.tasks.formats.keys import TASK
from z4sql.tasks.formats.record import STATE_AT, STATE_NAMES, State
from z4sql.tasks.formats.runs import IndexState
from z4sql.tasks.formats.summaries import FAILURE_COLUMNS, SEPARATOR, TASK_COLUMNS, UNCLASSIFIED
from z4sql.tasks.ordering.queues import WAITING_VALUE
from z4sql.tasks.reading.reader import TaskReader, task_bounds
from z4sql.tasks.tables.lease_batches import decode_lease_batches

NEAREST_ROWS: Final = 2_000
"""The number of tasks that ``due_next`` and ``finished_last`` return in order, before the others.

Both views can include most of the stored tasks, which a scan reads faster than an index.
"""
_MAX_INDEXED_ROWS: Final = 100_000
"""The corresponding number for the other views. The keys of these tasks are held in memory."""
_CHUNK_ROWS: Final = 512
_GROWTH_FACTOR: Final = 4
_END: Final = keys.AFTER_ALL_TAILS
_LAST_AT: Final = slice(len(TASK_COLUMNS) + FAILURE_COLUMNS.index("last_at"), None, len(FAILURE_COLUMNS))
"""The positions of the failures' latest times among the values of a summary."""
_SUMMARY_STATE_AT: Final = keys.ID_CHARACTERS + len(SEPARATOR)
_INDEXED_STATES: Final = frozenset({State.LEASED, State.DEAD})
_ROWS_PER_FETCH: Final = 4
"""The number of tasks that a scan skips in the time that it takes to fetch one through an index."""
_FEW_MATCHES: Final = 1_000
_MAX_INDEXED_SHARE: Final = 0.02
"""The share of matching tasks above which a filter scans, unless it has at most `_FEW_MATCHES` of them.

The indexes must verify every match before the first row, but a scan can be cached and stops at a LIMIT.
"""

_Bounds = Mapping[bytes, list[tuple[bytes, bytes]]]
"""The ranges ``[lo, hi)`` of task keys that a scan reads, by the key prefix of their namespace."""
_Ranked = Iterator[tuple[int, bytes]]
"""Pairs of a sort key and a task key. A task key omits the first byte of the task's store key."""


class _IndexSource(TaskSource):
    """A source that reads the indexes by state."""

    def _scan_index(self, kind: bytes, spans: list[tuple[bytes, bytes]]) -> Iterator[Item]:
        """Return the rows in the sorted key ranges ``spans``. If these are many, include the rows between."""
        if len(spans) > MAX_OPEN_RANGES:
            first_lo, _ = spans[0]
            _, last_hi = spans[-1]
            spans = [(first_lo, last_hi)]

        # All iterators are opened now, so that they show the same state. They are read on demand.
        scans = [self._store.scan(kind + lo, kind + hi) for lo, hi in spans]
        rows = chain(*scans)

        def read_chunk() -> list[Item]:
            self._limits.check(0)
            return list(islice(rows, _CHUNK_ROWS))

        chunks = iter(read_chunk, [])
        return chain.from_iterable(chunks)


class StateSource(_IndexSource):
    """A `TableSource` for one view by state. For ``failing``, it may also return other scheduled tasks."""

    def __init__(self, view: View, replica: ReplicaView, limits: QueryLimits, wall_us: int) -> None:
        super().__init__(replica.store, limits, replica.segments)
        self._view = view
        self._wall_us = wall_us

    def scan_and_clock(self, request: ScanRequest) -> tuple[Iterator[pa.RecordBatch], ClockSteps]:
        with self.translate_errors(), self._block_writes():
            bounds, counts = self._find_occupied_ranges(request)
            clock = read_clock(self._store)
            snapshot = self._store.snapshot()
            task_keys = self._open_index(bounds, clock) if bounds else iter(())
            index = IndexState.read(self._store)
            cursor = self._store.cursor()

        # No counter shows how many tasks have failed, but each of them has a summary in a complete index.
        # The exception is a task whose only failure had no message and predates release 0.4.0.
        is_complete = self._view.failed and index is not None and not index.missing

        items = self._read_tasks(task_keys, bounds, counts, snapshot, cursor, is_complete=is_complete)
        return self.with_translated_errors(self._to_parts(request, items, clock, snapshot)), clock

    def _find_occupied_ranges(self, request: ScanRequest) -> tuple[_Bounds, Counter[bytes]]:
        """Return the ranges of the namespaces that have tasks in the view's states, and the task counts."""
        counters = TaskReader(self._store).counts_of_namespaces()
        bounds: dict[bytes, list[tuple[bytes, bytes]]] = {}
        counts = Counter[bytes]()
        for time_range in request.ranges:
            counts_by_state = counters.get(time_range.namespace)
            if not counts_by_state:
                continue
            count = sum(counts_by_state[state] for state in self._view.states)
            if not count:
                continue

            lo, hi = task_bounds(time_range.namespace, time_range.from_us, time_range.to_us)
            ns_prefix = keys.namespace_prefix(time_range.namespace.encode())
            counts[ns_prefix] = count
            bounds.setdefault(ns_prefix, []).append((keys.strip_kind(lo), keys.strip_kind(hi)))
        return bounds, counts

    def _to_parts(
        self, request: ScanRequest, items: Iterator[Item], clock: ClockSteps, snapshot: StoreSnapshot
    ) -> Generator[pa.RecordBatch]:
        while found := list(islice(items, NEAREST_ROWS)):
            yield from self.to_batches(request, found, clock, snapshot)

    def _read_tasks(
        self,
        task_keys: Iterable[bytes],
        bounds: _Bounds,
        missing: Counter[bytes],
        snapshot: StoreSnapshot,
        cursor: StoreCursor,
        *,
        is_complete: bool,
    ) -> Iterator[Item]:
        """Yield the tasks of ``task_keys``, and then scan for the others.

        Args:
            missing: The number of tasks in the view's states, by namespace. It is counted down.
            is_complete: Whether the index has all of the view's tasks, even if ``missing`` has more.
        """
        states = self._view.states
        indexed = dict.fromkeys(task_keys)
        for task_key in indexed:
            ns_prefix = keys.namespace_of_task(task_key)
            if ns_prefix not in bounds:
                continue

            # An index can list a task in another state, for example if its lease was revoked.
            record = snapshot.get(TASK + task_key)
            if not record or record[STATE_AT] not in states:
                continue

            # The counters cover whole namespaces, so a task outside the ranges counts too.
            missing[ns_prefix] -= 1
            for lo, hi in bounds[ns_prefix]:
                if lo <= task_key < hi:
                    yield TASK + task_key, record

        if is_complete and len(indexed) < _MAX_INDEXED_ROWS:
            return
        incomplete = [ns_prefix for ns_prefix, count in missing.items() if count > 0]
        for ns_prefix in incomplete:
            yield from self._scan_unindexed(cursor, bounds[ns_prefix], indexed, missing[ns_prefix])

    def _scan_unindexed(
        self, cursor: StoreCursor, spans: list[tuple[bytes, bytes]], indexed: Container[bytes], count: int
    ) -> Iterator[Item]:
        """Yield the view's tasks in ``spans`` that are not in ``indexed``, and stop after ``count`` tasks."""
        states = self._view.states
        for lo, hi in spans:
            end = TASK + hi
            item = cursor.seek(TASK + lo)
            while count and item is not None:
                key, record = item
                if key >= end:
                    break

                if record[STATE_AT] in states and keys.strip_kind(key) not in indexed:
                    count -= 1
                    yield item
                else:
                    # `to_batches` counts only the returned tasks toward the limit on scanned rows.
                    self._limits.check(1)
                item = cursor.next()

    def _open_index(self, bounds: _Bounds, clock: ClockSteps) -> Iterator[bytes]:
        """Return the keys of the view's first tasks as of now. The index is read when they are requested."""
        ns_prefixes = sorted(bounds)
        if State.DONE in self._view.states:
            return _list_finished(self._store.cursor(), ns_prefixes)
        if State.LEASED in self._view.states:
            return _list_leased(self._scan_index(keys.LEASE_BATCH, [(b"", _END)]))

        whole_namespaces = [(ns_prefix, ns_prefix + _END) for ns_prefix in ns_prefixes]
        if self._view.is_sparse:
            # Only the summaries of whole namespaces can be compared with the counters.
            spans = sorted(chain(*bounds.values())) if self._view.failed else whole_namespaces
            return self._list_failed(self._scan_index(keys.SUMMARY, spans), bounds)

        cursor = self._store.cursor(keys.DUE + _END)
        queued = self._scan_index(keys.WAITING, whole_namespaces)
        monotonic_us = self._wall_us - clock.offset_us
        return self._list_scheduled(cursor, queued, bounds, monotonic_us)

    def _list_failed(self, summaries: Iterator[Item], bounds: _Bounds) -> Iterator[bytes]:
        """Yield the keys of the tasks that may be in the view's state, most recent failure first."""
        state = self._view.names[0].encode()

        # The times have equally many digits, so they need no conversion. An unclassified summary has none.
        ranked = (
            (max(summary.split(SEPARATOR)[_LAST_AT] or [b""]), keys.strip_kind(key))
            for key, summary in summaries
            if _may_have_state(summary, state) and keys.namespace_of_key(key) in bounds
        )
        for _, task_key in nlargest(_MAX_INDEXED_ROWS, ranked):
            yield task_key

    def _list_scheduled(
        self, cursor: StoreCursor, queued: Iterator[Item], bounds: _Bounds, monotonic_us: int
    ) -> Iterator[bytes]:
        """Yield the keys of the scheduled tasks that are due closest to now, in the past or the future."""
        # The queues are not all ordered by the next attempt, so they are read completely.
        nearest_queued = nsmallest(NEAREST_ROWS, _rank_queued(queued, bounds, monotonic_us, self._wall_us))
        streams: list[Iterable[tuple[int, bytes]]] = [nearest_queued]

        # Walking away from now, in either direction, gives a stream that is sorted by distance.
        for kind, on_index_clock_us in ((keys.DUE, monotonic_us), (keys.AT_TIME, self._wall_us)):
            for first_key in _find_sections(cursor, kind, bounds):
                self._limits.check(0)
                section = keys.prefix_of_entry(first_key)
                now_key = section + keys.time_bytes(on_index_clock_us)

                upcoming = _walk(cursor, section, now_key, backwards=False)
                streams.append(_rank_due(upcoming, section, on_index_clock_us))
                if first_key < now_key:
                    overdue = _walk(cursor, section, now_key, backwards=True)
                    streams.append(_rank_due(overdue, section, on_index_clock_us))

        for _, task_key in islice(merge(*streams), NEAREST_ROWS):
            yield task_key


class StateFilterSource(_IndexSource):
    """A `TableSource` for the tasks that have one of ``states``, in the order of a scan.

    It skips the namespaces without such tasks. If the indexes are incomplete or slower than a scan, it scans
    the other namespaces, and decodes only the matching tasks.
    """

    def __init__(self, states: Set[State], replica: ReplicaView, limits: QueryLimits) -> None:
        super().__init__(replica.store, limits, replica.segments)
        self._states = states

    def scan_and_clock(self, request: ScanRequest) -> tuple[Iterator[pa.RecordBatch], ClockSteps]:
        # It is not yet known whether the indexes suffice, so the indexes and the scan are opened together.
        with self.translate_errors(), self._block_writes():
            counts, stored = self._count_tasks(request)
            occupied = tuple(one for one in request.ranges if one.namespace in counts)
            request = replace(request, ranges=occupied)
            ns_prefixes = {keys.namespace_prefix(name.encode()) for name in counts}

            clock = read_clock(self._store)
            snapshot = self._store.snapshot()
            lease_batches = self._scan_index(keys.LEASE_BATCH, [(b"", _END)])
            summaries = self._scan_index(keys.SUMMARY, [(one, one + _END) for one in sorted(ns_prefixes)])
            scan = self._open_ranges(request, clock)

        def read_batches() -> Generator[pa.RecordBatch]:
            match_count = counts.total()
            listed: Iterable[bytes] = ()
            if match_count <= self._get_max_indexed(stored):
                listed = self._list_candidates(request, match_count, lease_batches, summaries)

            candidates = {TASK + key for key in listed if keys.namespace_of_task(key) in ns_prefixes}
            matches = [key for key in sorted(candidates) if self._has_state(key, snapshot)]

            # The indexes are complete if they gave as many tasks as the counters show.
            if len(matches) == match_count:
                for items in self.parts(request, _fetch_in_ranges(request, matches, snapshot)):
                    yield from self._batches(request, None, items, clock, snapshot)
            else:
                self._limits.used_paths.add(AccessPath.STORE_SCAN)
                yield from scan

        return self.with_translated_errors(read_batches()), clock

    def needs_scan(self, request: ScanRequest) -> bool:
        """Return whether the matching tasks have no index, or are too many to read through one."""
        with self.translate_errors():
            counts, stored = self._count_tasks(request)
        return counts.total() > self._get_max_indexed(stored)

    def _get_max_indexed(self, stored: int) -> float:
        """Return the number of matches among ``stored`` tasks up to which the indexes are used."""
        if not self._states <= _INDEXED_STATES:
            return 0
        return min(max(stored * _MAX_INDEXED_SHARE, _FEW_MATCHES), _MAX_INDEXED_ROWS)

    def _count_tasks(self, request: ScanRequest) -> tuple[Counter[str], int]:
        """Return the number of matches in each namespace that has any, and those namespaces' total size."""
        namespaces = {one.namespace for one in request.ranges}
        counts = Counter[str]()
        stored = 0
        for name, counts_by_state in TaskReader(self._store).counts_of_namespaces().items():
            if name not in namespaces:
                continue
            count = sum(counts_by_state[state] for state in self._states)
            if count:
                counts[name] = count
                stored += sum(counts_by_state.values())
        return counts, stored

    def _list_candidates(
        self, request: ScanRequest, count: int, lease_batches: Iterator[Item], summaries: Iterator[Item]
    ) -> Iterator[bytes]:
        """Yield the task keys of the indexes, but stop if a scan would find the ``count`` tasks sooner."""
        # The indexes cover whole namespaces, so their cost is compared with the size of the ranges.
        in_ranges = chain.from_iterable(
            self._store.keys(*task_bounds(one.namespace, one.from_us, one.to_us), backwards=True)
            for one in request.ranges
        )
        break_even_rows = count * _ROWS_PER_FETCH
        is_scan_faster = next(islice(in_ranges, break_even_rows, None), None) is None
        if is_scan_faster:
            return

        if State.LEASED in self._states:
            yield from _list_leased(lease_batches)
        if State.DEAD in self._states:
            dead = STATE_NAMES[State.DEAD].encode()
            # Each summary consumes a key of the ranges, so the loop ends if there are more summaries.
            for (key, summary), _ in zip(summaries, in_ranges, strict=False):
                if _may_have_state(summary, dead):
                    yield keys.strip_kind(key)

    def _has_state(self, key: bytes, snapshot: StoreSnapshot) -> bool:
        self._limits.check(0)
        record = snapshot.get(key)
        return record is not None and record[STATE_AT] in self._states

    def _batches(
        self,
        request: ScanRequest,
        namespace: str | None,
        found: Sequence[Item],
        clock: ClockSteps,
        snapshot: StoreSnapshot,
    ) -> Generator[pa.RecordBatch]:
        matching = [(key, record) for key, record in found if record[STATE_AT] in self._states]
        return super()._batches(request, namespace, matching, clock, snapshot)


def _fetch_in_ranges(request: ScanRequest, found: list[bytes], snapshot: StoreSnapshot) -> Iterator[Item]:
    """Yield the tasks with the sorted store keys ``found`` that a scan would read, in its order."""
    step = -1 if request.descending else 1
    for time_range in request.ranges[::step]:
        lo, hi = task_bounds(time_range.namespace, time_range.from_us, time_range.to_us)
        in_range = found[bisect_left(found, lo) : bisect_left(found, hi)]
        for key in in_range[::step]:
            record = snapshot.get(key)
            assert record is not None
            yield key, record


def _may_have_state(summary: bytes, state: bytes) -> bool:
    return summary.startswith(state, _SUMMARY_STATE_AT) or summary == UNCLASSIFIED


def _list_finished(cursor: StoreCursor, ns_prefixes: list[bytes]) -> Iterator[bytes]:
    """Yield the keys of the tasks that finished last in the namespaces, newest first."""
    prefixes = [keys.FINISH + ns_prefix for ns_prefix in ns_prefixes]
    walks = [_walk(cursor, prefix, prefix + _END, backwards=True) for prefix in prefixes]
    newest = merge(*walks, key=lambda item: keys.tail_of_entry(item[0]), reverse=True)

    for entry, _ in islice(newest, NEAREST_ROWS):
        yield keys.namespace_of_key(entry) + keys.suffix_of(entry)


def _list_leased(rows: Iterator[Item]) -> Iterator[bytes]:
    """Yield the keys of the tasks that have an open lease in the lease batches ``rows``, newest first."""
    leases = (
        (token, lease_batch.get_task_key(token))
        for lease_batch in decode_lease_batches(rows)
        for token in lease_batch.list_open_tokens()
    )
    for _, task_key in nlargest(_MAX_INDEXED_ROWS, leases):
        yield task_key


def _rank_queued(queued: Iterator[Item], bounds: _Bounds, monotonic_us: int, wall_us: int) -> _Ranked:
    """Rank the entries of queues by their distance from now, which is given in both kinds of time."""
    for key, value in queued:
        ns_prefix = keys.namespace_of_key(key)
        if ns_prefix in bounds:
            _, is_wall_clock, due_us, _ = WAITING_VALUE.unpack(value)
            on_task_clock_us = wall_us if is_wall_clock else monotonic_us
            yield abs(due_us - on_task_clock_us), ns_prefix + keys.suffix_of(key)


def _rank_due(entries: Iterator[Item], section: bytes, on_index_clock_us: int) -> _Ranked:
    """Rank the scheduled tasks among the entries of a due-time index by their distance from now."""
    ns_prefix = keys.namespace_of_level(keys.strip_kind(section))
    for key, value in entries:
        # The value of a leased task starts with its token.
        is_leased = any(value[:8])
        if not is_leased:
            due_us = keys.decode_time(keys.encoded_time_of(key))
            yield abs(due_us - on_index_clock_us), ns_prefix + keys.suffix_of(key)


def _find_sections(cursor: StoreCursor, kind: bytes, ns_prefixes: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the first key of each section of a due-time index that has tasks outside lanes.

    See `z4sql.tasks.ordering.lanes`. The odd sections only repeat tasks that are in others or in queues.
    """
    prefixes: list[bytes] = []
    for ns_prefix in ns_prefixes:
        prefixes.append(kind + ns_prefix)
        prefixes.append(kind + keys.upper_levels_prefix(ns_prefix))

    key = b""
    for prefix in sorted(prefixes):
        # A seek that is skipped would pass the same tombstones as the previous one.
        if key < prefix:
            key = _seek_key(cursor, prefix)

        while key.startswith(prefix):
            section = keys.prefix_of_entry(key)
            section_number = keys.level_number(keys.strip_kind(section))
            if section_number % 2 == 0:
                yield key
            key = _seek_key(cursor, section + _END)


def _seek_key(cursor: StoreCursor, start: bytes) -> bytes:
    """Return the first key from ``start`` on, or a bound after all keys if there is none."""
    item = cursor.seek(start)
    if item is None:
        return _END

    key, _ = item
    return key


def _walk(cursor: StoreCursor, prefix: bytes, start: bytes, *, backwards: bool) -> Iterator[Item]:
    """Yield the rows under ``prefix`` from ``start`` on. Several walks can share one cursor."""
    if backwards:
        seek, step = cursor.seek_before, cursor.previous
    else:
        seek, step = cursor.seek, cursor.next

    # Another walk may move the cursor while this one is suspended, so each chunk starts with a seek. The
    # chunks start small, because a merge may need only the first row of a walk.
    chunk_rows = 1
    while True:
        chunk: list[Item] = []
        item = seek(start)
        while item is not None and item[0].startswith(prefix) and len(chunk) < chunk_rows:
            chunk.append(item)
            item = step()
        yield from chunk

        if item is None:
            return
        start, _ = item
        if not start.startswith(prefix):
            return
        chunk_rows = min(chunk_rows * _GROWTH_FACTOR, _CHUNK_ROWS)
