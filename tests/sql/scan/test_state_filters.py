"""Tests the choice between the state indexes and the column cache for a filter on ``state``."""

from contextlib import closing
from pathlib import Path

from tests.mysql.front_driver import rows_of
from tests.sql.scan.search_world import FIRST_US, SECOND_US, SearchWorld
from tests.tasks.search_index import catch_up
from z4sql.mysql.context import StatementContext
from z4sql.mysql.parser.grammar import parse
from z4sql.sql.executor.query_run import QueryRun
from z4sql.sql.planner.requests import AccessPath
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.keys import make_sequence
from z4sql.tasks.formats.model import NewTask, id_key
from z4sql.tasks.ordering.due import Due
from z4sql.tasks.transitions.changes import ChangeKind, TaskChange
from z4sql.tasks.transitions.settlement import SettleKind, Settlement

DASHBOARD = "SELECT attempts, COUNT(*) FROM all_tasks WHERE state = '{}' GROUP BY 1"


async def find_used_paths(world: SearchWorld, sql: str) -> set[AccessPath]:
    first = await world.compare(sql)  # This run also fills the column cache.
    result = await world.service.run(parse(sql), sql, StatementContext(world.log.wall_us))
    assert len(await rows_of(result)) == len(first.rows) > 0
    assert isinstance(result.batches, QueryRun)
    return result.batches.limits.used_paths


async def test_filter_uses_the_column_cache_when_its_state_has_no_index(tmp_path: Path) -> None:
    with closing(SearchWorld(tmp_path)) as world:
        ids = world.log.create(world.machine, [NewTask("a")] * 100).ids
        cancel = TaskChange(id_key("a", ids[0]), ChangeKind.CANCEL)
        world.log.execute_command(world.machine, LifecycleCommands(world.log.builder).change_task(cancel))
        assert AccessPath.COLUMN_CACHE in await find_used_paths(world, DASHBOARD.format("canceled"))


async def test_filter_avoids_the_index_when_many_tasks_are_dead(tmp_path: Path) -> None:
    with closing(SearchWorld(tmp_path)) as world:
        machine, log, life = world.machine, world.log, LifecycleCommands(world.log.builder)
        catch_up(machine, log)
        for _ in range(6):
            ids = log.create(machine, [NewTask("a", deliver_at_us=FIRST_US)] * 1_000).ids
            dues = [Due(id_key("a", one), FIRST_US, 0, None) for one in ids[::6]]
            log.execute_command(machine, life.lease("worker", log.monotonic_us + SECOND_US, dues))
            ends = [
                Settlement(due.task_key, make_sequence(machine.applied_index, at), SettleKind.DEAD, 0, "no")
                for at, due in enumerate(dues)
            ]
            log.execute_command(machine, life.settle(ends))
        page = "SELECT id, payload FROM all_tasks WHERE state = 'dead' ORDER BY deliver_at, id LIMIT 20"
        assert AccessPath.STORE_SCAN in await find_used_paths(world, page)
        assert AccessPath.COLUMN_CACHE in await find_used_paths(world, DASHBOARD.format("dead"))
