"""A store on which tests compare the results of the search index with those of a scan."""

import random
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from tests.sql.reuse import start_cached
from tests.sql.searches import random_payload
from tests.sql.service import create_service, run_query
from tests.tasks.clock_offset import OFFSET_US, set_initial_offset
from tests.tasks.search_index import catch_up
from tests.tasks.task_log import TaskLog
from z4sql.mysql.context import StatementContext
from z4sql.sql.executor.executor import QuerySettings
from z4sql.sql.executor.query_run import QueryRun
from z4sql.sql.planner.requests import AccessPath
from z4sql.sql.scan.cache.column_cache import SegmentCache, SegmentSettings
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.keys import make_sequence
from z4sql.tasks.formats.model import NewTask, id_key
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.ordering.due import Due
from z4sql.tasks.transitions.changes import ChangeKind, TaskChange
from z4sql.tasks.transitions.settlement import SettleKind, Settlement

FIRST_US = 10**15
"""The time 2001-09-09 01:46:40."""
SECOND_US = 10**6


class Outcome(NamedTuple):
    rows: list[tuple[object, ...]]
    scanned_rows: int
    used_index: bool


class SearchWorld:
    """A store with one query service that may use the index, and one that only scans."""

    def __init__(self, directory: Path, *, offset_us: int = OFFSET_US) -> None:
        self.cache, self.log = SegmentCache(SegmentSettings(min_cached_rows=16)), TaskLog(offset_us=offset_us)
        self.machine = TaskMachine(directory, observer=self.cache)
        self.machine.open()
        set_initial_offset(self.machine, offset_us)
        self.service, _ = create_service(self.machine)
        disabled = frozenset(AccessPath) - {AccessPath.STORE_SCAN}
        self.plain, _ = create_service(self.machine, QuerySettings(disabled_paths=disabled))
        self._life = LifecycleCommands(self.log.builder)
        self._keys: list[bytes] = []

    def close(self) -> None:
        self.service.close()
        self.plain.close()
        self.machine.close()

    async def compare(self, sql: str, context: StatementContext | None = None) -> Outcome:
        """Run a query, from the statement cache if possible, and assert that a scan finds the same rows."""
        context = context or StatementContext(self.log.wall_us)
        result = await start_cached(self.service, sql, context)
        batches = [[column.to_pylist() for column in batch.columns] async for batch in result.batches]
        rows = [row for columns in batches for row in zip(*columns, strict=True)]
        assert rows == await run_query(self.plain, sql, context), sql
        assert isinstance(result.batches, QueryRun)
        return Outcome(
            rows, result.scanned_rows(), AccessPath.SEARCH_INDEX in result.batches.limits.used_paths
        )

    def create(self, task: NewTask, error: str | None = None) -> None:
        """Create a task, and let its first attempt fail if `error` is set."""
        if not (task_id := self.log.create(self.machine, [task]).ids[0]):
            assert task.request_id, "only a reused request ID may be rejected"
            return
        self._keys.append(key := id_key(task.namespace, task_id))
        if error is not None:
            due, monotonic_us = Due(key, task.deliver_at_us or 0, 0, None), self.log.monotonic_us
            self.log.execute_command(
                self.machine, self._life.lease("worker", monotonic_us + SECOND_US, [due])
            )
            nack = Settlement(
                key, make_sequence(self.machine.applied_index, 0), SettleKind.NACK, monotonic_us, error, b""
            )
            self.log.execute_command(self.machine, self._life.settle([nack]))

    def write_randomly(self, choose: random.Random, text: str, argument: object) -> None:
        """Create a task with the given values, and change an earlier one."""
        name = text if text.isprintable() else ""
        metadata, payload = {choose.choice(("k", "k", "task")): text}, random_payload(choose, argument)
        due_us, moved_us = (FIRST_US + choose.randrange(999 * SECOND_US) for _ in range(2))
        # A value in only one place cannot be found through a match on another.
        task = NewTask(choose.choice("aaabc"), deliver_at_us=due_us)
        self.create(replace(task, metadata=metadata), choose.choice((None, None, text)))
        self.create(replace(task, payload=payload, deliver_at_us=due_us + 1))
        task = replace(task, deliver_at_us=due_us + 2)
        self.create(
            choose.choice(
                (replace(task, request_id=name), replace(task, group=name), replace(task, batch=name))
            )
        )
        change = TaskChange(
            choose.choice(self._keys), choose.choice(list(ChangeKind)), deliver_at_us=moved_us
        )
        if change.kind is ChangeKind.UPDATE:
            change = choose.choice((replace(change, metadata=metadata), replace(change, payload=payload)))
        self.log.execute_command(self.machine, self._life.change_task(change))

    def create_orders(self) -> None:
        """Create 6,000 indexed tasks, of which more than half are in a packed run."""
        catch_up(self.machine, self.log)
        tasks = [
            NewTask(
                "ab"[n % 2],
                {"k": f"Ana{n}", "plan": "free", "rank": f"r{n % 31}"},
                b'{"order": %d}' % n,
                FIRST_US + n * SECOND_US,
            )
            for n in range(6_000)
        ]
        for first in range(0, len(tasks), 1_000):
            self.log.create(self.machine, tasks[first : first + 1_000])
        self.create(NewTask("a", {"task": "mail"}, b"", FIRST_US, unique_key="visit"), "é\0 refused")
        self.create(NewTask("c"))
        catch_up(self.machine, self.log)
