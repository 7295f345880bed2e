"""Measures how long SQL takes to group failed tasks by their cause.

Each task has a traceback of 2 KiB and a log of 512 bytes. The queries run in the benchmark's own process. The
first run of a query reads the store, and the later ones may use the column cache, but not the result cache.
The statement timeout is disabled, so that a query that would exceed it is still measured.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from pathlib import Path
from typing import Final

from raftcore import Batch, Store
from tests.sql.service import create_service, run_query
from tests.tasks.stores import open_machine
from z4sql.proto.fields import Extra
from z4sql.sql.context import ResourceLimits, StatementContext
from z4sql.sql.scan.column_cache import SegmentCache
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.attempts.failures import add_failure
from z4sql.tasks.events import EventKind
from z4sql.tasks.keys import TASK, encode_suffix, namespace_prefix
from z4sql.tasks.record import Record, State, new_record

CAUSES: Final = 20
BATCH_TASKS: Final = 10_000
START_US: Final = 1_700_000_000_000_000
WHERE: Final = "WHERE namespace = 'emails' AND deliver_at >= '1970-01-01' AND state = 'dead'"
QUERIES: Final = {
    "count": (3, f"SELECT error_fingerprint, COUNT(*) FROM tasks {WHERE} GROUP BY 1"),
    "with example": (
        3,
        f"SELECT error_fingerprint, COUNT(*), ANY_VALUE(last_error), MIN(finished_at) "
        f"FROM tasks {WHERE} GROUP BY 1",
    ),
    "task_failures": (
        1,
        f"SELECT fingerprint, COUNT(*), MIN(first_at) FROM task_failures {WHERE} GROUP BY 1",
    ),
}
"""The number of runs and the text of each query."""


def build_record(cause: int) -> bytes:
    """Return the record of a dead task."""
    record = Record(
        new_record(
            created_at_us=START_US, due_us=START_US, metadata_text=b"{}", payload=b"{}", request_id=b""
        )
    )
    error, traceback = b"GatewayError: status %d for ada@example.com" % cause, b"t" * 2048
    record.add_event(EventKind.DEAD, START_US, error)
    details = pb.Failure(fingerprint=f"{cause:016x}", error_type="GatewayError", log="l" * 512)
    add_failure(record, error, traceback, details, START_US)
    record.state, record.finished_at_us = State.DEAD, START_US
    record.last_error, record.extras[Extra.TRACEBACK] = error, traceback
    return record.encode()


def store_failed_tasks(store: Store, count: int) -> None:
    records, prefix = list(map(build_record, range(CAUSES))), TASK + namespace_prefix(b"emails")
    for start in range(0, count, BATCH_TASKS):
        batch = Batch()
        for number in range(start, min(start + BATCH_TASKS, count)):
            batch.put(prefix + encode_suffix(START_US + number * 1_000, number), records[number % CAUSES])
        store.write(batch)
        store.flush()


async def measure(state: Path, count: int) -> None:
    """Print the duration and the CPU time of each run of `QUERIES`."""
    machine = open_machine(state)
    store_failed_tasks(machine.store, count)
    machine.observer = SegmentCache()
    service, _ = create_service(machine)
    context = StatementContext(START_US, limits=ResourceLimits(execution_time_ms=0))
    for name, (runs, sql) in QUERIES.items():
        for run in range(1, runs + 1):
            started_s, started_cpu_s = time.perf_counter(), time.process_time()
            rows = await run_query(service, sql, context)
            elapsed_s, cpu_s = time.perf_counter() - started_s, time.process_time() - started_cpu_s
            assert (len(rows), sum(int(str(row[1])) for row in rows)) == (CAUSES, count)
            print(f"{name:<14}run {run}{elapsed_s:8.3f} s{cpu_s:8.3f} s of CPU")
    service.close()
    machine.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=1_000_000, help="failed tasks (default: %(default)s)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as root:
        asyncio.run(measure(Path(root) / "state", options.tasks))


if __name__ == "__main__":
    main()
