"""A simulated operating system process."""

import asyncio
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

from tests.simulation.virtual.disk import Disk
from tests.simulation.virtual.loop import Callback, VirtualLoop
from tests.simulation.virtual.network import Connection, ListeningSocket, Network, Socket

ProtocolFactory = Callable[[], asyncio.Protocol]

_killed: list[object] = []
"""The killed processes and their tasks. Collecting them would run their ``finally`` blocks."""


class Process(VirtualLoop):
    """An event loop with an IP address, sockets and a disk."""

    def __init__(
        self, name: str, ip: str, network: Network, rng: Random, *, iteration_s: float, sync_s: float
    ) -> None:
        super().__init__(rng, iteration_s)
        self.name = name
        self.ip = ip
        self.network = network
        self.disk = Disk(rng, sync_s)
        self.sockets: list[Socket] = []

    @property
    def connections(self) -> list[Connection]:
        return [socket for socket in self.sockets if isinstance(socket, Connection)]

    def kill(self) -> None:
        """Close the sockets, and never run any code of this process again."""
        self.is_alive = False
        _killed.append((self, asyncio.all_tasks(self)))
        for socket in list(self.sockets):
            socket.close()

    # The interface of asyncio

    def add_reader(self, socket: Socket, callback: Callback, *args: object) -> None:
        socket.on_readable = partial(callback, *args)
        socket.notify()

    def remove_reader(self, socket: Socket) -> None:
        socket.on_readable = None

    async def connect_accepted_socket(self, factory: ProtocolFactory, socket: Connection, **_: Any) -> Any:
        return await socket.attach(factory())

    async def create_connection(self, factory: ProtocolFactory, host: str, port: int, **_: Any) -> Any:
        connection = await self.network.connect(self, host, port)
        return await connection.attach(factory())

    async def create_unix_server(self, *_: Any, **__: Any) -> ListeningSocket:
        """Return the server of the change feed. It gets no connection, because SQL is disabled."""
        return ListeningSocket(self, 0)
