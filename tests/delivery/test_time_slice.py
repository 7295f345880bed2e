"""Tests that concurrent jobs are spread over event loop iterations and that every waiting job runs."""

from __future__ import annotations

import asyncio
import random
import time

import pytest

from tests.waiting import HANG_TIMEOUT_S
from z4sql.delivery.dispatcher import TimeSlice

pytestmark = pytest.mark.fast

WORK_S = 0.001
SLICE_S = 0.003
WORKERS = 120


@pytest.mark.parametrize("seed", range(3))
async def test_work_per_loop_iteration_is_bounded_by_time_slice(seed: int) -> None:
    loop = asyncio.get_running_loop()
    chance = random.Random(seed)
    time_slice = TimeSlice(SLICE_S)
    iteration, done, by_iteration = 0, 0, {}

    def next_iteration() -> None:
        nonlocal iteration
        iteration += 1
        if not over:
            loop.call_soon(next_iteration)

    async def work() -> None:
        nonlocal done
        for _ in range(3):
            async with time_slice:
                until_s = time.perf_counter() + WORK_S
                while time.perf_counter() < until_s:
                    pass
                by_iteration[iteration] = by_iteration.get(iteration, 0) + 1
            await asyncio.sleep(0)
        done += 1

    over = False
    loop.call_soon(next_iteration)
    workers = [asyncio.create_task(work()) for _ in range(WORKERS)]
    canceled = chance.sample(workers, WORKERS // 3)
    for worker in canceled:
        await asyncio.sleep(0)
        worker.cancel()
    async with asyncio.timeout(HANG_TIMEOUT_S):
        await asyncio.gather(*workers, return_exceptions=True)
    over = True
    assert done >= WORKERS - len(canceled), f"a waiter was never woken, seed {seed}"
    # Allow one slice plus the item that overran it, twice: a new slice can start in the same iteration.
    assert max(by_iteration.values()) <= 2 * (round(SLICE_S / WORK_S) + 1), by_iteration
