"""Tests automatic prefetching with real workers. `test_automatic_prefetch_timing` tests its thresholds."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import threading
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.client.workers import prefetching_workers
from tests.client.workers.machine_speed import ignore_machine_speed
from tests.client.workers.prefetching_workers import (
    CHILD_NAMESPACE,
    KILLED_NAMESPACE,
    build_process_worker,
    wait_for_file,
)
from tests.client.workers.running import running, state
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import Client, NewTask, Task, Worker, prefetch_policy
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system


@pytest.fixture(autouse=True)
def prefetch_at_any_speed(monkeypatch: pytest.MonkeyPatch) -> None:
    ignore_machine_speed(monkeypatch)


def create_blocked_queue(client: Client, namespace: str, gate: Path) -> list[str]:
    """Create a short task, one that runs until `gate` exists, and five more. Return the IDs of those five."""
    tasks = [NewTask(namespace), NewTask(namespace, payload=bytes(gate)), *[NewTask(namespace)] * 5]
    return client.create_many(tasks)[2:]


def wait_for_state(client: Client, namespace: str, task_ids: Sequence[str], expected: str) -> None:
    wait_for(lambda: all(state(client, namespace, task_id) == expected for task_id in task_ids), expected)


async def wait_for_file_async(task: Task) -> None:
    await asyncio.to_thread(wait_for_file, task)


@pytest.mark.parametrize("kind", ["thread", "coroutine", "child"])
def test_worker_prefetches_by_default_and_returns_overdue_tasks_at_no_cost(
    cluster: TestCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """The worker has much unused credit, so it reopens its stream while the blocking task is running."""
    client, namespace, gate = cluster.client, f"automatic.{kind}", tmp_path / "gate"
    if namespace == CHILD_NAMESPACE:
        worker = build_process_worker(cluster.address)
    else:
        worker = Worker(cluster.address)
        worker.handler(namespace, concurrency=1)(wait_for_file if kind == "thread" else wait_for_file_async)
    client.namespaces.set(namespace, max_attempts=1, max_snoozes=0)
    waiting = create_blocked_queue(client, namespace, gate)

    with running(worker):
        wait_for_state(client, namespace, waiting, "leased")
        monkeypatch.setattr(prefetch_policy, "_MAX_WAIT_S", 0.5)
        wait_for_state(client, namespace, waiting, "scheduled")

        gate.touch()
        wait_for_state(client, namespace, waiting, "done")

    tasks = list(client.list(namespace, linearizable=True))
    assert [(task.state, task.attempts) for task in tasks] == [("done", 1)] * 7


def test_canceled_task_does_not_start(cluster: TestCluster, tmp_path: Path) -> None:
    client, namespace, gate = cluster.client, "automatic.canceled", tmp_path / "gate"
    worker, started = Worker(cluster.address), list[str]()

    @worker.handler(namespace, concurrency=1)
    def handle(task: Task) -> None:
        started.append(task.id)
        wait_for_file(task)

    waiting = create_blocked_queue(client, namespace, gate)
    with running(worker):
        wait_for_state(client, namespace, waiting, "leased")

        # The group's next task is leased only after the worker has given up the canceled one.
        canceled, following = client.create_many([NewTask(namespace, group="g")] * 2)
        wait_for_state(client, namespace, [canceled], "leased")
        client.cancel(namespace, canceled)
        wait_for_state(client, namespace, [following], "leased")
        gate.touch()
        wait_for_state(client, namespace, [following], "done")

    assert canceled not in started


def test_groups_keep_their_order_and_the_concurrency_limit_holds(
    cluster: TestCluster, tmp_path: Path
) -> None:
    client, namespace, gate = cluster.client, "automatic.groups", tmp_path / "gate"
    worker, lock = Worker(cluster.address), threading.Lock()
    started: dict[str, list[str]] = defaultdict(list)

    @worker.handler(namespace, concurrency=1)
    def handle(task: Task) -> None:
        with lock:
            started[task.group].append(task.id)
        wait_for_file(task)

    client.namespaces.set(namespace, max_concurrency=8)
    waiting = create_blocked_queue(client, namespace, gate)

    def count_leased() -> int:
        return len(list(client.list(namespace, states=["leased"], linearizable=True)))

    with running(worker):
        wait_for_state(client, namespace, waiting, "leased")
        groups = {name: client.create_many([NewTask(namespace, group=name)] * 10) for name in "abcde"}
        wait_for(lambda: count_leased() >= 8)
        assert count_leased() == 8
        gate.touch()
        wait_for_state(client, namespace, [task_ids[-1] for task_ids in groups.values()], "done")

    assert {name: started[name] for name in groups} == groups


def test_killed_worker_is_blamed_only_on_the_task_that_it_started(cluster: TestCluster) -> None:
    client, namespace = cluster.client, KILLED_NAMESPACE
    client.namespaces.set(namespace, max_attempts=1, max_snoozes=0)
    tasks = [NewTask(namespace), NewTask(namespace, payload=b"kill"), *[NewTask(namespace)] * 5]
    _, culprit, *waiting = client.create_many(tasks)

    program = f"import {prefetching_workers.__name__} as module; module.run_until_killed({cluster.address!r})"
    command = [sys.executable, "-c", program]
    assert subprocess.run(command, timeout=HANG_TIMEOUT_S, check=False).returncode == -signal.SIGKILL

    wait_for_state(client, namespace, [culprit], "dead")
    wait_for_state(client, namespace, waiting, "scheduled")
    for task_id in waiting:
        task = client.get(namespace, task_id, linearizable=True)
        assert (task.attempts, task.last_error, task.failures) == (0, "", ())
