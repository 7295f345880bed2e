"""Detects that a lease may have expired, using only the clock of the lease's holder."""

import asyncio
import sys
import time
from contextlib import suppress
from functools import partial
from typing import Final, Literal

SAFE_FRACTION: Final = 0.9
"""The fraction of a lease's duration that its holder relies on.

The remainder allows for clock drift and for the time that the holder needs to stop.
"""
_POLL_S: Final = 0.1
"""The interval at which `LeaseLoss.wait` checks the deadline, in seconds.

A single timer is not enough, because timers stop while the machine is suspended and the deadline can move
earlier.
"""

if sys.platform == "linux":
    lease_clock_s = partial(time.clock_gettime, time.CLOCK_BOOTTIME)
    """Return the time in seconds on a monotonic clock that keeps running while the machine is suspended."""
elif sys.platform == "darwin":
    lease_clock_s = partial(time.clock_gettime, time.CLOCK_MONOTONIC)
else:
    lease_clock_s = time.monotonic


class LeaseLoss(asyncio.Event):
    """An event that is set when a lease has ended or may have ended.

    `is_set` reads the clock, so it is correct in any thread and while the event loop is blocked.
    """

    def __init__(self, deadline_s: float, session: LeaseLoss | None = None) -> None:
        """Create the event.

        Args:
            deadline_s: The time on `lease_clock_s` until which the lease is known to be valid.
            session: The loss of the consumer's session, which also ends this lease.
        """
        super().__init__()
        self.deadline_s = deadline_s
        self._session = session

    def remaining_s(self) -> float:
        """Return the number of seconds until the lease may expire.

        The result is negative after that deadline.
        """
        if self._session is None:
            return self.deadline_s - lease_clock_s()
        return min(self.deadline_s, self._session.deadline_s) - lease_clock_s()

    def is_set(self) -> bool:
        """Return True if the holder must assume that another client can have the lease."""
        return super().is_set() or self.remaining_s() <= 0

    async def wait(self) -> Literal[True]:
        """Wait until `is_set` returns True."""
        while not self.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(min(self.remaining_s(), _POLL_S)):
                    return await super().wait()
        return True
