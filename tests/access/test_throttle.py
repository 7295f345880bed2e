"""Tests for login throttling, in isolation and on in-process servers."""

import asyncio
import time
from base64 import b64encode
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest

from tests.access.access_files import create_book
from tests.mysql.wire.peer import serving
from tests.mysql.wire.raw import error_code, login, native_response, raw, sha2_response
from tests.waiting import HANG_TIMEOUT_S
from z4sql.access import throttle
from z4sql.access.throttle import LoginThrottle, Throttled
from z4sql.mysql.wire.stream import WireSettings
from z4sql.server.rpc.auth import Guard
from z4sql.server.rpc.errors import CallError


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
    client.send(login(user, answer=sha2_response(password, (await client.greeting()).nonce)), 1)
    payload = await client.payload()
    if payload == b"\x01\x03":
        payload = await client.payload()
    return error_code(payload) if payload[0] else 0


async def test_change_user_shares_the_throttle_of_logins(tmp_path: Path) -> None:
    users = create_book(tmp_path, "ann", "bob").by_name
    async with serving(users=users, first_delay_s=3_600) as (port, _), AsyncExitStack() as stack:

        async def change_to_ann(password: bytes) -> int:
            client = await stack.enter_async_context(raw(port))
            client.send(login(b"bob", answer=sha2_response(b"bob", (await client.greeting()).nonce)), 1)
            assert await client.payload() == b"\x01\x03" and (await client.payload())[0] == 0
            switch = await client.round_trip(b"\x11ann\0\0\0\xff\0mysql_native_password\0")
            client.send(native_response(password, switch[-21:-1]), 2)
            return error_code(await client.payload())

        assert await change_to_ann(b"guess") == 1045
        assert await change_to_ann(b"ann") == 3955
        assert await log_in_sql(stack, port, b"ann", b"ann") == 3955


async def test_throttled_login_frees_its_connection_when_the_client_disconnects(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(throttle, "MAX_WAIT_S", 7_200)
    users, settings = create_book(tmp_path, "ann").by_name, WireSettings(login_timeout_s=3_600)
    async with serving(users=users, settings=settings, first_delay_s=3_600) as (port, front):
        async with AsyncExitStack() as stack:
            assert await log_in_sql(stack, port, b"ann", b"guess") == 1045
        for _ in range(20):
            async with raw(port) as client:
                client.send(login(b"ann", answer=sha2_response(b"ann", (await client.greeting()).nonce)), 1)
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while len(front.connections):
                await asyncio.sleep(0.01)
