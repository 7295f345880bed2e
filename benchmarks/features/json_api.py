"""The rows of the HTTP API with JSON, and of ``z4 push``."""

import json
import os
import threading
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import cache
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from benchmarks.features.calls import build_payloads, store_payloads, store_tasks
from benchmarks.features.inputs import build_tasks
from benchmarks.features.trial import TIMEOUT_S, Z4, Trial
from z4sql.client import NewTask

_PAGE_SIZE = 500
_LEASED_TASKS = 100


@contextmanager
def _connect(trial: Trial) -> Iterator[Callable[..., Any]]:
    """Yield a function that calls a method with the fields of its request, and returns the response."""

    def call(method: str, **fields: Any) -> Any:
        connection.request("POST", f"/z4.{method}", json.dumps(fields), {"content-type": "application/json"})
        response = connection.getresponse()
        body = response.read()
        assert response.status == 200, body
        return json.loads(body)

    with closing(HTTPConnection(trial.peer.address, timeout=TIMEOUT_S)) as connection:
        connection.connect()
        yield call


def create(trial: Trial) -> None:
    texts = [payload.decode() for payload in build_payloads(trial)]
    with _connect(trial) as call:
        trial.time_calls(
            lambda text: call("Collection/CreateTask", namespace=trial.namespace, payload_text=text), texts
        )
    trial.check_tasks(scheduled=len(texts))


def get(trial: Trial) -> None:
    payloads = store_payloads(trial)
    with _connect(trial) as call:
        tasks = trial.time_calls(
            lambda task_id: call("Collection/GetTask", namespace=trial.namespace, task_id=task_id),
            list(payloads),
        )
    assert {task["id"]: task["payloadText"].encode() for task in tasks} == payloads


def create_many(trial: Trial) -> None:
    tasks = [
        {"namespace": task.namespace, "payload_text": task.payload.decode()} for task in build_tasks(trial)
    ]
    with _connect(trial) as call, trial.time(trial.size):
        for start in range(0, trial.size, _PAGE_SIZE):
            call("Collection/CreateTasks", tasks=tasks[start : start + _PAGE_SIZE])
    trial.check_tasks(scheduled=trial.size)


def list_tasks(trial: Trial) -> None:
    task_ids = store_tasks(trial)
    request = {"namespace": trial.namespace, "page_size": _PAGE_SIZE, "with_payload": True}

    listed = []
    token = ""
    with _connect(trial) as call, trial.time(trial.size):
        while token or not listed:
            page = call("Collection/ListTasks", page_token=token, **request)
            assert page["tasks"] or token
            listed += [task["id"] for task in page["tasks"]]
            token = page["nextPageToken"]
    assert sorted(listed) == sorted(task_ids)


def lease(trial: Trial) -> None:
    remaining = len(store_tasks(trial))
    namespaces = [trial.namespace]

    acks: list[dict[str, str]] = []
    with _connect(trial) as call, trial.time(trial.size):
        while remaining:
            response = call(
                "Queue/Lease", namespaces=namespaces, max_tasks=_LEASED_TASKS, wait_ms=10_000, acks=acks
            )
            acks = [{"lease_token": delivery["leaseToken"]} for delivery in response["deliveries"]]
            assert acks
            remaining -= len(acks)
        call("Queue/Settle", namespaces=namespaces, acks=acks)
    trial.check_tasks(done=trial.size)


def push(trial: Trial) -> None:
    os.environ["Z4_PUSH_SECRET"] = f"whsec_{b64encode(bytes(range(32))).decode()}"
    trial.start_worker(*Z4, "push", "webhooks", "--to", _serve_endpoint())
    tasks = [NewTask("webhooks", payload=task.payload) for task in build_tasks(trial)]
    trial.time_backlog([tasks[0], *tasks])


class _Endpoint(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response_only(204)
        self.end_headers()


@cache
def _serve_endpoint() -> str:
    """Accept webhooks until this process exits, and return their URL."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), _Endpoint)
    server.socket.listen(64)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://127.0.0.1:{server.server_port}/"
