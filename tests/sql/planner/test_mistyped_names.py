"""Tests that a query with a mistyped name gets "unknown column" (1054), not "unbounded query" (1104)."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.sql.planner_tables import NOW_US
from tests.sql.service import create_service, run_query
from tests.tasks.stores import open_machine
from z4sql.mysql.context import StatementContext
from z4sql.mysql.errors import SqlError
from z4sql.mysql.parser.grammar import parse
from z4sql.tasks.machine import TaskMachine


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[TaskMachine]:
    opened = open_machine(tmp_path / "state")
    yield opened
    opened.close()


@pytest.mark.parametrize(
    ("sql", "code", "message"),
    [
        (
            "SELECT * FROM tasks WHERE namspace = 'JFK' AND deliver_at > NOW()",
            1054,
            "Unknown column 'namspace' in 'where clause'",
        ),
        (
            "SELECT * FROM tasks WHERE `namspace` = 'JFK' AND deliver_at > NOW()",
            1054,
            "Unknown column 'namspace' in 'where clause'",
        ),
        (
            "SELECT * FROM tasks WHERE namespace = JFK AND deliver_at > NOW()",
            1054,
            "Unknown column 'JFK' in 'where clause'",
        ),
        (
            "SELECT * FROM tasks t WHERE tasks.namespace = 'JFK' AND deliver_at > NOW()",
            1054,
            "Unknown column 'tasks.namespace' in 'where clause'",
        ),
        (
            "SELECT 1 FROM tasks t JOIN task_events e ON e.task = t.id WHERE t.namespace = 'a'",
            1054,
            "Unknown column 'e.task' in 'on clause'",
        ),
        ("SELECT 1 FROM tasks JOIN task_event", 1146, "Table 'z4.task_event' doesn't exist"),
        ("SELECT COUNT(*) FROM tasks GROUP BY stat", 1054, "Unknown column 'stat' in 'group statement'"),
    ],
)
async def test_mistyped_name_is_reported_before_missing_bounds(
    machine: TaskMachine, sql: str, code: int, message: str
) -> None:
    service, _ = create_service(machine)
    # Long statements are planned on a different code path.
    for text in (sql, sql.replace("SELECT ", "SELECT '" + "x" * 3000 + "', ") if "*" not in sql else sql):
        with pytest.raises(SqlError) as caught:
            await run_query(service, text)
        assert (caught.value.code, caught.value.message) == (code, message)
        query = parse(text)
        with pytest.raises(SqlError) as caught:
            await service.explain(query, text, StatementContext(NOW_US), analyze=False)
        assert caught.value.code == code
    service.close()


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT * FROM tasks WHERE deliver_at > NOW()",
        "SELECT * FROM tasks t WHERE t.namespace = 'a'",
        # An unsupported feature is reported only if the query is bounded.
        "SELECT JSON_EXTRACT(metadata, state) FROM tasks WHERE namespace = 'a'",
    ],
)
async def test_query_with_valid_names_reports_missing_bounds(machine: TaskMachine, sql: str) -> None:
    service, _ = create_service(machine)
    with pytest.raises(SqlError, match="requires a filter") as caught:
        await run_query(service, sql)
    assert caught.value.code == 1104
    service.close()
