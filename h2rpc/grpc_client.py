"""gRPC calls of this end, over one connection to one address: what is written leaves in the same turn."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from typing import Final

from grpc import StatusCode

from h2rpc.connection import ConnectionLimits, Http2Connection
from h2rpc.engine import CANCEL, Headers
from h2rpc.grpc_messages import (
    CONTENT_TYPE,
    CallEnded,
    Messages,
    Metadata,
    Packed,
    fields,
    framed,
    status_of,
)

Tls = Callable[[], ssl.SSLContext]
"""Makes the context of a new connection, so that it has the newest certificate."""

_LOST: Final = CallEnded(StatusCode.UNAVAILABLE, "the connection was lost")


class Channel:
    """Connects for the first call, and again after the connection broke."""

    def __init__(
        self, address: str, tls: Tls | None, limits: ConnectionLimits, message_bytes_max: int
    ) -> None:
        """``address``: HOST:PORT, an IPv6 address in brackets."""
        self._address = address
        self._tls = tls
        self._limits = limits
        self._message_bytes_max = message_bytes_max
        self._connection: Http2Connection | None = None

    async def call(
        self, path: str, metadata: Metadata = (), on_room: Callable[[], None] = lambda: None
    ) -> ClientCall:
        """Begin a call of the method at ``path``. ``on_room``: `ClientCall.is_full` holds no longer.

        :raises OSError: nobody is there. :raises ssl.SSLError: it is not who it should be.
        """
        connection = self._connection
        if connection is None or connection.transport.is_closing():
            connection = self._connection = await self._connect()
        return self.open_call(connection, path, metadata, on_room)

    async def _connect(self) -> Http2Connection:
        host, _, port = self._address.rpartition(":")
        context = None if self._tls is None else self._tls()
        connection = Http2Connection(None, self._limits)
        try:
            await asyncio.get_running_loop().create_connection(
                lambda: connection, host.strip("[]"), int(port), ssl=context
            )
        except BaseException:
            connection.give_up()
            raise
        return connection

    def _credentials(self, connection: Http2Connection) -> Metadata:
        """Return the metadata that a subclass adds to every call on ``connection``."""
        return ()

    def open_call(
        self,
        connection: Http2Connection,
        path: str,
        metadata: Metadata = (),
        on_room: Callable[[], None] = lambda: None,
    ) -> ClientCall:
        """Start a call on an established connection of this channel."""
        headers = (
            (b":method", b"POST"),
            (b":scheme", b"http" if self._tls is None else b"https"),
            (b":path", path.encode()),
            (b":authority", self._address.encode()),
            (b"te", b"trailers"),
            CONTENT_TYPE,
            *fields((*metadata, *self._credentials(connection))),
        )
        return ClientCall(connection, headers, self._message_bytes_max, on_room)

    async def ask(self, path: str, request: bytes | Callable[[], bytes], metadata: Metadata = ()) -> bytes:
        """One message for one message; ``request`` may be made when it is sent.

        :raises CallEnded: with the status. :raises OSError: as `call`.
        """
        call = await self.call(path, metadata)
        try:
            call.write(request() if callable(request) else request, last=True)
            answer = await call.read()
            if answer is None or await call.read() is not None:
                raise CallEnded(StatusCode.INTERNAL, "the answer is not one message")
            return answer
        finally:
            call.cancel()

    def close(self) -> None:
        if self._connection is not None:
            self._connection.transport.close()


class ClientCall:
    """A stream of messages in both directions."""

    def __init__(
        self,
        connection: Http2Connection,
        headers: Headers,
        message_bytes_max: int,
        on_room: Callable[[], None],
    ) -> None:
        self._connection = connection
        self._messages = Messages(message_bytes_max)
        self._unread_bytes = 0
        self._arrival = asyncio.Event()
        self.on_room = on_room
        self.ended = asyncio.Event()
        self.status: CallEnded | None = None
        """Why it ended; None also when it ended well."""
        self._number = connection.open(headers, self)

    @property
    def is_full(self) -> bool:
        """Whether to write no more until ``on_room``."""
        return self._connection.is_full(self._number)

    def write(self, message: bytes, *, last: bool = False) -> None:
        """Never waits. Leaves now, or as soon as the other end takes it; lost when the call has ended."""
        if not self.ended.is_set():
            self._connection.engine.send(self._number, framed(message), end_stream=last)
            self._connection.flush()

    async def read(self) -> bytes | None:
        """The next message; None at the end. :raises CallEnded: it did not end well."""
        whole = self._messages.whole
        while not whole:
            if self.ended.is_set():
                if self.status is not None:
                    raise self.status
                return None
            self._arrival.clear()
            await self._arrival.wait()
        message = whole.popleft()
        if isinstance(message, Packed):
            message = await message.unpack_soon()
        self._let_more_come()
        return message

    def cancel(self) -> None:
        """Say that nobody listens any more; without effect on a call that has ended."""
        if not self.ended.is_set():
            self._connection.engine.reset(self._number, CANCEL)
            self._connection.flush_soon()

    # For the connection.

    def on_headers(self, headers: Headers, ended: bool) -> None:
        if (status := status_of(headers)) is not None:
            self._end(None if status.code is StatusCode.OK else status)
        elif ended:
            self._end(CallEnded(StatusCode.INTERNAL, "the answer ends without a status"))

    def on_data(self, data: bytes, ended: bool) -> None:
        try:
            self._messages.take(data, self._end)
        except CallEnded as problem:
            self._end(problem)
        self._unread_bytes += len(data)
        self._let_more_come()
        self._arrival.set()

    def on_closed(self) -> int:
        self._end(_LOST)
        unread_bytes, self._unread_bytes = self._unread_bytes, 0
        return unread_bytes

    def stop(self) -> None:
        self.cancel()

    def _let_more_come(self) -> None:
        """When no whole message waits to be read."""
        if self._unread_bytes and not self._messages.whole:
            self._connection.engine.consumed(self._unread_bytes, self._number)
            self._unread_bytes = 0
            self._connection.flush_soon()

    def _end(self, status: CallEnded | None) -> None:
        if not self.ended.is_set():
            self.status = status
            self.ended.set()
            self._arrival.set()
