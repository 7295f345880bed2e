"""A worker with ``--burst`` runs the due tasks and exits."""

from __future__ import annotations

import asyncio
import json
from datetime import timedelta
from pathlib import Path

import pytest

from tests.contrib.shop_workers import run_shop_worker
from tests.waiting import HANG_TIMEOUT_S
from z4sql.app import App
from z4sql.app.command import main
from z4sql.client.workers.runner import BURST_IDLE_S
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]


@pytest.mark.parametrize("is_django", [False, True])
def test_command_runs_the_due_tasks_and_exits(cluster: TestCluster, tmp_path: Path, is_django: bool) -> None:
    namespace = "django.default" if is_django else "steps.process"
    command = ("django", "z4_worker", "--settings=settings") if is_django else ("z4sql.app", "onboarding:app")
    arguments = {"path": str(tmp_path / "runs")}
    options = {
        "payload": json.dumps({"kwargs": arguments} if is_django else arguments).encode(),
        "metadata": {"task": "django_jobs.onboard"},
    }
    ids = [cluster.client.create(namespace, delay=delay, **options) for delay in (0, 0, 0, 3_600)]
    with run_shop_worker(cluster.address, *command, "--burst", "--concurrency=1") as worker:
        assert worker.wait(HANG_TIMEOUT_S) == 0
    assert [cluster.client.get(namespace, one).last_step for one in ids] == ["trial"] * 3 + [""]


async def test_worker_waits_for_a_long_task_and_for_the_task_that_it_enqueues(cluster: TestCluster) -> None:
    app, runs = App("burst", cluster.address), []

    @app.task
    def second() -> None:
        runs.append("second")

    @app.task
    async def first() -> None:
        await asyncio.sleep(BURST_IDLE_S + 0.5)
        await second.enqueue_async()

    first.enqueue()
    await asyncio.wait_for(app.run_worker_async(burst=True), HANG_TIMEOUT_S)
    assert runs == ["second"]
    app.client.close()


def test_blocking_worker_runs_both_kinds_of_function_and_returns(cluster: TestCluster) -> None:
    app = App("blocking", cluster.address)

    @app.task
    async def double(number: int) -> int:
        return 2 * number

    with app.client:
        handles = double.enqueue(2), app.task(name="one")(lambda: 1).enqueue()
        app.run_worker(burst=True, grace=timedelta(minutes=1), ack_deadline=timedelta(minutes=1))
        assert [handle.wait(HANG_TIMEOUT_S) for handle in handles] == [4, 1]


async def test_worker_does_not_mistake_an_outage_for_an_empty_queue(cluster: TestCluster) -> None:
    app, runs = App("outage", cluster.address), []

    @app.task
    def note(text: str) -> None:
        runs.append(text)

    handle = note.enqueue("before")
    note.using(delay=BURST_IDLE_S).enqueue("during")
    worker = asyncio.create_task(app.run_worker_async(burst=True))
    await handle.wait_async(HANG_TIMEOUT_S)
    cluster._stop_process(crash=True)
    await asyncio.wait([worker], timeout=BURST_IDLE_S + 0.5)
    await asyncio.to_thread(cluster.restart)
    await asyncio.wait_for(worker, HANG_TIMEOUT_S)
    assert set(runs) == {"before", "during"}
    app.client.close()


def test_burst_cannot_be_combined_with_reload(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["shop", "--burst", "--reload"])
    assert "cannot use --burst with --reload" in capsys.readouterr().err
