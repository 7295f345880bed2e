"""The state of a running attempt, and the view of it that handlers and middleware get."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, cast

from z4sql.client.consumer.leases import AsyncDelivery, encode_progress
from z4sql.client.consumer.progress import ProgressSink
from z4sql.client.errors import PublicText
from z4sql.client.runtime.loops import find_running_loop
from z4sql.client.workers.attempt_logs import AttemptLog
from z4sql.client.workers.cancellation import Cancellation
from z4sql.client.workers.concealment import conceal_error
from z4sql.client.workers.steps import StepCipher, StepRunner, StepSink
from z4sql.model import Task


@dataclass(slots=True, eq=False)
class AttemptState:
    """Everything that the worker knows about one attempt. `Attempt` describes the fields that it exposes."""

    task: Task
    progress_sink: ProgressSink
    step_sink: StepSink
    timeout: timedelta | None = None
    delivery: AsyncDelivery | None = None
    lifespan_value: Any = None

    # These determine what is stored with a failure or a step.
    stores_traceback: bool = True
    is_confidential: bool = False
    """True if a failure must not reveal its message or the log."""
    step_cipher: StepCipher | None = None
    """The cipher of the task's steps, or None if the task has no encrypted values."""
    log: AttemptLog | None = None
    """The end of the handler's log, or None if it is not captured in this process."""

    # These follow the run of the handler.
    asyncio_task: asyncio.Task[Any] | None = None
    """The asyncio task in which a synchronous handler, such as Django's, runs a coroutine."""
    blocked_task: asyncio.Task[Any] | None = None
    """The asyncio task of a test that calls a synchronous handler directly, inside `App.capture`."""
    cancellation: Cancellation = field(default_factory=Cancellation)
    has_ended: bool = False
    """True once `end` has been called."""
    _step_runners: list[StepRunner] = field(default_factory=list)
    """The runner of the attempt's steps, once it has any. If threads race to add it, the first wins."""

    @property
    def steps(self) -> StepRunner:
        """The runner of the attempt's steps."""
        if not self._step_runners:
            self._step_runners.append(StepRunner(self, self.step_sink))
        return self._step_runners[0]

    def conceal(self, error: BaseException) -> BaseException:
        """Return `error` as z4 may store or export it, which omits its messages if it is confidential."""
        return conceal_error(error) if self.is_confidential else error

    @contextmanager
    def apply_step_verdict(self) -> Iterator[None]:
        """Raise the verdict with which a step has ended the attempt, in place of the block's outcome."""
        try:
            yield
        except BaseException as error:
            if self._step_runners:
                self.steps.raise_verdict(error)
            raise
        if self._step_runners:
            self.steps.raise_verdict(None)

    def end(self) -> None:
        """Prevent further steps, and break the reference cycles that would retain the handler's objects."""
        self.has_ended = True
        self.asyncio_task = None
        self.blocked_task = None

        while self._step_runners:
            self._step_runners.pop().close()


class Attempt:
    """One run of a handler for one task. `current_attempt` returns it."""

    def __init__(self, state: AttemptState) -> None:
        self._state = state

    @property
    def task(self) -> Task:
        """The task, as it was delivered."""
        return self._state.task

    @property
    def timeout(self) -> timedelta | None:
        """The ``attempt_timeout`` of the handler or worker, or None.

        This excludes the timeout of ``@app.task``, which is a namespace setting that the leader enforces.
        """
        return self._state.timeout

    @property
    def delivery(self) -> AsyncDelivery | None:
        """The task's lease, which belongs to the worker's event loop. It is None in a child process."""
        return self._state.delivery

    @property
    def lifespan_value(self) -> Any:
        """The value that the lifespan of this process has yielded, or None if there is none."""
        return self._state.lifespan_value

    @property
    def stores_traceback(self) -> bool:
        """Whether a failure stores its Python traceback and log (default: True).

        A handler that only reports the failure of another program sets this to False.
        """
        return self._state.stores_traceback

    @stores_traceback.setter
    def stores_traceback(self, value: bool) -> None:
        self._state.stores_traceback = value

    @property
    def cancel_reason(self) -> str:
        """Why the handler must stop, or an empty string."""
        return self._state.cancellation.reason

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
        cancellation = self._state.cancellation
        delivery = self._state.delivery

        if cancellation.wait(timeout_s) or (delivery is not None and delivery.lost.is_set()):
            cancellation.mark_noticed()
        return cancellation.is_noticed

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
        self._state.progress_sink.report(encode_progress(progress))

    def step[**P, T](self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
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
        return cast("T", self._state.steps.run(name, function, lambda: function(*args, **kwargs)))

    def step_async[**P, T](
        self, name: str, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, T]:
        """Return the coroutine of a step whose function is asynchronous. This is the async form of `step`.

        The step counts as running from this call, so await it before you call another step or return.
        """
        return self._state.steps.start_async(name, function, lambda: function(*args, **kwargs))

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
        if find_asyncio_task() not in (None, self._state.blocked_task):
            raise TypeError(PublicText("cannot call sleep() in a coroutine; use await sleep_async(...)"))
        self._state.steps.sleep(name, delay)

    def sleep_async(self, name: str, delay: timedelta | float) -> Coroutine[Any, Any, None]:
        """Return the coroutine of a sleep. This is the async form of `sleep`.

        The sleep counts as running from this call, so await it before you call a step or return.
        """
        return self._state.steps.start_sleep_async(name, delay)

    def allow_step_changes(self, *names: str) -> None:
        """Declare the steps and sleeps that a deploy has added or removed. Call this before the first step.

        A resumed task may skip these steps although they are stored. If they are not stored, they run when
        the task reaches them, even if it had already passed that position. A renamed step thus runs again.

        Args:
            *names: The names of the added and the removed steps.

        Raises:
            ValueError: A name is invalid.
        """
        self._state.steps.allow_changes(names)

    def conceal_failures(self) -> None:
        """Omit the messages and the log if this attempt fails. Typed tasks with encrypted values do this."""
        if self._state.log is not None:
            self._state.log.stop_sharing()

        self._state.is_confidential = True
        self._state.log = None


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


def get_state(attempt: Attempt) -> AttemptState:
    """Return the state of which `attempt` is a view."""
    return attempt._state


def find_asyncio_task() -> asyncio.Task[Any] | None:
    """Return the asyncio task that is running in this thread, or None if there is none."""
    return None if find_running_loop() is None else asyncio.current_task()


def cancel_asyncio_task(task: asyncio.Task[Any] | None) -> bool:
    """Cancel `task` from any thread, and return False if it is None."""
    if task is None:
        return False

    with suppress(RuntimeError):  # The loop is closed.
        task.get_loop().call_soon_threadsafe(task.cancel)
    return True


async def await_handler[T](running: Awaitable[T]) -> T:
    """Return the result of a coroutine that a synchronous handler runs, and let the worker cancel it."""
    state = get_state(current_attempt())
    state.asyncio_task = asyncio.current_task()
    if state.cancellation.reason:
        cancel_asyncio_task(state.asyncio_task)  # The worker did not know this task yet.
    return await running
