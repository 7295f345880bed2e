"""Serves the web console at ``/``, and ``/v1/session``, which starts and ends a user's session.

The console's files are public and contain no data. The page fetches its data through the normal API with the
user's token.
"""

from collections.abc import Sequence
from hashlib import sha256
from importlib.resources import files
from typing import Final

from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Route

from h2rpc.sockets import address_text
from z4sql.access.users import UserRole
from z4sql.server.rpc.auth import Guard
from z4sql.server.web.gateway import while_connected
from z4sql.versions import RELEASE

_MEDIA_TYPES: Final = {
    "html": "text/html",
    "css": "text/css",
    "js": "text/javascript",
    "svg": "image/svg+xml",
}
_HEADERS: Final = {
    "content-security-policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"
    ),
    "referrer-policy": "no-referrer",
    "x-content-type-options": "nosniff",
}
_INDEX: Final = "index.html"
_LAZY_MODULES: Final = ("codemirror.js", "editor.js")
"""The JavaScript modules that the console loads on demand, because they are large and only one view uses
them.
"""
_YEAR_S: Final = 365 * 86_400


class Console:
    """Serves the console's static files and its session endpoint.

    Args:
        peer: The ID of this peer.
        cluster: The display name of the cluster.
        recent_hours: How long a finished task counts toward failure rates and run times.
        guard: Authenticates users, or None if authentication is disabled.
    """

    def __init__(self, peer: str, cluster: str, recent_hours: int, guard: Guard | None) -> None:
        self._facts = {"peer": peer, "cluster": cluster, "version": RELEASE, "recent_hours": recent_hours}
        self._guard = guard

        directory = files("z4sql.server.web").joinpath("console")
        self._files: dict[str, bytes] = {}
        for file in sorted(directory.iterdir(), key=lambda file: file.name):
            _, _, extension = file.name.rpartition(".")
            if extension in _MEDIA_TYPES:
                self._files[file.name] = file.read_bytes()

        # The URLs contain a digest of all files, so they change whenever a file changes.
        self._release = sha256(b"".join(self._files.values())).hexdigest()[:12]
        self._files[_INDEX] = self._render_index()

    def routes(self) -> Sequence[Route]:
        return (
            Route("/", self._serve_file),
            Route("/console/{release}/{name}", self._serve_file),
            Route("/v1/session", self._serve_session),
            Route("/v1/session", self._end_session, methods=["DELETE"]),
        )

    def _render_index(self) -> bytes:
        """Return the index page, with module preload links and versioned URLs that browsers can cache."""
        modules = [name for name in self._files if name.endswith(".js") and name not in _LAZY_MODULES]
        links = "".join(f'<link rel="modulepreload" href="console/{name}">\n' for name in modules)
        page = self._files[_INDEX].decode().replace("<script", f"{links}<script", 1)
        return page.replace("console/", f"console/{self._release}/").encode()

    async def _serve_file(self, request: Request) -> Response:
        name = request.path_params.get("name", _INDEX)
        content = self._files.get(name)
        if content is None:
            return PlainTextResponse("file not found\n", 404)

        # A page from another release may still be open. Do not let it cache these files under its URLs.
        is_current_release = request.path_params.get("release") == self._release
        cache_control = f"public, max-age={_YEAR_S}, immutable" if is_current_release else "no-cache"
        headers = _HEADERS | {"cache-control": cache_control}
        _, _, extension = name.rpartition(".")
        return Response(content, headers=headers, media_type=_MEDIA_TYPES[extension])

    async def _serve_session(self, request: Request) -> Response:
        """Authenticate the caller and return its roles and namespaces, and this peer's name and version.

        Without an access file, there are no users and the caller has every role.
        """
        session: dict[str, object] = dict(self._facts)
        if self._guard is None:
            session |= {"user": None, "roles": list(UserRole), "namespaces": ["*"]}
        else:
            # A throttled attempt is abandoned if its client disconnects.
            address = address_text(request.scope.get("client"))
            signing_in = self._guard.sign_in(request.headers.items(), address)
            user, token = await while_connected(request, signing_in)

            roles = [role for role in UserRole if user.has(role)]
            session |= {"user": user.name, "roles": roles, "namespaces": user.grant.patterns}
            if token:
                session["token"] = token
        return JSONResponse(session, headers={"cache-control": "no-store"})

    async def _end_session(self, request: Request) -> Response:
        """Revoke the caller's token if it comes from a password login."""
        if self._guard is not None:
            self._guard.sign_out(request.headers.items(), address_text(request.scope.get("client")))
        return JSONResponse({}, headers={"cache-control": "no-store"})
