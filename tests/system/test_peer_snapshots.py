"""Tests that a peer that is too far behind the log gets a snapshot, and that its SQL process catches up."""

import json
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pymysql
import pytest

from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import Client

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.failover]

SERVER = """
import functools, sys
import z4sql.server.wiring as wiring
wiring.HostConfig = functools.partial(
    wiring.HostConfig, state_sync_interval_s=0.2, trailing_entries=0, trailing_bytes=0, max_held_bytes=0
)
from z4sql.cli.z4 import main
sys.argv = ["z4", "server"]
sys.exit(main())
"""
"""A script that runs a peer that compacts its log as early and as far as possible."""


class CuttingPeer(PeerProcess):
    def command(self) -> list[str]:
        return [sys.executable, "-c", SERVER]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    created = LocalCluster(tmp_path, free_ports(3))
    created.peers = [
        CuttingPeer(peer.name, peer.ports, peer.directory, bootstrap=peer.bootstrap) for peer in created.peers
    ]
    with created as formed:
        formed.form()
        yield formed


def events(peer: PeerProcess, name: str) -> list[dict[str, object]]:
    lines = peer.log.read_text(errors="replace").splitlines()
    found = [json.loads(line) for line in lines if f'"{name}"' in line and line.startswith("{")]
    return [event for event in found if event["event"] == name]


def count(connection: pymysql.Connection) -> int:
    with connection.cursor() as cursor:
        cursor.execute("SELECT COUNT(*) FROM tasks WHERE namespace = 'n' AND deliver_at >= '1970-01-01'")
        row = cursor.fetchone()
        assert row is not None
        return int(row[0])


def write_until_cut(peers: list[PeerProcess]) -> int:
    """Create tasks until all `peers` have compacted their logs, and return the number of tasks."""
    cut = [len(events(peer, "log_compacted")) for peer in peers]
    created = 0
    deadline_s = time.monotonic() + HANG_TIMEOUT_S
    with Client([peer.service_address for peer in peers], rpc_timeout=HANG_TIMEOUT_S) as client:
        # Write more data than the connections can buffer for a suspended peer.
        while created < 40 or any(
            len(events(peer, "log_compacted")) < before + 3 for peer, before in zip(peers, cut, strict=True)
        ):
            assert time.monotonic() < deadline_s, "the log is not cut"
            client.create("n", payload=bytes(500_000))
            created += 1
    return created


def test_suspended_peer_installs_a_snapshot_and_open_sql_connections_see_it(
    cluster: LocalCluster,
) -> None:
    others, still = cluster.peers[:2], cluster.peers[2]
    cluster.wait_sql(still)
    with Client(still.service_address) as client:
        for _ in range(10):
            client.create("n")
    connection = pymysql.connect(host="127.0.0.1", port=still.ports.sql, user="root", database="z4")
    with connection:
        assert count(connection) == 10
        # The peer has already installed a snapshot if the log was compacted before it joined.
        installed = len(events(still, "snapshot_installed"))
        still.send_signal(signal.SIGSTOP)
        try:
            created = write_until_cut(others)
        finally:
            still.send_signal(signal.SIGCONT)
        wait_for(
            lambda: len(events(still, "snapshot_installed")) > installed,
            description="no snapshot was installed",
        )

        def sees_all() -> bool:
            try:
                return count(connection) == 10 + created
            except pymysql.err.OperationalError as error:
                # Queries may fail while the SQL process reloads its copy, and can be retried.
                print("refused for now:", error)
                return False

        wait_for(sees_all, description="the SQL process does not follow")
    with Client(still.service_address) as client:
        task_id = client.create("n", payload=b"p")
        assert client.get("n", task_id, linearizable=True).payload == b"p"
    assert still.is_running()
