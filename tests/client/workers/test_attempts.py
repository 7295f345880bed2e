"""Tests for what happens around a handler: timeouts, cancellation, middleware and error reports."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

from tests.client.workers.running import running
from tests.metrics import read_metrics
from tests.waiting import HANG_TIMEOUT_S, UNREACHED_TIMEOUT_S, until, wait_for
from z4sql.client import AsyncClient, Attempt, Dead, Task, TaskFailed, Worker, current_attempt
from z4sql.client.workers.handlers import HandlerRun
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system


@pytest.mark.parametrize(
    ("kind", "cause"),
    [
        ("async", "cancel"),
        ("thread", "handler_timeout"),
        ("thread", "cancel"),
        ("async", "handler_timeout"),
        ("async", "namespace_timeout"),
        ("thread", "namespace_timeout"),
    ],
)
def test_next_task_of_a_group_starts_after_the_handler_has_stopped(
    cluster: TestCluster, monkeypatch: pytest.MonkeyPatch, kind: str, cause: str
) -> None:
    """When a handler is interrupted, the next task of its group starts only after that handler has stopped.

    The lease lasts five minutes, so the handler stops in time only if the worker is notified.
    """
    client, namespace, events = cluster.client, f"{kind}.{cause}", []
    client.namespaces.set(namespace, max_attempts=1)
    interrupted, proceed = threading.Event(), threading.Event()
    runs: list[HandlerRun] = []
    timers: dict[float, Callable[[], None]] = {}

    def record_run(*args: Any, **kwargs: Any) -> HandlerRun:
        loop = asyncio.get_running_loop()
        call_later = loop.call_later

        def record_timer(delay_s: float, callback: Callable[[], None]) -> asyncio.TimerHandle:
            timers[delay_s] = callback
            return call_later(delay_s, callback)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(loop, "call_later", record_timer)
            runs.append(HandlerRun(*args, **kwargs))
        return runs[-1]

    monkeypatch.setattr("z4sql.client.workers.runner.HandlerRun", record_run)

    async def handle_async(task: Task) -> None:
        events.append(task.payload)
        if task.payload == b"first":
            try:
                await asyncio.Event().wait()
            finally:
                interrupted.set()
                await until(proceed.is_set)
                events.append(current_attempt().cancel_reason)

    def handle_in_thread(task: Task) -> None:
        events.append(task.payload)
        if task.payload == b"first":
            current_attempt().wait_canceled()
            interrupted.set()
            proceed.wait(HANG_TIMEOUT_S)
            events.append(current_attempt().cancel_reason)

    worker = Worker(cluster.address, cleanup=HANG_TIMEOUT_S)
    worker.handler(namespace, attempt_timeout=UNREACHED_TIMEOUT_S if cause == "handler_timeout" else None)(
        handle_async if kind == "async" else handle_in_thread
    )
    first, _ = (client.create(namespace, payload=name, group="g") for name in (b"first", b"second"))
    with running(worker):
        wait_for(lambda: events and runs)
        if cause == "cancel":
            client.cancel(namespace, first)
        elif cause == "namespace_timeout":
            client.namespaces.set(namespace, attempt_timeout=0.1)
        else:
            # The test fires the worker's timer, because a short one could expire before the handler starts.
            assert list(timers) == [UNREACHED_TIMEOUT_S]
            runs[0].ended.get_loop().call_soon_threadsafe(timers[UNREACHED_TIMEOUT_S])
        assert interrupted.wait(HANG_TIMEOUT_S)
        client.namespaces.set(namespace, attempt_timeout=None)
        time.sleep(0.5)  # A faulty leader would now deliver the second task.
        proceed.set()
        wait_for(lambda: len(events) == 3)
    timeout_s = 0.1 if cause == "namespace_timeout" else UNREACHED_TIMEOUT_S
    reason = "the task was canceled" if cause == "cancel" else f"the attempt timed out after {timeout_s} s"
    assert events == [b"first", reason, b"second"]
    task = client.get(namespace, first)
    assert (task.state, task.last_error) == (("canceled", "") if cause == "cancel" else ("dead", reason))


async def test_prefetched_task_is_skipped_when_it_is_canceled(cluster: TestCluster) -> None:
    async with AsyncClient(cluster.address) as client:
        marker = await client.create("prefetched")
        async with client.consume("prefetched") as consumer:
            held = await anext(consumer)
            first, second = [await client.create("prefetched", group="g") for _ in range(2)]
            while (await client.get("prefetched", first)).state != "leased":
                await asyncio.sleep(0.02)
            await client.cancel("prefetched", first)
            await client.cancel("prefetched", marker)
            await held.lost.wait()
            assert held.revocation == "the task was canceled"
            assert (await anext(consumer)).task.id == second


async def test_lease_call_returns_when_a_held_task_is_canceled(cluster: TestCluster) -> None:
    async with AsyncClient(cluster.address) as client:

        async def lease(**fields: object) -> pb.LeaseResponse:
            request = pb.LeaseRequest(namespaces=["polled"], wait_ms=60_000, **fields)
            return await client._connection.call(Rpc.LEASE, request, pb.LeaseResponse, 50)

        task_id = await client.create("polled")
        token = (await lease()).deliveries[0].lease_token
        waiting = asyncio.create_task(lease(held=[token], max_tasks=0))
        await client.cancel("polled", task_id)
        async with asyncio.timeout(HANG_TIMEOUT_S):
            assert [item.lease_token for item in (await waiting).revoked] == [token]


async def test_polled_attempts_count_from_their_reported_starts(private_cluster: TestCluster) -> None:
    async with AsyncClient(private_cluster.address) as client:
        await client.namespaces.set("reported", max_attempts=1, attempt_timeout=timedelta(minutes=1))
        ids = [await client.create("reported") for _ in range(3)]
        request = pb.LeaseRequest(
            namespaces=["reported"], lease_ms=3_600_000, wait_ms=30_000, report_start=True
        )
        acked, nacked, hung = [
            (await client._connection.call(Rpc.LEASE, request, pb.LeaseResponse, 50))
            .deliveries[0]
            .lease_token
            for _ in ids
        ]
        leased_at = (await client.get("reported", ids[0])).last_attempt_at
        private_cluster.clock.advance(timedelta(minutes=10))
        settle = pb.SettleRequest(
            namespaces=["reported"],
            acks=[pb.Ack(lease_token=acked, running_ms=120_000)],
            nacks=[pb.Nack(lease_token=nacked, running_ms=120_000)],
            extensions=[pb.Extension(lease_token=hung, running_ms=120_000)],
        )
        response = await client._connection.call(Rpc.SETTLE, settle, pb.SettleResponse, 50)
        assert [item.status for item in response.settled] == [0, 0, 0]
        with pytest.raises(TaskFailed, match="timed out after 60 s"):
            await client.wait("reported", ids[2], timeout=HANG_TIMEOUT_S)
        for task_id in ids:
            waited = (await client.get("reported", task_id)).last_attempt_at - leased_at
            assert timedelta(minutes=8) <= waited < timedelta(minutes=10)


def test_namespaces_of_one_handler_share_its_concurrency(cluster: TestCluster) -> None:
    worker, lock, overlaps = Worker(cluster.address), threading.Lock(), []

    @worker.handler(["shared.a", "shared.b"], concurrency=1)
    def handle(_: Task) -> None:
        overlaps.append(lock.locked())
        with lock:
            time.sleep(0.05)

    for namespace in ["shared.a", "shared.b"] * 2:
        cluster.client.create(namespace)
    with running(worker):
        wait_for(lambda: len(overlaps) == 4)
    assert not any(overlaps)


def test_middleware_wraps_the_attempt_and_can_replace_its_exception(cluster: TestCluster) -> None:
    events = []

    @contextmanager
    def outer(attempt: Attempt) -> Iterator[None]:
        events.append(attempt.task.payload)
        try:
            yield
        except KeyError as error:
            raise Dead("translated") from error

    @asynccontextmanager
    async def inner(_: Attempt) -> AsyncIterator[None]:
        events.append("enter")
        try:
            yield
        finally:
            events.append("exit")

    worker = Worker(cluster.address, middleware=[outer])

    @worker.handler("wrapped", middleware=[inner])
    async def handle(_: Task) -> None:
        raise KeyError("order")

    task_id = cluster.client.create("wrapped", payload=b"outer")
    with running(worker):
        wait_for(lambda: cluster.client.get("wrapped", task_id).state == "dead")
    assert events == [b"outer", "enter", "exit"]
    task = cluster.client.get("wrapped", task_id)
    assert task.last_error == "translated" and 'raise KeyError("order")' in task.traceback


SENTRY_WORKER = """
import json, logging, sys, time
from datetime import timedelta
import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport
from z4sql.client import Worker

class FileTransport(Transport):
    def capture_envelope(self, envelope):
        if (event := envelope.get_event()) and "exception" in event:
            with open("events", "a") as file:
                file.write(json.dumps([event.get("tags"), event["exception"]["values"][-1]["value"]]) + "\\n")

integrations = [LoggingIntegration(event_level=logging.ERROR)]
sentry_sdk.init(
    dsn="http://key@localhost/1",
    transport=FileTransport,
    integrations=integrations,
    auto_enabling_integrations=False
)
worker = Worker(sys.argv[1], import_path="jobs:worker")

def fail(task):
    sentry_sdk.set_tag(task.namespace, "set")
    raise ValueError(task.namespace)

async def fail_async(task):
    fail(task)

worker.handler("sentry.thread")(fail)
worker.handler("sentry.async")(fail_async)
worker.handler("sentry.process", process=True)(fail)
worker.handler("sentry.hung", process=True, attempt_timeout=timedelta(seconds=1))(lambda _: time.sleep(600))
if __name__ == "__main__":
    worker.run()
"""


def test_sentry_reports_each_failure_with_the_tags_of_its_handler(
    cluster: TestCluster, tmp_path: Path
) -> None:
    client, events = cluster.client, tmp_path / "events"
    client.namespaces.set("sentry.*", max_attempts=1)
    ids = {name: client.create(name) for name in ("sentry.async", "sentry.process", "sentry.thread")}
    hung = client.create("sentry.hung")
    events.touch()
    (tmp_path / "jobs.py").write_text(SENTRY_WORKER)
    with subprocess.Popen([sys.executable, "jobs.py", cluster.address], cwd=tmp_path) as process:
        try:
            wait_for(lambda: events.read_text().count("\n") >= 3)
            wait_for(lambda: "timed out" in client.get("sentry.hung", hung).last_error)
        finally:
            process.terminate()
    reported = sorted(map(json.loads, events.read_text().splitlines()), key=lambda event: event[1])
    assert reported == [[{name: "set"}, name] for name in ids]
    for name, task_id in ids.items():
        traceback = client.get(name, task_id).traceback
        assert "in fail\n" in traceback and traceback.endswith(f"ValueError: {name}\n")


POISONED_WORKER = """
import os, signal, sys, time
from z4sql.client import Worker

worker = Worker(sys.argv[1])

@worker.handler("poisoned")
def convert(task):
    time.sleep(0.3)
    if task.payload:
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(1)

worker.run()
"""


def test_only_the_task_that_kills_its_worker_is_dead(cluster: TestCluster) -> None:
    client = cluster.client
    client.namespaces.set("poisoned", max_attempts=1)
    ids = [client.create("poisoned", payload=payload) for payload in (b"", b"poison", b"", b"")]

    def is_finished() -> bool:
        return all(task.finished_at for task in client.list("poisoned"))

    while not is_finished():
        with subprocess.Popen([sys.executable, "-c", POISONED_WORKER, cluster.address]) as process:
            try:
                wait_for(lambda: process.poll() is not None or is_finished())
            finally:
                process.terminate()
    assert [client.get("poisoned", task_id).state for task_id in ids] == ["done", "dead", "done", "done"]


def test_hung_program_is_reported_and_stopped_by_a_new_timeout(
    private_cluster: TestCluster, tmp_path: Path
) -> None:
    cluster, client = private_cluster, private_cluster.client
    client.namespaces.set("hung", max_attempts=1)
    hung, second = (client.create("hung", payload=seconds) for seconds in (b"600", b"0"))

    def is_reported() -> bool:
        with urlopen(f"http://{cluster.address}/v1/overview") as response:
            alerts = json.load(response)["alerts"]
        return any(alert["about"] == "hung" and "has been running" in alert["text"] for alert in alerts)

    command = [sys.executable, "-m", "z4sql.cli.z4t", "-t", cluster.address, "consume", "hung"]
    flags = ["--lease", "1h", "--concurrency", "1", "--exec", "touch started; sleep $(cat)"]
    with subprocess.Popen([*command, *flags], cwd=tmp_path) as process:
        try:
            wait_for((tmp_path / "started").exists)
            port, age = int(cluster.address.rpartition(":")[2]), "z4_longest_attempt_seconds"
            wait_for(lambda: read_metrics(port).get(age + '{task_namespace="hung"}', 0) > 0, age)
            cluster.clock.advance(minutes=20)
            wait_for(is_reported)
            client.namespaces.set("hung", attempt_timeout=timedelta(minutes=10))
            wait_for(lambda: client.get("hung", second).state == "done")
        finally:
            process.terminate()
    assert client.get("hung", hung).last_error == "the attempt timed out after 600 s"
