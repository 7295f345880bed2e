"""Tests for `Store`: range scans, batches, snapshots and error reporting.

A read error must never look like the end of the data.
"""

import faulthandler
import gc
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from itertools import zip_longest
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from rocksdict import Cache

from raftcore.core.errors import Corrupt, DataLost, DiskFull, Stalled, StorageError
from raftcore.storage import kv
from raftcore.storage.kv import Batch, Store, StoreOptions, storage_error
from tests.system.support.disks import SmallDisk, flip_byte, newest_wal
from tests.system.support.peers import needs_root
from tests.waiting import HANG_TIMEOUT_S, wait_for

pytestmark = [pytest.mark.system, pytest.mark.expensive]


@pytest.fixture
def store(tmp_path: Path):
    store = Store.open(tmp_path / "store", wal=True)
    yield store
    store.close()


def put(store: Store, *keys: bytes) -> None:
    batch = Batch()
    for key in keys:
        batch.put(key, b"value of " + key)
    store.write(batch)


def test_batch_operations_are_applied_in_order(store: Store) -> None:
    put(store, b"a", b"b", b"c", b"d")
    batch = Batch()
    batch.delete_range(b"a", b"c")
    batch.put(b"b", b"again")
    batch.delete(b"d")
    assert len(batch) == 3
    assert batch.size_bytes > 0
    store.write(batch)
    assert list(store.scan(b"", b"z")) == [(b"b", b"again"), (b"c", b"value of c")]
    assert store.get(b"a") is None
    assert store.get_many([b"b", b"a"]) == [b"again", None]


def test_written_batch_cannot_be_reused(store: Store) -> None:
    batch = Batch()
    batch.put(b"a", b"1")
    store.write(batch)
    with pytest.raises(StorageError):
        store.write(batch)


def test_scans_are_half_open_in_both_directions(store: Store) -> None:
    put(store, b"a", b"b", b"c", b"d")
    assert [key for key, _ in store.scan(b"b", b"d")] == [b"b", b"c"]
    assert [key for key, _ in store.scan(b"b", b"d", backwards=True)] == [b"c", b"b"]
    assert list(store.keys(b"b", b"d")) == [b"b", b"c"]
    assert list(store.keys(b"b", b"d", backwards=True)) == [b"c", b"b"]
    assert list(store.scan(b"x", b"y")) == []
    assert list(store.keys(b"x", b"y", backwards=True)) == []


@pytest.mark.parametrize("backwards", [False, True])
def test_read_first_stops_at_its_limit_and_at_many_deleted_rows(store: Store, backwards: bool) -> None:
    batch = Batch()
    for key in (b"a", b"b", b"c", b"d", b"f"):
        batch.put(key, key)
    for number in range(20_000):
        batch.delete(b"e%d" % number)
    store.write(batch)
    rows = list(store.scan(b"b", b"d", backwards=backwards))
    assert store.read_first(b"b", b"d", 9, backwards=backwards) == (rows, True)
    assert store.read_first(b"b", b"d", 1, backwards=backwards) == (rows[:1], False)
    first = b"f" if backwards else b"d"
    assert store.read_first(b"d", b"g", 9, backwards=backwards) == ([(first, first)], False)


def test_scan_can_be_iterated_and_closed_early(store: Store) -> None:
    put(store, b"a", b"b", b"c")
    scan = store.scan(b"a", b"z")
    assert next(scan)[0] == b"a"
    assert [key for key, _ in scan] == [b"b", b"c"]
    keys = store.keys(b"a", b"z")
    assert next(keys) == b"a"
    keys.close()
    assert list(keys) == []


def test_snapshot_and_open_scan_do_not_see_later_writes(store: Store) -> None:
    put(store, b"a")
    view = store.snapshot()
    scan = store.scan(b"", b"z")
    put(store, b"b")
    assert view.get(b"a") == b"value of a"
    assert view.get(b"b") is None
    assert list(scan) == [(b"a", b"value of a")]


@pytest.mark.parametrize("backwards", [False, True])
def test_interleaved_scans_of_a_view_equal_scans_from_its_time(store: Store, backwards: bool) -> None:
    put(store, *(b"%03d" % number for number in range(0, 600, 2)))
    bounds = [(b"", b"9"), (b"010", b"138"), (b"011", b"401"), (b"100", b"100"), (b"7", b"8")]
    expected = [list(store.scan(lo, hi, backwards=backwards)) for lo, hi in bounds]
    view = store.view()
    put(store, *(b"%03d" % number for number in range(1, 600, 2)))

    scans = [view.scan(lo, hi, backwards=backwards) for lo, hi in bounds]

    assert list(zip_longest(*scans)) == list(zip_longest(*expected))
    assert view.get(b"001") is None


def test_long_scans_see_every_row_while_memory_is_allocated(store: Store) -> None:
    rows = 100_000
    batch = Batch()
    for number in range(rows):
        batch.put(b"%08d" % number, b"x" * 40)
    store.write(batch)
    store.flush()
    held = []
    seen = 0
    for key, _ in store.scan(b"0", b"9"):
        seen += 1
        if seen % 100 == 0:
            held.append(bytearray(len(key) + seen % 64))
            if seen % 10_000 == 0:
                held.clear()
                gc.collect()
    assert seen == rows
    assert sum(1 for _ in store.keys(b"0", b"9", backwards=True)) == rows


@pytest.mark.parametrize("backwards", [False, True])
def test_corrupt_block_raises_instead_of_ending_the_scan(tmp_path: Path, backwards: bool) -> None:
    path = tmp_path / "damaged"
    store = Store.open(path, wal=False)
    batch = Batch()
    for number in range(20_000):
        batch.put(b"%08d" % number, os.urandom(50))
    store.write(batch)
    store.flush()
    store.close()
    (table,) = path.glob("*.sst")
    with table.open("r+b") as file:
        file.seek(table.stat().st_size // 2)
        file.write(b"\xff" * 64)
    store = Store.open(path, wal=False)
    with pytest.raises(Corrupt):
        list(store.scan(b"0", b"9", backwards=backwards))
    with pytest.raises(Corrupt):
        list(store.keys(b"0", b"9", backwards=backwards))
    store.close()


@pytest.mark.parametrize("wal", [False, True])
def test_store_closes_when_only_a_compaction_has_read_its_damage(tmp_path: Path, wal: bool) -> None:
    """A repair must close the store. A scrub reads a checkpoint, so the store may not know of the damage."""
    path = tmp_path / "damaged"
    keys = [os.urandom(16) for _ in range(5_000)]
    store = Store.open(path, wal=wal)
    put(store, *keys)
    store.flush()
    (table,) = path.glob("*.sst")
    flip_byte(table, table.stat().st_size // 2)

    # The compaction must merge the damaged file with this one. The binding drops its error.
    put(store, min(keys), max(keys))
    store.compact(b"", b"\xff" * 17)
    assert store.property_int("rocksdb.background-errors")
    assert store.damage is None

    store.close()

    # The lock is released, and the damage is still detected.
    with closing(Store.open(path, wal=wal)) as reopened, pytest.raises(Corrupt):
        list(reopened.read_blocks())


@pytest.mark.parametrize("backwards", [False, True])
def test_transient_read_error_raises_although_the_store_is_written_during_the_scan(
    store: Store, backwards: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    put(store, *(os.urandom(32) for _ in range(5_000)))
    store.flush()
    (table,) = store.path.glob("*.sst")
    intact = table.read_bytes()
    flip_byte(table, len(intact) // 2)

    # The fault ends before the scan checks whether it has reached its end.
    require_end = kv._require_end

    def repair_and_require_end(*arguments: Any) -> None:
        with table.open("r+b") as file:
            file.write(intact)
        require_end(*arguments)

    monkeypatch.setattr(kv, "_require_end", repair_and_require_end)
    keys = store.keys(b"", b"\xff" * 33, backwards=backwards)
    put(store, b"\xff" * 34)

    with pytest.raises(StorageError):
        list(keys)


def test_checkpoint_opens_read_only_and_read_write(store: Store, tmp_path: Path) -> None:
    put(store, b"a", b"b")
    store.checkpoint(tmp_path / "copy")
    put(store, b"c")
    copy = Store.open(tmp_path / "copy", wal=False, read_only=True)
    assert list(copy.keys(b"", b"z")) == [b"a", b"b"]
    copy.close()
    copy = Store.open(tmp_path / "copy", wal=False)
    put(copy, b"d")
    assert list(copy.keys(b"", b"z")) == [b"a", b"b", b"d"]
    copy.close()


def test_open_fails_when_the_store_is_locked_or_missing(store: Store, tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="LOCK"):
        Store.open(store.path, wal=True)
    with pytest.raises(StorageError):
        Store.open(tmp_path / "nothing", wal=False, read_only=True)


def test_reopened_store_uses_the_new_options(tmp_path: Path) -> None:
    for block_cache_bytes in (48 << 20, 24 << 20):
        options = StoreOptions(block_cache_bytes=block_cache_bytes)
        store = Store.open(tmp_path / "store", wal=True, options=options)
        assert store.property_int("rocksdb.block-cache-capacity") == block_cache_bytes
        store.close()


def test_small_scattered_writes_do_not_rewrite_large_tables(tmp_path: Path) -> None:
    with closing(Store.open(tmp_path / "store", wal=False)) as store:
        batch = Batch()
        for number in range(40_000):
            batch.put(b"%08d" % number, os.urandom(100))
        store.write(batch)
        store.flush()
        (stored,) = (tmp_path / "store").glob("*.sst")
        for _ in range(40):
            put(store, b"%08d" % 0, b"%08d" % 20_000, b"%08d" % 39_999)
            store.flush()
            wait_for_merges(store)
        small = [path for path in (tmp_path / "store").glob("*.sst") if path != stored]
        assert stored.exists(), "no merge took it"
        assert len(small) < 10, "the others are merged with each other"
        assert store.get(b"%08d" % 20_000) == b"value of %08d" % 20_000


def test_deleted_rows_are_removed_by_compaction(tmp_path: Path) -> None:
    with closing(Store.open(tmp_path / "store", wal=False)) as store:
        for first in range(0, 40_000, 4_000):
            batch, deletion = Batch(), Batch()
            for number in range(first, first + 4_000):
                batch.put(b"%08d" % number, os.urandom(100))
                deletion.delete(b"%08d" % number)
            for changes in (batch, deletion):
                store.write(changes)
                store.flush()
                wait_for_merges(store)
        size = sum(path.stat().st_size for path in (tmp_path / "store").glob("*.sst"))
        assert size < 10 * 4_000 * 108 // 3


def wait_for_merges(store: Store) -> None:
    properties = ("rocksdb.compaction-pending", "rocksdb.num-running-compactions")
    wait_for(lambda: not any(map(store.property_int, properties)), "the compactions to finish")


def test_closed_store_raises_storage_error(tmp_path: Path) -> None:
    store = Store.open(tmp_path / "store", wal=True, options=StoreOptions(compressed=False))
    store.close()
    store.close()
    with pytest.raises(StorageError):
        store.get(b"a")
    with pytest.raises(StorageError):
        store.sync_wal()
    with pytest.raises(StorageError):
        store.scan(b"a", b"b")


def _write_log(path: Path) -> Path:
    store = Store.open(path, wal=True)
    for number in range(8):
        put(store, b"key%d" % number + b"x" * 1000)
    store.sync_wal()
    copy = path.with_name("crashed")
    copy.mkdir()
    for file in path.iterdir():
        if file.name != "LOCK":
            (copy / file.name).write_bytes(file.read_bytes())
    store.close()
    return copy


@pytest.mark.essential
def test_open_fails_when_the_wal_is_corrupt_in_the_middle(tmp_path: Path) -> None:
    crashed = _write_log(tmp_path / "store")
    log = max(crashed.glob("*.log"), key=lambda file: file.stat().st_size)
    data = bytearray(log.read_bytes())
    data[len(data) // 2] ^= 1
    log.write_bytes(data)
    with pytest.raises(Corrupt):
        Store.open(crashed, wal=True)


@contextmanager
def _exit_on_hang() -> Iterator[None]:
    """End the process if the block hangs. RocksDB holds the GIL, so pytest's timeout would never fire."""
    faulthandler.dump_traceback_later(HANG_TIMEOUT_S, exit=True, file=sys.__stderr__)
    try:
        yield
    finally:
        faulthandler.cancel_dump_traceback_later()


def _damage_first_record_type(store: Path) -> Path:
    log = newest_wal(store)
    flip_byte(log, 6, bits=4)
    return log


@pytest.mark.parametrize("pattern", ["*.log", "MANIFEST-*"])
def test_open_reports_every_damaged_record_type_and_does_not_hang(tmp_path: Path, pattern: str) -> None:
    with closing(Store.open(tmp_path / "store", wal=True)) as store:
        for key in (b"a", b"b", b"c"):
            put(store, key)
        store.sync_wal()
        crashed = shutil.copytree(tmp_path / "store", tmp_path / "crashed")
    (file,) = crashed.glob(pattern)
    data = bytearray(file.read_bytes())
    second_type_offset = 7 + int.from_bytes(data[4:6], "little") + 6
    with _exit_on_hang():
        for record_type in set(range(256)) - {data[second_type_offset]}:
            path = shutil.copytree(crashed, tmp_path / str(record_type))
            data[second_type_offset] = record_type
            (path / file.name).write_bytes(data)
            with pytest.raises(Corrupt):
                Store.open(path, wal=True)
            assert (path / file.name).read_bytes() == data
            if file.suffix == ".log":
                with closing(Store.open(path, wal=True, options=StoreOptions(stop_at_damage=True))) as store:
                    assert list(store.keys(b"a", b"z")) == [b"a"]
            else:
                with pytest.raises(Corrupt):
                    Store.open(path, wal=True, options=StoreOptions(stop_at_damage=True))
            shutil.rmtree(path)


def test_salvage_of_a_damaged_record_type_leaves_a_preserved_link_unchanged(tmp_path: Path) -> None:
    log = _damage_first_record_type(_write_log(tmp_path / "store"))
    (preserved := tmp_path / "preserved").hardlink_to(log)
    original = preserved.read_bytes()
    with _exit_on_hang():
        Store.open(log.parent, wal=True, options=StoreOptions(stop_at_damage=True)).close()
    assert preserved.read_bytes() == original


@pytest.mark.root
@needs_root
def test_salvage_of_a_damaged_record_type_reports_a_full_disk_and_can_be_repeated(tmp_path: Path) -> None:
    options = StoreOptions(stop_at_damage=True)
    with SmallDisk(tmp_path / "disk", mebibytes=16) as disk, _exit_on_hang():
        log = _damage_first_record_type(_write_log(disk.path / "store"))
        original = log.read_bytes()
        disk.fill()
        with pytest.raises(DiskFull):
            Store.open(log.parent, wal=True, options=options)
        assert log.read_bytes() == original
        (disk.path / "taken").unlink()
        Store.open(log.parent, wal=True, options=options).close()
        assert not list(log.parent.glob("*tmp"))


def test_torn_wal_tail_is_discarded(tmp_path: Path) -> None:
    crashed = _write_log(tmp_path / "store")
    log = max(crashed.glob("*.log"), key=lambda file: file.stat().st_size)
    log.write_bytes(log.read_bytes()[:-100])
    store = Store.open(crashed, wal=True)
    assert sum(1 for _ in store.keys(b"key", b"kez")) == 7
    store.close()


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("IO error: No space left on device: While appending to file", DiskFull),
        ("IO error: While appending to file: 000065.log: Disk quota exceeded", DiskFull),
        ("IO error: Writer has previous error.", DiskFull),
        ("Result incomplete: Write stall", Stalled),
        ("Corruption: block checksum mismatch", Corrupt),
        ("IO error: Input/output error", StorageError),
    ],
)
def test_rocksdb_errors_map_to_typed_exceptions(text: str, kind: type[StorageError]) -> None:
    assert type(storage_error(Exception(text))) is kind


def test_open_reports_that_another_process_holds_the_store(tmp_path: Path) -> None:
    program = "import sys; from raftcore.storage.kv import Store; Store.open(sys.argv[1], wal=True)"
    with closing(Store.open(tmp_path / "store", wal=True)):
        words = [sys.executable, "-c", program, str(tmp_path / "store")]
        rejected = subprocess.run(words, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False)
    assert "store: another process has it open" in rejected.stderr


@pytest.mark.parametrize("gone", ["*.sst", "CURRENT", "MANIFEST-*"])
def test_missing_file_raises_data_lost(tmp_path: Path, gone: str) -> None:
    store = Store.open(tmp_path / "store", wal=False)
    batch = Batch()
    batch.put(b"key", b"value")
    store.write(batch)
    store.flush()
    store.close()
    for path in (tmp_path / "store").glob(gone):
        path.unlink()
    with pytest.raises(DataLost):
        Store.open(tmp_path / "store", wal=False)


def test_reopen_waits_until_scans_of_the_closed_store_are_released(tmp_path: Path) -> None:
    store = Store.open(tmp_path / "store", wal=False)
    batch = Batch()
    for number in range(1_000):
        batch.put(b"%d" % number, b"x")
    store.write(batch)
    scan = store.scan(b"0", b":")
    next(scan)
    store.close()
    with pytest.raises(StorageError, match="lock"):
        Store.open(tmp_path / "store", wal=False)
    with ThreadPoolExecutor(1) as thread:
        opening = thread.submit(Store.open, tmp_path / "store", wal=False, lock_timeout_s=30)
        with pytest.raises(StorageError, match="closed"):
            list(scan)
        scan.close()
        del scan
        opened = opening.result(HANG_TIMEOUT_S)
    assert opened.get(b"7") == b"x"
    opened.close()


def test_flush_is_not_retried_while_rocksdb_recovers_from_a_full_disk(tmp_path: Path) -> None:
    """The store does not retry a flush while RocksDB is recovering from a full disk.

    RocksDB recovers only when no flush is running, so a retry every second would prevent the recovery
    forever.
    """
    tried = 0

    def flush() -> None:
        nonlocal tried
        tried += 1
        raise OSError("IO error: No space left on device: While appending to file")

    database: Any = SimpleNamespace(
        get=None, flush=flush, property_int_value=lambda _: 1, write=lambda *_: None
    )
    store = Store(database, Cache(0), tmp_path, wal=False, options=StoreOptions())
    for _ in range(3):
        with pytest.raises(DiskFull):
            store.flush()
    assert tried == 1
    store.write(Batch())
    with pytest.raises(DiskFull):
        store.flush()
    assert tried == 2, "it takes writes again"


@needs_root
@pytest.mark.root
def test_writes_that_fit_in_memory_succeed_while_the_disk_is_full(tmp_path: Path) -> None:
    with (
        SmallDisk(tmp_path / "disk", mebibytes=16) as disk,
        closing(Store.open(disk.path / "store", wal=False)) as store,
    ):
        put(store, *(b"%d" % number for number in range(10_000)))
        disk.fill()
        for number in range(3):
            with pytest.raises(DiskFull):
                store.flush()
            put(store, b"later %d" % number)
        disk.empty()
        store.flush()
        assert store.get(b"later 2") == b"value of later 2"


def test_manifest_is_replaced_before_it_grows_large(tmp_path):
    """The MANIFEST records the first and the last key of each flush, so long keys make it grow quickly."""
    key = bytes(50_000)
    with closing(Store.open(tmp_path, wal=False)) as store:
        for _ in range(40):
            put(store, key)
            store.flush()
        assert max(file.stat().st_size for file in tmp_path.glob("MANIFEST-*")) < 2 << 20

    with closing(Store.open(tmp_path, wal=False)) as store:
        assert store.get(key) == b"value of " + key


def test_rewrite_leaves_a_deleted_key_in_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The MANIFEST has the last key of each table file, and a compaction retains the rows of a snapshot."""
    monkeypatch.setattr(kv, "_SNAPSHOT_TIMEOUT_S", 0)
    with closing(Store.open(tmp_path, wal=False)) as store:
        put(store, b"kept", b"secret")
        store.flush()
        snapshot = store.snapshot()
        batch = Batch()
        batch.delete(b"secret")
        store.write(batch)
        with pytest.raises(Stalled):
            store.rewrite()

        del snapshot
        old_files = store.rewrite()
        wait_for(lambda: not any(map(Path.exists, old_files)), "the deletion of the old files")
        assert [path.name for path in tmp_path.iterdir() if b"secret" in path.read_bytes()] == []
        assert list(store.keys(b"", b"\xff\xff")) == [b"kept"]
