"""Tests that a host survives a full disk and acknowledges only the writes that it stored."""

from __future__ import annotations

import asyncio
import errno
import json
from collections.abc import Iterator
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from raftcore.core.errors import DiskFull
from raftcore.core.types import Index
from raftcore.host.host import Host
from raftcore.host.machine import TableMachine
from raftcore.storage.kv import Store
from raftcore.storage.tables import RocksTable
from tests.raftcore.host.led_host import config_of, led
from tests.waiting import until

WRITES = ("write", "sync_wal", "flush", "compact")


class Disk:
    """A simulated disk that raises `DiskFull` from the `Store` methods named in ``failing``."""

    def __init__(self) -> None:
        self.failing: set[str] = set()
        self.failed: set[str] = set()

    def check(self, call: str) -> None:
        if call in self.failing:
            self.failed.add(call)
            raise DiskFull(f"IO error: No space left on device: {call}")


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[Disk]:
    disk = Disk()
    for name in WRITES:
        real = getattr(Store, name)

        def call(store: Store, *words, name=name, real=real):
            disk.check(name)
            return real(store, *words)

        monkeypatch.setattr(Store, name, call)
    open_store = Store.open.__func__

    def opened(cls, *words, **settings):
        if disk.failing:
            raise OSError(errno.ENOSPC, "opened without room")
        return open_store(cls, *words, **settings)

    monkeypatch.setattr(Store, "open", classmethod(opened))

    def usage(_: Path) -> SimpleNamespace:
        return SimpleNamespace(total=1 << 40, free=0 if disk.failing else 1 << 39)

    monkeypatch.setattr("raftcore.storage.log_store.shutil.disk_usage", usage)
    yield disk


class Sum(TableMachine):
    """A state machine that sums numbers and returns the running total for each command."""

    total = 0

    def command(self, data: bytes) -> bytes:
        self.total += json.loads(data)
        return json.dumps(self.total).encode()

    def save(self) -> None:
        self.table.put(b"sum", json.dumps([self.applied, self.total]).encode())

    def load(self) -> Index:
        applied, self.total = json.loads(self.table.get(b"sum") or b"[0, 0]")
        return Index(applied)


def host_in(directory: Path) -> Host:
    settings = {
        "write_retry_ms": 5,
        "state_sync_interval_s": 0.05,
        "trailing_entries": 10,
        "reclaim_bytes": 1,
    }
    return Host(config_of(directory, **settings), lambda shard, node: Sum(RocksTable(directory / "state")))


async def add(host: Host, number: int) -> int:
    return json.loads(await host.apply(json.dumps(number).encode(), 20))


@pytest.mark.parametrize("failing", [{"write"}, {"sync_wal"}, {"flush", "compact"}, set(WRITES)], ids=sorted)
async def test_host_survives_a_full_disk_and_resumes_when_space_is_freed(
    tmp_path: Path, disk: Disk, failing: set[str], capsys: pytest.CaptureFixture[str]
) -> None:
    host = host_in(tmp_path)
    await host.start(bootstrap=True)
    await led(host)
    total = await add(host, 1)
    disk.failing = failing
    waiting = [asyncio.create_task(add(host, 1)) for _ in range(5)]
    await until(lambda: disk.failed)
    for _ in range(10):
        waiting.append(asyncio.create_task(add(host, 1)))
        await asyncio.sleep(0.01)
    if "sync_wal" in failing:
        assert not any(one.done() for one in waiting), "a write was confirmed before it was durable"
    if failing & {"write", "sync_wal"}:
        assert host.is_disk_full
    assert not host.fatal.done()
    assert host.leader() is not None
    assert capsys.readouterr().out.count("state_sync_postponed") <= 1, "a disk may be full for days"
    disk.failing = set()
    assert sorted(await asyncio.gather(*waiting)) == list(range(total + 1, total + 16))
    await until(lambda: not host.is_disk_full)
    await host.stop()

    host = host_in(tmp_path)
    await host.start()
    await led(host)
    assert await add(host, 0) == total + 15
    await host.stop()


async def test_acknowledged_writes_survive_random_disk_failures_and_a_restart(
    tmp_path: Path, disk: Disk
) -> None:
    seed = 15
    random = Random(seed)
    host = host_in(tmp_path)
    await host.start(bootstrap=True)
    await led(host)
    acknowledged, waiting = 0, set()
    for _ in range(60):
        disk.failing = set(random.sample(WRITES, random.choice((0, 0, 1, 2))))
        for _ in range(random.randrange(5)):
            waiting.add(asyncio.create_task(add(host, 1)))
        await asyncio.sleep(random.choice((0, 0.005, 0.02)))
        done = {one for one in waiting if one.done()}
        acknowledged = max([acknowledged, *(one.result() for one in done)])
        waiting -= done
        assert not host.fatal.done(), f"seed {seed}"
    disk.failing = set()
    acknowledged = max([acknowledged, *await asyncio.gather(*waiting)])
    await host.stop()
    host = host_in(tmp_path)
    await host.start()
    await led(host)
    assert await add(host, 0) == acknowledged, f"seed {seed}"
    await host.stop()


async def test_host_can_leave_its_cluster_when_disk_is_full(tmp_path: Path, disk: Disk) -> None:
    host = host_in(tmp_path)
    await host.start(bootstrap=True)
    await led(host)
    await add(host, 1)
    disk.failing = {"flush"}
    await host._replicas.leave(host._context.runner())
    assert host.is_removed and not host.fatal.done()
    await host.stop()
