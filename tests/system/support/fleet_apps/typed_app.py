"""Typed tasks with declared options, a step and a schedule."""

import os

from z4sql.app import App, policies
from z4sql.client import current_attempt

policies.CHECK_INTERVAL_S = 1
app = App(os.environ["FLEET"])


@app.task(name="report", cron="0 0 1 1 *", max_attempts=2)
def report() -> None:
    pass


@app.task(name="typed", max_attempts=7)
def double(number: int) -> int:
    return current_attempt().step("double", lambda: 2 * number)
