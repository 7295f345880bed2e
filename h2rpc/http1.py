"""HTTP/1.1 by uvicorn, for a listener: clients that are slow, or read nothing, are hung up on."""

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

HEADER_BYTES_MAX: Final = 64 << 10
_FIELD_BYTES: Final = len(": \r\n")
_PART_BYTES: Final = 16 << 10
_ANSWER_BYTES: Final = 64 << 10
_WHOLE_ADDRESS: Final = re.compile(rb"(?i:https?)://([^/?#@]+)(/.*)?")
_INT: Final = struct.Struct("i")
_ACKED: Final = struct.Struct("Q")
_ACKED_AT: Final = 120
"""Where Linux has ``tcpi_bytes_acked`` in its ``struct tcp_info``."""

_log = structlog.get_logger()


class Port(Protocol):
    """The listener that took a connection."""

    application: Application
    scheduler: ReadScheduler
    http1: Config
    http1_state: ServerState

    @property
    def patience_s(self) -> float: ...

    @property
    def ping_s(self) -> float: ...

    def meet(self, connection: Http1, headers: Iterable[tuple[bytes, bytes]]) -> bool:
        """Look whether a stranger's request shows who it is."""
        ...

    def ended(self, connection: Http1) -> None: ...


class _Flow(FlowControl):
    """Lets more come only when all that came is parsed."""

    def __init__(self, transport: asyncio.Transport, is_parsed: Callable[[], bool]) -> None:
        super().__init__(transport)
        self._is_parsed = is_parsed

    def resume_reading(self) -> None:
        if self._is_parsed():
            super().resume_reading()
        self.read_paused = False


class Http1(H11Protocol):
    """uvicorn's protocol, which waits for ever for the rest of a request, and for whoever reads nothing.

    This one does not.
    """

    begins_requests = True

    def __init__(self, port: Port, share: Share) -> None:
        super().__init__(port.http1, port.http1_state, {})
        self.app = self._answer
        self.share = share
        self._port = port
        self._extensions: dict[str, Any] = {}
        self._unparsed = b""
        self._answering: asyncio.Task[Any] | None = None
        self._charged_s = 0.0
        """What the request was taken for that began last."""
        self._has_next = False
        """A request that came behind another one waits for its turn, in h11's own buffer."""
        self._drains = False
        """The connection ends behind the request that waits to be read."""
        self._awaited: object = None
        """The part of a request that the client is to send: one of h11's states."""
        self._due_s = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._parts_sent = 0
        self._taken = -1
        self._unsent_timer: asyncio.TimerHandle

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]  # as uvicorn has it
        super().connection_made(transport)
        self.flow = _Flow(transport, lambda: not self._unparsed)
        self._extensions = tls_extension(transport)
        self._watch_unsent()

    def data_received(self, data: bytes) -> None:
        self._unset_keepalive_if_required()  # it may wait for its turn
        is_waiting = bool(self._unparsed) or self._has_next
        self._unparsed += data
        if not is_waiting and not self._port.scheduler.read(self):
            self.transport.pause_reading()

    def read_part(self) -> bool:
        """Thousands of tiny chunks take long to parse."""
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
        """Whoever sends many requests at once has no more turns than those who wait for each answer."""
        is_over = self.conn.our_state is self.conn.their_state is h11.DONE
        self._has_next = is_over and not self.transport.is_closing() and bool(self.conn.trailing_data[0])
        super().on_response_complete()

    def handle_events(self) -> None:
        if not self._has_next:
            super().handle_events()
        elif not self._unparsed and not self._port.scheduler.read(self):
            self.transport.pause_reading()

    def all_read(self) -> None:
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
        if self._answering is None:
            self.transport.abort()
        else:
            self._answering.cancel()

    def abort(self) -> None:
        self.transport.abort()

    async def _answer(self, scope: Scope, receive: Receive, send: Send) -> None:
        scope["extensions"] = self._extensions
        _take_whole_address(scope)
        headers = scope["headers"]
        if not self.share.is_known:
            self._port.meet(self, headers)
        names = [name for name, _ in headers]
        status = 0
        if scope["path"][:1] != "/" or (b"transfer-encoding" in names and b"content-length" in names):
            # Others would see another request here, or one more.
            status = 400
        elif sum(len(name) + len(value) + _FIELD_BYTES for name, value in headers) > HEADER_BYTES_MAX:
            status = 431
        if status:
            await _refuse(send, status)
            return

        async def answer(event: Event) -> None:
            """In parts, each of which waits until the client has taken those before.

            A connection that were closed amid a request would lose the answer.
            """
            if event["type"] != "http.response.body":
                await send(event)
                return
            body, more = event.get("body", b""), event.get("more_body", False)
            for at in range(0, len(body), _ANSWER_BYTES):
                part = body[at : at + _ANSWER_BYTES]
                await send({"type": "http.response.body", "body": part, "more_body": True})
                self._parts_sent += 1
            if not more:
                if self.cycle.more_body:
                    await self._read_rest(receive)
                await send({"type": "http.response.body"})

        self._answering = asyncio.current_task()
        try:
            answering = self._port.application(scope, receive, answer)
            await Metered(self._port.scheduler, self.share, answering, self._charged_s)
        except asyncio.CancelledError:
            if self.cycle.response_started:
                raise  # uvicorn hangs up
            await _refuse(send, 503)
        except Exception:
            _log.exception("request_failed", path=scope["path"])  # uvicorn ends the answer
        finally:
            self._answering = None

    async def _read_rest(self, receive: Receive) -> None:
        """What still comes of a request that is answered; hang up when it takes too long."""
        try:
            async with asyncio.timeout(self._port.patience_s):
                while (await receive()).get("more_body", False):
                    continue
        except TimeoutError:
            self.transport.abort()

    def _wait_for_client(self) -> None:
        """Give the client its time, if it has to go on.

        Headers have to come whole within the patience. Of a body only silence is counted: how long it may
        take is the application's. Between requests uvicorn's own timer runs.
        """
        self._stop_waiting()
        patience_s, now_s, state = self._port.patience_s, self.loop.time(), self.conn.their_state
        if state is not self._awaited:
            self._awaited = state
            self._due_s = now_s + patience_s
        if state is h11.IDLE:
            self._timer = self.loop.call_at(self._due_s, self._hang_up)
        elif state is h11.SEND_BODY:
            self._timer = self.loop.call_at(now_s + patience_s, self._hang_up)

    def _watch_unsent(self) -> None:
        """Hang up on a client that takes nothing of its answer, as pings do over HTTP/2."""
        waiting, taken = _unread(self.transport) or (self.transport.get_write_buffer_size(), self._parts_sent)
        if waiting and taken == self._taken:
            self.transport.abort()
        self._taken = taken
        self._unsent_timer = self.loop.call_later(self._port.ping_s, self._watch_unsent)

    def _stop_waiting(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _hang_up(self) -> None:
        if self.flow.read_paused or self._unparsed or self._has_next:  # it is this end that takes its time
            self._wait_for_client()
        else:
            self.transport.abort()


async def _refuse(send: Send, status: int) -> None:
    """Answer with a status alone, and hang up."""
    headers = [(b"connection", b"close")]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body"})


def _take_whole_address(scope: Scope) -> None:
    """Of ``GET http://HOST/PATH``, the host counts and not that of the header (RFC 9112 §3.2.2)."""
    if address := _WHOLE_ADDRESS.fullmatch(scope["raw_path"]):
        host, path = address.groups()
        scope["raw_path"] = path or b"/"
        scope["path"] = unquote(scope["raw_path"].decode("ascii"))
        scope["headers"] = [(b"host", host), *(one for one in scope["headers"] if one[0] != b"host")]


def _unread(transport: asyncio.Transport) -> tuple[int, int] | None:
    """How many bytes are on their way to the other end, and how many it has taken; None where nobody tells.

    The kernel does: of a secured connection asyncio knows only what is not encrypted yet.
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
