"""Lanes: tasks that run one after another, or so many at once, or start so many a second.

A *lane* is what waits and runs of one group, or under one limit key. Its tasks wait in queues of their own.
Only the *head* of each queue stands in the due index, and only while the lane may start one. So nobody has to
look at the others, however many they are and however long they are due.

A group has one queue, in the order of deliver_at, and runs one task at a time. A limit key has two for each
priority, by the next attempt: one for counts and one for times of the clock, which moves against the count
when it is set. A new head stands behind all that is due already, so that lanes take turns.

In the due index heads stand under a level (`z4sql.tasks.keys.level_part`): twice the priority, and one more.
Tasks with a priority and no lane stand under twice their priority; and all tasks, while they are leased,
under none. What waits with an expire_at stands under `EXPIRING` besides, and so expires wherever it waits.

All of it changes in the batch that changes the tasks. A lease is refused here when its lane has no room, so
limits and order hold whatever a leader believed.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from itertools import islice
from typing import Final, NamedTuple

from raftcore import Batch, Store, require
from z4sql.tasks.clock_steps import ClusterMoment
from z4sql.tasks.keys import (
    AT_TIME,
    BIAS,
    DUE,
    LANE,
    SUFFIX_BYTES,
    TIME_BYTES,
    WAITING,
    level_part,
    time_bytes,
)
from z4sql.tasks.model import PRIORITY_MAX
from z4sql.tasks.namespaces import NamespaceSettings
from z4sql.tasks.record import (
    EXPIRES_AT,
    EXTRA,
    FLAG_BY_CLOCK,
    NEVER,
    NONE,
    Extra,
    Order,
    Record,
    State,
    encode_extra,
    waits_for,
)

LEVELS: Final = 2 * PRIORITY_MAX + 2
EXPIRING: Final = 255
SLACK_US: Final = 20_000
"""So much too early a start may come where they follow each other faster: a round of the log takes long."""
LATE_US: Final = 50_000
UNLIMITED: Final = 1 << 31
_SECOND_US: Final = 1_000_000
_GROUP: Final = bytes((Extra.GROUP,))
LIMIT_KEY: Final = bytes((Extra.LIMIT_KEY,))
"""What the names of lanes begin with in keys."""
_NOWHERE: Final = b"\0"
_LANE: Final = struct.Struct("<IIQqid")
_PLACE: Final = struct.Struct("<BBqQ")
"""Value of the key that a task waits under: its level, whether it waits for the clock, its next attempt, and
how many had come to wait in its lane by then. See `Lane.read_latest`."""
_TURN_BYTES: Final = TIME_BYTES + SUFFIX_BYTES
_HEAD: Final = struct.Struct(f"B{len(_NOWHERE)}s{TIME_BYTES}s{_TURN_BYTES}s{_PLACE.size}s")
"""Of each queue, behind `_LANE`: its number, in which index its head stands and when, its turn and place."""
_READ_AHEAD: Final = 32
_KEPT_MAX: Final = 16_384
"""Lanes that stay decoded from batch to batch."""


class Limits(NamedTuple):
    """Of a lane, or of all tasks of a namespace: how many run at once, and the time from start to start.

    ``interval_us`` 0: any number may start.
    """

    running_max: int = UNLIMITED
    interval_us: int = 0

    @classmethod
    @lru_cache(maxsize=1_024)
    def of(cls, running_max: int | None, starts_per_second: float | None) -> Limits:
        """None: without a limit."""
        interval_us = round(_SECOND_US / starts_per_second) if starts_per_second else 0
        return cls(UNLIMITED if running_max is None else running_max, interval_us)

    @property
    def starts_per_second(self) -> float:
        return _SECOND_US / self.interval_us if self.interval_us else 0.0

    @property
    def slack_us(self) -> int:
        return SLACK_US if self.interval_us < SLACK_US else 0

    @property
    def late_us(self) -> int:
        """A start that is late by no more than this is made up for: the next comes as if it had not been."""
        return 0 if self.slack_us else min(self.interval_us, LATE_US)

    def next_start_us(self, noted_us: int, stamp_us: int) -> int:
        """From when on the rate allows a start, as long as that matters; else 0. ``noted_us``: as stored.

        What lies further ahead than one start can bring about is of a former, lower rate.
        """
        is_noted = -self.late_us <= noted_us - stamp_us <= self.interval_us + self.slack_us
        return noted_us if is_noted and self.interval_us else 0

    def room(self, running: int, next_start_us: int, stamp_us: int) -> int:
        """How many more may start now; 0 or less: none."""
        free = self.running_max - running
        if not self.interval_us:
            return free
        ahead_us = max(self.next_start_us(next_start_us, stamp_us) - stamp_us, 0)
        in_time = (self.slack_us - ahead_us) // self.interval_us + 1
        return min(free, in_time)

    def after_start_us(self, next_start_us: int, stamp_us: int) -> int:
        """What to note when one starts; 0 where any number may."""
        begun_us = self.next_start_us(next_start_us, stamp_us) or stamp_us
        return begun_us + self.interval_us if self.interval_us else 0


_NO_LIMITS: Final = Limits()
_ONE_AFTER_ANOTHER: Final = Limits(running_max=1)


_Item = tuple[bytes, bytes]
"""What a task waits under: a key, and its value."""


class Head(NamedTuple):
    """The first task of a queue. ``stands_in``: in which index, at ``stands_us``."""

    suffix: bytes
    level: int
    by_clock: bool
    at_us: int
    """Its next attempt."""
    stands_in: bytes
    """Empty while it stands in none."""
    stands_us: int


class _Queue:
    """Tasks of a lane that wait: the first ones, and what changed behind them since the last write.

    ``head``: the first one when the last command ended; ``stands``: its key in the due index, empty while it
    has none. ``ahead``: all that stand before ``_end``, in order. Of a long queue that is little, and of one
    that ends before ``_end`` everything.
    """

    __slots__ = ("_beyond", "_end", "ahead", "encoded", "head", "last", "prefix", "stands", "unwritten")

    def __init__(self, lane: bytes, number: int) -> None:
        """``lane``: what all keys of its tasks begin with."""
        self.prefix, self._beyond = lane + bytes((number,)), lane + bytes((number + 1,))
        self.head: _Item | None = None
        self.stands = b""
        self.encoded: bytes | None = None
        """What the lane's value tells of the head, until that changes."""
        self.ahead: list[_Item] = []
        self._end = self._beyond
        self.last: bytes | None = b""
        """The last key, empty without any; None: it is to be looked for."""
        self.unwritten: dict[bytes, bytes | None] = {}
        """By key, from ``_end`` on; None: it went."""

    def begin(self, head: _Item, stands: bytes) -> None:
        """As it is stored: of the tasks that wait, only the first stands with the lane."""
        self.head, self.stands = head, stands
        self.ahead.append(head)
        self._end = head[0] + b"\0"

    def add(self, key: bytes, value: bytes) -> None:
        ahead = self.ahead
        if key >= self._end:
            self.unwritten[key] = value
        elif ahead and key < ahead[-1][0]:
            insort(ahead, (key, value))
        else:
            ahead.append((key, value))

    def remove(self, key: bytes) -> None:
        ahead = self.ahead
        if key == self.last:
            self.last = None
        if ahead and ahead[0][0] == key:
            del ahead[0]
        elif key >= self._end:
            self.unwritten[key] = None
        else:
            at = bisect_left(ahead, (key,))
            if at < len(ahead) and ahead[at][0] == key:
                del ahead[at]

    def encode(self) -> bytes:
        if self.head is None:
            self.encoded = b""
        else:
            (key, place), stands = self.head, self.stands
            number, turn = self.prefix[-1], key[-_TURN_BYTES:]
            self.encoded = _HEAD.pack(number, stands[:1], stands[_STANDS_AT], turn, place)
        return self.encoded

    def written(self) -> None:
        """All of it is in the store, and can be read there again."""
        self.unwritten.clear()
        if len(self.ahead) > 2 * _READ_AHEAD:
            del self.ahead[_READ_AHEAD:]
            self._end = self.ahead[-1][0] + b"\0"

    def read_last(self, store: Store) -> int:
        """How many had come with the last one, where no change is unwritten; 0 when all went meanwhile."""
        scan = store.scan(self.prefix, self._beyond, backwards=True)
        try:
            self.last, value = next(scan, (b"", b""))
        finally:
            scan.close()
        return _PLACE.unpack(value)[3] if value else 0

    def find_last(self, store: Store) -> bytes:
        """Look for ``last``."""
        known = [self.ahead[-1][0]] if self.ahead else [b""]
        if self._end < self._beyond:
            unwritten = self.unwritten
            known += [key for key, value in unwritten.items() if value is not None and key >= self._end]
            keys = store.keys(self._end, self._beyond, backwards=True)
            try:
                known += islice((key for key in keys if key not in unwritten), 1)
            finally:
                keys.close()
        self.last = max(known)
        return self.last

    def first(self, store: Store) -> _Item | None:
        """The first one of ``ahead``, which is read when it is empty."""
        if not self.ahead and self._end < self._beyond:
            self._read(store)
        return self.ahead[0] if self.ahead else None

    def _read(self, store: Store) -> None:
        unwritten, begin = self.unwritten, self._end
        scan = store.scan(begin, self._beyond)
        try:
            stored = list(islice((item for item in scan if item[0] not in unwritten), _READ_AHEAD))
        finally:
            scan.close()
        self._end = self._beyond if len(stored) < _READ_AHEAD else stored[-1][0] + b"\0"
        fresh = ((key, value) for key, value in unwritten.items() if value is not None)
        self.ahead = sorted([*stored, *(item for item in fresh if begin <= item[0] < self._end)])


class Lane:
    """A lane as it is stored. The one without a name is that of all tasks of its namespace.

    ``came``: how many tasks ever began to wait in it; ``latest``: those who came since and are not counted in
    ``came`` and ``waiting`` yet, see `read_latest`. ``running_max`` and ``starts_per_second`` are its own
    limits: None, the namespace's.
    """

    __slots__ = (
        "_prefix",
        "came",
        "is_group",
        "key",
        "latest",
        "name",
        "next_start_us",
        "part",
        "queues",
        "running",
        "running_max",
        "starts_per_second",
        "waiting",
    )

    def __init__(self, part: bytes, name: bytes, value: bytes | None) -> None:
        self.part, self.name, self.key = part, name, LANE + part + name
        self._prefix = WAITING + part + name
        self.is_group = name.startswith(_GROUP)
        self.running = self.waiting = self.came = self.latest = self.next_start_us = 0
        self.running_max: int | None = None
        self.starts_per_second: float | None = None
        self.queues: dict[int, _Queue] = {}
        """In the order of their numbers."""
        if value is not None:
            self.running, self.waiting, self.came, *limits = _LANE.unpack_from(value)
            self.next_start_us, running_max, per_second = limits
            self.running_max = None if running_max < 0 else running_max
            self.starts_per_second = per_second or None
            for number, index, time, turn, waits in _HEAD.iter_unpack(value[_LANE.size :]):
                queue = self.queues[number] = _Queue(self._prefix, number)
                stands = index + level_part(part, waits[0]) + time + turn[-SUFFIX_BYTES:]
                queue.begin((queue.prefix + turn, waits), b"" if index == _NOWHERE else stands)

    def read_latest(self, store: Store) -> None:
        """Count also those who came to wait since the lane was written.

        It is not written for whoever comes to stand behind all others of a queue: most tasks do. The last one
        tells how many had come.
        """
        came = max((queue.read_last(store) for queue in self.queues.values()), default=0)
        self.latest = max(0, came - self.came)
        self.count_latest()

    def count_latest(self) -> None:
        self.waiting += self.latest
        self.came += self.latest
        self.latest = 0

    def count_out(self) -> None:
        """One of those who are counted waits no more."""
        if self.waiting <= 0:
            require(False, "a task that waits in a lane is counted there")
        self.waiting -= 1
        if not self.waiting:
            # Nobody is there to tell another number.
            self.came = 0

    @property
    def is_limit_key(self) -> bool:
        return self.name.startswith(LIMIT_KEY)

    @property
    def has_own_limits(self) -> bool:
        return self.running_max is not None or self.starts_per_second is not None

    @property
    def text(self) -> str:
        """The name that people gave it."""
        return self.name[EXTRA.size :].decode()

    @property
    def heads(self) -> Mapping[int, Head]:
        """The first task of each queue that has some."""
        found = {}
        for number, queue in self.queues.items():
            if queue.head is not None:
                level, by_clock, at_us, _ = _PLACE.unpack(queue.head[1])
                suffix = queue.head[0][-SUFFIX_BYTES:]
                found[number] = Head(suffix, level, by_clock != 0, at_us, *_standing(queue.stands))
        return found

    def limits(self, settings: NamespaceSettings | None) -> Limits:
        if self.is_group:
            return _ONE_AFTER_ANOTHER
        if settings is None:
            return Limits.of(self.running_max, self.starts_per_second)
        if not self.name:
            return Limits.of(settings.running_max, settings.starts_per_second)
        return Limits.of(
            settings.key_running_max if self.running_max is None else self.running_max,
            self.starts_per_second or settings.key_starts_per_second,
        )

    def begins_with(self, place: bytes) -> bool:
        """Whether the task at a place is the first of a group."""
        queue = self.queues.get(0)
        return queue is not None and queue.head is not None and queue.head[0].endswith(place[-SUFFIX_BYTES:])

    def starts_from_us(self, due_us: int, limits: Limits, now_us: int) -> int:
        """The count from which on time and rate allow a task to start."""
        if not limits.interval_us:
            return due_us
        return max(due_us, limits.next_start_us(self.next_start_us, now_us) - limits.slack_us)

    def stands_right(self, queue: _Queue, limits: Limits, now: ClusterMoment) -> bool:
        """Whether a queue's head stands in the index if it should, neither too early nor too late."""
        is_full = self.running >= limits.running_max
        if queue.head is None or is_full or not queue.stands:
            return (queue.head is None or is_full) and not queue.stands
        ahead_us = now.clock_us - now.count_us
        _, by_clock, at_us, _ = _PLACE.unpack(queue.head[1])
        from_us = self.starts_from_us(at_us - by_clock * ahead_us, limits, now.count_us)
        index, stands_us = _standing(queue.stands)
        return from_us <= stands_us - (index == AT_TIME) * ahead_us <= max(from_us, now.count_us)

    def is_right(self, settings: NamespaceSettings | None, now: ClusterMoment) -> bool:
        """Whether `LaneTable.refresh` would change nothing."""
        limits = self.limits(settings)
        if not self.waiting and not self.running and self.next_start_us:
            return limits.next_start_us(self.next_start_us, now.count_us) > 0
        return all(self.stands_right(queue, limits, now) for queue in self.queues.values())

    def queue(self, priority: int, by_clock: bool) -> _Queue:
        """The one in which a task waits."""
        number = 0 if self.is_group else 2 * (PRIORITY_MAX - priority) + by_clock
        queue = self.queues.get(number)
        if queue is None:
            queue = _Queue(self._prefix, number)
            self.queues = dict(sorted([*self.queues.items(), (number, queue)]))
        return queue

    def waiting_key(self, queue: int, at_us: int, suffix: bytes) -> bytes:
        return self.queue_key(queue) + self.turn(at_us, suffix) + suffix

    def turn(self, at_us: int, suffix: bytes) -> bytes:
        """In a group a task keeps its turn while it waits for a retry; under a limit key it steps aside."""
        return suffix[:TIME_BYTES] if self.is_group else time_bytes(at_us)

    def queue_key(self, queue: int) -> bytes:
        return self._prefix + bytes((queue,))

    def encode(self) -> bytes:
        """Nothing when there is nothing to remember."""
        own_max, per_second = self.running_max, self.starts_per_second or 0.0
        if own_max is None:
            if not (self.running or self.waiting or self.next_start_us or per_second):
                return b""
            own_max = -1
        value = _LANE.pack(self.running, self.waiting, self.came, self.next_start_us, own_max, per_second)
        for queue in self.queues.values():
            value += queue.encode() if queue.encoded is None else queue.encoded
        return value


_STANDS_AT: Final = slice(-SUFFIX_BYTES - TIME_BYTES, -SUFFIX_BYTES)


def _standing(key: bytes) -> tuple[bytes, int]:
    """The index and the time of a key in the due index."""
    return key[:1], int.from_bytes(key[_STANDS_AT], "big") - BIAS


def limit_key_lane(limit_key: str) -> bytes:
    """The lane of a limit key, as it stands in keys."""
    return encode_extra(Extra.LIMIT_KEY, limit_key.encode())


def group_lane(group: str) -> bytes:
    """The same of a group."""
    return encode_extra(Extra.GROUP, group.encode())


def waits_for_clock(key: bytes, part: bytes) -> bool:
    """Whether the time in a key of a lane's queue is one of the clock; ``part``: its namespace."""
    return key[1 + len(part) :].startswith(_GROUP) or bool(key[-SUFFIX_BYTES - TIME_BYTES - 1] % 2)


def lanes_in(store: Store, part: bytes, after: bytes = b"") -> Iterator[Lane]:
    """The lanes of a namespace, as it stands in keys, whose names are behind ``after``."""
    lo, hi = LANE + part + after, LANE + part + b"\xff"
    for key, value in store.scan(lo + b"\0" if after else lo, hi):
        yield Lane(part, key[1 + len(part) :], value)


def lanes_of_all(store: Store) -> Iterator[Lane]:
    """Those of every namespace, in the order of keys."""
    for key, value in store.scan(LANE, bytes([LANE[0] + 1])):
        end = 2 + key[1]
        yield Lane(key[1:end], key[end:], value)


class LaneTable:
    """Reads through what was changed but is not yet written.

    ``now`` is the moment of the command that is being applied. ``arrived``: by level (`level_part`), a cursor
    in front of what came to stand there since somebody took it.
    """

    def __init__(self) -> None:
        self.now = ClusterMoment(0, 0)
        self.arrived: dict[bytes, bytes] = {}
        self._store: Store
        self._batch: Batch
        self.limited: Mapping[bytes, NamespaceSettings]
        """The settings of namespaces that limit their tasks."""
        self._leased: Callable[[bytes], int]
        self._indexed = True
        self._kept: dict[bytes, Lane] = {}
        """As they stand in the store, but for those changed since."""
        self._changed: dict[Lane, None] = {}
        self._grown: dict[_Queue, None] = {}
        """Those that tasks were added to, of lanes that are not written for that."""
        self._touched: dict[Lane, None] = {}
        """Those that are to be put right at the end of the command."""

    def open(
        self,
        store: Store,
        limited: Mapping[bytes, NamespaceSettings],
        leased: Callable[[bytes], int],
        *,
        indexed: bool,
    ) -> None:
        """Start from what ``store`` holds.

        ``leased``: how many tasks of a namespace are leased. ``indexed`` is off for a copy that has no due
        index.
        """
        self._store, self.limited, self._leased, self._indexed = store, limited, leased, indexed
        self._kept.clear()
        self._changed.clear()
        self._grown.clear()
        self._touched.clear()

    def begin(self, batch: Batch) -> None:
        """Put changes into ``batch`` from now on; the one before is written."""
        self._batch = batch
        self._changed.clear()
        self._grown.clear()
        if len(self._kept) > _KEPT_MAX:
            self._kept.clear()

    def changed(self, place: bytes, record: Record, data: bytes, former: bytes, order: Order) -> None:
        """A task was changed, or moved from ``former``: it waits elsewhere, runs, or ended.

        ``data``: the record as it is stored now.
        """
        was, state = record.was_state, record.state
        if was == state == State.SCHEDULED and place == former:
            same_clock = not (record.flags ^ record.was_flags) & FLAG_BY_CLOCK
            if record.was_at_us == record.next_attempt_at_us and same_clock:
                return
        if was == State.SCHEDULED:
            self._left(former, record, order)
        elif was == State.LEASED and state != State.LEASED:
            self.ended(place, order)
        if state == State.SCHEDULED:
            self.wait([place], [data], [order])

    def wait(self, places: Iterable[bytes], records: Iterable[bytes], orders: Iterable[Order]) -> None:
        """Scheduled tasks begin to wait for their next attempt, and maybe to expire; not the plain ones."""
        kept, grown, put = self._kept, self._grown, self._batch.put
        for place, record, order in zip(places, records, orders, strict=True):
            if not order:
                continue
            part, suffix, name = place[:-SUFFIX_BYTES], place[-SUFFIX_BYTES:], order[1:]
            at_us, by_clock, expire_at_us = waits_for(record)
            if expire_at_us != NONE:
                self._stand(AT_TIME, level_part(part, EXPIRING), time_bytes(expire_at_us), suffix)
            if not name:
                index = AT_TIME if by_clock else DUE
                self._stand(index, level_part(part, 2 * order[0]), time_bytes(at_us), suffix)
                continue
            lane = kept.get(part + name) or self._stored(part, name)
            queue = lane.queue(order[0], by_clock)
            key = queue.prefix + lane.turn(at_us, suffix) + suffix
            lane.latest += 1
            value = _PLACE.pack(2 * order[0] + 1, by_clock, at_us, lane.came + lane.latest)
            put(key, value)
            last = queue.find_last(self._store) if queue.last is None else queue.last
            queue.add(key, value)
            if key > last:
                queue.last = key
                if last and queue.head is not None:
                    grown[queue] = None
                    continue
            lane.count_latest()
            self._changed[lane] = None
            if queue.head is None or key <= queue.head[0]:
                self._touched[lane] = None

    def _leave(self, place: bytes, order: Order, at_us: int, by_clock: bool, expire_at_us: int) -> None:
        """A task waits no more where `wait` put it."""
        part, suffix, priority, name = place[:-SUFFIX_BYTES], place[-SUFFIX_BYTES:], order[0], order[1:]
        if expire_at_us != NONE:
            self._expires_no_more(part, suffix, expire_at_us)
        if name:
            lane = self._touch(part, name)
            queue = lane.queue(priority, by_clock)
            key = queue.prefix + lane.turn(at_us, suffix) + suffix
            self._batch.delete(key)
            queue.remove(key)
            lane.count_out()
        elif self._indexed:
            level = level_part(part, 2 * priority)
            self._batch.delete((AT_TIME if by_clock else DUE) + level + time_bytes(at_us) + suffix)

    def _expires_no_more(self, part: bytes, suffix: bytes, expire_at_us: int) -> None:
        if self._indexed:
            self._batch.delete(AT_TIME + level_part(part, EXPIRING) + time_bytes(expire_at_us) + suffix)

    def _left(self, place: bytes, record: Record, order: Order) -> None:
        """A task, as it was found, waits no more."""
        self._leave(
            place, order, record.was_at_us, record.was_flags & FLAG_BY_CLOCK != 0, record.expire_at_us
        )

    def ended(self, place: bytes, order: Order) -> None:
        """A task is not leased any more."""
        if name := order[1:]:
            part = place[:-SUFFIX_BYTES]
            lane = self._changing(part, name)
            if lane.running <= 0:
                require(False, "a task that runs in a lane is counted there")
            lane.running -= 1
            if not lane.is_group:
                if part in self.limited or lane.has_own_limits or lane.next_start_us:
                    self._touched[lane] = None
            elif (queue := lane.queues.get(0)) is not None and queue.head is not None:
                # The next one may start, unless another comes before it in this command: see `put_right`.
                self._show(lane, queue, queue.head, _ONE_AFTER_ANOTHER)

    def removed(self, place: bytes, record: Record, order: Order) -> None:
        """A task, as it was found, is forgotten."""
        if record.was_state == State.SCHEDULED:
            self._left(place, record, order)
        elif record.was_state == State.LEASED:
            self.ended(place, order)

    def start(self, place: bytes, record: bytes, order: Order) -> bool:
        """Whether a due task may be leased now, by its order and all limits; then it is taken to be.

        Whoever leases several counts each before the next.
        """
        part, name, stamp_us = place[:-SUFFIX_BYTES], order[1:], self.now.count_us
        settings = self.limited.get(part)
        whole: Lane | None = None
        limits = _NO_LIMITS
        if settings is not None:
            limits = Limits.of(settings.running_max, settings.starts_per_second)
            if limits.interval_us:
                whole = self._touch(part, b"")
            next_start_us = whole.next_start_us if whole is not None else 0
            if limits.room(self._leased(part), next_start_us, stamp_us) <= 0:
                return False
        if name.startswith(_GROUP):
            if not self._start_group(part, place[-SUFFIX_BYTES:], name):
                return False
            if record[EXPIRES_AT] != NEVER:
                self._expires_no_more(part, place[-SUFFIX_BYTES:], waits_for(record)[2])
        elif name and not self._start_under_key(part, name, settings):
            return False
        elif order:
            self._leave(place, order, *waits_for(record))
        if whole is not None:
            whole.next_start_us = limits.after_start_us(whole.next_start_us, stamp_us)
        return True

    def _start_group(self, part: bytes, suffix: bytes, name: bytes) -> bool:
        """Whether this is the first task of a group in which none runs; then it runs, and the next is first.

        All that `put_right` would do is done here at once: a group is full with one.
        """
        lane = self._changing(part, name)
        queue = lane.queue(0, by_clock=False)
        if lane.running or queue.head is None or not queue.head[0].endswith(suffix):
            self._touched[lane] = None
            return False
        key = queue.head[0]
        if queue.stands:
            self._hide(queue)
        self._batch.delete(key)
        queue.remove(key)
        queue.head, queue.encoded = queue.ahead[0] if queue.ahead else queue.first(self._store), None
        lane.running = 1
        lane.count_out()
        return True

    def _start_under_key(self, part: bytes, name: bytes, settings: NamespaceSettings | None) -> bool:
        """Whether a limit key lets one more of its tasks run; then it is counted."""
        lane, stamp_us = self._touch(part, name), self.now.count_us
        limits = lane.limits(settings)
        if limits.room(lane.running, lane.next_start_us, stamp_us) <= 0:
            return False
        lane.running += 1
        if limits.interval_us:
            lane.next_start_us = limits.after_start_us(lane.next_start_us, stamp_us)
        return True

    def look_again(self, place: bytes, order: Order) -> None:
        """A task was not leased that stood there as if it could be: its lane is put right."""
        if name := order[1:]:
            self._touch(place[:-SUFFIX_BYTES], name)

    def set_limits(
        self, part: bytes, name: bytes, running_max: int | None, starts_per_second: float | None
    ) -> None:
        """A lane's own limits; None leaves one as it is, -1 and 0 are the namespace's."""
        lane = self._touch(part, name)
        if running_max is not None:
            lane.running_max = None if running_max < 0 else running_max
        if starts_per_second is not None:
            lane.starts_per_second = starts_per_second or None

    def forget(self, part: bytes, max_count: int | None) -> bool:
        """Delete the limits of up to ``max_count`` stored keys of an empty namespace, or of all if None.

        Returns:
            True if no keys remain.
        """
        names = {lane.name for lane in islice(lanes_in(self._store, part), max_count)}
        is_complete = max_count is None or len(names) < max_count
        names |= {lane.name for lane in self._changed if lane.part == part}
        for name in sorted(names):
            lane = self._touch(part, name)
            lane.running_max = lane.starts_per_second = None
            lane.next_start_us = 0
        return is_complete

    def refresh(self, key: bytes) -> None:
        """Put a lane right: its limits may have changed, or nothing is left of it."""
        at = 1 + key[0]
        self._touch(key[:at], key[at:])

    def put_right(self) -> None:
        """At the end of a command: what it touched has its heads, and they stand where they should."""
        wanted: list[tuple[Lane, _Queue, _Item, Limits]] = []
        for lane in self._touched:
            limits = lane.limits(self.limited.get(lane.part))
            if lane.next_start_us:
                lane.next_start_us = limits.next_start_us(lane.next_start_us, self.now.count_us)
            is_full = lane.running >= limits.running_max
            for queue in lane.queues.values():
                first = queue.ahead[0] if queue.ahead else queue.first(self._store)
                if queue.stands and (
                    is_full or first != queue.head or not lane.stands_right(queue, limits, self.now)
                ):
                    # The first task is another one now, or waits for another time.
                    self._hide(queue)
                queue.head = first
                queue.encoded = None
                if first is not None and not is_full and not queue.stands:
                    wanted.append((lane, queue, first, limits))
        self._touched.clear()
        # Last, for a task that went to another queue may stand under the very key that it had in the former.
        for one in wanted:
            self._show(*one)

    def take_arrived(self) -> dict[bytes, bytes]:
        """What is told by `arrived`, and not again."""
        arrived, self.arrived = self.arrived, {}
        return arrived

    @property
    def is_touched(self) -> bool:
        return bool(self._touched)

    def write(self, batch: Batch) -> None:
        """Put the lanes that were changed, into the last batch before `begin`."""
        for lane in self._changed:
            if value := lane.encode():
                batch.put(lane.key, value)
            else:
                batch.delete(lane.key)
            for queue in lane.queues.values():
                if queue.unwritten or len(queue.ahead) > _READ_AHEAD:
                    queue.written()
        for queue in self._grown:
            if queue.unwritten or len(queue.ahead) > _READ_AHEAD:
                queue.written()

    def _stored(self, part: bytes, name: bytes) -> Lane:
        """A lane that is not kept yet."""
        lane = self._kept[part + name] = Lane(part, name, self._store.get(LANE + part + name))
        lane.read_latest(self._store)
        return lane

    def _changing(self, part: bytes, name: bytes) -> Lane:
        """A lane that changes."""
        lane = self._kept.get(part + name) or self._stored(part, name)
        self._changed[lane] = None
        if lane.latest:
            lane.count_latest()
        return lane

    def _touch(self, part: bytes, name: bytes) -> Lane:
        """A lane that changes, and is put right at the end of the command."""
        lane = self._changing(part, name)
        self._touched[lane] = None
        return lane

    def _show(self, lane: Lane, queue: _Queue, head: _Item, limits: Limits) -> None:
        """A head comes to stand in the index, from when on it may start: behind all that is due."""
        stamp_us, clock_us = self.now
        level, by_clock, at_us, _ = _PLACE.unpack(head[1])
        due_us = at_us - clock_us + stamp_us if by_clock else at_us
        from_us = lane.starts_from_us(due_us, limits, stamp_us) if limits.interval_us else due_us
        if by_clock and stamp_us < from_us == due_us:
            index, time = AT_TIME, time_bytes(at_us)
        else:
            index, time = DUE, time_bytes(from_us if from_us > stamp_us else stamp_us)
        queue.encoded = None
        queue.stands = self._stand(index, level_part(lane.part, level), time, head[0][-SUFFIX_BYTES:])

    def _hide(self, queue: _Queue) -> None:
        if self._indexed:
            self._batch.delete(queue.stands)
        queue.stands, queue.encoded = b"", None

    def _stand(self, index: bytes, level: bytes, time: bytes, suffix: bytes) -> bytes:
        """Something comes to stand in the due index, at a time of the clock or a count; its key there."""
        key = index + level + time + suffix
        if not self._indexed:
            return key
        self._batch.put(key, b"")
        # A key without its last byte sorts before the whole key, so that a scan behind it finds that.
        cursor = key[1:-1]
        if index == AT_TIME and (ahead_us := self.now.clock_us - self.now.count_us):
            at_us = int.from_bytes(time, "big") - BIAS - ahead_us
            cursor = level + time_bytes(at_us) + suffix[:-1]
        known = self.arrived.get(level)
        if known is None or cursor < known:
            self.arrived[level] = cursor
        return key
