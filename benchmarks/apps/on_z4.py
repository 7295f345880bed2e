"""The application as a typed task. The worker is ``z4-worker`` with its defaults."""

import os
from collections.abc import Callable

from benchmarks.apps import INSTANCE_VARIABLE, PAYLOAD, URL_VARIABLE, report_start
from z4sql.app import App, command

app = App(f"benchmark{os.environ[INSTANCE_VARIABLE]}", os.environ[URL_VARIABLE])


@app.task
async def job(enqueued_s: float, payload: str) -> None:
    report_start(enqueued_s)


def connect() -> Callable[[float], object]:
    return lambda now_s: job.enqueue(now_s, PAYLOAD)


def work(arguments: list[str]) -> None:
    command.main([f"{__name__}:app", *arguments])
