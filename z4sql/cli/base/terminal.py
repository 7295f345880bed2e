"""Escapes control characters in output, so that stored data cannot send commands to the user's terminal."""

import io
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any, BinaryIO, Final, TextIO, cast

_CONTROL: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]|\r(?!\n)")
"""Control characters other than tabs and line ends, and the characters that override text direction."""


def escape_controls(text: str) -> str:
    r"""Replace control characters with escapes such as `\u001b`, which are also valid in JSON strings."""
    return _CONTROL.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


class _EscapingText:
    """A text stream that escapes control characters."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        self._stream.write(escape_controls(text))
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


class _EscapingBytes(io.RawIOBase):
    """A binary stream that prints its data as escaped text. Each write must hold whole characters."""

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        sys.stdout.write(escape_controls(bytes(data).decode(errors="replace")))
        sys.stdout.flush()
        return len(data)


@contextmanager
def escaped_output() -> Iterator[None]:
    """Escape control characters in all text that is written to stdout and stderr, including pipes."""
    # A stream is None if the process started with its descriptor closed, and must then stay None.
    stdout = cast("TextIO", sys.stdout and _EscapingText(sys.stdout))
    stderr = cast("TextIO", sys.stderr and _EscapingText(sys.stderr))
    with redirect_stdout(stdout), redirect_stderr(stderr):
        yield


def data_stdout() -> BinaryIO:
    """Return a binary stdout for payloads and values. It escapes control characters only on a terminal."""
    if sys.stdout.isatty():
        return cast("BinaryIO", _EscapingBytes())
    return sys.stdout.buffer
