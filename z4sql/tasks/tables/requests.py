"""Stores recent request IDs and their original results, which makes retries idempotent.

Unique keys (`z4sql.tasks.tables.unique_keys`) and ended lease batches (`z4sql.tasks.tables.lease_batches`)
are stored in the same table.

The deduplication window is measured with command stamps, so every replica expires the same IDs at the same
log entry. An ID that is older than the window is treated as unknown, even if it has not been deleted yet.
"""

import struct
from collections.abc import Collection
from heapq import merge
from itertools import islice
from typing import Final, NamedTuple

from raftcore import Batch, Store
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.keys import (
    AFTER_ALL_TIMES,
    EXPIRY,
    REQUEST,
    UNIQUE,
    key_after,
    namespace_of_key,
    split_time,
    time_bytes,
)
from z4sql.tasks.tables.quotas import QuotaTable

WINDOW_US: Final = 15 * 60 * 1_000_000
MIN_EXPIRED_PER_COMMAND: Final = 256
EXPIRED_PER_REQUEST: Final = 2
"""How many expired request IDs are deleted for each new one, so that cleanup keeps up at any load."""
EXPIRY_STEP_US: Final = 1_000_000
"""The interval at which expired IDs are deleted, in microseconds.

Under a steady load, every log entry would otherwise scan the store to delete a single ID.
"""
_COMMAND_PREFIX = REQUEST + b"\0\xff"
_VALUE = struct.Struct("<qB")
"""The header of a value: its timestamp and the length of the fingerprint. Fingerprint and result follow."""


class KnownRequest(NamedTuple):
    """The stored content hash and result of an applied request, which are used to handle retries."""

    fingerprint: bytes
    result: bytes


def command_key(request_id: str, scope: bytes) -> bytes:
    """Return the storage key for the request ID of a whole command, as opposed to that of one task.

    ``scope`` is a hash of the request's namespaces. The second byte of the key is zero. In a
    `task_request_key`, that byte is the length of a namespace's name, so the two kinds cannot collide.
    """
    return _COMMAND_PREFIX + scope + request_id.encode()


def task_request_key(ns_prefix: bytes, request_id: str) -> bytes:
    """Return the key for the request ID of a single task, which is scoped to its namespace."""
    return REQUEST + ns_prefix + request_id.encode()


def decode_result(value: bytes) -> bytes:
    """Return the result in a value that `RequestTable.remember` stored."""
    _, fingerprint_bytes = _VALUE.unpack_from(value)
    return value[_VALUE.size + fingerprint_bytes :]


def _expiry_key(key: bytes, value: bytes) -> bytes:
    """Return the entry of the expiry index that belongs to a stored value."""
    stamp_us, _ = _VALUE.unpack_from(value)
    return EXPIRY + time_bytes(stamp_us) + key


class RequestTable:
    """The state machine's table of recent request IDs and unique keys, including unwritten changes."""

    def __init__(self, quotas: QuotaTable) -> None:
        self._quotas = quotas
        self._store: Store
        self._unwritten: dict[bytes, bytes | None] = {}
        self._unwritten_since_us: int | None = None
        self._expired_to = EXPIRY
        self._oldest_us: int | None = None
        """A lower bound for the timestamps of all stored request IDs, or None if no IDs are stored."""

    def open(self, store: Store) -> None:
        """Reset the table to the state in ``store``."""
        self._store = store
        self._unwritten.clear()
        self._unwritten_since_us = None
        self._expired_to = EXPIRY
        self._oldest_us = self._next_expiry()

    def find(self, key: bytes, monotonic_us: int) -> KnownRequest | None:
        """Return the request stored under ``key``, or None if it is unknown or has expired."""
        value = self.read(key)
        if value is None:
            return None

        stamp_us, fingerprint_bytes = _VALUE.unpack_from(value)
        if stamp_us + WINDOW_US <= monotonic_us:
            return None

        result_at = _VALUE.size + fingerprint_bytes
        return KnownRequest(value[_VALUE.size : result_at], value[result_at:])

    def remember(
        self, batch: Batch, key: bytes, monotonic_us: int, fingerprint: bytes, result: bytes
    ) -> None:
        """Store a request's content hash and result, so that retries within `WINDOW_US` are recognized.

        ``monotonic_us`` is the current time.
        """
        self.put(batch, key, _VALUE.pack(monotonic_us, len(fingerprint)) + fingerprint + result)
        self.schedule_expiry(batch, key, monotonic_us)

    def find_command(self, command: pb.Command, monotonic_us: int) -> KnownRequest | None:
        """Return the earlier command with the same request ID and namespaces, or None."""
        if not command.request_id:
            return None
        return self.find(command_key(command.request_id, command.request_scope), monotonic_us)

    def remember_command(self, batch: Batch, command: pb.Command, monotonic_us: int, result: bytes) -> None:
        """Store the result of a command, if it has a request ID."""
        if command.request_id:
            key = command_key(command.request_id, command.request_scope)
            self.remember(batch, key, monotonic_us, command.fingerprint, result)

    def read(self, key: bytes) -> bytes | None:
        """Return the raw value of a key, even if it has expired, or None if there is none."""
        return self._unwritten[key] if key in self._unwritten else self._store.get(key)

    def has_any(self, keys: Collection[bytes]) -> bool:
        """Return True if one of the keys is stored, or has changed since the last write."""
        return not self._unwritten.keys().isdisjoint(keys) or any(self._store.get_many([*keys]))

    def put(self, batch: Batch, key: bytes, value: bytes | None) -> None:
        """Set the value of a key without scheduling its expiry. None deletes the key."""
        if self._quotas.by_name and self._is_limited(key):
            new_records = 0 if value is None else 1
            old_records = 0 if self.read(key) is None else 1
            self._quotas.count_records(key, new_records - old_records)
            # The entry of a reserved key could otherwise remain for years without being counted.
            self.cancel_expiry(batch, key)

        if value is None:
            batch.delete(key)
        else:
            batch.put(key, value)
        self._unwritten[key] = value

    def clear(self, batch: Batch, prefix: bytes, max_count: int) -> bool:
        """Delete up to ``max_count`` keys that start with ``prefix``.

        Return True if fewer than ``max_count`` were found, which means that none remain.
        """
        unwritten = self._unwritten
        stored = (key for key in self._store.keys(prefix, prefix + b"\xff") if key not in unwritten)
        changed = [key for key, value in unwritten.items() if value is not None and key.startswith(prefix)]

        # Merge in key order, so that the result does not depend on how entries were batched.
        found = list(islice(merge(sorted(changed), stored), max_count))
        for key in found:
            self.put(batch, key, None)
        return len(found) < max_count

    def schedule_expiry(self, batch: Batch, key: bytes, stamp_us: int) -> None:
        """Schedule a key for deletion `WINDOW_US` after the time ``stamp_us``.

        The deletion is skipped if the key has been overwritten with a different timestamp by then.
        """
        batch.put(EXPIRY + time_bytes(stamp_us) + key, b"")

        since_us = self._unwritten_since_us
        if since_us is None or stamp_us < since_us:
            self._unwritten_since_us = stamp_us

        oldest_us = self._oldest_us
        if oldest_us is None or stamp_us < oldest_us:
            self._oldest_us = stamp_us

    def cancel_expiry(self, batch: Batch, key: bytes) -> None:
        """Cancel the deletion of a key's current value, if `schedule_expiry` has scheduled one."""
        value = self.read(key)
        if value is not None:
            batch.delete(_expiry_key(key, value))

    def due(self, monotonic_us: int) -> bool:
        """Return True if any stored request ID may have expired, so that `expire` should run."""
        oldest_us = self._oldest_us
        return oldest_us is not None and oldest_us <= monotonic_us - monotonic_us % EXPIRY_STEP_US - WINDOW_US

    def expire(self, batch: Batch, monotonic_us: int, max_count: int) -> bool:
        """Delete up to ``max_count`` request IDs that have expired. Return True if any had.

        Each call resumes where the previous call stopped, so it does not revisit deletions that are still
        unwritten.
        """
        # Rounding the time down makes IDs expire in groups. See `EXPIRY_STEP_US`.
        end_us = monotonic_us - monotonic_us % EXPIRY_STEP_US - WINDOW_US
        end = EXPIRY + time_bytes(max(end_us, 0)) + b"\xff"
        expired = list(islice(self._store.keys(self._expired_to, end), max_count))

        for expiry in expired:
            self._expired_to = key_after(expiry)
            batch.delete(expiry)

            _, key = split_time(expiry, EXPIRY)
            if not self._matches_expiry(key, expiry):
                continue
            # A redrive reads even an expired unique key, so it must see the unwritten deletion.
            if self._is_limited(key) or key.startswith(UNIQUE):
                self.put(batch, key, None)
            else:
                batch.delete(key)

        # The oldest remaining entry is either the next stored one or one that is not written yet.
        stamps_us = [us for us in (self._next_expiry(), self._unwritten_since_us) if us is not None]
        self._oldest_us = min(stamps_us, default=None)
        return bool(expired)

    def written(self) -> None:
        """Clear the pending changes. Call this after they have been written to the store."""
        if self._unwritten_since_us is not None:
            # IDs with the same stamp sort by name, so a new one may be before the expiry cursor.
            self._expired_to = min(self._expired_to, EXPIRY + time_bytes(self._unwritten_since_us))
        self._unwritten.clear()
        self._unwritten_since_us = None

    def _is_limited(self, key: bytes) -> bool:
        """Return True if ``key`` is a unique key that counts toward the ``max_records`` of a quota."""
        return key.startswith(UNIQUE) and self._quotas.limits_records(namespace_of_key(key))

    def _matches_expiry(self, key: bytes, expiry: bytes) -> bool:
        """Return True if the expiry index entry ``expiry`` still applies to the value stored under ``key``.

        It does not apply if the request ID has been reused since the entry was written.
        """
        if key in self._unwritten:
            return False
        value = self._store.get(key)
        return value is not None and _expiry_key(key, value) == expiry

    def _next_expiry(self) -> int | None:
        first = next(self._store.keys(self._expired_to, EXPIRY + AFTER_ALL_TIMES), None)
        if first is None:
            return None
        time_us, _ = split_time(first, EXPIRY)
        return time_us
