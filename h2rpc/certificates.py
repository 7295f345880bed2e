"""Inspects certificates to explain TLS failures.

TLS errors report neither which certificate expired nor when.
"""

import ssl
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

_TIMEOUT_S: Final = 1.0


def describe_validity_problem(certificate: bytes) -> str:
    """Describe why a PEM certificate is expired or not yet valid, or return "" if it is valid.

    Raises:
        ValueError: If `certificate` is not a PEM certificate.
    """
    # Imported lazily, because it is slow to import and rarely needed.
    from cryptography import x509

    parsed = x509.load_pem_x509_certificate(certificate)
    now = datetime.now(UTC)
    name = parsed.subject.rfc4514_string()
    not_before = parsed.not_valid_before_utc
    not_after = parsed.not_valid_after_utc

    if now > not_after:
        return f"the certificate of {name} expired at {not_after:%Y-%m-%d %H:%M:%S} UTC"
    if now < not_before:
        return (
            f"the certificate of {name} is not valid before {not_before:%Y-%m-%d %H:%M:%S} UTC; check this "
            "machine's clock"
        )
    return ""


def describe_remote_validity_problem(address: str) -> str:
    """Describe why the certificate served at HOST:PORT is expired or not yet valid.

    Return "" if it is valid or cannot be fetched. This function blocks, so call it in a thread.
    """
    with suppress(ValueError):
        certificate = fetch_certificate(address)
        if certificate:
            return describe_validity_problem(certificate)
    return ""


def fetch_certificate_names(address: str) -> list[str]:
    """Return the subject alternative names of the certificate served at HOST:PORT.

    The list is empty if there is no such certificate. This function blocks, so call it in a thread.
    """
    from cryptography import x509

    with suppress(ValueError, x509.ExtensionNotFound):
        certificate = x509.load_pem_x509_certificate(fetch_certificate(address))
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return [str(name.value) for name in names]
    return []


def fetch_certificate(address: str) -> bytes:
    """Fetch the PEM certificate served at HOST:PORT, or return b"" if no TLS server responds.

    This function blocks, so call it in a thread.
    """
    host, _, port = address.rpartition(":")
    with suppress(OSError, ValueError):
        return ssl.get_server_certificate((host.strip("[]"), int(port)), timeout=_TIMEOUT_S).encode()
    return b""
