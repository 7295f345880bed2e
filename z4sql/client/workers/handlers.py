"""Runs a worker's handlers on an event loop or in threads, and reports the outcome of each run.

Async handlers run on a dedicated event loop, and synchronous handlers run in threads. A handler's exception
is passed back as a value, because raising `SystemExit` in a task would stop the loop, and a future cannot
hold `StopIteration`.
"""

import asyncio
import inspect
import os
import signal
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import Context
from typing import Any, Final, Protocol

from z4sql.client.consumer.leases import INTERRUPTED, TimedOut, format_timeout
from z4sql.client.runtime.worker_log import log
from z4sql.client.workers.attempts import AttemptState, cancel_asyncio_task
from z4sql.client.workers.concealment import conceal_error
from z4sql.client.workers.executor import Executor
from z4sql.client.workers.failures import release_frames
from z4sql.client.workers.outcomes import AttemptOutcome

_IDLE_TIMEOUT_S: Final = 10.0
_EXIT_TIMEOUT_S: Final = 1.0
"""How long a stopping worker waits for background asyncio tasks that handlers started, in seconds."""
_MAX_EXECUTOR_THREADS: Final = 32


class ChildCall(Protocol):
    """A call of a handler in a child process, which has its own `Executor`."""

    def run(self, state: AttemptState) -> AttemptOutcome:
        """Block until the process has finished the attempt or has exited, and return the outcome."""

    def kill(self) -> None:
        """Kill the process."""


class HandlerRun:
    """Schedules the `Executor` of one attempt, and lets the worker's event loop await or cancel it."""

    def __init__(
        self,
        executor: Executor,
        *,
        starter: LoopStarter,
        threads: DaemonThreads | None,
        process: ChildCall | None = None,
    ) -> None:
        """Start the handler.

        Args:
            executor: The attempt, and the timeout after which the handler is canceled.
            starter: Starts async handlers on their event loop.
            threads: The pool that runs a synchronous handler or waits for `process`, or None for neither.
            process: The call to make instead, if the handler runs in a child process.
        """
        self.ended: asyncio.Future[AttemptOutcome] = asyncio.get_running_loop().create_future()
        """A future of the outcome. It never resolves if the handler hangs."""
        self.decided: asyncio.Future[None] = self.ended.get_loop().create_future()
        """A future that resolves when the handler ends, times out or has definitely lost its lease."""

        self.state = executor.state
        self._executor = executor
        self._loop = starter.loop
        self._child = process
        self.needs_loop = threads is None
        """True if the handler is async, or has returned an awaitable."""
        self._running: asyncio.Task[tuple[object, BaseException | None]] | None = None

        timeout = self.state.timeout
        if timeout is not None:
            timer = self.ended.get_loop().call_later(timeout.total_seconds(), self._on_timeout)
            self.ended.add_done_callback(lambda _: timer.cancel())

        if threads is None:
            starter.add(self, executor.call)
        else:
            try:
                threads.start(self._run_in_thread)
            except RuntimeError as error:  # The system cannot start a thread.
                self.conclude(None, error)

    @property
    def outcome(self) -> AttemptOutcome:
        """The outcome of the handler, which is empty until it has ended."""
        return self.ended.result() if self.ended.done() else AttemptOutcome()

    def cancel(self, reason: str) -> None:
        """Stop the handler.

        An async handler is canceled, a handler process is killed, and a handler in a thread has its
        cancellation flag set.
        """
        self.state.cancellation.request(reason)

        if self._child is not None:
            self.state.cancellation.mark_forced()
            self._child.kill()
        else:
            # A synchronous handler, such as Django's, may run a coroutine on an event loop in another thread.
            task = self._running or self.state.asyncio_task
            if cancel_asyncio_task(task):
                self.state.cancellation.mark_forced()

    def on_lease_lost(self, reason: str) -> None:
        """Cancel the handler, unless it is already cleaning up after a cancellation."""
        if reason != INTERRUPTED:
            self._decide()
        if not self.state.cancellation.reason:
            self._interrupt(reason)

    def _interrupt(self, reason: str) -> None:
        self.cancel(reason)
        # Either the leader or the worker notices a timeout first.
        if isinstance(reason, TimedOut):
            log.error("handler_timed_out task=%s: %s", self.state.task.id, reason)

    def _decide(self) -> None:
        if not self.decided.done():
            self.decided.set_result(None)

    @property
    def is_on_loop(self) -> bool:
        """True if the handler has started on the event loop and has not ended."""
        return self._running is not None and not self.ended.done()

    def _on_timeout(self) -> None:
        self._decide()
        if not self.state.cancellation.reason and not self.ended.done():
            assert self.state.timeout is not None
            self._interrupt(format_timeout(self.state.timeout))

    def _run_in_thread(self) -> None:
        executor = self._executor
        executor.start_span()

        if self._child is None:
            returned, error = capture_call(executor.context, executor.call)
        else:
            returned, error = capture_call(executor.context, self._child.run, self.state)

        if self._child is not None and error is None:
            # The child process has concluded the attempt, and has returned its `AttemptOutcome`.
            executor.end_span(returned.error, returned.report)
            self._report(returned)
        elif inspect.isawaitable(returned):
            # The handler is a synchronous wrapper around an async function, which has yet to run.
            self.needs_loop = True
            _start_on_loop(self._loop, [(self, lambda: returned)])
        else:
            self.conclude(returned, error)

        del error  # Its traceback can reach this frame.

    def start_async(self, call: Callable[[], Any]) -> None:
        """Await ``call()`` in a new asyncio task. Call this on the event loop of the async handlers."""
        self._executor.start_span()

        coroutine = capture_outcome(call)
        try:
            self._running = self._loop.create_task(coroutine, context=self._executor.context)
        except BaseException as error:
            # The loop's task factory is user code and may raise.
            coroutine.close()
            self.conclude(None, error)
            return

        self._running.add_done_callback(self._on_done)
        # `cancel` may have been called before the asyncio task existed.
        if self.state.cancellation.reason:
            self._running.cancel()

    def _on_done(self, running: asyncio.Task[tuple[object, BaseException | None]]) -> None:
        if running.cancelled():
            self.conclude(None, asyncio.CancelledError())
        else:
            self.conclude(*running.result())

    def conclude(self, returned: object, error: BaseException | None) -> None:
        """Resolve `ended` with the handler's value or exception. Any thread may call this."""
        outcome = self._executor.conclude(returned, error)
        if error is not None:
            release_frames(error)
        self._report(outcome)

    def _report(self, outcome: AttemptOutcome) -> None:
        with suppress(RuntimeError):  # The loop is closed, so the outcome is not needed.
            self.ended.get_loop().call_soon_threadsafe(self._set_outcome, outcome)

    def _set_outcome(self, outcome: AttemptOutcome) -> None:
        if not self.ended.done():
            self.ended.set_result(outcome)
            self._decide()


_Start = tuple[HandlerRun, Callable[[], Any]]


class LoopStarter:
    """Starts async handlers on `loop`, which is woken once per iteration of the calling event loop.

    Each wake-up passes the global interpreter lock to the other thread and back.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._starts: list[_Start] = []

    def add(self, run: HandlerRun, call: Callable[[], Any]) -> None:
        """Schedule `call` as the handler of `run`."""
        if not self._starts:
            asyncio.get_running_loop().call_soon(self._flush)
        self._starts.append((run, call))

    def _flush(self) -> None:
        starts, self._starts = self._starts, []
        _start_on_loop(self.loop, starts)


def _start_on_loop(loop: asyncio.AbstractEventLoop, starts: list[_Start]) -> None:
    def start_all() -> None:
        for run, call in starts:
            run.start_async(call)

    try:
        loop.call_soon_threadsafe(start_all)
    except RuntimeError as closed:
        for run, _ in starts:
            run.conclude(None, closed)


def capture_call(
    context: Context, function: Callable[..., Any], *args: object
) -> tuple[Any, BaseException | None]:
    """Call `function` in `context`, and return ``(result, None)`` on success or ``(None, exception)``."""
    try:
        return context.run(function, *args), None
    except BaseException as error:
        return None, error


async def capture_outcome(call: Callable[[], Awaitable[Any]]) -> tuple[Any, BaseException | None]:
    """Await ``call()``. This is the async form of `capture_call`."""
    try:
        return await call(), None
    except BaseException as error:
        return None, error


def start_awaiting(
    awaitable: Awaitable[object], loop: asyncio.AbstractEventLoop, context: Context
) -> Future[tuple[Any, BaseException | None]]:
    """Await `awaitable` on `loop` in `context` itself, and return a future of its `capture_outcome`."""

    async def run() -> tuple[Any, BaseException | None]:
        return await loop.create_task(capture_outcome(lambda: awaitable), context=context)

    return asyncio.run_coroutine_threadsafe(run(), loop)


class DaemonThreads(ThreadPoolExecutor):
    """A pool of at most `size` daemon threads, which start on demand and exit when they are idle.

    The process does not wait for these threads when it exits. A call whose future is canceled while it runs
    may never return, so it no longer counts toward `size`.
    """

    def __init__(self, name: str, size: int) -> None:
        super().__init__(size, name)
        self._name = name
        self._size = size

        self._jobs: deque[Callable[[], None]] = deque()
        self._changed = threading.Condition()
        self._thread_count = 0
        self._pending_jobs = 0
        """The number of jobs that are queued or running."""
        self._abandoned: set[Future[Any]] = set()

    @property
    def abandoned_count(self) -> int:
        """The number of calls that are still running although their futures were canceled."""
        return len(self._abandoned)

    def abandon(self, future: Future[Any]) -> None:
        """Allow an additional thread until the running call of `future` returns."""
        with self._changed, suppress(RuntimeError):  # A later call tries again to start a thread.
            self._abandoned.add(future)
            future.add_done_callback(self._abandoned.discard)
            self._add_thread(self._pending_jobs)

    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule a call of `function`.

        Returns:
            The future of its result.

        Raises:
            RuntimeError: The pool has no thread, and the system cannot start one.
        """
        future: Future[T] = _Call(self)

        def job() -> None:
            if not future.set_running_or_notify_cancel():
                return

            try:
                result = function(*args, **kwargs)
            except BaseException as error:
                future.set_exception(error)
            else:
                future.set_result(result)

        self.start(job)
        return future

    def start(self, job: Callable[[], None]) -> None:
        """Schedule a call of `job`, which must not raise. This is cheaper than `submit`.

        Raises:
            RuntimeError: The pool has no thread, and the system cannot start one.
        """
        with self._changed:
            self._add_thread(self._pending_jobs + 1)
            self._pending_jobs += 1
            self._jobs.append(job)
            self._changed.notify()

    def _add_thread(self, job_count: int) -> None:
        """Start a thread if `job_count` jobs need one and the size allows it. The caller holds the lock."""
        max_threads = self._size + len(self._abandoned)
        if self._thread_count >= min(max_threads, job_count):
            return

        try:
            threading.Thread(target=self._work, name=self._name, daemon=True).start()
        except RuntimeError:
            # An existing thread will run the job eventually.
            if not self._thread_count:
                raise
        else:
            self._thread_count += 1

    def _work(self) -> None:
        while True:
            with self._changed:
                if not self._changed.wait_for(lambda: self._jobs, _IDLE_TIMEOUT_S):
                    self._thread_count -= 1
                    return
                job = self._jobs.popleft()

            job()
            del job  # An idle thread must not retain the objects of its last job.

            with self._changed:
                self._pending_jobs -= 1


class _Call[T](Future[T]):
    """The future of a call in `DaemonThreads`, which tells the pool if it is canceled too late."""

    def __init__(self, pool: DaemonThreads) -> None:
        super().__init__()
        self._pool = pool

    def cancel(self) -> bool:
        is_canceled = super().cancel()
        if not is_canceled:
            self._pool.abandon(self)
        return is_canceled


@contextmanager
def handler_loop() -> Iterator[tuple[asyncio.AbstractEventLoop, DaemonThreads]]:
    """Yield an event loop for async handlers, which runs in a dedicated thread, and its default executor.

    On exit, the tasks that remain on the loop are canceled. Tasks that ignore the cancellation are abandoned
    after a short wait.
    """
    loop = asyncio.new_event_loop()
    executor = DaemonThreads("z4 executor", _MAX_EXECUTOR_THREADS)
    loop.set_default_executor(executor)

    finished = threading.Event()
    thread = threading.Thread(target=run_handlers, args=(loop, finished), name="z4 handlers", daemon=True)
    thread.start()

    try:
        yield loop, executor
    finally:
        cancellation = asyncio.run_coroutine_threadsafe(_cancel_others(), loop)
        with suppress(Exception):  # The wait timed out, or a handler broke the loop.
            cancellation.result(_EXIT_TIMEOUT_S)

        # Set `finished` first, because `run_handlers` would otherwise restart the loop.
        finished.set()
        loop.call_soon_threadsafe(loop.stop)

        # Do not wait a second time for a loop that has not completed the cancellation.
        join_timeout_s = _EXIT_TIMEOUT_S if cancellation.done() else 0
        thread.join(join_timeout_s)
        if thread.is_alive():
            log.warning("handlers_abandoned: async handlers did not exit after cancellation")
        else:
            loop.close()


def run_handlers(loop: asyncio.AbstractEventLoop, finished: threading.Event) -> None:
    """Run `loop` until `finished` is set, and restart it if anything stops it earlier."""
    asyncio.set_event_loop(loop)
    while not finished.is_set():
        try:
            loop.run_forever()
        except BaseException as error:
            # A task that a handler started raised this. The other handlers must continue.
            shown = conceal_error(error)  # It is unknown whether that handler has encrypted values.
            log.error("handler_loop_interrupted exception=%s", type(error).__name__, exc_info=shown)


async def _cancel_others() -> None:
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    await asyncio.gather(*others, return_exceptions=True)
    await asyncio.get_running_loop().shutdown_asyncgens()


handled_signals: Final[set[signal.Signals]] = set()
"""The signals whose default Python handlers the worker has replaced in this process."""


def _restore_signals() -> None:
    """Restore default signal handling in a forked child, so that a signal stops only the child.

    asyncio delivers signals to its loop through a wakeup socket, which the child shares with the worker.
    """
    if handled_signals:
        signal.set_wakeup_fd(-1)

    for number in handled_signals:
        default_handler = signal.default_int_handler if number is signal.SIGINT else signal.SIG_DFL
        signal.signal(number, default_handler)
    handled_signals.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_restore_signals)
