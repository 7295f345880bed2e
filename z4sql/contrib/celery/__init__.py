"""Lets Celery use z4 as its message broker and, optionally, as its result backend.

To enable it, add these settings to the Celery configuration::

    broker_url = "z4://127.0.0.1:6355"
    result_backend = "z4://127.0.0.1:6355"

Each Celery queue is a z4 namespace, and each message is a z4 task. Queue bindings, broadcast messages,
revocations and task results are stored in z4's key-value store. All calls to z4 use HTTP, because gRPC does
not work under gevent or in the child processes of Celery's prefork pool.

Importing this package registers the URL scheme ``z4`` with Celery and with kombu, its messaging library. It
also connects the Celery signal handlers in `z4sql.contrib.celery.worker`. These handlers do nothing if the
application uses a different broker.
"""

from celery.app.backends import BACKEND_ALIASES
from celery.signals import task_received, worker_init

import z4sql.contrib.kombu_scheme  # noqa: F401
from z4sql.contrib.celery.backend import Backend
from z4sql.contrib.celery.transport import Transport
from z4sql.contrib.celery.worker import on_task_received, on_worker_init

__all__ = ["Backend", "Transport"]

BACKEND_ALIASES["z4"] = f"{__name__}:Backend"
task_received.connect(on_task_received)
worker_init.connect(on_worker_init)
