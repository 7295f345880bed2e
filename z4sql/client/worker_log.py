"""The ``z4.worker`` logger, whose records are written by a background thread.

Log handlers are application code. A log handler that blocks or raises must not prevent a worker from renewing
its leases.
"""

from __future__ import annotations

import logging
import os
import threading
import traceback
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

_WAITING_MAX: Final = 1_000
"""The maximum number of queued log records. Further records are dropped."""
_FLUSH_S: Final = 1.0


class _WorkerLog(logging.LoggerAdapter[logging.Logger]):
    def __init__(self, logger: logging.Logger) -> None:
        super().__init__(logger)
        self._begin()
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=self._begin)

    def _begin(self) -> None:
        self._waiting: deque[Callable[[], object]] = deque()
        self._changed = threading.Condition()
        """Guards `_waiting`. A standard queue would not work across threads once gevent has patched it."""
        self._is_started = False

    def log(self, level: int, msg: object, *args: object, **named: Any) -> None:
        """Queue a log record for the background thread, without waiting for it to be written."""
        if self.isEnabledFor(level):
            self._do(partial(self.logger.log, level, msg, *args, **named))

    def flush(self) -> None:
        """Wait up to `_FLUSH_S` seconds until all queued records are written."""
        written = threading.Event()
        if self._is_started and self._do(written.set):
            written.wait(_FLUSH_S)

    def _do(self, job: Callable[[], object]) -> bool:
        """Queue `job` for the log thread. Return False if the queue is full or the thread cannot start."""
        with self._changed:
            if not self._is_started:
                waiting = self._waiting, self._changed
                try:
                    threading.Thread(target=_write, args=waiting, name="z4 log", daemon=True).start()
                except RuntimeError:
                    return False
                self._is_started = True
            if len(self._waiting) >= _WAITING_MAX:
                return False
            self._waiting.append(job)
            self._changed.notify()
        return True


def _write(waiting: deque[Callable[[], object]], changed: threading.Condition) -> None:
    while True:
        with changed:
            changed.wait_for(lambda: waiting)
            job = waiting.popleft()
        try:
            job()
        except BaseException:
            with suppress(BaseException):  # Writing to stderr may fail too.
                traceback.print_exc()
        del job


log: Final = _WorkerLog(logging.getLogger("z4.worker"))
