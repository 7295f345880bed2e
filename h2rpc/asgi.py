"""Presents an HTTP/2 request to an ASGI 3 application as a scope with `receive` and `send`.

ASGI leaves cancellation to the server. This server cancels the application if the client disconnects before
the response is complete, and when the server stops. It supports the `http.response.trailers` extension,
and one event of its own, `HEADERS_ONLY`.
"""

import asyncio
import ssl
from collections.abc import Awaitable, Callable, MutableMapping
from functools import partial
from typing import Any, Final
from urllib.parse import unquote

import structlog

from h2rpc.connection import Http2Connection
from h2rpc.engine import ENHANCE_YOUR_CALM, INTERNAL_ERROR, Headers
from h2rpc.memory_total import MemoryTotal
from h2rpc.read_scheduler import REQUEST_S, Metered, Share

Event = MutableMapping[str, Any]
Scope = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Event]]
Send = Callable[[Event], Awaitable[None]]
Application = Callable[[Scope, Receive, Send], Awaitable[None]]

UNREAD_BODIES: Final[MemoryTotal[Request]] = MemoryTotal(512 << 20)
"""The process-wide limit on buffered request bodies.

When it is exceeded, the request whose body has gone unread the longest is reset.
"""
HEADERS_ONLY: Final = "h2rpc.response.headers_only"
"""The type of an event that is like ``http.response.start``, but also completes the response.

The response is a single HEADERS frame, which the standard events cannot express.
"""
_CHUNK_BYTES: Final = 56
"""The memory that a part of a body takes in addition to its data, which can be a single byte."""
_COLON: Final = 58
"""The first byte of a pseudo-header's name."""

_log = structlog.get_logger()


class Request:
    """One HTTP/2 request that the server passes to the ASGI application.

    The application starts when the `ReadScheduler` calls `read_part`.
    """

    runs_application = True

    def __init__(
        self,
        application: Application,
        scope: Scope,
        connection: Http2Connection,
        stream_id: int,
        ended: bool,
        *,
        share: Share,
    ) -> None:
        """Create a request that `share` pays for. `ended` is True if the request has no body."""
        self._connection = connection
        self._stream_id = stream_id

        self._body: list[bytes] = []
        self._has_more_body = not ended
        self._end_delivered = False
        self._is_awaited = False
        """True once the application has waited for body data."""
        self._data_ready: asyncio.Future[None] | None = None

        self._writable: asyncio.Future[None] | None = None
        self._without_body = scope["method"] == "HEAD"
        self._with_trailers = False
        self._started = False
        """True once the response headers have been queued."""
        self._complete = False
        """True once the whole response has been queued."""
        self._is_closed = False

        self.share = share
        self._application = application
        self._scope = scope
        self._task: asyncio.Task[None] | None = None

    @property
    def _disconnected(self) -> bool:
        return self._is_closed or self._connection.is_closed

    # Called by the scheduler.

    def read_part(self) -> bool:
        """Start running the application for this request, unless the request is closed or must be postponed.

        Always return False, which tells the scheduler that no input remains.
        """
        if self._task is not None or self._disconnected:
            return False
        if self._connection.postpone_if_congested(self):
            return False

        charged_s = self._connection.scheduler.charge(REQUEST_S, self.share)
        self._task = self._connection.loop.create_task(self._run(charged_s))
        return False

    def on_input_drained(self) -> None:
        """Do nothing, because the application reads the body itself."""

    # Called by the application.

    async def receive(self) -> Event:
        """Return an ASGI event with the body data received since the last call, waiting if necessary."""
        while not (self._disconnected or self._complete):
            # The end of the body is reported once, even if no data comes with it.
            if self._body or (not self._has_more_body and not self._end_delivered):
                data = self._body[0] if len(self._body) == 1 else b"".join(self._body)
                self._body.clear()
                UNREAD_BODIES.release(self)
                self._end_delivered = not self._has_more_body

                if data:
                    # The client may now send as much again.
                    self._connection.engine.consumed(len(data), self._stream_id)
                    self._connection.flush_soon()
                return {"type": "http.request", "body": data, "more_body": self._has_more_body}

            if not self._is_awaited:
                self._is_awaited = True
                self._send_continue()
            self._data_ready = self._connection.loop.create_future()
            await self._data_ready

        return {"type": "http.disconnect"}

    async def send(self, event: Event) -> None:
        """Send an ASGI response event, waiting while the stream's send buffer is full.

        Raises:
            BrokenPipeError: If the client has disconnected.
            RuntimeError: If the response is already complete or the event type is unsupported.
        """
        if self._disconnected:
            raise BrokenPipeError("the client has disconnected")
        if self._complete:
            raise RuntimeError(f"cannot send {event['type']}: the response is already complete")

        connection = self._connection
        stream_id = self._stream_id
        match event["type"]:
            case "http.response.start":
                self._started = True
                self._with_trailers = event.get("trailers", False)
                connection.engine.respond(stream_id, _build_response_headers(event))

            case "http.response.body":
                data = b"" if self._without_body else event.get("body", b"")
                has_more = event.get("more_body", False)
                ends_stream = not (has_more or self._with_trailers)
                if data or ends_stream:
                    connection.engine.send(stream_id, data, end_stream=ends_stream)
                self._complete = ends_stream

                # The last part counts against the memory limits. Earlier parts are subject to backpressure.
                if not has_more:
                    connection.track_unsent_response(stream_id)
                while has_more and not self._disconnected and connection.is_full(stream_id):
                    connection.flush_soon()
                    self._writable = connection.loop.create_future()
                    await self._writable

            case "http.response.trailers":
                connection.engine.send_trailers(stream_id, event["headers"])
                self._complete = True

            case other if other == HEADERS_ONLY:
                self._started = True
                self._complete = True
                connection.engine.respond(stream_id, _build_response_headers(event), end_stream=True)

            case other:
                raise RuntimeError(f"unsupported ASGI event type {other!r}")

        if self._complete and self._has_more_body:
            connection.mark_responded(stream_id)
        connection.flush_soon()

    # Called by the connection.

    def on_headers(self, headers: Headers, ended: bool) -> None:
        """Handle request trailers, which only mark the end of the body. Their fields are ignored."""
        self.on_data(b"", ended)

    def on_data(self, data: bytes, ended: bool) -> None:
        if self._complete or self._disconnected:
            # The application will read no more, so discard the data and reopen the flow control windows.
            self._connection.engine.consumed(len(data), self._stream_id)
            return

        if data:
            self._body.append(data)
            self._count_unread(len(data) + _CHUNK_BYTES)
        self._has_more_body = not ended
        _wake(self._data_ready)

    def on_writable(self) -> None:
        _wake(self._writable)

    def on_closed(self) -> int:
        self._is_closed = True
        UNREAD_BODIES.release(self)

        if self._task is not None and not self._complete:
            self._connection.scheduler.cancellations.submit(partial(self._cancel, self._task))
            self._task = None  # A cancelled task refers to this request, and the cycle would retain it.
        else:
            _wake(self._data_ready)
            _wake(self._writable)

        unread_bytes = sum(map(len, self._body))
        self._body.clear()
        return unread_bytes

    def stop(self) -> None:
        if self._complete:
            return

        if self._task is None:
            self._task = self._connection.loop.create_task(self._run(0.0))
        # Cancel after the task's first step, so that the application can report the cancellation.
        self._connection.loop.call_soon(self._task.cancel)

    def _send_continue(self) -> None:
        """Send "100 Continue" if the client expects it (RFC 9110 §10.1.1).

        Some clients delay the body until then. For example, curl waits for one second.
        """
        if self._started:
            return

        headers = self._scope["headers"]
        if any(name == b"expect" and value.lower() == b"100-continue" for name, value in headers):
            self._connection.engine.send_continue(self._stream_id)
            self._connection.flush_soon()

    def _count_unread(self, more_bytes: int) -> None:
        """Count received body data, and evict requests while `UNREAD_BODIES` is exceeded."""
        UNREAD_BODIES.add(self, more_bytes)
        while (slowest := UNREAD_BODIES.pop_victim()) is not None:
            slowest._evict()

    def _evict(self) -> None:
        """Reset this stream to free memory for other requests. `on_closed` is called afterward."""
        self._is_closed = True
        self._connection.engine.reset(self._stream_id, ENHANCE_YOUR_CALM)
        self._connection.flush_soon()

    def _cancel(self, task: asyncio.Task[None]) -> None:
        _wake(self._data_ready)
        _wake(self._writable)
        task.cancel()

    async def _run(self, charged_s: float) -> None:
        """Run the application, and report an error to the client if it leaves the response incomplete."""
        status = 500
        try:
            handler = self._application(self._scope, self.receive, self.send)
            await Metered(self._connection.scheduler, self.share, handler, charged_s)
        except asyncio.CancelledError:
            status = 503
        except Exception:
            if not self._disconnected:
                _log.exception("request_failed", path=self._scope["path"])

        if self._complete or self._disconnected:
            return

        # Once the status has been sent, only a reset can report the failure.
        if self._started:
            self._connection.engine.reset(self._stream_id, INTERNAL_ERROR)
            self._connection.flush_soon()
        else:
            await self.send({"type": "http.response.start", "status": status})
            await self.send({"type": "http.response.body"})


def build_scope(shared: Scope, headers: Headers) -> Scope | None:
    """Build the ASGI scope of a request.

    Args:
        shared: The scope entries that all requests on the connection have in common.
        headers: The request headers, including pseudo-headers.

    Returns:
        The scope, or None if the request has no ASCII path that starts with "/", as with CONNECT.
    """
    method = path = authority = b""
    fields = []
    for field in headers:  # Pseudo-headers come first.
        name, value = field
        if name[0] != _COLON:
            # `:authority` takes precedence over the `host` header (RFC 9113 §8.3.1).
            if name != b"host" or not authority:
                fields.append(field)
        elif name == b":path":
            path = value
        elif name == b":method":
            method = value
        elif name == b":authority":
            authority = value
            fields.append((b"host", value))

    if path[:1] != b"/" or not path.isascii():
        return None

    raw_path, _, query = path.partition(b"?")
    text = raw_path.decode("ascii")
    return {
        **shared,
        "method": method.decode("latin-1"),
        "path": unquote(text) if "%" in text else text,
        "raw_path": raw_path,
        "query_string": query,
        "headers": fields,
    }


def tls_extension(transport: asyncio.Transport) -> dict[str, Any]:
    """Return the ASGI `tls` extension, with the client certificate's subject name and PEM text.

    The result is empty if the connection does not use TLS.
    """
    secured: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
    if secured is None:
        return {}

    certificate = secured.getpeercert(binary_form=True)
    if certificate is None:
        return {"tls": {"client_cert_name": None, "client_cert_chain": ()}}

    # Imported lazily, because only servers that receive client certificates need it.
    from cryptography import x509

    name = x509.load_der_x509_certificate(certificate).subject.rfc4514_string()
    return {"tls": {"client_cert_name": name, "client_cert_chain": (ssl.DER_cert_to_PEM_cert(certificate),)}}


def _build_response_headers(event: Event) -> Headers:
    # HTTP/2 forbids this header (RFC 9113 §8.2.2).
    headers = (field for field in event.get("headers", ()) if field[0] != b"connection")
    return ((b":status", b"%d" % event["status"]), *headers)


def _wake(waiter: asyncio.Future[None] | None) -> None:
    if waiter is not None and not waiter.done():
        waiter.set_result(None)
