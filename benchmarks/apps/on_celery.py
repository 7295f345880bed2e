"""The application on Celery with the prefork pool. Only the settings of the broker differ between systems."""

import os
import time
from collections.abc import Callable

from celery import Celery, group

from benchmarks.apps import HANDLER_S, INSTANCE_VARIABLE, PAYLOAD, RESULT, URL_VARIABLE, report_start

_URL = os.environ[URL_VARIABLE]
_MAX_PROCESSES = 16
"""Enough for 1,600 tasks per second. A higher concurrency only increases the prefetch."""

app = Celery("benchmark")
app.conf.task_default_queue = f"benchmark{os.environ[INSTANCE_VARIABLE]}"
# RabbitMQ 4 deprecates the transient queues that remote control uses.
app.conf.update(task_acks_late=True, task_ignore_result=True, worker_enable_remote_control=False)
if _URL.startswith("amqp://"):
    app.conf.update(
        broker_url=_URL, task_default_queue_type="quorum", broker_transport_options={"confirm_publish": True}
    )
else:
    app.conf.broker_url = f"z4://{_URL}"
# Dozens of producers start at once, which can exceed the default of 4 s.
app.conf.broker_connection_timeout = 120


@app.task(name="job")
def job(enqueued_s: float, payload: str) -> object:
    report_start(enqueued_s)
    if not HANDLER_S:
        return None
    time.sleep(HANDLER_S)
    return RESULT


def prepare() -> None:
    app.finalize()
    _ = app.connection_for_write().transport, app.amqp.router, app.backend, app.events.Dispatcher


def connect() -> Callable[[float], object]:
    return lambda now_s: job.delay(now_s, PAYLOAD)


class _GroupProducer:
    async def enqueue_many(self, times_s: list[float]) -> None:
        tasks = group(job.s(time_s, PAYLOAD) for time_s in times_s)
        # A transport that has no batches publishes each message immediately.
        with app.producer_or_acquire() as producer, producer.batch():
            tasks.apply_async(producer=producer)


async def connect_async() -> _GroupProducer:
    return _GroupProducer()


def work(concurrency: int | None) -> None:
    options = ["--without-mingle", "--without-gossip", "--without-heartbeat"]
    if concurrency is not None:
        processes = min(concurrency, _MAX_PROCESSES)
        options.append(f"--concurrency={processes}")
        app.conf.worker_prefetch_multiplier = max(4, concurrency // processes)
    app.start(["--quiet", "worker", *options])
