"""A Celery producer reports ignored options, survives an election, and fails soon in an outage."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import kombu
import pytest
from kombu.exceptions import OperationalError

from tests.contrib.celery.application import Shop, add, create_app
from tests.system.support.peers import FaultyCluster
from tests.waiting import HANG_TIMEOUT_S
from z4sql.client import Client
from z4sql.client.errors import OutcomeUnknown, Unavailable
from z4sql.contrib.celery.cluster import Cluster
from z4sql.contrib.celery.options import warn_once
from z4sql.proto.rpcs import Rpc
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

PUBLISH = """
import sys
from celery import Celery

Celery(broker="memory://").send_task("add")
print(*sorted(name for name in sys.modules if name.startswith("z4sql")))
"""


@pytest.fixture
def shop(cluster: TestCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shop]:
    monkeypatch.setattr(Cluster, "_outage_until_s", {})
    created = Shop(cluster)
    with created.app:
        yield created


def test_other_brokers_do_not_import_the_transport() -> None:
    imported = subprocess.check_output(
        [sys.executable, "-c", PUBLISH], text=True, timeout=HANG_TIMEOUT_S
    ).split()
    assert imported == ["z4sql", "z4sql.contrib", "z4sql.contrib.kombu_scheme"]


def test_each_ignored_option_causes_one_warning(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    warn_once.cache_clear()
    shop.app.conf.update(
        broker_use_ssl={"ca_certs": "ca.crt"},
        broker_transport_options={
            "visibility_timeout": 5,
            "global_keyprefix": "a",
            "queue_order_strategy": "random",
            "lease_seconds": 5,
            "max_retries": 2,
        },
        result_backend_transport_options={"retry_policy": {}, "result_chord_ordered": False},
        task_queues=[kombu.Queue("celery", message_ttl=5, max_priority=9)],
    )
    for _ in range(2):
        with shop.app.connection_for_write() as connection:
            add.apply_async((1, 2), priority=3, connection=connection)
    messages = [record.message for record in caplog.records if record.name.endswith(".options")]
    names = [
        "visibility_timeout",
        "global_keyprefix",
        "'random'",
        "NOT encrypted",
        "retry_policy",
        "x-message-ttl",
        "zero_is_highest",
    ]
    assert [sum(name in message for message in messages) for name in names] == [1] * len(names)
    assert len(messages) == len(names)


def test_unreadable_eta_is_rejected(shop: Shop) -> None:
    with pytest.raises(ValueError, match="invalid eta 'tomorrow'"):
        add.apply_async((1, 2), eta="tomorrow")


def test_failover_urls_are_peers_of_one_cluster(shop: Shop) -> None:
    with create_app(f"z4://127.0.0.1:1/{shop.name}?timeout=60;{shop.url}") as app:
        app.conf.result_backend = None
        app.send_task("add")
    assert len(list(shop.client.list(shop.namespace))) == 1


@pytest.mark.parametrize("is_callback", [False, True])
def test_task_is_created_once_when_celery_repeats_a_publication(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, is_callback: bool
) -> None:
    errors, call = [OutcomeUnknown("the response was lost")], Cluster.send

    def lose_first_response(cluster: Cluster, rpc: Rpc, request: Any, response: Any, _: float) -> Any:
        result = call(cluster, rpc, request, response, 60)
        if rpc is Rpc.CREATE_TASKS and errors:
            raise errors.pop()
        return result

    with monkeypatch.context() as patch:
        patch.setattr(Cluster, "send", lose_first_response)
        # Celery repeats a callback itself, and leaves any other message to kombu.
        result = shop.app.amqp._retry_publish(add.delay, 1, 2) if is_callback else add.delay(1, 2)
    assert not errors
    assert len(shop.find_tasks(result)) == 1


def test_task_is_sent_when_kombu_reconnects_while_it_declares_the_queue(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = [Unavailable("no response")]
    send = Cluster.send

    def fail_first_declaration(cluster: Cluster, rpc: Rpc, request: Any, response: Any, _: float) -> Any:
        if rpc is Rpc.SET_KEY and errors:
            raise errors.pop()
        return send(cluster, rpc, request, response, HANG_TIMEOUT_S)

    with monkeypatch.context() as patch:
        patch.setattr(Cluster, "send", fail_first_declaration)
        result = add.delay(1, 2)
    assert not errors
    assert len(shop.find_tasks(result)) == 1


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize("has_peer", [False, True], ids=["no peer", "no quorum"])
def test_timeouts_of_a_failing_delay_add_up_to_less_than_ten_seconds(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, is_connected: bool, has_peer: bool
) -> None:
    """The clock is virtual, so that the sum does not depend on the machine's load."""
    if is_connected:
        add.delay(1, 2)
    now_s = 0.0
    timeouts_s = []

    def sleep(duration_s: float) -> None:
        nonlocal now_s
        now_s += duration_s

    def time_out(cluster: Cluster, rpc: Rpc, request: Any, response: Any, timeout_s: float) -> Any:
        if has_peer and rpc in (Rpc.GET_CLUSTER_ID, Rpc.GET_NAMESPACE):
            return response()
        timeouts_s.append(timeout_s)
        sleep(timeout_s)
        raise Unavailable("no leader")

    clock = type("Clock", (), {"monotonic": lambda: now_s})
    monkeypatch.setattr(Cluster, "send", time_out)
    monkeypatch.setattr("z4sql.contrib.celery.cluster.time", clock)
    monkeypatch.setattr("kombu.utils.functional.sleep", sleep)
    monkeypatch.setattr("kombu.utils.functional.time", clock.monotonic)
    for _ in range(10):
        started_s = now_s
        with pytest.raises(OperationalError) as raised:
            add.delay(1, 2)
        assert now_s - started_s < 9.5
        assert ("waited only briefly" in str(raised.value)) == (timeouts_s[-1] < 1)


def test_first_delay_waits_for_the_timeout_of_the_url(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    send = Cluster.send

    def respond_after_outage(
        cluster: Cluster, rpc: Rpc, request: Any, response: Any, timeout_s: float
    ) -> Any:
        if timeout_s < HANG_TIMEOUT_S:
            raise Unavailable("no response")
        return send(cluster, rpc, request, response, timeout_s)

    monkeypatch.setattr(Cluster, "send", respond_after_outage)
    with create_app(f"{shop.url}?timeout={HANG_TIMEOUT_S}") as app:
        app.send_task("add")
    assert len(list(shop.client.list(shop.namespace))) == 1


@pytest.mark.failover
def test_delay_survives_an_election_and_fails_without_a_quorum(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path) as peers:
        peers.form()
        leader = peers.leader()
        others = peers.others(leader)
        addresses = [peer.service_address for peer in others]
        with create_app(f"z4://{leader.service_address}?peer={addresses[0]}&peer={addresses[1]}"):
            add.delay(1, 2)
            leader.send_signal(signal.SIGSTOP)
            add.delay(3, 4)
            with Client(addresses) as client:
                assert len(list(client.list("celery", linearizable=True))) == 2
            for peer in (*others, leader):
                peer.kill()
                started_s = time.monotonic()
                with pytest.raises(OperationalError):
                    add.delay(5, 6)
                print(f"failed after {time.monotonic() - started_s:.1f} s")
