"""Encodes the responses to task creation requests.

Most responses are built by concatenating bytes, which is faster than using the protobuf library.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from itertools import compress
from typing import NamedTuple

from google.protobuf.unknown_fields import UnknownFieldSet
from grpc import StatusCode

from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import TASK_OPTIONS
from z4sql.server.rpc.errors import (
    CallError,
    quota_exceeded,
    unique_key_held,
    upgrade_incomplete,
)
from z4sql.server.rpc.messages import set_timestamp, timestamp_us, varint
from z4sql.tasks.commands.creation import CreateCommand, CreateError, CreateResult, UniqueKeyHeld
from z4sql.tasks.errors import InvalidTask, QuotaExceeded, UpgradeRequired
from z4sql.tasks.formats.keys import parse_id
from z4sql.tasks.formats.model import read_options

_RESULT_HEAD = bytes([pb.CreateTasksResponse.DESCRIPTOR.fields_by_name["results"].number << 3 | 2, 28])
_TASK_FIELD = bytes([pb.CreateTaskResponse.DESCRIPTOR.fields_by_name["task"].number << 3 | 2])
_TASK_ID_HEAD = bytes([pb.Task.DESCRIPTOR.fields_by_name["id"].number << 3 | 2, 26])
_TASK_ETAG_HEAD = pb.Task(etag="e" * 16).SerializeToString()[:-16]
_TASK_SCHEDULED = pb.Task(state="scheduled").SerializeToString()
_ID_HEAD = bytes([pb.CreateTaskResult.DESCRIPTOR.fields_by_name["task_id"].number << 3 | 2, 26])


_RESULT_BYTES = 30
_UNTAGGED_HEAD = _RESULT_HEAD + _ID_HEAD
_TAGGED_HEAD = bytes([_RESULT_HEAD[0], 46]) + _ID_HEAD
_ETAG_HEAD = pb.CreateTaskResult(etag="e" * 16).SerializeToString()[:-16]


class BatchResponse(NamedTuple):
    """An encoded CreateTasksResponse, and the number of accepted tasks by namespace."""

    data: bytes
    counts: Mapping[str, int]


def encode_created_task(
    data: bytes,
    request: pb.CreateTaskRequest,
    task_id: str,
    etag: str = "",
    *,
    clock_us: Callable[[], int] = lambda: 0,
) -> bytes:
    """Encode the Task message that is returned to a client that created a single task.

    CreateTaskRequest and Task use the same field numbers and types for the namespace, metadata, payload and
    delivery time. If the request has only those fields, its bytes are reused, which saves most of the cost.
    If an existing task holds the unique key, the result has only that task's ID, namespace and unique key.

    Args:
        data: The encoded form of `request`.
        request: The request that created the task.
        task_id: The ID of the task.
        etag: The etag of the task, or an empty string if an earlier call created it.
        clock_us: Returns the wall-clock time of the cluster, which determines whether the task has already
            expired.
    """
    if request.unique_key and not etag:
        return pb.Task(
            id=task_id, namespace=request.namespace, unique_key=request.unique_key
        ).SerializeToString()
    if (
        request.HasField("deliver_at")
        and not request.deliver_at.nanos % 1000
        and not (request.tts_seconds or request.tts_ms or request.HasField("expire_at"))
        and not request.unique_key
        and not UnknownFieldSet(request)
    ):
        tail = _TASK_ETAG_HEAD + etag.encode() if etag else b""
        if request.request_id:
            tail += pb.Task(request_id=request.request_id).SerializeToString()
        # The request ID has the field number of the task ID. The last occurrence of a field takes precedence.
        return b"".join((data, _TASK_ID_HEAD, task_id.encode(), _TASK_SCHEDULED, tail))
    task = pb.Task(
        id=task_id,
        namespace=request.namespace,
        metadata=request.metadata,
        payload=request.payload,
        state="scheduled",
        etag=etag,
        request_id=request.request_id,
    )
    for option in compress(TASK_OPTIONS, read_options(request)):
        setattr(task, option.name, getattr(request, option.name))
    set_timestamp(task.deliver_at, parse_id(task_id)[0])
    if request.HasField("expire_at"):
        expire_at_us = timestamp_us(request.expire_at)
        set_timestamp(task.expire_at, expire_at_us)
        if expire_at_us <= clock_us():
            task.state = "expired"
    return task.SerializeToString()


def task_field(task: bytes) -> bytes:
    """Wrap an encoded Task as field 1 of a CreateTaskResponse or TaskStreamResponse."""
    return b"".join((_TASK_FIELD, varint(len(task)), task))


def rejection_error(problem: CreateError) -> CallError:
    """Convert the reason why a task was not created to the error for its client."""
    if isinstance(problem, UpgradeRequired):
        return upgrade_incomplete(f"{problem.field} cannot be used")
    if isinstance(problem, InvalidTask):
        return CallError(
            StatusCode.INVALID_ARGUMENT, str(problem), reason="INVALID_FIELD", field=problem.field
        )
    if isinstance(problem, UniqueKeyHeld):
        return unique_key_held(problem.task_id)
    if isinstance(problem, QuotaExceeded):
        return quota_exceeded(problem)
    outcome = (
        f"a different request, which created task {problem.task_id}"
        if problem.task_id
        else "a different batch"
    )
    return CallError(
        StatusCode.ALREADY_EXISTS,
        f"request_id: already used for {outcome}. Use a new ID for each request",
        reason="REQUEST_ID_REUSED",
        field="request_id",
    )


def encode_batch_response(command: CreateCommand, result: bytes | None) -> BatchResponse:
    """Encode the CreateTasksResponse for an applied command.

    If all tasks succeeded, the results differ only in their fixed-length IDs and etags, so they are
    concatenated from constant headers.
    """
    created = command.outcome(result)
    counts = command.counts(created)
    if not created.problems and all(created.etags) and created.etags:
        pairs = zip(created.ids, created.etags, strict=True)
        parts = [b"".join((_TAGGED_HEAD, item.encode(), _ETAG_HEAD, etag.encode())) for item, etag in pairs]
        return BatchResponse(b"".join(parts), counts)
    if not created.problems and not created.etags:
        return BatchResponse(b"".join([_UNTAGGED_HEAD + task_id.encode() for task_id in created.ids]), counts)
    results = [_build_result(created, position) for position in range(len(created.ids))]
    return BatchResponse(pb.CreateTasksResponse(results=results).SerializeToString(), counts)


def encode_single_response(
    created: CreateResult, position: int, namespace: str, with_etag: bool
) -> BatchResponse:
    """Encode the CreateTasksResponse for a batch whose only task is at `position` in a command."""
    if not (with_etag or position in created.problems):
        return BatchResponse(_UNTAGGED_HEAD + created.ids[position].encode(), {namespace: 1})
    response = pb.CreateTasksResponse(results=[_build_result(created, position)])
    return BatchResponse(response.SerializeToString(), {} if position in created.problems else {namespace: 1})


def _build_result(created: CreateResult, position: int) -> pb.CreateTaskResult:
    problem = created.problems.get(position)
    if problem is None:
        etag = created.etags[position] if created.etags else ""
        return pb.CreateTaskResult(task_id=created.ids[position], etag=etag)
    rejected = rejected_result(rejection_error(problem))
    rejected.task_id = problem.task_id if isinstance(problem, UniqueKeyHeld) else ""
    return rejected


def rejected_result(error: CallError) -> pb.CreateTaskResult:
    """Convert an error to the result of one task in a batch."""
    return pb.CreateTaskResult(
        status=error.code.value[0], message=error.message, reason=error.reason, field=error.field
    )


def count_created(tasks: Iterable[pb.CreateTaskRequest], response: bytes) -> Mapping[str, int]:
    """Return the number of successfully created tasks per namespace, given a batch and its encoded
    response.
    """
    namespaces = [task.namespace for task in tasks]
    if len(response) != _RESULT_BYTES * len(namespaces):
        results = pb.CreateTasksResponse.FromString(response).results
        namespaces = [name for name, item in zip(namespaces, results, strict=True) if not item.status]
    return Counter(namespaces)
