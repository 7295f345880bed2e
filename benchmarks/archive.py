"""Measures how long a SQL query takes to find one user's tasks in an archive that spans 30 days.

The benchmark writes the same synthetic tasks as plain Parquet files and as a Delta Lake table. It runs the
queries in its own process, so the durations include no network time. The files have just been written, so
they are read from the operating system's page cache.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet
from deltalake import write_deltalake

from tests.sql.service import create_service, run_query
from tests.tasks.stores import open_machine
from z4sql.archive.delta import DeltaDestination
from z4sql.archive.parquet import ROW_GROUP_ROWS, SCHEMA

DAYS: Final = 30
USERS: Final = 200_000
START: Final = datetime(2026, 1, 1, tzinfo=UTC)
NAMESPACE: Final = "namespace = 'emails'"
USER: Final = "metadata->>'$.user_id' = 'user777@example.com'"
SEARCHES: Final = {
    "one user": f"{NAMESPACE} AND {USER}",
    "any case": f"{NAMESPACE} AND metadata->>'$.user_id' = 'USER777@example.com' COLLATE utf8mb4_0900_ai_ci",
    "one task": f"{NAMESPACE} AND id = '{1_000:026}'",
    # The first query with a pattern also has to find out which namespaces the archive contains.
    "pattern": f"namespace LIKE '%' AND {USER}",
}


def build_day(day: int, count: int) -> pa.Table:
    """Return a table of `count` synthetic tasks, each of which belongs to a random user.

    All of the tasks finished on the same day, which is `day` days after `START`.
    """
    numbers = np.arange(day * count, (day + 1) * count)
    text = pa.array(numbers).cast(pa.string())
    users = pa.array(np.random.default_rng(day).integers(0, USERS, count)).cast(pa.string())
    times_us = int(START.timestamp() * 1e6) + numbers * 86_400_000_000 // count
    columns = {
        "namespace": pa.repeat("emails", count),
        "id": pc.utf8_lpad(text, 26, "0"),
        "metadata": pc.binary_join_element_wise(
            '{"region": "eu", "user_id": "user', users, '@example.com", "order_id": "', text, '"}', ""
        ),
        "payload": pc.binary_join_element_wise(text, users, "Welcome to the shop! " * 8),
        "state": pa.repeat("done", count),
        "attempts": pa.repeat(1, count),
        **dict.fromkeys(("deliver_at", "created_at", "last_attempt_at", "finished_at"), pa.array(times_us)),
    }
    arrays = [columns.get(field.name, pa.nulls(count)).cast(field.type) for field in SCHEMA]
    return pa.table(arrays, schema=SCHEMA)


def write_archives(root: Path, tasks: int, files_per_day: int) -> None:
    """Write two archives that hold the same tasks: plain Parquet files and a compacted Delta Lake table.

    Args:
        root: The directory in which both archives are created.
        tasks: The number of tasks in each archive.
        files_per_day: The number of files per day in the plain Parquet archive.
    """
    for day in range(DAYS):
        rows, date = build_day(day, tasks // DAYS), (START + timedelta(days=day)).date()
        dated = rows.append_column("day", pa.repeat(date, len(rows)))
        for part in (dated[:1], dated[1:]):  # A day is compacted only if it has several files.
            write_deltalake(root / "delta", part, mode="append", partition_by=["day"])
        folder = root / "parquet" / "namespace=emails" / f"day={date}"
        folder.mkdir(parents=True)
        rows, size = rows.rename_columns({"namespace": "namespace_name"}), -(-len(rows) // files_per_day)
        for start in range(0, len(rows), size):
            path = folder / f"{start}.parquet"
            pyarrow.parquet.write_table(rows.slice(start, size), path, ROW_GROUP_ROWS, compression="zstd")
    DeltaDestination(str(root / "delta")).compact()


async def measure(root: Path) -> None:
    """Run each query in `SEARCHES` once against each archive, and print its duration and CPU time."""
    machine = open_machine(root / "state")
    for archive_format in ("delta", "parquet"):
        service, _ = create_service(machine, archive_location=str(root / archive_format))
        for name, condition in SEARCHES.items():
            started_s, started_cpu_s = time.perf_counter(), time.process_time()
            rows = await run_query(
                service,
                "SELECT id, state, deliver_at, finished_at, metadata, last_error FROM archived_tasks "
                f"WHERE deliver_at >= '{START:%F}' AND {condition}",
            )
            elapsed_s, cpu_s = time.perf_counter() - started_s, time.process_time() - started_cpu_s
            print(f"{archive_format:<9}{name:<10}{len(rows):4} rows{elapsed_s:7.2f} s{cpu_s:7.2f} s of CPU")
        service.close()
    machine.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=5_000_000, help="archived tasks (default: %(default)s)")
    parser.add_argument(
        "--files-per-day", type=int, default=24, help="plain Parquet files per day (default: %(default)s)"
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as root:
        write_archives(Path(root), options.tasks, options.files_per_day)
        asyncio.run(measure(Path(root)))


if __name__ == "__main__":
    main()
