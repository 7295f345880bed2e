"""Counts the tasks of each namespace by state."""

import struct
from collections.abc import Mapping
from typing import Final

from raftcore import Batch, Store, require
from z4sql.tasks.formats.keys import COUNTER, namespace_name, prefix_end, strip_kind
from z4sql.tasks.formats.record import State
from z4sql.tasks.tables.effects import Effects
from z4sql.tasks.tables.quotas import Quota

_VALUE: Final = struct.Struct(f"<{len(State)}Q")
_END: Final = prefix_end(COUNTER)


class CounterTable:
    """The number of tasks in each state, for every namespace.

    The counters are written atomically with the tasks, so they are always exact. They are also held in
    memory, so counting a new task costs only an addition. Namespace names start with a length byte, as in
    storage keys.
    """

    def __init__(self, effects: Effects) -> None:
        self._effects = effects
        self._counts: dict[bytes, list[int]] = {}
        self._changed: set[bytes] = set()

    def open(self, store: Store) -> None:
        """Load the counters from ``store``."""
        self._counts = {
            strip_kind(key): list(_VALUE.unpack(value)) for key, value in store.scan(COUNTER, _END)
        }
        self._changed.clear()

    def created(self, name: bytes, count: int) -> None:
        """Add ``count`` new tasks to the scheduled count of a namespace."""
        self._get_counts_for_update(name)[State.SCHEDULED] += count

    def moved(self, name: bytes, before: int, after: int, count: int = 1) -> None:
        """Record that ``count`` tasks changed from the state ``before`` to the state ``after``."""
        counts = self._get_counts_for_update(name)
        counts[before] -= count
        counts[after] += count

    def deleted(self, name: bytes, state: int) -> None:
        """Record that one task in this state was deleted."""
        self._get_counts_for_update(name)[state] -= 1

    def delete_namespace(self, batch: Batch, name: bytes) -> None:
        """Delete the counters of a namespace, which must have no tasks."""
        counts = self._counts.pop(name, ())
        require(not any(counts), "cannot delete the counters of a namespace that has tasks")

        self._changed.discard(name)
        batch.delete(COUNTER + name)

    def write(self, batch: Batch) -> None:
        """Put the changed counters into ``batch``. Call `written` after the batch is written."""
        for name in self._changed:
            batch.put(COUNTER + name, _VALUE.pack(*self._counts[name]))

    def written(self) -> None:
        self._effects.recounted |= self._changed
        self._changed.clear()

    def leased(self, name: bytes) -> int:
        counts = self._counts.get(name)
        return 0 if counts is None else counts[State.LEASED]

    def counts(self, name: bytes) -> Mapping[State, int]:
        """Return the number of tasks in each state. All counts are 0 for an unknown namespace."""
        counts = self._counts.get(name)
        return decoded_counts(None if counts is None else _VALUE.pack(*counts))

    def count_all(self) -> int:
        return sum(map(sum, self._counts.values()))

    def total(self, quota: Quota) -> int:
        """Return the number of tasks in all namespaces that a quota covers."""
        return sum(sum(counts) for name, counts in self._counts.items() if quota.covers(namespace_name(name)))

    def _get_counts_for_update(self, name: bytes) -> list[int]:
        self._changed.add(name)
        counts = self._counts.get(name)
        if counts is None:
            counts = self._counts[name] = [0] * len(State)
        return counts


def decode_total(value: bytes | None) -> int:
    """Decode a stored counter value into the number of tasks in all states. None decodes to 0."""
    return sum(_VALUE.unpack(value)) if value else 0


def decoded_counts(value: bytes | None) -> Mapping[State, int]:
    """Decode a stored counter value into task counts by state. None decodes to all zeros."""
    counts = _VALUE.unpack(value) if value else (0,) * len(_STATES)
    return dict(zip(_STATES, counts, strict=True))


_STATES: Final = tuple(State)
