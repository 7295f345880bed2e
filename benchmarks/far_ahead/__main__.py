"""The command line of ``make bench-far-ahead``."""

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import uvloop

from benchmarks import far_ahead
from benchmarks.apps.servers import PROGRAMS
from benchmarks.far_ahead.on_postgresql import start_postgresql
from benchmarks.far_ahead.on_z4 import start_z4
from benchmarks.far_ahead.phases import CAPACITY_STEPS, PHASES, Plan, Run
from benchmarks.support.releases import CURRENT, Release, add_release_argument
from benchmarks.support.report import Report, print_environment
from z4sql.times import parse_duration

_POSTGRESQL = "PostgreSQL"
_SYSTEMS = {"z4": CURRENT.name, "postgresql": _POSTGRESQL}
_MAX_BURST_TASKS = 200_000


async def _measure(name: str, plan: Plan, phases: list[str], path: Path) -> None:
    report = Report()
    try:
        async with start_postgresql() if name == _POSTGRESQL else start_z4() as system:
            await Run(name, system, plan).run_all(report, phases)
    finally:
        report.save(path)


def _measure_in_child(name: str, release: Release, report: Report) -> bool:
    """Measure a system in a process that imports z4 from `release`. Return False if that has failed."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "samples.json")
        command = [
            sys.executable,
            "-m",
            far_ahead.__name__,
            *sys.argv[1:],
            "--child",
            name,
            "--json",
            str(path),
        ]
        child = subprocess.run(command, env=os.environ | release.environment, check=False)
        if path.exists():
            report.load(path)
    return child.returncode == 0


def main() -> None:
    parser = argparse.ArgumentParser(
        description=far_ahead.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--tasks", type=int, default=1_000_000, help="number of tasks to load (default: %(default)s)")
    add("--duration", type=parse_duration, default="7m", help="duration of the steady load (default: 7m)")
    add("--rate", type=float, default=50, help="operations of each kind per second (default: %(default)s)")
    add("--step", type=parse_duration, default="20s", help="duration of each rate of capacity (default: 20s)")
    add("--phases", nargs="+", choices=PHASES, default=PHASES, help="phases after the load (default: all)")
    add("--burst", type=int, help="tasks that fall due together (default: a fifth, at most 200000)")
    add("--seed", type=int, default=0, help="seed of the times and the changes (default: %(default)s)")
    add("--systems", nargs="*", choices=_SYSTEMS, default=list(_SYSTEMS), help="systems (default: all)")
    add("--passes", type=int, default=1, help="number of alternating runs of each system (default: 1)")
    add("--json", type=Path, metavar="FILE", help="file to which the figures are written")
    add("--child", help=argparse.SUPPRESS)
    add_release_argument(parser)
    options = parser.parse_args()
    burst_tasks = options.burst or min(options.tasks // 5, _MAX_BURST_TASKS)
    steady_s, step_s = options.duration.total_seconds(), options.step.total_seconds()
    plan = Plan(options.tasks, burst_tasks, steady_s, options.rate, options.seed, step_s=step_s)
    if plan.tasks < 1_000 + 2 * plan.per_second * plan.steady_s:
        parser.error("the steady load would cancel most tasks; increase --tasks, or reduce --duration")
    if options.child:
        uvloop.run(_measure(options.child, plan, options.phases, options.json))
        return
    if "postgresql" in options.systems and not (PROGRAMS / "postgres").exists():
        print("PostgreSQL is not installed, so it is skipped. Run `make rivals`.")
        options.systems.remove("postgresql")
    print_environment(*[[str(PROGRAMS / "postgres"), "--version"]] * ("postgresql" in options.systems))
    print(plan, flush=True)
    releases = {release.name: release for release in options.releases}
    systems = {_SYSTEMS[name]: CURRENT for name in options.systems} | releases
    report = Report()
    try:
        for _ in range(options.passes):
            failed = [name for name in systems if not _measure_in_child(name, systems[name], report)]
            if failed:
                sys.exit(f"the run failed for {', '.join(failed)}")
    finally:
        report.save(options.json)
    report.print_summary(_POSTGRESQL, *releases, omitted=[CAPACITY_STEPS])


if __name__ == "__main__":
    main()
