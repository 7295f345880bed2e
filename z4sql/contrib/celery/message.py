"""A delivered message, and how its fate in Celery becomes the state of its task in z4."""

from __future__ import annotations

from typing import Any, Final

from celery.worker.state import revoked
from kombu.transport import virtual

from z4sql.contrib.celery.envelopes import Envelope
from z4sql.contrib.celery.leases import Cancel, Leases, Settlement
from z4sql.proto import z4_pb2 as pb

STARTED: Final = "started without acks_late"
"""The progress of a task that must not run again if its worker is lost."""
LEASE_TOKEN: Final = "z4_lease_token"  # noqa: S105
"""The entry of an envelope that holds its lease token. Messages of transient queues have none."""


class DeliveredMessage(virtual.Message):
    """A message that settles its lease.

    Celery acknowledges failed tasks too, and by default it acknowledges a task before running it. The worker
    therefore reports the outcome through the attributes, and an early ack only frees the prefetch slot.
    """

    def __init__(self, payload: Envelope, channel: Any, **kwargs: Any) -> None:
        super().__init__(payload, channel=channel, **kwargs)
        self.is_acked_early = False
        """True if the task starts with an ack, so that only `finish` ends its lease."""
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
        """End the task as canceled, dead or done."""
        settlement: Settlement = pb.Ack(lease_token=self._lease_token)
        if not self.has_succeeded and "task" in self.headers and self.headers.get("id") in revoked:
            settlement = Cancel(self._lease_token)
        elif self.failure:
            settlement = pb.Nack(lease_token=self._lease_token, error=self.failure, dead=True)
        self._leases.settle(settlement)
