"""Workers for the tests of automatic prefetching, which run in other processes."""

from __future__ import annotations

import os
import signal

import pytest

from tests.client.workers.machine_speed import ignore_machine_speed
from tests.waiting import wait_for
from z4sql.client import Client, Task, Worker

CHILD_NAMESPACE = "automatic.child"
KILLED_NAMESPACE = "automatic.killed"


def wait_for_file(task: Task) -> None:
    """Return once the file that the payload names exists, or immediately if there is no payload."""
    if task.payload:
        wait_for(lambda: os.path.exists(task.payload))


def build_process_worker(address: str) -> Worker:
    worker = Worker(address, import_path=f"{__name__}:process_worker")
    worker.handler(CHILD_NAMESPACE, concurrency=1, process=True)(wait_for_file)
    return worker


process_worker = build_process_worker("127.0.0.1:1")


def run_until_killed(address: str) -> None:
    """Run a worker that kills itself in the task whose payload is set, once it has leased all others."""
    ignore_machine_speed(pytest.MonkeyPatch())
    worker, client = Worker(address), Client(address)

    @worker.handler(KILLED_NAMESPACE, concurrency=1)
    def handle(task: Task) -> None:
        if task.payload:
            wait_for(lambda: not list(client.list(KILLED_NAMESPACE, states=["scheduled"], linearizable=True)))
            os.kill(os.getpid(), signal.SIGKILL)

    worker.run()
