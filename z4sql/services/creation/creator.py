"""Turns task creation requests into log commands on the leader, or forwards them from a follower."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

from grpc import StatusCode

from raftcore import NotAccepted, NotLeader, OpenBatch, OutcomeUnknown, PayloadTooLarge, RaftError
from z4sql.delivery.dispatcher import Dispatcher
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import MAX_METADATA_BYTES, MAX_METADATA_PAIRS, MAX_PAYLOAD_BYTES
from z4sql.proto.rpcs import Rpc
from z4sql.rpc.errors import (
    OUTCOME_UNKNOWN,
    QUOTA_EXCEEDED,
    TOO_LARGE,
    CallError,
    from_raft,
    invalid,
    no_leader,
    outcome_unknown,
)
from z4sql.rpc.limits import MAX_BATCH_METADATA_BYTES
from z4sql.rpc.messages import parse, timestamp_us
from z4sql.rpc.methods import check_version
from z4sql.services.context import ServiceContext
from z4sql.services.creation.forwarder import (
    GROUP_BYTES,
    CreateCallback,
    CreateResult,
    Forwarder,
    QueuedCreate,
    batch_request,
)
from z4sql.services.creation.responses import (
    BatchResponse,
    count_created,
    encode_batch_response,
    rejection_error,
)
from z4sql.tasks.commands import CommandBuilder, CreateCommand
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.model import NewTask, check_sizes

MAX_TASKS_PER_COMMAND: Final = 1_000
MAX_GATHERED_TASKS: Final = 256
"""Number of buffered task creation requests at which the leader proposes a log command immediately.

The value is a third of the number of requests that streams may have in flight. One command can then be
replicating while a second is queued and a third is being filled.
"""
_MAX_TASK_BYTES = MAX_PAYLOAD_BYTES + (64 << 10)
"""Upper bound on the size of a valid CreateTaskRequest, in bytes.

A follower rejects larger requests itself, because forwarding one could fail the other requests in the same
batch.
"""
_MAX_SMALL_BATCH_BYTES: Final = 2 << 10
"""Maximum size of a CreateTasks request that is buffered like a request for a single task, in bytes.

Buffered requests are proposed together, so they share one round of replication.
"""
_NOTHING_DONE = frozenset({StatusCode.UNAVAILABLE, StatusCode.RESOURCE_EXHAUSTED})
_read_copied_fields: Final = attrgetter(*NewTask.__match_args__[NewTask.__match_args__.index("tts_ms") :])


@dataclass(slots=True)
class _PendingCreate:
    """A request to create one task, which is buffered on the leader until the next log command is built."""

    data: bytes
    request: pb.CreateTaskRequest
    done: CreateCallback


class Creator:
    """Creates tasks by combining concurrent requests into Raft log entries.

    Each request gets exactly one result, even if the leader changes.
    """

    def __init__(self, context: ServiceContext, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._builder = context.builder
        self._forwarding = context.forwarding
        self._reports = context.reports
        self._forwarder = Forwarder(context.forwarding, self.lead_batch)
        self._pending: list[_PendingCreate] = []
        self._pending_bytes = 0
        self._pending_batches: list[tuple[bytes, Callable[[bytes | RaftError], None]]] = []
        """The log commands of small CreateTasks calls, which are proposed together with the buffered
        single tasks.
        """
        self._batch = OpenBatch(self._propose_pending)

    async def close(self) -> None:
        await self._forwarder.close()

    def create(
        self, data: bytes, request: pb.CreateTaskRequest, done: CreateCallback, *, pipelined: bool = False
    ) -> QueuedCreate | None:
        """Create one task, locally on the leader or by forwarding the request from a follower.

        Each log command has a high fixed cost, so all requests that arrive in one event loop iteration share
        a command. Under load, requests are collected for longer.

        Args:
            data: The encoded form of `request`.
            request: The task to create.
            done: Called once with the result.
            pipelined: True if the client sends further requests without waiting for the response.

        Returns:
            On a follower, the queued request, which can be withdrawn. On the leader, None.

        Raises:
            CallError: If the request is rejected immediately. In that case, `done` is not called.
        """
        if len(data) > _MAX_TASK_BYTES:
            raise _too_large(request)
        check_version(Rpc.CREATE_TASK, request, self._builder.cluster_version())
        if not self._forwarding.is_ready_leader:
            return self._forwarder.add(data, done)
        self._reports.check_disk_space()
        self._batch.add(pipelined=pipelined)
        self._pending.append(_PendingCreate(data, request, done))
        self._pending_bytes += len(data)
        if len(self._pending) >= MAX_GATHERED_TASKS:
            self._batch.end()
        return None

    def _propose_pending(self) -> None:
        batches, self._pending_batches = self._pending_batches, []
        for data, ended in batches:
            self._submit(data, ended)
        if not self._pending:
            return
        arrived, self._pending = self._pending, []
        size, self._pending_bytes = self._pending_bytes, 0
        if len(arrived) <= MAX_TASKS_PER_COMMAND and size <= GROUP_BYTES:
            self._propose(arrived)
            return
        for lo, hi in split_into_commands([len(create.data) for create in arrived], MAX_TASKS_PER_COMMAND):
            self._propose(arrived[lo:hi])

    def _propose(self, creates: list[_PendingCreate]) -> None:
        batch = batch_request("", [create.data for create in creates])
        command = build_command(self._builder, batch, (create.request for create in creates), with_etags=True)

        def ended(result: bytes | RaftError) -> None:
            if isinstance(result, bytes):
                self._batch.complete(len(creates))
                _report_results(creates, command, result)
                return
            if isinstance(result, PayloadTooLarge) and len(creates) > 1:
                # Metadata can take more space in the log than in the request.
                middle = len(creates) // 2
                self._propose(creates[:middle])
                self._propose(creates[middle:])
                return
            self._batch.complete(len(creates))
            for create in creates:
                self._retry_or_fail(create, result)

        if command.data is None:
            self._batch.complete(len(creates))
            _report_results(creates, command, None)
            return
        self._submit(command.data, ended)

    def _submit(self, command: bytes, ended: Callable[[bytes | RaftError], None]) -> None:
        try:
            self._dispatcher.propose_create(command, ended)
        except NotAccepted as error:
            ended(error)

    def _retry_or_fail(self, create: _PendingCreate, error: RaftError) -> None:
        """Handle a task creation request whose log command failed with `error`.

        The request is resent to the current leader if that cannot create a duplicate: either the command was
        never appended to the log, or the request has a request ID. Otherwise, the error is reported.
        """
        was_attempted = isinstance(error, OutcomeUnknown)
        try:
            if isinstance(error, NotLeader) or (was_attempted and create.request.request_id != ""):
                self._forwarder.add(
                    create.data, _wrap_for_retry(create.done) if was_attempted else create.done
                )
            else:
                create.done(from_raft(error))
        except CallError as problem:
            create.done(outcome_unknown() if was_attempted else problem)

    async def create_batch(self, data: bytes, timeout_s: float) -> BatchResponse:
        """Execute an encoded CreateTasksRequest, forwarding it to the leader if necessary.

        Raises:
            CallError: If the whole batch is rejected or its outcome is unknown.
        """
        check_version(Rpc.CREATE_TASKS, data, self._builder.cluster_version())
        was_attempted = False
        if self._forwarding.is_ready_leader:
            try:
                return await self._lead(data)
            except CallError as error:
                was_attempted = error.reason == OUTCOME_UNKNOWN
                if error.code is not StatusCode.UNAVAILABLE and not (
                    was_attempted and parse(pb.CreateTasksRequest, data).request_id
                ):
                    raise
        request = parse(pb.CreateTasksRequest, data)
        _check_batch(request, len(data))
        if not request.request_id:
            # The ID makes resending safe. It is random because identical batches are distinct requests.
            request.request_id = uuid.uuid4().hex
            data = request.SerializeToString()
        response, address = await self._forwarder.send(data, timeout_s, was_attempted=was_attempted)
        return BatchResponse(
            response + pb.CreateTasksResponse(forwarded_to=address).SerializeToString(),
            count_created(request, response),
        )

    async def lead_batch(self, data: bytes) -> bytes:
        """Execute a batch that another peer forwarded. It is never forwarded a second time."""
        if not self._forwarding.is_ready_leader:
            raise no_leader()
        return (await self._lead(data)).data

    def _lead(self, data: bytes) -> asyncio.Future[BatchResponse]:
        """Propose an encoded CreateTasksRequest on this peer."""
        request = parse(pb.CreateTasksRequest, data)
        _check_batch(request, len(data))
        self._reports.check_disk_space()
        future: asyncio.Future[BatchResponse] = asyncio.get_running_loop().create_future()
        command = build_command(
            self._builder, data, request.tasks, request.request_id, with_etags=request.with_etags
        )

        is_small = len(data) <= _MAX_SMALL_BATCH_BYTES

        def ended(result: bytes | RaftError) -> None:
            if is_small:
                self._batch.complete()
            if future.done():
                return
            if isinstance(result, bytes):
                future.set_result(encode_batch_response(command, result))
            else:
                future.set_exception(from_raft(result))

        if command.data is None:
            future.set_result(encode_batch_response(command, None))
        elif is_small:
            self._pending_batches.append((command.data, ended))
            self._batch.add()
            if len(self._pending_batches) >= MAX_GATHERED_TASKS:
                self._batch.end()
        else:
            self._submit(command.data, ended)
        return future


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
    """Return the total number of characters in the keys and values of a task's metadata.

    The metadata can become six times as large when it is encoded as JSON.
    """
    metadata = request.metadata
    return sum([len(name) + len(metadata[name]) for name in metadata])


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


def _report_results(creates: list[_PendingCreate], command: CreateCommand, result: bytes | None) -> None:
    """Call the callback of each request in `creates` with its task ID or error, once `command` is applied."""
    created = command.outcome(result)
    for position, create in enumerate(creates):
        problem = created.problems.get(position)
        create.done(
            rejection_error(problem)
            if problem
            else CreateResult(created.ids[position], "", created.etags[position])
        )


def build_command(
    builder: CommandBuilder,
    batch: bytes,
    tasks: Iterable[pb.CreateTaskRequest],
    request_id: str = "",
    *,
    with_etags: bool,
) -> CreateCommand:
    """Build the log command that creates a batch of tasks.

    `batch` is the encoded CreateTasksRequest, and `tasks` holds the same tasks in decoded form.
    """
    return builder.create_accelerated(batch, request_id, with_etags=with_etags) or builder.create_tasks(
        [new_task(task) for task in tasks], request_id, with_etags=with_etags
    )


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


def split_into_commands(sizes: Sequence[int], max_tasks: int) -> Iterator[tuple[int, int]]:
    """Divide a list of tasks into groups that each fit into one log command.

    A group is complete when it has `max_tasks` tasks or has reached `GROUP_BYTES`.

    Args:
        sizes: The encoded size of each task, in bytes.
        max_tasks: The maximum number of tasks in one group.

    Yields:
        The start index (inclusive) and end index (exclusive) of each group.
    """
    lo = size = 0
    for at, item_size in enumerate(sizes):
        if at - lo >= max_tasks or size >= GROUP_BYTES:
            yield lo, at
            lo, size = at, 0
        size += item_size
    if lo < len(sizes):
        yield lo, len(sizes)
