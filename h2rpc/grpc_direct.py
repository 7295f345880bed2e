"""Callback-based gRPC calls that bypass ASGI and asyncio tasks.

Messages are handled in the event loop iteration in which they arrive.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from grpc import StatusCode

from h2rpc.connection import Http2Connection
from h2rpc.engine import Headers
from h2rpc.grpc_messages import (
    CONTENT_TYPE,
    CallEnded,
    CallOptions,
    Messages,
    Metadata,
    Packed,
    framed,
    metadata_of,
    status_fields,
)

_START: Final = ((b":status", b"200"), CONTENT_TYPE)
_OK: Final = ((b"grpc-status", b"0"),)


class DirectCall:
    """Base class for a server-side gRPC stream. Subclasses process its messages in `_take`."""

    def __init__(
        self, connection: Http2Connection, number: int, headers: Headers, ended: bool, message_bytes_max: int
    ) -> None:
        self._connection = connection
        self._number = number
        self._headers = headers
        self._half_closed = ended
        self.has_ended = False
        """True once the response has been sent or the client has cancelled the call."""
        self._options = CallOptions(None, b"")
        try:
            self._options = CallOptions.of(headers)
        except CallEnded as refusal:
            self.end(refusal)
        self._messages = Messages(message_bytes_max, self._options.encoding)

    def invocation_metadata(self) -> Metadata:
        return metadata_of(self._headers)

    def peer(self) -> str:
        """Return the client's ``HOST:PORT``."""
        return self._connection.client_address

    def end(self, status: CallEnded) -> None:
        """Finish the call with a status and no message. Do nothing if it has already finished."""
        if not self.has_ended:
            headers = (*_START, *status_fields(status))
            self._connection.engine.respond(self._number, headers, end_stream=True)
            self._close()

    # Called by the connection.

    def on_headers(self, headers: Headers, ended: bool) -> None:
        self.on_data(b"", ended)

    def on_data(self, data: bytes, ended: bool) -> None:
        self._half_closed = ended
        if data:
            self._connection.engine.consumed(len(data), self._number)
        if self.has_ended:
            return
        try:
            self._messages.take(data, self.end)
            self._take()
        except CallEnded as refusal:
            self.end(refusal)

    def on_room(self) -> None:
        """Do nothing, because a direct call never waits for space in the send buffer."""

    def on_closed(self) -> int:
        self.has_ended = True
        return 0

    def stop(self) -> None:
        self.end(CallEnded(StatusCode.UNAVAILABLE, "the server is shutting down; reconnect to continue"))

    def _take(self) -> None:
        """Process the messages received so far.

        Raises:
            CallEnded: If the call should finish. It holds the status to send.
        """
        raise NotImplementedError

    def _close(self) -> None:
        self.has_ended = True
        if not self._half_closed:
            self._connection.answered(self._number)
        self._connection.flush_soon()


class SinkCall(DirectCall):
    """A client-streaming call whose response is only a status."""

    def __init__(
        self,
        connection: Http2Connection,
        number: int,
        headers: Headers,
        ended: bool,
        *,
        admit: Callable[[dict[str, Any]], Callable[[bytes], None]],
        message_bytes_max: int,
    ) -> None:
        """Start the call.

        `admit` receives the request metadata and returns the callback for each message. Both `admit` and the
        callback may raise `CallEnded` to finish the call.
        """
        super().__init__(connection, number, headers, ended, message_bytes_max)
        self._receive: Callable[[bytes], None]
        if self.has_ended:
            return
        try:
            self._receive = admit(dict(self.invocation_metadata()))
            self._take()
        except CallEnded as refusal:
            self.end(refusal)

    def _take(self) -> None:
        while self._messages.whole:
            message = self._messages.whole.popleft()
            self._receive(message.unpack() if isinstance(message, Packed) else message)
        if self._half_closed:
            raise CallEnded(StatusCode.OK)


class UnaryCall(DirectCall):
    """A call with one request and one response, which may be sent at any later time."""

    def __init__(
        self,
        connection: Http2Connection,
        number: int,
        headers: Headers,
        ended: bool,
        *,
        begin: Callable[[bytes, UnaryCall], None],
        message_bytes_max: int,
        admit: Callable[[Metadata, str], object] = lambda _metadata, _address: None,
    ) -> None:
        """Start the call.

        `begin` receives the request message and this call, and must not raise. `admit` receives the metadata
        and the client address, and may raise `CallEnded` to reject the call. It runs before any data is
        buffered or decompressed, and is skipped if an uncompressed request arrives in one piece.
        """
        super().__init__(connection, number, headers, ended, message_bytes_max)
        self._begin = begin
        self._admit: Callable[[Metadata, str], object] | None = admit
        self._unpacking: asyncio.Future[bytes] | None = None
        if ended:
            self.on_data(b"", ended)

    def time_remaining(self) -> float | None:
        """Return the client's timeout in seconds, or None. Elapsed time is not subtracted."""
        return self._options.timeout_s

    def on_data(self, data: bytes, ended: bool) -> None:
        is_plain_and_whole = ended and self._options.encoding == b"identity"
        if self._admit is not None and not (is_plain_and_whole or self.has_ended):
            try:
                self._admit(self.invocation_metadata(), self.peer())
            except CallEnded as refusal:
                self.end(refusal)
            self._admit = None
        super().on_data(data, ended)

    def on_closed(self) -> int:
        if self._unpacking is not None:
            self._unpacking.cancel()
        return super().on_closed()

    def answer(self, message: bytes) -> None:
        """Send the response message with status OK. Do nothing if the call has already finished."""
        engine, number = self._connection.engine, self._number
        if not self.has_ended and engine.respond(number, _START):
            engine.send(number, framed(message))
            engine.send_trailers(number, _OK)
            self._connection.leaves(number)
            self._close()

    def _take(self) -> None:
        messages = self._messages
        if len(messages.whole) > 1 or (self._half_closed and (not messages.whole or messages.is_cut)):
            raise CallEnded(StatusCode.UNIMPLEMENTED, "this method requires exactly one request message")
        if not self._half_closed:
            messages.keep(self.end)
            return
        request = messages.whole.popleft()
        if isinstance(request, Packed):
            self._unpacking = request.unpack_soon()
            self._unpacking.add_done_callback(self._unpacked)
        else:
            self._begin(request, self)

    def _unpacked(self, request: asyncio.Future[bytes]) -> None:
        if request.cancelled():
            return
        try:
            data = request.result()
        except CallEnded as refusal:
            self.end(refusal)
            return
        if not self.has_ended:
            self._begin(data, self)
