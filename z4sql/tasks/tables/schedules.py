"""Stores schedules, which create recurring tasks from a cron expression or a fixed interval.

The replicated state holds each schedule's definition (its *plan*) and the time of its next run. The leader
computes the run times (*occurrences*) and includes them in the command that creates their tasks. That command
has no effect unless the schedule's next run time is still the expected one, so a run never creates two tasks,
even if the leader changes.

All times are the cluster's wall-clock time (`z4sql.tasks.formats.clock_steps`), in microseconds.
"""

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
_OFFSET: Final = struct.Struct("<i")
"""The value of a schedule's entry in the index by next run time, unless it is empty: `next_offset_s`."""
NO_RUN: Final = 0


@dataclass(slots=True, frozen=True)
class Schedule:
    """A stored schedule, consisting of its definition (``plan``) and its progress.

    Times are wall-clock times.
    """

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
    next_offset_s: int | None = None
    """The UTC offset with which ``next_us`` was computed, or None in UTC or if version 9 has stored it."""

    @property
    def skipped(self) -> dict[str, int]:
        """The number of skipped runs, by the reason for skipping them."""
        return {cause: getattr(self.history, cause) for cause in SKIP_CAUSES}

    @property
    def key(self) -> bytes:
        return schedule_key(self.namespace, self.name)

    def is_due(self, wall_us: int) -> bool:
        return self.next_us is not None and self.next_us <= wall_us

    def lateness_us(self, wall_us: int) -> int:
        """Return how long the schedule's next run is overdue, in microseconds, or 0 if it is not due."""
        return 0 if self.next_us is None else max(wall_us - self.next_us, 0)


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
    cursor = store.cursor(prefix_end(SCHEDULE))
    snapshot = store.snapshot()

    def walk() -> Iterator[Schedule]:
        row = cursor.seek(SCHEDULE)
        while row is not None:
            key, value = row
            namespace, name = schedule_names(key)

            wanted = _find_next_name(names, name) if allows(namespace) else None
            if wanted is None:
                # No further schedule of this namespace is selected.
                row = cursor.seek(schedule_key(namespace, "") + b"\xff")
            elif wanted != name:
                row = cursor.seek(schedule_key(namespace, wanted))
            else:
                yield _decode(snapshot, key, value)
                row = cursor.next()

    return walk()


def _find_next_name(names: Sequence[str] | None, name: str) -> str | None:
    """Return the first selected name that is not less than ``name``, or None. ``names=None`` selects all."""
    if names is None:
        return name
    at = bisect_left(names, name)
    return names[at] if at < len(names) else None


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
    lo = OCCURRENCE
    if after is not None:
        after_us, after_key = after
        lo = key_after(_occurrence_key(after_key, after_us))

    for key in store.keys(lo, OCCURRENCE + AFTER_ALL_TIMES):
        run_at_us, names = split_time(key, OCCURRENCE)
        yield run_at_us, SCHEDULE + names


def scan_histories(store: Store) -> Iterator[tuple[str, str, pb.ScheduleHistory]]:
    """Yield the namespace, name and run history of every schedule that has been due at least once."""
    for key, value in store.scan(SCHEDULE_HISTORY, prefix_end(SCHEDULE_HISTORY)):
        yield *schedule_names(key), pb.ScheduleHistory.FromString(value)


def _history_key(key: bytes) -> bytes:
    return SCHEDULE_HISTORY + strip_kind(key)


def _occurrence_key(key: bytes, run_at_us: int) -> bytes:
    """Return the entry of a schedule in the index by next run time."""
    return OCCURRENCE + time_bytes(run_at_us) + strip_kind(key)


def _read_next_us(value: bytes) -> int:
    """Return the next run time of a stored schedule, or `NO_RUN`."""
    next_us: int = _STATE.unpack_from(value)[0]
    return next_us


def _decode(store: Store | StoreSnapshot, key: bytes, value: bytes) -> Schedule:
    next_us, last_us, count = _STATE.unpack_from(value)
    plan = pb.Schedule.FromString(value[_STATE.size :])
    history = pb.ScheduleHistory.FromString(store.get(_history_key(key)) or b"")
    namespace, name = schedule_names(key)

    offset_s = None
    if plan.time_zone and (encoded := store.get(_occurrence_key(key, next_us))):
        (offset_s,) = _OFFSET.unpack(encoded)
    return Schedule(namespace, name, plan, next_us or None, last_us or None, count, history, offset_s)


def _encode_offset(command: pb.SetSchedule | pb.Occurrence) -> bytes:
    return _OFFSET.pack(command.next_offset_s) if command.HasField("next_offset_s") else b""


def _list_plan_fields(encoded: bytes) -> dict[str, object]:
    """Return the fields of an encoded definition by name, except those that are not set."""
    plan = pb.Schedule.FromString(encoded)
    return {descriptor.name: value for descriptor, value in plan.ListFields()}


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

        # An update keeps the schedule's progress.
        if previous is not None and command.keep_next:
            self._store_value(key, previous, previous[: _STATE.size] + command.plan)
            return

        last_us, count = 0, 0
        if previous is not None:
            _, last_us, count = _STATE.unpack_from(previous)
        state = _STATE.pack(command.next_us, last_us, count)
        self._put(key, previous, state + command.plan, _encode_offset(command))

    def _record_change(self, command: pb.SetSchedule, previous: bytes | None) -> None:
        """Add the difference between a stored schedule and ``command`` to the history."""
        old = _list_plan_fields((previous or b"")[_STATE.size :])
        new = _list_plan_fields(command.plan)

        # A field that is no longer set has changed to None.
        changed = compare(old, dict.fromkeys(old) | new)
        for name in ("anchor_us", "created_at_us"):
            changed.pop(name, None)
        if not changed:
            return

        # The history never contains payloads or metadata.
        for name in ("metadata", "payload"):
            if name in changed:
                changed[name] = "changed"

        if previous is None:
            kind = "schedule_created"
        elif not command.HasField("plan"):
            kind = "schedule_deleted"
        elif changed.keys() == {"paused"}:
            kind = "schedule_paused" if "paused" in new else "schedule_resumed"
        else:
            kind = "schedule_changed"

        ns_prefix = namespace_prefix(command.namespace.encode())
        self._history.record(ns_prefix, kind, {"schedule": command.name, **changed})

    def count_added_records(self, command: pb.SetSchedule) -> int:
        """Return the number of records by which `set` would increase the usage of a quota."""
        previous = self._read(schedule_key(command.namespace, command.name))
        records = _count_plan_records(command.plan) if command.HasField("plan") else 0
        return records - count_schedule_records(previous)

    def is_next(self, occurrence: pb.Occurrence) -> bool:
        """Return True if ``occurrence`` is its schedule's next run. Otherwise, it is stale."""
        value = self._read(schedule_key(occurrence.namespace, occurrence.name))
        if value is None:
            return False

        next_us = _read_next_us(value)
        return next_us != NO_RUN and next_us == occurrence.due_us

    def advance(self, occurrence: pb.Occurrence, created: int) -> None:
        """Move a schedule to its next run time, and add ``created`` to its count of created tasks."""
        key = schedule_key(occurrence.namespace, occurrence.name)
        previous = self._read(key)
        require(previous is not None, "the schedule to advance must exist")
        assert previous is not None

        _, last_us, count = _STATE.unpack_from(previous)
        state = _STATE.pack(occurrence.next_us, occurrence.last_us or last_us, count + created)
        self._put(key, previous, state + previous[_STATE.size :], _encode_offset(occurrence))

    def record(self, occurrence: pb.Occurrence, outcomes: Sequence[pb.ScheduleHistory.Outcome]) -> None:
        """Add ``outcomes``, which are ordered oldest first, to the run history of a schedule.

        ``occurrence`` identifies the schedule.
        """
        key = _history_key(schedule_key(occurrence.namespace, occurrence.name))
        history = pb.ScheduleHistory.FromString(self._read(key) or b"")

        for outcome in outcomes:
            if outcome.kind in SKIP_CAUSES:
                skipped = getattr(history, outcome.kind)
                setattr(history, outcome.kind, skipped + outcome.count)

            # The newest entry is first. Consecutive outcomes of the same kind and task share an entry.
            latest = history.recent[0] if history.recent else None
            if latest is not None and (latest.kind, latest.task_id) == (outcome.kind, outcome.task_id):
                latest.at_us = outcome.at_us
                latest.count += outcome.count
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
        rows = self._store.scan(prefix, prefix + b"\xff")
        stored = ((key, value) for key, value in rows if key not in unwritten)
        changed = sorted((key, value) for key, value in unwritten.items() if value is not None)

        # Merge in key order, so that the result does not depend on how entries were batched.
        size_bytes = 0
        for count, (key, value) in enumerate(merge(changed, stored)):
            if count == _MAX_CLEARED_SCHEDULES or size_bytes >= _MAX_CLEARED_BYTES:
                return False
            self._put(key, value, None)
            size_bytes += len(value)
        return True

    def _read(self, key: bytes) -> bytes | None:
        return self._unwritten[key] if key in self._unwritten else self._store.get(key)

    def _put(self, key: bytes, previous: bytes | None, value: bytes | None, offset: bytes = b"") -> None:
        """Replace a schedule's value ``previous`` and its index entry, which holds the encoded ``offset``."""
        self._store_value(key, previous, value)

        previous_us = NO_RUN if previous is None else _read_next_us(previous)
        if previous_us != NO_RUN:
            self._batch.delete(_occurrence_key(key, previous_us))

        next_us = NO_RUN if value is None else _read_next_us(value)
        if next_us != NO_RUN:
            self._batch.put(_occurrence_key(key, next_us), offset)
            self._effects.run_times_us.append(next_us)

    def _store_value(self, key: bytes, previous: bytes | None, value: bytes | None) -> None:
        """Replace a schedule's value, and update its quotas. None deletes it and its run history."""
        if self._quotas.limits_records(namespace_of_key(key)):
            added_records = count_schedule_records(value) - count_schedule_records(previous)
            self._quotas.count_records(key, added_records)

        if value is None:
            self._batch.delete(key)
            self._batch.delete(_history_key(key))
            self._unwritten[_history_key(key)] = None
        else:
            self._batch.put(key, value)
        self._unwritten[key] = value
