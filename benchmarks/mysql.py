"""Compares the speed of SQL queries in z4 and in MySQL, on the same million tasks in one namespace.

Each query is measured in four situations:

- first: The query runs for the first time, after the tasks were loaded.
- shifted: The query runs repeatedly, each time with a slightly different upper bound on ``deliver_at``. This
  imitates a dashboard that shows a relative time range, such as the last hour.
- repeated: The query runs repeatedly with identical text.
- restarted: The query is the first one after a restart of z4's SQL process or of MySQL. MySQL's buffer pool
  is empty, but the files of both servers are still in the operating system's page cache.

The reported CPU time is the time that z4's SQL process or the MySQL server used for one run. Unlike the CPU
time, the elapsed time includes delays caused by other load on the machine.

Two options select a different benchmark, which checks that queries over a short time range do not slow down
as the number of stored tasks grows:

- ``--stored N`` measures queries with warm caches, first with N/10 tasks and then with N tasks.
- ``--idle-stored N`` stores N tasks and measures the first query after the SQL replica has become idle. The
  SQL replica is the copy of the tasks that queries read, and it must be recreated after an idle period.

To measure searches by metadata value in a much larger set of tasks, use `benchmarks.far_ahead`.
"""

import argparse
import asyncio
import itertools
import json
import os
import re
import signal
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import pymysql
import pymysql.cursors
import uvloop

from benchmarks.support.reference import COLUMNS, Reference
from benchmarks.support.stored_tasks import store_tasks
from tests.mysql.reference.reference_server import server_program
from tests.sql.process_tree import list_descendants, measure_cpu_s
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import AsyncClient, NewTask
from z4sql.runtime.memory import measure_children_bytes
from z4sql.server.cluster.shards import TASKS
from z4sql.tasks.formats import model

START: Final = datetime(2030, 1, 1, tzinfo=UTC)
SPAN: Final = timedelta(days=10)
RANGE: Final = "namespace = 'bench' AND deliver_at >= '2030-01-01' AND deliver_at < '2031-01-01'"
HALF: Final = "namespace = 'bench' AND deliver_at >= '2030-01-06' AND deliver_at < '2031-01-01'"
"""A range that covers half of the namespace, so that the task counters cannot replace a scan."""
HOURS: Final = "namespace = 'bench' AND deliver_at >= '2030-01-03' AND deliver_at < '2030-01-03 03:36:00'"
"""A range that holds 15,000 of a million tasks."""
NARROW: Final = "namespace = 'bench' AND deliver_at >= '2030-01-03 00:00:00' AND deliver_at < '{until}'"
KEY: Final = "JSON_EXTRACT(metadata, '$.user_id') = 'user77@example.com'"
QUERIES: Final = {
    "10 rows": f"SELECT {COLUMNS} FROM tasks WHERE {NARROW}",
    "10 rows, one key": f"SELECT {COLUMNS} FROM tasks WHERE {NARROW} AND {KEY}",
    "top 20": f"SELECT id, deliver_at FROM tasks WHERE {RANGE} ORDER BY deliver_at LIMIT 20",
    "newest 20 of key": (
        f"SELECT id, deliver_at FROM tasks WHERE {RANGE} AND {KEY} ORDER BY deliver_at DESC LIMIT 20"
    ),
    "count": f"SELECT COUNT(*) FROM tasks WHERE {RANGE}",
    "count of key": (
        f"SELECT COUNT(*) FROM tasks WHERE {RANGE} AND JSON_EXTRACT(metadata, '$.tenant') = 'tenant7'"
    ),
    "filtered rows": f"SELECT {COLUMNS} FROM tasks WHERE {RANGE} AND {KEY}",
    "grouped by key": (
        "SELECT JSON_UNQUOTE(JSON_EXTRACT(metadata, '$.region')) AS region, COUNT(*) FROM tasks"
        f" WHERE {RANGE} GROUP BY region ORDER BY region"
    ),
    "first 20 by key": (
        f"SELECT id, metadata->>'$.user_id' FROM tasks WHERE {RANGE} ORDER BY metadata->>'$.user_id' LIMIT 20"
    ),
    "few hours by key": (
        f"SELECT metadata->>'$.region' AS region, COUNT(*) FROM tasks WHERE {HOURS} GROUP BY region"
    ),
    "grouped by state": f"SELECT state, COUNT(*) FROM tasks WHERE {RANGE} GROUP BY state",
    "half by state": f"SELECT state, COUNT(*) FROM tasks WHERE {HALF} GROUP BY state",
    "histogram": (
        "SELECT DATE_FORMAT(deliver_at, '%Y-%m-%d %H:00:00') AS hour, COUNT(*) FROM tasks"
        f" WHERE {RANGE} GROUP BY hour ORDER BY hour"
    ),
}
TARGETS: Final = {
    "filtered rows": 5.0,
    "count of key": 5.0,
    "grouped by key": 5.0,
    "grouped by state": 5.0,
    "histogram": 5.0,
}
"""The target speedup over MySQL for repeated and shifted runs."""
DASHBOARD: Final = ("count of key", "grouped by key", "grouped by state", "histogram", "10 rows")
DASHBOARDS: Final = 32
DASHBOARDS_S: Final = 20.0
NARROW_TITLES: Final = ("10 rows", "10 rows, one key", "top 20")
LATENCY_RUNS: Final = 500
MIN_REPEATS: Final = 3
MAX_REPEATS: Final = 500
REPEAT_BUDGET_MS: Final = 1_500.0
CPU_RESOLUTION_MS: Final = 10.0
"""The resolution of the kernel's CPU accounting. A run that uses less is reported as this value."""
QUIET_S: Final = 12
"""How long the SQL process must be idle, in seconds, before it counts as having applied all writes."""
QUIET_CPU_MS: Final = 50
"""The maximum CPU time, in milliseconds per second, at which the SQL process counts as idle."""
START_TIMEOUT_S: Final = 60.0
STORED_BATCH: Final = 10_000
STORED_INTERVAL: Final = timedelta(milliseconds=100)
IDLE_ROUNDS: Final = 5
IDLE_TIMEOUT_S: Final = 600.0
FROM_2030: Final = " AND deliver_at >= '2030-01-01' AND deliver_at < '2040-01-01'"
FULL: Final = f"SELECT namespace, id, deliver_at, metadata FROM tasks WHERE {RANGE}"

type Connection = pymysql.connections.Connection[pymysql.cursors.Cursor]


@dataclass(slots=True)
class Run:
    """The wall time and the server's CPU time for one run of a query."""

    wall_ms: float
    cpu_ms: float

    def __str__(self) -> str:
        return f"{self.wall_ms:8.1f} ms, CPU {self.cpu_ms:7.1f} ms"

    def format_speedup(self, other: Run) -> str:
        """Format the speedup of this run over `other`, in wall time and in CPU time."""
        return f"{other.wall_ms / self.wall_ms:9.2f} {other.cpu_ms / self.cpu_ms:8.2f}"


@dataclass(slots=True)
class Timing:
    """The measurements of one query in each situation, and the number of rows that it returns."""

    first: Run
    shifted: Run
    repeated: Run
    rows: int
    restarted: Run | None = None


@dataclass(slots=True)
class Server:
    """A server under test, with the process whose CPU time and memory are measured."""

    connect: Callable[[], Connection]
    process_id: int
    restart: Callable[[], Server]

    def cpu_ms(self) -> float:
        """Return the CPU time of the server, including that of z4's engine processes."""
        return 1000 * measure_cpu_s(self.process_id)

    def resident_mb(self) -> int:
        found = re.search(r"VmRSS:\s+(\d+)", Path(f"/proc/{self.process_id}/status").read_text())
        own_bytes = int(found[1]) << 10 if found is not None else 0
        return (own_bytes + measure_children_bytes(self.process_id, list_descendants(self.process_id))) >> 20


def task_interval(count: int) -> timedelta:
    return SPAN / count


def build_queries(count: int) -> dict[str, str]:
    """Return the queries by title, with a narrow range that holds ten of `count` tasks."""
    until = datetime(2030, 1, 3) + 10 * task_interval(count)
    return {name: query.replace("{until}", f"{until}") for name, query in QUERIES.items()}


def build_tasks(numbers: Iterable[int], interval: timedelta) -> Iterator[NewTask]:
    for n in numbers:
        at = START + n * interval
        yield NewTask(namespace="bench", deliver_at=at, metadata=build_metadata(n), payload=b"x" * 60)


def build_arguments(n: int) -> bytes:
    """Return a payload of 60 bytes with two arguments, whose values differ between neighboring tasks."""
    return json.dumps({"email": f"customer{n}@example.com", "order": n}).encode().ljust(60)


def build_metadata(n: int) -> dict[str, str]:
    return {
        "region": ("us-east-1", "eu-west-1", "ap-south-1")[n % 3],
        "tenant": f"tenant{n % 50}",
        "user_id": f"user{n % 5000}@example.com",
    }


async def create_tasks(endpoint: str, source: Iterator[NewTask]) -> None:
    async with AsyncClient(endpoint, rpc_timeout=60) as client:

        async def create_batches() -> None:
            while batch := [task for _, task in zip(range(500), source, strict=False)]:
                await client.create_many(batch)

        await asyncio.gather(*(create_batches() for _ in range(4)))


def distinct_queries(count: int) -> Iterator[str]:
    """Yield queries that each select a different range of ten rows."""
    for n in range(LATENCY_RUNS):
        since = datetime(2030, 1, 4) + n * task_interval(count)
        yield (
            f"SELECT {COLUMNS} FROM tasks WHERE namespace = 'bench' AND deliver_at >= '{since}'"
            f" AND deliver_at < '{since + 10 * task_interval(count)}'"
        )


def build_mysql_rows(numbers: Iterable[int], interval: timedelta) -> Iterator[tuple[str, ...]]:
    for n in numbers:
        at = (START + n * interval).strftime("%Y-%m-%d %H:%M:%S.%f")
        yield "bench", f"{n:026d}", at, json.dumps(build_metadata(n)), "x" * 60, "scheduled"


def run_once(server: Server, connection: Connection, query: str) -> tuple[Run, int]:
    """Run a query once, and return its timing and its number of rows."""
    cpu_before_ms = server.cpu_ms()
    with connection.cursor() as cursor:
        started = time.perf_counter()
        cursor.execute(query)
        rows = len(cursor.fetchall())
        wall_ms = (time.perf_counter() - started) * 1000
        return Run(wall_ms, max(server.cpu_ms() - cpu_before_ms, CPU_RESOLUTION_MS)), rows


def measure_query(server: Server, connection: Connection, query: str) -> Timing:
    """Measure the first, shifted and repeated runs of a query."""
    first, rows = run_once(server, connection, query)
    shifted = run_repeatedly(
        server, connection, (shift_range_end(query, n) for n in itertools.count(1)), rows
    )
    repeated = run_repeatedly(server, connection, itertools.repeat(query), rows)
    return Timing(first, shifted, repeated, rows)


def run_repeatedly(server: Server, connection: Connection, queries: Iterator[str], rows: int) -> Run:
    """Run several queries, and return the median wall time and the mean CPU time."""
    times_ms: list[float] = []
    cpu_before_ms = server.cpu_ms()
    while len(times_ms) < MIN_REPEATS or (len(times_ms) < MAX_REPEATS and sum(times_ms) < REPEAT_BUDGET_MS):
        query = next(queries)
        run, found = run_once(server, connection, query)
        assert found == rows, f"expected {rows} rows, got {found}: {query}"
        times_ms.append(run.wall_ms)
    cpu_ms = max(server.cpu_ms() - cpu_before_ms, CPU_RESOLUTION_MS)
    return Run(statistics.median(times_ms), cpu_ms / len(times_ms))


def shift_range_end(query: str, microseconds: int) -> str:
    """Return `query` with a range that ends `microseconds` earlier. It still selects the same tasks."""
    head, found, tail = re.split(r"(?<=deliver_at < ')([^']+)", query, maxsplit=1)
    return f"{head}{datetime.fromisoformat(found) - timedelta(microseconds=microseconds)}{tail}"


def measure_streaming(server: Server, query: str) -> str:
    """Stream the whole result of a query, and report the row rate and the server's memory growth."""
    before_mb = peak_mb = server.resident_mb()
    cpu_before_ms, started, rows = server.cpu_ms(), time.perf_counter(), 0
    with server.connect() as connection, connection.cursor(pymysql.cursors.SSCursor) as cursor:
        cursor.execute(query)
        while found := cursor.fetchmany(20_000):
            rows += len(found)
            peak_mb = max(peak_mb, server.resident_mb())
    elapsed_s = time.perf_counter() - started
    cpu_us = (server.cpu_ms() - cpu_before_ms) * 1000 / max(rows, 1)
    return (
        f"{rows} rows  {rows / elapsed_s:10.0f} rows/s  CPU {cpu_us:5.2f} us/row  +{peak_mb - before_mb} MB"
    )


def measure_dashboards(server: Server, panels: list[str], *, shifted: bool) -> str:
    """Report throughput and latency while `DASHBOARDS` concurrent clients run each panel's query twice.

    The clients stop after `DASHBOARDS_S` seconds. If `shifted` is True, each range ends at a different time.
    """
    latencies_ms: list[float] = []
    failures: list[Exception] = []

    def run_client(client: int) -> None:
        try:
            with server.connect() as connection, connection.cursor() as cursor:
                for number in range(client, client + 2 * len(panels)):
                    if time.perf_counter() - started_s > DASHBOARDS_S:
                        return
                    panel = panels[number % len(panels)]
                    panel = shift_range_end(panel, client * len(panels) + number) if shifted else panel
                    started = time.perf_counter()
                    cursor.execute(panel)
                    cursor.fetchall()
                    latencies_ms.append((time.perf_counter() - started) * 1000)
        except Exception as error:
            failures.append(error)

    cpu_before_ms, started_s = server.cpu_ms(), time.perf_counter()
    threads = [threading.Thread(target=run_client, args=(client,)) for client in range(DASHBOARDS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not failures, failures[0]
    latencies_ms.sort()
    elapsed_s = time.perf_counter() - started_s
    cpu_ms = (server.cpu_ms() - cpu_before_ms) / len(latencies_ms)
    return (
        f"{len(latencies_ms) / elapsed_s:8.1f} queries/s  p50 {latencies_ms[len(latencies_ms) // 2]:8.0f} ms"
        f"  p99 {latencies_ms[len(latencies_ms) * 99 // 100]:8.0f} ms  CPU {cpu_ms:8.1f} ms/query"
    )


def measure(server: Server, count: int, name: str) -> dict[str, Timing]:
    queries = build_queries(count)
    time.sleep(QUIET_S)
    print(f"{name:<8} memory             {server.resident_mb()} MB")
    with server.connect() as connection:
        found = {}
        for title, query in queries.items():
            timing = found[title] = measure_query(server, connection, query)
            runs = f"first {timing.first}   shifted {timing.shifted}   repeated {timing.repeated}"
            print(f"{name:<8} {title:<18} {runs}   {timing.rows} rows", flush=True)
        print(
            f"{name:<8} 10 rows, distinct  {measure_latency(server, connection, distinct_queries(count))}",
            flush=True,
        )
    print(f"{name:<8} full result        {measure_streaming(server, FULL)}", flush=True)
    panels = [queries[title] for title in DASHBOARD]
    for title, shifted in (("dashboards", False), ("shifted panels", True)):
        report = measure_dashboards(server, panels, shifted=shifted)
        print(f"{name:<8} {DASHBOARDS} {title:<15} {report}", flush=True)
    print(f"{name:<8} memory             {server.resident_mb()} MB", flush=True)
    for title, query in queries.items():
        server = server.restart()
        with server.connect() as connection:
            found[title].restarted, rows = run_once(server, connection, query)
        assert rows == found[title].rows, f"expected {found[title].rows} rows, got {rows}: {query}"
        print(f"{name:<8} {title:<18} restarted {found[title].restarted}", flush=True)
    return found


def measure_z4(directory: Path, count: int) -> dict[str, Timing]:
    with LocalCluster(directory, free_ports(3)) as cluster:
        cluster.form()
        uvloop.run(
            create_tasks(cluster.peers[0].service_address, build_tasks(range(count), task_interval(count)))
        )
        server = z4_server(cluster)
        wait_for_last_task(server, START + (count - 1) * task_interval(count))
        wait_until_quiet(server)
        return measure(server, count, "z4")


def z4_server(cluster: LocalCluster) -> Server:
    port = cluster.peers[0].ports.sql

    def connect() -> Connection:
        return pymysql.connect(host="127.0.0.1", port=port, user="root", database="z4")

    peer_id = cluster.peers[0].pid
    children = map(int, Path(f"/proc/{peer_id}/task/{peer_id}/children").read_text().split())
    (process_id,) = (one for one in children if b"z4sql.sql" in Path(f"/proc/{one}/cmdline").read_bytes())
    server = Server(connect, process_id, lambda: restart_sql_process(cluster, server))
    return server


def restart_sql_process(cluster: LocalCluster, server: Server) -> Server:
    """Kill the SQL process, and return its replacement as soon as that serves queries."""
    os.kill(server.process_id, signal.SIGKILL)
    deadline = time.monotonic() + START_TIMEOUT_S
    while True:
        try:
            with server.connect() as connection, connection.cursor() as cursor:
                cursor.execute("SELECT COUNT(*) FROM namespaces")
            return z4_server(cluster)
        except pymysql.err.OperationalError:
            if time.monotonic() > deadline:
                raise
        time.sleep(0.02)


def wait_for_last_task(server: Server, last: datetime) -> None:
    """Wait until queries return the most recently created task, which is due at `last`."""
    with server.connect() as connection, connection.cursor() as cursor:
        cursor.execute("SET SESSION z4_consistency = 'linearizable'")
        cursor.execute("SELECT MAX(deliver_at) FROM tasks WHERE namespace = 'bench'" + FROM_2030)
        ((found,),) = cursor.fetchall()
        assert found >= last.replace(tzinfo=None) - timedelta(milliseconds=1), f"expected {last}, got {found}"


def wait_until_quiet(server: Server) -> None:
    """Wait until the SQL process has applied all writes, and print the CPU time that it has used.

    That is assumed once the process has been nearly idle for `QUIET_S` seconds.
    """
    quiet_s, cpu_ms = 0, server.cpu_ms()
    while quiet_s < QUIET_S:
        time.sleep(1)
        before_ms, cpu_ms = cpu_ms, server.cpu_ms()
        quiet_s = quiet_s + 1 if cpu_ms - before_ms <= QUIET_CPU_MS else 0
    print(f"{'z4':<6} {'startup and background work':<32} {cpu_ms / 1000:8.1f} s of CPU", flush=True)


def measure_stored(directory: Path, count: int, *, z4_only: bool) -> None:
    """Measure narrow queries with a tenth of `count` tasks stored, and again with all of them."""
    initial_count = count // 10
    interval, parts = task_interval(initial_count), (range(initial_count), range(initial_count, count))
    with LocalCluster(directory, free_ports(3)) as cluster:
        cluster.form()
        for numbers in parts:
            uvloop.run(create_tasks(cluster.peers[0].service_address, build_tasks(numbers, interval)))
            server = z4_server(cluster)
            wait_for_last_task(server, START + (numbers.stop - 1) * interval)
            measure_narrow(server, initial_count, f"z4       {numbers.stop:>9} stored")
    found = None if z4_only else server_program()
    if found is None:
        return
    reference = Reference(found, directory)
    try:
        reference.create()
        for numbers in parts:
            reference.load(build_mysql_rows(numbers, interval), directory)
            measure_narrow(mysql_server(reference), initial_count, f"{'MySQL':<8} {numbers.stop:>9} stored")
    finally:
        reference.stop()


def measure_narrow(server: Server, count: int, title: str) -> None:
    """Measure narrow queries on a server that has `count` tasks within `SPAN`."""
    queries = build_queries(count)
    with server.connect() as connection:
        for name in NARROW_TITLES:
            shifted = (shift_range_end(queries[name], n) for n in range(1, LATENCY_RUNS + 1))
            print(f"{title}  {name:<18} {measure_latency(server, connection, shifted)}", flush=True)
    print(f"{title}  memory {server.resident_mb()} MB", flush=True)


def measure_latency(server: Server, connection: Connection, queries: Iterable[str]) -> str:
    """Report the median and 99th percentile latency and the mean CPU time of `LATENCY_RUNS` queries."""
    latencies_ms, cpu_before_ms = [], server.cpu_ms()
    with connection.cursor() as cursor:
        for query in queries:
            started = time.perf_counter()
            cursor.execute(query)
            cursor.fetchall()
            latencies_ms.append((time.perf_counter() - started) * 1000)
    latencies_ms.sort()
    cpu_ms = (server.cpu_ms() - cpu_before_ms) / LATENCY_RUNS
    return (
        f"p50 {latencies_ms[LATENCY_RUNS // 2]:6.2f} ms  p99 {latencies_ms[LATENCY_RUNS * 99 // 100]:6.2f} ms"
        f"  CPU {cpu_ms:5.2f} ms"
    )


def measure_mysql(directory: Path, count: int) -> tuple[str, dict[str, Timing]]:
    """Return the name of the reference server and its timings, which are empty if it is not installed."""
    found = server_program()
    if found is None:
        print("MySQL is not installed, so the comparison is skipped")
        return "", {}
    reference = Reference(found, directory)
    try:
        reference.create()
        reference.load(build_mysql_rows(range(count), task_interval(count)), directory)
        return "MySQL", measure(mysql_server(reference), count, "MySQL")
    finally:
        reference.stop()


def mysql_server(reference: Reference) -> Server:
    def restart() -> Server:
        reference.restart()
        return mysql_server(reference)

    return Server(reference.connect, reference.process_id, restart)


def print_comparison(z4_timings: dict[str, Timing], name: str, other: dict[str, Timing]) -> None:
    titles = [f"{title:>9} {'by CPU':>8}" for title in ("restarted", "first", "shifted", "repeated")]
    print(f"\n{f'speedup over {name}':<26} {' '.join(titles)}")
    for title, timing in z4_timings.items():
        baseline = other.get(title)
        if baseline is None or timing.restarted is None or baseline.restarted is None:
            continue
        assert baseline.rows == timing.rows, f"{title}: {name} has {baseline.rows} rows, z4 has {timing.rows}"
        line = " ".join(
            (
                timing.restarted.format_speedup(baseline.restarted),
                timing.first.format_speedup(baseline.first),
                timing.shifted.format_speedup(baseline.shifted),
                timing.repeated.format_speedup(baseline.repeated),
            )
        )
        line = f"{title:<26} {line}"
        if title in TARGETS:
            runs = ((baseline.shifted, timing.shifted), (baseline.repeated, timing.repeated))
            ratio = min(mysql.cpu_ms / max(z4.cpu_ms, 0.01) for mysql, z4 in runs)
            line += f"   target {TARGETS[title]:.0f}: {'met' if ratio >= TARGETS[title] else 'MISSED'} by CPU"
        print(line)


def measure_idle(directory: Path, count: int) -> None:
    """Measure the first narrow query on a single idle peer that stores `count` tasks.

    If `directory` holds the peer of an earlier run, its tasks are reused.
    """
    with LocalCluster(directory, free_ports(1)) as cluster:
        (peer,) = cluster.peers
        peer.environment["Z4_SQL_IDLE_AFTER"] = "1s"
        if not peer.directory.exists():
            fill_peer(cluster, count)
        cluster.form()
        server = z4_server(cluster)
        assert peer.pid is not None
        peer_process = replace(server, process_id=peer.pid)
        with server.connect() as connection:
            for number in range(IDLE_ROUNDS):
                wait_until_idle(peer.log, number + 1)
                # New tasks give the peer something to flush when it creates the checkpoint.
                new_tasks = build_tasks(range(count, count + STORED_BATCH), STORED_INTERVAL)
                uvloop.run(create_tasks(peer.service_address, new_tasks))
                since = START.replace(tzinfo=None) + (count * number // IDLE_ROUNDS) * STORED_INTERVAL
                query = (
                    f"SELECT {COLUMNS} FROM tasks WHERE namespace = 'bench' AND deliver_at >= '{since}'"
                    f" AND deliver_at < '{since + 10 * STORED_INTERVAL}'"
                )
                cpu_before_ms = peer_process.cpu_ms()
                first, rows = run_once(server, connection, query)
                peer_ms = peer_process.cpu_ms() - cpu_before_ms
                assert rows == 10, f"expected 10 rows, got {rows}: {query}"
                warm, _ = run_once(server, connection, shift_range_end(query, 1))
                print(f"{count} stored   idle {first}, peer CPU {peer_ms:5.0f} ms   warm {warm}", flush=True)


def fill_peer(cluster: LocalCluster, count: int) -> None:
    """Initialize the only peer of `cluster`, stop it, and write `count` tasks directly into its state."""
    (peer,) = cluster.peers
    cluster.form()
    cluster.stop()
    (state,) = (peer.directory / "db").glob(f"state-{TASKS}-*")
    start_us, interval_us = int(START.timestamp()) * 1_000_000, STORED_INTERVAL // timedelta(microseconds=1)
    batch = [
        model.NewTask("bench", build_metadata(n), build_arguments(n), start_us + n * interval_us)
        for n in range(STORED_BATCH)
    ]
    started_s, cpu_before_s = time.perf_counter(), time.process_time()
    store_tasks(state, batch, count // STORED_BATCH, STORED_BATCH * interval_us)
    elapsed_s, cpu_s = time.perf_counter() - started_s, time.process_time() - cpu_before_s
    print(f"stored {count} tasks in {elapsed_s:.0f} s, CPU {cpu_s:.0f} s", flush=True)


def wait_until_idle(log: Path, times: int) -> None:
    """Wait until the SQL replica has become idle `times` times since the peer last started."""
    deadline = time.monotonic() + IDLE_TIMEOUT_S
    while log.read_text().rpartition("peer_started")[2].count("sql_replica_idle") < times:
        assert time.monotonic() < deadline, f"the SQL replica did not become idle: see {log}"
        time.sleep(0.5)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--tasks", type=int, default=1_000_000, help="number of tasks (default: %(default)s)")
    parser.add_argument("--z4-only", action="store_true", help="skip the comparison with MySQL")
    parser.add_argument("--stored", type=int, metavar="N", help="measure only narrow queries, with N tasks")
    parser.add_argument(
        "--idle-stored",
        type=int,
        metavar="N",
        help=f"measure only the first query on an idle peer with N tasks, a multiple of {STORED_BATCH}",
    )
    parser.add_argument(
        "--directory",
        type=Path,
        help="data directory, which --idle-stored reuses in later runs (default: a temporary directory)",
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="z4-bench-") as temporary:
        directory = options.directory or Path(temporary)
        if options.idle_stored:
            measure_idle(directory, options.idle_stored)
        elif options.stored:
            measure_stored(directory, options.stored, z4_only=options.z4_only)
        else:
            timings = measure_z4(directory, options.tasks)
            name, reference = ("", {}) if options.z4_only else measure_mysql(directory, options.tasks)
            print_comparison(timings, name, reference)


if __name__ == "__main__":
    main()
