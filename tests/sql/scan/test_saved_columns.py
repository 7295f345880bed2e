"""Tests that cached columns survive a restart or crash, stay correct and reduce reads from the store.

Each seed generates one history. To rerun a failing one, use ``pytest
"tests/sql/scan/test_saved_columns.py::NAME[SEED]"``.
"""

from __future__ import annotations

import math
import random
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcore.core.errors import Stalled, StorageError
from raftcore.storage.kv import Batch, Store
from tests.samples import more_seeds
from tests.sql.scan.cached_scans import (
    Pending,
    begin,
    finish,
    random_request,
    set_clock,
    start_process,
)
from tests.sql.service import DirectCopy
from tests.tasks.life_history import SECOND_US, History
from tests.tasks.stores import add_tasks
from tests.tasks.task_log import START_US, opened
from z4sql.sql.engine.engine import Engine
from z4sql.sql.planner.requests import (
    MAX_TIMESTAMP_US,
    MIN_TIMESTAMP_US,
    ScanRequest,
    TimeRange,
    member_column,
)
from z4sql.sql.scan.cache.column_cache import SegmentCache, SegmentSettings
from z4sql.sql.scan.replication.builder import BuilderSettings, SegmentBuilder
from z4sql.sql.scan.sources.cached_scan import CachedSource
from z4sql.sql.scan.sources.store_scan import TaskSource
from z4sql.tasks.formats.clock_steps import ClockSteps
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.machine import TaskMachine

pytestmark = pytest.mark.system

WHOLE = ScanRequest((TimeRange("n", MIN_TIMESTAMP_US, MAX_TIMESTAMP_US),), ("state", member_column("k")))


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    created = Engine()
    yield created
    created.close()


def copy_after_crash(machine: TaskMachine, directory: Path) -> None:
    """Copy the store's files to ``directory`` without unflushed data, as after a crash."""
    for _ in range(10):
        try:
            shutil.copytree(machine.store.path, directory)
            Store.open(directory, wal=False).close()
            return
        except (OSError, StorageError):
            # A compaction changed the files during the copy.
            shutil.rmtree(directory)
    raise AssertionError("the store never rests")


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.long_after(1)
def test_restored_columns_are_never_stale(tmp_path: Path, engine: Engine, seed: int) -> None:
    check_restarts(tmp_path, engine, seed, steps=80)


@pytest.mark.long
@pytest.mark.parametrize("seed", more_seeds(80))
def test_restored_columns_are_never_stale_in_many_long_histories(
    tmp_path: Path, engine: Engine, seed: int
) -> None:
    check_restarts(tmp_path, engine, seed, steps=400)


def check_restarts(directory: Path, engine: Engine, seed: int, steps: int) -> None:
    choose = random.Random(seed)
    witness = opened(directory / "witness")
    history = History(seed, witness)
    machine, cache = start_process(directory / "0")
    lifetimes, restored, spared = 1, 0, 0
    for _ in range(steps):
        history.grow(choose.choice((0, 0, 1, 3)))
        # After a crash, the store is behind the log. It may be read while it catches up.
        behind = history.log.entries[machine.applied_index :]
        machine.apply(behind[: choose.choice((1, 2, len(behind)))])
        if choose.random() < 0.05:
            steps_of_clock = ClockSteps((history.log.now_us,), (choose.choice((-7, 7)) * SECOND_US,))
            set_clock(machine, cache, steps_of_clock)
        plain, cached = TaskSource(machine.store), CachedSource(machine.store, None, cache, engine)
        for _ in range(2):
            request, needles = random_request(choose, history.log.now_us)
            pending: Pending = begin(plain, cached, request, needles)
            finish(pending)
        if choose.random() < 0.3:
            settings = BuilderSettings(settled_s=0, save_after_s=math.inf, busy_writes_per_s=math.inf)
            SegmentBuilder(DirectCopy(machine), engine, settings).visit()
        if choose.random() < 0.5:
            cache.save(0, choose.choice((1, 10, 1_000)))
        if choose.random() < 0.3:
            machine.store.flush()
        if choose.random() < 0.15:
            spared += cache.rows_found if restored else 0
            following = directory / str(lifetimes)
            if choose.random() < 0.5:
                machine.close()
                (directory / str(lifetimes - 1)).rename(following)
            else:
                copy_after_crash(machine, following)
                machine.close()
            machine, cache = start_process(following)
            lifetimes, restored = lifetimes + 1, restored + len(cache)
    assert restored > 0 and spared > 0, "columns outlived a process, and were of use"
    machine.close()
    witness.close()


def filled(directory: Path, rows: int) -> tuple[TaskMachine, SegmentCache]:
    machine, cache = start_process(directory, SegmentSettings())
    add_tasks(machine, [NewTask("n", {"k": str(n % 3)}, b"", START_US + n) for n in range(rows)])
    return machine, cache


def scanned(machine: TaskMachine, cache: SegmentCache, engine: Engine) -> int:
    """Scan all tasks and return how many rows came from the cache."""
    before = cache.rows_found
    source = CachedSource(machine.store, None, cache, engine)
    assert sum(batch.num_rows for batch in source.scan(WHOLE)) > 0
    return cache.rows_found - before


def test_first_query_after_restart_uses_saved_columns(tmp_path: Path, engine: Engine) -> None:
    machine, cache = filled(tmp_path, 40_000)
    assert scanned(machine, cache, engine) == 0
    assert cache.save(0, 1_000_000) == 40_000
    assert cache.save(0, 1_000_000) == 0
    machine.close()
    machine, cache = start_process(tmp_path, SegmentSettings())
    assert scanned(machine, cache, engine) == 40_000
    add_tasks(machine, [NewTask("n", {"k": "4"}, b"", START_US)])
    machine.close()
    machine, cache = start_process(tmp_path, SegmentSettings())
    assert 0 < scanned(machine, cache, engine) < 40_000, "only the ranges with a new task are read again"
    machine.close()


def test_write_fails_until_its_saved_columns_can_be_deleted(
    tmp_path: Path, engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine, cache = filled(tmp_path, 2_000)
    scanned(machine, cache, engine)
    assert cache.save(0, 1_000_000) == 2_000
    write, rejected = Store.write, []

    def failing(self: Store, batch: Batch) -> None:
        if not rejected:
            rejected.append(batch)
            raise Stalled("Write stall")
        write(self, batch)

    monkeypatch.setattr(Store, "write", failing)
    with pytest.raises(Stalled):
        add_tasks(machine, [NewTask("n", {}, b"", START_US)])
    add_tasks(machine, [NewTask("n", {}, b"", START_US)])
    machine.close()
    machine, cache = start_process(tmp_path, SegmentSettings())
    assert len(cache) == 0
    machine.close()


def test_saved_columns_are_trimmed_to_the_memory_limit(tmp_path: Path, engine: Engine) -> None:
    machine, cache = filled(tmp_path, 40_000)
    scanned(machine, cache, engine)
    cache.save(0, 1_000_000)
    machine.close()
    few = SegmentSettings(max_bytes=500_000)
    machine, cache = start_process(tmp_path, few)
    assert len(cache) > 0 and cache.size_bytes <= 500_000
    left = len(cache)
    add_tasks(machine, [NewTask("other")])
    machine.close()
    machine, cache = start_process(tmp_path, SegmentSettings())
    assert len(cache) == left, "the others are deleted"
    machine.close()
