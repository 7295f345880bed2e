"""Reads bounded samples of the tasks around a given one, so that diagnosis needs no further index."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Final, NamedTuple

from raftcore import Store
from z4sql.tasks.formats.keys import AT_TIME, DUE, FINISH, SUFFIX_BYTES, TASK, split_index_key, time_bytes
from z4sql.tasks.formats.record import Record

_MAX_BYTES: Final = 16 << 20
_ROWS_PER_STEP: Final = 250
_END: Final = b"\xff"


class SampledTask:
    """A stored task whose parts are decoded on demand."""

    def __init__(self, key: bytes, data: bytes) -> None:
        self.key, self.data, self.record = key, data, Record(data)
        self.namespace = key[1:-SUFFIX_BYTES].decode()

    @cached_property
    def metadata(self) -> dict[str, str]:
        return dict(json.loads(self.record.metadata))

    @property
    def name(self) -> str:
        """The value of the SQL column ``task_name``."""
        return (b'"task"' in self.record.metadata and self.metadata.get("task")) or self.namespace


class Sample(NamedTuple):
    """Storage keys with their values, and whether they are all that their range has."""

    rows: list[tuple[bytes, bytes]]
    is_complete: bool

    def find(self, text: str) -> list[SampledTask]:
        """Return the tasks whose records contain ``text`` anywhere."""
        wanted = text.encode()
        return [SampledTask(key[1:], data) for key, data in self.rows if wanted in data]


class TaskSampler:
    """Reads samples from the task store. Use it in a thread, which often yields to the event loop."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def read_around(self, task_key: bytes, limit: int) -> Sample:
        """Return up to ``limit`` tasks of a namespace on each side of a key, in the order of their keys."""
        start = TASK + task_key[:-SUFFIX_BYTES]
        before = self._read(start, TASK + task_key, limit, backwards=True)
        after = self._read(TASK + task_key, start + _END, limit)
        return Sample(before.rows[::-1] + after.rows, before.is_complete and after.is_complete)

    def list_finished(self, ns_prefix: bytes, from_us: int, limit: int) -> list[tuple[bytes, int]]:
        """Return the keys and finish times of the first tasks that finished after a monotonic time."""
        return self._list_indexed(FINISH + ns_prefix, from_us, limit)

    def read_last_finished(self, ns_prefix: bytes, limit: int) -> Iterator[SampledTask]:
        """Yield up to ``limit`` finished tasks, starting with the latest. They are read on demand."""
        rows = self._read(FINISH + ns_prefix, FINISH + ns_prefix + _END, limit, backwards=True).rows
        for at in range(0, len(rows), _ROWS_PER_STEP):
            yield from self.read_tasks([split_index_key(key)[0] for key, _ in rows[at : at + _ROWS_PER_STEP]])

    def list_postponed(self, ns_prefix: bytes, now_us: int, offset_us: int, limit: int) -> list[bytes]:
        """Return the keys of the next tasks to become due. Those with a priority or a lane are omitted."""
        indexes = ((DUE + ns_prefix, now_us), (AT_TIME + ns_prefix, now_us + offset_us))
        return [key for index in indexes for key, _ in self._list_indexed(*index, limit)]

    def read_tasks(self, task_keys: Sequence[bytes]) -> list[SampledTask]:
        """Return the tasks with these keys that still exist."""
        tasks = []
        for at in range(0, len(task_keys), _ROWS_PER_STEP):
            keys = task_keys[at : at + _ROWS_PER_STEP]
            found = zip(keys, self._store.get_many([TASK + key for key in keys]), strict=True)
            tasks += [SampledTask(key, data) for key, data in found if data]
            time.sleep(0)
        return tasks

    def _list_indexed(self, index: bytes, from_us: int, limit: int) -> list[tuple[bytes, int]]:
        found = self._read(index + time_bytes(from_us), index + _END, limit)
        return [split_index_key(key) for key, _ in found.rows]

    def _read(self, lo: bytes, hi: bytes, limit: int, *, backwards: bool = False) -> Sample:
        rows: list[tuple[bytes, bytes]] = []
        size_bytes = 0
        while True:
            count = min(limit - len(rows), _ROWS_PER_STEP)
            step, is_complete = self._store.read_first(lo, hi, count, backwards=backwards)
            rows += step
            size_bytes += sum([len(value) for _, value in step])
            if is_complete or len(step) < count or len(rows) == limit or size_bytes > _MAX_BYTES:
                return Sample(rows, is_complete)
            lo, hi = (lo, step[-1][0]) if backwards else (step[-1][0] + b"\0", hi)
            time.sleep(0)
