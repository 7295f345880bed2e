"""Tests that leaders and followers handle large tasks, errors and metrics in the same way."""

import asyncio
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import grpc
import pytest
from google.rpc.error_details_pb2 import BadRequest, ErrorInfo
from grpc import StatusCode
from grpc_status import rpc_status

from tests.metrics import read_metrics
from tests.server.rpc.plain_calls import call
from tests.waiting import HANG_TIMEOUT_S, until, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import AsyncClient, InvalidArgument, NewTask
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.rpc.forwarding import Dialer

pytestmark = [pytest.mark.system, pytest.mark.expensive]


FAR = 4_000_000_000
LARGE = 1 << 20
_names = count()


class Peers:
    """A cluster of three peers, with channels to the leader and to one follower."""

    def __init__(self, cluster: LocalCluster) -> None:
        by_address = {peer.service_address: peer for peer in cluster.peers}
        with grpc.insecure_channel(cluster.peers[0].service_address) as channel:

            def leader_address() -> str:
                info = pb.ClusterInfo.FromString(call(channel, "Admin/GetClusterInfo", b""))
                return info.leader_service_address

            self.leader = by_address.pop(wait_for(leader_address, "the leader's address"))
        self.follower = next(iter(by_address.values()))
        self._channels = {
            peer.name: grpc.insecure_channel(peer.service_address) for peer in (self.leader, self.follower)
        }

    def close(self) -> None:
        for channel in self._channels.values():
            channel.close()

    def at(self, role: str) -> PeerProcess:
        return self.leader if role == "leader" else self.follower

    def channel(self, role: str) -> grpc.Channel:
        return self._channels[self.at(role).name]

    def count_created(self, role: str) -> dict[tuple[str, str], int]:
        """Return the number of tasks created through a peer, by method and namespace."""
        found = {}
        for series, value in read_metrics(self.at(role).ports.metrics).items():
            if series.startswith("z4_pushed_task_total{"):
                labels = series.removeprefix("z4_pushed_task_total{").removesuffix("}")
                method, namespace = (label.split("=")[1].strip('"') for label in labels.split(","))
                found[method, namespace] = int(value)
        return found


@pytest.fixture(scope="module")
def peers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Peers]:
    with LocalCluster(tmp_path_factory.mktemp("followers"), free_ports(3), sql=False) as cluster:
        cluster.form()
        peers = Peers(cluster)
        yield peers
        peers.close()
        for peer in cluster.peers:
            assert "call_failed" not in peer.log.read_text()


@pytest.fixture
def namespace() -> str:
    return f"followers{next(_names)}"


def task(namespace: str, **fields: object) -> pb.CreateTaskRequest:
    request = pb.CreateTaskRequest(namespace=namespace, **fields)  # type: ignore[arg-type]
    if not request.tts_seconds:
        request.deliver_at.seconds = FAR
    return request


def create(channel: grpc.Channel, request: pb.CreateTaskRequest) -> pb.Task:
    return pb.CreateTaskResponse.FromString(call(channel, "Collection/CreateTask", request)).task


def batch(channel: grpc.Channel, request: pb.CreateTasksRequest | bytes) -> pb.CreateTasksResponse:
    return pb.CreateTasksResponse.FromString(call(channel, "Collection/CreateTasks", request))


def create_on_stream(
    channel: grpc.Channel, requests: list[pb.CreateTaskRequest]
) -> list[pb.TaskStreamResponse]:
    stream = channel.stream_stream("/z4.Collection/CreateTaskStream")
    sent = iter([request.SerializeToString() for request in requests])
    return [pb.TaskStreamResponse.FromString(response) for response in stream(sent, timeout=HANG_TIMEOUT_S)]


def count_stored(channel: grpc.Channel, namespace: str) -> int:
    request = pb.ListTasksRequest(namespace=namespace, page_size=1000, linearizable=True)
    return len(pb.ListTasksResponse.FromString(call(channel, "Collection/ListTasks", request)).tasks)


def run_concurrently[T](count: int, work: Callable[[int], T]) -> list[T]:
    with ThreadPoolExecutor(count) as threads:
        return list(threads.map(work, range(count)))


def parse_error(error: grpc.RpcError) -> tuple[StatusCode, str, str]:
    """Return the status code, reason and field of an error."""
    info, bad = ErrorInfo(), BadRequest()
    status = rpc_status.from_call(error)
    for detail in status.details if status else ():
        if not detail.Unpack(info):
            detail.Unpack(bad)
    return error.code(), info.reason, bad.field_violations[0].field if bad.field_violations else ""


@pytest.mark.parametrize("role", [pytest.param("leader", marks=pytest.mark.scenario), "follower"])
@pytest.mark.parametrize("mode", ["calls", "stream", "client"])
@pytest.mark.scenario_after(1)
def test_maximum_size_tasks_can_be_created_concurrently(
    peers: Peers, namespace: str, role: str, mode: str
) -> None:
    channel, number = peers.channel(role), 24
    payload = b"x" * LARGE
    requests = [task(namespace, request_id=f"{namespace}-{n}", payload=payload) for n in range(number)]
    if mode == "calls":
        run_concurrently(number, lambda n: create(channel, requests[n]))
    elif mode == "stream":
        assert {(one.status, one.message) for one in create_on_stream(channel, requests)} == {(0, "")}
    else:

        async def create_all() -> None:
            async with AsyncClient(peers.at(role).service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
                await asyncio.gather(*(client.create(namespace, payload=payload) for _ in range(number)))

        asyncio.run(create_all())
    # A task created through one peer may take a moment to be listed by another.
    wait_for(lambda: count_stored(peers.channel("leader"), namespace) == number, "all are listed")


def test_client_creates_batch_larger_than_one_message(peers: Peers, namespace: str) -> None:
    async def create_many() -> None:
        async with AsyncClient(peers.follower.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
            tasks = [NewTask(namespace, payload=b"x" * LARGE)] * 20
            tasks[9] = NewTask(namespace, payload=b"x" * (LARGE + 1))
            created = await client.create_many(tasks, return_exceptions=True)
            assert [isinstance(one, str) for one in created] == [at != 9 for at in range(20)]
            assert isinstance(created[9], InvalidArgument)

    asyncio.run(create_many())


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_oversized_task_does_not_fail_other_stream_items(peers: Peers, namespace: str, role: str) -> None:
    fitting = task(namespace, payload=b"x" * LARGE)
    too_large = task(namespace, payload=b"x" * (15 << 20))
    responses_received = create_on_stream(peers.channel(role), [fitting, too_large, fitting, fitting])
    assert [one.status for one in responses_received] == [0, StatusCode.INVALID_ARGUMENT.value[0], 0, 0]
    assert (responses_received[1].reason, responses_received[1].field) == ("INVALID_FIELD", "payload")


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_stream_succeeds_when_json_escaping_inflates_metadata(
    peers: Peers, namespace: str, role: str
) -> None:
    """A stream can create tasks whose metadata becomes much larger when it is encoded as JSON.

    A control character takes six bytes in JSON, so a batch that fits in one gRPC message may not fit in one
    log command.
    """
    request = task(namespace, metadata={"k": "\x01" * 2700}, payload=b"x" * 6000)
    responses_received = create_on_stream(peers.channel(role), [request] * 600)
    assert {(one.status, one.message) for one in responses_received} == {(0, "")}


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_errors_include_reason_and_field_for_unary_stream_and_batch(
    peers: Peers, namespace: str, role: str
) -> None:
    channel = peers.channel(role)
    create(channel, task(namespace, request_id="once", payload=b"1"))
    for request, expected in (
        (
            task(namespace, request_id="once", payload=b"2"),
            (StatusCode.ALREADY_EXISTS, "REQUEST_ID_REUSED", "request_id"),
        ),
        (
            task(namespace, metadata={"k": "v" * (16 << 10)}),
            (StatusCode.INVALID_ARGUMENT, "INVALID_FIELD", "metadata"),
        ),
    ):
        with pytest.raises(grpc.RpcError) as rejection:
            create(channel, request)
        assert parse_error(rejection.value) == expected
        (item,) = create_on_stream(channel, [request])
        (result,) = batch(channel, pb.CreateTasksRequest(tasks=[request])).results
        number = expected[0].value[0]
        for one in (item, result):
            assert (one.status, one.reason, one.field) == (number, *expected[1:])
    with pytest.raises(grpc.RpcError) as rejection:
        batch(channel, pb.CreateTasksRequest())
    assert parse_error(rejection.value) == (StatusCode.INVALID_ARGUMENT, "INVALID_FIELD", "tasks")


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_retried_batch_matches_when_map_order_differs(peers: Peers, namespace: str, role: str) -> None:
    """A retried batch is recognized as a duplicate even if its metadata entries are in a different order.

    Protobuf libraries in other languages may encode a map in a different order each time.
    """

    def field(number: int, data: bytes) -> bytes:
        assert len(data) < 128
        return bytes([number << 3 | 2, len(data)]) + data

    def encoded(order: str) -> bytes:
        pairs = b"".join(field(3, field(1, key.encode()) + field(2, b"1")) for key in order)
        one = field(2, namespace.encode()) + pairs + b"\x30\x3c"
        return field(1, f"{namespace}{role}".encode()) + field(2, one)

    channel = peers.channel(role)
    first = batch(channel, encoded("xy")).results
    assert [result.status for result in first] == [0]
    assert batch(channel, encoded("yx")).results == first


def test_retried_batch_returns_original_ids_after_task_expired(peers: Peers, namespace: str) -> None:
    soon = task(namespace, tts_seconds=1)
    soon.ClearField("tts_seconds")
    soon.ClearField("deliver_at")
    expires_ns = time.time_ns() + 1_000_000_000
    soon.expire_at.seconds, soon.expire_at.nanos = divmod(expires_ns, 1_000_000_000)
    request = pb.CreateTasksRequest(request_id=f"{namespace}-b", tasks=[soon, task(namespace)])
    first = batch(peers.channel("leader"), request).results
    single = pb.CreateTaskRequest()
    single.CopyFrom(soon)
    single.request_id = "single"
    created = create(peers.channel("leader"), single)
    while time.time_ns() < expires_ns + 50_000_000:
        time.sleep(0.05)
    for role in ("leader", "follower"):
        assert batch(peers.channel(role), request).results == first
        assert create(peers.channel(role), single).id == created.id


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_create_returns_same_etag_as_read(peers: Peers, namespace: str, role: str) -> None:
    channel = peers.channel(role)
    created = [
        create(channel, one)
        for one in (task(namespace), task(namespace, tts_seconds=600, request_id="r", metadata={"a": "b"}))
    ]
    created += [
        one.task for one in create_on_stream(channel, [task(namespace), task(namespace, payload=bytes(5000))])
    ]
    requested = pb.CreateTasksRequest(tasks=[task(namespace), task(namespace)], with_etags=True)
    created += [pb.Task(id=one.task_id, etag=one.etag) for one in batch(channel, requested).results]
    requested.with_etags = False
    assert [one.etag for one in batch(channel, requested).results] == ["", ""]
    for one in created:
        request = pb.GetTaskRequest(namespace=namespace, task_id=one.id, linearizable=True)
        stored_task = pb.Task.FromString(call(channel, "Collection/GetTask", request))
        assert one.etag and one.etag == stored_task.etag


def test_new_task_is_immediately_readable_on_follower(peers: Peers, namespace: str) -> None:
    for _ in range(50):
        created = create(peers.channel("leader"), task(namespace))
        request = pb.GetTaskRequest(namespace=namespace, task_id=created.id)
        found = call(peers.channel("follower"), "Collection/GetTask", request)
        assert pb.Task.FromString(found).etag == created.etag


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_metrics_count_each_created_task_of_a_batch(peers: Peers, namespace: str, role: str) -> None:
    channel = peers.channel(role)
    other = f"{namespace}other"
    bad = task(namespace, metadata={"k": "v" * (16 << 10)})
    batch(channel, pb.CreateTasksRequest(tasks=[task(namespace)] * 7))
    batch(channel, pb.CreateTasksRequest(tasks=[task(namespace), bad, task(other), task(namespace)]))
    batch(channel, pb.CreateTasksRequest(tasks=[bad] * 3))
    stream = channel.stream_stream("/z4.Collection/CreateTasksStream")
    five = pb.CreateTasksRequest(request_id=f"{namespace}-{role}", tasks=[task(other)] * 5)
    requests = [five, pb.CreateTasksRequest()]
    assert len(list(stream(iter([one.SerializeToString() for one in requests]), timeout=HANG_TIMEOUT_S))) == 2
    counts = {labels: value for labels, value in peers.count_created(role).items() if namespace in labels[1]}
    assert counts == {
        ("CreateTasks", namespace): 9,
        ("CreateTasks", other): 1,
        ("CreateTasksStream", other): 5,
    }


def test_keys_are_written_read_and_watched_at_any_peer(peers: Peers, namespace: str) -> None:
    """Keys can be written, read and watched through any peer.

    The leader of the task shard also leads the key-value store, and the other peers forward writes to it.
    """
    at, elsewhere = peers.channel("follower"), peers.channel("leader")
    watching = elsewhere.stream_stream("/z4.KeyValue/WatchKeys")
    watch_stream = watching(
        iter([pb.WatchKeysRequest(prefix=namespace).SerializeToString()]), timeout=HANG_TIMEOUT_S
    )
    kinds: list[str] = []
    while len(kinds) < 2:
        kinds += [change.kind for change in pb.WatchKeysResponse.FromString(next(watch_stream)).changes]
    assert kinds == ["begin", "ready"]
    request = pb.SetKeyRequest(request_id=namespace, key=namespace, value=b"1")
    first = pb.WriteKeysResponse.FromString(call(at, "KeyValue/SetKey", request))
    assert pb.WriteKeysResponse.FromString(call(elsewhere, "KeyValue/SetKey", request)) == first
    found = pb.Key.FromString(call(at, "KeyValue/GetKey", pb.GetKeyRequest(key=namespace)))
    assert (found.value, found.version) == (b"1", first.version)
    (change,) = pb.WatchKeysResponse.FromString(next(watch_stream)).changes
    assert (change.key, change.value, change.version) == (namespace, b"1", first.version)
    watch_stream.cancel()
    late = pb.SetKeyRequest(key=namespace, value=b"2", expected_version=0)
    for role in ("leader", "follower"):
        with pytest.raises(grpc.RpcError) as rejection:
            call(peers.channel(role), "KeyValue/SetKey", late)
        expected = (StatusCode.FAILED_PRECONDITION, "KEY_CHANGED", "expected_version")
        assert parse_error(rejection.value) == expected


async def test_stream_to_a_dead_peer_leaves_no_pending_task() -> None:
    """The garbage collector would log each such task as an error."""
    (dead,) = free_ports(1)
    async with Dialer().dial(f"127.0.0.1:{dead.service}") as channel:
        before = asyncio.all_tasks()
        stream = channel.stream_stream(Rpc.CONSUME)()
        with pytest.raises(grpc.aio.AioRpcError):
            await stream.read()
        stream.cancel()
        await until(lambda: asyncio.all_tasks() <= before, "the tasks of the stream to finish")
