"""Runs one attempt: creates it, calls the handler inside its middleware, and builds its outcome.

The worker, a child process and `App.capture` all use an `Executor`. They differ only in their scheduling,
which is the thread or the event loop on which they call it.
"""

import inspect
import json
import os
import sys
import weakref
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncContextDecorator,
    AsyncExitStack,
    ContextDecorator,
    ExitStack,
    contextmanager,
    nullcontext,
)
from contextvars import Context, copy_context
from datetime import timedelta
from types import AsyncGeneratorType, GeneratorType
from typing import Any, Final

from z4sql.client.consumer.leases import AsyncDelivery, TimedOut
from z4sql.client.consumer.progress import ProgressSink
from z4sql.client.errors import Dead, InvalidArgument, PublicText, Snooze, format_error
from z4sql.client.model import encode_result
from z4sql.client.runtime.hook_checks import is_async, is_generator
from z4sql.client.runtime.origins import Parent, running_parent
from z4sql.client.runtime.worker_log import log
from z4sql.client.workers.async_middleware import AsyncMiddleware
from z4sql.client.workers.attempt_logs import AttemptLog, capture_logs
from z4sql.client.workers.attempts import (
    Attempt,
    AttemptState,
    Middleware,
    await_handler,
    get_state,
    lifespan_value,
    running_attempt,
)
from z4sql.client.workers.failures import (
    FailedAttempt,
    FailedTask,
    copy_error,
    find_verdict,
    is_failure,
    report_failure,
    skip_worker_frames,
)
from z4sql.client.workers.outcomes import AttemptOutcome
from z4sql.client.workers.steps import StepSink
from z4sql.client.workers.tracing import HandlerSpan
from z4sql.model import Task
from z4sql.proto.failures import NO_REPORT, FailureReport

_GENERATORS: Final = (GeneratorType, AsyncGeneratorType)


class WrappedHandler:
    """A handler function with the options that apply to each of its attempts."""

    def __init__(
        self,
        function: Callable[[Task], Any],
        middleware: Sequence[Middleware] = (),
        timeout: timedelta | None = None,
        *,
        capture_log: bool = False,
    ) -> None:
        """Wrap `function` in `middleware`. The first middleware in the sequence is the outermost."""
        self.function = function
        self.is_async = is_async(function)
        self.middleware = middleware
        self.timeout = timeout
        self.captures_log = capture_log
        if capture_log:
            capture_logs(_find_log)


class Executor:
    """The pipeline of one attempt.

    Its scheduler takes these steps:

    1. Create the executor, which creates the attempt.
    2. Run `call` in `context`. If it returns an awaitable, await that in `context` too.
    3. Pass the value or the exception to `conclude`.
    4. Settle the task as `AttemptOutcome.classify` specifies.
    """

    def __init__(
        self,
        handler: WrappedHandler,
        task: Task,
        context: Context,
        progress_sink: ProgressSink,
        step_sink: StepSink,
        *,
        delivery: AsyncDelivery | None = None,
        shared_log: memoryview | None = None,
    ) -> None:
        """Create an attempt, and make it the current one in `context`.

        Args:
            handler: The handler to call.
            task: The task to pass to the handler.
            context: The context variables of the handler, which no other attempt may share.
            progress_sink: The receiver of the handler's progress.
            step_sink: The receiver of the handler's steps.
            delivery: The task's lease, if this process holds it.
            shared_log: In a child process, the memory from which its parent can read the attempt's log.
        """
        self.context = context
        self.state = AttemptState(
            task, progress_sink, step_sink, handler.timeout, delivery, context.get(lifespan_value)
        )
        self._attempt = Attempt(self.state)

        self._handler = handler
        self._shared_log = shared_log
        self._pid = os.getpid()
        self._span: HandlerSpan | None = None
        self._innermost_context: Context | None = None
        """The context variables as they were inside the middleware, with which a failure is logged."""

        context.run(running_attempt.set, self._attempt)

    def start_span(self) -> None:
        """Start the attempt's tracing span if it has not started yet. Call this outside `context`."""
        self._span = self._span or HandlerSpan(self.state.task, self.context)

    def call(self) -> Any:
        """Call the handler inside its middleware, and return its value or an awaitable of that value."""
        task = self.state.task
        running_parent.set(Parent(task.namespace, task.id, task.metadata))
        if self._handler.captures_log:
            self.state.log = AttemptLog(self._shared_log)

        return self._call_async() if self._handler.is_async else self._call_sync()

    def conclude(self, returned: object, error: BaseException | None) -> AttemptOutcome:
        """Return the attempt's outcome, given the handler's exception `error` or its value `returned`."""
        if os.getpid() != self._pid:
            # The handler forked, and the child returned from it. The child must not act as a second worker.
            os._exit(1)

        state = self.state
        result = b""
        if error is None and not state.cancellation.is_noticed:
            try:
                result = _encode_result(state.task, returned)
            except Dead as unstorable:
                error = Dead(*unstorable.args)  # The original's traceback would form a reference cycle.

        if error is None:
            self.end_span(None, NO_REPORT)
            return AttemptOutcome(result)

        shown = state.conceal(error)
        report = report_failure(shown, state.log) if state.stores_traceback else NO_REPORT
        self.end_span(shown, report)
        return AttemptOutcome(b"", copy_error(shown), report)

    def end_span(self, error: BaseException | None, report: FailureReport) -> None:
        """End the span, if there is one. An attempt that was postponed or canceled has not failed."""
        if self._span is None:
            return

        cancellation = self.state.cancellation
        if isinstance(cancellation.reason, TimedOut):
            error = TimeoutError(cancellation.reason)
        elif error is not None and (cancellation.overrides_outcome(error) or _is_postponement(error)):
            error = None

        self._span.end(error, report)

    def _call_sync(self) -> object:
        with ExitStack() as stack:
            supervisor = self._supervise()
            stack.enter_context(supervisor)
            entered: list[AbstractContextManager[object]] = [supervisor]

            for middleware in self._handler.middleware:
                manager = middleware(self._attempt)
                if not isinstance(manager, AbstractContextManager):
                    _check_manager(middleware, manager)
                    manager = AsyncMiddleware(manager)
                stack.enter_context(manager)
                entered.append(manager)

            # This runs before any middleware exits and resets its context variables.
            stack.callback(self._save_context)

            result = self._handler.function(self.state.task)
            if not inspect.isawaitable(result):
                check_has_run(self._handler.function, result)
                return result

            # A synchronous decorator around an async function returns before that function has run.
            # The managers therefore stay open, and the returned coroutine exits them.
            stack.pop_all()
            running = self._await_within(entered, result)

            # If the coroutine is canceled before it starts, it does not exit the middleware.
            for open_manager in entered:
                if isinstance(open_manager, AsyncMiddleware):
                    weakref.finalize(running, open_manager.abandon)
            return running

    async def _await_within(
        self, entered: Sequence[AbstractContextManager[object]], result: Awaitable[object]
    ) -> object:
        """Await `result`, and then exit the managers that `_call_sync` has entered."""
        async with AsyncExitStack() as stack:
            for manager in entered:
                if isinstance(manager, AsyncMiddleware):
                    stack.push_async_exit(manager.exit_async)
                else:
                    stack.push(manager)

            stack.callback(self._save_context)
            return await await_handler(result)

    async def _call_async(self) -> object:
        with self._supervise():
            async with AsyncExitStack() as stack:
                for middleware in self._handler.middleware:
                    manager = middleware(self._attempt)
                    if isinstance(manager, AbstractAsyncContextManager):
                        await stack.enter_async_context(manager)
                    else:
                        _check_manager(middleware, manager)
                        stack.enter_context(manager)

                try:
                    return await self._handler.function(self.state.task)
                finally:
                    self._save_context()

    def _save_context(self) -> None:
        self._innermost_context = copy_context()

    @contextmanager
    def _supervise(self) -> Iterator[None]:
        """Raise the verdict of a step, log an exception that the middleware has not caught, and clean up."""
        # Without a scope for each attempt, Sentry would mix the tags and breadcrumbs of different tasks.
        sentry = sys.modules.get("sentry_sdk")
        isolation_scope = getattr(sentry, "isolation_scope", nullcontext)

        with isolation_scope():
            try:
                with self.state.apply_step_verdict():
                    yield
            except BaseException as error:
                if is_failure(error, is_canceled=bool(self.state.cancellation.reason)):
                    self._log_failure(error)
                raise
            finally:
                self._innermost_context = None
                self.state.end()

    def _log_failure(self, error: BaseException) -> None:
        # z4 raises these two verdicts itself, so the log shows the application's exception behind them.
        cause = error.__cause__ if isinstance(error, FailedAttempt | FailedTask) else None
        task = self.state.task
        shown = self.state.conceal(cause or error)

        if isinstance(error, FailedTask) and cause is None:
            # An earlier attempt has timed out, which its worker has logged as an error.
            log.warning("task_dead task=%s: it has no attempts left: %s", task.id, shown)
            return

        fields = {"task_id": task.id, "namespace": task.namespace, "attempt": task.attempts}
        context = self._innermost_context or copy_context()
        if isinstance(error, Dead) and not self.state.stores_traceback:
            # The handler reports the failure of another program, which its own frames do not explain.
            context.run(log.error, "handler_failed task=%s: %s", task.id, shown, extra=fields)
            return

        details = (type(shown), shown, skip_worker_frames(shown.__traceback__))
        context.run(log.error, "handler_failed task=%s", task.id, exc_info=details, extra=fields)


def _find_log() -> AttemptLog | None:
    attempt = running_attempt.get()
    return None if attempt is None else get_state(attempt).log


def _is_postponement(error: BaseException) -> bool:
    return isinstance(find_verdict(error), Snooze) and not is_failure(error, is_canceled=False)


def _check_manager(middleware: Middleware, manager: object) -> None:
    if not (hasattr(manager, "__enter__") or hasattr(manager, "__aenter__")):
        name = getattr(middleware, "__name__", type(middleware).__name__)
        kind = type(manager).__name__
        raise TypeError(PublicText(f"the middleware {name} returns {kind} instead of a context manager"))


def check_has_run(function: Callable[..., object], result: object) -> None:
    """Raise `TypeError` if `result` shows that a decorator has hidden a generator function."""
    is_suspended = isinstance(result, (*_GENERATORS, ContextDecorator, AsyncContextDecorator))
    if is_suspended and is_generator(inspect.unwrap(function)):
        name = getattr(function, "__name__", "the handler")
        raise TypeError(PublicText(f"{name} is a generator function, whose body would never run"))


def _encode_result(task: Task, returned: object) -> bytes:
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
        log.error("result_rejected task=%s: %s", task.id, format_error(error))

        message = f"the handler finished, but its result cannot be stored: {error}"
        if isinstance(error, InvalidArgument):
            message = PublicText(message)  # That message has only the size.
        raise Dead(message) from None
