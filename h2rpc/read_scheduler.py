"""Divides the event loop's time among the connections of a listener.

The loop must also run timers on time. Parsing input and running requests therefore get a bounded part of each
loop iteration, regardless of the number of clients. Unauthenticated clients have a small separate budget.
Clients that have recently used the least time run first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Coroutine, Generator
from contextvars import ContextVar
from heapq import heappop, heappush
from itertools import count
from time import perf_counter, thread_time
from typing import Any, Final, Generic, Protocol, TypeVar

from h2rpc.pacer import Pacer

T = TypeVar("T")

_AUTHENTICATED_BUDGET_S: Final = 0.008
_UNAUTHENTICATED_BUDGET_S: Final = 0.003
_ACCEPT_BUDGET_S: Final = 0.002
"""Time budget per loop iteration for opening new connections, in seconds."""
REQUEST_S: Final = 0.0003
"""Estimated event loop time for an HTTP/2 request to the application, in seconds."""
HTTP1_REQUEST_S: Final = 0.001
"""Estimated event loop time for an HTTP/1.1 request to the application, in seconds."""
_HALF_LIFE_S: Final = 5.0
"""Half-life of a client's recorded time usage, in seconds."""
_FIRST_STEP_S: Final = 0.004
"""Assumed cost of an authenticated client's first request, in seconds. Some read megabytes."""
_STEP_DECAY: Final = 0.1
"""Fraction by which the estimate of a client's longest step decays with each shorter step."""
_ITERATIONS_PER_RANK: Final = 32
"""Loop iterations of delay per rank, that is, per doubling of a client's recent usage.

After this delay a heavier client runs before new arrivals, which prevents starvation.
"""
_TOP_PRIORITY_USAGE_S: Final = 0.0005
"""Recent usage, in seconds, below which a client has top priority. A first HTTP/2 call fits in it."""
_CANCELLATIONS_PER_ITERATION: Final = 64


class Share:
    """A client's recent use of event loop time, and its authentication state.

    Args:
        is_authenticated: True if the client is authenticated.
        is_new_connection: True for connections that are still being opened. They have a separate queue, so
            they do not wait for other clients' requests.
    """

    __slots__ = ("_since_s", "is_authenticated", "is_new_connection", "step_s", "used_s")

    def __init__(self, *, is_authenticated: bool = False, is_new_connection: bool = False) -> None:
        self.is_authenticated = is_authenticated
        self.is_new_connection = is_new_connection
        self.used_s = 0.0
        self.step_s = _FIRST_STEP_S
        """Duration of the longest recent step of this client's request handlers, in seconds."""
        self._since_s = perf_counter()

    def rank(self) -> int:
        """Return the client's priority, which grows with the logarithm of its usage. Lower runs first."""
        now_s = perf_counter()
        self.used_s *= 0.5 ** ((now_s - self._since_s) / _HALF_LIFE_S)
        self._since_s = now_s
        return int(self.used_s / _TOP_PRIORITY_USAGE_S).bit_length()


class Reader(Protocol):
    """An object with pending input that the scheduler processes in parts."""

    @property
    def share(self) -> Share: ...

    @property
    def runs_application(self) -> bool:
        """True if this reader runs application code, which is queued separately from short parsing work."""
        ...

    def read_part(self) -> bool:
        """Process one part of the pending input, and return True if more remains."""
        ...

    def on_input_drained(self) -> None:
        """Handle the notification that a queued reader has processed all its input."""
        ...


class _Queue:
    """A priority queue of readers, with its remaining time budget for this loop iteration."""

    def __init__(self, budget_s: float) -> None:
        self.budget_s = self.left_s = budget_s
        self.stepped_s = 0.0
        """Seconds that the steps of request handlers have used in this iteration."""
        self.waiting: list[tuple[int, int, int, Reader]] = []
        """A heap of (priority, sequence number, rank, reader) entries."""


class ReadScheduler:
    """Schedules reads, so that no client delays timers or other clients."""

    def __init__(self) -> None:
        self._unauthenticated, self._arrivals = _Queue(_UNAUTHENTICATED_BUDGET_S), _Queue(_ACCEPT_BUDGET_S)
        self._authenticated, self._requests = _Queue(_AUTHENTICATED_BUDGET_S), _Queue(_AUTHENTICATED_BUDGET_S)
        self._turn = 0
        self._numbers = count()
        self._steps: dict[Metered[Any], int] = {}
        """Waiting steps of authenticated calls, oldest first, with the sequence numbers of their entries."""
        self._charged_s = 0.0
        self._is_scheduled = False
        self.cancellations = Pacer(_CANCELLATIONS_PER_ITERATION)
        """Cancels the calls of clients that are gone. One connection can carry thousands."""
        self.is_stopping = False
        """True once the server is cancelling calls at shutdown.

        A call that has not started then runs its first step anyway, so that it can report the cancellation.
        """

    def read(self, reader: Reader) -> bool:
        """Run `reader` while this loop iteration has budget, and return True if it finished.

        Otherwise the reader continues later, and `Reader.on_input_drained` is called when it finishes.
        """
        queue = self._queue_of(reader)
        while queue.left_s > 0 and not queue.waiting:
            if not self._read_part(reader, queue):
                return True
        self.wait(reader)
        return False

    def charge(self, seconds: float, share: Share) -> float:
        """Charge the current reader in advance for a step that will run later, and return the seconds
        charged.

        An authenticated client is charged at least its longest recent step. An unauthenticated client can
        only request cheap work, so it is charged exactly `seconds`.
        """
        charged_s = max(seconds, share.step_s) if share.is_authenticated else seconds
        self._charged_s += charged_s
        return charged_s

    def has_time(self, step: Metered[Any], *, is_granted: bool) -> bool:
        """Return True if the budget allows the next step of a call to run now.

        `is_granted` is True if the scheduler has already selected the step. It may still have to wait,
        because other steps selected in the same iteration may have exceeded their estimates.
        """
        queue = self._queue_of(step)
        return queue.stepped_s < queue.budget_s if is_granted else queue.left_s > 0 and not queue.waiting

    def wait(self, reader: Reader) -> None:
        """Queue `reader` to run in a later loop iteration.

        Among unauthenticated clients of equal rank, the newest runs first. In FIFO order, a flood would make
        every client wait until it timed out.
        """
        share, number, queue = reader.share, next(self._numbers), self._queue_of(reader)
        rank = share.rank()
        priority = (
            (self._turn + rank * _ITERATIONS_PER_RANK, number) if share.is_authenticated else (rank, -number)
        )
        heappush(queue.waiting, (*priority, rank, reader))
        if isinstance(reader, Metered) and share.is_authenticated:
            self._steps[reader] = number
        self._schedule_iteration()

    def on_step_resumed(self, step: Metered[Any]) -> None:
        """Stop tracking `step` as waiting, because it has resumed or was cancelled."""
        self._steps.pop(step, None)

    def record_step(self, step_s: float, charged_s: float, step: Metered[Any]) -> None:
        """Replace the estimated cost `charged_s` of a step with its measured duration `step_s`."""
        self._schedule_iteration()
        queue, more_s = self._queue_of(step), step_s - charged_s
        queue.stepped_s += step_s
        queue.left_s = min(queue.left_s - more_s, queue.budget_s)
        step.share.used_s += more_s

    def _read_part(self, reader: Reader, queue: _Queue) -> bool:
        self._schedule_iteration()
        outer_s, self._charged_s = self._charged_s, 0.0
        # Use the thread's CPU time, so that the client is not charged for other processes.
        started_s = thread_time()
        more = reader.read_part()
        used_s = thread_time() - started_s + self._charged_s
        queue.left_s -= used_s
        reader.share.used_s += used_s
        self._charged_s = outer_s
        return more

    def _queue_of(self, reader: Reader) -> _Queue:
        if reader.share.is_new_connection:
            return self._arrivals
        if not reader.share.is_authenticated:
            return self._unauthenticated
        return self._requests if reader.runs_application else self._authenticated

    def _schedule_iteration(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._start_iteration)

    def _start_iteration(self) -> None:
        """Start a loop iteration. Time that earlier iterations overspent is deducted from its budget.

        The step that has waited longest runs second. Otherwise a client with a long-lived stream, which has
        used more time, would always run after the clients that open a new connection for every request.
        """
        self._is_scheduled = False
        self._turn += 1
        is_oldest_granted = False
        for queue in (self._arrivals, self._unauthenticated, self._authenticated, self._requests):
            queue.left_s = min(queue.left_s + queue.budget_s, queue.budget_s)
            queue.stepped_s = 0.0
            if queue.waiting:
                self._schedule_iteration()
            while queue.waiting and queue.left_s > 0:
                _, number, rank, reader = heappop(queue.waiting)
                if self._steps.get(reader, number) != number:  # type: ignore[call-overload]
                    continue  # Stale entry: the step has run and was queued again.
                if reader.share.rank() > rank:
                    self.wait(reader)  # The same client has used more time since this was queued.
                    continue
                if self._read_part(reader, queue):
                    self.wait(reader)
                else:
                    reader.on_input_drained()
                if queue is self._requests and not is_oldest_granted:
                    is_oldest_granted = True
                    oldest = next((step for step in self._steps if step.is_waiting), None)
                    if oldest is not None:
                        self._read_part(oldest, queue)


class Metered(Generic[T]):
    """An awaitable wrapper that measures and schedules each step of a request handler.

    A step is the work between two suspensions. It is postponed if the current loop iteration has no budget
    left, because one open stream can demand as much work as many requests. If a client's steps are slow, its
    requests start in separate iterations.
    """

    runs_application = True

    def __init__(
        self, scheduler: ReadScheduler, share: Share, handler: Awaitable[T], charged_s: float | None = None
    ) -> None:
        """Wrap the awaitable `handler`.

        `charged_s` is the time already charged for the first step, in seconds. If it is None, the first step
        has not been scheduled and may have to wait.
        """
        self.scheduler = scheduler
        self.share = share
        self._handler = handler
        self._is_granted = charged_s is not None
        self._charged_s = charged_s or 0.0
        self._turn: asyncio.Future[None]

    def __await__(self) -> Generator[Any, Any, T]:
        _current_call.set(self)
        handler, scheduler = self._handler.__await__(), self.scheduler
        error: BaseException | None = None
        has_started = False
        while True:
            if error is None and not scheduler.has_time(self, is_granted=self._is_granted):
                error = yield from self._wait()
            self._is_granted = False
            started_s = perf_counter()
            try:
                if error is not None and not has_started and scheduler.is_stopping:
                    handler.send(None)
                has_started = True
                awaited = handler.send(None) if error is None else handler.throw(error)
            except StopIteration as ended:
                result: T = ended.value
                return result
            finally:
                step_s, charged_s, self._charged_s = perf_counter() - started_s, self._charged_s, 0.0
                self.share.step_s = max(step_s, self.share.step_s * (1 - _STEP_DECAY))
                scheduler.record_step(step_s, charged_s, self)
                error = None  # The traceback refers to this frame, and the cycle would retain the request.
            try:
                yield awaited
            except BaseException as thrown:
                error = thrown

    @property
    def is_waiting(self) -> bool:
        return not self._turn.done()

    def read_part(self) -> bool:
        """Allow the next step to run. Always return False."""
        if self.is_waiting:
            self._is_granted = True
            self._charged_s += self.scheduler.charge(self.share.step_s, self.share)
            self._turn.set_result(None)
        return False

    def on_input_drained(self) -> None:
        """Do nothing, because the step resumes when its future is resolved."""

    def _wait(self) -> Generator[Any, Any, BaseException | None]:
        """Wait until the scheduler has budget, and return any exception that interrupted the wait."""
        loop = asyncio.get_running_loop()
        try:
            while not self.scheduler.has_time(self, is_granted=self._is_granted):
                self._is_granted = False
                self._turn = loop.create_future()
                self.scheduler.wait(self)
                yield from self._turn
        except BaseException as thrown:
            return thrown
        finally:
            self.scheduler.on_step_resumed(self)
        return None


_current_call: ContextVar[Metered[Any] | None] = ContextVar("current_call", default=None)


def call_task(part: Awaitable[T]) -> asyncio.Task[T]:
    """Create an asyncio task whose running time is charged to the current call's client."""
    call = _current_call.get()

    async def run() -> T:
        # There is no current call if a different server implementation runs the handler.
        return await (part if call is None else Metered(call.scheduler, call.share, part))

    task = asyncio.create_task(run())
    if isinstance(part, Coroutine):
        # Avoid the "never awaited" warning if the task is cancelled before it starts.
        task.add_done_callback(lambda _: part.close())
    return task
