"""Stores schedules, which create recurring tasks from a cron expression or a fixed interval.

The replicated state holds each schedule's definition (its *plan*) and the time of its next run. The leader
computes the run times (*occurrences*) and includes them in the command that creates their tasks. That command
has no effect unless the schedule's next run time is still the expected one, so a run never creates two tasks,
even if the leader changes.

All times are the cluster's wall-clock time (`z4sql.tasks.formats.clock_steps`), in microseconds.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from heapq import merge
from typing import Final

from raftcore import Batch, Store, StoreSnapshot, require
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.keys import (
    AFTER_ALL_TIMES,
    OCCURRENCE,
    SCHEDULE,
    SCHEDULE_HISTORY,
    key_after,
    namespace_name,
    namespace_of_key,
    namespace_prefix,
    prefix_end,
    split_namespace,
    split_time,
    strip_kind,
    time_bytes,
)
from z4sql.tasks.tables.effects import Effects
from z4sql.tasks.tables.history import HistoryTable, compare
from z4sql.tasks.tables.quotas import QuotaTable

SKIP_CAUSES: Final = ("running", "waiting", "missed", "superseded")
"""The reasons why a scheduled run can be skipped. Each names a counter in `pb.ScheduleHistory`."""
RECORD_BYTES: Final = 4_096
"""The size of a schedule's definition for which it counts as one more record in a quota."""
_MAX_CLEARED_SCHEDULES: Final = 1_000
_MAX_CLEARED_BYTES: Final = 16 << 20
"""The maximum total size of the schedules that one DeleteNamespace command deletes, in bytes.

This limit and `_MAX_CLEARED_SCHEDULES` must be the same on all replicas.
"""
_MAX_OUTCOMES: Final = 10
"""The number of recent entries that a schedule's history keeps. It must be the same on all replicas."""
_STATE: Final = struct.Struct("<qqQ")
"""The binary layout of a schedule's progress: next run time, last run time and number of tasks created."""
NO_RUN: Final = 0


@dataclass(slots=True, frozen=True)
class Schedule:
    """A stored schedule, consisting of its definition (``plan``) and its progress."""

    namespace: str
    name: str
    plan: pb.Schedule
    next_us: int | None
    """The time of the schedule's next run, or None if the schedule is paused or has ended."""
    last_us: int | None
    """The time of the schedule's last run, even if that run was skipped."""
    count: int
    """The number of tasks that the schedule has created."""
    history: pb.ScheduleHistory = field(default_factory=pb.ScheduleHistory)
    """The counts of skipped runs and the outcomes of recent runs."""

    @property
    def skipped(self) -> dict[str, int]:
        """The number of skipped runs, by the reason for skipping them."""
        return {cause: getattr(self.history, cause) for cause in SKIP_CAUSES}

    @property
    def key(self) -> bytes:
        return schedule_key(self.namespace, self.name)

    def is_due(self, now_us: int) -> bool:
        return self.next_us is not None and self.next_us <= now_us

    def lateness_us(self, now_us: int) -> int:
        """Return how long the schedule's next run is overdue, in microseconds, or 0 if it is not due."""
        return 0 if self.next_us is None else max(now_us - self.next_us, 0)


def schedules_in(store: Store, ns_prefix: bytes = b"", after: bytes = b"") -> Iterator[Schedule]:
    """Yield the schedules whose keys sort after ``after``.

    If ``ns_prefix`` is not empty, only the schedules of the namespace with that key prefix are included.
    """
    lo, hi = SCHEDULE + ns_prefix, SCHEDULE + ns_prefix + b"\xff"
    for key, value in store.scan(max(lo, key_after(after)), hi):
        yield _decode(store, key, value)


def select_schedules(
    store: Store, allows: Callable[[str], bool], names: Sequence[str] | None
) -> Iterator[Schedule]:
    """Return the selected schedules as they are at the time of this call, and seek past the others.

    Args:
        store: The store, which must not be written during the call.
        allows: Whether a namespace is selected.
        names: The selected names in ascending order, or None for all.
    """
    cursor, snapshot = store.cursor(prefix_end(SCHEDULE)), store.snapshot()

    def walk() -> Iterator[Schedule]:
        row = cursor.seek(SCHEDULE)
        while row is not None:
            namespace, name = schedule_names(row[0])
            if not allows(namespace) or (names is not None and (not names or name > names[-1])):
                row = cursor.seek(schedule_key(namespace, "") + b"\xff")
            elif names is not None and (wanted := names[bisect_left(names, name)]) != name:
                row = cursor.seek(schedule_key(namespace, wanted))
            else:
                yield _decode(snapshot, *row)
                row = cursor.next()

    return walk()


def load_schedule(store: Store, key: bytes) -> Schedule | None:
    """Return the schedule stored under ``key``, or None."""
    value = store.get(key)
    return None if value is None else _decode(store, key, value)


def schedule_key(namespace: str, name: str) -> bytes:
    return SCHEDULE + namespace_prefix(namespace.encode()) + name.encode()


def schedule_names(key: bytes) -> tuple[str, str]:
    """Return the namespace and the name in the key of a schedule."""
    ns_prefix, name = split_namespace(strip_kind(key))
    return namespace_name(ns_prefix).decode(), name.decode()


def scan_occurrences(store: Store, after: tuple[int, bytes] | None = None) -> Iterator[tuple[int, bytes]]:
    """Yield the next run time and the key of every active schedule, earliest first.

    To resume an earlier scan, pass the last yielded pair as ``after``.
    """
    lo = OCCURRENCE if after is None else key_after(OCCURRENCE + time_bytes(after[0]) + strip_kind(after[1]))
    for key in store.keys(lo, OCCURRENCE + AFTER_ALL_TIMES):
        run_at_us, names = split_time(key, OCCURRENCE)
        yield run_at_us, SCHEDULE + names


def scan_histories(store: Store) -> Iterator[tuple[str, str, pb.ScheduleHistory]]:
    """Yield the namespace, name and run history of every schedule that has been due at least once."""
    for key, value in store.scan(SCHEDULE_HISTORY, prefix_end(SCHEDULE_HISTORY)):
        yield *schedule_names(key), pb.ScheduleHistory.FromString(value)


def _history_key(key: bytes) -> bytes:
    return SCHEDULE_HISTORY + strip_kind(key)


def _decode(store: Store | StoreSnapshot, key: bytes, value: bytes) -> Schedule:
    next_us, last_us, count = _STATE.unpack_from(value)
    plan = pb.Schedule.FromString(value[_STATE.size :])
    history = pb.ScheduleHistory.FromString(store.get(_history_key(key)) or b"")
    return Schedule(*schedule_names(key), plan, next_us or None, last_us or None, count, history)


def count_schedule_records(value: bytes | None) -> int:
    """Return the number of records that a stored schedule counts as in a quota, or 0 for None."""
    return 0 if value is None else _count_plan_records(value[_STATE.size :])


def _count_plan_records(encoded: bytes) -> int:
    plan = pb.Schedule.FromString(encoded)
    plan.paused = False  # Pausing must succeed even if the quota is exhausted.
    return 1 + plan.ByteSize() // RECORD_BYTES


class ScheduleTable:
    """The schedules of a task state machine, including changes that are not written yet."""

    def __init__(self, effects: Effects, quotas: QuotaTable, history: HistoryTable) -> None:
        self._effects = effects
        self._quotas = quotas
        self._history = history
        self._store: Store
        self._batch: Batch
        self._unwritten: dict[bytes, bytes | None] = {}

    def open(self, store: Store) -> None:
        """Reset the table to the state in ``store``."""
        self._store = store
        self._unwritten.clear()

    def begin(self, batch: Batch) -> None:
        """Use ``batch`` for all further writes. The previous batch must already be written to the store."""
        self._batch = batch
        self._unwritten.clear()

    def set(self, command: pb.SetSchedule) -> None:
        """Create or update a schedule, or delete it if the command contains no schedule definition."""
        key = schedule_key(command.namespace, command.name)
        previous = self._read(key)
        self._record_change(command, previous)
        if not command.HasField("plan"):
            self._put(key, previous, None)
            return
        next_us, last_us, count = _STATE.unpack_from(previous) if previous is not None else (0, 0, 0)
        if previous is None or not command.keep_next:
            next_us = command.next_us
        self._put(key, previous, _STATE.pack(next_us, last_us, count) + command.plan)

    def _record_change(self, command: pb.SetSchedule, previous: bytes | None) -> None:
        """Add the difference between a stored schedule and ``command`` to the history."""
        old, new = (
            {field.name: value for field, value in pb.Schedule.FromString(plan).ListFields()}
            for plan in ((previous or b"")[_STATE.size :], command.plan)
        )
        changed = compare(old, dict.fromkeys(old) | new)
        for name in ("anchor_us", "created_at_us"):
            changed.pop(name, None)
        changed |= {name: "changed" for name in ("metadata", "payload") if name in changed}
        if previous is None or not command.HasField("plan"):
            kind = "schedule_created" if previous is None else "schedule_deleted"
        elif changed.keys() == {"paused"}:
            kind = "schedule_paused" if "paused" in new else "schedule_resumed"
        else:
            kind = "schedule_changed"
        if changed:
            ns_prefix = namespace_prefix(command.namespace.encode())
            self._history.record(ns_prefix, kind, {"schedule": command.name, **changed})

    def count_added_records(self, command: pb.SetSchedule) -> int:
        """Return the number of records by which `set` would increase the usage of a quota."""
        previous = self._read(schedule_key(command.namespace, command.name))
        records = _count_plan_records(command.plan) if command.HasField("plan") else 0
        return records - count_schedule_records(previous)

    def is_next(self, occurrence: pb.Occurrence) -> bool:
        """Return True if ``occurrence`` still matches its schedule's next run time. Otherwise, it is
        stale.
        """
        value = self._read(schedule_key(occurrence.namespace, occurrence.name))
        return value is not None and _STATE.unpack_from(value)[0] == occurrence.due_us != NO_RUN

    def advance(self, occurrence: pb.Occurrence, created: int) -> None:
        """Move a schedule to its next run time, and add ``created`` to its count of created tasks."""
        key = schedule_key(occurrence.namespace, occurrence.name)
        previous = self._read(key)
        require(previous is not None, "the schedule to advance must exist")
        assert previous is not None
        _, last_us, count = _STATE.unpack_from(previous)
        state = _STATE.pack(occurrence.next_us, occurrence.last_us or last_us, count + created)
        self._put(key, previous, state + previous[_STATE.size :])

    def record(self, occurrence: pb.Occurrence, outcomes: Sequence[pb.ScheduleHistory.Outcome]) -> None:
        """Add ``outcomes``, which are ordered oldest first, to the run history of a schedule.

        ``occurrence`` identifies the schedule.
        """
        key = _history_key(schedule_key(occurrence.namespace, occurrence.name))
        history = pb.ScheduleHistory.FromString(self._read(key) or b"")
        for outcome in outcomes:
            if outcome.kind in SKIP_CAUSES:
                setattr(history, outcome.kind, getattr(history, outcome.kind) + outcome.count)
            latest = history.recent[0] if history.recent else None
            if latest is not None and (latest.kind, latest.task_id) == (outcome.kind, outcome.task_id):
                latest.at_us, latest.count = outcome.at_us, latest.count + outcome.count
            else:
                history.recent.insert(0, outcome)
        del history.recent[_MAX_OUTCOMES:]
        self._unwritten[key] = value = history.SerializeToString()
        self._batch.put(key, value)

    def clear(self, ns_prefix: bytes) -> bool:
        """Delete the schedules of the namespace with the key prefix ``ns_prefix``. Return True if none
        remain.

        One call stops after `_MAX_CLEARED_SCHEDULES` schedules or `_MAX_CLEARED_BYTES` bytes.
        """
        prefix = SCHEDULE + ns_prefix
        unwritten = {key: value for key, value in self._unwritten.items() if key.startswith(prefix)}
        stored = (row for row in self._store.scan(prefix, prefix + b"\xff") if row[0] not in unwritten)
        changed = sorted((key, value) for key, value in unwritten.items() if value is not None)
        size_bytes = 0
        for count, (key, value) in enumerate(merge(changed, stored)):
            if count == _MAX_CLEARED_SCHEDULES or size_bytes >= _MAX_CLEARED_BYTES:
                return False
            self._put(key, value, None)
            size_bytes += len(value)
        return True

    def _read(self, key: bytes) -> bytes | None:
        return self._unwritten[key] if key in self._unwritten else self._store.get(key)

    def _put(self, key: bytes, previous: bytes | None, value: bytes | None) -> None:
        if self._quotas.limits_records(namespace_of_key(key)):
            self._quotas.count_records(key, count_schedule_records(value) - count_schedule_records(previous))
        if previous is not None and (suspended_us := _STATE.unpack_from(previous)[0]) != NO_RUN:
            self._batch.delete(OCCURRENCE + time_bytes(suspended_us) + strip_kind(key))
        if value is None:
            self._batch.delete(key)
            self._batch.delete(_history_key(key))
            self._unwritten[_history_key(key)] = None
        else:
            self._batch.put(key, value)
            if (index_time_us := _STATE.unpack_from(value)[0]) != NO_RUN:
                self._batch.put(OCCURRENCE + time_bytes(index_time_us) + strip_kind(key), b"")
                self._effects.run_times_us.append(index_time_us)
        self._unwritten[key] = value
