"""Connects the RPC method table, health checks and reflection to the service port."""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import FileDescriptor
from grpc_health.v1 import health
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_reflection.v1alpha import reflection
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse

from h2rpc.engine import Headers
from h2rpc.grpc_app import MAX_MESSAGE_BYTES, GrpcApp
from h2rpc.grpc_direct import UnaryCall
from h2rpc.grpc_messages import CONTENT_TYPE, CallEnded, status_fields
from h2rpc.listener import ListenerConfig
from z4sql.access.shares import is_exempt
from z4sql.access.users import PEER, User
from z4sql.fairness.shares import Shares
from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.auth import Guard, Metadata, token_required
from z4sql.server.rpc.clients import CLIENT_HEADER
from z4sql.server.rpc.errors import CallError, malformed
from z4sql.server.rpc.health import HealthService
from z4sql.server.rpc.methods import DirectHandler, Methods

SERVICES = tuple(
    pb.DESCRIPTOR.services_by_name[name].full_name for name in sorted(pb.DESCRIPTOR.services_by_name)
)

_MAX_UNAUTHENTICATED_MESSAGE_BYTES: Final = 4 << 10
"""Request size limit for unauthenticated clients, which only use health checks and reflection."""
_STANDARD_SERVICES: Final = "/grpc."
"""Path prefix of the standard gRPC health and reflection services.

Their requests are limited to `_MAX_UNAUTHENTICATED_MESSAGE_BYTES`, even if the caller is authenticated.
"""
_REFLECTION_V1: Final = "grpc.reflection.v1.ServerReflection"
_MALFORMED_HEADERS: Final = (
    "malformed request headers. HTTP/2 requires a host (`:authority`), which a proxy's health check may "
    "omit. It forbids uppercase names, leading or trailing whitespace in a value, and connection-specific "
    "headers such as `connection`"
)


class Services:
    """z4's RPC methods together with the standard gRPC health and reflection services."""

    def __init__(self, methods: Methods) -> None:
        self._methods = methods
        self._health = HealthService(("", *SERVICES))

    def add_to(self, server: GrpcApp) -> None:
        server.add_generic_rpc_handlers((self._methods,))
        self._add_health(server)
        _add_reflection(server)

    def set_serving(self, serving: bool) -> None:
        """Set whether the gRPC health service reports this peer as ready for calls."""
        self._health.set_serving(serving)

    def set_stopping(self) -> None:
        """Make the gRPC health service report NOT_SERVING permanently."""
        self._health.set_stopping()

    def _add_health(self, server: GrpcApp) -> None:
        """Register `Check` and `Watch`. The optional method `List` is UNIMPLEMENTED, like any unknown one."""
        decode = HealthCheckRequest.FromString
        encode = HealthCheckResponse.SerializeToString
        handlers = {
            "Check": grpc.unary_unary_rpc_method_handler(self._health.Check, decode, encode),
            "Watch": grpc.unary_stream_rpc_method_handler(self._health.Watch, decode, encode),
        }
        server.add_registered_method_handlers(health.SERVICE_NAME, handlers)


def _add_reflection(server: GrpcApp) -> None:
    """Register both versions of the reflection service, which have identical messages."""
    # Tools describe every listed service, and grpcio-reflection has a descriptor only for v1alpha.
    listed = (*SERVICES, health.SERVICE_NAME, reflection.SERVICE_NAME)
    servicer = reflection.aio.ReflectionServicer(listed, _Symbols())
    handler = grpc.stream_stream_rpc_method_handler(
        servicer.ServerReflectionInfo,
        ServerReflectionRequest.FromString,
        ServerReflectionResponse.SerializeToString,
    )
    for service in (_REFLECTION_V1, reflection.SERVICE_NAME):
        server.add_registered_method_handlers(service, {"ServerReflectionInfo": handler})


class _Symbols:
    """A descriptor pool that also resolves method names, which ``grpcurl describe`` needs."""

    def __init__(self) -> None:
        self._pool = descriptor_pool.Default()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pool, name)

    def FindFileContainingSymbol(self, name: str) -> FileDescriptor:
        """Return the descriptor of the file that defines the symbol or method `name`.

        Raises:
            KeyError: If `name` is unknown.
        """
        try:
            return self._pool.FindFileContainingSymbol(name)
        except KeyError:
            return self._pool.FindMethodByName(name).containing_service.file


def make_admission_check(methods: Methods) -> Callable[[str, Metadata, str], int]:
    """Return the callback that `GrpcApp` uses to admit a call before it reads the request.

    The callback takes the path, the metadata and the client address, and returns the maximum request size in
    bytes. It raises `CallEnded` to reject the call.
    """

    def admit(path: str, metadata: Metadata, address: str) -> int:
        try:
            user_name = methods.admit(path, metadata, address)
        except CallError as rejection:
            raise _end_with(rejection) from None

        # The name is empty if the method requires no authentication.
        if user_name and not path.startswith(_STANDARD_SERVICES):
            return MAX_MESSAGE_BYTES
        return _MAX_UNAUTHENTICATED_MESSAGE_BYTES

    return admit


def direct_calls(methods: Methods) -> dict[bytes, Callable[[bytes, UnaryCall], None]]:
    """Return the handlers that `Listener` calls for small requests without an asyncio task, by RPC path."""

    def respond(call: UnaryCall, result: bytes | CallError) -> None:
        if isinstance(result, bytes):
            call.respond(result)
        else:
            call.end(_end_with(result))

    def take(begin: DirectHandler, data: bytes, call: UnaryCall) -> None:
        begin(data, call, partial(respond, call))

    return {path.encode(): partial(take, begin) for path, begin in methods.direct.items()}


class UserConnections:
    """Prevents any single user from occupying all connections of the service port."""

    def __init__(self, guard: Guard) -> None:
        self._guard = guard
        self._shares = Shares()
        self._owners: dict[object, User] = {}

    def acquire(self, connection: object, headers: Iterable[tuple[bytes, bytes]], limit: int) -> bool:
        """Count `connection` against the connection limit of the user whose token is in `headers`.

        Returns:
            False if the token is invalid, or if the user already holds its fair share of the `limit`
            connections.
        """
        user = self._guard.identify(headers)
        if user is None:
            return False
        if not self._shares.acquire(user.name, limit, is_exempt=is_exempt(user)):
            return False

        self._owners[connection] = user
        return True

    def release(self, connection: object) -> None:
        """Remove `connection` from its user's connection count. Do nothing if it was never counted."""
        if (user := self._owners.pop(connection, None)) is not None:
            self._shares.release(user.name)


def build_listener_config(guard: Guard | None) -> ListenerConfig:
    """Return the settings of the service port. Without a `guard`, every caller is trusted like a peer."""
    if guard is None:
        return ListenerConfig(
            is_authenticated=lambda _headers: True,
            shares=None,
            malformed=malformed_response(guarded=False),
            client_header=CLIENT_HEADER.encode(),
            is_proxy=lambda _headers: True,
        )

    return ListenerConfig(
        is_authenticated=guard.has_valid_token,
        shares=UserConnections(guard),
        malformed=malformed_response(guarded=True),
        client_header=CLIENT_HEADER.encode(),
        is_proxy=lambda headers: guard.identify(headers) is PEER,
    )


def malformed_response(*, guarded: bool) -> Headers:
    """Return the response headers that a `Listener` sends if a request's headers are malformed.

    The status is 400 if authentication is disabled. If it is enabled (`guarded`), the status is 401, because
    no token can be read from malformed headers.
    """
    error = malformed(_MALFORMED_HEADERS)
    if guarded:
        missing = token_required()
        message = f"{missing.message}. No token can be read from {_MALFORMED_HEADERS}"
        error = CallError(missing.code, message, reason=missing.reason, field=missing.field)

    http_status = b"401" if guarded else b"400"
    return ((b":status", http_status), CONTENT_TYPE, *status_fields(_end_with(error)))


def _end_with(error: CallError) -> CallEnded:
    status = error.to_status()
    return CallEnded(status.code, status.details, status.trailing_metadata)
