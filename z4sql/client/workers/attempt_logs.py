"""Captures the lines that the application's log handlers write during an attempt.

Only written text is captured, because it has passed the application's levels, filters and formatters. Running
the filters again would disturb those that count or sample.

The log is captured by wrapping `logging.Logger.callHandlers` and `logging.StreamHandler.emit`. A log handler
would be removed when Celery or Django configures logging, would miss loggers that do not propagate, and would
disable both `logging.basicConfig` and the fallback output to standard error.
"""

import inspect
import logging
import os
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from contextvars import ContextVar
from functools import wraps
from typing import Any, Final

from z4sql.client.errors import format_error
from z4sql.proto.fields import MAX_LOG_BYTES

_MAX_LINES: Final = 64
_MAX_LINE_CHARACTERS: Final = 500
_FRAMEWORK_LOGGERS: Final = ("z4.", "z4sql.", "celery.app.trace", "django.tasks", "django_tasks", "asyncio")
"""The loggers that report the start and the outcome of an attempt, which the task stores anyway.

asyncio logs a lost exception when it is garbage collected, which may be during the attempt of another task.
"""
_written: ContextVar[dict[logging.Handler, str] | None] = ContextVar("written", default=None)
"""The text that each handler has written for the record that is being captured."""


class AttemptLog:
    """The most recent lines that a handler has logged in one attempt. Any thread may use it."""

    __slots__ = ("__weakref__", "_lines", "_pid", "_shared")

    def __init__(self, shared: memoryview | None = None) -> None:
        """Create an empty log.

        Args:
            shared: `MAX_LOG_BYTES` of shared memory that always hold the end of the log, so that the parent
                can read it after killing this process (default: none). Unlike a pipe, they never block.
        """
        self._lines: deque[str] = deque(maxlen=_MAX_LINES)
        self._shared = shared
        self._pid = 0 if shared is None else os.getpid()

    def add(self, record: logging.LogRecord, text: str, written: Collection[str]) -> None:
        """Add `text` with the time and level of `record`, and its logger's name if all `written` have it."""
        name = ""
        if written and all(record.name in line for line in written):
            name = f" {record.name}"

        clock = time.strftime("%H:%M:%S", time.gmtime(record.created))
        milliseconds = int(record.created % 1 * 1000)
        excerpt = text[:_MAX_LINE_CHARACTERS]
        self._lines.append(f"{clock}.{milliseconds:03} {record.levelname}{name}: {excerpt}")

        # A process that the handler has forked may outlive the attempt.
        if self._shared is not None and self._pid == os.getpid():
            self._share(self.format())

    def format(self) -> str:
        """Return the lines with their times in UTC."""
        return "\n".join(self._lines.copy())

    def stop_sharing(self) -> None:
        """Erase the shared memory, and leave it alone from now on."""
        shared = self._shared
        self._shared = None
        if shared is not None:
            shared[:] = bytes(MAX_LOG_BYTES)

    def _share(self, text: str) -> None:
        tail = text.encode(errors="replace")[-MAX_LOG_BYTES:]
        data = tail.ljust(MAX_LOG_BYTES, b"\0")

        # Another thread may have called `stop_sharing` since the caller's check.
        if self._shared is not None:
            self._shared[:] = data


def decode_shared_log(data: bytes) -> str:
    """Return the text in the shared memory of an `AttemptLog`."""
    return data.rstrip(b"\0").decode(errors="ignore")


class FallbackHandler(logging.StreamHandler):  # type: ignore[type-arg]  # The stream is standard error.
    """A root handler for the records without another handler, so that it bypasses no level or mask."""

    def filter(self, record: logging.LogRecord) -> bool:
        """Return True if the application has no handler for `record`."""
        if self not in _list_handlers(logging.getLogger(record.name)):
            return False
        return bool(super().filter(record))


class _ObservedHandler:
    """Stands in for a handler in `logging.StreamHandler.emit`, and records the text that it writes."""

    def __init__(self, handler: logging.Handler, written: dict[logging.Handler, str]) -> None:
        self._handler = handler
        self._written = written

    def __getattr__(self, name: str) -> Any:
        return getattr(self._handler, name)

    def format(self, record: logging.LogRecord) -> str:
        text = self._handler.format(record)

        # A stream that is written in Python may mask the text.
        if inspect.isbuiltin(self.stream.write):
            self._written[self._handler] = text
        else:
            self._written[self._handler] = _describe_unseen(self.stream)
        return text


_log_finders: list[Callable[[], AttemptLog | None]] = []


def capture_logs(find_log: Callable[[], AttemptLog | None]) -> None:
    """Add each further line of this process's log to the log that `find_log` returns, if any."""
    if not _log_finders:
        _wrap_logging()
    if find_log not in _log_finders:
        _log_finders.append(find_log)


def _wrap_logging() -> None:
    call_handlers = logging.Logger.callHandlers
    emit = logging.StreamHandler.emit

    @wraps(emit)
    def emit_and_observe(handler: Any, record: logging.LogRecord) -> None:
        written = _written.get()
        observed: Any = handler if written is None else _ObservedHandler(handler, written)
        emit(observed, record)

    @wraps(call_handlers)
    def call_and_capture(logger: logging.Logger, record: logging.LogRecord) -> None:
        written: dict[logging.Handler, str] = {}
        token = _written.set(written)
        try:
            call_handlers(logger, record)
        finally:
            _written.reset(token)

        with suppress(Exception):  # Formatting an exception runs the application's code.
            if record.name.startswith(_FRAMEWORK_LOGGERS):
                return

            for find_log in _log_finders:
                log = find_log()
                if log is None:
                    continue
                if text := _select_text(logger, record, written):
                    log.add(record, text, written.values())

    logging.StreamHandler.emit = emit_and_observe  # type: ignore[method-assign,assignment]  # see above
    logging.Logger.callHandlers = call_and_capture  # type: ignore[method-assign,assignment]  # see above


def _list_handlers(logger: logging.Logger) -> list[logging.Handler]:
    """Return the handlers that are responsible for the records of `logger`."""
    handlers = list(logger.handlers)
    while logger.propagate and logger.parent is not None:
        logger = logger.parent
        handlers += logger.handlers

    # A `FallbackHandler` is responsible only if the application has no handler that writes anything.
    handlers = [handler for handler in handlers if not isinstance(handler, logging.NullHandler)]
    application_handlers = [handler for handler in handlers if not isinstance(handler, FallbackHandler)]
    return application_handlers or handlers


def _describe_unseen(writer: object) -> str:
    return f"(omitted because z4 cannot see what {type(writer).__name__} writes)"


def _select_text(
    logger: logging.Logger, record: logging.LogRecord, written: Mapping[logging.Handler, str]
) -> str:
    """Return a text that every handler of the record's level has written, or an empty string."""
    unobserved = [
        handler
        for handler in _list_handlers(logger)
        if record.levelno >= handler.level and handler not in written
    ]
    if unobserved:
        # A stream handler may have filtered the record out. The output of other handlers is never observed.
        if any(isinstance(handler, logging.StreamHandler) for handler in unobserved):
            return ""
        return _describe_unseen(unobserved[0])

    texts = set(written.values())
    if not texts:
        return ""

    # The bare message may be stored only if no formatter has masked or changed it.
    message: str = getattr(record, "message", "")
    is_message_written = message and all(message in text for text in texts)
    if not is_message_written:
        if len(texts) == 1:
            return texts.pop()
        return "(omitted because the log handlers write different texts)"

    # The same rule applies to the summary of the record's exception.
    error = record.exc_info[1] if record.exc_info else None
    if error is not None:
        summary = f"{type(error).__name__}: {format_error(error)}"
        if all(summary in text for text in texts):
            return f"{message} ({summary})"
    return message
