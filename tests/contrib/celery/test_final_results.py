"""Celery's result agrees with z4's state, however a task ends, with z4's result backend and with Redis."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from celery import chord, group
from celery.result import AsyncResult

from tests.clusters import own_peer  # noqa: F401
from tests.contrib.celery import application as tasks
from tests.contrib.celery.application import Shop, add, echo, read_lines, run_celery_worker
from tests.contrib.celery.results import describe
from tests.servers import run_redis
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import Conflict, PreconditionFailed
from z4sql.contrib.celery.cluster import Cluster
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

on_each_backend = pytest.mark.parametrize("backend", ["z4", "redis"], indirect=True)


@pytest.fixture
def backend(request: pytest.FixtureRequest) -> Iterator[str]:
    with run_redis() if getattr(request, "param", "z4") == "redis" else nullcontext("") as url:
        yield url


@pytest.fixture
def shop(cluster: TestCluster, backend: str) -> Iterator[Shop]:
    created = Shop(cluster, backend)
    with created.app:
        yield created
        if backend:
            # Results that are collected after Redis has stopped would try to unsubscribe.
            created.app.backend.result_consumer.stop()
            created.app.backend.result_consumer._pubsub = None


def start_worker(shop: Shop, log: Path, *options: str, **settings: Any) -> Any:
    return run_celery_worker(shop.url, log, *options, backend=shop.backend, **settings)


def wait_until(result: AsyncResult, expected: str) -> None:
    wait_for(lambda: describe(result) == expected, expected)


class Canvas:
    """A task with an errback, at the start of a chain that is a member of a chord."""

    def __init__(self, shop: Shop, directory: Path, first: Any) -> None:
        self._shop, self._errors = shop, directory / os.urandom(4).hex()
        first.link_error(tasks.record_error.s(str(self._errors)))
        self.callback = chord([first | echo.s(), echo.s("other").set(queue="other")])(echo.s())
        self.link = self.callback.parent.results[0]
        self.first = self.link.parent
        self.task_id = shop.find_tasks(self.first)[0].id

    def wait_for_end(self, state: str, outcome: str) -> None:
        wait_until(self.callback, "FAILURE ChordError")
        assert wait_for(lambda: read_lines(self._errors), "the errback") == outcome.split()[1:]
        assert (describe(self.first), describe(self.link)) == (outcome, outcome)
        wait_for(lambda: [task.state for task in self._shop.find_tasks(self.first)] == state.split(), state)


def wait_for_monitor(shop: Shop) -> None:
    """Wait until a worker has processed every task that has ended so far."""
    marker = add.apply_async((1, 2), countdown=3600)
    shop.client.cancel(shop.namespace, shop.find_tasks(marker)[0].id)
    wait_until(marker, "REVOKED TaskRevokedError")


@on_each_backend
@pytest.mark.parametrize("max_attempts", [1, 20])
def test_tasks_that_end_while_no_worker_runs_fail_their_canvases(
    cluster: TestCluster, shop: Shop, tmp_path: Path, max_attempts: int
) -> None:
    """z4 itself ends a task that has no attempts left. The next worker ends one without ``acks_late``."""
    shop.client.namespaces.set(shop.namespace, max_attempts=max_attempts)
    path = tmp_path / "records"
    killed = Canvas(shop, tmp_path, (tasks.block_late if max_attempts == 1 else tasks.block).s(str(path)))
    with start_worker(shop, tmp_path / "log1", "--pool=solo", "--queues=celery"):
        wait_for(
            lambda: read_lines(path) and (max_attempts == 1 or shop.find_tasks(killed.first)[0].progress)
        )
    cluster.clock.advance(minutes=1)
    canceled = Canvas(shop, tmp_path, echo.s(1))
    shop.client.cancel(shop.namespace, canceled.task_id)
    purged = Canvas(shop, tmp_path, echo.s(1).set(queue="celery", countdown=3600))
    if max_attempts == 1:
        shop.wait_for_states(killed.first, "dead")
        with shop.app.connection() as connection:
            assert connection.default_channel.queue_purge("celery") == 1
    else:
        shop.client.cancel(shop.namespace, purged.task_id)
    with start_worker(shop, tmp_path / "log2", "--pool=solo"):
        killed.wait_for_end("dead", "FAILURE WorkerLostError")
        for canvas in (canceled, purged):
            canvas.wait_for_end("canceled", "REVOKED TaskRevokedError")
        reports = [line for line in (tmp_path / "log2").read_text().splitlines() if "has ended in z4" in line]
        assert [killed.first.id in line for line in reports if "ERROR" in line] == [True]
        path.with_name("continue").touch()
        shop.client.redrive(shop.namespace, killed.task_id)
        for result in (killed.first, killed.link):
            wait_until(result, "SUCCESS NoneType")
        if not shop.backend:
            wait_until(killed.callback, "SUCCESS list")


@on_each_backend
def test_each_ending_fails_the_canvas_and_calls_the_errback_once(shop: Shop, tmp_path: Path) -> None:
    shop.client.namespaces.set(shop.namespace, max_attempts=2)
    path, revoked = tmp_path / "records", ("canceled", "REVOKED TaskRevokedError")
    deleted = Canvas(shop, tmp_path, tasks.block.s(str(path)))
    endings = [
        (Canvas(shop, tmp_path, first), *expected)
        for first, *expected in (
            (tasks.fail.s("ana"), "dead", "FAILURE ValueError"),
            (tasks.crash.s(), "dead", "FAILURE WorkerLostError"),
            (tasks.reject.s(False), "dead", "FAILURE TaskError"),
            (tasks.reject.s(True), "dead", "FAILURE TaskError"),
            (shop.app.signature("unknown"), "dead", "FAILURE NotRegistered"),
            (echo.s(1).set(expires=-1), *revoked),
            (tasks.buy.s("listed"), "done", "FAILURE SoldOut"),
        )
    ]
    nested = (tasks.reject.s(False) | group(echo.s(), echo.s() | echo.s()) | echo.s()).delay()
    forked = chord([tasks.reject.s(False) | group(echo.s(), echo.s())])(echo.s())
    corrupted = chord([echo.s(1), echo.s(2).set(queue="other")])(echo.s())
    stored = shop.client.get(shop.namespace, shop.find_tasks(corrupted.parent[0])[0].id)
    shop.client.update(shop.namespace, stored.id, payload=stored.payload.replace(b"[[1]", b"[[1", 1))
    shop.app.conf.task_protocol = 1
    vars(shop.app.amqp).pop("create_task_message", None)
    old_protocol = shop.app.send_task("add", (1, 2), expires=0.01)
    with shop.app.producer_or_acquire() as producer:
        for task_id, content_type in (("broken", "application/json"), ("foreign", "application/x-yaml")):
            options = {"content_type": content_type, "headers": {"task": "add", "id": task_id}}
            producer.publish("{", routing_key="celery", content_encoding="utf-8", **options)
    with start_worker(shop, tmp_path / "log", "--concurrency=2"):
        wait_for(lambda: read_lines(path))
        shop.client.delete(shop.namespace, deleted.task_id, force=True)
        endings.append((deleted, "", revoked[1]))
        for result in (nested, *nested.parent.results, AsyncResult("broken"), AsyncResult("foreign")):
            wait_until(result, "FAILURE TaskError")
        wait_until(forked, "FAILURE ChordError")
        wait_until(corrupted.parent[0], "FAILURE TaskError")
        if not shop.backend:
            wait_until(corrupted, "FAILURE ChordError")
        wait_until(old_protocol, revoked[1])
        for _ in range(2):
            for canvas, state, outcome in endings:
                canvas.wait_for_end(state, outcome)
            vars(shop.app.amqp).pop("create_task_message", None)
            shop.app.conf.task_protocol = 2
            wait_for_monitor(shop)


def test_no_deletion_removes_a_task_before_it_has_a_result(shop: Shop, tmp_path: Path) -> None:
    client, namespace = shop.client, shop.namespace
    canvas = Canvas(shop, tmp_path, echo.s(1).set(countdown=3600))
    with pytest.raises(Conflict):
        client.create(namespace, unique_key=canvas.first.id, on_existing="replace")
    for has_ended in (False, True):
        if has_ended:
            client.cancel(namespace, canvas.task_id)
        for delete in list_deletions(shop, canvas.task_id):
            with pytest.raises(PreconditionFailed, match=canvas.task_id) as raised:
                delete()
            assert raised.value.reason == "TASK_HELD"
    client.namespaces.set(namespace, retention=timedelta(seconds=1))
    for _ in range(2):
        client.cancel(namespace, client.create(namespace))
        wait_for(lambda: [task.id for task in client.list(namespace, linearizable=True)] == [canvas.task_id])
    with start_worker(shop, tmp_path / "log", "--pool=solo"):
        canvas.wait_for_end("", "REVOKED TaskRevokedError")


def list_deletions(shop: Shop, task_id: str) -> list[Any]:
    purge = partial(shop.client.change_tasks, shop.namespace, "purge")
    return [
        partial(shop.client.delete, shop.namespace, task_id),
        purge,
        partial(purge, task_ids=[task_id]),
        partial(purge, task_name="echo"),
        partial(shop.client.namespaces.delete, shop.namespace),
    ]


def test_forced_deletion_needs_no_worker(shop: Shop) -> None:
    for number in range(len(list_deletions(shop, ""))):
        list_deletions(shop, shop.find_tasks(result := echo.delay(1))[0].id)[number](force=True)
        assert not shop.find_tasks(result)


@on_each_backend
def test_paused_worker_does_not_change_a_final_result(shop: Shop, tmp_path: Path) -> None:
    paths = {ending: tmp_path / ending for ending in ("succeed", "retry", "fail")}
    canvases = [Canvas(shop, tmp_path, tasks.end_late.s(str(path), name)) for name, path in paths.items()]
    plain = tasks.end_late.delay(str(path := tmp_path / "plain"), "succeed")
    with start_worker(shop, tmp_path / "log1", "-c4", "--queues=celery") as paused:
        wait_for(lambda: all(map(read_lines, [path, *paths.values()])))
        wait_for(lambda: Cluster(shop.url).read_key(f"kombu/cancellations/lock/{shop.namespace}") is None)
        os.killpg(paused.pid, signal.SIGSTOP)
        for task in shop.client.list(shop.namespace):
            shop.client.cancel(shop.namespace, task.id)
        with start_worker(shop, tmp_path / "log2", "--pool=solo"):
            wait_for_monitor(shop)
            # Only the children continue, so the main process cannot terminate them.
            path.with_name("continue").touch()
            for child in Path(f"/proc/{paused.pid}/task/{paused.pid}/children").read_text().split():
                os.kill(int(child), signal.SIGCONT)
            wait_for(lambda: (tmp_path / "log1").read_text().count("Discarding the outcome") == 4)
            wait_for(lambda: all(len(read_lines(item)) == 2 for item in [path, *paths.values()]))
            os.killpg(paused.pid, signal.SIGCONT)
            paused.terminate()
            paused.wait(HANG_TIMEOUT_S)
            for canvas in canvases:
                canvas.wait_for_end("canceled", "REVOKED TaskRevokedError")
                assert not shop.find_tasks(canvas.link)
            assert describe(plain) == "REVOKED TaskRevokedError"
            assert {task.metadata["task"] for task in shop.client.list(f"{shop.name}.other")} == {"echo"}
            shop.client.redrive(shop.namespace, shop.find_tasks(plain)[0].id)
            wait_until(plain, "SUCCESS str")


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent", "solo"])
def test_expected_error_leaves_no_dead_or_failing_task(shop: Shop, tmp_path: Path, pool: str) -> None:
    listed, subclass, other = map(tasks.buy.delay, ("listed", "subclass", "other"))
    retried = tasks.buy_late.delay()
    with start_worker(shop, tmp_path / "log", f"--pool={pool}", "--concurrency=1"):
        stored = [shop.wait_for_states(result, "done") for result in (listed, subclass)]
        stored.append(shop.wait_for_states(retried, "done", "done", "done"))
        shop.wait_for_states(other, "dead")
    errors = [shop.client.get(task.namespace, task.id).events[-1].detail for task in stored]
    assert errors == ["SoldOut: no seats", "LastSeatSold: no seats", "SoldOut: no seats"]
    assert [task.last_error for task in shop.find_tasks(retried)] == [""] * 3
    assert [result.state for result in (listed, subclass, retried, other)] == ["FAILURE"] * 4


@pytest.mark.parametrize(
    ("method", "backend"),
    [
        ("spawn", "z4"),
        pytest.param("spawn", "redis", marks=pytest.mark.scenario),
        pytest.param("fork", "z4", marks=pytest.mark.scenario),
    ],
    indirect=["backend"],
)
def test_spawned_processes_behave_like_forked_ones(shop: Shop, tmp_path: Path, method: str) -> None:
    """With Redis, nothing but the worker makes a spawned process import z4."""
    failed, expected = tasks.fail_after_warning.delay(), tasks.buy.delay("listed")
    link = (tasks.block.s(str(path := tmp_path / "records")) | echo.s()).delay()
    log, spawns = tmp_path / "log", method == "spawn"
    jump = tmp_path / "jump"
    with start_worker(shop, log, "--concurrency=1", spawns=spawns, clock_jump_file=jump) as worker:
        (failure,) = shop.client.get(shop.namespace, shop.wait_for_states(failed, "dead").id).failures
        assert f"started by {method}" in failure.log
        shop.wait_for_states(expected, "done")
        wait_for(lambda: read_lines(path))
        # The paused main process cannot terminate its child.
        worker.send_signal(signal.SIGSTOP)
        shop.client.cancel(shop.namespace, shop.find_tasks(link.parent)[0].id)
        jump.touch()  # The child checks its task only after the first lease has ended.
        path.with_name("continue").touch()
        wait_for(lambda: "Discarding the outcome" in log.read_text() or shop.find_tasks(link))
        assert not shop.find_tasks(link)


@on_each_backend
def test_end_of_an_old_run_does_not_replace_the_state_of_a_later_one(
    cluster: TestCluster, shop: Shop, tmp_path: Path
) -> None:
    path, errors = tmp_path / "records", tmp_path / "errors"
    # This run and its chain are sent twice, and the first one loses its worker.
    shared = tasks.block.s(str(path)) | echo.s()
    shared_link = shared.freeze()
    shared.delay()
    with start_worker(shop, tmp_path / "log1", "--pool=solo"):
        wait_for(lambda: shop.find_tasks(shared_link.parent)[0].progress)
    cluster.clock.advance(minutes=1)
    shared.delay()
    # These old runs are canceled. Their chains and errbacks are their own.
    later_runs = {
        "PENDING NoneType": echo.s(1).set(countdown=3600),
        "FAILURE ValueError": tasks.fail.s("ana"),
        "FAILURE SoldOut": tasks.buy.s("listed"),
    }
    links = {}
    for outcome, later in later_runs.items():
        old = echo.s(0).set(countdown=3600).on_error(tasks.record_error.s(str(errors)))
        links[outcome] = (old | echo.s()).delay()
        later.apply_async(task_id=links[outcome].parent.id)
    with start_worker(shop, tmp_path / "log2", "--pool=threads", "--concurrency=2"):
        for outcome, link in links.items():
            wait_until(link.parent, outcome)
            old, later = sorted(shop.find_tasks(link.parent), key=lambda task: task.created_at)
            wait_for(lambda: shop.client.get(shop.namespace, later.id).state != "leased")  # noqa: B023
            shop.client.cancel(shop.namespace, old.id)
        shop.wait_for_states(shared_link.parent, "dead", "leased")
        wait_for_monitor(shop)
        assert {describe(shared_link.parent), describe(shared_link)} == {"PENDING NoneType"}
        assert [describe(link.parent) for link in links.values()] == list(links)
        assert {describe(link) for link in links.values()} == {"REVOKED TaskRevokedError"}
        assert read_lines(errors) == ["TaskRevokedError"] * len(links)
        path.with_name("continue").touch()
        wait_until(shared_link, "SUCCESS NoneType")


@on_each_backend
def test_crash_is_not_taken_for_the_success_of_another_message_with_its_id(
    shop: Shop, tmp_path: Path
) -> None:
    with start_worker(shop, tmp_path / "log", "--concurrency=1"):
        first = echo.delay(1)
        wait_until(first, "SUCCESS int")
        tasks.crash.apply_async(task_id=first.id)
        wait_for(lambda: not {task.state for task in shop.find_tasks(first)} & {"scheduled", "leased"})

    succeeded, crashed = shop.find_tasks(first)
    assert (succeeded.state, crashed.state) == ("done", "dead")
    assert "WorkerLostError" in crashed.last_error


def test_worker_that_is_lost_after_sending_a_retry_does_not_revoke_the_task(
    shop: Shop, tmp_path: Path
) -> None:
    """The retry replaces the running task, which z4 then cancels instead of delivering it again."""
    errors = tmp_path / "errors"
    signature = echo.s(1).on_error(tasks.record_error.s(str(errors)))
    first = signature.apply_async(eta=datetime.now(UTC))
    with shop.client.consume(shop.namespace, limit=1) as deliveries:
        payload = next(iter(deliveries)).task.payload
        shop.client.create(
            shop.namespace,
            payload=payload,
            delay=3600,
            metadata={"task": "echo", "task_id": first.id},
            unique_key=first.id,
            on_existing="replace",
        )
    wait_for(
        lambda: {task.state for task in shop.find_tasks(first)} == {"canceled", "scheduled"}, "the cancel"
    )
    with start_worker(shop, tmp_path / "log", "--pool=solo"):
        wait_for_monitor(shop)
        assert describe(first) == "PENDING NoneType" and not read_lines(errors)


@on_each_backend
def test_late_retry_does_not_replace_revoked(shop: Shop, tmp_path: Path) -> None:
    """A worker that does not have the task stores ``REVOKED`` without a request, and z4 sees no change."""
    path = tmp_path / "records"
    result = tasks.flaky.delay(1, {"countdown": 3600}, str(path))
    with start_worker(shop, log := tmp_path / "log", "--pool=solo"):
        wait_for(lambda: read_lines(path))
        shop.app.backend.mark_as_revoked(result.id, "revoked")
        path.with_name("continue").touch()
        wait_for(lambda: f"[{result.id}] retry:" in log.read_text())
        assert describe(result) == "REVOKED TaskRevokedError"


def test_task_that_outlives_its_timeout_does_not_succeed(shop: Shop, tmp_path: Path) -> None:
    """The threads pool cannot stop the task, which returns before z4 has made it dead."""
    canvas = Canvas(shop, tmp_path, tasks.block.s(str(tmp_path / "records")))
    with start_worker(shop, log := tmp_path / "log", "--pool=threads", "--concurrency=2"):
        wait_for(lambda: read_lines(tmp_path / "records"))
        shop.client.namespaces.pause(shop.namespace)
        shop.client.namespaces.set(shop.namespace, attempt_timeout=0.1)
        wait_for(lambda: "This pool cannot stop" in log.read_text())
        shop.client.namespaces.set(shop.namespace, attempt_timeout=None)
        (tmp_path / "continue").touch()
        wait_for(lambda: f"[{canvas.first.id}] ignored" in log.read_text())
        shop.client.namespaces.resume(shop.namespace)
        canvas.wait_for_end("dead", "FAILURE TimeLimitExceeded")
