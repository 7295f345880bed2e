"""Derives the task of an ``on_dead`` hook from a dead task. These rules affect the replicated state."""

from collections.abc import Mapping
from json.encoder import encode_basestring
from typing import Final

from z4sql.proto.fields import HOLD_KEY, MAX_METADATA_BYTES, MAX_METADATA_PAIRS, MAX_NAME_BYTES

HOOK_SUFFIX: Final = ".on_dead"
"""The text that turns the name of a namespace into the name of its hook's namespace."""


def find_hook_problem(namespace: str) -> str:
    """Return the reason why a namespace cannot have the setting ``on_dead``, or an empty string."""
    if namespace.endswith(HOOK_SUFFIX):
        return f"cannot be set for {namespace!r}, because the tasks of a hook have no hook themselves"

    max_bytes = MAX_NAME_BYTES - len(HOOK_SUFFIX)
    if len(namespace.encode()) > max_bytes:
        return f"requires a namespace name of at most {max_bytes} bytes, because {HOOK_SUFFIX!r} is appended"
    return ""


def build_hook_metadata(
    namespace: str, task_id: str, metadata: Mapping[str, str], unique_key: str, error: str
) -> dict[str, str]:
    """Return the metadata of the hook's task, given the fields of the dead task.

    The pairs that describe the dead task always fit. Its own pairs follow as far as the limits allow. The
    smallest are first, so that one large value does not displace an identifier such as a tenant.
    """
    result = {
        "parent_namespace": namespace,
        "parent_id": task_id,
        "root_id": metadata.get("root_id", task_id)[: len(task_id)],  # A producer can put any text there.
        "parent_unique_key": unique_key,
        "parent_error": error,
    }
    free_bytes = MAX_METADATA_BYTES - sum(_measure_pair(name, value) for name, value in result.items())
    free_pairs = MAX_METADATA_PAIRS - len(result)

    inherited = sorted(
        (_measure_pair(name, value), name)
        for name, value in metadata.items()
        if name not in result and name != HOLD_KEY
    )
    for size_bytes, name in inherited[:free_pairs]:
        if size_bytes > free_bytes:
            break
        free_bytes -= size_bytes
        result[name] = metadata[name]
    return result


def _measure_pair(name: str, value: str) -> int:
    """Return the size of a pair in stored metadata. The last separator stands for the two braces."""
    return len(f"{encode_basestring(name)}: {encode_basestring(value)}, ".encode())
