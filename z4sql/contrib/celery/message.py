"""Translates the outcome of a Celery task into the state of the corresponding z4 task."""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from enum import Enum, auto
from typing import Any, Final

from celery.worker.state import revoked
from kombu.transport import virtual

from z4sql.contrib.celery.backend import DROPPED
from z4sql.contrib.celery.envelopes import Envelope, has_expired
from z4sql.contrib.celery.failures import Failure
from z4sql.contrib.celery.leases import Cancel, Lease, Leases, Settlement
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.failures import CELERY_RETRIED, ErrorKind, ReasonKind, classify

LEASE: Final = "z4_lease"
"""The key for the `Lease` in a kombu message dictionary. Broadcast messages have none."""
REVOKED: Final = "TaskRevokedError: "
DISCARDED: Final = " (no result from Celery)"
"""The end of an exception for which Celery has stored no result."""
DROPPED_KINDS: Final = (
    ErrorKind.CELERY_DROPPED,
    ErrorKind.CELERY_LOST_DROPPED,
    ErrorKind.CELERY_SUCCESS_DROPPED,
)
_REVOKED_KINDS: Final = (ErrorKind.CELERY_REVOKED, ErrorKind.CELERY_EXPIRED)


def read_ending(task: pb.Task) -> tuple[ErrorKind, str]:
    """Return the kind and the text of the last error of `task`, or of the note with which it is done."""
    if task.state == "done":
        text = task.result.decode(errors="replace")
        kind = next((event.cause for event in task.events if event.kind == "acked"), "")
    else:
        text = task.last_error
        kind = task.error_kind
    return classify(ErrorKind, text, kind), text


def needs_result(task: pb.Task) -> bool:
    """Return True if `task` has ended, and Celery has not stored its result and failed its canvas."""
    kind, _ = read_ending(task)
    if "task" not in task.metadata:
        return False
    if task.state == "done":
        return kind in DROPPED_KINDS
    if task.state == "dead":
        return kind is not ErrorKind.CELERY_RECORDED
    if task.state not in ("canceled", "expired"):
        return False

    # If a retry has replaced the task, that retry gets the result.
    is_retried = kind is ErrorKind.CELERY_RETRIED and _is_canceled_by_worker(task)
    # z4 itself cancels a task if its worker is lost after it has sent the retry, and an attempt does if its
    # retry does not fit into the task.
    causes = (ReasonKind.REPLACED, ReasonKind.CELERY_RETRY)
    is_replaced = bool(task.events) and task.events[-1].cause in causes
    return not (is_retried or is_replaced)


def read_worker_revocation(task: pb.Task) -> str:
    """Return Celery's reason if a worker has revoked `task`, or else an empty string."""
    kind, text = read_ending(task)
    if kind not in _REVOKED_KINDS or not _is_canceled_by_worker(task):
        return ""

    # The reason is the first word, as in "TaskRevokedError: expired at ...".
    reason, _, _ = text.removeprefix(REVOKED).partition(" ")
    return reason


def _is_canceled_by_worker(task: pb.Task) -> bool:
    """Return True if the history of `task` ends with the nack and the cancellation of a `Cancel`."""
    return [event.kind for event in task.events[-2:]] == ["nacked", "canceled"]


def _mark_as_discarded(failure: Failure) -> Failure:
    """Add `DISCARDED` if a reader that lacks the error's kind would assume that Celery has stored it."""
    is_ambiguous = classify(ErrorKind, failure.error) in (ErrorKind.CELERY_RECORDED, *_REVOKED_KINDS)
    return failure._replace(error=failure.error + DISCARDED) if is_ambiguous else failure


class Storage(Enum):
    """What Celery has done to store the failure of a task."""

    NONE = auto()
    """Celery has not stored the failure."""
    RECORDED = auto()
    """Celery has stored the failure as the result, and has failed the task's canvas."""
    DROPPED = auto()
    """Celery has called the errbacks, but could not store the failure for lack of space."""


class DeliveredMessage(virtual.Message):
    """A kombu message that reports its task's outcome to z4.

    A Celery ack does not imply success. Celery also acks failed tasks, and by default it acks a task before
    running it. The worker therefore records the outcome in the attributes. An ack before the task runs only
    allows the channel to fetch another task.

    Only these methods change the `Storage` of a failure, which is independent of whether the failure is
    expected or retried::

        any      -> any      record_failure
        RECORDED -> DROPPED  mark_dropped
        any      -> NONE     recording, if Celery raises an exception
    """

    def __init__(self, payload: Envelope, channel: Any, **kwargs: Any) -> None:
        super().__init__(payload, channel=channel, **kwargs)
        self.lease: Lease = payload.get(LEASE) or Lease(0, "", "", float("inf"))
        self.is_received = False
        """True if a Celery worker has turned the message into a request, and will record its outcome."""
        self.failure: Failure | None = None
        self._storage = Storage.NONE
        self.is_expected = False
        """True if the task lists the class of `failure` in ``throws``."""
        self.is_retried = False
        """True if Celery has sent a retry after `failure`."""
        self.revocation = ""
        """The reason why Celery has revoked the task."""
        self._leases: Leases = channel.leases
        self._holds = 0
        """The number of `recording` blocks that are postponing `finish`."""
        self._is_finish_requested = False
        """True once `finish` has been called, even if it was postponed."""

        if self.errors:
            _, error, _ = self.errors[0]  # kombu stores the value of `sys.exc_info`.
            self.failure = Failure.describe(error)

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
        self.channel.refill()

    def on_ack(self) -> None:
        if not self.lease.is_last_run:
            self.finish()

    def on_reject(self, requeue: bool) -> None:
        if requeue:
            failure = _mark_as_discarded(self.failure or Failure("requeued"))
            self._leases.settle(failure.build_nack(self.lease.token, delay_ms=0))
            return

        if "task" in self.headers and not self.is_received:
            error = (
                f"the worker has not registered the task {self.headers['task']!r}, or the message is invalid"
            )
            failure = Failure(error).mark(ErrorKind.CELERY_UNREGISTERED)
        else:
            failure = Failure("the consumer rejected the message; see its log")

        if self.failure is None:
            self.failure = failure
        self.finish()

    def release(self) -> None:
        """Return the task to z4, without using up an attempt."""
        self._leases.settle(pb.Nack(lease_token=self.lease.token, release=True))

    def report_log(self, log: str) -> None:
        """Send the log of a task whose lease was revoked. z4 stores it if the attempt has timed out."""
        self._leases.settle(pb.Extension(lease_token=self.lease.token, log=log))

    def record_failure(self, failure: Failure, storage: Storage) -> None:
        """Record a failure that Celery is handling, and what Celery has done or will do to store it."""
        self.failure = failure
        self._storage = storage

    def mark_dropped(self) -> None:
        """Record that the result backend had no space for the outcome that Celery has tried to store."""
        if self._storage is Storage.RECORDED:
            self._storage = Storage.DROPPED

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Postpone `finish` while Celery stores an outcome, because it acks first and may then fail."""
        self._holds += 1
        try:
            yield
        except BaseException:
            self._storage = Storage.NONE
            raise
        finally:
            self._holds -= 1
            if self._is_finish_requested:
                self.finish()

    def finish(self) -> None:
        """Report the task's outcome to z4, which ends the lease.

        The task is canceled if Celery has revoked it or replaced it with a retry. Otherwise it becomes dead
        if `failure` is set and unexpected, and done if not.
        """
        self._is_finish_requested = True
        if self._holds:
            return

        revocation = self.revocation
        # Celery discards a task before it announces the request if the task is already revoked.
        if not self.is_received and "task" in self.headers and self.headers.get("id") in revoked:
            revocation = "revoked"

        if revocation:
            self._leases.settle(self._build_cancel(revocation))
        elif self.failure is not None:
            self._leases.settle(self._build_failure_settlement(self.failure))
        else:
            self._leases.settle(pb.Ack(lease_token=self.lease.token))

    def _build_cancel(self, revocation: str) -> Cancel:
        """Return the cancellation of a task that Celery has revoked, possibly because it has expired."""
        headers = self.headers
        if has_expired(headers, datetime.now(UTC)) and self.lease.started_s is None:
            failure = Failure(f"{REVOKED}expired at {headers['expires']}").mark(ErrorKind.CELERY_EXPIRED)
        else:
            failure = Failure(REVOKED + revocation).mark(ErrorKind.CELERY_REVOKED)
        return Cancel(self.lease.token, failure, revoked_id=str(headers.get("id")))

    def _build_failure_settlement(self, failure: Failure) -> Settlement:
        """Return an ack for an expected failure, a cancellation for a retried one, and otherwise a nack."""
        storage = self._storage

        # The kind tells `EndingMonitor` what Celery has already done about the failure.
        if self.is_retried:
            failure = failure.mark(ErrorKind.CELERY_RETRIED, CELERY_RETRIED)
        elif storage is Storage.DROPPED:
            is_lost = failure.report.error_kind == ErrorKind.WORKER_LOST
            kind = ErrorKind.CELERY_LOST_DROPPED if is_lost else ErrorKind.CELERY_DROPPED
            failure = failure.mark(kind, DROPPED)
        elif storage is Storage.RECORDED:
            failure = failure.mark(ErrorKind.CELERY_RECORDED)

        token = self.lease.token
        if self.is_expected and storage is not Storage.NONE:
            note = failure.error.encode() if storage is Storage.DROPPED else b""
            return pb.Ack(
                lease_token=token, error=failure.error, result=note, error_kind=failure.report.error_kind
            )
        if self.is_retried:
            return Cancel(token, failure)

        if storage is Storage.NONE:
            failure = _mark_as_discarded(failure)
        return failure.build_nack(token, dead=True)
