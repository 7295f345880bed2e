"""Tests that the block caches of a process share one limit, and shrink when their data is deleted."""

from contextlib import closing
from pathlib import Path

import pytest

from raftcore.storage import kv
from raftcore.storage.kv import Batch, Store, StoreMemory

MIB = 1 << 20


def fill(store: Store, size_mib: int) -> None:
    batch = Batch()
    for number in range(size_mib * 64):
        batch.put(b"%08d" % number, bytes(16 << 10))
    store.write(batch)
    store.flush()


def test_block_caches_share_the_limit_and_follow_their_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    memory = StoreMemory()
    memory.block_cache_bytes = 32 * MIB
    monkeypatch.setattr(kv, "STORE_MEMORY", memory)
    with (
        closing(Store.open(tmp_path / "a", wal=False)) as a,
        closing(Store.open(tmp_path / "b", wal=False)) as b,
    ):
        for store in (a, b):
            fill(store, 30)
        a.reopen()
        memory.resize_caches()
        for store in (a, b):
            assert sum(1 for _ in store.scan(b"", b"\xff")) == 30 * 64
        assert 24 * MIB < memory.measure()["block_cache"] <= 32 * MIB

        for store in (a, b):
            batch = Batch()
            batch.delete_range(b"", b"\xff")
            store.write(batch)
            store.compact(b"", b"\xff")
        memory.resize_caches()
        assert memory.measure()["block_cache"] <= 8 * MIB
    memory.resize_caches()
    assert not any(memory.measure().values())


def test_block_cache_is_emptied_only_when_a_compaction_has_replaced_all_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    memory = StoreMemory()
    monkeypatch.setattr(kv, "STORE_MEMORY", memory)
    with closing(Store.open(tmp_path / "a", wal=False)) as store:
        fill(store, 4)
        memory.resize_caches()
        assert sum(1 for _ in store.scan(b"", b"\xff")) == 4 * 64
        fill(store, 1)
        memory.resize_caches()
        assert memory.measure()["block_cache"] > 3 * MIB

        store.compact(b"", b"\xff")
        memory.resize_caches()
        assert memory.measure()["block_cache"] < MIB
        assert sum(1 for _ in store.scan(b"", b"\xff")) == 4 * 64
        memory.resize_caches()
        assert memory.measure()["block_cache"] > 3 * MIB
