"""Typed tasks that hang in every way. Each function records its starts in a file with its name."""

import asyncio
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

from z4sql.app import App, TaskPolicy
from z4sql.client.workers.health import LoopProbe

app = App(os.environ["APP_NAME"])
LIMITED: TaskPolicy = {
    "attempt_timeout": timedelta(hours=1),
    "max_attempts": 2,
    "min_backoff": timedelta(0),
}


def poll_after_blocker(probe: LoopProbe, poll: Callable[[LoopProbe], None] = LoopProbe.poll) -> None:
    """Probe the loop only once `blocker` runs, so that a busy machine cannot exceed a short ``--stall``."""
    if Path("blocker").exists():
        poll(probe)


LoopProbe.poll = poll_after_blocker


def record(name: str) -> None:
    with open(name, "a") as starts:
        starts.write(".")


@app.task(**LIMITED)
def thread() -> None:
    record("thread")
    # Python waits for this executor's thread when it exits.
    ThreadPoolExecutor().submit(threading.Event().wait).result()


@app.task(**LIMITED)
async def heedless() -> None:
    record("heedless")
    while True:
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()


@app.task(process=True, **LIMITED)
def process() -> None:
    record("process")
    os.kill(os.getpid(), signal.SIGSTOP)


@app.task(**LIMITED)
async def executor() -> None:
    record("executor")
    await asyncio.gather(*(asyncio.to_thread(threading.Event().wait) for _ in range(16)))


@app.task(max_attempts=1)
async def blocker() -> None:
    async def block() -> None:
        record("blocker")
        time.sleep(10_000)

    await asyncio.gather(block())


@app.task(max_attempts=1)
async def bystander() -> None:
    record("bystander")
    await asyncio.Event().wait()


@app.task(max_attempts=1)
def slow() -> None:
    record("slow")
    while not Path("release").exists():
        time.sleep(0.02)


@app.task
def quick(secret: str = "") -> None: ...


@app.task
async def quick_async() -> None:
    await asyncio.to_thread(time.time)


if __name__ == "__main__":
    asyncio.run(
        app.run_worker_async(import_path="hung_tasks:app", signals=True, grace=0.5, stall=float(sys.argv[1]))
    )
