"""Decides when the leader proposes its next batches of leases and settlements.

Raft replicates one entry at a time, and a small command costs about as much as a large one. Work that arrives
while a command is in flight therefore waits for that command, and then shares the next log entry.
"""

import asyncio
from collections.abc import Callable
from typing import Final

PIPELINED_ITEMS: Final = 128
"""The size from which a batch does not wait, so that it is replicated while the previous one is applied."""


class BatchGate:
    """Delays the functions that propose batches until a delivery command completes, if any is in flight."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._in_flight = 0
        self._waiting: dict[Callable[[], None], None] = {}
        """The functions to call when the next command completes, as an ordered set."""

    def schedule(self, flush: Callable[[], None], *, is_urgent: bool) -> None:
        """Call ``flush`` in a later loop iteration. If ``is_urgent``, do not wait for a command."""
        if self._in_flight and not is_urgent:
            self._waiting[flush] = None
        else:
            self._waiting.pop(flush, None)
            self._loop.call_soon(flush)

    def on_proposed(self) -> None:
        self._in_flight += 1

    def on_completed(self) -> None:
        self._in_flight -= 1

        for flush in self._waiting:
            self._loop.call_soon(flush)
        self._waiting.clear()
