"""Tests the metric that shows tasks which wait for a compatible worker."""

import asyncio
from collections import Counter
from datetime import timedelta
from pathlib import Path

import pytest

from tests.app.workers import PATIENCE, working
from tests.metrics import read_metrics
from tests.system.support.peers import FaultyCluster, FaultyPeer
from tests.waiting import until
from z4sql.app import App
from z4sql.client import Snooze, current_attempt

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.failover]

GREET = 'z4_incompatible_snoozes_total{task_namespace="shop.greet"}'


def read_snoozes(peers: list[FaultyPeer]) -> dict[str, float]:
    """Return the sums of the counters of `peers`, any of which may have been the leader."""
    sums = Counter[str]()
    for peer in peers:
        sums.update(read_metrics(peer.ports.metrics))
    return {name: count for name, count in sums.items() if name.startswith("z4_incompatible_snoozes")}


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

        ordinary, waiting = [poll.enqueue(), remind.enqueue()], greet.enqueue("de")
        async with working(old):
            for handle in ordinary:
                await until(lambda handle=handle: "snoozed" in {event.kind for event in handle.get().events})
            await until(lambda: read_snoozes(cluster.members).get(GREET, 0) >= 2, "repeated snoozes")
            assert read_snoozes(cluster.members).keys() == {GREET}
            survivors = cluster.others(leader := await asyncio.to_thread(cluster.leader))
            leader.kill()
            before = read_snoozes(survivors).get(GREET, 0)
            await until(lambda: read_snoozes(survivors).get(GREET, 0) >= before + 2, "further snoozes")
        async with working(new):
            await waiting.wait_async(PATIENCE)
            counted = read_snoozes(survivors)
            await greet.enqueue("fr").wait_async(PATIENCE)
            assert read_snoozes(survivors) == counted
