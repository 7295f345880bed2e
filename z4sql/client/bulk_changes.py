"""Sends the requests of a bulk change, in an order that never unblocks a task that a removal selects.

Canceling or deleting a task unblocks the tasks that wait for it, and a worker could start them before their
own removal arrives. A removal therefore has three stages: the tasks that wait for other selected tasks, the
remaining scheduled tasks, and finally the leased ones, which hold concurrency slots.

The console follows the same order in ``planCalls`` of ``bulk_actions.js``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import replace
from datetime import datetime
from graphlib import CycleError, TopologicalSorter
from itertools import groupby
from typing import Final, NamedTuple

from google.protobuf.message import Message

from z4sql.client.connections.connection import BulkCall, ClusterConnection, R
from z4sql.client.errors import InvalidArgument, NotFound
from z4sql.model import Task
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import MAX_CHANGED_IDS
from z4sql.proto.rpcs import Rpc

_SEQUENCE_CHARACTERS: Final = 12
_IDS_PER_PAGE: Final = 50
"""The number of tasks that can be read by ID for about the cost of one page of a listing."""
_FEW_IDS: Final = 10
"""The number of IDs that are read individually, without trying a further page."""
_FILTERS: Final = ("namespace", "from", "to", "metadata", "task_name", "error_fingerprint")


def read_sequence(task_id: str) -> int:
    """Return the end of a task's ID as a 64-bit number, which is unique and grows with the creation time."""
    return int(task_id[-_SEQUENCE_CHARACTERS:], 36)


class _Waiter(NamedTuple):
    """A task that waits in a group or for a batch. Instances sort in the order of a group."""

    position: tuple[datetime, int]
    namespace: str
    id: str


class RemovalOrder:
    """Collects the tasks that a cancellation or a purge selects, and decides which of them must go first."""

    def __init__(self) -> None:
        self.leased_ids: set[str] = set()
        self._groups = defaultdict[str, list[_Waiter]](list)
        """The tasks by the name of their group. Groups with and without a scope can block each other."""
        self._callbacks = TopologicalSorter[_Waiter | tuple[str, str]]()

    def add(self, task: Task) -> None:
        """Record a selected task, unless it neither waits for other tasks nor runs."""
        waiter = _Waiter((task.deliver_at, read_sequence(task.id)), task.namespace, task.id)
        if task.state == "leased":
            self.leased_ids.add(task.id)
        elif task.state == "scheduled" and task.after_batch and task.batch_result is None:
            # A callback can be a member of another batch, whose callbacks must be removed before it.
            self._callbacks.add(waiter, (task.scope or task.namespace, task.batch))
            self._callbacks.add((task.scope or task.namespace, task.after_batch), waiter)
        elif task.state == "scheduled" and task.group:
            self._groups[task.group].append(waiter)

    def plan(self) -> list[tuple[str, list[str]]]:
        """Return the tasks that may wait for other selected tasks, in order, as namespaces with their IDs."""
        callbacks = list[_Waiter]()
        with suppress(CycleError):  # Batches that wait for each other have no safe order.
            self._callbacks.prepare()
        while ready := self._callbacks.get_ready():
            callbacks += sorted(
                (one for one in ready if isinstance(one, _Waiter)), key=lambda one: one.namespace
            )
            self._callbacks.done(*ready)
        # The first task of a group waits for no other scheduled task, so it needs no separate request.
        groups = [sorted(group)[:0:-1] for group in self._groups.values()]
        return _combine([callbacks]) + _combine(groups)


def _combine(sequences: list[list[_Waiter]]) -> list[tuple[str, list[str]]]:
    """Merge independent sequences into few lists of one namespace each, preserving the order of each."""
    rounds = defaultdict[tuple[int, str], list[str]](list)
    for sequence in sequences:
        for number, (namespace, run) in enumerate(groupby(sequence, lambda one: one.namespace)):
            rounds[number, namespace] += (one.id for one in run)
    return [(namespace, ids) for (_, namespace), ids in sorted(rounds.items())]


def plan_redrive(tasks: Iterable[Task]) -> list[str]:
    """Return the IDs of the finished tasks that must be redriven after all others, in order.

    This is the reverse of a removal, so each task follows the tasks for which it will wait. If several tasks
    have the same unique key, the first one remains the first, so that it gets the key.
    """
    order, keys, duplicates = RemovalOrder(), set[tuple[str, str]](), list[str]()
    for task in tasks:
        if task.unique_key and (task.namespace, task.unique_key) in keys:
            duplicates.append(task.id)
        else:
            keys.add((task.namespace, task.unique_key))
            order.add(replace(task, state="scheduled"))
    return [task_id for _, ids in reversed(order.plan()) for task_id in reversed(ids)] + duplicates


def select_ids(ids_by_namespace: Iterable[tuple[str, list[str]]]) -> list[pb.ChangeTasksRequest]:
    """Return a selection for each list of IDs, or several if it has more IDs than a request can hold."""
    return [
        pb.ChangeTasksRequest(namespace=namespace, task_ids=ids[start : start + MAX_CHANGED_IDS])
        for namespace, ids in ids_by_namespace
        for start in range(0, len(ids), MAX_CHANGED_IDS)
    ]


def _join_by_namespace(selections: Iterable[pb.ChangeTasksRequest]) -> Iterable[pb.ChangeTasksRequest]:
    """Undo the division of `select_ids`, so that each namespace is listed only once."""
    joined = defaultdict[str, pb.ChangeTasksRequest](pb.ChangeTasksRequest)
    for selection in selections:
        joined[selection.namespace].MergeFrom(selection)
    return joined.values()


class BulkChanger:
    """Applies the change and the filters of `request` to several selections, and counts in `bulk`."""

    def __init__(self, connection: ClusterConnection, bulk: BulkCall, request: pb.ChangeTasksRequest) -> None:
        self._connection, self._bulk, self._request = connection, bulk, request

    async def apply(self, selections: Sequence[pb.ChangeTasksRequest]) -> None:
        """Change the tasks of all selections. Each has a namespace or inherits that of the request."""
        is_removal = self._request.change in ("cancel", "purge") and not self._request.dry_run
        if is_removal and "scheduled" in (self._request.states or ["scheduled"]):
            order = RemovalOrder()
            for selection in _join_by_namespace(selections):
                async for message in self._find_order_sensitive(self._merge(selection)):
                    order.add(Task._from_message(message))
            for selection in select_ids(order.plan()):
                await self._remove_waiters(self._merge(selection, states=["scheduled"]))
            for selection in selections if order.leased_ids else ():
                await self._send(self._merge(selection, states=["scheduled"]))
        for selection in selections:
            await self._send(self._merge(selection))

    def _merge(self, selection: pb.ChangeTasksRequest, states: Sequence[str] = ()) -> pb.ChangeTasksRequest:
        request = copy(self._request)
        request.MergeFrom(selection)
        request.states[:] = states or self._request.states
        return request

    async def _find_order_sensitive(self, change: pb.ChangeTasksRequest) -> AsyncIterator[pb.Task]:
        """Yield the selected tasks that wait in a group or for a batch, or hold a slot, and maybe others."""
        filters = {field.name: value for field, value in change.ListFields() if field.name in _FILTERS}
        request = pb.ListTasksRequest(**filters, order_sensitive=True, page_size=1_000, linearizable=True)
        request.states[:] = [one for one in ("scheduled", "leased") if one in (change.states or [one])]
        unseen = set(map(str.upper, change.task_ids))
        # A listing is abandoned when it has cost about as much as reading each task by its ID.
        budget = len(unseen)
        while not change.task_ids or (budget > 0 and len(unseen) > _FEW_IDS):
            page = await self._call(Rpc.LIST_TASKS, request, pb.ListTasksResponse)
            for task in page.tasks:
                if not change.task_ids or task.id in unseen:
                    unseen.discard(task.id)
                    yield task
            request.page_token = page.next_page_token
            if not request.page_token:
                return
            budget -= _IDS_PER_PAGE
        for task_id in unseen:
            with suppress(InvalidArgument, NotFound):
                one = pb.GetTaskRequest(namespace=change.namespace, task_id=task_id, linearizable=True)
                yield await self._call(Rpc.GET_TASK, one, pb.Task)

    async def _remove_waiters(self, request: pb.ChangeTasksRequest) -> None:
        request.ClearField("from")
        request.ClearField("to")
        try:
            await self._send(request)
        except InvalidArgument as error:
            if error.field != "metadata":
                raise
            request.ClearField("metadata")  # A leader of z4 0.8.0 cannot check the metadata of IDs again.
            await self._send(request)

    async def _send(self, request: pb.ChangeTasksRequest) -> None:
        while True:
            response = await self._call(Rpc.CHANGE_TASKS, request, pb.ChangeTasksResponse)
            self._bulk.count += response.changed
            request.page_token = response.next_page_token
            if not request.page_token:
                return

    async def _call(self, rpc: Rpc, request: Message, response: type[R]) -> R:
        with self._bulk.next_part() as timeout_s:
            return await self._connection.call(rpc, request, response, timeout_s)
