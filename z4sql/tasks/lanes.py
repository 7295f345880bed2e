"""Enforces the order of groups, the limits of limit keys and namespaces, and the wait for batches.

A *lane* consists of the waiting and running tasks of one group or one limit key. Its tasks wait in separate
queues. Only the *head* of each queue is in the due index, and only while the lane may start a task. The
dispatcher therefore never scans blocked tasks, regardless of their number and age.

A group has one queue, ordered by deliver_at, and runs one task at a time. A limit key has two queues per
priority, ordered by next attempt. One is for monotonic times and one for wall-clock times, which shift when
the clock is changed. A new head is indexed after all entries that are already due, so lanes are served
round-robin.

The lane of a batch counts the members (`BatchProgress`), which wait in their own lanes if they have any. Its
queues hold the callbacks, and it has no capacity while a member is unfinished. A lease command *releases* a
callback from this lane, after which the callback is an ordinary task.

The due index is divided into levels (`z4sql.tasks.keys.level_prefix`). Heads are at level ``2 * priority +
1``, and tasks that have a priority but no lane are at level ``2 * priority``. All leased tasks are at level
0. A waiting task with an expire_at is also indexed at level `EXPIRING`, so that it expires even if it is
blocked.

Lanes are updated in the same batch as their tasks. The state machine rejects a lease if the lane has no
capacity, so limits and order hold even if the leader's view was stale.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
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
    level_prefix,
    time_bytes,
)
from z4sql.tasks.model import MAX_PRIORITY, BatchResult
from z4sql.tasks.namespaces import NamespaceSettings
from z4sql.tasks.record import (
    EXPIRES_AT,
    EXTRA,
    FINISHED,
    FLAG_BY_CLOCK,
    NEVER,
    NONE,
    Extra,
    Order,
    Record,
    State,
    encode_extra,
    read_wait_times,
)

LEVELS: Final = 2 * MAX_PRIORITY + 2
EXPIRING: Final = 255
SLACK_US: Final = 20_000
"""How early a task may start under a high rate limit, in microseconds.

It applies if the interval between starts is shorter than this, to allow for the latency of a log commit.
"""
LATE_US: Final = 50_000
UNLIMITED: Final = 1 << 31
_SECOND_US: Final = 1_000_000
_GROUP: Final = bytes((Extra.GROUP,))
LIMIT_KEY: Final = bytes((Extra.LIMIT_KEY,))
"""The byte that starts the encoded name of a limit key's lane."""
_BATCH: Final = bytes((Extra.AFTER_BATCH,))
_NOT_INDEXED: Final = b"\0"
_LANE: Final = struct.Struct("<IIQqid")
_BURST: Final = struct.Struct("<I")
"""Follows `_LANE` if a limit key has its own burst size. It is shorter than `_HEAD`, so the length shows."""
_PROGRESS: Final = struct.Struct("<QQqq?4Q")
"""Follows `_LANE` in the lane of a batch."""
UNREPORTED_BATCH_US: Final = 86_400_000_000
"""How long the counts of a batch without stored tasks are retained for a callback that may yet be created."""
_WAITING_VALUE: Final = struct.Struct("<BBqQ")
"""The value of a waiting task's key.

It holds the index level, a wall-clock flag, the time of the next attempt, and the lane's arrival count when
the task was added. See `Lane.read_latest`.
"""
_SORT_KEY_BYTES: Final = TIME_BYTES + SUFFIX_BYTES
_HEAD: Final = struct.Struct(f"B{len(_NOT_INDEXED)}s{TIME_BYTES}s{_SORT_KEY_BYTES}s{_WAITING_VALUE.size}s")
"""A queue head as stored after `_LANE`: queue number, index kind, index time, sort key and value."""
_READ_AHEAD: Final = 32
_MAX_CACHED_LANES: Final = 16_384
"""The number of decoded lanes that are cached between batches."""


class Limits(NamedTuple):
    """The concurrency and rate limits of a lane or of a whole namespace.

    Attributes:
        max_concurrency: The maximum number of concurrently running tasks.
        interval_us: The time between two starts, or 0 if there is no rate limit.
        burst: The number of tasks that may start together. The rate limit is a token bucket of this size,
            implemented as the generic cell rate algorithm, which stores only the time of the next start.
    """

    max_concurrency: int = UNLIMITED
    interval_us: int = 0
    burst: int = 1

    @classmethod
    @lru_cache(maxsize=1_024)
    def of(cls, max_concurrency: int | None, rate_limit: float | None, burst: int | None = None) -> Limits:
        """Create limits from a concurrency limit, a rate and a burst size. None means that one is not set."""
        interval_us = round(_SECOND_US / rate_limit) if rate_limit else 0
        return cls(UNLIMITED if max_concurrency is None else max_concurrency, interval_us, burst or 1)

    @classmethod
    def of_namespace(cls, settings: NamespaceSettings) -> Limits:
        """Return the limits that apply to all tasks of a namespace together."""
        return cls.of(settings.max_concurrency, settings.rate_limit, settings.burst)

    @property
    def rate_limit(self) -> float:
        return _SECOND_US / self.interval_us if self.interval_us else 0.0

    @property
    def slack_us(self) -> int:
        """How early a task may start because of the burst size or `SLACK_US`, in microseconds."""
        burst_us = (self.burst - 1) * self.interval_us
        return SLACK_US if self.interval_us < SLACK_US and burst_us < SLACK_US else burst_us

    @property
    def late_us(self) -> int:
        """How late a start may be without delaying the following start, in microseconds."""
        return 0 if self.slack_us else min(self.interval_us, LATE_US)

    def next_start_us(self, stored_us: int, stamp_us: int) -> int:
        """Return the earliest time at which the rate limit allows a start, or 0 if it has no effect.

        ``stored_us`` is the stored next start time. It is ignored if it has passed by more than `late_us`. It
        is also ignored if it is further ahead than one start can cause, because it then stems from an
        earlier, lower rate.
        """
        is_relevant = -self.late_us <= stored_us - stamp_us <= self.interval_us + self.slack_us
        return stored_us if is_relevant and self.interval_us else 0

    def capacity(self, running: int, next_start_us: int, stamp_us: int) -> int:
        """Return the number of tasks that may start at ``stamp_us``. Zero or less means that none may."""
        free = self.max_concurrency - running
        if not self.interval_us:
            return free
        ahead_us = max(self.next_start_us(next_start_us, stamp_us) - stamp_us, 0)
        in_time = (self.slack_us - ahead_us) // self.interval_us + 1
        return min(free, in_time)

    def after_start_us(self, next_start_us: int, stamp_us: int) -> int:
        """Return the next start time to store after a task starts, or 0 if there is no rate limit."""
        start_us = self.next_start_us(next_start_us, stamp_us) or stamp_us
        return start_us + self.interval_us if self.interval_us else 0


_NO_LIMITS: Final = Limits()
_SERIAL_LIMITS: Final = Limits(max_concurrency=1)
_BLOCKED_LIMITS: Final = Limits(max_concurrency=0)


@dataclass(slots=True)
class BatchProgress:
    """The counters of a batch.

    Attributes:
        unfinished: The number of members that are scheduled or leased.
        stored: The number of members that are not deleted, including those of earlier uses of the name.
        started_at_us: The monotonic time since which ``finished`` has been counting.
        changed_at_us: The monotonic time of the last change to the counts, or 0 if there was none.
        is_reported: True if all callbacks were released and no member was added since. The next new member
            then starts a new batch under the same name.
        finished: The number of members by final state. Deleting a finished member does not change it.
    """

    unfinished: int = 0
    stored: int = 0
    started_at_us: int = 0
    changed_at_us: int = 0
    is_reported: bool = False
    finished: dict[int, int] = field(default_factory=lambda: dict.fromkeys(sorted(FINISHED), 0))

    @classmethod
    def decode(cls, value: bytes) -> BatchProgress:
        unfinished, stored, started_at_us, changed_at_us, is_reported, *counts = _PROGRESS.unpack(value)
        finished: dict[int, int] = dict(zip(sorted(FINISHED), counts, strict=True))
        return cls(unfinished, stored, started_at_us, changed_at_us, is_reported, finished)

    def encode(self) -> bytes:
        times = (self.started_at_us, self.changed_at_us)
        return _PROGRESS.pack(self.unfinished, self.stored, *times, self.is_reported, *self.result)

    @property
    def result(self) -> BatchResult:
        return BatchResult(*self.finished.values())

    def add_member(self, now_us: int) -> None:
        """Count a new member."""
        if not self.changed_at_us or (self.is_reported and not self.unfinished):
            self.finished, self.started_at_us = dict.fromkeys(self.finished, 0), now_us
        self.unfinished += 1
        self.stored += 1
        self.changed_at_us, self.is_reported = now_us, False

    def update_member(self, record: Record, now_us: int) -> None:
        """Count a member that has finished or was redriven."""
        if record.state in FINISHED:
            self.unfinished -= 1
            self.finished[record.state] += 1
        else:
            self.unfinished += 1
            # A member that finished during an earlier use of the name is not in the counts.
            if record.was_at_us >= self.started_at_us and self.finished[record.was_state]:
                self.finished[record.was_state] -= 1
        self.changed_at_us = now_us

    def remove_member(self, record: Record, now_us: int, *, is_replaced: bool) -> None:
        """Count a deleted member. An unfinished one counts as canceled, unless another task replaces it."""
        self.stored -= 1
        if record.was_state not in FINISHED:
            self.unfinished -= 1
            self.finished[State.CANCELED] += not is_replaced
            self.changed_at_us = now_us


_Item = tuple[bytes, bytes]
"""The key and the value of a task in a lane's queue."""


class Head(NamedTuple):
    """The first task of a lane's queue, and its entry in the due index."""

    suffix: bytes
    level: int
    by_clock: bool
    at_us: int
    """The time of the task's next attempt."""
    index_kind: bytes
    """The kind byte of the index that contains the task, or empty if it is not indexed."""
    index_time_us: int


class _Queue:
    """One queue of a lane: a cache of its first tasks, and unwritten changes to the rest.

    Attributes:
        head: The first task at the end of the last command.
        index_entry: The head's key in the due index, or empty if it is not indexed.
        ahead: All tasks before the key ``_end``, in order. This is a short prefix of a long queue, or all of
            a short one.
    """

    __slots__ = (
        "_end",
        "_upper_bound",
        "ahead",
        "encoded",
        "head",
        "index_entry",
        "last",
        "prefix",
        "unwritten",
    )

    def __init__(self, lane: bytes, number: int) -> None:
        """Create an empty queue. ``lane`` is the key prefix of all waiting tasks of the lane."""
        self.prefix, self._upper_bound = lane + bytes((number,)), lane + bytes((number + 1,))
        self.head: _Item | None = None
        self.index_entry = b""
        self.encoded: bytes | None = None
        """The cached encoding of the head for the lane's value, or None if it has changed."""
        self.ahead: list[_Item] = []
        self._end = self._upper_bound
        self.last: bytes | None = b""
        """The last key in the queue. It is empty if the queue is empty, and None if it must be looked up."""
        self.unwritten: dict[bytes, bytes | None] = {}
        """Unwritten changes to keys from ``_end`` on. None marks a deletion."""

    def begin(self, head: _Item, index_entry: bytes) -> None:
        """Initialize the queue from the lane's stored value, which contains only the head."""
        self.head, self.index_entry = head, index_entry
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
            (key, task_key), index_entry = self.head, self.index_entry
            number, sort_key = self.prefix[-1], key[-_SORT_KEY_BYTES:]
            self.encoded = _HEAD.pack(number, index_entry[:1], index_entry[_INDEX_TIME], sort_key, task_key)
        return self.encoded

    def written(self) -> None:
        """Discard unwritten changes and trim the cache, because the store now has all of the queue."""
        self.unwritten.clear()
        if len(self.ahead) > 2 * _READ_AHEAD:
            del self.ahead[_READ_AHEAD:]
            self._end = self.ahead[-1][0] + b"\0"

    def read_last(self, store: Store) -> int:
        """Read the last key from the store, and return its arrival count, or 0 if the queue is empty.

        The queue must have no unwritten changes.
        """
        scan = store.scan(self.prefix, self._upper_bound, backwards=True)
        try:
            self.last, value = next(scan, (b"", b""))
        finally:
            scan.close()
        return _WAITING_VALUE.unpack(value)[3] if value else 0

    def find_last(self, store: Store) -> bytes:
        """Find, cache and return the last key of the queue, including unwritten changes."""
        known = [self.ahead[-1][0]] if self.ahead else [b""]
        if self._end < self._upper_bound:
            unwritten = self.unwritten
            known += [key for key, value in unwritten.items() if value is not None and key >= self._end]
            keys = store.keys(self._end, self._upper_bound, backwards=True)
            try:
                known += islice((key for key in keys if key not in unwritten), 1)
            finally:
                keys.close()
        self.last = max(known)
        return self.last

    def first(self, store: Store) -> _Item | None:
        """Return the first task of the queue, or None. Refill the cache from ``store`` if it is empty."""
        if not self.ahead and self._end < self._upper_bound:
            self._read(store)
        return self.ahead[0] if self.ahead else None

    def _read(self, store: Store) -> None:
        unwritten, begin = self.unwritten, self._end
        scan = store.scan(begin, self._upper_bound)
        try:
            stored = list(islice((item for item in scan if item[0] not in unwritten), _READ_AHEAD))
        finally:
            scan.close()
        self._end = self._upper_bound if len(stored) < _READ_AHEAD else stored[-1][0] + b"\0"
        fresh = ((key, value) for key, value in unwritten.items() if value is not None)
        self.ahead = sorted([*stored, *(item for item in fresh if begin <= item[0] < self._end)])


class Lane:
    """The stored state of one group, limit key or batch.

    The lane with an empty name represents the whole namespace.

    Attributes:
        arrival_count: The number of tasks added since the lane last had none waiting.
        latest: The number of arrivals not yet included in ``arrival_count`` and ``waiting``. See
            `read_latest`.
        max_concurrency: The lane's own concurrency limit, or None to use the namespace's default.
        rate_limit: The lane's own rate limit, or None to use the namespace's default.
        burst: The lane's own burst size, or None to use the namespace's default.
        progress: The counters of a batch, or None for other lanes.
    """

    __slots__ = (
        "_prefix",
        "arrival_count",
        "burst",
        "is_group",
        "key",
        "latest",
        "max_concurrency",
        "name",
        "next_start_us",
        "ns_prefix",
        "progress",
        "queues",
        "rate_limit",
        "running",
        "waiting",
    )

    def __init__(self, ns_prefix: bytes, name: bytes, value: bytes | None) -> None:
        self.ns_prefix, self.name, self.key = ns_prefix, name, LANE + ns_prefix + name
        self._prefix = WAITING + ns_prefix + name
        self.is_group = name.startswith(_GROUP)
        self.running = self.waiting = self.arrival_count = self.latest = self.next_start_us = 0
        self.max_concurrency: int | None = None
        self.rate_limit: float | None = None
        self.burst: int | None = None
        self.progress = BatchProgress() if name.startswith(_BATCH) else None
        self.queues: dict[int, _Queue] = {}
        """The queues by number, in ascending order."""
        if value is not None:
            self.running, self.waiting, self.arrival_count, *limits = _LANE.unpack_from(value)
            self.next_start_us, max_concurrency, per_second = limits
            self.max_concurrency = None if max_concurrency < 0 else max_concurrency
            self.rate_limit = per_second or None
            heads = value[_LANE.size :]
            if self.progress is not None:
                self.progress, heads = BatchProgress.decode(heads[: _PROGRESS.size]), heads[_PROGRESS.size :]
            elif len(heads) % _HEAD.size:
                (self.burst,), heads = _BURST.unpack_from(heads), heads[_BURST.size :]
            for number, index, time, sort_key, waits in _HEAD.iter_unpack(heads):
                queue = self.queues[number] = _Queue(self._prefix, number)
                index_entry = index + level_prefix(ns_prefix, waits[0]) + time + sort_key[-SUFFIX_BYTES:]
                queue.begin((queue.prefix + sort_key, waits), b"" if index == _NOT_INDEXED else index_entry)

    def read_latest(self, store: Store) -> None:
        """Update the counters with the tasks that were added after the lane was last written.

        Most tasks are appended to the end of a queue, which does not rewrite the lane. Instead, each task
        stores the arrival count, so the last task has the current value.
        """
        arrival_count = max((queue.read_last(store) for queue in self.queues.values()), default=0)
        self.latest = max(0, arrival_count - self.arrival_count)
        self.count_latest()

    def count_latest(self) -> None:
        """Add the uncounted arrivals in ``latest`` to ``waiting`` and ``arrival_count``."""
        self.waiting += self.latest
        self.arrival_count += self.latest
        self.latest = 0

    def decrement_waiting(self) -> None:
        """Decrement the number of waiting tasks."""
        if self.waiting <= 0:
            require(False, "a lane's waiting count must not become negative")
        self.waiting -= 1
        if not self.waiting:
            # No waiting task stores an arrival count, so it is safe to reset.
            self.arrival_count = 0

    @property
    def is_limit_key(self) -> bool:
        return self.name.startswith(LIMIT_KEY)

    @property
    def has_own_limits(self) -> bool:
        return self.max_concurrency is not None or self.rate_limit is not None or self.burst is not None

    @property
    def text(self) -> str:
        """The name of the group, limit key or batch, as the client specified it."""
        return self.name[EXTRA.size :].decode()

    @property
    def heads(self) -> Mapping[int, Head]:
        """The first task of each nonempty queue, by queue number."""
        found = {}
        for number, queue in self.queues.items():
            if queue.head is not None:
                level, by_clock, at_us, _ = _WAITING_VALUE.unpack(queue.head[1])
                suffix = queue.head[0][-SUFFIX_BYTES:]
                found[number] = Head(
                    suffix, level, by_clock != 0, at_us, *_split_index_entry(queue.index_entry)
                )
        return found

    def limits(self, settings: NamespaceSettings | None) -> Limits:
        """Return the lane's effective limits, using the namespace's ``settings`` as defaults."""
        if self.is_group:
            return _SERIAL_LIMITS
        if self.progress is not None:
            return _BLOCKED_LIMITS if self.progress.unfinished else _NO_LIMITS
        if settings is None:
            return Limits.of(self.max_concurrency, self.rate_limit, self.burst)
        if not self.name:
            return Limits.of_namespace(settings)
        return Limits.of(
            settings.max_concurrency_per_key if self.max_concurrency is None else self.max_concurrency,
            self.rate_limit or settings.rate_limit_per_key,
            self.burst or settings.burst_per_key,
        )

    def is_obsolete_batch(self, now_us: int) -> bool:
        """Return True if this is a batch that has no stored tasks, and no callback needs its counts."""
        progress = self.progress
        if progress is None or progress.stored or self.waiting:
            return False
        return progress.is_reported or now_us - progress.changed_at_us >= UNREPORTED_BATCH_US

    def is_head(self, task_key: bytes) -> bool:
        """Return True if the task with the key ``task_key`` is the first waiting task of this group."""
        queue = self.queues.get(0)
        return (
            queue is not None and queue.head is not None and queue.head[0].endswith(task_key[-SUFFIX_BYTES:])
        )

    def starts_from_us(self, due_us: int, limits: Limits, now_us: int) -> int:
        """Return the earliest monotonic time at which the rate limit lets a task due at ``due_us`` start."""
        if not limits.interval_us:
            return due_us
        return max(due_us, limits.next_start_us(self.next_start_us, now_us) - limits.slack_us)

    def is_correctly_indexed(self, queue: _Queue, limits: Limits, now: ClusterMoment) -> bool:
        """Return True if a queue's head is correctly indexed.

        The head must be in the due index exactly if the lane has capacity, at a time that is neither too
        early nor too late.
        """
        is_full = self.running >= limits.max_concurrency
        if queue.head is None or is_full or not queue.index_entry:
            return (queue.head is None or is_full) and not queue.index_entry
        ahead_us = now.clock_us - now.monotonic_us
        _, by_clock, at_us, _ = _WAITING_VALUE.unpack(queue.head[1])
        from_us = self.starts_from_us(at_us - by_clock * ahead_us, limits, now.monotonic_us)
        index, index_time_us = _split_index_entry(queue.index_entry)
        return from_us <= index_time_us - (index == AT_TIME) * ahead_us <= max(from_us, now.monotonic_us)

    def is_up_to_date(self, settings: NamespaceSettings | None, now: ClusterMoment) -> bool:
        """Return True if the lane is up to date, so that `LaneTable.refresh` would change nothing."""
        if self.is_obsolete_batch(now.monotonic_us):
            return False
        limits = self.limits(settings)
        if not self.waiting and not self.running and self.next_start_us:
            return limits.next_start_us(self.next_start_us, now.monotonic_us) > 0
        return all(self.is_correctly_indexed(queue, limits, now) for queue in self.queues.values())

    def queue(self, priority: int, by_clock: bool) -> _Queue:
        """Return the queue for tasks with this priority and kind of time, creating it if necessary."""
        number = 0 if self.is_group else 2 * (MAX_PRIORITY - priority) + by_clock
        queue = self.queues.get(number)
        if queue is None:
            queue = _Queue(self._prefix, number)
            self.queues = dict(sorted([*self.queues.items(), (number, queue)]))
        return queue

    def waiting_key(self, queue: int, at_us: int, suffix: bytes) -> bytes:
        return self.queue_key(queue) + self.sort_key(at_us, suffix) + suffix

    def sort_key(self, at_us: int, suffix: bytes) -> bytes:
        """Return the encoded time by which a task is ordered in its queue.

        A group uses deliver_at, so a task retains its position while it waits for a retry. A limit key uses
        the next attempt ``at_us``, so other tasks can overtake it.
        """
        return suffix[:TIME_BYTES] if self.is_group else time_bytes(at_us)

    def queue_key(self, queue: int) -> bytes:
        return self._prefix + bytes((queue,))

    def encode(self) -> bytes:
        """Return the lane's stored value, or empty bytes if it has no state to store."""
        own_concurrency, per_second = self.max_concurrency, self.rate_limit or 0.0
        progress = self.progress
        if own_concurrency is None:
            is_used = self.running or self.waiting or self.next_start_us or per_second or self.burst
            if not (is_used or (progress and progress.changed_at_us)):
                return b""
            own_concurrency = -1
        value = _LANE.pack(
            self.running, self.waiting, self.arrival_count, self.next_start_us, own_concurrency, per_second
        )
        if progress is not None:
            value += progress.encode()
        elif self.burst:
            value += _BURST.pack(self.burst)
        for queue in self.queues.values():
            value += queue.encode() if queue.encoded is None else queue.encoded
        return value


_INDEX_TIME: Final = slice(-SUFFIX_BYTES - TIME_BYTES, -SUFFIX_BYTES)


def _split_index_entry(key: bytes) -> tuple[bytes, int]:
    """Return the kind byte and the time of a due index key."""
    return key[:1], int.from_bytes(key[_INDEX_TIME], "big") - BIAS


def limit_key_lane(limit_key: str) -> bytes:
    """Return the encoded lane name of a limit key."""
    return encode_extra(Extra.LIMIT_KEY, limit_key.encode())


def group_lane(group: str) -> bytes:
    """Return the encoded lane name of a group."""
    return encode_extra(Extra.GROUP, group.encode())


def batch_lane(batch: bytes) -> bytes:
    """Return the encoded lane name of a batch."""
    return encode_extra(Extra.AFTER_BATCH, batch)


def uses_wall_clock(key: bytes, ns_prefix: bytes) -> bool:
    """Return True if a lane queue key holds a wall-clock time. ``ns_prefix`` is its encoded namespace."""
    return key[1 + len(ns_prefix) :].startswith(_GROUP) or bool(key[-SUFFIX_BYTES - TIME_BYTES - 1] % 2)


def is_waiting_task_due(value: bytes, now: ClusterMoment) -> bool:
    """Return True if the next attempt of a task is due, given the value of its lane queue key."""
    _, by_clock, at_us, _ = _WAITING_VALUE.unpack(value)
    return bool(at_us <= (now.clock_us if by_clock else now.monotonic_us))


def lanes_in(store: Store, ns_prefix: bytes, after: bytes = b"") -> Iterator[Lane]:
    """Yield the lanes of a length-prefixed namespace whose encoded names sort after ``after``."""
    lo, hi = LANE + ns_prefix + after, LANE + ns_prefix + b"\xff"
    for key, value in store.scan(lo + b"\0" if after else lo, hi):
        yield Lane(ns_prefix, key[1 + len(ns_prefix) :], value)


def all_lanes(store: Store) -> Iterator[Lane]:
    """Yield the lanes of all namespaces in key order."""
    for key, value in store.scan(LANE, bytes([LANE[0] + 1])):
        end = 2 + key[1]
        yield Lane(key[1:end], key[end:], value)


class LaneTable:
    """The lanes of a task state machine, including changes that are not written yet.

    Attributes:
        now: The time of the command that is being applied.
        insertions: For each index level (`level_prefix`), a cursor before all entries that were inserted
            since the last call to `take_insertions`.
    """

    def __init__(self) -> None:
        self.now = ClusterMoment(0, 0)
        self.insertions: dict[bytes, bytes] = {}
        self._store: Store
        self._batch: Batch
        self.limited: Mapping[bytes, NamespaceSettings]
        """The settings of the namespaces that have concurrency or rate limits."""
        self._leased: Callable[[bytes], int]
        self._indexed = True
        self._cache: dict[bytes, Lane] = {}
        """A cache of decoded lanes, including their unwritten changes."""
        self._changed: dict[Lane, None] = {}
        self._grown: dict[_Queue, None] = {}
        """Queues that had tasks appended without a rewrite of their lane."""
        self._touched: dict[Lane, None] = {}
        """Lanes that `reindex` must reindex at the end of the command."""

    def open(
        self,
        store: Store,
        limited: Mapping[bytes, NamespaceSettings],
        leased: Callable[[bytes], int],
        *,
        indexed: bool,
    ) -> None:
        """Reset the table to the state in ``store``.

        Args:
            store: The task store.
            limited: The settings of the namespaces that have limits.
            leased: Returns the number of a namespace's leases, including revoked ones.
            indexed: False for a copy of the state that has no due index.
        """
        self._store, self.limited, self._leased, self._indexed = store, limited, leased, indexed
        self._cache.clear()
        self._changed.clear()
        self._grown.clear()
        self._touched.clear()

    def begin(self, batch: Batch) -> None:
        """Direct further changes to ``batch``. The previous batch must already be written."""
        self._batch = batch
        self._changed.clear()
        self._grown.clear()
        if len(self._cache) > _MAX_CACHED_LANES:
            self._cache.clear()

    def changed(self, task_key: bytes, record: Record, data: bytes, previous: bytes, order: Order) -> None:
        """Update the queues and counters after a task's state, due time or key has changed.

        Args:
            task_key: The task's current key.
            record: The changed record.
            data: The encoded form of ``record``.
            previous: The task's previous key.
            order: The task's priority and lane.
        """
        was, state = record.was_state, record.state
        if was == state == State.SCHEDULED and task_key == previous:
            same_clock = not (record.flags ^ record.was_flags) & FLAG_BY_CLOCK
            if record.was_at_us == record.next_attempt_at_us and same_clock:
                return
        if was == State.SCHEDULED:
            self._dequeue_previous(previous, record, order)
        elif was == State.LEASED and state != State.LEASED:
            self.ended(task_key, order)
        if state == State.SCHEDULED:
            self.wait([task_key], [data], [order])

    def wait(self, task_keys: Iterable[bytes], records: Iterable[bytes], orders: Iterable[Order]) -> None:
        """Add scheduled tasks to their lane queues or priority levels, and index their expiry times.

        Tasks that have neither a priority nor a lane are skipped.
        """
        cache, grown, put = self._cache, self._grown, self._batch.put
        for task_key, record, order in zip(task_keys, records, orders, strict=True):
            if not order:
                continue
            ns_prefix, suffix, name = task_key[:-SUFFIX_BYTES], task_key[-SUFFIX_BYTES:], order[1:]
            at_us, by_clock, expire_at_us = read_wait_times(record)
            if expire_at_us != NONE:
                self._insert_index_entry(
                    AT_TIME, level_prefix(ns_prefix, EXPIRING), time_bytes(expire_at_us), suffix
                )
            if not name:
                index = AT_TIME if by_clock else DUE
                self._insert_index_entry(
                    index, level_prefix(ns_prefix, 2 * order[0]), time_bytes(at_us), suffix
                )
                continue
            lane = cache.get(ns_prefix + name) or self._load(ns_prefix, name)
            queue = lane.queue(order[0], by_clock)
            key = queue.prefix + lane.sort_key(at_us, suffix) + suffix
            lane.latest += 1
            value = _WAITING_VALUE.pack(2 * order[0] + 1, by_clock, at_us, lane.arrival_count + lane.latest)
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

    def _dequeue(self, task_key: bytes, order: Order, at_us: int, by_clock: bool, expire_at_us: int) -> None:
        """Remove the entries that `wait` added for a task."""
        ns_prefix, suffix, priority, name = (
            task_key[:-SUFFIX_BYTES],
            task_key[-SUFFIX_BYTES:],
            order[0],
            order[1:],
        )
        if expire_at_us != NONE:
            self._remove_expiry(ns_prefix, suffix, expire_at_us)
        if name:
            lane = self._touch(ns_prefix, name)
            queue = lane.queue(priority, by_clock)
            key = queue.prefix + lane.sort_key(at_us, suffix) + suffix
            self._batch.delete(key)
            queue.remove(key)
            lane.decrement_waiting()
        elif self._indexed:
            level = level_prefix(ns_prefix, 2 * priority)
            self._batch.delete((AT_TIME if by_clock else DUE) + level + time_bytes(at_us) + suffix)

    def _remove_expiry(self, ns_prefix: bytes, suffix: bytes, expire_at_us: int) -> None:
        if self._indexed:
            self._batch.delete(
                AT_TIME + level_prefix(ns_prefix, EXPIRING) + time_bytes(expire_at_us) + suffix
            )

    def _dequeue_previous(self, task_key: bytes, record: Record, order: Order) -> None:
        """Remove the entries that `wait` added for a task, using the record's values before the change."""
        self._dequeue(
            task_key, order, record.was_at_us, record.was_flags & FLAG_BY_CLOCK != 0, record.expire_at_us
        )

    def occupy(self, task_key: bytes, order: Order) -> None:
        """Take one more slot in a running task's lane, regardless of its limit. `ended` releases it."""
        if name := order[1:]:
            self._mark_changed(task_key[:-SUFFIX_BYTES], name).running += 1

    def ended(self, task_key: bytes, order: Order) -> None:
        """Release a task's concurrency slot in its lane because its lease has ended."""
        if name := order[1:]:
            ns_prefix = task_key[:-SUFFIX_BYTES]
            lane = self._mark_changed(ns_prefix, name)
            if lane.running <= 0:
                require(False, "a lane's running count must not become negative")
            lane.running -= 1
            if not lane.is_group:
                if ns_prefix in self.limited or lane.has_own_limits or lane.next_start_us:
                    self._touched[lane] = None
            elif not lane.running and (queue := lane.queues.get(0)) is not None and queue.head is not None:
                # Index the next task. `reindex` corrects this if the command inserts an earlier one.
                self._index_head(lane, queue, queue.head, _SERIAL_LIMITS)

    def removed(self, task_key: bytes, record: Record, order: Order) -> None:
        """Update the queues and counters for a task that is being deleted."""
        if record.was_state == State.SCHEDULED:
            self._dequeue_previous(task_key, record, order)
        elif record.was_state == State.LEASED:
            self.ended(task_key, order)

    def start(self, task_key: bytes, record: bytes, order: Order) -> bool:
        """Start a due task if its group order and all limits allow it, and return True if they do.

        When leasing several tasks, the caller must update the namespace's leased count after each one.
        """
        ns_prefix, name, stamp_us = task_key[:-SUFFIX_BYTES], order[1:], self.now.monotonic_us
        settings = self.limited.get(ns_prefix)
        namespace_lane: Lane | None = None
        limits = _NO_LIMITS
        if settings is not None:
            limits = Limits.of_namespace(settings)
            if limits.interval_us:
                namespace_lane = self._touch(ns_prefix, b"")
            next_start_us = namespace_lane.next_start_us if namespace_lane is not None else 0
            if limits.capacity(self._leased(ns_prefix), next_start_us, stamp_us) <= 0:
                return False
        if name.startswith(_GROUP):
            if not self._start_group(ns_prefix, task_key[-SUFFIX_BYTES:], name):
                return False
            if record[EXPIRES_AT] != NEVER:
                self._remove_expiry(ns_prefix, task_key[-SUFFIX_BYTES:], read_wait_times(record)[2])
        elif name and not self._start_with_limit_key(ns_prefix, name, settings):
            return False
        elif order:
            self._dequeue(task_key, order, *read_wait_times(record))
        if namespace_lane is not None:
            namespace_lane.next_start_us = limits.after_start_us(namespace_lane.next_start_us, stamp_us)
        return True

    def _start_group(self, ns_prefix: bytes, suffix: bytes, name: bytes) -> bool:
        """Start a task if it is the head of an idle group, and return True if it was started.

        This also does the work of `reindex`, which is simple because one running task fills a group.
        """
        lane = self._mark_changed(ns_prefix, name)
        queue = lane.queue(0, by_clock=False)
        if lane.running or queue.head is None or not queue.head[0].endswith(suffix):
            self._touched[lane] = None
            return False
        key = queue.head[0]
        if queue.index_entry:
            self._unindex_head(queue)
        self._batch.delete(key)
        queue.remove(key)
        queue.head, queue.encoded = queue.ahead[0] if queue.ahead else queue.first(self._store), None
        lane.running = 1
        lane.decrement_waiting()
        return True

    def _start_with_limit_key(
        self, ns_prefix: bytes, name: bytes, settings: NamespaceSettings | None
    ) -> bool:
        """Count one more running task under a limit key and return True, or return False at its limit."""
        lane, stamp_us = self._touch(ns_prefix, name), self.now.monotonic_us
        limits = lane.limits(settings)
        if limits.capacity(lane.running, lane.next_start_us, stamp_us) <= 0:
            return False
        lane.running += 1
        if limits.interval_us:
            lane.next_start_us = limits.after_start_us(lane.next_start_us, stamp_us)
        return True

    def batch_of(self, task_key: bytes, member: Record) -> BatchProgress:
        """Return the counters of a member's batch, for the caller to change."""
        progress = self._touch(task_key[:-SUFFIX_BYTES], batch_lane(member.extras[Extra.BATCH])).progress
        assert progress is not None
        return progress

    def release(self, task_key: bytes, callback: Record) -> BatchResult | None:
        """Remove a callback from the lane of its batch and return the counts, or None if it must wait.

        It also waits while the namespace has no capacity, so a callback without another lane starts in the
        same command. The dispatcher would not notice it if it were left in the due index.
        """
        ns_prefix = task_key[:-SUFFIX_BYTES]
        lane, namespace_lane = self._touch(ns_prefix, callback.lane), self._touch(ns_prefix, b"")
        limits = namespace_lane.limits(self.limited.get(ns_prefix))
        capacity = limits.capacity(
            self._leased(ns_prefix), namespace_lane.next_start_us, self.now.monotonic_us
        )
        assert lane.progress is not None
        if lane.progress.unfinished or capacity <= 0:
            return None
        self._dequeue_previous(task_key, callback, callback.order)
        lane.progress.is_reported |= not lane.waiting
        return lane.progress.result

    def mark_for_reindex(self, task_key: bytes, order: Order) -> None:
        """Mark a task's lane for reindexing because the task was indexed as due but could not be leased."""
        if name := order[1:]:
            self._touch(task_key[:-SUFFIX_BYTES], name)

    def set_limits(
        self,
        ns_prefix: bytes,
        name: bytes,
        max_concurrency: int | None,
        rate_limit: float | None,
        burst: int | None,
    ) -> None:
        """Set a lane's own limits.

        None leaves a limit unchanged. A ``max_concurrency`` of -1, or a ``rate_limit`` or ``burst`` of 0,
        restores the namespace's default.
        """
        lane = self._touch(ns_prefix, name)
        if max_concurrency is not None:
            lane.max_concurrency = None if max_concurrency < 0 else max_concurrency
        if rate_limit is not None:
            lane.rate_limit = rate_limit or None
        if burst is not None:
            lane.burst = burst or None

    def forget(self, ns_prefix: bytes, max_count: int | None) -> bool:
        """Delete up to ``max_count`` stored limit keys and batches of an empty namespace, or of all if None.

        Returns:
            True if no keys remain.
        """
        names = {lane.name for lane in islice(lanes_in(self._store, ns_prefix), max_count)}
        is_complete = max_count is None or len(names) < max_count
        names |= {lane.name for lane in self._changed if lane.ns_prefix == ns_prefix}
        for name in sorted(names):
            lane = self._touch(ns_prefix, name)
            lane.max_concurrency = lane.rate_limit = lane.burst = None
            lane.progress = lane.progress and BatchProgress()
            lane.next_start_us = 0
        return is_complete

    def refresh(self, key: bytes) -> None:
        """Mark a lane for reindexing because its limits may have changed or its state may be obsolete.

        ``key`` is the length-prefixed namespace followed by the encoded lane name.
        """
        at = 1 + key[0]
        self._touch(key[:at], key[at:])

    def reindex(self) -> None:
        """Update the queue heads and due index entries of all marked lanes. Call this after each command."""
        wanted: list[tuple[Lane, _Queue, _Item, Limits]] = []
        for lane in self._touched:
            if lane.progress is not None and lane.is_obsolete_batch(self.now.monotonic_us):
                lane.progress = BatchProgress()
            limits = lane.limits(self.limited.get(lane.ns_prefix))
            if lane.next_start_us:
                lane.next_start_us = limits.next_start_us(lane.next_start_us, self.now.monotonic_us)
            is_full = lane.running >= limits.max_concurrency
            for queue in lane.queues.values():
                first = queue.ahead[0] if queue.ahead else queue.first(self._store)
                if queue.index_entry and (
                    is_full or first != queue.head or not lane.is_correctly_indexed(queue, limits, self.now)
                ):
                    # The index entry is obsolete: the lane is full, or the head or its time has changed.
                    self._unindex_head(queue)
                queue.head = first
                queue.encoded = None
                if first is not None and not is_full and not queue.index_entry:
                    wanted.append((lane, queue, first, limits))
        self._touched.clear()
        # Insert after all deletions, because a task that moved to another queue may reuse its index key.
        for arguments in wanted:
            self._index_head(*arguments)

    def take_insertions(self) -> dict[bytes, bytes]:
        """Return and reset `insertions`, the cursors before newly inserted index entries."""
        insertions, self.insertions = self.insertions, {}
        return insertions

    @property
    def needs_reindex(self) -> bool:
        """True if any lane is marked for reindexing by `reindex`."""
        return bool(self._touched)

    def write(self, batch: Batch) -> None:
        """Put all changed lanes into ``batch``, which must be the last batch before the next `begin`."""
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

    def _load(self, ns_prefix: bytes, name: bytes) -> Lane:
        """Load a lane from the store into the cache, and return it."""
        lane = self._cache[ns_prefix + name] = Lane(ns_prefix, name, self._store.get(LANE + ns_prefix + name))
        lane.read_latest(self._store)
        return lane

    def _mark_changed(self, ns_prefix: bytes, name: bytes) -> Lane:
        """Return a lane and mark it to be written."""
        lane = self._cache.get(ns_prefix + name) or self._load(ns_prefix, name)
        self._changed[lane] = None
        if lane.latest:
            lane.count_latest()
        return lane

    def _touch(self, ns_prefix: bytes, name: bytes) -> Lane:
        """Return a lane, and mark it to be written and to be reindexed at the end of the command."""
        lane = self._mark_changed(ns_prefix, name)
        self._touched[lane] = None
        return lane

    def _index_head(self, lane: Lane, queue: _Queue, head: _Item, limits: Limits) -> None:
        """Insert a queue's head into the due index at its earliest start, after all entries already due."""
        stamp_us, clock_us = self.now
        level, by_clock, at_us, _ = _WAITING_VALUE.unpack(head[1])
        due_us = at_us - clock_us + stamp_us if by_clock else at_us
        from_us = lane.starts_from_us(due_us, limits, stamp_us) if limits.interval_us else due_us
        if by_clock and stamp_us < from_us == due_us:
            index, time = AT_TIME, time_bytes(at_us)
        else:
            index, time = DUE, time_bytes(from_us if from_us > stamp_us else stamp_us)
        queue.encoded = None
        queue.index_entry = self._insert_index_entry(
            index, level_prefix(lane.ns_prefix, level), time, head[0][-SUFFIX_BYTES:]
        )

    def _unindex_head(self, queue: _Queue) -> None:
        if self._indexed:
            self._batch.delete(queue.index_entry)
        queue.index_entry, queue.encoded = b"", None

    def _insert_index_entry(self, index: bytes, level: bytes, time: bytes, suffix: bytes) -> bytes:
        """Insert an entry into the monotonic or wall-clock due index, and return its key."""
        key = index + level + time + suffix
        if not self._indexed:
            return key
        self._batch.put(key, b"")
        # Dropping the last byte gives a cursor that sorts just before the key, so a scan includes the key.
        cursor = key[1:-1]
        if index == AT_TIME and (ahead_us := self.now.clock_us - self.now.monotonic_us):
            at_us = int.from_bytes(time, "big") - BIAS - ahead_us
            cursor = level + time_bytes(at_us) + suffix[:-1]
        known = self.insertions.get(level)
        if known is None or cursor < known:
            self.insertions[level] = cursor
        return key
