"""The part of `grpc.aio` that z4 uses, built on h2rpc's client.

grpcio has its own threads and sockets. It also pauses between attempts to connect, which is not simulated.
"""

import asyncio
import math
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import grpc
from grpc import StatusCode

from h2rpc import grpc_client
from h2rpc.connection import ConnectionLimits, Http2Connection
from h2rpc.engine import Headers
from h2rpc.grpc_messages import CallEnded, Metadata, decode_metadata
from tests.simulation.virtual.hashes import stable_hash

_CONNECT_TIMEOUT_S = 20
_MAX_MESSAGE_BYTES = 64 << 20
_MAX_TIMEOUT_S = 90_000
"""The longest timeout that fits the eight digits of ``grpc-timeout`` as milliseconds."""


class _CallDetails(NamedTuple):
    metadata: Metadata | None


class Channel:
    """The substitute for `grpc.aio.insecure_channel`."""

    __hash__ = stable_hash

    def __init__(self, address: str, options: Sequence[Any], interceptors: Sequence[Any] = ()) -> None:
        limits = ConnectionLimits(ping_s=dict(options)["grpc.keepalive_time_ms"] / 1000)
        self.calls: list[Call] = []
        self._channel = grpc_client.Channel(address, None, limits, _MAX_MESSAGE_BYTES)
        self._interceptors = interceptors
        self._connection: Http2Connection | None = None
        self._connecting: asyncio.Task[None] | None = None
        self._is_closed = False

    def unary_unary(self, path: str) -> Callable[..., Call]:
        return partial(self._start_call, path, bytes)

    def stream_stream(self, path: str, response_deserializer: Any = bytes) -> Callable[..., Call]:
        return partial(self._start_call, path, response_deserializer, None)

    def get_state(self) -> grpc.ChannelConnectivity:
        return grpc.ChannelConnectivity.READY if self._is_ready() else grpc.ChannelConnectivity.IDLE

    async def close(self) -> None:
        self._is_closed = True
        for call in list(self.calls):
            call.cancel()
        if self._connecting is not None:
            self._connecting.cancel()
        if self._connection is not None:
            self._connection.transport.close()

    def open_stream(self, path: str, metadata: Metadata) -> grpc_client.ClientCall | None:
        """Start an HTTP/2 stream, or return None if the channel is not connected."""
        return self._channel.open_call(self._connection, path, metadata) if self._is_ready() else None

    def _is_ready(self) -> bool:
        connection = self._connection
        return (
            connection is not None and not connection.transport.is_closing() and connection._end.name == "NO"
        )

    def _start_call(
        self, path: str, parse: Any, request: bytes | None, timeout: float | None = None, metadata: Any = None
    ) -> Call:
        if self._is_closed:
            raise grpc.aio.UsageError("Channel is closed.")
        if self._interceptors:  # A peer's interceptors all add the same metadata.
            metadata = self._interceptors[0]._with_token(_CallDetails(metadata)).metadata
        call = Call(
            self, path, tuple(metadata or ()), request, parse, math.inf if timeout is None else timeout
        )
        self.calls.append(call)
        if self._is_ready():
            call.open()
        elif self._connecting is None:
            self._connecting = asyncio.create_task(self._connect())
        return call

    async def _connect(self) -> None:
        with suppress(OSError):
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                self._connection = await self._channel._connect()
        self._connecting = None
        for call in list(self.calls):
            call.open()


class Call:
    """A unary call, or a bidirectional stream if ``request`` is None."""

    __hash__ = stable_hash

    def __init__(
        self,
        channel: Channel,
        path: str,
        metadata: Metadata,
        request: bytes | None,
        parse: Any,
        timeout_s: float,
    ) -> None:
        self._channel = channel
        self._path = path
        self._metadata = metadata
        self._request = request
        self._parse = parse
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(
            timeout_s, self._end, StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded"
        )
        self._has_deadline = timeout_s < _MAX_TIMEOUT_S
        self._stream: grpc_client.ClientCall | None = None
        self._code, self._details = StatusCode.OK, ""
        self._trailers: Metadata = ()
        self._callbacks: list[Callable[[Call], None]] = []
        self._is_cancelled = False
        self._opened, self._ended = asyncio.Event(), asyncio.Event()

    def open(self) -> None:
        """Send the call unless it has been sent, or fail it if the channel could not connect."""
        if self._opened.is_set():
            return
        if self._has_deadline:
            left_ms = max(1, math.ceil((self._timer.when() - self._loop.time()) * 1000))
            self._metadata += (("grpc-timeout", f"{left_ms}m"),)
        self._stream = stream = self._channel.open_stream(self._path, self._metadata)
        if stream is None:
            self._end(StatusCode.UNAVAILABLE, "failed to connect to all addresses; Connection refused")
            return
        stream.on_headers, stream._end = self._on_headers, self._on_stream_end
        if self._request is not None:
            stream.write(self._request, last=True)
        self._opened.set()

    def _on_headers(self, headers: Headers, ended: bool) -> None:
        self._trailers = decode_metadata(headers)
        grpc_client.ClientCall.on_headers(self._stream, headers, ended)

    def _on_stream_end(self, status: CallEnded | None) -> None:
        grpc_client.ClientCall._end(self._stream, status)
        if status is None:
            self._end(StatusCode.OK, "")
        else:
            self._end(status.code, status.details)

    def _end(self, code: StatusCode, details: str) -> None:
        if self.done():
            return
        self._code, self._details = code, details
        self._opened.set()
        self._ended.set()
        self._timer.cancel()
        self._channel.calls.remove(self)
        if self._stream is not None:
            self._stream.cancel()
            self._stream._end(CallEnded(code))
        for callback in self._callbacks:
            self._loop.call_soon(callback, self)

    def _raise_for_status(self) -> None:
        if self._is_cancelled:
            raise asyncio.CancelledError
        if self._code is not StatusCode.OK:
            trailers = grpc.aio.Metadata(*self._trailers)
            raise grpc.aio.AioRpcError(self._code, grpc.aio.Metadata(), trailers, self._details)

    # The interface of grpcio

    def cancel(self) -> bool:
        if self.done():
            return False
        self._is_cancelled = True
        self._end(StatusCode.CANCELLED, "Locally cancelled by application!")
        return True

    def done(self) -> bool:
        return self._ended.is_set()

    def cancelled(self) -> bool:
        return self._is_cancelled

    def add_done_callback(self, callback: Callable[[Call], None]) -> None:
        self._callbacks.append(callback)

    async def code(self) -> StatusCode:
        await self._ended.wait()
        return self._code

    def __await__(self) -> Generator[Any, None, Any]:
        return self.read().__await__()

    async def read(self) -> Any:
        is_unary = self._request is not None
        try:
            await (self._ended if is_unary else self._opened).wait()
            if is_unary or self._is_cancelled:
                self._raise_for_status()
            with suppress(CallEnded):
                if self._stream is not None and (message := await self._stream.read()) is not None:
                    return self._parse(message)
        except asyncio.CancelledError:
            self.cancel()
            raise
        self._raise_for_status()
        return grpc.aio.EOF

    async def write(self, message: bytes) -> None:
        if self.done():
            raise asyncio.InvalidStateError("RPC already finished.")
        await self._opened.wait()
        self._raise_for_status()
        self._stream.write(message)
        await asyncio.sleep(0)

    async def done_writing(self) -> None:
        await self._opened.wait()
        if not self.done():
            connection = self._stream._connection
            connection.engine.send(self._stream._stream_id, b"", end_stream=True)
            connection.flush()
