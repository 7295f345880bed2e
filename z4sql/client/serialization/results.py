"""The stored form of results and step values, which typed tasks and Django tasks share.

A value is one JSON document, or empty for None. If a result cannot be stored, the task is done nevertheless,
because a retry would repeat its effects. Its result is then an object whose only member has the reason. It is
never encrypted, so that every reader can recognize it.
"""

import json
from typing import Any

from z4sql.client.runtime.worker_log import log
from z4sql.client.serialization.equality import to_json
from z4sql.model import MAX_REASON_CHARACTERS, NOT_STORED_KEY, Task, read_unstored_reason


def dump_value(dumped: Any) -> bytes:
    """Return the stored form of a JSON value, or raise `ValueError` if it resembles a missing result."""
    if type(dumped) is dict and dumped.keys() == {NOT_STORED_KEY}:
        raise ValueError(f"the key {NOT_STORED_KEY!r} is reserved. Rename it")
    return b"" if dumped is None else to_json(dumped)


def parse_value(data: bytes) -> Any:
    """Return the JSON value in `data`, or raise `ValueError` if it is invalid."""
    return json.loads(data) if data else None


def report_unstorable(task: Task, reason: str) -> bytes:
    """Log that the result of `task` cannot be stored, and return the data to store instead."""
    reason = reason[:MAX_REASON_CHARACTERS].encode(errors="replace").decode()
    log.error("result_not_stored namespace=%s task=%s: %s", task.namespace, task.id, reason)
    return to_json({NOT_STORED_KEY: reason})


def check_stored(result: bytes) -> None:
    """Raise `ValueError` if `result` records that a result could not be stored."""
    if (reason := read_unstored_reason(result)) is not None:
        raise ValueError(f"the task is done, but its result could not be stored: {reason}")
