"""Runs a `Worker` inside the test process, and reads the states of its tasks."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from tests.waiting import HANG_TIMEOUT_S
from z4sql.client import Client, Worker


@contextmanager
def running(worker: Worker) -> Iterator[None]:
    thread = threading.Thread(target=worker.run)
    thread.start()
    try:
        yield
    finally:
        worker.stop()
        thread.join(HANG_TIMEOUT_S)
        assert not thread.is_alive(), "the worker did not stop"


def state(client: Client, namespace: str, task_id: str) -> str:
    return client.get(namespace, task_id, linearizable=True).state
