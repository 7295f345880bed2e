"""A secured peer with one user for each role, for the tests of typed tasks."""

import json
from collections.abc import Iterator

import pytest

from tests.waiting import HANG_TIMEOUT_S
from z4sql.access.users import new_token, token_hash
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import Client

ROLES = {"owner": ["operate"], "producer": ["read", "produce"], "consumer": ["consume"]}
TOKENS = {name: new_token() for name in ROLES}


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    users = (directory := tmp_path_factory.mktemp("attacks")) / "access.toml"
    users.write_text(
        'peer_token = "between peers"\n'
        + "".join(
            f'[users.{name}]\nroles = {json.dumps(roles)}\ntokens = ["{token_hash(TOKENS[name]).hex()}"]\n'
            for name, roles in ROLES.items()
        )
    )
    with LocalCluster(directory, free_ports(1), sql=False) as cluster:
        (peer,) = cluster.peers
        peer.environment = {"Z4_ACCESS_FILE": str(users)}
        peer.start()
        with Client(peer.service_address, token=TOKENS["owner"], rpc_timeout=HANG_TIMEOUT_S) as client:
            client.create("ready")
        yield peer.service_address
