"""Measures how long z4 and MySQL take to find one user's tasks among ten million tasks.

``python -m benchmarks.search [--tasks N] [--z4-only] [--directory PATH]``

The queries cover all namespaces and all delivery times. z4 uses its search index, and MySQL uses an index on
a generated column that holds the user ID. z4 also searches for a value in the tasks' arguments.

The goal is for z4 to respond within 30 ms, and within 0.5 s to the first query after a restart. The files of
both servers remain in the operating system's page cache during a restart.

To avoid creating the tasks again, pass ``--directory`` with the data directory of an earlier run of this
benchmark or of ``benchmarks.mysql --idle-stored``.
"""

from __future__ import annotations

import argparse
import itertools
import json
import statistics
import tempfile
import time
from datetime import datetime
from pathlib import Path
from typing import Final

import uvloop

from benchmarks.mysql import (
    QUIET_S,
    START,
    STORED_BATCH,
    STORED_INTERVAL,
    Server,
    build_mysql_rows,
    create_tasks,
    fill_peer,
    mysql_server,
    run_once,
    shift_range_end,
    wait_until_idle,
    z4_server,
)
from benchmarks.support.reference import Reference
from tests.sql.reference.reference_server import server_program
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import NewTask

NAMESPACES: Final = ("bench", "emails", "invoices")
USER: Final = f"ana{time.time_ns()}@example.com"
"""A user who is new in each run, so that a reused directory holds no earlier tasks of that user."""
EMAIL: Final = f"to.{USER}"
USER_TASKS: Final = 30
SELECT: Final = (
    f"SELECT namespace, id, state, deliver_at FROM tasks WHERE namespace IN {NAMESPACES}"
    " AND deliver_at >= '1970-01-01' AND deliver_at < '9999-01-01' AND "
)
ONE_USER: Final = f"{SELECT}metadata->>'$.user_id' = '{USER}'"
QUERIES: Final = {
    "one user": ONE_USER,
    "unknown user": f"{SELECT}metadata->>'$.user_id' = 'unknown@example.com'",
    "1 task in 5,000": f"{SELECT}metadata->>'$.user_id' = 'user77@example.com'",
}
FIND: Final = (
    f"""{SELECT}(keywords LIKE '%"{USER}"%' COLLATE utf8mb4_0900_ai_ci"""
    f" OR request_id = '{USER}' OR unique_key = '{USER}') ORDER BY deliver_at DESC, id DESC LIMIT 51"
)
"""A query like the one that the console's Find box sends. MySQL cannot use its index for this query."""
BY_ARGUMENT: Final = {
    "one argument": f"{SELECT}'{EMAIL}' MEMBER OF (argument_values)",
    "one argument by its path": f"{SELECT}payload_json->>'$.email' = '{EMAIL}'",
    "one argument, console's Find": FIND.replace(USER, EMAIL),
}
"""Searches for a value that only the payloads of `USER`'s tasks contain. They run only on z4."""
ADD_INDEX: Final = (
    "ALTER TABLE tasks ADD user_id VARCHAR(255) COLLATE utf8mb4_bin AS (metadata->>'$.user_id'),"
    " ADD INDEX (user_id)"
)
WARM_RUNS: Final = 21


def list_user_tasks(count: int) -> list[tuple[str, datetime]]:
    """Return the namespace and due time of each task that the benchmark creates for `USER`.

    The due times are spread evenly over the period in which the `count` tasks of other users are due.
    """
    return [
        (NAMESPACES[n % len(NAMESPACES)], START + count * n // USER_TASKS * STORED_INTERVAL)
        for n in range(USER_TASKS)
    ]


def measure_warm(server: Server, name: str, queries: dict[str, str]) -> None:
    """Run each query `WARM_RUNS` times and print its median duration, then print the server's memory usage.

    The SQL text differs slightly in each run, as that of a dashboard does.
    """
    with server.connect() as connection:
        for title, query in queries.items():
            runs = [run_once(server, connection, shift_range_end(query, n)) for n in range(WARM_RUNS)]
            assert runs[0][1] or title == "unknown user", f"{name} found no rows: {query}"
            median_ms = statistics.median(run.wall_ms for run, _ in runs)
            cpu_ms = statistics.mean(run.cpu_ms for run, _ in runs)
            print(
                f"{name:<6} {title:<32} {median_ms:8.1f} ms, CPU {cpu_ms:5.1f} ms, {runs[0][1]} rows",
                flush=True,
            )
    print(f"{name:<6} {'memory':<32} {server.resident_mb():8} MB", flush=True)


def measure_first(server: Server, name: str, title: str, since_s: float) -> None:
    """Run the `ONE_USER` query once on a server that was just restarted or idle, and print its duration.

    Also print the total time including the server's startup. That time is measured from `since_s`, which is a
    value of `time.monotonic`.
    """
    with server.connect() as connection:
        run, rows = run_once(server, connection, ONE_USER)
    assert rows == USER_TASKS, f"expected {USER_TASKS} rows, got {rows}"
    print(f"{name:<6} {title:<32} {run}, {time.monotonic() - since_s:.1f} s including startup", flush=True)


def measure_z4(directory: Path, count: int) -> None:
    with LocalCluster(directory, free_ports(1)) as cluster:
        (peer,) = cluster.peers
        peer.environment["Z4_SQL_IDLE_AFTER"] = "0"
        if not peer.directory.exists():
            fill_peer(cluster, count)
        cluster.form()
        payload = json.dumps({"email": EMAIL}).encode()
        tasks = (
            NewTask(namespace=name, deliver_at=at, metadata={"user_id": USER}, payload=payload)
            for name, at in list_user_tasks(count)
        )
        uvloop.run(create_tasks(peer.service_address, tasks))
        server = z4_server(cluster)
        measure_warm(server, "z4", {**QUERIES, "one user, console's Find": FIND, **BY_ARGUMENT})
        started_s = time.monotonic()
        measure_first(server.restart(), "z4", "after killing the SQL process", started_s)
        cluster.stop()
        peer.environment["Z4_SQL_IDLE_AFTER"] = f"{QUIET_S}s"
        started_s = time.monotonic()
        cluster.form()
        measure_first(z4_server(cluster), "z4", "after restarting the peer", started_s)
        wait_until_idle(peer.log, 1)
        measure_first(z4_server(cluster), "z4", "after idling", time.monotonic())


def measure_mysql(directory: Path, count: int) -> None:
    program = server_program()
    if program is None:
        print("MySQL is not installed, so the comparison is skipped")
        return
    user_rows = (
        (name, f"user{n:022d}", f"{at:%Y-%m-%d %H:%M:%S.%f}", f'{{"user_id": "{USER}"}}', "", "scheduled")
        for n, (name, at) in enumerate(list_user_tasks(count))
    )
    reference = Reference(program, directory)
    try:
        reference.create()
        reference.load(itertools.chain(build_mysql_rows(range(count), STORED_INTERVAL), user_rows), directory)
        with reference.connect() as connection, connection.cursor() as cursor:
            cursor.execute(ADD_INDEX)
            cursor.execute("ANALYZE TABLE tasks")
        server = mysql_server(reference)
        measure_warm(server, "MySQL", QUERIES)
        started_s = time.monotonic()
        measure_first(server.restart(), "MySQL", "after a restart", started_s)
    finally:
        reference.stop()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--tasks",
        type=int,
        default=10_000_000,
        help=f"number of tasks, a multiple of {STORED_BATCH} (default: %(default)s)",
    )
    parser.add_argument("--z4-only", action="store_true", help="skip the comparison with MySQL")
    parser.add_argument(
        "--directory",
        type=Path,
        help="z4's data directory, whose tasks later runs reuse (default: a temporary directory)",
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="z4-bench-") as temporary:
        measure_z4(options.directory or Path(temporary), options.tasks)
        if not options.z4_only:
            measure_mysql(Path(temporary), options.tasks)


if __name__ == "__main__":
    main()
