"""Typed tasks that run in a thread, on the event loop and in a process."""

import asyncio
from datetime import timedelta

from gateway import charge

from z4sql.app import App
from z4sql.client import current_attempt

app = App("typed")
OPTIONS = {"max_attempts": 3, "min_backoff": timedelta(0), "max_backoff": timedelta(0)}


@app.task(**OPTIONS)
def thread(customer: str) -> None:
    charge(customer, current_attempt().task.attempts)


@app.task(**OPTIONS)
async def coroutine(customer: str) -> None:
    await asyncio.sleep(0.01)
    charge(customer, current_attempt().task.attempts)


@app.task(process=True, **OPTIONS)
def process(customer: str) -> None:
    charge(customer, current_attempt().task.attempts)


@app.task
def checkout(order: dict[str, str]) -> None:
    thread.enqueue(order["customer"])
