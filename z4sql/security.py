"""What a peer's listeners ask of their callers, and what the peer shows to others."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from ssl import SSLContext

import structlog

from raftcore.http2.certificates import problem_of
from raftcore.http2.listener import ALPN
from z4sql.access.tls import client_contexts, server_context
from z4sql.access.users import AccessBook
from z4sql.api.guard import Guard
from z4sql.api.leader import Dialer
from z4sql.config import Settings

_log = structlog.get_logger()


class Security:
    """Without certificates everything is plain text: None for credentials and contexts.

    :raises AccessFileError: the access file cannot be used. :raises OSError: a certificate cannot be read.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._book = book = AccessBook(settings.access_file) if settings.access_file else None
        if book and not book.peer_tokens and len(settings.join) > 1:
            _log.warning(
                "peer_token_missing",
                path=str(settings.access_file),
                remedy="peers pass no calls on without one: put the same line into the access file of each",
            )
        tls = settings.tls
        self.guard = Guard(book) if book else None
        self.peer_server_tls = server_context(tls, clients="required", alpn=ALPN[:1]) if tls else None
        self.peer_client_tls = client_contexts(tls, alpn=ALPN[:1]) if tls else None
        self.dialer = Dialer(tls, lambda: self.peer_tokens()[0])

    def peer_tokens(self) -> Sequence[str]:
        """What peers show each other, and what else they accept; an empty text where there is nothing."""
        return (self._book is not None and self._book.peer_tokens) or ("",)

    def read_again(self) -> None:
        """Take up the access file as it is now. New certificates are shown from the next connection on."""
        if self._book is not None:
            self._book.read_again()
        if self._settings.tls is not None:
            self._settings.tls.check()

    def certificate_ends_us(self) -> int:
        """When what this peer shows ends, since the epoch; 0 when it has none."""
        tls = self._settings.tls
        if tls is None:
            return 0
        with suppress(OSError, ValueError):
            return tls.ends_us()
        return 0

    def certificate_problem(self) -> str:
        """Why the others refuse what this peer shows; empty while it is valid. See `problem_of`."""
        tls = self._settings.tls
        if tls is None:
            return ""
        with suppress(OSError, ValueError):
            return problem_of(tls.certificate.read_bytes())
        return ""

    def service_tls(self) -> SSLContext | None:
        """Return the TLS context of the service port, or None if TLS is disabled.

        Raises:
            OSError: If a certificate cannot be read.
        """
        settings = self._settings
        if settings.tls is None:
            return None
        return server_context(settings.tls, clients=settings.tls_clients, alpn=ALPN)

    def sql_flags(self) -> list[str]:
        """What the SQL process is told."""
        settings, flags = self._settings, []
        if settings.access_file is not None:
            flags += ["--access-file", str(settings.access_file)]
        if settings.tls is not None:
            tls = settings.tls
            flags += ["--tls-cert", str(tls.certificate), "--tls-key", str(tls.key)]
            flags += ["--tls-ca", str(tls.authority)]
        if settings.sql_require_secure_transport:
            flags.append("--tls-required")
        return flags
