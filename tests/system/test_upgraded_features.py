"""Tests the features of cluster version 4 through an upgrade from 0.2.0, a failover and a restore."""

from __future__ import annotations

import asyncio
import itertools
import threading
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import grpc
import pytest
from google.protobuf.message import Message

from tests.cli.runner import run_cli
from tests.system.peers import FaultyCluster, FaultyPeer
from tests.system.releases import ROOT, run_source, source_of
from tests.system.test_backups import restored
from tests.system.test_upgrades import LAST, versions_of
from tests.system.test_upgrades import replace as restart_with
from tests.waiting import wait_for
from z4sql.cli.cluster.members import EQUAL, check
from z4sql.client import (
    AsyncClient,
    Client,
    Dead,
    NewTask,
    NotFound,
    Outcome,
    PreconditionFailed,
    Task,
    Worker,
    Z4Error,
    current_attempt,
)
from z4sql.client.model import BatchResult
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.versions import NEWEST, OLDEST

SECOND, DAY = timedelta(seconds=1), timedelta(days=1)
TIMEOUT_S = 60
LARGE_RESULT = bytes(range(256)) * 256
NAMESPACES = ("hung", "failing", "lost", "imports", "batches", "brief", "limited", "skipping")
"""The namespaces that hold the state of cluster version 4."""


def addresses_of(cluster: FaultyCluster) -> list[str]:
    return [peer.service_address for peer in cluster.members]


@contextmanager
def running(worker: Worker) -> Iterator[None]:
    with ThreadPoolExecutor(1) as pool:
        finished = pool.submit(worker.run)
        try:
            yield
        finally:
            worker.stop()
            finished.result(TIMEOUT_S)


class Load:
    """A blocking client, an asyncio client and a worker that run throughout the upgrade without an error."""

    def __init__(self, addresses: list[str]) -> None:
        self._addresses = addresses
        self._created: dict[str, bytes] = {}
        self._handled: list[bytes] = []
        self._stopped = threading.Event()

    @contextmanager
    def run(self) -> Iterator[None]:
        """Run the load within the context, then check that each create has one task with its result."""
        worker = Worker(self._addresses, timeout_s=TIMEOUT_S)
        worker.handler("load", timeout=DAY, lease=5 * SECOND)(self._handle)
        with running(worker), ThreadPoolExecutor(2) as pool:
            self._producers = [pool.submit(self._produce), pool.submit(asyncio.run, self._produce_async())]
            try:
                yield
            finally:
                self._stopped.set()
            for producer in self._producers:
                producer.result()
            with Client(self._addresses, timeout_s=TIMEOUT_S) as client:
                results = {key: client.wait("load", key, timeout_s=TIMEOUT_S) for key in self._created}
                assert results == self._created
                assert {task.id for task in client.list("load")} == results.keys()

    def wait_for_progress(self) -> None:
        """Wait until the worker has handled further tasks of both clients."""
        start = len(self._handled)

        def has_both() -> bool:
            for producer in self._producers:
                assert not producer.done(), producer.result()
            return len({payload.split()[0] for payload in self._handled[start:]}) == 2

        wait_for(has_both, TIMEOUT_S, "tasks of both clients")

    def _handle(self, task: Task) -> bytes:
        current_attempt().report_progress("started")
        self._handled.append(task.payload)
        return task.payload

    def _produce(self) -> None:
        with Client(self._addresses, timeout_s=TIMEOUT_S) as client:
            while not self._stopped.wait(0.1):
                payload = b"blocking %d" % len(self._created)
                self._created[client.create("load", payload=payload, limit_key="key")] = payload

    async def _produce_async(self) -> None:
        async with AsyncClient(self._addresses, timeout_s=TIMEOUT_S) as client:
            while not self._stopped.is_set():
                payload = b"async %d" % len(self._created)
                self._created[await client.create("load", payload=payload)] = payload
                await asyncio.sleep(0.1)


def check_client_rejects_new_options(address: str, held_id: str) -> None:
    """Check that each new option fails, and that it does not affect the other tasks of its call."""
    with Client(address, timeout_s=TIMEOUT_S) as client:
        settings = client.namespaces
        calls: dict[str, Callable[[], object]] = {
            "batch": lambda: client.create("rejected", batch="b"),
            "after_batch": lambda: client.create("rejected", after_batch="b"),
            "attempt_timeout": lambda: settings.set("rejected", attempt_timeout=SECOND),
            "max_snoozes": lambda: settings.set("rejected", max_snoozes=1),
            "dead_retention": lambda: settings.set("rejected", dead_retention=DAY),
            "burst": lambda: settings.set("rejected", rate_limit=1, burst=5),
            "burst of a key": lambda: settings.set_limit("rejected", "key", rate_limit=1, burst=5),
            "expire_after": lambda: client.schedule("rejected", every=DAY, expire_after=SECOND),
            "unique_key": lambda: client.cancel("held", unique_key="key"),
            "unique_key and ID": lambda: client.cancel("held", held_id, unique_key="other"),
        }
        assert {name: reason_of(call) for name, call in calls.items()} == dict.fromkeys(
            calls, "UPGRADE_INCOMPLETE"
        )
        callback, plain = client.create_many([NewTask("rejected", after_batch="b"), NewTask("reports")])
        assert isinstance(callback, PreconditionFailed) and isinstance(plain, str)
        with client.consume("reports", limit=1) as deliveries:
            for delivery in deliveries:
                with pytest.raises(Z4Error):
                    delivery.report_progress("lost")
                assert delivery.ack() is Outcome.DONE
        # An upgraded peer converts a rate with a period, so this call may succeed.
        if not reason_of(lambda: settings.set_limit("held", address, rate_limit="120 per minute")):
            limit = lambda: settings.limit("held", address).rate_limit  # noqa: E731
            wait_for(lambda: limit() == 2, TIMEOUT_S, "the rate limit")
        with pytest.raises(NotFound):
            settings.get("rejected")
        assert client.get("held", held_id, linearizable=True).state == "scheduled"


def reason_of(call: Callable[[], object]) -> str:
    """Return the reason of the error that `call` raises, or an empty string if it succeeds."""
    try:
        call()
    except Z4Error as error:
        return error.reason or repr(error)
    return ""


def check_peer_rejects_new_options(peer: FaultyPeer, held_id: str) -> None:
    """Check that an upgraded peer does not forward new options of other clients to an old leader."""
    schedule = pb.Schedule(namespace="rejected", every_ms=60_000, expire_after_ms=1000)
    requests = [
        (Rpc.CREATE_TASK, pb.CreateTaskRequest(namespace="rejected", after_batch="b", tts_ms=1)),
        (Rpc.UPDATE_NAMESPACE, pb.UpdateNamespaceRequest(namespace="rejected", attempt_timeout_ms=1000)),
        (Rpc.UPDATE_NAMESPACE, pb.UpdateNamespaceRequest(namespace="rejected", dead_retention_seconds=1)),
        (Rpc.SET_SCHEDULE, pb.SetScheduleRequest(schedule=schedule)),
        (Rpc.CHANGE_TASK, pb.ChangeTaskRequest(namespace="held", task_id=held_id, unique_key="k", cancel={})),
        (Rpc.LEASE, pb.LeaseRequest(namespaces=["polled"], acks=[pb.Ack(lease_token=1)])),
    ]
    with grpc.insecure_channel(peer.service_address) as channel:
        for rpc, request in requests:
            with pytest.raises(grpc.RpcError) as raised:
                channel.unary_unary(rpc)(request.SerializeToString(), timeout=TIMEOUT_S)
            assert raised.value.code() is grpc.StatusCode.FAILED_PRECONDITION, request

        def call(rpc: Rpc, request: Message) -> bytes:
            return channel.unary_unary(rpc)(request.SerializeToString(), timeout=TIMEOUT_S)

        call(Rpc.CREATE_TASK, pb.CreateTaskRequest(namespace="polled", tts_ms=1))
        leased = call(Rpc.LEASE, pb.LeaseRequest(namespaces=["polled"], lease_ms=600_000, wait_ms=20_000))
        (delivery,) = pb.LeaseResponse.FromString(leased).deliveries
        report = pb.Extension(lease_token=delivery.lease_token, lease_ms=600_000, progress="lost")
        settled = call(Rpc.SETTLE, pb.SettleRequest(namespaces=["polled"], extensions=[report]))
        (settlement,) = pb.SettleResponse.FromString(settled).settled
        assert settlement.status == grpc.StatusCode.INVALID_ARGUMENT.value[0]


def upgrade_under_load(cluster: FaultyCluster, client: Client) -> None:
    """Create state on release 0.2.0, then upgrade the followers and finally the leader."""
    held_id = client.create("held", unique_key="key", delay=DAY)
    client.namespaces.set_limit("load", "key", max_concurrency=2, rate_limit=500)
    client.schedule("skipping", every=SECOND)
    load = Load(addresses_of(cluster))
    with load.run():
        leader = cluster.leader()
        first, second = cluster.others(leader)
        load.wait_for_progress()
        check_client_rejects_new_options(leader.service_address, held_id)
        for peer in (first, second):
            restart_with(cluster, peer.name, ROOT)
            load.wait_for_progress()
            assert versions_of(cluster) <= {0, OLDEST}
            check_peer_rejects_new_options(peer, held_id)
            check_client_rejects_new_options(peer.service_address, held_id)
        restart_with(cluster, leader.name, ROOT)
        wait_for(lambda: versions_of(cluster) == {NEWEST}, TIMEOUT_S, "the newest cluster version")
        load.wait_for_progress()
    assert client.cancel("held", unique_key="key").id == held_id
    assert client.namespaces.limit("load", "key").max_concurrency == 2


def wait_for_task(client: Client, namespace: str, state: str) -> Task:
    """Wait until the task with the unique key "key" is in `state`, and return it."""
    get = lambda: client.get(namespace, unique_key="key")  # noqa: E731
    wait_for(lambda: get().state == state, TIMEOUT_S, f"a {state} task in {namespace}")
    return get()


def use_worker_features(client: Client, addresses: list[str]) -> None:
    """Create a timeout, a traceback, progress, a large result and two batches, of which one stays open."""
    worker = Worker(addresses, timeout_s=TIMEOUT_S)

    @worker.handler("hung")
    async def hang(_task: Task) -> None:
        await asyncio.Event().wait()

    @worker.handler("failing")
    def divide(_task: Task) -> float:
        current_attempt().report_progress("dividing")
        return 1 / 0

    @worker.handler(["imports", "batches", "brief"])
    def finish(task: Task) -> bytes:
        if task.payload == b"die":
            raise Dead("as requested")
        return LARGE_RESULT

    client.namespaces.set("hung", attempt_timeout=SECOND, max_attempts=1, max_snoozes=7)
    client.namespaces.set("failing", max_attempts=1, retention=SECOND, dead_retention=DAY)
    client.namespaces.set("brief", dead_retention=SECOND)
    for namespace in ("hung", "failing", "imports"):
        client.create(namespace, unique_key="key")
    client.create("brief", payload=b"die")
    for batch, payload in itertools.product(("closed", "open"), (b"", b"die")):
        client.create("batches", batch=batch, payload=payload)
    client.create("batches", batch="open", delay=DAY, unique_key="last member")
    client.create("batches", after_batch="open", unique_key="callback")
    client.create("batches", after_batch="closed", unique_key="key")
    with running(worker):
        assert "timed out" in wait_for_task(client, "hung", "dead").last_error
        failed = wait_for_task(client, "failing", "dead")
        assert "1 / 0" in failed.traceback and failed.progress == "dividing"
        assert wait_for_task(client, "imports", "done").result == LARGE_RESULT
        assert wait_for_task(client, "batches", "done").batch_result == BatchResult(1, 1, 0, 0)
        unfinished = lambda: list(client.list("batches", states=["scheduled", "leased"]))  # noqa: E731
        wait_for(lambda: len(unfinished()) == 2, TIMEOUT_S, "the due members to finish")
        wait_for(lambda: not list(client.list("brief")), TIMEOUT_S, "the end of the dead retention")


def lose_worker(client: Client, address: str) -> None:
    """Drop the stream of a consumer that holds two tasks, so that neither attempt counts."""
    client.create_many([NewTask("lost", unique_key="key"), NewTask("lost")])
    start = pb.ConsumeRequest(start=pb.ConsumeStart(namespaces=["lost"], lease_ms=600_000), credit=2)
    dropped = threading.Event()

    def requests() -> Iterator[bytes]:
        yield start.SerializeToString()
        dropped.wait()

    with grpc.insecure_channel(address) as channel:
        call = channel.stream_stream(Rpc.CONSUME)(requests())
        try:
            count = 0
            while count < 2:
                count += len(pb.ConsumeResponse.FromString(next(call)).deliveries)
        finally:
            call.cancel()
            dropped.set()
    task = wait_for_task(client, "lost", "scheduled")
    assert task.attempts == 0 and "leased" in [event.kind for event in task.events]


def use_limits_and_schedules(client: Client, leader: FaultyPeer) -> None:
    """Set bursts, and check that the schedule from release 0.2.0 now counts its skipped occurrences."""
    assert client.namespaces.set("limited", rate_limit="6 per minute", burst=5, burst_per_key=3).burst == 5
    assert client.namespaces.set_limit("limited", "key", rate_limit=1, burst=4).burst == 4

    def has_metric(name: str) -> bool:
        with urllib.request.urlopen(f"http://127.0.0.1:{leader.ports.metrics}/metrics") as response:
            lines = response.read().decode().splitlines()
        samples = [line for line in lines if line.startswith(name + "{") and '"skipping"' in line]
        return any(float(sample.split()[-1]) > 0 for sample in samples)

    for name in ("z4_due_tasks", "z4_schedule_skipped_total"):
        wait_for(lambda name=name: has_metric(name), TIMEOUT_S, name)
    assert client.schedules.pause("skipping").skipped["waiting"] > 0


def read_state(cluster: FaultyCluster) -> dict[str, object]:
    """Return the tasks, settings and schedule history of `NAMESPACES`, once all replicas are equal."""
    assert check(cluster.leader().service_address, TIMEOUT_S) == EQUAL
    state: dict[str, object] = {}
    with Client(addresses_of(cluster), timeout_s=TIMEOUT_S) as client:
        for name in NAMESPACES:
            state[f"tasks of {name}"] = [client.get(name, task.id) for task in client.list(name)]
            # Each peer refreshes the number of due tasks in the background.
            state[f"settings of {name}"] = replace(client.namespaces.get(name), due_tasks=0)
        state["limit"] = client.namespaces.limit("limited", "key")
        schedule = client.schedules.get("skipping")
        state["schedule"] = schedule.skipped, schedule.recent
    return state


def finish_open_batch(cluster: FaultyCluster) -> None:
    with Client(addresses_of(cluster), timeout_s=TIMEOUT_S) as client:
        assert client.get("failing", unique_key="key").state == "dead"
        client.cancel("batches", unique_key="last member")
        with client.consume("batches", limit=1) as deliveries:
            assert [one.task.batch_result for one in deliveries] == [BatchResult(1, 1, 1, 0)]


@pytest.mark.long
def test_new_state_survives_an_upgrade_a_failover_and_a_restore(tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    with FaultyCluster(tmp_path / "original") as cluster:
        for peer in cluster.members:
            run_source(peer, source_of(LAST, tmp_path))
        cluster.form()
        with Client(addresses_of(cluster), timeout_s=TIMEOUT_S) as client:
            upgrade_under_load(cluster, client)
            use_worker_features(client, addresses_of(cluster))
            lose_worker(client, cluster.leader().service_address)
            use_limits_and_schedules(client, cluster.leader())
        state = read_state(cluster)

        leader = cluster.leader()
        leader.kill()
        cluster.leader(cluster.others(leader))
        cluster.revive()
        assert read_state(cluster) == state

        saved = run_cli("z4t", "-t", cluster.leader().service_address, "backup", backup)
        assert saved.returncode == 0, saved.stderr
        finish_open_batch(cluster)

    with FaultyCluster(tmp_path / "copy", 1) as copy:
        copy.members[0].bootstrap = False
        done = restored(backup, copy.members[0])
        assert done.returncode == 0, done.stderr
        copy.form()
        assert read_state(copy) == state
        finish_open_batch(copy)
