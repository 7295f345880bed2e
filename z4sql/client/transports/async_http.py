"""The transport that sends calls to the peers' HTTP API without blocking an event loop.

A socket is registered with a loop only while a call waits for it, so all loops of a process share the
connections, and nothing must be closed when a loop ends.
"""

import asyncio
import select
import socket
import ssl
import time
from collections.abc import Callable, Hashable
from contextlib import suppress
from http import HTTPStatus
from http.client import HTTPException, HTTPResponse
from typing import Final, cast

from z4sql.client.access import Metadata
from z4sql.client.runtime.loops import call_in_thread, read_in_thread
from z4sql.client.transports import http

_PART_BYTES: Final = 64 << 10
_SELECT_TIMEOUT_S: Final = 1.0


class AsyncHttpTransport(http.HttpTransport):
    """A `Transport` that any event loop or forked child may use."""

    max_idle_connections = 64

    async def send(
        self, address: str, path: str, request: bytes, metadata: Metadata | None, timeout_s: float
    ) -> bytes:
        """Send one request. See `Transport.send`."""
        timeout_s = min(timeout_s, http.MAX_TIMEOUT_S)
        data = http.format_request(address, path, request, metadata, timeout_s)

        pool = self._pool
        is_reusable = False
        connection = pool.take(address)
        try:
            async with asyncio.timeout(timeout_s):
                if connection.sock is None:
                    deadline_s = time.monotonic() + timeout_s
                    opened = await call_in_thread(self._open, connection.key, deadline_s)
                    connection.sock, opened.sock = opened.sock, None

                active = connection.sock
                if self._is_closed or active is None:
                    raise ConnectionAbortedError("the client is closed")
                connection.was_sent = True
                await _write(active, data)
                body, reply = await _read_response(active)

            is_reusable = reply is None or not reply.will_close
            if reply is not None and reply.status != HTTPStatus.OK:
                raise self._on_failure(connection, http.decode_failure(reply, body))
            return body
        except (OSError, HTTPException) as error:
            cause = error if error.args else TimeoutError("timed out")
            raise self._on_failure(connection, cause) from None
        finally:
            self._release(pool, connection, is_reusable)

    async def sleep(self, delay_s: float) -> None:
        """Wait between two attempts."""
        await asyncio.sleep(delay_s)

    async def read_files[T](self, timeout_s: float, function: Callable[..., T], *args: Hashable) -> T:
        """Return the result of a call that reads files. See `Transport.read_files`."""
        return await read_in_thread(timeout_s, function, *args)

    def _open(self, key: tuple[str, int], deadline_s: float) -> http.Connection:
        """Resolve the name, load the TLS files and connect. An abandoned result closes itself."""
        connection = http.Connection(key)
        try:
            self._connect(connection, deadline_s).setblocking(False)
        except BaseException:
            connection.close()
            raise
        return connection


class _ExhaustedSocket:
    """Replaces the socket while `HTTPResponse` parses the bytes that have arrived so far."""

    def __init__(self, is_closed: bool) -> None:
        self._is_closed = is_closed

    def recv_into(self, _buffer: object) -> int:
        if self._is_closed:
            return 0
        raise BlockingIOError


async def _write(active: socket.socket, data: bytes) -> None:
    unsent = memoryview(data)
    while unsent:
        try:
            unsent = unsent[active.send(unsent) :]
        except (BlockingIOError, ssl.SSLWantWriteError, ssl.SSLWantReadError) as error:
            await _wait_until_ready(active, for_writing=not isinstance(error, ssl.SSLWantReadError))


async def _read_response(active: socket.socket) -> tuple[bytes, HTTPResponse | None]:
    """Return the body of the response, and its head unless it is a peer's usual one."""
    received = bytearray()
    for_writing = False  # TLS may have to write before it can read.
    while True:
        await _wait_until_ready(active, for_writing=for_writing)
        is_closed = for_writing = False
        try:
            # This also empties the buffer of TLS, which the loop cannot see.
            while part := active.recv(_PART_BYTES):
                received += part
                head = http.USUAL_HEAD.match(received)
                if head is not None and len(received) - head.end() == int(head[1]):
                    return bytes(received[head.end() :]), None
            is_closed = True
        except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
            for_writing = isinstance(error, ssl.SSLWantWriteError)

        # Parse any other response from its start. `BlockingIOError` means that it is still incomplete.
        if is_closed or not http.USUAL_HEAD.match(received):
            stream = http.ResponseStream(cast("socket.socket", _ExhaustedSocket(is_closed)), bytes(received))
            with suppress(BlockingIOError), HTTPResponse(cast("socket.socket", stream)) as reply:
                reply.begin()
                return reply.read(), reply


async def _wait_until_ready(active: socket.socket, *, for_writing: bool) -> None:
    loop = asyncio.get_running_loop()
    number = active.fileno()
    ready: asyncio.Future[None] = loop.create_future()

    def on_ready() -> None:
        if not ready.done():
            ready.set_result(None)

    try:
        (loop.add_writer if for_writing else loop.add_reader)(number, on_ready)
    except NotImplementedError:  # The default loop of Windows cannot watch sockets.
        watched = ([], [number]) if for_writing else ([number], [])
        await call_in_thread(select.select, *watched, [], _SELECT_TIMEOUT_S)
        return
    try:
        await ready
    finally:
        (loop.remove_writer if for_writing else loop.remove_reader)(number)
