"""Tests for the h2rpc gRPC client against scripted servers."""

import asyncio

import pytest
import uvloop

from h2rpc.connection import ConnectionLimits, Http2Connection
from h2rpc.grpc_client import Channel
from tests.h2rpc.frames import (
    ACK,
    DATA,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    HEADERS,
    SETTINGS,
    frame,
    literal,
    message,
)
from tests.waiting import HANG_TIMEOUT_S


async def test_responses_that_arrive_together_with_goaway_are_delivered() -> None:
    def encode_response(stream: int) -> bytes:
        head = frame(HEADERS, END_HEADERS, stream, b"\x88" + literal(b"content-type", b"application/grpc"))
        status = frame(HEADERS, END_HEADERS | END_STREAM, stream, literal(b"grpc-status", b"0"))
        return head + frame(DATA, 0, stream, message(b"%d" % stream)) + status

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(frame(SETTINGS, 0, 0))
        received = b""
        while not all(part in received for part in (b"first", b"second", frame(SETTINGS, ACK, 0))):
            received += await reader.read(1 << 16)
        writer.write(encode_response(1) + encode_response(3) + frame(GOAWAY, 0, 0, b"\0\0\0\x03\0\0\0\0"))
        await reader.read()
        writer.close()

    faults: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, fault: faults.append(fault))
    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server, asyncio.timeout(HANG_TIMEOUT_S):
        port = server.sockets[0].getsockname()[1]
        channel = Channel(f"127.0.0.1:{port}", None, ConnectionLimits(), 1 << 20)
        first = await channel.call("/test.Service/Ask")
        second = await channel.call("/test.Service/Ask")
        first.write(b"first", last=True)
        second.write(b"second", last=True)
        assert [await call.read() for call in (first, second)] == [b"1", b"3"]
        assert [await call.read() for call in (first, second)] == [None, None]
        channel.close()
    assert not faults


async def test_concurrent_first_calls_leave_no_connection_after_closing() -> None:
    connections: list[Http2Connection] = []

    class RecordingChannel(Channel):
        async def _connect(self) -> Http2Connection:
            connection = await super()._connect()
            connections.append(connection)
            return connection

    server = await asyncio.get_running_loop().create_server(asyncio.Protocol, "127.0.0.1", 0)
    async with server, asyncio.timeout(HANG_TIMEOUT_S):
        port = server.sockets[0].getsockname()[1]
        channel = RecordingChannel(f"127.0.0.1:{port}", None, ConnectionLimits(), 1 << 20)
        calls = await asyncio.gather(*(channel.call("/test.Service/Ask") for _ in range(3)))
        await asyncio.sleep(0)
        assert not any(call.ended.is_set() for call in calls)

        channel.close()
        assert connections and all(connection.transport.is_closing() for connection in connections)


def test_connect_canceled_just_as_it_succeeds_causes_no_later_errors(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Canceling a connection attempt just as it succeeds does not cause an error later.

    In that case, uvloop closes the connection and notifies only the task that was waiting for the connection.
    """
    created: list[Http2Connection] = []
    connection_made = Http2Connection.connection_made

    def cancelled_while_connecting(self: Http2Connection, transport: asyncio.BaseTransport) -> None:
        connection_made(self, transport)
        created.append(self)
        self.loop.call_soon(dialing.cancel)

    async def dial() -> None:
        nonlocal dialing
        asyncio.get_running_loop().set_exception_handler(lambda _, fault: faults.append(fault))
        server = await asyncio.start_server(lambda _reader, _writer: None, "127.0.0.1", 0)
        async with server, asyncio.timeout(HANG_TIMEOUT_S):
            port = server.sockets[0].getsockname()[1]
            channel = Channel(f"127.0.0.1:{port}", None, ConnectionLimits(), 1 << 20)
            dialing = asyncio.create_task(channel.call("/test.Service/Ask"))
            await asyncio.wait([dialing])
            assert dialing.cancelled()
            (connection,) = created
            connection.engine.ping()
            connection.flush_soon()
            await asyncio.sleep(0.01)

    dialing: asyncio.Task[object]
    faults: list[object] = []
    monkeypatch.setattr(Http2Connection, "connection_made", cancelled_while_connecting)
    uvloop.run(dial())
    assert not faults
