"""The RPCs that create tasks individually, in batches or over streams."""

import asyncio
from collections import Counter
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
from z4sql.server.rpc.errors import MALFORMED, OUTCOME_UNKNOWN, CallError, buffer_full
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
from z4sql.server.services.creation.rejections import RejectionLog
from z4sql.server.services.creation.request import convert_batch, convert_task
from z4sql.server.services.creation.responses import fill_created_task, read_rejection, rejected_result
from z4sql.server.services.creation.stream_order import Position, StreamOrder

STREAMS_WINDOW: Final = 768
"""Maximum number of task creation requests in flight on all streams together.

At this limit, the peer applies backpressure to the streams. The limit also bounds how many requests can be
queued ahead of a unary CreateTask call.
"""
MAX_CREATE_BUFFER_BYTES = 256 << 20
"""Maximum memory for batched and streamed task creation requests and their unread responses, in bytes."""
_STREAM_BATCHES: Final = 8
_UNREAD: Final = pb.CreateTaskRequest()
"""The stand-in for a message of a stream that could not be parsed."""


class StreamItems(NamedTuple):
    """Describes the message format of a streaming RPC that creates tasks.

    `method` is the name under which the created tasks are counted in the metrics.
    """

    method: str
    convert_request: Callable[[bytes], bytes] = lambda data: data
    """A function that converts one encoded message of the stream to an encoded CreateTaskRequest."""
    convert_error: Callable[[CallError], CallError] = lambda error: error
    """A function that rewrites an error so that it uses the field names of the stream's request type."""
    rpc: Rpc = Rpc.CREATE_TASK_STREAM
    """An RPC that has the stream's request type."""


class TaskCreates:
    """The handlers of CreateTask, CreateTasks and their streaming variants."""

    def __init__(
        self,
        creator: Creator,
        on_created: Callable[[str, str, int], None],
        on_batch: Callable[[Mapping[str, int], CallHeaders], None],
        *,
        on_stream: Callable[[Context], Callable[[str], None]],
        wall_us: Callable[[], int],
        rejections: RejectionLog,
    ) -> None:
        """Initialize the handlers.

        Args:
            creator: Commits the tasks, locally or through the leader.
            on_created: Called with the method, the namespace and the number of tasks that were created.
            on_batch: Called for each batch with its task counts by namespace and the context of its call.
            on_stream: Called for each stream. It returns a function that receives the namespace of each task.
            wall_us: Returns the wall-clock time of the cluster.
            rejections: Records the rejected items of batches and streams. `Methods` reports failed calls.
        """
        self._rejections = rejections
        self._wall_us = wall_us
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
            CallError: If the request is malformed or too large. In that case, `respond` is not called.
        """
        task = parse(pb.CreateTaskRequest, data)

        def done(result: pb.CreateTasksResponse | CallError) -> None:
            response = pb.CreateTaskResponse()
            error = self._fill_response(response, task, result, method)
            respond(error or response.SerializeToString())

        request = convert_task(task, len(data), done, identify_client(headers), creator=read_creator(headers))
        request.start_timer(time_left_s(headers))
        self._creator.create(request)

    def _fill_response(
        self,
        response: pb.CreateTaskResponse | pb.TaskStreamResponse,
        task: pb.CreateTaskRequest,
        result: pb.CreateTasksResponse | CallError,
        method: str,
    ) -> CallError | None:
        """Count the task of a batch of one and copy it to `response`, or return why it was not created."""
        if isinstance(result, CallError):
            return result

        created = result.results[0]
        if created.status:
            return read_rejection(created)

        if not created.is_duplicate:
            self._on_created(method, task.namespace, 1)
        response.forwarded_to = result.forwarded_to
        fill_created_task(response.task, task, created, self._wall_us)
        return None

    async def create_task_stream(self, context: Context) -> None:
        await self.create_stream(context, StreamItems("CreateTaskStream"))

    async def create_stream(self, context: Context, items: StreamItems) -> None:
        """Create a task for each message of a stream, and send the responses in request order.

        An invalid message gets an error response and does not close the stream.
        """
        async with self._open_responses(self._streamed) as responses:
            await responses.write(context, self._read_items(context, responses, items))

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

    async def _read_items(self, context: Context, responses: OrderedResponses, items: StreamItems) -> None:
        """Start creating a task for each message of a stream, whenever `responses` has a slot for it."""
        on_streamed = self._on_stream(context)
        client = identify_client(context)
        creator = read_creator(context)
        order = StreamOrder()

        def respond(
            task: pb.CreateTaskRequest,
            slot: Slot,
            position: Position,
            result: pb.CreateTasksResponse | CallError,
        ) -> None:
            response = pb.TaskStreamResponse(request_id=task.request_id[:MAX_REQUEST_ID_BYTES])
            error = self._fill_response(response, task, result, items.method)
            if error is None:
                on_streamed(task.namespace)
            else:
                error = items.convert_error(error)
                if task is not _UNREAD:
                    self._rejections.record_task(task.namespace, error, context)
                response.status = error.code.value[0]
                response.message = error.message
                response.reason = error.reason
                response.field = error.field

            responses.fill(slot, response.SerializeToString())
            position.finish()

        def start(data: bytes, slot: Slot, position: Position) -> None:
            task = _UNREAD
            try:
                data = items.convert_request(data)
                task = parse(pb.CreateTaskRequest, data)
                done = partial(respond, task, slot, position)
                request = convert_task(task, len(data), done, client, creator=creator, position=position)
            except CallError as error:
                if task is _UNREAD:
                    self._rejections.record_request(items.rpc, items.convert_error(error), context, data)
                respond(task, slot, position, error)
            else:
                # The task has no timer, because a slow leader applies backpressure to the stream instead.
                self._creator.create(request)

        try:
            while (data := await context.read()) is not grpc.aio.EOF:
                assert isinstance(data, bytes)
                start(data, await responses.open(len(data)), order.append())
        finally:
            responses.finish()

    def create_tasks(self, data: bytes, headers: CallHeaders, respond: ResponseCallback) -> None:
        """Start creating a batch of tasks, and call `respond` with the response or the error."""
        size_bytes = len(data)
        if size_bytes <= FREE_BYTES:
            self._start_batch(data, headers, "CreateTasks", time_left_s(headers), respond)
            return

        # A larger batch must fit both its tenant's share and the memory that it shares with the streams.
        tenant = get_tenant(identify_client(headers))
        if not self._unary_buffer.acquire(tenant, MAX_CREATE_BUFFER_BYTES, size_bytes):
            raise buffer_full()
        if not self._memory.reserve(size_bytes):
            self._unary_buffer.release(tenant, size_bytes)
            raise buffer_full()

        def release_and_respond(result: bytes | CallError) -> None:
            self._memory.count(-size_bytes)
            self._unary_buffer.release(tenant, size_bytes)
            respond(result)

        self._start_batch(data, headers, "CreateTasks", time_left_s(headers), release_and_respond)

    async def create_tasks_stream(self, context: Context) -> None:
        """Serve a stream of batches. Several batches can be in flight, and they are executed in order."""
        async with self._open_responses(Window(_STREAM_BATCHES)) as responses:
            await responses.write(context, self._read_batches(context, responses))

    async def _read_batches(self, context: Context, responses: OrderedResponses) -> None:
        def respond(data: bytes, slot: Slot, position: Position, result: bytes | CallError) -> None:
            if isinstance(result, bytes):
                responses.fill(slot, result)
            else:
                self._rejections.record_request(Rpc.CREATE_TASKS_STREAM, result, context, data)
                responses.fill(slot, _reject_batch(data, result))
            position.finish()

        order = StreamOrder()
        try:
            while (data := await context.read()) is not grpc.aio.EOF:
                assert isinstance(data, bytes)
                slot = await responses.open(len(data))
                position = order.append()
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
        is_from_peer = is_forwarded(headers)

        def done(result: pb.CreateTasksResponse | CallError) -> None:
            if isinstance(result, CallError):
                respond(result)
                return

            # The peer that received the batch from the client counts its tasks.
            if not is_from_peer:
                pairs = zip(tasks, result.results, strict=True)
                namespaces = [task.namespace for task, created in pairs if not created.status]
                if len(namespaces) < len(tasks):
                    self._rejections.record_batch(tasks, result.results, headers)

                counts = Counter(namespaces)
                self._on_batch(counts, headers)

                # A retry gets the same response as the original request.
                for task, created in zip(tasks, result.results, strict=True):
                    if created.is_duplicate:
                        created.is_duplicate = False
                        counts[task.namespace] -= 1
                for namespace, count in counts.items():
                    self._on_created(method, namespace, count)

            respond(result.SerializeToString())

        try:
            creator = "" if is_from_peer else read_creator(headers)
            client = identify_client(headers)
            request = convert_batch(
                data, done, client, creator=creator, is_from_peer=is_from_peer, position=position
            )
        except Exception as problem:
            respond(as_call_error(problem, method))
            return

        tasks = request.tasks  # If `done` referred to the request, the cycle would retain its payloads.
        request.start_timer(timeout_s)
        self._creator.create(request)


def _reject_batch(data: bytes, error: CallError) -> bytes:
    """Return an encoded CreateTasksResponse that reports `error` for every task of the batch."""
    if error.reason == MALFORMED:
        task_count = 0  # The batch cannot be parsed, so the number of its tasks is unknown.
    else:
        task_count = len(pb.CreateTasksRequest.FromString(data).tasks)

    return pb.CreateTasksResponse(results=[rejected_result(error)] * task_count).SerializeToString()


def _evicted_error() -> CallError:
    return CallError(
        StatusCode.DEADLINE_EXCEEDED,
        "stream closed: the server's buffer is full and this client is not reading responses. Unconfirmed "
        "tasks may have been created; retry them with the same request_id",
        reason=OUTCOME_UNKNOWN,
    )
