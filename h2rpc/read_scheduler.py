"""Divides the event loop's time among the connections of a listener.

The loop must also run timers on time. Parsing input and running requests therefore get a bounded part of each
loop iteration, regardless of the number of clients. Unauthenticated clients have a small separate budget.
Clients that have recently used the least time run first. An authenticated client's usage is forgiven while it
has no work waiting, so that a steady, light client does not rank below new connections.

An authenticated client that overruns a budget pauses for one iteration per budget that it has used, and the
others continue. Unauthenticated clients cannot be told apart, so they repay their overruns together.
A client is charged only for CPU time, and not for garbage collection, whose cost depends on all clients.
"""

import asyncio
import gc
import threading
from collections import deque
from collections.abc import Awaitable, Coroutine, Generator
from contextvars import ContextVar
from heapq import heapify, heappop, heappush
from itertools import count
from time import perf_counter, thread_time
from typing import Any, Final, Protocol

from h2rpc.pacer import Pacer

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
_FORGIVEN_SHARE: Final = 0.02
"""The usage that is forgiven for each second in which an authenticated client has no work waiting."""
_FIRST_STEP_S: Final = 0.004
"""The assumed processing time of an authenticated client's first request, in seconds.

The estimate is high because some requests read megabytes of data.
"""
_STEP_WEIGHT: Final = 0.1
"""The weight of a handler's latest step in the moving average `Share.step_s`."""
_ITERATIONS_PER_RANK: Final = 32
"""How many loop iterations of queueing delay a client gets for each doubling of its recent usage.

The delay is finite, so a heavy client eventually runs before new arrivals and is never starved.
"""
_TOP_PRIORITY_USAGE_S: Final = 0.0005
"""The recent use of event loop time below which a client has top priority, in seconds.

The value is high enough that a new client's first HTTP/2 call has top priority.
"""
_CANCELLATIONS_PER_ITERATION: Final = 64


class _Exempt(threading.local):
    """The CPU time of a thread that the running client does not pay for: collections and nested readers."""

    total_s = 0.0

    def on_collection(self, phase: str, _details: object) -> None:
        # Subtracting the clock at the start and adding it at the end adds the collection's duration.
        if phase == "stop":
            self.total_s += thread_time()
        else:
            self.total_s -= thread_time()


_exempt: Final = _Exempt()


class Share:
    """A record of how much event loop time one client has used recently, which determines its priority.

    Args:
        is_authenticated: Whether the client is authenticated.
        is_new_connection: If True, the record measures time spent opening connections instead of time spent
            on a client's requests. New connections have a separate queue, so that they do not wait for other
            clients' requests.
    """

    __slots__ = (
        "_since_s",
        "is_authenticated",
        "is_new_connection",
        "small_call_iteration",
        "step_s",
        "used_s",
    )

    def __init__(self, *, is_authenticated: bool = False, is_new_connection: bool = False) -> None:
        self.is_authenticated = is_authenticated
        self.is_new_connection = is_new_connection
        self.used_s = 0.0
        self.step_s = _FIRST_STEP_S
        """The average time that this client's handlers recently ran without suspending, in seconds."""
        self.small_call_iteration = -1
        """The last iteration in which this client sent a small call while requests were queued."""
        self._since_s = perf_counter()

    def forgive(self) -> None:
        """Reduce the usage for the time since the client's work last left the queue."""
        idle_s = perf_counter() - self._since_s
        self.used_s = max(0.0, self.used_s - _FORGIVEN_SHARE * idle_s)

    def rank(self) -> int:
        """Return the client's priority class. A client with a lower number runs first.

        The number increases by one for each doubling of the client's recent use of event loop time.
        """
        # The usage decays exponentially. The decay since the previous call is applied now.
        now_s = perf_counter()
        half_lives = (now_s - self._since_s) / _HALF_LIFE_S
        self.used_s *= 0.5**half_lives
        self._since_s = now_s

        # The rank is 0 below the threshold, 1 below twice the threshold, 2 below four times, and so on.
        return int(self.used_s / _TOP_PRIORITY_USAGE_S).bit_length()


class Reader(Protocol):
    """A connection or request whose pending work the `ReadScheduler` runs in small portions."""

    @property
    def share(self) -> Share: ...

    @property
    def runs_application(self) -> bool:
        """True if this reader runs application code.

        Such readers have a separate queue from those that parse.
        """
        ...

    def read_part(self) -> bool:
        """Process a bounded amount of the pending input, and return True if unprocessed input remains."""
        ...

    def on_input_drained(self) -> None:
        """Resume receiving input. The scheduler calls this when a queued reader has processed all of it."""
        ...


_Entry = tuple[int, int, int, Reader]
"""A queued reader, as (priority, sequence number, rank when it was queued, reader). The lowest runs first."""


class _Queue:
    """A priority queue of readers, with its remaining time budget for this loop iteration."""

    def __init__(self, budget_s: float) -> None:
        self.budget_s = budget_s
        self.left_s = budget_s
        """The unused part of the budget, which is negative after an overrun."""
        self.renewal_s = budget_s * 0.75
        """The remaining time below which the budget is renewed.

        Renewing it after every small request would cost a callback and a loop iteration each time.
        """
        self.stepped_s = 0.0
        """How long request handlers have run in this loop iteration, in seconds."""

        self.waiting: list[_Entry] = []
        """A heap of the readers that compete for the budget."""
        self.backlogs: dict[Share, deque[tuple[int, int, Reader]]] = {}
        """The further readers of each authenticated client, as (iteration, sequence number, reader).

        Only a client's first reader is in the heap, so pausing or demoting the client moves one entry.
        """
        self.paused: dict[Share, list[_Entry]] = {}
        """The clients that are repaying an overrun, with their entries of `waiting`."""

    def push(self, iteration: int, number: int, reader: Reader) -> None:
        """Add the first reader of an authenticated client, which has waited since `iteration`."""
        # A client competes as if it had arrived later by a delay that grows with its rank.
        rank = reader.share.rank()
        priority = iteration + rank * _ITERATIONS_PER_RANK
        heappush(self.waiting, (priority, number, rank, reader))

    def advance(self, share: Share) -> None:
        """Move the next reader of a client to the heap, after its first one was removed."""
        backlog = self.backlogs.get(share)
        if backlog:
            iteration, number, reader = backlog.popleft()
            self.push(iteration, number, reader)
        else:
            self.backlogs.pop(share, None)


class ReadScheduler:
    """Schedules parsing and request handlers fairly, so that no client delays timers or other clients."""

    def __init__(self) -> None:
        if _exempt.on_collection not in gc.callbacks:
            gc.callbacks.append(_exempt.on_collection)

        # Each kind of work has its own budget. See `_select_queue`.
        self._unauthenticated = _Queue(_UNAUTHENTICATED_BUDGET_S)
        self._arrivals = _Queue(_ACCEPT_BUDGET_S)
        self._authenticated = _Queue(_AUTHENTICATED_BUDGET_S)
        self._requests = _Queue(_AUTHENTICATED_BUDGET_S)

        self._iteration = 0
        self._numbers = count()
        self._steps: dict[Metered[Any], int] = {}
        """The handlers of authenticated clients that are waiting to resume, oldest first.

        Each handler maps to the sequence number of its current queue entry.
        """
        self._resumptions: dict[int, list[tuple[_Queue, Share]]] = {}
        """The paused clients, by the iteration in which they continue."""
        self._charged_s = 0.0
        """The sum of the estimates that the running reader has added with `charge`."""
        self._is_scheduled = False

        self.cancellations = Pacer(_CANCELLATIONS_PER_ITERATION)
        """Spreads the cancellation of disconnected clients' calls over several loop iterations.

        A single connection can have thousands of calls.
        """
        self.is_stopping = False
        """True once the server is cancelling calls at shutdown.

        A handler that has not started yet is then started before it is cancelled, so that it can report the
        cancellation to its client.
        """

    def read(self, reader: Reader) -> bool:
        """Let `reader` process its input until this loop iteration's time budget is used up.

        Return True if the reader has finished. Otherwise it is queued to continue later, and
        `Reader.on_input_drained` is called when it finishes.
        """
        queue = self._select_queue(reader)

        # A reader runs immediately only if it would not overtake a queued one.
        while queue.left_s > 0 and not queue.waiting and reader.share not in queue.paused:
            if not self._read_part(reader, queue):
                return True

        self.wait(reader)
        return False

    def charge(self, seconds: float, share: Share) -> float:
        """Deduct the estimated time of work that will run later from the current reader's budget.

        `seconds` is the estimate. For an authenticated client, it is raised to the average time that the
        client's handlers have recently run without suspending. An unauthenticated client can request only
        cheap work, so its estimate is not raised.

        Returns:
            The time that was deducted, in seconds.
        """
        charged_s = max(seconds, share.step_s) if share.is_authenticated else seconds
        self._charged_s += charged_s
        return charged_s

    def has_time(self, step: Metered[Any], *, is_granted: bool) -> bool:
        """Return True if this loop iteration has enough time left to resume the request handler `step`.

        `is_granted` is True if the scheduler has already selected the handler to run. The handler may still
        have to wait, because others that were selected in the same iteration may have run longer than
        estimated.
        """
        queue = self._select_queue(step)
        if step.share in queue.paused:
            return False

        if is_granted:
            # The step's estimate is already deducted from `left_s`, so only the measured time counts.
            return queue.stepped_s < queue.budget_s
        return queue.left_s > 0 and not queue.waiting

    def admit_small_call(self, share: Share) -> bool:
        """Return True if a call that bypasses the application may start now, and False if it must `wait`.

        While requests are queued, a client may start one such call per iteration, unless its own requests are
        among them. Further calls count as requests, because their commits and responses cannot be measured.
        """
        backlogs = self._requests.backlogs
        if not backlogs:
            return True

        if share.small_call_iteration == self._iteration:
            share.used_s += REQUEST_S
            return False

        share.small_call_iteration = self._iteration
        return share not in backlogs

    def wait(self, reader: Reader) -> None:
        """Queue `reader` to run in a later loop iteration.

        Among unauthenticated clients of equal rank, the newest runs first. In FIFO order, a flood would make
        every client wait until it timed out.
        """
        share = reader.share
        number = next(self._numbers)
        queue = self._select_queue(reader)

        if not share.is_authenticated:
            # The priority is the rank alone, and the negated number puts the newest reader first.
            rank = share.rank()
            heappush(queue.waiting, (rank, -number, rank, reader))
        elif share in queue.backlogs:
            # The client already has a queued reader, and its readers run in order.
            queue.backlogs[share].append((self._iteration, number, reader))
        else:
            # The client had no work in this queue. Even an empty backlog records that it has some now.
            queue.backlogs[share] = deque()
            share.forgive()
            queue.push(self._iteration, number, reader)

        if isinstance(reader, Metered) and share.is_authenticated:
            self._steps[reader] = number
        self._schedule_iteration()

    def discard(self, share: Share) -> None:
        """Remove the queued input and requests of an unauthenticated connection that has closed.

        A flood can keep them at the end of the queue, where they would retain the connection's memory.
        """
        waiting = self._unauthenticated.waiting
        remaining: list[_Entry] = []
        for entry in waiting:
            _, _, _, reader = entry
            # A handler that has a task stays queued, because that task waits for the scheduler.
            if reader.share is not share or type(reader) is Metered:
                remaining.append(entry)

        if len(remaining) < len(waiting):
            waiting[:] = remaining
            heapify(waiting)

    def on_step_resumed(self, step: Metered[Any]) -> None:
        """Stop tracking the request handler `step` as waiting, because it has resumed or was cancelled."""
        self._steps.pop(step, None)

    def record_step(self, step_s: float, elapsed_s: float, charged_s: float, step: Metered[Any]) -> None:
        """Correct the time budget and the client's usage after the request handler `step` has run.

        `step_s` is the time that the client pays for, and `charged_s` is the estimate that was deducted in
        advance. `elapsed_s` includes waiting for the disk or the CPU, and only shortens this iteration.
        """
        queue = self._select_queue(step)
        queue.stepped_s += elapsed_s

        # Replace the estimate with the measurement. Unauthenticated clients carry an overrun into later
        # iterations, so their budget pays only for CPU time.
        spent_s = elapsed_s if step.share.is_authenticated else step_s
        queue.left_s = min(queue.left_s - spent_s + charged_s, queue.budget_s)
        step.share.used_s += step_s - charged_s

        if step_s > queue.budget_s:
            self._pause(queue, step.share, step_s)

        # Renew the budget once a quarter of it is used, by either of the two measures in `has_time`.
        if queue.left_s < queue.renewal_s or queue.stepped_s > queue.budget_s - queue.renewal_s:
            self._schedule_iteration()

    def _pause(self, queue: _Queue, share: Share, used_s: float) -> None:
        """Exclude an authenticated client from `queue` for one iteration per whole budget in `used_s`."""
        if not share.is_authenticated or share in queue.paused:
            return

        queue.paused[share] = []
        resume_iteration = self._iteration + int(used_s / queue.budget_s)
        self._resumptions.setdefault(resume_iteration, []).append((queue, share))
        self._schedule_iteration()

    def _read_part(self, reader: Reader, queue: _Queue) -> bool:
        """Run one part of a reader's work, charge its client and `queue`, and return True if more remains."""
        # Calls can nest: a connection that parses a request passes that request to `read`.
        outer_charged_s = self._charged_s
        self._charged_s = 0.0

        exempt_s = _exempt.total_s
        started_s = thread_time()
        has_more = reader.read_part()
        used_s = max(thread_time() - started_s - (_exempt.total_s - exempt_s), 0.0)
        _exempt.total_s += used_s  # An enclosing reader must not pay for this time again.

        # Only measured time pauses a client. Estimates count toward the budget and the rank.
        if used_s > queue.budget_s:
            self._pause(queue, reader.share, used_s)
        used_s += self._charged_s
        queue.left_s -= used_s
        reader.share.used_s += used_s
        self._charged_s = outer_charged_s

        if queue.left_s < queue.renewal_s:
            self._schedule_iteration()
        return has_more

    def _select_queue(self, reader: Reader) -> _Queue:
        if reader.share.is_new_connection:
            return self._arrivals
        if not reader.share.is_authenticated:
            return self._unauthenticated
        if reader.runs_application:
            return self._requests
        return self._authenticated

    def _schedule_iteration(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._start_iteration)

    def _start_iteration(self) -> None:
        """Renew the time budgets for a new loop iteration, and run queued work until they are used up."""
        self._is_scheduled = False
        self._iteration += 1

        # The clients whose pause ends now compete again, with the priorities that they had.
        for queue, share in self._resumptions.pop(self._iteration, ()):
            for entry in queue.paused.pop(share):
                heappush(queue.waiting, entry)
        if self._resumptions:
            self._schedule_iteration()  # Pauses are counted in iterations, even if there is no work.

        # Authenticated clients repay an overrun by pausing, so their queues always get a full budget.
        self._authenticated.left_s = _AUTHENTICATED_BUDGET_S
        self._requests.left_s = _AUTHENTICATED_BUDGET_S

        for queue in (self._arrivals, self._unauthenticated, self._authenticated, self._requests):
            queue.stepped_s = 0.0
            if queue.left_s == queue.budget_s and not queue.waiting:
                continue

            # A debt is carried over, but unused time is not.
            queue.left_s = min(queue.left_s + queue.budget_s, queue.budget_s)
            if queue.waiting:
                self._schedule_iteration()
                self._run_queue(queue)

    def _run_queue(self, queue: _Queue) -> None:
        """Run the readers of `queue` in order of priority, until none is left or the budget is used up.

        In the queue of requests, the handler that has waited longest runs second, regardless of its priority.
        Otherwise a client with a long-lived stream, which has accumulated usage, would always run after
        clients that open a new connection for every request.
        """
        is_oldest_due = queue is self._requests
        while queue.waiting and queue.left_s > 0:
            entry = heappop(queue.waiting)
            _, number, queued_rank, reader = entry
            share = reader.share

            # The entry of a paused client returns to the heap when the pause ends.
            if share in queue.paused:
                queue.paused[share].append(entry)
                continue

            # Demote a client that has used more time since this entry was queued.
            if share.rank() > queued_rank:
                if share in queue.backlogs:
                    queue.push(self._iteration, number, reader)  # It stays ahead of the client's backlog.
                else:
                    self.wait(reader)
                continue

            queue.advance(share)
            if self._steps.get(reader, number) != number:  # type: ignore[call-overload]
                continue  # Stale entry: the step has run and was queued again.

            if self._read_part(reader, queue):
                self.wait(reader)
            else:
                reader.on_input_drained()

            if is_oldest_due:
                is_oldest_due = False
                oldest = next((step for step in self._steps if step.is_waiting), None)
                if oldest is not None and oldest.share not in queue.paused:
                    self._read_part(oldest, queue)


class Metered[T]:
    """An awaitable that runs a request handler under the control of the `ReadScheduler`.

    It measures each step of the handler, which is the work between two suspensions. A step is postponed if
    the current loop iteration has used up its time budget. This is needed because a single open stream can
    demand as much work as many requests. If a client's steps are slow, its requests start in separate
    iterations.
    """

    runs_application = True

    def __init__(
        self, scheduler: ReadScheduler, share: Share, handler: Awaitable[T], charged_s: float | None = None
    ) -> None:
        """Wrap the awaitable `handler`.

        `charged_s` is the time, in seconds, that the scheduler has already reserved for starting the handler.
        If it is None, no time is reserved, and the handler may have to wait before it starts.
        """
        self.scheduler = scheduler
        self.share = share
        self._handler = handler
        self._is_granted = charged_s is not None
        self._charged_s = charged_s or 0.0
        self._wakeup: asyncio.Future[None]

    def __await__(self) -> Generator[Any, Any, T]:
        """Drive the handler as ``yield from`` would, but schedule and measure each of its steps."""
        _current_call.set(self)
        handler = self._handler.__await__()
        scheduler = self.scheduler
        error: BaseException | None = None  # The exception to throw into the handler in its next step.
        has_started = False

        while True:
            # Wait for time to run. If another exception interrupts the wait, it replaces the pending one.
            if error is None and not scheduler.has_time(self, is_granted=self._is_granted):
                error = yield from self._wait()
            while has_started and error is not None and self._must_postpone(error):
                error = (yield from self._wait()) or error
            self._is_granted = False

            # Run the handler until it suspends or finishes.
            started_s = perf_counter()
            exempt_s = _exempt.total_s
            cpu_s = thread_time()
            try:
                if error is not None and not has_started and scheduler.is_stopping:
                    handler.send(None)  # Only a handler that has started can report its cancellation.
                has_started = True
                awaited = handler.send(None) if error is None else handler.throw(error)
            except StopIteration as ended:
                result: T = ended.value
                return result
            finally:
                step_s = max(thread_time() - cpu_s - (_exempt.total_s - exempt_s), 0.0)
                charged_s = self._charged_s
                self._charged_s = 0.0
                self.share.step_s += _STEP_WEIGHT * (step_s - self.share.step_s)
                scheduler.record_step(step_s, perf_counter() - started_s, charged_s, self)
                error = None  # The traceback refers to this frame, and the cycle would retain the request.

            # The asyncio task waits for whatever the handler awaits.
            try:
                yield awaited
            except BaseException as thrown:
                error = thrown

    @property
    def is_waiting(self) -> bool:
        return not self._wakeup.done()

    def read_part(self) -> bool:
        """Allow the waiting handler to resume. Always return False, because no further work is queued."""
        if self.is_waiting:
            self._is_granted = True
            self._charged_s += self.scheduler.charge(self.share.step_s, self.share)
            self._wakeup.set_result(None)
        return False

    def on_input_drained(self) -> None:
        """Do nothing, because `read_part` has already woken the handler."""

    def _must_postpone(self, error: BaseException) -> bool:
        """Return True if handling `error` must wait, because thousands of calls can time out together."""
        if isinstance(error, GeneratorExit) or self.scheduler.is_stopping or not self.share.is_authenticated:
            return False
        return not self.scheduler.has_time(self, is_granted=self._is_granted)

    def _wait(self) -> Generator[Any, Any, BaseException | None]:
        """Wait until the scheduler lets the handler resume.

        Return the exception that interrupted the wait, such as a cancellation, or None.
        """
        loop = asyncio.get_running_loop()
        try:
            while not self.scheduler.has_time(self, is_granted=self._is_granted):
                self._is_granted = False
                self._wakeup = loop.create_future()
                self.scheduler.wait(self)
                yield from self._wakeup
        except BaseException as thrown:
            return thrown
        finally:
            self.scheduler.on_step_resumed(self)
        return None


_current_call: ContextVar[Metered[Any] | None] = ContextVar("current_call", default=None)


def call_task[T](part: Awaitable[T]) -> asyncio.Task[T]:
    """Run `part` in a new asyncio task whose running time counts toward the current client's usage."""
    call = _current_call.get()

    async def run() -> T:
        if call is None:
            # There is no current call if a different server implementation runs the handler.
            return await part
        return await Metered(call.scheduler, call.share, part)

    task = asyncio.create_task(run())
    if isinstance(part, Coroutine):
        # Avoid the "never awaited" warning if the task is cancelled before it starts.
        task.add_done_callback(lambda _: part.close())
    return task
