"""A consumer: gets leased tasks as they become due and settles them, on a stream that reconnects by itself.

Whatever is said of a lease (ack, nack, dead, extend) is answered with an `Outcome` within the client's
timeout, also when the leader changes meanwhile: what was not heard is said again on the next stream. An
ack that had been carried out is answered as done there. What is refused there may have ended its lease by the
first try, so that answer is `Outcome.UNKNOWN`.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from enum import Enum
from types import TracebackType
from typing import Final, Self

import grpc

from z4sql.client.connection import ClusterConnection, is_leader_change
from z4sql.client.errors import (
    AFTER_S_MAX,
    InvalidTask,
    Z4Error,
    error_of,
    error_text,
)
from z4sql.client.lease_loss import SAFE_FRACTION, LeaseLoss, lease_clock_s
from z4sql.client.model import Task, lease_milliseconds, message_of, milliseconds
from z4sql.client.worker_log import log
from z4sql.proto import z4_pb2 as pb

CREDIT_MAX: Final = 10_000
RESULT_BYTES_MAX: Final = 4096
INTERRUPTED: Final = "the handler was stopped because its lease could not be confirmed"
"""The reason with which a worker snoozes such a task."""
_PATH: Final = "/z4.Queue/Consume"
_ITEMS_PER_MESSAGE_MAX: Final = 1_000
_PAUSE_FIRST_S: Final = 0.02
_PAUSE_MAX_S: Final = 0.25
_POLL_S: Final = 0.25
_HELD_UP_S: Final = 2.5 * _POLL_S
_CLOSE_TIMEOUT_S: Final = 5.0
_SUSPECT_S: Final = 1.5
"""A leader that leaves something unanswered for so long may have gone."""
_AWAY_S: Final = 5.0
"""Longer than another leader takes: then the log says that no peer answers..."""
_SAID_AGAIN_S: Final = 60.0
"""...and again after so long."""
_FIRST_SAFE_FRACTION: Final = 0.8
"""Replaces `SAFE_FRACTION` until the first extension, because a lease starts before its task is received."""
_RECONNECT_S: Final = 2.5
"""The leader releases a consumer's tasks 3 s after its stream breaks (`z4sql.delivery.sessions`)."""
_CONTACT_S: Final = 12.0
"""A peer closes a connection after 12.5 s without data at the earliest (`h2rpc.connection`)."""
_FIRST_CONTACT_S: Final = 7.0
"""Replaces `_CONTACT_S` after an idle period, when the peer may already be waiting 5 s for a ping's reply."""
_PING_S: Final = 2.0
_FAILED_PRECONDITION: Final = 9
_SESSION_BYTES: Final = 16


class Outcome(Enum):
    """What became of an ack, nack, dead or extend."""

    DONE = "done"
    """It is durable."""
    STALE = "stale"
    """The lease had ended before; nothing was done, and the task is or will be delivered again."""
    UNKNOWN = "unknown"
    """The connection broke before the answer: done, or the task will be delivered again."""


class _Kind(Enum):
    ACK = 0
    NACK = 1
    EXTEND = 2


@dataclass(slots=True, eq=False)
class _Saying:
    """Something to say of a lease; ``sent`` on a stream that may have ended since."""

    token: int
    kind: _Kind
    answer: asyncio.Future[Outcome]
    until: float
    """When it is answered at the latest, by the loop's clock."""
    nack: pb.Nack | None = None
    lease_ms: int = 0
    result: bytes = b""
    sent: bool = False
    doubtful: bool = False
    """An earlier stream took it and ended without an answer."""


class Delivery:
    """A leased task. Say once how it went: `ack`, `nack`, `dead`, `release` or `snooze`."""

    __slots__ = (
        *("consumer", "ended", "extension_sent_s", "first_lease_s", "keeping"),
        *("lease_s", "lost", "received_s", "task", "token"),
    )

    def __init__(self, consumer: Consumer, task: Task, token: int, lease_s: float, received_s: float) -> None:
        self.task = task
        self.token = token
        """Names this lease; never used twice."""
        self.lease_s = lease_s
        """How long the lease lasts from when it was given, or extended last."""
        self.received_s = received_s
        """When that was, by the loop's clock."""
        self.ended = False
        """Whether it was said how it went."""
        self.lost = LeaseLoss(lease_clock_s() + lease_s * _FIRST_SAFE_FRACTION, consumer.session_loss)
        """Set while the lease has ended or may have ended, before another consumer can receive the task.

        A confirmed `extend` clears it.
        """
        self.first_lease_s = lease_s
        self.extension_sent_s = math.inf
        """When the oldest extension without a response was sent, by `lease_clock_s`."""
        self.keeping: Keeping | None = None
        """The object that extends the lease automatically, if there is one."""
        self.consumer = consumer

    def __repr__(self) -> str:
        return f"<Delivery {self.task.namespace}/{self.task.id} attempt {self.task.attempts}>"

    async def begin(self) -> bool:
        """Say, before the work, that it begins. False: the lease has ended meanwhile, do nothing.

        The work may hold up all else in this process, and with it extensions: the lease lasts all the same.
        """
        return await self.consumer.begin(self)

    async def ack(self, result: bytes | str = b"") -> Outcome:
        """It is done, and keeps ``result``. :raises InvalidTask: that is too long."""
        return await self.consumer.say(self, _Kind.ACK, result=checked_result(result))

    async def nack(self, error: str = "", *, delay: timedelta | None = None) -> Outcome:
        """It failed: try again after ``delay``, or by the namespace's backoff."""
        nack = pb.Nack(lease_token=self.token, error=error_text(error))
        if delay is not None:
            nack.delay_ms = milliseconds(delay, "delay", AFTER_S_MAX * 1_000)
        return await self.consumer.say(self, _Kind.NACK, nack=nack)

    async def dead(self, error: str) -> Outcome:
        """It failed for good: no further attempt, the task is kept as dead."""
        nack = pb.Nack(lease_token=self.token, error=error_text(error), dead=True)
        return await self.consumer.say(self, _Kind.NACK, nack=nack)

    async def release(self) -> Outcome:
        """It was not begun: due as before, for any consumer, and the attempt does not count."""
        return await self.consumer.say(self, _Kind.NACK, nack=pb.Nack(lease_token=self.token, release=True))

    async def snooze(self, delay: timedelta | None = None, reason: str = "") -> Outcome:
        """Not now: due after ``delay``, or the namespace's first backoff, and the attempt does not count."""
        nack = pb.Nack(lease_token=self.token, error=error_text(reason), snooze=True)
        if delay is not None:
            nack.delay_ms = milliseconds(delay, "delay", AFTER_S_MAX * 1_000)
        return await self.consumer.say(self, _Kind.NACK, nack=nack)

    async def extend(self, lease: timedelta | None = None) -> Outcome:
        """Hold it for ``lease`` from now, or for the lease's first length."""
        length_ms = 0 if lease is None else lease_milliseconds(lease)
        return await self.consumer.say(self, _Kind.EXTEND, lease_ms=length_ms)


class _Buffer:
    """Deliveries that wait to be iterated: namespaces take turns."""

    def __init__(self) -> None:
        self._queues: dict[str, deque[Delivery]] = {}
        """By namespace. It is the first one's turn."""

    def __bool__(self) -> bool:
        return bool(self._queues)

    def append(self, delivery: Delivery) -> None:
        self._queues.setdefault(delivery.task.namespace, deque()).append(delivery)

    def take(self) -> Delivery:
        namespace = next(iter(self._queues))
        queue = self._queues.pop(namespace)
        delivery = queue.popleft()
        if queue:
            self._queues[namespace] = queue
        return delivery


class Consumer:
    """Made by `AsyncClient.consume`; an async context manager and an async iterator of deliveries.

    Leaving the context ends the stream; the cluster gives back at once what is not settled.
    """

    def __init__(
        self,
        connection: ClusterConnection,
        namespaces: Sequence[str],
        *,
        name: str,
        credit: int,
        lease: timedelta | None,
        limit: int | None,
        says_begun: bool,
        timeout_s: float,
    ) -> None:
        """``credit``: how many tasks it holds at most, those waiting to be iterated included.

        ``limit``: iteration ends after so many; no more than these are leased.
        """
        if not 1 <= credit <= CREDIT_MAX:
            raise ValueError(f"credit must lie between 1 and {CREDIT_MAX}")
        if limit is not None and limit < 0:
            raise ValueError(f"limit must not be negative, is {limit}")
        self.name = name
        """Shown as the tasks' lease owner; known at the latest when the context was entered."""
        self.session_loss = LeaseLoss(-math.inf)
        """Set while the leader may have released this consumer's tasks because it lost contact with it."""
        self._connection = connection
        self._cluster_id = ""
        """The cluster that granted the open leases."""
        self._opened_s = 0.0
        """When the current stream was opened, by `lease_clock_s`."""
        self._pinging: asyncio.Task[None] | None = None
        self._pinged_s = 0.0
        """When the most recent ping was sent, by the loop's clock."""
        self._stall_end_s = -math.inf
        """When this process last resumed after a stall, by the loop's clock."""
        self._start = message_of(
            pb.ConsumeStart,
            {"consumer": "name"},
            namespaces=namespaces,
            consumer=name,
            lease_ms=0 if lease is None else lease_milliseconds(lease),
            session=os.urandom(_SESSION_BYTES),
            says_begun=says_begun,
        )
        self._credit = credit
        self._timeout_s = timeout_s
        self._credit_due = 0
        self._granted = 0
        """Credit that the cluster has and did not use yet."""
        self._left = limit
        """Tasks that may still be received."""
        self._open: dict[int, Delivery] = {}
        """The deliveries that were received and not settled, by token."""
        self._buffer = _Buffer()
        self._arrived = asyncio.Event()
        self._wake = asyncio.Event()
        self._started = asyncio.Event()
        self._waiting: dict[int, deque[_Saying]] = {}
        """By token: the first is on its way, the others wait for its answer."""
        self._unsent: deque[_Saying] = deque()
        self._begun: set[int] = set()
        """Tokens of what is being worked on."""
        self._begun_unsent: list[int] = []
        self._begun_sent: asyncio.Event | None = None
        """Is set when these were sent. None: there is no stream to send them on."""
        self._checks: set[asyncio.Task[None]] = set()
        self._reached = False
        """Whether the present stream was answered."""
        self._stream: tuple[str, grpc.aio.StreamStreamCall] | None = None
        """The present stream, and to whom."""
        self._draining = False
        self._closing = False
        self._failure: Z4Error | None = None
        self._trouble = ""
        """Why the last stream broke."""
        self._away_s = self._said_s = 0.0
        """Since when no peer answers, and when the log said so."""
        self._is_away = False
        """Whether the log said last that no peer answers."""
        self._watched_s = math.inf, math.inf
        """When `_watch` ran, the last two times."""
        self._running: asyncio.Task[None] | None = None
        self._watching: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        """:raises Z4Error: when no peer takes the stream within the timeout, or it is refused."""
        if self._running is not None:
            raise RuntimeError("a consumer is entered once: make another one with consume()")
        self._running = asyncio.create_task(self._run(), name="z4 consumer")
        self._running.add_done_callback(self._ended)
        self._watched_s = (asyncio.get_running_loop().time(),) * 2
        self._watching = asyncio.create_task(self._watch())
        try:
            has_started = await self._starts()
        except asyncio.CancelledError:
            # It would go on, and take leases of tasks that nobody works on.
            self._closing = True
            self._running.cancel()
            self._watching.cancel()
            raise
        if not has_started:
            await self.close()
            raise self._connection.unanswered(
                self._timeout_s, self._trouble or self._connection.search_problem
            )
        if self._failure is not None:
            await self.close()
            raise self._failure
        return self

    async def _starts(self) -> bool:
        """Whether it starts within the timeout. Time for which this process was held up does not count."""
        left_s = self._timeout_s
        while left_s > 0 and not self._started.is_set():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(left_s, _POLL_S)):
                    await self._started.wait()
            left_s -= _POLL_S
        return self._started.is_set()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    def __aiter__(self) -> AsyncIterator[Delivery]:
        return self

    async def __anext__(self) -> Delivery:
        """The next task. Ends after `drain` or `close`. :raises Z4Error: when the cluster refuses it."""
        loop = asyncio.get_running_loop()
        while True:
            if self._failure is not None:
                raise self._failure
            if self._closing:
                raise StopAsyncIteration
            while self._buffer:
                delivery = self._buffer.take()
                if loop.time() < delivery.received_s + delivery.lease_s:
                    return delivery
                self._drop(delivery)
            if (self._draining or self._left == 0) and not self._checks:
                raise StopAsyncIteration
            self._arrived.clear()
            await self._arrived.wait()

    async def drain(self) -> None:
        """Take no more: iteration ends behind what has arrived, and what is held can be settled.

        What has arrived is handed out, since its attempt counts whether it is looked at or not.
        """
        self._draining = True
        self._wake.set()
        self._arrived.set()

    async def close(self) -> None:
        """Wait for the answers to what was said, then end the stream."""
        if self._closing:
            return
        self._draining = self._closing = True
        self._wake.set()
        self._arrived.set()
        if self._running is not None:
            if self._started.is_set():
                await asyncio.wait([self._running], timeout=min(self._timeout_s, _CLOSE_TIMEOUT_S))
            self._running.cancel()
            await asyncio.wait([self._running])
        for task in (self._watching, self._pinging):
            if task is not None:
                task.cancel()

    async def say(
        self,
        delivery: Delivery,
        kind: _Kind,
        *,
        nack: pb.Nack | None = None,
        lease_ms: int = 0,
        result: bytes = b"",
    ) -> Outcome:
        """See the methods of `Delivery`."""
        if delivery.ended:
            raise RuntimeError(f"{delivery!r} was settled before: say once how it went")
        is_open = self._open.get(delivery.token) is delivery
        if kind is not _Kind.EXTEND:
            self._forget(delivery)
        if not is_open:
            return Outcome.STALE
        if self._running is None or self._running.done():
            return Outcome.UNKNOWN
        loop = asyncio.get_running_loop()
        asked_s = loop.time()
        saying = _Saying(
            delivery.token, kind, loop.create_future(), asked_s + self._timeout_s, nack, lease_ms, result
        )
        waiting = self._waiting.setdefault(delivery.token, deque())
        waiting.append(saying)
        if len(waiting) == 1:
            self._send(saying)
        if kind is not _Kind.EXTEND:
            return await saying.answer
        return await self._await_extension(delivery, saying, asked_s)

    async def _await_extension(self, delivery: Delivery, extension: _Saying, asked_s: float) -> Outcome:
        """Wait for the response to an extension, and update the delivery's deadline."""
        lease_s = extension.lease_ms / 1000 or delivery.first_lease_s
        # A late response to an extension that timed out looks like the response to this one.
        sent_s = delivery.extension_sent_s = min(delivery.extension_sent_s, lease_clock_s())
        # An extension can also shorten the lease, even if its response is lost.
        delivery.lost.deadline_s = min(delivery.lost.deadline_s, lease_clock_s() + lease_s * SAFE_FRACTION)
        outcome = await extension.answer
        if outcome is Outcome.DONE:
            delivery.received_s, delivery.lease_s = asked_s, lease_s
            delivery.lost.deadline_s, delivery.extension_sent_s = sent_s + lease_s * SAFE_FRACTION, math.inf
        elif outcome is Outcome.STALE:
            delivery.lost.set()
        return outcome

    def is_recovering(self, delivery: Delivery, stall_end_s: float) -> bool:
        """Return True shortly after a stall of this process, if `begin` was called for `delivery`.

        Args:
            delivery: The delivery whose lease is unconfirmed.
            stall_end_s: The end of a stall that the caller observed, by the loop's clock.
        """
        now_s = asyncio.get_running_loop().time()
        is_recent = now_s - max(stall_end_s, self._stall_end_s) < _SUSPECT_S
        return (is_recent or now_s - self._watched_s[1] > _HELD_UP_S) and delivery.token in self._begun

    async def begin(self, delivery: Delivery) -> bool:
        """See `Delivery`."""
        if self._open.get(delivery.token) is not delivery:
            return False
        self._begun.add(delivery.token)
        if self._begun_sent is not None:
            self._begun_unsent.append(delivery.token)
            self._wake.set()
            await self._begun_sent.wait()
        if not delivery.lost.is_set():
            return True
        # This process was held up, before or after the leader heard of it.
        if await delivery.extend() is not Outcome.STALE:
            return True
        self._drop(delivery)
        return False

    def _forget(self, delivery: Delivery) -> None:
        """It counts against the credit no more."""
        delivery.ended = True
        if self._open.get(delivery.token) is not delivery:
            return
        self._begun.discard(delivery.token)
        del self._open[delivery.token]
        self._credit_due += 1
        self._wake.set()

    def _drop(self, delivery: Delivery) -> None:
        """Its lease ended before anybody saw it: it never was received."""
        if self._left is not None:
            self._left += 1
        self._forget(delivery)
        self._arrived.set()

    def _grant(self, wanted: int) -> int:
        """Credit to send now."""
        granted = max(0, wanted if self._left is None else min(wanted, self._left - self._granted))
        self._granted += granted
        return granted

    def _send(self, saying: _Saying) -> None:
        self._unsent.append(saying)
        self._wake.set()

    async def _run(self) -> None:
        """Streams, one after another, until the consumer is closed or refused."""
        pause_s = _PAUSE_FIRST_S
        while True:
            self._reached = False
            endpoint = await self._connection.leader(self._timeout_s)
            if endpoint is None:
                self._trouble = self._connection.search_problem
            else:
                await self._run_stream(endpoint)
            if self._closing:
                return
            self._note_absence()
            pause_s = _PAUSE_FIRST_S if self._reached else min(pause_s * 2, _PAUSE_MAX_S)
            await asyncio.sleep(pause_s)

    async def _run_stream(self, endpoint: str) -> None:
        """Open a stream to `endpoint` and serve it until it closes.

        Raises:
            Z4Error: The cluster rejected the consumer permanently.
        """
        if self._cluster_id not in ("", self._connection.cluster_id):
            self._abandon_leases()
        self._cluster_id, self._opened_s = self._connection.cluster_id, lease_clock_s()
        call = self._connection.stream(endpoint, _PATH, pb.ConsumeResponse)
        self._stream = (endpoint, call)
        is_broken = True
        try:
            await self._serve(call)
        except grpc.aio.AioRpcError as error:
            if not self._connection.lost(endpoint, error.code(), reached=self._reached):
                raise error_of(error.code().value[0], error.details() or error.code().name) from None
            self._trouble = error.details() or error.code().name
            is_broken = not is_leader_change(error)
            if error.code() is grpc.StatusCode.ABORTED:
                # This process was copied, as machines are, and the copy has the same session.
                self._start.session = os.urandom(_SESSION_BYTES)
                self.session_loss.deadline_s = -math.inf
        finally:
            self._stream = None
        if is_broken and self._reached:
            # The stream may have broken at the start of a stall of this process.
            stall_s = max(0.0, asyncio.get_running_loop().time() - self._watched_s[0] - 2 * _POLL_S)
            deadline_s = lease_clock_s() - stall_s + _RECONNECT_S
            self.session_loss.deadline_s = min(self.session_loss.deadline_s, deadline_s)

    def _abandon_leases(self) -> None:
        """Drop the leases of a previous cluster. In the new one, their tokens may name other tasks."""
        while self._buffer:
            self._drop(self._buffer.take())
        for delivery in self._open.values():
            delivery.lost.set()
            if delivery.keeping is not None:
                delivery.keeping.check()
        for waiting in self._waiting.values():
            for saying in waiting:
                _answer(saying, Outcome.STALE if saying.kind is _Kind.EXTEND else Outcome.UNKNOWN)
        self._open.clear()
        self._waiting.clear()
        self._begun.clear()

    def _note_absence(self) -> None:
        """A stream has ended, or none could be opened."""
        now_s = asyncio.get_running_loop().time()
        if self._reached:
            self._away_s, self._said_s = now_s, now_s + _AWAY_S - _SAID_AGAIN_S
        elif self._started.is_set() and now_s - self._said_s >= _SAID_AGAIN_S:
            self._is_away, self._said_s = True, now_s
            namespaces = ",".join(self._start.namespaces)
            log.warning(
                "cluster_away namespaces=%s for_s=%.0f: %s", namespaces, now_s - self._away_s, self._trouble
            )

    async def _serve(self, call: grpc.aio.StreamStreamCall) -> None:
        """One stream until it ends. :raises AioRpcError: when it breaks."""
        writing = asyncio.create_task(self._write(call))
        # A writer that fails must not leave the reader waiting for answers.
        writing.add_done_callback(
            lambda ended: ended.cancelled() or ended.exception() is None or call.cancel()
        )
        try:
            while (response := await call.read()) is not grpc.aio.EOF:
                self._take_in(response)
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            # The call was cancelled, not this task.
        finally:
            if self._begun_sent is not None:
                self._begun_sent.set()
                self._begun_sent = None
            writing.cancel()
            call.cancel()
            # To await the writer itself would take an end of this task for the writer's.
            await asyncio.wait([writing])
            with contextlib.suppress(asyncio.CancelledError, grpc.aio.AioRpcError, asyncio.InvalidStateError):
                writing.result()

    async def _write(self, call: grpc.aio.StreamStreamCall) -> None:
        """Start, say again what was not answered, then what comes up, together for each turn of the loop."""
        again = self._started.is_set()
        self._unsent.clear()
        for sayings in self._waiting.values():
            sayings[0].doubtful = sayings[0].doubtful or sayings[0].sent
            self._unsent.append(sayings[0])
        if again:
            self._check_buffer()
        drain, self._credit_due, self._granted = self._draining, 0, 0
        self._start.session_stream += 1
        # What is not among these never came: the leader gives it back.
        self._start.held[:] = self._open.keys() | self._waiting.keys()
        request = pb.ConsumeRequest(
            start=self._start,
            credit=self._grant(self._credit - len(self._open)),
            drain=drain,
            begun=self._begun,
        )
        self._begun_unsent.clear()
        self._begun_sent = asyncio.Event()
        await call.write(request.SerializeToString())
        while True:
            self._wake.clear()
            while self._unsent or self._credit_due or self._begun_unsent or drain != self._draining:
                request = pb.ConsumeRequest(credit=self._grant(self._credit_due))
                self._credit_due = 0
                if drain != self._draining:
                    request.drain = drain = True
                for _ in range(min(len(self._unsent), _ITEMS_PER_MESSAGE_MAX)):
                    _put(request, self._unsent.popleft())
                request.begun.extend(self._begun_unsent)
                self._begun_unsent.clear()
                begun_sent, self._begun_sent = self._begun_sent, asyncio.Event()
                try:
                    await call.write(request.SerializeToString())
                finally:
                    begun_sent.set()
            if self._closing and not self._waiting:
                await call.done_writing()
                return
            await self._wake.wait()

    def _check_buffer(self) -> None:
        """After a break, leases of what waits to be iterated may have ended: ask by extending them."""
        buffered, self._buffer = self._buffer, _Buffer()
        while buffered:
            self._check_later(buffered.take())

    def _check_later(self, delivery: Delivery) -> None:
        check = asyncio.create_task(self._check(delivery))
        self._checks.add(check)
        check.add_done_callback(self._checked)

    async def _check(self, delivery: Delivery) -> None:
        match await delivery.extend(timedelta(seconds=delivery.lease_s)):
            case Outcome.DONE:
                self._buffer.append(delivery)
                self._arrived.set()
            case Outcome.STALE:
                self._drop(delivery)
            case Outcome.UNKNOWN:
                # It may last for long, and nobody would work on it.
                if self._left is not None:
                    self._left += 1
                await delivery.release()

    def _checked(self, check: asyncio.Task[None]) -> None:
        self._checks.discard(check)
        self._arrived.set()

    def _take_in(self, response: pb.ConsumeResponse) -> None:
        self._reached = True
        if self._is_away:
            self._is_away = False
            log.info("cluster_back namespaces=%s", ",".join(self._start.namespaces))
        if response.HasField("started"):
            self.name = self._start.consumer = response.started.consumer
            if self.session_loss.is_set():
                # The leader may have released these tasks. Only an extension can confirm their leases.
                for delivery in self._open.values():
                    delivery.lost.deadline_s = -math.inf
            self.session_loss.deadline_s = self._opened_s + _CONTACT_S
            self._started.set()
        for settlement in response.settled:
            self._settled(settlement)
        if response.deliveries:
            now_s = asyncio.get_running_loop().time()
            if not self._open:
                deadline_s = lease_clock_s() + _FIRST_CONTACT_S
                self.session_loss.deadline_s = max(self.session_loss.deadline_s, deadline_s)
            self._granted -= len(response.deliveries)
            if self._left is not None:
                self._left -= len(response.deliveries)
            for delivered in response.deliveries:
                task = Task.from_message(delivered.task)
                delivery = Delivery(self, task, delivered.lease_token, _lease_s(task), now_s)
                self._open[delivery.token] = delivery
                if now_s - self._watched_s[0] > max(_HELD_UP_S, delivery.lease_s / 3):
                    # This process was held up, perhaps again and again, and the lease may have ended before.
                    self._check_later(delivery)
                else:
                    self._buffer.append(delivery)
            self._arrived.set()

    def _settled(self, settlement: pb.Settlement) -> None:
        waiting = self._waiting.get(settlement.lease_token)
        if not waiting or not waiting[0].sent:
            return
        if settlement.status == 0 and settlement.HasField("lease_until") != (waiting[0].kind is _Kind.EXTEND):
            # Late, for something that was answered as unknown before.
            return
        saying = waiting.popleft()
        if settlement.status == 0:
            outcome = Outcome.DONE
        elif settlement.status == _FAILED_PRECONDITION:
            unsure = saying.doubtful and saying.kind is not _Kind.EXTEND
            outcome = Outcome.UNKNOWN if unsure else Outcome.STALE
        else:
            if not saying.answer.done():
                saying.answer.set_exception(error_of(settlement.status, settlement.message))
            outcome = Outcome.UNKNOWN
        _answer(saying, outcome)
        self._next(settlement.lease_token, waiting)

    def _next(self, token: int, waiting: deque[_Saying]) -> None:
        """What waited behind an answer goes next."""
        if waiting:
            self._send(waiting[0])
            return
        del self._waiting[token]
        if self._closing and not self._waiting:
            self._wake.set()

    async def _watch(self) -> None:
        """Enforce timeouts and lease deadlines, and look for another leader if this one is unresponsive."""
        loop = asyncio.get_running_loop()
        looked_s = loop.time()
        # The search runs in its own task so that it cannot delay the report of a lost lease.
        looking: asyncio.Task[None] | None = None
        try:
            while True:
                await asyncio.sleep(_POLL_S)
                now_s = loop.time()
                if now_s - self._watched_s[1] > _HELD_UP_S:
                    self._stall_end_s = now_s
                self._watched_s = self._watched_s[1], now_s
                self._expire_requests(now_s)
                self._check_leases(now_s)
                if looking is not None and not looking.done():
                    looked_s = now_s
                elif not self._is_unresponsive(now_s):
                    looked_s = now_s
                    self._move_to_leader()
                elif now_s - looked_s > _SUSPECT_S:
                    looking = asyncio.create_task(self._leave_a_former_leader())
        finally:
            if looking is not None:
                looking.cancel()

    def _expire_requests(self, now_s: float) -> None:
        for token, waiting in list(self._waiting.items()):
            for saying in waiting:
                if saying.until <= now_s:
                    _answer(saying, Outcome.UNKNOWN)
            # What ends a lease is said until it is heard: the task need not be done a second time.
            if waiting[0].kind is _Kind.EXTEND and waiting[0].until <= now_s:
                waiting.popleft()
                self._next(token, waiting)

    def _check_leases(self, now_s: float) -> None:
        """Report leases that may be lost, and confirm the connection while there are open leases."""
        for delivery in self._open.values():
            if delivery.keeping is not None:
                delivery.keeping.check()
        is_due = now_s - self._pinged_s >= _PING_S and (self._pinging is None or self._pinging.done())
        if is_due and self._open and self._reached and self._stream is not None:
            self._pinged_s = now_s
            self._pinging = asyncio.create_task(self._ping(self._stream))

    async def _ping(self, stream: tuple[str, grpc.aio.StreamStreamCall]) -> None:
        sent_s = lease_clock_s()
        with contextlib.suppress(Z4Error):  # The client was closed, which also ends the stream.
            if await self._connection.ping(stream[0]) and stream is self._stream and not stream[1].done():
                self.session_loss.deadline_s = sent_s + _CONTACT_S

    def _is_unresponsive(self, now_s: float) -> bool:
        if not self._reached:
            return True
        if self._pinging is not None and not self._pinging.done() and now_s - self._pinged_s > _SUSPECT_S:
            return True
        return any(one[0].until - self._timeout_s < now_s - _SUSPECT_S for one in self._waiting.values())

    def _move_to_leader(self) -> None:
        """Close an idle stream through a follower once the leader's own address is verified."""
        leader = self._connection.verified_leader
        is_idle = not (self._waiting or self._buffer or self._draining)
        if is_idle and self._stream is not None and leader not in (None, self._stream[0]):
            self._stream[1].cancel()

    async def _leave_a_former_leader(self) -> None:
        """End the stream when its peer leads no more, and cannot say so."""
        stream = self._stream
        if stream is None:
            return
        with contextlib.suppress(Z4Error):  # The next search for a stream raises it again.
            leader = await self._connection.look_again()
            if stream is self._stream and leader not in (None, stream[0]):
                stream[1].cancel()

    def _ended(self, running: asyncio.Task[None]) -> None:
        """No stream any more: refused, closed, or a defect."""
        error = None if running.cancelled() else running.exception()
        if error is not None:
            self._failure = (
                error if isinstance(error, Z4Error) else Z4Error(f"{type(error).__name__}: {error}")
            )
        self.session_loss.deadline_s = -math.inf
        self._started.set()
        self._arrived.set()
        for waiting in self._waiting.values():
            for saying in waiting:
                _answer(saying, Outcome.UNKNOWN)
        self._waiting.clear()


def _answer(saying: _Saying, outcome: Outcome) -> None:
    if not saying.answer.done():
        saying.answer.set_result(outcome)


def _put(request: pb.ConsumeRequest, saying: _Saying) -> None:
    saying.sent = True
    if saying.kind is _Kind.ACK:
        request.acks.add(lease_token=saying.token, result=saying.result)
    elif saying.kind is _Kind.EXTEND:
        request.extensions.add(lease_token=saying.token, lease_ms=saying.lease_ms)
    elif saying.nack is not None:
        request.nacks.append(saying.nack)


def checked_result(result: bytes | str) -> bytes:
    """What a done task is to keep, as bytes. :raises InvalidTask: it is too long. :raises TypeError:"""
    given: object = result
    if not isinstance(given, bytes | str):
        raise TypeError(f"result: must be bytes or str, is {type(given).__name__}")
    content = given.encode(errors="replace") if isinstance(given, str) else given
    if len(content) > RESULT_BYTES_MAX:
        raise InvalidTask(f"result: has {len(content)} bytes; the limit is {RESULT_BYTES_MAX}")
    return content


def _lease_s(task: Task) -> float:
    """The lease's length: both ends are the leader's stamps, so that no other clock matters."""
    if task.lease_until is None or task.last_attempt_at is None:
        return math.inf
    return (task.lease_until - task.last_attempt_at).total_seconds()


EXTEND_AT: Final = 1 / 3
"""After this part of a lease it is extended: two more tries fit into what is left."""
_TIMER_S_MAX: Final = 86_400.0
_TRY_AGAIN_S: Final = 0.05
_TIMER_SLACK_S: Final = 0.002
"""Some event loops round timers down to a millisecond."""


class Keeping:
    """Extends the lease of a delivery until `stop` is called, and reports when the lease is lost."""

    def __init__(self, delivery: Delivery, on_lost: Callable[[bool], object]) -> None:
        """Start extending the lease.

        Args:
            delivery: The delivery whose lease is extended.
            on_lost: Called with False when the lease may have ended; extensions continue in that case. Called
                with True when the cluster reports that the lease has ended.
        """
        self._delivery = delivery
        self._on_lost = on_lost
        self._is_reported = False
        self._extending: asyncio.Task[None] | None = None
        self._loop = asyncio.get_running_loop()
        self._timer = self._schedule_extension()
        """The next extension or, while an extension is in flight, the lease's deadline."""
        self._late_s = -math.inf
        """When an extension was last sent too late because the loop was stalled, by the loop's clock."""
        delivery.keeping = self

    def stop(self) -> None:
        """Stop extending the lease and reporting its loss."""
        self._delivery.keeping = None
        self._timer.cancel()

    def check(self) -> None:
        """Report the loss if the deadline has passed. The consumer also calls this periodically."""
        if self._delivery.keeping is not self:
            return
        if not self._delivery.lost.is_set():
            self._is_reported = False
            return
        self._extend()
        # After a stall, the leader's response is worth a short wait: it extends the leases of started tasks.
        if not self._is_reported and not self._delivery.consumer.is_recovering(self._delivery, self._late_s):
            self._is_reported = True
            log.warning("lease_unconfirmed task=%s: the lease may have expired", self._delivery.task.id)
            self._on_lost(False)

    def _schedule_extension(self) -> asyncio.TimerHandle:
        delay_s = self._delivery.received_s + self._delivery.lease_s * EXTEND_AT - self._loop.time()
        return self._loop.call_later(min(max(delay_s, 0.0), _TIMER_S_MAX), self._extend)

    def _extend(self) -> None:
        if self._extending is not None or self._delivery.ended:
            return
        if self._loop.time() - self._timer.when() > self._delivery.lease_s * EXTEND_AT:
            self._late_s = self._loop.time()
        self._timer.cancel()
        self._timer = self._loop.call_later(
            min(self._delivery.lost.remaining_s() + _TIMER_SLACK_S, _TIMER_S_MAX), self.check
        )
        self._extending = asyncio.create_task(self._extend_until_confirmed())

    async def _extend_until_confirmed(self) -> None:
        while self._delivery.keeping is self and not self._delivery.ended:
            outcome = await self._delivery.extend()
            if self._delivery.keeping is not self:
                return
            if outcome is Outcome.STALE:
                self.stop()
                log.warning("lease_lost task=%s", self._delivery.task.id)
                self._on_lost(True)
            elif outcome is Outcome.UNKNOWN:
                await asyncio.sleep(_TRY_AGAIN_S)
            elif self._delivery.lost.deadline_s > lease_clock_s():
                self._timer.cancel()
                self._timer, self._extending = self._schedule_extension(), None
                return
