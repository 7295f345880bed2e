"""Says whose certificate has ended, and when: TLS itself tells neither."""

from __future__ import annotations

import ssl
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

_TIMEOUT_S: Final = 1.0


def problem_of(certificate: bytes) -> str:
    """Whose certificate (PEM) it is that has ended, or is yet to begin; empty while it is valid.

    :raises ValueError: it is none.
    """
    # Slow to import, and mostly not needed.
    from cryptography import x509

    read, now = x509.load_pem_x509_certificate(certificate), datetime.now(UTC)
    name, begins, ends = read.subject.rfc4514_string(), read.not_valid_before_utc, read.not_valid_after_utc
    if now > ends:
        return f"that of {name} ended at {ends:%Y-%m-%d %H:%M:%S} UTC"
    if now < begins:
        return f"that of {name} begins at {begins:%Y-%m-%d %H:%M:%S} UTC: is the clock of this machine right?"
    return ""


def problem_at(address: str) -> str:
    """The same of the certificate that is shown at HOST:PORT, if there is any. For a thread."""
    with suppress(ValueError):
        return problem_of(shown) if (shown := certificate_at(address)) else ""
    return ""


def names_at(address: str) -> list[str]:
    """The hosts that the certificate shown at HOST:PORT is for. For a thread."""
    from cryptography import x509

    with suppress(ValueError, x509.ExtensionNotFound):
        shown = x509.load_pem_x509_certificate(certificate_at(address))
        names = shown.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return [str(name.value) for name in names]
    return []


def certificate_at(address: str) -> bytes:
    """The certificate that is shown at HOST:PORT, as PEM; empty where nobody speaks TLS. For a thread."""
    host, _, port = address.rpartition(":")
    with suppress(OSError, ValueError):
        return ssl.get_server_certificate((host.strip("[]"), int(port)), timeout=_TIMEOUT_S).encode()
    return b""
