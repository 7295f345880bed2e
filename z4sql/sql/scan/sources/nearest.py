"""Serves the views of tasks by state.

A view starts with the tasks that are closest to now by one timestamp column, across its namespaces. Most
are found in the `StateIndex`. Tasks that are waiting for their first attempt are not indexed, so each
namespace is searched in the store, forward and backward from now, until its tasks are farther away than those
already found. If a search finds nothing, the empty time range is remembered and skipped until a task is
written to it. The view's other tasks are read only if the query consumes the closest ones.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from heapq import heapify, heappush, heappushpop
from itertools import chain, islice
from typing import Final

import numpy as np
import pyarrow as pa

from raftcore import Item, StoreCursor, StoreSnapshot
from z4sql.sql.catalog.views import NEAREST_ROWS, View
from z4sql.sql.planner.requests import MAX_TIMESTAMP_US, MIN_TIMESTAMP_US, ScanRequest
from z4sql.sql.scan.cache.column_cache import ReplicaView
from z4sql.sql.scan.cache.state_index import NEVER, Gap, compute_distances, decode_headers
from z4sql.sql.scan.limits import QueryLimits
from z4sql.sql.scan.sources.store_scan import TaskSource
from z4sql.tasks.formats.clock_steps import ClockSteps, read_clock
from z4sql.tasks.formats.keys import SUFFIX_BYTES, TASK, decode_suffix, namespace_prefix, time_bytes
from z4sql.tasks.formats.record import HEADER_BYTES, STATE_AT, read_header
from z4sql.tasks.reading.reader import TaskReader, task_bounds

_MAX_INDEX_CHUNKS: Final = 32
"""The maximum number of chunks of tasks that one query loads into the in-memory index of tasks by state.

If the index is still incomplete after that, the query also searches the store around the current time.
"""
_MAX_SKIPPED_TASKS: Final = 100_000
"""The total number of non-matching tasks that a store search may skip, shared by all namespaces."""
_MIN_SKIPPED_TASKS: Final = 32
"""The number of non-matching tasks that a search may always skip, per namespace and direction."""
_Bounds = Mapping[bytes, list[tuple[bytes, bytes]]]
"""The ranges ``[lo, hi)`` of store keys that a scan reads, by key-encoded namespace."""


class NearestSource(TaskSource):
    """A `TableSource` for one view by state, which starts with the `NEAREST_ROWS` tasks closest to now."""

    def __init__(self, view: View, replica_view: ReplicaView, limits: QueryLimits, now_us: int) -> None:
        super().__init__(replica_view.store, limits, replica_view.segments)
        self._view = view
        self._segments = replica_view.segments
        self._now_us = now_us

    def scan_and_clock(self, request: ScanRequest) -> tuple[Iterator[pa.RecordBatch], ClockSteps]:
        """Return the batches of all of the view's tasks in the request's ranges, and the clock adjustments.

        Raises:
            SqlError: If a query limit is reached or the store cannot be read.
        """
        with self.translate_errors():
            return self.with_translated_errors(self._read_view(request)), read_clock(self._store)

    def _read_view(self, request: ScanRequest) -> Generator[pa.RecordBatch, None, None]:
        bounds: dict[bytes, list[tuple[bytes, bytes]]] = {}
        for one in request.ranges:
            space = namespace_prefix(one.namespace.encode())
            bounds.setdefault(space, []).append(task_bounds(one.namespace, one.from_us, one.to_us))
        if self._count_tasks().keys().isdisjoint(bounds):
            return
        items, clock, snapshot = self._find_tasks(bounds)
        while found := list(islice(items, NEAREST_ROWS)):
            yield from self.to_batches(request, found, clock, snapshot)

    def _count_tasks(self) -> dict[bytes, int]:
        """Return the number of tasks in the view's states, for each key-encoded namespace that has any."""
        counts = Counter(
            {
                namespace_prefix(name.encode()): sum(states[state] for state in self._view.states)
                for name, states in TaskReader(self._store).counts_of_namespaces().items()
            }
        )
        # Search the largest namespaces first, because their results narrow the search in the others.
        return dict((+counts).most_common())

    def _find_tasks(self, bounds: _Bounds) -> tuple[Iterator[Item], ClockSteps, StoreSnapshot]:
        """Return the view's tasks, the clock adjustments and a snapshot, all as of the same moment."""
        self._segments.accesses.note_cache_use()
        parts = 0
        # No counter shows how many tasks have failed, so the alternative to loading would be a full scan.
        while (self._view.failed or parts < _MAX_INDEX_CHUNKS) and self._segments.load_state_index(
            self._store
        ):
            self._limits.check(0)
            parts += 1
        is_waiting_view = self._view.time == "next_attempt_at"
        with self._segments.reading():
            clock, snapshot, states = read_clock(self._store), self._store.snapshot(), self._segments.states
            counts = self._count_tasks()
            spaces = {space: count for space, count in counts.items() if space in bounds}
            suffixes, done = states.nearest(self._view, self._now_us, clock, spaces)
            if states.is_complete and self._view.is_indexed:
                wanted = (one for one in suffixes if _is_within(TASK + one, bounds))
                return self._fetch(wanted, snapshot), clock, snapshot
            cursor = self._store.cursor()
            gaps = dict(states.gaps) if is_waiting_view and states.is_complete else {}
            changes, within_us = self._segments.changes, states.due_within_us
        known = dict(chain(*(islice(self._fetch(keys, snapshot), NEAREST_ROWS) for keys in (suffixes, done))))
        found, distances = self._sorted(known, clock)
        if (
            is_waiting_view
            or parts >= _MAX_INDEX_CHUNKS
            or len(known) < min(NEAREST_ROWS, sum(spaces.values()))
        ):
            # Try the radius from the previous query first. Without it, the first namespaces would yield many
            # tasks that are not among the closest.
            for reach_us in (within_us, MAX_TIMESTAMP_US) if is_waiting_view else (MAX_TIMESTAMP_US,):
                searcher = NearestSearch(
                    self._view, self._now_us, clock.reach_us, known, distances, gaps=gaps, within_us=reach_us
                )
                skipped = _MAX_SKIPPED_TASKS
                for number, (space, count) in enumerate(spaces.items()):
                    self._limits.check(0)
                    share = max(_MIN_SKIPPED_TASKS, skipped // (len(spaces) - number))
                    skipped -= searcher.search(cursor, space, count, share)
                if searcher.farthest_us <= reach_us:
                    break
            if is_waiting_view and spaces == counts:
                self._segments.cache_gaps(searcher.gaps, changes, searcher.farthest_us)
            found, _ = self._sorted(known | searcher.found, clock)
        others = self._find_others(cursor, bounds, spaces, {key for key, _ in found})
        return chain((item for item in found if _is_within(item[0], bounds)), others), clock, snapshot

    def _fetch(self, suffixes: Iterable[bytes], snapshot: StoreSnapshot) -> Iterator[Item]:
        """Yield the tasks that are in the view's states. `suffixes` has their keys without the first byte."""
        for suffix in suffixes:
            record = snapshot.get(TASK + suffix)
            if record and record[STATE_AT] in self._view.states:
                yield TASK + suffix, record

    def _find_others(
        self, cursor: StoreCursor, bounds: _Bounds, counts: Mapping[bytes, int], known: Collection[bytes]
    ) -> Iterator[Item]:
        """Yield the tasks in the view's states whose keys are not in `known`.

        A namespace is read only until the number of tasks in `counts` has been found.
        """
        missing = Counter(counts) - Counter(key[len(TASK) : -SUFFIX_BYTES] for key in known)
        for space in missing:
            for lo, hi in bounds[space]:
                item = cursor.seek(lo)
                while missing[space] and item is not None and item[0] < hi:
                    is_counted = item[1][STATE_AT] in self._view.states and item[0] not in known
                    missing[space] -= is_counted
                    if is_counted and (not self._view.failed or read_header(item[1]).attempts):
                        yield item
                    else:
                        self._limits.check(1)
                    item = cursor.next()

    def _sorted(self, items: Mapping[bytes, bytes], clock: ClockSteps) -> tuple[list[Item], list[int]]:
        """Return the `NEAREST_ROWS` tasks in `items` whose timestamps are closest to now, closest first.

        The result is a list of (key, record) pairs and a list of their distances from now, in microseconds.
        """
        headers = decode_headers([record[:HEADER_BYTES] for record in items.values()])
        distances = compute_distances(self._view, headers, self._now_us, clock)
        order = np.argsort(distances, kind="stable")[:NEAREST_ROWS]
        order = order[distances[order] < NEVER]
        all_items = list(items.items())
        return [all_items[row] for row in order.tolist()], distances[order].tolist()


def _is_within(key: bytes, bounds: _Bounds) -> bool:
    return any(lo <= key < hi for lo, hi in bounds[key[len(TASK) : -SUFFIX_BYTES]])


class NearestSearch:
    """A search of the store for a view's tasks, forward and backward from now in `deliver_at` order.

    Args:
        reach_us: The maximum expected difference between a task's `deliver_at` and the view's time column.
        known: The keys of tasks that have already been found.
        distances: The distances from now of the closest known tasks, in microseconds.
        gaps: For each key-encoded namespace, a time range that has no matching tasks except known ones.
        within_us: The search radius around now, in microseconds.
    """

    def __init__(
        self,
        view: View,
        now_us: int,
        reach_us: int,
        known: Collection[bytes],
        distances: list[int],
        *,
        gaps: Mapping[bytes, Gap],
        within_us: int,
    ) -> None:
        self._view = view
        self._now_us = now_us
        self._reach_us = reach_us
        self._nearest = [-distance for distance in distances]
        """A heap of how far from now each of the closest tasks found so far is, in microseconds.

        The values are negated, so that the farthest task is on top.
        """
        heapify(self._nearest)
        self._known = known
        self._gaps = gaps
        self._within_us = min(within_us, self.farthest_us)
        self.gaps: dict[bytes, Gap] = {}
        """The searched time range of each namespace in which no matching task was found."""
        self.found: dict[bytes, bytes] = {}

    def search(self, cursor: StoreCursor, space: bytes, count: int, max_skipped: int) -> int:
        """Search one namespace, and add its matching tasks to `found`.

        Args:
            space: The namespace, as it is encoded in keys.
            count: The number of tasks that the namespace has in the view's states.
            max_skipped: The maximum number of non-matching tasks to skip in each direction.

        Returns:
            The number of non-matching tasks that were skipped.
        """
        gap = self._gaps.get(space)
        if gap is not None and self._is_beyond(gap.reach_us(self._now_us)):
            return 0
        now = TASK + space + time_bytes(self._now_us)
        first = cursor.seek(now)
        found_after, skipped, to_us = self._walk(first, cursor.next, TASK + space, count, max_skipped)
        if found_after == count:
            return skipped
        is_adjacent = first is not None and not found_after + skipped
        last = cursor.previous() if is_adjacent else cursor.seek_before(now)
        found_before, skipped_before, from_us = self._walk(
            last, cursor.previous, TASK + space, count - found_after, max_skipped
        )
        if not found_after + found_before:
            self.gaps[space] = Gap(
                MIN_TIMESTAMP_US if from_us is None else from_us, MAX_TIMESTAMP_US if to_us is None else to_us
            )
        return skipped + skipped_before

    @property
    def is_full(self) -> bool:
        """Whether `NEAREST_ROWS` tasks have been found."""
        return len(self._nearest) == NEAREST_ROWS

    @property
    def farthest_us(self) -> int:
        """How far from now the timestamp of the farthest task in the result is, in microseconds.

        The value is `MAX_TIMESTAMP_US` while fewer than `NEAREST_ROWS` tasks have been found.
        """
        return -self._nearest[0] if self.is_full else MAX_TIMESTAMP_US

    def _is_beyond(self, offset_us: int) -> bool:
        """Return True if a task whose `deliver_at` is `offset_us` from now is too far to be in the result."""
        return offset_us - self._reach_us > self._within_us

    def _distance_us(self, record: bytes, deliver_at_us: int) -> int:
        """Return the approximate distance, in microseconds, from now to the task's time in this view.

        This is based on `deliver_at`, unless the task's next attempt is much later, as it can be after a
        failure.
        """
        if self._view.time == "next_attempt_at":
            next_us = read_header(record).next_attempt_at_us
            if abs(next_us - deliver_at_us) > self._reach_us:
                return abs(next_us - self._now_us)
        return abs(deliver_at_us - self._now_us)

    def _walk(
        self, item: Item | None, step: Callable[[], Item | None], prefix: bytes, count: int, max_skipped: int
    ) -> tuple[int, int, int | None]:
        """Step through the tasks in one direction from `item` until no closer task can follow.

        The walk also stops after `count` matching tasks or `max_skipped` non-matching tasks.

        Returns:
            The number of matching tasks, the number of skipped tasks, and the `deliver_at` of the first task
            that was not examined. The last value is None if the walk reached the end of the namespace.
        """
        found = skipped = 0
        while item is not None and item[0].startswith(prefix):
            key, record = item
            time_us = decode_suffix(key[-SUFFIX_BYTES:])[0]
            offset_us = abs(time_us - self._now_us)
            if found == count or skipped == max_skipped or self._is_beyond(offset_us):
                return found, skipped, time_us
            if record[STATE_AT] in self._view.states and (
                not self._view.failed or read_header(record).attempts
            ):
                found += 1
                if key not in self._known:
                    self.found[key] = record
                    distance_us = self._distance_us(record, time_us)
                    (heappushpop if self.is_full else heappush)(self._nearest, -distance_us)
                    self._within_us = min(self._within_us, self.farthest_us)
            else:
                skipped += 1
            item = step()
        return found, skipped, None
