"""Runs queries on the same tasks with the planner and as full scans."""

import asyncio
from pathlib import Path
from typing import Any

from tests.sql.planner_tables import us
from tests.sql.service import create_service, run_query
from tests.tasks.stores import add_tasks, open_machine
from z4sql.mysql.context import StatementContext
from z4sql.sql.executor import compiled_query
from z4sql.sql.executor.executor import QueryService
from z4sql.sql.planner.evaluator import NO_ENGINE, Evaluator
from z4sql.sql.planner.plan import Plan, TablePlan
from z4sql.sql.planner.planner import Planner
from z4sql.sql.planner.requests import MAX_TIMESTAMP_US, MIN_TIMESTAMP_US, TimeRange
from z4sql.tasks.formats.model import NewTask

NAMES = ("a", "b", "ab")
HOUR = 3_600_000_000
DAY = us("2022-04-16")
EVERYTHING = tuple(TimeRange(name, MIN_TIMESTAMP_US, MAX_TIMESTAMP_US) for name in NAMES)


class Unplanned(Planner):
    """A planner that disables every optimization and scans all rows."""

    def plan(self, context: StatementContext, engine: Evaluator = NO_ENGINE) -> Plan:
        plan = super().plan(context, engine)
        wide = {
            name: TablePlan(table.source, table.table, table.alias, EVERYTHING)
            for name, table in plan.references.items()
        }
        return Plan(wide, has_listed_namespaces=plan.has_listed_namespaces)


class PlannerWorld:
    def __init__(self, folder: Path, day_us: int = DAY) -> None:
        self.machine = open_machine(folder / "state", offset_us=0)
        self.ids: list[str] = []
        for offset, name in enumerate(NAMES):
            tasks = [
                NewTask(
                    name, {"k": f"v{at % 3}" + " " * (at % 2), "n": str(at)}, b"", day_us + at * HOUR + offset
                )
                for at in range(-6, 7)
            ]
            self.ids += add_tasks(self.machine, tasks)
        self.runner = asyncio.Runner()
        # Plans are cached, so each planner needs a separate service.
        self.service: QueryService = self.runner.run(self._service())
        self.unplanned: QueryService = self.runner.run(self._service())

    async def _service(self) -> QueryService:
        return create_service(self.machine)[0]

    def rows(
        self, sql: str, *, planned: bool, context: StatementContext | None = None
    ) -> list[tuple[object, ...]]:
        before: Any = compiled_query.Planner
        compiled_query.Planner = Planner if planned else Unplanned  # type: ignore[misc]
        try:
            return self.runner.run(run_query(self.service if planned else self.unplanned, sql, context))
        finally:
            compiled_query.Planner = before  # type: ignore[misc]

    def close(self) -> None:
        self.service.close()
        self.unplanned.close()
        self.runner.close()
        self.machine.close()
