"""A secured peer with two tenants and an administrator."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from tests.waiting import HANG_TIMEOUT_S
from z4sql.access.users import token_hash
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import Client

TOKENS = {name: "z4_" + name[0] * 43 for name in ("root", "a", "b")}


@contextmanager
def start_peer(directory: Path, *, sql: bool) -> Iterator[PeerProcess]:
    lines = ['peer_token = "between peers"']
    for name, token in TOKENS.items():
        lines += [f"[users.{name}]", f'tokens = ["{token_hash(token).hex()}"]']
        lines += (
            ['roles = ["admin"]'] if name == "root" else ['roles = ["operate"]', f'namespaces = ["{name}_*"]']
        )
        (directory / name).write_text(token)
    (directory / "access.toml").write_text("\n".join(lines))
    with LocalCluster(directory, free_ports(1), sql=sql) as cluster:
        (only,) = cluster.peers
        only.environment["Z4_ACCESS_FILE"] = str(directory / "access.toml")
        cluster.form()
        yield only
        assert "call_failed" not in only.log.read_text()


def connect(peer: PeerProcess, user: str) -> Client:
    return Client(peer.service_address, token=TOKENS[user], rpc_timeout=HANG_TIMEOUT_S)


def post(peer: PeerProcess, user: str, path: str, body: object = None) -> tuple[int, str]:
    headers = {"content-type": "application/json", "authorization": f"Bearer {TOKENS[user]}"}
    data = None if body is None else json.dumps(body).encode()
    try:
        with urlopen(
            Request(f"http://{peer.service_address}/{path}", data, headers), timeout=HANG_TIMEOUT_S
        ) as response:
            return response.status, response.read().decode()
    except HTTPError as error:
        with error:
            return error.code, error.read().decode()
