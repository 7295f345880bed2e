"""Compares troubleshooting queries in z4 and PostgreSQL, on the same tasks in 100 namespaces.

Half of the tasks are done, 45% wait, and 5% have failed with a traceback. Both servers have their default
settings, and their files are in the page cache. Each query is measured in these situations:

- cold: The first query. z4 has just started, and has cached nothing. PostgreSQL has no index yet.
- warm: The median of three runs with moving time bounds, after both servers have built their indexes.
- during writes: The median of five runs one second apart, while each server creates and finishes 200 tasks
  per second in the ten largest namespaces.
- idle restart: The first query after z4 was restarted while its SQL replica was idle. To reach that state
  sooner, the process before the restart runs with a short ``Z4_SQL_IDLE_AFTER``.
- next three: The median of the three runs that follow that query.

The done tasks finished in the last day. With ``--finished-days 30``, they are spread over a month, and the
queries must skip most of them.

With ``--aged``, one z4 peer instead runs the statements of an incident on the tasks of ``bench-far-ahead``,
with a full history of changes, and 6% more tasks that have finished or failed. The statements run in order,
three times each, so a first run can use the columns that an earlier statement has cached.
"""

import argparse
import itertools
import random
import shutil
import statistics
import struct
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple

import grpc
import psycopg

from benchmarks.apps.servers import start_postgresql
from benchmarks.mysql import Connection, wait_until_idle, wait_until_quiet, z4_server
from benchmarks.support.aged_store import CHARGES, AgedStore
from benchmarks.support.releases import CURRENT, add_release_argument
from benchmarks.support.stored_tasks import edit_state
from raftcore import Batch, Store
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import Client, NewTask
from z4sql.proto.fields import Extra
from z4sql.proto.z4_pb2 import ClusterInfo
from z4sql.server.cluster.shards import TASKS
from z4sql.sql.catalog.help_topics import FIND_TASKS
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.events import EventKind
from z4sql.tasks.formats.failures import add_failure
from z4sql.tasks.formats.keys import COUNTER, SEARCH_STATE_KEY, TASK, encode_suffix, namespace_prefix
from z4sql.tasks.formats.record import NONE, STATE_NAMES, Record, State, new_record

NAMESPACES: Final = [f"shop.function_{number:02}" for number in range(100)]
HOUR_US: Final = 3_600_000_000
TRACEBACK: Final = "".join(f'  File "/srv/shop/module{n}.py", line {37 * n}, in call{n}\n' for n in range(40))
LAST_DAY: Final = "WHERE namespace LIKE 'shop.%' AND deliver_at > NOW() - INTERVAL '1' DAY"
SEARCH: Final = f"SELECT namespace, state, payload FROM tasks {LAST_DAY} AND "
FAILURES: Final = (
    "SELECT fingerprint, COUNT(*), MIN(error), COUNT(DISTINCT worker)"
    f" FROM task_failures {LAST_DAY} GROUP BY 1"
)
RUN_TIMES: Final = (
    "SELECT {}, COUNT(*), PERCENTILE_CONT(0.95) WITHIN GROUP (ORDER BY duration_ms)"
    f" FROM tasks {LAST_DAY} GROUP BY 1"
)


class Query(NamedTuple):
    """A statement for each server, and the indexes of the result columns that must be equal."""

    z4: str
    postgresql: str
    compared: tuple[int, ...] = (0, 1)


QUERIES: Final = {
    "README's statement": Query(
        FIND_TASKS.format(value="Customer77@Example.com"),
        "SELECT namespace, NULL AS id, namespace, COALESCE(payload, metadata), state, deliver_at FROM tasks"
        """ WHERE payload @> '{"email": "customer77@example.com"}' ORDER BY state = 'done', deliver_at""",
        compared=(0, 4),
    ),
    "Click on the view": Query(
        "SELECT * FROM all_tasks LIMIT 200", "SELECT * FROM tasks LIMIT 200", compared=()
    ),
    "Find a customer": Query(
        SEARCH + "'customer77@example.com' MEMBER OF (argument_values)",
        SEARCH + """payload @> '{"email": "customer77@example.com"}'""",
    ),
    "Group failures": Query(FAILURES, FAILURES),
    "Run times by name": Query(RUN_TIMES.format("task_name"), RUN_TIMES.format("namespace")),
}
"""For the README's statement, PostgreSQL finds the same tasks without explaining them."""
INCIDENT: Final = {
    "Counts by namespace and state": "SELECT namespace, state, COUNT(*) FROM all_tasks GROUP BY 1, 2",
    "The README's search": FIND_TASKS.format(value="customer77@example.com"),
    "200 leased tasks from `all_tasks`": "SELECT * FROM all_tasks WHERE state = 'leased' LIMIT 200",
    "200 rows of `dead`": "SELECT * FROM dead LIMIT 200",
    "Failures by cause": "SELECT fingerprint, ANY_VALUE(error), COUNT(*) FROM recent_failures GROUP BY 1",
    "The 20 newest tasks": "SELECT * FROM all_tasks ORDER BY created_at DESC LIMIT 20",
    "Counts by task name and state": "SELECT task_name, state, COUNT(*) FROM all_tasks GROUP BY 1, 2",
    "A search with `LIKE`": "SELECT id, value, input FROM search WHERE value LIKE 'customer77@%' LIMIT 20",
}
LEASED_TASKS: Final = 200
TABLES: Final = """
    DROP TABLE IF EXISTS tasks, task_failures;
    CREATE UNLOGGED TABLE tasks (
        namespace text, deliver_at timestamptz, state text, metadata jsonb, payload jsonb, duration_ms int);
    CREATE UNLOGGED TABLE task_failures (
        namespace text, deliver_at timestamptz, fingerprint text, error text, worker text, traceback text)
"""
INDEXES: Final = (
    "CREATE INDEX ON tasks USING gin (payload jsonb_path_ops); CREATE INDEX ON task_failures (deliver_at)"
)


class Task(NamedTuple):
    due_us: int
    state: State
    metadata: str
    payload: str
    duration_ms: int | None
    worker: str
    fingerprint: str
    error: str

    def encode(self) -> bytes:
        """Return the record that z4 stores for this task."""
        data = new_record(
            created_at_us=self.due_us,
            due_us=self.due_us,
            metadata_text=self.metadata.encode(),
            payload=self.payload.encode(),
            request_id=b"",
        )
        if self.duration_ms is None:
            return data
        record, finished_us = Record(data), self.due_us + 1_000 * self.duration_ms
        record.attempts, record.last_attempt_at_us, record.lease_owner = 1, self.due_us, self.worker.encode()
        record.add_event(EventKind.LEASED, self.due_us, record.lease_owner)
        if self.state is State.DEAD:
            error, traceback = self.error.encode(), TRACEBACK.encode()
            add_failure(record, error, traceback, pb.Failure(fingerprint=self.fingerprint), finished_us)
            record.last_error, record.extras[Extra.TRACEBACK] = error, traceback
        record.add_event(
            EventKind.DEAD if record.last_error else EventKind.ACKED, finished_us, record.last_error
        )
        record.state, record.finished_at_us = self.state, finished_us
        record.next_attempt_at_us, record.lease_owner = NONE, b""
        return record.encode()


def generate_tasks(count: int, customers: int, finished_days: int, choose: random.Random) -> Iterator[Task]:
    now_us = time.time_ns() // 1_000
    for number, state in enumerate(
        choose.choices((State.DONE, State.SCHEDULED, State.DEAD), (50, 45, 5), k=count)
    ):
        email, key = f"customer{choose.randrange(customers)}@example.com", choose.randbytes(16).hex()
        hours = {State.DONE: (4 - 24 * finished_days, 0), State.SCHEDULED: (3, 8_760), State.DEAD: (-3, -1)}
        due_h = choose.uniform(*hours[state])
        # No task may leave the last day while the benchmark runs.
        due_h -= 4 * (due_h < -20)
        yield Task(
            now_us + int(due_h * HOUR_US),
            state,
            f'{{"traceparent": "00-{key[::-1]}-{key[::2]}-01"}}',
            f'{{"email":"{email}","order_id":"{key}","amount_cents":{number % 9_973},"locale":"en"}}',
            None if state is State.SCHEDULED else int(key[:3], 16),
            f"worker-{number % 20}:8/2030.1",
            f"{0 if number % 10 else number % 400:016x}",
            f"ProviderError: request {key} for {email} was refused",
        )


def load(store: Store, cursor: psycopg.Cursor[Any], count: int, finished_days: int) -> None:
    """Write the same tasks to both servers. The sizes of the namespaces follow Zipf's law."""
    cursor.execute(TABLES)
    sequences = itertools.count(1 << 50)  # Later tasks must not get the same numbers.
    choose, weights = random.Random(1), [1 / rank for rank, _ in enumerate(NAMESPACES, 1)]
    for name, weight in zip(NAMESPACES, weights, strict=True):
        tasks = sorted(
            generate_tasks(round(count * weight / sum(weights)), count // 25, finished_days, choose)
        )
        batch, space, failures = Batch(), namespace_prefix(name.encode()), []
        with cursor.copy("COPY tasks FROM STDIN") as copy:
            for task in tasks:
                batch.put(TASK + space + encode_suffix(task.due_us, next(sequences)), task.encode())
                due = datetime.fromtimestamp(task.due_us / 1e6, UTC)
                copy.write_row(
                    (name, due, STATE_NAMES[task.state], task.metadata, task.payload, task.duration_ms)
                )
                if task.state is State.DEAD:
                    failures.append((name, due, task.fingerprint, task.error, task.worker, TRACEBACK))
        with cursor.copy("COPY task_failures FROM STDIN") as copy:
            for row in failures:
                copy.write_row(row)
        counts = Counter(task.state for task in tasks)
        batch.put(COUNTER + space, b"".join(struct.pack("<Q", counts[state]) for state in State))
        batch.delete(SEARCH_STATE_KEY)  # The peer then indexes the tasks in the background.
        store.write(batch)
        store.flush()
    cursor.execute("VACUUM ANALYZE")


def wait_until_indexed(address: str) -> None:
    with grpc.insecure_channel(address) as channel:
        get_info = channel.unary_unary("/z4.Admin/GetClusterInfo", None, ClusterInfo.FromString)
        while not (info := get_info(b"")).HasField("search_index") or info.search_index.missing_tasks:
            time.sleep(1)


@contextmanager
def write_tasks(address: str, postgresql_url: str) -> Iterator[None]:
    """Create and finish the same tasks on both servers, ten times per second, within the context."""
    stopped, names, payload = threading.Event(), NAMESPACES[:10] * 2, '{"email":"live@example.com"}'
    insert = "INSERT INTO tasks SELECT unnest(%s::text[]), NOW(), 'scheduled', '{}', %s RETURNING ctid"
    finish = "UPDATE tasks SET state = 'done', duration_ms = 1 WHERE ctid = ANY(%s::tid[])"

    def write() -> None:
        with (
            Client(address) as client,
            client.consume(NAMESPACES[:10], prefetch=len(names)) as deliveries,
            psycopg.connect(postgresql_url, autocommit=True) as connection,
        ):
            next_s = time.monotonic()
            while not stopped.wait((next_s := next_s + 0.1) - time.monotonic()):
                client.create_many([NewTask(name, payload=payload.encode()) for name in names])
                for delivery in islice(deliveries, len(names)):
                    delivery.ack()
                rows = connection.execute(insert, (names, payload)).fetchall()
                connection.execute(finish, ([ctid for (ctid,) in rows],))

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        try:
            yield
        finally:
            stopped.set()
        writing.result()


def compare(
    cluster: LocalCluster,
    postgresql: psycopg.Cursor[Any],
    title: str,
    situation: str,
    runs: int = 1,
    *,
    has_writes: bool = False,
) -> None:
    """Print the median time of a query on both servers, and check that their results agree.

    If `has_writes` is True, the results may differ, and each run waits for a second of writes.
    """
    query, medians_s, results = QUERIES[title], [], []
    with z4_server(cluster).connect() as connection:
        connection.query("SELECT COUNT(*) FROM namespaces")
        cursors: tuple[Any, ...] = connection.cursor(), postgresql
        for cursor, sql in zip(cursors, (query.z4, query.postgresql), strict=True):
            times_s = []
            for _ in range(runs):
                time.sleep(1 if has_writes else 0)
                started_s = time.perf_counter()
                cursor.execute(sql)
                results.append(sorted([row[at] for at in query.compared] for row in cursor.fetchall()))
                times_s.append(time.perf_counter() - started_s)
            medians_s.append(statistics.median(times_s))
    assert all(rows and (has_writes or rows == results[0]) for rows in results), (
        f"the results differ: {title}"
    )
    print(
        f"{title:<20}{situation:<15}z4 {medians_s[0]:7.3f} s   PostgreSQL {medians_s[1]:7.3f} s", flush=True
    )


def measure(
    cluster: LocalCluster, postgresql: psycopg.Cursor[Any], postgresql_url: str, options: argparse.Namespace
) -> None:
    (peer,) = cluster.peers
    cluster.form()
    with Client(peer.service_address) as client:
        for name in NAMESPACES:
            client.namespaces.set(name, max_attempts=1)
    cluster.stop()
    with closing(Store.open(next(peer.directory.glob(f"db/state-{TASKS}-*")), wal=False)) as store:
        load(store, postgresql, options.tasks, options.finished_days)
    cluster.form()
    wait_until_indexed(peer.service_address)
    for title in QUERIES:
        cluster.stop()
        shutil.rmtree(peer.directory / "db" / "sql")
        cluster.form()
        compare(cluster, postgresql, title, "cold")
    postgresql.execute(INDEXES)
    wait_until_quiet(z4_server(cluster))
    for title in QUERIES:
        compare(cluster, postgresql, title, "warm", runs=3)
    with write_tasks(peer.service_address, postgresql_url):
        for title in QUERIES:
            compare(cluster, postgresql, title, "during writes", runs=5, has_writes=True)
    cluster.stop()
    peer.environment["Z4_SQL_IDLE_AFTER"] = "1s"
    cluster.form()
    wait_until_idle(peer.log, 1)
    cluster.stop()
    del peer.environment["Z4_SQL_IDLE_AFTER"]
    cluster.form()
    compare(cluster, postgresql, next(iter(QUERIES)), "idle restart")
    compare(cluster, postgresql, next(iter(QUERIES)), "next three", runs=3)


def measure_aged(cluster: LocalCluster, tasks: int) -> None:
    """Print the times of the `INCIDENT` statements as a Markdown table."""
    (peer,) = cluster.peers
    cluster.form()
    wait_until_indexed(peer.service_address)
    cluster.stop()
    shutil.rmtree(peer.directory / "db" / "sql", ignore_errors=True)
    with edit_state(next(peer.directory.glob(f"db/state-{TASKS}-*"))) as machine:
        AgedStore(machine).fill(tasks)
    cluster.form()
    with Client(peer.service_address) as client, client.consume(CHARGES, prefetch=LEASED_TASKS) as deliveries:
        client.create_many([NewTask(CHARGES)] * LEASED_TASKS)
        leased = list(islice(deliveries, LEASED_TASKS))
        wait_until_quiet(z4_server(cluster))
        print("| Statement | First run | Faster of the next two |\n|---|--:|--:|")
        with z4_server(cluster).connect() as connection:
            connection.query("SELECT COUNT(*) FROM namespaces")
            for title, sql in INCIDENT.items():
                first_ms, *later_ms = (time_query_ms(connection, sql) for _ in range(3))
                print(f"| {title} | {first_ms:,.0f} ms | {min(later_ms):,.0f} ms |", flush=True)
        for delivery in leased:
            delivery.ack()


def time_query_ms(connection: Connection, sql: str) -> float:
    started_s = time.perf_counter()
    rows = connection.cursor().execute(sql)
    assert rows, f"the query has no rows: {sql}"
    return (time.perf_counter() - started_s) * 1_000


@contextmanager
def create_cluster() -> Iterator[LocalCluster]:
    with (
        tempfile.TemporaryDirectory(prefix="z4-bench-") as directory,
        LocalCluster(Path(directory), free_ports(1)) as cluster,
    ):
        yield cluster


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--tasks", type=int, default=2_000_000, help="number of tasks (default: %(default)s)")
    parser.add_argument(
        "--finished-days", type=int, default=1, help="days over which tasks have finished (default: 1)"
    )
    parser.add_argument("--aged", action="store_true", help="measure only z4, on an aged store")
    add_release_argument(parser)
    options = parser.parse_args()
    if options.aged:
        if options.releases or options.finished_days != 1:
            parser.error("--aged accepts no other option than --tasks")
        with create_cluster() as cluster:
            measure_aged(cluster, options.tasks)
        return
    with start_postgresql(1) as servers, psycopg.connect(servers.url, autocommit=True) as connection:
        for release in (CURRENT, *options.releases):
            print(release.name, flush=True)
            with create_cluster() as cluster:
                cluster.peers[0].environment |= release.environment
                measure(cluster, connection.cursor(), servers.url, options)


if __name__ == "__main__":
    main()
