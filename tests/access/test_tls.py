"""TLS contexts: certificate reloading, client authentication, session resumption and floods."""

import os
import shutil
import ssl
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA384
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand
from grpc import StatusCode

from h2rpc.listener import ALPN
from tests.access.access_files import CONTENT
from tests.waiting import HANG_TIMEOUT_S
from z4sql.access import tls
from z4sql.access.certificates import create_certificates
from z4sql.access.tls import TlsFiles, client_contexts, server_context
from z4sql.server.cluster.peer_state import PeerState
from z4sql.server.rpc.forwarding import Dialer, Leadership


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "access.toml"
    path.write_text(CONTENT)
    return path


def _rewrite_in_place(file: Path, text: str) -> None:
    """Replace a file's content without changing its size or modification time.

    Only the file's ctime changes, as it would after `chmod`.
    """
    before = file.stat()
    # Repeat, because file timestamps have a coarse resolution.
    while file.stat().st_ctime_ns == before.st_ctime_ns:
        file.write_text(text)
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert (file.stat().st_size, file.stat().st_mtime_ns) == (before.st_size, before.st_mtime_ns)


def test_replaced_certificate_is_presented_to_next_connection(tmp_path: Path) -> None:
    create_certificates(tmp_path, ["first", "second", "third"], ["localhost"])
    files = TlsFiles(tmp_path / "first.crt", tmp_path / "first.key", tmp_path / "ca.crt")
    context, calling = server_context(files), client_contexts(files, alpn=ALPN)
    assert get_presented_name(context, files.ca) == "first"
    previous = calling()
    os.replace(tmp_path / "second.crt", files.certificate)
    assert get_presented_name(context, files.ca) == "first", "a certificate without its key is not loaded"
    assert calling() is previous
    os.replace(tmp_path / "second.key", files.key)
    assert get_presented_name(context, files.ca) == "second"
    assert calling() is not previous
    os.replace(tmp_path / "third.crt", files.certificate)
    key = (tmp_path / "third.key").read_text()
    files.key.write_text("x" * len(key))
    assert get_presented_name(context, files.ca) == "second"
    _rewrite_in_place(files.key, key)
    assert get_presented_name(context, files.ca) == "third", "a key that could not be read at first"


@pytest.mark.parametrize(
    ("clients", "let_in"),
    [("none", [None, "own", "strange"]), ("optional", [None, "own"]), ("required", ["own"])],
)
def test_client_certificates_are_checked_as_configured(
    tmp_path: Path, clients: str, let_in: list[str | None]
) -> None:
    for name in ("own", "strange"):
        create_certificates(tmp_path / name, ["peer"], ["localhost"])
    files = TlsFiles(*(tmp_path / "own" / name for name in ("peer.crt", "peer.key", "ca.crt")))
    server = server_context(files, clients=clients)

    def is_accepted(certificate_dir: str | None) -> bool:
        client = ssl.create_default_context(cafile=files.ca)
        if certificate_dir is not None:
            client.load_cert_chain(
                tmp_path / certificate_dir / "peer.crt", tmp_path / certificate_dir / "peer.key"
            )
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        accepted = server.wrap_bio(to_server, to_client, server_side=True)
        caller = client.wrap_bio(to_client, to_server, server_hostname="localhost")
        try:
            for end in (caller, accepted, caller, accepted):
                with suppress(ssl.SSLWantReadError):
                    end.do_handshake()
        except ssl.SSLError:
            return False
        return accepted.version() is not None

    assert [one for one in (None, "own", "strange") if is_accepted(one)] == let_in


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_session_is_not_resumed_after_its_ca_is_removed(tmp_path: Path, version: ssl.TLSVersion) -> None:
    for name in ("own", "former"):
        create_certificates(tmp_path / name, ["peer"], ["localhost"])
    own, previous = ((tmp_path / name / "ca.crt").read_text() for name in ("own", "former"))
    files = TlsFiles(*(tmp_path / "own" / name for name in ("peer.crt", "peer.key", "ca.crt")))
    files.ca.write_text(own + previous)
    server = server_context(files, clients="required")
    client = ssl.create_default_context(cadata=own)
    client.load_cert_chain(tmp_path / "former" / "peer.crt", tmp_path / "former" / "peer.key")
    client.maximum_version = version
    caller, _, _ = connect(client, server)
    assert connect(client, server, caller.session)[0].session_reused
    files.ca.write_text(own)
    with pytest.raises(ssl.SSLError):
        connect(client, server, caller.session)


def test_client_is_disconnected_when_it_floods_key_updates(tmp_path: Path) -> None:
    """The server disconnects a client that floods it with TLS key updates.

    One key update costs OpenSSL as much time as 30 kB of data, and OpenSSL would process all buffered updates
    without a pause.
    """
    create_certificates(tmp_path, ["peer"], ["localhost"])
    files = TlsFiles(tmp_path / "peer.crt", tmp_path / "peer.key", tmp_path / "ca.crt")
    client = ssl.create_default_context(cafile=files.ca)
    client.keylog_filename = str(tmp_path / "keys")
    _, accepted, to_server = connect(client, server_context(files))
    secret = next(
        bytes.fromhex(line.split()[2])
        for line in (tmp_path / "keys").read_text().splitlines()
        if line.startswith("CLIENT_TRAFFIC_SECRET_0")
    )
    new_keys = key_updates(secret)
    to_server.write(b"".join(islice(new_keys, 20)))
    with pytest.raises(ssl.SSLWantReadError):
        accepted.read()
    flood = b"".join(islice(new_keys, 1_000))
    to_server.write(flood)
    with pytest.raises(ConnectionAbortedError):
        accepted.read()
    assert to_server.pending > 0.9 * len(flood), "the rest was not read"


def test_only_flooding_client_is_disconnected_for_tiny_records(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client that floods the server with tiny TLS records is disconnected, and other clients are not.

    All buffered records are read in one event loop iteration, and a record of 1 byte costs as much time as
    one of 1 kB.
    """
    monkeypatch.setattr(tls, "_WINDOW_S", 60.0)
    create_certificates(tmp_path, ["peer"], ["localhost"])
    files = TlsFiles(tmp_path / "peer.crt", tmp_path / "peer.key", tmp_path / "ca.crt")
    client, server = ssl.create_default_context(cafile=files.ca), server_context(files)
    modest = connect(client, server)
    for _ in range(3):
        caller, accepted, to_server = connect(client, server)
        for _ in range(20_000):
            caller.write(b"x")
        received_bytes = to_server.pending
        with pytest.raises(ConnectionAbortedError):
            while True:
                accepted.read()
        assert to_server.pending > received_bytes / 2, "the rest was not read"
        for _ in range(100):
            modest[0].write(b"x")
            assert modest[1].read() == b"x"


def test_clean_shutdown_delivers_pending_data_and_completes(tmp_path: Path) -> None:
    create_certificates(tmp_path, ["peer"], ["localhost"])
    files = TlsFiles(tmp_path / "peer.crt", tmp_path / "peer.key", tmp_path / "ca.crt")
    client = ssl.create_default_context(cafile=files.ca)
    caller, accepted, _ = connect(client, server_context(files))
    caller.write(b"and what came before")
    with pytest.raises(ssl.SSLWantReadError):
        caller.unwrap()
    assert accepted.read() == b"and what came before"
    accepted.unwrap()
    caller.unwrap()


def key_updates(secret: bytes) -> Iterator[bytes]:
    """Yield an endless sequence of a client's KeyUpdate records (RFC 8446 §4.6.3, §5.2, §7.2)."""

    def derive_key(label: bytes, size: int) -> bytes:
        named = b"tls13 " + label
        info = size.to_bytes(2, "big") + bytes((len(named),)) + named + b"\0"
        return HKDFExpand(SHA384(), size, info).derive(secret)

    head = b"\x17\x03\x03\0\x16"
    while True:
        # The sequence number restarts at zero for each key, so the nonce equals the derived IV.
        yield head + AESGCM(derive_key(b"key", 32)).encrypt(
            derive_key(b"iv", 12), b"\x18\0\0\x01\0\x16", head
        )
        secret = derive_key(b"traffic upd", 48)


def connect(
    client: ssl.SSLContext, server: ssl.SSLContext, session: ssl.SSLSession | None = None
) -> tuple[ssl.SSLObject, ssl.SSLObject, ssl.MemoryBIO]:
    """Connect in memory and send one byte. Return the client, the server and the server's input buffer.

    Raises:
        ssl.SSLError: If the handshake fails.
    """
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    accepted = server.wrap_bio(to_server, to_client, server_side=True)
    caller = client.wrap_bio(to_client, to_server, server_hostname="localhost", session=session)
    for end in (caller, accepted, caller, accepted):
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    accepted.write(b"x")
    assert caller.read() == b"x"
    return caller, accepted, to_server


async def test_calls_to_other_peers_use_replaced_ca(tmp_path: Path) -> None:
    for name in ("former", "new"):
        create_certificates(tmp_path / name, ["peer"], ["localhost"])
    own = TlsFiles(*(tmp_path / name for name in ("peer.crt", "peer.key", "ca.crt")))
    for file in (own.certificate, own.key, own.ca):
        shutil.copy(tmp_path / "former" / file.name, file)
    host = SimpleNamespace(cluster_id="", on_role_change=lambda _: None)
    leadership = Leadership(host, PeerState(tmp_path), Dialer(own))
    theirs = TlsFiles(*(tmp_path / "new" / name for name in ("peer.crt", "peer.key", "ca.crt")))
    server = grpc.aio.server()
    pair = (theirs.key.read_bytes(), theirs.certificate.read_bytes())
    credentials = grpc.ssl_server_credentials([pair], theirs.ca.read_bytes(), require_client_auth=True)
    port = server.add_secure_port("localhost:0", credentials)
    await server.start()
    address = f"localhost:{port}"

    async def outcome() -> grpc.StatusCode:
        with pytest.raises(grpc.aio.AioRpcError) as ended:
            await leadership.channel(address).unary_unary("/z4.Admin/CheckHealth")(
                b"", timeout=HANG_TIMEOUT_S
            )
        return ended.value.code()

    assert await outcome() is StatusCode.UNAVAILABLE, "its certificate is not trusted"
    for file in (own.certificate, own.key, own.ca):
        os.replace(tmp_path / "new" / file.name, file)
    assert await outcome() is StatusCode.UNIMPLEMENTED, "the server was reached"
    shutil.copy(tmp_path / "former" / "ca.key", own.key)
    assert await outcome() is StatusCode.UNIMPLEMENTED, "a key without its certificate is not loaded"
    await leadership.close()
    await server.stop(0)


def get_presented_name(context: ssl.SSLContext, ca: Path) -> str:
    """Return the common name of the certificate that the server ``context`` presents to a client."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = context.wrap_bio(to_server, to_client, server_side=True)
    trusting = ssl.create_default_context(cafile=ca)
    client = trusting.wrap_bio(to_client, to_server, server_hostname="localhost")
    for _ in range(4):
        for side in (client, server):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    certificate = client.getpeercert()
    assert certificate
    return next(value for part in certificate["subject"] for name, value in part if name == "commonName")
