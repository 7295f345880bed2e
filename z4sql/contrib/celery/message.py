"""Translates the outcome of a Celery task into the state of the corresponding z4 task."""

from __future__ import annotations

from typing import Any, Final

from celery.worker.state import revoked
from kombu.transport import virtual

from z4sql.contrib.celery.envelopes import Envelope
from z4sql.contrib.celery.leases import Cancel, Leases, Settlement
from z4sql.proto import z4_pb2 as pb

STARTED: Final = "started without acks_late"
"""The progress text that is stored when a task starts without ``acks_late``.

Such a task must not run again if its worker is lost.
"""
LEASE_TOKEN: Final = "z4_lease_token"  # noqa: S105
"""The key for the lease token in a kombu message dictionary. Broadcast messages have no lease token."""


class DeliveredMessage(virtual.Message):
    """A kombu message that reports its task's outcome to z4.

    A Celery ack does not imply success. Celery also acks failed tasks, and by default it acks a task before
    running it. The worker therefore records the outcome in `has_succeeded` and `failure`. An ack before the
    task runs only allows the channel to fetch another task.
    """

    def __init__(self, payload: Envelope, channel: Any, **kwargs: Any) -> None:
        super().__init__(payload, channel=channel, **kwargs)
        self.is_acked_early = False
        """True if Celery acks the task before running it. The lease then lasts until `finish` is called."""
        self.has_succeeded = False
        self.failure = ""
        """The error with which the task failed permanently, if any."""
        self._lease_token: int = payload.get(LEASE_TOKEN, 0)
        self._leases: Leases = channel.leases

    def on_start_without_late_ack(self) -> None:
        self.is_acked_early = True
        self._leases.settle(pb.Extension(lease_token=self._lease_token, progress=STARTED))

    def on_ack(self) -> None:
        if not self.is_acked_early:
            self.finish()

    def on_reject(self, requeue: bool) -> None:
        if requeue:
            self._leases.settle(
                pb.Nack(lease_token=self._lease_token, error=self.failure or "requeued", delay_ms=0)
            )
        else:
            self.failure = self.failure or "the consumer rejected the message; see its log"
            self.finish()

    def finish(self) -> None:
        """Report the task's outcome to z4, which ends the lease.

        The task is canceled if it was revoked in Celery and did not succeed. Otherwise it becomes dead if
        `failure` is set, and done if not.
        """
        settlement: Settlement = pb.Ack(lease_token=self._lease_token)
        if not self.has_succeeded and "task" in self.headers and self.headers.get("id") in revoked:
            settlement = Cancel(self._lease_token)
        elif self.failure:
            settlement = pb.Nack(lease_token=self._lease_token, error=self.failure, dead=True)
        self._leases.settle(settlement)
