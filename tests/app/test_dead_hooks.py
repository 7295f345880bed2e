"""The ``on_dead`` hook runs for every cause of a dead task, even if no worker was connected at that time."""

from __future__ import annotations

import asyncio
import json
import logging
from contextlib import suppress
from dataclasses import replace
from datetime import date
from pathlib import Path
from typing import Any

import pytest

from tests.app.test_deploys import working
from tests.app.test_encryption_attacks import TOKENS, address  # noqa: F401 - a fixture
from tests.contrib.test_failures import run_worker
from tests.waiting import HANG_TIMEOUT_S, until, wait_for
from z4sql.app import App, DeadTask
from z4sql.client import AccessDenied, Dead, NotFound, PreconditionFailed
from z4sql.testing import TestCluster

DAY = date(2030, 1, 2)
ATTEMPT_TIMEOUT_S = 1
KEYS = {"key": b"k" * 32}


@pytest.mark.system
async def test_hook_runs_once_for_each_cause_and_for_no_other_ending(cluster: TestCluster) -> None:
    app, client, seen = App("causes", cluster.address), cluster.client, []

    async def record(dead: DeadTask) -> object:
        with suppress(TypeError):
            assert dead.arguments["day"] == DAY
        seen.append((dead.id, dead.error))
        return object()

    @app.task(max_attempts=1, attempt_timeout=ATTEMPT_TIMEOUT_S, on_dead=record)
    async def act(cause: str, day: date = DAY) -> str:
        if cause == "timeout":
            await asyncio.Event().wait()
        if cause != "success":
            raise Dead("refused") if cause == "dead" else OSError("broken")
        return cause

    client.namespaces.set(act.namespace, max_snoozes=1)
    causes = {"exception": "broken", "dead": "refused", "timeout": "timed out"}
    expected = {act.enqueue(cause, DAY).id: error for cause, error in causes.items()}
    unreadable = act.using(delay=3_600).enqueue("success")
    client.update(act.namespace, unreadable.id, payload=b"[]")
    client.run_now(act.namespace, unreadable.id)
    expected[unreadable.id] = "compatible worker"
    act.using(delay=3_600).enqueue("canceled").cancel()
    done, older = act.enqueue("success"), client.create(act.namespace, payload=b'{"cause": "dead"}')
    async with working(app), working(app):
        await until(lambda: len(seen) >= len(expected) and client.get(act.namespace, older).state == "dead")
        await done.wait_async(HANG_TIMEOUT_S)
        # The hook of this task follows those of all tasks that have finished before it.
        expected[last := act.enqueue("dead").id] = "refused"
        await until(lambda: last in dict(seen))
        await until(lambda: {task.state for task in client.list("causes.act.on_dead")} == {"done"})
    assert sorted(task_id for task_id, _ in seen) == sorted(expected)
    assert all(expected[task_id] in error for task_id, error in seen), seen
    client.delete(act.namespace, done.id)  # It is no longer held.
    app.client.close()


@pytest.mark.system
async def test_task_that_dies_without_a_worker_is_held_until_its_hook_exists(
    cluster: TestCluster, caplog: pytest.LogCaptureFixture
) -> None:
    app, client, seen = App("absent", cluster.address, encryption_keys=KEYS), cluster.client, []

    def record(dead: DeadTask) -> None:
        seen.append(dead.arguments["card"])
        with pytest.raises(NotFound):
            while client.get(dead.namespace, dead.id):
                with suppress(PreconditionFailed):
                    client.delete(dead.namespace, dead.id)
        if len(seen) == 1:
            raise OSError(seen[0])

    @app.task(encrypt=["card"], on_dead=record)
    def charge(card: str) -> None: ...

    handle = charge.using(unique_key="order").enqueue("4242 4242")
    client.namespaces.set(charge.namespace, max_attempts=1)
    with client.consume(charge.namespace, limit=1) as deliveries:
        next(iter(deliveries)).nack("the worker has crashed")
    with pytest.raises(PreconditionFailed, match="on_dead"):
        client.delete(charge.namespace, handle.id)
    caplog.set_level(logging.DEBUG, "z4.worker")
    while len(seen) < 2:
        await app.run_worker_async(only=["charge"], burst=True)
    (hook,) = client.list("absent.charge.on_dead")
    assert (seen, hook.state, hook.metadata["parent_id"]) == (["4242 4242"] * 2, "done", handle.id)
    assert "4242 4242" not in repr(client.get(hook.namespace, hook.id)) + caplog.text
    app.client.close()


@pytest.mark.system
def test_hook_runs_after_the_crash_of_a_process(cluster: TestCluster, tmp_path: Path) -> None:
    task_id = cluster.client.create(
        "crashing.crash",
        payload=json.dumps({"path": str(path := tmp_path / "dead")}).encode(),
        metadata={"z4_hold": "on_dead"},
    )
    with run_worker(
        cluster.address, "z4sql.app", "crashing:app", PYTHONPATH=str(Path(__file__).parent / "hosted")
    ):
        text = wait_for(lambda: path.exists() and path.read_text(), "the hook")
    assert text.startswith(task_id) and "SIGKILL" in text


@pytest.mark.system
async def test_hook_runs_for_a_task_of_a_schedule(cluster: TestCluster) -> None:
    app, seen = App("nightly", cluster.address), list[DeadTask]()

    @app.task(cron="0 0 1 1 *", on_dead=seen.append)
    def report() -> None:
        raise Dead("no data")

    async with working(app):
        await until(lambda: list(cluster.client.schedules.list(report.namespace)))
        task_id = cluster.client.schedules.run_now(report.namespace)
        await until(lambda: seen)
    assert (seen[0].id, seen[0].arguments) == (task_id, {})
    app.client.close()


@pytest.mark.system
async def test_worker_that_cannot_run_hooks_does_not_start(address: str) -> None:  # noqa: F811
    app = App("denied", address, token=TOKENS["consumer"])
    app.task(name="charge", on_dead=print)(lambda: None)
    with app.client, pytest.raises(AccessDenied, match="on_dead requires the read and produce roles"):
        await app.run_worker_async(apply_policies=False, burst=True)


def test_capture_enqueues_the_hook_when_a_task_becomes_dead() -> None:
    app, seen = App("shop"), list[DeadTask]()

    @app.task(max_attempts=2, on_dead=seen.append)
    def charge(day: date) -> None:
        raise OSError("declined")

    with app.capture() as tasks:
        handle = charge.enqueue(DAY)
        for count in (1, 2):
            with pytest.raises(OSError, match="declined"):
                tasks.run_all()
            assert len(tasks) == count
        tasks.run_all()
    assert [(one.id, one.error, one.arguments) for one in seen] == [
        (handle.id, "OSError: declined", {"day": DAY})
    ]


def test_hook_cannot_be_made_to_decrypt_the_call_of_another_function() -> None:
    app, seen = App("shop", encryption_keys=KEYS), list[DeadTask]()

    def act(card: str) -> None:
        raise Dead("no")

    exposed = app.task(name="exposed", on_dead=seen.append)(act)
    call = app.task(name="protected", encrypt=["card"])(act).prepare("4242").task
    with app.capture() as tasks:
        exposed.enqueue("")
        with pytest.raises(Dead):
            tasks.run_all()
        forged = {"parent_namespace": call.namespace}
        tasks[1].options = replace(tasks[1].options, payload=call.payload, metadata=forged)
        tasks.run_all()
    with pytest.raises(ValueError, match="cannot decrypt"):
        assert seen[0].arguments


def generate(dead: DeadTask) -> Any:
    yield


@pytest.mark.parametrize("hook", [lambda: None, generate, "name"])
def test_hook_that_cannot_work_is_rejected(hook: Any) -> None:
    with pytest.raises(TypeError, match="on_dead"):
        App("shop").task(name="charge", on_dead=hook)(lambda: None)
