"""Applications start, send tasks and run them while no key can be added."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest
from celery import chord, group
from celery.exceptions import BackendError, ChordError, NotRegistered, TaskError

from tests.contrib.celery import application as tasks
from tests.contrib.celery.application import create_app, echo, read_lines, run_celery_worker
from tests.contrib.celery.results import describe
from tests.servers import run_redis
from tests.system.support.peers import FaultyCluster
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.app import App
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import Client, Overloaded, QuotaExceeded
from z4sql.contrib.celery.chords import ChordMonitor
from z4sql.contrib.celery.endings import EndingMonitor
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with LocalCluster(tmp_path_factory.mktemp("full"), free_ports(1), sql=False) as cluster:
        cluster.peers[0].environment["Z4_KV_MAX_BYTES"] = "64KiB"
        cluster.form()
        yield cluster.peers[0].service_address


@pytest.fixture
def client(address: str) -> Iterator[Client]:
    with Client(address, rpc_timeout=HANG_TIMEOUT_S) as connected:
        yield connected
        for key in list(connected.keys.list("")):
            connected.keys.delete(key.key)


def exhaust(client: Client, limit: str, name: str) -> None:
    """Fill the store to its last byte as another tenant, or lower the key quota of the application."""
    if limit == "quota":
        client.quotas.set(f"{name}.*", max_keys=0)
        return
    size = 0
    for power in reversed(range(16)):
        with suppress(Overloaded):
            client.keys.set("other", bytes(size + (1 << power)))
            size += 1 << power


@pytest.mark.parametrize("limit", ["store", "quota"])
def test_celery_application_runs_tasks(address: str, client: Client, tmp_path: Path, limit: str) -> None:
    url, namespace, log = f"z4://{address}/{limit}", f"{limit}.celery", tmp_path / "log"
    with create_app(url) as earlier:
        earlier.send_task("add", (1, 2))
        earlier.send_task("add", (1, 2), queue="topics")
        earlier.control.revoke(earlier.send_task("add", (0, 0), countdown=3_600).id)
    wait_for(lambda: not list(client.keys.list(f"{limit}.kombu/broadcasts/")), "expired broadcasts")
    exhaust(client, limit, limit)

    with create_app(url) as producer, run_celery_worker(url, log, "--pool=prefork", "-c1", "--task-events"):
        succeeded = producer.send_task("add", (3, 4))
        producer.send_task("add", (3, 4), queue="other", exchange="other", routing_key="other")
        wait_for(lambda: [task.state for task in client.list(f"{limit}.other")] == ["done"], "a new queue")
        delayed = producer.send_task("add", (5, 6), countdown=3_600)
        with pytest.raises(QuotaExceeded):
            producer.control.revoke(delayed.id)
        with pytest.raises(QuotaExceeded):
            producer.control.ping()
        expected = ["canceled", "canceled", "done", "done"]
        wait_for(lambda: sorted(task.state for task in client.list(namespace)) == expected, "the tasks")
        assert "dropped the result" in log.read_text() and "Traceback" not in log.read_text()
        unknown, failed = producer.send_task("unknown"), producer.send_task("fail", ("ada",))
        wait_for(lambda: [task.state for task in client.list(namespace)].count("dead") == 2, "the failures")

        client.keys.delete("other")
        client.quotas.delete(f"{limit}.*")
        assert producer.send_task("add", (7, 8)).get(timeout=HANG_TIMEOUT_S) == 15
        with pytest.raises(BackendError, match="no space"):
            succeeded.get(timeout=HANG_TIMEOUT_S)
        with pytest.raises(TaskError, match="no user ada"):
            failed.get(timeout=HANG_TIMEOUT_S)
        with pytest.raises(NotRegistered):
            unknown.get(timeout=HANG_TIMEOUT_S)
        assert producer.control.ping(timeout=HANG_TIMEOUT_S, limit=1)


@pytest.mark.parametrize("limit", ["store", "quota"])
async def test_typed_worker_starts_and_applies_its_policies(address: str, client: Client, limit: str) -> None:
    app = App(f"typed_{limit}", address)

    @app.task(name="double", max_attempts=3)
    def double(number: int) -> int:
        return 2 * number

    exhaust(client, limit, app.name)
    handle, worker = double.enqueue(4), asyncio.create_task(app.run_worker_async())
    try:
        assert await handle.wait_async() == 8
    finally:
        worker.cancel()
        await asyncio.gather(worker, return_exceptions=True)
    assert client.namespaces.get(f"{app.name}.double").max_attempts == 3


@pytest.mark.failover
def test_dropped_outcomes_outlast_retention_their_worker_and_the_leader(tmp_path: Path) -> None:
    members = {
        "success": (echo.s(1), "FAILURE BackendError", []),
        "ignored": (tasks.echo_ignored.s(1), "PENDING NoneType", []),
        "failure": (tasks.fail.s("ada"), "FAILURE TaskError", ["ValueError"]),
        "expected": (tasks.buy.s("listed"), "FAILURE TaskError", ["SoldOut"]),
        "crash": (tasks.crash.s(), "FAILURE WorkerLostError", ["WorkerLostError"]),
    }
    with FaultyCluster(tmp_path) as peers:
        peers.form()
        addresses, second = [peer.service_address for peer in peers.peers], timedelta(seconds=1)
        url = "z4://{}/shop?peer={}&peer={}&timeout={}".format(*addresses, HANG_TIMEOUT_S)
        with create_app(url) as app, Client(addresses, rpc_timeout=HANG_TIMEOUT_S) as client:
            client.namespaces.set("shop.celery", retention=second, dead_retention=second)
            callbacks = {}
            for name, (signature, _, _) in members.items():
                member = app.signature(dict(signature)).on_error(tasks.record_error.s(str(tmp_path / name)))
                callback = echo.s().on_error(tasks.record_error.s(str(tmp_path / "chords")))
                callbacks[name] = chord([member, tasks.echo_ignored.s(2)], callback).delay()
            chained = (
                tasks.fail.s("bob").on_error(tasks.record_error.s(str(tmp_path / "chain"))) | echo.s()
            )()
            tasks.record.delay(str(tmp_path / "last"), "ran")
            client.quotas.set("shop.*", max_keys=0)
            with run_celery_worker(url, tmp_path / "log1", "--pool=prefork", "-c1"):
                wait_for(lambda: read_lines(tmp_path / "last"), "the last task")
                expected = ["dead"] * 3 + ["done"] * 8
                wait_for(
                    lambda: sorted(task.state for task in client.list("shop.celery")) == expected,
                    "the deletion of only the last task",
                )
            peers.leader().kill()
            client.quotas.delete("shop.*")
            with run_celery_worker(url, tmp_path / "log2", "--pool=solo"):
                wait_for(lambda: not list(client.list("shop.celery")), "the release of the tasks")
            for name, (_, outcome, errors) in members.items():
                assert describe(callbacks[name]) == "FAILURE ChordError", name
                assert describe(callbacks[name].parent.results[0]) == outcome, name
                assert read_lines(tmp_path / name) == errors, name
            assert read_lines(tmp_path / "chords") == ["ChordError"] * len(members)
            assert (describe(chained), read_lines(tmp_path / "chain")) == (
                "FAILURE TaskError",
                ["ValueError"],
            )


@pytest.mark.parametrize("is_group", [False, True])
def test_errbacks_run_once_whichever_write_does_not_fit(
    address: str, client: Client, tmp_path: Path, is_group: bool
) -> None:
    """The quota grows by one key at a time, and each try has new monitors, as another worker would."""
    name, paths = f"growing{is_group:d}", [tmp_path / letter for letter in "abc"]
    with create_app(f"z4://{address}/{name}") as app:
        first, second, last = (echo.s(1).on_error(tasks.record_error.s(str(path))) for path in paths)
        result = chord([first | echo.s(), second], group(echo.s(), echo.s()) if is_group else last).delay()
        results = [*result.parent.results, *(result.results if is_group else [result])]
        for task in list(client.list(f"{name}.celery")):
            client.cancel(task.namespace, task.id)
        for count in range(30):
            client.quotas.set(f"{name}.*", max_keys=count)
            client.keys.delete(f"{name}.kombu/cancellations/lock/{name}.celery")
            with suppress(QuotaExceeded):
                ChordMonitor(app.backend).check()
                EndingMonitor(app).check(app.backend.cluster, f"{name}.celery")
        assert [one.ready() for one in results] == [True] * len(results)
    assert list(map(read_lines, paths)) == [["TaskRevokedError"]] * 2 + [[] if is_group else ["ChordError"]]


def test_worker_of_another_broker_waits_for_space(address: str, client: Client, tmp_path: Path) -> None:
    backend, log = f"z4://{address}/redis", tmp_path / "log"
    cases = {
        "success": (echo.s(1), "SUCCESS int", []),
        "ignored": (tasks.echo_ignored.s(1), "PENDING NoneType", []),
        "failure": (tasks.fail.s("ada"), "FAILURE ValueError", ["ValueError"]),
        "crash": (tasks.crash.s(), "FAILURE WorkerLostError", ["WorkerLostError"]),
        "expired": (echo.s(1).set(expires=0.001), "REVOKED TaskRevokedError", []),
        "large": (tasks.noise.s(100_000), "FAILURE BackendError", []),
        "large failure": (tasks.fail.s("a" * 100_000), "FAILURE BackendError", ["ValueError"]),
    }
    with (
        run_redis() as url,
        create_app(url, backend) as app,
        run_celery_worker(url, log, "--pool=prefork", "-c1", "--without-mingle", backend=backend) as worker,
    ):
        for name, (signature, outcome, errors) in cases.items():
            member = app.signature(dict(signature)).on_error(tasks.record_error.s(str(tmp_path / name)))
            worker.send_signal(signal.SIGSTOP)
            callback = chord([member, echo.s(2)], tasks.total.s()).delay()
            result = callback.parent.results[0]
            # The keys of an earlier chord expire gradually, so the store would not stay full.
            exhaust(client, "store" if name == "success" else "quota", "redis")
            worker.send_signal(signal.SIGCONT)
            wait_for(lambda result=result: f"the result {result.id}" in log.read_text(), "a rejected result")
            client.keys.delete("other")
            client.quotas.set("redis.*", max_keys=1_000)
            total = callback.get(timeout=HANG_TIMEOUT_S, propagate=False, interval=0.05)
            assert total == 3 if name in ("success", "ignored") else isinstance(total, ChordError), name
            echo.delay(0).get(timeout=HANG_TIMEOUT_S)  # The worker has then finished the chord.
            assert (describe(result), read_lines(tmp_path / name)) == (outcome, errors), name


@pytest.mark.usefixtures("client")
def test_chord_fails_when_a_result_fits_only_once(address: str, tmp_path: Path) -> None:
    url = f"z4://{address}/once"
    with create_app(url) as app, run_celery_worker(url, tmp_path / "log", "--pool=solo"):
        members = [tasks.noise.s(40_000), tasks.reject.s(False)]
        callback = chord(members, echo.s(), app=app).delay()
        assert isinstance(callback.get(timeout=HANG_TIMEOUT_S, propagate=False), ChordError)
        assert list(map(describe, callback.parent.results)) == ["SUCCESS str", "FAILURE TaskError"]


@pytest.mark.parametrize("max_keys", [1, 3], ids=["chunk", "reference"])
def test_large_result_that_does_not_fit_leaves_no_chunks(cluster: TestCluster, max_keys: int) -> None:
    shop = tasks.Shop(cluster)
    cluster.client.quotas.set(f"{shop.name}.*", max_keys=max_keys)
    with shop.app, pytest.raises(QuotaExceeded):
        shop.app.backend.mark_as_done("large", os.urandom(2 << 20).hex())
    assert not list(cluster.client.keys.list(shop.name))
