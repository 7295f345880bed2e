"""Manages unique keys, which prevent duplicate tasks. Only one task of a namespace can hold a key at a time.

A task holds its key until it has finished and the requested period has ended. A canceled, expired or removed
task releases its key immediately, because its work was not done. The holder's state is checked only when
another task requests the key, so finishing a task has no extra cost.

Keys are stored with the request IDs (`z4sql.tasks.tables.requests`). If retention deletes a task before its
period ends, the key remains and later expires like a request ID.
"""

import struct
from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from raftcore import Batch
from z4sql.tasks.formats.keys import SUFFIX_BYTES, UNIQUE, namespace_of_task, split_task_key, suffix_of
from z4sql.tasks.formats.record import STATE_AT, State
from z4sql.tasks.tables.requests import WINDOW_US, RequestTable

_VALUE: Final = struct.Struct(f"<q{SUFFIX_BYTES}s")
"""The binary layout of a unique key's value: a timestamp and the ID of the task that holds the key.

Unique keys share the cleanup code of request IDs, which deletes an entry `WINDOW_US` after its timestamp. The
timestamp is therefore set to `WINDOW_US` before the key's reservation ends.
"""
_UNFINISHED: Final = frozenset({State.SCHEDULED.value, State.LEASED.value})
_HELD_FOR_PERIOD: Final = frozenset({State.DONE.value, State.DEAD.value})


class OnExisting(IntEnum):
    """The action to take if another task holds a new task's unique key.

    The numbers are stored in the log and must never change.
    """

    SKIP = 0
    """Create no task, and return the ID of the existing one."""
    REPLACE = 1
    """Replace the existing task and keep its ID, if that task is still scheduled.

    Otherwise, create a second task, which takes over the unique key. A running task is then not retried.
    """
    REFUSE = 2
    """Create no task, and return an error with the ID of the existing one."""


class KeyHolder(NamedTuple):
    """The task that holds a unique key.

    ``record`` is None if the task has been deleted but its key is still reserved.
    """

    id_key: bytes
    record: bytes | None

    @property
    def is_unfinished(self) -> bool:
        return self.record is not None and self.record[STATE_AT] in _UNFINISHED

    @property
    def waits(self) -> bool:
        """True if the task that holds the unique key is scheduled, as opposed to running or finished."""
        return self.record is not None and self.record[STATE_AT] == State.SCHEDULED


def decode_holder(ns_prefix: bytes, value: bytes | None) -> bytes | None:
    """Decode a unique key's stored value, and return the original storage key of the task that holds it.

    Return None if ``value`` is None.
    """
    return None if value is None else ns_prefix + suffix_of(value)


class UniqueKeys:
    """The state machine's table of unique keys, which prevent duplicate tasks within a namespace.

    Methods identify a namespace by its key prefix. Times are monotonic cluster time in microseconds.
    """

    def __init__(self, requests: RequestTable) -> None:
        self._requests = requests
        self._batch: Batch
        self._find: Callable[[bytes], bytes | None]

    def begin(self, batch: Batch, find: Callable[[bytes], bytes | None]) -> None:
        """Use ``batch`` for all further writes.

        The function ``find`` looks up a task's record by the task's original storage key.
        """
        self._batch = batch
        self._find = find

    def holder(self, ns_prefix: bytes, name: bytes, monotonic_us: int) -> KeyHolder | None:
        """Return the task that holds the unique key ``name``, or None if the key is free."""
        value = self._requests.read(UNIQUE + ns_prefix + name)
        if value is None:
            return None

        stamp_us, suffix = _VALUE.unpack(value)
        id_key = ns_prefix + suffix
        holder = KeyHolder(id_key, self._find(id_key))
        if holder.is_unfinished:
            return holder

        # A canceled or expired task releases its key immediately.
        if holder.record is not None and holder.record[STATE_AT] not in _HELD_FOR_PERIOD:
            return None

        # A task that is done, dead or deleted holds it until the reservation ends.
        return holder if stamp_us + WINDOW_US > monotonic_us else None

    def find_latest(self, ns_prefix: bytes, name: bytes) -> bytes | None:
        """Find the task that most recently acquired the unique key ``name``.

        Return the storage key that corresponds to the task's ID, or None if there is no such task.
        """
        return decode_holder(ns_prefix, self._requests.read(UNIQUE + ns_prefix + name))

    def take(self, ns_prefix: bytes, name: bytes, suffix: bytes, until_us: int) -> None:
        """Assign a unique key to the task whose 16-byte ID is ``suffix``.

        The key stays reserved until ``until_us`` even if the task finishes earlier. Pass 0 for no
        reservation.
        """
        key = UNIQUE + ns_prefix + name
        # If the previous holder was deleted, the end of its reservation would otherwise free the key.
        self._requests.cancel_expiry(self._batch, key)
        self._requests.put(self._batch, key, _VALUE.pack(until_us - WINDOW_US, suffix))

    def take_if_unused(self, claims: Sequence[tuple[bytes, bytes, int]]) -> bool:
        """Assign several unique keys like `take`, unless one is repeated or stored. Return True on success.

        Each claim consists of the storage key of a new task, its unique key, and the end of its reservation.
        """
        values = {
            UNIQUE + namespace_of_task(id_key) + name: _VALUE.pack(until_us - WINDOW_US, suffix_of(id_key))
            for id_key, name, until_us in claims
        }
        if len(values) < len(claims) or self._requests.has_any(values):
            return False

        for key, value in values.items():
            self._requests.put(self._batch, key, value)
        return True

    def reassign(self, ns_prefix: bytes, name: bytes, suffix: bytes) -> None:
        """Assign a unique key to a redriven task, without changing how long the key stays reserved."""
        value = self._requests.read(UNIQUE + ns_prefix + name)
        until_us = 0
        if value is not None:
            stamp_us, _ = _VALUE.unpack(value)
            until_us = stamp_us + WINDOW_US
        self.take(ns_prefix, name, suffix, until_us)

    def deleted(self, id_key: bytes, name: bytes, monotonic_us: int, *, keeps_period: bool) -> None:
        """Release the unique key of a deleted task, if that task still holds it.

        If ``keeps_period`` is set, the key stays reserved until the task's unique_for period is over.
        """
        ns_prefix, suffix = split_task_key(id_key)
        key = UNIQUE + ns_prefix + name
        value = self._requests.read(key)
        if value is None:
            return

        stamp_us, holder_suffix = _VALUE.unpack(value)
        if holder_suffix != suffix:
            return

        if keeps_period and stamp_us + WINDOW_US > monotonic_us:
            self._requests.schedule_expiry(self._batch, key, stamp_us)
        else:
            self._requests.put(self._batch, key, None)
