"""Tests that the cluster version is raised once every member reports that it supports the next one."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from types import SimpleNamespace

import grpc
import pytest

from tests.waiting import HANG_TIMEOUT_S
from z4sql.proto import z4_pb2 as pb
from z4sql.server.cluster import upgrade
from z4sql.server.cluster.upgrade import Upgrade
from z4sql.tasks._pb import command_pb2
from z4sql.tasks.commands.builder import CommandBuilder
from z4sql.versions import NEWEST, RELEASE

PREVIOUS = NEWEST - 1


class FakeUpgradingCluster:
    """A fake cluster of this peer and two others, whose responses are in ``responses`` by name."""

    def __init__(self) -> None:
        self.version = PREVIOUS
        self.config = SimpleNamespace(name="peer1")
        self.rounds = 0
        self.responses: dict[str, pb.ClusterInfo | None] = {}
        self.is_ready_leader = True
        self.members = ["peer1", "peer2", "peer3"]

    def status(self) -> SimpleNamespace:
        self.rounds += 1
        members = [SimpleNamespace(name=name) for name in self.members]
        return SimpleNamespace(membership=SimpleNamespace(members=members))

    def channel_to(self, name: str) -> SimpleNamespace:
        async def query_peer(_: bytes, timeout: float) -> bytes:
            reply = self.responses.get(name)
            if reply is None:
                raise grpc.aio.AioRpcError(
                    grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata()
                )
            return reply.SerializeToString()

        return SimpleNamespace(unary_unary=lambda _: query_peer)

    async def execute(self, make: Callable[[], bytes], _: float) -> bytes:
        self.version = command_pb2.Command.FromString(make()).version
        return b""

    async def wait_for_checks(self, rounds: int = 2) -> int:
        """Wait for ``rounds`` more polls or for an upgrade, and return the cluster version."""
        until = self.rounds + rounds
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while self.rounds < until and self.version == PREVIOUS:
                await asyncio.sleep(0.001)
        return self.version


def reported(name: str, version: str = RELEASE, known: int = NEWEST) -> pb.ClusterInfo:
    return pb.ClusterInfo(server_id=name, version=version, max_cluster_version=known)


async def test_upgrade_waits_for_unreachable_older_or_misidentified_member(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(upgrade, "_POLL_S", 0.001)
    monkeypatch.setattr(upgrade, "_REPLACED_S", 0)
    cluster = FakeUpgradingCluster()
    builder = CommandBuilder(lambda: 1, lambda: 0, lambda: cluster.version)
    watched = Upgrade(cluster, cluster, cluster, builder)  # type: ignore[arg-type]
    running = asyncio.create_task(watched.run())
    new = reported("peer2")
    for third in (
        None,
        pb.ClusterInfo(server_id="peer3"),
        reported("peer4"),
        reported("peer3", "0.2.0", PREVIOUS),
    ):
        cluster.responses = {"peer2": new, "peer3": third}
        assert await cluster.wait_for_checks() == PREVIOUS
    assert watched.releases == {"peer1": RELEASE, "peer2": RELEASE, "peer3": "0.2.0"}
    cluster.responses["peer3"] = reported("peer3", "9.9.9", NEWEST + 1)
    assert await cluster.wait_for_checks() == NEWEST
    running.cancel()
    with suppress(asyncio.CancelledError):
        await running


async def test_upgrade_waits_for_older_member_that_is_being_replaced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The cluster version is not raised while a member that runs an older release is being replaced.

    A peer that lost its disk is briefly not a member, between its removal and its readmission.
    """
    monkeypatch.setattr(upgrade, "_POLL_S", 0.001)
    cluster = FakeUpgradingCluster()
    builder = CommandBuilder(lambda: 1, lambda: 0, lambda: cluster.version)
    watched = Upgrade(cluster, cluster, cluster, builder)  # type: ignore[arg-type]
    cluster.responses = {"peer2": reported("peer2"), "peer3": reported("peer3", "0.2.0", PREVIOUS)}
    cluster.members.remove("peer3")
    running = asyncio.create_task(watched.run())
    assert await cluster.wait_for_checks() == PREVIOUS, (
        "a member may have been removed just before the election"
    )
    cluster.members.append("peer3")
    assert await cluster.wait_for_checks() == PREVIOUS
    cluster.members.remove("peer3")
    assert await cluster.wait_for_checks() == PREVIOUS
    cluster.members.append("peer3")
    assert await cluster.wait_for_checks() == PREVIOUS
    monkeypatch.setattr(upgrade, "_REPLACED_S", 0.01)
    cluster.members.remove("peer3")
    assert await cluster.wait_for_checks(rounds=10_000) == NEWEST, "the member was removed permanently"
    running.cancel()
    with suppress(asyncio.CancelledError):
        await running
