"""Tests that a query reads one state of the tasks, however many namespaces it covers."""

from contextlib import closing
from itertools import count

import pytest

from raftcore import Store
from tests.sql.scan.search_world import FIRST_US, SearchWorld
from tests.sql.service import run_query
from tests.tasks.search_index import catch_up
from z4sql.access.users import Grant
from z4sql.mysql.context import StatementContext
from z4sql.sql.executor.executor import QueryService
from z4sql.sql.executor.query_run import QueryRun
from z4sql.sql.scan.sources import ranges
from z4sql.tasks.formats import runs
from z4sql.tasks.formats.model import NewTask

NAMES = [f"shop.{number}" for number in range(6)]
WHERE = "WHERE namespace LIKE 'shop.%' AND deliver_at > '2000-01-01'"
QUERIES = [
    f"SELECT namespace, id FROM tasks {WHERE}",
    f"SELECT id, payload FROM tasks {WHERE} ORDER BY namespace DESC, deliver_at DESC",
    f"SELECT COUNT(*) FROM tasks {WHERE}",
    f"SELECT COUNT(*), MIN(deliver_at), MAX(deliver_at) FROM tasks {WHERE}",
    f"SELECT namespace, state, COUNT(*) FROM tasks {WHERE} GROUP BY 1, 2",
    f"SELECT namespace, SUM(attempts) FROM tasks {WHERE} GROUP BY 1",
    f"SELECT id FROM tasks {WHERE} AND state = 'scheduled' AND attempts > 0",
    f"SELECT task_id, at FROM task_events {WHERE}",
    f"SELECT task_id FROM task_failures {WHERE}",
    f"WITH t AS (SELECT id FROM tasks {WHERE}) SELECT id FROM t UNION ALL SELECT id FROM t",
]


@pytest.fixture
def world(tmp_path):
    with closing(SearchWorld(tmp_path / "state")) as opened:
        yield opened


@pytest.mark.slow_after(4)
@pytest.mark.parametrize("sql", QUERIES)
async def test_query_misses_all_writes_after_its_start(world, monkeypatch, sql):
    monkeypatch.setattr(ranges, "MAX_OPEN_RANGES", 2)
    times_us = count(FIRST_US)
    for name in NAMES:
        world.log.create(world.machine, [NewTask(name, deliver_at_us=next(times_us)) for _ in range(80)])
    catch_up(world.machine, world.log)
    start = QueryRun.start

    def write_and_start(run, threads):
        # Of the ranges that are opened later, some change and some do not.
        for name in NAMES[::2]:
            world.create(NewTask(name, payload=b"p" * 5_000, deliver_at_us=next(times_us)), "failed")
        start(run, threads)

    # The later rounds find columns in the cache.
    earlier = None
    for _ in range(3):
        expected = sorted(await run_query(world.plain, sql))
        assert expected != earlier
        earlier = expected

        with monkeypatch.context() as patch:
            patch.setattr(QueryRun, "start", write_and_start)
            assert sorted(await run_query(world.service, sql)) == expected


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT namespace FROM all_tasks WHERE namespace LIKE 'shop.%' ORDER BY deliver_at",
        "SELECT namespace FROM all_tasks WHERE namespace REGEXP '^shop'",
        f"SELECT name FROM tasks JOIN namespaces ON name = namespace {WHERE}",
        f"SELECT namespace FROM search WHERE value = 'ada' AND namespace LIKE 'shop%' /* {'long ' * 500} */",
    ],
    ids=["ordered", "engine", "join", "long"],
)
async def test_query_includes_the_readable_namespaces_that_are_created_while_it_waits(
    world, monkeypatch, sql
):
    world.create(NewTask("shop.a0", {"user": "ada"}))
    numbers = count(1)
    admit = QueryService._admit

    async def create_and_admit(service, *arguments, **options):
        number = next(numbers)
        for prefix in ("shop.a", "shop.secret", "other"):
            world.create(NewTask(f"{prefix}{number}", {"user": "ada"}))
        return await admit(service, *arguments, **options)

    monkeypatch.setattr(QueryService, "_admit", create_and_admit)
    context = StatementContext(world.log.wall_us, grant=Grant(("shop.a*", "other*")))
    assert sorted(await run_query(world.service, sql, context)) == [("shop.a0",), ("shop.a1",)]


@pytest.mark.parametrize("task_count", [1, 600], ids=["tiny ranges", "common value"])
async def test_search_that_scans_misses_the_writes_after_a_new_namespace(world, monkeypatch, task_count):
    """An incremental copy that saw such a write would never read the first task of the new namespace."""
    monkeypatch.setattr(runs, "RUN_SLOTS", 16)
    catch_up(world.machine, world.log)
    world.log.create(world.machine, [NewTask("shop.old", {"plan": "free"})] * task_count)
    catch_up(world.machine, world.log)
    start = QueryRun.start

    def write_and_start(run, threads):
        for name in ("shop.new", "shop.old"):
            world.create(NewTask(name, {"plan": "free"}))
        start(run, threads)

    monkeypatch.setattr(QueryRun, "start", write_and_start)
    sql = f"SELECT namespace, COUNT(*) FROM tasks {WHERE} AND metadata->>'$.plan' = 'free' GROUP BY 1"
    assert await run_query(world.service, sql) == [("shop.old", task_count)]


def test_number_of_open_iterators_does_not_grow_with_the_ranges(world):
    names = [f"shop.{number}" for number in range(1_000)]
    world.log.create(world.machine, [NewTask(name) for name in (*names, names[-1])])
    time_ranges = [ranges.TimeRange(name, 0, 1) for name in names]
    sources = {}

    def open_range(time_range, source):
        sources[time_range.namespace] = source
        return time_range

    opened = ranges.open_ranges(world.machine.store, world.cache, time_ranges, open_range)
    assert len(sources) == ranges.MAX_OPEN_RANGES
    assert names[-1] in sources, "the largest namespace must not need the slow view"

    world.create(NewTask(names[500]))
    assert list(opened) == time_ranges
    assert [name for name, source in sources.items() if not isinstance(source, Store)] == [names[500]]
