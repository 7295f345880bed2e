"""Tests for filling the column cache in the background.

They cover which data is loaded and when, how much memory it uses, and that loading yields to other work.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from types import SimpleNamespace

import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.sql.service import DirectCopy, create_service
from tests.tasks.search_index import catch_up
from tests.tasks.stores import add_tasks
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.sql.context import StatementContext
from z4sql.sql.engine.engine import Engine
from z4sql.sql.parser.grammar import parse
from z4sql.sql.planner.requests import (
    MAX_TIMESTAMP_US,
    MIN_TIMESTAMP_US,
    AccessPath,
    ScanRequest,
    TimeRange,
    member_column,
)
from z4sql.sql.scan.cache.column_cache import ReplicaView, SegmentCache, SegmentSettings
from z4sql.sql.scan.replication.builder import BuilderSettings, SegmentBuilder
from z4sql.sql.scan.sources.cached_scan import CachedSource
from z4sql.sql.scan.sources.store_scan import find_matching_rows
from z4sql.tasks.formats.keys import time_bytes
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.machine import TaskMachine

pytestmark = pytest.mark.system

ROWS = 3_000
HOUR_US = 3_600 * 10**6
SETTLED = BuilderSettings(settled_s=0)
EVERYTHING = (TimeRange("shop", MIN_TIMESTAMP_US, MAX_TIMESTAMP_US),)


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    created = Engine()
    yield created
    created.close()


def filled(directory: Path, cache: SegmentCache, rows: int = ROWS, namespace: str = "shop") -> TaskMachine:
    """Create a store with ``rows`` tasks that are one minute apart."""
    created = TaskMachine(directory, with_due_index=False, observer=cache)
    created.open()
    add(created, range(rows), namespace)
    return created


def add(machine: TaskMachine, numbers: range, namespace: str = "shop") -> None:
    tasks = [
        NewTask(namespace, {"region": f"r{n % 3}", "order": f"{n:08d}"}, b"p", 10**15 + n * HOUR_US // 60)
        for n in numbers
    ]
    add_tasks(machine, tasks)


def filled_from(number: int) -> bytes:
    """Return the encoded due time with which the key of test task number ``number`` starts."""
    return time_bytes(10**15 + number * HOUR_US // 60)


def builder_over(machine: TaskMachine, engine: Engine, settings: BuilderSettings = SETTLED) -> SegmentBuilder:
    return SegmentBuilder(DirectCopy(machine), engine, settings)


def built(builder: SegmentBuilder) -> int:
    """Run the cache builder until it has nothing left to load, and return the number of steps that it
    took.
    """
    for visits in range(1_000):
        if not builder.visit():
            return visits
    raise AssertionError("it does not end")


def read(machine: TaskMachine, engine: Engine, *columns: str) -> tuple[pa.Table, int]:
    """Scan ``columns`` and return the rows and the number of rows that came from the cache."""
    cache = machine.observer
    assert isinstance(cache, SegmentCache)
    before = cache.rows_found
    source = CachedSource(machine.store, None, cache, engine)
    table = pa.Table.from_batches(source.scan(ScanRequest(EVERYTHING, columns)))
    return table, cache.rows_found - before


def test_first_query_is_served_from_prefetched_segments(tmp_path: Path, engine: Engine) -> None:
    machine = filled(tmp_path, SegmentCache())
    assert built(builder_over(machine, engine)) > 0
    table, from_memory = read(machine, engine, member_column("region"), "state", "deliver_at")
    assert from_memory == ROWS
    assert table.column(0).to_pylist() == [f"r{n % 3}" for n in range(ROWS)]
    machine.close()


async def test_first_troubleshooting_queries_scan_no_tasks(tmp_path: Path, engine: Engine) -> None:
    machine = filled(tmp_path, SegmentCache())
    catch_up(machine)
    built(builder_over(machine, engine))
    service, _ = create_service(machine)
    for sql, path in {
        "SELECT fingerprint, task_name, state, worker, MAX(error), MIN(first_at) FROM recent_failures"
        " GROUP BY 1, 2, 3, 4": "failure summaries",
        "SELECT task_name, SUM(attempts), COUNT(error_fingerprint), MEDIAN(duration_ms) FROM all_tasks"
        " GROUP BY 1": "column cache",
    }.items():
        steps = dict(await service.explain(parse(sql), sql, StatementContext(10**15), True))
        assert steps["used"] == path, sql
    service.close()
    machine.close()


def test_queried_columns_are_prefetched_for_new_tasks(tmp_path: Path, engine: Engine) -> None:
    machine = filled(tmp_path, SegmentCache())
    builder = builder_over(machine, engine)
    read(machine, engine, "attempts", member_column("order"))
    built(builder)
    add(machine, range(ROWS, ROWS + 1_500))
    built(builder)
    _, from_memory = read(machine, engine, "attempts", member_column("order"))
    assert from_memory == ROWS + 1_500
    machine.close()


def test_recently_written_tasks_are_not_prefetched(tmp_path: Path, engine: Engine) -> None:
    machine = filled(tmp_path, SegmentCache())
    builder = builder_over(machine, engine, BuilderSettings(settled_s=1_000))
    built(builder)
    _, from_memory = read(machine, engine, "state")
    assert from_memory == 0
    machine.close()


def test_only_recently_changed_buckets_are_skipped(tmp_path: Path, engine: Engine) -> None:
    cache = SegmentCache(SegmentSettings(max_rows=256, small_rows=16, min_cached_rows=16))
    filled(tmp_path, SegmentCache()).close()
    machine = TaskMachine(tmp_path, with_due_index=False, observer=cache)
    machine.open()
    add(machine, range(1_500, 1_501))
    built(builder_over(machine, engine, BuilderSettings(settled_s=1_000)))
    _, from_memory = read(machine, engine, "state")
    # A bucket spans 2**32 microseconds. The neighboring buckets are cached.
    assert ROWS - 80 < from_memory < ROWS
    machine.close()


@pytest.mark.parametrize("max_bytes", [0, 20_000, 60_000])
def test_prefetch_respects_the_memory_limit_and_evicts_nothing(
    tmp_path: Path, engine: Engine, max_bytes: int
) -> None:
    cache = SegmentCache(SegmentSettings(max_bytes=max_bytes, max_rows=64, small_rows=8, min_cached_rows=16))
    machine = filled(tmp_path, cache)
    source = CachedSource(machine.store, None, cache, engine)
    requested = TimeRange("shop", 10**15, 10**15 + 2 * HOUR_US)
    list(source.scan(ScanRequest((requested,), ("attempts",))))
    left = cache.segments
    built(builder_over(machine, engine))
    most_of_a_segment = 64 * 100 + 1_000
    assert cache.size_bytes <= max_bytes // 2 + most_of_a_segment
    assert not max_bytes or cache.size_bytes >= max_bytes // 2
    assert all(segment in cache.segments for segment in left if max_bytes)
    machine.close()


def test_one_visit_reads_a_bounded_number_of_rows_newest_first(tmp_path: Path, engine: Engine) -> None:
    cache = SegmentCache(SegmentSettings(max_rows=128, small_rows=8, min_cached_rows=16))
    machine = filled(tmp_path, cache)
    builder = builder_over(machine, engine, BuilderSettings(settled_s=0, max_rows=256))
    assert builder.visit()
    assert 256 <= sum(segment.rows for segment in cache.segments) < 512
    read_first = min(segment.lo for segment in cache.segments)
    assert read_first > filled_from(ROWS - 512), "the latest tasks come first"
    assert built(builder) >= (ROWS - 512) // 256
    machine.close()


def test_builder_waits_while_a_query_runs(tmp_path: Path, engine: Engine) -> None:
    machine = filled(tmp_path, SegmentCache())
    builder = builder_over(
        machine, engine, BuilderSettings(settled_s=0, quiet_s=0.01, max_wait_s=HANG_TIMEOUT_S)
    )
    cache = machine.observer
    assert isinstance(cache, SegmentCache)
    with builder.activity.query():
        builder.start()
        time.sleep(0.2)
        assert len(cache) == 0
    await_segments(cache)
    builder.stop()
    machine.close()


def test_long_running_query_does_not_block_the_builder_forever(tmp_path: Path, engine: Engine) -> None:
    machine = filled(tmp_path, SegmentCache())
    builder = builder_over(machine, engine, BuilderSettings(settled_s=0, max_wait_s=0.01))
    cache = machine.observer
    assert isinstance(cache, SegmentCache)
    with builder.activity.query():
        builder.start()
        await_segments(cache)
    builder.stop()
    machine.close()


def await_segments(cache: SegmentCache) -> None:
    wait_for(lambda: sum(segment.rows for segment in cache.segments) >= ROWS, "the segments")


def test_builder_thread_survives_an_error(engine: Engine) -> None:
    failed = threading.Event()

    def broken() -> AbstractContextManager[ReplicaView]:
        failed.set()
        raise ValueError("nothing to be read")

    builder = SegmentBuilder(SimpleNamespace(acquire=broken), engine)
    builder.start()
    assert failed.wait(HANG_TIMEOUT_S)
    assert [thread for thread in threading.enumerate() if thread.name == "segments"]
    builder.stop()
    assert not [thread for thread in threading.enumerate() if thread.name == "segments"]


def test_nothing_is_cached_for_a_replaced_store(tmp_path: Path, engine: Engine) -> None:
    cache = SegmentCache()
    machine = filled(tmp_path, cache)
    builder = builder_over(machine, engine)
    cache.retire()
    assert not builder.visit()
    assert len(cache) == 0
    assert cache.size_bytes == 0
    machine.close()


def test_filtered_rows_are_cached_on_the_second_scan(tmp_path: Path, engine: Engine) -> None:
    cache = SegmentCache()
    machine = filled(tmp_path, cache)
    source = CachedSource(machine.store, None, cache, engine)
    request = ScanRequest(EVERYTHING, ("deliver_at", member_column("region")), (b'"region": "r1"',))

    def regions() -> list[object]:
        found = pa.Table.from_batches(source.scan(request), source.schema(request.columns))
        return [value for value in found.column(1).to_pylist() if value == "r1"]

    assert len(regions()) == ROWS // 3
    assert len(cache) == 0
    assert len(regions()) == ROWS // 3
    before = cache.rows_found
    assert len(regions()) == ROWS // 3
    assert cache.rows_found == before + ROWS
    machine.close()


@given(
    st.lists(st.text("ab", max_size=6).map(str.encode), max_size=30),
    st.text("ab", min_size=1, max_size=4).map(str.encode),
)
def test_a_needle_is_found_in_whole_records_only(records: list[bytes], needle: bytes) -> None:
    expected = [row for row, record in enumerate(records) if needle in record]
    assert list(find_matching_rows([needle], records)) == expected


def test_scans_are_complete_under_concurrent_writes_and_prefetching(tmp_path: Path, engine: Engine) -> None:
    """While queries, writes and background cache loading run concurrently, each result has every task
    once.
    """
    cache = SegmentCache(SegmentSettings(max_rows=256, small_rows=16, min_cached_rows=16))
    machine = filled(tmp_path, cache)
    builder = builder_over(machine, engine, BuilderSettings(settled_s=0, quiet_s=0, max_wait_s=0.01))
    failures: list[BaseException] = []
    stopped = threading.Event()

    def query() -> None:
        try:
            while not stopped.is_set():
                with builder.activity.query():
                    table, _ = read(machine, engine, member_column("order"), "state")
                found = table.column(0).to_pylist()
                assert found == [f"{n:08d}" for n in range(len(found))]
                assert len(found) >= ROWS
        except BaseException as error:
            failures.append(error)

    builder.start()
    threads = [threading.Thread(target=query) for _ in range(2)]
    for thread in threads:
        thread.start()
    try:
        for n in range(20):
            add(machine, range(ROWS + n * 10, ROWS + n * 10 + 10))
            time.sleep(0.01)
    finally:
        stopped.set()
        for thread in threads:
            thread.join(HANG_TIMEOUT_S)
        builder.stop()
    assert not failures, failures
    machine.close()


@pytest.mark.parametrize("bounds", [(0, ROWS), (10, ROWS - 10), (500, 1_500), (0, 1), (ROWS, ROWS + 1)])
def test_cached_counts_are_exact_for_full_and_partial_ranges(
    tmp_path: Path, engine: Engine, bounds: tuple[int, int]
) -> None:
    machine = filled(tmp_path, SegmentCache())
    add(machine, range(7), "other")
    from_us, to_us = (10**15 + number * HOUR_US // 60 for number in bounds)
    ranges = (TimeRange("nobody", MIN_TIMESTAMP_US, MAX_TIMESTAMP_US), TimeRange("other", from_us, to_us))
    request = ScanRequest((*ranges, TimeRange("shop", from_us, to_us)), ()).using(AccessPath.STATE_COUNTERS)
    assert isinstance(machine.observer, SegmentCache)
    source = CachedSource(machine.store, None, machine.observer, engine)
    expected = sum(max(0, min(bounds[1], rows) - min(bounds[0], rows)) for rows in (7, ROWS))
    assert [source.count(request) for _ in range(2)] == [expected] * 2
    machine.close()


def test_written_tasks_are_prefetched_once_writes_stop(tmp_path: Path, engine: Engine) -> None:
    machine = filled(tmp_path, SegmentCache())
    cache, builder = machine.observer, builder_over(machine, engine, BuilderSettings(settled_s=0.2))
    assert isinstance(cache, SegmentCache)

    def build() -> bool:
        built(builder)
        return sum(segment.rows for segment in cache.segments) >= ROWS

    wait_for(build, "the segments")
    _, from_memory = read(machine, engine, "state")
    assert from_memory == ROWS
    machine.close()


async def test_service_prefetches_from_start_until_close(tmp_path: Path) -> None:
    cache = SegmentCache()
    machine = filled(tmp_path, cache)
    service, _ = create_service(machine)
    service.start_building()
    await asyncio.to_thread(await_segments, cache)
    service.close()
    assert not [thread for thread in threading.enumerate() if thread.name == "segments"]
    machine.close()
