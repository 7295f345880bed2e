"""A consumer: its credit, what it holds, and what waits to be sent to it."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from typing import Final, NamedTuple, Protocol

from z4sql.delivery.context import DeliveryContext, namespace_of
from z4sql.delivery.leases import LeaseTable, Settled, TaskLease
from z4sql.tasks.clock_steps import NEVER_SET, ClockSteps
from z4sql.tasks.lifecycle import SettleKind, SettleOutcome
from z4sql.tasks.namespaces import ANY
from z4sql.tasks.record import State, payload_within, read_header, task_id_of

LEASE_MS_MIN: Final = 100
LEASE_MS_MAX: Final = 7 * 86_400_000
CREDIT_MAX: Final = 10_000
"""Tasks that one consumer may hold at most: what it asks beyond is not counted."""
NAMESPACES_MAX: Final = 100
"""That one consumer names; a pattern may mean more."""
SILENT_S_MAX: Final = 600.0
"""For so long the leader extends the lease of a consumer that is connected and says nothing of it."""
_LOOKS_PER_LEASE: Final = 10
"""For the second half of a lease: its consumer has extended it by then, unless it was held up."""
_KEEP_S_MIN: Final = 0.02
_UNREAD_S: Final = 1.0
"""A consumer that was sent a task, and says nothing for so long, is held up."""


class Closing(IntEnum):
    """Why a consumer was told to go."""

    MOVED = 0
    """This peer leads no more; leases live on, and the next leader takes acknowledgements for them."""
    STOPPING = 1
    TAKEN_OVER = 2
    """A newer stream of the same session has begun."""


class Claim(NamedTuple):
    """What a consumer says when it connects, so that its leases outlive its streams."""

    session: bytes = b""
    """Names the consumer on all its streams. Empty: its leases end with the stream."""
    stream: int = 0
    """Counts them."""
    held: frozenset[int] = frozenset()
    """Tokens of the leases that it has."""
    by_calls: bool = False
    """A stream is one plain call: its leases last until their time is over, also without a session."""
    says_begun: bool = False
    """It says of each task when it begins with it."""


NO_SESSION: Final = Claim()


class Delivery(NamedTuple):
    """A leased task on its way to its consumer, as it is stored: where, its record, its payload."""

    task_id: str
    place: bytes
    record: bytes
    payload: bytes
    token: int
    clock: ClockSteps = NEVER_SET

    @property
    def namespace(self) -> str:
        return namespace_of(self.place)


class Subscription:
    """The namespaces whose tasks a consumer takes: named, or all that begin as a pattern such as ``mail.*``.

    Iterates over those that are there; ``in`` tells of all that may come.
    """

    __slots__ = ("_beginnings", "_names", "patterns", "scope")

    def __init__(self, asked: Sequence[str]) -> None:
        self.scope = frozenset(asked)
        """The names and patterns that the consumer requested."""
        self._names = dict.fromkeys(one for one in asked if not one.endswith(ANY))
        self.patterns = tuple(dict.fromkeys(one for one in asked if one.endswith(ANY)))
        self._beginnings = tuple(one.removesuffix(ANY) for one in self.patterns)

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __contains__(self, namespace: object) -> bool:
        return isinstance(namespace, str) and (
            namespace in self._names or namespace.startswith(self._beginnings)
        )

    def select(self, wanted: str) -> Sequence[str]:
        """Return the known names and the patterns. If ``wanted`` is not empty, return at most that one."""
        if not wanted:
            return (*self._names, *self.patterns)
        return (wanted,) if wanted in self._names or wanted in self.patterns else ()

    def take_in(self, namespace: str) -> bool:
        """A namespace is there that a pattern may mean; whether one does, and nobody told of it before."""
        is_new = namespace not in self._names and namespace.startswith(self._beginnings)
        if is_new:
            self._names[namespace] = None
        return is_new

    def take_all(self, known: Subscription) -> None:
        """As `take_in` of each that ``known`` has, whose patterns are the same."""
        self._names |= known._names


class ConsumerListener(Protocol):
    """The stream or call that sends a consumer's tasks to the client."""

    def on_ready(self) -> None:
        """Handle new deliveries, which `Consumer.take` returns."""

    def on_lost(self, lease: TaskLease) -> None:
        """Handle a lease that was sent and ended before the client settled it."""

    def on_closed(self, why: Closing) -> None:
        """Handle the end of delivery. The consumer can no longer send or settle tasks."""


class ConsumerOwner(Protocol):
    """The component that assigns tasks to consumers."""

    def on_credit(self, consumer: Consumer, /) -> None:
        """Handle a consumer that can accept more tasks."""

    def on_left(self, consumer: Consumer, leases: Sequence[TaskLease]) -> None:
        """Handle a consumer that accepts no more tasks, but may reconnect and claim ``leases``.

        For a unary call, this method is called again when the consumer's last lease ends.
        """


class Consumer:
    """The leader's view of one stream or call that receives tasks.

    Leased tasks wait here until `take` reads them, so a slow consumer does not delay the others. The number
    of waiting tasks never exceeds the consumer's credit.

    Args:
        context: The context of the current leadership.
        leases: The table of all leases.
        namespaces: The names and patterns from which the consumer receives tasks.
        name: The lease owner that is recorded in each task.
        lease_ms: The lease duration. If it is 0, each namespace's ack deadline applies.
        claim: The session, and the leases that the client already holds.
        owner: Is notified when the consumer gains credit or leaves.
        listener: Is notified of deliveries, lost leases and the end of delivery.
    """

    def __init__(
        self,
        context: DeliveryContext,
        leases: LeaseTable,
        namespaces: Sequence[str],
        name: str,
        *,
        lease_ms: int,
        claim: Claim,
        owner: ConsumerOwner,
        listener: ConsumerListener,
    ) -> None:
        self.namespaces = Subscription(namespaces)
        self.name = name
        self.lease_ms = lease_ms
        self.claim = claim
        self.credit = 0
        self.credit_most = 0
        """The most that it had at once."""
        self.leasing = 0
        """Commands that lease tasks to it and are on their way through the log."""
        self.draining = False
        self.closed = False
        self.is_silent = False
        """A lease of it ended without a word, and none came since: others go before it."""
        self._heard_s = asyncio.get_running_loop().time()
        """When it said something last."""
        self._keeping: asyncio.TimerHandle | None = None
        """Until the next lease of what it has begun is extended."""
        self.held: dict[int, TaskLease] = {}
        self.turn = 0
        """When it was last chosen, among those who wait for the same tasks."""
        self.served = dict.fromkeys(self.namespaces, 0)
        """How many tasks it had from each namespace, so that they take turns."""
        self._context = context
        self._leases = leases
        self._owner = owner
        self._listener = listener
        self._loop = asyncio.get_running_loop()
        self._ready: deque[TaskLease] = deque()
        self._works_on = False
        """Its plain call is over, and it has leases."""

    def add_credit(self, count: int) -> None:
        """Take ``count`` more tasks."""
        self.credit = min(self.credit + count, CREDIT_MAX - min(len(self.held), CREDIT_MAX))
        self.credit_most = max(self.credit_most, self.credit)
        if self.wants:
            self._owner.on_credit(self)

    @property
    def wants(self) -> int:
        """How many tasks may be leased to it now."""
        return 0 if self.draining or self.closed else self.credit

    def hold(self, leases: list[TaskLease]) -> None:
        """These are its now, and wait to be taken."""
        for lease in leases:
            self.held[lease.token] = lease
        self._ready.extend(leases)
        self._listener.on_ready()

    @property
    def has_ready(self) -> bool:
        return bool(self._ready)

    def take(self, count_max: int, bytes_max: int) -> list[Delivery]:
        """The next deliveries, read as they are stored now; leases that ended meanwhile are left out.

        Ends behind the task whose payload reaches ``bytes_max``. Empty when there is nothing to send.
        """
        ready = self._ready
        taken: list[Delivery] = []
        size = 0
        returned = 0
        while ready and len(taken) < count_max and size < bytes_max:
            some = [ready.popleft() for _ in range(min(len(ready), count_max - len(taken)))]
            lasting = [lease for lease in some if self.held.get(lease.token) is lease]
            read = self._read(lasting, bytes_max - size)
            returned += len(some) - len(lasting)
            for lease, delivery in zip(lasting, read, strict=False):
                if delivery is None:
                    self.forget(lease)
                    returned += 1
                else:
                    taken.append(delivery)
                    size += len(delivery.payload)
            ready.extendleft(reversed(lasting[len(read) :]))
        if returned:
            self.is_silent = False
            self.add_credit(returned)
        return taken

    def _read(self, leases: Sequence[TaskLease], bytes_max: int) -> list[Delivery | None]:
        """The tasks as they are now; None for those whose lease is over.

        Ends behind the task whose payload reaches ``bytes_max``.
        """
        context = self._context
        now_us = context.builder.stamp_us()
        found: list[Delivery | None] = []
        lateness_s: list[float] = []
        size = again = 0
        records = context.reader.records_at([lease.place for lease in leases])
        for lease, record in zip(leases, records, strict=True):
            if size >= bytes_max:
                break
            delivery = None
            if record is not None and now_us < lease.until_us:
                delivery = self._delivery(lease, record)
            found.append(delivery)
            if delivery is None:
                # It ended before it was sent; or by what was done to its task, then this changes nothing.
                if lease in self._leases and not lease.settling:
                    self._leases.give_back(lease)
                continue
            size += len(delivery.payload)
            lateness_s.append((now_us - lease.due_us) / 1e6)
            again += lease.attempts > 1
        context.observer.delivered(lateness_s, again)
        return found

    def _delivery(self, lease: TaskLease, record: bytes) -> Delivery | None:
        """None when the record's lease is another."""
        header, place = read_header(record), lease.place
        if header.state != State.LEASED or header.lease_token != lease.token:
            return None
        lease.sent, lease.attempts, lease.task_id = True, header.attempts, task_id_of(place, record)
        lease.sent_s = self._loop.time()
        if self.claim.says_begun:
            lease.begun = False
            self._keep_before(self._context.builder.stamp_us() + int(_UNREAD_S * 1e6))
        payload = payload_within(record, header)
        if payload is None:
            payload = self._context.reader.payload_of(place, record)
        return Delivery(lease.task_id, place, record, payload, lease.token, self._context.state.clock())

    def settle(
        self,
        token: int,
        kind: SettleKind,
        done: Callable[[Settled], None],
        *,
        delay_ms: int | None = None,
        lease_ms: int = 0,
        error: str = "",
        result: bytes = b"",
    ) -> None:
        """Say how the lease ``token`` ends, or that it shall last longer (EXTEND).

        ``done`` is called when that is durable, or refused because the lease had ended. ``delay_ms`` None:
        the namespace's backoff. ``lease_ms`` 0: the lease's first length. ``result``: of an ACK.

        Also leases of other consumers of its namespaces, and of earlier leaders, can be settled: whoever has
        the token has the task.
        """
        self._hear()
        if kind is SettleKind.EXTEND and (lease := self.held.get(token)) is not None:
            lease.heard_s = self._heard_s
        self._leases.settle(
            self.namespaces,
            token,
            kind,
            done,
            delay_ms=delay_ms,
            lease_ms=lease_ms,
            error=error,
            result=result,
        )

    def acknowledge(self, tokens: Sequence[int], done: Callable[[int, SettleOutcome], None]) -> None:
        """As `settle` with ACK for each of ``tokens``, faster; ``done`` is called with each of them."""
        self._hear()
        self._leases.acknowledge(self, tokens, done)

    def begin(self, tokens: Sequence[int]) -> None:
        """It is at work on the tasks of these leases. They last when it is connected and falls silent.

        It may be unable to extend them: code that keeps Python's interpreter lock stops all else in its
        process, but not gRPC's own threads, which answer the connection's pings.
        """
        self._hear()
        for token in tokens:
            if (lease := self.held.get(token)) is not None:
                lease.begun, lease.heard_s = True, self._heard_s
                half_us = lease.until_us - lease.length_us // 2
                if half_us <= self._context.builder.stamp_us() and not lease.settling:
                    # It was held up until now, and may be again.
                    self._extend(lease)
                self._keep_before(half_us)

    def _extend(self, lease: TaskLease) -> None:
        self._leases.settle(self.namespaces, lease.token, SettleKind.EXTEND, _ignored)

    def _hear(self) -> None:
        self.is_silent, self._heard_s = False, self._loop.time()

    def _keep_before(self, at_us: int) -> None:
        """Look after the leases at ``at_us``, or earlier."""
        wait_s = max((at_us - self._context.builder.stamp_us()) / 1e6, _KEEP_S_MIN)
        if self._keeping is not None:
            if self._keeping.when() <= self._loop.time() + wait_s:
                return
            self._keeping.cancel()
        self._keeping = self._loop.call_later(wait_s, self._keep)

    def _keep(self) -> None:
        """Extend the leases of what it has begun, if it is silent and half of their time is over.

        Others go before it while it leaves unread what it was sent.
        """
        self._keeping = None
        now_s = self._loop.time()
        silent_s = now_s - self._heard_s
        now_us = self._context.builder.stamp_us()
        looks_us = []
        for lease in self.held.values():
            if lease.begun and not lease.settling and now_s - lease.heard_s <= SILENT_S_MAX:
                look_us = lease.until_us - lease.length_us // 2
                if look_us <= now_us:
                    pause_us = lease.length_us // _LOOKS_PER_LEASE
                    if silent_s * 1e6 >= pause_us:
                        self._extend(lease)
                        pause_us = lease.length_us // 2
                    look_us = now_us + pause_us
                looks_us.append(look_us)
            elif lease.begun is False and not self.is_silent:
                unread_s = min(now_s - lease.sent_s, silent_s)
                self.is_silent = unread_s >= _UNREAD_S
                looks_us.append(now_us + int((_UNREAD_S - unread_s) * 1e6))
        if looks_us:
            self._keep_before(min(looks_us))

    def _keep_no_more(self) -> None:
        if self._keeping is not None:
            self._keeping.cancel()

    def forget(self, lease: TaskLease) -> None:
        """The lease is over."""
        self.held.pop(lease.token, None)
        lease.consumer = None
        if self._works_on and not self.held:
            self._works_on = False
            self._owner.on_left(self, ())

    def missed(self, lease: TaskLease) -> None:
        """The lease ended without a word of the consumer."""
        self.is_silent = True
        if lease.sent and not self.closed:
            self._listener.on_lost(lease)

    def keep(self, lease: TaskLease) -> None:
        """It has this one from an earlier stream."""
        lease.consumer, lease.sent_s = self, self._loop.time()
        self.held[lease.token] = lease

    def leave(self, *, broken: bool = False) -> None:
        """Give back at once what is not settled.

        What was not sent is as if it had never been leased. For what was sent the attempt counts, unless the
        consumer says that it leaves, and had not begun with it: a task that makes its consumers fall over
        must not be tried for ever. ``broken``: the consumer did not say that it left. With a session it may
        come back, and be at work on what it was sent; after a plain call it is.
        """
        if not self.closed:
            self.closed = True
            self._keep_no_more()
            self.credit = 0
            kept = []
            for lease in list(self.held.values()):
                if lease.sent and (self.claim.by_calls or (broken and self.claim.session)):
                    kept.append(lease)
                elif not lease.settling:
                    if lease.begun is False and not broken:
                        # Nobody has tried.
                        lease.sent = False
                    self._leases.give_back(lease)
            self.held.clear()
            for lease in kept:
                if self.claim.by_calls:
                    self.held[lease.token] = lease
                else:
                    lease.consumer = None
            self._owner.on_left(self, kept)
            self._works_on = bool(self.held)
        self._ready.clear()

    def taken_over(self) -> None:
        """The consumer has connected again."""
        self.leave(broken=True)
        self._listener.on_closed(Closing.TAKEN_OVER)

    def close(self, why: Closing) -> None:
        """Leadership ended: leases live on in the replicated state until their time is over."""
        if not self.closed:
            self.closed = True
            self._keep_no_more()
            self._ready.clear()
            self.held.clear()
            self._listener.on_closed(why)


def _ignored(_: Settled) -> None:
    """A lease that could not be extended has ended, and is forgotten for that."""
