"""Exit codes, and the conversion of exceptions to one-line error messages."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, Final

from z4sql.urls import Redactor

if TYPE_CHECKING:
    pass

OK: Final = 0
FAILED: Final = 1
USAGE: Final = 2
NOT_FOUND: Final = 3
UNAVAILABLE: Final = 4
PRECONDITION: Final = 5
DENIED: Final = 6
INTERRUPTED: Final = 130
NO_SERVICE_HINT: Final = (
    "check the port, and whether the peer requires TLS (--ca) or a client certificate (--cert)"
)
_NO_LEADER: Final = ("peer has no leader", "leader not found")
"""Messages that the original Go server sends with status INTERNAL when there is no leader."""


class CommandError(Exception):
    """An error that stops a command. Its message is printed on one line, and `code` is the exit code."""

    def __init__(self, message: str, code: int = FAILED) -> None:
        super().__init__(message)
        self.code = code


def redact_stderr(arguments: Sequence[str] | None) -> AbstractContextManager[None]:
    """Return a context that hides URL credentials from `arguments` and ``Z4_*`` variables on stderr."""
    variables = [value for name, value in os.environ.items() if name.startswith("Z4_")]
    return Redactor([*(sys.argv if arguments is None else arguments), *variables]).filter_stderr()


def report(message: str) -> None:
    """Print `message` to standard error on a single line."""
    print(f"z4t: {' '.join(message.split())}", file=sys.stderr)


def report_error(error: Exception) -> int:
    """Report an exception that stopped a command, and return the exit code for it."""
    if isinstance(error, CommandError):
        report(str(error))
        return error.code
    if isinstance(error, OSError):
        report(f"{error.filename}: {error.strerror}" if error.filename else str(error.strerror or error))
        return FAILED
    import grpc

    if isinstance(error, grpc.RpcError):
        return _report_rpc_error(error)
    from z4sql.client import Z4Error

    if isinstance(error, Z4Error):
        report(str(error))
        return choose_exit_code(error)
    report(f"{type(error).__name__}: {error}")
    return FAILED


def choose_exit_code(error: Exception) -> int:
    """Return the exit code for an error that the client library raised."""
    from z4sql.client import (
        AccessDenied,
        ClusterMismatch,
        Conflict,
        InvalidArgument,
        NotFound,
        OutcomeUnknown,
        Overloaded,
        PreconditionFailed,
        Unavailable,
        WaitTimeout,
    )

    match error:
        case InvalidArgument() | ClusterMismatch():
            return USAGE
        case NotFound():
            return NOT_FOUND
        case Unavailable() | Overloaded() | OutcomeUnknown() | WaitTimeout():
            return UNAVAILABLE
        case AccessDenied():
            return DENIED
        case PreconditionFailed() | Conflict():
            return PRECONDITION
        case _:
            return FAILED


def _report_rpc_error(error: Any) -> int:
    """Report a failed gRPC call that bypassed the client library, and return the exit code."""
    import grpc

    from z4sql.rpc.errors import CallError

    code: grpc.StatusCode = error.code()  # The error of a failed call is also a `grpc.Call`.
    details: str = error.details() or code.name
    if "Deadline Exceeded" in details:  # gRPC uses this text for both unary calls and streams.
        details = "request timed out: check that the peer is healthy, or increase -timeout"
    if code is grpc.StatusCode.UNIMPLEMENTED:
        details = (
            "the peer does not support this call: run `z4t status` to check for peers on an older release"
        )
    elif "connect to remote host" in details:
        details = (
            f"cannot reach the peer: check that it is running and that this is its service port ({details})"
        )
    elif "failed to connect" in details:
        details = f"no z4 service at the endpoint: {NO_SERVICE_HINT} ({details})"
    elif code is grpc.StatusCode.UNAVAILABLE and CallError.from_rpc_error(error).is_lost:
        details = f"connection lost during the call: retry the command ({details})"
    report(details)
    match code:
        case grpc.StatusCode.INVALID_ARGUMENT:
            return USAGE
        case grpc.StatusCode.NOT_FOUND:
            return NOT_FOUND
        case grpc.StatusCode.UNAUTHENTICATED | grpc.StatusCode.PERMISSION_DENIED:
            return DENIED
        case grpc.StatusCode.UNAVAILABLE | grpc.StatusCode.DEADLINE_EXCEEDED | grpc.StatusCode.UNIMPLEMENTED:
            return UNAVAILABLE
        case _:
            return UNAVAILABLE if details.endswith(_NO_LEADER) else FAILED
