"""The typed tasks that the soak test runs. Each task appends its number to a ledger file when it finishes."""

from __future__ import annotations

import os
import time
from datetime import timedelta
from typing import Final

from z4sql.app import App
from z4sql.client import Dead, Retry, current_attempt

LEDGER_VARIABLE: Final = "SOAK_LEDGER"
"""The environment variable that passes the path of the ledger to the workers."""
_RETENTION: Final = timedelta(seconds=30)
_CLOCK_ERROR_S: Final = 0.05

app = App("soak")


def _record(number: int, due_s: float) -> None:
    """Append the task's number to the ledger, negated if the task ran before its due time."""
    with open(os.environ[LEDGER_VARIABLE], "a") as ledger:  # noqa: PTH123
        ledger.write(f"{-number if time.time() < due_s - _CLOCK_ERROR_S else number}\n")


@app.task(retention=_RETENTION, max_attempts=100, min_backoff=timedelta(seconds=1))
async def send_message(number: int, due_s: float, text: str) -> int:
    """Fail permanently for one task in 200, and fail the first attempt of one task in 25."""
    if number % 25 == 1 and current_attempt().task.attempts == 1:
        raise Retry
    _record(number, due_s)
    if number % 200 == 2:
        raise Dead("the recipient does not exist")
    return len(text)


@app.task(retention=_RETENTION, max_attempts=100, attempt_timeout=timedelta(seconds=60))
def build_report(number: int, due_s: float, text: str) -> str:
    """Run for long enough that worker restarts and leader changes find attempts in progress."""
    time.sleep(0.5)
    _record(number, due_s)
    return text
