"""Serves ``POST /v1/sql`` by relaying queries from HTTP clients to the SQL process.

The peer process parses neither the request nor the response, so that large queries cannot delay Raft
heartbeats.
"""

import asyncio
import json
from collections.abc import Mapping, Sequence
from contextlib import closing
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

from grpc import StatusCode
from starlette.requests import Request
from starlette.responses import Response

from h2rpc.sockets import socket_name
from z4sql.server.rpc.auth import SQL, Guard
from z4sql.server.rpc.errors import CallError, invalid
from z4sql.server.web.bodies import BodyReader
from z4sql.server.web.gateway import CONTENT_TYPE, error_response, is_json, while_connected

_MAX_REQUEST_BYTES: Final = 1 << 20
MAX_ROWS: Final = 10_000
"""Maximum number of rows in one response."""
_RETRY_MS: Final = 500
ANONYMOUS_USER: Final = "root"
"""The user name for queries if authentication is disabled, in which case every client has full access."""


class SqlQueries:
    """A client for the JSON socket of the SQL process.

    `json_socket` is the path of the socket, or None if SQL is disabled on this peer.
    `z4sql.sql.json_queries` describes the protocol.
    """

    def __init__(self, json_socket: Path | None, guard: Guard | None, bodies: BodyReader) -> None:
        self._socket = json_socket
        self._guard = guard
        self._bodies = bodies

    async def respond(self, request: Request) -> Response:
        """Handle ``POST /v1/sql``: authorize the request, relay it, and return the result."""
        admitted = self._guard and self._guard.admit_request(SQL, request)
        if not is_json(request.headers.get("content-type", "")):
            problem = invalid("content-type", f"must be {CONTENT_TYPE}")
            return error_response(problem, HTTPStatus.UNSUPPORTED_MEDIA_TYPE)

        user = admitted.user_name if admitted else ANONYMOUS_USER
        host = request.client.host if request.client else ""
        async with self._bodies.read(request, _MAX_REQUEST_BYTES) as body:
            status, content = await while_connected(request, self._send(user, host, body))
        return Response(content, status, {"cache-control": "no-store"}, CONTENT_TYPE)

    async def rows(self, user: str, query: str, params: Sequence[object]) -> list[Mapping[str, Any]]:
        """Run an internal query with the permissions of `user`, and return its rows keyed by column name.

        The query reads old data too, because alerts matter most during an outage.

        Raises:
            CallError: UNAVAILABLE if the SQL process is not running, or INTERNAL if it rejects the query,
                which indicates a bug in z4.
        """
        request = {"query": query, "params": params, "max_rows": MAX_ROWS, "consistency": "local"}
        body = json.dumps(request).encode()
        status, content = await self._send(user, "", body)
        result = json.loads(content)
        if status != HTTPStatus.OK:
            raise CallError(StatusCode.INTERNAL, f"{result['message']}: {query}")

        names = [column["name"] for column in result["columns"]]
        return [dict(zip(names, row, strict=True)) for row in result["rows"]]

    async def _send(self, user: str, host: str, body: bytes) -> tuple[int, bytes]:
        """Send the request `body` to the SQL process, and return the HTTP status and body of its response.

        Raises:
            CallError: If SQL is disabled on this peer, or the process is not running or does not respond.
        """
        if self._socket is None:
            raise _disabled_error()

        try:
            with socket_name(self._socket) as name:
                reader, writer = await asyncio.open_unix_connection(name)
            with closing(writer):
                header = json.dumps([user, host, len(body)]).encode()
                writer.write(header + b"\n" + body)
                await writer.drain()

                status_line = await reader.readline()
                status, size = status_line.split()
                return int(status), await reader.readexactly(int(size))
        except OSError, ValueError, asyncio.IncompleteReadError:
            raise _starting_error() from None


def _disabled_error() -> CallError:
    return CallError(
        StatusCode.UNAVAILABLE,
        "SQL is disabled on this peer (Z4_SQL_ENABLED); use another peer",
        reason="SQL_OFF",
    )


def _starting_error() -> CallError:
    return CallError(
        StatusCode.UNAVAILABLE,
        "the SQL process is starting; retry shortly or use another peer",
        reason="SQL_STARTING",
        retry_ms=_RETRY_MS,
    )
