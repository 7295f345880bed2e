"""Saves the column cache on disk, where the next SQL process finds it after a restart.

A row holds one stretch of a namespace. It is deleted before a change of its tasks is written: whatever prefix
of the writes a crash leaves (`raftcore.storage.kv`), each row that is there is true of the tasks beside it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import count
from typing import Final, NamedTuple

import pyarrow as pa

from raftcore import Batch, Store
from z4sql.tasks.clock_steps import read_clock
from z4sql.tasks.keys import COLUMNS, SUFFIX_BYTES

_NUMBER_BYTES: Final = 8
_END: Final = COLUMNS + b"\xff" * _NUMBER_BYTES
_PLACES: Final = "places"
"""No column of tasks has this name."""
_READING: Final = pa.ipc.IpcReadOptions(use_threads=False)
_WRITING: Final = pa.ipc.IpcWriteOptions(compression="lz4", use_threads=False)
"""Compressed columns do not hold on to the row that they were read from."""


class Stretch(NamedTuple):
    """All tasks of ``space`` in ``[lo, hi)``; for the fields see `z4sql.sql.scan.column_cache.Segment`."""

    space: bytes
    lo: bytes
    hi: bytes
    places: bytes
    columns: Mapping[str, pa.Array]


class SavedColumns:
    """The rows of one store. Nobody may change its tasks while a method runs, but for `encoded`."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._forgotten: list[bytes] = []
        self._numbers = count(1)

    def read(self) -> Iterator[tuple[bytes, Stretch]]:
        """What an earlier process saved, by the rows' keys. :raises StorageError:"""
        clock = read_clock(self._store).encode()
        for key, data in self._store.scan(COLUMNS, _END):
            self._numbers = count(int.from_bytes(key[-_NUMBER_BYTES:], "big") + 1)
            batch = pa.ipc.open_stream(data, options=_READING).read_next_batch()
            about = batch.schema.metadata
            if about[b"clock"] != clock:
                # The process ended between setting the clock and deleting the row.
                self.forget(key)
                continue
            columns = dict(zip(batch.schema.names, batch.columns, strict=True))
            places = columns.pop(_PLACES).buffers()[1].to_pybytes()
            yield key, Stretch(about[b"space"], about[b"lo"], about[b"hi"], places, columns)

    def encoded(self, stretch: Stretch) -> bytes:
        """What `put` takes. The instants are those that the clock shows now."""
        rows = len(stretch.places) // SUFFIX_BYTES
        places = pa.Array.from_buffers(pa.binary(SUFFIX_BYTES), rows, [None, pa.py_buffer(stretch.places)])
        about = {
            "space": stretch.space,
            "lo": stretch.lo,
            "hi": stretch.hi,
            "clock": read_clock(self._store).encode(),
        }
        batch = pa.RecordBatch.from_arrays(
            [places, *stretch.columns.values()], names=[_PLACES, *stretch.columns], metadata=about
        )
        sink = pa.BufferOutputStream()
        with pa.ipc.new_stream(sink, batch.schema, options=_WRITING) as stream:
            stream.write_batch(batch)
        data: bytes = sink.getvalue().to_pybytes()
        return data

    def put(self, data: bytes) -> bytes:
        """Write a row. Returns its key. :raises StorageError:"""
        key = COLUMNS + next(self._numbers).to_bytes(_NUMBER_BYTES, "big")
        batch = Batch()
        batch.put(key, data)
        self._write(batch)
        return key

    def forget(self, key: bytes) -> None:
        """Delete the row with the next one that is written, or by `delete_forgotten`."""
        self._forgotten.append(key)

    def delete_forgotten(self) -> None:
        """Before any task changes. :raises StorageError: the rows are still there, and none may change."""
        if self._forgotten:
            self._write(Batch())

    def _write(self, batch: Batch) -> None:
        for key in self._forgotten:
            batch.delete(key)
        self._store.write(batch)
        self._forgotten.clear()
