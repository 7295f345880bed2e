"""Finds tasks in the search index. See `z4sql.tasks.formats.runs`."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, islice
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from raftcore import Item, Store
from z4sql.tasks.formats import runs
from z4sql.tasks.formats.keys import (
    FREED,
    MARKED,
    namespace_name,
    namespace_of_task,
    namespace_prefix,
    strip_kind,
)
from z4sql.tasks.formats.terms import PENDING, PENDING_TERMS, encode_digests

_STEP_ROWS: Final = 512
_STEP_BYTES: Final = 256 << 10
_MAX_PROBES: Final = 8
"""The number of digests up to which searching a slot for their bytes is faster than decoding the slot."""
_release_gil: Final = partial(time.sleep, 0)


class StaleRun(NamedTuple):
    """A packed run that still has the entries of ``freed`` slots, since the log index ``since``."""

    freed: int
    since: int
    run: int


def list_stale_runs(store: Store) -> list[StaleRun]:
    rows = store.scan(FREED, FREED + b"\xff" * 5)
    return [
        StaleRun._make((*runs.FREED_VALUE.unpack(row), int.from_bytes(strip_kind(key)))) for key, row in rows
    ]


def count_pending(store: Store, limit: int | None = None) -> dict[str, int]:
    """Return the number of tasks whose terms are pending, for up to ``limit`` namespaces that have any."""
    start = MARKED + PENDING_TERMS
    rows = islice(store.scan(start, start + b"\xff\xff"), limit)
    return {namespace_name(key.removeprefix(start)).decode(): int.from_bytes(count) for key, count in rows}


def open_lookup(store: Store, namespaces: Iterable[str], clauses: Sequence[Collection[int]]) -> Lookup | None:
    """Prepare a `Lookup`, or return None if the index is incomplete or there are no clauses."""
    state = runs.IndexState.read(store)
    return Lookup(store, state, namespaces, clauses) if state and not state.missing and clauses else None


@dataclass(slots=True)
class _Clause:
    """The alternative digests of a condition, and the slots and whole runs that have matched so far."""

    digests: NDArray[np.uint64]
    buckets: NDArray[np.uint64]
    slots: set[int] = field(default_factory=set)
    whole_runs: set[int] = field(default_factory=set)

    def count_slots(self) -> int:
        return len(self.slots) + len(self.whole_runs) * runs.RUN_SLOTS

    def scan_slots(self) -> Iterator[int]:
        yield from (slot for slot in sorted(self.slots) if slot // runs.RUN_SLOTS not in self.whole_runs)
        for run in sorted(self.whole_runs):
            yield from range(run * runs.RUN_SLOTS, (run + 1) * runs.RUN_SLOTS)


class Lookup:
    """One search for the tasks in some namespaces that are pending or have a digest of every clause.

    The store must not change during the constructor, which reads little. The methods may then run in another
    thread. They call ``check`` after each short step, which may raise an exception to stop the search.

    Attributes:
        snapshot: The state to which the results refer.
    """

    def __init__(
        self,
        store: Store,
        state: runs.IndexState,
        namespaces: Iterable[str],
        clauses: Sequence[Collection[int]],
    ) -> None:
        self.snapshot = store.snapshot()
        self._state = state
        self._prefixes = {namespace_prefix(name.encode()) for name in namespaces}
        unused = {
            int.from_bytes(mark, "little")
            for mark in runs.COUNTED_MARKS
            if not any(store.get(MARKED + mark + prefix) for prefix in self._prefixes)
        }
        arrays = [np.fromiter({PENDING, *clause} - unused, np.uint64) for clause in clauses]
        self._clauses = [_Clause(digests, state.choose_buckets(digests)) for digests in arrays]
        self._buckets = {
            bucket: store.scan(runs.bucket_key(bucket, 0), runs.bucket_key(bucket, state.open_run))
            for bucket in {bucket for clause in self._clauses for bucket in clause.buckets.tolist()}
        }
        self._open_run = store.scan(*runs.bound_run(state.open_run))

    def find_keys(self, max_slots: int, check: Callable[[], None] = _release_gil) -> list[bytes] | None:
        """Return the sorted keys of the matching tasks, or None if `find_slots` finds too many."""
        slots = self.find_slots(max_slots, check)
        return None if slots is None else sorted(self.read_keys(slots, check))

    def find_slots(self, max_slots: int, check: Callable[[], None] = _release_gil) -> list[int] | None:
        """Return the packed slots that may match the most selective clause, or None above ``max_slots``."""
        best = self._match_buckets(max_slots, check)
        return None if best.count_slots() > max_slots else list(best.scan_slots())

    def scan_keys(self) -> Iterator[bytes]:
        """Yield the keys of any number of matching tasks."""
        yield from self.read_keys(self._match_buckets(math.inf, _release_gil).scan_slots())

    def read_keys(self, slots: Iterable[int], check: Callable[[], None] = _release_gil) -> Iterator[bytes]:
        """Yield the keys of the matching tasks in ``slots`` and in the run that is not packed yet."""
        packed = ((key, self.snapshot.get(key) or b"") for key in map(runs.slot_key, slots))
        fewest = min((one.digests for one in self._clauses), key=len)
        probes = [encode_digests([digest]) for digest in fewest.tolist()]
        for step in chain(_divide(packed), _divide(self._open_run)):
            check()
            if len(probes) <= _MAX_PROBES:
                rows = _select_containing(step.values(), probes)
            else:
                rows = {row for row in step.values() if row}
            if not rows:
                continue
            task_keys, terms = runs.split_slots(rows)
            digests, owners = runs.flatten_terms(terms)
            matches = (owners[np.isin(digests, one.digests, kind="sort")].tolist() for one in self._clauses)
            found = (task_keys[row] for row in set.intersection(*map(set, matches)))
            yield from (key for key in found if namespace_of_task(key) in self._prefixes)

    def _match_buckets(self, max_slots: float, check: Callable[[], None]) -> _Clause:
        """Add matches to each clause until it has more than ``max_slots``. Return the one with the fewest."""
        salts = self._state.derive_salts(self._prefixes)
        for bucket, scan in self._buckets.items():
            clauses = [clause for clause in self._clauses if bucket in clause.buckets]
            for rows in _divide(scan):
                if not (clauses := [clause for clause in clauses if clause.count_slots() <= max_slots]):
                    break
                for clause in clauses:
                    hashes = runs.hash_digests(clause.digests[clause.buckets == bucket, None], salts)
                    slots, whole_runs = runs.match_entries(rows, hashes.ravel())
                    clause.slots.update(slots)
                    clause.whole_runs.update(whole_runs)
                check()
        return min(self._clauses, key=_Clause.count_slots)


def _select_containing(rows: Collection[bytes], probes: Sequence[bytes]) -> set[bytes]:
    """Return the rows that contain any of ``probes``. Most probes occur in none, so test all rows first."""
    joined = b"".join(rows)
    return {row for probe in probes if probe in joined for row in rows if probe in row}


def _divide(rows: Iterable[Item]) -> Iterator[dict[bytes, bytes]]:
    """Divide rows into steps of bounded size."""
    step, size_bytes = {}, 0
    for key, value in rows:
        step[key] = value
        if (size_bytes := size_bytes + len(value)) >= _STEP_BYTES or len(step) == _STEP_ROWS:
            yield step
            step, size_bytes = {}, 0
    if step:
        yield step
