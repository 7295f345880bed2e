"""Tests that a host survives a full disk and acknowledges only the writes that it stored."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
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
from tests.waiting import HANG_TIMEOUT_S, until

WRITES = ("write", "sync_wal", "flush", "compact")
StartHost = Callable[[], Awaitable[Host]]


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
            disk.failed.add("open")
            raise DiskFull("IO error: No space left on device: open")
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


@pytest.fixture
async def start_host(tmp_path: Path, disk: Disk) -> AsyncIterator[StartHost]:
    """Provide a function that starts the host as the leader. The first call bootstraps the cluster."""
    config = config_of(
        tmp_path, write_retry_ms=5, state_sync_interval_s=0.05, trailing_entries=10, reclaim_bytes=1
    )
    hosts: list[Host] = []

    async def start() -> Host:
        is_first = not hosts
        host = Host(config, lambda shard, node: Sum(RocksTable(tmp_path / "state")))
        hosts.append(host)
        await host.start(bootstrap=is_first)
        return await led(host)

    yield start

    # After a failed assertion, a running host would leak its threads and cause a second error.
    disk.failing = set()
    for host in hosts:
        await host.stop()


async def add(host: Host, number: int) -> int:
    return json.loads(await host.apply(json.dumps(number).encode(), HANG_TIMEOUT_S))


@pytest.mark.parametrize("failing", [{"write"}, {"sync_wal"}, {"flush", "compact"}, set(WRITES)], ids=sorted)
async def test_host_survives_a_full_disk_and_resumes_when_space_is_freed(
    start_host: StartHost, disk: Disk, failing: set[str], capsys: pytest.CaptureFixture[str]
) -> None:
    host = await start_host()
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

    host = await start_host()
    assert await add(host, 0) == total + 15
    await host.stop()


async def test_acknowledged_writes_survive_random_disk_failures_and_a_restart(
    start_host: StartHost, disk: Disk
) -> None:
    seed = 15
    random = Random(seed)
    host = await start_host()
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
    host = await start_host()
    assert await add(host, 0) == acknowledged, f"seed {seed}"
    await host.stop()


async def test_host_survives_a_full_disk_before_its_first_write(start_host: StartHost, disk: Disk) -> None:
    """The state's store opens at its first write, so the full disk also makes that step fail."""
    host = await start_host()

    disk.failing = {"open"}
    first_write = asyncio.create_task(add(host, 1))
    await until(lambda: "open" in disk.failed)

    disk.failing = set()
    assert await first_write == 1
    assert await add(host, 1) == 2
    assert not host.fatal.done()


async def test_host_can_leave_its_cluster_when_disk_is_full(start_host: StartHost, disk: Disk) -> None:
    host = await start_host()
    await add(host, 1)
    disk.failing = {"flush"}
    await host._replicas.leave(host._context.runner())
    assert host.is_removed and not host.fatal.done()
    await host.stop()
