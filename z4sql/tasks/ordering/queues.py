"""The stored queues in which the tasks of a lane wait.

Each waiting task is one key of the store. The first task of a queue, its *head*, is also stored in the lane's
record, so that loading a lane needs no scan.
"""

import struct
from bisect import bisect_left, insort
from contextlib import closing
from itertools import islice
from typing import Final, NamedTuple

from raftcore import Store
from z4sql.tasks.formats.keys import (
    TAIL_BYTES,
    TIME_BYTES,
    decode_time,
    encoded_time_of,
    key_after,
    kind_of,
    level_prefix,
    suffix_of,
    tail_of_entry,
)

_NOT_INDEXED: Final = b"\0"
WAITING_VALUE: Final = struct.Struct("<BBqQ")
"""The binary layout of a waiting task's entry in the queue of a group, limit key or batch.

The fields are the task's level of the due-time index, a flag for wall-clock time, the due time, and a
running count of the tasks added to the queues (see `Lane.read_latest`).
"""
_HEAD: Final = struct.Struct(f"B{len(_NOT_INDEXED)}s{TIME_BYTES}s{TAIL_BYTES}s{WAITING_VALUE.size}s")
"""The binary layout that describes the first waiting task in a queue of a group, limit key or batch.

The fields are the queue number, the type and time of the task's index entry, its sort key and its value.
"""
HEAD_BYTES: Final = _HEAD.size
_READ_AHEAD: Final = 32

Item = tuple[bytes, bytes]
"""The storage key and value of a task that waits in the queue of a group, limit key or batch."""


class Head(NamedTuple):
    """The first waiting task in a queue, together with its entry in the due-time index.

    ``at_us`` is a wall-clock time if ``by_clock`` is set, and ``index_time_us`` is one if ``index_kind`` is
    `AT_TIME`. Otherwise, they are in monotonic cluster time.
    """

    suffix: bytes
    level: int
    by_clock: bool
    at_us: int
    """The time of the task's next attempt."""
    index_kind: bytes
    """The one-byte prefix of the index that lists the task, or empty if the task is not in an index."""
    index_time_us: int


class Queue:
    """A stored queue of the waiting tasks of a group, limit key or batch.

    The object caches the first tasks of the queue, and tracks changes that are not yet written to the store.

    The key ``_end`` divides the queue. Below it, ``ahead`` alone has the current tasks. From ``_end`` on, the
    current tasks are those in the store, corrected by ``unwritten``.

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
        "number",
        "prefix",
        "unwritten",
        "upper_bound",
    )

    def __init__(self, lane: bytes, number: int) -> None:
        """Create an empty queue, whose keys start with the prefix ``lane`` and the byte ``number``."""
        self.number = number
        self.prefix = lane + bytes((number,))
        self.upper_bound = lane + bytes((number + 1,))

        self.head: Item | None = None
        self.index_entry = b""
        self.encoded: bytes | None = None
        """The cached result of `encode`, or None if it must be recomputed."""

        self.ahead: list[Item] = []
        self._end = self.upper_bound
        self.last: bytes | None = b""
        """The last key in the queue. It is empty if the queue is empty, and None if it must be looked up."""
        self.unwritten: dict[bytes, bytes | None] = {}
        """The queue changes that are not yet written to the store. None marks a deletion.

        Changes to the cached tasks in ``ahead`` are not included.
        """

    @classmethod
    def decode(cls, lane: bytes, ns_prefix: bytes, value: bytes) -> Queue:
        """Return the queue whose head `encode` has stored as ``value``. Later tasks are read on demand."""
        number, index, index_time, tail, head_value = _HEAD.unpack(value)
        queue = cls(lane, number)

        head_key = queue.prefix + tail
        queue.head = (head_key, head_value)
        queue.ahead = [queue.head]
        queue._end = key_after(head_key)

        if index != _NOT_INDEXED:
            level_number, _, _, _ = WAITING_VALUE.unpack(head_value)
            queue.index_entry = index + level_prefix(ns_prefix, level_number) + index_time + suffix_of(tail)
        return queue

    def begin_unread(self) -> None:
        """Initialize a stored queue whose first entry is unknown. All entries are read on demand."""
        self._end = self.prefix

    def add(self, key: bytes, value: bytes) -> None:
        """Track an entry that the caller has added to the write batch."""
        ahead = self.ahead
        if key >= self._end:
            self.unwritten[key] = value
        elif ahead and key < ahead[-1][0]:
            insort(ahead, (key, value))
        else:
            ahead.append((key, value))

    def remove(self, key: bytes) -> None:
        """Track an entry that the caller has deleted in the write batch."""
        if key == self.last:
            self.last = None

        # Usually, the first task leaves the queue, which needs no search.
        ahead = self.ahead
        if ahead and ahead[0][0] == key:
            del ahead[0]
        elif key >= self._end:
            self.unwritten[key] = None
        else:
            position = bisect_left(ahead, (key,))
            if position < len(ahead) and ahead[position][0] == key:
                del ahead[position]

    def encode(self) -> bytes:
        """Serialize the head for the lane's record, and cache the result. An empty queue stores nothing."""
        if self.head is None:
            self.encoded = b""
            return self.encoded

        # Without an index entry, `index` and `index_time` are empty, and `pack` pads them with zero bytes.
        # That yields `_NOT_INDEXED`.
        key, value = self.head
        index = kind_of(self.index_entry)
        index_time = encoded_time_of(self.index_entry)
        self.encoded = _HEAD.pack(self.number, index, index_time, tail_of_entry(key), value)
        return self.encoded

    def written(self) -> None:
        """Clear the pending changes and shrink the cache. Call this after the changes have been written."""
        self.unwritten.clear()

        if len(self.ahead) > 2 * _READ_AHEAD:
            del self.ahead[_READ_AHEAD:]
            last_cached_key, _ = self.ahead[-1]
            self._end = key_after(last_cached_key)

    def read_last(self, store: Store) -> int:
        """Load the key of the queue's last task, and return that task's arrival number.

        Tasks are numbered as they are added. Return 0 if the queue is empty. The queue must have no unwritten
        changes.
        """
        with closing(store.scan(self.prefix, self.upper_bound, backwards=True)) as scan:
            self.last, value = next(scan, (b"", b""))
        if not value:
            return 0

        arrival_number: int = WAITING_VALUE.unpack(value)[3]
        return arrival_number

    def find_last(self, store: Store) -> bytes:
        """Find, cache and return the last key of the queue, including unwritten changes."""
        # The last key is the last cached one, an unwritten one, or the last stored one that has not changed.
        candidates = [b""]
        if self.ahead:
            last_cached_key, _ = self.ahead[-1]
            candidates.append(last_cached_key)

        if self._end < self.upper_bound:
            unwritten = self.unwritten
            candidates += [key for key, value in unwritten.items() if value is not None and key >= self._end]
            with closing(store.keys(self._end, self.upper_bound, backwards=True)) as keys:
                unchanged = (key for key in keys if key not in unwritten)
                candidates.append(next(unchanged, b""))

        self.last = max(candidates)
        return self.last

    def first(self, store: Store) -> Item | None:
        """Return the first task of the queue, or None. Refill the cache from ``store`` if it is empty."""
        if not self.ahead and self._end < self.upper_bound:
            self._read(store)
        return self.ahead[0] if self.ahead else None

    def _read(self, store: Store) -> None:
        """Fill the empty cache with the next stored tasks, and with the unwritten tasks in the same range."""
        unwritten = self.unwritten
        start = self._end
        with closing(store.scan(start, self.upper_bound)) as scan:
            unchanged = ((key, value) for key, value in scan if key not in unwritten)
            items = list(islice(unchanged, _READ_AHEAD))

        if len(items) < _READ_AHEAD:
            self._end = self.upper_bound
        else:
            last_key, _ = items[-1]
            self._end = key_after(last_key)

        for key, value in unwritten.items():
            if value is not None and start <= key < self._end:
                items.append((key, value))
        self.ahead = sorted(items)


def split_index_entry(key: bytes) -> tuple[bytes, int]:
    """Return the one-byte index prefix and the due time that a key of the due-time index contains."""
    return kind_of(key), decode_time(encoded_time_of(key))
