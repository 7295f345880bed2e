"""Tests that batches from many connections do not starve a large batch."""

import asyncio
from collections import deque
from functools import partial

import pytest

from z4sql.server.services.creation.admission import MAX_COST_US, Admission


@pytest.mark.parametrize(("clients", "size"), [(12, 64), (100, 8)])
async def test_steady_small_batches_leave_capacity_for_a_large_one(clients: int, size: int) -> None:
    admission, log = Admission(), deque[tuple[str, int]]()

    def submit(client: str, task_count: int) -> None:
        def start() -> None:
            log.append((client, 100 * task_count))
            admission.on_proposed(*log[-1])

        admission.submit(client, start, task_count, 1)

    for number in range(clients):
        submit(str(number), size)
    submit("large", 100)
    for _ in range(3 * clients):
        client, cost_us = log.popleft()
        if client == "large":
            return
        admission.on_completed(client, cost_us)
        await asyncio.sleep(0)
        submit(client, size)
    pytest.fail("the large batch never started")


async def test_user_gains_no_turns_by_opening_connections() -> None:
    admission, started = Admission(), asyncio.Queue[str]()
    admission.on_proposed("earlier", MAX_COST_US)
    for client in ("flood@1", "flood@2", "flood@3", "other@4") * 2:
        admission.submit(client, partial(started.put_nowait, client), 100, 1)
    admission.on_completed("earlier", MAX_COST_US)
    assert "".join([(await started.get())[-1] for _ in range(8)]) == "14243123"
