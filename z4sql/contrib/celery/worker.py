"""Extends a Celery worker whose broker is z4: it loads revocations and reports the outcome of each task."""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final

from celery import bootsteps
from celery.exceptions import Ignore, Retry
from celery.worker.state import revoked

from z4sql.client.errors import format_error
from z4sql.contrib.celery.message import DeliveredMessage
from z4sql.contrib.celery.revocations import list_revoked_ids
from z4sql.contrib.celery.transport import Transport

_MAX_ERROR_CHARACTERS: Final = 1_000
"""The maximum length of a reported error, including its traceback. z4 stores at most 1 KiB."""


class LoadRevocations(bootsteps.StartStopStep):
    """A worker startup step that loads the IDs of revoked tasks from z4.

    It runs each time the worker connects to the broker, after the worker has subscribed to new revocations.
    """

    requires = ("celery.worker.consumer.control:Control",)

    def start(self, parent: Any) -> None:
        if isinstance(transport := parent.connection.transport, Transport):
            revoked.update(list_revoked_ids(transport.cluster))


def on_worker_init(sender: Any, **_: Any) -> None:
    sender.app.steps["consumer"].add(LoadRevocations)


def on_task_received(request: Any, **_: Any) -> None:
    # Celery has no signal for a task's outcome in the process that holds the message. It also overrides
    # `on_success` of a custom `Task.Request` class, so the subclass has to be added last.
    if isinstance(request.message, DeliveredMessage):
        request.__class__ = _add_reporting(request.__class__)


@lru_cache(maxsize=4096)
def _add_reporting(base: Any) -> Any:
    """Return a subclass of Celery's request class `base` that reports each task's outcome to z4."""

    class ReportingRequest(base):
        def on_accepted(self, *args: Any, **kwargs: Any) -> None:
            if not self.task.acks_late:
                self.message.on_start_without_late_ack()
            super().on_accepted(*args, **kwargs)

        def on_success(self, outcome: Any, **kwargs: Any) -> None:
            # Celery also calls this for failures, and without a runtime for a greenlet that it has killed.
            failed, _, runtime_s = outcome if isinstance(outcome, tuple) else (True, None, None)
            self.message.has_succeeded = not failed and runtime_s is not None
            try:
                super().on_success(outcome, **kwargs)
            finally:
                self._finish_if_acked_early()

        def on_failure(self, exc_info: Any, *args: Any, **kwargs: Any) -> None:
            self.message.failure = self.message.failure or _describe_failure(exc_info)
            self._finish_if_acked_early()
            super().on_failure(exc_info, *args, **kwargs)

        def on_timeout(self, soft: bool, timeout: float) -> None:
            if not soft:
                self.message.failure = f"TimeLimitExceeded: the task ran for more than {timeout} s"
                self._finish_if_acked_early()
            super().on_timeout(soft, timeout)

        def terminate(self, *args: Any, **kwargs: Any) -> None:
            super().terminate(*args, **kwargs)
            self._finish_if_acked_early()

        def _finish_if_acked_early(self) -> None:
            if self.message.is_acked_early:
                self.message.finish()

    return ReportingRequest


def _describe_failure(exc_info: Any) -> str:
    """Return the error and the end of its traceback, or an empty string if the task has not failed."""
    error = exc_info.exception
    if hasattr(error, "tb"):  # billiard wraps the exception together with its traceback.
        error = error.exc
    if isinstance(error, Retry | Ignore):
        return ""
    summary = f"{type(error).__name__}: {format_error(error)}\n"
    free = _MAX_ERROR_CHARACTERS - len(summary)
    return format_error(summary + (exc_info.traceback[-free:] if free > 0 else "")).rstrip()
