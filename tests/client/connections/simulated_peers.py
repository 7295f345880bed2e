"""Simulated peers behind a real connection, so that the peers and the client share a virtual clock."""

from __future__ import annotations

import asyncio
import math
from contextlib import nullcontext, suppress
from typing import Any

from z4sql.client.access import Access, Metadata
from z4sql.client.connections.batcher import BatchSender
from z4sql.client.connections.connection import ClusterConnection
from z4sql.client.connections.grpc_connection import GrpcConnection
from z4sql.client.connections.http_connection import BlockingConnection
from z4sql.client.errors import Code
from z4sql.client.transports.base import AttemptFailed
from z4sql.client.transports.http import describe_failure
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.rpc.errors import no_leader
from z4sql.server.rpc.forwarding import limit_wait_s

PEERS = FIRST, SECOND, THIRD = "127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"
TIMEOUT_S = 10
_ROUND_TRIP_S = 0.1
BATCH = [pb.CreateTaskRequest(namespace="backfill")] * 1_000


def now_s() -> float:
    return asyncio.get_running_loop().time()


class Peers:
    """The transport to three simulated peers. The leader executes one write at a time, and each only once.

    Attributes:
        write_s: How long the leader needs for a write.
        probe_s: How long the first peer needs for each call of a probe.
        paused: The peers that do not respond.
        rejects_writes: Whether a write waits for a leader in vain.
        calls: The address and the path of each attempt.
    """

    def __init__(self, kind: type[GrpcConnection | BlockingConnection]) -> None:
        self.leader = FIRST
        self.write_s = self.probe_s = 0.01
        self.paused: set[str] = set()
        self.rejects_writes = False
        self.calls: list[tuple[str, str]] = []
        self._finish_s: dict[tuple[str, bytes], float] = {}
        self._is_grpc = kind is GrpcConnection
        self.connection: ClusterConnection = kind(PEERS, Access())
        self.connection._transport = self  # type: ignore[assignment]
        self.sender = BatchSender(self.connection, TIMEOUT_S)

    def list_addresses(self, rpc: Rpc) -> list[str]:
        return [address for address, path in self.calls if path == rpc]

    async def create(self) -> None:
        await self.sender.send(BATCH[:1])

    async def backfill(self, batches: int) -> None:
        created = await self.sender.send_all(BATCH * batches, nullcontext)
        assert not any(isinstance(result, Exception) for result in created)

    def fail_over(self) -> None:
        self.paused, self.leader, self.write_s = {FIRST}, SECOND, 0.01

    async def send(
        self, address: str, path: str, request: bytes, _metadata: Metadata | None, timeout_s: float
    ) -> bytes:
        self.calls.append((address, path))
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                if self.rejects_writes and path == Rpc.CREATE_TASKS and address not in self.paused:
                    await asyncio.sleep(limit_wait_s(timeout_s) + _ROUND_TRIP_S)
                    raise AttemptFailed(Code.UNAVAILABLE, no_leader().message, no_leader().reason)
                response = await self._respond(address, path, request)
                await asyncio.sleep(math.inf if address in self.paused else 0)
                return response
        if self._is_grpc:
            raise AttemptFailed(Code.DEADLINE_EXCEEDED, "Deadline Exceeded")
        raise describe_failure(address, TimeoutError("timed out"), was_sent=True)

    async def _respond(self, address: str, path: str, request: bytes) -> bytes:
        if path in (Rpc.CREATE_TASKS, Rpc.CHANGE_TASK):
            queue_s = [at_s for (leader, _), at_s in self._finish_s.items() if leader == self.leader]
            finish_s = max([now_s(), *queue_s]) + self.write_s
            await asyncio.sleep(self._finish_s.setdefault((self.leader, request), finish_s) - now_s())
            return b""
        await asyncio.sleep(self.probe_s if address == FIRST else 0.01)
        if path == Rpc.GET_CLUSTER_ID:
            return pb.ClusterId(cluster_id="cluster", max_cluster_version=9).SerializeToString()
        if path != Rpc.GET_CLUSTER_INFO:
            return b""
        members: Any = [{"id": peer, "service_address": peer} for peer in PEERS]
        return pb.ClusterInfo(
            server_id=address, leader_id=self.leader, leader_service_address=self.leader, members=members
        ).SerializeToString()

    async def race(self, address: str, path: str, timeout_s: float) -> bytes:
        return await self.send(address, path, b"", None, timeout_s)

    def is_connected(self, _address: str) -> bool:
        return True

    async def ignore(self, *_arguments: object) -> None:
        """Do nothing, because the simulation has no channels or credentials."""

    sleep = staticmethod(asyncio.sleep)
    reload_credentials = close_retired = ignore

    def detach_channels(self) -> None:
        """Do nothing, because the simulation has no channels."""
