"""Turns create requests into log commands on the leader, or hands them to the forwarder on a follower."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from grpc import StatusCode

from raftcore import NotAccepted, NotLeader, OpenBatch, OutcomeUnknown, PayloadTooLarge, RaftError
from z4sql.proto import z4_pb2 as pb
from z4sql.rpc.errors import (
    OUTCOME_UNKNOWN,
    QUOTA_EXCEEDED,
    TOO_LARGE,
    CallError,
    from_raft,
    invalid,
    no_leader,
    undecided,
)
from z4sql.rpc.limits import MAX_BATCH_METADATA_BYTES
from z4sql.rpc.messages import instant_us, parse
from z4sql.services.context import ServiceContext
from z4sql.services.creation.forwarder import GROUP_BYTES, Done, ForLeader, Forwarder, Made
from z4sql.services.creation.responses import BatchAnswer, count_created, encode_batch_response, refusal_error
from z4sql.tasks.commands import CreateCommand
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.model import METADATA_BYTES_MAX, METADATA_PAIRS_MAX, PAYLOAD_BYTES_MAX, NewTask, check_sizes

COMMAND_TASKS_MAX: Final = 1_000
GATHERED_TASKS_MAX: Final = 256
"""The number of buffered creates at which a command is proposed immediately.

It is a third of the window of the create streams, so that one group can be replicating, one can be queued and
one can be filling.
"""
_TASK_BYTES_MAX = PAYLOAD_BYTES_MAX + (64 << 10)
"""An upper bound on the size of a valid request. Forwarding a larger one could fail its whole batch."""
_NOTHING_DONE = frozenset({StatusCode.UNAVAILABLE, StatusCode.RESOURCE_EXHAUSTED})


@dataclass(slots=True)
class _Single:
    """One create that is waiting to be added to a command."""

    data: bytes
    request: pb.CreateTaskRequest
    done: Done


class Creator:
    """Batches creates into log entries. Each call completes exactly once, even if the leader changes."""

    def __init__(self, context: ServiceContext) -> None:
        self._host = context.host
        self._builder = context.builder
        self._forwarding = context.forwarding
        self._reports = context.reports
        self._forwarder = Forwarder(context.forwarding, self.lead_batch)
        self._arrived: list[_Single] = []
        self._arrived_bytes = 0
        self._batch = OpenBatch(self._propose_arrived)

    async def close(self) -> None:
        await self._forwarder.close()

    def create(
        self, data: bytes, request: pb.CreateTaskRequest, done: Done, *, pipelined: bool = False
    ) -> ForLeader | None:
        """Create one task, locally on the leader or through the forwarder on a follower.

        A command costs far more than a task, so all creates that arrive in one loop iteration share a
        command. A busy loop collects them for longer.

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
        if len(data) > _TASK_BYTES_MAX:
            raise _too_large(request)
        if not self._forwarding.leads:
            return self._forwarder.add(data, done)
        self._reports.check_room()
        self._batch.add(pipelined=pipelined)
        self._arrived.append(_Single(data, request, done))
        self._arrived_bytes += len(data)
        if len(self._arrived) >= GATHERED_TASKS_MAX:
            self._batch.end()
        return None

    def _propose_arrived(self) -> None:
        arrived, self._arrived = self._arrived, []
        size, self._arrived_bytes = self._arrived_bytes, 0
        if len(arrived) <= COMMAND_TASKS_MAX and size <= GROUP_BYTES:
            self._propose(arrived)
            return
        for lo, hi in cut([len(single.data) for single in arrived], COMMAND_TASKS_MAX):
            self._propose(arrived[lo:hi])

    def _propose(self, singles: list[_Single]) -> None:
        command = self._builder.create_tasks(
            [new_task(single.request) for single in singles], with_etags=True
        )

        def ended(result: bytes | RaftError) -> None:
            if isinstance(result, bytes):
                self._batch.answered(len(singles))
                _tell(singles, command, result)
                return
            if isinstance(result, PayloadTooLarge) and len(singles) > 1:
                # Metadata can take more space in the log than in the request.
                middle = len(singles) // 2
                self._propose(singles[:middle])
                self._propose(singles[middle:])
                return
            self._batch.answered(len(singles))
            for single in singles:
                self._retry_or_fail(single, result)

        if command.data is None:
            self._batch.answered(len(singles))
            _tell(singles, command, None)
            return
        try:
            self._host.propose(command.data, ended)
        except NotAccepted as error:
            ended(error)

    def _retry_or_fail(self, single: _Single, error: RaftError) -> None:
        """Send a failed create to the current leader if it was never appended or has a request ID."""
        tried = isinstance(error, OutcomeUnknown)
        try:
            if isinstance(error, NotLeader) or (tried and single.request.request_id != ""):
                self._forwarder.add(single.data, _after_a_try(single.done) if tried else single.done)
            else:
                single.done(from_raft(error))
        except CallError as problem:
            single.done(undecided() if tried else problem)

    async def create_batch(self, data: bytes, timeout_s: float) -> BatchAnswer:
        """Execute an encoded CreateTasksRequest, forwarding it to the leader if necessary.

        Raises:
            CallError: If the whole batch is rejected or its outcome is unknown.
        """
        tried = False
        if self._forwarding.leads:
            try:
                return await self._lead(data)
            except CallError as error:
                tried = error.reason == OUTCOME_UNKNOWN
                if error.code is not StatusCode.UNAVAILABLE and not (
                    tried and parse(pb.CreateTasksRequest, data).request_id
                ):
                    raise
        request = parse(pb.CreateTasksRequest, data)
        _check_batch(request, len(data))
        if not request.request_id:
            # The ID makes resending safe. It is random because identical batches are distinct requests.
            request.request_id = uuid.uuid4().hex
            data = request.SerializeToString()
        response, address = await self._forwarder.send(data, timeout_s, tried=tried)
        return BatchAnswer(
            response + pb.CreateTasksResponse(forwarded_to=address).SerializeToString(),
            count_created(request, response),
        )

    async def lead_batch(self, data: bytes) -> bytes:
        """Execute a batch that another peer forwarded. It is never forwarded a second time."""
        if not self._forwarding.leads:
            raise no_leader()
        return (await self._lead(data)).data

    def _lead(self, data: bytes) -> asyncio.Future[BatchAnswer]:
        """Propose an encoded CreateTasksRequest on this peer."""
        request = parse(pb.CreateTasksRequest, data)
        _check_batch(request, len(data))
        self._reports.check_room()
        future: asyncio.Future[BatchAnswer] = asyncio.get_running_loop().create_future()
        command = self._builder.create_tasks(
            [new_task(task) for task in request.tasks], request.request_id, with_etags=request.with_etags
        )

        def ended(result: bytes | RaftError) -> None:
            if future.done():
                return
            if isinstance(result, bytes):
                future.set_result(encode_batch_response(command, result))
            else:
                future.set_exception(from_raft(result))

        if command.data is None:
            future.set_result(encode_batch_response(command, None))
            return future
        try:
            self._host.propose(command.data, ended)
        except NotAccepted as error:
            raise from_raft(error) from None
        return future


def _too_large(request: pb.CreateTaskRequest) -> CallError:
    """Return an error that names the oversized field of a request."""
    if (
        len(request.metadata) <= METADATA_PAIRS_MAX
        and (size := _measure_metadata(request)) > METADATA_BYTES_MAX
    ):
        return invalid("metadata", f"has at least {size} bytes; the limit is {METADATA_BYTES_MAX}")
    try:
        check_sizes(new_task(request))
    except InvalidTask as problem:
        return refusal_error(problem)
    return CallError(StatusCode.INVALID_ARGUMENT, "the request is too large", reason=TOO_LARGE)


def _measure_metadata(request: pb.CreateTaskRequest) -> int:
    """Return the characters in a task's metadata. Encoding it as JSON can make it six times as large."""
    metadata = request.metadata
    return sum([len(name) + len(metadata[name]) for name in metadata])


def _check_batch(request: pb.CreateTasksRequest, size_bytes: int) -> None:
    """Raise `CallError` if the batch is empty, or has more metadata than can be encoded without a stall."""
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


def _after_a_try(done: Done) -> Done:
    """Wrap `done` for a retry, so that it never reports "nothing was done" after an unknown outcome."""

    def ended(made: Made | CallError) -> None:
        # A quota error is final: the request ID was looked up first, so the earlier try was not applied.
        nothing = isinstance(made, CallError) and made.code in _NOTHING_DONE and made.reason != QUOTA_EXCEEDED
        done(undecided() if nothing else made)

    return ended


def _tell(singles: list[_Single], command: CreateCommand, result: bytes | None) -> None:
    """Report the result of a command to each create in it."""
    created = command.outcome(result)
    for position, single in enumerate(singles):
        problem = created.problems.get(position)
        single.done(
            refusal_error(problem) if problem else Made(created.ids[position], "", created.etags[position])
        )


def new_task(request: pb.CreateTaskRequest) -> NewTask:
    """Convert a request to a `NewTask`. The command builder validates it later."""
    return NewTask(
        request.namespace,
        request.metadata,
        request.payload,
        instant_us(request.deliver_at) if request.HasField("deliver_at") else None,
        request.tts_seconds,
        request.request_id,
        instant_us(request.expire_at) if request.HasField("expire_at") else None,
        request.tts_ms,
        request.priority,
        request.group,
        request.limit_key,
        request.unique_key,
        request.unique_for_ms,
        request.on_existing,
    )


def cut(sizes: Sequence[int], max_tasks: int) -> Iterator[tuple[int, int]]:
    """Split tasks with the given encoded sizes into half-open index ranges, one for each command.

    A range ends when it has `max_tasks` tasks or has reached `GROUP_BYTES`.
    """
    lo = size = 0
    for at, of_task in enumerate(sizes):
        if at - lo >= max_tasks or size >= GROUP_BYTES:
            yield lo, at
            lo, size = at, 0
        size += of_task
    if lo < len(sizes):
        yield lo, len(sizes)
