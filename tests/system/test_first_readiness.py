"""A new cluster reports that it is ready only when it can survive the loss of a peer."""

from pathlib import Path

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from raftcore import FIRST_SHARD, Host, HostConfig, NodeId
from raftcore.cluster.bus import Bus
from raftcore.cluster.registry import Registry
from raftcore.transport.base import Invitation
from tests.ports import free_address
from tests.system.support.peers import FaultyCluster, FaultyPeer, info_of
from tests.waiting import HANG_TIMEOUT_S, until, wait_for
from z4sql.client import Client
from z4sql.server.cluster.peer_state import PeerState
from z4sql.server.cluster.shards import NAMES, REGISTRY
from z4sql.server.rpc.health import Health

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.failover]


def is_ready(peer: FaultyPeer) -> bool:
    """Return True if either `/readyz` or the gRPC health service reports that the peer is ready."""
    if not peer.check_ready():
        return True
    with grpc.insecure_channel(peer.service_address) as channel:
        response = HealthStub(channel).Check(HealthCheckRequest(), HANG_TIMEOUT_S, wait_for_ready=True)
    return bool(response.status == HealthCheckResponse.SERVING)


def test_key_is_written_when_the_leader_is_killed_as_the_first_peer_becomes_ready(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path) as cluster:
        cluster.start_joining()
        first = wait_for(lambda: next(filter(is_ready, cluster.members), None))
        info = wait_for(lambda: info_of(first))
        leader_id = info.leader_id or cluster.leader().name
        (leader,) = (peer for peer in cluster.members if peer.name == leader_id)
        leader.kill()
        assert [len(shard.member_ids) for shard in info.shards] == [3, 3, 3]
        survivors = cluster.others(leader)
        with Client([peer.service_address for peer in survivors], rpc_timeout=HANG_TIMEOUT_S) as client:
            client.keys.set("key", b"value")

        # The cluster stays degraded, which must not keep a restarted peer from becoming ready.
        for peer in survivors:
            peer.kill()
            peer.start()
        for peer in survivors:
            wait_for(lambda peer=peer: is_ready(peer))


def test_voter_and_reader_become_ready(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path, 2) as cluster:
        voter, reader = cluster.members
        reader.environment["Z4_TAGS"] = "reader"
        cluster.start_joining()
        cluster.wait_ready()
        shards = wait_for(lambda: info_of(voter)).shards
        assert [(shard.member_ids, shard.learner_ids) for shard in shards] == [(["peer1"], ["peer2"])] * 3
        assert not any("shard_wait_timed_out" in peer.log_text() for peer in cluster.members)


async def test_peer_stops_waiting_for_a_newcomer_that_never_joins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = free_address()
    config = HostConfig(name="peer1", address=address, listen=address, data_dir=tmp_path, formation_wait_s=0)
    host = Host(config, PeerState(tmp_path / "db").machine_for)
    registry = Registry(host, Bus(host), REGISTRY)
    monkeypatch.setattr(Host, "newcomers", frozenset({"peer1", "peer2"}))
    await host.start(bootstrap=True)
    try:
        await until(host.leader)
        patient, impatient = Health(host, registry, NAMES), Health(host, registry, NAMES)
        patient.mark_started()
        impatient.mark_started()
        while "catching up" in (reason := await patient.check_ready()):
            pass
        assert reason.partition(". ")[0] == "joining: peer2 has not finished joining the shard tasks"
        monkeypatch.setattr("z4sql.server.rpc.health._SHARDS_TIMEOUT_S", 0.0)
        while "catching up" in (reason := await impatient.check_ready()):
            pass
        assert not reason
    finally:
        await host.stop()


async def test_peer_names_the_remedy_when_its_addition_was_interrupted(tmp_path: Path) -> None:
    address = free_address()
    config = HostConfig(name="peer2", address=address, listen=address, data_dir=tmp_path)
    host = Host(config, PeerState(tmp_path / "db").machine_for)
    health = Health(host, Registry(host, Bus(host), REGISTRY), NAMES)
    await host.start()
    try:
        await host._replicas.join(Invitation("cluster", FIRST_SHARD, NodeId(7), "peer2"))
        health.mark_started()
        reason = await health.check_ready()
        assert reason.startswith("joining: ")
        assert "`z4t add-peer` was interrupted" in reason
    finally:
        await host.stop()
