"""Tests for row comparisons: left-to-right order, NULLs, scan bounds and keyset pagination."""

from collections.abc import Iterator
from itertools import product
from pathlib import Path

import pytest

from tests.mysql.reference.comparison import MySqlRunner, Z4Runner, rows_of_corpus
from tests.sql.planner_tables import ranges
from tests.sql.service import create_service, run_query
from tests.tasks.stores import add_tasks, open_machine
from z4sql.mysql.errors import SqlError, Unbounded
from z4sql.sql.executor.executor import QueryService
from z4sql.tasks.formats.model import NewTask

ROWS = rows_of_corpus(50)
CELLS = ("NULL", "1", "2")
FIRST_US = 1_690_000_000_000_000
NAME = "namespace = 'mail'"


@pytest.fixture
def tasks(tmp_path: Path) -> Iterator[QueryService]:
    machine = open_machine(tmp_path / "state", offset_us=0)
    # Create three tasks at each of four timestamps, so that a page ends between tasks with equal times.
    add_tasks(machine, [NewTask("mail", deliver_at_us=FIRST_US + at // 3 * 1_000_000) for at in range(12)])
    service, _ = create_service(machine)
    yield service
    service.close()
    machine.close()


@pytest.mark.expensive
@pytest.mark.system
@pytest.mark.parametrize("operator", ["=", "<>", "<", "<=", ">", ">=", "<=>"])
def test_row_comparisons_match_mysql(ours: Z4Runner, theirs: MySqlRunner, operator: str) -> None:
    pairs = [f"({one}, {other})" for one, other in product(CELLS, CELLS)]
    for left in pairs:
        plain = ", ".join(f"{left} {operator} {right}" for right in pairs)
        negated = ", ".join(f"NOT ROW{left} {operator} ROW{right}" for right in pairs)
        queried = ", ".join(f"{left} {operator} (SELECT {right[1:-1]})" for right in pairs)
        for select in (plain, negated, queried):
            assert ours.run_query(f"SELECT {select}") == theirs.run_query(f"SELECT {select}")


async def test_keyset_pagination_returns_every_task_once(tasks: QueryService) -> None:
    order = "ORDER BY deliver_at, id LIMIT 5"
    whole = await run_query(
        tasks, f"SELECT deliver_at, id FROM tasks WHERE {NAME} AND deliver_at > '2000-01-01'"
    )
    page = await run_query(
        tasks, f"SELECT deliver_at, id FROM tasks WHERE {NAME} AND deliver_at > '2000-01-01' {order}"
    )
    seen = list(page)
    while page:
        last, id_ = page[-1]
        after = f"(deliver_at, id) > ('{last}', '{id_}')"
        page = await run_query(tasks, f"SELECT deliver_at, id FROM tasks WHERE {NAME} AND {after} {order}")
        seen += page
    assert seen == sorted(whole, key=str)
    assert len(seen) == 12


@pytest.mark.parametrize(
    ("rows", "bound"),
    [
        ("(deliver_at, id) > ('2022-01-01', 'x')", "deliver_at >= '2022-01-01'"),
        ("(deliver_at, id) >= ('2022-01-01', 'x')", "deliver_at >= '2022-01-01'"),
        ("ROW(deliver_at, id) < ROW('2022-01-01', 'x')", "deliver_at <= '2022-01-01'"),
        ("('2022-01-01', 'x') > (deliver_at, id)", "deliver_at <= '2022-01-01'"),
        ("NOT (deliver_at, id) > ('2022-01-01', 'x')", "deliver_at <= '2022-01-01'"),
        ("(deliver_at, created_at, id) > ('2022-01-01', '2021-01-01', 'x')", "deliver_at >= '2022-01-01'"),
        ("NOT (deliver_at, id) <> ('2022-01-01', 'x')", "deliver_at = '2022-01-01'"),
    ],
)
def test_row_comparison_bounds_its_first_column(rows: str, bound: str) -> None:
    query = f"SELECT id FROM tasks WHERE {NAME} AND "
    assert (found := ranges(query + rows)) and found == ranges(query + bound)


@pytest.mark.parametrize(
    "rows", ["(id, deliver_at) > ('x', '2022-01-01')", "(deliver_at, id) <> ('2022-01-01', 'x')"]
)
def test_row_comparison_is_unbounded_when_first_column_gives_no_bound(rows: str) -> None:
    with pytest.raises(Unbounded):
        ranges(f"SELECT id FROM tasks WHERE {NAME} AND {rows}")


@pytest.mark.parametrize(
    ("compared", "code"),
    [
        ("(1, 2) = (1, 2, 3)", 1241),
        ("(1, 2) = 1", 1241),
        ("(1, 2) = (SELECT 1)", 1241),
        ("(1, 2) = (SELECT n, n FROM (SELECT 1 AS n UNION SELECT 2) two)", 1242),
    ],
)
async def test_mismatched_row_operands_are_rejected(tasks: QueryService, compared: str, code: int) -> None:
    with pytest.raises(SqlError) as raised:
        await run_query(tasks, f"SELECT {compared}")
    assert raised.value.code == code
    assert await run_query(tasks, "SELECT (1, 2) = (SELECT 1, 2 FROM (SELECT 1) one WHERE FALSE)") == [
        (None,)
    ]
