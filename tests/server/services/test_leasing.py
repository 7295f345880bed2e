"""Tests of the wait of a Lease call, under the virtual clock."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.server.delivery.world import DeliveryWorld, run
from tests.server.services.contexts import build_context
from z4sql.proto import z4_pb2 as pb
from z4sql.server.services.leasing import Leasing
from z4sql.tasks.formats.model import NewTask


@pytest.mark.parametrize("seed", range(3))
def test_call_returns_every_task_that_was_leased_for_it(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A task whose lease commits after the response would be released, and leased again by the next call."""
    monkeypatch.setattr("z4sql.fairness.time_slices.SLICE_S", 0)

    async def scenario() -> None:
        world = DeliveryWorld(tmp_path / "state", seed)
        world.split_share = 0.5
        forwarding = SimpleNamespace(unary=lambda *_: asyncio.sleep(0))
        metrics = SimpleNamespace(record_streamed=lambda *_: None)
        service = Leasing(build_context(forwarding=forwarding, metrics=metrics), world.dispatcher)
        context: Any = SimpleNamespace(time_remaining=lambda: None)

        async def create() -> None:
            await asyncio.sleep(world.random.random())
            await world.create([NewTask(world.random.choice("ab"))])

        creating, tasks = asyncio.gather(*(create() for _ in range(60))), list[pb.Task]()
        request = pb.LeaseRequest(namespaces=["a", "b"], max_tasks=10, wait_ms=5_000).SerializeToString()
        while len(tasks) < 60:
            deliveries = pb.LeaseResponse.FromString(await service.lease(request, context)).deliveries
            assert deliveries
            tasks += (delivery.task for delivery in deliveries)
        await creating
        assert {len(world.reader.get(task.namespace, task.id).events) for task in tasks} == {2}

    run(scenario())
