"""Issues certificates with chosen faults, as a CA other than ``z4 certs`` might."""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from z4sql.access.tls import TlsFiles

SERVER_AUTH = ExtendedKeyUsageOID.SERVER_AUTH
CLIENT_AUTH = ExtendedKeyUsageOID.CLIENT_AUTH
NOW = datetime.now(UTC).replace(microsecond=0)


@dataclass(frozen=True)
class Issued:
    certificate: x509.Certificate
    key: Any

    @property
    def pem(self) -> bytes:
        return self.certificate.public_bytes(Encoding.PEM)


def issue(
    name: str,
    issuer: Issued | None = None,
    *,
    days: int = 90,
    first_day: int = -10,
    is_ca: bool = False,
    usages: Sequence[x509.ObjectIdentifier] = (),
    address: str = "127.0.0.1",
    key: Any = None,
    extension: x509.ExtensionType | None = None,
) -> Issued:
    """Issue a certificate that expires `days` after `NOW`. Without an issuer, it is a root CA."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer.certificate.subject if issuer else subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(NOW + timedelta(days=first_day))
        .not_valid_after(NOW + timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=is_ca or issuer is None, path_length=None), critical=True)
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address(address))]), critical=False)
    )
    if usages:
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
    if extension is not None:
        builder = builder.add_extension(extension, critical=True)
    return Issued(builder.sign(issuer.key if issuer else key, hashes.SHA256()), key)


def install(directory: Path, chain: Sequence[Issued], cas: Sequence[Issued], key: Any = None) -> TlsFiles:
    """Replace the TLS files in `directory`. The key is that of the chain's first certificate by default."""
    directory.mkdir(exist_ok=True)
    files = TlsFiles(directory / "peer.crt", directory / "peer.key", directory / "ca.crt")
    contents = {
        files.ca: b"".join(ca.pem for ca in cas),
        files.certificate: b"".join(member.pem for member in chain),
        files.key: (key or chain[0].key).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
    }
    for path, content in contents.items():
        (directory / "new").write_bytes(content)
        os.replace(directory / "new", path)
    return files
