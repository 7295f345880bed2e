"""Runs an application's lifespan, which is a context manager around all tasks of a process."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack, suppress
from contextvars import Context
from typing import Final

from z4sql.client.errors import format_error
from z4sql.client.runtime.worker_log import log
from z4sql.client.workers.attempts import lifespan_value
from z4sql.client.workers.health import HealthMonitor

LifespanManager = AbstractAsyncContextManager[object] | AbstractContextManager[object]
Lifespan = Callable[[], LifespanManager]
"""A function that returns the context manager to enter around all tasks of a process."""

STARTUP_TIMEOUT_S: Final = 60.0
"""The default time for a process to import the application and to enter its lifespan, in seconds."""
EXIT_TIMEOUT_S: Final = 10.0
"""How long a process waits for its lifespan to exit, in seconds."""


class LifespanRun:
    """One run of a lifespan, in one asyncio task on the loop of the async handlers. It is thread-safe.

    Attributes:
        entered: A future that resolves when tasks can run, or when the lifespan has ended before that.
        ended: A future that resolves to the lifespan's exception, or to None if it has exited normally.
        value: The value that the lifespan has yielded, which is valid once `entered` is done.
    """

    def __init__(self, lifespan: Lifespan, loop: asyncio.AbstractEventLoop) -> None:
        """Start entering `lifespan` on `loop`."""
        self.loop = loop
        self.value: object = None
        self.entered: Future[None] = Future()
        self.ended: Future[BaseException | None] = Future()
        for future in (self.entered, self.ended):
            # A waiter that is canceled must not cancel the future.
            future.set_running_or_notify_cancel()

        self._stopped = asyncio.Event()
        self._task: asyncio.Task[None]
        loop.call_soon_threadsafe(self._start, lifespan)

    def _start(self, lifespan: Lifespan) -> None:
        self._task = self.loop.create_task(self._run(lifespan))

    async def _run(self, lifespan: Lifespan) -> None:
        failure = None
        try:
            async with AsyncExitStack() as stack:
                manager = lifespan()
                if isinstance(manager, AbstractAsyncContextManager):
                    self.value = await stack.enter_async_context(manager)
                else:
                    self.value = stack.enter_context(manager)

                self.entered.set_result(None)
                await self._stopped.wait()

            # The manager has suppressed a cancellation that did not come from `stop`.
            if not self._stopped.is_set():
                raise RuntimeError("it exited while the worker was running")
        except BaseException as error:
            is_canceled_by_stop = isinstance(error, asyncio.CancelledError) and self._stopped.is_set()
            if not is_canceled_by_stop:
                failure = error

        self.ended.set_result(failure)
        if not self.entered.done():
            self.entered.set_result(None)

    @property
    def is_stopped(self) -> bool:
        """True if `stop` has taken effect."""
        return self._stopped.is_set()

    def stop(self) -> None:
        """Start to exit the lifespan, or cancel it if it is still being entered."""

        def stop() -> None:
            self._stopped.set()
            if not self.entered.done():
                self._task.cancel()

        with suppress(RuntimeError):  # The loop is closed.
            # The second step lets a task that was just created start, so that it can report its end.
            self.loop.call_soon_threadsafe(self.loop.call_soon, stop)

    def report_end(self) -> str:
        """Log and return why the lifespan has failed or has not ended. Return an empty string otherwise."""
        error = None
        if self.ended.done():
            error = self.ended.result()
            if error is None:
                return ""
            problem = f"the lifespan raised {type(error).__name__}: {format_error(error)}"
        else:
            problem = f"the lifespan did not exit within {EXIT_TIMEOUT_S:g} s"

        log.error("lifespan_failed: %s", problem, exc_info=error)
        return problem


class WorkerLifespan:
    """The lifespan of the worker's own process, whose failure at any time is a failure of the worker."""

    def __init__(self, lifespan: Lifespan, startup_s: float, health: HealthMonitor, context: Context) -> None:
        """Start entering `lifespan`. `open` stores its value in `context`, which the handlers inherit."""
        self._context = context
        self._run = LifespanRun(lifespan, health.probe.loop)
        self._startup_s = startup_s
        self._health = health
        self._ended = asyncio.wrap_future(self._run.ended)

    async def open(self) -> None:
        """Wait until the lifespan is entered, and raise `RuntimeError` if it fails or times out."""
        await asyncio.wait([asyncio.wrap_future(self._run.entered)], timeout=self._startup_s)

        # `entered` also resolves when the lifespan fails, so `ended` is checked first.
        if self._run.ended.done():
            raise RuntimeError(f"cannot start the worker: {self._run.report_end()}")
        if not self._run.entered.done():
            raise RuntimeError(
                f"cannot start the worker: the lifespan was not entered within {self._startup_s:g} s; if it "
                "needs longer, raise --startup-timeout"
            )

        self._context.run(lifespan_value.set, self._run.value)
        self._ended.add_done_callback(lambda _: self._report_end())

    async def close(self) -> None:
        """Exit the lifespan, or cancel it if it is still being entered."""
        self._run.stop()
        done, _ = await asyncio.wait([self._ended], timeout=EXIT_TIMEOUT_S)
        if not done:
            self._report_end()

    def _report_end(self) -> None:
        if problem := self._run.report_end():
            self._health.fail(problem)
