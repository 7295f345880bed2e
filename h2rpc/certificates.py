"""Inspects certificates to explain TLS failures.

TLS errors report neither which certificate expired nor when.
"""

from __future__ import annotations

import ssl
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

_TIMEOUT_S: Final = 1.0


def problem_of(certificate: bytes) -> str:
    """Describe why a PEM certificate is expired or not yet valid, or return "" if it is valid.

    Raises:
        ValueError: If `certificate` is not a PEM certificate.
    """
    # Imported lazily, because it is slow to import and rarely needed.
    from cryptography import x509

    read, now = x509.load_pem_x509_certificate(certificate), datetime.now(UTC)
    name, begins, ends = read.subject.rfc4514_string(), read.not_valid_before_utc, read.not_valid_after_utc
    if now > ends:
        return f"the certificate of {name} expired at {ends:%Y-%m-%d %H:%M:%S} UTC"
    if now < begins:
        return (
            f"the certificate of {name} is not valid before {begins:%Y-%m-%d %H:%M:%S} UTC; check this "
            "machine's clock"
        )
    return ""


def problem_at(address: str) -> str:
    """Describe why the certificate served at HOST:PORT is expired or not yet valid.

    Return "" if it is valid or cannot be fetched. This function blocks, so call it in a thread.
    """
    with suppress(ValueError):
        return problem_of(shown) if (shown := certificate_at(address)) else ""
    return ""


def names_at(address: str) -> list[str]:
    """Return the subject alternative names of the certificate served at HOST:PORT.

    The list is empty if there is no such certificate. This function blocks, so call it in a thread.
    """
    from cryptography import x509

    with suppress(ValueError, x509.ExtensionNotFound):
        shown = x509.load_pem_x509_certificate(certificate_at(address))
        names = shown.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return [str(name.value) for name in names]
    return []


def certificate_at(address: str) -> bytes:
    """Fetch the PEM certificate served at HOST:PORT, or return b"" if no TLS server responds.

    This function blocks, so call it in a thread.
    """
    host, _, port = address.rpartition(":")
    with suppress(OSError, ValueError):
        return ssl.get_server_certificate((host.strip("[]"), int(port)), timeout=_TIMEOUT_S).encode()
    return b""
