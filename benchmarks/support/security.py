"""Secures a cluster as the chart does. The load clients read the same variables as the real client."""

import os
import ssl
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import grpc
import pymysql

from z4sql.access.certificates import create_certificates
from z4sql.access.users import format_password_hashes, new_token, password_hashes, token_hash
from z4sql.cli.dev.local_cluster import PeerProcess

_TOKEN = "Z4_TOKEN"
_CA_FILE = "Z4_TLS_CA_FILE"


@contextmanager
def secure(peers: Sequence[PeerProcess], directory: Path) -> Iterator[None]:
    """Give `peers` TLS, a user and a peer token, and this process and its children the credentials."""
    token = new_token()
    create_certificates(directory, [peer.name for peer in peers], [peer.host for peer in peers])
    (directory / "access.toml").write_text(f"""
        peer_token = "{new_token()}"
        [users.root]
        roles = ["admin"]
        tokens = ["{token_hash(token).hex()}"]
        passwords = ["{format_password_hashes(password_hashes(token))}"]
    """)

    for peer in peers:
        peer.environment |= {
            "Z4_INSECURE": "false",
            "Z4_METRICS_HOST": peer.host,
            "Z4_ACCESS_FILE": str(directory / "access.toml"),
            "Z4_TLS_CERT_FILE": str(directory / f"{peer.name}.crt"),
            "Z4_TLS_KEY_FILE": str(directory / f"{peer.name}.key"),
            _CA_FILE: str(directory / "ca.crt"),
        }

    os.environ.update({_TOKEN: token, _CA_FILE: str(directory / "ca.crt")})
    try:
        yield
    finally:
        del os.environ[_TOKEN], os.environ[_CA_FILE]


def list_credentials() -> list[tuple[str, str]]:
    """Return the headers that authenticate a call, if the cluster is secured."""
    token = os.environ.get(_TOKEN)
    return [("authorization", f"Bearer {token}")] if token else []


def create_tls_context(protocol: str) -> ssl.SSLContext | None:
    """Return the context for a connection that negotiates `protocol`, if the cluster is secured."""
    if _CA_FILE not in os.environ:
        return None

    context = ssl.create_default_context(cafile=os.environ[_CA_FILE])
    context.set_alpn_protocols([protocol])
    return context


def open_channel(address: str) -> grpc.aio.Channel:
    if _CA_FILE not in os.environ:
        return grpc.aio.insecure_channel(address)

    credentials = grpc.ssl_channel_credentials(Path(os.environ[_CA_FILE]).read_bytes())
    return grpc.aio.secure_channel(address, credentials)


def connect_sql(peer: PeerProcess, **options: Any) -> pymysql.Connection[Any]:
    """Connect to the SQL port of `peer`. `options` are those of PyMySQL."""
    if _CA_FILE in os.environ:
        options |= {"password": os.environ[_TOKEN], "ssl_ca": os.environ[_CA_FILE], "ssl_verify_cert": True}

    # `peer` may be that of an earlier release, which has no attribute for the host.
    host, _, _ = peer.service_address.rpartition(":")
    return pymysql.connect(host=host, port=peer.ports.sql, user="root", database="z4", **options)
