"""TCP with delays, retransmissions, resets and partitions. Sockets have no limit on their buffers."""

from __future__ import annotations

import asyncio
import errno
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING

from tests.simulation.virtual.clock import CLOCK, next_number

if TYPE_CHECKING:
    from tests.simulation.virtual.process import Process

Address = tuple[str, int]

_END = b""
"""The segment that closes or resets a connection."""
_CONNECT_RETRY_S = 1.0
_RETRANSMIT_S = 0.2


@dataclass(frozen=True)
class Congestion:
    """An additional delay for a share of the segments from and to ``ip``."""

    ip: str
    share: float
    delay_s: float


class Network:
    """The links between all machines, and their current faults."""

    def __init__(self, rng: Random, latency_s: float) -> None:
        self.listeners: dict[Address, ListeningSocket] = {}
        self.dns: dict[str, str] = {}
        self.cut_links: list[set[str]] = []
        self.congestions: list[Congestion] = []
        self.powered_off: set[str] = set()
        self._rng = rng
        self._latency_s = latency_s

    def is_cut(self, link: set[str]) -> bool:
        """Return True if no segment passes between the IP addresses in ``link``."""
        return link in self.cut_links or not link.isdisjoint(self.powered_off)

    def choose_delay_s(self, link: set[str]) -> float:
        delay_s = self._latency_s * (0.5 + self._rng.random())
        for congestion in self.congestions:
            if congestion.ip in link and self._rng.random() < congestion.share:
                delay_s += congestion.delay_s * self._rng.uniform(1, 2)
        return delay_s

    async def connect(self, process: Process, host: str, port: int) -> Connection:
        """Open a connection from ``process``, and wait for as long as the link is cut."""
        ip = self.dns.get(host, host)
        link, retry_s = {process.ip, ip}, _CONNECT_RETRY_S
        await asyncio.sleep(self.choose_delay_s(link))
        while self.is_cut(link):
            await asyncio.sleep(retry_s)
            retry_s *= 2
        if (listener := self.listeners.get((ip, port))) is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        near = Connection(process, 30_000 + next_number() % 30_000, link)
        far = Connection(listener.process, port, link)
        near.remote, far.remote = far, near
        listener.inbox.append(far)
        listener.notify()
        return near


class Socket:
    """A socket that an event loop can poll."""

    def __init__(self, process: Process, port: int) -> None:
        self.process = process
        self.address = process.ip, port
        self.inbox: list = []
        self.on_readable: Callable[[], object] | None = None
        self.is_closed = False
        process.sockets.append(self)

    def notify(self) -> None:
        if self.inbox:
            self.process.post(CLOCK.now_s, self._poll)

    def _poll(self) -> None:
        if self.on_readable and self.inbox and not self.is_closed:
            self.on_readable()
            self.notify()

    def getsockname(self) -> Address:
        return self.address

    def close(self) -> None:
        self.is_closed = True
        self.process.sockets.remove(self)


class ListeningSocket(Socket):
    """A socket whose inbox holds the connections that have not been accepted yet."""

    def __init__(self, process: Process, port: int) -> None:
        super().__init__(process, port)
        process.network.listeners[self.address] = self

    def accept(self) -> tuple[Connection, Address]:
        if not self.inbox:
            raise BlockingIOError
        connection = self.inbox.pop(0)
        return connection, connection.remote.address

    def close(self) -> None:
        super().close()
        del self.process.network.listeners[self.address]
        for connection in self.inbox:
            connection.close()


class Connection(Socket):
    """One end of a TCP connection. It serves both as the socket and as asyncio's transport."""

    remote: Connection

    def __init__(self, process: Process, port: int, link: set[str]) -> None:
        super().__init__(process, port)
        self._network = process.network
        self._link = link
        self._in_flight: deque[tuple[float, bytes]] = deque()
        self._protocol: asyncio.Protocol | None = None

    async def attach(self, protocol: asyncio.Protocol) -> tuple[Connection, asyncio.Protocol]:
        """Become the transport of ``protocol``, which takes two iterations as it does in asyncio."""
        try:
            await asyncio.sleep(0)
            self._protocol = protocol
            self.resume_reading()
            protocol.connection_made(self)
            await asyncio.sleep(0)
        except BaseException:
            self.close()
            raise
        return self, protocol

    def reset(self) -> None:
        """Drop the unread data, and end the connection."""
        self.inbox = [_END]
        self.notify()

    def _send(self, segment: bytes) -> None:
        arrival_s = CLOCK.now_s + self._network.choose_delay_s(self._link)
        self._in_flight.append((arrival_s, segment))
        if len(self._in_flight) == 1:
            CLOCK.call_at(arrival_s, self._transmit)

    def _transmit(self, retry_s: float = _RETRANSMIT_S) -> None:
        if self._network.is_cut(self._link):
            CLOCK.call_at(CLOCK.now_s + retry_s, self._transmit, 2 * retry_s)
            return
        while self._in_flight and self._in_flight[0][0] <= CLOCK.now_s:
            _, segment = self._in_flight.popleft()
            if not self.remote.is_closed:
                self.remote.inbox.append(segment)
            elif segment != _END:
                self.remote._send(_END)
        self.remote.notify()
        if self._in_flight:
            CLOCK.call_at(self._in_flight[0][0], self._transmit)

    def _read(self) -> None:
        count = self.inbox.index(_END) if _END in self.inbox else len(self.inbox)
        data, self.inbox = b"".join(self.inbox[:count]), self.inbox[count:]
        if data:
            self._protocol.data_received(data)
        else:
            self.close()

    # The interface of a transport

    def write(self, data: bytes) -> None:
        if data and not self.is_closed:
            self._send(bytes(data))

    def close(self) -> None:
        if self.is_closed:
            return
        super().close()
        if self.process.ip not in self._network.powered_off:
            self._send(_END)
        if self._protocol is not None:
            self.process.call_soon(self._protocol.connection_lost, None)

    abort = close

    def is_closing(self) -> bool:
        return self.is_closed

    def pause_reading(self) -> None:
        self.on_readable = None

    def resume_reading(self) -> None:
        self.on_readable = self._read
        self.notify()

    def set_protocol(self, protocol: asyncio.Protocol) -> None:
        self._protocol = protocol

    def get_extra_info(self, name: str, default: object = None) -> object:
        return {"peername": self.remote.address, "sockname": self.address}.get(name, default)

    # The interface of a socket

    def fileno(self) -> int:
        return -1 if self.is_closed else 10

    def setblocking(self, _flag: bool) -> None:
        """Do nothing, because the socket never blocks."""

    def shutdown(self, _how: int) -> None:
        """End both directions. As on Linux, the data that has already arrived can still be read."""
        if self.is_closed:
            raise OSError(errno.EBADF, "Bad file descriptor")
        self._send(_END)
        self.inbox.append(_END)
        self.notify()

    def getpeername(self) -> Address:
        if self.is_closed:
            raise OSError(errno.EBADF, "Bad file descriptor")
        return self.remote.address

    def recv(self, size: int, _flags: int) -> bytes:
        """Return data without consuming it, because the listener calls this method only with MSG_PEEK."""
        if not self.inbox:
            raise BlockingIOError
        return self.inbox[0][:size]
