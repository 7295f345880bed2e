"""Monitors running tasks on the leader, enforces their timeouts, and reports revoked leases."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import cache
from typing import Final

from z4sql.delivery.consumer import Consumer
from z4sql.delivery.context import DeliveryContext
from z4sql.delivery.leases import LeaseTable, TaskLease
from z4sql.tasks.keys import SUFFIX_BYTES

_PAUSE_S: Final = 0.25
_IDLE_RATIO: Final = 50
"""How many times longer the monitor sleeps than its last scan for timeouts took, to limit CPU use."""
_LEASES_PER_STEP: Final = 5_000
_GRACE_US: Final = 250_000
"""How long the leader waits after a task's timeout before it fails the task, in microseconds.

The delay lets the worker report the timeout first. The worker's report is more useful than the leader's,
because it includes a traceback.
"""


class AttemptMonitor:
    """A background job on the leader that fails tasks that have run longer than their timeout.

    The monitor also notifies consumers when their leases are revoked.
    """

    def __init__(self, context: DeliveryContext, leases: LeaseTable) -> None:
        self.longest_s: dict[bytes, float] = {}
        """The run time of the longest-running task in each namespace, in seconds, as of the last check.

        The keys are namespace names, each preceded by a length byte.
        """
        self._context = context
        self._leases = leases
        self._checking: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._checking = asyncio.create_task(self._run(), name="attempt monitor")

    def stop(self) -> None:
        if self._checking is not None:
            self._checking.cancel()

    def notify(self, consumers: Iterable[Consumer]) -> None:
        """Notify consumers of the leases that were revoked since the last call.

        Each consumer in ``consumers`` is notified only of its own leases.
        """
        if tokens := self._context.state.revoked().take_new():
            for consumer in consumers:
                # A consumer may hold a lease of an earlier leader, which only its claim lists.
                consumer.notify_revoked(tokens & consumer.held.keys() | tokens & consumer.claim.held)

    async def _run(self) -> None:
        pause_s = _PAUSE_S
        while True:
            await asyncio.sleep(pause_s)
            try:
                pause_s = max(_PAUSE_S, await self._check() * _IDLE_RATIO)
            except Exception as error:
                self._context.failed(error)
                return

    async def _check(self) -> float:
        """Fail every running task that has timed out, and return how many seconds the check took."""
        loop, worked_s = asyncio.get_running_loop(), 0.0
        self._leases.expire_revoked()
        leases, longest_s = self._leases.oldest(len(self._leases)), dict[bytes, float]()
        get_timeout_ms = cache(self._get_timeout_ms)
        for at in range(0, len(leases), _LEASES_PER_STEP):
            started_s, now_us = loop.time(), self._context.builder.stamp_us()
            for lease in filter(self._is_running, leases[at : at + _LEASES_PER_STEP]):
                ns_prefix, age_us = lease.task_key[:-SUFFIX_BYTES], now_us - lease.started_us
                longest_s[ns_prefix] = max(longest_s.get(ns_prefix, 0.0), age_us / 1e6)
                timeout_ms = get_timeout_ms(ns_prefix, lease.timeout_ms)
                if timeout_ms and age_us >= timeout_ms * 1000 + _GRACE_US:
                    self._leases.time_out(lease, timeout_ms)
            worked_s += loop.time() - started_s
            await asyncio.sleep(0)
        self.longest_s = longest_s
        return worked_s

    def _is_running(self, lease: TaskLease) -> bool:
        return lease.is_running and lease.token not in self._context.state.revoked().leases

    def _get_timeout_ms(self, ns_prefix: bytes, consumer_ms: int) -> int:
        """Return the timeout for one attempt at a task, in milliseconds, or 0 if there is no timeout.

        Both the namespace and the consumer (``consumer_ms``) can set a timeout. If both do, the shorter one
        applies.
        """
        if self._context.builder.cluster_version() < 4:
            return 0
        namespace_ms = self._context.settings(ns_prefix[1:].decode()).attempt_timeout_ms
        return min(namespace_ms or consumer_ms, consumer_ms or namespace_ms)
