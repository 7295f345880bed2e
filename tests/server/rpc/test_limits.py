"""Every string, bytes, list and map field of a request has a limit, and a real peer enforces it."""

import json
from collections.abc import Iterator
from http.client import HTTPConnection
from typing import NamedTuple

import grpc
import pytest
from google.protobuf import json_format
from google.protobuf.descriptor import Descriptor, FieldDescriptor, MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from grpc import StatusCode

from tests.server.rpc.plain_calls import call, create, create_in_batches
from tests.waiting import HANG_TIMEOUT_S
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import MAX_METADATA_BYTES, MAX_METADATA_PAIRS
from z4sql.server.rpc.errors import TOO_LARGE, CallError
from z4sql.server.rpc.limits import LIMITS, get_limit
from z4sql.server.rpc.messages import parse
from z4sql.server.services.namespaces import MAX_ATOMIC_MATCHES
from z4sql.server.web.json_messages import MAX_MEMBERS

pytestmark = [pytest.mark.system, pytest.mark.expensive]

METHODS = [method for service in pb.DESCRIPTOR.services_by_name.values() for method in service.methods]
MARK = "\N{SECTION SIGN}"
"""The character from which oversized values are built.

It takes two bytes in UTF-8, so the tests catch a limit check that counts characters instead of bytes.
"""
Path = tuple[FieldDescriptor, ...]


class Case(NamedTuple):
    """A request in which only the field at the end of ``path`` is set."""

    request: Message
    path: Path


def is_map(field: FieldDescriptor) -> bool:
    return field.message_type is not None and field.message_type.GetOptions().map_entry


def has_size(field: FieldDescriptor) -> bool:
    return is_map(field) or field.type in (FieldDescriptor.TYPE_STRING, FieldDescriptor.TYPE_BYTES)


def walk(kind: Descriptor, path: Path = ()) -> Iterator[Path]:
    """Yield the path of every string, bytes, list and map field in a message, at any depth."""
    for field in kind.fields:
        if has_size(field) or field.is_repeated:
            yield (*path, field)
        if field.message_type is not None and not is_map(field):
            yield from walk(field.message_type, (*path, field))


def build_cases(kind: Descriptor, excess: int) -> Iterator[Case]:
    """Yield a request for each limit of each field, with a value that exceeds the limit by ``excess``."""
    for path in walk(kind):
        limit = get_limit(path[-1])
        if limit.max_bytes:
            size = limit.max_bytes + excess
            yield build_case(kind, path, [MARK * (size // 2) + "x" * (size % 2)])
        if limit.max_items:
            yield build_case(kind, path, [str(number) for number in range(limit.max_items + excess)])


def build_case(kind: Descriptor, path: Path, values: list[str]) -> Case:
    message = request = GetMessageClass(kind)()
    for field in path[:-1]:
        message = getattr(message, field.name).add() if field.is_repeated else getattr(message, field.name)
    if isinstance(message, pb.CreateTaskRequest):
        message.namespace = message.unique_key = "limits"
    field = path[-1]
    if is_map(field):
        getattr(message, field.name).update(dict.fromkeys(values, ""))
    elif field.message_type is not None:
        getattr(message, field.name).extend([GetMessageClass(field.message_type)()] * len(values))
    elif field.is_repeated:
        getattr(message, field.name).extend(values if has_size(field) else map(int, values))
    else:
        setattr(message, field.name, values[0].encode())
    return Case(request, path)


def test_every_request_field_has_a_limit() -> None:
    """Every variable-size request field has a limit, and `LIMITS` names only such fields."""
    kinds = [pb.PullRequest.DESCRIPTOR, *(method.input_type for method in METHODS)]
    fields = {path[-1] for kind in kinds for path in walk(kind)}
    listed = {(message, name) for message, limits in LIMITS.items() for name in limits}
    assert {(field.containing_type.name, field.name) for field in fields} >= listed
    for field in fields:
        limit = get_limit(field)
        assert (limit.max_bytes > 0, limit.max_items > 0) == (has_size(field), field.is_repeated), (
            field.full_name
        )


@pytest.mark.parametrize("item", [pb.CreateTaskRequest, pb.Ack, pb.Nack, pb.Extension])
def test_parsing_a_batch_does_not_visit_its_items(item: type[Message]) -> None:
    """A limit that is not per item would slow down every batch, and let one item fail the others."""
    assert all(get_limit(path[-1]).per_item for path in walk(item.DESCRIPTOR))


def test_values_at_the_limit_are_accepted() -> None:
    for kind in {method.input_type for method in METHODS}:
        for request, _ in build_cases(kind, 0):
            assert parse(type(request), request.SerializeToString()) == request


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("Z4_FAULT_INJECTION", "true")
        with LocalCluster(tmp_path_factory.mktemp("limits"), free_ports(1), sql=False) as cluster:
            cluster.form()
            yield cluster.peers[0].service_address


@pytest.fixture(scope="module")
def channel(address: str) -> Iterator[grpc.Channel]:
    with grpc.insecure_channel(address) as opened:
        yield opened


def get_path(method: MethodDescriptor) -> str:
    return f"/{method.containing_service.full_name}/{method.name}"


def send_grpc(channel: grpc.Channel, method: MethodDescriptor, request: Message) -> str:
    """Send a request over gRPC and return the error message.

    The message comes from the status of the call, or from the result of the first item in the response.
    """
    responses = channel.stream_stream(get_path(method))(
        iter([request.SerializeToString()]), timeout=HANG_TIMEOUT_S, metadata=[("queue", "limits")]
    )
    try:
        return find_item_error(GetMessageClass(method.output_type).FromString(next(responses)))
    except grpc.RpcError as error:
        assert error.code() is StatusCode.INVALID_ARGUMENT, error
        return str(error.details())


def send_json(address: str, method: MethodDescriptor, request: Message) -> str:
    """Return the error message for a request that is sent as JSON."""
    connection = HTTPConnection(address, timeout=HANG_TIMEOUT_S)
    try:
        body = json_format.MessageToJson(request, indent=None)
        connection.request("POST", get_path(method), body, {"content-type": "application/json"})
        response = connection.getresponse()
        content = json.load(response)
    finally:
        connection.close()
    if response.status == 200:
        return find_item_error(json_format.ParseDict(content, GetMessageClass(method.output_type)()))
    assert content["code"] == "invalid_argument", content
    return str(content["message"])


def find_item_error(response: Message) -> str:
    item = response.results[0] if isinstance(response, pb.CreateTasksResponse) else response
    assert isinstance(item, pb.CreateTaskResult | pb.TaskStreamResponse | pb.PushTaskStreamResponse)
    assert item.status == StatusCode.INVALID_ARGUMENT.value[0]
    return item.message


@pytest.mark.parametrize("protocol", ["grpc", "json"])
def test_peer_rejects_each_oversized_field_without_quoting_it(
    address: str, channel: grpc.Channel, protocol: str
) -> None:
    """A peer rejects each oversized field with an error that does not repeat the value.

    All other fields of the request are empty, so the error also shows that sizes are checked before anything
    else.
    """
    for method in METHODS:
        if protocol == "json" and (method.client_streaming or method.server_streaming):
            continue
        for request, path in build_cases(method.input_type, 1):
            if path[-1].containing_type.name in ("Ack", "Nack", "Extension"):
                continue  # They need a lease, and have their own test.
            if path[-1].name == "origin":
                continue  # It is omitted instead, and has its own test.
            if isinstance(request, pb.CreateTasksRequest) and not request.tasks:
                request.tasks.add(namespace="limits")
            if protocol == "grpc":
                message = send_grpc(channel, method, request)
            else:
                message = send_json(address, method, request)
            limit, context = get_limit(path[-1]), (method.name, path[-1].full_name, message)
            if protocol == "json" and limit.max_items >= MAX_MEMBERS and str(MAX_MEMBERS) in message:
                continue  # The JSON reader's own limit comes first, and does not name the field.
            assert message.partition(":")[0].endswith(path[-1].name.replace("pairs", "metadata")), context
            assert message.split()[-1] in (str(limit.max_bytes), str(limit.max_items)), context
            assert MARK not in message, context


@pytest.mark.parametrize(
    ("origin", "is_stored"),
    [
        ({"a": "x" * (MAX_METADATA_BYTES - 20)}, True),
        ({"a": "x" * MAX_METADATA_BYTES}, False),
        ({str(number): "" for number in range(MAX_METADATA_PAIRS + 1)}, False),
    ],
    ids=["fits", "bytes", "pairs"],
)
def test_origin_is_stored_if_it_fits_and_never_fails_its_batch(
    channel: grpc.Channel, origin: dict[str, str], is_stored: bool
) -> None:
    request = pb.CreateTasksRequest(
        tasks=[{"namespace": "origin", "origin": origin}, {"namespace": "origin"}]
    )
    results = pb.CreateTasksResponse.FromString(call(channel, "Collection/CreateTasks", request)).results
    assert [result.status for result in results] == [0, 0]
    found = call(
        channel, "Collection/GetTask", pb.GetTaskRequest(namespace="origin", task_id=results[0].task_id)
    )
    assert dict(pb.Task.FromString(found).metadata) == (origin if is_stored else {})


def test_oversized_result_is_rejected_and_oversized_error_is_truncated(channel: grpc.Channel) -> None:
    task = create(channel, "settled")
    leased = call(channel, "Queue/Lease", pb.LeaseRequest(namespaces=["settled"], wait_ms=30_000))
    token = pb.LeaseResponse.FromString(leased).deliveries[0].lease_token
    request = pb.SettleRequest(
        namespaces=["settled"],
        acks=[pb.Ack(lease_token=token, result=b"x" * (LIMITS["Ack"]["result"].max_bytes + 1))],
        nacks=[pb.Nack(lease_token=token, error="x" * 1_000_000, dead=True)],
        extensions=[pb.Extension(lease_token=token, progress="é" * 513)],
    )
    settled = pb.SettleResponse.FromString(call(channel, "Queue/Settle", request)).settled
    assert sorted(one.status for one in settled) == [0] + 2 * [StatusCode.INVALID_ARGUMENT.value[0]]
    stored = call(channel, "Collection/GetTask", pb.GetTaskRequest(namespace="settled", task_id=task.id))
    assert len(pb.Task.FromString(stored).last_error) == LIMITS["Nack"]["error"].max_bytes


def test_acknowledging_task_stream_has_limits() -> None:
    """The size limits also apply to the fields of `PullRequest`.

    This message needs a separate test. `GetTaskStream` accepts it as an alternative request type, so no
    method declares it.
    """
    for request, path in build_cases(pb.PullRequest.DESCRIPTOR, 1):
        with pytest.raises(CallError) as rejected:
            parse(pb.PullRequest, request.SerializeToString())
        assert rejected.value.field == ".".join(field.name for field in path)


@pytest.mark.parametrize(
    ("path", "size", "code"),
    [
        ("/grpc.health.v1.Health/Check", 4_000, StatusCode.NOT_FOUND),
        ("/grpc.health.v1.Health/Check", 5_000, StatusCode.RESOURCE_EXHAUSTED),
        (
            "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
            5_000,
            StatusCode.RESOURCE_EXHAUSTED,
        ),
        ("/z4.Admin/" + "x" * 15_000, 0, StatusCode.UNIMPLEMENTED),
    ],
    ids=["unknown service", "health", "reflection", "unknown method"],
)
def test_standard_services_limit_and_shorten_their_input(
    channel: grpc.Channel, path: str, size: int, code: StatusCode
) -> None:
    with pytest.raises(grpc.RpcError) as rejected:
        channel.unary_unary(path)(
            pb.CheckHealthRequest(request_id="%" * size).SerializeToString(), timeout=HANG_TIMEOUT_S
        )
    assert rejected.value.code() is code
    assert len(rejected.value.details()) < 300


@pytest.mark.parametrize(
    ("target", "header"),
    [
        ("/{}", "accept"),
        ("/console/{}", "accept"),
        ("/v1/kv/{}", "accept"),
        ("/v1/kv?{}=1", "accept"),
        ("/v1/kv?prefix={}", "accept"),
        ("/v1/kv?limit={}", "accept"),
        ("/v1/kv?shard={}", "accept"),
        ("/v1/watch?prefix={}", "accept"),
        ("/v1/explain?namespace={}", "accept"),
        ("/v1/explain?namespace=a&task_id={}", "accept"),
        ("/v1/watch", "last-event-id"),
        ("/v1/kv", "connect-timeout-ms"),
        ("/v1/kv", "host"),
        ("/v1/kv", "origin"),
    ],
)
@pytest.mark.parametrize("size", [15_000, 70_000])
def test_long_url_or_header_gets_a_short_error(address: str, target: str, header: str, size: int) -> None:
    connection = HTTPConnection(address, timeout=HANG_TIMEOUT_S)
    try:
        value = "x" * size
        connection.request("GET", target.format(value), headers={header: "*/*" if "{}" in target else value})
        response = connection.getresponse()
        assert 400 <= response.status < 500
        assert len(response.read()) < 5_000
    finally:
        connection.close()


def test_batch_with_too_much_metadata_is_rejected_before_it_is_encoded(channel: grpc.Channel) -> None:
    task = pb.CreateTaskRequest(namespace="limits", metadata={"key": "\x01" * 16_000})
    with pytest.raises(grpc.RpcError) as rejected:
        call(channel, "Collection/CreateTasks", pb.CreateTasksRequest(tasks=[task] * 300))
    error = CallError.from_rpc_error(rejected.value)
    assert (error.reason, error.field) == (TOO_LARGE, "metadata")


def test_pattern_with_many_matches_is_applied_in_steps(channel: grpc.Channel) -> None:
    def get_applied_index() -> int:
        return pb.ClusterInfo.FromString(call(channel, "Admin/GetClusterInfo", b"")).applied_index

    names = [f"many.{number}" for number in range(MAX_ATOMIC_MATCHES + 1)]
    create_in_batches(channel, [pb.CreateTaskRequest(namespace=name) for name in (*names, "man")])
    call(channel, "Admin/UpdateNamespace", pb.UpdateNamespaceRequest(namespace="many.1*", max_attempts=5))
    before = get_applied_index()
    call(channel, "Admin/UpdateNamespace", pb.UpdateNamespaceRequest(namespace="many.*", max_attempts=7))
    assert get_applied_index() - before >= 3
    listed, request = [], pb.ListNamespacesRequest(page_size=600)
    while not listed or request.page_token:
        page = pb.ListNamespacesResponse.FromString(call(channel, "Admin/ListNamespaces", request))
        listed += page.namespaces
        request.page_token = page.next_page_token
    assert [one.id for one in listed if one.max_attempts == 7] == sorted([*names, "many.*", "many.1*"])
