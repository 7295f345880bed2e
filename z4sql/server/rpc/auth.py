"""Authenticates callers by their token, and enforces the roles and scopes that `z4sql.proto.rpcs` declares.

An open stream is closed when its caller loses the permission for it. A peer without an access file has no
`Guard` and permits every call.
"""

import asyncio
from base64 import b64decode
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from operator import attrgetter
from typing import Final, NamedTuple

from google.protobuf.message import Message
from grpc import StatusCode
from starlette.requests import Request

from h2rpc.sockets import address_text, parse_host
from raftcore.kv.shard import MAX_KEY_BYTES
from z4sql.access.access_log import AccessLog
from z4sql.access.throttle import LoginThrottle, Throttled
from z4sql.access.users import EVERYTHING, PEER, Grant, User, UserRole, UserStore
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.hooks import HOOK_SUFFIX
from z4sql.proto.message_types import get_request_type
from z4sql.proto.rpcs import DECLARATIONS, Declaration, Idempotency, Rpc
from z4sql.server.rpc.errors import AccessDenied, CallError
from z4sql.server.rpc.messages import parse, parse_subscription
from z4sql.server.rpc.redaction import redact_response

AUTHORIZATION: Final = "authorization"
FORWARDED: Final = "z4-forwarded"
"""Metadata key that marks a call as forwarded to the leader. Such a call is never forwarded again."""
_BEARER: Final = "bearer "
_BASIC: Final = "basic "
_FREE_WRONG_TOKENS: Final = 20
"""Number of invalid tokens that one client address can send before further rejections are delayed."""
_WRONG_TOKEN_DELAY_S: Final = 0.5
_MAX_LOGGED_CONNECTIONS: Final = 20_000
_THROTTLED_RETRY_MS: Final = 4_000
NAMESPACE_KEYS: Final = ("queue", "namespace")
"""The gRPC metadata keys in which clients of the original Go API can pass a namespace."""
_RETRY_MS: Final = 50
_POLL_S: Final = 0.5
"""Interval between checks of the permissions of open streams, in seconds."""
_ALL: Final = "\0"
"""A wildcard for permission checks, chosen so that it cannot be a valid name.

By itself, it stands for all namespaces. Appended to a key prefix, it stands for all keys with that prefix.
"""

_SCOPE_FIELDS: Final = {"CreateTaskRequest": "scope", "CreateTasksRequest": "tasks.scope"}

Metadata = Iterable[tuple[str, str | bytes]]

METRICS: Final = "/metrics"
"""Path of the metrics page. The page covers all namespaces, so it requires read access to all of them."""
SQL: Final = "/v1/sql"
"""Path of the SQL endpoint. The SQL process filters each table by the caller's permissions."""
OVERVIEW: Final = "/v1/overview"
"""Path of the overview endpoint, which reports only on the namespaces that the caller may read."""
EXPLAIN: Final = "/v1/explain"
"""Path of the explain endpoint, which requires the same permissions as GetTask."""
EXPORT: Final = "/v1/export"
"""Path of the export endpoint, which requires the same permissions as GetTask."""
HISTORY: Final = "/v1/cluster/history"
_ENDPOINTS: Final = (
    Declaration(METRICS, Idempotency.READ_ONLY, "read", defaults_to_all=True),
    *(Declaration(path, Idempotency.READ_ONLY, "read") for path in (SQL, OVERVIEW, HISTORY)),
)
_DECLARATIONS: Final = {
    **DECLARATIONS,
    **{endpoint.path: endpoint for endpoint in _ENDPOINTS},
    EXPLAIN: Rpc.GET_TASK.declaration,
    EXPORT: Rpc.GET_TASK.declaration,
}
_UNDECLARED: Final = Declaration("", Idempotency.UNSAFE, "admin")
"""The access rules for a path that is not a declared RPC. Only an administrator may call such a path."""
_PUBLIC: Final = (
    "/grpc.health.v1.Health/",
    "/grpc.reflection.",
    *(path for path, declaration in DECLARATIONS.items() if declaration.role is None),
)
"""Prefixes of the paths that require no authentication."""
_ROLES: Final[Mapping[str | None, UserRole]] = {role.value: role for role in UserRole}


def _compile_scope(declaration: Declaration) -> Callable[[bytes], Sequence[str]]:
    """Return a function that extracts the namespaces or keys from an encoded request, for permission checks.

    The function returns an empty name for an empty field. It raises `CallError` if the request cannot be
    parsed, so that no handler receives an unchecked request.
    """
    declared = (declaration.namespaces, declaration.key_prefix, *declaration.keys)
    fields = [field for field in declared if field]
    if not fields:
        if declaration.defaults_to_all:
            return lambda _: [_ALL]
        return lambda _: []
    if declaration.path == Rpc.GET_TASK_STREAM:
        return _read_subscribed_namespace

    kind = get_request_type(declaration.path)
    # A task with a scope can affect the tasks of every namespace that matches it. A grant allows the scope as
    # a name only if it covers the whole pattern.
    scope_field = _SCOPE_FIELDS.get(kind.DESCRIPTOR.name)
    if scope_field:
        fields.append(scope_field)

    # The names can be in several fields.
    if declaration.keys or scope_field:
        readers = [_compile_field(kind, field) for field in fields]
        return lambda data: _read_all(parse(kind, data), readers)

    # The names are in one field.
    read = _compile_field(kind, fields[0])
    if declaration.key_prefix:
        return lambda data: [prefix + _ALL for prefix in read(parse(kind, data))]
    if declaration.defaults_to_all:
        return lambda data: [name or _ALL for name in read(parse(kind, data))]
    return lambda data: read(parse(kind, data))


def _compile_field(kind: type[Message], field: str) -> Callable[[Message], list[str]]:
    """Return a function that extracts the string values of `field` from a message of type `kind`.

    `field` is a dotted path such as ``tasks.namespace``. Its first or last component may be a repeated field.
    """
    head, _, rest = field.partition(".")
    if rest and kind.DESCRIPTOR.fields_by_name[head].is_repeated:
        # The items of a batch often repeat a name, which needs only one check.
        get_items = attrgetter(head)
        get_name = attrgetter(rest)
        return lambda request: list(set(map(get_name, get_items(request))))

    # The default value in an empty message shows whether the field is a string or a list.
    get_value = attrgetter(field)
    if isinstance(get_value(kind()), str):
        return lambda request: [get_value(request)]
    return lambda request: list(get_value(request))


def _read_all(request: Message, readers: Iterable[Callable[[Message], list[str]]]) -> list[str]:
    return [name for read in readers for name in read(request)]


def _read_subscribed_namespace(data: bytes) -> list[str]:
    """Return the namespace in the first message of a GetTaskStream call, which has one of two types."""
    namespace, _will_ack = parse_subscription(data)
    return [namespace]


def _read_updated_namespaces(data: bytes) -> list[str]:
    """Return the names in an UpdateNamespaceRequest. A pattern already covers the namespaces of its hooks."""
    request = parse(pb.UpdateNamespaceRequest, data)
    has_hook = request.on_dead and not request.namespace.endswith(_ALL)
    if has_hook:
        return [request.namespace, request.namespace + HOOK_SUFFIX]
    return [request.namespace]


_SCOPES: Final = {
    declaration.path: _compile_scope(declaration) for declaration in (*_DECLARATIONS.values(), _UNDECLARED)
} | {Rpc.UPDATE_NAMESPACE.value: _read_updated_namespaces}
"""The function that extracts the namespaces or keys from an encoded request, by path."""


class _Call(NamedTuple):
    path: str
    metadata: Sequence[tuple[str, str]]
    address: str


class AuthorizedCall:
    """The authenticated caller of one RPC. This object checks each request against the caller's
    permissions.
    """

    __slots__ = ("_call", "_declaration", "_guard", "_has_checked_first", "_role", "_scopes", "_user")

    def __init__(self, guard: Guard, call: _Call) -> None:
        """Authenticate and authorize the caller.

        Raises:
            CallError: As `Guard.admit` does.
        """
        self._guard = guard
        self._call = call
        self._declaration = _DECLARATIONS.get(call.path, _UNDECLARED)
        self._role = _ROLES[self._declaration.role]
        self._user = self._authorize()
        self._has_checked_first = False
        """True once the first message was checked, if the RPC declares that only that message counts."""
        self._scopes: Sequence[str] = ()
        """The namespaces from the first message of a stream, which `reauthorize` authorizes again."""

    @property
    def user(self) -> User:
        return self._user

    @property
    def user_name(self) -> str:
        return self._user.name

    @property
    def grant(self) -> Grant:
        """The namespaces that the caller has access to."""
        return self._user.grant if self._user.restricted else EVERYTHING

    def check(self, data: bytes) -> None:
        """Check that the caller may access the namespaces or keys in the encoded request `data`.

        Raises:
            CallError: PERMISSION_DENIED if the caller may not access one of them, or INVALID_ARGUMENT if the
                request cannot be parsed.
        """
        first_only = self._declaration.first_message_only
        if self._has_checked_first or self._user is PEER:
            return
        # The first message is read even for an unrestricted user, who may be restricted while the stream
        # is open.
        if not first_only and not self._user.restricted:
            return

        names = _SCOPES[self._declaration.path](data)
        if first_only:
            self._has_checked_first = True
            self._scopes = names
        self._check(names)

    def reauthorize(self) -> None:
        """Repeat the authentication and authorization of a call that is still open.

        Raises:
            CallError: If the caller is no longer permitted to make the call. If the call was forwarded by a
                peer and the peer token has changed, the code is UNAVAILABLE.
        """
        try:
            self._user = self._authorize()
        except CallError:
            if self._user is not PEER:
                raise
            # The peer token changed. The original client's credentials may still be valid, so let it retry.
            raise CallError(
                StatusCode.UNAVAILABLE,
                "stream closed because the peer token changed. Reconnect to continue",
                reason="PEER_TOKEN_CHANGED",
                retry_ms=_RETRY_MS,
            ) from None
        self._check(self._scopes)

    def can_access(self, namespace: str) -> bool:
        """Return True if the caller has the role that this RPC requires in `namespace`."""
        return self._user.can_access(self._role, namespace)

    def redact(self, request: bytes, response: bytes) -> bytes:
        """Return `response` without the data that the caller is not permitted to read."""
        if not self._declaration.redacted:
            return response

        if self._role is UserRole.READ:
            # The caller already has the read role, but needs it in all namespaces.
            can_read = not self._user.restricted
        else:
            can_read = self._user.has(UserRole.READ)
        return response if can_read else redact_response(self._call.path, request, response)

    def _authorize(self) -> User:
        """Authenticate the caller, and check its role and the headers of the call."""
        path, metadata, address = self._call
        user = self._guard.authenticate(metadata, address)
        if user is PEER:
            return user

        role = self._role
        if not user.has(role):
            raise self._deny(user, role, f"for {path}")

        for key, value in metadata:
            if key == FORWARDED:
                raise self._deny(user, UserRole.ADMIN, "to forward calls, which only peers may do")
            if key in NAMESPACE_KEYS and not user.can_access(role, value):
                raise self._deny(user, role, f"in namespace {value!r}", value)
        return user

    def _deny(self, user: User, role: UserRole, where: str, namespace: str | None = None) -> CallError:
        """Record in the audit log that `user` lacks `role`, and return the PERMISSION_DENIED error to
        raise.
        """
        self._guard.log.record_denial(user.name, parse_host(self._call.address), self._call.path, namespace)
        return AccessDenied(
            f"user {user.name!r} lacks the role {role.value!r} {where}. Grant it in the access file, or "
            "use another user's token",
            namespace or "",
        )

    def _check(self, names: Sequence[str]) -> None:
        """Raise PERMISSION_DENIED unless the caller may access all of the namespaces or keys `names`."""
        for namespace in names:
            # If the name is empty, the handler either rejects it or uses the one in the metadata, which has
            # already been checked.
            if namespace and not self.can_access(namespace):
                of_keys = bool(self._declaration.keys or self._declaration.key_prefix)
                where = _describe_scope(namespace, of_keys=of_keys)
                logged_namespace = None if of_keys or namespace == _ALL else namespace
                raise self._deny(self._user, self._role, where, logged_namespace)


class Guard:
    """Authenticates and authorizes the callers of the service port against the access file."""

    def __init__(self, users: UserStore) -> None:
        self._users = users
        self.log = AccessLog("service")
        self._passwords = LoginThrottle()
        self._wrong_tokens = LoginThrottle()
        self._logged: OrderedDict[tuple[str, str], None] = OrderedDict()
        """The user and client address of recent connections, so that each connection is logged as a login
        only once.
        """

    @property
    def version(self) -> int:
        """A number that changes whenever permissions may have changed."""
        return self._users.version

    def admit(self, path: str, metadata: Metadata, address: str) -> AuthorizedCall | None:
        """Check the token and role of a call.

        Args:
            path: The RPC method or HTTP endpoint.
            metadata: The headers of the call.
            address: The client's ``HOST:PORT``, for the audit log.

        Returns:
            The admitted caller, or None if `path` requires no authentication.

        Raises:
            CallError: UNAUTHENTICATED without a valid token, or PERMISSION_DENIED without the role.
        """
        if path.startswith(_PUBLIC):
            return None

        decoded = [
            (key, value.decode(errors="replace") if isinstance(value, bytes) else value)
            for key, value in metadata
        ]
        return AuthorizedCall(self, _Call(path, decoded, address))

    def admit_request(self, path: str, request: Request) -> AuthorizedCall | None:
        """Check the token and role of an HTTP request. See `admit` for the result and the errors."""
        return self.admit(path, request.headers.items(), address_text(request.scope.get("client")))

    def authenticate(self, metadata: Metadata, address: str) -> User:
        """Return the user whose bearer token is in `metadata`, and record the outcome in the audit log.

        Raises:
            CallError: UNAUTHENTICATED if the token is missing or unknown.
        """
        token = _bearer_token(metadata)
        user = None if token is None else self._users.by_token(token)
        if user is None:
            host = parse_host(address)
            if token is None:
                self.log.record_failure(None, host, "TOKEN_MISSING")
            else:
                self._wrong_tokens.record_failure("", host, is_known=False)
                self.log.record_failure(None, host, "WRONG_TOKEN")
            raise token_required()

        # Only the first call of a connection is logged as a login.
        if user is not PEER and (user.name, address) not in self._logged:
            self._logged[user.name, address] = None
            if len(self._logged) > _MAX_LOGGED_CONNECTIONS:
                self._logged.popitem(last=False)
            self.log.record_login(user.name, parse_host(address))
        return user

    def identify(self, headers: Iterable[tuple[bytes, bytes]]) -> User | None:
        """Return the user whose bearer token is in the raw `headers`, or None. Nothing is logged."""
        return self.find_user(decode_authorization(headers))

    def find_user(self, metadata: Metadata) -> User | None:
        """Return the user whose bearer token is in `metadata`, or None. Nothing is logged."""
        token = _bearer_token(metadata)
        return None if token is None else self._users.by_token(token)

    def has_valid_token(self, headers: Iterable[tuple[bytes, bytes]]) -> bool:
        """Return True if the raw `headers` contain a valid token, regardless of its permissions."""
        return self.identify(headers) is not None

    def get_rejection_delay_s(self, metadata: Metadata, address: str) -> float:
        """Return how long to wait before rejecting a call that has an invalid token, in seconds.

        The delay slows down token guessing, and applies only if `address` has sent many invalid tokens. Calls
        with a valid token are never delayed, because one client could otherwise slow down every user behind
        the same proxy.
        """
        token = _bearer_token(metadata)
        if token is None or self._users.by_token(token) is not None:
            return 0.0

        failure_count = self._wrong_tokens.count_failures("", parse_host(address))
        is_guessing = failure_count >= _FREE_WRONG_TOKENS
        return _WRONG_TOKEN_DELAY_S if is_guessing else 0.0

    async def sign_in(self, metadata: Sequence[tuple[str, str]], address: str) -> tuple[User, str | None]:
        """Authenticate with a bearer token, or with a user name and password (RFC 7617).

        Returns:
            The user and a new session token for further calls. The token is None unless a password was used.

        Raises:
            CallError: UNAUTHENTICATED for wrong credentials, or RESOURCE_EXHAUSTED if the password was not
                checked because other attempts for this name and address keep failing.
        """
        header = next((value for key, value in metadata if key == AUTHORIZATION), "")
        scheme = header[: len(_BASIC)].lower()
        if scheme != _BASIC:
            return self.authenticate(metadata, address), None

        name, password = _decode_basic_credentials(header[len(_BASIC) :])
        host = parse_host(address)
        is_known = self._users.by_name(name) is not None

        try:
            await self._passwords.wait(name, host)
        except (Throttled, asyncio.CancelledError) as error:
            self.log.record_failure(name, host, "THROTTLED", is_known=is_known)
            if not isinstance(error, Throttled):
                raise
            raise CallError(
                StatusCode.RESOURCE_EXHAUSTED,
                "authorization: too many failed logins for this user from this address. "
                "The password was not checked; retry later",
                reason="LOGIN_THROTTLED",
                field="authorization",
                retry_ms=_THROTTLED_RETRY_MS,
            ) from None

        token = self._users.token_for(name, password)
        user = self._users.by_token(token) if token else None
        if user is None:
            self._passwords.record_failure(name, host, is_known=is_known)
            self.log.record_failure(name, host, "WRONG_PASSWORD", is_known=is_known)
            raise CallError(
                StatusCode.UNAUTHENTICATED,
                "authorization: invalid user name or password",
                reason="WRONG_PASSWORD",
                field="authorization",
            )

        self.log.record_login(user.name, host)
        return user, token

    def sign_out(self, metadata: Sequence[tuple[str, str]], address: str) -> None:
        """Revoke the caller's token if `sign_in` has issued it. A token of the access file remains valid.

        Raises:
            CallError: UNAUTHENTICATED if the token is invalid.
        """
        self.authenticate(metadata, address)
        self._users.end_session(_bearer_token(metadata) or "")


def _decode_basic_credentials(encoded: str) -> tuple[str, str]:
    """Return the user name and password in Base64-encoded ``NAME:PASSWORD``. Both are empty if malformed."""
    try:
        name, password = b64decode(encoded, validate=True).decode().split(":", 1)
    except ValueError:
        return "", ""
    return name, password


def decode_authorization(headers: Iterable[tuple[bytes, bytes]]) -> Metadata:
    """Return the ``authorization`` fields of raw HTTP headers as metadata."""
    return [(AUTHORIZATION, value.decode("latin-1")) for name, value in headers if name == b"authorization"]


def _bearer_token(metadata: Metadata) -> str | None:
    """Return the token of the first ``authorization: Bearer TOKEN`` header. The scheme ignores case."""
    for key, value in metadata:
        if key == AUTHORIZATION and isinstance(value, str) and value[: len(_BEARER)].lower() == _BEARER:
            return value[len(_BEARER) :].strip()
    return None


def token_required() -> CallError:
    """Return the UNAUTHENTICATED error for a missing or unknown token."""
    return CallError(
        StatusCode.UNAUTHENTICATED,
        "authorization: missing or invalid token. Pass one with `z4t --token-file FILE`, the client's "
        "`token=` argument, or the header `authorization: Bearer TOKEN`",
        reason="TOKEN_REQUIRED",
        field="authorization",
    )


def _describe_scope(name: str, *, of_keys: bool) -> str:
    """Describe the namespace, key or key prefix `name` for a PERMISSION_DENIED message."""
    if len(name) > MAX_KEY_BYTES + len(_ALL):
        return f"for a name of {len(name)} characters"

    prefix = name.removesuffix(_ALL)
    if of_keys and name != prefix:
        return f"for keys with the prefix {prefix!r}"
    if of_keys:
        return f"for the key {name!r}"
    if prefix:
        return f"in namespace {name!r}"
    return "in all namespaces"


class _Stream:
    __slots__ = ("admitted", "error", "task")

    def __init__(self, admitted: AuthorizedCall, task: asyncio.Task[object]) -> None:
        self.admitted = admitted
        self.task = task
        self.error: CallError | None = None


class OpenStreams:
    """Closes open streams whose callers lose their permissions when the access file changes."""

    def __init__(self, guard: Guard) -> None:
        self._guard = guard
        self._streams: set[_Stream] = set()
        self._version = guard.version
        self._is_check_scheduled = False

    @contextmanager
    def watched(self, admitted: AuthorizedCall) -> Iterator[None]:
        """Run a block that serves a stream, and interrupt the block if the caller's permission is revoked.

        Raises:
            CallError: The error from `AuthorizedCall.reauthorize`, if the stream was interrupted.
        """
        task = asyncio.current_task()
        assert task is not None
        stream = _Stream(admitted, task)
        self._streams.add(stream)
        self._schedule_check()

        try:
            yield
        except BaseException:
            # If `_check` canceled the task, its error is raised below instead.
            if stream.error is None:
                raise
        finally:
            self._streams.discard(stream)

        if stream.error is not None:
            task.uncancel()
            raise stream.error

    def _schedule_check(self) -> None:
        if not self._is_check_scheduled:
            self._is_check_scheduled = True
            asyncio.get_running_loop().call_later(_POLL_S, self._recheck_streams)

    def _recheck_streams(self) -> None:
        self._is_check_scheduled = False

        version = self._guard.version
        if version != self._version:
            self._version = version
            for stream in self._streams:
                self._check(stream)

        if self._streams:
            self._schedule_check()

    def _check(self, stream: _Stream) -> None:
        if stream.error is not None:
            return
        try:
            stream.admitted.reauthorize()
        except CallError as error:
            stream.error = error
            stream.task.cancel()
