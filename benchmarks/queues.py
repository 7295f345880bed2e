"""Compares delivery on three z4 peers with Redis and beanstalkd. Every system calls fsync for every write.

Each pass starts new servers, one system at a time. It creates tasks whose due times are scattered over the
past hour, and then one consumer leases, receives and acknowledges them all. Afterwards, the benchmark
measures how late z4 delivers tasks that become due at a steady rate.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path
from uuid import uuid4

import grpc
import uvloop

from benchmarks.support import http2
from benchmarks.support.beanstalkd import BeanstalkdQueue
from benchmarks.support.cluster import (
    BenchmarkCluster,
    Configuration,
    add_comparison_arguments,
    list_configurations,
    start_cluster,
)
from benchmarks.support.processes import CpuMeter, read_resident_mib
from benchmarks.support.redis_queue import RedisQueue
from benchmarks.support.report import Report, alternate, describe_latencies, print_environment
from benchmarks.support.workload import build_tasks, encode_value, split
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

BATCH_SIZE = 200
CREATE = "Create in batches of 200"
DELIVER = "Lease, deliver and ack"
_PREFETCH = 2_000
_LANES = 1_000
_HOUR_US = 3_600_000_000
_REPLICATED_REDIS = "Redis with two replicas"
_OTHER_SYSTEMS: dict[str, tuple[str, Callable[[Path], RedisQueue | BeanstalkdQueue]]] = {
    _REPLICATED_REDIS: ("redis-server", partial(RedisQueue, replicas=2)),
    "Redis alone": ("redis-server", partial(RedisQueue, replicas=0)),
    "beanstalkd": ("beanstalkd", BeanstalkdQueue),
}
"""The program and the constructor of each system that z4 is compared with."""


class Consumer:
    """A Consume stream that acknowledges every task immediately, and records how late it arrived."""

    def __init__(self, expected_tasks: int) -> None:
        self.lateness_s: list[float] = []
        self._remaining = expected_tasks
        self._buffer = b""
        self._done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def run(self, address: str, namespace: str) -> None:
        """Consume until the cluster has confirmed the expected number of acks."""
        self._connection = await http2.connect(address, self._on_end, self._on_data)
        self._stream = self._connection.open(http2.encode_headers(Rpc.CONSUME))
        self._send(pb.ConsumeRequest(start=pb.ConsumeStart(namespaces=[namespace]), credit=_PREFETCH))
        await asyncio.wait_for(self._done, 600)
        self._connection.close()
        assert min(self.lateness_s) >= 0, "a task was delivered early"

    def _send(self, request: pb.ConsumeRequest) -> None:
        self._connection.send(self._stream, http2.encode_message(request.SerializeToString()))

    def _on_end(self, _stream: int, _started_s: float) -> None:
        if not self._done.done():
            self._done.set_exception(http2.CallFailed("the server closed the stream"))

    def _on_data(self, _stream: int, data: bytes) -> None:
        messages, self._buffer = http2.split_messages(self._buffer + data)
        now_s = time.time()
        tokens = []
        for response in map(pb.ConsumeResponse.FromString, messages):
            for delivery in response.deliveries:
                due = delivery.task.deliver_at
                self.lateness_s.append(now_s - due.seconds - due.nanos / 1e9)
                tokens.append(delivery.lease_token)
            self._remaining -= sum(settlement.status == 0 for settlement in response.settled)
        for batch in split(tokens, 500):
            request = pb.ConsumeRequest(credit=len(batch))
            for token in batch:
                request.acks.add(lease_token=token)
            self._send(request)
        if self._remaining <= 0 and not self._done.done():
            self._done.set_result(None)


def _build_due_tasks(namespace: str, count: int) -> Iterator[pb.CreateTaskRequest]:
    return build_tasks(namespace, count, time.time_ns() // 1000 - _HOUR_US, _HOUR_US)


def _encode_batches(tasks: Iterable[pb.CreateTaskRequest]) -> Iterator[bytes]:
    for batch in split(tasks, BATCH_SIZE):
        yield pb.CreateTasksRequest(request_id=uuid4().hex, tasks=batch).SerializeToString()


async def _create(address: str, batches: Iterable[bytes]) -> None:
    remaining = iter(batches)
    async with grpc.aio.insecure_channel(address) as channel:
        method = channel.unary_unary(Rpc.CREATE_TASKS)

        async def send_batches() -> None:
            for batch in remaining:
                await method(batch, timeout=60)

        await asyncio.gather(*(send_batches() for _ in range(8)))


async def _consume(address: str, namespace: str, count: int) -> list[float]:
    consumer = Consumer(count)
    await consumer.run(address, namespace)
    return consumer.lateness_s


def _measure_z4(report: Report, system: str, cluster: BenchmarkCluster, count: int, lane: str = "") -> None:
    """Create and deliver `count` tasks. `lane` is "group" or "limit_key" if every task should have one."""
    address, namespace = cluster.address, uuid4().hex[:8]
    tasks = list(_build_due_tasks(namespace, count))
    for number, task in enumerate(tasks if lane else ()):
        setattr(task, lane, f"customer {number % _LANES}")
    batches = list(_encode_batches(tasks))
    measure = partial(report.measure, system=system, cpu=cluster.cpu, count=count)
    measure(CREATE, run=lambda: uvloop.run(_create(address, batches)))
    measure(DELIVER, run=lambda: uvloop.run(_consume(address, namespace, count)))


def _measure_other(report: Report, system: str, count: int) -> None:
    tasks = [
        (task.deliver_at.ToMicroseconds() / 1e6, encode_value(task)) for task in _build_due_tasks("", count)
    ]
    batches = list(split(tasks, BATCH_SIZE))
    _, start = _OTHER_SYSTEMS[system]
    with (
        tempfile.TemporaryDirectory(prefix="z4-bench-") as directory,
        closing(start(Path(directory))) as queue,
    ):
        measure = partial(report.measure, system=system, cpu=CpuMeter(queue.pids), count=count)
        measure(CREATE, run=lambda: [queue.create(batch) for batch in batches])
        measure(DELIVER, run=lambda: [queue.consume(len(batch)) for batch in batches])


def _measure_lateness_s(address: str, per_second: int, seconds: int) -> list[float]:
    """Return the sorted lateness of tasks that become due at even intervals."""
    tasks = list(build_tasks("steady", per_second * seconds))
    first_due_us = time.time_ns() // 1000 + 2_000_000
    for number, task in enumerate(tasks):
        task.deliver_at.FromMicroseconds(first_due_us + number * 1_000_000 // per_second)
    uvloop.run(_create(address, _encode_batches(tasks)))
    return sorted(uvloop.run(_consume(address, "steady", len(tasks))))


def _measure_configuration(report: Report, system: Configuration, options: argparse.Namespace) -> None:
    with start_cluster(system.queried, system.release) as cluster:
        with cluster.run_dashboards() if system.has_dashboard else nullcontext():
            _measure_z4(report, system.name, cluster, options.tasks)
        if system.queried == 1:
            cluster.cpu.wait_until_idle()
            lateness_s = _measure_lateness_s(cluster.address, options.rate, options.seconds)
            figures = describe_latencies("Lateness", lateness_s, 50, 90, 99, 99.9)
            report.record(f"Lateness at {options.rate:,} tasks per second", system.name, figures)


def _compare_systems(options: argparse.Namespace) -> None:
    wanted = {} if options.only_z4 else _OTHER_SYSTEMS
    others = [system for system, (program, _) in wanted.items() if shutil.which(program)]
    print_environment(*([("redis-server", "--version")] if _REPLICATED_REDIS in others else []))
    for system in wanted.keys() - others:
        print(f"Skipping {system}, because it is not installed.")
    report = Report()
    runs = [
        partial(_measure_configuration, report, system, options) for system in list_configurations(options)
    ]
    runs += [partial(_measure_other, report, system, options.tasks) for system in others]
    for run in alternate(runs, options.passes):
        run()
    report.print_summary(_REPLICATED_REDIS, *(release.name for release in options.releases))
    report.save(options.json)


def _compare_lanes(options: argparse.Namespace) -> None:
    print_environment()
    report = Report()
    with start_cluster() as cluster:
        for _ in range(options.passes):
            for system, lane in (
                ("plain tasks", ""),
                ("with groups", "group"),
                ("with limit keys", "limit_key"),
            ):
                _measure_z4(report, system, cluster, options.tasks, lane)
    report.print_summary("plain tasks")
    report.save(options.json)


def _compare_backlog(options: argparse.Namespace) -> None:
    print_environment()
    report = Report()
    for _ in range(options.passes):
        with start_cluster() as cluster:
            _measure_z4(report, "no backlog", cluster, options.tasks)
            uvloop.run(_create(cluster.address, _encode_batches(build_tasks("backlog", options.backlog))))
            memory = (f"{name} {read_resident_mib(pid):.0f}" for name, pid in cluster.pids.items())
            print(f"Resident memory in MiB: {', '.join(memory)}", flush=True)
            _measure_z4(report, f"backlog of {options.backlog:,}", cluster, options.tasks)
    report.print_summary("no backlog")
    report.save(options.json)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=30_000, help="tasks to deliver (default: 30000)")
    parser.add_argument("--passes", type=int, default=3, help="number of passes (default: 3)")
    parser.add_argument(
        "--rate", type=int, default=1_000, help="tasks per second for lateness (default: 1000)"
    )
    parser.add_argument("--seconds", type=int, default=8, help="duration of the lateness test (default: 8)")
    parser.add_argument("--only-z4", action="store_true", help="omit Redis and beanstalkd")
    add_comparison_arguments(parser)
    instead = parser.add_mutually_exclusive_group()
    instead.add_argument(
        "--lanes", action="store_true", help="compare groups and limit keys with plain tasks"
    )
    instead.add_argument("--backlog", type=int, help="compare z4 with and without this many future tasks")
    options = parser.parse_args()
    if options.releases and (options.lanes or options.backlog):
        parser.error("--release cannot be combined with --lanes or --backlog")
    if options.lanes:
        _compare_lanes(options)
    elif options.backlog:
        _compare_backlog(options)
    else:
        _compare_systems(options)


if __name__ == "__main__":
    main()
