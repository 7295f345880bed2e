"""Tests that unary calls whose handlers respond through a callback look like ordinary gRPC calls."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial

import grpc
import pytest
from grpc import StatusCode

from h2rpc import connection, grpc_messages
from h2rpc.grpc_direct import UnaryCall
from h2rpc.grpc_messages import CONTENT_TYPE, CallEnded
from h2rpc.listener import Listener
from tests.h2rpc.echo_app import describe_request
from tests.h2rpc.frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    RESET,
    conversation,
    frame,
    literal,
    message,
    request,
    windows,
)
from tests.waiting import HANG_TIMEOUT_S


class CallRecorder:
    """A test handler that echoes the request, rejects the call or leaves the call pending.

    The content of the request selects the behavior.
    """

    def __init__(self) -> None:
        self.pending: list[UnaryCall] = []

    def begin(self, data: bytes, call: UnaryCall) -> None:
        if data == b"keep":
            self.pending.append(call)
        elif data == b"refuse":
            call.end(CallEnded(StatusCode.NOT_FOUND, "señor", (("x-why-bin", b"\0\xff"),)))
        else:
            call.respond(data)


@pytest.fixture
def recorder() -> CallRecorder:
    return CallRecorder()


@pytest.fixture
async def listener(recorder: CallRecorder) -> AsyncIterator[Listener]:
    direct = {b"/test.Service/Ask": partial(UnaryCall, begin=recorder.begin, max_message_bytes=1 << 20)}
    opened = Listener(describe_request, "127.0.0.1", 0, direct=direct)
    await opened.start()
    yield opened
    await opened.stop(0.1)


@pytest.fixture
async def rpc(listener: Listener) -> AsyncIterator[grpc.aio.UnaryUnaryMultiCallable]:
    options = (("grpc.use_local_subchannel_pool", 1),)
    async with grpc.aio.insecure_channel(f"127.0.0.1:{listener.port}", options) as channel:
        yield channel.unary_unary("/test.Service/Ask")


async def wait_for_pending_call(recorder: CallRecorder) -> UnaryCall:
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while not recorder.pending:
            await asyncio.sleep(0.005)
    return recorder.pending.pop()


async def test_responses_and_errors_reach_the_client(rpc: grpc.aio.UnaryUnaryMultiCallable) -> None:
    assert await rpc(b"") == b""
    assert (
        await rpc(b"x" * 900_000, compression=grpc.Compression.Gzip, timeout=HANG_TIMEOUT_S) == b"x" * 900_000
    )
    with pytest.raises(grpc.aio.AioRpcError) as rejected:
        await rpc(b"refuse")
    assert (rejected.value.code(), rejected.value.details()) == (StatusCode.NOT_FOUND, "señor")
    assert dict(rejected.value.trailing_metadata())["x-why-bin"] == b"\0\xff"
    with pytest.raises(grpc.aio.AioRpcError) as rejected:
        await rpc(b"x" * (1 << 21))
    assert rejected.value.code() is StatusCode.RESOURCE_EXHAUSTED


async def test_deferred_response_is_delivered_unless_the_client_has_canceled_the_call(
    rpc: grpc.aio.UnaryUnaryMultiCallable, recorder: CallRecorder
) -> None:
    pending = asyncio.ensure_future(rpc(b"keep"))
    (await wait_for_pending_call(recorder)).respond(b"later")
    assert await pending == b"later"
    canceled = rpc(b"keep")
    call = await wait_for_pending_call(recorder)
    canceled.cancel()  # A client also resets the stream when its deadline passes.
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while not call.has_ended:
            await asyncio.sleep(0.005)
    call.respond(b"nobody hears this")
    assert await rpc(b"and on") == b"and on"


@pytest.mark.parametrize("body", [b"answered at once", b"refuse"])
async def test_call_reset_in_the_same_read_does_not_affect_other_calls(
    listener: Listener, recorder: CallRecorder, body: bytes
) -> None:
    def call(stream: int, body: bytes) -> bytes:
        head = frame(HEADERS, END_HEADERS, stream, request(b"/test.Service/Ask"))
        return head + frame(DATA, END_STREAM, stream, message(body))

    async with conversation(listener.port) as client:
        client.send(call(1, b"keep"))
        pending = await wait_for_pending_call(recorder)
        client.send(call(3, body) + frame(RESET, 0, 3, b"\0\0\0\x08"))
        client.send(call(5, b"next"))
        await client.until(DATA, b"next")
        pending.respond(b"kept")
        await client.until(DATA, b"kept")


async def test_stopping_the_server_fails_pending_calls_with_unavailable(
    rpc: grpc.aio.UnaryUnaryMultiCallable, recorder: CallRecorder, listener: Listener
) -> None:
    pending = asyncio.ensure_future(rpc(b"keep"))
    await wait_for_pending_call(recorder)
    await listener.stop(0.1)
    with pytest.raises(grpc.aio.AioRpcError) as ended:
        await pending
    assert ended.value.code() is StatusCode.UNAVAILABLE


async def test_complete_messages_of_unfinished_requests_count_toward_the_memory_limit(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(grpc_messages.INCOMPLETE_MESSAGES, "max_bytes", 150_000)
    complete = message(bytes(60_000))
    async with conversation(listener.port) as client:
        for stream in (1, 3, 5):
            client.send(frame(HEADERS, END_HEADERS, stream, request(b"/test.Service/Ask")))
            for at in range(0, len(complete), 16_000):
                client.send(frame(DATA, 0, stream, complete[at : at + 16_000]))
        assert (await client.until(HEADERS))[0] == 1, "the slowest gives way"
        client.send(frame(DATA, END_STREAM, 5))
        assert (await client.until(HEADERS))[0] == 5


async def test_multiple_messages_are_rejected_and_non_grpc_requests_reach_the_application(
    listener: Listener,
) -> None:
    path = b"/test.Service/Ask"
    async with conversation(listener.port) as client:
        client.send(frame(HEADERS, END_HEADERS, 1, request(path)))
        client.send(frame(DATA, END_STREAM, 1, message(b"one") + message(b"two")))
        assert (await client.until(HEADERS, b"12"))[0] == 1
        others = (
            request(path).replace(b"application/grpc", b"application/json"),
            request(path).replace(literal(*CONTENT_TYPE), literal(CONTENT_TYPE[0], b"application/grpc-web")),
            request(path).replace(literal(b":method", b"POST"), literal(b":method", b"GET")),
        )
        for stream, block in enumerate(others):
            client.send(frame(HEADERS, END_HEADERS | END_STREAM, 2 * stream + 3, block))
            assert (await client.until(DATA, path))[0] == 2 * stream + 3


async def test_oldest_unread_response_is_dropped_at_the_memory_limit(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection.UNSENT_RESPONSES, "max_bytes", 15_000)
    async with conversation(listener.port) as first, conversation(listener.port) as second:
        for client in (first, second):
            client.send(windows(0) + frame(HEADERS, END_HEADERS, 1, request(b"/test.Service/Ask")))
            client.send(frame(DATA, END_STREAM, 1, message(bytes(10_000))))
            await client.until(HEADERS)
        await first.until_closed()
        second.send(windows(20_000))
        await second.until(DATA)
