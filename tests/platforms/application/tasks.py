"""The typed tasks of `client_checks.py`."""

import asyncio
import os
import signal
from datetime import datetime

from z4sql.app import App

app = App(os.environ["CHECK_NAME"])


@app.task
def echo(at: datetime) -> datetime:
    return at


@app.task
async def shout(text: str) -> str:
    return text.upper()


@app.task(max_attempts=1)
def fail(text: str) -> None:
    raise ValueError(text)


@app.task(process=True)
def get_process_id() -> int:
    return os.getpid()


@app.task
async def interrupt(name: str) -> str:
    """Send a signal to the worker, and continue to run while the worker starts to shut down."""
    signal.raise_signal(getattr(signal, name))
    await asyncio.sleep(0.2)
    return "finished"
