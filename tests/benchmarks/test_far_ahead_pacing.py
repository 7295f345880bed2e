"""Tests the arrivals and the capacity search of the far-ahead benchmark, under a virtual clock."""

import asyncio
import math
from types import SimpleNamespace
from typing import Any, cast

import pytest

from benchmarks.far_ahead import phases
from benchmarks.far_ahead.phases import Plan, Run, find_capacity
from tests.server.delivery.world import run


@pytest.mark.parametrize(("duration_s", "drops"), [(2, False), (20, True)])
def test_operations_never_wait_for_each_other(
    monkeypatch: pytest.MonkeyPatch, duration_s: float, drops: bool
) -> None:
    async def pace() -> list[float]:
        now_s = asyncio.get_running_loop().time
        monkeypatch.setattr(phases, "time", SimpleNamespace(monotonic=now_s))
        paced = Run("none", cast("Any", None), Plan(tasks=0, burst_tasks=0, steady_s=0))
        await paced._pace("Move", lambda: asyncio.sleep(duration_s), 50, lambda: now_s() > 10)
        return paced._latencies_s["Move"]

    latencies_s = run(pace())
    assert len(latencies_s) > 400
    assert max(filter(math.isfinite, latencies_s)) == pytest.approx(duration_s, abs=0.01)
    assert (math.inf in latencies_s) == drops


@pytest.mark.parametrize("capacity", [0, 12, 49, 50, 80, 1_200])
async def test_capacity_is_found_from_above_and_below(capacity: float) -> None:
    async def sustains(per_second: float) -> bool:
        return per_second <= capacity

    assert capacity / 1.06 <= await find_capacity(sustains, 50) <= capacity
