"""Selects the next tasks of a namespace in which tasks have priorities, groups or limit keys.

Tasks that may start are stored in levels of the due index (`z4sql.tasks.lanes`). The leader holds one cursor
per level and no state per lane. It reads the tasks after the head of a lane only if consumers have credit for
more tasks than the levels contain.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final
from zlib import crc32

from raftcore import Store
from z4sql.tasks.clock_steps import ClusterMoment
from z4sql.tasks.due import Due, DueReader
from z4sql.tasks.keys import BIAS, LANE, SUFFIX_BYTES, TIME_BYTES, level_part, time_bytes
from z4sql.tasks.lanes import LEVELS, LIMIT_KEY, Lane
from z4sql.tasks.namespaces import NamespaceSettings
from z4sql.tasks.reader import TaskReader
from z4sql.tasks.record import NONE, STATE_AT, State, order_of, waits_for

NEVER_US: Final = (1 << 63) - 2
LOWER_EVERY: Final = 10
"""One in this many starts goes to a lower priority, which prevents starvation."""
_READ_AT_ONCE: Final = 64
_SCHEDULED: Final = int(State.SCHEDULED)
_Candidate = tuple[int, Due]
"""A task that may start, and its priority."""


class Level:
    """A buffered reader for one level of the due index.

    The cursor advances as entries are read, and moves back when an entry is inserted before it.
    """

    def __init__(self, due: DueReader, part: bytes) -> None:
        self._due = due
        self._part = part
        self._cursor: bytes | None = None
        self._ahead: deque[bytes] = deque()
        self._wake_us = 0
        """The time before which no unread entry is due."""

    def first(self, now_us: int) -> bytes | None:
        """Return the cursor of the next due entry without consuming it, or None if none is due.

        The entry may have been deleted since it was read.
        """
        if not self._ahead and self._wake_us <= now_us:
            found = self._due.standing(self._part, after=self._cursor, until_us=now_us, limit=_READ_AT_ONCE)
            self._ahead.extend(found)
            if len(found) == _READ_AT_ONCE:
                self._cursor = found[-1]
            else:
                self._cursor = self._part + time_bytes(now_us + 1)
                next_us = self._due.next_standing_us(self._part, self._cursor)
                self._wake_us = NEVER_US if next_us is None else next_us
        return self._ahead[0] if self._ahead else None

    def take(self) -> bytes:
        """Consume and return the cursor that `first` returned."""
        return self._ahead.popleft()

    def arrived(self, cursor: bytes) -> None:
        """Handle new entries in this level after ``cursor``."""
        if self._cursor is not None and cursor < self._cursor:
            # Dropping the last byte gives a cursor that sorts just before the key, so a scan includes the
            # key.
            self._cursor = min([cursor, *(first[:-1] for first in list(self._ahead)[:1])])
            self._ahead.clear()
        at = len(self._part)
        self._wake_us = min(self._wake_us, int.from_bytes(cursor[at : at + TIME_BYTES], "big") - BIAS)

    @property
    def wake_us(self) -> int:
        """The time before which no entry is due. It is in the past if one may be due now."""
        return 0 if self._ahead else self._wake_us


class Levels:
    """Selects due tasks from all priority levels of the length-prefixed namespace ``part``."""

    def __init__(self, store: Store, due: DueReader, part: bytes) -> None:
        self._store = store
        self._due = due
        self._part = part
        self._reader = TaskReader(store)
        used = range(1, LEVELS) if due.has_levels(part, LEVELS) else ()
        self._levels = {number: Level(due, level_part(part, number)) for number in used}
        self.wake_us = 0 if used else NEVER_US
        """The time before which no entry is due in any level."""
        self._turn = 0
        self._former: dict[int, int] = {}
        """For each priority, the level that was served last: tasks without a lane, or heads of lanes."""

    def arrived(self, cursor: bytes) -> None:
        """Handle new entries after ``cursor``, in the level that the cursor belongs to."""
        number = cursor[1 + len(self._part)]
        if number not in self._levels:
            self._levels[number] = Level(self._due, level_part(self._part, number))
        self._levels[number].arrived(cursor)
        self.wake_us = min(self.wake_us, self._levels[number].wake_us)

    def choose(
        self,
        plain: Sequence[Due],
        limit: int,
        now: ClusterMoment,
        settings: NamespaceSettings,
        leasing: Container[bytes],
    ) -> tuple[list[Due], int]:
        """Select up to ``limit`` due tasks in priority order.

        Args:
            plain: The first due tasks that have neither a priority nor a lane.
            limit: The maximum number of tasks to select.
            now: The current time.
            settings: The settings of the namespace.
            leasing: The keys of tasks whose leases are in flight. They are skipped.

        Returns:
            The selected tasks, and the number of tasks from ``plain`` that are among them.
        """
        order: list[Due | bytes] = []
        used = 0
        waiting = {number for number, level in self._levels.items() if level.first(now.count_us) is not None}
        if plain:
            waiting.add(0)
        while waiting and len(order) < limit:
            number = self._next(waiting)
            if number:
                level = self._levels[number]
                order.append(level.take())
                ended = level.first(now.count_us) is None
            else:
                order.append(plain[used])
                used += 1
                ended = used == len(plain)
            if ended:
                waiting.remove(number)
        self.wake_us = min((level.wake_us for level in self._levels.values()), default=NEVER_US)
        standing = [one for one in order if isinstance(one, bytes)]
        found = self._read(standing, now, leasing)
        chosen = (
            one if isinstance(one, Due) else found[one][0]
            for one in order
            if isinstance(one, Due) or one in found
        )
        # A task that recently moved within the index may have been found twice.
        takes = [*{due.place: due for due in chosen}.values()]
        if len(self._levels) > 1 or len(takes) < limit:
            positions = {due.place: position for position, due in enumerate(takes)}
            count = 0 if waiting else limit - len(takes)
            for dues in self._under_keys(found.values(), count, now, settings):
                places = sorted(positions[due.place] for due in dues if due.place in positions)
                for position, due in zip(places, dues, strict=False):
                    takes[position] = due
                takes += dues[len(places) :]
        return takes, used

    def _next(self, waiting: set[int]) -> int:
        """Return the level to serve next: that of the highest priority, or occasionally a lower one.

        Within one priority, tasks without a lane alternate with heads of lanes.
        """
        self._turn += 1
        if len(waiting) == 1:
            (number,) = waiting
            self._former[number // 2] = number
            return number
        priorities = sorted({number // 2 for number in waiting}, reverse=True)
        priority = priorities[0]
        if self._turn % LOWER_EVERY == 0 and len(priorities) > 1:
            priority = priorities[1 + self._turn // LOWER_EVERY % (len(priorities) - 1)]
        both = [number for number in (2 * priority, 2 * priority + 1) if number in waiting]
        number = both[0] if both[0] != self._former.get(priority) else both[-1]
        self._former[priority] = number
        return number

    def _read(
        self, cursors: Sequence[bytes], now: ClusterMoment, leasing: Container[bytes]
    ) -> dict[bytes, tuple[Due, bytes]]:
        """Return the due entry and the current record for each cursor.

        Tasks that are no longer scheduled or whose leases are in flight are omitted.
        """
        places = [self._part + cursor[-SUFFIX_BYTES:] for cursor in cursors]
        records = zip(cursors, places, self._reader.records_at(places), strict=True)
        return {
            cursor: (_due(place, data, cursor, now), data)
            for cursor, place, data in records
            if data is not None and data[STATE_AT] == _SCHEDULED and place not in leasing
        }

    def _under_keys(
        self, heads: Iterable[tuple[Due, bytes]], count: int, now: ClusterMoment, settings: NamespaceSettings
    ) -> Iterator[list[Due]]:
        """Yield, for the limit key of each head, further tasks that may start, up to ``count`` in total.

        The keys receive equal shares as far as their limits allow. If a key has several heads, they are
        included in its list. The list is in the desired start order, because the state machine may admit only
        its first tasks.
        """
        lanes: defaultdict[bytes, dict[bytes, _Candidate]] = defaultdict(dict)
        for due, record in heads:
            if (order := order_of(record))[1:].startswith(LIMIT_KEY):
                lanes[order[1:]][due.place] = (order[0], due)
        for left, (name, standing) in zip(range(len(lanes), 0, -1), lanes.items(), strict=True):
            known = [*standing.values()]
            highest = max(priority for priority, _ in known)
            fresh: list[_Candidate] = []
            if count > 0:
                lane = Lane(self._part, name, self._store.get(LANE + self._part + name))
                room = lane.limits(settings).room(lane.running, lane.next_start_us, now.count_us)
                # Heads of lower priorities yield their capacity, so they are not subtracted.
                room -= sum(priority == highest for priority, _ in known)
                places = [
                    self._part + suffix
                    for suffix in self._waiting(lane, now, standing, min(-(-count // left), room))
                ]
                for place, data in zip(places, self._reader.records_at(places), strict=True):
                    if data is not None:
                        fresh.append((order_of(data)[0], _due(place, data, known[0][1].stands, now)))
                count -= len(fresh)
            yield [due for _, due in (_in_turn(known + fresh) if len(known) > 1 else fresh)]

    def _waiting(self, lane: Lane, now: ClusterMoment, known: Container[bytes], count: int) -> list[bytes]:
        """Return the 16-byte key suffixes of a lane's first ``count`` due tasks that are not in ``known``."""
        found: list[bytes] = []
        for queue, head in sorted(lane.heads.items()):
            if len(found) >= count:
                break
            until_us = now.clock_us if head.by_clock else now.count_us
            lo = lane.waiting_key(queue, head.at_us, head.suffix)
            keys = self._store.keys(lo, lane.queue_key(queue) + time_bytes(until_us + 1))
            try:
                fresh = (key[-SUFFIX_BYTES:] for key in keys if self._part + key[-SUFFIX_BYTES:] not in known)
                found += islice(fresh, count - len(found))
            finally:
                keys.close()
        return found


def _in_turn(candidates: list[_Candidate]) -> list[_Candidate]:
    """Sort the tasks of a limit key by priority, but give one start in ten to a lower priority.

    The position is pseudorandom, because a counter would synchronize with the rotation among keys. It is
    derived from the last task's cursor, which differs each time the key regains capacity.
    """
    ordered = sorted(candidates, key=lambda candidate: candidate[0], reverse=True)
    lower = [candidate for candidate in ordered if candidate[0] < ordered[0][0]]
    if lower:
        chance, turn = divmod(crc32(ordered[-1][1].cursor), LOWER_EVERY)
        one = lower[chance % len(lower)]
        ordered.insert(min(turn, ordered.index(one)), ordered.pop(ordered.index(one)))
    return ordered


def _due(place: bytes, record: bytes, stands: bytes, now: ClusterMoment) -> Due:
    """Return the due entry of a task with a priority or a lane, which was found through cursor ``stands``."""
    at_us, by_clock, expire_at_us = waits_for(record)
    ahead_us = now.clock_us - now.count_us if by_clock else None
    return Due(place, at_us, 0, None if expire_at_us == NONE else expire_at_us, ahead_us, stands)
