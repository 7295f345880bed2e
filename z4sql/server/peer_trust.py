"""Decides which other peers this peer trusts, during and after a rolling upgrade from 0.2.0.

Peers of 0.2.0 cannot authenticate on the peer port. A peer that is upgraded with its data therefore accepts
unauthenticated peers until it sees cluster version 4. A marker file next to the log makes that permanent,
because the state alone cannot: after a crash, and on a peer that joins, it passes through version 3 again
while the log is replayed.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

import structlog

from raftcore import Host, RaftError, sync_directory
from z4sql.server.config import Settings

_AUTHENTICATED_VERSION: Final = 4
_REQUIRED_MARKER: Final = "peer-authentication-required"
"""The peer has seen cluster version 4."""
_NEW_PEER_MARKER: Final = "peer-authentication-default"
"""The peer started without data, so it was not upgraded from 0.2.0."""
_POLL_S: Final = 0.5
_HELLO_TIMEOUT_S: Final = 2.0

_log = structlog.get_logger()


class PeerTrust:
    """Maintains the allowance for 0.2.0 peers and the known certificates of the members."""

    def __init__(self, host: Host, settings: Settings) -> None:
        self._host = host
        self._settings = settings
        self._is_waiting_for_version = False

    def start(self, stored_version: int | None) -> None:
        """Decide whether to accept unauthenticated peers. The host must have locked its directory.

        Args:
            stored_version: The cluster version in this peer's state, 0 if the state is empty, or None if the
                peer is not a member of a cluster.

        Raises:
            OSError: A marker file cannot be written.
        """
        directory, authenticator = self._settings.peer_data_dir, self._host.authenticator
        if (directory / _REQUIRED_MARKER).exists():
            return
        if stored_version is None:
            self._write_marker(_NEW_PEER_MARKER)
        self._is_waiting_for_version = True
        is_upgraded = not (directory / _NEW_PEER_MARKER).exists()
        authenticator.allows_unauthenticated = is_upgraded or self._settings.join_unauthenticated_peers
        self.on_version(stored_version or 0)
        if authenticator.allows_unauthenticated and authenticator.secrets:
            _log.warning("unauthenticated_peers_allowed", until_cluster_version=_AUTHENTICATED_VERSION)

    def on_version(self, version: int) -> None:
        """Require authentication permanently, also of open streams, once ``version`` is 4 or later."""
        if not self._is_waiting_for_version or version < _AUTHENTICATED_VERSION:
            return
        self._is_waiting_for_version = False
        self._host.authenticator.allows_unauthenticated = False
        self._host.authenticator.close_revoked()
        try:
            self._write_marker(_REQUIRED_MARKER)
        except OSError as problem:
            # A full disk must not stop the peer. The marker is written again after the next start.
            _log.error("peer_authentication_marker_write_failed", reason=str(problem))

    async def run(self) -> None:
        """Exchange certificates with all members whenever the members or this peer's certificate change.

        Followers rarely connect to each other's peer port, but each needs the current certificates of the
        others to call their service ports; see `z4sql.rpc.forwarding.Dialer`.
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

    def _write_marker(self, name: str) -> None:
        (self._settings.peer_data_dir / name).touch()
        sync_directory(self._settings.peer_data_dir)
