"""The phases of the benchmark, which are the same for each system."""

import asyncio
import math
import random
import statistics
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, chain, count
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
from benchmarks.support.report import Report, describe_latencies

_BURST: Final = "newsletter"
_LIGHT: Final = "password_resets"
_BACKFILL: Final = "clinic"
_MAX_BACKFILL_TASKS: Final = 50_000
_BATCH_TASKS: Final = 1_000
_BATCH_CALLERS: Final = 4
_MAX_BACKLOG_S: Final = 5.0
"""How many seconds' worth of one kind of operation may be in flight. Further ones are dropped."""
_MAX_WRITE_MS: Final = 250
"""The time within which 99% of the writes must finish at a rate that a system sustains."""
_MAX_CAPACITY_STEPS: Final = 12
_OPERATIONS_PER_RATE: Final = 6
"""The steady load has two creates, a move, a cancellation and two deliveries for each unit of its rate."""
_IDLE_CREATES: Final = 50
_IDLE_PAUSE_S: Final = 0.02
_LIGHT_PER_SECOND: Final = 10
_SOON_MS: Final = 1_000
_SEARCH_PAUSE_S: Final = 5.0
_MAX_QUIET_S: Final = 25
_SAMPLE_S: Final = 30.0
_MINUTE_S: Final = 60.0
_AGED_MINUTE: Final = 6
"""The first minute in which a full lease duration of acknowledged leases has accumulated."""
_FIND: Final = "Search for a customer"
_NEXT_DAY: Final = "Search in the next day"

PHASES: Final = ("search", "steady", "burst", "backfill", "capacity", "restart", "join")
"""The methods of `Run` that follow the phase ``load``, in their order."""

CAPACITY_STEPS: Final = "capacity steps"
"""The load under which a report has one sample for each rate that the phase ``capacity`` has tried."""

Figures = dict[str, float]


@dataclass(frozen=True)
class Plan:
    """The size of a run.

    Attributes:
        tasks: The number of tasks to load.
        burst_tasks: The number of tasks that fall due at one instant.
        steady_s: The duration of the steady load.
        per_second: The rate of each kind of operation in the steady load, and of loaded tasks falling due.
        lost_after_s: How long to wait for the next due task before it counts as lost. The default exceeds
            the duration of a lease.
        step_s: The duration of each rate in the search for the capacity.
    """

    tasks: int
    burst_tasks: int
    steady_s: float
    per_second: float = 50.0
    seed: int = 0
    lost_after_s: float = 330.0
    step_s: float = 20.0

    @property
    def retention_s(self) -> int:
        return max(1, min(60, int(self.steady_s / 4)))

    @property
    def timeout_s(self) -> float:
        """How long to wait for a server to start, or for its background work to end."""
        return max(120, self.tasks / 5_000)


class Run:
    """One run of the phases on one system. Each phase returns its figures."""

    def __init__(self, name: str, system: System, plan: Plan) -> None:
        self._name = name
        self.ledger = Ledger(plan.seed)
        self._system = system
        self._plan = plan
        self._started_s = time.monotonic()
        self._load_per_second = math.nan
        self._searches = count()
        self._random = random.Random(plan.seed)
        self._latencies_s: defaultdict[str, list[float]] = defaultdict(list)
        """The latencies of the current minute, by operation."""
        self._peak_usage: Figures = {}
        """The highest memory and disk usage that was sampled in the current phase."""
        self._capacity_steps: list[Figures] = []
        """The figures of each rate that the phase ``capacity`` has tried."""

    async def run_all(self, report: Report, names: Collection[str] = PHASES) -> None:
        """Load the tasks and run the phases `names`. Print and record the figures of each when it ends."""
        phases = [self.load, *(getattr(self, name) for name in PHASES if name in names)]
        async with self.run_workers():
            for phase in phases:
                self._peak_usage = {}
                figures = await phase() | await self._sample_usage()
                report.record(phase.__name__, self._name, figures)
                self._print(phase.__name__, _format_figures(figures))
            for step in self._capacity_steps:
                report.record(CAPACITY_STEPS, self._name, step)
            await self.check()

    @asynccontextmanager
    async def run_workers(self) -> AsyncIterator[None]:
        """Run a worker for each namespace, retention, and a periodic report of memory and disk usage."""
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(self._system.retain(NAMESPACES, self._plan.retention_s)),
                group.create_task(self._sample_periodically()),
            ]
            for namespace in (*NAMESPACES, _BURST, _LIGHT):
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
        """Search immediately after the load. When background work has ended, search and create singly."""
        first = await self._search_first()
        idle_s = await self._wait_until_idle()
        found_s, day_s = zip(*[await self._search() for _ in range(9)], strict=True)
        created_s = []
        for _ in range(_IDLE_CREATES):
            await asyncio.sleep(_IDLE_PAUSE_S)
            created_s.append(await _time(self._create_far()))
        return first | {
            "Until idle, ms": idle_s * 1_000,
            f"{_FIND}, ms": statistics.median(found_s) * 1_000,
            f"{_NEXT_DAY}, ms": statistics.median(day_s) * 1_000,
            "Create, ms": statistics.median(created_s) * 1_000,
        }

    async def steady(self) -> Figures:
        plan = self._plan
        await self._load_due_tasks(int(plan.per_second * plan.steady_s), plan.steady_s)
        leader = self._system.list_servers()[await self._system.find_leader()]
        started_s, cpu_s, leader_cpu_s = time.monotonic(), self._read_cpu_s(), read_cpu_s([leader])
        minutes: list[Figures] = []
        all_s: defaultdict[str, list[float]] = defaultdict(list)
        async with asyncio.TaskGroup() as group:
            writes = group.create_task(self._apply_load(plan.per_second, started_s + plan.steady_s))
            for minute in range(1, math.ceil(plan.steady_s / _MINUTE_S)):
                await asyncio.sleep(started_s + minute * _MINUTE_S - time.monotonic())
                minutes.append(self._finish_minute(minute, all_s))
        elapsed_s = time.monotonic() - started_s
        cores = (self._read_cpu_s() - cpu_s) / elapsed_s
        await self.wait_until_delivered()
        leader_cpu_s = read_cpu_s([leader]) - leader_cpu_s
        minutes.append(self._finish_minute(len(minutes) + 1, all_s))
        operations = sum(sum(map(math.isfinite, all_s[name])) for name in (*writes.result(), "Lateness"))
        cancels = sum(map(math.isfinite, all_s["Cancel"]))
        finished, retained = cancels + len(all_s["Lateness"]), await self._count_finished()
        self._print("steady", f"retention has left {retained:,.0f} of {finished:,} finished tasks")
        figures = {
            "Operations per second": operations / max(elapsed_s, plan.steady_s),
            **_describe_steady_load(all_s),
            "CPU with the client, % of a core": cores * 100,
            "Leader's CPU per operation, us": leader_cpu_s / operations * 1e6,
        }
        if len(minutes) >= _AGED_MINUTE:
            for name in ("Create", "Lateness", _FIND):
                first_ms, aged_ms = (minutes[at][f"{name} p50, ms"] for at in (0, _AGED_MINUTE - 1))
                figures[f"{name} p50 in minute {_AGED_MINUTE}, % of minute 1"] = (
                    100 * aged_ms / (first_ms or math.nan)
                )
        return figures

    async def burst(self) -> Figures:
        total = self._plan.burst_tasks
        await self._load_due_tasks(total, 0, _BURST)
        delivered = asyncio.create_task(self.wait_until_delivered(set(self.ledger.undelivered)))
        await self._pace(
            "Create now", partial(self._create_soon, _LIGHT, 0), _LIGHT_PER_SECOND, delivered.done
        )
        await delivered
        await self.wait_until_delivered()
        lateness_s = self.ledger.lateness_s
        return {
            "Tasks per second": total / max(lateness_s[_BURST]),
            "Last delivery, ms": max(lateness_s[_BURST]) * 1_000,
            **describe_latencies("Other namespace's lateness", lateness_s.get(_LIGHT, []), 50, 100),
        }

    async def backfill(self) -> Figures:
        ledger, started_s = self.ledger, time.monotonic()
        batches = math.ceil(min(self._plan.tasks / 10, _MAX_BACKFILL_TASKS) / _BATCH_TASKS)
        for _ in range(batches):
            await self._system.backfill(
                [ledger.add(ledger.choose_far_due_ms(), _BACKFILL) for _ in range(_BATCH_TASKS)]
            )
        return {"Tasks per second": batches * _BATCH_TASKS / (time.monotonic() - started_s)}

    async def capacity(self) -> Figures:
        per_second = await find_capacity(self._sustains, self._plan.per_second)
        return {"Operations per second": per_second * _OPERATIONS_PER_RATE}

    async def restart(self) -> Figures:
        self.ledger.lateness_s.clear()
        await self._create_batches(100, lambda: read_clock_ms() + _SOON_MS // 2, _LIGHT)
        ready_s = await _time(asyncio.wait_for(self._system.restart(), self._plan.timeout_s))
        first = await self._search_first()
        await self.wait_until_delivered()
        return {
            "Until ready, ms": ready_s * 1_000,
            **first,
            **describe_latencies("Lateness", self.ledger.lateness_s[_LIGHT], 100),
        }

    async def join(self) -> Figures:
        await self._wait_until_idle()
        return {
            "Until ready, ms": await _time(asyncio.wait_for(self._system.join(), self._plan.timeout_s))
            * 1_000
        }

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

    async def _wait_until_idle(self) -> float:
        """Wait until the servers' background work has ended, and return its duration."""
        # Background work pauses between its steps, for longer if the steps are large.
        quiet_s, min_quiet_s = 0, min(1 + self._plan.tasks // 200_000, _MAX_QUIET_S)
        started_s = time.monotonic()
        while quiet_s < min_quiet_s:
            quiet_s = quiet_s + 1 if await is_idle(self._system.list_servers().values(), 1) else 0
            if time.monotonic() - started_s > self._plan.timeout_s:
                self._print("idle", f"the servers are still busy after {self._plan.timeout_s:.0f} s")
                break
        return max(time.monotonic() - started_s - quiet_s, 0)

    async def _load_due_tasks(self, total: int, span_s: float, namespace: str = "") -> None:
        """Create tasks that fall due at random times in the `span_s` after this method returns."""
        first_ms = read_clock_ms() + int((1 + 1.5 * total / self._load_per_second) * 1_000)
        await self._create_batches(
            total, lambda: first_ms + int(self._random.uniform(0, span_s) * 1_000), namespace
        )
        if (wait_ms := first_ms - read_clock_ms()) < 0:
            self._print("load", f"creating the tasks ended {-wait_ms:,} ms late, which the figures include")
        await asyncio.sleep(wait_ms / 1_000)

    async def _sustains(self, per_second: float) -> bool:
        """Run the steady load at another rate, and return True if 99% of its writes were quick enough."""
        plan, ledger = self._plan, self.ledger
        if ledger.count(State.CANCELED) + per_second * (plan.step_s + 2 * _MAX_BACKLOG_S) > 0.75 * plan.tasks:
            raise CheckFailed(
                f"too few tasks are left to cancel {per_second:.0f} per second; increase --tasks"
            )
        await self._load_due_tasks(int(per_second * plan.step_s), plan.step_s)
        self._latencies_s.clear()
        ledger.lateness_s.clear()
        names = await self._apply_load(per_second, time.monotonic() + plan.step_s)
        await self.wait_until_delivered()
        writes_s = [one for name in names for one in self._latencies_s[name]]
        figures = describe_latencies("Write", writes_s, 50, 99)
        for name in ("Create", "Move"):
            figures |= describe_latencies(name, self._latencies_s[name], 50)
        figures |= describe_latencies("Lateness", list(chain(*ledger.lateness_s.values())), 50)
        self._print("capacity", f"{per_second:.0f} per second: {_format_figures(figures)}")
        self._capacity_steps.append({"Operations per second": per_second * _OPERATIONS_PER_RATE} | figures)
        return figures["Write p99, ms"] <= _MAX_WRITE_MS

    async def _apply_load(self, per_second: float, end_s: float) -> list[str]:
        """Run the writes and the searches of the steady load, and return the names of the writes."""
        writes: dict[str, Callable[[], Awaitable[None]]] = {
            "Create": self._create_far,
            "Move": self._move,
            "Cancel": self._cancel,
            "Create soon": self._create_soon,
        }
        async with asyncio.TaskGroup() as group:
            group.create_task(self._search_until(end_s))
            for name, write in writes.items():
                group.create_task(self._pace(name, write, per_second, lambda: time.monotonic() >= end_s))
        return list(writes)

    async def _pace(
        self,
        name: str,
        operation: Callable[[], Awaitable[None]],
        per_second: float,
        is_over: Callable[[], bool],
    ) -> None:
        """Run `operation` with Poisson arrivals, and record its latencies under `name`.

        No operation waits for another one, and its latency counts from its planned start. The latency of a
        dropped operation is infinite.
        """
        generator = random.Random(f"{self._plan.seed} {name}")
        planned = accumulate((generator.expovariate(per_second) for _ in count()), initial=time.monotonic())

        in_flight: set[asyncio.Task[None]] = set()

        async def call(planned_s: float) -> None:
            await operation()
            self._latencies_s[name].append(time.monotonic() - planned_s)

        async with asyncio.TaskGroup() as group:
            for planned_s in planned:
                # Sleeping would start only one operation per loop iteration, even if more are overdue.
                if (wait_s := planned_s - time.monotonic()) > 0:
                    await asyncio.sleep(wait_s)
                if is_over():
                    break
                if len(in_flight) >= per_second * _MAX_BACKLOG_S:
                    self._latencies_s[name].append(math.inf)
                else:
                    in_flight.add(task := group.create_task(call(planned_s)))
                    task.add_done_callback(in_flight.discard)

    def _finish_minute(self, minute: int, all_s: defaultdict[str, list[float]]) -> Figures:
        """Print and return the figures of the current minute, and move its latencies to `all_s`."""
        latencies_s, self._latencies_s = self._latencies_s, defaultdict(list)
        for namespace in NAMESPACES:
            latencies_s["Lateness"] += self.ledger.lateness_s.pop(namespace, [])
        for name, values_s in latencies_s.items():
            all_s[name] += values_s
        figures = _describe_steady_load(latencies_s)
        self._print("steady", f"minute {minute}: {_format_figures(figures)}")
        return figures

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
            started_s = time.monotonic()
            if (found := await self._system.find_customer(customer)) != TASKS_PER_CUSTOMER:
                raise CheckFailed(f"the search found {found} of {TASKS_PER_CUSTOMER} tasks of {customer}")
            found_s = time.monotonic() - started_s
            day_s = await _time(self._system.find_next_day(NAMESPACES[0], customer))
        except SearchFailed as error:
            self._print("search", f"failed: {error}")
        return found_s, day_s

    async def _search_first(self) -> Figures:
        """Connect, and measure the time until the first search succeeds, including any failed attempts."""
        connect_s, started_s = await _time(self._system.connect()), time.monotonic()
        while True:
            waited_s = time.monotonic() - started_s
            found_s, _ = await self._search()
            if found_s < math.inf or waited_s > self._plan.timeout_s:
                return {"Connecting, ms": connect_s * 1_000, "First search, ms": (waited_s + found_s) * 1_000}
            await asyncio.sleep(0.1)

    async def _search_until(self, end_s: float) -> None:
        while time.monotonic() < end_s:
            found_s, day_s = await self._search()
            self._latencies_s[_FIND].append(found_s)
            self._latencies_s[_NEXT_DAY].append(day_s)
            await asyncio.sleep(min(_SEARCH_PAUSE_S, end_s - time.monotonic()))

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
        """Print the memory and disk usage of each server, and return the figures of the current phase."""
        servers = self._system.list_servers()
        usage = await asyncio.to_thread(
            lambda: {name: (read_memory_mib(one), read_disk_mib(one)) for name, one in servers.items()}
        )
        parts = (f"{name} {memory:,.0f} / {disk:,.0f}" for name, (memory, disk) in usage.items())
        self._print("usage", f"{len(self.ledger):,} tasks created. Memory / disk in MiB: {', '.join(parts)}")
        memory_mib, disk_mib = map(max, zip(*usage.values(), strict=True))
        for name, mib in (
            ("Searched server's peak memory, MiB", usage[self._system.searched][0]),
            ("Any server's peak memory, MiB", memory_mib),
            ("Peak disk, MiB", disk_mib),
        ):
            self._peak_usage[name] = max(mib, self._peak_usage.get(name, 0))
        return self._peak_usage | {"Final disk, MiB": disk_mib}

    def _read_cpu_s(self) -> float:
        return read_cpu_s(self._system.list_servers().values()) + time.process_time()

    def _print(self, phase: str, text: str) -> None:
        elapsed_s = time.monotonic() - self._started_s
        print(f"{self._name:<11} {elapsed_s:5.0f} s  {phase:<9}{text}", flush=True)


async def find_capacity(sustains: Callable[[float], Awaitable[bool]], per_second: float) -> float:
    """Return the highest rate that a system sustains, to within 6%, or 0 if it sustains none.

    The search starts at `per_second`. It scales the rate by 1.5 until the outcome changes, and then bisects.
    """
    low, high = 0.0, math.inf
    for _ in range(_MAX_CAPACITY_STEPS):
        low, high = (per_second, high) if await sustains(per_second) else (low, per_second)
        if high <= 1.06 * low:
            break
        if high == math.inf:
            per_second = low * 1.5
        elif low:
            per_second = math.sqrt(low * high)
        else:
            per_second = high / 1.5
    return low


def _format_figures(figures: Mapping[str, float]) -> str:
    return "; ".join(f"{name}: {value:,.1f}" for name, value in figures.items())


async def _time(operation: Awaitable[object]) -> float:
    started_s = time.monotonic()
    await operation
    return time.monotonic() - started_s


def _describe_steady_load(latencies_s: Mapping[str, list[float]]) -> Figures:
    figures: Figures = {}
    for name in ("Create", "Move", "Cancel", "Lateness", _FIND, _NEXT_DAY):
        figures |= describe_latencies(name, latencies_s[name], 50, 99)
    return figures
