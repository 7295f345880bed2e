"""Tests which queries wait for a confirmation, and what works while they wait."""

import asyncio
from contextlib import closing

import pytest

from tests.sql.service import create_service, run_query
from tests.tasks.task_log import TaskLog, opened
from tests.waiting import HANG_TIMEOUT_S
from z4sql.sql.executor.executor import QuerySettings
from z4sql.tasks.formats.model import NewTask

EXEMPT = [
    "SELECT 1",
    "SELECT COUNT(*) FROM members",
    "SELECT COUNT(*) FROM metrics",
    "SELECT COUNT(*) FROM alerts WHERE namespace LIKE 'm%'",
    "SELECT COUNT(*) FROM task_explanations WHERE namespace = 'mail' AND task_id = 'A'",
    "SELECT COUNT(*) FROM archived_tasks WHERE namespace LIKE 'm%' AND deliver_at > '2000-01-01'",
]


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT COUNT(*) FROM tasks WHERE namespace = 'mail' AND deliver_at > '2000-01-01'",
        "SELECT COUNT(*) FROM all_tasks WHERE namespace REGEXP '^m'",
        "SELECT COUNT(*) FROM namespaces WHERE (SELECT COUNT(*) FROM members) = 0",
    ],
)
async def test_query_is_confirmed_once_and_holds_no_slot_meanwhile(tmp_path, sql):
    log, machine = TaskLog(), opened(tmp_path / "state")
    (tmp_path / "archive").mkdir()
    settings = QuerySettings(max_concurrency=1)
    service, replica = create_service(machine, settings, archive_location=str(tmp_path / "archive"))
    requests = asyncio.Queue()

    async def read_index(_timeout_s):
        confirmation = asyncio.get_running_loop().create_future()
        requests.put_nowait(confirmation)
        return await confirmation

    replica.read_index = read_index
    with closing(machine), closing(service):
        async with asyncio.timeout(HANG_TIMEOUT_S):
            waiting = asyncio.create_task(run_query(service, sql))
            waiting.add_done_callback(lambda _: requests.put_nowait(None))
            confirmation = await requests.get()
            assert confirmation is not None, waiting.result()
            for exempt in EXEMPT:
                assert await run_query(service, exempt)

            log.create(machine, [NewTask("mail")])
            confirmation.set_result(machine.applied_index)
            assert await waiting == [(1,)]
