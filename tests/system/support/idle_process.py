"""Measures scheduling delays, so that timing assertions tolerate an overloaded machine."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

_PROGRAM = """
import select, sys, time
latest_s, woken_s, is_stopped = 0.0, time.monotonic(), False
print(flush=True)
while not is_stopped:
    is_stopped = bool(select.select([sys.stdin], [], [], 0.01)[0])
    previous_s, woken_s = woken_s, time.monotonic()
    latest_s = max(latest_s, woken_s - previous_s - 0.01)
print(latest_s)
"""


class IdleProcess:
    """A child process that only sleeps, and measures how late the operating system wakes it.

    The measurement covers all the time from the end of the constructor to the call of `latest_s`.
    """

    def __init__(self) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-S", "-c", _PROGRAM], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        assert self._process.stdout is not None and self._process.stdout.readline(), (
            "the process did not start"
        )

    def latest_s(self) -> float:
        """Stop the process and return its longest wake-up delay, in seconds."""
        return float(self._process.communicate()[0])


@contextmanager
def within(limit_s: float, description: str = "this") -> Iterator[None]:
    """Assert that the body of the ``with`` statement finishes within `limit_s` seconds.

    To tolerate a busy machine, the limit is extended by ten times the longest scheduling delay that an idle
    process experiences meanwhile.
    """
    idle, started_s = IdleProcess(), time.monotonic()
    try:
        yield
        took_s = time.monotonic() - started_s
    finally:
        late_s = idle.latest_s()
    reported = f"{description} took {took_s:.2f} s, while an idle process woke {late_s:.2f} s late"
    assert took_s < limit_s + 10 * late_s, reported
