"""Opens stores with a column cache, and compares cached scans with plain scans."""

import json
import random
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path

import pyarrow as pa

from raftcore.storage.kv import Batch
from tests.tasks.clock_offset import OFFSET_US, set_initial_offset
from tests.tasks.life_history import NAMESPACES, SECOND_US
from tests.tasks.task_log import START_US
from z4sql.proto.fields import TASK_FIELDS
from z4sql.sql.planner.requests import (
    MAX_TIMESTAMP_US,
    MIN_TIMESTAMP_US,
    AccessPath,
    ScanRequest,
    TimeRange,
    is_metadata_key_column,
    metadata_key_column,
)
from z4sql.sql.scan.cache.column_cache import SegmentCache
from z4sql.sql.scan.columns.record_columns import metadata_key_of
from z4sql.sql.scan.sources.cached_scan import CachedSource
from z4sql.sql.scan.sources.store_scan import TaskSource
from z4sql.tasks.formats.clock_steps import CLOCK_KEY, ClockSteps
from z4sql.tasks.machine import TaskMachine

KEYS = ("k", "x", "é", "none")
VALUES = ("", "v", "vv", "1", "2")
COLUMNS = (
    *("namespace", "id", "deliver_at", "created_at", "metadata", "state", "attempts", "next_attempt_at"),
    *("lease_owner", "lease_until", "last_error", "last_attempt_at", "finished_at", "request_id"),
    *("expire_at", "lease_token", "lateness_ms", "is_failing", "first_lateness_ms"),
    *(row.column for row in TASK_FIELDS),
)
Row = dict[str, object]


@dataclass
class Pending:
    """A scan in progress, with the rows that the store held when it started."""

    request: ScanRequest
    metadata_pairs: list[tuple[str, str]]
    batches: Iterator[pa.RecordBatch]
    expected: list[Row]
    rows: list[Row]


def observed(directory: Path, cache: SegmentCache, *, offset_us: int = OFFSET_US) -> TaskMachine:
    machine = TaskMachine(directory, observer=cache)
    machine.open()
    set_initial_offset(machine, offset_us)
    return machine


def random_request(choose: random.Random, now_us: int) -> tuple[ScanRequest, list[tuple[str, str]]]:
    """Return a random scan request, and the metadata (key, value) pairs that the request filters on."""
    bounds = (
        MIN_TIMESTAMP_US,
        START_US,
        now_us - 3 * SECOND_US,
        now_us,
        now_us + 3 * SECOND_US,
        MAX_TIMESTAMP_US,
    )
    ranges = []
    for namespace in sorted(choose.sample(NAMESPACES, choose.choice((1, 1, 2)))):
        lo, hi = sorted(choose.sample(bounds, 2))
        count = choose.choice((1, 1, 1, 1, 20))
        edges = [lo + (hi - lo) * at // count for at in range(count + 1)]
        ranges += [TimeRange(namespace, *pair) for pair in pairwise(edges)]
    columns = tuple(choose.sample(COLUMNS, choose.randint(1, 4)))
    metadata_pairs = [(choose.choice(KEYS), choose.choice(VALUES))] if choose.random() < 0.4 else []
    request = ScanRequest(
        tuple(ranges),
        columns,
        tuple(f'"{key}": "{value}"'.encode() for key, value in metadata_pairs),
        descending=choose.random() < 0.3,
        batch_rows=choose.choice((1, 5, 16_384, 16_384)),
    )
    if metadata_pairs and choose.random() < 0.7:
        request = request.using(AccessPath.ROW_FETCH)
        columns = (*columns, "metadata")
    else:
        metadata_keys = {key for key, _ in metadata_pairs} | set(
            choose.sample(KEYS, choose.choice((0, 1, 2)))
        )
        columns = (*columns, *map(metadata_key_column, sorted(metadata_keys)))
    return replace(request, columns=tuple(dict.fromkeys(columns))), metadata_pairs


def rows_of(batches: Iterator[pa.RecordBatch]) -> Iterator[list[Row]]:
    for batch in batches:
        batch.validate(full=True)
        yield batch.to_pylist()


def wanted(rows: list[Row], metadata_pairs: list[tuple[str, str]]) -> list[Row]:
    """Return the rows whose metadata matches every (key, value) pair in ``metadata_pairs``."""

    def holds(row: Row) -> bool:
        document = json.loads(str(row["metadata"])) if "metadata" in row else None
        return all(
            (row[metadata_key_column(key)] if document is None else document.get(key)) == value
            for key, value in metadata_pairs
        )

    return [row for row in rows if holds(row)]


def begin(
    plain: TaskSource, cached: CachedSource, request: ScanRequest, metadata_pairs: list[tuple[str, str]]
) -> Pending:
    """Start a cached scan, and compute its expected rows from a plain scan of the same state."""
    named = [name for name in request.columns if not is_metadata_key_column(name)]
    columns = tuple(dict.fromkeys((*named, "metadata")))
    batches = cached.scan(request)
    expected: list[Row] = []
    for found in rows_of(plain.scan(ScanRequest(request.ranges, columns, (), None, request.descending))):
        for row in found:
            document = json.loads(str(row["metadata"]))
            expected.append(
                {
                    name: document.get(metadata_key_of(name)) if is_metadata_key_column(name) else row[name]
                    for name in request.columns
                }
            )
    return Pending(request, metadata_pairs, batches, expected, [])


def finish(pending: Pending) -> None:
    for rows in rows_of(pending.batches):
        pending.rows += rows
    found, expected = pending.rows, pending.expected
    if pending.metadata_pairs:
        found, expected = wanted(found, pending.metadata_pairs), wanted(expected, pending.metadata_pairs)
    assert found == expected, f"{pending.request}"


def set_clock(machine: TaskMachine, cache: SegmentCache, steps: ClockSteps) -> None:
    batch = Batch()
    batch.put(CLOCK_KEY, steps.encode())
    machine.store.write(batch)
    cache.clock_set()
