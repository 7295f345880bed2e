"""The latency and the durability of a disk. The files and RocksDB are real.

A crash loses RocksDB's memtables. A power cut also loses the unsynced end of the Raft log, but no other data.
"""

import asyncio
import os
import shutil
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

from raftcore import StorageError, Store
from raftcore.storage.kv import _open_options
from tests.simulation.virtual.clock import CLOCK
from tests.simulation.virtual.loop import get_current

_open, _flush, _close = Store.open, Store.flush, Store.close


class Disk:
    """The disk of one process, on which a sync takes about ``sync_s``."""

    def __init__(self, rng: Random, sync_s: float) -> None:
        self.sync_s = sync_s
        self.hangs_until_s = 0.0
        self.stores: list[Store] = []
        """The stores that are open."""
        self._rng = rng
        self._synced_bytes: dict[str, int] = {}

    def choose_delay_s(self) -> float:
        return max(0.0, self.hangs_until_s - CLOCK.now_s) + self.sync_s * (
            0.3 + 2.8 * self._rng.random() ** 3
        )

    def mark_synced(self, sizes: dict[str, int]) -> None:
        for path, size in sizes.items():
            self._synced_bytes[path] = max(size, self._synced_bytes.get(path, 0))

    def drop_unsynced_writes(self) -> None:
        for store in self.stores:
            for path in _measure_write_ahead_logs(store.path):
                os.truncate(path, self._synced_bytes.get(path, 0))

    def salvage(self, source: Path, target: Path) -> None:
        """Copy the files of a dead process, and only then close its stores, which writes their memtables."""
        shutil.copytree(source, target, ignore=shutil.ignore_patterns("LOG*"), copy_function=shutil.copyfile)
        for store in self.stores:
            with suppress(StorageError):
                store._cancel_merges()
                _close(store)


class Flusher:
    """The substitute for the thread that syncs the Raft log. A sync covers the writes before its request."""

    def __init__(self, sync: Any, done: Callable[[None], None], _name: str) -> None:
        self.durations_s: deque[float] = deque()
        self._directory = sync.__self__.path
        self._done = done
        self._busy_until_s = 0.0

    def start(self) -> None:
        self._process = get_current()

    def request(self) -> None:
        self._busy_until_s = CLOCK.now_s + self._process.disk.choose_delay_s()
        self._process.post(self._busy_until_s, self._finish, _measure_write_ahead_logs(self._directory))

    def _finish(self, sizes: dict[str, int]) -> None:
        self._process.disk.mark_synced(sizes)
        self._done(None)

    async def stop(self) -> None:
        await asyncio.sleep(max(0.0, self._busy_until_s - CLOCK.now_s) + 0.001)


def _measure_write_ahead_logs(directory: Path) -> dict[str, int]:
    try:
        return {
            file.path: file.stat().st_size for file in os.scandir(directory) if file.name.endswith(".log")
        }
    except FileNotFoundError:
        return {}


def wait_for_disk() -> None:
    process = get_current()
    process.block(process.disk.choose_delay_s())


def build_store_options(*args: Any, **kwargs: Any) -> Any:
    """Return z4's options for RocksDB, without the background work that would differ between replays."""
    options = _open_options(*args, **kwargs)
    options.set_disable_auto_compactions(True)
    options.set_max_file_opening_threads(1)
    options.set_stats_dump_period_sec(0)
    return options


def open_store(path: Path, **options: Any) -> Store:
    wait_for_disk()
    store = _open(path, **options)
    get_current().disk.stores.append(store)
    return store


def flush_store(store: Store) -> None:
    wait_for_disk()
    _flush(store)


def sync_store(store: Store) -> None:
    get_current().disk.mark_synced(_measure_write_ahead_logs(store.path))


def close_store(store: Store) -> None:
    _close(store)
    with suppress(ValueError):
        get_current().disk.stores.remove(store)
