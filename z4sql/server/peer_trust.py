"""Decides which other peers this peer trusts, during and after a rolling upgrade from release 0.2.0.

Peers that run 0.2.0 cannot authenticate on the peer port. A peer that is upgraded with its data therefore
accepts unauthenticated peers until the cluster reaches version 4.

From then on, a marker file next to the log records that authentication is required. The cluster version in
the replicated state is not sufficient for this purpose, because it is temporarily 3 again while a peer
replays the log after a crash or after joining.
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
"""Name of the marker file that requires peers to authenticate. It is created at cluster version 4."""
_NEW_PEER_MARKER: Final = "peer-authentication-default"
"""Name of the marker file that records that this peer started without data and was not upgraded from
0.2.0.
"""
_POLL_S: Final = 0.5
_HELLO_TIMEOUT_S: Final = 2.0

_log = structlog.get_logger()


class PeerTrust:
    """Controls which other peers this peer trusts.

    During a rolling upgrade, this class permits unauthenticated connections from peers that still run release
    0.2.0. It also keeps the list of the other members' TLS certificates up to date.
    """

    def __init__(self, host: Host, settings: Settings) -> None:
        self._host = host
        self._settings = settings
        self._is_waiting_for_version = False

    def start(self, stored_version: int | None) -> None:
        """Decide at startup whether to accept unauthenticated peers.

        The Raft host must already have locked its data directory, because this method may write a marker file
        there.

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
        """Start requiring other peers to authenticate if the cluster `version` is 4 or later.

        The change is permanent, and open streams of unauthenticated peers are closed.
        """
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
