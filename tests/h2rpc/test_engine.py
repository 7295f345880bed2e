"""Tests for the limits on the work that one connection does per event loop iteration."""

import pytest

from h2rpc.engine import MAX_OUTPUT_BYTES, PROTOCOL_ERROR, Headers, Http2Engine
from tests.h2rpc.frames import (
    ACK,
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    OPENING,
    SETTINGS,
    WINDOW_UPDATE,
    frame,
    literal,
    message,
    request,
)

GET = b"\x82\x86\x84\x01\x09localhost"
"""A header block for GET / that uses the HPACK static table (RFC 7541, appendix A)."""
RESPONSE = ((b":status", b"400"), (b"x", b"what is wrong"))


class Requests:
    """A receiver of the HTTP/2 engine's callbacks that records what the engine reports.

    It counts requests and body bytes, and lists the streams that were malformed.
    """

    def __init__(self) -> None:
        self.started = self.data_bytes = 0
        self.malformed: list[int] = []

    def on_headers(self, stream: int, headers: Headers, ended: bool) -> None:
        self.started += 1

    def on_data(self, stream: int, data: bytes, ended: bool) -> None:
        self.data_bytes += len(data)

    def on_closed(self, stream: int, code: int) -> None:
        assert code == PROTOCOL_ERROR
        self.malformed.append(stream)

    def on_pong(self) -> None: ...

    def on_goaway(self) -> None: ...


def engine_of(requests: Requests) -> Http2Engine:
    return Http2Engine(
        requests,
        client=False,
        max_streams=10_000,
        stream_window_bytes=1 << 20,
        connection_window_bytes=8 << 20,
    )


@pytest.mark.parametrize("arriving_bytes", [100_000, 997])
@pytest.mark.parametrize(
    ("block", "body"),
    [(GET, b""), (b"\x82", b""), (request(b"/a"), message(b"x"))],
    ids=["plain", "malformed", "calls"],
)
def test_burst_of_requests_is_read_in_bounded_steps(block: bytes, body: bytes, arriving_bytes: int) -> None:
    requests = Requests()
    engine = engine_of(requests)
    data = OPENING + b"".join(
        frame(HEADERS, END_HEADERS | (0 if body else END_STREAM), stream, block)
        + (frame(DATA, END_STREAM, stream, body) if body else b"")
        for stream in range(1, 6_000, 2)
    )
    unread = b""
    for at in range(0, len(data), arriving_bytes):
        unread += data[at : at + arriving_bytes]
        while unread:
            before = requests.started + len(requests.malformed)
            unread = unread[engine.receive(unread) :]
            engine.take()
            assert requests.started + len(requests.malformed) - before <= 100
    assert requests.started + len(requests.malformed) == 3_000


def test_bodies_are_read_in_large_chunks() -> None:
    requests = Requests()
    engine = engine_of(requests)
    engine.widen_window()
    engine.take()  # Flush the SETTINGS frame that announces the larger windows.
    data = OPENING + frame(SETTINGS, ACK, 0) + frame(HEADERS, END_HEADERS, 1, request(b"/a"))
    data += frame(DATA, 0, 1, bytes(16_000)) * 60
    iterations = 0
    while data:
        data = data[engine.receive(data) :]
        iterations += 1
    assert requests.data_bytes == 960_000
    assert iterations <= 61


def test_malformed_requests_get_their_responses_in_one_write() -> None:
    requests = Requests()
    engine = engine_of(requests)
    engine.receive(OPENING)
    engine.take()
    numbers = range(1, 100, 2)
    data = b"".join(frame(HEADERS, END_HEADERS | END_STREAM, one, b"\x82") for one in numbers)
    while data:
        data = data[engine.receive(data) :]
    received = engine.replace_resets(engine.take(), requests.malformed, RESPONSE)
    block = b"".join(literal(*field) for field in RESPONSE)
    assert received == b"".join(frame(HEADERS, END_HEADERS | END_STREAM, one, block) for one in numbers)


def test_output_is_taken_in_bounded_chunks_when_windows_are_large() -> None:
    requests = Requests()
    engine = engine_of(requests)
    windows = frame(SETTINGS, 0, 0, b"\0\x04\x7f\xff\xff\xff") + frame(WINDOW_UPDATE, 0, 0, b"\x7f\0\0\0")
    engine.receive(OPENING + windows + frame(HEADERS, END_HEADERS, 1, request(b"/a")))
    engine.respond(1, ((b":status", b"200"),))
    engine.send(1, bytes(8 << 20), end_stream=True)
    sizes = [len(engine.take())]
    while sizes[-1] == MAX_OUTPUT_BYTES:
        sizes.append(len(engine.take()))
    assert sum(sizes) > 8 << 20
