"""Tests that no public coroutine blocks its loop, uses the default executor, or waits for another call."""

from __future__ import annotations

import asyncio
import inspect
import os
import socket
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, aclosing, contextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import pytest

from tests.client.breaking_proxy import BreakingProxy
from tests.client.failing_addresses import failing_address
from tests.client.secured_peer import TOKENS, Secured, secured  # noqa: F401 - `secured` is a fixture.
from tests.waiting import HANG_TIMEOUT_S, until
from z4sql.app import App, TaskHandle
from z4sql.client import (
    AsyncClient,
    Closed,
    InvalidArgument,
    NewTask,
    Tls,
    TokenFile,
    Unavailable,
    WaitTimeout,
    change_reason,
    current_attempt,
)
from z4sql.client.connections import grpc_connection, http_connection
from z4sql.client.connections.discovery import Discovery
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

Calls = dict[str, Callable[[], Awaitable[object]]]

TASK_ID = "0" * 20
ARGUMENTS = {
    "namespace": "calls.other",
    "name": "calls.other",
    "task_id": TASK_ID,
    "tasks": [NewTask("calls.other")],
    "deliver_at": datetime(2040, 1, 1, tzinfo=UTC),
    "every": 3600,
    "ttl": 60,
    "priority": 1,
    "max_tasks": 1,
    "max_concurrency": 1,
    "change": "cancel",
    "scope": "calls.*",
    "values": {"key": "1"},
}
"""The values of parameters. Any other required parameter gets a string."""
EXEMPT = {
    "App.run_worker_async",
    "AsyncClient.close",
    "AsyncKeys.watch",
}
"""The coroutines that are not unary calls. The test of a worker and its streams covers them."""

_watched_threads: dict[int, list[str]] = {}


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if (found := _watched_threads.get(threading.get_ident())) is not None and (
        event in ("socket.getaddrinfo", "socket.gethostbyname")
        or (event == "socket.connect" and arguments[0].getblocking())
        or (event == "open" and str(arguments[0]).endswith(("token", ".crt")))
    ):
        found.append(f"{event}{arguments}")


sys.addaudithook(_audit)


@contextmanager
def forbid_blocking() -> Iterator[None]:
    """Fail if the running loop uses its default executor, or its thread makes a blocking call."""
    found = _watched_threads[threading.get_ident()] = []

    class Executor(ThreadPoolExecutor):
        def submit(self, *arguments: Any) -> NoReturn:
            found.append(f"default executor{arguments}")
            raise AssertionError(found)

    def watch(owner: object, name: str, is_blocking: Callable[..., bool]) -> None:
        original = getattr(owner, name)

        def call(*arguments: Any, **options: Any) -> Any:
            if threading.get_ident() in _watched_threads and is_blocking(*arguments):
                found.append(f"{name}{arguments}")
            return original(*arguments, **options)

        patch.setattr(owner, name, call)

    asyncio.get_running_loop().set_default_executor(Executor())
    with pytest.MonkeyPatch.context() as patch:
        watch(http_connection.time, "sleep", lambda *_: True)
        watch(os, "stat", lambda path, *_: str(path).endswith(("token", ".crt")))
        for name in ("recv", "send", "sendall"):
            watch(socket.socket, name, lambda active, *_: active.getblocking())
        try:
            yield
        finally:
            del _watched_threads[threading.get_ident()]
    assert not found


def list_calls(*owners: object) -> Calls:
    """Return a function that calls each public coroutine and async generator of `owners`."""

    async def call(method: Callable[..., Any]) -> object:
        started = method(
            **{
                name: ARGUMENTS.get(name, "text")
                for name, parameter in inspect.signature(method).parameters.items()
                if name in ARGUMENTS
                or (parameter.default is parameter.empty and name not in ("args", "kwargs"))
            }
        )
        return [item async for item in started] if inspect.isasyncgen(started) else await started

    return {
        f"{type(owner).__name__}.{name}": partial(call, getattr(owner, name))
        for owner in owners
        for name, method in inspect.getmembers(type(owner))
        if inspect.iscoroutinefunction(method) or inspect.isasyncgenfunction(method)
        if not name.startswith("_") and f"{type(owner).__name__}.{name}" not in EXEMPT
    }


def list_app_calls(app: App) -> Calls:
    function = app.task(name="run", aliases=["former"])(lambda: None)
    handle = TaskHandle(function.namespace, TASK_ID, app._store, function)
    owners = app, function, function.prepare(), handle
    return list_calls(*owners)


def list_client_calls(client: AsyncClient) -> Calls:
    return list_calls(client, client.namespaces, client.quotas, client.schedules, client.keys)


def build_app(address: str, **settings: Any) -> App:
    app = App("calls", address)
    app._cluster._clients._settings |= settings
    return app


@pytest.fixture(params=["grpc", "http"])
def transport(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make `AsyncClient` use either gRPC, or HTTP as it does after a fork."""
    monkeypatch.setattr(grpc_connection, "can_use_grpc", lambda: request.param == "grpc")


@pytest.fixture
async def proxy(cluster: TestCluster, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[BreakingProxy]:
    """Provide a proxy that runs on the test's loop, so that no call can finish while it blocks the loop."""
    monkeypatch.setattr(Discovery, "addresses", property(lambda self: self.endpoints))
    async with BreakingProxy(cluster.address) as started:
        yield started


@pytest.mark.usefixtures("transport")
async def test_no_public_coroutine_blocks_the_loop_or_uses_its_executor(
    secured: Secured,  # noqa: F811
    tmp_path: Path,
) -> None:
    (tmp_path / "token").write_text(TOKENS["root"])
    settings = {"token": TokenFile(tmp_path / "token"), "tls": Tls(secured.ca), "rpc_timeout": HANG_TIMEOUT_S}
    app, client = build_app(secured.address, **settings), AsyncClient(secured.address, **settings)
    calls = list_app_calls(app) | list_client_calls(client)
    assert {"TaskFunction.enqueue_async", "TaskHandle.wait_async", "AsyncKeys.list"} < calls.keys()
    with forbid_blocking():
        async with client:
            for name, call in calls.items():
                (outcome,) = await asyncio.gather(call(), return_exceptions=True)
                # Only the errors that the peer has reported have a reason.
                assert not isinstance(outcome, Exception) or getattr(outcome, "reason", ""), (name, outcome)
    app.client.close()


async def test_new_client_and_its_streams_read_no_file_on_the_loop(
    secured: Secured,  # noqa: F811
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("Z4_TOKEN_FILE", str(tmp_path / "token"))
    create = partial(AsyncClient, secured.address, tls=Tls(secured.ca), rpc_timeout=HANG_TIMEOUT_S)
    with forbid_blocking():
        client = create()
        with pytest.raises(InvalidArgument, match="No such file"):
            await client.create("streams")
        with pytest.raises(FileNotFoundError):
            await create().__aenter__()
    (tmp_path / "token").write_text(TOKENS["root"])
    with forbid_blocking():
        async with client.consume("streams") as consumer, aclosing(client.keys.watch("")) as changes:
            task_id = await client.create("streams")
            assert (await anext(consumer)).task.id == task_id
            assert await anext(changes)
        await client.close()


@pytest.mark.parametrize(
    ("transport", "failure"),
    [
        *(("grpc", failure) for failure in ("refused", "frozen", "hung resolver", "hung token file")),
        ("http", "black-holed"),
    ],
    indirect=["transport"],
)
@pytest.mark.usefixtures("transport", "stall_free_clock")
async def test_hundreds_of_calls_end_at_their_own_deadlines_in_an_outage(
    failure: str, cluster: TestCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """No call may need a second timeout, or wait for the thread in which a lookup or a read hangs."""
    timeout_s, released = 3, threading.Event()
    settings: dict[str, Any] = {"rpc_timeout": timeout_s}
    monkeypatch.setitem(AsyncClient.cancel_batch.__kwdefaults__, "timeout", timeout_s)

    def resolve() -> NoReturn:
        released.wait()
        raise socket.gaierror

    with ExitStack() as stack:
        stack.callback(released.set)
        if failure == "hung resolver":
            address = "z4.invalid:1"
            monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: resolve())
        elif failure == "hung token file":
            (tmp_path / "token").write_text("secret")
            address, settings["token"] = cluster.address, TokenFile(tmp_path / "token")
        else:
            address = stack.enter_context(failing_address(failure))
        app, client = build_app(address, **settings), AsyncClient(address, **settings)
        await app._cluster.connect()
        monkeypatch.setattr(TokenFile, "_read_fingerprint", lambda _: released.wait())
        calls = [*list_app_calls(app).values()] * 50 + [*list_client_calls(client).values()] * 3
        threads = threading.active_count()
        with forbid_blocking():
            ending = asyncio.gather(*(call() for call in calls), return_exceptions=True)
            # A timer on the same loop is delayed as much as the calls are. A wait adds one long poll.
            await asyncio.wait([ending], timeout=1.9 * timeout_s + 2)
            assert ending.done()
            await client.close()
        assert [error for error in ending.result() if not isinstance(error, Unavailable)] == []
        assert threading.active_count() - threads < 50
    app.client.close()


async def test_call_finishes_while_hundreds_of_others_wait(proxy: BreakingProxy) -> None:
    app = build_app(proxy.address, rpc_timeout=HANG_TIMEOUT_S)
    function = app.task(name="idle")(lambda: None)
    with forbid_blocking():
        handle = await function.enqueue_async()
        waits = [asyncio.create_task(handle.wait_async()) for _ in range(300)]
        await until(lambda: proxy.received.count(b"/WaitTask") >= http_connection._MAX_SOCKETS)
        assert (await (await function.enqueue_async()).get_async()).state == "scheduled"
        assert not any(wait.done() for wait in waits)
        await handle.cancel_async()
        errors = await asyncio.gather(*waits, return_exceptions=True)
    assert {error.state for error in errors} == {"canceled"}
    assert len(proxy._writers) / 2 < 100, "the number of sockets is limited"
    app.client.close()


async def test_wait_ends_at_its_timeout_if_the_peer_freezes(proxy: BreakingProxy) -> None:
    app = build_app(proxy.address, rpc_timeout=10 * HANG_TIMEOUT_S)
    handle = await app.task(name="idle")(lambda: None).enqueue_async()
    proxy.drops_all = True
    async with (
        asyncio.timeout(HANG_TIMEOUT_S),
        AsyncClient(proxy.address, rpc_timeout=10 * HANG_TIMEOUT_S) as client,
    ):
        waits = handle.wait_async(0), client.wait(handle.namespace, handle.id, timeout=0)
        errors = await asyncio.gather(*waits, return_exceptions=True)
    assert [type(error) for error in errors] == [WaitTimeout] * 2
    app.client.close()


async def test_canceled_enqueue_is_not_sent_later(proxy: BreakingProxy, cluster: TestCluster) -> None:
    app = build_app(proxy.address, rpc_timeout=HANG_TIMEOUT_S)
    function = app.task(name="canceled")(lambda number: None)
    await function.enqueue_async(0)
    calls = [asyncio.create_task(function.enqueue_async(number)) for number in range(1, 7)]
    await asyncio.sleep(0)  # Two batches are now in flight, and the other tasks are queued.
    for call in calls[2:5]:
        call.cancel()
    await asyncio.wait(calls)
    stored = cluster.client.list(function.namespace, with_payload=True)
    assert sorted(task.payload for task in stored) == [b'{"number":%d}' % number for number in (0, 1, 2, 6)]
    app.client.close()


async def test_enqueue_creates_one_task_if_its_response_is_lost(
    proxy: BreakingProxy, cluster: TestCluster
) -> None:
    app = build_app(proxy.address, rpc_timeout=HANG_TIMEOUT_S)
    function = app.task(name="lost")(lambda: None)
    first = await function.enqueue_async()
    proxy.drops_responses = True
    second = asyncio.create_task(function.enqueue_async())
    await until(lambda: len(list(cluster.client.list(function.namespace))) == 2)
    proxy.disconnect_all()
    proxy.drops_responses = False
    assert {first.id, (await second).id} == {task.id for task in cluster.client.list(function.namespace)}
    app.client.close()


async def test_closing_the_client_ends_async_calls(proxy: BreakingProxy) -> None:
    app = build_app(proxy.address, rpc_timeout=HANG_TIMEOUT_S)
    function = app.task(name="idle")(lambda: None)
    waiting = asyncio.create_task((await function.enqueue_async()).wait_async())
    await until(lambda: b"/WaitTask" in proxy.received)
    app.client.close()
    for call in (waiting, function.enqueue_async()):
        with pytest.raises(Closed):
            await call


def test_loops_threads_and_forks_share_an_application(cluster: TestCluster) -> None:
    app = build_app(cluster.address, rpc_timeout=HANG_TIMEOUT_S)
    function = app.task(name="shared")(lambda: None)

    async def use(reason: str) -> None:
        handles = await asyncio.gather(*(function.enqueue_async() for _ in range(5)))
        with change_reason(reason):
            await handles[0].cancel_async()
        assert (await handles[0].get_async()).events[-1].reason == reason

    with app.client:
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(lambda number: asyncio.run(use(f"loop {number}")), range(12)))
        if not (child := os.fork()):
            try:
                asyncio.run(use("child"))
                os._exit(0)
            finally:
                os._exit(1)
        asyncio.run(use("parent"))
        assert os.waitpid(child, 0)[1] == 0
        assert len(list(app.client.list(function.namespace))) == 14 * 5


async def test_worker_steps_and_streams_leave_the_loop_and_its_executor_free(cluster: TestCluster) -> None:
    app = App("hosted", cluster.address)

    @app.task(max_attempts=1)
    async def count() -> int:
        async def first() -> int:
            return 1

        current_attempt().report_progress("started")
        return await current_attempt().step_async("first", first)

    async with AsyncClient(cluster.address) as client:
        with forbid_blocking():
            working = asyncio.create_task(app.run_worker_async())
            try:
                assert await (await count.enqueue_async()).wait_async(HANG_TIMEOUT_S) == 1
            finally:
                working.cancel()
                await asyncio.wait([working])
            async with client.keys.lease(), client.keys.mirror("hosted/") as mirror:
                await client.keys.set("hosted/key", "1")
                await until(lambda: mirror)
            with app.capture() as tasks:
                await count.enqueue_async()
                await tasks.run_all_async()
    app.client.close()
