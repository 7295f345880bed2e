"""Tests for results that depend on the session: SQL modes, FOUND_ROWS, character sets and variables."""

import asyncio
import sys
from collections.abc import AsyncIterator, Iterator

import pytest

from tests.mysql.front_driver import NOW_US, FixedConnections, rows_of
from tests.sql.planner_tables import us
from tests.sql.service import create_service
from tests.tasks.stores import add_tasks, open_machine
from z4sql.mysql.errors import SqlError
from z4sql.mysql.result import Ok
from z4sql.mysql.statements.frontend import Front
from z4sql.mysql.statements.session import Session
from z4sql.sql.catalog.catalog import Z4Catalog
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.machine import TaskMachine

DAY = us("2022-04-16")
BOUND = "namespace = 'mail' AND deliver_at >= '2022-04-16' AND deliver_at < '2022-04-17'"


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TaskMachine]:
    opened = open_machine(tmp_path_factory.mktemp("answers") / "state", offset_us=0)
    add_tasks(opened, [NewTask("mail", {"k": f"é{at % 3}"}, b"p", DAY + at * 1_000_000) for at in range(9)])
    yield opened
    opened.close()


@pytest.fixture
async def front(machine: TaskMachine) -> AsyncIterator[Front]:
    service, _ = create_service(machine)
    facts: dict[str, str | int | float | None] = {"port": 4711, "hostname": "peer-1"}
    yield Front(service, Z4Catalog(), FixedConnections(), lambda: NOW_US, facts=facts)
    service.close()


@pytest.fixture
def session(front: Front) -> Session:
    return front.open_session(1, "root", "localhost", "z4", {})


async def run_sql(front: Front, session: Session, sql: str) -> list[tuple[object, ...]]:
    result = await front.execute(session, sql)
    assert not isinstance(result, Ok)
    return await rows_of(result)


async def code(front: Front, session: Session, sql: str) -> int:
    with pytest.raises(SqlError) as caught:
        await run_sql(front, session, sql)
    return caught.value.code


async def test_ungrouped_columns_are_rejected_unless_sql_mode_allows_them(
    front: Front, session: Session
) -> None:
    listed = "metadata->>'$.k' AS k, namespace, id, COUNT(*)"
    sql = f"SELECT {listed} FROM tasks WHERE {BOUND} GROUP BY k ORDER BY k"
    assert await code(front, session, sql) == 1055
    assert await code(front, session, f"SELECT id, COUNT(*) FROM tasks WHERE {BOUND}") == 1140
    await front.execute(session, "SET sql_mode = ''")
    assert [(row[0], row[1], row[3]) for row in await run_sql(front, session, sql)] == [
        (f"é{at}", "mail", 3) for at in range(3)
    ]
    (row,) = await run_sql(front, session, f"SELECT namespace, COUNT(*) FROM tasks WHERE {BOUND}")
    assert row == ("mail", 9)


async def test_a_grouped_primary_key_determines_the_other_columns(front: Front, session: Session) -> None:
    sql = f"SELECT id, deliver_at, COUNT(*) FROM tasks WHERE {BOUND} GROUP BY namespace, id"
    assert [row[2] for row in await run_sql(front, session, sql)] == [1] * 9


async def test_aliases_resolve_as_in_mysql_in_order_by_and_having(front: Front, session: Session) -> None:
    values = "(SELECT 1 AS x UNION ALL SELECT 2) t"
    assert await run_sql(front, session, f"SELECT -x AS x FROM {values} ORDER BY x") == [(-2,), (-1,)]
    assert await run_sql(front, session, f"SELECT -x AS x FROM {values} ORDER BY x + 0") == [(-1,), (-2,)]
    assert await run_sql(front, session, f"SELECT -x AS x FROM {values} HAVING x > -2") == [(-1,)]
    assert await code(front, session, f"SELECT -x AS y FROM {values} HAVING x > 1") == 1054


async def test_found_rows_counts_the_rows_of_the_last_query(front: Front, session: Session) -> None:
    await run_sql(front, session, f"SELECT id FROM tasks WHERE {BOUND} LIMIT 4")
    assert await run_sql(front, session, "SELECT FOUND_ROWS()") == [(4,)]
    displayed = await run_sql(
        front, session, f"SELECT SQL_CALC_FOUND_ROWS id FROM tasks WHERE {BOUND} LIMIT 2 OFFSET 8"
    )
    assert len(displayed) == 1
    assert await run_sql(front, session, "SELECT FOUND_ROWS() + 0, UPPER('a')") == [(9, "A")]


async def test_strings_are_returned_in_the_requested_character_set(front: Front, session: Session) -> None:
    sql = f"SELECT metadata->>'$.k' FROM tasks WHERE {BOUND} LIMIT 1"
    await front.execute(session, "SET NAMES latin1")
    assert await run_sql(front, session, sql) == [("é0".encode("latin-1"),)]
    await front.execute(session, "SET character_set_results = ascii")
    assert await run_sql(front, session, sql) == [(b"?0",)]
    await front.execute(session, "SET NAMES utf8mb4")
    assert await run_sql(front, session, sql) == [("é0",)]


async def test_variables_report_the_server_port_and_hostname(front: Front, session: Session) -> None:
    assert await run_sql(front, session, "SELECT @@port, @@hostname") == [(4711, "peer-1")]
    assert await run_sql(front, session, "SELECT @@global.port, UPPER(@@hostname)") == [(4711, "PEER-1")]
    assert await run_sql(front, session, "SHOW GLOBAL VARIABLES LIKE 'port'") == [("port", "4711")]


async def test_global_variable_is_distinct_from_session_value_in_a_computed_row(
    front: Front, session: Session
) -> None:
    await front.execute(session, "SET time_zone = '+05:00'")
    assert await run_sql(front, session, "SELECT @@GLOBAL.time_zone, @@time_zone, UPPER('a')") == [
        ("+00:00", "+05:00", "A")
    ]


@pytest.mark.parametrize(
    ("sql", "error"),
    [
        ("SELECT 1,,2", 1064),
        ("SELECT 1, FROM namespaces", 1064),
        ("SELECT name FROM namespaces WHERE name IN ('a',)", 1064),
        ("SELECT name FROM namespaces ORDER BY name,", 1064),
        ("SELECT * FROM information_schema.nothing", 1109),
        ("SELECT CAST('{' AS JSON)", 3141),
        ("SELECT JSON_EXTRACT(1, '$.a')", 3146),
        ("SELECT 9223372036854775807 + 1", 1690),
        ("SELECT CAST(1 AS UNSIGNED) - 2", 1690),
    ],
)
async def test_invalid_statement_returns_the_mysql_error_code(
    front: Front, session: Session, sql: str, error: int
) -> None:
    assert await code(front, session, sql) == error


_IDS = ", ".join(f"'{number:026}'" for number in range(20_000))
HOSTILE = {
    "long list": f"SELECT COUNT(*) FROM tasks WHERE {BOUND} AND id NOT IN ({_IDS})",
    "many columns": "SELECT " + ", ".join(f"{number} + 1" for number in range(4_000)),
    "chain": "SELECT " + " + ".join(["1"] * 1_000),
    "types": "SELECT " + "DATE(" * 60 + "NOW()" + ")" * 60,
    "casts": "SELECT " + "(BINARY " * 60 + "1" + ")" * 60,
    "limits": "SELECT " + "(SELECT 1 LIMIT " * 60 + "1" + ")" * 60,
    "multiplying": "SELECT " + "MAKEDATE(YEAR(" * 30 + "created_at" + "), 3)" * 30 + " FROM namespaces",
    "roots": "SELECT " + "SQRT(" * 60 + "max_attempts" + ")" * 60 + " FROM namespaces",
    "zones": "SELECT " + "CONVERT_TZ(" * 30 + "created_at" + ", 'Europe/Berlin', 'Asia/Tokyo')" * 30
    + " FROM namespaces",
    "too many words": "SELECT 1 IN (" + ", ".join(["1"] * 200_000) + ")",
}  # fmt: skip


@pytest.mark.expensive
@pytest.mark.parametrize("sql", HOSTILE.values(), ids=HOSTILE)
async def test_expensive_statement_does_not_block_other_connections(
    front: Front, session: Session, sql: str
) -> None:
    """The event loop makes a bounded number of function calls before other work gets its turn."""
    calls = most_calls = 0

    def count_call(_frame: object, event: str, _argument: object) -> None:
        nonlocal calls
        calls += event in ("call", "c_call")

    await run_sql(front, session, f"SELECT COUNT(*) FROM tasks WHERE {BOUND}")  # This imports the modules.
    running = asyncio.create_task(run_sql(front, session, sql))
    sys.setprofile(count_call)  # It applies only to the thread of the event loop.
    try:
        while not running.done():
            await asyncio.wait([running], timeout=0.001)
            most_calls, calls = max(most_calls, calls), 0
    finally:
        sys.setprofile(None)
    if error := running.exception():
        assert isinstance(error, SqlError), error
        assert error.code in {1064, 1104, 1117, 1436, 3024, 3170}
    assert most_calls < 300_000


async def test_long_or_chain_does_not_exceed_the_nesting_limit(front: Front, session: Session) -> None:
    many = " OR ".join(f"id = '{at}'" for at in range(600))
    assert await run_sql(front, session, f"SELECT id FROM tasks WHERE {BOUND} AND ({many})") == []
