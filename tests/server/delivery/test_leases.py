"""Tests for leases, settlements and the distribution of tasks through the Queue service of a real peer."""

import json
import time
from collections.abc import Iterator
from itertools import count, pairwise

import grpc
import pytest

from tests.api_errors import read_cause
from tests.server.delivery.streams import ConsumeCall
from tests.server.rpc.plain_calls import call, create, create_in_batches
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.proto import z4_pb2 as pb

pytestmark = pytest.mark.system

FAILED_PRECONDITION = grpc.StatusCode.FAILED_PRECONDITION.value[0]
_names = count()


@pytest.fixture(scope="module")
def channel(tmp_path_factory: pytest.TempPathFactory) -> Iterator[grpc.Channel]:
    with LocalCluster(tmp_path_factory.mktemp("leases"), free_ports(1), sql=False) as cluster:
        cluster.form()
        with grpc.insecure_channel(cluster.peers[0].service_address) as opened:
            yield opened
        log = cluster.peers[0].log.read_text()
        assert "call_failed" not in log and "background_job_failed" not in log


@pytest.fixture
def namespace() -> str:
    return f"ns{next(_names)}"


def create_many(channel: grpc.Channel, namespace: str, number: int, **fields: object) -> list[str]:
    items = [
        pb.CreateTaskRequest(namespace=namespace, payload=str(at).encode(), **fields)  # type: ignore[arg-type]
        for at in range(number)
    ]
    return create_in_batches(channel, items)


def get(channel: grpc.Channel, namespace: str, task_id: str) -> pb.Task:
    request = pb.GetTaskRequest(namespace=namespace, task_id=task_id)
    return pb.Task.FromString(call(channel, "Collection/GetTask", request))


def configure(channel: grpc.Channel, namespace: str, **settings: object) -> pb.Namespace:
    request = pb.UpdateNamespaceRequest(namespace=namespace, **settings)  # type: ignore[arg-type]
    return pb.Namespace.FromString(call(channel, "Admin/UpdateNamespace", request))


def test_a_task_is_leased_delivered_and_done_when_acknowledged(channel: grpc.Channel, namespace: str) -> None:
    with ConsumeCall(channel, namespace, credit=5, name="worker-1", lease_ms=30_000) as consumer:
        created = create(channel, namespace, payload=b"work", metadata={"k": "v"})
        delivery = consumer.wait(1)[0]
        assert (delivery.task.id, delivery.task.payload) == (created.id, b"work")
        assert delivery.task.state == "leased" and delivery.task.attempts == 1
        assert delivery.task.lease_owner == "worker-1"
        assert consumer.started is not None and consumer.started.consumer == "worker-1"
        assert consumer.ack(delivery.lease_token)[0].status == 0
        stored = get(channel, namespace, created.id)
        assert (stored.state, stored.lease_owner) == ("done", "")
        assert [event.kind for event in stored.events] == ["created", "leased", "acked"]
        assert consumer.ack(delivery.lease_token)[0].status == 0, "a repeated request must succeed"
        assert consumer.nack(delivery.lease_token).status == FAILED_PRECONDITION
        assert get(channel, namespace, created.id) == stored
        assert len(consumer.deliveries) == 1


def test_credit_limits_number_of_deliveries(channel: grpc.Channel, namespace: str) -> None:
    create_many(channel, namespace, 50)
    with ConsumeCall(channel, namespace, credit=7) as consumer:
        consumer.wait(7)
        time.sleep(0.2)
        assert len(consumer.deliveries) == 7
        consumer.credit(3)
        consumer.wait(10)
        time.sleep(0.1)
        assert len(consumer.deliveries) == 10


def test_nacked_task_is_redelivered_after_its_delay(channel: grpc.Channel, namespace: str) -> None:
    create_many(channel, namespace, 2)
    with ConsumeCall(channel, namespace, credit=10) as consumer:
        first, other = consumer.wait(2)
        assert consumer.nack(other.lease_token, error="not today", delay_ms=86_400_000).status == 0
        waiting = get(channel, namespace, other.task.id)
        assert (waiting.state, waiting.last_error) == ("scheduled", "not today")
        before_s = time.time()
        assert consumer.nack(first.lease_token, delay_ms=400).status == 0
        again = consumer.wait(3)[2]
        assert consumer.arrivals_s[2] - before_s >= 0.4
        assert (again.task.id, again.task.attempts) == (first.task.id, 2)
        assert again.lease_token != first.lease_token
        assert consumer.ack(first.lease_token)[0].status == FAILED_PRECONDITION, "a stale token"
        assert consumer.ack(again.lease_token)[0].status == 0


def test_snooze_uses_no_attempt(channel: grpc.Channel, namespace: str) -> None:
    configure(channel, namespace, max_attempts=1, min_backoff_ms=10, max_backoff_ms=10)
    created = create(channel, namespace)
    with ConsumeCall(channel, namespace, credit=10) as consumer:
        for time_, fields in enumerate([{"delay_ms": 300}, {}, {"delay_ms": 0}], start=1):
            delivery = consumer.wait(time_)[-1]
            assert delivery.task.attempts == 1
            settled = consumer.nack(delivery.lease_token, snooze=True, error="no ink", **fields)
            assert settled.status == 0
        assert consumer.arrivals_s[1] - consumer.arrivals_s[0] >= 0.3
        delivery = consumer.wait(4)[-1]
        stored = get(channel, namespace, created.id)
        assert (stored.attempts, stored.last_error) == (1, "")
        assert [event.detail for event in stored.events if event.kind == "snoozed"] == ["no ink"] * 3
        both = consumer.nack(delivery.lease_token, snooze=True, dead=True)
        assert (both.status, both.reason, both.field) == (3, "INVALID_FIELD", "nacks")
        assert consumer.nack(delivery.lease_token).status == 0
        assert get(channel, namespace, created.id).state == "dead"


def test_done_task_stores_result_up_to_size_limit(channel: grpc.Channel, namespace: str) -> None:
    created = create(channel, namespace)
    with ConsumeCall(channel, namespace, credit=1) as consumer:
        token = consumer.wait(1)[0].lease_token
        for size, status in ((65537, 3), (65536, 0), (0, 0)):
            acks = [pb.Ack(lease_token=token, result=b"\xff" * size)]
            consumer.send(pb.ConsumeRequest(acks=acks))
            assert consumer.outcome(token).status == status
    task = get(channel, namespace, created.id)
    assert (task.state, task.result) == ("done", b"\xff" * 65536)


def test_backoff_grows_and_a_task_dies_after_its_last_attempt(channel: grpc.Channel, namespace: str) -> None:
    configure(
        channel, namespace, max_attempts=3, min_backoff_ms=50, max_backoff_ms=10_000, backoff_multiplier=4.0
    )
    created = create(channel, namespace)
    with ConsumeCall(channel, namespace, credit=10) as consumer:
        for attempt in range(1, 4):
            delivery = consumer.wait(attempt)[-1]
            assert delivery.task.attempts == attempt
            assert consumer.nack(delivery.lease_token, error=f"failure {attempt}").status == 0
        gaps = [late - early for early, late in pairwise(consumer.arrivals_s)]
        assert gaps[0] >= 0.05 and gaps[1] >= 0.15
        dead = get(channel, namespace, created.id)
        assert (dead.state, dead.last_error, dead.attempts) == ("dead", "failure 3", 3)
        change = pb.ChangeTaskRequest(namespace=namespace, task_id=created.id)
        change.redrive.SetInParent()
        call(channel, "Collection/ChangeTask", change)
        again = consumer.wait(4)[-1]
        assert (again.task.id, again.task.attempts) == (created.id, 1)


def test_consumer_can_mark_task_dead(channel: grpc.Channel, namespace: str) -> None:
    created = create(channel, namespace)
    with ConsumeCall(channel, namespace, credit=1) as consumer:
        consumer.nack(consumer.wait(1)[0].lease_token, error="poison", dead=True)
        assert get(channel, namespace, created.id).state == "dead"


def test_task_is_redelivered_when_lease_expires(channel: grpc.Channel, namespace: str) -> None:
    create(channel, namespace)
    with ConsumeCall(channel, namespace, credit=10, lease_ms=500) as consumer:
        tasks = [delivery.task for delivery in consumer.wait(4)]
        for previous, task in pairwise(tasks):
            assert task.attempts > previous.attempts
            length_ns = previous.lease_until.ToNanoseconds() - previous.last_retry.ToNanoseconds()
            assert 0 < length_ns <= 500_000_000
            assert task.last_retry.ToNanoseconds() >= previous.lease_until.ToNanoseconds()


def test_extension_counts_from_now_and_defaults_to_the_original_duration(
    channel: grpc.Channel, namespace: str
) -> None:
    created = create(channel, namespace)
    with ConsumeCall(channel, namespace, credit=1, lease_ms=600_000) as worker:
        token = worker.wait(1)[0].lease_token
        for lease_ms, duration_s in ((0, 600), (3_600_000, 3_600)):
            before_s = time.time()
            until = worker.extend(token, lease_ms).lease_until
            assert before_s - 0.1 < until.ToNanoseconds() / 1e9 - duration_s < time.time() + 0.1
            assert get(channel, namespace, created.id).lease_until == until
        assert worker.ack(token)[0].status == 0
        assert get(channel, namespace, created.id).attempts == 1


def test_tasks_are_redelivered_immediately_when_consumer_disconnects(
    channel: grpc.Channel, namespace: str
) -> None:
    ids = create_many(channel, namespace, 1000)
    first = ConsumeCall(channel, namespace, credit=1000, lease_ms=3_600_000)
    first.wait(15)

    acked = [delivery.lease_token for delivery in first.deliveries[:15]]
    first.ack(*acked)
    done = {delivery.task.id for delivery in first.deliveries[:15]}

    first.cancel()
    with ConsumeCall(channel, namespace, credit=1000, auto_ack=True) as second:
        second.wait(985)
        assert {delivery.task.id for delivery in second.deliveries} == set(ids) - done


def test_competing_consumers_share_and_nothing_is_delivered_twice(
    channel: grpc.Channel, namespace: str
) -> None:
    consumers = [ConsumeCall(channel, namespace, credit=20, auto_ack=True) for _ in range(4)]
    wait_for(lambda: all(item.started for item in consumers), "all started")
    ids = create_many(channel, namespace, 2000)
    wait_for(lambda: sum(len(item.deliveries) for item in consumers) >= 2000, "all delivered")
    time.sleep(0.1)
    got = [delivery.task.id for item in consumers for delivery in item.deliveries]
    assert sorted(got) == sorted(ids)
    shares = [len(item.deliveries) for item in consumers]
    assert min(shares) > 100, shares
    for item in consumers:
        item.cancel()


def test_ack_is_rejected_when_token_is_unknown_or_from_another_namespace(
    channel: grpc.Channel, namespace: str
) -> None:
    created = create(channel, namespace)
    with (
        ConsumeCall(channel, namespace, credit=1) as consumer,
        ConsumeCall(channel, f"{namespace}-other", credit=1) as outsider,
    ):
        token = consumer.wait(1)[0].lease_token
        wrong = [token, 0, 1, token + 1, (1 << 64) - 1]
        assert [item.status for item in outsider.ack(*wrong)] == [FAILED_PRECONDITION] * len(wrong)
        assert get(channel, namespace, created.id).state == "leased"
        assert consumer.ack(token)[0].status == 0


def test_drain_stops_deliveries_but_accepts_settlements(channel: grpc.Channel, namespace: str) -> None:
    with ConsumeCall(channel, namespace, credit=10) as consumer:
        create(channel, namespace)
        token = consumer.wait(1)[0].lease_token
        consumer.send(pb.ConsumeRequest(drain=True))
        consumer.extend(token)
        create(channel, namespace)
        time.sleep(0.2)
        assert len(consumer.deliveries) == 1
        assert consumer.ack(token)[0].status == 0
        consumer.half_close()
        assert consumer.ended.wait(60) and consumer.error is None


def test_pause_stops_delivery_until_resumed_or_expired(channel: grpc.Channel, namespace: str) -> None:
    assert configure(channel, namespace, paused=True).paused
    create(channel, namespace)
    with ConsumeCall(channel, namespace, credit=10) as consumer:
        time.sleep(0.3)
        assert not consumer.deliveries
        configure(channel, namespace, paused=False)
        consumer.wait(1)
        until = pb.UpdateNamespaceRequest(namespace=namespace)
        until_s = time.time() + 0.7
        until.paused_until.FromNanoseconds(int(until_s * 1e9))
        call(channel, "Admin/UpdateNamespace", until)
        create(channel, namespace)
        consumer.wait(2)
        assert consumer.arrivals_s[1] >= until_s
        paused = configure(channel, namespace, paused=True)
        assert paused.paused and not paused.HasField("paused_until")


def test_immediate_tasks_are_all_delivered_in_order(channel: grpc.Channel, namespace: str) -> None:
    with ConsumeCall(channel, namespace, credit=1000) as consumer:
        ids = []
        for _ in range(200):
            ids.append(create(channel, namespace).id)
            time.sleep(0.002)
        assert [delivery.task.id for delivery in consumer.wait(200)] == ids


def test_no_task_is_early(channel: grpc.Channel, namespace: str) -> None:
    with ConsumeCall(channel, namespace, credit=1000) as consumer:
        base_ns = time.time_ns()
        items = []
        for at in range(300):
            request = pb.CreateTaskRequest(namespace=namespace)
            request.deliver_at.FromNanoseconds(base_ns + 200_000_000 + at * 3_777_777)
            items.append(request)
        call(channel, "Collection/CreateTasks", pb.CreateTasksRequest(tasks=items))
        consumer.wait(300)
        for arrival_s, delivery in zip(consumer.arrivals_s, consumer.deliveries, strict=True):
            assert arrival_s >= delivery.task.deliver_at.ToNanoseconds() / 1e9


def test_overdue_tasks_are_delivered_regardless_of_age(channel: grpc.Channel, namespace: str) -> None:
    with ConsumeCall(channel, namespace, credit=100) as consumer:
        first = create(channel, namespace).id
        consumer.wait(1)
        old = []
        for age_s in (90, 86_400, 40 * 365 * 86_400, 1):
            request = pb.CreateTaskRequest(namespace=namespace)
            request.deliver_at.FromSeconds(int(time.time()) - age_s)
            response = call(channel, "Collection/CreateTask", request)
            old.append(pb.CreateTaskResponse.FromString(response).task.id)
        consumer.wait(5)
        assert {delivery.task.id for delivery in consumer.deliveries} == {first, *old}


def test_a_canceled_lease_cannot_be_acknowledged(channel: grpc.Channel, namespace: str) -> None:
    created = create(channel, namespace)
    with ConsumeCall(channel, namespace, credit=1) as consumer:
        token = consumer.wait(1)[0].lease_token
        change = pb.ChangeTaskRequest(namespace=namespace, task_id=created.id)
        change.cancel.SetInParent()
        response = call(channel, "Collection/ChangeTask", change)
        assert pb.ChangeTaskResponse.FromString(response).task.state == "canceled"
        assert consumer.ack(token)[0].status == FAILED_PRECONDITION
        assert get(channel, namespace, created.id).state == "canceled"


def test_expired_tasks_are_not_delivered(channel: grpc.Channel, namespace: str) -> None:
    request = pb.CreateTaskRequest(namespace=namespace)
    request.expire_at.FromNanoseconds(time.time_ns() + 300_000_000)
    task = pb.CreateTaskResponse.FromString(call(channel, "Collection/CreateTask", request)).task
    wait_for(lambda: get(channel, namespace, task.id).state == "expired", "expired without a consumer")
    with ConsumeCall(channel, namespace, credit=1) as consumer:
        time.sleep(0.2)
        assert not consumer.deliveries


def test_finished_tasks_are_deleted_after_retention_period(channel: grpc.Channel, namespace: str) -> None:
    configure(channel, namespace, retention_seconds=0)
    ids = create_many(channel, namespace, 50)
    with ConsumeCall(channel, namespace, credit=100, auto_ack=True) as consumer:
        consumer.wait(50)

        def deleted() -> bool:
            page = pb.ListTasksResponse.FromString(
                call(channel, "Collection/ListTasks", pb.ListTasksRequest(namespace=namespace))
            )
            return not page.tasks

        wait_for(deleted, f"{len(ids)} tasks are forgotten")


def test_a_message_settles_a_bounded_number_of_leases(channel: grpc.Channel, namespace: str) -> None:
    with ConsumeCall(channel, namespace, credit=1) as consumer:
        consumer.send(pb.ConsumeRequest(acks=[pb.Ack(lease_token=token) for token in range(1, 10_001)]))
        assert consumer.outcome(10_000).status == FAILED_PRECONDITION
        consumer.send(pb.ConsumeRequest(acks=[pb.Ack(lease_token=1)] * 10_001))
        assert consumer.ended.wait(60) and consumer.error is not None
        assert consumer.error.code() is grpc.StatusCode.INVALID_ARGUMENT
        assert read_cause(consumer.error) == ("INVALID_FIELD", "acks")


def lease(channel: grpc.Channel, *namespaces: str, **fields: object) -> list[pb.Delivery]:
    """Lease tasks, and wait for them by default. The shortest wait can end during a slow commit."""
    fields.setdefault("wait_ms", 30_000)
    request = pb.LeaseRequest(namespaces=namespaces, **fields)  # type: ignore[arg-type]
    return list(pb.LeaseResponse.FromString(call(channel, "Queue/Lease", request)).deliveries)


def settle(channel: grpc.Channel, *namespaces: str, **fields: object) -> dict[int, pb.Settlement]:
    request = pb.SettleRequest(namespaces=namespaces, **fields)  # type: ignore[arg-type]
    response = pb.SettleResponse.FromString(call(channel, "Queue/Settle", request))
    return {settled.lease_token: settled for settled in response.settled}


def test_worker_can_lease_and_settle_with_unary_calls(channel: grpc.Channel, namespace: str) -> None:
    ids = create_many(channel, namespace, 5)
    done, rejected = lease(channel, namespace, max_tasks=2, consumer="plain", lease_ms=60_000)
    (retained,) = lease(channel, namespace, lease_ms=60_000)
    brief, lost = lease(channel, namespace, max_tasks=10, lease_ms=1_500)
    assert [item.task.id for item in (done, rejected, retained, brief, lost)] == ids
    assert (done.task.payload, done.task.lease_owner) == (b"0", "plain")
    settled = settle(
        channel,
        namespace,
        acks=[pb.Ack(lease_token=done.lease_token, result=b"kept")],
        nacks=[pb.Nack(lease_token=rejected.lease_token, dead=True, error="poison")],
        extensions=[pb.Extension(lease_token=retained.lease_token, lease_ms=600_000)],
    )
    assert [settled[item.lease_token].status for item in (done, rejected, retained)] == [0, 0, 0]
    assert settled[retained.lease_token].lease_until.seconds > retained.task.lease_until.seconds + 30
    again = [lease(channel, namespace, wait_ms=30_000)[0] for _ in range(2)]
    assert sorted(item.task.id for item in again) == sorted([brief.task.id, lost.task.id])
    assert {item.task.attempts for item in again} == {1}, "tasks that were lost together use no attempt"
    assert lease(channel, namespace, wait_ms=10) == []
    late = settle(channel, namespace, acks=[pb.Ack(lease_token=brief.lease_token)])
    assert late[brief.lease_token].status == FAILED_PRECONDITION
    foreign = settle(channel, "another", acks=[pb.Ack(lease_token=retained.lease_token)])
    assert foreign[retained.lease_token].status == FAILED_PRECONDITION
    states = [get(channel, namespace, task_id).state for task_id in ids]
    assert states == ["done", "dead", "leased", "leased", "leased"]
    assert (
        settle(channel, namespace, acks=[pb.Ack(lease_token=done.lease_token)])[done.lease_token].status == 0
    )


def test_unary_caller_is_listed_as_consumer_while_it_holds_leases(
    channel: grpc.Channel, namespace: str
) -> None:
    def consumers() -> list[tuple[str, int, int]]:
        request = pb.GetRowsRequest(table="consumers", namespace=namespace)
        rows = json.loads(pb.GetRowsResponse.FromString(call(channel, "Admin/GetRows", request)).rows)
        return [(row["name"], row["leases"], row["credit"]) for row in rows]

    create_many(channel, namespace, 4)
    sessions = ({}, {"session": b"a" * 16, "session_call": 1})
    for fields in sessions:
        first, second = lease(channel, namespace, consumer="caller", max_tasks=2, **fields)
        assert consumers() == [("caller", 2, 0)]
        settle(channel, namespace, acks=[pb.Ack(lease_token=first.lease_token)])
        assert consumers() == [("caller", 1, 0)]
        if fields:
            again = {**fields, "session_call": 2, "held": [second.lease_token]}
            assert lease(channel, namespace, consumer="caller", wait_ms=0, **again) == []
            assert consumers() == [("caller", 1, 0)]
        settle(channel, namespace, nacks=[pb.Nack(lease_token=second.lease_token, dead=True)])
        assert consumers() == []


def test_lease_call_waits_for_first_due_task(channel: grpc.Channel, namespace: str) -> None:
    create(channel, namespace, tts_seconds=3_600)
    assert lease(channel, namespace, wait_ms=0) == []
    created = create(channel, namespace, tts_ms=2_000)
    create(channel, namespace, tts_seconds=55)  # A call that used its whole wait would lease this task too.
    (delivery,) = lease(channel, namespace, "beside it", max_tasks=5, wait_ms=60_000)
    assert delivery.task.id == created.id
    assert time.time_ns() >= created.deliver_at.ToNanoseconds()


def test_lease_calls_draw_from_all_requested_namespaces(channel: grpc.Channel, namespace: str) -> None:
    names = [f"{namespace} {suffix}" for suffix in "ab"]
    for name in names:
        create_many(channel, name, 20)
    taken = [lease(channel, *names)[0].task.namespace for _ in range(20)]
    assert set(taken) == set(names)
    (by_pattern,) = lease(channel, f"{namespace} *")
    assert by_pattern.task.namespace in names
    token = by_pattern.lease_token
    assert settle(channel, f"{namespace} *", acks=[pb.Ack(lease_token=token)])[token].status == 0


def test_delivery_in_lost_response_is_returned_by_next_lease_call(
    channel: grpc.Channel, namespace: str
) -> None:
    create_many(channel, namespace, 2)
    session = b"s" * 16
    (held,) = lease(channel, namespace, session=session, session_call=1)
    (lost,) = lease(channel, namespace, session=session, session_call=2, held=[held.lease_token])
    (again,) = lease(
        channel,
        namespace,
        session=session,
        session_call=3,
        held=[held.lease_token],
        max_tasks=5,
        wait_ms=30_000,
    )
    assert (again.task.id, again.task.attempts) == (lost.task.id, 1)
    assert get(channel, namespace, held.task.id).state == "leased"
    with pytest.raises(grpc.RpcError) as rejected:
        lease(channel, namespace, session=session, session_call=3)
    assert rejected.value.code() is grpc.StatusCode.ABORTED


@pytest.mark.parametrize(
    ("method", "request_message", "named"),
    [
        ("Lease", pb.LeaseRequest(), "namespaces"),
        ("Lease", pb.LeaseRequest(namespaces=["a"], lease_ms=1), "lease_ms"),
        ("Lease", pb.LeaseRequest(namespaces=["a"], wait_ms=60_001), "wait_ms"),
        ("Lease", pb.LeaseRequest(namespaces=["a"], max_tasks=1_001), "max_tasks"),
        ("Lease", pb.LeaseRequest(namespaces=["a"], session=b"short"), "session"),
        ("Lease", pb.LeaseRequest(namespaces=["a"], session=b"s" * 16), "session_call"),
        ("Settle", pb.SettleRequest(), "namespaces"),
        ("Settle", pb.SettleRequest(namespaces=["a"], acks=[pb.Ack(lease_token=1)] * 10_001), "acks"),
    ],
)
def test_invalid_lease_or_settle_request_reports_its_field(
    channel: grpc.Channel, method: str, request_message: pb.LeaseRequest | pb.SettleRequest, named: str
) -> None:
    with pytest.raises(grpc.RpcError) as rejected:
        call(channel, f"Queue/{method}", request_message)
    assert rejected.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert read_cause(rejected.value) == ("INVALID_FIELD", named)


@pytest.mark.parametrize(
    ("request_message", "named"),
    [
        (pb.ConsumeRequest(credit=1), "start"),
        (pb.ConsumeRequest(start=pb.ConsumeStart()), "start.namespaces"),
        (pb.ConsumeRequest(start=pb.ConsumeStart(namespaces=["a\0b"])), "start.namespaces"),
        (pb.ConsumeRequest(start=pb.ConsumeStart(namespaces=["a"], lease_ms=1)), "start.lease_ms"),
        (pb.ConsumeRequest(start=pb.ConsumeStart(namespaces=["a"], consumer="x" * 256)), "start.consumer"),
    ],
)
def test_invalid_consume_start_reports_its_field(
    channel: grpc.Channel, request_message: pb.ConsumeRequest, named: str
) -> None:
    consume = channel.stream_stream("/z4.Queue/Consume")
    with pytest.raises(grpc.RpcError) as rejected:
        list(consume(iter([request_message.SerializeToString()]), timeout=HANG_TIMEOUT_S))
    assert rejected.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert read_cause(rejected.value) == ("INVALID_FIELD", named)
