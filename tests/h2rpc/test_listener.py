"""Tests that a slow, broken or hostile client affects only its own connection to a `Listener`."""

import asyncio
import gc
import re
import resource
import socket
import ssl
import struct
import tempfile
import time
import weakref
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AsyncExitStack, suppress
from itertools import cycle
from pathlib import Path

import grpc
import pytest
import uvloop
from structlog.testing import capture_logs

from h2rpc import asgi, connection, grpc_messages, http1, read_scheduler
from h2rpc import listener as http2_listener
from h2rpc.asgi import Receive, Scope, Send
from h2rpc.connection import ConnectionLimits
from h2rpc.grpc_app import GrpcApp
from h2rpc.listener import ALPN, Listener, ListenerConfig
from tests.h2rpc.echo_app import describe_request
from tests.h2rpc.frames import (
    ACK,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    HEADERS,
    OPENING,
    PING,
    RESET,
    SETTINGS,
    WINDOW_UPDATE,
    conversation,
    frame,
    literal,
    message,
    request,
    response_to,
    windows,
)
from tests.h2rpc.serving import HANDLERS, SEEN, serving
from tests.waiting import HANG_TIMEOUT_S, UNREACHED_TIMEOUT_S
from z4sql.access.certificates import create_certificates
from z4sql.access.tls import TlsFiles, server_context

pytestmark = pytest.mark.slow

ECHO = request(b"/test.Service/Echo")
IGNORE = request(b"/test.Service/Ignore")
MAX_MEMORY_BYTES = 64 << 20
LOCAL = (("grpc.use_local_subchannel_pool", 1),)


def calls(count: int, each: Callable[[int], bytes]) -> bytes:
    return b"".join(each(stream) for stream in range(1, 2 * count, 2))


def header(stream: int, block: bytes = IGNORE, flags: int = END_HEADERS) -> bytes:
    return frame(HEADERS, flags, stream, block)


LARGE = request(b"/", *((b"y", b""),) * 2_500)
ATTACKS = {
    "resets": calls(50_000, lambda stream: header(stream) + frame(RESET, 0, stream, b"\0\0\0\x08")),
    "settings": frame(SETTINGS, 0, 0, b"\0\x04\0\0\xff\xff") * 200_000,
    "pings": frame(PING, 0, 0, b"12345678") * 200_000,
    "empty data": header(1) + frame(DATA, 0, 1) * 200_000,
    "empty windows": frame(WINDOW_UPDATE, 0, 0, b"\0\0\0\0"),
    "continuations": header(1, flags=0) + frame(CONTINUATION, 0, 1, b"") * 200_000,
    "a header bomb": header(1, request(b"/", (b"x", b"x" * 4_000)), END_HEADERS)
    + calls(1_000, lambda stream: header(stream + 2, LARGE)),
    "one header too large": b"".join(
        (
            header(1, literal(b":method", b"GET"), 0),
            *(frame(CONTINUATION, 0, 1, literal(b"x%d" % part, b"x" * 16_000)) for part in range(8)),
        )
    ),
    "garbage": bytes(range(256)) * 500,
    "a frame too large": b"\xff\xff\xff\0\0\0\0\0\x01",
    "data before a request": frame(DATA, 0, 1, b"x"),
    "compression that cannot be": header(1, b"\xff" * 40),
    "an older stream": header(5) + header(3),
}


@pytest.fixture
async def listener() -> AsyncIterator[Listener]:
    async with serving(ListenerConfig(limits=ConnectionLimits(ping_s=2.0))) as opened:
        yield opened


async def echoed(port: int, data: bytes = b"x") -> bytes:
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", LOCAL) as channel:
        response: bytes = await channel.unary_unary("/test.Service/Echo")(data, timeout=HANG_TIMEOUT_S)
        return response


@pytest.mark.parametrize("attack", ATTACKS.values(), ids=ATTACKS)
async def test_attack_closes_only_its_own_connection(listener: Listener, attack: bytes) -> None:
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10
    async with grpc.aio.insecure_channel(f"127.0.0.1:{listener.port}", LOCAL) as channel:
        method = channel.unary_unary("/test.Service/Echo")
        await method(b"before")
        attacking = asyncio.ensure_future(response_to(listener.port, OPENING + attack, 30))
        while not attacking.done():
            assert await method(b"meanwhile", timeout=HANG_TIMEOUT_S) == b"meanwhile"
        await attacking
    assert (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10) - before < MAX_MEMORY_BYTES


async def test_thousand_open_connections_do_not_block_a_new_client(listener: Listener) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(4_096, hard), hard))
    opened = []
    try:
        for _ in range(1_000):
            reader, writer = await asyncio.open_connection("127.0.0.1", listener.port)
            writer.write(OPENING + header(1) + frame(DATA, 0, 1, b"\0\0\0\xff"))
            opened.append((reader, writer))
        assert await echoed(listener.port) == b"x"
    finally:
        for _, writer in opened:
            writer.close()
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.parametrize(
    ("config", "max_files", "cause"),
    [(ListenerConfig(), 1, "LimitNOFILE"), (ListenerConfig(max_connections=0), 10_000, "of 0 connections")],
)
async def test_dropped_connections_are_logged_once_with_the_limit(
    config: ListenerConfig, max_files: int, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http2_listener, "connection_file_limit", lambda: max_files)
    monkeypatch.setattr(http2_listener, "_WARNING_INTERVAL_S", float("inf"))
    async with serving(config) as listener:
        with capture_logs() as logs:
            for _ in range(3):
                reader, writer = await asyncio.open_connection("127.0.0.1", listener.port)
                assert await reader.read() == b""
                writer.close()

    (warning,) = logs
    assert warning["event"] == "connection_limit_reached" and cause in warning["reason"]


async def test_oldest_unauthenticated_connections_are_evicted_at_the_limit() -> None:
    """At the connection limit, the server closes the oldest unauthenticated connections first.

    In this test, a client counts as authenticated once it has sent the expected token.
    """
    config = ListenerConfig(
        is_authenticated=lambda headers: (b"x-token", b"right") in headers,
        max_unauthenticated_connections=20,
        max_unauthenticated_streams=3,
    )
    async with serving(config) as listener, conversation(listener.port) as known:
        known.send(header(1, request(b"/test.Service/Echo", (b"x-token", b"right"))))
        known.send(frame(DATA, END_STREAM, 1, message(b"known")))
        await known.until(DATA, b"known")
        async with AsyncExitStack() as opened:
            unauthenticated = [
                await opened.enter_async_context(conversation(listener.port)) for _ in range(60)
            ]
            await asyncio.wait_for(
                asyncio.gather(*(one.until_closed() for one in unauthenticated[:40])), timeout=HANG_TIMEOUT_S
            )
            unauthenticated[-1].send(calls(4, header))
            assert await unauthenticated[-1].until(RESET) == (7, b"\0\0\0\x07"), "refused, to be sent again"
            known.send(calls(40, lambda stream: header(stream + 2)))
            known.send(header(99, ECHO) + frame(DATA, END_STREAM, 99, message(b"still here")))
            await known.until(DATA, b"still here")


async def test_connection_limit_leaves_file_descriptors_free(monkeypatch: pytest.MonkeyPatch) -> None:
    """The server accepts fewer connections than the process has file descriptors.

    The storage layer fails permanently if it cannot open a file, so connections must not use up all
    descriptors.
    """
    async with serving() as listener:
        with tempfile.TemporaryFile() as file:
            descriptor_limit = file.fileno() + 60
        monkeypatch.setattr(http2_listener, "connection_file_limit", lambda: descriptor_limit)
        async with AsyncExitStack() as opened:
            for _ in range(100):
                await opened.enter_async_context(conversation(listener.port))
            async with asyncio.timeout(HANG_TIMEOUT_S):
                while listener.connections_count > 60:
                    await asyncio.sleep(0.01)
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while listener.connections_count:
                await asyncio.sleep(0.01)
        assert await echoed(listener.port) == b"x"


async def test_unread_data_of_reset_streams_does_not_exhaust_the_connection_window() -> None:
    limits = ConnectionLimits(max_stream_unread_bytes=60_000, max_unread_bytes=100_000)
    async with serving(ListenerConfig(limits=limits)) as listener, conversation(listener.port) as client:
        for stream in range(1, 41, 2):
            client.send(header(stream) + frame(DATA, 0, stream, b"x" * 10_000) * 6)
            client.send(frame(RESET, 0, stream, b"\0\0\0\x08"))
            client.send(frame(PING, 0, 0, b"%08d" % stream))
            await client.until(PING, b"%08d" % stream)
        client.send(header(41, ECHO) + frame(DATA, END_STREAM, 41, message(b"still here")))
        await client.until(DATA, b"still here")


async def test_mass_cancellation_does_not_close_the_connection(
    listener: Listener,
) -> None:
    async with grpc.aio.insecure_channel(f"127.0.0.1:{listener.port}", LOCAL) as channel:
        chat = channel.stream_stream("/test.Service/Chat")(timeout=HANG_TIMEOUT_S)
        await chat.write(b"before")
        assert await chat.read() == b"before"
        calls = [channel.unary_unary("/test.Service/Wait")(b"", timeout=HANG_TIMEOUT_S) for _ in range(2_000)]
        SEEN.clear()
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while SEEN.count("Wait begins") < len(calls):
                await asyncio.sleep(0.01)
            for call in calls:
                call.cancel()
            while SEEN.count("Wait ends") < len(calls):
                await asyncio.sleep(0.01)
        assert listener.connections_count == 1
        for _ in range(20):
            await chat.write(b"after")
            assert await chat.read() == b"after"
        # If the server had sent GOAWAY, the client would open a second connection for this call.
        assert await channel.unary_unary("/test.Service/Echo")(b"x", timeout=HANG_TIMEOUT_S) == b"x"
        assert listener.connections_count == 1


async def test_incomplete_messages_are_evicted_at_the_memory_limit(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(grpc_messages.INCOMPLETE_MESSAGES, "max_bytes", 150_000)
    started = message(bytes(1 << 20))[:60_000]
    async with conversation(listener.port) as client:
        for stream in (1, 3, 5):
            client.send(header(stream, ECHO))
            for at in range(0, len(started), 16_000):
                client.send(frame(DATA, 0, stream, started[at : at + 16_000]))
        assert (await client.until(HEADERS))[0] == 1, "the slowest gives way"
        assert await echoed(listener.port, bytes(140_000)) == bytes(140_000)


async def test_graceful_stop_serves_requests_sent_before_the_client_saw_goaway() -> None:
    async with serving() as listener, conversation(listener.port) as client:
        client.send(header(1, request(b"/test.Service/Chat")) + frame(DATA, 0, 1, message(b"one")))
        await client.until(DATA, b"one")
        stopping = asyncio.ensure_future(listener.stop(10))
        assert (await client.until(GOAWAY))[1][:4] == b"\x7f\xff\xff\xff"
        _, ping = await client.until(PING)
        client.send(header(3, ECHO) + frame(DATA, END_STREAM, 3, message(b"two")))
        await client.until(DATA, b"two")
        client.send(frame(PING, ACK, 0, ping))
        assert (await client.until(GOAWAY))[1][:4] == b"\0\0\0\x03"
        client.send(frame(DATA, END_STREAM, 1, message(b"three")))
        await client.until(DATA, b"three")
        await client.until_closed()
        await stopping
        with pytest.raises(ConnectionError):
            await asyncio.open_connection("127.0.0.1", listener.port)


async def test_graceful_stop_serves_http1_requests_that_are_not_yet_read() -> None:
    """A graceful stop still serves HTTP/1.1 requests that were sent but that the server has not read.

    The server cannot reject these requests safely, because HTTP/1.1 has no way to tell a client to retry.
    """
    listener = Listener(describe_request, "127.0.0.1", 0)
    await listener.start()
    clients = []
    for _ in range(40):
        client = socket.create_connection(("127.0.0.1", listener.port))
        client.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
        clients.append(client)
    unresponsive = socket.create_connection(("127.0.0.1", listener.port))
    async with asyncio.timeout(HANG_TIMEOUT_S):
        await listener.stop(30)
    for client in clients:
        with client:
            client.settimeout(HANG_TIMEOUT_S)
            assert client.recv(100).startswith(b"HTTP/1.1 200 ")
    unresponsive.close()


async def test_calls_fail_with_unavailable_after_the_grace_period() -> None:
    async with (
        serving() as listener,
        grpc.aio.insecure_channel(f"127.0.0.1:{listener.port}", LOCAL) as channel,
    ):
        chat = channel.stream_stream("/test.Service/Chat")()
        await chat.write(b"x")
        await chat.read()
        await listener.stop(0.1)
        assert await chat.code() is grpc.StatusCode.UNAVAILABLE


async def test_asgi_scope_is_the_same_for_http1_and_http2() -> None:
    listener = Listener(describe_request, "127.0.0.1", 0)
    await listener.start()
    body = b'{"a": 1}'
    lines = (
        b"POST /a%20b?c=%20d HTTP/1.1\r\nHost: localhost\r\nContent-Length: 8\r\nConnection: close\r\n\r\n"
    )
    first = await response_to(listener.port, lines + body)
    async with conversation(listener.port) as client:
        client.send(header(1, request(b"/a%20b?c=%20d", (b"host", b"smuggled"))))
        client.send(frame(DATA, END_STREAM, 1, body))
        _, second = await client.until(DATA)
    assert second == repr(("POST", "/a b", b"c=%20d", [b"localhost"], body, "http", None)).encode()
    assert second in first
    await listener.stop(0)


@pytest.mark.parametrize(
    "request_text",
    [
        b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\nPRI",
        b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\nContent-Length: 6\r\n\r\nhello!",
        b"GET / HTTP/1.1\r\nHost: a\r\n" + b"x: " + b"y" * (1 << 20),
        b"GET / HTTP/1.1\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\nx : y\r\n\r\n",
        b"PRI * HTTP/2.0\r\n\r\nXX",
        b"\x16\x03\x01\x02\0\x01\0",
    ],
    ids=["two lengths", "lengths that differ", "endless headers", "no host", "a space", "no preface", "TLS"],
)
async def test_ambiguous_or_malformed_http1_request_is_rejected(request_text: bytes) -> None:
    reached: list[str] = []

    async def application(scope: Scope, _receive: Receive, _send: Send) -> None:
        reached.append(scope["path"])

    listener = Listener(application, "127.0.0.1", 0, config=ListenerConfig(client_timeout_s=0.3))
    await listener.start()
    received = await response_to(listener.port, request_text)
    await listener.stop(0)
    assert not reached
    assert received[:12] in (b"", b"HTTP/1.1 400", b"HTTP/1.1 431")


async def dropped_after_s(port: int, beginning: bytes, more: bytes = b"") -> float:
    """Act as a slow client, and return the number of seconds until the server disconnects it.

    The client sends ``beginning`` in one piece, and then repeats ``more`` one byte at a time.
    """
    loop = asyncio.get_running_loop()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    started_s = loop.time()
    writer.write(beginning)
    reading = asyncio.ensure_future(reader.read())
    try:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            for byte in cycle(more):
                await asyncio.wait((reading,), timeout=0.05)
                if reading.done():
                    break
                writer.write(bytes((byte,)))
            with suppress(ConnectionError):
                await reading
    finally:
        writer.close()
    return loop.time() - started_s


@pytest.mark.usefixtures("stall_free_clock")
async def test_every_phase_of_a_request_has_a_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """The server disconnects a client that stalls in any phase of a request.

    The slow clients never stop sending, so a timeout that restarted with each byte would never expire.
    """

    async def application(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["path"] == "/unread":
            await send({"type": "http.response.start", "status": 404, "headers": []})
            await send({"type": "http.response.body"})
        else:
            await describe_request(scope, receive, send)

    monkeypatch.setattr("h2rpc.http1._IDLE_S", UNREACHED_TIMEOUT_S)
    listener = Listener(application, "127.0.0.1", 0, config=ListenerConfig(client_timeout_s=2.0))
    await listener.start()
    keeper_reader, keeper = await asyncio.open_connection("127.0.0.1", listener.port)
    keeper.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
    await keeper_reader.readuntil(b"\r\n0\r\n\r\n")
    head = b"POST / HTTP/1.1\r\nHost: a\r\n"
    chunked = head + b"Transfer-Encoding: chunked\r\n\r\n"
    times_s = await asyncio.gather(
        dropped_after_s(listener.port, b""),
        dropped_after_s(listener.port, head),
        dropped_after_s(listener.port, head, b"x"),
        dropped_after_s(listener.port, chunked),
        dropped_after_s(listener.port, chunked.replace(b"/", b"/unread", 1), b"2\r\nxx\r\n"),
    )
    assert min(times_s) > 1, times_s
    reader, writer = await asyncio.open_connection("127.0.0.1", listener.port)
    writer.write(chunked)
    for _ in range(8):
        await asyncio.sleep(0.4)
        writer.write(b"1\r\nx\r\n")
    writer.write(b"0\r\n\r\n")
    assert b"xxxxxxxx" in await reader.readuntil(b"xxxxxxxx"), (
        "a slow body may take longer while it is being read"
    )
    writer.close()
    keeper.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
    assert await keeper_reader.read(15) == b"HTTP/1.1 200 OK", (
        "between requests a connection is kept for long"
    )
    keeper.close()
    await listener.stop(0)


@pytest.mark.parametrize("secured", [False, True], ids=["plain", "TLS"])
@pytest.mark.usefixtures("stall_free_clock")
async def test_client_is_disconnected_when_it_reads_none_of_a_response(secured: bool, tmp_path: Path) -> None:
    """The server disconnects an HTTP/1.1 client that reads nothing of a large response.

    This applies whether or not the application has finished writing the response. A client that reads slowly
    still gets the whole body.
    """
    server_tls = client_tls = None
    if secured:
        create_certificates(tmp_path, ["server"], ["localhost", "127.0.0.1"])
        files = TlsFiles(tmp_path / "server.crt", tmp_path / "server.key", tmp_path / "ca.crt")
        server_tls = server_context(files, alpn=ALPN)
        client_tls = ssl.create_default_context(cafile=files.ca)

    async def application(scope: Scope, _receive: Receive, send: Send) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send(
            {"type": "http.response.body", "body": bytes(8 << 20), "more_body": scope["path"] == "/more"}
        )
        if scope["path"] == "/more":
            await send({"type": "http.response.body", "body": b"more"})

    config = ListenerConfig(client_timeout_s=1.5, limits=ConnectionLimits(ping_s=1.5))
    listener = Listener(application, "127.0.0.1", 0, server_tls, config)
    await listener.start()
    opened = [await asyncio.open_connection("127.0.0.1", listener.port, ssl=client_tls) for _ in range(3)]
    for path, (_, writer) in zip((b"/", b"/more", b"/"), opened, strict=True):
        writer.write(b"GET " + path + b" HTTP/1.1\r\nHost: a\r\n\r\n")
    async with asyncio.timeout(HANG_TIMEOUT_S):
        reader, writer = opened[-1]
        for _ in range(64):
            await reader.readexactly(1 << 17)
            await asyncio.sleep(0.06)
        await reader.readuntil(b"\r\n0\r\n\r\n")
        writer.close()
        while listener.connections_count:
            await asyncio.sleep(0.01)
    for _, writer in opened:
        writer.close()
    await listener.stop(0)


async def test_early_response_reaches_a_client_that_is_still_uploading() -> None:
    """A client that is still uploading receives a response that the server sent before the upload ended.

    Python's urllib reads only after its upload. If the server closed the connection immediately, urllib would
    see a connection reset instead of the response.
    """

    async def application(_scope: Scope, _receive: Receive, send: Send) -> None:
        await send({"type": "http.response.start", "status": 413, "headers": [(b"content-length", b"3")]})
        await send({"type": "http.response.body", "body": b"no!"})

    listener = Listener(application, "127.0.0.1", 0, config=ListenerConfig(client_timeout_s=60))
    await listener.start()
    with socket.create_connection(("127.0.0.1", listener.port), timeout=HANG_TIMEOUT_S) as client:
        body = bytes(32 << 20)
        head = b"POST / HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: %d\r\n\r\n" % len(body)
        await asyncio.to_thread(client.sendall, head + body)
        received = await asyncio.to_thread(client.recv, 1_000)
        assert received.startswith(b"HTTP/1.1 413") and received.endswith(b"no!")
    await listener.stop(0)


async def test_unparsed_body_buffer_stays_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The buffer of received but unparsed body bytes stays small.

    Appending new data copies the whole buffer, so a large buffer would make every read slow.
    """
    monkeypatch.setattr(read_scheduler, "_AUTHENTICATED_BUDGET_S", 1e-4)
    waiting_bytes: list[int] = []

    async def application(_scope: Scope, receive: Receive, send: Send) -> None:
        while (await receive())["more_body"]:
            waiting_bytes.extend(len(one._unparsed) for one in listener._open if isinstance(one, http1.Http1))
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body"})

    listener = Listener(application, "127.0.0.1", 0)
    await listener.start()
    body = bytes(8 << 20)
    head = b"POST / HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: %d\r\n\r\n" % len(body)
    assert b"200" in await response_to(listener.port, head + body, 60)
    await listener.stop(0)
    assert 0 < max(waiting_bytes) < 1 << 20


async def test_pipelined_requests_are_scheduled_one_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pipelined HTTP/1.1 requests get their responses in order, even after a request with a body."""
    parts: list[http1.Http1] = []
    read_part = http1.Http1.read_part

    def counted(connection: http1.Http1) -> bool:
        parts.append(connection)
        return read_part(connection)

    monkeypatch.setattr(http1.Http1, "read_part", counted)
    listener = Listener(describe_request, "127.0.0.1", 0)
    await listener.start()
    requests = [b"GET /%d HTTP/1.1\r\nHost: a\r\n\r\n" % number for number in range(600)]
    requests[7] = b"POST /7 HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\nhello"
    requests[-1] = b"GET /599 HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
    received = await response_to(listener.port, b"".join(requests), 20)
    await listener.stop(0)
    assert re.findall(rb"'/(\d+)'", received) == [b"%d" % number for number in range(600)]
    assert len(parts) >= len(requests)


class Pages:
    """An ASGI application that sends large responses, after ``takes_s`` seconds of busy waiting."""

    SIZE = 100_000

    def __init__(self, takes_s: float = 0.0) -> None:
        self._takes_s = takes_s
        self.count = 0

    async def __call__(self, _scope: Scope, _receive: Receive, send: Send) -> None:
        until_s = time.perf_counter() + self._takes_s
        while time.perf_counter() < until_s:
            pass
        self.count += 1
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": bytes(self.SIZE)})

    async def until(self, count: int) -> None:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while self.count < count:
                await asyncio.sleep(0.001)


def page(stream: int) -> bytes:
    return header(stream, request(b"/page"), END_HEADERS | END_STREAM)


async def test_unread_responses_apply_backpressure_to_new_requests() -> None:
    pages = Pages()
    limits = ConnectionLimits(max_unsent_response_bytes=2 * Pages.SIZE)
    listener = Listener(pages, "127.0.0.1", 0, config=ListenerConfig(limits=limits))
    await listener.start()
    async with conversation(listener.port) as client:
        client.send(windows(0) + calls(50, page))
        await pages.until(3)
        for _ in range(20):
            await response_to(listener.port, b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        assert pages.count - 20 < 10, "others are answered meanwhile"
        client.send(windows(100 * Pages.SIZE))
        reading = asyncio.create_task(client.until_closed())
        await pages.until(70)
        reading.cancel()
    await listener.stop(0)


async def test_slowest_reader_is_disconnected_when_send_buffers_are_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """When unsent responses exceed the memory limit, the server disconnects the slowest reader.

    The limit applies to all connections together. The other clients still receive their responses.
    """
    monkeypatch.setattr(connection.UNSENT_RESPONSES, "max_bytes", 2 * Pages.SIZE)
    pages = Pages()
    listener = Listener(pages, "127.0.0.1", 0)
    await listener.start()
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(conversation(listener.port)) for _ in range(3)]
        for count, client in enumerate(clients, 1):
            client.send(windows(0) + page(1))
            await pages.until(count)
        await clients[0].until_closed()
        for client in clients[1:]:
            client.send(windows(2 * Pages.SIZE))
            await client.until(DATA)
    await listener.stop(0)


async def test_stream_with_the_oldest_unread_body_is_reset_at_the_memory_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """When unread request bodies exceed the memory limit, the stream with the oldest one is reset.

    Unread data can accumulate because a handler may wait for a minute while its client keeps sending.
    """
    monkeypatch.setattr(asgi.UNREAD_BODIES, "max_bytes", 25_000)
    read, cancelled = asyncio.Event(), asyncio.Event()

    async def application(scope: Scope, receive: Receive, _send: Send) -> None:
        try:
            while scope["path"] == "/read":
                await receive()
                read.set()
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    def body(number: int) -> bytes:
        return frame(DATA, 0, number, bytes(10_000))

    listener = Listener(application, "127.0.0.1", 0)
    await listener.start()
    async with conversation(listener.port) as client, asyncio.timeout(HANG_TIMEOUT_S):
        client.send(header(1, request(b"/read")) + body(1))
        await read.wait()
        client.send(b"".join(header(number, request(b"/unread")) + body(number) for number in (3, 5, 7)))
        assert await client.until(RESET) == (3, b"\0\0\0\x0b")
        await cancelled.wait()
        client.send(body(1))
        assert (await client.until(RESET))[0] == 5
    await listener.stop(0)


@pytest.mark.parametrize("path", [b"/answered", b"/given-up"])
async def test_finished_request_is_freed_without_garbage_collection(path: bytes) -> None:
    """Reference counting alone frees a finished request.

    If requests were part of reference cycles, hundreds of megabytes could accumulate before the garbage
    collector ran.
    """
    started: asyncio.Queue[weakref.ref[object]] = asyncio.Queue()

    async def application(scope: Scope, receive: Receive, send: Send) -> None:
        started.put_nowait(weakref.ref(receive.__self__))  # type: ignore[attr-defined]
        if scope["path"] == "/given-up":
            await asyncio.Event().wait()
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"answer"})

    listener = Listener(application, "127.0.0.1", 0)
    await listener.start()
    gc.disable()
    try:
        async with conversation(listener.port) as client, asyncio.timeout(HANG_TIMEOUT_S):
            client.send(header(1, request(path)) + frame(DATA, 0, 1, bytes(10_000)))
            over = await started.get()
            client.send(frame(RESET, 0, 1, b"\0\0\0\x08"))
            while over() is not None:
                await asyncio.sleep(0.01)
    finally:
        gc.enable()
    await listener.stop(0)


async def test_slow_requests_start_in_separate_loop_iterations() -> None:
    pages = Pages(takes_s=0.01)
    listener = Listener(pages, "127.0.0.1", 0)
    await listener.start()
    async with conversation(listener.port) as client:
        client.send(calls(40, page))
        most = 0
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while pages.count < 40:
                before = pages.count
                await asyncio.sleep(0)
                most = max(most, pages.count - before)
        assert most < 5
    await listener.stop(0)


async def test_authenticated_requests_take_priority_over_an_unauthenticated_flood() -> None:
    """Authenticated requests are served ahead of a flood of unauthenticated ones.

    This applies to both HTTP/1.1 and HTTP/2, even if the authenticated request arrives on a new connection.
    """
    grpc_app = GrpcApp()
    grpc_app.add_generic_rpc_handlers((HANDLERS,))
    served_paths: list[str] = []

    async def application(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["http_version"] == "2":
            await grpc_app(scope, receive, send)
        else:
            await describe_request(scope, receive, send)
        served_paths.append(scope["path"])

    def is_authenticated(headers: Iterable[tuple[bytes, bytes]]) -> bool:
        return (b"authorization", b"Bearer right") in headers

    listener = Listener(application, "127.0.0.1", 0, config=ListenerConfig(is_authenticated=is_authenticated))
    await listener.start()
    crowd = [(await asyncio.open_connection("127.0.0.1", listener.port))[1] for _ in range(400)]
    for writer in crowd:
        writer.write(b"GET /crowd HTTP/1.1\r\nHost: a\r\n\r\n" * 20)
    known = b"GET /known HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer right\r\nConnection: close\r\n\r\n"
    async with grpc.aio.insecure_channel(f"127.0.0.1:{listener.port}", LOCAL) as channel:
        calling = channel.unary_unary("/test.Service/Echo")(
            b"x", metadata=(("authorization", "Bearer right"),), timeout=HANG_TIMEOUT_S
        )
        assert b"200" in await response_to(listener.port, known)
        assert await calling == b"x"
    assert served_paths.count("/crowd") < 800, "a few in each turn of the loop, and not all 8000 before"
    for writer in crowd:
        writer.close()
    await listener.stop(0)


async def test_http1_header_size_is_limited() -> None:
    listener = Listener(describe_request, "127.0.0.1", 0)
    await listener.start()
    for size, status in ((60_000, b"200"), (66_000, b"431"), (100_000, b"431")):
        field = b"x: " + b"y" * size
        lines = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n" + field + b"\r\n\r\n"
        assert (await response_to(listener.port, lines))[9:12] == status, size
    await listener.stop(0)


@pytest.mark.parametrize("is_authenticated", [True, False])
async def test_call_with_large_headers_does_not_affect_others_on_its_connection(
    is_authenticated: bool,
) -> None:
    """A call with a 20 kB header does not disturb another call on the same connection.

    Some real authentication tokens are that long.
    """
    config = ListenerConfig(is_authenticated=lambda _headers: is_authenticated)
    async with (
        serving(config) as listener,
        grpc.aio.insecure_channel(f"127.0.0.1:{listener.port}", LOCAL) as channel,
    ):
        chat = channel.stream_stream("/test.Service/Chat")()
        await chat.write(b"x")
        assert await chat.read() == b"x"
        calling = channel.unary_unary("/test.Service/Echo")(b"y", metadata=(("authorization", "t" * 20_000),))
        assert await calling.code() is (grpc.StatusCode.OK if is_authenticated else grpc.StatusCode.UNKNOWN)
        await chat.write(b"z")
        assert await chat.read() == b"z"


def test_immediate_client_reset_leaks_no_connection_and_logs_nothing(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A client that resets its connection right after connecting leaves no open connection or log entry.

    The test uses uvloop, as z4 servers do, because uvloop reports no remote address for such a client.
    """
    uvloop.run(resets())
    assert not caplog.records


async def resets() -> None:
    async with serving() as listener:
        for beginning in (OPENING, b"GET / HTTP/1.1\r\n") * 20:
            client = socket.create_connection(("127.0.0.1", listener.port))
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            client.sendall(beginning)
            client.close()
        assert await echoed(listener.port) == b"x"
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while listener.connections_count:
                await asyncio.sleep(0.01)


@pytest.mark.parametrize("iterations", range(10))
def test_connection_that_is_dropped_while_it_opens_is_not_leaked(
    iterations: int, caplog: pytest.LogCaptureFixture
) -> None:
    """A shutdown or a flood can drop a connection in any iteration of the loop."""

    async def drop_connection() -> None:
        async with serving() as listener:
            with socket.create_connection(("127.0.0.1", listener.port)) as client:
                client.sendall(OPENING)
                for _ in range(iterations):
                    await asyncio.sleep(0)
                listener._drop_oldest_unauthenticated()
        assert listener.connections_count == 0

    uvloop.run(drop_connection())
    assert not caplog.records


async def test_stop_closes_a_client_that_violates_the_protocol_and_does_not_read() -> None:
    async with serving() as listener:
        with socket.create_connection(("127.0.0.1", listener.port)) as client:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
            flood = header(1, request(b"/test.Service/Flood")) + frame(DATA, END_STREAM, 1, message(b""))
            windows = frame(WINDOW_UPDATE, 0, 0, b"\x7f\0\0\0") + frame(WINDOW_UPDATE, 0, 1, b"\x7f\0\0\0")
            client.sendall(OPENING + flood + windows)
            await asyncio.sleep(0.2)
            client.sendall(header(3, request(b"/", *((b"y", b"y" * 60),) * 200)))
            await asyncio.sleep(0.2)
            assert listener.connections_count
            await listener.stop(0)
            async with asyncio.timeout(HANG_TIMEOUT_S):
                while listener.connections_count:
                    await asyncio.sleep(0.01)


async def test_client_certificate_reaches_the_application(tmp_path: Path) -> None:
    create_certificates(tmp_path, ["server", "client"], ["localhost", "127.0.0.1"])
    files = TlsFiles(tmp_path / "server.crt", tmp_path / "server.key", tmp_path / "ca.crt")
    for mutual in (False, True):
        listener = Listener(
            describe_request,
            "127.0.0.1",
            0,
            server_context(files, clients="required" if mutual else "none", alpn=ALPN),
        )
        await listener.start()
        for with_certificate in (False, True):
            context = ssl.create_default_context(cafile=files.ca)
            if with_certificate:
                context.load_cert_chain(tmp_path / "client.crt", tmp_path / "client.key")
            name = await certified_name(listener.port, context)
            assert name == ("" if mutual and not with_certificate else "client" if mutual else "None")
        async with asyncio.timeout(HANG_TIMEOUT_S):
            # asyncio's TLS transport cannot abort a half-closed connection.
            while listener.connections_count:
                await asyncio.sleep(0.01)
        await listener.stop(0)


@pytest.mark.parametrize("wait_s", [0.0, 0.3])
async def test_stop_during_tls_handshakes_closes_all_connections(tmp_path: Path, wait_s: float) -> None:
    create_certificates(tmp_path, ["server"], ["localhost"])
    files = TlsFiles(tmp_path / "server.crt", tmp_path / "server.key", tmp_path / "ca.crt")
    listener = Listener(describe_request, "127.0.0.1", 0, server_context(files, alpn=ALPN))
    await listener.start()
    started = [await asyncio.open_connection("127.0.0.1", listener.port) for _ in range(20)]
    for _, writer in started:
        writer.write(b"\x16\x03\x01\x02\0")
    await asyncio.sleep(wait_s)
    await listener.stop(0)
    assert not listener.connections_count
    for reader, writer in started:
        with suppress(ConnectionError):
            assert await asyncio.wait_for(reader.read(), HANG_TIMEOUT_S) == b""
        writer.close()


async def certified_name(port: int, context: ssl.SSLContext) -> str:
    """Connect over TLS, and return the name that the application reads from the client's certificate.

    Return an empty string if the handshake fails.
    """
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
        writer.write(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        received = await reader.read()
        writer.close()
    except ssl.SSLError, ConnectionError:
        return ""
    return "client" if b"CN=client" in received else "None" if b"None)" in received else ""


@pytest.mark.parametrize("everywhere", ["0.0.0.0", "localhost"])
async def test_ipv4_and_ipv6_are_both_served(everywhere: str) -> None:
    listener = Listener(describe_request, everywhere, 0)
    await listener.start()
    # IPv6 may be supported but disabled.
    has_ipv6 = socket.has_dualstack_ipv6() and " lo\n" in Path("/proc/net/if_inet6").read_text()
    families = (socket.AF_INET, socket.AF_INET6) if has_ipv6 else (socket.AF_INET,)
    for family in families:
        host = "127.0.0.1" if family is socket.AF_INET else "::1"
        reader, writer = await asyncio.open_connection(host, listener.port)
        writer.write(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        assert b"200" in await reader.readline()
        writer.close()
    await listener.stop(0)


async def test_expect_100_continue_gets_an_interim_response() -> None:
    listener = Listener(describe_request, "127.0.0.1", 0)
    await listener.start()
    async with conversation(listener.port) as client:
        client.send(header(1, request(b"/held", (b"expect", b"100-continue"))))
        assert (await client.until(HEADERS, timeout_s=HANG_TIMEOUT_S))[0] == 1, (
            "100, as the answer needs the body"
        )
        client.send(frame(DATA, END_STREAM, 1, b"the body"))
        await client.until(HEADERS)
        assert b"the body" in (await client.until(DATA))[1]
        client.send(header(3) + frame(DATA, 0, 3, b"begun, ") + frame(DATA, END_STREAM, 3, b"ended"))
        await client.until(HEADERS)
        assert b"begun, ended" in (await client.until(DATA))[1], "no unrequested response is sent"
    await listener.stop(0)


@pytest.mark.parametrize("value", [b"Bearer ", b" a", b"a\t", b"a\x01"])
@pytest.mark.parametrize("table_bytes", [4_096, 0])
async def test_malformed_header_gets_the_configured_error_response(value: bytes, table_bytes: int) -> None:
    """A request with a malformed header value gets the error response that is set in the configuration.

    This happens in practice: a shell command sends "Bearer " with a trailing space if its token variable is
    empty.
    """
    words = b"what is wrong, at length: " + b"x" * 200
    response = ((b":status", b"401"), (b"content-type", b"application/grpc"), (b"grpc-message", words))
    async with serving(ListenerConfig(malformed=response)) as listener, conversation(listener.port) as client:
        client.send(frame(SETTINGS, 0, 0, b"\0\x01" + table_bytes.to_bytes(4, "big")))
        client.send(header(1, request(b"/test.Service/Chat", (b"authorization", value))))
        if table_bytes:
            stream, block = await client.until(HEADERS)
            assert (stream, block) == (1, b"".join(literal(*one) for one in response))
            client.send(frame(DATA, END_STREAM, 1, message(b"what is left")))
        else:
            assert await client.until(RESET) == (1, b"\0\0\0\x01")
        client.send(header(3, ECHO) + frame(DATA, END_STREAM, 3, message(b"and on")))
        await client.until(DATA, b"and on")


async def test_early_response_is_sent_well_before_the_stream_reset() -> None:
    """If the server responds before an upload has finished, it waits before resetting the stream.

    While curl is still uploading, it discards a response that arrives together with a stream reset.
    """
    async with (
        serving(ListenerConfig(limits=ConnectionLimits(ping_s=0.8))) as listener,
        conversation(listener.port) as client,
    ):
        client.send(header(1, request(b"/test.Service/Nothing")) + frame(DATA, 0, 1, message(b"more")[:7]))
        assert (await client.until(HEADERS))[0] == 1, "the status"
        client.send(frame(PING, 0, 0, b"12345678"))
        await client.until(PING, b"12345678")
        assert await client.until(RESET) == (1, b"\0\0\0\0")


async def test_flooding_client_that_does_not_read_is_disconnected() -> None:
    async with serving(ListenerConfig(limits=ConnectionLimits(ping_s=0.4))) as listener:
        with socket.create_connection(("127.0.0.1", listener.port)) as client:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
            flood = header(1, request(b"/test.Service/Flood")) + frame(DATA, END_STREAM, 1, message(b""))
            windows = frame(WINDOW_UPDATE, 0, 0, b"\x7f\0\0\0") + frame(WINDOW_UPDATE, 0, 1, b"\x7f\0\0\0")
            client.sendall(OPENING + flood + windows)
            await asyncio.sleep(0.1)
            client.sendall(frame(PING, 0, 0, b"12345678") * 3_000)
            async with asyncio.timeout(HANG_TIMEOUT_S):
                while listener.connections_count:
                    await asyncio.sleep(0.01)


@pytest.mark.parametrize("state", ["idle", "unauthenticated", "open stream"])
@pytest.mark.usefixtures("stall_free_clock")
async def test_only_an_idle_authenticated_client_may_ignore_pings_for_long(state: str) -> None:
    limits = ConnectionLimits(ping_s=0.2, frozen_s=1.0 if state == "idle" else 2 * HANG_TIMEOUT_S)
    config = ListenerConfig(limits=limits, is_authenticated=lambda _: state != "unauthenticated")
    body = b"" if state == "open stream" else frame(DATA, END_STREAM, 1, message(b"x"))
    async with serving(config) as listener, asyncio.timeout(HANG_TIMEOUT_S):
        started_s = asyncio.get_running_loop().time()
        reader, writer = await asyncio.open_connection("127.0.0.1", listener.port)
        writer.write(OPENING + header(1, request(b"/test.Service/Echo")) + body)
        assert await reader.read()
        writer.close()
        assert state != "idle" or asyncio.get_running_loop().time() - started_s > 0.9
