"""An attempt stores its log although its process is killed, or its Celery pool cannot stop it."""

from __future__ import annotations

import runpy
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from kombu import pools

from tests.clusters import sql_peer  # noqa: F401
from tests.contrib.shop_workers import SHOP, run_shop_worker
from tests.waiting import wait_for
from z4sql.client import Client, Failure
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]
TIMEOUT_S = 1
TIME_LIMIT_S = 0.2
LAST_LINE = f"hang: document 99 of {'é' * 20}"


def load(monkeypatch: pytest.MonkeyPatch, address: str, name: str) -> dict[str, Any]:
    monkeypatch.setenv("Z4_ENDPOINT", address)
    monkeypatch.setenv("APP_NAME", name)
    monkeypatch.setenv("BROKER_URL", f"z4://{address}/{name}")
    return runpy.run_path(str(SHOP / "hanging.py"), run_name="hanging")


def time_out(client: Client, namespace: str, enqueue: Callable[[str, str], object], path: Path) -> None:
    """Let a new task time out once it has written its log."""
    enqueue("hang", str(path))
    wait_for(path.exists, "the task to hang")
    client.namespaces.set(namespace, attempt_timeout=TIMEOUT_S, max_attempts=1)


def read_failures(client: Client, namespace: str) -> list[Failure]:
    return [one for task in client.list(namespace) for one in client.get(namespace, task.id).failures]


def test_killed_process_stores_the_log_of_its_own_attempt_unless_it_is_encrypted(
    cluster: TestCluster,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    client, tasks = cluster.client, load(monkeypatch, cluster.address, "killed")
    for namespace in ("killed.export", "killed.secret"):
        client.namespaces.set(namespace, max_attempts=1)
    with (
        run_shop_worker(
            cluster.address, "z4sql.app", "hanging:app", "--no-apply-policies", "--concurrency=1"
        ),
        tasks["app"].client,
    ):
        for action in ("succeed", "crash silently", "crash"):
            task_id = tasks["plain"].enqueue(action, str(tmp_path / action)).id
            wait_for(lambda: client.get("killed.export", task_id).finished_at, action)  # noqa: B023
        tasks["encrypted"].enqueue("crash", str(tmp_path / "secret"))
        (secret,) = wait_for(lambda: read_failures(client, "killed.secret"), "the encrypted task")
        time_out(client, "killed.export", tasks["plain"].enqueue, tmp_path / "hang")
        wait_for(lambda: LAST_LINE in str(read_failures(client, "killed.export")), "the log")
    silent, crash, timeout = read_failures(client, "killed.export")
    assert [one.error_type for one in (silent, crash, timeout)] == ["WorkerLost", "WorkerLost", "Timeout"]
    assert (silent.log, secret.log) == ("", "")
    assert "crash: document 99" in crash.log and timeout.log.endswith(LAST_LINE)
    assert 2_040 < len(timeout.log.encode()) <= 2_048


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_celery_task_that_times_out_stores_its_log(
    cluster: TestCluster,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    pool: str,
) -> None:
    if pool == "prefork" and sys.platform == "darwin":
        pytest.skip("Celery spawns its processes on macOS, so they share no memory with the worker")
    client, namespace = cluster.client, f"{pool}.export"
    export = load(monkeypatch, cluster.address, pool)["celery"].tasks["export"]
    command = ("celery", "-A", "hanging:celery", "worker", f"--pool={pool}", "--concurrency=1")
    try:
        with run_shop_worker(cluster.address, *command, "--without-mingle"):
            if pool == "prefork":
                export.apply_async(("hang", str(tmp_path / "limit")), time_limit=TIME_LIMIT_S)
                (failure,) = wait_for(lambda: read_failures(client, namespace), "Celery's time limit")
                assert failure.error_type == "Timeout" and failure.log.endswith(LAST_LINE)
            time_out(client, namespace, export.delay, tmp_path / "hang")
            wait_for(
                lambda: any(
                    "the attempt timed out" in one.error and one.log.endswith(LAST_LINE)
                    for one in read_failures(client, namespace)
                ),
                "the log",
            )
    finally:
        pools.reset()
        export.app.close()
