"""Runs the soak, and prints its report."""

import argparse
import asyncio
import json
import os
import random
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing
from datetime import timedelta
from itertools import count
from pathlib import Path
from typing import Final

from benchmarks import soak
from benchmarks.far_ahead.ledger import CheckFailed, State, read_clock_ms
from benchmarks.far_ahead.on_z4 import Z4, run_cluster
from benchmarks.far_ahead.phases import Plan, Run
from benchmarks.soak.faults import Faults, Workers
from benchmarks.soak.ledger import SoakLedger
from benchmarks.soak.load import Queries, Writes
from benchmarks.soak.tasks import RETENTION, Attempt, send_message
from benchmarks.soak.usage import Usage
from benchmarks.support.network import BridgedCluster, leave_host_network
from benchmarks.support.processes import list_children
from benchmarks.support.security import secure
from tests.job_failures import find_job_failures
from z4sql.client import AsyncClient
from z4sql.runtime.budget import MAX_DEFAULT_BUDGET_BYTES
from z4sql.sizes import parse_size
from z4sql.times import parse_duration

_MAX_DURATION: Final = timedelta(hours=10)
"""The longest run in which none of the loaded tasks falls due."""
_MIN_TASKS: Final = 1_000
_MAX_FAULT_S: Final = 40.0
"""The longest fault, which exceeds the 30 s for which the leader waits for a disconnected worker."""
_MAX_BACKLOG_S: Final = 10
"""How many seconds' worth of one kind of write may be in flight. Further ones are skipped."""
_SAMPLE_S: Final = 10.0
_PROGRESS_S: Final = 60.0
_COUNT_FINISHED: Final = """
    SELECT COUNT(*) FROM tasks
    WHERE namespace LIKE '%' AND deliver_at >= '1970-01-01' AND state IN ('done', 'dead', 'canceled')"""
_REQUIRED_COUNTS: Final = (
    "creates",
    "moves",
    "cancellations",
    "finished tasks",
    "starts after a move",
    "finished occurrences",
    "compared rows",
    "stopped queries",
    "keys",
    "waiting tasks on each peer",
)


class Soak:
    """The load, the faults and the checks of one run."""

    def __init__(
        self, cluster: BridgedCluster, client: AsyncClient, workers: Workers, options: argparse.Namespace
    ) -> None:
        self._peers, self._client, self._workers, self._options = cluster.peers, client, workers, options
        self._started_s = time.monotonic()
        self._ledger = SoakLedger(options.seed)
        self._writes = Writes(client, self._ledger, options.seed)
        self._queries = Queries(self._peers, self._ledger, self._writes.recent)
        self._faults = Faults(cluster, client, workers, self._ledger, options.seed)
        self._usage = Usage(self._peers, workers.processes[0].pid, options.output / "samples.jsonl")
        self._sql_pids = list_children(self._peers[0].pid or 0)
        self._skipped: Counter[str] = Counter()
        self._has_load = True
        self._finished_until_ms = 0
        """The time before which all due tasks and occurrences have finished."""

    async def run(self, system: Z4) -> None:
        """Load the tasks and the schedules, apply the load and the faults, and check the final state."""
        options, ledger = self._options, self._ledger
        # Dead tasks are retained for two weeks by default, so they would accumulate.
        await self._client.namespaces.set(send_message.namespace, dead_retention=RETENTION)
        await self._queries.check_plans()
        far_ahead = Run("z4", system, Plan(options.tasks, burst_tasks=0, steady_s=0))
        far_ahead.ledger = ledger
        async with asyncio.TaskGroup() as group:
            watchers = [group.create_task(self._watch()), group.create_task(self._print_progress())]
            await far_ahead.load()
            await self._writes.create_schedules(options.schedules)
            self._print(f"loaded {options.tasks:,} tasks and {options.schedules:,} schedules")
            if options.duration > options.warm_up:
                await self._writes.fill_key_log()
            await self._apply_load()
            self._print("waiting for the last due tasks")
            end_ms = read_clock_ms()
            while ledger.undelivered or self._finished_until_ms <= end_ms:
                await asyncio.sleep(1)
            await far_ahead.check()
            ledger.counts["waiting tasks on each peer"] = ledger.count(State.WAITING)
            for watcher in watchers:
                watcher.cancel()

    def report(self) -> list[str]:
        """Print the resource use and all counts, and return the problems that they show."""
        options, counts, peak_mb = self._options, self._ledger.counts, self._usage.peak_mb
        problems = self._usage.summarize(options.warm_up.total_seconds())
        print(f"\npeak memory of a peer with its SQL and engine processes: {peak_mb:,.0f} MB")
        print(f"checked: {_format_counts(counts)}")
        print(f"faults: {_format_counts(self._faults.counts)}")
        print(f"retried calls: {_format_counts(self._writes.errors)}")
        print(f"skipped because of a backlog: {_format_counts(self._skipped)}")
        required = {name: counts[name] for name in _REQUIRED_COUNTS} | self._faults.counts
        if missing := [name for name, number in required.items() if not number]:
            problems.append(f"these counts are zero: {', '.join(missing)}")
        if counts["queries that failed without a fault"] > counts["queries"] / 20:
            problems.append("more than 5% of the queries failed without a fault")
        max_mb = (options.max_memory or options.memory_budget or MAX_DEFAULT_BUDGET_BYTES) / 1e6
        if peak_mb > max_mb:
            problems.append(f"a peer used {peak_mb:,.0f} MB, which is more than {max_mb:,.0f} MB")
        return problems

    async def _apply_load(self) -> None:
        """Run the writes, the queries and the faults, and wait for the operations that are in flight."""
        options, writes, queries = self._options, self._writes, self._queries
        duration_s = options.duration.total_seconds()
        async with asyncio.TaskGroup() as group:
            for write, per_second in (
                (writes.change_far_task, options.rate),
                (writes.race_with_delivery, options.rate),
                (writes.create_report, 2),
                (writes.write_key, 1),
            ):
                group.create_task(self._repeat(write, 1 / per_second, per_second * _MAX_BACKLOG_S))
            group.create_task(self._repeat(queries.run_query, 2))
            group.create_task(self._repeat(queries.stop_careless_query, 10))
            group.create_task(self._repeat(queries.compare_search, 15))
            group.create_task(self._repeat(self._count_finished, 30))
            group.create_task(self._repeat(self._usage.sample, _SAMPLE_S))
            max_fault_s = min(_MAX_FAULT_S, duration_s / 30)
            await self._faults.run(duration_s, max_fault_s, options.output / "faults.log")
            self._has_load = False

    async def _repeat(
        self, operation: Callable[[int], Awaitable[None]], interval_s: float, max_in_flight: float = 1
    ) -> None:
        """Start `operation` with a counter at fixed intervals, until the load ends."""
        in_flight: set[int] = set()
        steps = count()

        async def call(step: int) -> None:
            await operation(step)
            in_flight.remove(step)

        async with asyncio.TaskGroup() as group:
            while self._has_load:
                if len(in_flight) < max_in_flight:
                    in_flight.add(step := next(steps))
                    group.create_task(call(step))
                else:
                    self._skipped[operation.__name__.lstrip("_")] += 1
                await asyncio.sleep(interval_s - time.monotonic() % interval_s)

    async def _count_finished(self, step: int) -> None:
        if rows := await self._queries.try_query(step, _COUNT_FINISHED):
            self._usage.record("cluster", finished_tasks=rows[0][0])

    async def _watch(self) -> None:
        """Check the processes and the workers' new attempts every second."""
        with (self._options.output / "attempts.jsonl").open() as attempts:
            rest = ""
            while True:
                self._check_processes()
                *lines, rest = (rest + attempts.read()).split("\n")
                for line in lines:
                    self._ledger.record_attempt(Attempt(*json.loads(line)))
                self._finished_until_ms = self._ledger.check_overdue(read_clock_ms())
                await asyncio.sleep(1)

    def _check_processes(self) -> None:
        for peer in self._peers:
            if peer.pid is not None and not peer.is_running():
                raise CheckFailed(f"{peer.name} exited: see {peer.log}")
        if not all(Path(f"/proc/{pid}").exists() for pid in self._sql_pids):
            raise CheckFailed(f"the SQL process of {self._peers[0].name} exited: see {self._peers[0].log}")
        if any(worker.poll() is not None for worker in self._workers.processes):
            raise CheckFailed("a worker exited: see workers.log")

    async def _print_progress(self) -> None:
        while True:
            await asyncio.sleep(_PROGRESS_S)
            counts = self._ledger.counts
            self._print(
                f"{len(self._ledger):,} tasks created, {counts['finished tasks']:,} finished, "
                f"{counts['moves']:,} moves, {counts['cancellations']:,} cancellations, "
                f"{counts['finished occurrences']:,} occurrences, "
                f"{counts['searches compared with scans']:,} searches, {self._faults.counts.total()} faults. "
                f"Backlog {(read_clock_ms() - self._finished_until_ms) // 1_000} s, "
                f"peak memory {self._usage.peak_mb:,.0f} MB, load average {os.getloadavg()[0]:.1f}"
            )

    def _print(self, text: str) -> None:
        print(f"{time.monotonic() - self._started_s:5.0f} s  {text}", flush=True)


def _format_counts(counts: Mapping[str, int]) -> str:
    return "; ".join(f"{name}: {number:,}" for name, number in sorted(counts.items())) or "none"


def _find_first_error(error: BaseException) -> BaseException:
    return _find_first_error(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error


async def _run(cluster: BridgedCluster, options: argparse.Namespace) -> list[str]:
    """Run the soak until it ends or finds a violation, print the report, and return the problems."""
    os.environ["Z4_ENDPOINT"] = ",".join(peer.service_address for peer in cluster.peers)
    async with run_cluster(cluster) as system, AsyncClient() as client:
        (attempts := options.output / "attempts.jsonl").touch()
        with closing(Workers(attempts, options.output / "workers.log")) as workers:
            run, problems = Soak(cluster, client, workers, options), []
            try:
                await run.run(system)
            except Exception as group:
                traceback.print_exception(error := _find_first_error(group))
                problems.append(f"the run stopped early: {error!r}")
            finally:
                problems += run.report()
    return problems


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=soak.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--duration", type=parse_duration, default="2h", help="duration of the load (default: 2h)")
    add("--tasks", type=int, default=1_000_000, help="number of waiting tasks (default: 1000000)")
    add("--schedules", type=int, default=10_000, help="number of schedules (default: 10000)")
    add(
        "--rate",
        type=float,
        default=10,
        help="changes of waiting tasks per second, and as many new tasks that are due soon (default: 10)",
    )
    add("--seed", type=int, default=random.randrange(10**9), help="seed of the faults (default: random)")
    add(
        "--warm-up",
        type=parse_duration,
        default="30m",
        help="time in which growth is expected; request IDs are stored for 15 minutes (default: 30m)",
    )
    add("--memory-budget", type=parse_size, help="Z4_MEMORY_BUDGET of the peers (default: not set)")
    add("--max-memory", type=parse_size, help="limit for all processes of a peer (default: the budget)")
    add("--output", type=Path, help="new directory for the samples and logs (default: a temporary directory)")
    options = parser.parse_args()
    if options.duration > _MAX_DURATION:
        parser.error(f"--duration: must be at most {_MAX_DURATION}")
    if options.tasks < _MIN_TASKS:
        parser.error(f"--tasks: must be at least {_MIN_TASKS}")
    options.output = (options.output or Path(tempfile.mkdtemp(prefix="z4-soak-"))).absolute()
    if any(options.output.glob("*")):
        parser.error(f"--output: {options.output} is not empty")
    return options


def main() -> int:
    leave_host_network()
    options = _parse_options()
    print(f"--seed {options.seed}, writing samples and logs to {options.output}", flush=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    cluster = BridgedCluster(options.output)
    for peer in cluster.peers:
        peer.environment["Z4_MEMORY_BUDGET"] = str(options.memory_budget or "")
    with secure(cluster.peers, options.output / "security"):
        problems = asyncio.run(_run(cluster, options)) + find_job_failures(cluster.peers)
    print("\n".join(f"FAILED: {problem}" for problem in problems) or "passed")
    if not problems:
        for peer in cluster.peers:
            for name in ("db", "peer"):
                shutil.rmtree(peer.directory / name)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
