"""Tests that small batches from many connections do not starve a large batch."""

from __future__ import annotations

import asyncio
from collections import deque

import pytest

from z4sql.services.creation.admission import Admission

pytestmark = pytest.mark.fast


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
