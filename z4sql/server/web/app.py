"""The ASGI application of the service port, which serves gRPC, JSON, probes, metrics and the console.

gRPC requests are recognized by their content type, and all other requests are routed by path. The ``Host``
and ``Origin`` checks apply to the JSON API and to every route that is added to `ServiceApp`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from http import HTTPStatus
from typing import Final

from grpc import StatusCode
from prometheus_client import REGISTRY
from prometheus_client.exposition import choose_encoder
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Match, Route
from starlette.types import ASGIApp, Receive, Scope, Send

from h2rpc.grpc_app import MAX_MESSAGE_BYTES
from h2rpc.grpc_messages import is_grpc
from h2rpc.sockets import address_text
from raftcore import RaftError
from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.auth import METRICS, SQL, Guard, decode_authorization
from z4sql.server.rpc.errors import CallError, truncate
from z4sql.server.rpc.health import Health
from z4sql.server.rpc.methods import Methods, as_call_error
from z4sql.server.web.bodies import BodyReader
from z4sql.server.web.console_page import Console
from z4sql.server.web.cors import OriginCheck
from z4sql.server.web.gateway import JsonGateway, error_response
from z4sql.server.web.sql import SqlQueries
from z4sql.tasks.errors import InvalidTask

_PAGE_HEADERS: Final = {
    "content-security-policy": (
        "default-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "referrer-policy": "no-referrer",
    "x-content-type-options": "nosniff",
    "cache-control": "no-store",
}


Handler = Callable[[Request], Awaitable[Response]]


class ServiceApp:
    """An ASGI application that passes gRPC requests to `grpc` and serves all other HTTP requests itself."""

    def __init__(
        self,
        grpc: ASGIApp,
        methods: Methods,
        health: Health,
        guard: Guard | None,
        queries: SqlQueries,
        *,
        bodies: BodyReader,
        name: str,
        cluster_name: str,
        recent_hours: int,
        handlers: Mapping[str, Handler],
        routes: Sequence[Route] = (),
        hosts: Collection[str],
        origins: Collection[str],
    ) -> None:
        """Set up the routes of the service port.

        Args:
            grpc: The application that serves gRPC over HTTP/2.
            methods: The RPC handlers to expose as JSON.
            health: The readiness that ``/readyz`` reports.
            guard: Authenticates requests, or None if authentication is disabled.
            queries: The handler of ``/v1/sql``.
            bodies: Reads request bodies within a shared memory limit.
            name: The ID of this peer.
            cluster_name: The name of the cluster that the console displays.
            recent_hours: How long a finished task stays in the console's summaries.
            handlers: Handlers for GET requests, by path. Each must authorize its own requests.
            routes: Additional routes to serve.
            hosts: The host names of this peer. See `OriginCheck`.
            origins: The other origins that may call this peer. See `OriginCheck`.
        """
        self._grpc = grpc
        self._guard = guard
        self._metrics_page = _metrics_page()

        calls = JsonGateway(methods, pb.DESCRIPTOR, bodies, max_bytes=MAX_MESSAGE_BYTES)
        pages = Starlette(
            routes=[
                *Console(name, cluster_name, recent_hours, guard).routes(),
                Route(SQL, queries.respond, methods=["POST"]),
                Route(METRICS, self._metrics),
                *(Route(path, _require_available(methods, handler)) for path, handler in handlers.items()),
                *routes,
                *_probe_routes(health),
            ],
            exception_handlers={
                HTTPStatus.METHOD_NOT_ALLOWED: _on_method_not_allowed,
                CallError: on_expected_error,
                InvalidTask: on_expected_error,
                RaftError: on_expected_error,
                Exception: _on_unexpected_error,
            },
        )
        pages.router.redirect_slashes = False
        pages.router.default = calls  # Any other path may name an RPC.

        checked_hosts = None if guard else hosts
        self._pages = OriginCheck(pages, origins, checked_hosts)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if self._guard is not None:
            address = address_text(scope.get("client"))
            authorization = decode_authorization(scope["headers"])
            if delay_s := self._guard.get_rejection_delay_s(authorization, address):
                await asyncio.sleep(delay_s)

        app = self._grpc if _is_grpc(scope) else self._pages
        await app(scope, receive, send)

    async def _metrics(self, request: Request) -> Response:
        """Serve the metrics. They cover every namespace, so the caller needs read access to all of them."""
        admitted = self._guard and self._guard.admit_request(METRICS, request)
        if admitted:
            admitted.check(b"")
        return await self._metrics_page(request)


def metrics_app(health: Health, *, hosts: Collection[str] | None, origins: Collection[str]) -> ASGIApp:
    """Create the application of the metrics port, which serves metrics and probes without authentication.

    See `OriginCheck` for `hosts` and `origins`.
    """
    app = Starlette(
        routes=[*_probe_routes(health), Route(METRICS, _metrics_page())],
        exception_handlers={RaftError: on_expected_error},
    )
    app.router.redirect_slashes = False
    return OriginCheck(app, origins, hosts)


async def _on_method_not_allowed(request: Request, _error: Exception) -> Response:
    """Respond with 405 and list the allowed methods of all routes that match the path."""
    methods: set[str] = set()
    for route in request.app.routes:
        match, _ = route.matches(request.scope)
        if match is not Match.NONE:
            methods.update(route.methods or ())

    allowed = ", ".join(sorted(methods))
    problem = f"method {truncate(request.method)} not allowed for {truncate(request.url.path)}; use {allowed}"
    error = CallError(StatusCode.UNIMPLEMENTED, problem)
    return error_response(error, HTTPStatus.METHOD_NOT_ALLOWED, {"allow": allowed})


async def on_expected_error(request: Request, error: Exception) -> Response:
    """Respond to a rejected request, or to a Raft error of a host that is stopping or replacing its state."""
    return error_response(as_call_error(error, request.scope["path"]))


async def _on_unexpected_error(_request: Request, _error: Exception) -> Response:
    """Respond with 500 to an unexpected exception. The listener logs the exception."""
    return error_response(CallError(StatusCode.INTERNAL, "internal error; see this peer's log for details"))


def _require_available(methods: Methods, handler: Handler) -> Handler:
    """Wrap `handler` so that it returns an error if this peer cannot serve the request.

    That is the case if the peer is unavailable, for example during startup, or if the request is addressed to
    another cluster.
    """

    async def respond(request: Request) -> Response:
        methods.check_cluster(request.headers.items())
        rejection = methods.find_rejection()
        if rejection is not None:
            return error_response(rejection)
        return await handler(request)

    return respond


def _is_grpc(scope: Scope) -> bool:
    """Return True if the request is a gRPC call: an HTTP/2 POST with a gRPC content type.

    HTTP/1.1 requests are excluded, because gRPC needs response trailers and the server sends those only over
    HTTP/2.
    """
    if scope["type"] != "http" or scope["http_version"].startswith("1") or scope["method"] != "POST":
        return False
    for name, value in scope["headers"]:
        if name == b"content-type":
            return is_grpc(value)
    return False


def _probe_routes(health: Health) -> list[Route]:
    """Return the routes for the liveness and readiness probes.

    ``/livez`` succeeds if the event loop is running. ``/readyz`` succeeds if this peer can accept calls, and
    otherwise reports why not.
    """

    async def live(_request: Request) -> Response:
        return PlainTextResponse("ok\n", headers=_PAGE_HEADERS)

    async def ready(_request: Request) -> Response:
        reason = await health.check_ready()
        status = HTTPStatus.SERVICE_UNAVAILABLE if reason else HTTPStatus.OK
        return PlainTextResponse(f"{reason or 'ok'}\n", status, headers=_PAGE_HEADERS)

    return [Route("/livez", live), Route("/readyz", ready)]


def _metrics_page() -> Handler:
    """Create the HTTP handler that renders the Prometheus metrics.

    The page can have thousands of lines, so it is rendered in a thread. Requests are served one at a time,
    because each busy thread slows down the event loop.
    """
    render_lock = asyncio.Lock()

    async def render(request: Request) -> Response:
        names = request.query_params.getlist("name[]")
        registry = REGISTRY.restricted_registry(names) if names else REGISTRY
        encode, content_type = choose_encoder(request.headers.get("accept", ""))
        async with render_lock:
            return Response(await asyncio.to_thread(encode, registry), media_type=content_type)

    return render
