"""Holds back tasks that must wait for their group, a concurrency or rate limit, or a batch.

A *lane* consists of the waiting and running tasks of one group or one limit key. The waiting tasks are stored
in the lane's own queues. Only the first task of each queue, its *head*, is in the due-time index, and only
while the lane's limits allow a task to start. The dispatcher therefore never scans blocked tasks, regardless
of their number and age.

A group has one queue, ordered by deliver_at, and runs one task at a time. A limit key has two queues per
priority, ordered by next attempt. One is for monotonic times and one for wall-clock times, which shift when
the clock is changed. A new head is indexed after all entries that are already due, so lanes are served
round-robin.

A batch also has a lane, which counts the batch's tasks (`BatchProgress`) but does not hold them. Its queues
hold the *callbacks*, which are the tasks that wait for the batch to finish. When the batch has no unfinished
tasks, a lease command moves each callback out of this lane, and the callback becomes an ordinary task.

A task with a *scope*, such as ``shop.*``, shares its group and its batches with other namespaces. Such a
group or batch has several lanes of the same name. Its *home* is stored under the scope instead of a
namespace. It holds no tasks, but has the batch's counters and lists the *gates*. A gate is the lane that
holds the tasks of one namespace. After each command, the home opens or closes a bounded number of gates.

A typed task's group has no scope if its caller opts out, lacks access to the scope, or used release 0.3.0.
Such a group in ``shop.charge`` and that namespace's gate of ``shop.*`` with the same name are *twins*: they
run one task at a time between them, in order.

The due-time index is divided into sections called *levels* (`z4sql.tasks.formats.keys.level_prefix`). Heads
are at level ``2 * priority + 1``, and tasks that have a priority but no lane are at level ``2 * priority``.
All leased tasks are at level 0. A waiting task with an expire_at is also indexed at level `EXPIRING`, so that
it expires even if it is blocked.

Lanes are updated in the same atomic write as their tasks. The state machine rejects a lease that would exceed
a lane's limits, so limits and order hold even if the leader's view was stale.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import islice
from typing import Final, NamedTuple

from raftcore import Batch, Store, require
from z4sql.proto.fields import MAX_PRIORITY, Extra
from z4sql.tasks.formats.clock_steps import ClusterMoment
from z4sql.tasks.formats.keys import (
    AT_TIME,
    BIAS,
    DUE,
    GATE,
    LANE,
    SUFFIX_BYTES,
    TIME_BYTES,
    WAITING,
    level_prefix,
    namespace_prefix,
    time_bytes,
)
from z4sql.tasks.formats.model import BatchResult
from z4sql.tasks.formats.record import (
    EXPIRES_AT,
    EXTRA,
    FINISHED,
    FLAG_BY_CLOCK,
    NEVER,
    NONE,
    Order,
    Record,
    State,
    encode_extra,
    encode_lane,
    read_wait_times,
)
from z4sql.tasks.tables.effects import Effects
from z4sql.tasks.tables.namespaces import NamespaceSettings
from z4sql.tasks.tables.quotas import QuotaTable

LEVELS: Final = 2 * MAX_PRIORITY + 2
EXPIRING: Final = 255
SLACK_US: Final = 20_000
"""How early a task may start under a high rate limit, in microseconds.

Each start needs a log commit. Without this tolerance, commit latency would keep a high rate from being
reached.
"""
LATE_US: Final = 50_000
UNLIMITED: Final = 1 << 31
_SECOND_US: Final = 1_000_000
_GROUP: Final = bytes((Extra.GROUP,))
LIMIT_KEY: Final = bytes((Extra.LIMIT_KEY,))
"""The first byte of an encoded limit key name. It distinguishes limit keys from groups and batches."""
_BATCH: Final = bytes((Extra.AFTER_BATCH,))
_NOT_INDEXED: Final = b"\0"
_LANE: Final = struct.Struct("<IIQqid")
_BURST: Final = struct.Struct("<I")
"""The binary layout of a limit key's burst size.

This field is optional, and follows the fixed `_LANE` header. The decoder infers its presence from the total
length of the value.
"""
_PROGRESS: Final = struct.Struct("<QQqq?4Q")
"""The binary layout of a batch's `BatchProgress` counters, which are stored after `_LANE`."""
UNREPORTED_BATCH_US: Final = 86_400_000_000
"""How long to keep a batch's counters after all of its tasks are deleted, in microseconds.

The period starts at the batch's last change. A client may still create a task that waits for the batch, and
that task needs the counters.
"""
_WAITING_VALUE: Final = struct.Struct("<BBqQ")
"""The binary layout of a waiting task's entry in the queue of a group, limit key or batch.

The fields are the task's section of the due-time index, a flag for wall-clock time, the due time, and a
running count of the tasks added to the queues (see `Lane.read_latest`).
"""
_SORT_KEY_BYTES: Final = TIME_BYTES + SUFFIX_BYTES
_HEAD: Final = struct.Struct(f"B{len(_NOT_INDEXED)}s{TIME_BYTES}s{_SORT_KEY_BYTES}s{_WAITING_VALUE.size}s")
"""The binary layout that describes the first waiting task in a queue of a group, limit key or batch.

The fields are the queue number, the type and time of the task's index entry, its sort key and its value.
"""
_READ_AHEAD: Final = 32
MAX_SWITCHED_GATES: Final = 8
"""The maximum number of gates that a batch opens or closes after one command.

Any other gate is switched by a later command that involves the batch, or by the retention sweep. A gate that
is still open cannot start a callback early, because `LaneTable.release` closes it first.
"""
_MAX_CACHED_LANES: Final = 16_384
"""The maximum number of groups, limit keys and batches whose state is cached between writes."""


class Limits(NamedTuple):
    """The concurrency and rate limits of a group, a limit key or a whole namespace.

    Attributes:
        max_concurrency: The maximum number of concurrently running tasks.
        interval_us: The time between two task starts, or 0 if there is no rate limit.
        burst: The number of tasks that may start together. The rate limit is a token bucket of this size,
            implemented with the generic cell rate algorithm, which stores only the time of the next start.
    """

    max_concurrency: int = UNLIMITED
    interval_us: int = 0
    burst: int = 1

    @classmethod
    @lru_cache(maxsize=1_024)
    def of(cls, max_concurrency: int | None, rate_limit: float | None, burst: int | None = None) -> Limits:
        """Create a `Limits` from user settings. ``rate_limit`` is in tasks per second, and None means
        unset.
        """
        interval_us = round(_SECOND_US / rate_limit) if rate_limit else 0
        return cls(UNLIMITED if max_concurrency is None else max_concurrency, interval_us, burst or 1)

    @classmethod
    def of_namespace(cls, settings: NamespaceSettings) -> Limits:
        """Return the limits that apply to all tasks of a namespace together."""
        return cls.of(settings.max_concurrency, settings.rate_limit, settings.burst)

    @property
    def slack_us(self) -> int:
        """How far ahead of the rate limit's steady pace a task may start, in microseconds.

        This tolerance implements the burst size. At high rates, it is at least `SLACK_US`.
        """
        burst_us = (self.burst - 1) * self.interval_us
        return SLACK_US if self.interval_us < SLACK_US and burst_us < SLACK_US else burst_us

    @property
    def late_us(self) -> int:
        """How late a task may start under the rate limit without delaying the next task, in microseconds."""
        return 0 if self.slack_us else min(self.interval_us, LATE_US)

    def next_start_us(self, stored_us: int, stamp_us: int) -> int:
        """Return the time at which the rate limit next allows a task to start, or 0 if it imposes no wait.

        ``stored_us`` is the next start time that was computed when the previous task started. ``stamp_us`` is
        the current time. The stored time is ignored if it is more than `late_us` in the past, or if it is
        left over from a lower rate limit.
        """
        is_relevant = -self.late_us <= stored_us - stamp_us <= self.interval_us + self.slack_us
        return stored_us if is_relevant and self.interval_us else 0

    def capacity(self, running: int, next_start_us: int, stamp_us: int) -> int:
        """Return how many more tasks the limits allow to start at the time ``stamp_us``.

        A result of zero or less means that no task may start.
        """
        free = self.max_concurrency - running
        if not self.interval_us:
            return free
        ahead_us = max(self.next_start_us(next_start_us, stamp_us) - stamp_us, 0)
        in_time = (self.slack_us - ahead_us) // self.interval_us + 1
        return min(free, in_time)

    def after_start_us(self, next_start_us: int, stamp_us: int) -> int:
        """Return the earliest start time of the next task, given that one task starts at ``stamp_us``.

        Return 0 if there is no rate limit.
        """
        start_us = self.next_start_us(next_start_us, stamp_us) or stamp_us
        return start_us + self.interval_us if self.interval_us else 0


_NO_LIMITS: Final = Limits()
_SERIAL_LIMITS: Final = Limits(max_concurrency=1)
_BLOCKED_LIMITS: Final = Limits(max_concurrency=0)


@dataclass(slots=True)
class BatchProgress:
    """The counters that track how many tasks of a batch have finished.

    Attributes:
        unfinished: The number of the batch's tasks that are scheduled or leased.
        stored: The number of the batch's tasks that have not been deleted, including tasks from earlier
            batches with the same name.
        started_at_us: The monotonic time at which ``finished`` was last reset.
        changed_at_us: The monotonic time of the last change to the counts, or 0 if there was none.
        is_reported: True if every task that waited for the batch has received its result, and no task was
            added since. The next added task then starts a new batch under the same name.
        finished: The number of finished tasks by final state. Deleting a finished task does not change it.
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
        """Update the counters for a task that was just added to the batch.

        Batch names can be reused. If the previous batch has finished and its result was delivered, the counts
        of finished tasks are reset.
        """
        if not self.changed_at_us or (self.is_reported and not self.unfinished):
            self.finished, self.started_at_us = dict.fromkeys(self.finished, 0), now_us
        self.unfinished += 1
        self.stored += 1
        self.changed_at_us, self.is_reported = now_us, False

    def update_member(self, record: Record, now_us: int) -> None:
        """Update the batch's counters for a task that has just finished or has been redriven."""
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
        """Update the batch's counters for a task that is being deleted.

        An unfinished task is counted as canceled, unless another task replaces it.
        """
        self.stored -= 1
        if record.was_state not in FINISHED:
            self.unfinished -= 1
            self.finished[State.CANCELED] += not is_replaced
            self.changed_at_us = now_us


_Item = tuple[bytes, bytes]
"""The storage key and value of a task that waits in the queue of a group, limit key or batch."""


class Head(NamedTuple):
    """The first waiting task in a queue, together with its entry in the due-time index."""

    suffix: bytes
    level: int
    by_clock: bool
    at_us: int
    """The time of the task's next attempt."""
    index_kind: bytes
    """The one-byte prefix of the index that lists the task, or empty if the task is not in an index."""
    index_time_us: int


class _Queue:
    """A stored queue of the waiting tasks of a group, limit key or batch.

    The object caches the first tasks of the queue, and tracks changes that are not yet written to the store.

    Attributes:
        head: The first task, as of the end of the last command.
        index_entry: The first task's key in the due-time index, or empty if that task is not indexed.
        ahead: The cached first tasks in order, which are all tasks with keys below ``_end``.
    """

    __slots__ = (
        "_end",
        "ahead",
        "encoded",
        "head",
        "index_entry",
        "last",
        "prefix",
        "unwritten",
        "upper_bound",
    )

    def __init__(self, lane: bytes, number: int) -> None:
        """Create an empty queue, whose storage keys start with the prefix ``lane`` and the byte
        ``number``.
        """
        self.prefix, self.upper_bound = lane + bytes((number,)), lane + bytes((number + 1,))
        self.head: _Item | None = None
        self.index_entry = b""
        self.encoded: bytes | None = None
        """The cached result of `encode`, or None if it must be recomputed."""
        self.ahead: list[_Item] = []
        self._end = self.upper_bound
        self.last: bytes | None = b""
        """The last key in the queue. It is empty if the queue is empty, and None if it must be looked up."""
        self.unwritten: dict[bytes, bytes | None] = {}
        """The queue changes that are not yet written to the store. None marks a deletion.

        Changes to the cached tasks in ``ahead`` are not included.
        """

    def begin(self, head: _Item, index_entry: bytes) -> None:
        """Initialize the queue with its first task and that task's index key. Later tasks are read on
        demand.
        """
        self.head, self.index_entry = head, index_entry
        self.ahead.append(head)
        self._end = head[0] + b"\0"

    def begin_unread(self) -> None:
        """Initialize a stored queue whose first entry is unknown. All entries are read on demand."""
        self._end = self.prefix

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
        """Clear the pending changes and shrink the cache. Call this after the changes have been written."""
        self.unwritten.clear()
        if len(self.ahead) > 2 * _READ_AHEAD:
            del self.ahead[_READ_AHEAD:]
            self._end = self.ahead[-1][0] + b"\0"

    def read_last(self, store: Store) -> int:
        """Load the key of the queue's last task, and return that task's arrival number.

        Tasks are numbered as they are added. Return 0 if the queue is empty. The queue must have no unwritten
        changes.
        """
        with closing(store.scan(self.prefix, self.upper_bound, backwards=True)) as scan:
            self.last, value = next(scan, (b"", b""))
        return _WAITING_VALUE.unpack(value)[3] if value else 0

    def find_last(self, store: Store) -> bytes:
        """Find, cache and return the last key of the queue, including unwritten changes."""
        known = [self.ahead[-1][0]] if self.ahead else [b""]
        if self._end < self.upper_bound:
            unwritten = self.unwritten
            known += [key for key, value in unwritten.items() if value is not None and key >= self._end]
            with closing(store.keys(self._end, self.upper_bound, backwards=True)) as keys:
                known += islice((key for key in keys if key not in unwritten), 1)
        self.last = max(known)
        return self.last

    def first(self, store: Store) -> _Item | None:
        """Return the first task of the queue, or None. Refill the cache from ``store`` if it is empty."""
        if not self.ahead and self._end < self.upper_bound:
            self._read(store)
        return self.ahead[0] if self.ahead else None

    def _read(self, store: Store) -> None:
        unwritten, begin = self.unwritten, self._end
        with closing(store.scan(begin, self.upper_bound)) as scan:
            stored = list(islice((item for item in scan if item[0] not in unwritten), _READ_AHEAD))
        self._end = self.upper_bound if len(stored) < _READ_AHEAD else stored[-1][0] + b"\0"
        fresh = ((key, value) for key, value in unwritten.items() if value is not None)
        self.ahead = sorted([*stored, *(item for item in fresh if begin <= item[0] < self._end)])


class Lane:
    """The stored state of one group, limit key or batch: its limits, its counters and its waiting tasks.

    The instance with an empty name holds the rate limit state of the whole namespace.

    Attributes:
        arrival_count: The number of tasks that were added since the queues were last empty.
        latest: The number of added tasks that ``arrival_count`` and ``waiting`` do not include yet. See
            `read_latest`.
        max_concurrency: The limit key's own concurrency limit, or None to use the namespace's default.
        rate_limit: The limit key's own rate limit, or None to use the namespace's default.
        burst: The limit key's own burst size, or None to use the namespace's default.
        progress: The counters of a batch, or None if this is not a batch or is a gate.
        scope: The key prefix of the scope if this is a home or a gate, otherwise empty.
        is_gate: True if the lane holds one namespace's tasks of a group or batch that has a scope. Its
            ``max_concurrency`` is 0 while it is closed.
        gates: In a home, the closed and the open gates that have waiting tasks. Those of a group are ordered
            by their first task. A home's ``waiting`` is the number of these gates, and its ``running`` is the
            sum for all gates.
        gate_entry: In a gate, its key in the home's ``gates``, or empty if it has none.
        running_in_home: In a gate, the value of ``running`` that the home has counted.
        twin_name: The encoded name of the group's twin, or empty if it cannot have one. The
            ``max_concurrency`` of a group is 0 while its twin comes first.
    """

    __slots__ = (
        "_prefix",
        "arrival_count",
        "burst",
        "gate_entry",
        "gates",
        "is_counted",
        "is_gate",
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
        "running_in_home",
        "scope",
        "twin_name",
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
        has_scope = name.startswith(b"\0", EXTRA.size)
        self.scope = _read_prefix(name, EXTRA.size + 1) if has_scope else b""
        self.is_gate = has_scope and self.scope != ns_prefix
        self.gates: tuple[_Queue, ...] = ()
        if self.is_home:
            self.gates = tuple(_Queue(GATE + ns_prefix + name, is_open) for is_open in (False, True))
        self.twin_name = self._encode_twin_name() if self.is_group and b"." in ns_prefix else b""
        self.progress = BatchProgress() if name.startswith(_BATCH) and not self.is_gate else None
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
            for gates in self.gates:
                gates.begin_unread()
            if len(heads) % _HEAD.size:
                (self.burst,), heads = _BURST.unpack_from(heads), heads[_BURST.size :]
            for number, index, time, sort_key, waits in _HEAD.iter_unpack(heads):
                queue = self.queues[number] = _Queue(self._prefix, number)
                index_entry = index + level_prefix(ns_prefix, waits[0]) + time + sort_key[-SUFFIX_BYTES:]
                queue.begin((queue.prefix + sort_key, waits), b"" if index == _NOT_INDEXED else index_entry)
        self.is_counted = value is not None and self.is_record
        """The value of `is_record` that the usage of the quotas reflects."""
        self.running_in_home = self.running
        self.gate_entry = b""
        if self.is_gate and self.waiting:
            self.gate_entry = self.encode_gate_entry(self.heads[0].suffix if self.is_group else b"")

    def _encode_twin_name(self) -> bytes:
        application, _, function = self.ns_prefix[1:].partition(b".")
        scope = application + b".*"
        if function in (b"", b"*") or self.scope[1:] not in (b"", scope):
            return b""
        return encode_lane(Extra.GROUP, self.text.encode(), b"" if self.scope else scope)

    def encode_gate_entry(self, first_suffix: bytes) -> bytes:
        """Return this gate's key in its home. ``first_suffix`` identifies the first task of a group."""
        return GATE + self.scope + self.name + bytes((not self.is_closed,)) + first_suffix + self.ns_prefix

    @property
    def is_closed(self) -> bool:
        """True if this is a gate or a group whose tasks must wait for another lane."""
        return self.max_concurrency == 0 and (self.is_gate or self.is_group)

    @property
    def is_home(self) -> bool:
        """True if the lane coordinates the gates of a group or batch that has a scope."""
        return self.scope == self.ns_prefix

    @property
    def is_record(self) -> bool:
        """True if this is a batch or a limit key with state that can outlive its tasks."""
        if self.progress is not None:
            return self.progress.changed_at_us != 0
        return self.is_limit_key and (self.next_start_us != 0 or self.has_own_limits)

    def read_latest(self, store: Store) -> None:
        """Bring the count of waiting tasks up to date after this object was loaded from the store.

        To save a write, appending a task to a queue does not update the stored count. Instead, each task
        stores a running total of the tasks added so far, and this method reads that total from the last task
        of each queue.
        """
        arrival_count = max((queue.read_last(store) for queue in self.queues.values()), default=0)
        self.latest = max(0, arrival_count - self.arrival_count)
        self.count_latest()

    def count_latest(self) -> None:
        """Update ``waiting`` and ``arrival_count`` to include the recently appended tasks."""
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
        return self.name[EXTRA.size + bool(self.scope) + len(self.scope) :].decode()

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
        """Return the limits that apply to this group, limit key or batch.

        A limit key uses the namespace's ``settings`` for any limit that it does not set itself.
        """
        if self.is_closed:
            return _BLOCKED_LIMITS
        if self.is_group:
            return _SERIAL_LIMITS
        if self.is_gate:
            return _NO_LIMITS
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
        """Return True if this is a batch whose counters can be deleted.

        All tasks of the batch must be deleted, and no task may be waiting for the batch. In addition, the
        batch's result must have been delivered, or `UNREPORTED_BATCH_US` must have passed since its last
        change.
        """
        progress = self.progress
        if progress is None or progress.stored or self.waiting:
            return False
        return progress.is_reported or now_us - progress.changed_at_us >= UNREPORTED_BATCH_US

    def starts_from_us(self, due_us: int, limits: Limits, now_us: int) -> int:
        """Return the earliest monotonic time at which a task may start under the rate limit.

        ``due_us`` is the task's due time.
        """
        if not limits.interval_us:
            return due_us
        return max(due_us, limits.next_start_us(self.next_start_us, now_us) - limits.slack_us)

    def is_correctly_indexed(self, queue: _Queue, limits: Limits, now: ClusterMoment) -> bool:
        """Return True if the due-time index entry for the first task of ``queue`` needs no update.

        The task must be in the index if the concurrency limit allows it to start, and must be absent
        otherwise. The time of its entry must agree with its due time and the rate limit.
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
        """Return True if this group, limit key or batch needs no update from `LaneTable.refresh`."""
        if self.is_obsolete_batch(now.monotonic_us):
            return False
        limits = self.limits(settings)
        if not self.waiting and not self.running and self.next_start_us:
            return limits.next_start_us(self.next_start_us, now.monotonic_us) > 0
        return all(self.is_correctly_indexed(queue, limits, now) for queue in self.queues.values())

    def queue(self, priority: int, by_clock: bool) -> _Queue:
        """Return the queue for tasks with this priority, creating it if necessary.

        Tasks that are due at a wall-clock time (``by_clock``) have separate queues. A group has only one
        queue.
        """
        number = 0 if self.is_group else 2 * (MAX_PRIORITY - priority) + by_clock
        queue = self.queues.get(number)
        if queue is None:
            queue = _Queue(self._prefix, number)
            self.queues = dict(sorted([*self.queues.items(), (number, queue)]))
        return queue

    def waiting_key(self, queue: int, at_us: int, suffix: bytes) -> bytes:
        return self.queue_key(queue) + self.sort_key(at_us, suffix) + suffix

    def sort_key(self, at_us: int, suffix: bytes) -> bytes:
        """Return the encoded time that determines a task's position in its queue.

        A group orders tasks by their original delivery time, so a task keeps its position while it waits for
        a retry. A limit key orders tasks by their next attempt time ``at_us``, so other tasks can overtake a
        retry.
        """
        return suffix[:TIME_BYTES] if self.is_group else time_bytes(at_us)

    def queue_key(self, queue: int) -> bytes:
        return self._prefix + bytes((queue,))

    def encode(self) -> bytes:
        """Serialize this object for storage. Return empty bytes if there is no state worth storing."""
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

    def read_gates(self, store: Store, limit: int | None = None) -> list[Lane]:
        """Return this home's gates that have waiting tasks: at most ``limit`` closed and open ones each."""
        return [
            read_lane(store, ns_prefix, self.name)
            for gates in self.gates
            for _, ns_prefix in islice(store.scan(gates.prefix, gates.upper_bound), limit)
        ]

    def is_left_closed(self, store: Store) -> bool:
        """Return True if this is a closed gate of a batch that has finished. See `MAX_SWITCHED_GATES`."""
        return self.is_closed and not self.is_group and read_lane(store, self.scope, self.name).is_finished

    @property
    def is_finished(self) -> bool:
        """True if this lane counts a batch that has no unfinished members."""
        return self.progress is not None and not self.progress.unfinished


def read_lane(store: Store, ns_prefix: bytes, name: bytes) -> Lane:
    """Return the stored state of the group, limit key or batch with the encoded name ``name``."""
    lane = Lane(ns_prefix, name, store.get(LANE + ns_prefix + name))
    lane.read_latest(store)
    return lane


def _read_prefix(data: bytes, at: int) -> bytes:
    """Return the length-prefixed namespace or scope that starts at the offset ``at``."""
    return data[at : at + 1 + data[at]]


_INDEX_TIME: Final = slice(-SUFFIX_BYTES - TIME_BYTES, -SUFFIX_BYTES)


def _split_index_entry(key: bytes) -> tuple[bytes, int]:
    """Return the one-byte index prefix and the due time that a key of the due-time index contains."""
    return key[:1], int.from_bytes(key[_INDEX_TIME], "big") - BIAS


def limit_key_lane(limit_key: str) -> bytes:
    """Encode the name of a limit key in the form that storage keys use."""
    return encode_extra(Extra.LIMIT_KEY, limit_key.encode())


def group_lane(group: str) -> bytes:
    """Encode the name of a group in the form that storage keys use."""
    return encode_extra(Extra.GROUP, group.encode())


def batch_lane(batch: bytes, scope: bytes) -> bytes:
    """Encode the name of a batch in the form that storage keys use."""
    return encode_lane(Extra.AFTER_BATCH, batch, scope)


def locate_batch(ns_prefix: bytes, member: Record) -> tuple[bytes, bytes]:
    """Return the key prefix and the name of the lane that counts ``member``, a task of ``ns_prefix``."""
    scope = member.scope
    return namespace_prefix(scope) if scope else ns_prefix, batch_lane(member.extras[Extra.BATCH], scope)


def uses_wall_clock(key: bytes, ns_prefix: bytes) -> bool:
    """Return True if the time in a waiting task's queue key is wall-clock time, not monotonic time.

    ``ns_prefix`` is the key prefix of the task's namespace.
    """
    return key[1 + len(ns_prefix) :].startswith(_GROUP) or bool(key[-SUFFIX_BYTES - TIME_BYTES - 1] % 2)


def is_waiting_task_due(value: bytes, now: ClusterMoment) -> bool:
    """Return True if the queue entry of a waiting task shows that the task is due."""
    _, by_clock, at_us, _ = _WAITING_VALUE.unpack(value)
    return bool(at_us <= (now.clock_us if by_clock else now.monotonic_us))


def lanes_in(store: Store, ns_prefix: bytes, after: bytes = b"") -> Iterator[Lane]:
    """Yield the stored state of each group, limit key and batch in a namespace, in key order.

    Args:
        store: The task store.
        ns_prefix: The key prefix of the namespace.
        after: If given, start after the `Lane` with this encoded name.
    """
    lo, hi = LANE + ns_prefix + after, LANE + ns_prefix + b"\xff"
    for key, value in store.scan(lo + b"\0" if after else lo, hi):
        yield Lane(ns_prefix, key[1 + len(ns_prefix) :], value)


def find_next_lane_owner(store: Store, after: bytes) -> bytes:
    """Return the key prefix of the next namespace or scope that has lanes, or empty bytes."""
    with closing(store.keys(LANE + after + b"\xff" if after else LANE, bytes([LANE[0] + 1]))) as keys:
        key = next(keys, None)
    return b"" if key is None else _read_prefix(key, 1)


def all_lanes(store: Store) -> Iterator[Lane]:
    """Yield the stored state of every group, limit key and batch in all namespaces, in key order."""
    for key, value in store.scan(LANE, bytes([LANE[0] + 1])):
        end = 2 + key[1]
        yield Lane(key[1:end], key[end:], value)


class LaneTable:
    """The part of the state machine that decides when a task may start.

    It enforces the order within groups, concurrency limits and rate limits. It also blocks tasks that wait
    for a batch to finish. Each group, limit key or batch is represented by one `Lane`.

    Attributes:
        now: The time of the command that is being applied.
    """

    def __init__(self, effects: Effects, quotas: QuotaTable) -> None:
        self._quotas = quotas
        self.now = ClusterMoment(0, 0)
        self._effects = effects
        self._store: Store
        self._batch: Batch
        self.limited: Mapping[bytes, NamespaceSettings]
        """The settings of the namespaces that have concurrency or rate limits."""
        self._leased: Callable[[bytes], int]
        self._indexed = True
        self._cache: dict[bytes, Lane] = {}
        """The `Lane` objects that were loaded from the store, including their unwritten changes."""
        self._changed: dict[Lane, None] = {}
        self._grown: dict[_Queue, None] = {}
        """The queues that have new tasks, but whose `Lane` has not been marked as changed."""
        self._touched: dict[Lane, None] = {}
        """The groups, limit keys and batches to pass through `reindex` after the current command."""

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
            indexed: False for a copy of the state that has no due-time index.
        """
        self._store, self.limited, self._leased, self._indexed = store, limited, leased, indexed
        self._cache.clear()
        self._changed.clear()
        self._grown.clear()
        self._touched.clear()

    def begin(self, batch: Batch) -> None:
        """Use ``batch`` for all further writes. The previous batch must already be written to the store."""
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
            order: The task's priority and its group, limit key or awaited batch, in encoded form.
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
        """Add scheduled tasks to the queue of their group, limit key or awaited batch.

        A task that has only a priority goes directly into the due-time index. Expiry times are indexed too.
        Tasks with none of these properties are skipped.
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
        """Remove a waiting task from its queue and from the due-time index."""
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
        """Remove a changed task's outdated entries from its queue and from the due-time index."""
        self._dequeue(
            task_key, order, record.was_at_us, record.was_flags & FLAG_BY_CLOCK != 0, record.expire_at_us
        )

    def occupy(self, task_key: bytes, order: Order) -> None:
        """Count one more running task for a group or limit key, even if that exceeds its concurrency limit.

        Call `ended` to undo this.
        """
        if name := order[1:]:
            lane = self._mark_changed(task_key[:-SUFFIX_BYTES], name)
            lane.running += 1
            if lane.is_gate:
                self._touched[lane] = None

    def ended(self, task_key: bytes, order: Order) -> None:
        """Free the concurrency slot that a task held in its group or limit key, because its lease has
        ended.
        """
        if name := order[1:]:
            ns_prefix = task_key[:-SUFFIX_BYTES]
            lane = self._mark_changed(ns_prefix, name)
            if lane.running <= 0:
                require(False, "a lane's running count must not become negative")
            lane.running -= 1
            if lane.is_gate or (lane.twin_name and self._find_twin(lane)):
                self._touched[lane] = None
            elif not lane.is_group:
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
        """Count a due task as running if its group and all limits allow it to start. Return True if they do.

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
        """Count a task as running if it is next in its group and the group is idle. Return True if so.

        This also updates the due-time index, so a group without a scope or twin needs no later `reindex`.
        """
        lane = self._mark_changed(ns_prefix, name)
        queue = lane.queue(0, by_clock=False)
        is_blocked = lane.running or lane.max_concurrency == 0
        if is_blocked or queue.head is None or not queue.head[0].endswith(suffix):
            self._touched[lane] = None
            return False
        key = queue.head[0]
        if queue.index_entry:
            self._unindex_head(queue)
        self._batch.delete(key)
        queue.remove(key)
        queue.head, queue.encoded = queue.ahead[0] if queue.ahead else queue.first(self._store), None
        lane.running = 1
        if lane.is_gate or (lane.twin_name and self._find_twin(lane)):
            self._touched[lane] = None
        lane.decrement_waiting()
        return True

    def _start_with_limit_key(
        self, ns_prefix: bytes, name: bytes, settings: NamespaceSettings | None
    ) -> bool:
        """Count a task as running if its limit key's limits allow it to start, and return whether they do."""
        lane, stamp_us = self._touch(ns_prefix, name), self.now.monotonic_us
        limits = lane.limits(settings)
        if limits.capacity(lane.running, lane.next_start_us, stamp_us) <= 0:
            return False
        lane.running += 1
        if limits.interval_us:
            lane.next_start_us = limits.after_start_us(lane.next_start_us, stamp_us)
        return True

    def get_batch(self, task_key: bytes, member: Record) -> BatchProgress:
        """Return the progress counters of the batch that a task belongs to.

        The batch is marked as modified, so any changes that the caller makes to the counters are saved.
        """
        progress = self._touch(*locate_batch(task_key[:-SUFFIX_BYTES], member)).progress
        assert progress is not None
        return progress

    def release(self, task_key: bytes, callback: Record) -> BatchResult | None:
        """Unblock a task that waits for a batch, and return how many of the batch's tasks ended in each
        state.

        If the batch still has unfinished tasks, leave the task blocked and return None. Do the same if the
        namespace's limits allow no task to start, because the dispatcher could miss a task that is unblocked
        without being leased.
        """
        ns_prefix = task_key[:-SUFFIX_BYTES]
        lane, namespace_lane = self._touch(ns_prefix, callback.lane), self._touch(ns_prefix, b"")
        limits = namespace_lane.limits(self.limited.get(ns_prefix))
        capacity = limits.capacity(
            self._leased(ns_prefix), namespace_lane.next_start_us, self.now.monotonic_us
        )
        # This closes a gate that was left open, so that `start` rejects the task.
        home = self._register_gate(lane) if lane.is_gate else lane
        assert home.progress is not None
        if home.progress.unfinished or capacity <= 0:
            return None
        self._dequeue_previous(task_key, callback, callback.order)
        if lane.is_gate:
            self._register_gate(lane)
        home.progress.is_reported |= not home.waiting
        return home.progress.result

    def mark_for_reindex(self, task_key: bytes, order: Order) -> None:
        """Schedule an index update for a task's group or limit key, because the task could not be leased."""
        if name := order[1:]:
            self._touch(task_key[:-SUFFIX_BYTES], name)

    def is_counted(self, ns_prefix: bytes, name: bytes) -> bool:
        """Return True if a limit key or a batch already counts as a record."""
        return (self._cache.get(ns_prefix + name) or self._load(ns_prefix, name)).is_counted

    def count_early(self, ns_prefix: bytes, name: bytes) -> None:
        """Count a batch as a record before `reindex` would, so that the rest of the command sees it."""
        if not (lane := self._touch(ns_prefix, name)).is_counted:
            self._toggle_counted(lane)

    def _toggle_counted(self, lane: Lane) -> None:
        lane.is_counted = not lane.is_counted
        self._quotas.count_records(lane.key, 1 if lane.is_counted else -1)

    def read_limits(self, ns_prefix: bytes, name: bytes) -> dict[str, float | None]:
        """Return the limits that a limit key has in place of the namespace's defaults, by setting."""
        lane = self._cache.get(ns_prefix + name) or self._load(ns_prefix, name)
        return {"max_concurrency": lane.max_concurrency, "rate_limit": lane.rate_limit, "burst": lane.burst}

    def set_limits(
        self,
        ns_prefix: bytes,
        name: bytes,
        max_concurrency: int | None,
        rate_limit: float | None,
        burst: int | None,
    ) -> None:
        """Set the limits of one limit key, overriding the namespace's defaults.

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

    def delete_namespace(self, ns_prefix: bytes, max_count: int | None) -> bool:
        """Delete the stored limit keys and batch counters of a namespace that has no tasks.

        At most ``max_count`` of them are deleted. If ``max_count`` is None, there is no maximum.

        Returns:
            True if all of them have been deleted.
        """
        # Deleting a pattern deletes its settings, but not the groups and batches that have it as their scope.
        names = {
            lane.name for lane in islice(lanes_in(self._store, ns_prefix), max_count) if not lane.is_home
        }
        is_complete = max_count is None or len(names) < max_count
        names |= {lane.name for lane in self._changed if lane.ns_prefix == ns_prefix and not lane.is_home}
        for name in sorted(names):
            lane = self._touch(ns_prefix, name)
            lane.max_concurrency = lane.rate_limit = lane.burst = None
            lane.progress = lane.progress and BatchProgress()
            lane.next_start_us = 0
        return is_complete

    def refresh(self, key: bytes) -> None:
        """Mark a group, limit key or batch for `reindex`, because its limits or state may be outdated.

        ``key`` is the namespace's key prefix followed by the encoded name of the group, limit key or batch.
        """
        at = 1 + key[0]
        self._touch(key[:at], key[at:])

    def reindex(self) -> None:
        """Update the due-time index for the groups, limit keys and batches that a command has changed.

        The first task of each queue is indexed only if the concurrency limit allows it to start. Call this
        method after each command.
        """
        for group in [lane for lane in self._touched if lane.twin_name]:
            self._order_twins(group)
        if scoped := [lane for lane in self._touched if lane.scope]:
            for home in dict.fromkeys([self._register_gate(one) if one.is_gate else one for one in scoped]):
                self._switch_gates(home)
        wanted: list[tuple[Lane, _Queue, _Item, Limits]] = []
        for lane in self._touched:
            if lane.progress is not None and lane.is_obsolete_batch(self.now.monotonic_us):
                lane.progress = BatchProgress()
            limits = lane.limits(self.limited.get(lane.ns_prefix))
            if lane.next_start_us:
                lane.next_start_us = limits.next_start_us(lane.next_start_us, self.now.monotonic_us)
            if lane.is_record != lane.is_counted:
                self._toggle_counted(lane)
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

    def _register_gate(self, gate: Lane) -> Lane:
        """Update the home of a changed gate, and return it. This closes the gate of a group."""
        home = self._touch(gate.scope, gate.name)
        home.running += gate.running - gate.running_in_home
        gate.running_in_home = gate.running
        self._set_gate(home, gate, is_open=home.is_finished)
        return home

    def _set_gate(self, home: Lane, gate: Lane, *, is_open: bool) -> None:
        """Open or close a gate, and move its entry in the home's lists accordingly."""
        gate.max_concurrency = 0 if gate.waiting and not is_open else None
        entry = b""
        if gate.waiting:
            entry = gate.encode_gate_entry(self._read_first_suffix(gate) if gate.is_group else b"")
        if entry == gate.gate_entry:
            return
        if previous := gate.gate_entry:
            self._batch.delete(previous)
            home.gates[previous.startswith(home.gates[True].prefix)].remove(previous)
            home.waiting -= 1
        if entry:
            self._batch.put(entry, gate.ns_prefix)
            home.gates[is_open].add(entry, gate.ns_prefix)
            home.waiting += 1
        gate.gate_entry = entry

    def _switch_gates(self, home: Lane) -> None:
        """Open the gates of a finished batch, or the gate with the first task of an idle group."""
        if not home.is_group:
            for _ in range(MAX_SWITCHED_GATES):
                if (gate := self._touch_first_gate(home, is_open=not home.is_finished)) is None:
                    break
                self._set_gate(home, gate, is_open=home.is_finished)
            return
        if gate := self._touch_first_gate(home, is_open=True):
            self._set_gate(home, gate, is_open=False)
        if not home.running and (gate := self._touch_first_gate(home, is_open=False)):
            self._set_gate(home, gate, is_open=not self._waits_for_twin(gate))

    def _touch_first_gate(self, home: Lane, *, is_open: bool) -> Lane | None:
        first = home.gates[is_open].first(self._store)
        return None if first is None else self._touch(first[1], home.name)

    def _find_twin(self, group: Lane) -> Lane | None:
        """Return the twin of a group if it has waiting or running tasks."""
        key = group.ns_prefix + group.twin_name
        twin = self._cache.get(key)
        if twin is None and group.twin_name and self._store.get(LANE + key):
            twin = self._load(group.ns_prefix, group.twin_name)
        return twin if twin is not None and (twin.waiting or twin.running) else None

    def _order_twins(self, group: Lane) -> None:
        """Mark the twin of a changed group for `reindex`, and open or close the one that has no scope."""
        twin = self._find_twin(group) and self._touch(group.ns_prefix, group.twin_name)
        if local := twin if group.is_gate else group:
            local.max_concurrency = 0 if local.waiting and self._waits_for_twin(local) else None

    def _waits_for_twin(self, group: Lane) -> bool:
        """Return True if the twin of a group with waiting tasks is running or has an earlier task."""
        if (twin := self._find_twin(group)) is None:
            return False
        return twin.running > 0 or self._read_first_suffix(twin) < self._read_first_suffix(group)

    def _read_first_suffix(self, group: Lane) -> bytes:
        first = group.queues[0].first(self._store)
        assert first is not None
        return first[0][-SUFFIX_BYTES:]

    @property
    def needs_reindex(self) -> bool:
        """True if the current command has made changes that require a call to `reindex`."""
        return bool(self._touched)

    def write(self, batch: Batch) -> None:
        """Add the state of all changed groups, limit keys and batches to the write batch ``batch``.

        Call `begin` with a new batch before making further changes.
        """
        for lane in self._changed:
            if value := lane.encode():
                batch.put(lane.key, value)
            else:
                batch.delete(lane.key)
            for queue in lane.gates or lane.queues.values():
                if queue.unwritten or len(queue.ahead) > _READ_AHEAD:
                    queue.written()
        for queue in self._grown:
            if queue.unwritten or len(queue.ahead) > _READ_AHEAD:
                queue.written()

    def _load(self, ns_prefix: bytes, name: bytes) -> Lane:
        """Load the state of a group, limit key or batch into the cache, and return it."""
        lane = self._cache[ns_prefix + name] = read_lane(self._store, ns_prefix, name)
        return lane

    def _mark_changed(self, ns_prefix: bytes, name: bytes) -> Lane:
        """Return the state of a group, limit key or batch, and mark it as needing to be saved."""
        lane = self._cache.get(ns_prefix + name) or self._load(ns_prefix, name)
        self._changed[lane] = None
        if lane.latest:
            lane.count_latest()
        return lane

    def _touch(self, ns_prefix: bytes, name: bytes) -> Lane:
        """Return the state of a group, limit key or batch, and mark it as needing to be saved and
        reindexed.
        """
        lane = self._mark_changed(ns_prefix, name)
        self._touched[lane] = None
        return lane

    def _index_head(self, lane: Lane, queue: _Queue, head: _Item, limits: Limits) -> None:
        """Add the first task of a queue to the due-time index, at the earliest time when it may start.

        A task that may start immediately is indexed at the current time, so it follows the tasks that are
        already due.
        """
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
        """Insert an entry into the monotonic or wall-clock due-time index, and return its key."""
        key = index + level + time + suffix
        if self._indexed:
            self._batch.put(key, b"")
            self._effects.index_keys.append(key)
        return key
