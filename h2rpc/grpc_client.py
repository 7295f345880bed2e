"""A minimal asyncio gRPC client that uses one HTTP/2 connection per server address.

Each message is written to the socket during the `ClientCall.write` call, if flow control allows. It does not
wait for the next event loop iteration.
"""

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
    CompressedMessage,
    MessageParser,
    Metadata,
    decode_status,
    fields,
    framed,
)

Tls = Callable[[], ssl.SSLContext]
"""A function that returns the TLS context for a new connection.

It is called for each connection, so that a renewed certificate takes effect.
"""

_LOST: Final = CallEnded(StatusCode.UNAVAILABLE, "the connection was lost")


class Channel:
    """A gRPC channel that connects on the first call and reconnects if the connection was lost."""

    def __init__(
        self, address: str, tls: Tls | None, limits: ConnectionLimits, max_message_bytes: int
    ) -> None:
        """Create a channel to `address`, given as HOST:PORT with an IPv6 host in brackets."""
        self._address = address
        self._tls = tls
        self._limits = limits
        self._max_message_bytes = max_message_bytes
        self._connection: Http2Connection | None = None
        self._connecting = asyncio.Lock()

    async def call(
        self, path: str, metadata: Metadata = (), on_writable: Callable[[], None] = lambda: None
    ) -> ClientCall:
        """Start a call to the method at `path`, connecting first if necessary.

        Args:
            path: The method, as ``/package.Service/Method``.
            metadata: The request metadata.
            on_writable: Called when `ClientCall.is_full` becomes False again.

        Raises:
            OSError: If the server is unreachable.
            ssl.SSLError: If the TLS handshake or the verification of the server fails.
        """
        # Concurrent calls must share one connection, because `close` knows only the latest.
        async with self._connecting:
            if self._connection is None or self._connection.transport.is_closing():
                self._connection = await self._connect()
        return self.open_call(self._connection, path, metadata, on_writable)

    async def _connect(self) -> Http2Connection:
        host, _, port = self._address.rpartition(":")
        context = None if self._tls is None else self._tls()
        connection = Http2Connection(None, self._limits)

        try:
            await asyncio.get_running_loop().create_connection(
                lambda: connection, host.strip("[]"), int(port), ssl=context
            )
        except BaseException:
            connection.abandon()
            raise
        return connection

    def _credentials(self, connection: Http2Connection) -> Metadata:
        """Return the authentication metadata for a call on `connection`. Subclasses override this method."""
        return ()

    def open_call(
        self,
        connection: Http2Connection,
        path: str,
        metadata: Metadata = (),
        on_writable: Callable[[], None] = lambda: None,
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
        return ClientCall(connection, headers, self._max_message_bytes, on_writable)

    async def call_unary(
        self, path: str, request: bytes | Callable[[], bytes], metadata: Metadata = ()
    ) -> bytes:
        """Make a unary call and return the response message.

        Args:
            path: The method, as ``/package.Service/Method``.
            request: The serialized request, or a function that builds it just before it is sent.
            metadata: The request metadata.

        Raises:
            CallEnded: If the call fails or does not return exactly one message.
            OSError: If the connection cannot be established.
        """
        call = await self.call(path, metadata)
        try:
            call.write(request() if callable(request) else request, last=True)

            # The second read waits for the status, and raises it if the call failed.
            response = await call.read()
            if response is None or await call.read() is not None:
                raise CallEnded(StatusCode.INTERNAL, "invalid response: expected exactly one message")
            return response
        finally:
            call.cancel()

    def close(self) -> None:
        if self._connection is not None:
            self._connection.transport.close()


class ClientCall:
    """The client side of one gRPC call, which streams messages in both directions."""

    def __init__(
        self,
        connection: Http2Connection,
        headers: Headers,
        max_message_bytes: int,
        on_writable: Callable[[], None],
    ) -> None:
        self._connection = connection
        self._messages = MessageParser(max_message_bytes)
        self._unread_bytes = 0
        self._data_ready = asyncio.Event()
        self.on_writable = on_writable
        self.ended = asyncio.Event()
        self.status: CallEnded | None = None
        """The error status of the call. None while it is running and after it succeeds."""
        self._stream_id = connection.open(headers, self)

    @property
    def is_full(self) -> bool:
        """True if the send buffer is full, so the caller should wait for `on_writable` before writing."""
        return self._connection.is_full(self._stream_id)

    def write(self, message: bytes, *, last: bool = False) -> None:
        """Send a message without blocking, as soon as flow control allows.

        The message is discarded if the call has finished. Set `last` to close the request stream.
        """
        if not self.ended.is_set():
            self._connection.engine.send(self._stream_id, framed(message), end_stream=last)
            self._connection.flush()

    async def read(self) -> bytes | None:
        """Return the next response message, or None once the call has finished successfully.

        Raises:
            CallEnded: If the call failed.
        """
        complete = self._messages.complete
        while not complete:
            if self.ended.is_set():
                if self.status is not None:
                    raise self.status
                return None
            self._data_ready.clear()
            await self._data_ready.wait()

        message = complete.popleft()
        if isinstance(message, CompressedMessage):
            message = await message.decompress_in_background()
        self._replenish_window()
        return message

    def cancel(self) -> None:
        """Cancel the call. Do nothing if it has already finished."""
        if not self.ended.is_set():
            self._connection.engine.reset(self._stream_id, CANCEL)
            self._connection.flush_soon()

    # Called by the connection.

    def on_headers(self, headers: Headers, ended: bool) -> None:
        status = decode_status(headers)
        if status is not None:
            error = None if status.code is StatusCode.OK else status
            self._end(error)
        elif ended:
            self._end(CallEnded(StatusCode.INTERNAL, "invalid response: missing gRPC status"))

    def on_data(self, data: bytes, ended: bool) -> None:
        try:
            self._messages.take(data, self._end)
        except CallEnded as problem:
            self._end(problem)

        self._unread_bytes += len(data)
        self._replenish_window()
        self._data_ready.set()

    def on_closed(self) -> int:
        self._end(_LOST)  # This has no effect if the status has already arrived.
        unread_bytes = self._unread_bytes
        self._unread_bytes = 0
        return unread_bytes

    def stop(self) -> None:
        self.cancel()

    def _replenish_window(self) -> None:
        """Allow the server to send more data, once the caller has read all messages received so far."""
        if self._unread_bytes and not self._messages.complete:
            self._connection.engine.consumed(self._unread_bytes, self._stream_id)
            self._unread_bytes = 0
            self._connection.flush_soon()

    def _end(self, status: CallEnded | None) -> None:
        if not self.ended.is_set():
            self.status = status
            self.ended.set()
            self._data_ready.set()
