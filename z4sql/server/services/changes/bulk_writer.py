"""Proposes the commands of a bulk change, for a range of keys or for one task at a time."""

import asyncio
from bisect import bisect_left
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.methods import Context, require_open
from z4sql.server.services.changes.bulk_run import Step
from z4sql.server.services.context import ServiceContext
from z4sql.server.services.task_search import TaskSearch
from z4sql.tasks.commands.costs import BULK_STEP_ITEMS
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.keys import format_key_id, namespace_of_task, suffix_of
from z4sql.tasks.formats.model import Task
from z4sql.tasks.formats.record import State
from z4sql.tasks.reading.reader import TaskReader
from z4sql.tasks.transitions.changes import (
    ChangeProblem,
    RangeChange,
    TaskChange,
    change_outcome,
    range_outcome,
)

IDS_PER_STEP: Final = BULK_STEP_ITEMS // 2
"""The number of tasks in a step that uses a separate command for each."""
_MAX_ATTEMPTS: Final = 10
"""How often a change that depends on a task's etag is attempted while other writes intervene."""


class ChangedTasks(NamedTuple):
    """The result of changing several tasks with a command for each."""

    changed: int
    error: BaseException | None
    """The first error, which the caller must raise after it has reported `changed`."""


class BulkWriter:
    """Reads and changes tasks on behalf of one call.

    Args:
        services: The components of this peer.
        search: Finds the dead tasks of a range.
        context: The context of the call.
        call_id: The value that merges the commands of a bulk change into one row of the history.
    """

    def __init__(
        self, services: ServiceContext, search: TaskSearch, context: Context, call_id: bytes
    ) -> None:
        self._state = services.state
        self._forwarding = services.forwarding
        self._turns = services.bulk_turns
        self._commands = LifecycleCommands(services.builder)
        self._search = search
        self._context = context
        self._call_id = call_id

    def open_reader(self) -> TaskReader:
        """Return the current reader. Call this again after waiting, because the state may be replaced."""
        return require_open(self._state.reader())

    async def catch_up(self) -> None:
        """Wait until the local state contains the writes that were confirmed before the call."""
        await self._forwarding.catch_up(self._context)

    async def execute(self, build_command: Callable[[], bytes]) -> bytes:
        """Commit a command as a part of this bulk change, and return its result."""
        return await self._forwarding.execute_change(build_command, self._context, self._call_id)

    async def change_range(self, namespace: str, change: RangeChange) -> AsyncIterator[Step]:
        """Change the tasks in a range of keys, and yield the result of each log command.

        Each command processes a limited number of tasks.
        """
        if change.states == {State.DEAD} and not change.suffixes:
            await self.catch_up()  # The local state decides which tasks are skipped.

        next_key: bytes | None = change.from_key
        while next_key:
            from_key = await self._skip_unselected(namespace, change, next_key)
            if not from_key:
                return

            async with self._turns.take(namespace):
                limit = self.open_reader().count_fitting(from_key, change.to_key, BULK_STEP_ITEMS)
                part = replace(change, from_key=from_key, limit=limit)
                result = await self.execute(partial(self._commands.change_tasks, part))

            outcome = range_outcome(result)
            next_key = outcome.next_key
            page_token = format_key_id(next_key) if next_key else ""
            yield Step(outcome.changed, page_token)

    async def _skip_unselected(self, namespace: str, change: RangeChange, task_key: bytes) -> bytes | None:
        """Return the key from ``task_key`` on at which the next command must start, or None at the end."""
        if change.suffixes:
            index = bisect_left(change.suffixes, suffix_of(task_key))
            if index == len(change.suffixes):
                return None
            return namespace_of_task(task_key) + change.suffixes[index]

        dead_tasks = await self._search.find_dead(namespace, change.states)
        if not dead_tasks:
            return task_key
        return dead_tasks.skip_others(task_key, change.to_key)

    async def change_each(
        self, tasks: Sequence[Task], change: Callable[[Task], Awaitable[bool]]
    ) -> ChangedTasks:
        """Call `change`, which returns whether it has changed the task, for each of `tasks`.

        The tasks that fit one step of bulk work are changed concurrently. No step follows one with an error.
        """
        changed = 0
        remaining = tasks
        while remaining:
            turn = self._turns.take(tasks[0].namespace) if len(tasks) > 1 else nullcontext()
            async with turn:
                try:
                    weights = self.open_reader().fill_step(
                        [task.task_key for task in remaining], IDS_PER_STEP
                    )
                except CallError as error:
                    return ChangedTasks(changed, error)

                fitting = remaining[: len(weights)]
                outcomes = await asyncio.gather(*map(change, fitting), return_exceptions=True)

            changed += outcomes.count(True)
            for outcome in outcomes:
                if isinstance(outcome, BaseException):
                    return ChangedTasks(changed, outcome)
            remaining = remaining[len(fitting) :]

        return ChangedTasks(changed, None)

    async def change_if_selected(
        self, task: Task, change: TaskChange, is_selected: Callable[[Task], bool]
    ) -> ChangeProblem | None:
        """Apply a change. If its etag is outdated and the task is still selected, retry with the new one.

        Returns:
            None if the task was changed, and WRONG_ETAG if another write intervened in every attempt.
        """
        for _ in range(_MAX_ATTEMPTS):
            result = await self.execute(partial(self._commands.change_task, change))
            problem = change_outcome(result).problem
            if problem is not ChangeProblem.WRONG_ETAG:
                return problem

            current = self.open_reader().get(task.namespace, task.id, with_payload=False)
            if current is None or not is_selected(current):
                return ChangeProblem.NOT_FOUND
            change = replace(change, etag=current.etag)

        return ChangeProblem.WRONG_ETAG
