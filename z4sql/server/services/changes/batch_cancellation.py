"""The steps of CancelBatch, which searches for the tasks of a batch and cancels them one by one."""

from collections import deque
from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple

from z4sql.patterns import is_pattern, matches_pattern
from z4sql.proto import z4_pb2 as pb
from z4sql.server.services.changes.bulk_run import FROM_START, Step
from z4sql.server.services.changes.bulk_writer import IDS_PER_STEP, BulkWriter
from z4sql.server.services.task_search import TaskSearch
from z4sql.tasks.formats.keys import suffix_of
from z4sql.tasks.formats.model import Task, id_key
from z4sql.tasks.formats.record import FINISHED, FLAG_IN_BATCH, State
from z4sql.tasks.tables.namespaces import NamespaceSettings
from z4sql.tasks.transitions.changes import ChangeKind, TaskChange


class _Deferred(NamedTuple):
    """A task whose cancellation could start another one. Such tasks are canceled in descending order."""

    is_not_leased: bool
    suffix: bytes
    task_key: bytes


class BatchCancellation:
    """Cancels either the unfinished members of a batch or the callbacks that wait for it.

    Args:
        writer: Reads and changes the tasks.
        search: Narrows the search through the index.
        request: The namespace or pattern, and the name of the batch.
        scope: The pattern if the batch spans several namespaces, or else an empty string.
        lane_name: The name of the lane that counts the batch's tasks.
        flag: `FLAG_IN_BATCH` to cancel the members, or `FLAG_AWAITS_BATCH` to cancel the callbacks.
    """

    def __init__(
        self,
        writer: BulkWriter,
        search: TaskSearch,
        request: pb.CancelBatchRequest,
        *,
        scope: str,
        lane_name: bytes,
        flag: int,
    ) -> None:
        self._writer = writer
        self._search = search
        self._namespace = request.namespace
        self._batch = request.batch
        self._scope = scope
        self._lane_name = lane_name
        self._flag = flag

    async def cancel_all(self) -> AsyncIterator[Step]:
        """Cancel tasks until the batch has none left. A repeated search finds those that were added."""
        while self._count_left():
            async for tasks in self._search_in_order():
                changed, error = await self._writer.change_each(tasks, self._cancel)
                yield Step(changed, FROM_START)

                if error is not None:
                    raise error
                if not self._count_left():
                    return

    async def _cancel(self, task: Task) -> bool:
        # A task that has just started would otherwise run until the search has read every other task.
        change = TaskChange(id_key(task.namespace, task.id), ChangeKind.CANCEL, task.etag)
        problem = await self._writer.change_if_selected(task, change, self._is_selected)
        return not problem

    def _count_left(self) -> int:
        lane = self._writer.open_reader().lane(self._namespace, self._lane_name)
        assert lane.progress is not None

        if self._flag == FLAG_IN_BATCH:
            return lane.progress.unfinished
        return lane.waiting

    def _is_selected(self, task: Task) -> bool:
        if task.scope != self._scope or task.state in FINISHED:
            return False

        if self._flag == FLAG_IN_BATCH:
            return task.batch == self._batch
        return task.after_batch == self._batch and task.batch_result is None

    async def _search_in_order(self) -> AsyncIterator[list[Task]]:
        """Yield the selected tasks of `_search_flagged`, so that canceling one unblocks none that follows.

        Members that are in a group or hold a concurrency slot follow all others. They are sorted from the
        latest to the earliest, with the leased ones last.
        """
        deferred: list[_Deferred] = []
        async for found in self._search_flagged():
            independent: list[Task] = []
            for task in filter(self._is_selected, found):
                if self._can_unblock(task):
                    is_not_leased = task.state is not State.LEASED
                    deferred.append(_Deferred(is_not_leased, suffix_of(task.task_key), task.task_key))
                else:
                    independent.append(task)
            yield independent

            if self._has_found_all(deferred):
                break

        deferred.sort(reverse=True)
        for start in range(0, len(deferred), IDS_PER_STEP):
            yield self._read_selected(deferred[start : start + IDS_PER_STEP])

    def _can_unblock(self, task: Task) -> bool:
        """Return True if canceling `task` may let another task start."""
        if task.state is not State.LEASED:
            return bool(task.group) and self._flag == FLAG_IN_BATCH

        settings = self._writer.open_reader().settings(task.namespace) or NamespaceSettings()
        return bool(task.group or task.limit_key) or settings.max_concurrency is not None

    def _has_found_all(self, deferred: Sequence[_Deferred]) -> bool:
        """Return True if `deferred` is known to contain every task that is left to cancel."""
        left_count = self._count_left()
        if not left_count <= len(deferred) <= IDS_PER_STEP:
            return False

        # Some may have finished since they were found. Reading them again costs at most one step.
        return left_count <= len(self._read_selected(deferred))

    def _read_selected(self, deferred: Sequence[_Deferred]) -> list[Task]:
        """Read the current state of deferred tasks, and return those that must still be canceled."""
        reader = self._writer.open_reader()
        current = (reader.task_at(item.task_key, with_payload=False) for item in deferred)
        return [task for task in current if task is not None and self._is_selected(task)]

    async def _search_flagged(self) -> AsyncIterator[list[Task]]:
        """Yield the unfinished tasks with the flag in the namespace or pattern, in steps of bounded cost.

        The namespaces take turns and start with their latest tasks, so a recent batch is found early.
        If possible, the search index excludes the tasks that are unrelated to the batch.
        """
        # Each search is a namespace and the position in it, which is empty at the start.
        searches = deque[tuple[str, bytes]]()
        if is_pattern(self._namespace):
            last_name = ""
            while names := self._writer.open_reader().namespace_names(last_name, IDS_PER_STEP):
                searches.extend((name, b"") for name in names if matches_pattern(name, self._namespace))
                last_name = names[-1]
                yield []
        else:
            searches.append((self._namespace, b""))

        indexed_keys: dict[str, Sequence[bytes]] = {}
        while searches:
            name, position = searches.popleft()
            counts = self._writer.open_reader().counts(name)
            if not (counts[State.SCHEDULED] or counts[State.LEASED]):
                yield []
                continue

            if not position:
                candidates = await self._search.find_values(name, [self._batch])
                if candidates:
                    indexed_keys[name] = candidates.task_keys
                del candidates  # Its snapshot would pin deleted data for the rest of the call.

            reader = self._writer.open_reader()
            tasks, position = reader.find_flagged(
                name, self._flag, position, IDS_PER_STEP, indexed_keys.get(name)
            )
            if position:
                searches.append((name, position))
            yield tasks
