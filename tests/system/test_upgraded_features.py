"""Tests that load, leases and stored features survive a rolling upgrade, a rollback and a restore."""

import asyncio
import itertools
import os
import subprocess
import sys
import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import grpc
import pytest

from tests.git_history import PREVIOUS
from tests.metrics import read_metrics
from tests.sql_queries import query_replica
from tests.system.support.long_tasks import LEASE_S, call, read_first_index, run_python_worker
from tests.system.support.peers import FaultyCluster, FaultyPeer
from tests.system.support.releases import (
    LAST,
    ROOT,
    restart_with,
    run_command,
    run_source,
    source_of,
    versions_of,
)
from tests.system.support.typed_load import TypedLoad
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.cluster.check import EQUAL, check
from z4sql.cli.dev.local_cluster import is_serving_sql
from z4sql.client import (
    AsyncClient,
    Client,
    Dead,
    NewTask,
    Task,
    Worker,
    current_attempt,
)
from z4sql.model import BatchResult
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.tasks.formats.keys import SEQUENCE_BITS
from z4sql.versions import NEWEST, RELEASE

pytestmark = [pytest.mark.real_reconnect_timeout, pytest.mark.real_timers]

SECOND, DAY = timedelta(seconds=1), timedelta(days=1)
LARGE_RESULT = bytes(range(256)) * 256
NAMESPACES = ("hung", "failing", "lost", "imports", "batches", "brief", "limited", "skipping")
"""The namespaces whose state one release creates for the other."""
HANDOVERS = {"upgrade": (LAST, RELEASE)}
"""The release that creates a whole cluster, and the one that can take it over."""
if PREVIOUS == NEWEST:
    HANDOVERS["rollback"] = (RELEASE, LAST)


def addresses_of(cluster: FaultyCluster) -> list[str]:
    return [peer.service_address for peer in cluster.members]


def normalize(tasks: Iterable[Task], clock_offset: timedelta) -> list[Task]:
    """Return the tasks in a form that neither an upgrade nor a failover may change.

    The end of a running delay is converted to cluster time, which a step of the wall clock does not move.
    """
    now = datetime.now(UTC)

    def convert(moment: datetime | None) -> datetime | None:
        return moment - clock_offset if moment and moment > now else moment

    return [
        replace(
            task,
            next_attempt_at=convert(task.next_attempt_at),
            steps=tuple(replace(step, wake_at=convert(step.wake_at)) for step in task.steps),
        )
        for task in tasks
    ]


def read_sleepers(cluster: FaultyCluster, typed: TypedLoad) -> list[Task]:
    """Return the normalized tasks that sleep for a day. Read them again if the clock steps meanwhile."""
    offset = cluster.read_clock_offset()
    sleepers = normalize(typed.wait_for_sleepers(), offset)
    return sleepers if cluster.read_clock_offset() == offset else read_sleepers(cluster, typed)


@contextmanager
def running(worker: Worker) -> Iterator[None]:
    with ThreadPoolExecutor(1) as pool:
        finished = pool.submit(worker.run)
        try:
            yield
        finally:
            worker.stop()
            finished.result(HANG_TIMEOUT_S)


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
        worker = Worker(self._addresses, rpc_timeout=HANG_TIMEOUT_S)
        worker.handler("load", attempt_timeout=DAY, ack_deadline=5 * SECOND)(self._handle)
        with running(worker), ThreadPoolExecutor(2) as pool:
            self._producers = [pool.submit(self._produce), pool.submit(asyncio.run, self._produce_async())]
            try:
                yield
            finally:
                self._stopped.set()
            for producer in self._producers:
                producer.result()
            with Client(self._addresses, rpc_timeout=HANG_TIMEOUT_S) as client:
                results = {key: client.wait("load", key, timeout=HANG_TIMEOUT_S) for key in self._created}
                assert results == self._created
                assert all(client.get("load", key).last_step == "decode" for key in results)
                assert {task.id for task in client.list("load")} == results.keys()

    def wait_for_progress(self) -> None:
        """Wait until the worker has handled further tasks of both clients."""
        start = len(self._handled)

        def has_both() -> bool:
            for producer in self._producers:
                assert not producer.done(), producer.result()
            return len({payload.split()[0] for payload in self._handled[start:]}) == 2

        wait_for(has_both, "tasks of both clients")

    def _handle(self, task: Task) -> bytes:
        current_attempt().report_progress("started")
        self._handled.append(task.payload)
        return current_attempt().step("decode", task.payload.decode).encode()

    def _produce(self) -> None:
        with Client(self._addresses, rpc_timeout=HANG_TIMEOUT_S) as client:
            while not self._stopped.wait(0.1):
                payload = b"blocking %d" % len(self._created)
                self._created[client.create("load", payload=payload, limit_key="key")] = payload

    async def _produce_async(self) -> None:
        async with AsyncClient(self._addresses, rpc_timeout=HANG_TIMEOUT_S) as client:
            while not self._stopped.is_set():
                payload = b"async %d" % len(self._created)
                self._created[await client.create("load", payload=payload)] = payload
                await asyncio.sleep(0.1)


def check_options(cluster: FaultyCluster) -> None:
    """Check that the peers of both releases accept the previous release's options."""
    for count, address in enumerate(addresses_of(cluster), start=1):
        with Client(address, rpc_timeout=HANG_TIMEOUT_S) as client:
            assert client.quotas.set("accepted*", max_keys=count).max_keys == count
            assert list(client.list("load", linearizable=True))
            assert client.namespaces.set(f"accepted{count}", on_dead=True).on_dead
            assert not list(client.list("load", metadata={"customer": "1"}))


@contextmanager
def run_old_worker(cluster: FaultyCluster, source: Path, directory: Path) -> Iterator[None]:
    """Run a worker of the release in `source`. Its handler behaves like that of `run_python_worker`."""
    program = "echo started >> old; until [ -e continue ]; do sleep 0.1; done"
    z4t = [sys.executable, "-m", "z4sql.cli.z4t", "-t", ",".join(addresses_of(cluster))]
    environment = os.environ | {"PYTHONPATH": str(source)}
    command = [*z4t, "consume", "old", "--exec", program]
    with subprocess.Popen(command, cwd=directory, env=environment) as worker:
        try:
            yield
        finally:
            (directory / "continue").touch()
            worker.terminate()


def lease(cluster: FaultyCluster, namespace: str) -> str:
    """Lease a task without a session, as a JSON worker does, and return the token."""
    response = call(
        cluster.leader(), "Lease", namespaces=[namespace], lease_ms=LEASE_S * 1000, wait_ms=30_000
    )
    return response["deliveries"][0]["leaseToken"]


def settle(cluster: FaultyCluster, kind: str, token: str) -> None:
    response = call(cluster.leader(), "Settle", namespaces=["json"], **{kind: [{"lease_token": token}]})
    assert not response["settled"][0].get("status"), response


@pytest.mark.system
@pytest.mark.failover
def test_load_and_leases_survive_a_rolling_upgrade(tmp_path: Path) -> None:
    """The previous release grants the leases, and compacts their log entries before the upgrade starts.

    Its typed producer and worker run throughout, and those of this release join them after the first peer.
    One peer is rolled back before the last one is upgraded, and afterward if the cluster version stays.
    """
    source = source_of(LAST, tmp_path)
    starts = [tmp_path / "python", tmp_path / "old"]
    with FaultyCluster(tmp_path) as cluster:
        for peer in cluster.members:
            run_source(peer, source)
            # Each rewrite drops all applied entries from the log.
            peer.environment |= {"Z4_REWRITE_INTERVAL": "2s", "Z4_SCRUB_INTERVAL": "0"}
        cluster.form()
        load = Load(addresses_of(cluster))
        with (
            Client(addresses_of(cluster), rpc_timeout=HANG_TIMEOUT_S) as client,
            load.run(),
            run_python_worker(addresses_of(cluster), tmp_path),
            run_old_worker(cluster, source, tmp_path),
            TypedLoad(client, addresses_of(cluster), tmp_path) as typed,
        ):
            typed.start(LAST, "worker", "producer")
            client.namespaces.set("hung", attempt_timeout=5 * SECOND, max_attempts=1)
            for namespace in ("python", "old", "json", "hung"):
                client.create(namespace, unique_key="key")
            wait_for(lambda: all(map(Path.exists, starts)), "the handlers to start")
            typed.wait_for_scheduled_run(LAST)
            sleepers = read_sleepers(cluster, typed)
            token = lease(cluster, "json")
            lease_index = int(token) >> SEQUENCE_BITS
            wait_for(lambda: min(map(read_first_index, cluster.members)) > lease_index, "compaction")

            leader = cluster.leader()
            for peer, role in zip(cluster.others(leader), ("worker", "producer"), strict=True):
                restart_with(cluster, peer.name, ROOT)
                typed.start(RELEASE, role)
                load.wait_for_progress()
                assert versions_of(cluster) <= {0, PREVIOUS}
            check_options(cluster)
            typed.wait_for_handovers()

            for rolled_source in (source, ROOT):
                restart_with(cluster, peer.name, rolled_source)
                load.wait_for_progress()

            lease(cluster, "hung")
            restart_with(cluster, leader.name, ROOT)
            wait_for(lambda: versions_of(cluster) == {NEWEST}, "the newest cluster version")
            settle(cluster, "extensions", token)

            # The next leader can learn of the old leases only from the state.
            restart_with(cluster, cluster.leader().name, ROOT)
            load.wait_for_progress()

            settle(cluster, "acks", token)
            (tmp_path / "continue").touch()
            for namespace in ("python", "old", "json"):
                assert wait_for_task(client, namespace, "done").attempts == 1
            assert "timed out" in wait_for_task(client, "hung", "dead").last_error
            typed.wait_for_handovers()
            assert read_sleepers(cluster, typed) == sleepers
            typed.finish()

            if PREVIOUS == NEWEST:
                restart_with(cluster, cluster.leader().name, source)
                load.wait_for_progress()
        assert [path.read_text() for path in starts] == ["started\n"] * 2
        assert check(cluster.leader().service_address, HANG_TIMEOUT_S) == EQUAL


def wait_for_task(client: Client, namespace: str, state: str) -> Task:
    """Wait until the task with the unique key "key" is in `state`, and return it."""
    get = lambda: client.get(namespace, unique_key="key")  # noqa: E731
    wait_for(lambda: get().state == state, f"a {state} task in {namespace}")
    return get()


def use_worker_features(client: Client, addresses: list[str]) -> None:
    """Create a timeout, a traceback, progress, a large result and two batches, of which one stays open."""
    worker = Worker(addresses, rpc_timeout=HANG_TIMEOUT_S)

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
        wait_for(lambda: len(unfinished()) == 2, "the due members to finish")
        wait_for(lambda: not list(client.list("brief")), "the end of the dead retention")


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
    """Set bursts, and check that a schedule counts its skipped occurrences."""
    client.schedules.set("skipping", every=SECOND)
    assert client.namespaces.set("limited", rate_limit="6 per minute", burst=5, burst_per_key=3).burst == 5
    assert client.namespaces.set_limit("limited", "key", rate_limit=1, burst=4).burst == 4

    def has_metric(name: str) -> bool:
        metrics = read_metrics(leader.ports.metrics)
        return any(metrics[one] > 0 for one in metrics if one.startswith(name + "{") and '"skipping"' in one)

    for name in ("z4_due_tasks", "z4_schedule_skipped_total"):
        wait_for(lambda name=name: has_metric(name), name)
    assert client.schedules.pause("skipping").skipped["waiting"] > 0


def use_reminders_and_keys(client: Client) -> None:
    """Store a waiting, a moved and a canceled task, an active schedule, and keys of every kind."""
    due = datetime.now(UTC) + 90 * DAY
    for key in ("waiting", "moved", "canceled"):
        client.create("reminders", deliver_at=due, payload=LARGE_RESULT, metadata={"a": key}, unique_key=key)
    client.reschedule("reminders", deliver_at=due + DAY, unique_key="moved")
    client.cancel("reminders", unique_key="canceled")
    client.schedules.set("yearly", cron=f"0 12 1 {due.month} *", time_zone="Europe/Berlin", payload=b"report")
    client.keys.renew_lease("holder", DAY)
    client.keys.set("stored/plain", LARGE_RESULT)
    client.keys.set("stored/expiring", "1", ttl=DAY)
    client.keys.set("stored/attached", "2", lease="holder")


def read_state(cluster: FaultyCluster) -> dict[str, object]:
    """Return the tasks, settings, schedules and keys, once all replicas are equal."""
    offset = cluster.read_clock_offset()
    assert check(cluster.leader().service_address, HANG_TIMEOUT_S) == EQUAL
    state: dict[str, object] = {}
    with Client(addresses_of(cluster), rpc_timeout=HANG_TIMEOUT_S) as client:
        for name in NAMESPACES:
            # 0.12.0 reports neither the size of a waiting callback's batch, nor since when that task is due.
            tasks = (replace(client.get(name, task.id), after_batch_size=0) for task in client.list(name))
            state[f"tasks of {name}"] = normalize(tasks, offset)
            settings = client.namespaces.get(name)
            if name == "batches":
                settings = replace(settings, due_since=None)

            # Only the tasks of a schedule are due at a wall-clock time.
            if settings.due_since and name != "skipping":
                settings = replace(settings, due_since=settings.due_since - offset)
            # Each peer refreshes the number of due tasks in the background.
            state[f"settings of {name}"] = replace(settings, due_tasks=0)
        state["limit"] = client.namespaces.limit("limited", "key")
        schedule = client.schedules.get("skipping")
        state["schedule"] = schedule.skipped, schedule.recent
        state["active schedule"] = client.schedules.get("yearly")
        state["reminders"] = [client.get("reminders", task.id) for task in client.list("reminders")]
        state["keys"] = list(client.keys.list("stored/"))
    return state if cluster.read_clock_offset() == offset else read_state(cluster)


def finish_open_batch(cluster: FaultyCluster) -> None:
    with Client(addresses_of(cluster), rpc_timeout=HANG_TIMEOUT_S) as client:
        assert client.get("failing", unique_key="key").state == "dead"
        client.cancel("batches", unique_key="last member")
        with client.consume("batches", limit=1) as deliveries:
            assert [one.task.batch_result for one in deliveries] == [BatchResult(1, 1, 1, 0)]


def check_diagnosis_tables(peer: FaultyPeer) -> None:
    """Check that SQL shows a failure that one release stored, and a cancellation by the other."""
    wait_for(lambda: is_serving_sql(peer.ports.sql), "the SQL port")
    sql = (
        "SELECT error_type FROM task_failures WHERE namespace = 'failing' AND deliver_at >= '1970-01-01' "
        "UNION ALL SELECT kind FROM changes WHERE namespace = 'batches' AND tasks = 1 ORDER BY 1"
    )
    expected = [("canceled",), ("ZeroDivisionError",)]
    wait_for(lambda: query_replica(peer.ports.sql, sql) == expected, "the failure and the change")


@pytest.mark.scenario
@pytest.mark.failover
@pytest.mark.parametrize("releases", HANDOVERS.values(), ids=list(HANDOVERS))
def test_stored_features_survive_another_release_a_failover_and_a_restore(
    tmp_path: Path, releases: tuple[str, str]
) -> None:
    """The first release creates the cluster. The second one takes it over, and restores a backup of each."""
    first, second = (source_of(release, tmp_path) for release in releases)
    clock_offsets: dict[Path, timedelta] = {}
    with FaultyCluster(tmp_path / "original") as cluster:

        def back_up(source: Path, backup: Path) -> None:
            run_command(source, "z4t", "-t", cluster.leader().service_address, "backup", backup)
            clock_offsets[backup] = cluster.read_clock_offset()

        for peer in cluster.members:
            run_source(peer, first)
        cluster.form()
        with Client(addresses_of(cluster), rpc_timeout=HANG_TIMEOUT_S) as client:
            use_worker_features(client, addresses_of(cluster))
            lose_worker(client, cluster.leader().service_address)
            use_limits_and_schedules(client, cluster.leader())
            use_reminders_and_keys(client)
        state = read_state(cluster)
        back_up(first, tmp_path / "first.backup")

        cluster.members[0].environment["Z4_SQL_ENABLED"] = "true"
        for peer in cluster.members:
            restart_with(cluster, peer.name, second)
        wait_for(lambda: versions_of(cluster) == {NEWEST}, "the newest cluster version")
        assert read_state(cluster) == state

        leader = cluster.leader()
        leader.kill()
        cluster.leader(cluster.others(leader))
        cluster.revive()
        assert read_state(cluster) == state

        back_up(second, tmp_path / "second.backup")
        finish_open_batch(cluster)
        check_diagnosis_tables(cluster.members[0])

    for backup, clock_offset in clock_offsets.items():
        with FaultyCluster(tmp_path / backup.stem, 1) as copy:
            (peer,) = copy.members
            peer.bootstrap, copy.restored_clock_offset = False, clock_offset
            directories = ("--db-data-dir", peer.directory / "db", "--peer-data-dir", peer.directory / "peer")
            run_command(second, "z4", "restore", backup, *directories)
            run_source(peer, second)
            copy.form()
            assert read_state(copy) == state
            finish_open_batch(copy)
