"""Tests the failure summaries of tasks that failed before the search index existed."""

from contextlib import closing
from pathlib import Path

from raftcore import Batch
from tests.mysql.front_driver import rows_of
from tests.sql.service import create_service
from tests.tasks.search_index import catch_up
from tests.tasks.stores import CREATED_US, add_tasks, open_machine
from z4sql.mysql.context import StatementContext
from z4sql.mysql.parser.grammar import parse
from z4sql.sql.planner.requests import AccessPath
from z4sql.sql.scan.sources.summary_scan import SUMMARY_COLUMNS
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.failures import add_failure
from z4sql.tasks.formats.keys import TASK
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.formats.record import Record
from z4sql.tasks.machine import TaskMachine

SQL = f"SELECT {', '.join(sorted(SUMMARY_COLUMNS))} FROM recent_failures ORDER BY task_id, fingerprint"


async def read_failures(machine: TaskMachine) -> tuple[list[tuple[object, ...]], set[AccessPath]]:
    with closing(create_service(machine)[0]) as service:
        result = await service.run(parse(SQL), SQL, StatementContext(CREATED_US))
        return await rows_of(result), result.batches.limits.used_paths


async def test_backfilled_summaries_equal_the_records_with_and_without_fingerprints(tmp_path: Path) -> None:
    with closing(open_machine(tmp_path / "state")) as machine:
        add_tasks(machine, [NewTask("shop", {"name": f"é{number}"}) for number in range(8)])
        batch = Batch()
        for number, (key, data) in enumerate(machine.store.scan(TASK, TASK + b"\xff")):
            record = Record(data)
            record.last_attempt_at_us = CREATED_US
            record.last_error = b"KeyError: 'plan'" if number == 4 else b""
            for cause in range(number % 4):
                add_failure(record, b"\0" * cause, b"", pb.Failure(fingerprint=f"{cause:016x}"), CREATED_US)
                record.last_error = b"\0" * cause
            batch.put(key, record.encode())
        machine.store.write(batch)
        expected, paths = await read_failures(machine)
        assert (len(expected), paths) == (13, {AccessPath.STORE_SCAN})
        catch_up(machine)
        assert await read_failures(machine) == (expected, {AccessPath.FAILURE_SUMMARIES})
