"""Tests that the query that error 1104 suggests has the result of the query that was rejected.

The reference runs the rejected query itself, with a planner that checks no bounds and scans every task.
"""

import random
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import UTC
from pathlib import Path
from zoneinfo import ZoneInfo

import pyarrow as pa
import pyarrow.parquet
import pytest

from tests.samples import first_seed, repeats
from tests.sql.planner_tables import NOW_US
from tests.sql.service import create_service, run_query
from tests.tasks.task_log import TaskLog, opened
from z4sql.access.users import EVERYTHING, Grant
from z4sql.archive.parquet import SCHEMA
from z4sql.archive.paths import format_folder_name
from z4sql.mysql.context import StatementContext
from z4sql.mysql.errors import SqlError, Unbounded
from z4sql.sql.catalog.catalog import Z4Catalog
from z4sql.sql.catalog.views import View
from z4sql.sql.executor import compiled_query
from z4sql.sql.executor.executor import QueryService, QuerySettings
from z4sql.sql.planner.evaluator import NO_ENGINE, Evaluator
from z4sql.sql.planner.plan import Plan, TablePlan
from z4sql.sql.planner.planner import Planner
from z4sql.sql.planner.requests import ANY_TIME, AccessPath, ScanRequest, TimeRange
from z4sql.sql.scan.sources.store_scan import TaskSource
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.model import MAX_DELIVER_AT_US, MIN_DELIVER_AT_US, NewTask
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.ordering.due import DueReader
from z4sql.tasks.transitions.leasing import lease_outcome
from z4sql.tasks.transitions.settlement import SettleKind, Settlement

pytestmark = pytest.mark.expensive

NAMESPACES = ("EWR", "mail", "shop.a")
DELETED_NAMESPACE = "shop.deleted"
"""A namespace that exists only in the archive."""
TIMES_US = (MIN_DELIVER_AT_US + 1, NOW_US - 400 * 86_400_000_000, NOW_US - 1, MAX_DELIVER_AT_US - 10**11)
ZONES = (UTC, ZoneInfo("America/New_York"), ZoneInfo("Pacific/Kiritimati"))
GRANTS = (EVERYTHING, EVERYTHING, Grant(("mail", "shop.*")))
TABLES = [
    table.name
    for table in Z4Catalog(has_archive=True).tables("z4")
    if table.bounded and not isinstance(table, View)
]
COMMENTS = ("", "", "/* ApplicationName=DBeaver 24.2.3 - Main */ ", "-- Metabase\n", " /* a */ # b\n")
JOINS = ("JOIN", "LEFT JOIN", "LEFT JOIN", "RIGHT JOIN", "RIGHT JOIN")


class UncheckedPlanner(Planner):
    """A planner that requires no bounds, and reads all tasks that the user may read."""

    def plan(self, context: StatementContext, engine: Evaluator = NO_ENGINE) -> Plan:
        names = filter(context.grant.allows, (*NAMESPACES, DELETED_NAMESPACE))
        ranges = tuple(TimeRange(name, *ANY_TIME) for name in names)
        scans = {
            table.relation: TablePlan(table.relation, table.definition, table.alias.lower(), ranges)
            for table in self._bound.tables
            if table.definition is not None and table.definition.bounded
        }
        return Plan(scans)


@dataclass
class Services:
    """Two query services for the same tasks, because each service caches its plans."""

    checked: QueryService
    unchecked: QueryService
    task_ids: list[str]

    async def run_unchecked(self, sql: str, context: StatementContext) -> list[tuple[object, ...]]:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(compiled_query, "Planner", UncheckedPlanner)
            return await run_query(self.unchecked, sql, context)


def fill_namespace(log: TaskLog, machine: TaskMachine, namespace: str) -> list[str]:
    """Create tasks at `TIMES_US`, give the first two a step and a failure, and return all of their IDs."""
    created = log.create(machine, [NewTask(namespace, {}, b"[1]", time_us) for time_us in TIMES_US])

    commands = LifecycleCommands(log.builder)
    due = DueReader(machine.store).due(namespace.encode(), after=None, until_us=NOW_US, limit=2)
    tokens = lease_outcome(log.execute_command(machine, commands.lease("worker", NOW_US + 10**6, due)))
    for task, token in zip(due, tokens, strict=True):
        step = Settlement(task.task_key, token, SettleKind.EXTEND, NOW_US + 10**6, step=pb.Step(name="a"))
        failure = Settlement(task.task_key, token, SettleKind.DEAD, 0, "timeout")
        log.execute_command(machine, commands.settle([step]))
        log.execute_command(machine, commands.settle([failure]))

    return created.ids


def archive_tasks(machine: TaskMachine, namespace: str, folder: Path) -> None:
    request = ScanRequest((TimeRange(namespace, *ANY_TIME),), tuple(SCHEMA.names))
    rows = [row for batch in TaskSource(machine.store).scan(request) for row in batch.to_pylist()]
    finished_at = rows[0]["created_at"]
    table = pa.Table.from_pylist([row | {"finished_at": finished_at} for row in rows], SCHEMA)

    day = folder / f"day={finished_at.date()}"
    day.mkdir(parents=True)
    pyarrow.parquet.write_table(table.drop_columns("namespace"), day / "0.parquet")


@pytest.fixture
async def services(tmp_path: Path) -> AsyncIterator[Services]:
    machine, log, archive = (
        opened(tmp_path / "state", offset_us=0),
        TaskLog(offset_us=0),
        tmp_path / "archive",
    )
    log.wall_us = NOW_US
    task_ids = []
    for namespace in NAMESPACES:
        task_ids += fill_namespace(log, machine, namespace)
    archive_tasks(machine, "mail", archive / format_folder_name("mail"))
    archive_tasks(machine, "shop.a", archive / format_folder_name(DELETED_NAMESPACE))

    checked, _ = create_service(machine, archive_location=str(archive))
    plain = QuerySettings(disabled_paths=frozenset(AccessPath))
    unchecked, _ = create_service(machine, plain, archive_location=str(archive))
    yield Services(checked, unchecked, task_ids)

    for closable in (checked, unchecked, machine):
        closable.close()


def generate_condition(rng: random.Random, alias: str, task_ids: list[str], depth: int = 1) -> str:
    if depth and rng.random() < 0.4:
        left, right = (generate_condition(rng, alias, task_ids, depth - 1) for _ in range(2))
        form = rng.choice(("{} OR {}", "{} || {}", "{} XOR {}", "{} AND {}", "NOT ({} AND {})", "({} OR {})"))
        return form.format(left, right)

    return alias + rng.choice(
        (
            ".namespace = 'mail'",
            ".namespace <> 'mail'",
            ".namespace LIKE 'shop.%'",
            f".id = '{rng.choice(task_ids)}'",
            f".id > '{rng.choice(task_ids)}'",
            ".deliver_at < '2022-01-01'",
            ".deliver_at <> NOW()",
            ".id IS NULL",
            ".id IS NOT NULL",
        )
    )


def generate_query(rng: random.Random, task_ids: list[str]) -> str:
    """Return a query that reads up to three tables, which usually lack a bound."""
    a, b, c = (rng.choice(TABLES) for _ in range(3))
    on_a, on_b = (generate_condition(rng, alias, task_ids) for alias in "ab")
    where = rng.choice(("", f" WHERE {on_a}"))
    join, next_join = rng.choice(JOINS), rng.choice(JOINS)
    on = rng.choice(
        (
            "ON a.id = b.id",
            "ON a.id = b.id AND a.namespace = b.namespace",
            f"ON a.id = b.id AND {on_b}",
            "USING (namespace)",
            "USING (namespace, id)",
        )
    )
    columns = rng.choice(("a.id, b.id", "a.queue, b.Queue", "a.deliver_at, b.deliver_at", "COUNT(*)", "*"))
    few = "(SELECT 'mail' AS namespace UNION SELECT 'shop.none')"

    shapes = (
        f"SELECT * FROM {a} a{where}",
        f"SELECT a.id FROM z4.{a} a{where} ORDER BY deliver_at, id LIMIT 0, 5;",
        f"SELECT namespace, COUNT(*) FROM {a} a{where} GROUP BY 1 WITH ROLLUP",
        f"TABLE {a}",
        f"SELECT {columns} FROM {a} a {join} {b} b {on}{where}",
        f"SELECT {columns} FROM {a} a {join} {b} b {on}{where}",
        f"SELECT a.id, b.id, c.id FROM {a} a {join} {b} b {on} {next_join} {c} c ON c.id = b.id",
        f"SELECT a.id, c.id FROM {few} c0 JOIN {c} c {next_join} ({a} a {join} {b} b {on}) ON c.id = a.id",
        f"SELECT a.id, b.id FROM {a} a, {b} b WHERE a.id = b.id AND {on_b}",
        f"SELECT {columns} FROM {a} a NATURAL {join} {b} b",
        f"SELECT n.*, b.id FROM {few} n NATURAL {join} {b} b",
        f"SELECT z4.{b}.id FROM {few} n {join} z4.{b} USING (namespace)",
        f"SELECT b.id FROM {few} n {join} {b} AS b IGNORE INDEX (deliver) USING (namespace)",
        f"SELECT n.name, b.id FROM namespaces n {join} {b} b ON n.name = b.namespace AND {on_b}",
        f"SELECT id FROM {a} a WHERE id {rng.choice(('IN', 'NOT IN'))} (SELECT id FROM {b} b WHERE {on_b})",
        f"SELECT id FROM {a} a WHERE NOT EXISTS (SELECT 1 FROM {b} b WHERE b.id = a.id AND {on_b})",
        f"SELECT id, (SELECT COUNT(*) FROM {b} b WHERE b.id = a.id) FROM {a} a{where}",
        f"SELECT b.id FROM (SELECT id, namespace FROM {a} a{where}) a {join} {b} b {on}",
        f"WITH w AS (SELECT id FROM {a} a{where}) SELECT * FROM w {join} w v USING (id)",
        f"SELECT id FROM {a} a{where} {rng.choice(('UNION ALL', 'EXCEPT'))} SELECT id FROM {b} b",
    )
    return rng.choice(COMMENTS) + rng.choice(shapes)


@pytest.mark.randomized
async def test_suggested_query_returns_the_rows_of_the_rejected_query(services: Services) -> None:
    seeds = range(first_seed(), first_seed() + repeats(400))
    with_rows = Counter[str]()

    for seed in seeds:
        rng = random.Random(seed)
        sql = generate_query(rng, services.task_ids)
        context = StatementContext(NOW_US, rng.choice(ZONES), grant=rng.choice(GRANTS))
        replay = f"Z4_SEED={seed}: {sql}"

        try:
            await run_query(services.checked, sql, context)
            continue
        except Unbounded as error:
            message, suggested = error.message, error.corrected
        except SqlError:
            continue  # For example, the archive has no index to ignore.

        assert len(message.encode()) <= 511, replay
        if suggested is None:
            assert "USING" in sql or "NATURAL" in sql, replay
            continue

        assert suggested.startswith(("SELECT", "WITH")), replay
        expected = await services.run_unchecked(sql, context)
        try:
            found = await run_query(services.checked, suggested, context)
        except SqlError as error:
            pytest.fail(f"{replay}\n{suggested}\n{error}")
        assert Counter(found) == Counter(expected), f"{replay}\n{suggested}"

        if expected:
            with_rows.update(table for table in TABLES if f" {table} " in sql)

    assert all(with_rows[table] > len(seeds) / 20 for table in TABLES), with_rows


async def test_suggested_query_finds_each_task_by_its_id(services: Services) -> None:
    for task_id in services.task_ids:
        sql = f"SELECT id FROM tasks WHERE id = '{task_id}'"
        with pytest.raises(Unbounded) as caught:
            await run_query(services.checked, sql)

        assert caught.value.corrected == f"{sql} AND namespace LIKE '%'"
        assert await run_query(services.checked, caught.value.corrected) == [(task_id,)]
