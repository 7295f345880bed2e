"""Changes the tasks that a command line names by their IDs, in a safe order and with few calls."""

import argparse
import uuid
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from typing import Final

from google.protobuf.message import Message

from z4sql.cli.base.connection import TIMEOUT_S, get_connection
from z4sql.cli.base.parser import is_task_id
from z4sql.client import AccessDenied, InvalidArgument, NotFound, PreconditionFailed, Task, Z4Error
from z4sql.client.bulk_changes import RemovalOrder, plan_redrive, read_selection
from z4sql.client.connections.http_connection import run_blocking
from z4sql.client.model import build_message
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import CHANGEABLE_STATES, MAX_FURTHER_TASKS
from z4sql.proto.rpcs import Rpc

_REMOVALS: Final = ("cancel", "remove")

Reference = tuple[str, str]
"""The namespace and the ID of a task."""


def change_each(
    options: argparse.Namespace, change: pb.ChangeTaskRequest, references: list[Reference]
) -> Iterator[tuple[Reference, Task | Z4Error]]:
    """Apply `change` to each task, and yield the changed task, or the error that concerns only that task.

    A call also carries the following tasks. Any that its response does not confirm is sent again by itself,
    with the same request ID, so each result is the peer's own response about that task.
    """
    references = _sort(options, change, references)
    request_ids = [uuid.uuid4().hex for _ in references]

    confirmed: dict[Reference, pb.Task] = {}
    first_unsent = 0
    for position, reference in enumerate(references):
        if message := confirmed.pop(_normalize(reference), None):
            yield reference, Task._from_message(message)
            continue

        # A task that is sent again goes alone, or later tasks could overtake the next unconfirmed one.
        further = range(0)
        if position >= first_unsent and not change.etag:
            further = _find_further(references, position)

        namespace, task_id = reference
        try:
            request = copy(change)
            request.MergeFrom(build_message(pb.ChangeTaskRequest, namespace=namespace, task_id=task_id))
            request.request_id = request_ids[position]
            for index in further:
                _, further_id = references[index]
                request.further_tasks.add(task_id=further_id, request_id=request_ids[index])
            response = run_blocking(_call(options, Rpc.CHANGE_TASK, request, pb.ChangeTaskResponse))
        except (InvalidArgument, NotFound, PreconditionFailed) as problem:
            yield reference, problem
            continue
        except Z4Error:
            # The command stops, but it must still report the later tasks that it has changed.
            for later, message in confirmed.items():
                yield later, Task._from_message(message)
            raise

        if further:
            first_unsent = further.stop
            confirmed = {(namespace, task.id): task for task in response.further_tasks}
        yield reference, Task._from_message(response.task)


async def _call[R: Message](options: argparse.Namespace, rpc: Rpc, request: Message, response: type[R]) -> R:
    return await get_connection(options).call(rpc, request, response, options.timeout_s or TIMEOUT_S)


def _find_further(references: Sequence[Reference], position: int) -> range:
    """Return the positions of the tasks that can share the call of the task at `position`."""
    first_namespace, _ = references[position]
    seen = {_normalize(references[position])}

    start = position + 1
    for reference in references[start : start + MAX_FURTHER_TASKS]:
        # A malformed ID could fail the whole call, and a response cannot distinguish a repeated one.
        namespace, task_id = reference
        if namespace != first_namespace or not is_task_id(task_id) or _normalize(reference) in seen:
            break
        seen.add(_normalize(reference))
    return range(start, position + len(seen))


def _normalize(reference: Reference) -> Reference:
    """Return `reference` with its ID in uppercase, as the server returns it."""
    namespace, task_id = reference
    return namespace, task_id.upper()


def _sort(
    options: argparse.Namespace, change: pb.ChangeTaskRequest, references: list[Reference]
) -> list[Reference]:
    """Sort tasks so that changing one lets none start that should wait."""
    kind = change.WhichOneof("change")
    if len(references) == 1 or kind not in (*_REMOVALS, "redrive"):
        return references

    try:
        if kind in _REMOVALS:
            ranks = _rank_for_removal(_read(options, references, CHANGEABLE_STATES["cancel"]))
        else:
            # References that are not in the plan come first (rank 0).
            ids = plan_redrive(_read(options, references, CHANGEABLE_STATES["redrive"]))
            ranks = {task_id: rank for rank, task_id in enumerate(ids, start=1)}
    except AccessDenied:
        # Without the role `read`, only the IDs are known. They sort by the original due time.
        return sorted(references, key=_get_id, reverse=True) if kind in _REMOVALS else references

    return sorted(references, key=lambda reference: ranks.get(_get_id(reference), 0))


def _get_id(reference: Reference) -> str:
    _, task_id = _normalize(reference)
    return task_id


def _rank_for_removal(tasks: Sequence[Task]) -> dict[str, int]:
    """Return sort keys by task ID, so that canceling or deleting one task unblocks none that follows."""
    order = RemovalOrder()
    for task in tasks:
        order.add(task)

    # Tasks that may wait for other selected tasks come first, in the planned order (negative ranks).
    # Leased tasks come last (rank 1), and all other references in between (rank 0).
    waiting_ids = [task_id for _, ids in order.plan() for task_id in ids]
    ranks = {task_id: rank for rank, task_id in enumerate(waiting_ids, start=-len(waiting_ids))}
    return ranks | dict.fromkeys(order.leased_ids, 1)


def _read(options: argparse.Namespace, references: list[Reference], states: Sequence[str]) -> list[Task]:
    """Return the distinct tasks of `references` that are in `states`, in that order."""
    ids_by_namespace = defaultdict[str, list[str]](list)
    for namespace, task_id in references:
        if is_task_id(task_id):
            ids_by_namespace[namespace].append(task_id)

    found: dict[Reference, Task] = {}
    for namespace, task_ids in ids_by_namespace.items():
        # The change of each task reports an invalid namespace.
        with suppress(InvalidArgument):
            found |= {(namespace, task.id): task for task in read_tasks(options, namespace, task_ids, states)}

    distinct = dict.fromkeys(map(_normalize, references))
    return [found[reference] for reference in distinct if reference in found]


def read_tasks(
    options: argparse.Namespace,
    namespace: str,
    task_ids: Sequence[str],
    states: Sequence[str],
    *,
    with_payload: bool = False,
    allow_stale: bool = False,
) -> Iterator[Task]:
    """Yield those of `task_ids`, which must not be empty, that exist and are in `states`.

    If the IDs are in the order of a listing, the tasks have the same order.
    """
    request = build_message(pb.ListTasksRequest, namespace=namespace, states=states)
    request.with_payload = with_payload
    request.allow_stale = allow_stale
    messages = read_selection(partial(_call, options), request, task_ids)

    async def read_next() -> pb.Task | None:
        return await anext(messages, None)

    while (message := run_blocking(read_next())) is not None:
        if message.state in states:
            yield Task._from_message(message)
