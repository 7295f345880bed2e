"""The arithmetic of concurrency and rate limits."""

from functools import lru_cache
from math import ceil
from typing import Final, NamedTuple

from z4sql.tasks.tables.namespaces import NamespaceSettings

SLACK_US: Final = 20_000
"""How early a task may start under a high rate limit, in microseconds.

Each start needs a log commit. Without this tolerance, commit latency would keep a high rate from being
reached.
"""
LATE_US: Final = 50_000
"""The upper bound of `Limits.late_us`, in microseconds."""
UNLIMITED: Final = 1 << 31
_SECOND_US: Final = 1_000_000


class Limits(NamedTuple):
    """The concurrency and rate limits of a group, a limit key or a whole namespace.

    Attributes:
        max_concurrency: The maximum number of concurrently running tasks.
        interval_us: The time between two task starts, or 0 if there is no rate limit.
        burst: The number of tasks that may start together. The rate limit is a token bucket of this size,
            implemented with the generic cell rate algorithm, which stores only the time of the next start.
        rate_limit: The rate as the user has set it, in tasks per second.
    """

    max_concurrency: int = UNLIMITED
    interval_us: int = 0
    burst: int = 1
    rate_limit: float | None = None

    @classmethod
    @lru_cache(maxsize=1_024)
    def of(cls, max_concurrency: int | None, rate_limit: float | None, burst: int | None = None) -> Limits:
        """Create a `Limits` from user settings, in which None means unset.

        ``rate_limit`` is in tasks per second.
        """
        if max_concurrency is None:
            max_concurrency = UNLIMITED
        interval_us = round(_SECOND_US / rate_limit) if rate_limit else 0
        return cls(max_concurrency, interval_us, burst or 1, rate_limit or None)

    @classmethod
    def of_namespace(cls, settings: NamespaceSettings) -> Limits:
        """Return the limits that apply to all tasks of a namespace together."""
        return cls.of(settings.max_concurrency, settings.rate_limit, settings.burst)

    @property
    def slack_us(self) -> int:
        """How far ahead of the rate limit's steady pace a task may start, in microseconds.

        This tolerance implements the burst size. At high rates, it is at least `SLACK_US`.
        """
        burst_us = (self.burst - 1) * self.interval_us
        if self.interval_us < SLACK_US and burst_us < SLACK_US:
            return SLACK_US
        return burst_us

    @property
    def late_us(self) -> int:
        """How late a task may start under the rate limit without delaying the next task, in microseconds."""
        return 0 if self.slack_us else min(self.interval_us, LATE_US)

    def next_start_us(self, stored_us: int, stamp_us: int) -> int:
        """Return the time at which the rate limit next allows a task to start, or 0 if it imposes no wait.

        ``stored_us`` is the next start time that was computed when the previous task started. ``stamp_us`` is
        the current time. The stored time is ignored if it is more than `late_us` in the past, or if it is
        left over from a lower rate limit.
        """
        if not self.interval_us:
            return 0

        # Under the current limits, a start moves the next start at most this far into the future.
        max_ahead_us = self.interval_us + self.slack_us
        is_relevant = -self.late_us <= stored_us - stamp_us <= max_ahead_us
        return stored_us if is_relevant else 0

    def capacity(self, running: int, next_start_us: int, stamp_us: int) -> int:
        """Return how many more tasks the limits allow to start at the time ``stamp_us``.

        A result of zero or less means that no task may start.
        """
        free = self.max_concurrency - running
        if not self.interval_us:
            return free

        # A task may start while the next start is at most `slack_us` ahead, and each start adds one interval.
        ahead_us = max(self.next_start_us(next_start_us, stamp_us) - stamp_us, 0)
        allowed_by_rate = (self.slack_us - ahead_us) // self.interval_us + 1
        return min(free, allowed_by_rate)

    def after_start_us(self, next_start_us: int, stamp_us: int) -> int:
        """Return the earliest start time of the next task, given that one task starts at ``stamp_us``.

        Return 0 if there is no rate limit.
        """
        if not self.interval_us:
            return 0

        # Counting from the planned start keeps the pace if the task starts a little early or late.
        start_us = self.next_start_us(next_start_us, stamp_us) or stamp_us
        return start_us + self.interval_us

    def after_return_us(self, next_start_us: int, leased_us: int, stamp_us: int) -> int:
        """Return the next start time after the lease from ``leased_us`` returns its token at ``stamp_us``."""
        # An older token has been replaced, and another task may have started with the new one.
        age_us = stamp_us - leased_us
        ahead_us = self.next_start_us(next_start_us, stamp_us) - stamp_us
        if ahead_us <= 0 or age_us >= self.interval_us - self.late_us:
            return next_start_us

        # The bucket gains one whole token. Without this lease, it might have been full and not refilled at
        # all, so it gives up the fraction of a token that it has gained since.
        missing_tokens = ceil(ahead_us / self.interval_us)
        without_fraction_us = stamp_us + (missing_tokens - 1) * self.interval_us
        without_refill_us = next_start_us - self.interval_us + age_us
        return min(without_fraction_us, without_refill_us)


NO_LIMITS: Final = Limits()
SERIAL_LIMITS: Final = Limits(max_concurrency=1)
BLOCKED_LIMITS: Final = Limits(max_concurrency=0)
