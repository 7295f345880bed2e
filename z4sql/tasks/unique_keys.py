"""Unique keys: of the tasks under one key of a namespace, one is to be done at a time.

A task holds its key until it is finished, and until the period is over that it asked for: the later of both.
One that was canceled, expired or removed holds nothing, for what it was to do was not done. Who holds a key
is looked up when somebody wants it, so that a task costs nothing more when it ends.

Keys lie beside request ids (`z4sql.tasks.requests`). When the task is forgotten before its period is over,
its key stays, and is forgotten as request ids are.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from enum import IntEnum
from typing import Final, NamedTuple

from raftcore import Batch
from z4sql.tasks.keys import SUFFIX_BYTES, UNIQUE
from z4sql.tasks.record import STATE_AT, State
from z4sql.tasks.requests import WINDOW_US, RequestTable

_VALUE: Final = struct.Struct(f"<q{SUFFIX_BYTES}s")
"""The stamp whose window ends with the period; the place in the task's id, without its namespace."""
_UNFINISHED: Final = frozenset({State.SCHEDULED.value, State.LEASED.value})
_HELD_FOR_PERIOD: Final = frozenset({State.DONE.value, State.DEAD.value})


class OnExisting(IntEnum):
    """What a new task does when another one has its unique key. Written to the log: numbers are for ever."""

    SKIP = 0
    """None is made; the answer is the id of the one that is there."""
    REPLACE = 1
    """One that waits becomes the new one, under its id. Beside one that runs, a second task takes the key."""
    REFUSE = 2
    """None is made; the error tells the id of the one that is there."""


class KeyHolder(NamedTuple):
    """The task that has a key. ``record`` None: it is forgotten, and its period lasts."""

    id_place: bytes
    record: bytes | None

    @property
    def is_unfinished(self) -> bool:
        return self.record is not None and self.record[STATE_AT] in _UNFINISHED

    @property
    def waits(self) -> bool:
        return self.record is not None and self.record[STATE_AT] == State.SCHEDULED


class UniqueKeys:
    """Namespaces are given as they stand in keys, times are counts in microseconds."""

    def __init__(self, kept: RequestTable) -> None:
        self._kept = kept
        self._batch: Batch
        self._find: Callable[[bytes], bytes | None]

    def begin(self, batch: Batch, find: Callable[[bytes], bytes | None]) -> None:
        """Put changes into ``batch`` from now on. ``find``: the record of a task by the place of its id."""
        self._batch, self._find = batch, find

    def holder(self, part: bytes, name: bytes, now_us: int) -> KeyHolder | None:
        """Who has a key; None when it is free."""
        value = self._kept.read(UNIQUE + part + name)
        if value is None:
            return None
        stamp_us, suffix = _VALUE.unpack(value)
        holder = KeyHolder(part + suffix, self._find(part + suffix))
        if holder.is_unfinished:
            return holder
        if holder.record is not None and holder.record[STATE_AT] not in _HELD_FOR_PERIOD:
            return None
        return holder if stamp_us + WINDOW_US > now_us else None

    def take(self, part: bytes, name: bytes, suffix: bytes, until_us: int) -> None:
        """A task has the key from now on; ``until_us`` 0: without a period."""
        self._kept.put(self._batch, UNIQUE + part + name, _VALUE.pack(until_us - WINDOW_US, suffix))

    def take_again(self, part: bytes, name: bytes, suffix: bytes) -> None:
        """A finished task begins anew. A period that lasts goes on."""
        value = self._kept.read(UNIQUE + part + name)
        stamp_us = -WINDOW_US if value is None else _VALUE.unpack(value)[0]
        self.take(part, name, suffix, stamp_us + WINDOW_US)

    def forgotten(self, id_place: bytes, name: bytes, now_us: int, *, keeps_period: bool) -> None:
        """A task is gone, and its key with it, if it has it; ``keeps_period``: not before that is over."""
        part, suffix = id_place[:-SUFFIX_BYTES], id_place[-SUFFIX_BYTES:]
        key = UNIQUE + part + name
        value = self._kept.read(key)
        if value is None:
            return
        stamp_us, holder = _VALUE.unpack(value)
        if holder != suffix:
            return
        if keeps_period and stamp_us + WINDOW_US > now_us:
            self._kept.forget_after(self._batch, key, stamp_us)
        else:
            self._kept.put(self._batch, key, None)
