"""Login throttling, the access log and per-user shares, on in-process servers."""

from __future__ import annotations

import asyncio
import time
from base64 import b64encode
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import grpc
import pytest
from structlog.testing import capture_logs

from h2rpc.grpc_app import GrpcApp
from h2rpc.listener import Listener, ListenerConfig
from tests.sql.wire.peer import serving
from tests.sql.wire.raw import error_code, login, native_answer, raw, sha2_answer
from z4sql.access import throttle
from z4sql.access.access_log import AccessLog
from z4sql.access.throttle import LoginThrottle, Throttled
from z4sql.access.users import AccessBook, password_hashes, password_text, token_hash
from z4sql.rpc import methods as methods_module
from z4sql.rpc.auth import Guard
from z4sql.rpc.errors import CallError
from z4sql.rpc.grpc_services import UserConnections, admission
from z4sql.rpc.methods import Context, Methods
from z4sql.sql.wire.stream import WireSettings

WATCH = "/z4.KeyValue/WatchKeys"


def create_book(directory: Path, *names: str) -> AccessBook:
    """Create users whose token and password are equal to their name."""
    path = directory / "access.toml"
    path.write_text(
        "".join(
            f'[users.{name}]\nroles = ["read"]\ntokens = ["{token_hash(name).hex()}"]\n'
            f'passwords = ["{password_text(password_hashes(name))}"]\n'
            for name in names
        )
    )
    return AccessBook(path)


async def test_throttle_blocks_only_the_name_and_address_that_failed() -> None:
    logins = LoginThrottle(first_delay_s=3_600)
    for host in ("10.0.0.1", "2001:db8::1"):
        logins.record_failure("ann", host, is_known=True)
    for number in range(11_000):
        logins.record_failure(f"invented{number}", "10.0.0.1", is_known=False)
    assert logins.count_failures("invented0", "10.0.0.1") == 0, "the table is bounded"
    for name, host in (("ann", "10.0.0.1"), ("ann", "2001:db8::2"), ("invented10999", "10.0.0.1")):
        with pytest.raises(Throttled):
            await logins.wait(name, host)
    for name, host in (("bob", "10.0.0.1"), ("ann", "10.0.0.2"), ("ann", "2001:db8:1::1")):
        await logins.wait(name, host)


async def test_concurrent_guesses_are_checked_no_faster_than_sequential_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(throttle, "MAX_WAIT_S", 0.2)
    logins, checked_s = LoginThrottle(first_delay_s=0.01), []

    async def guess() -> None:
        with suppress(Throttled):
            await logins.wait("ann", "10.0.0.1")
            checked_s.append(time.monotonic())
            logins.record_failure("ann", "10.0.0.1", is_known=True)

    await asyncio.gather(*(guess() for _ in range(500)))
    assert 2 <= len(checked_s) < 500
    for failures in range(1, len(checked_s)):
        assert checked_s[failures] - checked_s[failures - 1] >= 0.01 * 2 ** min(failures - 1, 4)


async def test_waiting_attempts_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(throttle, "MAX_WAIT_S", 7_200)
    logins = LoginThrottle(first_delay_s=3_600)
    logins.record_failure("ann", "10.0.0.1", is_known=True)
    for _ in range(2):
        waiting = [
            asyncio.create_task(logins.wait("ann", "10.0.0.1")) for _ in range(throttle.MAX_WAITING + 5)
        ]
        await asyncio.sleep(0)
        for task in waiting:
            task.cancel()
        outcomes = await asyncio.gather(*waiting, return_exceptions=True)
        assert sum(isinstance(outcome, Throttled) for outcome in outcomes) == 5


async def test_console_rejects_the_right_password_while_throttled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(throttle, "MAX_WAIT_S", 0.0)
    monkeypatch.setattr(throttle, "monotonic", lambda: 0.0)
    guard = Guard(create_book(tmp_path, "ann", "bob"))

    async def sign_in(credentials: bytes, address: str) -> str:
        try:
            await guard.sign_in([("authorization", f"Basic {b64encode(credentials).decode()}")], address)
        except CallError as error:
            return error.reason
        return "OK"

    assert await sign_in(b"ann:guess", "10.0.0.1:1") == "WRONG_PASSWORD"
    assert await sign_in(b"ann:ann", "10.0.0.1:2") == "LOGIN_THROTTLED"
    assert await sign_in(b"ann:ann", "10.0.0.2:1") == await sign_in(b"bob:bob", "10.0.0.1:3") == "OK"
    for _ in range(20):
        with pytest.raises(CallError):
            guard.authenticate([("authorization", "Bearer guess")], "10.0.0.1:1")
    delays_s = [
        guard.get_rejection_delay_s([("authorization", f"Bearer {token}")], address)
        for token, address in (("guess", "10.0.0.1:2"), ("ann", "10.0.0.1:2"), ("guess", "10.0.0.2:1"))
    ]
    assert [delay_s > 0 for delay_s in delays_s] == [True, False, False]


async def log_in_sql(stack: AsyncExitStack, port: int, user: bytes, password: bytes) -> int:
    """Return the error code of a login, or 0 if it succeeds. The connection stays open in `stack`."""
    client = await stack.enter_async_context(raw(port))
    client.send(login(user, answer=sha2_answer(password, (await client.greeting()).nonce)), 1)
    payload = await client.payload()
    if payload == b"\x01\x03":
        payload = await client.payload()
    return error_code(payload) if payload[0] else 0


async def test_change_user_shares_the_throttle_of_logins(tmp_path: Path) -> None:
    users, settings = create_book(tmp_path, "ann", "bob").by_name, WireSettings(failed_login_pause_s=3_600)
    async with serving(users=users, settings=settings) as (port, _), AsyncExitStack() as stack:

        async def change_to_ann(password: bytes) -> int:
            client = await stack.enter_async_context(raw(port))
            client.send(login(b"bob", answer=sha2_answer(b"bob", (await client.greeting()).nonce)), 1)
            assert await client.payload() == b"\x01\x03" and (await client.payload())[0] == 0
            switch = await client.ask(b"\x11ann\0\0\0\xff\0mysql_native_password\0")
            client.send(native_answer(password, switch[-21:-1]), 2)
            return error_code(await client.payload())

        assert await change_to_ann(b"guess") == 1045
        assert await change_to_ann(b"ann") == 3955
        assert await log_in_sql(stack, port, b"ann", b"ann") == 3955


async def test_throttled_login_frees_its_connection_when_the_client_disconnects(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(throttle, "MAX_WAIT_S", 7_200)
    settings = WireSettings(failed_login_pause_s=3_600, login_timeout_s=3_600)
    async with serving(users=create_book(tmp_path, "ann").by_name, settings=settings) as (port, front):
        async with AsyncExitStack() as stack:
            assert await log_in_sql(stack, port, b"ann", b"guess") == 1045
        for _ in range(20):
            async with raw(port) as client:
                client.send(login(b"ann", answer=sha2_answer(b"ann", (await client.greeting()).nonce)), 1)
        async with asyncio.timeout(60):
            while len(front.connections):
                await asyncio.sleep(0.01)


async def test_access_log_is_bounded_and_a_flood_hides_no_known_user() -> None:
    log = AccessLog("sql")
    with capture_logs() as events:
        for number in range(5_000):
            log.record_failure(f"invented{number}", "10.0.0.1", "WRONG_PASSWORD")
            log.record_denial("bob", "10.0.0.1", "Query", f"namespace{number}")
        log.record_failure("ann", "10.0.0.1", "WRONG_PASSWORD", is_known=True)
        log.flush()
    assert len(events) < 110 and sum(event["count"] for event in events) == 10_001
    assert "ann" in {event["user"] for event in events}


@pytest.mark.parametrize(("names", "expected"), [(["ann"], [16]), (["ann", "bob", "eve"], [12, 3, 1])])
async def test_sql_connections_are_shared_among_users(
    tmp_path: Path, names: list[str], expected: list[int]
) -> None:
    users, settings = create_book(tmp_path, *names).by_name, WireSettings(connections_max=16)
    async with serving(users=users, settings=settings) as (port, _), AsyncExitStack() as stack:
        for name, count in zip(names, expected, strict=True):
            for _ in range(count):
                assert await log_in_sql(stack, port, name.encode(), name.encode()) == 0
            if name != names[-1]:
                assert await log_in_sql(stack, port, name.encode(), name.encode()) == 1226


async def test_sql_flood_does_not_displace_a_login_from_another_address() -> None:
    async with (
        serving(settings=WireSettings(connections_max=8)) as (port, _),
        raw(port) as client,
        AsyncExitStack() as stack,
    ):
        await client.greeting()
        for _ in range(30):
            reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=("127.0.0.2", 0))
            stack.callback(writer.close)
            assert await reader.read(1)
        client.send(login(b"ann"), 1)
        assert (await client.payload())[0] == 0


async def listen(stack: AsyncExitStack, guard: Guard, connections_max: int = 100) -> int:
    """Serve a watch that responds once and then stays open. Return the port."""

    async def watch(context: Context) -> None:
        await context.write(b"open")
        await asyncio.Event().wait()

    methods = Methods(guard)
    methods.stream(WATCH, watch)
    application = GrpcApp(admit=admission(methods))
    application.add_generic_rpc_handlers((methods,))
    config = ListenerConfig(connections_max, guard.knows, UserConnections(guard), patience_s=3_600)
    listener = Listener(application, "127.0.0.1", 0, config=config)
    await listener.start()
    stack.push_async_callback(listener.stop, 0)
    return listener.port


async def open_watch(stack: AsyncExitStack, port: int, user: str) -> grpc.aio.StreamStreamCall:
    """Open a watch on a new connection. Raises `AioRpcError` if it is rejected."""
    options = (("grpc.use_local_subchannel_pool", 1),)
    channel = await stack.enter_async_context(grpc.aio.insecure_channel(f"127.0.0.1:{port}", options))
    call = channel.stream_stream(WATCH)(metadata=(("authorization", f"Bearer {user}"),), timeout=120)
    assert await call.read() == b"open"
    return call


async def test_user_cannot_take_all_service_connections(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        port = await listen(stack, Guard(create_book(tmp_path, "ann", "bob")), connections_max=8)
        greedy = [await open_watch(stack, port, "ann") for _ in range(12)]
        modest = await open_watch(stack, port, "bob")
        for _ in range(20):
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            stack.callback(writer.close)
        assert {await call.code() for call in greedy[6:]} == {grpc.StatusCode.UNAVAILABLE}
        assert not any(call.done() for call in (*greedy[:6], modest))


@pytest.mark.parametrize("names", [["ann"], ["ann", "bob"]])
async def test_open_streams_are_shared_among_users(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, names: list[str]
) -> None:
    monkeypatch.setattr(methods_module, "MAX_OPEN_CALLS", 4)
    async with AsyncExitStack() as stack:
        port = await listen(stack, Guard(create_book(tmp_path, *names)))
        calls = [await open_watch(stack, port, "ann") for _ in range(3 if "bob" in names else 6)]
        if "bob" not in names:
            return
        with pytest.raises(grpc.aio.AioRpcError) as rejected:
            await open_watch(stack, port, "ann")
        assert CallError.as_said(rejected.value).reason == "TOO_MANY_CALLS"
        await open_watch(stack, port, "bob")
        for call in calls:
            call.cancel()
        async with asyncio.timeout(60):
            while True:
                with suppress(grpc.aio.AioRpcError):
                    await open_watch(stack, port, "ann")
                    break
