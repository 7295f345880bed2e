"""The changes that the state machine reports to delivery, so that delivery need not interpret commands."""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from z4sql.tasks.formats.keys import (
    AFTER_ALL_TAILS,
    AT_TIME,
    decode_time,
    encoded_time_of,
    position_before,
    prefix_of_entry,
    strip_kind,
    suffix_of,
    time_bytes,
)


class Insertion(NamedTuple):
    """The new entries in one level of the monotonic or the wall-clock due-time index.

    Attributes:
        level: The key prefix of the level, as returned by `z4sql.tasks.formats.keys.level_prefix`.
        index_keys: The keys of the entries, in order.
        offset_us: The clock offset if the keys hold wall-clock times, otherwise None.
    """

    level: bytes
    index_keys: Sequence[bytes]
    offset_us: int | None

    @property
    def cursor(self) -> bytes:
        """An index position before all of the new entries."""
        first = self.index_keys[0]
        due_time = self._to_monotonic(encoded_time_of(first))
        return position_before(self.level + due_time + suffix_of(first))

    @property
    def times(self) -> set[bytes]:
        """The due times of the new entries in monotonic cluster time, encoded as in storage keys."""
        times = set(map(encoded_time_of, self.index_keys))
        return set(map(self._to_monotonic, times)) if self.offset_us else times

    def _to_monotonic(self, time: bytes) -> bytes:
        return time_bytes(decode_time(time) - self.offset_us) if self.offset_us else time


class Effects:
    """The changes that the applied log entries made since the last call of `clear`.

    Each change is recorded where it is written. After a failed write, a reported change may not have
    happened. Namespaces are identified by their key prefixes.

    Attributes:
        has_reader: True while delivery reads and clears the changes. Otherwise, `apply` clears them.
        index_keys: The keys that were written to the due-time indexes.
        namespaces: The namespaces that were created or changed (True) or deleted (False).
        recounted: The namespaces whose number of tasks in some state, or of revoked leases, has changed.
        run_times_us: The next run times that were written to the index of schedules.
    """

    def __init__(self) -> None:
        self.has_reader = False
        self.index_keys: list[bytes] = []
        self.namespaces: dict[bytes, bool] = {}
        self.recounted: set[bytes] = set()
        self.run_times_us: list[int] = []

    @property
    def is_empty(self) -> bool:
        return not (self.index_keys or self.namespaces or self.recounted or self.run_times_us)

    def clear(self) -> None:
        self.index_keys.clear()
        self.namespaces.clear()
        self.recounted.clear()
        self.run_times_us.clear()

    def group_insertions(self, offset_us: int) -> Iterator[Insertion]:
        """Yield the new index entries by index and level. ``offset_us`` is the current clock offset."""
        keys = sorted(self.index_keys)
        start = 0
        while start < len(keys):
            # Sorting has made the entries of one level adjacent.
            prefix = prefix_of_entry(keys[start])
            end = bisect_left(keys, prefix + AFTER_ALL_TAILS, start)

            level_offset_us = offset_us if prefix.startswith(AT_TIME) else None
            yield Insertion(strip_kind(prefix), keys[start:end], level_offset_us)
            start = end
