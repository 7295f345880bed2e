"""A real Celery application runs on z4, with worker processes, and z4 records what happened to its tasks."""

from __future__ import annotations

import json
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import kombu
import pymysql
import pytest
from celery import Celery, chord, version_info
from celery.result import AsyncResult

from tests.clusters import sql_peer  # noqa: F401
from tests.contrib.celery.application import (
    Shop,
    add,
    block,
    block_late,
    buy,
    create_app,
    fail,
    fail_late,
    read_lines,
    record,
    run_celery_worker,
    total,
)
from tests.sql_queries import query_replica
from tests.system.support.peers import FaultyCluster
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.access.certificates import create_certificates
from z4sql.access.users import new_token, token_hash
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import Client, UnknownToken, Z4Error
from z4sql.contrib.celery import envelopes
from z4sql.contrib.celery.cluster import Cluster
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]


@pytest.fixture
def shop(cluster: TestCluster) -> Iterator[Shop]:
    created = Shop(cluster)
    with created.app:
        yield created


def try_query(cluster: TestCluster, statement: str, *arguments: object) -> Any:
    with suppress(pymysql.OperationalError):
        return query_replica(cluster.sql_port, statement, *arguments)


def ping(app: Celery) -> Any:
    return app.control.ping(timeout=HANG_TIMEOUT_S, limit=1)


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent", "solo"])
def test_application_runs_on_each_pool(cluster: TestCluster, shop: Shop, tmp_path: Path, pool: str) -> None:
    if pool == "prefork" and sys.platform == "darwin" and version_info < (5, 7):
        pytest.skip("Celery's prefork pool needs Celery 5.7 on macOS")
    # These tasks are sent and revoked while no worker is running.
    log = tmp_path / "records"
    tomorrow = add.apply_async((1, 1), countdown=86_400)
    revoked_delayed = record.apply_async((str(log), "revoked"), countdown=86_400)
    revoked_due = record.delay(str(log), "revoked")
    shop.app.control.revoke([revoked_delayed.id, revoked_due.id])
    shop.wait_for_states(revoked_delayed, "canceled")

    options = (f"--pool={pool}", "--concurrency=2", "--max-tasks-per-child=5", "--task-events")
    with run_celery_worker(shop.url, tmp_path / "log", *options) as worker:
        summed = chord([add.s(1, 2), add.s(3, 4) | add.s(5)], total.s()).delay()
        failed, failed_late = fail.delay("ana"), fail_late.delay("bo")
        delayed = add.apply_async((2, 3), countdown=0.5)
        assert (summed.get(HANG_TIMEOUT_S), delayed.get(HANG_TIMEOUT_S)) == (15, 5)
        with pytest.raises(ValueError, match="no user bo"):
            failed_late.get(HANG_TIMEOUT_S)

        shop.wait_for_states(delayed, "done")
        shop.wait_for_states(revoked_due, "canceled")
        assert not read_lines(log)
        assert shop.wait_for_states(failed_late, "dead").last_error.startswith("ValueError: no user bo")
        dead = shop.wait_for_states(failed, "dead")
        assert shop.wait_for_states(tomorrow, "scheduled").attempts == 0
        statement = (
            "SELECT task_name, argument_values, last_error "
            "FROM tasks WHERE namespace = %s AND deliver_at > '2000-01-01' AND id = %s AND state = 'dead'"
        )
        ((name, arguments, error),) = wait_for(
            lambda: try_query(cluster, statement, shop.namespace, dead.id), "SQL"
        )
        assert (name, json.loads(arguments)) == ("fail", ["ana"])
        assert error == "ValueError: no user ana"
        assert "application.py" in shop.client.get(dead.namespace, dead.id).traceback

        expected = shop.wait_for_states(buy.delay("listed"), "done")
        statement = (
            "SELECT detail FROM task_events "
            "WHERE namespace = %s AND deliver_at > '2000-01-01' AND task_id = %s AND kind = 'acked'"
        )
        assert wait_for(lambda: try_query(cluster, statement, shop.namespace, expected.id), "SQL") == [
            ("SoldOut: no seats",)
        ]

        assert ping(shop.app) == [{f"celery@{socket.gethostname()}": {"ok": "pong"}}]
        with shop.app.connection() as connection:
            events: list[dict[str, Any]] = []
            receiver = shop.app.events.Receiver(connection, handlers={"task-succeeded": events.append})
            with receiver.consumer_context(wakeup=False) as (listening, _, _):
                # Celery 5.6 drops the events that a pool thread adds while earlier ones are being sent.
                sent = []
                while not any(event["uuid"] in sent for event in events):
                    assert len(sent) < 30
                    sent.append(add.delay(4, 5).id)
                    listening.drain_events(timeout=HANG_TIMEOUT_S)

        for task_id in sent:
            shop.wait_for_states(AsyncResult(task_id), "done")
        worker.terminate()
        assert worker.wait(HANG_TIMEOUT_S) == 0
    assert {task.state for task in shop.client.list(shop.namespace)} == {
        "done",
        "dead",
        "canceled",
        "scheduled",
    }


def test_killed_worker_loses_only_running_tasks_without_acks_late(
    private_cluster: TestCluster, private_shop: Shop, tmp_path: Path
) -> None:
    shop = private_shop
    early, late = block.delay(str(tmp_path / "early")), block_late.delay(str(tmp_path / "late"))
    with run_celery_worker(shop.url, tmp_path / "log1", "--concurrency=2"):
        wait_for(lambda: read_lines(tmp_path / "early") and read_lines(tmp_path / "late"), "two starts")
        wait_for(lambda: shop.find_tasks(early)[0].progress, "the report of the start")
        prefetched = add.delay(1, 2)
        shop.wait_for_states(prefetched, "leased")
    private_cluster.clock.advance(minutes=1)
    (tmp_path / "continue").touch()
    with run_celery_worker(shop.url, tmp_path / "log2", "--pool=solo"):
        assert prefetched.get(HANG_TIMEOUT_S) == 3
        shop.wait_for_states(late, "done")
        assert "acks_late" in shop.wait_for_states(early, "dead").last_error
        assert (len(read_lines(tmp_path / "early")), len(read_lines(tmp_path / "late"))) == (1, 2)
        (dead,) = shop.find_tasks(early)
        shop.client.redrive(dead.namespace, dead.id)
        shop.wait_for_states(early, "done")


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_interrupted_tasks_end_their_leases(shop: Shop, tmp_path: Path, pool: str) -> None:
    with run_celery_worker(shop.url, tmp_path / "log", f"--pool={pool}", "--concurrency=2"):
        for task in (block, block_late):
            path = tmp_path / task.name
            terminated = task.delay(str(path))
            wait_for(lambda path=path: read_lines(path), "the start")
            terminated.revoke(terminate=True)
            shop.wait_for_states(terminated, "canceled")
            timed_out = task.apply_async((str(path),), time_limit=0.5)
            assert shop.wait_for_states(timed_out, "dead").last_error.startswith("TimeLimitExceeded")
        shop.wait_for_states(add.apply_async((1, 2), expires=-1), "canceled")
        shop.wait_for_states(shop.app.send_task("unknown"), "dead")


def test_warm_shutdown_finishes_running_tasks_and_releases_the_rest(shop: Shop, tmp_path: Path) -> None:
    path = tmp_path / "records"
    running = block.delay(str(path))
    with run_celery_worker(shop.url, tmp_path / "log", "--concurrency=1") as worker:
        wait_for(lambda: read_lines(path), "the start")
        prefetched = add.delay(1, 2)
        wait_for(lambda: f"[{prefetched.id}] received" in (tmp_path / "log").read_text(), "the prefetch")
        worker.send_signal(signal.SIGTERM)
        wait_for(lambda: "Warm shutdown" in (tmp_path / "log").read_text(), "the shutdown")
        (tmp_path / "continue").touch()
        assert worker.wait(HANG_TIMEOUT_S) == 0
    shop.wait_for_states(running, "done")
    (task,) = shop.find_tasks(prefetched)
    assert (task.state, task.attempts) in [("scheduled", 0), ("done", 1)]


@pytest.mark.failover
def test_no_task_is_lost_when_the_leader_is_killed_under_load(tmp_path: Path) -> None:
    log, count = tmp_path / "records", 600
    with FaultyCluster(tmp_path) as peers:
        peers.form()
        leader = peers.leader()
        survivors = [peer.service_address for peer in peers.others(leader)]
        url = f"z4://{leader.service_address}?peer={survivors[0]}&peer={survivors[1]}"
        with (
            create_app(url) as app,
            run_celery_worker(url, tmp_path / "log", "--concurrency=2", "--task-events"),
        ):
            assert ping(app)
            for number in range(count):
                record.apply_async((str(log), number), countdown=number % 3 or None)
                if number == count // 2:
                    wait_for(lambda: read_lines(log), "the first run")
                    leader.kill()
            wait_for(lambda: set(read_lines(log)) == set(map(str, range(count))), "a run of every task")
            print(f"{len(read_lines(log)) - count} tasks ran twice")
            with Client(survivors) as client:
                wait_for(lambda: {task.state for task in client.list("celery")} == {"done"}, "all acks")
            assert ping(app)


def test_application_works_with_tls_and_a_token_for_its_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    token, access = new_token(), tmp_path / "access.toml"
    create_certificates(tmp_path / "tls", ["peer1"], ["127.0.0.1"])
    access.write_text(
        f'peer_token = "{new_token()}"\n[users.shop]\nroles = ["read", "produce", "consume"]\n'
        f'namespaces = ["shop.*"]\ntokens = ["{token_hash(token).hex()}"]\n'
    )
    with LocalCluster(tmp_path, free_ports(1), sql=False) as peers:
        (peer,) = peers.peers
        peer.environment |= {
            "Z4_ACCESS_FILE": str(access),
            "Z4_TLS_CERT_FILE": str(tmp_path / "tls/peer1.crt"),
            "Z4_TLS_KEY_FILE": str(tmp_path / "tls/peer1.key"),
            "Z4_TLS_CA_FILE": str(tmp_path / "tls/ca.crt"),
        }
        peer.start()
        address = f"{peer.service_address}/shop?ca_file={tmp_path / 'tls/ca.crt'}"
        url = f"z4://:{token}@{address}"
        with create_app(url) as app, run_celery_worker(url, tmp_path / "log", "--pool=threads"):
            assert add.delay(1, 2).get(HANG_TIMEOUT_S) == 3
            inspector = app.control.inspect(timeout=HANG_TIMEOUT_S, limit=1)
            reports = [inspector.stats(), inspector.conf(), inspector.report()]
            assert all(reports)
            assert token not in repr(reports) + (tmp_path / "log").read_text()
        with create_app(f"z4://:wrong@{address}"), pytest.raises(UnknownToken):
            add.delay(1, 2)

        # A client certificate keeps the CA from the environment, unless the URL asks for the system's CAs.
        monkeypatch.setenv("Z4_TLS_CA_FILE", str(tmp_path / "tls/ca.crt"))
        identity = f"certificate_file={tmp_path / 'tls/peer1.crt'}&key_file={tmp_path / 'tls/peer1.key'}"
        url = f"z4://:{token}@{peer.service_address}/shop?{identity}"
        with closing(Cluster(url)) as connected:
            assert connected.read_key("missing") is None
        with closing(Cluster(f"{url}&tls=true&timeout=1")) as connected, pytest.raises(Z4Error):
            connected.read_key("missing")


@pytest.mark.parametrize(("zero_is_highest", "expected"), [(False, [8, 5, 1]), (True, [1, 5, 8])])
def test_priorities_order_messages(shop: Shop, zero_is_highest: bool, expected: list[int]) -> None:
    options = {"zero_is_highest": zero_is_highest}
    with kombu.Connection(shop.url, transport_options=options) as connection:
        queue = connection.SimpleQueue("celery")
        for priority in (5, 1, 8):
            queue.put(priority, priority=priority)
        assert [queue.get(timeout=HANG_TIMEOUT_S).payload for _ in expected] == expected


def test_prefetch_count_limits_leases_and_close_releases_them(shop: Shop) -> None:
    shop.client.create(shop.namespace, payload=b"not a message")
    for number in range(5):
        add.delay(number, number)
    with kombu.Connection(shop.url) as connection:
        messages: list[Any] = []
        with kombu.Consumer(connection, kombu.Queue("celery"), on_message=messages.append, prefetch_count=2):
            while len(messages) < 2:
                connection.drain_events(timeout=HANG_TIMEOUT_S)
            messages[0].ack()
            connection.drain_events(timeout=HANG_TIMEOUT_S)
            with pytest.raises(TimeoutError):
                connection.drain_events(timeout=0.2)
        assert len(messages) == 3
    states = [(task.state, task.attempts) for task in shop.client.list(shop.namespace)]
    assert states == [("dead", 1), ("done", 1), *[("scheduled", 0)] * 4]
    assert shop.app.control.purge() == 4


def test_delayed_tasks_with_the_same_id_are_both_stored(shop: Shop) -> None:
    eta = datetime.now(UTC) + timedelta(days=2)
    add.apply_async((1, 2), task_id="same", eta=eta)
    result = add.apply_async((3, 4), task_id="same", eta=eta + timedelta(hours=1))
    assert [task.deliver_at - eta for task in shop.find_tasks(result)] == [timedelta(0), timedelta(hours=1)]


@pytest.mark.parametrize(
    ("content_type", "body"),
    [
        ("application/json", b'[1,\n"\xc3\xa9",\n2]'),
        ("application/x-python-serialize", b"\x80,\n\xff"),
        (None, b""),
    ],
)
def test_payload_is_json_and_preserves_the_body(content_type: str | None, body: bytes) -> None:
    properties = {"delivery_info": {"redelivered": False}}
    envelope = {"body": body, "content-type": content_type, "headers": {"a": ",\n"}, "properties": properties}
    payload = envelopes.encode(envelope)
    assert json.loads(payload)["headers"] == {"a": ",\n"}
    assert envelopes.decode(payload) == envelope


@pytest.mark.parametrize(
    "url", ["z4://a:1,b:2", "z4://a?ca=x", "z4://a?tls=no", "z4://a?peer=b", "z4://:token@remote.example"]
)
def test_invalid_url_is_rejected(url: str) -> None:
    with pytest.raises(ValueError, match="URL|endpoints|TLS"):
        Cluster(url)
