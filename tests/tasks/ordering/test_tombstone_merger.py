"""Tests that merging tombstones changes no data."""

import random
from contextlib import closing
from pathlib import Path

import pytest

from raftcore import Batch, Store
from z4sql.tasks.ordering.tombstones import TombstoneMerger


@pytest.mark.parametrize("seed", range(3))
def test_merging_never_removes_or_restores_a_row(tmp_path: Path, seed: int) -> None:
    rng, merger, live, merged = random.Random(seed), TombstoneMerger(), set[bytes](), 0
    keys = [
        bytes([kind, queue]) + number.to_bytes(24) + tail
        for kind in b"abdfltw"
        for queue in (0, 255)
        for number in range(150)
        for tail in (b"", b"\0")
    ]
    with closing(Store.open(tmp_path / "state", wal=False)) as store:
        for _ in range(60):
            merger.merge_if_flushed(store)
            batch, start, density = Batch(), rng.randrange(len(keys)), rng.choice([0, 0.01, 0.5, 1])
            for key in keys[start : start + 700]:
                if rng.random() < density:
                    batch.put(key, b"")
                    live.add(key)
                else:
                    batch.delete(key)
                    live.discard(key)
            store.write(batch)
            if rng.random() < 0.5:
                store.flush()
                merged += store._read_table_totals()["# range deletions"]
            assert list(store.keys(b"", b"\xff")) == sorted(live)
    assert merged
