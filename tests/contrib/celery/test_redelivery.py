"""Tests how the transport treats a task that was delivered before.

A task that started without ``acks_late`` must not run again unless an operator redrives it.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import Mock

import kombu
import pytest

from tests.clusters import own_peer  # noqa: F401
from tests.waiting import wait_for
from z4sql.client import NewTask, Task
from z4sql.client.errors import AccessDenied, Unavailable, Z4Error
from z4sql.contrib.celery import envelopes
from z4sql.contrib.celery.later_runs import find_later_run
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.failures import CELERY_STARTED
from z4sql.proto.rpcs import Rpc
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system

LEASE = timedelta(minutes=10)


class Broker:
    """A kombu queue in a namespace that no other test uses."""

    def __init__(self, cluster: TestCluster, connection: kombu.Connection) -> None:
        self.cluster = cluster
        self.queue = connection.SimpleQueue(f"queue{os.urandom(4).hex()}")
        self.namespace: str = self.queue.queue.name
        self.channel = self.queue.channel

    def lose_worker(self, count: int, progress: str = "") -> None:
        """Publish `count` messages, lease them to a worker that stores `progress`, and expire the leases."""
        for number in range(count):
            self.queue.put(number)
        request = pb.LeaseRequest(
            namespaces=[self.namespace],
            max_tasks=count,
            lease_ms=LEASE // timedelta(milliseconds=1),
            wait_ms=30_000,
        )
        deliveries = self.channel.cluster.call(Rpc.LEASE, request, pb.LeaseResponse).deliveries
        assert len(deliveries) == count
        extensions = [pb.Extension(lease_token=item.lease_token, progress=progress) for item in deliveries]
        settle = pb.SettleRequest(namespaces=[self.namespace], extensions=extensions)
        self.channel.cluster.call(Rpc.SETTLE, settle, pb.SettleResponse)
        self.cluster.clock.advance(2 * LEASE)
        self.wait_for_state("scheduled")
        self.cluster.clock.advance(timedelta(hours=2))  # This is longer than any backoff.

    def poll_until_dead(self) -> list[Task]:
        """Poll the queue until all of its tasks are dead, and check that it returns no message."""

        def poll() -> bool:
            assert self.channel.basic_get(self.namespace) is None
            return all(task.state == "dead" for task in self.cluster.client.list(self.namespace))

        wait_for(poll, "all tasks to be dead")
        return list(self.cluster.client.list(self.namespace))

    def receive(self) -> Any:
        return wait_for(lambda: self.channel.basic_get(self.namespace), "a message")

    def wait_for_state(self, state: str) -> None:
        wait_for(
            lambda: {task.state for task in self.cluster.client.list(self.namespace)} == {state},
            f"all tasks to be {state}",
        )


@pytest.fixture
def broker(cluster: TestCluster) -> Iterator[Broker]:
    with kombu.Connection(f"z4://{cluster.address}") as connection:
        yield Broker(cluster, connection)


def test_message_is_marked_as_redelivered_after_a_requeue(broker: Broker) -> None:
    broker.queue.put("body")
    first = broker.receive()
    first.requeue()
    assert [message.delivery_info["redelivered"] for message in (first, broker.receive())] == [False, True]


@pytest.mark.parametrize("count", [1, 3])
def test_message_is_marked_as_redelivered_after_its_worker_is_lost(broker: Broker, count: int) -> None:
    """A worker that is lost with several tasks does not use up their attempts."""
    broker.lose_worker(count)
    for _ in range(count):
        message = broker.receive()
        assert message.delivery_info["redelivered"]
        message.ack()


@pytest.mark.parametrize("count", [1, 3])
def test_started_task_runs_again_only_after_a_redrive(broker: Broker, count: int) -> None:
    broker.lose_worker(count, CELERY_STARTED)
    for task in broker.poll_until_dead():
        assert "acks_late" in task.last_error
        broker.cluster.client.redrive(task.namespace, task.id)
        broker.receive().ack()
    broker.wait_for_state("done")


@pytest.mark.parametrize("error_type", [Unavailable, AccessDenied])
def test_redriven_task_is_retried_only_if_reading_its_history_can_succeed_later(
    broker: Broker, monkeypatch: pytest.MonkeyPatch, error_type: type[Z4Error]
) -> None:
    broker.lose_worker(1, CELERY_STARTED)
    (task,) = broker.poll_until_dead()
    broker.cluster.client.redrive(task.namespace, task.id)
    errors, call = [error_type("injected failure")], broker.channel.cluster.call

    def fail_first_read(rpc: Rpc, *arguments: Any) -> Any:
        if rpc is Rpc.GET_TASK and errors:
            raise errors.pop()
        return call(rpc, *arguments)

    monkeypatch.setattr(broker.channel.cluster, "call", fail_first_read)
    if error_type is Unavailable:
        broker.receive().ack()
    else:
        assert "injected failure" in broker.poll_until_dead()[0].last_error
    assert not errors


@pytest.mark.parametrize("is_hastened", [False, True])
def test_undoing_a_cancellation_keeps_the_eta_of_a_task_that_was_stored_early(
    broker: Broker, is_hastened: bool
) -> None:
    """z4 0.8.0 made a task with a naive ETA due 14 hours early, and relied on the worker to wait."""
    client, eta = broker.cluster.client, f"{datetime.now(UTC) + timedelta(hours=8):%FT%T}"
    broker.queue.put(1, headers={"task": "remind", "id": "visit-7"})
    (task,) = client.list(broker.namespace)
    envelope = envelopes.decode(client.get(task.namespace, task.id).payload)
    envelope["headers"]["eta"] = eta
    client.update(task.namespace, task.id, payload=envelopes.encode(envelope))
    if is_hastened:
        client.run_now(task.namespace, task.id)
    client.cancel(task.namespace, task.id)
    client.redrive(task.namespace, task.id)
    assert broker.receive().headers["eta"] == (None if is_hastened else eta)


def test_later_run_is_found_without_listing_the_queue(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, cluster = broker.cluster.client, broker.channel.cluster
    first = client.create(broker.namespace, metadata={"task_id": "visit-7"})
    client.create_many([NewTask(broker.namespace, metadata={"task_id": str(one)}) for one in range(1_100)])
    later = client.create(broker.namespace, metadata={"task_id": "visit-7"})
    ended = cluster.get_task(broker.namespace, first)
    monkeypatch.setattr(cluster, "call", call := Mock(wraps=cluster.call))
    assert find_later_run(cluster, ended, includes_done=True).id == later
    assert [one.args[0] for one in call.call_args_list].count(Rpc.LIST_TASKS) == 1


def test_channel_without_leases_sends_no_settlements(
    broker: Broker, caplog: pytest.LogCaptureFixture
) -> None:
    """The cluster rejects an empty request, so an idle worker would log a warning at every renewal."""
    broker.queue.put(1)
    broker.receive().ack()
    wait_for(lambda: not broker.channel.leases.list_tokens(), "the ack")
    broker.channel.leases.close()
    assert "cannot settle" not in caplog.text
