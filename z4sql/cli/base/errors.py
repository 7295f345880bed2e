"""Exit codes, and the conversion of exceptions to one-line error messages."""

import os
import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Final

from z4sql.client import errors
from z4sql.urls import Redactor

OK: Final = 0
FAILED: Final = 1
USAGE: Final = 2
NOT_FOUND: Final = 3
UNAVAILABLE: Final = 4
PRECONDITION: Final = 5
DENIED: Final = 6
INTERRUPTED: Final = 130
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
    words = sys.argv if arguments is None else arguments
    return Redactor([*words, *variables]).filter_stderr()


def report(message: str) -> None:
    """Print `message` to standard error on a single line."""
    print(f"z4t: {' '.join(message.split())}", file=sys.stderr)


def report_error(error: Exception) -> int:
    """Report an exception that stopped a command, and return the exit code for it."""
    if isinstance(error, CommandError | errors.Z4Error):
        report(str(error))
        return choose_exit_code(error)

    # This comes second, because `WaitTimeout` is also an `OSError`.
    if isinstance(error, OSError):
        if error.filename:
            report(f"{error.filename}: {error.strerror}")
        else:
            report(str(error.strerror or error))
        return FAILED

    report(f"{type(error).__name__}: {error}")
    return FAILED


def choose_exit_code(error: Exception) -> int:
    """Return the exit code for an error that a command or the client library raised."""
    match error:
        case CommandError():
            return error.code
        case errors.InvalidArgument() | errors.ClusterMismatch():
            return USAGE
        case errors.NotFound():
            return NOT_FOUND
        case errors.Unavailable() | errors.Overloaded() | errors.OutcomeUnknown() | errors.WaitTimeout():
            return UNAVAILABLE
        case errors.AccessDenied():
            return DENIED
        case errors.PreconditionFailed() | errors.Conflict():
            return PRECONDITION
        case _:
            return FAILED


def to_command_error(error: errors.Z4Error) -> CommandError:
    """Convert the error of an administrative call. A rejection by the cluster has the general exit code."""
    code = choose_exit_code(error)
    if str(error).endswith(_NO_LEADER):
        code = UNAVAILABLE
    elif code == PRECONDITION or isinstance(error, errors.Overloaded):
        code = FAILED
    return CommandError(str(error), code)
