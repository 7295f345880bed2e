"""Tests that every spelling of a condition on JSON gives the same rows with the index as with a scan."""

import json
import random
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet
import pytest

from tests.celery_payloads import celery_payload
from tests.sql.json_spellings import NUMBERS, STRINGS, random_constant, random_document, random_spelling
from tests.sql.reuse import compare_other_literals
from tests.sql.scan.search_world import FIRST_US, SearchWorld
from tests.sql.searches import prefer_index
from tests.sql.service import create_service, run_query
from tests.tasks.search_index import catch_up, list_next_commands
from tests.tasks.task_log import read_due
from z4sql.access.users import Grant
from z4sql.archive.parquet import SCHEMA
from z4sql.archive.paths import format_folder_name
from z4sql.mysql.context import StatementContext
from z4sql.mysql.errors import SqlError
from z4sql.mysql.parser.grammar import parse
from z4sql.mysql.values.types import Collation
from z4sql.sql.executor.executor import QueryService
from z4sql.sql.planner.requests import ANY_TIME, ScanRequest, TimeRange
from z4sql.sql.scan.sources.store_scan import TaskSource
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.keys import make_sequence
from z4sql.tasks.formats.model import NewTask, id_key
from z4sql.tasks.formats.terms import compute_digests
from z4sql.tasks.transitions.settlement import SettleKind, Settlement

COLLATIONS = [collation for collation in Collation if collation is not Collation.BINARY]
KEY = "x.namespace = t.namespace AND x.task_id = t.id"
BOUNDS = "x.namespace IN ('a', 'b') AND x.deliver_at > '1970-01-01'"
SHAPES = (
    *["SELECT t.id FROM all_tasks t WHERE {condition} ORDER BY 1"] * 4,
    "SELECT id FROM (SELECT id, {field} AS f FROM all_tasks t) d WHERE {on_alias} ORDER BY 1",
    "SELECT id FROM (SELECT id, {field} AS f FROM all_tasks t UNION ALL SELECT 'x', 'ana') d"
    " WHERE {on_alias} ORDER BY 1",
    "SELECT id, {field} AS f FROM all_tasks t HAVING {on_alias} ORDER BY 1",
    "SELECT id, {field} AS f, COUNT(*) OVER () FROM all_tasks t HAVING {on_alias} ORDER BY 1",
    "SELECT n.name, t.id FROM namespaces n LEFT JOIN all_tasks t ON t.namespace = n.name"
    " WHERE {condition} ORDER BY 1, 2",
    "SELECT n.name, t.id FROM namespaces n LEFT JOIN all_tasks t ON t.namespace = n.name"
    " AND ({condition}) ORDER BY 1, 2",
    "SELECT n.name, t.id FROM all_tasks t LEFT JOIN namespaces n ON t.namespace = n.name"
    " AND ({condition}) ORDER BY 1, 2",
    f"SELECT t.id, x.namespace, x.kind, x.at FROM all_tasks t JOIN task_events x ON {KEY}"
    " WHERE {condition} ORDER BY 1, 3, 4",
    f"SELECT t.id, x.error FROM all_tasks t LEFT JOIN task_failures x ON {KEY}"
    " WHERE {condition} ORDER BY 1",
    f"SELECT t.id, x.state, x.log FROM all_tasks t JOIN task_failures x ON {KEY}"
    " AND ({condition}) ORDER BY 1",
    f"SELECT x.task_id, t.id FROM task_steps x LEFT JOIN all_tasks t ON {KEY} AND ({{condition}})"
    f" WHERE {BOUNDS} ORDER BY 1",
    "SELECT id, f FROM all_tasks t, JSON_TABLE(payload_json, '$' COLUMNS (f {column})) j"
    " WHERE f = {constant} ORDER BY 1, 2",
    "SELECT id FROM all_tasks t LEFT JOIN JSON_TABLE(payload_json, '$.k[*]' COLUMNS (f {column})) j ON TRUE"
    " WHERE {on_alias} ORDER BY 1",
)
TABLE_COLUMNS = (
    *("VARCHAR(9) PATH '$.k'", "TEXT PATH '$'", "TEXT PATH '$.k'", "JSON PATH '$.k'", "INT PATH '$.k'"),
    *("TEXT EXISTS PATH '$.k'", """TEXT PATH '$.k' DEFAULT '"ana"' ON EMPTY""", "FOR ORDINALITY"),
)


def add_task(world: SearchWorld, task: NewTask, *, has_history: bool) -> None:
    """Create a task. With ``has_history``, its first attempt records a step and fails."""
    (task_id,) = world.log.create(world.machine, [task]).ids
    if not has_history:
        return

    key = id_key(task.namespace, task_id)
    life = LifecycleCommands(world.log.builder)
    until_us = world.log.monotonic_us + 10**6
    world.log.execute_command(world.machine, life.lease("worker", until_us, [read_due(world.machine, key)]))
    token = make_sequence(world.machine.applied_index, 0)
    for settlement in (
        Settlement(key, token, SettleKind.EXTEND, until_us, step=pb.Step(name="first")),
        Settlement(key, token, SettleKind.NACK, until_us, "refused"),
    ):
        world.log.execute_command(world.machine, life.settle([settlement]))


def add_awkward_tasks(world: SearchWorld, choose: random.Random) -> None:
    """Create tasks of every kind that the index covers fully, partly or not at all."""
    values = [*map(json.dumps, STRINGS), *NUMBERS]
    payloads = [form.replace("?", value).encode() for value in values for form in ('{"k":?}', '{"k":[?]}')]
    payloads += [random_document(choose) for _ in range(50)]
    for text in choose.sample(STRINGS, 2):
        celery_message = json.loads(celery_payload("other")) | {"k": text}
        encrypted = {"k": text, "secret": "z4enc:1:ana"}
        oversized = {"k": text, "many": list(range(300)), "long": "x" * 5_000}
        payloads += [json.dumps(one).encode() for one in (celery_message, encrypted, oversized)]

    catch_up(world.machine, world.log)
    for at, payload in enumerate(payloads):
        metadata = {choose.choice("kkkj"): choose.choice((*STRINGS, *NUMBERS[:3]))}
        task = NewTask(choose.choice("aab"), metadata, payload, FIRST_US + at)
        add_task(world, task, has_history=choose.random() < 0.4)
    catch_up(world.machine, world.log)

    # These payloads are too costly to index with their command, so their tasks wait for the index.
    for text in choose.sample(STRINGS, 3):
        payload = json.dumps({"k": text, "costly": "é" * 2_000}).encode()
        add_task(world, NewTask("a", {"k": text}, payload, FIRST_US), has_history=False)
    assert next(list_next_commands(world.machine.store), None) is not None


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SearchWorld]:
    prefer_index(monkeypatch)
    with closing(SearchWorld(tmp_path / "state")) as created:
        yield created


async def run_or_fail(service: QueryService, sql: str, context: StatementContext) -> object:
    try:
        return await run_query(service, sql, context)
    except SqlError as error:
        assert error.code not in (1064, 1105), sql
        return error.code


@pytest.mark.expensive
@pytest.mark.parametrize("seed", range(20))
@pytest.mark.long_after(1)
async def test_index_finds_the_rows_of_a_scan_for_any_spelling(world: SearchWorld, seed: int) -> None:
    choose = random.Random(seed)
    add_awkward_tasks(world, choose)

    found_by_index: Counter[str] = Counter()
    reused = 0
    for _ in range(200):
        field, condition = random_spelling(choose)
        shape = choose.choice(SHAPES)
        sql = shape.format(
            field=field,
            condition=condition.format(field=field),
            on_alias=condition.format(field="f"),
            column=choose.choice(TABLE_COLUMNS),
            constant=random_constant(choose),
        )
        grant = Grant(choose.choice((("*",), ("*",), ("a", "b"))))
        context = StatementContext(world.log.wall_us, collation=choose.choice(COLLATIONS), grant=grant)

        try:
            outcome = await world.compare(sql, context)
        except SqlError:
            # A scan may also fail on a task that the index rules out, but never the other way around.
            assert isinstance(await run_or_fail(world.plain, sql, context), int), sql
        else:
            found_by_index[shape] += outcome.used_index and bool(outcome.rows)
            reused += await compare_other_literals(world.service, sql, context)

    assert reused >= 5
    assert found_by_index.total() >= 25, found_by_index
    assert len(+found_by_index) >= 7, found_by_index


@pytest.mark.expensive
@pytest.mark.parametrize("seed", range(20))
@pytest.mark.long_after(1)
async def test_archive_has_the_rows_of_a_scan_for_any_spelling(
    world: SearchWorld, tmp_path: Path, seed: int
) -> None:
    """The archive has no index, but uses the search terms to skip rows."""
    choose = random.Random(seed)
    add_awkward_tasks(world, choose)
    request = ScanRequest((TimeRange("a", *ANY_TIME),), tuple(SCHEMA.names))
    rows = [row for batch in TaskSource(world.machine.store).scan(request) for row in batch.to_pylist()]
    table = pa.Table.from_pylist([row | {"finished_at": row["deliver_at"]} for row in rows], SCHEMA)
    folder = tmp_path / "archive" / format_folder_name("a") / "day=2001-09-09"
    folder.mkdir(parents=True)
    pyarrow.parquet.write_table(table.rename_columns({"namespace": "namespace_name"}), folder / "1.parquet")

    filtered_count = 0
    service, _ = create_service(world.machine, archive_location=str(tmp_path / "archive"))
    with closing(service):
        for _ in range(80):
            field, condition = random_spelling(choose)
            where = f"namespace = 'a' AND deliver_at > '1970-01-01' AND ({condition.format(field=field)})"
            context = StatementContext(world.log.wall_us, collation=choose.choice(COLLATIONS))
            expected = await run_or_fail(
                world.plain, f"SELECT id FROM tasks t WHERE {where} ORDER BY 1", context
            )
            if isinstance(expected, int):
                continue

            sql = f"SELECT id FROM archived_tasks t WHERE {where} ORDER BY 1"
            assert await run_query(service, sql, context) == expected, sql
            steps = await service.explain(parse(sql), sql, context, analyze=False)
            filtered_count += bool(expected) and "search for" in str(steps)
    assert filtered_count >= 8


@pytest.mark.expensive
async def test_lower_retains_the_digest_of_every_letter(world: SearchWorld) -> None:
    letters = [letter for letter in map(chr, range(128, 0x1F000)) if letter.lower() != letter.upper()]
    document = json.dumps(letters, ensure_ascii=False)
    sql = f"SELECT c, LOWER(c) FROM JSON_TABLE('{document}', '$[*]' COLUMNS (c TEXT PATH '$')) t"
    rows = await run_query(world.plain, sql)
    assert len(rows) == len(letters)
    assert [letter for letter, lower in rows if compute_digests([letter]) != compute_digests([lower])] == []


@pytest.fixture(scope="module")
def orders(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SearchWorld]:
    with closing(SearchWorld(tmp_path_factory.mktemp("orders"))) as created:
        created.create_orders()
        payload = b'{"order": 9001, "sum": 1.50, "to": {"mail": "a_b@x.org"}, "items": [{"sku": "S-7"}]}'
        add_task(created, NewTask("a", {"k": "Rare"}, payload, FIRST_US), has_history=True)
        add_task(created, NewTask("a", {"k": "Other"}, b"", FIRST_US), has_history=True)
        catch_up(created.machine, created.log)
        yield created


WHERE = "SELECT id FROM all_tasks WHERE "
OF_RARE = f"ON {KEY} WHERE t.metadata->>'$.k' = 'Rare'"


@pytest.mark.parametrize(
    ("sql", "table_count"),
    [
        (WHERE + "JSON_EXTRACT(payload_json, '$.order') = 9001", 1),
        (WHERE + "payload_json->'$.sum' IN (1.5, -2.5)", 1),
        (WHERE + "payload_json->'$.order' = 9000 + 1", 1),
        (WHERE + """JSON_CONTAINS(payload_json, '{"to": {"mail": "a_b@x.org"}}') IS TRUE""", 1),
        (WHERE + "JSON_OVERLAPS(payload_json->'$.items[*].sku', JSON_ARRAY('S-7', 'S-8'))", 1),
        (WHERE + "JSON_VALUE(payload_json, '$.to.mail' RETURNING CHAR(50)) = 'a_b@x.org'", 1),
        (WHERE + r"JSON_SEARCH(payload_json, 'one', 'a\_b@x.org', NULL, '$.to') IS NOT NULL", 1),
        (WHERE + "JSON_SEARCH(metadata, 'all', 'Rare') IS NOT NULL", 1),
        (WHERE + "LOWER(metadata->>'$.k') = CONCAT('ra', 're')", 1),
        (WHERE + "CAST(metadata->>'$.k' AS CHAR) = 'RARE'", 1),
        (WHERE + """CAST(metadata->'$.k' AS CHAR) = '"rare"'""", 1),
        (WHERE + "CAST(payload_json->'$.order' AS CHAR) = '9001'", 1),
        ("SELECT id FROM (SELECT id, metadata->>'$.k' AS who FROM all_tasks) d WHERE who = 'Rare'", 1),
        ("SELECT id, metadata->>'$.k' AS who FROM all_tasks HAVING who = 'Rare'", 1),
        (
            "SELECT id FROM all_tasks, JSON_TABLE(payload_json, '$.items[*]'"
            " COLUMNS (sku VARCHAR(20) PATH '$.sku')) i WHERE sku = 'S-7'",
            1,
        ),
        (f"SELECT x.at FROM all_tasks t JOIN task_events x {OF_RARE} AND kind = 'created'", 2),
        (f"SELECT x.error FROM all_tasks t LEFT JOIN task_failures x {OF_RARE}", 2),
        (f"SELECT x.traceback FROM all_tasks t JOIN task_failures x {OF_RARE}", 2),
        (f"SELECT x.name FROM all_tasks t JOIN task_steps x {OF_RARE}", 2),
        (f"SELECT x.name FROM task_steps x WHERE {BOUNDS} AND payload_json->'$.order' = 9001", 1),
    ],
)
async def test_equality_reads_only_its_task(orders: SearchWorld, sql: str, table_count: int) -> None:
    rows, scanned_rows, used_index = await orders.compare(sql)
    assert (len(rows), scanned_rows, used_index) == (1, table_count, True)


@pytest.mark.parametrize(
    "sql",
    [
        WHERE + "UPPER(metadata->>'$.k') = 'RARE'",
        WHERE + "CAST(metadata->>'$.k' AS CHAR(4)) = 'Rare'",
        WHERE + "CAST(payload_json->>'$.order' AS UNSIGNED) = 9001",
        WHERE + "payload_json->>'$.order' = 9001",
        "SELECT metadata->>'$.k' AS who, ROW_NUMBER() OVER () FROM all_tasks HAVING who = 'Rare'",
        "SELECT MAX(metadata->>'$.k') AS who FROM all_tasks HAVING who = 'Rare'",
    ],
)
async def test_spelling_that_the_index_cannot_answer_scans(orders: SearchWorld, sql: str) -> None:
    outcome = await orders.compare(sql)
    assert (len(outcome.rows), outcome.used_index) == (1, False)


@pytest.mark.parametrize(
    ("condition", "limitation"),
    [
        ("payload_json->>'$.order' = 9001", "only the exact text"),
        ("9001 = JSON_VALUE(payload_json, '$.order') AND attempts > 0", "only the exact text"),
        ("payload_json->>'$.order' IN (9001, 'none')", "only the exact text"),
        ("payload_json->>'$.sum' = 1.5", "only JSON numbers"),
    ],
)
async def test_explain_names_the_indexed_spelling_of_text_that_equals_a_number(
    orders: SearchWorld, condition: str, limitation: str
) -> None:
    context = StatementContext(orders.log.wall_us)
    steps = await orders.service.explain(parse(WHERE + condition), WHERE + condition, context, analyze=False)
    hint = dict(steps)["hint all_tasks"]
    assert limitation in hint

    spelling = hint.partition("index. ")[2].partition(" can, ")[0]
    outcome = await orders.compare(WHERE + spelling)
    assert (len(outcome.rows), outcome.scanned_rows) == (1, 1)
    steps = await orders.service.explain(parse(WHERE + spelling), WHERE + spelling, context, analyze=False)
    assert "hint all_tasks" not in dict(steps)


async def test_rows_and_their_count_agree_in_a_collation_without_padding(world: SearchWorld) -> None:
    catch_up(world.machine, world.log)
    for text in ("ada", "ada "):
        world.create(NewTask("a", {"k": text}))

    context = replace(StatementContext(0), collation=Collation.BIN_0900)
    where = "FROM all_tasks WHERE metadata->>'$.k' = 'ada'"
    rows = await run_query(world.service, f"SELECT id {where}", context)
    assert await run_query(world.service, f"SELECT COUNT(*) {where}", context) == [(len(rows),)]
    assert rows


async def test_column_of_json_table_is_not_mistaken_for_that_of_a_task(world: SearchWorld) -> None:
    """A task's state is always in lowercase, so its comparison needs no case folding."""
    world.create(NewTask("a", {"k": "Open"}))
    rows = "JSON_TABLE(metadata, '$' COLUMNS (state TEXT PATH '$.k')) j"
    sql = f"SELECT j.state FROM all_tasks, {rows} WHERE j.state = 'open'"
    assert await run_query(world.service, sql) == [("Open",)]
