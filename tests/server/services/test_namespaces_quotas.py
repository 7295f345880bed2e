"""Tests on real peers that quotas are enforced and that request IDs are scoped to a namespace.

The cluster has an administrator and two users with separate namespaces.
"""

import json
from collections.abc import Iterator
from datetime import timedelta
from itertools import islice
from pathlib import Path

import grpc
import pytest
from google.protobuf.message import Message

from tests.cli.runner import run_cli
from tests.server.services.tenant_peer import TOKENS, connect, post, start_peer
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import PeerProcess
from z4sql.client import AccessDenied, Conflict, InvalidArgument, NewTask, Quota, QuotaExceeded
from z4sql.proto import z4_pb2 as pb

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PeerProcess]:
    with start_peer(tmp_path_factory.mktemp("quotas"), sql=False) as started:
        yield started


def run_z4t(peer: PeerProcess, *arguments: str) -> tuple[int, str]:
    token_file = Path(peer.environment["Z4_ACCESS_FILE"]).with_name("root")
    result = run_cli("z4t", "-t", peer.service_address, "--token-file", token_file, *arguments)
    return result.returncode, result.stdout + result.stderr


def test_tenant_cannot_change_or_evade_the_quota_of_a_pattern(peer: PeerProcess) -> None:
    with connect(peer, "root") as root, connect(peer, "a") as a, connect(peer, "b") as b:
        first = a.create("a_one.1", payload=b"12345678", request_id="first")
        assert root.quotas.set("a_one.*", max_tasks=2) == Quota("a_one.*", 2, None, 1, 10, measuring=False)
        assert root.quotas.set("a_one.*", max_bytes=20).max_tasks == 2
        with pytest.raises(AccessDenied):
            a.quotas.set("a_one.2", max_tasks=1_000)
        with pytest.raises(AccessDenied):
            list(b.quotas.list("a_one.1"))
        with pytest.raises(InvalidArgument):
            root.quotas.set("a_one.*")
        assert not list(b.quotas.list())
        assert [quota.namespace for quota in a.quotas.list("a_one.2")] == ["a_one.*"]

        # The usage of this quota includes the other tenants.
        root.quotas.set("*", max_tasks=1_000_000)
        assert [quota.namespace for quota in root.quotas.list("a_one.2")] == ["*", "a_one.*"]
        assert [quota.namespace for quota in a.quotas.list("a_one.2")] == ["a_one.*"]
        root.quotas.delete("*")

        for name in ("a_one.*", "a_one.2"):
            a.namespaces.set(name, max_attempts=3)
            a.namespaces.delete(name)
        results = a.create_many(
            [NewTask("a_one.2"), NewTask("a_one.3"), NewTask("a_free")], return_exceptions=True
        )
        assert [type(result) for result in results] == [str, QuotaExceeded, str]
        with pytest.raises(QuotaExceeded):
            a.update("a_one.1", first, payload=bytes(100))
        assert a.create("a_one.1", payload=b"12345678", request_id="first") == first

        with a.consume("a_one.1") as deliveries:
            for delivery in islice(deliveries, 1):
                delivery.ack()
        with pytest.raises(QuotaExceeded):
            a.create("a_one.1")
        a.namespaces.delete("a_one.1")
        a.create("a_one.4")


def test_every_create_call_reports_the_quota(peer: PeerProcess) -> None:
    assert run_z4t(peer, "quota", "set", "a_full", "--max-tasks", "0", "--max-bytes", "1KiB")[0] == 0
    task, push = pb.CreateTaskRequest(namespace="a_full"), pb.PushTaskRequest(queue="a_full")
    batch = pb.CreateTasksRequest(tasks=[task])
    metadata = [("authorization", f"Bearer {TOKENS['a']}")]
    with grpc.insecure_channel(peer.service_address) as channel:

        def stream(method: str, request: Message) -> bytes:
            call = channel.stream_stream(f"/z4.{method}")
            response: bytes = next(
                call(iter([request.SerializeToString()]), metadata=metadata, timeout=HANG_TIMEOUT_S)
            )
            return response

        items = [
            pb.TaskStreamResponse.FromString(stream("Collection/CreateTaskStream", task)),
            pb.TaskStreamResponse.FromString(stream("Queue/PushStream", push)),
            *pb.CreateTasksResponse.FromString(stream("Collection/CreateTasksStream", batch)).results,
        ]
    assert [(item.status, item.reason, item.field) for item in items] == [
        (8, "QUOTA_EXCEEDED", "max_tasks")
    ] * 3
    for path, body in (
        ("Collection/CreateTask", {"namespace": "a_full"}),
        ("Queue/Push", {"queue": "a_full"}),
    ):
        status, text = post(peer, "a", f"z4.{path}", body)
        assert status == 429 and "QUOTA_EXCEEDED" in text
    assert run_z4t(peer, "task", "create", "a_full")[0] == 1
    assert json.loads(run_z4t(peer, "quota", "get", "a_full", "-o", "json")[1])["max_bytes"] == 1_024
    assert "a_full" in run_z4t(peer, "quota", "list")[1]
    assert [run_z4t(peer, "quota", verb, "a_full")[0] for verb in ("delete", "delete", "get")] == [0, 3, 3]


def test_schedule_at_the_quota_is_reported_and_catches_up(peer: PeerProcess) -> None:
    with connect(peer, "root") as root, connect(peer, "a") as a:
        root.quotas.set("a_ticks", max_tasks=0)
        a.schedules.set("a_ticks", every=timedelta(seconds=1), overlap="all")
        with pytest.raises(QuotaExceeded):
            a.schedules.run_now("a_ticks")

        def find_alerts(user: str) -> list[str]:
            return [alert["about"] for alert in json.loads(post(peer, user, "v1/overview")[1])["alerts"]]

        wait_for(lambda: "a_ticks" in find_alerts("a"), "the report in the overview")
        assert "a_ticks" not in find_alerts("b")
        displayed = json.loads(run_z4t(peer, "schedule", "get", "a_ticks", "-o", "json")[1])
        assert "max_tasks" in displayed["error"] and displayed["lateness_seconds"] >= 10
        assert peer.log.read_text().count("schedule_failed") == 1
        metrics = dict(line.rsplit(" ", 1) for line in post(peer, "root", "metrics")[1].splitlines())
        assert float(metrics["z4_schedule_lateness_seconds"]) > 0
        root.quotas.delete("a_ticks")
        wait_for(lambda: a.schedules.get("a_ticks").tasks >= 10, "the missed tasks")
        a.namespaces.delete("a_ticks")


def test_tenants_can_use_the_same_request_id_for_keys(peer: PeerProcess) -> None:
    with connect(peer, "a") as a, connect(peer, "b") as b:
        version = a.keys.set("a_key", b"1", request_id="nightly")
        assert b.keys.set("b_key", b"2", request_id="nightly") != version
        assert a.keys.set("a_key", b"1", request_id="nightly") == version
        with pytest.raises(Conflict):
            a.keys.set("a_key", b"3", request_id="nightly")


def test_key_quota_rejects_only_writes_that_enlarge_its_prefix(peer: PeerProcess) -> None:
    with connect(peer, "root") as root, connect(peer, "a") as a, connect(peer, "b") as b:
        a.keys.set("a_kv/1", b"1234")
        quota = root.quotas.set("a_kv/*", max_keys=2, max_key_bytes=20)
        assert (quota.max_tasks, quota.used_keys, quota.used_key_bytes) == (None, 1, 10)
        assert quota in a.quotas.list() and quota in a.quotas.list("a_kv/1") and quota not in b.quotas.list()
        a.keys.renew_lease("a_kv/l", ttl=timedelta(hours=1))
        for field, write in (
            ("max_keys", lambda: a.keys.set("a_kv/2", b"")),
            ("max_keys", lambda: a.keys.renew_lease("a_kv/m", ttl=timedelta(hours=1))),
            ("max_key_bytes", lambda: a.keys.write({"a_kv/1": bytes(9)})),
        ):
            with pytest.raises(QuotaExceeded) as caught:
                write()
            assert caught.value.field == field
        code, output = run_z4t(peer, "quota", "set", "a_kv/*", "--max-key-bytes", "0", "-o", "json")
        assert (code, json.loads(output)["used_keys"]) == (0, 2)
        assert run_z4t(peer, "quota", "get", "a_kv/*")[1].split()[-4:] == ["2", "2", "16", "0"]
        a.keys.write({"a_kv/1": None, "a_kv/2": b"4321"})
        a.keys.renew_lease("a_kv/l", ttl=timedelta(hours=1))
        b.keys.set("b_kv/1", bytes(100))
        with pytest.raises(InvalidArgument) as rejected:
            root.quotas.set("a_kv", max_keys=1)
        assert rejected.value.field == "max_keys"
        root.quotas.delete("a_kv/*")
        assert not list(a.quotas.list("a_kv/*"))


def test_record_quota_rejects_every_way_to_add_a_record(peer: PeerProcess) -> None:
    with connect(peer, "root") as root, connect(peer, "a") as a:
        a.schedules.set("a_rec.1", every=timedelta(days=1))
        assert root.quotas.set("a_rec.*", max_records=2).used_records == 2
        for write in (
            lambda: a.create("a_rec.2"),
            lambda: a.create("a_rec.1", unique_key="k"),
            lambda: a.create("a_rec.1", batch="b"),
            lambda: a.namespaces.set("a_rec.2", max_attempts=1),
            lambda: a.namespaces.set_limit("a_rec.1", "k", max_concurrency=1),
            lambda: a.schedules.set("a_rec.1", name="second", every=timedelta(days=1)),
            lambda: a.schedules.set("a_rec.1", every=timedelta(days=1), payload=bytes(5_000)),
        ):
            with pytest.raises(QuotaExceeded) as caught:
                write()
            assert caught.value.field == "max_records"
        a.create("a_rec.1")
        a.schedules.pause("a_rec.1")
        a.schedules.delete("a_rec.1")
        a.create("a_rec.2")
        root.quotas.delete("a_rec.*")
