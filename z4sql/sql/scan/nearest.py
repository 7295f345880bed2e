"""Serves the task views that can be queried without time bounds.

A view returns the tasks that are closest to now by one timestamp column, across some or all namespaces. Most
are found in the `StateIndex`. Tasks that are waiting for their first attempt are not indexed, so each
namespace is searched in the store, forward and backward from now, until its tasks are farther away than those
already found. If a search finds nothing, the empty time range is remembered and skipped until a task is
written to it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Iterator, Mapping
from heapq import heapify, heappush, heappushpop
from itertools import islice
from typing import Final

import numpy as np
import pyarrow as pa

from raftcore import Item, StoreCursor, StoreSnapshot
from z4sql.sql.catalog.z4_tables import MAX_VIEW_ROWS, View
from z4sql.sql.context import StatementContext
from z4sql.sql.planner.requests import MAX_TIMESTAMP_US, MIN_TIMESTAMP_US, ScanRequest
from z4sql.sql.scan.column_cache import ReplicaView
from z4sql.sql.scan.limits import QueryLimits
from z4sql.sql.scan.state_index import NEVER, Gap, compute_distances, decode_headers
from z4sql.sql.scan.store_scan import TaskSource
from z4sql.sql.values.warnings import TRUNCATED, warn_once
from z4sql.tasks.clock_steps import ClockSteps, read_clock
from z4sql.tasks.keys import SUFFIX_BYTES, TASK, decode_suffix, namespace_prefix, time_bytes
from z4sql.tasks.reader import TaskReader
from z4sql.tasks.record import HEADER_BYTES, STATE_AT, State, read_header

_MAX_INDEX_CHUNKS: Final = 32
"""The maximum number of chunks of tasks that one query loads into the in-memory index of tasks by state.

If the index is still incomplete after that, the query also searches the store around the current time.
"""
_MAX_SKIPPED_TASKS: Final = 100_000
"""The total number of non-matching tasks that a store search may skip, shared by all namespaces."""
_MIN_SKIPPED_TASKS: Final = 32
"""The number of non-matching tasks that a search may always skip, per namespace and direction."""
_TRUNCATED_MESSAGE: Final = (
    "The result may be incomplete, because the view contains only the {} tasks whose {} is closest to the "
    "current time. To search all tasks, query the table 'tasks'"
)


class NearestSource:
    """A `TableSource` for one task view, which returns the tasks whose timestamps are closest to now.

    The view determines which timestamp column is used. The time ranges of a scan request are ignored.
    """

    def __init__(
        self,
        view: View,
        replica_view: ReplicaView,
        limits: QueryLimits,
        context: StatementContext,
        names: Collection[str] | None = None,
    ) -> None:
        """Create a source that covers the namespaces in `names`, or all namespaces if it is None.

        Namespaces that the user is not permitted to read are excluded.
        """
        self._view = view
        self._store = replica_view.store
        self._limits = limits
        self._covers_all_namespaces = names is None
        self._tasks = TaskSource(replica_view.store, limits, replica_view.segments)
        self._segments = replica_view.segments
        self._now_us = context.now_us
        self._is_cut_short = False
        counts, allows = TaskReader(replica_view.store).counts_of_namespaces(), context.grant.allows
        wanted = {name: sum(states[state] for state in view.states) for name, states in counts.items()}
        # Search the largest namespaces first, because their results narrow the search in the others.
        largest = sorted(wanted, key=lambda name: (-wanted[name], name))
        self._spaces = {
            namespace_prefix(name.encode()): wanted[name]
            for name in largest
            if wanted[name] and allows(name) and (names is None or name in names)
        }
        """The number of tasks in the view's states, by key-encoded namespace."""

    def schema(self, columns: tuple[str, ...]) -> pa.Schema:
        return self._tasks.schema(columns)

    def scan(self, request: ScanRequest) -> Iterator[pa.RecordBatch]:
        """Return the view's rows as Arrow batches, starting with the task closest to the current time.

        A view returns at most `MAX_VIEW_ROWS` tasks. If it omits any matching tasks, the query receives MySQL
        warning 1265 (data truncated).

        Raises:
            SqlError: If a query limit is reached or the store cannot be read.
        """
        return self._tasks.with_translated_errors(self._rows(request))

    def _rows(self, request: ScanRequest) -> Generator[pa.RecordBatch, None, None]:
        if not self._spaces:
            return
        found, clock, snapshot = self._nearest()
        # The task counts are per state and do not show how many tasks have failed. A view of failed tasks is
        # therefore considered truncated only if it is full, or if the search was cut short.
        may_omit = len(found) == MAX_VIEW_ROWS or not self._view.failed or self._is_cut_short
        if may_omit and len(found) < sum(self._spaces.values()):
            warn_once(TRUNCATED, _TRUNCATED_MESSAGE.format(len(found), self._view.time))
        yield from self._tasks.to_batches(request, found, clock, snapshot)

    def _nearest(self) -> tuple[list[Item], ClockSteps, StoreSnapshot]:
        """Find the tasks that the view returns.

        Returns:
            A tuple ``(tasks, clock, snapshot)``, all read at the same moment:

            - ``tasks``: The (key, record) pairs, starting with the task closest to the current time.
            - ``clock``: The history of clock changes, for converting stored times to wall-clock time.
            - ``snapshot``: A snapshot of the store.
        """
        parts = 0
        while parts < _MAX_INDEX_CHUNKS and self._segments.load_state_index(self._store):
            self._limits.check(0)
            parts += 1
        with self._segments.reading():
            clock, snapshot, states = read_clock(self._store), self._store.snapshot(), self._segments.states
            suffixes, done = states.nearest(self._view, self._now_us, clock, self._spaces)
            known = self._records(iter(suffixes)) | self._records(done)
            is_short = len(known) < min(MAX_VIEW_ROWS, sum(self._spaces.values()))
            is_partly_known = states.is_truncated or State.DONE in self._view.states
            needs_store_search = (
                self._view.time == "next_attempt_at"
                or parts == _MAX_INDEX_CHUNKS
                or (is_short and is_partly_known)
            )
            cursor = self._store.cursor() if needs_store_search else None
            is_waiting_view = self._view.time == "next_attempt_at"
            gaps = (
                dict(states.gaps)
                if is_waiting_view and parts < _MAX_INDEX_CHUNKS and not states.is_truncated
                else {}
            )
            changes, within_us = self._segments.changes, states.due_within_us
        found, distances = self._sorted(known, clock)
        if cursor is None:
            return found, clock, snapshot
        # Try the radius from the previous query first. Without it, the first namespaces would yield many
        # tasks that do not end up in the result.
        for reach_us in (within_us, MAX_TIMESTAMP_US) if is_waiting_view else (MAX_TIMESTAMP_US,):
            searcher = NearestSearch(
                self._view, self._now_us, clock.reach_us, known, distances, gaps=gaps, within_us=reach_us
            )
            skipped = _MAX_SKIPPED_TASKS
            for number, (space, count) in enumerate(self._spaces.items()):
                self._limits.check(0)
                share = max(_MIN_SKIPPED_TASKS, skipped // (len(self._spaces) - number))
                skipped -= searcher.search(cursor, space, count, share)
            if searcher.farthest_us <= reach_us:
                break
        self._is_cut_short = searcher.is_cut_short
        if is_waiting_view and self._covers_all_namespaces:
            self._segments.cache_gaps(searcher.gaps, changes, searcher.farthest_us)
        return self._sorted(known | searcher.found, clock)[0], clock, snapshot

    def _records(self, suffixes: Iterator[bytes]) -> dict[bytes, bytes]:
        """Fetch task records, and return the records whose state the view shows, by store key.

        `suffixes` yields task keys without their first byte. Fetching stops once at least `MAX_VIEW_ROWS`
        records have been found.
        """
        found: dict[bytes, bytes] = {}
        while len(found) < MAX_VIEW_ROWS and (
            keys := [TASK + one for one in islice(suffixes, MAX_VIEW_ROWS)]
        ):
            records = zip(keys, self._store.get_many(keys), strict=True)
            found |= {
                key: record for key, record in records if record and record[STATE_AT] in self._view.states
            }
        return found

    def _sorted(self, items: Mapping[bytes, bytes], clock: ClockSteps) -> tuple[list[Item], list[int]]:
        """Return the `MAX_VIEW_ROWS` tasks in `items` whose timestamps are closest to now, closest first.

        The result is a list of (key, record) pairs and a list of their distances from now, in microseconds.
        """
        headers = decode_headers([record[:HEADER_BYTES] for record in items.values()])
        distances = compute_distances(self._view, headers, self._now_us, clock)
        order = np.argsort(distances, kind="stable")[:MAX_VIEW_ROWS]
        order = order[distances[order] < NEVER]
        all_items = list(items.items())
        return [all_items[row] for row in order.tolist()], distances[order].tolist()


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
        self.is_cut_short = False
        """Whether the search of a namespace stopped because it had skipped too many tasks."""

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
        """Whether `MAX_VIEW_ROWS` tasks have been found."""
        return len(self._nearest) == MAX_VIEW_ROWS

    @property
    def farthest_us(self) -> int:
        """How far from now the timestamp of the farthest task in the result is, in microseconds.

        The value is `MAX_TIMESTAMP_US` while fewer than `MAX_VIEW_ROWS` tasks have been found.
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
                self.is_cut_short |= skipped == max_skipped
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
