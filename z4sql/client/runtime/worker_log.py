"""The ``z4.worker`` logger, whose records are written by a background thread.

Log handlers are application code. A log handler that blocks or raises must not prevent a worker from renewing
its leases.
"""

import asyncio
import logging
import os
import threading
import traceback
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Final

_MAX_QUEUED_RECORDS: Final = 20_000
"""The maximum number of queued log records. It exceeds the number of tasks that can finish together.

Further records are dropped.
"""
_FLUSH_TIMEOUT_S: Final = 1.0


class _WorkerLog(logging.LoggerAdapter[logging.Logger]):
    def __init__(self, logger: logging.Logger) -> None:
        super().__init__(logger)
        self._reset()
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        self._queue: deque[Callable[[], object]] = deque()
        self._changed = threading.Condition()
        """The lock for `_queue`.

        `queue.Queue` is not used, because it fails across threads once gevent has patched it.
        """
        self._is_started = False

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        """Queue a log record, which the background thread writes with the caller's context variables."""
        if self.isEnabledFor(level):
            self._enqueue(partial(copy_context().run, self.logger.log, level, msg, *args, **kwargs))

    def defer(self, job: Callable[[], object]) -> None:
        """Call `job` after the queued records are written, or immediately if it cannot be queued."""
        if self._is_started and self._enqueue(job):
            return
        job()

    def flush(self) -> None:
        """Wait up to `_FLUSH_TIMEOUT_S` seconds until all queued records are written."""
        written = threading.Event()
        if self._is_started and self._enqueue(written.set):
            written.wait(_FLUSH_TIMEOUT_S)

    async def flush_async(self) -> None:
        """Wait like `flush`, but without blocking the event loop."""
        written: Future[None] = Future()
        self.defer(partial(written.set_result, None))
        await asyncio.wait([asyncio.wrap_future(written)], timeout=_FLUSH_TIMEOUT_S)

    def _enqueue(self, job: Callable[[], object]) -> bool:
        """Queue `job` for the log thread. Return False if the queue is full or the thread cannot start."""
        with self._changed:
            if not self._is_started:
                try:
                    thread = threading.Thread(
                        target=_write, args=(self._queue, self._changed), name="z4 log", daemon=True
                    )
                    thread.start()
                except RuntimeError:
                    return False
                self._is_started = True

            if len(self._queue) >= _MAX_QUEUED_RECORDS:
                return False

            self._queue.append(job)
            self._changed.notify()
        return True


def _write(queue: deque[Callable[[], object]], changed: threading.Condition) -> None:
    while True:
        _run_next(queue, changed)


def _run_next(queue: deque[Callable[[], object]], changed: threading.Condition) -> None:
    """Run one job in its own frame, because a frame retains the variables that a log handler has read."""
    with changed:
        changed.wait_for(lambda: queue)
        job = queue.popleft()

    try:
        job()
    except BaseException:
        with suppress(BaseException):  # Writing to stderr may fail too.
            traceback.print_exc()


log: Final = _WorkerLog(logging.getLogger("z4.worker"))
