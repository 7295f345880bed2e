"""``z4t task update``: stores the edited payloads and metadata of an export, unless a task has changed."""

import argparse
import asyncio
import codecs
import sys
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from contextlib import nullcontext, suppress
from datetime import datetime
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from z4sql.cli.base.connection import create_async_client, order_endpoints
from z4sql.cli.base.errors import FAILED, INTERRUPTED, OK, PRECONDITION, report, report_error
from z4sql.cli.base.output import print_json
from z4sql.cli.base.parser import is_task_id
from z4sql.cli.base.progress import Progress, track_progress
from z4sql.cli.tasks.task_lines import check_field_names, parse_fields, parse_metadata, parse_payload
from z4sql.client import AsyncClient, InvalidArgument, NewTask, NotFound, PreconditionFailed, Task, Z4Error
from z4sql.client.bulk_changes import read_selection
from z4sql.client.model import build_message
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import CHANGEABLE_STATES, SEALED_SUFFIX
from z4sql.proto.rpcs import Rpc
from z4sql.task_json import task_json
from z4sql.times import format_count

_MAX_IN_FLIGHT: Final = 128
_TIMEOUT_S: Final = 30.0
_PAYLOAD_FIELDS: Final = ("payload", "payload_base64")
_UNCOMPARED_FIELDS: Final = frozenset(
    {"id", "metadata", *_PAYLOAD_FIELDS, "etag", "events", "after_batch_size"}
)
"""An update itself changes the etag and the events. The size of a batch can change without its callback."""


class _Line(NamedTuple):
    """A line of the input. It is retained as text, which is several times smaller than its fields."""

    number: int
    text: bytes


class _Outdated(Exception):
    """The task is no longer the one that was exported."""


def update_tasks(options: argparse.Namespace) -> int:
    """Run the command, and return its exit code."""
    with nullcontext(sys.stdin.buffer) if options.file == "-" else open(options.file, "rb") as file:
        lines = [_Line(*pair) for pair in enumerate(file, start=1)]
    endpoints = order_endpoints(options, needs_leader=True)

    with track_progress() as progress:
        updater = _Updater(options, progress)
        try:
            asyncio.run(updater.run(lines, endpoints))
        except* (Z4Error, OSError) as errors:
            progress.clear()
            exit_code = report_error(errors.exceptions[0])
            report("calls in flight may also have updated their tasks. Repeat the command to continue")
        else:
            exit_code = updater.choose_exit_code()

    if exit_code == INTERRUPTED:
        report("interrupted. Repeat the command to continue")
    print(updater.format_summary(), file=sys.stderr if options.output == "json" else sys.stdout)
    return exit_code


class _Updater:
    """Compares each line with its stored task, and sends the conditional changes concurrently."""

    def __init__(self, options: argparse.Namespace, progress: Progress) -> None:
        self._options = options
        self._progress = progress
        self._counts = Counter[str]()

    async def run(self, lines: list[_Line], endpoints: list[str]) -> None:
        """Process `lines`. After a signal, only wait for the calls in flight."""
        by_namespace = self._index(lines)
        total = self._counts.total() + sum(map(len, by_namespace.values()))
        slots = asyncio.Semaphore(_MAX_IN_FLIGHT)

        client = create_async_client(self._options, endpoints, _TIMEOUT_S)
        async with client, asyncio.TaskGroup() as calls:
            for namespace, by_id in by_namespace.items():
                async for task_id, task in self._read_tasks(client, namespace, list(by_id)):
                    await slots.acquire()
                    if self._progress.is_interrupted:
                        return
                    call = calls.create_task(self._process(client, by_id[task_id], task_id, task))
                    call.add_done_callback(lambda _: slots.release())
                    self._progress.show(f"{self._counts.total()} of {total} lines processed")

    def choose_exit_code(self) -> int:
        if self._progress.is_interrupted:
            return INTERRUPTED
        if self._counts["failed"]:
            return FAILED
        return PRECONDITION if self._counts["outdated"] else OK

    def format_summary(self) -> str:
        verb = "would be updated" if self._options.dry_run else "updated"
        parts = [f"{format_count(self._counts['updated'], 'task')} {verb}"]
        others = ("unchanged", "outdated", "failed")
        parts += [f"{self._counts[outcome]} {outcome}" for outcome in others if self._counts[outcome]]
        return ", ".join(parts)

    def _index(self, lines: list[_Line]) -> dict[str, dict[str, _Line]]:
        """Return the lines by namespace and task ID, and report those that do not identify a task."""
        by_namespace = defaultdict[str, dict[str, _Line]](dict)
        for line in lines:
            if not line.text.removeprefix(codecs.BOM_UTF8).strip():
                continue

            try:
                namespace, task_id = _identify(parse_fields(line.text), self._options)
            except ValueError as problem:
                self._record(line, "", "failed", str(problem))
                continue

            first = by_namespace[namespace].setdefault(task_id, line)
            if first is not line:
                self._record(line, task_id, "failed", f"id: line {first.number} has the same task")
        return by_namespace

    async def _read_tasks(
        self, client: AsyncClient, namespace: str, task_ids: list[str]
    ) -> AsyncIterator[tuple[str, Task | None]]:
        """Yield each ID with its task, or with None if the task does not exist."""

        async def call[R: Message](rpc: Rpc, request: Message, response: type[R]) -> R:
            return await client._connection.call(
                rpc, request, response, self._options.timeout_s or _TIMEOUT_S
            )

        unseen_ids = dict.fromkeys(task_ids)
        states = CHANGEABLE_STATES["update"]
        request = build_message(pb.ListTasksRequest, namespace=namespace, states=states, with_payload=True)
        async for message in read_selection(call, request, task_ids):
            del unseen_ids[message.id]
            yield message.id, Task._from_message(message)

        for task_id in unseen_ids:
            task = None
            with suppress(InvalidArgument, NotFound):
                task = await client.get(namespace, task_id, linearizable=True)
            yield task_id, task

    async def _process(self, client: AsyncClient, line: _Line, task_id: str, task: Task | None) -> None:
        try:
            if task is None:
                raise _Outdated("the task does not exist")
            changes = _find_changes(parse_fields(line.text), task)

            if self._options.dry_run:
                NewTask(task.namespace, **changes).validate()
            elif changes:
                await client.update(task.namespace, task.id, etag=task.etag, **changes)
        except (_Outdated, NotFound, PreconditionFailed) as problem:
            self._record(line, task_id, "outdated", f"{task_id} was left alone: {problem}")
        except (ValueError, RecursionError, InvalidArgument) as problem:
            self._record(line, task_id, "failed", str(problem))
        else:
            self._record(line, task_id, "updated" if changes else "unchanged")

    def _record(self, line: _Line, task_id: str, outcome: str, problem: str = "") -> None:
        self._counts[outcome] += 1
        if problem:
            self._progress.clear()
            source = "" if self._options.file == "-" else f"{self._options.file}: "
            report(f"{source}line {line.number}: {problem}")
        if self._options.output == "json":
            print_json({"line": line.number, "id": task_id, "outcome": outcome}, lines=True)


def _identify(fields: dict[str, Any], options: argparse.Namespace) -> tuple[str, str]:
    """Return the namespace and the ID of a line's task, or raise `ValueError`."""
    check_field_names(fields, (*_PAYLOAD_FIELDS, "metadata"))
    for name in ("namespace", "id", "etag"):
        if not isinstance(fields.get(name), str) or not fields[name]:
            raise ValueError(f"{name}: is required, and must be the string that z4t export wrote")

    if not is_task_id(fields["id"]):
        raise ValueError(f"id: {fields['id']!r} is not a task ID")
    requested = options.namespace or options.queue
    if requested and requested != fields["namespace"]:
        raise ValueError(f"namespace: is {fields['namespace']!r}, but -ns names {requested!r}")
    return fields["namespace"], fields["id"].upper()


def _find_changes(fields: dict[str, Any], task: Task) -> dict[str, Any]:
    """Return the arguments of `AsyncClient.update` that give `task` the content of a line.

    Raises:
        ValueError: The line has an edit that cannot be stored.
        _Outdated: The line differs from a task that has changed since the export, or is not waiting.
    """
    changes = {name: value for name, value in _read_content(fields).items() if value != getattr(task, name)}

    is_exported_version = fields["etag"] == task.etag
    is_waiting = task.state in CHANGEABLE_STATES["update"]
    stored = task_json(task, with_payload=False)
    for name, value in fields.items():
        if name in _UNCOMPARED_FIELDS or _is_same(name, value, stored.get(name)):
            continue

        # Only the exported version of the task shows whether the line or the task was changed.
        if is_exported_version:
            raise ValueError(f"{name}: cannot be changed. Edit only payload and metadata")
        if is_waiting:
            raise _Outdated(f"the task has changed since the export, and has another {name}. Export it again")

    if not changes:
        return changes
    if not is_waiting:
        raise _Outdated(f"the task is {task.state}")
    if not is_exported_version:
        raise _Outdated("the task has changed since the export. Export it again")
    if "payload" in changes and (_is_sealed(task.payload) or _is_sealed(changes["payload"])):
        raise ValueError(
            "payload: cannot be changed, because it has encrypted arguments, which also authenticate the "
            "plain ones. Enqueue the task again from the application"
        )
    return changes


def _is_same(name: str, value: object, exported: object) -> bool:
    # An export omits empty values, and the tool that edits it may write a time in another form.
    if (value or None) == (exported or None):
        return True
    if name.endswith("_at") and isinstance(value, str) and isinstance(exported, str):
        with suppress(ValueError):
            return datetime.fromisoformat(value) == datetime.fromisoformat(exported)
    return False


def _read_content(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the payload and the metadata of a line, without those that it omits."""
    content: dict[str, Any] = {}

    # A mistake in a jq filter yields null, which must neither erase a value nor be ignored.
    if any(name in fields for name in _PAYLOAD_FIELDS):
        if all(fields.get(name) is None for name in _PAYLOAD_FIELDS):
            raise ValueError('payload: is null. Omit the field to keep the payload, or write "" to erase it')
        content["payload"] = parse_payload(fields)
    if "metadata" in fields:
        if fields["metadata"] is None:
            raise ValueError(
                "metadata: is null. Omit the field to keep the metadata, or write {} to erase it"
            )
        content["metadata"] = parse_metadata(fields["metadata"])
    return content


def _is_sealed(payload: bytes) -> bool:
    # Most payloads need not load the package of typed tasks.
    if SEALED_SUFFIX.encode() not in payload:
        return False

    from z4sql.app.encryption import is_sealed

    return is_sealed(payload)
