"""A Celery application with z4 as its broker and its result backend, and a queue on a topic exchange."""

import os

from celery import Celery, Task
from kombu import Exchange, Queue

URL = f"z4://{os.environ['Z4_ENDPOINT']}/{os.environ['FLEET']}"
app = Celery(broker=URL, backend=URL)
app.conf.result_expires = None
app.conf.task_queues = [Queue("celery"), Queue("topics", Exchange("topics", "topic"), "news.#")]


@app.task(name="double", bind=True, track_started=True)
def double(self: Task, number: int) -> int:
    if number < 0 and not self.request.retries:
        raise self.retry(countdown=0)
    return 2 * number
