"""Builds a `Forwarding` whose leader the test chooses."""

import asyncio
from dataclasses import dataclass, field

import grpc

from z4sql.server.rpc.forwarding import Forwarding, LeaderAddress


@dataclass
class FakeLeadership:
    """A fake `Leadership` whose leader is remote, local or unknown."""

    address: str = ""
    local: bool = False
    is_ready_leader: bool = False
    channels: list[grpc.aio.Channel] = field(default_factory=list)

    async def wait(self, timeout_s: float) -> LeaderAddress | None:
        try:
            async with asyncio.timeout(timeout_s):
                while not self.address and not self.local:
                    await asyncio.sleep(0.01)
        except TimeoutError:
            return None
        return LeaderAddress(self.address, self.local)

    def channel(self, address: str, _user_name: str = "") -> grpc.aio.Channel:
        if not self.channels:
            self.channels.append(grpc.aio.insecure_channel(address))
        return self.channels[0]


def forwarding_to(known: FakeLeadership) -> Forwarding:
    return Forwarding(None, known)  # type: ignore[arg-type]  # no host is asked
