"""Lets a worker wait for the end of an outage, where an error would change the outcome of a task.

Celery records an error of the broker or the result backend as the failure of the running task. After an error
in its main loop, it reconnects and gives up all leases. Those callers therefore repeat the identical request
until the cluster responds, so a write takes effect only once. The threads that extend leases never wait here.
"""

import logging
import sys
import threading
import time
from collections.abc import Callable
from typing import Final

from celery._state import get_current_worker_task  # noqa: PLC2701 - It has no public equivalent.
from celery.exceptions import WorkerTerminate
from celery.worker import state

from z4sql.client.errors import OutcomeUnknown, Overloaded, Unavailable

RETRY_DELAY_S: Final = 0.5
"""How long a worker waits before retrying a failed request, in seconds."""
HAS_WAITED: Final = "z4_has_waited"
"""The attribute of a request that is True if its task has waited for the cluster."""

waiting_threads: set[int] = set()
"""The IDs of the threads that wait even if they run no task, until the worker starts to shut down."""

_log = logging.getLogger(__name__)


def is_terminating() -> bool:
    """Return True during a cold shutdown of the worker. A process of the prefork pool cannot tell."""
    return _is_set(state.should_terminate)


def _is_set(flag: int | None) -> bool:
    return flag is not None and flag is not False  # Celery's flags hold an exit code, which may be 0.


def must_wait() -> bool:
    """Return True if the caller has to wait for the end of an outage."""
    # The cleanup of a terminated process or greenlet must not delay a shutdown.
    if not isinstance(sys.exception(), Exception | None):
        return False
    if get_current_worker_task() is not None:
        return True

    is_stopping = _is_set(state.should_stop) or is_terminating()
    return threading.get_ident() in waiting_threads and not is_stopping


def repeat_in_outage[T](send: Callable[[], T]) -> T:
    """Return the result of `send`. If the caller `must_wait`, repeat it until the cluster responds.

    Raises:
        WorkerTerminate: A cold shutdown has interrupted the wait of a task.
    """
    has_waited = False
    while True:
        try:
            return send()
        except (Unavailable, OutcomeUnknown, Overloaded) as caught:
            error = caught

        # A low disk is no outage. It may last until the workers have finished their tasks.
        if error.reason == "DISK_LOW" or not must_wait():
            raise error

        task = get_current_worker_task()
        waiter = "The worker"
        if task is not None:
            # Celery would store any `Exception` as the result, and call the errbacks.
            if is_terminating():
                raise WorkerTerminate(state.should_terminate) from error
            setattr(task.request, HAS_WAITED, True)
            waiter = f"Task {task.name}[{task.request.id}]"

        if not has_waited:
            _log.warning("%s is waiting until z4 is available: %s", waiter, error)
            has_waited = True
        time.sleep(RETRY_DELAY_S)
