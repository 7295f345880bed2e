"""An ordered key-value store on disk: the one module that sees RocksDB's binding and its untyped errors.

The binding holds the GIL in everything but `flush`, `sync_wal` and `close`; those belong in a thread.
One column family only: without a write-ahead log a flush of several families parts them.
"""

from __future__ import annotations

import re
import shutil
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from rocksdict import (
    AccessType,
    BlockBasedOptions,
    BottommostLevelCompaction,
    Cache,
    Checkpoint,
    CompactOptions,
    DbClosedError,
    DBCompactionStyle,
    DBCompressionType,
    DBRecoveryMode,
    Env,
    Options,
    Rdict,
    ReadOptions,
    UniversalCompactOptions,
    WriteBatch,
    WriteOptions,
)

from raftcore.core.errors import Corrupt, DataLost, DiskFull, Stalled, StorageError, StoreClosed, StoreInUse

Item = tuple[bytes, bytes]
_Row = TypeVar("_Row")
_Origin = tuple["Store", Any, int]
"""The store of a scan, its database, and the sequence number at which the scan started."""

_LOCK_PAUSE_S = 0.01
_REOPEN_PATIENCE_S = 2.0
_FULL = ("No space left", "quota exceeded", "Space limit", "Writer has previous error")
"""The last is all that RocksDB says of a log that had no room for an earlier write. One that failed otherwise
was told of then, and ended the process."""
_CLOSING = "Already mutably borrowed"
"""What the binding says of a store that another thread is closing."""
_GONE = ("No such file", "existing log file", "file size mismatch")
"""A file is missing or cut short; RocksDB calls most of it corruption."""
_WRITE_BUFFER_BYTES = 16 << 20
"""Small: to insert into 64 MiB costs half as much again, and its memory is touched for the first time."""
_WRITE_BUFFER_BYTES_MIN = 1 << 20
_BUFFERS_PER_DISK = 64
"""What waits in memory needs room once it is written: on small disks less may wait."""
_MANIFEST_BYTES = 256 << 10
"""How much room a store takes for its list of files, in advance."""
_FLUSH_ANYWAY_S = 30.0
_RECOVERY_S = 7.0
"""After a flush without room RocksDB looks at the disk every 5 s, and waits until no other flush is tried."""
_WRITE_BUFFERS = 16
_WAL_BYTES_MAX = 512 << 20
_INFO_LOG_BYTES_MAX = 4 << 20
_RUNS = 8
"""From how many sorted runs on some are merged."""
_RUNS_SLOW, _RUNS_MAX = 40, 56
"""From how many on writes are refused as stalled: more than RocksDB's 20, which one long merge brings."""
_RUN_SIZE_RATIO_PERCENT = 20
"""How much larger than all newer ones together a run may be to be merged with them."""
_RECLAIMED_SHARE_MIN = 0.1
_OPENING_BYTES = 512 << 10
_VERIFY_STEP_ROWS = 256
_VERIFY_READAHEAD_BYTES = 1 << 20
_GARBAGE_PERCENT_MAX = 100
"""Of the oldest run: when all newer ones together are larger, all are merged and what was deleted goes."""


@dataclass(slots=True, frozen=True)
class StoreOptions:
    """Memory and layout of one store."""

    block_cache_bytes: int = 64 << 20
    block_bytes: int = 16 << 10
    compressed: bool = True
    auto_compaction: bool = True
    """False for data that is written in order and deleted in order: merging it by itself is wasted work."""
    stop_at_damage: bool = False
    """Whether opening drops the write-ahead log from its first damaged record on, instead of failing."""
    direct_reads: bool = False
    """Whether reads bypass the page cache of the operating system."""


class Batch:
    """Changes that `Store.write` makes atomically, in the order in which they were put here.

    Good for one write. ``put(key, value)``, ``delete(key)`` and ``delete_range(lo, hi)`` are the binding's
    own bound methods, because they are called for every row.
    """

    __slots__ = ("_batch", "delete", "delete_range", "put")

    put: Callable[[bytes, bytes], None]
    delete: Callable[[bytes], None]
    delete_range: Callable[[bytes, bytes], None]

    def __init__(self) -> None:
        batch = WriteBatch(raw_mode=True)
        self._batch = batch
        self.put = batch.put
        self.delete = batch.delete
        self.delete_range = batch.delete_range

    def __len__(self) -> int:
        return int(self._batch.len())

    @property
    def size_bytes(self) -> int:
        return int(self._batch.size_in_bytes())


class _Walk(Iterator[_Row]):
    """Rows of a key range, as of the moment when the walk was opened. ``iter(walk)`` is the fast way."""

    __slots__ = ("_rows",)

    def __init__(self, rows: Generator[_Row, None, None]) -> None:
        self._rows = rows

    def __iter__(self) -> Iterator[_Row]:
        return self._rows

    def __next__(self) -> _Row:
        return next(self._rows)

    def close(self) -> None:
        """Let go of the files and memory that the walk pins."""
        self._rows.close()


class Scan(_Walk[Item]):
    """Keys with their values."""

    __slots__ = ()


class Keys(_Walk[bytes]):
    """Keys alone."""

    __slots__ = ()


class StoreCursor:
    """One item after another, wherever they lie, as of the moment when this was opened.

    To move it costs half of a `Scan`. At the end, or in front of the first item, it gives None.
    """

    __slots__ = ("_iterator", "_options", "_store")

    def __init__(self, store: Store) -> None:
        self._store = store
        self._options = ReadOptions()
        self._iterator = store._database.iter(self._options)

    def seek(self, key: bytes) -> Item | None:
        """The first item at ``key`` or behind. :raises StorageError: as all other steps."""
        return self._moved(lambda: self._iterator.seek(key))

    def seek_before(self, key: bytes) -> Item | None:
        """The last item in front of ``key``, which is no key in the store."""
        return self._moved(lambda: self._iterator.seek_for_prev(key))

    def next(self) -> Item | None:
        return self._moved(self._iterator.next)

    def previous(self) -> Item | None:
        return self._moved(self._iterator.prev)

    def _moved(self, move: Callable[[], None]) -> Item | None:
        try:
            move()
            if self._iterator.valid():
                return self._iterator.key(), self._iterator.value()
            self._iterator.status()
        except Exception as error:
            raise self._store._note_error(error) from error
        return None


class StoreSnapshot:
    """Point reads of one store at one moment, whatever is written meanwhile.

    No scans: the iterators of rocksdict 0.3.29's snapshots see later writes. A `Scan` that was opened at the
    same moment, without a write between, is as consistent.
    """

    __slots__ = ("_source", "_store")

    def __init__(self, store: Store) -> None:
        self._store = store
        self._source = store._database.snapshot()

    def get(self, key: bytes) -> bytes | None:
        """The value of ``key``, or None. :raises StorageError: when it cannot be read."""
        try:
            value: bytes | None = self._source[key]
        except Exception as error:
            if "key not found" in str(error):
                return None
            raise self._store._note_error(error) from error
        return value


class Store:
    """One RocksDB directory. Every method maps the binding's errors to `StorageError` and its kin."""

    __slots__ = (
        "_database",
        "_flush_at_s",
        "_get",
        "_options",
        "_short_since_s",
        "_wal",
        "_write_options",
        "damage",
        "path",
    )

    def __init__(
        self, database: Any, path: Path, *, wal: bool, options: StoreOptions = StoreOptions()
    ) -> None:
        self._options, self._wal = options, wal
        self._database = database
        self._get = database.get
        self.path = path
        self._flush_at_s = 0.0
        """No flush is tried before: the last one found no room."""
        self._short_since_s: float | None = None
        """Since when there has been no room for what is in memory."""
        self.damage: StorageError | None = None
        """The first `Corrupt` or `DataLost` error that an operation raised, for the owner of the store."""
        self._write_options = WriteOptions()
        # A stalled write would sleep inside RocksDB with the GIL held, and heartbeats with it.
        self._write_options.no_slowdown = True
        # What one batch writes lies close together: a fifth of the cost of the memory table is saved.
        self._write_options.memtable_insert_hint_per_batch = True
        # The binding's stubs call this a method; it is a property.
        self._write_options.disable_wal = not wal  # type: ignore[method-assign,assignment,unused-ignore]

    @classmethod
    def open(
        cls,
        path: Path | str,
        *,
        wal: bool,
        read_only: bool = False,
        options: StoreOptions | None = None,
        patience_s: float = 0.0,
    ) -> Store:
        """Open the store at ``path``, made when missing unless ``read_only``.

        Without ``wal`` a crash leaves a prefix of the writes, as far as the last `flush`. A `Scan` holds a
        closed store's lock until its next step fails; ``patience_s`` is how long a thread waits for that.

        :raises Corrupt: when its log is damaged anywhere but at a torn tail.
        :raises StorageError: when it cannot be opened, or is open elsewhere.
        """
        path, options = Path(path), options or StoreOptions()
        access = AccessType.read_only(False) if read_only else AccessType.read_write()
        if not (path / "CURRENT").exists() and any(path.glob("*.sst")):
            # RocksDB would create an empty store, and delete the table files.
            raise DataLost(f"{path / 'CURRENT'} is missing")
        deadline_s = time.monotonic() + patience_s
        while True:
            opened = _open_options(options, path, create=not read_only)
            try:
                # Unless told per family, what exists is opened as it was before, and with a cache of 8 MiB.
                families = {"default": opened}
                return cls(Rdict(str(path), opened, families, access), path, wal=wal, options=options)
            except Exception as error:
                if "lock hold by current process" not in str(error) or time.monotonic() >= deadline_s:
                    raise storage_error(error, opening=_damaged_file(path, error)) from error
            time.sleep(_LOCK_PAUSE_S)

    def _note_error(self, error: Exception) -> StorageError:
        """Return the typed form of an exception of the binding, and record it if it indicates damage."""
        problem = storage_error(error)
        if self.damage is None and isinstance(problem, Corrupt | DataLost):
            # A copy, because the traceback of the raised error would keep iterators and their files open.
            self.damage = type(problem)(*problem.args)
        return problem

    def reopen(self) -> None:
        """Close and open: RocksDB does not write or merge as before once it had no room.

        Without a log only what was flushed is left. Whoever has this object goes on with it; a `Scan` ends
        with an error. :raises StorageError: the store is closed.
        """
        with suppress(StorageError):
            # Closing raises the error of a failed write once more.
            if self._wal:
                self._cancel_merges()
            self.close()
        fresh = Store.open(self.path, wal=self._wal, options=self._options, patience_s=_REOPEN_PATIENCE_S)
        self._database, self._get = fresh._database, fresh._get

    def _cancel_merges(self) -> None:
        """Before a close by which nothing is lost. A flush without room makes it wait for a second."""
        try:
            self._database.cancel_all_background(False)
        except Exception as error:
            raise self._note_error(error) from error

    def get(self, key: bytes) -> bytes | None:
        """The value of ``key``, or None."""
        try:
            value: bytes | None = self._get(key)
        except Exception as error:
            raise self._note_error(error) from error
        return value

    def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """The values of ``keys``, in their order."""
        try:
            values: list[bytes | None] = self._get(list(keys))
        except Exception as error:
            raise self._note_error(error) from error
        return values

    def write(self, batch: Batch) -> None:
        """Make the batch's changes, all or none; durable after `sync_wal` (or `flush` without a log).

        :raises Stalled: nothing was written.
        """
        try:
            self._database.write(batch._batch, self._write_options)
        except Exception as error:
            raise self._note_error(error) from error
        self._flush_at_s = 0.0

    def sync_wal(self) -> None:
        """fsync the write-ahead log: every write that ended before is durable. Releases the GIL.

        :raises StorageError: never call again: a second fsync may report success for lost pages.
        """
        try:
            self._database.flush_wal(True)
        except Exception as error:
            raise self._note_error(error) from error

    def flush(self) -> None:
        """Write everything in memory to files and fsync them. Releases the GIL.

        :raises DiskFull: mostly before it is tried. Once it failed, RocksDB refuses all writes, also of what
            memory has room for, until it looks at the disk again five seconds later.
        """
        self._check_room_to_flush()
        if time.monotonic() < self._flush_at_s:
            raise DiskFull(f"{self.path}: the last flush found no room, and the next one waits")
        try:
            self._database.flush()
        except Exception as error:
            problem = self._note_error(error)
            if isinstance(problem, DiskFull):
                self._flush_at_s = time.monotonic() + _RECOVERY_S
            raise problem from error

    def _check_room_to_flush(self) -> None:
        """What is in memory needs no more room than there. After a purge it needs far less: try at times."""
        tables = ("active-mem-table", "imm-mem-tables")
        has_rows = any(self.property_int(f"rocksdb.num-entries-{table}") for table in tables)
        needed_bytes = (self.property_int("rocksdb.cur-size-all-mem-tables") or 0) + _MANIFEST_BYTES
        free_bytes = shutil.disk_usage(self.path).free
        if free_bytes >= needed_bytes or not has_rows:
            self._short_since_s = None
            return
        now_s = time.monotonic()
        since_s = self._short_since_s = self._short_since_s or now_s
        if now_s - since_s < _FLUSH_ANYWAY_S:
            raise DiskFull(f"{self.path}: {needed_bytes} bytes may be needed, {free_bytes} are free")
        self._short_since_s = now_s

    def compact(self, lo: bytes, hi: bytes) -> None:
        """Give back the space of what was deleted in ``[lo, hi)``. Takes long; releases the GIL."""
        try:
            self._database.compact_range(lo, hi)
        except Exception as error:
            raise self._note_error(error) from error

    def deleted_share(self) -> float:
        """Which part of the rows on disk is deleted, 0 to 1: `compact` gives their space back."""
        try:
            told = str(self._database.property_value("rocksdb.aggregated-table-properties"))
        except Exception as error:
            raise self._note_error(error) from error
        counted = {name: int(count) for name, count in re.findall(r"# (entries|deletions)=(\d+)", told)}
        deletions = counted.get("deletions", 0)
        return min(1.0, deletions / max(1, counted.get("entries", 0) - deletions))

    def mend(self) -> None:
        """Open the store anew after writes or merges without room, where much is to be reclaimed.

        Until then RocksDB merges nothing for which there is no room as long as it counts what was deleted.
        """
        has_failed = self.property_int("rocksdb.background-errors")
        if has_failed and self.deleted_share() >= _RECLAIMED_SHARE_MIN:
            self._check_room(_OPENING_BYTES)
            self.reopen()

    def reclaim(self) -> bool:
        """Give back the space of deleted rows if they are many; whether that was so. For a thread.

        :raises DiskFull: what is left is written anew, and there is no room for that.
        """
        share = self.deleted_share()
        if share < _RECLAIMED_SHARE_MIN:
            return False
        stored_bytes = self.property_int("rocksdb.total-sst-files-size") or 0
        self._check_room(int((1 - share) * stored_bytes))
        self.compact(b"", b"\xff")
        return True

    def rewrite(self) -> None:
        """Rewrite all table files, so that they contain no deleted or overwritten value. Releases the GIL.

        Raises:
            Stalled: If the compaction failed, for example because the disk has no space for a second copy.
            StorageError: If the store cannot be read or written.
        """
        self._check_room(self.property_int("rocksdb.total-sst-files-size") or 0)
        options = CompactOptions()
        options.set_exclusive_manual_compaction(False)
        options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
        errors = self.property_int("rocksdb.background-errors")
        try:
            self._database.compact_range(b"", b"\xff", options)
        except Exception as error:
            raise self._note_error(error) from error
        # The binding drops the status of a compaction. After a corruption, the next flush returns it.
        if self.property_int("rocksdb.background-errors") != errors:
            self.flush()
            raise Stalled(f"{self.path}: the compaction failed; see the file LOG in this directory")

    def read_blocks(self) -> Iterator[None]:
        """Read every data block of a checkpoint, which makes RocksDB verify the block checksums.

        The generator yields after every few rows, so that the caller can pace it.

        Raises:
            Corrupt: If a checksum does not match.
            DataLost: If the MANIFEST does not list a table file. RocksDB ignores a damaged last record of
                the MANIFEST, and would present an older state.
        """
        options = ReadOptions()
        options.set_readahead_size(_VERIFY_READAHEAD_BYTES)
        try:
            listed = {Path(file["name"]).name for file in self._database.live_files()}
            rows = self._database.iter(options)
            rows.seek_to_first()
            while rows.valid():
                for _ in range(_VERIFY_STEP_ROWS):
                    rows.next()
                    if not rows.valid():
                        break
                yield
            rows.status()
        except Exception as error:
            raise self._note_error(error) from error
        if unlisted := sorted({file.name for file in self.path.glob("*.sst")} - listed):
            raise DataLost(f"{self.path}: the MANIFEST is incomplete and does not list {unlisted[0]}")

    def _check_room(self, needed_bytes: int) -> None:
        """:raises DiskFull:"""
        free_bytes = shutil.disk_usage(self.path).free
        if needed_bytes > free_bytes:
            raise DiskFull(f"{self.path}: {needed_bytes} bytes are needed for a while, {free_bytes} are free")

    def checkpoint(self, path: Path | str) -> None:
        """Make ``path``, which must not exist, a copy by hard links; flushes first, without the GIL."""
        self.flush()
        # RocksDB reports a missing target directory like a missing file of the store.
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        try:
            Checkpoint(self._database).create_checkpoint(str(path))
        except Exception as error:
            raise self._note_error(error) from error

    def snapshot(self) -> StoreSnapshot:
        """Point reads as of now."""
        try:
            return StoreSnapshot(self)
        except Exception as error:
            raise self._note_error(error) from error

    def scan(self, lo: bytes, hi: bytes, *, backwards: bool = False) -> Scan:
        """Items with ``lo <= key < hi``. :raises StorageError: also at the end, when it came too early."""
        return Scan(_items(self, lo, hi, backwards))

    def keys(self, lo: bytes, hi: bytes, *, backwards: bool = False) -> Keys:
        """As `scan`, keys only."""
        return Keys(_keys(self, lo, hi, backwards))

    def cursor(self) -> StoreCursor:
        """To look at many places of the store as of now."""
        try:
            return StoreCursor(self)
        except Exception as error:
            raise self._note_error(error) from error

    def property_int(self, name: str) -> int | None:
        """One of RocksDB's integer properties ("rocksdb.estimate-num-keys"), None when it has none such."""
        try:
            value: int | None = self._database.property_int_value(name)
        except Exception as error:
            raise self._note_error(error) from error
        return value

    def close(self) -> None:
        """Flush and close; closing again does nothing. What finds no room is left out; `flush` says so."""
        try:
            self._database.close()
        except DbClosedError:
            return
        except Exception as error:
            # A damaged store cannot flush, but it must close so that it can be replaced.
            if not isinstance(problem := storage_error(error), DiskFull) and self.damage is None:
                raise problem from error


def storage_error(error: Exception, *, opening: Path | None = None) -> StorageError:
    """The typed form of one of the binding's bare exceptions, told apart by RocksDB's status text."""
    if isinstance(error, DbClosedError) or _CLOSING in str(error):
        return StoreClosed("the store was closed")
    text = str(error) if opening is None else f"{opening}: {error}"
    if "While lock file" in text:
        return StoreInUse(f"{opening}: another process has it open")
    if any(said in text for said in _FULL):
        return DiskFull(text)
    if "Write stall" in text:
        return Stalled(text)
    if any(said in text for said in _GONE):
        return DataLost(text)
    if "Corruption" in text or "checksum mismatch" in text:
        return Corrupt(text)
    return StorageError(text)


def _damaged_file(path: Path, error: Exception) -> Path:
    """The log file that could not be replayed, which RocksDB names in its own log only; else ``path``."""
    if "Corruption" not in str(error):
        return path
    try:
        said = (path / "LOG").read_text(errors="replace")
    except OSError:
        return path
    named: list[str] = re.findall(r"/([0-9]+\.log): dropping ", said)
    return path / named[-1] if named else path


def _items(store: Store, lo: bytes, hi: bytes, backwards: bool) -> Generator[Item, None, None]:
    options, source = _up_to(hi), store._database
    try:
        sequence = source.latest_sequence_number()
        rows = source.items(backwards=backwards, from_key=None if backwards else lo, read_opt=options)
    except Exception as error:
        raise store._note_error(error) from error
    return _walk_items(rows, options, (store, source, sequence), lo, hi, backwards=backwards)


def _walk_items(
    rows: Iterator[Item], options: Any, origin: _Origin, lo: bytes, hi: bytes, *, backwards: bool
) -> Generator[Item, None, None]:
    last: bytes | None = None
    try:
        for item in rows:
            last = item[0]
            if backwards and last < lo:
                return
            yield item
        _require_end(origin, lo, hi, last, backwards)
    finally:
        # The binding lets options die first: its iterator then reads freed bounds, and ends early.
        del rows, options


def _keys(store: Store, lo: bytes, hi: bytes, backwards: bool) -> Generator[bytes, None, None]:
    options, source = _up_to(hi), store._database
    try:
        sequence = source.latest_sequence_number()
        rows = source.keys(backwards=backwards, from_key=None if backwards else lo, read_opt=options)
    except Exception as error:
        raise store._note_error(error) from error
    return _walk_keys(rows, options, (store, source, sequence), lo, hi, backwards=backwards)


def _walk_keys(
    rows: Iterator[bytes], options: Any, origin: _Origin, lo: bytes, hi: bytes, *, backwards: bool
) -> Generator[bytes, None, None]:
    key: bytes | None = None
    try:
        for key in rows:
            if backwards and key < lo:
                return
            yield key
        _require_end(origin, lo, hi, key, backwards)
    finally:
        del rows, options


def _require_end(origin: _Origin, lo: bytes, hi: bytes, last: bytes | None, backwards: bool) -> None:
    """Raise `StorageError` if a scan stopped before the end of its range.

    The binding's iterators treat a read error as the end of the data. A second iterator therefore continues
    from the last key and reports RocksDB's status. It may find rows that were written after the scan started,
    and a damaged block can follow those rows.
    """
    store, source, sequence = origin
    options = _up_to(last if backwards and last is not None else hi)
    try:
        probe = source.iter(options)
        if backwards:
            probe.seek_to_last()
        else:
            probe.seek(lo if last is None else last + b"\0")
        has_skipped_rows = probe.valid() and source.latest_sequence_number() == sequence
        while not has_skipped_rows and probe.valid():
            if backwards:
                probe.prev()
            else:
                probe.next()
        probe.status()
    except Exception as error:
        raise store._note_error(error) from error
    finally:
        del options
    if has_skipped_rows:
        raise StorageError(f"{store.path}: a read error interrupted a scan")


def _up_to(hi: bytes) -> Any:
    """Options of a walk that ends below ``hi``.

    Only upper bounds: ``set_iterate_lower_bound`` of rocksdict 0.3.29 sets the upper bound instead.
    """
    options = ReadOptions()
    options.set_iterate_upper_bound(hi)
    return options


def _write_buffer_bytes(path: Path) -> int:
    place = path if path.exists() else path.parent
    share = shutil.disk_usage(place).total // _BUFFERS_PER_DISK if place.exists() else _WRITE_BUFFER_BYTES
    return max(_WRITE_BUFFER_BYTES_MIN, min(_WRITE_BUFFER_BYTES, share))


def _open_options(options: StoreOptions, path: Path, *, create: bool) -> Any:
    table = BlockBasedOptions()
    table.set_block_cache(Cache(options.block_cache_bytes))
    table.set_block_size(options.block_bytes)
    table.set_bloom_filter(10, False)
    opened = Options(raw_mode=True)
    opened.create_if_missing(create)
    # The default, point-in-time, silently drops the synced writes behind a damaged byte inside the log.
    opened.set_wal_recovery_mode(
        DBRecoveryMode.point_in_time()
        if options.stop_at_damage
        else DBRecoveryMode.tolerate_corrupted_tail_records()
    )
    opened.set_paranoid_checks(True)
    opened.set_use_direct_reads(options.direct_reads)
    opened.set_block_based_table_factory(table)
    opened.set_compression_type(DBCompressionType.lz4() if options.compressed else DBCompressionType.none())
    opened.set_write_buffer_size(_write_buffer_bytes(path))
    opened.set_manifest_preallocation_size(_MANIFEST_BYTES)
    opened.set_max_write_buffer_number(_WRITE_BUFFERS)
    # One thread writes.
    opened.set_allow_concurrent_memtable_write(False)
    if options.auto_compaction:
        _merge_by_size(opened)
    else:
        opened.set_disable_auto_compactions(True)
        opened.set_max_background_jobs(2)
    opened.set_max_total_wal_size(_WAL_BYTES_MAX)
    opened.set_max_log_file_size(_INFO_LOG_BYTES_MAX)
    opened.set_keep_log_file_num(2)
    return opened


def _merge_by_size(opened: Any) -> None:
    """Merge files with files of about their size, so that what a write costs does not grow with the store.

    Keys of several kinds lie in every file, so all files overlap. Merged level by level, a few new files
    would rewrite a whole level, however small they are. RocksDB wiki: Universal Compaction.
    """
    by_size = UniversalCompactOptions()
    by_size.size_ratio = _RUN_SIZE_RATIO_PERCENT
    by_size.max_size_amplification_percent = _GARBAGE_PERCENT_MAX
    opened.set_compaction_style(DBCompactionStyle.universal())
    opened.set_universal_compaction_options(by_size)
    opened.set_level_zero_file_num_compaction_trigger(_RUNS)
    opened.set_level_zero_slowdown_writes_trigger(_RUNS_SLOW)
    opened.set_level_zero_stop_writes_trigger(_RUNS_MAX)
    # A flush, and a second merge while many runs wait; merges of everything have a thread of their own.
    opened.set_max_background_jobs(3)
    environment = Env()
    environment.set_bottom_priority_background_threads(1)
    opened.set_env(environment)
