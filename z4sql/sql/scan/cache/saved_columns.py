"""Saves the column cache on disk, where the next SQL process finds it after a restart.

Each segment is saved as one key-value entry in the store. The entry is deleted before any change to its tasks
is written. A crash preserves a prefix of the writes (see `raftcore.storage.kv`), so every surviving entry
matches the tasks in the store.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import count
from typing import Final, NamedTuple

import pyarrow as pa

from raftcore import Batch, Store
from z4sql.tasks.formats.clock_steps import read_clock
from z4sql.tasks.formats.keys import COLUMNS, SUFFIX_BYTES

_NUMBER_BYTES: Final = 8
_SUFFIXES_COLUMN: Final = "places"
"""The name of the saved column that holds the key suffixes. No task column has this name."""
_READ_OPTIONS: Final = pa.ipc.IpcReadOptions(use_threads=False)
_WRITE_OPTIONS: Final = pa.ipc.IpcWriteOptions(compression="lz4", use_threads=False)
"""The Arrow IPC options for saving cached columns to disk.

Compression makes loading copy each column, so a column does not keep the whole read buffer in memory.
"""


class SavedSegment(NamedTuple):
    """The saved form of a cache segment: all tasks of one namespace in the key range ``[lo, hi)``.

    See `z4sql.sql.scan.cache.column_cache.Segment` for the fields.
    """

    space: bytes
    lo: bytes
    hi: bytes
    suffixes: bytes
    columns: Mapping[str, pa.Array]


class SavedColumns:
    """The entries of the column cache that are saved in a store, so that they survive a restart.

    The store's tasks must not change while any method except `serialize` is running.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._pending_deletes: list[bytes] = []
        self._numbers = count(1)

    def read(self) -> Iterator[tuple[bytes, SavedSegment]]:
        """Yield the store key and contents of each segment that an earlier process saved.

        Segments that were saved before the latest clock adjustment are skipped and marked for deletion.

        Raises:
            StorageError: If the store cannot be read.
        """
        clock = read_clock(self._store).encode()
        for key, data in self._store.scan(COLUMNS, COLUMNS + b"\xff"):
            self._numbers = count(int.from_bytes(key[-_NUMBER_BYTES:], "big") + 1)
            batch = pa.ipc.open_stream(data, options=_READ_OPTIONS).read_next_batch()
            metadata = batch.schema.metadata
            if metadata[b"clock"] != clock:
                # The previous process exited after a clock adjustment but before it deleted this entry.
                self.mark_deleted(key)
                continue
            columns = dict(zip(batch.schema.names, batch.columns, strict=True))
            suffixes = columns.pop(_SUFFIXES_COLUMN).buffers()[1].to_pybytes()
            yield key, SavedSegment(metadata[b"space"], metadata[b"lo"], metadata[b"hi"], suffixes, columns)

    def serialize(self, segment: SavedSegment) -> bytes:
        """Serialize a cache entry into the bytes that `put` writes to the store.

        The entry's timestamps must have been converted with the cluster's current clock adjustments.
        """
        rows = len(segment.suffixes) // SUFFIX_BYTES
        suffixes = pa.Array.from_buffers(
            pa.binary(SUFFIX_BYTES), rows, [None, pa.py_buffer(segment.suffixes)]
        )
        metadata = {
            "space": segment.space,
            "lo": segment.lo,
            "hi": segment.hi,
            "clock": read_clock(self._store).encode(),
        }
        batch = pa.RecordBatch.from_arrays(
            [suffixes, *segment.columns.values()],
            names=[_SUFFIXES_COLUMN, *segment.columns],
            metadata=metadata,
        )
        sink = pa.BufferOutputStream()
        with pa.ipc.new_stream(sink, batch.schema, options=_WRITE_OPTIONS) as stream:
            stream.write_batch(batch)
        data: bytes = sink.getvalue().to_pybytes()
        return data

    def put(self, data: bytes) -> bytes:
        """Write a serialized segment to the store, and return its key.

        Raises:
            StorageError: If the write fails.
        """
        key = COLUMNS + next(self._numbers).to_bytes(_NUMBER_BYTES, "big")
        batch = Batch()
        batch.put(key, data)
        self._write(batch)
        return key

    def mark_deleted(self, key: bytes) -> None:
        """Mark the saved segment `key` for deletion by the next call of `put` or `delete_pending`."""
        self._pending_deletes.append(key)

    def delete_pending(self) -> None:
        """Delete from the store the saved cache segments that were passed to `mark_deleted`.

        Call this before writing any task, so that an outdated segment cannot be loaded after a restart.

        Raises:
            StorageError: If the deletion fails. The segments are then still stored, so the caller must not
                change the tasks that they cover.
        """
        if self._pending_deletes:
            self._write(Batch())

    def _write(self, batch: Batch) -> None:
        for key in self._pending_deletes:
            batch.delete(key)
        self._store.write(batch)
        self._pending_deletes.clear()
