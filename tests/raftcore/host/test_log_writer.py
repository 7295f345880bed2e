"""Tests that `LogWriter` holds back messages until the log writes that they depend on are durable.

The tests use a real log store and control when each of its syncs completes.
"""

import asyncio
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftcore.core.errors import StorageError
from raftcore.host.log_writer import LogWriter
from raftcore.storage.log_store import RocksLogStore
from raftcore.storage.watermark_file import WatermarkFile
from tests.raftcore.storage.conformance import NODE, SHARD, entries_in, write_of
from tests.waiting import HANG_TIMEOUT_S


class GatedStore(RocksLogStore):
    """A log store in which each sync blocks until the test releases ``gate``."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.gate = threading.Semaphore(0)
        self.started = 0
        self.failure: Exception | None = None

    def sync(self) -> None:
        self.started += 1
        assert self.gate.acquire(timeout=HANG_TIMEOUT_S)
        if self.failure is not None:
            raise self.failure
        super().sync()


class Bench:
    def __init__(self, path: Path) -> None:
        self.store = GatedStore(path)
        self.store.bootstrap(SHARD, NODE, None)
        self.sent: list[str] = []
        self.failures: list[BaseException] = []
        self.runner = SimpleNamespace(shard=SHARD, node=NODE, stopped=False)
        self.writer = LogWriter(
            self.store,
            WatermarkFile(path.with_name("watermark")),
            self,
            retry_s=0.01,
            name="flusher",
        )
        self.writer.start()

    def on_durable(self, runner: object, write: object, messages: list[str]) -> None:
        self.sent.extend(messages)

    def on_log_advanced(self) -> None:
        pass

    def on_log_failed(self, error: BaseException) -> None:
        self.failures.append(error)

    def run_iteration(self, index: int | None, sent: str, *, must_sync: bool = True) -> None:
        write = None
        if index is not None:
            write = write_of(entries_in(index, index + 1, 1))
            write.must_sync = must_sync
        self.writer.add(self.runner, write, [sent])
        self.writer.write()

    async def until(self, condition) -> None:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while not condition():
                await asyncio.sleep(0.002)

    async def close(self) -> None:
        for _ in range(100):
            self.store.gate.release()
        await self.writer.stop()
        self.store.close()


@pytest.fixture
async def bench(tmp_path: Path):
    bench = Bench(tmp_path / "log")
    yield bench
    await bench.close()


async def test_messages_wait_for_sync_and_one_sync_covers_all_queued_writes(bench: Bench) -> None:
    bench.run_iteration(1, "a")
    bench.run_iteration(2, "b")
    bench.run_iteration(3, "c")
    await bench.until(lambda: bench.store.started == 1)
    assert bench.sent == []
    bench.store.gate.release()
    await bench.until(lambda: bench.sent == ["a"])
    await bench.until(lambda: bench.store.started == 2)
    bench.store.gate.release()
    await bench.until(lambda: bench.sent == ["a", "b", "c"])
    assert bench.store.started == 2


async def test_write_without_sync_waits_only_for_earlier_writes(bench: Bench) -> None:
    bench.run_iteration(1, "a", must_sync=False)
    assert bench.sent == ["a"]
    bench.run_iteration(2, "b")
    bench.run_iteration(3, "c", must_sync=False)
    bench.run_iteration(None, "d")
    assert bench.sent == ["a"]
    bench.store.gate.release()
    await bench.until(lambda: bench.sent == ["a", "b", "c", "d"])
    assert bench.store.started == 1


async def test_failed_sync_stops_all_messages_and_further_syncs(bench: Bench) -> None:
    bench.store.failure = StorageError("IO error")
    bench.run_iteration(1, "a")
    bench.run_iteration(2, "b")
    bench.store.gate.release()
    await bench.until(lambda: bench.failures)
    bench.run_iteration(3, "c")
    await asyncio.sleep(0.05)
    assert bench.sent == []
    assert bench.store.started == 1


async def test_stopped_replica_is_not_notified(bench: Bench) -> None:
    bench.run_iteration(1, "a")
    bench.runner.stopped = True
    bench.store.gate.release()
    await asyncio.sleep(0.05)
    assert bench.sent == []


async def test_durable_returns_once_all_earlier_writes_are_synced(bench: Bench) -> None:
    bench.run_iteration(1, "a")
    waiting = asyncio.create_task(bench.writer.durable())
    await bench.until(lambda: bench.store.started == 1)
    bench.store.gate.release()
    await bench.until(lambda: bench.sent == ["a"])
    assert not waiting.done(), "the first sync began before"
    bench.store.gate.release()
    await asyncio.wait_for(waiting, HANG_TIMEOUT_S)


async def test_durable_raises_when_sync_fails(bench: Bench) -> None:
    bench.store.failure = StorageError("IO error")
    waiting = asyncio.create_task(bench.writer.durable())
    await bench.until(lambda: bench.store.started == 1)
    bench.store.gate.release()
    with pytest.raises(StorageError):
        await asyncio.wait_for(waiting, HANG_TIMEOUT_S)
    with pytest.raises(StorageError):
        await bench.writer.durable()
    assert len(bench.failures) == 1


async def test_has_unwritten_reports_queued_writes(bench: Bench) -> None:
    assert not bench.writer.has_unwritten(bench.runner)
    bench.writer.add(bench.runner, None, ["a"])
    assert bench.writer.has_unwritten(bench.runner)
    bench.writer.write()
    assert not bench.writer.has_unwritten(bench.runner)
