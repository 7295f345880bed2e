"""Translates the outcome of a Celery task into the state of the corresponding z4 task."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any, Final

from celery.worker.state import revoked
from kombu.transport import virtual

from z4sql.contrib.celery.backend import DROPPED
from z4sql.contrib.celery.envelopes import Envelope, has_expired
from z4sql.contrib.celery.failures import Failure
from z4sql.contrib.celery.leases import Cancel, Lease, Leases, Settlement
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.failures import CELERY_RETRIED, ErrorKind, classify_error

LEASE: Final = "z4_lease"
"""The key for the `Lease` in a kombu message dictionary. Broadcast messages have none."""
REVOKED: Final = "TaskRevokedError: "
DISCARDED: Final = " (no result from Celery)"
"""The end of an exception for which Celery has stored no result. Workers of release 0.5.0 rely on it."""
_EXCEPTION: Final = re.compile(r"(?!requeued$|Reject\b)\w+(: |$)")
"""Matches an error that Celery reports itself. The errors of z4 and of this package are sentences."""


def needs_result(task: pb.Task) -> bool:
    """Return True if `task` has ended, and Celery has not stored its result and failed its canvas."""
    kind, events = (
        classify_error(task.last_error, task.error_kind),
        [event.kind for event in task.events[-2:]],
    )
    if "task" not in task.metadata:
        return False
    if task.state == "done":
        return classify_error(task.result.decode(errors="replace")) is ErrorKind.CELERY_DROPPED
    if task.state == "dead":
        return kind is not ErrorKind.CELERY_RECORDED
    is_retried = kind is ErrorKind.CELERY_RETRIED and events == ["nacked", "canceled"]
    return task.state in ("canceled", "expired") and not is_retried


def read_worker_revocation(task: pb.Task) -> str:
    """Return Celery's reason if a worker has revoked `task`, or else an empty string."""
    kinds = [event.kind for event in task.events[-2:]]
    if classify_error(task.last_error, task.error_kind) is ErrorKind.CELERY_REVOKED and kinds == [
        "nacked",
        "canceled",
    ]:
        return task.last_error.removeprefix(REVOKED).partition(" ")[0]
    return ""


def _mark_as_discarded(failure: Failure) -> Failure:
    return failure._replace(error=failure.error + DISCARDED) if _EXCEPTION.match(failure.error) else failure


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
        self.is_recorded = False
        """True if Celery has stored `failure` as the result, and has failed the task's canvas."""
        self.is_dropped = False
        """True if Celery has called the errbacks, but could not store `failure` for lack of space."""
        self.is_expected = False
        """True if the task lists the class of `failure` in ``throws``."""
        self.is_retried = False
        """True if Celery has sent a retry after `failure`."""
        self.revocation = ""
        """The reason why Celery has revoked the task."""
        self._leases: Leases = channel.leases
        self._holds, self._is_finished = 0, False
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
            failure = _mark_as_discarded(self.failure or Failure("requeued"))
            self._leases.settle(failure.build_nack(self.lease.token, delay_ms=0))
            return
        failure = Failure("the consumer rejected the message; see its log")
        if "task" in self.headers and not self.is_received:
            error = (
                f"the worker has not registered the task {self.headers['task']!r}, or the message is invalid"
            )
            failure = Failure(error).mark(ErrorKind.CELERY_UNREGISTERED)
        self.failure = self.failure or failure
        self.finish()

    def release(self) -> None:
        """Return the task to z4, without using up an attempt."""
        self._leases.settle(pb.Nack(lease_token=self.lease.token, release=True))

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Postpone `finish` while Celery stores an outcome, because it acks first and may then fail."""
        self._holds += 1
        try:
            yield
        except BaseException:
            self.is_recorded = False
            raise
        finally:
            self._holds -= 1
            if self._is_finished:
                self.finish()

    def finish(self) -> None:
        """Report the task's outcome to z4, which ends the lease.

        The task is canceled if Celery has revoked it or replaced it with a retry. Otherwise it becomes dead
        if `failure` is set and unexpected, and done if not.
        """
        self._is_finished = True
        if self._holds:
            return
        token, headers, revocation = self.lease.token, self.headers, self.revocation
        # Celery discards a task before it announces the request if the task is already revoked.
        if not self.is_received and "task" in headers and headers.get("id") in revoked:
            revocation = "revoked"
        if revocation and has_expired(headers, datetime.now(UTC)) and self.lease.started_s is None:
            revocation = f"expired at {headers['expires']}"
        settlement: Settlement = pb.Ack(lease_token=token)
        if revocation:
            settlement = Cancel(
                token,
                Failure(REVOKED + revocation).mark(ErrorKind.CELERY_REVOKED),
                revoked_id=str(headers.get("id")),
            )
        elif self.failure is not None:
            failure = self.failure
            if self.is_retried:
                failure = failure.mark(ErrorKind.CELERY_RETRIED, CELERY_RETRIED)
            elif self.is_dropped and self.is_recorded:
                failure = failure.mark(ErrorKind.CELERY_DROPPED, DROPPED)
            elif self.is_recorded:
                failure = failure.mark(ErrorKind.CELERY_RECORDED)
            if self.is_expected and self.is_recorded:
                note = failure.error.encode() if self.is_dropped else b""
                settlement = pb.Ack(lease_token=token, error=failure.error, result=note)
            elif self.is_retried:
                settlement = Cancel(token, failure)
            else:
                failure = failure if self.is_recorded else _mark_as_discarded(failure)
                settlement = failure.build_nack(token, dead=True)
        self._leases.settle(settlement)
