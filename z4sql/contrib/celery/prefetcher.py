"""Leases tasks in the background until a kombu channel reaches its prefetch limit."""

from __future__ import annotations

import logging
import os
import socket
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, Protocol

from z4sql.client.errors import Z4Error
from z4sql.contrib.celery.cluster import Cluster
from z4sql.contrib.celery.leases import RETRY_DELAY_S, Leases
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

MAX_TASKS: Final = 100
"""The maximum number of tasks in one Lease call."""
_WAIT_S: Final = 5.0
_TIMEOUT_S: Final = 3.0
"""How long to wait for a Lease response in addition to `_WAIT_S`, in seconds."""

_log = logging.getLogger(__name__)


class Receiver(Protocol):
    """The interface of the kombu channel that receives a prefetcher's tasks."""

    cluster: Cluster
    leases: Leases
    slots_changed: threading.Condition
    """The lock for `count_free_slots` and `receive`. It is notified when the channel can accept more
    tasks.
    """

    def count_free_slots(self) -> int: ...

    def receive(self, deliveries: Sequence[pb.Delivery]) -> None: ...


class Prefetcher:
    """Leases tasks from `namespaces` in a background thread, and passes them to `receiver`.

    The thread starts immediately. All its requests belong to one consumer session, and each request lists the
    leases that the receiver holds. If a response is lost, the server can therefore release the tasks that
    never arrived.

    The namespaces are fixed, because removing one from a session would lose the leases of its running tasks.
    Create a new prefetcher to consume different queues.
    """

    def __init__(self, receiver: Receiver, namespaces: Sequence[str]) -> None:
        self._receiver = receiver
        self._namespaces = namespaces
        self._session = os.urandom(16)
        self._name = f"celery-{socket.gethostname()}-{os.getpid()}"
        self._calls = 0
        self._stopped = threading.Event()
        threading.Thread(target=self._run, name="z4 prefetcher", daemon=True).start()

    def stop(self) -> None:
        """Stop leasing tasks, and interrupt any pending Lease request.

        The server releases any tasks that it leased for that request.
        """
        with self._receiver.slots_changed:
            self._stopped.set()
            self._receiver.slots_changed.notify_all()
            request = self._build_request(0)
        # If this request fails, the leases of the undelivered tasks expire instead.
        with suppress(Z4Error):
            self._call(request, 0.0)

    def _run(self) -> None:
        receiver = self._receiver
        while True:
            with receiver.slots_changed:
                receiver.slots_changed.wait_for(
                    lambda: self._stopped.is_set() or receiver.count_free_slots() > 0
                )
                if self._stopped.is_set():
                    return
                request = self._build_request(min(max(receiver.count_free_slots(), 1), MAX_TASKS))
            try:
                deliveries = self._call(request, _WAIT_S)
            except Z4Error as error:
                if not self._stopped.wait(RETRY_DELAY_S):
                    _log.warning("cannot lease tasks from %s: %s", ", ".join(self._namespaces), error)
                continue
            with receiver.slots_changed:
                if not self._stopped.is_set():
                    receiver.receive(deliveries)

    def _build_request(self, max_tasks: int) -> pb.LeaseRequest:
        self._calls += 1
        return pb.LeaseRequest(
            namespaces=self._namespaces,
            consumer=self._name,
            lease_ms=self._receiver.leases.duration_ms,
            max_tasks=max_tasks,
            session=self._session,
            session_call=self._calls,
            held=self._receiver.leases.list_tokens(),
        )

    def _call(self, request: pb.LeaseRequest, wait_s: float) -> Sequence[pb.Delivery]:
        request.wait_ms = int(wait_s * 1000)
        # A call that may have reached the leader is not resent, because each call needs a new number.
        return self._receiver.cluster.connection.call(
            Rpc.LEASE, request, pb.LeaseResponse, _TIMEOUT_S, is_long_running=True, wait_s=wait_s
        ).deliveries
