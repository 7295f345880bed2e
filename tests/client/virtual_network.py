"""Connects a real consumer to the dispatcher of a `DeliveryWorld`, under a virtual clock."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from tests.server.delivery.world import DeliveryWorld
from z4sql.proto import z4_pb2 as pb
from z4sql.server.services.consume import ConsumeStream


def use_virtual_lease_clock(patch: pytest.MonkeyPatch) -> None:
    """Make consumers measure their leases with the clock of the event loop."""
    for module in ("lease_loss", "consumer.leases", "consumer.stream", "workers.prefetch"):
        patch.setattr(f"z4sql.client.{module}.lease_clock_s", lambda: asyncio.get_running_loop().time())


class Call:
    """One Consume call, as the client sees it."""

    def __init__(self, world: DeliveryWorld) -> None:
        self._requests, self._responses = asyncio.Queue[bytes](), asyncio.Queue[bytes | None]()
        context: Any = SimpleNamespace(read=self._requests.get, write=self._respond)
        self.handler = asyncio.create_task(
            ConsumeStream(world.dispatcher, "", context, lambda *_: None).run()
        )
        self.handler.add_done_callback(lambda task: task.cancelled() or task.exception())
        self.has_response = asyncio.Event()
        self.is_silent = False
        """Whether the messages of both ends are lost, which neither of them notices."""

    async def write(self, data: bytes) -> None:
        if not self.is_silent:
            self._requests.put_nowait(data)

    async def _respond(self, data: bytes) -> None:
        if not self.is_silent:
            self._responses.put_nowait(data)

    async def read(self) -> pb.ConsumeResponse:
        if (data := await self._responses.get()) is None:
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata())
        self.has_response.set()
        return pb.ConsumeResponse.FromString(data)

    def cancel(self) -> None:
        """Break the call, which both ends notice immediately."""
        self.handler.cancel()
        self._responses.put_nowait(None)

    def done(self) -> bool:
        return False


class Network:
    """A substitute for a consumer's connection to the cluster, which the test can cut."""

    cluster_id, verified_leader = "cluster", None
    discovery = SimpleNamespace(search_failure="")

    def __init__(self, world: DeliveryWorld) -> None:
        self._world = world
        self.is_up = True
        self.opened = asyncio.Queue[Call]()
        self.calls: list[Call] = []

    async def leader(self, _timeout_s: float) -> str | None:
        return "leader" if self.is_up else None

    async def refresh_leader(self) -> None:
        return None

    async def stream(self, *_: object) -> Call:
        self.opened.put_nowait(call := Call(self._world))
        self.calls.append(call)
        return call

    async def break_calls(self, silent_s: float = 0) -> None:
        """Lose all messages of the open calls for `silent_s`, and then break the calls."""
        calls, self.calls = self.calls, []
        for call in calls:
            call.is_silent = True
        if silent_s:
            await asyncio.sleep(silent_s)
        for call in calls:
            call.cancel()

    async def ping(self, _call: Call) -> bool:
        return self.is_up

    def on_stream_failed(self, *_: object, **__: object) -> bool:
        return True
