"""Schedules, which create recurring tasks from a cron expression or a fixed interval.

The replicated state holds each schedule's definition (its *plan*) and the time of its next run. The leader
computes the run times (*occurrences*) and includes them in the command that creates their tasks. That command
has no effect unless the schedule's next run time is still the expected one, so a run never creates two tasks,
even if the leader changes.

All times are the cluster's wall-clock time (`z4sql.tasks.formats.clock_steps`), in microseconds.
"""

from __future__ import annotations

import random
import struct
from calendar import monthrange
from collections.abc import Iterator, Sequence
from copy import copy
from dataclasses import dataclass, field
from datetime import MAXYEAR, UTC, date, datetime, timedelta, tzinfo
from difflib import get_close_matches
from functools import cache, lru_cache
from heapq import merge
from typing import Final, NamedTuple, get_args
from zoneinfo import ZoneInfo, available_timezones

from cronsim import CronSim, CronSimError

from raftcore import Batch, Store, require
from z4sql.proto.fields import SCHEDULE_OPTIONS, CatchUp, Overlap
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands import CommandBuilder
from z4sql.tasks.errors import InvalidTask, QuotaExceeded
from z4sql.tasks.formats.keys import (
    BIAS,
    OCCURRENCE,
    SCHEDULE,
    SCHEDULE_HISTORY,
    TIME_BYTES,
    namespace_prefix,
    time_bytes,
)
from z4sql.tasks.formats.model import NewTask, validate_name, validate_new_namespace
from z4sql.tasks.formats.record import metadata_json
from z4sql.tasks.tables.history import HistoryTable, compare
from z4sql.tasks.tables.quotas import Quota, QuotaTable, find_violation
from z4sql.times import EPOCH, format_duration, to_datetime, to_epoch_us

MAX_NAME_BYTES: Final = 200
MAX_CRON_LENGTH: Final = 1_024
"""The maximum length of a cron expression. Listing every value of every field takes about 400 characters."""
MIN_EVERY_MS: Final = 1_000
MAX_EVERY_MS: Final = 366 * 86_400_000
MAX_JITTER_MS: Final = 86_400_000
MAX_EXPIRE_AFTER_MS: Final = 366 * 86_400_000
OVERLAPS: Final = get_args(Overlap)
CATCH_UPS: Final = get_args(CatchUp)
SKIP_CAUSES: Final = ("running", "waiting", "missed", "superseded")
"""The reasons why a scheduled run can be skipped. Each names a counter in `pb.ScheduleHistory`."""
CATCH_UP_WITHIN_MS: Final = 7 * 86_400_000
"""The default maximum age of a missed run that is still executed, in milliseconds.

It applies to schedules with ``catch_up="all"``.
"""
ON_TIME_US: Final = 60_000_000
"""How late a scheduled run can be without counting as missed, in microseconds.

This tolerance prevents a leader election from causing missed runs.
"""
SET_BACK_US: Final = 3 * 3_600_000_000
"""How far the clock can be set back without making schedules repeat their runs, in microseconds.

A larger change is treated as the correction of a wrong clock, as in Debian's cron(8).
"""
MAX_TASKS_PER_COMMAND: Final = 100
"""The maximum number of tasks that one command creates for a schedule."""
MAX_BACKLOG_COMMAND_BYTES: Final = 512 << 10
"""The maximum size of the tasks that one command creates for a schedule, in bytes.

Only payloads and metadata count.

A single task may exceed this limit.
"""
RECORD_BYTES: Final = 4_096
"""The size of a schedule's definition for which it counts as one more record in a quota."""
_MAX_CLEARED_SCHEDULES: Final = 1_000
_MAX_CLEARED_BYTES: Final = 16 << 20
"""The maximum total size of the schedules that one DeleteNamespace command deletes, in bytes.

This limit and `_MAX_CLEARED_SCHEDULES` must be the same on all replicas.
"""
_MAX_OUTCOMES: Final = 10
"""The number of recent entries that a schedule's history keeps. It must be the same on all replicas."""
_MAX_COUNTED: Final = 100
"""The maximum number of missed runs that are counted exactly. A larger number is estimated."""
_STATE: Final = struct.Struct("<qqQ")
"""The binary layout of a schedule's progress: next run time, last run time and number of tasks created."""
_NEVER: Final = 0
_MAX_YEAR: Final = 9_900
"""The last supported year. A later last_day, such as 9999-12-31, means that there is no end."""
_SEARCH_YEARS: Final = 50
"""How many years ahead to search for a date that matches a cron expression.

Every combination of a date and a weekday recurs within 40 years.
"""
_FIELDS: Final = "minute, hour, day of the month, month, day of the week"
_NAMED: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
"""The cron shorthands of Debian's crontab(5)."""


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
    for key, value in store.scan(max(lo, after + b"\0"), hi):
        yield _decode(store, key, value)


def load_schedule(store: Store, key: bytes) -> Schedule | None:
    """Return the schedule stored under ``key``, or None."""
    value = store.get(key)
    return None if value is None else _decode(store, key, value)


def schedule_key(namespace: str, name: str) -> bytes:
    return SCHEDULE + namespace_prefix(namespace.encode()) + name.encode()


def schedule_names(key: bytes) -> tuple[str, str]:
    """Return the namespace and the name in the key of a schedule."""
    at = 2 + key[1]
    return key[2:at].decode(), key[at:].decode()


def scan_occurrences(store: Store, after: tuple[int, bytes] | None = None) -> Iterator[tuple[int, bytes]]:
    """Yield the next run time and the key of every active schedule, earliest first.

    To resume an earlier scan, pass the last yielded pair as ``after``.
    """
    lo = OCCURRENCE if after is None else OCCURRENCE + time_bytes(after[0]) + after[1][1:] + b"\0"
    for key in store.keys(lo, OCCURRENCE + b"\xff" * (TIME_BYTES + 1)):
        yield int.from_bytes(key[1 : 1 + TIME_BYTES], "big") - BIAS, SCHEDULE + key[1 + TIME_BYTES :]


def scan_histories(store: Store) -> Iterator[tuple[str, str, pb.ScheduleHistory]]:
    """Yield the namespace, name and run history of every schedule that has been due at least once."""
    for key, value in store.scan(SCHEDULE_HISTORY, bytes([SCHEDULE_HISTORY[0] + 1])):
        yield *schedule_names(key), pb.ScheduleHistory.FromString(value)


def _history_key(key: bytes) -> bytes:
    return SCHEDULE_HISTORY + key[1:]


def _decode(store: Store, key: bytes, value: bytes) -> Schedule:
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

    def __init__(self, quotas: QuotaTable, history: HistoryTable) -> None:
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
        return value is not None and _STATE.unpack_from(value)[0] == occurrence.due_us != _NEVER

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
        if self._quotas.limits_records(key[1 : 2 + key[1]]):
            self._quotas.count_records(key, count_schedule_records(value) - count_schedule_records(previous))
        if previous is not None and (suspended_us := _STATE.unpack_from(previous)[0]) != _NEVER:
            self._batch.delete(OCCURRENCE + time_bytes(suspended_us) + key[1:])
        if value is None:
            self._batch.delete(key)
            self._batch.delete(_history_key(key))
            self._unwritten[_history_key(key)] = None
        else:
            self._batch.put(key, value)
            if (index_time_us := _STATE.unpack_from(value)[0]) != _NEVER:
                self._batch.put(OCCURRENCE + time_bytes(index_time_us) + key[1:], b"")
        self._unwritten[key] = value


class Calendar:
    """Computes the run times of a schedule in the schedule's time zone.

    Daylight saving time is handled as in Debian's cron. An expression with a fixed hour and minute fires only
    once if that local time occurs twice. If the clock change skips that time, the expression fires in the
    first minute after the change. An expression with ``*`` in the minute or hour field keeps firing at its
    regular interval.
    """

    def __init__(self, plan: pb.Schedule) -> None:
        """Parse the timing fields of ``plan``.

        Raises:
            InvalidTask: If the cron expression, the time zone, or the first or last day is invalid.
        """
        if len(plan.cron) > MAX_CRON_LENGTH:
            raise InvalidTask("cron", f"has {len(plan.cron)} characters; the limit is {MAX_CRON_LENGTH}")
        self._every_us = plan.every_ms * 1_000
        self._anchor_us = plan.anchor_us
        self._zone = _parse_zone(plan.time_zone)
        first, last = _day("first_day", plan.first_day), _day("last_day", plan.last_day)
        if first is not None and last is not None and last < first:
            raise InvalidTask("last_day", "must not be before first_day")
        if first is not None and first.year > _MAX_YEAR:
            raise InvalidTask("first_day", f"must not be after the year {_MAX_YEAR}")
        self._first_us = None if first is None else self._start_us(first)
        if last is not None and last.year > _MAX_YEAR:
            last = None
        self._end_us = None if last is None else self._start_us(last + timedelta(days=1))
        self._cron = _parse_cron(plan.cron, self._zone) if plan.cron else None

    def after(self, at_us: int) -> int | None:
        """Return the schedule's first run time after ``at_us``, or None if there is none."""
        if self._first_us is not None:
            at_us = max(at_us, self._first_us - 1)
        found = self._next_interval(at_us) if self._every_us else self._next_cron(at_us)
        return None if found is None or (self._end_us is not None and found >= self._end_us) else found

    def last(self, from_us: int, until_us: int) -> int:
        """Return the schedule's latest run time at or before ``until_us``.

        The search starts at ``from_us``, which must itself be one of the schedule's run times.
        """
        if self._end_us is not None:
            until_us = min(until_us, self._end_us - 1)
        if self._every_us:
            return max(from_us, self._next_interval(until_us) - self._every_us)
        # Bisect, because a long outage can contain millions of occurrences. None lies after until_us.
        last_us = from_us
        while (found := self.after(last_us)) is not None and found <= until_us:
            last_us = found
            middle_us = (last_us + until_us) // 2
            found = self.after(middle_us)
            if found is not None and found <= until_us:
                last_us = found
            else:
                until_us = middle_us
        return last_us

    def count(self, from_us: int, before_us: int) -> int:
        """Count the schedule's run times in ``[from_us, before_us)``. ``from_us`` must be a run time.

        For a cron expression, a result above `_MAX_COUNTED` is an estimate.
        """
        before_us = min(before_us, self._end_us or before_us)
        at_us: int | None = from_us
        for count in range(_MAX_COUNTED):
            if at_us is None or at_us >= before_us:
                return count
            at_us = self.after(at_us)
        if at_us is None or at_us >= before_us:
            return _MAX_COUNTED
        return -((from_us - before_us) * _MAX_COUNTED // (at_us - from_us))

    def _next_interval(self, at_us: int) -> int:
        first_us = self._anchor_us if self._first_us is None else self._first_us
        # The anchor may be in the future if the schedule was created while the clock was ahead.
        return first_us + ((at_us - first_us) // self._every_us + 1) * self._every_us

    def _next_cron(self, at_us: int) -> int | None:
        at = to_datetime(at_us)
        assert self._cron is not None
        # Copying the parsed expression is much cheaper than parsing it for every occurrence.
        times = copy(self._cron)
        local = at.astimezone(self._zone).replace(microsecond=0)
        times.dt = local.replace(tzinfo=None) if times.fixup_tz else local
        for found in times:
            # If an hour repeats, the match may be in its first pass, which is already over.
            if (found_us := to_epoch_us(found)) > at_us:
                return found_us
        return None

    def _start_us(self, day: date) -> int:
        return to_epoch_us(datetime(day.year, day.month, day.day, tzinfo=self._zone))


class _Cron(CronSim):
    """A cron iterator that skips months without a matching day.

    The cronsim library tests each day for up to 50 years, which is slow. Months with the same length and
    first weekday have the same matching days, so this class tests each of those 28 combinations at most once.
    """

    def __init__(self, expression: str, start: datetime) -> None:
        super().__init__(expression, start)
        self._has_match: dict[tuple[int, int], bool] = {}

    def advance_month(self) -> None:
        """Advance to the first month, starting with the current one, in which the cron expression matches a
        day.

        Raises:
            StopIteration: If there is no such month.
        """
        year, month = self.dt.year, self.dt.month
        end_year = min(year + _SEARCH_YEARS + 1, MAXYEAR)
        while month not in self.months or not self._has_matching_day(year, month):
            year, month = (year, month + 1) if month < 12 else (year + 1, 1)
            if year >= end_year:
                raise StopIteration
        if (year, month) != (self.dt.year, self.dt.month):
            self.dt = datetime(year, month, 1, tzinfo=self.dt.tzinfo)

    def _has_matching_day(self, year: int, month: int) -> bool:
        shape = monthrange(year, month)
        if shape not in self._has_match:
            days = (date(year, month, day) for day in range(1, shape[1] + 1))
            self._has_match[shape] = any(map(self.match_day, days))
        return self._has_match[shape]


@lru_cache(maxsize=256)
def _parse_cron(expression: str, zone: tzinfo) -> CronSim:
    """Parse a cron expression, or raise `InvalidTask` if it is invalid.

    The returned iterator is cached and shared, so callers must copy it before they advance it.
    """
    expression = _NAMED.get(expression.strip().lower(), expression)
    if len(expression.split()) != 5:
        raise InvalidTask("cron", f"must have five fields ({_FIELDS}), as in 0 9 * * MON")
    try:
        return _Cron(expression, EPOCH.astimezone(zone))
    except CronSimError as problem:
        hint = f"the fields are {_FIELDS}, as in 0 9 * * MON"
        if "day-of-month" in str(problem):
            hint = "the day must exist in one of the months. Use L for the last day of a month"
        raise InvalidTask("cron", f"{problem}; {hint}") from None


_MACHINE_SPECIFIC_ZONES: Final = frozenset({"localtime", "Factory"})
"""The time zone names that are rejected because their meaning can differ from one peer to another."""


@cache
def _list_zones() -> list[str]:
    """Return the sorted names of all time zones. The result is cached because this opens every zone file."""
    return sorted(available_timezones() - _MACHINE_SPECIFIC_ZONES)


def _parse_zone(name: str) -> tzinfo:
    if name in ("", "UTC"):
        return UTC
    try:
        if name in _MACHINE_SPECIFIC_ZONES:
            raise ValueError(name)
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        known = _list_zones()
        # A high cutoff lets difflib reject most names without comparing them in full.
        near = get_close_matches(name, known, n=1, cutoff=0.8)
        near = near or [zone_name for zone_name in known if zone_name.endswith(f"/{name}")]
        hint = f"did you mean {near[0]}?" if near else "use an IANA name such as Europe/Berlin"
        raise InvalidTask("time_zone", f"unknown time zone {name!r}; {hint}") from None


def _day(name: str, text: str) -> date | None:
    try:
        return date.fromisoformat(text) if text else None
    except ValueError:
        raise InvalidTask(name, f"invalid date {text!r}; use the format YYYY-MM-DD") from None


_TIMES: Final = ("cron", "every_ms", "time_zone", "first_day", "last_day")


def has_same_times(plan: pb.Schedule, other: pb.Schedule) -> bool:
    """Return True if two schedule definitions have the same timing: cron, interval, zone and date range."""
    return all(getattr(plan, name) == getattr(other, name) for name in _TIMES)


def validate_plan(requested: pb.Schedule, previous: pb.Schedule | None, now_us: int) -> pb.Schedule:
    """Validate a requested schedule definition, fill in its defaults, and return the version to store.

    Applications typically submit their schedules again at every startup, so these rules apply if the schedule
    already exists:

    - If its interval is unchanged, the schedule continues to run at the same times.
    - If the schedule is paused, it remains paused.
    - If its run times are unchanged, the definition is accepted even if all of those times are in the past.

    Args:
        requested: The requested definition.
        previous: The stored definition, or None if the schedule is new.
        now_us: The current wall-clock time.

    Raises:
        InvalidTask: If a field is invalid, or if the schedule would never run again and its run times are
            new or changed.
    """
    plan = pb.Schedule()
    plan.CopyFrom(requested)
    if bool(plan.cron) == bool(plan.every_ms):
        raise InvalidTask("cron", "specify exactly one of cron and every_ms")
    if plan.every_ms and not MIN_EVERY_MS <= plan.every_ms <= MAX_EVERY_MS:
        raise InvalidTask(
            "every_ms",
            (f"must be between {MIN_EVERY_MS} (1 second) and {MAX_EVERY_MS} (366 days), got {plan.every_ms}"),
        )
    for name, max_ms in (("jitter_ms", MAX_JITTER_MS), ("expire_after_ms", MAX_EXPIRE_AFTER_MS)):
        if (value_ms := getattr(plan, name)) > max_ms:
            limit = format_duration(timedelta(milliseconds=max_ms))
            raise InvalidTask(name, f"must not exceed {max_ms} ({limit}), got {value_ms}")
    plan.catch_up = plan.catch_up or CATCH_UPS[0]
    if not plan.overlap:
        # With catch_up = all, missed occurrences must not be skipped while the first one runs.
        backlog_overlap = "all" if plan.group or plan.limit_key else "queue"
        plan.overlap = backlog_overlap if plan.catch_up == "all" else OVERLAPS[0]
    for name, value, known in (("overlap", plan.overlap, OVERLAPS), ("catch_up", plan.catch_up, CATCH_UPS)):
        if value not in known:
            raise InvalidTask(name, f"must be one of {', '.join(known)}, got {value!r}")
    if plan.catch_up_within_ms and plan.catch_up != "all":
        raise InvalidTask("catch_up_within_ms", "requires catch_up = all")
    if plan.overlap == "queue" and (plan.group or plan.limit_key):
        raise InvalidTask(
            "overlap",
            (
                "queue cannot be combined with group or limit_key, because it puts the schedule's tasks "
                "in a dedicated group"
            ),
        )
    same_interval = previous is not None and previous.every_ms == plan.every_ms
    plan.anchor_us = previous.anchor_us if previous is not None and same_interval else now_us
    plan.paused = previous is not None and previous.paused
    plan.created_at_us = now_us if previous is None else previous.created_at_us
    is_unchanged = previous is not None and has_same_times(plan, previous)
    if Calendar(plan).after(now_us) is None and not is_unchanged:
        hint = "choose a later last_day" if plan.last_day else "choose a day that occurs in the given months"
        raise InvalidTask(
            "last_day" if plan.last_day else "cron", f"the schedule has no future occurrences; {hint}"
        )
    return plan


class DueOccurrences(NamedTuple):
    """The runs of a schedule that are now due, and the time of the run that follows them."""

    times: Sequence[int]
    next_us: int | None


def find_due_occurrences(
    schedule: Schedule, now_us: int, max_tasks: int = MAX_TASKS_PER_COMMAND
) -> DueOccurrences:
    """Return up to ``max_tasks`` due run times of a schedule, and the next run time after them.

    The schedule's catch_up setting determines which missed runs are included. If the schedule is not due, the
    result has no due times. The next run time may still change if the clock has been set back.
    """
    due_us, plan = schedule.next_us, schedule.plan
    if due_us is None:
        return DueOccurrences((), None)
    calendar = Calendar(plan)
    if due_us > now_us:
        is_retained = now_us < (schedule.last_us or 0) <= now_us + SET_BACK_US
        return DueOccurrences((), due_us if is_retained else min(due_us, calendar.after(now_us) or due_us))
    within_us = (plan.catch_up_within_ms or CATCH_UP_WITHIN_MS) * 1_000
    since_us = now_us - (max(within_us, ON_TIME_US) if plan.catch_up == "all" else ON_TIME_US)
    next_us = due_us if due_us > since_us else calendar.after(since_us)
    times: list[int] = []
    while next_us is not None and next_us <= now_us and len(times) < max_tasks:
        times.append(next_us)
        next_us = calendar.after(next_us)
    if not times and plan.catch_up == "last":
        times.append(calendar.last(due_us, now_us))
    return DueOccurrences(times, next_us)


class ScheduleCommands:
    """Builds the commands that change schedules and create their tasks, on the leader."""

    def __init__(self, builder: CommandBuilder) -> None:
        self._builder = builder

    def clock_us(self) -> int:
        """Return the cluster's current wall-clock time, in microseconds."""
        return self._builder.stamp_us() + self._builder.offset_us()

    def set(
        self,
        namespace: str,
        name: str,
        plan: pb.Schedule | None,
        now_us: int | None = None,
        *,
        keep_next: bool = False,
    ) -> bytes:
        """Return a command that creates, changes or deletes a schedule.

        Args:
            namespace: The namespace of the schedule.
            name: Its name.
            plan: The result of `validate_plan`, or None to delete the schedule.
            now_us: The schedule continues with its first occurrence after this time (default: now).
            keep_next: Keep the stored next time instead.

        Raises:
            InvalidTask: If a name is invalid, or if the plan would create invalid tasks.
        """
        validate_new_namespace(namespace)
        if len(validate_name("name", name)) > MAX_NAME_BYTES:
            raise InvalidTask("name", f"must not exceed {MAX_NAME_BYTES} bytes")
        command = pb.SetSchedule(namespace=namespace, name=name, keep_next=keep_next)
        if plan is not None:
            for problem in self._builder.create_tasks([_task(namespace, name, plan, None)]).invalid.values():
                raise problem
            if not plan.paused:
                command.next_us = (
                    Calendar(plan).after(self.clock_us() if now_us is None else now_us) or _NEVER
                )
            command.plan = plan.SerializeToString()
        return self._encode(command)

    def pause(self, schedule: Schedule) -> bytes:
        """Return a command that pauses a schedule.

        The schedule's definition is not validated, so that a schedule that has become invalid can still be
        paused.
        """
        plan = pb.Schedule()
        plan.CopyFrom(schedule.plan)
        plan.paused = True
        return self._encode(
            pb.SetSchedule(namespace=schedule.namespace, name=schedule.name, plan=plan.SerializeToString())
        )

    def _encode(self, command: pb.SetSchedule) -> bytes:
        return self._builder.encode(pb.Command(set_schedule=command))

    def create_due_tasks(self, schedule: Schedule, quotas: Sequence[Quota] = ()) -> bytes:
        """Return a command that creates the next due tasks of a schedule and advances its next time.

        The command has no effect if another command has advanced the schedule first.

        Args:
            schedule: The schedule as it is stored.
            quotas: The quotas of its namespace. The command contains only tasks that fit into them.

        Raises:
            InvalidTask: If the stored plan is invalid on this peer.
            QuotaExceeded: If a task is due and does not fit into a quota.
        """
        size_bytes = _task_size(schedule)
        max_tasks = max(1, min(MAX_TASKS_PER_COMMAND, MAX_BACKLOG_COMMAND_BYTES // size_bytes))
        while max_tasks > 1 and find_violation(quotas, max_tasks, max_tasks * size_bytes):
            max_tasks //= 2
        now_us = self.clock_us()
        times, next_us = find_due_occurrences(schedule, now_us, max_tasks)
        if times and (violation := find_violation(quotas, 1, size_bytes)):
            raise violation
        occurrence = pb.Occurrence(
            namespace=schedule.namespace,
            name=schedule.name,
            due_us=schedule.next_us or _NEVER,
            next_us=next_us or _NEVER,
            last_us=times[-1] if times else _NEVER,
        )
        if schedule.is_due(now_us):
            before_us = times[0] if times else now_us + 1
            occurrence.missed = Calendar(schedule.plan).count(occurrence.due_us, before_us)
        tasks = [_task(schedule.namespace, schedule.name, schedule.plan, at_us) for at_us in times]
        if times and (schedule.last_us or 0) > times[0] and tasks[0].unique_key:
            # The previous task may be waiting for a future time that came from a wrong clock.
            tasks[0].on_existing = "replace"
        command = self._builder.create_tasks(tasks, occurrence=occurrence, creators=[schedule.name])
        for problem in command.invalid.values():
            raise problem
        assert command.data is not None
        return command.data


def find_error(
    schedule: Schedule, quotas: Sequence[Quota], now_us: int
) -> InvalidTask | QuotaExceeded | None:
    """Return the reason why a schedule cannot create tasks, or None if it can.

    The result depends only on the replicated state, so every peer can report it.
    """
    try:
        Calendar(schedule.plan)
    except InvalidTask as problem:
        return problem
    return find_violation(quotas, 1, _task_size(schedule)) if schedule.is_due(now_us) else None


def _task_size(schedule: Schedule) -> int:
    """Return the combined payload and metadata size of one task that the schedule creates, in bytes."""
    task = _task(schedule.namespace, schedule.name, schedule.plan, None)
    return len(task.payload) + len(metadata_json(task.metadata))


def build_manual_task(schedule: Schedule) -> NewTask:
    """Return the task to create when a user triggers a schedule manually.

    If the overlap policy is "skip", creating the task fails while another task of the schedule is unfinished.
    """
    task = _task(schedule.namespace, schedule.name, schedule.plan, None)
    if task.unique_key:
        task.on_existing = "refuse"
    return task


def _task(namespace: str, name: str, plan: pb.Schedule, at_us: int | None) -> NewTask:
    """Build the task for a schedule's run at ``at_us``. If ``at_us`` is None, the task is due immediately."""
    if at_us is not None and plan.jitter_ms:
        at_us += random.randrange(plan.jitter_ms * 1_000)  # noqa: S311 - spreads load
    schedule_label = f"schedule {name}"
    options = {row.name: getattr(plan, row.name) for row in SCHEDULE_OPTIONS}
    if plan.overlap == "queue":
        options["group"] = schedule_label
    return NewTask(
        namespace,
        {**plan.metadata, "schedule": name},
        plan.payload,
        at_us,
        expire_at_us=at_us + plan.expire_after_ms * 1_000 if at_us and plan.expire_after_ms else None,
        unique_key=schedule_label if plan.overlap == "skip" else "",
        **options,
    )


def next_times(schedule: Schedule, count: int) -> list[int]:
    """Return up to ``count`` upcoming run times of a schedule.

    If the schedule's definition is invalid on this peer, for example because its time zone is unknown, return
    only the stored time of the next run.
    """
    if schedule.next_us is None:
        return []
    times = [schedule.next_us]
    try:
        calendar = Calendar(schedule.plan)
    except InvalidTask:
        return times
    while len(times) < count and (next_us := calendar.after(times[-1])) is not None:
        times.append(next_us)
    return times


def format_next_times(schedule: Schedule, count: int) -> list[str]:
    """Return up to ``count`` upcoming run times as RFC 3339 strings in the schedule's time zone."""
    try:
        zone = _parse_zone(schedule.plan.time_zone)
    except InvalidTask:
        zone = UTC
    times = next_times(schedule, count)
    return [to_datetime(at_us).astimezone(zone).isoformat() for at_us in times]
