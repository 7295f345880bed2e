"""A load client that writes gRPC calls as raw HTTP/2 frames, at a few microseconds per message.

On a small machine, an ordinary gRPC client would use as much CPU as the servers that it measures. The frame
formats are defined in RFC 9113 §4.1 and §6.
"""

import asyncio
import socket
import struct
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import cast

from benchmarks.support.load import Measurement
from benchmarks.support.security import create_tls_context, list_credentials

_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_DATA, _HEADERS, _RESET, _SETTINGS, _PING, _GOAWAY, _WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
_END_STREAM, _END_HEADERS, _ACK = 1, 4, 1
_MAX_WINDOW = (1 << 31) - 1
_DEFAULT_WINDOW = 65_535
_REFILL_BYTES = 1 << 20


class CallFailed(Exception):
    """A call or its connection failed."""


def _encode_frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return struct.pack(">I", len(payload))[1:] + bytes((kind, flags)) + struct.pack(">I", stream) + payload


def encode_message(body: bytes) -> bytes:
    """Add the gRPC length prefix to a serialized message."""
    return struct.pack(">BI", 0, len(body)) + body


def _encode_literal(name: bytes, value: bytes) -> bytes:
    """Encode a header field without indexing (RFC 7541 §6.2.2)."""
    assert len(name) < 127
    assert len(value) < 127
    return b"\0" + bytes((len(name),)) + name + bytes((len(value),)) + value


def encode_headers(path: str) -> bytes:
    fields = (
        (b":method", b"POST"),
        (b":scheme", b"http"),
        (b":path", path.encode()),
        (b":authority", b"localhost"),
        (b"te", b"trailers"),
        (b"content-type", b"application/grpc"),
        *((name.encode(), value.encode()) for name, value in list_credentials()),
    )
    return b"".join(_encode_literal(name, value) for name, value in fields)


class Connection(asyncio.Protocol):
    """An HTTP/2 client connection.

    It calls `on_end` with the ID and start time of each stream that ends, and `on_data` with the stream ID
    and payload of each DATA frame.
    """

    def __init__(self, on_end: Callable[[int, float], None], on_data: Callable[[int, bytes], None]) -> None:
        self._on_end = on_end
        self._on_data = on_data
        self._transport: asyncio.Transport
        self._received = bytearray()
        self._consumed = 0
        self._send_window = _DEFAULT_WINDOW
        self._waiting: deque[bytes] = deque()
        self._started: dict[int, float] = {}
        self._failure: CallFailed | None = None
        self._next_stream = 1

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        window = struct.pack(">HI", 4, _MAX_WINDOW)
        transport.write(
            _PREFACE
            + _encode_frame(_SETTINGS, 0, 0, window)
            + _encode_frame(_WINDOW_UPDATE, 0, 0, struct.pack(">I", _MAX_WINDOW - _DEFAULT_WINDOW))
        )

    def connection_lost(self, exc: Exception | None) -> None:
        if self._failure is None and self._started:
            self._failure = CallFailed(f"the connection was lost: {exc}")

    def call(self, headers: bytes, body: bytes) -> int:
        """Start a unary call, and return its stream ID."""
        stream = self.open(headers)
        self.send(stream, body, end=True)
        return stream

    def open(self, headers: bytes) -> int:
        stream, self._next_stream = self._next_stream, self._next_stream + 2
        self._started[stream] = time.perf_counter()
        self._transport.write(_encode_frame(_HEADERS, _END_HEADERS, stream, headers))
        return stream

    def send(self, stream: int, body: bytes, *, end: bool = False) -> None:
        """Send up to 16 KiB in one DATA frame."""
        assert len(body) <= 16_384
        self._waiting.append(_encode_frame(_DATA, _END_STREAM if end else 0, stream, body))
        self._flush()

    def close(self) -> None:
        self._started.clear()
        self._transport.close()
        if self._failure is not None:
            raise self._failure

    def _flush(self) -> None:
        ready = []
        while self._waiting and len(self._waiting[0]) - 9 <= self._send_window:
            data = self._waiting.popleft()
            self._send_window -= len(data) - 9
            ready.append(data)
        if ready:
            self._transport.write(b"".join(ready))

    def data_received(self, data: bytes) -> None:
        received = self._received
        received += data
        at, size = 0, len(received)
        while size - at >= 9:
            length = received[at] << 16 | received[at + 1] << 8 | received[at + 2]
            if size - at < 9 + length:
                break
            kind, flags = received[at + 3], received[at + 4]
            stream = int.from_bytes(received[at + 5 : at + 9], "big")
            self._on_frame(kind, flags, stream, received, at + 9, length)
            at += 9 + length
        del received[:at]
        if self._consumed >= _REFILL_BYTES:
            self._transport.write(_encode_frame(_WINDOW_UPDATE, 0, 0, struct.pack(">I", self._consumed)))
            self._consumed = 0

    def _on_frame(self, kind: int, flags: int, stream: int, data: bytearray, at: int, length: int) -> None:
        if kind == _DATA:
            self._consumed += length
            self._on_data(stream, bytes(data[at : at + length]))
        elif kind == _HEADERS:
            if flags & _END_STREAM:
                self._end(stream, bytes(data[at : at + length]))
        elif kind == _WINDOW_UPDATE:
            if stream == 0:
                self._send_window += int.from_bytes(data[at : at + 4], "big")
                self._flush()
        elif kind == _SETTINGS:
            if not flags & _ACK:
                self._transport.write(_encode_frame(_SETTINGS, _ACK, 0, b""))
        elif kind == _PING:
            if not flags & _ACK:
                self._transport.write(_encode_frame(_PING, _ACK, 0, bytes(data[at : at + length])))
        elif kind in (_RESET, _GOAWAY):
            self._failure = CallFailed(f"stream {stream} was reset: {bytes(data[at : at + length])!r}")

    def _end(self, stream: int, _trailers: bytes) -> None:
        started = self._started.pop(stream, None)
        if started is not None:
            self._on_end(stream, started)


async def connect(
    address: str, on_end: Callable[[int, float], None], on_data: Callable[[int, bytes], None]
) -> Connection:
    """Open a connection to ``HOST:PORT``. See `Connection` for the callbacks."""
    host, port = address.rsplit(":", 1)
    loop = asyncio.get_running_loop()
    _, connection = await loop.create_connection(
        lambda: Connection(on_end, on_data), host, int(port), ssl=create_tls_context("h2")
    )
    return connection


async def run_unary_load(
    address: str, path: str, requests: Iterator[bytes], *, callers: int, seconds: float
) -> Measurement:
    """Keep `callers` unary calls in flight on one connection.

    Raises:
        CallFailed: If any call fails.
    """
    headers = encode_headers(path)
    done = asyncio.get_running_loop().create_future()
    active, response_count = callers, 0

    def on_end(_stream: int, started_s: float) -> None:
        nonlocal active
        if measurement.record(started_s):
            connection.call(headers, encode_message(next(requests)))
            return
        active -= 1
        if not active:
            done.set_result(None)

    def on_data(_stream: int, _data: bytes) -> None:
        nonlocal response_count
        response_count += 1

    connection = await connect(address, on_end, on_data)
    measurement = Measurement(seconds)
    for _ in range(callers):
        connection.call(headers, encode_message(next(requests)))
    await asyncio.wait_for(done, seconds + 60)
    connection.close()
    # A failed call has trailers but no message.
    if response_count < measurement.total_units:
        raise CallFailed(
            f"{measurement.total_units - response_count} of {measurement.total_units} calls failed"
        )
    return measurement


def split_messages(data: bytes) -> tuple[list[bytes], bytes]:
    """Return the complete gRPC messages in `data`, and the bytes that follow them."""
    messages, at = [], 0
    while len(data) - at >= 5:
        end = at + 5 + int.from_bytes(data[at + 1 : at + 5], "big")
        if end > len(data):
            break
        messages.append(data[at + 5 : end])
        at = end
    return messages, data[at:]


async def run_stream_load(
    address: str, path: str, requests: Iterator[bytes], *, streams: int, window: int, seconds: float
) -> Measurement:
    """Keep `window` messages in flight on each of `streams` streams, which have separate connections.

    Raises:
        CallFailed: If the server closes a stream.
    """
    measurement = Measurement(seconds)

    async def run_stream() -> None:
        done = asyncio.get_running_loop().create_future()
        sent_s: deque[float] = deque()
        buffer = b""

        def send() -> None:
            connection.send(stream, encode_message(next(requests)))
            sent_s.append(time.perf_counter())

        def on_data(_stream: int, data: bytes) -> None:
            nonlocal buffer
            messages, buffer = split_messages(buffer + data)
            for _ in messages:
                if measurement.record(sent_s.popleft()):
                    send()
            if not sent_s:
                done.set_result(None)

        def on_end(_stream: int, _started_s: float) -> None:
            done.set_exception(CallFailed("the server closed the stream"))

        connection = await connect(address, on_end, on_data)
        stream = connection.open(encode_headers(path))
        for _ in range(window):
            send()
        await asyncio.wait_for(done, seconds + 60)
        connection.close()

    await asyncio.gather(*(run_stream() for _ in range(streams)))
    return measurement
