"""Tests how a peer handles its host environment: signals, variables, directories and networking."""

import asyncio
import json
import os
import signal
import socket
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import grpc
import pymysql
import pytest

from tests.system.support.peers import children_of
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.access.users import format_password_hashes, new_token, password_hashes, token_hash
from z4sql.cli import z4t
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import Client
from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.forwarding import Dialer

pytestmark = [pytest.mark.system, pytest.mark.expensive]

FORMER, LATER = new_token(), new_token()
PASSWORD = "seen"


def _write_access(directory: Path, *tokens: str) -> Path:
    fresh = directory / "access.new"
    hashes = [token_hash(token).hex() for token in tokens]
    password = format_password_hashes(password_hashes(PASSWORD))
    fresh.write_text(
        f'[users.root]\nroles = ["admin"]\ntokens = {json.dumps(hashes)}\npasswords = ["{password}"]\n'
    )
    return fresh.rename(directory / "access.toml")


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PeerProcess]:
    directory = tmp_path_factory.mktemp("host")
    with LocalCluster(directory, free_ports(1)) as cluster:
        (peer,) = cluster.peers
        (directory / "temporary").mkdir()
        peer.environment = {
            "Z4_INSECURE": "true",
            "Z4_IMAGE": "z4",
            "TMPDIR": str(directory / "temporary"),
            "Z4_ACCESS_FILE": str(_write_access(directory, FORMER)),
            "Z4_DB_DATA_DIR": str(directory / ("long" * 40) / "db"),
        }
        cluster.form()
        yield peer


def _info(peer: PeerProcess, token: str) -> pb.ClusterInfo:
    with grpc.insecure_channel(peer.service_address, options=[("grpc.enable_http_proxy", 0)]) as channel:
        call = channel.unary_unary("/z4.Admin/GetClusterInfo")
        return pb.ClusterInfo.FromString(
            call(b"", timeout=HANG_TIMEOUT_S, metadata=(("authorization", f"Bearer {token}"),))
        )


def test_sighup_reloads_the_access_file_without_stopping_any_process(peer: PeerProcess) -> None:
    assert peer.pid is not None
    assert _info(peer, FORMER).server_id == peer.name
    _write_access(peer.directory.parent, FORMER, LATER)
    os.killpg(peer.pid, signal.SIGHUP)
    # No request is sent in the meantime, so only the signal can trigger the reload.
    wait_for(lambda: "access_file_reloaded" in peer.log.read_text(), "the file is read")
    assert _info(peer, LATER).server_id == peer.name
    assert peer.is_running()
    assert "sql_process_exited" not in peer.log.read_text()


@pytest.mark.parametrize("variable", ["http_proxy", "https_proxy", "grpc_proxy"])
def test_connections_to_peers_ignore_proxy_variables(
    peer: PeerProcess, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    """Connections to a peer ignore the proxy settings in environment variables.

    The test covers connections from the Python client, from z4t, and from a peer that forwards a call.
    """
    monkeypatch.setenv(variable, "http://127.0.0.1:9")
    monkeypatch.setenv("Z4_TOKEN", FORMER)

    async def passed_on() -> bytes:
        async with Dialer(token=lambda: FORMER).dial(peer.service_address) as channel:
            response: bytes = await channel.unary_unary("/z4.Admin/GetClusterInfo")(
                b"", timeout=HANG_TIMEOUT_S
            )
            return response

    assert pb.ClusterInfo.FromString(asyncio.run(passed_on())).server_id == peer.name
    assert z4t.main(["-t", peer.service_address, "health"]) == 0
    with Client(peer.service_address, token=FORMER, rpc_timeout=HANG_TIMEOUT_S) as client:
        assert client.create("direct")


def test_sql_process_does_not_depend_on_the_temporary_directory(peer: PeerProcess) -> None:
    """The SQL process works without the system's temporary directory.

    This is true even if the path of the data directory exceeds the 108-byte limit for Unix socket names.
    """

    def count() -> int | None:
        try:
            with (
                pymysql.connect(
                    host="127.0.0.1", port=peer.ports.sql, user="root", password=PASSWORD, database="z4"
                ) as connection,
                connection.cursor() as cursor,
            ):
                cursor.execute("SELECT COUNT(*) + 1 FROM tasks WHERE namespace = 'a' AND deliver_at > NOW()")
                return int(cursor.fetchall()[0][0])
        except pymysql.err.OperationalError:
            return None

    assert not list((peer.directory.parent / "temporary").iterdir())
    assert wait_for(count, "a SQL result") == 1
    (sql_process,) = children_of(peer.pid or 0)
    os.kill(sql_process, signal.SIGKILL)
    wait_for(lambda: sql_process not in children_of(peer.pid or 0), "the end of the SQL process")
    assert wait_for(count, "a SQL result after the restart") == 1
    request = urllib.request.Request(  # noqa: S310 - our own address
        f"http://{peer.service_address}/v1/sql",
        b'{"query": "SELECT 5 AS five"}',
        {"content-type": "application/json", "authorization": f"Bearer {FORMER}"},
    )
    with urllib.request.urlopen(request, timeout=HANG_TIMEOUT_S) as response:  # noqa: S310
        assert json.loads(response.read())["rows"] == [[5]]


@pytest.mark.skipif(
    not socket.has_dualstack_ipv6() or " lo\n" not in Path("/proc/net/if_inet6").read_text(),
    reason="needs IPv6, which may be there and switched off",
)
@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_every_port_accepts_ipv4_and_ipv6_connections(peer: PeerProcess, host: str) -> None:
    ports = peer.ports
    for port in (ports.service, ports.peer, ports.metrics, ports.sql):
        with socket.create_connection((host, port), timeout=HANG_TIMEOUT_S) as connection:
            assert port != ports.sql or connection.recv(5), "MySQL's server speaks first"


def test_sql_process_has_a_higher_oom_score_than_its_peer(peer: PeerProcess) -> None:
    def is_offered() -> bool:
        processes = [peer.pid or 0, *children_of(peer.pid or 0)]
        scores = [int(Path(f"/proc/{one}/oom_score_adj").read_text()) for one in processes]
        return len(scores) == 2 and scores[1] == min(scores[0] + 300, 1000)

    wait_for(is_offered, "the SQL process is marked as killable")


def test_data_directory_is_accessible_only_to_its_owner(peer: PeerProcess) -> None:
    directory = Path(peer.environment["Z4_DB_DATA_DIR"])
    assert directory.stat().st_mode & 0o077 == 0


def test_unknown_environment_variable_is_logged(peer: PeerProcess) -> None:
    events = [json.loads(line) for line in peer.log.read_text().splitlines() if line.startswith("{")]
    (reported,) = (event for event in events if event["event"] == "unknown_environment_variable")
    assert reported["variable"] == "Z4_IMAGE"
