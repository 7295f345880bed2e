"""Tests that ``z4 push`` delivers every task in order while its endpoint and its process fail at random."""

import json
import random
import subprocess
import sys
import threading
from collections import Counter
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.samples import first_seed, more_seeds
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import NewTask

pytestmark = pytest.mark.system

TASKS = 30
FAULTS = ("503", "502", "500", "drop", "hang", "kill")


class Receiver(ThreadingHTTPServer):
    """An endpoint that causes each task's planned fault once, and always refuses the task ``refused``."""

    def __init__(self, faults):
        super().__init__(("127.0.0.1", 0), Handler)
        self.faults = faults
        self.accepted = []
        self.pusher = None


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        name = json.loads(self.rfile.read(int(self.headers["content-length"])))
        fault = "503" if name == "refused" else self.server.faults.pop(name, "200")
        if fault == "hang":
            self.rfile.read()  # The request times out, and the client closes the connection.
        elif fault == "kill":
            self.server.pusher.kill()
        elif fault != "drop":
            if fault == "200":
                self.server.accepted.append((name, self.headers["webhook-id"], self.headers["z4-task-id"]))
            self.send_response(int(fault))
            self.send_header("content-length", "0")
            self.end_headers()

    def log_message(self, format, *arguments):
        pass


@pytest.mark.randomized
@pytest.mark.parametrize("seed", [first_seed(), *more_seeds(5)])
def test_tasks_arrive_in_order_despite_refusals_timeouts_and_restarts(cluster, tmp_path, seed):
    chance, client, namespace = random.Random(seed), cluster.client, f"hooks{seed}"
    backoff = timedelta(milliseconds=10)
    client.namespaces.set(namespace, min_backoff=backoff, max_backoff=backoff)

    groups = {"refused": "stuck", "blocked": "stuck"} | {
        n: chance.choice(["", "a", "b"]) for n in range(TASKS)
    }
    tasks = [NewTask(namespace, payload=json.dumps(name).encode(), group=groups[name]) for name in groups]
    ids = dict(zip(groups, client.create_many(tasks), strict=True))
    faults = dict(zip(chance.sample(range(TASKS), len(FAULTS)), FAULTS, strict=True))

    with Receiver(faults) as receiver, (tmp_path / "log").open("w") as log:
        command = [sys.executable, "-m", "z4sql.cli.z4", "push", namespace, "-t", cluster.address]
        command += ["--to", f"http://127.0.0.1:{receiver.server_port}/", "--request-timeout", "1s"]
        command += ["--secret-file", tmp_path / "secret"]

        def is_finished():
            if receiver.pusher.poll() is not None:
                receiver.pusher = subprocess.Popen(command, stderr=log)
            return client.namespaces.get(namespace).tasks["done"] == TASKS

        receiver.pusher = subprocess.Popen(command, stderr=log)
        threading.Thread(target=receiver.serve_forever, args=(0.02,)).start()
        try:
            wait_for(is_finished, "the delivery of all tasks that the endpoint accepts")
        finally:
            receiver.pusher.kill()
            receiver.pusher.wait(HANG_TIMEOUT_S)
            receiver.shutdown()

    # A task arrives again only if its ack was lost, and it then has the same ID.
    assert not faults
    arrivals = list(dict.fromkeys(receiver.accepted))
    assert Counter((name, task_id) for name, _, task_id in arrivals) == {(n, ids[n]): 1 for n in range(TASKS)}
    for group in "ab":
        names = [name for name, _, _ in receiver.accepted if groups[name] == group]
        assert names == sorted(names)
    assert client.get(namespace, ids["refused"]).state in ("scheduled", "leased")
