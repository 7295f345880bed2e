"""Shares the time of the event loop among the connections of a listener.

The loop must also run timers on time. However many callers there are, what they send is read, and their
requests begin and go on, for a bounded part of each of its turns. Strangers have a small part of their own;
who took little time lately goes first.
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
"""Of each turn."""
REQUEST_S: Final = 0.0003
"""What the loop spends later on a request that an application answers."""
HTTP1_REQUEST_S: Final = 0.001
"""The same over HTTP/1.1."""
_HALF_LIFE_S: Final = 5.0
"""After so long half of what a caller took is forgotten."""
_FIRST_STEP_S: Final = 0.004
"""What a known caller's first request is taken for, before it shows: some read megabytes."""
_FORGOTTEN: Final = 0.1
"""Of the longest step, with each one that is shorter."""
_TURNS_A_RANK: Final = 32
"""So many turns later who took twice as much goes before newcomers: nobody waits for ever."""
_LITTLE_S: Final = 0.0005
"""Those who took less lately go first: a first call over HTTP/2 takes no more."""
_CANCELLATIONS_PER_TURN: Final = 64


class Share:
    """What a caller took of the loop's time lately, and whether it is known or a stranger.

    ``arrives``: a stranger that is not connected yet, and does not wait for the requests of others.
    """

    __slots__ = ("_since_s", "arrives", "is_known", "step_s", "taken_s")

    def __init__(self, *, is_known: bool = False, arrives: bool = False) -> None:
        self.is_known = is_known
        self.arrives = arrives
        self.taken_s = 0.0
        self.step_s = _FIRST_STEP_S
        """How long the longest step lately took, of those that answer its requests."""
        self._since_s = perf_counter()

    def rank(self) -> int:
        """Lower ones go first; the same for all who took about as much."""
        now_s = perf_counter()
        self.taken_s *= 0.5 ** ((now_s - self._since_s) / _HALF_LIFE_S)
        self._since_s = now_s
        return int(self.taken_s / _LITTLE_S).bit_length()


class Reader(Protocol):
    """Something has come for it."""

    @property
    def share(self) -> Share: ...

    @property
    def begins_requests(self) -> bool:
        """Whether its parts have an application answer: such wait apart from the rest, which is short."""
        ...

    def read_part(self) -> bool:
        """Read a part of what came; whether more is left."""
        ...

    def all_read(self) -> None:
        """Nothing waits any more."""
        ...


class _Queue:
    """Readers that wait, and the time that is left to them in this turn of the loop."""

    def __init__(self, turn_s: float) -> None:
        self.turn_s = self.left_s = turn_s
        self.stepped_s = 0.0
        """What the steps of calls took of this turn."""
        self.waiting: list[tuple[int, int, int, Reader]] = []
        """By when it is their turn; then their numbers and ranks."""


class ReadScheduler:
    """Schedules reads, so that no client delays timers or other clients."""

    def __init__(self) -> None:
        self._strangers, self._arrivals = _Queue(_STRANGERS_S), _Queue(_ARRIVALS_S)
        self._known, self._requests = _Queue(_KNOWN_S), _Queue(_KNOWN_S)
        self._turn = 0
        self._numbers = count()
        self._steps: dict[Metered[Any], int] = {}
        """Of known callers the calls under way that wait, the longest first; the numbers of their places."""
        self._charged_s = 0.0
        self._is_planned = False
        self.cancellations = Pacer(_CANCELLATIONS_PER_TURN)
        """Cancels the calls of clients that are gone. One connection can carry thousands."""
        self.is_ending = False
        """The server cancels what is under way: calls that have not begun do so first, to say that."""

    def read(self, reader: Reader) -> bool:
        """Let ``reader`` read for as long as this turn has time; whether that was all.

        If it was not, it goes on in later turns, and is told by `Reader.all_read`.
        """
        queue = self._queue_of(reader)
        while queue.left_s > 0 and not queue.waiting:
            if not self._read_part(reader, queue):
                return True
        self.wait(reader)
        return False

    def charge(self, seconds: float, share: Share) -> float:
        """Count a step that a reader begins now, and that the loop takes later; what it is taken for.

        ``seconds``: at least, and for strangers, who may ask for little only.
        """
        charged_s = max(seconds, share.step_s) if share.is_known else seconds
        self._charged_s += charged_s
        return charged_s

    def has_time(self, step: Metered[Any], *, is_called: bool) -> bool:
        """Whether a further step of a call may begin now; ``is_called``: it has waited for its turn.

        Those that were called with it may have taken longer than they were taken for.
        """
        queue = self._queue_of(step)
        return queue.stepped_s < queue.turn_s if is_called else queue.left_s > 0 and not queue.waiting

    def wait(self, reader: Reader) -> None:
        """Have ``reader`` read in a later turn.

        Of strangers the newest goes first: behind a flood all would wait for as long as clients do.
        """
        share, number, queue = reader.share, next(self._numbers), self._queue_of(reader)
        rank = share.rank()
        place = (self._turn + rank * _TURNS_A_RANK, number) if share.is_known else (rank, -number)
        heappush(queue.waiting, (*place, rank, reader))
        if isinstance(reader, Metered) and share.is_known:
            self._steps[reader] = number
        self._plan()

    def goes_on(self, step: Metered[Any]) -> None:
        """It waits no longer, or was given up."""
        self._steps.pop(step, None)

    def took(self, step_s: float, charged_s: float, step: Metered[Any]) -> None:
        """Count how long a step took, instead of what it was taken for."""
        self._plan()
        queue, more_s = self._queue_of(step), step_s - charged_s
        queue.stepped_s += step_s
        queue.left_s = min(queue.left_s - more_s, queue.turn_s)
        step.share.taken_s += more_s

    def _read_part(self, reader: Reader, queue: _Queue) -> bool:
        self._plan()
        outer_s, self._charged_s = self._charged_s, 0.0
        # This thread's time: the caller is not charged for what other processes took.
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
                    continue  # it went on, and waits again
                if reader.share.rank() > rank:
                    self.wait(reader)  # others of its caller had their turns meanwhile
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
    """Awaits a call, or a part of it, step by step, and counts how long each step holds up the loop.

    A step waits for a later turn where this one has no time left: an open stream may ask for as much as many
    requests do. Requests of a caller whose steps take long don't begin in one turn.
    """

    begins_requests = True

    def __init__(
        self, scheduler: ReadScheduler, share: Share, answering: Awaitable[T], charged_s: float | None = None
    ) -> None:
        """``charged_s``: what the first step was taken for when it was called; None: it has to wait."""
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
                problem = None  # its traceback has this frame: a cycle, which would keep all that came
            try:
                yield awaited
            except BaseException as thrown:
                problem = thrown

    @property
    def is_waiting(self) -> bool:
        return not self._turn.done()

    def read_part(self) -> bool:
        """Lets the next step begin."""
        if self.is_waiting:
            self._is_called = True
            self._charged_s += self.scheduler.charge(self.share.step_s, self.share)
            self._turn.set_result(None)
        return False

    def all_read(self) -> None:
        """The step follows by itself."""

    def _wait(self) -> Generator[Any, Any, BaseException | None]:
        """Until there is time; what was thrown meanwhile."""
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


_under_way: ContextVar[Metered[Any] | None] = ContextVar("call under way", default=None)


def call_task(part: Awaitable[T]) -> asyncio.Task[T]:
    """As `asyncio.create_task`, for a part of a call that is under way: its steps count as the call's."""
    call = _under_way.get()

    async def run() -> T:
        # No call is under way where another server answers it.
        return await (part if call is None else Metered(call.scheduler, call.share, part))

    task = asyncio.create_task(run())
    if isinstance(part, Coroutine):
        # One that is cancelled before it begins is not awaited, of which Python would warn.
        task.add_done_callback(lambda _: part.close())
    return task
