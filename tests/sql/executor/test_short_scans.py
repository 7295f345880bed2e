"""Tests that the retained plan of a short scan is reused, and gives the same result as a streamed scan."""

import threading
from contextlib import closing
from dataclasses import replace
from datetime import timedelta, timezone
from operator import length_hint
from types import SimpleNamespace
from typing import NamedTuple

import pyarrow as pa
import pytest

from tests.mysql.local_engine import LocalEngine
from tests.sql.planner_tables import NOW_US
from tests.sql.service import DirectCopy
from tests.tasks.search_index import catch_up
from tests.tasks.task_log import TaskLog, opened
from z4sql.mysql.context import StatementContext
from z4sql.mysql.errors import SqlError
from z4sql.mysql.lowering.functions.python_code import PythonCode
from z4sql.mysql.parser.grammar import parse
from z4sql.sql.catalog.catalog import Z4Catalog
from z4sql.sql.executor.executor import QueryService
from z4sql.sql.executor.scanned_relations import ShortRelation, ShortScan
from z4sql.sql.planner.requests import AccessPath, ScanRequest
from z4sql.sql.scan.limits import QueryLimits
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.reading.search import Lookup

LAST_US = 253_402_300_799_000_000  # The last second of the year 9999.
CONTEXT = StatementContext(NOW_US)
SEARCH = "SELECT id FROM search WHERE value = '{value}'"


class CountingEngine(LocalEngine):
    """An engine that adds a constant call to each query, which DuckDB evaluates once for each plan."""

    plan_count = 0

    def _install_functions(self):
        super()._install_functions()

        def count_plan(number):
            self.plan_count += 1
            return True

        code = PythonCode("count_plan", count_plan, ("INTEGER",), "BOOLEAN", warns=False, over_columns=False)
        self._create_function(code, code.name, volatile=False)

    def run(self, sql, sources, parameters=None):
        return super().run(f"from ({sql}) where count_plan(1)", sources, parameters)

    def measure_bytes(self):
        with closing(self.open_cursor()) as cursor:
            return cursor.execute("select sum(memory_usage_bytes) from duckdb_memory()").fetchone()[0]


class World(NamedTuple):
    service: QueryService
    engine: CountingEngine
    ids: list[str]

    async def run(self, sql, context=CONTEXT):
        try:
            result = await self.service.run(parse(sql), sql, context)
            batches = [batch async for batch in result.batches]
        except SqlError as error:
            return error.code

        rows = [row for batch in batches for row in batch.to_pylist()]
        return [batch.schema for batch in batches[:1]], rows, result.warnings.conditions

    async def count_plans(self, sql, context=CONTEXT):
        count_before = self.engine.plan_count
        _, rows, _ = await self.run(sql, context)
        assert rows
        return self.engine.plan_count - count_before


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    machine = opened(tmp_path_factory.mktemp("store"), offset_us=0)
    log = TaskLog(offset_us=0)
    catch_up(machine, log)
    tasks = [
        NewTask("shop", {"n": "7 days"}, b'{"a": 1}', 1_893_456_000_000_000, unique_key="key"),
        NewTask("shop", {"n": "é\0'"}, b"\xff\0", LAST_US),
        NewTask("shop", {}, b"", 1_000_000),
        *(NewTask("shop", {}, b"x" * 600_000, LAST_US) for _ in range(2)),
        *(NewTask("mail", {"user": f"ada{n}", "name": f"zoë{n}"}, b"p" * 100) for n in range(1_000)),
    ]
    ids = log.create(machine, tasks).ids

    engine = CountingEngine()
    service = QueryService(DirectCopy(machine), engine, Z4Catalog())
    with closing(machine), closing(engine), closing(service):
        yield World(service, engine, ids)


@pytest.mark.parametrize(
    "select",
    [
        "SELECT * FROM all_tasks",
        "SELECT * FROM task_events",
        "SELECT last_error, LENGTH(unique_key) FROM all_tasks",
        "SELECT COUNT(*), MAX(metadata->>'$.n'), GROUP_CONCAT(state) FROM all_tasks",
        "SELECT metadata->>'$.n' + 1, 'x' + attempts, 1 / attempts, RAND(7) FROM all_tasks",
        "SELECT RANK() OVER (ORDER BY metadata->>'$.n' + 0), CAST(CONCAT('1', 'x') AS SIGNED) FROM all_tasks",
        "SELECT 9223372036854775807 + LENGTH(payload) FROM all_tasks",
    ],
)
async def test_retained_plan_gives_the_result_of_a_streamed_scan(world, select, monkeypatch):
    # The two large tasks together exceed a short scan.
    ids = world.ids
    choices = [ids[:3], ids[2:3], ids[:1], ["none"], ids[1:3], ids[3:5], ids[:3]]
    where = "WHERE namespace = 'shop' AND deliver_at > '1970-01-01' AND id IN"
    statements = [f"{select} {where} ({', '.join(map(repr, chosen))})" for chosen in choices]
    short = [await world.run(sql) for sql in statements]
    assert any(isinstance(outcome, tuple) and outcome[1] for outcome in short)

    monkeypatch.setattr(ShortRelation, "read_if_short", lambda _: None)
    assert short == [await world.run(sql) for sql in statements]


@pytest.mark.parametrize(
    ("form", "prefix"),
    [
        (SEARCH, "ada"),
        (SEARCH, "zoë"),
        ("SELECT id FROM search WHERE value IN ('{value}', 'other') LIMIT 10", "ada"),
        ("SELECT state FROM all_tasks WHERE JSON_EXTRACT(metadata, '$.user') = '{value}'", "ada"),
        ("SELECT state, COUNT(*) FROM all_tasks WHERE metadata->>'$.name' = '{value}' GROUP BY 1", "zoë"),
        ("SELECT * FROM all_tasks WHERE id = '{id}'", ""),
        ("SELECT * FROM all_tasks WHERE namespace = 'mail' LIMIT 200", ""),
    ],
)
async def test_duckdb_plans_a_statement_only_once(world, form, prefix):
    statements = [form.format(value=f"{prefix}{n}", id=world.ids[n]) for n in range(3)]
    first, *others = [await world.count_plans(sql) for sql in statements]
    assert first <= 1
    assert others == [0, 0]


async def test_plan_serves_only_one_user_grant_and_session(world):
    class MailGrant:
        patterns = ("mail",)
        everything = False
        allows = staticmethod("mail".__eq__)

    sql = "SELECT LENGTH(id) FROM all_tasks WHERE namespace = 'mail' LIMIT 3"
    changes = [{}, {"user": "ada"}, {"grant": MailGrant()}, {"time_zone": timezone(timedelta(hours=2))}]
    contexts = [replace(CONTEXT, **change) for change in changes]

    assert [await world.count_plans(sql, context) for context in contexts] == [1, 1, 1, 1]
    assert [await world.count_plans(sql, context) for context in contexts] == [0, 0, 0, 0]


@pytest.mark.parametrize(
    "form",
    [
        "SELECT MAX(payload), GROUP_CONCAT(payload) FROM all_tasks WHERE id = '{}'",
        "SELECT payload, ROW_NUMBER() OVER () FROM all_tasks WHERE id = '{}' ORDER BY payload",
        "SELECT payload FROM all_tasks WHERE id = '{}' LIMIT 1",
        "SELECT DISTINCT payload FROM all_tasks WHERE id = '{}' LIMIT 1",
        "SELECT payload FROM all_tasks WHERE id = '{}' ORDER BY payload LIMIT 1",
        "SELECT payload, RANK() OVER (ORDER BY payload) FROM all_tasks WHERE id = '{}' ORDER BY payload",
    ],
)
async def test_retained_plan_keeps_no_rows(world, form):
    await world.run(form.format("none"))
    empty_bytes = world.engine.measure_bytes()

    assert await world.count_plans(form.format(world.ids[3])) == 0
    assert world.engine.measure_bytes() == empty_bytes


@pytest.mark.parametrize(
    ("short_scan", "path", "read_count", "is_short"),
    [
        (ShortScan(None, has_limit=False), AccessPath.STORE_SCAN, 5, True),
        (ShortScan(None, has_limit=True), AccessPath.SEARCH_INDEX, 5, True),
        (ShortScan(None, has_limit=True), AccessPath.STORE_SCAN, 1, False),
        (ShortScan(2, has_limit=True), AccessPath.STORE_SCAN, 2, True),
    ],
)
def test_range_is_not_read_beyond_what_a_limit_may_need(short_scan, path, read_count, is_short):
    batches = [pa.record_batch({"n": [number]}) for number in range(5)]
    unread = iter(batches)
    source = SimpleNamespace(schema=lambda _: batches[0].schema, scan=lambda _: unread)
    limits = QueryLimits()
    limits.used_paths.add(path)
    relation = ShortRelation(source, ScanRequest((), ("n",)), short_scan, limits, owner=None)

    table = relation.read_if_short()

    assert length_hint(unread) == len(batches) - read_count
    if is_short:
        assert table.columns == [list(range(read_count))]
    else:
        assert table is None
        assert list(relation.read_batches()) == batches


async def test_index_is_never_searched_on_the_event_loop(world, monkeypatch):
    threads = []
    find_slots = Lookup.find_slots

    def record_thread(*arguments):
        threads.append(threading.current_thread())
        return find_slots(*arguments)

    monkeypatch.setattr(Lookup, "find_slots", record_thread)
    await world.run(SEARCH.format(value="ada7"))
    assert threads
    assert threading.current_thread() not in threads
