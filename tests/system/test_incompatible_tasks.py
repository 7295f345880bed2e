"""Tests the metric that shows tasks which wait for a compatible worker."""

import asyncio
from datetime import timedelta
from pathlib import Path

import pytest

from tests.app.workers import PATIENCE, working
from tests.metrics import read_metrics
from tests.system.support.peers import FaultyCluster, FaultyPeer
from tests.waiting import until
from z4sql.app import App
from z4sql.client import Snooze, current_attempt

pytestmark = [pytest.mark.system, pytest.mark.failover]

GREET = 'z4_incompatible_snoozes_total{task_namespace="shop.greet"}'


def read_snoozes(peer: FaultyPeer) -> dict[str, float]:
    metrics = read_metrics(peer.ports.metrics)
    return {name: count for name, count in metrics.items() if name.startswith("z4_incompatible_snoozes")}


async def test_each_leader_counts_incompatible_snoozes_until_a_compatible_worker_runs(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path) as cluster:
        cluster.form()
        addresses = [peer.service_address for peer in cluster.members]
        old, new = App("shop", addresses), App("shop", addresses)

        @old.task(name="greet")
        def greet_old() -> None: ...

        @old.task
        def poll() -> None:
            raise Snooze(delay=timedelta(days=1), reason="waiting for a compatible worker: just kidding")

        @old.task
        def remind() -> None:
            current_attempt().sleep("trial", timedelta(days=14))

        @new.task
        def greet(language: str) -> None: ...

        first, ordinary, waiting = cluster.leader(), [poll.enqueue(), remind.enqueue()], greet.enqueue("de")
        async with working(old):
            for handle in ordinary:
                await until(lambda handle=handle: "snoozed" in {event.kind for event in handle.get().events})
            await until(lambda: read_snoozes(first).get(GREET, 0) >= 2, "repeated snoozes")
            assert read_snoozes(first).keys() == {GREET}
            first.kill()
            second = await asyncio.to_thread(cluster.leader, cluster.others(first))
            await until(lambda: read_snoozes(second).get(GREET, 0) >= 2, "snoozes on the next leader")
        async with working(new):
            await waiting.wait_async(PATIENCE)
            counted = read_snoozes(second)
            await greet.enqueue("fr").wait_async(PATIENCE)
            assert read_snoozes(second) == counted
