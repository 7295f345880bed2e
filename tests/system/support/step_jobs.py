"""Typed tasks that append their steps and sleeps to the file ``history`` in the working directory."""

import asyncio
import json
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from z4sql.app import App
from z4sql.client import current_attempt

SLEEP_S = 0.3
WORKER = os.environ.get("STEP_JOBS_WORKER", "")
"""The name that the test has given to this worker. Its child processes inherit it."""


class Event(NamedTuple):
    """A line of the history. `lease_s` is the time of the attempt's lease, and the value of its steps."""

    kind: str
    name: str
    task_id: str
    lease_s: float
    worker: str
    value: float | None
    at_s: float


def record(kind: str, name: str = "", value: float | None = None) -> float:
    task = current_attempt().task
    assert task.last_attempt_at is not None
    event = Event(kind, name, task.id, task.last_attempt_at.timestamp(), WORKER, value, time.time())
    with Path("history").open("a") as file:
        file.write(f"{json.dumps(event)}\n")
    return event.lease_s


def wait_at_gate(gate: str) -> None:
    """Block until the test opens `gate` for this worker."""
    record("gate", gate)
    while not Path(f"{gate}.{WORKER}").exists():
        time.sleep(0.05)


def work(name: str, gate: str) -> float:
    record("run", name)
    if gate:
        wait_at_gate(gate)
    return record("ready", name)


@contextmanager
def recording_sleep(name: str) -> Iterator[None]:
    record("ready", name)
    try:
        yield
    except BaseException:
        record("run", name)
        raise
    record("return", name)


@contextmanager
def recording() -> Iterator[None]:
    record("start")
    # Otherwise, the worker would postpone a task whose step the server has lost, which would hide that bug.
    current_attempt().allow_step_changes("a", "b", "c")
    try:
        yield
    finally:
        record("exit")


def job(holds_step: bool) -> None:
    """Run steps and sleeps. The first gate is inside a step if `holds_step`, and otherwise before a sleep."""
    with recording():
        for name, gate in (("a", ""), ("b", "first" * holds_step), ("c", "second")):
            record("return", name, current_attempt().step(name, work, name, gate))
            if name == "b":
                wait_at_gate("first")
            with recording_sleep(f"after {name}"):
                current_attempt().sleep(f"after {name}", SLEEP_S)


async def job_async(holds_step: bool) -> None:
    with recording():
        for name, gate in (("a", ""), ("b", "first" * holds_step), ("c", "second")):
            record(
                "return", name, await current_attempt().step_async(name, asyncio.to_thread, work, name, gate)
            )
            if name == "b":
                await asyncio.to_thread(wait_at_gate, "first")
            with recording_sleep(f"after {name}"):
                await current_attempt().sleep_async(f"after {name}", SLEEP_S)


def build_app(addresses: list[str] | None = None) -> App:
    built = App("steps", addresses)
    built.task(name="thread", min_backoff=0, max_backoff=0)(job)
    built.task(name="process", min_backoff=0, max_backoff=0, process=True)(job)
    built.task(name="coroutine", min_backoff=0, max_backoff=0)(job_async)
    return built


app = build_app()
