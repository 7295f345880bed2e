"""Tests when a host reclaims its log and rewrites its files, with the default limits and a virtual clock."""

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from structlog.testing import capture_logs

from raftcore.core.errors import NotLeader
from raftcore.host import compaction
from raftcore.host.config import HostConfig
from tests.raftcore.host.led_host import config_of
from tests.virtual_loop import VirtualLoop

MIB = 1 << 20


class IdleHost:
    """A compactor for one replica without log entries. It records the times of the work on the disk."""

    def __init__(self, path: Path, *, retained_bytes: int = 0, **settings: Any) -> None:
        self.reclaims_s: list[float] = []
        self.erased_index = 0
        self.has_leader = True
        state = SimpleNamespace(membership=SimpleNamespace(members=[]), first_index=100, applied=9)
        self.runner = SimpleNamespace(
            shard=1,
            replica=SimpleNamespace(state=state, read=self._read),
            log_sizes=SimpleNamespace(above=lambda _: retained_bytes),
            applied=9,
            applied_bytes=0,
            durable=9,
            stopped=False,
            find_damage=lambda: None,
            has_erased=AsyncMock(side_effect=lambda index: index <= self.erased_index),
            sync=AsyncMock(return_value=9),
            rewrite=AsyncMock(return_value=[]),
        )
        names = ("state_sync_interval_s", "reclaim_interval_s", "reclaim_bytes")
        defaults = {name: HostConfig.__dataclass_fields__[name].default for name in names}
        config = replace(config_of(path), scrub_interval_s=0, **defaults, **settings)
        context: Any = SimpleNamespace(config=config, runners={1: self.runner}, fail=pytest.fail)
        self.compactor: Any = compaction.Compactor(context, Mock(), AsyncMock())
        self.compactor._compact, self.compactor._notify_reclaimed = Mock(), Mock()
        self.compactor._reclaim = self._reclaim

    def _read(self, done: Any) -> None:
        done(self.runner.applied if self.has_leader else NotLeader())

    async def _reclaim(self) -> bool:
        self.reclaims_s.append(asyncio.get_running_loop().time())
        return True


@pytest.fixture(autouse=True)
def virtual_clocks(monkeypatch: pytest.MonkeyPatch) -> None:
    def read_clock_s() -> float:
        return asyncio.get_running_loop().time()

    monkeypatch.setattr(compaction, "time", SimpleNamespace(monotonic=read_clock_s, time=read_clock_s))


@pytest.mark.parametrize(
    ("dropped_mib", "retained_mib", "count"),
    [(7, 0, 0), (8, 64, 3), (8, 65, 0), (511, 65, 0), (512, 65, 800)],
)
def test_log_is_reclaimed_every_five_minutes_if_that_is_worthwhile_and_cheap(
    tmp_path: Path, dropped_mib: int, retained_mib: int, count: int
) -> None:
    async def check() -> None:
        host = IdleHost(tmp_path, retained_bytes=retained_mib * MIB)
        host.compactor.start()
        host.compactor._dropped_bytes = dropped_mib * MIB
        await asyncio.sleep(800.5)
        await host.compactor.stop()
        assert len(host.reclaims_s) == count

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(check())


def test_restarted_host_reclaims_the_entries_that_its_predecessor_has_dropped(tmp_path: Path) -> None:
    async def check() -> None:
        host = IdleHost(tmp_path)
        host.compactor.start()
        await asyncio.sleep(200)
        await host.compactor.stop()
        assert len(host.reclaims_s) == 1

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(check())


def test_each_rewrite_waits_for_the_erasure_of_the_data_that_was_deleted_before_it(tmp_path: Path) -> None:
    async def check() -> None:
        host = IdleHost(tmp_path, rewrite_interval_s=100)
        host.compactor.start()
        for count in (1, 2):
            await asyncio.sleep(300)
            assert host.runner.rewrite.await_count == count - 1
            # Later deletions must not delay the rewrite that is due.
            host.erased_index, host.runner.applied = host.runner.applied, host.runner.applied + 1
            await asyncio.sleep(2)
            assert host.runner.rewrite.await_count == count
        await host.compactor.stop()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(check())


@pytest.mark.parametrize("obstacle", ["no leader", "damage", "checkpoint"])
def test_rewrite_is_not_logged_while_deleted_data_may_remain(tmp_path: Path, obstacle: str) -> None:
    async def check() -> None:
        host = IdleHost(tmp_path, rewrite_interval_s=100)
        checkpoint = tmp_path / "checkpoint"
        host.erased_index = 9
        host.runner.rewrite.return_value = [checkpoint]
        host.has_leader = obstacle != "no leader"
        host.runner.find_damage = lambda: OSError() if obstacle == "damage" else None
        if obstacle == "checkpoint":
            checkpoint.touch()

        host.compactor.start()
        await asyncio.sleep(150)
        assert "files_rewritten" not in [entry["event"] for entry in entries]

        host.has_leader, host.runner.find_damage = True, lambda: None
        checkpoint.unlink(missing_ok=True)
        await asyncio.sleep(5)
        assert entries[-1]["event"] == "files_rewritten"
        await host.compactor.stop()

    with capture_logs() as entries, asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(check())
