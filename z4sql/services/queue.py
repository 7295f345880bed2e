"""The Queue service: consuming with leases, and the calls of both earlier generations.

Those generations have streams of bare tasks: the credit is ours, and acknowledgements name tasks. In one form
there are none: a task is leased, written, then acknowledged here; what is on its way to a client that leaves
can be lost. In the other a task is done when its acknowledgement comes; it comes again when its lease ends
before that.
"""

from __future__ import annotations

import asyncio
import time
import uuid
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterator
from typing import Final, assert_never

import structlog
from google.protobuf.empty_pb2 import Empty
from grpc import StatusCode

from h2rpc.read_scheduler import call_task
from z4sql.delivery.consumer import (
    LEASE_MS_MAX,
    LEASE_MS_MIN,
    NAMESPACES_MAX,
    Claim,
    Closing,
    Consumer,
    Delivery,
)
from z4sql.delivery.dispatcher import SLICE_S, Dispatcher, NotLeading
from z4sql.delivery.leases import Settled, TaskLease
from z4sql.delivery.sessions import SessionTakenOver
from z4sql.proto import z4_pb2 as pb
from z4sql.rpc.auth import NAMESPACE_KEYS
from z4sql.rpc.errors import CallError, invalid
from z4sql.rpc.forwarding import Forwarding, is_plain, moved
from z4sql.rpc.limits import MAX_SETTLEMENTS
from z4sql.rpc.messages import deliveries_bytes, done_bytes, parse, set_instant, subscription_of, task_bytes
from z4sql.rpc.methods import Answer, CallHeaders, Context, Methods
from z4sql.services.collection import Collection, StreamItems, TaskChanges
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.lifecycle import SettleKind, SettleOutcome
from z4sql.tasks.model import checked_namespace, id_place
from z4sql.tasks.record import LAST_ERROR_BYTES_MAX, RESULT_BYTES_MAX

DELIVERIES_PER_MESSAGE_MAX: Final = 128
OUTCOMES_PER_MESSAGE_MAX: Final = 500
MESSAGE_BYTES: Final = 1 << 20
"""A message ends behind the task that reaches it."""
UNANSWERED_MAX: Final = 20_000
"""Settlements that may be under way or unread; then the consumer is not read from."""
SESSION_BYTES_MIN: Final = 16
SESSION_BYTES_MAX: Final = 64
_BEGUN_PER_STEP: Final = 500
_DELAY_MS_MAX: Final = 366 * 86_400_000
_STALE: Final = "the lease had ended before"
_NACKS: Final = {"dead": SettleKind.DEAD, "release": SettleKind.RELEASE, "snooze": SettleKind.SNOOZE}
OPEN_TASKS_MAX: Final = 256
"""Tasks that a client may have open at once."""
_PUSH_FIELDS: Final = {"namespace": "queue", "deliver_at": "schedule_time"}
NextAck = Callable[[], Awaitable[tuple[str, str] | None]]
"""Waits for a client's next acknowledgement: namespace and task id; None when no more will come."""

_log = structlog.get_logger()


class Queue:
    """Handlers of /z4.Queue, and of /z4.Collection/GetTaskStream."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        forwarding: Forwarding,
        collection: Collection,
        changing: TaskChanges,
        on_streamed: Callable[[str, str, int], None],
    ) -> None:
        """``on_streamed`` is told method, namespace and count of what streams of tasks sent from here."""
        self._dispatcher = dispatcher
        self._forwarding = forwarding
        self._collection = collection
        self._changing = changing
        self._on_streamed = on_streamed

    def register(self, methods: Methods) -> None:
        methods.stream("/z4.Queue/Consume", self.consume)
        methods.stream("/z4.Collection/GetTaskStream", self.get_task_stream)
        methods.stream("/z4.Queue/Pull", self.pull)
        methods.unary_direct("/z4.Queue/Push", self.push)
        methods.stream("/z4.Queue/PushStream", self.push_stream)
        methods.unary("/z4.Queue/Get", self.get)
        methods.unary("/z4.Queue/Delete", self.delete)

    async def consume(self, context: Context) -> None:
        if not await self._forwarding.stream("/z4.Queue/Consume", context):
            await ConsumeStream(
                self._dispatcher,
                self._forwarding.own_address,
                context,
                lambda namespace, count: self._on_streamed("Consume", namespace, count),
            ).run()

    async def get_task_stream(self, context: Context) -> None:
        """The first message tells the form."""
        if await self._forwarding.stream("/z4.Collection/GetTaskStream", context):
            return
        data = await context.read()
        if not isinstance(data, bytes):
            return
        namespace, acknowledging = subscription_of(data)

        async def next_ack() -> tuple[str, str] | None:
            while isinstance(message := await context.read(), bytes):
                request = parse(pb.PullRequest, message)
                if request.WhichOneof("kind") == "ack":
                    return request.ack.namespace, request.ack.task_id
            return None

        await TaskStream(
            self._dispatcher,
            namespace,
            context,
            next_ack=next_ack if acknowledging else None,
            on_sent=lambda count: self._on_streamed("GetTaskStream", namespace, count),
        ).run()

    async def pull(self, context: Context) -> None:
        namespace = queue_of(context)
        if namespace is None:
            raise CallError(StatusCode.INVALID_ARGUMENT, "missing metadata", field="queue")
        if await self._forwarding.stream("/z4.Queue/Pull", context):
            return

        async def next_ack() -> tuple[str, str] | None:
            message = await context.read()
            if not isinstance(message, bytes):
                return None
            reference = parse(pb.PullAck, message).reference
            return reference.queue, reference.task_id

        await TaskStream(
            self._dispatcher,
            namespace,
            context,
            next_ack=next_ack,
            on_sent=lambda count: self._on_streamed("Pull", namespace, count),
        ).run()

    def push(self, data: bytes, headers: CallHeaders, answer: Answer) -> None:
        request = created_request(parse(pb.PushTaskRequest, data), queue_of(headers))

        def pushed(result: bytes | CallError) -> None:
            answer(_push_error(result) if isinstance(result, CallError) else result)

        # Both answers have the task in field 1 and forwarded_to in field 2.
        try:
            self._collection.create_one(request.SerializeToString(), headers, "Push", pushed)
        except CallError as error:
            raise _push_error(error) from None

    async def push_stream(self, context: Context) -> None:
        namespace = queue_of(context)

        def converted(data: bytes) -> bytes:
            return created_request(parse(pb.PushTaskRequest, data), namespace).SerializeToString()

        await self._collection.create_stream(context, StreamItems("PushStream", converted, _push_error))

    async def get(self, data: bytes, context: Context) -> bytes:
        reference = self._reference(parse(pb.TaskLookup, data).reference, context)
        request = pb.GetTaskRequest(namespace=reference.queue, task_id=reference.task_id, linearizable=True)
        return await self._collection.get_task(request.SerializeToString(), context)

    async def delete(self, data: bytes, context: Context) -> bytes:
        """Forget a task; one that is not there is as good as deleted."""
        asked = parse(pb.TaskDeletion, data)
        reference = self._reference(asked.reference, context)
        change = pb.ChangeTaskRequest(
            request_id=asked.request_id,
            namespace=reference.queue,
            task_id=reference.task_id,
            remove=Empty(),
        )
        try:
            answer = await self._changing.change_task(change.SerializeToString(), context)
        except CallError as error:
            if error.code is not StatusCode.NOT_FOUND:
                raise
            return b""
        return pb.TaskDeleted(
            forwarded_to=pb.ChangeTaskResponse.FromString(answer).forwarded_to
        ).SerializeToString()

    def _reference(self, reference: pb.TaskReference, context: Context) -> pb.TaskReference:
        namespace = reference.queue or queue_of(context) or ""
        try:
            id_place(namespace, reference.task_id)
        except InvalidTask as problem:
            if problem.field != "task_id":
                raise invalid("reference.queue", problem.problem) from None
            raise CallError(
                StatusCode.INVALID_ARGUMENT,
                f"invalid task id: {problem.problem}",
                reason="INVALID_FIELD",
                field="reference.task_id",
            ) from None
        return pb.TaskReference(queue=namespace, task_id=reference.task_id)


def queue_of(context: CallHeaders) -> str | None:
    """The namespace that the call's metadata name; None when they name none.

    :raises CallError: when they name several, or one that metadata cannot carry to the leader.
    """
    found = [value for key, value in context.invocation_metadata() or () if key in NAMESPACE_KEYS]
    if not found:
        return None
    if len(found) > 1:
        raise CallError(StatusCode.INVALID_ARGUMENT, "expected one queue in metadata", field="queue")
    value = found[0].decode(errors="replace") if isinstance(found[0], bytes) else found[0]
    if not is_plain(value):
        raise invalid("queue", "metadata carry printable ASCII only: name this one in the request")
    return value


def created_request(request: pb.PushTaskRequest, namespace: str | None) -> pb.CreateTaskRequest:
    """A push as a create; ``namespace`` is that of the metadata, for requests that name none."""
    created = pb.CreateTaskRequest(
        request_id=request.request_id,
        namespace=request.queue or namespace or "",
        metadata=request.metadata,
        payload=request.payload,
        tts_seconds=request.tts_seconds,
    )
    if request.HasField("schedule_time"):
        created.deliver_at.CopyFrom(request.schedule_time)
    return created


def _push_error(error: CallError) -> CallError:
    """``error`` of a create, with the field as a push has it."""
    field = _PUSH_FIELDS.get(error.field)
    return error if field is None else invalid(field, error.message.removeprefix(f"{error.field}: "))


class ConsumeStream:
    """``own_address``: where clients reach this leader. ``on_sent`` is told namespace and count."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        own_address: str,
        context: Context,
        on_sent: Callable[[str, int], None],
        start_field: str = "start.",
    ) -> None:
        """``start_field``: where errors say that the fields of a start stand."""
        self._start_field = start_field
        self._on_sent = on_sent
        self._dispatcher = dispatcher
        self._own_address = own_address
        self._context = context
        self._end = StreamEnd()
        self._room = asyncio.Event()
        self._room.set()
        self._settled: deque[bytes] = deque()
        """Outcomes, each as a field of a ConsumeResponse."""
        self._unanswered = 0

    async def run(self) -> None:
        """Until the consumer or the leadership ends. :raises CallError:"""
        data = await self._context.read()
        if not isinstance(data, bytes):
            return
        request = parse(pb.ConsumeRequest, data)
        if request.start.session:
            await self._dispatcher.sessions_found()
        if not request.HasField("start"):
            raise invalid("start", "the first message must carry it")
        consumer = registered(
            self._dispatcher, request.start, _claim(request.start), self._end, self._start_field
        )
        broken = True
        try:
            started = pb.ConsumeStarted(consumer=consumer.name, leader_service_address=self._own_address)
            await self._context.write(pb.ConsumeResponse(started=started).SerializeToString())
            await self._take_in(consumer, request)
            self._end.ends_with(call_task(self._read(consumer)))
            await self._write(consumer)
            broken = False
        finally:
            self._end.cancel()
            consumer.leave(broken=broken)

    async def _read(self, consumer: Consumer) -> None:
        """Take in what the consumer says, until it says no more."""
        while isinstance(data := await self._context.read(), bytes):
            request = parse(pb.ConsumeRequest, data)
            if request.HasField("start"):
                raise invalid("start", "only the first message may carry it")
            await self._take_in(consumer, request)
            await self._room.wait()

    async def _take_in(self, consumer: Consumer, request: pb.ConsumeRequest) -> None:
        """Process one message of the consumer, yielding to the event loop whenever `SLICE_S` has passed."""
        if len(request.acks) + len(request.nacks) + len(request.extensions) > MAX_SETTLEMENTS:
            raise invalid("acks", f"a message settles at most {MAX_SETTLEMENTS} leases; send several")
        held = consumer.held  # It is empty once the consumer is closed.
        acks = [token for ack in request.acks if (token := ack.lease_token) in held and not ack.result]
        if acks:
            self._asked(len(acks))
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
        """Process all but the plain acks of the consumer's own leases, and yield before each item.

        An item can take milliseconds, because a token that the leader does not know is looked up in the log.
        """
        held = consumer.held
        for ack in (
            [one for one in request.acks if one.result or one.lease_token not in held] if has_acks else ()
        ):
            yield
            self._ack(consumer, ack)
        for nack in request.nacks:
            yield
            self._nack(consumer, nack)
        for extension in request.extensions:
            yield
            self._extend(consumer, extension)
        for at in range(0, len(request.begun), _BEGUN_PER_STEP):
            yield
            consumer.begin(request.begun[at : at + _BEGUN_PER_STEP])

    def _ack(self, consumer: Consumer, ack: pb.Ack) -> None:
        if len(ack.result) > RESULT_BYTES_MAX:
            problem = f"result: has {len(ack.result)} bytes; the limit is {RESULT_BYTES_MAX}"
            self._refuse(ack.lease_token, problem)
        elif ack.result:
            self._settle(consumer, ack.lease_token, SettleKind.ACK, result=ack.result)
        else:
            self._asked(1)
            consumer.acknowledge((ack.lease_token,), self._on_acknowledged)

    def _extend(self, consumer: Consumer, extension: pb.Extension) -> None:
        lease_ms = extension.lease_ms
        if lease_ms and not LEASE_MS_MIN <= lease_ms <= LEASE_MS_MAX:
            self._refuse(
                extension.lease_token, f"lease_ms: must lie between {LEASE_MS_MIN} and {LEASE_MS_MAX}"
            )
        else:
            self._settle(consumer, extension.lease_token, SettleKind.EXTEND, lease_ms=lease_ms)

    def _nack(self, consumer: Consumer, nack: pb.Nack) -> None:
        kinds = [kind for name, kind in _NACKS.items() if getattr(nack, name)]
        if len(kinds) > 1:
            self._refuse(nack.lease_token, f"send one of {', '.join(_NACKS)}")
            return
        kind = kinds[0] if kinds else SettleKind.NACK
        delay_ms = nack.delay_ms if nack.HasField("delay_ms") else None
        if delay_ms is not None and delay_ms > _DELAY_MS_MAX:
            self._refuse(nack.lease_token, f"delay_ms: must not exceed {_DELAY_MS_MAX}")
            return
        error = nack.error[:LAST_ERROR_BYTES_MAX]
        self._settle(consumer, nack.lease_token, kind, delay_ms=delay_ms, error=error)

    def _settle(
        self,
        consumer: Consumer,
        token: int,
        kind: SettleKind,
        *,
        delay_ms: int | None = None,
        lease_ms: int = 0,
        error: str = "",
        result: bytes = b"",
    ) -> None:
        self._asked(1)
        consumer.settle(
            token, kind, self._on_settled, delay_ms=delay_ms, lease_ms=lease_ms, error=error, result=result
        )

    def _asked(self, count: int) -> None:
        self._unanswered += count
        if self._unanswered >= UNANSWERED_MAX:
            self._room.clear()

    def _on_acknowledged(self, token: int, outcome: SettleOutcome) -> None:
        if outcome is SettleOutcome.DONE:
            self._settled.append(done_bytes(token))
            self._end.wake.set()
        else:
            self._on_settled(Settled(token, outcome))

    def _on_settled(self, settled: Settled) -> None:
        message = pb.Settlement(lease_token=settled.token)
        if settled.outcome is SettleOutcome.STALE:
            message.status, message.message = StatusCode.FAILED_PRECONDITION.value[0], _STALE
        if settled.lease_until_us is not None:
            set_instant(message.lease_until, settled.lease_until_us)
        self._answer(message)

    def _refuse(self, token: int, problem: str) -> None:
        self._unanswered += 1
        self._answer(
            pb.Settlement(lease_token=token, status=StatusCode.INVALID_ARGUMENT.value[0], message=problem)
        )

    def _answer(self, message: pb.Settlement) -> None:
        self._settled.append(pb.ConsumeResponse(settled=[message]).SerializeToString())
        self._end.wake.set()

    async def _write(self, consumer: Consumer) -> None:
        """Send deliveries and outcomes as there are any; returns when the consumer has said its last word."""
        while True:
            self._end.wake.clear()
            while consumer.has_ready or self._settled:
                async with self._dispatcher.time_slice:
                    deliveries = consumer.take(DELIVERIES_PER_MESSAGE_MAX, MESSAGE_BYTES)
                    answers = min(len(self._settled), OUTCOMES_PER_MESSAGE_MAX)
                    parts = deliveries_bytes(deliveries)
                    parts += [self._settled.popleft() for _ in range(answers)]
                    data = b"".join(parts)
                if data:
                    await self._context.write(data)
                for namespace, count in Counter([one.namespace for one in deliveries]).items():
                    self._on_sent(namespace, count)
                self._unanswered -= answers
                if self._unanswered < UNANSWERED_MAX:
                    self._room.set()
            if self._end.has_come() and not self._unanswered:
                return
            await self._end.wake.wait()


def registered(
    dispatcher: Dispatcher, start: pb.ConsumeStart, claim: Claim, end: StreamEnd, start_field: str
) -> Consumer:
    """A consumer as ``start`` asks for it; ``start_field``: as for a `ConsumeStream`. :raises CallError:"""
    name = start.consumer or f"consumer-{uuid.uuid4().hex[:12]}"
    if start.lease_ms and not LEASE_MS_MIN <= start.lease_ms <= LEASE_MS_MAX:
        raise invalid(
            f"{start_field}lease_ms", f"must lie between {LEASE_MS_MIN} and {LEASE_MS_MAX}, or be 0"
        )
    if not 1 <= len(start.namespaces) <= NAMESPACES_MAX:
        raise invalid(f"{start_field}namespaces", f"must name 1 to {NAMESPACES_MAX} namespaces")
    for namespace in start.namespaces:
        try:
            checked_namespace(namespace)
        except InvalidTask as problem:
            raise invalid(f"{start_field}namespaces", problem.problem) from None
    try:
        return dispatcher.register(
            start.namespaces,
            name,
            lease_ms=start.lease_ms,
            claim=claim,
            on_ready=end.wake.set,
            on_lost=_ignored,
            on_closed=end.closed,
        )
    except NotLeading:
        raise moved() from None
    except SessionTakenOver:
        raise _taken_over() from None


def check_session(session: bytes, field: str) -> None:
    """:raises CallError: it is too short to be nobody else's, or too long."""
    if session and not SESSION_BYTES_MIN <= len(session) <= SESSION_BYTES_MAX:
        raise invalid(field, f"must have {SESSION_BYTES_MIN} to {SESSION_BYTES_MAX} bytes")


def _claim(start: pb.ConsumeStart) -> Claim:
    """:raises CallError: naming what is wrong with it."""
    check_session(start.session, "start.session")
    if start.session and not start.session_stream:
        raise invalid("start.session_stream", "must count the session's streams from 1")
    return Claim(start.session, start.session_stream, frozenset(start.held), says_begun=start.says_begun)


def _taken_over() -> CallError:
    return CallError(
        StatusCode.ABORTED,
        "session: a newer stream of this consumer has begun; each consumer needs a session of its own",
        reason="SESSION_TAKEN_OVER",
    )


def _ignored(_: TaskLease) -> None:
    """The consumer is told when it settles; until then the task counts against its credit."""


class TaskStream:
    """``on_sent`` is told how many tasks were sent."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        namespace: str,
        context: Context,
        *,
        next_ack: NextAck | None,
        on_sent: Callable[[int], None],
    ) -> None:
        """``next_ack`` None: a task is done once it was sent."""
        self._dispatcher = dispatcher
        self._namespace = namespace
        self._context = context
        self._next_ack = next_ack
        self._on_sent = on_sent
        self._end = StreamEnd()
        self._open: dict[str, int] = {}
        """Tokens of what waits for its acknowledgement, by task id."""

    async def run(self) -> None:
        """Until the client or the leadership ends. :raises CallError:"""
        try:
            checked_namespace(self._namespace)
        except InvalidTask as problem:
            raise invalid(problem.field, problem.problem) from None
        try:
            consumer = self._dispatcher.register(
                (self._namespace,),
                f"stream-{uuid.uuid4().hex[:12]}",
                credit=OPEN_TASKS_MAX,
                on_ready=self._end.wake.set,
                on_lost=self._on_lost,
                on_closed=self._end.closed,
            )
        except NotLeading:
            raise moved() from None
        self._consumer = consumer
        try:
            if self._next_ack is not None:
                self._end.ends_with(call_task(self._read(consumer, self._next_ack)))
            await self._write(consumer)
        finally:
            self._end.cancel()
            consumer.leave()

    async def _write(self, consumer: Consumer) -> None:
        while True:
            self._end.wake.clear()
            while consumer.has_ready:
                async with self._dispatcher.time_slice:
                    deliveries = consumer.take(DELIVERIES_PER_MESSAGE_MAX, MESSAGE_BYTES)
                for delivery in deliveries:
                    await self._send(consumer, delivery)
                self._on_sent(len(deliveries))
            if self._end.has_come():
                return
            await self._end.wake.wait()

    async def _send(self, consumer: Consumer, delivery: Delivery) -> None:
        if self._next_ack is not None:
            self._open[delivery.task_id] = delivery.token
        await self._context.write(task_bytes(delivery))
        if self._next_ack is None and not consumer.closed:
            consumer.settle(delivery.token, SettleKind.ACK, self._on_settled)

    async def _read(self, consumer: Consumer, next_ack: NextAck) -> None:
        while (ack := await next_ack()) is not None:
            namespace, task_id = ack
            token = self._open.pop(task_id, None) if namespace == self._namespace else None
            if token is None:
                _log.debug("unknown_task_acknowledged", namespace=namespace, task=task_id)
            elif not consumer.closed:
                consumer.settle(token, SettleKind.ACK, self._on_settled)

    def _on_settled(self, _: Settled) -> None:
        self._consumer.add_credit(1)

    def _on_lost(self, lease: TaskLease) -> None:
        """The lease ended: the task comes again, here or to another."""
        if self._open.get(lease.task_id) == lease.token:
            del self._open[lease.task_id]
        self._consumer.add_credit(1)


class StreamEnd:
    """Wakes whoever writes to the stream, for whatever there is to do, and tells whether it is to end."""

    def __init__(self) -> None:
        self.wake = asyncio.Event()
        self._closing: Closing | None = None
        self._reading: asyncio.Task[None] | None = None

    def closed(self, why: Closing) -> None:
        """Nothing is sent any more: the dispatcher's ``on_closed``."""
        self._closing = why
        self.wake.set()

    def ends_with(self, reading: asyncio.Task[None]) -> None:
        """Once ``reading`` is over the client has said its last word."""
        self._reading = reading
        reading.add_done_callback(self._on_read)

    def has_come(self) -> bool:
        """Whether the client has said its last word. :raises CallError: when this peer ends the stream."""
        match self._closing:
            case None:
                pass
            case Closing.MOVED:
                raise moved()
            case Closing.STOPPING:
                raise CallError(
                    StatusCode.UNAVAILABLE,
                    "this peer is stopping: connect to another",
                    reason="STOPPING",
                    retry_ms=50,
                )
            case Closing.TAKEN_OVER:
                raise _taken_over()
            case _:
                assert_never(self._closing)
        if self._reading is None or not self._reading.done():
            return False
        self._reading.result()
        return True

    def cancel(self) -> None:
        """Read no more."""
        if self._reading is not None:
            self._reading.cancel()

    def _on_read(self, reading: asyncio.Task[None]) -> None:
        if not reading.cancelled():
            # Marks it as seen, should nobody wait for it any more.
            reading.exception()
        self.wake.set()
