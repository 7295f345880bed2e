"""An ASGI 3 application that serves gRPC with handlers written for `grpc.aio.Server`.

Generated servicers, grpcio-health-checking, grpcio-reflection and handlers of raw bytes run unchanged. The
ASGI server provides HTTP/2. This module implements messages, metadata, deadlines and statuses as specified in
"gRPC over HTTP2" (PROTOCOL-HTTP2.md).
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, NoReturn

import grpc
import structlog
from grpc import StatusCode

from h2rpc.asgi import HEADERS_ONLY, Event, Receive, Scope, Send
from h2rpc.grpc_messages import (
    CONTENT_TYPE,
    MAX_QUOTED_CHARACTERS,
    CallEnded,
    CallOptions,
    CompressedMessage,
    MessageParser,
    MessageTooLarge,
    Metadata,
    decode_metadata,
    fields,
    framed,
    status_fields,
)
from h2rpc.sockets import address_text

MAX_MESSAGE_BYTES: Final = 16 << 20

_HEADERS: Final = (CONTENT_TYPE, (b"grpc-accept-encoding", b"identity,deflate,gzip"))
_START: Final[Event] = {
    "type": "http.response.start",
    "status": 200,
    "headers": _HEADERS,
    "trailers": True,
}
_OK: Final[Event] = {"type": "http.response.trailers", "headers": ((b"grpc-status", b"0"),)}
_MESSAGES_PER_ITERATION: Final = 16
"""Number of messages after which a stream yields to the event loop.

Reading buffered messages never blocks, so a stream could otherwise starve the others. Each KiB read or
written counts as one more message.
"""

_log = structlog.get_logger()


class GrpcApp:
    """An ASGI application that dispatches gRPC calls to registered handlers, like `grpc.aio.Server`."""

    def __init__(
        self,
        max_message_bytes: int = MAX_MESSAGE_BYTES,
        admit: Callable[[str, Metadata, str], int] | None = None,
        on_too_large: Callable[[str, MessageTooLarge, ServerCall], None] = lambda *_: None,
    ) -> None:
        """Create an application without handlers.

        Args:
            max_message_bytes: The maximum size of a request message if `admit` is None.
            admit: Called with the path, metadata and client address before any message is read. It returns
                the call's maximum message size in bytes, or raises `CallEnded` to reject the call.
            on_too_large: Called with the path, the status and the call if a message exceeds that size, unless
                the handler receives the error while it reads a stream.
        """
        self._on_too_large = on_too_large
        self._admit = admit or (lambda _path, _metadata, _address: max_message_bytes)
        self._handlers: list[grpc.GenericRpcHandler] = []
        self._found: dict[str, grpc.RpcMethodHandler] = {}

    def add_generic_rpc_handlers(self, handlers: Iterable[grpc.GenericRpcHandler]) -> None:
        self._handlers.extend(handlers)

    def add_registered_method_handlers(
        self, service: str, handlers: Mapping[str, grpc.RpcMethodHandler]
    ) -> None:
        self._found.update({f"/{service}/{name}": handler for name, handler in handlers.items()})

    def handler(self, path: str) -> grpc.RpcMethodHandler | None:
        """Return the handler for a path of the form ``/package.Service/Method``, or None."""
        found = self._found.get(path)
        if found is not None:
            return found

        # Only matches are cached, so unknown paths cannot fill the memory.
        details = _CallDetails(path)
        for generic_handler in self._handlers:
            found = generic_handler.service(details)
            if found is not None:
                self._found[path] = found
                return found
        return None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one POST request with the content type application/grpc."""
        if "http.response.trailers" not in scope.get("extensions", {}):
            await send({"type": "http.response.start", "status": 426, "headers": ((b"upgrade", b"h2c"),)})
            await send({"type": "http.response.body", "body": b"gRPC requires HTTP/2\n"})
            return

        with suppress(OSError):  # The client has disconnected.
            await self._serve_request(scope, receive, send)

    async def _serve_request(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Run the call's handler, and send its outcome as the status of the call."""
        path = scope["path"]
        call = ServerCall(scope, receive, send)

        try:
            handler = self.handler(path)
            if handler is None:
                raise CallEnded(StatusCode.UNIMPLEMENTED, f"unknown method {path[:MAX_QUOTED_CHARACTERS]}")
            await call.run(handler, partial(self._admit, path))
        except CallEnded as ended:
            if isinstance(ended, MessageTooLarge):
                self._on_too_large(path, ended, call)
            await call.end(ended.code, ended.details, ended.metadata)
        except asyncio.CancelledError:
            if call.eviction_status is not None:
                await call.end(call.eviction_status.code, call.eviction_status.details)
            elif call.time_remaining() == 0.0:
                await call.end(StatusCode.DEADLINE_EXCEEDED, "deadline exceeded")
            else:
                # Assume that the server cancelled. If the client did, it never sees this status.
                await call.end(StatusCode.UNAVAILABLE, "the server is shutting down; reconnect to continue")
        except BrokenPipeError:
            raise
        except Exception as error:
            _log.exception("call_failed", method=path)
            await call.end(
                StatusCode.UNKNOWN, f"internal error ({type(error).__name__}); see the server log for details"
            )
        else:
            await call.end(StatusCode.OK, "")


class ServerCall:
    """The context of one call. It implements the commonly used part of `grpc.aio.ServicerContext`."""

    def __init__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self._headers: Iterable[tuple[bytes, bytes]] = scope["headers"]
        self._metadata: Metadata | None = None
        self._client = scope.get("client")
        self._receive = receive
        self._send = send
        self._messages = MessageParser(0)  # `run` replaces it once the size limit is known.
        self._task = asyncio.current_task()
        self.eviction_status: CallEnded | None = None
        """The status to report if the call was cancelled to free its message buffer."""

        self._decode: Callable[[bytes], Any] | None = None
        self._encode: Callable[[Any], bytes] | None = None
        self._deadline_s: float | None = None

        self._half_closed = False
        """True once the whole request body has been received."""
        self._started = False
        """True once the response headers have been sent."""
        self._body_ended = False
        """True once the last part of the response body has been sent."""
        self._messages_since_yield = 0
        self._has_backlog = False
        """True while parsed messages wait for the handler, and count against the memory limit."""

    # Called by handlers.

    def peer(self) -> str:
        """Return the client's ``HOST:PORT``, or "" if it is unknown."""
        return address_text(self._client)

    def invocation_metadata(self) -> Metadata:
        if self._metadata is None:
            self._metadata = decode_metadata(self._headers)
        return self._metadata

    def time_remaining(self) -> float | None:
        """Return the seconds until the call's deadline, or None if it has no deadline."""
        if self._deadline_s is None:
            return None
        return max(0.0, self._deadline_s - asyncio.get_running_loop().time())

    async def read(self) -> Any:
        """Return the next request message, or `grpc.aio.EOF` after the last one.

        Raises:
            CallEnded: If the message is truncated, is too large or cannot be decoded.
        """
        self._messages_since_yield += 1
        if self._messages_since_yield >= _MESSAGES_PER_ITERATION:
            self._messages_since_yield = 0
            await asyncio.sleep(0)

        messages = self._messages
        if self.eviction_status is not None:
            raise self.eviction_status  # Messages were discarded, so the later ones must not be read.

        # Receive body data until it completes a message.
        while not messages.complete:
            if self._half_closed:
                if messages.is_truncated:
                    raise CallEnded(
                        StatusCode.INTERNAL, "the request body is truncated in the middle of a message"
                    )
                return grpc.aio.EOF

            event = await self._receive()
            if event["type"] != "http.request":
                raise asyncio.CancelledError  # The client has disconnected, or the response is complete.

            messages.take(event.get("body", b""), self._cancel_with_status)
            self._half_closed = not event.get("more_body", False)
            if len(messages.complete) > 1:
                # A handler that waits for its client to read would hold these messages indefinitely.
                messages.count_buffered(self._cancel_with_status)
                self._has_backlog = True

        data = messages.complete.popleft()
        if self._has_backlog and not messages.complete:
            # Counting again releases the memory of the backlog.
            self._has_backlog = False
            messages.count_buffered(self._cancel_with_status)

        if isinstance(data, CompressedMessage):
            data = await data.decompress_in_background()
        self._messages_since_yield += len(data) >> 10  # Each KiB counts as a message.

        if self._decode is None:
            return data
        try:
            return self._decode(data)
        except Exception:
            # Each codec has its own exceptions. The fault is the client's, so nothing is logged.
            raise CallEnded(StatusCode.INTERNAL, "cannot decode the request message") from None

    async def write(self, message: Any) -> None:
        if not self._started:
            await self.send_initial_metadata(())

        body = framed(message if self._encode is None else self._encode(message))
        self._messages_since_yield += len(body) >> 10  # Each KiB counts as a message.
        await self._send({"type": "http.response.body", "body": body, "more_body": True})

    async def send_initial_metadata(self, metadata: Metadata) -> None:
        self._started = True
        if metadata:
            await self._send({**_START, "headers": (*_HEADERS, *fields(metadata))})
        else:
            await self._send(_START)

    async def abort(self, code: StatusCode, details: str = "", trailing_metadata: Metadata = ()) -> NoReturn:
        raise CallEnded(code, details, tuple(trailing_metadata))

    async def abort_with_status(self, status: grpc.Status) -> NoReturn:
        raise CallEnded(status.code, status.details or "", tuple(status.trailing_metadata or ()))

    # Called by the application.

    async def run(self, handler: grpc.RpcMethodHandler, admit: Callable[[Metadata, str], int]) -> None:
        """Check that the call is allowed, run `handler` within the deadline, and send the response messages.

        `admit` receives the call's metadata and the client's address. It returns the maximum size of a
        request message, or raises `CallEnded` to reject the call.

        Raises:
            CallEnded: If the call is rejected or aborted. The exception holds the status to send.
        """
        options = CallOptions.of(self._headers)
        max_message_bytes = admit(self.invocation_metadata(), self.peer())
        self._messages = MessageParser(max_message_bytes, options.encoding)
        if options.timeout_s is not None:
            self._deadline_s = asyncio.get_running_loop().time() + options.timeout_s

        self._decode = handler.request_deserializer
        self._encode = handler.response_serializer
        behavior = (
            handler.unary_unary or handler.stream_stream or handler.unary_stream or handler.stream_unary
        )

        # `GrpcApp` reports this cancellation as DEADLINE_EXCEEDED.
        timer = None
        if self._deadline_s is not None and self._task is not None:
            timer = asyncio.get_running_loop().call_at(self._deadline_s, self._task.cancel)

        try:
            request = self._requests() if handler.request_streaming else await self._read_unary_request()
            response = behavior(request, self)

            # An asynchronous generator yields its response messages.
            if hasattr(response, "__aiter__"):
                async for message in response:
                    await self.write(message)
                return

            # A coroutine returns its only message, or streams its messages by calling `write`.
            message = await response
            if not handler.response_streaming:
                await self._write_unary_response(message)
        finally:
            if timer is not None:
                timer.cancel()

    async def end(self, code: StatusCode, details: str, metadata: Metadata = ()) -> None:
        """Finish the response by sending the call's status.

        Raises:
            OSError: If the client has disconnected.
        """
        if not self._started:
            # A client's retry policy no longer applies once the response headers have arrived. The status
            # therefore goes into the only HEADERS frame, which the specification calls "Trailers-Only".
            headers = (*_HEADERS, *status_fields(CallEnded(code, details, metadata)))
            await self._send({"type": HEADERS_ONLY, "status": 200, "headers": headers})
            return

        if not self._body_ended:
            await self._send({"type": "http.response.body"})

        if code is StatusCode.OK:
            await self._send(_OK)
            return
        ended = CallEnded(code, details, metadata)
        await self._send({"type": "http.response.trailers", "headers": status_fields(ended)})

    def _cancel_with_status(self, eviction_status: CallEnded) -> None:
        self.eviction_status = eviction_status
        if self._task is not None:
            self._task.cancel()

    async def _write_unary_response(self, message: Any) -> None:
        if not self._started:
            self._started = True
            await self._send(_START)

        self._body_ended = True
        body = framed(message if self._encode is None else self._encode(message))
        await self._send({"type": "http.response.body", "body": body})

    async def _read_unary_request(self) -> Any:
        request = await self.read()
        if request is grpc.aio.EOF or self._messages.complete:
            raise CallEnded(StatusCode.UNIMPLEMENTED, "this method requires exactly one request message")
        return request

    async def _requests(self) -> AsyncIterator[Any]:
        while (request := await self.read()) is not grpc.aio.EOF:
            yield request


class _CallDetails(grpc.HandlerCallDetails):  # type: ignore[misc]  # grpc carries no types
    def __init__(self, method: str) -> None:
        self.method = method
        self.invocation_metadata = ()
