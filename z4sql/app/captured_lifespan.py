"""Enters an application's lifespan around the tasks that a test runs inside `App.capture`."""

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import Future, wait
from contextlib import ExitStack, asynccontextmanager, contextmanager
from typing import Any

from z4sql.client.workers.handlers import handler_loop
from z4sql.client.workers.lifespans import EXIT_TIMEOUT_S, STARTUP_TIMEOUT_S, Lifespan, LifespanRun


class CapturedLifespan:
    """A lifespan that is entered when a captured task first runs. Its exceptions propagate to the test.

    A blocking call enters it on a dedicated loop, where it lasts until the capture ends. An async call enters
    it on the caller's loop, which the end of the capture cannot wait for, so it lasts only for that call.
    """

    def __init__(self, lifespan: Lifespan | None, capture: ExitStack) -> None:
        self._capture: ExitStack | None = capture
        """The stack that is closed when the capture ends, or None if it has ended."""
        capture.callback(setattr, self, "_capture", None)
        self._lifespan = lifespan
        self._run: LifespanRun | None = None
        self._user_count = 0
        self._lock = threading.Lock()

    @property
    def value(self) -> object:
        """The value that the lifespan has yielded, or None if it is not active."""
        return None if self._run is None else self._run.value

    @contextmanager
    def enter(self) -> Iterator[asyncio.AbstractEventLoop | None]:
        """Enter the lifespan unless it is active, and yield its loop, or None if there is no lifespan."""
        if self._lifespan is None:
            yield None
            return

        with ExitStack() as call:
            with self._lock, ExitStack() as cleanup:
                run = self._run
                if run is None:
                    loop, _ = cleanup.enter_context(handler_loop())
                    run = LifespanRun(self._lifespan, loop)
                    wait([run.entered], STARTUP_TIMEOUT_S)
                    _check(run, run.entered)

                    # The capture counts as a user, so that an async call does not stop this run.
                    self._run = run
                    self._user_count = 1
                    cleanup.callback(self._exit, run)

                    # If the capture has already ended, the lifespan lasts only for this call.
                    owner = self._capture or call
                    owner.push(cleanup.pop_all())
            yield run.loop

    def _exit(self, run: LifespanRun) -> None:
        self._run = None
        self._user_count = 0

        run.stop()
        wait([run.ended], EXIT_TIMEOUT_S)
        _check(run, run.ended)

    @asynccontextmanager
    async def enter_async(self) -> AsyncIterator[asyncio.AbstractEventLoop | None]:
        """Enter the lifespan unless it is active, and yield its loop, or None if there is no lifespan."""
        if self._lifespan is None:
            yield None
            return

        # Overlapping calls share one run, and the last of them stops it.
        if self._run is None:
            self._run = LifespanRun(self._lifespan, asyncio.get_running_loop())
        run = self._run
        self._user_count += 1
        try:
            await asyncio.wait([asyncio.wrap_future(run.entered)], timeout=STARTUP_TIMEOUT_S)
            _check(run, run.entered)
            yield run.loop
        finally:
            self._user_count -= 1
            if not self._user_count:
                self._run = None
                run.stop()
                await asyncio.wait([asyncio.wrap_future(run.ended)], timeout=EXIT_TIMEOUT_S)
                _check(run, run.ended)


def _check(run: LifespanRun, stage: Future[Any]) -> None:
    """Raise the exception of the lifespan, or `TimeoutError` if it has not completed `stage`."""
    if run.ended.done():
        error = run.ended.result()
        if error is not None:
            raise error

    if not stage.done():
        action = "exiting" if stage is run.ended else "entering"
        raise TimeoutError(f"{action} the lifespan timed out")
