"""Runs the same Celery application on one z4 peer and on Redis with ``appendfsync always``.

Both brokers sync a task before they confirm it. The worker uses the prefork pool and ``acks_late``, and
results are ignored. In "end to end", the producers and the worker run concurrently. The other two loads
measure them separately.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from multiprocessing.pool import Pool
from pathlib import Path

from celery import Celery

from benchmarks.support.processes import CpuMeter, list_children
from benchmarks.support.report import Report, print_environment
from tests.ports import connect_when_listening
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.testing import ports

BASELINE = "Redis, appendfsync always"
_TIMEOUT_S = 600.0
_WARMUP_TASKS = 50
_QUEUE = "celery"

app = Celery("benchmark")
app.conf.update(task_acks_late=True, task_ignore_result=True)


@app.task(name="report_run")
def report_run(user: int, address: str) -> None:
    """Report the run to the benchmark through an inherited socket, which costs the same on both brokers."""
    os.write(int(os.environ["BENCHMARK_FD"]), b".")


def _configure(url: str) -> None:
    app.conf.broker_url = url


def _send(count: int) -> None:
    for user in range(count):
        report_run.delay(user, f"user{user}@example.com")


class Deployment:
    """The producer processes and the worker of one broker."""

    def __init__(self, stack: ExitStack, url: str, broker_pid: int, options: argparse.Namespace) -> None:
        self._producer_count: int = options.producers
        before = set(list_children(os.getpid()))
        self._producers: Pool = stack.enter_context(
            multiprocessing.get_context("fork").Pool(options.producers, _configure, (url,))
        )
        producer_pids = set(list_children(os.getpid())) - before
        self._runs, worker_end = map(stack.enter_context, socket.socketpair())
        self._runs.settimeout(_TIMEOUT_S)
        command = [sys.executable, "-m", "benchmarks.celery", "--worker", url]
        command += [f"--concurrency={options.concurrency}"]
        environment = os.environ | {"BENCHMARK_FD": str(worker_end.fileno())}
        worker = subprocess.Popen(command, env=environment, pass_fds=[worker_end.fileno()])
        stack.enter_context(worker)
        stack.callback(worker.terminate)
        self.send_and_run(_WARMUP_TASKS * options.producers)
        pids = {"broker": broker_pid, "worker": worker.pid}
        pids |= {f"pool{number}": pid for number, pid in enumerate(list_children(worker.pid), 1)}
        self.cpu = CpuMeter(pids | {f"producer{number}": pid for number, pid in enumerate(producer_pids, 1)})

    def send(self, count: int) -> None:
        self._producers.map(_send, [count // self._producer_count] * self._producer_count, 1)

    def send_and_run(self, count: int) -> None:
        sent = self._producers.map_async(_send, [count // self._producer_count] * self._producer_count, 1)
        self._wait_for_runs(count)
        sent.get()

    def pause(self) -> None:
        assert self._producers.apply(_control, ("cancel_consumer",))

    def measure_backlog(self, count: int) -> float:
        """Resume the worker, and return its rate from the first task on, because resuming takes a while."""
        resumed = self._producers.apply_async(_control, ("add_consumer",))
        self._wait_for_runs(1)
        started_s = time.perf_counter()
        self._wait_for_runs(count - 1)
        per_second = (count - 1) / (time.perf_counter() - started_s)
        assert resumed.get()
        return per_second

    def _wait_for_runs(self, count: int) -> None:
        while count:
            count -= len(self._runs.recv(count))


def _control(command: str) -> object:
    return app.control.broadcast(command, {"queue": _QUEUE}, reply=True, limit=1, timeout=_TIMEOUT_S)


@contextmanager
def _start_redis(directory: Path) -> Iterator[tuple[str, int]]:
    (port,) = ports.free_ports(1)
    command = [
        "redis-server",
        "--bind",
        "127.0.0.1",
        "--port",
        str(port),
        "--save",
        "",
        "--dir",
        str(directory),
    ]
    command += ["--appendonly", "yes", "--appendfsync", "always"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as redis:
        try:
            connect_when_listening(port).close()
            yield f"redis://127.0.0.1:{port}", redis.pid
        finally:
            redis.kill()


@contextmanager
def _start_z4(directory: Path) -> Iterator[tuple[str, int]]:
    with LocalCluster(directory, free_ports(1)) as cluster:
        cluster.form()
        (peer,) = cluster.peers
        assert peer.pid is not None
        yield f"z4://{peer.service_address}", peer.pid


def _compare(options: argparse.Namespace) -> None:
    print_environment(("redis-server", "--version"), (sys.executable, "-m", "celery", "--version"))
    report, count = Report(), options.tasks - options.tasks % options.producers
    with tempfile.TemporaryDirectory(prefix="z4-bench-") as directory, ExitStack() as stack:
        deployments = [
            (system, Deployment(stack, *stack.enter_context(start(Path(directory))), options))
            for system, start in ((BASELINE, _start_redis), ("z4, one peer", _start_z4))
        ]
        for _ in range(options.passes):
            for system, deployment in deployments:
                cpu = deployment.cpu
                report.measure("end to end", system, cpu, count, partial(deployment.send_and_run, count))
                deployment.pause()
                report.measure("send only", system, cpu, count, partial(deployment.send, count))
                report.add("run a backlog", system, deployment.measure_backlog(count), cpu.take_us(count))
            deployments.reverse()
    report.print_summary(BASELINE)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=3_000, help="tasks per measurement (default: 3000)")
    parser.add_argument("--passes", type=int, default=3, help="number of passes (default: 3)")
    parser.add_argument("--producers", type=int, default=4, help="producer processes (default: 4)")
    parser.add_argument("--concurrency", type=int, default=4, help="pool processes (default: 4)")
    parser.add_argument("--worker", metavar="URL", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        _configure(options.worker)
        arguments = [f"--concurrency={options.concurrency}", "--loglevel=error", "--without-mingle"]
        app.start(["--quiet", "worker", *arguments, "--without-gossip", "--without-heartbeat"])
    else:
        _compare(options)


if __name__ == "__main__":
    main()
