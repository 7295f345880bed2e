"""Runs the real runner and consumer of a worker against a `DeliveryWorld`, under a virtual clock."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextvars import copy_context
from typing import Any, NamedTuple

from tests.client.virtual_network import Network
from tests.server.delivery.world import DeliveryWorld
from z4sql.client import Task, Worker
from z4sql.client.consumer.consumer import AsyncConsumer
from z4sql.client.consumer.credit import Credit
from z4sql.client.workers.health import HealthMonitor, LoopProbe
from z4sql.client.workers.runner import HandlerRunner
from z4sql.proto import z4_pb2 as pb
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.tables.namespaces import SettingsChange


class Start(NamedTuple):
    at_s: float
    task: Task
    waited_s: float

    @property
    def was_prefetched(self) -> bool:
        # The virtual clock advances slightly in each iteration of the loop.
        return self.waited_s > 0.000_01


class VirtualWorker:
    """A worker whose handler sleeps for the number of seconds in the payload of its task.

    Attributes:
        received: How often each task was delivered, by ID.
        peak_waiting: The largest number of tasks that the worker held in addition to its slots.
    """

    def __init__(self, world: DeliveryWorld, namespaces: Sequence[str] = ("n*",), **options: Any) -> None:
        self.starts: list[Start] = []
        self.received = Counter[str]()
        self.peak_waiting = 0
        self._world = world
        self._received_s: dict[str, float] = {}

        worker = Worker("127.0.0.1:1")
        worker.handler(namespaces, **options)(self._handle)
        (self._registration,) = worker._registrations

        self.network: Any = Network(world)
        start = pb.ConsumeStart(namespaces=namespaces, report_start=True)
        size = self._registration.concurrency + (self._registration.prefetch or 0)
        self._consumer = AsyncConsumer(self.network, start, Credit(size, self._registration.limit), 10)
        self._serving = asyncio.create_task(self._serve())

    @property
    def waiting_ids(self) -> list[str]:
        """The IDs of the tasks that the worker holds and has not started."""
        leases = self._consumer._leases
        unstarted = [token for token in leases.open if not leases.outbox.has_started(token)]
        return [leases.open[token].task.id for token in sorted(unstarted)]

    def find_start_s(self, task_id: str) -> float | None:
        return next((start.at_s for start in self.starts if start.task.id == task_id), None)

    async def _serve(self) -> None:
        leases = self._consumer._leases
        add = leases.add

        def record_and_add(message: pb.Delivery, now_s: float) -> Any:
            self.received[message.task.id] += 1
            self._received_s[message.task.id] = now_s
            self.peak_waiting = max(self.peak_waiting, len(leases.open) + 1 - self._registration.concurrency)
            return add(message, now_s)

        leases.add = record_and_add  # type: ignore[method-assign]
        await self._consumer.__aenter__()

        health = HealthMonitor(LoopProbe(self._world.loop), max_abandoned=0, stall_s=30)
        runner = HandlerRunner(
            self._registration,
            self._consumer,
            health=health,
            context=copy_context(),
            processes=None,
            cleanup_s=1,
        )
        await runner.serve()

    async def _handle(self, task: Task) -> None:
        now_s = self._world.loop.time()
        self.starts.append(Start(now_s, task, waited_s=now_s - self._received_s[task.id]))
        await asyncio.sleep(float(task.payload))


def build_tasks(count: int, run_s: float, namespace: str = "n", **options: Any) -> list[NewTask]:
    return [NewTask(namespace, payload=str(run_s).encode(), **options)] * count


async def set_rate_limit(world: DeliveryWorld, kind: str, namespace: str, rate_per_s: float) -> None:
    """Set a rate limit that applies to the tasks with the limit key ``slow``."""
    if kind == "namespace":
        await world.configure(namespace, SettingsChange(rate_limit=rate_per_s))
    elif kind == "each key":
        await world.configure(namespace, SettingsChange(rate_limit_per_key=rate_per_s))
    else:
        await world.execute_command(world.builder.set_limit(namespace, "slow", rate_limit=rate_per_s))


async def fail_transfer(world: DeliveryWorld) -> None:
    """Begin to transfer the leadership to a peer that never takes it."""
    async with world.dispatcher.drained():
        await asyncio.sleep(world.random.uniform(0, 0.1))


async def inject_fault(world: DeliveryWorld, workers: Sequence[VirtualWorker]) -> None:
    """Break a stream, fail a transfer of the leadership, or change the leader with or without a transfer."""
    fault = world.random.choice(["broken stream", "failed transfer", "transfer", "failover"])
    if fault == "broken stream":
        await world.random.choice(workers).network.break_calls(silent_s=world.random.choice([0, 0.05]))
    elif fault == "failed transfer":
        await fail_transfer(world)
    else:
        if fault == "transfer":
            await world.dispatcher.drain()
        world.depose(from_snapshot=world.random.random() < 0.2)
        for worker in workers:
            await worker.network.break_calls()
