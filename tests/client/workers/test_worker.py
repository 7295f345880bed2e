"""Tests for `Worker`: handler outcomes, lease renewal and graceful shutdown."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from pathlib import Path

import pytest

from tests.client.workers.running import running, state
from tests.client.workers.unruly_handlers import BLOCKING, ENDLESS, KINDS
from tests.waiting import EXPIRING_TIMEOUT_S, HANG_TIMEOUT_S, until, wait_for
from z4sql.client import (
    Dead,
    NotFound,
    Retry,
    Snooze,
    Task,
    TaskFailed,
    Unavailable,
    WaitTimeout,
    Worker,
    current_attempt,
)
from z4sql.client.consumer.leases import INTERRUPTED
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]


def test_worker_acks_when_the_handler_returns_and_nacks_when_it_raises(cluster: TestCluster) -> None:
    client = cluster.client
    client.namespaces.set(
        "verdicts",
        max_attempts=3,
        min_backoff=timedelta(milliseconds=1),
        max_backoff=timedelta(milliseconds=1),
    )
    worker = Worker(cluster.address, name="verdicts-worker")
    seen: dict[str, list[Task]] = {}

    @worker.handler("verdicts", concurrency=4)
    async def handle(task: Task) -> None:
        seen.setdefault(task.payload.decode(), []).append(task)
        match task.payload:
            case b"fine":
                return
            case b"once more":
                if task.attempts == 1:
                    raise Retry("not yet", delay=0.01)
            case b"hopeless":
                raise Dead("no such address")
            case _:
                raise OSError("no route")

    ids = {
        name: client.create("verdicts", payload=name.encode())
        for name in ("fine", "once more", "hopeless", "broken")
    }
    ends = {"fine": "done", "once more": "done", "hopeless": "dead", "broken": "dead"}
    with running(worker):
        wait_for(lambda: all(state(client, "verdicts", ids[name]) == end for name, end in ends.items()))
    assert {name: len(tasks) for name, tasks in seen.items()} == {
        "fine": 1, "once more": 2, "hopeless": 1, "broken": 3,
    }  # fmt: skip
    assert seen["once more"][1].last_error == "not yet"
    assert client.get("verdicts", ids["hopeless"]).last_error == "no such address"
    assert client.get("verdicts", ids["broken"]).last_error == "OSError: no route"
    assert "verdicts-worker" in {event.detail for event in client.get("verdicts", ids["fine"]).events}


def test_wait_returns_the_handler_result(cluster: TestCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    # A wait omits the task's state if the peer does not respond within the grace period.
    monkeypatch.setattr("z4sql.client.async_client.WAIT_GRACE_S", HANG_TIMEOUT_S)
    client = cluster.client
    client.namespaces.set("results", max_attempts=1)
    worker = Worker(cluster.address)
    snoozed: list[Task] = []

    @worker.handler("results")
    async def handle(task: Task) -> object:
        match task.payload:
            case b"later" if len(snoozed) < 3:
                snoozed.append(task)
                raise Snooze(delay=timedelta(milliseconds=50), reason="busy")
            case b"dead":
                raise Dead("no such address")
            case b"long":
                return "x" * 65536
            case b"other":
                return {"neither": "text"}
        return f"made of {task.payload.decode()}"

    contents = (b"text", b"later", b"long", b"other", b"dead")
    ids = {content: client.create("results", payload=content) for content in contents}
    with pytest.raises(WaitTimeout, match="scheduled"):
        client.wait("results", ids[b"text"], timeout=0.05)
    with running(worker):
        results = [client.wait("results", ids[content]) for content in contents[:-1]]
        with pytest.raises(TaskFailed, match="no such address") as ended:
            client.wait("results", ids[b"dead"])
    assert results == [b"made of text", b"made of later", b"x" * 65536, b'{"neither": "text"}']
    assert ended.value.state == "dead" and "no such address" in ended.value.last_error
    assert [task.attempts for task in snoozed] == [1] * 3
    assert client.get("results", ids[b"later"]).attempts == 1
    with pytest.raises(NotFound):
        client.wait("results", ids[b"text"][:-1] + "Z", timeout=0.05)


def test_lifespan_receives_the_worker(cluster: TestCluster) -> None:
    worker, values = Worker(cluster.address, lifespan=nullcontext), []
    worker.handler("lifespan", limit=1)(lambda _: values.append(current_attempt().lifespan_value))
    cluster.client.create("lifespan")
    worker.run()
    assert values == [worker]


def test_handler_notices_an_expired_lease_before_the_worker_does(cluster: TestCluster) -> None:
    worker, seen = Worker(cluster.address), []

    @worker.handler("doubtful", limit=1)
    def handle(_: Task) -> None:
        attempt = current_attempt()
        seen.append(attempt.is_canceled)
        lost = attempt.delivery.lost
        deadline_s, lost.deadline_s = lost.deadline_s, 0
        seen.append(attempt.is_canceled)
        lost.deadline_s = deadline_s

    task_id = cluster.client.create("doubtful")
    worker.run()
    task = cluster.client.get("doubtful", task_id, linearizable=True)
    assert (seen, task.attempts) == ([False, True], 0) and INTERRUPTED in task.events[-1].detail


def test_sync_handlers_run_concurrently_in_threads(cluster: TestCluster) -> None:
    client = cluster.client
    worker = Worker(cluster.address)
    together = threading.Barrier(5, timeout=HANG_TIMEOUT_S)

    @worker.handler("threads", concurrency=5)
    def handle(_: Task) -> None:
        together.wait()

    ids = [client.create("threads") for _ in range(10)]
    with running(worker):
        wait_for(lambda: all(state(client, "threads", one) == "done" for one in ids))
    assert all(client.get("threads", one).attempts == 1 for one in ids)


def test_concurrency_limits_the_number_of_running_handlers(cluster: TestCluster) -> None:
    client = cluster.client
    worker = Worker(cluster.address)
    now, max_running = 0, 0

    @worker.handler("bounded", concurrency=3)
    async def handle(_: Task) -> None:
        nonlocal now, max_running
        now += 1
        max_running = max(max_running, now)
        await until(lambda: max_running >= 3)
        await asyncio.sleep(0.02)
        now -= 1

    ids = [client.create("bounded") for _ in range(30)]
    with running(worker):
        wait_for(lambda: all(state(client, "bounded", one) == "done" for one in ids))
    assert max_running == 3


def test_worker_extends_the_lease_of_a_long_running_handler(cluster: TestCluster) -> None:
    """The handler returns once the worker itself has seen an extension, because the leader also extends."""
    client, worker = cluster.client, Worker(cluster.address)

    @worker.handler("long", ack_deadline=timedelta(seconds=2))
    async def handle(_: Task) -> None:
        lost = current_attempt()._state.delivery.lost
        first_deadline_s = lost.deadline_s
        await until(lambda: lost.deadline_s > first_deadline_s)

    task_id = client.create("long")
    with running(worker):
        wait_for(lambda: state(client, "long", task_id) == "done")


def test_handler_is_canceled_when_its_task_is_canceled(cluster: TestCluster) -> None:
    client = cluster.client
    worker = Worker(cluster.address)
    started, cancelled = threading.Event(), threading.Event()

    @worker.handler("taken")
    async def handle(_: Task) -> None:
        started.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled.set()
            raise

    task_id = client.create("taken")
    with running(worker):
        assert started.wait(HANG_TIMEOUT_S)
        client.cancel("taken", task_id)
        assert cancelled.wait(HANG_TIMEOUT_S)
    assert state(client, "taken", task_id) == "canceled"


class _Unprintable(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no words")


class _Later(Retry):
    """A `Retry` subclass that does not initialize the attributes of its base class."""

    def __init__(self, when: str) -> None:
        self.when = when


def _retry_in(delay: float) -> Exception:
    return Retry("later", delay=delay)


@pytest.mark.parametrize(
    ("name", "fail", "error_pattern"),
    [
        ("surrogates", lambda: ValueError("no \ud800"), r"ValueError: no \?"),
        ("wordless", _Unprintable, "_Unprintable: <unprintable _Unprintable>"),
        ("by_itself", asyncio.CancelledError, "the handler was canceled"),
        ("too_late", lambda: _retry_in(float("inf")), "ValueError: delay: must be between 0 and 31622400"),
        ("text_delay", lambda: _retry_in("busy"), "TypeError: delay: must be a timedelta or a number"),
        ("own_verdict", lambda: _Later("soon"), "^soon$"),
        ("never", lambda: _retry_in(float("nan")), "ValueError: delay: must be between 0 and 31622400"),
    ],
)
@pytest.mark.parametrize("plain", [False, True], ids=["async", "plain"])
def test_task_is_retried_after_any_kind_of_handler_failure(
    cluster: TestCluster,
    caplog: pytest.LogCaptureFixture,
    name: str,
    fail: Callable[[], BaseException],
    error_pattern: str,
    plain: bool,
) -> None:
    # pytest cannot send a captured log with surrogates to the process that reports the results.
    caplog.set_level(logging.CRITICAL, "z4.worker")
    client, namespace = cluster.client, f"fails_{name}_{plain}"
    client.namespaces.set(namespace, min_backoff=timedelta(hours=1))
    worker = Worker(cluster.address)

    async def handle(_: Task) -> None:
        raise fail()

    def handle_sync(_: Task) -> None:
        raise fail()

    worker.handler(namespace)(handle_sync if plain else handle)
    task_id = client.create(namespace)
    with running(worker):
        wait_for(lambda: client.get(namespace, task_id).last_error != "")
    task = client.get(namespace, task_id)
    assert (task.state, task.attempts) == ("scheduled", 1)
    assert re.search(error_pattern, task.last_error), task.last_error


def test_worker_continues_when_a_log_handler_blocks_and_then_fails(cluster: TestCluster) -> None:
    client, released = cluster.client, threading.Event()
    client.namespaces.set("unlogged", max_attempts=1)
    worker = Worker(cluster.address)

    class Stuck(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            released.wait(HANG_TIMEOUT_S)
            raise ConnectionError("the log's server is gone")

    @worker.handler("unlogged", concurrency=1)
    def handle(_: Task) -> None:
        raise OSError("no route")

    def are_dead() -> bool:
        return all(state(client, "unlogged", one) == "dead" for one in ids)

    stuck, logger = Stuck(), logging.getLogger("z4.worker")
    logger.addHandler(stuck)
    try:
        with running(worker):
            ids = [client.create("unlogged") for _ in range(3)]
            wait_for(are_dead)
            released.set()
            ids = [client.create("unlogged") for _ in range(3)]
            wait_for(are_dead)
    finally:
        released.set()
        logger.removeHandler(stuck)


def test_worker_retries_tasks_when_a_thread_cannot_be_started(
    cluster: TestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, start, raised = cluster.client, threading.Thread.start, []

    def start_later(thread: threading.Thread) -> None:
        if thread.name == "z4 threadless" and len(raised) < 5:
            raised.append(thread)
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_later)
    client.namespaces.set(
        "threadless", min_backoff=timedelta(milliseconds=1), max_backoff=timedelta(milliseconds=1)
    )
    worker = Worker(cluster.address)
    errors: set[str] = set()

    @worker.handler("threadless", concurrency=2)
    def handle(task: Task) -> None:
        errors.add(task.last_error)

    ids = [client.create("threadless") for _ in range(4)]
    with running(worker):
        wait_for(lambda: all(state(client, "threadless", one) == "done" for one in ids))
    assert "RuntimeError: can't start new thread" in errors


@pytest.mark.parametrize(("lease_s", "block_s"), [(600, 1), pytest.param(4, 6, marks=pytest.mark.scenario)])
def test_worker_survives_misbehaving_handlers_and_reports_their_errors(
    cluster: TestCluster, tmp_path: Path, lease_s: int, block_s: int
) -> None:
    """A worker survives handlers that misbehave, and reports their errors.

    All handlers run in one worker. None of them may cause another to lose its lease, or delay the shutdown.
    """
    client = cluster.client
    created_ids = {}
    for namespace in (*KINDS, *ENDLESS, BLOCKING):
        client.namespaces.set(namespace, min_backoff=timedelta(hours=1))
        if namespace != BLOCKING:
            created_ids[namespace] = client.create(namespace)

    def get_task(namespace: str) -> Task:
        return client.get(namespace, created_ids[namespace], linearizable=True)

    active_events = {"created", "leased", "extended"}
    log = tmp_path / "log"
    # The worker must ignore proxy variables.
    environment = {**os.environ, "http_proxy": "http://127.0.0.1:9", "grpc_proxy": "http://127.0.0.1:9"}
    environment |= {"LEASE_S": str(lease_s), "BLOCK_S": str(block_s)}
    argv = [sys.executable, "-m", "tests.client.workers.unruly_handlers", cluster.address]
    with (
        log.open("w") as written,
        subprocess.Popen(argv, stdout=written, stderr=written, env=environment) as worker,
    ):
        try:
            for namespace, kind in KINDS.items():
                wait_for(
                    lambda one=namespace: get_task(one).events[-1].kind not in active_events,  # type: ignore[misc]
                )
                task = get_task(namespace)
                assert (task.state, task.attempts) == ("done" if kind.error is None else kind.state, 1), task
                assert re.search(kind.error or "^$", task.last_error), task
            created_ids[BLOCKING] = client.create(BLOCKING)
            for namespace in (*ENDLESS, BLOCKING):
                wait_for(lambda one=namespace: get_task(one).state == "leased")
            # With a short lease, this shows that leases are renewed while the handlers' loop is blocked.
            time.sleep(block_s)
            assert {get_task(namespace).attempts for namespace in (*ENDLESS, BLOCKING)} == {1}
            worker.send_signal(signal.SIGTERM)
            assert worker.wait(HANG_TIMEOUT_S) == 0, log.read_text()
        finally:
            worker.kill()
    assert "ended well" in log.read_text()
    for namespace in (*ENDLESS, BLOCKING):
        task = get_task(namespace)
        # An attempt that a shutdown interrupts does not count.
        assert (task.state, task.attempts) == ("scheduled", 0), task
        assert "the worker stopped" in task.events[-1].detail, task
        client.delete(namespace, task.id)


def test_coroutine_returned_by_a_sync_handler_is_awaited(cluster: TestCluster) -> None:
    """If a synchronous handler returns a coroutine, the worker awaits it before acking the task.

    This happens when a synchronous decorator wraps an async handler.
    """
    client = cluster.client
    worker = Worker(cluster.address)
    ran: list[str] = []

    async def work(task: Task) -> None:
        await asyncio.sleep(0.05)
        ran.append(task.id)

    worker.handler("wrapped")(lambda task: work(task))
    task_id = client.create("wrapped")
    with running(worker):
        wait_for(lambda: state(client, "wrapped", task_id) == "done")
    assert ran == [task_id]


def test_task_is_acked_when_its_handler_suppresses_cancellation_and_returns(cluster: TestCluster) -> None:
    client = cluster.client
    worker = Worker(cluster.address, grace=0.1)
    started = threading.Event()

    @worker.handler("hurried")
    async def handle(_: Task) -> None:
        started.set()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()

    task_id = client.create("hurried")
    with running(worker):
        assert started.wait(HANG_TIMEOUT_S)
    assert state(client, "hurried", task_id) == "done"


def test_worker_exits_immediately_when_stopped_before_it_runs(cluster: TestCluster) -> None:
    worker = Worker(cluster.address)
    worker.handler("stopped_first")(print)
    task_id = cluster.client.create("stopped_first")
    worker.stop()
    thread = threading.Thread(target=worker.run)
    thread.start()
    thread.join(HANG_TIMEOUT_S)
    assert not thread.is_alive()
    task = cluster.client.get("stopped_first", task_id, linearizable=True)
    assert (task.state, task.attempts) == ("scheduled", 0), "it took nothing"


def test_worker_logs_an_unknown_namespace(cluster: TestCluster, caplog: pytest.LogCaptureFixture) -> None:
    cluster.client.namespaces.set("known")
    worker = Worker(cluster.address)
    worker.handler("known")(print)
    worker.handler("mistyped")(print)
    with running(worker):
        wait_for(lambda: "namespace_not_found" in caplog.text)
    assert "mistyped" in caplog.text and "=known" not in caplog.text


def test_worker_without_handlers_raises() -> None:
    with pytest.raises(ValueError, match="no handlers"):
        Worker("127.0.0.1:1").run()


async def test_run_inside_an_event_loop_suggests_run_async() -> None:
    with pytest.raises(RuntimeError, match="await worker.run_async"):
        Worker().run()


def test_invalid_handler_is_rejected_at_registration() -> None:
    worker = Worker("127.0.0.1:1")

    def generator(_: Task) -> Iterator[None]:
        yield

    async def generates(_: Task) -> AsyncIterator[None]:
        yield

    for wrong in (generator, generates):
        with pytest.raises(TypeError, match="must not be a generator"):
            worker.handler("n")(wrong)
    with pytest.raises(TypeError, match="missing namespace"):
        worker.handler(print)  # type: ignore[arg-type]  # without parentheses
    for concurrency in (0, 10_001):
        with pytest.raises(ValueError, match="concurrency: must be between 1 and 10000"):
            worker.handler("n", concurrency=concurrency)


def test_process_handler_is_rejected_when_fork_is_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "fork")
    with pytest.raises(ValueError, match="lacks fork"):
        Worker("127.0.0.1:1").handler("n", process=True)


def test_burst_worker_error_lists_the_endpoints_when_the_cluster_is_unreachable() -> None:
    worker = Worker(["127.0.0.1:1", "127.0.0.1:2"], rpc_timeout=EXPIRING_TIMEOUT_S, burst=True)
    worker.handler("n")(print)
    with pytest.raises(Unavailable, match=r"127\.0\.0\.1:1, 127\.0\.0\.1:2 .*refused.*: start a local peer"):
        worker.run()


@pytest.mark.parametrize("patch", ["", "thread=False", "thread=False, select=False"])
def test_client_works_under_gevent_or_explains_the_required_patching(
    cluster: TestCluster, patch: str
) -> None:
    program = f"""
import sys
from gevent import monkey
monkey.patch_all({patch})
from z4sql.client import AsyncClient, Client, Worker

worker = Worker(sys.argv[1])

@worker.handler("gevent")
def handle(task):
    worker.stop()

in_process = lambda: worker.handler("gevent", process=True)
for begin in (in_process, lambda: Client(sys.argv[1]), lambda: AsyncClient(sys.argv[1]), worker.run):
    try:
        made = begin()
        if isinstance(made, Client):
            with made:
                made.create("gevent")
    except RuntimeError as problem:
        print(problem)
"""
    argv = [sys.executable, "-c", program, cluster.address]
    ended = subprocess.run(argv, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=True)
    assert "Exception in thread" not in ended.stderr
    works = patch == "thread=False, select=False"
    assert ended.stdout.count("patch_all(thread=False, select=False)") == (0 if works else 1), ended
    assert ended.stdout.count("patch_all(thread=False, select=False, os=False, signal=False)") == 1, ended
    assert bool(cluster.client.change_tasks("gevent", "purge", states=["done"])) is works


PROGRAM = """
import asyncio, os, sys, time
from z4sql.client import Worker
worker = Worker(sys.argv[1], grace=float(sys.argv[2]))

def report(event, task):
    # One write, because the pieces that `print` writes in two threads can interleave.
    os.write(1, f"{event} {task.id}\\n".encode())

@worker.handler("drained", concurrency=2)
async def slow(task):
    report("began", task)
    await asyncio.sleep(float(task.payload))
    report("ended", task)

@worker.handler("drained-threads", concurrency=1)
def stuck(task):
    report("began", task)
    time.sleep(600)

worker.run()
"""


@contextmanager
def run_program(cluster: TestCluster, grace_s: float, tmp_path: Path) -> Iterator[subprocess.Popen[str]]:
    path = tmp_path / "worker.py"
    path.write_text(PROGRAM)
    process = subprocess.Popen(
        [sys.executable, str(path), cluster.address, str(grace_s)], stdout=subprocess.PIPE, text=True
    )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def test_sigterm_finishes_running_tasks_and_leases_no_more(cluster: TestCluster, tmp_path: Path) -> None:
    client = cluster.client
    ids = [client.create("drained", payload=b"3") for _ in range(4)]
    with run_program(cluster, 20, tmp_path) as process:
        assert process.stdout is not None
        started_ids = {process.stdout.readline().split()[1] for _ in range(2)}
        process.send_signal(signal.SIGTERM)
        output, _ = process.communicate(timeout=HANG_TIMEOUT_S)
    assert process.returncode == 0
    assert sorted(output.split()) == sorted(["ended", "ended", *started_ids])
    states = {one: client.get("drained", one, linearizable=True) for one in ids}
    assert {one for one, task in states.items() if task.state == "done"} == started_ids
    assert {task.attempts for one, task in states.items() if one not in started_ids} == {0}
    client.change_tasks("drained", "purge")


def test_running_tasks_are_released_when_the_grace_period_expires(
    cluster: TestCluster, tmp_path: Path
) -> None:
    client = cluster.client
    slow = client.create("drained", payload=b"60")
    stuck = client.create("drained-threads")
    with run_program(cluster, 0.3, tmp_path) as process:
        assert process.stdout is not None
        started_ids = {process.stdout.readline().split()[1] for _ in range(2)}
        assert started_ids == {slow, stuck}
        process.send_signal(signal.SIGTERM)
        process.wait(HANG_TIMEOUT_S)
    assert process.returncode == 0
    for namespace, task_id in (("drained", slow), ("drained-threads", stuck)):
        task = client.get(namespace, task_id, linearizable=True)
        assert (task.state, task.attempts) == ("scheduled", 0)
        assert "the worker stopped" in task.events[-1].detail


IN_PROCESSES = """
import os, sys, time
from datetime import timedelta
from z4sql.client import Client, Worker

client = Client(sys.argv[1])
worker = Worker(sys.argv[1], import_path="jobs:worker", grace=60)

@worker.handler("processes", concurrency=1, ack_deadline=timedelta(minutes=10), process=True)
def handle(task):
    print("began", task.payload.decode(), os.getpid(), flush=True)
    if task.payload == b"endless":
        time.sleep(10_000)
    if task.payload == b"orphan":
        os.kill(os.getppid(), 9)
    return client.create("made")

@worker.handler("extended", concurrency=1, process=True)
def sleep(task):
    print("began", task.id, os.getpid(), flush=True)
    time.sleep(10_000)

if __name__ == "__main__":
    client.create("processes", payload=b"first")
    worker.run()
"""


@contextmanager
def worker_with_processes(
    cluster: TestCluster, directory: Path
) -> Iterator[tuple[subprocess.Popen[str], Callable[[], str]]]:
    """Start the worker, and yield it with a function that waits for the next started task's label."""
    (script := directory / "jobs.py").write_text(IN_PROCESSES)
    argv = [sys.executable, str(script), cluster.address]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        output = process.stdout
        assert output is not None
        try:
            yield process, lambda: output.readline().split()[1]
        finally:
            process.kill()


def test_handler_process_is_reused_and_stops_with_its_lease_or_worker(
    cluster: TestCluster, tmp_path: Path
) -> None:
    client = cluster.client
    with worker_with_processes(cluster, tmp_path) as (process, read_started):
        assert process.stdout is not None
        first = process.stdout.readline().split()
        client.create("processes", payload=b"second")
        second = process.stdout.readline().split()
        assert (first[1], second[1]) == ("first", "second") and first[2] == second[2], "it is used again"
        lost = client.create("extended")
        assert read_started() == lost
        client.cancel("extended", lost)
        assert client.wait("processes", client.create("processes", payload=b"third")), (
            "a client must work in the handler's process"
        )
        assert read_started() == "third"
        next_one = client.create("extended")
        assert read_started() == next_one
        held = client.create("processes", payload=b"endless")
        assert read_started() == "endless"
        process.kill()
        # This returns only once no child holds the worker's output open, and so none holds its connections.
        process.communicate(timeout=HANG_TIMEOUT_S)
    wait_for(lambda: state(client, "processes", held) == "scheduled")
    client.change_tasks("processes", "purge")
    client.change_tasks("extended", "purge")


def test_worker_exits_with_an_error_when_it_can_no_longer_start_processes(
    cluster: TestCluster, tmp_path: Path
) -> None:
    client = cluster.client
    with worker_with_processes(cluster, tmp_path) as (process, read_started):
        assert read_started() == "first"
        orphan = client.create("processes", payload=b"orphan")
        _, problems = process.communicate(timeout=HANG_TIMEOUT_S)
    assert process.returncode == 1 and "restart the worker" in problems
    assert state(client, "processes", orphan) == "done"
