"""Tracks the threads that continue to work for a statement after its cancellation or timeout."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Final

from z4sql.mysql.errors import Interrupted

_INTERRUPT_INTERVAL_S: Final = 0.1

_cancelled_at_s: Final[dict[ThreadWork, float]] = {}
"""The `time.monotonic` time of each cancellation whose thread was still working at the last check."""


class ThreadWork:
    """A context manager that encloses a thread's work for a statement, which the event loop can cancel.

    Entering it after the cancellation raises `Interrupted`.
    """

    def __init__(self) -> None:
        self.is_running = False
        self._is_cancelled = False

    def __enter__(self) -> None:
        # `cancel` uses the two flags in the opposite order, so at least one thread notices the other.
        self.is_running = True
        if self._is_cancelled:
            self.is_running = False
            raise Interrupted

    def __exit__(self, *_: object) -> None:
        self.is_running = False

    def cancel(self, interrupt: Callable[[], None] | None = None) -> None:
        """Cancel the work, and call ``interrupt`` periodically until it has ended.

        One call is not enough, because the engine discards an interrupt that arrives while a query starts.
        """
        if not self._is_cancelled:
            self._is_cancelled = True
            _cancelled_at_s[self] = time.monotonic()
            self._interrupt_until_ended(interrupt)

    def _interrupt_until_ended(self, interrupt: Callable[[], None] | None) -> None:
        if not self.is_running:
            del _cancelled_at_s[self]
            return
        asyncio.get_running_loop().call_later(_INTERRUPT_INTERVAL_S, self._interrupt_until_ended, interrupt)
        if interrupt is not None:
            interrupt()


def measure_cancellation_delay_s() -> float:
    """Return the age of the oldest cancellation whose work is still running in this process, or 0."""
    now_s = time.monotonic()
    return max((now_s - at_s for work, at_s in _cancelled_at_s.items() if work.is_running), default=0.0)
