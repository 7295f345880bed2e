"""Runs a steady mixed load on three peers, and fails if tasks are lost or resource use keeps growing.

The load consists of typed tasks with retries, dead tasks, delays, unique keys and groups, writes to the
key-value store, and SQL queries on every peer. Workers are stopped or killed, and leadership moves.

Every sample is written to samples.jsonl in the output directory, together with the peer's memory metrics.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path
from typing import Final
from urllib.request import urlopen

import pymysql

from benchmarks.support.growth import MIN_SAMPLES, Tolerance, find_growth
from benchmarks.support.processes import CpuMeter, list_children, read_resident_mib
from benchmarks.support.soak_tasks import LEDGER_VARIABLE, app, build_report, send_message
from raftcore import directory_bytes
from z4sql.cli import z4t
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import NewTask, Z4Error
from z4sql.server.config import parse_size
from z4sql.times import parse_duration

_TICK_S: Final = 0.25
_MAX_BATCH_TASKS: Final = 1_000
_SAMPLE_S: Final = 10.0
_QUERY_S: Final = 1.0
_WORKER_RESTART_S: Final = 50.0
_LEADER_CHANGE_S: Final = 70.0
_DRAIN_S: Final = 180.0
"""How long the last tasks may go without progress before they count as lost."""
_TOLERANCES: Final = {
    "memory_mb": Tolerance(10, 0.04),
    "disk_mb": Tolerance(24, 0.15),
    "files": Tolerance(12, 0.1),
}
_RECENT: Final = (
    f"FROM tasks WHERE namespace = '{send_message.namespace}' AND deliver_at > NOW() - INTERVAL 1 DAY"
)
_QUERIES: Final = (
    f"SELECT state, COUNT(*) {_RECENT} GROUP BY state",
    f"SELECT metadata->>'$.customer' AS customer, COUNT(*) {_RECENT} GROUP BY customer",
    f"SELECT * {_RECENT} AND metadata->>'$.order' = '{{number}}'",
    f"SELECT id, payload {_RECENT} ORDER BY finished_at DESC LIMIT 20",
    f"SELECT COUNT(*) {_RECENT} AND payload_json->>'$.number' = '{{number}}'",
    "SELECT * FROM finished_last LIMIT 50",
    "SELECT * FROM namespaces",
    "SELECT * FROM consumers",
)
_MEMORY_METRIC: Final = re.compile(
    r'^z4_memory_bytes\{(?=.*process="(\w+)")(?=.*use="(\w+)").*\} (\S+)$', re.M
)


class Soak:
    """The load, the faults and the measurements of one run. Each activity runs in a separate thread."""

    def __init__(self, peers: list[PeerProcess], directory: Path, rate: float) -> None:
        self._peers, self._directory, self._rate = peers, directory, rate
        self._ledger = directory / "ledger"
        self._ledger.write_text("")
        self._stopping = threading.Event()
        self._started_s = time.monotonic()
        self._created = 0
        self._pids = {peer.name: list_children(peer.pid or 0) for peer in peers}
        self._workers = [self._start_worker() for _ in range(2)]
        self.events: Counter[str] = Counter()
        self.problems: list[str] = []
        self.series: dict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)
        """The times, in seconds since the start, and the values of each process and quantity."""

    def run(self, duration_s: float) -> None:
        """Run the load for `duration_s` seconds, and then check that every task has finished."""
        activities = (
            (self._create_tasks, _TICK_S),
            (self._write_key, 2 * _TICK_S),
            (self._query, _QUERY_S),
            (self._restart_worker, _WORKER_RESTART_S),
            (self._move_leader, _LEADER_CHANGE_S),
            (self._sample, _SAMPLE_S),
        )
        try:
            with ThreadPoolExecutor(len(activities)) as threads:
                running = [threads.submit(self._repeat, *activity) for activity in activities]
                try:
                    self._stopping.wait(duration_s)
                finally:
                    self._stopping.set()
            for activity in running:
                activity.result()
            self._check_ledger()
        finally:
            for worker in self._workers:
                worker.kill()
                worker.wait()

    def _repeat(self, step: Callable[[int], None], interval_s: float) -> None:
        """Call `step` with a counter at fixed intervals. A slow machine skips calls."""
        steps = count(1)
        try:
            while not self._stopping.wait(interval_s - (time.monotonic() - self._started_s) % interval_s):
                step(next(steps))
        finally:
            self._stopping.set()

    def _create_tasks(self, step: int) -> None:
        """Enqueue one typed task and a batch, and retry both until they are acknowledged.

        The batch makes up for skipped steps, because a varying rate would look like growth.
        """
        behind = round(self._rate * (time.monotonic() - self._started_s)) - self._created
        first, size = self._created + 1, min(max(behind, 1), _MAX_BATCH_TASKS)
        now_s, text = time.time(), os.urandom(100).hex()
        batch = [_build_task(number, now_s) for number in range(first + 1, first + size)]
        report = build_report.using(request_id=str(first), group=f"tenant-{step % 7}")
        self._retry(lambda: report.enqueue(first, now_s, text))
        self._retry(lambda: _create_batch(batch))
        self._created += size

    def _write_key(self, step: int) -> None:
        key, value = f"soak/{step}", os.urandom(100)
        self._retry(lambda: app.client.keys.set(key, value, ttl=timedelta(minutes=2)))
        written_s = time.monotonic()
        with suppress(Z4Error):
            found = app.client.keys.get(key)
            if (found is None or found.value != value) and time.monotonic() - written_s < 30:
                self.problems.append(f"the key {key} was lost")
        self.events["keys"] += 1

    def _retry(self, call: Callable[[], object]) -> None:
        deadline_s = time.monotonic() + _DRAIN_S
        while True:
            try:
                call()
            except Z4Error:
                if time.monotonic() > deadline_s:
                    raise
                self.events["retried calls"] += 1
                time.sleep(_TICK_S)
            else:
                return

    def _query(self, step: int) -> None:
        port = self._peers[step % len(self._peers)].ports.sql
        query = _QUERIES[step % len(_QUERIES)].format(number=self._created)
        try:
            with pymysql.connect(host="127.0.0.1", port=port, user="root", database="z4") as connection:
                connection.cursor().execute(query)
            self.events["queries"] += 1
        except pymysql.MySQLError as error:
            # Queries can time out on a loaded machine, and live tables need a leader.
            print(f"query failed: {error}", flush=True)
            self.events["failed queries"] += 1

    def _start_worker(self) -> subprocess.Popen[bytes]:
        command = [Path(sys.executable).with_name("z4-worker"), "benchmarks.support.soak_tasks", "-c", "50"]
        with (self._directory / "workers.log").open("ab") as log:
            return subprocess.Popen(
                [*command, "--log-level", "error"],
                env=os.environ | {LEDGER_VARIABLE: str(self._ledger)},
                cwd=Path(__file__).parents[1],
                stdout=log,
                stderr=log,
            )

    def _restart_worker(self, step: int) -> None:
        """Replace the older worker. Every third one is killed, and the others stop gracefully."""
        self._workers.append(self._start_worker())
        self._workers[0].send_signal(signal.SIGTERM if step % 3 else signal.SIGKILL)
        self._workers[0].wait(_DRAIN_S)
        del self._workers[0]
        self.events["worker restarts"] += 1

    def _move_leader(self, step: int) -> None:
        failed = z4t.main(["leader", "move", self._peers[step % len(self._peers)].name])
        self.events["failed leader changes" if failed else "leader changes"] += 1

    def _sample(self, _step: int) -> None:
        at_s = round(time.monotonic() - self._started_s, 1)
        for peer in self._peers:
            if peer.pid is None or not peer.is_running():
                raise RuntimeError(f"{peer.name} exited: see {peer.log}")
            if list_children(peer.pid) != self._pids[peer.name]:
                raise RuntimeError(f"the SQL process of {peer.name} exited: see {peer.log}")
            (sql_pid,) = self._pids[peer.name]
            own, sql = _measure_process(peer.pid), _measure_process(sql_pid)
            own["disk_mb"] = sum(directory_bytes(peer.directory / name) for name in ("db", "peer")) / 1e6
            total = {"memory_mb": own["memory_mb"] + sql["memory_mb"]}
            for process, values in (("", own), (" SQL", sql), (" total", total)):
                for quantity, value in values.items():
                    self.series[peer.name + process, quantity].append((at_s, value))
            sample = {"at_s": at_s, "name": peer.name, "peer": own, "sql": sql, "uses_mb": _read_uses(peer)}
            with (self._directory / "samples.jsonl").open("a") as samples:
                samples.write(json.dumps(sample) + "\n")

    def _check_ledger(self) -> None:
        """Wait for the remaining tasks, and report the ones that never finish or that ran early."""
        missing, progress_s = set(range(1, self._created + 1)), time.monotonic()
        while True:
            numbers = [int(line) for line in self._ledger.read_text().split("\n")[:-1]]
            if not missing.isdisjoint(finished := set(map(abs, numbers))):
                missing, progress_s = missing - finished, time.monotonic()
            if not missing or time.monotonic() - progress_s > _DRAIN_S:
                break
            time.sleep(2)
        self.events["tasks"], self.events["repeated tasks"] = self._created, len(numbers) - len(finished)
        for problem, found in (("were lost", missing), ("ran early", {-one for one in numbers if one < 0})):
            if found:
                self.problems.append(f"{len(found)} tasks {problem}, such as {sorted(found)[:5]}")


def _build_task(number: int, now_s: float) -> NewTask:
    due_s = now_s + (20 if number % 10 == 0 else 0)
    arguments = {"number": number, "due_s": due_s, "text": os.urandom(100).hex()}
    return NewTask(
        send_message.namespace,
        payload=json.dumps(arguments).encode(),
        deliver_at=datetime.fromtimestamp(due_s, UTC),
        metadata={"customer": str(number % 50), "order": str(number)},
        request_id=str(number),
        unique_key=str(number) if number % 20 == 3 else "",
    )


def _create_batch(tasks: list[NewTask]) -> None:
    for result in app.client.create_many(tasks):
        if isinstance(result, Z4Error):
            raise result


def _measure_process(pid: int) -> dict[str, float]:
    files = len(list(Path(f"/proc/{pid}/fd").iterdir()))
    return {"memory_mb": round(read_resident_mib(pid) * 2**20 / 1e6, 1), "files": files}


def _read_uses(peer: PeerProcess) -> dict[str, float]:
    """Return the values of the metric ``z4_memory_bytes`` in MB, or nothing if the peer does not respond."""
    try:
        with urlopen(f"http://127.0.0.1:{peer.ports.metrics}/metrics", timeout=_SAMPLE_S) as response:
            found = _MEMORY_METRIC.findall(response.read().decode())
    except OSError:
        return {}
    return {f"{process} {use}": round(float(value) / 1e6, 1) for process, use, value in found}


def _summarize(soak: Soak, warm_up_s: float, max_mb: float) -> list[str]:
    """Print each series, and return the problems that the series show."""
    problems = []
    print(
        f"\n{'process':14}{'quantity':12}{'first':>8}{'middle':>8}{'last':>8}{'peak':>8}  after the warm-up"
    )
    for (process, quantity), samples in soak.series.items():
        values = [value for _, value in samples]
        steady = [value for at_s, value in samples if at_s > warm_up_s]
        verdict = "too few samples"
        if len(steady) >= MIN_SAMPLES:
            growth = find_growth(steady, _TOLERANCES[quantity])
            verdict = f"grew by {growth:.0f}" if growth else "steady"
            if growth:
                problems.append(f"{quantity} of {process} keeps growing")
        if quantity == "memory_mb" and max(values) > max_mb:
            problems.append(f"{process} used {max(values):.0f} MB, which is more than {max_mb:.0f} MB")
        shown = (values[0], values[len(values) // 2], values[-1], max(values))
        print(f"{process:14}{quantity:12}{''.join(f'{value:8.0f}' for value in shown)}  {verdict}")
    return problems


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--duration", type=parse_duration, default="1h", help="duration of the load (default: 1h)")
    add(
        "--warm-up",
        type=parse_duration,
        default="20m",
        help="time in which growth is expected; request IDs are stored for 15 minutes (default: 20m)",
    )
    add("--rate", type=float, default=100, help="tasks per second (default: 100)")
    add("--memory-budget", type=parse_size, help="Z4_MEMORY_BUDGET of the peers (default: not set)")
    add(
        "--max-memory",
        type=parse_size,
        help="limit for a peer with its SQL process (default: budget or 600MB)",
    )
    add("--output", type=Path, help="new directory for the samples and logs (default: a temporary directory)")
    options = parser.parse_args(arguments)
    directory = (options.output or Path(tempfile.mkdtemp(prefix="z4-soak-"))).absolute()
    if any(directory.glob("*")):
        parser.error(f"--output: {directory} is not empty")
    print(f"writing samples and logs to {directory}", flush=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with LocalCluster(directory, free_ports(3)) as cluster:
        for peer in cluster.peers:
            peer.exits_with_parent = True
            peer.environment["Z4_MEMORY_BUDGET"] = str(options.memory_budget or "")
        cluster.form()
        os.environ["Z4_ENDPOINT"] = ",".join(peer.service_address for peer in cluster.peers)
        # Dead tasks are retained for two weeks by default, so they would accumulate.
        app.client.namespaces.set(send_message.namespace, dead_retention=timedelta(minutes=2))
        cpu = CpuMeter({peer.name: peer.pid or 0 for peer in cluster.peers})
        soak = Soak(cluster.peers, directory, options.rate)
        try:
            soak.run(options.duration.total_seconds())
        except (RuntimeError, Z4Error, subprocess.TimeoutExpired) as error:
            soak.problems.append(f"the run stopped early: {error}")
        else:
            soak.events["CPU seconds of the peers"] = round(cpu.read_total_s())
    max_bytes = options.max_memory or options.memory_budget or 600e6
    problems = soak.problems + _summarize(soak, options.warm_up.total_seconds(), max_bytes / 1e6)
    if soak.events["failed queries"] > soak.events["queries"] / 10:
        problems.append("more than a tenth of the queries failed")
    print("\n" + ", ".join(f"{name}: {number}" for name, number in soak.events.items()))
    print("\n".join(f"FAILED: {problem}" for problem in problems) or "passed")
    if not problems:
        for peer in cluster.peers:
            for name in ("db", "peer"):
                shutil.rmtree(peer.directory / name)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
