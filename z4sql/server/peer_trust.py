"""Keeps the list of the other members' TLS certificates up to date."""

from __future__ import annotations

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
        tls, certificates = self._settings.tls, self._host.authenticator.certificates
        previous: object = None
        while tls is not None:
            status = self._host.status()
            members = {one.name: one.address for one in status.membership.members} if status else {}
            with suppress(OSError):  # A certificate file is being replaced.
                if members and (current := (members, tls.fingerprint())) != previous:
                    previous = current
                    for removed in certificates.keys() - members.keys():
                        del certificates[removed]
                    await asyncio.gather(*map(self._greet, members.values()))
            await asyncio.sleep(_POLL_S)

    async def _greet(self, address: str) -> None:
        # A member that is down greets this peer when it starts.
        with suppress(RaftError):
            await self._host.hello(address, _HELLO_TIMEOUT_S)
