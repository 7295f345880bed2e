"""Tests for checkpoint verification: a store that passes it returns exactly the data that was written."""

import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from raftcore.core.errors import Corrupt, StorageError
from raftcore.storage.kv import Batch, Store, StoreOptions
from raftcore.storage.verification import verify_checkpoint, verify_in_background
from tests.samples import first_seed
from tests.system.support.disks import flip_byte


def create_checkpoint(directory: Path, random: Random, value_bytes: int) -> dict[bytes, bytes]:
    """Create ``directory / "copy"`` with overlapping table files and deletions, and return its rows."""
    rows: dict[bytes, bytes] = {}
    with closing(Store.open(directory / "store", wal=False, options=StoreOptions(block_bytes=512))) as store:
        for _ in range(3):
            batch = Batch()
            for number in random.sample(range(100), 50):
                key = b"%03d" % number
                if number % 5 == 0:
                    batch.delete(key)
                else:
                    rows[key] = random.randbytes(value_bytes)
                    batch.put(key, rows[key])
            store.write(batch)
            store.flush()
        store.checkpoint(directory / "copy")
    return rows


def damaged_copies(directory: Path, random: Random, count: int) -> Iterator[tuple[Path, str]]:
    """Yield damaged copies of a checkpoint. In each, one file is missing, truncated or has a changed byte."""
    copy = directory / "damaged"
    for file in sorted((directory / "copy").iterdir()):
        size_bytes = file.stat().st_size
        positions = random.sample(range(size_bytes), min(count, size_bytes))
        for kind, at in [("remove", 0), *((kind, at) for at in positions for kind in ("flip", "cut"))]:
            shutil.copytree(directory / "copy", copy)
            if kind == "remove":
                (copy / file.name).unlink()
            elif kind == "flip":
                flip_byte(copy / file.name, at)
            else:
                (copy / file.name).write_bytes(file.read_bytes()[:at])
            yield copy, f"{kind} {file.name} at {at}"
            shutil.rmtree(copy)


@pytest.mark.randomized
@pytest.mark.parametrize("count", [4, pytest.param(150, marks=pytest.mark.long)])
def test_damage_is_detected_or_harmless(tmp_path: Path, count: int) -> None:
    print(f"seed {(seed := first_seed())}")
    random = Random(seed)
    rows = create_checkpoint(tmp_path, random, 100)
    detected = 0
    for copy, damage in damaged_copies(tmp_path, random, count):
        try:
            verify_checkpoint(copy, is_scrub=random.random() < 0.5)
        except Corrupt:
            detected += 1
            continue
        with closing(Store.open(copy, wal=False)) as store:
            assert dict(store.scan(b"", b"\xff")) == rows, damage
            assert store.get_many(list(rows)) == list(rows.values()), damage
    assert detected > 4 * count


@pytest.mark.randomized
@pytest.mark.parametrize("backwards", [False, True])
def test_reads_of_a_damaged_store_fail_or_are_complete(tmp_path: Path, backwards: bool) -> None:
    """Reading a store with a damaged block raises an error instead of returning incomplete results.

    A scan must report the damage even if rows are written while the scan is running.
    """
    print(f"seed {(seed := first_seed())}")
    random = Random(seed)
    rows = create_checkpoint(tmp_path, random, 100)
    table = max((tmp_path / "copy").glob("*.sst"))
    flip_byte(table, random.randrange(1000, 3000))
    with closing(Store.open(tmp_path / "copy", wal=False)) as store:
        with pytest.raises(Corrupt):
            store.get_many(list(rows))
        store.damage = None
        with pytest.raises(StorageError):
            for key in store.keys(b"", b"\xff", backwards=backwards):
                batch = Batch()
                batch.put(key + b"\0", b"")
                store.write(batch)
        assert isinstance(store.damage, Corrupt)


@pytest.mark.system
async def test_a_child_process_verifies_a_large_checkpoint_without_changing_it(tmp_path: Path) -> None:
    create_checkpoint(tmp_path, Random(1), 20_000)
    copy = tmp_path / "copy"
    files = {file.name: file.read_bytes() for file in copy.iterdir()}
    await verify_in_background(copy, is_scrub=True)
    assert {file.name: file.read_bytes() for file in copy.iterdir()} == files
    table = min(copy.glob("*.sst"))
    flip_byte(table, table.stat().st_size // 2)
    with pytest.raises(Corrupt, match=table.name):
        await verify_in_background(copy)
