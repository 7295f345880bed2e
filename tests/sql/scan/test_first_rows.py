"""Tests that the optimization for ORDER BY with LIMIT never skips a row that belongs in the result."""

from __future__ import annotations

import random
from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from tests.sql.planner_tables import NOW_US
from tests.sql.service import create_service, run_query
from tests.tasks.life_history import History
from tests.tasks.stores import add_tasks
from tests.tasks.task_log import opened
from z4sql.sql.executor.executor import QueryService
from z4sql.sql.scan.column_cache import SegmentCache, SegmentSettings
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.model import NewTask

WHOLE = "namespace = 'a' AND deliver_at >= '2000-01-01' AND deliver_at < '2100-01-01'"
EPOCH = datetime(1970, 1, 1)
VALUES = ["", "a", "a ", "b", "B", "é", "10", "9", " ", "z" * 30, "zz", None]


@pytest.fixture
def world(tmp_path: Path) -> Iterator[tuple[TaskMachine, QueryService]]:
    settings = SegmentSettings(max_rows=64, small_rows=16, min_cached_rows=8, max_selected_rows=64)
    machine = TaskMachine(tmp_path / "state", with_due_index=False, observer=SegmentCache(settings))
    machine.open()
    service, _ = create_service(machine)
    yield machine, service
    service.close()
    machine.close()


def rank(value: str | None) -> tuple[bool, bytes]:
    return value is not None, (value or "").rstrip(" ").encode()


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.long_after(1)
async def test_top_n_by_metadata_matches_a_full_sort(
    world: tuple[TaskMachine, QueryService], seed: int
) -> None:
    machine, service = world
    choose = random.Random(seed)
    values = VALUES if seed % 2 else [f"u{n}" for n in range(300)] + [None]
    rows: list[tuple[str | None, int]] = []
    for _ in range(12):
        added = [
            (choose.choice(values), NOW_US + choose.randrange(10**9)) for _ in range(choose.choice((1, 90)))
        ]
        add_tasks(machine, [NewTask("a", {} if key is None else {"k": key}, b"", at) for key, at in added])
        rows += added
        descending, count, skipped = choose.random() < 0.5, choose.choice((1, 5, 40)), choose.choice((0, 3))
        direction = "DESC" if descending else "ASC"
        limit = f"LIMIT {count} OFFSET {skipped}"
        # The sort is stable, so equal values stay in time order.
        expected = sorted(rows, key=lambda row: row[1])
        expected.sort(key=lambda row: rank(row[0]), reverse=descending)
        wanted = expected[skipped : skipped + count]
        select = f"SELECT metadata->>'$.k' AS k, deliver_at FROM tasks WHERE {WHOLE} ORDER BY"
        for order in ("metadata->>'$.k'", "k", "JSON_UNQUOTE(JSON_EXTRACT(metadata, '$.k'))"):
            for _ in range(2):
                found = await run_query(service, f"{select} {order} {direction} {limit}")
                assert [rank(row[0]) for row in found] == [rank(key) for key, _ in wanted], order  # type: ignore[arg-type]
        found = await run_query(service, f"{select} k {direction}, deliver_at {limit}")
        assert [row[1] for row in found] == [EPOCH + timedelta(microseconds=at) for _, at in wanted]


async def test_top_n_by_number_or_time_matches_a_full_sort(world: tuple[TaskMachine, QueryService]) -> None:
    machine, service = world
    add_tasks(machine, [NewTask("a", {}, b"", NOW_US - n * 10**6) for n in range(300)])
    for column in ("attempts", "created_at", "next_attempt_at", "last_attempt_at", "expire_at"):
        for direction in ("", " DESC"):
            sql = f"SELECT {column} FROM tasks WHERE {WHOLE} ORDER BY {column}{direction} LIMIT 7"
            every = await run_query(service, f"SELECT {column} FROM tasks WHERE {WHOLE}")
            ordered = sorted(
                every, key=lambda row: (row[0] is not None, row[0] or 0), reverse=bool(direction)
            )  # type: ignore[arg-type,return-value]
            for _ in range(3):
                assert await run_query(service, sql) == ordered[:7]


async def test_top_n_of_whole_rows_uses_the_cached_sort_column(
    world: tuple[TaskMachine, QueryService],
) -> None:
    machine, service = world
    add_tasks(machine, [NewTask("a", {"k": f"u{n:03}"}, b"payload", NOW_US + n) for n in range(300)])
    sql = f"SELECT * FROM tasks WHERE {WHOLE} ORDER BY metadata->>'$.k' DESC LIMIT 3"
    first = await run_query(service, sql)
    cache = machine.observer
    assert isinstance(cache, SegmentCache)
    found = cache.rows_found
    assert await run_query(service, sql) == first
    assert cache.rows_found == found + 300


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.long_after(1)
async def test_top_n_by_time_across_namespaces_matches_a_full_sort(
    world: tuple[TaskMachine, QueryService], tmp_path: Path, seed: int
) -> None:
    """ORDER BY time with LIMIT over several namespaces returns the same rows as a full sort.

    The data includes many tasks with the same due time, and tasks that were rescheduled.
    """
    machine, service = world
    choose = random.Random(seed)
    witness = opened(tmp_path / "witness")
    history = History(seed, witness)
    history.grow(200)
    machine.apply(history.log.entries)
    witness.close()
    namespaces = ("a", "aa", "é")
    add_tasks(machine, [NewTask(choose.choice(namespaces), {}, b"", NOW_US + n % 9) for n in range(100)])
    within = "namespace IN ('a', 'aa', 'é') AND deliver_at > '1971-01-01'"
    for _ in range(20):
        direction = choose.choice(("ASC", "DESC"))
        order = f"ORDER BY deliver_at {direction}, id {direction}"
        count, skipped = choose.choice((1, 7, 60)), choose.choice((0, 3))
        query = f"SELECT namespace, id, deliver_at, state FROM tasks WHERE {within} {order}"
        every = await run_query(service, query)
        found = await run_query(service, f"{query} LIMIT {count} OFFSET {skipped}")
        assert found == every[skipped : skipped + count], (direction, count, skipped)
