"""Who may call what: tokens in ``authorization``, roles by method, namespaces by what the messages say.

Streams that stay open end when their callers may not have them any more. Without an access file there is no
guard, and everybody may do everything.
"""

from __future__ import annotations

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

from h2rpc.sockets import address_text, host_of
from raftcore.kv.shard import KEY_BYTES_MAX
from z4sql.access.access_log import AccessLog
from z4sql.access.throttle import LoginThrottle, Throttled
from z4sql.access.users import EVERYTHING, PEER, AccessBook, Grant, User, UserRole
from z4sql.proto import z4_pb2 as pb
from z4sql.rpc.errors import CallError
from z4sql.rpc.messages import parse, subscription_of
from z4sql.rpc.redaction import (
    redact_changed_schedule,
    redact_changed_task,
    redact_cluster_info,
    redact_set_schedule,
)

AUTHORIZATION: Final = "authorization"
FORWARDED: Final = "z4-forwarded"
"""Metadata key of a call that a peer passed on to the leader: it is never passed on again."""
_BEARER: Final = "bearer "
_BASIC: Final = "basic "
_FREE_WRONG_TOKENS: Final = 20
"""Number of wrong tokens from one address that are rejected without delay."""
_WRONG_TOKEN_DELAY_S: Final = 0.5
_MAX_LOGGED_CONNECTIONS: Final = 20_000
_THROTTLED_RETRY_MS: Final = 4_000
NAMESPACE_KEYS: Final = ("queue", "namespace")
"""Metadata that may name a namespace, for calls of the later generation."""
_RETRY_MS: Final = 50
_POLL_S: Final = 0.5
"""How often streams that are open are looked at."""
_ALL: Final = "\0"
"""Stands for every namespace: none has this name. Behind a prefix: for every key that begins with it."""
_NAMESPACE: Final[Callable[[Message], str]] = attrgetter("namespace")
_OPEN: Final = (
    "/grpc.health.v1.Health/",
    "/grpc.reflection.",
    "/z4.Admin/CheckHealth",
    "/z4.Admin/GetClusterId",
)

Metadata = Iterable[tuple[str, str | bytes]]
Named = Callable[[bytes], Sequence[str]]
"""The namespaces that a message is about. :raises CallError: when it cannot be read: it is refused."""


class Method(NamedTuple):
    """What a method takes. ``first_only``: it heeds the namespaces of the first message, and no others.

    ``of_keys``: what is named are keys, which users have as they have namespaces.

    ``redact`` is applied to the response if the caller lacks the ``read`` role. For a method that requires
    that role, it is applied if the caller cannot read every namespace.
    """

    role: UserRole
    named: Named
    first_only: bool = False
    of_keys: bool = False
    redact: Callable[[bytes, bytes], bytes] | None = None


def _namespace(kind: type[Message]) -> Named:
    """Of messages with a field of that name."""
    return lambda data: [_NAMESPACE(parse(kind, data))]


def _create_tasks(data: bytes) -> list[str]:
    return list({task.namespace for task in parse(pb.CreateTasksRequest, data).tasks})


def _consume(data: bytes) -> list[str]:
    return list(parse(pb.ConsumeRequest, data).start.namespaces)


def _task_stream(data: bytes) -> list[str]:
    return [subscription_of(data)[0]]


def _get_rows(data: bytes) -> list[str]:
    """Rows of all namespaces are for those who may read them all."""
    return [parse(pb.GetRowsRequest, data).namespace or _ALL]


def _written_keys(data: bytes) -> list[str]:
    """What is asked about a key tells of it, too."""
    request = parse(pb.WriteKeysRequest, data)
    operations = (getattr(one, one.WhichOneof("operation") or "set") for one in request.operations)
    named = [name for one in operations for name in (one.key, getattr(one, "lease", ""))]
    return [*named, *(condition.key for condition in request.conditions)]


def _set_key(data: bytes) -> list[str]:
    request = parse(pb.SetKeyRequest, data)
    return [request.key, request.lease]


def _everything(_: bytes) -> list[str]:
    return [_ALL]


def _nothing(_: bytes) -> list[str]:
    return []


METHODS: Final[Mapping[str, Method]] = {
    "/z4.Admin/GetClusterInfo": Method(UserRole.READ, _nothing, redact=redact_cluster_info),
    "/z4.Admin/CheckState": Method(UserRole.READ, _everything),
    "/z4.Admin/GetPlan": Method(UserRole.READ, _nothing),
    "/z4.Admin/GetNamespace": Method(UserRole.READ, _namespace(pb.GetNamespaceRequest)),
    "/z4.Admin/ListNamespaces": Method(UserRole.READ, _nothing),
    "/z4.Admin/GetRows": Method(UserRole.READ, _get_rows),
    "/z4.Collection/GetTask": Method(UserRole.READ, _namespace(pb.GetTaskRequest)),
    "/z4.Collection/WaitTask": Method(UserRole.READ, _namespace(pb.WaitTaskRequest)),
    "/z4.Collection/ListTasks": Method(UserRole.READ, _namespace(pb.ListTasksRequest)),
    "/z4.Queue/Get": Method(UserRole.READ, lambda data: [parse(pb.TaskLookup, data).reference.queue]),
    "/z4.Collection/CreateTasks": Method(UserRole.PRODUCE, _create_tasks),
    "/z4.Collection/CreateTasksStream": Method(UserRole.PRODUCE, _create_tasks),
    "/z4.Collection/ChangeTask": Method(
        UserRole.PRODUCE, _namespace(pb.ChangeTaskRequest), redact=redact_changed_task
    ),
    "/z4.Collection/ChangeTasks": Method(UserRole.OPERATE, _namespace(pb.ChangeTasksRequest)),
    "/z4.Admin/UpdateNamespace": Method(UserRole.OPERATE, _namespace(pb.UpdateNamespaceRequest)),
    "/z4.Admin/ListLimits": Method(UserRole.READ, _namespace(pb.ListLimitsRequest)),
    "/z4.Admin/ListQuotas": Method(UserRole.READ, _namespace(pb.ListQuotasRequest)),
    "/z4.Admin/DeleteNamespace": Method(UserRole.OPERATE, _namespace(pb.DeleteNamespaceRequest)),
    "/z4.Admin/SetLimit": Method(UserRole.OPERATE, _namespace(pb.SetLimitRequest)),
    "/z4.Schedules/SetSchedule": Method(
        UserRole.PRODUCE,
        lambda data: [parse(pb.SetScheduleRequest, data).schedule.namespace],
        redact=redact_set_schedule,
    ),
    "/z4.Schedules/ChangeSchedule": Method(
        UserRole.PRODUCE, _namespace(pb.ChangeScheduleRequest), redact=redact_changed_schedule
    ),
    "/z4.Schedules/GetSchedule": Method(UserRole.READ, _namespace(pb.GetScheduleRequest)),
    "/z4.Schedules/ListSchedules": Method(UserRole.READ, _namespace(pb.ListSchedulesRequest)),
    "/z4.Archives/GetArchive": Method(UserRole.READ, _namespace(pb.GetArchiveRequest)),
    "/z4.Archives/ReadFinished": Method(UserRole.READ, _namespace(pb.ReadFinishedRequest)),
    "/z4.Archives/SetArchive": Method(
        UserRole.OPERATE, lambda data: [parse(pb.SetArchiveRequest, data).archive.namespace]
    ),
    "/z4.Queue/Delete": Method(UserRole.PRODUCE, lambda data: [parse(pb.TaskDeletion, data).reference.queue]),
    "/z4.Queue/Consume": Method(UserRole.CONSUME, _consume, first_only=True),
    "/z4.Collection/GetTaskStream": Method(UserRole.CONSUME, _task_stream, first_only=True),
    "/z4.Queue/Lease": Method(UserRole.CONSUME, lambda data: list(parse(pb.LeaseRequest, data).namespaces)),
    "/z4.Queue/Settle": Method(UserRole.CONSUME, lambda data: list(parse(pb.SettleRequest, data).namespaces)),
    "/z4.Queue/Pull": Method(UserRole.CONSUME, lambda data: [parse(pb.PullAck, data).reference.queue]),
    **{
        f"/z4.Collection/{name}": Method(UserRole.PRODUCE, _namespace(pb.CreateTaskRequest))
        for name in ("CreateTask", "CreateTaskAsync", "CreateTaskStream", "CreateTaskStreamAsync")
    },
    **{
        f"/z4.KeyValue/{name}": Method(role, named, first_only=name == "WatchKeys", of_keys=True)
        for name, role, named in (
            ("GetKey", UserRole.READ, lambda data: [parse(pb.GetKeyRequest, data).key]),
            ("ListKeys", UserRole.READ, lambda data: [parse(pb.ListKeysRequest, data).prefix + _ALL]),
            ("WatchKeys", UserRole.READ, lambda data: [parse(pb.WatchKeysRequest, data).prefix + _ALL]),
            ("SetKey", UserRole.PRODUCE, _set_key),
            ("DeleteKey", UserRole.PRODUCE, lambda data: [parse(pb.DeleteKeyRequest, data).key]),
            ("WriteKeys", UserRole.PRODUCE, _written_keys),
            ("KeepLease", UserRole.PRODUCE, lambda data: [parse(pb.KeepLeaseRequest, data).name]),
            ("EndLease", UserRole.PRODUCE, lambda data: [parse(pb.EndLeaseRequest, data).name]),
        )
    },
    **{
        f"/z4.Queue/{name}": Method(UserRole.PRODUCE, lambda data: [parse(pb.PushTaskRequest, data).queue])
        for name in ("Push", "PushStream")
    },
}
"""What is not here takes an administrator. Lists show what `Admitted.may` allows."""
_ADMINISTERING: Final = Method(UserRole.ADMIN, _nothing)
METRICS: Final = "/metrics"
"""A page, and no method; it names every namespace."""
SQL: Final = "/v1/sql"
"""The SQL process shows of each table what the caller may see."""
OVERVIEW: Final = "/v1/overview"
"""Tells of the caller's namespaces."""
EXPLAIN: Final = "/v1/explain"
"""Is checked as a call that reads the task."""
HISTORY: Final = "/v1/cluster/history"
_RULES: Final = {
    **METHODS,
    METRICS: Method(UserRole.READ, _everything),
    SQL: Method(UserRole.READ, _nothing),
    OVERVIEW: Method(UserRole.READ, _nothing),
    EXPLAIN: METHODS["/z4.Collection/GetTask"],
    HISTORY: Method(UserRole.READ, _nothing),
}


class _Call(NamedTuple):
    path: str
    metadata: Sequence[tuple[str, str]]
    address: str


class Admitted:
    """A caller at one method: what it sends is looked at before the method sees it."""

    __slots__ = ("_call", "_guard", "_looked", "_method", "_named", "_user")

    def __init__(self, guard: Guard, call: _Call) -> None:
        """Authenticate and authorize the caller.

        Raises:
            CallError: As `Guard.admit` does.
        """
        self._guard = guard
        self._call = call
        self._method = _RULES.get(call.path, _ADMINISTERING)
        self._user = self._authorize()
        self._looked = False
        self._named: Sequence[str] = ()
        """What a stream goes on with, when only its first message says it."""

    @property
    def user(self) -> User:
        return self._user

    @property
    def user_name(self) -> str:
        return self._user.name

    @property
    def grant(self) -> Grant:
        """The namespaces that are the caller's."""
        return self._user.grant if self._user.restricted else EVERYTHING

    def check(self, data: bytes) -> None:
        """:raises CallError: PERMISSION_DENIED for a namespace that is not the caller's; as `Named`."""
        if self._looked or self._user is PEER or not (self._method.first_only or self._user.restricted):
            return
        named = self._method.named(data)
        if self._method.first_only:
            self._looked, self._named = True, named
        self._check(named)

    def check_again(self) -> None:
        """For a call that goes on. :raises CallError: when the caller may not make it any more."""
        try:
            self._user = self._authorize()
        except CallError:
            if self._user is not PEER:
                raise
            # The peers' secret was changed, which says nothing of who called the other peer.
            raise CallError(
                StatusCode.UNAVAILABLE,
                "the peers' token was changed: connect again",
                reason="PEER_TOKEN_CHANGED",
                retry_ms=_RETRY_MS,
            ) from None
        self._check(self._named)

    def may(self, namespace: str) -> bool:
        """Whether the method may tell the caller of ``namespace``."""
        return self._user.may(self._method.role, namespace)

    def redact(self, request: bytes, response: bytes) -> bytes:
        """Return `response` without the data that the caller is not permitted to read."""
        method = self._method
        if method.redact is None:
            return response
        can_read = (
            not self._user.restricted if method.role is UserRole.READ else self._user.has(UserRole.READ)
        )
        return response if can_read else method.redact(request, response)

    def _authorize(self) -> User:
        path, metadata, address = self._call
        user, role = self._guard.authenticate(metadata, address), self._method.role
        if user is PEER:
            return user
        if not user.has(role):
            raise self._deny(user, role, f"for {path}")
        for key, value in metadata:
            if key == FORWARDED:
                raise self._deny(user, UserRole.ADMIN, "to pass calls on: only peers do")
            if key in NAMESPACE_KEYS and not user.may(role, value):
                raise self._deny(user, role, f"in namespace {value!r}", value)
        return user

    def _deny(self, user: User, role: UserRole, where: str, namespace: str | None = None) -> CallError:
        """Record a denial in the audit log, and return its error."""
        self._guard.log.record_denial(user.name, host_of(self._call.address), self._call.path, namespace)
        return CallError(
            StatusCode.PERMISSION_DENIED,
            f"user {user.name!r} lacks the role {role.value!r} {where}",
            reason="ROLE_REQUIRED",
        )

    def _check(self, named: Sequence[str]) -> None:
        for namespace in named:
            # An empty name comes from the metadata, which was checked, or is refused by the method.
            if namespace and not self.may(namespace):
                of_keys = self._method.of_keys
                logged = None if of_keys or namespace == _ALL else namespace
                raise self._deny(self._user, self._method.role, _place(namespace, of_keys=of_keys), logged)


class Guard:
    """Authenticates and authorizes the callers of the service port against the access file."""

    def __init__(self, book: AccessBook) -> None:
        self._book = book
        self.log = AccessLog("service")
        self._passwords = LoginThrottle()
        self._wrong_tokens = LoginThrottle()
        self._logged: OrderedDict[tuple[str, str], None] = OrderedDict()
        """User and address of recent connections. Only the first call of each is logged as a login."""

    @property
    def version(self) -> int:
        """Another one whenever rights may have changed."""
        return self._book.version

    def admit(self, path: str, metadata: Metadata, address: str) -> Admitted | None:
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
        if path.startswith(_OPEN):
            return None
        decoded = [
            (key, value.decode(errors="replace") if isinstance(value, bytes) else value)
            for key, value in metadata
        ]
        return Admitted(self, _Call(path, decoded, address))

    def admit_request(self, path: str, request: Request) -> Admitted | None:
        """Call `admit` for an HTTP request."""
        return self.admit(path, request.headers.items(), address_text(request.scope.get("client")))

    def authenticate(self, metadata: Metadata, address: str) -> User:
        """Return the user whose bearer token is in `metadata`, and record the outcome in the audit log.

        Raises:
            CallError: UNAUTHENTICATED if the token is missing or unknown.
        """
        token = _bearer_token(metadata)
        user = None if token is None else self._book.by_token(token)
        if user is None:
            host = host_of(address)
            if token is not None:
                self._wrong_tokens.record_failure("", host, is_known=False)
            self.log.record_failure(None, host, "TOKEN_MISSING" if token is None else "WRONG_TOKEN")
            raise token_required()
        if user is not PEER and (user.name, address) not in self._logged:
            self._logged[user.name, address] = None
            if len(self._logged) > _MAX_LOGGED_CONNECTIONS:
                self._logged.popitem(last=False)
            self.log.record_login(user.name, host_of(address))
        return user

    def identify(self, headers: Iterable[tuple[bytes, bytes]]) -> User | None:
        """Return the user whose bearer token is in the raw `headers`, or None. Nothing is logged."""
        token = _bearer_token(decode_authorization(headers))
        return None if token is None else self._book.by_token(token)

    def knows(self, headers: Iterable[tuple[bytes, bytes]]) -> bool:
        """Return True if the raw `headers` contain a valid token, regardless of its permissions."""
        return self.identify(headers) is not None

    def get_rejection_delay_s(self, metadata: Metadata, address: str) -> float:
        """Return how long to delay a call with a wrong token from an address that has sent many of them.

        A valid token is never delayed. A token has no user name, so delaying it would let one client slow
        down every user behind the same proxy.
        """
        token = _bearer_token(metadata)
        if token is None or self._book.by_token(token) is not None:
            return 0.0
        is_guessing = self._wrong_tokens.count_failures("", host_of(address)) >= _FREE_WRONG_TOKENS
        return _WRONG_TOKEN_DELAY_S if is_guessing else 0.0

    async def sign_in(self, metadata: Sequence[tuple[str, str]], address: str) -> tuple[User, str | None]:
        """Authenticate with a bearer token, or with a user name and password (RFC 7617).

        Returns:
            The user and, after a password, a new token for further calls.

        Raises:
            CallError: UNAUTHENTICATED for wrong credentials, or RESOURCE_EXHAUSTED if the password was not
                checked because other attempts for this name and address keep failing.
        """
        header = next((value for key, value in metadata if key == AUTHORIZATION), "")
        if header[: len(_BASIC)].lower() != _BASIC:
            return self.authenticate(metadata, address), None
        try:
            name, password = b64decode(header[len(_BASIC) :], validate=True).decode().split(":", 1)
        except ValueError:
            name = password = ""
        host, is_known = host_of(address), self._book.by_name(name) is not None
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
        token = self._book.token_for(name, password)
        user = self._book.by_token(token) if token else None
        if user is None:
            self._passwords.record_failure(name, host, is_known=is_known)
            self.log.record_failure(name, host, "WRONG_PASSWORD", is_known=is_known)
            raise CallError(
                StatusCode.UNAUTHENTICATED,
                "authorization: no user has this name and password",
                reason="WRONG_PASSWORD",
                field="authorization",
            )
        self.log.record_login(user.name, host)
        return user, token


def decode_authorization(headers: Iterable[tuple[bytes, bytes]]) -> Metadata:
    """Return the ``authorization`` fields of raw HTTP headers as metadata."""
    return [(AUTHORIZATION, value.decode("latin-1")) for name, value in headers if name == b"authorization"]


def _bearer_token(metadata: Metadata) -> str | None:
    for key, value in metadata:
        if key == AUTHORIZATION and isinstance(value, str) and value[: len(_BEARER)].lower() == _BEARER:
            return value[len(_BEARER) :].strip()
    return None


def token_required() -> CallError:
    return CallError(
        StatusCode.UNAUTHENTICATED,
        "authorization: a known token is required: `z4t --token-file FILE`, `token=` of a client, or the "
        "header `authorization: Bearer TOKEN`",
        reason="TOKEN_REQUIRED",
        field="authorization",
    )


def _place(name: str, *, of_keys: bool) -> str:
    """Where somebody lacks a role."""
    if len(name) > KEY_BYTES_MAX + len(_ALL):
        return f"for a name of {len(name)} characters"
    prefix = name.removesuffix(_ALL)
    if of_keys:
        return f"for keys that begin with {prefix!r}" if name != prefix else f"for the key {name!r}"
    return f"in namespace {name!r}" if prefix else "in all namespaces"


class _Stream:
    __slots__ = ("admitted", "refusal", "task")

    def __init__(self, admitted: Admitted, task: asyncio.Task[object]) -> None:
        self.admitted = admitted
        self.task = task
        self.refusal: CallError | None = None


class OpenStreams:
    """Ends open streams whose callers have lost their rights, when the access file was changed."""

    def __init__(self, guard: Guard) -> None:
        self._guard = guard
        self._streams: set[_Stream] = set()
        self._version = guard.version
        self._looking = False

    @contextmanager
    def watched(self, admitted: Admitted) -> Iterator[None]:
        """The present task is that of a stream: it is ended here when the caller's rights are.

        :raises CallError: as the guard says then.
        """
        task = asyncio.current_task()
        assert task is not None
        stream = _Stream(admitted, task)
        self._streams.add(stream)
        self._look_later()
        try:
            yield
        except BaseException:
            if stream.refusal is None:
                raise
        finally:
            self._streams.discard(stream)
        if stream.refusal is not None:
            task.uncancel()
            raise stream.refusal

    def _look_later(self) -> None:
        if not self._looking:
            self._looking = True
            asyncio.get_running_loop().call_later(_POLL_S, self._look)

    def _look(self) -> None:
        self._looking = False
        version = self._guard.version
        if version != self._version:
            self._version = version
            for stream in self._streams:
                self._check(stream)
        if self._streams:
            self._look_later()

    def _check(self, stream: _Stream) -> None:
        if stream.refusal is not None:
            return
        try:
            stream.admitted.check_again()
        except CallError as refusal:
            stream.refusal = refusal
            stream.task.cancel()
