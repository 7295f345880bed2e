"""Reads the indexes by time: unfinished tasks by their next attempt, finished ones by their end.

Tasks that wait for the count, and tasks that wait for the clock (`z4sql.tasks.clock_steps`), have an index
each. They are read as one, by the count: all cursors and times here are of it. When the clock is set, those
that wait for it stand elsewhere in that order, and every cursor has lost its meaning: `DueReader.clock_set`.

Only stores of machines with a due index have them. What is told is what is applied at the moment; tasks
change behind it, so every command made from it says what it saw, and the machine leaves alone what changed.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from heapq import merge
from itertools import islice
from typing import Final, NamedTuple

from raftcore import Store
from z4sql.tasks.clock_steps import read_clock
from z4sql.tasks.keys import (
    AT_TIME,
    BIAS,
    DUE,
    FINISH,
    SUFFIX_BYTES,
    TIME_BYTES,
    WAITING,
    index_key,
    level_part,
    namespace_of_level,
    namespace_part,
    split_index_key,
    time_bytes,
)
from z4sql.tasks.lanes import LEVELS, waits_for_clock
from z4sql.tasks.record import NONE

_VALUE: Final = struct.Struct("<Qq")
_INSTANT_MAX: Final = (1 << 63) - 1

_Item = tuple[bytes, bytes, int | None]
"""Key, value, and what the key's time is ahead of the count, where it is a time of the clock."""


class Due(NamedTuple):
    """A task as it stands in the due index. Microseconds.

    ``lease_token`` is 0 unless the task is leased; then ``next_attempt_at_us`` is the end of the lease, and
    a due task is one whose lease ran out. It must not be delivered when the clock shows ``expire_at_us``.
    """

    place: bytes
    next_attempt_at_us: int
    """As its record says."""
    lease_token: int
    expire_at_us: int | None
    offset_us: int | None = None
    """What ``next_attempt_at_us`` is ahead of the count, where that is a time of the clock; else None."""
    stands: bytes = b""
    """Its cursor, where that does not follow from place and time: under a level of the index."""

    @property
    def due_us(self) -> int:
        """When it is due, by the count."""
        return self.next_attempt_at_us - (self.offset_us or 0)

    @property
    def cursor(self) -> bytes:
        """Where the task stands; `DueReader.due` goes on behind it."""
        return self.stands or index_key(b"", self.place, self.due_us)


def cursor_before(namespace: bytes, time_us: int) -> bytes:
    """A cursor in front of all that is due at ``time_us`` or later, and behind all before."""
    return namespace_part(namespace) + time_bytes(time_us)


class DueReader:
    """Reads one store. A ``namespace`` is its UTF-8, without the length that stands in keys."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._finished_from: dict[bytes, bytes] = {}
        """The earliest time of the finish index when last seen; stamps never run backwards."""
        self._offset_us = read_clock(store).offset_us
        self._times_from: dict[bytes, bytes] = {}
        """By namespace: a cursor in front of all that waits for a time of the clock."""

    def clock_set(self) -> None:
        """The cluster's clock is another one: cursors begin anew."""
        self._offset_us = read_clock(self._store).offset_us
        self._times_from.clear()

    def times_arrived(self, namespace: bytes | None, cursor: bytes) -> None:
        """Tasks came to wait for a time of the clock, behind ``cursor``; None: anywhere, in any namespace."""
        if namespace is None:
            self._times_from.clear()
        elif cursor < self._times_from.get(namespace, b""):
            self._times_from[namespace] = cursor

    def due(self, namespace: bytes, *, after: bytes | None, until_us: int, limit: int) -> list[Due]:
        """At most ``limit`` tasks due at or before ``until_us``, earliest first.

        Strictly behind the cursor ``after`` (`Due.cursor`, `cursor_before`; None: from the beginning). A
        cursor keeps the walk off what was deleted before it; tasks that come to stand there are not seen.
        """
        return [_due(*item) for item in self._standing(namespace, after, until_us, limit)]

    def held_up(
        self, namespace: bytes, *, after: bytes | None, until_us: int, examined_max: int
    ) -> tuple[list[Due], bytes | None, bytes | None]:
        """Of the next ``examined_max`` tasks as of `due`, those that are leased or expire.

        And a cursor in front of the first one examined, None when there was none; and the cursor behind them
        all, None when there were not so many.
        """
        items = self._standing(namespace, after, until_us, examined_max)
        found = [_due(*item) for item in items if item[1]]
        # A key without its last byte sorts before the whole key, so that a scan behind it finds that.
        first = _cursor_of(items[0])[:-1] if items else None
        return found, first, _cursor_of(items[-1]) if len(items) == examined_max else None

    def next_due_us(self, namespace: bytes, after: bytes | None = None) -> int | None:
        """When the first task behind the cursor is due, past or future; None when there is none."""
        return self.next_standing_us(namespace_part(namespace), after)

    def standing(self, part: bytes, *, after: bytes | None, until_us: int, limit: int) -> list[bytes]:
        """Cursors of what stands under a level (`level_part`), as `due` tells tasks."""
        found: list[bytes] = []
        for kind, offset_us in ((DUE, 0), (AT_TIME, self._offset_us)):
            keys = self._store.keys(*_between(kind, part, after, until_us, offset_us))
            try:
                split = map(split_index_key, islice(keys, limit))
                found += [index_key(b"", where, time_us - offset_us) for where, time_us in split]
            finally:
                keys.close()
        found.sort()
        return found[:limit]

    def has_levels(self, part: bytes, count: int) -> bool:
        """Whether something stands under the first ``count`` levels of a namespace, as it stands in keys."""
        lo, hi = level_part(part, 1), level_part(part, count)
        for kind in (DUE, AT_TIME):
            keys = self._store.keys(kind + lo, kind + hi)
            try:
                if next(keys, None) is not None:
                    return True
            finally:
                keys.close()
        return False

    def next_standing_us(self, part: bytes, after: bytes | None) -> int | None:
        """As `next_due_us`, of a level."""
        found = (
            self._first_us(DUE, part, after, 0),
            self._first_us(AT_TIME, part, after, self._offset_us),
        )
        return min((first_us for first_us in found if first_us is not None), default=None)

    def first_waiting_us(self, namespace: bytes) -> int | None:
        """When the first task is due that may start, or whose lease ends, whatever its priority or lane."""
        part = namespace_part(namespace)
        levels = range(LEVELS if self.has_levels(part, LEVELS) else 1)
        found = [self.next_standing_us(level_part(part, level), None) for level in levels]
        return min((first_us for first_us in found if first_us is not None), default=None)

    def first_waiting_of_all(self) -> dict[bytes, int]:
        """As `first_waiting_us`, of every namespace that has any: a fifth of the work of asking for each."""
        found: dict[bytes, int] = {}
        cursor = self._store.cursor()
        for kind, ahead_us in ((DUE, 0), (AT_TIME, self._offset_us)):
            item = cursor.seek(kind)
            while item is not None and item[0].startswith(kind):
                part = item[0][1 : -SUFFIX_BYTES - TIME_BYTES]
                namespace, first_us = namespace_of_level(part)[1:], split_index_key(item[0])[1] - ahead_us
                found[namespace] = min(first_us, found.get(namespace, first_us))
                item = cursor.seek(kind + part + b"\xff" * (TIME_BYTES + 1))
        return found

    def count_due(self, namespace: bytes, until_us: int, count_max: int | None = None) -> int:
        """How many tasks are due at or before ``until_us``, ``count_max`` at most; counts them one by one."""
        return sum(
            1 for _ in islice(self._due_keys(namespace_part(namespace), until_us, count_max), count_max)
        )

    def _due_keys(self, part: bytes, until_us: int, waiting_max: int | None) -> Iterator[bytes]:
        """Of what waits in lanes ``waiting_max`` keys are looked at, due or not."""
        # Heads of lanes are counted where they wait.
        for level in (0, *range(2, LEVELS, 2)) if self.has_levels(part, LEVELS) else (0,):
            for kind, ahead_us in ((DUE, 0), (AT_TIME, self._offset_us)):
                yield from self._store.keys(
                    *_between(kind, level_part(part, level), None, until_us, ahead_us)
                )
        by_count, by_clock = time_bytes(until_us), time_bytes(until_us + self._offset_us)
        for key in islice(self._store.keys(WAITING + part, WAITING + part + b"\xff"), waiting_max):
            until = by_clock if waits_for_clock(key, part) else by_count
            if key[-SUFFIX_BYTES - TIME_BYTES : -SUFFIX_BYTES] <= until:
                yield key

    def finished_before(self, namespace: bytes, until_us: int, limit: int) -> list[bytes]:
        """Places of at most ``limit`` tasks that finished before ``until_us``, earliest first."""
        keys = self._finished(namespace, FINISH + namespace_part(namespace) + time_bytes(until_us), limit)
        return [split_index_key(key)[0] for key in keys]

    def _finished(self, namespace: bytes, hi: bytes, limit: int) -> list[bytes]:
        """The first keys of the finish index, without a walk over all that is forgotten."""
        lo = self._finished_from.get(namespace, FINISH + namespace_part(namespace))
        if lo >= hi:
            return []
        keys = self._store.keys(lo, hi)
        try:
            found = list(islice(keys, limit))
        finally:
            keys.close()
        if found:
            self._finished_from[namespace] = found[0][:-SUFFIX_BYTES]
        return found

    def _standing(self, namespace: bytes, after: bytes | None, until_us: int, limit: int) -> list[_Item]:
        """The first of both indexes, in the order of cursors."""
        part = namespace_part(namespace)
        by_count = self._items(_between(DUE, part, after, until_us, 0), limit, None)
        behind = cursor_before(namespace, min(until_us, _INSTANT_MAX - 1) + 1)
        if behind <= self._times_from.get(namespace, b""):
            return by_count
        bounds = _between(AT_TIME, part, after, until_us, self._offset_us)
        by_clock = self._items(bounds, limit, self._offset_us)
        if by_clock:
            if not by_count:
                return by_clock
            return list(islice(merge(by_count, by_clock, key=_cursor_of), limit))
        # Not looked for again until something is due there, or came to stand there.
        first_us = self._first_us(AT_TIME, part, self._times_from.get(namespace), self._offset_us)
        self._times_from[namespace] = cursor_before(namespace, _INSTANT_MAX if first_us is None else first_us)
        return by_count

    def _items(self, bounds: tuple[bytes, bytes], limit: int, offset_us: int | None) -> list[_Item]:
        scan = self._store.scan(*bounds)
        try:
            return [(key, value, offset_us) for key, value in islice(scan, limit)]
        finally:
            scan.close()

    def _first_us(self, kind: bytes, part: bytes, after: bytes | None, offset_us: int) -> int | None:
        keys = self._store.keys(*_between(kind, part, after, _INSTANT_MAX, offset_us))
        try:
            first = next(keys, None)
        finally:
            keys.close()
        return None if first is None else split_index_key(first)[1] - offset_us


def _between(
    kind: bytes, part: bytes, after: bytes | None, until_us: int, offset_us: int
) -> tuple[bytes, bytes]:
    """The keys ``[lo, hi)`` of what stands behind a cursor, at ``until_us`` or before; both are counts.

    ``part``: a namespace or a level of it, as it stands in keys.
    """
    end_us = until_us + 1 + offset_us
    hi = kind + part + (time_bytes(end_us) if end_us < BIAS else b"\xff" * 9)
    if after is None:
        return kind + part, hi
    if offset_us:
        at, end = len(part), len(part) + TIME_BYTES
        time_us = int.from_bytes(after[at:end], "big") - BIAS + offset_us
        after = part + time_bytes(min(max(time_us, -BIAS), _INSTANT_MAX)) + after[end:]
    return kind + after + b"\0", hi


def _due(key: bytes, value: bytes, offset_us: int | None) -> Due:
    place, time_us = split_index_key(key)
    if not value:
        return Due(place, time_us, 0, None, offset_us)
    token, expire_at = _VALUE.unpack(value)
    return Due(place, time_us, token, None if expire_at == NONE else expire_at, offset_us)


def _cursor_of(item: _Item) -> bytes:
    return _due(*item).cursor
