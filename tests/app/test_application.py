"""Tests of typed tasks against a real peer, with workers in this process and on the command line."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest
from pydantic import BaseModel

from tests.waiting import HANG_TIMEOUT_S, until
from z4sql.app import App, cluster_store
from z4sql.client import Client, TaskFailed, WaitTimeout
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

PATIENCE = timedelta(seconds=HANG_TIMEOUT_S)


class Receipt(BaseModel):
    total: int


@pytest.fixture
def client(cluster: TestCluster) -> Client:
    return cluster.client


async def test_waiting_reports_that_no_worker_serves_the_function(
    cluster: TestCluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster_store, "_FIRST_CHECK_S", 0.01)
    app = App("unserved", cluster.address)
    handle = app.task(name="run")(lambda: None).using(delay=0.5, unique_key="k", unique_for=5).enqueue()
    assert (
        abs((task := handle.get()).deliver_at - task.created_at - timedelta(seconds=0.5)).total_seconds()
        < 0.1
    )

    def describe_timeout() -> str:
        with pytest.raises(WaitTimeout) as raised:
            handle.wait(0.1)
        return str(raised.value)

    # A wait omits the cause if the peer responds too slowly.
    await until(lambda: "No worker serves unserved.run" in describe_timeout())
    waiting = asyncio.create_task(handle.wait_async())
    await until(lambda: "No worker serves unserved.run" in caplog.text)
    waiting.cancel()


def test_timeout_of_wait_explains_why_the_task_was_postponed(
    cluster: TestCluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A wait omits the cause if the peer does not respond within the grace period.
    monkeypatch.setattr(cluster_store, "WAIT_GRACE_S", HANG_TIMEOUT_S)
    app = App("postponed", cluster.address)
    with app.client:
        handle = app.task(name="run")(lambda: None).enqueue()
        with client.consume(handle.namespace, limit=1) as deliveries:
            next(iter(deliveries)).snooze(delay=3600, reason="the bank is closed")
        client.get(handle.namespace, handle.id, linearizable=True)
        with pytest.raises(WaitTimeout, match="postponed it: the bank is closed"):
            handle.wait(0.1)


def test_every_declared_option_reaches_the_cluster(cluster: TestCluster, client: Client) -> None:
    settings = {"burst": 2, "max_concurrency_per_key": 3, "rate_limit_per_key": 4, "burst_per_key": 5}
    durations = {"every": 3600, "jitter": 7, "catch_up_within": 7200, "expire_after": 90.5}
    app = App("options", cluster.address)
    choices = {"overlap": "queue", "catch_up": "all"}
    app.task(name="run", rate_limit=1, dead_retention=60, **settings, **durations, **choices)(lambda: None)
    app._apply_policies().stop()
    namespace, schedule = client.namespaces.get("options.run"), client.schedules.get("options.run")
    assert {name: getattr(namespace, name) for name in settings} == settings
    assert namespace.dead_retention == timedelta(minutes=1)
    assert {name: getattr(schedule, name).total_seconds() for name in durations} == durations
    assert {name: getattr(schedule, name) for name in choices} == choices


@pytest.mark.filterwarnings("error::UserWarning")
def test_client_warns_if_it_replaces_its_unnamed_schedule(client: Client) -> None:
    for _ in range(2):
        client.schedules.set("reports", cron="0 9 * * MON")
    with pytest.warns(UserWarning, match="name="):
        client.schedules.set("reports", cron="0 18 L * *")
    client.schedules.delete("reports")
    client.schedules.set("reports", every=3600)
    client.schedules.set("reports", name="reports", every=7200)


app_in_child = App("kinds")


def get_pid() -> int:
    return os.getpid()


app_in_child.task(process=True)(get_pid)


async def test_worker_runs_every_kind_of_function_under_its_declared_policy(cluster: TestCluster) -> None:
    app = App("kinds", cluster.address)

    @app.task
    def add(*prices: int) -> Receipt:
        return Receipt(total=sum(prices))

    find_pid = app.task(process=True)(get_pid)

    @app.task(max_attempts=2, min_backoff=timedelta(0), attempt_timeout=timedelta(milliseconds=200))
    async def hang() -> None:
        await asyncio.Event().wait()

    @app.task
    def start_sleeping() -> int:
        return asyncio.sleep(0, 7)  # A synchronous decorator around an async function does the same.

    working = asyncio.create_task(app.run_worker_async(import_path=f"{__name__}:app_in_child"))
    try:
        assert await start_sleeping.enqueue().wait_async(PATIENCE) == 7
        assert await (await add.enqueue_async(1, 2)).wait_async(PATIENCE) == Receipt(total=3)
        assert await find_pid.enqueue().wait_async(PATIENCE) != os.getpid()
        from_another_language = app.client.create("kinds.add", payload=b'{"prices": [4, 5]}')
        assert await add.get_handle(from_another_language).wait_async(PATIENCE) == Receipt(total=9)

        hanging, later = hang.enqueue(), add.using(delay=timedelta(hours=1)).enqueue()
        await later.cancel_async()
        for handle, state, attempts in ((hanging, "dead", 2), (later, "canceled", 0)):
            with pytest.raises(TaskFailed) as failed:
                await handle.wait_async(PATIENCE)
            assert (failed.value.state, (await handle.get_async()).attempts) == (state, attempts)
    finally:
        working.cancel()
        with suppress(asyncio.CancelledError):
            await working


MODULE = """
from z4sql.app import App

app = App("reloaded")

@app.task(process=True)
def version() -> str:
    return {version!r}
"""


def test_command_reloads_changed_code_and_stops_on_sigterm(
    cluster: TestCluster, client: Client, tmp_path: Path
) -> None:
    def run_task() -> bytes:
        return client.wait("reloaded.version", client.create("reloaded.version"), timeout=HANG_TIMEOUT_S)

    (tmp_path / "jobs.py").write_text(MODULE.format(version="first"))
    command = [sys.executable, "-P", "-m", "z4sql.app", "jobs:app", "--reload"]
    with subprocess.Popen(
        command, cwd=tmp_path, env={**os.environ, "Z4_ENDPOINT": cluster.address}
    ) as worker:
        try:
            assert run_task() == b'"first"'
            deadline_s = time.monotonic() + HANG_TIMEOUT_S
            while run_task() != b'"the second"':
                assert time.monotonic() < deadline_s
                # The watcher starts after the worker, so it may have missed an earlier change.
                (tmp_path / "jobs.py").write_text(MODULE.format(version="the second"))
                time.sleep(1)
        finally:
            worker.send_signal(signal.SIGTERM)
        assert worker.wait(HANG_TIMEOUT_S) == 0


TYPED = """
from datetime import timedelta
from typing import assert_type
from z4sql.app import App

app = App("shop")

@app.task(max_attempts=5, attempt_timeout=timedelta(seconds=30))
def greet(name: str, times: int = 1) -> list[str]: return []

@app.task
async def count(name: str) -> int: return 0

async def use() -> None:
    assert_type(greet.using(delay=timedelta(1)).enqueue("Ada", times=2).wait(), list[str])
    assert_type(await (await count.enqueue_async("Ada")).wait_async(), int)
    assert_type(await count("Ada"), int)
    greet.enqueue(1)  # type: ignore[arg-type]
    greet.enqueue()  # type: ignore[call-arg]
    await count.enqueue_async(nam="Ada")  # type: ignore[call-arg]
    greet.using(dealy=timedelta(1))  # type: ignore[call-arg]
    app.task(max_attempts="5")  # type: ignore[call-overload]
"""


def test_mypy_reports_wrong_arguments_and_options(tmp_path: Path) -> None:
    """Mypy reports wrong arguments and options in calls of typed tasks.

    Each wrong line in the sample has an ignore comment. Mypy's strict mode fails if one of these comments is
    unnecessary.
    """
    (tmp_path / "typed.py").write_text(TYPED)
    command = [sys.executable, "-m", "mypy", str(tmp_path / "typed.py")]
    checked = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert checked.returncode == 0, checked.stdout


async def test_unknown_name_in_only_is_answered_with_the_accepted_names() -> None:
    app = App("shop")
    app.task(name="greet")(lambda: None)
    with pytest.raises(ValueError, match=r"^unknown task shop\.greet; the tasks are greet$"):
        await app.run_worker_async(only=["shop.greet"])
