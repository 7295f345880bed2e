"""A gRPC test service, with helpers that serve it in-process on h2rpc or on grpcio."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc

from h2rpc.grpc_app import GrpcApp
from h2rpc.listener import Listener, ListenerConfig

CALL_KINDS = ("unary_unary", "unary_stream", "stream_unary", "stream_stream")
SEEN: list[str] = []
"""The events that the long-running test handlers record when they start and stop."""


async def echo(data: bytes, context: Any) -> bytes:
    """Return the request, and echo its x-* metadata in the response headers."""
    provided = tuple(pair for pair in context.invocation_metadata() if pair[0].startswith("x-"))
    if provided:
        await context.send_initial_metadata(provided)
    return data


async def reject(data: bytes, context: Any) -> bytes:
    await context.abort(grpc.StatusCode.NOT_FOUND, data.decode(errors="replace"), (("x-why-bin", b"\0\xff"),))
    raise AssertionError


async def unavailable(_request: object, context: Any) -> None:
    SEEN.append("Unavailable")
    await context.abort(grpc.StatusCode.UNAVAILABLE, "no leader", (("x-why-bin", b"\0\xff"),))


async def fail(_data: bytes, _context: Any) -> bytes:
    raise RuntimeError("a defect")


async def wait(data: bytes, _context: Any) -> bytes:
    SEEN.append("Wait begins")
    try:
        await asyncio.Event().wait()
    except asyncio.CancelledError:
        SEEN.append("Wait ends")
        raise
    return data


async def left(_data: bytes, context: Any) -> bytes:
    return repr(context.time_remaining()).encode()


async def chat(_requests: object, context: Any) -> None:
    while (data := await context.read()) is not grpc.aio.EOF:
        await context.write(data)


async def flood(_data: bytes, context: Any) -> None:
    """Stream 64 KiB messages until the client cancels or disconnects."""
    try:
        while True:
            await context.write(b"x" * 65_536)
    finally:
        SEEN.append("Flood ends")


async def count(requests: AsyncIterator[bytes], _context: Any) -> bytes:
    return str(sum([len(each) async for each in requests])).encode()


async def twice(data: bytes, _context: Any) -> AsyncIterator[bytes]:
    yield data
    yield data


async def ignore(_requests: object, _context: Any) -> None:
    """Handle a call by keeping it open without reading any of its request messages."""
    await asyncio.Event().wait()


HANDLERS = grpc.method_handlers_generic_handler(
    "test.Service",
    {
        **{
            each.__name__.capitalize(): grpc.unary_unary_rpc_method_handler(each)
            for each in (echo, reject, fail, wait, left)
        },
        "Chat": grpc.stream_stream_rpc_method_handler(chat),
        "Ignore": grpc.stream_stream_rpc_method_handler(ignore),
        "Flood": grpc.unary_stream_rpc_method_handler(flood),
        "Twice": grpc.unary_stream_rpc_method_handler(twice),
        "Count": grpc.stream_unary_rpc_method_handler(count),
        "Number": grpc.unary_unary_rpc_method_handler(echo, int),
        **{
            f"Unavailable_{kind}": getattr(grpc, f"{kind}_rpc_method_handler")(unavailable)
            for kind in CALL_KINDS
        },
    },
)


@asynccontextmanager
async def serving(
    config: ListenerConfig | None = None, tls: ssl.SSLContext | None = None
) -> AsyncIterator[Listener]:
    """Serve the test service on an ephemeral port, and yield the listener."""
    application = GrpcApp()
    application.add_generic_rpc_handlers((HANDLERS,))
    listener = Listener(application, "127.0.0.1", 0, tls, config or ListenerConfig())
    await listener.start()
    try:
        yield listener
    finally:
        await listener.stop(0)


@asynccontextmanager
async def served_by(server: str) -> AsyncIterator[str]:
    """Serve the test service on h2rpc ("own") or on "grpcio", and yield its address."""
    if server == "own":
        async with serving() as listener:
            yield f"127.0.0.1:{listener.port}"
        return
    peer = grpc.aio.server(options=(("grpc.max_receive_message_length", 16 << 20),))
    peer.add_generic_rpc_handlers((HANDLERS,))
    port = peer.add_insecure_port("127.0.0.1:0")
    await peer.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await peer.stop(0)
