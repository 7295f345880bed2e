"""Callback-based gRPC calls that bypass ASGI and asyncio tasks.

Messages are handled in the event loop iteration in which they arrive.
"""

import asyncio
from collections.abc import Callable
from functools import cached_property
from typing import Any, Final

from grpc import StatusCode

from h2rpc.connection import Http2Connection
from h2rpc.engine import Headers
from h2rpc.grpc_messages import (
    CONTENT_TYPE,
    PREFIX_BYTES,
    CallEnded,
    CallOptions,
    CompressedMessage,
    MessageParser,
    Metadata,
    decode_metadata,
    framed,
    status_fields,
)

_START: Final = ((b":status", b"200"), CONTENT_TYPE)
_OK: Final = ((b"grpc-status", b"0"),)
_NO_OPTIONS: Final = CallOptions(None, b"")


class DirectCall:
    """Base class for a server-side gRPC stream. Subclasses process its messages in `_process_messages`."""

    def __init__(
        self,
        connection: Http2Connection,
        stream_id: int,
        headers: Headers,
        ended: bool,
        max_message_bytes: int,
    ) -> None:
        self._connection = connection
        self._stream_id = stream_id
        self._headers = headers
        self._metadata: Metadata | None = None
        self._half_closed = ended
        """True once the client has sent its whole request."""
        self.has_ended = False
        """True once the response has been sent or the client has cancelled the call."""

        self._options = _NO_OPTIONS
        try:
            self._options = CallOptions.of(headers)
        except CallEnded as error:
            self.end(error)

        self._max_message_bytes = max_message_bytes
        self._has_data = False

    @cached_property
    def _messages(self) -> MessageParser:
        return MessageParser(self._max_message_bytes, self._options.encoding)

    @property
    def can_respond(self) -> bool:
        return not (self.has_ended or self._connection.is_closed)

    def invocation_metadata(self) -> Metadata:
        if self._metadata is None:
            self._metadata = decode_metadata(self._headers)
        return self._metadata

    def peer(self) -> str:
        """Return the client's ``HOST:PORT``."""
        return self._connection.client_address

    def end(self, status: CallEnded) -> None:
        """Finish the call with a status and no message. Do nothing if it has already finished."""
        if self.can_respond:
            headers = (*_START, *status_fields(status))
            self._connection.engine.respond(self._stream_id, headers, end_stream=True)
            self._close()

    # Called by the connection.

    def on_headers(self, headers: Headers, ended: bool) -> None:
        self.on_data(b"", ended)

    def on_data(self, data: bytes, ended: bool) -> None:
        self._half_closed = ended
        self._has_data = True

        # The window reopens immediately, because the data is processed, buffered or discarded in this call.
        if data:
            self._connection.engine.consumed(len(data), self._stream_id)
        if self.has_ended:
            return

        try:
            self._messages.take(data, self.end)
            self._process_messages()
        except CallEnded as error:
            self.end(error)

    def on_writable(self) -> None:
        """Do nothing, because a direct call never waits for space in the send buffer."""

    def on_closed(self) -> int:
        self.has_ended = True
        return 0

    def stop(self) -> None:
        self.end(CallEnded(StatusCode.UNAVAILABLE, "the server is shutting down; reconnect to continue"))

    def _process_messages(self) -> None:
        """Process the messages received so far.

        Raises:
            CallEnded: If the call should finish. It holds the status to send.
        """
        raise NotImplementedError

    def _close(self) -> None:
        self.has_ended = True
        if not self._half_closed:
            self._connection.mark_responded(self._stream_id)
        self._connection.flush_soon()


class SinkCall(DirectCall):
    """A client-streaming call whose response is only a status."""

    def __init__(
        self,
        connection: Http2Connection,
        stream_id: int,
        headers: Headers,
        ended: bool,
        *,
        admit: Callable[[dict[str, Any]], Callable[[bytes], None]],
        max_message_bytes: int,
    ) -> None:
        """Start the call.

        `admit` receives the request metadata and returns the callback for each message. Both `admit` and the
        callback may raise `CallEnded` to finish the call.
        """
        super().__init__(connection, stream_id, headers, ended, max_message_bytes)
        self._receive: Callable[[bytes], None]
        if self.has_ended:
            return

        try:
            self._receive = admit(dict(self.invocation_metadata()))
            self._process_messages()
        except CallEnded as error:
            self.end(error)

    def on_data(self, data: bytes, ended: bool) -> None:
        # If the prefix equals the size of the rest, the data is exactly one uncompressed message.
        size = len(data) - PREFIX_BYTES
        is_one_message = int.from_bytes(data[:PREFIX_BYTES]) == size and size <= self._max_message_bytes

        # Data that continues a truncated message can look like a whole message by chance.
        if not is_one_message or ended or self.has_ended or self._messages.is_truncated:
            super().on_data(data, ended)
            return

        # Most frames hold one uncompressed message, which needs no parser.
        self._connection.engine.consumed(len(data), self._stream_id)
        try:
            self._receive(data[PREFIX_BYTES:])
        except CallEnded as error:
            self.end(error)

    def _process_messages(self) -> None:
        while self._messages.complete:
            message = self._messages.complete.popleft()
            if isinstance(message, CompressedMessage):
                self._receive(message.unpack())
            else:
                self._receive(message)

        if self._half_closed:
            raise CallEnded(StatusCode.OK)


class UnaryCall(DirectCall):
    """The server side of a unary gRPC call. The handler may call `respond` at any time after the request."""

    def __init__(
        self,
        connection: Http2Connection,
        stream_id: int,
        headers: Headers,
        ended: bool,
        *,
        begin: SmallCall,
        max_message_bytes: int,
    ) -> None:
        """Start the call.

        `begin` is called with the request message and this call, and must not raise an exception.
        """
        super().__init__(connection, stream_id, headers, ended, max_message_bytes)
        self._begin = begin
        self._decompression: asyncio.Future[bytes] | None = None
        if ended:
            self.on_data(b"", ended)

    def time_remaining(self) -> float | None:
        """Return the client's timeout in seconds, or None. Elapsed time is not subtracted."""
        return self._options.timeout_s

    def on_data(self, data: bytes, ended: bool) -> None:
        # Most requests are one uncompressed message in one frame, which needs no parser.
        # The prefix of such a message equals the size of the rest.
        size = len(data) - PREFIX_BYTES
        is_only_frame = ended and not (self._has_data or self.has_ended)
        if is_only_frame and size <= self._max_message_bytes:
            if int.from_bytes(data[:PREFIX_BYTES], "big") == size:
                self._half_closed = True
                self._connection.engine.consumed(len(data), self._stream_id)
                self._begin(data[PREFIX_BYTES:], self)
                return

        super().on_data(data, ended)

    def on_closed(self) -> int:
        if self._decompression is not None:
            self._decompression.cancel()
        return super().on_closed()

    def respond(self, message: bytes) -> None:
        """Send the response message with status OK. Do nothing if the call has already finished."""
        engine = self._connection.engine
        stream_id = self._stream_id
        if not self.can_respond:
            return
        if not engine.respond(stream_id, _START):
            return  # The stream or the connection has just closed.

        engine.send(stream_id, framed(message))
        engine.send_trailers(stream_id, _OK)
        self._connection.track_unsent_response(stream_id)
        self._close()

    def _process_messages(self) -> None:
        messages = self._messages
        has_too_many = len(messages.complete) > 1
        is_cut_short = self._half_closed and (not messages.complete or messages.is_truncated)
        if has_too_many or is_cut_short:
            raise CallEnded(StatusCode.UNIMPLEMENTED, "this method requires exactly one request message")

        # The call starts only at the end of the request, because a second message could still arrive.
        if not self._half_closed:
            messages.count_buffered(self.end)
            return

        request = messages.complete.popleft()
        if isinstance(request, CompressedMessage):
            self._decompression = request.decompress_in_background()
            self._decompression.add_done_callback(self._on_decompressed)
        else:
            self._begin(request, self)

    def _on_decompressed(self, request: asyncio.Future[bytes]) -> None:
        if request.cancelled():
            return

        try:
            data = request.result()
        except CallEnded as error:
            self.end(error)
            return

        if self.can_respond:
            self._begin(data, self)


SmallCall = Callable[[bytes, UnaryCall], None]
"""Starts a unary gRPC call, given its request message. It must not raise an exception."""
