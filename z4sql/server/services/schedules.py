"""The Schedules service, which manages recurring tasks. `z4sql.tasks.tables.schedules` stores them.

Any peer accepts these calls, and forwards changes to the leader.
"""

import asyncio
import re
from calendar import monthrange
from datetime import timedelta
from functools import partial
from itertools import pairwise
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from cronsim.cronsim import Field
from grpc import StatusCode

from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import SCHEDULE_OPTIONS
from z4sql.proto.rpcs import Rpc
from z4sql.server.delivery.maintenance.schedule_edits import include_past_edits
from z4sql.server.rpc.authors import read_author
from z4sql.server.rpc.errors import CallError, invalid
from z4sql.server.rpc.forwarding import time_left_s
from z4sql.server.rpc.messages import set_timestamp
from z4sql.server.rpc.methods import Context, Methods, can_access, require_open
from z4sql.server.rpc.paging import build_page, page_limit
from z4sql.server.services.context import ServiceContext
from z4sql.server.services.creation.responses import rejection_error
from z4sql.tasks._pb import command_pb2
from z4sql.tasks.commands.calendar import Calendar, parse_zone
from z4sql.tasks.commands.creation import UniqueKeyHeld
from z4sql.tasks.commands.schedules import (
    ScheduleCommands,
    build_manual_task,
    find_error,
    has_same_times,
    must_keep_next_time,
    next_times,
    record_interruption,
    validate_plan,
)
from z4sql.tasks.errors import InvalidTask, QuotaExceeded
from z4sql.tasks.formats.results import raise_rejection
from z4sql.tasks.tables.schedules import Schedule
from z4sql.times import format_duration, to_datetime

_MAX_CATCH_UP_COMMANDS: Final = 3
"""Maximum number of log commands used to create a schedule's overdue tasks before the schedule is changed."""
_NEXT_TIMES: Final = 5
_PLANNED: Final = (
    *("cron", "time_zone", "every_ms", "first_day", "last_day", "jitter_ms", "overlap", "catch_up"),
    *("catch_up_within_ms", "metadata", "payload", "expire_after_ms"),
    *(row.name for row in SCHEDULE_OPTIONS),
)
"""The schedule fields that clients set. They have the same names in the API and in the log command."""
_LEAP_YEAR: Final = 2000
_SAMPLED_OCCURRENCES: Final = 25
_DAY_MS: Final = 86_400_000
_SAMPLED_US: Final = 2 * 366 * _DAY_MS * 1_000
"""The period in which the runs of a schedule are checked for a change of their local time."""


class _CronField(NamedTuple):
    """A field of a cron expression."""

    parser: Field
    name: str
    size: int
    """The number of possible values."""
    unit: str
    """The unit of the equivalent duration, such as ``m``, or empty if there is none."""


_CRON_FIELDS: Final = (
    _CronField(Field.MINUTE, "minute", size=60, unit="m"),
    _CronField(Field.HOUR, "hour", size=24, unit="h"),
    _CronField(Field.DAY, "day", size=31, unit="d"),
    _CronField(Field.MONTH, "month", size=12, unit=""),
    _CronField(Field.DOW, "weekday", size=7, unit="d"),
)


class Schedules:
    """The handlers of the Schedules service."""

    def __init__(self, context: ServiceContext) -> None:
        self._state = context.state
        self._builder = context.builder
        self._forwarding = context.forwarding
        self._reports = context.reports
        self._commands = ScheduleCommands(context.builder)
        self._locks: WeakValueDictionary[tuple[str, str], asyncio.Lock] = WeakValueDictionary()
        """One lock per schedule.

        Changes are serialized because each one reads the result of the previous one.
        """

    def register(self, methods: Methods) -> None:
        methods.add(Rpc.SET_SCHEDULE, self.set)
        methods.add(Rpc.GET_SCHEDULE, self.get)
        methods.add(Rpc.LIST_SCHEDULES, self.list)
        methods.add(Rpc.CHANGE_SCHEDULE, self.change)

    async def get(self, request: pb.GetScheduleRequest, context: Context) -> pb.Schedule:
        found = await self._forwarding.find(
            lambda: self._require_schedule(request.namespace, request.name),
            context,
            linearizable=request.linearizable,
            allow_stale=request.allow_stale,
        )
        return self._message(found)

    async def list(self, request: pb.ListSchedulesRequest, context: Context) -> pb.ListSchedulesResponse:
        """Return a page of the schedules in the namespaces that the caller has access to."""
        limit = page_limit(request.page_size)
        try:
            after = bytes.fromhex(request.page_token)
        except ValueError:
            raise invalid(
                "page_token", "invalid page token. Pass the next_page_token of the previous page"
            ) from None

        if request.linearizable:
            await self._forwarding.catch_up(context)

        def describe(schedule: Schedule) -> pb.Schedule | None:
            return self._message(schedule) if can_access(context, schedule.namespace) else None

        stored = require_open(self._state.reader()).schedules(request.namespace, after)
        schedules, token = await build_page(stored, limit, describe, lambda schedule: schedule.key.hex())
        return pb.ListSchedulesResponse(schedules=schedules, next_page_token=token)

    async def set(self, request: pb.SetScheduleRequest, context: Context) -> pb.Schedule:
        """Create or update a schedule. Its name defaults to the name of its namespace."""
        specified = request.schedule
        self._reports.check_disk_space()
        plan = command_pb2.Schedule(**{name: getattr(specified, name) for name in _PLANNED})
        namespace = specified.namespace
        name = specified.name or namespace

        async with self._lock_for(namespace, name):
            wall_us = await self._create_overdue_tasks(namespace, name, context)

            previous = self._read(namespace, name)
            previous_plan = None if previous is None else previous.plan
            checked = validate_plan(plan, previous_plan, wall_us)
            check_intent(checked, previous_plan, wall_us)

            await self._store(namespace, name, checked, wall_us, context)
            return self._message(self._require_schedule(namespace, name))

    async def change(self, request: pb.ChangeScheduleRequest, context: Context) -> pb.ChangeScheduleResponse:
        """Pause, resume or delete a schedule, or run it immediately."""
        kind = request.WhichOneof("change")
        if kind is None:
            raise invalid("change", "is required and must be one of pause, resume, run_now, delete")

        namespace = request.namespace
        name = request.name or namespace
        async with self._lock_for(namespace, name):
            if kind == "delete":
                schedule = self._require_schedule(namespace, name)
                build_delete = partial(self._commands.set, namespace, name, None)
                await self._forwarding.execute_change(build_delete, context)
                return pb.ChangeScheduleResponse(schedule=self._message(schedule))

            wall_us = await self._create_overdue_tasks(namespace, name, context)
            schedule = self._require_schedule(namespace, name)

            if kind == "run_now":
                task_id = await self._run_now(schedule, request.request_id, context)
                return pb.ChangeScheduleResponse(schedule=self._message(schedule), task_id=task_id)

            if kind == "pause":
                await self._forwarding.execute_change(lambda: self._commands.pause(schedule), context)
            else:  # resume
                if schedule.plan.paused:
                    record_interruption(schedule.plan, wall_us)
                schedule.plan.paused = False
                await self._store(namespace, name, schedule.plan, wall_us, context)

            changed = self._require_schedule(namespace, name)
            return pb.ChangeScheduleResponse(schedule=self._message(changed))

    async def _store(
        self, namespace: str, name: str, plan: command_pb2.Schedule, wall_us: int, context: Context
    ) -> None:
        """Commit the schedule definition `plan` under `namespace` and `name`.

        If the existing schedule has overdue runs, they are kept if `plan` has the same run times, and dropped
        otherwise.
        """
        previous = self._read(namespace, name)
        keep_next = previous is not None and must_keep_next_time(previous, plan, wall_us)

        build_command = partial(self._commands.set, namespace, name, plan, wall_us, keep_next=keep_next)
        result = await self._forwarding.execute_change(build_command, context)
        raise_rejection("set_schedule", result)

    def _lock_for(self, namespace: str, name: str) -> asyncio.Lock:
        return self._locks.setdefault((namespace, name), asyncio.Lock())

    async def _run_now(self, schedule: Schedule, request_id: str, context: Context) -> str:
        """Create one extra task from `schedule`, outside its regular times, and return the task's ID."""
        self._reports.check_disk_space()
        creator = f"{schedule.name}\0{read_author(context).user}"
        command = self._builder.create_tasks([build_manual_task(schedule)], request_id, creators=[creator])

        result = None
        if (data := command.data) is not None:
            result = await self._forwarding.execute_change(lambda: data, context)
        created = command.outcome(result)

        # The command has one task, so there is at most one problem.
        for problem in created.problems.values():
            if isinstance(problem, UniqueKeyHeld):
                raise CallError(
                    StatusCode.FAILED_PRECONDITION,
                    "overlap: cannot run the schedule now because its policy is skip and its task "
                    f"{problem.task_id} has not finished",
                    reason="SCHEDULE_RUNNING",
                    field="overlap",
                )
            raise rejection_error(problem)
        return created.ids[0]

    async def _create_overdue_tasks(self, namespace: str, name: str, context: Context) -> int:
        """Create the tasks for a schedule's overdue runs, in preparation for changing the schedule.

        Some runs may remain overdue if the schedule is failing or is very far behind.

        Returns:
            The cluster time at which the change takes effect. The caller must propose the change without
            yielding to the event loop, so that no run is repeated or skipped.
        """
        for _ in range(_MAX_CATCH_UP_COMMANDS):
            wall_us = self._commands.wall_us()
            schedule = self._read(namespace, name)
            if schedule is None or not schedule.is_due(wall_us):
                return wall_us

            quotas = require_open(self._state.reader()).quotas_covering(namespace)
            build_command = partial(self._commands.create_due_tasks, schedule, quotas)
            try:
                await self._forwarding.execute(build_command, time_left_s(context))
            except InvalidTask, QuotaExceeded:
                break

        return self._commands.wall_us()

    def _read(self, namespace: str, name: str) -> Schedule | None:
        reader = require_open(self._state.reader())
        schedule = reader.schedule(namespace, name)
        return None if schedule is None else include_past_edits(schedule, reader)

    def _require_schedule(self, namespace: str, name: str) -> Schedule:
        schedule = self._read(namespace, name or namespace)
        if schedule is None:
            raise CallError(
                StatusCode.NOT_FOUND,
                f"schedule not found: {name or namespace!r} in namespace {namespace!r}",
                reason="SCHEDULE_NOT_FOUND",
            )
        return schedule

    def _message(self, schedule: Schedule) -> pb.Schedule:
        """Build the Schedule message, with the next run times and the recent outcomes."""
        plan = schedule.plan
        wall_us = self._commands.wall_us()
        reader = require_open(self._state.reader())
        error = find_error(schedule, reader.quotas_covering(schedule.namespace), wall_us)

        message = pb.Schedule(
            namespace=schedule.namespace,
            name=schedule.name,
            paused=plan.paused,
            tasks=schedule.count,
            error=str(error or ""),
            lateness_ms=schedule.lateness_us(wall_us) // 1_000,
            skipped=pb.SkippedOccurrences(**schedule.skipped),
            **{name: getattr(plan, name) for name in _PLANNED},
        )

        set_timestamp(message.created_at, plan.created_at_us)
        if schedule.last_us is not None:
            set_timestamp(message.last_at, schedule.last_us)
        for at_us in next_times(schedule, _NEXT_TIMES):
            set_timestamp(message.next_times.add(), at_us)

        for outcome in schedule.history.recent:
            added = message.recent.add(kind=outcome.kind, count=outcome.count, task_id=outcome.task_id)
            set_timestamp(added.at, outcome.at_us)
            if added.task_id:
                task = reader.get(schedule.namespace, added.task_id, with_payload=False)
                if task is not None:
                    added.task_state = task.state.name.lower()

        return message


def check_intent(plan: command_pb2.Schedule, previous: command_pb2.Schedule | None, wall_us: int) -> None:
    """Reject new or changed schedule settings that are valid but almost certainly a mistake.

    An application can therefore still resubmit an existing schedule unchanged at every startup.

    Args:
        plan: The requested schedule definition, as returned by `validate_plan`.
        previous: The stored definition, or None if the schedule is new. Unchanged settings are not checked.
        wall_us: The current wall-clock time.

    Raises:
        InvalidTask: If a setting is almost certainly a mistake. The message suggests an alternative.
    """
    previous = previous or command_pb2.Schedule()

    fields = plan.cron.upper().split()
    if plan.cron != previous.cron and len(fields) == len(_CRON_FIELDS):
        _check_steps(fields)
        _, _, day, month, weekday = fields
        _check_days(day, month, weekday)

    is_whole_days = plan.every_ms != 0 and plan.every_ms % _DAY_MS == 0
    if is_whole_days and not has_same_times(plan, previous):
        _check_time_of_day(plan, wall_us)

    if plan.jitter_ms and (plan.jitter_ms != previous.jitter_ms or not has_same_times(plan, previous)):
        _check_jitter(plan, wall_us)

    if _skips_missed_runs(plan) and not _skips_missed_runs(previous):
        raise InvalidTask(
            "overlap", "skip would drop the missed runs that catch_up = all creates; use overlap = queue"
        )


def _skips_missed_runs(plan: command_pb2.Schedule) -> bool:
    """Return True if the overlap policy drops the runs that the catch-up policy creates."""
    return plan.catch_up == "all" and plan.overlap == "skip"


def _check_steps(fields: list[str]) -> None:
    """Reject a cron step value (``*/N``) that would not actually run the schedule every N units."""
    for text, field in zip(fields, _CRON_FIELDS, strict=True):
        for term in text.split(","):
            _check_step(term, field)

    # "* */2 * * *" looks like "every two hours", but also selects every minute.
    minute, hour, *_ = fields
    if minute == "*" and re.fullmatch(r"\*/(?!1$)\d+", hour):
        rest = " ".join(fields[1:])
        raise InvalidTask(
            "cron", f"runs 60 times in each selected hour; use '0 {rest}' to run once, or else '0-59 {rest}'"
        )


def _check_step(term: str, field: _CronField) -> None:
    """Reject one term of a cron field, such as ``*/45``, if its step is misleading."""
    values, _, step_text = term.partition("/")
    if not step_text.isdecimal():
        return
    step = int(step_text)

    # "MON/2" looks like "every second Monday".
    if field.parser is Field.DOW and values.isalnum():
        raise InvalidTask(
            "cron",
            f"{term} steps through the days of each week, and skips no weeks; list the weekdays, or "
            'follow "Run every second Monday" in the guide to schedules',
        )

    # A step of one full cycle, such as */60, is accurate. Months differ in length.
    is_cycle = step == field.size and field.parser is not Field.DAY
    # A step of over half the cycle is lopsided: */45 selects the minutes 0 and 45, so every other gap is 15.
    is_lopsided = step > (field.size + 1) // 2 and len(field.parser.parse(values)) >= field.size
    if is_cycle or step <= 1:
        return

    # A step that selects only one value, such as 10-20/30, has no effect.
    if is_lopsided or len(field.parser.parse(term)) == 1:
        remedy = "list the months"
        if field.unit:
            remedy = f"use every = {step}{field.unit} (--every {step}{field.unit})"
        raise InvalidTask(
            "cron",
            f"{term} does not repeat at intervals of {step}, because a step starts over with each "
            f"cycle of the {field.name} field; {remedy}",
        )


def _check_days(day: str, month: str, weekday: str) -> None:
    """Reject misleading day and month fields in a cron expression.

    One example is a date that never occurs, such as February 30. Another is a day of the month that looks as
    if it restricted the day of the week.
    """
    named_days = [int(term) for term in day.split(",") if term.isdecimal()]
    named_months = [Field.MONTH.int(term) for term in month.split(",") if term.isalnum()]
    lengths = {n: _count_days(n) for n in Field.MONTH.parse(month) if isinstance(n, int)}
    first_day = min(n for n in Field.DAY.parse(day) if isinstance(n, int))
    longest_month = max(lengths, key=lengths.__getitem__)

    # Each named month must contain a selected day, and each named day must occur in a selected month.
    dates = [(first_day, month_number) for month_number in named_months]
    dates += [(day_number, longest_month) for day_number in named_days]
    for day_number, month_number in dates:
        if day_number > lengths[month_number]:
            raise InvalidTask(
                "cron", f"month {month_number} has no day {day_number}; use L for the last day of a month"
            )

    # If both the day and the weekday are restricted, cron runs on the days that match either.
    if not day.startswith("*") and not weekday.startswith("*") and "," not in day:
        raise InvalidTask(
            "cron",
            f"runs on day {day} and also on every weekday {weekday}, not only when both match; use * as the "
            "day and MON#1 for the first Monday of a month, or create two schedules",
        )


def _count_days(month: int) -> int:
    """Return the number of days that a month has in a leap year."""
    _, days = monthrange(_LEAP_YEAR, month)
    return days


def _check_time_of_day(plan: command_pb2.Schedule, wall_us: int) -> None:
    """Reject an interval of whole days whose local time would shift when the zone's offset changes."""
    calendar = Calendar(plan)
    zone = parse_zone(plan.time_zone)
    first_us = calendar.after(wall_us)
    if first_us is None:
        return

    first = to_datetime(first_us).astimezone(zone)
    at_us: int | None = first_us
    while at_us is not None and at_us - first_us < _SAMPLED_US:
        later = to_datetime(at_us).astimezone(zone)
        if later.time() != first.time():
            raise InvalidTask(
                "every_ms",
                f"measures elapsed time, so the run at {first:%H:%M} in {zone} would move to {later:%H:%M} "
                f"on {later.date()}; use cron for a local time, or omit time_zone",
            )
        at_us = calendar.after(at_us)


def _check_jitter(plan: command_pb2.Schedule, wall_us: int) -> None:
    """Reject a schedule whose random delay (jitter) is longer than the interval between two of its runs."""
    # UTC, because a day that daylight saving time shortens should not affect the result.
    calendar = Calendar(command_pb2.Schedule(cron=plan.cron, every_ms=plan.every_ms))

    runs_us: list[int] = []
    after_us = wall_us
    for _ in range(_SAMPLED_OCCURRENCES):
        next_us = calendar.after(after_us)
        if next_us is None:
            break
        runs_us.append(next_us)
        after_us = next_us

    period_us = min((later - earlier for earlier, later in pairwise(runs_us)), default=None)
    if period_us is not None and plan.jitter_ms * 1_000 > period_us:
        period = format_duration(timedelta(microseconds=period_us))
        raise InvalidTask("jitter_ms", f"exceeds the time between two runs; use at most {period}")
