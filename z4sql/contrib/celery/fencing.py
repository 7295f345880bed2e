"""Keeps an attempt from changing Celery's state after z4 has ended the attempt."""

from functools import wraps
from inspect import iscoroutinefunction
from typing import Any

from celery.exceptions import Ignore, TaskPredicate

from z4sql.contrib.celery.backend_adapter import IS_FENCED, BackendAdapter
from z4sql.contrib.celery.late_attempts import is_late


def fence_task(task: Any) -> None:
    """Keep late attempts of `task` from retrying, storing states and running any part of a canvas."""

    def stop_if_late() -> None:
        if is_late(task, lambda: BackendAdapter(task.backend).has_failed(task.request.id)):
            raise Ignore

    def check_canvas() -> None:
        request = task.request
        if request.chain or request.chord or request.callbacks or request.errbacks:
            stop_if_late()

    def check_before(method: Any) -> Any:
        @wraps(method)
        def checked(*args: Any, **kwargs: Any) -> Any:
            stop_if_late()
            return method(*args, **kwargs)

        return checked

    run = task.run

    @wraps(run)
    def run_and_check(*args: Any, **kwargs: Any) -> Any:
        try:
            value = run(*args, **kwargs)
        except TaskPredicate:
            raise
        except Exception:
            check_canvas()
            raise
        check_canvas()
        return value

    if IS_FENCED not in vars(task):
        setattr(task, IS_FENCED, True)
        task.retry = check_before(task.retry)
        task.replace = check_before(task.replace)
        if not iscoroutinefunction(run):  # Third-party pools recognize these, and await them.
            task.run = run_and_check
    BackendAdapter(task.backend).fence()
