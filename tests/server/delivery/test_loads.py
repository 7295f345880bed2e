"""Tests for delivery under load on real peers: bursts, slow consumers and the resulting metrics."""

import contextlib
import time
from datetime import UTC, datetime

import grpc
import pymysql
import pytest

from tests.clusters import three_sql_peers  # noqa: F401
from tests.metrics import read_metrics, sample_metrics
from tests.server.delivery.streams import ConsumeCall, StuckConsumer
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster
from z4sql.client import Client, NewTask
from z4sql.proto import z4_pb2 as pb

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.real_follower_delay]


def create_many(channel: grpc.Channel, items: list[pb.CreateTaskRequest]) -> None:
    method = channel.unary_unary("/z4.Collection/CreateTasks")
    step = 25 if len(items[0].payload) > 10_000 else 1_000
    for at in range(0, len(items), step):
        method(pb.CreateTasksRequest(tasks=items[at : at + step]).SerializeToString(), timeout=HANG_TIMEOUT_S)


@pytest.mark.parametrize("number", [10_000, pytest.param(100_000, marks=pytest.mark.scenario)])
def test_burst_of_due_tasks_is_delivered_once_and_not_early(cluster: LocalCluster, number: int) -> None:
    """Many tasks that become due at the same time are each delivered once, and none is early.

    `test_tenant_delays.py` bounds the work of one loop iteration during a burst.
    """
    namespace = f"flood-{number}"
    with grpc.insecure_channel(cluster.peers[0].service_address) as channel:
        request = pb.CreateTaskRequest(namespace=namespace, payload=b"x" * 100)
        due_ns = time.time_ns() + 1_000_000_000 + number * 100_000
        request.deliver_at.FromNanoseconds(due_ns)
        create_many(channel, [request] * number)
        consumers = [ConsumeCall(channel, namespace, credit=1_000, auto_ack=True) for _ in range(2)]
        wait_for(lambda: sum(len(item.deliveries) for item in consumers) >= number, "all deliveries")
        got = [item.task.id for consumer in consumers for item in consumer.deliveries]
        assert len(set(got)) == len(got) == number
        assert min(arrival for consumer in consumers for arrival in consumer.arrivals_s) >= due_ns / 1e9
        for consumer in consumers:
            consumer.cancel()
    samples = [sample_metrics(peer.ports.metrics) for peer in cluster.peers]
    assert any(sample["z4_raft_leader_max_contact_gap_seconds"] > 0 for sample in samples)
    assert all("z4_raft_missed_heartbeats_total" in sample for sample in samples)


def test_equal_batches_through_a_follower_are_each_created(cluster: LocalCluster) -> None:
    request = pb.CreateTaskRequest(namespace="equal")
    request.deliver_at.FromSeconds(4_000_000_000)
    batch = pb.CreateTasksRequest(tasks=[request] * 10).SerializeToString()
    with contextlib.ExitStack() as stack:
        channels = [
            stack.enter_context(grpc.insecure_channel(peer.service_address)) for peer in cluster.peers
        ]
        methods = [channel.unary_unary("/z4.Collection/CreateTasks") for channel in channels]
        calls = [methods[number % 3].future(batch, timeout=HANG_TIMEOUT_S) for number in range(150)]
        results = [
            item for call in calls for item in pb.CreateTasksResponse.FromString(call.result()).results
        ]
    assert not any(item.status for item in results)
    assert len({item.task_id for item in results}) == len(results) == 1_500


def test_stalled_consumer_does_not_block_others(cluster: LocalCluster) -> None:
    namespace, number, lease_ms = "slow", 200, 6_000
    with (
        grpc.insecure_channel(cluster.peers[0].service_address) as stuck_channel,
        grpc.insecure_channel(cluster.peers[0].service_address) as channel,
    ):
        create_many(channel, [pb.CreateTaskRequest(namespace=namespace, payload=b"x" * 200_000)] * number)
        expires_s = time.monotonic() + lease_ms / 1_000
        stuck = StuckConsumer(stuck_channel, namespace, credit=150, lease_ms=lease_ms)
        held = f'z4_tasks{{state="leased",task_namespace="{namespace}"}}'
        wait_for(
            lambda: (
                read_metrics(cluster.peers[0].ports.metrics).get(held, 0) >= 150
                or time.monotonic() > expires_s
            ),
            "the consumer has used its credit, or its leases may have expired",
        )
        with ConsumeCall(channel, namespace, credit=20, auto_ack=True) as consumer:
            consumer.wait(50)
            other = ConsumeCall(channel, "beside-slow", credit=1)
            create_many(channel, [pb.CreateTaskRequest(namespace="beside-slow")])
            other.wait(1)
            other.cancel()
            # The stalled consumer's tasks are redelivered when its leases expire.
            consumer.wait(number)
            assert len({item.task.id for item in consumer.deliveries}) == number
        stuck.cancel()


def test_metrics_count_events_under_current_and_legacy_names(
    cluster: LocalCluster,
) -> None:
    peer = wait_for(
        lambda: next(
            (item for item in cluster.peers if read_metrics(item.ports.metrics)["z4_is_leader"]), None
        ),
        "a leader",
    )
    namespace = "counted"
    before = sample_metrics(peer.ports.metrics)
    with (
        grpc.insecure_channel(peer.service_address) as channel,
        ConsumeCall(channel, namespace, credit=100, auto_ack=True) as consumer,
    ):
        for _ in range(10):
            channel.unary_unary("/z4.Collection/CreateTask")(
                pb.CreateTaskRequest(namespace=namespace).SerializeToString(), timeout=HANG_TIMEOUT_S
            )
        consumer.wait(10)
        wait_for(
            lambda: read_metrics(peer.ports.metrics)["z4_consumer_credits"] == 100,
            "the remaining deliveries",
        )
        key = f'z4_removed_task_total{{method="ack",task_namespace="{namespace}"}}'
        wait_for(lambda: read_metrics(peer.ports.metrics).get(key) == 10, "ten acks")
        after = sample_metrics(peer.ports.metrics)
    synced = "z4_raft_log_fsync_duration_seconds_count"
    assert after[synced] > before[synced] > 0
    labels = f'{{method="CreateTask",namespace="{namespace}"}}'
    assert after["create_task_request_total" + labels] == after["z4_create_task_request_total" + labels] == 10
    assert after[f'z4_pushed_task_total{{method="CreateTask",task_namespace="{namespace}"}}'] == 10
    assert after[f'z4_pulled_task_total{{method="Consume",task_namespace="{namespace}"}}'] == 10
    assert after[f'streamed_task_total{{method="Consume",namespace="{namespace}"}}'] == 10
    count = "z4_task_lateness_seconds_count"
    assert after[count] - before[count] == 10
    assert after["z4_is_leader"] == 1
    assert after['grpc_server_handled_total{code="OK",method="/z4.Collection/CreateTask"}'] >= 10
    done = f'z4_tasks{{state="done",task_namespace="{namespace}"}}'
    wait_for(lambda: read_metrics(peer.ports.metrics).get(done) == 10, "the leader counts ten that are done")
    assert f'z4_oldest_due_age_seconds{{task_namespace="{namespace}"}}' in read_metrics(peer.ports.metrics)
    took = "z4_ack_latency_seconds_count"
    # The count may include earlier acks that are only reported now.
    wait_for(
        lambda: read_metrics(peer.ports.metrics)[took] - before[took] >= 10, "ten acknowledgements are timed"
    )
    handled = 'grpc_server_handling_seconds_count{method="/z4.Collection/CreateTask"}'
    assert after[handled] - before.get(handled, 0) == 10
    assert after["z4_raft_leader_changes_total"] >= 1
    assert min(after[name] for name in after if name.startswith("z4_disk_free_bytes")) > 0
    assert after["z4_state_background_errors"] == 0
    # No Raft snapshot was needed in this test.
    assert after["z4_raft_snapshot_duration_seconds_count"] >= 0
    assert after["z4_state_bytes"] > 0 and after["last_db_gc"] == after["z4_last_db_gc"] >= 0
    for name in ("received_log_count", "applied_log_count", "last_fsm_snapshot"):
        assert after[name] == after["z4_" + name] > 0
    # The SQL process's copy was created from a snapshot.
    assert 0 <= time.time() - after["last_fsm_snapshot"] < 3600


def test_metrics_count_sql_connections_statements_and_rows(cluster: LocalCluster) -> None:
    peer = cluster.peers[1]
    cluster.wait_sql(peer)
    before = sample_metrics(peer.ports.metrics, sql=True)
    with Client([peer.service_address]) as client:
        client.create_many(NewTask("read", deliver_at=datetime(2099, 1, 1, tzinfo=UTC)) for _ in range(3))
    connection = pymysql.connect(host="127.0.0.1", port=peer.ports.sql, user="root", database="z4")
    with connection, connection.cursor() as cursor:
        cursor.execute("SELECT 1")
        cursor.execute("SELECT id FROM tasks WHERE namespace = 'read' AND deliver_at >= '2022-01-01'")
        assert len(cursor.fetchall()) == 3
        with pytest.raises(pymysql.err.OperationalError):
            cursor.execute("SELECT * FROM tasks")
        with pytest.raises(pymysql.err.OperationalError):
            cursor.execute("DELETE FROM tasks")
        # The server counts a statement after it has responded, and before it reads the next command.
        connection.ping(reconnect=False)
        after = sample_metrics(peer.ports.metrics, sql=True)
        assert after["z4_sql_connections"] >= 1

        def grown(name: str) -> float:
            return after.get(name, 0) - before.get(name, 0)

        assert grown('z4_sql_statements_total{outcome="refused",verb="select"}') == 1
        assert grown('z4_sql_statements_total{outcome="refused",verb="other"}') == 1
        assert grown('z4_sql_statements_total{outcome="ok",verb="select"}') >= 1
        assert grown("z4_sql_scanned_rows_total") == 3
        assert grown("z4_sql_rows_total") >= 4 and grown("z4_sql_statement_duration_seconds_count") >= 3
    wait_for(lambda: read_metrics(peer.ports.metrics)["z4_sql_connections"] == 0, "it is gone")
