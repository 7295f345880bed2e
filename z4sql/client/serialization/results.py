"""The stored form of results and step values, which typed tasks and Django tasks share.

A value is one JSON document, or empty for None. If a result cannot be stored, the task is done nevertheless,
because a retry would repeat its effects. Its result is then an object whose only member has the reason.
"""

from __future__ import annotations

import json
from typing import Any, Final

from z4sql.client.model import Task
from z4sql.client.runtime.worker_log import log
from z4sql.client.serialization.equality import to_json

_NOT_STORED: Final = "z4_not_stored"
_MAX_REASON_CHARACTERS: Final = 2_000
_NOTE_LINE: Final = b"\ntypes:"
_HARMLESS_NOTES: Final = (None, ["as annotated"])
"""The notes of release 0.5.0 whose value is pydantic's JSON."""


def dump_value(dumped: Any) -> bytes:
    """Return the stored form of a JSON value, or raise `ValueError` if it resembles a missing result."""
    if is_unstorable(dumped):
        raise ValueError(f"the key {_NOT_STORED!r} is reserved. Rename it")
    return b"" if dumped is None else to_json(dumped)


def parse_value(data: bytes) -> Any:
    """Return the JSON value in `data`, or raise `ValueError` if it is invalid or needs release 0.5.0."""
    text, _, note = data.partition(_NOTE_LINE)
    check_note(json.loads(note) if note else None)
    return json.loads(text) if text else None


def check_note(note: object) -> None:
    """Raise `ValueError` if release 0.5.0 has stored a value with a note that only it can interpret."""
    if note not in _HARMLESS_NOTES:
        raise ValueError(
            "z4 0.5.0 stored it with a note about its types, which only 0.5.0 can read; keep a worker or "
            "client of 0.5.0 running for this task"
        )


def report_unstorable(task: Task, reason: str) -> bytes:
    """Log that the result of `task` cannot be stored, and return the data to store instead."""
    reason = reason[:_MAX_REASON_CHARACTERS].encode(errors="replace").decode()
    log.error("result_not_stored namespace=%s task=%s: %s", task.namespace, task.id, reason)
    return to_json({_NOT_STORED: reason})


def is_unstorable(stored: Any) -> bool:
    """Return True if the JSON value `stored` stands for a result that could not be stored."""
    return type(stored) is dict and len(stored) == 1 and _NOT_STORED in stored


def explain_unstorable(stored: Any) -> ValueError:
    """Return the error for a reader of a result for which `is_unstorable` is True."""
    return ValueError(f"the task is done, but its result could not be stored: {stored[_NOT_STORED]}")
