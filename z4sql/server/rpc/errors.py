"""The errors of RPCs. Each has a status code, a message and machine-readable details.

The status codes have these meanings:

- INVALID_ARGUMENT: The request is invalid. The message names the field and the remedy.
- NOT_FOUND: The task or member does not exist.
- ALREADY_EXISTS: The request ID was used for different content, or another task holds the unique key.
- UNAVAILABLE: The request was not executed, for example because there is no leader or the peer is
  stopping. Retry.
- RESOURCE_EXHAUSTED: A bounded queue is full and the request was not executed. Retry after the specified
  delay. If the reason is QUOTA_EXCEEDED, retries fail until tasks are deleted.
- DEADLINE_EXCEEDED: The outcome is unknown. Retry with the same request ID.
- FAILED_PRECONDITION: The state of the cluster does not allow the operation. The request was not executed.
- INTERNAL: The server has a bug. Its log contains the details.
"""

import grpc
from google.protobuf.any_pb2 import Any
from google.protobuf.duration_pb2 import Duration
from google.rpc.error_details_pb2 import BadRequest, ErrorInfo, RetryInfo
from google.rpc.status_pb2 import Status
from grpc import StatusCode
from grpc_status import rpc_status

from raftcore import (
    Busy,
    MembershipError,
    NotAccepted,
    NotLeader,
    OutcomeUnknown,
    PayloadTooLarge,
    RaftError,
    ReadFailed,
    StateDamaged,
)
from z4sql.tasks.errors import QuotaExceeded

DOMAIN = "z4"
OUTCOME_UNKNOWN = "OUTCOME_UNKNOWN"
TOO_LARGE = "TOO_LARGE"
MALFORMED = "MALFORMED"
QUOTA_EXCEEDED = "QUOTA_EXCEEDED"
ROLE_REQUIRED = "ROLE_REQUIRED"
NO_LEADER = "NO_LEADER"
REMOVED = "REMOVED"
SHARD_MISSING = "SHARD_MISSING"
_RETRY_ADVICE = "Check the result before you retry, unless you passed a request_id or a unique_key"
_RETRY_PAUSE_MS = 50
_MAX_MESSAGE_BYTES = 1 << 10
"""Size above which an error message is truncated, in bytes.

The trailers contain the message three times in encoded form. Clients accept 8 KiB of trailers and reset the
stream if there are more.
"""
_DETAILS_KEY = "grpc-status-details-bin"
_LOST = frozenset(
    {
        StatusCode.UNAVAILABLE,
        StatusCode.CANCELLED,
        StatusCode.DEADLINE_EXCEEDED,
        StatusCode.UNKNOWN,
        StatusCode.INTERNAL,
    }
)
"""The status codes that the gRPC library itself produces when a connection fails.

Such errors have no status details, which distinguishes them from errors that a peer returned.
"""
_NEVER_SENT = ("failed to connect to all addresses", "errors resolving")
"""Prefixes of the gRPC error messages that prove that a call was never sent, because it had no connection.

A call that failed with any other message may have reached the server.
"""


class CallError(Exception):
    """An error that fails an RPC with a gRPC status.

    Args:
        code: The gRPC status code.
        message: The human-readable description. It is truncated to about 1 KiB.
        reason: A stable identifier that is part of the API. It defaults to the name of `code`.
        field: The request field that caused the error, if any.
        retry_ms: The suggested delay before a retry, in milliseconds, or 0 for no suggestion.
    """

    def __init__(
        self, code: StatusCode, message: str, *, reason: str = "", field: str = "", retry_ms: int = 0
    ) -> None:
        message = _truncate_middle(message)
        super().__init__(message)
        self.code = code
        self.message = message
        self.reason = reason or code.name
        self.field = field
        self.retry_ms = retry_ms
        self.is_lost = False
        """True if the connection to another peer failed, so the outcome of the call is unknown."""
        self._remote_status: Status | None = None

    @classmethod
    def from_rpc_error(cls, error: grpc.aio.AioRpcError) -> CallError:
        """Convert the error of a call to another peer, preserving its status details."""
        status: Status | None = None
        for key, value in error.trailing_metadata() or ():
            if key == _DETAILS_KEY:
                status = Status.FromString(value)

        info = ErrorInfo()
        bad_request = BadRequest()
        if status is not None:
            for detail in status.details:
                # `Unpack` returns False, and changes nothing, if the detail has another type.
                if not detail.Unpack(info):
                    detail.Unpack(bad_request)
        violations = bad_request.field_violations
        field = violations[0].field if violations else ""

        message = error.details() or error.code().name
        was_sent = status is not None or not message.startswith(_NEVER_SENT)
        if not was_sent:  # Clients also recognize gRPC's words, so the remedy follows them.
            message += ". This peer cannot reach another one, such as a failed leader. Retry in a few seconds"

        problem = cls(error.code(), message, reason=info.reason, field=field)
        problem._remote_status = status
        problem.is_lost = status is None and problem.code in _LOST and was_sent
        return problem

    @classmethod
    def from_forwarded(cls, error: grpc.aio.AioRpcError) -> CallError:
        """Convert the error of a forwarded call into the error to return to the client.

        This is the same as `from_rpc_error`, except that UNAUTHENTICATED becomes UNAVAILABLE.
        """
        if error.code() is not StatusCode.UNAUTHENTICATED:
            return cls.from_rpc_error(error)
        # The client has already authenticated here, so the other peer rejected this peer's token.
        return cls(
            StatusCode.UNAVAILABLE,
            "peer_token: another peer rejected this peer's token. Set the same peer_token in the access "
            "file of every peer",
            reason="PEER_TOKEN_UNKNOWN",
            retry_ms=_RETRY_PAUSE_MS,
        )

    def to_status(self) -> rpc_status._Status:
        """Return the error as the status object that grpcio uses to abort a call."""
        return rpc_status.to_status(self.as_message())

    def as_message(self) -> Status:
        """Return the error as a ``google.rpc.Status`` message, including its details."""
        if self._remote_status is not None:
            return self._remote_status

        details = [_pack(ErrorInfo(reason=self.reason, domain=DOMAIN))]
        if self.field:
            violation = BadRequest.FieldViolation(field=self.field, description=self.message)
            details.append(_pack(BadRequest(field_violations=[violation])))
        if self.retry_ms:
            delay = Duration()
            delay.FromMilliseconds(self.retry_ms)
            details.append(_pack(RetryInfo(retry_delay=delay)))

        code_number, _code_name = self.code.value
        return Status(code=code_number, message=self.message, details=details)


class AccessDenied(CallError):
    """The error for a user who lacks a role. `namespace` is empty unless it is lacking in one namespace."""

    def __init__(self, message: str, namespace: str) -> None:
        super().__init__(StatusCode.PERMISSION_DENIED, message, reason=ROLE_REQUIRED)
        self.namespace = namespace


def _truncate_middle(message: str) -> str:
    """Shorten an overlong error message by removing its middle.

    The start and the end are preserved, because they hold the field name and the remedy.
    """
    encoded = message.encode(errors="replace")
    if len(encoded) <= _MAX_MESSAGE_BYTES:
        return message

    # A character that is cut in two is dropped.
    half_bytes = _MAX_MESSAGE_BYTES // 2
    head = encoded[:half_bytes].decode(errors="ignore")
    tail = encoded[-half_bytes:].decode(errors="ignore")
    return f"{head}...{tail}"


def _pack(detail: ErrorInfo | BadRequest | RetryInfo) -> Any:
    packed = Any()
    packed.Pack(detail)
    return packed


class UnknownField(CallError):
    """A JSON key names no field. The message quotes no value of the request."""

    def __init__(self, field: str, hint: str) -> None:
        message = f"{field}: unknown field; {hint}"
        super().__init__(StatusCode.INVALID_ARGUMENT, message, reason="INVALID_FIELD", field=field)


def invalid(field: str, problem: str) -> CallError:
    """Return an INVALID_ARGUMENT error for `field`, with `problem` as its description."""
    return CallError(StatusCode.INVALID_ARGUMENT, f"{field}: {problem}", reason="INVALID_FIELD", field=field)


def upgrade_incomplete(path: str) -> CallError:
    """Return the error for the RPC `path`, which the release of the leader does not have."""
    return CallError(
        StatusCode.FAILED_PRECONDITION,
        f"cannot call {path} until all members have been upgraded to this release. Run `z4t status` to see "
        "their versions",
        reason="UPGRADE_INCOMPLETE",
    )


def malformed(problem: str) -> CallError:
    """Return the INVALID_ARGUMENT error for data that cannot be parsed as a request."""
    return CallError(StatusCode.INVALID_ARGUMENT, problem, reason=MALFORMED)


def request_id_reused() -> CallError:
    """Return the error for a request ID that was already used for a different request."""
    return CallError(
        StatusCode.ALREADY_EXISTS,
        "request_id: already used for a different request. Use a new ID for each request",
        reason="REQUEST_ID_REUSED",
        field="request_id",
    )


def unique_key_held(task_id: str, *, is_redrive: bool = False) -> CallError:
    """Return the error for a write that was rejected because task `task_id` holds the unique key."""
    code = StatusCode.ALREADY_EXISTS
    message = f"unique_key: already held by task {task_id}"
    if is_redrive:
        code = StatusCode.FAILED_PRECONDITION
        message += ", which has not finished. Let that task do the work, or cancel it and repeat the redrive"
    return CallError(code, message, reason="UNIQUE_KEY_HELD", field="unique_key")


def quota_exceeded(violation: QuotaExceeded, prefix: str = "") -> CallError:
    """Return the error for a write that would exceed a quota. `prefix` is prepended to the message."""
    return CallError(
        StatusCode.RESOURCE_EXHAUSTED, f"{prefix}{violation}", reason=QUOTA_EXCEEDED, field=violation.field
    )


def namespace_not_found(name: str) -> CallError:
    """Return the NOT_FOUND error for namespace `name`."""
    return CallError(
        StatusCode.NOT_FOUND,
        f"namespace not found: {name!r}. To create a namespace, add a task to it or change its settings",
        reason="NAMESPACE_NOT_FOUND",
    )


def outcome_unknown() -> CallError:
    """Return the DEADLINE_EXCEEDED error for a write whose outcome is unknown."""
    return CallError(
        StatusCode.DEADLINE_EXCEEDED,
        f"the outcome of the write is unknown. {_RETRY_ADVICE}",
        reason=OUTCOME_UNKNOWN,
    )


def shutting_down() -> CallError:
    """Return the error for a call that is interrupted by shutdown. Its outcome is unknown."""
    return CallError(
        StatusCode.UNAVAILABLE,
        f"this peer is shutting down, and the outcome of the call is unknown. {_RETRY_ADVICE}",
        reason=OUTCOME_UNKNOWN,
        retry_ms=_RETRY_PAUSE_MS,
    )


def no_leader() -> CallError:
    """Return the error for a call that was not executed because there is no leader."""
    return CallError(
        StatusCode.UNAVAILABLE,
        "the cluster has no leader. The request was not executed; it is safe to retry",
        reason=NO_LEADER,
        retry_ms=_RETRY_PAUSE_MS,
    )


def from_raft(error: RaftError) -> CallError:
    """Convert a Raft error into the error that is returned to the client."""
    match error:
        case NotLeader():
            return no_leader()
        case Busy():
            return CallError(
                StatusCode.RESOURCE_EXHAUSTED,
                "too many writes are queued. The request was not executed; retry later",
                reason="BUSY",
                retry_ms=_RETRY_PAUSE_MS,
            )
        case PayloadTooLarge():
            return CallError(
                StatusCode.INVALID_ARGUMENT,
                f"the request is too large for one log entry: {error}. Split it into smaller requests",
                reason=TOO_LARGE,
            )
        case NotAccepted():
            return CallError(
                StatusCode.UNAVAILABLE,
                f"{error}. The request was not executed; it is safe to retry",
                reason="NOT_ACCEPTED",
                retry_ms=_RETRY_PAUSE_MS,
            )
        case StateDamaged():
            return CallError(
                StatusCode.UNAVAILABLE,
                f"{error}; use another peer, or retry after this peer has restored itself",
                reason="STATE_DAMAGED",
                retry_ms=_RETRY_PAUSE_MS,
            )
        case OutcomeUnknown():
            return CallError(
                StatusCode.DEADLINE_EXCEEDED,
                f"the leader changed, and the outcome of the write is unknown. {_RETRY_ADVICE}",
                reason=OUTCOME_UNKNOWN,
            )
        case ReadFailed():
            return CallError(
                StatusCode.UNAVAILABLE,
                f"cannot confirm that the read is up to date: {error}",
                reason="READ_FAILED",
            )
        case MembershipError():
            return CallError(
                StatusCode.FAILED_PRECONDITION,
                f"cannot change the membership: {error}",
                reason="MEMBERSHIP_REJECTED",
            )
        case _:
            return CallError(StatusCode.UNAVAILABLE, str(error), reason="STORAGE_ERROR")


def buffer_full() -> CallError:
    """Return the retryable error for a request that is rejected because the request buffers are full."""
    return CallError(
        StatusCode.RESOURCE_EXHAUSTED,
        "too many requests or bytes are in flight. The request was not executed; retry later",
        reason="BUSY",
        retry_ms=500,
    )


def truncate(text: str, max_chars: int = 80) -> str:
    """Return a client's input truncated to ``max_chars``, for quoting in an error message."""
    return text if len(text) <= max_chars else text[:max_chars] + "..."
