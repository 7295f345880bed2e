"""Tables for state machines: ordered maps from bytes to bytes, in RocksDB or in memory.

Changes are visible to reads immediately, and `commit` applies them atomically. Key ranges are half-open,
``[lo, hi)``. The underlying store has no write-ahead log, so a crash leaves a prefix of the commits. The
remaining commits are replayed from the Raft log.
"""

import shutil
from bisect import bisect_left, insort
from collections.abc import Generator, Iterator
from contextlib import closing
from heapq import merge
from pathlib import Path

from raftcore.core.errors import require
from raftcore.storage.directory import recover_directory, replace_directory
from raftcore.storage.kv import Batch, Store

Row = tuple[bytes, bytes]


class RocksTable:
    """An ordered key-value table that is stored in RocksDB, with uncommitted changes buffered in memory.

    The RocksDB store is created when the first row is committed, so an unused table has no cost.

    Args:
        directory: The directory for the table's files. `open` creates it if necessary.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._directory_path = directory / "store"
        self._store: Store | None = None
        self._changed: dict[bytes, bytes | None] = {}
        """The changes that are not written to the store yet. A value of None is a deletion."""

    def open(self) -> None:
        """Open the table, after cleaning up an `install` that a crash interrupted.

        Raises:
            StorageError: If the existing store cannot be opened.
        """
        self.directory.mkdir(parents=True, exist_ok=True)
        recover_directory(self._directory_path)
        if self._directory_path.exists():
            self._store = Store.open(self._directory_path, wal=False)

    @property
    def open_store(self) -> Store | None:
        """The store, or None if the table is closed or has never had a row."""
        return self._store

    def get(self, key: bytes) -> bytes | None:
        """Look up a key, taking uncommitted changes into account.

        Args:
            key: The key to look up.

        Returns:
            The value, or None if the key does not exist.

        Raises:
            StorageError: If the store cannot be read.
        """
        if key in self._changed:
            return self._changed[key]
        return None if self._store is None else self._store.get(key)

    def put(self, key: bytes, value: bytes) -> None:
        """Insert or replace a row. The change is visible immediately, and is stored by `commit`.

        Args:
            key: The row's key.
            value: The new value.
        """
        self._changed[key] = value

    def delete(self, key: bytes) -> None:
        """Delete a row if it exists. The change is visible immediately, and is stored by `commit`.

        Args:
            key: The row's key.
        """
        self._changed[key] = None

    def scan(self, lo: bytes, hi: bytes) -> Iterator[Row]:
        """Iterate over a key range, including uncommitted changes. Do not modify the table meanwhile.

        Args:
            lo: The inclusive lower bound.
            hi: The exclusive upper bound.

        Yields:
            (key, value) pairs in ascending key order.

        Raises:
            StorageError: If the store cannot be read.
        """
        # A RocksDB batch cannot be read before it is written, so merge the buffered changes in here.
        changed = sorted((key, value) for key, value in self._changed.items() if lo <= key < hi)
        with closing(self._stored(lo, hi)) as stored:
            unchanged = ((key, value) for key, value in stored if key not in self._changed)
            for key, value in merge(changed, unchanged):
                if value is not None:
                    yield key, value

    def _stored(self, lo: bytes, hi: bytes) -> Generator[Row]:
        if self._store is not None:
            with closing(self._store.scan(lo, hi)) as rows:
                yield from rows

    def commit(self) -> None:
        """Atomically write the changes since the last commit. They are durable after the next `sync`.

        Raises:
            Stalled: If the store is temporarily rejecting writes. The changes are discarded.
            StorageError: If the store has failed.
        """
        try:
            self._write()
        finally:
            self._changed.clear()

    def sync(self) -> None:
        """Make all committed changes durable. Blocks until they are on disk.

        Raises:
            DiskFull: If there is not enough free space.
            StorageError: If the store has failed.
        """
        if self._store is not None:
            self._store.flush()

    def resume_writes(self) -> None:
        """Reopen the store after a background error if that reclaims space. See `Store.resume_writes`.

        Raises:
            DiskFull: If there is not enough free space to reopen the store.
        """
        if self._store is not None:
            self._store.resume_writes()

    def reclaim(self) -> bool:
        """Compact the store if many of its rows are deleted. See `Store.reclaim`.

        Returns:
            True if the store was compacted.

        Raises:
            DiskFull: If there is not enough free space to rewrite the remaining rows.
        """
        return self._store is not None and self._store.reclaim()

    def _write(self) -> None:
        if not self._changed:
            return
        if self._store is None:
            self._store = Store.open(self._directory_path, wal=False)

        batch = Batch()
        for key, value in self._changed.items():
            if value is None:
                batch.delete(key)
            else:
                batch.put(key, value)
        self._store.write(batch)

    def checkpoint(self, path: Path) -> None:
        """Create a checkpoint, which is a hard-linked copy of the table's store.

        Args:
            path: The directory to create. It must not exist.

        Raises:
            InvariantViolation: If the table is closed or has never stored a row.
            StorageError: If the checkpoint cannot be written.
        """
        require(self._store is not None, "the table must be open to create a checkpoint")
        assert self._store is not None
        self._store.checkpoint(path)

    def install(self, path: Path) -> None:
        """Replace the table's contents with a checkpoint. A crash leaves either the old or the new contents.

        Args:
            path: The checkpoint's directory. It is moved, so it must be on the same file system.

        Raises:
            OSError: If the directory cannot be moved.
            StorageError: If the checkpoint cannot be opened.
        """
        self.close()
        replace_directory(path, self._directory_path)
        self.open()

    def close(self) -> None:
        """Close the table, and discard its uncommitted changes."""
        self._changed.clear()
        if self._store is not None:
            self._store.close()
            self._store = None

    def discard(self) -> None:
        """Delete the table's directory with all its rows. The table must be closed."""
        shutil.rmtree(self.directory, ignore_errors=True)


class MemoryTable(RocksTable):
    """A table that serves all reads from memory, and writes its changes to RocksDB only in `sync`.

    It has the same interface as `RocksTable`, and the whole table must fit in memory.

    Args:
        directory: The directory for the table's files. `open` creates it if necessary.
    """

    def open(self) -> None:
        """Open the table, and load its rows into memory.

        Keys that start with the byte 0xFF are not loaded, so a state machine must not use them.

        Raises:
            StorageError: If the existing store cannot be opened or read.
        """
        super().open()
        self._rows = dict(self._stored(b"", b"\xff"))
        self._keys = sorted(self._rows)

    def get(self, key: bytes) -> bytes | None:
        """Return the value of ``key``, or None if it does not exist."""
        return self._rows.get(key)

    def put(self, key: bytes, value: bytes) -> None:
        """Set the value of ``key``."""
        if key not in self._rows:
            insort(self._keys, key)
        self._rows[key] = value
        super().put(key, value)

    def delete(self, key: bytes) -> None:
        """Delete ``key`` if it exists."""
        if self._rows.pop(key, None) is not None:
            del self._keys[bisect_left(self._keys, key)]
            super().delete(key)

    def scan(self, lo: bytes, hi: bytes) -> Iterator[Row]:
        """Yield the rows whose keys are in ``[lo, hi)``, in key order."""
        start = bisect_left(self._keys, lo)
        stop = bisect_left(self._keys, hi)
        for at in range(start, stop):
            key = self._keys[at]
            yield key, self._rows[key]

    def commit(self) -> None:
        """Do nothing. The changes are already in memory, and become durable in `sync`."""

    def sync(self) -> None:
        """Write all changes to RocksDB, and make them durable.

        Raises:
            Stalled: If the store is temporarily rejecting writes. The changes are retained for the next call.
            StorageError: If the store has failed.
        """
        self._write()
        self._changed.clear()
        super().sync()
