"""Keeps an attempt from changing Celery's state after z4 has ended the attempt.

A worker that is paused or cut off can finish a task long after the task has received a final result. The
process that runs the task therefore checks the task's state in z4, but only if it has a reason for doubt: its
lease may have ended, or the stored result is a failure. The attempt after a redrive passes that check.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial, wraps
from inspect import iscoroutinefunction
from typing import Any, Final

from celery import states
from celery._state import get_current_worker_task  # noqa: PLC2701 - It has no public equivalent.
from celery.backends.base import DisabledBackend
from celery.backends.rpc import RPCBackend
from celery.exceptions import Ignore, TaskPredicate

from z4sql.client.errors import AccessDenied, NotFound
from z4sql.contrib.celery.cluster import TRANSIENT_ERRORS
from z4sql.contrib.celery.delivery import Delivery
from z4sql.contrib.celery.leases import HELD, RETRY_DELAY_S

IS_LATE: Final = "z4_is_late"
"""The attribute of a request that is True if its outcome must not be stored."""
_IS_FENCED: Final = "z4_is_fenced"

_log = logging.getLogger(__name__)


def is_late(task: Any, has_failed: Callable[[], bool], *, is_final: bool = True) -> bool:
    """Return True if z4 has ended the running attempt of the Celery task `task`.

    Args:
        has_failed: Returns True if the stored result is a failure or a revocation.
        is_final: False if the attempt reports only progress, which a final result can still replace.
    """
    request = task.request
    if (delivery := Delivery.find(request)) is None or request.get(IS_LATE):
        return delivery is not None
    has_ended = None
    # Only a process that holds the lease knows about its extensions.
    lease = HELD.get(delivery.lease_token)
    if is_final and (lease.is_lost if lease else time.monotonic() >= delivery.expires_s):
        with suppress(AccessDenied, NotFound, *TRANSIENT_ERRORS):
            has_ended = _has_ended(task.app, delivery, is_final=True)
    while has_ended is None and has_failed():
        try:
            has_ended = _has_ended(task.app, delivery, is_final=is_final)
        except (AccessDenied, NotFound) as error:
            has_ended = isinstance(error, NotFound)
        except TRANSIENT_ERRORS as error:
            _log.warning("cannot check whether the task %s was redriven: %s", request.id, error)
            time.sleep(RETRY_DELAY_S)
    if has_ended:
        _log.warning("Discarding the outcome of %s[%s], because z4 has ended it", task.name, request.id)
        setattr(request, IS_LATE, True)
    return bool(has_ended)


def _has_ended(app: Any, delivery: Delivery, *, is_final: bool) -> bool:
    cluster = app.connection_for_read().transport.connect_to_cluster()
    with closing(cluster):
        task = cluster.get_task(delivery.namespace, delivery.task_id)
    # A retry ends its own attempt before it stores the state RETRY.
    endings = ("redriven", "lease_expired", "nacked", "released") if is_final else ("redriven",)
    return task.state not in ("scheduled", "leased") or any(
        event.kind in endings and event.at.ToMicroseconds() > delivery.leased_at_us for event in task.events
    )


def is_readable(backend: Any) -> bool:
    """Return True if a worker can read the results that it has stored in `backend`."""
    return bool(backend.persistent) and not isinstance(backend, DisabledBackend | RPCBackend)


def _has_failed(backend: Any, task_id: str) -> bool:
    return is_readable(backend) and backend.get_state(task_id) in states.PROPAGATE_STATES


def fence_task(task: Any) -> None:
    """Keep late attempts of `task` from retrying, continuing a canvas and calling errbacks."""

    def stop_if_late() -> None:
        if is_late(task, lambda: _has_failed(task.backend, task.request.id)):
            raise Ignore

    def check_canvas() -> None:
        request = task.request
        if request.chain or request.chord or request.callbacks or request.errbacks:
            stop_if_late()

    def check_before(method: Any) -> Any:
        @wraps(method)
        def checked(*args: Any, **kwargs: Any) -> Any:
            stop_if_late()
            return method(*args, **kwargs)

        return checked

    run = task.run

    @wraps(run)
    def run_and_check(*args: Any, **kwargs: Any) -> Any:
        try:
            value = run(*args, **kwargs)
        except TaskPredicate:
            raise
        except Exception:
            check_canvas()
            raise
        check_canvas()
        return value

    if _IS_FENCED not in vars(task):
        setattr(task, _IS_FENCED, True)
        task.retry, task.replace = check_before(task.retry), check_before(task.replace)
        if not iscoroutinefunction(run):  # Third-party pools recognize these, and await them.
            task.run = run_and_check


def fence_backend(backend_type: Any, *, checks_writes: bool) -> None:
    """Make a class of result backends drop the states of late attempts. Each thread has its own instance.

    Args:
        checks_writes: True if the class calls `is_late` itself.
    """

    def skip_if_late(method: Any) -> Any:
        @wraps(method)
        def mark(self: Any, *args: Any, **kwargs: Any) -> Any:
            return None if getattr(kwargs.get("request"), IS_LATE, False) else method(self, *args, **kwargs)

        return mark

    store, count = backend_type.store_result, backend_type.on_chord_part_return

    @wraps(count)
    def count_unless_late(self: Any, request: Any, *args: Any, **kwargs: Any) -> Any:
        return None if getattr(request, IS_LATE, False) else count(self, request, *args, **kwargs)

    @wraps(store)
    def store_result(self: Any, task_id: str, result: Any, state: str, *args: Any, **kwargs: Any) -> Any:
        if state == states.RETRY and is_readable(self) and self.get_state(task_id) == states.REVOKED:
            return result
        task = get_current_worker_task()
        is_own, is_final = task is not None and task.request.id == task_id, state in states.READY_STATES
        if is_own and is_late(task, partial(_has_failed, self, task_id), is_final=is_final):
            return result
        return store(self, task_id, result, state, *args, **kwargs)

    if _IS_FENCED not in vars(backend_type):
        setattr(backend_type, _IS_FENCED, True)
        backend_type.on_chord_part_return = count_unless_late
        backend_type.mark_as_failure = skip_if_late(backend_type.mark_as_failure)
        backend_type.mark_as_retry = skip_if_late(backend_type.mark_as_retry)
        if not checks_writes:
            backend_type.store_result = store_result
