"""Predicts whether other peers accept a peer's certificate, and until when.

The prediction assumes that all peers have the same CA file. OpenSSL makes the decision, in a handshake of the
peer with itself. This module explains the result, and adds the cases in which grpcio is stricter.
"""

import ssl
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from h2rpc.certificates import describe_validity_problem
from z4sql.access.tls import LoadedContext, ServerContext

_HANDSHAKE_ROUNDS: Final = 3
"""The number of round trips after which both ends have verified the other's certificate."""
_PEM_BEGIN: Final = b"-----BEGIN CERTIFICATE-----"
_GRPC_CURVES: Final = (ec.SECP256R1, ec.SECP384R1)

# OpenSSL's X509_V_ERR codes, for which the ssl module has no names.
_UNTRUSTED_CODES: Final = (2, 7, 18, 19, 20, 21)
_VALIDITY_CODES: Final = (9, 10)
_PURPOSE_CODE: Final = 26
_NAME_CODES: Final = (62, 64)


def _find_chain(loaded: LoadedContext) -> list[x509.Certificate]:
    """Return the peer's certificate and the CAs that verify it, up to the root or the first missing issuer.

    Unrelated certificates and further versions of a CA are omitted, because they do not affect a connection.

    Raises:
        ValueError: If the peer's certificate cannot be parsed.
    """
    presented = _parse_bundle(loaded.certificate_pem)
    trusted = _parse_bundle(loaded.ca_pem)

    chain = [x509.load_pem_x509_certificate(loaded.certificate_pem)]
    while not _is_issued_by(chain[-1], chain[-1]):
        # Like OpenSSL, use a presented issuer only if the CA file has none.
        issuers = _find_issuers(chain, trusted) or _find_issuers(chain, presented)
        if not issuers:
            break
        # If a CA was renewed with the same key, OpenSSL uses a valid version, but grpcio uses the first one.
        chain.append(issuers[0])

    return chain


def _parse_bundle(pem: bytes) -> list[x509.Certificate]:
    """Return the certificates in `pem`, except malformed ones, which old bundles of public CAs contain."""
    certificates = []
    for block in pem.split(_PEM_BEGIN)[1:]:
        with suppress(ValueError, x509.InvalidVersion):
            certificates.append(x509.load_pem_x509_certificate(_PEM_BEGIN + block))
    return certificates


def _find_issuers(
    chain: Sequence[x509.Certificate], candidates: Sequence[x509.Certificate]
) -> list[x509.Certificate]:
    return [issuer for issuer in candidates if issuer not in chain and _is_issued_by(chain[-1], issuer)]


def _is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    if certificate.issuer != issuer.subject:
        return False

    try:
        certificate.verify_directly_issued_by(issuer)
    except InvalidSignature:
        return False
    except TypeError, ValueError, UnsupportedAlgorithm:
        pass  # OpenSSL knows more algorithms than this library, so the matching name has to suffice.
    return True


def find_expiry(loaded: LoadedContext) -> datetime:
    """Return the time from which connections that use `loaded` fail, because a certificate has expired.

    Raises:
        ValueError: If the peer's certificate cannot be parsed.
    """
    expiries = [certificate.not_valid_after_utc for certificate in _find_chain(loaded)]

    if client_cas := _parse_bundle(loaded.client_ca_pem):
        # It is unknown which of several CAs the clients use, but none of them works after the last one.
        expiries.append(max(ca.not_valid_after_utc for ca in client_cas))

    return min(expiries)


def describe_rejection(server: ServerContext, client: LoadedContext, host: str) -> str:
    """Return why other peers reject this peer's certificate and the remedy, or "" if they accept it.

    Args:
        server: The context of the peer port.
        client: The context with which this peer connects to other peers.
        host: The host name or IP address at which other peers reach this peer.

    Raises:
        ValueError: If the peer's certificate cannot be parsed.
    """
    chain = _find_chain(client)

    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    # Each end verifies that the other end's certificate permits the given usage.
    ends = {
        "serverAuth": client.context.wrap_bio(to_client, to_server, server_hostname=host),
        "clientAuth": server.wrap_bio(to_server, to_client, server_side=True),
    }
    for _ in range(_HANDSHAKE_ROUNDS):
        for usage, end in ends.items():
            try:
                with suppress(ssl.SSLWantReadError):
                    end.do_handshake()
            except ssl.SSLCertVerificationError as error:
                return _explain(error, chain, usage, host)
            except ssl.SSLError as error:
                return f"the TLS handshake fails with {error.reason}. Replace the certificate and its key"

    # OpenSSL has accepted the chain, so the files also have a valid version of any CA that is invalid now.
    if problem := _describe_invalid_link(chain):
        return f"{problem}. gRPC uses the first version of a CA, so remove that version from the files"

    return _describe_key_problem(chain[0])


def _explain(
    error: ssl.SSLCertVerificationError, chain: list[x509.Certificate], usage: str, host: str
) -> str:
    if error.verify_code == _PURPOSE_CODE:
        return (
            f"its key usages, or those of a CA, do not permit {usage}. Issue a certificate with the extended "
            "key usages serverAuth and clientAuth, and the key usage digitalSignature"
        )

    if error.verify_code in _NAME_CODES:
        return (
            f"it is not valid for {host}, which this peer advertises. Add that subject alternative name to "
            "the certificate, or change Z4_PEER_ADVERTISE_ADDR"
        )

    if error.verify_code in _UNTRUSTED_CODES:
        return (
            f"its issuer {chain[-1].issuer.rfc4514_string()} is not trusted. Add the root CA to "
            "Z4_TLS_CA_FILE on every peer, and append the intermediate CAs to Z4_TLS_CERT_FILE"
        )

    if error.verify_code in _VALIDITY_CODES and (problem := _describe_invalid_link(chain)):
        return f"{problem}. Replace that certificate with one that is valid now"

    return f"{error.verify_message}. Correct Z4_TLS_CERT_FILE or Z4_TLS_CA_FILE"


def _describe_invalid_link(chain: Sequence[x509.Certificate]) -> str:
    """Describe the first certificate of `chain` that has expired or is not valid yet, or return ""."""
    for certificate in chain:
        if problem := describe_validity_problem(certificate.public_bytes(Encoding.PEM)):
            return problem
    return ""


def _describe_key_problem(certificate: x509.Certificate) -> str:
    """Check the type of the key for grpcio, which forwards calls and supports fewer types than OpenSSL."""
    # The key's class does not distinguish RSA from RSA-PSS.
    if certificate.public_key_algorithm_oid == x509.PublicKeyAlgorithmOID.RSAES_PKCS1_v1_5:
        return ""

    with suppress(UnsupportedAlgorithm):
        key = certificate.public_key()
        if isinstance(key, ec.EllipticCurvePublicKey) and isinstance(key.curve, _GRPC_CURVES):
            return ""
    return (
        "gRPC does not support the type of its key. Use an RSA key other than RSA-PSS, or an ECDSA key on "
        "P-256 or P-384"
    )
