"""Limits the work that batches of new tasks put into the Raft log, where every later write waits for it."""

import asyncio
import math
from collections import Counter
from collections.abc import Callable
from typing import Final

from z4sql.fairness.fair_queue import FairQueue
from z4sql.fairness.shares import Shares
from z4sql.server.rpc.clients import get_tenant
from z4sql.server.rpc.errors import buffer_full

MAX_COST_US: Final = 50_000
"""The estimated time to apply the batches in flight at which further batches wait, in microseconds."""
_SMALL_TASKS: Final = 64
_SMALL_BYTES: Final = 64 << 10
"""The size up to which a batch of `_SMALL_TASKS` tasks waits only if its connection has others in flight."""
FREE_BYTES: Final = 4 << 10
"""The size up to which a request's bytes are not counted, because its call costs more than they do."""
BYTES_PER_US: Final = 40
"""The estimated speed of replication. `MAX_COST_US` then admits one full log entry and the next one."""
_OVERLOAD_US: Final = 3 * MAX_COST_US
"""The cost in flight from which each connection gets one batch above `FREE_BYTES`, in microseconds."""
_MAX_WAITING_BYTES: Final = 256 << 20
_RECENT_S: Final = 1.0


class Admission:
    """Starts the batches of each connection in order.

    If the log is busy, tenants take turns, as do the connections of each tenant.
    """

    def __init__(self) -> None:
        self._costs_us: Counter[str] = Counter()
        """The cost that each connection has in flight."""
        self._total_us = 0
        self._ahead_us = 0
        """The cost after which the next waiting batch starts, even if small batches keep the log busy."""

        self._waiting: FairQueue[tuple[str, Callable[[], None], int, int]] = FairQueue(get_tenant)
        """The arguments of `submit` for each waiting batch."""
        self._buffer = Shares()
        """The tenants' shares of `_MAX_WAITING_BYTES`."""
        self._is_scheduled = False

        self._last_small = "", -math.inf
        """The connection and the event loop time of the latest small batch."""

    def submit(self, client: str, start: Callable[[], None], task_count: int, size_bytes: int) -> None:
        """Call `start` now, or when it is the turn of the connection `client`.

        Raises:
            CallError: RESOURCE_EXHAUSTED if too many bytes of the client's tenant are waiting.
        """
        if task_count <= _SMALL_TASKS and size_bytes <= _SMALL_BYTES:
            # A small batch waits only because of the earlier batches of its own connection.
            self._last_small = client, asyncio.get_running_loop().time()
            if size_bytes > FREE_BYTES and self._total_us >= _OVERLOAD_US:
                limit_us = 1  # Any cost that the connection has in flight reaches this limit.
            else:
                limit_us = MAX_COST_US
            must_wait = self._waiting.has_items(client) or self._costs_us.get(client, 0) >= limit_us
        else:
            must_wait = bool(self._waiting) or self._total_us >= MAX_COST_US

        if not must_wait:
            start()
            return

        # The minimum size also limits the number of waiting batches.
        size_bytes = max(size_bytes, FREE_BYTES)
        if not self._buffer.acquire(get_tenant(client), _MAX_WAITING_BYTES, size_bytes):
            raise buffer_full()

        if not self._waiting:
            self._ahead_us = self._total_us
        self._waiting.push(client, (client, start, task_count, size_bytes))

    def is_waiting(self, client: str) -> bool:
        return self._waiting.has_items(client)

    def on_proposed(self, client: str, cost_us: int) -> None:
        self._costs_us[client] += cost_us
        self._total_us += cost_us

    def on_completed(self, client: str, cost_us: int) -> None:
        """Free the capacity of a batch. After an expensive one, let other clients finish their calls."""
        loop = asyncio.get_running_loop()
        small_client, small_at_s = self._last_small

        if cost_us >= MAX_COST_US and small_client != client and loop.time() - small_at_s < _RECENT_S:
            # Another connection is sending small batches. Leave it as much time as this batch has cost.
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
        """Start one large batch or a few small ones. Building a command can take a whole iteration."""
        self._is_scheduled = False

        budget_tasks = _SMALL_TASKS
        while budget_tasks > 0 and self._waiting:
            if self._total_us >= MAX_COST_US and self._ahead_us > 0:
                break  # The log is busy. `_free` schedules the next attempt.

            client, start, task_count, size_bytes = self._waiting.pop()
            self._buffer.release(get_tenant(client), size_bytes)
            budget_tasks -= max(task_count, size_bytes // FREE_BYTES)

            # Scheduling comes first, so that the other batches start even if `start` raises.
            self._schedule()
            start()
            self._ahead_us = self._total_us
