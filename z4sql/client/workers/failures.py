"""Captures the log of each attempt, and describes a handler's exception for its nack.

The log is captured by wrapping `logging.Logger.callHandlers`. A log handler would be removed when Celery or
Django configures logging, would miss loggers that do not propagate, and would disable both
`logging.basicConfig` and the fallback output to standard error.
"""

from __future__ import annotations

import logging
import time
import traceback
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import wraps
from types import TracebackType
from typing import Final

from z4sql.client.errors import HandlerVerdict, format_error
from z4sql.proto.failures import FailureReport, Frame, compute_fingerprint

_MAX_LINES: Final = 64
_MAX_LINE_CHARACTERS: Final = 500
_MAX_CAUSES: Final = 16
_WORKER_PACKAGES: Final = ("z4sql.client.", "z4sql.app.")
_FRAMEWORK_LOGGERS: Final = ("z4.", "z4sql.", "celery.app.trace", "django.tasks", "django_tasks")
"""The loggers that report the start and the outcome of an attempt, which the task stores anyway."""


class AttemptLog:
    """The most recent lines that a handler has logged in one attempt. Any thread may use it."""

    __slots__ = ("_lines",)

    def __init__(self) -> None:
        self._lines: deque[tuple[float, str, str, str]] = deque(maxlen=_MAX_LINES)

    def add(self, record: logging.LogRecord) -> None:
        """Add the text of `record`, without retaining its arguments."""
        # A formatter has usually stored the message, after the application's filters have redacted it.
        text = getattr(record, "message", None) or record.getMessage()
        if record.exc_info and (error := record.exc_info[1]) is not None:
            text = f"{text} ({type(error).__name__}: {format_error(error)})"
        self._lines.append((record.created, record.levelname, record.name, text[:_MAX_LINE_CHARACTERS]))

    def format(self) -> str:
        """Return the lines with their times in UTC."""
        return "\n".join(
            f"{time.strftime('%H:%M:%S', time.gmtime(at_s))}.{int(at_s % 1 * 1000):03} {level} {name}: {text}"
            for at_s, level, name, text in self._lines.copy()
        )


_log_finders: list[Callable[[], AttemptLog | None]] = []


def capture_logs(find_log: Callable[[], AttemptLog | None]) -> None:
    """Add each further log record of this process to the log that `find_log` returns, if any."""
    if not _log_finders:
        call_handlers = logging.Logger.callHandlers

        @wraps(call_handlers)
        def call_and_capture(logger: logging.Logger, record: logging.LogRecord) -> None:
            call_handlers(logger, record)
            with suppress(Exception):  # Formatting runs the application's code.
                for find in () if record.name.startswith(_FRAMEWORK_LOGGERS) else _log_finders:
                    if (log := find()) is not None:
                        log.add(record)

        logging.Logger.callHandlers = call_and_capture  # type: ignore[method-assign,assignment]  # see above
    if find_log not in _log_finders:
        _log_finders.append(find_log)


def report_failure(
    error: BaseException, log: AttemptLog | None, callers: Sequence[traceback.FrameSummary] = ()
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
