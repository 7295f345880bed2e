"""Tests with a real PostgreSQL and Redis that tasks get connections of their own, in a usable state."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import psycopg
import pytest

from tests.servers import run_postgresql, run_redis
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import TaskFailed
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]
pytest.importorskip("psycopg_pool")

DJANGO, TYPED = ("django", "z4_worker"), ("z4sql.app", "jobs")


class Project:
    """Runs the workers and tasks of the project in ``django_connections``."""

    def __init__(self, cluster: TestCluster, environment: dict[str, str], directory: Path) -> None:
        self.client = cluster.client
        self.environment = environment
        self.directory = directory

    @contextmanager
    def run_worker(self, *arguments: str) -> Iterator[None]:
        with (
            (self.directory / "log").open("w") as log,
            subprocess.Popen(
                [sys.executable, "-m", *arguments], cwd=self.directory, env=self.environment, stderr=log
            ) as worker,
        ):
            try:
                yield
                worker.terminate()
                assert worker.wait(HANG_TIMEOUT_S) == 0
            finally:
                worker.kill()
                print(self.read_log())

    def read_log(self) -> str:
        return (self.directory / "log").read_text()

    def enqueue(self, namespace: str, action: str) -> str:
        arguments = {"args": [action]} if namespace.startswith("django") else {"action": action}
        return self.client.create(
            namespace, metadata={"task": "jobs.run"}, payload=json.dumps(arguments).encode()
        )

    def run(self, namespace: str, *actions: str) -> list[Any]:
        """Run one task for each action concurrently, and return their results."""
        self.client.namespaces.set(namespace, min_backoff=timedelta(0))
        ids = [self.enqueue(namespace, action) for action in actions]
        return [json.loads(self.client.wait(namespace, task_id, timeout=HANG_TIMEOUT_S)) for task_id in ids]


@pytest.fixture(scope="module")
def environment(cluster: TestCluster) -> Iterator[dict[str, str]]:
    with run_postgresql() as host, run_redis() as url:
        yield os.environ | {
            "POSTGRESQL_HOST": host,
            "REDIS_URL": url,
            "Z4_ENDPOINT": cluster.address,
            "DJANGO_SETTINGS_MODULE": "settings",
            "PYTHONPATH": str(Path(__file__).with_name("django_connections")),
        }


@pytest.fixture
def project(cluster: TestCluster, environment: dict[str, str], tmp_path: Path) -> Project:
    return Project(cluster, environment, tmp_path)


@pytest.mark.parametrize(
    ("command", "namespace"),
    [
        ((*DJANGO, "--processes"), "django.default"),
        (TYPED, "connections.process"),
    ],
    ids=["django", "typed"],
)
def test_child_processes_share_no_connections(
    project: Project, command: tuple[str, ...], namespace: str
) -> None:
    customers = [f"customer-{number}" for number in range(24)]
    with project.run_worker(*command, "--concurrency=4", "--log-level=debug"):
        wait_for(lambda: "worker_started" in project.read_log())
        results = project.run(namespace, *customers[:12], "crash", *customers[12:])
    del results[12]
    assert [values for values, *_ in results] == [[customer] * 3 for customer in customers]
    users = {(session, process) for _, process, sessions in results for session in sessions}
    assert len(users) == len(dict(users))
    log = project.read_log()
    assert log.count("outcome=done") == 25
    assert "customer-" not in log and "namespace_not_found" not in log


@pytest.mark.parametrize(
    ("command", "namespaces"),
    [(DJANGO, ["django.default"]), (TYPED, ["connections.thread", "connections.coroutine"])],
    ids=["django", "typed"],
)
def test_task_inherits_no_transaction_or_broken_connection(
    project: Project, command: tuple[str, ...], namespaces: list[str]
) -> None:
    with project.run_worker(*command, "--concurrency=1"):
        for namespace in namespaces:
            project.client.namespaces.set(namespace, max_attempts=1)
            for action in ("leave_atomic", "leave_failed"):
                assert project.run(namespace, action, "check")[1] == [True, True]
            session = project.run(namespace, "identify")[0][2][1]
            with psycopg.connect(
                host=project.environment["POSTGRESQL_HOST"], user="z4", dbname="postgres"
            ) as db:
                db.execute("SELECT pg_terminate_backend(%s, 30000)", [session])
            assert project.run(namespace, "check") == [[True, True]]
            project.client.namespaces.set(namespace, max_attempts=20)
    assert "transaction_rolled_back" in project.read_log()


def test_hung_tasks_stop_at_max_attempts_and_do_not_exhaust_the_pool(project: Project) -> None:
    client, namespace, hangs = project.client, "django.default", project.directory / "hangs"
    hangs.touch()
    with project.run_worker(*DJANGO, "--concurrency=1", "--timeout=1h", "--cleanup=0"):
        for count in (1, 2):
            task_id = project.enqueue(namespace, "hang")
            wait_for(lambda count=count: hangs.read_text() == "1:00:00\n" * count, "the task to hang")
            client.namespaces.set(namespace, attempt_timeout=0.1)
            with pytest.raises(TaskFailed, match="timed out"):
                client.wait(namespace, task_id, timeout=HANG_TIMEOUT_S)
            client.namespaces.set(namespace, attempt_timeout=None)
        assert project.run("django.default", "check") == [[True, True]]
    assert project.read_log().count("handler_abandoned") == 2
