"""Detects stalls, during which this process was paused or its event loop was blocked."""

from __future__ import annotations

import math
from typing import Final

POLL_S: Final = 0.25
"""The interval of a consumer's periodic checks."""
STALL_S: Final = 2.5 * POLL_S
"""A longer gap between two periodic checks is a stall."""
SUSPECT_S: Final = 1.5
"""A leader that has not responded within this time may have failed."""


class StallDetector:
    """Records when the periodic checks ran. All times are on the event loop's clock."""

    def __init__(self) -> None:
        self.previous_tick_s = self.last_tick_s = math.inf
        self._stall_end_s = -math.inf

    def tick(self, now_s: float) -> None:
        """Record that a periodic check runs at `now_s`."""
        if now_s - self.last_tick_s > STALL_S:
            self._stall_end_s = now_s
        self.previous_tick_s, self.last_tick_s = min(self.last_tick_s, now_s), now_s

    def is_recovering(self, now_s: float, stall_end_s: float) -> bool:
        """Return True shortly after a stall, including one that the caller saw end at `stall_end_s`."""
        return now_s - max(stall_end_s, self._stall_end_s) < SUSPECT_S or now_s - self.last_tick_s > STALL_S
