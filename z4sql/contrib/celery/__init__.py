"""Lets Celery use z4 as its message broker and, optionally, as its result backend.

To enable it, add these settings to the Celery configuration::

    broker_url = "z4://127.0.0.1:6355"
    result_backend = "z4://127.0.0.1:6355"

Each Celery queue is a z4 namespace, and each message is a z4 task. Queue bindings, broadcast messages,
revocations and task results are stored in z4's key-value store. All calls to z4 use HTTP, because gRPC does
not work under gevent or in the child processes of Celery's prefork pool.

Importing this package registers the URL scheme ``z4`` with Celery and with kombu, its messaging library. It
also connects signal handlers, which load `z4sql.contrib.celery.worker` only in a worker.
"""

from typing import Any

from celery.app.backends import BACKEND_ALIASES
from celery.signals import beat_init, worker_init, worker_process_init, worker_ready

import z4sql.contrib.kombu_scheme  # noqa: F401
from z4sql.contrib.celery.backend import Backend
from z4sql.contrib.celery.cluster import Cluster
from z4sql.contrib.celery.transport import Transport

__all__ = ["Backend", "Transport"]

BACKEND_ALIASES["z4"] = f"{__name__}:Backend"


def _on_beat_init(**_: Any) -> None:
    Cluster.is_in_daemon = True


def _on_worker_init(sender: Any, **_: Any) -> None:
    from z4sql.contrib.celery.worker import extend_worker

    Cluster.is_in_daemon = True
    extend_worker(sender.app)


def _on_worker_process_init(sender: str, **_: Any) -> None:
    from z4sql.contrib.celery.worker import enlarge_outcome_pipe, extend_spawned_process

    enlarge_outcome_pipe()

    # A forked process has inherited the effects of `_on_worker_init`, but a spawned one has not.
    if not Cluster.is_in_daemon:
        Cluster.is_in_daemon = True
        extend_spawned_process(hostname=sender)


def _on_worker_ready(sender: Any, **_: Any) -> None:
    from z4sql.contrib.celery.worker import Monitors

    Monitors(sender)


beat_init.connect(_on_beat_init)
worker_init.connect(_on_worker_init)
worker_process_init.connect(_on_worker_process_init)
worker_ready.connect(_on_worker_ready)
