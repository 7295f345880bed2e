"""Translates the outcome of a Celery task into the state of the corresponding z4 task."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any, Final

from celery.worker.state import revoked
from kombu.transport import virtual

from z4sql.contrib.celery.envelopes import Envelope, has_expired
from z4sql.contrib.celery.failures import Failure
from z4sql.contrib.celery.leases import Cancel, Lease, Leases, Settlement
from z4sql.proto import z4_pb2 as pb

LEASE: Final = "z4_lease"
"""The key for the `Lease` in a kombu message dictionary. Broadcast messages have none."""
_REVOKED: Final = "TaskRevokedError: "
_RETRIED: Final = " (retried as a new task)"


def is_canceled_by_worker(task: pb.Task) -> bool:
    """Return True if `DeliveredMessage.finish` has canceled `task`, so that Celery knows its outcome."""
    has_reason = task.last_error.startswith(_REVOKED) or task.last_error.endswith(_RETRIED)
    return has_reason and [event.kind for event in task.events[-2:]] == ["nacked", "canceled"]


class DeliveredMessage(virtual.Message):
    """A kombu message that reports its task's outcome to z4.

    A Celery ack does not imply success. Celery also acks failed tasks, and by default it acks a task before
    running it. The worker therefore records the outcome in the attributes. An ack before the task runs only
    allows the channel to fetch another task.
    """

    def __init__(self, payload: Envelope, channel: Any, **kwargs: Any) -> None:
        super().__init__(payload, channel=channel, **kwargs)
        self.lease: Lease = payload.get(LEASE) or Lease(0, "", "", float("inf"))
        self.is_received = False
        """True if a Celery worker has turned the message into a request, and will record its outcome."""
        self.failure: Failure | None = None
        self.is_retried = False
        """True if Celery has sent a retry after `failure`."""
        self.revocation = ""
        """The reason why Celery has revoked the task."""
        self._leases: Leases = channel.leases
        if self.errors:
            self.failure = Failure.describe(self.errors[0][1])

    def decode(self) -> Any:
        try:
            return super().decode()
        except Exception as error:
            # Celery acks a message that it cannot decode.
            if "task" in self.headers:
                self.failure = Failure.describe(error)
            raise

    def on_start(self, *, is_acked_early: bool) -> None:
        """Report the start. If Celery acks the task early, the lease lasts until `finish` is called."""
        self._leases.start(self.lease, is_last_run=is_acked_early)
        self.channel.wake_prefetcher()

    def on_ack(self) -> None:
        if not self.lease.is_last_run:
            self.finish()

    def on_reject(self, requeue: bool) -> None:
        if requeue:
            self._leases.settle(
                (self.failure or Failure("requeued")).build_nack(self.lease.token, delay_ms=0)
            )
            return
        error = "the consumer rejected the message; see its log"
        if "task" in self.headers and not self.is_received:
            error = (
                f"the worker has not registered the task {self.headers['task']!r}, or the message is invalid"
            )
        self.failure = self.failure or Failure(error)
        self.finish()

    def release(self) -> None:
        """Return the task to z4, without using up an attempt."""
        self._leases.settle(pb.Nack(lease_token=self.lease.token, release=True))

    def finish(self) -> None:
        """Report the task's outcome to z4, which ends the lease.

        The task is canceled if Celery has revoked it or replaced it with a retry. Otherwise it becomes dead
        if `failure` is set, and done if not.
        """
        token, headers, revocation = self.lease.token, self.headers, self.revocation
        # Celery discards a task before it announces the request if the task is already revoked.
        if not self.is_received and "task" in headers and headers.get("id") in revoked:
            revocation = "revoked"
        if revocation and has_expired(headers, datetime.now(UTC)) and self.lease.started_s is None:
            revocation = f"expired at {headers['expires']}"
        settlement: Settlement = pb.Ack(lease_token=token)
        if revocation:
            settlement = Cancel(token, Failure(_REVOKED + revocation), revoked_id=str(headers.get("id")))
        elif self.failure is not None:
            if self.is_retried:
                settlement = Cancel(token, self.failure._replace(error=self.failure.error + _RETRIED))
            else:
                settlement = self.failure.build_nack(token, dead=True)
        self._leases.settle(settlement)
