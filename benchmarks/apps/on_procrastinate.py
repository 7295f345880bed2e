"""The application on Procrastinate, whose connection pools grow on demand."""

import asyncio
import os
from collections.abc import Callable

from procrastinate import App, PsycopgConnector

from benchmarks.apps import HANDLER_S, PAYLOAD, RESULT, URL_VARIABLE, report_start

app = App(connector=PsycopgConnector(conninfo=os.environ[URL_VARIABLE], min_size=1, max_size=10))


@app.task(name="job")
async def job(enqueued_s: float, payload: str) -> object:
    report_start(enqueued_s)
    return await asyncio.sleep(HANDLER_S, RESULT)


def prepare() -> None:
    with app.open():
        if not app.check_connection():
            app.schema_manager.apply_schema()


def connect() -> Callable[[float], object]:
    app.open()
    return lambda now_s: job.defer(enqueued_s=now_s, payload=PAYLOAD)


def work(concurrency: int) -> None:
    app.run_worker(concurrency=concurrency)
