"""Runs asynchronous middleware around a handler that runs in a thread."""

import asyncio
import threading
from concurrent.futures import Future, wait
from contextlib import AbstractAsyncContextManager, ExitStack
from contextvars import Context, ContextVar, copy_context
from typing import Any

from z4sql.client.runtime.loops import find_running_loop

async_handler_loop: ContextVar[asyncio.AbstractEventLoop | None] = ContextVar(
    "async_handler_loop", default=None
)
"""The event loop of the async handlers and the lifespan, to which the resources of middleware belong."""


class AsyncMiddleware:
    """Enters and exits an async context manager in one asyncio task, on behalf of a handler's thread.

    The handler sees the context variables that the manager has set. If the manager cancels its task, as
    `asyncio.timeout` does, that takes effect when the handler has ended, because a thread cannot be stopped.
    """

    def __init__(self, manager: AbstractAsyncContextManager[object]) -> None:
        self._manager = manager
        self._entered: Future[Context] = Future()
        self._outcome: Future[BaseException | None] = Future()
        """The exception of the handler, or None if it has succeeded."""
        self._ended: Future[BaseException | None] = Future()
        """The exception that has left the manager, if any."""
        self._variables = ExitStack()

    def __enter__(self) -> None:
        loop = async_handler_loop.get()
        if loop is None or loop is find_running_loop():
            # In `App.capture`, no other thread may have a loop.
            thread = threading.Thread(target=copy_context().run, args=(asyncio.run, self._run()), daemon=True)
            thread.start()
        else:
            loop.call_soon_threadsafe(loop.create_task, self._run())

        stages: list[Future[Any]] = [self._entered, self._ended]
        wait(stages, return_when="FIRST_COMPLETED")
        if not self._entered.done():
            # The manager has failed in `__aenter__`.
            raise self._ended.result() or asyncio.CancelledError()

        # Copy the variables that the manager has set to this thread. `self` stands for an unset one.
        for variable, value in self._entered.result().items():
            if variable.get(self) is not value:
                token = variable.set(value)
                self._variables.callback(variable.reset, token)

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        self._outcome.set_result(error)
        wait([self._ended])
        return self._finish(error)

    async def exit_async(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        """Exit like `__exit__` on an event loop, where a handler that returns an awaitable ends."""
        self._outcome.set_result(error)
        await asyncio.wait([asyncio.wrap_future(self._ended)])
        return self._finish(error)

    def abandon(self) -> None:
        """Exit the manager with a cancellation, unless it has already been exited."""
        if not self._outcome.done():
            self._outcome.set_result(asyncio.CancelledError())

    def _finish(self, error: BaseException | None) -> bool:
        """Raise the manager's own exception, if any. Otherwise, return False if `error` must propagate."""
        self._variables.close()

        # An exception that stayed here would form a cycle with the frames of its traceback.
        raised = self._ended.result()
        self._outcome = Future()
        self._ended = Future()

        if raised is not None and raised is not error:
            raise raised
        return raised is None

    async def _run(self) -> None:
        outcome = asyncio.wrap_future(self._outcome)
        error: BaseException | None = None
        try:
            async with self._manager:
                self._entered.set_result(copy_context())

                # A cancellation takes effect only after the handler has ended.
                while not outcome.done():
                    try:
                        await asyncio.wait([outcome])
                    except asyncio.CancelledError as cancellation:
                        error = cancellation

                error = error or outcome.result()
                if error is not None:
                    raise error
        except BaseException as raised:
            self._ended.set_result(raised)
        else:
            self._ended.set_result(None)
        finally:
            del outcome, error
