"""A peer reports an unusable certificate when it loads it, and the time at which connections will fail."""

import asyncio
import shutil
import time
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat
from structlog.testing import capture_logs

from h2rpc.listener import ALPN, Listener
from tests.access.authorities import CLIENT_AUTH, NOW, SERVER_AUTH, Issued, install, issue
from tests.waiting import HANG_TIMEOUT_S
from z4sql.access.tls import TlsFiles, server_context
from z4sql.server.certificate_monitor import CertificateMonitor
from z4sql.server.config import load
from z4sql.server.rpc.forwarding import Dialer
from z4sql.server.security import Security

ROOT = issue("root", days=900)
MIDDLE = issue("middle", ROOT, days=500, is_ca=True)
RSA_KEY = rsa.generate_private_key(65537, 2048)
ONLY_ENCIPHERMENT = x509.KeyUsage(False, False, True, False, False, False, False, False, False)


def renew(ca: Issued, issuer: Issued | None = None, **options: Any) -> Issued:
    """Return another version of `ca`, with the same name and key."""
    name = ca.certificate.subject.rfc4514_string().removeprefix("CN=")
    return issue(name, issuer, key=ca.key, is_ca=True, **options)


def issue_peer(issuer: Issued = ROOT, **options: Any) -> Issued:
    return issue("peer", issuer, **options)


USABLE = {
    "no key usages": ([issue_peer()], [ROOT], 90),
    "both key usages": ([issue_peer(usages=[SERVER_AUTH, CLIENT_AUTH])], [ROOT], 90),
    "RSA": ([issue_peer(key=RSA_KEY)], [ROOT], 90),
    "P-384": ([issue_peer(key=ec.generate_private_key(ec.SECP384R1()))], [ROOT], 90),
    "self-signed": ([ROOT], [ROOT], 900),
    "expiring root": ([issue_peer()], [renew(ROOT, days=5)], 5),
    "expiring intermediate": ([issue_peer(MIDDLE), renew(MIDDLE, ROOT, days=6)], [ROOT], 6),
    "expiring intermediate in the CA file": ([issue_peer(MIDDLE)], [ROOT, renew(MIDDLE, ROOT, days=7)], 7),
    "expired unrelated CA": ([issue_peer()], [issue("former", days=-1), ROOT], 90),
    "expiring version before a renewed root": ([issue_peer()], [renew(ROOT, days=5), ROOT], 5),
    "expired version after a renewed root": ([issue_peer()], [ROOT, renew(ROOT, days=-1)], 90),
    "expired version after a renewed intermediate": (
        [issue_peer(MIDDLE), MIDDLE, renew(MIDDLE, ROOT, days=-1)],
        [ROOT],
        90,
    ),
    "expired cross-signed root": ([issue_peer(), renew(ROOT, issue("former"), days=-1)], [ROOT], 90),
}
"""The certificate file, the CA file, and the number of days until connections fail."""

UNUSABLE = {
    "only serverAuth": ([issue_peer(usages=[SERVER_AUTH])], [ROOT], "permit clientAuth"),
    "only clientAuth": ([issue_peer(usages=[CLIENT_AUTH])], [ROOT], "permit serverAuth"),
    "no digitalSignature": ([issue_peer(key=RSA_KEY, extension=ONLY_ENCIPHERMENT)], [ROOT], "digitalSig"),
    "intermediate with only serverAuth": (
        [issue_peer(MIDDLE), renew(MIDDLE, ROOT, usages=[SERVER_AUTH])],
        [ROOT],
        "permit clientAuth",
    ),
    "other name": ([issue_peer(address="192.0.2.1")], [ROOT], "not valid for 127.0.0.1"),
    "other CA": ([issue_peer(issue("other"))], [ROOT], "CN=other is not trusted"),
    "other CA with the same name": ([issue_peer(issue("root"))], [ROOT], "CN=root is not trusted"),
    "missing intermediate": ([issue_peer(MIDDLE)], [ROOT], "CN=middle is not trusted"),
    "missing root": ([issue_peer(MIDDLE)], [MIDDLE], "CN=root is not trusted"),
    "issuer that is no CA": ([issue_peer(MIDDLE), issue("middle", ROOT, key=MIDDLE.key)], [ROOT], "CA"),
    "expired": ([issue_peer(days=-1)], [ROOT], "CN=peer expired at"),
    "not yet valid": ([issue_peer(first_day=1)], [ROOT], "CN=peer is not valid before"),
    "expired root": ([issue_peer()], [renew(ROOT, days=-1)], "CN=root expired at"),
    "expired intermediate": ([issue_peer(MIDDLE), renew(MIDDLE, ROOT, days=-1)], [ROOT], "CN=middle expired"),
    "expired intermediate in the CA file": (
        [issue_peer(MIDDLE), MIDDLE],
        [ROOT, renew(MIDDLE, ROOT, days=-1)],
        "CN=middle expired",
    ),
    "expired version before a renewed root": ([issue_peer()], [renew(ROOT, days=-1), ROOT], "first version"),
    "future version before a root": ([issue_peer()], [renew(ROOT, first_day=1), ROOT], "first version"),
    "expired version before a renewed intermediate": (
        [issue_peer(MIDDLE), renew(MIDDLE, ROOT, days=-1), MIDDLE],
        [ROOT],
        "first version",
    ),
    "Ed25519": ([issue_peer(key=ed25519.Ed25519PrivateKey.generate())], [ROOT], "type of its key"),
    "P-521": ([issue_peer(key=ec.generate_private_key(ec.SECP521R1()))], [ROOT], "type of its key"),
}
"""The certificate file, the CA file, and a part of the explanation."""


def start_monitor(files: TlsFiles, members: int = 3, **flags: str) -> CertificateMonitor:
    paths = {"tls_cert_file": files.certificate, "tls_key_file": files.key, "tls_ca_file": files.ca}
    flags |= {name: str(path) for name, path in paths.items()}
    settings = load({"peer_id": "peer", "peer_advertise_addr": "127.0.0.1:6356", **flags}, {})

    status = SimpleNamespace(membership=SimpleNamespace(members=range(members)))
    host: Any = SimpleNamespace(status=lambda: status)
    monitor = CertificateMonitor(settings, Security(settings), host)
    monitor.update()
    return monitor


def count_days_left(monitor: CertificateMonitor) -> float:
    return timedelta(seconds=monitor.expiry_us / 1e6 - NOW.timestamp()) / timedelta(days=1)


async def can_forward_call(files: TlsFiles) -> bool:
    """Return True if a peer's gRPC channel reaches a real listener that has the same files."""
    requests = []

    async def respond(scope: Any, _receive: Any, send: Any) -> None:
        requests.append(scope)
        await send({"type": "http.response.start", "status": 404, "headers": []})
        await send({"type": "http.response.body"})

    listener = Listener(respond, "127.0.0.1", 0, server_context(files, clients="required", alpn=ALPN))
    await listener.start()
    try:
        async with Dialer(files).dial(f"127.0.0.1:{listener.port}") as channel:
            with pytest.raises(grpc.aio.AioRpcError):
                await channel.unary_unary("/z4.Admin/CheckHealth")(b"", timeout=HANG_TIMEOUT_S)
    finally:
        await listener.stop(0)
    return bool(requests)


@pytest.mark.parametrize(("chain", "cas", "days"), USABLE.values(), ids=USABLE)
async def test_usable_certificate_expires_with_the_first_link_of_its_chain(
    tmp_path: Path, chain: Sequence[Issued], cas: Sequence[Issued], days: int
) -> None:
    files = install(tmp_path, chain, cas)
    monitor = start_monitor(files)

    assert (monitor.problem, count_days_left(monitor)) == ("", days)
    assert await can_forward_call(files)


@pytest.mark.slow_after(2)
@pytest.mark.parametrize(("chain", "cas", "explanation"), UNUSABLE.values(), ids=UNUSABLE)
async def test_unusable_certificate_is_reported_once_when_it_is_loaded(
    tmp_path: Path, chain: Sequence[Issued], cas: Sequence[Issued], explanation: str
) -> None:
    monitor = start_monitor(install(tmp_path, [issue_peer()], [ROOT]))

    files = install(tmp_path, chain, cas)
    with capture_logs() as logs:
        monitor.update()
        monitor.update()
    assert explanation in monitor.problem
    assert [event["reason"] for event in logs if event["log_level"] == "error"] == [monitor.problem]
    assert 0 < monitor.expiry_us <= time.time() * 1e6
    assert not await can_forward_call(files)

    install(tmp_path, [issue_peer()], [ROOT])
    monitor.update()
    assert (monitor.problem, count_days_left(monitor)) == ("", 90)


@pytest.mark.system
@pytest.mark.skipif(not shutil.which("openssl"), reason="only the openssl command can write an RSA-PSS key")
async def test_certificate_with_an_rsa_pss_key_is_unusable(tmp_path: Path) -> None:
    files = TlsFiles(tmp_path / "peer.crt", tmp_path / "peer.key", tmp_path / "peer.crt")
    key_options = ["-newkey", "rsa-pss", "-nodes", "-keyout", str(files.key)]
    names = ["-subj", "/CN=peer", "-addext", "subjectAltName=IP:127.0.0.1"]
    process = await asyncio.create_subprocess_exec(
        "openssl", "req", "-x509", *key_options, *names, "-out", files.certificate
    )
    assert await process.wait() == 0

    assert "type of its key" in start_monitor(files).problem
    assert not await can_forward_call(files)


def test_single_peer_reports_the_real_expiry_of_a_certificate_without_client_auth(tmp_path: Path) -> None:
    monitor = start_monitor(install(tmp_path, [issue_peer(usages=[SERVER_AUTH])], [ROOT]), members=1)

    assert "clientAuth" in monitor.problem
    assert count_days_left(monitor) == 90


@pytest.mark.parametrize("fault", ["old key", "encrypted key", "missing key", "empty CA", "empty client CA"])
def test_failed_reload_keeps_the_expiry_of_the_loaded_certificate(tmp_path: Path, fault: str) -> None:
    old = issue_peer(days=5)
    new = issue_peer()
    client_ca = tmp_path / "client-ca.crt"
    client_ca.write_bytes(ROOT.pem)
    files = install(tmp_path, [old], [ROOT])
    monitor = start_monitor(files, tls_client_ca_file=str(client_ca), tls_client_auth="optional")

    files = install(tmp_path, [new], [ROOT], key=old.key if fault == "old key" else None)
    if fault == "encrypted key":
        encryption = BestAvailableEncryption(b"secret")
        files.key.write_bytes(new.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, encryption))
    elif fault == "missing key":
        files.key.unlink()
    elif fault == "empty CA":
        files.ca.write_bytes(b"")
    elif fault == "empty client CA":
        client_ca.write_bytes(b"")
    for _ in range(2):
        monitor.update()
        assert "cannot be loaded" in monitor.problem
        assert count_days_left(monitor) == 5

    client_ca.write_bytes(ROOT.pem)
    install(tmp_path, [new], [ROOT])
    monitor.update()
    assert (monitor.problem, count_days_left(monitor)) == ("", 90)


def test_client_ca_limits_the_expiry(tmp_path: Path) -> None:
    client_ca = tmp_path / "client-ca.crt"
    client_ca.write_bytes(issue("former clients", days=-1).pem + issue("clients", days=8).pem)
    files = install(tmp_path, [issue_peer()], [ROOT])

    monitor = start_monitor(files, tls_client_ca_file=str(client_ca), tls_client_auth="required")
    assert count_days_left(monitor) == 8
