"""Counts the Python bytecodes that three peers execute for one task or key write.

The peers share the main thread, and the real client runs in other threads. The clock is virtual and
advances by a fixed time per task, so the counts do not depend on the speed or the load of the machine. SQL is
disabled. This benchmark needs Linux and a C compiler.

Each count is compared with the one in ``bytecodes.json``. A difference is reported, but is no failure. Find
the cause of an increase, or, after a change that is meant to alter the counts, record them with ``--update``.
"""

import argparse
import asyncio
import ctypes
import json
import os
import random
import subprocess
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from types import CodeType, FrameType
from typing import NamedTuple
from unittest.mock import patch

import grpc
import prometheus_client
import structlog
import uvloop

from benchmarks.support.workload import CONTENT, build_tasks
from raftcore import Host, HostClocks, Role
from z4sql.cli.dev.local_cluster import free_ports
from z4sql.client import AsyncClient, Client, NewTask, Worker
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server import config
from z4sql.server.peer import Peer

_CLOCK_SOURCE = Path(__file__).with_name("virtual_clock.c")
_RECORDED = Path(__file__).with_suffix(".json")
_BATCH_TASKS = 200
_BACKLOG_TASKS = 500
_KEY_WRITERS = 200
_UNARY_CALLERS = 50
_REMINDER_CALLERS = 16
_REMINDER_OPERATIONS = ("create", "move", "cancel")


class Profile:
    """The calls and bytecodes of each function. `trace` is a trace function for `sys.settrace`."""

    def __init__(self) -> None:
        self.calls: Counter[CodeType] = Counter()
        self.bytecodes: Counter[CodeType] = Counter()
        self.is_enabled = False

    def trace(self, frame: FrameType, event: str, _argument: object) -> Callable[..., object] | None:
        if not self.is_enabled:
            return None
        if event == "opcode":
            self.bytecodes[frame.f_code] += 1
        elif event == "call":
            self.calls[frame.f_code] += 1
            frame.f_trace_opcodes, frame.f_trace_lines = True, False
        return self.trace

    def print_per_task(self, title: str, tasks: int, top: int, recorded: int | None) -> None:
        """Print the totals, their change from `recorded`, and the `top` functions with the most bytecodes."""
        total = self.bytecodes.total() / tasks
        change = f"{total / recorded - 1:+.1%}" if recorded else ""
        print(f"{total:9,.0f} {change:>7} {self.calls.total() / tasks:8,.1f}  {title}")
        for code, count in self.bytecodes.most_common(top):
            name = "/".join(Path(code.co_filename).parts[-2:])
            print(f"{count / tasks:9,.0f} {self.calls[code] / tasks:16,.2f}      {name}:{code.co_qualname}")


class Meter:
    """Profiles the steps of a load after a warm-up, and advances the virtual clock for each step.

    Attributes:
        hosts: The Raft hosts of the peers.
        total_steps: The number of steps that the load must run, including the warm-up.
    """

    def __init__(self) -> None:
        self.hosts: list[Host] = []
        self._loop = asyncio.get_running_loop()
        self.peers, self.other_threads = Profile(), Profile()
        self.total_steps = self._warm_up_steps = self._finished = 0
        self._clock_ns = ctypes.c_longlong.in_dll(ctypes.CDLL(None), "virtual_ns")

    def reset(self, steps: int) -> None:
        self._finished, self._warm_up_steps = 0, steps // 3
        self.total_steps = self._warm_up_steps + steps
        for profile in (self.peers, self.other_threads):
            profile.calls.clear()
            profile.bytecodes.clear()

    def finish_step(self, duration_us: int) -> bool:
        """Record the end of a step, and return True if it was the last one to be profiled."""
        self._clock_ns.value += duration_us * 1000
        self._finished += 1
        if self._finished in (self._warm_up_steps, self.total_steps):
            asyncio.run_coroutine_threadsafe(self._wait_for_followers(), self._loop).result()
        is_measured = self._warm_up_steps <= self._finished < self.total_steps
        self.peers.is_enabled = self.other_threads.is_enabled = is_measured
        return self._finished == self.total_steps

    async def _wait_for_followers(self) -> None:
        """Wait until every peer has applied the committed entries, which followers do late."""
        commit_index = max(host.status().commit for host in self.hosts)
        while any(host.status().applied < commit_index for host in self.hosts):
            await asyncio.sleep(0.01)


def _create_over_http(address: str, meter: Meter) -> None:
    with Client(address) as client:
        for _ in range(meter.total_steps):
            client.create("http", **CONTENT)
            meter.finish_step(1500)


def _create_over_grpc(address: str, meter: Meter) -> None:
    async def create() -> None:
        async with AsyncClient(address) as client:
            for _ in range(meter.total_steps):
                await client.create("grpc", **CONTENT)
                meter.finish_step(1500)

    uvloop.run(create())


def _run_worker(address: str, meter: Meter) -> None:
    with Client(address) as client:
        client.create_many([NewTask("worker", **CONTENT)] * (meter.total_steps + 100))
    worker = Worker(address)

    # Automatic prefetching would make the counts depend on the speed of the machine.
    @worker.handler("worker", concurrency=10, extra_prefetch=0)
    async def handle(_task: object) -> None:
        if meter.finish_step(700):
            worker.stop()

    worker.run()


def _create_and_run(address: str, meter: Meter) -> None:
    worker, started = Worker(address), threading.Semaphore(0)

    @worker.handler("waiting", concurrency=10, extra_prefetch=0)
    async def handle(_task: object) -> None:
        started.release()

    thread = threading.Thread(target=worker.run)
    thread.start()
    with Client(address) as client:
        for _ in range(meter.total_steps):
            client.create("waiting", **CONTENT)
            started.acquire()
            meter.finish_step(6000)
    worker.stop()
    thread.join()


def _create_batches(address: str, meter: Meter) -> None:
    with Client(address) as client:
        for _ in range(meter.total_steps):
            client.create_many([NewTask("batch", **CONTENT)] * _BATCH_TASKS)
            meter.finish_step(3_000)


def _call_concurrently(address: str, meter: Meter, rpc: Rpc, requests: list[bytes]) -> None:
    """Send `requests` to `address` in each step. The real client would switch to the leader."""

    async def call() -> None:
        async with grpc.aio.insecure_channel(address) as channel:
            method = channel.unary_unary(rpc.value)
            for _ in range(meter.total_steps):
                await asyncio.gather(*map(method, requests))
                meter.finish_step(3_000)

    uvloop.run(call())


def _create_unary(address: str, meter: Meter) -> None:
    requests = [task.SerializeToString() for task in build_tasks("unary", _UNARY_CALLERS)]
    _call_concurrently(address, meter, Rpc.CREATE_TASK, requests)


def _create_plain_batches(address: str, meter: Meter) -> None:
    request = pb.CreateTasksRequest(tasks=build_tasks("batch", _BATCH_TASKS))
    _call_concurrently(address, meter, Rpc.CREATE_TASKS, [request.SerializeToString()])


def _create_on_stream(address: str, meter: Meter) -> None:
    requests = [task.SerializeToString() for task in build_tasks("stream", _BATCH_TASKS)]

    async def create() -> None:
        async with grpc.aio.insecure_channel(address) as channel:
            stream = channel.stream_stream(Rpc.CREATE_TASK_STREAM.value)()
            for _ in range(meter.total_steps):
                for request in requests:
                    await stream.write(request)
                for _request in requests:
                    await stream.read()
                meter.finish_step(3_000)
            stream.cancel()

    uvloop.run(create())


def _drain_backlog(address: str, meter: Meter) -> None:
    async def drain() -> None:
        async with AsyncClient(address) as client:
            for _ in range(meter.total_steps):
                await client.create_many([NewTask("backlog", **CONTENT)] * _BACKLOG_TASKS)
            for _ in range(meter.total_steps):
                async with client.consume("backlog", prefetch=_BACKLOG_TASKS, limit=_BACKLOG_TASKS) as tasks:
                    await asyncio.gather(*[asyncio.create_task(one.ack()) async for one in tasks])
                meter.finish_step(100_000)

    uvloop.run(drain())


def _write_keys(address: str, meter: Meter) -> None:
    async def write() -> None:
        async with AsyncClient(address) as client:
            for _ in range(meter.total_steps):
                await asyncio.gather(*(client.keys.set(f"key{n}", b"value") for n in range(_KEY_WRITERS)))
                meter.finish_step(50_000)

    uvloop.run(write())


def _write_reminders(operation: str, address: str, meter: Meter) -> None:
    """Create, move or cancel tasks that are due far ahead, by their unique keys and with one call each."""
    namespace, tomorrow = f"reminders-{operation}", datetime.now(UTC) + timedelta(days=1)
    reminders = [
        NewTask(
            namespace,
            tomorrow + timedelta(seconds=number * 7919 % 100_000),
            metadata={"user_id": f"customer{number}@example.com", "plan": "annual"},
            payload=b'{"subscription": 1, "template": "renewal"}',
            unique_key=f"reminder:{number}",
        )
        for number in range(meter.total_steps * _REMINDER_CALLERS)
    ]

    async def write_one(client: AsyncClient, task: NewTask) -> None:
        if operation == "create":
            await client.create_many([task])
        elif operation == "move":
            later = tomorrow + timedelta(days=2)
            await client.reschedule(namespace, unique_key=task.unique_key, deliver_at=later)
        else:
            await client.cancel(namespace, unique_key=task.unique_key)

    async def write() -> None:
        async with AsyncClient(address) as client:
            if operation != "create":
                await client.create_many(reminders)
            for start in range(0, len(reminders), _REMINDER_CALLERS):
                tasks = reminders[start : start + _REMINDER_CALLERS]
                await asyncio.gather(*(write_one(client, task) for task in tasks))
                meter.finish_step(5_000)

    uvloop.run(write())


class Load(NamedTuple):
    """A function that runs a load, and the number of tasks or key writes that are profiled."""

    run: Callable[[str, Meter], None]
    description: str
    steps: int = 60
    tasks_per_step: int = 1
    uses_follower: bool = False


LOADS = {
    "http": Load(_create_over_http, "Client.create"),
    "grpc": Load(_create_over_grpc, "AsyncClient.create"),
    "worker": Load(_run_worker, "a worker with a concurrency of 10 and a backlog"),
    "task": Load(_create_and_run, "Client.create with a waiting worker"),
    "batch": Load(_create_batches, f"Client.create_many with {_BATCH_TASKS} tasks", 9, _BATCH_TASKS),
    "backlog": Load(_drain_backlog, f"a consumer that prefetches {_BACKLOG_TASKS} tasks", 6, _BACKLOG_TASKS),
    "keys": Load(_write_keys, f"{_KEY_WRITERS} concurrent key writes", 3, _KEY_WRITERS),
    "unary": Load(_create_unary, f"{_UNARY_CALLERS} concurrent calls of CreateTask", 9, _UNARY_CALLERS),
    "stream": Load(_create_on_stream, "CreateTaskStream", 6, _BATCH_TASKS),
    "unary-follower": Load(_create_unary, "the same calls on a follower", 9, _UNARY_CALLERS, True),
    "stream-follower": Load(_create_on_stream, "the same stream on a follower", 6, _BATCH_TASKS, True),
    "batch-follower": Load(_create_plain_batches, "CreateTasks on a follower", 9, _BATCH_TASKS, True),
} | {
    operation: Load(
        partial(_write_reminders, operation),
        f"{_REMINDER_CALLERS} concurrent callers that {operation} a task with a unique key",
        12,
        _REMINDER_CALLERS,
    )
    for operation in _REMINDER_OPERATIONS
}


async def _start_peers(directory: Path, meter: Meter) -> tuple[str, str]:
    """Start three peers on the running loop, and return the addresses of the leader and of a follower."""
    ports = free_ports(3)
    peers = {}
    for number, own in enumerate(ports):
        flags = {
            "peer_id": f"peer{number}",
            "peer_advertise_addr": f"127.0.0.1:{own.peer}",
            "join": ",".join(f"127.0.0.1:{other.peer}" for other in ports),
            "db_data_dir": directory / f"db{number}",
            "peer_data_dir": directory / f"peer{number}",
            "disk_reserve": "32MB",
            "sql_enabled": False,
        } | {f"{name}_port": getattr(own, name) for name in ("service", "peer", "sql", "metrics")}
        # The registry rejects a second peer's metrics, because they have the same names.
        with patch.object(prometheus_client.REGISTRY, "register"):
            peers[f"127.0.0.1:{own.service}"] = Peer(config.load(flags, {}), HostClocks(), formation_wait_s=0)
    await asyncio.gather(*(peer.start() for peer in peers.values()))
    meter.hosts = [peer.host for peer in peers.values()]
    while True:
        await asyncio.sleep(1)
        for address, peer in peers.items():
            status = peer.host.status()
            if status.role is Role.LEADER and len(status.membership.voters) == 3:
                # The leader raises the cluster version once it has received the versions of all peers.
                await asyncio.sleep(3)
                return address, next(other for other in peers if other != address)


async def _count(options: argparse.Namespace, directory: Path) -> None:
    random.seed(0)
    meter = Meter()
    recorded = json.loads(_RECORDED.read_text())
    threading.settrace(meter.other_threads.trace)
    leader, follower = await _start_peers(directory, meter)
    sys.settrace(meter.peers.trace)
    print("bytecodes  change    calls  per task")
    for name in options.loads:
        load = LOADS[name]
        await asyncio.sleep(1)  # The followers apply the entries of the previous load late.
        meter.reset(load.steps)
        await asyncio.to_thread(load.run, follower if load.uses_follower else leader, meter)
        tasks = load.steps * load.tasks_per_step
        for part, profile in (("peers", meter.peers), ("client and other threads", meter.other_threads)):
            title = f"{name}: {part}"
            profile.print_per_task(title, tasks, options.top, recorded.get(title))
            recorded[title] = round(profile.bytecodes.total() / tasks)
    if options.update:
        _RECORDED.write_text(json.dumps(recorded, indent=2) + "\n")
    sys.stdout.flush()
    # The parent process deletes the data, so the peers need no shutdown.
    os._exit(0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--loads",
        nargs="+",
        choices=LOADS,
        default=list(LOADS),
        help="; ".join(f"{name}: {load.description}" for name, load in LOADS.items()) + " (default: all)",
    )
    parser.add_argument("--update", action="store_true", help="record the counts in bytecodes.json")
    parser.add_argument("--top", type=int, default=0, help="number of functions to list (default: 0)")
    parser.add_argument("--directory", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.directory:
        structlog.configure(wrapper_class=structlog.make_filtering_bound_logger("error"))
        uvloop.run(_count(options, options.directory))
    with tempfile.TemporaryDirectory(prefix="z4-bench-") as directory:
        library = f"{directory}/clock.so"
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", _CLOCK_SOURCE, "-o", library], check=True)
        command = [sys.executable, "-m", __spec__.name, *sys.argv[1:], "--directory", directory]
        environment = os.environ | {"LD_PRELOAD": library, "PYTHONHASHSEED": "0"}
        sys.exit(subprocess.run(command, env=environment, check=False).returncode)


if __name__ == "__main__":
    main()
