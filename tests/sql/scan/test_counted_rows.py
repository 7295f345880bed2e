"""Tests that aggregates are unchanged when the scan returns identical rows as one row with a count."""

from __future__ import annotations

import random
from collections.abc import Iterator
from datetime import UTC, timedelta, timezone
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest

from tests.samples import some
from tests.sql.planner_tables import NOW_US
from tests.sql.service import create_service, run_query
from tests.tasks.stores import add_tasks
from z4sql.sql.context import StatementContext
from z4sql.sql.executor.executor import QueryService
from z4sql.sql.scan.column_cache import SegmentCache, SegmentSettings
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.model import NewTask

HOUR_US = 3_600_000_000
STARTS_US = (NOW_US, 30 * 24 * HOUR_US)
"""The times from which the test tasks are scheduled, in microseconds since the epoch.

The second is in 1970, when some UTC offsets were not multiples of 15 minutes.
"""

ZONES = (
    UTC,
    timezone(timedelta(minutes=90)),
    timezone(timedelta(minutes=17)),
    *map(ZoneInfo, ("Europe/Berlin", "Africa/Monrovia", "America/St_Johns")),
)
"""Session time zones. The last two had an offset or a transition that was not on a quarter hour."""
QUERIES = (
    "SELECT metadata->>'$.k' k, COUNT(*), COUNT(metadata->>'$.n') FROM tasks WHERE {range} GROUP BY k",
    "SELECT DISTINCT metadata->>'$.k' FROM tasks WHERE {range}",
    "SELECT COUNT(DISTINCT metadata->>'$.k'), MIN(metadata->>'$.k'), MAX(state) FROM tasks WHERE {range}",
    "SELECT COUNT(*) FROM tasks WHERE {range} AND metadata->>'$.k' = 'a'",
    "SELECT SUM(metadata->>'$.k' = 'a'), AVG(attempts), SUM(attempts + 1) FROM tasks WHERE {range}",
    "SELECT ROUND(SUM(state = 'scheduled') / COUNT(*), 2), ABS(COUNT(*)) FROM tasks WHERE {range}",
    "SELECT SUM(metadata->>'$.n'), COUNT(*) FROM tasks WHERE {range}",
    "SELECT SUM(1.5), SUM(0.5e0), COUNT(1 + 1) FROM tasks WHERE {range}",
    "SELECT DATE_FORMAT(deliver_at, '%Y-%m-%d %H:00') h, COUNT(*) FROM tasks WHERE {range} GROUP BY h",
    "SELECT DATE_FORMAT(deliver_at, '%H:%i') m, metadata->>'$.k' k, COUNT(*) n FROM tasks WHERE {range}"
    " GROUP BY m, k HAVING n > 1",
    "SELECT DATE_FORMAT(deliver_at, '%H') h, DATE_FORMAT(deliver_at, '%H:%i') m, COUNT(*) FROM tasks"
    " WHERE {range} GROUP BY h, m",
    "SELECT DATE_FORMAT(deliver_at + INTERVAL 7 MINUTE, '%H'), COUNT(*) FROM tasks WHERE {range} GROUP BY 1",
    "SELECT DATE_FORMAT(deliver_at, '%m-%d'), MIN(deliver_at), COUNT(*) FROM tasks WHERE {range} GROUP BY 1",
    "SELECT DATE(deliver_at), HOUR(deliver_at), COUNT(*) FROM tasks WHERE {range} GROUP BY 1, 2",
    "SELECT UNIX_TIMESTAMP(deliver_at) DIV 3600 * 3600 t, COUNT(*) FROM tasks WHERE {range} GROUP BY t",
    "SELECT UNIX_TIMESTAMP(deliver_at) DIV 300, HOUR(deliver_at), SUM(1) FROM tasks WHERE {range}"
    " GROUP BY 1, 2",
    "SELECT UNIX_TIMESTAMP(deliver_at) DIV 7 t, COUNT(*) FROM tasks WHERE {range} GROUP BY t",
    "SELECT GROUP_CONCAT(state), COUNT(*) FROM tasks WHERE {range} GROUP BY metadata->>'$.k'",
    "SELECT STDDEV(attempts), BIT_XOR(attempts + 1), COUNT(*) FROM tasks WHERE {range}",
    "SELECT COUNT(*), (SELECT COUNT(*) FROM tasks WHERE {range}) FROM tasks WHERE {range}",
    "SELECT metadata->>'$.k' k, COUNT(*) OVER () FROM tasks WHERE {range} GROUP BY k",
    "SELECT JSON_ARRAYAGG(state) FROM tasks WHERE {range}",
)


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[TaskMachine, QueryService]]:
    settings = SegmentSettings(max_rows=64, small_rows=8, min_cached_rows=4)
    path = Path(tmp_path_factory.mktemp("state"))
    machine = TaskMachine(path / "state", with_due_index=False, observer=SegmentCache(settings))
    machine.open()
    choose = random.Random(7)
    for start_us in STARTS_US:
        tasks = []
        for _ in range(400):
            keys = {"k": choose.choice(("a", "a ", "b", "B")), "n": f"{choose.randrange(20)}.5"}
            cached = {name: value for name, value in keys.items() if choose.random() < 0.9}
            tasks.append(NewTask("a", cached, b"", start_us + choose.randrange(9 * HOUR_US)))
        add_tasks(machine, tasks)
    service, _ = create_service(machine)
    yield machine, service
    service.close()
    machine.close()


@pytest.mark.parametrize("sql", QUERIES)
async def test_aggregates_over_counted_rows_match_uncached_results(
    world: tuple[TaskMachine, QueryService], sql: str
) -> None:
    machine, service = world
    choose = random.Random(sql)
    for zone in some(choose.sample(ZONES, len(ZONES)), 2):
        context = StatementContext(NOW_US, zone)
        for start_us in STARTS_US:
            lo, hi = sorted(start_us + choose.randrange(10 * HOUR_US) for _ in range(2))
            times = (
                f"deliver_at >= FROM_UNIXTIME({lo // 10**6}) AND deliver_at < FROM_UNIXTIME({hi // 10**6})"
            )
            requested = sql.format(range=f"namespace = 'a' AND {times}")
            cache, machine.observer = machine.observer, None
            expected = sorted(await run_query(service, requested, context), key=repr)
            machine.observer = cache
            for _ in range(2):
                assert sorted(await run_query(service, requested, context), key=repr) == expected, requested
