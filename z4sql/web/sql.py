"""Serves ``POST /v1/sql`` by relaying queries from HTTP clients to the SQL process.

This process parses neither the request nor the response, so that large queries cannot delay its heartbeats.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

from grpc import StatusCode
from starlette.requests import Request
from starlette.responses import Response

from h2rpc.sockets import socket_name
from z4sql.rpc.auth import SQL, Guard
from z4sql.rpc.errors import CallError, invalid
from z4sql.web.bodies import Bodies
from z4sql.web.gateway import CONTENT_TYPE, error_response, is_json, until_gone

_REQUEST_BYTES_MAX: Final = 1 << 20
ROWS_MAX: Final = 10_000
"""Maximum number of rows in one response."""
_RETRY_MS: Final = 500
WITHOUT_ACCOUNTS: Final = "root"
"""The user name for queries if authentication is disabled, in which case every client has full access."""


class SqlQueries:
    """A client for the JSON socket of the SQL process.

    `json_socket` is the path of the socket, or None if SQL is disabled on this peer.
    `z4sql.sql.wire.json_queries` describes the protocol.
    """

    def __init__(self, json_socket: Path | None, guard: Guard | None, bodies: Bodies) -> None:
        self._socket = json_socket
        self._guard = guard
        self._bodies = bodies

    async def answer(self, request: Request) -> Response:
        """Handle ``POST /v1/sql``: authorize the request, relay it, and return the result or an error."""
        try:
            admitted = self._guard and self._guard.admit_request(SQL, request)
            if not is_json(request.headers.get("content-type", "")):
                problem = invalid("content-type", f"must be {CONTENT_TYPE}")
                return error_response(problem, HTTPStatus.UNSUPPORTED_MEDIA_TYPE)
            user = admitted.user_name if admitted else WITHOUT_ACCOUNTS
            host = request.client.host if request.client else ""
            async with self._bodies.read(request, _REQUEST_BYTES_MAX) as body:
                return await self._asked(request, _message(user, host, body))
        except CallError as error:
            return error_response(error)

    async def rows(self, user: str, query: str, params: Sequence[object]) -> list[Mapping[str, Any]]:
        """Run an internal query with the permissions of `user`, and return its rows keyed by column name.

        Raises:
            CallError: UNAVAILABLE if the SQL process is not running, or INTERNAL if it rejects the query,
                which indicates a bug in z4.
        """
        body = json.dumps({"query": query, "params": params, "max_rows": ROWS_MAX}).encode()
        try:
            status, answer = await self._ask(_message(user, "", body))
        except (OSError, ValueError, asyncio.IncompleteReadError):
            raise _starting() from None
        told = json.loads(answer)
        if status != HTTPStatus.OK:
            raise CallError(StatusCode.INTERNAL, f"{told['message']}: {query}")
        names = [column["name"] for column in told["columns"]]
        return [dict(zip(names, row, strict=True)) for row in told["rows"]]

    async def _asked(self, request: Request, message: bytes) -> Response:
        asking = asyncio.create_task(self._ask(message))
        leaving = asyncio.create_task(until_gone(request))
        try:
            await asyncio.wait((asking, leaving), return_when=asyncio.FIRST_COMPLETED)
            if not asking.done():
                raise CallError(StatusCode.CANCELLED, "the client went away")
            status, answer = asking.result()
        except (OSError, ValueError, asyncio.IncompleteReadError):
            raise _starting() from None
        finally:
            leaving.cancel()
            asking.cancel()
        return Response(answer, status, {"cache-control": "no-store"}, CONTENT_TYPE)

    async def _ask(self, message: bytes) -> tuple[int, bytes]:
        """Send `message` to the SQL process, and return the HTTP status and body of its response.

        Raises:
            OSError: If the process is not running.
            ValueError: If the process closed the connection without responding.
            CallError: If SQL is disabled on this peer.
        """
        if self._socket is None:
            raise _off()
        with socket_name(self._socket) as name:
            reader, writer = await asyncio.open_unix_connection(name)
        try:
            writer.write(message)
            await writer.drain()
            status, size = (await reader.readline()).split()
            return int(status), await reader.readexactly(int(size))
        finally:
            writer.close()


def _message(user: str, host: str, body: bytes) -> bytes:
    return json.dumps([user, host, len(body)]).encode() + b"\n" + body


def _off() -> CallError:
    return CallError(
        StatusCode.UNAVAILABLE,
        "this peer serves no SQL (Z4_SQL_ENABLED): ask another one",
        reason="SQL_OFF",
    )


def _starting() -> CallError:
    return CallError(
        StatusCode.UNAVAILABLE,
        "the SQL process is starting; retry in a moment, or ask another peer",
        reason="SQL_STARTING",
        retry_ms=_RETRY_MS,
    )
