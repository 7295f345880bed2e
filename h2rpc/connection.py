"""One HTTP/2 connection on asyncio: what is written in one turn of the loop leaves together.

Each stream has limits of its own in both directions, so one that nobody reads holds up no other. A silent
other end is asked by pings whether it lives.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import ClassVar, Final, Protocol, cast

from h2rpc.engine import NO_ERROR, PROTOCOL_ERROR, TAKEN_BYTES, Broken, Headers, Http2Engine
from h2rpc.read_scheduler import Reader, ReadScheduler, Share

UNSENT_ANSWERS_BYTES_MAX = 256 << 20
"""Of complete answers of this process that wait for clients: then who took none for longest is hung up on."""
_SMALL_ANSWER_BYTES: Final = 1 << 10
"""Not worth counting: all streams of a connection may have one."""
_TICKS_TO_PING: Final = 4
_TICKS_TO_HANG_UP: Final = 6
"""Silence is counted in ticks: a loop that stood still counts one, and takes nobody for dead."""


@dataclass(slots=True, frozen=True)
class ConnectionLimits:
    """What the other end of a connection may ask for."""

    streams_max: int = 10_000
    """The number of concurrent streams. It is high because a proxy may use one connection for all clients."""
    stream_unread_bytes_max: int = 256 << 10
    """What may come of a stream before its handler reads."""
    unread_bytes_max: int = 64 << 20
    """The same of all streams together."""
    stream_unsent_bytes_max: int = 256 << 10
    """What may wait for the other end before whoever writes to the stream has to wait too."""
    unsent_answers_bytes_max: int = 8 << 20
    """What may wait for the other end of answers that are complete, before further requests wait too."""
    ping_s: float = 10.0
    """Who was silent for so long is pinged, and has half as long to answer."""


class Stream(Protocol):
    """Whoever handles a stream is told of it."""

    def on_headers(self, headers: Headers, ended: bool) -> None:
        """Of an answer, or trailers."""
        ...

    def on_data(self, data: bytes, ended: bool) -> None:
        """More comes after `Http2Engine.consumed`."""
        ...

    def on_room(self) -> None:
        """`Http2Connection.is_full` holds no longer."""
        ...

    def on_closed(self) -> int:
        """Nothing comes any more, and nothing may be sent; answers how many bytes nobody has read."""
        ...

    def stop(self) -> None:
        """This end stops: say so, and end."""
        ...


class _End(Enum):
    """How far a connection's end is."""

    NO = auto()
    ANNOUNCED = auto()
    DRAINING = auto()
    """No stream can be opened any more."""


class _ClosedTransport(asyncio.Transport):
    """Of a connection that was closed, and not told so."""

    def is_closing(self) -> bool:
        return True

    def close(self) -> None:
        pass

    def abort(self) -> None:
        pass


class Http2Connection(asyncio.Protocol):
    """Carries streams; ``accept`` makes the handler of each one that the other end opens."""

    begins_requests = False
    _all_leaving_bytes: ClassVar[int] = 0
    _all_leaving: ClassVar[dict[Http2Connection, None]] = {}
    """Those with answers that wait to leave; whoever took one last comes last."""

    def __init__(
        self,
        accept: Callable[[int, Headers, bool], Stream | None] | None,
        limits: ConnectionLimits = ConnectionLimits(),
        malformed: Headers = (),
        scheduler: ReadScheduler | None = None,
        share: Share | None = None,
    ) -> None:
        """``accept`` answers None to what it has refused. None for it: this end is the client.

        ``malformed`` answers requests whose headers HTTP/2 does not allow, before they are reset.
        ``scheduler`` is that of all connections that share the loop's time; this one's part is ``share``.
        """
        self.loop = asyncio.get_running_loop()
        self.transport: asyncio.Transport
        self.engine: Http2Engine
        self.client_address = ""
        """The client's ``HOST:PORT``. The listener sets it on the server side."""
        self._accept = accept
        self._limits = limits
        self._malformed_answer = malformed
        self.share = share or Share(is_known=accept is None)
        self.scheduler = scheduler or ReadScheduler()
        self._unread = b""
        """Came, and waits for a later turn of the loop."""
        self._malformed: list[int] = []
        """Streams that were reset before ``accept`` heard of them."""
        self._streams: dict[int, Stream] = {}
        self._full: dict[int, Stream] = {}
        self._answered: dict[int, int] = {}
        """Streams whose answer is complete while their request goes on, and the ticks since then."""
        self._leaving: dict[int, int] = {}
        """Streams whose answer is complete and has not left, and how many bytes of it had not then."""
        self._leaving_bytes = 0
        self._held: list[Reader] = []
        """Requests that begin when more has left."""
        self._flushing = self._paused = False
        self._end = _End.NO
        self._silent_ticks = 0
        self._timer: asyncio.TimerHandle | None = None

    # For handlers of streams.

    def open(self, headers: Headers, stream: Stream) -> int:
        """Begin a request; its number. :raises ConnectionError: the other end takes no more."""
        if self._end is not _End.NO or self.transport.is_closing():
            raise ConnectionError("the other end takes no new calls")
        number = self.engine.request(headers)
        self._streams[number] = stream
        self.flush_soon()
        return number

    def give_up(self) -> None:
        """Whoever dialled was cancelled: uvloop closes what had just been made, and does not say so here."""
        if self._timer is not None:
            self.transport = _ClosedTransport()
            self.connection_lost(None)

    @property
    def streams_count(self) -> int:
        return len(self._streams)

    def is_full(self, number: int) -> bool:
        """Whether who writes to the stream has to wait, for `Stream.on_room`."""
        if self.engine.queued_bytes(number) <= self._limits.stream_unsent_bytes_max:
            return False
        self._full[number] = self._streams[number]
        return True

    def answered(self, number: int) -> None:
        """All of an answer was written while the request goes on: nobody reads the rest.

        The client is told by a reset, if it does not end the request itself: not at once, as one that is busy
        sending would see the reset before the answer.
        """
        self._answered[number] = 0

    def leaves(self, number: int) -> None:
        """All of an answer was written: nobody waits any more until the other end takes it."""
        unsent_bytes = self.engine.queued_bytes(number)
        if unsent_bytes <= _SMALL_ANSWER_BYTES:
            return
        self._leaving[number] = unsent_bytes
        self._count_leaving(unsent_bytes)
        while Http2Connection._all_leaving_bytes > UNSENT_ANSWERS_BYTES_MAX:
            slowest = next(iter(Http2Connection._all_leaving))
            slowest._forget_leaving()
            slowest.transport.abort()

    def hold(self, request: Reader) -> bool:
        """Whether ``request`` has to wait, as too many answers do; it is given to the scheduler again."""
        if self._leaving_bytes <= self._limits.unsent_answers_bytes_max:
            return False
        self._held.append(request)
        return True

    def flush_soon(self) -> None:
        """Let go what was written, when this turn of the loop is over."""
        if not self._flushing:
            self._flushing = True
            self.loop.call_soon(self.flush)

    def flush(self) -> None:
        """Let go what was written, now."""
        self._flushing = False
        if self.transport.is_closing() or not self._write():
            return
        if self.engine.is_over:
            self._hang_up()
            return
        if self._full:
            for number in [each for each in self._full if not self._is_still_full(each)]:
                # The handler may write at once, which flushes, and comes here again.
                if (stream := self._full.pop(number, None)) is not None:
                    stream.on_room()
        if self._held and self._leaving_bytes <= self._limits.unsent_answers_bytes_max:
            held, self._held = self._held, []
            for request in held:
                self.scheduler.read(request)
        if self._end is _End.DRAINING:
            if not self._streams:
                self.transport.close()
            elif self._reset_answered(0):
                self.flush_soon()

    # For the listener.

    def drain(self) -> None:
        """Ask for no new streams, and hang up when those that are open have ended."""
        if self._end is _End.NO and not self.transport.is_closing():
            self._end = _End.ANNOUNCED
            self.engine.announce_end()
            self.flush()  # before the ping, which would overtake it
            self.engine.ping()
            self.flush()

    def stop_streams(self) -> None:
        """End what is open, and hang up."""
        if self.transport.is_closing():
            return
        if self._end is not _End.DRAINING:
            self._end = _End.DRAINING
            self.engine.end()
        for stream in list(self._streams.values()):
            stream.stop()
        self.flush_soon()

    # For asyncio.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        limits = self._limits
        self.engine = Http2Engine(
            self,
            client=self._accept is None,
            streams_max=limits.streams_max,
            stream_window_bytes=limits.stream_unread_bytes_max,
            connection_window_bytes=limits.unread_bytes_max,
        )
        self._timer = self.loop.call_later(limits.ping_s / _TICKS_TO_PING, self._tick)
        self.flush()

    def data_received(self, data: bytes) -> None:
        is_waiting = bool(self._unread)
        self._unread += data
        if not is_waiting and not self.scheduler.read(self):
            self.transport.pause_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._hang_up()

    def pause_writing(self) -> None:
        self._paused = True

    def resume_writing(self) -> None:
        self._paused = False
        self.flush_soon()

    # For the turns of the loop.

    def read_part(self) -> bool:
        if self.transport.is_closing():
            self._unread = b""
            return False
        self._silent_ticks = 0
        try:
            size = self.engine.receive(self._unread)
        except Broken:
            self._unread = b""
            self._hang_up()
            return False
        self._unread = self._unread[size:]
        self.flush_soon()
        return bool(self._unread)

    def all_read(self) -> None:
        if not self.transport.is_closing():
            self.transport.resume_reading()

    # For the engine.

    def on_headers(self, stream: int, headers: Headers, ended: bool) -> None:
        known = self._streams.get(stream)
        if known is not None:
            known.on_headers(headers, ended)
        elif self._accept is not None and (new := self._accept(stream, headers, ended)) is not None:
            self._streams[stream] = new

    def on_data(self, stream: int, data: bytes, ended: bool) -> None:
        known = self._streams.get(stream)
        if known is not None:
            known.on_data(data, ended)
        else:
            self.engine.consumed(len(data), stream)

    def on_closed(self, stream: int, code: int) -> None:
        self._full.pop(stream, None)
        self._answered.pop(stream, None)
        if stream in self._leaving:
            Http2Connection._all_leaving.pop(self, None)
            self._count_leaving(-self._leaving.pop(stream))
        known = self._streams.pop(stream, None)
        if known is not None and (unread_bytes := known.on_closed()):
            self.engine.consumed(unread_bytes, stream)
        if known is None and code == PROTOCOL_ERROR and self._malformed_answer:
            self._malformed.append(stream)

    def on_pong(self) -> None:
        if self._end is _End.ANNOUNCED:
            # The client knows, and what it sent before it knew is here.
            self._end = _End.DRAINING
            self.engine.end()

    def on_going_away(self) -> None:
        if self._accept is None:
            self._end = _End.DRAINING

    def _write(self) -> bool:
        """Whether all has left that the other end takes now: the rest follows when the transport has room."""
        size = TAKEN_BYTES
        while not self._paused:
            if size < TAKEN_BYTES:
                return True
            data = self.engine.take()
            size = len(data)
            if self._malformed:
                data = self.engine.with_answers(data, self._malformed, self._malformed_answer)
                self._malformed.clear()
            if data:
                self.transport.write(data)
        return False

    def _hang_up(self) -> None:
        """The state of this connection is over: nobody may use it any more."""
        self.transport.close()
        streams, self._streams = self._streams, {}
        self._full.clear()
        self._answered.clear()
        self._held.clear()
        self._forget_leaving()
        for stream in streams.values():
            stream.on_closed()

    def _count_leaving(self, more_bytes: int) -> None:
        self._leaving_bytes += more_bytes
        Http2Connection._all_leaving_bytes += more_bytes
        if self._leaving_bytes:
            Http2Connection._all_leaving.setdefault(self)

    def _forget_leaving(self) -> None:
        self._leaving.clear()
        self._count_leaving(-self._leaving_bytes)
        Http2Connection._all_leaving.pop(self, None)

    def _is_still_full(self, number: int) -> bool:
        return self.engine.queued_bytes(number) > self._limits.stream_unsent_bytes_max

    def _reset_answered(self, ticks_min: int) -> bool:
        """Those of at least this age whose answer has left; whether there were any."""
        ready = [
            number
            for number, ticks in self._answered.items()
            if ticks >= ticks_min and not self.engine.queued_bytes(number)
        ]
        for number in ready:
            del self._answered[number]
            self.engine.reset(number, NO_ERROR)
        return bool(ready)

    def _tick(self) -> None:
        if not self._unread:
            self._silent_ticks += 1
        self.engine.forget_idle()
        if self._silent_ticks >= _TICKS_TO_HANG_UP:
            self.transport.abort()
            return
        if not self.transport.is_closing():
            if self._answered:
                self._reset_answered(1)
                self._answered = {number: ticks + 1 for number, ticks in self._answered.items()}
            if self._silent_ticks == _TICKS_TO_PING:
                self.engine.ping()
            self.flush()
        self._timer = self.loop.call_later(self._limits.ping_s / _TICKS_TO_PING, self._tick)
