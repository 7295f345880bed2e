"""The typed tasks of the soak. Each attempt appends a line to a file when it starts and when it finishes."""

import asyncio
import json
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final, NamedTuple

from z4sql.app import App
from z4sql.client import Dead, Retry, current_attempt

ATTEMPTS_VARIABLE: Final = "SOAK_ATTEMPTS"
"""The environment variable that passes the path of the file to the workers."""
RETENTION: Final = timedelta(minutes=5)
_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)

app = App("soak")


class Attempt(NamedTuple):
    """One line of the file.

    Attributes:
        number: The number of the task, or of its schedule if `is_occurrence` is True.
        due_ms: The due time of the task as it was delivered.
        leased_ms: The time at which the leader granted the lease, on the cluster's clock.
        started_ms: The time at which the function started, on the machine's clock.
    """

    number: int
    task_id: str
    due_ms: int
    leased_ms: int
    started_ms: int
    is_occurrence: bool = False
    has_finished: bool = False


def to_ms(at: datetime) -> int:
    return (at - _EPOCH) // _MILLISECOND


def to_datetime(at_ms: int) -> datetime:
    return _EPOCH + at_ms * _MILLISECOND


def _append(attempt: Attempt) -> None:
    with Path(os.environ[ATTEMPTS_VARIABLE]).open("a") as file:
        file.write(json.dumps(attempt) + "\n")


@contextmanager
def _record(number: int, *, is_occurrence: bool = False) -> Iterator[None]:
    """Record the start of the current attempt, and its finish unless the block raises an exception."""
    started_ms, task = to_ms(datetime.now(UTC)), current_attempt().task
    assert task.last_attempt_at is not None
    due_ms, leased_ms = to_ms(task.deliver_at), to_ms(task.last_attempt_at)
    attempt = Attempt(number, task.id, due_ms, leased_ms, started_ms, is_occurrence)
    _append(attempt)
    yield
    _append(attempt._replace(has_finished=True))


@app.task(retention=RETENTION, max_attempts=100, min_backoff=timedelta(seconds=1))
async def send_message(subscription: int, template: str) -> int:
    """Fail permanently for one task in 200, and fail the first attempt of one task in 25."""
    with _record(subscription):
        if subscription % 25 == 1 and current_attempt().task.attempts == 1:
            raise Retry
        await asyncio.sleep(0.1)
    if subscription % 200 == 2:
        raise Dead("the recipient does not exist")
    return len(template)


@app.task(retention=RETENTION, max_attempts=100, attempt_timeout=timedelta(seconds=60))
def build_report(number: int, text: str) -> str:
    """Run for long enough that faults find attempts in progress."""
    with _record(number):
        time.sleep(0.5)
    return text


@app.task(retention=RETENTION, max_attempts=100)
async def send_digest(schedule: int) -> None:
    with _record(schedule, is_occurrence=True):
        pass
