"""Tests that the table ``search`` finds every task that has a value, or else fails with a remedy."""

import json
import random
import re
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.sql.reuse import compare_other_literals
from tests.sql.scan.search_world import FIRST_US, SearchWorld
from tests.sql.searches import SCALARS, VALUES, prefer_index, quote
from tests.sql.service import run_query
from tests.tasks.search_index import catch_up
from z4sql.access.users import Grant
from z4sql.mysql.context import StatementContext
from z4sql.mysql.errors import SqlError, Unbounded
from z4sql.mysql.parser.grammar import parse
from z4sql.sql.executor import task_lowering
from z4sql.sql.planner.value_matches import normalize_value
from z4sql.tasks.formats import runs
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.reading.search import count_pending


@pytest.fixture
def world(tmp_path: Path) -> Iterator[SearchWorld]:
    with closing(SearchWorld(tmp_path, offset_us=0)) as created:
        yield created


@pytest.fixture(scope="module")
def orders(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SearchWorld]:
    with closing(SearchWorld(tmp_path_factory.mktemp("orders"), offset_us=0)) as created:
        created.create_orders()
        created.create(NewTask("c", {"k": "x" * 900}, b'[-7, -2.5, true, ""]', FIRST_US, request_id="Once"))
        yield created


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.long_after(1)
@pytest.mark.expensive
async def test_search_equals_a_scan_of_keywords_and_keys_for_any_grant_and_change(
    world: SearchWorld, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """The store first has no index, then an incomplete one, and then a complete one."""
    prefer_index(monkeypatch)
    monkeypatch.setattr(runs, "RUN_SLOTS", 16)
    choose, found_by_index = random.Random(seed), 0
    reused = 0
    for step in range(40):
        text, argument = choose.choice(VALUES), choose.choice(SCALARS)
        world.write_randomly(choose, text, argument)
        world.create(NewTask(choose.choice("abc"), unique_key=f"Key {step}"))
        if step == 3:
            world.log.execute_command(world.machine, world.log.builder.start_index(b"secret"))
        if step and step % 8 == 0:
            catch_up(world.machine, world.log)
        ids = [str(row[0]) for row in await run_query(world.plain, "SELECT id FROM all_tasks")]
        spelled = argument.replace("\ud800", "?") if isinstance(argument, str) else json.dumps(argument)
        candidates = (text, spelled, choose.choice(ids), choose.choice(ids), f"key {step // 2}")
        texts = [
            choose.choice((one, one.upper(), one.lower()))
            for one in choose.sample(candidates, choose.randint(1, 3))
        ]
        values, wanted = list(map(quote, texts)), set(map(normalize_value, texts))
        condition = choose.choice(
            (f"value IN ({', '.join(values)})", " OR ".join(f"{one} = value" for one in values))
        )
        context = StatementContext(world.log.wall_us, grant=Grant(choose.choice((("*",), ("a", "c")))))
        search = f"SELECT namespace, id, input FROM search WHERE {condition}"
        outcome = await world.compare(search, context)
        reused += await compare_other_literals(world.service, search, context)
        sql = (
            "SELECT namespace, id, IFNULL(NULLIF(arguments, ''), metadata), keywords, id, unique_key,"
            " request_id FROM all_tasks ORDER BY state = 'done', deliver_at, id"
        )
        expected = [
            row[:3]
            for row in await run_query(world.plain, sql, context)
            if wanted & set(map(normalize_value, [*json.loads(str(row[3])), *filter(None, row[4:])]))
        ]
        assert outcome.rows == expected, condition
        assert all(context.grant.allows(str(row[0])) for row in outcome.rows)
        pattern = quote(f"%{texts[0][1:4]}_{texts[0][5:30]}%" if texts[0][5:] else f"{texts[0]}%")
        if step % 2:
            await world.compare(f"SELECT id FROM search WHERE value LIKE {pattern} OR value = {values[-1]}")
        found_by_index += outcome.used_index and bool(outcome.rows)
    assert found_by_index >= 12
    assert reused >= 15


@pytest.mark.expensive_after(1)
@pytest.mark.parametrize(
    "condition",
    [
        "value = 'ANA7'",
        "('ana7') <=> (Value)",
        "value = LOWER('Ana7')",
        "value = 42",
        "value = 42.0e0",
        "value = -7",
        "value = -2.5",
        "value = TRUE",
        "value = ''",
        f"value = '{'X' * 900}'",
        "value IN ('Ana7', 7, NULL, 'absent')",
        "value = 'absent' OR value = 'Ana7'",
        "value = 'free' AND value = 'Ana7'",
        "value = 'ana7' AND NOT value = 'r8' AND state = 'scheduled' AND created_at IS NOT NULL",
        "value = 'VISIT'",
        "value = 'ana7' AND value LIKE 'fr%'",
        "value = 'ónce'",
        "value = '{id}\u0301'",
        "value = '{id}'",
        "value = LOWER('{id}') AND value = 'free'",
        "value IN ('{id}', 'ana7') AND namespace = 'b'",
    ],
    ids=lambda condition: condition[:40],
)
async def test_search_reads_only_its_task(orders: SearchWorld, condition: str) -> None:
    ((task_id,),) = await run_query(orders.service, "SELECT id FROM search WHERE value = 'Ana7'")
    rows, scanned_rows, used_index = await orders.compare(
        f"SELECT * FROM search WHERE {condition.format(id=task_id)}"
    )
    assert (len(rows), scanned_rows, used_index) == (1, 1, True)


SPELLINGS: dict[str, list[object]] = {
    "= 07700900123": ["07700900123"],
    "= +14155550123": ["+14155550123", 14155550123],
    "= 000123": ["000123", 123],
    "= 123": [123],
    "= 555-0400-32": [123],
    "= 2030/0042": ["48.3333"],
    "= 41*3": [123],
    "= 0x313233": [123],
    "= CONCAT('stra', 'SSE')": ["Straße"],
    "= 25000": [25000, 25000.0],
    "= 25000.0e0": [25000, 25000.0],
    "= 49.90": ["49.90", 49.9],
    "= 49.899999999999999e0": [49.9],
    "= -.5": ["-.5", -0.5],
    "= 0.00001": [1e-5],
    "= 12E3": ["12e3", 12000],
    "= 0": [0, -0.0],
    "= 1234567890123456789": [1234567890123456789],
    "= 1234567890123456788.0": [1234567890123456788],
    "= 1234567890123456800": [1234567890123456800, 1.2345678901234568e18],
    "= '25000'": [25000],
    "= 'goncalves'": ["Gonçalves", "GONCALVES"],
    "= 'Gonçalves' COLLATE utf8mb4_0900_ai_ci": ["Gonçalves", "GONCALVES"],
    "= 'strasse'": ["Straße"],
    "= '😀'": ["😀"],
    "= '😁'": ["😁"],
    "LIKE 'gónc_lv%'": ["Gonçalves", "GONCALVES"],
    "LIKE 000123": ["000123"],
}
"""The arguments that each comparison finds among those of all comparisons."""


async def test_search_finds_each_spelling_of_a_value(
    world: SearchWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    prefer_index(monkeypatch)
    for payload in {json.dumps([value]) for values in SPELLINGS.values() for value in values}:
        world.create(NewTask("a", payload=payload.encode()))
    catch_up(world.machine, world.log)
    for comparison, values in SPELLINGS.items():
        outcome = await world.compare(f"SELECT input FROM search WHERE value {comparison}")
        assert set(outcome.rows) == {(repr(value),) for value in values}, comparison
        assert outcome.used_index == comparison.startswith("=")


async def test_search_for_a_user_variable_reads_only_its_task(orders: SearchWorld) -> None:
    ((task_id,),) = await run_query(orders.service, "SELECT id FROM search WHERE value = 'Ana7'")
    for value in ("ANA7", 7, task_id):
        context = StatementContext(0, user_variables={"who": value})
        outcome = await orders.compare("SELECT id FROM search WHERE value = @who", context)
        assert outcome == ([(task_id,)], 1, True), value


@pytest.mark.expensive_after(4)
@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("SELECT COUNT(*) FROM search WHERE value IN ('r7', 'ana7')", [(194,)]),
        ("SELECT COUNT(*) FROM search WHERE value = 'ana7' OR namespace = 'c'", [(3,)]),
        ("SELECT input FROM search WHERE value = 'r7' LIMIT 1, 2", [("order=38",), ("order=69",)]),
        ("SELECT input FROM search WHERE value = 'r7' ORDER BY deliver_at DESC LIMIT 1", [("order=5990",)]),
        ("SELECT input FROM (SELECT * FROM search WHERE value = 'r7') s LIMIT 1", [("order=7",)]),
        (
            "SELECT value, input FROM search WHERE value IN ('Ana7', 8)",
            [("ana7", "order=7"), ("8", "order=8")],
        ),
        ("SELECT value FROM search WHERE value LIKE 'ANA_99' AND value LIKE '%' LIMIT 1", [("199",)]),
        ("SELECT value FROM search WHERE value LIKE 'VIS%' OR value LIKE 'ana7\\\\'", [("visit",)]),
        (
            "SELECT value, COUNT(*) FROM search WHERE value IN ('r7', 'ana8') GROUP BY value"
            " HAVING value <> '' ORDER BY value",
            [("ana8", 1), ("r7", 194)],
        ),
        ("SELECT value FROM search WHERE value IN ('r7', 'r8') GROUP BY 1 HAVING value = 'r8'", [("r8",)]),
        ("SELECT SUM(value = 'ana7'), SUM(value = 'r7') FROM search WHERE value = 'r7'", [(1, 194)]),
        ("SELECT DISTINCT state FROM search WHERE value = 'r7'", [("scheduled",)]),
        ("SELECT input FROM search WHERE value = CONCAT('Ana', 7) AND value = x'7237'", [("order=7",)]),
        ("SELECT id FROM search WHERE value = NULL", []),
        ("SELECT id FROM search WHERE value = 'ana'", []),
        ("SELECT * FROM search LIMIT 0", []),
        ("SELECT value FROM search WHERE 1 = 0", []),
        (
            "SELECT kind FROM search s JOIN task_events e ON e.namespace = s.namespace AND e.task_id = s.id"
            " WHERE value = 'ana7'",
            [("created",)],
        ),
        ("SELECT b.input FROM search a, search b WHERE a.value = 1 AND b.value = 2", [("order=2",)]),
        (
            "SELECT name, input FROM namespaces LEFT JOIN search ON namespace = name AND value = 7"
            " ORDER BY 1",
            [("a", None), ("b", "order=7"), ("c", None)],
        ),
        (
            "SELECT arguments FROM tasks WHERE (namespace, id) IN (SELECT namespace, id FROM search"
            " WHERE value = 7) UNION ALL SELECT input FROM search WHERE value = 8 ORDER BY 1",
            [("order=7",), ("order=8",)],
        ),
    ],
)
async def test_search_works_in_any_form_of_query(orders: SearchWorld, sql: str, expected: list[Any]) -> None:
    assert await run_query(orders.service, sql) == expected


@pytest.mark.parametrize(
    "clauses",
    [
        "",
        "LIMIT 0, 200",
        "WHERE namespace = 'a' AND state = 'dead'",
        "HAVING value = 'ana7'",
        "WHERE LOWER(value) = 'ana7'",
        "WHERE value = 'ana7' COLLATE utf8mb4_bin",
        "WHERE value LIKE 'ana!7' ESCAPE '!'",
        "WHERE value IN (SELECT 'ana7')",
        "WHERE value = 'r7' AND value <> 'ana7'",
        "WHERE value = 'r7' AND (value, state) = ('ana7', 'dead')",
        "JOIN namespaces ON value = name WHERE value = 'r7'",
        "LEFT JOIN namespaces ON value = 'r7'",
    ],
)
async def test_search_without_a_usable_condition_shows_an_example(orders: SearchWorld, clauses: str) -> None:
    with pytest.raises(Unbounded) as caught:
        await run_query(orders.service, f"SELECT value FROM search {clauses}")
    assert await run_query(orders.service, re.findall("SELECT .*?'.*?'", str(caught.value))[0]) == []


async def test_star_has_eight_columns_and_explains_at_most_a_thousand_tasks(orders: SearchWorld) -> None:
    sql = "SELECT * FROM search WHERE value = 'free'"
    columns = await orders.service.describe(parse(sql), sql, StatementContext(0))
    assert [column.name for column in columns] == [
        *("namespace", "id", "task_name", "input", "state", "deliver_at", "attempts", "explanation")
    ]
    with pytest.raises(SqlError, match="Add LIMIT 100"):
        await run_query(orders.service, sql)
    assert len(await run_query(orders.service, f"{sql} LIMIT 100")) == 100


async def test_search_for_a_common_value_fails_with_remedies_that_work(
    orders: SearchWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_lowering, "_MAX_SORTED_MATCHES", 300)
    sql = "SELECT * FROM search WHERE value = 'FREE'"
    for clauses in ("", "LIMIT 20", "ORDER BY created_at LIMIT 20"):
        with pytest.raises(SqlError, match="more than 300 rows") as caught:
            await run_query(orders.service, f"{sql} {clauses}")
        assert caught.value.code == 1104
    for narrowed in (
        f"{sql} AND value = 'r7'",
        f"{sql} AND deliver_at < '2001-09-09 01:51:40'",
        "SELECT id FROM all_tasks WHERE LOWER('FREE') MEMBER OF (keywords)",
    ):
        assert len(await run_query(orders.service, f"{narrowed} LIMIT 20")) == 20
    assert len(await run_query(orders.service, sql.replace("*", "id"))) == 6_000


async def test_search_finds_a_task_that_waits_for_the_index(
    world: SearchWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    prefer_index(monkeypatch)
    catch_up(world.machine, world.log)
    task = NewTask("a", {"k": "Ana"}, json.dumps(["late", "x" * 100_000]).encode(), unique_key="visit")
    (task_id,) = world.log.create(world.machine, [task]).ids
    world.create(replace(task, namespace="b"))
    assert count_pending(world.machine.store) == {"a": 1, "b": 1}
    for value in ("ana", "LATE", "visit", task_id):
        sql = f"SELECT id FROM search WHERE value = '{value}'"
        outcome = await world.compare(sql, StatementContext(0, grant=Grant(("a",))))
        assert (outcome.rows, outcome.used_index) == ([(task_id,)], True)
    sql = f"SELECT id FROM search WHERE value = '{task_id}'"
    assert await run_query(world.service, sql, StatementContext(0, grant=Grant(("b",)))) == []
