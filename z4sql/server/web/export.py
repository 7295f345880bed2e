"""Serves ``POST /v1/export``, which gives the console's purge dialog the file that ``z4t export`` writes."""

from collections.abc import Iterable
from http import HTTPStatus
from typing import Final, NamedTuple

from starlette.requests import Request
from starlette.types import Receive, Scope, Send

from z4sql.fairness.time_slices import TimeSliced
from z4sql.model import Task
from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.auth import EXPORT, Guard
from z4sql.server.rpc.errors import buffer_full, invalid, malformed
from z4sql.server.rpc.messages import task_message
from z4sql.server.rpc.methods import LocalCall, require_open
from z4sql.server.services.context import ServiceContext
from z4sql.server.web.bodies import BodyReader
from z4sql.server.web.gateway import CONTENT_TYPE, is_json
from z4sql.server.web.json_messages import read_json
from z4sql.task_json import Batches, encode_line, read_callback_batches, sort_callbacks
from z4sql.tasks.formats.keys import suffix_of
from z4sql.tasks.formats.model import validate_namespace

_MAX_TASKS: Final = 100_000
"""The number of tasks that the console changes in one action."""
_MAX_BODY_BYTES: Final = 6 << 20
"""Enough for `_MAX_TASKS` IDs in as many namespaces as a JSON object may have members."""
_MAX_EXPORTS: Final = 4
"""The number of concurrent exports, each of which keeps its IDs in memory."""
_CHUNK_BYTES: Final = 64 << 10
_HEADERS: Final = [(b"content-type", b"application/jsonl"), (b"cache-control", b"no-store")]


class _Reference(NamedTuple):
    namespace: str
    task_id: str


class ExportEndpoint:
    """An ASGI application that streams tasks as JSON Lines, and omits those that no longer exist.

    The request is a JSON object that maps each namespace to its IDs, separated by commas. If an error occurs
    after the response has started, the server aborts it, so that the client cannot take it for complete.
    """

    def __init__(self, context: ServiceContext, guard: Guard | None, bodies: BodyReader) -> None:
        self._state = context.state
        self._forwarding = context.forwarding
        self._guard = guard
        self._bodies = bodies
        self._running = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        admitted = self._guard and self._guard.admit_request(EXPORT, request)
        if not is_json(request.headers.get("content-type", "")):
            raise invalid("content-type", f"must be {CONTENT_TYPE}")

        async with self._bodies.read(request, _MAX_BODY_BYTES) as body:
            selection = _parse_selection(body)
        if admitted:
            async for namespace in TimeSliced(selection):
                admitted.check(pb.GetTaskRequest(namespace=namespace).SerializeToString())

        if self._running == _MAX_EXPORTS:
            raise buffer_full()
        self._running += 1
        try:
            await self._forwarding.catch_up(LocalCall((), None))
            await self._send_tasks(await self._sort(selection), send)
        finally:
            self._running -= 1

    async def _sort(self, selection: dict[str, str]) -> list[_Reference]:
        """Return the existing tasks in the order of their delivery times, as ListTasks does."""
        references = (
            _Reference(name, task_id) for name, ids in selection.items() for task_id in ids.split(",")
        )
        by_suffix = {}
        async for reference in TimeSliced(references):
            task = require_open(self._state.reader()).get(*reference, with_payload=False)
            if task is not None:
                by_suffix[suffix_of(task.task_key)] = reference
        return [by_suffix[suffix] for suffix in sorted(by_suffix)]

    async def _send_tasks(self, references: list[_Reference], send: Send) -> None:
        await send({"type": "http.response.start", "status": HTTPStatus.OK.value, "headers": _HEADERS})

        # A callback is read again when its turn comes, because the payloads of all might not fit into memory.
        callbacks: list[tuple[_Reference, Batches]] = []
        await self._send_lines(references, send, callbacks)
        await self._send_lines(sort_callbacks(callbacks), send, None)
        await send({"type": "http.response.body"})

    async def _send_lines(
        self, references: Iterable[_Reference], send: Send, deferred: list[tuple[_Reference, Batches]] | None
    ) -> None:
        """Send the lines of tasks. If `deferred` is a list, append the waiting callbacks to it instead."""
        chunk = bytearray()
        async for reference in TimeSliced(references):
            stored = require_open(self._state.reader()).get(*reference)
            if stored is None:
                continue

            task = Task._from_message(task_message(stored, with_events=False))
            if deferred is not None and (batches := read_callback_batches(task)):
                deferred.append((reference, batches))
            else:
                chunk += encode_line(task)

            if len(chunk) >= _CHUNK_BYTES:
                await send({"type": "http.response.body", "body": bytes(chunk), "more_body": True})
                chunk.clear()

        await send({"type": "http.response.body", "body": bytes(chunk), "more_body": True})


def _parse_selection(body: bytes) -> dict[str, str]:
    """Return the IDs of a request by namespace, or raise `CallError` if it is invalid."""
    selection = read_json(body, None)
    if not isinstance(selection, dict) or not all(isinstance(ids, str) for ids in selection.values()):
        raise malformed("the request must be an object that maps namespaces to IDs, separated by commas")
    if sum(ids.count(",") + 1 for ids in selection.values()) > _MAX_TASKS:
        raise malformed(f"the request has more than {_MAX_TASKS} tasks. Use `z4t export`")

    for namespace in selection:
        validate_namespace(namespace)
    return selection
