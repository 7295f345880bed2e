"""Decides how many tasks a worker leases in advance, if the application has not specified a number.

Without prefetching, a slot is idle from each ack until the cluster has committed the next lease. That matters
only for tasks that are short and many, so a worker prefetches only while its recent tasks were both.

The Celery transport imports this module, also in producers, so it must import neither gRPC nor the worker.
"""

import math
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from z4sql.versions import TOKEN_RETURNS_SINCE

INTERVAL_S: Final = 0.1
"""The time between two calls of `PrefetchPolicy.choose_size`."""
_WINDOW_S: Final = 0.5
"""The period over which the rate and the run time of tasks are measured."""
_MIN_TASKS_PER_S: Final = 100
_MAX_RUN_S: Final = 0.05
"""The longest mean run time of tasks that count as short."""
_TARGET_WAIT_S: Final = 0.1
"""How long the last task of a full buffer is expected to wait for a slot."""
_MAX_WAIT_S: Final = 0.5
"""How long a task may wait for a slot. This bounds the delay of a pause or a higher priority."""
_MAX_ROUND_TRIP_S: Final = 0.4
"""The longest time from an ack to the next delivery that prefetching tries to hide."""
_MAX_TASKS: Final = 256
_MIN_SLOTS: Final = 2
"""One slot is expected to run its tasks in order, but later tasks would overtake the returned ones."""


class _Usage(NamedTuple):
    """The use of the slots from the start until `at_s`."""

    at_s: float
    finished_count: int
    busy_s: float
    """The total time for which slots were occupied, including by tasks that are still running."""


class PrefetchPolicy:
    """Measures the use of some slots, and decides how many tasks may wait for them, and for how long."""

    def __init__(self, clock: Callable[[], float]) -> None:
        """Start measuring with `clock`, which returns a monotonic time in seconds."""
        self._clock = clock
        self._running_count = 0
        self._finished_count = 0
        self._busy_s = 0.0
        self._measured_s = clock()
        """The time up to which `_busy_s` is complete."""
        self._history = deque([self._measure()], maxlen=round(_WINDOW_S / INTERVAL_S))
        self._resume_at_count = 0
        """The value of `_finished_count` before which nothing is prefetched."""

    def record_start(self) -> None:
        """Record that a task has taken a slot."""
        self._add_busy_time()
        self._running_count += 1

    def record_finish(self) -> None:
        """Record that a task has left its slot."""
        self._add_busy_time()
        self._running_count -= 1
        self._finished_count += 1

    def is_overdue(self, wait_s: float) -> bool:
        """Return True if all waiting tasks must be released, because one of them has waited for `wait_s`."""
        return wait_s >= _MAX_WAIT_S

    def record_release(self, count: int) -> None:
        """Record that `count` waiting tasks are returned to the cluster."""
        # The returned tasks are the next ones in their queues. So that they are not prefetched and returned
        # again, prefetching resumes only after the slots could have run all of them.
        self._resume_at_count = self._finished_count + self._running_count + count

    def choose_size(self, slot_count: int, cluster_version: int) -> int:
        """Return the number of tasks that may wait for a slot during the next `INTERVAL_S`."""
        first, last = self._history[0], self._measure()
        self._history.append(last)

        if slot_count < _MIN_SLOTS or last.finished_count < self._resume_at_count:
            return 0

        if cluster_version < TOKEN_RETURNS_SINCE:
            return 0  # A rate-limited task would lose its turn if it were prefetched and released.

        # A new worker has a shorter history, in which a few tasks must not look like a high rate.
        finished_count = last.finished_count - first.finished_count
        tasks_per_s = finished_count / max(last.at_s - first.at_s, _WINDOW_S)
        if tasks_per_s < _MIN_TASKS_PER_S:
            return 0

        mean_run_s = (last.busy_s - first.busy_s) / finished_count
        if mean_run_s > _MAX_RUN_S:
            return 0

        needed_count = tasks_per_s * _MAX_ROUND_TRIP_S
        # A coarse clock, such as uvloop's, can measure no run time at all.
        startable_count = slot_count * _TARGET_WAIT_S / mean_run_s if mean_run_s else math.inf
        return int(min(needed_count, startable_count, _MAX_TASKS))

    def _measure(self) -> _Usage:
        self._add_busy_time()
        return _Usage(self._measured_s, self._finished_count, self._busy_s)

    def _add_busy_time(self) -> None:
        now_s = self._clock()
        self._busy_s += self._running_count * (now_s - self._measured_s)
        self._measured_s = now_s
