"""Sends the progress that a handler reports, without blocking the handler."""

import asyncio
from contextlib import suppress
from typing import Final, Protocol

from z4sql.client.consumer.leases import AsyncDelivery
from z4sql.client.consumer.outbox import Outcome
from z4sql.client.errors import Z4Error
from z4sql.client.runtime.worker_log import log

_INTERVAL_S: Final = 0.2
"""The minimum time between two progress updates of a task, in seconds.

If the handler reports more often, only the newest value is sent.
"""


class ProgressSink(Protocol):
    """An object that receives the progress that a handler reports."""

    def report(self, progress: str) -> None:
        """Forward `progress` without waiting for the cluster. This method is thread-safe."""


class ProgressReporter:
    """Sends a task's most recent progress to the cluster. Create it on the consumer's event loop."""

    def __init__(self, delivery: AsyncDelivery) -> None:
        self._delivery = delivery
        self._loop = asyncio.get_running_loop()
        self._newest: str | None = None
        self._sent: str | None = None
        self._is_active = False
        """Whether `_send_periodically` is running or about to start."""
        self._sending: asyncio.Task[None] | None = None

    def report(self, progress: str) -> None:
        """Send `progress` soon, unless a newer report replaces it. Any thread may call this method."""
        self._newest = progress
        if not self._is_active:
            self._is_active = True
            with suppress(RuntimeError):  # The loop is closed.
                self._loop.call_soon_threadsafe(self._start)

    async def flush(self) -> None:
        """Queue the newest report, so that it precedes the ack or nack that the caller sends next."""
        if self._newest != self._sent:
            self._start()
            await asyncio.sleep(0)

    async def _send(self) -> None:
        progress = self._newest
        if progress == self._sent or self._delivery.is_settled:
            return
        self._sent = None
        try:
            if await self._delivery.report_progress(progress) is Outcome.UNKNOWN:
                return
        except Z4Error as error:
            log.warning("progress_rejected task=%s: %s", self._delivery.task.id, error)
        self._sent = progress

    def _start(self) -> None:
        self._sending = asyncio.create_task(self._send_periodically())

    async def _send_periodically(self) -> None:
        await self._send()
        await asyncio.sleep(_INTERVAL_S)
        self._is_active = False
        if self._newest != self._sent and not self._delivery.is_settled:
            self._is_active = True
            self._start()
