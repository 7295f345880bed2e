"""Loads the users, peer tokens and TLS certificates that a peer uses for authentication."""

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from typing import Final

import structlog

from h2rpc.listener import ALPN
from z4sql.access.tls import ContextSource, ServerContext, TlsFiles, client_contexts, server_context
from z4sql.access.users import AccessFileError, UserStore
from z4sql.server.config import PREFIX, Settings
from z4sql.server.rpc.auth import Guard
from z4sql.server.rpc.forwarding import Dialer

_REMEDY: Final = (
    "Make `peer_token = 'SECRET'` the first line of the access file, with a secret from `openssl rand -hex "
    "32`. In a cluster, write the same line into the access files of all peers at once, before you restart "
    "or upgrade any of them. Running peers reload the file"
)

_log = structlog.get_logger()


class Security:
    """A peer's access control and TLS configuration.

    Without certificates, connections are unencrypted and the TLS contexts are None. Without an access file,
    `guard` is None.

    Raises:
        AccessFileError: If the access file is unreadable or invalid.
        OSError: If a certificate cannot be read.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings

        users = UserStore(settings.access_file) if settings.access_file else None
        self._users = users
        self._peer_tokens = users.peer_tokens if users else ()
        self.guard = Guard(users) if users else None

        tls = settings.tls
        self.peer_server_tls = server_context(tls, clients="required", alpn=ALPN[:1]) if tls else None
        self.peer_client_tls = client_contexts(tls, alpn=ALPN[:1]) if tls else None
        self.dialer = Dialer(tls, lambda: self.peer_tokens()[0])

    def peer_tokens(self) -> Sequence[str]:
        """Return the tokens with which peers authenticate each other, or one empty string if none are set.

        If ``peer_token`` is removed from the access file, the previous tokens remain in force until the peer
        restarts. Otherwise, an editing mistake would disable authentication on the peer port.
        """
        if self._users is not None:
            self._peer_tokens = self._users.peer_tokens or self._peer_tokens
        return self._peer_tokens or ("",)

    def check_peer_authentication(self) -> None:
        """Check whether the settings would allow a client to impersonate a peer.

        Without an access file, or with ``Z4_INSECURE``, that is only logged as a warning.

        Raises:
            AccessFileError: If a client could bypass the access file by connecting to the peer port.
            OSError: A CA file cannot be read.
        """
        settings = self._settings
        tls = self._service_files()
        if self._peer_tokens:
            return
        if tls is None and self._users is None:
            return  # Every client has full access anyway.

        if tls is None:
            risk = "every caller of the peer port is accepted as a peer"
        elif tls.has_separate_client_ca():
            risk = ""
        else:
            risk = f"every certificate issued by {PREFIX}TLS_CA_FILE is accepted as a peer certificate"

        # If clients need certificates, each of them holds one that would open the peer port.
        is_tolerated = settings.insecure and settings.tls_client_auth == "none"
        if risk and self._users is not None and not is_tolerated:
            raise AccessFileError(f"{settings.access_file}: peer_token is missing, so {risk}. {_REMEDY}")

        if self._users is not None and len(settings.join) > 1:
            _log.warning(
                "peer_token_missing",
                path=str(settings.access_file),
                remedy="peers cannot forward calls without it: add the same line to every access file",
            )
        if risk:
            _log.warning("peer_port_unprotected", risk=risk, remedy=_REMEDY)

    def _service_files(self) -> TlsFiles | None:
        """Return the certificate, key and CA files for the service port, or None if TLS is disabled.

        The result includes the CA for client certificates, which no other port trusts.
        """
        tls = self._settings.tls
        if tls is None:
            return None
        return replace(tls, client_ca=self._settings.tls_client_ca_file)

    def reload(self) -> None:
        """Reload the access file and check the certificates. New connections use the new certificates."""
        if self._users is not None:
            self._users.reload()

        tls = self._service_files()
        if tls is not None:
            tls.check()

    def list_tls_sources(self) -> list[ContextSource]:
        """Return the sources of all TLS contexts. The list is empty if TLS is disabled."""
        if self.peer_client_tls is None:
            return []

        sources = [self.peer_client_tls]
        for server in (self.peer_server_tls, self.service_tls):
            if server is not None:
                sources.append(server.source)
        return sources

    @cached_property
    def service_tls(self) -> ServerContext | None:
        """The TLS context of the service port, or None if TLS is disabled.

        Raises:
            OSError: If a certificate cannot be read.
        """
        tls = self._service_files()
        if tls is None:
            return None
        return server_context(tls, clients=self._settings.tls_client_auth, alpn=ALPN)
