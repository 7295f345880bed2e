"""The outcome of an attempt, and the way in which it settles the task."""

import asyncio
from datetime import timedelta
from enum import StrEnum
from typing import Final, NamedTuple

from z4sql.client.errors import Dead, Retry, Snooze, format_error
from z4sql.client.workers.deploys import Incompatible
from z4sql.client.workers.failures import describe_error, describe_errors, find_verdict, get_verdict_delay
from z4sql.client.workers.steps import Sleep
from z4sql.proto.failures import NO_REPORT, FailureReport, ReasonKind


class Action(StrEnum):
    """What happens to a task after an attempt. The value appears in the worker's log."""

    ACK = "done"
    RETRY = "failed"
    FAIL = "dead"
    SNOOZE = "snoozed"
    SLEEP = "sleeping"


class Settlement(NamedTuple):
    """An action with its arguments."""

    action: Action
    text: str = ""
    """The error, the reason for a snooze, or the name of a sleep."""
    delay: timedelta | None = None
    reason_kind: ReasonKind = ReasonKind.OTHER


_ACK: Final = Settlement(Action.ACK)


class AttemptOutcome(NamedTuple):
    """What a handler has returned or raised. It is picklable, and retains none of the handler's objects."""

    result: bytes = b""
    error: BaseException | None = None
    """A copy of the handler's exception, or None if the handler has succeeded."""
    report: FailureReport = NO_REPORT

    def classify(self) -> Settlement:
        """Return the settlement of the task, provided that the attempt was not interrupted."""
        if (error := self.error) is None:
            return _ACK
        match verdict := find_verdict(error):
            case Dead():
                return Settlement(Action.FAIL, describe_error(verdict))
            case Retry():
                return Settlement(Action.RETRY, describe_error(verdict), get_verdict_delay(verdict))
            case Sleep():
                return Settlement(Action.SLEEP, verdict.name, verdict.delay)
            case Snooze():
                kind = ReasonKind.INCOMPATIBLE if isinstance(verdict, Incompatible) else ReasonKind.OTHER
                return Settlement(Action.SNOOZE, format_error(verdict), get_verdict_delay(verdict), kind)
        if isinstance(error, asyncio.CancelledError):
            return Settlement(Action.RETRY, "the handler was canceled")
        return Settlement(Action.RETRY, describe_errors(error))
