"""Expires leases and tasks, and deletes finished tasks when their retention period ends.

Three background loops visit the namespaces. The *sweep* expires and deletes, the *survey* updates metrics,
and the *check* looks for rare problems. The last two can take minutes with many namespaces, so the sweep does
not wait for them. To limit CPU use, each loop sleeps for at least its working time multiplied by
`_IDLE_RATIO`. While nothing is written and no task is running, many namespaces are visited less often.
The sweep skips the namespaces in which nothing can expire soon.
"""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import cycle, islice
from typing import Final
from zlib import crc32

import structlog

from raftcore import NotAccepted, RaftError
from z4sql.patterns import WILDCARD_BYTES
from z4sql.server.delivery.context import DeliveryContext
from z4sql.server.delivery.leases.attempts import AttemptMonitor
from z4sql.server.delivery.leases.leases import LeaseTable
from z4sql.server.delivery.maintenance.due_counter import DueCounter
from z4sql.server.delivery.maintenance.sweep_list import SweepList
from z4sql.server.delivery.queues.collection import DueQueues
from z4sql.server.delivery.queues.levels import Level
from z4sql.tasks.commands.costs import BULK_STEP_ITEMS
from z4sql.tasks.formats.clock_steps import ClusterMoment
from z4sql.tasks.formats.keys import (
    level_number,
    level_prefix,
    namespace_of_level,
    namespace_prefix,
    suffix_of,
)
from z4sql.tasks.formats.record import FINISHED, STATE_NAMES, Record, State
from z4sql.tasks.formats.results import QUOTA_MEASURING
from z4sql.tasks.ordering.due import Due, cursor_before
from z4sql.tasks.ordering.gates import is_left_closed
from z4sql.tasks.ordering.lanes import EXPIRING, LEVELS, find_next_lane_owner, lanes_in
from z4sql.tasks.tables.archives import position_us, read_archive_progress
from z4sql.tasks.tables.effects import Insertion
from z4sql.tasks.tables.holds import read_holds
from z4sql.tasks.tables.namespaces import NamespaceSettings
from z4sql.tasks.transitions.retirement import MAX_RETIRED, retire_outcome

_PAUSE_S: Final = 0.5
_RETRY_S: Final = 0.02
_IDLE_RATIO: Final = 10
_QUIET_PAUSE_PER_NAMESPACE_S: Final = 0.05
_MAX_QUIET_PAUSE_S: Final = 10.0
_SUSPENSION_PER_NAMESPACE_S: Final = 0.05
"""How long the sweep skips an idle namespace, in seconds for each namespace of the cluster."""
_MAX_IDLE_TASKS: Final = 32
"""The largest backlog that is read to find out whether a namespace is idle."""
_DUES_PER_STEP: Final = 256
_STEPS_PER_ROUND: Final = 20
_DELETIONS_PER_ROUND: Final = 20_000
_STEPS_PER_APPLICATION: Final = 250
"""The steps after which a sweep leaves the remaining namespaces of an application for the next sweep."""
_LANES_PER_STEP: Final = 256
_STEP_S: Final = 0.05
"""The threshold for detecting a jump in cluster time relative to the event loop's clock, in seconds.

A jump occurs if the machine was suspended or the cluster time was adjusted.
"""
_CHECK_S: Final = 60.0
_CHECKS_PER_FULL_CHECK: Final = 5
"""How often the search for missed tasks discards the floors, because a wrong floor would hide a task."""
_ARCHIVE_LATE_S: Final = 60
"""How long archiving may delay a task's deletion before a warning is logged, in seconds."""
_SURVEY_S: Final = 2.0
_MISSED_AFTER_US: Final = 2_000_000
_RECENT_US: Final = 120_000_000
_CHECK_SPAN_US: Final = 4_000_000
"""The span of due times that one step of the search for missed tasks covers, in microseconds.

The search yields to the event loop between steps. Only the most recent `_RECENT_US` of the index is divided
into steps, because recent deliveries leave tombstones that slow a scan down. The older part is scanned in a
single step, which starts at the floor.
"""

_log = structlog.get_logger()


@dataclass(slots=True)
class _Examined:
    """The due tasks before `cursor`, of which none expires before the wall-clock time `until_us`."""

    cursor: bytes
    until_us: float = math.inf


def _list_names(names: list[str], start: str = "", prefix: str = "") -> Iterator[str]:
    """Yield the sorted ``names`` with ``prefix`` from ``start`` on. They may change between two yields."""
    while (at := bisect_left(names, start)) < len(names) and names[at].startswith(prefix):
        start = names[at] + "\0"
        yield names[at]


class Retention:
    """A background job on the leader that expires leases and tasks, and deletes old finished tasks."""

    def __init__(
        self,
        context: DeliveryContext,
        leases: LeaseTable,
        queues: DueQueues,
        due_counter: DueCounter,
        attempts: AttemptMonitor,
    ) -> None:
        self._attempts = attempts
        self._due_counter = due_counter
        self._context = context
        self._leases = leases
        self._queues = queues
        self._positions: dict[str, bytes | None] = {}
        """For each namespace, the cursor at which the scan of its due tasks resumes."""
        self._examined: dict[bytes, _Examined] = {}
        """For each namespace's key prefix, the part of its backlog that the next scan can skip."""
        self._expiring: dict[bytes, Level] = {}
        """For each namespace's key prefix, a reader for the index that orders tasks by expiry time.

        That index contains only tasks that have a priority, a group or a limit key.
        """
        self._key_limits: dict[str, tuple[float | None, ...]] = {}
        """The per-key concurrency and rate limits of each namespace, as last read from its settings.

        They are saved so that a change of the settings can be detected.
        """
        self._lane_cursors: dict[str, bytes] = {}
        """For each namespace whose lanes the sweep must check, the name after which it continues."""
        self._holding: set[str] = set()
        """The namespaces in which a task was not deleted, so that their records must be checked for holds."""
        self.overdue_us: dict[str, int] = {}
        """The age of each namespace's oldest due task at its last survey. It is 0 during a pause."""
        self._loop = asyncio.get_running_loop()
        self.sweep_list = SweepList(queues.names)
        self._unswept: dict[str, str] = {}
        """The next namespace to sweep, for each application that the last sweep did not finish."""
        self._quiet_index: int | None = None
        """The applied index at the start of the last survey, or None if that survey found a leased task."""
        self._worked_s = 0.0
        """The working time of the current sweep."""
        self._loops: list[asyncio.Task[None]] = []

    def start(self) -> None:
        for loop in (self._run_sweeps, self._run_surveys, self._run_checks):
            self._loops.append(asyncio.create_task(self._guard(loop), name="task retention"))

    def stop(self) -> None:
        for loop in self._loops:
            loop.cancel()
        self.sweep_list.resume_all()  # This cancels its timers.

    def reset(self) -> None:
        """Discard all saved scan positions, because a change of the cluster's clock has invalidated them."""
        self._positions.clear()
        self._examined.clear()
        self._expiring.clear()
        self.sweep_list.resume_all()

    def on_insert(self, insertion: Insertion) -> None:
        """Move the saved scan positions back, so that later scans find the new index entries."""
        level = insertion.level
        self.sweep_list.resume(namespace_of_level(level))
        if examined := self._examined.get(level):
            examined.cursor = min(examined.cursor, insertion.cursor)
        if level_number(level) == EXPIRING and namespace_of_level(level) in self._expiring:
            self._expiring[namespace_of_level(level)].on_insert(insertion.cursor)

    def _scan_start(self, name: str) -> bytes | None:
        """Return a cursor before all due tasks of a namespace, or None to scan from the start."""
        floor = self._context.due.get_floor(namespace_prefix(name.encode()))
        return max(self._queues.get_cursor(name) or b"", floor or b"") or None

    async def _guard(self, loop: Callable[[], Awaitable[None]]) -> None:
        try:
            await loop()
        except Exception as error:
            self._context.failed(error)

    def _can_rest(self, visited_s: float, names: list[str]) -> bool:
        """Return True if the cluster is idle, and a loop that last ran at ``visited_s`` need not run yet."""
        pause_s = min(len(names) * _QUIET_PAUSE_PER_NAMESPACE_S, _MAX_QUIET_PAUSE_S)
        is_quiet = self._context.state.applied_index() == self._quiet_index and not self._positions
        return is_quiet and self._loop.time() - visited_s < pause_s

    async def _run_sweeps(self) -> None:
        ahead_s, swept_s = self._context.builder.monotonic_us() / 1e6 - self._loop.time(), -math.inf
        while True:
            self._worked_s = 0.0
            self._leases.survey()
            previous_s, ahead_s = ahead_s, self._context.builder.monotonic_us() / 1e6 - self._loop.time()
            if abs(ahead_s - previous_s) > _STEP_S:
                self._queues.wake_all()
                self.sweep_list.resume_all()
            if not self._can_rest(swept_s, self.sweep_list.names):
                swept_s = self._loop.time()
                await self._measure_quotas()
                await self._sweep()
            await asyncio.sleep(max(_PAUSE_S, self._worked_s * _IDLE_RATIO))

    async def _sweep(self) -> None:
        """Give each application one turn, so that one with many namespaces does not delay the others."""
        unswept, self._unswept, start = self._unswept, {}, ""
        names = self.sweep_list.names
        while first := next(_list_names(names, start), ""):
            application, dot, _ = first.partition(".")
            # The next application starts at a slash or later, which is the character after the dot.
            start, steps = application + ("/" if dot else "\0"), 0
            for name in (
                _list_names(names, unswept.get(application, first), application + dot) if dot else [first]
            ):
                if steps >= _STEPS_PER_APPLICATION:
                    self._unswept[application] = name
                    break
                steps += await self._sweep_namespace(name)

    async def _run_surveys(self) -> None:
        surveyed_s, worked_s = self._loop.time(), 0.0
        while True:
            await asyncio.sleep(max(_PAUSE_S, worked_s * _IDLE_RATIO))
            worked_s = 0.0
            if self._loop.time() - surveyed_s < _SURVEY_S or self._can_rest(surveyed_s, self._queues.names):
                continue
            surveyed_s, self._quiet_index = self._loop.time(), self._context.state.applied_index()
            deleted = self._key_limits.keys() | self.overdue_us.keys()
            for name in _list_names(self._queues.names):
                deleted.discard(name)
                started_s = self._loop.time()
                self._survey(name, self._context.settings(name))
                worked_s += self._loop.time() - started_s
                if running_s := await self._attempts.find_longest_s(namespace_prefix(name.encode())):
                    self._context.observer.record_longest_attempt(name, running_s)
                await asyncio.sleep(0)
            for name in deleted:
                self._holding.discard(name)
                for by_name in (self._positions, self.overdue_us, self._key_limits, self._lane_cursors):
                    by_name.pop(name, None)
                self._context.due.discard_floors(namespace_prefix(name.encode()))
                self._context.finished.discard_namespace(name.encode())
                for by_prefix in (self._examined, self._expiring):
                    by_prefix.pop(namespace_prefix(name.encode()), None)
            self._context.observer.on_survey_complete()

    async def _run_checks(self) -> None:
        for checks_left in cycle(reversed(range(_CHECKS_PER_FULL_CHECK))):
            await asyncio.sleep(_CHECK_S)
            for name in _list_names(self._queues.names):
                if not checks_left:
                    self._context.due.discard_floors(namespace_prefix(name.encode()))
                self._check_archive(name, self._context.settings(name))
                self._check_holds(name)
                self._lane_cursors.setdefault(name, b"")
                await asyncio.sleep(await self._check_missed(name) * _IDLE_RATIO)
            await self._check_scopes()

    async def _measure_quotas(self) -> None:
        """Continue to compute the initial usage of each new quota.

        When a quota is created, the tasks that already exist must be counted toward it. The SetQuota RPC
        starts this count, but the RPC can return or fail before the count is complete.
        """
        context, started_s = self._context, self._loop.time()
        names = [quota.name.decode() for quota in context.reader.quotas() if quota.is_measuring]
        self._worked_s += self._loop.time() - started_s
        for name in names:
            for _ in range(_STEPS_PER_ROUND):
                if await self._execute(context.builder.set_quota(name)) != QUOTA_MEASURING:
                    break

    async def _sweep_namespace(self, name: str) -> int:
        """Process one namespace: expire its overdue leases and tasks, and delete its old finished tasks.

        The amount of work per call is limited, so some may be left for the next call. Return the number of
        steps.
        """
        started_s, ns_prefix, steps = self._loop.time(), namespace_prefix(name.encode()), 1
        settings = self._context.settings(name)
        is_first_visit, worked_s = name not in self._key_limits, self._worked_s
        for _ in range(_STEPS_PER_ROUND):
            more = self._step(name, settings)
            self._worked_s += self._loop.time() - started_s
            await asyncio.sleep(0)
            if not more:
                break
            started_s, steps = self._loop.time(), steps + 1
        for _ in range(_DELETIONS_PER_ROUND // BULK_STEP_ITEMS):
            # A user may extend the retention between two steps.
            if not await self._delete_finished(name, self._context.settings(name)):
                break
            steps += 1
        self._expire_waiting(name, settings)
        await self._attempts.apply_timeout(ns_prefix, settings.attempt_timeout_ms)
        limits = settings.max_concurrency_per_key, settings.rate_limit_per_key, settings.burst_per_key
        if self._key_limits.get(name) != limits:
            self._key_limits[name], self._lane_cursors[name] = limits, b""
        for _ in range(_STEPS_PER_ROUND):
            after = self._lane_cursors.pop(name, None)
            if after is None or (after := await self._check_lanes(ns_prefix, settings, after)) is None:
                break
            self._lane_cursors[name], steps = after, steps + 1
        started_s = self._loop.time()
        if self._suspend_if_idle(name, settings) and is_first_visit:
            # This work does not recur, and a pause for thousands of new namespaces would delay all others.
            self._worked_s = worked_s
        else:
            self._worked_s += self._loop.time() - started_s
        return steps

    def _suspend_if_idle(self, name: str, settings: NamespaceSettings) -> bool:
        """Suspend a namespace that was swept with ``settings`` and return True, unless it may need work soon.

        A namespace with tasks that are not due yet is never idle. Finding those tasks could take long,
        because every acknowledged lease leaves a tombstone among them.
        """
        context, namespace = self._context, name.encode()
        # The durations differ, so that the namespaces do not all return to the same sweep.
        duration_s = len(self._queues.names) * _SUSPENSION_PER_NAMESPACE_S * (1 + crc32(namespace) / 2**32)
        if duration_s <= _PAUSE_S or name in self._positions or name in self._lane_cursors:
            return False
        counts, now_us = context.reader.counts(name), context.builder.stamp_us()
        if counts[State.LEASED] or counts[State.SCHEDULED] > _MAX_IDLE_TASKS:
            return False
        if waiting := counts[State.SCHEDULED]:
            dues = context.due.due(namespace, after=self._scan_start(name), until_us=now_us, limit=waiting)
            if len(dues) < waiting:
                return False
            expiry_us = min(math.inf if due.expire_at_us is None else due.expire_at_us for due in dues)
            duration_s = min(duration_s, (expiry_us - context.clock_us(now_us)) / 1e6)
        retentions_s = [
            settings.effective_dead_retention_seconds if state is State.DEAD else settings.retention_seconds
            for state in FINISHED
            if counts[state]
        ]
        if duration_s <= 0 or context.settings(name) != settings:
            return False
        if retentions_s:
            finished_us = now_us + int((duration_s - min(retentions_s)) * 1e6)
            if context.finished.finished_before(namespace, finished_us, 1):
                return False
        self.sweep_list.suspend(name, duration_s)
        return True

    def _step(self, name: str, settings: NamespaceSettings) -> bool:
        """Scan the next batch of a namespace's due tasks for expired leases and expired tasks.

        Propose the Raft commands that record those expirations. Return True if more due tasks remain to be
        scanned.
        """
        context = self._context
        now_us = context.builder.stamp_us()
        now, ns_prefix = ClusterMoment(now_us, context.clock_us(now_us)), namespace_prefix(name.encode())
        after = self._positions.pop(name, None) or self._start_scan(name, now)
        if after is None:
            return False
        found, _, next_cursor = context.due.find_expirable(
            name.encode(), after=after, until_us=now_us, max_examined=_DUES_PER_STEP
        )
        examined = self._examined[ns_prefix]
        for due in found:
            # An expired lease is examined again, because the command that ends it may fail.
            examined.until_us = min(examined.until_us, 0 if due.lease_token else due.expire_at_us or 0)
        self._leases.leasable(found, settings, now)
        if next_cursor is None:
            return False
        self._positions[name] = next_cursor
        return True

    def _start_scan(self, name: str, now: ClusterMoment) -> bytes | None:
        """Return the cursor after which a namespace's due tasks must be examined, or None if it has none."""
        ns_prefix, end = namespace_prefix(name.encode()), cursor_before(name.encode(), now.monotonic_us + 1)
        previous = self._examined.pop(ns_prefix, None)
        if self._context.due.advance_floor(ns_prefix, now.monotonic_us) is None:
            return None
        _, first, _ = self._context.due.find_expirable(
            name.encode(), after=self._scan_start(name), until_us=now.monotonic_us, max_examined=1
        )
        if first is None:
            return None
        if previous is None or previous.until_us <= now.clock_us:
            previous = _Examined(first)
        self._examined[ns_prefix] = _Examined(end, previous.until_us)
        return max(first, previous.cursor)

    def _expire_waiting(self, name: str, settings: NamespaceSettings) -> None:
        """Expire a batch of waiting tasks whose ``expire_at`` time has passed.

        This method handles only tasks that have a priority, a group or a limit key, because they have a
        separate index of expiry times. `_step` expires all other tasks.
        """
        context, ns_prefix = self._context, namespace_prefix(name.encode())
        now_us = context.builder.stamp_us()
        now = ClusterMoment(now_us, context.clock_us(now_us))
        expiring = self._expiring.get(ns_prefix)
        if expiring is None:
            context.due.advance_floor(level := level_prefix(ns_prefix, EXPIRING), now_us)
            expiring = self._expiring[ns_prefix] = Level(context.due, level)
        expired: list[bytes] = []
        while len(expired) < MAX_RETIRED and expiring.first(now_us) is not None:
            expired.append(ns_prefix + suffix_of(expiring.take()))
        self._leases.leasable(
            [Due(task_key, now.clock_us, 0, now.clock_us) for task_key in expired], settings, now
        )

    async def _check_lanes(self, ns_prefix: bytes, settings: NamespaceSettings, after: bytes) -> bytes | None:
        """Apply changes to a namespace's concurrency and rate limits to the tasks that are already waiting.

        z4 stores one queue for each distinct ``group`` or ``limit_key`` value of the namespace's tasks. This
        method updates a batch of those queues and deletes the unused ones. It returns the next value of
        ``after``, or None at the end.
        """
        context, started_s = self._context, self._loop.time()
        now_us = context.builder.stamp_us()
        now = ClusterMoment(now_us, context.clock_us(now_us))
        lanes = list(islice(lanes_in(context.store, ns_prefix, after), _LANES_PER_STEP))
        outdated = [
            ns_prefix + lane.name
            for lane in lanes
            if not lane.is_up_to_date(settings, now) or is_left_closed(context.store, lane)
        ]
        self._worked_s += self._loop.time() - started_s
        has_failed = outdated and await self._execute(context.commands.refresh_lanes(outdated)) is None
        await asyncio.sleep(_RETRY_S if has_failed else 0)
        if has_failed:
            return after
        return lanes[-1].name if len(lanes) == _LANES_PER_STEP else None

    async def _check_scopes(self) -> None:
        """Delete the obsolete batches that are stored under a scope instead of a namespace."""
        owner = b""
        while owner := find_next_lane_owner(self._context.store, owner):
            after = b"" if owner.endswith(WILDCARD_BYTES) else None
            while after is not None:
                after = await self._check_lanes(owner, NamespaceSettings(), after)
            await asyncio.sleep(0)

    async def _execute(self, command: bytes) -> bytes | None:
        """Propose a command and return its result, or None if it was rejected or its outcome is unknown."""
        applied: asyncio.Future[bytes | None] = self._loop.create_future()

        def done(result: bytes | RaftError) -> None:
            if not applied.done():
                applied.set_result(result if isinstance(result, bytes) else None)

        try:
            self._context.propose(command, done)
        except NotAccepted:
            return None
        return await applied

    def _check_archive(self, name: str, settings: NamespaceSettings) -> None:
        """Log a warning if a namespace's old tasks cannot be deleted because archiving has fallen behind."""
        context, ns_prefix = self._context, namespace_prefix(name.encode())
        if (archive := read_archive_progress(context.store, ns_prefix)) is None:
            return
        late_s = (context.builder.stamp_us() - position_us(archive.after)) // 1_000_000
        if archive.after and late_s < settings.retention_seconds + _ARCHIVE_LATE_S:
            return
        until_us = context.builder.stamp_us() - (settings.retention_seconds + _ARCHIVE_LATE_S) * 1_000_000
        if context.finished.finished_before(name.encode(), until_us, 1):
            _log.warning("retention_waits_for_archive", namespace=name, location=archive.location)

    def _check_holds(self, name: str) -> None:
        if name in self._holding:
            self._holding.remove(name)
            _log.warning("retention_waits_for_worker", namespace=name)

    async def _check_missed(self, name: str) -> float:
        """Search for due tasks that a namespace's delivery queue has skipped, as a safeguard against bugs.

        If there are any, log an error and move the queue's scan position back so that it delivers them.

        The search can be slow, because it must skip the deletion markers that recently delivered tasks have
        left in the index. It therefore yields to the event loop regularly, and returns its working time.
        """
        context, worked_s = self._context, 0.0
        self._queues.reload_levels(name)
        self._expiring.pop(namespace_prefix(name.encode()), None)
        counts = context.reader.counts(name)
        if not (counts[State.SCHEDULED] or counts[State.LEASED]):
            return worked_s
        until_us = context.builder.stamp_us() - _MISSED_AFTER_US
        from_us = until_us - _RECENT_US
        edges = [*range(from_us, until_us, _CHECK_SPAN_US), until_us]
        for after_us, to_us in zip([None, *edges[:-1]], edges, strict=True):
            if self._queues.get_cursor(name) is None:
                break
            started_s = self._loop.time()
            after = None if after_us is None else cursor_before(name.encode(), after_us)
            found = context.due.due(name.encode(), after=after, until_us=to_us, limit=_DUES_PER_STEP)
            missed = self._queues.recover_missed(name, found)
            if missed:
                _log.error("due_tasks_missed", namespace=name, count=missed)
            worked_s += self._loop.time() - started_s
            await asyncio.sleep(0)
        return worked_s

    def _survey(self, name: str, settings: NamespaceSettings) -> None:
        """Report a namespace's task counts and the age of its oldest due task to the metrics observer.

        The age is reported as 0 while the namespace is paused.
        """
        context = self._context
        now_us, ns_prefix, age_us = context.builder.stamp_us(), namespace_prefix(name.encode()), 0
        levels = range(1, LEVELS) if context.due.has_levels(ns_prefix, LEVELS) else ()
        firsts_us = [context.due.advance_floor(level_prefix(ns_prefix, level), now_us) for level in levels]
        if not settings.is_paused(context.clock_us(now_us)):
            first = context.due.due(name.encode(), after=self._scan_start(name), until_us=now_us, limit=1)
            firsts_us += [due.due_us for due in first]
            age_us = now_us - min((us for us in firsts_us if us is not None), default=now_us)
        self.overdue_us[name] = age_us
        counts = {STATE_NAMES[state]: count for state, count in context.reader.counts(name).items()}
        if counts["leased"]:
            self._quiet_index = None
        due_tasks = self._due_counter.estimate(name, now_us, self._scan_start(name))
        context.observer.record_task_counts(name, counts, age_us / 1e6, due_tasks)

    async def _delete_finished(self, name: str, settings: NamespaceSettings) -> bool:
        """Delete a batch of finished tasks whose retention has ended, and return True if more may remain."""
        context = self._context
        started_s = self._loop.time()
        task_keys, has_more = self._find_deletable(name, settings)
        self._worked_s += self._loop.time() - started_s
        if not task_keys:
            if has_more:
                await asyncio.sleep(0)
            return has_more
        if (count := len(context.reader.fill_step(task_keys, BULK_STEP_ITEMS))) < len(task_keys):
            task_keys, has_more = task_keys[:count], True
        result = await self._execute(context.commands.retire(task_keys, ()))
        if result is None:
            return False
        if (deleted := retire_outcome(result).deleted) < len(task_keys) and self._has_held(name, task_keys):
            self._holding.add(name)
        context.observer.record_removed("retention", name, deleted)
        return has_more

    def _find_deletable(self, name: str, settings: NamespaceSettings) -> tuple[list[bytes], bool]:
        """Return the keys of a batch of tasks whose retention has ended, and True if more may remain."""
        context, namespace = self._context, name.encode()
        now_us = context.builder.stamp_us()
        others_us = now_us - settings.retention_seconds * 1_000_000
        dead_us = now_us - settings.effective_dead_retention_seconds * 1_000_000
        if (archive := read_archive_progress(context.store, namespace_prefix(namespace))) is not None:
            others_us, dead_us = (min(us, position_us(archive.after)) for us in (others_us, dead_us))
        if not context.reader.counts(name)[State.DEAD]:
            dead_us = others_us
        if name in self._holding:
            scan = partial(
                context.finished.scan_finished, namespace, limit=BULK_STEP_ITEMS // 2, skips_held=True
            )
            dead, has_more_dead = scan(dead_us, dead=True)
            others, has_more_others = scan(others_us, dead=False)
            return dead + others, has_more_dead or has_more_others
        # Past both retention periods, the state of a task does not matter.
        task_keys = context.finished.finished_before(namespace, min(others_us, dead_us), BULK_STEP_ITEMS)
        if task_keys or dead_us == others_us:
            return task_keys, len(task_keys) == BULK_STEP_ITEMS
        return context.finished.scan_finished(
            namespace, max(others_us, dead_us), BULK_STEP_ITEMS, dead=dead_us > others_us
        )

    def _has_held(self, name: str, task_keys: list[bytes]) -> bool:
        holds = read_holds(self._context.store, namespace_prefix(name.encode()))
        records = zip(task_keys, self._context.reader.records_at(task_keys), strict=True)
        return any(data is not None and holds.protects(key, Record(data)) for key, data in records)
