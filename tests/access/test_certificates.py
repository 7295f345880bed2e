"""The generation of development certificates."""

import ssl
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from z4sql.access.certificates import create_certificates
from z4sql.access.tls import TlsFiles, client_contexts, server_context
from z4sql.cli import z4


def test_generated_certificates_load_and_are_never_overwritten(tmp_path: Path) -> None:
    written = create_certificates(tmp_path / "c", ["peer1"], ["localhost", "127.0.0.1"])
    assert [path.name for path in written] == ["ca.crt", "ca.key", "peer1.crt", "peer1.key"]
    assert (tmp_path / "c" / "peer1.key").stat().st_mode & 0o077 == 0
    ca = (tmp_path / "c" / "ca.crt").read_bytes()
    assert z4.main(["certs", str(tmp_path / "c")]) == 1
    assert z4.main(["certs", str(tmp_path / "c"), "peer4", "peer1"]) == 1
    assert not (tmp_path / "c" / "peer4.key").exists()
    assert z4.main(["certs", str(tmp_path / "c"), "peer4"]) == 0
    assert (tmp_path / "c" / "ca.crt").read_bytes() == ca
    for name in ("peer1", "peer4"):
        files = TlsFiles(*(tmp_path / "c" / one for one in (f"{name}.crt", f"{name}.key", "ca.crt")))
        assert get_presented_name(server_context(files), ssl.create_default_context(cafile=files.ca)) == name


@pytest.mark.system
def test_signing_requires_matching_ca_certificate_and_key(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    openssl = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=own", "-days", "9"]
    files = ["-keyout", str(tmp_path / "ca.key"), "-out", str(tmp_path / "ca.crt")]
    subprocess.run([*openssl, *files], check=True, capture_output=True)
    create_certificates(tmp_path, ["peer"], ["localhost"])
    peer = TlsFiles(tmp_path / "peer.crt", tmp_path / "peer.key", tmp_path / "ca.crt")
    assert get_presented_name(server_context(peer), client_contexts(peer, alpn=["h2"])()) == "peer"
    (tmp_path / "ca.key").write_bytes((tmp_path / "peer.key").read_bytes())
    assert z4.main(["certs", str(tmp_path), "other"]) == 1
    assert "ca.key: not an unencrypted RSA or EC private key" in capsys.readouterr().err
    (tmp_path / "ca.crt").unlink()
    assert z4.main(["certs", str(tmp_path), "other"]) == 1
    assert not (tmp_path / "ca.crt").exists()


def get_presented_name(context: ssl.SSLContext, trusting: ssl.SSLContext) -> str:
    """Return the common name of the certificate that the server ``context`` presents to a client."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = context.wrap_bio(to_server, to_client, server_side=True)
    client = trusting.wrap_bio(to_client, to_server, server_hostname="localhost")
    for _ in range(4):
        for side in (client, server):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    certificate = client.getpeercert()
    assert certificate
    return next(value for part in certificate["subject"] for name, value in part if name == "commonName")
