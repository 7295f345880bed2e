"""Encodes the responses to task creation requests."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from itertools import compress
from typing import NamedTuple

from grpc import StatusCode

from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import TASK_OPTIONS
from z4sql.server.rpc.errors import (
    CallError,
    quota_exceeded,
    unique_key_held,
    upgrade_incomplete,
)
from z4sql.server.rpc.messages import set_timestamp, timestamp_us
from z4sql.tasks.commands.creation import CreateCommand, CreateError, CreateResult, UniqueKeyHeld
from z4sql.tasks.errors import InvalidTask, QuotaExceeded, UpgradeRequired
from z4sql.tasks.formats.keys import parse_id
from z4sql.tasks.formats.model import read_options


class BatchResponse(NamedTuple):
    """An encoded CreateTasksResponse, and the number of accepted tasks by namespace."""

    data: bytes
    counts: Mapping[str, int]


def fill_created_task(
    task: pb.Task, request: pb.CreateTaskRequest, task_id: str, etag: str, clock_us: Callable[[], int]
) -> None:
    """Fill in the Task message that is returned to a client that created a single task.

    If an existing task holds the unique key, the message gets only that task's ID, namespace and unique key.

    Args:
        task: The empty message.
        request: The request that created the task.
        task_id: The ID of the task.
        etag: The etag of the task, or an empty string if an earlier call created it.
        clock_us: Returns the wall-clock time of the cluster, which determines whether the task has expired.
    """
    task.id = task_id
    task.namespace = request.namespace
    if request.unique_key and not etag:
        task.unique_key = request.unique_key
        return
    for name in request.metadata:
        task.metadata[name] = request.metadata[name]
    task.payload = request.payload
    task.state = "scheduled"
    task.etag = etag
    task.request_id = request.request_id
    for option in compress(TASK_OPTIONS, read_options(request)):
        setattr(task, option.name, getattr(request, option.name))
    set_timestamp(task.deliver_at, parse_id(task_id)[0])
    if request.HasField("expire_at"):
        expire_at_us = timestamp_us(request.expire_at)
        set_timestamp(task.expire_at, expire_at_us)
        if expire_at_us <= clock_us():
            task.state = "expired"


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
    """Encode the CreateTasksResponse for an applied command."""
    created = command.outcome(result)
    counts = command.counts(created)
    response = pb.CreateTasksResponse()
    for position, task_id in enumerate(created.ids):
        if position in created.problems:
            response.results.append(_build_result(created, position))
        else:
            response.results.add(task_id=task_id, etag=created.etags[position] if created.etags else "")
    return BatchResponse(response.SerializeToString(), counts)


def encode_single_response(
    created: CreateResult, position: int, namespace: str, with_etag: bool
) -> BatchResponse:
    """Encode the CreateTasksResponse for a batch whose only task is at `position` in a command."""
    if not (with_etag or position in created.problems):
        response = pb.CreateTasksResponse(results=[pb.CreateTaskResult(task_id=created.ids[position])])
        return BatchResponse(response.SerializeToString(), {namespace: 1})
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
    results = pb.CreateTasksResponse.FromString(response).results
    return Counter([task.namespace for task, item in zip(tasks, results, strict=True) if not item.status])
