"""The virtual clock, which orders all events of a run."""

import itertools
import time
from collections.abc import Callable
from heapq import heappop, heappush

START_S = 1000.0
_EPOCH_S = 2_000_000_000

next_number = itertools.count(1).__next__
"""Returns increasing numbers, which order simultaneous events."""


class Clock:
    """A queue of events. Time jumps from each event to the next."""

    def __init__(self) -> None:
        self.now_s = START_S
        self._events: list[tuple[float, int, Callable[..., None], tuple[object, ...]]] = []

    def call_at(self, when_s: float, function: Callable[..., None], *args: object) -> None:
        heappush(self._events, (when_s, next_number(), function, args))

    def run_next_event(self) -> None:
        self.now_s, _, function, args = heappop(self._events)
        function(*args)


CLOCK = Clock()


def replace_system_clocks() -> None:
    """Make the module `time` read `CLOCK`. Call this before z4 is imported, which binds some of its names."""
    time.monotonic = time.perf_counter = time.clock_gettime = lambda _id=0: CLOCK.now_s
    time.monotonic_ns = time.perf_counter_ns = time.clock_gettime_ns = lambda _id=0: int(CLOCK.now_s * 1e9)
    time.time = lambda: _EPOCH_S + CLOCK.now_s
    time.time_ns = lambda: _EPOCH_S * 10**9 + int(CLOCK.now_s * 1e9)
    time.thread_time = lambda: 0.0
