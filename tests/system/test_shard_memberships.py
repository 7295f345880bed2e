"""The built-in shards reach their intended membership after peers have moved, or z4 reports why not."""

import json
import os
import shutil
import sys
from pathlib import Path

import pymysql
import pytest

from tests.system.support.peers import FaultyCluster, FaultyPeer, info_of
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli import z4t
from z4sql.cli.dev.local_cluster import free_ports, is_serving_sql
from z4sql.client import Client, NewTask

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.real_timers("election")]

PASSIVE_SERVER = """
import asyncio, runpy, sys
from raftcore.cluster import divergence, reconciler
divergence._REPORT_AFTER_S = 0
reconciler.Reconciler._request_leadership = lambda *_: asyncio.sleep(0)
runpy.run_module(sys.argv.pop(1), run_name="__main__")
"""
"""A server that never takes over the other shards, and reports that immediately."""


def run_tool(cluster: FaultyCluster, *arguments: str) -> int:
    return z4t.main(["-t", ",".join(peer.service_address for peer in cluster.members), *arguments])


def wait_for_membership(voters: list[FaultyPeer], leader: FaultyPeer | None = None) -> None:
    """Wait until each of `voters` replicates all shards, and they have these voters and one leader."""
    addresses = {peer.name: peer.peer_address for peer in voters}

    def is_complete(peer: FaultyPeer) -> bool:
        if (info := info_of(peer)) is None or peer.check_ready():
            return False
        intended = (leader.name if leader else info.leader_id, sorted(addresses))
        shards = [(shard.leader_id, shard.member_ids) for shard in info.shards]
        return shards == [intended] * 3 and {each.id: each.address for each in info.members} == addresses

    wait_for(lambda: all(map(is_complete, voters)), "the intended membership")


def move_leader(cluster: FaultyCluster, peer: FaultyPeer) -> None:
    wait_for(lambda: run_tool(cluster, "leader", "move", peer.name) == 0, "the transfer")


@pytest.mark.scenario
def test_lost_disk_is_replaced_after_the_leader_has_changed_its_address(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path) as cluster:
        cluster.start_joining()
        wait_for_membership(cluster.members)
        founder = cluster.leader()
        lost, _ = cluster.others(founder)
        with Client(founder.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
            # The old address and the new one must not fit into one message of the replayed log.
            for _ in range(10):
                client.create_many([NewTask("jobs", payload=os.urandom(10_000)) for _ in range(50)])
            task_id = client.create("jobs", payload=b"kept")
        founder.stop()
        (founder.ports,) = free_ports(1)
        cluster.start_joining(founder)
        wait_for_membership(cluster.members)
        move_leader(cluster, founder)
        wait_for_membership(cluster.members, founder)

        lost.kill()
        shutil.rmtree(lost.directory)
        cluster.start_joining(lost)
        wait_for_membership(cluster.members, founder)
        with Client(lost.service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
            assert client.get("jobs", task_id).payload == b"kept"


@pytest.mark.scenario
@pytest.mark.failover
def test_peer_is_removed_after_all_addresses_have_changed(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path) as cluster:
        cluster.start_joining()
        wait_for_membership(cluster.members)
        # The shards elect their leaders separately, and only different leaders must find each other.
        for _ in range(3):
            for peer, ports in zip(cluster.members, free_ports(3), strict=True):
                peer.kill()
                peer.ports = ports
            cluster.start_joining()
            wait_for_membership(cluster.members)
        removed = cluster.others(cluster.leader())[0]
        assert run_tool(cluster, "-id", removed.name, "remove-peer") == 0
        wait_for_membership(cluster.others(removed))


def read_shard_alerts(peer: FaultyPeer) -> set[str]:
    connection = pymysql.connect(host="127.0.0.1", port=peer.ports.sql, user="root", database="z4")
    with connection, connection.cursor() as cursor:
        cursor.execute("SELECT message FROM alerts WHERE subject LIKE 'shard %'")
        return {message for (message,) in cursor.fetchall()}


def test_status_plan_and_alerts_report_a_differing_shard_until_the_remedy_is_applied(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with FaultyCluster(tmp_path, 2) as cluster:
        first, passive = cluster.members
        first.environment["Z4_SQL_ENABLED"] = "true"
        arguments = passive.program[passive.program.index("-m") + 1 :]
        passive.program = [sys.executable, "-c", PASSIVE_SERVER, *arguments]
        cluster.form()
        wait_for_membership(cluster.members, first)
        move_leader(cluster, passive)
        wait_for(lambda: cluster.leader() is passive and is_serving_sql(first.ports.sql))
        wait_for(lambda: len(read_shard_alerts(first)) == 2, "the alerts on the follower")

        capsys.readouterr()
        assert run_tool(cluster, "status", "-o", "json") == 1
        problems = json.loads(capsys.readouterr().out)["membership_problems"]
        assert problems.keys() == {"registry", "keys"}
        assert "`z4t leader move`" in problems["keys"]
        messages = {f"shard {name} {problem}" for name, problem in problems.items()}
        assert read_shard_alerts(first) == messages
        for command in ("status", "plan"):
            run_tool(cluster, command)
            output = capsys.readouterr().out
            assert all(message in output for message in messages)

        assert run_tool(cluster, "leader", "move") == 0
        wait_for(lambda: run_tool(cluster, "status") == 0 and not read_shard_alerts(first), "the recovery")
