"""Validates the definitions of schedules, and builds the commands that change them and create their tasks.

All times are the cluster's wall-clock time (`z4sql.tasks.formats.clock_steps`), in microseconds.
"""

import random
from collections.abc import Sequence
from datetime import UTC, timedelta
from typing import Final, NamedTuple, get_args

from z4sql.proto.fields import SCHEDULE_OPTIONS, CatchUp, Overlap
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.builder import CommandBuilder
from z4sql.tasks.commands.calendar import Calendar, parse_zone
from z4sql.tasks.errors import InvalidTask, QuotaExceeded
from z4sql.tasks.formats.model import NewTask, validate_name, validate_new_namespace
from z4sql.tasks.formats.record import metadata_json
from z4sql.tasks.tables.quotas import Quota, find_violation
from z4sql.tasks.tables.schedules import NO_RUN, Schedule
from z4sql.times import abbreviate_cron, format_duration, to_datetime
from z4sql.versions import UTC_OFFSETS_SINCE

MAX_NAME_BYTES: Final = 200
MIN_EVERY_MS: Final = 1_000
MAX_EVERY_MS: Final = 366 * 86_400_000
MAX_JITTER_MS: Final = 86_400_000
MAX_EXPIRE_AFTER_MS: Final = 366 * 86_400_000
OVERLAPS: Final = get_args(Overlap)
CATCH_UPS: Final = get_args(CatchUp)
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


_TIMES: Final = ("cron", "every_ms", "time_zone", "first_day", "last_day")


def has_same_times(plan: pb.Schedule, other: pb.Schedule) -> bool:
    """Return True if two schedule definitions have the same timing: cron, interval, zone and date range."""
    return all(getattr(plan, name) == getattr(other, name) for name in _TIMES)


def validate_plan(requested: pb.Schedule, previous: pb.Schedule | None, wall_us: int) -> pb.Schedule:
    """Validate a requested schedule definition, fill in its defaults, and return the version to store.

    Applications typically submit their schedules again at every startup, so these rules apply if the schedule
    already exists:

    - If its interval is unchanged, the schedule continues to run at the same times.
    - If the schedule is paused, it remains paused.
    - If its run times are unchanged, the definition is accepted even if all of those times are in the past.

    Args:
        requested: The requested definition.
        previous: The stored definition, or None if the schedule is new.
        wall_us: The current wall-clock time.

    Raises:
        InvalidTask: If a field is invalid, or if the schedule would never run again and its run times are
            new or changed.
    """
    plan = pb.Schedule()
    plan.CopyFrom(requested)
    plan.cron = abbreviate_cron(requested.cron)
    _check_durations(plan)
    _complete_policies(plan)

    if previous is None:
        plan.anchor_us = wall_us
        plan.paused = False
        plan.created_at_us = wall_us
    else:
        plan.anchor_us = previous.anchor_us if previous.every_ms == plan.every_ms else wall_us
        plan.paused = previous.paused
        plan.created_at_us = previous.created_at_us

    is_unchanged = previous is not None and has_same_times(plan, previous)
    if previous is not None and not (is_unchanged and _has_same_catch_up(plan, previous)):
        record_interruption(plan, wall_us)

    # The calendar also validates the cron expression, the time zone and the days.
    if Calendar(plan).after(wall_us) is None and not is_unchanged:
        problem = "the schedule has no future occurrences"
        if plan.last_day:
            raise InvalidTask("last_day", f"{problem}; choose a later last_day")
        raise InvalidTask("cron", f"{problem}; choose a day that occurs in the given months")

    return plan


def _has_same_catch_up(plan: pb.Schedule, other: pb.Schedule) -> bool:
    return plan.catch_up == other.catch_up and plan.catch_up_within_ms == other.catch_up_within_ms


def record_interruption(plan: pb.Schedule, wall_us: int) -> None:
    """Note that the next run need not follow the last one, because the plan was edited or resumed.

    `Calendar.reinterpret` would otherwise take the gap for a change of the time zone rules. The time is
    stored as the anchor, which does not affect the runs of a cron expression.
    """
    if plan.cron:
        plan.anchor_us = wall_us


def _check_durations(plan: pb.Schedule) -> None:
    """Check that a plan has either a cron expression or an interval, and that its durations are in range."""
    if bool(plan.cron) == bool(plan.every_ms):
        raise InvalidTask("cron", "specify exactly one of cron and every_ms")
    if plan.every_ms and not MIN_EVERY_MS <= plan.every_ms <= MAX_EVERY_MS:
        raise InvalidTask(
            "every_ms",
            f"must be between {MIN_EVERY_MS} (1 second) and {MAX_EVERY_MS} (366 days), got {plan.every_ms}",
        )

    for name, max_ms in (("jitter_ms", MAX_JITTER_MS), ("expire_after_ms", MAX_EXPIRE_AFTER_MS)):
        value_ms = getattr(plan, name)
        if value_ms > max_ms:
            limit = format_duration(timedelta(milliseconds=max_ms))
            raise InvalidTask(name, f"must not exceed {max_ms} ({limit}), got {value_ms}")


def _complete_policies(plan: pb.Schedule) -> None:
    """Fill in the defaults of ``catch_up`` and ``overlap``, and check that both fit the other fields."""
    has_lane = bool(plan.group or plan.limit_key)
    if not plan.catch_up:
        plan.catch_up = CATCH_UPS[0]
    if not plan.overlap:
        if plan.catch_up == "all":
            # Missed occurrences must not be skipped while the first one runs.
            plan.overlap = "all" if has_lane else "queue"
        else:
            plan.overlap = OVERLAPS[0]

    for name, value, known in (("overlap", plan.overlap, OVERLAPS), ("catch_up", plan.catch_up, CATCH_UPS)):
        if value not in known:
            raise InvalidTask(name, f"must be one of {', '.join(known)}, got {value!r}")

    if plan.catch_up_within_ms and plan.catch_up != "all":
        raise InvalidTask("catch_up_within_ms", "requires catch_up = all")
    if plan.overlap == "queue" and has_lane:
        raise InvalidTask(
            "overlap",
            "queue cannot be combined with group or limit_key, because it puts the schedule's tasks "
            "in a dedicated group",
        )


def _find_next_run_us(schedule: Schedule, calendar: Calendar) -> int:
    """Return the time of a schedule's next run under this peer's time zone rules."""
    assert schedule.next_us is not None
    if schedule.next_offset_s is None:
        return calendar.reinterpret(schedule.next_us, schedule.last_us)
    return calendar.apply_rules(schedule.next_us, schedule.next_offset_s)


def must_keep_next_time(schedule: Schedule, plan: pb.Schedule, wall_us: int) -> bool:
    """Return whether storing ``plan`` again must leave the next time of ``schedule`` as it is.

    A time that is computed from ``wall_us`` would lose overdue runs. After a change of the time zone rules,
    it could also repeat the last run.
    """
    if schedule.next_us is None or not has_same_times(plan, schedule.plan):
        return False
    if schedule.is_due(wall_us):
        return True

    # The stored time is replaced only by that of the same run. Without an offset, it is also replaced if the
    # rules appear not to have changed.
    calendar = Calendar(plan)
    run_us = _find_next_run_us(schedule, calendar)
    if schedule.next_offset_s is None and run_us == schedule.next_us:
        return False
    return run_us != calendar.after(wall_us)


class DueOccurrences(NamedTuple):
    """The runs of a schedule that are now due, and the time of the run that follows them.

    Times are wall-clock times.
    """

    times: Sequence[int]
    next_us: int | None


def find_due_occurrences(
    schedule: Schedule, wall_us: int, max_tasks: int = MAX_TASKS_PER_COMMAND
) -> DueOccurrences:
    """Return up to ``max_tasks`` due run times of a schedule, and the next run time after them.

    The schedule's catch_up setting determines which missed runs are included. If the schedule is not due, the
    result has no due times. The next run time may still change if the clock has been set back.
    """
    plan = schedule.plan
    due_us = schedule.next_us
    if due_us is None:
        return DueOccurrences((), None)

    calendar = Calendar(plan)
    if due_us > wall_us:
        # If the last run is in the near future, the clock was set back a little, and no run is repeated.
        last_us = schedule.last_us or 0
        if wall_us < last_us <= wall_us + SET_BACK_US:
            return DueOccurrences((), due_us)

        # After a larger change, the calendar may have a run before the stored one.
        upcoming_us = calendar.after(wall_us) or due_us
        return DueOccurrences((), min(due_us, upcoming_us))

    # If the time zone rules have changed, the run is earlier or later than its stored time.
    run_us = _find_next_run_us(schedule, calendar)
    if run_us > wall_us:
        return DueOccurrences((), run_us)

    # Skip the runs that are too old. A run is not missed merely because the rules have moved it.
    max_age_us = ON_TIME_US
    if plan.catch_up == "all":
        within_us = (plan.catch_up_within_ms or CATCH_UP_WITHIN_MS) * 1_000
        max_age_us = max(within_us, ON_TIME_US)
    since_us = wall_us - max_age_us
    next_us = run_us if max(due_us, run_us) > since_us else calendar.after(since_us)

    times: list[int] = []
    while next_us is not None and next_us <= wall_us and len(times) < max_tasks:
        times.append(next_us)
        next_us = calendar.after(next_us)

    # If all runs are too old, the latest is executed anyway, unless the plan has an explicit maximum age.
    if not times and plan.catch_up in ("last", "all") and not plan.catch_up_within_ms:
        times.append(calendar.last(run_us, wall_us))

    return DueOccurrences(times, next_us)


class ScheduleCommands:
    """Builds the commands that change schedules and create their tasks, on the leader."""

    def __init__(self, builder: CommandBuilder) -> None:
        self._builder = builder

    def wall_us(self) -> int:
        """Return the cluster's current wall-clock time, in microseconds."""
        return self._builder.stamp_us() + self._builder.offset_us()

    def set(
        self,
        namespace: str,
        name: str,
        plan: pb.Schedule | None,
        wall_us: int | None = None,
        *,
        keep_next: bool = False,
    ) -> bytes:
        """Return a command that creates, changes or deletes a schedule.

        Args:
            namespace: The namespace of the schedule.
            name: Its name.
            plan: The result of `validate_plan`, or None to delete the schedule.
            wall_us: The schedule continues with its first occurrence after this time (default: now).
            keep_next: Keep the stored next time instead.

        Raises:
            InvalidTask: If a name is invalid, or if the plan would create invalid tasks.
        """
        validate_new_namespace(namespace)
        if len(validate_name("name", name)) > MAX_NAME_BYTES:
            raise InvalidTask("name", f"must not exceed {MAX_NAME_BYTES} bytes")

        command = pb.SetSchedule(namespace=namespace, name=name, keep_next=keep_next)
        if plan is None:
            return self._encode(command)

        # Validate the plan's tasks by building a command for one of them, which is never proposed.
        trial = self._builder.create_tasks([_build_task(namespace, name, plan, None)])
        for problem in trial.invalid.values():
            raise problem

        if not plan.paused:
            calendar = Calendar(plan)
            if wall_us is None:
                wall_us = self.wall_us()
            command.next_us = calendar.after(wall_us) or NO_RUN
            self._add_offset(command, calendar)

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

        command = pb.SetSchedule(
            namespace=schedule.namespace, name=schedule.name, plan=plan.SerializeToString()
        )
        return self._encode(command)

    def _add_offset(self, command: pb.SetSchedule | pb.Occurrence, calendar: Calendar) -> None:
        """Add the UTC offset of the next time to ``command``, so that no leader has to infer it."""
        if command.next_us == NO_RUN or self._builder.cluster_version() < UTC_OFFSETS_SINCE:
            return
        offset_s = calendar.find_offset_s(command.next_us)
        if offset_s is not None:
            command.next_offset_s = offset_s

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
        # Find a number of tasks that fits into one command and into the quotas.
        size_bytes = _task_size(schedule)
        max_tasks = max(1, min(MAX_TASKS_PER_COMMAND, MAX_BACKLOG_COMMAND_BYTES // size_bytes))
        while max_tasks > 1 and find_violation(quotas, max_tasks, max_tasks * size_bytes):
            max_tasks //= 2

        wall_us = self.wall_us()
        times, next_us = find_due_occurrences(schedule, wall_us, max_tasks)
        if times:
            if violation := find_violation(quotas, 1, size_bytes):
                raise violation

        occurrence = pb.Occurrence(
            namespace=schedule.namespace,
            name=schedule.name,
            due_us=schedule.next_us or NO_RUN,
            next_us=next_us or NO_RUN,
            last_us=times[-1] if times else NO_RUN,
        )

        # A next time that stays was not computed with this peer's rules.
        calendar = Calendar(schedule.plan)
        if next_us != schedule.next_us:
            self._add_offset(occurrence, calendar)
        elif schedule.next_offset_s is not None:
            occurrence.next_offset_s = schedule.next_offset_s

        if schedule.is_due(wall_us):
            # The runs before the first one that creates a task were missed.
            before_us = times[0] if times else wall_us + 1
            first_us = _find_next_run_us(schedule, calendar)
            occurrence.missed = calendar.count(first_us, before_us)

        tasks = [_build_task(schedule.namespace, schedule.name, schedule.plan, at_us) for at_us in times]
        if tasks:
            first_task = tasks[0]
            precedes_last_run = times[0] < (schedule.last_us or 0)
            if precedes_last_run and first_task.unique_key:
                # The previous task may be waiting for a future time that came from a wrong clock.
                first_task.on_existing = "replace"

        command = self._builder.create_tasks(tasks, occurrence=occurrence, creators=[schedule.name])
        for problem in command.invalid.values():
            raise problem
        assert command.data is not None
        return command.data


def find_error(
    schedule: Schedule, quotas: Sequence[Quota], wall_us: int
) -> InvalidTask | QuotaExceeded | None:
    """Return the reason why a schedule cannot create tasks, or None if it can.

    The result depends only on the replicated state, so every peer can report it.
    """
    try:
        Calendar(schedule.plan)
    except InvalidTask as problem:
        return problem

    if not schedule.is_due(wall_us):
        return None
    return find_violation(quotas, 1, _task_size(schedule))


def _task_size(schedule: Schedule) -> int:
    """Return the combined payload and metadata size of one task that the schedule creates, in bytes."""
    task = _build_task(schedule.namespace, schedule.name, schedule.plan, None)
    return len(task.payload) + len(metadata_json(task.metadata))


def build_manual_task(schedule: Schedule) -> NewTask:
    """Return the task to create when a user triggers a schedule manually.

    If the overlap policy is "skip", creating the task fails while another task of the schedule is unfinished.
    """
    task = _build_task(schedule.namespace, schedule.name, schedule.plan, None)
    if task.unique_key:
        task.on_existing = "refuse"
    return task


def _build_task(namespace: str, name: str, plan: pb.Schedule, at_us: int | None) -> NewTask:
    """Build the task for a schedule's run at ``at_us``. If ``at_us`` is None, the task is due immediately."""
    if at_us is not None and plan.jitter_ms:
        at_us += random.randrange(plan.jitter_ms * 1_000)  # noqa: S311 - spreads load

    expire_at_us = None
    if at_us and plan.expire_after_ms:
        expire_at_us = at_us + plan.expire_after_ms * 1_000

    # A group makes overlapping runs wait for each other, and a unique key skips them.
    schedule_label = f"schedule {name}"
    options = {row.name: getattr(plan, row.name) for row in SCHEDULE_OPTIONS}
    if plan.overlap == "queue":
        options["group"] = schedule_label
    unique_key = schedule_label if plan.overlap == "skip" else ""

    return NewTask(
        namespace,
        metadata={**plan.metadata, "schedule": name},
        payload=plan.payload,
        deliver_at_us=at_us,
        expire_at_us=expire_at_us,
        unique_key=unique_key,
        **options,
    )


def next_times(schedule: Schedule, count: int) -> list[int]:
    """Return up to ``count`` upcoming run times of a schedule.

    If the schedule's definition is invalid on this peer, for example because its time zone is unknown, return
    only the stored time of the next run.
    """
    if schedule.next_us is None:
        return []

    try:
        calendar = Calendar(schedule.plan)
    except InvalidTask:
        return [schedule.next_us]

    times = [_find_next_run_us(schedule, calendar)]
    while len(times) < count:
        next_us = calendar.after(times[-1])
        if next_us is None:
            break
        times.append(next_us)
    return times


def encode_timing(schedule: Schedule) -> str:
    """Return the fields that determine the upcoming run times of a schedule, for `decode_timing`."""
    plan = pb.Schedule(**{name: getattr(schedule.plan, name) for name in _TIMES})
    plan.anchor_us = schedule.plan.anchor_us if plan.every_ms else 0
    offset_text = "" if schedule.next_offset_s is None else str(schedule.next_offset_s)
    return f"{schedule.next_us or NO_RUN} {offset_text} {plan.SerializeToString().hex()}"


def decode_timing(text: str) -> Schedule:
    """Return an unnamed schedule with the upcoming run times of the one that `encode_timing` received."""
    next_text, offset_text, plan_hex = text.split(" ")
    plan = pb.Schedule.FromString(bytes.fromhex(plan_hex))
    next_us = int(next_text) or None
    offset_s = int(offset_text) if offset_text else None
    return Schedule("", "", plan, next_us, None, 0, next_offset_s=offset_s)


def format_next_times(schedule: Schedule, count: int) -> list[str]:
    """Return up to ``count`` upcoming run times as RFC 3339 strings in the schedule's time zone."""
    try:
        zone = parse_zone(schedule.plan.time_zone)
    except InvalidTask:
        zone = UTC

    times = next_times(schedule, count)
    return [to_datetime(at_us).astimezone(zone).isoformat() for at_us in times]
