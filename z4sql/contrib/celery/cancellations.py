"""Tells Celery about tasks that were canceled in z4, so that their results and chords do not wait forever.

z4 sends no notice when a waiting task is canceled, so workers search for such tasks when a namespace's task
counts change. A key for each namespace holds the newest cancellation that has been reported, and a lock lets
one worker search at a time.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from celery import states
from celery.app.task import Context
from celery.backends.base import DisabledBackend
from celery.exceptions import TaskRevokedError
from celery.signals import task_revoked
from kombu.compression import decompress
from kombu.serialization import loads, prepare_accept_content

from z4sql.client.errors import NotFound, PreconditionFailed
from z4sql.contrib.celery import envelopes
from z4sql.contrib.celery.cluster import TRANSIENT_ERRORS, Cluster, new_request_id
from z4sql.contrib.celery.message import is_canceled_by_worker
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

_RECHECK_S: Final = 30.0
"""The interval between searches while only other counts change. A deletion can offset a cancellation."""
_IDLE_RATIO: Final = 20
"""A search reads the whole namespace, so the next one waits this many times as long as it took."""
_LOCK_MS: Final = 60_000
_SETTLING_TIME: Final = timedelta(seconds=1)
"""The age below which a cancellation is left to the next search, because an older one may be in flight."""
_REPORTS_PER_WRITE: Final = 100

_log = logging.getLogger(__name__)


class CancellationMonitor:
    """Marks the Celery tasks of `app` as revoked when they are canceled in z4."""

    def __init__(self, app: Any) -> None:
        self._app = app
        self._searched: dict[str, tuple[dict[str, int], float]] = {}
        """The task counts and the time of the last search, by namespace."""

    def check(self, cluster: Cluster, namespace: str) -> None:
        """Report the new cancellations in `namespace`, unless another worker is searching for them."""
        try:
            counts = dict(cluster.get_namespace(namespace).tasks)
        except NotFound:
            return
        previous, searched_s = self._searched.get(namespace, ({}, 0.0))
        if not counts.get("canceled"):
            self._searched.pop(namespace, None)
            return
        is_recent = time.monotonic() - searched_s < _RECHECK_S
        if counts == previous or (is_recent and counts["canceled"] == previous.get("canceled")):
            return
        lock = f"kombu/cancellations/lock/{namespace}"
        if _acquire(cluster, lock) and self._search(cluster, namespace, lock):
            self._searched[namespace] = counts, time.monotonic()

    def _search(self, cluster: Cluster, namespace: str, lock: str) -> bool:
        """Report the new cancellations, and return False if some were left to the next search."""
        key = f"kombu/cancellations/reported/{namespace}"
        stored = cluster.read_key(key)
        reported = stored.value.decode() if stored else ""
        now = cluster.call(Rpc.GET_CLUSTER_INFO, b"", pb.ClusterInfo).now.ToDatetime(UTC)
        started_s, horizon = time.monotonic(), _format_position(now - _SETTLING_TIME, "")
        found = sorted(
            (position, task.id)
            for task in _list_canceled(cluster, namespace)
            if (position := _format_position(task.finished_at.ToDatetime(UTC), task.id)) > reported
        )
        pause_ms = int(1000 * _IDLE_RATIO * (time.monotonic() - started_s)) + 1
        settled = [item for item in found if item[0] < horizon]
        for start in range(0, len(settled), _REPORTS_PER_WRITE):
            batch = settled[start : start + _REPORTS_PER_WRITE]
            cluster.set_key(lock, b"", _LOCK_MS)
            for _, task_id in batch:
                self._report(cluster, namespace, task_id)
            cluster.set_key(key, batch[-1][0].encode())
        cluster.set_key(lock, b"", pause_ms)
        return len(settled) == len(found)

    def _report(self, cluster: Cluster, namespace: str, task_id: str) -> None:
        try:
            task = cluster.get_task(namespace, task_id)
            if task.state == "canceled" and "task" in task.metadata and not is_canceled_by_worker(task):
                self._mark_as_revoked(envelopes.from_task(cluster, task))
        except NotFound:
            pass
        except Exception as error:
            if isinstance(error, TRANSIENT_ERRORS) or self._app.backend.exception_safe_to_retry(error):
                raise
            # One bad message must not block the reports of all later ones.
            _log.exception("cannot mark the canceled task %s as revoked", task_id)

    def _mark_as_revoked(self, envelope: envelopes.Envelope) -> None:
        headers, body, properties = envelope["headers"], envelope["body"], envelope["properties"]
        if "compression" in headers:
            body = decompress(body, headers["compression"])
        accept = prepare_accept_content(self._app.conf.accept_content)
        args, kwargs, canvas = loads(
            body, envelope["content-type"], envelope["content-encoding"], accept=accept
        )
        request = Context(headers | (canvas or {}), args=args, kwargs=kwargs)
        request.update(
            {name: properties.get(name) for name in ("reply_to", "correlation_id", "delivery_info")}
        )
        task = self._app.tasks.get(headers["task"])
        backend = task.backend if task is not None else self._app.backend
        if not isinstance(backend, DisabledBackend):
            # A pool that cannot stop a task has let it finish.
            if backend.persistent and backend.get_state(request.id) == states.SUCCESS:
                return
            # Unlike `mark_as_revoked`, this also ends the rest of a chain, for which a chord may be waiting.
            backend.mark_as_failure(
                request.id,
                TaskRevokedError("canceled in z4"),
                request=request,
                store_result=not request.ignore_result
                or getattr(task, "store_errors_even_if_ignored", False),
                call_errbacks=False,
                state=states.REVOKED,
            )
        _log.info("Task %s[%s] was canceled in z4", headers["task"], request.id)
        task_revoked.send(task, request=request, terminated=False, signum=None, expired=False)


def _acquire(cluster: Cluster, lock: str) -> bool:
    with suppress(PreconditionFailed):
        # A failed write would also be a log entry.
        if cluster.read_key(lock) is None:
            request = pb.SetKeyRequest(
                request_id=new_request_id(), key=cluster.prefix + lock, ttl_ms=_LOCK_MS, expected_version=0
            )
            cluster.call(Rpc.SET_KEY, request, pb.WriteKeysResponse)
            return True
    return False


def _list_canceled(cluster: Cluster, namespace: str) -> Iterator[pb.Task]:
    request = pb.ListTasksRequest(namespace=namespace, states=["canceled"], page_size=1_000)
    while True:
        page = cluster.call(Rpc.LIST_TASKS, request, pb.ListTasksResponse)
        yield from page.tasks
        if not page.next_page_token:
            return
        request.page_token = page.next_page_token


def _format_position(finished_at: datetime, task_id: str) -> str:
    """Return a string that sorts cancellations by time. A bulk change gives many tasks the same time."""
    return f"{finished_at.isoformat(timespec='microseconds')} {task_id}"
