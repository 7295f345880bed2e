"""Creating tasks: on this peer when it leads, at the leader otherwise, with one outcome for each task."""

from __future__ import annotations

import asyncio
import uuid
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from google.protobuf.unknown_fields import UnknownFieldSet
from grpc import StatusCode

from raftcore import Host, NotAccepted, NotLeader, OpenBatch, OutcomeUnknown, PayloadTooLarge, RaftError
from z4sql.proto import z4_pb2 as pb
from z4sql.rpc.errors import (
    OUTCOME_UNKNOWN,
    QUOTA_EXCEEDED,
    TOO_LARGE,
    CallError,
    from_raft,
    invalid,
    no_leader,
    quota_exceeded,
    undecided,
    unique_key_held,
)
from z4sql.rpc.forwarding import Forwarding, LeaderAnswer
from z4sql.rpc.limits import MAX_BATCH_METADATA_BYTES
from z4sql.rpc.messages import instant_us, parse, set_instant, varint
from z4sql.tasks.commands import CommandBuilder, CreateCommand, KeyHeld, Refusal
from z4sql.tasks.errors import InvalidTask, QuotaExceeded
from z4sql.tasks.keys import parse_id
from z4sql.tasks.model import METADATA_BYTES_MAX, METADATA_PAIRS_MAX, PAYLOAD_BYTES_MAX, NewTask, check_sizes

COMMAND_TASKS_MAX: Final = 1_000
GATHERED_TASKS_MAX: Final = 256
"""Then single tasks wait no longer: a third of what streams may have under way.

One such group is on its way to the other peers, one waits for its turn, and one gathers.
"""
FORWARDED_TASKS_MAX: Final = 500
"""Of a batch that this peer makes of single creates for the leader."""
_BATCHES_IN_FLIGHT_MAX: Final = 2
_QUEUED_TASKS_MAX: Final = 100_000
_QUEUED_BYTES_MAX: Final = 64 << 20
_FORWARD_S: Final = 5.0
_PAUSE_S: Final = 0.02
_TRY_AGAIN: Final = frozenset({StatusCode.UNAVAILABLE, StatusCode.CANCELLED})
_TASK_BYTES_MAX = PAYLOAD_BYTES_MAX + (64 << 10)
"""No valid task is larger; on its way to the leader it would have the tasks refused that go with it."""


@dataclass(slots=True)
class Made:
    """A created task's id, and the leader's address when it was made there."""

    task_id: str
    forwarded_to: str = ""
    etag: str = ""
    """Empty when an earlier call created it."""


Done = Callable[[Made | CallError], None]


@dataclass(slots=True)
class ForLeader:
    """A task that waits for a leader, at another peer."""

    data: bytes
    """Its encoded CreateTaskRequest."""
    done: Done
    is_sent: bool = False
    is_withdrawn: bool = False

    def withdraw(self) -> bool:
        """Never send it, unless that was done; whether it was not."""
        self.is_withdrawn = not self.is_sent
        return self.is_withdrawn


class _Withdrawn(Exception):
    """Some tasks of a batch are not to be sent any more."""


class BatchAnswer(NamedTuple):
    """The encoded CreateTasksResponse, and how many tasks there are by their namespaces."""

    data: bytes
    counts: Mapping[str, int]


@dataclass(slots=True)
class _Single:
    """One task that waits for its place in a command."""

    data: bytes
    request: pb.CreateTaskRequest
    done: Done


class Creator:
    """Every call ends exactly once, across changes of leadership."""

    def __init__(
        self,
        host: Host,
        forwarding: Forwarding,
        builder: CommandBuilder,
        check_room: Callable[[], None] = lambda: None,
    ) -> None:
        """``check_room`` is called where tasks get into the log, and raises `CallError` when none may."""
        self._host = host
        self._check_room = check_room
        self._forwarding = forwarding
        self._builder = builder
        self._forwarder = Forwarder(forwarding, self.lead_batch)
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
        self._check_room()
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
            _counts(request, response),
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
        self._check_room()
        future: asyncio.Future[BatchAnswer] = asyncio.get_running_loop().create_future()
        command = self._builder.create_tasks(
            [new_task(task) for task in request.tasks], request.request_id, with_etags=request.with_etags
        )

        def ended(result: bytes | RaftError) -> None:
            if future.done():
                return
            if isinstance(result, bytes):
                future.set_result(_response(command, result))
            else:
                future.set_exception(from_raft(result))

        if command.data is None:
            future.set_result(_response(command, None))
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


def created_task(
    data: bytes,
    request: pb.CreateTaskRequest,
    task_id: str,
    etag: str = "",
    *,
    clock_us: Callable[[], int] = lambda: 0,
) -> bytes:
    """The encoded Task that the first generation's calls answer; ``data`` is the encoded ``request``.

    ``clock_us``: what the cluster's clock shows. Who comes after its expire_at is told so.

    Namespace, metadata, payload and deliver_at have the same numbers and types in both messages: where a
    request holds nothing else, its bytes are the task's, and most of the cost of an answer is saved.
    Of a task that was there before, and has the unique key, the id is told and what both have.
    """
    if request.unique_key and not etag:
        return pb.Task(
            id=task_id, namespace=request.namespace, unique_key=request.unique_key
        ).SerializeToString()
    if (
        request.HasField("deliver_at")
        and not request.deliver_at.nanos
        and not (request.request_id or request.tts_seconds or request.tts_ms or request.HasField("expire_at"))
        and not request.unique_key
        and not UnknownFieldSet(request)
    ):
        tail = _TASK_ETAG_HEAD + etag.encode() if etag else b""
        return b"".join((_TASK_ID_HEAD, task_id.encode(), data, _TASK_SCHEDULED, tail))
    task = pb.Task(
        id=task_id,
        namespace=request.namespace,
        metadata=request.metadata,
        payload=request.payload,
        priority=request.priority,
        group=request.group,
        limit_key=request.limit_key,
        unique_key=request.unique_key,
        state="scheduled",
        etag=etag,
        request_id=request.request_id,
    )
    set_instant(task.deliver_at, parse_id(task_id)[0])
    if request.HasField("expire_at"):
        expire_at_us = instant_us(request.expire_at)
        set_instant(task.expire_at, expire_at_us)
        if expire_at_us <= clock_us():
            task.state = "expired"
    return task.SerializeToString()


def task_field(task: bytes) -> bytes:
    """An encoded task as field 1 of its answer, unary or streamed."""
    return b"".join((_TASK_FIELD, varint(len(task)), task))


_CODES = {code.value[0]: code for code in StatusCode}
_NOTHING_DONE = frozenset({StatusCode.UNAVAILABLE, StatusCode.RESOURCE_EXHAUSTED})


def refusal_error(problem: Refusal) -> CallError:
    """How a call ends whose task was not created."""
    if isinstance(problem, InvalidTask):
        return CallError(
            StatusCode.INVALID_ARGUMENT, str(problem), reason="INVALID_FIELD", field=problem.field
        )
    if isinstance(problem, KeyHeld):
        return unique_key_held(problem.task_id)
    if isinstance(problem, QuotaExceeded):
        return quota_exceeded(problem)
    made = f" made task {problem.task_id}" if problem.task_id else " was used for another batch"
    return CallError(
        StatusCode.ALREADY_EXISTS,
        f"request_id: an earlier request with other content{made}",
        reason="REQUEST_ID_REUSED",
        field="request_id",
    )


_RESULT_HEAD = bytes([pb.CreateTasksResponse.DESCRIPTOR.fields_by_name["results"].number << 3 | 2, 28])
_TASK_FIELD = bytes([pb.CreateTaskResponse.DESCRIPTOR.fields_by_name["task"].number << 3 | 2])
_TASK_ID_HEAD = bytes([pb.Task.DESCRIPTOR.fields_by_name["id"].number << 3 | 2, 26])
_TASK_ETAG_HEAD = pb.Task(etag="e" * 16).SerializeToString()[:-16]
_TASK_SCHEDULED = pb.Task(state="scheduled").SerializeToString()
_ID_HEAD = bytes([pb.CreateTaskResult.DESCRIPTOR.fields_by_name["task_id"].number << 3 | 2, 26])


_RESULT_BYTES = 30
_TAGGED_HEAD = bytes([_RESULT_HEAD[0], 46]) + _ID_HEAD
_ETAG_HEAD = pb.CreateTaskResult(etag="e" * 16).SerializeToString()[:-16]


def _response(command: CreateCommand, result: bytes | None) -> BatchAnswer:
    """All well: every result is the same bytes around an id, and an etag if it was asked for."""
    created = command.outcome(result)
    counts = command.counts(created)
    if not created.problems and all(created.etags) and created.etags:
        pairs = zip(created.ids, created.etags, strict=True)
        parts = [b"".join((_TAGGED_HEAD, one.encode(), _ETAG_HEAD, etag.encode())) for one, etag in pairs]
        return BatchAnswer(b"".join(parts), counts)
    if not created.problems and not created.etags:
        head = _RESULT_HEAD + _ID_HEAD
        return BatchAnswer(b"".join([head + task_id.encode() for task_id in created.ids]), counts)
    response = pb.CreateTasksResponse()
    for position, task_id in enumerate(created.ids):
        problem = created.problems.get(position)
        if problem is None:
            response.results.add(task_id=task_id, etag=created.etags[position] if created.etags else "")
        else:
            refused = refused_result(refusal_error(problem))
            refused.task_id = problem.task_id if isinstance(problem, KeyHeld) else ""
            response.results.append(refused)
    return BatchAnswer(response.SerializeToString(), counts)


def refused_result(error: CallError) -> pb.CreateTaskResult:
    """An error of one task of a batch."""
    return pb.CreateTaskResult(
        status=error.code.value[0], message=error.message, reason=error.reason, field=error.field
    )


def _counts(request: pb.CreateTasksRequest, response: bytes) -> Mapping[str, int]:
    """How many tasks of ``request`` there are, by their namespaces, as the leader's ``response`` says."""
    namespaces = [task.namespace for task in request.tasks]
    if len(response) != _RESULT_BYTES * len(namespaces):
        results = pb.CreateTasksResponse.FromString(response).results
        namespaces = [name for name, one in zip(namespaces, results, strict=True) if not one.status]
    return Counter(namespaces)


class Forwarder:
    """Sends single tasks in batches, and whole batches as they are, to whoever leads."""

    def __init__(self, forwarding: Forwarding, lead: Callable[[bytes], Awaitable[bytes]]) -> None:
        """``lead`` carries an encoded CreateTasksRequest out on this peer, should it become the leader."""
        self._forwarding = forwarding
        self._lead = lead
        self._queue: deque[ForLeader] = deque()
        self._queued_bytes = 0
        self._in_flight: set[asyncio.Task[None]] = set()

    def add(self, request: bytes, done: Done) -> ForLeader:
        """Queue one encoded CreateTaskRequest.

        :raises CallError: RESOURCE_EXHAUSTED when the queue is full.
        """
        if len(self._queue) >= _QUEUED_TASKS_MAX or self._queued_bytes >= _QUEUED_BYTES_MAX:
            raise CallError(
                StatusCode.RESOURCE_EXHAUSTED,
                "too many writes wait for the leader; nothing was done, retry after a pause",
                reason="BUSY",
                retry_ms=50,
            )
        waiting = ForLeader(request, done)
        self._queue.append(waiting)
        self._queued_bytes += len(request)
        self._pump()
        return waiting

    async def send(
        self,
        request: bytes,
        timeout_s: float = _FORWARD_S,
        *,
        tried: bool = False,
        on_led: Callable[[], None] = lambda: None,
    ) -> LeaderAnswer:
        """Carry out an encoded CreateTasksRequest; no address when that was done here.

        ``request`` must carry a request id. ``tried``: it may have been carried out already. ``on_led`` is
        called whenever there is a leader, who gets it next.

        :raises CallError: as the leader said; UNAVAILABLE when there was none in time; that the outcome is
            unknown when a leader may have carried it out and did not say so in time.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        problem = no_leader()
        while (left_s := deadline - loop.time()) > 0:
            try:
                answer = await self._forwarding.ask(
                    "/z4.Collection/CreateTasks", request, left_s, wait_s=left_s, on_led=on_led
                )
                if answer is not None:
                    return answer
                async with asyncio.timeout_at(deadline):
                    return LeaderAnswer(await self._lead(request), "")
            except CallError as error:
                problem = error
            except TimeoutError:
                tried = True
                break
            if problem.is_lost or problem.reason == OUTCOME_UNKNOWN:
                tried = True
            elif not (
                problem.code in _TRY_AGAIN or (tried and problem.code is StatusCode.RESOURCE_EXHAUSTED)
            ):
                raise problem
            await asyncio.sleep(_PAUSE_S)
        raise undecided() if tried else problem

    async def close(self) -> None:
        for sending in list(self._in_flight):
            sending.cancel()
        await asyncio.gather(*self._in_flight, return_exceptions=True)

    def _pump(self) -> None:
        while self._queue and len(self._in_flight) < _BATCHES_IN_FLIGHT_MAX:
            sending = asyncio.create_task(self._run(self._take()))
            self._in_flight.add(sending)
            sending.add_done_callback(self._sent)

    def _take(self) -> list[ForLeader]:
        """What goes next, as one batch."""
        batch: list[ForLeader] = []
        size = 0
        while self._queue and len(batch) < FORWARDED_TASKS_MAX and size < GROUP_BYTES:
            one = self._queue.popleft()
            batch.append(one)
            size += len(one.data)
        self._queued_bytes -= size
        return batch

    def _sent(self, sending: asyncio.Task[None]) -> None:
        self._in_flight.discard(sending)
        self._pump()

    async def _run(self, batch: list[ForLeader]) -> None:
        batch = [one for one in batch if not one.is_withdrawn]
        if not batch:
            return

        def begin() -> None:
            if any(one.is_withdrawn for one in batch):
                raise _Withdrawn
            for one in batch:
                one.is_sent = True

        request = batch_request(uuid.uuid4().hex, [one.data for one in batch])
        try:
            data, address = await self.send(request, on_led=begin)
            results = pb.CreateTasksResponse.FromString(data).results
        except _Withdrawn:
            await self._run(batch)
            return
        except CallError as error:
            if error.reason == TOO_LARGE and len(batch) > 1:
                # Metadata may be larger in the log than on the way.
                middle = len(batch) // 2
                await asyncio.gather(self._run(batch[:middle]), self._run(batch[middle:]))
                return
            for one in batch:
                one.done(error)
            return
        except asyncio.CancelledError:
            # This peer is stopping; the leader may have the batch.
            for one in batch:
                one.done(undecided())
            raise
        for one, result in zip(batch, results, strict=True):
            one.done(_outcome(result, address))


def _outcome(result: pb.CreateTaskResult, forwarded_to: str) -> Made | CallError:
    """A leader's answer to one task."""
    if not result.status:
        return Made(result.task_id, forwarded_to, result.etag)
    return CallError(_CODES[result.status], result.message, reason=result.reason, field=result.field)


def batch_request(request_id: str, requests: list[bytes]) -> bytes:
    """An encoded CreateTasksRequest made of encoded CreateTaskRequests."""
    parts = [pb.CreateTasksRequest(request_id=request_id, with_etags=True).SerializeToString()]
    for request in requests:
        parts += (_TASKS_TAG, varint(len(request)), request)
    return b"".join(parts)


_TASKS_TAG = bytes([pb.CreateTasksRequest.DESCRIPTOR.fields_by_name["tasks"].number << 3 | 2])


GROUP_BYTES: Final = 4 << 20
"""A group ends with the task that reaches it: the log takes commands of up to 8 MiB, a peer calls of 16."""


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
