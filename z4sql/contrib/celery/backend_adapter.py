"""Adapts the application's result backend, which can be of any kind, for final results and fencing.

This is the only module that replaces methods of a backend. Celery has no hook that could drop a write.
"""

from contextlib import suppress
from functools import partial, wraps
from typing import Any, Final

from celery import states
from celery._state import get_current_worker_task  # noqa: PLC2701 - It has no public equivalent.
from celery.backends.base import DisabledBackend
from celery.backends.rpc import RPCBackend

from z4sql.client.errors import QuotaExceeded
from z4sql.contrib.celery.backend import Backend
from z4sql.contrib.celery.late_attempts import IS_LATE, is_late

IS_FENCED: Final = "z4_is_fenced"
"""The attribute of a task or a class of backends whose methods have been replaced."""


class BackendAdapter:
    """Hides the differences between Celery's result backends.

    Attributes:
        backend: The instance of the current thread.
        is_z4: Whether it is z4's own backend.
    """

    def __init__(self, backend: Any) -> None:
        self.backend = backend
        self.is_z4 = isinstance(backend, Backend)
        self._is_readable = backend.persistent and not isinstance(backend, DisabledBackend | RPCBackend)

    def read_result(self, task_id: str) -> dict[str, Any]:
        """Return the stored ``status`` and ``result``, or nothing if a worker cannot read this backend."""
        return self.backend.get_task_meta(task_id, cache=False) if self._is_readable else {}

    def read_state(self, task_id: str) -> str | None:
        """Return the state of a task, or None if a worker cannot read this backend."""
        return self.backend.get_state(task_id) if self._is_readable else None

    def has_failed(self, task_id: str) -> bool:
        """Return True if the stored result is a failure or a revocation."""
        return self.read_state(task_id) in states.PROPAGATE_STATES

    def count_in_chord(self, request: Any, state: str, result: Any) -> None:
        """Report the outcome of a task to its chord, if it has one."""
        if request.chord:
            self.backend.on_chord_part_return(request, state, result)
        elif request.group and request.get("is_undecodable") and not self.is_z4:
            # The callback is unknown, so this fails for the last member. z4's backend has its own copy.
            with suppress(AttributeError):
                self.backend.on_chord_part_return(request, state, result)

    def is_outage(self, error: Exception) -> bool:
        """Return True if `error` means that the backend is unavailable or full."""
        known = (OSError, QuotaExceeded, *getattr(self.backend, "connection_errors", ()))
        return isinstance(error, known) or bool(self.backend.exception_safe_to_retry(error))

    def fence(self) -> None:
        """Make the backend's class drop the states of late attempts. Each thread has its own instance."""
        kind = type(self.backend)
        if IS_FENCED in vars(kind):
            return
        setattr(kind, IS_FENCED, True)
        kind.on_chord_part_return = _fence_count(kind.on_chord_part_return)
        kind.mark_as_failure = _fence_mark(kind.mark_as_failure)
        kind.mark_as_retry = _fence_mark(kind.mark_as_retry)
        if not self.is_z4:  # z4's backend makes this check itself, atomically.
            kind.store_result = _fence_store(kind.store_result)


def _fence_count(method: Any) -> Any:
    @wraps(method)
    def count(backend: Any, request: Any, *args: Any, **kwargs: Any) -> Any:
        if getattr(request, IS_LATE, False):
            return None
        return method(backend, request, *args, **kwargs)

    return count


def _fence_mark(method: Any) -> Any:
    @wraps(method)
    def mark(backend: Any, *args: Any, **kwargs: Any) -> Any:
        if getattr(kwargs.get("request"), IS_LATE, False):
            return None
        return method(backend, *args, **kwargs)

    return mark


def _fence_store(method: Any) -> Any:
    @wraps(method)
    def store(backend: Any, task_id: str, result: Any, state: str, *args: Any, **kwargs: Any) -> Any:
        # A retry must not overwrite a revocation.
        adapter = BackendAdapter(backend)
        if state == states.RETRY and adapter.read_state(task_id) == states.REVOKED:
            return result

        task = get_current_worker_task()
        is_running_task = task is not None and task.request.id == task_id
        is_final = state in states.READY_STATES
        if is_running_task and is_late(task, partial(adapter.has_failed, task_id), is_final=is_final):
            return result

        return method(backend, task_id, result, state, *args, **kwargs)

    return store
