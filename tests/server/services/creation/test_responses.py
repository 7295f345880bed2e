"""Tests for create responses, which are assembled from the bytes of their requests."""

from __future__ import annotations

import pytest

from z4sql.proto import z4_pb2 as pb
from z4sql.server.services.creation.responses import encode_created_task, task_field
from z4sql.tasks.formats.keys import format_id

_DUE_S = 1_893_456_000
_ID = format_id(_DUE_S * 1_000_000, 77)


def _request(**fields: object) -> pb.CreateTaskRequest:
    request = pb.CreateTaskRequest(namespace="n", metadata={"b": "2", "a": "ü"}, payload=b"\0p", **fields)
    request.deliver_at.seconds = _DUE_S
    return request


@pytest.mark.parametrize(
    "request_",
    [_request(), _request(request_id="r1"), _request(tts_seconds=3)],
    ids=["cut", "with id", "with delay"],
)
def test_response_task_matches_request(request_: pb.CreateTaskRequest) -> None:
    data = request_.SerializeToString()
    response = pb.CreateTaskResponse.FromString(task_field(encode_created_task(data, request_, _ID)))
    task = response.task
    assert (task.id, task.namespace, task.payload, task.state) == (_ID, "n", b"\0p", "scheduled")
    assert dict(task.metadata) == {"b": "2", "a": "ü"}
    assert task.deliver_at.seconds == _DUE_S
    assert not task.HasField("last_retry")
    assert not task.HasField("expire_at")


def test_unknown_request_fields_are_not_echoed() -> None:
    """Field 15 is a string in `Task`, so echoing invalid UTF-8 would make the response undecodable."""
    data = _request().SerializeToString() + bytes([15 << 3 | 2, 1, 0xFF])
    request = pb.CreateTaskRequest.FromString(data)
    task = pb.Task.FromString(encode_created_task(data, request, _ID))
    assert task.last_error == ""


@pytest.mark.parametrize(("expires_s", "state"), [(100, "expired"), (_DUE_S + 1, "scheduled")])
def test_response_state_is_expired_when_expiry_is_in_the_past(expires_s: int, state: str) -> None:
    request = pb.CreateTaskRequest(namespace="n")
    request.expire_at.seconds = expires_s
    task = pb.Task.FromString(encode_created_task(b"", request, _ID, clock_us=lambda: _DUE_S * 1_000_000))
    assert task.state == state
