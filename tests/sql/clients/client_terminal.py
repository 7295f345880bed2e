"""A pseudo-terminal for testing interactive clients."""

import os
import pty
import select
import subprocess
import time
from collections.abc import Sequence
from types import TracebackType

from tests.waiting import HANG_TIMEOUT_S


class Terminal:
    """A context manager that runs a program in a pseudo-terminal and kills it on exit."""

    def __init__(self, command: Sequence[str]) -> None:
        self._command = command

    def __enter__(self) -> Terminal:
        self._terminal, side = pty.openpty()
        self._process = subprocess.Popen(
            self._command,
            stdin=side,
            stdout=side,
            stderr=side,
            env=os.environ | {"TERM": "dumb"},
            start_new_session=True,
        )
        os.close(side)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._process.kill()
        self._process.wait()
        os.close(self._terminal)

    def type_and_expect(self, keys: str, *expected: str) -> None:
        """Type ``keys``, then read until every string in ``expected`` has appeared, in any order."""
        os.write(self._terminal, keys.encode())
        self.wait_for(*expected)

    def wait_for(self, *words: str) -> None:
        output, deadline_s = "", time.monotonic() + HANG_TIMEOUT_S
        while any(word not in output for word in words):
            ready, _, _ = select.select([self._terminal], [], [], max(0, deadline_s - time.monotonic()))
            assert ready, f"{words!r} are not all in {output!r}"
            output += os.read(self._terminal, 65_536).decode(errors="replace").replace("\r\n", "\n")

    def wait_for_end(self) -> int:
        """Wait for the program to exit and return its exit code."""
        return self._process.wait(HANG_TIMEOUT_S)
