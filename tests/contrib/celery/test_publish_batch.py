"""``Producer.batch`` creates the tasks of many messages together, in order and only once."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import kombu
import pytest
from celery import Celery, group
from kombu import exceptions

from tests.contrib.celery.application import Shop, add, create_app, echo, run_celery_worker
from tests.system.support.peers import FaultyCluster
from tests.waiting import HANG_TIMEOUT_S
from z4sql.client import Client, InvalidArgument, OutcomeUnknown
from z4sql.client.errors import Code
from z4sql.client.transports.base import AttemptFailed
from z4sql.client.transports.http import HttpTransport
from z4sql.contrib.celery.cluster import Cluster
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.testing import TestCluster

pytestmark = [
    pytest.mark.system,
    pytest.mark.expensive,
    pytest.mark.skipif(not hasattr(kombu.Producer, "batch"), reason="requires kombu 5.7"),
]


@pytest.fixture
def shop(cluster: TestCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shop]:
    monkeypatch.setattr(Cluster, "_outage_until_s", {})
    created = Shop(cluster)
    with created.app:
        yield created


@pytest.fixture
def request_sizes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Provide the number of tasks in each request that has been sent. A resent request counts once."""
    sizes: list[int] = []
    request_ids: set[str] = set()
    send = HttpTransport.send

    async def record(transport: HttpTransport, address: str, path: str, data: bytes, *rest: Any) -> bytes:
        if path == Rpc.CREATE_TASKS:
            request = pb.CreateTasksRequest.FromString(data)
            if request.request_id not in request_ids:
                request_ids.add(request.request_id)
                sizes.append(len(request.tasks))
        return await send(transport, address, path, data, *rest)

    monkeypatch.setattr(HttpTransport, "send", record)
    return sizes


@contextmanager
def open_batch(app: Celery, **options: int) -> Iterator[Any]:
    with app.producer_or_acquire() as producer, producer.batch(**options):
        yield producer


def list_ids(client: Client, namespace: str) -> list[str]:
    """Return the Celery IDs of the stored tasks, in the order in which they are due."""
    return [task.metadata["task_id"] for task in client.list(namespace, linearizable=True)]


def test_worker_runs_a_group_and_a_routed_task_that_were_sent_in_one_request(
    shop: Shop, request_sizes: list[int], tmp_path: Path
) -> None:
    shop.app.conf.task_send_sent_event = True
    with open_batch(shop.app) as producer:
        assert producer.supports_batch_publish
        sums = group(add.s(number, 1) for number in range(10)).apply_async(producer=producer)
        routed = add.apply_async(
            (1, 2), exchange="topics", routing_key="orders.new", queue="topics", producer=producer
        )
        assert not request_sizes
    assert request_sizes == [11]

    with run_celery_worker(shop.url, tmp_path / "worker.log", "--pool=solo"):
        assert sums.get(timeout=HANG_TIMEOUT_S) == list(range(1, 11))
        assert routed.get(timeout=HANG_TIMEOUT_S) == 3


@pytest.mark.parametrize(
    ("count", "argument_bytes", "max_size", "expected_sizes"),
    [(7, 1, 3, [3, 3, 1]), (1_001, 1, 5_000, [1_000, 1]), (10, 1_000_000, 5_000, [4, 4, 2])],
    ids=["max_size", "tasks of a request", "bytes of a request"],
)
def test_batch_is_split_in_order_at_each_limit(
    shop: Shop,
    request_sizes: list[int],
    count: int,
    argument_bytes: int,
    max_size: int,
    expected_sizes: list[int],
) -> None:
    with open_batch(shop.app, max_size=max_size) as producer:
        sent = group(echo.s("x" * argument_bytes) for _ in range(count)).apply_async(producer=producer)

    assert request_sizes == expected_sizes
    assert list_ids(shop.client, shop.namespace) == [result.id for result in sent.results]


def test_consumer_receives_messages_in_order_when_some_are_sent_alone(
    shop: Shop, request_sizes: list[int]
) -> None:
    past = datetime.now(UTC) - timedelta(hours=1)
    lone_options: list[dict[str, Any]] = [
        {"args": [1], "eta": past},
        {"args": [1], "eta": past, "group_id": "group"},
        {"args": [1], "retries": 1},
        {"args": [os.urandom(1_500_000).hex()]},
    ]
    sent = []
    with open_batch(shop.app) as producer:
        for options in lone_options:
            sent.append(echo.apply_async([1], producer=producer))
            sent.append(echo.apply_async([2], producer=producer))
            sent.append(echo.apply_async(producer=producer, **options))
    assert request_sizes == [2, 1] * len(lone_options)

    with shop.app.connection_for_read() as connection, connection.SimpleQueue("celery", no_ack=True) as queue:
        received_ids = [queue.get(timeout=HANG_TIMEOUT_S).headers["id"] for _ in sent]
    assert received_ids == [result.id for result in sent]


def test_reminder_with_a_reused_id_is_sent_after_a_delayed_group(
    shop: Shop, request_sizes: list[int]
) -> None:
    due = datetime.now(UTC) + timedelta(days=1)
    with open_batch(shop.app) as producer:
        members = group(echo.s(1), echo.s(2)).apply_async(eta=due, producer=producer)
        for _ in range(2):
            echo.apply_async([1], task_id="visit", eta=due, producer=producer)

    assert request_sizes[0] == 2
    member_ids = [result.id for result in members.results]
    assert list_ids(shop.client, shop.namespace) == [*member_ids, "visit", "visit"]


def test_broadcast_and_revocation_do_not_overtake_the_batch(shop: Shop, request_sizes: list[int]) -> None:
    with open_batch(shop.app) as producer:
        echo.apply_async([1], producer=producer)
        echo.apply_async([1], queue="everyone", producer=producer)
        assert request_sizes == [1]

        revoked = echo.apply_async([1], producer=producer)
        command = {"method": "revoke", "arguments": {"task_id": revoked.id}}
        producer.publish(command, exchange="celery.pidbox")

    shop.wait_for_states(revoked, "canceled")


def test_exception_in_the_block_discards_only_the_unsent_messages(shop: Shop) -> None:
    with pytest.raises(KeyError), open_batch(shop.app, max_size=2) as producer:  # noqa: PT012
        sent = [echo.apply_async([1], producer=producer) for _ in range(3)]
        raise KeyError
    later = echo.delay(1)

    assert list_ids(shop.client, shop.namespace) == [sent[0].id, sent[1].id, later.id]


def test_rejected_message_fails_the_batch_although_the_block_catches_the_error(shop: Shop) -> None:
    with pytest.raises(exceptions.BatchPublishError) as raised, open_batch(shop.app, max_size=2) as producer:  # noqa: PT012
        stored = echo.apply_async([1], producer=producer)
        with pytest.raises(exceptions.BatchPublishError):
            echo.apply_async([1], task_id="x" * 20_000, producer=producer)
        with pytest.raises(exceptions.BatchPublishError):
            echo.apply_async([1], producer=producer)

    assert isinstance(raised.value.__cause__, InvalidArgument)
    assert raised.value.__cause__.field == "metadata"
    assert list_ids(shop.client, shop.namespace) == [stored.id]


def test_message_that_expires_in_the_batch_is_no_error(shop: Shop) -> None:
    with open_batch(shop.app) as producer:
        producer.publish("text", routing_key="plain", expiration=0)

    assert len(list(shop.client.list(f"{shop.name}.plain", linearizable=True))) == 1


@pytest.mark.parametrize("options", [{}, {"countdown": 60}], ids=["collected", "sent alone"])
def test_celery_does_not_repeat_a_message_whose_responses_are_lost(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any]
) -> None:
    send = HttpTransport.send

    async def lose_response(transport: HttpTransport, address: str, path: str, *rest: Any) -> bytes:
        response = await send(transport, address, path, *rest)
        if path == Rpc.CREATE_TASKS:
            raise OutcomeUnknown("no response has arrived within the timeout")
        return response

    monkeypatch.setattr(HttpTransport, "send", lose_response)
    with pytest.raises(exceptions.BatchPublishError) as raised, open_batch(shop.app, max_size=1) as producer:
        echo.apply_async([1], task_id="once", producer=producer, **options)

    assert isinstance(raised.value.__cause__, OutcomeUnknown)
    assert list_ids(shop.client, shop.namespace) == ["once"]


@pytest.mark.failover
def test_tasks_are_created_once_when_the_leader_dies_before_it_confirms_a_batch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with FaultyCluster(tmp_path) as peers:
        peers.form()
        leader = peers.leader()
        addresses = [peer.service_address for peer in peers.others(leader)]
        committed: list[bytes] = []
        send = HttpTransport.send

        async def kill_leader(
            transport: HttpTransport, address: str, path: str, data: bytes, *rest: Any
        ) -> bytes:
            response = await send(transport, address, path, data, *rest)
            if path == Rpc.CREATE_TASKS:
                committed.append(data)
                if len(committed) == 2:
                    leader.kill()
                    raise AttemptFailed(Code.UNAVAILABLE, "the connection was reset")
            return response

        monkeypatch.setattr(HttpTransport, "send", kill_leader)
        url = (
            f"z4://{leader.service_address}?peer={addresses[0]}&peer={addresses[1]}&timeout={HANG_TIMEOUT_S}"
        )
        with create_app(url) as app, open_batch(app, max_size=100) as producer:
            sent = group(echo.s(number) for number in range(250)).apply_async(producer=producer)

        assert committed[1] == committed[2]
        with Client(addresses, rpc_timeout=HANG_TIMEOUT_S) as client:
            assert list_ids(client, "celery") == [result.id for result in sent.results]
