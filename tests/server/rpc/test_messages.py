"""Tests for decoding requests."""

import pytest
from google.protobuf.message import Message
from google.protobuf.wrappers_pb2 import BytesValue

from tests.api_errors import raises_api_error
from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.errors import MALFORMED, CallError
from z4sql.server.rpc.messages import parse


def test_largest_valid_batch_is_decoded() -> None:
    task = pb.CreateTaskRequest(namespace="a", payload=b"x" * 200, tts_ms=5)
    task.metadata.update({str(number): "value" for number in range(64)})
    task.deliver_at.FromMilliseconds(1_234_567_890_123)
    batch = pb.CreateTasksRequest(request_id="r", tasks=[task] * 1_000, with_etags=True)
    assert parse(pb.CreateTasksRequest, batch.SerializeToString()) == batch


@pytest.mark.parametrize(
    ("kind", "field"),
    [
        (pb.CreateTasksRequest, b"\x12\x00"),
        (pb.ListTasksRequest, b"\x22\x01a"),
        (pb.CreateTaskRequest, b"\xf8\x7f\x01"),
        (pb.CreateTaskRequest, b"\xfd\x7f1234"),
        (pb.CreateTaskRequest, b"\xf9\x7f12345678"),
    ],
    ids=["empty tasks", "texts", "unknown numbers", "4 bytes", "8 bytes"],
)
def test_request_with_too_many_fields_is_rejected_before_decoding(kind: type[Message], field: bytes) -> None:
    """A request with too many fields is rejected before it is decoded.

    Decoding would be expensive: 16 kB of compressed data can hold eight million empty tasks.
    """
    with raises_api_error(CallError, MALFORMED, match="smaller requests"):
        parse(kind, field * 600_000)


@pytest.mark.parametrize(
    ("kind", "tags"),
    [
        (pb.CreateTasksRequest, b"\x1a\x12"),
        (pb.ConsumeRequest, b"\x0a\x0a"),
        (pb.ChangeTaskRequest, b"\x0a\x0a\x6a"),
    ],
)
def test_nested_fields_are_counted_before_decoding(kind: type[Message], tags: bytes) -> None:
    """The limit on the number of fields in a request also counts the fields of nested messages.

    ``tags`` holds the protobuf tag of a list or map, followed by the tags of the messages that enclose it.
    """
    data = (tags[:1] + b"\x00") * 600_000
    for tag in tags[1:]:
        data = bytes((tag,)) + BytesValue(value=data).SerializeToString()[1:]
    with pytest.raises(CallError) as rejected:
        parse(kind, data)
    assert rejected.value.reason == MALFORMED


@pytest.mark.parametrize("end", [b"\xff" * 1_200_000, b"\x12", b"\x12\x7f"])
def test_malformed_message_is_reported_as_invalid(end: bytes) -> None:
    with raises_api_error(CallError, MALFORMED, match=r"z4\.CreateTasksRequest"):
        parse(pb.CreateTasksRequest, b"\x12\x00" * 15_000 + b"\x0a\x7f" + b"x" * 127 + end)
