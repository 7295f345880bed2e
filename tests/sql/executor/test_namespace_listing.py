"""Tests the plans that list all readable namespaces, which users with overlapping grants must not share."""

import gc
from contextlib import closing
from itertools import product
from pathlib import Path
from types import FunctionType, ModuleType

import pytest

from tests.mysql.front_driver import rows_of
from tests.sql.service import create_service, run_query
from tests.tasks.task_log import TaskLog, opened
from z4sql.access.users import Grant
from z4sql.mysql.context import Consistency, StatementContext
from z4sql.mysql.parser.grammar import parse
from z4sql.mysql.result import ResultSet
from z4sql.sql.executor import constants
from z4sql.sql.executor.executor import QueryService
from z4sql.tasks.formats.model import NewTask

NAMES = ["mail", "mailer", "shop"]
READABLE = {("mail",): NAMES[:1], ("mail*",): NAMES[:2], ("mail", "shop"): NAMES[::2], ("*",): NAMES}
ALL_TASKS = "SELECT namespace FROM all_tasks ORDER BY 1"
STATEMENTS = (
    ALL_TASKS,
    "SELECT namespace FROM all_tasks",
    "SELECT namespace FROM due_next ORDER BY 1",
    "SELECT namespace FROM search WHERE value = 'ada' ORDER BY 1",
    "SELECT DISTINCT namespace FROM tasks ORDER BY 1",
    "SELECT namespace FROM tasks WHERE namespace LIKE '%' AND deliver_at > '2000-01-01'",
)


async def compile_statement(service: QueryService, sql: str, context: StatementContext) -> list[str]:
    return sorted(
        str(name) for (name,) in await rows_of(await service.run(parse(sql), sql, context, cache=True))
    )


async def repeat_statement(service: QueryService, sql: str, context: StatementContext) -> list[str]:
    shape = service.find_cached(sql, frozenset())
    result = shape and await service.run_cached(shape, context)
    assert isinstance(result, ResultSet), "the statement must come from the cache"
    return sorted(str(name) for (name,) in await rows_of(result))


def list_contents(root: object) -> list[object]:
    """Return the objects that are reachable from ``root``, except through code."""
    found, pending = dict[int, object](), [root]
    while pending:
        one = pending.pop()
        if id(one) not in found and not isinstance(one, type | ModuleType | FunctionType):
            found[id(one)] = one
            pending += [*gc.get_referents(one), *(one if isinstance(one, dict) else ())]
    return list(found.values())


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("sql", STATEMENTS)
async def test_repeated_statement_covers_exactly_the_grant_of_each_user(tmp_path: Path, sql: str) -> None:
    log, machine = TaskLog(offset_us=0), opened(tmp_path, offset_us=0)
    with closing(machine), closing(create_service(machine)[0]) as service:
        assert await compile_statement(service, sql, StatementContext(log.wall_us)) == []
        log.create(machine, [NewTask(name, {"user": "ada"}) for name in NAMES])
        for run, patterns in product((repeat_statement, compile_statement, repeat_statement), READABLE):
            context = StatementContext(log.wall_us, grant=Grant(patterns))
            assert await run(service, sql, context) == READABLE[patterns], patterns
            cached = list_contents(service._statements)
            assert not any(one is context.grant or (type(one) is str and one in NAMES) for one in cached)


async def test_statement_covers_more_namespaces_than_the_event_loop_lists(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "_MAX_LISTED_NAMESPACES", 2)
    log, machine = TaskLog(offset_us=0), opened(tmp_path, offset_us=0)
    log.create(machine, [NewTask(name) for name in NAMES])
    with closing(create_service(machine)[0]) as service:
        assert [name for (name,) in await run_query(service, ALL_TASKS)] == NAMES


async def test_linearizable_statement_covers_a_namespace_that_its_replica_lacked(tmp_path: Path) -> None:
    log, machine = TaskLog(offset_us=0), opened(tmp_path, offset_us=0)
    log.create(machine, [NewTask("mail")])
    service, replica = create_service(machine)
    missing = [log.add(log.builder.create_tasks([NewTask("shop")]).data)]

    async def catch_up(_index: int, _timeout_s: float) -> None:
        while missing:
            machine.apply([missing.pop()])

    replica.wait_for = catch_up
    with closing(service):
        context = StatementContext(log.wall_us, consistency=Consistency.LINEARIZABLE)
        assert await compile_statement(service, ALL_TASKS, context) == ["mail", "shop"]
        missing.append(log.add(log.builder.create_tasks([NewTask("mailer")]).data))
        assert await repeat_statement(service, ALL_TASKS, context) == NAMES
