"""Looks for rare problems in all namespaces once a minute, and repairs or logs them."""

import asyncio
from itertools import count
from typing import Final

import structlog

from z4sql.server.delivery.context import DeliveryContext
from z4sql.server.delivery.maintenance.pacing import IDLE_RATIO, list_names
from z4sql.server.delivery.maintenance.retention import Retention
from z4sql.server.delivery.queues.collection import DueQueues
from z4sql.tasks.formats.keys import namespace_prefix
from z4sql.tasks.formats.record import State
from z4sql.tasks.ordering.due import cursor_before
from z4sql.tasks.tables.namespaces import NamespaceSettings

_DUES_PER_STEP: Final = 256
_CHECK_S: Final = 60.0
_CHECKS_PER_FULL_CHECK: Final = 5
"""How often the search for missed tasks discards the low watermarks, because a wrong one hides tasks."""
_ARCHIVE_LATE_S: Final = 60
"""How long archiving may delay a task's deletion before a warning is logged, in seconds."""
_MISSED_AFTER_US: Final = 2_000_000
_RECENT_US: Final = 120_000_000
_CHECK_SPAN_US: Final = 4_000_000
"""The span of due times that one step of the search for missed tasks covers, in microseconds.

The search yields to the event loop between steps. Only the most recent `_RECENT_US` of the index is divided
into steps, because recent deliveries leave tombstones that slow a scan down. The older part is scanned in a
single step, which starts at the low watermark.
"""

_log = structlog.get_logger()


class PeriodicChecks:
    """A background job on the leader that finds missed tasks, outdated lanes and blocked deletions."""

    def __init__(self, context: DeliveryContext, queues: DueQueues, retention: Retention) -> None:
        self._context = context
        self._queues = queues
        self._retention = retention
        self._loop = asyncio.get_running_loop()

    async def run(self) -> None:
        """Repeat the checks until canceled."""
        for check_number in count(1):
            await asyncio.sleep(_CHECK_S)
            is_full_check = check_number % _CHECKS_PER_FULL_CHECK == 0

            for name in list_names(self._queues.names):
                if is_full_check:
                    self._context.due.discard_low_watermarks(namespace_prefix(name.encode()))
                self._check_archive(name, self._context.settings(name))
                if self._retention.take_holding(name):
                    _log.warning("retention_waits_for_worker", namespace=name)
                self._retention.recheck(name)

                worked_s = await self._check_missed(name)
                await asyncio.sleep(worked_s * IDLE_RATIO)

            await self._retention.clean_up_scopes()

    def _check_archive(self, name: str, settings: NamespaceSettings) -> None:
        """Log a warning if a namespace's old tasks cannot be deleted because archiving has fallen behind."""
        context = self._context
        archive = context.reader.archive(name)
        if archive is None:
            return

        before_us = context.builder.stamp_us() - (settings.retention_seconds + _ARCHIVE_LATE_S) * 1_000_000
        if context.reader.find_unarchived_us(name, archive, before_us) is not None:
            _log.warning("retention_waits_for_archive", namespace=name, location=archive.location)

    async def _check_missed(self, name: str) -> float:
        """Search for due tasks that a namespace's delivery queue has skipped, as a safeguard against bugs.

        If there are any, log an error and move the queue's scan position back so that it delivers them.

        The search can be slow, because it must skip the deletion markers that recently delivered tasks have
        left in the index. It therefore yields to the event loop regularly, and returns its working time.
        """
        context = self._context
        namespace = name.encode()
        self._queues.reload_levels(name)

        counts = context.reader.counts(name)
        if not counts[State.SCHEDULED] and not counts[State.LEASED]:
            return 0.0

        # Each span starts where the previous one ends. The first one covers everything before `from_us`.
        until_us = context.builder.stamp_us() - _MISSED_AFTER_US
        from_us = until_us - _RECENT_US
        span_ends_us = [*range(from_us, until_us, _CHECK_SPAN_US), until_us]

        worked_s = 0.0
        after: bytes | None = None
        for end_us in span_ends_us:
            if self._queues.get_cursor(name) is None:
                break

            started_s = self._loop.time()
            found = context.due.due(namespace, after=after, until_us=end_us, limit=_DUES_PER_STEP)
            missed = self._queues.recover_missed(name, found)
            if missed:
                _log.error("due_tasks_missed", namespace=name, count=missed)
            after = cursor_before(namespace, end_us)
            worked_s += self._loop.time() - started_s

            await asyncio.sleep(0)
        return worked_s
