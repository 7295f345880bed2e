"""The RPCs that change or delete tasks: ChangeTask, ChangeTasks and DeleteNamespace."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Final, assert_never

from grpc import StatusCode

from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.rpc.errors import (
    OUTCOME_UNKNOWN,
    CallError,
    invalid,
    namespace_not_found,
    quota_exceeded,
    request_id_reused,
    unique_key_held,
    upgrade_incomplete,
)
from z4sql.rpc.forwarding import time_left_s
from z4sql.rpc.messages import instant_us, parse, task_message
from z4sql.rpc.methods import Context, Methods, reject_pattern, require_open
from z4sql.services.context import ServiceContext
from z4sql.services.read_tasks import lookup_task, parse_states, task_not_found, time_range
from z4sql.tasks.commands import LifecycleCommands
from z4sql.tasks.errors import InvalidTask, QuotaExceeded
from z4sql.tasks.keys import SUFFIX_BYTES, decode_suffix, format_id
from z4sql.tasks.lifecycle import (
    ALLOWED_STATES,
    CHANGE_OF_RANGE,
    MAX_RANGE_LIMIT,
    ChangeKind,
    ChangeProblem,
    RangeChange,
    RangeKind,
    TaskChange,
    change_outcome,
    range_outcome,
)
from z4sql.tasks.model import (
    MAX_DELIVER_AT_US,
    MIN_DELIVER_AT_US,
    Task,
    id_key,
    task_key_range,
)
from z4sql.tasks.reader import TaskReader
from z4sql.tasks.record import STATE_NAMES, State

_IDS_PER_STEP: Final = 250
_NO_TASK_ID: Final = format_id(0, 0)
"""A valid ID that no task has. The state machine resolves a unique key, so that a retry is idempotent."""
RANGE_TIMEOUT_S: Final = 600.0
"""The timeout of a bulk change if the caller sets no deadline."""
_RANGE_KINDS: Final = {kind.name.lower(): kind for kind in RangeKind}
_KINDS: Final = {kind.name.lower(): kind for kind in ChangeKind}


class TaskChanges:
    """The handlers of ChangeTask, ChangeTasks and DeleteNamespace."""

    def __init__(self, context: ServiceContext) -> None:
        self._state = context.state
        self._builder = context.builder
        self._forwarding = context.forwarding
        self._reports = context.reports
        self._metrics = context.metrics
        self._commands = LifecycleCommands(context.builder)

    def register(self, methods: Methods) -> None:
        methods.unary(Rpc.CHANGE_TASK, self.change_task)
        methods.unary(Rpc.CHANGE_TASKS, self.change_tasks)
        methods.unary(Rpc.DELETE_NAMESPACE, self.delete_namespace)

    async def change_task(self, data: bytes, context: Context) -> bytes:
        request = parse(pb.ChangeTaskRequest, data)
        change = _change(request)
        forwarded_response = await self._forwarding.unary(Rpc.CHANGE_TASK, data, context)
        if forwarded_response is not None:
            answer, address = forwarded_response
            return answer + pb.ChangeTaskResponse(forwarded_to=address).SerializeToString()
        if change.kind is ChangeKind.UPDATE:
            self._reports.check_disk_space()
        if request.unique_key and self._builder.cluster_version() < 4:
            raise upgrade_incomplete("cannot change a task by its unique key")
        try:
            before = lookup_task(self._open_reader(), request)
        except InvalidTask as problem:
            raise invalid(problem.field, problem.problem) from None

        def make() -> bytes:
            try:
                return self._commands.change_task(change, request.request_id)
            except InvalidTask as problem:
                raise invalid(problem.field, problem.problem) from None

        try:
            changed = change_outcome(await self._forwarding.execute(make, time_left_s(context)))
        except QuotaExceeded as violation:
            raise quota_exceeded(violation) from None
        if changed.problem is ChangeProblem.UNIQUE_KEY_HELD and changed.task_key is not None:
            key_holder = format_id(*decode_suffix(changed.task_key[-SUFFIX_BYTES:]))
            raise unique_key_held(key_holder, StatusCode.FAILED_PRECONDITION)
        if changed.problem is not None or changed.task_key is None:
            raise self._rejection_error(request, change.kind, changed.problem or ChangeProblem.NOT_FOUND)
        if change.kind is ChangeKind.REMOVE:
            self._metrics.record_removed("ChangeTask", request.namespace, 1)
            task = before
        else:
            task = self._open_reader().task_at(changed.task_key)
        response = pb.ChangeTaskResponse()
        if task is not None:
            response.task.CopyFrom(task_message(task))
        return response.SerializeToString()

    async def change_tasks(self, data: bytes, context: Context) -> bytes:
        """Apply one change to the tasks in a time range or a list of IDs, or only count them in a dry run.

        The change uses several commands, so it is not atomic.
        """
        request = parse(pb.ChangeTasksRequest, data)
        kind = _RANGE_KINDS.get(request.change)
        if kind is None:
            raise invalid("change", f"must be one of {', '.join(_RANGE_KINDS)}")
        allowed = ALLOWED_STATES[CHANGE_OF_RANGE[kind]]
        states_to_change = allowed & (parse_states(request.states) or allowed)
        from_us, to_us = time_range(request)
        try:
            lo, hi = task_key_range(request.namespace, from_us, to_us)
            _check_task_ids(request)
        except InvalidTask as problem:
            field = "task_ids" if problem.field == "task_id" else problem.field
            raise invalid(field, problem.problem) from None
        forwarded_response = await self._forwarding.unary(Rpc.CHANGE_TASKS, data, context, RANGE_TIMEOUT_S)
        if forwarded_response is not None:
            answer, address = forwarded_response
            return answer + pb.ChangeTasksResponse(forwarded_to=address).SerializeToString()
        reject_pattern(self._open_reader(), request.namespace)
        if request.dry_run:
            if request.task_ids:
                count = sum([len(tasks) async for tasks in self._find_by_ids(request, states_to_change)])
            else:
                count = await self._count(request.namespace, from_us, to_us, states_to_change)
            return pb.ChangeTasksResponse(changed=count).SerializeToString()
        count = 0
        if not states_to_change:
            return pb.ChangeTasksResponse().SerializeToString()
        if request.task_ids:
            steps = self._change_by_ids(request, kind, states_to_change, context)
        else:
            # Tasks that enter the range meanwhile are changed too, so only the deadline bounds the work.
            steps = self._change_range(lo, hi, kind, states_to_change, context)
        try:
            async for changed in steps:
                count += changed
        except CallError as error:
            raise _interrupted_error(error, count) if count else error from None
        except QuotaExceeded as violation:
            raise quota_exceeded(violation, f"redrive stopped after {count} tasks: ") from None
        finally:
            if kind is RangeKind.PURGE:
                self._metrics.record_removed("ChangeTasks", request.namespace, count)
        return pb.ChangeTasksResponse(changed=count).SerializeToString()

    async def delete_namespace(self, data: bytes, context: Context) -> bytes:
        """Purge all tasks of a namespace, and then delete the namespace."""
        request = parse(pb.DeleteNamespaceRequest, data)
        forwarded_response = await self._forwarding.unary(
            Rpc.DELETE_NAMESPACE, data, context, RANGE_TIMEOUT_S
        )
        if forwarded_response is not None:
            return forwarded_response.data

        def make() -> bytes:
            return self._builder.delete_namespace(request.namespace)

        try:
            make()
            lo, hi = task_key_range(request.namespace, MIN_DELIVER_AT_US, MAX_DELIVER_AT_US + 1)
        except InvalidTask as problem:
            raise invalid(problem.field, problem.problem) from None
        if self._open_reader().settings(request.namespace) is None:
            raise namespace_not_found(request.namespace)
        count = 0
        try:
            # The command deletes schedules first. Otherwise a backlog could add tasks faster than the purge.
            while (result := await self._forwarding.execute(make, time_left_s(context))) != b"\1":
                if result == b"\2":
                    continue
                async for changed in self._change_range(lo, hi, RangeKind.PURGE, frozenset(State), context):
                    count += changed
        except CallError as error:
            raise _interrupted_error(error, count) if count else error from None
        finally:
            self._metrics.record_removed("DeleteNamespace", request.namespace, count)
        return pb.DeleteNamespaceResponse(tasks=count).SerializeToString()

    async def _change_range(
        self, lo: bytes, hi: bytes, kind: RangeKind, states: frozenset[State], context: Context
    ) -> AsyncIterator[int]:
        """Change the tasks in a key range with bounded commands, and yield the count of each command."""
        task_key: bytes | None = lo
        while task_key is not None:
            step = RangeChange(task_key, hi, kind, states, MAX_RANGE_LIMIT)
            result = await self._forwarding.execute(
                lambda step=step: self._commands.change_tasks(step),  # type: ignore[misc]  # bound early
                time_left_s(context),
            )
            outcome = range_outcome(result)
            yield outcome.changed
            task_key = outcome.next_key

    async def _change_by_ids(
        self, request: pb.ChangeTasksRequest, kind: RangeKind, states: frozenset[State], context: Context
    ) -> AsyncIterator[int]:
        """Change the tasks in ``task_ids`` in chunks, and yield the number changed in each chunk.

        Each change is conditional on the etag that was read, so a concurrently modified task is skipped.
        """

        async def changed(task: Task) -> bool:
            change = TaskChange(id_key(task.namespace, task.id), CHANGE_OF_RANGE[kind], task.etag)
            result = await self._forwarding.execute(
                lambda: self._commands.change_task(change), time_left_s(context)
            )
            return change_outcome(result).problem is None

        async for tasks in self._find_by_ids(request, states):
            outcomes = await asyncio.gather(*map(changed, tasks), return_exceptions=True)
            yield outcomes.count(True)
            for outcome in outcomes:
                if isinstance(outcome, BaseException):
                    raise outcome

    async def _find_by_ids(
        self, request: pb.ChangeTasksRequest, states: frozenset[State]
    ) -> AsyncIterator[list[Task]]:
        """Yield the tasks in ``task_ids`` that are in one of `states`, in chunks and without payloads."""
        ids = list(dict.fromkeys(request.task_ids))
        for at in range(0, len(ids), _IDS_PER_STEP):
            reader = self._open_reader()
            found = [
                reader.get(request.namespace, task_id, with_payload=False)
                for task_id in ids[at : at + _IDS_PER_STEP]
            ]
            yield [task for task in found if task is not None and task.state in states]
            await asyncio.sleep(0)

    async def _count(
        self, namespace: str, from_us: int, to_us: int, states_to_change: frozenset[State]
    ) -> int:
        """Count the tasks in the range that are in one of the `states_to_change` states."""
        count, after = 0, None
        while True:
            page = self._open_reader().page(
                namespace, from_us, to_us, limit=500, after=after, states=states_to_change, with_payload=False
            )
            count += len(page.tasks)
            after = page.after
            if after is None:
                return count
            await asyncio.sleep(0)

    def _open_reader(self) -> TaskReader:
        return require_open(self._state.reader())

    def _rejection_error(
        self, request: pb.ChangeTaskRequest, kind: ChangeKind, problem: ChangeProblem
    ) -> CallError:
        match problem:
            case ChangeProblem.NOT_FOUND | ChangeProblem.UNIQUE_KEY_HELD:
                return task_not_found(request)
            case ChangeProblem.WRONG_STATE:
                task = lookup_task(self._open_reader(), request)
                state = "deleted" if task is None else STATE_NAMES[task.state]
                allowed = " or ".join(STATE_NAMES[item] for item in sorted(ALLOWED_STATES[kind]))
                return CallError(
                    StatusCode.FAILED_PRECONDITION,
                    f"state: cannot {kind.name.lower()} a task that is {state}; it must be {allowed}",
                    reason="WRONG_STATE",
                    field="state",
                )
            case ChangeProblem.WRONG_ETAG:
                return CallError(
                    StatusCode.FAILED_PRECONDITION,
                    "etag: the task was changed since it was read; read it again",
                    reason="WRONG_ETAG",
                    field="etag",
                )
            case ChangeProblem.CONFLICT:
                return request_id_reused()
            case _:
                assert_never(problem)


def _check_task_ids(request: pb.ChangeTasksRequest) -> None:
    """Validate the ``task_ids`` of a request.

    Raises:
        CallError: If the request also has a time range.
        InvalidTask: If an ID is malformed.
    """
    if not request.task_ids:
        return
    if request.HasField("from") or request.HasField("to"):
        raise invalid(
            "task_ids", "cannot be combined with from or to. Specify either task IDs or a time range"
        )
    for task_id in request.task_ids:
        id_key(request.namespace, task_id)


def _interrupted_error(error: CallError, count: int) -> CallError:
    """Return the error for a bulk change that failed after it had changed `count` tasks."""
    return CallError(
        StatusCode.DEADLINE_EXCEEDED,
        f"bulk change interrupted ({error.reason}) after {count} tasks were changed. Retry to change the "
        "remaining tasks",
        reason=OUTCOME_UNKNOWN,
    )


def _change(request: pb.ChangeTaskRequest) -> TaskChange:
    """Convert a request to a `TaskChange`.

    Raises:
        CallError: INVALID_ARGUMENT if the change is missing or a field is invalid.
    """
    name = request.WhichOneof("change")
    if name is None:
        raise invalid("change", f"is required and must be one of {', '.join(_KINDS)}")
    kind = _KINDS[name]
    update = request.update
    try:
        return TaskChange(
            id_key(request.namespace, _NO_TASK_ID if request.unique_key else request.task_id),
            kind,
            request.etag,
            instant_us(request.reschedule),
            dict(update.metadata.pairs) if update.HasField("metadata") else None,
            update.payload if update.HasField("payload") else None,
            request.unique_key.encode(),
        )
    except InvalidTask as problem:
        raise invalid(problem.field, problem.problem) from None
