"""Describes the running attempt to a task's handler, and runs middleware around each attempt."""

from __future__ import annotations

import asyncio
import inspect
import sys
import threading
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncContextDecorator,
    AsyncExitStack,
    ContextDecorator,
    ExitStack,
    contextmanager,
    nullcontext,
    suppress,
)
from contextvars import Context, ContextVar, copy_context
from datetime import timedelta
from types import AsyncGeneratorType, GeneratorType
from typing import Any, Final, ParamSpec, TypeVar, cast

from z4sql.client.consumer.leases import AsyncDelivery, TimedOut, encode_progress
from z4sql.client.consumer.progress import ProgressSink
from z4sql.client.errors import PublicText
from z4sql.client.model import Task
from z4sql.client.runtime.hook_checks import is_async, is_generator
from z4sql.client.runtime.loops import find_running_loop
from z4sql.client.runtime.origins import Parent, running_parent
from z4sql.client.runtime.worker_log import log
from z4sql.client.workers.async_middleware import AsyncMiddleware
from z4sql.client.workers.attempt_logs import AttemptLog, capture_logs
from z4sql.client.workers.concealment import conceal_error
from z4sql.client.workers.failures import FailedAttempt, FailedTask, is_failure
from z4sql.client.workers.steps import StepCipher, StepRunner, StepSink

P = ParamSpec("P")
T = TypeVar("T")

_GENERATORS: Final = (GeneratorType, AsyncGeneratorType)


class Attempt:
    """One run of a handler for one task. `current_attempt` returns it.

    Attributes:
        task: The task, as it was delivered.
        timeout: The ``attempt_timeout`` of the handler or worker, or None. That of ``@app.task`` is a setting
            of the namespace, which the peer enforces, and does not appear here.
        delivery: The task's lease, which belongs to the worker's event loop. It is None in a child process.
        cancel_reason: Why the handler must stop, or an empty string.
        lifespan_value: The value that the lifespan of this process has yielded, or None if there is none.
        stores_traceback: Whether a failure stores its Python traceback and log (default: True). A
            handler that only reports the failure of another program sets this to False.
    """

    def __init__(
        self,
        task: Task,
        timeout: timedelta | None = None,
        delivery: AsyncDelivery | None = None,
        progress_sink: ProgressSink | None = None,
        step_sink: StepSink | None = None,
    ) -> None:
        self.task = task
        self.timeout = timeout
        self.delivery = delivery
        self._progress_sink = progress_sink
        self._step_sink = step_sink
        self._step_runners: list[StepRunner] = []
        """The runner of the attempt's steps, once it has any. If threads race to add it, the first wins."""
        self._step_cipher: StepCipher | None = None
        """The cipher of the task's steps, or None if the task has no encrypted values."""
        self._is_confidential = False
        self.cancel_reason = ""
        self.lifespan_value: Any = None
        self.stores_traceback = True
        self._log: AttemptLog | None = None
        """The end of the handler's log, or None if it is not captured in this process."""
        self._shared_log: memoryview | None = None
        """In a child process, the memory from which its parent can read `_log`."""
        self._has_seen_cancellation = False
        """True if the handler has noticed that it was canceled.

        It may then return early, so a normal return does not mean that the task succeeded.
        """
        self._asyncio_task: asyncio.Task[Any] | None = None
        """The asyncio task in which a synchronous handler, such as Django's, runs a coroutine."""
        self._blocked_task: asyncio.Task[Any] | None = None
        """The asyncio task of a test that calls a synchronous handler directly, inside `App.capture`."""
        self._has_ended = False
        self._is_stopped = False
        """True if the worker has canceled the handler's coroutine or killed its process."""
        self._canceled = threading.Event()

    @property
    def is_canceled(self) -> bool:
        """True if the handler must stop, for example because its lease has ended or may have ended.

        A handler that runs in a thread cannot be interrupted, so it should check this property between steps.
        If the property is True, the handler may return or raise. The task is not acknowledged in either case.
        The check reads the clock, so it notices a lost lease even before the worker sets `cancel_reason`.
        """
        return self.wait_canceled(0)

    def wait_canceled(self, timeout: timedelta | float | None = None) -> bool:
        """Block until the attempt is canceled. Use this instead of `time.sleep` in a thread.

        Args:
            timeout: The maximum time to wait, as a timedelta or in seconds (default: no limit).

        Returns:
            True if the attempt is canceled, or False if the time has passed.
        """
        timeout_s = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
        if self._canceled.wait(timeout_s) or (self.delivery is not None and self.delivery.lost.is_set()):
            self._has_seen_cancellation = True
        return self._has_seen_cancellation

    def report_progress(self, progress: object) -> None:
        """Store progress with the task, where readers and later attempts see it as `Task.progress`.

        The call does not block, so it suits every kind of handler. The worker sends the newest value up to
        five times per second, and once more when the handler ends. A crash can lose the latest reports.

        Args:
            progress: A string, or a value to encode as JSON, of at most 1,024 bytes.

        Raises:
            InvalidArgument: `progress` is too long.
            TypeError: `progress` is not a plain JSON value. A tuple or an integer key would change.
        """
        text = encode_progress(progress)
        if self._progress_sink is not None:
            self._progress_sink.report(text)

    def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call `function` and store its value, or return the value that an earlier attempt has stored.

        The call returns once the value is durable. A step can run again only if the worker fails or loses its
        lease before that. If the lease is lost or the worker is stopping, the attempt ends here instead.

        Steps run one at a time and do not nest. If `function` raises, the attempt starts no further step, and
        a retry runs this step again. To continue after an exception, catch it in `function` and return a
        value. A resumed task must pass its stored steps before it starts a new one, or else it is postponed.

        Args:
            name: The name that identifies the step within the task, at most 255 bytes.
            function: The function to call. Its return annotation determines how the value is stored as JSON.
            *args: The function's positional arguments.
            **kwargs: The function's keyword arguments.

        Returns:
            A value that is equal to the function's return value, and the same in every attempt.

        Raises:
            ValueError: `name` is invalid, or this attempt has already used it.
            TypeError: `function` is asynchronous or a generator, or its return type cannot be stored as JSON.
            Dead: Another step has not finished, the value cannot be stored, or the task would have more than
                100 steps or 16 KiB of them.
        """
        return cast("T", self._steps.run(name, function, lambda: function(*args, **kwargs)))

    def step_async(
        self, name: str, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, T]:
        """Return the coroutine of a step whose function is asynchronous. This is the async form of `step`.

        The step counts as running from this call, so await it before you call another step or return.
        """
        return self._steps.start_async(name, function, lambda: function(*args, **kwargs))

    def sleep(self, name: str, delay: timedelta | float) -> None:
        """End the attempt without counting it, and run the task again after `delay`.

        In the later attempts, this call returns immediately.

        Args:
            name: The name that identifies the sleep among the task's steps, at most 255 bytes.
            delay: The time to sleep, as a timedelta or in seconds. A negative delay counts as zero.

        Raises:
            ValueError: `name` is invalid or was already used, or `delay` is longer than 366 days.
            TypeError: The caller is a coroutine, which must use `sleep_async`.
            Dead: A step has not finished, or the task would have more than 100 steps or 16 KiB of them.
        """
        # The first attempt never returns from here, so ``await sleep()`` would fail only after the sleep.
        if find_asyncio_task() not in (None, self._blocked_task):
            raise TypeError(PublicText("cannot call sleep() in a coroutine; use await sleep_async(...)"))
        self._steps.sleep(name, delay)

    def sleep_async(self, name: str, delay: timedelta | float) -> Coroutine[Any, Any, None]:
        """Return the coroutine of a sleep. This is the async form of `sleep`.

        The sleep counts as running from this call, so await it before you call a step or return.
        """
        return self._steps.start_sleep_async(name, delay)

    def allow_step_changes(self, *names: str) -> None:
        """Declare the steps and sleeps that a deploy has added or removed. Call this before the first step.

        A resumed task may skip these steps although they are stored. If they are not stored, they run when
        the task reaches them, even if it had already passed that position. A renamed step thus runs again.

        Args:
            *names: The names of the added and the removed steps.

        Raises:
            ValueError: A name is invalid.
        """
        self._steps.allow_changes(names)

    def conceal_failures(self) -> None:
        """Omit the messages and the log if this attempt fails. Typed tasks with encrypted values do this."""
        if self._log is not None:
            self._log.stop_sharing()
        self._is_confidential, self._log = True, None

    def _conceal(self, error: BaseException) -> BaseException:
        """Return `error` as z4 may store or export it, which omits its messages after `conceal_failures`."""
        return conceal_error(error) if self._is_confidential else error

    @property
    def _steps(self) -> StepRunner:
        if not self._step_runners:
            if self._step_sink is None:
                raise RuntimeError("steps require a handler that a Worker or App.capture runs")
            self._step_runners.append(StepRunner(self, self._step_sink))
        return self._step_runners[0]

    def _raise_step_verdict(self, error: BaseException | None) -> None:
        """Raise the verdict with which a step ended the attempt, unless `error` takes precedence."""
        if self._step_runners:
            self._steps.raise_verdict(error)

    def _is_interrupted(self, error: BaseException | None) -> bool:
        """Return True if a timeout or a cancellation overrides the handler's value, or its `error`."""
        has_failed = error is not None and (self._is_stopped or isinstance(error, asyncio.CancelledError))
        is_overdue = isinstance(self.cancel_reason, TimedOut)
        return self._has_seen_cancellation or is_overdue or (bool(self.cancel_reason) and has_failed)

    def _end(self) -> None:
        """Prevent further steps, and break the reference cycles that would retain the handler's objects."""
        self._has_ended, self._asyncio_task, self._blocked_task = True, None, None
        while self._step_runners:
            self._step_runners.pop().close()

    def _cancel(self, reason: str) -> None:
        """Set the cancellation flag. The worker calls this method, and the first `reason` is retained."""
        self.cancel_reason = self.cancel_reason or reason
        self._canceled.set()


Middleware = Callable[[Attempt], AbstractContextManager[object] | AbstractAsyncContextManager[object]]
"""A function that returns the context manager to enter around an attempt."""

running_attempt: ContextVar[Attempt | None] = ContextVar("running_attempt", default=None)
lifespan_value: ContextVar[object] = ContextVar("lifespan_value", default=None)


def current_attempt() -> Attempt:
    """Return the attempt that the calling handler or middleware is running.

    Raises:
        RuntimeError: The caller does not run in the context of a handler.
    """
    attempt = running_attempt.get()
    if attempt is None:
        raise RuntimeError("current_attempt() must be called from a handler that a Worker runs")
    return attempt


def _find_log() -> AttemptLog | None:
    attempt = running_attempt.get()
    return None if attempt is None else attempt._log


def find_asyncio_task() -> asyncio.Task[Any] | None:
    """Return the asyncio task that is running in this thread, or None if there is none."""
    return None if find_running_loop() is None else asyncio.current_task()


def cancel_asyncio_task(task: asyncio.Task[Any] | None) -> bool:
    """Cancel `task` from any thread, and return False if it is None."""
    if task is not None:
        with suppress(RuntimeError):  # The loop is closed.
            task.get_loop().call_soon_threadsafe(task.cancel)
    return task is not None


async def await_handler(running: Awaitable[T]) -> T:
    """Return the result of a coroutine that a synchronous handler runs, and let the worker cancel it."""
    attempt = current_attempt()
    attempt._asyncio_task = asyncio.current_task()
    if attempt.cancel_reason:
        cancel_asyncio_task(attempt._asyncio_task)  # The worker did not know this task yet.
    return await running


@contextmanager
def apply_step_verdict(attempt: Attempt) -> Iterator[None]:
    """Raise the verdict with which a step has ended `attempt`, in place of the block's outcome."""
    try:
        yield
    except BaseException as error:
        attempt._raise_step_verdict(error)
        raise
    attempt._raise_step_verdict(None)


class WrappedHandler:
    """A handler function together with its middleware and the logging of its exceptions.

    It is called in the thread, event loop or process in which the function runs.
    """

    def __init__(
        self,
        function: Callable[[Task], object],
        middleware: Sequence[Middleware],
        timeout: timedelta | None,
        *,
        capture_log: bool = False,
    ) -> None:
        """Wrap `function` in `middleware`. The first middleware in the sequence is the outermost."""
        self.timeout = timeout
        self.is_async = is_async(function)
        self._function = function
        self._middleware = middleware
        self._capture_log = capture_log
        if capture_log:
            capture_logs(_find_log)

    def __call__(self, task: Task) -> object:
        """Run the handler for `task` and return its result. For an async handler, return an awaitable."""
        attempt = running_attempt.get()
        if attempt is None or attempt.task is not task:
            running_attempt.set(attempt := Attempt(task, self.timeout))
        attempt.lifespan_value = lifespan_value.get()
        running_parent.set(Parent(task.namespace, task.id, task.metadata))
        if self._capture_log:
            attempt._log = AttemptLog(attempt._shared_log)
        return self._call_async(attempt) if self.is_async else self._call(attempt)

    def _call(self, attempt: Attempt) -> object:
        failure = _FailureLog(attempt)
        with ExitStack() as stack:
            entered: list[AbstractContextManager[object]] = [failure.report()]
            stack.enter_context(entered[0])
            for middleware in self._middleware:
                manager = middleware(attempt)
                if not isinstance(manager, AbstractContextManager):
                    _check_manager(middleware, manager)
                    manager = AsyncMiddleware(manager)
                stack.enter_context(manager)
                entered.append(manager)
            stack.callback(failure.capture_context)
            result = self._function(attempt.task)
            if not inspect.isawaitable(result):
                check_has_run(self._function, result)
                return result
            # A synchronous decorator around an async function returns before that function has run.
            stack.pop_all()
            running = _await_within(entered, failure, result)
            for bridge in (item for item in entered if isinstance(item, AsyncMiddleware)):
                # A coroutine that is canceled before its start exits nothing.
                weakref.finalize(running, bridge.abandon)
            return running

    async def _call_async(self, attempt: Attempt) -> object:
        failure = _FailureLog(attempt)
        with failure.report():
            async with AsyncExitStack() as stack:
                for middleware in self._middleware:
                    manager = middleware(attempt)
                    if isinstance(manager, AbstractAsyncContextManager):
                        await stack.enter_async_context(manager)
                    else:
                        _check_manager(middleware, manager)
                        stack.enter_context(manager)
                try:
                    return await self._function(attempt.task)  # type: ignore[misc]  # `is_async` is True
                finally:
                    failure.capture_context()


def _check_manager(middleware: Middleware, manager: object) -> None:
    if not (hasattr(manager, "__enter__") or hasattr(manager, "__aenter__")):
        name, kind = getattr(middleware, "__name__", type(middleware).__name__), type(manager).__name__
        raise TypeError(PublicText(f"the middleware {name} returns {kind} instead of a context manager"))


def check_has_run(function: Callable[..., object], result: object) -> None:
    """Raise `TypeError` if `result` shows that a decorator has hidden a generator function."""
    is_suspended = isinstance(result, (*_GENERATORS, ContextDecorator, AsyncContextDecorator))
    if is_suspended and is_generator(inspect.unwrap(function)):
        name = getattr(function, "__name__", "the handler")
        raise TypeError(PublicText(f"{name} is a generator function, whose body would never run"))


async def _await_within(
    entered: Sequence[AbstractContextManager[object]], failure: _FailureLog, result: Awaitable[object]
) -> object:
    async with AsyncExitStack() as stack:
        for manager in entered:
            if isinstance(manager, AsyncMiddleware):
                stack.push_async_exit(manager.exit_async)
            else:
                stack.push(manager)
        stack.callback(failure.capture_context)
        return await await_handler(result)


class _FailureLog:
    """Logs an exception that the middleware did not catch, using the handler's context variables.

    It also raises the verdict of a step, even if the handler has caught the exception that ended the attempt.
    """

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._context: Context | None = None

    def capture_context(self) -> None:
        self._context = copy_context()

    @contextmanager
    def report(self) -> Iterator[None]:
        # Without a scope for each attempt, Sentry would mix the tags and breadcrumbs of different tasks.
        with getattr(sys.modules.get("sentry_sdk"), "isolation_scope", nullcontext)():
            try:
                with apply_step_verdict(self._attempt):
                    yield
            except BaseException as error:
                if is_failure(error, is_canceled=bool(self._attempt.cancel_reason)):
                    self._log(error)
                raise
            finally:
                self._attempt._end()

    def _log(self, error: BaseException) -> None:
        cause = error.__cause__ if isinstance(error, FailedAttempt | FailedTask) else None
        task, shown = self._attempt.task, self._attempt._conceal(cause or error)
        fields = {"task_id": task.id, "namespace": task.namespace, "attempt": task.attempts}
        if isinstance(error, FailedTask) and cause is None:
            # An earlier attempt has timed out, which its worker has logged as an error.
            log.warning("task_dead task=%s: it has no attempts left: %s", task.id, shown)
            return
        (self._context or copy_context()).run(
            log.error, "handler_failed task=%s", task.id, exc_info=shown, extra=fields
        )
