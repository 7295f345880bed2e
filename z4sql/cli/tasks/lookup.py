"""Finds the namespaces and tasks that a command line names, and explains why one does not exist."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from z4sql.client.errors import NotFound, Z4Error
from z4sql.client.runtime.command_line import find_similar
from z4sql.patterns import is_pattern, matches_pattern

if TYPE_CHECKING:
    from z4sql.client import Client, Namespace

_PAGE_SIZE: Final = 1_000
_LIST_ADVICE: Final = "To see the namespaces, run z4t namespace list"


def get_namespace(
    client: Client, name: str, *, linearizable: bool = False, allow_stale: bool = False, suggest: bool = True
) -> Namespace:
    """Return a namespace, or the settings of a pattern.

    Args:
        client: The command's client.
        name: The name that the user gave.
        linearizable: Whether to see all committed writes.
        allow_stale: Whether to accept old data.
        suggest: Whether the error may name a similar namespace. A command that deletes must not suggest one.

    Raises:
        NotFound: The namespace does not exist.
    """
    try:
        return client.namespaces.get(name, linearizable=linearizable, allow_stale=allow_stale)
    except NotFound as error:
        suggestion = _suggest_namespace(client, name, allow_stale=allow_stale) if suggest else ""
        advice = f"Did you mean {suggestion!r}?" if suggestion else _LIST_ADVICE
        raise NotFound(f"namespace not found: {name!r}. {advice}", reason=error.reason) from None


def _suggest_namespace(client: Client, name: str, *, allow_stale: bool) -> str:
    """Return the namespace or pattern that the user probably meant and may read, or an empty string."""
    try:
        names = [namespace.name for namespace in list_namespaces(client, allow_stale=allow_stale)]
    except Z4Error:
        return ""

    # The name of an application is the prefix of its namespaces.
    application = f"{name}.*"
    if any(matches_pattern(other, application) for other in names):
        return application
    return find_similar(name, names)


def list_namespaces(
    client: Client, *, linearizable: bool = False, allow_stale: bool = False
) -> list[Namespace]:
    """Return the namespaces that the user may read, sorted by name, without the settings of patterns."""
    found = client.namespaces.list(page_size=_PAGE_SIZE, linearizable=linearizable, allow_stale=allow_stale)
    return [namespace for namespace in found if not is_pattern(namespace.name)]


def check_namespace_exists(
    client: Client, pattern: str, *, allow_stale: bool = False, suggest: bool = True
) -> None:
    """Raise `NotFound` if a name or a pattern matches no namespace. See `get_namespace` for the options."""
    if not is_pattern(pattern):
        get_namespace(client, pattern, allow_stale=allow_stale, suggest=suggest)
        return

    namespaces = list_namespaces(client, linearizable=not allow_stale, allow_stale=allow_stale)
    names = [namespace.name for namespace in namespaces]
    if any(matches_pattern(name, pattern) for name in names):
        return

    # The list omits the namespaces that the user may not read, for which this raises `AccessDenied`.
    try:
        client.namespaces.get(pattern, allow_stale=allow_stale)
    except NotFound as error:
        prefixes = {f"{name.rpartition('.')[0]}.*" for name in names if "." in name}
        suggestion = find_similar(pattern, prefixes) if suggest else ""
        advice = f"Did you mean {suggestion!r}?" if suggestion else _LIST_ADVICE
        raise NotFound(f"no namespace matches {pattern!r}. {advice}", reason=error.reason) from None


def find_task(client: Client, namespaces: Sequence[Namespace], task_id: str) -> str:
    """Return the name of the one of `namespaces` that has the task, or raise `NotFound`."""
    for namespace in namespaces:
        if any(namespace.tasks.values()):
            with suppress(NotFound):
                return client.get(namespace.name, task_id).namespace

    raise NotFound(
        f"task not found: {task_id} in any namespace that you may read. To learn whether it was deleted, run "
        f"z4t task explain NAMESPACE {task_id}",
        reason="TASK_NOT_FOUND",
    )
