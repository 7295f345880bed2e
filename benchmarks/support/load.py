"""Closed-loop load, in which each caller starts its next call as soon as the previous one returns."""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Iterable

WARM_UP_S = 1.0
"""The duration of the warm-up. It is a third of the duration of a load that is shorter than three seconds."""


def find_percentile_ms(latencies_s: Iterable[float], fraction: float) -> float:
    """Return a percentile in milliseconds, such as 0.99 for p99, or NaN if there are no latencies."""
    ordered = sorted(latencies_s) or [math.nan]
    return ordered[min(len(ordered) - 1, int(len(ordered) * fraction))] * 1000


class Measurement:
    """The throughput and latencies of one load, whose clock starts when the object is created.

    A call counts if it ends inside the measured interval. Requiring it to start there too would penalize the
    system whose calls take longer.

    Attributes:
        units: The number of tasks or keys in the calls that counted.
        total_units: The number in all calls, including those of the warm-up.
        latencies_s: The durations of the calls that counted, in seconds.
        end_s: The value of `time.perf_counter` at which the load ends.
    """

    def __init__(self, duration_s: float) -> None:
        self.duration_s = duration_s
        self.units = 0
        self.total_units = 0
        self.latencies_s: list[float] = []
        self._start_s = time.perf_counter() + min(WARM_UP_S, duration_s / 3)
        self.end_s = self._start_s + duration_s

    def record(self, started_s: float, units: int = 1) -> bool:
        """Record a call that has just ended, and return True if the load should continue."""
        now_s = time.perf_counter()
        self.total_units += units
        if self._start_s <= now_s < self.end_s:
            self.units += units
            self.latencies_s.append(now_s - started_s)
        return now_s < self.end_s

    @property
    def per_second(self) -> float:
        return self.units / self.duration_s

    def percentile_ms(self, fraction: float) -> float:
        """Return a latency percentile, such as 0.99 for p99, or NaN if no call counted."""
        return find_percentile_ms(self.latencies_s, fraction)

    def __str__(self) -> str:
        return (
            f"{self.per_second:>9,.0f}/s   p50 {self.percentile_ms(0.5):6.1f} ms"
            f"   p99 {self.percentile_ms(0.99):6.1f} ms"
        )


async def run_closed_loop(call: Callable[[], Awaitable[int]], *, callers: int, seconds: float) -> Measurement:
    """Run `call` repeatedly from `callers` concurrent tasks. It returns the number of units that it wrote."""
    measurement = Measurement(seconds)

    async def run_caller() -> None:
        while True:
            started_s = time.perf_counter()
            if not measurement.record(started_s, await call()):
                return

    await asyncio.gather(*(run_caller() for _ in range(callers)))
    return measurement
