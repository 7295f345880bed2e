"""Serves unary RPCs as JSON, for example ``POST /z4.Collection/CreateTask`` with the request as its body.

The format follows the Connect protocol (connectrpc.com/docs/protocol, "Unary-Request"), so Connect clients
work. Errors have the additional members ``reason`` and ``field``. Authentication, roles and metrics are the
same as for gRPC. With the content type ``application/proto``, the request and the response are binary
protobuf messages, which saves their conversion. The blocking Python client uses that form.
"""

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
from typing import Final

from google.protobuf import json_format
from google.protobuf.any_pb2 import Any
from google.protobuf.descriptor import FileDescriptor, MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from grpc import StatusCode
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from h2rpc.read_scheduler import Share
from h2rpc.sockets import address_text
from raftcore import await_shared
from z4sql.server.rpc.errors import (
    NO_LEADER,
    OUTCOME_UNKNOWN,
    TOO_LARGE,
    CallError,
    UnknownField,
    invalid,
    malformed,
    shutting_down,
    truncate,
)
from z4sql.server.rpc.methods import LocalCall, Methods
from z4sql.server.web.bodies import BodyReader, client_disconnected_error, too_large
from z4sql.server.web.json_messages import find_closest, read_message, write_message

CONTENT_TYPE: Final = "application/json"
PROTOBUF: Final = "application/proto"
_LAG_HEADER: Final = "z4-lag-ms"
_MAX_INLINE_BYTES: Final = 32 << 10
_MAX_SMALL_BYTES: Final = 256 << 10
"""Maximum size of a message that counts as small for JSON conversion, in bytes.

A small message converts within about 0.1 seconds. Larger messages can take seconds, so they wait in a
separate queue.
"""
_MAX_CALLERS: Final = 1_024
"""Maximum number of callers whose recent JSON conversion time is tracked for fair scheduling."""
_DEADLINE_GRACE_S: Final = 0.25
"""Extra time after a call's deadline in which the handler can return a more specific error, in seconds."""
_WATCH_DELAY_S: Final = 0.02
"""How long a call runs before the gateway starts to watch for a client disconnect, in seconds.

Most calls finish sooner, and so avoid the cost of watching.
"""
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


class _FairLock:
    """A lock that shares JSON conversion time fairly among callers.

    When the lock is released, it goes to the waiting caller that has recently held it for the shortest time.
    """

    def __init__(self) -> None:
        self._get_share = lru_cache(_MAX_CALLERS)(lambda _caller: Share())
        self._waiting: dict[asyncio.Future[None], Share] = {}
        self._is_locked = False

    @asynccontextmanager
    async def acquire(self, caller: str) -> AsyncIterator[None]:
        """Hold the lock for one JSON conversion, and add the elapsed time to the recent usage of `caller`."""
        share = self._get_share(caller)
        if self._is_locked:
            await self._wait(share)

        self._is_locked = True
        started_s = perf_counter()
        try:
            yield
        finally:
            share.used_s += perf_counter() - started_s
            self._wake_next()

    async def _wait(self, share: Share) -> None:
        waiter = asyncio.get_running_loop().create_future()
        self._waiting[waiter] = share
        try:
            await waiter
        except asyncio.CancelledError:
            self._waiting.pop(waiter, None)
            # If the lock was handed over just before the cancellation, pass it to the next waiter.
            if not waiter.cancelled():
                self._wake_next()
            raise

    def _wake_next(self) -> None:
        """Hand the lock to the waiter with the least recent usage, or release it if none is waiting."""
        while self._waiting:
            waiter = min(self._waiting, key=lambda item: self._waiting[item].rank())
            del self._waiting[waiter]
            if not waiter.cancelled():
                # The lock stays locked, so a new caller cannot take it before the waiter resumes.
                waiter.set_result(None)
                return

        self._is_locked = False


class JsonGateway:
    """An ASGI application that serves unary RPCs as JSON at ``/SERVICE/METHOD``."""

    def __init__(self, methods: Methods, file: FileDescriptor, bodies: BodyReader, *, max_bytes: int) -> None:
        """Expose the handlers in `methods` for the services that `file` describes.

        `max_bytes` is the maximum size of a request body, which also applies after decompression.
        """
        self._methods = methods
        self._max_bytes = max_bytes
        self._bodies = bodies
        self._small_lock = _FairLock()
        self._large_lock = _FairLock()
        """The locks that serialize the JSON conversions of small messages and of large messages.

        Conversions are serialized because each can need 20 times as much memory as the size of its JSON.
        """
        self._descriptors: dict[str, MethodDescriptor] = {
            f"/{service.full_name}/{method.name}": method
            for service in file.services_by_name.values()
            for method in service.methods
        }
        self._paths_by_method = {path.rpartition("/")[2]: path for path in self._descriptors}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        response = await self._respond(Request(scope, receive))
        await response(scope, receive, send)

    async def _respond(self, request: Request) -> Response:
        path = request.scope["path"]
        if path not in self._descriptors:
            return self._reject_unknown_path(path)

        try:
            if request.method != "POST":
                return error_response(
                    CallError(StatusCode.UNIMPLEMENTED, f"method not allowed for {path}; use POST"),
                    HTTPStatus.METHOD_NOT_ALLOWED,
                    {"allow": "POST"},
                )

            content_type = request.headers.get("content-type", "")
            if content_type != PROTOBUF and not is_json(content_type):
                return error_response(
                    invalid("content-type", f"must be {CONTENT_TYPE} or {PROTOBUF}"),
                    HTTPStatus.UNSUPPORTED_MEDIA_TYPE,
                    {"accept-post": f"{CONTENT_TYPE}, {PROTOBUF}"},
                )

            if path not in self._methods.unary_calls:
                raise CallError(
                    StatusCode.UNIMPLEMENTED,
                    f"{path} is a streaming RPC, which the JSON API does not support; use gRPC",
                )

            version = request.headers.get("connect-protocol-version", "1")
            if version != "1":
                raise invalid("connect-protocol-version", f"must be 1, got {version!r}")

            metadata = tuple(request.headers.items())
            address = address_text(request.scope.get("client"))
            context = LocalCall(metadata, parse_timeout(request.headers), address)

            # Authorize before reading the body, so that an unauthorized client cannot make this peer do work.
            user = self._methods.admit(path, metadata, address)
            if content_type == PROTOBUF:
                return await self._call_binary(request, path, context)

            # All connections of one user from one host share their conversion time.
            host, _, _ = address.rpartition(":")
            return await self._call_json(request, path, context, caller_key=f"{user} {host}")
        except CallError as error:
            return error_response(error)

    def _reject_unknown_path(self, path: str) -> Response:
        # Unauthenticated clients can trigger this search. Comparing only method names is much cheaper.
        _, _, method_name = path.rpartition("/")
        closest = find_closest(method_name, self._paths_by_method)

        hint = f"; did you mean {self._paths_by_method[closest]}?" if closest else ""
        problem = f"unknown path {truncate(path)}{hint}"
        return error_response(CallError(StatusCode.UNIMPLEMENTED, problem), HTTPStatus.NOT_FOUND)

    async def _call_json(self, request: Request, path: str, context: LocalCall, caller_key: str) -> Response:
        """Serve a call whose request and response are JSON."""
        method = self._descriptors[path]
        request_class = GetMessageClass(method.input_type)
        try:
            data = await self._read_request(request, request_class(), caller_key)
        except CallError as error:
            self._methods.report_unreadable(path, _remove_values(error), context)
            raise

        encoded = await self._call(request, path, data, context)
        lag_ms = self._methods.lag_ms

        response = GetMessageClass(method.output_type).FromString(encoded)
        text = await self._convert(
            request, caller_key, len(encoded), lambda _on_value: write_message(response)
        )
        return Response(text, headers={_LAG_HEADER: str(lag_ms)}, media_type=CONTENT_TYPE)

    async def _call_binary(self, request: Request, path: str, context: LocalCall) -> Response:
        """Serve a call whose request and response are binary protobuf messages."""
        if request.headers.get("content-encoding", "identity").lower() != "identity":
            raise CallError(
                StatusCode.UNIMPLEMENTED,
                f"{PROTOBUF} requests cannot be compressed; remove the content-encoding header",
            )

        # The call is awaited after the body has stopped counting against the memory limit for uploads.
        try:
            async with self._bodies.read(request, self._max_bytes) as body:
                calling = self._call(request, path, body, context)
        except CallError as error:
            self._methods.report_unreadable(path, error, context)
            raise
        return Response(await calling, media_type=PROTOBUF)

    async def _read_request(self, request: Request, message: Message, caller_key: str) -> bytes:
        """Read the JSON body into `message`, and return it in protobuf's binary encoding.

        Raises:
            CallError: If the body is invalid, too large or too slow, or has an unsupported content encoding.
        """
        encoding = request.headers.get("content-encoding", "identity").lower()
        if encoding not in ("identity", "gzip"):
            raise CallError(StatusCode.UNIMPLEMENTED, f"unsupported content-encoding {encoding!r}; use gzip")

        async with self._bodies.read(request, self._max_bytes) as body:

            def convert(on_value: Callable[[], None] | None) -> bytes:
                text = body if encoding == "identity" else _decompress(body, self._max_bytes)
                read_message(text, message, on_value)
                return message.SerializeToString()

            size = len(body) if encoding == "identity" else _decompressed_size(body)
            return await self._convert(request, caller_key, size, convert)

    async def _convert(
        self,
        request: Request,
        caller_key: str,
        size: int,
        convert: Callable[[Callable[[], None] | None], bytes],
    ) -> bytes:
        """Run a conversion between JSON and protobuf, in a thread if the message is large.

        Converting a large batch can take a second, which would delay Raft heartbeats if it ran on the event
        loop.

        Args:
            request: The HTTP request, which is watched for a disconnect.
            caller_key: Identifies the caller, so that conversion time is shared fairly among callers.
            size: The size of the input, in bytes.
            convert: The function that performs the conversion. It receives a callback or None, and must
                invoke the callback before each JSON value. The callback aborts the conversion with an
                exception if the client has disconnected.
        """
        if size <= _MAX_INLINE_BYTES:
            return convert(None)
        lock = self._small_lock if size <= _MAX_SMALL_BYTES else self._large_lock
        return await while_connected(request, _convert_in_thread(lock, caller_key, convert))

    async def _call(self, request: Request, path: str, data: bytes, context: LocalCall) -> bytes:
        """Run the handler of `path`, and cancel it if the deadline passes or the client disconnects."""
        calling = self._methods.unary_calls[path](data, context)
        try:
            return await while_connected(request, calling, get_time_limit_s(context))
        except TimeoutError:
            raise deadline_exceeded() from None


def _remove_values(error: CallError) -> CallError:
    """Return an error of the JSON parser without its message, which may quote a payload or metadata."""
    if error.code is not StatusCode.INVALID_ARGUMENT or isinstance(error, UnknownField):
        return error
    if error.field:
        return invalid(error.field, "has an invalid value")
    return malformed("the request body is not a valid JSON request")


def get_time_limit_s(context: LocalCall) -> float | None:
    """Return the seconds after which a handler is cancelled, or None if its call has no deadline."""
    remaining_s = context.time_remaining()
    return None if remaining_s is None else remaining_s + _DEADLINE_GRACE_S


def deadline_exceeded() -> CallError:
    """Return the error for a handler that was cancelled after the deadline of its call."""
    return CallError(
        StatusCode.DEADLINE_EXCEEDED,
        "connect-timeout-ms: deadline exceeded; the request may or may not have been applied",
        reason=OUTCOME_UNKNOWN,
    )


async def _convert_in_thread(
    lock: _FairLock, caller_key: str, convert: Callable[[Callable[[], None]], bytes]
) -> bytes:
    async with lock.acquire(caller_key):
        cancelled = threading.Event()

        def check_cancelled() -> None:
            if cancelled.is_set():
                raise client_disconnected_error()

        converting = asyncio.ensure_future(asyncio.to_thread(convert, check_cancelled))
        try:
            return await await_shared(converting)
        except asyncio.CancelledError:
            cancelled.set()
            with suppress(CallError):
                await converting  # The thread holds its memory until it exits.
            raise


def _decompress(body: bytes, max_bytes: int) -> bytes:
    """Decompress a gzip request body.

    Raises:
        CallError: If the body is not gzip, is truncated, or decompresses to more than `max_bytes`.
    """
    reader = zlib.decompressobj(wbits=_GZIP)
    try:
        decompressed = reader.decompress(body, max_bytes + 1)
    except zlib.error:
        raise malformed("content-encoding: the request body is not valid gzip") from None

    if len(decompressed) > max_bytes:
        raise too_large(max_bytes)
    if not reader.eof:
        raise malformed("content-encoding: the gzip data is truncated")
    return decompressed


def _decompressed_size(body: bytes) -> int:
    """Return the decompressed size of the gzip data `body`, or 0 if `body` is not valid gzip.

    Decompression stops early, so the result is at most `_MAX_SMALL_BYTES` + 1.
    """
    try:
        return len(zlib.decompressobj(wbits=_GZIP).decompress(body, _MAX_SMALL_BYTES + 1))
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
        if error.reason == TOO_LARGE:
            status = HTTPStatus.REQUEST_ENTITY_TOO_LARGE
        else:
            status = _HTTP_STATUS.get(code, HTTPStatus.INTERNAL_SERVER_ERROR)

    if status == HTTPStatus.UNAUTHORIZED:
        headers = {"www-authenticate": "Bearer"}
    elif code in (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED):
        # A load balancer can then choose another peer. Clients such as `fetch` cannot reconnect on their own.
        headers = {**(headers or {}), "connection": "close"}

    content: dict[str, object] = {
        "code": code.name.lower().replace("cancelled", "canceled"),  # The spelling of the Connect protocol.
        "message": error.message,
        "reason": error.reason,
    }
    if error.field:
        content["field"] = error.field
    content["details"] = [_encode_detail(detail) for detail in error.as_message().details]
    return Response(json.dumps(content), status, headers, CONTENT_TYPE)


def _encode_detail(detail: Any) -> dict[str, object]:
    """Encode an error detail for Connect, with a readable form in ``debug`` and base64 in ``value``."""
    debug = json_format.MessageToDict(detail)
    del debug["@type"]
    value = b64encode(detail.value).decode().rstrip("=")
    return {"type": detail.TypeName(), "value": value, "debug": debug}


async def while_connected[T](request: Request, work: Awaitable[T], timeout_s: float | None = None) -> T:
    """Await `work` and return its result, cancelling it if the client of `request` disconnects.

    The request body must already have been read, because this function discards the rest of it.

    Raises:
        TimeoutError: If `work` takes longer than `timeout_s` seconds.
        CallError: If the client disconnects or this peer is stopping.
    """
    timeout = asyncio.timeout(timeout_s)
    watcher: asyncio.Task[None] | None = None
    is_disconnected = False

    async def watch() -> None:
        nonlocal is_disconnected
        while (await request.receive())["type"] != "http.disconnect":
            pass

        # Cancel `work` by letting the timeout expire now.
        is_disconnected = True
        if not timeout.expired():
            timeout.reschedule(0.0)

    def start_watching() -> None:
        nonlocal watcher
        watcher = asyncio.create_task(watch())

    timer = asyncio.get_running_loop().call_later(_WATCH_DELAY_S, start_watching)
    try:
        async with timeout:
            return await work
    except TimeoutError:
        if is_disconnected:
            raise client_disconnected_error() from None
        raise
    except asyncio.CancelledError:
        raise shutting_down() from None
    finally:
        timer.cancel()
        if watcher is not None:
            watcher.cancel()


def is_json(content_type: str) -> bool:
    """Return True if a ``Content-Type`` value is ``application/json`` with UTF-8 or no charset."""
    kind, *parameters = (part.strip().lower() for part in content_type.split(";"))
    if kind != CONTENT_TYPE:
        return False

    for parameter in parameters:
        if parameter.startswith("charset="):
            charset = parameter.removeprefix("charset=").strip('"')
            if charset not in ("utf-8", "utf8"):
                return False
    return True


def parse_timeout(headers: Mapping[str, str]) -> float | None:
    """Return the ``connect-timeout-ms`` header in seconds, or None if it is absent.

    Raises:
        CallError: If the value is not a number of at most 10 digits (Connect protocol, "Timeout").
    """
    header = headers.get("connect-timeout-ms")
    if header is None:
        return None
    if not (header.isascii() and header.isdecimal() and len(header) <= _TIMEOUT_DIGITS):
        raise invalid("connect-timeout-ms", f"must be an integer of at most {_TIMEOUT_DIGITS} digits")
    return int(header) / 1000
