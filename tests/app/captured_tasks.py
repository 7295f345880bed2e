"""Turns a function into a captured task, which runs without a peer."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from z4sql.app import App
from z4sql.app.capture import CapturedTask
from z4sql.client import Attempt, current_attempt


def capture_async(body: Callable[[Attempt], Any]) -> CapturedTask:
    @(app := App("steps")).task
    async def task() -> Any:
        return await body(current_attempt())

    with app.capture() as tasks:
        task.enqueue()
    return tasks[0]


def capture(body: Callable[[Attempt], Any], **options: Any) -> CapturedTask:
    app = App("steps", encryption_keys={"key": os.urandom(32)})

    @app.task(**options)
    def task(secret: str = "") -> Any:
        return body(current_attempt())

    with app.capture() as tasks:
        task.enqueue()
    return tasks[0]
