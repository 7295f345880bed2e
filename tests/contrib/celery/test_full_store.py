"""Applications start, send tasks and run them while no key can be added."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from celery.exceptions import BackendError, TaskError

from tests.contrib.celery.application import create_app, run_worker
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.app import App
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import Client, Overloaded, QuotaExceeded

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with LocalCluster(tmp_path_factory.mktemp("full"), free_ports(1), sql=False) as cluster:
        cluster.peers[0].environment["Z4_KV_MAX_BYTES"] = "64KiB"
        cluster.form()
        yield cluster.peers[0].service_address


@pytest.fixture
def client(address: str) -> Iterator[Client]:
    with Client(address, timeout_s=HANG_TIMEOUT_S) as connected:
        yield connected
        connected.keys.delete("other")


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

    with create_app(url) as producer, run_worker(url, log, "--pool=prefork", "-c1", "--task-events"):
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
        failed = producer.send_task("fail", ("ada",))
        wait_for(lambda: "dead" in [task.state for task in client.list(namespace)], "the failure")

        client.keys.delete("other")
        client.quotas.delete(f"{limit}.*")
        assert producer.send_task("add", (7, 8)).get(timeout=HANG_TIMEOUT_S) == 15
        with pytest.raises(BackendError, match="no space"):
            succeeded.get(timeout=HANG_TIMEOUT_S)
        with pytest.raises(TaskError, match="no user ada"):
            failed.get(timeout=HANG_TIMEOUT_S)
        assert producer.control.ping(timeout=HANG_TIMEOUT_S, limit=1)


@pytest.mark.parametrize("limit", ["store", "quota"])
async def test_typed_worker_starts_and_applies_its_policies(address: str, client: Client, limit: str) -> None:
    app = App(f"typed_{limit}", address)

    @app.task(name="double", max_attempts=3)
    def double(number: int) -> int:
        return 2 * number

    exhaust(client, limit, app.name)
    handle, worker = double.enqueue(4), asyncio.create_task(app.run_worker())
    try:
        assert await handle.wait_async() == 8
    finally:
        worker.cancel()
        await asyncio.gather(worker, return_exceptions=True)
    assert client.namespaces.get(f"{app.name}.double").max_attempts == 3
