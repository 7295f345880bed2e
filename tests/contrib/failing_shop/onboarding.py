"""The steps that every interface runs. Each run of a step is appended to a file."""

import asyncio
import os
import time
from dataclasses import dataclass
from datetime import date, timedelta
from pathlib import Path

from z4sql.app import App
from z4sql.client import current_attempt

app = App("steps", encryption_keys={"key": b"k" * 32})
OPTIONS = {"max_attempts": 3, "min_backoff": timedelta(0), "max_backoff": timedelta(0)}


@dataclass
class Account:
    number: int
    since: date


def record(path: str, name: str) -> None:
    with Path(path).open("a") as file:
        file.write(f"{name}\n")


def create(path: str) -> Account:
    record(path, "create")
    return Account(7, date(2030, 1, 2))


def offer(path: str, account: Account) -> int:
    record(path, "offer")
    if current_attempt().task.attempts == 1:
        raise ConnectionError("mail is down")
    return account.since.year


def onboard(path: str) -> int:
    attempt = current_attempt()
    account = attempt.step("create", create, path)
    try:
        attempt.sleep("trial", timedelta(days=14))
    except Exception:
        record(path, "caught")
    return attempt.step("offer", offer, path, account)


thread = app.task(name="thread", **OPTIONS)(onboard)
process = app.task(name="process", process=True, **OPTIONS)(onboard)


async def onboard_async(path: str) -> int:
    async def create_async() -> Account:
        account = create(path)
        await asyncio.sleep(0.05)
        return account

    attempt = current_attempt()
    account = await attempt.step_async("create", create_async)
    await attempt.sleep_async("trial", timedelta(days=14))
    return attempt.step("offer", offer, path, account)


coroutine = app.task(name="coroutine", **OPTIONS)(onboard_async)


def wait_at_gate(path: str) -> str:
    """Block until the test creates a file that is named after the worker."""
    record(path, "gate")
    while not Path(f"{path}.{WORKER}").exists():
        time.sleep(0.02)
    return WORKER


def interrupted(path: str) -> None:
    attempt = current_attempt()
    attempt.step("create", create, path)
    attempt.step("gate", wait_at_gate, path)
    attempt.step("last", record, path, f"last in {WORKER}")


WORKER = os.environ.get("WORKER", "")
app.task(name="interrupted", **OPTIONS)(interrupted)
app.task(name="interrupted_process", process=True, **OPTIONS)(interrupted)


@app.task
def count(steps: int) -> None:
    for number in range(steps):
        current_attempt().step(str(number), int)
