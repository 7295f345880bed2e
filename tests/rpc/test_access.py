"""The access file, the guard of gRPC calls, and the development certificates."""

from __future__ import annotations

import os
import shutil
import ssl
import subprocess
import sys
import time
from base64 import b64encode
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice, pairwise
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA384
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand
from grpc import StatusCode
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest
from hypothesis import given
from hypothesis import strategies as st

from h2rpc.grpc_app import GrpcApp
from h2rpc.grpc_messages import Messages
from h2rpc.listener import ALPN, Listener
from z4sql.access import tls
from z4sql.access.certificates import make_set
from z4sql.access.tls import TlsFiles, client_contexts, server_context
from z4sql.access.users import (
    PEER,
    AccessBook,
    AccessFileError,
    Grant,
    User,
    UserRole,
    password_hashes,
    password_text,
    read_directory,
    token_hash,
)
from z4sql.cli import z4
from z4sql.cluster.peer_state import PeerState
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.rpc.auth import Guard
from z4sql.rpc.errors import CallError
from z4sql.rpc.forwarding import FORWARDED, Dialer, Leadership
from z4sql.rpc.grpc_services import Services, admission, direct_calls
from z4sql.rpc.messages import subscription_of
from z4sql.rpc.methods import Answer, CallHeaders, Methods

_CLIENT = "127.0.0.1:1"
TOKEN = "z4_" + "t" * 43
CONTENT = f"""
peer_token = "between peers"

[users.mailer]
roles = ["produce", "consume"]
namespaces = ["welcome_*", "billing"]
tokens = ["{token_hash(TOKEN).hex()}"]

[users.grafana]
roles = ["read"]
passwords = ["{password_text(password_hashes("secret"))}"]
connections_max = 3
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "access.toml"
    path.write_text(CONTENT)
    return path


def test_the_file_says_who_has_which_roles_where(file: Path) -> None:
    users = read_directory(file).users
    mailer = users["mailer"]
    assert mailer.may(UserRole.PRODUCE, "welcome_emails")
    assert mailer.may(UserRole.CONSUME, "billing")
    assert not mailer.may(UserRole.PRODUCE, "billing2")
    assert not mailer.may(UserRole.READ, "billing")
    assert users["grafana"].may(UserRole.READ, "anything")
    assert users["grafana"].connections_max == 3


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ('roles = ["reed"]', "users.x.roles: 'reed'"),
        ('roles = "read"', "users.x.roles: must be a list"),
        ('namespaces = ["a*b"]', "users.x.namespaces: 'a*b'"),
        ('passwords = ["secret"]', "users.x.passwords"),
        ('tokens = ["00"]', "users.x.tokens"),
        ("connections_max = -1", "users.x.connections_max"),
        ('rolls = ["read"]', "users.x.rolls: unknown key"),
    ],
)
def test_a_wrong_line_is_refused_by_its_name(tmp_path: Path, line: str, named: str) -> None:
    path = tmp_path / "access.toml"
    path.write_text(f"[users.x]\n{line}\n")
    with pytest.raises(AccessFileError, match=named.replace("*", r"\*")):
        read_directory(path)


def test_a_new_file_is_taken_up_and_a_broken_one_leaves_the_old_rights(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("z4sql.access.users._POLL_S", 0.0)
    book = AccessBook(file)
    assert book.by_token(TOKEN) is not None
    for broken in ("nonsense", ""):
        _replace(file, broken)
        assert book.by_token(TOKEN) is not None
    _replace(file, "[users.other]\n")
    assert book.by_token(TOKEN) is None
    assert book.by_name("other") is not None


def test_a_file_that_the_peer_may_read_only_later_is_taken_up(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("z4sql.access.users._POLL_S", 0.0)
    book, text = AccessBook(file), "[users.other]\n"
    _replace(file, "x" * len(text))
    assert book.by_name("other") is None
    _write_unseen(file, text)
    assert book.by_name("other") is not None


def _write_unseen(file: Path, text: str) -> None:
    """As `chmod` does it: neither the size nor the time of the content changes."""
    before = file.stat()
    while file.stat().st_ctime_ns == before.st_ctime_ns:  # a file system's clock has ticks
        file.write_text(text)
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert (file.stat().st_size, file.stat().st_mtime_ns) == (before.st_size, before.st_mtime_ns)


@pytest.mark.parametrize("method", ["ListKeys", "WatchKeys"])
def test_keys_are_listed_for_who_may_see_all_that_begin_so(file: Path, method: str) -> None:
    file.write_text(CONTENT.replace('"produce", "consume"', '"read"'))
    guard = Guard(AccessBook(file))
    for prefix in ("welcome_", "welcome_emails"):
        _call(guard, f"/z4.KeyValue/{method}", pb.ListKeysRequest(prefix=prefix).SerializeToString())
    for prefix in ("", "welcome", "billing"):
        with pytest.raises(CallError, match=f"lacks the role 'read' for keys that begin with '{prefix}'"):
            _call(guard, f"/z4.KeyValue/{method}", pb.ListKeysRequest(prefix=prefix).SerializeToString())


def _replace(path: Path, content: str) -> None:
    fresh = path.with_suffix(".new")
    fresh.write_text(content)
    os.replace(fresh, path)


def _call(guard: Guard, path: str, data: bytes = b"", token: str = TOKEN, **metadata: str) -> None:
    said = [*metadata.items()]
    if token:
        said.append(("authorization", f"Bearer {token}"))
    admitted = guard.admit(path, said, _CLIENT)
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
    guard = Guard(AccessBook(file))
    if code is None:
        _call(guard, path, data.SerializeToString(), token)
        return
    with pytest.raises(CallError) as refused:
        _call(guard, path, data.SerializeToString(), token)
    assert refused.value.code is code


def test_who_operates_does_all_but_members_within_the_grant(tmp_path: Path) -> None:
    path = tmp_path / "access.toml"
    team = f'roles = ["operate"]\nnamespaces = ["mail_*"]\ntokens = ["{token_hash(TOKEN).hex()}"]\n'
    path.write_text("[users.team]\n" + team)
    guard = Guard(AccessBook(path))
    calls = {
        "Collection/ChangeTasks": pb.ChangeTasksRequest,
        "Collection/CreateTask": pb.CreateTaskRequest,
        "Collection/GetTask": pb.GetTaskRequest,
        "Admin/UpdateNamespace": pb.UpdateNamespaceRequest,
    }
    for method, message in calls.items():
        _call(guard, f"/z4.{method}", message(namespace="mail_welcome").SerializeToString())
        with pytest.raises(CallError) as refused:
            _call(guard, f"/z4.{method}", message(namespace="billing").SerializeToString())
        assert refused.value.code is StatusCode.PERMISSION_DENIED
    for method in ("AddClusterMember", "RemoveClusterMember", "RegisterMember", "Backup"):
        with pytest.raises(CallError):
            _call(guard, f"/z4.Admin/{method}")


def test_a_reader_of_some_namespaces_sees_who_consumes_those_only(tmp_path: Path) -> None:
    path = tmp_path / "access.toml"
    hashed = token_hash(TOKEN).hex()
    path.write_text(f'[users.some]\nroles = ["read"]\nnamespaces = ["billing"]\ntokens = ["{hashed}"]\n')
    guard = Guard(AccessBook(path))

    def ask(namespace: str) -> None:
        request = pb.GetRowsRequest(table="consumers", namespace=namespace)
        _call(guard, "/z4.Admin/GetRows", request.SerializeToString(), TOKEN)

    ask("billing")
    for namespace in ("other", ""):
        with pytest.raises(CallError) as refused:
            ask(namespace)
        assert refused.value.code is StatusCode.PERMISSION_DENIED


_STREAM = "/z4.Collection/GetTaskStream"


def test_no_form_of_a_subscription_gets_past_the_guard(file: Path) -> None:
    """What the method reads of a first message is what the guard looked at, whatever else is in it."""
    guard = Guard(AccessBook(file))
    plain = pb.StreamTasksRequest(request_id="r", namespace="other").SerializeToString()
    garbage = b"\x7a\x01\xff"
    starts = [plain, plain + garbage, *(_message(1, inner) for inner in (plain, plain + garbage))]
    for start in starts:
        with pytest.raises(CallError) as refused:
            _call(guard, _STREAM, start)
        assert refused.value.code is StatusCode.PERMISSION_DENIED
    acknowledgement = pb.PullRequest(ack=pb.AckReference(task_id="x")).SerializeToString()
    for nothing in (b"", b"\xff", garbage, acknowledgement):
        with pytest.raises(CallError):
            _call(guard, _STREAM, nothing)


def test_acknowledgements_of_a_subscription_need_no_look(file: Path) -> None:
    guard = Guard(AccessBook(file))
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
def test_what_cannot_be_read_is_let_in_nowhere(tmp_path: Path, path: str) -> None:
    """The guard refuses it: no method may see what nobody looked at."""
    file = tmp_path / "access.toml"
    _replace(file, CONTENT.replace('"produce", "consume"', '"operate"'))
    for data in (b"\xff", b"\x0a\x05\xff", b"\x12\xff"):
        with pytest.raises(CallError) as refused:
            _call(Guard(AccessBook(file)), path, data)
        assert refused.value.code is StatusCode.INVALID_ARGUMENT


def test_rights_that_are_taken_away_end_what_goes_on(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("z4sql.access.users._POLL_S", 0.0)
    guard = Guard(AccessBook(file))
    said = [("authorization", f"Bearer {TOKEN}")]
    consuming = guard.admit("/z4.Queue/Consume", said, _CLIENT)
    pulling = guard.admit("/z4.Queue/Pull", [*said, ("queue", "billing")], _CLIENT)
    passed_on = guard.admit(
        "/z4.Queue/Consume", [(FORWARDED, "1"), ("authorization", "Bearer between peers")], _CLIENT
    )
    assert consuming is not None and pulling is not None and passed_on is not None
    start = pb.ConsumeStart(namespaces=["billing", "welcome_emails"])
    consuming.check(pb.ConsumeRequest(start=start).SerializeToString())

    def after(content: str) -> list[str]:
        """How each of them ends when the file is this."""
        version = guard.version
        _replace(file, content)
        assert guard.version != version
        codes = []
        for admitted in (consuming, pulling, passed_on):
            try:
                admitted.check_again()
                codes.append("OK")
            except CallError as refusal:
                codes.append(refusal.code.name)
        return codes

    assert after(CONTENT + "\n") == ["OK", "OK", "OK"]
    assert after(CONTENT.replace('"produce", "consume"', "")) == ["PERMISSION_DENIED"] * 2 + ["OK"]
    assert after(CONTENT.replace('"welcome_*", ', "")) == ["PERMISSION_DENIED", "OK", "OK"]
    assert after(CONTENT.replace(token_hash(TOKEN).hex(), "0" * 64)) == ["UNAUTHENTICATED"] * 2 + ["OK"]
    assert after(CONTENT.replace("between peers", "another")) == ["OK", "OK", "UNAVAILABLE"]


@given(st.binary(max_size=40) | st.binary(max_size=30).map(lambda inner: _message(1, inner)))
def test_what_a_subscription_names_is_what_the_guard_sees(data: bytes) -> None:
    try:
        namespace, _ = subscription_of(data)
    except CallError:
        return
    seen: list[str] = []

    class Asked(User):
        def may(self, role: UserRole, namespace: str) -> bool:
            seen.append(namespace)
            return True

    user = Asked("u", frozenset(UserRole))
    _call(Guard(SimpleNamespace(by_token=lambda _token: user)), _STREAM, data)
    assert seen == [namespace]


def _message(number: int, inner: bytes) -> bytes:
    return bytes((number << 3 | 2, len(inner))) + inner


@pytest.mark.parametrize("is_direct", [False, True])
async def test_who_has_no_token_is_refused_before_its_message_is_there(file: Path, is_direct: bool) -> None:
    """Else it could fill the memory that all messages share."""
    methods = Methods(Guard(AccessBook(file)))

    def begin(data: bytes, _headers: CallHeaders, answer: Answer) -> None:
        answer(data)

    methods.unary_direct(_CREATE, begin)
    application = GrpcApp(admit=admission(methods))
    application.add_generic_rpc_handlers((methods,))
    direct = direct_calls(methods) if is_direct else {}
    listener = Listener(application, "127.0.0.1", 0, direct=direct)
    await listener.start()
    data = pb.CreateTaskRequest(namespace="billing").SerializeToString()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{listener.port}") as channel:
        call = channel.stream_unary(_CREATE)(timeout=60)
        if is_direct:
            await call.write(data)  # and does not say that this was all
        assert await call.code() is StatusCode.UNAUTHENTICATED
        call = channel.stream_unary(_CREATE)(timeout=60, metadata=(("authorization", f"Bearer {TOKEN}"),))
        await call.write(data)
        await call.done_writing()
        assert await call == data
    await listener.stop(0)


@pytest.mark.parametrize("is_direct", [False, True])
async def test_who_has_no_token_has_nothing_unpacked(
    file: Path, is_direct: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some kilobytes would keep the loop busy with as many megabytes."""
    methods = Methods(Guard(AccessBook(file)))
    methods.unary_direct(_CREATE, lambda data, _headers, answer: answer(data))
    services, application = Services(methods), GrpcApp(admit=admission(methods))
    services.add_to(application)
    listener = Listener(application, "127.0.0.1", 0, direct=direct_calls(methods) if is_direct else {})
    await listener.start()
    monkeypatch.setattr(Messages, "_inflated", lambda *_: pytest.fail("unpacked"))
    packed = {"compression": grpc.Compression.Gzip, "timeout": 60}
    async with grpc.aio.insecure_channel(f"127.0.0.1:{listener.port}") as channel:
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await channel.unary_unary(_CREATE)(bytes(1 << 20), **packed)
        assert refused.value.code() is StatusCode.UNAUTHENTICATED
        monkeypatch.undo()
        for path in ("/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"):
            call = channel.unary_stream(path)(bytes(1 << 20), timeout=60)
            assert await call.code() is StatusCode.RESOURCE_EXHAUSTED, "these are open to all, and small"
        asked = ServerReflectionRequest(list_services="").SerializeToString()
        call = channel.stream_stream("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo")()
        await call.write(asked)
        assert b"z4.Collection" in await call.read()
        call.cancel()
    await listener.stop(0)


def test_only_peers_may_say_that_a_call_was_passed_on(file: Path) -> None:
    guard = Guard(AccessBook(file))
    with pytest.raises(CallError) as refused:
        guard.admit(_CREATE, [(FORWARDED, "1"), ("authorization", f"Bearer {TOKEN}")], _CLIENT)
    assert refused.value.code is StatusCode.PERMISSION_DENIED
    assert guard.admit(_CREATE, [(FORWARDED, "1"), ("authorization", "Bearer between peers")], _CLIENT)


def test_a_namespace_in_the_metadata_is_looked_at_too(file: Path) -> None:
    guard = Guard(AccessBook(file))
    _call(guard, "/z4.Queue/Pull", queue="billing")
    with pytest.raises(CallError):
        _call(guard, "/z4.Queue/Pull", queue="other")


@pytest.mark.parametrize("line", ["", 'peer_token = ""', "peer_token = []", 'peer_token = ["", "a"]'])
def test_an_empty_peer_token_opens_nothing(tmp_path: Path, line: str) -> None:
    path = tmp_path / "access.toml"
    path.write_text(f'{line}\n[users.x]\nroles = ["read"]\n')
    assert AccessBook(path).by_token("") is None


def basic(name: str, password: str) -> list[tuple[str, str]]:
    return [("authorization", "Basic " + b64encode(f"{name}:{password}".encode()).decode())]


async def test_a_password_gives_a_token_that_ends_with_it(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    book = AccessBook(file)
    guard = Guard(book)
    user, token = await guard.sign_in(basic("grafana", "secret"), _CLIENT)
    assert user.name == "grafana" and token is not None
    bearer = [("authorization", f"Bearer {token}")]
    assert guard.authenticate(bearer, _CLIENT) == user
    assert await guard.sign_in(bearer, _CLIENT) == (user, None)
    for said in (
        *(basic("grafana", "Secret"), basic("grafana", ""), basic("mailer", ""), basic("nobody", "secret")),
        *([("authorization", "Basic ?")], [("authorization", "Basic")], []),
    ):
        with pytest.raises(CallError) as refused:
            await guard.sign_in(said, _CLIENT)
        assert refused.value.code is StatusCode.UNAUTHENTICATED
    # A password opens nothing but this: no call is made with it.
    with pytest.raises(CallError):
        guard.authenticate(basic("grafana", "secret"), _CLIENT)
    _replace(
        file, CONTENT.replace(password_text(password_hashes("secret")), password_text(password_hashes("new")))
    )
    book.read_again()
    with pytest.raises(CallError):
        guard.authenticate(bearer, _CLIENT)
    _, token = await guard.sign_in(basic("grafana", "new"), _CLIENT)
    now_s = time.monotonic()
    monkeypatch.setattr(time, "monotonic", lambda: now_s + 86_401)
    with pytest.raises(CallError):
        guard.authenticate([("authorization", f"Bearer {token}")], _CLIENT)


def test_peers_know_each_other_while_their_token_changes(tmp_path: Path) -> None:
    lines = ('"old"', '["old", "new"]', '["new", "old"]', '"new"')
    books = []
    for number, line in enumerate(lines):
        path = tmp_path / f"{number}.toml"
        path.write_text(f"peer_token = {line}\n")
        books.append(AccessBook(path))
    for before, after in pairwise(books):
        assert after.by_token(before.peer_tokens[0]) is PEER
        assert before.by_token(after.peer_tokens[0]) is PEER
    assert books[3].by_token("old") is None
    path.write_text("peer_token = [1]\n")
    with pytest.raises(AccessFileError, match="peer_token"):
        read_directory(path)


def test_a_prefix_grants_what_begins_with_it_and_nothing_else() -> None:
    grant = Grant(("a_*",))
    assert [grant.allows(name) for name in ("a_", "a_b", "a", "b_a_")] == [True, True, False, False]
    assert not PEER.restricted


def test_z4_access_prints_a_table_that_the_file_takes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    import io

    monkeypatch.setattr("sys.stdin", io.StringIO("s3cret\n"))
    arguments = ["access", "who", "--role", "read", "--namespace", "a_*", "--password", "--token"]
    assert z4.main(arguments) == 0
    said = capsys.readouterr()
    path = tmp_path / "access.toml"
    path.write_text(said.out)
    token = said.err.strip().rsplit(" ", 1)[1]
    user = AccessBook(path).by_token(token)
    assert user is not None
    assert user.passwords == (password_hashes("s3cret"),)
    assert "s3cret" not in said.out + said.err
    assert token not in said.out


@pytest.mark.long
def test_a_user_gets_further_tokens_and_the_file_stays_whole(tmp_path: Path) -> None:
    """Appended as the first time, a second table would keep every peer from starting."""
    path = tmp_path / "access.toml"
    path.write_text('peer_token = "secret"  # of all peers\n')

    def access(*words: str, code: int = 0) -> str:
        with path.open("a") as appended:
            command = [sys.executable, "-m", "z4sql.cli.z4", "access", *words]
            done = subprocess.run(command, stdout=appended, stderr=subprocess.PIPE, text=True, check=False)
        assert done.returncode == code, done.stderr
        return done.stderr.strip()

    tokens = [access("mailer", "--role", "produce", "--token").rsplit(" ", 1)[1]]
    whole = path.read_text()
    refusal = access("mailer", "--token", code=2)
    assert path.read_text() == whole
    remedy = refusal.rpartition("z4 access ")[2].split()
    tokens.append(access(*remedy).rsplit(" ", 1)[1])
    owner = os.getuid() or 1234
    os.chown(path, owner, -1)
    told = access("new.one", "--token", "--file", str(path))
    assert "new.one is a new user" in told and "may read all namespaces" in told, "a slip in a name shows"
    tokens.append(told.rsplit(" ", 1)[1])
    assert path.stat().st_uid == owner, "the peer may not read it any more"
    book = AccessBook(path)
    assert [user.name for token in tokens if (user := book.by_token(token))] == [
        "mailer",
        "mailer",
        "new.one",
    ]
    mailer = book.by_name("mailer")
    assert mailer is not None and mailer.roles == {UserRole.PRODUCE}
    assert path.read_text().startswith('peer_token = "secret"  # of all peers\n')
    path.write_text("[users.a]\n[users.a]\n")
    assert "nothing was changed" in access("a", "--token", "--file", str(path), code=1)
    assert path.read_text() == "[users.a]\n[users.a]\n"


def test_certificates_are_made_once_and_load(tmp_path: Path) -> None:
    written = make_set(tmp_path / "c", ["peer1"], ["localhost", "127.0.0.1"])
    assert [path.name for path in written] == ["ca.crt", "ca.key", "peer1.crt", "peer1.key"]
    assert (tmp_path / "c" / "peer1.key").stat().st_mode & 0o077 == 0
    authority = (tmp_path / "c" / "ca.crt").read_bytes()
    assert z4.main(["certs", str(tmp_path / "c")]) == 1
    assert z4.main(["certs", str(tmp_path / "c"), "peer4", "peer1"]) == 1
    assert not (tmp_path / "c" / "peer4.key").exists()
    assert z4.main(["certs", str(tmp_path / "c"), "peer4"]) == 0
    assert (tmp_path / "c" / "ca.crt").read_bytes() == authority
    for name in ("peer1", "peer4"):
        files = TlsFiles(*(tmp_path / "c" / one for one in (f"{name}.crt", f"{name}.key", "ca.crt")))
        assert shown(server_context(files), files.authority) == name


def test_only_a_whole_authority_signs_certificates(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    openssl = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=own", "-days", "9"]
    files = ["-keyout", str(tmp_path / "ca.key"), "-out", str(tmp_path / "ca.crt")]
    subprocess.run([*openssl, *files], check=True, capture_output=True)
    make_set(tmp_path, ["peer"], ["localhost"])
    peer = TlsFiles(tmp_path / "peer.crt", tmp_path / "peer.key", tmp_path / "ca.crt")
    assert shown(server_context(peer), peer.authority) == "peer"
    (tmp_path / "ca.key").write_bytes((tmp_path / "peer.key").read_bytes())
    assert z4.main(["certs", str(tmp_path), "other"]) == 1
    assert "ca.key: is no plain RSA or EC key of ca.crt" in capsys.readouterr().err
    (tmp_path / "ca.crt").unlink()
    assert z4.main(["certs", str(tmp_path), "other"]) == 1
    assert not (tmp_path / "ca.crt").exists()


def test_a_new_certificate_is_shown_to_the_next_connection(tmp_path: Path) -> None:
    make_set(tmp_path, ["first", "second", "third"], ["localhost"])
    files = TlsFiles(tmp_path / "first.crt", tmp_path / "first.key", tmp_path / "ca.crt")
    context, calling = server_context(files), client_contexts(files, alpn=ALPN)
    assert shown(context, files.authority) == "first"
    former = calling()
    os.replace(tmp_path / "second.crt", files.certificate)
    assert shown(context, files.authority) == "first", "a certificate without its key is not taken"
    assert calling() is former
    os.replace(tmp_path / "second.key", files.key)
    assert shown(context, files.authority) == "second"
    assert calling() is not former
    os.replace(tmp_path / "third.crt", files.certificate)
    key = (tmp_path / "third.key").read_text()
    files.key.write_text("x" * len(key))
    assert shown(context, files.authority) == "second"
    _write_unseen(files.key, key)
    assert shown(context, files.authority) == "third", "a key that could not be read at first"


@pytest.mark.parametrize(
    ("clients", "let_in"),
    [("none", [None, "own", "strange"]), ("optional", [None, "own"]), ("required", ["own"])],
)
def test_clients_show_certificates_as_the_settings_say(
    tmp_path: Path, clients: str, let_in: list[str | None]
) -> None:
    for name in ("own", "strange"):
        make_set(tmp_path / name, ["peer"], ["localhost"])
    files = TlsFiles(*(tmp_path / "own" / name for name in ("peer.crt", "peer.key", "ca.crt")))
    server = server_context(files, clients=clients)

    def is_let_in(shown_of: str | None) -> bool:
        client = ssl.create_default_context(cafile=files.authority)
        if shown_of is not None:
            client.load_cert_chain(tmp_path / shown_of / "peer.crt", tmp_path / shown_of / "peer.key")
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        accepted = server.wrap_bio(to_server, to_client, server_side=True)
        caller = client.wrap_bio(to_client, to_server, server_hostname="localhost")
        try:
            for end in (caller, accepted, caller, accepted):
                with suppress(ssl.SSLWantReadError):
                    end.do_handshake()
        except ssl.SSLError:
            return False
        return accepted.version() is not None

    assert [one for one in (None, "own", "strange") if is_let_in(one)] == let_in


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_a_session_is_not_taken_up_again_once_its_authority_is_trusted_no_more(
    tmp_path: Path, version: ssl.TLSVersion
) -> None:
    for name in ("own", "former"):
        make_set(tmp_path / name, ["peer"], ["localhost"])
    own, former = ((tmp_path / name / "ca.crt").read_text() for name in ("own", "former"))
    files = TlsFiles(*(tmp_path / "own" / name for name in ("peer.crt", "peer.key", "ca.crt")))
    files.authority.write_text(own + former)
    server = server_context(files, clients="required")
    client = ssl.create_default_context(cadata=own)
    client.load_cert_chain(tmp_path / "former" / "peer.crt", tmp_path / "former" / "peer.key")
    client.maximum_version = version
    caller, _, _ = connected(client, server)
    assert connected(client, server, caller.session)[0].session_reused
    files.authority.write_text(own)
    with pytest.raises(ssl.SSLError):
        connected(client, server, caller.session)


def test_who_floods_with_new_keys_is_hung_up_on(tmp_path: Path) -> None:
    """Each takes OpenSSL as long as 30 kB of data, and it would read all that have come."""
    make_set(tmp_path, ["peer"], ["localhost"])
    files = TlsFiles(tmp_path / "peer.crt", tmp_path / "peer.key", tmp_path / "ca.crt")
    client = ssl.create_default_context(cafile=files.authority)
    client.keylog_filename = str(tmp_path / "keys")
    _, accepted, to_server = connected(client, server_context(files))
    secret = next(
        bytes.fromhex(line.split()[2])
        for line in (tmp_path / "keys").read_text().splitlines()
        if line.startswith("CLIENT_TRAFFIC_SECRET_0")
    )
    new_keys = key_updates(secret)
    to_server.write(b"".join(islice(new_keys, 20)))
    with pytest.raises(ssl.SSLWantReadError):
        accepted.read()
    flood = b"".join(islice(new_keys, 1_000))
    to_server.write(flood)
    with pytest.raises(ConnectionAbortedError):
        accepted.read()
    assert to_server.pending > 0.9 * len(flood), "the rest was not read"


def test_who_floods_with_tiny_records_is_hung_up_on_and_nobody_else(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All that came is read in one turn of the loop; a record of one byte costs as much as one of 1 kB."""
    monkeypatch.setattr(tls, "_WINDOW_S", 60.0)
    make_set(tmp_path, ["peer"], ["localhost"])
    files = TlsFiles(tmp_path / "peer.crt", tmp_path / "peer.key", tmp_path / "ca.crt")
    client, server = ssl.create_default_context(cafile=files.authority), server_context(files)
    modest = connected(client, server)
    for _ in range(3):
        caller, accepted, to_server = connected(client, server)
        for _ in range(20_000):
            caller.write(b"x")
        came_bytes = to_server.pending
        with pytest.raises(ConnectionAbortedError):
            while True:
                accepted.read()
        assert to_server.pending > came_bytes / 2, "the rest was not read"
        for _ in range(100):
            modest[0].write(b"x")
            assert modest[1].read() == b"x"


def test_a_client_that_says_goodbye_is_let_go(tmp_path: Path) -> None:
    make_set(tmp_path, ["peer"], ["localhost"])
    files = TlsFiles(tmp_path / "peer.crt", tmp_path / "peer.key", tmp_path / "ca.crt")
    client = ssl.create_default_context(cafile=files.authority)
    caller, accepted, _ = connected(client, server_context(files))
    caller.write(b"and what came before")
    with pytest.raises(ssl.SSLWantReadError):
        caller.unwrap()
    assert accepted.read() == b"and what came before"
    accepted.unwrap()
    caller.unwrap()


def key_updates(secret: bytes) -> Iterator[bytes]:
    """Records of a client that changes its key again and again (RFC 8446 §4.6.3, §5.2, §7.2)."""

    def derived(label: bytes, size: int) -> bytes:
        named = b"tls13 " + label
        info = size.to_bytes(2, "big") + bytes((len(named),)) + named + b"\0"
        return HKDFExpand(SHA384(), size, info).derive(secret)

    head = b"\x17\x03\x03\0\x16"
    while True:
        # Each key begins to count anew, so the nonce is what was derived.
        yield head + AESGCM(derived(b"key", 32)).encrypt(derived(b"iv", 12), b"\x18\0\0\x01\0\x16", head)
        secret = derived(b"traffic upd", 48)


def connected(
    client: ssl.SSLContext, server: ssl.SSLContext, session: ssl.SSLSession | None = None
) -> tuple[ssl.SSLObject, ssl.SSLObject, ssl.MemoryBIO]:
    """Both ends of a connection that carried a byte, and what the second one reads. :raises ssl.SSLError:"""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    accepted = server.wrap_bio(to_server, to_client, server_side=True)
    caller = client.wrap_bio(to_client, to_server, server_hostname="localhost", session=session)
    for end in (caller, accepted, caller, accepted):
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    accepted.write(b"x")
    assert caller.read() == b"x"
    return caller, accepted, to_server


async def test_calls_to_other_peers_follow_a_replaced_authority(tmp_path: Path) -> None:
    for name in ("former", "new"):
        make_set(tmp_path / name, ["peer"], ["localhost"])
    own = TlsFiles(*(tmp_path / name for name in ("peer.crt", "peer.key", "ca.crt")))
    for file in (own.certificate, own.key, own.authority):
        shutil.copy(tmp_path / "former" / file.name, file)
    host = SimpleNamespace(cluster_id="", on_role_change=lambda _: None)
    leadership = Leadership(host, PeerState(tmp_path), Dialer(own))
    theirs = TlsFiles(*(tmp_path / "new" / name for name in ("peer.crt", "peer.key", "ca.crt")))
    server = grpc.aio.server()
    pair = (theirs.key.read_bytes(), theirs.certificate.read_bytes())
    credentials = grpc.ssl_server_credentials([pair], theirs.authority.read_bytes(), require_client_auth=True)
    port = server.add_secure_port("localhost:0", credentials)
    await server.start()
    address = f"localhost:{port}"

    async def outcome() -> grpc.StatusCode:
        with pytest.raises(grpc.aio.AioRpcError) as ended:
            await leadership.channel(address).unary_unary("/z4.Admin/CheckHealth")(b"", timeout=60)
        return ended.value.code()

    assert await outcome() is StatusCode.UNAVAILABLE, "its certificate is not trusted"
    for file in (own.certificate, own.key, own.authority):
        os.replace(tmp_path / "new" / file.name, file)
    assert await outcome() is StatusCode.UNIMPLEMENTED, "the server was reached"
    shutil.copy(tmp_path / "former" / "ca.key", own.key)
    assert await outcome() is StatusCode.UNIMPLEMENTED, "a key without its certificate is not taken"
    await leadership.close()
    await server.stop(0)


def shown(context: ssl.SSLContext, authority: Path) -> str:
    """The name in the certificate that a client of ``context`` sees."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = context.wrap_bio(to_server, to_client, server_side=True)
    trusting = ssl.create_default_context(cafile=authority)
    client = trusting.wrap_bio(to_client, to_server, server_hostname="localhost")
    for _ in range(4):
        for side in (client, server):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    certificate = client.getpeercert()
    assert certificate
    return next(value for part in certificate["subject"] for name, value in part if name == "commonName")


def test_a_password_is_not_empty_and_its_hashes_are_not_shown() -> None:
    with pytest.raises(ValueError, match="empty"):
        password_hashes("")
    assert "sha2" not in repr(password_hashes("x"))
