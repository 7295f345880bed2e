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

_KNOWN_S: Final = 0.008
_STRANGERS_S: Final = 0.003
_ARRIVALS_S: Final = 0.002
"""Time budget per loop iteration for opening new connections, in seconds."""
REQUEST_S: Final = 0.0003
"""Estimated event loop time for an HTTP/2 request to the application, in seconds."""
HTTP1_REQUEST_S: Final = 0.001
"""Estimated event loop time for an HTTP/1.1 request to the application, in seconds."""
_HALF_LIFE_S: Final = 5.0
"""Half-life of a client's recorded time usage, in seconds."""
_FIRST_STEP_S: Final = 0.004
"""Assumed cost of an authenticated client's first request, in seconds. Some read megabytes."""
_FORGOTTEN: Final = 0.1
"""Fraction by which the estimate of a client's longest step decays with each shorter step."""
_TURNS_A_RANK: Final = 32
"""Loop iterations of delay per rank, that is, per doubling of a client's recent usage.

After this delay a heavier client runs before new arrivals, which prevents starvation.
"""
_LITTLE_S: Final = 0.0005
"""Recent usage, in seconds, below which a client has top priority. A first HTTP/2 call fits in it."""
_CANCELLATIONS_PER_TURN: Final = 64


class Share:
    """A client's recent use of event loop time, and its authentication state.

    Args:
        is_known: True if the client is authenticated.
        arrives: True for connections that are still being opened. They have a separate queue, so they do not
            wait for other clients' requests.
    """

    __slots__ = ("_since_s", "arrives", "is_known", "step_s", "taken_s")

    def __init__(self, *, is_known: bool = False, arrives: bool = False) -> None:
        self.is_known = is_known
        self.arrives = arrives
        self.taken_s = 0.0
        self.step_s = _FIRST_STEP_S
        """Duration of the longest recent step of this client's request handlers, in seconds."""
        self._since_s = perf_counter()

    def rank(self) -> int:
        """Return the client's priority, which grows with the logarithm of its usage. Lower runs first."""
        now_s = perf_counter()
        self.taken_s *= 0.5 ** ((now_s - self._since_s) / _HALF_LIFE_S)
        self._since_s = now_s
        return int(self.taken_s / _LITTLE_S).bit_length()


class Reader(Protocol):
    """An object with pending input that the scheduler processes in parts."""

    @property
    def share(self) -> Share: ...

    @property
    def begins_requests(self) -> bool:
        """True if this reader runs application code, which is queued separately from short parsing work."""
        ...

    def read_part(self) -> bool:
        """Process one part of the pending input, and return True if more remains."""
        ...

    def all_read(self) -> None:
        """Handle the notification that a queued reader has processed all its input."""
        ...


class _Queue:
    """A priority queue of readers, with its remaining time budget for this loop iteration."""

    def __init__(self, turn_s: float) -> None:
        self.turn_s = self.left_s = turn_s
        self.stepped_s = 0.0
        """Seconds that the steps of request handlers have used in this iteration."""
        self.waiting: list[tuple[int, int, int, Reader]] = []
        """A heap of (priority, sequence number, rank, reader) entries."""


class ReadScheduler:
    """Schedules reads, so that no client delays timers or other clients."""

    def __init__(self) -> None:
        self._strangers, self._arrivals = _Queue(_STRANGERS_S), _Queue(_ARRIVALS_S)
        self._known, self._requests = _Queue(_KNOWN_S), _Queue(_KNOWN_S)
        self._turn = 0
        self._numbers = count()
        self._steps: dict[Metered[Any], int] = {}
        """Waiting steps of authenticated calls, oldest first, with the sequence numbers of their entries."""
        self._charged_s = 0.0
        self._is_planned = False
        self.cancellations = Pacer(_CANCELLATIONS_PER_TURN)
        """Cancels the calls of clients that are gone. One connection can carry thousands."""
        self.is_ending = False
        """True once the server is cancelling calls at shutdown.

        A call that has not started then runs its first step anyway, so that it can report the cancellation.
        """

    def read(self, reader: Reader) -> bool:
        """Run `reader` while this loop iteration has budget, and return True if it finished.

        Otherwise the reader continues in later iterations, and `Reader.all_read` is called when it finishes.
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
        charged_s = max(seconds, share.step_s) if share.is_known else seconds
        self._charged_s += charged_s
        return charged_s

    def has_time(self, step: Metered[Any], *, is_called: bool) -> bool:
        """Return True if the budget allows the next step of a call to run now.

        `is_called` is True if the scheduler has already selected the step. It may still have to wait, because
        other steps selected in the same iteration may have exceeded their estimates.
        """
        queue = self._queue_of(step)
        return queue.stepped_s < queue.turn_s if is_called else queue.left_s > 0 and not queue.waiting

    def wait(self, reader: Reader) -> None:
        """Queue `reader` to run in a later loop iteration.

        Among unauthenticated clients of equal rank, the newest runs first. In FIFO order, a flood would make
        every client wait until it timed out.
        """
        share, number, queue = reader.share, next(self._numbers), self._queue_of(reader)
        rank = share.rank()
        place = (self._turn + rank * _TURNS_A_RANK, number) if share.is_known else (rank, -number)
        heappush(queue.waiting, (*place, rank, reader))
        if isinstance(reader, Metered) and share.is_known:
            self._steps[reader] = number
        self._plan()

    def goes_on(self, step: Metered[Any]) -> None:
        """Stop tracking `step` as waiting, because it has resumed or was cancelled."""
        self._steps.pop(step, None)

    def took(self, step_s: float, charged_s: float, step: Metered[Any]) -> None:
        """Replace the estimated cost `charged_s` of a step with its measured duration `step_s`."""
        self._plan()
        queue, more_s = self._queue_of(step), step_s - charged_s
        queue.stepped_s += step_s
        queue.left_s = min(queue.left_s - more_s, queue.turn_s)
        step.share.taken_s += more_s

    def _read_part(self, reader: Reader, queue: _Queue) -> bool:
        self._plan()
        outer_s, self._charged_s = self._charged_s, 0.0
        # Use the thread's CPU time, so that the client is not charged for other processes.
        begun_s = thread_time()
        more = reader.read_part()
        taken_s = thread_time() - begun_s + self._charged_s
        queue.left_s -= taken_s
        reader.share.taken_s += taken_s
        self._charged_s = outer_s
        return more

    def _queue_of(self, reader: Reader) -> _Queue:
        if reader.share.arrives:
            return self._arrivals
        if not reader.share.is_known:
            return self._strangers
        return self._requests if reader.begins_requests else self._known

    def _plan(self) -> None:
        if not self._is_planned:
            self._is_planned = True
            asyncio.get_running_loop().call_soon(self._begin_turn)

    def _begin_turn(self) -> None:
        """Start a loop iteration. Time that earlier iterations overspent is deducted from its budget.

        The step that has waited longest runs second. Otherwise a client with a long-lived stream, which has
        used more time, would always run after the clients that open a new connection for every request.
        """
        self._is_planned = False
        self._turn += 1
        is_oldest_called = False
        for queue in (self._arrivals, self._strangers, self._known, self._requests):
            queue.left_s = min(queue.left_s + queue.turn_s, queue.turn_s)
            queue.stepped_s = 0.0
            if queue.waiting:
                self._plan()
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
                    reader.all_read()
                if queue is self._requests and not is_oldest_called:
                    is_oldest_called = True
                    oldest = next((step for step in self._steps if step.is_waiting), None)
                    if oldest is not None:
                        self._read_part(oldest, queue)


class Metered(Generic[T]):
    """An awaitable wrapper that measures and schedules each step of a request handler.

    A step is the work between two suspensions. It is postponed if the current loop iteration has no budget
    left, because one open stream can demand as much work as many requests. If a client's steps are slow, its
    requests start in separate iterations.
    """

    begins_requests = True

    def __init__(
        self, scheduler: ReadScheduler, share: Share, answering: Awaitable[T], charged_s: float | None = None
    ) -> None:
        """Wrap the awaitable `answering`.

        `charged_s` is the time already charged for the first step, in seconds. If it is None, the first step
        has not been scheduled and may have to wait.
        """
        self.scheduler = scheduler
        self.share = share
        self._answering = answering
        self._is_called = charged_s is not None
        self._charged_s = charged_s or 0.0
        self._turn: asyncio.Future[None]

    def __await__(self) -> Generator[Any, Any, T]:
        _under_way.set(self)
        answering, scheduler = self._answering.__await__(), self.scheduler
        problem: BaseException | None = None
        has_begun = False
        while True:
            if problem is None and not scheduler.has_time(self, is_called=self._is_called):
                problem = yield from self._wait()
            self._is_called = False
            begun_s = perf_counter()
            try:
                if problem is not None and not has_begun and scheduler.is_ending:
                    answering.send(None)
                has_begun = True
                awaited = answering.send(None) if problem is None else answering.throw(problem)
            except StopIteration as ended:
                answer: T = ended.value
                return answer
            finally:
                step_s, charged_s, self._charged_s = perf_counter() - begun_s, self._charged_s, 0.0
                self.share.step_s = max(step_s, self.share.step_s * (1 - _FORGOTTEN))
                scheduler.took(step_s, charged_s, self)
                problem = None  # The traceback refers to this frame, and the cycle would retain the request.
            try:
                yield awaited
            except BaseException as thrown:
                problem = thrown

    @property
    def is_waiting(self) -> bool:
        return not self._turn.done()

    def read_part(self) -> bool:
        """Allow the next step to run. Always return False."""
        if self.is_waiting:
            self._is_called = True
            self._charged_s += self.scheduler.charge(self.share.step_s, self.share)
            self._turn.set_result(None)
        return False

    def all_read(self) -> None:
        """Do nothing, because the step resumes when its future is resolved."""

    def _wait(self) -> Generator[Any, Any, BaseException | None]:
        """Wait until the scheduler has budget, and return any exception that interrupted the wait."""
        loop = asyncio.get_running_loop()
        try:
            while not self.scheduler.has_time(self, is_called=self._is_called):
                self._is_called = False
                self._turn = loop.create_future()
                self.scheduler.wait(self)
                yield from self._turn
        except BaseException as thrown:
            return thrown
        finally:
            self.scheduler.goes_on(self)
        return None


_under_way: ContextVar[Metered[Any] | None] = ContextVar("current_call", default=None)


def call_task(part: Awaitable[T]) -> asyncio.Task[T]:
    """Create an asyncio task whose running time is charged to the current call's client."""
    call = _under_way.get()

    async def run() -> T:
        # There is no current call if a different server implementation runs the handler.
        return await (part if call is None else Metered(call.scheduler, call.share, part))

    task = asyncio.create_task(run())
    if isinstance(part, Coroutine):
        # Avoid the "never awaited" warning if the task is cancelled before it starts.
        task.add_done_callback(lambda _: part.close())
    return task
