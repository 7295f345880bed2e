"""A worker sends the retries whose attempts have crashed."""

from __future__ import annotations

from contextlib import closing

import pytest

from tests.waiting import wait_for
from z4sql.contrib.celery import held_retries
from z4sql.contrib.celery.cluster import Cluster
from z4sql.proto import z4_pb2 as pb

pytestmark = pytest.mark.system


def test_abandoned_retries_are_sent_once_although_one_is_rejected(cluster) -> None:
    retries = {
        "1-invalid": pb.CreateTaskRequest(namespace="held.a", priority=99),
        "2-taken": pb.CreateTaskRequest(namespace="held.a", unique_key="visit", on_existing="refuse"),
        "3-plain": pb.CreateTaskRequest(namespace="held.a"),
        "4-foreign": pb.CreateTaskRequest(namespace="held.b"),
    }
    holder_id = cluster.client.create("held.a", unique_key="visit")
    monitor = held_retries.RetryMonitor()

    def list_tasks():
        return list(cluster.client.list("held.a", linearizable=True))

    with closing(Cluster(f"z4://{cluster.address}/held")) as broker:
        for request_id, retry in retries.items():
            assert held_retries.hold(broker, retry, request_id)
        monitor.check(broker, ["held.a"])
        assert len(list_tasks()) == 1, "the attempts may still be running"

        wait_for(lambda: monitor.check(broker, ["held.a"]) or len(list_tasks()) == 3)
        assert [name for name in retries if held_retries.is_held(broker, name)] == ["1-invalid", "4-foreign"]

        # An attempt that was only slow sends its retry at the same time.
        for request_id in ("2-taken", "3-plain"):
            held_retries.send(broker, retries[request_id], request_id)

    assert len(list_tasks()) == 3
    assert cluster.client.get("held.a", unique_key="visit").id == holder_id


def test_retry_is_not_repeated_if_its_attempt_crashed_after_passing_on_its_key(cluster) -> None:
    retry = pb.CreateTaskRequest(namespace="crashed.a", unique_key="visit", on_existing="refuse")
    monitor = held_retries.RetryMonitor()

    with closing(Cluster(f"z4://{cluster.address}/crashed")) as broker:
        assert held_retries.hold(broker, retry, "first")
        retry.on_existing = "replace"
        broker.create_task(retry, "first")

        wait_for(lambda: monitor.check(broker, ["crashed.a"]) or not held_retries.is_held(broker, "first"))

    assert len(list(cluster.client.list("crashed.a", linearizable=True))) == 1
