"""Typed and Celery tasks that write a log, and then hang or crash."""

import logging
import os
import signal
import threading
import time
from pathlib import Path

from celery import Celery
from celery.worker.request import Request

from z4sql.app import App

log = logging.getLogger("exports")
app = App(os.environ["APP_NAME"], encryption_keys={"key": b"k" * 32})
celery = Celery(broker=os.environ["BROKER_URL"], set_as_current=False)
celery.conf.task_default_queue = "export"


def export(action: str, path: str) -> None:
    for number in range(100):
        log.warning("%s: document %d of %s", action, number, "é" * 20)
    Path(path).touch()
    if action == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    elif action == "hang":
        threading.Event().wait()


def dispatch(action: str, path: str) -> None:
    if action == "crash silently":
        os.kill(os.getpid(), signal.SIGKILL)
    export(action, path)


class GatedRequest(Request):
    """A request that blocks the worker's timers, including its time limit, until the task has logged."""

    def on_accepted(self, *args: object, **kwargs: object) -> None:
        super().on_accepted(*args, **kwargs)
        while not Path(self.args[1]).exists() and self.time_limits[0]:
            time.sleep(0.01)


plain = app.task(name="export", process=True)(dispatch)
encrypted = app.task(name="secret", process=True, encrypt=["action"])(export)
celery.task(name="export", shared=False, Request=GatedRequest)(export)
