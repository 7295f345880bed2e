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
"""Then single tasks wait no longer: a third of what streams may have under way.

One such group is on its way to the other peers, one waits for its turn, and one gathers.
"""
_TASK_BYTES_MAX = PAYLOAD_BYTES_MAX + (64 << 10)
"""No valid task is larger; on its way to the leader it would have the tasks refused that go with it."""
_NOTHING_DONE = frozenset({StatusCode.UNAVAILABLE, StatusCode.RESOURCE_EXHAUSTED})


@dataclass(slots=True)
class _Single:
    """One task that waits for its place in a command."""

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
        """Create one task; ``data`` is the encoded ``request``. ``done`` is called once, not from here.

        What is returned can be withdrawn, where another peer leads.

        What arrives within one turn of the loop, or while a busy loop lets tasks gather, is one command: a
        command costs far more than a task. ``pipelined``: its sender does not wait for the answer.

        :raises CallError: when it is refused at once; ``done`` is not called then.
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
                # Metadata may be larger in the log than on the way.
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
        """In no log, or safe to repeat under its request id: whoever leads now carries it out."""
        tried = isinstance(error, OutcomeUnknown)
        try:
            if isinstance(error, NotLeader) or (tried and single.request.request_id != ""):
                self._forwarder.add(single.data, _after_a_try(single.done) if tried else single.done)
            else:
                single.done(from_raft(error))
        except CallError as problem:
            single.done(undecided() if tried else problem)

    async def create_batch(self, data: bytes, timeout_s: float) -> BatchAnswer:
        """Carry out an encoded CreateTasksRequest.

        :raises CallError: when the batch as a whole was refused, or it is not known to be carried out.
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
            # So that it can be sent to the leader twice. Equal batches are different ones all the same.
            request.request_id = uuid.uuid4().hex
            data = request.SerializeToString()
        response, address = await self._forwarder.send(data, timeout_s, tried=tried)
        return BatchAnswer(
            response + pb.CreateTasksResponse(forwarded_to=address).SerializeToString(),
            count_created(request, response),
        )

    async def lead_batch(self, data: bytes) -> bytes:
        """As `create_batch`, for a call that another peer passed on: never passed on again."""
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
    """What is too large about a request."""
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
        raise invalid("tasks", "is empty")
    if (
        size_bytes > MAX_BATCH_METADATA_BYTES
        and sum(map(_measure_metadata, request.tasks)) > MAX_BATCH_METADATA_BYTES
    ):
        raise CallError(
            StatusCode.INVALID_ARGUMENT,
            f"metadata: a batch may have at most {MAX_BATCH_METADATA_BYTES} bytes of it; split the batch",
            reason=TOO_LARGE,
            field="metadata",
        )


def _after_a_try(done: Done) -> Done:
    """Nobody may say any more that nothing was done."""

    def ended(made: Made | CallError) -> None:
        # A quota error is final: the request ID was looked up first, so the earlier try was not applied.
        nothing = isinstance(made, CallError) and made.code in _NOTHING_DONE and made.reason != QUOTA_EXCEEDED
        done(undecided() if nothing else made)

    return ended


def _tell(singles: list[_Single], command: CreateCommand, result: bytes | None) -> None:
    """Give everybody the outcome of the command that held their tasks."""
    created = command.outcome(result)
    for position, single in enumerate(singles):
        problem = created.problems.get(position)
        single.done(
            refusal_error(problem) if problem else Made(created.ids[position], "", created.etags[position])
        )


def new_task(request: pb.CreateTaskRequest) -> NewTask:
    """The task that a request asks for; what is wrong with it is found when the command is built."""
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


def cut(sizes: Sequence[int], tasks_max: int) -> Iterator[tuple[int, int]]:
    """Ranges ``[lo, hi)`` of tasks with these encoded sizes, of at most ``tasks_max`` and `GROUP_BYTES`."""
    lo = size = 0
    for at, of_task in enumerate(sizes):
        if at - lo >= tasks_max or size >= GROUP_BYTES:
            yield lo, at
            lo, size = at, 0
        size += of_task
    if lo < len(sizes):
        yield lo, len(sizes)
