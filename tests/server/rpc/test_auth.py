"""Tests for authentication and authorization on the service port: tokens, passwords, roles and scopes."""

import time
from base64 import b64encode
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest
from grpc import StatusCode
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest
from hypothesis import given
from hypothesis import strategies as st

from h2rpc.grpc_app import GrpcApp
from h2rpc.grpc_messages import MessageParser
from h2rpc.listener import Listener, ListenerConfig
from tests.access.access_files import CONTENT, TOKEN, replace_file
from tests.api_errors import raises_api_error
from tests.waiting import HANG_TIMEOUT_S
from z4sql.access.users import (
    User,
    UserRole,
    UserStore,
    format_password_hashes,
    password_hashes,
    token_hash,
)
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.rpc.auth import Guard
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.forwarding import FORWARDED
from z4sql.server.rpc.grpc_services import Services, direct_calls, make_admission_check
from z4sql.server.rpc.messages import parse_subscription
from z4sql.server.rpc.methods import CallHeaders, Methods, ResponseCallback

_CLIENT = "127.0.0.1:1"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "access.toml"
    path.write_text(CONTENT)
    return path


@pytest.mark.parametrize("method", ["ListKeys", "WatchKeys"])
def test_listing_keys_requires_read_access_to_whole_prefix(file: Path, method: str) -> None:
    file.write_text(CONTENT.replace('"produce", "consume"', '"read"'))
    guard = Guard(UserStore(file))
    for prefix in ("welcome_", "welcome_emails"):
        _call(guard, f"/z4.KeyValue/{method}", pb.ListKeysRequest(prefix=prefix).SerializeToString())
    for prefix in ("", "welcome", "billing"):
        with raises_api_error(CallError, "ROLE_REQUIRED", match=f"'read' .* '{prefix}'"):
            _call(guard, f"/z4.KeyValue/{method}", pb.ListKeysRequest(prefix=prefix).SerializeToString())


def _call(guard: Guard, path: str, data: bytes = b"", token: str = TOKEN, **metadata: str) -> None:
    headers = [*metadata.items()]
    if token:
        headers.append(("authorization", f"Bearer {token}"))
    admitted = guard.admit(path, headers, _CLIENT)
    if admitted is not None:
        admitted.check(data)


_CREATE = "/z4.Collection/CreateTask"


@pytest.mark.parametrize(
    ("path", "data", "token", "code"),
    [
        (_CREATE, pb.CreateTaskRequest(namespace="welcome_emails"), TOKEN, None),
        (_CREATE, pb.CreateTaskRequest(namespace="other"), TOKEN, StatusCode.PERMISSION_DENIED),
        (_CREATE, pb.CreateTaskRequest(namespace="billing"), "", StatusCode.UNAUTHENTICATED),
        (_CREATE, pb.CreateTaskRequest(namespace="billing"), "guess", StatusCode.UNAUTHENTICATED),
        (
            "/z4.Collection/CreateTasks",
            pb.CreateTasksRequest(
                tasks=[pb.CreateTaskRequest(namespace=name) for name in ("billing", "other")]
            ),
            TOKEN,
            StatusCode.PERMISSION_DENIED,
        ),
        (
            "/z4.Queue/Consume",
            pb.ConsumeRequest(start=pb.ConsumeStart(namespaces=["billing", "other"])),
            TOKEN,
            StatusCode.PERMISSION_DENIED,
        ),
        ("/z4.Queue/Consume", pb.ConsumeRequest(credit=5), TOKEN, None),
        *(
            (
                "/z4.Queue/Consume",
                pb.ConsumeRequest(start=pb.ConsumeStart(namespaces=[pattern])),
                TOKEN,
                None if is_granted else StatusCode.PERMISSION_DENIED,
            )
            for pattern, is_granted in (
                ("welcome_*", True),
                ("welcome_em*", True),
                ("billing*", False),
                ("*", False),
            )
        ),
        *(
            (
                "/z4.Schedules/SetSchedule",
                pb.SetScheduleRequest(schedule=pb.Schedule(namespace=namespace)),
                TOKEN,
                None if namespace == "billing" else StatusCode.PERMISSION_DENIED,
            )
            for namespace in ("billing", "other")
        ),
        ("/z4.Schedules/ListSchedules", pb.ListSchedulesRequest(), TOKEN, StatusCode.PERMISSION_DENIED),
        (
            "/z4.Collection/GetTask",
            pb.GetTaskRequest(namespace="billing"),
            TOKEN,
            StatusCode.PERMISSION_DENIED,
        ),
        (
            "/z4.Admin/RemoveClusterMember",
            pb.RemoveClusterMemberRequest(),
            TOKEN,
            StatusCode.PERMISSION_DENIED,
        ),
        (
            "/z4.Collection/ChangeTasks",
            pb.ChangeTasksRequest(namespace="billing"),
            TOKEN,
            StatusCode.PERMISSION_DENIED,
        ),
        ("/z4.KeyValue/SetKey", pb.SetKeyRequest(key="welcome_a", lease="billing"), TOKEN, None),
        ("/z4.KeyValue/SetKey", pb.SetKeyRequest(key="other"), TOKEN, StatusCode.PERMISSION_DENIED),
        (
            "/z4.KeyValue/SetKey",
            pb.SetKeyRequest(key="billing", lease="other"),
            TOKEN,
            StatusCode.PERMISSION_DENIED,
        ),
        (
            "/z4.KeyValue/WriteKeys",
            pb.WriteKeysRequest(
                operations=[pb.KeyOperation(set=pb.KeySet(key="billing"))],
                conditions=[pb.KeyCondition(key="other")],
            ),
            TOKEN,
            StatusCode.PERMISSION_DENIED,
        ),
        ("/z4.KeyValue/EndLease", pb.EndLeaseRequest(name="other"), TOKEN, StatusCode.PERMISSION_DENIED),
        ("/z4.KeyValue/GetKey", pb.GetKeyRequest(key="billing"), TOKEN, StatusCode.PERMISSION_DENIED),
        ("/z4.Admin/SomethingNew", pb.Status(), TOKEN, StatusCode.PERMISSION_DENIED),
        ("/grpc.health.v1.Health/Check", pb.Status(), "", None),
        ("/z4.Admin/RemoveClusterMember", pb.RemoveClusterMemberRequest(), "between peers", None),
    ],
)
def test_calls_need_a_token_a_role_and_the_namespace(
    file: Path, path: str, data: pb.CreateTaskRequest, token: str, code: StatusCode | None
) -> None:
    guard = Guard(UserStore(file))
    if code is None:
        _call(guard, path, data.SerializeToString(), token)
        return
    with pytest.raises(CallError) as rejection:
        _call(guard, path, data.SerializeToString(), token)
    assert rejection.value.code is code


def test_operate_role_allows_granted_namespaces_but_not_cluster_administration(tmp_path: Path) -> None:
    path = tmp_path / "access.toml"
    team = f'roles = ["operate"]\nnamespaces = ["mail_*"]\ntokens = ["{token_hash(TOKEN).hex()}"]\n'
    path.write_text("[users.team]\n" + team)
    guard = Guard(UserStore(path))
    calls = {
        "Collection/ChangeTasks": pb.ChangeTasksRequest,
        "Collection/CreateTask": pb.CreateTaskRequest,
        "Collection/GetTask": pb.GetTaskRequest,
        "Admin/UpdateNamespace": pb.UpdateNamespaceRequest,
    }
    for method, message in calls.items():
        _call(guard, f"/z4.{method}", message(namespace="mail_welcome").SerializeToString())
        with pytest.raises(CallError) as rejection:
            _call(guard, f"/z4.{method}", message(namespace="billing").SerializeToString())
        assert rejection.value.code is StatusCode.PERMISSION_DENIED
    for method in ("AddClusterMember", "RemoveClusterMember", "RegisterMember", "Backup"):
        with pytest.raises(CallError):
            _call(guard, f"/z4.Admin/{method}")


@pytest.mark.parametrize(
    ("granted", "scope", "is_allowed"),
    [
        ("shop.*", "shop.*", True),
        ("shop.*", "shop.eu.*", True),
        ("shop.*", "shop*", False),
        ("shop.*", "*", False),
        ("shop.eu.*", "shop.*", False),
        ("shop.eu.send", "shop.*", False),
        ("shop.eu.send", "shop.eu.send*", False),
    ],
)
def test_scope_of_a_task_needs_a_grant_for_the_whole_pattern(
    tmp_path: Path, granted: str, scope: str, is_allowed: bool
) -> None:
    path = tmp_path / "access.toml"
    hashed = token_hash(TOKEN).hex()
    path.write_text(f'[users.some]\nroles = ["produce"]\nnamespaces = ["{granted}"]\ntokens = ["{hashed}"]\n')
    guard = Guard(UserStore(path))
    task = pb.CreateTaskRequest(namespace="shop.eu.send", batch="b", scope=scope)
    calls = {
        **{f"CreateTask{kind}": task for kind in ("", "Async", "Stream", "StreamAsync")},
        **{f"CreateTasks{kind}": pb.CreateTasksRequest(tasks=[task]) for kind in ("", "Stream")},
        "CancelBatch": pb.CancelBatchRequest(namespace=scope, batch="b"),
    }
    for method, request in calls.items():
        with nullcontext() if is_allowed else pytest.raises(CallError, match="lacks the role"):
            _call(guard, f"/z4.Collection/{method}", request.SerializeToString())


def test_scoped_reader_lists_consumers_only_in_granted_namespaces(tmp_path: Path) -> None:
    path = tmp_path / "access.toml"
    hashed = token_hash(TOKEN).hex()
    path.write_text(f'[users.some]\nroles = ["read"]\nnamespaces = ["billing"]\ntokens = ["{hashed}"]\n')
    guard = Guard(UserStore(path))

    def get_rows(namespace: str) -> None:
        request = pb.GetRowsRequest(table="consumers", namespace=namespace)
        _call(guard, "/z4.Admin/GetRows", request.SerializeToString(), TOKEN)

    get_rows("billing")
    for namespace in ("other", ""):
        with pytest.raises(CallError) as rejection:
            get_rows(namespace)
        assert rejection.value.code is StatusCode.PERMISSION_DENIED


_STREAM = "/z4.Collection/GetTaskStream"


def test_no_encoding_of_subscription_bypasses_authorization(file: Path) -> None:
    """A client cannot subscribe to a forbidden namespace by encoding its request in an unusual way.

    The permission check must see the same namespace as the handler, whatever else the message contains.
    """
    guard = Guard(UserStore(file))
    plain = pb.StreamTasksRequest(request_id="r", namespace="other").SerializeToString()
    garbage = b"\x7a\x01\xff"
    starts = [plain, plain + garbage, *(_message(1, inner) for inner in (plain, plain + garbage))]
    for start in starts:
        with pytest.raises(CallError) as rejection:
            _call(guard, _STREAM, start)
        assert rejection.value.code is StatusCode.PERMISSION_DENIED
    acknowledgement = pb.PullRequest(ack=pb.AckReference(task_id="x")).SerializeToString()
    for nothing in (b"", b"\xff", garbage, acknowledgement):
        with pytest.raises(CallError):
            _call(guard, _STREAM, nothing)


def test_acks_on_authorized_subscription_are_accepted(file: Path) -> None:
    guard = Guard(UserStore(file))
    admitted = guard.admit(_STREAM, [("authorization", f"Bearer {TOKEN}")], _CLIENT)
    assert admitted is not None
    admitted.check(pb.PullRequest(start_req=pb.StreamTasksRequest(namespace="billing")).SerializeToString())
    admitted.check(
        pb.PullRequest(ack=pb.AckReference(namespace="billing", task_id="0" * 26)).SerializeToString()
    )


_SCOPED = [
    rpc for rpc in Rpc if rpc.declaration.namespaces or rpc.declaration.keys or rpc.declaration.key_prefix
]


@pytest.mark.parametrize("path", _SCOPED)
def test_undecodable_request_is_rejected_by_every_scoped_method(tmp_path: Path, path: str) -> None:
    """Every method that checks permissions on its request rejects a request that cannot be decoded.

    A handler must never receive a request that was not checked.
    """
    file = tmp_path / "access.toml"
    replace_file(file, CONTENT.replace('"produce", "consume"', '"operate"'))
    for data in (b"\xff", b"\x0a\x05\xff", b"\x12\xff"):
        with pytest.raises(CallError) as rejection:
            _call(Guard(UserStore(file)), path, data)
        assert rejection.value.code is StatusCode.INVALID_ARGUMENT


def test_revoking_permissions_terminates_open_streams(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("z4sql.access.users._POLL_S", 0.0)
    guard = Guard(UserStore(file))
    headers = [("authorization", f"Bearer {TOKEN}")]
    consuming = guard.admit("/z4.Queue/Consume", headers, _CLIENT)
    pulling = guard.admit("/z4.Queue/Pull", [*headers, ("queue", "billing")], _CLIENT)
    forwarded = guard.admit(
        "/z4.Queue/Consume", [(FORWARDED, "1"), ("authorization", "Bearer between peers")], _CLIENT
    )
    assert consuming is not None and pulling is not None and forwarded is not None
    start = pb.ConsumeStart(namespaces=["billing", "welcome_emails"])
    consuming.check(pb.ConsumeRequest(start=start).SerializeToString())

    def reload_with(content: str) -> list[str]:
        """Replace the access file with ``content``, and return the resulting status code of each stream."""
        version = guard.version
        replace_file(file, content)
        assert guard.version != version
        codes = []
        for admitted in (consuming, pulling, forwarded):
            try:
                admitted.reauthorize()
                codes.append("OK")
            except CallError as failure:
                codes.append(failure.code.name)
        return codes

    assert reload_with(CONTENT + "\n") == ["OK", "OK", "OK"]
    assert reload_with(CONTENT.replace('"produce", "consume"', "")) == ["PERMISSION_DENIED"] * 2 + ["OK"]
    assert reload_with(CONTENT.replace('"welcome_*", ', "")) == ["PERMISSION_DENIED", "OK", "OK"]
    assert reload_with(CONTENT.replace(token_hash(TOKEN).hex(), "0" * 64)) == ["UNAUTHENTICATED"] * 2 + ["OK"]
    assert reload_with(CONTENT.replace("between peers", "another")) == ["OK", "OK", "UNAVAILABLE"]


@given(st.binary(max_size=40) | st.binary(max_size=30).map(lambda inner: _message(1, inner)))
def test_guard_checks_the_namespace_that_subscription_uses(data: bytes) -> None:
    try:
        namespace, _ = parse_subscription(data)
    except CallError:
        return
    seen: list[str] = []

    class RecordingUser(User):
        def can_access(self, role: UserRole, namespace: str) -> bool:
            seen.append(namespace)
            return True

    user = RecordingUser("u", frozenset(UserRole))
    _call(Guard(SimpleNamespace(by_token=lambda _token: user)), _STREAM, data)
    assert seen == [namespace]


def _message(number: int, inner: bytes) -> bytes:
    return bytes((number << 3 | 2, len(inner))) + inner


@pytest.mark.parametrize("is_direct", [False, True])
async def test_unauthenticated_call_is_rejected_before_body_is_received(file: Path, is_direct: bool) -> None:
    """The server rejects an unauthenticated call without waiting for its body.

    Otherwise an unauthenticated client could fill the memory that all incoming messages share.
    """
    methods = Methods(Guard(UserStore(file)))

    def begin(data: bytes, _headers: CallHeaders, respond: ResponseCallback) -> None:
        respond(data)

    methods.unary_direct(_CREATE, begin)
    application = GrpcApp(admit=make_admission_check(methods))
    application.add_generic_rpc_handlers((methods,))
    direct = direct_calls(methods) if is_direct else {}
    config = ListenerConfig(is_authenticated=Guard(UserStore(file)).has_valid_token)
    listener = Listener(application, "127.0.0.1", 0, config=config, small_calls=direct)
    await listener.start()
    data = pb.CreateTaskRequest(namespace="billing").SerializeToString()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{listener.port}") as channel:
        call = channel.stream_unary(_CREATE)(timeout=HANG_TIMEOUT_S)
        assert await call.code() is StatusCode.UNAUTHENTICATED
        call = channel.stream_unary(_CREATE)(
            timeout=HANG_TIMEOUT_S, metadata=(("authorization", f"Bearer {TOKEN}"),)
        )
        await call.write(data)
        await call.done_writing()
        assert await call == data
    await listener.stop(0)


@pytest.mark.parametrize("is_direct", [False, True])
async def test_unauthenticated_request_is_not_decompressed(
    file: Path, is_direct: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server does not decompress the request of an unauthenticated client.

    A few compressed kilobytes could block the event loop while they expand to megabytes.
    """
    methods = Methods(Guard(UserStore(file)))
    methods.unary_direct(_CREATE, lambda data, _headers, respond: respond(data))
    services, application = Services(methods), GrpcApp(admit=make_admission_check(methods))
    services.add_to(application)
    listener = Listener(application, "127.0.0.1", 0, small_calls=direct_calls(methods) if is_direct else {})
    await listener.start()
    monkeypatch.setattr(MessageParser, "_decompress_inline", lambda *_: pytest.fail("unpacked"))
    packed = {"compression": grpc.Compression.Gzip, "timeout": 60}
    async with grpc.aio.insecure_channel(f"127.0.0.1:{listener.port}") as channel:
        with pytest.raises(grpc.aio.AioRpcError) as rejection:
            await channel.unary_unary(_CREATE)(bytes(1 << 20), **packed)
        assert rejection.value.code() is StatusCode.UNAUTHENTICATED
        monkeypatch.undo()
        for path in ("/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"):
            call = channel.unary_stream(path)(bytes(1 << 20), timeout=HANG_TIMEOUT_S)
            assert await call.code() is StatusCode.RESOURCE_EXHAUSTED, "only small public calls need no token"
        request = ServerReflectionRequest(list_services="").SerializeToString()
        call = channel.stream_stream("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo")()
        await call.write(request)
        assert b"z4.Collection" in await call.read()
        call.cancel()
    await listener.stop(0)


def test_only_peers_may_mark_a_call_as_forwarded(file: Path) -> None:
    guard = Guard(UserStore(file))
    with pytest.raises(CallError) as rejection:
        guard.admit(_CREATE, [(FORWARDED, "1"), ("authorization", f"Bearer {TOKEN}")], _CLIENT)
    assert rejection.value.code is StatusCode.PERMISSION_DENIED
    assert guard.admit(_CREATE, [(FORWARDED, "1"), ("authorization", "Bearer between peers")], _CLIENT)


def test_namespace_in_metadata_is_authorized(file: Path) -> None:
    guard = Guard(UserStore(file))
    _call(guard, "/z4.Queue/Pull", queue="billing")
    with pytest.raises(CallError):
        _call(guard, "/z4.Queue/Pull", queue="other")


def basic(name: str, password: str) -> list[tuple[str, str]]:
    return [("authorization", "Basic " + b64encode(f"{name}:{password}".encode()).decode())]


async def test_login_token_is_invalidated_by_password_change_or_expiry(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    user_store = UserStore(file)
    guard = Guard(user_store)
    user, token = await guard.sign_in(basic("grafana", "secret"), _CLIENT)
    assert user.name == "grafana" and token is not None
    bearer = [("authorization", f"Bearer {token}")]
    assert guard.authenticate(bearer, _CLIENT) == user
    assert await guard.sign_in(bearer, _CLIENT) == (user, None)
    assert guard.has_valid_token([(b"authorization", f"Bearer {token}".encode())])
    assert not guard.has_valid_token([(b"authorization", b"Bearer guess")])
    for headers in (
        *(basic("grafana", "Secret"), basic("grafana", ""), basic("mailer", ""), basic("nobody", "secret")),
        *([("authorization", "Basic ?")], [("authorization", "Basic")], []),
    ):
        with pytest.raises(CallError) as rejection:
            await guard.sign_in(headers, _CLIENT)
        assert rejection.value.code is StatusCode.UNAUTHENTICATED
    # A password is valid only for logging in, and cannot authenticate other calls.
    with pytest.raises(CallError):
        guard.authenticate(basic("grafana", "secret"), _CLIENT)
    replace_file(
        file,
        CONTENT.replace(
            format_password_hashes(password_hashes("secret")), format_password_hashes(password_hashes("new"))
        ),
    )
    user_store.reload()
    with pytest.raises(CallError):
        guard.authenticate(bearer, _CLIENT)
    _, token = await guard.sign_in(basic("grafana", "new"), _CLIENT)
    now_s = time.monotonic()
    monkeypatch.setattr(time, "monotonic", lambda: now_s + 86_401)
    with pytest.raises(CallError):
        guard.authenticate([("authorization", f"Bearer {token}")], _CLIENT)
