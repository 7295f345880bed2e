"""Runs tasks that outlive the retained log, and observes the log's compaction."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

from tests.system.support.peers import FaultyPeer
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import Task, Worker
from z4sql.server.cluster.shards import TASKS

LEASE_S = 600


def call(peer: FaultyPeer, method: str, **fields: object) -> Any:
    """Make a call of the JSON API, and return its response."""
    url = f"http://{peer.service_address}/z4.Queue/{method}"
    headers = {"content-type": "application/json"}
    with urlopen(Request(url, json.dumps(fields).encode(), headers), timeout=HANG_TIMEOUT_S) as response:
        return json.load(response)


def read_first_index(peer: FaultyPeer) -> int:
    """Return the index to which the peer has compacted the log of the tasks."""
    events = [json.loads(line) for line in peer.log_text().splitlines() if '"log_compacted"' in line]
    return max((event["first_index"] for event in events if event["shard"] == TASKS), default=0)


@contextmanager
def run_python_worker(addresses: list[str], directory: Path) -> Iterator[None]:
    """Run a worker whose handler records its start, and then waits for the file ``continue``."""
    worker = Worker(addresses, grace=0)

    @worker.handler("python")
    def block(task: Task) -> None:
        with (directory / "python").open("a") as file:
            file.write("started\n")
        wait_for((directory / "continue").exists, timeout_s=4 * LEASE_S)

    thread = threading.Thread(target=worker.run)
    thread.start()
    try:
        yield
    finally:
        (directory / "continue").touch()
        worker.stop()
        thread.join()
