"""HTTP/2 without I/O: bytes that came in become calls on an observer, calls of ours become bytes to send.

The only module that knows the library which reads and writes frames, nghttp2 by its binding `ngh2`; `h2`
could take its place, with a queue for bodies that wait for a window. nghttp2 answers floods of resets,
settings, pings and empty frames, endless CONTINUATIONs and too large headers by ending the connection.
"""

from __future__ import annotations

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
"""Codes that end a stream (RFC 9113 §7)."""


_IDLE_EVENTS_MAX: Final = 50_000
"""Frames that say next to nothing, until `Http2Engine.forget_idle`: they cost more to read than to send."""
_RESETS_A_SECOND: Final = 1_000
"""For long; more end the connection."""
_MESSAGE_BYTES_MIN: Final = 5
_PREFACE_BYTES: Final = 24
_FRAME_HEAD_BYTES: Final = 9
_HEADERS_TYPE: Final = 1
_PART_BYTES: Final = 16 << 10
_REQUEST_COST_BYTES: Final = 1 << 10
_FRAME_COST_BYTES: Final = 32
"""What a request, and any frame, counts for beside its own bytes."""
_HEADERS_FRAME: Final = b"\x01\x05"
"""Type and flags of headers that come whole and end their stream (RFC 9113 §6.2)."""
TAKEN_BYTES: Final = 256 << 10
"""At once, of what is to be sent: who opens wide windows and reads nothing has no more of it copied."""
_TABLE_BYTES: Final = 4096
"""Of the table of header fields, unless the other end sets less (RFC 9113 §6.5.2)."""


_MALFORMED_RESET: Final = re.compile(
    re.escape(b"\0\0\x04\x03\0") + b"(.{4})" + re.escape(PROTOCOL_ERROR.to_bytes(4, "big")), re.DOTALL
)


class Broken(Exception):
    """The other end broke the protocol, or floods: hang up."""


class Observer(Protocol):
    """Is told of a connection. ``ended``: nothing more comes on that stream."""

    def on_headers(self, stream: int, headers: Headers, ended: bool) -> None:
        """Of a request at a server, of an answer at a client; or trailers."""
        ...

    def on_data(self, stream: int, data: bytes, ended: bool) -> None: ...

    def on_closed(self, stream: int, code: int) -> None:
        """Both directions are over, or one end gave the stream up; comes once."""
        ...

    def on_pong(self) -> None:
        """The other end answered a ping: it has read all that was sent before."""
        ...

    def on_going_away(self) -> None:
        """The other end takes no new streams."""
        ...


class Http2Engine:
    """The state of one connection. Streams are named by their number, which must not be closed."""

    def __init__(
        self,
        observer: Observer,
        *,
        client: bool,
        streams_max: int,
        stream_window_bytes: int,
        connection_window_bytes: int,
        header_bytes_max: int = 64 << 10,
    ) -> None:
        """Windows: how much may come before `consumed` says that somebody took it.

        That of a server's connection has the size that every connection begins with, until `widen`.
        """
        self._observer = observer
        limits = ngh2.Configuration(
            auto_window_update=False,
            max_inbound_header_list_size=header_bytes_max,
            peer_max_concurrent_streams=streams_max,
            # A proxy may cancel the calls of all its clients at the same time on one connection.
            stream_reset_rate_limit=(streams_max, _RESETS_A_SECOND),
        )
        self._idle_events = 0
        self._head = b""
        """The beginning of a frame's head whose end is still to come."""
        self._frame_left_bytes = 0 if client else _PREFACE_BYTES
        role = ngh2.Role.CLIENT if client else ngh2.Role.SERVER
        self._connection = connection = ngh2.Connection(role, limits)
        settings = {
            ngh2.Setting.MAX_CONCURRENT_STREAMS: streams_max,
            ngh2.Setting.INITIAL_WINDOW_SIZE: stream_window_bytes,
            ngh2.Setting.MAX_HEADER_LIST_SIZE: header_bytes_max,
        }
        if client:
            settings[ngh2.Setting.ENABLE_PUSH] = 0
        connection.initiate_connection(settings)
        if client:
            connection.set_local_window_size(connection_window_bytes)
        # The library's own methods where they fit: each call of a Python function would cost as much again.
        self.request = connection.send_request
        self.send = connection.send_data
        """Queue a part of a body, which leaves as the other end's windows allow."""
        self.send_trailers = connection.send_trailers
        self.widen = partial(connection.set_local_window_size, connection_window_bytes)
        self.queued_bytes = connection.queued_body_size
        self.ping = connection.ping
        self.announce_end = connection.send_shutdown_notice
        """Ask for no new streams; those that are on their way are still taken."""

    def respond(self, stream: int, headers: Headers, *, end_stream: bool = False) -> bool:
        """Begin an answer; False if nobody wants it: a request may come together with its end."""
        try:
            self._connection.send_response(stream, headers, end_stream=end_stream)
        except (ngh2.StreamUnavailableError, ngh2.ConnectionStateError):
            return False  # `Observer.on_closed` is about to hear of it
        return True

    def invite(self, stream: int) -> None:
        """Say that the body of a request may come (RFC 9110 §15.2.1)."""
        with suppress(ngh2.StreamUnavailableError, ngh2.ConnectionStateError):
            self._connection.send_informational_response(stream, ((b":status", b"100"),))

    def reset(self, stream: int, code: int) -> None:
        """Give up what is left of both directions."""
        with suppress(ngh2.ConnectionStateError):  # it ended
            self._connection.reset_stream(stream, code)

    def consumed(self, size: int, stream: int) -> None:
        """Let so many bytes more come. Those of a closed stream count too: for the connection."""
        with suppress(ngh2.ConnectionStateError):  # it ended
            self._connection.acknowledge_received_data(size, stream)

    def end(self) -> None:
        """Take no new streams, and say which was the last one."""
        with suppress(ngh2.ConnectionStateError):  # it ended before
            self._connection.send_goaway()

    def receive(self, data: bytes) -> int:
        """Read a part that takes a millisecond or two; how many bytes that were. :raises Broken:"""
        size = self._part_bytes(data)
        try:
            self._connection.receive_data(data[:size])
        except ngh2.NGH2Error as error:
            raise Broken(str(error)) from None
        self._tell()
        if self._idle_events > _IDLE_EVENTS_MAX:
            raise Broken("a flood of frames that say nothing")
        return size

    def _part_bytes(self, data: bytes) -> int:
        """Whole frames until they cost enough: a request of ten bytes takes as long as many kilobytes."""
        held = len(self._head)
        text = self._head + data if held else data
        at, size, cost = self._frame_left_bytes, len(text), 0
        while at + _FRAME_HEAD_BYTES <= size and cost < _PART_BYTES:
            length = int.from_bytes(text[at : at + 3], "big")
            cost += length + (_REQUEST_COST_BYTES if text[at + 3] == _HEADERS_TYPE else _FRAME_COST_BYTES)
            at += _FRAME_HEAD_BYTES + length
        if cost >= _PART_BYTES and at < size:
            self._head, self._frame_left_bytes = b"", 0
            return at - held
        self._head, self._frame_left_bytes = text[at:], max(0, at - size)
        return len(data)

    def forget_idle(self) -> None:
        """Some time has passed: count anew."""
        self._idle_events = 0

    def take(self) -> bytes:
        """What is to be sent now; with `TAKEN_BYTES` there is more."""
        data = b""
        with suppress(ngh2.ConnectionStateError):  # it ended before
            data = self._connection.data_to_send(TAKEN_BYTES)
        self._tell()
        return data

    def with_answers(self, data: bytes, streams: Collection[int], headers: Headers) -> bytes:
        """``data`` of `take` with answers in the place of the frames that reset malformed requests.

        The library resets those unseen. An answer ends the stream too, and says what is wrong (RFC 9113
        §8.1.1); what still comes of the request is ignored.
        """
        with suppress(ngh2.ConnectionStateError):
            table_bytes = self._connection.remote_settings[ngh2.Setting.HEADER_TABLE_SIZE]
            if table_bytes < _TABLE_BYTES:
                return data  # the library has to tell first that its table is smaller now
        block = b"".join(b"\0" + _text(name) + _text(value) for name, value in headers)
        head = len(block).to_bytes(3, "big") + _HEADERS_FRAME
        left = {stream.to_bytes(4, "big") for stream in streams}

        def answer(reset: re.Match[bytes]) -> bytes:
            number = reset[1]
            if number not in left:
                return reset[0]
            left.remove(number)
            return head + number + block

        return _MALFORMED_RESET.sub(answer, data)

    @property
    def is_over(self) -> bool:
        """Nothing will be read or written any more."""
        return not (self._connection.want_read or self._connection.want_write)

    def _tell(self) -> None:
        observer = self._observer
        for event in self._connection.events():
            match event:
                case ngh2.DataReceived():
                    if len(event.data) < _MESSAGE_BYTES_MIN:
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
                    observer.on_going_away()
                case _:
                    self._idle_events += 1  # the library has dealt with it


def _text(text: bytes) -> bytes:
    """A string of a header field, with its length as an integer of a 7-bit prefix (RFC 7541 §5)."""
    if len(text) < 0x7F:
        return bytes((len(text),)) + text
    rest, length = len(text) - 0x7F, b"\x7f"
    while rest > 0x7F:
        length += bytes((rest & 0x7F | 0x80,))
        rest >>= 7
    return length + bytes((rest,)) + text
