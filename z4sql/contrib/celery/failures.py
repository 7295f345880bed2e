"""Describes the failure of a Celery task in the process that runs it, which alone has the log.

The description reaches the worker's main process as an attribute of the ``ExceptionInfo`` that the pool
returns. If the task is terminated instead, the main process reads its log with `read_log`. A task that
succeeds without logging runs none of this code, and a producer does not import the worker's modules.
"""

from __future__ import annotations

import mmap
import sys
import traceback
from collections.abc import Sequence
from functools import cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakValueDictionary

from celery._state import get_current_worker_task  # noqa: PLC2701 - It has no public equivalent.
from celery.exceptions import TimeLimitExceeded, WorkerLostError
from celery.signals import task_failure, task_retry
from celery.utils.log import current_process_index

from z4sql.client.errors import format_error
from z4sql.contrib.celery.delivery import Delivery
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.failures import NO_REPORT, ErrorKind, FailureReport, report_interruption
from z4sql.proto.fields import MAX_LOG_BYTES

if TYPE_CHECKING:
    from z4sql.client.workers.attempt_logs import AttemptLog

FAILURE: Final = "z4_failure"
"""The attribute of a task's request or of an ``ExceptionInfo`` that holds the `Failure`."""
_LOG: Final = "z4_log"
_MAX_ERROR_BYTES: Final = 960
"""The maximum size of a reported error. z4 stores at most 1 KiB, which must include a note about a retry."""
_TAG_BYTES: Final = 9
_SLOT_BYTES: Final = _TAG_BYTES + MAX_LOG_BYTES
_SLOTS: Final = 1_024

_logs: WeakValueDictionary[int, AttemptLog] = WeakValueDictionary()
"""The logs of the tasks that run in this process, by lease token."""


class Failure(NamedTuple):
    """The error with which an attempt failed."""

    error: str
    report: FailureReport = NO_REPORT

    @classmethod
    def describe(cls, error: BaseException, report: FailureReport = NO_REPORT) -> Failure:
        text = f"{type(error).__name__}: {format_error(error)}".removesuffix(": ")
        text = text.encode()[:_MAX_ERROR_BYTES].decode(errors="ignore")

        if isinstance(error, WorkerLostError):
            report = report_interruption(ErrorKind.WORKER_LOST, text, report)
            return cls(text, report).mark(ErrorKind.WORKER_LOST)

        if isinstance(error, TimeLimitExceeded):
            report = report_interruption(ErrorKind.TIMED_OUT, text, report)
        return cls(text, report).mark(ErrorKind.FAILED)

    @classmethod
    def capture(
        cls, error: BaseException, request: Any, callers: Sequence[traceback.FrameSummary]
    ) -> Failure:
        """Describe an error of the running task, with its log. See `report_failure` for `callers`."""
        from z4sql.client.workers.failures import report_failure

        return cls.describe(error, report_failure(error, request.get(_LOG), callers))

    def mark(self, kind: ErrorKind, suffix: str = "") -> Failure:
        """Return this failure with a kind, and with a note for people at the end of its text."""
        return Failure(self.error + suffix, self.report._replace(error_kind=kind))

    def build_nack(self, lease_token: int, *, delay_ms: int | None = None, dead: bool = False) -> pb.Nack:
        details: dict[str, Any] = self.report.truncate()._asdict()
        details["error_kind"] = self.report.error_kind or ErrorKind.FAILED
        return pb.Nack(lease_token=lease_token, error=self.error, delay_ms=delay_ms, dead=dead, **details)


def observe_failures(*, capture_log: bool) -> None:
    """Attach a `Failure` to the outcome of each task that fails in this process or in its future children."""
    from z4sql.client.workers.attempt_logs import capture_logs

    task_failure.connect(_on_task_failure)
    task_retry.connect(_on_task_retry)
    if capture_log:
        _get_slots()
        capture_logs(_find_log)


def _find_log() -> AttemptLog | None:
    """Return the log of the running task, which is created on first use, or None outside a task."""
    task = get_current_worker_task()
    if task is None:
        return None

    from z4sql.client.workers.attempt_logs import AttemptLog

    log: AttemptLog | None = task.request.get(_LOG)
    if log is None:
        delivery = Delivery.find(task.request)
        if delivery is None:
            log = AttemptLog()
        else:
            log = AttemptLog(_claim_slot(delivery.lease_token))
            _logs[delivery.lease_token] = log
        vars(task.request)[_LOG] = log
    return log


@cache
def _get_slots() -> mmap.mmap:
    """Return the memory that a worker shares with its forked processes. Each slot has a tag and a log."""
    return mmap.mmap(-1, _SLOTS * _SLOT_BYTES)


def _build_tag(token: int) -> bytes:
    return b"\xff" + token.to_bytes(_TAG_BYTES - 1)  # No log contains the first byte.


def _claim_slot(token: int) -> memoryview | None:
    """Return the memory for the log of a lease, or None unless this process belongs to the prefork pool."""
    index = current_process_index(base=0)
    if index is None or index >= _SLOTS:
        return None

    start = index * _SLOT_BYTES
    slot = memoryview(_get_slots())[start : start + _SLOT_BYTES]

    # The previous log is erased first, so that `read_log` never finds it under the new tag.
    slot[_TAG_BYTES:] = bytes(MAX_LOG_BYTES)
    slot[:_TAG_BYTES] = _build_tag(token)
    return slot[_TAG_BYTES:]


def read_log(token: int) -> str:
    """Return the log of a lease's task, if it runs in this process or in a forked process of the pool."""
    from z4sql.client.workers.attempt_logs import decode_shared_log

    log = _logs.get(token)
    if log is not None:
        return FailureReport(log=log.format()).truncate().log

    slots = _get_slots()
    tag = _build_tag(token)
    start = slots.find(tag, 0)
    if start < 0:
        return ""

    # Check the tag again after copying, because the process may have started its next task in the meantime.
    data = slots[start + _TAG_BYTES : start + _SLOT_BYTES]
    if slots[start : start + _TAG_BYTES] != tag:
        return ""
    return decode_shared_log(data)


def _on_task_failure(sender: Any, einfo: Any, **_: Any) -> None:
    # The signal has only a copy of an exception that cannot be pickled. The main process also sends it.
    error = sys.exception()
    if error is not None and sender.request.id is not None:
        setattr(einfo, FAILURE, Failure.capture(error, sender.request, ()))


def _on_task_retry(request: Any, einfo: Any, **_: Any) -> None:
    if einfo is not None:  # Celery has none for a task that it cancels.
        setattr(einfo, FAILURE, request.get(FAILURE))
