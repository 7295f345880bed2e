"""Measures scheduling delays, so that timing assertions tolerate an overloaded machine."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

_PROGRAM = """
import select, sys, time
latest_s = 0.0
while True:
    begun_s = time.monotonic()
    if select.select([sys.stdin], [], [], 0.01)[0]:
        break
    latest_s = max(latest_s, time.monotonic() - begun_s - 0.01)
print(latest_s)
"""


class IdleProcess:
    """A child process that only sleeps, and measures how late the operating system wakes it."""

    def __init__(self) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-c", _PROGRAM], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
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
