"""The application on Procrastinate, with its default connectors."""

import os
from collections.abc import Callable

from procrastinate import App, PsycopgConnector

from benchmarks.apps import CONCURRENCY, PAYLOAD, URL_VARIABLE, report_start

app = App(connector=PsycopgConnector(conninfo=os.environ[URL_VARIABLE]))


@app.task(name="job")
async def job(enqueued_s: float, payload: str) -> None:
    report_start(enqueued_s)


def install() -> None:
    with app.open():
        app.schema_manager.apply_schema()


def connect() -> Callable[[float], object]:
    app.open()
    return lambda now_s: job.defer(enqueued_s=now_s, payload=PAYLOAD)


def work(_arguments: list[str]) -> None:
    app.run_worker(concurrency=CONCURRENCY)
