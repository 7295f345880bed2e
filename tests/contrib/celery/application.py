"""A Celery application for the tests. Only its connection settings are specific to z4."""

from __future__ import annotations

import json
import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import billiard
from celery import VERSION, Celery, Task, group, shared_task
from celery.backends.cache import CacheBackend
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from celery.result import AsyncResult
from celery.signals import before_task_publish
from celery.worker.control import control_command, inspect_command
from celery.worker.request import Request
from kombu import Exchange, Queue
from kombu.common import Broadcast

from tests.contrib.celery import programs  # noqa: F401 - It registers its tasks.
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import Client

ROOT = Path(__file__).resolve().parents[3]
CLOCK_JUMP_S = 3600
"""The time that a worker skips, in seconds. See `run_worker`."""


def create_app(url: str, backend: str = "") -> Celery:
    created = Celery("shop", broker=url, backend=backend or url)
    if url.startswith("z4:"):
        created.conf.broker_transport_options = {"lease_seconds": float(os.environ.get("LEASE_SECONDS", 60))}
    created.conf.accept_content = ["json", "pickle"]
    created.conf.update(json.loads(os.environ.get("SHOP_SETTINGS", "{}")))
    created.conf.task_queues = [
        Queue("celery"),
        Queue("other", Exchange("other"), "other"),
        Queue("topics", Exchange("topics", "topic"), "orders.#"),
        Broadcast("everyone", routing_key="celery"),
    ]
    return created


app = create_app(os.environ.get("BROKER_URL", "z4://"), os.environ.get("BACKEND_URL", ""))
if os.environ.get("SPAWNS"):
    app.conf.worker_pool_start_method = "spawn"
    if VERSION < (5, 7):  # Celery 5.7 does this when it finds that setting.
        os.environ["FORKED_BY_MULTIPROCESSING"] = "1"
        billiard.set_start_method("spawn", force=True)
if _jump := os.environ.get("CLOCK_JUMP_FILE"):
    _monotonic = time.monotonic
    time.monotonic = lambda: _monotonic() + (CLOCK_JUMP_S if os.path.exists(_jump) else 0)


class Shop:
    """The producer's side of the application, under a name that no other test uses."""

    def __init__(self, cluster: Any, backend: str = "") -> None:
        self.name = f"shop{os.urandom(4).hex()}"
        self.client = cluster.client
        self.namespace = f"{self.name}.celery"
        self.url = f"z4://{cluster.address}/{self.name}"
        self.backend = backend
        self.app = create_app(self.url, backend)

    def find_tasks(self, result: AsyncResult) -> list[Any]:
        tasks = self.client.list(self.namespace)
        return [task for task in tasks if task.metadata.get("task_id") == result.id]

    def wait_for_states(self, result: AsyncResult, *states: str) -> Any:
        """Wait until the z4 tasks of a Celery task have `states`, and return the last one."""

        def find_last() -> Any:
            tasks = self.find_tasks(result)
            return tuple(task.state for task in tasks) == states and tasks[-1]

        return wait_for(find_last, f"states {states}")


@contextmanager
def open_shop(cluster: Any) -> Iterator[Shop]:
    """Yield an application on all peers of a `FaultyCluster`."""
    first, *others = addresses = [peer.service_address for peer in cluster.members]
    with Client(addresses, rpc_timeout=HANG_TIMEOUT_S) as client:
        created = Shop(SimpleNamespace(client=client, address=first))
        created.url += "?" + "&".join([f"timeout={HANG_TIMEOUT_S}", *(f"peer={one}" for one in others)])
        created.app = create_app(created.url)
        with created.app:
            yield created


def read_lines(path: Path) -> list[str]:
    return path.read_text().split() if path.exists() else []


@contextmanager
def run_celery_worker(
    url: str,
    log: Path,
    *options: str,
    lease_s: float = 60,
    source: Path = ROOT,
    backend: str = "",
    spawns: bool = False,
    clock_jump_file: Path | None = None,
) -> Iterator[subprocess.Popen[bytes]]:
    """Start a worker with the command line `options`, wait until it is ready, and kill it afterwards.

    The worker imports z4 from the directory `source`. If `spawns` is True, its prefork pool does not fork.
    Once `clock_jump_file` exists, `time.monotonic` is `CLOCK_JUMP_S` ahead in the worker and its children.
    """
    command = [sys.executable, "-m", "celery", "-A", __name__, "worker", "--loglevel=info", *options]
    environment = os.environ | {"BROKER_URL": url, "LEASE_SECONDS": str(lease_s), "C_FORCE_ROOT": "1"}
    environment |= {"BACKEND_URL": backend, "SPAWNS": "1" if spawns else ""}
    environment["CLOCK_JUMP_FILE"] = str(clock_jump_file or "")
    environment["PYTHONPATH"] = os.pathsep.join([*filter(None, [os.environ.get("PYTHONPATH")]), str(ROOT)])
    with log.open("w") as output:
        worker = subprocess.Popen(
            command, cwd=source, env=environment, stdout=output, stderr=output, start_new_session=True
        )
    try:
        wait_for(lambda: " ready." in log.read_text() or worker.poll() is not None, "a ready worker")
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


@shared_task(name="fail_after_warning")
def fail_after_warning() -> None:
    logging.getLogger(__name__).warning("started by %s", billiard.get_start_method())
    raise ValueError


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


@shared_task(name="record_early", ignore_result=True)
def record_early(path: str, line: Any) -> None:
    record(path, line)


@shared_task(name="block")
def block(path: str) -> None:
    """Record the start in `path`, and run until that file's directory contains ``continue``."""
    record(path, "started")
    while not Path(path).with_name("continue").exists():
        time.sleep(0.02)


@shared_task(name="block_late", acks_late=True)
def block_late(path: str) -> None:
    block(path)


@before_task_publish.connect
def block_at_gate(headers: dict[str, Any], **_: Any) -> None:
    """Block before a message is sent if its header ``gate`` has a path."""
    if "gate" in headers:
        block(headers["gate"])


@shared_task(name="send_batch", bind=True)
def send_batch(self: Any, path: str) -> str:
    with self.app.producer_or_acquire() as producer, producer.batch():
        sent = echo.apply_async((1,), producer=producer)
        block(path)
    return sent.id


@shared_task(name="retry_and_block", bind=True)
def retry_and_block(self: Any, path: str) -> None:
    self.retry(countdown=3600, throw=False)
    block(path)


@shared_task(name="fail_at_length")
def fail_at_length(path: str) -> None:
    """Block, and then fail with an outcome that does not fit into a pipe of the default size."""
    block(path)
    raise ValueError("x" * 30_000)


@shared_task(name="echo")
def echo(value: Any) -> Any:
    return value


@shared_task(name="echo_ignored", ignore_result=True)
def echo_ignored(value: Any) -> Any:
    return value


@shared_task(name="noise")
def noise(size: int) -> str:
    """Return `size` characters that compress poorly."""
    return os.urandom(size // 2).hex()


@shared_task(name="measure")
def measure(values: list[str]) -> int:
    return sum(map(len, values))


@shared_task(name="describe", bind=True)
def describe(self: Any, *names: str) -> list[Any]:
    """Return attributes of the request."""
    return [self.request.delivery_info.get(name, self.request.get(name)) for name in names]


@shared_task(name="flaky", bind=True, max_retries=None)
def flaky(self: Any, failures: int, retry_options: dict[str, Any] | None = None, path: str = "") -> list[Any]:
    if self.request.retries < failures:
        if path:
            block(path)
        self.retry(exc=ConnectionError("the gateway is down"), **{"countdown": 0} | (retry_options or {}))
    info = self.request.delivery_info
    return [self.request.retries, info["routing_key"], bool(info["redelivered"])]


class RetryingTask(Task):
    """A base class that retries outside the task's function."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        try:
            return super().__call__(*args, **kwargs)
        except ConnectionError as error:
            raise self.retry(exc=error, countdown=0) from error


@shared_task(name="fail_once", bind=True, base=RetryingTask)
def fail_once(self: Any) -> None:
    if not self.request.retries:
        raise ConnectionError("the gateway is down")


@control_command()
def raise_signal(state: Any, number: int) -> None:
    """Send the worker a signal between two events of its main loop.

    A cold shutdown can hang if its signal interrupts a callback of the pool, which holds the job's lock.
    """
    state.consumer.call_soon(signal.raise_signal, number)


@inspect_command()
def timers(state: Any) -> dict[str, float]:
    """Return the Unix time at which the worker will start each delayed task that it holds, by task ID."""
    offset_s = time.time() - time.monotonic()
    return {
        request.id: timer.eta + offset_s
        for timer in state.consumer.timer.schedule.queue
        for request in timer.entry.args
        if isinstance(request, Request)
    }


@shared_task(name="require_file")
def require_file(path: str) -> str:
    return Path(path).read_text()


@shared_task(name="fail_with_other_backend", backend=CacheBackend(app, backend="memory"))
def fail_with_other_backend() -> None:
    raise ValueError


class GatedRequest(Request):
    """A request that blocks the worker's timers, including its time limit, until the task has started."""

    def on_accepted(self, *args: object, **kwargs: object) -> None:
        super().on_accepted(*args, **kwargs)
        while not Path(self.args[0]).exists():
            time.sleep(0.01)


@shared_task(name="await_soft_limit", Request=GatedRequest)
def await_soft_limit(path: str) -> str:
    try:
        Path(path).touch()
        time.sleep(600)
    except SoftTimeLimitExceeded:
        return "interrupted"
    return "finished"


@shared_task(name="sleep")
def sleep(duration_s: float, path: str = "") -> Any:
    if path:
        record(path, "started")
    time.sleep(duration_s)
    return duration_s


@shared_task(name="progress", bind=True, track_started=True)
def progress(self: Any, path: str) -> None:
    block(path)
    for step in range(3):
        self.update_state(state="PROGRESS", meta=step)


@shared_task(name="replace_with_group", bind=True)
def replace_with_group(self: Any, value: int) -> None:
    raise self.replace(group(echo.s(value), echo.s(value + 1)))


@shared_task(name="add_member", bind=True)
def add_member(self: Any, value: int) -> int:
    self.add_to_chord(echo.s(value + 1))
    return value


@shared_task(name="ignore")
def ignore(path: str) -> None:
    record(path, "ignored")
    raise Ignore


@shared_task(name="requeue_once", acks_late=True, reject_on_worker_lost=True)
def requeue_once(path: str, crash: bool) -> int:
    record(path, "started")
    if len(read_lines(Path(path))) > 1:
        return len(read_lines(Path(path)))
    if crash:
        os.kill(os.getpid(), signal.SIGKILL)
    raise Reject(requeue=True)


@shared_task(name="reject", acks_late=True)
def reject(requeue: bool) -> None:
    raise Reject("unwanted", requeue=requeue)


@shared_task(name="end_late", bind=True, acks_late=True, max_retries=None)
def end_late(self: Any, path: str, ending: str) -> str:
    block(path)
    try:
        self.update_state(state="PROGRESS")
        if ending == "retry":
            self.retry(queue="other")
        if ending == "fail":
            raise KeyError(path)
        return ending
    finally:
        record(path, "ended")


class SoldOut(Exception):
    pass


@shared_task(name="buy", throws=(SoldOut,), autoretry_for=[SoldOut], max_retries=0, default_retry_delay=0)
def buy(error: str) -> None:
    class LastSeatSold(SoldOut):
        """A subclass that cannot be pickled."""

    raise {"listed": SoldOut, "subclass": LastSeatSold, "other": KeyError}[error]("no seats")


@shared_task(
    name="buy_late",
    throws=(SoldOut,),
    acks_late=True,
    autoretry_for=[SoldOut],
    max_retries=2,
    default_retry_delay=0,
)
def buy_late() -> None:
    raise SoldOut("no seats")


@shared_task(name="crash")
def crash() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@shared_task(name="record_error")
def record_error(request: Any, error: Exception, traceback: Any, path: str) -> None:
    record(path, type(error).__name__)
