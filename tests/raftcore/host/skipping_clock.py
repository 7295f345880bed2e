"""A monotonic clock for the hosts in the test's process, on which a test can skip time."""

import time

import pytest

from raftcore.host import context


class SkippingClock:
    """A replacement for the module `time` in the hosts. The event loop's clock is not affected.

    If the election timeout is `UNREACHED_TIMEOUT_S`, only `skip` can make it expire.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._skipped_ns = 0
        monkeypatch.setattr(context, "time", self)

    def skip(self, duration_s: float) -> None:
        self._skipped_ns += int(duration_s * 1e9)

    def monotonic_ns(self) -> int:
        return time.monotonic_ns() + self._skipped_ns

    def monotonic(self) -> float:
        return self.monotonic_ns() / 1e9
