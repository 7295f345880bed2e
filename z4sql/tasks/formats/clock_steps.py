"""Converts monotonic cluster time to wall-clock time.

Monotonic cluster time (`raftcore.host.cluster_time`) stamps the commands and never runs backward. The
cluster's wall-clock time is that time plus an offset. The offset is 0 until a system clock is changed, and a
`SetClock` command then updates it.

Records store monotonic times, except for times that the client specified as wall-clock times: deliver_at,
expire_at, and next_attempt_at if `FLAG_BY_CLOCK` is set. A monotonic time is displayed with the offset that
was in effect at that time, so past timestamps do not move when the clock is changed.
"""

import struct
from bisect import bisect_right
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from raftcore import Store
from z4sql.tasks.formats.keys import META
from z4sql.tasks.formats.record import FLAG_BY_CLOCK, NONE, Header

CLOCK_KEY: Final = META + b"clock"
MAX_STEPS: Final = 1_000
"""The maximum number of clock changes that are remembered.

Timestamps from before the oldest remembered change are displayed without adjustment.
"""
_STEP: Final = struct.Struct("<qq")


class ClusterMoment(NamedTuple):
    """A point in time, as monotonic cluster time and as wall-clock time, both in microseconds."""

    monotonic_us: int
    wall_us: int


class ClockSteps:
    """An immutable history of changes to the cluster's clock, used to convert times to wall-clock time.

    Each change is recorded as an offset (wall-clock time minus monotonic cluster time) and the monotonic time
    from which that offset applies, both in microseconds.
    """

    __slots__ = ("_offsets", "_starts_us", "offset_us")

    def __init__(self, starts_us: tuple[int, ...] = (), offsets: tuple[int, ...] = ()) -> None:
        self._starts_us = starts_us
        self._offsets = offsets
        self.offset_us = offsets[-1] if offsets else 0
        """The current wall-clock time minus the monotonic cluster time, in microseconds."""

    @property
    def set_back_us(self) -> int:
        """The largest wall-clock offset so far minus the current one, in microseconds.

        This is how far the cluster's wall clock has been set back.
        """
        if not self._offsets:
            return 0
        return max(0, *self._offsets) - self.offset_us

    def __bool__(self) -> bool:
        """Return True if the clock was ever changed. Otherwise, monotonic and wall-clock time are equal."""
        return bool(self._starts_us)

    def with_step(self, monotonic_us: int, offset_us: int) -> ClockSteps:
        """Return a copy of this history with one more clock change.

        The new offset ``offset_us`` takes effect at the time ``monotonic_us``.
        """
        starts_us = (*self._starts_us, monotonic_us)
        offsets = (*self._offsets, offset_us)
        return ClockSteps(starts_us[-MAX_STEPS:], offsets[-MAX_STEPS:])

    def to_wall_clock(self, monotonic_us: int) -> int:
        """Convert a monotonic cluster time to wall-clock time. Future times use the current offset."""
        if not self._starts_us or monotonic_us == NONE:
            return monotonic_us

        earlier_steps = bisect_right(self._starts_us, monotonic_us)
        if earlier_steps == 0:
            return monotonic_us
        return monotonic_us + self._offsets[earlier_steps - 1]

    def bound_monotonic(self, from_us: int, to_us: int) -> tuple[int, int]:
        """Return two monotonic times that enclose all those whose wall-clock time is in a range."""
        offsets = (0, *self._offsets)
        return from_us - max(offsets), to_us - min(offsets)

    def to_wall_clock_array(self, monotonic_times_us: NDArray[np.int64]) -> NDArray[np.int64]:
        """Convert an array of monotonic cluster times to wall-clock times. `NONE` values are preserved."""
        if not self._starts_us:
            return monotonic_times_us

        starts_us = np.array(self._starts_us, np.int64)
        offsets = np.array((0, *self._offsets), np.int64)  # Before the first step, the offset is 0.
        earlier_steps = np.searchsorted(starts_us, monotonic_times_us, side="right")
        converted_us = monotonic_times_us + offsets[earlier_steps]
        return np.where(monotonic_times_us == NONE, monotonic_times_us, converted_us)

    def read_times(self, stored: Header) -> Header:
        """Return `stored` if the clock was never changed, and otherwise a copy with wall-clock times."""
        if not self._starts_us:
            return stored

        header = Header.from_buffer_copy(stored)
        header.created_at_us = self.to_wall_clock(header.created_at_us)
        if not header.flags & FLAG_BY_CLOCK:
            header.next_attempt_at_us = self.to_wall_clock(header.next_attempt_at_us)
        header.lease_until_us = self.to_wall_clock(header.lease_until_us)
        header.finished_at_us = self.to_wall_clock(header.finished_at_us)
        header.last_attempt_at_us = self.to_wall_clock(header.last_attempt_at_us)
        return header

    def encode(self) -> bytes:
        return b"".join(map(_STEP.pack, self._starts_us, self._offsets, strict=True))


NEVER_SET: Final = ClockSteps()


def read_clock(store: Store) -> ClockSteps:
    """Return the history of clock changes that is stored in ``store``."""
    value = store.get(CLOCK_KEY)
    if value is None:
        return NEVER_SET

    starts_us, offsets = zip(*_STEP.iter_unpack(value), strict=True)
    return ClockSteps(starts_us, offsets)
