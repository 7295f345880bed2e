"""Finds the tasks that have ended in z4 without a result in Celery, and reports them.

Workers follow each namespace's finished tasks in the order in which they finished. A key holds the position,
so a task that ends while no worker runs is reported later, and a lock lets one worker read at a time.
The cluster does not delete a Celery task until a worker has confirmed a position after its end.
"""

import logging
import math
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from google.protobuf.empty_pb2 import Empty
from kombu.exceptions import OperationalError

from z4sql.client.errors import NotFound, PreconditionFailed, QuotaExceeded
from z4sql.contrib.celery.cluster import TRANSIENT_ERRORS, Cluster
from z4sql.contrib.celery.final_results import FinalResult
from z4sql.contrib.celery.leases import Leases
from z4sql.contrib.celery.message import needs_result
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

_POSITION: Final = "kombu/endings/"
_LOCK: Final = "kombu/cancellations/lock/"
_LOCK_MS: Final = 60_000
_LOCK_RENEWAL_S: Final = 10.0
_PAUSE_MS: Final = 1_000
"""How long the lock remains after a pass, so that the load does not grow with the number of workers."""
_MAX_INITIAL_ERRBACK_AGE: Final = timedelta(days=1)
"""The first pass over a namespace calls no errbacks of older tasks, which users have probably dealt with."""
_IDLE_CHECKS_PER_ROUND: Final = 3
_MAX_ROUNDS_PER_CYCLE: Final = 20
"""The number of rounds within which every idle namespace is checked, even if that needs more per round."""

_log = logging.getLogger(__name__)


class EndingMonitor:
    """Gives a final result to the Celery tasks of `app` that z4 has ended."""

    def __init__(self, app: Any) -> None:
        self._app = app
        self._reported: set[tuple[str, int]] = set()
        """The IDs and the times of the reports since a position was stored. An error must not repeat them."""
        self._renewed_s = 0.0
        self._confirmed: set[str] = set()
        """The namespaces for which the cluster has accepted a position from this worker."""
        self._active: set[str] = set()
        """The namespaces in which the last check has found finished tasks."""
        self._idle_positions: dict[str, bytes] = {}
        """The stored position of each namespace in which the last check has found none."""
        self._round_count = 0
        self._checked_round: dict[str, int] = {}

    def report_deleted(self, cluster: Cluster, leases: Leases) -> None:
        """Report the tasks that were deleted while this worker held them. z4 has no copy of them."""
        while leases.deleted:
            # The task is removed only after its report, which may fail.
            task = leases.deleted[0]
            self._report(cluster, task, calls_errbacks=True)
            leases.deleted.popleft()

    def check_round(self, cluster: Cluster, namespaces: Sequence[str]) -> None:
        """Check the active ones among `namespaces`, and the few idle ones that have waited longest."""
        self._round_count += 1
        active = [namespace for namespace in namespaces if namespace in self._active]
        idle = [namespace for namespace in namespaces if namespace not in self._active]
        idle.sort(key=lambda namespace: self._checked_round.get(namespace, 0))
        idle_count = max(_IDLE_CHECKS_PER_ROUND, math.ceil(len(namespaces) / _MAX_ROUNDS_PER_CYCLE))

        for namespace in active + idle[:idle_count]:
            self._checked_round[namespace] = self._round_count
            self.check(cluster, namespace)

    def _has_new_endings(self, cluster: Cluster, namespace: str) -> bool:
        """Return True if a task has finished after the stored position. An idle namespace needs one call."""
        # Positions only advance, so no task after an earlier position means none after the current one.
        known_position = self._idle_positions.get(namespace)
        if known_position is not None and not _has_tasks_after(cluster, namespace, known_position):
            return False

        position = _read_position(cluster, namespace)
        if position and namespace not in self._confirmed:
            self._confirm(cluster, namespace, position)  # It may be from before the cluster's upgrade.

        if _has_tasks_after(cluster, namespace, position):
            self._idle_positions.pop(namespace, None)
            return True
        self._idle_positions[namespace] = position
        return False

    def check(self, cluster: Cluster, namespace: str) -> None:
        """Report the tasks that have ended in `namespace`, unless another worker is doing so."""
        if not self._has_new_endings(cluster, namespace):
            self._active.discard(namespace)
            return
        self._active.add(namespace)

        # A failed write would also be a log entry.
        if cluster.read_key(_LOCK + namespace) is not None:
            return

        try:
            cluster.set_key(_LOCK + namespace, b"", _LOCK_MS, expected_version=0)
        except PreconditionFailed:
            return  # Another worker has taken the lock.

        self._renewed_s = time.monotonic()
        try:
            self._catch_up(cluster, namespace)
        finally:
            cluster.set_key(_LOCK + namespace, b"", _PAUSE_MS)

    def _catch_up(self, cluster: Cluster, namespace: str) -> None:
        """Report the tasks after the stored position, page by page. The caller holds the lock."""
        page = pb.ReadFinishedResponse(after=_read_position(cluster, namespace))
        is_first_pass = not page.after
        errbacks_since = datetime.now(UTC) - _MAX_INITIAL_ERRBACK_AGE if is_first_pass else None

        while not page.is_end:
            start = page.after
            page = _read_page(cluster, namespace, start, 1_000)
            if not start:
                # Reserve the position's space. Without a position, the next worker would repeat the errbacks.
                cluster.set_key(_POSITION + namespace, bytes(len(page.after)))

            for index, task in enumerate(page.tasks):
                if not needs_result(task):
                    continue

                finished_at = task.finished_at.ToDatetime(UTC)
                self._renew_lock(cluster, namespace)
                calls_errbacks = errbacks_since is None or finished_at > errbacks_since
                try:
                    self._report_unless_redriven(cluster, task, calls_errbacks=calls_errbacks)
                except QuotaExceeded:
                    if calls_errbacks:
                        self._advance(cluster, namespace, start, reported=page.tasks[:index])
                    raise

            self._renew_lock(cluster, namespace)
            if page.tasks:
                self._confirm(cluster, namespace, page.after)
            cluster.set_key(_POSITION + namespace, page.after)
            self._reported.clear()

    def _advance(self, cluster: Cluster, namespace: str, start: bytes, reported: list[pb.Task]) -> None:
        """Store the position after a part of a page, because any worker may continue once there is space."""
        if not reported:
            return

        # Only a page has a position, so read a page that ends with the last reported task.
        page = _read_page(cluster, namespace, start, len(reported))
        if list(page.tasks) == reported:
            self._confirm(cluster, namespace, page.after)
            cluster.set_key(_POSITION + namespace, page.after)

    def _confirm(self, cluster: Cluster, namespace: str, position: bytes) -> None:
        request = pb.ConfirmFinishedRequest(namespace=namespace, after=position)
        cluster.call(Rpc.CONFIRM_FINISHED, request, Empty)
        self._confirmed.add(namespace)

    def _renew_lock(self, cluster: Cluster, namespace: str) -> None:
        if time.monotonic() - self._renewed_s > _LOCK_RENEWAL_S:
            cluster.set_key(_LOCK + namespace, b"", _LOCK_MS)
            self._renewed_s = time.monotonic()

    def _report_unless_redriven(self, cluster: Cluster, task: pb.Task, *, calls_errbacks: bool) -> None:
        # The task may have changed since its page was read.
        with suppress(NotFound):
            task = cluster.get_task(task.namespace, task.id)
        if not needs_result(task):
            return

        ending = (task.id, task.finished_at.ToMicroseconds())
        if ending not in self._reported:
            self._report(cluster, task, calls_errbacks=calls_errbacks)
            self._reported.add(ending)

    def _report(self, cluster: Cluster, task: pb.Task, *, calls_errbacks: bool) -> None:
        result = None
        try:
            result = FinalResult.read(self._app, cluster, task)
            if result is not None:
                result.store(cluster, calls_errbacks=calls_errbacks)
        except (OperationalError, *TRANSIENT_ERRORS):
            raise
        except Exception as error:
            if result is not None and result.is_outage(error):
                raise
            # One bad message must not block the reports of all later ones.
            _log.exception("cannot store the result of the %s task %s", task.state, task.id)


def _read_position(cluster: Cluster, namespace: str) -> bytes:
    """Return the stored position, or an empty one. A value of only null bytes reserves the space."""
    key = cluster.read_key(_POSITION + namespace)
    if key is None or not any(key.value):
        return b""
    return key.value


def _has_tasks_after(cluster: Cluster, namespace: str, position: bytes) -> bool:
    # The position must also pass the tasks that need no report, or each check would examine them again.
    return bool(_read_page(cluster, namespace, position, 1, may_omit=False).tasks)


def _read_page(
    cluster: Cluster, namespace: str, after: bytes, size: int, *, may_omit: bool = True
) -> pb.ReadFinishedResponse:
    request = pb.ReadFinishedRequest(
        namespace=namespace, after=after, page_size=size, may_omit_plain_done=may_omit
    )
    try:
        return cluster.call(Rpc.READ_FINISHED, request, pb.ReadFinishedResponse)
    except NotFound:
        return pb.ReadFinishedResponse(after=after, is_end=True)
