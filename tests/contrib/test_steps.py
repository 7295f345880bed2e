"""Typed and Django tasks resume after their stored steps, which SQL, files and ``z4t`` present."""

from __future__ import annotations

import json
import signal
from datetime import timedelta
from pathlib import Path

import pyarrow.parquet
import pytest

from tests.clusters import query_dicts, run_z4t, sql_peer  # noqa: F401
from tests.contrib.shop_workers import WHERE, run_shop_worker
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import InvalidArgument, Task
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

TYPED = ("z4sql.app", "onboarding:app")


def read_runs(path: Path) -> list[str]:
    return path.read_text().splitlines() if path.exists() else []


def check_onboarding(peer: TestCluster, namespace: str, path: Path, **options: object) -> None:
    task_id = peer.client.create(namespace, **options)

    def get() -> Task:
        return peer.client.get(namespace, task_id)

    wait_for(lambda: get().last_step == "trial", "the sleep")
    task = get()
    assert (task.state, task.attempts, task.next_attempt_at) == ("scheduled", 0, task.steps[1].wake_at)
    assert round((task.steps[1].wake_at - task.steps[1].finished_at) / timedelta(days=1), 3) == 14
    sql = f"SELECT last_step, state, COUNT(*) AS tasks FROM tasks {WHERE} GROUP BY 1, 2"
    assert query_dicts(peer, sql, namespace) == [{"last_step": "trial", "state": "scheduled", "tasks": 1}]
    peer.client.run_now(namespace, task_id)
    wait_for(lambda: get().state == "done", "the task to finish")
    assert (get().result, read_runs(path)) == (b"2030", ["create", "offer", "offer"])
    assert "in step 'offer'" in get().traceback
    assert get().last_error.endswith("mail is down (in step 'offer')")
    sql = f"SELECT name, attempt, value, wake_at > NOW() FROM task_steps {WHERE} ORDER BY finished_at"
    assert [tuple(row.values()) for row in query_dicts(peer, sql, namespace)] == [
        ("create", 1, '{"number":7,"since":"2030-01-02"}', None),
        ("trial", 1, None, 1),
        ("offer", 2, "2030", None),
    ]
    peer.client.delete(namespace, task_id)


def test_typed_tasks_resume_after_their_steps(cluster: TestCluster, tmp_path: Path) -> None:
    with run_shop_worker(cluster.address, *TYPED):
        for name in ("thread", "coroutine", "process"):
            payload = json.dumps({"path": str(tmp_path / name)}).encode()
            check_onboarding(cluster, f"steps.{name}", tmp_path / name, payload=payload)


def test_step_costs_one_commit(cluster: TestCluster) -> None:
    def count_commits(steps: int) -> int:
        before = cluster.client.cluster_info().commit_index
        task_id = cluster.client.create("steps.count", payload=json.dumps({"steps": steps}).encode())
        cluster.client.wait("steps.count", task_id, timeout=HANG_TIMEOUT_S)
        return cluster.client.cluster_info().commit_index - before

    with run_shop_worker(cluster.address, *TYPED):
        # Background commands, such as renewals, can only add to a count.
        plain, stepped = (min(count_commits(steps) for _ in range(4)) for steps in (0, 20))
    assert stepped - plain in range(19, 23)


def test_django_tasks_resume_after_their_steps(cluster: TestCluster, tmp_path: Path) -> None:
    cluster.client.namespaces.set("django.default", min_backoff=0, max_backoff=0)
    with run_shop_worker(cluster.address, "django", "z4_worker", "--settings=settings"):
        for name in ("onboard", "onboard_async"):
            payload = json.dumps({"args": [str(tmp_path / name)]}).encode()
            metadata = {"task": f"django_jobs.{name}"}
            check_onboarding(cluster, "django.default", tmp_path / name, metadata=metadata, payload=payload)


def test_stored_steps_survive_a_kill_and_a_deploy(cluster: TestCluster, tmp_path: Path) -> None:
    paths = {f"steps.{name}": tmp_path / name for name in ("interrupted", "interrupted_process")}
    ids = {
        name: cluster.client.create(name, payload=json.dumps({"path": str(path)}).encode())
        for name, path in paths.items()
    }

    def wait_for_runs(*runs: str) -> None:
        wait_for(lambda: all(read_runs(path) == [*runs] for path in paths.values()), str(runs))

    with run_shop_worker(cluster.address, *TYPED):
        wait_for_runs("create", "gate")
    with run_shop_worker(cluster.address, *TYPED, WORKER="stopping") as stopping:
        wait_for_runs("create", "gate", "gate")
        stopping.send_signal(signal.SIGTERM)
        for name in paths:
            wait_for(
                lambda name=name: all(one.draining for one in cluster.client.namespaces.consumers(name)),
                "the worker to start stopping",
            )
        for path in paths.values():
            Path(f"{path}.stopping").touch()
        assert stopping.wait(HANG_TIMEOUT_S) == 0
    for name, task_id in ids.items():
        task = cluster.client.get(name, task_id)
        assert (task.state, task.events[-1].kind, task.last_step) == ("scheduled", "snoozed", "gate")
    with run_shop_worker(cluster.address, *TYPED, WORKER="third"):
        wait_for_runs("create", "gate", "gate", "last in third")


def test_steps_are_exported_and_a_redrive_can_discard_them(
    cluster: TestCluster,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
) -> None:
    client = cluster.client
    ids = [client.create("manual") for _ in range(5)]
    with client.consume("manual", limit=len(ids)) as deliveries:
        for delivery in deliveries:
            delivery.store_step("first", "1")
            with pytest.raises(InvalidArgument, match="16384 bytes"):
                delivery.store_step("large", "x" * 16_380)
            delivery.dead("no")
    run_z4t(cluster, "task", "get", "manual", ids[0])
    assert "STEP" in capsys.readouterr().out
    run_z4t(cluster, "task", "get", "manual", ids[0], "--output", "json")
    assert json.loads(capsys.readouterr().out)["steps"][0]["value"] == "1"
    run_z4t(cluster, "export", "manual", tmp_path / "tasks.parquet")
    exported = pyarrow.parquet.read_table(tmp_path / "tasks.parquet", columns=["last_step", "steps"])
    sql = f"SELECT last_step, steps FROM tasks {WHERE} ORDER BY id"
    assert exported.to_pylist() == query_dicts(cluster, sql, "manual")
    with pytest.raises(InvalidArgument, match="discard_steps"):
        client.change_tasks("manual", "purge", discard_steps=True)
    assert client.redrive("manual", ids[0]).steps
    run_z4t(cluster, "dead", "redrive", "manual", ids[1], "--discard-steps")
    assert client.change_tasks("manual", "redrive", task_ids=ids[2:3], discard_steps=True) == 1
    client.change_tasks(
        "manual",
        "redrive",
        task_name="manual",
        discard_steps=True,
        deliver_to=client.get("manual", ids[4]).deliver_at,
    )
    run_z4t(cluster, "dead", "redrive", "manual", "--all", "--yes", "--discard-steps")
    assert [(task.state, task.last_step) for task in client.list("manual")] == [
        ("scheduled", "first"),
        *[("scheduled", "")] * 4,
    ]
