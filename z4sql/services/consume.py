"""The Consume RPC, a stream that delivers leased tasks and receives their acks, nacks and extensions."""

from __future__ import annotations

import asyncio
import time
import uuid
from collections import Counter, deque
from collections.abc import Callable, Iterator
from typing import Final, assert_never

from grpc import StatusCode

from h2rpc.read_scheduler import call_task
from z4sql.delivery.consumer import (
    MAX_LEASE_MS,
    MAX_NAMESPACES,
    MIN_LEASE_MS,
    CloseReason,
    Consumer,
    SessionClaim,
)
from z4sql.delivery.dispatcher import SLICE_S, DeliveryNotRunning, Dispatcher
from z4sql.delivery.leases import SettleResult, TaskLease
from z4sql.delivery.sessions import SessionTakenOver
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.rpc.errors import CallError, invalid, upgrade_incomplete
from z4sql.rpc.forwarding import leadership_moved
from z4sql.rpc.limits import MAX_SETTLEMENTS
from z4sql.rpc.messages import encode_deliveries, encode_revocations, encode_settled, parse, set_timestamp
from z4sql.rpc.methods import Context, Methods
from z4sql.services.context import ServiceContext
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.lifecycle import SettleKind, SettleOutcome
from z4sql.tasks.model import validate_namespace
from z4sql.tasks.record import (
    MAX_LAST_ERROR_BYTES,
    MAX_PROGRESS_BYTES,
    MAX_RESULT_BYTES,
    MAX_SMALL_RESULT_BYTES,
)

MAX_DELIVERIES_PER_MESSAGE: Final = 128
MAX_OUTCOMES_PER_MESSAGE: Final = 500
MESSAGE_BYTES: Final = 1 << 20
"""Target size of one ConsumeResponse, in bytes. A response can exceed this size by at most one task."""
MAX_PENDING_SETTLEMENTS: Final = 20_000
"""Maximum number of unconfirmed acks, nacks and lease extensions per consumer.

At this limit, the server stops reading from the consumer's stream.
"""
MAX_PENDING_RESULT_BYTES: Final = 8 << 20
"""Maximum total size of the task results in a consumer's unconfirmed acks, in bytes.

At this limit, the server stops reading from the consumer's stream.
"""
MIN_SESSION_BYTES: Final = 16
MAX_SESSION_BYTES: Final = 64
_STARTS_PER_STEP: Final = 500
_MAX_DELAY_MS: Final = 366 * 86_400_000
_STALE: Final = "the lease has already expired or been settled"
_NACKS: Final = {"dead": SettleKind.DEAD, "release": SettleKind.RELEASE, "snooze": SettleKind.SNOOZE}


class ConsumeService:
    """The handler of the Consume RPC. The leader serves the stream, and a follower relays it to the
    leader.
    """

    def __init__(self, context: ServiceContext, dispatcher: Dispatcher) -> None:
        self._forwarding = context.forwarding
        self._metrics = context.metrics
        self._dispatcher = dispatcher

    def register(self, methods: Methods) -> None:
        methods.stream(Rpc.CONSUME, self.consume)

    async def consume(self, context: Context) -> None:
        if not await self._forwarding.stream(Rpc.CONSUME, context):
            await ConsumeStream(
                self._dispatcher,
                self._forwarding.own_address,
                context,
                lambda namespace, count: self._metrics.record_streamed("Consume", namespace, count),
            ).run()


class ConsumeStream:
    """Serves one Consume stream on the leader, by registering the client as a consumer with the
    dispatcher.
    """

    def __init__(
        self,
        dispatcher: Dispatcher,
        own_address: str,
        context: Context,
        on_sent: Callable[[str, int], None],
        start_field: str = "start.",
    ) -> None:
        """Initialize the stream.

        Args:
            dispatcher: The dispatcher that leases tasks to the consumer.
            own_address: The service address of this leader, which is reported to the client.
            context: The context of the call.
            on_sent: Called with a namespace and the number of its tasks that were sent.
            start_field: The prefix for the fields of ConsumeStart in error messages.
        """
        self._start_field = start_field
        self._on_sent = on_sent
        self._dispatcher = dispatcher
        self._own_address = own_address
        self._context = context
        self._end = StreamEnd()
        self._has_capacity = asyncio.Event()
        self._has_capacity.set()
        self._settled: deque[bytes] = deque()
        """The outcomes of acks, nacks and extensions that have not been sent to the client yet.

        Each is already encoded as a field of a ConsumeResponse.
        """
        self._pending = 0
        self._pending_result_bytes = 0

    async def run(self) -> None:
        """Serve the stream until the client has stopped sending and all of its acks and nacks are confirmed.

        Raises:
            CallError: If a message is invalid, a newer stream takes over the session, or this peer stops
                being the leader.
        """
        data = await self._context.read()
        if not isinstance(data, bytes):
            return
        request = parse(pb.ConsumeRequest, data)
        if request.start.session:
            await self._dispatcher.wait_for_session_recovery()
        if not request.HasField("start"):
            raise invalid("start", "is required in the first message of the stream")
        consumer = register_consumer(
            self._dispatcher, request.start, _claim(request.start), self._end, self._start_field
        )
        broken = True
        try:
            started = pb.ConsumeStarted(
                consumer=consumer.name,
                leader_service_address=self._own_address,
                cluster_version=consumer.cluster_version,
            )
            await self._context.write(pb.ConsumeResponse(started=started).SerializeToString())
            await self._process_message(consumer, request)
            self._end.track_reader(call_task(self._read(consumer)))
            await self._write(consumer)
            broken = False
        finally:
            self._end.cancel()
            consumer.leave(broken=broken)

    async def _read(self, consumer: Consumer) -> None:
        """Process the messages of the client until it closes its side of the stream."""
        while isinstance(data := await self._context.read(), bytes):
            request = parse(pb.ConsumeRequest, data)
            if request.HasField("start"):
                raise invalid("start", "is only allowed in the first message of the stream")
            await self._process_message(consumer, request)
            await self._has_capacity.wait()

    async def _process_message(self, consumer: Consumer, request: pb.ConsumeRequest) -> None:
        """Process one message from the consumer, yielding to the event loop every `SLICE_S` seconds."""
        if len(request.acks) + len(request.nacks) + len(request.extensions) > MAX_SETTLEMENTS:
            raise invalid(
                "acks",
                f"cannot settle more than {MAX_SETTLEMENTS} leases in one message. Split them into several "
                "messages",
            )
        held = consumer.held  # It is empty once the consumer is closed.
        acks = [token for ack in request.acks if (token := ack.lease_token) in held and not ack.result]
        if acks:
            self._on_submitted(len(acks))
            consumer.acknowledge(acks, self._on_acknowledged)
        yield_at_s = time.perf_counter() + SLICE_S
        for _ in self._settle_others(consumer, request, has_acks=len(acks) < len(request.acks)):
            if time.perf_counter() >= yield_at_s:
                await asyncio.sleep(0)
                yield_at_s = time.perf_counter() + SLICE_S
            if consumer.closed:
                return
        if request.drain:
            consumer.draining = True
        if request.credit:
            consumer.add_credit(request.credit)

    def _settle_others(
        self, consumer: Consumer, request: pb.ConsumeRequest, *, has_acks: bool
    ) -> Iterator[None]:
        """Process the items in `request` that the fast path for simple acks does not handle.

        These are nacks, lease extensions, acks that carry a result, and acks of leases that `consumer` does
        not hold. The generator yields before each item so that the caller can pause. An item can take
        milliseconds, because an unknown lease token has to be looked up in the log.
        """
        held = consumer.held
        for ack in (
            [item for item in request.acks if item.result or item.lease_token not in held] if has_acks else ()
        ):
            yield
            self._ack(consumer, ack)
        for nack in request.nacks:
            yield
            self._nack(consumer, nack)
        for extension in request.extensions:
            yield
            self._extend(consumer, extension)
        for at in range(0, len(request.started_tokens), _STARTS_PER_STEP):
            yield
            consumer.begin(request.started_tokens[at : at + _STARTS_PER_STEP])

    def _ack(self, consumer: Consumer, ack: pb.Ack) -> None:
        if len(ack.result) > MAX_RESULT_BYTES:
            problem = f"has {len(ack.result)} bytes; the limit is {MAX_RESULT_BYTES}"
            self._reject(ack.lease_token, invalid("result", problem))
        elif len(ack.result) > MAX_SMALL_RESULT_BYTES and consumer.cluster_version < 4:
            problem = f"result: cannot have more than {MAX_SMALL_RESULT_BYTES} bytes"
            self._reject(ack.lease_token, upgrade_incomplete(problem))
        elif ack.result:
            self._settle(consumer, ack.lease_token, SettleKind.ACK, result=ack.result)
        else:
            self._on_submitted(1)
            consumer.acknowledge((ack.lease_token,), self._on_acknowledged)

    def _extend(self, consumer: Consumer, extension: pb.Extension) -> None:
        lease_ms = extension.lease_ms
        progress = extension.progress.encode() if extension.HasField("progress") else None
        if lease_ms and not MIN_LEASE_MS <= lease_ms <= MAX_LEASE_MS:
            problem = f"must be between {MIN_LEASE_MS} and {MAX_LEASE_MS}"
            self._reject(extension.lease_token, invalid("lease_ms", problem))
        elif progress is not None and len(progress) > MAX_PROGRESS_BYTES:
            problem = f"has {len(progress)} bytes; the limit is {MAX_PROGRESS_BYTES}"
            self._reject(extension.lease_token, invalid("progress", problem))
        elif progress is not None and consumer.cluster_version < 4:
            self._reject(extension.lease_token, upgrade_incomplete("progress: cannot be reported"))
        else:
            self._settle(
                consumer, extension.lease_token, SettleKind.EXTEND, lease_ms=lease_ms, progress=progress
            )

    def _nack(self, consumer: Consumer, nack: pb.Nack) -> None:
        kinds = [kind for name, kind in _NACKS.items() if getattr(nack, name)]
        if len(kinds) > 1:
            problem = f"at most one of these fields may be set: {', '.join(_NACKS)}"
            self._reject(nack.lease_token, invalid("nacks", problem))
            return
        kind = kinds[0] if kinds else SettleKind.NACK
        delay_ms = nack.delay_ms if nack.HasField("delay_ms") else None
        if delay_ms is not None and delay_ms > _MAX_DELAY_MS:
            self._reject(nack.lease_token, invalid("delay_ms", f"must not exceed {_MAX_DELAY_MS}"))
            return
        error = nack.error[:MAX_LAST_ERROR_BYTES]
        self._settle(
            consumer, nack.lease_token, kind, delay_ms=delay_ms, error=error, traceback=nack.traceback
        )

    def _settle(
        self,
        consumer: Consumer,
        token: int,
        kind: SettleKind,
        *,
        delay_ms: int | None = None,
        lease_ms: int = 0,
        error: str = "",
        traceback: str = "",
        result: bytes = b"",
        progress: bytes | None = None,
    ) -> None:
        def on_settled(settled: SettleResult) -> None:
            self._pending_result_bytes -= len(result)
            self._on_settled(settled)

        self._pending_result_bytes += len(result)
        self._on_submitted(1)
        consumer.settle(
            token,
            kind,
            on_settled,
            delay_ms=delay_ms,
            lease_ms=lease_ms,
            error=error,
            traceback=traceback,
            result=result,
            progress=progress,
        )

    def _on_submitted(self, count: int) -> None:
        self._pending += count
        if self._is_full():
            self._has_capacity.clear()

    def _is_full(self) -> bool:
        return (
            self._pending >= MAX_PENDING_SETTLEMENTS or self._pending_result_bytes >= MAX_PENDING_RESULT_BYTES
        )

    def _on_acknowledged(self, token: int, outcome: SettleOutcome) -> None:
        if outcome is SettleOutcome.DONE:
            self._settled.append(encode_settled(token))
            self._end.wake.set()
        else:
            self._on_settled(SettleResult(token, outcome))

    def _on_settled(self, settled: SettleResult) -> None:
        message = pb.Settlement(lease_token=settled.token)
        if settled.outcome is SettleOutcome.STALE:
            message.status, message.message = StatusCode.FAILED_PRECONDITION.value[0], _STALE
        if settled.lease_until_us is not None:
            set_timestamp(message.lease_until, settled.lease_until_us)
        self._respond(message)

    def _reject(self, token: int, error: CallError) -> None:
        # Do not use FAILED_PRECONDITION, which the consumer would interpret as a lost lease.
        message = pb.Settlement(lease_token=token, status=StatusCode.INVALID_ARGUMENT.value[0])
        message.message, message.reason, message.field = error.message, error.reason, error.field
        self._pending += 1
        self._respond(message)

    def _respond(self, message: pb.Settlement) -> None:
        self._settled.append(pb.ConsumeResponse(settled=[message]).SerializeToString())
        self._end.wake.set()

    async def _write(self, consumer: Consumer) -> None:
        """Send tasks and the outcomes of acks, nacks and extensions to the client.

        Return once the client has stopped sending and every outcome has been sent.
        """
        while True:
            self._end.wake.clear()
            while consumer.has_ready or self._settled or consumer.has_new_revocation:
                async with self._dispatcher.time_slice:
                    deliveries = consumer.take(MAX_DELIVERIES_PER_MESSAGE, MESSAGE_BYTES)
                    outcome_count = min(len(self._settled), MAX_OUTCOMES_PER_MESSAGE)
                    parts = encode_deliveries(deliveries)
                    if consumer.has_new_revocation:
                        parts.append(encode_revocations(consumer.take_revocations()))
                    parts += [self._settled.popleft() for _ in range(outcome_count)]
                    data = b"".join(parts)
                if data:
                    await self._context.write(data)
                for namespace, count in Counter([item.namespace for item in deliveries]).items():
                    self._on_sent(namespace, count)
                self._pending -= outcome_count
                if not self._is_full():
                    self._has_capacity.set()
            if self._end.is_input_closed() and not self._pending:
                return
            await self._end.wake.wait()


def register_consumer(
    dispatcher: Dispatcher, start: pb.ConsumeStart, claim: SessionClaim, end: StreamEnd, start_field: str
) -> Consumer:
    """Validate a ConsumeStart and register its consumer with the dispatcher.

    Args:
        dispatcher: The dispatcher of this peer.
        start: The namespaces, name and lease duration of the consumer.
        claim: The session and the leases that the consumer resumes.
        end: Receives the notifications of the dispatcher.
        start_field: The prefix for the fields of `start` in error messages.

    Returns:
        The registered consumer.

    Raises:
        CallError: If a field is invalid, this peer is not the leader, or the session has a newer stream.
    """
    name = start.consumer or f"consumer-{uuid.uuid4().hex[:12]}"
    if start.lease_ms and not MIN_LEASE_MS <= start.lease_ms <= MAX_LEASE_MS:
        raise invalid(
            f"{start_field}lease_ms",
            f"must be between {MIN_LEASE_MS} and {MAX_LEASE_MS}, or 0 for the default",
        )
    if not 1 <= len(start.namespaces) <= MAX_NAMESPACES:
        raise invalid(f"{start_field}namespaces", f"must contain 1 to {MAX_NAMESPACES} namespaces")
    for namespace in start.namespaces:
        try:
            validate_namespace(namespace)
        except InvalidTask as problem:
            raise invalid(f"{start_field}namespaces", problem.problem) from None
    try:
        return dispatcher.register(start.namespaces, name, end, lease_ms=start.lease_ms, claim=claim)
    except DeliveryNotRunning:
        raise leadership_moved() from None
    except SessionTakenOver:
        raise _session_taken_over() from None


def check_session(session: bytes, field: str) -> None:
    """Check that a session ID is either empty or of a valid length.

    Raises:
        CallError: INVALID_ARGUMENT for the request field `field` if the ID is too short or too long.
    """
    if session and not MIN_SESSION_BYTES <= len(session) <= MAX_SESSION_BYTES:
        raise invalid(field, f"must be {MIN_SESSION_BYTES} to {MAX_SESSION_BYTES} bytes long")


def _claim(start: pb.ConsumeStart) -> SessionClaim:
    """Extract from `start` the session and leases that a reconnecting consumer wants to resume.

    Raises:
        CallError: If the session or the leases are invalid.
    """
    check_session(start.session, "start.session")
    if start.session and not start.session_stream:
        raise invalid(
            "start.session_stream", "must be at least 1, and must increase with each stream of the session"
        )
    return SessionClaim(
        start.session,
        start.session_stream,
        frozenset(start.held),
        report_start=start.report_start,
        timeout_ms=start.timeout_ms,
        process_id=start.process_id,
    )


def _session_taken_over() -> CallError:
    return CallError(
        StatusCode.ABORTED,
        "session: a newer stream has taken over this session. Use a separate session ID for each consumer",
        reason="SESSION_TAKEN_OVER",
    )


class StreamEnd:
    """Receives the dispatcher's notifications for one consumer stream.

    This object wakes the stream's writer when there is something to send, and tracks whether the stream must
    close.
    """

    def __init__(self) -> None:
        self.wake = asyncio.Event()
        self._closing: CloseReason | None = None
        self._reading: asyncio.Task[None] | None = None

    def on_ready(self) -> None:
        self.wake.set()

    def on_lost(self, lease: TaskLease) -> None:
        """Ignore the loss of a lease.

        The task continues to count against the client's prefetch limit until the client acks or nacks it.
        """

    def on_closed(self, reason: CloseReason) -> None:
        self._closing = reason
        self.wake.set()

    def track_reader(self, reading: asyncio.Task[None]) -> None:
        """Watch `reading`, the task that reads the client's messages, to detect when the client stops
        sending.
        """
        self._reading = reading
        reading.add_done_callback(self._on_read)

    def is_input_closed(self) -> bool:
        """Return True if the client has closed its side of the stream.

        Raises:
            CallError: If the dispatcher closed the consumer, or if a message of the client was rejected.
        """
        match self._closing:
            case None:
                pass
            case CloseReason.MOVED:
                raise leadership_moved()
            case CloseReason.STOPPING:
                raise CallError(
                    StatusCode.UNAVAILABLE,
                    "this peer is shutting down. Connect to another peer",
                    reason="STOPPING",
                    retry_ms=50,
                )
            case CloseReason.TAKEN_OVER:
                raise _session_taken_over()
            case _:
                assert_never(self._closing)
        if self._reading is None or not self._reading.done():
            return False
        self._reading.result()
        return True

    def cancel(self) -> None:
        """Stop reading from the client."""
        if self._reading is not None:
            self._reading.cancel()

    def _on_read(self, reading: asyncio.Task[None]) -> None:
        if not reading.cancelled():
            # Retrieve the exception, so that asyncio does not log it if the writer has already exited.
            reading.exception()
        self.wake.set()
