"""Runs a worker's handlers on an event loop or in threads, and reports the outcome of each run.

Async handlers run on a dedicated event loop, and synchronous handlers run in threads. A handler's exception
is passed back as a value, because raising `SystemExit` in a task would stop the loop, and a future cannot
hold `StopIteration`.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import os
import signal
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import Context
from functools import partial
from typing import Any, Final, ParamSpec, Protocol, TypeVar

from z4sql.client.consumer.leases import INTERRUPTED, TimedOut, format_timeout
from z4sql.client.errors import Dead, InvalidArgument, PublicText, Snooze, format_error
from z4sql.client.model import Task, encode_result
from z4sql.client.runtime.worker_log import log
from z4sql.client.workers.attempts import Attempt, cancel_asyncio_task, running_attempt
from z4sql.client.workers.concealment import conceal_error
from z4sql.client.workers.failures import copy_error, find_verdict, is_failure, release_frames, report_failure
from z4sql.client.workers.tracing import HandlerSpan
from z4sql.proto.failures import NO_REPORT

P = ParamSpec("P")
T = TypeVar("T")

_IDLE_TIMEOUT_S: Final = 10.0
_EXIT_TIMEOUT_S: Final = 1.0
"""How long a stopping worker waits for background asyncio tasks that handlers started, in seconds."""
REPORT: Final = "z4_report"
"""The attribute in which an exception from a child process has its `FailureReport`."""
_MAX_EXECUTOR_THREADS: Final = 32


class Killable(Protocol):
    """A handler call that runs in a separate process and can be stopped by killing that process."""

    def kill(self) -> None:
        """Kill the process."""


class HandlerRun:
    """One run of a handler for one task, as seen from the event loop that started it."""

    def __init__(
        self,
        handler: Callable[[Task], Any],
        attempt: Attempt,
        *,
        starter: LoopStarter,
        threads: DaemonThreads | None,
        context: Context,
        process: Killable | None = None,
    ) -> None:
        """Start the handler.

        Args:
            handler: The function to call.
            attempt: The task to pass to the handler, and the timeout after which the handler is canceled.
            starter: Starts async handlers on their event loop.
            threads: The pool that runs a synchronous handler, or None if the handler is async.
            context: The context variables that the handler sees.
            process: The call to kill on cancellation, if the handler runs in a separate process.
        """
        self.ended: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()
        """A future that resolves to a copy of the handler's exception, or to None if the handler succeeded.

        It never resolves if the handler hangs.
        """
        self.decided: asyncio.Future[None] = self.ended.get_loop().create_future()
        """A future that resolves when the handler ends, times out or has definitely lost its lease."""
        self.result = b""
        """The handler's encoded return value, which is valid once `ended` is done."""
        self.attempt = attempt
        self._task = attempt.task
        self._loop = starter.loop
        self._context = context
        self._span: HandlerSpan | None = None
        self._pid = os.getpid()
        self._child = process
        self._running: asyncio.Task[tuple[object, BaseException | None]] | None = None
        self.report = NO_REPORT
        """The details of the handler's exception, which is valid once `ended` is done."""
        if attempt.timeout is not None:
            timer = self.ended.get_loop().call_later(attempt.timeout.total_seconds(), self._on_timeout)
            self.ended.add_done_callback(lambda _: timer.cancel())
        context.run(running_attempt.set, attempt)
        call = partial(handler, attempt.task)
        if threads is None:
            starter.add(self, call)
        else:
            try:
                threads.start(partial(self._run_in_thread, call))
            except RuntimeError as error:
                self._report_outcome(error)

    def cancel(self, reason: str) -> None:
        """Stop the handler.

        An async handler is canceled, a handler process is killed, and a handler in a thread has its
        cancellation flag set.
        """
        self.attempt._cancel(reason)
        if self._child is not None:
            self.attempt._is_stopped = True
            self._child.kill()
        else:
            # A synchronous handler, such as Django's, may run a coroutine on an event loop in another thread.
            self.attempt._is_stopped |= cancel_asyncio_task(self._running or self.attempt._asyncio_task)

    def on_lease_lost(self, reason: str) -> None:
        """Cancel the handler, unless it is already cleaning up after a cancellation."""
        if reason != INTERRUPTED:
            self._decide()
        if not self.attempt.cancel_reason:
            self._interrupt(reason)

    def _interrupt(self, reason: str) -> None:
        self.cancel(reason)
        # Either the leader or the worker notices a timeout first.
        if isinstance(reason, TimedOut):
            log.error("handler_timed_out task=%s: %s", self._task.id, reason)

    def _decide(self) -> None:
        if not self.decided.done():
            self.decided.set_result(None)

    @property
    def is_on_loop(self) -> bool:
        """True if the handler has started on the event loop and has not ended."""
        return self._running is not None and not self.ended.done()

    def _on_timeout(self) -> None:
        self._decide()
        if not self.attempt.cancel_reason and not self.ended.done():
            assert self.attempt.timeout is not None
            self._interrupt(format_timeout(self.attempt.timeout))

    @property
    def is_interrupted(self) -> bool:
        """True if the finished handler stopped early because it was canceled.

        A handler in a thread that never checked its cancellation flag ran to completion, so it does not count
        as interrupted.
        """
        return self.attempt._is_interrupted(self.ended.result())

    def _run_in_thread(self, call: Callable[[], Any]) -> None:
        self._span = HandlerSpan(self._task, self._context)
        result, failure = None, None
        try:
            result = self._context.run(call)
        except BaseException as error:
            # Report it outside this block, where an exporter's exception would have it as its context.
            failure = error
        if inspect.isawaitable(result):
            # The handler is a synchronous wrapper around an async function, which has yet to run.
            _start_on_loop(self._loop, [(self, lambda: result)])
        else:
            self._report_outcome(failure, result)
        del failure  # Its traceback refers to this frame.

    def _start_async(self, call: Callable[[], Any]) -> None:
        self._span = self._span or HandlerSpan(self._task, self._context)
        coroutine = capture_outcome(call)
        try:
            self._running = self._loop.create_task(coroutine, context=self._context)
        except BaseException as error:
            # The loop's task factory is user code and may raise.
            coroutine.close()
            self._report_outcome(error)
            return
        self._running.add_done_callback(self._on_done)
        if self.attempt.cancel_reason:
            self._running.cancel()

    def _on_done(self, running: asyncio.Task[tuple[object, BaseException | None]]) -> None:
        returned, error = (None, asyncio.CancelledError()) if running.cancelled() else running.result()
        self._report_outcome(error, returned)

    def _report_outcome(self, error: BaseException | None, returned: object = None) -> None:
        if os.getpid() != self._pid:
            # The handler forked, and the child returned from it. The child must not act as a second worker.
            os._exit(1)
        if error is None and not self.attempt._has_seen_cancellation:
            try:
                self.result = to_task_result(self._task, returned)
            except Dead as unstorable:
                error = Dead(*unstorable.args)  # The original's frames refer to this one.
        shown = None if error is None else self.attempt._conceal(error)
        if shown is not None and self.attempt.stores_traceback:
            if self._child is None:
                self.report = report_failure(shown, self.attempt._log)
            else:
                self.report = getattr(shown, REPORT, NO_REPORT)
        if self._span is not None:
            self._span.end(self._find_span_error(shown), self.report)
        # The original would retain the handler's objects, and its frames refer to this run.
        copy = None if shown is None else copy_error(shown)
        if error is not None:
            release_frames(error)
        with suppress(RuntimeError):  # The loop is closed, so the result is not needed.
            self.ended.get_loop().call_soon_threadsafe(self._set_outcome, copy)

    def _find_span_error(self, error: BaseException | None) -> BaseException | None:
        """Return the error of the attempt, or None if it has succeeded, was postponed or was canceled."""
        if isinstance(self.attempt.cancel_reason, TimedOut):
            return TimeoutError(self.attempt.cancel_reason)
        if error is None or self.attempt._is_interrupted(error):
            return None
        is_postponed = isinstance(find_verdict(error), Snooze) and not is_failure(error, is_canceled=False)
        return None if is_postponed else error

    def _set_outcome(self, error: BaseException | None) -> None:
        if not self.ended.done():
            self.ended.set_result(error)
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
            run._start_async(call)

    try:
        loop.call_soon_threadsafe(start_all)
    except RuntimeError as closed:
        for run, _ in starts:
            run._report_outcome(closed)


async def capture_outcome(call: Callable[[], Awaitable[Any]]) -> tuple[Any, BaseException | None]:
    """Await ``call()``, and return ``(result, None)`` on success or ``(None, exception)``."""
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


def unwrap_outcome(outcome: tuple[Any, BaseException | None]) -> Any:
    """Return the result in an outcome of `capture_outcome`, or raise its exception."""
    if outcome[1] is not None:
        raise outcome[1]
    return outcome[0]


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

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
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
        if self._thread_count < min(self._size + len(self._abandoned), job_count):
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
            del job
            with self._changed:
                self._pending_jobs -= 1


class _Call(Future[T]):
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
    loop, executor = asyncio.new_event_loop(), DaemonThreads("z4 executor", _MAX_EXECUTOR_THREADS)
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
        finished.set()
        loop.call_soon_threadsafe(loop.stop)
        thread.join(_EXIT_TIMEOUT_S if cancellation.done() else 0)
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
        signal.signal(number, signal.default_int_handler if number is signal.SIGINT else signal.SIG_DFL)
    handled_signals.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_restore_signals)


def to_task_result(task: Task, returned: object) -> bytes:
    """Return the result to store with `task`, given the return value of its handler.

    Strings and bytes are stored unchanged, None is an empty result, and other values are encoded as JSON.

    Raises:
        Dead: The value is too long or cannot be encoded. A retry would repeat the work and fail again.
    """
    try:
        if returned is None:
            return b""
        if isinstance(returned, bytearray | memoryview):
            returned = bytes(returned)
        elif not isinstance(returned, str | bytes):
            returned = json.dumps(returned, ensure_ascii=False, allow_nan=False)
        return encode_result(returned)
    except Exception as error:  # Encoding a container can run the handler's code.
        problem = "the handler finished, but its result cannot be stored"
        log.error("result_rejected task=%s: %s", task.id, format_error(error))
        kind = PublicText if isinstance(error, InvalidArgument) else str  # That message has only the size.
        raise Dead(kind(f"{problem}: {error}")) from None
