"""Delivers due tasks to consumers while this peer leads.

A due task goes from its namespace's queue (`z4sql.delivery.due_queue`) through the log, which leases it
(`z4sql.delivery.leases`), to a consumer (`z4sql.delivery.consumer`), and its acknowledgement through the log
again. `z4sql.delivery.scheduler` makes the tasks of schedules, `z4sql.delivery.sessions` keeps leases for
consumers whose stream broke, and `z4sql.delivery.retention` ends what nobody asks for any more.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Final

import structlog

from raftcore import Entry
from z4sql.delivery.consumer import NO_SESSION, Claim, Closing, Consumer, ConsumerListener
from z4sql.delivery.context import (
    DeliveryContext,
    DeliveryObserver,
    DiskStatus,
    LeaderStatus,
    ReplicatedLog,
    ReplicatedState,
)
from z4sql.delivery.due_queue import DueQueues
from z4sql.delivery.leases import LeaseTable, TaskLease
from z4sql.delivery.retention import Retention
from z4sql.delivery.scheduler import Scheduler
from z4sql.delivery.sessions import Sessions
from z4sql.tasks.commands import CommandBuilder

_RESTART_S: Final = 1.0
_CLOSE_S: Final = 2.0

SLICE_S: Final = 0.004

_log = structlog.get_logger()


class NotLeading(Exception):
    """This peer does not deliver now: it does not lead, or is not ready to."""


class Dispatcher:
    """Starts delivery when this peer becomes the leader, and stops it when the leadership ends.

    The peer calls `applied` after it applies entries and `role_changed` after each change of role. All
    methods must be called on the same event loop.

    Args:
        log: The log to which leases and settlements are proposed.
        state: The replica from which due tasks are read.
        leader: Determines whether delivery runs on this peer.
        builder: Builds commands, and provides the cluster time that decides whether a task is due.
        disks: Schedules create no tasks while it reports that disk space is low.
        observer: Receives the delivery metrics.
    """

    def __init__(
        self,
        log: ReplicatedLog,
        state: ReplicatedState,
        leader: LeaderStatus,
        builder: CommandBuilder,
        *,
        disks: DiskStatus,
        observer: DeliveryObserver,
    ) -> None:
        self._leader = leader
        self._state = state
        self._context = partial(
            DeliveryContext,
            log=log,
            state=state,
            builder=builder,
            disks=disks,
            observer=observer,
            on_failure=self._failed,
        )
        self._leadership: _Leadership | None = None
        self._restart: asyncio.TimerHandle | None = None
        self._closed = False
        self.time_slice = TimeSlice()
        """For what streams do when they have something to send."""

    @property
    def consumers(self) -> list[Consumer]:
        """Those that are connected here now, or at work between two plain calls; none while another leads."""
        leadership = self._leadership
        return [] if leadership is None else [*leadership.queues.consumers, *leadership.between_calls]

    @property
    def consumers_count(self) -> int:
        return len(self.consumers)

    @property
    def credits_count(self) -> int:
        """How many more tasks the consumers take that are here now."""
        return sum(consumer.wants for consumer in self.consumers)

    def oldest_leases(self, count_max: int) -> list[TaskLease]:
        """What is leased now, as far as this leader knows, in the order in which it was leased."""
        return [] if self._leadership is None else self._leadership.leases.oldest(count_max)

    @property
    def leases_count(self) -> int:
        """Leases of the consumers that are here now."""
        return 0 if self._leadership is None else len(self._leadership.leases)

    async def sessions_found(self) -> None:
        """Wait until consumers that have a session can be registered."""
        while self._leadership is not None and not self._leadership.sessions.found.is_set():
            await self._leadership.sessions.found.wait()

    def register(
        self,
        namespaces: Sequence[str],
        name: str,
        listener: ConsumerListener,
        *,
        lease_ms: int = 0,
        credit: int = 0,
        claim: Claim = NO_SESSION,
    ) -> Consumer:
        """Register a consumer that accepts ``credit`` tasks. See `Consumer` for the other arguments.

        Raises:
            NotLeading: If delivery is not running on this peer.
            SessionTakenOver: If a newer stream of the same session is known.
        """
        leadership = self._leadership
        if leadership is None:
            raise NotLeading
        consumer = Consumer(
            leadership.context,
            leadership.leases,
            namespaces,
            name,
            lease_ms=lease_ms,
            claim=claim,
            owner=leadership,
            listener=listener,
        )
        leadership.sessions.begin(consumer)
        leadership.queues.register(consumer)
        consumer.add_credit(credit)
        return consumer

    def applied(self, entries: Sequence[Entry]) -> None:
        """Entries were applied here. Never raises: the log's host takes that for a broken state."""
        try:
            if self._leadership is not None:
                self._leadership.applied(entries)
            else:
                self._start_when_leading()
        except Exception as error:
            self._failed(error)

    def role_changed(self) -> None:
        """Role, term or leader changed."""
        if self._leadership is not None and not self._leader.leads:
            self._end(Closing.MOVED)
        self._start_when_leading()

    async def hand_back(self) -> None:
        """Before leadership is handed over: lease nothing any more, and give back what was not sent.

        Streams go on until leadership ends: what is acknowledged meanwhile is done.
        """
        leadership = self._leadership
        if leadership is None:
            return
        try:
            async with asyncio.timeout(_CLOSE_S):
                await leadership.hand_back()
        except TimeoutError:
            _log.warning("leases_not_given_back")

    async def close(self) -> None:
        """Before this peer stops: as `hand_back`, and end every stream."""
        self._closed = True
        await self.hand_back()
        self._end(Closing.STOPPING)
        if self._restart is not None:
            self._restart.cancel()

    def _start_when_leading(self) -> None:
        if self._leadership is not None or self._closed or not self._leader.leads:
            return
        store = self._state.store()
        if store is not None:
            self._leadership = _Leadership(self._context(store))

    def _end(self, why: Closing) -> None:
        leadership, self._leadership = self._leadership, None
        if leadership is not None:
            leadership.stop(why)
            _log.info("delivery_ended", why=why.name.lower())

    def _failed(self, error: Exception) -> None:
        """A defect in here must not bring the peer down: the state knows all that is needed to start anew."""
        _log.exception("delivery_failed", exc_info=error)
        self._end(Closing.MOVED)
        self._restart = asyncio.get_running_loop().call_later(_RESTART_S, self._start_when_leading)


class _Leadership:
    """What runs while this peer leads, and ends with its leadership.

    Nothing in it is needed to know what is true: leases, attempts and times are in the replicated state.
    """

    def __init__(self, context: DeliveryContext) -> None:
        self.context = context
        self.leases = LeaseTable(context)
        self.queues = DueQueues(context, self.leases)
        self.on_credit = self.queues.look_for
        self.sessions = Sessions(context, self.leases)
        self.sessions.start()
        self._retention = Retention(context, self.leases, self.queues)
        self._clock_steps = context.state.clock()
        self.between_calls: set[Consumer] = set()
        """They made a plain call, and have leases."""
        self._retention.start()
        self._scheduler = Scheduler(context)
        self._scheduler.start()

    def applied(self, entries: Sequence[Entry]) -> None:
        steps = self.context.state.clock()
        if steps is not self._clock_steps:
            self._clock_steps = steps
            self.context.due.clock_set()
            self.queues.start_anew()
            self._retention.start_anew()
        self._retention.arrived(self.queues.applied(entries))
        if levels := self.context.state.arrived():
            self.queues.levels_arrived(levels)
            self._retention.levels_arrived(levels)

    def on_left(self, consumer: Consumer, leases: Sequence[TaskLease]) -> None:
        """Remove a consumer from the queues, and retain ``leases`` in case it reconnects."""
        self.queues.remove(consumer)
        if consumer.held:
            self.between_calls.add(consumer)
        else:
            self.between_calls.discard(consumer)
        self.sessions.left(consumer, leases)

    async def hand_back(self) -> None:
        """Lease nothing any more, and give back what no consumer has seen; ends when that is applied."""
        self.context.draining = True
        self.leases.give_back_unsent()
        await self.queues.idle()
        await self.leases.settled()

    def stop(self, why: Closing) -> None:
        """Consumers are told why."""
        if self.context.ended:
            return
        self.context.ended = True
        self._retention.stop()
        self._scheduler.stop()
        self.sessions.stop()
        self.queues.stop()
        for consumer in list(self.queues.consumers):
            consumer.close(why)
        self.leases.stop()


class TimeSlice:
    """A slice of every turn of the loop for work that many may want to do at once.

    ``async with time_slice:`` around a piece of work without an await in it. Five hundred consumers that
    wake in one turn would keep heartbeats waiting for all of their work together.
    """

    def __init__(self, slice_s: float = SLICE_S) -> None:
        self._slice_s = slice_s
        self._left_s = slice_s
        self._begun_s = 0.0
        self._renewing = False
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def __aenter__(self) -> None:
        if self._left_s <= 0 or self._waiting:
            turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiting.append(turn)
            self._renew()
            try:
                await turn
            except asyncio.CancelledError:
                self._wake_next()
                raise
        self._begun_s = time.perf_counter()

    async def __aexit__(self, *_: object) -> None:
        self._left_s -= time.perf_counter() - self._begun_s
        self._renew()
        if self._left_s > 0:
            self._wake_next()

    def _renew(self) -> None:
        if not self._renewing:
            self._renewing = True
            asyncio.get_running_loop().call_soon(self._renewed)

    def _renewed(self) -> None:
        """The next turn of the loop has come."""
        self._renewing = False
        self._left_s = self._slice_s
        self._wake_next()

    def _wake_next(self) -> None:
        while self._waiting:
            turn = self._waiting.popleft()
            if not turn.done():
                turn.set_result(None)
                return
