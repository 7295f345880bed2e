"""Lowers the CPU priority of work that can run for long, so that it does not delay the peer."""

import os
from contextlib import suppress
from typing import Final

_LOW_NICENESS: Final = os.nice(0) + 5


def lower_priority() -> None:
    """Lower the priority of this thread and of what it starts. Outside Linux, this affects the process."""
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, _LOW_NICENESS)
