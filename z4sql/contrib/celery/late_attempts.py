"""Determines whether z4 has ended the attempt that this process is running.

A worker that is paused or cut off can finish a task long after the task has received a final result. The
process that runs the task therefore checks the task's state in z4, but only if it has a reason for doubt: its
lease may have ended, or the stored result is a failure. The attempt after a redrive passes that check.
"""

import logging
import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any, Final

from z4sql.client.errors import AccessDenied, NotFound
from z4sql.contrib.celery.cluster import TRANSIENT_ERRORS
from z4sql.contrib.celery.delivery import Delivery
from z4sql.contrib.celery.leases import HELD, RETRY_DELAY_S

IS_LATE: Final = "z4_is_late"
"""The attribute of a request that is True if its outcome must not be stored."""

_log = logging.getLogger(__name__)


def is_late(task: Any, has_failed: Callable[[], bool], *, is_final: bool = True) -> bool:
    """Return True if z4 has ended the running attempt of the Celery task `task`.

    Args:
        has_failed: Returns True if the stored result is a failure or a revocation.
        is_final: False if the attempt reports only progress, which a final result can still replace.
    """
    request = task.request
    delivery = Delivery.find(request)
    if delivery is None:
        return False
    if request.get(IS_LATE):
        return True

    # Only a process that holds the lease knows about its extensions.
    lease = HELD.get(delivery.lease_token)
    may_be_lost = lease.is_lost if lease else time.monotonic() >= delivery.expires_s

    # If the lease may have ended, check once. `has_ended` remains None until z4 has responded.
    has_ended: bool | None = None
    if is_final and may_be_lost:
        with suppress(AccessDenied, NotFound, *TRANSIENT_ERRORS):
            has_ended = _has_ended(task.app, delivery)

    # Only the attempt after a redrive may replace a stored failure, so check until z4 responds.
    while has_ended is None and has_failed():
        try:
            has_ended = _has_ended(task.app, delivery)
        except NotFound:
            has_ended = True
        except AccessDenied:
            has_ended = False
        except TRANSIENT_ERRORS as error:
            _log.warning("cannot check whether the task %s was redriven: %s", request.id, error)
            time.sleep(RETRY_DELAY_S)

    if has_ended:
        _log.warning("Discarding the outcome of %s[%s], because z4 has ended it", task.name, request.id)
        setattr(request, IS_LATE, True)
    return bool(has_ended)


def _has_ended(app: Any, delivery: Delivery) -> bool:
    cluster = app.connection_for_read().transport.connect_to_cluster()
    with closing(cluster):
        task = cluster.get_task(delivery.namespace, delivery.task_id)
    if task.state not in ("scheduled", "leased"):
        return True

    endings = ("redriven", "lease_expired", "nacked", "released")
    return any(
        event.kind in endings and event.at.ToMicroseconds() > delivery.leased_at_us for event in task.events
    )
