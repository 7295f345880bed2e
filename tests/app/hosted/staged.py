"""An application that records each stage of a process, and that files in its directory can disturb.

The file ``STAGE.ROLE`` holds what the worker or a child does in that stage: fail, crash, hang or wait.
"""

import asyncio
import atexit
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from z4sql.app import App
from z4sql.client import current_attempt

loops: list[asyncio.AbstractEventLoop] = []
leaked: list[bytes] = []


def record(stage: str) -> None:
    with open("stages", "a") as stages:
        stages.write(f"{os.getpid()} {stage}\n")


def read_action(path: Path) -> str | None:
    """Return the action in `path`, or None if the file is missing. The test can delete it at any time."""
    try:
        return path.read_text()
    except FileNotFoundError:
        return None


async def disturb(stage: str) -> None:
    role = "worker" if os.getppid() == int(os.environ["TEST_PID"]) else "child"
    path = Path(f"{stage}.{role}")
    while (action := read_action(path)) is not None:
        match action:
            case "fail":
                raise ConnectionError(f"{stage} failed")
            case "crash":
                os._exit(3)
            case "block":
                time.sleep(10_000)
        await asyncio.sleep(0.02)


async def run_in_background() -> None:
    while True:
        await disturb("background")
        await asyncio.sleep(0.02)


@asynccontextmanager
async def lifespan(entered: App) -> AsyncIterator[int]:
    assert entered is app
    record("entering")
    try:
        await disturb("enter")
    except asyncio.CancelledError:
        record("canceled")
        raise
    loops.append(asyncio.get_running_loop())
    async with asyncio.TaskGroup() as group:
        background = group.create_task(run_in_background())
        record("enter")
        yield os.getpid()
        background.cancel()
    await disturb("exit")
    record("exit")


record("import")
asyncio.run(disturb("import"))
atexit.register(record, "atexit")
app = App(os.environ["APP_NAME"], lifespan=lifespan)


async def coroutine(leak_mb: int = 0) -> int:
    assert loops == [asyncio.get_running_loop()]
    assert current_attempt().lifespan_value == os.getpid()
    leaked.append(b"x" * (leak_mb << 20))
    record("task")
    await disturb("task")
    return os.getpid()


def function(leak_mb: int = 0) -> int:
    return asyncio.run_coroutine_threadsafe(coroutine(leak_mb), loops[0]).result()


for plain in (coroutine, function):
    app.task(max_attempts=1)(plain)
    app.task(name=f"child_{plain.__name__}", process=True, max_attempts=1)(plain)
