"""Slows down ``z4 push`` while its endpoint is overloaded or unreachable, or refuses single tasks."""

import threading
import time
from typing import Final

_FIRST_BACKOFF_S: Final = 1.0
_MAX_BACKOFF_S: Final = 60.0
_MAX_PAUSE_S: Final = 3_600.0
"""The maximum pause that a Retry-After header can cause, in seconds.

This limits the effect of an incorrect header.
"""
_FIRST_GAP_S: Final = 0.5
"""The interval between the first two requests after a pause, in seconds."""
_GAP_FACTOR: Final = 0.8
_MIN_GAP_S: Final = 0.001
_MAX_REFUSED_TASKS: Final = 10_000
_MAX_TASK_DELAY_S: Final = 300.0


class Throttle:
    """Pauses requests after a sign of overload, and then ramps up. Instances are thread-safe.

    After a pause, one request is allowed in flight. Each normal response allows one more, and shortens the
    gap between the starts of two requests.

    Args:
        concurrency: The number of requests in flight at full speed.
    """

    def __init__(self, concurrency: int) -> None:
        self._changed = threading.Condition()
        self._concurrency = concurrency
        self._window = concurrency
        """The number of requests that may currently be in flight."""
        self._in_flight = 0
        self._gap_s = 0.0
        """The current minimum time between the starts of two requests."""
        self._backoff_s = 0.0
        """The length of a pause without Retry-After. It is 0 while the endpoint seems healthy."""

        now_s = time.monotonic()
        self._next_start_s = now_s
        self._paused_at_s = now_s

    @property
    def delay_s(self) -> float:
        """The time until the next request may start, in seconds."""
        return max(self._next_start_s - time.monotonic(), 0.0)

    def acquire(self, timeout_s: float) -> float | None:
        """Wait until a request may start. Return its start time for `release`, or None after `timeout_s`."""
        deadline_s = time.monotonic() + timeout_s
        with self._changed:
            while (delay_s := self.delay_s) or self._in_flight >= self._window:
                left_s = deadline_s - time.monotonic()
                if left_s <= 0:
                    return None
                # Without a delay, the window is full, and `release` ends the wait.
                wait_s = min(delay_s, left_s) if delay_s else left_s
                self._changed.wait(wait_s)

            started_s = time.monotonic()
            self._in_flight += 1
            self._next_start_s = started_s + self._gap_s
            return started_s

    def release(self, started_s: float, *, is_normal: bool = True) -> None:
        """Record that a request has finished, and raise the request rate if the endpoint seems healthy.

        `started_s` is the result of `acquire`. The rate is not raised if `pause` was called after that time,
        or unless the response `is_normal`, which means that it is no sign of overload.
        """
        with self._changed:
            self._in_flight -= 1
            if is_normal and started_s > self._paused_at_s:
                self._backoff_s = 0.0
                self._window = min(self._window + 1, self._concurrency)
                if self._gap_s > _MIN_GAP_S:
                    self._gap_s *= _GAP_FACTOR
                else:
                    self._gap_s = 0.0
            self._changed.notify_all()

    def pause(self, started_s: float, retry_after_s: float | None = None) -> bool:
        """Pause all requests for `retry_after_s` or, if it is None, with exponential backoff.

        Returns:
            False if the request that started at `started_s` was already in flight when the last pause began.
            Such a request does not increase the backoff.
        """
        with self._changed:
            now_s = time.monotonic()
            is_new = started_s > self._paused_at_s
            if is_new:
                backoff_s = 2 * self._backoff_s if self._backoff_s else _FIRST_BACKOFF_S
                self._backoff_s = min(backoff_s, _MAX_BACKOFF_S)

            # A pause can be extended, but never shortened.
            pause_s = self._backoff_s if retry_after_s is None else min(retry_after_s, _MAX_PAUSE_S)
            self._next_start_s = max(self._next_start_s, now_s + pause_s)
            self._paused_at_s = now_s

            # Restart the ramp-up.
            self._window = 1
            self._gap_s = _FIRST_GAP_S
            return is_new


class RefusedTasks:
    """The tasks whose last request got a sign of overload. Instances are thread-safe.

    If the same task gets such a sign again, the task itself may be the cause, so the others need not pause.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._first_refused_s: dict[str, float] = {}

    def __contains__(self, task_id: str) -> bool:
        return task_id in self._first_refused_s

    def add(self, task_id: str) -> float | None:
        """Record a refusal. Return None for a task's first one, and otherwise the task's delay in seconds.

        The delay is the time since the first refusal, so it doubles each time.
        """
        now_s = time.monotonic()
        with self._lock:
            if task_id in self._first_refused_s:
                return min(now_s - self._first_refused_s[task_id], _MAX_TASK_DELAY_S)

            self._first_refused_s[task_id] = now_s
            if len(self._first_refused_s) > _MAX_REFUSED_TASKS:
                oldest_id = next(iter(self._first_refused_s))
                del self._first_refused_s[oldest_id]
            return None

    def discard(self, task_id: str) -> None:
        with self._lock:
            self._first_refused_s.pop(task_id, None)
