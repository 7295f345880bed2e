"""The application of the standby drill. Its worker runs ``tests.system.support.standby_app:app``."""

import time

from z4sql.app import App


def remind(number: int) -> None:
    """Report the task's number and the time at which it runs, in one write."""
    print(f"ran {number} {time.time()}\n", end="", flush=True)


app = App("drill")
app.task(remind)
