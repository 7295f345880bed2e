"""Idempotency: the request ids that were used within the window, and their first results.

Unique keys (`z4sql.tasks.unique_keys`) are kept in the same table.

The window is reckoned on the stamps inside the commands, so every replica forgets the same ids at the same
entry. What is older than the window counts as forgotten, whether or not it is deleted yet.
"""

from __future__ import annotations

import struct
from heapq import merge
from itertools import islice
from typing import Final, NamedTuple

from raftcore import Batch, Store
from z4sql.tasks.keys import BIAS, EXPIRY, REQUEST, time_bytes

WINDOW_US: Final = 15 * 60 * 1_000_000
EXPIRED_PER_COMMAND_MIN: Final = 256
EXPIRED_PER_REQUEST: Final = 2
"""More ids are forgotten than a command brings, so the table shrinks to what the window holds at any load."""
_VALUE = struct.Struct("<qB")
_TIME_BYTES = 8


class KnownRequest(NamedTuple):
    fingerprint: bytes
    result: bytes


def command_key(request_id: str, scope: bytes = b"") -> bytes:
    """Return the key for the request ID of a whole command.

    No namespace is empty, so the key cannot collide with a `task_key`. A scope is marked with a byte that
    does not occur in UTF-8, so a scoped key cannot collide with an unscoped one from cluster version 3.
    """
    return REQUEST + b"\0" + (scope and b"\xff" + scope) + request_id.encode()


def task_key(namespace_part: bytes, request_id: str) -> bytes:
    """Key of a single task's request id, which counts within its namespace."""
    return REQUEST + namespace_part + request_id.encode()


class RequestTable:
    """Reads through what was remembered but is not yet written."""

    def __init__(self) -> None:
        self._store: Store
        self._unwritten: dict[bytes, bytes | None] = {}
        self._unwritten_since_us: int | None = None
        self._expired_to = EXPIRY
        self._oldest_us: int | None = None
        """No stored id is older; None when there is none."""

    def open(self, store: Store) -> None:
        """Start from what ``store`` holds."""
        self._store = store
        self._unwritten.clear()
        self._unwritten_since_us = None
        self._expired_to = EXPIRY
        self._oldest_us = self._next_expiry()

    def find(self, key: bytes, clock_us: int) -> KnownRequest | None:
        """What came of the request, if it is within the window at ``clock_us``."""
        value = self.read(key)
        if value is None:
            return None
        stamp_us, length = _VALUE.unpack_from(value)
        if stamp_us + WINDOW_US <= clock_us:
            return None
        at = _VALUE.size
        return KnownRequest(value[at : at + length], value[at + length :])

    def remember(self, batch: Batch, key: bytes, clock_us: int, fingerprint: bytes, result: bytes) -> None:
        self.put(batch, key, _VALUE.pack(clock_us, len(fingerprint)) + fingerprint + result)
        self.forget_after(batch, key, clock_us)

    def read(self, key: bytes) -> bytes | None:
        """What stands under a key, in the window or not."""
        return self._unwritten[key] if key in self._unwritten else self._store.get(key)

    def put(self, batch: Batch, key: bytes, value: bytes | None) -> None:
        """Set what stands under a key, for good; None: nothing."""
        if value is None:
            batch.delete(key)
        else:
            batch.put(key, value)
        self._unwritten[key] = value

    def clear(self, batch: Batch, prefix: bytes, count_max: int) -> bool:
        """Delete what stands under keys that begin so, at most ``count_max``; whether that was all."""
        unwritten = self._unwritten
        stored = (key for key in self._store.keys(prefix, prefix + b"\xff") if key not in unwritten)
        changed = [key for key, value in unwritten.items() if value is not None and key.startswith(prefix)]
        # In one order, however entries were cut into batches.
        found = list(islice(merge(sorted(changed), stored), count_max))
        for key in found:
            self.put(batch, key, None)
        return len(found) < count_max

    def forget_after(self, batch: Batch, key: bytes, stamp_us: int) -> None:
        """Delete a key when the window of ``stamp_us`` is over, if its value still begins with that stamp."""
        batch.put(EXPIRY + time_bytes(stamp_us) + key, b"")
        since_us, oldest_us = self._unwritten_since_us, self._oldest_us
        self._unwritten_since_us = stamp_us if since_us is None else min(since_us, stamp_us)
        self._oldest_us = stamp_us if oldest_us is None else min(oldest_us, stamp_us)

    def due(self, clock_us: int) -> bool:
        """Whether some id left the window by ``clock_us``."""
        return self._oldest_us is not None and self._oldest_us <= clock_us - WINDOW_US

    def expire(self, batch: Batch, clock_us: int, max_count: int) -> None:
        """Delete up to ``max_count`` ids that left the window.

        The walk goes on behind what it deleted before: deletions of the entry being
        applied are not in the store yet, and the number deleted must not depend on that.
        """
        end_us = clock_us - WINDOW_US
        end = EXPIRY + time_bytes(max(end_us, 0)) + b"\xff"
        for expiry in islice(self._store.keys(self._expired_to, end), max_count):
            self._expired_to = expiry + b"\0"
            batch.delete(expiry)
            key = expiry[1 + _TIME_BYTES :]
            if self._is_of(key, expiry):
                batch.delete(key)
        known = [us for us in (self._next_expiry(), self._unwritten_since_us) if us is not None]
        self._oldest_us = min(known, default=None)

    def written(self) -> None:
        """What was remembered is in the store."""
        if self._unwritten_since_us is not None:
            # Ids of one stamp sort by their text: some may lie before the place that expiry has reached.
            self._expired_to = min(self._expired_to, EXPIRY + time_bytes(self._unwritten_since_us))
        self._unwritten.clear()
        self._unwritten_since_us = None

    def _is_of(self, key: bytes, expiry: bytes) -> bool:
        """Whether the stored request is what ``expiry`` stands for, not a later use of the same id."""
        if key in self._unwritten:
            return False
        value = self._store.get(key)
        return value is not None and EXPIRY + time_bytes(_VALUE.unpack_from(value)[0]) + key == expiry

    def _next_expiry(self) -> int | None:
        first = next(self._store.keys(self._expired_to, EXPIRY + b"\xff" * 9), None)
        if first is None:
            return None
        return int.from_bytes(first[1 : 1 + _TIME_BYTES], "big") - BIAS
