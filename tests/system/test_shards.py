"""Tests the documented example of a shard on a subset of the peers, including peer failures."""

import json
import re
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from tests.cli.runner import run_cli
from tests.system.support.peers import FaultyCluster, info_of
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.failover]

ROOT = Path(__file__).parents[2]
ZONES = ("a", "b", "c", "c")
GATED_SERVER = """
import asyncio, os
from z4sql.cli import z4
from raftcore.host.replicas import Replicas

async def create_later(*arguments, create=Replicas._create):
    while not os.path.exists(os.environ["GATE"]):
        await asyncio.sleep(0.01)
    await create(*arguments)

Replicas._create = create_later
z4.main(["server"])
"""
"""A server that starts its built-in shards only when the file ``$GATE`` exists."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("cluster"), free_ports(4), sql=False) as formed:
        for peer, zone in zip(formed.peers, ZONES, strict=True):
            peer.environment["Z4_TAGS"] = f"zone={zone}"
        formed.form()
        yield formed


def run_z4t(cluster: LocalCluster, *words: str) -> str:
    endpoints = ",".join(peer.service_address for peer in cluster.peers)
    done = run_cli("z4t", "-t", endpoints, *words)
    return done.stdout + done.stderr


def without_indexes(response: str) -> str:
    return re.sub(r'"(index|version)":\d+', "", response)


def list_replicas(cluster: LocalCluster, name: str, among: int = 0) -> list[str]:
    """Return the voting members of shard `name`, as reported by the peer at index `among`."""
    known = wait_for(lambda: info_of(cluster.peers[among]), "a response")
    return [one for shard in known.shards if shard.name == name for one in shard.member_ids]


def test_documented_shard_commands_work_and_a_lost_replica_is_replaced(cluster: LocalCluster) -> None:
    pages = [ROOT / "docs" / page for page in ("how-to/use-the-key-value-store.md", "reference/keys.md")]
    block = "".join(page.read_text().partition("```console\n")[2].partition("```")[0] for page in pages)
    displayed = re.findall(r"^\$ z4t (.*?)(?: +#.*)?\n((?:(?!\$).*\n)*)", block, re.MULTILINE)
    assert len(displayed) > 5
    wait_for(lambda: run_z4t(cluster, "info").count("zone=") == len(ZONES), "all peers report their tags")
    for command, response in displayed:
        assert without_indexes(run_z4t(cluster, *shlex.split(command))) == without_indexes(response)
    run_z4t(cluster, "replica", "delete", "sessions", "--on", "peer4")
    run_z4t(cluster, "shard", "set", "sessions", "--replicas", "1")
    wait_for(lambda: list_replicas(cluster, "sessions") == ["peer1"], "one copy")
    run_z4t(cluster, "shard", "set", "sessions", "--replicas", "3")
    wait_for(lambda: list_replicas(cluster, "sessions") == ["peer1", "peer2", "peer3"], "three again")
    run_z4t(cluster, "voters", "all", "--replace-after", "1h")
    lost = cluster.peers[2]
    lost.kill()
    wait_for(
        lambda: "peer3 is unreachable and will be replaced as a voter" in run_z4t(cluster, "plan"),
        "the change is reported",
    )
    run_z4t(cluster, "voters", "all", "--replace-after", "3s")
    wait_for(
        lambda: list_replicas(cluster, "sessions") == ["peer1", "peer2", "peer4"],
        "a third copy elsewhere",
    )
    assert run_z4t(cluster, "kv", "--shard", "sessions", "get", "ada") == "lovelace\n"
    lost.start()
    cluster.wait_healthy(lost)
    wait_for(lambda: not [*lost.directory.glob("db/state-4-*")], "it gives its copy up")
    run_z4t(cluster, "shard", "create", "second", "--replicas", "1")
    run_z4t(cluster, "replica", "add", "second", "--on", "peer4")
    run_z4t(cluster, "shard", "set", "second", "--replicas", "1")
    run_z4t(cluster, "shard", "create", "third", "--replicas", "1", "--on", "zone=a")
    run_z4t(cluster, "shard", "set", "third", "--replicas", "1", "--on", "zone=b")
    wait_for(lambda: list_replicas(cluster, "third") == ["peer2"], "it moves to a peer with the other tag")
    run_z4t(cluster, "shard", "set", "third", "--replicas", "2", "--on", "any")
    wait_for(lambda: len(list_replicas(cluster, "third")) == 2, "a copy on a peer without that tag")
    run_z4t(cluster, "-id", "peer4", "remove-peer")
    wait_for(
        lambda: list_replicas(cluster, "sessions") == ["peer1", "peer2", "peer3"],
        "another one takes over",
    )
    gives_up = run_z4t(cluster, "replica", "delete", "second", "--on", "peer4")
    assert gives_up == "deleting the replica of second on peer4\n"
    (second,) = (
        line for line in run_z4t(cluster, "-o", "json", "shard", "list").splitlines() if '"second"' in line
    )
    assert json.loads(second)["replicas"] == 1
    run_z4t(cluster, "shard", "create", "fourth", "--replicas", "2")
    wait_for(
        lambda: run_z4t(cluster, "kv", "--shard", "fourth", "set", "ada", "lovelace") == "", "it is there"
    )
    retained_name, lost_name = list_replicas(cluster, "fourth")
    next(peer for peer in cluster.peers if peer.name == lost_name).kill()
    scan = ("bus", "query", "fourth", '{"scan": {}}')
    wait_for(lambda: '"lovelace"' in run_z4t(cluster, *scan), "a read from the other replica")
    assert run_z4t(cluster, "shard", "delete", "fourth", "--yes") == "deleted shard fourth\n"
    # The killed peer may not be detected as down yet, so place the only replica on a live peer.
    (zone,) = (zone for peer, zone in zip(cluster.peers, ZONES, strict=True) if peer.name == retained_name)
    recreate = ("shard", "create", "fourth", "--replicas", "1", "--on", f"zone={zone}")
    wait_for(lambda: run_z4t(cluster, *recreate).startswith("fourth has replicas on"), "anew")
    for peer in cluster.peers[1:]:
        peer.stop()
    wait_for(
        lambda: "so this list may be stale" in run_z4t(cluster, "shard", "list"),
        "an old map",
    )
    assert list_replicas(cluster, "sessions") == ["peer1", "peer2", "peer3"]


def test_placement_changes_are_retryable_until_the_registry_has_started(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path, 1) as new:
        (peer,), gate = new.members, tmp_path / "gate"
        peer.program, peer.environment["GATE"] = [sys.executable, "-c", GATED_SERVER], str(gate)
        new.revive()
        with grpc.insecure_channel(peer.service_address) as channel:
            for rpc, request in (
                (Rpc.CREATE_SHARD, pb.CreateShardRequest(name="early", replicas=1)),
                (Rpc.DELETE_SHARD, pb.DeleteShardRequest(name="early")),
                (Rpc.SET_PLACEMENT, pb.Placement(voters=1)),
                (Rpc.DRAIN_MEMBER, pb.DrainMemberRequest(member_id=peer.name, undo=True)),
            ):
                with pytest.raises(grpc.RpcError) as raised:
                    channel.unary_unary(rpc)(request.SerializeToString(), timeout=HANG_TIMEOUT_S)
                assert raised.value.code() is grpc.StatusCode.UNAVAILABLE, raised.value
        gate.touch()
        done = run_cli("z4t", "-t", peer.service_address, "shard", "create", "early", "--replicas", "1")
        assert done.returncode == 0, done
