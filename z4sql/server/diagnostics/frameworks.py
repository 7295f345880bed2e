"""Recognizes Celery and Django tasks, whose frameworks decide about retries. Payloads are untrusted."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Final

from z4sql.proto.failures import CELERY_STARTED, ErrorKind, classify

if TYPE_CHECKING:
    from z4sql.model import Task

_TIME_LIMITS: Final = re.compile(rb'"timelimit": \[(?:null, )?(\d{1,9}(?:\.\d{1,9})?)[,\]]')
_EXPIRES: Final = re.compile(rb'"expires": "([\d:.T-]{19,26}[+-]\d\d:\d\d)"')
_DJANGO_RESULT_ID: Final = re.compile(r"[0-9a-f]{32}:(?P<queue>.+)")


def is_celery(task: Task) -> bool:
    return task.metadata.keys() >= {"task", "task_id", "root_id"}


def is_django(task: Task) -> bool:
    """Return True if Django's backend has enqueued the task.

    Any application may use the same metadata keys. The backend also stores the ID of Django's result as the
    unique key, and that ID names the queue with which the namespace ends.
    """
    result_id = _DJANGO_RESULT_ID.fullmatch(task.unique_key)
    if result_id is None or not task.namespace.endswith(result_id["queue"]):
        return False
    return task.metadata.keys() >= {"task", "priority"}


def count_retries(task: Task) -> int:
    """Return the value of ``request.retries`` in the current or next run of a Celery task."""
    text = task.metadata.get("retries", "")
    return int(text) if re.fullmatch("[0-9]{1,9}", text) else 0


def read_error_kind(task: Task) -> ErrorKind:
    """Return the kind of the task's last error."""
    return classify(ErrorKind, task.last_error, task.error_kind)


def is_continued(task: Task) -> bool:
    """Return True if the task has finished because Celery has sent its retry as a new task."""
    kinds = [event.kind for event in task.events[-2:]]
    if "acked" in kinds:  # An expected error is stored only in the event.
        return classify(ErrorKind, task.events[-1].detail, task.events[-1].cause) is ErrorKind.CELERY_RETRIED
    return kinds == ["nacked", "canceled"] and read_error_kind(task) is ErrorKind.CELERY_RETRIED


def find_failed_try(task: Task, parent: Task | None) -> Task:
    """Return the task that has the last error of `task`, which is its parent for a new Celery retry."""
    if parent and is_celery(task) and not task.failures:
        return parent if parent.metadata.get("task_id") == task.metadata["task_id"] else task
    return task


def is_last_run(task: Task) -> bool:
    """Return True if Celery does not run the task again after an interruption, because it acked it early."""
    kinds = [event.kind for event in task.events if event.kind in ("redriven", "lease_expired", "nacked")]
    return task.progress == CELERY_STARTED and (task.state == "leased" or kinds[-1:] != ["redriven"])


def find_time_limit(task: Task) -> timedelta | None:
    """Return the hard time limit in a Celery message, or else the soft one."""
    found = _TIME_LIMITS.search(_get_envelope(task))
    return timedelta(seconds=float(found[1])) if found else None


def find_expiry(task: Task) -> datetime | None:
    """Return the time from which z4 or Celery no longer starts the task."""
    if found := _EXPIRES.search(_get_envelope(task)):
        with suppress(ValueError, OverflowError):
            at = datetime.fromisoformat(found[1].decode()).astimezone(UTC)
            if not any(event.kind == "redriven" and event.at > at for event in task.events):
                return at
    return task.expire_at


def _get_envelope(task: Task) -> bytes:
    return task.payload.rpartition(b"\n")[2] if is_celery(task) else b""
