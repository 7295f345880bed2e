"""Repeats task creation requests through every API of every peer, and checks that each creates one task."""

import time
import uuid
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from http.client import HTTPConnection, HTTPException
from typing import Any

import grpc
from google.protobuf import json_format
from google.protobuf.message import Message

from tests.waiting import HANG_TIMEOUT_S
from z4sql.client import Client
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.message_types import get_response_type
from z4sql.proto.rpcs import Rpc

NAMESPACE = "retried"
Request = pb.CreateTaskRequest | pb.CreateTasksRequest
Send = Callable[[str, Rpc, Message], Any]
"""Sends a request to an address and returns the response, or None if the call failed."""
_TEMPORARY = (grpc.StatusCode.UNAVAILABLE.value[0], grpc.StatusCode.DEADLINE_EXCEEDED.value[0])


def _post(address: str, rpc: Rpc, request: Message, *, is_json: bool) -> Message | None:
    body = json_format.MessageToJson(request).encode() if is_json else request.SerializeToString()
    kind = "application/json" if is_json else "application/proto"
    head = f"POST {rpc} HTTP/1.1\r\nhost: {address}\r\nsec-z4-client: test\r\ncontent-type: {kind}\r\n"
    with closing(HTTPConnection(address, timeout=HANG_TIMEOUT_S)) as connection:
        try:
            # `HTTPConnection.request` would send the body separately, which a peer serves on another path.
            connection.send(f"{head}content-length: {len(body)}\r\n\r\n".encode() + body)
            with connection.response_class(connection.sock) as reply:
                reply.begin()
                data = reply.read()
        except OSError, HTTPException:
            return None
    if reply.status != 200:
        assert reply.status in (503, 504), data
        return None
    response = get_response_type(rpc)
    return (
        json_format.Parse(data, response(), ignore_unknown_fields=True)
        if is_json
        else response.FromString(data)
    )


def _call(address: str, rpc: Rpc, request: Message) -> Message | None:
    """Make a unary gRPC call, or open a stream that has one message. The two look the same on the wire."""
    with grpc.insecure_channel(address, (("grpc.use_local_subchannel_pool", 1),)) as channel:
        try:
            (data,) = channel.unary_stream(rpc)(request.SerializeToString(), timeout=HANG_TIMEOUT_S)
        except grpc.RpcError as error:
            assert error.code().value[0] in _TEMPORARY, error
            return None
    return get_response_type(rpc).FromString(data)


_UNARY: tuple[Send, ...] = (partial(_post, is_json=False), partial(_post, is_json=True), _call)
_BATCH_PATHS = (*((send, Rpc.CREATE_TASKS) for send in _UNARY), (_call, Rpc.CREATE_TASKS_STREAM))
_TASK_PATHS = (
    *((send, Rpc.CREATE_TASK) for send in _UNARY),
    (_call, Rpc.CREATE_TASK_STREAM),
    (_call, Rpc.PUSH),
    (_call, Rpc.PUSH_STREAM),
    (_call, Rpc.CREATE_TASK_ASYNC),
    (_call, Rpc.CREATE_TASK_STREAM_ASYNC),
)


class Retries:
    """A growing set of requests, each with a request ID of its task or of its batch of one task."""

    def __init__(self, addresses: Sequence[str], delay_s: int = 900) -> None:
        self._delay_s = delay_s
        self._addresses = addresses
        self._requests: list[Request] = []
        self._task_ids: dict[str, str] = {}

    def run(self, during: Callable[[], None] = lambda: None) -> None:
        """Add requests, and send all requests concurrently through every path until each has a response.

        `during` is called while the first attempts of the new requests are in flight.
        """
        name = str(len(self._requests))
        self._requests[:0] = (
            pb.CreateTasksRequest(
                request_id=f"batch {name}", tasks=[{"namespace": NAMESPACE, "tts_seconds": self._delay_s}]
            ),
            pb.CreateTaskRequest(request_id=f"task {name}", namespace=NAMESPACE, tts_seconds=self._delay_s),
        )
        with ThreadPoolExecutor(12) as threads:
            calls = [
                threads.submit(self._repeat, address, send, rpc, request)
                for request in self._requests
                for send, rpc in _BATCH_PATHS + _TASK_PATHS * isinstance(request, pb.CreateTaskRequest)
                for address in self._addresses
            ]
            calls[0].result()
            during()
            for call in calls:
                call.result()
        with Client(self._addresses, rpc_timeout=HANG_TIMEOUT_S) as client:
            # A linearizable read makes the peer that lists the tasks catch up.
            client.get(NAMESPACE, self._task_ids[f"task {name}"], linearizable=True)
            assert sorted(task.id for task in client.list(NAMESPACE)) == sorted(self._task_ids.values())

    def _repeat(self, address: str, send: Send, rpc: Rpc, request: Request) -> None:
        is_batch = rpc in (Rpc.CREATE_TASKS, Rpc.CREATE_TASKS_STREAM)
        message: Request | pb.PushTaskRequest = request
        if is_batch and isinstance(request, pb.CreateTaskRequest):
            message = pb.CreateTasksRequest(request_id=uuid.uuid4().hex, tasks=[request])
        elif rpc in (Rpc.PUSH, Rpc.PUSH_STREAM):
            message = pb.PushTaskRequest(
                request_id=request.request_id, queue=NAMESPACE, tts_seconds=self._delay_s
            )
        deadline_s = time.monotonic() + HANG_TIMEOUT_S
        while time.monotonic() < deadline_s:
            response = send(address, rpc, message)
            if response is not None:
                result = response.results[0] if is_batch else response
                task_id = result.task_id if is_batch else result.task.id
                if task_id:
                    assert self._task_ids.setdefault(request.request_id, task_id) == task_id, (rpc, request)
                    return
                assert result.status in _TEMPORARY, result
            time.sleep(0.2)
        raise TimeoutError(f"{address} did not respond to {rpc}")
