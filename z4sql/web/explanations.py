"""Serves ``GET /v1/explain``, which explains a task's delivery status like ``z4t task explain``."""

from __future__ import annotations

from datetime import UTC, datetime

from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from z4sql.client.model import ConnectedConsumer, Namespace, Task
from z4sql.diagnostics.explanation import explain
from z4sql.proto import z4_pb2 as pb
from z4sql.rpc.auth import EXPLAIN, Guard
from z4sql.rpc.errors import CallError
from z4sql.rpc.messages import namespace_message, task_message
from z4sql.rpc.methods import LocalCall, as_call_error, require_open
from z4sql.services.context import ServiceContext
from z4sql.services.live_tables import LiveTables
from z4sql.services.read_tasks import TaskReads
from z4sql.tasks.errors import InvalidTask
from z4sql.web.gateway import error_response


class ExplainEndpoint:
    """Explains the delivery status of one task. `respond` is the HTTP endpoint."""

    def __init__(
        self, context: ServiceContext, reads: TaskReads, live: LiveTables, guard: Guard | None
    ) -> None:
        self._state = context.state
        self._clock = context.clock
        self._reads = reads
        self._live = live
        self._guard = guard

    async def respond(self, request: Request) -> Response:
        """Explain the task that the query parameters ``namespace`` and ``task_id`` identify.

        The JSON response contains the explanation in ``lines``. The task's last error message appears at the
        end of one of those lines, and also separately in ``error``.
        """
        namespace, task_id = (request.query_params.get(name, "") for name in ("namespace", "task_id"))
        get_request = pb.GetTaskRequest(namespace=namespace, task_id=task_id)
        try:
            admitted = self._guard and self._guard.admit_request(EXPLAIN, request)
            if admitted:
                admitted.check(get_request.SerializeToString())
            task = await self._reads.find(get_request, LocalCall((), None))
            reader, now_us = require_open(self._state.reader()), self._clock.now_us()
            settings = reader.settings(namespace)
        except (CallError, InvalidTask) as error:
            return error_response(as_call_error(error, EXPLAIN))
        namespace_info = None if settings is None else namespace_message(namespace, settings, reader.clock())
        explanation = explain(
            Task.from_message(task_message(task)),
            None if namespace_info is None else Namespace.from_message(namespace_info),
            datetime.fromtimestamp(now_us / 1e6, UTC),
            await self._consumers(namespace),
        )
        content = {"lines": explanation.lines, "error": task.last_error}
        return JSONResponse(content, headers={"cache-control": "no-store"})

    async def _consumers(self, namespace: str) -> list[ConnectedConsumer] | None:
        """Return the consumers connected to `namespace`, or None if no leader is available to report them."""
        found = await self._live.rows("consumers", [namespace])
        if found is None:
            return None
        return [
            ConnectedConsumer(row["name"], row["leases"], row["credit"], row["draining"])
            for row in found.rows
            if row["namespace"] == namespace
        ]
