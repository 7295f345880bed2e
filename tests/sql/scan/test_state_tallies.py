"""Tests for queries that are answered from the store's task counts per state, without a scan.

The counts may be used only if the query depends on nothing but the state, and the result must be exact.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.sql.planner_tables import NOW_US
from tests.sql.service import create_service, run_query
from tests.tasks.life_history import SECOND_US, History
from tests.tasks.task_log import START_US, opened
from z4sql.sql.context import StatementContext
from z4sql.sql.executor.executor import QueryService
from z4sql.sql.parser.grammar import parse
from z4sql.sql.scan.column_cache import SegmentCache
from z4sql.tasks.machine import TaskMachine

pytestmark = pytest.mark.fast

TALLIED = (
    "SELECT state, COUNT(*) FROM tasks WHERE {range} GROUP BY state",
    "SELECT COUNT(*) AS n, state FROM tasks t WHERE {range} GROUP BY t.state ORDER BY n DESC, state LIMIT 2",
    "SELECT namespace, UPPER(state), COUNT(*) FROM tasks WHERE {range} GROUP BY namespace, state",
    "SELECT COUNT(*) FROM tasks WHERE {range} AND state = 'DONE'",
    "SELECT COUNT(*) FROM tasks WHERE {range} AND state IN ('dead', 'expired') AND NOT state <=> 'x'",
    "SELECT SUM(state = 'done'), MAX(state), COUNT(DISTINCT state), AVG(LENGTH(state)) FROM tasks"
    " WHERE {range}",
    "SELECT state FROM tasks WHERE {range} GROUP BY state HAVING COUNT(*) > 3",
    "SELECT MAX(state) AS id, COUNT(*) FROM tasks WHERE {range} GROUP BY namespace",
    "SELECT DISTINCT state FROM tasks WHERE {range} ORDER BY state DESC",
)
NOT_TALLIED = (
    "SELECT state, MIN(deliver_at) FROM tasks WHERE {range} GROUP BY state",
    "SELECT state, COUNT(*) FROM tasks WHERE {range} AND attempts > 0 GROUP BY state",
    "SELECT state, COUNT(*) FROM tasks WHERE {range} AND HOUR(deliver_at) > 5 GROUP BY state",
    "SELECT MAX(id) AS state, COUNT(*) FROM tasks WHERE {range} GROUP BY namespace",
    "SELECT state, COUNT(id) FROM tasks WHERE {range} GROUP BY state",
    "SELECT a.state, COUNT(*) FROM tasks a JOIN tasks b ON a.id = b.id WHERE {range:a.} AND {range:b.}"
    " GROUP BY a.state",
    "SELECT state, COUNT(*) FROM tasks WHERE {range} AND state IN (SELECT state FROM tasks WHERE {range})"
    " GROUP BY state",
    "SELECT state, COUNT(*) FROM tasks WHERE {range} GROUP BY state, DATE(deliver_at)",
    "SELECT UPPER(state) FROM tasks WHERE {range}",
)


@dataclass
class Range:
    namespace: str
    from_us: int
    to_us: int

    def __format__(self, table: str) -> str:
        lo, hi = (f"FROM_UNIXTIME({us // SECOND_US})" for us in (self.from_us, self.to_us))
        at = f"{table}deliver_at"
        return f"{table}namespace = '{self.namespace}' AND {at} >= {lo} AND {at} < {hi}"


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[TaskMachine, QueryService]]:
    directory = Path(tmp_path_factory.mktemp("states"))
    witness = opened(directory / "witness")
    history = History(3, witness)
    history.grow(400)
    machine = TaskMachine(directory / "copy", with_due_index=False, observer=SegmentCache())
    machine.open()
    machine.apply(history.log.entries)
    service, _ = create_service(machine)
    yield machine, service
    service.close()
    machine.close()
    witness.close()


def ranges(choose: random.Random) -> Iterator[Range]:
    for namespace in ("a", "é"):
        yield Range(namespace, START_US - 10**6 * SECOND_US, START_US + 10**8 * SECOND_US)
        for _ in range(2):
            lo, hi = sorted(START_US + choose.randrange(-20, 600) * SECOND_US for _ in range(2))
            yield Range(namespace, lo, hi)


async def both(world: tuple[TaskMachine, QueryService], sql: str) -> tuple[list[object], list[object]]:
    machine, service = world
    context = StatementContext(NOW_US)
    found = await run_query(service, sql, context)
    cache, machine.observer = machine.observer, None
    expected = await run_query(service, sql, context)
    machine.observer = cache
    return sorted(found, key=repr), sorted(expected, key=repr)


@pytest.mark.parametrize("sql", TALLIED + NOT_TALLIED)
async def test_state_counter_results_match_a_scan(world: tuple[TaskMachine, QueryService], sql: str) -> None:
    for one in ranges(random.Random(sql)):
        requested = sql.format(range=one)
        found, expected = await both(world, requested)
        assert found == expected, requested


@pytest.mark.parametrize("sql", TALLIED + NOT_TALLIED)
async def test_rows_are_scanned_only_when_state_counters_are_insufficient(
    world: tuple[TaskMachine, QueryService], sql: str
) -> None:
    _, service = world
    everything = next(ranges(random.Random(0)))
    requested = sql.format(range=everything)
    query = parse(requested)
    steps = await service.explain(query, requested, StatementContext(NOW_US), analyze=True)
    assert (("scanned", "0 rows") in steps) == (sql in TALLIED), steps
