"""Tests in which the clocks of one of three peers jump or run at the wrong rate.

The cluster must report that peer, keep its timestamps and durations correct, and lose no task.
"""

import random
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import grpc
import pytest

from tests.samples import first_seed
from tests.system.support.acknowledged import Ledger, Writer, tasks_of
from tests.system.support.clocked_server import ERRORS, ERRORS_FILE
from tests.system.support.peers import FaultyCluster, PeerProcess, info_of
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import Client
from z4sql.proto import z4_pb2 as pb

pytestmark = [pytest.mark.system, pytest.mark.failover]

ROOT = Path(__file__).resolve().parents[2]
HOUR_S = 3600
DAY_S = 24 * HOUR_S
CHRONY_PPM = 83_333
"""The default limit of the rate at which chrony corrects a clock, in parts per million."""


class WrongClock:
    """The controllable wall clock and uptime of one peer, which must not have started yet."""

    def __init__(self, peer: PeerProcess, directory: Path) -> None:
        self._file = directory / f"clock-{peer.name}"
        self._file.write_bytes(ERRORS.pack(0, 0, 0, 0))
        peer.environment |= {ERRORS_FILE: str(self._file), "PYTHONPATH": str(ROOT)}
        peer.program = [sys.executable, "-m", "tests.system.support.clocked_server"]

    def jump(self, offset_s: float, *, uptime_s: float = 0) -> None:
        """Set the wall clock `offset_s` seconds ahead of the real time, and the uptime `uptime_s` seconds."""
        self._write(int(offset_s * 1e9), int(uptime_s * 1e9), 0, 0)

    def slew(self, rate_ppm: int) -> None:
        """Make both clocks, which must be correct, run too fast from now on."""
        since_ns = time.time_ns()
        # The peer may read the file at any time, so it must not see the rate without its start.
        self._write(0, 0, 0, since_ns)
        self._write(0, 0, rate_ppm, since_ns)

    def _write(self, *errors: int) -> None:
        with self._file.open("r+b", buffering=0) as file:
            file.write(ERRORS.pack(*errors))


def form(cluster: FaultyCluster, directory: Path) -> dict[str, WrongClock]:
    """Start the cluster, and return the clocks of its peers by name."""
    clocks = {peer.name: WrongClock(peer, directory) for peer in cluster.members}
    cluster.form()
    return clocks


def connect(cluster: FaultyCluster) -> Client:
    return Client([peer.service_address for peer in cluster.members], rpc_timeout=HANG_TIMEOUT_S)


def lease(cluster: FaultyCluster, namespace: str) -> int:
    """Lease the due tasks of a namespace for an hour, and return their number."""
    request = pb.LeaseRequest(namespaces=[namespace], max_tasks=10, lease_ms=HOUR_S * 1000)

    def call() -> pb.LeaseResponse | None:
        with grpc.insecure_channel(cluster.leader().service_address) as channel, suppress(grpc.RpcError):
            method = channel.unary_unary("/z4.Queue/Lease")
            return pb.LeaseResponse.FromString(method(request.SerializeToString(), timeout=HANG_TIMEOUT_S))
        return None

    return len(wait_for(call, "a response").deliveries)


def make_leader(cluster: FaultyCluster, peer: PeerProcess) -> None:
    def move() -> bool:
        request = pb.MoveLeaderRequest(member_id=peer.name).SerializeToString()
        with grpc.insecure_channel(peer.service_address) as channel, suppress(grpc.RpcError):
            channel.unary_unary("/z4.Admin/MoveLeader")(request, timeout=HANG_TIMEOUT_S)
        return cluster.leader() is peer

    wait_for(move, f"{peer.name} becomes the leader")


def measure_delay_s(client: Client, delay_s: float) -> float:
    """Return the real time after which a task with the given delay is delivered, and complete the task."""
    started_s = time.monotonic()
    client.create("probe", delay=delay_s)
    with client.consume("probe", limit=1, attempt_timeout=HANG_TIMEOUT_S) as deliveries:
        delivery = next(iter(deliveries))
        elapsed_s = time.monotonic() - started_s
        delivery.ack()
    return elapsed_s


@pytest.mark.parametrize("role", ["leader", pytest.param("follower", marks=pytest.mark.scenario)])
def test_jump_of_one_peer_delivers_expires_and_deletes_nothing(tmp_path: Path, role: str) -> None:
    with FaultyCluster(tmp_path) as cluster:
        clocks = form(cluster, tmp_path)
        with connect(cluster) as client:
            client.namespaces.set("n", retention=timedelta(hours=1))
            finished = client.create("n")
            client.cancel("n", finished)
            leased = client.create("n")
            assert lease(cluster, "n") == 1
            tomorrow = client.create("n", delay=DAY_S)

            def check() -> None:
                assert measure_delay_s(client, 1) >= 1
                assert lease(cluster, "n") == 0, "a task was delivered early"
                states = [
                    client.get("n", task, linearizable=True).state for task in (finished, leased, tomorrow)
                ]
                assert states == ["canceled", "leased", "scheduled"]

            if role == "leader":
                wrong = cluster.leader()
            else:
                wrong = cluster.others(cluster.leader())[0]
            clocks[wrong.name].jump(2 * DAY_S, uptime_s=2 * DAY_S)
            assert lease(cluster, "n") == 0, "a task was delivered before the clocks were compared"
            wait_for(lambda: differing(cluster.members) == {wrong.name}, "all peers name the wrong one")
            check()

            # The clock jumps again while the peer is stopped, and that peer then becomes the leader.
            wrong.kill()
            clocks[wrong.name].jump(4 * DAY_S, uptime_s=4 * DAY_S)
            wrong.start()
            cluster.wait_healthy(wrong)
            make_leader(cluster, wrong)
            check()


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("role", "rate_ppm"), [("follower", CHRONY_PPM), ("leader", CHRONY_PPM), ("leader", -CHRONY_PPM)]
)
def test_slewed_clock_neither_shortens_nor_extends_a_delay(tmp_path: Path, role: str, rate_ppm: int) -> None:
    with FaultyCluster(tmp_path) as cluster:
        clocks = form(cluster, tmp_path)
        with connect(cluster) as client:
            wrong = cluster.leader() if role == "leader" else cluster.others(cluster.leader())[0]
            clocks[wrong.name].slew(rate_ppm)
            # The clock gains or loses 1.5 s. The upper bound leaves room for a busy machine.
            assert 17.9 < measure_delay_s(client, 18) < 19


@pytest.mark.scenario
def test_downtime_counts_although_one_clock_is_ahead(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path) as cluster:
        clocks = form(cluster, tmp_path)
        with connect(cluster) as client:
            client.create("soon", delay=HOUR_S)
            client.create("tomorrow", delay=DAY_S)
        for peer in cluster.members:
            peer.kill()
        for peer, stopped_s in zip(cluster.members, (2 * DAY_S, 2 * HOUR_S, 2 * HOUR_S), strict=True):
            clocks[peer.name].jump(stopped_s, uptime_s=stopped_s)
        cluster.revive()
        make_leader(cluster, cluster.members[0])
        assert (lease(cluster, "soon"), lease(cluster, "tomorrow")) == (1, 0)


def jumps(directory: Path, offsets_s: list[float]) -> None:
    """Apply each offset to the leader's clock under load, fail over, and check the timestamps."""
    ledger = Ledger()
    started_ns = time.time_ns()
    with FaultyCluster(directory) as cluster:
        clocks = form(cluster, directory)
        leader = cluster.leader()
        before = wait_for(lambda: info_of(leader), "a response").term
        with Writer(ledger, cluster.members, attempt_s=1) as writer:
            writer.wait_acknowledged(10)
            for offset_s in offsets_s:
                clocks[leader.name].jump(offset_s)
                writer.wait_acknowledged(30)
            wait_for(lambda: differing(cluster.members) == {leader.name}, "all peers name the wrong one")
            assert wait_for(lambda: info_of(leader), "a response").term == before
            clocks[leader.name].jump(max(offsets_s))
            writer.wait_acknowledged(10)
            leader.kill()
            cluster.leader(cluster.others(leader))
            writer.wait_acknowledged(10)
            leader.start()
            cluster.wait_healthy(leader)
        ledger.verify_cluster(cluster.members)
        created_at = {task.metadata["request"]: task.created_at.ToNanoseconds() for task in tasks_of(leader)}
    # There is one sequential writer, so the writes were acknowledged in log order.
    moments = [created_at[request_id] for request_id in ledger.acknowledged]
    assert moments == sorted(moments), "created_at ran backwards"
    assert started_ns - 1e9 < moments[0] and moments[-1] < time.time_ns() + 1e9, (
        "the wrong clock was believed"
    )


def differing(members: Sequence[PeerProcess]) -> set[str] | None:
    """Return the names of the peers reported as having clock skew, or None unless all reports agree."""
    reported = [info_of(peer) for peer in members]
    found = {
        frozenset(member.id for member in info.members if member.clock_ahead_ms) for info in reported if info
    }
    return set(found.pop()) if len(found) == 1 and None not in reported else None


@pytest.mark.scenario
def test_cluster_is_unaffected_when_the_leader_clock_jumps_by_hours(tmp_path: Path) -> None:
    jumps(tmp_path, [HOUR_S, -2 * HOUR_S])


@pytest.mark.randomized
@pytest.mark.scenario
def test_cluster_is_unaffected_when_the_leader_clock_jumps_randomly(tmp_path: Path) -> None:
    seed = first_seed()
    print(f"seed {seed}")
    generator = random.Random(seed)
    jumps(tmp_path, [HOUR_S, *(generator.uniform(-24, 24) * HOUR_S for _ in range(40))])
