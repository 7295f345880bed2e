"""The ``on_dead`` hook runs for every cause of a dead task, even if no worker was connected at that time."""

from __future__ import annotations

import asyncio
import json
import logging
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import replace
from datetime import date
from pathlib import Path
from typing import Any

import pytest

from tests.app.declarations import expire
from tests.app.secured_peer import TOKENS, address  # noqa: F401 - a fixture
from tests.app.workers import working
from tests.contrib.shop_workers import run_shop_worker
from tests.waiting import HANG_TIMEOUT_S, until, wait_for
from z4sql.app import App, DeadTask
from z4sql.app.policies import PolicyReconciler
from z4sql.client import AccessDenied, Attempt, Client, Dead, QuotaExceeded
from z4sql.testing import TestCluster

DAY = date(2030, 1, 2)
KEYS = {"key": b"k" * 32}


@pytest.mark.system
async def test_hook_runs_once_for_each_cause_and_for_no_other_ending(cluster: TestCluster) -> None:
    app = App("causes", cluster.address)
    client = cluster.client
    seen = []

    async def record(dead: DeadTask) -> object:
        with suppress(TypeError):
            assert dead.arguments["day"] == DAY
        seen.append((dead.id, dead.error))
        return object()

    @app.task(max_attempts=1, on_dead=record)
    async def act(cause: str, day: date = DAY) -> str:
        if cause == "timeout":
            await asyncio.Event().wait()
        if cause == "dead":
            raise Dead("refused")
        if cause != "success":
            raise OSError("broken")
        return cause

    client.namespaces.set(act.namespace, max_snoozes=1)
    causes = {"exception": "broken", "dead": "refused"}
    expected = {act.enqueue(cause, DAY).id: error for cause, error in causes.items()}

    unreadable = act.using(delay=3_600).enqueue("success")
    client.update(act.namespace, unreadable.id, payload=b"[]")
    client.run_now(act.namespace, unreadable.id)
    expected[unreadable.id] = "compatible worker"

    # These two endings must not run the hook.
    act.using(delay=3_600).enqueue("canceled").cancel()
    done = act.enqueue("success")

    # Neither of these tasks comes from a producer that knows about the hook.
    plain_id = client.create(act.namespace, payload=b'{"cause": "dead"}')
    expected[plain_id] = "refused"
    client.schedules.set(act.namespace, name="customer", cron="0 0 1 1 *", payload=b'{"cause": "dead"}')
    scheduled_id = client.schedules.run_now(act.namespace, name="customer")
    expected[scheduled_id] = "refused"

    async with working(app), working(app):
        await until(lambda: len(seen) >= len(expected))
        await done.wait_async(HANG_TIMEOUT_S)

        # The hook of this task follows those of all tasks that have finished before it.
        client.namespaces.set(act.namespace, attempt_timeout=0.2)
        last = act.enqueue("timeout").id
        expected[last] = "timed out"
        await until(lambda: last in dict(seen))
        await until(lambda: {task.state for task in client.list("causes.act.on_dead")} == {"done"})

    assert sorted(task_id for task_id, _ in seen) == sorted(expected)
    assert all(expected[task_id] in error for task_id, error in seen), seen
    app.client.close()


def kill_next(client: Client, namespace: str) -> None:
    with client.consume(namespace, limit=1) as deliveries:
        next(iter(deliveries)).dead("the worker has crashed")


@pytest.mark.system
@pytest.mark.parametrize("name", ["charge", "former"])
async def test_hook_has_the_arguments_and_the_tenant_of_a_deleted_task(
    cluster: TestCluster, caplog: pytest.LogCaptureFixture, name: str
) -> None:
    tenant, client, seen = ContextVar[str]("tenant"), cluster.client, []

    def restore_tenant(attempt: Attempt) -> AbstractContextManager[None]:
        tenant.set(attempt.task.metadata.get("tenant", "default"))
        return nullcontext()

    def record(dead: DeadTask) -> None:
        seen.append((dead.namespace, dead.id, dead.arguments["card"], tenant.get()))
        if len(seen) == 1:
            raise OSError(seen[0])

    def charge(card: str) -> None: ...

    old = App(f"absent_{name}", cluster.address, encryption_keys=KEYS)
    app = App(old.name, cluster.address, encryption_keys=KEYS, middleware=[restore_tenant])
    app.task(name="charge", aliases=["former"], encrypt=["card"], on_dead=record)(charge)
    # A producer's own keys must not replace those that the cluster adds.
    metadata = {"tenant": "acme", "parent_id": "x", "parent_namespace": "y", "parent_unique_key": "z"}
    producer = old.task(name=name, encrypt=["card"])(charge).using(unique_key="order", metadata=metadata)
    with old.client, app.client:
        handle = producer.enqueue("4242 4242")
        app._apply_policies().stop()
        kill_next(client, handle.namespace)
        client.delete(handle.namespace, handle.id)
        caplog.set_level(logging.DEBUG, "z4.worker")
        while len(seen) < 2:
            await app.run_worker_async(only=["charge"], burst=True)
    (hook,) = client.list(f"{handle.namespace}.on_dead")
    assert (seen, hook.state) == ([(handle.namespace, handle.id, "4242 4242", "acme")] * 2, "done")
    assert "4242 4242" not in repr(client.get(hook.namespace, hook.id)) + caplog.text


@pytest.mark.system
async def test_hook_runs_and_retention_continues_under_a_full_quota(cluster: TestCluster) -> None:
    app, client, seen = App("full", cluster.address), cluster.client, list[DeadTask]()

    @app.task(retention=1, on_dead=seen.append)
    def act(number: int) -> int:
        if not number:
            raise Dead("no")
        return number

    with app.client:
        dead, *_ = (act.enqueue(number) for number in range(3))
        client.quotas.set("full.*", max_tasks=1)
        try:
            with pytest.raises(QuotaExceeded):
                act.enqueue(3)
            async with working(app):
                await until(lambda: seen and [one.id for one in client.list(act.namespace)] == [dead.id])
        finally:
            client.quotas.set("full.*", max_tasks=None)
    assert [one.id for one in seen] == [dead.id]


@pytest.mark.system
def test_setting_stays_on_until_no_running_worker_has_the_hook(cluster: TestCluster) -> None:
    def start(**options: Any) -> PolicyReconciler:
        app = App("removed", cluster.address)
        stack.enter_context(app.client)
        app.task(name="act", aliases=["former"], **options)(lambda: None)
        return app._apply_policies()

    def read_settings() -> set[bool]:
        names = ("removed.act", "removed.former")
        return {cluster.client.namespaces.get(name, linearizable=True).on_dead for name in names}

    with ExitStack() as stack:
        before, with_hook, after = start(), start(on_dead=print), start(max_attempts=3)
        for worker in (before, after):
            worker.reconcile()
        assert read_settings() == {True}
        expire(cluster.client, with_hook)
        after.reconcile()
        assert read_settings() == {False}
        start(on_dead=print)
        assert read_settings() == {True}


@pytest.mark.system
def test_hook_runs_after_the_crash_of_a_process(cluster: TestCluster, tmp_path: Path) -> None:
    task_id = cluster.client.create(
        "crashing.crash",
        payload=json.dumps({"path": str(path := tmp_path / "dead")}).encode(),
    )
    with run_shop_worker(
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
async def test_worker_that_cannot_turn_on_the_setting_reports_that(
    address: str,  # noqa: F811
    caplog: pytest.LogCaptureFixture,
) -> None:
    app, seen = App("denied", address, token=TOKENS["consumer"]), list[DeadTask]()
    app.task(name="charge", on_dead=seen.append)(lambda: None)
    with app.client, Client(address, token=TOKENS["owner"]) as owner:
        with pytest.raises(AccessDenied, match="requires the operate role"):
            await app.run_worker_async(burst=True)
        owner.namespaces.set("denied.charge", on_dead=True)
        task_id = owner.create("denied.charge", payload=b"[" * 100_000 + b':encrypted"')
        kill_next(owner, "denied.charge")
        await app.run_worker_async(apply_policies=False, burst=True)
    assert "on_dead_not_confirmed namespace=denied.charge" in caplog.text
    assert [one.id for one in seen] == [task_id], "the role consume must suffice, and any payload"


def test_capture_enqueues_the_hook_when_a_task_becomes_dead() -> None:
    app, seen = App("shop"), list[DeadTask]()

    @app.task(max_attempts=2, on_dead=seen.append)
    def charge(day: date) -> None:
        raise OSError("declined")

    with app.capture() as tasks:
        handle = charge.using(metadata={"tenant": "acme"}).enqueue(DAY)
        for count in (1, 2):
            with pytest.raises(OSError, match="declined"):
                tasks.run_all()
            assert len(tasks) == count
        tasks.run_all()
    assert [(one.id, one.error, one.arguments) for one in seen] == [
        (handle.id, "OSError: declined", {"day": DAY})
    ]
    assert tasks[1].options.metadata["tenant"] == "acme"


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
