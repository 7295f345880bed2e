"""Runs the functions with which an application adds metadata to each task that it enqueues."""

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from z4sql.client import NewTask
from z4sql.client.runtime.hook_checks import check_call, is_async, is_generator, list_hooks
from z4sql.client.runtime.origins import MetadataWithOrigin, is_origin_enabled

EnqueueHook = Callable[[dict[str, str]], object]
"""A function that adds entries to the metadata of a new task."""


def check_enqueue_hooks(hooks: Sequence[EnqueueHook]) -> tuple[EnqueueHook, ...]:
    """Return the items of `hooks`, or raise `TypeError` if one of them cannot work."""
    functions = list_hooks("on_enqueue", hooks)
    for hook in functions:
        check_call("on_enqueue", hook, "metadata")
        if is_async(hook) or is_generator(inspect.unwrap(hook)):
            raise _build_kind_error(hook)
    return functions


def apply_enqueue_hooks(hooks: Sequence[EnqueueHook], task: NewTask) -> NewTask:
    """Return `task` with the entries that `hooks` add. The task's own metadata takes precedence.

    Raises:
        TypeError: A hook is asynchronous, or has added something other than a string.
        InvalidArgument: The metadata exceeds a limit.
    """
    if not is_origin_enabled.get():
        return task

    # A hook may change the dictionary, or return its entries.
    metadata = dict(task.metadata)
    for hook in hooks:
        returned = hook(metadata)
        if isinstance(returned, Mapping):
            metadata.update(returned)
        elif inspect.isawaitable(returned):
            raise _build_kind_error(hook)

    added = {key: value for key, value in metadata.items() if key not in task.metadata}
    for key, value in added.items():
        if not (isinstance(key, str) and isinstance(value, str)):
            raise TypeError(f"on_enqueue: the entry {key!r} has a {type(value).__name__}; use only strings")

    merged = replace(task, metadata={**task.metadata, **added})
    merged.validate()
    if not task.request_id:
        return merged

    # Another request may repeat the request ID, and must then be equal except for its origin.
    return replace(task, metadata=MetadataWithOrigin(task.metadata, added))


def _build_kind_error(hook: EnqueueHook) -> TypeError:
    return TypeError(f"on_enqueue: {getattr(hook, '__name__', hook)} must be a plain def without yield")
