"""Clients that try to make a peer hold as much memory as possible, on each of its ports."""

import asyncio
import gzip
import ssl
import struct
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest

from tests.h2rpc.frames import (
    ACK,
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    OPENING,
    PING,
    frame,
    literal,
    message,
    repeated_field,
    request,
    windows,
)
from z4sql.mysql.wire import packets

WATCH = b"/grpc.health.v1.Health/Watch"
REFLECTION = b"/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"
STREAMS = 32
"""The number of streams that an unauthenticated connection may open."""
_FILLER = bytes(1 << 20)


@dataclass(slots=True, frozen=True)
class Attack:
    """The data that each of many connections sends before it stays open."""

    data: bytes
    port: str = "service"
    """The name of a field of `PeerPorts`."""
    uses_tls: bool = True
    is_reading: bool = True
    """True if the client reads HTTP/2 frames and acknowledges pings, and False if it reads nothing."""


def _on_streams(build: Callable[[int], bytes], count: int = STREAMS) -> bytes:
    return b"".join(build(stream) for stream in range(1, 2 * count, 2))


def watch_health(repeats: int, *fields: tuple[bytes, bytes], count: int = STREAMS) -> bytes:
    """Return a connection's frames for `count` health watches that each repeat a header field."""
    headers = request(WATCH, *fields)
    if repeats:
        headers += repeated_field(repeats)

    def watch(stream: int) -> bytes:
        return frame(HEADERS, END_HEADERS, stream, headers) + frame(DATA, END_STREAM, stream, message(b""))

    return OPENING + _on_streams(watch, count)


def _ask_reflection(*, is_compressed: bool) -> bytes:
    """Return reflection requests whose responses cannot be sent, because the flow control window is zero."""
    question = ServerReflectionRequest(file_containing_symbol="z4.Collection")
    body = message(question.SerializeToString()) * 50
    headers = request(REFLECTION)
    if is_compressed:
        question.host = "h" * 4_000
        packed = gzip.compress(question.SerializeToString())
        body = (struct.pack(">BI", 1, len(packed)) + packed) * 20
        headers += literal(b"grpc-encoding", b"gzip")

    def ask(stream: int) -> bytes:
        return frame(HEADERS, END_HEADERS, stream, headers) + frame(DATA, 0, stream, body)

    return OPENING + windows(0) + _on_streams(ask)


def _download(path: bytes, window_bytes: int) -> bytes:
    fields = ((b":method", b"GET"), (b":scheme", b"http"), (b":path", path), (b":authority", b"localhost"))
    headers = b"".join(literal(*field) for field in fields)
    requests = _on_streams(lambda stream: frame(HEADERS, END_HEADERS | END_STREAM, stream, headers))
    return OPENING + windows(window_bytes) + requests


def _leave_requests_open() -> bytes:
    """Return thousands of requests that are rejected and never finished."""
    # After the first request, HPACK's static table and one dynamic entry encode each in four bytes.
    first = b"\x83\x86\x84\x41\x01a"
    following = b"\x83\x86\x84\xbe"

    def open_request(stream: int) -> bytes:
        headers = first if stream == 1 else following
        return frame(HEADERS, END_HEADERS, stream, headers)

    return OPENING + _on_streams(open_request, 2_000)


def _log_in_to_sql() -> bytes:
    """Return a login with a wrong password, which the server delays, and data that waits behind it."""
    login = _sql_login_prefix() + b"user\0\x14" + b"p" * 20
    return bytes(packets.frame(login, 2).data) + _FILLER


def _sql_login_prefix() -> bytes:
    flags = packets.Capabilities
    capabilities = flags.CLIENT_PROTOCOL_41 | flags.CLIENT_SECURE_CONNECTION | flags.CLIENT_SSL
    return struct.pack("<IIB23x", capabilities.value, 0, 45)


def build_attacks(script_path: bytes) -> dict[str, Attack]:
    """Return the attacks that need no token. `script_path` is the path of the console's largest file."""
    # Unknown frames are ignored, so they only fill the receive buffers.
    ignored_frames = frame(0x42, 0, 0, bytes(16 << 10)) * 64
    unfinished_headers = frame(HEADERS, 0, 1, request(WATCH) + repeated_field(1_000))
    http1_head = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n"
    # A ClientHello of 128 KiB, whose last record is missing.
    hello = b"\x01\x02\x00\x00" + bytes(7 * (16 << 10) - 4)
    hello_records = b"".join(
        b"\x16\x03\x01\x40\x00" + hello[at : at + (16 << 10)] for at in range(0, len(hello), 16 << 10)
    )
    http1_download = b"GET %s HTTP/1.1\r\nHost: localhost\r\n\r\n" % script_path
    return {
        "repeated headers": Attack(watch_health(440)),
        "health watches": Attack(watch_health(0)),
        "unread reflection": Attack(_ask_reflection(is_compressed=False)),
        "compressed reflection": Attack(_ask_reflection(is_compressed=True)),
        "unread files": Attack(_download(script_path, 0)),
        "unread socket": Attack(_download(script_path, 1 << 30) + ignored_frames, is_reading=False),
        "receive buffers": Attack(OPENING + ignored_frames + unfinished_headers),
        "unfinished handshake": Attack(hello_records, uses_tls=False, is_reading=False),
        "HTTP/1.1 headers": Attack(http1_head + b"ab:cd\r\n" * 9_000, is_reading=False),
        "HTTP/1.1 files": Attack(http1_download * 10_000, is_reading=False),
        "peer handshake": Attack(hello_records, "peer", uses_tls=False, is_reading=False),
        "peer rejections": Attack(_leave_requests_open() + ignored_frames, "peer"),
        "metrics pages": Attack(_download(b"/metrics", 0), "metrics", uses_tls=False),
        "metrics headers": Attack(
            (http1_head + b"ab:%s\r\n" % (b"v" * 55) * 1_000 + b"\r\n") * 10,
            "metrics",
            uses_tls=False,
            is_reading=False,
        ),
        "SQL login": Attack(_log_in_to_sql(), "sql", is_reading=False),
    }


class Attacker:
    """One connection of an attack.

    Attributes:
        is_done: Set once the peer has read the data or closed the connection. A client that does not read
            cannot know that, and is done when it has written the data.
    """

    def __init__(self, attack: Attack, port: int, tls: ssl.SSLContext) -> None:
        self.is_done = asyncio.Event()
        self._attack = attack
        self._port = port
        self._tls = tls

    async def run(self) -> None:
        """Send the attack, and keep the connection open until the peer closes it or the task is canceled."""
        try:
            reader, writer = await asyncio.open_connection("127.0.0.1", self._port, limit=1 << 10)
            try:
                with suppress(OSError, asyncio.IncompleteReadError):
                    await self._send(reader, writer)
            finally:
                writer.transport.abort()
        finally:
            self.is_done.set()

    async def _send(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        attack = self._attack
        if attack.port == "sql":
            header = await reader.readexactly(4)
            await reader.readexactly(int.from_bytes(header[:3], "little"))
            writer.write(packets.frame(_sql_login_prefix(), 1).data)
        if attack.uses_tls:
            await writer.start_tls(self._tls, server_hostname="localhost")

        writer.write(attack.data)
        if not attack.is_reading:
            self.is_done.set()
            await writer.wait_closed()
            return

        # A ping cannot follow unfinished headers. The peer then closes the silent connection by itself.
        if not attack.data.endswith(repeated_field(1_000)):
            writer.write(frame(PING, 0, 0, bytes(8)))
        while True:
            length, kind, flags, _stream = struct.unpack("!3sBBI", await reader.readexactly(9))
            payload = await reader.readexactly(int.from_bytes(length))
            if kind == PING and flags & ACK:
                self.is_done.set()
            elif kind == PING:
                writer.write(frame(PING, ACK, 0, payload))
