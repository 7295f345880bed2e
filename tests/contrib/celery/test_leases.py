"""Tests that a Celery worker extends its leases, and which of its settlements wait for others."""

import threading
import time
from contextlib import closing
from typing import Any
from uuid import uuid4

import pytest

from tests.waiting import HANG_TIMEOUT_S, UNREACHED_TIMEOUT_S, wait_for
from z4sql.client.errors import Unavailable
from z4sql.contrib.celery import leases
from z4sql.contrib.celery.cluster import Cluster
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.failures import CELERY_STARTED
from z4sql.proto.rpcs import Rpc
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system


def test_lease_of_a_prefetched_task_is_extended_repeatedly(cluster: TestCluster) -> None:
    client, namespace = cluster.client, uuid4().hex
    task_id = client.create(namespace)

    def read_lease_end() -> Any:
        return client.get(namespace, task_id, linearizable=True).lease_until

    with (
        closing(Cluster(f"z4://{cluster.address}")) as peer,
        closing(leases.Leases(peer, UNREACHED_TIMEOUT_S)) as held,
    ):
        assert held.extension_interval_s == UNREACHED_TIMEOUT_S / 3
        held.extension_interval_s = 0.05
        request = pb.LeaseRequest(namespaces=[namespace], lease_ms=held.duration_ms, wait_ms=1_000)
        (delivery,) = wait_for(lambda: peer.call(Rpc.LEASE, request, pb.LeaseResponse).deliveries)
        lease = held.hold(delivery, time.monotonic())
        for _ in range(2):
            end, expires_s = read_lease_end(), lease.expires_s
            wait_for(lambda end=end: read_lease_end() > end, "an extension")
            wait_for(lambda expires_s=expires_s: lease.expires_s > expires_s, "its confirmation")


@pytest.mark.parametrize(
    ("options", "acks_late", "outcome"),
    [
        ({}, False, pb.Ack),
        ({}, True, pb.Nack),
        ({"group": "a"}, True, pb.Ack),
        ({"limit_key": "a"}, True, pb.Ack),
    ],
)
def test_only_a_success_with_acks_late_for_which_no_task_waits_lingers(
    cluster: TestCluster, monkeypatch: pytest.MonkeyPatch, options: Any, acks_late: bool, outcome: Any
) -> None:
    monkeypatch.setattr(leases, "_LONG_LINGER_S", 2 * HANG_TIMEOUT_S)
    client, namespace, duration_s = cluster.client, uuid4().hex, 10 * HANG_TIMEOUT_S
    lingering, urgent = client.create(namespace), client.create(namespace, **options)

    def read_state(task_id: str) -> str:
        return client.get(namespace, task_id, linearizable=True).state

    with (
        closing(Cluster(f"z4://{cluster.address}")) as peer,
        closing(leases.Leases(peer, duration_s)) as held,
    ):
        running = {}
        while len(running) < 2:
            request = pb.LeaseRequest(namespaces=[namespace], max_tasks=2, wait_ms=1_000)
            for delivery in peer.call(Rpc.LEASE, request, pb.LeaseResponse).deliveries:
                running[delivery.task.id] = held.hold(delivery, time.monotonic())
        held.start(running[lingering])
        held.settle(pb.Ack(lease_token=running[lingering].token))
        time.sleep(10 * leases._LINGER_S)
        assert read_state(lingering) == "leased"
        held.start(running[urgent], is_last_run=not acks_late)
        held.settle(outcome(lease_token=running[urgent].token))
        wait_for(lambda: read_state(urgent) != "leased", "the urgent settlement is sent")
        assert read_state(lingering) == "done"


def test_starts_with_early_acks_stop_lingering_at_the_limit(cluster, monkeypatch) -> None:
    monkeypatch.setattr(leases, "_LINGER_S", 2 * HANG_TIMEOUT_S)
    client, namespace, confirmed = cluster.client, uuid4().hex, threading.Event()

    with (
        closing(Cluster(f"z4://{cluster.address}")) as peer,
        closing(leases.Leases(peer, 10 * HANG_TIMEOUT_S, confirmed.set)) as held,
    ):
        held.max_lingering_starts = 2
        request = pb.LeaseRequest(namespaces=[namespace], wait_ms=1_000)
        for unrecorded_count in range(2):
            client.create(namespace)
            (delivery,) = wait_for(lambda: peer.call(Rpc.LEASE, request, pb.LeaseResponse).deliveries)
            assert held.unrecorded_count == unrecorded_count
            held.start(held.hold(delivery, time.monotonic()), is_last_run=True)

        assert confirmed.wait(HANG_TIMEOUT_S)
        assert held.unrecorded_count == 0
        assert [task.progress for task in client.list(namespace, linearizable=True)] == [CELERY_STARTED] * 2


def start_task(client, peer, held):
    """Create a task, and return its lease after reporting its start."""
    namespace = uuid4().hex
    client.create(namespace)
    request = pb.LeaseRequest(namespaces=[namespace], wait_ms=1_000)
    (delivery,) = wait_for(lambda: peer.call(Rpc.LEASE, request, pb.LeaseResponse).deliveries)
    lease = held.hold(delivery, time.monotonic())
    held.start(lease)
    return lease


def test_running_task_has_lost_its_lease_once_an_extension_is_rejected(cluster) -> None:
    with (
        closing(Cluster(f"z4://{cluster.address}")) as peer,
        closing(leases.Leases(peer, UNREACHED_TIMEOUT_S)) as held,
    ):
        held.extension_interval_s = 0.05
        lease = start_task(cluster.client, peer, held)
        assert not lease.is_lost

        nack = pb.Nack(lease_token=lease.token)
        peer.call(Rpc.SETTLE, pb.SettleRequest(namespaces=[lease.namespace], nacks=[nack]), pb.SettleResponse)
        wait_for(lambda: lease.is_lost, "the rejection")


def test_close_delivers_an_outcome_after_an_outage(cluster, monkeypatch) -> None:
    monkeypatch.setattr(leases, "RETRY_DELAY_S", 0.01)
    errors, call = [Unavailable("no leader")] * 3, Cluster.call

    def fail_until_closed(*arguments):
        if held._is_closed and not errors:
            return call(*arguments)
        raise errors.pop() if held._is_closed else errors[0]

    with closing(Cluster(f"z4://{cluster.address}")) as peer:
        held = leases.Leases(peer, UNREACHED_TIMEOUT_S)
        lease = start_task(cluster.client, peer, held)
        monkeypatch.setattr(Cluster, "call", fail_until_closed)
        held.settle(pb.Ack(lease_token=lease.token))
        held.close()

    assert cluster.client.get(lease.namespace, lease.task_id, linearizable=True).state == "done"
