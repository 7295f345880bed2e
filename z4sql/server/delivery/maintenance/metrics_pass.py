"""Reports the task counts and ages of all namespaces, and discards the state of deleted namespaces."""

import asyncio
from typing import Final

from z4sql.server.delivery.context import DeliveryContext
from z4sql.server.delivery.leases.attempts import AttemptMonitor
from z4sql.server.delivery.maintenance.due_counter import DueCounter
from z4sql.server.delivery.maintenance.pacing import Pacer, choose_pause_s, list_names
from z4sql.server.delivery.maintenance.retention import Retention
from z4sql.server.delivery.queues.collection import DueQueues
from z4sql.tasks.formats.keys import level_prefix, namespace_prefix
from z4sql.tasks.formats.record import STATE_NAMES
from z4sql.tasks.ordering.lanes import LEVELS
from z4sql.tasks.ordering.waits import OVERDUE_US, Waits
from z4sql.tasks.tables.namespaces import NamespaceSettings

_METRICS_INTERVAL_S: Final = 2.0


class MetricsPass:
    """A background job on the leader that reports each namespace to the metrics observer."""

    def __init__(
        self,
        context: DeliveryContext,
        queues: DueQueues,
        attempts: AttemptMonitor,
        retention: Retention,
        pacer: Pacer,
    ) -> None:
        self._context = context
        self._queues = queues
        self._attempts = attempts
        self._retention = retention
        self._pacer = pacer

        self._loop = asyncio.get_running_loop()
        self._due_counter = DueCounter(context.state, context.due)
        self.overdue_us: dict[str, int] = {}
        """The age of the oldest due task that no lane blocks, for each namespace that is not paused."""

    async def run(self) -> None:
        """Repeat the metrics pass until canceled."""
        last_pass_s = self._loop.time()
        worked_s = 0.0
        while True:
            await asyncio.sleep(choose_pause_s(worked_s))
            worked_s = 0.0

            is_too_early = self._loop.time() - last_pass_s < _METRICS_INTERVAL_S
            if is_too_early:
                continue
            if not self._retention.has_unfinished_scan and self._pacer.can_rest(
                last_pass_s, self._queues.names
            ):
                continue

            last_pass_s = self._loop.time()
            worked_s = await self._report_all_namespaces()

    async def _report_all_namespaces(self) -> float:
        """Run one metrics pass, and return its working time in seconds."""
        context = self._context
        self._pacer.on_metrics_pass_started()
        worked_s = 0.0

        # A namespace that has state here but is no longer listed has been deleted.
        deleted = {*self._retention.visited_names, *self.overdue_us}
        for name in list_names(self._queues.names):
            deleted.discard(name)

            started_s = self._loop.time()
            self._report_namespace(name, context.settings(name))
            worked_s += self._loop.time() - started_s

            running_s = await self._attempts.find_longest_s(namespace_prefix(name.encode()))
            if running_s:
                context.observer.record_longest_attempt(name, running_s)
            await asyncio.sleep(0)

        for name in deleted:
            self.overdue_us.pop(name, None)
            self._retention.discard_namespace(name)
        context.observer.on_metrics_pass_complete()
        return worked_s

    def _report_namespace(self, name: str, settings: NamespaceSettings) -> None:
        """Report a namespace's task counts and the age of its oldest due task to the metrics observer."""
        context = self._context
        monotonic_us = context.builder.stamp_us()
        ns_prefix = namespace_prefix(name.encode())

        if context.due.has_levels(ns_prefix, LEVELS):
            for level in range(1, LEVELS):
                context.due.advance_low_watermark(level_prefix(ns_prefix, level), monotonic_us)

        start = self._retention.get_scan_start(name)
        due_tasks, waits = self._due_counter.estimate(name, monotonic_us, start)
        age_us = 0
        if settings.is_paused(context.to_wall_us(monotonic_us)):
            self.overdue_us.pop(name, None)
        elif not due_tasks:
            self.overdue_us[name] = 0
        else:
            waits = waits.including(context.due.find_first_us(name.encode(), monotonic_us, start))
            self.overdue_us[name] = max(monotonic_us - waits.ready_us, 0)
            age_us = self._measure_age_us(name, settings, waits, monotonic_us)

        counts = {STATE_NAMES[state]: tasks for state, tasks in context.reader.counts(name).items()}
        if counts["leased"]:
            self._pacer.on_leased_task_found()

        context.observer.record_task_counts(name, counts, age_us / 1e6, due_tasks)

    def _measure_age_us(self, name: str, settings: NamespaceSettings, waits: Waits, monotonic_us: int) -> int:
        """Return the value of the age metric. It omits the expected waits, which must not page anyone."""
        if settings.max_concurrency == 0:
            return 0

        if settings.rate_limit:
            lane = self._context.reader.lane(name)
            next_start_us = lane.starts_from_us(0, lane.limits(settings), monotonic_us)
            if next_start_us > monotonic_us - OVERDUE_US:
                return 0
        return max(monotonic_us - min(waits.ready_us, waits.limited_us), 0)
