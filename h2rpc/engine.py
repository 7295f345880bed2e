"""The HTTP/2 state machine, without I/O.

Received bytes become calls on an observer, and method calls become bytes to send. This is the only module
that uses the framing library, nghttp2, through its binding `ngh2`. The `h2` package could replace it, given a
queue for bodies that wait for flow control.

nghttp2 closes the connection on floods of resets, settings, pings or empty frames, on endless CONTINUATION
frames, and on oversized headers.
"""

import re
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

import ngh2

Headers = tuple[tuple[bytes, bytes], ...]

NO_ERROR: Final = 0
PROTOCOL_ERROR: Final = 1
INTERNAL_ERROR: Final = 2
REFUSED_STREAM: Final = 7
CANCEL: Final = 8
ENHANCE_YOUR_CALM: Final = 11
"""HTTP/2 error codes for resetting a stream (RFC 9113 §7)."""


_MAX_IDLE_EVENTS: Final = 50_000
"""The maximum number of nearly empty frames between two calls of `Http2Engine.reset_idle_count`.

Such frames cost more to parse than to send, so an attacker can use them to overload the server. Exceeding the
limit closes the connection.
"""
_MAX_RESETS_PER_SECOND: Final = 1_000
"""Maximum sustained rate of stream resets per second. A higher rate closes the connection."""
_MIN_MESSAGE_BYTES: Final = 5
"""The size of an empty gRPC message. A DATA frame with less data counts as nearly empty."""
_PREFACE_BYTES: Final = 24
"""The size of the fixed string that a client sends before its first frame (RFC 9113 §3.4)."""
_FRAME_HEAD_BYTES: Final = 9
"""The size of a frame header: length (3 bytes), type (1), flags (1) and stream ID (4) (RFC 9113 §4.1)."""
_HEADERS_TYPE: Final = 1
_PART_BYTES: Final = 16 << 10
"""The cost at which `Http2Engine.receive` takes no further frame, as a number of payload bytes."""
_REQUEST_COST_BYTES: Final = 1 << 10
"""The fixed cost of a HEADERS frame, expressed as an equivalent number of payload bytes."""
_FRAME_COST_BYTES: Final = 32
"""The fixed cost of parsing a frame other than HEADERS, expressed as an equivalent number of payload
bytes.
"""
_HEADERS_FRAME: Final = b"\x01\x05"
"""Type and flags of a HEADERS frame with END_HEADERS and END_STREAM set (RFC 9113 §6.2)."""
MAX_OUTPUT_BYTES: Final = 256 << 10
"""Maximum bytes that one `Http2Engine.take` call returns.

This bounds the data copied for a client that opens large windows and then reads nothing.
"""
_TABLE_BYTES: Final = 4096
"""Default size of the HPACK header table, in bytes (RFC 9113 §6.5.2)."""


_MALFORMED_RESET: Final = re.compile(
    re.escape(b"\0\0\x04\x03\0") + b"(.{4})" + re.escape(PROTOCOL_ERROR.to_bytes(4, "big")), re.DOTALL
)
"""A RST_STREAM frame (length 4, type 3, no flags) with PROTOCOL_ERROR. The group is its stream ID."""


class ProtocolError(Exception):
    """The remote endpoint violated the protocol or sent a flood, so the connection must be closed."""


class Observer(Protocol):
    """The interface through which `Http2Engine` reports the events of a connection.

    In each method, `ended` is True if the remote endpoint will send nothing more on the stream.
    """

    def on_headers(self, stream: int, headers: Headers, ended: bool) -> None:
        """Handle request headers (on a server), response headers (on a client) or trailers."""
        ...

    def on_data(self, stream: int, data: bytes, ended: bool) -> None: ...

    def on_closed(self, stream: int, code: int) -> None:
        """Handle a stream that has finished in both directions or was reset. Called once per stream."""
        ...

    def on_pong(self) -> None:
        """Handle a ping acknowledgment, which proves that everything sent before the ping was read."""
        ...

    def on_goaway(self) -> None:
        """Handle a GOAWAY frame, after which the remote endpoint accepts no new streams."""
        ...


class Http2Engine:
    """The protocol state of one HTTP/2 connection. Methods take the ID of a stream that is open."""

    def __init__(
        self,
        observer: Observer,
        *,
        client: bool,
        max_streams: int,
        stream_window_bytes: int,
        connection_window_bytes: int,
        max_header_bytes: int = 64 << 10,
    ) -> None:
        """Create the engine and queue the initial settings.

        Args:
            observer: The receiver of connection events.
            client: True for the client side of a connection.
            max_streams: The maximum number of concurrent streams.
            stream_window_bytes: The bytes that may arrive on one stream before `consumed` is called.
            connection_window_bytes: The same limit for the whole connection. A server uses the HTTP/2 default
                until `widen_window` is called.
            max_header_bytes: The maximum size of a received header list.
        """
        self._observer = observer
        limits = ngh2.Configuration(
            auto_window_update=False,
            max_inbound_header_list_size=max_header_bytes,
            peer_max_concurrent_streams=max_streams,
            # A proxy may cancel the calls of all its clients at the same time on one connection.
            stream_reset_rate_limit=(max_streams, _MAX_RESETS_PER_SECOND),
        )

        self._idle_events = 0
        self._head = b""
        """The received prefix of an incomplete frame header."""
        self._frame_left_bytes = 0 if client else _PREFACE_BYTES
        """The bytes of the current frame, or of the preface, that precede the next frame header."""

        role = ngh2.Role.CLIENT if client else ngh2.Role.SERVER
        connection = ngh2.Connection(role, limits)
        self._connection = connection
        settings = {
            ngh2.Setting.MAX_CONCURRENT_STREAMS: max_streams,
            ngh2.Setting.INITIAL_WINDOW_SIZE: stream_window_bytes,
            ngh2.Setting.MAX_HEADER_LIST_SIZE: max_header_bytes,
        }
        if client:
            settings[ngh2.Setting.ENABLE_PUSH] = 0
        connection.initiate_connection(settings)
        if client:
            connection.set_local_window_size(connection_window_bytes)

        # Bind the library's methods directly, because a Python wrapper would double the cost of a call.
        self.request = connection.send_request
        self.send = connection.send_data
        """Queue body data, which is sent as flow control allows."""
        self.send_trailers = connection.send_trailers
        self.widen_window = partial(connection.set_local_window_size, connection_window_bytes)
        self.queued_bytes = connection.queued_body_size
        self.ping = connection.ping
        self.announce_shutdown = connection.send_shutdown_notice
        """Ask the remote endpoint to open no new streams. Requests that it has already sent are accepted."""

    def respond(self, stream: int, headers: Headers, *, end_stream: bool = False) -> bool:
        """Queue the response headers, and return False if the stream or connection is already closed.

        This can happen when a request and its reset arrive together.
        """
        try:
            self._connection.send_response(stream, headers, end_stream=end_stream)
        except ngh2.StreamUnavailableError, ngh2.ConnectionStateError:
            return False  # `Observer.on_closed` will be called shortly.
        return True

    def send_continue(self, stream: int) -> None:
        """Send "100 Continue" so that the client sends the request body (RFC 9110 §15.2.1)."""
        with suppress(ngh2.StreamUnavailableError, ngh2.ConnectionStateError):
            self._connection.send_informational_response(stream, ((b":status", b"100"),))

    def reset(self, stream: int, code: int) -> None:
        """Abort a stream in both directions with the HTTP/2 error `code`."""
        with suppress(ngh2.ConnectionStateError):  # The connection is closed.
            self._connection.reset_stream(stream, code)

    def consumed(self, size: int, stream: int) -> None:
        """Return `size` bytes to the flow control windows, so that more data can arrive.

        Report the bytes of closed streams too, because they count against the connection's window.
        """
        try:
            self._connection.acknowledge_received_data(size, stream)
        except ngh2.ConnectionStateError:
            return  # The connection is closed.

    def end(self) -> None:
        """Send a GOAWAY frame that names the last accepted stream, and accept no new streams."""
        with suppress(ngh2.ConnectionStateError):  # The connection is already closed.
            self._connection.send_goaway()

    def detach(self) -> None:
        """Forget the observer, which refers to this engine. The connection must not read or write again."""
        del self._observer

    def receive(self, data: bytes) -> int:
        """Parse a prefix of `data` that takes 1-2 ms to process, and return its length in bytes.

        Raises:
            ProtocolError: If the remote endpoint violated the protocol or sent a flood of frames.
        """
        size = self._part_bytes(data)
        try:
            self._connection.receive_data(data[:size])
        except ngh2.NGH2Error as error:
            raise ProtocolError(str(error)) from None

        self._dispatch_events()
        if self._idle_events > _MAX_IDLE_EVENTS:
            raise ProtocolError("received too many empty frames")
        return size

    def _part_bytes(self, data: bytes) -> int:
        """Return how many bytes at the start of `data` can be parsed without blocking the loop for long.

        The cost is estimated per frame and depends on the frame's type, because a ten-byte request takes as
        long to process as kilobytes of body data. The caller must parse exactly that many bytes, because this
        method tracks the frame boundaries from one call to the next.
        """
        held_bytes = len(self._head)
        if not (held_bytes or self._frame_left_bytes):
            # The data starts with a frame header, whose first three bytes are the payload's length.
            if len(data) == _FRAME_HEAD_BYTES + int.from_bytes(data[:3]):
                return len(data)  # The data is exactly one frame.

        # Step from one frame header to the next. `at` passes `size` if the last frame is incomplete.
        frames = self._head + data if held_bytes else data
        size = len(frames)
        at = self._frame_left_bytes
        cost = 0
        while at + _FRAME_HEAD_BYTES <= size and cost < _PART_BYTES:
            payload_bytes = int.from_bytes(frames[at : at + 3], "big")
            if frames[at + 3] == _HEADERS_TYPE:
                cost += payload_bytes + _REQUEST_COST_BYTES
            else:
                cost += payload_bytes + _FRAME_COST_BYTES
            at += _FRAME_HEAD_BYTES + payload_bytes

        if cost >= _PART_BYTES and at < size:
            # Stop between two frames. The held bytes were parsed earlier, and are not part of `data`.
            self._head = b""
            self._frame_left_bytes = 0
            return at - held_bytes

        # Take all the data, which may end inside a frame header or inside a payload.
        self._head = frames[at:]
        self._frame_left_bytes = max(0, at - size)
        return len(data)

    def reset_idle_count(self) -> None:
        """Reset the count of near-empty frames that is used to detect floods. Call this periodically."""
        self._idle_events = 0

    def take(self) -> bytes:
        """Return the next bytes to send. More may be pending if the length reaches `MAX_OUTPUT_BYTES`."""
        try:
            data = self._connection.data_to_send(MAX_OUTPUT_BYTES)
        except ngh2.ConnectionStateError:  # The connection is already closed.
            data = b""
        self._dispatch_events()
        return data

    def replace_resets(self, data: bytes, streams: Collection[int], headers: Headers) -> bytes:
        """Return `data` with error responses in place of the stream resets for malformed requests.

        nghttp2 resets a malformed request without notifying the application. An error response also closes
        the stream, but tells the client what is wrong (RFC 9113 §8.1.1). The rest of the request is ignored.

        Args:
            data: The outgoing bytes, as returned by `take`.
            streams: The IDs of the malformed streams.
            headers: The headers of the error response.
        """
        with suppress(ngh2.ConnectionStateError):
            table_bytes = self._connection.remote_settings[ngh2.Setting.HEADER_TABLE_SIZE]
            if table_bytes < _TABLE_BYTES:
                return data  # The library must first announce its smaller header table.

        # A zero byte starts a literal field without indexing (RFC 7541 §6.2.2). Such a field leaves the
        # client's header table unchanged, so that table still matches the library's.
        block = b"".join(
            b"\0" + _encode_hpack_string(name) + _encode_hpack_string(value) for name, value in headers
        )
        length_type_flags = len(block).to_bytes(3, "big") + _HEADERS_FRAME
        unanswered_ids = {stream.to_bytes(4, "big") for stream in streams}

        def replace_reset(reset: re.Match[bytes]) -> bytes:
            stream_id = reset[1]
            if stream_id not in unanswered_ids:
                return reset[0]

            unanswered_ids.remove(stream_id)
            return length_type_flags + stream_id + block

        return _MALFORMED_RESET.sub(replace_reset, data)

    @property
    def is_finished(self) -> bool:
        """True if the connection has nothing more to read or write."""
        return not (self._connection.want_read or self._connection.want_write)

    @property
    def is_waiting_for_input(self) -> bool:
        """True if the connection is open and has nothing to write."""
        return self._connection.want_read and not self._connection.want_write

    def _dispatch_events(self) -> None:
        observer = self._observer
        for event in self._connection.events():
            match event:
                case ngh2.DataReceived():
                    if len(event.data) < _MIN_MESSAGE_BYTES:
                        self._idle_events += 1
                    observer.on_data(event.stream_id, event.data, event.end_stream)
                case ngh2.RequestReceived() | ngh2.ResponseReceived():
                    observer.on_headers(event.stream_id, event.headers, event.end_stream)
                case ngh2.StreamClosed():
                    observer.on_closed(event.stream_id, event.error_code)
                case ngh2.TrailersReceived():
                    observer.on_headers(event.stream_id, event.headers, True)
                case ngh2.PingAcknowledged():
                    observer.on_pong()
                case ngh2.GoAwayReceived():
                    observer.on_goaway()
                case _:
                    self._idle_events += 1  # The library has already handled this event.


def _encode_hpack_string(text: bytes) -> bytes:
    """Encode an HPACK string literal, whose length is an integer with a 7-bit prefix (RFC 7541 §5)."""
    if len(text) < 0x7F:
        return bytes((len(text),)) + text

    # A full prefix is followed by the rest of the length in groups of 7 bits, least significant first.
    # The high bit of a byte is set if another group follows.
    length = b"\x7f"
    rest = len(text) - 0x7F
    while rest > 0x7F:
        length += bytes(((rest & 0x7F) | 0x80,))
        rest >>= 7
    return length + bytes((rest,)) + text
