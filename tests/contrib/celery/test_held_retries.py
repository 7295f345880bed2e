"""A retry runs once, whether its attempt crashes or one of its steps is rejected, unless it is purged."""

from __future__ import annotations

from contextlib import closing
from datetime import UTC, datetime

import pytest

from tests.contrib.celery import application as tasks
from tests.contrib.celery.application import Shop, run_celery_worker
from tests.contrib.celery.programs import list_runs, run_early
from tests.contrib.celery.results import describe
from tests.waiting import HANG_TIMEOUT_S, UNREACHED_TIMEOUT_S, wait_for
from z4sql.client import change_reason
from z4sql.client.errors import NotFound
from z4sql.contrib.celery import held_retries, retries
from z4sql.contrib.celery.cluster import Cluster
from z4sql.contrib.celery.delivery import Delivery
from z4sql.contrib.celery.failures import Failure
from z4sql.contrib.celery.message import needs_result
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.diagnostics.frameworks import is_continued

pytestmark = pytest.mark.system


@pytest.fixture(autouse=True)
def unreached_timers(monkeypatch):
    monkeypatch.setattr(held_retries, "_TIMER_MS", 1000 * UNREACHED_TIMEOUT_S)


def expire_timers(client, name: str) -> int:
    """Delete the timers of the application `name`, as their TTL would, and return their number."""
    timers = list(client.keys.list(f"{name}.kombu/retry-timers/"))
    for timer in timers:
        client.keys.delete(timer.key)
    return len(timers)


def test_abandoned_retries_are_sent_once_although_one_is_rejected(cluster) -> None:
    requests = {
        "1-invalid": pb.CreateTaskRequest(namespace="held.a", priority=99),
        "2-taken": pb.CreateTaskRequest(namespace="held.a", unique_key="visit", on_existing="refuse"),
        "3-plain": pb.CreateTaskRequest(namespace="held.a"),
        "4-foreign": pb.CreateTaskRequest(namespace="held.b"),
    }
    holder_id = cluster.client.create("held.a", unique_key="visit")

    def list_tasks():
        return list(cluster.client.list("held.a", linearizable=True))

    with closing(Cluster(f"z4://{cluster.address}/held")) as broker:
        for request_id, retry in requests.items():
            assert held_retries.hold(broker, retry, request_id)
        held_retries.send_abandoned(broker, ["held.a"])
        assert len(list_tasks()) == 1, "the attempts may still be running"

        assert expire_timers(cluster.client, "held") == len(requests)
        held_retries.send_abandoned(broker, ["held.a"])
        assert len(list_tasks()) == 3
        assert [name for name in requests if held_retries.is_held(broker, name)] == ["1-invalid", "4-foreign"]

        # An attempt that was only slow sends its retry at the same time.
        for request_id in ("2-taken", "3-plain"):
            held_retries.send(broker, requests[request_id], request_id)

    assert len(list_tasks()) == 3
    assert cluster.client.get("held.a", unique_key="visit").id == holder_id


def test_retry_is_not_repeated_if_its_attempt_crashed_after_passing_on_its_key(cluster) -> None:
    retry = pb.CreateTaskRequest(namespace="crashed.a", unique_key="visit", on_existing="refuse")

    with closing(Cluster(f"z4://{cluster.address}/crashed")) as broker:
        assert held_retries.hold(broker, retry, "first")
        retry.on_existing = "replace"
        broker.create_task(retry, "first")

        expire_timers(cluster.client, "crashed")
        held_retries.send_abandoned(broker, ["crashed.a"])
        assert not held_retries.is_held(broker, "first")

    assert len(list(cluster.client.list("crashed.a", linearizable=True))) == 1


def test_retry_of_the_previous_release_is_sent_only_after_a_timer(cluster, monkeypatch) -> None:
    cluster.client.namespaces.set("old.a", max_attempts=5)

    with closing(Cluster(f"z4://{cluster.address}/old")) as broker:
        broker.set_key("kombu/retries/first", pb.CreateTaskRequest(namespace="old.a").SerializeToString())
        monkeypatch.setattr(held_retries, "_TIMER_MS", 1_000)
        held_retries.send_abandoned(broker, ["old.a"])
        assert not list(cluster.client.list("old.a", linearizable=True))

        wait_for(
            lambda: (
                held_retries.send_abandoned(broker, ["old.a"]) or not held_retries.is_held(broker, "first")
            )
        )

    assert len(list(cluster.client.list("old.a", linearizable=True))) == 1


def test_retry_that_its_attempt_moves_during_a_check_is_not_sent(cluster, monkeypatch) -> None:
    cluster.client.namespaces.set("moved.a", max_attempts=5)

    with closing(Cluster(f"z4://{cluster.address}/moved")) as broker:
        held_retries.hold(broker, pb.CreateTaskRequest(namespace="moved.a"), "first")
        list_keys = broker.list_keys

        def list_and_discard(prefix):
            keys = list(list_keys(prefix))
            held_retries.discard(broker, "first")
            return keys

        monkeypatch.setattr(broker, "list_keys", list_and_discard)
        held_retries.send_abandoned(broker, ["moved.a"])

    assert not list(cluster.client.list("moved.a", linearizable=True))


@pytest.fixture(scope="module")
def shop_with_worker(cluster, tmp_path_factory):
    created = Shop(cluster)
    log = tmp_path_factory.mktemp("worker") / "log"
    with created.app, run_celery_worker(created.url, log, "--pool=threads", "--concurrency=2"):
        yield created


@pytest.fixture
def shop(shop_with_worker):
    shop_with_worker.app.set_current()
    return shop_with_worker


def list_held(shop):
    return list(shop.client.keys.list(f"{shop.name}.kombu/retries/"))


def test_only_the_retry_survives_if_a_quota_rejects_its_payload(shop, tmp_path) -> None:
    path, errors = tmp_path / "records", tmp_path / "errors"
    result = tasks.flaky.apply_async((1,), {"path": str(path)}, link_error=tasks.record_error.s(str(errors)))
    shop.client.quotas.set(shop.namespace, max_bytes=1)
    path.with_name("continue").touch()
    shop.wait_for_states(result, "canceled")
    assert len(list_held(shop)) == 1

    shop.client.quotas.delete(shop.namespace)
    wait_for(lambda: expire_timers(shop.client, shop.name) == 0 and not list_held(shop), "the retry")
    shop.wait_for_states(result, "canceled", "done")
    assert result.get(HANG_TIMEOUT_S)[0] == 1

    canceled_id = shop.find_tasks(result)[0].id
    assert is_continued(shop.client.get(shop.namespace, canceled_id))
    with closing(Cluster(shop.url)) as broker:
        assert not needs_result(broker.get_task(shop.namespace, canceled_id))
    assert not errors.exists()


def test_purge_cancels_the_retry_of_a_running_attempt(shop, tmp_path) -> None:
    gate = tmp_path / "gate"
    retry = {"name": "retry", "steps": []}
    call = {"name": "first", "steps": [["continue", retry, 0.1], ["await", str(gate)], ["fail"]]}
    result = run_early.apply_async((str(tmp_path), call), countdown=0.1)
    wait_for(lambda: list_held(shop))

    assert shop.app.control.purge() == 1
    wait_for(lambda: describe(result) == "REVOKED TaskRevokedError")
    gate.touch()

    shop.wait_for_states(result, "dead", "canceled")
    assert list_runs(tmp_path) == ["first"]
    assert not list_held(shop)


@pytest.mark.parametrize("is_abandoned", [False, True], ids=["by its attempt", "by another worker"])
def test_retry_of_a_canceled_task_is_not_sent(shop, tmp_path, is_abandoned) -> None:
    gate = tmp_path / "gate"
    retry = {"name": "retry", "steps": []}
    call = {"name": "first", "steps": [["continue", retry, 0.1], ["await", str(gate)]]}
    result = run_early.apply_async((str(tmp_path), call), countdown=0.1)
    wait_for(lambda: list_held(shop))

    shop.client.cancel(shop.namespace, shop.find_tasks(result)[0].id)
    if is_abandoned:
        expire_timers(shop.client, shop.name)
        wait_for(lambda: not list_held(shop), "a check by the worker")
    gate.touch()
    wait_for(lambda: not list_held(shop), "the end of the attempt")

    assert [task.state for task in shop.find_tasks(result)] == ["canceled"]
    wait_for(lambda: describe(result) == "REVOKED TaskRevokedError")


@pytest.mark.parametrize("step", ["update", "reschedule"])
def test_reschedule_between_the_steps_of_a_retry_stands(cluster, monkeypatch, step) -> None:
    namespace, due_at = f"steps.{step}", datetime(2100, 1, 1, tzinfo=UTC)
    task_id = cluster.client.create(namespace)

    with closing(Cluster(f"z4://{cluster.address}/steps")) as broker:
        request = pb.LeaseRequest(namespaces=[namespace], wait_ms=30_000)
        (leased,) = broker.call(Rpc.LEASE, request, pb.LeaseResponse).deliveries
        change_task = broker.change_task

        def reschedule_first(*arguments, **change):
            if step in change:
                with change_reason("by hand"):
                    cluster.client.reschedule(namespace, task_id, due_at)
            return change_task(*arguments, **change)

        monkeypatch.setattr(broker, "change_task", reschedule_first)
        leased_at_us = broker.get_task(namespace, task_id).events[-1].at.ToMicroseconds()
        delivery = Delivery(namespace, task_id, leased.lease_token, 1, 0, "", {}, leased_at_us, 0)
        first = retries._FirstRetry(None, Failure("down"), update=pb.TaskUpdate(payload=b"retry"))
        assert retries._reuse_task(broker, delivery, first, pb.CreateTaskRequest())

    task = cluster.client.get(namespace, task_id)
    assert (task.payload, task.next_attempt_at) == (b"retry", due_at)


def test_retry_does_not_bring_a_deleted_namespace_back(shop) -> None:
    namespace = f"{shop.name}.other"
    tasks.add.apply_async((1, 2), queue="other").get(HANG_TIMEOUT_S)
    with closing(Cluster(shop.url)) as broker:
        held_retries.hold(broker, pb.CreateTaskRequest(namespace=namespace), "abandoned")
    shop.client.namespaces.delete(namespace, force=True)

    expire_timers(shop.client, shop.name)
    wait_for(lambda: not list_held(shop), "a check by the worker")

    with pytest.raises(NotFound):
        shop.client.namespaces.get(namespace, linearizable=True)
