"""Tests for the computed columns that name and describe a task, and for the percentile aggregates."""

from collections.abc import Iterator

import pytest

from tests.celery_payloads import celery_payload
from tests.sql.planner_tables import NOW_US
from tests.sql.scan.cached_scans import observed
from tests.sql.service import create_service, run_query
from tests.tasks.task_log import TaskLog, read_due
from z4sql.mysql.context import StatementContext
from z4sql.mysql.errors import SqlError
from z4sql.mysql.parser.grammar import parse
from z4sql.sql.executor.executor import QueryService
from z4sql.sql.planner.requests import AccessPath
from z4sql.sql.scan.cache.column_cache import SegmentCache, SegmentSettings
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.keys import encode_suffix, make_sequence, namespace_prefix, parse_id
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.transitions.settlement import SettleKind, Settlement

BOUND = "namespace LIKE 'shop.%' AND deliver_at >= '1970-01-01'"
BY_NAME = f"""
    SELECT task_name, COUNT(*), SUM(state = 'dead'), MEDIAN(duration_ms),
      PERCENTILE_CONT(0.95) WITHIN GROUP (ORDER BY duration_ms)
    FROM tasks WHERE {BOUND} AND state IN ('done', 'dead') GROUP BY task_name ORDER BY task_name
"""


@pytest.fixture(scope="module")
def tasks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[QueryService]:
    machine = observed(tmp_path_factory.mktemp("tasks"), SegmentCache(SegmentSettings(min_cached_rows=1)))
    log = TaskLog()
    life = LifecycleCommands(log.builder)
    typed = [NewTask("shop.greet", payload=b'{"name": "Ada", "n": %d}' % n) for n in (41, 42, 43)]
    celery = NewTask("shop.celery", {"task": "charge"}, celery_payload("Ada", "x" * 5_000))
    for task, run_ms in zip([*typed, celery], (10, 20, 120, 7), strict=True):
        kind, error = (SettleKind.DEAD, "declined") if task is celery else (SettleKind.ACK, "")
        due_us, sequence = parse_id(log.create(machine, [task]).ids[0])
        key = namespace_prefix(task.namespace.encode()) + encode_suffix(due_us, sequence)
        log.execute_command(machine, life.lease("worker", log.monotonic_us + 10**7, [read_due(machine, key)]))
        log.wall_us += run_ms * 1_000
        settlement = Settlement(key, make_sequence(machine.applied_index, 0), kind, 0, error, b"")
        log.execute_command(machine, life.settle([settlement]))
    log.create(machine, [NewTask("shop.raw", payload=b"\xff"), *[NewTask("other")] * 60])
    service, _ = create_service(machine)
    yield service
    service.close()
    machine.close()


QUERIES = {
    f"SELECT task_name, LEFT(arguments, 10), error FROM task_failures WHERE {BOUND}": [
        ("charge", "'Ada', 'xx", "declined")
    ],
    f"SELECT task_name, kind FROM task_events WHERE {BOUND} AND 42 MEMBER OF (argument_values)": [
        ("shop.greet", kind) for kind in ("created", "leased", "acked")
    ],
    "SELECT COUNT(task_name), COUNT(arguments) FROM task_events WHERE namespace = 'other'"
    " AND deliver_at > '1970-01-01'": [(60, 0)],
    f"SELECT task_name, arguments, argument_values FROM tasks WHERE {BOUND}"
    " AND 42 MEMBER OF (argument_values)": [("shop.greet", "name='Ada', n=42", '["Ada", "42"]')],
    f"SELECT COUNT(*) FROM tasks WHERE {BOUND} AND 'Ada' MEMBER OF (argument_values)": [(4,)],
    f"SELECT COUNT(*) FROM tasks WHERE {BOUND} AND REPEAT('x', 5000) MEMBER OF (argument_values)": [(1,)],
    f"SELECT COUNT(*) FROM (SELECT argument_values v FROM tasks WHERE {BOUND}) t WHERE 42 MEMBER OF (v)": [
        (1,)
    ],
    "SELECT task_name, arguments, argument_values, duration_ms FROM due_next WHERE namespace = 'shop.raw'": [
        ("shop.raw", None, "[]", None)
    ],
    f"SELECT task_name FROM tasks WHERE {BOUND} AND namespace = 'shop.celery'": [("charge",)],
    f"SELECT PERCENTILE_CONT(1) WITHIN GROUP (ORDER BY duration_ms DESC) FROM tasks WHERE {BOUND}": [(7,)],
    f"SELECT DISTINCT MEDIAN(duration_ms) OVER () AS median FROM tasks WHERE {BOUND}": [(15,)],
    f"SELECT MEDIAN(duration_ms) FROM tasks WHERE {BOUND} AND attempts > 5": [(None,)],
}


async def test_computed_columns_describe_the_task(tasks: QueryService) -> None:
    assert {sql: await run_query(tasks, sql) for sql in QUERIES} == QUERIES


async def test_statistics_by_name_are_served_from_the_column_cache(tasks: QueryService) -> None:
    assert await run_query(tasks, BY_NAME) == [
        ("charge", 1, 1, 7, 7),
        ("shop.greet", 3, 0, 20, pytest.approx(110)),
    ]
    plan = await tasks.explain(parse(BY_NAME), BY_NAME, StatementContext(NOW_US), analyze=True)
    assert [text for step, text in plan if "used" in step] == [AccessPath.COLUMN_CACHE]


@pytest.mark.parametrize("fraction", ["95", "-0.5", "attempts", "'0.5'"])
async def test_percentile_rejects_an_invalid_fraction(tasks: QueryService, fraction: str) -> None:
    with pytest.raises(SqlError) as raised:
        await run_query(
            tasks, f"SELECT PERCENTILE_CONT({fraction}) WITHIN GROUP (ORDER BY attempts) FROM dead"
        )
    assert raised.value.code == 1210
