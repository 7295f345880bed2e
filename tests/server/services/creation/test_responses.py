"""Tests for the task in the response to a create."""

import pytest

from z4sql.proto import z4_pb2 as pb
from z4sql.server.services.creation.responses import fill_created_task
from z4sql.tasks.formats.keys import format_id

_DUE_S = 1_893_456_000
_ID = format_id(_DUE_S * 1_000_000, 77)


def _describe(request: pb.CreateTaskRequest) -> pb.Task:
    task = pb.Task()
    fill_created_task(task, request, pb.CreateTaskResult(task_id=_ID), lambda: _DUE_S * 1_000_000)
    return task


def _request(**fields: object) -> pb.CreateTaskRequest:
    request = pb.CreateTaskRequest(namespace="n", metadata={"b": "2", "a": "ü"}, payload=b"\0p", **fields)
    request.deliver_at.seconds = _DUE_S
    return request


@pytest.mark.parametrize(
    "request_",
    [_request(), _request(request_id="r1"), _request(tts_seconds=3)],
    ids=["plain", "with id", "with delay"],
)
def test_response_task_matches_request(request_: pb.CreateTaskRequest) -> None:
    task = _describe(request_)
    assert (task.id, task.namespace, task.payload, task.state) == (_ID, "n", b"\0p", "scheduled")
    assert dict(task.metadata) == {"b": "2", "a": "ü"}
    assert task.deliver_at.seconds == _DUE_S
    assert not task.HasField("last_retry")
    assert not task.HasField("expire_at")


@pytest.mark.parametrize(("expires_s", "state"), [(100, "expired"), (_DUE_S + 1, "scheduled")])
def test_response_state_is_expired_when_expiry_is_in_the_past(expires_s: int, state: str) -> None:
    request = pb.CreateTaskRequest(namespace="n")
    request.expire_at.seconds = expires_s
    assert _describe(request).state == state
