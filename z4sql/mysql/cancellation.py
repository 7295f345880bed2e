"""Tracks the threads that continue to work for a statement after its cancellation or timeout.

Planning and scans run in threads of the SQL process, which cannot be killed. The watchdog restarts the
process if one of them continues for too long.
"""

import asyncio
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from z4sql.mysql.errors import Interrupted

_CHECK_INTERVAL_S: Final = 0.1

_cancelled: Final[set[ThreadWork]] = set()
"""The canceled work that was still running at its last check."""


class _CurrentThread(threading.local):
    work: ThreadWork | None = None
    """The innermost `ThreadWork` that this thread has entered."""


_current = _CurrentThread()


class ThreadWork:
    """A context manager that encloses a thread's work for a statement, which the event loop can cancel.

    Entering it after the cancellation raises `Interrupted`.
    """

    def __init__(self) -> None:
        self.is_running = False
        self.is_waiting = False
        """Whether the thread is inside `external_wait`."""
        self._is_cancelled = False
        self._outer_work: ThreadWork | None = None
        self._checked_at_s = 0.0
        self._delay_s = 0.0
        """The result of `measure_delay_s` at the time `_checked_at_s`."""

    def __enter__(self) -> None:
        # `cancel` uses the two flags in the opposite order, so at least one thread notices the other.
        self.is_running = True
        if self._is_cancelled:
            self.is_running = False
            raise Interrupted

        self._outer_work = _current.work
        _current.work = self

    def __exit__(self, *_: object) -> None:
        _current.work = self._outer_work
        self.is_running = False

    def cancel(self) -> None:
        """Cancel the work, and measure its delay until it has ended."""
        if not self._is_cancelled:
            self._is_cancelled = True
            self._checked_at_s = time.monotonic()
            _cancelled.add(self)
            self._check_until_ended()

    def measure_delay_s(self) -> float:
        """Return how long the work has continued since its cancellation, excluding external waits.

        The waits are sampled, so the thread's current state counts for the whole time since the last check.
        """
        if self.is_waiting:
            return self._delay_s
        return self._delay_s + time.monotonic() - self._checked_at_s

    def _check_until_ended(self) -> None:
        if not self.is_running:
            _cancelled.remove(self)
            return

        self._delay_s = self.measure_delay_s()
        self._checked_at_s = time.monotonic()

        asyncio.get_running_loop().call_later(_CHECK_INTERVAL_S, self._check_until_ended)


@contextmanager
def external_wait() -> Iterator[None]:
    """Exclude a call that waits for another system from the cancellation delay of this thread's work.

    Such a call cannot be interrupted, and a restart of the process would not repair the other system. The
    caller must limit the number of threads that can wait.
    """
    work = _current.work
    if work is None:
        yield
        return

    work.is_waiting = True
    try:
        yield
    finally:
        work.is_waiting = False


def measure_cancellation_delay_s() -> float:
    """Return the longest `ThreadWork.measure_delay_s` of the canceled work that is still running, or 0."""
    return max((work.measure_delay_s() for work in _cancelled if work.is_running), default=0.0)
