"""An ack that a blocking consumer does not wait for is confirmed or reported when the consumer closes."""

from __future__ import annotations

import pytest

from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import Client, Closed, InvalidArgument, Z4Error

pytestmark = pytest.mark.system


def start_stale_ack(client, namespace, consumer):
    """Start the ack of a task that was canceled after its delivery, and return the task's ID."""
    task_id = client.create(namespace)
    delivery = next(iter(consumer))
    client.cancel(namespace, task_id)
    wait_for(lambda: delivery.revocation, "the revocation")
    delivery.start_ack()
    return task_id


def test_every_started_ack_is_stored_when_the_consumer_has_closed(cluster):
    client = cluster.client
    task_ids = [client.create("stored") for _ in range(50)]

    with client.consume("stored", limit=50) as consumer:
        for delivery in consumer:
            delivery.start_ack(delivery.task.id)

    tasks = [client.get("stored", task_id, linearizable=True) for task_id in task_ids]
    assert [(task.state, task.result) for task in tasks] == [("done", one.encode()) for one in task_ids]


def test_closing_raises_once_for_a_stale_ack(cluster):
    with pytest.raises(Z4Error) as raised, cluster.client.consume("stale") as consumer:
        task_id = start_stale_ack(cluster.client, "stale", consumer)

    assert f"stale/{task_id} (stale)" in str(raised.value)
    consumer.close()


def test_closing_raises_inside_the_handler_of_an_unrelated_exception(cluster):
    try:
        raise KeyError
    except KeyError:
        with cluster.client.consume("handler") as consumer:
            start_stale_ack(cluster.client, "handler", consumer)
            with pytest.raises(Z4Error):
                consumer.close()


def test_block_raises_if_a_handler_inside_it_has_closed_the_consumer(cluster):
    with pytest.raises(Z4Error, match="stale"), cluster.client.consume("inner") as consumer:
        start_stale_ack(cluster.client, "inner", consumer)
        try:
            raise KeyError
        except KeyError:
            consumer.close()


@pytest.mark.parametrize("closes_explicitly", [False, True])
def test_failed_ack_does_not_mask_a_propagating_exception(cluster, caplog, closes_explicitly):
    namespace = f"masked{closes_explicitly}"
    with pytest.raises(KeyError) as raised, cluster.client.consume(namespace) as consumer:
        task_id = start_stale_ack(cluster.client, namespace, consumer)
        try:
            raise KeyError
        finally:
            if closes_explicitly:
                consumer.close()

    (note,) = raised.value.__notes__
    assert task_id in note
    wait_for(lambda: note in caplog.text, "the log entry")


def test_ack_is_reported_when_the_client_closes_before_its_outcome(cluster, monkeypatch):
    task_id = cluster.client.create("abandoned")
    client = Client(cluster.address, rpc_timeout=HANG_TIMEOUT_S)

    with pytest.raises(Z4Error, match=f"{task_id} .unknown"), client.consume("abandoned") as consumer:
        delivery = next(iter(consumer))
        monkeypatch.setattr("z4sql.client.consumer.outbox._RequestQueues.fill", lambda *_: None)
        monkeypatch.setattr("z4sql.client.consumer.outbox._RequestQueues.has_unsent", False)
        monkeypatch.setattr("z4sql.client.consumer.consumer._CLOSE_TIMEOUT_S", 0)
        delivery.start_ack()
        client.close()


def test_mistakes_of_the_caller_raise_immediately(cluster):
    cluster.client.create("mistakes")
    cluster.client.create("mistakes")

    with cluster.client.consume("mistakes", limit=2) as consumer:
        first, second = consumer
        with pytest.raises(InvalidArgument):
            first.start_ack(bytes(1 << 20))
        first.start_ack()
        for settle in (first.start_ack, first.ack):
            with pytest.raises(RuntimeError):
                settle()

    with pytest.raises(Closed):
        second.start_ack()
