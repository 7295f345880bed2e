"""Serves the small binary calls of z4's clients over HTTP/1.1, without ASGI.

This is the path of `Client`, typed tasks, Django and Celery. It has the same results as `JsonGateway`, and
leaves every request to the application that needs one of the application's checks or error messages.
"""

import asyncio
from functools import partial
from http import HTTPStatus
from itertools import chain
from typing import Final

from h2rpc.http1_request import Http1Request
from z4sql.server.rpc.auth import Guard
from z4sql.server.rpc.errors import CallError, shutting_down
from z4sql.server.rpc.methods import LocalCall, Methods
from z4sql.server.web.cors import CLIENT_HEADER
from z4sql.server.web.gateway import (
    PROTOBUF,
    deadline_exceeded,
    error_response,
    get_time_limit_s,
    parse_timeout,
)

_OK: Final = int(HTTPStatus.OK)
_CONTENT_TYPE: Final = b"content-type: %s\r\n" % PROTOBUF.encode()
_SET_BY_SERVER: Final = (b"content-length", b"connection")
_CHECKED_BY_APPLICATION: Final = frozenset({"origin", "sec-fetch-site", "content-encoding", "expect"})


class ClientCalls:
    """The `h2rpc.http1.SmallRequest` handler of the service port."""

    def __init__(self, methods: Methods, guard: Guard | None) -> None:
        self._methods = methods
        self._guard = guard

    def serve(self, request: Http1Request) -> bool:
        """Start the call in `request` and return True, or return False if the application must serve it."""
        path = request.target.decode()
        address = request.connection.client_address
        if path not in self._methods.unary_calls:
            return False

        # No header contains a line feed, so all of them can be decoded in one call.
        # Names and values alternate in the result.
        texts = b"\n".join(chain.from_iterable(request.headers)).decode("latin-1").split("\n")
        metadata = tuple(zip(texts[::2], texts[1::2], strict=True))
        headers = dict(metadata)

        # The application serves the requests that it may have to check, reject or delay.
        if (
            CLIENT_HEADER not in headers
            or headers.get("content-type") != PROTOBUF
            or headers.get("connect-protocol-version", "1") != "1"
            or not _CHECKED_BY_APPLICATION.isdisjoint(headers)
            or (self._guard is not None and self._guard.get_rejection_delay_s(metadata, address))
        ):
            return False
        try:
            context = LocalCall(metadata, parse_timeout(headers), address)
        except CallError:
            return False

        data = b"".join(request.body)
        call = self._methods.direct.get(path)
        if call is not None:
            call(data, context, partial(_respond, request))
        else:
            request.run(partial(self._call, request, path, data, context))
        return True

    async def _call(self, request: Http1Request, path: str, data: bytes, context: LocalCall) -> None:
        try:
            self._methods.admit(path, context.invocation_metadata(), context.peer())
            async with asyncio.timeout(get_time_limit_s(context)):
                result = await self._methods.unary_calls[path](data, context)
        except CallError as error:
            _respond(request, error)
        except TimeoutError:
            _respond(request, deadline_exceeded())
        except asyncio.CancelledError:
            _respond(request, shutting_down())
        else:
            _respond(request, result)


def _respond(request: Http1Request, result: bytes | CallError) -> None:
    if isinstance(result, bytes):
        request.respond(_OK, _CONTENT_TYPE, result)
        return

    response = error_response(result)
    if "connection" in response.headers:  # `error_response` sets this header only to "close".
        request.keep_alive = False

    fields = [
        b"%s: %s\r\n" % (name, value) for name, value in response.raw_headers if name not in _SET_BY_SERVER
    ]
    request.respond(response.status_code, b"".join(fields), bytes(response.body))
