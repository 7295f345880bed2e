"""Reads the finish-time index, to find the tasks whose retention period is over.

A deleted entry leaves a tombstone, which scans must skip at least until the next flush. Retention deletes
the oldest entries and then scans again, so the reader remembers where each scan can resume.
"""

from contextlib import closing
from itertools import islice, tee
from typing import NamedTuple

from raftcore import Store
from z4sql.tasks.formats.keys import (
    APPLIED_KEY,
    FINISH,
    POSITION,
    key_after,
    namespace_prefix,
    split_index_key,
    start_of_time,
    time_bytes,
)
from z4sql.tasks.formats.record import STATE_AT, Record, State
from z4sql.tasks.formats.weights import fill_step, read_records
from z4sql.tasks.tables.holds import Holds, read_holds


class _Scan(NamedTuple):
    """The identity of a `FinishedReader.scan_finished` scan. A namespace's dead tasks have a separate one."""

    namespace: bytes
    dead: bool


class _HeldTask(NamedTuple):
    """A task that a scan has skipped as held, and the state of the namespace's holds at that time."""

    entry: bytes
    holds: Holds


class FinishedReader:
    """Reads the index that orders finished tasks by finish time.

    Each ``namespace`` argument is a name in UTF-8, without a length prefix.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._finished_from: dict[bytes, bytes] = {}
        """The key at which `finished_before` starts in each namespace. Earlier entries have been deleted."""
        self._examined_to: dict[_Scan, bytes] = {}
        """The key at which the next `scan_finished` call resumes."""
        self._first_held: dict[_Scan, _HeldTask] = {}
        """The task to which `scan_finished` goes back when the namespace's holds have changed."""

    def discard_namespace(self, namespace: bytes) -> None:
        """Discard all saved positions of a namespace. Later scans start at the beginning of its index."""
        self._finished_from.pop(namespace, None)
        for dead in (False, True):
            scan = _Scan(namespace, dead)
            self._examined_to.pop(scan, None)
            self._first_held.pop(scan, None)

    def finished_before(self, namespace: bytes, until_us: int, limit: int) -> list[bytes]:
        """Return the keys of up to ``limit`` tasks that finished before ``until_us``, earliest first."""
        lo = self._finished_from.get(namespace, FINISH + namespace_prefix(namespace))
        hi = _bound_at(namespace, until_us)
        if lo >= hi:
            return []

        entries = self._read_entries(lo, hi, limit)
        if entries:
            # Another task may still finish at the same time as the first one, and sort before it.
            self._finished_from[namespace] = start_of_time(entries[0])
        else:
            self._finished_from[namespace] = self._limit_to_applied(namespace, until_us)
        return _get_task_keys(entries)

    def scan_finished(
        self, namespace: bytes, until_us: int, limit: int, *, dead: bool, skips_held: bool = False
    ) -> tuple[list[bytes], bool]:
        """Find finished tasks whose retention period is over, scanning dead and other tasks separately.

        Examine up to ``limit`` tasks that finished before ``until_us``. Select the dead tasks if ``dead`` is
        True, and all other tasks otherwise. Later calls skip the tasks that were not selected, but return the
        selected tasks again until they are deleted. With ``skips_held``, a held task is not selected, and is
        examined again after the next confirmation.

        Returns:
            The keys of the selected tasks, and True if more tasks may remain to be examined.
        """
        scan = _Scan(namespace, dead)
        holds = read_holds(self._store, namespace_prefix(namespace))
        self._rewind_if_holds_changed(scan, holds)

        lo = self._get_resume_key(scan)
        hi = _bound_at(namespace, until_us)
        entries = self._read_entries(lo, hi, limit) if lo < hi else []
        if not entries:
            self._examined_to[scan] = max(lo, self._limit_to_applied(namespace, until_us))
            return [], False

        # A heavy task counts as several, so the step may be full before all records have been read.
        task_keys = _get_task_keys(entries)
        records_to_weigh, records = tee(read_records(self._store, task_keys))
        weights = fill_step(records_to_weigh, limit)
        examined = entries[: len(weights)]

        # `examined` comes first in `zip`, so that no further record is read.
        selected: list[bytes] = []
        for entry, task_key, record in zip(examined, task_keys, records, strict=False):
            if record is None:
                continue
            is_dead = record[STATE_AT] == State.DEAD
            if is_dead != dead:
                continue
            if skips_held and holds.protects(task_key, Record(record)):
                self._first_held.setdefault(scan, _HeldTask(entry, holds))
            else:
                selected.append(entry)

        # The deletion of the selected tasks may fail, so the next call starts with the first of them.
        self._examined_to[scan] = selected[0] if selected else key_after(examined[-1])
        return _get_task_keys(selected), sum(weights) >= limit

    def _get_resume_key(self, scan: _Scan) -> bytes:
        return self._examined_to.get(scan, FINISH + namespace_prefix(scan.namespace))

    def _rewind_if_holds_changed(self, scan: _Scan, holds: Holds) -> None:
        """Move a scan back to the first task that it skipped as held, if that may have been released."""
        skipped = self._first_held.get(scan)
        if skipped is None or skipped.holds == holds:
            return

        del self._first_held[scan]
        self._examined_to[scan] = min(self._get_resume_key(scan), skipped.entry)

    def _read_entries(self, lo: bytes, hi: bytes, limit: int) -> list[bytes]:
        with closing(self._store.keys(lo, hi)) as keys:
            return list(islice(keys, limit))

    def _limit_to_applied(self, namespace: bytes, until_us: int) -> bytes:
        """Return `_bound_at`, lowered so that no later command can add an entry before it."""
        applied = self._store.get(APPLIED_KEY) or bytes(POSITION.size)
        _, _, applied_us = POSITION.unpack(applied)
        return _bound_at(namespace, min(until_us, applied_us))


def _bound_at(namespace: bytes, time_us: int) -> bytes:
    """Return the key that separates the tasks that finished before ``time_us`` from all later tasks."""
    return FINISH + namespace_prefix(namespace) + time_bytes(time_us)


def _get_task_keys(entries: list[bytes]) -> list[bytes]:
    return [task_key for task_key, _ in map(split_index_key, entries)]
