"""Tests authentication and authorization over gRPC and SQL on three peers with TLS."""

import json
import os
import re
import socket
import ssl
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

import grpc
import pymysql
import pytest
from google.protobuf.json_format import MessageToDict

from tests.server.delivery.streams import Stream
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.access.certificates import create_certificates
from z4sql.access.users import format_password_hashes, new_token, password_hashes, token_hash
from z4sql.cli import z4t
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.proto import z4_pb2 as pb

pytestmark = [pytest.mark.system, pytest.mark.expensive]

ADMIN, MAILER, EATER, LEAVER, VIEWER = (new_token() for _ in range(5))


class Secured:
    """A secured cluster, with helpers for calling its peers."""

    def __init__(self, cluster: LocalCluster, certificates: Path, access: Path) -> None:
        self.peers = cluster.peers
        self.certificates = certificates
        self.access = access
        self._credentials = grpc.ssl_channel_credentials((certificates / "ca.crt").read_bytes())

    def call(self, peer: int, path: str, request: bytes, token: str | None) -> bytes:
        metadata = (("authorization", f"Bearer {token}"),) if token else ()
        with grpc.secure_channel(self.peers[peer].service_address, self._credentials) as channel:
            response: bytes = channel.unary_unary(path)(request, timeout=HANG_TIMEOUT_S, metadata=metadata)
            return response

    def json(self, peer: int, path: str, request: dict[str, object], token: str) -> None:
        """Call a method through the JSON gateway over HTTP/1.1, and assert that it succeeds."""
        host, _, port = self.peers[peer].service_address.rpartition(":")
        context = ssl.create_default_context(cafile=self.certificates / "ca.crt")
        connection = HTTPSConnection(host, int(port), timeout=HANG_TIMEOUT_S, context=context)
        headers = {"authorization": f"Bearer {token}", "content-type": "application/json"}
        connection.request("POST", path, json.dumps(request), headers)
        with closing(connection), connection.getresponse() as response:
            assert response.status == 200, response.read()

    @contextmanager
    def stream(self, peer: int, path: str, token: str, *, queue: str = "") -> Iterator[Stream]:
        metadata: tuple[tuple[str, str], ...] = (("authorization", f"Bearer {token}"),)
        if queue:
            metadata = (*metadata, ("queue", queue))
        with (
            grpc.secure_channel(self.peers[peer].service_address, self._credentials) as channel,
            Stream(channel, path, metadata=metadata) as stream,
        ):
            yield stream

    def sql(self, user: str, password: str, *, tls: bool = True, peer: int = 0) -> pymysql.Connection:
        context = ssl.create_default_context(cafile=self.certificates / "ca.crt") if tls else None
        return pymysql.connect(
            host="127.0.0.1",
            port=self.peers[peer].ports.sql,
            user=user,
            password=password,
            database="z4",
            ssl=context,
            ssl_disabled=not tls,
        )


def _access(path: Path, *, passwords: str = "seen", leaver: str = '"produce", "consume"') -> None:
    fresh = path.with_suffix(".new")
    fresh.write_text(f"""
peer_token = "{"p" * 40}"
[users.root]
roles = ["admin"]
tokens = ["{token_hash(ADMIN).hex()}"]
[users.mailer]
roles = ["produce"]
namespaces = ["mail_*"]
tokens = ["{token_hash(MAILER).hex()}"]
[users.eater]
roles = ["consume"]
namespaces = ["mail_*"]
tokens = ["{token_hash(EATER).hex()}"]
[users.leaver]
roles = [{leaver}]
tokens = ["{token_hash(LEAVER).hex()}"]
[users.grafana]
roles = ["read"]
namespaces = ["mail_*"]
tokens = ["{token_hash(VIEWER).hex()}"]
passwords = ["{format_password_hashes(password_hashes(passwords))}"]
[users.operator]
roles = ["read"]
passwords = ["{format_password_hashes(password_hashes("all"))}"]
""")
    os.replace(fresh, path)


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    directory = tmp_path_factory.mktemp("secured")
    certificates, access = directory / "certificates", directory / "access.toml"
    create_certificates(certificates, ["peer1", "peer2", "peer3"], ["localhost", "127.0.0.1"])
    _access(access)
    with LocalCluster(directory, free_ports(3)) as cluster:
        secured = Secured(cluster, certificates, access)
        for peer in cluster.peers:
            peer.environment |= {
                "Z4_ACCESS_FILE": str(access),
                "Z4_TLS_CERT_FILE": str(certificates / f"{peer.name}.crt"),
                "Z4_TLS_KEY_FILE": str(certificates / f"{peer.name}.key"),
                "Z4_TLS_CA_FILE": str(certificates / "ca.crt"),
                "Z4_SQL_REQUIRE_SECURE_TRANSPORT": "true",
            }
        cluster.start_joining()
        cluster.wait_ready()
        for peer in cluster.peers:
            cluster.wait_sql(peer)
        yield secured


def _create(namespace: str) -> bytes:
    return pb.CreateTaskRequest(namespace=namespace, metadata={"k": "v"}).SerializeToString()


def _refused(
    secured: Secured, path: str, request: bytes, token: str | None, peer: int = 0
) -> grpc.StatusCode:
    with pytest.raises(grpc.RpcError) as rejected:
        secured.call(peer, path, request, token)
    code: grpc.StatusCode = rejected.value.code()  # type: ignore[attr-defined]  # grpc is untyped
    return code


def test_every_peer_authorizes_calls_by_token_role_and_namespace(secured: Secured) -> None:
    """Every peer checks the role and the namespaces of the caller's token.

    A follower checks them itself before it forwards the call to the leader with the peer token.
    """
    path = "/z4.Collection/CreateTask"
    for peer in range(3):
        response = pb.CreateTaskResponse.FromString(secured.call(peer, path, _create("mail_out"), MAILER))
        assert response.task.id
        assert _refused(secured, path, _create("mail_out"), None, peer) is grpc.StatusCode.UNAUTHENTICATED
        assert _refused(secured, path, _create("mail_out"), "guess", peer) is grpc.StatusCode.UNAUTHENTICATED
        assert _refused(secured, path, _create("other"), MAILER, peer) is grpc.StatusCode.PERMISSION_DENIED
    removal = pb.RemoveClusterMemberRequest(member_id="peer3").SerializeToString()
    rejected = _refused(secured, "/z4.Admin/RemoveClusterMember", removal, MAILER)
    assert rejected is grpc.StatusCode.PERMISSION_DENIED
    secured.call(0, path, _create("other"), ADMIN)


def test_each_change_is_audited_once_on_every_request_path(secured: Secured) -> None:
    """Each change produces exactly one audit event, which names the user and not a forwarding peer.

    This applies to requests to the leader and to a follower, over both gRPC and JSON.
    """
    collection, expected = "/z4.Collection/", Counter[tuple[object, ...]]()
    for peer in range(3):
        namespace = f"mail_audit{peer}"
        tasks = [pb.CreateTaskRequest(namespace=namespace, tts_seconds=999, payload=b"secret")] * 5
        created = secured.call(
            peer, f"{collection}CreateTasks", pb.CreateTasksRequest(tasks=tasks).SerializeToString(), MAILER
        )
        with secured.stream(peer, f"{collection}CreateTaskStream", MAILER) as stream:
            for _ in range(7):
                stream.send(pb.CreateTaskRequest(namespace="mail_streamed", tts_seconds=999))
            wait_for(lambda stream=stream: len(stream.received) == 7, description="all are created")  # type: ignore[misc]
        one = pb.CreateTasksResponse.FromString(created).results[0].task_id
        cancel = pb.ChangeTaskRequest(namespace=namespace, task_id=one, cancel={})
        secured.call(peer, f"{collection}ChangeTask", cancel.SerializeToString(), MAILER)
        assert _refused(secured, f"{collection}ChangeTask", cancel.SerializeToString(), MAILER, peer)
        for change in ("redrive", "purge"):
            for dry_run in (True, False):
                request = pb.ChangeTasksRequest(
                    namespace=namespace,
                    change=change,
                    all_tasks=True,
                    dry_run=dry_run,
                    states=["scheduled", "canceled"],
                )
                secured.call(peer, f"{collection}ChangeTasks", request.SerializeToString(), ADMIN)
        setting = pb.UpdateNamespaceRequest(namespace=namespace, max_attempts=7)
        secured.json(peer, "/z4.Admin/UpdateNamespace", MessageToDict(setting), ADMIN)
        expected += Counter(
            [
                ("create", "mailer", namespace, 5),
                ("cancel", "mailer", namespace, 1),
                ("redrive", "root", namespace, 1),
                ("purge", "root", namespace, 5),
                ("set", "root", namespace, 1),
            ]
        )

    def read_audit_events(namespace: str = "mail_audit") -> list[dict[str, Any]]:
        lines = [line for peer in secured.peers for line in peer.log.read_text().splitlines()]
        events = [json.loads(line) for line in lines if '"audit"' in line]
        return [event for event in events if str(event["namespace"]).startswith(namespace)]

    def acts() -> Counter[tuple[object, ...]]:
        return Counter(
            (each["action"], each["user"], each["namespace"], each["count"]) for each in read_audit_events()
        )

    wait_for(lambda: acts().total() >= expected.total(), description="all audit events")
    assert acts() == expected
    wait_for(
        lambda: sum(event["count"] for event in read_audit_events("mail_streamed")) == 3 * 7,
        description="the audit events of streams",
    )
    assert all(re.fullmatch(r"127\.0\.0\.1:\d+", str(event["address"])) for event in read_audit_events()), (
        read_audit_events()
    )
    assert {event["outcome"] for event in read_audit_events()} == {"done"} and "secret" not in str(
        read_audit_events()
    )
    assert [event["settings"] for event in read_audit_events() if event["action"] == "set"] == [
        {"max_attempts": 7}
    ] * 3


def test_every_peer_authorizes_streams_by_namespace(secured: Secured) -> None:
    """Every peer rejects a stream on a namespace that the caller may not access.

    A follower reports the permission error itself, although it would forward the stream to the leader.
    """
    inner = pb.StreamTasksRequest(namespace="other").SerializeToString() + b"\x7a\x01\xff"
    consume = pb.ConsumeRequest(start=pb.ConsumeStart(namespaces=["other"]))
    forbidden = [
        ("/z4.Queue/Consume", consume.SerializeToString()),
        ("/z4.Collection/GetTaskStream", pb.StreamTasksRequest(namespace="other").SerializeToString()),
        ("/z4.Collection/GetTaskStream", bytes((0x0A, len(inner))) + inner),
    ]
    for peer in range(3):
        for path, start in forbidden:
            with secured.stream(peer, path, EATER) as stream:
                stream.send(start)
                assert stream.ended.wait(60), f"{path} at peer {peer + 1} was left open"
                assert stream.error is not None and stream.error.code() is grpc.StatusCode.PERMISSION_DENIED
                assert not stream.received
        with secured.stream(peer, "/z4.Queue/Pull", EATER, queue="mail_in") as stream:
            stream.send(pb.PullAck(reference=pb.TaskReference(queue="other", task_id="0" * 26)))
            assert stream.ended.wait(60), f"Pull at peer {peer + 1} was left open"
            assert stream.error is not None and stream.error.code() is grpc.StatusCode.PERMISSION_DENIED
        with secured.stream(peer, "/z4.Collection/GetTaskStream", EATER) as stream:
            path = "/z4.Collection/CreateTask"
            created = pb.CreateTaskResponse.FromString(
                secured.call(peer, path, _create("mail_in"), ADMIN)
            ).task
            stream.send(pb.PullRequest(start_req=pb.StreamTasksRequest(namespace="mail_in")))
            wait_for(lambda stream=stream: len(stream.received) == 1, description="the delivery")  # type: ignore[misc]
            stream.send(pb.PullRequest(ack=pb.AckReference(namespace="mail_in", task_id=created.id)))
            request = pb.GetTaskRequest(namespace="mail_in", task_id=created.id, linearizable=True)
            get_task = partial(
                secured.call, peer, "/z4.Collection/GetTask", request.SerializeToString(), ADMIN
            )
            wait_for(
                lambda get_task=get_task: pb.Task.FromString(get_task()).state == "done",
                description="it is done",
            )  # type: ignore[misc]
            assert not stream.ended.is_set()


def test_open_streams_close_when_permissions_are_revoked(secured: Secured) -> None:
    """Revoking a user's permissions closes the streams that the user has open.

    This includes streams of users without namespace restrictions, and streams that a follower forwards.
    """
    start = pb.ConsumeRequest(start=pb.ConsumeStart(namespaces=["leaving"]), credit=9)
    opened: list[tuple[str, bytes]] = [
        ("/z4.Queue/Consume", start.SerializeToString()),
        ("/z4.Collection/GetTaskStream", pb.StreamTasksRequest(namespace="left").SerializeToString()),
        ("/z4.Queue/Pull", b""),
        ("/z4.Collection/CreateTasksStream", _batch("leaving")),
        ("/z4.Collection/CreateTaskStream", _create("leaving")),
    ]
    with ExitStack() as stack:
        streams = []
        for peer in range(3):
            for path, first in opened:
                stream = stack.enter_context(secured.stream(peer, path, LEAVER, queue="left"))
                stream.send(first)
                streams.append((f"{path} at peer {peer + 1}", stream))
        for description, stream in streams:
            if "Consume" in description or "Create" in description:
                wait_for(lambda stream=stream: bool(stream.received), description=description)  # type: ignore[misc]
        assert not any(stream.ended.is_set() for _, stream in streams)
        try:
            _access(secured.access, leaver="")
            for description, stream in streams:
                assert stream.ended.wait(HANG_TIMEOUT_S), f"{description} is still open"
            for description, stream in streams:
                assert stream.error is not None, description
                assert stream.error.code() is grpc.StatusCode.PERMISSION_DENIED, description
        finally:
            _access(secured.access)


def test_batches_accepted_before_a_denied_batch_receive_responses(secured: Secured) -> None:
    for peer in range(3):
        with secured.stream(peer, "/z4.Collection/CreateTasksStream", MAILER) as stream:
            for namespace in ("mail_out", "mail_out", "other", "mail_out"):
                stream.send(_batch(namespace))
            assert stream.ended.wait(60), f"the stream at peer {peer + 1} was left open"
            responses = [pb.CreateTasksResponse.FromString(data) for _, data in stream.received]
            assert [[one.status for one in response.results] for response in responses] == [[0], [0]]
            assert stream.error is not None
            assert stream.error.code() is grpc.StatusCode.PERMISSION_DENIED


def test_namespace_list_contains_only_readable_namespaces(secured: Secured) -> None:
    for namespace in ("mail_out", "other", "mail_a", "zz"):
        secured.call(0, "/z4.Collection/CreateTask", _create(namespace), ADMIN)
    for peer in range(3):
        for token in (ADMIN, VIEWER):
            names, page = [], ""
            while True:
                request = pb.ListNamespacesRequest(
                    page_size=1, page_token=page, linearizable=True
                ).SerializeToString()
                response = pb.ListNamespacesResponse.FromString(
                    secured.call(peer, "/z4.Admin/ListNamespaces", request, token)
                )
                names += [one.id for one in response.namespaces]
                page = response.next_page_token
                if not page:
                    break
            assert {"mail_a", "mail_out"} <= set(names)
            assert {"other", "zz"} <= set(names) if token == ADMIN else all("mail_" in one for one in names)


def _batch(namespace: str) -> bytes:
    return pb.CreateTasksRequest(tasks=[pb.CreateTaskRequest(namespace=namespace)]).SerializeToString()


def test_service_and_peer_ports_reject_plaintext_connections(secured: Secured) -> None:
    for port in (secured.peers[0].ports.service, secured.peers[0].ports.peer):
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel, pytest.raises(grpc.RpcError):
            channel.unary_unary("/z4.Admin/CheckHealth")(b"", timeout=HANG_TIMEOUT_S)


@pytest.mark.parametrize("required", [None, "false"])
def test_sql_requires_tls_except_from_loopback_by_default(tmp_path: Path, required: str | None) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(("192.0.2.1", 9))
        except OSError:
            pytest.skip("this machine has only loopback addresses")
        outside = probe.getsockname()[0]
    create_certificates(tmp_path, ["peer1"], ["127.0.0.1"])
    _access(tmp_path / "access.toml")
    with LocalCluster(tmp_path, free_ports(1)) as cluster:
        (peer,) = cluster.peers
        peer.environment |= {
            "Z4_ACCESS_FILE": str(tmp_path / "access.toml"),
            "Z4_TLS_CERT_FILE": str(tmp_path / "peer1.crt"),
            "Z4_TLS_KEY_FILE": str(tmp_path / "peer1.key"),
            "Z4_TLS_CA_FILE": str(tmp_path / "ca.crt"),
            "Z4_SQL_REQUIRE_SECURE_TRANSPORT": required or "",
        }
        peer.start()
        cluster.wait_sql(peer)

        def log_in(host: str, password: str = "all", **options: Any) -> int:
            try:
                pymysql.connect(
                    host=host, port=peer.ports.sql, user="operator", password=password, **options
                ).close()
            except pymysql.err.OperationalError as error:
                return int(error.args[0])
            return 0

        assert log_in("127.0.0.1", ssl_disabled=True) == log_in(outside, ssl={"check_hostname": False}) == 0
        found = [log_in(outside, password, ssl_disabled=True) for password in ("all", "wrong")]
        assert found == ([0, 1045] if required else [3159, 3159])


def test_metrics_port_listens_only_on_localhost(secured: Secured) -> None:
    """The metrics port accepts connections only on localhost.

    The test uses 127.0.0.2 in place of an external address of this machine.
    """
    ports = secured.peers[0].ports
    with socket.create_connection(("127.0.0.2", ports.service), timeout=HANG_TIMEOUT_S):
        pass
    with socket.create_connection(("127.0.0.1", ports.metrics), timeout=HANG_TIMEOUT_S):
        pass
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.2", ports.metrics), timeout=HANG_TIMEOUT_S)


def test_peer_port_requires_a_certificate_from_the_cluster_ca(secured: Secured, tmp_path: Path) -> None:
    ca = (secured.certificates / "ca.crt").read_bytes()
    create_certificates(tmp_path / "foreign", ["peer1"], ["127.0.0.1"])
    foreign = tmp_path / "foreign"
    for credentials in (
        grpc.ssl_channel_credentials(ca),
        grpc.ssl_channel_credentials(
            ca, (foreign / "peer1.key").read_bytes(), (foreign / "peer1.crt").read_bytes()
        ),
    ):
        with (
            grpc.secure_channel(f"127.0.0.1:{secured.peers[0].ports.peer}", credentials) as channel,
            pytest.raises(grpc.RpcError),
        ):
            channel.unary_unary("/raftcore.Transport/Hello")(b"{}", timeout=HANG_TIMEOUT_S)


def test_sql_denies_queries_on_namespaces_without_permission(secured: Secured) -> None:
    with secured.sql("grafana", "seen", peer=1) as connection, connection.cursor() as cursor:
        query = "SELECT COUNT(*) FROM tasks WHERE namespace = %s AND deliver_at >= '2020-01-01'"
        cursor.execute(query, ("mail_out",))
        assert cursor.fetchone()[0] >= 0
        cursor.execute("SELECT name FROM namespaces")
        assert all(name.startswith("mail_") for (name,) in cursor.fetchall())
        for text in (
            query,
            "SELECT t.id FROM (SELECT 1) one LEFT JOIN tasks t "
            "ON t.namespace = %s AND t.deliver_at >= '2020-01-01'",
            "SELECT id FROM tasks WHERE namespace IN ('mail_out', %s) AND deliver_at >= '2020-01-01'",
            "SELECT id FROM tasks WHERE namespace = 'mail_out' AND deliver_at >= '2020-01-01' "
            "UNION SELECT id FROM tasks WHERE namespace = %s AND deliver_at >= '2020-01-01'",
        ):
            with pytest.raises(pymysql.err.OperationalError) as rejected:
                cursor.execute(text, ("other",))
            assert rejected.value.args[0] == 1142, text


def test_sql_tables_hide_rows_of_namespaces_without_permission(secured: Secured) -> None:
    for namespace in ("other", "mail_out"):
        secured.call(0, "/z4.Collection/CreateTask", _create(namespace), ADMIN)
    start = pb.ConsumeRequest(
        start=pb.ConsumeStart(namespaces=["other", "mail_out"], consumer="everywhere"), credit=9
    )
    credentials = grpc.ssl_channel_credentials((secured.certificates / "ca.crt").read_bytes())
    token = (("authorization", f"Bearer {ADMIN}"),)
    with (
        grpc.secure_channel(secured.peers[0].service_address, credentials) as channel,
        Stream(channel, "/z4.Queue/Consume", metadata=token) as stream,
    ):
        stream.send(start)
        wait_for(lambda: len(stream.received) > 1, description="tasks are delivered")
        everything: Counter[str] = Counter()
        for peer in range(3):
            with secured.sql("operator", "all", peer=peer) as connection:
                everything += _rows_about(connection, "other")
            with secured.sql("grafana", "seen", peer=peer) as connection:
                assert not _rows_about(connection, "other")
                assert {"consumers", "leases", "namespaces"} <= set(_rows_about(connection, "mail_out"))
        seen = {"all_tasks", "backlog", "consumers", "leases", "metrics", "namespaces", "running"}
        # `changes` and `alerts` also name the namespace if its tasks have been overdue for long enough.
        assert set(everything) - {"changes", "alerts"} == seen, "it was there to be seen"


def _rows_about(connection: pymysql.Connection, namespace: str) -> Counter[str]:
    """Return the number of rows that mention `namespace` in each small table that lists namespaces."""
    found: Counter[str] = Counter()
    with connection.cursor() as cursor:
        cursor.execute("SHOW TABLES")
        tables = {name for (name,) in cursor.fetchall()} - {
            "search",
            "tasks",
            "task_events",
            "task_explanations",
            "task_failures",
            "task_steps",
            "members",
        }
        if connection.user != b"operator":
            tables.remove("metrics")  # It requires the read role in all namespaces.
        for table in sorted(tables):
            cursor.execute(f"SELECT * FROM {table}")  # noqa: S608 - the name comes from the server
            found[table] = sum(
                any(namespace == value or f'"{namespace}"' in str(value) for value in row)
                for row in cursor.fetchall()
            )
    return +found


def test_sql_login_requires_tls_and_valid_credentials(secured: Secured) -> None:
    for user, password, tls, code in (
        ("grafana", "seen", False, 3159),
        ("grafana", "wrong", True, 1045),
        ("nobody", "seen", True, 1045),
        ("mailer", "", True, 1045),
        ("root", "", True, 1045),
    ):
        with pytest.raises(pymysql.err.OperationalError) as rejected:
            secured.sql(user, password, tls=tls)
        assert rejected.value.args[0] == code, (user, tls)


def test_changed_password_is_reloaded_without_a_restart(secured: Secured) -> None:
    try:
        _access(secured.access, passwords="changed")

        def changed() -> bool:
            try:
                secured.sql("grafana", "changed").close()
            except pymysql.err.OperationalError:
                return False
            return True

        wait_for(changed, description="the new password opens SQL")
        with pytest.raises(pymysql.err.OperationalError):
            secured.sql("grafana", "seen")
    finally:
        _access(secured.access)


def test_new_certificate_is_served_without_a_restart(secured: Secured) -> None:
    files = [secured.certificates / f"peer2.{part}" for part in ("crt", "key")]
    former = [file.read_bytes() for file in files]
    assert (_read_over_grpc(secured, 1), _read_over_sql(secured, 1)) == ("peer2", "peer2")
    try:
        for file in files:
            fresh = file.with_suffix(".new")
            fresh.write_bytes((secured.certificates / f"peer3{file.suffix}").read_bytes())
            os.replace(fresh, file)
        wait_for(lambda: _read_over_grpc(secured, 1) == "peer3", description="gRPC shows the new certificate")
        wait_for(lambda: _read_over_sql(secured, 1) == "peer3", description="SQL shows the new certificate")
    finally:
        for file, content in zip(files, former, strict=True):
            file.write_bytes(content)


def test_status_reports_disk_space_and_certificate_expiry_of_each_member(
    secured: Secured, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("Z4_TOKEN", ADMIN)
    request = ["-t", secured.peers[1].service_address, "--ca", str(secured.certificates / "ca.crt")]

    def members() -> list[dict[str, object]]:
        capsys.readouterr()
        assert z4t.main([*request, "status", "-o", "json"]) == 0
        found: list[dict[str, object]] = json.loads(capsys.readouterr().out)["members"]
        return found

    wait_for(
        lambda: all(one["disk_free_bytes"] for one in members()), description="every member reports its disk"
    )
    ends = {
        datetime.fromisoformat(str(one["certificate_expires_at"])) - datetime.now(UTC) for one in members()
    }
    assert min(ends) > timedelta(days=800)
    assert z4t.main([*request, "status"]) == 0
    table = capsys.readouterr().out
    assert table.count(" free") == 3 and table.count("expires in 2 y") == 3, table


def _read_over_grpc(secured: Secured, peer: int) -> str:
    context = ssl.create_default_context(cafile=secured.certificates / "ca.crt")
    context.set_alpn_protocols(["h2"])
    with (
        socket.create_connection(
            ("127.0.0.1", secured.peers[peer].ports.service), timeout=HANG_TIMEOUT_S
        ) as bare,
        context.wrap_socket(bare, server_hostname="127.0.0.1") as tls_socket,
    ):
        return _common_name(tls_socket)


def _read_over_sql(secured: Secured, peer: int) -> str:
    with secured.sql("operator", "all", peer=peer) as connection:
        return _common_name(connection._sock)


def _common_name(connection: ssl.SSLSocket) -> str:
    certificate = connection.getpeercert()
    assert certificate is not None
    return dict(pair for (pair,) in certificate["subject"])["commonName"]
