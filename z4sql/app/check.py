"""``z4-worker --check``: reports the unfinished tasks and the schedules that an application cannot run."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from google.protobuf.message import Message

from z4sql.app.application import App
from z4sql.app.invocation import Invoker
from z4sql.client import Client, NotFound, Task
from z4sql.client.bulk_changes import read_selection
from z4sql.client.connections.http_connection import run_blocking
from z4sql.patterns import is_pattern, matches_pattern
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.failures import compute_fingerprint
from z4sql.proto.rpcs import Rpc
from z4sql.times import format_count

_UNFINISHED: Final = ("scheduled", "leased")
_TIMEOUT_S: Final = 30.0
_MAX_CAUSES: Final = 100
"""The number of causes that are distinguished in one namespace, because an error can quote a value."""
_NO_FUNCTION: Final = "no function has this name"


@dataclass(slots=True)
class _Problem:
    """The tasks or the schedules of one namespace that cannot run for the same cause."""

    noun: str
    error: str
    example: str
    count: int = 0


def check_app(app: App, only: Sequence[str] = ()) -> bool:
    """Print the work in the cluster that `app` cannot run.

    Args:
        app: The application.
        only: The functions whose tasks are decoded (default: all).

    Returns:
        True if there is none.

    Raises:
        TypeError: An annotation is invalid, so that a worker would not start.
        ValueError: A key is missing, or a name in `only` is unknown.
        Z4Error: The tasks cannot be read.
    """
    served = {name for pool in app._group_into_pools(only, processes=False).values() for name in pool}
    client = app.client

    # A list would silently omit the namespaces that the user may not read, but this raises `AccessDenied`.
    with suppress(NotFound):
        client.namespaces.get(app.scope)

    checked = 0
    has_namespaces = False
    is_compatible = True
    for namespace in client.namespaces.list(page_size=1_000, linearizable=True):
        name = namespace.name
        invoker = app._invokers.get(name)
        if not matches_pattern(name, app.scope) or is_pattern(name) or (invoker and name not in served):
            continue

        has_namespaces = True
        count, problems = run_blocking(_check_tasks(client, name, invoker))
        checked += count
        if invoker is None:
            problems += _find_schedules(client, name)

        for problem in problems:
            is_compatible = False
            error = problem.error if problem.error.isprintable() else repr(problem.error)
            print(f"{name}: {format_count(problem.count, problem.noun)}, such as {problem.example}: {error}")

    # This is no failure, because the first deploy of an application precedes its namespaces.
    if not has_namespaces:
        print(f"Nothing was checked, because the cluster has no namespace of {app.scope} for this worker.")
        return True

    verdict = "This code can decode all of them" if is_compatible else "This code cannot run the work above"
    print(f"Checked {format_count(checked, 'unfinished task')} of {app.scope}. {verdict}.")
    print("Changed steps cannot be checked, because only running a function shows its steps.")
    return is_compatible


async def _check_tasks(client: Client, namespace: str, invoker: Invoker | None) -> tuple[int, list[_Problem]]:
    """Return the number of unfinished tasks in `namespace`, and their problems."""

    async def call[R: Message](rpc: Rpc, request: Message, response: type[R]) -> R:
        return await client._connection.call(rpc, request, response, _TIMEOUT_S)

    count = 0
    problems: dict[tuple[str, str], _Problem] = {}

    # `Client.list` would retain the ID of each task.
    request = pb.ListTasksRequest(namespace=namespace, states=_UNFINISHED, with_payload=invoker is not None)
    async for message in read_selection(call, request, ()):
        count += 1
        error = _NO_FUNCTION if invoker is None else invoker.find_problem(Task._from_message(message))
        if not error:
            continue

        # An error starts with the argument's name. The fingerprint ignores the values in its details.
        subject, _, details = error.partition(": ")
        cause = (subject, compute_fingerprint("", (), details))
        if cause not in problems and len(problems) >= _MAX_CAUSES:
            cause = ("", "")
            error = f"various other errors, such as: {error}"
        problems.setdefault(cause, _Problem("task", error, message.id)).count += 1

    return count, list(problems.values())


def _find_schedules(client: Client, namespace: str) -> list[_Problem]:
    """Return the problem of a namespace without a function, if one of its schedules will create tasks."""
    schedules = client.schedules.list(namespace, page_size=1_000, linearizable=True)
    names = (schedule.name for schedule in schedules if schedule.next_times)

    first = next(names, None)
    if first is None:
        return []
    return [_Problem("schedule", _NO_FUNCTION, repr(first), 1 + sum(1 for _ in names))]
