"""Detects stalls, during which this process was paused or its event loop was blocked."""

import math
from typing import Final

POLL_S: Final = 0.25
"""The interval at which a consumer checks its timeouts and lease deadlines, in seconds."""
STALL_S: Final = 2.5 * POLL_S
"""The gap between two of a consumer's periodic checks, in seconds, above which the process is considered
to have been paused or blocked.
"""
SUSPECT_S: Final = 1.5
"""The time without a response, in seconds, after which a consumer suspects that the leader has failed."""


class StallDetector:
    """Detects that the process was paused or its event loop was blocked, from gaps between periodic checks.

    All times are on the event loop's clock.
    """

    def __init__(self) -> None:
        self.previous_tick_s = self.last_tick_s = math.inf
        self._stall_end_s = -math.inf

    def tick(self, now_s: float) -> None:
        """Record that a periodic check runs at `now_s`."""
        if now_s - self.last_tick_s > STALL_S:
            self._stall_end_s = now_s
        self.previous_tick_s = min(self.last_tick_s, now_s)  # `last_tick_s` is infinite at first.
        self.last_tick_s = now_s

    def is_recovering(self, now_s: float, stall_end_s: float) -> bool:
        """Return True if the event loop was recently blocked, so that responses may still be unread.

        `stall_end_s` is the time at which the caller itself last saw the loop resume.
        """
        has_just_resumed = now_s - max(stall_end_s, self._stall_end_s) < SUSPECT_S
        is_tick_overdue = now_s - self.last_tick_s > STALL_S
        return has_just_resumed or is_tick_overdue
