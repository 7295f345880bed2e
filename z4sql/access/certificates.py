"""Generates a certificate authority (CA) and peer and client certificates for development."""

import datetime
import errno
import ipaddress
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

_DAYS: Final = 825
_SKEW: Final = datetime.timedelta(hours=1)


def create_certificates(
    directory: Path, names: Sequence[str], hosts: Sequence[str], *, for_clients: bool = False
) -> list[Path]:
    """Create a certificate and private key for each name, and return the paths of the new files.

    The CA in `directory` signs them, and is created if it is missing. Use this only for development and
    tests, because the CA's key is stored next to the certificates.

    Args:
        directory: The directory for the files. It is created if necessary.
        names: The common names, which are also the file names.
        hosts: The host names and IP addresses for which every certificate is valid.
        for_clients: Sign with a separate CA (``client-ca.crt``), and allow only client authentication.

    Raises:
        FileExistsError: If a certificate or key already exists, or only one of the CA's two files does.
        OSError: If the existing CA cannot be used for signing, or a file cannot be written.
    """
    directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    if for_clients:
        ca_stem = "client-ca"
        ca_name = "z4 development client CA"
        purposes = [ExtendedKeyUsageOID.CLIENT_AUTH]
    else:
        ca_stem = "ca"
        ca_name = "z4 development authority"
        purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    ca_files = directory / f"{ca_stem}.crt", directory / f"{ca_stem}.key"
    is_new_ca = not all(file.exists() for file in ca_files)

    # Check every file before writing the first one.
    new_files = [directory / f"{name}.{kind}" for name in names for kind in ("crt", "key")]
    if is_new_ca:
        new_files += ca_files
    for file in new_files:
        if file.exists():
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(file))

    written = _create_ca(*ca_files, ca_name) if is_new_ca else []
    issuer, ca_key = _load_ca(*ca_files)

    for name in names:
        key = ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        ca_identifier = x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key())
        certificate = (
            _builder(subject, issuer, key.public_key())
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.SubjectAlternativeName([_name(host) for host in hosts]), critical=False)
            .add_extension(_key_usage(signs_certificates=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(ca_identifier, critical=False)
            .sign(ca_key, hashes.SHA256())
        )

        certificate_pem = certificate.public_bytes(serialization.Encoding.PEM)
        written.append(_write(directory / f"{name}.crt", certificate_pem, 0o644))
        written.append(_write(directory / f"{name}.key", _key_bytes(key), 0o600))
    return written


def _create_ca(certificate_file: Path, key_file: Path, name: str) -> list[Path]:
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    certificate = (
        _builder(subject, subject, key.public_key())
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .sign(key, hashes.SHA256())
    )
    return [
        _write(certificate_file, certificate.public_bytes(serialization.Encoding.PEM), 0o644),
        _write(key_file, _key_bytes(key), 0o600),
    ]


def _load_ca(
    certificate_file: Path, key_file: Path
) -> tuple[x509.Name, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey]:
    """Load a CA's subject name and private key.

    Raises:
        OSError: If the key is not an unencrypted RSA or EC key that matches the certificate.
    """
    # Loading an encrypted key raises TypeError.
    with suppress(TypeError, ValueError):
        certificate = x509.load_pem_x509_certificate(certificate_file.read_bytes())
        key = serialization.load_pem_private_key(key_file.read_bytes(), password=None)
        certified_key = certificate.public_key()
        if isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
            if key.public_key() == certified_key:
                return certificate.subject, key

    raise OSError(
        errno.EINVAL,
        f"not an unencrypted RSA or EC private key that matches {certificate_file.name}",
        str(key_file),
    )


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey
) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _SKEW)
        .not_valid_after(now + datetime.timedelta(days=_DAYS))
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def _name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _key_bytes(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _write(path: Path, content: bytes, mode: int) -> Path:
    with path.open("xb") as file:
        path.chmod(mode)
        file.write(content)
    return path
