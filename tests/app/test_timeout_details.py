"""Tests that an attempt stores its log if it times out, and that the kind of an error is not its text."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.waiting import HANG_TIMEOUT_S, until, wait_for
from z4sql.app import App
from z4sql.client import Task, Worker, current_attempt
from z4sql.client.workers import health
from z4sql.proto.failures import ErrorKind, classify
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system
TIMEOUT_S = 0.2


@pytest.fixture
def logger(tmp_path: Path) -> Iterator[logging.Logger]:
    logger, handler = logging.getLogger("exports"), logging.FileHandler(tmp_path / "log")
    logger.addHandler(handler)
    logger.propagate = False
    yield logger
    logger.removeHandler(handler)
    handler.close()


def test_attempt_that_the_leader_times_out_stores_its_log(
    cluster: TestCluster, logger: logging.Logger
) -> None:
    client, worker, unblocked = cluster.client, Worker(cluster.address), threading.Event()
    started = set[str]()

    @worker.handler("overdue.coroutine")
    async def export(task: Task) -> None:
        logger.warning("Exporting 412 documents")
        started.add(task.namespace)
        await asyncio.Event().wait()

    @worker.handler("overdue.thread")
    def hang(task: Task) -> None:
        logger.warning("Exporting 412 documents")
        started.add(task.namespace)
        unblocked.wait(2 * HANG_TIMEOUT_S)

    keys = []
    for name in ("overdue.coroutine", "overdue.thread"):
        client.namespaces.set(name, max_attempts=1)
        keys.append((name, client.create(name)))
    thread = threading.Thread(target=worker.run)
    thread.start()
    try:
        wait_for(lambda: len(started) == 2)
        for name in started:
            client.namespaces.set(name, attempt_timeout=TIMEOUT_S)
        wait_for(lambda: all("412" in str(client.get(*key).failures) for key in keys), "the logs")
        coroutine, hung = (client.get(*key) for key in keys)
    finally:
        unblocked.set()
        worker.stop()
        thread.join()
    for task in (coroutine, hung):
        (failure,) = task.failures
        assert (task.state, task.error_kind, failure.error_type) == ("dead", "timed_out", "Timeout")
        assert failure.occurrences == 1
    assert "await asyncio.Event().wait()" in coroutine.traceback == coroutine.failures[0].traceback


def test_error_that_resembles_a_message_of_z4_is_an_ordinary_failure(cluster: TestCluster) -> None:
    client, text = cluster.client, "the lease expired on the flat"
    task_id = client.create("tenancy")
    with client.consume("tenancy", limit=1) as tasks:
        next(iter(tasks)).dead(text)
    task = client.get("tenancy", task_id)
    assert (classify(ErrorKind, text, task.error_kind), task.failures[0].error_type) == (ErrorKind.FAILED, "")
    assert classify(ErrorKind, text) is ErrorKind.WORKER_LOST


def test_timeout_names_the_other_task_that_blocked_the_event_loop(
    cluster: TestCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(health, "_BLOCKED_WARNING_S", health._BLOCKED_S)
    app, started, unblocked = App("stuck", cluster.address), set[str](), threading.Event()
    options = {"max_attempts": 1}

    @app.task(**options)
    async def bystander() -> None:
        started.add("bystander")
        await asyncio.Event().wait()

    @app.task(**options)
    def in_thread() -> None:
        started.add("in_thread")
        current_attempt().wait_canceled()

    @app.task(**options)
    async def blocker() -> None:
        unblocked.wait(2 * HANG_TIMEOUT_S)

    async def run() -> None:
        worker = asyncio.create_task(app.run_worker_async(dedicated_loop=True))
        try:
            await until(lambda: cluster.client.namespaces.consumers(blocker.namespace))
            victim, unaffected = bystander.enqueue(), in_thread.enqueue()
            await until(lambda: len(started) == 2)
            culprit = blocker.enqueue()
            await until(lambda: "event_loop_blocked" in caplog.text)
            for handle in (victim, unaffected, culprit):
                cluster.client.namespaces.set(handle.namespace, attempt_timeout=TIMEOUT_S)
            await until(lambda: unaffected.get().state == "dead")
            await until(lambda: culprit.id in victim.get().last_error and culprit.get().state == "dead")
        finally:
            unblocked.set()
            worker.cancel()
            await asyncio.wait([worker])
        plain, task = f"the attempt timed out after {TIMEOUT_S} s", victim.get()
        assert task.last_error == f"{plain}; task {culprit.id} blocked the event loop"
        assert (task.error_kind, task.failures[0].error) == ("timed_out", task.last_error)
        assert culprit.get().last_error == unaffected.get().last_error == plain

    with app.client:
        asyncio.run(run())
