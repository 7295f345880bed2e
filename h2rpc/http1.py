"""An HTTP/1.1 server connection, with timeouts for clients that send slowly or stop reading.

httptools parses the requests. A connection serves one request at a time, and does not parse a pipelined
request until the previous response is complete.
"""

from __future__ import annotations

import asyncio
import fcntl
import re
import socket
import struct
import sys
import termios
from collections.abc import Callable, Iterable
from http import HTTPStatus
from typing import Final, Protocol, cast

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser

from h2rpc.asgi import Application, Scope, tls_extension
from h2rpc.client_memory import STALLED_TRANSPORT_BYTES, ConnectionMemory, estimate_request_bytes
from h2rpc.http1_request import Http1Request
from h2rpc.read_scheduler import ReadScheduler, Share
from h2rpc.sockets import address_text

MAX_HEADER_BYTES: Final = 64 << 10
_MAX_HEADER_FIELDS: Final = 1_024
"""The maximum number of header fields, as in HTTP/2. A field takes far more memory than its text."""
_REQUEST_ID: Final = 0
"""The ID under which the memory of the current request is counted."""
_PART_BYTES: Final = 16 << 10
_MAX_BUFFERED_BYTES: Final = 64 << 10
"""The size of the unread body at which parsing pauses. A small request's body is at most this large."""
_IDLE_S: Final = 120
"""Keep-alive timeout between requests, in seconds.

Proxies keep idle connections for 60 s and Go clients for 90 s. Closing earlier would lose requests in flight.
"""
_BLANK_LINE: Final = b"\r\n\r\n"
_ABSOLUTE_TARGET: Final = re.compile(rb"(?i:https?)://([^/?#@]+)(/[^?]*)?(\?.*)?")
_INT: Final = struct.Struct("i")
_ACKED: Final = struct.Struct("Q")
_ACKED_AT: Final = 120
"""Byte offset of ``tcpi_bytes_acked`` in Linux's ``struct tcp_info``."""

SmallRequest = Callable[[Http1Request], bool]
"""Serves a complete POST request without ASGI, or returns False to leave it to the application.

The request has no repeated header, and its connection is authenticated. The function must not raise.
"""


class Port(Protocol):
    """The interface of the listener that accepted an HTTP/1.1 connection."""

    application: Application
    small_request: SmallRequest
    scheduler: ReadScheduler

    @property
    def client_timeout_s(self) -> float: ...

    @property
    def ping_s(self) -> float: ...

    def authenticate(self, connection: Http1, headers: Iterable[tuple[bytes, bytes]]) -> bool:
        """Mark `connection` as authenticated if `headers` hold valid credentials, and return True if so."""
        ...

    def has_credentials(self, headers: Iterable[tuple[bytes, bytes]]) -> bool:
        """Return True if `headers` hold valid credentials."""
        ...

    def ended(self, connection: Http1) -> None: ...


class _Rejected(Exception):
    """A request that is invalid or ambiguous. The argument is the status of the response."""


class Http1(asyncio.Protocol):
    """The server side of an HTTP/1.1 connection, whose work the `ReadScheduler` runs in small parts."""

    runs_application = True

    def __init__(self, port: Port, share: Share) -> None:
        self.transport: asyncio.Transport
        self.memory: ConnectionMemory
        """The memory that the client makes this connection hold. The listener sets it."""
        self.scheduler = port.scheduler
        self.share = share
        self.client_address = ""
        self.is_write_paused = False
        self.parts_sent = 0
        self._port = port
        self._loop = asyncio.get_running_loop()
        self._shared: Scope = {}
        self._parser = HttpRequestParser(self)
        self._unparsed = bytearray()
        self._request: Http1Request | None = None
        """The request whose body is still arriving or whose response is incomplete."""
        self._target = b""
        self._headers: list[tuple[bytes, bytes]] = []
        self._has_head = self._keep_alive = False
        self._overhead_bytes = 0
        """The bytes parsed since the last message or body data: a head, a chunk header or trailers."""
        self._body_bytes_left: int | None = None
        """The unparsed part of the current request's ``Content-Length``, or None if it is chunked."""
        self._is_scheduled = self._is_read_paused = self._drains = False
        self._timer: asyncio.TimerHandle | None = None
        """The timeout for the part of the request that the client must send next."""
        self._active_s = self._loop.time()
        self._acked_bytes = -1
        self._response_bytes = 0
        """The size of the part of the response body that the current request is sending."""
        self._watch_timer: asyncio.TimerHandle

    # Called by asyncio.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        client = transport.get_extra_info("peername")[:2]
        self.client_address = address_text(client)
        self._shared = {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.3"},
            "scheme": "https" if transport.get_extra_info("ssl_object") else "http",
            "root_path": "",
            "client": client,
            "server": transport.get_extra_info("sockname")[:2],
            "extensions": tls_extension(self.transport),
        }
        self._watch()

    def data_received(self, data: bytes) -> None:
        self._unparsed += data
        self._schedule()
        if not self.memory.is_authenticated:
            self.memory.record_received(len(data))

    def pause_writing(self) -> None:
        self.is_write_paused = True
        # Counting can abort the connection, which the transport does not expect during a write.
        self._loop.call_soon(self._count_output)

    def resume_writing(self) -> None:
        self.is_write_paused = False
        self._count_output()
        if self._request is None:
            self._schedule()
        else:
            self._request.wake()

    def connection_lost(self, exc: Exception | None) -> None:
        self._stop_waiting()
        self._watch_timer.cancel()
        request, self._request = self._request, None
        if request is not None:
            request.on_disconnected()
        self._unparsed.clear()
        self._target, self._headers = b"", []
        del self._parser  # It refers to this object, and the cycle would retain the buffers.
        self._port.ended(self)

    # Called by the listener.

    def drain(self) -> None:
        """Close the connection after the requests that have been received."""
        self._drains = True
        if self._request is not None:
            self._request.keep_alive &= bool(self._unparsed)
        elif not (self._unparsed or self._overhead_bytes):
            self.transport.close()

    def stop_streams(self) -> None:
        if self._request is None or not self._request.cancel():
            self.transport.abort()
        else:
            self._request.keep_alive = False

    def abort(self) -> None:
        self.transport.abort()

    # Called by the request.

    def on_body_read(self) -> None:
        self._schedule()

    def on_response_body(self, size_bytes: int) -> None:
        self._response_bytes = size_bytes
        if not self.memory.is_authenticated:
            self.memory.record_sent(size_bytes)
        self._count_output()

    def on_response_complete(self) -> None:
        """Continue with the next request, or first discard the rest of the body.

        Closing a connection in the middle of a request could lose the response.
        """
        request = self._request
        if request is None:
            return
        if request.is_complete:
            self._finish(request)
        else:
            request.body, request.buffered_bytes = [], 0
            self._stop_waiting()
            self._timer = self._loop.call_later(self._port.client_timeout_s, self.transport.abort)
        if self._unparsed:
            self._loop.call_soon(self._schedule)  # The caller does not expect another request to start.

    # Called by the scheduler.

    def read_part(self) -> bool:
        """Parse a bounded amount of the received data, and return True if more can be parsed now.

        The amount is bounded because a body with thousands of tiny chunks takes a long time to parse. At most
        one request starts, so pipelining gives a client no more time than waiting for each response does.
        """
        if self.transport.is_closing() or not self._unparsed:
            self._unparsed.clear()
            return False
        try:
            if (request := self._request) is None:
                self._read_head()
            else:
                self._read_body(request)
        except HttpParserError:
            self._reject(HTTPStatus.BAD_REQUEST)
        except _Rejected as rejection:
            self._reject(*rejection.args)
        return bool(self._unparsed) and self._can_parse()

    def on_input_drained(self) -> None:
        self._is_scheduled = False
        if self.transport.is_closing():
            return
        if self._unparsed and self._can_parse():
            self._schedule()
            return
        if self._is_read_paused != bool(self._unparsed):
            self._set_read_paused(not self._is_read_paused)
        request = self._request
        if request is None:
            # The head must arrive in full within the timeout.
            if self._overhead_bytes and self._timer is None:
                self._wait_for_client()
        elif not (request.is_complete or request.is_response_complete):
            # For a body, the timeout limits only the gap between reads. The application limits the total.
            self._wait_for_client()

    # Called by the parser.

    def on_url(self, part: bytes) -> None:
        self._target += part

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers.append((name.lower(), value.rstrip(b" \t")))

    def on_headers_complete(self) -> None:
        self._has_head, self._keep_alive = True, self._parser.should_keep_alive()

    def on_body(self, data: bytes) -> None:
        request = self._request
        assert request is not None, "the parser never receives more than a head at the start of a request"
        self._overhead_bytes = 0
        if not request.is_response_complete:
            request.body.append(data)
            request.buffered_bytes += len(data)

    def on_message_complete(self) -> None:
        if self._request is not None:
            self._request.is_complete = True

    def _schedule(self) -> None:
        """Parse the received data now or when the scheduler has time, unless parsing is blocked."""
        if self._is_scheduled:
            return
        if self._unparsed and self._can_parse():
            self._is_scheduled = True
            if not self.scheduler.read(self):
                self._set_read_paused(True)
                return
        self.on_input_drained()

    def _set_read_paused(self, is_paused: bool) -> None:
        if not self.transport.is_closing():
            self._is_read_paused = is_paused
            (self.transport.pause_reading if is_paused else self.transport.resume_reading)()

    def _can_parse(self) -> bool:
        if (request := self._request) is None:
            return not self.is_write_paused
        return not request.is_complete and request.buffered_bytes < _MAX_BUFFERED_BYTES

    def _feed(self, size: int) -> None:
        part = self._unparsed[:size]
        del self._unparsed[:size]
        self._overhead_bytes += len(part)
        if self._overhead_bytes > MAX_HEADER_BYTES and (
            self._request is None or self._body_bytes_left is None
        ):
            raise _Rejected(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE)
        self._parser.feed_data(part)
        if len(self._headers) > _MAX_HEADER_FIELDS:
            raise _Rejected(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE)

    def _count_head(
        self, target: bytes, headers: list[tuple[bytes, bytes]], *, is_authenticated: bool
    ) -> None:
        """Count the current request's head, in place of any earlier part of it."""
        head_bytes = estimate_request_bytes([(b":path", target), *headers])
        self.memory.close_request(_REQUEST_ID)
        self.memory.open_request(_REQUEST_ID, head_bytes, is_authenticated=is_authenticated)

    def _count_output(self) -> None:
        unsent_bytes = self._response_bytes
        if self.is_write_paused:
            unsent_bytes += STALLED_TRANSPORT_BYTES
        self.memory.record_response(_REQUEST_ID, unsent_bytes)
        if self.memory.is_authenticated:
            self.memory.set_buffered(unsent_bytes)

    def _find_blank_line(self, *, may_be_split: bool) -> int:
        """Return how many bytes the parser can take without reading beyond a head or a chunked body.

        Both end with a blank line, which may have started in the previous part if `may_be_split` is True.
        """
        if may_be_split and (at := self._unparsed.find(b"\n", 0, len(_BLANK_LINE) - 1)) >= 0:
            return at + 1
        at = self._unparsed.find(_BLANK_LINE, 0, _PART_BYTES)
        return at + len(_BLANK_LINE) if at >= 0 else _PART_BYTES

    def _read_head(self) -> None:
        """Parse a part of a request's head, and start the request if the head is complete."""
        is_upgrade = False
        try:
            self._feed(self._find_blank_line(may_be_split=self._overhead_bytes > 0))
        except HttpParserUpgrade:
            is_upgrade = True
        if not self._has_head:
            self._count_head(self._target, self._headers, is_authenticated=self.share.is_authenticated)
            return
        parser, named = self._parser, dict(self._headers)
        request = Http1Request(self, parser.get_method(), self._target, self._headers)
        request.version = parser.get_http_version()
        request.keep_alive = self._keep_alive and request.version == "1.1" and not self._drains
        is_unique = len(named) == len(request.headers)
        _check_head(request, named, is_unique=is_unique)
        size = (
            None
            if b"transfer-encoding" in named
            else int(named.get(b"content-length", b"").lstrip(b"0") or 0)
        )
        if is_upgrade:
            # The upgrade is declined, but the parser has skipped the body as if the protocol had changed.
            self._parser, self._headers = HttpRequestParser(self), []
            framing = b"transfer-encoding: chunked" if size is None else b"content-length: %d" % size
            self._parser.feed_data(b"POST / HTTP/1.1\r\n%s\r\n\r\n" % framing)
        self._target, self._headers, self._has_head, self._overhead_bytes = b"", [], False, 0
        self._request, self._body_bytes_left = request, size
        if self._timer is not None:
            self._stop_waiting()
        is_small = size is not None and size <= len(self._unparsed) and size <= _MAX_BUFFERED_BYTES
        if is_small:
            if size:
                self._feed(size)
            request.is_complete = True
        if not self.share.is_authenticated:
            self._port.authenticate(self, request.headers)

        is_authenticated = self._port.has_credentials(request.headers)
        self._count_head(request.target, request.headers, is_authenticated=is_authenticated)
        if self.transport.is_closing():
            return

        may_bypass = is_small and is_unique and self.share.is_authenticated and request.method == b"POST"
        if not (may_bypass and self._port.small_request(request)):
            expectation = named.get(b"expect", b"").lower()
            request.expects_continue = expectation == b"100-continue" and request.version == "1.1"
            # A request that outlived its connection would hold memory that no budget counts.
            request.cancels_on_disconnect = not is_authenticated or request.method in (b"GET", b"HEAD")
            request.serve(self._port.application, self._shared)

    def _read_body(self, request: Http1Request) -> None:
        before_bytes = len(self._unparsed)
        if self._body_bytes_left is None:
            self._feed(self._find_blank_line(may_be_split=True))
            self._target, self._headers = b"", []  # Trailers are ignored.
            if self._has_head:
                raise _Rejected(HTTPStatus.BAD_REQUEST)
        else:
            size = min(self._body_bytes_left, len(self._unparsed), _MAX_BUFFERED_BYTES)
            self._body_bytes_left -= size
            self._feed(size)
        self.memory.record_body(_REQUEST_ID, before_bytes - len(self._unparsed))
        request.wake()
        if request.is_complete:
            self._overhead_bytes = 0
            self._stop_waiting()
            if request.is_response_complete:
                self._finish(request)

    def _finish(self, request: Http1Request) -> None:
        self._request, self._active_s = None, self._loop.time()
        self.memory.close_request(_REQUEST_ID)
        if self._response_bytes:
            self._response_bytes = 0
            self._count_output()
        if not request.keep_alive or (self._drains and not self._unparsed):
            self.transport.close()

    def _reject(self, status: int) -> None:
        """Respond with `status` if no response has started, and close the connection."""
        request = self._request or Http1Request(self, b"", b"", [])
        self._request = None
        self._unparsed.clear()
        request.reject(status)
        request.on_disconnected()
        self.transport.close()

    def _wait_for_client(self) -> None:
        self._stop_waiting()
        self._timer = self._loop.call_later(self._port.client_timeout_s, self._on_request_timeout)

    def _stop_waiting(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_request_timeout(self) -> None:
        if self._unparsed:
            self._wait_for_client()  # The server is causing the delay.
        else:
            self.transport.abort()

    def _watch(self) -> None:
        """Periodically close the connection if it is idle or the client is not reading its response.

        Pings serve the same purpose in HTTP/2.
        """
        waiting, acked = _socket_send_counts(self.transport) or (
            self.transport.get_write_buffer_size(),
            self.parts_sent,
        )
        is_idle = self._request is None and not (self._unparsed or self._overhead_bytes)
        if waiting and acked == self._acked_bytes:
            self.transport.abort()
        elif is_idle and self._loop.time() - self._active_s >= _IDLE_S:
            self.transport.close()
        self._acked_bytes = acked
        self._watch_timer = self._loop.call_later(self._port.ping_s, self._watch)


def _check_head(request: Http1Request, named: dict[bytes, bytes], *, is_unique: bool) -> None:
    """Reject a request that the parser accepts, but that a proxy might interpret differently.

    An absolute target such as ``http://HOST/PATH`` is replaced by its path, and its host overrides the Host
    header (RFC 9112 §3.2.2). `named` holds the headers by name, and `is_unique` is True if none is repeated.
    """
    is_valid = b"host" in named if request.version == "1.1" else request.version == "1.0"
    if not is_unique:
        names = [name for name, _ in request.headers]
        is_valid &= names.count(b"host") <= 1 and names.count(b"transfer-encoding") <= 1
    if (encoding := named.get(b"transfer-encoding")) is not None:
        is_valid &= encoding.lower() == b"chunked" and request.version == "1.1"
        is_valid &= b"content-length" not in named
    if request.target[:1] != b"/":
        if (address := _ABSOLUTE_TARGET.fullmatch(request.target)) is None:
            raise _Rejected(HTTPStatus.BAD_REQUEST)
        request.target = (address[2] or b"/") + (address[3] or b"")
        request.headers = [(b"host", address[1]), *(item for item in request.headers if item[0] != b"host")]
    if not (is_valid and request.target.isascii()):
        raise _Rejected(HTTPStatus.BAD_REQUEST)


def _socket_send_counts(transport: asyncio.Transport) -> tuple[int, int] | None:
    """Return two byte counts for the data written to a socket: not yet acknowledged, and acknowledged.

    Return None if the counts are unavailable. They come from the Linux kernel, because the buffer size that
    asyncio reports for a TLS connection excludes data that is already encrypted.
    """
    connection = transport.get_extra_info("socket")
    if connection is None or sys.platform != "linux":
        return None
    try:
        (waiting,) = _INT.unpack(fcntl.ioctl(connection.fileno(), termios.TIOCOUTQ, bytes(_INT.size)))
        state = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _ACKED_AT + _ACKED.size)
        return waiting, _ACKED.unpack_from(state, _ACKED_AT)[0]
    except (OSError, struct.error):  # QEMU's user mode returns only four bytes of TCP_INFO.
        return None
