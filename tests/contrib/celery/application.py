"""A Celery application for the tests. Only its connection settings are specific to z4."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from celery import Celery, shared_task

import z4sql.contrib.celery  # noqa: F401 (The import registers the result backend without its entry point.)
from tests.waiting import wait_for

ROOT = Path(__file__).resolve().parents[3]


def create_app(url: str) -> Celery:
    created = Celery("shop", broker=url, backend=url)
    created.conf.broker_transport_options = {"lease_seconds": float(os.environ.get("LEASE_SECONDS", 60))}
    return created


app = create_app(os.environ.get("BROKER_URL", "z4://"))


@contextmanager
def run_worker(url: str, log: Path, *options: str, lease_s: float = 60) -> Iterator[subprocess.Popen[bytes]]:
    """Start a worker with the command line `options`, wait until it is ready, and kill it afterwards."""
    command = [sys.executable, "-m", "celery", "-A", __name__, "worker", "--loglevel=info", *options]
    environment = os.environ | {"BROKER_URL": url, "LEASE_SECONDS": str(lease_s)}
    with log.open("w") as output:
        worker = subprocess.Popen(
            command, cwd=ROOT, env=environment, stdout=output, stderr=output, start_new_session=True
        )
    try:
        wait_for(lambda: " ready." in log.read_text() or worker.poll() is not None, 30, "a ready worker")
        assert worker.poll() is None
        yield worker
    finally:
        with suppress(ProcessLookupError):
            os.killpg(worker.pid, signal.SIGKILL)
        worker.wait()
        print(log.read_text()[-20_000:])


@shared_task(name="add")
def add(x: int, y: int) -> int:
    return x + y


@shared_task(name="total")
def total(numbers: list[int]) -> int:
    return sum(numbers)


@shared_task(name="fail")
def fail(user: str) -> None:
    raise ValueError(f"no user {user}")


@shared_task(
    name="fail_late", acks_late=True, autoretry_for=[ValueError], max_retries=1, default_retry_delay=0.1
)
def fail_late(user: str) -> None:
    raise ValueError(f"no user {user}")


@shared_task(name="record", acks_late=True, ignore_result=True)
def record(path: str, line: Any) -> None:
    with open(path, "a") as file:
        file.write(f"{line}\n")


@shared_task(name="block")
def block(path: str) -> None:
    """Record the start in `path`, and run until that file's directory contains ``continue``."""
    record(path, "started")
    while not Path(path).with_name("continue").exists():
        time.sleep(0.02)


@shared_task(name="block_late", acks_late=True)
def block_late(path: str) -> None:
    block(path)
