"""Describes a handler's exception for its nack."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from types import TracebackType
from typing import Any, Final

from z4sql.client.errors import (
    Dead,
    HandlerVerdict,
    Misconfigured,
    Retry,
    Snooze,
    format_error,
    validate_delay_s,
)
from z4sql.client.worker_log import log
from z4sql.client.workers.attempt_logs import AttemptLog
from z4sql.client.workers.steps import STEP_NOTE_PREFIX, Sleep
from z4sql.proto.failures import FailureReport, Frame, compute_fingerprint

_MAX_CAUSES: Final = 16
_MAX_STEP_ERROR_CHARACTERS: Final = 1_600
"""The length of a message that leaves space for the name of its step in the stored error."""
_WORKER_PACKAGES: Final = ("z4sql.client.", "z4sql.app.")


def report_failure(
    error: BaseException,
    log: AttemptLog | None,
    callers: Sequence[traceback.FrameSummary] = (),
) -> FailureReport:
    """Return the details of a failed attempt. They never include local variables.

    Args:
        error: The exception with which the attempt failed.
        log: The attempt's log, or None if it was not captured.
        callers: The frames that called the first frame of the exception's traceback, outermost first.
    """
    report = FailureReport(log="" if log is None else log.format())
    with suppress(BaseException):  # Formatting runs the exception's own code.
        stack, chain = list(callers), [error]
        while len(chain) < _MAX_CAUSES and (cause := _find_cause(chain[-1])) is not None:
            chain.append(cause)
        for link in chain:
            stack += traceback.extract_tb(link.__traceback__)
        frames = [Frame(frame.filename, frame.name, frame.line or "") for frame in stack]
        wrappers = HandlerVerdict | BaseExceptionGroup
        main = next((link for link in chain if not isinstance(link, wrappers)), chain[-1])
        name = type(main).__name__
        fingerprint = compute_fingerprint(name, frames, format_error(main))
        report = report._replace(error_type=name, fingerprint=fingerprint)
        lines = traceback.format_exception(type(error), error, _skip_worker_frames(error.__traceback__))
        if error.__traceback__ is None:
            lines[:0] = traceback.format_list(list(callers))
        report = report._replace(traceback="".join(lines))
    return report.truncate()


def _skip_worker_frames(first: TracebackType | None) -> TracebackType | None:
    """Return the traceback from the first frame outside z4, or all of it if there is no such frame."""
    trace = first
    while trace is not None and trace.tb_frame.f_globals.get("__name__", "").startswith(_WORKER_PACKAGES):
        trace = trace.tb_next
    return trace or first


def _find_cause(error: BaseException) -> BaseException | None:
    return error.exceptions[0] if isinstance(error, BaseExceptionGroup) else error.__cause__


def get_verdict_delay(verdict: Retry | Snooze) -> timedelta | None:
    """Return the delay that `verdict` requests, or None for the default.

    A user-defined subclass may have a missing or invalid `after_s`, which also selects the default.
    """
    try:
        after_s = validate_delay_s(getattr(verdict, "after_s", None))
    except (TypeError, ValueError):
        log.warning("retry_delay_ignored exception=%s: after_s is not a valid delay", type(verdict).__name__)
        return None
    return None if after_s is None else timedelta(seconds=after_s)


def describe_error(error: BaseException) -> str:
    """Return the message of a handler's exception, followed by the step that has raised it, if any."""
    text = format_error(error)
    with suppress(Exception):  # The notes may be anything.
        for link in (error, error.__cause__):
            for note in getattr(link, "__notes__", ()):
                if note.startswith(STEP_NOTE_PREFIX):
                    return f"{text[:_MAX_STEP_ERROR_CHARACTERS]} ({note})"
    return text


def copy_error(error: BaseException) -> BaseException:
    """Return a picklable exception that the worker treats like `error`.

    The worker may lack the original's class, and the original may not be picklable.
    """
    text = describe_error(error)
    match error:
        case BaseExceptionGroup():
            return BaseExceptionGroup(error.message, [copy_error(item) for item in error.exceptions])
        case Dead():
            return Dead(text)
        case Retry():
            return Retry(text, after_s=get_verdict_delay(error))
        case Sleep():
            return Sleep(error.after_s, error.name)
        case Snooze():
            kind = Misconfigured if isinstance(error, Misconfigured) else Snooze
            return kind(get_verdict_delay(error), format_error(error))
        case asyncio.CancelledError():
            return asyncio.CancelledError(text)
    return _build_surrogate(type(error).__module__, type(error).__qualname__, text)


def _build_surrogate(module: str, name: str, text: str) -> Exception:
    """Return a picklable exception with the message `text`, of a new class with the given module and name."""

    def copy(self: Exception) -> tuple[Any, ...]:
        return _build_surrogate, (module, name, text), self.__dict__

    kind: type[Exception] = type(name, (Exception,), {"__module__": module, "__reduce__": copy})
    return kind(text)
