"""Tests the framing of HTTP/1.1 requests, with and without the handler that bypasses ASGI."""

import asyncio
import re
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from random import Random

import pytest

from h2rpc import http1
from h2rpc.asgi import Receive, Scope, Send
from h2rpc.connection import ConnectionLimits
from h2rpc.http1_request import Http1Request
from h2rpc.listener import Listener, ListenerConfig
from tests.h2rpc.frames import response_to
from tests.waiting import HANG_TIMEOUT_S

HIDDEN = b"GET /hidden HTTP/1.1\r\nHost: a\r\n\r\n"
LAST = b"GET /last HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
UPGRADE = b"Connection: Upgrade\r\nUpgrade: h2c\r\n"
CHUNKED = b"Transfer-Encoding: chunked\r\n"
PATIENT = ListenerConfig(client_timeout_s=60)


class Server:
    """Records the path and body of each request. Small POST requests bypass ASGI."""

    def __init__(self) -> None:
        self.seen: list[tuple[bytes, bytes]] = []
        self.header_names: set[bytes] = set()
        self.small: list[Http1Request] = []
        self.listener: Listener

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        body = b""
        while (event := await receive())["type"] == "http.request":
            body += event["body"]
            if not event["more_body"]:
                self.seen.append((scope["raw_path"], body))
                break
        self.header_names |= {name for name, _ in scope["headers"]}
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"<%s>" % scope["raw_path"]})

    def serve_small(self, request: Http1Request) -> bool:
        self.small.append(request)
        self.seen.append((request.target, b"".join(request.body)))
        if request.target == b"/large":
            request.respond(200, b"", bytes(1 << 20))
        elif request.target == b"/task":
            request.run(self._wait)
        elif request.target != b"/held":
            asyncio.get_running_loop().call_soon(request.respond, 200, b"", b"<%s>" % request.target)
        return True

    async def _wait(self) -> None:
        try:
            self.seen.append((b"started", b""))
            await asyncio.Event().wait()
        finally:
            self.seen.append((b"cancelled", b""))

    async def wait_for(self, count: int) -> None:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while len(self.seen) < count:
                await asyncio.sleep(0.001)


@asynccontextmanager
async def serving(config: ListenerConfig = PATIENT) -> AsyncIterator[Server]:
    server = Server()
    server.listener = Listener(server, "127.0.0.1", 0, config=config, small_request=server.serve_small)
    await server.listener.start()
    try:
        yield server
    finally:
        await server.listener.stop(0)


def post(path: bytes, body: bytes = b"", fields: bytes = b"") -> bytes:
    return b"POST %s HTTP/1.1\r\nHost: a\r\n%sContent-Length: %d\r\n\r\n%s" % (path, fields, len(body), body)


def post_chunks(path: bytes, chunks: Sequence[bytes], fields: bytes = b"", trailers: bytes = b"") -> bytes:
    body = b"".join(b"%x;name=value\r\n%s\r\n" % (len(chunk), chunk) for chunk in chunks)
    return b"POST %s HTTP/1.1\r\nHost: a\r\n%s%s\r\n%s0\r\n%s\r\n" % (path, fields, CHUNKED, body, trailers)


@pytest.mark.parametrize("seed", range(12))
async def test_requests_are_framed_the_same_however_the_bytes_are_split(seed: int) -> None:
    """Bodies contain blank lines and whole requests, which must never be served as requests."""
    random = Random(seed)
    expected, stream = [], b""
    for number in range(15):
        path, fields = b"/%d" % number, random.choice((b"", b"", UPGRADE))
        chunks = random.choices((HIDDEN, b"\r\n\r\n", b"\n", b"0\r\n\r\n", b"x"), k=random.randrange(4))
        if random.random() < 0.5:
            stream += post(path, b"".join(chunks), fields)
        else:
            stream += post_chunks(path, chunks, fields, random.choice((b"", b"Authorization: late\r\n")))
        expected.append((path, b"".join(chunks)))
    stream += LAST + HIDDEN
    async with serving() as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.listener.port)
        writer.write(stream[:30])
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while not (opened := [one for one in server.listener._open if isinstance(one, http1.Http1)]):
                await asyncio.sleep(0.001)
            at = 30
            while at < len(stream):  # A socket could join the parts again.
                size = random.randint(1, (1, 3, 40, 5_000)[seed % 4])
                opened[0].data_received(stream[at : at + size])
                at += size
                await asyncio.sleep(0)
            received = await reader.read()
        writer.close()
    assert server.seen == [*expected, (b"/last", b"")]
    assert re.findall(rb"<(.*?)>", received) == [path for path, _ in server.seen]
    assert b"authorization" not in server.header_names, "a trailer is not a header"


@pytest.mark.parametrize(
    "rest",
    [
        b"Content-Length: 5\r\n" + CHUNKED + b"\r\n0\r\n\r\n",
        CHUNKED + b"Content-Length: 5\r\n\r\n0\r\n\r\n",
        UPGRADE + CHUNKED + b"Content-Length: 5\r\n\r\n0\r\n\r\n",
        b"Content-Length: 0\r\nContent-Length: 33\r\n\r\n",
        b"Content-Length: +0\r\n\r\n",
        b"Content-Length: 0 0\r\n\r\n",
        b"Content-Length: 0, 0\r\n\r\n",
        b"Content-Length:\r\n\r\n",
        b"Content-Length : 0\r\n\r\n",
        b"Content-Length: 18446744073709551616\r\n\r\n",
        b"Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n",
        b"Transfer-Encoding: identity\r\n\r\n",
        b"Transfer-Encoding:\r\nContent-Length: 0\r\n\r\n",
        CHUNKED + CHUNKED + b"\r\n0\r\n\r\n",
        b"x: y\r\n Content-Length: 33\r\n\r\n",
        b"x: y\nContent-Length: 0\r\n\r\n",
        b"x: y\rContent-Length: 0\r\n\r\n",
        b"x: \0\r\n\r\n",
        b"Host: b\r\n\r\n",
        CHUNKED + b"\r\n1\r\nxy\r\n0\r\n\r\n",
        CHUNKED + b"\r\n1\nx\r\n0\r\n\r\n",
        CHUNKED + b"\r\n0x0\r\n\r\n",
        CHUNKED + b"\r\n0\r\n\n",
    ],
)
async def test_ambiguous_framing_is_rejected_and_closes_the_connection(rest: bytes) -> None:
    async with serving() as server:
        received = await response_to(
            server.listener.port, b"POST / HTTP/1.1\r\nHost: a\r\n" + rest + HIDDEN, 60
        )
    assert received.startswith(b"HTTP/1.1 400 ") and received.count(b"HTTP/1.1") == 1
    assert not server.seen


@pytest.mark.parametrize(
    "request_text",
    [
        b"GET /" + b"x" * 70_000,
        b"GET / HTTP/1.1\r\n" + b"a: b\r\n" * 12_000,
        b"\r\n" * 35_000,
        post_chunks(b"/", [b"x"], trailers=b"a: b\r\n" * 15_000),
        post_chunks(b"/", [b"x"]).replace(b"value", b"v" * 90_000),
    ],
    ids=["target", "headers", "empty lines", "trailers", "chunk extension"],
)
async def test_oversized_part_outside_the_body_is_rejected(request_text: bytes) -> None:
    async with serving() as server:
        received = await response_to(server.listener.port, request_text, 60)
    assert received[:12] in (b"", b"HTTP/1.1 431") and not server.seen


@pytest.mark.parametrize(
    ("request_text", "is_authenticated", "is_small"),
    [
        (post(b"/", b"body"), True, True),
        (post(b"/", b"body"), False, False),
        (post(b"/", bytes(70_000)), True, False),
        (post(b"/", b"body", b"a: 1\r\nA: 2\r\n"), True, False),
        (post_chunks(b"/", [b"body"]), True, False),
    ],
    ids=["small", "unauthenticated", "large", "repeated header", "chunked"],
)
async def test_only_small_plain_requests_bypass_the_application(
    request_text: bytes, is_authenticated: bool, is_small: bool
) -> None:
    async with serving(ListenerConfig(is_authenticated=lambda _: is_authenticated)) as server:
        assert (await response_to(server.listener.port, request_text + LAST, 60)).count(b" 200 OK") == 2
    assert bool(server.small) == is_small


async def test_head_and_http_10_responses_have_no_chunks() -> None:
    async with serving() as server:
        requests = b"HEAD /head HTTP/1.1\r\nHost: a\r\n\r\nGET /old HTTP/1.0\r\n\r\n" + HIDDEN
        received = await response_to(server.listener.port, requests, 60)
    assert received == b"HTTP/1.1 200 OK\r\n\r\nHTTP/1.1 200 OK\r\nconnection: close\r\n\r\n</old>"


async def test_client_that_expects_continue_is_asked_for_the_body() -> None:
    async with serving() as server, asyncio.timeout(HANG_TIMEOUT_S):
        reader, writer = await asyncio.open_connection("127.0.0.1", server.listener.port)
        writer.write(post(b"/", b"body", b"Expect: 100-continue\r\n")[:-4])
        assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        writer.write(b"body")
        await reader.readuntil(b"</>")
        writer.close()
    assert server.seen == [(b"/", b"body")]


async def test_pipelined_requests_wait_while_responses_are_unread() -> None:
    async with serving(ListenerConfig(limits=ConnectionLimits(ping_s=0.2))) as server:
        with socket.create_connection(("127.0.0.1", server.listener.port)) as client:
            client.sendall(post(b"/large") * 200)
            await server.wait_for(1)
            async with asyncio.timeout(HANG_TIMEOUT_S):
                while server.listener.connections_count:
                    await asyncio.sleep(0.01)
    assert len(server.seen) < 50


@pytest.mark.usefixtures("stall_free_clock")
async def test_idle_connection_is_closed_but_a_waiting_one_is_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http1, "_IDLE_S", 0.1)
    async with serving(ListenerConfig(limits=ConnectionLimits(ping_s=0.3))) as server:
        waiting = asyncio.ensure_future(response_to(server.listener.port, post(b"/held"), 60))
        await server.wait_for(1)
        assert (await response_to(server.listener.port, post(b"/idle"), 60)).endswith(b"</idle>")
        server.small[0].respond(200, b"", b"late")
        assert (await waiting).endswith(b"late")


async def test_graceful_stop_waits_for_a_small_request_and_announces_the_close() -> None:
    async with serving() as server:
        waiting = asyncio.ensure_future(response_to(server.listener.port, post(b"/held"), 60))
        await server.wait_for(1)
        stopping = asyncio.ensure_future(server.listener.stop(60))
        await asyncio.sleep(0)
        server.small[0].respond(200, b"", b"late")
        assert await waiting == b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 4\r\n\r\nlate"
        await stopping


@pytest.mark.parametrize("is_stopped", [False, True])
async def test_task_of_a_small_request_is_cancelled_by_a_disconnect_or_a_stop(is_stopped: bool) -> None:
    async with serving() as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.listener.port)
        writer.write(post(b"/task"))
        await server.wait_for(2)
        if is_stopped:
            await server.listener.stop(0)
            assert (await reader.read()).startswith(b"HTTP/1.1 503 ")
        writer.close()
        await server.wait_for(3)


@pytest.mark.linux
async def test_short_tcp_info_is_treated_as_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    """QEMU's user mode, which runs images of other architectures, returns only four bytes."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        transport, _ = await asyncio.get_running_loop().create_connection(
            asyncio.Protocol, *listener.getsockname()
        )
        assert http1._socket_send_counts(transport) is not None
        monkeypatch.setattr(socket.socket, "getsockopt", lambda *_: bytes(4))
        assert http1._socket_send_counts(transport) is None
        transport.abort()
