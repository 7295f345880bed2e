"""The per-namespace queues that find due tasks and lease them to consumers."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from heapq import heappop, heappush, nsmallest
from itertools import islice
from typing import Final

from raftcore import Entry, EntryKind, NotAccepted, Pacer, RaftError, decode_group
from z4sql.delivery.consumer import Consumer, Subscription
from z4sql.delivery.context import DeliveryContext
from z4sql.delivery.leases import LeaseTable, TaskLease, choose_timeout_ms
from z4sql.delivery.levels import NEVER_US, Levels
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.clock_steps import NEVER_SET, ClockSteps, ClusterMoment
from z4sql.tasks.due import Due, DueReader, cursor_before
from z4sql.tasks.keys import (
    BIAS,
    LANE,
    SEQUENCE_BITS,
    SUFFIX_BYTES,
    TIME_BYTES,
    index_key,
    namespace_of_level,
    namespace_prefix,
    time_bytes,
)
from z4sql.tasks.lanes import EXPIRING, Lane, Limits
from z4sql.tasks.lifecycle import SettleKind, lease_outcome
from z4sql.tasks.namespaces import NamespaceSettings, match_namespaces, namespaces_in
from z4sql.tasks.reader import TaskReader
from z4sql.tasks.record import FLAG_BY_CLOCK, State, read_header

MAX_TASKS_PER_ROUND: Final = 256
MAX_ROUNDS_IN_FLIGHT: Final = 3
ROUND_SPACING_S: Final = 0.005
"""The minimum interval between a partly filled batch of leases and the next batch, in seconds.

It applies only while earlier batches are still being replicated. The delay lets more tasks become due, which
produces fewer and larger batches. That saves work, because a small Raft command costs about as much as a
large one.
"""
MAX_SLEEP_S: Final = 60.0
_MIN_SLEEP_S: Final = 0.0005
_BUSY_PAUSE_S: Final = 0.02
_SLICE_S: Final = 0.004
"""The maximum time that all queues together may run in one event loop iteration, in seconds."""
MAX_MARKS: Final = 4096
_MAX_PATTERNS: Final = 8
"""The maximum number of wildcard subscriptions for which the matching namespaces are cached."""
JOINS_PER_ITERATION: Final = 1_000
"""The maximum number of times that a consumer is added to a queue in one event loop iteration.

The limit keeps a wildcard subscription that matches many namespaces from blocking the event loop.
"""
_LEAVES_PER_JOIN: Final = 8
"""The number of consumer removals from a queue that cost as much time as one addition.

Removals and additions share one work budget per event loop iteration.
"""
_MAX_COMPARED_QUEUES: Final = 128
"""The maximum number of queues that are compared to share a consumer fairly among its namespaces."""
_REQUEUING_KINDS = frozenset(SettleKind) - {
    SettleKind.ACK,
    SettleKind.DEAD,
    SettleKind.LEASE_EXPIRED_DEAD,
    SettleKind.START,
}
_COMMANDS = int(EntryKind.COMMANDS)


class DueQueues:
    """The leader's collection of delivery queues, each of which leases the tasks of one namespace.

    A queue is created when a consumer first requests tasks from its namespace.
    """

    def __init__(self, context: DeliveryContext, leases: LeaseTable) -> None:
        self.context = context
        self.leases = leases
        self.consumers: dict[Consumer, None] = {}
        """The registered consumers, in registration order so that simulations are reproducible."""
        self._by_pattern: dict[Consumer, None] = {}
        """The consumers that subscribe to patterns, which can match namespaces that are created later."""
        self._known: dict[tuple[str, ...], Subscription] = {}
        """A cache of the namespaces that match each list of wildcard patterns.

        Polling clients send the same patterns with every call.
        """
        self._idle: dict[Consumer, None] = {}
        """The consumers that have not requested a task yet, and so have not been added to any queue.

        Some consumers connect only to ack or nack tasks.
        """
        self._offered: set[bytes] = set()
        """The namespaces that have already been checked against every wildcard subscription.

        They need not be checked again when they receive more tasks. Each name is preceded by a length byte.
        """
        self._joins = Pacer(JOINS_PER_ITERATION)
        self._loop = asyncio.get_running_loop()
        self._queues: dict[str, DueQueue] = {}
        self._by_prefix: dict[bytes, DueQueue] = {}
        """The queue of each namespace, keyed by the namespace's storage key prefix instead of its name."""
        self._scheduled: deque[DueQueue] = deque()
        self._running = False
        self._round_finished = asyncio.Event()
        self.round_count = 0
        """The number of lease commands that all queues together have proposed."""
        self.throttled: dict[DueQueue, None] = {}
        """The queues that are blocked by their namespace's concurrency limit."""

    def register(self, consumer: Consumer) -> None:
        """Register a new consumer.

        The consumer is not added to the queues of its namespaces until it first requests tasks.
        """
        self.consumers[consumer] = None
        if patterns := consumer.namespaces.patterns:
            self._by_pattern[consumer] = None
            consumer.namespaces.add_all(self._matching_namespaces(patterns))
        self._idle[consumer] = None

    def _matching_namespaces(self, patterns: tuple[str, ...]) -> Subscription:
        known = self._known.get(patterns)
        if known is None:
            known = Subscription(patterns)
            parts = list(namespaces_in(self.context.store))
            for ns_prefix in parts:
                known.add_if_matching(ns_prefix[1:].decode())
            # The new subscription lacks namespaces that do not exist, so they must be offered again.
            self._offered.intersection_update(parts)
            if len(self._known) == _MAX_PATTERNS:
                del self._known[next(iter(self._known))]
            self._known[patterns] = known
        return known

    def _join_soon(self, consumer: Consumer, namespaces: Sequence[str]) -> None:
        for at in range(0, len(namespaces), JOINS_PER_ITERATION):
            # Many consumers can share one short list.
            batch = (
                namespaces
                if len(namespaces) <= JOINS_PER_ITERATION
                else namespaces[at : at + JOINS_PER_ITERATION]
            )
            self._joins.submit(partial(self._join, consumer, batch), len(batch))

    def _join(self, consumer: Consumer, namespaces: Sequence[str]) -> None:
        """Add ``consumer`` to the delivery queues of ``namespaces``, creating the queues if necessary.

        Namespaces to which the consumer does not subscribe are skipped.
        """
        if self.context.ended or consumer not in self.consumers:
            return
        for namespace in namespaces:
            consumer.namespaces.add_if_matching(namespace)
            if consumer in self._idle or namespace not in consumer.namespaces:
                continue
            queue = self._queues.get(namespace)
            if queue is None:
                queue = self._queues[namespace] = DueQueue(self, namespace)
                self._by_prefix[namespace_prefix(namespace.encode())] = queue
            if consumer not in queue.consumers:
                queue.consumers[consumer] = None
                consumer.served[namespace] = 0
                if consumer.wants and not queue.asleep:
                    queue.wake()

    def remove(self, consumer: Consumer) -> None:
        """Unregister a consumer and remove it from all queues."""
        self.consumers.pop(consumer, None)
        self._by_pattern.pop(consumer, None)
        if consumer in self._idle:
            del self._idle[consumer]
        elif consumer.namespaces.patterns:
            # A closed consumer wants no tasks, so it can stay in the queues for a while.
            self._joins.submit(
                partial(self._leave_queues, consumer), len(consumer.served) // _LEAVES_PER_JOIN
            )
        else:
            self._leave_queues(consumer)

    def _leave_queues(self, consumer: Consumer) -> None:
        for namespace in consumer.served:
            queue = self._queues.get(namespace)
            if queue is not None:
                queue.consumers.pop(consumer, None)

    def stop(self) -> None:
        self._round_finished.set()
        for queue in self._queues.values():
            queue.stop()

    def on_credit(self, consumer: Consumer) -> None:
        """Look for due tasks for a consumer that can now accept more.

        On the consumer's first request for tasks, this also adds the consumer to the queues of its
        namespaces.
        """
        if self.context.ended or consumer.closed:
            return
        queues = self._queues
        if consumer in self._idle:
            del self._idle[consumer]
            namespaces = list(consumer.namespaces)
            if consumer.claim.is_unary:
                # Each call is a new consumer, so the queue that delivered most recently goes last.
                namespaces.sort(key=lambda name: queues[name].latest_round if name in queues else 0)
            if consumer.namespaces.patterns:
                self._join_soon(consumer, namespaces)
            else:
                self._join(consumer, namespaces)
            return
        for namespace in consumer.namespaces:
            if (queue := queues.get(namespace)) is not None and not queue.asleep:
                queue.wake()

    def share(self, queue: DueQueue, consumer: Consumer) -> int:
        """Return the maximum number of tasks that ``queue`` may lease to ``consumer`` now.

        The limit keeps one busy namespace from using all of a consumer's capacity. The capacity is divided so
        that the consumer receives about the same number of tasks from each namespace that has tasks waiting.
        """
        wants, served = consumer.wants, consumer.served
        waiting = islice(self._scheduled, _MAX_COMPARED_QUEUES)
        others = [served[other.namespace] for other in waiting if other.namespace in served]
        if not wants or not others:
            return wants
        # A namespace that has supplied fewer tasks than the others gets a larger share until it catches up.
        # Its deficit is capped at `peak_credit` tasks.
        own_count = served[queue.namespace] = max(served[queue.namespace], min(others) - consumer.peak_credit)
        others.sort()
        while True:
            level = -(-(wants + own_count + sum(others)) // (len(others) + 1))
            if not others or others[-1] <= level:
                return min(max(level - own_count, 0), wants)
            others.pop()

    def wake_all(self) -> None:
        """Schedule all queues to run, because a jump in cluster time may have made tasks due."""
        for queue in self._queues.values():
            queue.wake()

    def reset(self) -> None:
        """Make every queue rescan its tasks, because a change of the clock has shifted their due times."""
        for queue in self._queues.values():
            queue.reset()

    def applied(self, entries: Iterable[Entry]) -> IndexInsertions | None:
        """Wake the delivery queues that are affected by the newly applied Raft log entries in ``entries``.

        A queue is affected if the entries changed the tasks or the settings of its namespace.

        Returns:
            A summary of the tasks that the entries added to the due-time index, or None if the entries were
            not examined. They are not examined if there are no queues and no wildcard subscriptions.
        """
        if not self._queues and not self._by_pattern:
            self._known.clear()
            self.context.due.on_wall_clock_insert(None, b"")
            return None
        throttled, self.throttled = self.throttled, {}
        for full in throttled:
            full.wake()
        found = find_insertions(entries, self.context.reader, self.context.state.clock())
        if found.settings:
            self._known.clear()  # Namespaces may have been deleted.
        if self._by_pattern or self._known:
            self._offer([ns_prefix for ns_prefix in found.found if ns_prefix not in self._offered])
        for ns_prefix, cursor in found.times.items():
            self.context.due.on_wall_clock_insert(ns_prefix[1:], cursor)
        for ns_prefix in found.settings:
            for match in match_namespaces(ns_prefix, self._by_prefix):
                self._by_prefix[match].settings_changed()
        for ns_prefix, arrival in found.found.items():
            queue = self._by_prefix.get(ns_prefix)
            if queue is not None:
                queue.on_insert(arrival.cursor, arrival.times)
        return found

    def _offer(self, parts: Sequence[bytes]) -> None:
        """Subscribe consumers to new namespaces that match their wildcard patterns.

        For example, a consumer of ``mail.*`` starts to receive tasks from ``mail.eu`` once that namespace is
        created.

        Args:
            parts: The storage key prefixes of the namespaces to check.
        """
        if not parts:
            return
        self._offered.update(parts)
        namespaces = [ns_prefix[1:].decode() for ns_prefix in parts]
        for known in self._known.values():
            for namespace in namespaces:
                known.add_if_matching(namespace)
        for consumer in self._by_pattern:
            self._join_soon(consumer, namespaces)

    def on_level_insert(self, levels: Mapping[bytes, bytes]) -> None:
        """Notify the delivery queues of new tasks that have a ``priority``, ``group`` or ``limit_key``.

        Args:
            levels: The sections of the due-time index that contain the new tasks. Each section's key prefix
                is mapped to the key from which a scan must start in order to find the new tasks.
        """
        for level, cursor in levels.items():
            queue = self._by_prefix.get(namespace_of_level(level))
            if queue is not None and level[-1] != EXPIRING:
                queue.on_insert(cursor, ())

    def reload_levels(self, namespace: str) -> None:
        """Make a namespace's queue rescan its per-priority indexes, to find any tasks that it has missed."""
        if namespace in self._queues:
            self._queues[namespace].reload_levels()

    def recover_missed(self, namespace: str, dues: Sequence[Due]) -> int:
        """Check whether a namespace's queue has skipped any of the due tasks in ``dues``.

        If it has, rewind the queue's index scan so that the tasks are delivered. Return the number of skipped
        tasks.
        """
        queue = self._queues.get(namespace)
        if queue is None:
            return 0
        missed = [due for due in dues if queue.missed(due) and not self.leases.is_ending(due)]
        if missed:
            queue.on_insert(missed[0].cursor[:-1], ())
        return len(missed)

    def get_cursor(self, namespace: str) -> bytes | None:
        """Return how far a namespace's queue has scanned the due-time index, or None if that is unknown.

        All due tasks before the returned position have been handled.
        """
        queue = self._queues.get(namespace)
        return None if queue is None else queue.cursor

    async def idle(self) -> None:
        """Wait until none of the delivery queues has a Raft command in flight that leases tasks."""
        while not self.context.ended and any(queue.leasing for queue in self._queues.values()):
            self._round_finished.clear()
            await self._round_finished.wait()

    def on_round_finished(self) -> None:
        """Wake the coroutines that are waiting in `idle`. Called whenever a lease command completes."""
        self._round_finished.set()

    def schedule(self, queue: DueQueue) -> None:
        """Schedule ``queue`` to run soon, after the queues that are already waiting."""
        if queue.scheduled or self.context.ended:
            return
        queue.scheduled = True
        self._scheduled.append(queue)
        if not self._running:
            self._running = True
            self._loop.call_soon(self._run)

    def _run(self) -> None:
        """Run the delivery queues that are scheduled to run, in the order in which they were scheduled.

        After `_SLICE_S` seconds, any remaining queues are left for the next event loop iteration.
        """
        self._running = False
        until_s = self._loop.time() + _SLICE_S
        try:
            while self._scheduled and not self.context.ended:
                queue = self._scheduled.popleft()
                queue.scheduled = False
                queue.run()
                if self._loop.time() >= until_s:
                    break
        except Exception as error:
            self.context.failed(error)
            return
        if self._scheduled and not self.context.ended:
            self._running = True
            self._loop.call_soon(self._run)


class DueQueue:
    """Leases the due tasks of one namespace to its consumers, in order of due time.

    The queue reads the due-time index with a cursor, which it advances past each task that it selects. It can
    therefore select the next batch while the previous batch is being replicated, and it never rescans the
    entries of delivered tasks. The cursor moves back only when an entry is inserted before it (see
    `find_insertions`).
    """

    def __init__(self, queues: DueQueues, namespace: str) -> None:
        self.namespace = namespace
        self.consumers: dict[Consumer, None] = {}
        """The consumers of this namespace, in the order in which they joined."""
        self.cursor: bytes | None = None
        self.scheduled = False
        """True if the queue is waiting to be run by `DueQueues`."""
        self.latest_round = 0
        """A sequence number that shows how recently this queue leased tasks, compared with other queues."""
        self._queues = queues
        self._context = queues.context
        self._leases = queues.leases
        self._name = namespace.encode()
        self._ns_prefix = namespace_prefix(self._name)
        self._loop = asyncio.get_running_loop()
        self._settings: NamespaceSettings | None = None
        self._leasing: dict[bytes, int] = {}
        """The tasks whose leases are still being replicated, as a mapping from task key to due time."""
        self._next_start_us = 0
        """The earliest time at which the namespace's rate limit allows another task to start.

        The store holds this time too, but its copy does not account for leases that are still being
        replicated.
        """
        self._asleep_before: bytes | None = None
        """The position in the due-time index that corresponds to the queue's next wake-up time.

        A new task before this position is due sooner, so it wakes the queue early. The value is None unless
        the queue is sleeping until its next task is due.
        """
        self._rounds = 0
        self._next_round_s = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._round_number = 0
        self._next_due = NextDue(queues.context.due, self._name)
        self._levels: Levels | None = None
        """The index reader for tasks that have a priority, a group or a limit key.

        The reader is created on first use to keep unused queues cheap, because one wildcard subscription can
        create thousands of queues.
        """

    def settings(self) -> NamespaceSettings:
        if self._settings is None:
            self._settings = self._context.settings(self.namespace)
        return self._settings

    def settings_changed(self) -> None:
        self._settings = None
        self.wake()

    def reset(self) -> None:
        """Make the queue rescan all of its namespace's tasks, starting with the earliest due time."""
        self.cursor = self._asleep_before = None
        self._next_due = NextDue(self._context.due, self._name)
        self.reload_levels()

    def reload_levels(self) -> None:
        self._levels = None
        self.wake()

    def on_insert(self, cursor: bytes, times: Iterable[bytes]) -> None:
        """Make sure that the queue finds newly indexed tasks, and wake it if necessary.

        Args:
            cursor: A position in the due-time index before all of the new entries.
            times: The due times of the new entries, encoded as in storage keys.
        """
        if not cursor[0]:
            if self._levels is not None:
                self._levels.on_insert(cursor)
            # Convert the cursor of a level to a cursor of the namespace itself.
            cursor = self._ns_prefix + cursor[2 + len(self._ns_prefix) :]
        elif self.cursor is not None and cursor < self.cursor:
            self.cursor = cursor
        self._next_due.note(times)
        if self._asleep_before is not None and cursor >= self._asleep_before:
            return
        self._asleep_before = None
        if any(consumer.wants for consumer in self.consumers):
            self.wake()

    def missed(self, due: Due) -> bool:
        """Return True if the queue has scanned past the task ``due`` without proposing a lease for it."""
        return (
            self.cursor is not None
            and due.cursor < self.cursor
            and self._leasing.get(due.task_key) != due.next_attempt_at_us
        )

    @property
    def asleep(self) -> bool:
        """True if the queue has no due tasks and is waiting for the next task to become due."""
        return self._asleep_before is not None

    @property
    def leasing(self) -> bool:
        """True if this queue has proposed a lease command and is still waiting for its result."""
        return self._rounds > 0

    def wake(self) -> None:
        """Schedule the queue to check for due tasks soon."""
        self._queues.schedule(self)

    def stop(self) -> None:
        """Cancel the wake-up timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._asleep_before = None

    def run(self) -> None:
        """Lease one batch of due tasks to consumers, or retry later if none can be leased now."""
        self.stop()
        context = self._context
        if context.draining:
            return
        eligible = [consumer for consumer in self.consumers if consumer.wants]
        if not eligible:
            # The queue runs again when a consumer gains credit.
            return
        settings = self.settings()
        now_us = context.builder.stamp_us()
        now = ClusterMoment(now_us, clock_us := context.clock_us(now_us))
        if settings.is_paused(clock_us):
            if settings.paused_until_us is not None:
                self._sleep_until(now_us + settings.paused_until_us - clock_us)
            return
        if self._rounds and self._defer_round():
            return
        eligible = [consumer for consumer in eligible if not consumer.is_stalled] or eligible
        shares = {consumer: self._queues.share(self, consumer) for consumer in eligible}
        limit = min(sum(shares.values()), MAX_TASKS_PER_ROUND)
        if settings.has_limits:
            capacity = self._available_starts(settings, now_us)
            if capacity <= 0:
                return
            limit = min(limit, capacity)
        if limit:
            self._run_round(shares, limit, now, settings)
        else:
            # The credit is reserved for other queues that are waiting to run.
            self.wake()

    def _defer_round(self) -> bool:
        """Return True if the next batch of leases must wait because earlier batches are still in flight.

        In that case, the queue runs again automatically.
        """
        if self._rounds >= MAX_ROUNDS_IN_FLIGHT:
            # The queue runs again when one of them completes.
            return True
        wait_s = self._next_round_s - self._loop.time()
        if wait_s > 0:
            self._timer = self._loop.call_later(wait_s, self.wake)
        return wait_s > 0

    def _run_round(
        self, shares: Mapping[Consumer, int], limit: int, now: ClusterMoment, settings: NamespaceSettings
    ) -> None:
        """Propose leases for at most ``limit`` due tasks, and schedule the queue's next run."""
        if self._levels is None:
            self._levels = Levels(self._context.store, self._context.due, self._ns_prefix)
        levels, before = self._levels, self.cursor
        selected, cursor, has_more = self._select_tasks(levels, limit, now, settings)
        self.cursor = cursor
        if selected and not self._propose(shares, selected):
            self.cursor = before
            for due_task in selected:
                if due_task.index_entry:
                    levels.on_insert(due_task.index_entry[:-1])
            self._timer = self._loop.call_later(_BUSY_PAUSE_S, self.wake)
        elif has_more:
            self.wake()
        else:
            if selected:
                self._next_round_s = self._loop.time() + ROUND_SPACING_S
            next_us = self._next_due.next_us(now.monotonic_us, self.cursor)
            next_us = min(NEVER_US if next_us is None else next_us, levels.wake_us)
            self._asleep_before = cursor_before(self._name, next_us)
            if next_us != NEVER_US:
                self._sleep_until(next_us)

    def _select_tasks(
        self, levels: Levels, limit: int, now: ClusterMoment, settings: NamespaceSettings
    ) -> tuple[list[Due], bytes, bool]:
        """Select at most ``limit`` due tasks to lease.

        Ordinary tasks come from the namespace's due-time index. Tasks with a priority, a group or a limit key
        come from ``levels``.

        Returns:
            The tasks to lease, the index position at which to continue, and whether more tasks may be due.
        """
        now_us, leasing = now.monotonic_us, self._leasing
        found = self._context.due.due(self._name, after=self.cursor, until_us=now_us, limit=limit)
        candidates = [due for due in found if leasing.get(due.task_key) != due.next_attempt_at_us]
        has_more = len(found) == limit
        if has_more:
            cursor = found[-1].cursor
        else:
            # The scan reached the present. `on_insert` moves the cursor back for tasks that are inserted
            # later.
            cursor = max(self.cursor or b"", cursor_before(self._name, now_us + 1))
        selected = self._leases.leasable(candidates, settings, now)
        if levels.wake_us <= now_us:
            plain = selected
            chosen, used = levels.choose(plain, limit, now, settings, leasing)
            selected = self._leases.leasable(chosen, settings, now)
            if used < len(plain):
                cursor = plain[used].cursor[:-1]
            has_more |= used < len(plain) or levels.wake_us <= now_us
        return selected, cursor, has_more

    def _available_starts(self, settings: NamespaceSettings, now_us: int) -> int:
        """Return how many more tasks may start under the namespace's concurrency and rate limits.

        If no task may start, also arrange for the queue to run again later.
        """
        limits = Limits.of_namespace(settings)
        if limits.interval_us:
            stored = Lane(self._ns_prefix, b"", self._context.store.get(LANE + self._ns_prefix)).next_start_us
            self._next_start_us = max(stored, self._next_start_us if self._leasing else 0)
        leased = self._context.reader.counts(self.namespace)[State.LEASED]
        leased += self._context.state.revoked().counts.get(self._ns_prefix, 0)
        capacity = limits.capacity(leased + len(self._leasing), self._next_start_us, now_us)
        if capacity <= 0:
            from_us = limits.next_start_us(self._next_start_us, now_us) - limits.slack_us
            if from_us > now_us:
                self._sleep_until(from_us)
            else:
                self._queues.throttled[self] = None
        return capacity

    def _rewind(self, selected: Iterable[Due]) -> None:
        """Move the scan position back so that tasks that were selected but not leased are found again."""
        for due_task in selected:
            self.on_insert(due_task.cursor[:-1], ())

    def _sleep_until(self, timestamp_us: int) -> None:
        delay_s = (timestamp_us - self._context.builder.monotonic_us()) / 1e6
        self._timer = self._loop.call_later(min(max(delay_s, _MIN_SLEEP_S), MAX_SLEEP_S), self.wake)

    def _propose(self, eligible: Mapping[Consumer, int], selected: list[Due]) -> bool:
        """Divide the tasks in ``selected`` among consumers, and propose a lease command for each consumer.

        ``eligible`` maps each consumer to the maximum number of tasks that it may receive. Return True if the
        Raft log accepted at least one of the commands.
        """
        at = 0
        for consumer, count in self._shares(eligible, len(selected)):
            share = selected[at : at + count]
            if not self._lease(consumer, share):
                if at == 0:
                    return False
                self._rewind(selected[at:])
                return True
            at += count
        return True

    def _shares(self, eligible: Mapping[Consumer, int], count: int) -> list[tuple[Consumer, int]]:
        """Divide ``count`` tasks evenly among consumers, and return pairs of consumer and task count.

        ``eligible`` maps each consumer to the maximum number of tasks that it may receive. If there are fewer
        tasks than consumers, the consumers with the fewest leases receive one task each.
        """
        self._round_number += 1
        if count < len(eligible):
            idlest = nsmallest(
                count, eligible, key=lambda consumer: (len(consumer.held), consumer.last_round)
            )
            return [(consumer, 1) for consumer in idlest]
        order = sorted(eligible, key=lambda consumer: (eligible[consumer], consumer.last_round))
        shares = []
        for left, consumer in zip(range(len(order), 0, -1), order, strict=True):
            share = min(eligible[consumer], -(-count // left))
            if share:
                shares.append((consumer, share))
            count -= share
        return shares

    def _lease(self, consumer: Consumer, selected: list[Due]) -> bool:
        context = self._context
        lease_ms = consumer.lease_ms or self.settings().ack_deadline_seconds * 1000
        lease_until_us = context.builder.stamp_us() + lease_ms * 1000
        timeout_ms = choose_timeout_ms(consumer.claim.timeout_ms, self.settings().attempt_timeout_ms)
        steps = context.state.clock()

        def ended(result: bytes | RaftError) -> None:
            if context.ended:
                return
            self._rounds -= 1
            consumer.leasing -= 1
            self._queues.on_round_finished()
            for due_task in selected:
                self._leasing.pop(due_task.task_key, None)
            if context.state.clock() is not steps:
                # The clock has changed, which moved the tasks that are scheduled in wall-clock time.
                self.reset()
            until = time_bytes(lease_until_us)
            # If the commit was slow, the leases may already have expired and be indexed before the cursor.
            self.on_insert(namespace_prefix(self._name) + until, (until,))
            self.wake()
            if isinstance(result, bytes):
                self._on_leased(
                    consumer,
                    selected,
                    lease_outcome(result),
                    lease_until_us,
                    lease_ms * 1000,
                    timeout_ms=timeout_ms,
                )
            else:
                self._rewind(selected)
                consumer.add_credit(len(selected))

        try:
            claim = consumer.claim
            command = context.commands.lease(
                consumer.name,
                lease_until_us,
                selected,
                claim.session,
                claim.stream,
                is_unary=claim.is_unary,
                timeout_ms=timeout_ms,
                report_start=claim.report_start,
            )
            context.propose(command, ended)
        except NotAccepted:
            return False
        self._leasing.update((due_task.task_key, due_task.next_attempt_at_us) for due_task in selected)
        if (settings := self.settings()).rate_limit:
            limits, now_us = Limits.of_namespace(settings), lease_until_us - lease_ms * 1000
            for _ in selected:
                self._next_start_us = limits.after_start_us(self._next_start_us, now_us)
        self._rounds += 1
        self._queues.round_count += 1
        self.latest_round = self._queues.round_count
        consumer.leasing += 1
        consumer.credit -= len(selected)
        consumer.last_round = self._round_number
        consumer.served[self.namespace] += len(selected)
        return True

    def _on_leased(
        self,
        consumer: Consumer,
        selected: list[Due],
        tokens: list[int],
        lease_until_us: int,
        lease_us: int,
        *,
        timeout_ms: int,
    ) -> None:
        leases = [
            TaskLease(
                due_task.task_key,
                token,
                due_task.due_us,
                lease_until_us,
                lease_us,
                consumer,
                at_time_us=None if due_task.offset_us is None else due_task.next_attempt_at_us,
                started_us=lease_until_us - lease_us,
                is_unary=consumer.claim.is_unary,
                timeout_ms=timeout_ms,
            )
            for due_task, token in zip(selected, tokens, strict=True)
            if token
        ]
        self._leases.add(leases)
        if consumer.closed or self._context.draining:
            for lease in leases:
                self._leases.release(lease)
        elif leases:
            consumer.hold(leases)
        if len(leases) < len(selected):
            consumer.add_credit(len(selected) - len(leases))
            # A task that expired in flight or was rejected by a limit is still indexed, so find it again.
            has_limits = self.settings().has_limits
            rejected = (due_task for due_task, token in zip(selected, tokens, strict=True) if not token)
            self._rewind(
                due_task
                for due_task in rejected
                if has_limits or due_task.index_entry or due_task.expire_at_us is not None
            )


class NextDue:
    """Finds the time at which a namespace's next task is due.

    For speed, this class remembers which part of the due-time index it has scanned, and does not scan that
    part again. The caller must therefore report new index entries by calling `note`.

    Args:
        due: The reader of the due-time index.
        namespace: The name of the namespace, encoded in UTF-8.
    """

    def __init__(self, due: DueReader, namespace: bytes) -> None:
        self._due = due
        self._namespace = namespace
        self._ns_prefix = namespace_prefix(namespace)
        self._beyond = b""
        """The position in the due-time index at which the last scan stopped.

        Upcoming due times before this position are tracked in ``_marks``, so that part of the index is not
        scanned again.
        """
        self._marks: list[bytes] = []
        """A min-heap of upcoming due times, encoded as in storage keys. Some may belong to deleted tasks."""

    def note(self, times: Iterable[bytes]) -> None:
        """Record the due times of newly indexed tasks. ``times`` are encoded as in storage keys."""
        for at in times:
            if self._ns_prefix + at < self._beyond:
                heappush(self._marks, at)
        if len(self._marks) > MAX_MARKS:
            self._beyond = self._ns_prefix + self._marks[0]
            self._marks.clear()

    def next_us(self, now_us: int, cursor: bytes) -> int | None:
        """Return the time at which the next task becomes due, or None if there are no upcoming tasks.

        The result may be too early, for example if that task was deleted, but it is never too late.

        Args:
            now_us: The current time. Like the result, it is in monotonic cluster time.
            cursor: The position in the due-time index at which the search starts. The caller must already
                have advanced it past the tasks that are due now.
        """
        marks, now = self._marks, time_bytes(now_us)
        while marks and marks[0] <= now:
            heappop(marks)
        if marks and self._ns_prefix + marks[0] < self._beyond:
            return int.from_bytes(marks[0], "big") - BIAS
        marks.clear()
        # Resume where the last scan stopped, because a rescan is slow in a busy namespace. A leased task is
        # indexed under its lease deadline, usually minutes in the future. Its ack deletes that entry and
        # leaves a RocksDB tombstone, which takes a microsecond to skip.
        found_us = self._due.next_due_us(self._namespace, after=max(self._beyond, cursor))
        self._beyond = cursor_before(self._namespace, NEVER_US if found_us is None else found_us)
        return found_us


@dataclass(slots=True)
class IndexInsertion:
    """A summary of the tasks that were added to one namespace's due-time index.

    Attributes:
        cursor: An index position before all of the new entries.
        times: The due times of the new entries, encoded as in storage keys.
    """

    cursor: bytes
    times: set[bytes]


@dataclass(slots=True)
class IndexInsertions:
    """The changes in a batch of log entries that affect delivery: new due times and changed settings.

    Each dictionary is keyed by namespace name, with a length prefix.
    """

    found: dict[bytes, IndexInsertion] = field(default_factory=dict)
    settings: dict[bytes, None] = field(default_factory=dict)
    """The namespaces and patterns whose settings were changed or deleted."""
    times: dict[bytes, bytes] = field(default_factory=dict)
    """The namespaces that gained tasks scheduled for a wall-clock time.

    Each namespace is mapped to a position in the due-time index that precedes all of those tasks.
    """

    def note(self, namespace: bytes, cursor: bytes, times: set[bytes], *, by_clock: bool = False) -> None:
        """Record that tasks were added to a namespace's due-time index.

        Args:
            namespace: The namespace name, with a length prefix.
            cursor: An index position before all of the new entries.
            times: The due times of the new entries, encoded as in storage keys.
            by_clock: True if any of the tasks is due at a wall-clock time.
        """
        if by_clock:
            self.times[namespace] = min(self.times.get(namespace, cursor), cursor)
        known = self.found.get(namespace)
        if known is None:
            self.found[namespace] = IndexInsertion(cursor, times)
            return
        known.cursor = min(known.cursor, cursor)
        known.times |= times


def find_insertions(
    entries: Iterable[Entry], reader: TaskReader, clock: ClockSteps = NEVER_SET
) -> IndexInsertions:
    """Return the due-time index positions at which the Raft log ``entries`` inserted tasks.

    A delivery queue scans the index from earlier to later due times, so it would miss a task that is created
    with a due time in the past. The queue uses the result to rewind its scan and find such tasks.

    The result becomes invalid if the cluster's wall clock is changed, because that moves the tasks that are
    scheduled for a wall-clock time.

    Args:
        entries: The log entries that have just been applied.
        reader: A reader of the task store, which must already include the changes from ``entries``.
        clock: The current mapping between monotonic cluster time and wall-clock time.
    """
    found = IndexInsertions()
    for entry in entries:
        if entry.kind == _COMMANDS:
            # Decoding the commands costs about 0.1 microseconds per created task.
            for data in decode_group(entry.data):
                _note_command(pb.Command.FromString(bytes(data)), entry.index, found, reader, clock)
    return found


def _note_command(
    command: pb.Command, index: int, found: IndexInsertions, reader: TaskReader, clock: ClockSteps
) -> None:
    match command.WhichOneof("kind"):
        case "create_tasks":
            _note_created(command.create_tasks, index, found, clock)
        case "settle":
            _note_settled(command.settle, found, reader, clock)
        case "change_task":
            change = command.change_task
            moved = change.kind == pb.ChangeTask.RESCHEDULE
            at_us = change.deliver_at_us - clock.offset_us if moved else command.stamp_us
            ns_prefix, time = change.id_key[:-SUFFIX_BYTES], time_bytes(at_us)
            found.note(ns_prefix, ns_prefix + time, {time}, by_clock=moved)
        case "change_tasks":
            task_key = command.change_tasks.from_key
            ns_prefix, time = task_key[: 1 + task_key[0]], time_bytes(command.stamp_us)
            found.note(ns_prefix, ns_prefix + time, {time})
        case "set_namespace":
            name = command.set_namespace.namespace.encode()
            found.settings[len(name).to_bytes(1, "big") + name] = None
        case "delete_namespace":
            found.settings[namespace_prefix(command.delete_namespace.namespace.encode())] = None
        case _:
            pass


def _note_created(create: pb.CreateTasks, index: int, found: IndexInsertions, clock: ClockSteps) -> None:
    """Record in ``found`` where a scan of the due-time index must start to find newly created tasks.

    ``create`` is the command that created the tasks, and ``index`` is its position in the Raft log.
    """
    task_keys = create.task_keys
    if not task_keys:
        return
    # Tasks with the same due time are ordered by sequence number, which grows with the log position, so the
    # scan can skip the older ones. Unique keys are the exception: a new task may replace an older task and
    # inherit its sequence number.
    sequence = 0 if create.unique_tasks else (index << SEQUENCE_BITS) - 1
    tail = sequence.to_bytes(8, "big")
    if clock.offset_us or create.clock_us:
        for task_key, record in zip(task_keys, create.records, strict=True):
            header = read_header(record)
            by_clock = bool(header.flags & FLAG_BY_CLOCK)
            at_us = header.next_attempt_at_us - by_clock * clock.offset_us
            cursor = index_key(b"", task_key + tail, at_us)
            found.note(task_key[:-TIME_BYTES], cursor, {time_bytes(at_us)}, by_clock=by_clock)
        return
    first = min(task_keys)
    ns_prefix = first[:-TIME_BYTES]
    if not max(task_keys).startswith(ns_prefix):
        for task_key in task_keys:
            time = task_key[-TIME_BYTES:]
            found.note(task_key[:-TIME_BYTES], task_key + time + tail, {time}, by_clock=create.by_clock)
        return
    times = {task_key[-TIME_BYTES:] for task_key in task_keys}
    found.note(ns_prefix, first + first[-TIME_BYTES:] + tail, times, by_clock=create.by_clock)


def _note_settled(settle: pb.Settle, found: IndexInsertions, reader: TaskReader, clock: ClockSteps) -> None:
    if _REQUEUING_KINDS.isdisjoint(settle.kinds):
        return
    released = []
    for task_key, kind, at_us in zip(settle.task_keys, settle.kinds, settle.at_us, strict=True):
        if kind == SettleKind.RELEASE:
            released.append(task_key)
        elif kind in _REQUEUING_KINDS:
            _note_requeued(task_key, at_us, found)
    for task_key, record in zip(released, reader.records_at(released), strict=True):
        if record is not None:
            # Use the record's original due time, because the clock may have changed since the command was
            # built.
            header = read_header(record)
            by_clock = bool(header.flags & FLAG_BY_CLOCK)
            at_us = header.next_attempt_at_us - by_clock * clock.offset_us
            _note_requeued(task_key, at_us, found, by_clock=by_clock)


def _note_requeued(task_key: bytes, at_us: int, found: IndexInsertions, *, by_clock: bool = False) -> None:
    # Dropping the last byte gives a cursor that sorts just before the key, so a scan includes the key.
    cursor = index_key(b"", task_key, at_us)[:-1]
    found.note(task_key[:-SUFFIX_BYTES], cursor, {time_bytes(at_us)}, by_clock=by_clock)
