"""Tests that endless queries, memory-hungry queries and packet floods on all peers do not stall Raft."""

import json
import random
import socket
import struct
import threading
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pymysql
import pytest

from tests.metrics import read_metrics
from tests.waiting import EXPIRING_TIMEOUT_S, HANG_TIMEOUT_S
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import Client, NewTask

pytestmark = [pytest.mark.system, pytest.mark.real_follower_delay, pytest.mark.real_timers("election")]

TASKS = 4_000
_MANY = "namespace = 'many' AND deliver_at > '2022-01-01'"


def _pairs(columns: str, names: str) -> str:
    bounds = " AND ".join(f"{n}.namespace = 'many' AND {n}.deliver_at > '2022-01-01'" for n in names)
    return f"SELECT {columns} FROM {', '.join(f'tasks {n}' for n in names)} WHERE {bounds}"


HEAVY = [
    _pairs("COUNT(*)", "abcd"),
    "WITH RECURSIVE r AS (SELECT 1 AS n UNION ALL SELECT n + 1 FROM r) SELECT COUNT(*) FROM r",
    _pairs("GROUP_CONCAT(CONCAT(a.metadata, b.metadata))", "ab"),
    _pairs("a.id, b.id, a.metadata, b.metadata", "ab") + " ORDER BY b.id, a.id",
    "SELECT LENGTH(REPLACE(REPEAT('a', 100000), 'a', REPEAT('b', 100000)))",
    "SELECT LENGTH(CONCAT(" + ", ".join(["REPEAT('x', 16000000)"] * 200) + "))",
    "SELECT COUNT(*) FROM tasks WHERE "
    + _MANY
    + " AND id IN ("
    + ", ".join(f"'{n}'" for n in range(20_000))
    + ")",
]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path, free_ports(3)) as cluster:
        cluster.form()
        with Client([peer.service_address for peer in cluster.peers], rpc_timeout=HANG_TIMEOUT_S) as client:
            start = datetime(2023, 1, 1, tzinfo=UTC)
            client.create_many(
                NewTask("many", deliver_at=start + timedelta(seconds=n), metadata={"n": str(n)})
                for n in range(TASKS)
            )
        yield cluster


def _term(peer: PeerProcess) -> float:
    return read_metrics(peer.ports.metrics)["z4_raft_term"]


def _load(port: int, stopping: threading.Event, outcomes: list[str], query_s: int) -> None:
    number = 0
    while not stopping.is_set():
        try:
            with (
                pymysql.connect(
                    host="127.0.0.1", port=port, user="root", database="z4", read_timeout=HANG_TIMEOUT_S
                ) as connection,
                connection.cursor() as cursor,
            ):
                cursor.execute(f"SET max_execution_time = {query_s * 1000}")
                cursor.execute(HEAVY[number % len(HEAVY)])
                cursor.fetchall()
                outcomes.append("answered")
        except pymysql.err.Error as error:
            outcomes.append(str(error.args[0]))
        number += 1


def _flood(port: int, stopping: threading.Event, sent: list[int]) -> None:
    """Flood ``port`` with random bytes, truncated packets, and pings whose responses are never read."""
    noise = random.Random(port)
    login = struct.pack("<IIB23x", 0x80208, 1 << 24, 45) + b"root\0\0"
    greeted = struct.pack("<I", len(login) | 1 << 24) + login
    bodies = [
        noise.randbytes(1 << 20),
        struct.pack("<I", 0xFFFFFF | 1 << 24) + bytes(4 << 20),
        greeted + struct.pack("<IB", 1, 0x0E) * 200_000,
        greeted + struct.pack("<I", 0xFFFFFF) + bytes(8 << 20),
    ]
    while not stopping.is_set():
        try:
            with socket.create_connection(("127.0.0.1", port), timeout=EXPIRING_TIMEOUT_S) as connection:
                connection.sendall(noise.choice(bodies))
        except OSError:
            pass  # The server may close the connection while the data is being sent.
        sent.append(port)


def test_writes_continue_during_heavy_queries_and_floods(cluster: LocalCluster) -> None:
    write_under_attack(cluster, load_s=3, queries_at_once=1, query_s=1)


@pytest.mark.scenario
@pytest.mark.failover
def test_heavy_queries_and_floods_cause_no_election(cluster: LocalCluster) -> None:
    """The peers have the default election timeout, so this test needs an idle machine."""
    before = [_term(peer) for peer in cluster.peers]
    write_under_attack(cluster, load_s=10, queries_at_once=3, query_s=3)
    assert [_term(peer) for peer in cluster.peers] == before


def write_under_attack(cluster: LocalCluster, *, load_s: float, queries_at_once: int, query_s: int) -> None:
    stopping, outcomes, sent = threading.Event(), list[str](), list[int]()
    attackers = [
        threading.Thread(target=_load, args=(peer.ports.sql, stopping, outcomes, query_s))
        for peer in cluster.peers
        for _ in range(queries_at_once)
    ]
    attackers += [
        threading.Thread(target=_flood, args=(peer.ports.sql, stopping, sent)) for peer in cluster.peers
    ]
    for attacker in attackers:
        attacker.start()
    created = 0
    try:
        with Client([peer.service_address for peer in cluster.peers], rpc_timeout=HANG_TIMEOUT_S) as client:
            until_s, flooded = time.monotonic() + load_s, {peer.ports.sql for peer in cluster.peers}
            while time.monotonic() < until_s or "3024" not in outcomes or not flooded <= set(sent):
                assert time.monotonic() < until_s + HANG_TIMEOUT_S, (
                    f"{created} created, {outcomes}, {set(sent)}"
                )
                client.create("meanwhile")
                created += 1
                time.sleep(0.05)
    finally:
        stopping.set()
        for attacker in attackers:
            attacker.join()
    seen = json.dumps({code: outcomes.count(code) for code in sorted(set(outcomes))})
    assert created, seen
    for peer in cluster.peers:
        cluster.wait_sql(peer)
