"""Tests for how HTTP endpoints report Raft errors, without a listening socket."""

import json
from collections.abc import MutableMapping
from types import SimpleNamespace
from typing import Any, cast

import pytest
from starlette.requests import Request
from starlette.responses import Response

from raftcore.core.errors import Corrupt, NotLeader, OutcomeUnknown, RaftError, ReadFailed, StoreClosed
from z4sql.server.rpc.methods import Methods
from z4sql.server.web.app import ServiceApp
from z4sql.server.web.bodies import BodyReader


async def get_response(error: RaftError) -> tuple[int, dict[str, Any]]:
    """Request an endpoint that raises ``error``, and return the response's status and JSON body."""

    async def respond(_request: Request) -> Response:
        raise error

    async def receive() -> MutableMapping[str, Any]:
        return {"type": "http.request"}

    async def send(event: MutableMapping[str, Any]) -> None:
        events.append(event)

    async def never(*_: object) -> None:
        raise AssertionError

    events: list[MutableMapping[str, Any]] = []
    app = ServiceApp(
        never,
        Methods(),
        cast("Any", None),  # No test requests the health endpoints.
        None,
        cast("Any", SimpleNamespace(respond=respond)),
        bodies=BodyReader(),
        name="peer1",
        cluster_name="",
        recent_hours=24,
        handlers={"/v1/page": respond},
        hosts=("localhost",),
        origins=(),
    )
    scope = {
        "type": "http",
        "http_version": "1.1",
        "method": "GET",
        "scheme": "http",
        "path": "/v1/page",
        "query_string": b"",
        "headers": [(b"host", b"localhost")],
        "client": ("127.0.0.1", 1),
        "server": ("127.0.0.1", 2),
    }
    await app(scope, receive, send)
    return events[0]["status"], json.loads(events[1]["body"])


@pytest.mark.parametrize(
    ("error", "status", "reason"),
    [
        (NotLeader(), 503, "NO_LEADER"),  # A host that is stopping raises this too.
        (ReadFailed("a snapshot is replacing the state"), 503, "READ_FAILED"),
        (StoreClosed("closed"), 503, "STATE_REPLACED"),
        (OutcomeUnknown("who knows"), 504, "OUTCOME_UNKNOWN"),
        (Corrupt("a checksum failed"), 500, "INTERNAL"),
    ],
)
async def test_only_unexpected_raft_errors_are_reported_as_internal(
    error: RaftError, status: int, reason: str
) -> None:
    found, content = await get_response(error)
    assert (found, content["reason"]) == (status, reason)
