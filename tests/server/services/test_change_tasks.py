"""Tests for listing and changing tasks and namespace settings through the gRPC API of a real peer."""

import threading
import time
from collections.abc import Iterator
from itertools import count

import grpc
import pytest
from google.protobuf.timestamp_pb2 import Timestamp
from grpc import StatusCode

from tests.api_errors import read_cause
from tests.server.delivery.streams import ConsumeCall, Stream
from tests.server.rpc.plain_calls import call, create_in_batches
from tests.waiting import wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.proto import z4_pb2 as pb

pytestmark = [pytest.mark.system, pytest.mark.expensive]

_names = count()


@pytest.fixture(scope="module")
def channel(tmp_path_factory: pytest.TempPathFactory) -> Iterator[grpc.Channel]:
    with LocalCluster(tmp_path_factory.mktemp("changes"), free_ports(1), sql=False) as cluster:
        cluster.form()
        with grpc.insecure_channel(cluster.peers[0].service_address) as opened:
            yield opened
        assert "call_failed" not in cluster.peers[0].log.read_text()


@pytest.fixture
def namespace() -> str:
    return f"changes{next(_names)}"


def create_many(channel: grpc.Channel, namespace: str, number: int, **fields: object) -> list[str]:
    items = [
        pb.CreateTaskRequest(namespace=namespace, **fields)  # type: ignore[arg-type]
        for _ in range(number)
    ]
    return create_in_batches(channel, items)


def get(channel: grpc.Channel, namespace: str, task_id: str) -> pb.Task:
    request = pb.GetTaskRequest(namespace=namespace, task_id=task_id)
    return pb.Task.FromString(call(channel, "Collection/GetTask", request))


def change(channel: grpc.Channel, request: pb.ChangeTaskRequest) -> pb.Task:
    return pb.ChangeTaskResponse.FromString(call(channel, "Collection/ChangeTask", request)).task


def build_request(namespace: str, task_id: str, kind: str, **fields: object) -> pb.ChangeTaskRequest:
    request = pb.ChangeTaskRequest(namespace=namespace, task_id=task_id, **fields)  # type: ignore[arg-type]
    if kind in ("cancel", "run_now", "redrive", "remove"):
        getattr(request, kind).SetInParent()
    return request


def change_many(channel: grpc.Channel, namespace: str, kind: str, **fields: object) -> int:
    fields["all_tasks"] = fields.keys().isdisjoint(("task_ids", "from", "to"))
    request = pb.ChangeTasksRequest(namespace=namespace, change=kind, **fields)  # type: ignore[arg-type]
    return pb.ChangeTasksResponse.FromString(call(channel, "Collection/ChangeTasks", request)).changed


def list_all(channel: grpc.Channel, namespace: str, **fields: object) -> list[pb.Task]:
    """Return the tasks of all pages of a listing."""
    tasks: list[pb.Task] = []
    request = pb.ListTasksRequest(namespace=namespace, **fields)  # type: ignore[arg-type]
    while True:
        page = pb.ListTasksResponse.FromString(call(channel, "Collection/ListTasks", request))
        tasks += page.tasks
        request.page_token = page.next_page_token
        if not page.next_page_token:
            return tasks


def call_for_error(channel: grpc.Channel, method: str, request: object) -> tuple[StatusCode, str, str, str]:
    """Make a call that must fail, and return its status code, message, reason and field."""
    with pytest.raises(grpc.RpcError) as error:
        call(channel, method, request)
    return error.value.code(), error.value.details(), *read_cause(error.value)


def test_pages_hold_every_task_once_in_order(channel: grpc.Channel, namespace: str) -> None:
    ids = create_many(channel, namespace, 250, tts_seconds=600)
    for page_size in (0, 1_000, 7):
        assert [task.id for task in list_all(channel, namespace, page_size=page_size)] == sorted(ids)
    assert not list_all(channel, namespace, states=["done"])
    assert len(list_all(channel, namespace, states=["scheduled", "dead"])) == 250
    later = pb.ListTasksRequest(namespace=namespace)
    getattr(later, "from").FromSeconds(int(time.time()) + 10_000)
    assert not pb.ListTasksResponse.FromString(call(channel, "Collection/ListTasks", later)).tasks


def test_pages_of_large_payloads_stay_within_a_message(channel: grpc.Channel, namespace: str) -> None:
    payloads = [bytes([at]) * 700_000 for at in range(9)]
    ids = [create_many(channel, namespace, 1, payload=one, tts_seconds=600)[0] for one in payloads]
    tasks = list_all(channel, namespace, with_payload=True)
    assert {task.id: task.payload for task in tasks} == dict(zip(ids, payloads, strict=True))
    assert not any(task.payload for task in list_all(channel, namespace))


def test_reschedule_changes_delivery_time_and_preserves_id(channel: grpc.Channel, namespace: str) -> None:
    (task_id,) = create_many(channel, namespace, 1, tts_seconds=600)
    with ConsumeCall(channel, namespace, credit=1) as consumer:
        request = build_request(namespace, task_id, "reschedule")
        due_ns = time.time_ns() + 500_000_000
        request.reschedule.FromNanoseconds(due_ns)
        moved = change(channel, request)
        assert moved.id == task_id and moved.deliver_at.ToNanoseconds() == -(-due_ns // 1000) * 1000
        assert get(channel, namespace, task_id).deliver_at == moved.deliver_at
        delivery = consumer.wait(1)[0]
        assert delivery.task.id == task_id and consumer.arrivals_s[0] >= due_ns / 1e9


def test_an_update_is_guarded_by_its_etag(channel: grpc.Channel, namespace: str) -> None:
    (task_id,) = create_many(channel, namespace, 1, tts_seconds=600, payload=b"old")
    before = get(channel, namespace, task_id)
    request = build_request(namespace, task_id, "update", etag=before.etag)
    request.update.payload = b"new"
    request.update.metadata.pairs["k"] = "v"
    after = change(channel, request)
    assert (after.payload, dict(after.metadata)) == (b"new", {"k": "v"}) and after.etag != before.etag
    code, _, reason, field = call_for_error(channel, "Collection/ChangeTask", request)
    assert (code, reason, field) == (StatusCode.FAILED_PRECONDITION, "WRONG_ETAG", "etag")


def test_retried_change_is_applied_once_with_request_id(channel: grpc.Channel, namespace: str) -> None:
    (task_id,) = create_many(channel, namespace, 1, tts_seconds=600)
    first = change(channel, build_request(namespace, task_id, "cancel", request_id=f"{namespace}-cancel"))
    assert first.state == "canceled"
    change(channel, build_request(namespace, task_id, "redrive"))
    again = change(channel, build_request(namespace, task_id, "cancel", request_id=f"{namespace}-cancel"))
    assert again.state == "scheduled", "a retry returns the first result with the current task"
    other = build_request(namespace, task_id, "run_now", request_id=f"{namespace}-cancel")
    code, _, _, field = call_for_error(channel, "Collection/ChangeTask", other)
    assert (code, field) == (StatusCode.ALREADY_EXISTS, "request_id")


def test_settings_with_a_request_id_are_set_once(channel: grpc.Channel, namespace: str) -> None:
    def update(**fields: object) -> pb.UpdateNamespaceRequest:
        return pb.UpdateNamespaceRequest(
            namespace=namespace,
            request_id=f"{namespace}-set",
            **fields,  # type: ignore[arg-type]
        )

    first = call(channel, "Admin/UpdateNamespace", update(max_attempts=5))
    call(channel, "Admin/UpdateNamespace", pb.UpdateNamespaceRequest(namespace=namespace, max_attempts=7))
    assert call(channel, "Admin/UpdateNamespace", update(max_attempts=5)) == first
    now = call(channel, "Admin/GetNamespace", pb.GetNamespaceRequest(namespace=namespace))
    assert pb.Namespace.FromString(now).max_attempts == 7, "the change is not applied twice"
    code, _, reason, field = call_for_error(channel, "Admin/UpdateNamespace", update(max_attempts=6))
    assert (code, reason, field) == (StatusCode.ALREADY_EXISTS, "REQUEST_ID_REUSED", "request_id")


def test_create_response_has_etag_that_is_valid_for_first_change(
    channel: grpc.Channel, namespace: str
) -> None:
    soon = int(time.time()) + 600
    requests = [
        pb.CreateTaskRequest(namespace=namespace, deliver_at=Timestamp(seconds=soon), payload=b"p" * size)
        for size in (0, 10, 4096, 4097)
    ]
    requests += [
        pb.CreateTaskRequest(namespace=namespace, tts_seconds=600, request_id="r", metadata={"k": "v"}),
        pb.CreateTaskRequest(namespace=namespace, tts_ms=600_000, expire_at=Timestamp(seconds=soon * 2)),
    ]
    created = []
    for request in requests:
        created.append(pb.CreateTaskResponse.FromString(call(channel, "Collection/CreateTask", request)).task)
    with Stream(channel, "/z4.Collection/CreateTaskStream") as stream:
        for request in requests:
            request.request_id = request.request_id and "s"
            stream.send(request)
        wait_for(lambda: len(stream.received) == len(requests), "all responses")
        created += [pb.TaskStreamResponse.FromString(data).task for _, data in stream.received]
    batch = pb.CreateTasksRequest(tasks=requests[:4], with_etags=True)
    response = pb.CreateTasksResponse.FromString(call(channel, "Collection/CreateTasks", batch))
    created += [pb.Task(id=result.task_id, etag=result.etag) for result in response.results]
    for task in created:
        assert task.etag and task.etag == get(channel, namespace, task.id).etag
    first = created[0]
    request = build_request(namespace, first.id, "cancel", etag=first.etag)
    assert change(channel, request).state == "canceled"
    assert call_for_error(channel, "Collection/ChangeTask", request)[2] == "WRONG_ETAG"


def test_retried_create_response_has_no_etag(channel: grpc.Channel, namespace: str) -> None:
    """When a request to create a task is retried, the response has the original task ID but no etag.

    The task may have changed since the first response, so the client must read the task to get a current
    etag.
    """
    request = pb.CreateTaskRequest(namespace=namespace, tts_seconds=600, request_id="r")
    first, again = (
        pb.CreateTaskResponse.FromString(call(channel, "Collection/CreateTask", request)).task
        for _ in range(2)
    )
    assert first.id == again.id and first.etag and not again.etag
    batch = pb.CreateTasksRequest(tasks=[request], request_id=f"{namespace}-batch", with_etags=True)
    batch.tasks[0].request_id = ""
    one, two = (
        pb.CreateTasksResponse.FromString(call(channel, "Collection/CreateTasks", batch)).results[0]
        for _ in range(2)
    )
    assert one.task_id == two.task_id and one.etag and not two.etag


@pytest.mark.parametrize(
    ("fields", "code", "field"),
    [
        ({"namespace": ""}, StatusCode.INVALID_ARGUMENT, "namespace"),
        ({"task_id": "zz"}, StatusCode.INVALID_ARGUMENT, "task_id"),
        ({"task_id": "0" * 26}, StatusCode.NOT_FOUND, ""),
        ({"etag": "no etag"}, StatusCode.INVALID_ARGUMENT, "etag"),
        ({"request_id": "r" * 256}, StatusCode.INVALID_ARGUMENT, "request_id"),
        ({"change": ""}, StatusCode.INVALID_ARGUMENT, "change"),
        ({"change": "redrive"}, StatusCode.FAILED_PRECONDITION, "state"),
    ],
)
def test_invalid_change_reports_code_and_field(
    channel: grpc.Channel, namespace: str, fields: dict[str, str], code: StatusCode, field: str
) -> None:
    (task_id,) = create_many(channel, namespace, 1, tts_seconds=600)
    values = {"namespace": namespace, "task_id": task_id} | fields
    kind = values.pop("change", "cancel")
    found = call_for_error(channel, "Collection/ChangeTask", build_request(kind=kind, **values))
    assert (found[0], found[3]) == (code, field), found


def test_a_dry_run_counts_and_changes_nothing(channel: grpc.Channel, namespace: str) -> None:
    create_many(channel, namespace, 2_300, tts_seconds=600)
    assert change_many(channel, namespace, "cancel", dry_run=True) == 2_300
    assert change_many(channel, namespace, "redrive", dry_run=True) == 0
    assert {task.state for task in list_all(channel, namespace, page_size=1_000)} == {"scheduled"}
    assert change_many(channel, namespace, "cancel") == 2_300
    assert change_many(channel, namespace, "redrive", states=["dead"]) == 0
    assert change_many(channel, namespace, "redrive") == 0
    assert change_many(channel, namespace, "redrive", states=["canceled"]) == 2_300
    assert all(task.next_attempt_at == task.deliver_at for task in list_all(channel, namespace))
    assert change_many(channel, namespace, "run_now") == 2_300
    with ConsumeCall(channel, namespace, credit=1_000, auto_ack=True) as consumer:
        consumer.wait(2_300)


def test_change_by_ids_affects_only_listed_tasks_in_matching_state(
    channel: grpc.Channel, namespace: str
) -> None:
    ids = create_many(channel, namespace, 600, tts_seconds=600)
    unseen = create_many(channel, namespace, 5, tts_seconds=600)
    change(channel, build_request(namespace, ids[0], "cancel"))
    change(channel, build_request(namespace, ids[1], "remove"))
    named = [*ids, ids[2]]
    assert change_many(channel, namespace, "purge", task_ids=named, states=["scheduled"], dry_run=True) == 598
    assert change_many(channel, namespace, "purge", task_ids=named, states=["scheduled"]) == 598
    assert {task.id for task in list_all(channel, namespace)} == {ids[0], *unseen}
    assert change_many(channel, namespace, "run_now", task_ids=[ids[0]]) == 0, "it is canceled"
    assert change_many(channel, namespace, "redrive", task_ids=[ids[0]], states=["dead"]) == 0
    assert change_many(channel, namespace, "redrive", task_ids=[ids[0]], states=["scheduled"]) == 0
    assert change_many(channel, namespace, "redrive", task_ids=[ids[0]]) == 1


def test_purge_under_load_completes_and_new_tasks_are_delivered(
    channel: grpc.Channel, namespace: str
) -> None:
    stopping = threading.Event()
    created: list[str] = []

    def write() -> None:
        while not stopping.is_set():
            created.extend(create_many(channel, namespace, 50, tts_seconds=600))

    writer = threading.Thread(target=write)
    writer.start()
    try:
        wait_for(lambda: len(created) > 2_000, "2,000 tasks")
        assert change_many(channel, namespace, "purge") >= 2_000
    finally:
        stopping.set()
        writer.join()
    change_many(channel, namespace, "purge")
    assert not list_all(channel, namespace)
    with ConsumeCall(channel, namespace, credit=10) as consumer:
        (fresh,) = create_many(channel, namespace, 1)
        assert [one.task.id for one in consumer.wait(1)] == [fresh]


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"change": "destroy"}, "change"),
        ({"change": "purge", "states": ["gone"]}, "states"),
        ({"change": "purge", "namespace": ""}, "namespace"),
        ({"change": "purge", "from": {"seconds": 2}, "to": {"seconds": 1}}, "to"),
        ({"change": "purge", "from": {"seconds": 1, "nanos": -1}}, "from"),
        ({"change": "purge", "task_ids": ["0" * 26, "no id"]}, "task_ids"),
        ({"change": "purge", "task_ids": ["0" * 26] * 10_001}, "task_ids"),
        ({"change": "purge", "task_ids": ["0" * 26], "to": {"seconds": 1}}, "task_ids"),
    ],
)
def test_invalid_range_change_reports_its_field(
    channel: grpc.Channel, namespace: str, fields: dict[str, object], field: str
) -> None:
    request = pb.ChangeTasksRequest(**({"namespace": namespace} | fields))  # type: ignore[arg-type]
    found = call_for_error(channel, "Collection/ChangeTasks", request)
    assert (found[0], found[3]) == (StatusCode.INVALID_ARGUMENT, field)


def test_reading_settings_does_not_create_namespace(channel: grpc.Channel, namespace: str) -> None:
    request = pb.GetNamespaceRequest(namespace=namespace)
    assert call_for_error(channel, "Admin/GetNamespace", request)[0] is StatusCode.NOT_FOUND
    with ConsumeCall(channel, namespace, credit=1) as consumer:
        wait_for(lambda: consumer.started, "started")
        assert call_for_error(channel, "Admin/GetNamespace", request)[0] is StatusCode.NOT_FOUND
    update = pb.UpdateNamespaceRequest(namespace=namespace, ack_deadline_seconds=7)
    updated = pb.Namespace.FromString(call(channel, "Admin/UpdateNamespace", update))
    assert (updated.id, updated.ack_deadline_seconds, updated.max_attempts) == (namespace, 7, 20)
    assert pb.Namespace.FromString(call(channel, "Admin/GetNamespace", request)) == updated


@pytest.mark.parametrize("name", ["a\x01b", "\n\x06legacy \x1e", "tab\t", "\x7f", "\x85"])
def test_namespace_with_control_characters_is_rejected(channel: grpc.Channel, name: str) -> None:
    """Requests are rejected with INVALID_ARGUMENT if the namespace name contains control characters.

    Such a name can arise when a client sends a protobuf message of the wrong type.
    """
    for method, request in (
        ("Admin/UpdateNamespace", pb.UpdateNamespaceRequest(namespace=name, max_attempts=3)),
        ("Collection/CreateTask", pb.CreateTaskRequest(namespace=name)),
    ):
        code, _, reason, field = call_for_error(channel, method, request)
        assert (code, reason, field) == (StatusCode.INVALID_ARGUMENT, "INVALID_FIELD", "namespace")
    assert not list_all(channel, name)


def test_task_with_past_expiry_is_created_and_then_expires(channel: grpc.Channel, namespace: str) -> None:
    """A task whose expiry time is already in the past is accepted, and then becomes expired.

    Rejecting the task would make validation depend on the clock, so a retry could fail although the first
    call succeeded. A task whose expiry time is not after its own delivery time is rejected.
    """
    (task_id,) = create_many(channel, namespace, 1, expire_at={"seconds": 100})
    wait_for(lambda: get(channel, namespace, task_id).state == "expired", "it expires")
    contradiction = pb.CreateTaskRequest(
        namespace=namespace, deliver_at={"seconds": 4_000_000_000}, expire_at={"seconds": 4_000_000_000}
    )
    code, _, _, field = call_for_error(channel, "Collection/CreateTask", contradiction)
    assert (code, field) == (StatusCode.INVALID_ARGUMENT, "expire_at")


@pytest.mark.parametrize("nanos", [-1, 1_000_000_000])
def test_out_of_range_nanoseconds_are_rejected(channel: grpc.Channel, namespace: str, nanos: int) -> None:
    for name in ("deliver_at", "expire_at"):
        request = pb.CreateTaskRequest(namespace=namespace)
        getattr(request, name).nanos = nanos
        code, message, _, field = call_for_error(channel, "Collection/CreateTask", request)
        assert (code, field) == (StatusCode.INVALID_ARGUMENT, name) and "nanos" in message
    (task_id,) = create_many(channel, namespace, 1, tts_seconds=600)
    change_request = build_request(namespace, task_id, "reschedule")
    change_request.reschedule.nanos = nanos
    code, message, _, field = call_for_error(channel, "Collection/ChangeTask", change_request)
    assert (code, field) == (StatusCode.INVALID_ARGUMENT, "deliver_at") and "nanos" in message


def test_out_of_range_settings_are_rejected(channel: grpc.Channel, namespace: str) -> None:
    for fields in ({"ack_deadline_seconds": 0}, {"backoff_multiplier": 0.5}, {"max_attempts": 0}):
        request = pb.UpdateNamespaceRequest(namespace=namespace, **fields)  # type: ignore[arg-type]
        found = call_for_error(channel, "Admin/UpdateNamespace", request)
        assert (found[0], found[3]) == (StatusCode.INVALID_ARGUMENT, next(iter(fields)))
    both = pb.UpdateNamespaceRequest(namespace=namespace, min_backoff_ms=10, max_backoff_ms=5)
    assert call_for_error(channel, "Admin/UpdateNamespace", both)[0] is StatusCode.INVALID_ARGUMENT


def test_namespace_listing_is_paginated(channel: grpc.Channel) -> None:
    names = [f"page-{at:03d}" for at in range(25)]
    for name in names:
        create_many(channel, name, 1, tts_seconds=600)
    found: list[str] = []
    request = pb.ListNamespacesRequest(page_size=10)
    while True:
        page = pb.ListNamespacesResponse.FromString(call(channel, "Admin/ListNamespaces", request))
        assert len(page.namespaces) <= 10
        found += [one.id for one in page.namespaces]
        request.page_token = page.next_page_token
        if not page.next_page_token:
            break
    assert found == sorted(found) and set(names) <= set(found)
