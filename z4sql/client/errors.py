"""What a client call can end with, and what the caller may assume then.

::

    Z4Error
    ├── InvalidTask         refused for good: correct the named field
    ├── NotFound            no such task or namespace
    ├── Conflict            the request id was used before for another content
    │   └── UniqueKeyHeld   another task has the unique key; ``task_id`` tells which
    ├── AccessDenied        the token lacks the role or the namespace
    │   └── UnknownToken    there is none, or the cluster does not know it
    ├── PreconditionFailed  the task's state or etag does not allow the change: read it again
    ├── Unavailable         nothing was done within the timeout: safe to retry
    ├── Overloaded          nothing was done, the cluster is busy: retry after a pause
    ├── QuotaExceeded       nothing was done, and a retry fails until tasks are deleted or the quota is raised
    ├── Unfinished          the task that was waited for is not finished yet: wait again
    ├── NotDone             the task that was waited for ended otherwise than done: see `state`
    ├── ClusterMismatch     the endpoints belong to different clusters
    ├── Closed              the client was closed; what was under way then may have been done
    └── OutcomeUnknown      may or may not have been done: retry with the same request_id

    HandlerVerdict             raised by a worker's handler, to say how its task goes on
    ├── Retry               try again, after a pause of the handler's choice
    ├── Snooze              not now: the same, without using up an attempt
    └── Dead                no further attempt
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any, Final

from grpc import StatusCode

AFTER_S_MAX: Final = 366 * 86_400
"""How long a task may be put off when it is given back."""
_TEXT_CHARACTERS_MAX: Final = 2_000


class _Portable(Exception):
    """Can be pickled, whatever arguments its class takes: process pools do that."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _copy, (type(self), self.args), self.__dict__


def _copy(kind: type[_Portable], arguments: tuple[Any, ...]) -> _Portable:
    return kind.__new__(kind, *arguments)


class Z4Error(_Portable):
    """Any failure that the client reports."""


class InvalidTask(Z4Error):
    pass


class NotFound(Z4Error):
    pass


class Conflict(Z4Error):
    pass


class UniqueKeyHeld(Conflict):
    def __init__(self, reason: str, task_id: str) -> None:
        super().__init__(reason)
        self.task_id = task_id


class AccessDenied(Z4Error):
    pass


class UnknownToken(AccessDenied):
    pass


class PreconditionFailed(Z4Error):
    pass


class Unavailable(Z4Error):
    pass


class Overloaded(Z4Error):
    pass


class QuotaExceeded(Z4Error):
    """A write does not fit into a quota. The message names the quota, its limit and its usage."""


class Unfinished(Z4Error):
    pass


class NotDone(Z4Error):
    """``state``: dead, canceled or expired. ``last_error``: why its last attempt failed, if it did."""

    def __init__(self, state: str, last_error: str) -> None:
        super().__init__(f"the task is {state}{last_error and f': {last_error}'}")
        self.state = state
        self.last_error = last_error


class ClusterMismatch(Z4Error):
    """The endpoints belong to different clusters. The message names each endpoint and its cluster."""


class Closed(Z4Error):
    def __init__(self, reason: str = "the client is closed") -> None:
        super().__init__(reason)


class OutcomeUnknown(Z4Error):
    pass


class HandlerVerdict(_Portable):
    """What a handler says of its task by raising it."""


class Retry(HandlerVerdict):
    """Try again: after ``after_s`` seconds, or by the namespace's backoff when None is given."""

    def __init__(self, error: str = "", *, after_s: float | timedelta | None = None) -> None:
        super().__init__(error or "the handler asked for another attempt")
        self.after_s = seconds_of(after_s)


class Snooze(HandlerVerdict):
    """Not now: the task is due again after ``after_s`` seconds, and the attempt does not count.

    Without ``after_s`` after the pause of the namespace's first backoff.
    """

    def __init__(self, after_s: float | timedelta | None = None, reason: str = "") -> None:
        super().__init__(reason)
        self.after_s = seconds_of(after_s)


def seconds_of(after: float | timedelta | None) -> float | None:
    """:raises ValueError: a task cannot wait for so long. :raises TypeError: it is no time."""
    after_s = after.total_seconds() if isinstance(after, timedelta) else after
    if after_s is not None and not 0 <= after_s <= AFTER_S_MAX:
        raise ValueError(f"after_s must lie between 0 and {AFTER_S_MAX} s, is {after_s}")
    return after_s


class Dead(HandlerVerdict):
    """The task cannot succeed; it is kept as dead, with ``error``."""

    def __init__(self, error: str) -> None:
        super().__init__(error)


_BY_CODE: dict[int, type[Z4Error]] = {
    StatusCode.INVALID_ARGUMENT.value[0]: InvalidTask,
    StatusCode.NOT_FOUND.value[0]: NotFound,
    StatusCode.ALREADY_EXISTS.value[0]: Conflict,
    StatusCode.UNAUTHENTICATED.value[0]: UnknownToken,
    StatusCode.PERMISSION_DENIED.value[0]: AccessDenied,
    StatusCode.FAILED_PRECONDITION.value[0]: PreconditionFailed,
    StatusCode.UNAVAILABLE.value[0]: Unavailable,
    StatusCode.RESOURCE_EXHAUSTED.value[0]: Overloaded,
    StatusCode.DEADLINE_EXCEEDED.value[0]: OutcomeUnknown,
}


def error_of(code: int, message: str, reason: str = "") -> Z4Error:
    """Return the error for a gRPC status code and the reason that the peer reported."""
    if reason == "QUOTA_EXCEEDED":
        return QuotaExceeded(message)
    return _BY_CODE.get(code, Z4Error)(message)


def error_text(error: object) -> str:
    """An error's text, fit to be sent: what is wrong with the text is not what was wrong with the task."""
    try:
        text = str(error)
    except BaseException:  # the text is made by whoever wrote the error
        text = f"{type(error).__name__} without a text"
    return text[:_TEXT_CHARACTERS_MAX].encode(errors="replace").decode()
