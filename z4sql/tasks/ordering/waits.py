"""Finds since when a namespace's tasks have been due, while `DueReader.count_due_in_steps` counts them."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final

from raftcore import Item, Store
from z4sql.tasks.formats.clock_steps import ClusterMoment
from z4sql.tasks.formats.keys import AT_TIME, LANE, NAMESPACE, prefix_of_entry
from z4sql.tasks.ordering.lanes import GROUP, LIMIT_KEY, Lane, split_queue_key
from z4sql.tasks.ordering.queues import WAITING_VALUE
from z4sql.tasks.tables.namespaces import decode_settings

NEVER: Final = (1 << 63) - 1
OVERDUE_US: Final = 1_000_000
"""How long a task is due before it is overdue."""
_MAX_LANE_READS: Final = 500


@dataclass(slots=True)
class Waits:
    """The due times of a namespace's oldest due tasks, in monotonic cluster time, or `NEVER`.

    Attributes:
        due_us: The earliest due time of all tasks.
        ready_us: That of the tasks that no group, limit key or batch blocks.
        limited_us: That of the tasks that wait for a running task of their limit key, if it is earlier.
        valid_until_us: The time from which `ready_us` can differ, although nothing was written.
    """

    due_us: int = NEVER
    ready_us: int = NEVER
    limited_us: int = NEVER
    valid_until_us: int = NEVER
    _last_queue: bytes = b""
    _lane_reads: int = 0

    def including(self, ready_us: int) -> Waits:
        """Return a copy that includes a task of the due-time index, which is due at ``ready_us``."""
        return replace(self, due_us=min(self.due_us, ready_us), ready_us=min(self.ready_us, ready_us))

    def add_queued(self, store: Store, entries: Iterable[Item], now: ClusterMoment) -> int:
        """Include the next entries of the lanes' queues, in key order, and return how many are due."""
        offset_us = now.wall_us - now.monotonic_us
        count = 0
        for key, value in entries:
            queue = prefix_of_entry(key)
            is_head = queue != self._last_queue
            self._last_queue = queue

            _, by_clock, due_us, _ = WAITING_VALUE.unpack(value)
            if by_clock:
                due_us -= offset_us
            if due_us > now.monotonic_us:
                continue

            count += 1
            self.due_us = min(self.due_us, due_us)
            if is_head and due_us < self.ready_us and self._lane_reads < _MAX_LANE_READS:
                self._add_head(store, queue, due_us, now)
        return count

    def _add_head(self, store: Store, queue: bytes, due_us: int, now: ClusterMoment) -> None:
        """Include the first task of a queue in `ready_us` or `limited_us`, unless its wait is expected."""
        ns_prefix, name, number = split_queue_key(queue)
        if not name.startswith((GROUP, LIMIT_KEY)):
            return  # A callback is ready from the end of its batch, which is its time in the due-time index.

        self._lane_reads += 1
        lane = Lane(ns_prefix, name, store.get(LANE + ns_prefix + name))
        head = lane.heads.get(number)
        if head is None:
            return  # The task has started since its entry was read.

        if head.index_kind:
            # The head of a busy lane is briefly ready before each start, which must not count.
            offset_us = now.wall_us - now.monotonic_us if head.index_kind == AT_TIME else 0
            counts_from_us = head.index_time_us - offset_us + OVERDUE_US
            if counts_from_us <= now.monotonic_us:
                self.ready_us = due_us
            else:
                self.valid_until_us = min(self.valid_until_us, counts_from_us)
        elif lane.is_limit_key and lane.running:
            settings = store.get(NAMESPACE + ns_prefix)
            is_paused = settings and not lane.limits(decode_settings(settings)).max_concurrency
            if not is_paused:
                self.limited_us = min(self.limited_us, due_us)
