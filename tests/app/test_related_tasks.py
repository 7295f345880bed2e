"""Tests that groups and batches work between the functions of an application."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from dataclasses import astuple
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.app import App, TaskHandle
from z4sql.cli import z4t
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports, is_serving_sql
from z4sql.client import Dead, NewTask, current_attempt

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.real_timers("election")]


class Shop:
    """An application whose functions record the order in which they run."""

    def __init__(self, endpoints: list[str] | None = None) -> None:
        self.app = App("shop", endpoints)
        self.runs: list[int] = []

        @self.app.task
        async def charge(number: int) -> None:
            await asyncio.sleep(0.05)
            self.runs.append(number)

        @self.app.task
        def ship(number: int) -> None:
            self.runs.append(number)
            if number < 0:
                raise Dead("negative")

        @self.app.task(process=True)
        def summarize() -> list[int]:
            return list(astuple(current_attempt().task.batch_result))

        self.charge, self.ship, self.summarize = charge, ship, summarize

    def enqueue_batch(self, name: str, count: int, **options: Any) -> TaskHandle[list[int]]:
        for number in range(count):
            (self.ship if number % 2 else self.charge).using(batch=name, **options).enqueue(number)
        return self.summarize.using(after_batch=name).enqueue()


shop_in_child = Shop()


@pytest.fixture
def peers(tmp_path: Path) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path, free_ports(3)) as cluster:
        for peer in cluster.peers[:2]:
            peer.environment["Z4_SQL_ENABLED"] = "false"
        cluster.start_joining()
        cluster.wait_ready()
        yield cluster


def test_captured_tasks_share_groups_and_batches() -> None:
    shop = Shop()
    with shop.app.capture():
        assert shop.enqueue_batch("import", 4, group="order").wait(HANG_TIMEOUT_S) == [4, 0, 0, 0]
        canceled, dropped = shop.enqueue_batch("canceled", 3), shop.enqueue_batch("dropped", 1)
        assert shop.summarize.using(after_batch="canceled", scope="").enqueue().wait() == [0, 0, 0, 0]
        assert shop.app.cancel_batch("canceled") == 3
        assert shop.app.cancel_batch("dropped", cancel_callbacks=True) == 2
        assert (canceled.wait(), dropped.get().state) == ([0, 0, 3, 0], "canceled")
        shop.charge.using(group="next").enqueue(4)
        shop.ship.using(group="next").enqueue(5).wait()
    assert shop.runs == [0, 1, 2, 3, 4, 5]


@pytest.mark.failover
def test_groups_and_batches_span_functions_through_a_leader_change(
    peers: LocalCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    addresses = [f"127.0.0.1:{peer.ports.service}" for peer in peers.peers]
    shop = Shop(addresses)
    client, url = shop.app.client, f"http://{addresses[2]}"
    wait_for(lambda: is_serving_sql(peers.peers[2].ports.sql), "the SQL port")
    shop.ship.using(batch="import", group="order").enqueue(-1)
    summary = shop.enqueue_batch("import", 6, group="order")
    canceled = shop.enqueue_batch("canceled", 3, delay=3600)
    dropped = shop.enqueue_batch("dropped", 2, delay=3600)
    client.create("shop.ship", batch="canceled", delay=3600)
    client.create_many(NewTask("shop.ship", delay=7200) for _ in range(600))

    def query(statement: str) -> Any:
        return (
            httpx.post(f"{url}/v1/sql", json={"query": statement}, timeout=HANG_TIMEOUT_S).json().get("rows")
        )

    progress = "SELECT total, waiting_callbacks FROM batches WHERE namespace = 'shop.*' AND name = 'import'"
    wait_for(lambda: query(progress) == [[7, 1]], "the batch in SQL")
    selection = {"namespace": summary.namespace, "task_id": summary.id}
    explanation = httpx.get(f"{url}/v1/explain", params=selection, timeout=HANG_TIMEOUT_S).text
    assert "batch 'import' of shop.* has unfinished members (7 of 7)" in explanation
    assert (
        "of shop.ship, which is due at"
        in client.get("shop.charge", next(client.list("shop.charge")).id).blocked_by
    )

    leader = addresses.index(wait_for(lambda: client.cluster_info().leader_service_address))
    peers.peers[leader].kill()
    survivor = addresses[leader - 1]

    async def run() -> None:
        working = asyncio.create_task(shop.app.run_worker_async(import_path=f"{__name__}:shop_in_child.app"))
        try:
            assert await summary.wait_async(HANG_TIMEOUT_S) == [6, 1, 0, 0]
            assert canceled.get().state == "scheduled"
            assert await shop.app.cancel_batch_async("canceled") == 3
            assert await canceled.wait_async(HANG_TIMEOUT_S) == [0, 0, 3, 0]
        finally:
            working.cancel()

    asyncio.run(run())
    assert list(dict.fromkeys(shop.runs)) == [-1, 0, 1, 2, 3, 4, 5]
    request = {"namespace": "shop.*", "batch": "dropped", "cancel_callbacks": True}
    response = httpx.post(
        f"http://{survivor}/z4.Collection/CancelBatch", json=request, timeout=HANG_TIMEOUT_S
    )
    assert response.json() == {"canceled": "3"}
    assert client.get(dropped.namespace, dropped.id, linearizable=True).state == "canceled"
    capsys.readouterr()
    assert z4t.main(["-t", survivor, "-o", "json", "task", "cancel-batch", "shop.ship", "canceled"]) == 0
    assert json.loads(capsys.readouterr().out) == {"canceled": 1}
