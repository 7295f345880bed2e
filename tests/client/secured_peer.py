"""A peer that requires tokens and TLS, for the tests of clients."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.waiting import EXPIRING_TIMEOUT_S, wait_for
from z4sql.access.certificates import create_certificates
from z4sql.access.users import new_token, token_hash
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import Client, Tls, Unavailable

TOKENS = {name: new_token() for name in ("root", "producer", "consumer", "renewed", "shop")}


@dataclass
class Secured:
    address: str
    ca: Path
    users: Path


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    directory = tmp_path_factory.mktemp("secured-client")
    certificates, users = directory / "certificates", directory / "access.toml"
    create_certificates(certificates, ["peer1"], ["localhost", "127.0.0.1"])
    lines = [f'peer_token = "{"p" * 40}"']
    for name, role in (
        ("root", "admin"),
        ("producer", "produce"),
        ("consumer", "consume"),
        ("renewed", "consume"),
        ("shop", "produce"),
    ):
        lines += [
            f"[users.{name}]",
            f'roles = ["{role}"]',
            f'tokens = ["{token_hash(TOKENS[name]).hex()}"]',
        ]
    lines.append('namespaces = ["shop.*"]')
    users.write_text("\n".join(lines))
    ca = certificates / "ca.crt"
    with LocalCluster(directory, free_ports(1), sql=False) as cluster:
        peer = cluster.peers[0]
        peer.environment = {
            "Z4_ACCESS_FILE": str(users),
            "Z4_TLS_CERT_FILE": str(certificates / "peer1.crt"),
            "Z4_TLS_KEY_FILE": str(certificates / "peer1.key"),
            "Z4_TLS_CA_FILE": str(ca),
        }
        peer.start()

        def has_leader() -> bool:
            with (
                suppress(Unavailable),
                Client(
                    peer.service_address, rpc_timeout=EXPIRING_TIMEOUT_S, token=TOKENS["root"], tls=Tls(ca)
                ) as client,
            ):
                return bool(client.cluster_info().leader_service_address)
            return False

        wait_for(has_leader, f"a leader (see {peer.log})")
        yield Secured(peer.service_address, ca, users)
