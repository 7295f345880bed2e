"""Checks how the calls of an idle Celery worker grow with its queues."""

from collections import Counter
from contextlib import closing
from typing import Any
from uuid import uuid4

import pytest

from z4sql.contrib.celery.cluster import Cluster
from z4sql.contrib.celery.endings import EndingMonitor
from z4sql.proto.rpcs import Rpc
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system

ROUNDS_PER_MINUTE = 20


class CountingCluster(Cluster):
    """A connection that counts its calls, and records the namespaces whose finished tasks it reads."""

    def __init__(self, url: str) -> None:
        super().__init__(url)
        self.call_count = 0
        self.reads = Counter[str]()

    def send(self, rpc: Rpc, request: Any, *arguments: Any, **options: Any) -> Any:
        self.call_count += 1
        if rpc is Rpc.READ_FINISHED:
            self.reads[request.namespace] += 1
        return super().send(rpc, request, *arguments, **options)


@pytest.mark.parametrize(("queue_count", "calls_per_minute"), [(3, 60), (20, 60), (100, 100)])
def test_idle_queues_are_checked_in_turn(
    cluster: TestCluster, queue_count: int, calls_per_minute: int
) -> None:
    name = uuid4().hex
    namespaces = [f"{name}.{number}" for number in range(queue_count)]
    monitor = EndingMonitor(app=None)

    with closing(CountingCluster(f"z4://{cluster.address}/{name}")) as peer:
        for _ in range(ROUNDS_PER_MINUTE):
            monitor.check_round(peer, namespaces)

    # The first check of each queue also reads its position.
    assert peer.call_count == calls_per_minute + queue_count
    assert set(peer.reads) == set(namespaces)


def test_busy_queue_is_checked_in_every_round(cluster: TestCluster) -> None:
    name = uuid4().hex
    busy, *idle = (f"{name}.{number}" for number in range(20))
    monitor = EndingMonitor(app=None)

    with closing(CountingCluster(f"z4://{cluster.address}/{name}")) as peer:
        for _ in range(3):
            cluster.client.cancel(busy, cluster.client.create(busy))
            peer.reads.clear()
            monitor.check_round(peer, [busy, *idle])
            assert busy in peer.reads
