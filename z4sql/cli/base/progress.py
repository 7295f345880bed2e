"""Shows the progress of a long change, and lets a signal stop it where its counts are exact."""

import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_TERMINAL_INTERVAL_S: Final = 0.5
_LOG_INTERVAL_S: Final = 10.0


class Progress:
    """The progress of a command. Create it with `track_progress`.

    Attributes:
        is_interrupted: Whether a signal has arrived, so that the command must start no further call.
    """

    def __init__(self) -> None:
        self.is_interrupted = False
        self._is_terminal = sys.stderr.isatty()
        self._shown_s = time.monotonic()
        self._width = 0

    def show(self, text: str) -> None:
        """Print `text` to stderr if an update is due. On a terminal, it replaces the previous one."""
        interval_s = _TERMINAL_INTERVAL_S if self._is_terminal else _LOG_INTERVAL_S
        if time.monotonic() - self._shown_s < interval_s:
            return

        self._shown_s = time.monotonic()
        if self._is_terminal:
            self._rewrite(text)
        else:
            print(text, file=sys.stderr)

    def clear(self) -> None:
        """Erase the progress from a terminal, so that other output can follow."""
        if self._width:
            self._rewrite("")

    def _rewrite(self, text: str) -> None:
        # The text stream would escape a carriage return.
        sys.stderr.buffer.write(f"{text.ljust(self._width)}\r".encode())
        sys.stderr.buffer.flush()
        self._width = len(text)


@contextmanager
def track_progress() -> Iterator[Progress]:
    """Yield a `Progress` that records the first SIGINT or SIGTERM. A second raises `KeyboardInterrupt`."""
    progress = Progress()

    def on_signal(*_: object) -> None:
        if progress.is_interrupted:
            raise KeyboardInterrupt
        progress.is_interrupted = True

    previous = {number: signal.signal(number, on_signal) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield progress
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
        progress.clear()
