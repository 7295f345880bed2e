"""Checks that explanations and alerts name the task or the Celery worker that is responsible."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from subprocess import Popen

import pytest

from tests.clusters import sql_peer  # noqa: F401
from tests.contrib.shop_workers import run_shop_worker
from tests.server.diagnostics.brevity import check_brevity
from tests.sql_queries import query
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.model import Task
from z4sql.proto.failures import CELERY_STARTED
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]


class Queue:
    """A Celery queue of the application in ``failing_shop``. A slow task waits while `staging` exists."""

    def __init__(self, peer: TestCluster, name: str, directory: Path) -> None:
        self.namespace = f"shop.{name}"
        self.staging = directory / "staging"
        self.staging.touch()
        self._peer = peer
        self._name = name

    @contextmanager
    def _run_celery(self, *arguments: str) -> Iterator[Popen[bytes]]:
        address = self._peer.address
        variables = {"BROKER_URL": f"z4://{address}/shop", "STAGING": str(self.staging)}
        with run_shop_worker(address, "celery", "-A", "incidents:celery", *arguments, **variables) as process:
            yield process

    @contextmanager
    def run_worker(self, threads: int) -> Iterator[Popen[bytes]]:
        options = f"worker -P threads -c{threads} -Q {self._name} --without-mingle --without-gossip"
        with self._run_celery(*options.split()) as worker:
            yield worker

    def send(self, task_name: str, *arguments: str) -> str:
        """Send a task, and return its ID in z4."""
        with self._run_celery("call", task_name, "--queue", self._name, "-a", json.dumps(arguments)) as call:
            assert call.wait(HANG_TIMEOUT_S) == 0
        sql = "SELECT id FROM all_tasks WHERE namespace = %s ORDER BY created_at DESC LIMIT 1"
        ((task_id,),) = query(self._peer.sql_port, sql, self.namespace)
        return task_id

    def get(self, task_id: str) -> Task:
        return self._peer.client.get(self.namespace, task_id)

    def explain(self, task_id: str) -> str:
        sql = "SELECT explanation FROM all_tasks WHERE namespace = %s AND id = %s"
        ((text,),) = query(self._peer.sql_port, sql, self.namespace, task_id)
        return check_brevity(text)


def test_crash_is_attributed_to_the_lost_worker_and_to_the_task_that_repeats_it(
    cluster: TestCluster,
    tmp_path: Path,
) -> None:
    queue = Queue(cluster, "crashes", tmp_path)
    victim = queue.send("call", "victim", "hang")
    culprit = queue.send("thumbnail", "culprit")

    pids = []
    for is_victim_ready in (
        lambda: queue.get(victim).progress == CELERY_STARTED,
        lambda: queue.get(victim).state == "dead",
    ):
        queue.staging.touch()
        with queue.run_worker(threads=2) as worker:
            wait_for(is_victim_ready, "the victim")
            queue.staging.unlink()
            assert worker.wait(HANG_TIMEOUT_S) == 1
        pids.append(worker.pid)
        cluster.clock.advance(minutes=2)
        wait_for(lambda: queue.get(culprit).state != "leased", "the expiry of the leases")

    first, second = pids
    text = queue.explain(victim)
    assert re.match(rf"The task has been dead .*: its worker \S+:{first}/v7 was lost .* acks_late\.\n", text)
    assert f":{first}/v7: the task was interrupted" in text
    assert f":{second}/" not in text
    assert "times" not in text and "crash another" not in text

    cluster.client.cancel(queue.namespace, culprit)
    text = queue.explain(culprit)
    assert "\nIt has lost its worker 2 times, so it may itself cause these losses.\n" in text
    assert "other task" not in text
    assert "A redrive may crash another worker. To deliver it anyway" in text


def test_buffered_task_and_the_alert_name_the_running_task(
    cluster: TestCluster,
    tmp_path: Path,
) -> None:
    queue = Queue(cluster, "busy", tmp_path)
    hog = queue.send("call", "hog", "hang")
    buffered = queue.send("call", "buffered")

    with queue.run_worker(threads=1):
        line = f"that worker has been running call('hog', 'hang'), task {hog} of 'shop.busy'."
        wait_for(lambda: line in queue.explain(buffered), "the running task")

    client = cluster.client
    client.namespaces.set("long", ack_deadline=timedelta(hours=1))
    slow = client.create("long")
    with client.consume("long") as tasks:
        next(iter(tasks))
        cluster.clock.advance(minutes=16)
        sql = "SELECT message FROM alerts WHERE namespace = 'long'"
        ((message,),) = wait_for(lambda: query(cluster.sql_port, sql), "the alert")
        assert message.startswith(f"long has a task, {slow}, that has been running for 16 min")


def test_first_declaration_of_a_limit_is_not_a_change(cluster: TestCluster) -> None:
    client = cluster.client
    task_id = client.create("limited", limit_key="guest")
    sql = "SELECT explanation FROM all_tasks WHERE namespace = 'limited' AND id = %s"

    client.namespaces.set("limited", max_concurrency_per_key=0)
    assert "max_concurrency_per_key was set at" in str(query(cluster.sql_port, sql, task_id))
    for limit in (1, 0):
        client.namespaces.set_limit("limited", "guest", max_concurrency=limit)
    assert "max_concurrency was changed at" in str(query(cluster.sql_port, sql, task_id))
