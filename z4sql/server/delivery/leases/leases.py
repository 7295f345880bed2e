"""Tracks task leases on the leader, and writes their acks, nacks, extensions and expiry to the log.

The replicated state is authoritative, and the in-memory table adds only what the leader knows about its
consumers. A new leader fills the table from the state (`z4sql.server.delivery.consumers.takeover`).
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final, NamedTuple, Protocol

from raftcore import NotAccepted, RaftError
from z4sql.fairness.fair_queue import FairQueue
from z4sql.proto.failures import NO_REPORT, ErrorKind, FailureReport
from z4sql.server.delivery.context import DeliveryContext
from z4sql.server.delivery.jobs import CHANGE, VISIT, Job
from z4sql.server.delivery.leases.revocations import Revocations
from z4sql.server.delivery.leases.settlements import NO_TASK, SettleCallback, SettlementBatcher
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.costs import BULK_STEP_ITEMS
from z4sql.tasks.formats.clock_steps import ClusterMoment
from z4sql.tasks.formats.keys import SEQUENCE_BITS, decode_namespace
from z4sql.tasks.formats.record import (
    FLAG_BY_CLOCK,
    STATE_AT,
    Interruptions,
    Record,
    State,
    decode_token,
    read_header,
)
from z4sql.tasks.formats.weights import ITEM_BYTES, MESSAGE_BYTES, weigh_record
from z4sql.tasks.ordering.due import Due
from z4sql.tasks.tables.namespaces import NamespaceSettings, backoff_ms
from z4sql.tasks.transitions.retirement import retire_outcome
from z4sql.tasks.transitions.settlement import SettleKind, Settlement, SettleOutcome
from z4sql.tasks.transitions.table import decode_task_id

_EXPIRED_ERROR: Final = "the lease expired before the task was acknowledged"
_TIMED_OUT: Final = FailureReport(error_kind=ErrorKind.TIMED_OUT)
_FAILED: Final = FailureReport(error_kind=ErrorKind.FAILED)
_LOST: Final = FailureReport(error_kind=ErrorKind.WORKER_LOST)
_DISCONNECTED_ERROR: Final = "the consumer disconnected before acknowledging the task"
_REVOKED_END: Final = pb.AttemptEnd(is_revoked=True)
_BUSY_PAUSE_S: Final = 0.1
_ENDING_TIMEOUT_S: Final = 30.0
"""How long to wait for a command that ends a lease, in seconds.

If the command has not completed by then, it is presumed lost and may be proposed again.
"""

SUSPECT_LOSSES: Final = 2
"""How many workers must be lost while running a task before the task is suspected of crashing them.

A worker process receives only one suspected task at a time, so that another crash can be attributed to that
task.
"""
MAX_FREE_LOSSES: Final = 10
"""How many times a task can be retried without using up an attempt after its worker is lost.

Every further loss of a worker counts as a failed attempt, even if a different task may have crashed the
worker.
"""

_ACK: Final = SettleKind.ACK


class LeaseHolder(Protocol):
    """The interface through which the lease table notifies a consumer.

    `z4sql.server.delivery.consumers.consumer.Consumer` implements it.
    """

    closed: bool

    @property
    def namespaces(self) -> Container[str]:
        """The namespaces in which this consumer may ack, nack or extend leases."""
        ...

    def remove_lease(self, lease: TaskLease) -> None:
        """Remove a lease that has ended."""
        ...

    def missed(self, lease: TaskLease) -> None:
        """Called when a lease ends before the consumer has acked or nacked its task."""
        ...

    def notify_revoked(self, tokens: Iterable[int]) -> None:
        """Called when leases of this consumer have been revoked."""
        ...


class LeaseProcess(Protocol):
    """The client process that holds a lease. `consumers.processes.WorkerProcess` implements it."""

    def has_companion(self, lease: TaskLease) -> bool:
        """Return True if a task other than that of ``lease`` could have crashed the process."""
        ...


@dataclass(slots=True)
class TaskLease:
    """The leader's in-memory record of one lease.

    Unless noted otherwise, timestamps whose names end in ``_us`` are microseconds of monotonic cluster time.
    """

    task_key: bytes
    token: int
    due_us: int
    until_us: int
    length_us: int
    consumer: LeaseHolder | None
    """The consumer that holds the lease.

    The value is None if the consumer has disconnected, or if the lease was granted by a previous leader.
    """
    at_time_us: int | None = None
    """The wall-clock time for which the task was scheduled, or None if it is due in monotonic time."""
    attempts: int = 0
    """The task's attempt count, which is set when the task is sent."""
    task_id: str = ""
    sent_s: float = 0.0
    """The event loop time at which the task was sent."""
    sent: bool = False
    weight_bytes: int = 0
    """The approximate weight of the task's record (`z4sql.tasks.formats.weights`), or 0 if it is unread."""
    settling: bool = False
    """True once the consumer's ack or nack, or any other request that ends the lease, has been queued."""
    started: bool | None = None
    """Whether the consumer has started the task, or None if the consumer does not report task starts.

    The leader automatically extends the lease of a started task while the consumer is connected.
    """
    last_contact_s: float = 0.0
    """The event loop time at which the consumer last reported that it is working on the task."""
    started_us: int = 0
    """The time at which the attempt started, from which its timeout is measured."""
    has_unsaved_start: bool = False
    """True if ``started_us`` must still be written to the task's record, with the next settlement."""
    is_unary: bool = False
    """True if the task was delivered by a unary call, so that its consumer has no connection."""
    timeout_ms: int = 0
    """The attempt's time limit in milliseconds, or 0 if it had none when the task was leased."""
    is_timeout_deferred: bool = False
    """True while the leader waits for the consumer to reconnect, during which the attempt cannot time out.

    If the worker has crashed, a timeout would hide the cause and cost each of its tasks an attempt.
    """
    losses: int = 0
    """The number of earlier attempts at this task that ended because the worker was lost."""
    had_companion: bool = False
    """True if another task could have crashed the worker process when this lease's stream ended."""
    was_prefetched: bool = False
    """True if the task was waiting for a slot while others were running, when this lease's stream broke."""
    process: LeaseProcess | None = field(default=None, repr=False, compare=False)
    """The worker process that received the task, until the end of its stream has set ``had_companion``."""

    @property
    def is_running(self) -> bool:
        """True if the task has been sent to a consumer and has not been acked or nacked yet.

        If the consumer reports task starts, it must also have reported the start of this task.
        """
        return self.sent and self.started is not False and not self.settling

    @property
    def is_known_unstarted(self) -> bool:
        """True if the task has certainly not started.

        A stream reports a start before it happens. A unary caller reports it afterward, and a report to an
        earlier leader may have been lost, so in those cases the task may have crashed its worker.
        """
        if not self.sent:
            return True
        # `sent_s` is 0 for a lease from a previous leader until the client resumes or extends the lease.
        return self.started is False and not self.is_unary and bool(self.sent_s)

    @property
    def is_suspect(self) -> bool:
        return self.losses >= SUSPECT_LOSSES

    @property
    def is_blameless(self) -> bool:
        """True if the loss of this task's worker cannot be attributed to this task.

        Such a task is normally retried without using up an attempt. A task is blameless in two cases:

        - Its worker process also held another task that could have caused the crash.
        - The worker has not resumed or extended the lease since the leader changed. It may only have lost its
          connection in the failover.
        """
        # `sent_s` is 0 for a lease from a previous leader until the client resumes or extends the lease.
        if not self.sent_s or self.had_companion:
            return True
        return self.process is not None and self.process.has_companion(self)


def choose_timeout_ms(first_ms: int, second_ms: int) -> int:
    """Return the shorter of two attempt timeouts. The value 0 means no timeout."""
    if first_ms and second_ms:
        return min(first_ms, second_ms)
    return first_ms or second_ms


class SettleRequest(NamedTuple):
    """A consumer's ack, nack or extension of a lease.

    Attributes:
        token: The lease token.
        kind: The operation to apply.
        delay_ms: The delay before the next attempt. If it is None, the namespace's backoff applies.
        lease_ms: The new lease duration for EXTEND. If it is 0, the original duration applies.
        error: The error message to record.
        report: The details of the failure, which must be truncated.
        result: The result to store for an ACK.
        progress: The progress to store for EXTEND, or None to leave it unchanged.
        step: The step to store for EXTEND or SNOOZE.
        running_ms: The time since the task started, or 0 if the consumer does not report it.
    """

    token: int
    kind: SettleKind
    delay_ms: int | None = None
    lease_ms: int = 0
    error: str = ""
    report: FailureReport = NO_REPORT
    result: bytes = b""
    progress: bytes | None = None
    step: pb.Step | None = None
    running_ms: int = 0


class SettleResult(NamedTuple):
    """The result of an ack, a nack or a lease extension.

    After an extension, ``lease_until_us`` is the lease's new deadline in wall-clock time.
    """

    token: int
    outcome: SettleOutcome
    lease_until_us: int | None = None
    is_dead: bool = False


class LeaseTable:
    """The leader's table of active leases by token, with methods to ack, nack, extend and release them."""

    def __init__(self, context: DeliveryContext) -> None:
        self._context = context
        self._loop = asyncio.get_running_loop()
        self._leases: dict[int, TaskLease] = {}
        self._settlements = SettlementBatcher(context)
        self._revocations = Revocations(context)
        self.reported_revocations: set[int] = set()
        """The tokens of the revoked leases that were reported to a consumer."""
        self._started: list[int] = []
        """The tokens of the leases that `take_started` has not returned yet."""
        self._acked_s: list[float] = []
        """The time from delivery to ack of the tasks that `report_ack_latencies` has not reported yet."""

        # Leases and tasks that the leader is ending
        self._released: dict[int, TaskLease] = {}
        """The leases whose releases wait for their turn as bulk work, by token."""
        self._expiring: FairQueue[tuple[bytes, int]] = FairQueue()
        """The task key and due time of each task that is waiting to be marked as expired."""
        self._is_retiring = False
        """True if `_retire_next` is scheduled, or will be when its commands have completed."""
        self._ending: dict[tuple[bytes, int], float] = {}
        """The releases and expirations that are in flight, tracked so that none is proposed twice.

        Each key is a pair of task key and due time. The value is the event loop time at which the change was
        requested. It is infinite while an expiration waits for its turn, which can take minutes in a backlog.
        """

    def __len__(self) -> int:
        return len(self._leases)

    def __contains__(self, lease: TaskLease) -> bool:
        return self._leases.get(lease.token) is lease

    def find_running(self, token: int) -> TaskLease | None:
        """Return the lease ``token`` if its attempt is running and it has not been revoked."""
        lease = self._leases.get(token)
        if lease is None or not lease.is_running or token in self._context.state.revoked().leases:
            return None
        return lease

    def is_open_in(self, token: int, namespaces: Container[str]) -> bool:
        """Return True if ``token`` is that of a known, open lease in one of ``namespaces``."""
        lease = self._leases.get(token)
        if lease is not None:
            return decode_namespace(lease.task_key) in namespaces

        # A lease of an earlier leader may not have been loaded yet.
        lease_batch = self._context.state.lease_batches().by_token.get(token)
        return lease_batch is not None and decode_namespace(lease_batch.get_task_key(token)) in namespaces

    def oldest(self, max_count: int) -> list[TaskLease]:
        """Return up to ``max_count`` leases, in the order in which they were added."""
        return list(islice(self._leases.values(), max_count))

    def add(self, leases: Sequence[TaskLease]) -> None:
        """Track leases that have been committed to the Raft log."""
        self._leases.update((lease.token, lease) for lease in leases)

    def inherit(self, token: int) -> TaskLease | None:
        """Load a lease of an earlier leader from the replicated state, and return it if it is still open."""
        lease = self._leases.get(token) or self._read_lease(token)
        if lease is not None:
            self._leases[token] = lease
            self._started.append(token)
        return lease

    def _read_lease(self, token: int) -> TaskLease | None:
        """Build a lease from the replicated state, or return None if it has ended."""
        context = self._context
        lease_batch = context.state.lease_batches().by_token.get(token)
        if lease_batch is None:
            return None
        task_key = lease_batch.get_task_key(token)
        terms = lease_batch.terms

        # The task's record no longer describes a revoked lease.
        revoked = context.state.revoked().leases.get(token)
        if revoked is not None:
            return TaskLease(
                task_key, token, due_us=0, until_us=revoked.until_us, length_us=1, consumer=None, sent=True
            )

        (data,) = context.reader.records_at([task_key])
        if data is None or data[STATE_AT] != State.LEASED or decode_token(data) != token:
            return None
        record = Record(data)

        # The record holds the time of the lease until a reported start replaces it.
        started = None
        if terms.report_start:
            started = record.last_attempt_at_us != terms.granted_us

        at_time_us = record.next_attempt_at_us if record.flags & FLAG_BY_CLOCK else None
        lease = TaskLease(
            task_key,
            token,
            due_us=record.next_attempt_at_us,
            until_us=record.lease_until_us,
            length_us=max(terms.length_us, 1),
            consumer=None,
            at_time_us=at_time_us,
            attempts=record.attempts,
            task_id=decode_task_id(task_key, data),
            sent=True,
            weight_bytes=weigh_record(data, with_failures=False),
            started=started,
            started_us=record.last_attempt_at_us,
            is_unary=terms.is_unary,
            timeout_ms=terms.timeout_ms,
            losses=Interruptions.from_record(data).losses,
        )

        if lease.started is False and not terms.is_unary and not terms.session:
            # The stream may have reported the start just before the leader changed, and cannot be resumed to
            # report it again.
            self.record_start(lease, context.builder.stamp_us())
        return lease

    def watch(self, leases: Iterable[TaskLease]) -> None:
        """Have the attempt monitor examine leases whose attempts may have started."""
        self._started += [lease.token for lease in leases]

    def take_started(self) -> list[int]:
        """Return the tokens of the leases whose attempts may have started since the last call."""
        started = self._started
        self._started = []
        return started

    def record_start(self, lease: TaskLease, started_us: int) -> None:
        """Record that a consumer started a task at ``started_us``. Only the first report has an effect.

        The start is replicated with the lease's next settlement, or by `save_start` if that takes too long.
        """
        if lease.started is False:
            lease.started_us = max(lease.started_us, started_us)
            lease.started = True
            lease.has_unsaved_start = True
            self._started.append(lease.token)

    def save_start(self, lease: TaskLease) -> None:
        """Replicate the start of a running attempt, if that has not been done."""
        if lease.has_unsaved_start:
            item = Settlement(lease.task_key, lease.token, SettleKind.START)
            self._submit(lease, item, lambda *_: None)

    def _submit(self, lease: TaskLease, item: Settlement, done: SettleCallback) -> None:
        """Queue a settlement of ``lease``, together with the start of its attempt if that is unsaved."""
        if lease.has_unsaved_start:
            item = item._replace(started_us=lease.started_us)
            lease.has_unsaved_start = False

        weight_bytes = lease.weight_bytes or self._weigh(lease.task_key)
        self._settlements.add(item, done, weight_bytes)

    def _weigh(self, task_key: bytes) -> int:
        (record,) = self._context.reader.records_at([task_key])
        return 0 if record is None else weigh_record(record, with_failures=False)

    def stop(self) -> None:
        self._settlements.stop()
        self._leases.clear()

    def leasable(self, dues: Sequence[Due], settings: NamespaceSettings, now: ClusterMoment) -> list[Due]:
        """Return the due tasks in ``dues`` that can be leased.

        Two kinds of task are omitted: tasks whose current lease has expired, and tasks whose ``expire_at``
        time has passed. This method also proposes the Raft commands that record those expirations.
        """
        selected = []
        for due in dues:
            is_task_expired = due.expire_at_us is not None and due.expire_at_us <= now.clock_us
            if not due.lease_token and not is_task_expired:
                selected.append(due)
                continue
            if self.is_ending(due):
                continue

            if due.lease_token:
                # The index entry of a leased task is due when its lease expires.
                self._ending[due.task_key, due.next_attempt_at_us] = math.inf
                expire_lease = partial(self._expire_lease, due, settings, now.monotonic_us)
                self._settlements.defer(due.task_key, expire_lease)
            else:
                self._expire(due)
        return selected

    def is_ending(self, due: Due) -> bool:
        """Return True if a command to release or expire the task ``due`` is already in flight."""
        return due.lease_token in self._released or self._is_ending(due.task_key, due.next_attempt_at_us)

    def _is_ending(self, task_key: bytes, due_us: int) -> bool:
        started_s = self._ending.get((task_key, due_us))
        return started_s is not None and self._loop.time() - started_s < _ENDING_TIMEOUT_S

    def acknowledge(
        self, consumer: LeaseHolder, tokens: Sequence[int], done: Callable[[int, SettleOutcome], None]
    ) -> None:
        """Acknowledge the leases in ``tokens``, and call ``done`` with the token and outcome of each."""

        def ended(item: Settlement, outcome: SettleOutcome) -> None:
            lease = self._leases.pop(item.token, None)
            if lease is not None:
                if lease.sent and outcome is SettleOutcome.DONE:
                    self._acked_s.append(self._loop.time() - lease.sent_s)
                if lease.consumer is not None:
                    lease.consumer.remove_lease(lease)

            if outcome is not SettleOutcome.DONE:
                self._forget_revocation(item.token)
            done(item.token, outcome)

        for token in tokens:
            lease = self._leases.get(token)
            if lease is None or lease.consumer is not consumer:
                # The lease is another consumer's, an earlier leader's, or unknown.
                request = SettleRequest(token, _ACK)
                self.settle(
                    consumer.namespaces, request, lambda settled: done(settled.token, settled.outcome)
                )
                continue

            # This is a faster form of `settle` and `_submit`, because it runs for almost every task.
            # Positional arguments are faster too. All but the last have their default values.
            lease.settling = True
            if lease.has_unsaved_start:
                item = Settlement(lease.task_key, token, _ACK, 0, "", b"", None, None, lease.started_us)
            else:
                item = Settlement(lease.task_key, token, _ACK)
            self._settlements.add(item, ended, lease.weight_bytes or self._weigh(lease.task_key))

    def settle(
        self, namespaces: Container[str], request: SettleRequest, done: Callable[[SettleResult], None]
    ) -> None:
        """Apply ``request`` to its lease, and call ``done`` with the result.

        ``namespaces`` are the namespaces that the caller may access. Tokens are easy to guess, so a token
        alone does not authorize the operation. If the lease belongs to any other namespace, the outcome is
        ``STALE``, as it is for a lease that has ended.
        """
        if self._context.ended:
            return

        token = request.token
        if token in self._released:
            # Submit the release first. Otherwise, it could end a lease whose extension has been confirmed.
            self._release_task(token)

        lease = self._leases.get(token) or self.inherit(token)
        if lease is None or decode_namespace(lease.task_key) not in namespaces:
            self._settle_unknown(namespaces, request, done)
            return

        if request.running_ms:
            self.record_start(lease, self._context.builder.stamp_us() - request.running_ms * 1000)

        item = self._build_settlement(lease, request)
        is_extension = request.kind is SettleKind.EXTEND
        if is_extension:
            # This marks a lease of an earlier leader as extended (see `TaskLease.is_blameless`).
            lease.sent_s = lease.sent_s or self._loop.time()
        else:
            lease.settling = True

        def ended(_: Settlement, outcome: SettleOutcome) -> None:
            if outcome is SettleOutcome.REJECTED:
                # The step could not be stored, and the lease continues.
                if not is_extension:
                    lease.settling = False
                done(SettleResult(token, outcome))
                return

            if is_extension and outcome is SettleOutcome.DONE:
                lease.until_us = item.at_us
                if item.step is not None:
                    lease.weight_bytes += MESSAGE_BYTES + item.step.ByteSize()
                done(SettleResult(token, outcome, lease_until_us=self._context.clock_us(item.at_us)))
                return

            # A lease that is still revoked stays in the table until its revocation ends.
            if token not in self._context.state.revoked().leases:
                self._remove(lease)
            is_dead = item.kind is SettleKind.DEAD and self._is_dead(lease)
            done(SettleResult(token, outcome, is_dead=is_dead))

        self._submit(lease, item, ended)

    def _build_settlement(self, lease: TaskLease, request: SettleRequest) -> Settlement:
        """Convert a consumer's request into an item of the log, with the leader's times and decisions."""
        item = Settlement(
            lease.task_key,
            request.token,
            request.kind,
            error=request.error,
            result=request.result,
            progress=request.progress,
            step=request.step,
        )

        if request.kind is SettleKind.ACK:
            if request.report is NO_REPORT:
                return item
            return item._replace(report=request.report)

        if request.kind is SettleKind.EXTEND:
            length_us = request.lease_ms * 1000 or lease.length_us
            until_us = self._context.builder.stamp_us() + length_us

            # The extension of a revoked lease can add the details of a timeout to the task's record.
            if request.token in self._context.state.revoked().leases:
                return item._replace(at_us=until_us, report=request.report)
            return item._replace(at_us=until_us, error="")

        return self._plan_retry(lease, item._replace(report=request.report), request.delay_ms)

    def _settle_unknown(
        self, namespaces: Container[str], request: SettleRequest, done: Callable[[SettleResult], None]
    ) -> None:
        """Respond to a settlement whose token is not that of a known, open lease in ``namespaces``.

        A rejection is final for the consumer, so it is delayed until the lease is certain to have ended.
        """
        context = self._context
        token = request.token

        def respond(outcome: SettleOutcome) -> None:
            context.observer.record_settled(request.kind.name.lower(), outcome, "", 1)
            done(SettleResult(token, outcome))

        leased_at_index = token >> SEQUENCE_BITS
        if leased_at_index > context.state.applied_index():
            # The token is either forged or from a newer leader that this peer has not heard of yet.
            self._settlements.add(NO_TASK, lambda _, outcome: respond(outcome))
            return

        # The lease has ended. An ack is a repetition if this same lease has completed the task.
        outcome = SettleOutcome.STALE
        task_key = context.state.lease_batches().find_task_key(token)
        if (
            request.kind is SettleKind.ACK
            and task_key is not None
            and decode_namespace(task_key) in namespaces
        ):
            (record,) = context.reader.records_at([task_key])
            if record is not None and record[STATE_AT] == State.DONE and decode_token(record) == token:
                outcome = SettleOutcome.REPEATED
        self._loop.call_soon(respond, outcome)

    def _plan_retry(self, lease: TaskLease, item: Settlement, delay_ms: int | None = None) -> Settlement:
        """Decide whether and when to retry a task after an unsuccessful attempt.

        Return a copy of ``item`` that contains the decision.
        """
        settings = self._context.settings(decode_namespace(lease.task_key))
        kind = item.kind
        error = item.error
        traceback = item.report.traceback.encode()
        end = pb.AttemptEnd(traceback=traceback) if traceback else item.end

        # A worker may return a prefetched task any number of times, which is no fault of the task.
        is_released_after_start = kind is SettleKind.RELEASE and not lease.is_known_unstarted
        is_snoozed = kind is SettleKind.SNOOZE and item.step is None  # Sleeps have their own limit.
        if is_snoozed or is_released_after_start:
            snoozes, losses = self._read_interruptions(lease)
            end = pb.AttemptEnd(interruptions=Interruptions(snoozes + 1, losses).encode())
            if snoozes >= settings.max_snoozes:
                kind = SettleKind.NACK
                item = item._replace(report=_FAILED)
                reason = f"snoozed or released more often than max_snoozes ({settings.max_snoozes})"
                error = f"{reason}: {error}" if error else reason

        if kind is SettleKind.NACK and lease.attempts >= settings.max_attempts:
            kind = SettleKind.DEAD

        if kind is SettleKind.RELEASE:
            at_us = self._due_again_us(lease)
        elif kind in (SettleKind.NACK, SettleKind.SNOOZE):
            if delay_ms is None:
                # A snooze always has the backoff of a first attempt.
                attempts = lease.attempts if kind is SettleKind.NACK else 1
                jitter = random.random()  # noqa: S311 - not a secret
                delay_ms = backoff_ms(settings, attempts, jitter)
            at_us = self._context.builder.stamp_us() + delay_ms * 1000
        else:
            at_us = 0

        return item._replace(kind=kind, at_us=at_us, error=error, end=end)

    def _is_dead(self, lease: TaskLease) -> bool:
        """Return False if a task was canceled after its last attempt, because it had been replaced."""
        (record,) = self._context.reader.records_at([lease.task_key])
        return record is None or Record(record).state != State.CANCELED

    def _read_interruptions(self, lease: TaskLease) -> Interruptions:
        (record,) = self._context.reader.records_at([lease.task_key])
        return Interruptions() if record is None else Interruptions.from_record(record)

    def _count_loss(self, lease: TaskLease) -> pb.AttemptEnd:
        """Build the `AttemptEnd` message, which records that a task's worker crashed or disconnected.

        The attempt does not count toward ``max_attempts`` if the task may not have caused the crash (see
        `TaskLease.is_blameless`). So that a task cannot be retried forever, this exemption ends once
        `MAX_FREE_LOSSES` workers have been lost while they held the task.
        """
        snoozes, losses = self._read_interruptions(lease)
        return pb.AttemptEnd(
            interruptions=Interruptions(snoozes, losses + 1).encode(),
            is_refunded=losses < MAX_FREE_LOSSES and lease.is_blameless,
        )

    def time_out(self, lease: TaskLease, timeout_ms: int) -> None:
        """Fail an attempt that has exceeded its timeout, and revoke its lease."""
        if lease not in self or lease.is_timeout_deferred:
            return
        if self._is_ending(lease.task_key, lease.started_us):
            return

        error = f"the attempt timed out after {timeout_ms / 1000:g} s"
        item = Settlement(
            lease.task_key, lease.token, SettleKind.NACK, error=error, end=_REVOKED_END, report=_TIMED_OUT
        )
        clear_mark = self._mark_ending(lease.task_key, lease.started_us)

        def ended(item: Settlement, outcome: SettleOutcome) -> None:
            clear_mark(item, outcome)

            # A revoked lease stays until its revocation ends, and a pending settlement removes its own lease.
            is_revoked = lease.token in self._context.state.revoked().leases
            if not is_revoked and not lease.settling:
                self._drop_unsettled(lease)

        self._submit(lease, self._plan_retry(lease, item), ended)

    def on_revoked(self, tokens: Collection[int]) -> None:
        """Notify the holders of revoked leases, and end the oldest ones if a tenant has too many."""
        for token in tokens:
            lease = self._leases.get(token)
            if lease is not None and lease.consumer is not None and not lease.consumer.closed:
                lease.consumer.notify_revoked([token])

        excess_tokens = self._revocations.add(tokens)
        for token in excess_tokens:
            self._end_revoked(token)

    def expire_revoked(self, max_count: int) -> int:
        """End up to ``max_count`` revoked leases whose deadlines have passed, and return their number.

        Until a revoked lease ends, it counts against concurrency limits.
        """
        expired = self._revocations.take_expired(self._context.builder.stamp_us(), max_count)
        for token in expired:
            self._end_revoked(token)
        return len(expired)

    def _end_revoked(self, token: int) -> None:
        """Release a revoked lease without waiting for its consumer, unless it has already ended."""
        revoked = self._context.state.revoked().leases.get(token)
        if revoked is None:
            return

        def ended(_: Settlement, __: SettleOutcome) -> None:
            self._forget_revocation(token)
            lease = self._leases.get(token)
            if lease is not None:
                self._drop_unsettled(lease)

        known = self._leases.get(token)
        weight_bytes = 0 if known is None else known.weight_bytes
        self._settlements.add(Settlement(revoked.task_key, token, SettleKind.RELEASE), ended, weight_bytes)

    def release(self, lease: TaskLease) -> None:
        """End a lease that its consumer will never ack or nack, so that the task can be delivered again.

        If the task was already sent to the consumer, the release normally counts as a failed attempt.
        `TaskLease.is_blameless` describes the exceptions.
        """
        self._remove(lease)
        self._released[lease.token] = lease
        self._settlements.defer(lease.task_key, partial(self._release_task, lease.token))

    def _release_task(self, token: int) -> None:
        """Submit the release that `release` has deferred, unless that has been done."""
        lease = self._released.pop(token, None)
        if lease is None:
            return

        if lease.sent and not lease.was_prefetched:
            item = self._plan_loss(lease)
        else:
            # The task has not run, so it is due again at its original time.
            item = Settlement(
                lease.task_key, token, SettleKind.RELEASE, self._due_again_us(lease), report=_LOST
            )
        clear_mark = self._mark_ending(lease.task_key, lease.until_us)

        def ended(item: Settlement, outcome: SettleOutcome) -> None:
            clear_mark(item, outcome)
            # A settlement may have loaded the lease again before the release was applied.
            self._remove(self._leases.get(token, lease))

        self._submit(lease, item, ended)

    def _plan_loss(self, lease: TaskLease) -> Settlement:
        """Return the item that retries a disconnected consumer's task immediately, or marks it as dead."""
        now_us = self._context.builder.stamp_us()
        end = self._count_loss(lease)

        settings = self._context.settings(decode_namespace(lease.task_key))
        is_dead = lease.attempts >= settings.max_attempts and not end.is_refunded
        kind = SettleKind.DEAD if is_dead else SettleKind.NACK
        return Settlement(
            lease.task_key, lease.token, kind, now_us, _DISCONNECTED_ERROR, end=end, report=_LOST
        )

    def _due_again_us(self, lease: TaskLease) -> int:
        """Return the monotonic time at which a task is due after its lease is released."""
        if lease.at_time_us is None:
            return lease.due_us
        return lease.at_time_us - self._context.state.clock().offset_us

    def release_unsent(self) -> Job:
        """Release all leases whose tasks have not been sent, and replicate the starts of the others."""
        for lease in list(self._leases.values()):
            # The lease may have ended while this job was suspended.
            if lease.settling or lease not in self:
                yield VISIT
            elif not lease.sent:
                self.release(lease)
                yield CHANGE
            elif lease.has_unsaved_start:
                self.save_start(lease)
                yield CHANGE
            else:
                yield VISIT

    @property
    def queued_release_count(self) -> int:
        """The number of releases that have not been proposed yet."""
        return len(self._released)

    async def settled(self) -> None:
        """Wait until all pending acks, nacks, extensions and releases of leases have been applied."""
        await self._context.jobs.wait_until_idle()
        await self._settlements.drained()

    def report_ack_latencies(self) -> None:
        """Update the ack latency metric with the acks that have completed since the last call."""
        if self._acked_s:
            latencies_s = self._acked_s
            self._acked_s = []
            self._context.observer.record_ack_latency(latencies_s)

    def _drop_unsettled(self, lease: TaskLease) -> None:
        """Remove a lease that ended without an ack or a nack, and notify its consumer."""
        consumer = lease.consumer
        was_known = self._remove(lease)
        if was_known and consumer is not None:
            consumer.missed(lease)

    def _remove(self, lease: TaskLease) -> bool:
        """Remove a lease from the table and from its consumer, and return True if it was in the table."""
        known = self._leases.pop(lease.token, None) is not None
        self._forget_revocation(lease.token)
        if lease.consumer is not None:
            lease.consumer.remove_lease(lease)
        return known

    def _forget_revocation(self, token: int) -> None:
        self._revocations.discard(token)
        self.reported_revocations.discard(token)

    def _mark_ending(self, task_key: bytes, due_us: int) -> SettleCallback:
        """Record that a command to end a task's lease is in flight, so that it is not proposed twice.

        Return a callback that removes this record when the command has been applied.
        """
        key = (task_key, due_us)
        self._ending[key] = self._loop.time()

        def ended(_: Settlement, __: SettleOutcome) -> None:
            self._ending.pop(key, None)

        return ended

    def _expire_lease(self, due: Due, settings: NamespaceSettings, now_us: int) -> None:
        """Propose a retry of a task whose lease has expired, or mark the task dead if no attempts remain."""
        self._ending.pop((due.task_key, due.next_attempt_at_us), None)

        # The lease may have been ended, released or extended while this call waited for its turn.
        token = due.lease_token
        until_us = due.next_attempt_at_us
        (record,) = self._context.reader.records_at([due.task_key])
        if record is None or token in self._released:
            return
        task = read_header(record)
        if task.lease_token != token or task.lease_until_us != until_us:
            return

        lease = self._leases.get(token)
        if lease is None:
            # The lease has not been loaded, for example because an earlier leader granted it.
            lease = TaskLease(due.task_key, token, due_us=0, until_us=until_us, length_us=1, consumer=None)
        elif lease.is_known_unstarted and not lease.settling:
            # The log or the consumer was slow and the task never started, so the attempt does not count.
            consumer = lease.consumer
            lease.sent = False
            self.release(lease)
            if consumer is not None:
                consumer.missed(lease)
            return

        # A consumer that is still connected has not crashed, so the attempt is an ordinary failure.
        is_connected = lease.consumer is not None and not lease.consumer.closed
        end = None if is_connected else self._count_loss(lease)
        is_refunded = end is not None and end.is_refunded
        is_dead = task.attempts >= settings.max_attempts and not is_refunded

        kind = SettleKind.LEASE_EXPIRED_DEAD if is_dead else SettleKind.LEASE_EXPIRED
        item = Settlement(due.task_key, token, kind, now_us, _EXPIRED_ERROR, end=end, report=_LOST)
        self._propose_expiry(item, until_us, weigh_record(record, with_failures=False))

    def _propose_expiry(self, item: Settlement, until_us: int, weight_bytes: int) -> None:
        clear_mark = self._mark_ending(item.task_key, until_us)

        def ended(_: Settlement, outcome: SettleOutcome) -> None:
            clear_mark(item, outcome)
            lease = self._leases.get(item.token)
            if outcome is SettleOutcome.DONE and lease is not None:
                self._drop_unsettled(lease)

        self._settlements.add(item, ended, weight_bytes)

    def _expire(self, due: Due) -> None:
        """Queue a task to be marked as expired, because its ``expire_at`` time has passed.

        The queued tasks are proposed to the Raft log in batches.
        """
        self._ending[due.task_key, due.next_attempt_at_us] = math.inf
        self._expiring.push(decode_namespace(due.task_key), (due.task_key, due.next_attempt_at_us))

        if not self._is_retiring:
            self._is_retiring = True
            self._loop.call_soon(self._retire_next)

    def _retire_next(self) -> None:
        """Mark a batch of tasks as expired, with one command per namespace. Only one batch is in flight."""
        context = self._context
        self._is_retiring = bool(self._expiring)

        # A heavy task counts as several items.
        pending: defaultdict[str, list[tuple[bytes, int]]] = defaultdict(list)
        item_count = 0
        while self._expiring and item_count < BULK_STEP_ITEMS and not context.ended:
            task_key, due_us = self._expiring.pop()
            item_count += 1 + self._weigh(task_key) // ITEM_BYTES
            pending[decode_namespace(task_key)].append((task_key, due_us))

        def retired(namespace: str, result: bytes | RaftError) -> None:
            for task in pending.pop(namespace):
                if isinstance(result, NotAccepted):
                    self._expiring.push(namespace, task)
                else:
                    self._ending.pop(task, None)

            if isinstance(result, bytes):
                context.observer.record_removed("expired", namespace, retire_outcome(result).expired)

            # The last command of this batch starts the next one.
            if not pending:
                delay_s = 0 if isinstance(result, bytes) else _BUSY_PAUSE_S
                self._loop.call_later(delay_s, self._retire_next)

        for namespace, tasks in list(pending.items()):
            task_keys = sorted({task_key for task_key, _ in tasks})
            try:
                command = context.commands.retire(forget=(), expire=task_keys)
                context.propose(command, partial(retired, namespace))
            except NotAccepted as error:
                retired(namespace, error)
