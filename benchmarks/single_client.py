"""Measures the way in which most applications use a queue, on three z4 peers and on Redis with two replicas.

One producer creates one task at a time, and then one worker handles the tasks with a concurrency of 1 or 10.
The rates therefore depend on the latency of a commit, and not on batching. gRPC is measured with the Python
client, and JSON with the standard library's HTTP client.
"""

from __future__ import annotations

import argparse
import json
import shutil
import tempfile
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from uuid import uuid4

import uvloop

from benchmarks.cluster import start_cluster
from benchmarks.processes import CpuMeter
from benchmarks.redis_queue import RedisQueue
from benchmarks.report import Report, print_environment
from benchmarks.workload import build_tasks, encode_value
from z4sql.client import AsyncClient, Task, Worker
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

_REDIS = "Redis with two replicas"
_NAMESPACE = "orders"


class GrpcQueue:
    """Creates tasks with `AsyncClient`, and handles them with `Worker`."""

    def __init__(self, address: str) -> None:
        self._address = address

    def produce(self, tasks: Sequence[pb.CreateTaskRequest]) -> None:
        async def create_all() -> None:
            async with AsyncClient(self._address) as client:
                for task in tasks:
                    await client.create(_NAMESPACE, metadata=dict(task.metadata), payload=task.payload)

        uvloop.run(create_all())

    def work(self, count: int, concurrency: int) -> None:
        worker = Worker(self._address)

        @worker.handler(_NAMESPACE, concurrency=concurrency)
        async def handle(_task: Task) -> None:
            nonlocal count
            count -= 1
            if count == 0:
                worker.stop()

        worker.run()


class JsonQueue:
    """A benchmark client that produces and consumes tasks through z4's JSON API over HTTP/1.1.

    The producer calls CreateTask, and the worker calls Lease. Each of them reuses a single connection. The
    worker acknowledges each batch of tasks in its next Lease call, and the last batch in a Settle call.
    """

    def __init__(self, address: str) -> None:
        self._address = address

    def produce(self, tasks: Sequence[pb.CreateTaskRequest]) -> None:
        with closing(HTTPConnection(self._address)) as connection:
            for task in tasks:
                content = {"metadata": dict(task.metadata), "payload_text": task.payload.decode()}
                _post(connection, Rpc.CREATE_TASK, namespace=_NAMESPACE, request_id=uuid4().hex, **content)

    def work(self, count: int, concurrency: int) -> None:
        with closing(HTTPConnection(self._address)) as connection:
            acks: list[dict[str, str]] = []
            while count:
                limit = min(count, concurrency)
                leased = _post(connection, Rpc.LEASE, namespaces=[_NAMESPACE], max_tasks=limit, acks=acks)
                acks = [{"lease_token": delivery["leaseToken"]} for delivery in leased["deliveries"]]
                count -= len(acks)
            _post(connection, Rpc.SETTLE, namespaces=[_NAMESPACE], acks=acks)


def _post(connection: HTTPConnection, path: str, **request: object) -> Any:
    connection.request("POST", path, json.dumps(request).encode(), {"content-type": "application/json"})
    response = connection.getresponse()
    body = response.read()
    assert response.status == 200, body
    return json.loads(body)


class RedisWorkQueue:
    """Runs the same loads on a `RedisQueue`."""

    def __init__(self, queue: RedisQueue) -> None:
        self._queue = queue

    def produce(self, tasks: Sequence[pb.CreateTaskRequest]) -> None:
        for task in tasks:
            self._queue.create([(0.0, encode_value(task))])

    def work(self, count: int, concurrency: int) -> None:
        for remaining in range(count, 0, -concurrency):
            self._queue.consume(min(remaining, concurrency))


def _measure(
    report: Report, system: str, queue: GrpcQueue | JsonQueue | RedisWorkQueue, cpu: CpuMeter, count: int
) -> None:
    tasks = list(build_tasks(_NAMESPACE, count))
    report.measure("One producer, one task at a time", system, cpu, count, partial(queue.produce, tasks))
    report.measure("Worker with a concurrency of 1", system, cpu, count, partial(queue.work, count, 1))
    queue.produce(tasks)
    report.measure("Worker with a concurrency of 10", system, cpu, count, partial(queue.work, count, 10))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=1_000, help="tasks for each load (default: 1000)")
    parser.add_argument("--passes", type=int, default=3, help="number of passes (default: 3)")
    options = parser.parse_args()
    has_redis = shutil.which("redis-server") is not None
    print_environment(*([("redis-server", "--version")] if has_redis else []))
    report = Report()
    for _ in range(options.passes):
        with start_cluster() as cluster:
            _measure(report, "z4 over gRPC", GrpcQueue(cluster.address), cluster.cpu, options.tasks)
            _measure(report, "z4 over JSON", JsonQueue(cluster.address), cluster.cpu, options.tasks)
        if has_redis:
            with (
                tempfile.TemporaryDirectory(prefix="z4-bench-") as directory,
                closing(RedisQueue(Path(directory), replicas=2)) as redis,
            ):
                _measure(report, _REDIS, RedisWorkQueue(redis), CpuMeter(redis.pids), options.tasks)
    report.print_summary(_REDIS)


if __name__ == "__main__":
    main()
