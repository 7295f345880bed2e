"""Tests that the blocking transport reads every kind of response that a peer or a proxy may send."""

from __future__ import annotations

import socket
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest

from tests.waiting import HANG_TIMEOUT_S
from z4sql.client.errors import Code
from z4sql.client.http_connection import run_blocking
from z4sql.client.transports.base import AttemptFailed
from z4sql.client.transports.http import HttpTransport

pytestmark = pytest.mark.fast

HEAD = b"HTTP/1.1 200 OK\r\ncontent-type: application/proto\r\ncontent-length: %d\r\n\r\n"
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
    return run_blocking(transport.send(address, "/path", b"request", None, 60))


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
        (b"HTTP/1.1 100 Continue\r\n\r\n" + HEAD % 4 + b"body", b"body", False),
        (b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 4\r\n\r\nbody", b"body", True),
        (b"HTTP/1.0 200 OK\r\n\r\nbody", b"body", True),
    ],
    ids=["usual", "empty", "large", "proxy", "chunked", "interim", "close", "until the end"],
)
def test_response_is_read_and_its_connection_reused_if_allowed(
    response: bytes, body: bytes, closes: bool
) -> None:
    with responding([response] * 2, closes=closes) as address, closing(HttpTransport(None)) as transport:
        assert [send(transport, address) for _ in range(2)] == [body] * 2


@pytest.mark.parametrize(
    "response", [b"", (HEAD % 4)[:10], HEAD % 4, HEAD % 4 + b"bod", b"HTTP/1.1 502 Bad Gateway\r\n\r\n"]
)
def test_truncated_response_or_proxy_error_has_an_unknown_outcome(response: bytes) -> None:
    with (
        responding([response], closes=True) as address,
        closing(HttpTransport(None)) as transport,
        pytest.raises(AttemptFailed) as failed,
    ):
        send(transport, address)
    assert failed.value.code is Code.UNAVAILABLE and failed.value.may_have_executed


def test_line_break_in_a_header_is_never_sent() -> None:
    with pytest.raises(ValueError, match="single line"):
        run_blocking(HttpTransport(None).send("127.0.0.1:1", "/", b"", (("authorization", "a\r\nb: c"),), 1))
