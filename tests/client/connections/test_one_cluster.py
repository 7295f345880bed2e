"""Tests that a client stays with one cluster, even if an advertised address leads to a different cluster."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import CompletedProcess

import grpc
import pytest
from google.protobuf.empty_pb2 import Empty

from tests.cli.runner import run_cli
from tests.client.breaking_proxy import BreakingProxy
from tests.system.support.releases import LAST, run_source, source_of
from tests.waiting import HANG_TIMEOUT_S
from z4sql.cli.base.errors import USAGE
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import AsyncClient, Client, ClusterMismatch, Outcome, Unavailable
from z4sql.client.connections.discovery import Discovery, ProbeResult
from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.forwarding import Dialer

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.real_timers("election")]

TOKEN = "secret-token"


def get_advertised_address(peer: PeerProcess) -> str:
    return f"127.0.0.2:{peer.ports.service}"


@contextmanager
def two_clusters(directory: Path, release: str = "") -> Iterator[list[PeerProcess]]:
    """Run two clusters of one peer. Each listens on 127.0.0.1 and advertises 127.0.0.2."""
    with LocalCluster(directory, free_ports(2), sql=False) as local:
        for peer in local.peers:
            peer.bootstrap = True
            peer.environment["Z4_PEER_ADVERTISE_ADDR"] = f"127.0.0.2:{peer.ports.peer}"
            if release:
                run_source(peer, source_of(release, directory))
            peer.start()
        local.wait_ready()
        yield local.peers


@pytest.fixture(scope="module", params=["", pytest.param(LAST, marks=pytest.mark.scenario)])
def peers(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[list[PeerProcess]]:
    with two_clusters(tmp_path_factory.mktemp("clusters"), request.param) as started:
        yield started


def cluster_id(peer: PeerProcess) -> str:
    with Client(peer.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
        return client.cluster_info().cluster_id


async def payloads(peer: PeerProcess, namespace: str) -> list[bytes]:
    async with AsyncClient(peer.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
        return [task.payload async for task in client.list(namespace, with_payload=True)]


async def z4t(endpoints: str, *argv: str | Path) -> CompletedProcess[str]:
    return await asyncio.to_thread(run_cli, "z4t", "-t", endpoints, *argv)


@pytest.mark.parametrize("drops_all", [False, True], ids=["other-cluster", "black-hole"])
async def test_calls_stay_at_the_endpoint_when_the_advertised_address_leads_elsewhere(
    peers: list[PeerProcess], drops_all: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    own_peer, other = peers
    namespace = f"tunnel-{drops_all}"
    monkeypatch.setenv("Z4_TOKEN", TOKEN)
    async with AsyncClient(other.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
        await client.create(namespace, payload=b"other")
    async with BreakingProxy(other.service_address, get_advertised_address(own_peer)) as elsewhere:
        elsewhere.drops_all = drops_all
        async with AsyncClient(own_peer.service_address, rpc_timeout=HANG_TIMEOUT_S, token=TOKEN) as client:
            await client.create(namespace, payload=b"ours")
            async with asyncio.timeout(HANG_TIMEOUT_S):
                while not elsewhere.received:
                    await asyncio.sleep(0.01)
            await client.keys.set(namespace, "ours")
            async with client.keys.mirror(namespace) as keys, client.consume(namespace) as deliveries:
                assert dict(keys) == {namespace: b"ours"}
                assert (await anext(deliveries)).task.payload == b"ours"
        for command in ("status", "member list", "check"):
            assert (await z4t(own_peer.service_address, *command.split())).returncode == 0, command
        purge = await z4t(own_peer.service_address, "namespace", "purge", namespace, "--yes")
        assert purge.returncode == 0, purge.stderr
        assert b"authorization" not in elsewhere.received
    assert (await payloads(own_peer, namespace), await payloads(other, namespace)) == ([], [b"other"])


async def test_endpoints_of_two_clusters_are_an_error_that_names_both(
    peers: list[PeerProcess], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # An endpoint that is slow because the machine is busy must not count as unreachable.
    monkeypatch.setattr("z4sql.client.connections.discovery._PROBE_GRACE_S", 30.0)
    monkeypatch.setattr("z4sql.cli.base.connection.RESPONSE_TIMEOUT_S", 30.0)
    endpoints = [peer.service_address for peer in peers]
    names = [*endpoints, *map(cluster_id, peers)]
    async with AsyncClient(endpoints, rpc_timeout=HANG_TIMEOUT_S) as client:
        for call in (
            client.create("mixed"),
            client.keys.get("mixed"),
            anext(client.keys.watch()),
            client.consume("mixed").__aenter__(),
        ):
            with pytest.raises(ClusterMismatch) as raised:
                await call
            assert all(name in str(raised.value) for name in names)
    for argv in (["status"], ["check"], ["voters", "1"], ["backup", str(tmp_path / "backup")]):
        result = await z4t(",".join(endpoints), *argv)
        assert result.returncode == USAGE and all(name in result.stderr for name in names), result


async def test_client_rejects_a_cluster_that_takes_over_one_of_its_endpoints(
    peers: list[PeerProcess],
) -> None:
    own_peer, other = peers
    ids = [cluster_id(peer) for peer in peers]
    async with (
        BreakingProxy(own_peer.service_address) as first,
        BreakingProxy(own_peer.service_address) as second,
        AsyncClient([first.address, second.address], rpc_timeout=HANG_TIMEOUT_S) as client,
    ):
        await client.create("takeover", payload=b"before")
        request = pb.CreateTaskRequest(namespace="takeover")
        first.target, second.rejects_connections = other.service_address, True
        first.disconnect_all()
        second.disconnect_all()
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while client._connection.current is not None:
                await asyncio.sleep(0.01)
            while not all(one in client._connection.discovery.search_failure for one in ids):
                with pytest.raises(Unavailable):
                    await client._connection.call("/z4.Collection/CreateTask", request, Empty, 0.5)
    assert await payloads(other, "takeover") == []


async def test_consumer_abandons_its_leases_when_all_endpoints_move_to_a_new_cluster(tmp_path: Path) -> None:
    """A consumer abandons its leases if all its endpoints start to lead to a different cluster.

    Every new cluster issues the same lease tokens, so an ack for the old cluster could complete a task that
    has not run.
    """
    with two_clusters(tmp_path) as (old, new):
        for peer in (old, new):
            async with AsyncClient(peer.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
                await client.create("moved", payload=peer.name.encode())
        async with (
            BreakingProxy(old.service_address) as proxy,
            AsyncClient(proxy.address, rpc_timeout=HANG_TIMEOUT_S) as client,
            client.consume("moved") as deliveries,
            asyncio.timeout(HANG_TIMEOUT_S),
        ):
            before = await anext(deliveries)
            proxy.target = new.service_address
            proxy.disconnect_all()
            after = await anext(deliveries)
            assert after.task.payload == new.name.encode()
            assert before.lost.is_set()
            assert await before.ack() is Outcome.STALE
            assert (await client.get("moved", after.task.id, linearizable=True)).state == "leased"
            assert await after.ack() is Outcome.DONE

        # The check that protects calls after a silent reconnect also protects calls that a peer forwards.
        async with Dialer().dial(new.service_address, cluster_id(old)) as channel:
            request = pb.CreateTaskRequest(namespace="forwarded").SerializeToString()
            for path in ("/z4.Collection/CreateTask", "/z4.Collection/CreateTasks", "/z4.Admin/GetPlan"):
                with pytest.raises(grpc.aio.AioRpcError) as raised:
                    await channel.unary_unary(path)(request, timeout=HANG_TIMEOUT_S)
                assert CallError.from_rpc_error(raised.value).reason == "WRONG_CLUSTER"


@pytest.mark.parametrize("known_id", ["", "old", "new"])
def test_client_ignores_a_replaced_cluster_but_not_the_original_of_a_restored_one(known_id: str) -> None:
    old = ProbeResult("old", (), pb.ClusterInfo(server_id="peer1", leader_id="peer1"))
    recovered = ProbeResult("new", ["old"], pb.ClusterInfo(), replaced_cluster_ids=["old"])
    restored = ProbeResult("new", ["old"], pb.ClusterInfo())
    assert Discovery(["a:1", "b:1"], known_id).choose({"a:1": old, "b:1": recovered}, ()) == "b:1"
    with pytest.raises(ClusterMismatch):
        Discovery(["a:1", "b:1"], known_id).choose({"a:1": old, "b:1": restored}, ())


@pytest.mark.failover
async def test_client_follows_a_restored_cluster_when_an_endpoint_is_down(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, free_ports(2), sql=False) as local:
        peer, absent = local.peers
        peer.start()
        local.wait_healthy(peer)
        async with AsyncClient(
            [peer.service_address, absent.service_address], rpc_timeout=HANG_TIMEOUT_S
        ) as client:
            task_id = await client.create("restored")
            before = (await client.cluster_info()).cluster_id
            assert (await z4t(peer.service_address, "backup", tmp_path / "backup")).returncode == 0
            peer.stop()
            peer.directory.rename(tmp_path / "old")
            directories = ["--db-data-dir", peer.directory / "db", "--peer-data-dir", peer.directory / "peer"]
            assert run_cli("z4", "restore", tmp_path / "backup", *map(str, directories)).returncode == 0
            peer.start()
            assert (await client.get("restored", task_id)).id == task_id
            assert (await client.cluster_info()).cluster_id != before


async def test_client_of_a_follower_moves_to_the_verified_leader(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, free_ports(2), sql=False) as local:
        await asyncio.to_thread(local.form)
        async with AsyncClient(
            [peer.service_address for peer in local.peers], rpc_timeout=HANG_TIMEOUT_S
        ) as client:
            leader = (await client.cluster_info()).leader_service_address
        (follower,) = {peer.service_address for peer in local.peers} - {leader}
        async with (
            AsyncClient(follower, rpc_timeout=HANG_TIMEOUT_S) as client,
            client.consume("direct") as deliveries,
            asyncio.timeout(HANG_TIMEOUT_S),
        ):
            while deliveries._stream._current is None or deliveries._stream._current.endpoint != leader:
                await asyncio.sleep(0.01)
            await client.create("direct")
            assert await (await anext(deliveries)).ack() is Outcome.DONE
        assert json.loads((await z4t(follower, "status", "-o", "json")).stdout)["leader"]
