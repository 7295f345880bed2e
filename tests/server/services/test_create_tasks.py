"""Tests for creating tasks through a real peer: compatibility with the original API, and errors."""

import struct
from collections.abc import Iterator

import grpc
import pytest
from grpc import StatusCode
from grpc_health.v1 import health_pb2

from tests.api_errors import read_cause
from tests.server.rpc.plain_calls import call
from tests.waiting import HANG_TIMEOUT_S
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.proto import z4_pb2 as pb

pytestmark = pytest.mark.system

Request = pb.CreateTaskRequest


@pytest.fixture(scope="module")
def channel(tmp_path_factory: pytest.TempPathFactory) -> Iterator[grpc.Channel]:
    with LocalCluster(tmp_path_factory.mktemp("api"), free_ports(1), sql=False) as cluster:
        cluster.form()
        with grpc.insecure_channel(cluster.peers[0].service_address) as opened:
            yield opened


def create(channel: grpc.Channel, **fields: object) -> pb.Task:
    response = call(channel, "Collection/CreateTask", Request(namespace="api", **fields))  # type: ignore[arg-type]
    return pb.CreateTaskResponse.FromString(response).task


def field(number: int, data: bytes) -> bytes:
    assert len(data) < 128
    return bytes([number << 3 | 2, len(data)]) + data


def test_original_api_encoding_creates_and_reads_a_task(channel: grpc.Channel) -> None:
    """A client that uses the protobuf field numbers of the original Go API can create and read a task.

    The request is encoded by hand with these numbers: request_id 1, namespace 2, metadata 3, payload 4 and
    deliver_at 5.
    """
    stamp = bytes([1 << 3]) + b"\x80\xa0\xa5\xe1\x0c" + bytes([2 << 3]) + b"\xc0\x84\x3d"
    request = (
        field(1, b"first-generation")
        + field(2, b"old")
        + field(3, field(1, b"k") + field(2, b"v"))
        + field(4, b"bytes")
        + field(5, stamp)
    )
    response = call(channel, "Collection/CreateTask", request)
    task = pb.CreateTaskResponse.FromString(response).task
    assert response[0] == 1 << 3 | 2, "the task is field 1"
    got = pb.Task.FromString(
        call(channel, "Collection/GetTask", field(2, b"old") + field(3, task.id.encode()))
    )
    assert (got.id, got.namespace, dict(got.metadata), got.payload) == (task.id, "old", {"k": "v"}, b"bytes")
    assert got.deliver_at == task.deliver_at == pb.CreateTaskRequest.FromString(request).deliver_at


@pytest.mark.parametrize(
    ("request_fields", "named"),
    [
        ({"namespace": ""}, "namespace"),
        ({"namespace": "x" * 256}, "namespace"),
        ({"namespace": "a\0b"}, "namespace"),
        ({"payload": b"x" * ((1 << 20) + 1)}, "payload"),
        ({"metadata": {str(n): "v" for n in range(65)}}, "metadata"),
        ({"metadata": {"k": "v" * (16 << 10)}}, "metadata"),
        ({"tts_seconds": -1}, "tts_seconds"),
        ({"tts_seconds": 1 << 60}, "tts_seconds"),
        ({"request_id": "r" * 256}, "request_id"),
    ],
)
def test_invalid_task_reports_its_field(
    channel: grpc.Channel, request_fields: dict[str, object], named: str
) -> None:
    with pytest.raises(grpc.RpcError) as rejection:
        call(channel, "Collection/CreateTask", Request(**({"namespace": "api"} | request_fields)))  # type: ignore[arg-type]
    assert rejection.value.code() is StatusCode.INVALID_ARGUMENT
    assert read_cause(rejection.value) == ("INVALID_FIELD", named)


@pytest.mark.parametrize("seconds", [-1, 253_402_300_800])
def test_times_outside_years_1970_to_9999_are_rejected(channel: grpc.Channel, seconds: int) -> None:
    request = Request(namespace="api")
    request.deliver_at.seconds = seconds
    with pytest.raises(grpc.RpcError) as rejection:
        call(channel, "Collection/CreateTask", request)
    assert rejection.value.code() is StatusCode.INVALID_ARGUMENT
    assert read_cause(rejection.value) == ("INVALID_FIELD", "deliver_at")


def test_limits_are_inclusive(channel: grpc.Channel) -> None:
    largest = Request(
        namespace="n" * 255, payload=b"x" * (1 << 20), metadata={f"{n:02d}": "v" for n in range(64)}
    )
    largest.deliver_at.seconds = 253_402_300_799
    task = pb.CreateTaskResponse.FromString(call(channel, "Collection/CreateTask", largest)).task
    request = pb.GetTaskRequest(namespace="n" * 255, task_id=task.id, linearizable=True)
    stored = pb.Task.FromString(call(channel, "Collection/GetTask", request))
    assert stored.payload == largest.payload and stored.metadata == largest.metadata


def test_archive_with_invalid_position_or_oversized_field_is_rejected(channel: grpc.Channel) -> None:
    """SetArchive rejects an invalid position, and a location, file name or cluster ID that is too long.

    ListNamespaces returns the location and position of every archive, so one bad value would break that call.
    """
    create(channel)

    def set_archive(**fields: object) -> pb.Archive:
        archive = pb.Archive(**({"namespace": "api", "location": "/a"} | fields))  # type: ignore[arg-type]
        return pb.Archive.FromString(
            call(channel, "Archives/SetArchive", pb.SetArchiveRequest(archive=archive))
        )

    of_no_year, in_a_century = bytes(8), (1 << 63) + 5_000_000_000_000_000
    for name, value in (
        *(
            ("after", after)
            for after in (b"?", b"garbage!", of_no_year, b"\xff" * 8, b"\x80" * 9, b"\xff" * 24)
        ),
        ("after", in_a_century.to_bytes(8, "big")),
        *((name, "x" * 5_000) for name in ("location", "file", "cluster_id")),
    ):
        with pytest.raises(grpc.RpcError) as rejection:
            set_archive(**{name: value})
        assert rejection.value.code() is StatusCode.INVALID_ARGUMENT, value
        assert read_cause(rejection.value) == ("INVALID_FIELD", name)
    read = call(channel, "Archives/ReadFinished", pb.ReadFinishedRequest(namespace="api"))
    after = pb.ReadFinishedResponse.FromString(read).after
    assert set_archive(after=after).after == after
    listed = pb.ListNamespacesResponse.FromString(call(channel, "Admin/ListNamespaces", b""))
    (displayed,) = (one for one in listed.namespaces if one.id == "api")
    assert displayed.archive == "/a" and displayed.archived_until.ToDatetime().year > 2000


@pytest.mark.parametrize("method", ["CreateTask", "CreateTasks", "GetTask"])
def test_malformed_request_is_rejected_without_exposing_internals(channel: grpc.Channel, method: str) -> None:
    with pytest.raises(grpc.RpcError) as rejection:
        call(channel, f"Collection/{method}", b"\x0a\xff\xff\xff\xff\x0f")
    assert rejection.value.code() is StatusCode.INVALID_ARGUMENT
    assert "Decode" not in rejection.value.details() and "Traceback" not in rejection.value.details()


def test_request_id_returns_same_task_and_rejects_different_content(channel: grpc.Channel) -> None:
    first = create(channel, request_id="once", payload=b"a", tts_seconds=60)
    assert create(channel, request_id="once", payload=b"a", tts_seconds=60).id == first.id
    with pytest.raises(grpc.RpcError) as rejection:
        create(channel, request_id="once", payload=b"b", tts_seconds=60)
    assert rejection.value.code() is StatusCode.ALREADY_EXISTS and first.id in rejection.value.details()
    assert read_cause(rejection.value) == ("REQUEST_ID_REUSED", "request_id")


def test_tts_overrides_deliver_at_and_default_is_now(channel: grpc.Channel) -> None:
    now = create(channel).deliver_at.seconds
    request = Request(namespace="api", tts_seconds=1000)
    request.deliver_at.seconds = 1
    both = pb.CreateTaskResponse.FromString(call(channel, "Collection/CreateTask", request)).task
    assert 999 <= both.deliver_at.seconds - now <= 1010


def test_batch_returns_result_per_item_and_can_be_retried(channel: grpc.Channel) -> None:
    items = [Request(namespace="batch", tts_seconds=30) for _ in range(20)]
    items[7] = Request(namespace="")
    batch = pb.CreateTasksRequest(request_id="batch-1", tasks=items)
    first = pb.CreateTasksResponse.FromString(call(channel, "Collection/CreateTasks", batch))
    again = pb.CreateTasksResponse.FromString(call(channel, "Collection/CreateTasks", batch))
    assert first == again
    assert [bool(result.status) for result in first.results] == [at == 7 for at in range(20)]
    assert (first.results[7].reason, first.results[7].field) == ("INVALID_FIELD", "namespace")
    assert len({result.task_id for result in first.results}) == 20


def test_stream_responds_in_order_and_survives_invalid_items(channel: grpc.Channel) -> None:
    bad = {100, 1_000, 1_999}

    def items() -> Iterator[bytes]:
        for at in range(2_000):
            if at == 1_000:
                yield b"\x0a\xff"
            else:
                namespace = "" if at in bad else "stream"
                yield Request(
                    namespace=namespace, request_id=f"s{at}", payload=struct.pack("<I", at)
                ).SerializeToString()

    responses_received = channel.stream_stream("/z4.Collection/CreateTaskStream")(
        items(), timeout=HANG_TIMEOUT_S
    )
    ids = []
    for at, data in enumerate(responses_received):
        response = pb.TaskStreamResponse.FromString(data)
        assert (response.status != 0) == (at in bad), (at, response)
        # An item that cannot be decoded has no request ID.
        assert response.request_id == ("" if at == 1_000 else f"s{at}")
        if at not in bad:
            assert response.task.payload == struct.pack("<I", at)
            ids.append(response.task.id)
    assert len(ids) == len(set(ids)) == 1_997
    assert ids == sorted(ids)


@pytest.mark.parametrize(
    ("task_id", "code"), [("0" * 26, StatusCode.NOT_FOUND), ("zz", StatusCode.INVALID_ARGUMENT)]
)
def test_get_task_fails_when_id_is_unknown_or_malformed(
    channel: grpc.Channel, task_id: str, code: StatusCode
) -> None:
    with pytest.raises(grpc.RpcError) as rejection:
        call(channel, "Collection/GetTask", pb.GetTaskRequest(namespace="api", task_id=task_id))
    assert rejection.value.code() is code


def test_health_and_reflection_services_respond(channel: grpc.Channel) -> None:
    for service in ("", "z4.Collection", "z4.Admin"):
        request = health_pb2.HealthCheckRequest(service=service).SerializeToString()
        response = channel.unary_unary("/grpc.health.v1.Health/Check")(request, timeout=HANG_TIMEOUT_S)
        assert (
            health_pb2.HealthCheckResponse.FromString(response).status
            == health_pb2.HealthCheckResponse.SERVING
        )
    listing = channel.stream_stream("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo")
    assert b"z4.Collection" in next(listing(iter([field(7, b"")]), timeout=HANG_TIMEOUT_S))
    for symbol in (b"z4.Collection", b"z4.CreateTaskRequest", b"z4.Collection.CreateTask"):
        assert b"z4.proto" in next(listing(iter([field(4, symbol)]), timeout=HANG_TIMEOUT_S))
    assert (
        b"not found"
        in next(listing(iter([field(4, b"z4.Collection.Nothing")]), timeout=HANG_TIMEOUT_S)).lower()
    )


def test_cluster_info_has_original_api_fields(channel: grpc.Channel) -> None:
    info = pb.ClusterInfo.FromString(call(channel, "Admin/GetClusterInfo", b""))
    assert info.server_id == info.members[0].id == "peer1"
    assert info.leader_address == info.members[0].address
    numbers = {field.name: field.number for field in pb.ClusterInfo.DESCRIPTOR.fields}
    assert (numbers["server_id"], numbers["leader_address"], numbers["members"]) == (1, 2, 3)
