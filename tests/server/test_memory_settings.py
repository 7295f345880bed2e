"""Tests that the memory settings reach both processes of a real peer, and that metrics show their memory."""

import re
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pymysql
import pytest

from tests.metrics import sample_metrics
from tests.sql.process_tree import measure_anonymous_bytes
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.access.tls import TlsFiles
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import Client, NewTask
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.runtime.budget import CacheSizes, choose_budget_bytes
from z4sql.server.config import ConfigError, load
from z4sql.sql.options import MAX_TIMEOUT_MS, ProcessOptions

pytestmark = [pytest.mark.system, pytest.mark.expensive]

SIZES = CacheSizes.of(320_000_000)
TASKS = "FROM tasks WHERE namespace = 'n' AND deliver_at > '2000-01-01'"


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PeerProcess]:
    with LocalCluster(tmp_path_factory.mktemp("memory"), free_ports(1)) as cluster:
        cluster.peers[0].environment |= {"Z4_MEMORY_BUDGET": "320MB", "Z4_SQL_MAX_QUERIES": "1"}
        cluster.form()
        yield cluster.peers[0]


def query_value(peer: PeerProcess, sql: str) -> object:
    with pymysql.connect(host="127.0.0.1", port=peer.ports.sql, user="root", database="z4") as connection:
        cursor = connection.cursor()
        cursor.execute("SET max_execution_time = 0")
        cursor.execute(sql)
        return cursor.fetchall()[0][0]


def read_memory(peer: PeerProcess) -> dict[tuple[str, str], float]:
    metrics = sample_metrics(peer.ports.metrics, sql=True)
    assert metrics["z4_memory_budget_bytes"] == 320e6
    assert all(metrics[f'z4_python_allocations{{process="{name}"}}'] > 10_000 for name in ("peer", "sql"))
    found = (re.fullmatch(r'z4_memory_bytes{process="(\w+)",use="(\w+)"}', series) for series in metrics)
    return {(match[1], match[2]): metrics[match[0]] for match in found if match}


def test_smallest_budget_limits_the_caches_without_changing_results(peer: PeerProcess) -> None:
    with Client(peer.service_address) as client:
        for _ in range(10):
            client.create_many([NewTask("n", payload=bytes(2_000), metadata={"a": "b"})] * 1_000)
    for _ in range(3):
        assert (
            query_value(peer, f"SELECT SUM(LENGTH(payload)) {TASKS} AND metadata->>'$.a' = 'b'") == 20_000_000
        )
    # A search alone does not fill the column cache.
    assert query_value(peer, f"SELECT SUM(attempts + 1) {TASKS}") == 10_000
    with Client(peer.service_address) as client:
        # An eviction can leave the log's cache empty, and the SQL process reports once per second.
        # A task in the queried namespace would invalidate its cached segment.
        caches = (("peer", "raft_log"), ("sql", "column_cache"), ("sql", "engine_processes"))
        uses = wait_for(
            lambda: client.create("m") and all(map((found := read_memory(peer)).get, caches)) and found,
            "entries in both caches, and a measurement of the engine processes",
        )
    assert 0 < uses["peer", "raft_log"] < 10e6
    assert uses["sql", "column_cache"] <= SIZES.column_cache_bytes
    assert 0 < uses["sql", "block_cache"] <= 2 * SIZES.block_cache_bytes
    assert 10e6 < uses["sql", "engine_processes"] < 150e6
    assert uses["peer", "other"] > 0 and uses["sql", "other"] > 0


def run_large_query(peer: PeerProcess) -> None:
    large = "REPEAT(CONCAT(name, 'x'), 30000000)"
    with Client(peer.service_address) as client:
        client.create("n")
    query_value(peer, f"SELECT {large}, {large}, {large} FROM namespaces")


def test_query_memory_follows_the_budget(peer: PeerProcess) -> None:
    with pytest.raises(pymysql.MySQLError, match="1104.*106"):
        run_large_query(peer)


def test_query_memory_can_be_set_independently_of_the_budget(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, free_ports(1)) as cluster:
        cluster.peers[0].environment["Z4_SQL_QUERY_MEMORY"] = "77MB"
        cluster.form()
        with pytest.raises(pymysql.MySQLError, match="1104.*77"):
            run_large_query(cluster.peers[0])


@pytest.mark.skipif(sys.platform != "linux", reason="memory is measured through /proc")
def test_concurrent_scans_of_payloads_fit_a_container_of_700_mb(tmp_path: Path) -> None:
    container_bytes = 700_000_000
    with LocalCluster(tmp_path, free_ports(1)) as cluster, ThreadPoolExecutor(8) as clients:
        (peer,) = cluster.peers
        peer.environment["Z4_MEMORY_BUDGET"] = str(choose_budget_bytes(container_bytes))
        peer.environment["Z4_SQL_STATEMENT_TIMEOUT"] = f"{MAX_TIMEOUT_MS}ms"
        cluster.form()
        with Client(peer.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
            for _ in range(20):
                client.create_many([NewTask("n", payload=bytes(1_500))] * 1_000)

        def scan_repeatedly() -> list[object]:
            sums = []
            for _ in range(3):
                try:
                    sums.append(query_value(peer, f"SELECT SUM(LENGTH(HEX(payload))) {TASKS}"))
                except pymysql.MySQLError as error:
                    # Together, the queries are close to their own limit.
                    assert error.args[0] == ErrorCode.TOO_BIG_SELECT
            return sums

        scans = [clients.submit(scan_repeatedly) for _ in range(8)]
        peak_bytes = 0
        while wait(scans, timeout=0.02).not_done:
            peak_bytes = max(peak_bytes, measure_anonymous_bytes(peer.pid or 0))

        # The set is empty if every scan was rejected.
        assert {total for scan in scans for total in scan.result()} == {60_000_000}
        assert 0 < peak_bytes < container_bytes


@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("Z4_MEMORY_BUDGET", "350"),
        ("Z4_MEMORY_BUDGET", "half"),
        ("Z4_MEMORY_BUDGET", "350TB"),
        ("Z4_SQL_QUERY_MEMORY", "0"),
        ("Z4_SQL_QUERY_MEMORY", "99999999999GB"),
        ("Z4_SQL_MAX_QUERIES", "0"),
    ],
)
def test_unusable_value_is_rejected(variable: str, value: str) -> None:
    with pytest.raises(ConfigError, match=variable):
        load({}, {"Z4_PEER_ID": "a", variable: value})


def test_sql_options_survive_encoding() -> None:
    tls = TlsFiles(Path("a.crt"), Path("a.key"), Path("ca.crt"))
    for options in (ProcessOptions(Path("a")), ProcessOptions(Path("a"), access_file=Path("b"), tls=tls)):
        assert ProcessOptions.decode(options.encode()) == options
