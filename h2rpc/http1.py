"""An HTTP/1.1 server connection, with timeouts for clients that send slowly or stop reading.

httptools parses the requests. A connection serves one request at a time, and does not parse a pipelined
request until the previous response is complete.
"""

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
"""Pattern for a target such as ``http://HOST/PATH?QUERY``. The groups are the host, path and query."""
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

        # The parser's callbacks collect the next request's head in these attributes.
        self._target = b""
        self._headers: list[tuple[bytes, bytes]] = []
        self._has_head = False
        self._keep_alive = False

        self._overhead_bytes = 0
        """The bytes parsed since the last message or body data: a head, a chunk header or trailers."""
        self._body_bytes_left: int | None = None
        """The unparsed part of the current request's ``Content-Length``, or None if it is chunked."""

        self._is_scheduled = False
        """True while the scheduler is running this connection or has queued it."""
        self._is_read_paused = False
        self._drains = False
        self._timer: asyncio.TimerHandle | None = None
        """The timeout for the part of the request that the client must send next."""
        self._active_s = self._loop.time()
        self._acked_bytes = -1
        """The client's progress in reading at the previous `_watch`."""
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

        request = self._request
        self._request = None
        if request is not None:
            request.on_disconnected()

        self._unparsed.clear()
        self._target = b""
        self._headers = []
        del self._parser  # It refers to this object, and the cycle would retain the buffers.
        self._port.ended(self)

    # Called by the listener.

    def drain(self) -> None:
        """Close the connection after the requests that have been received."""
        self._drains = True
        if self._request is not None:
            # The connection stays open only if more data, such as a pipelined request, has arrived.
            if not self._unparsed:
                self._request.keep_alive = False
        elif not (self._unparsed or self._overhead_bytes):
            self.transport.close()

    def stop_streams(self) -> None:
        if self._request is not None and self._request.cancel():
            self._request.keep_alive = False  # The connection closes after the response.
        else:
            self.transport.abort()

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
            # The client gets one timeout for the whole rest of the body.
            request.body = []
            request.buffered_bytes = 0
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

        request = self._request
        try:
            if request is None:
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

        # Stop reading while data is waiting that cannot be parsed yet, and resume once there is none.
        is_blocked = bool(self._unparsed)
        if self._is_read_paused != is_blocked:
            self._set_read_paused(is_blocked)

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
        self._has_head = True
        self._keep_alive = self._parser.should_keep_alive()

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
                # The scheduler has queued this connection, and will call `on_input_drained` itself.
                self._set_read_paused(True)
                return
        self.on_input_drained()

    def _set_read_paused(self, is_paused: bool) -> None:
        if self.transport.is_closing():
            return

        self._is_read_paused = is_paused
        if is_paused:
            self.transport.pause_reading()
        else:
            self.transport.resume_reading()

    def _can_parse(self) -> bool:
        request = self._request
        if request is None:
            # A client that is not reading its responses cannot start another request.
            return not self.is_write_paused

        # Data after a complete request belongs to the next one, which must wait for the response.
        return not request.is_complete and request.buffered_bytes < _MAX_BUFFERED_BYTES

    def _feed(self, size: int) -> None:
        """Pass up to `size` received bytes to the parser, and enforce the limits on headers."""
        part = self._unparsed[:size]
        del self._unparsed[:size]

        # All bytes count as overhead until `on_body` resets the count. A body of known length is exempt.
        self._overhead_bytes += len(part)
        if self._overhead_bytes > MAX_HEADER_BYTES:
            is_head_or_chunked = self._request is None or self._body_bytes_left is None
            if is_head_or_chunked:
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
        if may_be_split:
            # The rest of a split blank line has at most three bytes, and ends with a line feed.
            at = self._unparsed.find(b"\n", 0, len(_BLANK_LINE) - 1)
            if at >= 0:
                return at + 1

        at = self._unparsed.find(_BLANK_LINE, 0, _PART_BYTES)
        if at >= 0:
            return at + len(_BLANK_LINE)
        return _PART_BYTES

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

        # Build and validate the request.
        parser = self._parser
        named = dict(self._headers)
        request = Http1Request(self, parser.get_method(), self._target, self._headers)
        request.version = parser.get_http_version()
        request.keep_alive = self._keep_alive and request.version == "1.1" and not self._drains
        is_unique = len(named) == len(request.headers)
        _check_head(request, named, is_unique=is_unique)

        body_bytes: int | None = None  # The size of a chunked body is unknown.
        if b"transfer-encoding" not in named:
            # `int` rejects thousands of digits, even if they are leading zeros.
            digits = named.get(b"content-length", b"").lstrip(b"0")
            body_bytes = int(digits or 0)

        if is_upgrade:
            # The upgrade is declined, but the parser has skipped the body as if the protocol had changed.
            # A new parser gets a head with the same framing, so that it expects the body.
            self._parser = HttpRequestParser(self)
            self._headers = []
            if body_bytes is None:
                framing = b"transfer-encoding: chunked"
            else:
                framing = b"content-length: %d" % body_bytes
            self._parser.feed_data(b"POST / HTTP/1.1\r\n%s\r\n\r\n" % framing)

        # Switch from reading a head to reading this request's body.
        self._target = b""
        self._headers = []
        self._has_head = False
        self._overhead_bytes = 0
        self._request = request
        self._body_bytes_left = body_bytes
        if self._timer is not None:
            self._stop_waiting()

        # A small body that has already arrived is parsed now, so that the request can bypass ASGI.
        is_small = (
            body_bytes is not None and body_bytes <= len(self._unparsed) and body_bytes <= _MAX_BUFFERED_BYTES
        )
        if is_small:
            if body_bytes:
                self._feed(body_bytes)
            request.is_complete = True

        # The connection is authenticated once, but each request's own credentials select its memory budget.
        if not self.share.is_authenticated:
            self._port.authenticate(self, request.headers)
        is_authenticated = self._port.has_credentials(request.headers)
        self._count_head(request.target, request.headers, is_authenticated=is_authenticated)
        if self.transport.is_closing():
            return  # Exceeding a budget can abort this connection.

        may_bypass = is_small and is_unique and self.share.is_authenticated and request.method == b"POST"
        if may_bypass and self._port.small_request(request):
            return

        expectation = named.get(b"expect", b"").lower()
        request.expects_continue = expectation == b"100-continue" and request.version == "1.1"
        # A request that outlived its connection would hold memory that no budget counts.
        request.cancels_on_disconnect = not is_authenticated or request.method in (b"GET", b"HEAD")
        request.serve(self._port.application, self._shared)

    def _read_body(self, request: Http1Request) -> None:
        """Parse a part of the request's body, and finish the request if its response is also complete."""
        before_bytes = len(self._unparsed)
        if self._body_bytes_left is None:
            self._feed(self._find_blank_line(may_be_split=True))

            # Trailers are ignored.
            self._target = b""
            self._headers = []
            if self._has_head:  # The parser has read past the body, through the head of another request.
                raise _Rejected(HTTPStatus.BAD_REQUEST)
        else:
            size = min(self._body_bytes_left, len(self._unparsed), _MAX_BUFFERED_BYTES)
            self._body_bytes_left -= size
            self._feed(size)

        parsed_bytes = before_bytes - len(self._unparsed)
        self.memory.record_body(_REQUEST_ID, parsed_bytes)
        request.wake()

        if request.is_complete:
            self._overhead_bytes = 0
            self._stop_waiting()
            if request.is_response_complete:
                self._finish(request)

    def _finish(self, request: Http1Request) -> None:
        """Release a request that has been both received and answered in full."""
        self._request = None
        self._active_s = self._loop.time()

        self.memory.close_request(_REQUEST_ID)
        if self._response_bytes:
            self._response_bytes = 0
            self._count_output()

        if not request.keep_alive or (self._drains and not self._unparsed):
            self.transport.close()

    def _reject(self, status: int) -> None:
        """Respond with `status` if no response has started, and close the connection."""
        # If the head is invalid, there is no request yet, and an empty one sends the response.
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
        counts = _socket_send_counts(self.transport)
        if counts is None:
            # Without the kernel's counts, the number of writes is the measure of progress.
            counts = (self.transport.get_write_buffer_size(), self.parts_sent)
        waiting_bytes, progress = counts

        is_stalled = waiting_bytes > 0 and progress == self._acked_bytes
        is_idle = self._request is None and not (self._unparsed or self._overhead_bytes)
        if is_stalled:
            self.transport.abort()
        elif is_idle and self._loop.time() - self._active_s >= _IDLE_S:
            self.transport.close()

        self._acked_bytes = progress
        self._watch_timer = self._loop.call_later(self._port.ping_s, self._watch)


def _check_head(request: Http1Request, named: dict[bytes, bytes], *, is_unique: bool) -> None:
    """Reject a request that the parser accepts, but that a proxy might interpret differently.

    An absolute target such as ``http://HOST/PATH`` is replaced by its path, and its host overrides the Host
    header (RFC 9112 §3.2.2). `named` holds the headers by name, and `is_unique` is True if none is repeated.
    """
    if request.version == "1.1":
        if b"host" not in named:
            raise _Rejected(HTTPStatus.BAD_REQUEST)
    elif request.version != "1.0":
        raise _Rejected(HTTPStatus.BAD_REQUEST)

    # A proxy might use another occurrence of a repeated header.
    if not is_unique:
        names = [name for name, _ in request.headers]
        if names.count(b"host") > 1 or names.count(b"transfer-encoding") > 1:
            raise _Rejected(HTTPStatus.BAD_REQUEST)

    # A body whose end is ambiguous could hide another request from a proxy.
    encoding = named.get(b"transfer-encoding")
    if encoding is not None:
        is_chunked = encoding.lower() == b"chunked" and request.version == "1.1"
        if not is_chunked or b"content-length" in named:
            raise _Rejected(HTTPStatus.BAD_REQUEST)

    if request.target[:1] != b"/":
        address = _ABSOLUTE_TARGET.fullmatch(request.target)
        if address is None:
            raise _Rejected(HTTPStatus.BAD_REQUEST)

        host, path, query = address.groups()
        request.target = (path or b"/") + (query or b"")
        other_headers = [(name, value) for name, value in request.headers if name != b"host"]
        request.headers = [(b"host", host), *other_headers]

    if not request.target.isascii():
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
        queue_size = fcntl.ioctl(connection.fileno(), termios.TIOCOUTQ, bytes(_INT.size))
        (waiting_bytes,) = _INT.unpack(queue_size)
        tcp_info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _ACKED_AT + _ACKED.size)
        (acked_bytes,) = _ACKED.unpack_from(tcp_info, _ACKED_AT)
        return waiting_bytes, acked_bytes
    except OSError, struct.error:  # QEMU's user mode returns only four bytes of TCP_INFO.
        return None
