"""Tenant isolation on real peers: what responses reveal, login throttling, and the audit log."""

import json
import re
import socket
import time
from base64 import b64encode
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from itertools import product
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import grpc
import pymysql
import pytest
from google.protobuf.descriptor import Descriptor
from google.protobuf.json_format import MessageToDict, ParseDict
from google.protobuf.message_factory import GetMessageClass

from tests.sql_queries import wait_for_first_replica
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.access.throttle import FIRST_DELAY_S
from z4sql.access.users import format_password_hashes, new_token, password_hashes, token_hash
from z4sql.cli import z4t
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import DECLARATIONS, Idempotency
from z4sql.runtime.namespace_metrics import MAX_LABELS
from z4sql.sql.catalog.z4_tables import TABLES

pytestmark = pytest.mark.system

MARKER = "markersecret"
PASSWORD = "correct-horse"
ROLES = {
    "root": 'roles = ["admin"]',
    "producer": 'roles = ["produce"]\nnamespaces = ["a_*"]',
    "consumer": 'roles = ["consume"]\nnamespaces = ["a_*"]',
    "team": 'roles = ["operate"]\nnamespaces = ["a_*"]',
    "tenant": 'roles = ["operate"]\nnamespaces = ["t_own*"]',
    "owner": 'roles = ["operate"]\nnamespaces = ["owned"]',
    "reader": 'roles = ["read"]',
    "victim": 'roles = ["read"]',
}
TOKENS = {name: new_token() for name in ROLES}
METHODS = {
    f"/{service.full_name}/{method.name}": method
    for service in pb.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
Json = dict[str, Any]


@pytest.fixture(scope="module")
def peers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[PeerProcess]]:
    """Provide two peers, so that one of them forwards calls to the leader. Only the first serves SQL."""
    directory = tmp_path_factory.mktemp("tenants")
    access = directory / "access.toml"
    hashed = format_password_hashes(password_hashes(PASSWORD))
    access.write_text(
        f'peer_token = "{new_token()}"\n'
        + "".join(
            f'[users.{name}]\n{roles}\ntokens = ["{token_hash(TOKENS[name]).hex()}"]\n'
            f'passwords = ["{hashed}"]\n'
            for name, roles in ROLES.items()
        )
    )
    with LocalCluster(directory, free_ports(2)) as cluster:
        for peer in cluster.peers:
            peer.environment["Z4_ACCESS_FILE"] = str(access)
        cluster.peers[1].environment["Z4_SQL_ENABLED"] = "false"
        cluster.start_joining()
        cluster.wait_ready()
        for peer in cluster.peers:
            wait_for(lambda peer=peer: is_writable(peer), "a key store")
        wait_for_first_replica(cluster.peers[0])
        yield cluster.peers


def is_writable(peer: PeerProcess) -> bool:
    return http(peer, "/z4.KeyValue/SetKey", "root", {"key": "ready"})[0] == 200


def http(
    peer: PeerProcess,
    path: str,
    user: str = "",
    body: object = None,
    *,
    authorization: str = "",
    source: str = "127.0.0.1",
) -> tuple[int, str]:
    """Return the status and body of a request. The status is 0 if the port is closed."""
    headers = {"content-type": "application/json"}
    if user or authorization:
        headers["authorization"] = authorization or f"Bearer {TOKENS[user]}"
    with closing(HTTPConnection("127.0.0.1", peer.ports.service, 60, (source, 0))) as connection:
        try:
            method, data = ("GET", None) if body is None else ("POST", json.dumps(body))
            connection.request(method, path, data, headers)
        except ConnectionRefusedError:
            return 0, ""
        response = connection.getresponse()
        return response.status, response.read().decode()


def call(
    peer: PeerProcess, path: str, user: str, request: Json, headers: tuple[tuple[str, str], ...] = ()
) -> tuple[grpc.StatusCode, Json | str]:
    """Send one message to any method. Return the status, and the first response or the error text."""
    method = METHODS[path]
    data = ParseDict(request, GetMessageClass(method.input_type)()).SerializeToString()
    metadata = (("authorization", f"Bearer {TOKENS.get(user, user)}"), *headers)
    with grpc.insecure_channel(peer.service_address) as channel:
        try:
            responses = list(
                channel.stream_stream(path)(iter([data]), timeout=HANG_TIMEOUT_S, metadata=metadata)
            )
        except grpc.RpcError as error:
            return error.code(), f"{error.details()} {error.trailing_metadata()}"
    response = GetMessageClass(method.output_type).FromString(responses[0] if responses else b"")
    return grpc.StatusCode.OK, MessageToDict(response, preserving_proto_field_name=True)


def succeed(peer: PeerProcess, method: str, user: str, request: Json) -> Json:
    code, response = call(peer, f"/z4.{method}", user, request)
    assert isinstance(response, dict), (method, code, response)
    return response


def encode(text: str) -> str:
    return b64encode(text.encode()).decode()


def leaves(value: object, name: str = "") -> Iterator[tuple[str, object]]:
    """Yield the name and value of each scalar field of a message."""
    if isinstance(value, dict):
        for key, item in value.items():
            yield from leaves(item, key)
    elif isinstance(value, list):
        for item in value:
            yield from leaves(item, name)
    else:
        yield name, value


PERMITTED_FIELDS = {
    *("id", "task_id", "number", "lease_token", "cluster_id", "cluster_version", "max_cluster_version"),
    *("state", "paused", "changed", "ended"),
    *("etag", "version", "index"),
    *("forwarded_to", "leader_service_address", "status", "message", "reason", "field"),
}
"""The response fields that a user without the read role may see.

They hold IDs, states and etags, or describe the routing and outcome of the call itself.
"""
DELIVERY_STREAMS = {"/z4.Queue/Pull", "/z4.Collection/GetTaskStream"}
"""The streaming methods whose responses contain nothing but delivered tasks."""


def plant_secrets(peer: PeerProcess, namespace: str) -> Mapping[str, list[Json]]:
    """Store a recognizable secret string in tasks, a schedule and a key of `namespace`.

    Return the requests that access these objects, grouped by method.
    """
    content = {"payload": encode(MARKER), "metadata": {MARKER: MARKER}, "limit_key": MARKER, "priority": 7}
    ids = [
        succeed(
            peer,
            "Collection/CreateTask",
            "root",
            {"namespace": namespace, "tts_seconds": 999, "unique_key": key, "request_id": key, **content},
        )["task"]["id"]
        for key in ("held", "changed", "removed", "deleted", "replaced")
    ]
    schedule = {"namespace": namespace, "name": "nightly", "every_ms": "86400000"}
    succeed(peer, "Schedules/SetSchedule", "root", {"schedule": schedule | content})
    succeed(peer, "KeyValue/KeepLease", "root", {"name": namespace, "ttl_ms": 600_000})
    succeed(peer, "KeyValue/SetKey", "root", {"key": namespace, "value": encode(MARKER)})
    task = {"namespace": namespace, "deliver_at": "2100-01-01T00:00:00Z"}
    creates = [
        task | {"unique_key": "held"},
        task | {"unique_key": "held", "on_existing": "fail"},
        task | {"unique_key": "replaced", "on_existing": "replace"},
        task | {"request_id": "held"},
    ]
    pushes = [{"queue": namespace, "request_id": "held"}]
    changes = [
        {"cancel": {}, "etag": "0" * 16},
        {"redrive": {}},
        {"reschedule": "2100-01-01T00:00:00Z"},
        {"update": {"payload": encode("new")}},
        {"run_now": {}},
        {"cancel": {}},
    ]
    key = {"key": namespace}
    wrong = [key | {"expected_value": encode("guess")}, key | {"expected_version": "1"}]
    return {
        **{
            f"/z4.Collection/{name}": creates
            for name in ("CreateTask", "CreateTaskAsync", "CreateTaskStream", "CreateTaskStreamAsync")
        },
        "/z4.Collection/CreateTasks": [{"tasks": creates, "with_etags": True}],
        "/z4.Collection/CreateTasksStream": [{"tasks": creates}],
        "/z4.Queue/Push": pushes,
        "/z4.Queue/PushStream": pushes,
        "/z4.Collection/ChangeTask": [
            *({"namespace": namespace, "task_id": ids[1], **change} for change in changes),
            {"namespace": namespace, "task_id": ids[2], "remove": {}},
        ],
        "/z4.Collection/CancelBatch": [{"namespace": namespace, "batch": "b"}],
        "/z4.Queue/Delete": [{"reference": {"queue": namespace, "task_id": ids[3]}}],
        "/z4.Schedules/ChangeSchedule": [
            {"namespace": namespace, "name": "nightly", change: {}}
            for change in ("pause", "resume", "run_now", "run_now")
        ],
        "/z4.Schedules/SetSchedule": [{"schedule": schedule}],
        "/z4.KeyValue/DeleteKey": wrong,
        "/z4.KeyValue/WriteKeys": [{"operations": [{"delete": key}], "conditions": wrong}],
        "/z4.KeyValue/SetKey": [*wrong, key],
        "/z4.KeyValue/KeepLease": [{"name": namespace, "ttl_ms": "1000"}],
        "/z4.KeyValue/EndLease": [{"name": namespace}],
        "/z4.Queue/Consume": [{"start": {"namespaces": [namespace], "consumer": "c"}}],
        "/z4.Queue/Lease": [{"namespaces": [namespace], "max_tasks": 0}],
        "/z4.Queue/Settle": [{"namespaces": [namespace], "acks": [{"lease_token": "1"}]}],
        "/z4.Archives/ConfirmFinished": [{"namespace": namespace, "after": encode("position")}],
        "/z4.Admin/CheckHealth": [{}],
        "/z4.Admin/GetClusterId": [{}],
    }


@pytest.mark.parametrize("index", [0, 1])
@pytest.mark.parametrize("protocol", ["grpc", "json"])
def test_responses_reveal_no_stored_data_without_the_read_role(
    peers: list[PeerProcess], index: int, protocol: str
) -> None:
    """No response reveals stored data to a producer or consumer that lacks the read role.

    Every method is covered. If `plant_secrets` has no request for a method, both users must be denied access
    to it.
    """
    peer = peers[index]
    requests = plant_secrets(peer, f"a_{protocol}{index}")
    users = ("producer", "consumer")

    for path in METHODS.keys() - requests.keys() - DELIVERY_STREAMS:
        for user in users:
            code, _ = call(peer, path, user, {})
            assert code is grpc.StatusCode.PERMISSION_DENIED, path

    for path, messages in requests.items():
        for request in messages:
            if protocol == "json" and not METHODS[path].client_streaming:
                results = [http(peer, path, user, request) for user in users]
                allowed = [text for status, text in results if status != 403]
            else:
                outcomes = [call(peer, path, user, request) for user in users]
                allowed = [one for code, one in outcomes if code is not grpc.StatusCode.PERMISSION_DENIED]
            assert allowed, path

            for response in allowed:
                assert MARKER not in str(response), (path, request)
                assert encode(MARKER) not in str(response), (path, request)
                if isinstance(response, dict):
                    extra = set(leaves(response)) - set(leaves(request))
                    assert {name for name, _ in extra} <= PERMITTED_FIELDS, (path, request, response)


@pytest.mark.parametrize("index", [0, 1])
def test_tenant_cannot_end_leases_with_the_session_or_token_of_another(
    peers: list[PeerProcess], index: int
) -> None:
    peer, namespace, session = peers[index], f"b_session{index}", encode(f"worker-{index}".ljust(16))
    succeed(peer, "Collection/CreateTask", "root", {"namespace": namespace})
    lease = {"namespaces": [namespace], "session": session, "lease_ms": 600_000, "wait_ms": 30_000}
    (delivery,) = succeed(peer, "Queue/Lease", "root", lease | {"session_call": 1})["deliveries"]
    token = {"lease_token": delivery["lease_token"]}

    own = {"namespaces": ["a_*"], "session": session}
    succeed(peer, "Queue/Lease", "consumer", own | {"session_call": 100, "max_tasks": 0})
    succeed(peer, "Queue/Consume", "consumer", {"start": own | {"session_stream": 101}})
    settle = {"namespaces": ["a_*"], "acks": [token], "nacks": [token], "extensions": [token]}
    stale = grpc.StatusCode.FAILED_PRECONDITION.value[0]
    assert [one["status"] for one in succeed(peer, "Queue/Settle", "consumer", settle)["settled"]] == [
        stale
    ] * 3

    poll = {"session_call": 2, "max_tasks": 0, "wait_ms": 0, "held": [*token.values()]}
    succeed(peer, "Queue/Lease", "root", lease | poll)
    assert succeed(peer, "Queue/Settle", "root", {"namespaces": [namespace], "acks": [token]})["settled"] == [
        token
    ]


def test_follower_forwards_each_user_over_a_separate_connection(peers: list[PeerProcess]) -> None:
    """A follower uses a separate connection to the leader for each user whose calls it forwards.

    The leader divides its time among connections, so this keeps users from delaying each other. The test
    relies on no other test forwarding a call of the same user.
    """
    request = {"namespace": "a_connections", "change": "cancel", "all_tasks": True, "dry_run": True}
    responses = [succeed(peer, "Collection/ChangeTasks", "root", request) for peer in peers]
    leader, follower = peers if "forwarded_to" in responses[1] else reversed(peers)

    def list_connections() -> set[str]:
        rows = [line.split() for name in ("tcp", "tcp6") for line in read_sockets(name)]
        return {row[1] for row in rows if row[2].endswith(f":{leader.ports.service:04X}") and row[3] == "01"}

    def read_sockets(name: str) -> list[str]:
        path = Path("/proc/net", name)
        return path.read_text().splitlines() if path.exists() else []

    before = list_connections()
    succeed(follower, "Archives/GetArchive", "victim", {"namespace": "a_connections"})
    assert list_connections() - before


def test_pages_require_the_read_role(peers: list[PeerProcess]) -> None:
    pages = ("/metrics", "/v1/overview", "/v1/explain", "/v1/cluster/history", "/v1/kv", "/v1/kv/a_key")
    for user in ("producer", "consumer"):
        assert {http(peers[0], page, user)[0] for page in (*pages, "/v1/watch")} == {403}
        assert http(peers[0], "/v1/sql", user, {"query": "SELECT 1"})[0] == 403
        assert log_in_sql(peers[0], user, PASSWORD) == 1045


def test_z4t_prints_only_the_state_without_the_read_role(
    peers: list[PeerProcess], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    token_file = tmp_path / "token"
    token_file.write_text(TOKENS["producer"])
    task_id = succeed(peers[0], "Collection/CreateTask", "root", {"namespace": "a_cli"})["task"]["id"]
    succeed(
        peers[0], "Schedules/SetSchedule", "root", {"schedule": {"namespace": "a_cli", "cron": "0 0 1 1 *"}}
    )
    flags = ["-t", peers[0].service_address, "--token-file", str(token_file), "--output", "json"]
    for words, fields in (
        (["task", "cancel", "a_cli", task_id], {"id", "namespace", "state", "etag"}),
        (["schedule", "pause", "a_cli"], {"namespace", "name", "paused"}),
    ):
        assert z4t.main([*words, *flags]) == 0
        assert json.loads(capsys.readouterr().out).keys() == fields


def test_changed_task_is_complete_with_the_read_role(peers: list[PeerProcess]) -> None:
    request = {"namespace": "a_whole", "payload": encode(MARKER)}
    task_id = succeed(peers[1], "Collection/CreateTask", "team", request)["task"]["id"]
    change = {"namespace": "a_whole", "task_id": task_id, "cancel": {}}
    assert succeed(peers[1], "Collection/ChangeTask", "team", change)["task"]["payload"] == encode(MARKER)


@pytest.mark.parametrize("user", ["team", "reader"])
def test_peer_wide_counters_follow_the_rule_of_the_metrics_page(peers: list[PeerProcess], user: str) -> None:
    peer, is_allowed = peers[0], user == "reader"

    def query(sql: str) -> tuple[int, str]:
        return http(peer, "/v1/sql", user, {"query": sql})

    def get_history(name: str) -> Json:
        return json.loads(http(peer, "/v1/cluster/history", name)[1])["peers"].get(peer.name, {})

    wait_for(lambda: get_history("reader").get("host"), "a sample of the load")
    questions = query("SHOW GLOBAL STATUS LIKE 'Questions'")[1]
    assert {
        "page": http(peer, "/metrics", user)[0] == 200,
        "table": query("SELECT COUNT(*) FROM metrics")[0] == 200,
        "subquery": query("SELECT (SELECT MAX(value) FROM z4.metrics)")[0] == 200,
        "status": json.loads(questions)["rows"] != [["Questions", "0"]],
        "hash": http(peer, "/z4.Admin/CheckState", user, {})[0] == 200,
        "info": "host" in succeed(peer, "Admin/GetClusterInfo", user, {}),
        "history": get_history(user)["host"] is not None,
    } == dict.fromkeys(("page", "table", "subquery", "status", "hash", "info", "history"), is_allowed)


def connect_sql(peer: PeerProcess, user: str, password: str, source: str = "127.0.0.1") -> pymysql.Connection:
    connection = pymysql.connect(user=user, password=password, ssl_disabled=True, defer_connect=True)
    connection.connect(socket.create_connection(("127.0.0.1", peer.ports.sql), 60, (source, 0)))
    return connection


def log_in_sql(peer: PeerProcess, user: str, password: str, source: str = "127.0.0.1") -> int:
    """Return the MySQL error code of a login, or 0 if it succeeds."""
    try:
        connect_sql(peer, user, password, source).close()
    except pymysql.MySQLError as error:
        return int(error.args[0])
    return 0


def log_in_http(peer: PeerProcess, user: str, password: str, source: str = "127.0.0.1") -> int:
    """Return the HTTP status of a failed console login, or 0 if it succeeds."""
    basic = f"Basic {encode(f'{user}:{password}')}"
    status, _ = http(peer, "/v1/session", authorization=basic, source=source)
    return 0 if status == 200 else status


def count_events(peer: PeerProcess, **fields: object) -> int:
    lines = peer.log.read_text().splitlines(keepends=True)
    events = [json.loads(line) for line in lines if '"audit"' in line and line.endswith("\n")]
    return sum(event["count"] for event in events if fields.items() <= event.items())


@pytest.mark.parametrize("port", ["sql", "service"])
def test_concurrent_guesses_delay_the_right_password_and_are_logged(
    peers: list[PeerProcess], port: str
) -> None:
    peer, log_in = peers[0], log_in_sql if port == "sql" else log_in_http
    started_s = time.monotonic()
    with ThreadPoolExecutor() as pool:
        guesses = list(pool.map(lambda n: log_in(peer, "victim", f"{MARKER}{n}", "127.0.0.2"), range(2)))
    assert set(guesses) <= {1045, 401}
    assert log_in(peer, "victim", PASSWORD, "127.0.0.2") == 0
    assert time.monotonic() - started_s >= 3 * FIRST_DELAY_S
    assert log_in(peer, "\x1b[2J" + "x" * 500, MARKER)
    assert log_in(peer, TOKENS["root"], MARKER)
    assert log_in(peer, "reader", PASSWORD, "127.0.0.2") == 0
    source = {"port": port, "address": "127.0.0.2"}
    wait_for(lambda: count_events(peer, action="login", user="reader", **source), "the last login")
    assert count_events(peer, action="login_failed", user="victim", **source) == 2
    assert count_events(peer, action="login_failed", user="\\x1b[2J" + "x" * 60, port=port) == 1
    assert not any(secret in peer.log.read_text() for secret in (MARKER, PASSWORD, TOKENS["root"]))


def test_wrong_tokens_and_denials_are_logged(peers: list[PeerProcess]) -> None:
    peer, guess = peers[0], f"Bearer {MARKER}"
    assert {http(peer, "/metrics", authorization=guess, source="127.0.0.3")[0] for _ in range(21)} == {401}
    assert http(peer, "/metrics", "reader", source="127.0.0.3")[0] == 200
    assert call(peer, "/z4.Collection/CreateTask", MARKER, {})[0] is grpc.StatusCode.UNAUTHENTICATED
    for path in ("/z4.Collection/CreateTask", "/z4.Collection/CreateTaskStream"):
        assert call(peer, path, "team", {"namespace": "b_jobs"})[0] is grpc.StatusCode.PERMISSION_DENIED
    with connect_sql(peer, "team", PASSWORD) as connection, pytest.raises(pymysql.MySQLError):
        connection.query("SELECT * FROM z4.metrics")
    for count, fields in (
        (21, {"action": "login_failed", "address": "127.0.0.3", "reason": "WRONG_TOKEN"}),
        (1, {"action": "login_failed", "address": "127.0.0.1", "reason": "WRONG_TOKEN"}),
        (1, {"action": "login", "address": "127.0.0.3", "user": "reader"}),
        (2, {"action": "permission_denied", "user": "team", "namespace": "b_jobs"}),
        (1, {"action": "permission_denied", "user": "team", "port": "sql"}),
    ):
        wait_for(lambda count=count, fields=fields: count_events(peer, **fields) == count, str(fields))
    assert MARKER not in peer.log.read_text()


def test_user_cannot_take_all_sql_connections(peers: list[PeerProcess]) -> None:
    with ExitStack() as stack:
        with pytest.raises(pymysql.MySQLError) as rejected:
            for _ in range(512):
                stack.enter_context(connect_sql(peers[0], "team", PASSWORD))
        assert rejected.value.args[0] == 1226
        assert log_in_sql(peers[0], "reader", PASSWORD) == 0


def test_deleted_namespaces_free_their_metric_labels_on_every_peer(peers: list[PeerProcess]) -> None:
    # A single name too many would only displace another one, and nothing would be reported as "other".
    names = [f"many_{number}" for number in range(2 * MAX_LABELS)]

    def get_labels(peer: PeerProcess) -> set[str]:
        return set(re.findall(r'namespace="([^"]*)"', http(peer, "/metrics", "root")[1]))

    for peer in peers:
        succeed(peer, "Collection/CreateTasks", "root", {"tasks": [{"namespace": name} for name in names]})
        succeed(peer, "Collection/CreateTask", "root", {"namespace": "z_late"})
        wait_for(lambda peer=peer: get_labels(peer) >= {"other", "z_late"}, "a share of the labels")
    for name in names:
        succeed(peers[0], "Admin/DeleteNamespace", "root", {"namespace": name})
    for peer in peers:
        wait_for(lambda peer=peer: get_labels(peer).isdisjoint(names), "freed labels")
        succeed(peer, "Collection/CreateTask", "root", {"namespace": "z_late"})
        assert "z_late" in get_labels(peer)


def test_hook_cannot_be_used_to_write_to_another_namespace(peers: list[PeerProcess]) -> None:
    for peer in peers:
        code, error = call(
            peer, "/z4.Admin/UpdateNamespace", "owner", {"namespace": "owned", "on_dead": True}
        )
        assert code is grpc.StatusCode.PERMISSION_DENIED and "owned.on_dead" in error
        succeed(peer, "Admin/UpdateNamespace", "owner", {"namespace": "owned", "on_dead": False})
        for name in ("a_hooked", "a_hooked*"):
            assert succeed(peer, "Admin/UpdateNamespace", "team", {"namespace": name, "on_dead": True})[
                "on_dead"
            ]


def test_selection_by_metadata_needs_the_read_role_and_is_not_recorded(peers: list[PeerProcess]) -> None:
    selection = {"namespace": "a_selected", "metadata": {"customer": MARKER}}

    def send(method: str, user: str, **fields: object) -> tuple[int, str]:
        return http(peers[1], f"/z4.Collection/{method}", user, selection | fields)

    assert send("CreateTask", "producer")[0] == send("CreateTask", "producer", metadata={})[0] == 200
    for user in ("producer", "consumer", "owner"):
        assert send("ListTasks", user)[0] == send("ChangeTasks", user, change="purge", dry_run=True)[0] == 403
    assert len(json.loads(send("ListTasks", "reader", linearizable=True)[1])["tasks"]) == 1
    assert json.loads(send("ChangeTasks", "team", change="purge")[1])["changed"] == "1"

    def read_records() -> str:
        query = {"query": "SELECT * FROM changes WHERE namespace = 'a_selected'"}
        return http(peers[0], "/v1/sql", "root", query)[1] + "".join(peer.log.read_text() for peer in peers)

    wait_for(
        lambda: all(map(read_records().count, ('"purged"', '"selected_by"'))), "the history and the audit"
    )
    assert MARKER not in read_records()


OWN, HIDDEN = "t_own", "t_hidden"
"""A namespace of the user `tenant`, and one that is hidden from that user."""
PUBLIC_METHODS = {"/z4.Admin/CheckHealth", "/z4.Admin/GetClusterId"}
CLUSTER_READS = {"/z4.Admin/GetClusterInfo", "/z4.Admin/GetPlan", "/z4.Admin/ListNamespaces"}
"""The other methods that a restricted user may call although their requests name no namespace or key."""


def build_hidden_requests(kind: Descriptor, fields: tuple[str, ...]) -> Iterator[Json]:
    """Yield a request for each of the `fields` at any depth of a message, in which that field is `HIDDEN`."""
    for field in kind.fields:
        if field.message_type is None:
            if field.name in fields:
                yield {field.name: [OWN, HIDDEN] if field.is_repeated else HIDDEN}
        elif not field.message_type.GetOptions().map_entry:
            for inner in build_hidden_requests(field.message_type, fields):
                yield {field.name: [{}, inner] if field.is_repeated else inner}


@pytest.mark.parametrize("index", [0, 1])
def test_every_method_needs_a_token_and_a_grant_for_each_name(peers: list[PeerProcess], index: int) -> None:
    """The requests follow from the protocol, so the test also finds a field that its declaration omits."""
    peer = peers[index]
    for path in sorted(METHODS.keys() - PUBLIC_METHODS):
        method = METHODS[path]
        is_unary = not (method.client_streaming or method.server_streaming)

        with grpc.insecure_channel(peer.service_address) as channel:
            code = channel.stream_stream(path)(iter([b""]), timeout=HANG_TIMEOUT_S).code()
        assert code is grpc.StatusCode.UNAUTHENTICATED, path
        if is_unary:
            status, _ = http(peer, path, body={})
            assert status == 401, path

        if path in CLUSTER_READS:
            continue
        fields = ("namespace", "namespaces", "queue", "scope")
        if "KeyValue" in path:
            fields += ("key", "prefix", "lease", "name")
        # A stream of the original API takes its namespace from a header.
        headers = (("queue", OWN),) if path == "/z4.Queue/Pull" else ()
        hidden_requests = list(build_hidden_requests(method.input_type, fields))
        for request in hidden_requests or [{}]:
            code, response = call(peer, path, "tenant", request, headers)
            assert code is grpc.StatusCode.PERMISSION_DENIED, (path, request, response)
            if is_unary:
                status, _ = http(peer, path, "tenant", request)
                assert status == 403, (path, request)


def test_pages_need_a_token_and_a_grant(peers: list[PeerProcess]) -> None:
    for page in ("/v1/overview", "/v1/cluster/history"):
        assert http(peers[0], page)[0] == 401, page
    assert http(peers[0], "/v1/sql", body={"query": "SELECT 1"})[0] == 401
    for page in ("/v1/explain?namespace=", "/v1/kv/", "/v1/kv?prefix=", "/v1/watch?prefix="):
        assert [http(peers[0], page + HIDDEN, user)[0] for user in ("", "tenant")] == [401, 403], page


@pytest.mark.parametrize("line", ["POST /z4.Collection/GetTask", "PUT /v1/kv/key", "GET /v1/watch?invalid"])
def test_request_without_a_token_is_rejected_before_its_body_is_read(
    peers: list[PeerProcess], line: str
) -> None:
    with closing(HTTPConnection(peers[0].service_address, timeout=HANG_TIMEOUT_S)) as connection:
        connection.request(
            *line.split(), headers={"content-type": "application/json", "content-length": "100"}
        )
        assert connection.getresponse().status == 401


@pytest.fixture(scope="module")
def filled_namespaces(peers: list[PeerProcess]) -> None:
    """Give both namespaces a dead task, a lease, a due task, a schedule, a full quota and a key."""
    peer = peers[0]
    for name in (HIDDEN, OWN):
        where = {"namespace": name}
        succeed(peer, "Collection/CreateTasks", "root", {"tasks": [where] * 3})
        lease = {"namespaces": [name], "max_tasks": 1, "lease_ms": 600_000, "wait_ms": 30_000}
        tokens = [
            succeed(peer, "Queue/Lease", "root", lease)["deliveries"][0]["lease_token"] for _ in range(2)
        ]
        nack = {"lease_token": tokens[0], "error": f"failed in {name}", "dead": True}
        succeed(peer, "Queue/Settle", "root", {"namespaces": [name], "nacks": [nack]})
        succeed(peer, "Schedules/SetSchedule", "root", {"schedule": where | {"cron": "0 0 1 1 *"}})
        succeed(peer, "Admin/SetQuota", "root", where | {"max_tasks": 1})
        succeed(peer, "KeyValue/SetKey", "root", {"key": name})


@pytest.mark.usefixtures("filled_namespaces")
def test_no_list_of_any_interface_includes_a_hidden_namespace(peers: list[PeerProcess]) -> None:
    """The administrator reads first, which shows that there is something to hide, and fills the caches."""
    peer = peers[0]
    queries = [
        f"SELECT * FROM {table.name}"
        for table in TABLES
        if table.live and table.name not in ("members", "metrics", "task_explanations")
    ]
    queries.append("SELECT namespace FROM tasks WHERE namespace LIKE 't%' AND deliver_at > '2020-01-01'")
    requests = [
        ("/z4.Admin/ListNamespaces", {}),
        ("/z4.Admin/ListQuotas", {}),
        ("/z4.Schedules/ListSchedules", {}),
        *(("/v1/sql", {"query": query}) for query in queries),
        ("/v1/overview", None),
    ]

    for path, body in requests:
        wait_for_text(peer, path, "root", body, HIDDEN)
        tenant_text = wait_for_text(peer, path, "tenant", body, OWN)
        assert HIDDEN not in tenant_text, (path, body)

    rows = succeed(
        peer, "Admin/GetRows", "tenant", {"table": "leases", "namespace": OWN, "namespaces": ["*"]}
    )
    assert {row["namespace"] for row in json.loads(rows["rows"])} == {OWN}


def build_read_requests(kind: Descriptor) -> Iterator[Json]:
    """Yield requests with every combination of the Boolean fields, both without a name and with `OWN`.

    The permission check accepts an empty name, so no handler may take it for all namespaces.
    """
    flags = [field.name for field in kind.fields if field.type == field.TYPE_BOOL]
    own_names = {name: OWN for name in ("namespace", "key", "prefix") if name in kind.fields_by_name}
    bases = [{}, own_names] if own_names else [{}]
    if "table" in kind.fields_by_name:
        tables = [table.name for table in TABLES if table.live]
        bases = [base | {"table": table, "namespaces": ["*"]} for base in bases for table in tables]

    for base, values in product(bases, product((False, True), repeat=len(flags))):
        yield base | dict(zip(flags, values, strict=True))


def read_first_response(peer: PeerProcess, path: str, user: str, request: Json) -> str:
    """Return the first response of any method as text, or its error."""
    method = METHODS[path]
    data = ParseDict(request, GetMessageClass(method.input_type)()).SerializeToString()
    metadata = (("authorization", f"Bearer {TOKENS[user]}"),)
    with grpc.insecure_channel(peer.service_address) as channel:
        responses = channel.unary_stream(path)(data, timeout=HANG_TIMEOUT_S, metadata=metadata)
        try:
            return repr(next(responses))
        except grpc.RpcError as error:
            return f"{error.details()} {error.trailing_metadata()}"


@pytest.mark.usefixtures("filled_namespaces")
def test_no_read_at_the_leader_or_a_follower_reveals_a_hidden_namespace(peers: list[PeerProcess]) -> None:
    """A follower calls the leader with the peer token, so a check in a handler does not see the tenant."""
    for peer in peers:
        invalid_task = {"namespace": HIDDEN, "on_existing": "unknown"}
        assert http(peer, "/z4.Collection/CreateTask", "root", invalid_task)[0] == 400

    reads = [path for path in METHODS if DECLARATIONS[path].idempotency is Idempotency.READ_ONLY]
    revealing = set()
    for peer, path in product(peers, reads):
        for request in build_read_requests(METHODS[path].input_type):
            assert HIDDEN not in read_first_response(peer, path, "tenant", request), (path, request)
            if HIDDEN in read_first_response(peer, path, "reader", request):
                revealing.add(path)

    # The same requests show the name to a user who may read all namespaces.
    assert revealing >= {"/z4.Admin/GetClusterInfo", "/z4.Admin/GetRows", "/z4.KeyValue/ListKeys"}


def wait_for_text(peer: PeerProcess, path: str, user: str, body: object, text: str) -> str:
    """Repeat a request until its response contains `text`, and return that response."""
    return wait_for(
        lambda: text in (response := http(peer, path, user, body)[1]) and response, f"{text} in {path} {body}"
    )


def test_alerts_omit_the_workers_of_a_hidden_namespace(peers: list[PeerProcess]) -> None:
    peer, name, requests = peers[0], f"{HIDDEN}_worker", SimpleQueue[bytes]()
    succeed(peer, "Collection/CreateTask", "root", {"namespace": name})
    requests.put(pb.ConsumeRequest(start={"namespaces": [name]}, credit=1).SerializeToString())
    with grpc.insecure_channel(peer.service_address) as channel, ExitStack() as stack:
        stack.callback(requests.put, b"")
        responses = channel.stream_stream("/z4.Queue/Consume", None, pb.ConsumeResponse.FromString)(
            iter(requests.get, b""), HANG_TIMEOUT_S, (("authorization", f"Bearer {TOKENS['root']}"),)
        )
        token = next(one.lease_token for response in responses for one in response.deliveries)
        snooze = pb.Nack(
            lease_token=token, snooze=True, delay_ms=600_000, error="too new", error_kind="incompatible"
        )
        requests.put(pb.ConsumeRequest(nacks=[snooze]).SerializeToString())
        query = {"query": "SELECT * FROM alerts"}
        wait_for_text(peer, "/v1/sql", "root", query, "too new")
        status, text = http(peer, "/v1/sql", "tenant", query)
        assert status == 200 and name not in text
