"""Tests with real file systems that fill up.

A peer with low disk space reports the problem and gives up leadership. Requests to create tasks are rejected
until space is reclaimed.
"""

import http.client
import json
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import grpc
import pytest

from raftcore.storage.kv import Batch, Store, StoreOptions
from tests.api_errors import raises_api_error
from tests.system.support.acknowledged import Ledger, Writer, create
from tests.system.support.disks import SmallDisk
from tests.system.support.peers import FaultyCluster, FaultyPeer, needs_root
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli import z4t
from z4sql.client import Client, NewTask, Overloaded, Z4Error
from z4sql.proto import z4_pb2 as pb
from z4sql.server.cluster.disks import default_reserve
from z4sql.server.rpc.errors import CallError

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.failover, pytest.mark.real_timers]

MIB = 1 << 20
DISK = 64
RESERVE = default_reserve(DISK * MIB)
_PROPOSED = ["bus", "propose", "sessions", '{"set": {"key": "bob", "value": "7"}}']


class SmallCluster(FaultyCluster):
    """A cluster in which each peer keeps its state and log on a separate small disk."""

    def __init__(self, directory: Path, count: int) -> None:
        super().__init__(directory, count)
        self.disks = {peer.name: SmallDisk(peer.directory, mebibytes=DISK) for peer in self.members}
        for peer in self.members:
            peer.environment["Z4_DISK_RESERVE"] = ""


@pytest.fixture
def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[SmallCluster]:
    """Start a `SmallCluster` of three peers, or of the number given as an indirect parameter."""
    cluster = SmallCluster(tmp_path, getattr(request, "param", 3))
    with ExitStack() as stack:
        for disk in cluster.disks.values():
            stack.enter_context(disk)
        with cluster:
            cluster.form()
            yield cluster
            for peer in cluster.members:
                print(peer.name, peer.log_text()[-6000:])


def collect_rejections(peer: FaultyPeer) -> dict[str, tuple[int, str, str]]:
    """Try to create a task on `peer` with each API method, and return the outcome of each call.

    An outcome is a (code, reason, message) tuple, in which code 0 means success.
    """
    found: dict[str, tuple[int, str, str]] = {}
    one = pb.CreateTaskRequest(namespace="refused", tts_seconds=3600)
    many = pb.CreateTasksRequest(tasks=[one, one])
    with grpc.insecure_channel(peer.service_address) as channel:
        for method, request in (("CreateTask", one), ("CreateTaskAsync", one), ("CreateTasks", many)):
            try:
                channel.unary_unary(f"/z4.Collection/{method}")(
                    request.SerializeToString(), timeout=HANG_TIMEOUT_S
                )
                found[method] = (0, "", "")
            except grpc.RpcError as error:
                rejection = CallError.from_rpc_error(error)
                found[method] = (rejection.code.value[0], rejection.reason, rejection.message)
        for method, request in (("CreateTaskStream", one), ("CreateTasksStream", many)):
            responses = channel.stream_stream(f"/z4.Collection/{method}")(
                iter([request.SerializeToString()]), timeout=HANG_TIMEOUT_S
            )
            (response,) = responses
            rejection = (
                pb.TaskStreamResponse.FromString(response)
                if request is one
                else pb.CreateTasksResponse.FromString(response).results[0]
            )
            found[method] = (rejection.status, rejection.reason, rejection.message)
    status, response = get(
        peer, "/z4.Collection/CreateTask", json.dumps({"namespace": "refused", "ttsSeconds": 3600})
    )
    found["JSON"] = (0, "", "") if status == 200 else (status, response, response)
    return found


def get(peer: FaultyPeer, path: str, body: str | None = None) -> tuple[int, str]:
    """Send an HTTP GET, or a POST if the JSON `body` is given, and return the status and the body."""
    connection = http.client.HTTPConnection("127.0.0.1", peer.ports.service, timeout=HANG_TIMEOUT_S)
    connection.request("POST" if body else "GET", path, body, {"content-type": "application/json"})
    response = connection.getresponse()
    with closing(connection):
        return response.status, response.read().decode()


@needs_root
@pytest.mark.root
def test_creates_are_rejected_until_a_purge_when_a_majority_is_low_on_disk(cluster: SmallCluster) -> None:
    first, second, third = cluster.members
    later = datetime(2100, 1, 1, tzinfo=UTC)
    with Client([peer.service_address for peer in cluster.members], rpc_timeout=HANG_TIMEOUT_S) as client:
        cluster.ledger.write(client, 20)
        # More data would already fill the disks, given the stores' temporary files.
        for _ in range(10):
            client.create_many(
                NewTask("large", deliver_at=later, payload=os.urandom(20_000)) for _ in range(25)
            )
        due = client.create("due", payload=b"now")
        retained = client.create("due", deliver_at=later)
        store = ("shard", "create", "sessions", "--replicas", "3")
        assert z4t.main(["-t", first.service_address, "--timeout", "60s", *store]) == 0
        sessions = client.keys.in_shard("sessions")
        sessions.set("ada", "7")
        with ExitStack() as low:
            for peer in (first, second):
                low.enter_context(cluster.disks[peer.name].shared(left_bytes=RESERVE - MIB))
            wait_for(
                lambda: cluster.leader() is third and "DISK_LOW" in collect_rejections(third)["CreateTask"],
                "the peer with free space leads, and rejects creates",
            )
            for peer in (first, third):
                for way, (code, reason, text) in collect_rejections(peer).items():
                    assert code in (grpc.StatusCode.RESOURCE_EXHAUSTED.value[0], 429), f"{way}: {code} {text}"
                    assert "DISK_LOW" in reason, way
                    assert f"{first.name} has 1" in text and "MB" in text, text
            with raises_api_error(Overloaded, "DISK_LOW", match="Purge tasks"):
                create(client, "refused")
            with raises_api_error(Overloaded, "DISK_LOW"):
                client.update("due", retained, payload=b"more")
            for peer in cluster.members:
                # Followers learn about the low disk space later than the leader.
                words = ["-t", peer.service_address, *_PROPOSED]
                wait_for(lambda words=words: z4t.main(words) != 0, f"{peer.name} refuses values")
            with raises_api_error(Overloaded, "DISK_LOW"):
                sessions.set("bob", "7")
            assert sessions.delete("ada")
            assert z4t.main(["-t", first.service_address, "status"]) == 1
            with client.consume("due", limit=1) as consumer:
                for delivery in consumer:
                    assert delivery.task.id == due
                    delivery.ack()
            client.cancel("due", retained)
        patient = ["-t", first.service_address, "--timeout", "60s"]
        assert z4t.main([*patient, "namespace", "purge", "large", "--yes"]) == 0

        wait_for(lambda: accepts(cluster, client), "creates are accepted again")
        others = [client.create("due", deliver_at=later) for _ in range(2)]
        for disk in cluster.disks.values():
            disk.fill()
        client.cancel("due", others[0])
        assert z4t.main([*patient, "namespace", "purge", "due", "--yes"]) == 0
        for disk in cluster.disks.values():
            disk.empty()
    cluster.ledger.verify_cluster(cluster.members)


def accepts(cluster: SmallCluster, client: Client) -> bool:
    try:
        cluster.ledger.write(client, 1)
    except Z4Error:
        return False
    return True


@needs_root
@pytest.mark.root
@pytest.mark.parametrize("cluster", [1], indirect=True)
@pytest.mark.scenario
def test_single_peer_restarts_and_can_purge_when_its_disk_is_full(cluster: SmallCluster) -> None:
    (peer,) = cluster.members
    disk, later = cluster.disks[peer.name], datetime(2100, 1, 1, tzinfo=UTC)
    with Client([peer.service_address]) as client:
        cluster.ledger.write(client, 20)
        with raises_api_error(Overloaded, "DISK_LOW", match="MB free"):
            for _ in range(DISK * MIB // 200_000):
                client.create_many(
                    NewTask("large", deliver_at=later, payload=os.urandom(20_000)) for _ in range(10)
                )
                # At full speed, this disk's small reserve would not last until the peer's next measurement.
                time.sleep(0.1)
        disk.fill()
        peer.kill()
        disk.fill()
        peer.start()
        cluster.wait_healthy(peer)
        assert "ballast_released" in peer.log_text()
        # The recovery may have freed enough space for creates.
        with disk.shared(left_bytes=RESERVE - MIB):
            wait_for(lambda: "DISK_LOW" in collect_rejections(peer)["CreateTask"], "creates are rejected")
        assert z4t.main(["-t", peer.service_address, "namespace", "purge", "large", "--yes"]) == 0
        wait_for(lambda: accepts(cluster, client), "creates are accepted again")
    cluster.ledger.verify(cluster.members)


def leave_compaction_pending(state: Path) -> None:
    """Write the rows of a closed state again in many files, which RocksDB merges as soon as it opens them."""
    with closing(Store.open(state, wal=False, options=StoreOptions(auto_compaction=False))) as store:
        rows = list(store.scan(b"", b"\xff"))
        for first in range(10):
            batch = Batch()
            for key, value in rows[first::10]:
                batch.put(key, value)
            store.write(batch)
            store.flush()


@needs_root
@pytest.mark.root
@pytest.mark.parametrize("cluster", [1], indirect=True)
@pytest.mark.scenario
def test_peer_restarts_and_can_purge_when_a_compaction_consumes_the_ballast(cluster: SmallCluster) -> None:
    """The compaction of the tasks starts while the peer still has to open the key-value stores."""
    (peer,) = cluster.members
    patient, names = ["-t", peer.service_address, "--timeout", "60s"], [f"store{n}" for n in range(8)]
    with Client([peer.service_address], rpc_timeout=HANG_TIMEOUT_S) as client:
        cluster.ledger.write(client, 20)
        for name in names:
            assert z4t.main([*patient, "shard", "create", name, "--replicas", "1"]) == 0
            client.keys.in_shard(name).set("ada", "7")
        # The ballast is half as large as the reserve.
        for _ in range(RESERVE * 2 // 3 // 200_000):
            client.create_many(NewTask("large", payload=os.urandom(20_000)) for _ in range(10))
        peer.stop()
        (state,) = peer.directory.glob("db/state-1-*")
        leave_compaction_pending(state)
        cluster.disks[peer.name].fill()
        peer.start()
        cluster.wait_healthy(peer)
        assert "ballast_released" in peer.log_text()
        assert "Compaction error: IO error: No space left" in (state / "LOG").read_text()
        assert z4t.main([*patient, "namespace", "purge", "large", "--yes"]) == 0
        wait_for(lambda: accepts(cluster, client), "creates are accepted again")
        assert all(client.keys.in_shard(name).get("ada") for name in names)
    cluster.ledger.verify(cluster.members)


@needs_root
@pytest.mark.root
@pytest.mark.scenario
def test_peer_with_a_full_disk_yields_leadership_restarts_and_catches_up(cluster: SmallCluster) -> None:
    ledger, victim = Ledger(), cluster.members[0]
    disk, others = cluster.disks[victim.name], cluster.others(victim)
    with Writer(ledger, others, attempt_s=1) as writer:
        writer.wait_acknowledged(50)
        disk.fill()
        wait_for(lambda: cluster.leader(others) in others or None, "a leader with free space")
        writer.wait_acknowledged(100)
        victim.kill()
        disk.fill()
        victim.start()
        cluster.wait_healthy(victim)
        assert "ballast_released" in victim.log_text()
        writer.wait_acknowledged(50)
        assert victim.is_running()
        disk.empty()
        writer.wait_acknowledged(50)
    ledger.verify_cluster(cluster.members)


def test_only_creates_are_rejected_when_the_reserve_exceeds_the_disk_size(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path, 1) as cluster:
        (peer,) = cluster.members
        cluster.form()
        with Client([peer.service_address]) as client:
            retained = client.create("due", delay=timedelta(hours=1))
            peer.stop()
            peer.environment["Z4_DISK_RESERVE"] = "1000TB"
            peer.start()
            cluster.wait_healthy(peer)
            wait_for(lambda: "creates_rejected" in peer.log_text(), "creates are refused")
            for way, (code, reason, _) in collect_rejections(peer).items():
                assert code and "DISK_LOW" in reason, way
            assert get(peer, "/readyz")[0] == 200
            assert client.run_now("due", retained).id == retained
            with client.consume("due", limit=1) as consumer:
                for delivery in consumer:
                    delivery.ack()
            assert client.get("due", retained).state == "done"
