"""Tests for queries on task events, namespace counts and the tables that the peer provides."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.sql.planner_tables import NOW_US
from tests.sql.service import create_service, run_query
from tests.tasks.stores import add_tasks, open_machine
from z4sql.mysql.context import FixedPosition, StatementContext
from z4sql.mysql.errors import SqlError, Unbounded
from z4sql.mysql.parser.grammar import parse
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.machine import TaskMachine

DUE_US = 1_700_000_000_000_000
BOUNDS = "namespace = 'a' AND deliver_at >= '2020-01-01'"


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[TaskMachine]:
    opened = open_machine(tmp_path / "state")
    add_tasks(opened, [NewTask("a", {"n": str(n)}, b"", DUE_US + n) for n in range(3)])
    add_tasks(opened, [NewTask("b", {}, b"", DUE_US)])
    yield opened
    opened.close()


async def test_every_task_has_a_created_event(machine: TaskMachine) -> None:
    service, _ = create_service(machine)
    rows = await run_query(
        service, f"SELECT task_id, kind, attempt FROM task_events WHERE {BOUNDS} ORDER BY 1"
    )
    ids = await run_query(service, f"SELECT id FROM tasks WHERE {BOUNDS} ORDER BY 1")
    assert [(task_id, kind) for task_id, kind, _ in rows] == [(task_id, "created") for (task_id,) in ids]
    assert await run_query(
        service, f"SELECT COUNT(*) FROM task_events WHERE {BOUNDS} AND kind = 'leased'"
    ) == [(0,)]
    joined = (
        "SELECT COUNT(*) FROM tasks t JOIN task_events e ON e.namespace = t.namespace "
        "AND e.deliver_at = t.deliver_at AND e.task_id = t.id "
        "WHERE t.namespace = 'a' AND t.deliver_at >= '2020-01-01'"
    )
    assert await run_query(service, joined) == [(3,)]
    service.close()


async def test_unbounded_event_query_is_rejected(machine: TaskMachine) -> None:
    service, _ = create_service(machine)
    with pytest.raises(Unbounded):
        await run_query(service, "SELECT * FROM task_events WHERE task_id = 'x'")
    with pytest.raises(Unbounded, match="requires a filter on deliver_at"):
        await run_query(service, "SELECT * FROM task_events WHERE namespace = 'a' AND task_id > 'x'")
    service.close()


@pytest.mark.parametrize(
    ("sql", "found"),
    [
        ("SELECT task_id FROM task_events WHERE namespace = 'a' AND task_id = '{0}'", [0]),
        ("SELECT id FROM task_events WHERE queue = 'a' AND id IN ('{0}', '{2}', 'none') ORDER BY 1", [0, 2]),
        ("SELECT task_id FROM task_events WHERE namespace = 'b' AND task_id = '{0}'", []),
        (
            "SELECT e.task_id FROM tasks t JOIN task_events e "
            "ON e.namespace = t.namespace AND e.task_id = t.id WHERE t.namespace = 'a' AND t.id = '{1}'",
            [1],
        ),
        (
            "SELECT t.id FROM task_events e JOIN tasks t ON e.namespace = t.namespace AND e.task_id = t.id "
            "WHERE e.namespace = 'a' AND e.task_id IN ('{1}', '{2}') ORDER BY 1",
            [1, 2],
        ),
        (
            "SELECT t.id FROM tasks t LEFT JOIN task_events e "
            "ON e.namespace = t.namespace AND e.task_id = t.id WHERE t.namespace = 'a' AND t.id = '{1}'",
            [1],
        ),
        (
            "SELECT t.id FROM tasks t WHERE t.namespace = 'a' AND t.id = '{2}' AND EXISTS (SELECT 1 FROM "
            "task_events e WHERE e.namespace = t.namespace AND e.task_id = t.id)",
            [2],
        ),
        (
            "SELECT e.id FROM (SELECT namespace, task_id AS id FROM task_events) e "
            "WHERE e.namespace = 'a' AND e.id = '{0}'",
            [0],
        ),
    ],
)
async def test_task_id_bounds_an_event_query(machine: TaskMachine, sql: str, found: list[int]) -> None:
    service, _ = create_service(machine)
    rows = await run_query(service, f"SELECT id FROM tasks WHERE {BOUNDS} ORDER BY 1")
    ids = [str(task_id) for (task_id,) in rows]
    assert await run_query(service, sql.format(*ids)) == [(ids[one],) for one in found]
    service.close()


async def test_event_lookup_by_task_id_scans_one_row(machine: TaskMachine) -> None:
    service, _ = create_service(machine)
    ((task_id,),) = await run_query(service, f"SELECT MIN(id) FROM tasks WHERE {BOUNDS}")
    sql = f"SELECT kind FROM task_events WHERE namespace = 'a' AND task_id = '{task_id}'"
    query = parse(sql)
    steps = await service.explain(query, sql, StatementContext(NOW_US), analyze=True)
    assert ("scanned", "1 rows") in steps
    service.close()


async def test_namespaces_table_reports_task_counts(machine: TaskMachine) -> None:
    service, _ = create_service(machine)
    found = await run_query(
        service, "SELECT name, tasks_scheduled, tasks_dead, paused_until FROM namespaces ORDER BY 1"
    )
    assert found == [("a", 3, 0, None), ("b", 1, 0, None)]
    service.close()


async def test_peer_tables_are_fetched_for_each_query(machine: TaskMachine) -> None:
    service, copy = create_service(machine)
    copy.live_rows["consumers"] = [
        {"name": "w1", "namespace": "a", "credit": 5, "leases": 2, "draining": False}
    ]
    assert await run_query(service, "SELECT name, leases, draining FROM consumers WHERE leases > 1") == [
        ("w1", 2, 0)
    ]
    assert await run_query(service, "SELECT COUNT(*) FROM members") == [(0,)]
    copy.live_rows["members"] = [{"id": "peer1", "role": "leader", "term": 7}]
    assert await run_query(service, "SELECT id, term, match_index FROM members") == [("peer1", 7, None)]
    service.close()


async def test_position_functions_return_applied_index_and_lag(machine: TaskMachine) -> None:
    service, _ = create_service(machine)
    context = StatementContext(NOW_US, position=FixedPosition(41, 250))
    assert await run_query(service, "SELECT z4_applied_index(), z4_lag_ms()", context) == [(41, 250)]
    with pytest.raises(SqlError):
        await run_query(service, "SELECT z4_applied_index(1)", context)
    service.close()
