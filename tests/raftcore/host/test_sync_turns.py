"""Tests that the hosts of a cluster take turns to sync their states. The clocks are simulated."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from raftcore.host import compaction
from raftcore.host.config import HostConfig
from raftcore.host.runner import LogSizes
from tests.raftcore.host.led_host import config_of

WALL_START_S = 1_800_000_017
DURATION_S = 600


async def list_sync_times_s(config: HostConfig, names: list[str], started_s: float) -> list[float]:
    """Run the compactor of a host that keeps applying entries, and return the times of its syncs."""
    now_s, times_s, reclaims_s = started_s, [], []

    async def sleep(delay_s: float) -> None:
        nonlocal now_s
        now_s += delay_s
        if now_s > DURATION_S:
            raise asyncio.CancelledError

    membership = SimpleNamespace(members=[SimpleNamespace(name=name) for name in names])
    runner = SimpleNamespace(
        replica=SimpleNamespace(state=SimpleNamespace(membership=membership, first_index=2, applied=2)),
        sync=AsyncMock(side_effect=lambda: times_s.append(now_s)),
        log_sizes=LogSizes(),
        applied_bytes=1,
        durable=0,
        stopped=False,
    )
    context: Any = SimpleNamespace(config=config, runners={1: runner}, fail=pytest.fail)
    clocks = SimpleNamespace(monotonic=lambda: now_s - started_s, time=lambda: WALL_START_S + now_s)
    with pytest.MonkeyPatch.context() as patch, suppress(asyncio.CancelledError):
        patch.setattr(compaction, "time", clocks)
        patch.setattr(compaction, "asyncio", SimpleNamespace(sleep=sleep))
        compactor = compaction.Compactor(context, Mock(), AsyncMock())
        patch.setattr(compaction, "_MIN_RECLAIM_BYTES", 0)
        patch.setattr(compactor, "_reclaim", AsyncMock(side_effect=lambda: reclaims_s.append(now_s)))
        await compactor._run()
    assert len(reclaims_s) >= 2 and set(reclaims_s) <= set(times_s), "a reclamation must wait for a sync"
    return times_s


@pytest.mark.parametrize("starts_s", [(0, 0, 0), (0, 0.3, 61, 29.5, 31), (7,)])
async def test_syncs_of_hosts_are_evenly_spaced_whenever_the_hosts_started(
    tmp_path: Path, starts_s: tuple[float, ...]
) -> None:
    names, all_s = [f"peer{number}" for number in range(len(starts_s))], []
    for name, started_s in zip(names, starts_s, strict=True):
        config = replace(config_of(tmp_path), name=name, state_sync_interval_s=60, rewrite_interval_s=0)
        times_s = await list_sync_times_s(config, names, started_s)
        assert max(later - earlier for earlier, later in pairwise([started_s, *times_s])) <= 91
        all_s += [time_s for time_s in times_s if time_s > 200]
        # Each process must derive the same turns, so they cannot depend on the order of a set.
        turn_s = 60 * names.index(name) / len(names)
        assert (WALL_START_S + times_s[-1] - turn_s) % 60 == pytest.approx(0.5, abs=0.6)
    gaps_s = [later - earlier for earlier, later in pairwise(sorted(all_s))]
    assert gaps_s
    assert gaps_s == pytest.approx([60 / len(names)] * len(gaps_s), abs=1)
