"""Tests the statements that clients and tools send automatically, with a real store and engine.

`tests/corpus/tools` has one file per tool. `tests.sql.tool_results` describes the format.
"""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from tests.sql.tool_results import (
    TOOLS,
    Statement,
    create_front,
    drain,
    filled_machine,
    record_result,
    session_for,
    statements,
)
from z4sql.mysql.errors import SqlError
from z4sql.mysql.result import Ok
from z4sql.mysql.statements.frontend import Front
from z4sql.mysql.statements.prepared import PreparedStatement
from z4sql.tasks.machine import TaskMachine


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TaskMachine]:
    with filled_machine(tmp_path_factory.mktemp("corpus")) as opened:
        yield opened


@pytest.fixture
async def front(machine: TaskMachine) -> AsyncIterator[Front]:
    async with create_front(machine) as opened:
        yield opened


@pytest.fixture
async def tool_front(tmp_path: Path, tool: str) -> AsyncIterator[Front]:
    with filled_machine(tmp_path, tool) as machine:
        async with create_front(machine) as opened:
            yield opened


async def difference(front: Front, statement: Statement) -> str | None:
    """Run ``statement`` and describe how its result differs from the recorded one, or return None."""
    actual = await record_result(front, statement)
    if actual.rows is not None and statement.count is not None:
        actual.count, actual.rows = len(actual.rows), None
    return None if actual == statement else f"{actual.written()} instead of {statement.written()}"


@pytest.mark.expensive_after(1)
@pytest.mark.parametrize("tool", TOOLS)
async def test_tool_statements_match_recorded_results(tool_front: Front, tool: str) -> None:
    wrong = [await difference(tool_front, one) for one in statements(tool)]
    assert [one for one in wrong if one is not None] == []


@pytest.mark.expensive_after(1)
@pytest.mark.parametrize("tool", TOOLS)
async def test_prepared_statements_announce_the_columns_they_return(front: Front, tool: str) -> None:
    for one in statements(tool):
        if one.outcome != "rows":
            continue
        session = await session_for(front, one)
        prepared: PreparedStatement = await front.prepare(session, one.sql)
        provided = await drain(await front.execute_prepared(session, prepared, ()))
        assert provided is not None and prepared.columns == provided[0], one.sql


async def test_rejected_statement_leaves_the_session_usable(front: Front) -> None:
    session = front.open_session(1, "root", "localhost", "z4", {})
    for tool in TOOLS:
        for one in statements(tool):
            if isinstance(one.outcome, int):
                with pytest.raises(SqlError):
                    await drain(await front.execute(session, one.sql))
    found = await drain(await front.execute(session, "SELECT COUNT(*) FROM namespaces"))
    assert found is not None and found[1] == [[2]]


async def test_columns_of_information_schema_are_shown_in_upper_case(front: Front) -> None:
    session = front.open_session(1, "root", "localhost", "z4", {})
    for sql, names in (
        ("SELECT table_name, t.Table_Type FROM information_schema.tables t", ["TABLE_NAME", "TABLE_TYPE"]),
        ("SELECT table_name AS table_name FROM information_schema.tables", ["table_name"]),
        ("(SELECT * FROM (SELECT table_name FROM information_schema.tables) t)", ["TABLE_NAME"]),
        ("SELECT engine, Support FROM information_schema.engines", ["engine", "Support"]),
        ("SELECT collation_name FROM information_schema.collations", ["collation_name"]),
        ("SELECT ID, Namespace FROM tasks WHERE namespace = 'a' AND deliver_at > NOW()", ["ID", "Namespace"]),
    ):
        found = await drain(await front.execute(session, sql))
        assert found is not None
        assert [column.name for column in found[0]] == names


async def test_select_limit_zero_is_applied_and_can_be_reset(front: Front) -> None:
    session = front.open_session(1, "root", "localhost", "z4", {})

    async def count(sql: str) -> int:
        result = await front.execute(session, sql)
        assert not isinstance(result, Ok)
        return sum([batch.num_rows async for batch in result.batches])

    await front.execute(session, "SET sql_select_limit = 0")
    assert await count("SELECT name FROM namespaces") == 0
    assert await count("SELECT name FROM namespaces LIMIT 5") == 2
    await front.execute(session, "SET sql_select_limit = DEFAULT")
    assert await count("SELECT name FROM namespaces") == 2


async def test_values_statement_returns_rows(front: Front) -> None:
    session = front.open_session(1, "root", "localhost", "z4", {})
    result = await front.execute(
        session, "VALUES ROW(1, 'a'), ROW(3, 'c'), ROW(2, 'b') ORDER BY 1 DESC LIMIT 2"
    )
    assert not isinstance(result, Ok)
    assert [column.name for column in result.columns] == ["column_0", "column_1"]
    rows = [tuple(row.values()) async for batch in result.batches for row in batch.to_pylist()]
    assert rows == [(3, "c"), (2, "b")]
