"""Tests that a query on one metadata key also caches the other keys that have few distinct values."""

from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pytest

from tests.tasks.stores import add_tasks
from z4sql.mysql.engine.metadata import MetadataExtractor
from z4sql.sql.planner.requests import (
    MAX_TIMESTAMP_US,
    MIN_TIMESTAMP_US,
    ScanRequest,
    TimeRange,
    metadata_key_column,
)
from z4sql.sql.scan.cache.column_cache import SegmentCache, SegmentSettings
from z4sql.sql.scan.sources.cached_scan import CachedSource
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.machine import TaskMachine

ROWS = 2_000
EVERYTHING = (TimeRange("shop", MIN_TIMESTAMP_US, MAX_TIMESTAMP_US),)


@pytest.fixture
def cache() -> SegmentCache:
    return SegmentCache()


@pytest.fixture
def machine(tmp_path: Path, cache: SegmentCache) -> Iterator[TaskMachine]:
    created = TaskMachine(tmp_path, observer=cache)
    created.open()
    tasks = [
        NewTask("shop", {"region": f"r{n % 3}", "tenant": f"t{n % 50}", "order": f"{n:08d}"}, b"", 10**15 + n)
        for n in range(ROWS)
    ]
    add_tasks(created, tasks)
    yield created
    created.close()


def read(machine: TaskMachine, cache: SegmentCache, *columns: str) -> tuple[pa.Table, int]:
    """Scan ``columns`` and return the rows and the number of rows that came from the cache."""
    before = cache.rows_found
    source = CachedSource(machine.store, None, cache, MetadataExtractor())
    table = pa.Table.from_batches(source.scan(ScanRequest(EVERYTHING, columns)))
    return table, cache.rows_found - before


def test_reading_one_metadata_key_caches_other_keys_and_state(
    machine: TaskMachine, cache: SegmentCache
) -> None:
    _, from_memory = read(machine, cache, metadata_key_column("region"))
    assert from_memory == 0
    table, from_memory = read(machine, cache, metadata_key_column("tenant"), "state", "deliver_at")
    assert from_memory == ROWS
    assert table.column(0).to_pylist() == [f"t{n % 50}" for n in range(ROWS)]
    assert set(table.column(1).to_pylist()) == {"scheduled"}


def test_high_cardinality_metadata_key_is_cached_only_when_queried(
    machine: TaskMachine, cache: SegmentCache
) -> None:
    read(machine, cache, metadata_key_column("region"))
    assert all(metadata_key_column("order") not in segment.columns for segment in cache.segments)
    read(machine, cache, metadata_key_column("order"))
    assert any(metadata_key_column("order") in segment.columns for segment in cache.segments)


def test_cache_without_memory_reports_no_free_space(machine: TaskMachine) -> None:
    scarce = SegmentCache(SegmentSettings(max_bytes=0))
    read(machine, scarce, metadata_key_column("region"))
    assert not scarce.has_spare_capacity
