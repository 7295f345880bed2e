"""Helpers to build and read raw HTTP/2 frames, including invalid ones (RFC 9113 §4.1, §6)."""

import asyncio
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from tests.waiting import HANG_TIMEOUT_S

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RESET, SETTINGS, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = 0, 1, 3, 4, 6, 7, 8, 9
END_STREAM, ACK, END_HEADERS = 1, 1, 4


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return struct.pack(">I", len(payload))[1:] + bytes((kind, flags)) + struct.pack(">I", stream) + payload


OPENING = PREFACE + frame(SETTINGS, 0, 0)


def literal(name: bytes, value: bytes) -> bytes:
    """Encode a header field as an HPACK literal without indexing (RFC 7541 §6.2.2)."""
    return b"\0" + _length(name) + name + _length(value) + value


def repeated_field(count: int) -> bytes:
    """Encode ``count`` equal header fields. Each repetition is one byte that refers to the HPACK table."""
    return b"\x40\x02ab\x02cd" + b"\xbe" * (count - 1)


def _length(text: bytes) -> bytes:
    """Encode the length of ``text`` as an HPACK integer with a 7-bit prefix (RFC 7541 §5.1)."""
    if len(text) < 127:
        return bytes((len(text),))
    rest, encoded = len(text) - 127, b"\x7f"
    while rest >= 128:
        encoded += bytes((rest % 128 | 128,))
        rest //= 128
    return encoded + bytes((rest,))


def request(path: bytes, *more: tuple[bytes, bytes]) -> bytes:
    """Return the header block of a gRPC call to ``path``, with the extra fields in ``more``."""
    fields = (
        (b":method", b"POST"),
        (b":scheme", b"http"),
        (b":path", path),
        (b":authority", b"localhost"),
        (b"te", b"trailers"),
        (b"content-type", b"application/grpc"),
        *more,
    )
    return b"".join(literal(*field) for field in fields)


def message(body: bytes) -> bytes:
    """Return ``body`` as an uncompressed, length-prefixed gRPC message."""
    return struct.pack(">BI", 0, len(body)) + body


class Conversation:
    """A raw HTTP/2 client connection that reads one frame at a time."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self.send = writer.write

    async def until(
        self, kind: int, containing: bytes = b"", timeout_s: float = HANG_TIMEOUT_S
    ) -> tuple[int, bytes]:
        """Skip to the next frame of type ``kind`` whose payload includes ``containing``.

        Returns:
            The frame's stream ID and payload.
        """
        async with asyncio.timeout(timeout_s):
            while True:
                head = await self._reader.readexactly(9)
                payload = await self._reader.readexactly(int.from_bytes(head[:3], "big"))
                if head[3] == kind and containing in payload:
                    return int.from_bytes(head[5:], "big"), payload

    async def until_closed(self) -> None:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            await self._reader.read()


@asynccontextmanager
async def conversation(port: int) -> AsyncIterator[Conversation]:
    """Open a connection to ``port``, and send the client preface and an empty SETTINGS frame."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(OPENING)
    try:
        yield Conversation(reader, writer)
    finally:
        writer.close()


async def response_to(port: int, data: bytes, timeout_s: float = HANG_TIMEOUT_S) -> bytes:
    """Send ``data`` on a new connection, and return all bytes received until the server closes it.

    Raises:
        TimeoutError: If the server does not close the connection within ``timeout_s`` seconds.
    """
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    received = b""
    try:
        async with asyncio.timeout(timeout_s):
            with suppress(ConnectionError):
                writer.write(data)
                while more := await reader.read(1 << 16):
                    received += more
    finally:
        writer.close()
    return received


def windows(size: int) -> bytes:
    """Return frames that set the stream windows to ``size`` and add ``size`` to the connection window."""
    settings = frame(SETTINGS, 0, 0, struct.pack(">HI", 4, size))
    return settings + (frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", size)) if size else b"")
