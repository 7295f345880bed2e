"""Tests for the HTTP endpoints of a peer's service port and metrics port."""

import gzip
import json
import re
import select
import socket
import subprocess
import time
from base64 import b64decode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest
from google.rpc.error_details_pb2 import BadRequest, ErrorInfo

from raftcore.cluster.bus import Bus
from raftcore.cluster.registry import Registry
from raftcore.core.errors import ReadFailed
from raftcore.host.config import HostConfig
from raftcore.host.host import Host
from raftcore.replica import ReplicaStatus
from tests.server.rpc.plain_calls import call
from tests.server.web.http_requests import send_http
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.access.users import new_token, token_hash
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.proto import z4_pb2 as pb
from z4sql.server.cluster.peer_state import PeerState
from z4sql.server.cluster.shards import NAMES, REGISTRY
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.health import Health

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.real_timers("election")]

CREATE = "/z4.Collection/CreateTask"
READER, PRODUCER, PARTIAL = (new_token() for _ in range(3))


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PeerProcess]:
    with LocalCluster(tmp_path_factory.mktemp("http"), free_ports(1)) as cluster:
        cluster.peers[0].environment["Z4_HTTP_ORIGINS"] = "https://tools.example"
        cluster.form()
        yield cluster.peers[0]


@pytest.fixture(scope="module")
def port(peer: PeerProcess) -> int:
    return peer.ports.service


def test_task_created_with_json_is_readable_with_grpc(peer: PeerProcess) -> None:
    request = {"namespace": "json", "payload_text": "größer", "metadata": {"k": "v"}, "ttsSeconds": "60"}
    response = send_http(peer.ports.service, CREATE, request)
    assert (response.status, response.headers["content-type"]) == (200, "application/json")
    created = response.content["task"]
    assert isinstance(created, dict)
    with grpc.insecure_channel(peer.service_address) as channel:
        data = call(channel, "Collection/GetTask", pb.GetTaskRequest(namespace="json", task_id=created["id"]))
    task = pb.Task.FromString(data)
    assert (task.payload.decode(), dict(task.metadata)) == ("größer", {"k": "v"})
    assert task.deliver_at.ToJsonString() == created["deliverAt"]


def test_change_with_empty_selection_is_rejected(port: int) -> None:
    assert send_http(port, CREATE, {"namespace": "selected"}).status == 200
    purge = {"namespace": "selected", "change": "purge"}
    empty: dict[str, object]
    for empty in ({"task_ids": []}, {"task_ids": None}, {"states": []}, {"to": None}):
        response = send_http(port, "/z4.Collection/ChangeTasks", purge | empty)
        assert (response.status, [response.content["field"]]) == (400, list(empty))
    assert send_http(port, "/z4.Collection/ChangeTasks", purge).status == 400
    assert (
        send_http(port, "/z4.Collection/ChangeTasks", purge | {"all_tasks": True}).content["changed"] == "1"
    )


def test_json_error_includes_code_reason_field_and_grpc_details(port: int) -> None:
    response = send_http(port, CREATE, {"namespace": "x" * 256})
    error = response.content
    assert (response.status, error["code"], error["reason"]) == (400, "invalid_argument", "INVALID_FIELD")
    assert error["field"] == "namespace"
    assert str(error["message"]).startswith("namespace: ")
    info, bad = ErrorInfo(), BadRequest()
    details = error["details"]
    assert isinstance(details, list)
    for detail, message in zip(details, (info, bad), strict=True):
        assert detail["type"] == message.DESCRIPTOR.full_name
        message.ParseFromString(b64decode(detail["value"] + "=="))
    assert (info.reason, bad.field_violations[0].field) == ("INVALID_FIELD", "namespace")


@pytest.mark.parametrize(
    ("path", "status", "code"),
    [
        ("/z4.Collection/GetTask", 404, "not_found"),
        ("/z4.Collection/CreateTas", 404, "unimplemented"),
        ("/z4.Collection/CreateTask/", 404, "unimplemented"),
        ("/z4.Collection", 404, "unimplemented"),
        ("/z4.Nothing/CreateTask", 404, "unimplemented"),
        ("/z4.Queue/Consume", 501, "unimplemented"),
        ("/z4.Admin/AddClusterMember", 400, "invalid_argument"),
    ],
)
def test_http_status_matches_error_code(port: int, path: str, status: int, code: str) -> None:
    body = {"namespace": "json", "task_id": "0" * 26} if path.endswith("GetTask") else {}
    response = send_http(port, path, body)
    assert (response.status, response.content["code"]) == (status, code)


@pytest.mark.parametrize(
    "content_type",
    [
        "",
        "text/plain",
        "application/x-www-form-urlencoded",
        "application/connect+proto",
        "application/json; charset=latin1",
    ],
)
def test_non_json_content_type_is_rejected_to_prevent_csrf(port: int, content_type: str) -> None:
    response = send_http(port, CREATE, b'{"namespace": "json"}', {"content-type": content_type})
    assert (response.status, response.headers["accept-post"]) == (415, "application/json, application/proto")
    assert (
        send_http(
            port, CREATE, b'{"namespace": "json"}', {"content-type": "Application/JSON; charset=utf-8"}
        ).status
        == 200
    )


def test_queue_header_must_be_ascii(port: int) -> None:
    """A queue header with non-ASCII characters is rejected.

    These headers are forwarded to the leader as gRPC metadata, which allows only ASCII.
    """
    assert send_http(port, "/z4.Queue/Push", {}, {"queue": "plain"}).status == 200
    response = send_http(port, "/z4.Queue/Push", {}, {"queue": "gr\xf6\xdfer"})
    assert (response.status, response.content["field"]) == (400, "queue")


@pytest.mark.parametrize(
    ("method", "request_", "field"),
    [
        ("Get", {}, "reference.queue"),
        ("Get", {"reference": {"queue": "json", "task_id": "none"}}, "reference.task_id"),
        ("Delete", {}, "reference.queue"),
        ("Push", {}, "queue"),
        ("Push", {"queue": "json", "schedule_time": "0001-01-01T00:00:00Z"}, "schedule_time"),
    ],
)
def test_errors_use_field_names_of_legacy_request(
    port: int, method: str, request_: dict[str, object], field: str
) -> None:
    response = send_http(port, f"/z4.Queue/{method}", request_)
    assert (response.status, response.content["field"]) == (400, field)
    assert field == "reference.task_id" or str(response.content["message"]).startswith(f"{field}: ")


def test_absolute_form_request_target_is_supported(port: int) -> None:
    """A request may have a full URL as its target, whose host then overrides the Host header (RFC 9112
    §3.2.2).
    """
    assert send_http(port, "http://localhost/livez").text == "ok\n"
    assert send_http(port, "HTTP://localhost:1/z4.Queue/Push?x=1", {"queue": "json"}).status == 200
    assert (
        send_http(port, "http://elsewhere.example/v1/overview", headers={"host": "localhost"}).status == 421
    )
    assert send_http(port, "ftp://localhost/livez").status == 400


def test_grpc_over_http_1_is_rejected(port: int) -> None:
    assert send_http(port, CREATE, b"\0\0\0\0\0", {"content-type": "application/grpc"}).status == 415


def test_request_size_limit_applies_to_plain_and_compressed_bodies(port: int) -> None:
    payload = "x" * (1 << 20)
    assert send_http(port, CREATE, {"namespace": "json", "payload_text": payload}).status == 200
    packed = gzip.compress(json.dumps({"namespace": "json", "payload_text": payload}).encode())
    assert send_http(port, CREATE, packed, {"content-encoding": "gzip"}).status == 200
    chunks = iter([b'{"namespace":', b'"json"', b"}"])
    assert send_http(port, CREATE, chunks).status == 200
    rejected = [
        send_http(port, CREATE, gzip.compress(b" " * (17 << 20)), {"content-encoding": "gzip"}),
        send_http(port, CREATE, gzip.compress(b"{}")[:-4], {"content-encoding": "gzip"}),
        send_http(port, CREATE, b"{}", {"content-encoding": "br"}),
    ]
    assert [response.status for response in rejected] == [413, 400, 501]
    with socket.create_connection(("127.0.0.1", port), timeout=HANG_TIMEOUT_S) as connection:
        head = f"POST {CREATE} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n"
        connection.sendall(f"{head}content-length: {17 << 20}\r\nexpect: 100-continue\r\n\r\n".encode())
        assert connection.recv(100).startswith(b"HTTP/1.1 413 ")


def test_chunked_body_is_rejected_at_size_limit(port: int) -> None:
    with socket.create_connection(("127.0.0.1", port), timeout=HANG_TIMEOUT_S) as connection:
        head = f"POST {CREATE} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n"
        connection.sendall(f"{head}transfer-encoding: chunked\r\n\r\n".encode())
        chunk = b"100000\r\n" + b" " * (1 << 20) + b"\r\n"
        try:
            for _ in range(40):
                connection.sendall(chunk)
        except OSError:
            pass
        assert connection.recv(100).startswith(b"HTTP/1.1 413 ")


def test_total_memory_of_request_bodies_is_bounded(port: int) -> None:
    head = f"POST {CREATE} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n"
    part = b" " * (15 << 20)
    with ExitStack() as stack, ThreadPoolExecutor(5) as pool:
        senders = [
            stack.enter_context(socket.create_connection(("127.0.0.1", port), timeout=HANG_TIMEOUT_S))
            for _ in range(5)
        ]
        for sender in senders:
            sender.sendall(f"{head}content-length: {16 << 20}\r\n\r\n".encode())
            pool.submit(sender.sendall, part)
        responded, _, _ = select.select(senders, (), (), 20)
        assert responded and responded[0].recv(100).startswith(b"HTTP/1.1 429 ")
        assert send_http(port, CREATE, {"namespace": "json"}).status == 200, (
            "a small request must still be accepted"
        )
    wait_for(
        lambda: send_http(port, CREATE, {"namespace": "json", "payload_text": "x" * (1 << 20)}).status == 200,
        "free capacity",
    )


def test_largest_batch_has_a_result_for_each_task(port: int) -> None:
    tasks = [{"namespace": "batch", "metadata": {"n": str(n)}, "tts_seconds": 3600} for n in range(1_000)]
    body = json.dumps({"tasks": tasks}).encode()
    results = send_http(port, "/z4.Collection/CreateTasks", body).content["results"]
    assert isinstance(results, list)
    assert len({item["taskId"] for item in results}) == 1_000


def test_timeout_header_interrupts_waiting_call(port: int) -> None:
    late = {"connect-timeout-ms": "200"}
    response = send_http(port, "/z4.Admin/CheckState", {"applied_index": "999999999"}, late)
    assert response.status in (503, 504)
    # A call that ignored the header would wait until this task is due.
    send_http(port, CREATE, {"namespace": "interrupted", "tts_seconds": 55})
    response = send_http(port, "/z4.Queue/Lease", {"namespaces": ["interrupted"], "wait_ms": 60_000}, late)
    assert response.status in (200, 504)
    assert not response.content.get("deliveries")
    wrong = send_http(port, CREATE, {"namespace": "json"}, {"connect-timeout-ms": "soon"})
    assert (wrong.status, wrong.content["field"]) == (400, "connect-timeout-ms")


def test_only_known_paths_and_methods_are_served(port: int) -> None:
    assert (send_http(port, "/livez").status, send_http(port, "/readyz").text) == (200, "ok\n")
    assert "z4_is_leader 1.0" in send_http(port, "/metrics").text
    home = send_http(port, "/")
    assert home.headers["content-type"].startswith("text/html")
    assert "default-src 'none'" in home.headers["content-security-policy"]
    for path in re.findall(r'(?:src|href)="([^"]+)"', home.text):
        assert send_http(port, f"/{path}").status == 200, path
    assert send_http(port, "/v1/session").content["peer"] == "peer1"
    for path in (
        "/metrics/",
        "/index.html",
        "/favicon.ico",
        "/console/x.js",
        "/..%2fetc/passwd",
        "//",
        "/z4.Collection",
    ):
        assert send_http(port, path).status == 404, path
    assert send_http(port, "/readyz", method="HEAD").status == 200
    assert send_http(port, "/readyz", {}).status == 405
    for method in ("GET", "PUT", "DELETE", "OPTIONS"):
        for path in (CREATE, "/v1/sql"):
            rejected = send_http(port, path, method=method)
            assert (rejected.status, rejected.headers["allow"]) == (405, "POST")


def test_foreign_origins_and_hosts_are_rejected(port: int) -> None:
    task = {"namespace": "foreign"}
    assert send_http(port, CREATE, task, {"host": f"attacker.example:{port}"}).status == 421
    assert send_http(port, "/metrics", headers={"host": "attacker.example"}).status == 421
    rejected = send_http(port, CREATE, task, {"origin": "http://attacker.example"})
    assert (rejected.status, rejected.content["field"]) == (403, "origin")
    found = send_http(port, "/z4.Collection/ListTasks", {"namespace": "foreign"}).content
    assert found["tasks"] == []
    named = send_http(port, CREATE, task, {"origin": "https://tools.example", "sec-fetch-site": "cross-site"})
    assert (named.status, named.headers["access-control-allow-origin"]) == (200, "https://tools.example")


def test_the_metrics_port_has_health_and_metrics_only(peer: PeerProcess) -> None:
    port = peer.ports.metrics
    assert [send_http(port, path).status for path in ("/livez", "/readyz", "/metrics")] == [200] * 3
    assert send_http(port, "/metrics", headers={"host": "attacker.example"}).status == 421
    assert send_http(port, "/metrics?name[]=z4_is_leader").text.count("\n") == 3
    for path in ("/", CREATE):
        assert send_http(port, path).status == 404
    assert send_http(port, CREATE, {"namespace": "json"}).status == 404
    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel, pytest.raises(grpc.RpcError):
        call(channel, "Admin/GetClusterInfo", b"")


DOCKERFILE = (Path(__file__).resolve().parents[3] / "Dockerfile").read_text().replace("\\\n", "")


def passes_container_probe(peer: PeerProcess) -> bool:
    """Run the Dockerfile's HEALTHCHECK command against the peer and return whether it succeeds."""
    command = DOCKERFILE.partition("HEALTHCHECK")[2].partition("CMD ")[2].partition("\n")[0]
    # Without a PATH, the probe cannot start Python, which would cost more CPU time than an idle peer.
    environment = {"Z4_METRICS_PORT": str(peer.ports.metrics), "PATH": ""}
    return subprocess.run(json.loads(command), env=environment, check=False).returncode == 0


@pytest.mark.failover
def test_readiness_probe_reports_why_peer_is_not_ready(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, free_ports(2)) as cluster:
        first, second = cluster.peers

        def obstacle(peer: PeerProcess) -> str:
            responses = [send_http(port, "/readyz") for port in (peer.ports.service, peer.ports.metrics)]
            assert {response.status for response in responses} <= {200, 503}
            return responses[0].text if responses[0].status == responses[1].status == 503 else ""

        second.start()
        cluster.wait_healthy(second, leaderless=True)
        health = send_http(second.ports.service, "/z4.Admin/CheckHealth", {})
        assert (health.status, health.content["code"]) == (503, "unavailable")
        assert obstacle(second).startswith("joining: ")
        assert not passes_container_probe(second)
        second.stop()
        cluster.form()

        def is_forwarded(peer: PeerProcess, other: PeerProcess) -> bool:
            created = send_http(peer.ports.service, CREATE, {"namespace": "json"}).content
            return created.get("forwardedTo") == other.service_address

        wait_for(lambda: send_http(second.ports.service, "/readyz").status == 200, "readiness")
        wait_for(lambda: is_forwarded(second, first) or is_forwarded(first, second), "a forwarded create")
        wait_for(lambda: passes_container_probe(second), "the container's probe")
        first.kill()
        wait_for(lambda: obstacle(second).startswith("leaderless: "), "the loss of the leader")
        assert send_http(second.ports.service, "/livez").status == 200
        first.start()
        wait_for(lambda: send_http(second.ports.service, "/readyz").status == 200, "a leader again")


async def test_peer_is_not_ready_while_starting_joining_or_stopping(tmp_path: Path) -> None:
    config = HostConfig(name="peer1", address="127.0.0.1:1", listen="127.0.0.1:1", data_dir=tmp_path)
    host = Host(config, PeerState(tmp_path).machine_for)
    health = Health(host, Registry(host, Bus(host), REGISTRY), NAMES)
    assert (await health.check_ready()).startswith("starting: ")
    health.mark_started()
    assert (await health.check_ready()).startswith("joining: ")
    health.mark_stopping()
    assert (await health.check_ready()).startswith("stopping: ")


async def test_peer_is_ready_once_it_has_caught_up_with_leader() -> None:
    class LaggingHost:
        """A fake `Host` for `Health`: a follower that has not applied all of the leader's log."""

        lacks = True
        log_damage = stall = ""
        newcomers = frozenset[str]()
        config = SimpleNamespace(name="peer1")
        heard: Callable[[ReplicaStatus], None]

        def on_role_change(self, callback: Callable[[ReplicaStatus], None]) -> None:
            self.heard = callback

        def is_halted(self) -> bool:
            return False

        def status(self) -> SimpleNamespace:
            return SimpleNamespace(leader=2, leader_member=SimpleNamespace(name="peer2"), applied=17)

        async def barrier(self, _timeout_s: float) -> None:
            if self.lacks:
                raise ReadFailed("not applied in time")

    host = LaggingHost()
    health = Health(host, SimpleNamespace(draining=tuple), NAMES)  # type: ignore[arg-type]  # see there
    health.mark_started()
    reason, _remedy = (await health.check_ready()).split(". ", 1)
    assert reason == "joining: this peer is catching up with the leader (applied index: 17)"
    host.lacks = False
    assert await health.check_ready() == ""
    host.lacks = True
    assert await health.check_ready() == "", "a busy leader must not make the peer unready"
    host.heard(SimpleNamespace(leader=0))  # type: ignore[arg-type]  # as above
    assert (await health.check_ready()).startswith("joining: ")


def test_http_uses_same_tokens_and_roles_as_grpc(tmp_path: Path) -> None:
    access = tmp_path / "access.toml"
    users = {
        "reader": (READER, '"read"', "*"),
        "producer": (PRODUCER, '"produce"', "mail_*"),
        "partial": (PARTIAL, '"read"', "mail_*"),
    }
    with access.open("w") as file:
        file.write('peer_token = "between peers"\n')
        for name, (token, roles, namespaces) in users.items():
            file.write(f'[users.{name}]\nroles = [{roles}]\nnamespaces = ["{namespaces}"]\n')
            file.write(f'tokens = ["{token_hash(token).hex()}"]\n')
    with LocalCluster(tmp_path, free_ports(1)) as cluster:
        peer = cluster.peers[0]
        peer.environment["Z4_ACCESS_FILE"] = str(access)
        cluster.form()

        def status(path: str, token: str, body: object = None) -> int:
            headers = {"authorization": f"Bearer {token}"} if token else {}
            return send_http(peer.ports.service, path, body, headers).status

        mail, other = {"namespace": "mail_in"}, {"namespace": "other"}
        assert [status(CREATE, token, mail) for token in ("", "guess", READER, PRODUCER)] == [
            401,
            401,
            403,
            200,
        ]
        assert status(CREATE, PRODUCER, other) == 403
        assert status(CREATE, "guess", b"not even JSON") == 401, (
            "the body of an unauthorized request must not be read"
        )
        assert [status("/metrics", token) for token in ("", PRODUCER, PARTIAL, READER)] == [
            401,
            403,
            403,
            200,
        ]
        rejected = get_error(peer, (("authorization", "Bearer "),))
        assert (rejected.code, rejected.reason) == (grpc.StatusCode.UNAUTHENTICATED, "TOKEN_REQUIRED")
        assert [status(path, "") for path in ("/livez", "/readyz", "/")] == [200] * 3
        assert send_http(peer.ports.metrics, "/metrics").status == 200


def get_error(peer: PeerProcess, metadata: tuple[tuple[str, str], ...]) -> CallError:
    with grpc.insecure_channel(peer.service_address) as channel, pytest.raises(grpc.RpcError) as rejected:
        channel.unary_unary(CREATE)(b"", metadata=metadata, timeout=HANG_TIMEOUT_S)
    return CallError.from_rpc_error(rejected.value)


def test_invalid_http_2_header_is_reported_as_malformed(peer: PeerProcess) -> None:
    rejected = get_error(peer, (("x-note", "ends with a blank "),))
    assert (rejected.code, rejected.reason) == (grpc.StatusCode.INVALID_ARGUMENT, "MALFORMED")


def test_create_with_expired_deadline_times_out_without_affecting_peer(peer: PeerProcess) -> None:
    for _ in range(5):
        late = send_http(peer.ports.service, CREATE, {"namespace": "late"}, {"connect-timeout-ms": "0"})
        assert late.status == 504
    time.sleep(0.5)
    assert send_http(peer.ports.service, CREATE, {"namespace": "late"}).status == 200
    assert peer.is_running()
