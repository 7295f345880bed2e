"""The RPCs that change or delete tasks: ChangeTask, ChangeTasks, CancelBatch and DeleteNamespace."""

from __future__ import annotations

import asyncio
import os
import time
from bisect import bisect_left
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple, assert_never

from grpc import StatusCode

from z4sql.fairness.time_slices import TimeSliced
from z4sql.patterns import is_pattern, matches_pattern
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.rpc.authors import is_automatic, read_author
from z4sql.server.rpc.errors import (
    OUTCOME_UNKNOWN,
    CallError,
    invalid,
    namespace_not_found,
    quota_exceeded,
    request_id_reused,
    unique_key_held,
)
from z4sql.server.rpc.forwarding import time_left_s
from z4sql.server.rpc.messages import task_message, timestamp_us
from z4sql.server.rpc.methods import Context, Methods, identify_client, reject_pattern, require_open
from z4sql.server.rpc.write_window import WriteWindow, weigh
from z4sql.server.services.context import ServiceContext
from z4sql.server.services.read_tasks import (
    RESPONSE_MARGIN_S,
    lookup_task,
    parse_filter,
    parse_states,
    reject_id_with_key,
    task_not_found,
    time_range,
)
from z4sql.server.services.task_search import TaskSearch
from z4sql.tasks.commands.costs import BULK_STEP_ITEMS
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.errors import InvalidTask, QuotaExceeded, TaskHeld
from z4sql.tasks.formats.keys import (
    BIAS,
    format_id,
    format_key_id,
    key_after,
    namespace_of_task,
    parse_id,
    suffix_of,
)
from z4sql.tasks.formats.model import (
    MAX_DELIVER_AT_US,
    MIN_DELIVER_AT_US,
    Task,
    id_key,
    task_key_range,
    validate_name,
    validate_namespace,
)
from z4sql.tasks.formats.record import (
    FINISHED,
    FLAG_AWAITS_BATCH,
    FLAG_IN_BATCH,
    STATE_NAMES,
    State,
    read_header,
)
from z4sql.tasks.formats.results import NAMESPACE_DELETED, NAMESPACE_HAS_SCHEDULES
from z4sql.tasks.formats.weights import fill_step
from z4sql.tasks.ordering.batches import batch_lane
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.tables.namespaces import NamespaceSettings, SettingsChange
from z4sql.tasks.transitions.changes import (
    ALLOWED_STATES,
    CHANGE_OF_RANGE,
    ChangeKind,
    ChangeProblem,
    RangeChange,
    RangeKind,
    TaskChange,
    change_outcome,
    range_outcome,
)

_IDS_PER_STEP: Final = BULK_STEP_ITEMS // 2
"""The number of tasks in a step that uses a separate command for each."""
_MAX_ATTEMPTS: Final = 10
"""How often a change that depends on a task's etag is attempted while other writes intervene."""
_NO_TASK_ID: Final = format_id(0, 0)
"""A well-formed task ID that no task has, used as a placeholder when a task is selected by unique key.

The state machine looks up the key when it applies the command, which makes retries idempotent.
"""
_PART_S: Final = 1.0
"""How long a bulk change runs before it returns a partial result, if the caller allows one, in seconds."""
_OFFSET_TOKEN_US: Final = -BIAS
"""The time in a page token that has an offset into ``task_ids`` in place of a sequence number.

The token sorts before every task ID, so a leader of z4 0.8.0, which sorts the list, starts over.
"""
_MAX_LOOKUPS: Final = 4
"""The number of parts into which the result of an index lookup is divided, because each part repeats it."""
_FROM_START: Final = "start"
"""The page token that a partial namespace deletion returns.

The token holds no position, because the next call simply starts with the first remaining task.
"""
_CALL_BYTES: Final = 8
_MAX_PARTIAL_CALLS: Final = 1_000
_HOLD_CHECK_TTL_S: Final = 30.0
"""How long after a part of a namespace's deletion the next part continues its search for held tasks."""
_RANGE_KINDS: Final = {kind.name.lower(): kind for kind in RangeKind}
_KINDS: Final = {kind.name.lower(): kind for kind in ChangeKind}


class _Step(NamedTuple):
    """The result of one step of a bulk change, which processes tasks a limited number at a time."""

    changed: int
    page_token: str
    """The token with which a later call can resume after this step, or empty if resuming here is not
    possible.
    """
    is_costly_to_resume: bool = False
    """Whether the call continues after this step for as long as its deadline allows."""


class _FoundIds(NamedTuple):
    """The next IDs that a bulk change may select."""

    ids: list[str]
    page_token: str = ""
    """The token for the tasks after these, or empty if there are none."""
    min_part: int = 0
    """The number of IDs that a call must process to justify the cost of finding them again."""


class _BulkRun:
    """Executes a bulk change of tasks step by step, and counts the affected tasks in `count`.

    Execution stops shortly before the caller's deadline, so that the caller still learns how many tasks were
    changed.
    """

    def __init__(self, context: Context, *, allow_partial: bool, dry_run: bool = False) -> None:
        self.count = 0
        self.is_out_of_time = False
        self._context = context
        self._allow_partial = allow_partial
        self._verb = "counted" if dry_run else "changed"

    async def take_steps(self, steps: AsyncIterator[_Step]) -> str:
        """Execute the steps of a bulk change until all are done or time runs out.

        Returns:
            A page token with which the client can resume, or an empty string if the change is complete.

        Raises:
            CallError: If a step fails, or if time runs out and the caller accepts no partial result.
        """
        started_s, longest_s = time.monotonic(), 0.0
        stepped_s = started_s
        try:
            async for step in steps:
                self.count += step.changed
                now_s, left_s = time.monotonic(), self._context.time_remaining()
                longest_s, stepped_s = max(longest_s, now_s - stepped_s), now_s
                is_late = left_s is not None and left_s < 2 * longest_s + RESPONSE_MARGIN_S
                is_part_done = now_s - started_s >= _PART_S and not step.is_costly_to_resume
                if step.page_token and self._allow_partial and (is_late or is_part_done):
                    self.is_out_of_time = True
                    return step.page_token
                if step.page_token and is_late:
                    self.is_out_of_time = True
                    break
                await asyncio.sleep(0)
            else:
                return ""
        except CallError as error:
            raise self._build_error(f"was interrupted ({error.reason})") if self.count else error from None
        except QuotaExceeded as violation:
            raise quota_exceeded(violation, f"redrive stopped after {self.count} tasks: ") from None
        except TaskHeld as held:
            prefix = f"deletion stopped after {self.count} tasks: " if self.count else ""
            raise _build_held_error(held, prefix) from None
        raise self._build_error("ran out of time")

    def _build_error(self, cause: str) -> CallError:
        return CallError(
            StatusCode.DEADLINE_EXCEEDED,
            f"bulk change {cause} after {self.count} tasks were {self._verb}. Repeat the call to continue",
            reason=OUTCOME_UNKNOWN,
        )


class TaskChanges:
    """The handlers of ChangeTask, ChangeTasks, CancelBatch and DeleteNamespace."""

    def __init__(self, context: ServiceContext) -> None:
        self._state = context.state
        self._builder = context.builder
        self._forwarding = context.forwarding
        self._reports = context.reports
        self._metrics = context.metrics
        self._turns = context.bulk_turns
        self._search = TaskSearch(context)
        self._window = WriteWindow()
        """Limits single changes by the weight of the stored task, which their requests do not show."""
        self._commands = LifecycleCommands(context.builder)
        self._partial_calls: dict[tuple[str, ...], bytes] = {}
        """The bulk call that each page token continues, by user, namespace, first listed ID and token.

        All parts of a call share one row of the history, unless the leader changes between them.
        """
        self._hold_checks: dict[str, tuple[bytes, float]] = {}
        """For each namespace that is being deleted, the first unchecked task key and its expiry time."""

    def register(self, methods: Methods) -> None:
        methods.add(Rpc.CHANGE_TASK, self.change_task)
        methods.add(Rpc.CHANGE_TASKS, self.change_tasks)
        methods.add(Rpc.CANCEL_BATCH, self.cancel_batch)
        methods.add(Rpc.DELETE_NAMESPACE, self.delete_namespace)

    async def change_task(self, request: pb.ChangeTaskRequest, context: Context) -> pb.ChangeTaskResponse:
        change = _change(request)
        if change.kind is ChangeKind.UPDATE:
            # A Celery worker updates a task to retry it.
            self._reports.check_disk_space(may_use_reserve=is_automatic(context))
        reject_id_with_key(request)
        reader, before, items = self._open_reader(), None, 1
        if record := reader.find_record(change.id_key, request.unique_key):
            items = max(weigh(read_header(record).payload_length), *fill_step([record], 1))
        if change.kind in (ChangeKind.REDRIVE, ChangeKind.REMOVE):
            before = lookup_task(reader, request)
        if before is not None and change.kind is ChangeKind.REDRIVE and before.state is State.DEAD:
            self._check_hook_space(before.namespace)
        build_command = partial(self._commands.change_task, change, request.request_id)
        execute = partial(self._forwarding.execute_change, build_command, context)
        try:
            # The window of `Methods` has already counted the call as one item.
            write = execute() if items == 1 else self._window.run(identify_client(context), items, execute)
            changed = change_outcome(await write)
        except TaskHeld as held:
            raise _build_held_error(held) from None
        if changed.problem is ChangeProblem.UNIQUE_KEY_HELD and changed.task_key is not None:
            holder_id = format_key_id(changed.task_key)
            raise unique_key_held(holder_id, is_redrive=True)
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
        return response

    async def change_tasks(self, request: pb.ChangeTasksRequest, context: Context) -> pb.ChangeTasksResponse:
        """Apply one change to the selected tasks, or only count them in a dry run.

        The change uses several commands, so it is not atomic.
        """
        kind = _RANGE_KINDS.get(request.change)
        if kind is None:
            raise invalid("change", f"must be one of {', '.join(_RANGE_KINDS)}")
        _check_flags(request, CHANGE_OF_RANGE[kind])
        allowed = ALLOWED_STATES[CHANGE_OF_RANGE[kind]]
        # Retrying a namespace's failures must not also undo its cancellations.
        default = {State.DEAD} if kind is RangeKind.REDRIVE and not request.task_ids else allowed
        states_to_change = allowed & (parse_states(request.states) or default)
        from_us, to_us = time_range(request)
        try:
            lo, hi = task_key_range(request.namespace, from_us, to_us)
            await _check_selection(request)
        except InvalidTask as problem:
            field = "task_ids" if problem.field == "task_id" else problem.field
            raise invalid(field, problem.problem) from None
        try:
            parse_id(request.page_token or _NO_TASK_ID)
        except InvalidTask:
            raise invalid("page_token", "must be the next_page_token of the previous response") from None
        wanted = parse_filter(request)
        reject_pattern(request.namespace)
        if not states_to_change:
            return pb.ChangeTasksResponse()
        if kind is RangeKind.REDRIVE and State.DEAD in states_to_change and not request.dry_run:
            self._check_hook_space(request.namespace)
        # Different lists of IDs can have the same token, because it may be only an offset.
        caller = read_author(context).user, request.namespace, *request.task_ids[:1]
        call = self._partial_calls.pop((*caller, request.page_token), None) or os.urandom(_CALL_BYTES)
        if request.task_ids or request.metadata:
            steps = self._change_by_ids(request, kind, states_to_change, context, call)
        elif request.dry_run or any(wanted):
            steps = self._change_pages(request, kind, states_to_change, context, call)
        else:
            if request.page_token:
                lo = max(lo, id_key(request.namespace, request.page_token))
            # Tasks that enter the range meanwhile are changed too, so only the deadline bounds the work.
            change = RangeChange(
                lo, hi, kind, states_to_change, discard_steps=request.discard_steps, force=request.force
            )
            steps = self._change_range(request.namespace, change, context, call)
        run = _BulkRun(context, allow_partial=request.allow_partial, dry_run=request.dry_run)
        try:
            next_page_token = await run.take_steps(steps)
        finally:
            if kind is RangeKind.PURGE and not request.dry_run:
                self._metrics.record_removed("ChangeTasks", request.namespace, run.count)
        if next_page_token:
            self._partial_calls[*caller, next_page_token] = call
            if len(self._partial_calls) > _MAX_PARTIAL_CALLS:
                del self._partial_calls[next(iter(self._partial_calls))]
        return pb.ChangeTasksResponse(changed=run.count, next_page_token=next_page_token)

    async def cancel_batch(self, request: pb.CancelBatchRequest, context: Context) -> pb.CancelBatchResponse:
        """Cancel the unfinished members of a batch, including those that are added during the call."""
        scope = request.namespace if is_pattern(request.namespace) else ""
        validate_namespace(request.namespace)
        name = batch_lane(validate_name("batch", request.batch), scope.encode())
        # After an empty command, the local state contains every member that was confirmed before the call.
        await self._forwarding.execute(partial(self._commands.refresh_lanes, ()), time_left_s(context))

        call = os.urandom(_CALL_BYTES)

        def count_left(flag: int) -> int:
            lane = self._open_reader().lane(request.namespace, name)
            assert lane.progress is not None
            return lane.progress.unfinished if flag == FLAG_IN_BATCH else lane.waiting

        def is_selected(task: Task, flag: int) -> bool:
            if task.scope != scope or task.state in FINISHED:
                return False
            if flag == FLAG_IN_BATCH:
                return task.batch == request.batch
            return task.after_batch == request.batch and task.batch_result is None

        async def cancel(task: Task, flag: int) -> bool:
            # A task that has just started would otherwise run until the search has read every other task.
            change = TaskChange(id_key(task.namespace, task.id), ChangeKind.CANCEL, task.etag)
            return not await self._change_selected(
                task, change, partial(is_selected, flag=flag), context, call
            )

        async def cancel_all(flag: int) -> AsyncIterator[_Step]:
            while count_left(flag):
                async for tasks in self._search_in_order(
                    request, flag, partial(is_selected, flag=flag), partial(count_left, flag)
                ):
                    outcomes = await self._change_each(tasks, partial(cancel, flag=flag))
                    yield _Step(outcomes.count(True), _FROM_START)
                    if error := next((item for item in outcomes if isinstance(item, BaseException)), None):
                        raise error
                    if not count_left(flag):
                        return

        run = _BulkRun(context, allow_partial=False)
        if request.cancel_callbacks:
            # The callbacks come first, because canceling the last member would start them.
            await run.take_steps(cancel_all(FLAG_AWAITS_BATCH))
        await run.take_steps(cancel_all(FLAG_IN_BATCH))
        return pb.CancelBatchResponse(canceled=run.count)

    async def _search_in_order(
        self,
        request: pb.CancelBatchRequest,
        flag: int,
        is_selected: Callable[[Task], bool],
        count_left: Callable[[], int],
    ) -> AsyncIterator[list[Task]]:
        """Yield the selected tasks of `_search_flagged`, so that canceling one unblocks none that follows.

        Members that are in a group or hold a concurrency slot follow all others. They are sorted from the
        latest to the earliest, with the leased ones last.
        """
        deferred = list[tuple[bool, bytes, bytes]]()

        def can_unblock(task: Task) -> bool:
            if task.state is not State.LEASED:
                return bool(task.group) and flag == FLAG_IN_BATCH
            settings = self._open_reader().settings(task.namespace) or NamespaceSettings()
            return bool(task.group or task.limit_key) or settings.max_concurrency is not None

        def read_deferred(at: int) -> list[Task]:
            reader, step = self._open_reader(), deferred[at : at + _IDS_PER_STEP]
            current = (reader.task_at(task_key, with_payload=False) for *_, task_key in step)
            return [task for task in current if task is not None and is_selected(task)]

        async for found in self._search_flagged(request.namespace, request.batch, flag):
            tasks = list[Task]()
            for task in filter(is_selected, found):
                if can_unblock(task):
                    deferred.append((task.state is not State.LEASED, suffix_of(task.task_key), task.task_key))
                else:
                    tasks.append(task)
            yield tasks
            if count_left() <= len(deferred) <= _IDS_PER_STEP and count_left() <= len(read_deferred(0)):
                break  # No other member is left to find.
        deferred.sort(reverse=True)
        for at in range(0, len(deferred), _IDS_PER_STEP):
            yield read_deferred(at)

    async def _search_flagged(self, pattern: str, batch: str, flag: int) -> AsyncIterator[list[Task]]:
        """Yield the unfinished tasks with a record flag in a namespace or pattern, in steps of bounded cost.

        The namespaces take turns and start with their latest tasks, so a recent batch is found early.
        If possible, the search index excludes the tasks that are unrelated to ``batch``.
        """
        searches, after = deque[tuple[str, bytes]](), ""
        if not is_pattern(pattern):
            searches.append((pattern, b""))
        while is_pattern(pattern) and (names := self._open_reader().namespace_names(after, _IDS_PER_STEP)):
            searches.extend((name, b"") for name in names if matches_pattern(name, pattern))
            after = names[-1]
            yield []
        indexed: dict[str, Sequence[bytes]] = {}
        while searches:
            name, position = searches.popleft()
            counts, tasks = self._open_reader().counts(name), list[Task]()
            if counts[State.SCHEDULED] or counts[State.LEASED]:
                if not position and (candidates := await self._search.find_values(name, [batch])):
                    indexed[name] = candidates.task_keys
                    del candidates  # Its snapshot would pin deleted data for the rest of the call.
                reader = self._open_reader()
                tasks, position = reader.find_flagged(name, flag, position, _IDS_PER_STEP, indexed.get(name))
                if position:
                    searches.append((name, position))
            yield tasks

    async def _change_each(
        self, tasks: Sequence[Task], change: Callable[[Task], Awaitable[bool]]
    ) -> list[bool | BaseException]:
        """Change tasks in steps of bulk work, and return the results up to the first step with an error."""
        outcomes: list[bool | BaseException] = []
        while (left := tasks[len(outcomes) :]) and all(isinstance(one, bool) for one in outcomes):
            async with self._turns.take(tasks[0].namespace) if len(tasks) > 1 else nullcontext():
                try:
                    counts = self._open_reader().fill_step([task.task_key for task in left], _IDS_PER_STEP)
                except CallError as error:
                    return [*outcomes, error]
                outcomes += await asyncio.gather(*map(change, left[: len(counts)]), return_exceptions=True)
        return outcomes

    async def _change_selected(
        self,
        task: Task,
        change: TaskChange,
        is_selected: Callable[[Task], bool],
        context: Context,
        call: bytes,
    ) -> ChangeProblem | None:
        """Apply a change. If its etag is outdated and the task is still selected, retry with the new one.

        Returns:
            None if the task was changed, and WRONG_ETAG if another write intervened in every attempt.
        """
        for _ in range(_MAX_ATTEMPTS):
            result = await self._forwarding.execute_change(
                partial(self._commands.change_task, change), context, call
            )
            if (problem := change_outcome(result).problem) is not ChangeProblem.WRONG_ETAG:
                return problem
            current = self._open_reader().get(task.namespace, task.id, with_payload=False)
            if current is None or not is_selected(current):
                return ChangeProblem.NOT_FOUND
            change = replace(change, etag=current.etag)
        return ChangeProblem.WRONG_ETAG

    async def delete_namespace(
        self, request: pb.DeleteNamespaceRequest, context: Context
    ) -> pb.DeleteNamespaceResponse:
        """Purge all tasks of a namespace, and then delete the namespace."""

        def build_command() -> bytes:
            return self._builder.delete_namespace(request.namespace)

        build_command()
        lo, hi = task_key_range(request.namespace, MIN_DELIVER_AT_US, MAX_DELIVER_AT_US + 1)
        if (settings := self._open_reader().settings(request.namespace)) is None:
            raise namespace_not_found(request.namespace)
        # Every part of a partial deletion computes the same value.
        call = b"%d %b" % (settings.created_at_us, read_author(context).user.encode())

        purge = RangeChange(lo, hi, RangeKind.PURGE, force=request.force)

        async def delete_next() -> bytes:
            async with self._turns.take(request.namespace):
                return await self._forwarding.execute_change(build_command, context, call)

        checked_to, expires_s = self._hold_checks.pop(request.namespace, (lo, 0))
        if expires_s < time.monotonic():
            checked_to = lo

        async def delete_in_steps() -> AsyncIterator[_Step]:
            nonlocal checked_to
            if not request.force:
                await self._forwarding.catch_up(context)
                while (checked_to := self._open_reader().check_holds(checked_to, hi, _IDS_PER_STEP)) != hi:
                    yield _Step(0, _FROM_START)
            if not is_pattern(request.namespace) and self._open_reader().can_block(request.namespace):
                # Deleting a task would otherwise start the tasks that wait for it.
                change = SettingsChange(paused=True, paused_until_us=0)
                pause = partial(self._builder.set_namespace, request.namespace, change)
                await self._forwarding.execute_change(pause, context)
            # The command deletes schedules first. Otherwise a backlog could add tasks faster than the purge.
            while (result := await delete_next()) != NAMESPACE_DELETED:
                if result != NAMESPACE_HAS_SCHEDULES:
                    async for step in self._change_range(request.namespace, purge, context, call):
                        yield _Step(step.changed, _FROM_START)
                yield _Step(0, _FROM_START)

        run = _BulkRun(context, allow_partial=request.allow_partial)
        try:
            is_partial = bool(await run.take_steps(delete_in_steps()))
        finally:
            if run.is_out_of_time:
                now_s = time.monotonic()
                self._hold_checks = {name: one for name, one in self._hold_checks.items() if one[1] > now_s}
                self._hold_checks[request.namespace] = checked_to, now_s + _HOLD_CHECK_TTL_S
            self._metrics.record_removed("DeleteNamespace", request.namespace, run.count)
        return pb.DeleteNamespaceResponse(tasks=run.count, is_partial=is_partial)

    async def _change_range(
        self, namespace: str, change: RangeChange, context: Context, call: bytes
    ) -> AsyncIterator[_Step]:
        """Change the tasks in a range of keys, and yield the result of each log command.

        Each command processes a limited number of tasks.
        """
        task_key: bytes | None = change.from_key
        if change.states == {State.DEAD} and not change.suffixes:
            await self._forwarding.catch_up(context)  # The local state decides which tasks are skipped.
        while task_key and (task_key := await self._skip_unselected(namespace, change, task_key)):
            async with self._turns.take(namespace):
                limit = self._open_reader().count_fitting(task_key, change.to_key, BULK_STEP_ITEMS)
                step = replace(change, from_key=task_key, limit=limit)
                result = await self._forwarding.execute_change(
                    partial(self._commands.change_tasks, step), context, call
                )
            outcome = range_outcome(result)
            task_key = outcome.next_key
            yield _Step(outcome.changed, format_key_id(task_key) if task_key else "")

    async def _skip_unselected(self, namespace: str, change: RangeChange, task_key: bytes) -> bytes | None:
        """Return the key from ``task_key`` on at which the next command must start, or None at the end."""
        if change.suffixes:
            at = bisect_left(change.suffixes, suffix_of(task_key))
            return namespace_of_task(task_key) + change.suffixes[at] if at < len(change.suffixes) else None
        dead = await self._search.find_dead(namespace, change.states)
        return dead.skip_others(task_key, change.to_key) if dead else task_key

    async def _change_by_ids(
        self,
        request: pb.ChangeTasksRequest,
        kind: RangeKind,
        states: frozenset[State],
        context: Context,
        call: bytes,
    ) -> AsyncIterator[_Step]:
        """Change the tasks that ``task_ids`` or ``metadata`` selects, or only count them in a dry run.

        Each task is addressed by its ID, which a move preserves. The state machine checks the selection again
        if it can, because a change that depends on the etag may never succeed for a busy task.
        """
        wanted, change_kind = parse_filter(request), CHANGE_OF_RANGE[kind]
        shared = TaskChange(
            b"",
            change_kind,
            discard_steps=request.discard_steps,
            force=request.force,
            states=states,
            required_metadata=wanted.metadata,
        )
        needs_etag = bool(wanted.task_name or wanted.error_fingerprint)

        def is_selected(task: Task) -> bool:
            return task.state in states and wanted.matches(task)

        async def change_one(task: Task) -> bool:
            if request.dry_run:
                return True
            change = replace(
                shared, id_key=id_key(task.namespace, task.id), etag=task.etag if needs_etag else ""
            )
            problem = await self._change_selected(task, change, is_selected, context, call)
            if problem is ChangeProblem.WRONG_ETAG:
                raise CallError(
                    StatusCode.FAILED_PRECONDITION,
                    f"cannot change task {task.id}, because other writes keep intervening. Repeat the call, "
                    "or omit task_name and error_fingerprint",
                    reason="WRONG_ETAG",
                )
            return problem is None

        await self._forwarding.catch_up(context)
        async for ids, page_token, min_part in self._find_ids(request, states):
            for at in range(_read_offset(request), len(ids) or 1, _IDS_PER_STEP):
                chunk = ids[at : at + _IDS_PER_STEP]
                found = [
                    self._open_reader().get(request.namespace, task_id, with_payload=False)
                    async for task_id in TimeSliced(chunk)
                ]
                tasks = [task for task in found if task is not None and is_selected(task)]
                outcomes = await self._change_each(tasks, change_one)
                error = next((item for item in outcomes if isinstance(item, BaseException)), None)
                end, position = at + len(chunk), page_token
                if end < len(ids):
                    position = format_id(_OFFSET_TOKEN_US, end) if _is_ordered(request) else chunk[-1]
                yield _Step(outcomes.count(True), "" if error else position, end < min_part)
                if error is not None:
                    raise error

    async def _find_ids(
        self, request: pb.ChangeTasksRequest, states: frozenset[State]
    ) -> AsyncIterator[_FoundIds]:
        """Yield the IDs that a request may select, in groups.

        The IDs ascend, unless the request `_is_ordered`.
        """
        after, wanted = request.page_token, parse_filter(request)
        if _is_ordered(request):
            yield _FoundIds(list(dict.fromkeys(map(str.upper, request.task_ids))))
            return
        if request.task_ids:
            yield _FoundIds(sorted(one for one in set(map(str.upper, request.task_ids)) if one > after))
            return
        if candidates := await self._search.find_values(request.namespace, wanted.metadata.values()):
            ids = [task_id async for task_id in TimeSliced(candidates.read_ids()) if task_id > after]
            min_part = len(candidates.task_keys) // _MAX_LOOKUPS
            del candidates  # Its snapshot would pin deleted data for the rest of the call.
            yield _FoundIds(sorted(ids), min_part=min_part)
            return
        while True:
            ids, after = self._open_reader().search_ids(request.namespace, after, states, wanted)
            yield _FoundIds(ids, after)
            if not after:
                return

    async def _change_pages(
        self,
        request: pb.ChangeTasksRequest,
        kind: RangeKind,
        states: frozenset[State],
        context: Context,
        call: bytes,
    ) -> AsyncIterator[_Step]:
        """Change the tasks that match a request's filter one page at a time, or count them in a dry run."""
        bounds, wanted, after = time_range(request), parse_filter(request), request.page_token or None
        if not request.dry_run:
            await self._forwarding.catch_up(context)
        while True:
            candidates = await self._search.find_dead(request.namespace, states)
            page = self._open_reader().page(
                request.namespace,
                *bounds,
                limit=500,
                after=after,
                states=states,
                wanted=wanted,
                candidates=candidates,
                with_payload=False,
            )
            if page.tasks and not request.dry_run:
                keys = [task.task_key for task in page.tasks]
                suffixes = [suffix_of(key) for key in keys]
                change = RangeChange(
                    keys[0],
                    key_after(keys[-1]),
                    kind,
                    states,
                    suffixes=suffixes,
                    discard_steps=request.discard_steps,
                    force=request.force,
                )
                async for step in self._change_range(request.namespace, change, context, call):
                    yield _Step(step.changed, "")
            yield _Step(len(page.tasks) if request.dry_run else 0, page.after or "")
            if (after := page.after) is None:
                return

    def _check_hook_space(self, namespace: str) -> None:
        """Require disk space to redrive a dead task with a hook, because its next death is never rejected."""
        settings = self._open_reader().settings(namespace)
        if settings is not None and settings.on_dead:
            self._reports.check_disk_space()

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
            case ChangeProblem.PAST_EXPIRY:
                return invalid(
                    "expire_at",
                    "the task would expire before it could run, so it was not changed. To set a later "
                    'expire_at, create the task again with its unique key and on_existing="replace", or '
                    "cancel it and create another one",
                )
            case ChangeProblem.CONFLICT:
                return request_id_reused()
            case _:
                assert_never(problem)


def _is_ordered(request: pb.ChangeTasksRequest) -> bool:
    """Return True if a request removes a list of tasks, whose order the caller has chosen."""
    return bool(request.task_ids) and request.change in ("cancel", "purge") and not request.dry_run


def _read_offset(request: pb.ChangeTasksRequest) -> int:
    """Return how many IDs of an ordered request are done. A token of z4 0.8.0 refers to another order."""
    time_us, offset = parse_id(request.page_token or _NO_TASK_ID)
    return offset if _is_ordered(request) and time_us == _OFFSET_TOKEN_US else 0


async def _check_selection(request: pb.ChangeTasksRequest) -> None:
    """Check that a request selects its tasks in exactly one way.

    Protobuf cannot distinguish an empty list from an absent one. If no selection meant all tasks, a program
    that found no IDs would change the whole namespace.

    Raises:
        CallError: If the request has none, or several, of ``task_ids``, ``metadata``, a time range and
            ``all_tasks``. Only ``task_ids`` and ``metadata`` can be combined.
        InvalidTask: If an ID is malformed.
    """
    has_range = request.HasField("from") or request.HasField("to")
    if request.metadata and (request.all_tasks or has_range):
        raise invalid("metadata", "cannot be combined with all_tasks, from or to")
    if request.all_tasks and (request.task_ids or has_range):
        raise invalid("all_tasks", "cannot be combined with task_ids, from or to")
    if request.task_ids and has_range:
        raise invalid(
            "task_ids", "cannot be combined with from or to. Specify either task IDs or a time range"
        )
    if not (request.all_tasks or request.task_ids or request.metadata or has_range):
        raise invalid(
            "task_ids",
            "is empty and there is no metadata or time range, so no task was changed. To select all tasks, "
            "set all_tasks",
        )
    for position, task_id in enumerate(request.task_ids, 1):
        if position % BULK_STEP_ITEMS == 0:
            await asyncio.sleep(0)
        id_key(request.namespace, task_id)


def _check_flags(request: pb.ChangeTaskRequest | pb.ChangeTasksRequest, kind: ChangeKind) -> None:
    if request.discard_steps and kind is not ChangeKind.REDRIVE:
        raise invalid("discard_steps", "applies only to a redrive")
    if request.force and kind is not ChangeKind.REMOVE:
        raise invalid("force", "applies only to a deletion")


def _build_held_error(held: TaskHeld, prefix: str = "") -> CallError:
    return CallError(StatusCode.FAILED_PRECONDITION, f"{prefix}{held}", reason="TASK_HELD", field="force")


def _change(request: pb.ChangeTaskRequest) -> TaskChange:
    """Convert a request to a `TaskChange`.

    Raises:
        CallError: INVALID_ARGUMENT if the change is missing.
        InvalidTask: If a field is invalid.
    """
    name = request.WhichOneof("change")
    if name is None:
        raise invalid("change", f"is required and must be one of {', '.join(_KINDS)}")
    kind = _KINDS[name]
    _check_flags(request, kind)
    update = request.update
    return TaskChange(
        id_key(request.namespace, _NO_TASK_ID if request.unique_key else request.task_id),
        kind,
        request.etag,
        timestamp_us(request.reschedule),
        dict(update.metadata.pairs) if update.HasField("metadata") else None,
        update.payload if update.HasField("payload") else None,
        request.unique_key.encode(),
        request.discard_steps,
        request.force,
    )
