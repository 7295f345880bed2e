"""Tests that the search index never changes a query's result, and that it lets queries skip most tasks.

The expected rows for a condition come from ``(condition) IS TRUE``, a form that does not use the index.
"""

from __future__ import annotations

import json
import math
import random
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pyarrow as pa
import pytest

from tests.sql.planner_tables import NOW_US
from tests.sql.scan.test_saved_columns import copy_after_crash, start_process
from tests.sql.service import DirectCopy, create_service, run_query
from tests.tasks.life_history import NAMESPACES, SECOND_US, History
from tests.tasks.stores import add_tasks
from tests.tasks.task_log import TaskLog, opened
from tests.waiting import wait_for
from z4sql.sql.context import StatementContext
from z4sql.sql.engine.engine import Engine
from z4sql.sql.errors import SqlError
from z4sql.sql.executor.executor import QueryService
from z4sql.sql.parser.grammar import parse
from z4sql.sql.planner.requests import (
    MAX_TIMESTAMP_US,
    MIN_TIMESTAMP_US,
    AccessPath,
    ScanRequest,
    SearchClause,
    SearchTerm,
    TermSource,
    TimeRange,
)
from z4sql.sql.scan import search_index
from z4sql.sql.scan.builder import BuilderSettings, SegmentBuilder
from z4sql.sql.scan.cached_scan import CachedSource
from z4sql.sql.scan.column_cache import SegmentCache, SegmentSettings
from z4sql.sql.scan.limits import QueryLimits
from z4sql.sql.scan.store_scan import TaskSource
from z4sql.sql.values.types import Collation
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.keys import (
    encode_suffix,
    get_buckets,
    make_sequence,
    namespace_prefix,
    parse_id,
    time_bytes,
)
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.ordering.due import Due
from z4sql.tasks.transitions.settlement import SettleKind, Settlement

pytestmark = pytest.mark.system

EAGER = BuilderSettings(settled_s=0, save_after_s=0, busy_writes_per_s=math.inf)
NO_COLUMNS = SegmentSettings(max_bytes=0)
FIRST_US = 10**15
WHERE = "WHERE namespace IN ('a', 'b') AND deliver_at >= '1970-01-01'"
VALUES = (
    *("ana", "Ana", "ANA ", "aná", "ana\u0301", " ana", "ana\t", "\u0301ana", "ana%", "an_", "anx", "k", "K"),
    *(
        "straße",
        "STRASSE",
        "STRAẞE",
        "İ",
        "i",
        "\u212a",
        "Σας",
        "σασ",
        "한",
        "\u1112\u1161\u11ab",
        "😀",
        "😁",
    ),
    *("", " ", "\u0301", "e", "é\0x", "e\0x", "E\0y", "\0", "\n", ", ", ": ", "{", "\x7f", "\u2028"),
    *('a"b', 'A"B ', '"ana"', 'say "ana', "a\\b", "A\\B", "\\", 'ana\\"', '{"k": "ana"}', '["ana"]'),
    *("7", "7.0", "07", " 7", "7 days", "7e0", "0", "true", "null", "2024-01-02", "2024-01-02 00:00:00"),
)
"""Strings that are equal to each other in some comparisons but not in others."""
COLLATIONS = (
    "",
    "",
    *(f" COLLATE utf8mb4_{name}" for name in ("bin", "0900_bin", "0900_ai_ci", "general_ci")),
)
OPERANDS = (
    *("metadata->>'$.k'", "metadata->'$.k'", "JSON_UNQUOTE(JSON_EXTRACT(metadata, '$.k'))", "request_id"),
    *("JSON_VALUE(metadata, '$.k')", "JSON_VALUE(metadata, '$.k' DEFAULT 'ana' ON EMPTY)", "group_name"),
    *("JSON_VALUE(metadata, '$.k' RETURNING SIGNED)", "metadata->>'$.*'", "metadata->>'$'", "metadata"),
)
NOT_STRINGS = ("7", "7.0", "0", "TRUE", "NULL", "DATE '2024-01-02'", "x'616e61'", "CAST('7' AS JSON)")
SHAPES = (
    "SELECT id, payload FROM tasks {} ORDER BY id",
    "SELECT COUNT(*) FROM tasks {}",
    "SELECT state, metadata->>'$.k' AS k, COUNT(*) FROM tasks {} GROUP BY state, k ORDER BY k",
    "SELECT id FROM tasks {} AND namespace = 'a' ORDER BY deliver_at DESC, id DESC LIMIT 3",
)


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    created = Engine()
    yield created
    created.close()


def build_index(machine: TaskMachine, engine: Engine) -> None:
    builder = SegmentBuilder(DirectCopy(machine), engine, EAGER)
    while builder.visit():
        pass


@pytest.fixture(scope="module")
def tricky(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, engine: Engine
) -> Iterator[TaskMachine]:
    """Provide a store with a search index, in which each string in `VALUES` is in a different index block.

    A search reads whole blocks of tasks. If two values shared a block, a search could find one of them
    through a match on the other, and the test would miss a faulty lookup.
    """
    machine, _ = start_process(tmp_path_factory.mktemp("tricky"), getattr(request, "param", NO_COLUMNS))
    tasks = []
    for value in VALUES:
        name = value if value.isprintable() else ""
        tasks += [NewTask("a", {"k": value}, b"p"), *[NewTask("a", {"other": "filler"}, b"p")] * 15]
        tasks += [NewTask("b", {}, b"p", request_id=name, group=name), *[NewTask("b", {}, b"p")] * 15]
    log = TaskLog()
    life = LifecycleCommands(log.builder)
    ids = log.create(
        machine, [replace(task, deliver_at_us=FIRST_US + at) for at, task in enumerate(tasks)]
    ).ids
    for error, task_id in zip(VALUES, ids[::32], strict=True):
        due_us, sequence = parse_id(task_id)
        key = namespace_prefix(b"a") + encode_suffix(due_us, sequence)
        log.execute_command(
            machine, life.lease("worker", log.now_us + SECOND_US, [Due(key, due_us, 0, None)])
        )
        token = make_sequence(machine.applied_index, 0)
        log.execute_command(
            machine, life.settle([Settlement(key, token, SettleKind.NACK, log.now_us, error, b"")])
        )
    build_index(machine, engine)
    yield machine
    machine.close()


def quote(text: str) -> str:
    return "'" + text.replace("\\", "\\\\").replace("'", "''").replace("\0", "\\0") + "'"


def random_condition(choose: random.Random, depth: int = 0) -> str:
    def constant() -> str:
        text = quote(choose.choice(VALUES)) + choose.choice(COLLATIONS)
        return choose.choice(NOT_STRINGS) if choose.random() < 0.15 else text

    if depth < 2 and choose.random() < 0.25:
        operator = choose.choice((" OR ", " OR ", " AND ", " OR NOT "))
        return f"({operator.join(random_condition(choose, depth + 1) for _ in range(2))})"
    operand = choose.choice(OPERANDS) + (choose.choice(COLLATIONS) if choose.random() < 0.3 else "")
    value = choose.choice(VALUES)
    encoded = json.dumps(value, ensure_ascii=choose.random() < 0.2)
    pattern = encoded.replace("\\", "\\\\")
    pattern = choose.choice((pattern, pattern[:-1], pattern.replace("%", "\\%").replace("_", "\\_")))
    like = choose.choice(("LIKE", "LIKE", "NOT LIKE"))
    return choose.choice(
        (
            f"{operand} {choose.choice(('=', '=', '<=>', '<>'))} {constant()}",
            f"{constant()} = {operand}",
            f"{operand} = {quote(encoded)}",
            f"{operand} {choose.choice(('IN', 'IN', 'NOT IN'))} ({constant()}, {constant()})",
            f"last_error {like} {quote(f'%{value}%')}{choose.choice(COLLATIONS)}",
            f"metadata {like} {quote(f'%{pattern}%')}{choose.choice(COLLATIONS)}",
            f"JSON_CONTAINS(metadata, {quote('{' + json.dumps('k') + ':' + encoded + '}')})",
            f"JSON_CONTAINS(metadata, {quote(encoded)}, '$.k')",
            f"JSON_CONTAINS(metadata->'$.*', JSON_QUOTE({quote(value)}))",
            f"JSON_CONTAINS(metadata, JSON_OBJECT('k', {constant()}))",
            f"{constant()} MEMBER OF (metadata->'{choose.choice(('$.*', '$.k', '$'))}')",
        )
    )


async def run_counting(
    service: QueryService, sql: str, context: StatementContext
) -> tuple[list[tuple[object, ...]], int]:
    """Return the rows of a query and the number of tasks that it scanned."""
    result = await service.run(parse(sql), sql, context, keep=True)
    batches = [[column.to_pylist() for column in batch.columns] async for batch in result.batches]
    return [row for columns in batches for row in zip(*columns, strict=True)], result.scanned_rows()


async def test_results_are_exact_under_every_collation_and_coercion(tricky: TaskMachine) -> None:
    assert await compare_random_queries(tricky, seed=0, count=30) >= 3


@pytest.mark.long
@pytest.mark.parametrize("tricky", [NO_COLUMNS, SegmentSettings(min_cached_rows=16)], indirect=True)
@pytest.mark.parametrize("seed", range(1, 6))
async def test_results_are_exact_for_many_queries_with_and_without_cached_columns(
    tricky: TaskMachine, seed: int
) -> None:
    assert await compare_random_queries(tricky, seed, count=200)


async def compare_random_queries(machine: TaskMachine, seed: int, count: int) -> int:
    """Assert that `count` random queries return the same rows with and without the search index.

    Return the number of queries that the index helped, meaning that they found tasks without scanning a whole
    namespace.
    """
    choose, (service, _) = random.Random(seed), create_service(machine)
    found_by_index = 0
    for _ in range(count):
        condition, shape = random_condition(choose), choose.choice(SHAPES)
        collation = choose.choice((Collation.AI_CI, Collation.BIN, Collation.BIN_0900))
        context = StatementContext(NOW_US, collation=collation)
        try:
            expected = await run_query(service, shape.format(f"{WHERE} AND ({condition}) IS TRUE"), context)
        except SqlError:
            continue  # For example, the condition mixes two explicit collations.
        rows, scanned = await run_counting(service, shape.format(f"{WHERE} AND {condition}"), context)
        assert rows == expected, condition
        found_by_index += 0 < scanned < 16 * len(VALUES) and rows not in ([], [(0,)])
    service.close()
    return found_by_index


@pytest.mark.parametrize(
    "condition",
    [
        "metadata->>'$.k' = 'Ana'",
        "'Ana' = JSON_EXTRACT(metadata, '$.k')",
        "JSON_UNQUOTE(JSON_EXTRACT(metadata, '$.k')) = 'ÁNA' COLLATE utf8mb4_0900_ai_ci",
        "JSON_VALUE(metadata, '$.k') IN ('Ana', 'absent')",
        """JSON_CONTAINS(metadata, '{"k": "Ana"}')""",
        """JSON_CONTAINS(metadata, '"Ana"', '$.k')""",
        "JSON_CONTAINS(metadata, JSON_OBJECT('k', 'Ana'))",
        "last_error LIKE '%Strasse%' AND metadata->>'$.k' = 'straße'",
        "'Ana' MEMBER OF (metadata->'$.*')",
        """(metadata LIKE '%"Ana"%' OR last_error LIKE '%Bob%' OR batch = 'Ana' OR id LIKE '%0ABCDEF')""",
    ],
)
async def test_search_reads_few_tasks_and_appears_in_explain(tricky: TaskMachine, condition: str) -> None:
    (service, _), context = create_service(tricky), StatementContext(NOW_US)
    sql = f"SELECT * FROM tasks {WHERE} AND {condition}"
    rows, scanned = await run_counting(service, sql, context)
    assert rows
    assert scanned < 32 * len(VALUES) // 4
    assert "index tasks" in dict(await service.explain(parse(sql), sql, context, analyze=False))
    service.close()


async def test_search_finds_text_after_nul_in_an_error(tricky: TaskMachine) -> None:
    service, _ = create_service(tricky)
    rows = await run_query(service, f"SELECT last_error FROM tasks {WHERE} AND last_error LIKE '%x%'")
    assert ("é\0x",) in rows
    service.close()


async def test_cached_statement_searches_for_its_current_value(tricky: TaskMachine) -> None:
    (service, _), context = create_service(tricky), StatementContext(NOW_US)
    sql = f"SELECT metadata FROM tasks {WHERE} AND metadata->'$.k' = "
    await run_counting(service, sql + "'Ana'", context)
    known = service.known(sql + "'anx'", frozenset())
    assert known is not None
    result = await service.run_cached(known, context)
    assert result is not None
    assert [batch.column(0).to_pylist() async for batch in result.batches] == [['{"k": "anx"}']]
    service.close()


async def test_search_applies_only_to_its_own_table_reference(tricky: TaskMachine) -> None:
    service, _ = create_service(tricky)
    sql = (
        f"WITH t AS (SELECT * FROM tasks {WHERE} AND metadata->>'$.k' IS NOT NULL) SELECT COUNT(*)"
        " FROM t x JOIN t y ON x.metadata->>'$.k' = 'anx' OR y.metadata->>'$.k' = 'true'"
    )
    assert await run_query(service, sql) == [(2 * len(VALUES) - 1,)]
    service.close()


def search(
    machine: TaskMachine, cache: SegmentCache, engine: Engine, request: ScanRequest
) -> tuple[Iterator[pa.RecordBatch], QueryLimits]:
    limits = QueryLimits()
    return CachedSource(machine.store, limits, cache, engine).scan(
        request.using(AccessPath.ROW_FETCH)
    ), limits


def to_rows(batches: Iterator[pa.RecordBatch]) -> list[dict[str, str]]:
    return [row for batch in batches for row in batch.to_pylist()]


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.long_after(1)
@pytest.mark.saves_index
def test_search_misses_no_task_after_writes_restarts_and_crashes(
    tmp_path: Path, engine: Engine, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """A search finds every matching task while random commands change the store.

    Some of the commands are applied while the search index is being built.
    """
    sizes = {"_BLOCK_ROWS": 2, "_MAX_SEGMENT_ROWS": 12, "_MAX_WRITES": 8, "_TOLERATED_WRITES": 10}
    for name, size in {**sizes, "_MIN_REBUILD_WRITES": 2, "_MIN_SEARCHED_BLOCKS": 0}.items():
        monkeypatch.setattr(search_index, name, size)
    monkeypatch.setattr("z4sql.sql.scan.cached_scan._MAX_INDEX_SHARE", 1)
    choose, witness = random.Random(seed), opened(tmp_path / "witness")
    history = History(seed, witness)
    machine, cache = start_process(tmp_path / "first", NO_COLUMNS)
    skipped = restored = 0

    def write() -> None:
        history.grow(choose.choice((0, 1, 3)))
        machine.apply(history.log.entries[machine.applied_index :])

    for step in range(60):
        write()
        changed = list(cache.find_changed_buckets(-math.inf))
        postponed = choose.sample(changed, choose.randint(0, len(changed)))
        if (bounds := cache.search_index.start_build(skipped=postponed)) is not None:
            built = search_index.IndexSegment.build(
                *bounds, machine.store.scan(*bounds), engine, machine.store
            )
            write()
            cache.search_index.finish_build(built)
        if choose.random() < 0.3:
            build_index(machine, engine)
        if choose.random() < 0.3:
            machine.store.flush()
        if choose.random() < 0.2:
            copy_after_crash(machine, tmp_path / str(step))
            machine.close()
            machine, cache = start_process(tmp_path / str(step), NO_COLUMNS)
            restored += len(cache.search_index.segments)
        from_us = choose.choice((MIN_TIMESTAMP_US, history.log.now_us - choose.randrange(99) * SECOND_US))
        to_us = choose.choice((MAX_TIMESTAMP_US, history.log.now_us + choose.randrange(9) * SECOND_US))
        ranges = tuple(TimeRange(name, from_us, to_us) for name in sorted(NAMESPACES))
        request = ScanRequest(ranges, ("id", "last_error", "events"), descending=choose.random() < 0.5)
        rows = to_rows(TaskSource(machine.store).scan(request))
        wanted = choose.sample(rows, min(len(rows), 3))
        terms = {SearchTerm(row["id"][-6:]) for row in wanted}
        if choose.random() < 0.5:
            terms.add(SearchTerm("ler o", TermSource.ERROR))
            wanted += [row for row in rows if row["last_error"] == "fehler ö"]
        batches, _ = search(machine, cache, engine, replace(request, search=(SearchClause(terms),)))
        write()  # The scan must not see this write.
        found = to_rows(batches)
        assert found == [row for row in rows if row in found or row in wanted]
        skipped += len(rows) - len(found)
    assert skipped and restored
    machine.close()
    witness.close()


@pytest.mark.saves_index
def test_index_is_reused_after_a_restart_and_after_idling(
    tmp_path: Path, engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A saved search index is reused instead of rebuilt, except for the key ranges that have changed.

    If the DuckDB version has changed, the whole index is discarded.
    """
    machine, cache = start_process(tmp_path, NO_COLUMNS)
    for name in "ab":
        add_tasks(machine, [NewTask(name, {"user": f"u{n}"}, b"", FIRST_US + n) for n in range(1_600)])
    build_index(machine, engine)
    add_tasks(machine, [NewTask("a", {"user": "u7"}, b"", FIRST_US + 999)])
    ranges = tuple(TimeRange(name, MIN_TIMESTAMP_US, MAX_TIMESTAMP_US) for name in "ab")
    request = ScanRequest(ranges, ("payload",), search=(SearchClause({SearchTerm("u7")}),))

    def count_read() -> int:
        return len(to_rows(search(machine, cache, engine, request)[0]))

    machine.close()
    machine, cache = start_process(tmp_path, NO_COLUMNS)
    assert count_read() == 16 + 1 + 16
    contents, cache = cache.detach(), SegmentCache(NO_COLUMNS)
    cache.adopt(contents, get_buckets([namespace_prefix(b"b") + time_bytes(FIRST_US) + bytes(8)]))
    assert count_read() == 16 + 1 + 1_600
    machine.close()
    monkeypatch.setattr(search_index, "_ENGINE_VERSION", "another")
    machine, cache = start_process(tmp_path, NO_COLUMNS)
    assert count_read() == 1_601 + 1_600
    machine.close()


def test_changing_range_is_indexed_only_after_a_search(tmp_path: Path, engine: Engine) -> None:
    machine, cache = start_process(tmp_path, NO_COLUMNS)
    day_us = 86_400 * SECOND_US

    def add(day: int, count: int) -> None:
        add_tasks(
            machine, [NewTask("a", {"u": f"u{n}"}, b"", FIRST_US + day * day_us + n) for n in range(count)]
        )

    def count_read(since_s: float) -> int:
        """Build the index while the writes since `since_s` count as recent, and then search it."""
        builder = SegmentBuilder(DirectCopy(machine), engine, EAGER)
        with patch.object(cache, "find_changed_buckets", lambda _: find_changed(since_s)):
            while builder.visit():
                continue
        ranges = (TimeRange("a", MIN_TIMESTAMP_US, MAX_TIMESTAMP_US),)
        request = ScanRequest(ranges, ("payload",), search=(SearchClause({SearchTerm("u7")}),))
        return len(to_rows(search(machine, cache, engine, request)[0]))

    add(0, 160)
    add(2, 160)
    since_s, find_changed = time.monotonic(), cache.find_changed_buckets
    add(1, 320)
    assert count_read(since_s) == 16 + 320 + 16
    assert count_read(since_s) == 16 + 16 + 16
    machine.close()


def test_index_that_a_search_needs_is_built_without_pauses_during_writes(
    tmp_path: Path, engine: Engine
) -> None:
    machine, cache = start_process(tmp_path, NO_COLUMNS)
    names = [f"n{number}" for number in range(40)]
    add_tasks(machine, [NewTask(name, {"user": "u7"}, b"", FIRST_US) for name in names])
    cache.search_index.searched_s = time.monotonic()
    # A single pause would outlast the test.
    builder = SegmentBuilder(DirectCopy(machine), engine, BuilderSettings(settled_s=0, rest=1 - 1e-9))
    with patch.object(builder, "_update_write_rate", lambda _: setattr(builder, "_rate", 50.0)):
        builder.start()
        try:
            wait_for(lambda: len(cache.search_index.segments) >= len(names), "the index")
        finally:
            builder.stop()
    machine.close()


@pytest.mark.parametrize("is_searched", [False, True])
def test_columns_are_prefetched_after_the_index_that_searches_need(
    tmp_path: Path, engine: Engine, is_searched: bool
) -> None:
    machine, cache = start_process(tmp_path, SegmentSettings())
    add_tasks(machine, [NewTask("a", {"user": f"u{n}"}, b"", FIRST_US + n) for n in range(3_000)])
    if is_searched:
        cache.search_index.searched_s = time.monotonic()
    builder = SegmentBuilder(DirectCopy(machine), engine, EAGER)
    assert builder.visit()
    assert cache.search_index.segments and bool(cache.segments) != is_searched
    build_index(machine, engine)
    assert cache.segments
    machine.close()


def test_saved_index_is_cut_to_a_smaller_memory_budget(tmp_path: Path, engine: Engine) -> None:
    machine, cache = start_process(tmp_path, NO_COLUMNS)
    for name in "abc":
        add_tasks(machine, [NewTask(name, {"user": f"u{n}"}, b"", FIRST_US + n) for n in range(160)])
    build_index(machine, engine)
    full_bytes = cache.search_index.size_bytes
    machine.close()
    machine, cache = start_process(tmp_path, SegmentSettings(max_bytes=0, max_index_bytes=1))
    build_index(machine, engine)
    assert 0 < cache.search_index.size_bytes < full_bytes / 2
    ranges = tuple(TimeRange(name, MIN_TIMESTAMP_US, MAX_TIMESTAMP_US) for name in "abc")
    request = ScanRequest(ranges, ("payload",), search=(SearchClause({SearchTerm("u7")}),))
    assert len(to_rows(search(machine, cache, engine, request)[0])) == 16 + 160 + 160
    machine.close()
