"""Determines whether z4 has ended the attempt that this process is running.

A worker that is paused or cut off can finish a task long after the task has received a final result. The
process that runs the task therefore checks the task's state in z4, but only if it has a reason for doubt: its
lease may have ended, it has waited for the cluster, or the stored result is a failure. The attempt after a
redrive passes that check.
"""

import logging
import time
from collections.abc import Callable
from contextlib import closing
from typing import Any, Final

from z4sql.client.errors import AccessDenied, NotFound
from z4sql.contrib.celery.delivery import Delivery
from z4sql.contrib.celery.leases import HELD
from z4sql.contrib.celery.outages import HAS_WAITED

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

    # Only the attempt after a redrive may replace a stored failure. Reading it may wait for an outage.
    has_stored_failure = has_failed()

    # Only a process that holds the lease knows about its extensions.
    lease = HELD.get(delivery.lease_token)
    is_overdue = lease.is_lost if lease else time.monotonic() >= delivery.expires_s
    may_be_lost = is_overdue or request.get(HAS_WAITED)
    if not has_stored_failure and not (is_final and may_be_lost):
        return False

    try:
        has_ended = _has_ended(task.app, delivery)
    except NotFound:
        has_ended = has_stored_failure
    except AccessDenied:
        has_ended = False

    if has_ended:
        _log.warning("Discarding the outcome of %s[%s], because z4 has ended it", task.name, request.id)
        setattr(request, IS_LATE, True)
    return has_ended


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
