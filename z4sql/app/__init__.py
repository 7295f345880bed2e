"""Typed tasks: Python functions that are enqueued with their arguments and run by a worker.

An `App` registers functions as `TaskFunction` objects. Each function has its own namespace, so its retries,
limits, counts and permissions are separate from those of the others. Arguments and results are stored as
JSON, which SQL can query and programs in other languages can write.

This package is distributed with `z4sql.client`, and also uses that package's internal modules.
"""

from z4sql.app.application import App
from z4sql.app.capture import CapturedTask, CapturedTasks
from z4sql.app.dead_hooks import DeadTask
from z4sql.app.functions import EnqueueOptions, PreparedTask, TaskFunction, TaskHandle
from z4sql.app.policies import TaskPolicy

__all__ = [
    "App",
    "CapturedTask",
    "CapturedTasks",
    "DeadTask",
    "EnqueueOptions",
    "PreparedTask",
    "TaskFunction",
    "TaskHandle",
    "TaskPolicy",
]
