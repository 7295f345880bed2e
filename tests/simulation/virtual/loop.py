"""An asyncio event loop and its threads, on the virtual clock.

Callbacks run in asyncio's order, and the seed decides only how long they take. Every schedule is therefore
possible in production. Threads are greenlets, which pause only in `VirtualLoop.block`.
"""

import asyncio
import contextvars
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from heapq import heappop, heappush
from math import ceil, inf
from random import Random
from typing import Any

from greenlet import getcurrent, greenlet

from tests.simulation.virtual.clock import CLOCK, next_number
from tests.simulation.virtual.hashes import stable_hash

Callback = Callable[..., object]

_current: VirtualLoop | None = None


def get_current() -> Any:
    """Return the loop whose callback or thread is running, or None between events."""
    return _current


class _Task(asyncio.Task):
    __hash__ = stable_hash


class VirtualLoop(asyncio.BaseEventLoop):
    """An event loop whose iterations are events of the clock, and take about ``iteration_s`` each."""

    is_alive = False

    def __init__(self, rng: Random, iteration_s: float) -> None:
        super().__init__()
        self.is_alive = True
        self.threads: list[greenlet] = []
        self._rng = rng
        self._iteration_s = iteration_s
        self._timers: list[tuple[float, int, asyncio.Handle]] = []
        self._executor_queues: dict[ThreadPoolExecutor, deque[greenlet]] = {}
        self._empty_context = contextvars.Context()
        self._is_iterating = False
        self._wake_at_s = inf
        self._busy_until_s = self._frozen_until_s = 0.0

    def post(self, when_s: float, callback: Callback, *args: object) -> None:
        """Run ``callback`` for an event from outside the loop, such as the arrival of data."""
        self._add_timer(when_s, asyncio.Handle(callback, args, self, self._empty_context))

    def block(self, duration_s: float) -> None:
        """Pause the calling thread. If the loop itself is the caller, delay its next iteration."""
        if self._is_iterating:
            self._busy_until_s += duration_s
        else:
            getcurrent().parent.switch(duration_s)

    def freeze(self, duration_s: float) -> None:
        """Suspend the loop and all threads, as SIGSTOP does."""
        self._frozen_until_s = self._busy_until_s = max(self._busy_until_s, CLOCK.now_s + duration_s)

    # The interface of asyncio

    def time(self) -> float:
        return CLOCK.now_s

    def is_running(self) -> bool:
        return self.is_alive

    def create_task(self, coroutine: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        return _Task(coroutine, loop=self, **options)

    def call_soon(self, callback: Callback, *args: object, context: Any = None) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        if not self._is_iterating:
            self._wake(CLOCK.now_s)
        return handle

    call_soon_threadsafe = call_soon

    def call_at(self, when: float, callback: Callback, *args: object, context: Any = None) -> asyncio.Handle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        if when != inf:
            # The timers of uvloop count milliseconds. The extra microsecond outweighs rounding errors.
            self._add_timer(ceil(when * 1000) / 1000 + 1e-6, handle)
        return handle

    def run_in_executor(
        self, executor: ThreadPoolExecutor | None, function: Callback, *args: object
    ) -> asyncio.Future[Any]:
        """Run ``function`` in a thread. The default executor has unlimited threads, and any other has one."""
        if executor is not None and executor._shutdown:
            raise RuntimeError("cannot schedule new futures after shutdown")
        future = self.create_future()
        queue = deque() if executor is None else self._executor_queues.setdefault(executor, deque())

        def run() -> None:
            try:
                complete, outcome = future.set_result, function(*args)
            except Exception as error:
                complete, outcome = future.set_exception, error
            self.post(self._choose_switch_time_s(), lambda: future.done() or complete(outcome))
            self.threads.remove(queue.popleft())
            if queue:
                CLOCK.call_at(CLOCK.now_s, self._resume, queue[0])

        thread = greenlet(run)
        self.threads.append(thread)
        queue.append(thread)
        if len(queue) == 1:
            CLOCK.call_at(self._choose_switch_time_s(), self._resume, thread)
        return future

    # Scheduling

    def _add_timer(self, when_s: float, handle: asyncio.Handle) -> None:
        heappush(self._timers, (when_s, next_number(), handle))
        if not self._is_iterating:
            self._wake(when_s)

    def _wake(self, when_s: float) -> None:
        when_s = max(when_s, self._busy_until_s, CLOCK.now_s)
        if when_s < self._wake_at_s:
            self._wake_at_s = when_s
            CLOCK.call_at(when_s, self._on_wake)

    def _on_wake(self) -> None:
        now_s, timers = CLOCK.now_s, self._timers
        if now_s != self._wake_at_s or not self.is_alive:
            return
        self._wake_at_s = inf
        if now_s >= self._busy_until_s:
            while timers and timers[0][0] <= now_s:
                self._ready.append(heappop(timers)[2])
            self._iterate()
        while timers and timers[0][2]._cancelled:
            heappop(timers)
        if self._ready or timers:
            self._wake(now_s if self._ready else timers[0][0])

    def _iterate(self) -> None:
        global _current
        # Most iterations are short, and a few are much longer.
        self._busy_until_s = CLOCK.now_s + self._iteration_s * (0.1 + 4 * self._rng.random() ** 4)
        _current, self._is_iterating = self, True
        asyncio._set_running_loop(self)
        for _ in range(len(self._ready)):
            handle = self._ready.popleft()
            if not handle._cancelled:
                handle._run()
        asyncio._set_running_loop(None)
        _current, self._is_iterating = None, False

    def _choose_switch_time_s(self) -> float:
        return CLOCK.now_s + self._rng.uniform(0, 10 * self._iteration_s)

    def _resume(self, thread: greenlet) -> None:
        global _current
        if not self.is_alive:
            return
        pause_s = self._frozen_until_s - CLOCK.now_s
        if pause_s <= 0:
            _current = self
            pause_s = thread.switch()
            _current = None
        if not thread.dead:
            CLOCK.call_at(CLOCK.now_s + pause_s, self._resume, thread)
