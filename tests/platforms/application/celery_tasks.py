"""The Celery application of `client_checks.py`."""

import os

from celery import Celery

URL = f"z4:///{os.environ['CHECK_NAME']}"
app = Celery(broker=URL, backend=URL)


@app.task
def triple(number: int) -> int:
    return 3 * number
