"""Tests that a listener bounds the total memory of its clients, and evicts only the clients at fault."""

import asyncio
import ssl
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import uvloop

from h2rpc import burst_gate, connection, grpc_messages
from h2rpc.asgi import Request
from h2rpc.client_memory import Account, ConnectionMemory, MemoryBudget
from h2rpc.engine import Http2Engine
from h2rpc.http1 import Http1
from h2rpc.http1_request import Http1Request
from h2rpc.listener import Listener, ListenerConfig
from tests.garbage import find_garbage
from tests.h2rpc.frames import (
    DATA,
    END_HEADERS,
    HEADERS,
    OPENING,
    RESET,
    Conversation,
    conversation,
    frame,
    message,
    repeated_field,
    request,
    response_to,
    windows,
)
from tests.h2rpc.serving import serving
from tests.waiting import HANG_TIMEOUT_S, UNREACHED_TIMEOUT_S
from z4sql.access.certificates import create_certificates

TOKEN = (b"authorization", b"valid")
BUDGET_BYTES = 2 << 20


def has_token(headers: Iterable[tuple[bytes, bytes]]) -> bool:
    return TOKEN in headers


CONFIG = ListenerConfig(
    is_authenticated=has_token,
    max_unauthenticated_memory_bytes=BUDGET_BYTES,
    max_authenticated_memory_bytes=BUDGET_BYTES,
)


def start_call(stream: int, method: bytes, *fields: tuple[bytes, bytes], repeats: int = 1) -> bytes:
    headers = request(b"/test.Service/" + method, *fields) + repeated_field(repeats)
    return frame(HEADERS, END_HEADERS, stream, headers)


def repeat_headers(streams: Iterable[int], *fields: tuple[bytes, bytes]) -> bytes:
    return b"".join(start_call(stream, b"Ignore", *fields, repeats=400) for stream in streams)


def leave_responses_unread(streams: Iterable[int], *fields: tuple[bytes, bytes]) -> bytes:
    calls = (
        start_call(stream, b"Flood", *fields) + frame(DATA, 1, stream, message(b"")) for stream in streams
    )
    return windows(0) + b"".join(calls)


async def assert_chats(client: Conversation, text: bytes) -> None:
    """Assert that the call on stream 1 still works."""
    client.send(frame(DATA, 0, 1, message(text)))
    await client.until(DATA, text)


async def wait_until_empty(listener: Listener) -> None:
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while listener.unauthenticated_memory.held_bytes or listener.authenticated_memory.held_bytes:
            await asyncio.sleep(0.001)


@pytest.mark.parametrize("attack", [repeat_headers, leave_responses_unread])
@pytest.mark.parametrize("fields", [(), (TOKEN,)], ids=["without token", "with token"])
async def test_connection_that_exceeds_a_budget_is_dropped_while_others_continue(
    attack: Callable[..., bytes], fields: tuple[tuple[bytes, bytes], ...]
) -> None:
    async with serving(CONFIG) as listener:
        async with conversation(listener.port) as client, conversation(listener.port) as attacker:
            client.send(start_call(1, b"Chat", TOKEN))
            await assert_chats(client, b"before")

            attacker.send(attack(range(1, 60, 2), *fields))
            with suppress(ConnectionError):
                await attacker.until_closed()
            await assert_chats(client, b"after")

        await wait_until_empty(listener)


async def test_requests_without_a_token_are_reset_without_closing_their_proxys_connection() -> None:
    async with serving(CONFIG) as listener, conversation(listener.port) as proxy:
        proxy.send(start_call(1, b"Chat", TOKEN))
        await assert_chats(proxy, b"before")
        held_bytes = listener.authenticated_memory.held_bytes

        proxy.send(repeat_headers(range(3, 100, 2)))
        stream, _ = await proxy.until(RESET)
        assert stream != 1
        await assert_chats(proxy, b"after")
        assert listener.authenticated_memory.held_bytes == held_bytes


async def test_unread_responses_without_a_token_do_not_disconnect_a_slow_client_with_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connection.UNSENT_RESPONSES, "max_bytes", 15_000)

    def echo(*fields: tuple[bytes, bytes]) -> bytes:
        return windows(0) + start_call(1, b"Echo", *fields) + frame(DATA, 1, 1, message(b"e" * 10_000))

    async with (
        serving(CONFIG) as listener,
        conversation(listener.port) as client,
        conversation(listener.port) as attacker,
    ):
        client.send(echo(TOKEN))
        await client.until(HEADERS)
        attacker.send(echo())
        await attacker.until(HEADERS)

        client.send(windows(1 << 20))
        await client.until(DATA, b"eee")


async def test_messages_that_wait_for_a_blocked_handler_count_against_the_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(grpc_messages.INCOMPLETE_MESSAGES, "max_bytes", 5_000)
    async with serving(CONFIG) as listener, conversation(listener.port) as client:
        client.send(start_call(1, b"Chat", TOKEN))
        for _ in range(10):  # Messages that the handler has read no longer count.
            client.send(frame(DATA, 0, 1, message(bytes(1_000)) * 3))
            await assert_chats(client, b"read")

        client.send(frame(DATA, 0, 1, message(bytes(1_000)) * 10))
        await client.until(HEADERS)  # The trailers.


def create_tls_contexts(directory: Path) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Return the contexts of a server and of its client."""
    create_certificates(directory, ["peer"], ["localhost"])
    server_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server_tls.load_cert_chain(directory / "peer.crt", directory / "peer.key")
    return server_tls, ssl.create_default_context(cafile=directory / "ca.crt")


TLS_CONFIG = replace(CONFIG, max_unauthenticated_memory_bytes=24 << 20, client_timeout_s=UNREACHED_TIMEOUT_S)
"""A configuration whose budget holds 32 TLS connections."""


async def chat_slowly(port: int, tls: ssl.SSLContext) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=tls, server_hostname="localhost")
    try:
        await asyncio.sleep(0.3)  # A slow client lets the unauthenticated connections accumulate.
        writer.write(OPENING + start_call(1, b"Chat", TOKEN))
        await assert_chats(Conversation(reader, writer), b"hello")
    finally:
        writer.transport.abort()


async def test_burst_of_tls_connections_waits_instead_of_displacing_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(burst_gate, "_WINDOW_S", UNREACHED_TIMEOUT_S)
    monkeypatch.setattr(burst_gate, "_MAX_WAIT_S", UNREACHED_TIMEOUT_S)
    server_tls, client_tls = create_tls_contexts(tmp_path)

    async with serving(TLS_CONFIG, server_tls) as listener:
        await asyncio.gather(*(chat_slowly(listener.port, client_tls) for _ in range(70)))


@pytest.mark.linux
@pytest.mark.parametrize(
    ("addresses", "data", "max_connections"),
    [(1, b"\x16", 1_000), (32, b"\x16", 1_000), (32, b"", 32)],
    ids=["own address", "many addresses", "silent connections"],
)
async def test_pool_connects_at_its_first_attempt_when_a_flood_has_filled_the_port(
    addresses: int, data: bytes, max_connections: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The flood never times out, and always counts as recent.
    monkeypatch.setattr(burst_gate, "_WINDOW_S", UNREACHED_TIMEOUT_S)
    monkeypatch.setattr(burst_gate, "_MAX_WAIT_S", 0.1)
    server_tls, client_tls = create_tls_contexts(tmp_path)
    config = replace(TLS_CONFIG, max_unauthenticated_connections=max_connections)

    async with AsyncExitStack() as stack:
        listener = await stack.enter_async_context(serving(config, server_tls))
        for number in range(32):
            source = (f"127.0.0.{1 + number % addresses}", 0)
            _, writer = await asyncio.open_connection("127.0.0.1", listener.port, local_addr=source)
            stack.callback(writer.close)
            writer.write(data)

        budget = listener.unauthenticated_memory
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while data and budget.held_bytes < budget.max_bytes:
                await asyncio.sleep(0.001)
            await asyncio.gather(*(chat_slowly(listener.port, client_tls) for _ in range(7)))


@pytest.mark.parametrize(("flood_per_s", "max_delay_s"), [(150, 0.0), (1_000, 2.0)])
def test_steady_flood_delays_its_own_address_only_briefly_and_no_other(
    flood_per_s: int, max_delay_s: float
) -> None:
    budget = MemoryBudget(ListenerConfig().max_unauthenticated_memory_bytes)
    budget.held_bytes = budget.max_bytes
    gate = burst_gate.BurstGate(budget)

    for number in range(5 * flood_per_s):
        monotonic_s = number / flood_per_s
        assert gate.admit("flood", monotonic_s - 1.01 * max_delay_s, monotonic_s)
        if number % 10 == 0:
            assert gate.admit("other", monotonic_s, monotonic_s)


async def test_http1_request_with_too_many_fields_is_rejected() -> None:
    async with serving() as listener:
        response = await response_to(listener.port, b"GET / HTTP/1.1\r\nHost: a\r\n" + b"a:\r\n" * 2_000)
    assert response.startswith(b"HTTP/1.1 431")


async def test_http1_requests_that_exceed_the_budget_are_dropped_and_cancelled() -> None:
    cancelled = asyncio.Event()

    async def wait_forever(*_: object) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    listener = Listener(wait_forever, "127.0.0.1", 0, config=CONFIG)
    await listener.start()
    async with AsyncExitStack() as stack:
        stack.push_async_callback(listener.stop, 0)
        for _ in range(5):
            _, writer = await asyncio.open_connection("127.0.0.1", listener.port)
            stack.callback(writer.close)
            writer.write(b"POST / HTTP/1.1\r\nHost: a\r\n" + b"a:\r\n" * 1_000 + b"\r\n")

        await asyncio.wait_for(cancelled.wait(), HANG_TIMEOUT_S)
        assert listener.unauthenticated_memory.held_bytes <= BUDGET_BYTES


@pytest.mark.parametrize(
    ("held", "evicted"),
    [
        ([("a", 5), ("a", 50), ("a", 50)], 1),
        ([("a", 25), ("b", 20), ("b", 20), ("b", 20), ("b", 20)], 1),
        ([("a", 33), ("b", 33), ("c", 40)], 0),
    ],
    ids=["small account", "quiet address", "new connection"],
)
def test_budget_evicts_the_oldest_large_account_of_a_busy_address(
    held: list[tuple[str, int]], evicted: int
) -> None:
    budget = MemoryBudget(100)
    accounts: list[Account] = []

    def close(index: int) -> None:
        accounts[index].close()

    for index, (host, size_bytes) in enumerate(held):
        accounts.append(Account(budget, host, partial(close, index)))
        accounts[index].add(size_bytes)

    assert [index for index, account in enumerate(accounts) if not account.held_bytes] == [evicted]


def test_unsent_response_of_a_closed_request_counts_as_buffered_data() -> None:
    unauthenticated = MemoryBudget(BUDGET_BYTES)
    authenticated = MemoryBudget(BUDGET_BYTES)
    memory = ConnectionMemory("host", pytest.fail, unauthenticated, authenticated)

    memory.open_request(1, head_bytes=100, is_authenticated=False)
    memory.record_response(1, 3_000)
    memory.set_buffered(5_000)
    assert (unauthenticated.held_bytes, authenticated.held_bytes) == (3_100, 2_000)

    memory.close_request(1)
    memory.set_buffered(5_000)
    assert (unauthenticated.held_bytes, authenticated.held_bytes) == (0, 5_000)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        OPENING + repeat_headers(range(1, 60, 2)),
        OPENING + leave_responses_unread(range(1, 60, 2)),
        b"GET / HTTP/1.1\r\nHost: a\r\n\r\n" * 10_000,
    ],
    ids=["silent", "headers", "responses", "HTTP/1.1"],
)
def test_closed_connections_are_freed_without_the_garbage_collector(data: bytes, tmp_path: Path) -> None:
    """A peer collects garbage rarely, and each closed connection would keep its buffers until then."""
    server_tls, client_tls = create_tls_contexts(tmp_path)

    async def connect_and_leave() -> None:
        async with serving(CONFIG, server_tls) as listener:
            for _ in range(3):
                _, writer = await asyncio.open_connection(
                    "127.0.0.1", listener.port, ssl=client_tls, server_hostname="localhost"
                )
                writer.write(data)
                await asyncio.sleep(0.05)  # The connection must be freed however far the server has read.
                writer.transport.abort()
            await wait_until_empty(listener)

    garbage = find_garbage(lambda: uvloop.run(connect_and_leave()))
    assert not [item for item in garbage if isinstance(item, ssl.SSLObject) and item.server_side]
    assert not [item for item in garbage if isinstance(item, Http2Engine | Http1 | Request | Http1Request)]
