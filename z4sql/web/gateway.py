"""Serves unary RPCs as JSON, for example ``POST /z4.Collection/CreateTask`` with the request as its body.

The format follows the Connect protocol (connectrpc.com/docs/protocol, "Unary-Request"), so Connect clients
work. Errors have the additional members ``reason`` and ``field``. Authentication, roles and metrics are the
same as for gRPC.
"""

from __future__ import annotations

import asyncio
import json
import threading
import zlib
from base64 import b64encode
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import lru_cache
from http import HTTPStatus
from time import perf_counter
from typing import Final, TypeVar

from google.protobuf import json_format
from google.protobuf.any_pb2 import Any
from google.protobuf.descriptor import FileDescriptor, MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from grpc import StatusCode
from starlette.datastructures import Headers
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from h2rpc.read_scheduler import Share, call_task
from h2rpc.sockets import address_text
from z4sql.rpc.errors import (
    NO_LEADER,
    OUTCOME_UNKNOWN,
    TOO_LARGE,
    CallError,
    invalid,
    malformed,
    shutting_down,
    truncate,
)
from z4sql.rpc.methods import LocalCall, Methods
from z4sql.web.bodies import Bodies, client_left, too_large
from z4sql.web.json_messages import nearest, read_message, write_message

T = TypeVar("T")

CONTENT_TYPE: Final = "application/json"
_ON_THE_LOOP_BYTES_MAX: Final = 32 << 10
_SHORT_BYTES_MAX: Final = 256 << 10
"""Largest message that converts within about 0.1 s. Larger ones take seconds and use a separate queue."""
_CALLERS_MAX: Final = 1_024
"""Number of callers whose recent conversion time is tracked for fair scheduling."""
_LATE_S: Final = 0.25
"""Grace period after a deadline, so that a handler can return its own, more specific error."""
_GZIP: Final = 16 + zlib.MAX_WBITS
_TIMEOUT_DIGITS: Final = 10
_CLIENT_CLOSED: Final = 499
_HTTP_STATUS: Final[Mapping[StatusCode, int]] = {
    StatusCode.CANCELLED: _CLIENT_CLOSED,
    StatusCode.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
    StatusCode.DEADLINE_EXCEEDED: HTTPStatus.GATEWAY_TIMEOUT,
    StatusCode.NOT_FOUND: HTTPStatus.NOT_FOUND,
    StatusCode.ALREADY_EXISTS: HTTPStatus.CONFLICT,
    StatusCode.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
    StatusCode.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
    StatusCode.FAILED_PRECONDITION: HTTPStatus.BAD_REQUEST,
    StatusCode.ABORTED: HTTPStatus.CONFLICT,
    StatusCode.OUT_OF_RANGE: HTTPStatus.BAD_REQUEST,
    StatusCode.UNIMPLEMENTED: HTTPStatus.NOT_IMPLEMENTED,
    StatusCode.UNAVAILABLE: HTTPStatus.SERVICE_UNAVAILABLE,
    StatusCode.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
}
"""The HTTP status for each gRPC code (Connect protocol, "Error Codes"). Other codes map to 500."""


class _Line:
    """A fair lock for JSON conversions. The caller that recently used the least time acquires it next."""

    def __init__(self) -> None:
        self._share_of = lru_cache(_CALLERS_MAX)(lambda _caller: Share())
        self._waiting: dict[asyncio.Future[None], Share] = {}
        self._is_taken = False

    @asynccontextmanager
    async def turn(self, caller: str) -> AsyncIterator[None]:
        """Hold the lock for one conversion, and charge the time to `caller`."""
        share = self._share_of(caller)
        if self._is_taken:
            await self._called(share)
        self._is_taken = True
        begun_s = perf_counter()
        try:
            yield
        finally:
            share.taken_s += perf_counter() - begun_s
            self._call_next()

    async def _called(self, share: Share) -> None:
        turn = asyncio.get_running_loop().create_future()
        self._waiting[turn] = share
        try:
            await turn
        except asyncio.CancelledError:
            self._waiting.pop(turn, None)
            if not turn.cancelled():
                self._call_next()
            raise

    def _call_next(self) -> None:
        self._is_taken = False
        while self._waiting and not self._is_taken:
            turn = min(self._waiting, key=lambda one: self._waiting[one].rank())
            del self._waiting[turn]
            if not turn.cancelled():
                self._is_taken = True
                turn.set_result(None)


class JsonCalls:
    """An ASGI application that serves unary RPCs as JSON at ``/SERVICE/METHOD``."""

    def __init__(self, methods: Methods, file: FileDescriptor, bodies: Bodies, *, bytes_max: int) -> None:
        """Expose the handlers in `methods` for the services that `file` describes.

        `bytes_max` is the maximum size of a request body, which also applies after decompression.
        """
        self._methods = methods
        self._bytes_max = bytes_max
        self._bodies = bodies
        self._short, self._long = _Line(), _Line()
        """Queues for small and large conversions.

        Each runs one at a time, as it can need 20 times the JSON's size.
        """
        self._described: dict[str, MethodDescriptor] = {
            f"/{service.full_name}/{method.name}": method
            for service in file.services_by_name.values()
            for method in service.methods
        }
        self._path_of = {path.rpartition("/")[2]: path for path in self._described}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        response = await self._answer(Request(scope, receive))
        await response(scope, receive, send)

    async def _answer(self, request: Request) -> Response:
        path = request.scope["path"]
        method = self._described.get(path)
        if method is None:
            # Unauthenticated clients can trigger this search. Comparing only method names is much cheaper.
            near = nearest(path.rpartition("/")[2], self._path_of)
            hint = f"; did you mean {self._path_of[near]}?" if near else ""
            problem = f"there is no {truncate(path)}{hint}"
            return error_response(CallError(StatusCode.UNIMPLEMENTED, problem), HTTPStatus.NOT_FOUND)
        try:
            if request.method != "POST":
                return error_response(
                    CallError(StatusCode.UNIMPLEMENTED, f"{path} takes POST"),
                    HTTPStatus.METHOD_NOT_ALLOWED,
                    {"allow": "POST"},
                )
            if not is_json(request.headers.get("content-type", "")):
                return error_response(
                    invalid("content-type", f"must be {CONTENT_TYPE}: send `content-type: {CONTENT_TYPE}`"),
                    HTTPStatus.UNSUPPORTED_MEDIA_TYPE,
                    {"accept-post": CONTENT_TYPE},
                )
            if path not in self._methods.unary_calls:
                raise CallError(
                    StatusCode.UNIMPLEMENTED, f"{path} is a stream, which JSON calls cannot carry: use gRPC"
                )
            version = request.headers.get("connect-protocol-version", "1")
            if version != "1":
                raise invalid("connect-protocol-version", f"must be 1, is {version!r}")
            metadata = tuple(request.headers.items())
            caller = address_text(request.scope.get("client"))
            context = LocalCall(metadata, timeout_of(request.headers), caller)
            # Authorize before reading the body, so that an unauthorized client cannot make this peer do work.
            user = self._methods.admit(path, metadata, caller)
            by = f"{user} {caller.rpartition(':')[0]}"
            data = await self._request(request, GetMessageClass(method.input_type)(), by)
            answered = await self._call(request, path, data, context)
            answer = GetMessageClass(method.output_type).FromString(answered)
            text = await self._converted(request, by, len(answered), lambda _on_value: write_message(answer))
        except CallError as error:
            return error_response(error)
        return Response(text, media_type=CONTENT_TYPE)

    async def _request(self, request: Request, message: Message, by: str) -> bytes:
        """Read the JSON body into `message`, and return it in protobuf's binary encoding.

        Raises:
            CallError: If the body is invalid, too large or too slow, or has an unsupported content encoding.
        """
        packing = request.headers.get("content-encoding", "identity").lower()
        if packing not in ("identity", "gzip"):
            raise CallError(StatusCode.UNIMPLEMENTED, f"content-encoding {packing!r}: gzip is understood")
        async with self._bodies.read(request, self._bytes_max) as body:

            def convert(on_value: Callable[[], None]) -> bytes:
                text = body if packing == "identity" else _unpacked(body, self._bytes_max)
                read_message(text, message, on_value)
                return message.SerializeToString()

            size = len(body) if packing == "identity" else _unpacked_bytes(body)
            return await self._converted(request, by, size, convert)

    async def _converted(
        self, request: Request, by: str, size: int, convert: Callable[[Callable[[], None]], bytes]
    ) -> bytes:
        """Run a conversion between JSON and protobuf, in a thread if the message is large.

        A large batch can take a second, during which the event loop must keep sending heartbeats.

        Args:
            request: The HTTP request, which is watched for a disconnect.
            by: The caller that the conversion time is charged to.
            size: The size of the input, in bytes.
            convert: Performs the conversion. Before each value it must call its argument, which raises an
                error if the client has disconnected.
        """
        if size <= _ON_THE_LOOP_BYTES_MAX:
            return convert(lambda: None)
        line = self._short if size <= _SHORT_BYTES_MAX else self._long
        return await while_connected(request, _converted_apart(line, by, convert))

    async def _call(self, request: Request, path: str, data: bytes, context: LocalCall) -> bytes:
        """Run the handler of `path`, and cancel it if the deadline passes or the client disconnects."""
        left_s = context.time_remaining()
        calling = self._methods.unary_calls[path](data, context)
        try:
            return await while_connected(request, calling, None if left_s is None else left_s + _LATE_S)
        except TimeoutError:
            raise CallError(
                StatusCode.DEADLINE_EXCEEDED,
                "connect-timeout-ms: the time is over, and the outcome is unknown",
                reason=OUTCOME_UNKNOWN,
            ) from None


async def _converted_apart(line: _Line, by: str, convert: Callable[[Callable[[], None]], bytes]) -> bytes:
    async with line.turn(by):
        given_up = threading.Event()

        def go_on() -> None:
            if given_up.is_set():
                raise client_left()

        converting = asyncio.ensure_future(asyncio.to_thread(convert, go_on))
        try:
            return await asyncio.shield(converting)
        except asyncio.CancelledError:
            given_up.set()
            with suppress(CallError):
                await converting  # The thread holds its memory until it exits.
            raise


def _unpacked(body: bytes, bytes_max: int) -> bytes:
    """Decompress a gzip request body.

    Raises:
        CallError: If the body is not gzip, is truncated, or decompresses to more than `bytes_max`.
    """
    reader = zlib.decompressobj(wbits=_GZIP)
    try:
        unpacked = reader.decompress(body, bytes_max + 1)
    except zlib.error:
        raise malformed("content-encoding: the request is not gzip") from None
    if len(unpacked) > bytes_max:
        raise too_large(bytes_max)
    if not reader.eof:
        raise malformed("content-encoding: the request ends amid its gzip data")
    return unpacked


def _unpacked_bytes(body: bytes) -> int:
    """Return the decompressed size of `body`, capped just above `_SHORT_BYTES_MAX`, or 0 if it is not
    gzip.
    """
    try:
        return len(zlib.decompressobj(wbits=_GZIP).decompress(body, _SHORT_BYTES_MAX + 1))
    except zlib.error:
        return 0


def error_response(
    error: CallError, status: int | None = None, headers: Mapping[str, str] | None = None
) -> Response:
    """Convert `error` to an HTTP response in the Connect protocol's error format.

    If `status` is None, the HTTP status is derived from the error's code and reason.
    """
    code = StatusCode.UNAVAILABLE if error.reason == NO_LEADER else error.code
    if status is None:
        large = error.reason == TOO_LARGE
        status = (
            HTTPStatus.REQUEST_ENTITY_TOO_LARGE
            if large
            else _HTTP_STATUS.get(code, HTTPStatus.INTERNAL_SERVER_ERROR)
        )
    content: dict[str, object] = {
        "code": code.name.lower().replace("cancelled", "canceled"),
        "message": error.message,
        "reason": error.reason,
    }
    if status == HTTPStatus.UNAUTHORIZED:
        headers = {"www-authenticate": "Bearer"}
    if error.field:
        content["field"] = error.field
    content["details"] = [_detail(detail) for detail in error.as_message().details]
    return Response(json.dumps(content), status, headers, CONTENT_TYPE)


def _detail(detail: Any) -> dict[str, object]:
    """Encode an error detail for Connect, with a readable form in ``debug`` and base64 in ``value``."""
    debug = json_format.MessageToDict(detail)
    del debug["@type"]
    value = b64encode(detail.value).decode().rstrip("=")
    return {"type": detail.TypeName(), "value": value, "debug": debug}


async def while_connected(request: Request, work: Awaitable[T], limit_s: float | None = None) -> T:
    """Await `work` and return its result, cancelling it if the client of `request` disconnects.

    Raises:
        TimeoutError: If `work` takes longer than `limit_s` seconds.
        CallError: If the client disconnects or this peer is stopping.
    """
    working = call_task(work)
    watching = asyncio.create_task(until_gone(request))
    try:
        await asyncio.wait((working, watching), timeout=limit_s, return_when=asyncio.FIRST_COMPLETED)
        if not working.done():
            working.cancel()
            await asyncio.wait((working,))
        if not working.cancelled():
            return working.result()
        if watching.done():
            raise client_left()
        raise TimeoutError
    except asyncio.CancelledError:
        raise shutting_down() from None
    finally:
        watching.cancel()
        working.cancel()


async def until_gone(request: Request) -> None:
    """Wait until the client disconnects. The request body must already have been read."""
    while (await request.receive())["type"] != "http.disconnect":
        pass


def is_json(content_type: str) -> bool:
    """Return True if a ``Content-Type`` value is ``application/json`` with UTF-8 or no charset."""
    kind, *parameters = (part.strip().lower() for part in content_type.split(";"))
    return kind == CONTENT_TYPE and all(
        not one.startswith("charset=") or one.removeprefix("charset=").strip('"') in ("utf-8", "utf8")
        for one in parameters
    )


def timeout_of(headers: Headers) -> float | None:
    """Return the ``connect-timeout-ms`` header in seconds, or None if it is absent.

    Raises:
        CallError: If the value is not a number of at most 10 digits (Connect protocol, "Timeout").
    """
    given = headers.get("connect-timeout-ms")
    if given is None:
        return None
    if not (given.isascii() and given.isdecimal() and len(given) <= _TIMEOUT_DIGITS):
        raise invalid("connect-timeout-ms", f"must be a number of up to {_TIMEOUT_DIGITS} digits")
    return int(given) / 1000
