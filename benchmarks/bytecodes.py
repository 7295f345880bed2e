"""Counts the Python bytecodes that three peers execute for one task.

The peers share the main thread, and the real client runs in other threads. The clock is virtual and
advances by a fixed time per task, so the counts do not depend on the speed or the load of the machine. SQL is
disabled. This benchmark needs Linux and a C compiler.
"""

from __future__ import annotations

import argparse
import asyncio
import ctypes
import os
import subprocess
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from types import CodeType, FrameType
from unittest.mock import patch

import prometheus_client
import structlog
import uvloop

from benchmarks.workload import CONTENT
from raftcore import HostClocks, Role
from z4sql.cli.dev.local_cluster import free_ports
from z4sql.client import AsyncClient, Client, NewTask, Worker
from z4sql.server.config import load
from z4sql.server.peer import Peer

_CLOCK_SOURCE = Path(__file__).with_name("virtual_clock.c")
_WARM_UP_TASKS = 20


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

    def print_per_task(self, title: str, tasks: int, top: int) -> None:
        """Print the totals, and the `top` functions with the most bytecodes."""
        print(f"{self.bytecodes.total() / tasks:9,.0f} {self.calls.total() / tasks:8,.1f}  {title}")
        for code, count in self.bytecodes.most_common(top):
            name = "/".join(Path(code.co_filename).parts[-2:])
            print(f"{count / tasks:9,.0f} {self.calls[code] / tasks:8,.2f}      {name}:{code.co_qualname}")


class Meter:
    """Profiles `tasks` tasks after a warm-up, and advances the virtual clock for each task.

    Attributes:
        total_tasks: The number of tasks that a load must run, including the warm-up.
    """

    def __init__(self, tasks: int) -> None:
        self.peers, self.other_threads = Profile(), Profile()
        self.total_tasks = _WARM_UP_TASKS + tasks
        self._clock_ns = ctypes.c_longlong.in_dll(ctypes.CDLL(None), "virtual_ns")
        self._finished = 0

    def reset(self) -> None:
        self._finished = 0
        for profile in (self.peers, self.other_threads):
            profile.calls.clear()
            profile.bytecodes.clear()

    def finish_task(self, duration_us: int) -> bool:
        """Record the end of a task, and return True if it was the last one to be profiled."""
        self._clock_ns.value += duration_us * 1000
        self._finished += 1
        is_measured = _WARM_UP_TASKS <= self._finished < self.total_tasks
        self.peers.is_enabled = self.other_threads.is_enabled = is_measured
        return self._finished == self.total_tasks


def _create_over_http(address: str, meter: Meter) -> None:
    with Client(address) as client:
        for _ in range(meter.total_tasks):
            client.create("http", **CONTENT)
            meter.finish_task(1500)


def _create_over_grpc(address: str, meter: Meter) -> None:
    async def create() -> None:
        async with AsyncClient(address) as client:
            for _ in range(meter.total_tasks):
                await client.create("grpc", **CONTENT)
                meter.finish_task(1500)

    uvloop.run(create())


def _drain_backlog(address: str, meter: Meter) -> None:
    with Client(address) as client:
        client.create_many([NewTask("backlog", **CONTENT)] * (meter.total_tasks + 100))
    worker = Worker(address)

    @worker.handler("backlog", concurrency=10)
    async def handle(_task: object) -> None:
        if meter.finish_task(700):
            worker.stop()

    worker.run()


def _create_and_run(address: str, meter: Meter) -> None:
    worker, started = Worker(address), threading.Semaphore(0)

    @worker.handler("waiting", concurrency=10)
    async def handle(_task: object) -> None:
        started.release()

    thread = threading.Thread(target=worker.run)
    thread.start()
    with Client(address) as client:
        for _ in range(meter.total_tasks):
            client.create("waiting", **CONTENT)
            started.acquire()
            meter.finish_task(6000)
    worker.stop()
    thread.join()


LOADS = {
    "http": _create_over_http,
    "grpc": _create_over_grpc,
    "worker": _drain_backlog,
    "task": _create_and_run,
}


async def _start_peers(directory: Path) -> str:
    """Start three peers on the running loop, and return the service address of the leader."""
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
            peers[f"127.0.0.1:{own.service}"] = Peer(load(flags, {}), HostClocks(), formation_wait_s=0)
    await asyncio.gather(*(peer.start() for peer in peers.values()))
    while True:
        await asyncio.sleep(1)
        for address, peer in peers.items():
            status = peer.host.status()
            if status.role is Role.LEADER and len(status.membership.voters) == 3:
                # The leader raises the cluster version once it has received the versions of all peers.
                await asyncio.sleep(3)
                return address


async def _count(options: argparse.Namespace, directory: Path) -> None:
    meter = Meter(options.tasks)
    threading.settrace(meter.other_threads.trace)
    address = await _start_peers(directory)
    sys.settrace(meter.peers.trace)
    print("bytecodes    calls  per task")
    for name in options.loads:
        meter.reset()
        await asyncio.to_thread(LOADS[name], address, meter)
        meter.peers.print_per_task(f"{name}: event loops of all peers", options.tasks, options.top)
        meter.other_threads.print_per_task(f"{name}: client and other threads", options.tasks, options.top)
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
        help="http: Client.create; grpc: AsyncClient.create; worker: a worker with a concurrency of 10 and a "
        "backlog; task: Client.create with a waiting worker (default: all)",
    )
    parser.add_argument("--tasks", type=int, default=60, help="number of tasks per load (default: 60)")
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
