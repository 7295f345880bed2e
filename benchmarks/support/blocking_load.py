"""A load client that sends the requests of many blocking `Client` processes, one connection for each.

Real processes would use more CPU than the servers that they measure. etcd receives the same load over gRPC.
"""

import asyncio
import random
import re
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from typing import Protocol, cast

from benchmarks.support import http2
from benchmarks.support.load import Measurement
from benchmarks.support.security import create_tls_context, list_credentials

_CONTENT_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)


class Caller(Protocol):
    """A connection with at most one call in flight."""

    async def call(self, body: bytes) -> None: ...

    def close(self) -> None: ...


class HttpCaller(asyncio.Protocol):
    """An HTTP/1.1 connection that sends the headers of the Python client."""

    def __init__(self, address: str, path: str) -> None:
        credentials = "".join(f"{name}: {value}\r\n" for name, value in list_credentials())
        self._head = (
            f"POST {path} HTTP/1.1\r\nhost: {address}\r\n{credentials}content-length: %d\r\n"
            "content-type: application/proto\r\nsec-z4-client: python\r\nconnect-timeout-ms: 30000\r\n\r\n"
        ).encode()
        self._received = b""
        self._response: asyncio.Future[None] | None = None

    @classmethod
    async def connect(cls, address: str, path: str) -> Caller:
        host, port = address.rsplit(":", 1)
        loop = asyncio.get_running_loop()
        _, caller = await loop.create_connection(
            lambda: cls(address, path), host, int(port), ssl=create_tls_context("http/1.1")
        )
        return caller

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._response is not None and not self._response.done():
            self._response.set_exception(http2.CallFailed(f"the connection was lost: {exc}"))

    def data_received(self, data: bytes) -> None:
        self._received += data
        head, separator, body = self._received.partition(b"\r\n\r\n")
        if not separator:
            return
        length = _CONTENT_LENGTH.search(head)
        assert length, head
        assert self._response is not None
        if len(body) < int(length[1]):
            return
        self._received = b""
        if head.startswith(b"HTTP/1.1 200"):
            self._response.set_result(None)
        else:
            self._response.set_exception(http2.CallFailed(body.decode(errors="replace")))

    async def call(self, body: bytes) -> None:
        self._response = asyncio.get_running_loop().create_future()
        self._transport.write(self._head % len(body) + body)
        await self._response

    def close(self) -> None:
        self._transport.close()


class GrpcCaller:
    """An HTTP/2 connection that is used like an HTTP/1.1 connection."""

    _connection: http2.Connection
    _response: asyncio.Future[None]

    def __init__(self, path: str) -> None:
        self._headers = http2.encode_headers(path)
        self._has_message = False

    @classmethod
    async def connect(cls, address: str, path: str) -> Caller:
        caller = cls(path)
        caller._connection = await http2.connect(address, caller._on_end, caller._on_data)
        return caller

    def _on_data(self, _stream: int, _data: bytes) -> None:
        self._has_message = True

    def _on_end(self, _stream: int, _started_s: float) -> None:
        self._response.set_result(None)

    async def call(self, body: bytes) -> None:
        self._response, self._has_message = asyncio.get_running_loop().create_future(), False
        self._connection.call(self._headers, http2.encode_message(body))
        await self._response
        if not self._has_message:
            raise http2.CallFailed("the response has no message")

    def close(self) -> None:
        self._connection.close()


async def run_blocking_load(
    connect: Callable[[], Awaitable[Caller]],
    requests: Iterator[bytes],
    *,
    callers: int,
    seconds: float,
    arrivals_per_second: int = 0,
) -> Measurement:
    """Send requests on `callers` connections, each of which waits for one response at a time.

    Without `arrivals_per_second`, each connection sends continuously. With it, requests arrive as a Poisson
    process, and their latency includes any time that they wait for a free connection.
    """
    connections = [await connect() for _ in range(callers)]
    measurement = Measurement(seconds)

    async def send_continuously(caller: Caller) -> None:
        while True:
            started_s = time.perf_counter()
            await caller.call(next(requests))
            if not measurement.record(started_s):
                return

    idle = deque(connections)
    arrivals_s: deque[float] = deque()

    async def send_arrivals(caller: Caller, arrived_s: float) -> None:
        await caller.call(next(requests))
        while measurement.record(arrived_s) and arrivals_s:
            arrived_s = arrivals_s.popleft()
            await caller.call(next(requests))
        idle.append(caller)

    async with asyncio.timeout(seconds + 60), asyncio.TaskGroup() as group:
        for caller in () if arrivals_per_second else connections:
            group.create_task(send_continuously(caller))
        next_s = time.perf_counter()
        while (
            arrivals_per_second
            and (next_s := next_s + random.expovariate(arrivals_per_second)) < measurement.end_s
        ):
            if (wait_s := next_s - time.perf_counter()) > 0:
                await asyncio.sleep(wait_s)
            if idle:
                group.create_task(send_arrivals(idle.popleft(), time.perf_counter()))
            else:
                arrivals_s.append(time.perf_counter())
    for caller in connections:
        caller.close()
    return measurement
