"""Slots are granted in order, are never lost, and are cheap to stop waiting for."""

from __future__ import annotations

import asyncio

import pytest

from tests.waiting import UNREACHED_TIMEOUT_S
from z4sql.client.connections.slots import Slots


async def start_waiting(slots: Slots, callers: int) -> list[asyncio.Task[bool]]:
    tasks = [asyncio.create_task(slots.acquire(UNREACHED_TIMEOUT_S)) for _ in range(callers)]
    await asyncio.sleep(0)
    return tasks


async def test_slot_passes_over_callers_that_were_canceled_or_timed_out() -> None:
    slots = Slots(1)
    assert await slots.acquire(0)
    assert not await slots.acquire(0)
    canceled_before, canceled_after, served, last = await start_waiting(slots, 4)

    canceled_before.cancel()
    slots.release()
    canceled_after.cancel()
    assert await served
    assert canceled_before.cancelled()
    assert canceled_after.cancelled()
    assert not last.done()

    slots.release()
    assert await last
    slots.release()
    assert [await slots.acquire(0) for _ in range(2)] == [True, False]


async def test_canceling_in_reverse_order_does_not_search_the_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    comparisons = 0

    class CountedFuture(asyncio.Future[bool]):
        def __eq__(self, other: object) -> bool:
            nonlocal comparisons
            comparisons += 1
            return self is other

        def __hash__(self) -> int:
            return id(self)

    monkeypatch.setattr(asyncio.get_running_loop(), "create_future", CountedFuture)
    tasks = await start_waiting(Slots(0), 200)
    for task in reversed(tasks):
        task.cancel()
    await asyncio.wait(tasks)
    assert comparisons <= len(tasks)
