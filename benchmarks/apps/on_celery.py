"""The application on Celery with the prefork pool. Only the settings of the broker differ between systems."""

import os
from collections.abc import Callable

from celery import Celery

from benchmarks.apps import CONCURRENCY, PAYLOAD, URL_VARIABLE, report_start

_URL = os.environ[URL_VARIABLE]

app = Celery("benchmark")
# RabbitMQ 4 deprecates the transient queues that remote control uses.
app.conf.update(task_acks_late=True, task_ignore_result=True, worker_enable_remote_control=False)
if _URL.startswith("amqp://"):
    app.conf.update(
        broker_url=_URL, task_default_queue_type="quorum", broker_transport_options={"confirm_publish": True}
    )
else:
    # Release 0.3.0 does not register its URL scheme.
    app.conf.update(broker_url=f"z4://{_URL}", broker_transport="z4sql.contrib.celery:Transport")


@app.task(name="job")
def job(enqueued_s: float, payload: str) -> None:
    report_start(enqueued_s)


def connect() -> Callable[[float], object]:
    return lambda now_s: job.delay(now_s, PAYLOAD)


def work(arguments: list[str]) -> None:
    alone = ["--without-mingle", "--without-gossip", "--without-heartbeat"]
    app.start(["--quiet", "worker", f"--concurrency={CONCURRENCY}", *alone, *arguments])
