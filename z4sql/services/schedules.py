"""The Schedules service, which manages recurring tasks. `z4sql.tasks.schedules` defines their behavior.

Any peer accepts these calls, and forwards changes to the leader.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

from grpc import StatusCode

from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.rpc.errors import CallError, invalid
from z4sql.rpc.forwarding import time_left_s
from z4sql.rpc.messages import set_timestamp
from z4sql.rpc.methods import Context, Methods, can_access, require_open
from z4sql.rpc.paging import build_page, page_limit
from z4sql.services.context import ServiceContext
from z4sql.services.creation.responses import rejection_error
from z4sql.services.schedule_checks import check_intent
from z4sql.tasks._pb import command_pb2
from z4sql.tasks.commands import UniqueKeyHeld
from z4sql.tasks.errors import InvalidTask, QuotaExceeded
from z4sql.tasks.schedules import (
    MAX_CRON_LENGTH,
    Schedule,
    ScheduleCommands,
    build_manual_task,
    find_error,
    has_same_times,
    next_times,
    validate_plan,
)

_MAX_CATCH_UP_COMMANDS: Final = 3
"""Maximum number of log commands used to create a schedule's overdue tasks before the schedule is changed."""
_NEXT_TIMES: Final = 5
_PLANNED: Final = (
    *("cron", "time_zone", "every_ms", "first_day", "last_day", "jitter_ms", "overlap", "catch_up"),
    *("catch_up_within_ms", "metadata", "payload", "priority", "group", "limit_key", "expire_after_ms"),
)
"""The schedule fields that clients set. They have the same names in the API and in the log command."""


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
            lambda: self._require_schedule(request.namespace, request.name), context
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
        schedules, token = await build_page(
            require_open(self._state.reader()).schedules(request.namespace, after),
            limit,
            lambda schedule: self._message(schedule) if can_access(context, schedule.namespace) else None,
            lambda schedule: schedule.key.hex(),
        )
        return pb.ListSchedulesResponse(schedules=schedules, next_page_token=token)

    async def set(self, request: pb.SetScheduleRequest, context: Context) -> pb.Schedule:
        """Create or update a schedule. Its name defaults to the name of its namespace."""
        specified = request.schedule
        self._reports.check_disk_space()
        plan = command_pb2.Schedule(**{name: getattr(specified, name) for name in _PLANNED})
        name = specified.name or specified.namespace
        async with self._lock_for(specified.namespace, name):
            now_us = await self._create_overdue_tasks(specified.namespace, name, context)
            previous = self._read(specified.namespace, name)
            checked = validate_plan(plan, None if previous is None else previous.plan, now_us)
            check_intent(checked, None if previous is None else previous.plan, now_us)
            await self._store(specified.namespace, name, checked, now_us, context)
            return self._message(self._require_schedule(specified.namespace, name))

    async def change(self, request: pb.ChangeScheduleRequest, context: Context) -> pb.ChangeScheduleResponse:
        """Pause, resume or delete a schedule, or run it immediately."""
        kind = request.WhichOneof("change")
        if kind is None:
            raise invalid("change", "is required and must be one of pause, resume, run_now, delete")
        namespace, name = request.namespace, request.name or request.namespace
        async with self._lock_for(namespace, name):
            if kind == "delete":
                schedule = self._require_schedule(namespace, name)
                await self._execute(lambda: self._commands.set(namespace, name, None), context)
                return pb.ChangeScheduleResponse(schedule=self._message(schedule))
            now_us = await self._create_overdue_tasks(namespace, name, context)
            schedule = self._require_schedule(namespace, name)
            if kind == "run_now":
                task_id = await self._run_now(schedule, request.request_id, context)
                return pb.ChangeScheduleResponse(schedule=self._message(schedule), task_id=task_id)
            if kind == "pause":
                await self._execute(lambda: self._commands.pause(schedule), context)
            else:
                schedule.plan.paused = False
                await self._store(namespace, name, schedule.plan, now_us, context)
            changed = self._message(self._require_schedule(namespace, name))
            return pb.ChangeScheduleResponse(schedule=changed)

    async def _store(
        self, namespace: str, name: str, plan: command_pb2.Schedule, now_us: int, context: Context
    ) -> None:
        """Commit the schedule definition `plan` under `namespace` and `name`.

        If the existing schedule has overdue runs, they are kept if `plan` has the same run times, and dropped
        otherwise.
        """
        previous = self._read(namespace, name)
        keep_next = previous is not None and previous.is_due(now_us) and has_same_times(plan, previous.plan)
        await self._execute(
            lambda: self._commands.set(namespace, name, plan, now_us, keep_next=keep_next), context
        )

    def _lock_for(self, namespace: str, name: str) -> asyncio.Lock:
        return self._locks.setdefault((namespace, name), asyncio.Lock())

    async def _run_now(self, schedule: Schedule, request_id: str, context: Context) -> str:
        """Create one extra task from `schedule`, outside its regular times, and return the task's ID."""
        self._reports.check_disk_space()
        command = self._builder.create_tasks([build_manual_task(schedule)], request_id)
        result = None
        if (data := command.data) is not None:
            result = await self._forwarding.execute(lambda: data, time_left_s(context))
        created = command.outcome(result)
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
            now_us, schedule = self._commands.clock_us(), self._read(namespace, name)
            if schedule is None or not schedule.is_due(now_us):
                return now_us
            build_command = partial(
                self._commands.create_due_tasks,
                schedule,
                require_open(self._state.reader()).quotas_covering(namespace),
            )
            try:
                await self._forwarding.execute(build_command, time_left_s(context))
            except (InvalidTask, QuotaExceeded):
                break
        return self._commands.clock_us()

    async def _execute(self, build_command: Callable[[], bytes], context: Context) -> None:
        await self._forwarding.execute(build_command, time_left_s(context))

    def _read(self, namespace: str, name: str) -> Schedule | None:
        return require_open(self._state.reader()).schedule(namespace, name)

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
        plan, now_us = schedule.plan, self._commands.clock_us()
        reader = require_open(self._state.reader())
        error = find_error(schedule, reader.quotas_covering(schedule.namespace), now_us)
        message = pb.Schedule(
            namespace=schedule.namespace,
            name=schedule.name,
            paused=plan.paused,
            tasks=schedule.count,
            error=str(error or ""),
            lateness_ms=schedule.lateness_us(now_us) // 1_000,
            skipped=pb.SkippedOccurrences(**schedule.skipped),
            **{name: getattr(plan, name) for name in _PLANNED},
        )
        # Release 0.2.0 stored expressions that are too large for a response.
        message.cron = plan.cron[:MAX_CRON_LENGTH]
        set_timestamp(message.created_at, plan.created_at_us)
        if schedule.last_us is not None:
            set_timestamp(message.last_at, schedule.last_us)
        for at_us in next_times(schedule, _NEXT_TIMES):
            set_timestamp(message.next_times.add(), at_us)
        for outcome in schedule.history.recent:
            added = message.recent.add(kind=outcome.kind, count=outcome.count, task_id=outcome.task_id)
            set_timestamp(added.at, outcome.at_us)
            if added.task_id and (task := reader.get(schedule.namespace, added.task_id, with_payload=False)):
                added.task_state = task.state.name.lower()
        return message
