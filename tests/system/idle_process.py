"""How long the machine keeps processes waiting, so that nobody else is blamed for it."""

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
    """Does nothing but sleep: how late it wakes is what the machine keeps any process waiting."""

    def __init__(self) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-c", _PROGRAM], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    def latest_s(self) -> float:
        """Ends it; the latest that it woke."""
        return float(self._process.communicate()[0])


@contextmanager
def within(limit_s: float, what: str = "this") -> Iterator[None]:
    """The block takes no longer, but for what the machine keeps every process waiting."""
    idle, began_s = IdleProcess(), time.monotonic()
    try:
        yield
        took_s = time.monotonic() - began_s
    finally:
        late_s = idle.latest_s()
    told = f"{what} took {took_s:.2f} s, while an idle process woke {late_s:.2f} s late"
    assert took_s < limit_s + 10 * late_s, told
