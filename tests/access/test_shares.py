"""Tests with in-process servers that limit how many connections and streams one user can hold."""

import asyncio
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import grpc
import pytest

from h2rpc.grpc_app import GrpcApp
from h2rpc.listener import Listener, ListenerConfig
from tests.access.access_files import create_book
from tests.mysql.wire.peer import serving
from tests.mysql.wire.raw import error_code, login, raw, sha2_response
from tests.waiting import HANG_TIMEOUT_S
from z4sql.mysql.wire.stream import WireSettings
from z4sql.server.rpc import methods as methods_module
from z4sql.server.rpc.auth import Guard
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.grpc_services import UserConnections, make_admission_check
from z4sql.server.rpc.methods import Context, Methods

WATCH = "/z4.KeyValue/WatchKeys"


async def log_in_sql(stack: AsyncExitStack, port: int, user: bytes, password: bytes) -> int:
    """Return the error code of a login, or 0 if it succeeds. The connection stays open in `stack`."""
    client = await stack.enter_async_context(raw(port))
    client.send(login(user, answer=sha2_response(password, (await client.greeting()).nonce)), 1)
    payload = await client.payload()
    if payload == b"\x01\x03":
        payload = await client.payload()
    return error_code(payload) if payload[0] else 0


@pytest.mark.parametrize(("names", "expected"), [(["ann"], [16]), (["ann", "bob", "eve"], [12, 3, 1])])
async def test_sql_connections_are_shared_among_users(
    tmp_path: Path, names: list[str], expected: list[int]
) -> None:
    users, settings = create_book(tmp_path, *names).by_name, WireSettings(max_connections=16)
    async with serving(users=users, settings=settings) as (port, _), AsyncExitStack() as stack:
        for name, count in zip(names, expected, strict=True):
            for _ in range(count):
                assert await log_in_sql(stack, port, name.encode(), name.encode()) == 0
            if name != names[-1]:
                assert await log_in_sql(stack, port, name.encode(), name.encode()) == 1226


@pytest.mark.linux
async def test_sql_flood_does_not_displace_a_login_from_another_address() -> None:
    async with (
        serving(settings=WireSettings(max_connections=8)) as (port, _),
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


async def listen(stack: AsyncExitStack, guard: Guard, max_connections: int = 100) -> int:
    """Serve a watch that responds once and then stays open. Return the port."""

    async def watch(context: Context) -> None:
        await context.write(b"open")
        await asyncio.Event().wait()

    methods = Methods(guard)
    methods.stream(WATCH, watch)
    application = GrpcApp(admit=make_admission_check(methods))
    application.add_generic_rpc_handlers((methods,))
    config = ListenerConfig(
        max_connections, guard.has_valid_token, UserConnections(guard), client_timeout_s=3_600
    )
    listener = Listener(application, "127.0.0.1", 0, config=config)
    await listener.start()
    stack.push_async_callback(listener.stop, 0)
    return listener.port


async def open_watch(stack: AsyncExitStack, port: int, user: str) -> grpc.aio.StreamStreamCall:
    """Open a watch on a new connection. Raises `AioRpcError` if it is rejected."""
    options = (("grpc.use_local_subchannel_pool", 1),)
    channel = await stack.enter_async_context(grpc.aio.insecure_channel(f"127.0.0.1:{port}", options))
    call = channel.stream_stream(WATCH)(
        metadata=(("authorization", f"Bearer {user}"),), timeout=HANG_TIMEOUT_S
    )
    assert await call.read() == b"open"
    return call


async def test_user_cannot_take_all_service_connections(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        port = await listen(stack, Guard(create_book(tmp_path, "ann", "bob")), max_connections=8)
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
        assert CallError.from_rpc_error(rejected.value).reason == "TOO_MANY_CALLS"
        await open_watch(stack, port, "bob")
        for call in calls:
            call.cancel()
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while True:
                with suppress(grpc.aio.AioRpcError):
                    await open_watch(stack, port, "ann")
                    break
