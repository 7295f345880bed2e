"""Converts the count, which is the time that passed, to what the cluster's clock showed then.

The count (`raftcore.host.cluster_time`) stamps the commands and never runs backwards. The clock is the count
and an offset: 0 until somebody sets a clock, then changed by a `SetClock` command. Records hold counts, but
for what was asked for as a time: deliver_at, expire_at, and next_attempt_at where `FLAG_BY_CLOCK` says so.
Whoever shows a count adds the offset that was in force then, so that history does not move when a clock is
set.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from raftcore import Store
from z4sql.tasks.keys import META
from z4sql.tasks.record import FLAG_BY_CLOCK, NONE, Header

CLOCK_KEY: Final = META + b"clock"
STEPS_MAX: Final = 1_000
"""Instants before the oldest step that is kept are shown as if that had been the first."""
_STEP: Final = struct.Struct("<qq")


class ClusterMoment(NamedTuple):
    """When something happens: by the count, and as the cluster's clock shows it. Microseconds."""

    count_us: int
    clock_us: int


class ClockSteps:
    """Since which count the clock was ahead of it by how much; immutable. Microseconds."""

    __slots__ = ("_counts", "_offsets", "offset_us")

    def __init__(self, counts: tuple[int, ...] = (), offsets: tuple[int, ...] = ()) -> None:
        self._counts = counts
        self._offsets = offsets
        self.offset_us = offsets[-1] if offsets else 0
        """By how much the clock is ahead of the count now."""

    @property
    def reach_us(self) -> int:
        """How far apart it may show an instant of the count before and after it is set."""
        return max(0, *self._offsets) - min(0, *self._offsets) if self._offsets else 0

    @property
    def set_back_us(self) -> int:
        """How far behind it is now, compared with when it was furthest ahead of the count."""
        return max(0, *self._offsets) - self.offset_us if self._offsets else 0

    def __bool__(self) -> bool:
        """Whether the clock was ever set; else every count is what the clock showed."""
        return bool(self._counts)

    def stepped(self, count_us: int, offset_us: int) -> ClockSteps:
        """The clock shows the count and ``offset_us`` from ``count_us`` on."""
        return ClockSteps(
            (*self._counts, count_us)[-STEPS_MAX:],
            (*self._offsets, offset_us)[-STEPS_MAX:],
        )

    def shown(self, count_us: int) -> int:
        """What the clock showed at an instant, or will show if nobody sets it."""
        if not self._counts or count_us == NONE:
            return count_us
        at = bisect_right(self._counts, count_us)
        return count_us + self._offsets[at - 1] if at else count_us

    def all_shown(self, counts_us: NDArray[np.int64]) -> NDArray[np.int64]:
        """As `shown`, of many."""
        if not self._counts:
            return counts_us
        at = np.searchsorted(np.array(self._counts, np.int64), counts_us, side="right")
        return np.where(counts_us == NONE, counts_us, counts_us + np.array((0, *self._offsets), np.int64)[at])

    def show(self, header: Header) -> None:
        """Turn the counts of a record's fixed part into what the clock showed."""
        if not self._counts:
            return
        header.created_at_us = self.shown(header.created_at_us)
        if not header.flags & FLAG_BY_CLOCK:
            header.next_attempt_at_us = self.shown(header.next_attempt_at_us)
        header.lease_until_us = self.shown(header.lease_until_us)
        header.finished_at_us = self.shown(header.finished_at_us)
        header.last_attempt_at_us = self.shown(header.last_attempt_at_us)

    def encode(self) -> bytes:
        return b"".join(map(_STEP.pack, self._counts, self._offsets))


NEVER_SET: Final = ClockSteps()


def read_clock(store: Store) -> ClockSteps:
    """The steps that a state knows of."""
    value = store.get(CLOCK_KEY)
    if value is None:
        return NEVER_SET
    counts, offsets = zip(*_STEP.iter_unpack(value), strict=True)
    return ClockSteps(counts, offsets)
