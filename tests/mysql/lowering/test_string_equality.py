"""Tests that SQL compares names as the store does, and other strings as MySQL does."""

from collections.abc import Iterator
from contextlib import closing

import pyarrow as pa
import pytest

from tests.mysql.front_driver import engine
from tests.sql.searches import VALUES
from tests.sql.service import create_service, run_query
from tests.tasks.stores import add_tasks, open_machine
from z4sql.mysql.errors import Unsupported
from z4sql.sql.executor.executor import QueryService
from z4sql.tasks.formats.model import NewTask


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[QueryService]:
    machine = open_machine(tmp_path_factory.mktemp("state"))
    for name in ("aB3x", "Ab3X"):
        add_tasks(
            machine,
            [
                NewTask("mail", request_id=name, unique_key=name, group=name, batch=name),
                NewTask("mail", limit_key=name),
            ],
        )
    created, _ = create_service(machine)
    yield created
    created.close()
    machine.close()


@pytest.mark.parametrize("column", ["request_id", "unique_key", "group_name", "limit_key", "batch"])
async def test_names_are_case_sensitive(service: QueryService, column: str) -> None:
    bounds = "namespace = 'mail' AND deliver_at BETWEEN '1971-01-01' AND '2100-01-01'"
    assert await run_query(service, f"SELECT {column} FROM tasks WHERE {bounds} AND {column} = 'aB3x'") == [
        ("aB3x",)
    ]


@pytest.mark.parametrize(
    ("one", "other"), [("Søren", "soren"), ("Łukasz", "lukasz"), ("Đức", "duc"), ("Νίκος", "ΝΙΚΟΣ")]
)
async def test_default_collation_ignores_strokes_and_final_forms(
    service: QueryService, one: str, other: str
) -> None:
    query = f"SELECT '{one}' = '{other}', '-{one}-' LIKE '%{other}%', INSTR('-{one}', '{other}')"
    assert await run_query(service, query) == [(1, 1, 2)]


async def test_json_search_rejects_a_collation_that_it_would_ignore(service: QueryService) -> None:
    query = """SELECT JSON_SEARCH(JSON_ARRAY('Ada'), 'one', 'ada' COLLATE {})"""
    assert await run_query(service, query.format("utf8mb4_bin")) == [(None,)]
    with pytest.raises(Unsupported, match="case-insensitive"):
        await run_query(service, query.format("utf8mb4_0900_ai_ci"))


@pytest.mark.parametrize(
    "texts", [[None], [""], [*VALUES, None, *map(chr, range(128))] * 30], ids=["null", "empty", "mixed"]
)
def test_sort_key_of_a_column_equals_its_plain_sql_definition(texts: list[str | None]) -> None:
    order = "\t\n\v\f\r _-,;:!?.''\"()[]{}@*/\\&#%`^+<=>|~$"
    codes = "||".join(f"chr({code})" for code in range(10, 48))
    sql = f"select reorder_punctuation(my_ci_column(s)), translate(my_ci(s), '{order}', {codes}) from input"
    with closing(engine().run(sql, {"input": pa.table({"s": pa.array(texts, pa.string())})})) as query:
        actual, expected = pa.Table.from_batches(query.batches()).columns
    assert actual.to_pylist() == expected.to_pylist()
