"""Turns Celery's retries into further attempts of the same z4 task.

Celery retries a task by sending a new message. If that message replaces the payload of the running z4 task,
z4 shows the task as failing while it waits, keeps each error in its history, and never has a second copy that
a redrive could run. The payload is complete, so a worker of any release can continue the task.
"""

from __future__ import annotations

import sys
import traceback
from contextlib import suppress
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from functools import wraps
from inspect import signature
from itertools import takewhile
from typing import Any, Final

from celery import Task
from celery._state import get_current_worker_task  # noqa: PLC2701 - It has no public equivalent.
from celery.exceptions import Retry
from kombu.utils.functional import maybe_list

from z4sql.client.access import set_reason
from z4sql.client.errors import AccessDenied, NotFound, PreconditionFailed
from z4sql.client.runtime.origins import Parent, parent_finders
from z4sql.contrib.celery import envelopes, large_values
from z4sql.contrib.celery.cluster import Cluster
from z4sql.contrib.celery.delivery import Delivery
from z4sql.contrib.celery.envelopes import Envelope
from z4sql.contrib.celery.failures import FAILURE, Failure
from z4sql.contrib.celery.leases import RETRY_REASON
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.failures import ReasonKind
from z4sql.proto.rpcs import Rpc

IS_EXPECTED: Final = "z4_is_expected"
"""The attribute of a request or of an ``ExceptionInfo`` that holds the result of `is_expected`."""
_PREVIOUS_ATTEMPT: Final = "z4_previous_attempt"
"""The key in a retry's payload for the number and the error of the attempt that sent the retry."""
_UPDATE_WINDOW: Final = timedelta(seconds=30)
"""The time that is added to a retry's delay until its payload has been replaced."""
_MAX_DELAY: Final = timedelta(hours=2)
"""The longest delay in the same task. Workers forget a revocation after three hours, and only a new task has
the unique key with which a client of z4 0.8.0 cancels it.
"""


def find_parent() -> Parent | None:
    """Return the z4 task whose Celery task the calling thread or greenlet is running, if any."""
    task = get_current_worker_task()
    if task is None or (delivery := Delivery.find(task.request)) is None:
        return None
    return Parent(delivery.namespace, delivery.task_id, delivery.origin)


parent_finders.append(find_parent)

_retrying: ContextVar[tuple[Any, Failure] | None] = ContextVar("z4_retrying", default=None)
"""The request of the task that is calling ``retry``, and the reason."""


def is_expected(task: Any, error: BaseException | None) -> bool:
    """Return True if the Celery task `task` lists the class of `error`, or a base class, in ``throws``."""
    return isinstance(error, tuple(maybe_list(task.throws) or ()))


def observe_retries(task: Any) -> None:
    """Make the error of each retry of `task` known to `reuse_task`, because the message does not have it."""
    retry = task.retry

    @wraps(retry)
    def retry_with_error(*args: Any, **kwargs: Any) -> Any:
        given = dict(zip(list(signature(Task.retry).parameters)[1:], args, strict=False)) | kwargs
        for name in ("args", "kwargs"):
            # Celery would generate a new repr, which shows the values that the application has hidden.
            if given.get(name) is None and (shown := task.request.get(f"{name}repr")) is not None:
                kwargs.setdefault(f"{name}repr", shown)
        if not given.get("throw", True):
            return retry(*args, **kwargs)  # The task continues, so it needs its lease.
        error = given.get("exc") or sys.exception()
        if not isinstance(error, BaseException):
            error = Retry(error or "the task requested a retry")
        # The stored traceback must show where the task has called `retry`, which no exception records.
        callers = traceback.extract_stack()[:-1]  # noqa: TID251
        stack = takewhile(lambda frame: frame.name != "trace_task", reversed(callers))
        failure = Failure.capture(error, task.request, list(stack)[::-1])
        setattr(task.request, FAILURE, failure)
        setattr(task.request, IS_EXPECTED, is_expected(task, error))
        previous = _retrying.set((task.request, failure))
        try:
            return retry(*args, **kwargs)
        finally:
            _retrying.reset(previous)

    if "retry" not in vars(task):
        task.retry = retry_with_error


def is_redelivered(task: pb.Task, envelope: Envelope) -> bool:
    """Return True if a worker has received the message `envelope` before. A retry is a new message."""
    attempts, error = envelope.get(_PREVIOUS_ATTEMPT, (0, ""))
    # A lost worker does not always use up an attempt, but it always leaves an error.
    return bool(task.attempts != attempts + 1 or task.last_error != error)


def reuse_task(cluster: Cluster, envelope: Envelope, namespace: str, priority: int) -> bool:
    """Store `envelope` in the running z4 task if it is a retry of that task.

    Returns:
        False if the caller has to create a task for the message.

    Raises:
        Z4Error: The task cannot be changed. The call may be repeated.
    """
    if (retrying := _retrying.get()) is None:
        return False
    request, failure = retrying
    delivery = Delivery.find(request)
    # z4 would count a task that waits after an expected error as failing, and raise an alert.
    if delivery is None or envelope["headers"].get("id") != request.id or request.get(IS_EXPECTED):
        return False
    previous = {_PREVIOUS_ATTEMPT: (delivery.attempts, failure.error)}
    retry, now = envelopes.to_task(envelope | previous, namespace, priority), datetime.now(UTC)
    due_at = max(retry.deliver_at.ToDatetime(UTC), now)
    if (
        (namespace, priority) != (delivery.namespace, delivery.priority)
        or due_at - now > _MAX_DELAY
        or len(retry.payload) > large_values.MAX_BYTES
        or not _has_spare_attempts(cluster, delivery)
    ):
        return False
    # An operator who cancels or deletes the task also stops its retry.
    with suppress(NotFound, PreconditionFailed), set_reason(RETRY_REASON, ReasonKind.CELERY_RETRY):
        if not _fail_attempt(cluster, delivery, failure, due_at - now + _UPDATE_WINDOW):
            return False
        metadata = pb.TaskMetadata(pairs={**delivery.origin, **retry.metadata})
        update = pb.TaskUpdate(payload=retry.payload, metadata=metadata)
        cluster.change_task(namespace, delivery.task_id, update=update)
        cluster.change_task(namespace, delivery.task_id, reschedule=due_at)
    return True


def _has_spare_attempts(cluster: Cluster, delivery: Delivery) -> bool:
    """Return True if a retry leaves half of ``max_attempts`` for lost workers and requeues."""
    try:
        return 2 * delivery.attempts < cluster.get_namespace(delivery.namespace).max_attempts
    except (AccessDenied, NotFound):
        return False


def _fail_attempt(cluster: Cluster, delivery: Delivery, failure: Failure, delay: timedelta) -> bool:
    """Nack the running task. Return False if its lease was lost and the task may be running elsewhere."""
    token = delivery.lease_token
    request = pb.SettleRequest(namespaces=[delivery.namespace])
    # The next attempt has not started, although this one may have started without `acks_late`.
    request.extensions.add(lease_token=token, progress="")
    delay_ms = delay // timedelta(milliseconds=1)
    request.nacks.append(failure.build_nack(token, delay_ms=delay_ms))
    if not any(result.status for result in cluster.call(Rpc.SETTLE, request, pb.SettleResponse).settled):
        return True
    task = cluster.get_task(delivery.namespace, delivery.task_id)
    is_nacked = (task.state, task.attempts, task.last_error) == (
        "scheduled",
        delivery.attempts,
        failure.error,
    )
    return is_nacked or task.state in ("canceled", "dead")
