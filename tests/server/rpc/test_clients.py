"""Tests that the leader charges a forwarded call to its client, which only peers may name."""

import asyncio
from pathlib import Path

import grpc
import pytest

from h2rpc import read_scheduler
from h2rpc.grpc_app import GrpcApp
from h2rpc.listener import Listener
from tests.h2rpc.clock import Clock
from tests.server.rpc.fake_leadership import FakeLeadership, forwarding_to
from tests.waiting import HANG_TIMEOUT_S
from z4sql.access.users import UserStore, token_hash
from z4sql.proto.rpcs import Rpc
from z4sql.server.rpc.auth import Guard
from z4sql.server.rpc.clients import encode_client
from z4sql.server.rpc.forwarding import Dialer
from z4sql.server.rpc.grpc_services import build_listener_config, direct_calls
from z4sql.server.rpc.methods import CallHeaders, LocalCall, Methods, ResponseCallback, identify_client

PEER_TOKEN = "p" * 40


@pytest.mark.parametrize("size_bytes", [1, 20_000], ids=["direct", "handler"])
@pytest.mark.parametrize("token", [PEER_TOKEN, "forger"], ids=["peer", "forger"])
async def test_overrun_pauses_only_its_client_if_a_peer_names_the_client(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, token: str, size_bytes: int
) -> None:
    monkeypatch.setattr(read_scheduler, "thread_time", clock := Clock())
    (file := tmp_path / "access.toml").write_text(
        f'peer_token = "{PEER_TOKEN}"\n'
        + "".join(
            f'[users.{name}]\nroles = ["admin"]\ntokens = ["{token_hash(name).hex()}"]\n'
            for name in ("forger", "other")
        )
    )
    guard, served = Guard(UserStore(file)), asyncio.Queue[str]()

    def create(data: bytes, headers: CallHeaders, respond: ResponseCallback) -> None:
        clock.now_s += 1e9 * data[0]  # The resulting pause outlasts the test.
        served.put_nowait(identify_client(headers))
        respond(b"")

    methods, application = Methods(guard), GrpcApp()
    methods.unary_direct(Rpc.CREATE_TASKS, create)
    application.add_generic_rpc_handlers((methods,))
    listener = Listener(
        application, "127.0.0.1", 0, config=build_listener_config(guard), small_calls=direct_calls(methods)
    )
    await listener.start()
    channel: grpc.aio.Channel = Dialer(token=lambda: token).dial(f"127.0.0.1:{listener.port}")
    follower = forwarding_to(FakeLeadership("leader", channels=[channel]))

    async def call(address: str, *, is_slow: bool = False) -> None:
        # A follower must also ignore the name that its own client sends.
        data, forged = bytes([is_slow]) * size_bytes, tuple(encode_client(f"other@{address}"))
        if token == PEER_TOKEN:
            await follower.unary(Rpc.CREATE_TASKS, data, LocalCall(forged, None, address), None)
        else:
            await channel.unary_unary(Rpc.CREATE_TASKS)(data, metadata=forged)

    async with channel, asyncio.timeout(HANG_TIMEOUT_S):
        await call("first")  # This authenticates the connection.
        first = await served.get()
        await call("heavy", is_slow=True)
        heavy = await served.get()
        if token == PEER_TOKEN:
            paused = asyncio.create_task(call("heavy"))
            for _ in range(3):
                await call("first")
                assert await served.get() == first
            assert heavy.startswith("@heavy ") and not paused.done()
            paused.cancel()
        else:
            assert first == heavy and first.startswith("forger@127.0.0.1:")
            assert not listener.get_proxied.cache_info().currsize
        await listener.stop(0)
