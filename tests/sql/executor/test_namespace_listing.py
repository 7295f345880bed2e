"""Tests the plans that list all readable namespaces, which users with overlapping grants must not share."""

from __future__ import annotations

from contextlib import closing
from itertools import permutations
from pathlib import Path

import pytest

from tests.mysql.front_driver import rows_of
from tests.sql.service import create_service, run_query
from tests.tasks.task_log import TaskLog, opened
from z4sql.access.users import Grant
from z4sql.mysql.context import Consistency, StatementContext
from z4sql.mysql.parser.grammar import parse
from z4sql.sql.executor import constants
from z4sql.tasks.formats.model import NewTask

NAMES = ["mail", "mailer", "shop"]
READABLE = {("mail",): NAMES[:1], ("mail*",): NAMES[:2], ("mail", "shop"): NAMES[::2], ("*",): NAMES}
ALL_TASKS = "SELECT namespace FROM all_tasks ORDER BY 1"


async def test_repeated_statement_covers_exactly_the_grant_of_each_user(tmp_path: Path) -> None:
    log, machine = TaskLog(), opened(tmp_path)
    log.create(machine, [NewTask(name) for name in NAMES])
    for pair in permutations(READABLE, 2):
        with closing(create_service(machine)[0]) as service:
            for patterns in pair:
                context = StatementContext(log.now_us, grant=Grant(patterns))
                shape = service.find_cached(ALL_TASKS, frozenset())
                result = shape and await service.run_cached(shape, context)
                result = result or await service.run(parse(ALL_TASKS), ALL_TASKS, context, cache=True)
                assert [name for (name,) in await rows_of(result)] == READABLE[patterns], pair


async def test_statement_covers_more_namespaces_than_the_event_loop_lists(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "_MAX_LISTED_NAMESPACES", 2)
    log, machine = TaskLog(), opened(tmp_path)
    log.create(machine, [NewTask(name) for name in NAMES])
    with closing(create_service(machine)[0]) as service:
        assert [name for (name,) in await run_query(service, ALL_TASKS)] == NAMES


async def test_linearizable_statement_covers_a_namespace_that_its_replica_lacked(tmp_path: Path) -> None:
    log, machine = TaskLog(), opened(tmp_path)
    log.create(machine, [NewTask("mail")])
    service, replica = create_service(machine)
    missing = [log.add(log.builder.create_tasks([NewTask("shop")]).data)]

    async def catch_up(_index: int, _timeout_s: float) -> None:
        while missing:
            machine.apply([missing.pop()])

    replica.wait_for = catch_up
    with closing(service):
        context = StatementContext(log.now_us, consistency=Consistency.LINEARIZABLE)
        assert await run_query(service, ALL_TASKS, context) == [("mail",), ("shop",)]
