"""Tests for the streams of the original Go API, which deliver tasks without lease tokens, on a real peer.

The numbers in the test names refer to the scenarios of the original implementation's feature tests.
"""

import threading
import time
from collections.abc import Iterator
from itertools import count

import grpc
import pytest

from tests.api_errors import read_cause
from tests.server.delivery.streams import ConsumeCall, TaskStream
from tests.server.rpc.plain_calls import call, create
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.proto import z4_pb2 as pb

pytestmark = [pytest.mark.system, pytest.mark.expensive]

_names = count()
GET_STREAM = "/z4.Collection/GetTaskStream"
PULL = "/z4.Queue/Pull"


@pytest.fixture(scope="module")
def channel(tmp_path_factory: pytest.TempPathFactory) -> Iterator[grpc.Channel]:
    with LocalCluster(tmp_path_factory.mktemp("streams"), free_ports(1), sql=False) as cluster:
        cluster.form()
        with grpc.insecure_channel(cluster.peers[0].service_address) as opened:
            yield opened
        log = cluster.peers[0].log.read_text()
        assert "call_failed" not in log and "background_job_failed" not in log


@pytest.fixture
def namespace() -> str:
    return f"stream{next(_names)}"


def state_of(channel: grpc.Channel, task: pb.Task) -> str:
    request = pb.GetTaskRequest(namespace=task.namespace, task_id=task.id)
    return pb.Task.FromString(call(channel, "Collection/GetTask", request)).state


def subscribe(channel: grpc.Channel, namespace: str) -> TaskStream:
    """Subscribe as an original client does, with one hand-encoded message whose field 2 is the namespace."""
    stream = TaskStream(channel, GET_STREAM)
    name = namespace.encode()
    stream.send(b"\x0a\x03req" + bytes([2 << 3 | 2, len(name)]) + name)
    return stream


def first_generation(task: pb.Task) -> bytes:
    """Serialize only fields 1 to 5 of a task, which are the ones that the original API defines."""
    known = pb.Task()
    for field, value in task.ListFields():
        if field.number <= 5:
            if field.name == "metadata":
                known.metadata.update(value)
            elif field.name == "deliver_at":
                known.deliver_at.CopyFrom(value)
            else:
                setattr(known, field.name, value)
    return known.SerializeToString(deterministic=True)


def pull(channel: grpc.Channel, namespace: str) -> TaskStream:
    return TaskStream(channel, PULL, metadata=(("queue", namespace),))


def test_empty_namespace_delivers_nothing(channel: grpc.Channel, namespace: str) -> None:
    with subscribe(channel, namespace) as stream:
        assert not stream.ended.wait(1)
        assert not stream.tasks()


def test_task_is_delivered_once_and_only_to_its_namespace(channel: grpc.Channel, namespace: str) -> None:
    with (
        subscribe(channel, namespace) as stream,
        subscribe(channel, namespace + "#x") as longer,
        subscribe(channel, namespace[:-1] or "other") as shorter,
    ):
        created = create(channel, namespace, tts_seconds=1, payload=b"bytes", metadata={"k": "v"})
        got = stream.wait(1)[0]
        assert first_generation(got) == first_generation(created)
        assert dict(got.metadata) == {"k": "v"}
        wait_for(lambda: state_of(channel, created) == "done", "done once it was sent")
        time.sleep(1)
        assert len(stream.tasks()) == 1
        assert not longer.tasks() and not shorter.tasks()


def test_task_is_not_delivered_before_its_time(channel: grpc.Channel, namespace: str) -> None:
    with subscribe(channel, namespace) as stream:
        started_s = time.time()
        create(channel, namespace, tts_seconds=2)
        stream.wait(1)
        assert time.time() >= started_s + 2


def test_late_subscriber_receives_overdue_tasks(channel: grpc.Channel, namespace: str) -> None:
    created = create(channel, namespace)
    time.sleep(1)
    with subscribe(channel, namespace) as stream:
        assert stream.wait(1)[0].id == created.id


def test_sixteen_writers_lose_nothing_and_keep_their_order(channel: grpc.Channel, namespace: str) -> None:
    def write(writer: int) -> None:
        for at in range(200):
            create(channel, namespace, payload=f"{writer}:{at}".encode())

    with subscribe(channel, namespace) as stream:
        writers = [threading.Thread(target=write, args=(writer,)) for writer in range(16)]
        for item in writers:
            item.start()
        for item in writers:
            item.join()
        got = [task.payload.decode().split(":") for task in stream.wait(3_200)]
    assert len({tuple(item) for item in got}) == len(got) == 3_200
    for writer in range(16):
        own = [int(at) for item, at in got if int(item) == writer]
        assert own == sorted(own)


def test_a_server_stream_client_half_closes_and_still_gets_tasks(
    channel: grpc.Channel, namespace: str
) -> None:
    responses = channel.unary_stream(GET_STREAM)(
        pb.StreamTasksRequest(namespace=namespace).SerializeToString(), timeout=HANG_TIMEOUT_S
    )
    created = create(channel, namespace)
    assert pb.Task.FromString(next(responses)).id == created.id
    responses.cancel()


@pytest.mark.parametrize("form", ["pull", "get_task_stream"])
def test_acked_stream_completes_task_only_on_valid_ack(
    channel: grpc.Channel, namespace: str, form: str
) -> None:
    if form == "pull":
        stream = pull(channel, namespace)
    else:
        stream = TaskStream(channel, GET_STREAM)
        stream.send(pb.PullRequest(start_req=pb.StreamTasksRequest(namespace=namespace, request_id="r")))

    def ack(task_id: str, queue: str = namespace) -> None:
        if form == "pull":
            stream.send(pb.PullAck(reference=pb.TaskReference(queue=queue, task_id=task_id)))
        else:
            stream.send(pb.PullRequest(ack=pb.AckReference(namespace=queue, task_id=task_id)))

    with stream:
        created = create(channel, namespace)
        other = create(channel, namespace)
        stream.wait(2)
        assert state_of(channel, created) == "leased"
        # Invalid acks are ignored, and the stream stays open.
        ack("no such id")
        ack(created.id, queue="elsewhere")
        ack(created.id)
        wait_for(lambda: state_of(channel, created) == "done", "done")
        assert state_of(channel, other) == "leased"
    wait_for(lambda: state_of(channel, other) == "scheduled", "given back when the stream ended")


def test_pulled_but_unacknowledged_tasks_reach_the_next_consumer(
    channel: grpc.Channel, namespace: str
) -> None:
    items = [pb.CreateTaskRequest(namespace=namespace) for _ in range(1000)]
    call(channel, "Collection/CreateTasks", pb.CreateTasksRequest(tasks=items))
    first = pull(channel, namespace)
    taken = [task.id for task in first.wait(15)][:15]
    for task_id in taken:
        first.send(pb.PullAck(reference=pb.TaskReference(queue=namespace, task_id=task_id)))
    request = pb.GetTaskRequest(namespace=namespace, task_id=taken[-1])
    wait_for(
        lambda: pb.Task.FromString(call(channel, "Collection/GetTask", request)).state == "done", "acked"
    )
    first.cancel()
    with ConsumeCall(channel, namespace, credit=1000, auto_ack=True) as second:
        second.wait(985)
        assert not {delivery.task.id for delivery in second.deliveries} & set(taken)


def test_pull_requires_exactly_one_queue(channel: grpc.Channel) -> None:
    for metadata, message in (
        ((), "missing metadata"),
        ((("queue", "a"), ("queue", "b")), "expected one queue in metadata"),
    ):
        with pytest.raises(grpc.RpcError) as rejected:
            list(channel.stream_stream(PULL)(iter(()), metadata=metadata, timeout=HANG_TIMEOUT_S))
        assert rejected.value.code() is grpc.StatusCode.INVALID_ARGUMENT
        assert rejected.value.details() == message


def test_push_get_and_delete(channel: grpc.Channel, namespace: str) -> None:
    push = pb.PushTaskRequest(queue=namespace, payload=b"p", metadata={"a": "b"}, tts_seconds=60)
    created = pb.PushTaskResponse.FromString(call(channel, "Queue/Push", push)).task
    reference = pb.TaskReference(queue=namespace, task_id=created.id)
    got = pb.Task.FromString(call(channel, "Queue/Get", pb.TaskLookup(reference=reference)))
    assert (got.id, got.payload, got.state) == (created.id, b"p", "scheduled")
    call(channel, "Queue/Delete", pb.TaskDeletion(reference=reference))
    with pytest.raises(grpc.RpcError) as missing:
        call(channel, "Queue/Get", pb.TaskLookup(reference=reference))
    assert missing.value.code() is grpc.StatusCode.NOT_FOUND
    call(channel, "Queue/Delete", pb.TaskDeletion(reference=reference))
    with pytest.raises(grpc.RpcError) as malformed:
        call(
            channel,
            "Queue/Get",
            pb.TaskLookup(reference=pb.TaskReference(queue=namespace, task_id="short")),
        )
    assert malformed.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert read_cause(malformed.value) == ("INVALID_FIELD", "reference.task_id")
    assert malformed.value.details().startswith("invalid task id"), "the text of the Go API"


def test_a_task_deleted_before_its_time_is_never_delivered(channel: grpc.Channel, namespace: str) -> None:
    with subscribe(channel, namespace) as stream:
        gone = create(channel, namespace, tts_seconds=3)
        stays = create(channel, namespace, tts_seconds=3)
        reference = pb.TaskReference(queue=namespace, task_id=gone.id)
        call(channel, "Queue/Delete", pb.TaskDeletion(reference=reference))
        was_in_time = time.time_ns() < gone.deliver_at.ToNanoseconds()
        wait_for(lambda: stays.id in [task.id for task in stream.tasks()], "the other task")
        time.sleep(0.3)
        if was_in_time:
            assert len(stream.tasks()) == 1


def test_push_stream_takes_its_queue_from_the_metadata(channel: grpc.Channel, namespace: str) -> None:
    requests = [pb.PushTaskRequest(payload=str(at).encode(), tts_seconds=60) for at in range(10)]
    responses = list(
        channel.stream_stream("/z4.Queue/PushStream")(
            (request.SerializeToString() for request in requests),
            metadata=(("namespace", namespace),),
            timeout=HANG_TIMEOUT_S,
        )
    )
    tasks = [pb.PushTaskStreamResponse.FromString(response) for response in responses]
    assert [item.status for item in tasks] == [0] * 10
    assert [item.task.payload for item in tasks] == [request.payload for request in requests]
    assert {item.task.namespace for item in tasks} == {namespace}


def test_push_stream_errors_use_legacy_field_names(channel: grpc.Channel, namespace: str) -> None:
    too_early = pb.PushTaskRequest(queue=namespace)
    too_early.schedule_time.seconds = -(10**11)
    requests = [pb.PushTaskRequest(), too_early, pb.PushTaskRequest(queue=namespace, tts_seconds=-1)]
    responses = channel.stream_stream("/z4.Queue/PushStream")(
        (request.SerializeToString() for request in requests), timeout=HANG_TIMEOUT_S
    )
    messages = [pb.PushTaskStreamResponse.FromString(response).message for response in responses]
    assert [message.partition(":")[0] for message in messages] == ["queue", "schedule_time", "tts_seconds"]
