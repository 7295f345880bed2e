"""Tests that a direct lookup, with or without the statement cache, responds exactly as the engine does.

To replay a failure, run ``pytest "tests/sql/executor/test_lookup.py::NAME[SEED]"``.
"""

from __future__ import annotations

import asyncio
import gc
import json
import random
import threading
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, replace
from datetime import timedelta, timezone
from pathlib import Path
from typing import Any

import duckdb
import pymysql
import pytest

from h2rpc.sockets import listening_sockets, socket_name
from raftcore import StoreSnapshot
from tests.celery_payloads import celery_payload
from tests.mysql.front_driver import rows_of
from tests.mysql.local_engine import LocalEngine
from tests.sql.scan.search_world import FIRST_US, SECOND_US, SearchWorld
from tests.sql.searches import SCALARS, VALUES, prefer_index, quote
from tests.sql.service import DirectCopy, run_query
from tests.tasks.search_index import catch_up
from tests.waiting import HANG_TIMEOUT_S
from z4sql.access.users import Grant
from z4sql.mysql.context import ResourceLimits, StatementContext
from z4sql.mysql.errors import SqlError
from z4sql.mysql.parser.grammar import parse
from z4sql.mysql.result import ResultSet
from z4sql.mysql.statements.frontend import Front
from z4sql.mysql.values.types import Collation
from z4sql.mysql.wire.connections import ConnectionRegistry
from z4sql.mysql.wire.resultset import encode_binary_rows, encode_text_rows
from z4sql.mysql.wire.server import WireServer
from z4sql.sql.catalog.catalog import Z4Catalog
from z4sql.sql.executor import lookup_values
from z4sql.sql.executor.executor import QueryService
from z4sql.sql.executor.explanations import LiveRows
from z4sql.sql.executor.query_run import QueryRun
from z4sql.sql.json_queries import JsonQueries
from z4sql.sql.planner.requests import INDEXED_COLUMNS, AccessPath
from z4sql.sql.scan.sources import lookup_scan
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats import runs
from z4sql.tasks.formats.keys import make_sequence
from z4sql.tasks.formats.model import NewTask, id_key
from z4sql.tasks.ordering.due import Due
from z4sql.tasks.transitions.settlement import SettleKind, Settlement

DBEAVER = "/* ApplicationName=DBeaver 24.0.0 - SQLEditor <Script-3.sql> */ "
NAMES = ("Gonçalves", "goncalves", "goncalves ", "ΟΔΟΣ", "İz")
NUMBERS = ("7", "7.0", "-7", "7e0", "07700900123", "7700900123", "+7700900123", "TRUE", "9-2")
IN_TASKS = "FROM tasks WHERE namespace = {namespace} AND deliver_at > {time} AND"
FORMS = (
    "SELECT * FROM search WHERE value = {text}",
    "SELECT value, input FROM search WHERE value = {number}",
    DBEAVER + "SELECT x.* FROM z4.`search` x\nWHERE value IN ({text}, {number})",
    "SELECT input AS state, id, id, value FROM search WHERE ({text} = value) AND value IN ('free', {id})",
    "SELECT *, explanation FROM all_tasks WHERE id = {id}",
    "SELECT * FROM all_tasks WHERE metadata->>{path} IN ({text}, 'absent')",
    "SELECT id, keywords FROM all_tasks WHERE {key} = {text}",
    "SELECT id, task_name FROM {view} WHERE metadata->{path} = {text}",
    f"SELECT * {IN_TASKS} metadata->>{{path}} = {{text}}",
)
FILTERS = ("", "", "", " AND state = {state}", " AND namespace LIKE 'a%'", " AND deliver_at > {time}")
ORDERS = (
    *("", "", " LIMIT 0, 200", " LIMIT 1, 2", " ORDER BY deliver_at DESC, id DESC LIMIT 3"),
    *(" ORDER BY state DESC, task_name, id", " ORDER BY attempts, 2 DESC, id LIMIT 4"),
)


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SearchWorld]:
    async def echo_tasks(
        _replica: object, _table: str, request: Sequence[str], _timeout_s: float
    ) -> LiveRows:
        tasks = request[2 + int(request[1]) :]
        pairs = zip(tasks[::2], tasks[1::2], strict=True)
        return [{"namespace": name, "task_id": one, "explanation": name + one} for name, one in pairs], False

    monkeypatch.setattr(DirectCopy, "fetch_rows", echo_tasks)
    monkeypatch.setattr(runs, "RUN_SLOTS", 16)
    prefer_index(monkeypatch)
    with closing(SearchWorld(tmp_path)) as created:
        catch_up(created.machine, created.log)
        yield created


def run_task(world: SearchWorld, choose: random.Random, text: str) -> str:
    """Create a task that has ``text``, end its first attempt in any way, and return its ID."""
    number = choose.choice((7, 7.0, -7, True, "07700900123", 7700900123))
    task = NewTask(
        choose.choice(("a", "a", "b", f"a{len(world.log.entries) // 50}")),
        {"k": text, "plan": "free", "task": choose.choice(("", text))},
        json.dumps([number, choose.choice(SCALARS)]).encode(),
        due_us := FIRST_US + choose.randrange(4) * 200 * SECOND_US,
    )
    (task_id,) = world.log.create(world.machine, [task]).ids
    life, key = LifecycleCommands(world.log.builder), id_key(task.namespace, task_id)
    lease = life.lease("worker", world.log.monotonic_us + SECOND_US, [Due(key, due_us, 0, None)])
    world.log.execute_command(world.machine, lease)
    world.log.wall_us += choose.randrange(SECOND_US)
    kind = choose.choice((SettleKind.ACK, SettleKind.DEAD, SettleKind.NACK))
    error, result = ("", choose.choice((b"", b"[1.0]", b"x"))) if kind is SettleKind.ACK else ("no", b"")
    retry_us = due_us - world.log.offset_us
    end = Settlement(key, make_sequence(world.machine.applied_index, 0), kind, retry_us, error, result)
    world.log.execute_command(world.machine, life.settle([end]))
    return task_id


def choose_literals(choose: random.Random, texts: Sequence[str], ids: Sequence[str]) -> dict[str, str]:
    text = choose.choice(texts)
    return {
        "text": quote(choose.choice((text, text, text, text.upper(), f"{text} "))),
        "number": choose.choice(NUMBERS),
        "id": quote(choose.choice(ids)),
        "path": quote(choose.choice((*["$.k"] * 9, "$.task", "$.k.nested", "invalid"))),
        "namespace": quote(choose.choice("aaab")),
        "time": f"'2001-09-09 01:{choose.randrange(44, 52)}:00'",
        "state": quote(choose.choice(("scheduled", "dead", "done", "DEAD", "deda"))),
        "key": choose.choice(("task_name", "task_name", *INDEXED_COLUMNS)),
        "view": choose.choice(("all_tasks", "recent_tasks")),
    }


async def respond(
    service: QueryService, sql: str, context: StatementContext, seen: Counter[str] | None
) -> object:
    """Return all that a client receives. If ``seen`` is given, use the cache and count the kinds of runs."""
    try:
        shape = service.find_cached(sql, frozenset())
        outcome = shape and await service.run_cached(shape, context)
        cached = outcome if isinstance(outcome, ResultSet) else None
        result = cached or await service.run(parse(sql), sql, context, cache=seen is not None)
        rows = [batch.slice(at, 1) async for batch in result.batches for at in range(batch.num_rows)]
    except SqlError as error:
        return error.code, str(error)
    assert isinstance(result.batches, QueryRun)
    if seen is not None:
        is_direct = bool(rows) and AccessPath.DIRECT_LOOKUP in result.batches.limits.used_paths
        seen.update(direct=is_direct, cached=is_direct and bool(cached), warned=result.warnings.count)
    types = [column.type for column in result.columns]
    encoders = (encode_text_rows, encode_binary_rows)
    packets = [bytes(encode(row, types, 0)[0].data) for row in rows for encode in encoders]
    return result.columns, packets, result.warnings.conditions


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.long_after(1)
@pytest.mark.slow
async def test_lookup_equals_the_engine_for_any_user_value_and_change(
    world: SearchWorld, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    choose, seen, ids = random.Random(seed), Counter[str](), list[str]()
    for form in FORMS * 5:
        texts = [choose.choice(VALUES), *choose.sample(NAMES, 2)]
        for text in texts:
            world.write_randomly(choose, text, choose.choice((text, choose.choice(SCALARS))))
            ids.append(run_task(world, choose, text))
        if choose.random() < 0.7:
            catch_up(world.machine, world.log)
        statement = form + choose.choice(FILTERS) + choose.choice(ORDERS)
        usual = StatementContext(world.log.wall_us)
        unusual = (
            replace(usual, time_zone=timezone(timedelta(hours=2))),
            replace(usual, limits=ResourceLimits(select_limit=choose.randrange(3))),
            replace(usual, collation=choose.choice(list(Collation))),
        )
        for _ in range(7):
            monkeypatch.setattr(lookup_scan, "MAX_LOOKUP_TASKS", choose.choice((1, *[256] * 7)))
            sql = statement.format_map(choose_literals(choose, texts, ids))
            context = usual if choose.random() < 0.8 else choose.choice(unusual)
            context = replace(context, grant=Grant(choose.choice((("*",), ("*",), ("a*", "c"), ("b",)))))
            expected = await respond(world.plain, sql, context, None)
            assert await respond(world.service, sql, context, seen) == expected, (sql, context)
    assert seen["direct"] >= 60 and seen["cached"] >= 15 and seen["warned"], seen


@dataclass
class Endpoints:
    """The MySQL port of a query service, and the socket to which a peer forwards requests to ``/v1/sql``."""

    port: int
    json_path: Path

    async def query_mysql(self, sql: str) -> Sequence[tuple[object, ...]]:
        def fetch() -> Sequence[tuple[object, ...]]:
            with pymysql.connect(host="127.0.0.1", port=self.port, user="root", database="z4") as connection:
                cursor = connection.cursor()
                cursor.execute(sql)
                return cursor.fetchall()

        return await asyncio.to_thread(fetch)

    async def query_json(self, sql: str, max_rows: int) -> tuple[list[object], bool]:
        """Return the rows, and whether they are truncated."""
        body = json.dumps({"query": sql, "max_rows": max_rows}).encode()
        with socket_name(self.json_path) as name:
            reader, writer = await asyncio.open_unix_connection(name)
        with closing(writer):
            writer.write(json.dumps(["root", "", len(body)]).encode() + b"\n" + body)
            await reader.readline()
            response = json.loads(await reader.read())
        assert "rows" in response, response
        return response["rows"], response["truncated"]


@asynccontextmanager
async def serve(service: QueryService, now_us: int, json_path: Path) -> AsyncIterator[Endpoints]:
    connections = ConnectionRegistry()
    front = Front(service, Z4Catalog(), connections, lambda: now_us)
    wire = WireServer(front, None, connections=connections)
    json_queries = JsonQueries(front, connections, StatementContext(now_us).position)
    await json_queries.start(json_path)
    try:
        yield Endpoints(await wire.start(listening_sockets("127.0.0.1", 0)), json_path)
    finally:
        await json_queries.stop()
        await wire.stop(HANG_TIMEOUT_S)


CUSTOMER = "metadata->>'$.customer' = '{}'"
OF_CUSTOMER = f"FROM tasks WHERE namespace IN ('a', 'b') AND deliver_at >= '2000-01-01' AND {CUSTOMER}"
LARGE_FORMS = (
    f"SELECT * {OF_CUSTOMER} ORDER BY deliver_at DESC, id DESC",
    f"SELECT * FROM all_tasks WHERE {CUSTOMER} ORDER BY task_name, id DESC LIMIT 3, 1000",
    f"SELECT payload, metadata, arguments, last_error {OF_CUSTOMER} AND task_name = 'even' ORDER BY id",
)


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.long_after(1)
async def test_lookup_equals_the_engine_around_its_limits_over_both_protocols(
    world: SearchWorld, tmp_path: Path, seed: int
) -> None:
    choose = random.Random(seed)
    max_tasks, max_bytes = lookup_scan.MAX_LOOKUP_TASKS, lookup_scan.MAX_LOOKUP_BYTES
    some_tasks = choose.randrange(60, max_tasks)
    # Each customer has a number of tasks, a total size of their payloads, and whether a lookup applies.
    customers = {
        "most_tasks": (max_tasks, max_bytes // 4, True),
        "too_many_tasks": (max_tasks + 1, max_bytes // 4, False),
        "most_bytes": (some_tasks, max_bytes * 9 // 10, True),
        "too_many_bytes": (some_tasks, max_bytes * 11 // 10, False),
        "random": (choose.randrange(8, 2 * max_tasks), choose.randrange(2 * max_bytes), None),
    }

    tasks = [NewTask("ab"[n % 2], {"customer": f"c{n}"}, b"", FIRST_US) for n in range(1_500)]
    for customer, (count, total_bytes, _) in customers.items():
        for number in range(count):
            metadata = {"customer": customer, "task": ("even", "odd")[number % 2]}
            payload = json.dumps([number, "x" * (total_bytes // count)]).encode()
            tasks.append(NewTask(choose.choice("ab"), metadata, payload, FIRST_US + choose.randrange(10**9)))
    choose.shuffle(tasks)
    for first in range(0, len(tasks), 500):
        world.log.create(world.machine, tasks[first : first + 500])
    catch_up(world.machine, world.log)

    async with (
        serve(world.service, world.log.wall_us, tmp_path / "direct") as direct,
        serve(world.plain, world.log.wall_us, tmp_path / "engine") as engine,
    ):
        for customer, (count, _, is_direct) in customers.items():
            statements = [form.format(customer) for form in LARGE_FORMS]
            steps = await world.service.explain(
                parse(statements[0]), statements[0], StatementContext(0), True
            )
            assert is_direct in (None, "direct lookup" in dict(steps)["used"]), customer

            for sql, row_count in zip(statements, (count, count - 3, (count + 1) // 2), strict=True):
                rows = await direct.query_mysql(sql)
                assert len(rows) == row_count, sql
                assert rows == await engine.query_mysql(sql), sql

                max_rows = choose.choice((51, row_count, 1_000))
                json_rows, is_truncated = await direct.query_json(sql, max_rows)
                assert (len(json_rows), is_truncated) == (min(row_count, max_rows), row_count > max_rows), sql
                assert (json_rows, is_truncated) == await engine.query_json(sql, max_rows), sql


@pytest.mark.parametrize(
    "form",
    [
        "SELECT * FROM search WHERE value = ?",
        "SELECT id, value, input FROM search WHERE value IN (?, 42) AND state = 'scheduled' ORDER BY 1",
        DBEAVER + "SELECT x.* FROM z4.`search` x\nWHERE value = ?\nLIMIT 0, 200",
        "SELECT * FROM tasks WHERE namespace = 'a' AND deliver_at > '2000-01-01' AND metadata->>'$.k' = ?",
        "SELECT * FROM all_tasks WHERE unique_key = ?",
        "SELECT * FROM all_tasks WHERE id = ?",
    ],
)
async def test_prepared_lookup_is_compiled_once_and_needs_no_engine(
    world: SearchWorld, monkeypatch: pytest.MonkeyPatch, form: str
) -> None:
    ids = world.log.create(world.machine, [NewTask("a", {"k": one}, unique_key=one) for one in "xyz"]).ids
    front = Front(world.service, Z4Catalog(), ConnectionRegistry(), lambda: world.log.wall_us)
    session = front.open_session(1, "root", "localhost", "z4", {})
    await front.execute(session, "SET sql_select_limit = 200")
    monkeypatch.setattr(LocalEngine, "run", None)
    sql = form.replace("?", "'x'")
    steps = await world.service.explain(parse(sql), sql, StatementContext(0), analyze=True)
    assert [step.split()[0] for step, detail in steps if "direct lookup" in detail] == ["access", "used"]
    statement = await front.prepare(session, form)
    for text, task_id in zip("xyz", ids, strict=True):
        result = await front.execute_prepared(session, statement, [task_id if "id = ?" in form else text])
        (row,) = await rows_of(result)
        assert task_id in row
        monkeypatch.setattr(world.service, "run", None)


async def test_engine_takes_over_for_many_or_large_tasks_and_is_cached_too(world: SearchWorld) -> None:
    groups = {
        "few": [b""],
        "many": [b""] * 257,
        "large": [b"x" * 400_000] * 3,
        "compressed": [celery_payload("word " * 80_000, compression="zlib")] * 3,
    }
    for name, payloads in groups.items():
        world.log.create(world.machine, [NewTask("a", {"k": name}, one) for one in payloads])
    catch_up(world.machine, world.log)
    for name, payloads in groups.items():
        sql = f"SELECT keywords FROM all_tasks WHERE metadata->>'$.k' = '{name}'"
        assert len((await world.compare(sql)).rows) == len(payloads)
        shape = world.service.find_cached(sql, frozenset())
        result = shape and await world.service.run_cached(shape, StatementContext(0))
        assert isinstance(result, ResultSet) and isinstance(result.batches, QueryRun)
        assert len(await rows_of(result)) == len(payloads)
        assert (AccessPath.DIRECT_LOOKUP in result.batches.limits.used_paths) == (name == "few"), name


async def test_abandoned_lookup_releases_its_snapshots_without_garbage_collection(world: SearchWorld) -> None:
    def count_snapshots() -> int:
        return sum(type(one) is StoreSnapshot for one in gc.get_objects())

    world.log.create(world.machine, [NewTask("a", {"k": "x"})] * 257)
    gc.disable()
    try:
        before = count_snapshots()
        assert len(await run_query(world.service, "SELECT id FROM search WHERE value = 'x'")) == 257
        assert count_snapshots() <= before
    finally:
        gc.enable()


async def test_slow_lookup_does_not_block_other_queries(
    world: SearchWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.create(NewTask("a", {"k": "x"}))
    started, released = threading.Event(), threading.Event()

    def wait_for_release(*_: Any) -> str:
        started.set()
        assert released.wait(HANG_TIMEOUT_S)
        return "slow"

    monkeypatch.setattr(lookup_values, "format_arguments", wait_for_release)
    slow = asyncio.create_task(run_query(world.service, "SELECT input FROM search WHERE value = 'x'"))
    assert await asyncio.to_thread(started.wait, HANG_TIMEOUT_S)
    assert await run_query(world.service, "SELECT namespace FROM search WHERE value = 'x'") == [("a",)]
    released.set()
    assert await slow == [("slow",)]


@pytest.mark.slow
def test_lowercase_equals_that_of_the_engine_for_every_accepted_character() -> None:
    characters = map(chr, (*range(0xD800), *range(0xE000, 0x20000)))  # No later plane has a letter case.
    text = "".join(filter(lookup_values.has_known_case, characters))
    assert set("İΣÇ😀한") < set(text)
    with duckdb.connect() as engine:
        ((expected,),) = engine.execute("select lower(?)", [text]).fetchall()
    pairs = zip(lookup_values.lower_text(text), expected, strict=True)
    assert [pair for pair in pairs if pair[0] != pair[1]] == []
