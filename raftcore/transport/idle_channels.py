"""Retains channels between requests, so that each request needs no new connection and handshake."""

import asyncio

from h2rpc.grpc_client import Channel


class IdleChannels:
    """At most one unused channel for each address, which is closed after ``idle_timeout_s`` seconds."""

    def __init__(self, idle_timeout_s: float) -> None:
        self._idle_timeout_s = idle_timeout_s
        self._channels: dict[str, tuple[Channel, asyncio.TimerHandle]] = {}

    def put(self, address: str, channel: Channel) -> None:
        """Take ownership of ``channel``. It replaces one that a concurrent request has left."""
        self.close(address)
        timer = asyncio.get_running_loop().call_later(self._idle_timeout_s, self.close, address)
        self._channels[address] = (channel, timer)

    def take(self, address: str) -> Channel | None:
        """Remove and return the channel to ``address``, or None. The caller must close or `put` it."""
        if address not in self._channels:
            return None

        channel, timer = self._channels.pop(address)
        timer.cancel()
        return channel

    def close(self, address: str) -> None:
        """Close the channel to ``address``, if there is one."""
        channel = self.take(address)
        if channel is not None:
            channel.close()

    def close_all(self) -> None:
        for address in list(self._channels):
            self.close(address)
