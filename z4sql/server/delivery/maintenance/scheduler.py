"""Creates the tasks of recurring schedules when they are due.

Due schedules wait in a priority queue. A schedule that has just become due takes precedence over one that is
catching up on missed runs or being retried, and namespaces are served round-robin. Each schedule has at most
one Raft command in flight.

The scheduler limits both its time per event loop iteration and the total size of its in-flight commands. This
keeps it from stalling the peer or filling the Raft log's proposal queue.
"""

import asyncio
import heapq
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import structlog

from raftcore import NotAccepted, PayloadTooLarge, RaftError
from z4sql.server.delivery.context import DeliveryContext
from z4sql.server.delivery.maintenance.schedule_edits import include_past_edits
from z4sql.server.delivery.queues.new_tasks import NewTaskLeases
from z4sql.tasks.commands.schedules import ON_TIME_US, SET_BACK_US, ScheduleCommands, find_due_occurrences
from z4sql.tasks.formats.clock_steps import ClockSteps
from z4sql.tasks.formats.keys import BIAS
from z4sql.tasks.tables.effects import Effects
from z4sql.tasks.tables.schedules import Schedule, load_schedule, scan_occurrences, schedule_names

_POLL_S: Final = 0.5
"""How often the schedule index is rescanned to detect changed schedules or clock changes, in seconds."""
_SLICE_S: Final = 0.004
"""The maximum time spent finding due schedules in one event loop iteration, in seconds.

Building the commands that create their tasks may take the same amount of time again.
"""
_MAX_IN_FLIGHT_BYTES: Final = 128 << 10
"""The total size of in-flight Raft commands at which the scheduler stops proposing more, in bytes.

This size corresponds to about 1,000 small tasks.
"""
_BUSY_PAUSE_S: Final = 0.05
_RETRY_S: Final = 2.0
"""The delay before a failed schedule is tried again."""

_log = structlog.get_logger()


@dataclass(slots=True, order=True)
class _DueSchedule:
    """An entry in the scheduler's priority queue, for a due schedule whose tasks have not been created yet.

    Entries are handled in ascending order of ``attempts``, then ``rank``, then ``due_us``.

    Times are wall-clock times.

    Attributes:
        attempts: The number of times that the scheduler has handled the schedule since it became due, plus 1
            if the schedule was late when it was queued.
        rank: The schedule's position among the waiting schedules of its namespace when it was queued. Sorting
            by rank serves the namespaces round-robin.
        due_us: The time at which the schedule became due.
        key: The storage key of the schedule.
        namespace: The namespace of the schedule.
        logged: The kind of problem that was last logged for the schedule. It is saved so that retries do not
            log the same problem again.
    """

    attempts: int
    rank: int
    due_us: int
    key: bytes
    namespace: str
    logged: str = field(default="", compare=False)


class Scheduler:
    """A background job on the leader that creates the tasks of recurring schedules.

    The scheduler's state is only a cache, so nothing is lost when the leader changes.
    """

    def __init__(self, context: DeliveryContext, new_tasks: NewTaskLeases) -> None:
        self._new_tasks = new_tasks
        self._context = context
        self._commands = ScheduleCommands(context.builder)
        self._loop = asyncio.get_running_loop()

        self._queue: list[_DueSchedule] = []
        self._due_keys: set[bytes] = set()
        self._due_counts: Counter[str] = Counter()
        self._in_flight_bytes = 0

        self._cursor: tuple[int, bytes] | None = None
        """The due time and key of the last schedule read from the index. The next scan resumes there."""
        self._low_watermark_us = -BIAS
        """A lower bound for the run times in the index. Every earlier run has left a tombstone."""
        self._rewind_at_s = 0.0
        self._steps: ClockSteps | None = None
        self._reads_whole_index = False
        """True if the next scan must also check schedules that are not due yet.

        This is needed after the cluster's clock is set back, because next run times that were computed with
        the old clock may be too far in the future.
        """

        self._wake = asyncio.Event()
        self._running: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._running = asyncio.create_task(self._run(), name="scheduler")

    def stop(self) -> None:
        if self._running is not None:
            self._running.cancel()

    def on_applied(self, effects: Effects) -> None:
        self._low_watermark_us = min([self._low_watermark_us, *effects.run_times_us])

    async def _run(self) -> None:
        while True:
            self._wake.clear()
            try:
                wait_s = self._run_once()
            except Exception as error:
                self._context.failed(error)
                return

            if not wait_s:
                await asyncio.sleep(0)
                continue
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._wake.wait()

    def _run_once(self) -> float:
        """Propose tasks for the schedules that are due. Return the seconds to wait before the next call."""
        context = self._context
        wall_us = context.to_wall_us(context.builder.stamp_us())

        # After a change of the clock, the index is read again from its start.
        steps = context.state.clock()
        if steps is not self._steps:
            self._steps = steps
            self._cursor = None
            self._reads_whole_index = steps.set_back_us > SET_BACK_US

        wait_s = self._read_index(wall_us)
        if context.draining or not context.disks.has_disk_space:
            return wait_s
        return min(wait_s, self._propose_queued(wall_us))

    def _read_index(self, wall_us: int) -> float:
        """Find the schedules that have become due, and add them to the scheduler's queue.

        Return the number of seconds to wait before calling this method again.
        """
        deadline_s = time.perf_counter() + _SLICE_S
        if self._cursor is None:
            self._start_scan(wall_us)

        wait_s = _POLL_S
        start = self._cursor or (self._low_watermark_us, b"")
        for at_us, key in scan_occurrences(self._context.store, start):
            if at_us > wall_us and not self._reads_whole_index:
                wait_s = min((at_us - wall_us) / 1e6, _POLL_S)
                break

            self._cursor = (at_us, key)
            if key not in self._due_keys:
                self._add_due(key, at_us, wall_us)
            if time.perf_counter() > deadline_s:
                return 0

        # A schedule may have been inserted before the cursor, so the scan regularly starts again.
        if self._reads_whole_index or self._loop.time() >= self._rewind_at_s:
            self._cursor = None
            self._reads_whole_index = False
        return wait_s

    def _start_scan(self, wall_us: int) -> None:
        """Advance the low watermark to the earliest run in the index, and report how late that run is."""
        runs = scan_occurrences(self._context.store, (self._low_watermark_us, b""))
        latest_possible_us = BIAS - 1
        self._low_watermark_us, _ = next(runs, (latest_possible_us, b""))

        late_us = max(wall_us - self._low_watermark_us, 0)
        self._context.observer.record_schedule_lateness(late_us / 1e6)
        self._rewind_at_s = self._loop.time() + _POLL_S

    def _propose_queued(self, wall_us: int) -> float:
        """Propose the Raft commands that create the tasks of the queued schedules.

        Return the number of seconds to wait before calling this method again.
        """
        deadline_s = time.perf_counter() + _SLICE_S
        while self._queue and self._in_flight_bytes < _MAX_IN_FLIGHT_BYTES:
            due = heapq.heappop(self._queue)
            try:
                self._propose(due, wall_us)
            except Exception as error:
                is_log_busy = isinstance(error, NotAccepted) and not isinstance(error, PayloadTooLarge)
                if is_log_busy:
                    heapq.heappush(self._queue, due)
                    return _BUSY_PAUSE_S
                self._retry_later(due, error)

            if time.perf_counter() > deadline_s:
                return 0
        return _POLL_S

    def _propose(self, due: _DueSchedule, wall_us: int) -> None:
        """Propose the creation of a schedule's due tasks, or stop tracking the schedule if nothing is due."""
        context = self._context
        schedule = load_schedule(context.store, due.key)
        if schedule is not None:
            schedule = include_past_edits(schedule, context.reader)
        if schedule is None or not self._needs_command(schedule, wall_us):
            self._remove_due(due)
            return

        quotas = context.reader.quotas_covering(schedule.namespace)
        command = self._commands.create_due_tasks(schedule, quotas)
        size_bytes = len(command)
        steps = context.state.clock()

        def on_applied(result: bytes | RaftError) -> None:
            self._in_flight_bytes -= size_bytes
            if isinstance(result, PayloadTooLarge):
                self._retry_later(due, result)
                return

            # Whether or not the command succeeded, the stored schedule shows what remains to be done.
            advanced = load_schedule(context.store, due.key)
            if advanced is not None:
                newly_skipped = Counter(advanced.skipped) - Counter(schedule.skipped)
                for cause, count in newly_skipped.items():
                    context.observer.record_skipped(due.namespace, cause, count)

            is_due = advanced is not None and advanced.is_due(self._commands.wall_us())
            has_clock_changed = context.state.clock() is not steps
            if is_due or has_clock_changed:
                due.attempts += 1
                self._enqueue(due)
            else:
                self._remove_due(due)
                self._wake.set()

        self._new_tasks.propose(command, context.guard(on_applied))
        self._in_flight_bytes += size_bytes

        late_us = schedule.lateness_us(wall_us)
        if late_us >= ON_TIME_US and not due.logged:
            due.logged = "late"
            _log.warning(
                "schedule_late", namespace=due.namespace, schedule=schedule.name, late_s=late_us / 1e6
            )

    def _needs_command(self, schedule: Schedule, wall_us: int) -> bool:
        """Return True if ``schedule`` is due, or if a clock change has made its next run time incorrect."""
        if schedule.is_due(wall_us):
            return True
        was_clock_wrong = self._context.state.clock().set_back_us > SET_BACK_US
        return was_clock_wrong and find_due_occurrences(schedule, wall_us).next_us != schedule.next_us

    def _retry_later(self, due: _DueSchedule, error: Exception) -> None:
        kind = type(error).__name__
        if due.logged != kind:
            due.logged = kind
            _, name = schedule_names(due.key)
            _log.error("schedule_failed", namespace=due.namespace, schedule=name, reason=f"{kind}: {error}")

        due.attempts += 1
        self._loop.call_later(_RETRY_S, self._enqueue, due)

    def _add_due(self, key: bytes, due_us: int, wall_us: int) -> None:
        """Queue a schedule, and track it until `_remove_due`, even while its command is in flight."""
        namespace, _ = schedule_names(key)
        # A late schedule starts at 1, so that schedules that are on time go first.
        attempts = 1 if wall_us - due_us >= ON_TIME_US else 0
        rank = self._due_counts[namespace]

        self._enqueue(_DueSchedule(attempts, rank, due_us, key, namespace))
        self._due_keys.add(key)
        self._due_counts[namespace] += 1

    def _remove_due(self, due: _DueSchedule) -> None:
        self._due_keys.remove(due.key)
        self._due_counts[due.namespace] -= 1
        if not self._due_counts[due.namespace]:
            del self._due_counts[due.namespace]

    def _enqueue(self, due: _DueSchedule) -> None:
        heapq.heappush(self._queue, due)
        self._wake.set()
