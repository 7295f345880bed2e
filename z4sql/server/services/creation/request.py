"""The request to which every RPC that creates tasks is converted. A single task is a batch of one."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property
from operator import attrgetter
from typing import Final

from grpc import StatusCode

from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import MAX_METADATA_BYTES, MAX_METADATA_PAIRS, MAX_PAYLOAD_BYTES, MAX_REQUEST_ID_BYTES
from z4sql.server.rpc.errors import (
    TOO_LARGE,
    CallError,
    invalid,
    no_leader,
    outcome_unknown,
)
from z4sql.server.rpc.forwarding import limit_wait_s
from z4sql.server.rpc.limits import MAX_BATCH_METADATA_BYTES
from z4sql.server.rpc.messages import parse, timestamp_us
from z4sql.server.services.creation.reservation import LogReservation
from z4sql.server.services.creation.responses import CreateCallback, rejection_error
from z4sql.server.services.creation.stream_order import Position
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.formats.model import NewTask, check_sizes

_MAX_TASK_BYTES = MAX_PAYLOAD_BYTES + (64 << 10)
"""Upper bound on the size of a valid CreateTaskRequest, in bytes.

A follower rejects larger requests itself, because forwarding one could fail the other requests in the same
batch.
"""
_GRACE_S: Final = 0.1
"""The time for the forwarder to report a batch's timeout, which may guarantee that nothing was written."""
_COPIED_FIELDS: Final = NewTask.__match_args__[NewTask.__match_args__.index("tts_ms") :]
"""The fields of `NewTask` from ``tts_ms`` on, which a CreateTaskRequest has under the same names."""
_read_copied_fields: Final = attrgetter(*_COPIED_FIELDS)


class RequestKind(Enum):
    """The form in which tasks were requested, which determines how they are proposed and forwarded."""

    TASK = auto()
    """A single task, which has its own request ID. It shares commands and forwarded calls with others."""
    BATCH_OF_ONE = auto()
    """A batch whose only task and request ID are within their limits. It shares commands, but no call."""
    BATCH = auto()
    """Any other batch. It needs a separate command and a separate call."""

    @cached_property
    def can_share_command(self) -> bool:
        return self is not RequestKind.BATCH


@dataclass(slots=True)
class CreateRequest:
    """Tasks to create, and the progress of their creation."""

    kind: RequestKind
    data: bytes
    """The encoded CreateTasksRequest."""
    tasks: Sequence[pb.CreateTaskRequest]
    done: CreateCallback
    client: str
    """The name of the client, which takes turns with other clients."""
    creators: Sequence[str]
    """The creator of all tasks, or of each task. See `z4sql.tasks.formats.events`."""
    position: Position | None
    """The request's position in its stream, or None for a unary call."""
    batch_id: str = ""
    """The request ID of the client's batch. It is empty if the batch has none, and for a single task."""
    with_etags: bool = True
    is_from_peer: bool = False
    """Whether another peer has forwarded the request, which is then never forwarded again."""

    was_attempted: bool = False
    """Whether this peer has proposed the request without learning the outcome."""
    is_unsent: bool = False
    """Whether the request waits for forwarding, and no leader can have applied it."""
    is_finished: bool = False
    """Whether `done` has been called."""
    reservation: LogReservation | None = None
    """What the request holds on the leader, if anything. `finish` releases it."""
    timer: asyncio.TimerHandle | None = None
    deadline_s: float = 0.0
    """The event loop time at which the request times out."""

    def start_timer(self, timeout_s: float) -> None:
        """Fail the request unless it finishes within `timeout_s` seconds."""
        loop = asyncio.get_running_loop()
        self.deadline_s = loop.time() + timeout_s
        if self.kind is RequestKind.TASK:
            # Single tasks share a call that has its own deadline, so the forwarder cannot reject one in time.
            self.timer = loop.call_later(limit_wait_s(timeout_s), self._on_wait_ended)
        else:
            self.timer = loop.call_later(timeout_s + _GRACE_S, self._on_timeout)

    def finish(self, result: pb.CreateTasksResponse | CallError) -> None:
        """Release everything that the request holds, and pass `result` to `done` unless it has timed out.

        Every outcome, whether local or forwarded, is reported through this method. Only the first one counts.
        """
        if self.reservation is not None:
            self.reservation.release(result)

        if self.is_finished:
            return
        self.is_finished = True
        if self.timer is not None:
            self.timer.cancel()
        self.done(result)

    def _on_wait_ended(self) -> None:
        """Reject the request if it is still unsent. Otherwise, it has until its deadline."""
        if self.is_unsent:
            self._on_timeout()
        else:
            self.timer = asyncio.get_running_loop().call_at(self.deadline_s, self._on_timeout)

    def _on_timeout(self) -> None:
        """Report the timeout. The leader may still commit the request, so it retains its reservation."""
        self.is_finished = True
        self.timer = None  # The timer refers to this request, and the cycle would retain the payloads.
        self.done(no_leader() if self.is_unsent else outcome_unknown())


def convert_task(
    task: pb.CreateTaskRequest,
    size_bytes: int,
    done: CreateCallback,
    client: str,
    *,
    creator: str = "",
    position: Position | None = None,
) -> CreateRequest:
    """Return the batch of one for a task. The task keeps its request ID, and the batch gets none.

    Raises:
        CallError: If the encoded size `size_bytes` exceeds that of any valid task.
    """
    if size_bytes > _MAX_TASK_BYTES:
        raise _too_large(task)
    data = pb.CreateTasksRequest(tasks=[task], with_etags=True).SerializeToString()
    return CreateRequest(RequestKind.TASK, data, [task], done, client, [creator], position)


def convert_batch(
    data: bytes,
    done: CreateCallback,
    client: str,
    *,
    creator: str = "",
    is_from_peer: bool = False,
    position: Position | None = None,
) -> CreateRequest:
    """Parse a CreateTasksRequest. A batch from a peer contains its creators, and needs no `creator`.

    Raises:
        CallError: If the batch as a whole is invalid.
    """
    batch = parse(pb.CreateTasksRequest, data)
    _check_batch(batch, len(data))
    tasks = batch.tasks
    batch_id = batch.request_id

    if batch.creators and (not is_from_peer or len(batch.creators) not in (1, len(tasks))):
        raise invalid("creators", "can only be set by a peer")
    creators = batch.creators[:] or [creator]

    if len(tasks) == 1 and len(data) <= _MAX_TASK_BYTES and len(batch_id.encode()) <= MAX_REQUEST_ID_BYTES:
        kind = RequestKind.BATCH_OF_ONE
    else:
        kind = RequestKind.BATCH

    return CreateRequest(
        kind, data, tasks, done, client, creators, position, batch_id, batch.with_etags, is_from_peer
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


def _too_large(request: pb.CreateTaskRequest) -> CallError:
    """Return an error that names the oversized field of a request."""
    # Measuring is slow if there are very many pairs. `check_sizes` rejects their number instead.
    if len(request.metadata) <= MAX_METADATA_PAIRS:
        size = _measure_metadata(request)
        if size > MAX_METADATA_BYTES:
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

    if size_bytes <= MAX_BATCH_METADATA_BYTES:
        return  # The metadata cannot be larger than the request that contains it.

    if sum(map(_measure_metadata, request.tasks)) > MAX_BATCH_METADATA_BYTES:
        raise CallError(
            StatusCode.INVALID_ARGUMENT,
            f"metadata: the total for a batch must not exceed {MAX_BATCH_METADATA_BYTES} bytes. Split the "
            "batch",
            reason=TOO_LARGE,
            field="metadata",
        )
