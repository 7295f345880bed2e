"""Reports whether the certificates that a peer has loaded are usable, and when they expire."""

import asyncio
import math
import time
from collections.abc import Sequence
from typing import Final

import structlog

from raftcore import Host, JobGuard
from z4sql.access.tls import LoadedContext
from z4sql.server.config import Settings
from z4sql.server.security import Security

_POLL_S: Final = 1.0
_CHECK_INTERVAL_S: Final = 10.0
"""How often unchanged certificates are checked again, because their validity depends on the time."""
_LOG_REPEAT_INTERVAL_S: Final = 3_600.0

_log = structlog.get_logger()


class CertificateMonitor:
    """Checks this peer's certificates for the log, the member's report and the expiry metric.

    Established connections survive a bad renewal, so its effect could otherwise first appear weeks later.
    An unusable certificate does not stop the peer, because it may suffice for a cluster of one.
    """

    def __init__(self, settings: Settings, security: Security, host: Host) -> None:
        self._settings = settings
        self._security = security
        self._host = host

        self.problem = ""
        """Why the certificate files are unusable, with the remedy. It is empty if they are usable."""
        self.expiry_us = 0
        """The Unix time from which new connections fail, in microseconds, or 0 without TLS."""

        self._checked: Sequence[LoadedContext] = ()
        self._checked_s = -math.inf
        self._logged_s = -math.inf
        self._chain_expiry_us = 0
        self._rejection = ""
        self._rejected_since_us = 0

    async def run(self) -> None:
        """Call `update` once a second until canceled."""
        guard = JobGuard("certificates")
        while True:
            with guard:
                self.update()
            await asyncio.sleep(_POLL_S)

    def update(self) -> None:
        """Reload the certificate files if they have changed, and update `problem` and `expiry_us`."""
        # Every context is reloaded now, so that a port without new connections does not miss a renewal.
        sources = self._security.list_tls_sources()
        loaded = [source.refresh() for source in sources]
        if not loaded:
            return

        if loaded != self._checked or time.monotonic() - self._checked_s >= _CHECK_INTERVAL_S:
            self._check(loaded)

        self.expiry_us = self._chain_expiry_us
        if self._rejection and self._has_other_peers():
            # New connections between peers already fail, whatever the certificate's dates are.
            self.expiry_us = min(self._chain_expiry_us or self._rejected_since_us, self._rejected_since_us)

        problems = []
        if self._rejection:
            problems.append(f"Other peers will reject the certificate, because {self._rejection}.")
        if load_error := next((source.load_error for source in sources if source.load_error), ""):
            problems.append(
                "The changed TLS files cannot be loaded, so the previous ones are still in use: "
                f"{load_error}. Check that all files are readable PEM files, and that the key is unencrypted "
                "and belongs to the certificate."
            )
        self._set_problem(" ".join(problems))

    def _check(self, loaded: Sequence[LoadedContext]) -> None:
        # Imported lazily, because it is slow to import and a peer without TLS does not need it.
        from z4sql.server.certificate_checks import describe_rejection, find_expiry

        server = self._security.peer_server_tls
        client = self._security.peer_client_tls
        assert server is not None
        assert client is not None

        self._checked = loaded
        self._checked_s = time.monotonic()
        try:
            expiry = min(map(find_expiry, loaded))
            rejection = describe_rejection(server, client.refresh(), self._settings.advertise_host)
        except ValueError as error:
            # OpenSSL has loaded the files, and it accepts some encodings that the stricter parser does not.
            _log.warning("certificates_not_checked", reason=str(error))
            self._checked_s = math.inf  # Only other files can change this result.
            self._chain_expiry_us = 0
            self._rejection = ""
            return

        if rejection and not self._rejection:
            self._rejected_since_us = time.time_ns() // 1_000
        self._rejection = rejection
        self._chain_expiry_us = int(expiry.timestamp()) * 1_000_000

    def _has_other_peers(self) -> bool:
        status = self._host.status()
        if status is None or not status.membership.members:
            return len(self._settings.join) > 1
        return len(status.membership.members) > 1

    def _set_problem(self, problem: str) -> None:
        now_s = time.monotonic()
        if problem and (problem != self.problem or now_s - self._logged_s >= _LOG_REPEAT_INTERVAL_S):
            _log.error("certificate_unusable", reason=problem)
            self._logged_s = now_s
        elif self.problem and not problem:
            _log.info("certificate_usable")
        self.problem = problem
