"""One HTTP/1.1 request and its response, for an ASGI 3 application or for a handler that bypasses ASGI."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable
from http import HTTPStatus
from typing import Final, Protocol
from urllib.parse import unquote

import structlog

from h2rpc.asgi import Application, Event, Scope
from h2rpc.read_scheduler import HTTP1_REQUEST_S, Metered, ReadScheduler, Share

_RESPONSE_CHUNK_BYTES: Final = 64 << 10
_STATUS_LINES: Final[dict[int, bytes]] = {
    status: b"HTTP/1.1 %d %s\r\n" % (status, status.phrase.encode()) for status in HTTPStatus
}
_WITHOUT_BODY: Final = (HTTPStatus.NO_CONTENT, HTTPStatus.NOT_MODIFIED)
_VALID_FIELD: Final = re.compile(rb"[!#-'*+.^-z|~0-9A-Z-]+: [^\0\r\n]*\r\n")
_CLOSE: Final = b"connection: close\r\n"

_log = structlog.get_logger()


class Connection(Protocol):
    """The interface of the connection on which a request arrived."""

    transport: asyncio.Transport
    scheduler: ReadScheduler
    share: Share
    client_address: str
    is_write_paused: bool
    parts_sent: int

    def on_body_read(self) -> None:
        """Continue parsing, because the handler has taken the buffered part of the body."""
        ...

    def on_response_body(self, size_bytes: int) -> None:
        """Count the memory of a part of the response body, which is held until it has been sent."""
        ...

    def on_response_complete(self) -> None: ...


class Http1Request:
    """A request whose head has been received.

    Attributes:
        method: The method, such as ``POST``.
        target: The path and the query.
        headers: The header fields, with lowercase names.
        body: The parts of the body that have been received but not read.
        is_complete: True once the whole body has been received.
        keep_alive: True if the connection stays open after the response.
        cancels_on_disconnect: True if the handler is cancelled when the client disconnects.
    """

    # These defaults are class attributes because most requests never change them.
    buffered_bytes = 0
    is_complete = False
    expects_continue = False
    is_response_started = False
    is_response_complete = False
    cancels_on_disconnect = False
    _is_disconnected = False
    _is_end_delivered = False
    _is_chunked = False
    _has_response_body = False
    _unsent_bytes: int | None = None
    """The part of the declared ``Content-Length`` that the application has not sent yet."""
    _task: asyncio.Task[None] | None = None
    _changed: asyncio.Event | None = None

    def __init__(
        self, connection: Connection, method: bytes, target: bytes, headers: list[tuple[bytes, bytes]]
    ) -> None:
        self.connection = connection
        self.method = method
        self.target = target
        self.headers = headers
        self.body: list[bytes] = []
        self.version = "1.1"
        self.keep_alive = True

    # Called by handlers that bypass ASGI.

    def respond(self, status: int, fields: bytes, body: bytes) -> None:
        """Send the whole response. Do nothing if a response has started or the client has disconnected.

        `fields` holds complete header lines, without ``Content-Length``.
        """
        if self.is_response_started or self._is_disconnected:
            return

        self.is_response_started = True
        self.is_response_complete = True

        connection = self.connection
        close = b"" if self.keep_alive else _CLOSE
        if not connection.transport.is_closing():
            connection.transport.write(
                b"%s%s%scontent-length: %d\r\n\r\n%s"
                % (_format_status(status), fields, close, len(body), body)
            )

        connection.parts_sent += 1
        connection.on_response_complete()

    def run(self, handler: Callable[[], Awaitable[None]]) -> None:
        """Run `handler`, which must call `respond`, in an asyncio task under the scheduler's control.

        The task is cancelled if the client disconnects or the server stops.
        """
        self._start_task(handler)
        self.cancels_on_disconnect = True

    # Called by the connection.

    def serve(self, application: Application, shared: Scope) -> None:
        """Run `application`. `shared` holds the scope entries of all requests on the connection."""
        raw_path, _, query = self.target.partition(b"?")
        scope = {
            **shared,
            "http_version": self.version,
            "method": self.method.decode("ascii"),
            "path": unquote(raw_path.decode("ascii")),
            "raw_path": raw_path,
            "query_string": query,
            "headers": self.headers,
        }
        self._start_task(lambda: application(scope, self._receive, self._send))

    def wake(self) -> None:
        """Wake the application, because data has arrived or the connection has become writable."""
        if self._changed is not None:
            self._changed.set()

    def on_disconnected(self) -> None:
        self._is_disconnected = True
        self.wake()
        if self._task is not None and self.cancels_on_disconnect:
            self.connection.scheduler.cancellations.submit(self._task.cancel)

    def cancel(self) -> bool:
        """Cancel the handler's task, and return False if there is none."""
        return self._task is not None and self._task.cancel()

    def reject(self, status: int) -> None:
        """Send a response with only a status, or close the connection if a response has started."""
        if self.is_response_started:
            self.connection.transport.close()
        else:
            self.keep_alive = False
            self.respond(status, b"", b"")

    def _start_task(self, handler: Callable[[], Awaitable[None]]) -> None:
        scheduler = self.connection.scheduler
        share = self.connection.share
        charged_s = scheduler.charge(HTTP1_REQUEST_S, share)

        async def run() -> None:
            await Metered(scheduler, share, handler(), charged_s)

        self._task = asyncio.get_running_loop().create_task(run())
        self._task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """Log the handler's exception, and report an error to the client if the response is incomplete."""
        self._task = None
        error = None if task.cancelled() else task.exception()
        if error is not None:
            path, _, _ = self.target.partition(b"?")
            _log.error("request_failed", path=path.decode(), exc_info=error)

        if self.is_response_complete or self._is_disconnected:
            return
        if task.cancelled():
            self.reject(HTTPStatus.SERVICE_UNAVAILABLE)
        else:
            self.reject(HTTPStatus.INTERNAL_SERVER_ERROR)

    # Called by the application.

    async def _receive(self) -> Event:
        """Return an ASGI event with the body data received since the last call, waiting if necessary."""
        if self.expects_continue and not (self.is_response_started or self._is_disconnected):
            self.expects_continue = False
            self._write(b"HTTP/1.1 100 Continue\r\n\r\n")

        while not (self._is_disconnected or self.is_response_complete):
            # The end of the body is reported once, even if no data comes with it.
            if self.body or (self.is_complete and not self._is_end_delivered):
                event = {
                    "type": "http.request",
                    "body": b"".join(self.body),
                    "more_body": not self.is_complete,
                }
                self.body = []
                self.buffered_bytes = 0
                self._is_end_delivered = self.is_complete

                if not self.is_complete:
                    self.connection.on_body_read()
                return event

            await self._wait()

        return {"type": "http.disconnect"}

    async def _send(self, event: Event) -> None:
        """Send an ASGI response event, in parts that are each subject to backpressure.

        Raises:
            RuntimeError: If the event is out of order, or contradicts the response's headers.
        """
        if self._is_disconnected:
            return

        expected = "http.response.body" if self.is_response_started else "http.response.start"
        if event["type"] != expected or self.is_response_complete:
            raise RuntimeError(f"unexpected ASGI event {event['type']!r}")
        if not self.is_response_started:
            self._start_response(event["status"], event.get("headers", ()))
            return

        body = event.get("body", b"") if self._has_response_body else b""
        is_last = not event.get("more_body", False)
        if self._unsent_bytes is not None and self._has_response_body:
            self._unsent_bytes -= len(body)
            if self._unsent_bytes < 0 or (is_last and self._unsent_bytes):
                raise RuntimeError("the size of the response body differs from its Content-Length")

        self.connection.on_response_body(len(body))
        for at in range(0, len(body), _RESPONSE_CHUNK_BYTES):
            while self.connection.is_write_paused and not self._is_disconnected:
                await self._wait()
            part = body[at : at + _RESPONSE_CHUNK_BYTES]
            if self._is_chunked:
                self._write(b"%x\r\n%s\r\n" % (len(part), part))
            else:
                self._write(part)

        if is_last:
            if self._is_chunked:
                self._write(b"0\r\n\r\n")  # An empty chunk ends the body.
            self.is_response_complete = True
            self.wake()
            self.connection.on_response_complete()

    def _start_response(self, status: int, headers: Iterable[tuple[bytes, bytes]]) -> None:
        """Send the head of the response, and decide how the end of its body is marked."""
        lines = [_format_status(status)]
        for name, value in headers:
            line = b"%s: %s\r\n" % (name, value)
            if not _VALID_FIELD.fullmatch(line):
                raise RuntimeError(f"invalid response header {name!r}")

            match name.lower():
                case b"connection":
                    # The application can close the connection, but this method writes the header.
                    if b"close" in value.lower():
                        self.keep_alive = False
                    continue
                case b"content-length":
                    self._unsent_bytes = int(value)
            lines.append(line)

        self._has_response_body = self.method != b"HEAD" and status not in _WITHOUT_BODY
        # HTTP/1.0 has no chunks, so closing the connection marks the end of the body.
        if self._has_response_body and self._unsent_bytes is None and self.version != "1.0":
            self._is_chunked = True
            lines.append(b"transfer-encoding: chunked\r\n")

        if self.expects_continue and not self.is_complete:
            self.keep_alive = False  # It is unknown whether the client will still send the body.
        close = b"" if self.keep_alive else _CLOSE

        self.is_response_started = True
        self._write(b"".join((*lines, close, b"\r\n")))

    def _write(self, data: bytes) -> None:
        if not self.connection.transport.is_closing():
            self.connection.transport.write(data)
            self.connection.parts_sent += 1

    async def _wait(self) -> None:
        if self._changed is None:
            self._changed = asyncio.Event()
        self._changed.clear()
        await self._changed.wait()


def _format_status(status: int) -> bytes:
    return _STATUS_LINES.get(status) or b"HTTP/1.1 %d \r\n" % status
