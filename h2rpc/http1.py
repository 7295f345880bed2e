"""HTTP/1.1 support based on uvicorn, with timeouts for clients that send slowly or stop reading."""

from __future__ import annotations

import asyncio
import fcntl
import re
import socket
import struct
import sys
import termios
from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol
from urllib.parse import unquote

import h11
import structlog
from uvicorn import Config
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

from h2rpc.asgi import Application, Event, Receive, Scope, Send, tls_extension
from h2rpc.read_scheduler import HTTP1_REQUEST_S, Metered, ReadScheduler, Share

MAX_HEADER_BYTES: Final = 64 << 10
_FIELD_BYTES: Final = len(": \r\n")
_PART_BYTES: Final = 16 << 10
_RESPONSE_CHUNK_BYTES: Final = 64 << 10
_ABSOLUTE_TARGET: Final = re.compile(rb"(?i:https?)://([^/?#@]+)(/.*)?")
_INT: Final = struct.Struct("i")
_ACKED: Final = struct.Struct("Q")
_ACKED_AT: Final = 120
"""Byte offset of ``tcpi_bytes_acked`` in Linux's ``struct tcp_info``."""

_log = structlog.get_logger()


class Port(Protocol):
    """The interface of the listener that accepted an HTTP/1.1 connection."""

    application: Application
    scheduler: ReadScheduler
    http1: Config
    http1_state: ServerState

    @property
    def client_timeout_s(self) -> float: ...

    @property
    def ping_s(self) -> float: ...

    def authenticate(self, connection: Http1, headers: Iterable[tuple[bytes, bytes]]) -> bool:
        """Mark `connection` as authenticated if `headers` hold valid credentials, and return True if so."""
        ...

    def ended(self, connection: Http1) -> None: ...


class _Flow(FlowControl):
    """Flow control that resumes reading only after all received data has been parsed."""

    def __init__(self, transport: asyncio.Transport, is_parsed: Callable[[], bool]) -> None:
        super().__init__(transport)
        self._is_parsed = is_parsed

    def resume_reading(self) -> None:
        if self._is_parsed():
            super().resume_reading()
        self.read_paused = False


class Http1(H11Protocol):
    """uvicorn's HTTP/1.1 protocol, extended with timeouts and fair scheduling.

    uvicorn alone waits indefinitely for the rest of a request and for a client that stops reading.
    """

    runs_application = True

    def __init__(self, port: Port, share: Share) -> None:
        super().__init__(port.http1, port.http1_state, {})
        self.app = self._serve_request
        self.share = share
        self._port = port
        self._extensions: dict[str, Any] = {}
        self._unparsed = b""
        self._handler: asyncio.Task[Any] | None = None
        self._charged_s = 0.0
        """Estimated cost charged to the scheduler for the latest request, in seconds."""
        self._has_next = False
        """True if a pipelined request is waiting in h11's buffer to be scheduled."""
        self._drains = False
        """True if a graceful shutdown was requested but must wait until the received data has been parsed."""
        self._awaited: object = None
        """The h11 state that identifies which part of a request the client must send next."""
        self._due_s = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._parts_sent = 0
        self._acked_bytes = -1
        self._unsent_timer: asyncio.TimerHandle

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]  # as uvicorn has it
        super().connection_made(transport)
        self.flow = _Flow(transport, lambda: not self._unparsed)
        self._extensions = tls_extension(transport)
        self._watch_unsent()

    def data_received(self, data: bytes) -> None:
        self._unset_keepalive_if_required()  # The data may have to wait for the scheduler.
        is_waiting = bool(self._unparsed) or self._has_next
        self._unparsed += data
        if not is_waiting and not self._port.scheduler.read(self):
            self.transport.pause_reading()

    def read_part(self) -> bool:
        """Parse a bounded amount of the received data, and return True if unparsed data remains.

        The amount is bounded because a body with thousands of tiny chunks takes a long time to parse.
        """
        if self.transport.is_closing():
            self._unparsed = b""
            return False
        before = self.cycle
        if self._has_next:
            self._has_next = False
            self.handle_events()
        else:
            part = self._unparsed[:_PART_BYTES]
            super().data_received(part)
            self._unparsed = self._unparsed[len(part) :]
        self._wait_for_client()
        if self.cycle is not before:
            self._charged_s = self._port.scheduler.charge(HTTP1_REQUEST_S, self.share)
        return bool(self._unparsed)

    def on_response_complete(self) -> None:
        """Finish a response, and submit the next pipelined request, if any, to the `ReadScheduler`.

        Pipelining therefore gives a client no more processing time than waiting for each response does.
        """
        is_finished = self.conn.our_state is self.conn.their_state is h11.DONE
        self._has_next = is_finished and not self.transport.is_closing() and bool(self.conn.trailing_data[0])
        super().on_response_complete()

    def handle_events(self) -> None:
        if not self._has_next:
            super().handle_events()
        elif not self._unparsed and not self._port.scheduler.read(self):
            self.transport.pause_reading()

    def on_input_drained(self) -> None:
        if self._drains:
            self.drain()
        if not (self.flow.read_paused or self.transport.is_closing()):
            self.transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self._stop_waiting()
        self._unsent_timer.cancel()
        super().connection_lost(exc)
        self._port.ended(self)

    def drain(self) -> None:
        self._drains = bool(self._unparsed)
        if not self._drains:
            self.shutdown()

    def stop_streams(self) -> None:
        if self._handler is None:
            self.transport.abort()
        else:
            self._handler.cancel()

    def abort(self) -> None:
        self.transport.abort()

    async def _serve_request(self, scope: Scope, receive: Receive, send: Send) -> None:
        scope["extensions"] = self._extensions
        _rewrite_absolute_target(scope)
        headers = scope["headers"]
        if not self.share.is_authenticated:
            self._port.authenticate(self, headers)
        names = [name for name, _ in headers]
        status = 0
        if scope["path"][:1] != "/" or (b"transfer-encoding" in names and b"content-length" in names):
            # A proxy might interpret these bytes as a different or additional request.
            status = 400
        elif sum(len(name) + len(value) + _FIELD_BYTES for name, value in headers) > MAX_HEADER_BYTES:
            status = 431
        if status:
            await _reject(send, status)
            return

        async def send_event(event: Event) -> None:
            """Send a response event, splitting the body so that each part is subject to backpressure.

            The rest of the request is read before the response completes, because closing a connection in the
            middle of a request could lose the response.
            """
            if event["type"] != "http.response.body":
                await send(event)
                return
            body, more = event.get("body", b""), event.get("more_body", False)
            if not (more or self.cycle.more_body) and len(body) <= _RESPONSE_CHUNK_BYTES:
                self._parts_sent += 1
                await send(event)
                return
            for at in range(0, len(body), _RESPONSE_CHUNK_BYTES):
                part = body[at : at + _RESPONSE_CHUNK_BYTES]
                await send({"type": "http.response.body", "body": part, "more_body": True})
                self._parts_sent += 1
            if not more:
                if self.cycle.more_body:
                    await self._read_rest(receive)
                await send({"type": "http.response.body"})

        self._handler = asyncio.current_task()
        try:
            handler = self._port.application(scope, receive, send_event)
            await Metered(self._port.scheduler, self.share, handler, self._charged_s)
        except asyncio.CancelledError:
            if self.cycle.response_started:
                raise  # uvicorn closes the connection.
            await _reject(send, 503)
        except Exception:
            _log.exception("request_failed", path=scope["path"])  # uvicorn finishes the response.
        finally:
            self._handler = None

    async def _read_rest(self, receive: Receive) -> None:
        """Discard the rest of the request body, and abort the connection if that times out."""
        try:
            async with asyncio.timeout(self._port.client_timeout_s):
                while (await receive()).get("more_body", False):
                    continue
        except TimeoutError:
            self.transport.abort()

    def _wait_for_client(self) -> None:
        """Restart the timeout for the part of the request that the client must send next.

        The headers must arrive in full within ``client_timeout_s``. For a body, that timeout limits only the
        gap between reads, and the application limits the total time. uvicorn's own timer applies between
        requests.
        """
        self._stop_waiting()
        timeout_s, now_s, state = self._port.client_timeout_s, self.loop.time(), self.conn.their_state
        if state is not self._awaited:
            self._awaited = state
            self._due_s = now_s + timeout_s
        if state is h11.IDLE:
            self._timer = self.loop.call_at(self._due_s, self._on_request_timeout)
        elif state is h11.SEND_BODY:
            self._timer = self.loop.call_at(now_s + timeout_s, self._on_request_timeout)

    def _watch_unsent(self) -> None:
        """Periodically check that the client is reading its response, and abort the connection if not.

        Pings serve the same purpose in HTTP/2.
        """
        waiting, acked = _socket_send_counts(self.transport) or (
            self.transport.get_write_buffer_size(),
            self._parts_sent,
        )
        if waiting and acked == self._acked_bytes:
            self.transport.abort()
        self._acked_bytes = acked
        self._unsent_timer = self.loop.call_later(self._port.ping_s, self._watch_unsent)

    def _stop_waiting(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _on_request_timeout(self) -> None:
        if self.flow.read_paused or self._unparsed or self._has_next:  # The server is causing the delay.
            self._wait_for_client()
        else:
            self.transport.abort()


async def _reject(send: Send, status: int) -> None:
    """Send a response with only a status, and close the connection."""
    headers = [(b"connection", b"close")]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body"})


def _rewrite_absolute_target(scope: Scope) -> None:
    """Rewrite `scope` for an absolute request target such as ``GET http://HOST/PATH``.

    The target's host overrides the Host header (RFC 9112 §3.2.2).
    """
    if address := _ABSOLUTE_TARGET.fullmatch(scope["raw_path"]):
        host, path = address.groups()
        scope["raw_path"] = path or b"/"
        scope["path"] = unquote(scope["raw_path"].decode("ascii"))
        scope["headers"] = [(b"host", host), *(item for item in scope["headers"] if item[0] != b"host")]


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
    except OSError:
        return None
    return waiting, _ACKED.unpack_from(state, _ACKED_AT)[0]
