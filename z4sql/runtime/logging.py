"""Structured logging to standard error that never blocks the process."""

import json
import logging
import os
import sys
from select import PIPE_BUF, select
from threading import Lock
from typing import Final, TextIO, cast

import structlog
from structlog.typing import EventDict

_LEVEL_LOGGER: Final = "z4.events"
"""Name of the standard library logger whose level applies to all structlog events."""


class _LossyStream:
    """A text stream that drops writes instead of blocking or failing.

    A write is dropped if the disk is full or the pipe or terminal is not being read. The next successful
    write reports the number of dropped writes in a ``log_lines_lost`` event.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._lost = 0
        self._is_cut = False
        """True if a dropped write left an incomplete line in the output."""
        self._lock = Lock()

    def write(self, text: str) -> int:
        with self._lock:
            if self._lost:
                notice = json.dumps({"event": "log_lines_lost", "count": self._lost, "level": "warning"})
                text = f"\n{notice}\n{text}" if self._is_cut else f"{notice}\n{text}"

            data = text.encode(errors="backslashreplace")
            written_bytes = self._write_available(data)
            if written_bytes == len(data):
                self._lost = 0
                self._is_cut = False
            else:
                self._lost += 1
                if written_bytes > 0:
                    self._is_cut = True
        return len(text)

    def _write_available(self, data: bytes) -> int:
        """Write `data` until a write would block or fails, and return the number of bytes before that."""
        for at in range(0, len(data), PIPE_BUF):
            try:
                # A writable pipe accepts PIPE_BUF bytes without blocking; see pipe(7).
                _, writable, _ = select((), (self._descriptor,), (), 0)
                if not writable:
                    return at
                os.write(self._descriptor, data[at : at + PIPE_BUF])
            except OSError:
                return at
        return len(data)

    def flush(self) -> None:
        """Do nothing, because the stream is unbuffered."""


def set_log_level(*, debug: bool) -> None:
    """Enable or disable debug events in the running process."""
    logging.getLogger(_LEVEL_LOGGER).setLevel(logging.DEBUG if debug else logging.INFO)


def _filter_debug_events(_logger: object, method: str, event: EventDict) -> EventDict:
    """Drop debug events unless debug logging is enabled.

    The level is checked for each event, because structlog's cached loggers would not notice a change at run
    time.
    """
    if method == "debug" and not logging.getLogger(_LEVEL_LOGGER).isEnabledFor(logging.DEBUG):
        raise structlog.DropEvent
    return event


def configure_logging(*, debug: bool) -> None:
    """Write one line per event to standard error, as JSON or, on a terminal, as ``key=value`` pairs.

    Args:
        debug: Whether to write debug events. `set_log_level` can change this later.
    """
    set_log_level(debug=debug)

    is_terminal = sys.stderr.isatty()
    stream = cast(TextIO, _LossyStream(sys.stderr.fileno()))
    renderer: structlog.typing.Processor = (
        structlog.dev.ConsoleRenderer() if is_terminal else structlog.processors.JSONRenderer()
    )

    structlog.configure(
        processors=[
            _filter_debug_events,
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.StackInfoRenderer(),
            structlog.processors.format_exc_info,
            renderer,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(logging.DEBUG),
        logger_factory=structlog.WriteLoggerFactory(stream),
        cache_logger_on_first_use=True,
    )
    logging.basicConfig(level=logging.WARNING, stream=stream, format="%(name)s %(message)s")
