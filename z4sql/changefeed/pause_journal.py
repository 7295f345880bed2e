"""Records which ranges of tasks change while the change feed is paused, even across restarts of the peer.

The SQL process uses the record to reuse its search index and cached columns for all other ranges. Each range,
or *bucket*, covers one namespace and 71 minutes of delivery times.

The file is never synced. Its header has a checksum and the log index up to which the record is complete, so
a record that has missed a change is detected and discarded.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import struct
import zlib
from collections.abc import Collection, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import Final

from z4sql.tasks.formats.keys import get_buckets
from z4sql.tasks.machine import TaskMachine

INDEX_FILE: Final = "search-index"
"""The name of the file, next to the journal, that holds the SQL process's search index during a pause."""
_MAX_BUCKETS: Final = 65_536
_HEADER: Final = struct.Struct("<QII")
"""The last recorded log index, and the length and CRC-32 of the lines that follow.

The lines are the replica's identity, the ID of the pause, and each bucket in hexadecimal.
"""


class PauseJournal:
    """The buckets that have changed during one pause. It implements `z4sql.tasks.machine.ChangeObserver`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._machine: TaskMachine | None = None
        self._store: object = None
        self._pause_id = ""
        self._index = 0
        self._buckets: set[bytes] = set()
        self._lines = bytearray()
        self._saved = (0, 0, 0)
        """The fields of the file's header."""

    def start(self, machine: TaskMachine, identity: tuple[str, int], pause_id: str = "") -> str:
        """Start a new record of the changes to `machine`, and return the ID of the pause."""
        self._machine, self._store, machine.observer = machine, machine.open_store, self
        pause_id = pause_id or f"{machine.applied_index}-{secrets.token_hex(16)}"
        self._pause_id, self._buckets, self._saved = pause_id, set(), (0, 0, 0)
        self._lines = bytearray(f"{identity!r}\n{self._pause_id}\n".encode())
        self._index = machine.applied_index
        return self._pause_id

    def restore(self, machine: TaskMachine | None, identity: tuple[str, int]) -> None:
        """Continue the record of the previous process, if it covers all that `machine` has applied."""
        with suppress(OSError, ValueError, struct.error):
            data = self._path.read_bytes()
            index, length, checksum = _HEADER.unpack_from(data)
            lines = data[_HEADER.size :][:length]
            owner, pause_id, *buckets = lines.decode().splitlines()
            is_intact = zlib.crc32(lines) == checksum and owner == repr(identity)
            if is_intact and machine is not None and machine.applied_index <= index:
                self.start(machine, identity, pause_id)
                self._buckets, self._lines = set(map(bytes.fromhex, buckets)), bytearray(lines)
                self._index = index
                return
        self.erase()

    def covers(self, pause_id: str) -> bool:
        """Return whether every change since the start of the pause `pause_id` has been recorded."""
        # Installing a snapshot replaces the store without notifying the observer.
        store = self._machine and self._machine.open_store
        return store is not None and store is self._store and pause_id == self._pause_id

    def finish(self, pause_id: str) -> set[bytes] | None:
        """Stop recording. Return the buckets that changed during a pause, or None if they are unknown."""
        # After a crash, the state can be older than the pause until the log has been replayed.
        applied = self._machine.applied_index if self._machine else 0
        is_complete = self.covers(pause_id) and applied >= int(pause_id.partition("-")[0])
        buckets = self._buckets if is_complete else None
        self.erase()
        return buckets

    def erase(self) -> None:
        """Stop recording, and delete the record and the search index, which may contain deleted data."""
        if self._machine is not None:
            self._machine.observer = None
        self._machine, self._store, self._buckets, self._lines = None, None, set(), bytearray()
        for path in (self._path, self._path.with_name(INDEX_FILE)):
            with suppress(OSError):
                path.unlink()

    def on_applied(self, index: int) -> None:
        """Note that the state machine has applied the log up to `index`."""
        if self.covers(self._pause_id):
            self._index = max(self._index, index)

    async def save(self) -> None:
        """Bring the file up to date. If that fails, the next call tries again."""
        (index, length, checksum), pause_id = self._saved, self._pause_id
        if self._machine is None or self._index == index:
            return
        added = bytes(self._lines[length:])
        header = self._index, len(self._lines), zlib.crc32(added, checksum)
        with suppress(OSError):
            # The file is opened here, so that the thread cannot recreate it after `erase`.
            descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)
            await asyncio.to_thread(_append, descriptor, length, added, _HEADER.pack(*header))
            if self.covers(pause_id):
                self._saved = header

    def changing(self, task_keys: Collection[bytes]) -> AbstractContextManager[None]:
        for bucket in get_buckets(task_keys) - self._buckets:
            self._buckets.add(bucket)
            self._lines += f"{bucket.hex()}\n".encode()
        return nullcontext()

    def changed(self, records: Mapping[bytes, bytes | None]) -> None:
        if len(self._buckets) > _MAX_BUCKETS:
            self.erase()

    def clock_set(self) -> None:
        """Do nothing, because the keys of tasks do not depend on the clock."""


def _append(descriptor: int, offset: int, lines: bytes, header: bytes) -> None:
    try:
        os.pwrite(descriptor, lines, _HEADER.size + offset)
        os.pwrite(descriptor, header, 0)
    finally:
        os.close(descriptor)
