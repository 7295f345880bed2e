"""Keeps the list of the other members' TLS certificates up to date."""

import asyncio
from contextlib import suppress
from typing import Final

from raftcore import Host, RaftError
from z4sql.server.config import Settings

_POLL_S: Final = 0.5
_HELLO_TIMEOUT_S: Final = 2.0


class PeerTrust:
    """Collects the certificates by which this peer recognizes the other members."""

    def __init__(self, host: Host, settings: Settings) -> None:
        self._host = host
        self._settings = settings

    async def run(self) -> None:
        """Exchange certificates with all members whenever the members or this peer's certificate change.

        Followers rarely connect to each other's peer port, but each needs the current certificates of the
        others to call their service ports; see `z4sql.server.rpc.forwarding.Dialer`.
        """
        tls = self._settings.tls
        if tls is None:
            return

        previous: object = None
        while True:
            status = self._host.status()
            if status and status.membership.members:
                addresses = {member.name: member.address for member in status.membership.members}
                with suppress(OSError):  # A certificate file is being replaced.
                    current = (addresses, tls.fingerprint())
                    if current != previous:
                        previous = current
                        await self._exchange_certificates(addresses)

            await asyncio.sleep(_POLL_S)

    async def _exchange_certificates(self, addresses: dict[str, str]) -> None:
        """Greet the members at ``addresses``, and delete the certificates of all other peers."""
        certificates = self._host.authenticator.certificates
        for removed in certificates.keys() - addresses.keys():
            del certificates[removed]

        await asyncio.gather(*map(self._greet, addresses.values()))

    async def _greet(self, address: str) -> None:
        # A member that is down greets this peer when it starts.
        with suppress(RaftError):
            await self._host.hello(address, _HELLO_TIMEOUT_S)
