"""Lets the client share event loops with an application without delaying it."""

import asyncio
import os
import threading
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from contextvars import copy_context
from typing import Any

_shared_calls: dict[Hashable, Future[Any]] = {}


class LoopLocal[T]:
    """A value that is created once for each event loop, in any thread."""

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._thread = threading.local()

    def get(self) -> T:
        """Return the value of the running loop."""
        # A thread runs one loop at a time, so it retains only the value of its most recent loop.
        loop = asyncio.get_running_loop()
        thread = self._thread
        if getattr(thread, "loop", None) is not loop:
            thread.value = self._create()
            thread.loop = loop

        value: T = thread.value
        return value


def find_running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that is running in this thread, or None."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


async def call_in_thread[T](function: Callable[..., T], *args: object) -> T:
    """Return the result of a blocking call, which runs in a new daemon thread.

    Unlike `asyncio.to_thread`, this neither waits for the loop's default executor nor occupies it, and an
    abandoned call does not delay the end of the loop or of the process.
    """
    return await asyncio.wrap_future(_start(function, args))


async def read_in_thread[T](timeout_s: float, function: Callable[..., T], *args: Hashable) -> T:
    """Return the result of a call that reads files. Concurrent equal calls share one thread.

    Raises:
        TimeoutError: The call did not return within `timeout_s`.
    """
    # The key includes the process ID, because the child of a fork inherits no threads.
    key = os.getpid(), function, args
    future = _shared_calls.get(key)
    if future is None or future.done():
        future = _start(function, args)
        _shared_calls[key] = future
        future.add_done_callback(lambda _: _shared_calls.pop(key, None))

    waiting: asyncio.Future[T] = asyncio.wrap_future(future)
    try:
        await asyncio.wait([waiting], timeout=timeout_s)
    finally:
        # This abandons only this caller's wait. The shared future is running, so it cannot be canceled.
        is_late = not waiting.done()
        if is_late:
            waiting.cancel()

    if is_late:
        raise TimeoutError("reading the token or the TLS files timed out")
    return waiting.result()


def _start[T](function: Callable[..., T], args: tuple[object, ...]) -> Future[T]:
    """Call `function` in a new daemon thread with the caller's context variables, and return its future."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(function(*args))
        except StopIteration as error:  # An asyncio future would reject it, and never finish.
            future.set_exception(RuntimeError(f"the function raised {error!r}"))
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=copy_context().run, args=(run,), name="z4 blocking call", daemon=True).start()
    return future
