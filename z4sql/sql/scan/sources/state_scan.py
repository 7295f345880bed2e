"""Reads the views of tasks by state through the indexes of the replicated state.

A view starts with the tasks that are closest to now, across its namespaces:

- ``due_next`` merges the due-time indexes with the lanes' queues, which hold the blocked tasks.
- ``finished_last`` reads the finish-time index backward.
- ``running`` reads the grants, newest first.
- ``dead`` and ``failing`` read the failure summaries, and start with the most recent failure.

The number of tasks that an index contributes is limited. If the query consumes all of them, and the
namespaces' counters show that there are more, a scan of the tasks finds the others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Iterable, Iterator, Mapping
from heapq import merge, nlargest, nsmallest
from itertools import chain, islice
from typing import Final

import pyarrow as pa

from raftcore import Item, StoreCursor, StoreSnapshot
from z4sql.sql.catalog.views import View
from z4sql.sql.planner.requests import ScanRequest
from z4sql.sql.scan.cache.column_cache import ReplicaView
from z4sql.sql.scan.limits import QueryLimits
from z4sql.sql.scan.sources.store_scan import MAX_OPEN_RANGES, TaskSource
from z4sql.tasks.formats import keys
from z4sql.tasks.formats.clock_steps import ClockSteps, read_clock
from z4sql.tasks.formats.keys import SUFFIX_BYTES, TASK, TIME_BYTES
from z4sql.tasks.formats.record import STATE_AT, State
from z4sql.tasks.formats.runs import IndexState
from z4sql.tasks.formats.summaries import FAILURE_COLUMNS, SEPARATOR, TASK_COLUMNS, UNCLASSIFIED
from z4sql.tasks.ordering.queues import WAITING_VALUE
from z4sql.tasks.reading.reader import TaskReader, task_bounds
from z4sql.tasks.tables.grants import decode_grants

NEAREST_ROWS: Final = 2_000
"""The number of tasks that ``due_next`` and ``finished_last`` return in order, before the others.

Both views can include most of the stored tasks, which a scan reads faster than an index.
"""
_MAX_INDEXED_ROWS: Final = 100_000
"""The corresponding number for the other views. The keys of these tasks are held in memory."""
_CHUNK_ROWS: Final = 512
_GROWTH_FACTOR: Final = 4
_ENTRY_BYTES: Final = TIME_BYTES + SUFFIX_BYTES
"""The length of the end of a key in a time index or a queue: a time and the last 16 bytes of a task's key."""
_END: Final = b"\xff" * (_ENTRY_BYTES + 1)
_LAST_AT: Final = slice(len(TASK_COLUMNS) + FAILURE_COLUMNS.index("last_at"), None, len(FAILURE_COLUMNS))
"""The positions of the failures' latest times among the values of a summary."""

_Bounds = Mapping[bytes, list[tuple[bytes, bytes]]]
"""The ranges ``[lo, hi)`` of task keys that a scan reads, by the key prefix of their namespace."""
_Ranked = Iterator[tuple[int, bytes]]
"""Pairs of a sort key and a task key. A task key omits the first byte of the task's store key."""


class StateSource(TaskSource):
    """A `TableSource` for one view by state. For ``failing``, it may also return other scheduled tasks."""

    def __init__(self, view: View, replica: ReplicaView, limits: QueryLimits, now_us: int) -> None:
        super().__init__(replica.store, limits, replica.segments)
        self._view = view
        self._now_us = now_us

    def scan_and_clock(self, request: ScanRequest) -> tuple[Iterator[pa.RecordBatch], ClockSteps]:
        bounds: dict[bytes, list[tuple[bytes, bytes]]] = {}
        counts = Counter[bytes]()
        with self.translate_errors(), self._block_writes():
            counters = TaskReader(self._store).counts_of_namespaces()
            for one in request.ranges:
                states = counters.get(one.namespace)
                if states and (count := sum(states[state] for state in self._view.states)):
                    lo, hi = task_bounds(one.namespace, one.from_us, one.to_us)
                    counts[space := keys.namespace_prefix(one.namespace.encode())] = count
                    bounds.setdefault(space, []).append((lo[1:], hi[1:]))
            clock, snapshot = read_clock(self._store), self._store.snapshot()
            task_keys = self._open_index(bounds, clock) if bounds else iter(())
            index, cursor = IndexState.read(self._store), self._store.cursor()
        # No counter shows how many tasks have failed, but each of them has a summary in a complete index.
        # The exception is a task whose only failure had no message and predates release 0.4.0.
        is_complete = self._view.failed and index is not None and not index.missing
        items = self._read_tasks(task_keys, bounds, counts, snapshot, cursor, is_complete=is_complete)
        return self.with_translated_errors(self._to_parts(request, items, clock, snapshot)), clock

    def _to_parts(
        self, request: ScanRequest, items: Iterator[Item], clock: ClockSteps, snapshot: StoreSnapshot
    ) -> Generator[pa.RecordBatch, None, None]:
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
        known, states = dict.fromkeys(task_keys), self._view.states
        for task_key in known:
            space = task_key[:-SUFFIX_BYTES]
            # An index can list a task in another state, for example if its lease was revoked.
            if space in bounds and (record := snapshot.get(TASK + task_key)) and record[STATE_AT] in states:
                missing[space] -= 1
                for lo, hi in bounds[space]:
                    if lo <= task_key < hi:
                        yield TASK + task_key, record
        if is_complete and len(known) < _MAX_INDEXED_ROWS:
            return
        for space in +missing:
            for lo, hi in bounds[space]:
                item = cursor.seek(TASK + lo)
                while missing[space] and item is not None and item[0] < TASK + hi:
                    if item[1][STATE_AT] in states and item[0][1:] not in known:
                        missing[space] -= 1
                        yield item
                    else:
                        self._limits.check(1)
                    item = cursor.next()

    def _open_index(self, bounds: _Bounds, clock: ClockSteps) -> Iterator[bytes]:
        """Return the keys of the view's first tasks as of now. The index is read when they are requested."""
        spaces = sorted(bounds)
        if State.DONE in self._view.states:
            return _list_finished(self._store.cursor(), spaces)
        if State.LEASED in self._view.states:
            return _list_leased(self._scan_index(keys.GRANT, [(b"", _END)]))
        whole = [(space, space + _END) for space in spaces]
        if self._view.is_sparse:
            # Only the summaries of whole namespaces can be compared with the counters.
            spans = sorted(chain(*bounds.values())) if self._view.failed else whole
            return self._list_failed(self._scan_index(keys.SUMMARY, spans), bounds)
        cursor = self._store.cursor(keys.DUE + _END)
        queued = self._scan_index(keys.WAITING, whole)
        return self._list_scheduled(cursor, queued, bounds, self._now_us - clock.offset_us)

    def _scan_index(self, kind: bytes, spans: list[tuple[bytes, bytes]]) -> Iterator[Item]:
        """Return the rows in the sorted key ranges ``spans``. If these are many, include the rows between."""
        if len(spans) > MAX_OPEN_RANGES:
            spans = [(spans[0][0], spans[-1][1])]
        rows = chain(*[self._store.scan(kind + lo, kind + hi) for lo, hi in spans])

        def read_chunk() -> list[Item]:
            self._limits.check(0)
            return list(islice(rows, _CHUNK_ROWS))

        return chain.from_iterable(iter(read_chunk, []))

    def _list_failed(self, summaries: Iterator[Item], bounds: _Bounds) -> Iterator[bytes]:
        state, state_at = self._view.names[0].encode(), keys.ID_CHARACTERS + len(SEPARATOR)
        # The times have equally many digits, so they need no conversion.
        ranked = (
            (max(row.split(SEPARATOR)[_LAST_AT] or [b""]), key[1:])
            for key, row in summaries
            if (row.startswith(state, state_at) or row == UNCLASSIFIED) and key[1:-SUFFIX_BYTES] in bounds
        )
        yield from (task_key for _, task_key in nlargest(_MAX_INDEXED_ROWS, ranked))

    def _list_scheduled(
        self, cursor: StoreCursor, queued: Iterator[Item], bounds: _Bounds, monotonic_us: int
    ) -> Iterator[bytes]:
        # The queues are not all ordered by the next attempt, so they are read completely.
        nearest = nsmallest(NEAREST_ROWS, _rank_queued(queued, bounds, (monotonic_us, self._now_us)))
        walks: list[Iterable[tuple[int, bytes]]] = [nearest]
        for kind, now_us in ((keys.DUE, monotonic_us), (keys.AT_TIME, self._now_us)):
            for first_key in _find_levels(cursor, kind, bounds):
                self._limits.check(0)
                level = first_key[:-_ENTRY_BYTES]
                now = level + keys.time_bytes(now_us)
                walks.append(_rank_due(_walk(cursor, level, now, backwards=False), level, now_us))
                if first_key < now:
                    walks.append(_rank_due(_walk(cursor, level, now, backwards=True), level, now_us))
        yield from (task_key for _, task_key in islice(merge(*walks), NEAREST_ROWS))


def _list_finished(cursor: StoreCursor, spaces: list[bytes]) -> Iterator[bytes]:
    walks = (_walk(cursor, keys.FINISH + one, keys.FINISH + one + _END, backwards=True) for one in spaces)
    newest = merge(*walks, key=lambda item: item[0][-_ENTRY_BYTES:], reverse=True)
    yield from (key[1:-_ENTRY_BYTES] + key[-SUFFIX_BYTES:] for key, _ in islice(newest, NEAREST_ROWS))


def _list_leased(rows: Iterator[Item]) -> Iterator[bytes]:
    leases = (
        (token, one.get_task_key(token)) for one in decode_grants(rows) for token in one.list_open_tokens()
    )
    yield from (task_key for _, task_key in nlargest(_MAX_INDEXED_ROWS, leases))


def _rank_queued(queued: Iterator[Item], bounds: _Bounds, nows_us: tuple[int, int]) -> _Ranked:
    """Rank the entries of queues by their distance from now, in monotonic and in wall-clock time."""
    for key, value in queued:
        if (space := key[1 : 2 + key[1]]) in bounds:
            _, by_clock, at_us, _ = WAITING_VALUE.unpack(value)
            yield abs(at_us - nows_us[by_clock]), space + key[-SUFFIX_BYTES:]


def _rank_due(entries: Iterator[Item], level: bytes, now_us: int) -> _Ranked:
    """Rank the scheduled tasks among the entries of a due-time index by their distance from now."""
    space, biased_us = keys.namespace_of_level(level[1:]), now_us + keys.BIAS
    for key, value in entries:
        # The value of a leased task starts with its token.
        if not any(value[:8]):
            distance_us = abs(int.from_bytes(key[-_ENTRY_BYTES:-SUFFIX_BYTES]) - biased_us)
            yield distance_us, space + key[-SUFFIX_BYTES:]


def _find_levels(cursor: StoreCursor, kind: bytes, spaces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the first key of each level of a due-time index that has tasks outside lanes.

    See `z4sql.tasks.ordering.lanes`. The odd levels only repeat tasks that are in other levels or in queues.
    """
    key = b""
    for prefix in sorted(kind + marker + space for space in spaces for marker in (b"", b"\0")):
        # A seek that is skipped would pass the same tombstones as the previous one.
        if key < prefix:
            key, _ = cursor.seek(prefix) or (_END, b"")
        while key.startswith(prefix):
            level = key[:-_ENTRY_BYTES]
            if level == prefix or level[-1] % 2 == 0:
                yield key
            key, _ = cursor.seek(level + _END) or (_END, b"")


def _walk(cursor: StoreCursor, prefix: bytes, start: bytes, *, backwards: bool) -> Iterator[Item]:
    """Yield the rows under ``prefix`` from ``start`` on. Several walks can share one cursor."""
    seek, step = (cursor.seek_before, cursor.previous) if backwards else (cursor.seek, cursor.next)
    size = 1
    while True:
        chunk, item = list[Item](), seek(start)
        while item is not None and item[0].startswith(prefix) and len(chunk) < size:
            chunk.append(item)
            item = step()
        yield from chunk
        if item is None or not item[0].startswith(prefix):
            return
        start, size = item[0], min(size * _GROWTH_FACTOR, _CHUNK_ROWS)
