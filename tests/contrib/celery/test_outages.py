"""An outage or a shutdown changes neither the outcome of a task nor how often its messages are sent."""

import json
import os
import signal
from contextlib import contextmanager
from pathlib import Path

import pytest
from celery import chord

from tests.contrib.celery import application as tasks
from tests.contrib.celery.application import Shop, echo, read_lines, run_celery_worker
from tests.contrib.celery.results import describe
from tests.system.support.peers import children_of
from tests.waiting import HANG_TIMEOUT_S, wait_for

pytestmark = pytest.mark.system

CALL_TIMEOUT_S = 1
"""The time after which a call of the worker fails, so that a short pause of the peer is an outage."""
WAITING = "is waiting until z4 is available"


@pytest.fixture
def shop(cluster):
    created = Shop(cluster)
    with created.app:
        yield created


@contextmanager
def pause(cluster):
    """Stop the peer. It executes the requests that it has received when it continues."""
    cluster._process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        cluster._process.send_signal(signal.SIGCONT)


def start_worker(shop, log, *options):
    return run_celery_worker(f"{shop.url}?timeout={CALL_TIMEOUT_S}", log, *options)


def wait_for_starts(path: Path, count: int) -> None:
    wait_for(lambda: len(read_lines(path)) == count, f"{count} starts")


def test_outage_only_delays_results_chains_retries_and_chords(cluster, shop, tmp_path):
    path, errors, log = tmp_path / "records", tmp_path / "errors", tmp_path / "log"
    errback = tasks.record_error.s(str(errors))
    plain = tasks.block.apply_async((str(path),), link_error=errback)
    failed = tasks.end_late.apply_async((str(path), "fail"), link_error=errback)
    retried = tasks.flaky.delay(1, path=str(path))
    chained = (echo.s(1) | echo.s().set(headers={"gate": str(path)})).delay()
    callback = chord([tasks.block.s(str(path))])(echo.s())
    batched = tasks.send_batch.delay(str(path))

    with start_worker(shop, log, "--concurrency=6"):
        wait_for_starts(path, 6)
        with pause(cluster):
            path.with_name("continue").touch()
            wait_for(lambda: log.read_text().count(f"] {WAITING}") == 6, "all tasks to wait")

        for result in (plain, retried, chained.parent, chained, callback, batched):
            shop.wait_for_states(result, "done")
            assert result.state == "SUCCESS"
        shop.wait_for_states(shop.app.AsyncResult(batched.result), "done")
        shop.wait_for_states(failed, "dead")

    assert describe(failed) == "FAILURE KeyError"
    assert read_lines(errors) == ["KeyError"]
    assert read_lines(path).count("started") == 6


def test_task_that_is_canceled_while_it_waits_stores_no_result(cluster, shop, tmp_path):
    path, log = tmp_path / "records", tmp_path / "log"
    last = (tasks.block.s(str(path)) | echo.s()).delay()

    with start_worker(shop, log, "--concurrency=1") as worker:
        wait_for_starts(path, 1)
        with pause(cluster):
            path.with_name("continue").touch()
            wait_for(lambda: f"] {WAITING}" in log.read_text(), "the task to wait")
            os.killpg(worker.pid, signal.SIGSTOP)
        shop.client.cancel(shop.namespace, shop.find_tasks(last.parent)[0].id)

        # Only the child continues, so the main process cannot terminate it.
        for child in children_of(worker.pid):
            os.kill(child, signal.SIGCONT)
        wait_for(lambda: "Discarding the outcome" in log.read_text(), "the end of the task")

    assert not shop.find_tasks(last)
    assert last.parent.state != "SUCCESS"


@pytest.mark.parametrize(
    "pool",
    ["prefork", *(pytest.param(pool, marks=pytest.mark.expensive) for pool in ("threads", "solo", "gevent"))],
)
def test_cold_shutdown_stops_a_worker_that_waits(cluster, shop, tmp_path, pool):
    """The held retry gives the cleanup of the terminated task a reason to call z4."""
    path, log = tmp_path / "records", tmp_path / "log"
    tasks.retry_and_block.apply_async((str(path),), countdown=0.1)

    with start_worker(shop, log, f"--pool={pool}", "--concurrency=1") as worker:
        wait_for_starts(path, 1)
        with pause(cluster):
            path.with_name("continue").touch()
            wait_for(lambda: f"] {WAITING}" in log.read_text(), "the task to wait")
            worker.send_signal(signal.SIGQUIT)
            worker.wait(HANG_TIMEOUT_S)


def test_outcomes_that_celery_reads_after_its_cancellation_decide(shop, tmp_path, monkeypatch):
    """The main process is stopped while the tasks finish, so the timeout need not be long enough for them."""
    monkeypatch.setenv("SHOP_SETTINGS", json.dumps({"worker_soft_shutdown_timeout": 1}))
    path, log, hung_path = tmp_path / "records", tmp_path / "log", tmp_path / "hung" / "records"
    hung_path.parent.mkdir()
    early, late = (task.delay(str(path)) for task in (tasks.block, tasks.block_late))
    failed = tasks.flaky.delay(1, {"max_retries": 0}, str(path))
    long = tasks.fail_at_length.delay(str(path))
    hung_early, hung_late = (task.delay(str(hung_path)) for task in (tasks.block, tasks.block_late))

    with run_celery_worker(shop.url, log, "--concurrency=6") as worker:
        inspector = shop.app.control.inspect(timeout=HANG_TIMEOUT_S, limit=1)
        wait_for(lambda: [len(active) for active in inspector.active().values()] == [6], "six starts")
        worker.send_signal(signal.SIGSTOP)
        path.with_name("continue").touch()
        wait_for(lambda: [log.read_text().count(end) for end in ("succeeded in", "raised unexp")] == [2, 2])
        worker.send_signal(signal.SIGQUIT)
        worker.send_signal(signal.SIGCONT)
        worker.wait(HANG_TIMEOUT_S)

    assert "Signal handler" not in log.read_text()
    for result in (early, late):
        shop.wait_for_states(result, "done")
    assert shop.wait_for_states(failed, "dead").last_error == "ConnectionError: the gateway is down"
    assert describe(failed) == "FAILURE ConnectionError"
    assert shop.wait_for_states(long, "dead").last_error.startswith("ValueError")
    shop.wait_for_states(hung_early, "dead")
    assert shop.wait_for_states(hung_late, "scheduled").attempts == 0


@pytest.mark.parametrize("pool", ["eventlet", pytest.param("gevent", marks=pytest.mark.expensive)])
def test_greenlet_that_a_cold_shutdown_kills_does_not_succeed(shop, tmp_path, pool):
    path = tmp_path / "records"
    early, late = (task.delay(str(path)) for task in (tasks.block, tasks.block_late))
    log = tmp_path / "log"

    with run_celery_worker(shop.url, log, f"--pool={pool}", "--concurrency=2") as worker:
        wait_for_starts(path, 2)
        prefetched = tasks.block.delay(str(path))
        wait_for(lambda: f"{prefetched.id}] received" in log.read_text(), "the third task")
        worker.send_signal(signal.SIGQUIT)
        worker.wait(HANG_TIMEOUT_S)

    shop.wait_for_states(early, "dead")
    assert len(tasks.read_lines(path)) == 2, "a killed greenlet must not make room for another task"
    for result in (late, prefetched):
        assert shop.wait_for_states(result, "scheduled").attempts == 0


def test_task_is_terminated_although_its_worker_no_longer_consumes_its_queue(shop, tmp_path):
    path, log = tmp_path / "records", tmp_path / "log"
    drained, stopping = ((tasks.block_late.s(str(path)) | echo.s()).delay() for _ in range(2))

    def cancel(result):
        shop.client.cancel(shop.namespace, shop.find_tasks(result)[0].id)
        wait_for(lambda: f"Terminating block_late[{result.id}]" in log.read_text(), "the termination")

    with run_celery_worker(shop.url, log, "--concurrency=2") as worker:
        wait_for_starts(path, 2)
        shop.app.control.cancel_consumer("celery", reply=True, limit=1, timeout=HANG_TIMEOUT_S)
        cancel(drained.parent)

        worker.terminate()
        wait_for(lambda: "Warm shutdown" in log.read_text(), "the shutdown")
        cancel(stopping.parent)
        assert worker.wait(HANG_TIMEOUT_S) == 0

    assert [task.state for task in shop.client.list(shop.namespace)] == ["canceled"] * 2
