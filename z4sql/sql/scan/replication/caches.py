"""Creates the caches of each SQL replica, and retains their contents while the change feed is paused."""

from __future__ import annotations

from z4sql.sql.scan.cache.column_cache import AccessStatistics, CacheContents, SegmentCache, SegmentSettings
from z4sql.tasks.formats.clock_steps import ClockSteps


class ReplicaCaches:
    """The state of the column cache and the state index that outlives a replica.

    Attributes:
        pause_id: The pause for which contents are retained, or "". They can be reused only if the peer has
            recorded all changes during that pause.
    """

    def __init__(self, settings: SegmentSettings) -> None:
        self.pause_id = ""
        self._settings = settings
        self._accesses = AccessStatistics()
        self._retained: CacheContents | None = None
        self._clock = b""
        """The clock adjustments with which the timestamps in `_retained` were converted."""

    def create(self) -> SegmentCache:
        """Return an empty cache for a new replica, which knows the columns that earlier queries read."""
        return SegmentCache(self._settings, self._accesses)

    def retain(self, cache: SegmentCache, clock: ClockSteps, pause_id: str) -> None:
        """Take over the contents of `cache`, whose replica is about to be deleted."""
        self._retained, self._clock, self.pause_id = cache.detach(), clock.encode(), pause_id

    def reuse(self, cache: SegmentCache, clock: ClockSteps, changed: list[bytes]) -> None:
        """Add the retained contents to `cache`, except for the ranges that `changed` during the pause."""
        if self._retained is not None:
            if clock.encode() != self._clock:
                self._retained.segments.clear()
            cache.adopt(self._retained, changed)

    def discard(self) -> None:
        """Release the retained contents."""
        self._retained, self.pause_id = None, ""

    def measure(self, cache: SegmentCache | None) -> dict[str, int]:
        """Return the approximate sizes in bytes of the parts of `cache`, or else of the retained contents."""
        contents = self._retained if cache is None else CacheContents(cache.segments, cache.states)
        if contents is None:
            return {}
        return {
            "column_cache": sum(segment.size_bytes for segment in contents.segments),
            "state_index": contents.states.size_bytes,
        }
