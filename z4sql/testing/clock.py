"""An adjustable clock that a test process shares with the peer process under test."""

import mmap
import os
import struct
import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from z4sql.client.model import to_timedelta

_OFFSET: Final = struct.Struct("<q")
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


class Clock:
    """The wall clock plus an offset that tests can increase.

    The offset is stored in a shared 8-byte file, as little-endian microseconds. The clock keeps running in
    real time and cannot be set back, so a task that has become due stays due.
    """

    def __init__(self, path: Path, on_advance: Callable[[], None] = lambda: None) -> None:
        # The file at `path` stores the offset, and is created with an offset of zero if it does not exist.
        # `advance` calls `on_advance` after each change, in the caller's thread.
        self._lock = threading.Lock()
        self._on_advance = on_advance

        file = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            if os.fstat(file).st_size < _OFFSET.size:
                os.write(file, _OFFSET.pack(0))
            self._memory = mmap.mmap(file, _OFFSET.size)
        finally:
            os.close(file)

    def now_us(self) -> int:
        """Return the current time in microseconds since the Unix epoch."""
        (offset_us,) = _OFFSET.unpack_from(self._memory)
        return time.time_ns() // 1000 + int(offset_us)

    def now(self) -> datetime:
        """Return the cluster's current time, in UTC."""
        return _EPOCH + timedelta(microseconds=self.now_us())

    def advance(
        self,
        by: timedelta | float = 0,
        *,
        days: float = 0,
        hours: float = 0,
        minutes: float = 0,
        seconds: float = 0,
        milliseconds: float = 0,
    ) -> datetime:
        """Advance the clock by the sum of the arguments, each of which defaults to zero.

        Tasks that become due as a result are delivered immediately.

        Args:
            by: A duration to add, as a timedelta or in seconds.
            days: The number of days to add.
            hours: The number of hours to add.
            minutes: The number of minutes to add.
            seconds: The number of seconds to add.
            milliseconds: The number of milliseconds to add.

        Returns:
            The new time, in UTC.

        Raises:
            ValueError: The sum is negative.
        """
        by = to_timedelta(by, "by")
        by += timedelta(days=days, hours=hours, minutes=minutes, seconds=seconds, milliseconds=milliseconds)
        if by < timedelta(0):
            raise ValueError(f"cannot move the clock backward (by {-by})")

        with self._lock:
            (offset_us,) = _OFFSET.unpack_from(self._memory)
            _OFFSET.pack_into(self._memory, 0, offset_us + by // timedelta(microseconds=1))

        self._on_advance()
        return self.now()

    def advance_to(self, at: datetime) -> datetime:
        """Advance the clock to a given time.

        Args:
            at: The target time, with a time zone.

        Returns:
            The new time, in UTC.

        Raises:
            ValueError: `at` is in the clock's past or has no time zone.
        """
        if at.tzinfo is None:
            raise ValueError("at: must have a time zone, for example clock.now() + timedelta(hours=3)")
        return self.advance(at - self.now())
