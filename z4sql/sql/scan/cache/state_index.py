"""An in-memory index of the tasks that are leased, waiting for a retry or finished.

The SQL views that cover all namespaces find their rows in this index. The SQL process updates the index
whenever it applies a change. Tasks that were already in the store are loaded once, in chunks, normally while
no query is running.

Tasks that are waiting for their first attempt are not indexed, because the store already orders them by due
time. Instead, for most namespaces, the index records one time range in which no such task is due. A search
can skip that time range.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing
from heapq import heapify, heappush, heappushpop
from itertools import chain, islice
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from raftcore import Item, Store
from z4sql.sql.catalog.views import View
from z4sql.sql.scan.columns.record_columns import decode_timestamps
from z4sql.tasks.formats.clock_steps import ClockSteps, read_clock
from z4sql.tasks.formats.keys import BUCKET_BYTES, SUFFIX_BYTES, TASK, decode_suffix, get_buckets
from z4sql.tasks.formats.record import FLAG_BY_CLOCK, HEADER_BYTES, NONE, STATE_AT, Header, State, read_header

NEVER: Final = np.iinfo(np.int64).max
"""The value used as a task's distance from the current time if the task does not belong to the view."""
_HEADER: Final = np.dtype(Header)
_END: Final = bytes([TASK[0] + 1])
_READ_CHUNK_ROWS: Final = 4_096
"""The number of tasks to load per chunk. No log entries are applied while a chunk is loaded."""
_SEEK_ROWS: Final = 16
"""The cost of opening an iterator over a key range, as the number of tasks that load in the same time."""
_MAX_DONE_TASKS: Final = 16_384
"""The maximum number of completed tasks in the index, which retains the most recent ones.

Most tasks eventually complete, so indexing all completed tasks would use too much memory.
"""
_MAX_HEADERS: Final = 200_000
"""The maximum number of indexed tasks in states other than done.

If the limit is exceeded, about half of these tasks are evicted, oldest first. Leased tasks are never evicted.
"""
_TASK_BYTES: Final = 200
"""The approximate memory that one indexed task takes."""
_DONE: Final = int(State.DONE)


class Gap(NamedTuple):
    """A `deliver_at` range in which no task is waiting for its first attempt, so that a search can skip it.

    Both bounds are exclusive and in microseconds.
    """

    from_us: int
    to_us: int

    def reach_us(self, time_us: int) -> int:
        """Return the distance from `time_us` to the nearer bound, which is negative outside the range."""
        return min(time_us - self.from_us, self.to_us - time_us)


class StateIndex:
    """An in-memory index that finds tasks by state.

    No log entry may be applied concurrently, so call its methods only inside `SegmentCache.reading` or
    `SegmentCache.changing`. Tasks are identified by their key without its first byte.
    """

    def __init__(self) -> None:
        self._headers: dict[bytes, bytes] = {}
        """The fixed-size record header of each indexed task that is not done."""
        self._done: deque[bytes] = deque(maxlen=_MAX_DONE_TASKS)
        """The tasks that were completed since the index was created, in order of completion."""
        self._done_before: list[tuple[int, bytes]] = []
        """A heap of (finish time, task) for the completed tasks that were loaded from the store."""
        self._unread = deque([(TASK, _END)])
        """The disjoint ranges ``[lo, hi)`` of store keys that have not been loaded yet."""
        self.gaps: dict[bytes, Gap] = {}
        """For each key-encoded namespace, a `deliver_at` range in which no task awaits its first attempt."""
        self.due_within_us = NEVER
        """How far before and after now the next search for waiting tasks starts looking, in microseconds.

        The previous query estimates this value from its own result.
        """
        self._reach_us = 0
        """How far clock adjustments can move a task's first attempt from `deliver_at`, in microseconds."""
        self.is_truncated = False
        """Whether the index is incomplete because older tasks were evicted to limit its size."""

    @property
    def size_bytes(self) -> int:
        """The approximate memory usage. This property may be read without holding the cache's lock."""
        return _TASK_BYTES * (len(self._headers) + len(self._done) + len(self._done_before))

    @property
    def is_complete(self) -> bool:
        """Whether the index has every task that is neither done nor waiting for its first attempt."""
        return not self._unread and not self.is_truncated

    def changing(self, task_keys: Collection[bytes]) -> None:
        """Discard the cached information that a write to the tasks in `task_keys` may make incorrect.

        To speed up scans, this index remembers the `deliver_at` ranges in which no task is waiting for its
        first attempt (see `Gap`). A write may add such a task to one of these ranges.

        Args:
            task_keys: The store keys of the tasks about to be created or modified, without the one-byte
                prefix that all task keys share.
        """
        gaps = self.gaps
        if not gaps:
            return
        for key in task_keys:
            gap = gaps.get(key[:-SUFFIX_BYTES])
            if gap is not None and gap.from_us < decode_suffix(key[-SUFFIX_BYTES:])[0] < gap.to_us:
                del gaps[key[:-SUFFIX_BYTES]]

    def changed(self, records: Mapping[bytes, bytes | None]) -> None:
        """Update the index with newly written task records.

        Args:
            records: The new records by task key without its first byte. None marks a deleted task.
        """
        headers, done = self._headers, self._done
        for key, record in records.items():
            if record is None:
                headers.pop(key, None)
            elif record[STATE_AT] == _DONE:
                headers.pop(key, None)
                done.append(key)
            elif record[STATE_AT] or not self._is_due_at_key_time(key, record):
                headers[key] = record[:HEADER_BYTES]
            else:
                headers.pop(key, None)
        if len(headers) > _MAX_HEADERS:
            self._evict_older_half()

    def read(self, store: Store) -> bool:
        """Load the next chunk of existing tasks from `store`. Return False if all were already loaded."""
        if not self._unread:
            return False
        self._reach_us = read_clock(store).reach_us
        max_rows = _READ_CHUNK_ROWS
        while self._unread and max_rows > 0:
            lo, hi = self._unread[0]
            with closing(store.scan(lo, hi)) as scan:
                items = list(islice(scan, max_rows))
            if items:
                self._add(items)
            if len(items) == max_rows:
                self._unread[0] = items[-1][0] + b"\0", hi
            else:
                self._unread.popleft()
            max_rows -= len(items) + _SEEK_ROWS
        return True

    def reload(self, changed: Collection[bytes]) -> None:
        """Remove outdated tasks from the index, and schedule their key ranges to be loaded again by `read`.

        Args:
            changed: The key prefixes under which tasks were written while the index was not being updated.
        """
        # `_done` has no finish times by which to merge it with later completions, so it is loaded again too.
        buckets, end = get_buckets(self._done).union(changed), BUCKET_BYTES - SUFFIX_BYTES
        self._headers = {key: header for key, header in self._headers.items() if key[:end] not in buckets}
        self._done_before = [entry for entry in self._done_before if entry[1][:end] not in buckets]
        heapify(self._done_before)
        self._done.clear()
        self.gaps.clear()
        ranges = [(TASK + bucket, TASK + bucket + b"\xff" * SUFFIX_BYTES) for bucket in buckets]
        merged: deque[tuple[bytes, bytes]] = deque()
        for lo, hi in sorted((*self._unread, *ranges)):
            if merged and lo <= merged[-1][1]:
                merged[-1] = merged[-1][0], max(merged[-1][1], hi)
            else:
                merged.append((lo, hi))
        self._unread = merged

    def nearest(
        self, view: View, now_us: int, clock: ClockSteps, spaces: Collection[bytes]
    ) -> tuple[Iterator[bytes], Iterator[bytes]]:
        """Return the keys, without their first byte, of the indexed tasks that belong to `view`.

        Args:
            spaces: The key-encoded namespaces to include.

        Returns:
            An iterator over the tasks that are not done, closest to now first, and an iterator
            over completed tasks, most recent first. The iterator is empty unless the view includes done
            tasks. The caller must recheck its tasks, as they may have changed or been deleted.
        """
        task_keys, headers = list(self._headers), decode_headers(self._headers.values())
        distances = compute_distances(view, headers, now_us, clock)
        wanted = np.flatnonzero(distances < NEVER)
        order = wanted[np.argsort(distances[wanted], kind="stable")]
        ordered = (task_keys[row] for row in order.tolist())
        found = (entry for entry in ordered if entry[:-SUFFIX_BYTES] in spaces)
        if State.DONE not in view.states:
            return found, iter(())
        before = (key for _, key in sorted(self._done_before, reverse=True))
        done = dict.fromkeys(chain(reversed(self._done), before))
        return found, (entry for entry in done if entry[:-SUFFIX_BYTES] in spaces)

    def _add(self, items: Sequence[Item]) -> None:
        headers = decode_headers([record[:HEADER_BYTES] for _, record in items])
        deliver_at = decode_timestamps(b"".join([key[-SUFFIX_BYTES:] for key, _ in items]))
        is_done = headers["state"] == _DONE
        is_first = (headers["state"] == State.SCHEDULED) & (headers["attempts"] == 0)
        is_first &= np.abs(headers["next_attempt_at_us"] - deliver_at) <= self._reach_us
        for row in np.flatnonzero(~is_done & ~is_first).tolist():
            key, record = items[row]
            self._headers[key[1:]] = record[:HEADER_BYTES]
        before = self._done_before
        earliest_us = before[0][0] if len(before) == _MAX_DONE_TASKS else NONE
        times = headers["finished_at_us"]
        for row in np.flatnonzero(is_done & (times > earliest_us)).tolist():
            entry = (int(times[row]), items[row][0][1:])
            if len(before) < _MAX_DONE_TASKS:
                heappush(before, entry)
            else:
                heappushpop(before, entry)
        if len(self._headers) > _MAX_HEADERS:
            self._evict_older_half()

    def _is_due_at_key_time(self, key: bytes, record: bytes) -> bool:
        """Return True if a scheduled task awaits its first attempt and is due at about its `deliver_at`.

        Such a task can be found by its position in the store and does not need to be indexed.
        """
        header = read_header(record)
        offset_us = header.next_attempt_at_us - decode_suffix(key[-SUFFIX_BYTES:])[0]
        return not header.attempts and abs(offset_us) <= self._reach_us

    def _evict_older_half(self) -> None:
        """Evict about the older half of the indexed tasks, but none that are leased."""
        headers = decode_headers(self._headers.values())
        times = np.maximum(headers["last_attempt_at_us"], headers["finished_at_us"])
        times[headers["state"] == State.LEASED] = NEVER
        keep_mask = times >= np.median(times)
        self._headers = {
            key: header
            for (key, header), is_retained in zip(self._headers.items(), keep_mask.tolist(), strict=True)
            if is_retained
        }
        self.is_truncated = True


def decode_headers(records: Collection[bytes]) -> NDArray[np.void]:
    """Decode a collection of fixed-size record headers into a structured NumPy array."""
    return np.frombuffer(b"".join(records), _HEADER)


def compute_distances(
    view: View, headers: NDArray[np.void], now_us: int, clock: ClockSteps
) -> NDArray[np.int64]:
    """Return each task's distance from now, in microseconds, measured on the view's time column.

    The distance is `NEVER` for tasks that do not belong to the view.
    """
    counts = headers[f"{view.time}_us"]
    times = clock.to_wall_clock_array(counts)
    if view.time == "next_attempt_at":
        times = np.where(headers["flags"] & FLAG_BY_CLOCK, counts, times)
    wanted = np.isin(headers["state"], view.states)
    if view.failed:
        wanted &= headers["attempts"] > 0
    return np.where(wanted, np.where(counts == NONE, NEVER - 1, np.abs(times - now_us)), NEVER)
