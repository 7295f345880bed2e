"""A TCP proxy that lets a test break connections or drop responses."""

from __future__ import annotations

import asyncio
import contextlib

from z4sql.client import AsyncClient


class BreakingProxy:
    """A TCP proxy between clients and a peer, with switches that inject network faults."""

    def __init__(self, target: str, address: str = "127.0.0.1:0") -> None:
        self.target = target
        """The address to which the proxy forwards new connections."""
        self.drops_all = False
        """True if the proxy discards all traffic in both directions, and does not even pass on a
        disconnection.
        """
        self.received = bytearray()
        """All bytes that clients have sent."""
        self._address = address
        self._writers: set[asyncio.StreamWriter] = set()
        self._forgotten: set[asyncio.StreamWriter] = set()
        self._server: asyncio.Server | None = None
        self.drops_responses = False
        """Whether the peer's responses are silently discarded."""
        self.rejects_connections = False
        """Whether new connections are reset immediately."""

    async def __aenter__(self) -> BreakingProxy:
        self._server = await asyncio.start_server(self._serve, *self._address.split(":"))
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._server is not None
        self._server.close()
        self.disconnect_all()

    @property
    def address(self) -> str:
        assert self._server is not None
        return "{}:{}".format(*self._server.sockets[0].getsockname())

    def disconnect_all(self) -> None:
        for writer in list(self._writers):
            writer.transport.abort()
        self._writers.clear()

    def forget_connections(self) -> None:
        """Silently discard all traffic of the current connections, as a NAT does. New connections work."""
        self._forgotten |= self._writers

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.rejects_connections:
            writer.transport.abort()
            return
        try:
            upstream_reader, upstream_writer = await asyncio.open_connection(*self.target.split(":"))
        except OSError:
            writer.transport.abort()
            return
        self._writers |= {writer, upstream_writer}
        with contextlib.suppress(OSError):
            await asyncio.gather(
                self._forward(reader, upstream_writer, False), self._forward(upstream_reader, writer, True)
            )

    async def _forward(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_response: bool
    ) -> None:
        while data := await reader.read(1 << 16):
            if not is_response:
                self.received += data
            if self.drops_all or writer in self._forgotten or (is_response and self.drops_responses):
                continue
            writer.write(data)
        if not (self.drops_all or writer in self._forgotten):
            writer.close()


def pin(client: AsyncClient, proxy: BreakingProxy | str) -> None:
    """Make `client` send all its calls to the address `proxy`, without checking that address first."""

    async def find_pinned_address(_: float) -> str:
        return proxy if isinstance(proxy, str) else proxy.address

    client._connection._find_leader = find_pinned_address  # type: ignore[method-assign]
