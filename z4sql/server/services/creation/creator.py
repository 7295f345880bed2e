"""Turns task creation requests into log commands on the leader, or forwards them from a follower."""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from itertools import groupby
from operator import attrgetter
from typing import Any, Final

from grpc import StatusCode

from raftcore import NotLeader, OutcomeUnknown, Pacer, PayloadTooLarge, RaftError
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import MAX_METADATA_BYTES, MAX_METADATA_PAIRS, MAX_PAYLOAD_BYTES, MAX_REQUEST_ID_BYTES
from z4sql.proto.rpcs import Rpc
from z4sql.server.delivery.dispatcher import Dispatcher
from z4sql.server.rpc.errors import (
    QUOTA_EXCEEDED,
    TOO_LARGE,
    CallError,
    from_raft,
    invalid,
    outcome_unknown,
)
from z4sql.server.rpc.forwarding import LeaderResponse
from z4sql.server.rpc.limits import MAX_BATCH_METADATA_BYTES
from z4sql.server.rpc.messages import parse, timestamp_us
from z4sql.server.rpc.methods import as_call_error, check_version, resolve
from z4sql.server.rpc.write_window import WriteWindow, weigh
from z4sql.server.services.context import ServiceContext
from z4sql.server.services.creation.admission import BYTES_PER_US, FREE_BYTES, Admission
from z4sql.server.services.creation.batching import OpenBatch
from z4sql.server.services.creation.forwarder import (
    GROUP_BYTES,
    CreateCallback,
    CreateResult,
    Forwarder,
    QueuedCreate,
    encode_creators,
)
from z4sql.server.services.creation.resends import BatchCallback, Resends
from z4sql.server.services.creation.responses import (
    BatchResponse,
    count_created,
    encode_batch_response,
    encode_single_response,
    rejection_error,
)
from z4sql.server.services.creation.stream_order import Position
from z4sql.tasks.commands import creation
from z4sql.tasks.commands.costs import estimate_cost_us
from z4sql.tasks.commands.creation import CreateCommand
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.formats.model import NewTask, check_sizes

MAX_GATHERED_TASKS: Final = 256
"""Number of buffered tasks at which the leader proposes a log command immediately.

The value is a third of the number of requests that streams may have in flight. One command can then be
replicating while a second is queued and a third is being filled. The value also limits the time for
which building the commands blocks the event loop.
"""
_MAX_TASK_BYTES = MAX_PAYLOAD_BYTES + (64 << 10)
"""Upper bound on the size of a valid CreateTaskRequest, in bytes.

A follower rejects larger requests itself, because forwarding one could fail the other requests in the same
batch.
"""
_MAX_SMALL_BATCH_BYTES: Final = 2 << 10
"""Maximum size of a batch of several tasks that waits for the command in flight, in bytes.

A larger batch is worth its own round of replication.
"""
_NOTHING_DONE = frozenset({StatusCode.UNAVAILABLE, StatusCode.RESOURCE_EXHAUSTED})
_is_single: Final = attrgetter("is_single")
_read_copied_fields: Final = attrgetter(*NewTask.__match_args__[NewTask.__match_args__.index("tts_ms") :])


@dataclass(slots=True)
class _Pending:
    """A request that is buffered on the leader until the next log command is built.

    The defaults describe a CreateTaskRequest, which has one task.
    """

    data: bytes
    tasks: Sequence[pb.CreateTaskRequest]
    done: Callable[[Any], None]
    """A `BatchCallback` if the request is a batch, and otherwise a `CreateCallback`."""
    client: str
    position: Position | None
    creators: Sequence[str]
    """The creator of all tasks, or of each task. See `z4sql.tasks.formats.events`."""
    is_batch: bool = False
    """Whether the request is a CreateTasksRequest."""
    is_single: bool = True
    """Whether the request has one task and can share a command with other requests."""
    batch_id: str = ""
    with_etags: bool = True
    deadline_s: float | None = None
    """The `time.monotonic` time until which a batch may be forwarded, or None if it must not be."""
    charged_us: int = 0
    """The cost of replicating the request, which counts against its client until it completes."""
    resend_key: bytes = b""
    """The key under which resent copies of the batch wait for its result, or empty if none can."""

    def build_response(
        self, created: creation.CreateResult, position: int
    ) -> CreateResult | BatchResponse | CallError:
        """Return the response to a request whose only task is at `position` in a command."""
        if self.is_batch:
            return encode_single_response(created, position, self.tasks[0].namespace, self.with_etags)
        if problem := created.problems.get(position):
            return rejection_error(problem)
        return CreateResult(created.ids[position], "", created.etags[position])


class Creator:
    """Creates tasks by combining concurrent requests into Raft log entries.

    Each log command has a high fixed cost. Requests are therefore buffered while a command is in flight, and
    consecutive requests for one task share a command. Each request gets exactly one result, even if the
    leader changes.
    """

    def __init__(self, context: ServiceContext, dispatcher: Dispatcher) -> None:
        self._builder = context.builder
        self._forwarding = context.forwarding
        self._reports = context.reports
        self._forwarder = Forwarder(context.forwarding, self._lead_batch)
        self._forwarded_batches: set[asyncio.Task[BatchResponse]] = set()
        self._forward_window = WriteWindow()
        """The limit that keeps one client from filling the connection to the leader."""
        self._pending: list[_Pending] = []
        self._pending_bytes = self._pending_tasks = 0
        self._batch = OpenBatch(dispatcher.propose_create, self._propose_pending)
        self._admission = Admission()
        self._resends = Resends()
        self._rejections = Pacer(MAX_GATHERED_TASKS)
        """The responses that report invalid tasks, whose number the cost of a log entry does not limit."""
        context.host.on_apply(self._batch.on_apply)

    async def close(self) -> None:
        for forwarding in self._forwarded_batches:
            forwarding.cancel()
        await asyncio.gather(*self._forwarded_batches, return_exceptions=True)
        await self._forwarder.close()

    def create(
        self,
        data: bytes,
        request: pb.CreateTaskRequest,
        done: CreateCallback,
        client: str = "",
        position: Position | None = None,
        *,
        creator: str = "",
    ) -> QueuedCreate | None:
        """Create one task, locally on the leader or by forwarding the request from a follower.

        Args:
            data: The encoded form of `request`.
            request: The task to create.
            done: Called once with the result, possibly before this method returns.
            client: The name of the client, which takes turns with other clients.
            position: The request's position in its stream, or None for a unary call.
            creator: The creator to store with the task.

        Returns:
            For a unary call on a follower, the queued request, which can be withdrawn. Otherwise, None.

        Raises:
            CallError: If the request is rejected immediately. In that case, `done` is not called.
        """
        if len(data) > _MAX_TASK_BYTES:
            raise _too_large(request)
        check_version(Rpc.CREATE_TASK, request, self._builder.cluster_version())
        pending = _Pending(data, (request,), done, client, position, (creator,))
        pipelined = position is not None
        if not self._forwarding.is_ready_leader:
            if not pipelined:
                return self._forwarder.add(data, done, client, creator)
            self._divert(pending, was_attempted=False)
            return None
        self._reports.check_disk_space()
        if len(data) > FREE_BYTES or self._admission.is_waiting(client):
            self._admission.submit(client, partial(self._admit, pending, pipelined=pipelined), 1, len(data))
        else:
            self._add(pending, pipelined=pipelined)
        return None

    def create_batch(
        self,
        data: bytes,
        done: BatchCallback,
        forward_s: float | None,
        client: str = "",
        position: Position | None = None,
        *,
        creator: str = "",
    ) -> None:
        """Execute a batch, locally on the leader or by forwarding it from a follower.

        Args:
            data: An encoded CreateTasksRequest.
            done: Called once with the response or the error, possibly before this method returns.
            forward_s: The time limit for forwarding, in seconds. It is None for a batch that another peer
                forwarded, which is never forwarded a second time.
            client: The name of the client, which takes turns with other clients.
            position: The batch's position in its stream, or None for a unary call.
            creator: The creator to store with the tasks. A forwarded batch contains its creators instead.

        Raises:
            CallError: If the batch is rejected immediately. In that case, `done` is not called.
        """
        request = parse(pb.CreateTasksRequest, data)
        check_version(Rpc.CREATE_TASKS, request, self._builder.cluster_version())
        _check_batch(request, len(data))
        tasks, batch_id = request.tasks, request.request_id
        if len(request.creators) not in ((0, 1, len(tasks)) if forward_s is None else (0,)):
            raise invalid("creators", "can only be set by a peer")
        creators = (request.creators[:] or [""]) if forward_s is None else [creator]
        is_single = (
            len(tasks) == 1
            and len(data) <= _MAX_TASK_BYTES
            and len(batch_id.encode()) <= MAX_REQUEST_ID_BYTES
        )
        batch = _Pending(
            data,
            tasks,
            done,
            client,
            position,
            creators,
            is_batch=True,
            is_single=is_single,
            batch_id=batch_id,
            with_etags=request.with_etags,
            deadline_s=None if forward_s is None else time.monotonic() + forward_s,
        )
        if not self._forwarding.is_ready_leader:
            self._retry_or_fail(batch, NotLeader())
            return
        self._reports.check_disk_space()
        # Repeating a small batch costs little more than its call, and a stream must keep its order.
        if batch_id and len(data) > _MAX_SMALL_BATCH_BYTES and position is None:
            # A client may resend the batch through a follower, which appends the creator.
            key = sha256(data.removesuffix(encode_creators(request.creators))).digest()
            if self._resends.begin(key):
                batch.resend_key = key
            elif self._resends.join(key, done):
                return
        try:
            self._admission.submit(client, partial(self._admit, batch), len(tasks), len(data))
        except CallError as problem:
            self._release(batch, problem)
            raise

    def _admit(self, pending: _Pending, *, pipelined: bool = False) -> None:
        if len(pending.data) > FREE_BYTES:
            pending.charged_us = len(pending.data) // BYTES_PER_US
            self._admission.on_proposed(pending.client, pending.charged_us)
        self._add(pending, pipelined=pipelined)
        if not pending.is_single and len(pending.data) > _MAX_SMALL_BATCH_BYTES:
            self._batch.end()

    def _add(self, pending: _Pending, *, pipelined: bool) -> None:
        self._pending.append(pending)
        self._pending_bytes += len(pending.data)
        self._pending_tasks += 1 if pending.is_single else max(len(pending.tasks), 1)
        self._batch.add(pipelined=pipelined)
        if self._pending_tasks >= MAX_GATHERED_TASKS or self._pending_bytes >= GROUP_BYTES:
            self._batch.end()

    def _propose_pending(self) -> None:
        arrived, self._pending, self._pending_bytes, self._pending_tasks = self._pending, [], 0, 0
        for is_single, consecutive in groupby(arrived, _is_single):
            if is_single:
                self._propose([*consecutive])
            else:
                for batch in consecutive:
                    self._propose([batch])

    def _propose(self, group: list[_Pending]) -> None:
        """Propose one command for a single request, or for several requests that each have one task."""
        if not (group := self._divert_unless_local(group)):
            return
        command, cost_us = self._build_command(group), 0
        if command.data is None:
            self._respond(group, command, None)  # No task is valid.
            return
        if not group[0].is_single:
            self._admission.on_proposed(group[0].client, cost_us := estimate_cost_us(command.data))
        self._batch.propose(command.data, partial(self._on_completed, group, command, cost_us))

    def _build_command(self, group: list[_Pending]) -> CreateCommand:
        if len(group) == 1:
            (only,) = group
            tasks = [new_task(task) for task in only.tasks]
            return self._builder.create_tasks(
                tasks, only.batch_id, with_etags=only.with_etags, creators=only.creators
            )
        batch_ids = [pending.batch_id for pending in group]
        return self._builder.create_tasks(
            [new_task(pending.tasks[0]) for pending in group],
            with_etags=any(pending.with_etags for pending in group),
            batch_ids=batch_ids if any(batch_ids) else (),
            creators=[pending.creators[0] for pending in group],
        )

    def _on_completed(
        self, group: list[_Pending], command: CreateCommand, cost_us: int, result: bytes | RaftError
    ) -> None:
        if cost_us:
            self._admission.on_completed(group[0].client, cost_us)
        if isinstance(result, PayloadTooLarge) and len(group) > 1:
            # Metadata can take more space in the log than in the request.
            middle = len(group) // 2
            self._propose(group[:middle])
            self._propose(group[middle:])
        elif isinstance(result, RaftError):
            for pending in group:
                self._retry_or_fail(pending, result)
        else:
            self._respond(group, command, result)

    def _respond(self, group: list[_Pending], command: CreateCommand, result: bytes | None) -> None:
        """Complete the requests of a command. `result` is None if the command had no valid task."""
        if group[0].is_single:
            created = command.outcome(result)
            for position, pending in enumerate(group):
                response = pending.build_response(created, position)
                if pending.charged_us or pending.resend_key:
                    self._release(pending, response)
                pending.done(response)
        elif command.invalid and result is not None:
            respond = partial(self._respond_to_batch, group[0], command, result)
            self._rejections.submit(respond, len(command.invalid))
        else:
            self._respond_to_batch(group[0], command, result)

    def _respond_to_batch(self, batch: _Pending, command: CreateCommand, result: bytes | None) -> None:
        self._release(batch, response := encode_batch_response(command, result))
        batch.done(response)

    def _release(self, pending: _Pending, result: CreateResult | BatchResponse | CallError) -> None:
        """Free the capacity of a request that this peer has finished with, and complete its resent copies."""
        if key := pending.resend_key:
            assert not isinstance(result, CreateResult)
            pending.resend_key = b""
            self._resends.finish(key, result)
        if cost_us := pending.charged_us:
            pending.charged_us = 0
            self._admission.on_completed(pending.client, cost_us)

    def _divert_unless_local(self, group: list[_Pending]) -> list[_Pending]:
        """Return the requests of `group` that this peer may propose, and forward the others."""
        is_leader, local = self._forwarding.is_ready_leader, []
        for pending in group:
            if is_leader and (pending.position is None or not pending.position.order.diverted_count):
                local.append(pending)
            else:
                self._retry_or_fail(pending, NotLeader())
        return local

    def _retry_or_fail(self, pending: _Pending, error: RaftError) -> None:
        """Handle a request that this peer could not commit because of `error`.

        The request is sent to the current leader if that cannot create a duplicate: either the command was
        never appended to the log, or the request has a request ID. Otherwise, the error is reported.
        """
        was_attempted, problem = isinstance(error, OutcomeUnknown), from_raft(error)
        request_id = pending.batch_id if pending.is_batch else pending.tasks[0].request_id
        may_forward = not pending.is_batch or pending.deadline_s is not None
        is_safe = bool(request_id) if was_attempted else problem.code is StatusCode.UNAVAILABLE
        # If this peer is the leader again after forwarding, the request must not wait for itself.
        self._release(pending, problem)
        if is_safe and may_forward:
            self._divert(pending, was_attempted=was_attempted)
        else:
            pending.done(problem)

    def _divert(self, pending: _Pending, *, was_attempted: bool) -> None:
        """Forward a request to the leader, after the earlier requests of its stream."""
        method = self._forward_batch if pending.is_batch else self._forward_task
        forward = partial(method, pending, was_attempted=was_attempted)
        if pending.position is None:
            forward()
        else:
            pending.position.divert(forward)

    def _forward_task(self, task: _Pending, *, was_attempted: bool) -> None:
        done = _wrap_for_retry(task.done) if was_attempted else task.done
        try:
            self._forwarder.add(task.data, done, task.client, task.creators[0])
        except CallError as problem:
            done(problem)

    def _forward_batch(self, batch: _Pending, *, was_attempted: bool) -> None:
        task = asyncio.create_task(self._send_batch(batch, was_attempted=was_attempted))
        self._forwarded_batches.add(task)
        task.add_done_callback(partial(self._on_batch_forwarded, batch))

    async def _send_batch(self, batch: _Pending, *, was_attempted: bool) -> BatchResponse:
        """Send a batch to the leader when its stream and the window allow it."""
        assert batch.deadline_s is not None
        call = partial(self._call_leader, batch, batch.deadline_s, was_attempted=was_attempted)
        async with batch.position.order.batch_lock if batch.position else nullcontext():
            if was_attempted:  # The window's error would claim that the batch was not executed.
                response, address = await call()
            else:
                items, wait_s = weigh(len(batch.data)), batch.deadline_s - time.monotonic()
                response, address = await self._forward_window.run(batch.client, items, call, wait_s)
        return BatchResponse(
            response + pb.CreateTasksResponse(forwarded_to=address).SerializeToString(),
            count_created(batch.tasks, response),
        )

    async def _call_leader(
        self, batch: _Pending, deadline_s: float, *, was_attempted: bool
    ) -> LeaderResponse:
        data = batch.data + encode_creators(batch.creators)
        if not batch.batch_id:
            # The ID makes resending safe. It is random because identical batches are distinct requests.
            data += pb.CreateTasksRequest(request_id=uuid.uuid4().hex).SerializeToString()
        timeout_s = deadline_s - time.monotonic()
        return await self._forwarder.send(data, timeout_s, client=batch.client, was_attempted=was_attempted)

    def _on_batch_forwarded(self, batch: _Pending, task: asyncio.Task[BatchResponse]) -> None:
        self._forwarded_batches.discard(task)
        try:
            result: BatchResponse | CallError = outcome_unknown() if task.cancelled() else task.result()
        except Exception as problem:
            result = as_call_error(problem, Rpc.CREATE_TASKS)
        batch.done(result)

    async def _lead_batch(self, data: bytes) -> bytes:
        """Execute a batch that was about to be forwarded when this peer became the leader."""
        response: asyncio.Future[BatchResponse] = asyncio.get_running_loop().create_future()
        self.create_batch(data, partial(resolve, response), None)
        return (await response).data


def _too_large(request: pb.CreateTaskRequest) -> CallError:
    """Return an error that names the oversized field of a request."""
    if (
        len(request.metadata) <= MAX_METADATA_PAIRS
        and (size := _measure_metadata(request)) > MAX_METADATA_BYTES
    ):
        return invalid("metadata", f"has at least {size} bytes; the limit is {MAX_METADATA_BYTES}")
    try:
        check_sizes(new_task(request))
    except InvalidTask as problem:
        return rejection_error(problem)
    return CallError(StatusCode.INVALID_ARGUMENT, "the request is too large", reason=TOO_LARGE)


def _measure_metadata(request: pb.CreateTaskRequest) -> int:
    """Return the total number of characters in the keys and values of a task's metadata and origin.

    The metadata can become six times as large when it is encoded as JSON.
    """
    maps = request.metadata, request.origin
    return sum([len(name) + len(pairs[name]) for pairs in maps for name in pairs])


def _check_batch(request: pb.CreateTasksRequest, size_bytes: int) -> None:
    """Raise `CallError` if a batch of tasks is empty or has too much metadata.

    Metadata is limited because encoding a large amount of it would block the event loop.
    """
    if not request.tasks:
        raise invalid("tasks", "must not be empty")
    if (
        size_bytes > MAX_BATCH_METADATA_BYTES
        and sum(map(_measure_metadata, request.tasks)) > MAX_BATCH_METADATA_BYTES
    ):
        raise CallError(
            StatusCode.INVALID_ARGUMENT,
            f"metadata: the total for a batch must not exceed {MAX_BATCH_METADATA_BYTES} bytes. Split the "
            "batch",
            reason=TOO_LARGE,
            field="metadata",
        )


def _wrap_for_retry(done: CreateCallback) -> CreateCallback:
    """Wrap the callback `done` for the retry of a request whose first attempt may have been applied.

    If the retry fails with an error that means "not executed", the wrapper reports an unknown outcome
    instead.
    """

    def ended(outcome: CreateResult | CallError) -> None:
        # A quota error is final: the request ID was looked up first, so the earlier try was not applied.
        is_not_applied = (
            isinstance(outcome, CallError)
            and outcome.code in _NOTHING_DONE
            and outcome.reason != QUOTA_EXCEEDED
        )
        done(outcome_unknown() if is_not_applied else outcome)

    return ended


def new_task(request: pb.CreateTaskRequest) -> NewTask:
    """Convert a request to a `NewTask`. The command builder validates it later."""
    return NewTask(
        request.namespace,
        request.metadata,
        request.payload,
        timestamp_us(request.deliver_at) if request.HasField("deliver_at") else None,
        request.tts_seconds,
        request.request_id,
        timestamp_us(request.expire_at) if request.HasField("expire_at") else None,
        *_read_copied_fields(request),
    )
