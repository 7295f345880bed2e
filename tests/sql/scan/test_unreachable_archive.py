"""Tests that an unreachable archive affects only the queries that read it."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pyarrow as pa
import pyarrow.parquet
import pytest

from tests.sql.planner_tables import NOW_US
from tests.sql.service import create_service, run_query
from tests.tasks.stores import add_tasks, open_machine
from tests.waiting import HANG_TIMEOUT_S, until
from z4sql.archive import reader
from z4sql.archive.destination import Destination
from z4sql.archive.paths import format_folder_name
from z4sql.archive.reader import ArchiveFile
from z4sql.mysql.cancellation import measure_cancellation_delay_s
from z4sql.mysql.context import ResourceLimits, StatementContext
from z4sql.mysql.errors import SqlError, TimedOut
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.sql.executor.executor import QueryService, QuerySettings
from z4sql.sql.scan.sources import archive_scan
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.machine import TaskMachine

SCAN = "SELECT id FROM archived_tasks WHERE namespace = 'n' AND deliver_at >= '2000-01-01'"
LISTING = "SELECT id FROM archived_tasks WHERE namespace LIKE 'n%' AND deliver_at >= '2000-01-01'"
LIVE = "SELECT SUM(attempts + 1) FROM tasks WHERE namespace = 'n' AND deliver_at >= '2000-01-01'"
SHORT_TIMEOUT_MS = 200
SAMPLING_S = 0.3
"""A time in which a cancellation's delay is sampled several times."""


class SilentObjectStore(ThreadingHTTPServer):
    """An S3 endpoint that responds to no request until `recovered` is set, and then denies access."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _SilentHandler)
        self.recovered = threading.Event()
        options = f"endpoint_override=127.0.0.1:{self.server_port}&scheme=http&region=us-east-1"
        self.location = f"s3://key:secret@bucket/z4?{options}"


class _SilentHandler(BaseHTTPRequestHandler):
    server: SilentObjectStore

    def do_HEAD(self) -> None:
        self.server.recovered.wait()
        self.send_response_only(HTTPStatus.FORBIDDEN)
        self.send_header("Content-Length", "0")
        self.end_headers()


@pytest.fixture
def object_store() -> Iterator[SilentObjectStore]:
    with SilentObjectStore() as server:
        serving = threading.Thread(target=server.serve_forever, args=(0.01,))
        serving.start()
        yield server
        server.recovered.set()
        server.shutdown()
        serving.join()


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[TaskMachine]:
    with closing(open_machine(tmp_path / "state")) as opened:
        add_tasks(opened, [NewTask("n")])
        yield opened


def start_query(service: QueryService, sql: str, user: str, timeout_ms: int = 0) -> asyncio.Task[Any]:
    context = StatementContext(NOW_US, user=user, limits=ResourceLimits(timeout_ms))
    return asyncio.create_task(run_query(service, sql, context))


async def cancel(queries: list[asyncio.Task[Any]]) -> None:
    for query in queries:
        query.cancel()
    await asyncio.wait(queries)


@pytest.mark.parametrize("sql", [SCAN, LISTING], ids=["scan", "listing"])
@pytest.mark.parametrize(("slot_count", "archive_count"), [(1, 1), (3, 1), (4, 2)])
async def test_canceled_archive_queries_hold_at_most_half_of_the_slots_until_the_archive_responds(
    machine: TaskMachine, object_store: SilentObjectStore, sql: str, slot_count: int, archive_count: int
) -> None:
    settings = QuerySettings(max_concurrency=slot_count)
    service, replica = create_service(machine, settings, archive_location=object_store.location)
    with closing(service), patch.object(reader, "Destination", wraps=Destination) as open_archive:
        stuck = [start_query(service, sql, f"user{number}") for number in range(archive_count)]
        await until(lambda: len(open_archive.call_args_list) == archive_count)
        await cancel(stuck)

        # A dashboard repeats its query, which now gets no thread.
        repeated = [start_query(service, sql, f"user{number}", SHORT_TIMEOUT_MS) for number in range(8)]
        outcomes = await asyncio.gather(*repeated, return_exceptions=True)
        assert all(isinstance(outcome, TimedOut) for outcome in outcomes)
        if sql == SCAN:  # On a slow machine, a listing can already time out while it is being planned.
            assert all("archive may be unreachable" in str(outcome) for outcome in outcomes)
        assert len(open_archive.call_args_list) == archive_count
        async with asyncio.timeout(HANG_TIMEOUT_S):
            assert await run_query(service, LIVE) == [(1,)]

        # The threads end and free their slots, so the next query reaches the archive.
        object_store.recovered.set()
        with pytest.raises(SqlError) as denied:
            await asyncio.wait_for(run_query(service, sql), HANG_TIMEOUT_S)
        assert denied.value.code == ErrorCode.GET_ERRNO
        await until(lambda: not replica.readers and not service._admission.running_count)


@pytest.mark.parametrize("sql", [SCAN, LISTING], ids=["scan", "listing"])
async def test_timeout_names_the_archive(
    machine: TaskMachine, object_store: SilentObjectStore, sql: str
) -> None:
    service, replica = create_service(machine, archive_location=object_store.location)
    with closing(service), patch.object(reader, "Destination", wraps=Destination) as open_archive:
        # On a slow machine, the query can time out before it reaches the archive.
        timeout_ms = SHORT_TIMEOUT_MS
        while not open_archive.called:
            timeout_ms *= 2
            with pytest.raises(TimedOut) as timed_out:
                await start_query(service, sql, "ann", timeout_ms)

        assert "archive may be slow or unreachable" in timed_out.value.message
        assert len(timed_out.value.message.encode()) <= 511

        object_store.recovered.set()
        await until(lambda: not replica.readers and not service._admission.running_count)


async def test_waiting_archive_queries_leave_the_queue_to_other_queries(
    machine: TaskMachine, object_store: SilentObjectStore
) -> None:
    settings = QuerySettings(max_concurrency=2, max_waiting=4)
    service, replica = create_service(machine, settings, archive_location=object_store.location)
    with closing(service):
        dashboards = [start_query(service, SCAN, f"user{number}") for number in range(8)]

        # One query runs and two wait.
        await until(lambda: sum(query.done() for query in dashboards) >= 5)
        errors = [query.exception() for query in dashboards if query.done()]
        assert [error.code for error in errors] == [ErrorCode.CON_COUNT_ERROR] * 5

        # One query runs and four wait.
        live = [start_query(service, LIVE, f"user{number}") for number in range(5)]
        assert await asyncio.wait_for(asyncio.gather(*live), HANG_TIMEOUT_S) == [[(1,)]] * 5

        await cancel(dashboards)
        object_store.recovered.set()
        await until(lambda: not replica.readers)


@pytest.mark.parametrize(
    ("owner", "function", "is_wait"),
    [
        (Destination, "is_delta_table", True),
        (ArchiveFile, "open", True),
        (pyarrow.parquet.ParquetFile, "iter_batches", True),
        (archive_scan._Selection, "_is_in_ranges", False),
    ],
    ids=["list", "open", "read", "compute"],
)
async def test_watchdog_counts_the_computations_of_a_canceled_archive_query_but_not_its_waits(
    machine: TaskMachine,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    owner: type,
    function: str,
    is_wait: bool,
) -> None:
    folder = tmp_path / "archive" / format_folder_name("n")
    folder.mkdir(parents=True)
    table = pa.Table.from_pylist([{"namespace": "n", "id": "A", "deliver_at": datetime(2026, 3, 1)}])
    pyarrow.parquet.write_table(table, folder / "0.parquet")

    blocked, released = threading.Event(), threading.Event()
    original = getattr(owner, function)

    def block(*arguments: Any, **options: Any) -> Any:
        blocked.set()
        released.wait()
        return original(*arguments, **options)

    def block_when_iterated(*arguments: Any, **options: Any) -> Iterator[Any]:
        yield from block(*arguments, **options)

    monkeypatch.setattr(owner, function, block_when_iterated if function == "iter_batches" else block)
    service, replica = create_service(machine, archive_location=str(tmp_path / "archive"))
    with closing(service):
        query = start_query(service, SCAN, "ann")
        try:
            await until(blocked.is_set)
            await cancel([query])
            await asyncio.sleep(SAMPLING_S)
            delay_s = measure_cancellation_delay_s()
        finally:
            released.set()
        await until(lambda: not replica.readers)

    if is_wait:
        assert delay_s == 0
    else:
        assert delay_s >= SAMPLING_S
