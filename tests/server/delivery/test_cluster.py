"""Tests for delivery in a cluster of three real peers, through followers and across leader changes."""

import signal
import time
from collections.abc import Callable, Iterator
from itertools import count
from typing import Any

import grpc
import pytest
from google.rpc.error_details_pb2 import ErrorInfo
from grpc_status import rpc_status

from tests.server.delivery.streams import ConsumeCall, StuckConsumer, TaskStream
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.proto import z4_pb2 as pb

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.real_timers("election")]

_names = count()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("delivery"), free_ports(3), sql=False) as formed:
        formed.form()
        yield formed
        for peer in formed.peers:
            log = peer.log.read_text()
            assert "call_failed" not in log and "background_job_failed" not in log, peer.log


@pytest.fixture
def namespace() -> str:
    return f"cluster{next(_names)}"


def call(peer: PeerProcess, method: str, request: object) -> bytes:
    with grpc.insecure_channel(peer.service_address) as channel:
        response: bytes = channel.unary_unary(f"/z4.{method}")(
            request.SerializeToString(),  # type: ignore[attr-defined]
            timeout=HANG_TIMEOUT_S,
            wait_for_ready=True,
        )
        return response


def again[T](action: Callable[[], T], timeout_s: float = HANG_TIMEOUT_S) -> T:
    """Call ``action`` and retry it on UNAVAILABLE until the timeout expires."""
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            return action()
        except grpc.RpcError as error:
            if error.code() is not grpc.StatusCode.UNAVAILABLE or time.monotonic() > deadline:
                raise
            time.sleep(0.05)


def leader(cluster: LocalCluster, among: list[PeerProcess] | None = None) -> PeerProcess:
    """Wait for a peer that reports itself as the leader, and return it."""

    def found() -> PeerProcess | None:
        for peer in among or cluster.peers:
            info = pb.ClusterInfo.FromString(call(peer, "Admin/GetClusterInfo", pb.GetClusterInfoRequest()))
            if info.leader_id == peer.name:
                return peer
        return None

    return wait_for(found, "a leader")


def followers(cluster: LocalCluster) -> list[PeerProcess]:
    first = leader(cluster)
    return [peer for peer in cluster.peers if peer is not first]


def create(peer: PeerProcess, namespace: str, **fields: object) -> pb.Task:
    request = pb.CreateTaskRequest(namespace=namespace, **fields)  # type: ignore[arg-type]
    response = again(lambda: call(peer, "Collection/CreateTask", request))
    return pb.CreateTaskResponse.FromString(response).task


def state_of(peer: PeerProcess, task: pb.Task) -> pb.Task:
    request = pb.GetTaskRequest(namespace=task.namespace, task_id=task.id, linearizable=True)
    return pb.Task.FromString(again(lambda: call(peer, "Collection/GetTask", request)))


def test_follower_forwards_consumer_stream_to_leader(cluster: LocalCluster, namespace: str) -> None:
    first = leader(cluster)
    for peer in cluster.peers:
        with (
            grpc.insecure_channel(peer.service_address) as channel,
            ConsumeCall(channel, namespace, credit=5, name=f"at-{peer.name}") as consumer,
        ):
            created = create(peer, namespace)
            delivery = consumer.wait(1)[0]
            assert delivery.task.id == created.id and delivery.task.lease_owner == f"at-{peer.name}"
            assert consumer.ack(delivery.lease_token)[0].status == 0
            assert consumer.started is not None
            assert consumer.started.leader_service_address == first.service_address
        assert state_of(peer, created).state == "done"


def test_unary_lease_and_settle_work_through_any_peer(cluster: LocalCluster, namespace: str) -> None:
    for peer in cluster.peers:
        created = create(peer, namespace, tts_ms=300)
        wanted = pb.LeaseRequest(namespaces=[namespace], wait_ms=60_000)
        (delivery,) = pb.LeaseResponse.FromString(call(peer, "Queue/Lease", wanted)).deliveries
        assert delivery.task.id == created.id
        acks = [pb.Ack(lease_token=delivery.lease_token)]
        request = pb.SettleRequest(namespaces=[namespace], acks=acks)
        (settled,) = pb.SettleResponse.FromString(call(peer, "Queue/Settle", request)).settled
        assert settled.status == 0 and state_of(peer, created).state == "done"


def test_lease_applies_acks_and_nacks_through_any_peer(cluster: LocalCluster, namespace: str) -> None:
    """Every peer applies the acks and nacks that are included in a `Lease` request.

    The leader normally releases the session's leases that are missing from the request's `held` list. It must
    not release a lease that the same request acks or nacks.
    """

    def lease(peer: PeerProcess, **fields: Any) -> pb.LeaseResponse:
        def attempt() -> bytes:
            options = {"namespaces": [namespace], "session": b"s" * 16, "session_call": next(calls)} | fields
            return call(peer, "Queue/Lease", pb.LeaseRequest(lease_ms=3_600_000, wait_ms=50_000, **options))

        return pb.LeaseResponse.FromString(again(attempt))

    calls = count(1)
    for peer in cluster.peers:
        first = create(peer, namespace)
        acks = [pb.Ack(lease_token=lease(peer).deliveries[0].lease_token, result=b"ok")]
        foreign = lease(peer, namespaces=[f"{namespace}-other"], max_tasks=0, acks=acks)
        assert [one.status for one in foreign.settled] == [grpc.StatusCode.FAILED_PRECONDITION.value[0]]

        second = create(peer, namespace)
        response = lease(peer, acks=acks)
        assert list(response.settled) == [pb.Settlement(lease_token=acks[0].lease_token)]
        assert [delivery.task.id for delivery in response.deliveries] == [second.id]

        # The ack is repeated, as after a lost response.
        nacks = [pb.Nack(lease_token=response.deliveries[0].lease_token, dead=True)]
        assert [one.status for one in lease(peer, max_tasks=0, acks=acks, nacks=nacks).settled] == [0, 0]
        done, dead = state_of(peer, first), state_of(peer, second)
        assert (done.state, done.result, done.attempts, dead.state) == ("done", b"ok", 1, "dead")


def test_leases_are_released_immediately_when_consumer_leaves_follower(
    cluster: LocalCluster, namespace: str
) -> None:
    peer = followers(cluster)[0]
    created = create(peer, namespace)
    with grpc.insecure_channel(peer.service_address) as channel:
        consumer = ConsumeCall(channel, namespace, credit=1, lease_ms=60_000)
        consumer.wait(1)
        consumer.cancel()
    wait_for(lambda: state_of(peer, created).state == "scheduled", "given back")


def test_legacy_streams_work_on_followers(cluster: LocalCluster, namespace: str) -> None:
    peer = followers(cluster)[0]
    with (
        grpc.insecure_channel(peer.service_address) as channel,
        TaskStream(channel, "/z4.Queue/Pull", metadata=(("queue", namespace),)) as stream,
    ):
        created = create(peer, namespace)
        assert stream.wait(1)[0].id == created.id
        stream.send(pb.PullAck(reference=pb.TaskReference(queue=namespace, task_id=created.id)))
        wait_for(lambda: state_of(peer, created).state == "done", "done")


def test_forwarded_error_preserves_its_details(cluster: LocalCluster, namespace: str) -> None:
    peer = followers(cluster)[0]
    created = create(peer, namespace, tts_seconds=100)
    change = pb.ChangeTaskRequest(namespace=namespace, task_id=created.id)
    change.redrive.SetInParent()
    with pytest.raises(grpc.RpcError) as rejected:
        call(peer, "Collection/ChangeTask", change)
    assert rejected.value.code() is grpc.StatusCode.FAILED_PRECONDITION
    status = rpc_status.from_call(rejected.value)
    info = ErrorInfo()
    assert status is not None and status.details[0].Unpack(info) and info.reason == "WRONG_STATE"


def test_changes_and_settings_go_through_followers(cluster: LocalCluster, namespace: str) -> None:
    peer = followers(cluster)[0]
    created = create(peer, namespace, tts_seconds=100)
    change = pb.ChangeTaskRequest(namespace=namespace, task_id=created.id)
    change.run_now.SetInParent()
    response = pb.ChangeTaskResponse.FromString(call(peer, "Collection/ChangeTask", change))
    assert response.forwarded_to == leader(cluster).service_address and response.task.id == created.id
    update = pb.UpdateNamespaceRequest(namespace=namespace, max_attempts=7)
    assert pb.Namespace.FromString(call(peer, "Admin/UpdateNamespace", update)).max_attempts == 7


def test_deposed_leader_neither_delivers_nor_accepts_acks_after_pause(
    cluster: LocalCluster, namespace: str
) -> None:
    first = leader(cluster)
    others = [peer for peer in cluster.peers if peer is not first]
    created = create(first, namespace)
    with (
        grpc.insecure_channel(first.service_address) as channel,
        grpc.insecure_channel(others[0].service_address) as other_channel,
        ConsumeCall(channel, namespace, credit=1, name="sleeper", lease_ms=3_000) as sleeper,
    ):
        token = sleeper.wait(1)[0].lease_token
        lease_until_s = sleeper.deliveries[0].task.lease_until.ToNanoseconds() / 1e9
        first.send_signal(signal.SIGSTOP)
        try:
            leader(cluster, others)
            awake = again(lambda: started(other_channel, namespace))
            delivery = awake.wait(1)[0]
            assert delivery.task.id == created.id and awake.arrivals_s[0] >= lease_until_s
            sleeper.send(pb.ConsumeRequest(acks=[pb.Ack(lease_token=token)], credit=10))
        finally:
            first.send_signal(signal.SIGCONT)
        assert sleeper.ended.wait(HANG_TIMEOUT_S) and sleeper.error is not None
        assert sleeper.error.code() is grpc.StatusCode.UNAVAILABLE, sleeper.error
        assert not [item for item in sleeper.outcomes.get(token, []) if item.status == 0], (
            "the lease had ended"
        )
        assert len(sleeper.deliveries) == 1
        assert awake.ack(delivery.lease_token)[0].status == 0
        awake.cancel()
    cluster.wait_healthy(first)


def started(channel: grpc.Channel, namespace: str, *, credit: int = 10, lease_ms: int = 0) -> ConsumeCall:
    """Start a consumer and wait until the leader confirms it.

    Raises:
        grpc.RpcError: If the stream fails.
    """
    consumer = ConsumeCall(channel, namespace, credit=credit, lease_ms=lease_ms)
    wait_for(lambda: consumer.started or consumer.error, "a response")
    if consumer.error is not None:
        raise consumer.error
    return consumer


@pytest.mark.parametrize("cleanly", [pytest.param(True, id="stopped"), pytest.param(False, id="killed")])
def test_lease_survives_leader_change(cluster: LocalCluster, namespace: str, cleanly: bool) -> None:
    """A lease remains valid when the leader changes.

    No other consumer receives the task before the lease expires, and the new leader accepts an ack for the
    lease.
    """
    first = leader(cluster)
    others = [peer for peer in cluster.peers if peer is not first]
    retained, lost = create(first, namespace, payload=b"kept"), create(first, namespace, payload=b"lost")
    with grpc.insecure_channel(first.service_address) as channel:
        holder = ConsumeCall(channel, namespace, credit=2, name="holder", lease_ms=60_000)
        deliveries = {item.task.payload: item for item in holder.wait(2)}
        assert holder.extend(deliveries[b"kept"].lease_token, 600_000).status == 0
        lease_until_s = (
            holder.extend(deliveries[b"lost"].lease_token, 6_000).lease_until.ToNanoseconds() / 1e9
        )
        if cleanly:
            assert first.stop() == 0
        else:
            first.kill()
        may_have_expired = time.time() >= lease_until_s
        assert holder.ended.wait(HANG_TIMEOUT_S) and holder.error is not None
        assert holder.error.code() is grpc.StatusCode.UNAVAILABLE, holder.error
        holder.cancel()
    second = leader(cluster, others)
    try:
        with grpc.insecure_channel(others[0].service_address) as channel:
            consumer = again(lambda: started(channel, namespace))
            outcome = consumer.ack(deliveries[b"kept"].lease_token)[0]
            assert outcome.status == 0, outcome
            assert consumer.extend(deliveries[b"kept"].lease_token).status != 0, "the lease must have ended"
            got = consumer.wait(1)
            assert [item.task.payload for item in got] == [b"lost"]
            assert consumer.arrivals_s[0] >= lease_until_s, "not before the lease ended"
            assert got[0].task.attempts == 1 or may_have_expired, "a leader change must not use an attempt"
            consumer.cancel()
        assert state_of(second, retained).state == "done"
        assert state_of(second, lost).attempts >= 1
    finally:
        first.start()
        cluster.wait_healthy(first)


def test_clean_leader_stop_releases_unsent_leases(cluster: LocalCluster, namespace: str) -> None:
    """A leader that shuts down cleanly releases the tasks that it has leased but not yet sent.

    The tasks are leased to a consumer that does not read its stream. The next leader must deliver them
    without waiting for the leases to expire.
    """
    number, payload = 60, b"x" * 200_000
    for _ in range(number):
        create(cluster.peers[0], namespace, payload=payload)
    first = leader(cluster)
    others = [peer for peer in cluster.peers if peer is not first]

    def leased(peer: PeerProcess) -> set[str]:
        listing = pb.ListTasksRequest(
            namespace=namespace, states=["leased"], page_size=1_000, linearizable=True
        )
        response = again(lambda: call(peer, "Collection/ListTasks", listing))
        return {task.id for task in pb.ListTasksResponse.FromString(response).tasks}

    try:
        with grpc.insecure_channel(first.service_address) as channel:
            stuck = StuckConsumer(channel, namespace, credit=number, lease_ms=3_600_000)
            wait_for(lambda: len(leased(first)) == number, "all are leased")
            assert first.stop() == 0
            second = leader(cluster, others)
            retained = leased(second)
            stuck.cancel()
        # Tasks already in flight stay leased to the consumer. Flow control limits their number.
        assert len(retained) < number
        with grpc.insecure_channel(second.service_address) as channel:
            consumer = again(lambda: started(channel, namespace, credit=number))
            got = consumer.wait(number - len(retained))
            assert {item.task.id for item in got}.isdisjoint(retained)
            assert {item.task.attempts for item in got} == {1}
            consumer.cancel()
    finally:
        if not first.is_running():
            first.start()
        cluster.wait_healthy(first)


def consume(channel: grpc.Channel, namespace: str) -> ConsumeCall:
    """Start a consumer with short leases, so that tasks lost with a killed leader are redelivered soon."""
    return ConsumeCall(channel, namespace, credit=100, lease_ms=2_000, auto_ack=True)


def test_reconnecting_consumer_receives_all_tasks_across_failover(
    cluster: LocalCluster, namespace: str
) -> None:
    """A consumer that reconnects receives every task from a producer that retries, despite a failover."""
    created: set[str] = set()
    got: set[str] = set()
    peer = followers(cluster)[0]
    victim = leader(cluster)
    with grpc.insecure_channel(peer.service_address) as channel:
        consumer = consume(channel, namespace)
        for at in range(60):
            request_id = f"{namespace}-{at}"
            created.add(create(peer, namespace, request_id=request_id).id)
            if at == 20:
                victim.kill()
            if consumer.ended.is_set():
                assert consumer.error is not None
                assert consumer.error.code() is grpc.StatusCode.UNAVAILABLE, consumer.error
                got |= {item.task.id for item in consumer.deliveries}
                consumer = consume(channel, namespace)
        victim.start()

        def all_arrived() -> bool:
            nonlocal consumer
            got.update(item.task.id for item in consumer.deliveries)
            if consumer.ended.is_set():
                consumer = consume(channel, namespace)
            return got >= created

        wait_for(all_arrived, f"{len(created)} tasks")
        consumer.cancel()
    cluster.wait_healthy(victim)


def test_acked_tasks_stay_done_after_all_peers_crash(cluster: LocalCluster, namespace: str) -> None:
    peer = cluster.peers[0]
    with grpc.insecure_channel(peer.service_address) as channel:
        items = [pb.CreateTaskRequest(namespace=namespace) for _ in range(40)]
        again(lambda: call(peer, "Collection/CreateTasks", pb.CreateTasksRequest(tasks=items)))
        consumer = again(lambda: started(channel, namespace, credit=40))
        consumer.wait(40)

        acked = {item.task.id for item in consumer.deliveries[:25]}
        outcomes = consumer.ack(*(item.lease_token for item in consumer.deliveries[:25]))
        assert {outcome.status for outcome in outcomes} == {0}

        # Shorten the other leases, so that their tasks are soon delivered again.
        rest = {item.task.id for item in consumer.deliveries} - acked
        for delivery in consumer.deliveries[25:]:
            assert consumer.extend(delivery.lease_token, 1_000).status == 0

        for item in cluster.peers:
            item.kill()
        consumer.cancel()

    for item in cluster.peers:
        item.start()
    for item in cluster.peers:
        cluster.wait_healthy(item)

    with grpc.insecure_channel(peer.service_address) as channel:
        consumer = again(lambda: started(channel, namespace, credit=100))
        consumer.wait(len(rest))
        assert {item.task.id for item in consumer.deliveries} == rest
        consumer.cancel()
