"""End-to-end test of peers that are given the same addresses to join: first start, removal and rejoining."""

import shutil
from pathlib import Path

import grpc
import pymysql
import pytest

from tests.api_errors import raises_api_error
from tests.system.support.peers import readiness
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli import z4t
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import Client

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.failover]


def tasks(peer: PeerProcess) -> object:
    """Return the task count from the peer's SQL server, or the error message if the query fails."""
    connection = pymysql.connect(host="127.0.0.1", port=peer.ports.sql, user="root", database="z4")
    try:
        with connection, connection.cursor() as cursor:
            cursor.execute(
                "SELECT count(*) FROM tasks WHERE namespace = 'kept' AND deliver_at > '2020-01-01'"
            )
            return cursor.fetchone()[0]
    except pymysql.MySQLError as error:
        return str(error)


def test_removed_peer_rejects_requests_and_rejoins_with_empty_directories(
    tmp_path: Path,
) -> None:
    with LocalCluster(tmp_path, free_ports(3)) as cluster:
        first, second, third = cluster.peers
        cluster.start_joining(first, second)
        wait_for(lambda: readiness(first).startswith("joining: "), "the first waits")
        wait_for(lambda: third.peer_address in readiness(first), "readiness names the missing peer")
        cluster.start_joining(third)
        for peer in cluster.peers:
            wait_for(lambda peer=peer: readiness(peer) == "ok\n", f"{peer.name} is ready")
        with Client(first.service_address) as client:
            id = client.create("kept")
        cluster.wait_sql(third)
        wait_for(lambda: tasks(third) == 1, "SQL returns the task")

        assert z4t.main(["-t", first.service_address, "-id", third.name, "remove-peer"]) == 0
        wait_for(lambda: readiness(third).startswith("removed: peer3 was removed"), "the removal")
        with grpc.insecure_channel(third.service_address) as channel:
            for method in ("Admin/ListNamespaces", "Admin/GetClusterInfo", "Collection/CreateTask"):
                with raises_api_error(grpc.RpcError, "REMOVED", match="peer3"):
                    channel.unary_unary(f"/z4.{method}")(b"", timeout=HANG_TIMEOUT_S)
        wait_for(lambda: "peer3 was removed from cluster" in str(tasks(third)), "SQL reports the removal")

        third.stop()
        shutil.rmtree(third.directory)
        (third.ports,) = free_ports(1)
        with Client([first.service_address, second.service_address], rpc_timeout=HANG_TIMEOUT_S) as client:
            third.start()
            # Writes must keep succeeding while the peer rejoins.
            wait_for(
                lambda: client.create("meanwhile") and readiness(third) == "ok\n", "it is back, elsewhere"
            )
            assert third.name in {member.id for member in client.cluster_info().members}
        with Client(third.service_address) as client:
            assert client.get("kept", id).id == id
