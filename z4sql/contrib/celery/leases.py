"""Renews the leases of a kombu channel's tasks, and sends their acks and nacks in batches."""

from __future__ import annotations

import logging
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Final

from z4sql.client.errors import NotFound, PreconditionFailed, Z4Error
from z4sql.contrib.celery.cluster import Cluster, new_request_id
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

RETRY_DELAY_S: Final = 0.5
"""How long a background thread waits before retrying a failed request, in seconds."""
_LINGER_S: Final = 0.02
"""How long an ack or nack is delayed so that others can join the same request, in seconds.

The delay does not prevent the channel from fetching its next task.
"""
_MAX_BATCH: Final = 1_000
_EXTENSIONS_PER_LEASE: Final = 3
_INTERRUPTED: Final = "the worker disconnected while the task was running, so its outcome is unknown"

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Cancel:
    """A request to cancel a leased task.

    A worker sends it after discarding a task that was revoked in Celery.
    """

    lease_token: int


Settlement = pb.Ack | pb.Nack | pb.Extension | Cancel


class Leases:
    """Tracks the task leases of one kombu channel. This class is thread-safe.

    A background thread renews each lease until the cluster confirms the task's ack, nack or cancellation.
    """

    def __init__(self, cluster: Cluster, duration_s: float) -> None:
        self.duration_ms = int(duration_s * 1000)
        self._cluster = cluster
        self._extension_interval_s = duration_s / _EXTENSIONS_PER_LEASE
        self._changed = threading.Condition()
        self._tasks: dict[int, tuple[str, str]] = {}
        """The namespace and the task ID by lease token."""
        self._unsent: dict[int, Settlement] = {}
        self._started: set[int] = set()
        """The lease tokens of tasks that started without ``acks_late``. These tasks must not run again."""
        self._thread: threading.Thread | None = None
        self._is_closed = False

    def list_tokens(self) -> list[int]:
        with self._changed:
            return list(self._tasks)

    def hold(self, delivery: pb.Delivery) -> None:
        """Start renewing the lease of `delivery`. Renewal stops when the task is acked, nacked or
        canceled.
        """
        with self._changed:
            self._tasks[delivery.lease_token] = delivery.task.namespace, delivery.task.id
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="z4 leases", daemon=True)
                self._thread.start()

    def settle(self, settlement: Settlement) -> None:
        """Queue an ack, nack, cancellation or lease extension for the background thread to send.

        Do nothing if the lease has ended, or if an ack, nack or cancellation is already queued for it.
        """
        with self._changed:
            token = settlement.lease_token
            if token in self._tasks and isinstance(self._unsent.get(token), pb.Extension | None):
                if not self._unsent:
                    self._changed.notify()
                self._unsent[token] = settlement
                if isinstance(settlement, pb.Extension):
                    self._started.add(token)

    def close(self) -> None:
        """Give up all remaining leases, and wait until the cluster has been notified or a request has failed.

        Tasks that started without ``acks_late`` become dead. Other unfinished tasks are released for
        redelivery.
        """
        with self._changed:
            for token in self._started:
                self.settle(pb.Nack(lease_token=token, error=_INTERRUPTED, dead=True))
            for token in self._tasks:
                self.settle(pb.Nack(lease_token=token, release=True))
            self._is_closed = True
            self._changed.notify()
        if self._thread is not None:
            self._thread.join()

    def _run(self) -> None:
        extend_at_s = time.monotonic() + self._extension_interval_s
        while self._unsent or not self._is_closed:
            with self._changed:
                self._changed.wait_for(
                    lambda: self._unsent or self._is_closed, extend_at_s - time.monotonic()
                )
                if time.monotonic() >= extend_at_s:
                    extend_at_s = time.monotonic() + self._extension_interval_s
                    for token in self._tasks:
                        self._unsent.setdefault(token, pb.Extension(lease_token=token))
                if len(self._unsent) < _MAX_BATCH:
                    self._changed.wait_for(lambda: self._is_closed, _LINGER_S)
                batch = dict(islice(self._unsent.items(), _MAX_BATCH))
            try:
                ended = self._send(batch)
            except Z4Error as error:
                _log.warning("cannot settle or extend %d leases: %s", len(batch), error)
                if self._is_closed:
                    return
                time.sleep(RETRY_DELAY_S)
                continue
            with self._changed:
                for token, settlement in batch.items():
                    if token in ended:
                        del self._tasks[token]
                        self._started.discard(token)
                    if token in ended or self._unsent[token] is settlement:
                        del self._unsent[token]

    def _send(self, batch: dict[int, Settlement]) -> set[int]:
        """Send the acks, nacks, cancellations and extensions in `batch`. Return the tokens of ended
        leases.
        """
        request = pb.SettleRequest(namespaces={self._tasks[token][0] for token in batch})
        for token, settlement in batch.items():
            if isinstance(settlement, pb.Ack):
                request.acks.append(settlement)
            elif isinstance(settlement, pb.Nack):
                request.nacks.append(settlement)
            elif isinstance(settlement, pb.Extension):
                request.extensions.append(settlement)
            else:
                self._cancel(*self._tasks[token])
        ended = {token for token, settlement in batch.items() if not isinstance(settlement, pb.Extension)}
        if request.acks or request.nacks or request.extensions:
            for result in self._cluster.call(Rpc.SETTLE, request, pb.SettleResponse).settled:
                if result.status:
                    _log.warning(
                        "lost the lease of task %s: %s", self._tasks[result.lease_token][1], result.message
                    )
                    ended.add(result.lease_token)
        return ended

    def _cancel(self, namespace: str, task_id: str) -> None:
        request = pb.ChangeTaskRequest(request_id=new_request_id(), namespace=namespace, task_id=task_id)
        request.cancel.SetInParent()
        with suppress(NotFound, PreconditionFailed):
            self._cluster.call(Rpc.CHANGE_TASK, request, pb.ChangeTaskResponse)
