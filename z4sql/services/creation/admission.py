"""Limits the work that batches of new tasks put into the Raft log, where every later write waits for it."""

from __future__ import annotations

import asyncio
import math
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from typing import Final

from z4sql.rpc.errors import buffer_full

MAX_COST_US: Final = 50_000
"""The estimated time to apply the batches in flight at which further batches wait, in microseconds."""
_SMALL_TASKS: Final = 64
"""The number of tasks up to which a batch waits only for the batches of its own connection."""
_MAX_WAITING_BYTES: Final = 256 << 20
_RECENT_S: Final = 1.0


class Admission:
    """Starts the batches of each connection in order. If the log is busy, the connections take turns."""

    def __init__(self) -> None:
        self._costs_us: Counter[str] = Counter()
        self._total_us = self._waiting_bytes = 0
        self._ahead_us = 0
        """The cost after which the next waiting batch starts, even if small batches keep the log busy."""
        self._waiting: OrderedDict[str, deque[tuple[Callable[[], None], int]]] = OrderedDict()
        self._is_scheduled = False
        self._last_small = "", -math.inf
        """The connection and the event loop time of the latest small batch."""

    def submit(self, client: str, start: Callable[[], None], task_count: int, size_bytes: int) -> None:
        """Call `start` now, or when it is the turn of the connection `client`.

        Raises:
            CallError: RESOURCE_EXHAUSTED if too many bytes are waiting.
        """
        if task_count <= _SMALL_TASKS:
            self._last_small = client, asyncio.get_running_loop().time()
            must_wait = client in self._waiting or self._costs_us.get(client, 0) >= MAX_COST_US
        else:
            must_wait = bool(self._waiting) or self._total_us >= MAX_COST_US
        if not must_wait:
            start()
        elif self._waiting_bytes + size_bytes > _MAX_WAITING_BYTES:
            raise buffer_full()
        else:
            if not self._waiting:
                self._ahead_us = self._total_us
            self._waiting_bytes += size_bytes
            self._waiting.setdefault(client, deque()).append((start, size_bytes))

    def on_proposed(self, client: str, cost_us: int) -> None:
        self._costs_us[client] += cost_us
        self._total_us += cost_us

    def on_completed(self, client: str, cost_us: int) -> None:
        """Free the capacity of a batch. After an expensive one, let other clients finish their calls."""
        loop, (other, at_s) = asyncio.get_running_loop(), self._last_small
        if cost_us >= MAX_COST_US and other != client and loop.time() - at_s < _RECENT_S:
            loop.call_later(cost_us / 1e6, self._free, client, cost_us)
        else:
            self._free(client, cost_us)

    def _free(self, client: str, cost_us: int) -> None:
        self._costs_us[client] -= cost_us
        self._total_us -= cost_us
        self._ahead_us -= cost_us
        if not self._costs_us[client]:
            del self._costs_us[client]
        self._schedule()

    def _schedule(self) -> None:
        if self._waiting and not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._start_next)

    def _start_next(self) -> None:
        """Start one batch. Building its command can take as long as an iteration should."""
        self._is_scheduled = False
        if self._total_us < MAX_COST_US or self._ahead_us <= 0:
            client, batches = self._waiting.popitem(last=False)
            start, size_bytes = batches.popleft()
            self._waiting_bytes -= size_bytes
            if batches:
                self._waiting[client] = batches
            self._schedule()
            start()
            self._ahead_us = self._total_us
