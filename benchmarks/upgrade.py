"""Upgrades three peers of the previous release that store many waiting tasks, and restores a backup of them.

The tasks, the load and its checks are those of ``make bench-far-ahead``. The peers are upgraded one at a
time, while tasks are created, moved, canceled, delivered and deleted. The leader is killed when a third of
the tasks are in the search index. Finally, one idle peer restores a backup that the previous release took.

The run fails if a task is lost, changed or early, if a search or a plain scan differs from the confirmed
writes, if no search ran during the indexing, or if searches do not use the index afterward.
"""

from __future__ import annotations

import argparse
import asyncio
import copy
import math
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

import pymysql
import uvloop

from benchmarks.far_ahead.ledger import (
    SEARCHED_CUSTOMERS,
    TASKS_PER_CUSTOMER,
    CheckFailed,
    State,
    format_customer,
)
from benchmarks.far_ahead.on_z4 import Z4, run_cluster
from benchmarks.far_ahead.phases import Plan, Run
from benchmarks.far_ahead.system import Server
from benchmarks.far_ahead.usage import read_disk_mib
from benchmarks.support.releases import CURRENT, Release, prepare_release
from benchmarks.support.report import print_environment
from tests.system.support.peers import info_of
from tests.system.support.releases import LAST
from z4sql.cli.cluster.check import EQUAL, check
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.sql.catalog.help_topics import FIND_TASKS
from z4sql.sql.options import DEFAULT_TIMEOUT_MS
from z4sql.sql.planner.requests import AccessPath

_BEFORE, _DURING, _AFTER = "before", "during", "after"
_FIND: Final = "README's search"
_LIST: Final = "selection by metadata in one namespace"
_SETTINGS: Final = {"Z4_SQL_STATEMENT_TIMEOUT": "10m"}
"""A scan that would time out by default still returns a result to compare, and is counted separately."""
_POLL_S: Final = 0.2
_SEARCH_IDLE_RATIO: Final = 4
"""The pause after a scan, relative to its duration. Scans share the cores with the indexing."""
_SAMPLED_CUSTOMERS: Final = 400
_CUSTOMERS_PER_STATEMENT: Final = 50
"""A number of customers for which SQL always prefers the index to a scan."""
_FIND_MANY: Final = "SELECT unique_key, state, UNIX_TIMESTAMP(deliver_at) FROM recent_tasks WHERE {}"


class Upgrade(Run):
    """The upgrade of one cluster, or the indexing of a restored one."""

    def __init__(self, name: str, system: Z4, cluster: LocalCluster, plan: Plan) -> None:
        super().__init__(name, system, plan)
        self._client = system.client
        self._cluster = cluster
        self._searched = next(peer for peer in cluster.peers if peer.name == system.searched)
        self._search_s: defaultdict[tuple[str, str], list[float]] = defaultdict(list)
        """The durations of the searches, by stage and kind."""

    async def upgrade(self) -> None:
        """Upgrade the peers under load, and kill the leader during the indexing."""
        async with self._measure_disk(), self._run_load():
            await self._search_customer()
            leader = await self._find_leader()
            for peer in sorted(
                self._cluster.peers, key=lambda peer: (peer is leader, peer is not self._searched)
            ):
                await asyncio.to_thread(peer.stop)
                peer.environment |= CURRENT.environment
                peer.start()
                await asyncio.to_thread(self._cluster.wait_ready)
                self._print("upgrade", f"{peer.name} runs this release")
                if peer is self._searched:
                    await self._search_customer()
            async with self._measure_indexing():
                await self._search_while_indexing(self._plan.tasks * 2 // 3)
                await self._kill_leader()
                await self._search_while_indexing(0)
            await self._search_index()
        await self._check_index()
        if await asyncio.to_thread(check, self._searched.service_address, self._plan.timeout_s) != EQUAL:
            raise CheckFailed("the replicas are not known to be equal")

    async def index_backup(self) -> None:
        """Wait until a restored peer has indexed its tasks."""
        async with self._measure_disk():
            async with self._measure_indexing():
                await self._search_while_indexing(0)
            await self._search_index()
        await self._check_index()

    @asynccontextmanager
    async def _run_load(self) -> AsyncIterator[None]:
        """Run the steady load. At the end, wait for its deliveries, and print its latencies."""
        plan, is_over = self._plan, asyncio.Event()
        operations = {
            "create": self._create_far,
            "move": self._move,
            "cancel": self._cancel,
            "create soon": self._create_soon,
        }
        async with self.run_workers():
            await self._load_due_tasks(int(plan.per_second * plan.steady_s), plan.steady_s)
            async with asyncio.TaskGroup() as group:
                for name, operation in operations.items():
                    group.create_task(self._pace(name, operation, plan.per_second, is_over.is_set))
                yield
                is_over.set()
            await self.wait_until_delivered()
        lateness_s = [late_s for values_s in self.ledger.lateness_s.values() for late_s in values_s]
        for name, values_s in (self._latencies_s | {"lateness": lateness_s}).items():
            self._print("load", f"{name}: {_describe_durations(values_s)}")

    @asynccontextmanager
    async def _measure_disk(self) -> AsyncIterator[None]:
        """Sample the disk space of each peer's state and log, and print it at the end."""
        samples: defaultdict[str, list[tuple[float, float]]] = defaultdict(list)

        def sample() -> None:
            for peer in self._cluster.peers:
                state_mib, log_mib = (
                    read_disk_mib(Server(0, peer.directory / one)) for one in ("db", "peer")
                )
                samples[peer.name].append((state_mib, log_mib))

        async def repeat() -> None:
            while True:
                await asyncio.sleep(1)
                await asyncio.to_thread(sample)

        sample()
        async with asyncio.TaskGroup() as group:
            sampler = group.create_task(repeat())
            yield
            sampler.cancel()
        sample()
        for name, rows in samples.items():
            state_mib, log_mib = zip(*rows, strict=True)
            series = {"state": state_mib, "log": log_mib, "both": [*map(sum, rows)]}
            parts = (
                f"{part} {mib[0]:,.0f} / {max(mib):,.0f} / {mib[-1]:,.0f}" for part, mib in series.items()
            )
            self._print("disk", f"{name}, MiB before / at the peak / after: {', '.join(parts)}")

    @asynccontextmanager
    async def _measure_indexing(self) -> AsyncIterator[None]:
        """Wait until the indexing has started. At the end, print its duration."""

        async def watch() -> None:
            await self._wait_for_index(below=1)
            elapsed_s = time.monotonic() - started_s
            self._print(
                "indexing", f"{total:,} tasks took {elapsed_s:,.0f} s, {total / elapsed_s:,.0f} per second"
            )

        total, started_s = await self._wait_for_index(), time.monotonic()
        async with asyncio.TaskGroup() as group:
            group.create_task(watch())
            yield

    async def _kill_leader(self) -> None:
        """Kill the leader, and start it again when another peer has been elected."""
        leader = await self._find_leader()
        self._searched = next(peer for peer in self._cluster.peers if peer is not leader)
        leader.kill()
        successor = await self._find_leader(leader)
        if not (missing := await self._wait_for_index()):
            raise CheckFailed("the indexing finished before the leader changed; increase --tasks")
        self._print(
            "indexing", f"killed {leader.name}; {successor.name} is the leader, {missing:,} tasks left"
        )
        leader.start()

    async def _search_while_indexing(self, remaining: int) -> None:
        """Search periodically, until at most `remaining` tasks are not in the index."""
        missing, search_s, earlier = math.inf, 0.0, len(self._search_s[_DURING, _FIND])
        while (missing := await self._wait_for_index(below=missing)) > remaining:
            if (started_s := time.monotonic()) >= search_s:
                self._print("indexing", f"{missing:,} tasks left")
                await self._search_customer()
                search_s = time.monotonic() + (time.monotonic() - started_s) * _SEARCH_IDLE_RATIO
            await asyncio.sleep(_POLL_S)
        if len(self._search_s[_DURING, _FIND]) == earlier:
            raise CheckFailed("no search started and ended during the indexing; increase --tasks")

    async def _search_index(self) -> None:
        """Search in the complete index, and print the durations of the searches of all stages."""
        for _ in range(SEARCHED_CUSTOMERS):
            await self._search_customer()
        for (stage, kind), values_s in self._search_s.items():
            self._print("search", f"{stage} the indexing, {kind}: {_describe_durations(values_s)}")
            if kind == _FIND and (slow := sum(one_s * 1_000 > DEFAULT_TIMEOUT_MS for one_s in values_s)):
                self._print("search", f"{slow} of them would have timed out with the default settings")

    async def _search_customer(self) -> None:
        """Move a task of a customer that the load does not change, and check the searches for it."""
        number = next(self._searches) % SEARCHED_CUSTOMERS
        # The task may cross the position of the indexing in either direction.
        moved = self.ledger.list_waiting(number)[0]._replace(due_ms=self.ledger.choose_far_due_ms())
        await self._system.move(moved)
        self.ledger.finish_change(moved, State.WAITING)
        customer, tasks, stage = (
            format_customer(number),
            self.ledger.list_waiting(number),
            await self._read_stage(),
        )
        rows, elapsed_s = await self._query(self._searched, FIND_TASKS.format(value=customer))
        found = [(re.findall(r"\d+", arguments), state) for _, arguments, state, _ in rows]
        _compare(f"the search for {customer}", found, [([str(task.number)], "scheduled") for task in tasks])
        await self._record_search(stage, _FIND, elapsed_s)
        if stage != _BEFORE:
            started_s = time.monotonic()
            listed = self._client.list(moved.namespace, metadata={"user_id": customer}, linearizable=True)
            selected = [
                (task.unique_key, round(task.deliver_at.timestamp() * 1_000)) async for task in listed
            ]
            await self._record_search(stage, _LIST, time.monotonic() - started_s)
            expected = [(task.key, task.due_ms) for task in tasks if task.namespace == moved.namespace]
            _compare(f"the selection of {customer}", selected, expected)

    async def _record_search(self, stage: str, kind: str, elapsed_s: float) -> None:
        """Record the duration of a search, unless the `stage` in which it started has ended."""
        if await self._read_stage() == stage:
            self._search_s[stage, kind].append(elapsed_s)
            if stage != _AFTER:
                self._print("search", f"{kind}: {elapsed_s:.1f} s")

    async def _check_index(self) -> None:
        """Compare a plain scan of each peer with the ledger, and its index for a sample of customers."""
        await self.check()
        numbers = self._random.sample(range(len(self.ledger) // TASKS_PER_CUSTOMER), _SAMPLED_CUSTOMERS)
        for peer in self._cluster.peers:
            await self._require_index(peer, FIND_TASKS.format(value=format_customer(0)))
            for start in range(0, len(numbers), _CUSTOMERS_PER_STATEMENT):
                some = numbers[start : start + _CUSTOMERS_PER_STATEMENT]
                conditions = (f"'{format_customer(number)}' MEMBER OF (keywords)" for number in some)
                rows, _ = await self._query(peer, statement := _FIND_MANY.format(" OR ".join(conditions)))
                found = [(key, round(due_s * 1_000)) for key, state, due_s in rows if state == "scheduled"]
                tasks = [task for number in some for task in self.ledger.list_waiting(number)]
                _compare(f"the index of {peer.name}", found, [(task.key, task.due_ms) for task in tasks])
            await self._require_index(peer, statement)
        self._print(
            "check", f"each peer's index finds exactly the waiting tasks of {len(numbers):,} customers"
        )

    async def _require_index(self, peer: PeerProcess, statement: str) -> None:
        ((plan,),), _ = await self._query(peer, f"EXPLAIN ANALYZE {statement}")
        if not re.search(f"-> used: .*{AccessPath.SEARCH_INDEX}", plan):
            raise CheckFailed(f"{peer.name} does not use the index:\n{plan}")

    async def _query(self, peer: PeerProcess, statement: str) -> tuple[Sequence[Any], float]:
        """Return the rows of a linearizable query, and its duration without the time to connect."""

        def run() -> tuple[Sequence[Any], float]:
            self._cluster.wait_sql(peer)
            with pymysql.connect(
                host="127.0.0.1", port=peer.ports.sql, user="root", database="z4"
            ) as connection:
                cursor = connection.cursor()
                cursor.execute("SET SESSION z4_consistency = 'linearizable'")
                started_s = time.monotonic()
                cursor.execute(statement)
                return cursor.fetchall(), time.monotonic() - started_s

        return await asyncio.to_thread(run)

    async def _find_leader(self, former: PeerProcess | None = None) -> PeerProcess:
        """Wait until the searched peer reports a leader other than `former`, and return it."""
        async with asyncio.timeout(self._plan.timeout_s):
            while True:
                info = await asyncio.to_thread(info_of, self._searched)
                for peer in self._cluster.peers:
                    if info and peer.name == info.leader_id and peer is not former:
                        return peer
                await asyncio.sleep(_POLL_S)

    async def _read_stage(self) -> str:
        missing = await self._count_missing()
        return _BEFORE if missing is None else _DURING if missing else _AFTER

    async def _count_missing(self) -> int | None:
        """Return the number of tasks that the searched peer's index lacks, or None if it has no index."""
        async with asyncio.timeout(self._plan.timeout_s):
            while not (info := await asyncio.to_thread(info_of, self._searched)):
                await asyncio.sleep(_POLL_S)
        return info.search_index.missing_tasks if info.HasField("search_index") else None

    async def _wait_for_index(self, below: float = math.inf) -> int:
        """Wait until the index exists and lacks fewer tasks than `below`, and return their number.

        Raises:
            CheckFailed: The indexing makes no progress.
        """
        previous, progress_s = None, time.monotonic()
        while (missing := await self._count_missing()) is None or missing >= below:
            if missing != previous:
                previous, progress_s = missing, time.monotonic()
            elif time.monotonic() - progress_s > self._plan.timeout_s:
                raise CheckFailed(f"the indexing has stopped with {missing} tasks left")
            await asyncio.sleep(_POLL_S)
        return missing


def _compare(subject: str, found: Sequence[Any], expected: Sequence[Any]) -> None:
    if sorted(found) != sorted(expected):
        raise CheckFailed(f"{subject} returned {sorted(found)} instead of {sorted(expected)}")


def _describe_durations(values_s: Sequence[float]) -> str:
    median_s = statistics.median(values_s)
    return f"{len(values_s):,} times, median {median_s:.3f} s, max {max(values_s):.3f} s"


async def _run_program(release: Release, program: str, *arguments: str | Path) -> None:
    command = [sys.executable, "-m", f"z4sql.cli.{program}", *map(str, arguments)]
    await asyncio.to_thread(subprocess.run, command, env=os.environ | release.environment, check=True)


async def _run(plan: Plan, directory: Path) -> None:
    previous, backup = prepare_release(LAST), directory / "backup"
    cluster = LocalCluster(directory / "upgraded", free_ports(3))
    for peer in cluster.peers:
        peer.environment |= previous.environment | _SETTINGS
    async with run_cluster(cluster) as system:
        run = Upgrade("upgraded", system, cluster, plan)
        await run.load()
        await _run_program(previous, "z4t", "-t", cluster.peers[0].service_address, "backup", backup)
        backed_up = copy.deepcopy(run.ledger)
        await run.upgrade()
    cluster = LocalCluster(directory / "restored", free_ports(1))
    cluster.peers[0].environment |= _SETTINGS
    state, log = (cluster.peers[0].directory / name for name in ("db", "peer"))
    await _run_program(CURRENT, "z4", "restore", backup, "--db-data-dir", state, "--peer-data-dir", log)
    async with run_cluster(cluster) as system:
        run = Upgrade("restored", system, cluster, plan)
        run.ledger = backed_up
        await run.index_backup()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--tasks", type=int, default=1_000_000, help="number of tasks to load (default: %(default)s)")
    add("--rate", type=float, default=10, help="operations of each kind per second (default: %(default)s)")
    add("--seed", type=int, default=0, help="seed of the times and the changes (default: %(default)s)")
    options = parser.parse_args()
    # Tasks that the previous release has stored fall due for this long, which reaches into the indexing.
    due_s = 20 + options.tasks / 10_000
    plan = Plan(options.tasks, 0, due_s, options.rate, options.seed)
    print_environment()
    with tempfile.TemporaryDirectory(prefix="z4-bench-") as directory:
        uvloop.run(_run(plan, Path(directory)))
    print("All checks have passed.")


if __name__ == "__main__":
    main()
