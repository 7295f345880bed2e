"""Tests that the blocking transport reads every kind of response that a peer or a proxy may send."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest
import uvloop

from tests.waiting import HANG_TIMEOUT_S
from z4sql.client.connections.http_connection import run_blocking
from z4sql.client.errors import Code
from z4sql.client.transports.async_http import AsyncHttpTransport
from z4sql.client.transports.base import AttemptFailed
from z4sql.client.transports.http import HttpTransport

HEAD = b"HTTP/1.1 200 OK\r\ncontent-type: application/proto\r\ncontent-length: %d\r\n\r\n"
KINDS = pytest.mark.parametrize("kind", [HttpTransport, AsyncHttpTransport])
LARGE = bytes(range(256)) * 1_000


@contextmanager
def responding(responses: Sequence[bytes], *, closes: bool) -> Iterator[str]:
    """Serve each response on one connection, or on a new connection each if `closes`. Yield the address."""

    def serve() -> None:
        for group in [[response] for response in responses] if closes else [responses]:
            with listening.accept()[0] as connection:
                for response in group:
                    assert connection.recv(1_000).endswith(b"\r\n\r\nrequest"), "it arrives in one piece"
                    connection.sendall(response)

    with socket.create_server(("127.0.0.1", 0)) as listening, ThreadPoolExecutor() as threads:
        listening.settimeout(HANG_TIMEOUT_S)
        serving = threads.submit(serve)
        yield f"127.0.0.1:{listening.getsockname()[1]}"
        serving.result()


def send(transport: HttpTransport, address: str) -> bytes:
    run = asyncio.run if isinstance(transport, AsyncHttpTransport) else run_blocking
    return run(transport.send(address, "/path", b"request", None, 60))


@KINDS
@pytest.mark.parametrize(
    ("response", "body", "closes"),
    [
        (HEAD % 4 + b"body", b"body", False),
        (HEAD % 0, b"", False),
        (HEAD % len(LARGE) + LARGE, LARGE, False),
        (b"HTTP/1.1 200 OK\r\nVia: proxy\r\nContent-Length: 4\r\n\r\nbody", b"body", False),
        (
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nb\r\n3\r\nody\r\n0\r\n\r\n",
            b"body",
            False,
        ),
        (b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(LARGE) + LARGE, LARGE, False),
        (b"HTTP/1.1 100 Continue\r\n\r\n" + HEAD % 4 + b"body", b"body", False),
        (b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 4\r\n\r\nbody", b"body", True),
        (b"HTTP/1.0 200 OK\r\n\r\nbody", b"body", True),
    ],
    ids=["usual", "empty", "large", "proxy", "chunked", "large proxy", "interim", "close", "until the end"],
)
def test_response_is_read_and_its_connection_reused_if_allowed(
    kind: type[HttpTransport], response: bytes, body: bytes, closes: bool
) -> None:
    with responding([response] * 2, closes=closes) as address, closing(kind(None)) as transport:
        assert [send(transport, address) for _ in range(2)] == [body] * 2


@KINDS
@pytest.mark.parametrize(
    "response", [b"", (HEAD % 4)[:10], HEAD % 4, HEAD % 4 + b"bod", b"HTTP/1.1 502 Bad Gateway\r\n\r\n"]
)
def test_truncated_response_or_proxy_error_has_an_unknown_outcome(
    kind: type[HttpTransport], response: bytes
) -> None:
    with (
        responding([response], closes=True) as address,
        closing(kind(None)) as transport,
        pytest.raises(AttemptFailed) as failed,
    ):
        send(transport, address)
    assert failed.value.code is Code.UNAVAILABLE and failed.value.may_have_executed


class LoopWithoutWatchers(asyncio.SelectorEventLoop):
    """A loop that cannot watch sockets, like the default loop of Windows."""

    add_reader = asyncio.AbstractEventLoop.add_reader


@pytest.mark.parametrize("create_loop", [asyncio.new_event_loop, uvloop.new_event_loop, LoopWithoutWatchers])
def test_response_is_awaited_after_each_of_its_bytes(
    create_loop: Callable[[], asyncio.AbstractEventLoop],
) -> None:
    response = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nb\r\n3\r\nody\r\n0\r\n\r\n"
    request = bytes(8 << 20) + b"end"

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            for data in (response, HEAD % 4 + b"body"):
                await reader.readuntil(b"\r\n\r\n")
                assert await reader.readexactly(len(request)) == request
                for byte in data:
                    writer.write(bytes([byte]))
                    await asyncio.sleep(0.001)

    async def call() -> None:
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            with closing(AsyncHttpTransport(None)) as transport:
                for _ in range(2):
                    assert await transport.send(address, "/", request, None, HANG_TIMEOUT_S) == b"body"

    with asyncio.Runner(loop_factory=create_loop) as runner:
        runner.run(call())


@KINDS
def test_greeting_of_a_mysql_server_is_reported_as_the_wrong_port(kind: type[HttpTransport]) -> None:
    greeting = b"L\x00\x00\x00\n8.0.36\x00"
    with (
        responding([greeting], closes=True) as address,
        closing(kind(None)) as transport,
        pytest.raises(AttemptFailed, match="did not respond with HTTP; use a peer's service port"),
    ):
        send(transport, address)


def test_line_break_in_a_header_is_never_sent() -> None:
    with pytest.raises(ValueError, match="single line"):
        run_blocking(HttpTransport(None).send("127.0.0.1:1", "/", b"", (("authorization", "a\r\nb: c"),), 1))
