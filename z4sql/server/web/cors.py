"""Restricts browser access to pages served by this peer and to the origins in ``Z4_HTTP_ORIGINS``.

Any web page can make a browser send requests to any reachable address, including a developer's peer on
loopback. Such requests are detected by the ``Origin`` header, the ``Sec-Fetch-Site`` header (W3C, Fetch
Metadata Request Headers), or a ``Host`` that is not a name of this peer (DNS rebinding).
"""

import re
from collections.abc import Collection
from http import HTTPStatus
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

from grpc import StatusCode
from starlette.datastructures import Headers
from starlette.middleware.cors import CORSMiddleware
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from z4sql.server.rpc.errors import CallError
from z4sql.server.web.gateway import error_response

SETTING: Final = "Z4_HTTP_ORIGINS"
_HOST: Final = re.compile(r"(?:\[([0-9a-f:.]+)\]|([^\[\]:/@\s]+))(?::\d*)?", re.IGNORECASE)
_PORTS: Final = {"http": ":80", "https": ":443"}
_SAFE_METHODS: Final = ("GET", "HEAD")
"""The HTTP methods that are harmless in a cross-site request.

They change nothing, and the browser does not let the other site read the response.
"""
CLIENT_HEADER: Final = "sec-z4-client"
"""The header that identifies a request as coming from a z4 client library rather than from a web page.

Browsers do not let pages set headers that start with ``Sec-`` (Fetch Standard, "forbidden header").
"""
_HEADERS: Final = (
    *("authorization", "connect-protocol-version", "connect-timeout-ms", "queue", "namespace"),
    *("if-match", "if-none-match", "last-event-id", "content-encoding", "z4-producer"),
    *("z4-reason", "z4-reason-kind"),
)


class OriginCheck:
    """ASGI middleware that rejects cross-origin requests and DNS rebinding attempts."""

    def __init__(self, app: ASGIApp, origins: Collection[str], hosts: Collection[str] | None) -> None:
        """Wrap an application.

        Args:
            app: The application to protect.
            origins: The other origins that are allowed, such as ``https://tools.example``.
            hosts: The host names of this peer, in addition to localhost and any IP address. None disables the
                ``Host`` check. That is safe if calls require credentials, because a page that was loaded from
                another host name does not have the user's credentials.
        """
        self._origins = frozenset(origins)
        self._hosts: frozenset[str] | None = None
        if hosts is not None:
            trusted = (urlsplit(origin).hostname or "" for origin in origins)
            self._hosts = frozenset(host.lower() for host in (*hosts, *trusted))

        self._app = app
        if origins:
            self._app = CORSMiddleware(
                app,
                allow_origins=self._origins,
                allow_methods=("GET", "HEAD", "POST", "PUT", "DELETE"),
                allow_headers=_HEADERS,
                allow_private_network=True,
            )

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            rejection = self._check_request(scope["method"], Headers(scope=scope))
            if rejection is not None:
                await rejection(scope, receive, send)
                return

        await self._app(scope, receive, send)

    def _check_request(self, method: str, headers: Headers) -> Response | None:
        hosts = headers.getlist("host")
        if len(hosts) > 1:
            return _rejection(HTTPStatus.BAD_REQUEST, "host", "header must appear only once")

        # With DNS rebinding, the browser treats this peer as the page's origin. Only the host reveals it.
        host = hosts[0].lower() if hosts else ""
        may_be_browser = CLIENT_HEADER not in headers
        if self._hosts is not None and host and may_be_browser and not self._is_own_host(host):
            return _rejection(
                HTTPStatus.MISDIRECTED_REQUEST,
                "host",
                f"unknown host {host!r}. With authentication disabled, this peer accepts only its own names; "
                f"use its IP address, or add http://{host} to {SETTING}",
            )

        origin = headers.get("origin")
        if origin is not None:
            if origin in self._origins or _is_same_origin(origin, host):
                return None
            return _rejection(
                HTTPStatus.FORBIDDEN,
                "origin",
                f"cross-origin request from {origin!r} rejected; add the origin to {SETTING} to allow it",
            )

        # A client that sends neither of the two headers is treated like a page of this peer.
        site = headers.get("sec-fetch-site", "same-origin")
        if method not in _SAFE_METHODS and site != "same-origin":
            return _rejection(HTTPStatus.FORBIDDEN, "sec-fetch-site", "cross-site requests are not allowed")
        return None

    def _is_own_host(self, host: str) -> bool:
        matched = _HOST.fullmatch(host)
        if matched is None:
            return False

        ipv6_address, plain_name = matched.groups()
        name = (ipv6_address or plain_name).removesuffix(".")
        if name == "localhost" or name.endswith(".localhost") or name in (self._hosts or ()):
            return True

        # Any IP address is accepted, because DNS rebinding needs a name.
        try:
            ip_address(name)
        except ValueError:
            return False
        return True


def _is_same_origin(origin: str, host: str) -> bool:
    """Return True if `origin` refers to `host`. The scheme may differ, because a proxy can terminate TLS."""
    scheme, _, authority = origin.lower().partition("://")
    default_port = _PORTS.get(scheme, "")
    return bool(host) and authority.removesuffix(default_port) == host.removesuffix(default_port)


def _rejection(status: HTTPStatus, header: str, problem: str) -> Response:
    """Return the error response for a request with a forbidden ``Origin`` or ``Host`` header.

    The status is never 401, because authenticating would not make the request acceptable.
    """
    code = StatusCode.INVALID_ARGUMENT if status == HTTPStatus.BAD_REQUEST else StatusCode.PERMISSION_DENIED
    return error_response(
        CallError(code, f"{header}: {problem}", reason="FOREIGN_PAGE", field=header), status
    )
