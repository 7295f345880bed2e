"""A short test of each interface, and of a killed leader, on one cluster of three real peers.

This is the only module of `make test` that may start processes. `make test-system` has the thorough tests.
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import grpc
import pymysql
import pytest

from tests.server.delivery.streams import TaskStream
from tests.server.rpc.plain_calls import create
from tests.server.web.http_requests import send_http
from tests.sql_queries import query
from tests.system.support.acknowledged import Ledger, Writer
from tests.system.support.peers import info_of
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli import z4t
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import Client

# The peers keep the long election timeout, which costs the last test a few seconds of waiting.
pytestmark = [pytest.mark.real_reconnect_timeout, pytest.mark.real_timers("election")]

CLIENT_CHECKS = Path(__file__).with_name("platforms") / "client_checks.py"


@pytest.fixture(scope="module")
def peers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[PeerProcess]]:
    with LocalCluster(tmp_path_factory.mktemp("cluster"), free_ports(3)) as cluster:
        cluster.form()
        yield cluster.peers


@pytest.fixture
def client(peers: list[PeerProcess]) -> Iterator[Client]:
    with Client([peer.service_address for peer in peers], rpc_timeout=HANG_TIMEOUT_S) as opened:
        yield opened


def find_leader(peers: list[PeerProcess]) -> PeerProcess | None:
    return next((peer for peer in peers if (info := info_of(peer)) and info.leader_id == peer.name), None)


def test_python_client_receives_a_task_when_it_is_due(client: Client) -> None:
    with client.consume("delayed") as deliveries:
        started_s = time.monotonic()
        task_id = client.create("delayed", payload=b"hello", delay=timedelta(seconds=1))
        delivery = next(iter(deliveries))
        assert time.monotonic() - started_s >= 1
        assert (delivery.task.id, delivery.task.payload) == (task_id, b"hello")
        delivery.ack()
    wait_for(lambda: client.get("delayed", task_id).state == "done", "the ack")


def test_task_created_with_json_is_shown_by_z4t(
    peers: list[PeerProcess], capsys: pytest.CaptureFixture[str]
) -> None:
    request = {"namespace": "json", "metadata": {"size": "größer"}, "ttsSeconds": "3600"}
    task_id = json.loads(send_http(peers[1].ports.service, "/z4.Collection/CreateTask", request).text)[
        "task"
    ]["id"]
    assert z4t.main(["-t", peers[2].service_address, "task", "get", "json", task_id]) == 0
    assert "größer" in capsys.readouterr().out


def test_client_of_the_original_api_creates_and_receives_a_task(peers: list[PeerProcess]) -> None:
    with grpc.insecure_channel(peers[1].service_address) as channel:
        created = create(channel, "original", payload=b"hello")
        with TaskStream(channel, "/z4.Queue/Pull", metadata=(("queue", "original"),)) as stream:
            received = stream.wait(1)[0]
    assert (received.id, received.payload) == (created.id, b"hello")


def test_mysql_client_finds_a_task_on_every_peer(peers: list[PeerProcess], client: Client) -> None:
    client.create("welcome_emails", metadata={"user_id": "bob@example.com"})
    task_id = client.create("welcome_emails", metadata={"user_id": "ada@example.com"})
    statement = (
        "SELECT id FROM tasks WHERE namespace = 'welcome_emails' AND deliver_at > '2022-04-16' "
        "AND JSON_EXTRACT(metadata, '$.user_id') = 'ada@example.com'"
    )
    for peer in peers:
        assert query(peer.ports.sql, statement) == [(task_id,)]


@pytest.mark.parametrize(
    ("statement", "code"),
    [("DELETE FROM tasks", 1290), ("SELECT * FROM tasks", 1104)],
    ids=["write", "unbounded"],
)
def test_sql_rejects_writes_and_unbounded_queries(
    peers: list[PeerProcess], statement: str, code: int
) -> None:
    with pytest.raises(pymysql.MySQLError) as rejected:
        query(peers[0].ports.sql, statement)
    assert rejected.value.args[0] == code


def test_peer_serves_the_console(peers: list[PeerProcess]) -> None:
    page = send_http(peers[0].ports.service, "/")
    assert page.status == 200
    assert '<script type="module"' in page.text


@pytest.mark.parametrize(
    "check",
    [
        "test_worker_command_runs_tasks_and_finishes_them_after_a_signal",
        "test_celery_worker_runs_a_task",
        "test_django_worker_runs_a_task",
    ],
    ids=["typed tasks", "celery", "django"],
)
def test_application_runs_a_task_in_its_worker(peers: list[PeerProcess], check: str) -> None:
    environment = os.environ | {"Z4_ENDPOINT": ",".join(peer.service_address for peer in peers)}
    command = [sys.executable, CLIENT_CHECKS, f"Checks.{check}"]
    assert subprocess.run(command, env=environment, check=False).returncode == 0


def test_acknowledged_writes_and_leases_survive_a_killed_leader(
    peers: list[PeerProcess], client: Client
) -> None:
    task_id = client.create("leased")
    ledger = Ledger()
    with client.consume("leased", ack_deadline=timedelta(hours=1)) as deliveries:
        delivery = next(iter(deliveries))
        with Writer(ledger, peers) as writer:
            writer.wait_acknowledged(10)
            leader = wait_for(lambda: find_leader(peers), "a leader")
            leader.kill()
            writer.wait_acknowledged(10)
        delivery.ack()
    wait_for(lambda: client.get("leased", task_id).state == "done", "the ack")
    assert client.get("leased", task_id).attempts == 1
    leader.start()
    wait_for(lambda: not leader.check_ready(), "the former leader")
    ledger.verify_cluster(peers)
