"""Helpers that make unary gRPC calls in the same way as a generated client."""

from collections.abc import Sequence

import grpc
from google.protobuf.message import Message

from tests.waiting import HANG_TIMEOUT_S
from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.limits import MAX_BATCH_TASKS


def call(channel: grpc.Channel, method: str, request: Message | bytes) -> bytes:
    """Call ``method``, named without the ``/z4.`` prefix, and return the encoded response."""
    data = request if isinstance(request, bytes) else request.SerializeToString()
    response: bytes = channel.unary_unary(f"/z4.{method}")(data, timeout=HANG_TIMEOUT_S)
    return response


def create(channel: grpc.Channel, namespace: str, **fields: object) -> pb.Task:
    request = pb.CreateTaskRequest(namespace=namespace, **fields)  # type: ignore[arg-type]
    return pb.CreateTaskResponse.FromString(call(channel, "Collection/CreateTask", request)).task


def create_in_batches(channel: grpc.Channel, tasks: Sequence[pb.CreateTaskRequest]) -> list[str]:
    """Create any number of tasks and return their IDs."""
    ids = []
    for at in range(0, len(tasks), MAX_BATCH_TASKS):
        batch = pb.CreateTasksRequest(tasks=tasks[at : at + MAX_BATCH_TASKS])
        response = pb.CreateTasksResponse.FromString(call(channel, "Collection/CreateTasks", batch))
        ids += [result.task_id for result in response.results]
    return ids
