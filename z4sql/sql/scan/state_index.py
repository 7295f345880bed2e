"""An index in memory of tasks by their state: those that are leased, wait to be tried again, or are over.

The views over all namespaces find their rows in it. It belongs to the SQL process, and is told of every
change that is applied there; what was in the store before is read once, in parts, while nobody asks. Tasks
that wait for their first attempt are not in it: they lie in the store in the order in which they are due. Of
most namespaces it knows a stretch of time without any, so that these need not be looked at.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from heapq import heappush, heappushpop
from itertools import chain, islice
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from raftcore import Item, Store
from z4sql.sql.catalog.z4_tables import VIEW_ROWS_MAX, View
from z4sql.sql.scan.record_columns import instants
from z4sql.tasks.clock_steps import ClockSteps, read_clock
from z4sql.tasks.keys import SUFFIX_BYTES, TASK, unpack_place
from z4sql.tasks.record import FLAG_BY_CLOCK, HEADER_BYTES, NONE, STATE_AT, Header, State, read_header

NEVER: Final = np.iinfo(np.int64).max
"""How far from now a task is that is not in the view."""
_HEADER: Final = np.dtype(Header)
_END: Final = bytes([TASK[0] + 1])
_READ_AT_ONCE: Final = 4_096
"""Tasks; nothing is applied meanwhile."""
_DONE_MAX: Final = 16_384
"""Most tasks are done in the end: of them the latest are kept."""
_HEADERS_MAX: Final = 200_000
"""Of all other tasks. When there are more, half of those that are not leased go: the earliest."""
_DONE: Final = int(State.DONE)


class Gap(NamedTuple):
    """Both ends are outside. Microseconds."""

    from_us: int
    to_us: int

    def reach_us(self, time_us: int) -> int:
        """How far it goes to both sides of a time; negative when that is outside."""
        return min(time_us - self.from_us, self.to_us - time_us)


class StateIndex:
    """Finds tasks by their state.

    All is called while nothing is applied: inside `SegmentCache.reading` or `SegmentCache.changing`.
    """

    def __init__(self) -> None:
        self._headers: dict[bytes, bytes] = {}
        """By the task's place, the fixed part of its record; but for tasks that are done."""
        self._done: deque[bytes] = deque(maxlen=_DONE_MAX)
        """Places, in the order in which the tasks were done."""
        self._done_before: list[tuple[int, bytes]] = []
        """The same for those that were done before the index was made: a heap, with their times."""
        self._next: bytes | None = TASK
        """The key from which on tasks are still to be read; None when all are known."""
        self.gaps: dict[bytes, Gap] = {}
        """By namespace, between which times of deliver_at no task waits for its first attempt."""
        self.due_within_us = NEVER
        """From the last time on, about how far from now the nearest of all tasks that wait are."""
        self._reach_us = 0
        """How far a task's first attempt may be from its deliver_at because the clock was set."""
        self.is_cut = False
        """The earliest tasks of some states are not in it: there were too many."""

    def changing(self, places: Collection[bytes]) -> None:
        """Tasks are written there, new ones too."""
        gaps = self.gaps
        if not gaps:
            return
        for place in places:
            gap = gaps.get(place[:-SUFFIX_BYTES])
            if gap is not None and gap.from_us < unpack_place(place[-SUFFIX_BYTES:])[0] < gap.to_us:
                del gaps[place[:-SUFFIX_BYTES]]

    def changed(self, records: Mapping[bytes, bytes | None]) -> None:
        """The records of these tasks from now on, by place; None of those that are gone."""
        headers, done = self._headers, self._done
        for place, record in records.items():
            if record is None:
                headers.pop(place, None)
            elif record[STATE_AT] == _DONE:
                headers.pop(place, None)
                done.append(place)
            elif record[STATE_AT] or not self._lies_when_due(place, record):
                headers[place] = record[:HEADER_BYTES]
            else:
                headers.pop(place, None)
        if len(headers) > _HEADERS_MAX:
            self._cut()

    def read(self, store: Store) -> bool:
        """Read some of what was in the store before; whether there was any left."""
        if self._next is None:
            return False
        scan = store.scan(self._next, _END)
        try:
            items = list(islice(scan, _READ_AT_ONCE))
        finally:
            scan.close()
        self._reach_us = read_clock(store).reach_us
        if items:
            self._add(items)
        self._next = items[-1][0] + b"\0" if len(items) == _READ_AT_ONCE else None
        return True

    def nearest(
        self, view: View, now_us: int, clock: ClockSteps, spaces: Collection[bytes]
    ) -> tuple[list[bytes], Iterator[bytes]]:
        """Places of a view's tasks in some namespaces, as they stand in keys: the nearest to now first.

        And, where the view has them, places of tasks that were done, the latest first: not all are any more.
        """
        places, headers = list(self._headers), headers_of(self._headers.values())
        distances = distances_of(view, headers, now_us, clock)
        wanted = np.flatnonzero(distances < NEVER)
        order = wanted[np.argsort(distances[wanted], kind="stable")]
        ordered = (places[row] for row in order.tolist())
        found = list(islice((one for one in ordered if one[:-SUFFIX_BYTES] in spaces), VIEW_ROWS_MAX))
        if State.DONE not in view.states:
            return found, iter(())
        before = (place for _, place in sorted(self._done_before, reverse=True))
        done = dict.fromkeys(chain(reversed(self._done), before))
        return found, (one for one in done if one[:-SUFFIX_BYTES] in spaces)

    def _add(self, items: Sequence[Item]) -> None:
        headers = headers_of([record[:HEADER_BYTES] for _, record in items])
        deliver_at = instants(b"".join([key[-SUFFIX_BYTES:] for key, _ in items]))
        is_done = headers["state"] == _DONE
        is_first = (headers["state"] == State.SCHEDULED) & (headers["attempts"] == 0)
        is_first &= np.abs(headers["next_attempt_at_us"] - deliver_at) <= self._reach_us
        for row in np.flatnonzero(~is_done & ~is_first).tolist():
            key, record = items[row]
            self._headers[key[1:]] = record[:HEADER_BYTES]
        before = self._done_before
        earliest_us = before[0][0] if len(before) == _DONE_MAX else NONE
        times = headers["finished_at_us"]
        for row in np.flatnonzero(is_done & (times > earliest_us)).tolist():
            one = (int(times[row]), items[row][0][1:])
            if len(before) < _DONE_MAX:
                heappush(before, one)
            else:
                heappushpop(before, one)
        if len(self._headers) > _HEADERS_MAX:
            self._cut()

    def _lies_when_due(self, place: bytes, record: bytes) -> bool:
        """Whether a task that is scheduled waits for its first attempt, at the time for which it was made."""
        header = read_header(record)
        away_us = header.next_attempt_at_us - unpack_place(place[-SUFFIX_BYTES:])[0]
        return not header.attempts and abs(away_us) <= self._reach_us

    def _cut(self) -> None:
        """Forget the earlier half of all that are not leased."""
        headers = headers_of(self._headers.values())
        times = np.maximum(headers["last_attempt_at_us"], headers["finished_at_us"])
        times[headers["state"] == State.LEASED] = NEVER
        stay = times >= np.median(times)
        self._headers = {
            place: header
            for (place, header), stays in zip(self._headers.items(), stay.tolist(), strict=True)
            if stays
        }
        self.is_cut = True


def headers_of(records: Collection[bytes]) -> NDArray[np.void]:
    """The fixed parts of records, of which these are the beginnings."""
    return np.frombuffer(b"".join(records), _HEADER)


def distances_of(view: View, headers: NDArray[np.void], now_us: int, clock: ClockSteps) -> NDArray[np.int64]:
    """How far from now tasks are by the time that a view is about, in microseconds; `NEVER`: not in it."""
    counts = headers[f"{view.time}_us"]
    times = clock.all_shown(counts)
    if view.time == "next_attempt_at":
        times = np.where(headers["flags"] & FLAG_BY_CLOCK, counts, times)
    wanted = np.isin(headers["state"], view.states) & (counts != NONE)
    if view.failed:
        wanted &= headers["attempts"] > 0
    return np.where(wanted, np.abs(times - now_us), NEVER)
