"""The JSON form of a task, which ``z4t`` prints, and in which ``z4t export`` and the console export tasks."""

from __future__ import annotations

import base64
import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict
from datetime import datetime
from itertools import chain
from typing import IO, TYPE_CHECKING, Any, NamedTuple

from z4sql.proto.fields import TASK_FIELDS, FieldType, TaskField
from z4sql.times import format_timestamp

if TYPE_CHECKING:
    from z4sql.model import Task


def task_json(task: Task, *, with_payload: bool = True, with_events: bool = False) -> dict[str, object]:
    """Convert a task to a JSON object, omitting fields that are not set.

    A payload that is not valid UTF-8 is stored as ``payload_base64`` instead of ``payload``.
    """
    fields: dict[str, object] = {
        "id": task.id,
        "namespace": task.namespace,
        "state": task.state,
        "deliver_at": format_timestamp(task.deliver_at),
        "created_at": format_timestamp(task.created_at),
        "attempts": task.attempts,
    }
    for name in ("last_attempt_at", "next_attempt_at", "lease_until", "finished_at", "expire_at"):
        at = getattr(task, name)
        if at is not None:
            fields[name] = format_timestamp(at)
    for name in ("lease_owner", "last_error", "request_id", "etag"):
        if text := getattr(task, name):
            fields[name] = text

    fields["metadata"] = dict(sorted(task.metadata.items()))
    if with_payload:
        fields |= bytes_json("payload", task.payload)

    for row in TASK_FIELDS:
        if value := row.read(task):
            fields |= _field_json(row, value)
    if task.after_batch_size:
        fields["after_batch_size"] = task.after_batch_size

    if with_events:
        fields["events"] = _events_json(task)
    return fields


def _field_json(row: TaskField, value: Any) -> dict[str, Any]:
    """Return a JSON object whose only entry is the value of a declared field."""
    if row.type is FieldType.BYTES:
        return bytes_json(row.name, value)
    if row.type is FieldType.LIST:
        return {row.name: [_list_item_json(item) for item in value]}
    if row.type is FieldType.BATCH_RESULT:
        return {row.name: asdict(value)}
    return {row.name: value}


def _list_item_json(item: Any) -> dict[str, object]:
    """Convert a dataclass, such as a step or a failure, to a JSON object with formatted timestamps."""
    fields: dict[str, object] = asdict(item)
    for name, value in fields.items():
        if isinstance(value, datetime):
            fields[name] = format_timestamp(value)
    return fields


def _events_json(task: Task) -> list[dict[str, object]]:
    """Convert a task's history to JSON objects, omitting an empty user, reason or cause."""
    events: list[dict[str, object]] = []
    for event in task.events:
        fields: dict[str, object] = {
            "at": format_timestamp(event.at),
            "kind": event.kind,
            "attempt": event.attempt,
            "detail": event.detail,
        }
        for name in ("user", "reason", "cause"):
            if text := getattr(event, name):
                fields[name] = text
        events.append(fields)
    return events


def bytes_json(name: str, content: bytes) -> dict[str, str]:
    """Return ``{name: text}`` if `content` is valid UTF-8, and ``{name + "_base64": ...}`` otherwise."""
    try:
        return {name: content.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(content).decode()}


def encode_line(task: Task) -> bytes:
    """Return the line of a task in an export."""
    return f"{json.dumps(task_json(task), ensure_ascii=False)}\n".encode()


class Batches(NamedTuple):
    """The batch of a task and the batch that it waits for. `owner` is their scope or namespace."""

    owner: str
    batch: str
    after_batch: str


def read_callback_batches(task: Task) -> Batches | None:
    """Return the batches of a callback that is still waiting, or None for any other task."""
    if not task.after_batch or task.batch_result is not None or task.state != "scheduled":
        return None
    return Batches(task.scope or task.namespace, task.batch, task.after_batch)


def sort_callbacks[T](callbacks: Sequence[tuple[T, Batches]]) -> list[T]:
    """Sort waiting callbacks, so that each follows those that are members of its batch.

    An export has them after all other tasks, because a callback that is recreated before the members of its
    batch would not wait for them.
    """
    # This is a topological sort (Kahn's algorithm), in which the callbacks of a batch are released together.
    unsorted_members = Counter((names.owner, names.batch) for _, names in callbacks)
    ready = []
    blocked: dict[tuple[str, str], list[tuple[T, Batches]]] = {}
    for item, names in callbacks:
        awaited = names.owner, names.after_batch
        if awaited in unsorted_members:
            blocked.setdefault(awaited, []).append((item, names))
        else:
            ready.append((item, names))

    for _, names in ready:  # The loop also visits the callbacks that it appends.
        batch = names.owner, names.batch
        unsorted_members[batch] -= 1
        if not unsorted_members[batch]:
            ready += blocked.pop(batch, ())

    # Any remaining callbacks depend on a cycle, so no order is correct.
    return [item for item, _ in chain(ready, *blocked.values())]


class JsonLinesWriter:
    """A writer of the lines that ``z4t produce`` reads. Waiting callbacks stay in memory until the end."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._callbacks: list[tuple[bytes, Batches]] = []

    def write(self, tasks: Sequence[Task]) -> None:
        for task in tasks:
            line = encode_line(task)
            if batches := read_callback_batches(task):
                self._callbacks.append((line, batches))
            else:
                self._file.write(line)

    def close(self) -> None:
        self._file.writelines(sort_callbacks(self._callbacks))
