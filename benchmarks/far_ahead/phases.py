"""The phases of the benchmark, which are the same for each system."""

from __future__ import annotations

import asyncio
import math
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Final

from benchmarks.far_ahead.ledger import (
    NAMESPACES,
    SEARCHED_CUSTOMERS,
    TASKS_PER_CUSTOMER,
    CheckFailed,
    Ledger,
    State,
    format_customer,
    read_clock_ms,
)
from benchmarks.far_ahead.system import SearchFailed, System
from benchmarks.far_ahead.usage import is_idle, read_cpu_s, read_disk_mib, read_memory_mib
from benchmarks.report import Report, describe_latencies

_BURST: Final = "newsletter"
_LIGHT: Final = "password_resets"
_ALL_NAMESPACES: Final = (*NAMESPACES, _BURST, _LIGHT)
_BATCH_TASKS: Final = 1_000
_BATCH_CALLERS: Final = 4
_PACED_CALLERS: Final = 16
_LIGHT_PER_SECOND: Final = 10
_SOON_MS: Final = 1_000
_SEARCH_PAUSE_S: Final = 5.0
_MAX_QUIET_S: Final = 25
_MAX_INDEX_S: Final = 1_800.0
_MAX_START_S: Final = 1_800.0
_SAMPLE_S: Final = 30.0

Figures = dict[str, float]


@dataclass(frozen=True)
class Plan:
    """The size of a run.

    Attributes:
        tasks: The number of tasks to load.
        burst_tasks: The number of tasks that fall due at one instant.
        steady_s: The duration of the steady load.
        per_second: The rate of each kind of operation in the steady load.
        lost_after_s: How long to wait for the next due task before it counts as lost. The default exceeds
            the duration of a lease.
    """

    tasks: int
    burst_tasks: int
    steady_s: float
    per_second: float = 50.0
    seed: int = 0
    lost_after_s: float = 330.0

    @property
    def retention_s(self) -> int:
        return max(1, min(60, int(self.steady_s / 4)))


class Run:
    """One run of the phases on one system. Each phase returns its figures."""

    def __init__(self, system: System, plan: Plan) -> None:
        self.ledger = Ledger(plan.seed)
        self._system = system
        self._plan = plan
        self._started_s = time.monotonic()
        self._load_per_second = math.nan
        self._searches = count()

    async def run_all(self, report: Report) -> None:
        """Run all phases, and print and record the figures of each when it ends."""
        phases = (self.load, self.search, self.steady, self.burst, self.restart, self.join)
        async with self.run_workers():
            for phase in phases:
                figures = await phase() | await self._sample_usage()
                report.record(phase.__name__, self._system.name, figures)
                self._print(phase.__name__, _format_figures(figures))
            await self.check()

    @asynccontextmanager
    async def run_workers(self) -> AsyncIterator[None]:
        """Run a worker for each namespace, retention, and a periodic report of memory and disk usage."""
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(self._system.retain(_ALL_NAMESPACES, self._plan.retention_s)),
                group.create_task(self._sample_periodically()),
            ]
            for namespace in _ALL_NAMESPACES:
                on_delivery = partial(self.ledger.record_delivery, namespace)
                tasks.append(group.create_task(self._system.work(namespace, on_delivery)))
            yield
            for task in tasks:
                task.cancel()

    async def load(self) -> Figures:
        total, started_s, cpu_s = self._plan.tasks, time.monotonic(), self._read_cpu_s()
        await self._create_batches(total, self.ledger.choose_far_due_ms)
        self._load_per_second = total / (time.monotonic() - started_s)
        cpu_us = (self._read_cpu_s() - cpu_s) / total * 1e6
        return {"Tasks per second": self._load_per_second, "CPU per task with the client, us": cpu_us}

    async def search(self) -> Figures:
        """Search immediately after the load, and again when background work such as indexing has ended."""
        started_s = searched_s = time.monotonic()
        first_s, first_day_s = await self._search()
        # z4 pauses between the steps of indexing, for longer if the steps are large.
        quiet_s, min_quiet_s = 0, min(2 + self._plan.tasks // 20_000, _MAX_QUIET_S)
        while quiet_s < min_quiet_s:
            quiet_s = quiet_s + 1 if await is_idle(self._system.list_servers().values(), 1) else 0
            if time.monotonic() - started_s > _MAX_INDEX_S:
                self._print("search", f"the servers are still busy after {_MAX_INDEX_S:.0f} s")
                break
            if time.monotonic() - searched_s > 4 * _SAMPLE_S:
                self._print("search", f"finding a customer takes {(await self._search())[0]:.1f} s")
                searched_s = time.monotonic()
        idle_s = time.monotonic() - started_s - quiet_s
        found_s, day_s = zip(*[await self._search() for _ in range(5)], strict=True)
        return {
            "First search for a customer, ms": first_s * 1_000,
            "First search in the next day, ms": first_day_s * 1_000,
            "Until idle, ms": idle_s * 1_000,
            "Search for a customer, ms": statistics.median(found_s) * 1_000,
            "Search in the next day, ms": statistics.median(day_s) * 1_000,
        }

    async def steady(self) -> Figures:
        plan, started_s, cpu_s = self._plan, time.monotonic(), self._read_cpu_s()
        end_s = started_s + plan.steady_s
        self.ledger.lateness_s.clear()

        def is_over() -> bool:
            return time.monotonic() >= end_s

        operations = (self._create_far, self._move, self._cancel, self._create_soon)
        paced = asyncio.gather(*(_pace(one, plan.per_second, is_over) for one in operations))
        (found_s, day_s), (create_s, move_s, cancel_s, _) = await asyncio.gather(
            self._search_until(end_s), paced
        )
        elapsed_s = time.monotonic() - started_s
        cores = (self._read_cpu_s() - cpu_s) / elapsed_s
        await self.wait_until_delivered()
        lateness_s = [late_s for one in self.ledger.lateness_s.values() for late_s in one]
        finished = len(cancel_s) + len(lateness_s)
        retained = await self._count_finished()
        self._print("steady", f"retention has left {retained:,.0f} of {finished:,} finished tasks")
        return {
            "Moves per second": len(move_s) / max(elapsed_s, plan.steady_s),
            **describe_latencies("Create", create_s, 50, 99),
            **describe_latencies("Move", move_s, 50, 99),
            **describe_latencies("Cancel", cancel_s, 50, 99),
            **describe_latencies("Lateness", lateness_s, 50, 99),
            **describe_latencies("Search for a customer", found_s, 50, 100),
            **describe_latencies("Search in the next day", day_s, 50),
            "CPU with the client, % of a core": cores * 100,
        }

    async def burst(self) -> Figures:
        total = self._plan.burst_tasks
        lead_s = 1 + 1.5 * total / self._load_per_second
        due_ms = read_clock_ms() + int(lead_s * 1_000)
        await self._create_batches(total, lambda: due_ms, _BURST)
        if (wait_ms := due_ms - read_clock_ms()) < 0:
            self._print("burst", f"creating the tasks ended {-wait_ms:,} ms late, which the figures include")
        await asyncio.sleep(wait_ms / 1_000)
        delivered = asyncio.create_task(self.wait_until_delivered(set(self.ledger.undelivered)))
        await _pace(partial(self._create_soon, _LIGHT, 0), _LIGHT_PER_SECOND, delivered.done)
        await delivered
        await self.wait_until_delivered()
        lateness_s = self.ledger.lateness_s
        return {
            "Tasks per second": total / max(lateness_s[_BURST]),
            "Last delivery, ms": max(lateness_s[_BURST]) * 1_000,
            **describe_latencies("Other namespace's lateness", lateness_s.get(_LIGHT, []), 50, 100),
        }

    async def restart(self) -> Figures:
        self.ledger.lateness_s.clear()
        await self._create_batches(100, lambda: read_clock_ms() + _SOON_MS // 2, _LIGHT)
        ready_s = await _time(asyncio.wait_for(self._system.restart(), _MAX_START_S))
        await self.wait_until_delivered()
        return {
            "Until ready, ms": ready_s * 1_000,
            **describe_latencies("Lateness", self.ledger.lateness_s[_LIGHT], 100),
        }

    async def join(self) -> Figures:
        return {"Until ready, ms": await _time(asyncio.wait_for(self._system.join(), _MAX_START_S)) * 1_000}

    async def check(self) -> None:
        """Raise `CheckFailed` unless every server stores exactly the waiting tasks, with their due times."""
        servers, waiting = list(self._system.list_servers()), 0
        for due_s, expected in self.ledger.summarize():
            found = await asyncio.gather(*(self._system.summarize(server, due_s) for server in servers))
            for server, summary in zip(servers, found, strict=True):
                if summary != expected:
                    raise CheckFailed(f"{server} has {summary} instead of {expected} in {due_s}")
            waiting += expected.tasks
        self._print(
            "check",
            f"each of {len(servers)} servers has all {waiting:,} waiting tasks. Every due task was "
            f"delivered, none early, and {self.ledger.redeliveries:,} again",
        )

    async def wait_until_delivered(self, numbers: set[int] | None = None) -> None:
        """Wait for the tasks with these `numbers` (default: all that fall due during the run).

        Raises:
            CheckFailed: The deliveries have stopped before that.
        """
        undelivered = self.ledger.undelivered
        pending = sorted(undelivered if numbers is None else numbers, reverse=True)
        progress_s = time.monotonic()
        while pending:
            if pending[-1] not in undelivered:
                pending.pop()
                progress_s = time.monotonic()
            elif time.monotonic() - progress_s > self._plan.lost_after_s:
                raise CheckFailed(f"{len(undelivered):,} due tasks are lost, including number {pending[-1]}")
            else:
                await asyncio.sleep(0.05)

    async def _create_batches(
        self, total: int, choose_due_ms: Callable[[], int], namespace: str = ""
    ) -> None:
        sizes = (min(_BATCH_TASKS, total - start) for start in range(0, total, _BATCH_TASKS))

        async def create() -> None:
            for size in sizes:
                await self._system.create([self.ledger.add(choose_due_ms(), namespace) for _ in range(size)])

        await asyncio.gather(*(create() for _ in range(_BATCH_CALLERS)))

    async def _create_far(self) -> None:
        await self._system.create([self.ledger.add(self.ledger.choose_far_due_ms())])

    async def _create_soon(self, namespace: str = "", delay_ms: int = _SOON_MS) -> None:
        await self._system.create([self.ledger.add(read_clock_ms() + delay_ms, namespace)])

    async def _move(self) -> None:
        task = self.ledger.start_change(self._plan.tasks)._replace(due_ms=self.ledger.choose_far_due_ms())
        await self._system.move(task)
        self.ledger.finish_change(task, State.WAITING)

    async def _cancel(self) -> None:
        task = self.ledger.start_change(self._plan.tasks)
        await self._system.cancel(task)
        self.ledger.finish_change(task, State.CANCELED)

    async def _search(self) -> tuple[float, float]:
        """Run the README's statements, and return their durations. That of a failed one is infinite."""
        customer = format_customer(next(self._searches) % SEARCHED_CUSTOMERS)
        found_s = day_s = math.inf
        try:
            day_s = await _time(self._system.find_next_day(NAMESPACES[0], customer))
            started_s = time.monotonic()
            if (found := await self._system.find_customer(customer)) != TASKS_PER_CUSTOMER:
                raise CheckFailed(f"the search found {found} of {TASKS_PER_CUSTOMER} tasks of {customer}")
            found_s = time.monotonic() - started_s
        except SearchFailed as error:
            self._print("search", f"failed: {error}")
        return found_s, day_s

    async def _search_until(self, end_s: float) -> tuple[list[float], list[float]]:
        found_s, day_s, printed, printed_s = [], [], 0, time.monotonic()
        while time.monotonic() < end_s:
            durations_s = await self._search()
            found_s.append(durations_s[0])
            day_s.append(durations_s[1])
            if time.monotonic() - printed_s > 2 * _SAMPLE_S:
                self._print(
                    "steady", _format_figures(describe_latencies("Search", found_s[printed:], 50, 100))
                )
                printed, printed_s = len(found_s), time.monotonic()
            await asyncio.sleep(min(_SEARCH_PAUSE_S, end_s - time.monotonic()))
        return found_s, day_s

    async def _count_finished(self) -> float:
        try:
            return await self._system.count_finished()
        except SearchFailed as error:
            self._print("steady", f"cannot count the finished tasks: {error}")
            return math.nan

    async def _sample_periodically(self) -> None:
        while True:
            await asyncio.sleep(_SAMPLE_S)
            await self._sample_usage()

    async def _sample_usage(self) -> Figures:
        """Print the memory and disk usage of each server, and return that of the largest."""
        servers = self._system.list_servers()
        usage = await asyncio.to_thread(
            lambda: {name: (read_memory_mib(one), read_disk_mib(one)) for name, one in servers.items()}
        )
        parts = (f"{name} {memory:,.0f} / {disk:,.0f}" for name, (memory, disk) in usage.items())
        self._print("usage", f"{len(self.ledger):,} tasks created. Memory / disk in MiB: {', '.join(parts)}")
        memory_mib, disk_mib = map(max, zip(*usage.values(), strict=True))
        return {"Largest server's memory, MiB": memory_mib, "Largest server's disk, MiB": disk_mib}

    def _read_cpu_s(self) -> float:
        return read_cpu_s(self._system.list_servers().values()) + time.process_time()

    def _print(self, phase: str, text: str) -> None:
        elapsed_s = time.monotonic() - self._started_s
        print(f"{self._system.name:<10} {elapsed_s:5.0f} s  {phase:<8}{text}", flush=True)


def _format_figures(figures: Mapping[str, float]) -> str:
    return "; ".join(f"{name}: {value:,.1f}" for name, value in figures.items())


async def _time(operation: Awaitable[object]) -> float:
    started_s = time.monotonic()
    await operation
    return time.monotonic() - started_s


async def _pace(
    operation: Callable[[], Awaitable[None]], per_second: float, is_over: Callable[[], bool]
) -> list[float]:
    """Run `operation` at a fixed rate, and return its latencies.

    A latency counts from the planned start, so it includes the wait for a caller if the system falls behind.
    """
    first_s, latencies_s = time.monotonic(), list[float]()
    planned = (first_s + number / per_second for number in count())

    async def call() -> None:
        for planned_s in planned:
            await asyncio.sleep(planned_s - time.monotonic())
            if is_over():
                return
            await operation()
            latencies_s.append(time.monotonic() - planned_s)

    await asyncio.gather(*(call() for _ in range(_PACED_CALLERS)))
    return latencies_s
