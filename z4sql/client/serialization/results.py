"""The stored form of results and step values, which typed tasks and Django tasks share.

A value is one JSON document, or empty for None. If a result cannot be stored, the task is done nevertheless,
because a retry would repeat its effects. Its result is then an object whose only member has the reason. It is
never encrypted, so that every reader can recognize it.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any, Final

from z4sql.client.model import Task
from z4sql.client.runtime.worker_log import log
from z4sql.client.serialization.equality import to_json

_NOT_STORED: Final = "z4_not_stored"
_NOT_STORED_PREFIX: Final = f'{{"{_NOT_STORED}":'.encode()
_MAX_REASON_CHARACTERS: Final = 2_000


def dump_value(dumped: Any) -> bytes:
    """Return the stored form of a JSON value, or raise `ValueError` if it resembles a missing result."""
    if type(dumped) is dict and dumped.keys() == {_NOT_STORED}:
        raise ValueError(f"the key {_NOT_STORED!r} is reserved. Rename it")
    return b"" if dumped is None else to_json(dumped)


def parse_value(data: bytes) -> Any:
    """Return the JSON value in `data`, or raise `ValueError` if it is invalid."""
    return json.loads(data) if data else None


def report_unstorable(task: Task, reason: str) -> bytes:
    """Log that the result of `task` cannot be stored, and return the data to store instead."""
    reason = reason[:_MAX_REASON_CHARACTERS].encode(errors="replace").decode()
    log.error("result_not_stored namespace=%s task=%s: %s", task.namespace, task.id, reason)
    return to_json({_NOT_STORED: reason})


def read_unstored_reason(result: bytes) -> str | None:
    """Return the reason why a task's `result` was not stored, or None if it is an ordinary result."""
    with suppress(ValueError, RecursionError):
        if result.startswith(_NOT_STORED_PREFIX) and len(stored := json.loads(result)) == 1:
            return str(stored[_NOT_STORED])[:_MAX_REASON_CHARACTERS]
    return None


def check_stored(result: bytes) -> None:
    """Raise `ValueError` if `result` records that a result could not be stored."""
    if (reason := read_unstored_reason(result)) is not None:
        raise ValueError(f"the task is done, but its result could not be stored: {reason}")
