"""The command line of ``make bench-far-ahead``."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import uvloop

from benchmarks import far_ahead
from benchmarks.apps.servers import PROGRAMS
from benchmarks.far_ahead.on_postgresql import PostgreSql, start_postgresql
from benchmarks.far_ahead.on_z4 import start_z4
from benchmarks.far_ahead.phases import Plan, Run
from benchmarks.far_ahead.system import System
from benchmarks.report import Report, print_environment
from z4sql.times import parse_duration

_Starter = Callable[[], AbstractAsyncContextManager[System]]
_SYSTEMS: dict[str, _Starter] = {"z4": start_z4, "postgresql": start_postgresql}
_MAX_BURST_TASKS = 200_000


async def measure(start: _Starter, plan: Plan, report: Report) -> None:
    async with start() as system:
        await Run(system, plan).run_all(report)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=far_ahead.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--tasks", type=int, default=1_000_000, help="number of tasks to load (default: %(default)s)")
    add("--duration", type=parse_duration, default="2m", help="duration of the steady load (default: 2m)")
    add("--rate", type=float, default=50, help="operations of each kind per second (default: %(default)s)")
    add("--burst", type=int, help="tasks that fall due together (default: a fifth, at most 200000)")
    add("--seed", type=int, default=0, help="seed of the due times and the changes (default: %(default)s)")
    add("--systems", nargs="+", choices=_SYSTEMS, default=list(_SYSTEMS), help="systems (default: all)")
    add("--json", type=Path, metavar="FILE", help="file to which the figures are written")
    options = parser.parse_args()
    burst_tasks = options.burst or min(options.tasks // 5, _MAX_BURST_TASKS)
    plan = Plan(options.tasks, burst_tasks, options.duration.total_seconds(), options.rate, options.seed)
    if plan.tasks < 1_000 + 2 * plan.per_second * plan.steady_s:
        parser.error("the steady load would cancel most tasks; increase --tasks, or reduce --duration")
    if "postgresql" in options.systems and not (PROGRAMS / "postgres").exists():
        print("PostgreSQL is not installed, so it is skipped. Run `make rivals`.")
        options.systems.remove("postgresql")
    print_environment(*[[str(PROGRAMS / "postgres"), "--version"]] * ("postgresql" in options.systems))
    print(plan, flush=True)
    report = Report()
    try:
        for name in options.systems:
            uvloop.run(measure(_SYSTEMS[name], plan, report))
    finally:
        report.print_summary(PostgreSql.name)
        report.save(options.json)


if __name__ == "__main__":
    main()
