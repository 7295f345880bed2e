"""Typed tasks: Python functions that are enqueued with their arguments and run by a worker.

An `App` registers functions as `TaskFunction` objects. Each function has its own namespace, so its retries,
limits, counts and permissions are separate from those of the others. Arguments and results are stored as
JSON, which SQL can query and programs in other languages can write.

This package is distributed with `z4sql.client`, and also uses that package's internal modules.
"""

from typing import TYPE_CHECKING

from z4sql.app.application import App
from z4sql.app.capture import CapturedTask, CapturedTasks
from z4sql.app.dead_hooks import DeadTask
from z4sql.app.functions import EnqueueOptions, PreparedTask, TaskFunction, TaskHandle
from z4sql.app.policies import TaskPolicy
from z4sql.client.errors import Dead, Retry, Snooze

if TYPE_CHECKING:
    from z4sql.client.workers.attempts import current_attempt
else:

    def __getattr__(name: str) -> object:
        if name != "current_attempt":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        # A program that only enqueues must not load the worker.
        from z4sql.client import current_attempt

        return current_attempt


__all__ = [
    "App",
    "CapturedTask",
    "CapturedTasks",
    "Dead",
    "DeadTask",
    "EnqueueOptions",
    "PreparedTask",
    "Retry",
    "Snooze",
    "TaskFunction",
    "TaskHandle",
    "TaskPolicy",
    "current_attempt",
]
