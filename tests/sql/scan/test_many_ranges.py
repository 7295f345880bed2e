"""Tests of the scans whose work must not grow with the number of ranges or of stored tasks."""

import random
from contextlib import closing
from dataclasses import replace

import pytest

from tests.sql.scan.search_world import FIRST_US, SECOND_US, SearchWorld
from tests.sql.service import run_query
from tests.tasks.search_index import catch_up
from z4sql.mysql.context import ResourceLimits
from z4sql.mysql.engine.metadata import MetadataExtractor
from z4sql.sql.executor.query_run import QueryRun
from z4sql.sql.planner.requests import ANY_TIME, AccessPath, ScanRequest, SearchTerm, TimeRange
from z4sql.sql.scan.cache.column_cache import ReplicaView
from z4sql.sql.scan.limits import QueryLimits
from z4sql.sql.scan.sources import ranges
from z4sql.sql.scan.sources.search_scan import SearchSource
from z4sql.sql.scan.sources.store_scan import TaskSource
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.model import NewTask, id_key
from z4sql.tasks.transitions.changes import ChangeKind, TaskChange

NAMES = [f"n{number:03}" for number in range(300)]
WHERE = "WHERE namespace LIKE 'n%' AND deliver_at > '2001-09-09 01:46:41'"


@pytest.fixture
def world(tmp_path):
    with closing(SearchWorld(tmp_path / "state")) as opened:
        yield opened


def fill_namespaces(world):
    """Create a few tasks in each namespace, and many in two. Some have failed or have a large payload."""
    choose = random.Random(5)
    tasks = [
        NewTask(name, {"k": choose.choice("abc")}, deliver_at_us=FIRST_US + choose.randrange(200) * SECOND_US)
        for name in NAMES * 2 + [NAMES[0], NAMES[150]] * 50
    ]
    world.log.create(world.machine, tasks)
    for task in tasks[::40]:
        world.create(replace(task, payload=b"p" * 5_000), "failed")


@pytest.mark.slow_after(2)
@pytest.mark.parametrize(
    "sql",
    [
        f"SELECT namespace, id, payload FROM tasks {WHERE}",
        f"SELECT namespace, state, COUNT(*) FROM tasks {WHERE} GROUP BY 1, 2",
        f"SELECT COUNT(*) FROM tasks {WHERE}",
        f"SELECT namespace FROM tasks {WHERE} ORDER BY namespace DESC LIMIT 400",
        f"SELECT DATE(deliver_at), metadata->>'$.k', COUNT(*) FROM tasks {WHERE} GROUP BY 1, 2",
        f"SELECT namespace, id, payload FROM tasks {WHERE} AND metadata->>'$.k' = 'a'",
        f"SELECT attempts FROM tasks {WHERE} ORDER BY attempts DESC LIMIT 30",
        f"SELECT namespace, task_id, kind FROM task_events {WHERE}",
        f"SELECT namespace, task_id, traceback FROM task_failures {WHERE}",
    ],
)
async def test_small_namespaces_give_the_same_result_from_one_state(world, monkeypatch, sql):
    fill_namespaces(world)
    with monkeypatch.context() as patch:
        patch.setattr(ranges, "_MAX_SMALL_TASKS", -1)
        expected = sorted(await run_query(world.plain, sql))
    assert expected
    start = QueryRun.start

    def write_and_start(run, threads):
        for name in NAMES[-2:]:
            world.create(NewTask(name, {"k": "a"}, deliver_at_us=FIRST_US + 9 * SECOND_US), "failed")
        start(run, threads)

    monkeypatch.setattr(QueryRun, "start", write_and_start)
    assert sorted(await run_query(world.service, sql)) == expected


def test_small_namespaces_share_their_batches(world):
    world.log.create(world.machine, [NewTask(name, deliver_at_us=FIRST_US) for name in NAMES])
    time_ranges = tuple(TimeRange(name, 0, 2 * FIRST_US) for name in NAMES)
    request = ScanRequest(time_ranges, ("namespace",)).using(AccessPath.STORE_SCAN)

    batches = list(TaskSource(world.machine.store).scan(request))

    assert [name for batch in batches for name in batch["namespace"].to_pylist()] == NAMES
    assert len(batches) == 3


def test_search_results_of_many_namespaces_share_their_batches(world):
    catch_up(world.machine, world.log)
    for user in ("ada", "bob"):
        world.log.create(world.machine, [NewTask(name, {"user": user}, b"", FIRST_US) for name in NAMES])
    time_ranges = tuple(TimeRange(name, 0, 2 * FIRST_US) for name in NAMES)
    request = ScanRequest(time_ranges, ("namespace",), search=(frozenset({SearchTerm("ada")}),))
    view = ReplicaView(world.machine.store, world.cache)

    batches = list(SearchSource(view, QueryLimits(), MetadataExtractor(), None).scan(request))

    assert [name for batch in batches for name in batch["namespace"].to_pylist()] == NAMES
    assert len(batches) == 3


def test_batches_of_long_payloads_shrink_with_the_memory_limit(world):
    world.log.create(world.machine, [NewTask("big", payload=b"p" * 500_000) for _ in range(12)])
    request = ScanRequest((TimeRange("big", *ANY_TIME),), ("payload",))
    limits = QueryLimits(ResourceLimits(memory_bytes=166_000_000))

    sizes = [batch.num_rows for batch in TaskSource(world.machine.store, limits).scan(request)]

    assert sum(sizes) == 12
    assert max(sizes) <= 2


@pytest.mark.parametrize("direction", ["ASC", "DESC"])
@pytest.mark.parametrize("names", ["'distinct', 'moved', 'tied'", "'moved'", "'tied'"])
async def test_first_tasks_by_time_are_found_without_reading_the_others(world, direction, names):
    sign = 1 if direction == "ASC" else -1
    times_us = [FIRST_US + sign * number * SECOND_US for number in range(400)]
    create = world.log.create
    create(world.machine, [NewTask("tied", deliver_at_us=times_us[2])] * 400)
    create(world.machine, [NewTask("distinct", deliver_at_us=time_us) for time_us in times_us])
    ids = create(world.machine, [NewTask("moved", deliver_at_us=time_us) for time_us in times_us[::-1]]).ids

    # Among these ties, the order of the keys is the reverse of that of the IDs.
    for task_id in ids[:30]:
        change = TaskChange(id_key("moved", task_id), ChangeKind.RESCHEDULE, deliver_at_us=times_us[2])
        world.log.execute_command(world.machine, LifecycleCommands(world.log.builder).change_task(change))

    for limit in (0, 1, 10, 40):
        order = f"ORDER BY deliver_at {direction}, id {direction} LIMIT {limit}"
        outcome = await world.compare(f"SELECT id FROM all_tasks WHERE namespace IN ({names}) {order}")
        assert len(outcome.rows) == limit
        assert outcome.scanned_rows <= 128
