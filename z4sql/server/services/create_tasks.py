"""The RPCs that create tasks individually, in batches or over streams."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Final, NamedTuple

import grpc
from grpc import StatusCode

from z4sql.fairness.shares import Shares
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import MAX_REQUEST_ID_BYTES
from z4sql.proto.rpcs import Rpc
from z4sql.server.rpc.authors import read_creator
from z4sql.server.rpc.clients import get_tenant
from z4sql.server.rpc.errors import (
    MALFORMED,
    OUTCOME_UNKNOWN,
    CallError,
    buffer_full,
    no_leader,
    outcome_unknown,
)
from z4sql.server.rpc.forwarding import TIMEOUT_S, is_forwarded, time_left_s
from z4sql.server.rpc.messages import parse
from z4sql.server.rpc.methods import (
    CallHeaders,
    Context,
    Methods,
    ResponseCallback,
    as_call_error,
    identify_client,
)
from z4sql.server.rpc.ordered_responses import OrderedResponses, Slot, Window
from z4sql.server.rpc.request_memory import RequestMemory
from z4sql.server.services.creation.admission import FREE_BYTES
from z4sql.server.services.creation.creator import Creator
from z4sql.server.services.creation.forwarder import CreateResult, QueuedCreate
from z4sql.server.services.creation.responses import (
    BatchResponse,
    fill_created_task,
    rejected_result,
)
from z4sql.server.services.creation.stream_order import Position, StreamOrder

STREAMS_WINDOW: Final = 768
"""Maximum number of task creation requests in flight on all streams together.

At this limit, the peer applies backpressure to the streams. The limit also bounds how many requests can be
queued ahead of a unary CreateTask call.
"""
MAX_CREATE_BUFFER_BYTES = 256 << 20
"""Maximum memory for batched and streamed task creation requests and their unread responses, in bytes."""
_STREAM_BATCHES: Final = 8
_CLOSE_TIMEOUT_S: Final = 0.1
_UNREAD: Final = pb.CreateTaskRequest()


class StreamItems(NamedTuple):
    """Describes the message format of a streaming RPC that creates tasks.

    `method` is the name under which the created tasks are counted in the metrics.
    """

    method: str
    convert_request: Callable[[bytes], bytes] = lambda data: data
    """A function that converts one encoded message of the stream to an encoded CreateTaskRequest."""
    convert_error: Callable[[CallError], CallError] = lambda error: error
    """A function that rewrites an error so that it uses the field names of the stream's request type."""


class TaskCreates:
    """The handlers of CreateTask, CreateTasks and their streaming variants."""

    def __init__(
        self,
        creator: Creator,
        on_created: Callable[[str, str, int], None],
        on_batch: Callable[[Mapping[str, int], CallHeaders], None],
        *,
        on_stream: Callable[[Context], Callable[[str], None]],
        clock_us: Callable[[], int],
    ) -> None:
        """Initialize the handlers.

        Args:
            creator: Commits the tasks, locally or through the leader.
            on_created: Called with the method, the namespace and the number of tasks that this peer accepted.
            on_batch: Called for each batch with its task counts by namespace and the context of its call.
            on_stream: Called for each stream. It returns a function that receives the namespace of each task.
            clock_us: Returns the wall-clock time of the cluster.
        """
        self._clock_us = clock_us
        self._on_batch = on_batch
        self._on_stream = on_stream
        self._creator = creator
        self._on_created = on_created
        self._streamed = Window(STREAMS_WINDOW)
        self._memory = RequestMemory(MAX_CREATE_BUFFER_BYTES)
        self._unary_buffer = Shares()
        """The tenants' shares of `_memory` for unary batches, which cannot be aborted to free memory."""

    def register(self, methods: Methods) -> None:
        methods.unary_direct(Rpc.CREATE_TASK, self.create_task)
        methods.unary_direct(Rpc.CREATE_TASK_ASYNC, self.create_task)
        methods.stream(Rpc.CREATE_TASK_STREAM, self.create_task_stream)
        methods.stream(Rpc.CREATE_TASK_STREAM_ASYNC, self.create_task_stream)
        methods.unary_direct(Rpc.CREATE_TASKS, self.create_tasks)
        methods.stream(Rpc.CREATE_TASKS_STREAM, self.create_tasks_stream)

    def create_task(self, data: bytes, headers: CallHeaders, respond: ResponseCallback) -> None:
        self.create_one(data, headers, "CreateTask", respond)

    def create_one(self, data: bytes, headers: CallHeaders, method: str, respond: ResponseCallback) -> None:
        """Start creating one task, and call `respond` with the response or the error.

        If the task has not been created when the call's deadline expires, `respond` receives an error.

        Args:
            data: An encoded CreateTaskRequest.
            headers: The headers of the call, which hold its deadline.
            method: The name of the API method that received the request. The metric that counts created tasks
                uses it as its ``method`` label.
            respond: Called once with an encoded CreateTaskResponse or an error.

        Raises:
            CallError: If the request is rejected immediately. In that case, `respond` is not called.
        """
        request = parse(pb.CreateTaskRequest, data)
        is_finished = False

        waiting: QueuedCreate | None = None

        def on_timeout() -> None:
            nonlocal is_finished
            is_finished = True
            respond(no_leader() if waiting is not None and waiting.withdraw() else outcome_unknown())

        def done(result: CreateResult | CallError) -> None:
            nonlocal is_finished
            if is_finished:
                return
            is_finished = True
            timer.cancel()
            if isinstance(result, CallError):
                respond(result)
                return
            self._on_created(method, request.namespace, 1)
            response = pb.CreateTaskResponse(forwarded_to=result.forwarded_to)
            fill_created_task(response.task, request, result.task_id, result.etag, self._clock_us)
            respond(response.SerializeToString())

        timer = asyncio.get_running_loop().call_later(time_left_s(headers), on_timeout)
        try:
            waiting = self._creator.create(
                data, request, done, identify_client(headers), creator=read_creator(headers)
            )
        except CallError:
            timer.cancel()
            raise

    async def create_task_stream(self, context: Context) -> None:
        await self.create_stream(context, StreamItems("CreateTaskStream"))

    async def create_stream(self, context: Context, items: StreamItems) -> None:
        """Create a task for each message of a stream, and send the responses in request order.

        An invalid message gets an error response and does not close the stream.
        """
        on_result = self._on_stream(context)

        def created(namespace: str) -> None:
            self._on_created(items.method, namespace, 1)
            on_result(namespace)

        async with self._open_responses(self._streamed) as responses:
            await responses.write(context, self._read_items(context, responses, items, created))

    @asynccontextmanager
    async def _open_responses(self, window: Window) -> AsyncIterator[OrderedResponses]:
        """Create the response queue for one stream, and release its memory when the block exits.

        Raises:
            CallError: If the peer runs out of buffer memory and aborts this stream because its client is the
                slowest to read responses.
        """
        with self._memory.holder() as holder:
            async with holder.evictable(_evicted_error()):
                yield OrderedResponses(window, holder)

    async def _read_items(
        self,
        context: Context,
        responses: OrderedResponses,
        items: StreamItems,
        created: Callable[[str], None],
    ) -> None:
        client, creator, order = identify_client(context), read_creator(context), StreamOrder()
        try:
            while (data := await context.read()) is not grpc.aio.EOF:
                assert isinstance(data, bytes)
                slot = await responses.open(len(data))
                self._start_item(
                    data,
                    responses,
                    slot,
                    items,
                    created,
                    client=client,
                    creator=creator,
                    position=order.append(),
                )
        finally:
            responses.finish()

    def _start_item(
        self,
        data: bytes,
        responses: OrderedResponses,
        slot: Slot,
        items: StreamItems,
        created: Callable[[str], None],
        *,
        client: str,
        creator: str,
        position: Position,
    ) -> None:
        request = _UNREAD

        def done(result: CreateResult | CallError) -> None:
            if isinstance(result, CallError):
                result = items.convert_error(result)
                encoded_response = pb.TaskStreamResponse(
                    status=result.code.value[0],
                    message=result.message,
                    request_id=request.request_id[:MAX_REQUEST_ID_BYTES],
                    reason=result.reason,
                    field=result.field,
                ).SerializeToString()
            else:
                created(request.namespace)
                response = pb.TaskStreamResponse(
                    forwarded_to=result.forwarded_to, request_id=request.request_id
                )
                fill_created_task(response.task, request, result.task_id, result.etag, self._clock_us)
                encoded_response = response.SerializeToString()
            responses.fill(slot, encoded_response)
            position.finish()

        try:
            data = items.convert_request(data)
            request = parse(pb.CreateTaskRequest, data)
            self._creator.create(data, request, done, client, position, creator=creator)
        except CallError as error:
            done(error)

    def create_tasks(self, data: bytes, headers: CallHeaders, respond: ResponseCallback) -> None:
        """Start creating a batch of tasks, and call `respond` with the response or the error."""
        size_bytes = len(data)
        if size_bytes <= FREE_BYTES:
            self._start_batch(data, headers, "CreateTasks", time_left_s(headers), respond)
            return
        tenant = get_tenant(identify_client(headers))
        if not self._unary_buffer.acquire(tenant, MAX_CREATE_BUFFER_BYTES, size_bytes):
            raise buffer_full()
        if not self._memory.reserve(size_bytes):
            self._unary_buffer.release(tenant, size_bytes)
            raise buffer_full()

        def release(result: bytes | CallError) -> None:
            self._memory.count(-size_bytes)
            self._unary_buffer.release(tenant, size_bytes)
            respond(result)

        self._start_batch(data, headers, "CreateTasks", time_left_s(headers), release)

    async def create_tasks_stream(self, context: Context) -> None:
        """Serve a stream of batches. Several batches can be in flight, and they are executed in order."""
        async with self._open_responses(Window(_STREAM_BATCHES)) as responses:
            await responses.write(context, self._read_batches(context, responses))

    async def _read_batches(self, context: Context, responses: OrderedResponses) -> None:
        def respond(data: bytes, slot: Slot, position: Position, result: bytes | CallError) -> None:
            responses.fill(slot, result if isinstance(result, bytes) else _reject_batch(data, result))
            position.finish()

        order = StreamOrder()
        try:
            while (data := await context.read()) is not grpc.aio.EOF:
                assert isinstance(data, bytes)
                slot, position = await responses.open(len(data)), order.append()
                done = partial(respond, data, slot, position)
                self._start_batch(data, context, "CreateTasksStream", TIMEOUT_S, done, position=position)
                # `read` yields according to the bytes that it returns, but a full batch can be very small.
                await asyncio.sleep(0)
        finally:
            responses.finish()

    def _start_batch(
        self,
        data: bytes,
        headers: CallHeaders,
        method: str,
        timeout_s: float,
        respond: ResponseCallback,
        *,
        position: Position | None = None,
    ) -> None:
        """Execute an encoded CreateTasksRequest, and call `respond` once with the response or the error."""
        is_finished = False

        def finish(result: BatchResponse | CallError) -> None:
            nonlocal is_finished
            if is_finished:
                return
            is_finished = True
            timer.cancel()
            if isinstance(result, CallError):
                respond(result)
                return
            if not is_from_peer:
                self._on_batch(result.counts, headers)
                for namespace, count in result.counts.items():
                    self._on_created(method, namespace, count)
            respond(result.data)

        is_from_peer, client = is_forwarded(headers), identify_client(headers)
        # The grace period lets the forwarder report its own timeout, which may guarantee that nothing was
        # written.
        timer = asyncio.get_running_loop().call_later(
            timeout_s + _CLOSE_TIMEOUT_S, lambda: finish(outcome_unknown())
        )
        try:
            self._creator.create_batch(
                data,
                finish,
                None if is_from_peer else timeout_s,
                client,
                position,
                creator=read_creator(headers),
            )
        except Exception as problem:
            finish(as_call_error(problem, method))


def _reject_batch(data: bytes, error: CallError) -> bytes:
    """Return an encoded CreateTasksResponse that reports `error` for every task of the batch."""
    count = 0 if error.reason == MALFORMED else len(pb.CreateTasksRequest.FromString(data).tasks)
    return pb.CreateTasksResponse(results=[rejected_result(error)] * count).SerializeToString()


def _evicted_error() -> CallError:
    return CallError(
        StatusCode.DEADLINE_EXCEEDED,
        "stream closed: the server's buffer is full and this client is not reading responses. Unconfirmed "
        "tasks may have been created; retry them with the same request_id",
        reason=OUTCOME_UNKNOWN,
    )
