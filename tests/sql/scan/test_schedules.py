"""Tests that a query of ``schedules`` reads and computes only what it needs."""

import json
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from tests.sql.planner_tables import NOW_US
from tests.sql.service import create_service, run_query
from tests.tasks.task_log import TaskLog, opened
from z4sql.access.users import Grant
from z4sql.mysql.context import ResourceLimits, StatementContext
from z4sql.mysql.errors import LimitExceeded
from z4sql.sql.executor import computed_columns as functions
from z4sql.sql.executor.executor import QueryService
from z4sql.sql.planner.requests import ScanRequest
from z4sql.sql.scan.limits import QueryLimits
from z4sql.sql.scan.sources.schedule_scan import ScheduleSource
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.schedules import ScheduleCommands, format_next_times, validate_plan
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables import schedules as tables

NAMESPACES = ("b", "shop.a", "shop.b", "shop.aa")
NAMES = ("a", "A", "a ", "ab", "é", "\U0001f600", *(f"c{number}" for number in range(14)))
PLANS = (
    pb.Schedule(cron="0 9 * * MON", time_zone="Europe/Berlin"),
    pb.Schedule(every_ms=1_500),
    pb.Schedule(every_ms=3_600_000, first_day="2031-01-01", time_zone="Asia/Tokyo"),
    pb.Schedule(cron="@daily", first_day="2031-01-01", last_day="2031-01-02", payload=b"x"),
)


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TaskMachine]:
    log, machine = TaskLog(), opened(tmp_path_factory.mktemp("schedules") / "state")
    build = ScheduleCommands(log.builder)
    for number, (namespace, name) in enumerate(product(NAMESPACES, NAMES)):
        plan = validate_plan(PLANS[number % len(PLANS)], None, log.wall_us)
        plan.paused = name == "c13"
        log.execute_command(machine, build.set(namespace, name, plan))
    yield machine
    machine.close()


@pytest.fixture(scope="module")
def service(machine: TaskMachine) -> Iterator[QueryService]:
    service, _ = create_service(machine)
    yield service
    service.close()


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the schedules that are decoded, and those whose next times are computed."""
    counts = Counter[str]()

    def count(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def counted(*arguments: object) -> Any:
            counts[name] += 1
            return function(*arguments)

        return counted

    monkeypatch.setattr(tables, "_decode", count("read", tables._decode))
    monkeypatch.setattr(functions, "_compute_next_times", count("computed", functions._compute_next_times))
    return counts


@pytest.mark.parametrize(
    ("sql", "read", "computed"),
    [
        ("SELECT * FROM schedules WHERE namespace = 'shop.a' AND name = 'c7'", 1, 1),
        ("SELECT * FROM schedules WHERE name = 'c7'", 4, 4),
        ("SELECT * FROM schedules WHERE namespace = 'b' AND name IN ('a', 'é', 'missing')", 2, 2),
        ("SELECT * FROM schedules WHERE namespace = 'b' AND name LIKE 'c1_'", 20, 4),
        ("SELECT * FROM schedules ORDER BY next_at LIMIT 3", 80, 3),
        ("SELECT name, next_times FROM schedules ORDER BY name DESC LIMIT 3 OFFSET 40", 80, 3),
        ("SELECT * FROM schedules LIMIT 5", 80, 5),
        ("SELECT namespace, COUNT(*), MIN(next_at) FROM schedules GROUP BY 1", 80, 0),
    ],
)
async def test_query_reads_named_schedules_and_computes_times_only_for_its_result(
    service: QueryService, calls: Counter[str], sql: str, read: int, computed: int
) -> None:
    await run_query(service, sql)
    assert (calls["read"], calls["computed"]) == (read, computed)


@pytest.mark.parametrize(
    "condition",
    [
        "name = 'a'",
        "name = 'a' COLLATE utf8mb4_0900_ai_ci",
        "name = 0",
        "name <> 'a'",
        "NOT name IN ('a', 'c1')",
        "name IN ('\U0001f600', 'é', 'A', '', 'zz')",
        "name = 'a' AND name = 'A'",
        "name = 'a' OR namespace = 'b'",
        "name = 'a' OR paused",
        "(namespace, name) IN (('b', 'a'), ('shop.a', 'ab'))",
        "namespace LIKE 'shop.%' AND name = CONCAT('c', 1)",
        "namespace IN ('shop.*', 'b')",
        "name LIKE 'a'",
        "name = namespace OR name = 'c2'",
        "name IN (SELECT MAX(name) FROM schedules)",
    ],
)
async def test_lookup_returns_the_rows_of_a_full_scan(service: QueryService, condition: str) -> None:
    everything = await run_query(service, f"SELECT namespace, name, {condition} FROM schedules")
    found = await run_query(service, f"SELECT namespace, name FROM schedules WHERE {condition}")
    assert sorted(found) == sorted(row[:2] for row in everything if row[2])


async def test_outer_join_retains_rows_that_do_not_have_the_name(service: QueryService) -> None:
    sql = (
        "SELECT COUNT(*), COUNT(b.name), COUNT(b.next_times) FROM schedules a LEFT JOIN schedules b"
        " ON a.namespace = b.namespace AND a.name = b.name AND b.name = 'c1'"
    )
    assert await run_query(service, sql) == [(80, 4, 4)]


async def test_next_times_equal_those_of_the_stored_schedule(
    service: QueryService, machine: TaskMachine
) -> None:
    rows = await run_query(service, "SELECT namespace, name, next_times FROM schedules")
    stored = TaskReader(machine.store).schedules()
    assert rows == [(one.namespace, one.name, json.dumps(format_next_times(one, 5))) for one in stored]
    sql = "SELECT COUNT(*) FROM (SELECT * FROM schedules ORDER BY 1 LIMIT 99) AS s WHERE next_times = '[]'"
    assert await run_query(service, sql) == [(4,)]


async def test_columns_describe_the_timing(service: QueryService) -> None:
    sql = "SELECT cron, every_seconds, tasks, last_at, paused, next_at, next_times FROM schedules"
    frequent, weekly = await run_query(service, f"{sql} WHERE namespace = 'b' AND name IN ('a', 'A')")
    assert weekly[:5] == ("0 9 * * MON", None, 0, None, 0)
    assert frequent[:2] == (None, 1.5)
    times = [datetime.fromisoformat(text) for text in json.loads(str(weekly[6]))]
    assert [(at.weekday(), at.hour) for at in times] == [(0, 9)] * 5
    assert times[0].astimezone(UTC).replace(tzinfo=None) == weekly[5]


async def test_user_reads_only_granted_schedules(service: QueryService, calls: Counter[str]) -> None:
    context = StatementContext(NOW_US, grant=Grant(("shop.a*",)))
    sql = "SELECT DISTINCT namespace FROM schedules"
    assert sorted(await run_query(service, sql, context)) == [("shop.a",), ("shop.aa",)]
    assert calls["read"] == 40
    for condition in ("namespace = 'b'", "namespace = '*'", "namespace = 'shop.b' AND name = 'a'"):
        assert await run_query(service, f"{sql} WHERE {condition}", context) == []


async def test_scan_obeys_the_limits_of_its_query(service: QueryService) -> None:
    context = StatementContext(NOW_US, limits=ResourceLimits(max_scanned_rows=79))
    with pytest.raises(LimitExceeded):
        await run_query(service, "SELECT COUNT(*) FROM schedules", context)


def test_scan_reads_the_state_at_its_start(tmp_path: Path) -> None:
    log, machine = TaskLog(), opened(tmp_path / "state")
    build = ScheduleCommands(log.builder)
    log.execute_command(machine, build.set("n", "old", validate_plan(PLANS[1], None, log.wall_us)))
    batches = ScheduleSource(machine.store, QueryLimits(), ["*"]).scan(
        ScanRequest((), ("name", "last_outcome"))
    )
    log.wall_us += 2_000_000
    log.execute_command(machine, build.create_due_tasks(TaskReader(machine.store).schedule("n", "old")))
    log.execute_command(machine, build.set("n", "new", validate_plan(PLANS[1], None, log.wall_us)))
    assert [row for batch in batches for row in batch.to_pylist()] == [{"name": "old", "last_outcome": None}]
